//! Table that gives each client id a short number, so that routes take less memory.

use base_types::{ClientId, ConnectionOrder};
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use slab::Slab;
use std::hash::BuildHasher;

/// Client ids in the routes of one tenant. Each id is stored once, and routes refer to it by a number.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    slots: Slab<Slot>,
    numbers: HashTable<u32>,
    hash: RandomState,
}

#[derive(Debug)]
struct Slot {
    id: ClientId,
    routes: u32,
    /// Session number and number of the newest connection that has set one of the routes.
    set_by: (u64, u64),
}

impl Clients {
    pub(crate) fn get(&self, number: u32) -> Option<&ClientId> {
        self.slots.get(number as usize).map(|slot| &slot.id)
    }

    pub(crate) fn find(&self, id: &ClientId) -> Option<u32> {
        self.numbers.find(self.hash.hash_one(id), |&number| self.get(number) == Some(id)).copied()
    }

    /// Returns the number of a client id, and counts one more route that uses it. The caller ends each use with
    /// [`Clients::give_back`].
    pub(crate) fn take(&mut self, id: &ClientId) -> u32 {
        if let Some(number) = self.find(id) {
            self.slots[number as usize].routes += 1;
            return number;
        }
        let number = self.slots.insert(Slot { id: id.detached(), routes: 1, set_by: (0, 0) }) as u32;
        self.numbers
            .insert_unique(self.hash.hash_one(id), number, |&other| self.hash.hash_one(&self.slots[other as usize].id));
        number
    }

    /// Records that a connection has set a route of a client.
    pub(crate) fn record(&mut self, id: &ClientId, set_by: ConnectionOrder) {
        if let Some(slot) = self.find(id).and_then(|number| self.slots.get_mut(number as usize)) {
            slot.set_by = slot.set_by.max((set_by.incarnation, set_by.number));
        }
    }

    pub(crate) fn has_newer_connection(&self, id: &ClientId, than: ConnectionOrder) -> bool {
        let slot = self.find(id).and_then(|number| self.slots.get(number as usize));
        slot.is_some_and(|slot| slot.set_by > (than.incarnation, than.number))
    }

    pub(crate) fn give_back(&mut self, number: u32) {
        let Some(slot) = self.slots.get_mut(number as usize) else { return };
        slot.routes -= 1;
        if slot.routes == 0 {
            let hash = self.hash.hash_one(&slot.id);
            if let Ok(entry) = self.numbers.find_entry(hash, |&other| other == number) {
                entry.remove();
            }
            self.slots.remove(number as usize);
        }
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.slots.len()
    }
}
