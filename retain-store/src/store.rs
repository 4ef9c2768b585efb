//! Service of the retained messages on a node: proposes changes to their Raft group, and reads the node's own replica.

use crate::RetainUsage;
use crate::api::{PAGE_BYTES, Page, Position, RetainError, RetainFuture};
use crate::backup::RetainedSnapshot;
use crate::command::{Command, Reply};
use crate::coproc::RetainFigures;
use crate::generations;
use crate::schema;
use crate::stored::{self, CLEARLY_LATER, Sent, Stored};
use crate::walk::Walk;
use base_kv_api::{KvError, MutateError, RangeClient, RangeId, Visit};
use base_types::{Clock, ConnectionOrder, Message, TenantId, TopicFilter, TopicName, WallMs};
use bytes::{Bytes, BytesMut};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// Settings of the retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainConfig {
    /// Maximum number of topics with a retained message for each tenant. Messages for further topics are refused.
    /// Default: no limit.
    pub topics_max: Option<u64>,
}

/// Retained messages as the broker on a node uses them: changes go through a Raft group, reads use this node's replica.
#[derive(Clone)]
pub struct RetainStore {
    range: Arc<dyn RangeClient>,
    figures: Arc<RetainFigures>,
    clock: Arc<dyn Clock>,
    config: RetainConfig,
    in_cluster: bool,
}

/// First format version of the Raft log with commands that deliver a will only once.
const ONCE_FORMAT: u32 = 3;
/// First format version of the Raft log with the generations of tenants.
const GENERATIONS_FORMAT: u32 = 5;
/// Maximum number of keys that are read for one page of retained messages, which takes a few milliseconds.
const LOOKS_MAX: usize = 5_000;
/// Time after which a page of retained messages ends, because their data has to be read from a slow disk.
const PAGE_WITHIN: Duration = Duration::from_millis(5);
/// Number of keys after which the time is checked. A disk may need 10 ms for each of them.
const TIMED_LOOKS: usize = 4;
/// Maximum number of expired messages that one command removes.
const PURGE_MAX: u64 = 1000;
/// Maximum time to wait until the replica on this node is up to date, even while the Raft group has no leader.
const FRESH_WAIT: Duration = Duration::from_secs(5);
const FRESH_AGAIN: Duration = Duration::from_millis(50);

impl RetainStore {
    /// Creates the service for the Raft group `range`, whose state machine updates `figures` on this node.
    #[must_use]
    pub fn new(
        range: Arc<dyn RangeClient>,
        figures: Arc<RetainFigures>,
        clock: Arc<dyn Clock>,
        config: RetainConfig,
    ) -> Self {
        Self { range, figures, clock, config, in_cluster: false }
    }

    /// Returns the service for a node in a cluster: subscribers get a message when their node has applied it. Without
    /// this call, the node counts as alone, and its subscribers get a message as soon as it is published.
    #[must_use]
    pub fn in_cluster(self) -> Self {
        Self { in_cluster: true, ..self }
    }

    /// Returns the form in which a command with a published message of a tenant must be proposed.
    fn guard(&self, tenant: &TenantId, command: Bytes) -> Bytes {
        self.figures.generations.guard_published(tenant, command)
    }

    /// Proposes to set or clear a retained message, which has `waited` on this node since it arrived.
    fn set(
        &self,
        tenant: &TenantId,
        message: &Message,
        from: ConnectionOrder,
        waited: Duration,
        encode: fn(&TenantId, &Message, &Sent, Option<u64>) -> Bytes,
    ) -> impl Future<Output = Result<(), RetainError>> + use<> {
        let topics_max = self.config.topics_max;
        let sent = match waited >= CLEARLY_LATER {
            true => Sent { from, at: WallMs(self.clock.wall().0.saturating_sub(waited.as_millis() as u64)) },
            false => self.sent(from),
        };
        // A refused change is not repeated here, because it might overtake a later change of the same topic.
        let change = self.range.mutate(self.guard(tenant, encode(tenant, message, &sent, topics_max)));
        let (clock, began, figures) = (Arc::clone(&self.clock), self.clock.now(), Arc::clone(&self.figures));
        async move {
            match reply(change.await)? {
                // The change was on its way for so long that it counts as applied, and then replaced by a later one.
                // After a shorter time, a refusal means that a clock is wrong, and is an error.
                Reply::Outdated if waited + clock.now().duration_since(began) >= CLEARLY_LATER => {
                    figures.outdated.fetch_add(1, Ordering::Relaxed);
                    Ok(())
                }
                reply => changed(reply, topics_max),
            }
        }
    }

