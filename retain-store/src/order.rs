//! Order in which the subscribers of a node get published messages, relative to the changes of the retained messages.
//!
//! Each message that is published through the store has a position. A subscription begins at a position: it reads the
//! retained messages up to this position from the store, and gets all later messages when they are published. A single
//! node without a cluster delivers a message before the change is on disk. Until then, readers find the change in this
//! module.

use crate::api::{Position, RetainListener};
use crate::schema;
use base_types::{Message, TenantId, TopicFilter, TopicName};
use foldhash::HashMap;
use foldhash::quality::RandomState;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::hash::BuildHasher;
use std::sync::{Arc, OnceLock};

/// Minimum number of recently changed topics whose positions are kept. There may be up to twice as many. If more topics
/// change while a subscriber still reads retained messages, it may get some messages twice.
const TOPICS_KNOWN: usize = 32 * 1024;

/// Order of the published messages on one node.
#[derive(Default)]
pub(crate) struct Order {
    listener: OnceLock<Arc<dyn RetainListener>>,
    /// Lock that [`Order::publish`] holds from assigning a position until the subscribers have the message.
    turn: Mutex<()>,
    /// Positions of changes, and changes that are not in the store yet. They are locked only for a moment, because
    /// readers of the store need them while they read.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    position: Position,
    /// Position that the beginning of the Raft log has. It is 0 until another replica takes the place of the one with
    /// which this process began.
    log_begins: Position,
    changed: Changed,
    /// Changes that subscribers already have, but that are not in the store yet, in the order of their positions.
    open: VecDeque<Open>,
}

struct Open {
    position: Position,
    key: Vec<u8>,
    message: Arc<Message>,
}

/// Positions at which topics were last changed, by the hash of their key.
#[derive(Default)]
struct Changed {
    hasher: RandomState,
    /// Position of the last change of any topic.
    newest: Position,
    latest: HashMap<u64, Position>,
    earlier: HashMap<u64, Position>,
}

impl Changed {
    fn note(&mut self, key: &[u8], position: Position) {
        if self.latest.len() >= TOPICS_KNOWN {
            std::mem::swap(&mut self.earlier, &mut self.latest);
            self.latest.clear();
        }
        self.latest.insert(self.hasher.hash_one(key), position);
        self.newest = self.newest.max(position);
    }

    /// Returns whether a topic was changed after `upto`. Most readers find that no topic was, which needs no hash.
    fn is_later(&self, key: &[u8], upto: Position) -> bool {
        self.newest > upto && {
            let topic = self.hasher.hash_one(key);
            self.latest.get(&topic).or_else(|| self.earlier.get(&topic)).is_some_and(|position| *position > upto)
        }
    }
}

impl State {
    /// Returns the position of the log entry with this index.
    fn of_entry(&self, index: u64) -> Position {
        Position(self.log_begins.0.saturating_add(index))
    }
}

impl Order {
    pub(crate) fn listen(&self, listener: Arc<dyn RetainListener>) {
        // Only the first listener is kept.
        drop(self.listener.set(listener));
    }

    /// Returns the position of the last message that was delivered to subscribers on this node.
    pub(crate) fn position(&self) -> Position {
        let _turn = self.turn.lock();
        self.state.lock().position
    }

    /// Assigns the next position to a message, and delivers the message to the subscribers on this node. `set` proposes
    /// the change of the store. Changes are proposed in the order of their positions.
    pub(crate) fn publish<T>(
        &self,
        tenant: &TenantId,
        message: &Arc<Message>,
        set: impl FnOnce() -> T,
    ) -> (Position, T) {
        let _turn = self.turn.lock();
        let position = {
            let mut state = self.state.lock();
            let position = Position(state.position.0 + 1);
            state.position = position;
            if message.retain {
                let key = schema::retained_key(tenant, message.topic.as_str());
                state.changed.note(&key, position);
                state.open.push_back(Open { position, key, message: Arc::clone(message) });
            }
            position
        };
        let set = set();
        if let Some(listener) = self.listener.get() {
            listener.published(position, &[(tenant.clone(), Arc::clone(message))]);
        }
        (position, set)
    }

    /// Removes a change that [`Order::publish`] added, because its outcome is known. If it `is_applied`, the earlier
    /// changes are removed too: the store applies changes in order, and an earlier one must not hide a later one.
    pub(crate) fn settle(&self, position: Position, is_applied: bool) {
        let open = &mut self.state.lock().open;
        if is_applied {
            while open.front().is_some_and(|open| open.position <= position) {
                open.pop_front();
            }
        } else if let Ok(at) = open.binary_search_by_key(&position, |open| open.position) {
            open.remove(at);
        }
    }

    /// Notes that the log entry `index` changes a topic. Must be called before readers see the change.
    pub(crate) fn note(&self, key: &[u8], index: u64) {
        let mut state = self.state.lock();
        let position = state.of_entry(index);
        state.changed.note(key, position);
    }

    /// Delivers messages to the subscribers on this node, after readers of the store can see their changes. The last
    /// message comes from the log entry `index`.
    pub(crate) fn tell(&self, index: u64, messages: &[(TenantId, Arc<Message>)]) {
        let upto = {
            let mut state = self.state.lock();
            state.position = state.of_entry(index);
            state.position
        };
        if let Some(listener) = self.listener.get() {
            listener.published(upto, messages);
        }
    }

    /// Notifies the listener that the retained messages of this node were replaced by those of another node.
    ///
    /// They may come from another cluster that this node has joined, whose Raft log is shorter. The positions continue
    /// to grow all the same. Otherwise the topics that have changed before would seem to change after each new
    /// subscription, and the subscriber would not get their retained messages.
    pub(crate) fn reset(&self) {
        {
            let mut state = self.state.lock();
            state.log_begins = state.position.max(state.changed.newest);
        }
        if let Some(listener) = self.listener.get() {
            listener.missed();
        }
    }

    /// Returns whether a topic was changed after the position `upto`. A subscriber whose subscription began at `upto`
    /// gets such a change when it is published, so it must not read the change from the store too.
    pub(crate) fn is_later(&self, key: &[u8], upto: Position) -> bool {
        self.state.lock().changed.is_later(key, upto)
    }

    pub(crate) fn has_open(&self) -> bool {
        !self.state.lock().open.is_empty()
    }

    /// Returns the changes of retained messages that are not in the store yet: those that match `filter`, up to the
    /// position `upto`. They are in the order of their keys, and begin after the topic `after`.
    pub(crate) fn open(
        &self,
        tenant: &TenantId,
        filter: &TopicFilter,
        after: Option<&TopicName>,
        upto: Position,
    ) -> Vec<(Vec<u8>, Arc<Message>)> {
        let state = self.state.lock();
        if state.open.is_empty() {
            return Vec::new();
        }
        let prefix = schema::tenant_prefix(tenant);
        let after = after.map(|after| schema::retained_key(tenant, after.as_str()));
        let is_wanted = |open: &&Open| {
            open.key.starts_with(&prefix) && Some(&open.key) > after.as_ref() && filter.matches(&open.message.topic)
        };
        let mut latest = BTreeMap::new();
        latest.extend(state.open.iter().filter(is_wanted).map(|open| (&open.key, open)));
        let known = latest.into_values().filter(|open| open.position <= upto);
        known.map(|open| (open.key.clone(), Arc::clone(&open.message))).collect()
    }
}

impl std::fmt::Debug for Order {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Order").field("position", &self.position()).finish_non_exhaustive()
    }
}

#[cfg(test)]
#[path = "order_test.rs"]
mod order_test;
