//! Tests of nodes in which a task panics. A debug build lets a task panic if a folder has a file with its name
//! (`base-task/src/injected.rs`).

use hermod_tests::lab::{Cluster, ClusterSetup, Net, STORES};
use hermod_tests::wire::{self, Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, accepts_clients, hermod, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const INJECTED: &str = "HERMOD_INJECTED_PANICS";

fn node_with(panics: &TempDir, more: &[(&str, &str)]) -> io::Result<Node> {
    let mut environment = vec![(INJECTED.to_owned(), panics.path().display().to_string())];
    environment.extend(more.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    // All clients share one thread.
    let arguments = vec!["-DmqttServiceConfig.server.workerThreads=1".to_owned()];
    Node::start(NodeSetup { environment, arguments, ..NodeSetup::default() })
}

/// Lets the task with this name panic, and calls `provoke` until it has.
fn inject(panics: &Path, task: &str, mut provoke: impl FnMut()) -> io::Result<()> {
    fs::write(panics.join(task), "")?;
    wait_until(&format!("the task {task} panics"), LIMIT, || {
        provoke();
        Ok(!panics.join(task).exists())
    })
}

fn with_will(client_id: &str) -> Connect<'_> {
    Connect {
        will: Some(Will { topic: "gone", payload: client_id, delay: 0 }),
        ..Connect::persistent(Level::V5, client_id)
    }
}

#[test]
fn a_node_that_loses_a_task_says_so_ends_its_connections_and_works_after_a_restart() -> io::Result<()> {
    let panics = TempDir::new()?;
    let mut node = node_with(&panics, &[])?;
    Client::connect(node.mqtt(), &Connect::clean(Level::V5, "writer"))?.publish("kept", "safe", 1, true)?;
    // A service, a task of a replica, blocking work, the loop of a thread with clients, and a task of that thread.
    for task in ["wills", "Raft timer", "disk measurement", "shard", "output of a shard"] {
        let mut bystander = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "bystander"))?;
        bystander.subscribe("kept", 1)?;
        assert_eq!(bystander.message()?.payload, "safe", "before the panic of {task}");
        inject(panics.path(), task, || drop(connect_and_leave(&node)))?;

        bystander.closed()?;
        wait_until("the node accepts no clients", LIMIT, || Ok(!accepts_clients(node.mqtt())))?;
        let cause = format!("the task \"{task}\" has panicked at base-task/src/injected.rs");
        for page in ["/health", "/ready"] {
            let (status, text) = node.get(page)?;
            assert!(status == 503 && text.replace('\\', "").contains(&cause), "{page}: {status} {text}");
        }
        assert_eq!(node.metric("hermod_ready")?, 0.0);
        for command in [&["status"][..], &["can-stop", "127.0.0.1"], &["ban", "add", "client", "x"]] {
            let (is_done, text) = node.run(command)?;
            assert!(!is_done && text.contains(&cause), "{command:?}: {text}");
        }
        wait_until("the log names the cause", LIMIT, || Ok(node.log().contains(&cause)))?;
        wait_until("the node ends after a signal", LIMIT, || {
            node.daemon().signal(rustix::process::Signal::TERM)?;
            Ok(node.daemon().exited()?.is_some())
        })?;
        assert_eq!(node.daemon().exited()?.and_then(|status| status.code()), Some(3), "{task}");
        node.restart()?;
    }
    wait_until("an event names the first panic", LIMIT, || {
        Ok(node.run(&["events", "--kind", "alarmBegan"])?.1.contains("\"wills\" has panicked"))
    })
}

/// Sends a CONNECT with a will, and closes the connection at the first answer, or soon without one.
fn connect_and_leave(node: &Node) -> io::Result<usize> {
    let (mut stream, mut connect) = (TcpStream::connect(node.mqtt())?, Vec::new());
    wire::connect(&mut connect, &with_will("visitor"));
    stream.write_all(&connect)?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    stream.read(&mut [0])
}

