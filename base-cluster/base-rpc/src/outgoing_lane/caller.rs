//! Calling side of a connection between nodes: the task that opens the connection of an [`OutgoingLane`], sends its
//! calls and receives the replies.

use super::{CallResult, End, OutgoingLane, Phase};
use crate::connection::{Activity, Connection, ConnectionError, FrameHandler};
use crate::frame::{Frame, Kind};
use crate::hello::Hello;
use crate::mesh::{CallError, Lane};
use crate::peer::Peer;
use crate::refusal::{Refusal, RefusedBecause};
use crate::relay::{find_route, link_broken};
use crate::shared::Shared;
use crate::stats::GaugeGuard;
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Shortest duration of a stable connection. A connection that ends earlier counts as a failed attempt to connect.
const STABLE: Duration = Duration::from_secs(1);

/// Runs the connection task with the id `task`: opens a connection to a peer, and uses it until it ends. The connection
/// for Raft messages is then opened again, until a reset of the lane makes this task outdated. The lane must be in the
/// phase `Connecting`.
pub(crate) async fn run(shared: Arc<Shared>, peer: Arc<Peer>, lane: Lane, task: u64) {
    let outgoing = peer.lane(lane);
    loop {
        let (began, mut was_stable, mut refused) = (Instant::now(), false, None);
        let cause = match connect(&shared, &peer, lane, task).await {
            None => return,
            Some(Ok(error)) => {
                tracing::debug!(peer = %peer.node, ?lane, %error, "a connection to another node ended");
                // A peer that stopped answering will most likely not answer a new connection either, so this counts as
                // a failed attempt.
                was_stable = error != ConnectionError::TimedOut && began.elapsed() >= STABLE;
                error.to_string()
            }
            Some(Err(refusal)) => {
                refused = refusal.because();
                refusal.to_string()
            }
        };
        let end = End { was_stable, cause: cause.into(), refused };
        if !outgoing.disconnected(&shared, &peer, task, &end) || !outgoing.is_permanent() {
            return;
        }
        // A relay must not get around a refusal, for example of a certificate that is no longer valid.
        if refused.is_some_and(RefusedBecause::shows_a_node) {
            peer.clear_route();
        } else if !was_stable {
            shared.spawn(
                base_task::critical("search for a relay"),
                find_route(Arc::clone(&shared), Arc::clone(&peer), shared.next_connection()),
            );
        }
        outgoing.retry_due(task).await;
        let Some(mut state) = outgoing.lock_for(task) else { return };
        state.set_phase(Phase::Connecting);
    }
}

/// Opens a connection and uses it until it ends. Returns `None` if `task` is no longer the current connection task.
async fn connect(
    shared: &Arc<Shared>,
    peer: &Arc<Peer>,
    lane: Lane,
    task: u64,
) -> Option<Result<ConnectionError, Refusal>> {
    let outgoing = peer.lane(lane);
    let (incarnation, addr) = peer.address();
    let hello = Hello {
        env: shared.authenticator.env.clone(),
        run: shared.authenticator.me,
        to: peer.node,
        lane,
        connection: shared.next_connection(),
    };
    let connecting = tokio::time::timeout(shared.timing.connect, shared.authenticator.connect(addr, &hello));
    let connected = tokio::select! {
        biased;
        () = outgoing.replaced(task) => return None,
        connected = connecting => connected.unwrap_or_else(|_| Err(Refusal::Io("it did not answer in time".into()))),
    };
    let connected = connected.and_then(|stream| match stream.peer {
        other if other.node != peer.node => Err(Refusal::AnotherNode(other)),
        other if other.incarnation < incarnation => Err(Refusal::OlderRun),
        _ => Ok(stream),
    });
    let stream = match connected {
        Ok(stream) => stream,
        Err(refusal) => {
            shared.refused(addr, &refusal, false);
            return Some(Err(refusal));
        }
    };
    peer.heard();
    // The peer may have been restarted since its address was learned. Then all other lanes have to connect again, while
    // this one continues.
    peer.restarted(shared, stream.peer.incarnation, Some(lane));
    outgoing.lock_for(task)?.set_phase(Phase::Connected);
    if outgoing.is_permanent() {
        tracing::info!(peer = %peer.node, %addr, "connected to node {} at {addr}", peer.node);
        peer.clear_route();
        peer.retry_now();
    }
    let caller = Caller {
        shared: Arc::clone(shared),
        peer: Arc::clone(peer),
        lane,
        task,
        pings: 0,
        unanswered_ping: Some((0, Instant::now())),
        silent_ticks: 0,
        polled_at: Instant::now(),
        replies: Vec::new(),
    };
    let _counted = GaugeGuard::new(&shared.stats.connections_out);
    let (stats, max_body, ping) = (Arc::clone(&shared.stats), shared.bounds.body, shared.timing.ping);
    let connection = Connection::new(stream, caller, lane, stats, max_body, ping);
    let error = tokio::select! {
        biased;
        () = outgoing.replaced(task) => ConnectionError::Superseded,
        error = Box::pin(connection.run()) => error,
        () = link_broken(shared, peer), if outgoing.is_permanent() => ConnectionError::TimedOut,
    };
    Some(Ok(error))
}

