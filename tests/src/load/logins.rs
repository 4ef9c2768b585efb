//! Measures how fast thousands of devices with passwords can log in at once: after a restart of the node, and when the
//! node already knows their passwords.

use super::TIMEOUT;
use super::bystanders::{Bystanders, in_background};
use crate::wire::{Connect, Incoming, Level};
use crate::{Event, Node, NodeSetup, Swarm, Usage, login_service, raise_file_limit};
use mqtt_auth::{HashCost, Users, hash_password};
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

/// Kind of the devices' accounts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accounts {
    /// All devices share an account.
    Shared,
    /// Each device has an account with a long random password and a cheap hash.
    Random,
    /// Each device has an account with an ordinary hash.
    Ordinary,
    /// An HTTP service accepts each device, and takes 20 ms for that.
    Service,
}

/// Time that the HTTP service of [`Accounts::Service`] takes for each answer.
const SERVICE_TAKES: Duration = Duration::from_millis(20);

impl Accounts {
    /// All kinds of accounts.
    pub const ALL: [Self; 4] = [Self::Shared, Self::Random, Self::Ordinary, Self::Service];

    /// Returns a description of the accounts.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Shared => "one account for all devices",
            Self::Random => "one per device, random passwords",
            Self::Ordinary => "one per device, ordinary hashes",
            Self::Service => "HTTP service that takes 20 ms",
        }
    }
}

/// Result of a test in which thousands of devices log in at the same time, twice.
#[derive(Clone, Copy, Debug)]
pub struct LoginFigures {
    /// Time from the first CONNECT after the start of the node to the last CONNACK.
    pub first: Duration,
    /// Number of CPUs that the node used during the first login of all devices.
    pub cpus: f64,
    /// Highest resident memory of the node during the first login of all devices, in bytes.
    pub rss_peak: u64,
    /// Whether the node's log reports that logins have to wait.
    pub is_logged: bool,
    /// Time until all devices are logged in for the second time.
    pub again: Duration,
    /// 99th percentile of the latency between connected clients while no device logs in.
    pub quiet: Duration,
    /// 99th percentile of the latency between connected clients during the second login.
    pub busy: Duration,
}

const PASSWORD: &str = "0f8b1c66b2e94d7aa3157e20c94dd18e";
/// Account of the clients that measure the latency.
const PROBE: &str = "probe";

/// Starts a node with accounts of this kind, lets all devices log in, disconnects them, and lets them log in again.
///
/// # Errors
/// The node does not start, or a step takes too long.
pub fn logins(accounts: Accounts, devices: usize) -> io::Result<LoginFigures> {
    let _ = raise_file_limit();
    let directory = tempfile::tempdir()?;
    let users = directory.path().join("users.txt");
    let top = if accounts == Accounts::Service {
        format!("auth: {{ providers: [{{ http: {{ url: \"http://{}\" }} }}] }}\n", accept_all()?)
    } else {
        write_users(accounts, devices, &users)?;
        format!("auth: {{ usersFile: {} }}\n", users.display())
    };
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;

    let mut swarm = Swarm::new(true)?;
    let before = Usage::of(node.pid())?;
    let first = storm(&mut swarm, node.mqtt(), accounts, devices)?;
    let after = Usage::of(node.pid())?;
    let is_logged = node.log().contains("too many logins at once");

    (0..devices).for_each(|device| swarm.close(device));
    let bystanders = Bystanders::start(node.mqtt(), Some((PROBE, PASSWORD)))?;
    thread::sleep(Duration::from_secs(5));
    let quiet = bystanders.turn_over().messages;
    let again = in_background(|| storm(&mut swarm, node.mqtt(), accounts, devices))?;
    let busy = bystanders.turn_over().messages;
    drop(bystanders);
    Ok(LoginFigures {
        first,
        cpus: (after.cpu - before.cpu) / first.as_secs_f64(),
        rss_peak: after.peak,
        is_logged,
        again,
        quiet: quiet.quantile(0.99),
        busy: busy.quantile(0.99),
    })
}

/// Starts an HTTP service that accepts each client as the user whom it names.
fn accept_all() -> io::Result<SocketAddr> {
    login_service(|_, question| {
        thread::sleep(SERVICE_TAKES);
        serde_json::json!({ "ok": { "userId": question["username"] } }).to_string()
    })
}

fn write_users(accounts: Accounts, devices: usize, path: &std::path::Path) -> io::Result<()> {
    let cost = if accounts == Accounts::Random { HashCost::for_random_passwords() } else { HashCost::default() };
    let names: Vec<String> = (0..if accounts == Accounts::Shared { 1 } else { devices }).map(user).collect();
    let threads = thread::available_parallelism().map_or(1, usize::from);
    let hash = |cost| hash_password(PASSWORD.as_bytes(), cost).map_err(io::Error::other);
    let hashed: Vec<io::Result<Vec<(&String, String)>>> = thread::scope(|scope| {
        let chunks = names.chunks(names.len().div_ceil(threads));
        let working: Vec<_> = chunks
            .map(|chunk| scope.spawn(move || chunk.iter().map(|name| Ok((name, hash(cost)?))).collect()))
            .collect();
        working
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|_| Err(io::Error::other("a thread failed"))))
            .collect()
    });
    let mut users = Users::default();
    users.add(PROBE, &hash(HashCost::for_random_passwords())?).map_err(io::Error::other)?;
    for chunk in hashed {
        for (name, hash) in chunk? {
            users.add(name, &hash).map_err(io::Error::other)?;
        }
    }
    users.write(path).map_err(io::Error::other)
}

fn user(device: usize) -> String {
    format!("device-{device}")
}

/// Connects all devices at the same time, and returns the time until all are accepted.
fn storm(swarm: &mut Swarm, to: SocketAddr, accounts: Accounts, devices: usize) -> io::Result<Duration> {
    let start = Instant::now();
    for device in 0..devices {
        if swarm.len() == device {
            swarm.add(Level::V4);
        }
        let (client_id, name) = (user(device), user(if accounts == Accounts::Shared { 0 } else { device }));
        swarm.dial(device, to, &Connect { login: Some((&name, PASSWORD)), ..Connect::clean(Level::V4, &client_id) })?;
    }
    let mut admitted = 0;
    while admitted < devices {
        let mut refused = false;
        swarm.turn(Duration::from_millis(50), |_, event, _| match event {
            Event::Packet(Incoming::ConnAck { code: 0, .. }) => admitted += 1,
            _ => refused = true,
        })?;
        if refused || start.elapsed() > TIMEOUT * 5 {
            let why = if refused { "the broker refused or closed the next one" } else { "the others wait too long" };
            return Err(io::Error::other(format!("{admitted} of {devices} devices are logged in; {why}")));
        }
    }
    Ok(start.elapsed())
}
