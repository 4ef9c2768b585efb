//! State machine of the retained messages: applies committed commands to the stored keys, and counts topics and bytes.

use crate::api::RetainListener;
use crate::command::{Command, Reply};
use crate::generations::{self, Generations};
use crate::head::{Head, Heads, TopicHash};
use crate::order::Order;
use crate::schema::{self, KeyKind};
use crate::stored::{self, Sent, Stored};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeId, Visit};
use base_types::wire::WireError;
use base_types::{ConnectionOrder, Message, TenantId, WallMs};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// Seconds for which the store remembers that a will was delivered. A leader of the persistent sessions that was
/// suspended, or cut off, may still try to publish the will in this time.
const WILL_SECS: u64 = 600;

/// Default size to which the cache of updated topics may grow, in bytes.
const CACHE_BYTES: usize = 8 << 20;

/// Replicated state machine of the retained messages.
#[derive(Debug)]
pub struct RetainCoproc {
    total: usize,
    /// Number of topics with a retained message or a tombstone.
    values: usize,
    /// Total size of the payloads of all retained messages, in bytes.
    payload_bytes: u64,
    /// Highest timestamp in all applied messages, in milliseconds. Both the time of a message and the start time of its
    /// sender's connection count.
    newest_stamp: u64,
    /// Messages for the subscribers on this node whose sessions are not persistent. They are delivered when readers can
    /// see the changes up to the log entry `upto`.
    to_tell: Vec<(TenantId, Arc<Message>)>,
    upto: u64,
    heads: Heads,
    figures: Arc<RetainFigures>,
}

/// Key of a topic, with the value that is stored under it before a change.
struct Found<'a> {
    key: &'a [u8],
    hash: TopicHash,
    old: Option<Head>,
}

impl Found<'_> {
    fn has_message(&self) -> bool {
        self.old.is_some_and(|old| !old.is_mark())
    }

    fn is_later_than(&self, new: &Head) -> bool {
        self.old.is_some_and(|old| old.is_later_than(new))
    }
}

/// Retained messages of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainUsage {
    /// Number of topics with a retained message.
    pub topics: u64,
    /// Total size of the topics, payloads and properties, in bytes.
    pub bytes: u64,
}

/// Counters of the retained messages in a replica, and the order of published messages. The state machine updates them,
/// and [`RetainStore`](crate::RetainStore) on the same node reads them.
#[derive(Debug, Default)]
pub struct RetainFigures {
    topics: AtomicUsize,
    /// Usage of each tenant that has retained messages, by the prefix of the tenant's keys.
    tenants: Mutex<HashMap<Box<[u8]>, RetainUsage>>,
    payload_bytes: AtomicU64,
    newest_stamp: AtomicU64,
    leads: AtomicBool,
    /// See [`RetainStore::outdated`](crate::RetainStore::outdated).
    pub(crate) outdated: AtomicU64,
    pub(crate) order: Order,
    pub(crate) generations: Generations,
}

impl RetainFigures {
    /// Sets the listener that delivers published messages to the subscribers on this node.
    pub fn listen(&self, listener: Arc<dyn RetainListener>) {
        self.order.listen(listener);
    }

    /// Returns how many topics have a retained message.
    #[must_use]
    pub fn topics(&self) -> usize {
        self.topics.load(Ordering::Relaxed)
    }

    /// Returns the usage of the tenant to which a key belongs.
    pub(crate) fn usage_at(&self, key: &[u8]) -> RetainUsage {
        self.tenants.lock().get(&key[..schema::tenant_prefix_len(key)]).copied().unwrap_or_default()
    }

    pub(crate) fn usage(&self) -> Vec<(TenantId, RetainUsage)> {
        self.tenants.lock().iter().filter_map(|(key, usage)| Some((schema::tenant(key)?, *usage))).collect()
    }

    /// Returns the total size of the payloads of all retained messages, in bytes.
    pub(crate) fn payload_bytes(&self) -> u64 {
        self.payload_bytes.load(Ordering::Relaxed)
    }

    /// Returns the latest time at which a retained message was sent or its sender connected, in milliseconds since
    /// 1970, or 0 if there are none.
    pub(crate) fn newest_stamp(&self) -> u64 {
        self.newest_stamp.load(Ordering::Relaxed)
    }

    /// Returns whether the replica leads its Raft group.
    pub(crate) fn leads(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }
}

