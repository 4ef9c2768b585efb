//! Checks retained messages: finds new subscribers that receive an older version than the acknowledged one.

use crate::lab::findings::Findings;
use std::collections::{HashMap, HashSet};
use std::ops::Range;

/// Changes of all retained messages, and the new subscribers that are receiving them.
#[derive(Debug, Default)]
pub(super) struct Retained {
    slots: HashMap<usize, Slot>,
    lookups: HashMap<usize, Lookup>,
    /// Old versions that are not judged yet. Those during a rollback wait until it has announced its loss.
    suspects: Vec<Suspect>,
}

/// Version that a reader got although a newer one was acknowledged.
#[derive(Debug)]
struct Suspect {
    reader: usize,
    slot: usize,
    version: u64,
    acknowledged: u64,
}

#[derive(Debug, Default)]
struct Slot {
    /// Acknowledged changes, each with the time of its acknowledgement.
    acked: Vec<(u64, Setting)>,
    sent: Vec<Setting>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Setting {
    version: u64,
    clear: bool,
}

#[derive(Debug, Default)]
struct Lookup {
    /// Last acknowledged change of each retained message when the reader subscribed.
    floors: HashMap<usize, Setting>,
    found: HashSet<usize>,
    /// Highest version that clients had sent when the broker acknowledged the reader's subscription. Live messages up
    /// to this version replace retained ones.
    subscribed_at: u64,
}

impl Retained {
    pub(super) fn set(&mut self, slot: usize, version: u64, clear: bool) {
        self.slots.entry(slot).or_default().sent.push(Setting { version, clear });
    }

    pub(super) fn acked(&mut self, at: u64, slot: usize, version: u64) {
        let state = self.slots.entry(slot).or_default();
        if let Some(setting) = state.sent.iter().copied().find(|setting| setting.version == version) {
            state.acked.push((at, setting));
        }
    }

    /// Forgets the acknowledgements in the `period` that P1 lets a rollback lose. The version before it is still owed.
    pub(super) fn roll_back(&mut self, period: &Range<u64>) {
        self.slots.values_mut().for_each(|slot| slot.acked.retain(|(at, _)| !period.contains(at)));
        self.lookups.clear();
    }

    pub(super) fn lookup_begins(&mut self, reader: usize) {
        let newest = |state: &Slot| state.acked.iter().map(|(_, setting)| *setting).max_by_key(|it| it.version);
        let floors = self.slots.iter().filter_map(|(slot, state)| Some((*slot, newest(state)?))).collect();
        self.lookups.insert(reader, Lookup { floors, found: HashSet::new(), subscribed_at: u64::MAX });
    }

    pub(super) fn lookup_subscribed(&mut self, reader: usize) {
        let sent = self.slots.values().flat_map(|state| &state.sent).map(|setting| setting.version).max();
        if let Some(lookup) = self.lookups.get_mut(&reader) {
            lookup.subscribed_at = sent.unwrap_or(0);
        }
    }

    /// Handles a live message for a reader. If the message was set while the reader subscribed, it replaces the
    /// retained one.
    pub(super) fn lookup_heard(&mut self, reader: usize, slot: usize, version: u64) {
        if let Some(lookup) = self.lookups.get_mut(&reader).filter(|lookup| version <= lookup.subscribed_at) {
            lookup.found.insert(slot);
        }
    }

    pub(super) fn lookup_found(&mut self, reader: usize, slot: usize, version: u64, findings: &mut Findings) {
        let Some(lookup) = self.lookups.get_mut(&reader) else { return };
        lookup.found.insert(slot);
        let is_set = |setting: &Setting| setting.version == version && !setting.clear;
        if !self.slots.get(&slot).is_some_and(|state| state.sent.iter().any(is_set)) {
            findings.phantom += 1;
            findings
                .example("phantom", || format!("retained message {slot} has version {version}, which no client set"));
        }
        if let Some(floor) = lookup.floors.get(&slot).filter(|floor| version < floor.version) {
            self.suspects.push(Suspect { reader, slot, version, acknowledged: floor.version });
        }
    }

    /// Counts the old versions that readers got, unless a rollback may have lost all newer ones.
    pub(super) fn judge_suspects(&mut self, findings: &mut Findings) {
        for Suspect { reader, slot, version, acknowledged } in self.suspects.drain(..) {
            let kept = self.slots.get(&slot).into_iter().flat_map(|state| &state.acked).map(|(_, setting)| setting);
            let newer = kept.filter(|setting| (version + 1..=acknowledged).contains(&setting.version));
            let Some(floor) = newer.max_by_key(|setting| setting.version) else { continue };
            let name = if floor.clear {
                findings.resurrected += 1;
                "resurrected"
            } else {
                findings.stale += 1;
                "stale retained"
            };
            findings.example(name, || {
                format!(
                    "reader {reader}: got version {version} of retained message {slot}, older than the acknowledged \
                     {floor:?}"
                )
            });
        }
    }

    /// Returns the retained messages that a reader is still owed.
    pub(super) fn owed(&self, reader: usize) -> Vec<(usize, Setting)> {
        let Some(lookup) = self.lookups.get(&reader) else { return Vec::new() };
        let mut gone: Vec<(usize, Setting)> = lookup.floors.clone().into_iter().collect();
        gone.retain(|(slot, floor)| {
            let cleared_since = |setting: &Setting| setting.clear && setting.version > floor.version;
            let may_be_clear = self.slots.get(slot).is_some_and(|state| state.sent.iter().any(cleared_since));
            !floor.clear && !may_be_clear && !lookup.found.contains(slot)
        });
        gone.sort_unstable_by_key(|(slot, _)| *slot);
        gone
    }

    pub(super) fn lookup_ends(&mut self, reader: usize, findings: &mut Findings) {
        let gone = self.owed(reader);
        findings.looked_up += self.lookups.remove(&reader).map_or(0, |lookup| lookup.floors.len() as u64);
        for (slot, floor) in gone {
            findings.stale += 1;
            findings.example("stale retained", || {
                format!(
                    "reader {reader}: did not get retained message {slot}, although the broker acknowledged {floor:?}"
                )
            });
        }
    }
}
