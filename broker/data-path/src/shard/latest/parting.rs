//! Completes the comparisons of a connection that ends. Many devices read their queue and disconnect at once, so their
//! corrections are queued for their next connection.

use super::SILENT;
use crate::records::counters;
use crate::shard::connection::Conn;
use crate::shard::{SHARD, Shard};
use base_rpc::LogLimit;
use base_types::{ClientKey, TenantId, TopicName};
use foldhash::HashMap;
use futures_util::future::join_all;
use inbox_api::{Insert, SessionVersion};
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tracing::warn;

/// Limits for the search of the unread messages, which delays the release of the session.
const SEARCH_MAX: Duration = Duration::from_millis(250);
const PAGE_ENTRIES: usize = 1024;
const PAGE_BYTES: usize = 256 * 1024;
/// Limit for the wait until all nodes have stored their retained messages.
const STORING_MAX: Duration = Duration::from_secs(30);

/// Limits the warnings about corrections that were given up, because an outage affects many clients at once.
static GIVEN_UP: LazyLock<LogLimit<TenantId>> = LazyLock::new(LogLimit::default);

/// Topics whose retained message differed from the last one that a client got before it left.
pub(in crate::shard) struct Differences {
    owner: (ClientKey, SessionVersion),
    read_upto: u64,
    /// Time at which the client got its last message on these topics.
    sent_at: Instant,
    corrections: HashMap<TopicName, Insert>,
}

impl Shard {
    /// Compares all remembered topics of a connection that ends. Call this while it still has its subscriptions.
    pub(in crate::shard) fn last_differences(&self, conn: &Conn) -> Option<Box<Differences>> {
        let latest = &conn.rare.as_ref().filter(|_| self.node.other_nodes.is_in_cluster())?.latest;
        let topics = latest.topics.iter();
        let corrections: HashMap<_, _> =
            topics.filter_map(|(topic, sent)| Some((topic.clone(), self.compare(conn, topic, *sent)?))).collect();
        let owner = conn.inbox().filter(|_| !corrections.is_empty())?;
        let sent_at = corrections.keys().filter_map(|topic| latest.topics.get(topic)).map(|sent| sent.at).max()?;
        Some(Box::new(Differences { owner, read_upto: latest.read_upto, sent_at, corrections }))
    }

    /// Starts to correct the topics that have no unread message. Call this before the session is released.
    pub(in crate::shard) async fn correct_later(self: &Rc<Self>, mut differences: Box<Differences>) {
        if tokio::time::timeout(SEARCH_MAX, self.remove_unread(&mut differences)).await == Ok(true) {
            SHARD.spawn_local(self.detaching.track_future(Rc::clone(self).correct_lasting(differences)));
        }
    }

    /// Removes the topics that the next connection compares itself. Returns whether others remain.
    async fn remove_unread(&self, differences: &mut Differences) -> bool {
        let Differences { owner: (id, version), read_upto, corrections, .. } = differences;
        while !corrections.is_empty()
            && let Ok(unread) = self.node.inbox.fetch(id, *version, *read_upto, PAGE_ENTRIES, PAGE_BYTES).await
        {
            let Some(last) = unread.last() else { return true };
            *read_upto = last.seq + 1;
            unread.iter().for_each(|entry| drop(corrections.remove(&entry.message.topic)));
        }
        false
    }

    /// Queues the retained messages that are still the same a second after their store has caught up. Drops them if it
    /// does not catch up in time, because they may be older than the client's last messages.
    async fn correct_lasting(self: Rc<Self>, differences: Box<Differences>) {
        let Differences { owner: (id, _), sent_at, corrections, .. } = *differences;
        let stored = async {
            while self.node.other_nodes.retained_until(self.node.clock.now()).await.is_none_or(|at| at <= sent_at) {
                tokio::time::sleep(SILENT / 8).await;
            }
        };
        let is_lasting = |Insert { message, .. }: &Insert| {
            let retained = self.retained_message(&id, &message.topic);
            retained.is_ok_and(|now| now.map(|now| now.payload.clone()).unwrap_or_default() == message.payload)
        };
        let lasting = corrections.into_values().filter(is_lasting);
        if tokio::time::timeout(STORING_MAX, stored).await.is_err() {
            return self.report_given_up(&id, lasting.count(), "a node takes too long to store its retained messages");
        }
        if self.node.retain.fresh().await.is_err() {
            return self.report_given_up(&id, lasting.count(), "the retained message store is unavailable");
        }
        tokio::time::sleep(SILENT).await;
        let queued = join_all(lasting.map(|insert| self.node.inbox.insert(insert))).await;
        let failed = queued.iter().filter(|result| result.is_err()).count();
        self.report_given_up(&id, failed, "the session store has not confirmed the write");
    }

    /// Counts and logs corrections that a client may need, but does not get.
    fn report_given_up(&self, id: &ClientKey, topics: usize, why: &str) {
        if topics == 0 {
            return;
        }
        let cause = counters::UNAVAILABLE;
        self.count_dropped(cause, topics as u64);
        if GIVEN_UP.is_due(id.tenant.clone(), tokio::time::Instant::now()) {
            warn!(
                client = %id.client, topics, cause,
                "dropped retained messages for a client that has disconnected, because {why}: its last message on \
                 their topics may not be the newest one"
            );
        }
    }
}
