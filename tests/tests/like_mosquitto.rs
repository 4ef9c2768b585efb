//! Compares a real Mosquitto with the node that `hermod import` makes of its configuration. The node must never allow
//! what Mosquitto denies, and may deny more only after a warning.
//!
//! `SEEDS=500` draws more configurations. `MOSQUITTO` and `DYNSEC` name another Mosquitto and its plug-in.

mod draw;
mod probe;

use draw::{Configuration, draw};
use hermod_tests::{Daemon, Program, free_port, hermod, lacks, loopback, wait_until};
use probe::{Deed, Fact, Pki, probe};
use std::collections::BTreeSet;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io, thread};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

#[test]
fn an_imported_node_never_allows_what_mosquitto_denies() -> io::Result<()> {
    if lacks(&[Program::Mosquitto]) {
        return Ok(());
    }
    let seeds: u64 = env::var("SEEDS").map_or(Ok(20), |count| count.parse()).map_err(io::Error::other)?;
    let pki = &Pki::new()?;
    let every_fourth =
        |first| (first..=seeds).step_by(4).map(|seed| compare(seed, pki)).collect::<io::Result<Vec<_>>>();
    let compared = thread::scope(|scope| {
        let threads = [1, 2, 3, 4].map(|first| scope.spawn(move || every_fourth(first)));
        threads.map(|thread| thread.join().map_err(|_| io::Error::other("a comparison has failed"))?)
    });
    let compared = compared.into_iter().collect::<io::Result<Vec<_>>>()?.concat();
    let count = compared.iter().filter(|is_compared| **is_compared).count();
    println!("compared {count} of {seeds} configurations; the import has refused the others");
    assert!(count * 2 >= compared.len(), "the import has refused most configurations");
    Ok(())
}

/// Compares both brokers with the configuration of a seed. Returns `false` if the import refuses it.
fn compare(seed: u64, pki: &Pki) -> io::Result<bool> {
    let scratch = TempDir::new()?;
    let (folder, configuration) = (scratch.path(), draw(seed, scratch.path())?);
    pki.write(folder)?;
    let imported = Command::new(hermod()?).args(["import", "mosquitto.conf"]).current_dir(folder).output()?;
    let said = String::from_utf8_lossy(&imported.stderr);
    let context = format!("seed {seed}:\n{}\n{said}", configuration.text);
    if !imported.status.success() {
        assert!(said.contains(".conf:") && !folder.join("node.yml").exists(), "no line is named; {context}");
        return Ok(false);
    }
    let mut mosquitto = Command::new(env::var_os("MOSQUITTO").unwrap_or("/usr/sbin/mosquitto".into()));
    let mosquitto = start(mosquitto.args(["-c", "mosquitto.conf"]), folder, &configuration);
    let mosquitto = mosquitto.map_err(|error| io::Error::other(format!("Mosquitto: {error}; {context}")))?;
    let there = probe(&configuration, pki)?;
    drop(mosquitto);
    let (mut node, api) = (Command::new(hermod()?), format!("-DapiServerConfig.httpPort={}", free_port()?));
    let _node = start(node.args(["start", "--config", "node.yml", &api]), folder, &configuration)?;
    let here = probe(&configuration, pki)?;

    let more: Vec<_> = here.difference(&there).filter(|fact| !needs_no_name(fact, &there)).collect();
    assert!(more.is_empty(), "Hermod allows more: {more:#?}\n{context}");
    let warns_of_line = said.lines().any(|line| line.contains(".conf:") && !line.contains(": user: "));
    let is_explained = |fact: &&Fact| match fact.deed {
        _ if warns_of_line => true,
        Deed::Publishes(topic) => topic.starts_with('$') && said.contains("begin with `$`"),
        Deed::Reads(_, topic) => !here.iter().any(|other| other.deed == Deed::Publishes(topic)),
        Deed::Connects | Deed::Subscribes(_) => false,
    };
    let less: Vec<_> = there.difference(&here).filter(|fact| !is_explained(fact)).collect();
    assert!(less.is_empty(), "Hermod denies more: {less:#?}\n{context}");
    Ok(true)
}

/// Returns whether Mosquitto checks no passwords at the listener of a fact, and allows the same without a user name.
/// Hermod treats all clients there as anonymous.
fn needs_no_name(fact: &Fact, mosquitto: &BTreeSet<Fact>) -> bool {
    mosquitto.contains(&Fact { login: Some(probe::STRANGER), deed: Deed::Connects, ..*fact })
        && mosquitto.contains(&Fact { login: None, ..*fact })
}

fn start(command: &mut Command, folder: &Path, configuration: &Configuration) -> io::Result<Daemon> {
    let log = folder.join("broker.log");
    fs::write(&log, "")?;
    let mut broker = Daemon::spawn(command.current_dir(folder), &log)?;
    let listens = || configuration.listeners.iter().all(|(port, _)| TcpStream::connect(loopback(*port)).is_ok());
    broker.wait_ready(LIMIT, listens)?;
    wait_until("the broker is ready", LIMIT, || {
        Ok([" running", " serves"].iter().any(|it| broker.log().contains(it)))
    })?;
    Ok(broker)
}
