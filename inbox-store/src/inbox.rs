//! A persistent session in memory: its settings, the sequence numbers of its queued messages, and the functions that
//! change its queue.

use crate::corrupt;
use crate::fetched::Account;
use crate::leaving::Leaving;
use crate::ledger::{Ledger, TenantUsage};
use crate::oldest::{OldEntry, Oldest};
use crate::schema::body::BodyId;
use crate::schema::cursor::Queue;
use crate::schema::entry::{self, EntryBody, EntryHead};
use crate::schema::inbound::Inbound;
use crate::schema::inbox::{Holder, InboxRecord};
use crate::schema::{cursor, inbox as inbox_key};
use crate::seqs::Seqs;
use crate::tail::{Recent, Tail};
use base_kv_api::{KvError, KvSpace, Visit};
use base_types::{ClientKey, PacketId};
use inbox_api::{InboxSummary, SessionVersion, SubscriptionCount};
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

/// Minimum number of consecutive entries that are removed from a message queue together.
const RUN: usize = if cfg!(test) { 2 } else { 32 };

/// Returns the error for a queued message that the disk lacks.
pub(crate) fn missing() -> KvError {
    KvError { doing: "read a queued message", cause: "it is missing on disk".into() }
}

/// State of a persistent session in memory. Its size does not grow with the message queue.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) id: Arc<ClientKey>,
    /// Hash of the client id, see [`crate::command::client_tag`].
    pub(crate) tag: u32,
    pub(crate) record: InboxRecord,
    pub(crate) seqs: Seqs,
    pub(crate) queue: Queue,
    /// Value that `seqs.next()` had when the cursor, the stored record of the queued message numbers, was last written.
    pub(crate) saved_next: u64,
    /// QoS 2 messages for which the client has sent PUBREC but not PUBCOMP, in the order of their PUBRECs.
    pub(crate) released: VecDeque<Released>,
    /// QoS 2 messages from the client whose packet ids it has not released by PUBREL yet.
    pub(crate) inbound: BTreeMap<PacketId, Inbound>,
    pub(crate) leaving: Leaving,
    pub(crate) subscriptions: SubscriptionCount,
    /// Newest messages of the queue, kept in memory. Present only while the client is connected to this node.
    pub(crate) tail: Option<Box<Tail>>,
    /// Next entries to drop. Present only after the queue was full, until it is empty.
    oldest: Option<Box<Oldest>>,
    /// Whether the listener was notified of new messages since the connection last read its message queue.
    pub(crate) notified: bool,
}

/// Queued QoS 2 message for which the client has sent PUBREC but not PUBCOMP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Released {
    /// Position in the order of the PUBRECs: larger than that of all messages before it.
    pub(crate) order: u64,
    pub(crate) seq: u64,
}

/// New entry for a message queue: its fields, and its message or the reference to a shared one.
pub(crate) struct NewEntry {
    pub(crate) head: EntryHead,
    pub(crate) body: EntryBody,
}

impl Inbox {
    pub(crate) fn new(id: Arc<ClientKey>, record: InboxRecord) -> Self {
        let tag = crate::command::client_tag(id.client.as_str());
        Self {
            id,
            tag,
            record,
            seqs: Seqs::default(),
            queue: Queue::default(),
            saved_next: Seqs::default().next(),
            released: VecDeque::new(),
            inbound: BTreeMap::new(),
            leaving: Leaving::default(),
            subscriptions: SubscriptionCount::default(),
            tail: None,
            oldest: None,
            notified: false,
        }
    }

    /// Returns what this session adds to the usage of its tenant.
    pub(crate) fn usage(&self) -> TenantUsage {
        TenantUsage { subscriptions: self.subscriptions.all, bytes: self.queue.bytes }
    }

    pub(crate) fn version(&self) -> SessionVersion {
        self.record.version
    }

    pub(crate) fn incarnation(&self) -> u64 {
        self.record.version.incarnation
    }

    pub(crate) fn save_record(&self, space: &mut dyn KvSpace) {
        space.put(&inbox_key::key(&self.id), &inbox_key::encode(&self.record));
    }

    pub(crate) fn save_cursor(&mut self, space: &mut dyn KvSpace) {
        space.put(&cursor::key(self.incarnation()), &self.cursor());
        self.saved_next = self.seqs.next();
    }

    /// Returns the encoded cursor of the queue as it is now.
    pub(crate) fn cursor(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(40);
        cursor::encode(&self.seqs, &self.queue, &mut value);
        value
    }