#[test]
fn a_node_under_systemd_ends_when_it_loses_a_task() -> io::Result<()> {
    let panics = TempDir::new()?;
    let mut node = node_with(&panics, &[("NOTIFY_SOCKET", "/dev/null")])?;
    inject(panics.path(), "disk space", || ())?;
    assert_eq!(node.daemon().wait(LIMIT)?.code(), Some(3));
    Ok(())
}

/// The container runtime then restarts it.
#[test]
fn a_node_that_is_the_first_process_of_a_container_ends_when_it_loses_a_task() -> io::Result<()> {
    lose_task_in_container("")
}

#[test]
fn a_node_behind_the_init_process_of_a_container_ends_when_it_loses_a_task() -> io::Result<()> {
    lose_task_in_container(r#"sh -c '"$@"; exit $?' init"#)
}

/// Process 1 adopts a node that was started with `nohup`, and does not restart it.
#[test]
fn a_node_whose_parent_has_ended_stays_up_when_it_loses_a_task() -> io::Result<()> {
    let panics = TempDir::new()?;
    let parent = format!(r#""$@" & until test -e ${INJECTED}/leave; do sleep 0.1; done"#);
    let init = format!(r#"sh -c 'sh -c "$0" parent "$@"; rm ${INJECTED}/leave; sleep 600' '{parent}'"#);
    let Some(node) = node_in_container(&panics, &init)? else { return Ok(()) };
    inject(panics.path(), "leave", || ())?;
    inject(panics.path(), "disk space", || ())?;
    wait_until("the node accepts no clients", LIMIT, || Ok(!accepts_clients(node.mqtt())))?;
    for command in [&["status"][..], &["can-stop", "127.0.0.1"], &["ban", "add", "client", "x"]] {
        let (_, text) = node.run(command)?;
        assert!(text.contains("has panicked"), "{command:?}: {text}");
    }
    Ok(())
}

fn lose_task_in_container(init: &str) -> io::Result<()> {
    let panics = TempDir::new()?;
    let Some(mut node) = node_in_container(&panics, init)? else { return Ok(()) };
    inject(panics.path(), "disk space", || ())?;
    assert_eq!(node.daemon().wait(LIMIT)?.code(), Some(3));
    Ok(())
}

/// Starts a node in a PID namespace, if that is permitted. `init` is the command that starts it there, if any.
fn node_in_container(panics: &TempDir, init: &str) -> io::Result<Option<Node>> {
    const CONTAINER: [&str; 3] = ["--pid", "--fork", "--kill-child"];
    if !Command::new("unshare").args(CONTAINER).arg("true").status().is_ok_and(|status| status.success()) {
        skipped::because("it needs a PID namespace, and so root");
        return Ok(None);
    }
    let program = panics.path().join("container");
    let (hermod, unshare) = (hermod()?.display().to_string(), CONTAINER.join(" "));
    let start = format!(r#"test "$1" = start && exec unshare {unshare} {init} {hermod} "$@""#);
    fs::write(&program, format!("#!/bin/sh\n{start}\nexec {hermod} \"$@\"\n"))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let environment = vec![(INJECTED.to_owned(), panics.path().display().to_string())];
    Node::start(NodeSetup { environment, program: Some(program), ..NodeSetup::default() }).map(Some)
}

#[test]
fn a_node_ends_if_one_of_its_threads_panics_at_the_start() -> io::Result<()> {
    for thread in ["Raft log writer", "log messages"] {
        let panics = TempDir::new()?;
        fs::write(panics.path().join(thread), "")?;
        // The node may accept a client before the thread has run.
        let output = match node_with(&panics, &[("NOTIFY_SOCKET", "/dev/null")]) {
            Ok(mut node) => node.daemon().wait(LIMIT).map(|_| node.log())?,
            Err(error) => error.to_string(),
        };
        assert!(output.contains(&format!("\"{thread}\" has panicked")), "{output}");
    }
    Ok(())
}

#[test]
fn a_panic_in_a_connection_ends_only_this_connection() -> io::Result<()> {
    let panics = TempDir::new()?;
    let node = node_with(&panics, &[])?;
    let mut victim = Client::connect(node.mqtt(), &with_will("victim"))?;
    victim.subscribe("news", 1)?;
    let mut bystander = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "bystander"))?;
    bystander.subscribe("gone", 1)?;
    // After this answer, the thread has nothing to do for the bystander.
    victim.drain()?;

    fs::write(panics.path().join("client connection"), "")?;
    victim.send(&[0xc0, 0])?;
    victim.closed()?;
    assert_eq!(bystander.message()?.payload, "victim", "the will is published");
    bystander.publish("news", "meanwhile", 1, false)?;
    assert_eq!(Client::connect(node.mqtt(), &with_will("victim"))?.message()?.payload, "meanwhile");
    assert_eq!(node.metric("hermod_disconnects_total{cause=\"internal_error\"}")?, 1.0);
    assert_eq!(node.get("/health")?.0, 200);
    wait_until("the log names the client", LIMIT, || Ok(node.log().contains("client=\"victim\"")))
}

#[test]
fn a_panic_in_an_http_connection_ends_only_this_connection() -> io::Result<()> {
    let panics = TempDir::new()?;
    let node = node_with(&panics, &[])?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "client"))?;
    inject(panics.path(), "HTTP connection", || drop(node.get("/metrics")))?;
    assert_eq!(node.get("/health")?.0, 200);
    client.drain().map(drop)
}

