//! State machine of the subscription routes: applies committed commands to the stored keys and to the in-memory index.

use crate::api::{Receiver, Route};
use crate::claims::{self, Claims, Request};
use crate::command::{Command, Entry, Op, Reply};
use crate::index::{Change, RouteIndex, State};
use crate::schema::{self, KeyKind};
use crate::tombstones::{self, Removals, Tombstone};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, Visit};
use base_types::wire::WireError;
use base_types::{NodeRun, SubscriptionOptions};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Replicated state machine of the subscription routes. It stores each route under a key of its own, and updates an
/// index that the readers on this node share.
#[derive(Debug)]
pub struct DistCoproc {
    index: Arc<RouteIndex>,
    /// Number of stored routes, including changes that are not published to the index yet.
    count: usize,
    /// Number of routes to each process of a node.
    runs: BTreeMap<NodeRun, usize>,
    /// Whether `runs` changed since it was last published to the index.
    runs_changed: bool,
    /// Whether routes to this node were removed because another node declared it dead by mistake.
    lost: bool,
    /// Changes of routes that are not in the index yet. The method `applied` adds them to the index.
    changes: Vec<Change>,
    claims: Claims,
    /// Whether `claims` changed since it was last published to the index.
    claims_changed: bool,
    removals: Removals,
}

impl DistCoproc {
    /// Returns the state machine for the replica on node `own`, and the index that it updates.
    #[must_use]
    pub fn new(own: NodeRun) -> (Self, Arc<RouteIndex>) {
        let index = Arc::new(RouteIndex::new(own));
        let coproc = Self {
            index: Arc::clone(&index),
            count: 0,
            runs: BTreeMap::new(),
            runs_changed: false,
            lost: false,
            changes: Vec::new(),
            claims: Claims::new(),
            claims_changed: false,
            removals: Removals::default(),
        };
        (coproc, index)
    }
}

impl Coproc for DistCoproc {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        let (groups, command) = match Request::decode(command) {
            Ok(Request::Change(groups, command)) => (groups, command),
            Ok(Request::Claim(group)) => {
                self.claims_changed |= claims::store(&mut self.claims, group, space);
                return Ok(Reply::Done.into());
            }
            Err(_) => return Ok(Reply::NotUnderstood.into()),
        };
        if let Some(refusal) = claims::refusal(&self.claims, &groups) {
            return Ok(refusal.into());
        }
        let Ok(Command { op, since, entries }) = Command::decode(&command) else {
            return Ok(Reply::NotUnderstood.into());
        };
        if since.is_some_and(|since| since < self.removals.expired) {
            return Ok(Reply::TooOld.into());
        }
        for group in groups {
            if !self.claims.contains_key(&group.id) {
                self.claims_changed |= claims::store(&mut self.claims, group, space);
            }
        }
        let mut removed = Vec::new();
        for entry in entries {
            // An addition can conflict only with a removal that came after it began.
            if let Some(since) = since.filter(|since| op != Op::Add || *since < self.removals.latest) {
                let (key, rank) = (tombstones::Key::of_route(&entry.key), entry.route.rank());
                let tombstone = Tombstone::find(&key, space)?;
                if tombstone.is_some_and(|it| it.revision > since && it.rank >= rank) {
                    continue;
                }
                // An older connection must neither lower the rank of a tombstone nor make it look recent.
                if op != Op::Add && tombstone.is_none_or(|it| it.rank <= rank) {
                    removed.push((key, rank));
                }
            }
            self.change(op, entry, space)?;
        }
        if !removed.is_empty() {
            self.removals.record(cx.stamped, &removed, space)?;
        }
        Ok(Reply::Done.into())
    }

    fn applied(&mut self) {
        // Confirmations must lapse before the changes that follow a claim become visible.
        if std::mem::take(&mut self.claims_changed) {
            self.index.set_claims(&self.claims);
        }
        let runs = std::mem::take(&mut self.runs_changed).then_some(&self.runs);
        self.index.publish(self.changes.drain(..), self.count, runs);
        self.index.set_revision(self.removals.latest);
        if std::mem::take(&mut self.lost) {
            self.index.tell_lost();
        }
    }

    fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        self.claims = claims::load(keys)?;
        self.index.set_claims(&self.claims);
        self.removals = Removals::load(keys)?;
        self.index.set_revision(self.removals.latest);
        let mut state = State::default();
        let mut failed = None;
        self.changes.clear();
        self.runs.clear();
        self.count = 0;
        let all = KeyKind::Route.keys();
        keys.scan(&all.start..&all.end, &mut |key, value| match decode(
            Bytes::copy_from_slice(key),
            Bytes::copy_from_slice(value),
        ) {
            Ok(route) => {
                self.count += 1;
                self.count_in(&route);
                state.add(&route, self.index.own());
                Visit::More
            }
            Err(error) => {
                failed = Some(error);
                Visit::Enough
            }
        })?;
        match failed {
            Some(error) => Err(error),
            None => {
                self.index.replace(state, self.count, &self.runs);
                // A snapshot may have replaced the log entries that removed routes to this node, so the listener must
                // add them again. When the node starts there is no listener yet, and this does nothing.
                self.lost = false;
                self.index.tell_lost();
                Ok(())
            }
        }
    }

    fn on_leader(&mut self, leads: bool) {
        self.index.set_leads(leads);
    }

    /// Counts the reset early, so that readers that have just checked the count are done before the index is replaced.
    fn on_removed(&mut self) {
        self.index.resets().add();
    }

    /// Counts the reset early, because the Raft group that has confirmed the index is no longer the one in use.
    fn on_archived(&mut self) {
        self.index.resets().add();
    }

    /// Returns false, because lost routes can be created again. The routes to persistent sessions are created from the
    /// stored subscriptions, and each node creates the routes to itself.
    fn keeps_data(&self) -> bool {
        false
    }
}