    /// Returns the connection and the time of a message that is sent to the store now. The time is never before that of
    /// the messages that this node has, even if its clock is slow.
    fn sent(&self, from: ConnectionOrder) -> Sent {
        Sent { from, at: self.clock.wall().max(WallMs(self.figures.newest_stamp())) }
    }

    /// Delivers a message to the subscribers at once, on a node that is not in a cluster.
    fn publish_alone(&self, tenant: &TenantId, message: Arc<Message>, from: ConnectionOrder) -> RetainFuture {
        let set = || message.retain.then(|| self.set(tenant, &message, from, Duration::ZERO, Command::encode_set));
        let (position, change) = self.figures.order.publish(tenant, &message, set);
        let Some(change) = change else { return Box::pin(std::future::ready(Ok(()))) };
        let mut settles = Settles { figures: Arc::clone(&self.figures), position, is_applied: false };
        Box::pin(async move {
            let result = change.await;
            settles.is_applied = result.is_ok();
            drop(settles);
            result
        })
    }
}

/// Guard for a change that subscribers already have, but that may not be in the store yet. Until the guard is dropped,
/// readers find the change in memory.
struct Settles {
    figures: Arc<RetainFigures>,
    position: Position,
    is_applied: bool,
}

impl Drop for Settles {
    fn drop(&mut self) {
        self.figures.order.settle(self.position, self.is_applied);
    }
}

/// Adds changes that are not in the store yet to a page of retained messages.
fn add_open(page: &mut Page, tenant: &TenantId, max: usize, now: WallMs, open: Vec<(Vec<u8>, Arc<Message>)>) {
    let key = |topic: &TopicName| schema::retained_key(tenant, topic.as_str());
    let end = page.next.as_ref().map(key);
    for (topic, message) in open {
        if end.as_ref().is_some_and(|end| topic > *end) {
            break;
        }
        let is_gone = message.payload.is_empty() || message.is_expired(now);
        match (page.messages.binary_search_by(|there| key(&there.topic).cmp(&topic)), is_gone) {
            (Ok(at), false) => page.messages[at] = message,
            (Ok(at), true) => drop(page.messages.remove(at)),
            (Err(at), false) => page.messages.insert(at, message),
            (Err(_), true) => {}
        }
    }
    if page.messages.len() > max {
        page.messages.truncate(max);
        page.next = page.messages.last().map(|last| last.topic.clone());
    }
}

impl RetainStore {
    /// Sets the retained message of its topic, or clears it if the payload is empty [MQTT-3.3.1-6]. The future is ready
    /// when the change is committed.
    ///
    /// `from` is the connection that sent the message. The change has no effect if the same client has already changed
    /// the topic over a later connection.
    ///
    /// This call does not deliver the message to subscribers; [`RetainStore::publish`] does.
    pub fn retain(&self, tenant: &TenantId, message: Arc<Message>, from: ConnectionOrder) -> RetainFuture {
        Box::pin(self.set(tenant, &message, from, Duration::ZERO, Command::encode_set))
    }

    /// Sets a retained message whose client has sent it again, because the connection broke before the acknowledgement.
    /// `received` is the time at which the message came first. If another message has been retained since, or the topic
    /// was cleared, nothing changes.
    pub fn retain_repeated(&self, tenant: &TenantId, message: &Message, received: WallMs) -> RetainFuture {
        // Only the times count: the message came over an earlier connection than this one.
        let sent = Sent { from: ConnectionOrder { incarnation: 0, number: received.0 }, at: received };
        let topics_max = self.config.topics_max;
        let change = self.range.mutate(self.guard(tenant, Command::encode_set(tenant, message, &sent, topics_max)));
        Box::pin(async move {
            match reply(change.await)? {
                Reply::Outdated => Ok(()),
                reply => changed(reply, topics_max),
            }
        })
    }

