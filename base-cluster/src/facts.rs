//! Facts: small values that each node shares with all other nodes by gossip, such as its addresses.

use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{Incarnation, NodeId, NodeRun};
use bytes::{BufMut, Bytes};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Values that all nodes share by gossip, as far as they have arrived here. Only a node itself changes its values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Facts(BTreeMap<NodeId, Arc<NodeFacts>>);

/// Values that one node has shared by gossip since its last start. A restarted node begins without values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    run: NodeRun,
    /// Number of the last change of the node's values that `entries` contains. No earlier change is missing.
    upto: u64,
    entries: BTreeMap<Arc<str>, Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Entry {
    /// Number of the change that wrote this entry, counted by the node that shares it.
    change: u64,
    /// Value that the node shares by gossip; `None` after the node has retracted it.
    value: Option<Bytes>,
}

/// Reason why a node can't share a value by gossip.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FactError {
    /// The key is empty or longer than 128 bytes.
    #[error("the key of a value that a node shares by gossip must have 1 to {KEY} bytes, but has {0}")]
    Key(usize),
    /// The value is larger than 1 MiB.
    #[error("a value that a node shares by gossip can have up to {VALUE} bytes, but has {0}")]
    TooLarge(usize),
    /// The node already shares 1024 values.
    #[error("this node already shares {ENTRIES} values by gossip, which is the maximum")]
    TooMany,
}

/// Gossip key for the list of evicted nodes. Each node shares all evictions that it knows. Operators evict nodes, and
/// all nodes treat an evicted node as dead until it is restarted.
pub(crate) const EVICTED: &str = "cluster.evicted";

const KEY: usize = 128;
const VALUE: usize = 1 << 20;
const ENTRIES: usize = 1024;
const OWNERS: usize = 4096;
/// Size limit for the shared values in one message, in bytes. No further value is added once the limit is reached, so a
/// message can exceed the limit by the size of its last value.
const CHUNK: usize = 1 << 20;

impl Facts {
    /// Returns the value that a node shares by gossip under a key.
    #[must_use]
    pub fn get(&self, node: NodeId, key: &str) -> Option<&Bytes> {
        self.of(node)?.get(key)
    }

    /// Returns the values that a node shares by gossip, or `None` before the first message with them has arrived. A
    /// node that shares no values sends an empty list. The result is then an empty [`NodeFacts`].
    #[must_use]
    pub fn of(&self, node: NodeId) -> Option<&NodeFacts> {
        self.0.get(&node).map(|facts| &**facts)
    }

    /// Returns the nodes that operators have evicted, as the nodes report them by gossip. An eviction applies to the
    /// run of the node in the list and to earlier ones, and no longer after a restart of the node.
    #[must_use]
    pub fn evicted(&self) -> Vec<NodeRun> {
        let evicted: BTreeSet<_> = self.iter().flat_map(NodeFacts::evicted).collect();
        evicted.into_iter().collect()
    }

    /// Returns the values that all nodes share by gossip, in the order of the node ids.
    pub fn iter(&self) -> impl Iterator<Item = &NodeFacts> {
        self.0.values().map(|facts| &**facts)
    }
}

impl NodeFacts {
    fn new(run: NodeRun) -> Self {
        Self { run, upto: 0, entries: BTreeMap::new() }
    }

    /// Returns the node whose shared values this [`NodeFacts`] contains, and how many times that node had been started
    /// when it shared them.
    #[must_use]
    pub fn run(&self) -> NodeRun {
        self.run
    }

    /// Returns the value that this one node shares by gossip under a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&Bytes> {
        self.entries.get(key)?.value.as_ref()
    }

    /// Returns all values that this one node shares by gossip, in the order of their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Bytes)> {
        self.entries.iter().filter_map(|(key, entry)| Some((&**key, entry.value.as_ref()?)))
    }
}

/// Values that all nodes share by gossip, with the bookkeeping for their exchange.
///
/// Each node numbers the changes of its values. A peer that has all changes up to number `n` needs only the entries
/// with a larger number. A change replaces the older entry of the same key, so a peer that has missed many changes gets
/// only the newest entry of each key.
pub(crate) struct FactBook {
    me: NodeRun,
    facts: Facts,
    /// Nodes whose shared values were removed, each with the number of its newest process at that time. If another node
    /// still sends values of that process or of an earlier one, they are ignored.
    forgotten: BTreeMap<NodeId, Incarnation>,
}

/// Progress of a copy of the values that the node `run` shares by gossip: the copy contains all changes up to the one
/// with the number `upto`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Have {
    pub(crate) run: NodeRun,
    pub(crate) upto: u64,
}

/// Changes of a node's shared values after change `since`, up to change `upto`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Delta {
    run: NodeRun,
    since: u64,
    upto: u64,
    entries: Vec<(Arc<str>, Entry)>,
}

impl FactBook {
    pub(crate) fn new(me: NodeRun) -> Self {
        let facts = Facts([(me.node, Arc::new(NodeFacts::new(me)))].into());
        Self { me, facts, forgotten: BTreeMap::new() }
    }

