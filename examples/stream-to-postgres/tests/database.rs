//! Runs this example, and the one for Python in the manual, against a real PostgreSQL.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Daemon, Node, Program, free_port, lacks, postgres_programs, python, wait_until};
use postgres::NoTls;
use rustix::process::Signal;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
const MANUAL: &str = include_str!("../../../docs/streams.md");
/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

struct Database {
    server: Option<Daemon>,
    directory: TempDir,
    programs: PathBuf,
    port: u16,
}

impl Database {
    fn create() -> io::Result<Self> {
        let (directory, programs) = (TempDir::new()?, postgres_programs().ok_or(io::ErrorKind::NotFound)?);
        if rustix::process::geteuid().is_root() {
            chown(directory.path(), Some(NOBODY), Some(NOBODY))?;
        }
        let mut database = Self { server: None, directory, programs, port: free_port()? };
        let done = database.command("initdb").args(["--no-sync", "--auth=trust", "--username=postgres"]).output()?;
        assert!(done.status.success(), "{done:?}");
        database.start().map(|()| database)
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(self.programs.join(program));
        command.current_dir(self.directory.path()).args(["-D", "data"]);
        if rustix::process::geteuid().is_root() {
            command.uid(NOBODY).gid(NOBODY);
        }
        command
    }

    fn address(&self) -> String {
        format!("host=127.0.0.1 port={} user=postgres", self.port)
    }

    fn start(&mut self) -> io::Result<()> {
        let mut command = self.command("postgres");
        command.args(["-h", "127.0.0.1", "-k", "", "-p", &self.port.to_string()]);
        let mut server = Daemon::spawn(&mut command, &self.directory.path().join("log"))?;
        server.wait_ready(LIMIT, || postgres::Client::connect(&self.address(), NoTls).is_ok())?;
        self.server = Some(server);
        Ok(())
    }

    /// Ends all processes of the server without a checkpoint, so that the next start is that after a crash.
    fn crash(&mut self) -> io::Result<()> {
        let Some(mut server) = self.server.take() else { return Ok(()) };
        server.signal(Signal::QUIT)?;
        server.wait(LIMIT).map(drop)
    }

    fn query(&self, text: &str) -> Result<Vec<postgres::Row>, postgres::Error> {
        postgres::Client::connect(&self.address(), NoTls)?.query(text, &[])
    }

    /// Waits until the table has the messages below this number, and checks that it has each only once.
    fn expect(&self, count: usize) -> io::Result<()> {
        let mut counts = (0, 0);
        wait_until("the table has all messages", LIMIT, || {
            let rows = self.query("SELECT count(DISTINCT payload), count(*) FROM messages").unwrap_or_default();
            counts = rows.first().map_or((0, 0), |row| (row.get::<_, i64>(0), row.get::<_, i64>(1)));
            Ok(counts.0 >= count as i64)
        })?;
        assert_eq!(counts, (count as i64, count as i64));
        Ok(())
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let _ = self.crash();
    }
}

/// Publishes numbers from ten devices.
fn publish(to: SocketAddr, numbers: Range<usize>) -> io::Result<()> {
    (0..10).try_for_each(|device| {
        let mut client = Client::connect(to, &Connect::clean(Level::V5, &format!("device-{device}")))?;
        for number in numbers.clone().skip(device).step_by(10) {
            assert_eq!(client.publish(&format!("dev/{device}"), &number.to_string(), 1, false)?, 0);
        }
        Ok(())
    })
}

