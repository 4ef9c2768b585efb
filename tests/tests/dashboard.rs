//! Test of the dashboard in a real browser, behind a reverse proxy, with many clients, planted problems, and a node
//! that fails.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{
    Client, Event, Nginx, Program, Swarm, Tool, http, lacks, python, raise_file_limit, script, wait_until,
};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const CLIENTS: usize = 3_000;
const TOKEN: &str = "the token of the laboratory";

#[test]
fn an_operator_solves_the_tasks_of_a_day_and_learns_of_a_dead_node() -> io::Result<()> {
    if lacks(&[Program::Chromium, Program::Nginx, Program::NodeJs, Program::Python]) {
        return Ok(());
    }
    // The test uses fewer clients if the limit of open files is low.
    let clients = CLIENTS.min(usize::try_from(raise_file_limit()).unwrap_or(CLIENTS) / 2);
    let last = clients - 1;
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec!["-Dauth.providers=clusterUsers".into()], ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let mut swarm = Swarm::new(true)?;
    for number in 0..clients {
        let client_id = format!("sensor-{number}");
        swarm.connect(cluster.mqtt(number % 3), &Connect::clean(Level::V5, &client_id))?;
        swarm.turn(Duration::ZERO, |_, _, _| {})?;
    }
    plant_problems(&cluster)?;
    create_stream(&cluster)?;
    let direct = format!("http://{}", cluster.api(0));
    let locations = format!("location /broker/ {{ proxy_pass {direct}/; }}");
    let nginx = Nginx::start(&scratch.path().join("nginx"), "root", &locations, cluster.mqtt(0))?;
    let url = format!("http://{}/broker", nginx.http);
    let (dashboard, sensor) = (script("dashboard.py"), format!("sensor-{last}"));
    let mut browser = Tool::start(python(), &[&dashboard, &url, &direct, TOKEN, &sensor])?;
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let press = scope.spawn(|| publish_until(cluster.mqtt(0), &is_done));
        let done = ["clients done", "messages done", "tasks done"].iter().try_for_each(|it| browser.wait_for(it));
        is_done.store(true, Ordering::Relaxed);
        done.and(press.join().map_err(|_| io::Error::other("the publisher panicked"))?)
    })?;
    // Each step has a time limit of its own.
    for step in ["plain done", "pages done", "watching"] {
        browser.wait_for(step)?;
    }
    let closed = Cell::new(false);
    let look = |client, event: Event<'_>, _: &mut Vec<u8>| {
        if client == last && matches!(event, Event::Closed) {
            closed.set(true);
        }
    };
    swarm.turn_until("the client is disconnected", LIMIT, look, || closed.get())?;
    cluster.kill(2)?;
    assert!(browser.finish()?.ends_with("passed\n"));
    Ok(())
}

/// Plants the problems that the operator finds: a banned device, and two devices with one client id.
fn plant_problems(cluster: &Cluster<'_>) -> io::Result<()> {
    let mut publisher = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "publisher"))?;
    publisher.publish("retained/<img src=x>", "<script>alert(1)</script>", 1, true)?;
    let headers = [("Authorization", format!("Bearer {TOKEN}"))];
    let headers = headers.each_ref().map(|(name, value)| (*name, value.as_str()));
    let ban = r#"{"kind":"client","value":"meter-33","why":"floods"}"#;
    let (status, answer) = http(cluster.api(1), "POST /api/v1/bans", &headers, ban, LIMIT)?;
    assert_eq!(status, 200, "{answer}");
    Client::refused(cluster.mqtt(2), &Connect::clean(Level::V5, "meter-33"))?;
    let devices = (0..12).map(|turn| Client::connect(cluster.mqtt(turn % 2), &Connect::clean(Level::V5, "hmi-7")));
    devices.collect::<io::Result<Vec<_>>>().map(drop)
}

/// Creates a stream with a group that has no worker, and a message that must stay text.
fn create_stream(cluster: &Cluster<'_>) -> io::Result<()> {
    wait_until("the stream exists", LIMIT, || {
        Ok(cluster.run(0, &["stream", "create", "plant", "plant/+"])?.0 == Some(0))
    })?;
    let mut worker = Client::connect(cluster.mqtt(0), &Connect::clean(Level::V5, "worker"))?;
    worker.subscribe("$share/stream:plant:archive/plant/#", 1)?;
    worker.unsubscribe("$share/stream:plant:archive/plant/#")?;
    worker.publish("plant/<img src=x>", "<script>alert(1)</script>", 1, false)?;
    worker.disconnect()
}

/// Publishes messages until `is_done` is set.
fn publish_until(to: SocketAddr, is_done: &AtomicBool) -> io::Result<()> {
    let mut press = Client::connect(to, &Connect::clean(Level::V5, "press"))?;
    while !is_done.load(Ordering::Relaxed) {
        press.publish("plant/press/state", "on", 1, false)?;
        thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

#[test]
fn the_pages_show_eight_ranges() -> io::Result<()> {
    if lacks(&[Program::Chromium, Program::NodeJs, Program::Python]) {
        return Ok(());
    }
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let cluster = Cluster::start(&net, ClusterSetup::of(4)?.in_eight_ranges(), scratch.path(), LIMIT)?;
    let url = format!("http://{}", cluster.api(0));
    let printed = Tool::run(python(), &[&script("dashboard.py"), &url, &url, TOKEN, ""])?;
    assert!(printed.ends_with("passed\n"), "{printed}");
    Ok(())
}