impl RetainCoproc {
    /// Creates the state machine of a replica, and the counters that it updates.
    #[must_use]
    pub fn new() -> (Self, Arc<RetainFigures>) {
        let (figures, heads) = (Arc::<RetainFigures>::default(), Heads::new(CACHE_BYTES));
        let (total, values, payload_bytes, newest_stamp, to_tell, upto) = Default::default();
        let coproc =
            Self { total, values, payload_bytes, newest_stamp, to_tell, upto, heads, figures: Arc::clone(&figures) };
        (coproc, figures)
    }

    /// Sets the size to which the cache of updated topics may grow, in bytes. The default is 8 MiB.
    #[must_use]
    pub fn with_cache(self, bytes: usize) -> Self {
        Self { heads: Heads::new(bytes), ..self }
    }

    fn find<'a>(&self, key: &'a [u8], space: &dyn KvSpace) -> Result<Found<'a>, KvError> {
        let hash = TopicHash::of(key);
        let old = match self.heads.get(hash) {
            Some(head) => Some(head),
            // If the cache has all topics, this one is new.
            None if self.heads.len() == self.values => None,
            None => read(key, space)?.as_ref().map(Head::of),
        };
        Ok(Found { key, hash, old })
    }

    fn set(
        &mut self,
        cx: &ApplyCx,
        topic: &Found<'_>,
        topics_max: Option<u64>,
        new: Stored,
        value: &[u8],
        space: &mut dyn KvSpace,
    ) -> Reply {
        let head = Head::of(&new);
        if topic.is_later_than(&head) {
            return Reply::Outdated;
        }
        self.saw(new.sent);
        if head.is_mark() {
            self.leave_mark(topic, Some(new), cx.stamped, space);
            return Reply::Done;
        }
        if !topic.has_message() && topics_max.is_some_and(|max| self.figures.usage_at(topic.key).topics >= max) {
            return Reply::TooMany;
        }
        self.replace(topic, Some((head, value)), space);
        Reply::Done
    }

    /// Applies a decoded command.
    fn apply(&mut self, cx: &ApplyCx, command: Command, space: &mut dyn KvSpace) -> Result<Reply, KvError> {
        Ok(match command {
            Command::Set { topics_max, tenant, stored, encoded, tell } => {
                let key = schema::retained_key(&tenant, stored.message.topic.as_str());
                let message = tell.then(|| stored.message.clone());
                let reply = self.set(cx, &self.find(&key, space)?, topics_max, stored, &encoded, space);
                if let Some(message) = message
                    && reply != Reply::Outdated
                {
                    self.figures.order.note(&key, cx.index);
                    self.tell_later(cx, tenant, message);
                }
                reply
            }
            Command::Once { from, publish } => self.publish_once(cx, from, *publish, space)?,
            Command::Tell { tenant, message } => {
                self.tell_later(cx, tenant, message);
                Reply::Done
            }
            Command::Adopt { tenant, stored, encoded } => {
                let key = schema::retained_key(&tenant, stored.message.topic.as_str());
                let topic = self.find(&key, space)?;
                if topic.has_message() {
                    Reply::Repeated
                } else {
                    // Ignore the limit of topics, which is meant for new messages.
                    self.set(cx, &topic, None, stored, &encoded, space)
                }
            }
            Command::Clear { tenant, topic } => {
                let key = schema::retained_key(&tenant, topic.as_str());
                self.replace(&self.find(&key, space)?, None, space);
                Reply::Done
            }
            Command::Purge { max } => Reply::Purged(self.purge(cx.stamped, max, space)?),
            Command::Begin { tenant, .. } if self.has_messages(&tenant) => Reply::Outdated,
            Command::Begin { tenant, generation } | Command::RemoveRevived { tenant, generation } => {
                self.enter(&tenant, generation, space)?;
                Reply::Done
            }
            Command::Guarded { tenant, generation, then } => {
                let stores = !matches!(*then, Command::Tell { .. });
                if stores && generations::stored(&tenant, &*space)? < generation {
                    // The sender may know the generation from a recovery that is being undone, so remove no message.
                    if self.has_messages(&tenant) {
                        return Ok(Reply::Revived);
                    }
                    self.enter(&tenant, generation, space)?;
                }
                self.apply(cx, *then, space)?
            }
        })
    }

    fn has_messages(&self, tenant: &TenantId) -> bool {
        self.figures.usage_at(&schema::tenant_prefix(tenant)).topics > 0
    }

    /// Raises the stored generation of a tenant, and removes the messages and tombstones of the earlier one.
    fn enter(&mut self, tenant: &TenantId, generation: u32, space: &mut dyn KvSpace) -> Result<(), KvError> {
        if generations::stored(tenant, &*space)? >= generation {
            return Ok(());
        }
        let (all, mut expiries, mut freed, mut failed) = (schema::tenant_keys(tenant), Vec::new(), 0, None);
        space.scan(&all.start..&all.end, &mut |key, value| {
            let head = match Stored::decode(Bytes::copy_from_slice(value)) {
                Ok(stored) => Head::of(&stored),
                Err(error) => {
                    failed = Some(error);
                    return Visit::Enough;
                }
            };
            expiries.extend(head.expires_at.map(|at| schema::expiry_key(at, key)));
            freed += head.usage().bytes;
            self.heads.set(TopicHash::of(key), None);
            self.count(key, Some(head), None);
            Visit::More
        })?;
        if let Some(error) = failed {
            return Err(damaged(error));
        }
        for expiry in &expiries {
            space.delete(expiry);
        }
        space.delete_range(&all.start..&all.end);
        space.freed(freed);
        space.put(&schema::generation_key(tenant), &generation.to_be_bytes());
        self.figures.generations.enter(tenant, generation);
        Ok(())
    }

    /// Delivers the will of the connection `from`, unless it was delivered before. Two leaders of the persistent
    /// sessions may publish the same will, because the earlier one stopped before it could delete the stored will.
    fn publish_once(
        &mut self,
        cx: &ApplyCx,
        from: ConnectionOrder,
        publish: Command,
        space: &mut dyn KvSpace,
    ) -> Result<Reply, KvError> {
        let will = schema::will_key(from);
        if space.get(&will)?.is_some() {
            // The client may have connected again since, and published something newer.
            let newer = match &publish {
                Command::Set { tenant, stored, .. } => {
                    let key = schema::retained_key(tenant, stored.message.topic.as_str());
                    self.find(&key, space)?.is_later_than(&Head::of(stored))
                }
                _ => false,
            };
            return Ok(if newer { Reply::Outdated } else { Reply::Repeated });
        }
        let reply = self.apply(cx, publish, space)?;
        if reply != Reply::Outdated {
            space.put(&will, &[]);
            space.put(&schema::expiry_key(cx.stamped.plus_secs(WILL_SECS), &will), &[]);
        }
        Ok(reply)
    }

    fn tell_later(&mut self, cx: &ApplyCx, tenant: TenantId, message: Message) {
        self.upto = cx.index;
        self.to_tell.push((tenant, Arc::new(message)));
    }

    fn saw(&mut self, sent: Option<Sent>) {
        self.newest_stamp = self.newest_stamp.max(sent.map_or(0, |sent| sent.newest_stamp()));
    }

    /// Replaces the value of a topic by the tombstone of `removed`, or deletes it if there is none.
    fn leave_mark(&mut self, topic: &Found<'_>, removed: Option<Stored>, now: WallMs, space: &mut dyn KvSpace) {
        let mark = removed.and_then(|removed| removed.into_mark(now));
        self.replace(topic, mark.as_ref().map(|(mark, value)| (Head::of(mark), &value[..])), space);
    }

    /// Replaces or deletes the value of a topic, and updates its expiry key, the cache and the counters.
    fn replace(&mut self, topic: &Found<'_>, new: Option<(Head, &[u8])>, space: &mut dyn KvSpace) {
        let Found { key, hash, old } = *topic;
        let expiry = |head: Head| head.expires_at.map(|at| schema::expiry_key(at, key));
        if let Some(expiry) = old.and_then(expiry) {
            space.delete(&expiry);
        }
        match new {
            Some((_, value)) => space.put(key, value),
            None if old.is_some() => space.delete(key),
            None => {}
        }
        let new = new.map(|(new, _)| new);
        if let Some(expiry) = new.and_then(expiry) {
            space.put(&expiry, &[]);
        }
        self.heads.set(hash, new);
        space.freed(usage(old).bytes.saturating_sub(usage(new).bytes));
        self.count(key, old, new);
    }

    /// Updates the counters, because the value under a key changes from `old` to `new`.
    fn count(&mut self, key: &[u8], old: Option<Head>, new: Option<Head>) {
        let payload = |head: Option<Head>| head.map_or(0, |head| u64::from(head.payload_bytes));
        self.payload_bytes = self.payload_bytes + payload(new) - payload(old);
        self.values = self.values + usize::from(new.is_some()) - usize::from(old.is_some());
        let (before, now) = (usage(old), usage(new));
        if before == now {
            return;
        }
        self.total = self.total + now.topics as usize - before.topics as usize;
        let (tenant, mut tenants) = (&key[..schema::tenant_prefix_len(key)], self.figures.tenants.lock());
        let Some(all) = tenants.get_mut(tenant) else {
            tenants.insert(tenant.into(), now);
            return;
        };
        (all.topics, all.bytes) = (all.topics + now.topics - before.topics, all.bytes + now.bytes - before.bytes);
        if all.topics == 0 {
            tenants.remove(tenant);
        }
    }

    /// Removes expired messages, tombstones and entries of delivered wills. Each message leaves a tombstone, which
    /// expires later.
    fn purge(&mut self, now: WallMs, max: u64, space: &mut dyn KvSpace) -> Result<u64, KvError> {
        let mut keys = Vec::new();
        let expired = schema::expired(now);
        if max > 0 {
            space.scan(&expired.start..&expired.end, &mut |key, _| {
                keys.push(key.to_vec());
                if (keys.len() as u64) < max { Visit::More } else { Visit::Enough }
            })?;
        }
        for expiry in &keys {
            let key = schema::expiring(expiry);
            if key.first() == Some(&(KeyKind::Will as u8)) {
                space.delete(key);
                space.delete(expiry);
                continue;
            }
            let old = read(key, space)?;
            let topic = Found { key, hash: TopicHash::of(key), old: old.as_ref().map(Head::of) };
            self.leave_mark(&topic, old.filter(|old| !old.is_mark()), now, space);
        }
        Ok(keys.len() as u64)
    }
}