    /// Sets a retained message that comes from another broker or from a backup. Has no effect if the topic has one
    /// already. Subscribers don't get the message. The result says whether the message was set.
    pub fn import(
        &self,
        tenant: &TenantId,
        message: &Message,
    ) -> impl Future<Output = Result<bool, RetainError>> + Send + use<> {
        // If the topic had a message that was deleted lately, its mark contains the connection that has deleted it. A
        // connection with a persistent session is not compared with one without, so one of these is not older.
        let [first, second] = [1, 0].map(|incarnation| {
            let mut stored = Vec::with_capacity(stored::encoded_len_max(message));
            stored::encode_to(message, &self.sent(ConnectionOrder { incarnation, number: 0 }), &mut stored);
            self.figures.generations.guard(tenant, Command::encode_adopt(tenant.as_str().as_bytes(), &stored))
        });
        let (range, change) = (Arc::clone(&self.range), self.range.mutate(first));
        async move {
            let last = match reply(change.await)? {
                Reply::Outdated => reply(range.mutate(second).await)?,
                reply => reply,
            };
            if last == Reply::Repeated { Ok(false) } else { changed(last, None).map(|()| true) }
        }
    }

    /// Delivers a message on every node to the subscribers whose sessions are not persistent, through the
    /// [`RetainListener`](crate::api::RetainListener). All nodes deliver the messages in the same order, and store
    /// retained messages in that order too. A message without the RETAIN flag has its place in the order, but is not
    /// stored. In a cluster, an [outdated](RetainError::Outdated) message reaches no subscriber.
    pub fn publish(&self, tenant: &TenantId, message: Arc<Message>, from: ConnectionOrder) -> RetainFuture {
        self.publish_late(tenant, message, from, Duration::ZERO)
    }

    /// Like [`RetainStore::publish`], for a message that has `waited` on this node. It replaces nothing that other
    /// nodes have retained in the meantime.
    pub fn publish_late(
        &self,
        tenant: &TenantId,
        message: Arc<Message>,
        from: ConnectionOrder,
        waited: Duration,
    ) -> RetainFuture {
        if !self.in_cluster {
            return self.publish_alone(tenant, message, from);
        }
        if message.retain {
            return Box::pin(self.set(tenant, &message, from, waited, Command::encode_set_and_tell));
        }
        let told = self.range.mutate(self.guard(tenant, Command::encode_tell(tenant, &message)));
        Box::pin(async move { changed(reply(told.await)?, None) })
    }

    /// Delivers the will of the connection `from`, as [`RetainStore::publish`] does, but only once: further calls
    /// with the same connection, on any node, fail with [`RetainError::Repeated`]. The store remembers this for ten
    /// minutes. A node without a cluster, or in a cluster with nodes of an older release, delivers the will with each
    /// call.
    pub fn publish_will(&self, tenant: &TenantId, message: Arc<Message>, from: ConnectionOrder) -> RetainFuture {
        if !self.in_cluster || !self.range.may_write(ONCE_FORMAT) {
            return self.publish(tenant, message, from);
        }
        let topics_max = self.config.topics_max;
        let publish = match message.retain {
            true => Command::encode_set_and_tell(tenant, &message, &self.sent(from), topics_max),
            false => Command::encode_tell(tenant, &message),
        };
        let published = self.range.mutate(self.guard(tenant, Command::encode_once(from, &publish)));
        let figures = Arc::clone(&self.figures);
        Box::pin(async move {
            let reply = reply(published.await)?;
            if reply == Reply::Outdated {
                figures.outdated.fetch_add(1, Ordering::Relaxed);
            }
            changed(reply, topics_max)
        })
    }

    /// Returns the position of the last message that the [`RetainListener`](crate::api::RetainListener) of this node
    /// got.
    pub fn position(&self) -> Position {
        self.figures.order.position()
    }

    /// Waits until this node has every change of retained messages that was acknowledged on any node before the call.
    /// Call it before the first page for a new subscription is read. Otherwise the subscriber may get a message that
    /// was just replaced on another node. Cheap: concurrent calls share one request to the leader.
    ///
    /// # Errors
    /// When no leader confirms this within a few seconds.
    pub async fn fresh(&self) -> Result<(), RetainError> {
        let deadline = Instant::now() + FRESH_WAIT;
        loop {
            let result = timeout_at(deadline, self.range.linearize()).await;
            let cause = match result {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) if error.is_retryable() && Instant::now() + FRESH_AGAIN < deadline => {
                    sleep(FRESH_AGAIN).await;
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no leader confirmed in time that this node is up to date".to_owned(),
            };
            return Err(RetainError::Unavailable { cause });
        }
    }