impl DistCoproc {
    /// Adds or removes one route.
    fn change(&mut self, op: Op, entry: Entry, space: &mut dyn KvSpace) -> Result<(), KvError> {
        let stored = match space.get(&entry.key)? {
            Some(value) => Some((decode(entry.key.clone(), value.clone())?, value)),
            None => None,
        };
        // The stored route stays if it was set after the session was created anew, or by a newer connection, in
        // whatever order their commands are applied.
        if let Some((stored, _)) = &stored
            && stored.outranks(&entry.route)
        {
            return Ok(());
        }
        match (op, stored) {
            (Op::Add, Some((_, value))) if value == entry.value => {}
            (Op::Add, Some((stored, _))) => {
                space.put(&entry.key, &entry.value);
                // A client that reconnects subscribes again to the filters that it had. Then only the owner of the
                // route changes.
                let (old, new) = (seen(&stored), seen(&entry.route));
                if old.is_none() || old != new {
                    self.changes.push(Change::Add(entry.route));
                } else {
                    self.changes.push(Change::Renew(entry.route));
                }
                if old.map(|(incarnation, _)| incarnation) != new.map(|(incarnation, _)| incarnation) {
                    self.changes.push(Change::Remove(stored));
                }
            }
            (Op::Add, None) => {
                space.put(&entry.key, &entry.value);
                self.count += 1;
                self.count_in(&entry.route);
                self.changes.push(Change::Add(entry.route));
            }
            (Op::Sweep, Some((stored, _))) if session(&stored) != session(&entry.route) => {}
            (Op::Remove | Op::Forget | Op::Sweep, None) => {}
            (Op::Remove | Op::Forget | Op::Sweep, Some((stored, _))) => {
                space.delete(&entry.key);
                self.count -= 1;
                self.count_out(&entry.route);
                self.lost |= op == Op::Forget && entry.route.receiver == Receiver::Node(self.index.own());
                self.changes.push(Change::Remove(stored));
            }
        }
        Ok(())
    }

    fn count_in(&mut self, route: &Route) {
        if let Receiver::Node(run) = route.receiver {
            self.runs_changed = true;
            *self.runs.entry(run).or_default() += 1;
        }
    }

    fn count_out(&mut self, route: &Route) {
        if let Receiver::Node(run) = route.receiver
            && let Some(routes) = self.runs.get_mut(&run)
        {
            *routes -= 1;
            self.runs_changed = true;
            if *routes == 0 {
                self.runs.remove(&run);
            }
        }
    }
}

/// Returns the fields of a route that a match contains besides its key.
fn seen(route: &Route) -> Option<(u64, SubscriptionOptions)> {
    match route.receiver {
        Receiver::Node(_) | Receiver::Stream(_) => None,
        Receiver::Inbox { incarnation, options, .. } => Some((incarnation, options)),
    }
}

/// Returns the number of the persistent session that a route leads to.
fn session(route: &Route) -> Option<u64> {
    seen(route).map(|(incarnation, _)| incarnation)
}

/// Decodes a stored route. An error means that the storage is damaged, and stops the replica.
fn decode(key: Bytes, value: Bytes) -> Result<Route, KvError> {
    schema::decode(key, value)
        .map_err(|cause: WireError| KvError { doing: "read a stored subscription route", cause: cause.to_string() })
}

#[cfg(test)]
#[path = "coproc_test.rs"]
mod coproc_test;