/// Sends the calls on one connection, and receives their replies.
struct Caller {
    shared: Arc<Shared>,
    peer: Arc<Peer>,
    lane: Lane,
    task: u64,
    pings: u32,
    /// Id of the last ping, and the time at which it was sent. `None` after the peer has answered the ping.
    unanswered_ping: Option<(u32, Instant)>,
    /// Number of ping intervals since the peer's last sign of life.
    silent_ticks: u32,
    /// Time at which this connection was last polled. A long gap means that the process was suspended meanwhile.
    polled_at: Instant,
    /// Buffer for replies while [`Caller::on_frames`] passes them to the callers. It is a field only so that its memory
    /// is reused, and is empty between two calls of that function.
    replies: Vec<(oneshot::Sender<CallResult>, CallResult)>,
}

impl Caller {
    fn outgoing(&self) -> &OutgoingLane {
        self.peer.lane(self.lane)
    }
}

impl FrameHandler for Caller {
    fn on_read(&self) {
        self.peer.heard();
    }

    fn on_frames(&mut self, frames: &mut Vec<Frame>, _: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        let outgoing = self.peer.lane(self.lane);
        let mut state = outgoing.lock_for(self.task).ok_or(ConnectionError::Superseded)?;
        for frame in frames.drain(..) {
            let result = match frame.kind {
                Kind::Reply => Ok(frame.body),
                Kind::Refused => Err(CallError::Refused { to: outgoing.to }),
                Kind::Pong => {
                    if let Some((_, at)) = self.unanswered_ping.take_if(|(id, _)| *id == frame.id) {
                        self.peer.set_round_trip(self.lane, at.elapsed());
                    }
                    continue;
                }
                other => {
                    return Err(ConnectionError::Protocol(format!(
                        "the called node sent a message of kind {other:?}, which only the calling node may send"
                    )));
                }
            };
            self.replies.extend(state.pending.remove(&frame.id).map(|waiter| (waiter, result)));
        }
        // The lock is released first, because the callers need it as soon as they wake up.
        drop(state);
        for (waiter, result) in self.replies.drain(..) {
            let _ = waiter.send(result);
        }
        Ok(())
    }

    fn poll_outgoing(&mut self, cx: &mut Context<'_>, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        let mut state = self.outgoing().lock_for(self.task).ok_or(ConnectionError::Superseded)?;
        state.queue.take(cx, out);
        Ok(())
    }

    fn on_poll(&mut self) -> Result<(), ConnectionError> {
        if let Some(mut state) = self.outgoing().lock_for(self.task) {
            state.queue.forget_waker();
        }
        let now = Instant::now();
        let pause = now.saturating_duration_since(std::mem::replace(&mut self.polled_at, now));
        let is_stale = self.lane == Lane::Data && pause > self.shared.timing.stale;
        if is_stale { Err(ConnectionError::Stale) } else { Ok(()) }
    }

    fn on_tick(&mut self, activity: Activity, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        let is_permanent = self.outgoing().is_permanent();
        // A large message may take long. On all lanes but raft, written bytes therefore count as a sign of life too.
        let is_alive = activity.read || (!is_permanent && activity.written);
        self.silent_ticks = if is_alive { 0 } else { self.silent_ticks + 1 };
        let max_silent = self.shared.timing.silent_pings * if is_permanent { 1 } else { 4 };
        if self.silent_ticks >= max_silent {
            return Err(ConnectionError::TimedOut);
        }
        if self.unanswered_ping.is_none() && (is_permanent || !activity.read) {
            self.pings = self.pings.wrapping_add(1);
            self.unanswered_ping = Some((self.pings, Instant::now()));
            out.push_back(Frame::bare(Kind::Ping, self.pings));
        }
        Ok(())
    }
}
