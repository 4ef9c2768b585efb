//! Accepts client connections within the limits of their number and rate. Passes each socket to a shard, one of the
//! threads that serve connections.

mod queue;

use crate::delivery::arrival::{Arrival, ConnectionLimit, ListenerConnections};
use crate::delivery::mailbox::{ShardCommand, ShardHandle};
use crate::delivery::node::Node;
use crate::records::counters;
use crate::records::refusals::EarlyRefusal;
use futures_util::FutureExt;
use mqtt_transport::Setup;
use parking_lot::Mutex;
use queue::AcceptQueue;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{SocketFlags, acceptfrom_with};
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Pause after the kernel has given no connection because of an error.
const TRY_AGAIN: Duration = Duration::from_millis(100);
/// Minimum time between two warnings of a listener about such errors.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// Interval at which an idle listener in a cluster checks that its queue is still empty. After a longer gap, the
/// process may have been suspended while connections arrived.
pub(crate) const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Limit of accepted connections per second, for all listeners together. Further connections wait in the kernel's
/// queue.
#[derive(Debug)]
pub struct ConnectionRate {
    per_sec: f64,
    /// Number of connections that may be accepted at once. Thousands at once would delay the messages of connected
    /// clients by tens of milliseconds.
    burst: f64,
    /// Number of connections that may be accepted now, and the time at which this number was computed.
    bucket: Mutex<(f64, Instant)>,
}

impl ConnectionRate {
    pub fn new(per_sec: u32, now: Instant) -> Self {
        let per_sec = f64::from(per_sec.max(1));
        let burst = (per_sec / 100.0).max(1.0);
        Self { per_sec, burst, bucket: Mutex::new((burst, now)) }
    }

    /// Counts an accepted connection, and returns how long to wait before the next one is accepted.
    fn take(&self, now: Instant) -> Duration {
        let mut bucket = self.bucket.lock();
        let passed = now.saturating_duration_since(bucket.1).as_secs_f64();
        let left = (bucket.0 + passed * self.per_sec).min(self.burst) - 1.0;
        *bucket = (left, now);
        if left >= 0.0 { Duration::ZERO } else { Duration::from_secs_f64(-left / self.per_sec) }
    }
}

/// Settings of one listener, and the node that serves its connections.
pub struct Acceptor {
    pub setup: Arc<Setup>,
    pub connections: Arc<ListenerConnections>,
    pub node: Arc<Node>,
    pub limit: ConnectionLimit,
    pub rate: Arc<ConnectionRate>,
}

/// Starts a task that accepts client connections until `stop`, and passes them to the shards (threads) in turn. The
/// task runs on the first shard, which saves a wake-up for each connection of that shard.
///
/// # Errors
/// When the event loop of the shard can't watch the socket.
pub fn start(listener: TcpListener, acceptor: Acceptor, stop: CancellationToken) -> io::Result<()> {
    let runtime = acceptor.node.shards.first().and_then(ShardHandle::runtime).unwrap_or_else(Handle::current);
    let _context = runtime.enter();
    // tokio's listener would let this event loop watch each new socket, although it may belong to another shard. As a
    // stream, the socket only tells when a connection waits.
    let listener = tokio::net::TcpStream::from_std(OwnedFd::from(listener.into_std()?).into())?;
    let accepting = stop.clone().run_until_cancelled_owned(accept(listener, acceptor));
    base_task::service("MQTT listener", &stop, accepting.map(drop));
    Ok(())
}

async fn accept(listener: tokio::net::TcpStream, acceptor: Acceptor) {
    let (mut next, mut warned) = (0, None);
    let mut has_backlog = is_ready(listener.as_fd(), PollFlags::IN);
    let (node, mut queue) = (&acceptor.node, AcceptQueue::new(acceptor.node.clock.now()));
    loop {
        let (stream, peer, since) = match next_connection(&listener, node, &mut queue).await {
            Ok(accepted) => accepted,
            Err(error) => {
                // Open connections are not affected.
                if is_due(&mut warned, Instant::now()) {
                    let (listener, advice) = (&acceptor.setup.listener, advice(&error));
                    warn!(%error, "new clients can't connect to the listener {listener} at the moment: {advice}");
                }
                look(listener.as_fd(), node, &mut queue);
                sleep(TRY_AGAIN).await;
                continue;
            }
        };
        if has_backlog {
            has_backlog = is_ready(listener.as_fd(), PollFlags::IN);
            // This client has given up while the node started. Its CONNECT would create a session without its
            // knowledge, so that it would get Session Present next time, and might not subscribe.
            if is_ready(stream.as_fd(), PollFlags::RDHUP) {
                continue;
            }
        }
        let permit = match acceptor.limit.admit(&acceptor.connections) {
            Ok(permit) => permit,
            Err(full) => {
                node.metrics.node().handshakes_failed.inc(counters::TOO_MANY_CONNECTIONS);
                let refusal = EarlyRefusal::TooManyConnections(full);
                acceptor.limit.refusals().report_early(peer, &acceptor.setup.listener, &refusal);
                continue;
            }
        };
        next = (next + 1) % node.shards.len();
        let (setup, queued_since) = (Arc::clone(&acceptor.setup), node.other_nodes.is_in_cluster().then_some(since));
        node.shards[next].send(ShardCommand::Arrival(Arrival { stream, peer, setup, permit, queued_since }));
        let wait = acceptor.rate.take(Instant::now());
        if !wait.is_zero() {
            look(listener.as_fd(), node, &mut queue);
            sleep(wait).await;
        }
    }
}