    /// Lowers `sent_upto` to the end of the queue after the connection has ended: the connection may have set it higher
    /// in advance, but messages that are queued from now on were not sent. Also resets `mark`, the number of the commit
    /// that set `sent_upto`, because the next connection may be on another node, which numbers its commits
    /// independently.
    pub(crate) fn cut_sent(&mut self, space: &mut dyn KvSpace) {
        let sent_upto = self.queue.sent_upto.min(self.seqs.next());
        if sent_upto != self.queue.sent_upto || self.queue.mark != 0 {
            (self.queue.sent_upto, self.queue.mark) = (sent_upto, 0);
            self.save_cursor(space);
        }
    }

    /// Adds a message to the counters of the queue.
    pub(crate) fn account(&mut self, cost: u64, shared: bool) {
        self.queue.messages += 1;
        self.queue.bytes += cost;
        self.queue.shared += u64::from(shared);
    }

    /// Appends an entry to the message queue, and returns its number.
    pub(crate) fn push(
        &mut self,
        new: &NewEntry,
        ledger: &mut Ledger,
        scratch: &mut Vec<u8>,
        space: &mut dyn KvSpace,
    ) -> u64 {
        let seq = self.seqs.push();
        self.put_entry(seq, new, ledger, scratch, space);
        if self.seqs.next() - self.saved_next >= cursor::EVERY {
            self.save_cursor(space);
        }
        seq
    }

    /// Writes a queue entry under a number that is already assigned, and adds it to the counters.
    pub(crate) fn put_entry(
        &mut self,
        seq: u64,
        new: &NewEntry,
        ledger: &mut Ledger,
        scratch: &mut Vec<u8>,
        space: &mut dyn KvSpace,
    ) {
        if !new.head.groups.is_empty() && !std::mem::replace(&mut self.record.was_chosen, true) {
            self.save_record(space);
        }
        scratch.clear();
        entry::encode(&new.head, &new.body, scratch);
        space.put_new(&entry::key(self.incarnation(), seq), scratch);
        self.account(new.head.cost, matches!(new.body, EntryBody::Shared(_)));
        ledger.stats.queued_messages += 1;
        ledger.stats.queued_bytes += new.head.cost;
        ledger.change_usage(&self.id.tenant, TenantUsage::NOTHING, TenantUsage::of_bytes(new.head.cost));
        ledger.count(|stats| stats.stored += 1);
    }

    /// Removes an entry from the message queue, and its message if no other entry refers to it. Returns whether the
    /// entry was queued. The caller must then write the cursor of the queue ([`Inbox::save_cursor`]).
    pub(crate) fn remove(&mut self, seq: u64, ledger: &mut Ledger, space: &mut dyn KvSpace) -> Result<bool, KvError> {
        if !self.seqs.contains(seq) {
            return Ok(false);
        }
        let key = entry::key(self.incarnation(), seq);
        let (cost, body) = match self.take_recent(seq, ledger) {
            Some(recent) => (recent.cost, recent.body),
            None => match self.take_fetched(seq..seq + 1).pop().or_else(|| Some(self.known_old(seq)?.account)) {
                Some(account) => (account.cost, account.body),
                None => Self::read_account(&key, space)?,
            },
        };
        self.seqs.remove(seq);
        self.leaving.forget(self.incarnation(), seq..seq + 1, space);
        self.discount(1, cost, u64::from(body.is_some()), ledger);
        space.delete(&key);
        match body {
            Some(body) => ledger.release(body, 1, cost, space)?,
            None => space.freed(cost),
        }
        Ok(true)
    }

    /// Returns the entry with the number `seq`, which is the next one to drop from a full queue.
    pub(crate) fn old_entry(&mut self, seq: u64, space: &dyn KvSpace) -> Result<Option<OldEntry>, KvError> {
        if self.known_old(seq).is_none() {
            self.oldest = Some(Box::new(Oldest::read(self.incarnation(), seq, self.queue.messages, space)?));
        }
        Ok(self.known_old(seq))
    }

    fn known_old(&mut self, seq: u64) -> Option<OldEntry> {
        self.oldest.as_mut()?.advance_to(seq)
    }

    /// Removes runs of consecutive entries from the message queue: each is deleted with one key range. Returns how
    /// many entries were removed, and the numbers in `seqs` that are left for [`Inbox::remove`]. The caller must then
    /// write the cursor of the queue ([`Inbox::save_cursor`]).
    pub(crate) fn remove_runs<'a>(
        &mut self,
        seqs: &'a [u64],
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Result<(u64, Cow<'a, [u64]>), KvError> {
        if seqs.len() < RUN {
            return Ok((0, Cow::Borrowed(seqs)));
        }
        let (mut removed, mut left) = (0, Vec::new());
        for run in seqs.chunk_by(|seq, next| *next == seq + 1) {
            let (start, end) = (run[0], run[0] + run.len() as u64);
            // Entries in memory may not be on disk yet. If they are deleted one by one, they never get there.
            let on_disk = self.tail.as_ref().map_or(end, |tail| tail.from().clamp(start, end)) - start;
            let (run, others) = run.split_at(on_disk as usize);
            if run.len() >= RUN && self.seqs.has_all(start..start + on_disk) {
                self.remove_run(start..start + on_disk, ledger, space)?;
                removed += on_disk;
            } else {
                left.extend_from_slice(run);
            }
            left.extend_from_slice(others);
        }
        Ok((removed, Cow::Owned(left)))
    }