#[test]
fn a_leader_that_loses_a_task_passes_its_leaderships_and_clients_to_other_nodes() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    // The third argument is the configuration file. Each node gets a folder with a similar name.
    let program = scratch.path().join("hermod");
    fs::write(&program, format!("#!/bin/sh\n{INJECTED}=$3.panics exec {} \"$@\"\n", hermod()?.display()))?;
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    let mut cluster = Cluster::start(&net, ClusterSetup { program, ..ClusterSetup::of(3)? }, scratch.path(), LIMIT)?;
    let failing = cluster.wait_leader("inbox", LIMIT)?;
    let (other, panics) = ((failing + 1) % 3, scratch.path().join(format!("node{}.yml.panics", failing + 1)));
    fs::create_dir(&panics)?;
    let mut device = Client::connect(cluster.mqtt(failing), &Connect::persistent(Level::V5, "device"))?;
    device.subscribe("orders", 2)?;
    device.be_silent();

    inject(&panics, "balancer", || ())?;
    let mut publisher = Client::connect(cluster.mqtt(failing), &Connect::clean(Level::V5, "publisher"))?;
    assert_eq!(publisher.publish("orders", "first", 2, false)?, 0, "a node serves without its balancers");
    assert_eq!(cluster.get(failing, "/health")?.0, 200);

    inject(&panics, "route confirmation", || drop(publisher.publish("nobody", "", 1, false)))?;
    assert_eq!(device.closed()?, Some(0x9c), "the client is sent to another node");
    assert_eq!(cluster.get(failing, "/health")?.0, 503);
    let is_led_elsewhere = |store| (0..3).any(|node| node != failing && cluster.leads(node, store));
    wait_until("the other nodes lead", LIMIT, || Ok(STORES.into_iter().all(is_led_elsewhere)))?;
    let mut device = None;
    wait_until("another node serves the session", LIMIT, || {
        device = Client::connect(cluster.mqtt(other), &Connect::persistent(Level::V5, "device")).ok();
        Ok(device.is_some())
    })?;
    assert_eq!(device.map(|mut device| device.message()).transpose()?.map(|it| it.payload).as_deref(), Some("first"));

    cluster.kill(failing)?;
    cluster.launch(failing)?;
    cluster.wait_whole(LIMIT).map(drop)
}
