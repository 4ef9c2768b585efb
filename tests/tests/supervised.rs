//! Tests of a node under systemd, which the environment variable `NOTIFY_SOCKET` imitates.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::{Daemon, free_port, hermod, wait_until};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);

/// systemd starts a node again that ended with exit code 3, but not with 4.
#[test]
fn an_evicted_node_ends_and_takes_part_again_after_its_restart() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let (socket, program) = (scratch.path().join("notify"), scratch.path().join("hermod"));
    let systemd = UnixDatagram::bind(&socket)?;
    systemd.set_read_timeout(Some(LIMIT))?;
    let script = format!("#!/bin/sh\nNOTIFY_SOCKET={} exec {} \"$@\"\n", socket.display(), hermod()?.display());
    fs::write(&program, script)?;
    fs::set_permissions(&program, Permissions::from_mode(0o755))?;
    let mut cluster = Cluster::start(&net, ClusterSetup { program, ..ClusterSetup::of(3)? }, scratch.path(), LIMIT)?;
    let mut state = [0; 100];
    let length = systemd.recv(&mut state)?;
    assert_eq!(state[..length].trim_ascii(), b"READY=1");

    // The node restarts with the option of the packaged unit.
    assert!(include_str!("../../conf/hermod.service").contains("start --no-rejoin"));
    cluster.change_arguments(vec!["--no-rejoin".to_owned()]);
    for expected in [3, 4] {
        let evicted = cluster.json(1, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
        // The command refuses while the third node stalls, or while the members of a range change.
        wait_until("the node is evicted", LIMIT, || {
            let (code, text) = cluster.run(0, &["evict", &evicted])?;
            assert!(code == Some(0) || text.contains("would lose their majority"), "{text}");
            Ok(code == Some(0))
        })?;
        let mut ended = None;
        wait_until("the evicted node ends", LIMIT, || {
            ended = cluster.left(1)?;
            Ok(ended.is_some())
        })?;
        assert_eq!(ended.and_then(|status| status.code()), Some(expected));
        cluster.launch(1)?;
        cluster.wait_whole(LIMIT)?;
    }
    Ok(())
}

/// 192.0.2.0/24 is reserved for documentation, so no machine has this address.
#[test]
fn a_node_waits_for_an_address_that_its_machine_does_not_have_yet() -> io::Result<()> {
    let scratch = TempDir::new()?;
    let listener = format!("{{ host: [127.0.0.1, 192.0.2.7], port: {} }}", free_port()?);
    let yaml = format!(
        "dataDir: data\nallowAnonymous: true\nmqttServiceConfig:\n  server:\n    tcpListener: {listener}\n    \
         wsListener: {{ enable: false }}\napiServerConfig: {{ enable: false }}\n"
    );
    fs::write(scratch.path().join("node.yml"), yaml)?;
    let mut command = Command::new(hermod()?);
    command.args(["start", "--config", "node.yml"]).current_dir(scratch.path());
    let log = scratch.path().join("log");
    let mut node = Daemon::spawn(&mut command, &log)?;
    node.wait_ready(LIMIT, || {
        fs::read_to_string(&log).is_ok_and(|log| log.contains("does not have the address 192.0.2.7"))
    })
}