    fn remove_run(&mut self, run: Range<u64>, ledger: &mut Ledger, space: &mut dyn KvSpace) -> Result<(), KvError> {
        let keys = entry::key(self.incarnation(), run.start)..entry::key(self.incarnation(), run.end);
        let count = run.end - run.start;
        let mut accounts = self.take_fetched(run.clone());
        if accounts.len() as u64 != count {
            accounts = Self::read_accounts(run.start, &keys.start..&keys.end, space)?;
        }
        if accounts.len() as u64 != count {
            return Err(missing());
        }
        let shared = accounts.iter().filter(|account| account.body.is_some()).count() as u64;
        self.seqs.add_gap(run.start, run.end);
        self.leaving.forget(self.incarnation(), run, space);
        self.discount(count, accounts.iter().map(|account| account.cost).sum(), shared, ledger);
        space.delete_range(&keys.start..&keys.end);
        for Account { cost, body, .. } in accounts {
            match body {
                Some(body) => ledger.release(body, 1, cost, space)?,
                None => space.freed(cost),
            }
        }
        Ok(())
    }

    /// Subtracts removed messages from the counters of the queue.
    fn discount(&mut self, count: u64, cost: u64, shared: u64, ledger: &mut Ledger) {
        let queue = &mut self.queue;
        queue.messages = queue.messages.saturating_sub(count);
        queue.bytes = queue.bytes.saturating_sub(cost);
        queue.shared = queue.shared.saturating_sub(shared);
        self.oldest.take_if(|_| queue.messages == 0);
        ledger.stats.queued_messages = ledger.stats.queued_messages.saturating_sub(count);
        ledger.stats.queued_bytes = ledger.stats.queued_bytes.saturating_sub(cost);
        ledger.change_usage(&self.id.tenant, TenantUsage::of_bytes(cost), TenantUsage::NOTHING);
    }

    fn take_recent(&mut self, seq: u64, ledger: &mut Ledger) -> Option<Recent> {
        let recent = self.tail.as_mut()?.remove(seq)?;
        ledger.cached_bytes = ledger.cached_bytes.saturating_sub(recent.weight());
        Some(recent)
    }

    fn take_fetched(&mut self, seqs: Range<u64>) -> Vec<Account> {
        self.tail.as_mut().map(|tail| tail.fetched.take(seqs)).unwrap_or_default()
    }

    /// Reads the sizes of consecutive entries from disk, with one scan. The first one has the number `first`.
    fn read_accounts(first: u64, keys: Range<&[u8]>, space: &dyn KvSpace) -> Result<Vec<Account>, KvError> {
        let (mut accounts, mut failed) = (Vec::new(), None);
        space.scan(keys, &mut |_, value| {
            match entry::decode_account(value) {
                Ok((cost, body)) => accounts.push(Account { seq: first + accounts.len() as u64, cost, body }),
                Err(error) => failed = Some(error),
            }
            if failed.is_some() { Visit::Enough } else { Visit::More }
        })?;
        failed.map_or(Ok(accounts), |error| Err(corrupt("read a queued message")(error)))
    }

    fn read_account(key: &[u8], space: &dyn KvSpace) -> Result<(u64, Option<BodyId>), KvError> {
        match space.get(key)? {
            Some(value) => entry::decode_account(&value).map_err(corrupt("read a queued message")),
            None => Err(missing()),
        }
    }

    /// Returns a summary of the session for operators.
    pub(crate) fn summary(&self) -> InboxSummary {
        InboxSummary {
            inbox: (*self.id).clone(),
            version: self.version(),
            owner: self.record.owner.clone(),
            attached: match self.record.holder {
                Holder::Attached(run) => Some(run),
                Holder::DetachedAt(_) => None,
            },
            detached_at: match self.record.holder {
                Holder::Attached(_) => None,
                Holder::DetachedAt(at) => Some(at),
            },
            expires_at: self.record.expires_at(),
            subscriptions: self.subscriptions.all,
            messages: self.queue.messages,
            bytes: self.queue.bytes,
        }
    }

    /// Frees the queued messages that are kept in memory for a connection.
    pub(crate) fn drop_tail(&mut self, ledger: &mut Ledger) {
        if let Some(mut tail) = self.tail.take() {
            ledger.cached_bytes = ledger.cached_bytes.saturating_sub(tail.clear(self.seqs.next()));
        }
        self.notified = false;
    }
}
