//! Finds out up to which time the retained message store has the retained messages of all clients.
//!
//! A persistent session can get a message long before that store does. For example, a node proposes a QoS 2 message to
//! it only after the earlier messages of the publisher are committed. No Raft leader knows of such a message, so the
//! nodes ask each other.

use super::{DEADLINE, OtherNodes};
use base_rpc::{CallError, Handler, Lane, Reply, Service};
use base_types::wire::{Reader, put_varint};
use base_types::{NodeId, NodeRun};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, join_all};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// Time within which messages share one [`Unstored`], and callers share one round of questions.
const TOGETHER: Duration = Duration::from_millis(100);

/// Guard that exists until a retained message is committed or has failed.
pub(crate) struct Unstored {
    since: Instant,
}

/// Answers of all nodes, see [`OtherNodes::retained_until`].
type Round = Shared<BoxFuture<'static, Option<Instant>>>;

#[derive(Default)]
pub(super) struct Retaining {
    /// Guards of this node, oldest first.
    unstored: Mutex<Vec<Weak<Unstored>>>,
    /// Latest round of questions, with its start.
    round: Mutex<Option<(Instant, Round)>>,
}

impl Retaining {
    fn begin(&self, now: Instant) -> Arc<Unstored> {
        let mut unstored = self.unstored.lock();
        let last = unstored.last().and_then(Weak::upgrade);
        last.filter(|last| now.saturating_duration_since(last.since) < TOGETHER).unwrap_or_else(|| {
            let guard = Arc::new(Unstored { since: now });
            unstored.retain(|other| other.strong_count() > 0);
            unstored.push(Arc::downgrade(&guard));
            guard
        })
    }

    /// Returns the age of the oldest guard, or zero if there is none.
    fn lag(&self, now: Instant) -> Duration {
        let oldest = self.unstored.lock().iter().find_map(Weak::upgrade);
        oldest.map_or(Duration::ZERO, |oldest| now.saturating_duration_since(oldest.since))
    }
}

impl OtherNodes {
    /// Records that this node routes a retained message. Keep the result until the message is committed or has failed.
    pub(crate) fn begin_retaining(&self, now: Instant) -> Arc<Unstored> {
        self.retaining.begin(now)
    }

    /// Returns a time before which no node has routed a retained message that it is still storing. Ignores nodes that
    /// don't answer, because they have failed or run an older release.
    pub(crate) fn retained_until(&self, now: Instant) -> Round {
        let mut latest = self.retaining.round.lock();
        if let Some((began, round)) = &*latest
            && now.saturating_duration_since(*began) < TOGETHER
        {
            return round.clone();
        }
        let ask = |node: NodeId| self.mesh.call(node, Lane::Data, Service::RETAINING, Bytes::new(), DEADLINE);
        let (own, answers) = (self.retaining.lag(now), join_all(self.peers().into_iter().map(ask)));
        let until = async move { now.checked_sub(answers.await.into_iter().map(read_lag).fold(own, Duration::max)) };
        let round = until.boxed().shared();
        *latest = Some((now, round.clone()));
        round
    }

    /// Returns when this node last asked the others.
    #[cfg(test)]
    pub(crate) fn asked_for_retaining(&self) -> Option<Instant> {
        self.retaining.round.lock().as_ref().map(|(began, _)| *began)
    }
}

fn read_lag(answer: Result<Bytes, CallError>) -> Duration {
    Duration::from_millis(answer.ok().and_then(|answer| Reader::new(answer).varint().ok()).unwrap_or(0))
}

/// Tells other nodes the age of the oldest retained message that this node is still storing.
pub(super) struct LagResponder(pub(super) Weak<OtherNodes>);

impl Handler for LagResponder {
    fn handle(&self, _: NodeRun, _: Bytes, reply: Reply) {
        let Some(node) = self.0.upgrade().and_then(|remote| remote.node.get()?.upgrade()) else { return };
        let mut out = BytesMut::new();
        // A message can reach its subscriber within a millisecond, so a lag that is rounded down would hide it.
        let lag = node.other_nodes.retaining.lag(node.clock.now()).as_nanos().div_ceil(1_000_000);
        put_varint(&mut out, u64::try_from(lag).unwrap_or(u64::MAX));
        reply.send(out.freeze());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_is_the_age_of_the_oldest_unstored_message() {
        let (retaining, start) = (Retaining::default(), Instant::now());
        let at = |secs: u64| start + Duration::from_secs(secs);
        let oldest = retaining.begin(at(0));
        (1..5).for_each(|secs| drop(retaining.begin(at(secs))));
        let newest = retaining.begin(at(5));
        assert_eq!((retaining.lag(at(7)).as_secs(), retaining.unstored.lock().len()), (7, 2));
        drop(oldest);
        assert_eq!(retaining.lag(at(7)).as_secs(), 2);
        drop(newest);
        assert_eq!(retaining.lag(at(7)), Duration::ZERO);
    }
}
