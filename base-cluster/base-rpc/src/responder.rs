//! Called side of a connection between nodes: passes the messages of a peer to the handlers in order, and sends their
//! replies.

use crate::connection::{Activity, Connection, ConnectionError, FrameHandler, answer_ping};
use crate::frame::{Frame, Kind};
use crate::handshake::AuthenticatedStream;
use crate::hello::Hello;
use crate::incoming::IncomingLane;
use crate::mesh::{Lane, Reply, ReplySink, Service};
use crate::queue::{Limit, Queue};
use crate::refusal::Refusal;
use crate::shared::Shared;
use crate::stats::{GaugeGuard, Stats};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;

/// Answers the calls of one connection until it ends.
pub(crate) async fn run(shared: Arc<Shared>, stream: AuthenticatedStream, hello: Hello, addr: SocketAddr) {
    let (access, end) = match shared.incoming.register(hello.run, hello.lane, hello.connection, &shared.stop) {
        Ok(registered) => registered,
        Err(refusal) => return shared.refused(addr, &refusal, true),
    };
    shared.peer_connected(hello.run);
    let (stats, max_body, ping) = (Arc::clone(&shared.stats), shared.bounds.body, shared.timing.ping);
    let limit = Limit { messages: shared.bounds.pending, bytes: shared.bounds.queue_bytes(hello.lane) };
    let replies = Arc::new(ReplyQueue {
        to: hello.run.node,
        queue: Mutex::default(),
        limit,
        lane: hello.lane,
        max_body,
        stats: Arc::clone(&stats),
    });
    let responder = Responder {
        from: hello.run,
        connection: hello.connection,
        access,
        replies,
        shared: Arc::clone(&shared),
        silent_ticks: 0,
    };
    let _counted = GaugeGuard::new(&shared.stats.connections_in);
    let connection = Connection::new(stream, responder, hello.lane, stats, max_body, ping);
    let error = end.run_until_cancelled(Box::pin(connection.run())).await.unwrap_or(ConnectionError::Superseded);
    tracing::debug!(peer = %hello.run.node, lane = ?hello.lane, %error, "a connection from another node ended");
    if let ConnectionError::Protocol(cause) = error {
        shared.refused(addr, &Refusal::Protocol(cause), true);
    }
}

struct Responder {
    from: NodeRun,
    connection: u64,
    access: Arc<IncomingLane>,
    replies: Arc<ReplyQueue>,
    shared: Arc<Shared>,
    /// Number of ping intervals since the peer's last sign of life.
    silent_ticks: u32,
}

/// Replies that wait to be written to a connection.
#[derive(Debug)]
struct ReplyQueue {
    to: NodeId,
    queue: Mutex<Queue>,
    limit: Limit,
    lane: Lane,
    max_body: usize,
    stats: Arc<Stats>,
}

/// Handle that queues the reply to one request.
struct PendingReply {
    replies: Arc<ReplyQueue>,
    id: u32,
}

impl ReplySink for PendingReply {
    fn send_reply(self: Box<Self>, body: Option<Bytes>) {
        let frame = match body {
            Some(body) => Frame { kind: Kind::Reply, service: Service(0), id: self.id, body },
            None => Frame::bare(Kind::Refused, self.id),
        };
        let pushed = if frame.body.len() > self.replies.max_body {
            let (to, bytes) = (self.replies.to, frame.body.len());
            tracing::error!(%to, bytes, "dropped a reply of {bytes} bytes to node {to}: it is larger than the limit");
            Ok(None)
        } else {
            self.replies.queue.lock().push(frame, self.replies.limit)
        };
        match pushed {
            Ok(Some(waker)) => waker.wake(),
            Ok(None) => {}
            // The queue is full, because the caller does not read its replies. To the caller this one looks lost.
            Err(_) => {
                self.replies.stats.lane(self.replies.lane).busy.fetch_add(1, Relaxed);
            }
        }
    }
}

/// Id of a pong that answers no ping.
const UNASKED: u32 = u32::MAX;

impl FrameHandler for Responder {
    fn on_read(&self) {
        if let Some(peer) = self.shared.peer(self.from.node) {
            peer.heard();
        }
    }

    fn on_frames(&mut self, frames: &mut Vec<Frame>, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        self.silent_ticks = 0;
        let _handling = self.access.lock_handlers();
        for frame in frames.drain(..) {
            if !self.access.is_open_for(self.from.incarnation, self.connection) {
                return Err(ConnectionError::Superseded);
            }
            if answer_ping(&frame, out) {
                continue;
            }
            let reply = match frame.kind {
                Kind::OneWay => Reply::nobody(),
                Kind::Request => {
                    Reply(Some(Box::new(PendingReply { replies: Arc::clone(&self.replies), id: frame.id })))
                }
                other => {
                    return Err(ConnectionError::Protocol(format!(
                        "the calling node sent a message of kind {other:?}, which only the called node may send"
                    )));
                }
            };
            self.shared.services.handle(frame.service, self.from, frame.body, reply);
        }
        Ok(())
    }

    fn poll_outgoing(&mut self, cx: &mut Context<'_>, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        self.replies.queue.lock().take(cx, out);
        Ok(())
    }

    fn on_poll(&mut self) -> Result<(), ConnectionError> {
        self.replies.queue.lock().forget_waker();
        Ok(())
    }

    /// Ends a connection that has been silent for too long. The calling node pings each quiet connection, so silence
    /// means that the calling node is gone.
    fn on_tick(&mut self, activity: Activity, out: &mut VecDeque<Frame>) -> Result<(), ConnectionError> {
        // On a slow link, the caller's ping waits behind a large message. It must not take this node for dead
        // meanwhile.
        if activity.read && !activity.written && out.is_empty() {
            out.push_back(Frame::bare(Kind::Pong, UNASKED));
        }
        self.silent_ticks = if activity.read || activity.written { 0 } else { self.silent_ticks + 1 };
        let is_silent = self.silent_ticks >= 4 * self.shared.timing.silent_pings;
        if is_silent { Err(ConnectionError::TimedOut) } else { Ok(()) }
    }

    fn may_read(&self) -> bool {
        self.replies.queue.lock().bytes() < self.replies.limit.bytes / 2
    }
}