    pub(crate) fn facts(&self) -> &Facts {
        &self.facts
    }

    /// Shares a value of this node by gossip, or retracts it if `value` is `None`. Returns false if nothing has
    /// changed.
    pub(crate) fn write(&mut self, key: &str, value: Option<Bytes>) -> Result<bool, FactError> {
        if !(1..=KEY).contains(&key.len()) {
            return Err(FactError::Key(key.len()));
        }
        if let Some(size) = value.as_ref().map(Bytes::len).filter(|size| *size > VALUE) {
            return Err(FactError::TooLarge(size));
        }
        let mine = self.facts.0.entry(self.me.node).or_insert_with(|| Arc::new(NodeFacts::new(self.me)));
        let before = mine.entries.get(key);
        if before.map_or(value.is_none(), |entry| entry.value == value) {
            return Ok(false);
        }
        if before.is_none() && mine.entries.len() >= ENTRIES {
            return Err(FactError::TooMany);
        }
        let mine = Arc::make_mut(mine);
        mine.upto += 1;
        mine.entries.insert(key.into(), Entry { change: mine.upto, value });
        Ok(true)
    }

    /// Returns for each node the number of the last change of its shared values that has arrived here.
    pub(crate) fn digest(&self) -> Vec<Have> {
        self.facts.iter().map(NodeFacts::have).collect()
    }

    /// Returns for the given nodes the number of the last change of their shared values that has arrived here.
    pub(crate) fn digest_of(&self, nodes: &[NodeId]) -> Vec<Have> {
        nodes.iter().filter_map(|node| self.facts.of(*node)).map(NodeFacts::have).collect()
    }

    /// Returns the shared values that a peer lacks, up to about [`CHUNK`] bytes at once. `theirs` contains, for each
    /// node, the number of the last change of that node's values that the peer has.
    pub(crate) fn lacking(&self, theirs: &[Have]) -> Vec<Delta> {
        let theirs: BTreeMap<_, _> = theirs.iter().map(|have| (have.run.node, have)).collect();
        let mut room = CHUNK;
        let mut deltas = Vec::new();
        for facts in self.facts.iter() {
            if room == 0 {
                break;
            }
            deltas.extend(facts.since(theirs.get(&facts.run.node).copied(), &mut room));
        }
        deltas
    }

    /// Returns the shared values of this node that were written after the change with the number `upto`, the last one
    /// that a peer has. If `upto` is `None`, returns all values.
    pub(crate) fn own_since(&self, upto: Option<u64>) -> Vec<Delta> {
        let have = upto.map(|upto| Have { run: self.me, upto });
        let mine = self.facts.of(self.me.node);
        mine.and_then(|mine| mine.since(have.as_ref(), &mut { CHUNK })).into_iter().collect()
    }

    /// Adds values that other nodes share by gossip. Returns whether any of them is new.
    pub(crate) fn learn(&mut self, deltas: Vec<Delta>) -> bool {
        let mut news = false;
        for delta in deltas {
            news |= self.learn_one(delta);
        }
        news
    }

    fn learn_one(&mut self, delta: Delta) -> bool {
        let node = delta.run.node;
        if node == self.me.node || self.forgotten.get(&node).is_some_and(|run| *run >= delta.run.incarnation) {
            return false;
        }
        let before = self.facts.0.get(&node);
        let have = before.map(|facts| facts.have());
        let fits = match have {
            Some(have) if have.run.incarnation == delta.run.incarnation => {
                delta.since <= have.upto && have.upto < delta.upto
            }
            Some(have) => have.run.incarnation < delta.run.incarnation && delta.since == 0,
            None => delta.since == 0 && self.facts.0.len() < OWNERS,
        };
        if !fits {
            return false;
        }
        let same_run = before.filter(|facts| facts.run == delta.run).cloned();
        let mut facts = same_run.unwrap_or_else(|| Arc::new(NodeFacts::new(delta.run)));
        let after = Arc::make_mut(&mut facts);
        for (key, entry) in delta.entries {
            if after.entries.get(&key).is_none_or(|before| before.change < entry.change) {
                after.entries.insert(key, entry);
            }
        }
        after.upto = delta.upto;
        if after.entries.len() > ENTRIES {
            return false;
        }
        self.forgotten.remove(&node);
        self.facts.0.insert(node, facts);
        true
    }

    /// Removes the shared values of all nodes for which `is_over` returns true. Returns whether there were any.
    pub(crate) fn forget(&mut self, mut is_over: impl FnMut(NodeRun) -> bool) -> bool {
        let me = self.me.node;
        let over: Vec<_> =
            self.facts.iter().map(NodeFacts::run).filter(|run| run.node != me && is_over(*run)).collect();
        for run in &over {
            self.facts.0.remove(&run.node);
            if self.forgotten.len() < OWNERS {
                self.forgotten.insert(run.node, run.incarnation);
            }
        }
        !over.is_empty()
    }