#[test]
fn each_message_is_written_once_although_worker_database_and_node_are_killed() -> io::Result<()> {
    if lacks(&[Program::PostgreSql]) {
        return Ok(());
    }
    let (net, scratch, mut database) = (Net::loopback(3), TempDir::new()?, Database::create()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    wait_until("the stream exists", LIMIT, || Ok(cluster.run(0, &["stream", "create", "t", "dev/#"])?.0 == Some(0)))?;
    let (address, nodes) = (database.address(), cluster.addresses());
    let worker = |name: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_stream-to-postgres"));
        command.args([&address, "$share/stream:t:db/#", &nodes[2].to_string(), &nodes[1].to_string()]);
        Daemon::spawn(&mut command, &scratch.path().join(name))
    };

    let mut first = worker("first")?;
    publish(nodes[0], 0..200)?;
    database.expect(200)?;
    let _second = worker("second")?;
    publish(nodes[0], 200..400)?;
    first.kill()?;
    publish(nodes[0], 400..600)?;
    database.crash()?;
    publish(nodes[0], 600..800)?;
    database.start()?;
    publish(nodes[0], 800..1000)?;
    cluster.kill(2)?;
    cluster.launch(2)?;
    cluster.wait_whole(LIMIT)?;
    database.expect(1000)?;

    // Now all messages come again for certain.
    let seek = ["stream", "seek", "t", "db", "--to", "first"];
    wait_until("the group is moved", LIMIT, || Ok(cluster.run(0, &seek)?.0 == Some(0)))?;
    wait_until("nothing waits", LIMIT, || Ok(cluster.json(0, "/api/v1/streams/t")?["groups"][0]["waiting"] == 0))?;
    database.expect(1000)
}

/// Returns the first code block of the manual in a language.
fn block(language: &str) -> &'static str {
    MANUAL.split("```").find_map(|block| block.strip_prefix(language)).unwrap_or_default()
}

/// Creates the table of the manual, and returns the address for a user who may only insert into it.
fn restricted_user(database: &Database) -> io::Result<String> {
    for statement in [
        block("sql"),
        "CREATE USER worker",
        "GRANT INSERT ON messages TO worker",
        "REVOKE CREATE ON SCHEMA public FROM PUBLIC",
    ] {
        database.query(statement).map_err(io::Error::other)?;
    }
    Ok(database.address().replace("user=postgres", "user=worker dbname=postgres"))
}

#[test]
fn the_worker_reports_a_missing_stream_and_needs_no_right_to_create_tables() -> io::Result<()> {
    if lacks(&[Program::PostgreSql]) {
        return Ok(());
    }
    let (database, node) = (Database::create()?, Node::start_default()?);
    let mut command = Command::new(env!("CARGO_BIN_EXE_stream-to-postgres"));
    command.args([&restricted_user(&database)?, "$share/stream:t:db/#", &node.mqtt().to_string()]);
    let worker = Daemon::spawn(&mut command, &node.scratch().join("worker.log"))?;
    wait_until("the worker has failed", LIMIT, || Ok(worker.log().contains('\n')))?;
    assert!(worker.log().contains("refused the subscription"), "{}", worker.log());
    assert!(node.run(&["stream", "create", "t", "dev/#"])?.0);
    publish(node.mqtt(), 0..50)?;
    database.expect(50)
}

#[test]
fn the_python_of_the_manual_fails_without_its_stream_and_writes_each_message_once() -> io::Result<()> {
    if lacks(&[Program::PostgreSql, Program::Python]) {
        return Ok(());
    }
    let (database, node) = (Database::create()?, Node::start_default()?);
    let program = node.scratch().join("worker.py");
    fs::write(&program, block("python").replace("1883", &node.mqtt().port().to_string()))?;
    let mut command = Command::new(python());
    command.arg(program).env("DATABASE_URL", restricted_user(&database)?);
    let mut early = Daemon::spawn(&mut command, &node.scratch().join("early.log"))?;
    assert!(!early.wait(LIMIT)?.success() && early.log().contains("subscription refused"), "{}", early.log());

    assert!(node.run(&["stream", "create", "telemetry", "dev/#"])?.0);
    let _worker = Daemon::spawn(&mut command, &node.scratch().join("log"))?;
    publish(node.mqtt(), 0..50)?;
    database.expect(50)?;
    assert!(node.run(&["stream", "seek", "telemetry", "db", "--to", "first"])?.0);
    publish(node.mqtt(), 50..100)?;
    database.expect(100)
}
