//! Follows the manual from `hermod init` to a client with TLS and a password on three nodes.

use hermod_tests::{Daemon, Program, Tool, free_port, hermod, lacks, wait_until};
use std::io;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(120);

/// Connects like Python 3.13, whose default context has OpenSSL's strict mode on.
const STRICT_CLIENT: &str = "
import socket, ssl, sys
tls = ssl.create_default_context(cafile=sys.argv[1])
tls.verify_flags |= ssl.VERIFY_X509_STRICT
for name in sys.argv[2:]:
    tls.wrap_socket(socket.create_connection((sys.argv[2], 8883)), server_hostname=name).close()
";

#[test]
fn three_nodes_serve_a_tenant_over_tls_without_an_edited_file() -> io::Result<()> {
    let (scratch, [high, low]) = (TempDir::new()?, free_port()?.to_be_bytes());
    // The nodes use the standard ports, so this test has its own addresses.
    let [first, second, third] = [1, 2, 3].map(|node| format!("127.{high}.{low}.{node}"));
    let command = |line: &str| -> io::Result<Command> {
        let mut command = Command::new(hermod()?);
        command.args(line.split(' ')).current_dir(scratch.path());
        Ok(command)
    };
    let run = |line: &str| {
        let done = command(line)?.output()?;
        let [output, errors] = [done.stdout, done.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        if done.status.success() { Ok(output) } else { Err(io::Error::other(format!("{line}: {output}{errors}"))) }
    };
    let printed = run(&format!("init {first} {second} {third} --san mqtt.example.org"))?;
    let starts = printed.lines().filter_map(|line| line.split_once(" start ")?.1.split_once(" 2> "));
    let spawn = |(flags, log)| Daemon::spawn(&mut command(&format!("start {flags}"))?, &scratch.path().join(log));
    let nodes =
        starts.map(|(flags, log)| spawn((flags, log.trim_end_matches(" &")))).collect::<io::Result<Vec<_>>>()?;
    assert_eq!(nodes.len(), 3, "{printed}");
    let at = |node: u8, line: &str| run(&format!("{line} -c cluster/node-{node}/node.yml"));
    wait_until("all nodes are ready", LIMIT, || Ok((1..=3).all(|node| at(node, "health --ready").is_ok())))?;

    at(1, "tenant set acme TotalPersistentSessionSpaceBytes=5GB")?;
    let added = at(1, "user add ann --tenant acme --generate --publish dev/%u/#")?;
    at(1, "stream create telemetry dev/# --tenant acme --keep 1d12h --max-size 1.5GB")?;
    let publish = |host: &str, topic: &str, password: &str| {
        run(&format!(
            "pub -h {host} -p 8883 --cafile cluster/ca.pem -u acme/ann -P {password} -t {topic} -m {host} -q 1"
        ))
    };
    let password = added.split_whitespace().last().unwrap_or_default();
    for host in [&first, &second, &third] {
        wait_until("the node knows the user", LIMIT, || Ok(publish(host, "dev/ann/a", password).is_ok()))?;
    }
    assert!(publish(&first, "dev/bob/a", password).is_err() && publish(&first, "dev/ann/a", "wrong").is_err());
    let stored = at(2, "stream read telemetry --tenant acme")?;
    assert!([&first, &second, &third].iter().all(|host| stored.contains(*host)), "{stored}");

    let ca = scratch.path().join("cluster/ca.pem").display().to_string();
    if !lacks(&[Program::Python]) {
        Tool::run(hermod_tests::python(), &["-c", STRICT_CLIENT, &ca, &second, "mqtt.example.org"])?;
    }
    if !lacks(&[Program::MosquittoClients]) {
        let line = format!("-h {third} -p 8883 -u acme/ann -P {password} -t dev/ann/b -m 1 -q 1 --cafile");
        Tool::run("mosquitto_pub", &line.split(' ').chain([ca.as_str()]).collect::<Vec<_>>())?;
    }
    Ok(())
}

/// `localhost` stands for a name that `/etc/hosts` maps to a loopback address, as on Debian.
#[test]
fn a_node_whose_name_is_loopback_on_its_own_machine_advertises_a_reachable_address() -> io::Result<()> {
    const SCRIPT: &str = r#"set -e; ip link set lo up; ip address add 192.0.2.1/32 dev lo; cd "$1"
        "$0" init 192.0.2.1; cd cluster/node-1
        "$0" start -c node.yml -D clusterConfig.host='*' -D clusterConfig.advertiseHost=localhost &
        until "$0" health --ready; do kill -0 $!; sleep 0.1; done; "$0" status | grep ' alive '"#;
    let unshare = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];
    if !Command::new("unshare").args(unshare).arg("true").status().is_ok_and(|status| status.success()) {
        skipped::because("it needs a network namespace, and so root");
        return Ok(());
    }
    let scratch = TempDir::new()?;
    let mut shell = Command::new("unshare");
    shell.args(unshare).args(["sh", "-c", SCRIPT]).arg(hermod()?).arg(scratch.path());
    let mut shell = Daemon::spawn(&mut shell, &scratch.path().join("output"))?;
    assert!(shell.wait(LIMIT)?.success(), "{}", shell.log());
    assert!(
        shell.log().lines().any(|line| line.contains(" alive ") && line.contains("192.0.2.1:8899")),
        "{}",
        shell.log()
    );
    Ok(())
}
