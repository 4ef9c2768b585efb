//! Sends the heartbeats of many ranges to the same node in one network message.

use super::links::Links;
use super::wire::{head_of_many, kind, opened};
use base_rpc::{CallError, CallFuture, Lane, Mesh, Service};
use base_types::NodeId;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

/// Waiting heartbeats of all ranges, in one group for each receiving node. A group is sent as one network message.
#[derive(Clone, Default)]
pub(crate) struct Heartbeats {
    waiting: Arc<Mutex<BTreeMap<NodeId, Vec<Waiting>>>>,
    links: Arc<Mutex<Links>>,
}

struct Waiting {
    body: Bytes,
    reply: oneshot::Sender<Result<Bytes, CallError>>,
}

/// Time that a heartbeat waits for other heartbeats to the same node, so that one network message contains them all.
const GATHER: Duration = Duration::from_millis(1);

impl Heartbeats {
    /// Sends a heartbeat, together with other heartbeats to the same node. The call fails after `wait`, but a reply
    /// within `deadline` still counts toward the quality of the connection.
    pub(crate) fn call(
        &self,
        mesh: &Arc<dyn Mesh>,
        to: NodeId,
        body: Bytes,
        wait: Duration,
        deadline: Duration,
    ) -> CallFuture {
        let (reply, replied) = oneshot::channel();
        let first = {
            let mut waiting = self.waiting.lock();
            let waiting = waiting.entry(to).or_default();
            waiting.push(Waiting { body, reply });
            waiting.len() == 1
        };
        if first {
            let (all, mesh) = (self.clone(), Arc::clone(mesh));
            base_task::critical("heartbeats").spawn(async move {
                tokio::time::sleep(GATHER).await;
                let gathered = all.waiting.lock().remove(&to).unwrap_or_default();
                let began = Instant::now();
                let answer = send(&*mesh, to, &gathered, deadline).await;
                // If a replica was too busy to answer, the time tells nothing about the connection.
                let was_busy = answer.iter().any(|reply| reply.as_ref().is_ok_and(Bytes::is_empty));
                let asks = !was_busy && all.links.lock().answered(to, Instant::now(), began.elapsed());
                for (waiting, outcome) in gathered.into_iter().zip(answer) {
                    // The sender of the heartbeat may have stopped waiting for a reply.
                    let _ = waiting.reply.send(outcome);
                }
                if asks {
                    all.ask_for_slowest(&*mesh, to, deadline).await;
                }
            });
        }
        Box::pin(async move {
            timeout(wait, replied).await.ok().and_then(Result::ok).unwrap_or(Err(CallError::Lost { to }))
        })
    }

    /// Asks a node how long it waits for the answers to its own heartbeats. A node of an older release does not tell.
    async fn ask_for_slowest(&self, mesh: &dyn Mesh, node: NodeId, deadline: Duration) {
        let reply = mesh.call(node, Lane::Raft, Service::LINKS, Bytes::new(), deadline).await;
        if let Some(millis) = reply.ok().and_then(|reply| Reader::new(reply).varint().ok()) {
            self.links.lock().reported(node, Instant::now(), Duration::from_millis(millis.min(u32::MAX.into())));
        }
    }

    /// Returns the reply to another node's [`Heartbeats::ask_for_slowest`].
    pub(crate) fn slowest_reply(&self, asker: NodeId) -> Bytes {
        let mut out = BytesMut::new();
        put_varint(&mut out, self.links.lock().slowest_without(asker, Instant::now()).as_millis() as u64);
        out.freeze()
    }

    /// Returns the nodes that answer heartbeats late again and again.
    pub(crate) fn late(&self) -> BTreeSet<NodeId> {
        self.links.lock().bad(Instant::now())
    }
}

async fn send(mesh: &dyn Mesh, to: NodeId, gathered: &[Waiting], deadline: Duration) -> Vec<Result<Bytes, CallError>> {
    let body = if let [one] = gathered {
        one.body.clone()
    } else {
        let mut body = head_of_many(kind::HEARTBEATS, gathered.iter().map(|waiting| 4 + waiting.body.len()).sum());
        gathered.iter().for_each(|waiting| put_prefixed(&mut body, &waiting.body));
        body.freeze()
    };
    let replied = mesh.call(to, Lane::Raft, Service::RAFT, body, deadline).await;
    match (replied, gathered.len()) {
        (Ok(reply), 1) => vec![Ok(reply)],
        (Ok(reply), count) => split(reply, count).unwrap_or_else(|_| vec![Err(CallError::Refused { to }); count]),
        (Err(error), count) => vec![Err(error); count],
    }
}

/// Splits a network message from another node into the heartbeats that it contains.
pub(crate) fn heartbeats(mut frame: Reader) -> Result<Vec<Bytes>, WireError> {
    let mut all = Vec::new();
    while !frame.is_empty() {
        let body = frame.prefixed()?;
        if opened(body.clone())?.0 != kind::APPEND {
            return Err(WireError::Invalid { what: "a heartbeat", value: u64::from(kind::HEARTBEATS) });
        }
        all.push(body);
    }
    Ok(all)
}

/// Waits for the replies of the replicas to the heartbeats of one network message, and joins them into one message, in
/// the same order.
///
/// A replica that does not answer within `timeout` gets no reply in this message. For example, a replica that installs
/// a snapshot may not answer for minutes, and must not delay the replies of the others.
pub(crate) async fn gather(replies: Vec<oneshot::Receiver<Bytes>>, timeout: Duration) -> Bytes {
    let until = Instant::now() + timeout;
    let mut gathered = Vec::with_capacity(replies.len());
    for reply in replies {
        // A reply that has arrived already counts even after `until`.
        gathered.push(timeout_at(until, reply).await.ok().and_then(Result::ok));
    }
    joined(gathered)
}

/// Joins the replies to the heartbeats of one network message into one message, in the same order. An item of `replies`
/// is `None` if the replica has not answered.
fn joined(replies: Vec<Option<Bytes>>) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, replies.len() as u64);
    replies.iter().for_each(|reply| put_prefixed(&mut out, reply.as_deref().unwrap_or_default()));
    out.freeze()
}

fn split(reply: Bytes, count: usize) -> Result<Vec<Result<Bytes, CallError>>, WireError> {
    let mut r = Reader::new(reply);
    if r.varint()? != count as u64 {
        return Err(WireError::Truncated);
    }
    // An empty reply means that the replica has not answered. The reader of the reply treats it as malformed.
    (0..count).map(|_| Ok(Ok(r.prefixed()?))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_replica_that_does_not_answer_delays_the_others_only_for_a_moment() {
        let (answers, replies): (Vec<_>, Vec<_>) = (0..3).map(|_| oneshot::channel()).unzip();
        let mut answers = answers.into_iter();
        let busy = answers.next();
        answers.for_each(|answer| answer.send(Bytes::from_static(b"here")).unwrap());
        let (began, timeout) = (Instant::now(), Duration::from_millis(250));
        let replies = split(gather(replies, timeout).await, 3).unwrap();
        assert!(busy.is_some() && began.elapsed() < 2 * timeout);
        assert_eq!(replies, ["", "here", "here"].map(|reply| Ok(Bytes::from(reply))));
    }
}