/// Waits for the next connection. Also returns the earliest time at which it may have arrived, which is only accurate
/// in a cluster.
async fn next_connection(
    listener: &tokio::net::TcpStream,
    node: &Node,
    queue: &mut AcceptQueue,
) -> io::Result<(TcpStream, SocketAddr, Instant)> {
    loop {
        let accepting = listener.async_io(Interest::READABLE, || {
            let now = node.clock.now();
            let accepted = accept_nonblocking(listener.as_fd());
            if accepted.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
                queue.was_empty(now);
            }
            accepted.map(|(stream, peer)| (stream, peer, queue.accepted(now)))
        });
        if !node.other_nodes.is_in_cluster() {
            return accepting.await;
        }
        if let Ok(accepted) = timeout(LOOK_EVERY, accepting).await {
            return accepted;
        }
        look(listener.as_fd(), node, queue);
    }
}

/// Records that no connection waits, if that is so.
fn look(listener: BorrowedFd<'_>, node: &Node, queue: &mut AcceptQueue) {
    // The time comes first, because the process may be suspended between the two steps.
    let now = node.clock.now();
    if !is_ready(listener, PollFlags::IN) {
        queue.was_empty(now);
    }
}

/// Returns whether a socket has one of these events now.
pub(crate) fn is_ready(socket: BorrowedFd<'_>, events: PollFlags) -> bool {
    poll(&mut [PollFd::new(&socket, events)], Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Accepts the next connection. Its socket is nonblocking, without a further system call.
fn accept_nonblocking(listener: BorrowedFd<'_>) -> io::Result<(TcpStream, SocketAddr)> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let (socket, peer) = retry_on_intr(|| acceptfrom_with(listener, flags))?;
    Ok((socket.into(), peer.ok_or(Errno::NOTCONN)?.try_into()?))
}

/// Returns whether a warning is due, whose last one was logged at `warned`.
fn is_due(warned: &mut Option<Instant>, now: Instant) -> bool {
    let is_due = warned.is_none_or(|at| now.duration_since(at) >= WARN_EVERY);
    if is_due {
        *warned = Some(now);
    }
    is_due
}

/// Returns the cause and the remedy of an error because of which the kernel gives no connection.
fn advice(error: &io::Error) -> &'static str {
    match Errno::from_io_error(error) {
        Some(Errno::MFILE) => {
            "this node has as many open files and connections as its limit allows. Raise the limit: `LimitNOFILE` in the \
             systemd unit, or `ulimit -n` in the shell that starts the node"
        }
        Some(Errno::NFILE) => {
            "the programs of this machine have as many open files as the kernel allows. Raise the limit `fs.file-max` \
             (`sysctl`), or stop programs"
        }
        Some(Errno::NOBUFS | Errno::NOMEM) => {
            "the kernel has no memory for more connections. Free memory on this machine"
        }
        _ => "the kernel gives this node no new connections",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, Member, clean, until};
    use bytes::BytesMut;
    use mqtt_auth::{Access, AccessConfig, Anonymous};
    use mqtt_codec::{Packet, Version, encode};
    use retain_store::RetainConfig;
    use std::io::Write;

    #[tokio::test]
    async fn a_connection_that_its_client_has_closed_is_recognized_before_it_is_read() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(!is_ready(listener.as_fd(), PollFlags::IN));
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"CONNECT").unwrap();
        let (stream, _) = accept_nonblocking(listener.as_fd()).unwrap();
        assert!(!is_ready(stream.as_fd(), PollFlags::RDHUP));
        drop(client);
        until("the end of the connection arrives", || is_ready(stream.as_fd(), PollFlags::RDHUP)).await;
    }

    #[tokio::test]
    async fn a_connect_that_was_abandoned_behind_the_rate_limit_does_not_end_a_newer_connection() {
        // A socket that is already closed does not count as local.
        let access = Access::open(AccessConfig { anonymous: Anonymous::Always, ..AccessConfig::default() }).unwrap();
        let cluster = Cluster::start_with(2, RetainConfig::default(), access).await;
        let Member { node, at, rate, .. } = &cluster.members[0];
        let mut device = cluster.connect(0, clean(Version::V5, "c")).await;
        let mut connect = BytesMut::new();
        encode(&Packet::Connect(Box::new(clean(Version::V5, "c"))), Version::V5, &mut connect).unwrap();
        let _ahead = {
            // The listener accepts at most one connection until the lock is released, and then pauses for 1.2 s.
            let mut bucket = rate.bucket.lock();
            let ahead = TcpStream::connect(at).unwrap();
            TcpStream::connect(at).unwrap().write_all(&connect).unwrap();
            *bucket = (-1.2 * rate.per_sec, Instant::now());
            ahead
        };
        let is_dropped = || node.metrics.node().refused.get(counters::TRANSPORT_CLOSED) == 1;
        tokio::select! {
            () = until("the abandoned CONNECT is dropped", is_dropped) => {}
            end = device.answer() => panic!("the newer connection ended with {end:?}"),
        }
        device.send(Packet::PingReq).await;
        assert_eq!(device.answer().await, Some(Packet::PingResp));
    }

    #[test]
    fn a_lasting_lack_of_file_descriptors_is_logged_once_a_minute_with_its_remedy() {
        let (start, mut warned) = (Instant::now(), None);
        let logged: Vec<u32> = (0..1300).filter(|attempt| is_due(&mut warned, start + TRY_AGAIN * *attempt)).collect();
        assert_eq!(logged, [0, 600, 1200]);
        let advice = advice(&Errno::MFILE.into());
        assert!(advice.contains("`LimitNOFILE`") && advice.contains("`ulimit -n`"), "{advice}");
    }
}