    /// Returns the retained messages that match a filter and have not expired: at most `max`, in a stable order of
    /// topics, beginning after the topic `after`. Fewer than `max` messages mean that there are no more.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub fn matches(
        &self,
        tenant: &TenantId,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        max: usize,
    ) -> Result<Vec<Arc<Message>>, RetainError> {
        let Page { mut messages, mut next, .. } = self.page(tenant, filter, after, max, Position::LAST)?;
        while messages.len() < max
            && let Some(after) = next
        {
            let page = self.page(tenant, filter, Some(&after), max - messages.len(), Position::LAST)?;
            messages.extend(page.messages);
            next = page.next;
        }
        Ok(messages)
    }

    /// Returns one page of matching messages, as [`RetainStore::matches`]. The page ends with the message that brings
    /// it to [`PAGE_BYTES`]. Each call also examines a limited number of topics, and ends soon if the disk is slow, so
    /// that it does not block the thread for long. So a page may be short or empty although there is a next one.
    ///
    /// Leaves out topics that were changed after `upto`, the position at which the subscription began: the subscriber
    /// gets these messages when they are published.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub fn page(
        &self,
        tenant: &TenantId,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        max: usize,
        upto: Position,
    ) -> Result<Page, RetainError> {
        let mut messages = Vec::new();
        let order = &self.figures.order;
        if max == 0 || (self.figures.topics() == 0 && !order.has_open()) {
            return Ok(Page::default());
        }
        // Take the open changes before the store is read. A change that is applied in between is then found in at least
        // one of them.
        let open = order.open(tenant, filter, after, upto);
        let now = self.clock.wall();
        let (mut tired, mut bytes, mut is_full) = (None, 0, false);
        let mut copies = BytesMut::new();
        let (mut looks, until) = (0, self.clock.now() + PAGE_WITHIN);
        let mut is_tired = || {
            looks += 1;
            looks >= LOOKS_MAX || (looks.is_multiple_of(TIMED_LOOKS) && self.clock.now() >= until)
        };
        let read = self.range.read(&mut |keys| {
            if self.figures.generations.is_revived(tenant, keys)? {
                return Ok(());
            }
            tired = Walk::new(tenant, filter, after).run(keys, &mut is_tired, &mut |key, value| {
                if order.is_later(key, upto) {
                    return Visit::More;
                }
                // Up to 64 messages of a page share one buffer, which saves allocations.
                if copies.capacity() < value.len() {
                    copies.reserve(value.len() * (1 + messages.len().min(63)));
                }
                copies.extend_from_slice(value);
                match Stored::decode(copies.split().freeze()) {
                    Ok(stored) if stored.is_mark() || stored.message.is_expired(now) => {}
                    Ok(stored) => {
                        bytes += stored.message.cost();
                        messages.push(Arc::new(stored.message));
                    }
                    Err(error) => {
                        tracing::error!(%error, "skipped a stored retained message that can't be decoded: {error}")
                    }
                }
                is_full = messages.len() == max || bytes >= PAGE_BYTES;
                if is_full { Visit::Enough } else { Visit::More }
            })?;
            Ok(())
        });
        read.map_err(unreadable)?;
        let next = match (messages.last(), tired) {
            (Some(last), _) if is_full => Some(last.topic.clone()),
            (_, Some(key)) => Some(schema::topic(&key).ok_or_else(|| RetainError::Unavailable {
                cause: "the key of a retained message can't be decoded".to_owned(),
            })?),
            (_, None) => None,
        };
        let mut page = Page { skipped: looks.saturating_sub(messages.len()), messages, next };
        if !open.is_empty() {
            add_open(&mut page, tenant, max, now, open);
        }
        Ok(page)
    }

    /// Returns how much the retained messages of a tenant use, as far as this node knows.
    #[must_use]
    pub fn usage_of(&self, tenant: &TenantId) -> RetainUsage {
        self.figures.usage_at(&schema::tenant_prefix(tenant))
    }

    /// Returns at most `max` topics of a tenant that have a retained message, beginning after the topic `after`. Unlike
    /// the filter `#`, this includes topics that begin with `$`, and messages that have expired.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub fn topics(
        &self,
        tenant: &TenantId,
        after: Option<&TopicName>,
        max: usize,
    ) -> Result<Vec<TopicName>, RetainError> {
        let all = schema::tenant_keys(tenant);
        let start = after.map_or(all.start, |after| [&schema::retained_key(tenant, after.as_str())[..], &[0]].concat());
        let (end, mut topics) = (all.end, Vec::new());
        let read = self.range.read(&mut |keys| {
            keys.scan(&start..&end, &mut |key, value| {
                topics.extend(schema::topic(key).filter(|_| !stored::is_mark(value)));
                if topics.len() < max { Visit::More } else { Visit::Enough }
            })
        });
        read.map_err(unreadable)?;
        Ok(topics)
    }

    /// Sets the present generation of each name whose tenant was deleted. The numbers must come from
    /// [`Self::begin_generation`]. From then on, messages of earlier generations can't be read on this node.
    pub fn set_generations(&self, present: Arc<HashMap<TenantId, u32>>) {
        self.figures.generations.set(present);
    }

    /// Returns the latest generation of a tenant's name that this node knows.
    #[must_use]
    pub fn generation(&self, tenant: &TenantId) -> u32 {
        self.figures.generations.latest(tenant)
    }

    /// Returns whether all nodes run a release that knows generations.
    #[must_use]
    pub fn has_generations(&self) -> bool {
        self.range.may_write(GENERATIONS_FORMAT)
    }

    /// Begins a generation after `latest` for the name of a tenant that is being deleted, and returns its number.
    /// Returns `None` if the tenant still has a retained message. Call it only if [`Self::has_generations`].
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn begin_generation(&self, tenant: &TenantId, mut latest: u32) -> Result<Option<u32>, RetainError> {
        self.fresh().await?;
        let read = self.range.read(&mut |keys| generations::stored(tenant, keys).map(|it| latest = latest.max(it)));
        read.map_err(unreadable)?;
        let generation = generations::next(latest, self.range.lineage());
        match reply(self.range.mutate_from_reserve(Command::encode_begin(tenant, generation)).await)? {
            Reply::Outdated => Ok(None),
            reply => changed(reply, None).map(|()| Some(generation)),
        }
    }

    /// Returns the deleted tenants whose messages a recovery has brought back. Until these are removed, the store
    /// refuses the changes of a later tenant with the same name.
    ///
    /// # Errors
    /// When the storage engine fails.
    pub fn revived(&self) -> Result<Vec<TenantId>, RetainError> {
        let mut revived = Vec::new();
        let read = self.range.read(&mut |keys| {
            revived = self.figures.generations.revived(keys, |tenant| self.usage_of(tenant).topics > 0)?;
            Ok(())
        });
        read.map_err(unreadable)?;
        Ok(revived)
    }

    /// Returns the id of the Raft group of which this node has a replica.
    #[must_use]
    pub fn lineage(&self) -> Option<RangeId> {
        self.range.lineage()
    }

    /// Removes the messages of the [revived](Self::revived) tenants, and returns these tenants. If there are any,
    /// `confirm` must first bring the generations up to date, and return whether they can be trusted.
    ///
    /// # Errors
    /// When the storage engine fails, or the Raft group refuses the change or does not answer.
    pub async fn remove_revived(&self, confirm: impl Future<Output = bool>) -> Result<Vec<TenantId>, RetainError> {
        // A confirmation says nothing about a Raft group that this node joins later, when a partition has healed.
        let group = self.range.lineage();
        if self.revived()?.is_empty() || !confirm.await || self.range.lineage() != group {
            return Ok(Vec::new());
        }
        let revived = self.revived()?;
        let commands = revived.iter().filter_map(|tenant| self.figures.generations.removal(tenant));
        let removals: Vec<_> = commands.map(|command| self.range.mutate_from_reserve(command)).collect();
        for removal in removals {
            changed(reply(removal.await)?, None)?;
        }
        Ok(revived)
    }

    /// Returns each tenant that has retained messages, with its usage.
    #[must_use]
    pub fn usage(&self) -> Vec<(TenantId, RetainUsage)> {
        self.figures.usage()
    }

    /// Calls `with` with a snapshot of all retained messages on this node, for a backup. It does not change while
    /// `with` reads it, however long that takes.
    ///
    /// # Errors
    /// When the storage engine fails, or `with` returns an error.
    pub fn snapshot(&self, with: &mut dyn FnMut(&RetainedSnapshot<'_>) -> Result<(), KvError>) -> Result<(), KvError> {
        self.range.read(&mut |keys| {
            let revived = self.figures.generations.revived(keys, |_| true)?.iter().map(schema::tenant_prefix).collect();
            // The stamp may be a little newer than the snapshot, which `RetainedSnapshot::changed_since` considers.
            with(&RetainedSnapshot { keys, newest_stamp: self.figures.newest_stamp(), revived })
        })
    }

    /// Waits until all changes that this node has requested before the call are committed or refused.
    pub fn settled(&self) -> RetainFuture {
        // Commands are applied in the order of their requests, and this one changes nothing.
        let settled = self.range.mutate_from_reserve(Command::encode_purge(0));
        Box::pin(async move { reply(settled.await).map(drop) })
    }

    /// Returns how many topics in the cluster have a retained message. Every node has them all.
    pub fn topic_count(&self) -> usize {
        self.figures.topics()
    }

    /// Returns how many delayed messages this node has accepted but discarded, because their topic had a newer one.
    pub fn outdated(&self) -> u64 {
        self.figures.outdated.load(Ordering::Relaxed)
    }

    /// Returns the total size of the payloads of all retained messages, in bytes.
    pub fn payload_bytes(&self) -> u64 {
        self.figures.payload_bytes()
    }

    /// Returns the highest timestamp in the retained messages of this node, in milliseconds. Both the time of a message
    /// and the start time of its sender's connection count. A new connection must get a higher start time, so that its
    /// messages count as newer.
    pub fn newest_stamp(&self) -> u64 {
        self.figures.newest_stamp()
    }

    /// Returns whether this node leads the Raft group of the retained messages. Only the leader removes expired
    /// messages.
    pub fn leads(&self) -> bool {
        self.figures.leads()
    }

    /// Removes expired messages, and returns how many. The leader calls this from time to time. Readers never get
    /// expired messages, even if they are not removed yet.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn collect_expired(&self) -> Result<u64, RetainError> {
        let mut purged = 0;
        loop {
            match reply(self.range.mutate(Command::encode_purge(PURGE_MAX)).await)? {
                Reply::Purged(count) => {
                    purged += count;
                    if count < PURGE_MAX {
                        return Ok(purged);
                    }
                }
                _ => return Err(not_understood()),
            }
        }
    }
}