/// Returns what a stored value adds to the usage of its tenant.
fn usage(head: Option<Head>) -> RetainUsage {
    head.map(|head| head.usage()).unwrap_or_default()
}

impl Coproc for RetainCoproc {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        let reply = match Command::decode(command) {
            Err(_) => Reply::NotUnderstood,
            Ok(command) if self.figures.generations.has_ended(&command, 0) => Reply::Ended,
            Ok(command) => self.apply(cx, command, space)?,
        };
        Ok(reply.encode())
    }

    fn applied(&mut self) {
        self.figures.topics.store(self.total, Ordering::Relaxed);
        self.figures.payload_bytes.store(self.payload_bytes, Ordering::Relaxed);
        self.figures.newest_stamp.fetch_max(self.newest_stamp, Ordering::Relaxed);
        if !self.to_tell.is_empty() {
            self.figures.order.tell(self.upto, &std::mem::take(&mut self.to_tell));
        }
    }

    fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        self.figures.generations.load(keys)?;
        self.figures.tenants.lock().clear();
        self.heads.clear();
        (self.total, self.values, self.payload_bytes) = (0, 0, 0);
        let all = schema::keys(KeyKind::Retained);
        let mut failed = None;
        keys.scan(&all.start..&all.end, &mut |key, value| {
            let stored = match Stored::decode(Bytes::copy_from_slice(value)) {
                Ok(stored) => stored,
                Err(error) => {
                    failed = Some(error);
                    return Visit::Enough;
                }
            };
            self.saw(stored.sent);
            self.count(key, None, Some(Head::of(&stored)));
            Visit::More
        })?;
        if let Some(error) = failed {
            return Err(damaged(error));
        }
        self.applied();
        self.figures.order.reset();
        Ok(())
    }

    fn on_leader(&mut self, leads: bool) {
        self.figures.leads.store(leads, Ordering::Release);
    }

    /// Creates commands that import the messages of another cluster that was joined to this one, and calls `each` with
    /// every command. A message is imported only if its topic has none here: it is unknown which of two messages was
    /// set last, so this cluster keeps its own.
    fn import(
        &self,
        _: RangeId,
        keys: &dyn KvRead,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], Bytes) -> Visit,
    ) -> Result<(), KvError> {
        let all = schema::keys(KeyKind::Retained);
        let start = if after.is_empty() { all.start.to_vec() } else { [after, &[0]].concat() };
        keys.scan(&start..&all.end, &mut |key, value| {
            if stored::is_mark(value) {
                return Visit::More;
            }
            let tenant = key.get(2..schema::tenant_prefix_len(key)).unwrap_or_default();
            let adopt = Command::encode_adopt(tenant, value);
            match schema::tenant(key) {
                Some(tenant) => each(key, self.figures.generations.guard(&tenant, adopt)),
                None => each(key, adopt),
            }
        })
    }
}

/// Returns the retained message or tombstone that is stored under a key.
fn read(key: &[u8], space: &dyn KvSpace) -> Result<Option<Stored>, KvError> {
    space.get(key)?.map(Stored::decode).transpose().map_err(damaged)
}

/// Converts a decoding error of a stored message into one that stops the replica, because the storage must be damaged.
fn damaged(error: WireError) -> KvError {
    KvError { doing: "read a stored retained message", cause: error.to_string() }
}

#[cfg(test)]
#[path = "coproc_test.rs"]
mod coproc_test;