    /// Accepts the shared values of a node again, because the node is alive.
    pub(crate) fn remember(&mut self, run: NodeRun) {
        self.forgotten.remove(&run.node);
    }
}

impl NodeFacts {
    /// Iterates over the processes that this node reports as evicted.
    pub(crate) fn evicted(&self) -> impl Iterator<Item = NodeRun> + use<> {
        let mut r = Reader::new(self.get(EVICTED).cloned().unwrap_or_default());
        std::iter::from_fn(move || {
            Some(NodeRun { node: NodeId(r.u64().ok()?), incarnation: Incarnation(r.u64().ok()?) })
        })
    }

    fn have(&self) -> Have {
        Have { run: self.run, upto: self.upto }
    }

    fn since(&self, have: Option<&Have>, room: &mut usize) -> Option<Delta> {
        let since = match have {
            Some(have) if have.run.incarnation == self.run.incarnation && have.upto >= self.upto => return None,
            Some(have) if have.run.incarnation == self.run.incarnation => have.upto,
            Some(have) if have.run.incarnation > self.run.incarnation => return None,
            _ => 0,
        };
        let mut changes: Vec<_> = self.entries.iter().filter(|(_, entry)| entry.change > since).collect();
        changes.sort_unstable_by_key(|(_, entry)| entry.change);
        let mut delta = Delta { run: self.run, since, upto: self.upto, entries: Vec::new() };
        for (key, entry) in changes {
            if *room == 0 {
                delta.upto = delta.entries.last().map_or(since, |(_, last)| last.change);
                break;
            }
            *room = room.saturating_sub(key.len() + entry.value.as_ref().map_or(0, Bytes::len) + 32);
            delta.entries.push((Arc::clone(key), entry.clone()));
        }
        Some(delta)
    }
}

fn put_run(run: NodeRun, out: &mut impl BufMut) {
    out.put_u64(run.node.0);
    put_varint(out, run.incarnation.0);
}

fn get_run(r: &mut Reader) -> Result<NodeRun, WireError> {
    Ok(NodeRun { node: NodeId(r.u64()?), incarnation: Incarnation(r.varint()?) })
}

/// Appends the length of a list, and then each item.
pub(crate) fn put_list<T, B: BufMut>(list: &[T], out: &mut B, put: impl Fn(&T, &mut B)) {
    put_varint(out, list.len() as u64);
    for item in list {
        put(item, out);
    }
}

/// Reads a list of up to `max` items.
pub(crate) fn get_list<T>(
    r: &mut Reader,
    max: usize,
    get: impl Fn(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let len = r.varint()?;
    if len > max as u64 {
        return Err(WireError::Invalid { what: "the length of a list", value: len });
    }
    // The list grows with the items that are really there, so a false length reserves no memory.
    (0..len).map(|_| get(r)).collect()
}

impl Have {
    pub(crate) fn put(&self, out: &mut impl BufMut) {
        put_run(self.run, out);
        put_varint(out, self.upto);
    }

    pub(crate) fn get(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self { run: get_run(r)?, upto: r.varint()? })
    }

    pub(crate) fn get_list(r: &mut Reader) -> Result<Vec<Self>, WireError> {
        get_list(r, OWNERS, Self::get)
    }
}

impl Delta {
    /// Returns the node whose shared values this [`Delta`] contains.
    pub(crate) fn node(&self) -> NodeId {
        self.run.node
    }

    pub(crate) fn put<B: BufMut>(&self, out: &mut B) {
        put_run(self.run, out);
        put_varint(out, self.since);
        put_varint(out, self.upto);
        put_list(&self.entries, out, |(key, entry), out: &mut B| {
            put_prefixed(out, key.as_bytes());
            put_varint(out, entry.change);
            out.put_u8(u8::from(entry.value.is_some()));
            if let Some(value) = &entry.value {
                put_prefixed(out, value);
            }
        });
    }

    pub(crate) fn get(r: &mut Reader) -> Result<Self, WireError> {
        let (run, since, upto) = (get_run(r)?, r.varint()?, r.varint()?);
        let entries = get_list(r, ENTRIES, |r| {
            let key = r.text("key of a value shared by gossip")?;
            let change = r.varint()?;
            let value = match r.u8()? {
                0 => None,
                // The value is copied. A slice would keep the whole message in memory for as long as the smallest value
                // in it.
                _ => Some(Bytes::copy_from_slice(&r.prefixed()?)),
            };
            let size = value.as_ref().map_or(0, Bytes::len);
            if key.len() > KEY || size > VALUE {
                return Err(WireError::Invalid { what: "the size of a value shared by gossip", value: size as u64 });
            }
            Ok((Arc::from(&*key), Entry { change, value }))
        })?;
        Ok(Self { run, since, upto, entries })
    }

    pub(crate) fn get_list(r: &mut Reader) -> Result<Vec<Self>, WireError> {
        get_list(r, OWNERS, Self::get)
    }
}

#[cfg(test)]
mod facts_test;