fn reply(outcome: Result<Bytes, MutateError>) -> Result<Reply, RetainError> {
    match outcome {
        Ok(bytes) => Reply::decode(bytes).map_err(|_| not_understood()),
        Err(MutateError::Unknown) => Err(RetainError::Unknown),
        Err(full @ MutateError::NoSpace { .. }) => Err(RetainError::NoSpace { cause: full.to_string() }),
        Err(error) => Err(RetainError::Unavailable { cause: error.to_string() }),
    }
}

/// Converts the reply to a change of a retained message.
fn changed(reply: Reply, topics_max: Option<u64>) -> Result<(), RetainError> {
    match reply {
        Reply::Done => Ok(()),
        Reply::Outdated => Err(RetainError::Outdated),
        Reply::Repeated => Err(RetainError::Repeated),
        Reply::TooMany => Err(RetainError::TooMany { limit: topics_max.unwrap_or(u64::MAX) }),
        Reply::Revived => Err(RetainError::Unavailable {
            cause: "a recovery has brought back those of a deleted tenant with this name, which are not removed yet"
                .to_owned(),
        }),
        Reply::Ended => Err(RetainError::Unavailable {
            cause: "a tenant with this name was deleted while the message was on its way".to_owned(),
        }),
        Reply::NotUnderstood | Reply::Purged(_) => Err(not_understood()),
    }
}

fn unreadable(KvError { doing, cause }: KvError) -> RetainError {
    RetainError::Unavailable { cause: format!("{doing}: {cause}") }
}

fn not_understood() -> RetainError {
    RetainError::Unavailable {
        cause: "the replicas can't decode the command; do all nodes run the same version?".to_owned(),
    }
}

#[cfg(test)]
#[path = "store_test.rs"]
mod store_test;
