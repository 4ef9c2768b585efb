//! Tells the retained messages of a deleted tenant from those of a later tenant with its name (P13).
//!
//! Each deletion of a tenant begins a *generation* of its name. The store keeps the generation to which the tenant's
//! messages belong, and the broker knows the present one from the route store. If the stored generation is lower, a
//! recovery has lost the deletion. See `docs/decisions/deleted-tenants.md`.

use crate::command::Command;
use crate::schema::{self, KeyKind};
use base_kv_api::{KvError, KvRead, RangeId, Visit};
use base_types::TenantId;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// Maximum distance between two generations. A name can still be deleted a million times.
const STEP_MAX: u64 = 4096;

/// Returns the generation that the Raft group `group` begins after `latest`. The step is 1 until the first recovery,
/// and then comes from the random bits of the epoch, so that the two sides of a split brain choose different numbers.
pub(crate) fn next(latest: u32, group: Option<RangeId>) -> u32 {
    let step = group.map_or(0, |group| group.epoch.saturating_sub(1) % STEP_MAX) + 1;
    latest.saturating_add(u32::try_from(step).unwrap_or(1))
}

/// Generations of the names whose tenants were deleted.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    /// Present generations, as far as this node knows them from the route store. No applied command reads them.
    present: RwLock<Arc<HashMap<TenantId, u32>>>,
    /// Copy of the generations in this node's replica, by the bytes of the name. Only the state machine changes it.
    entered: RwLock<HashMap<Box<[u8]>, u32>>,
}

/// Returns the generation to which the stored messages of a tenant belong.
pub(crate) fn stored(tenant: &TenantId, keys: &dyn KvRead) -> Result<u32, KvError> {
    let Some(value) = keys.get(&schema::generation_key(tenant))? else { return Ok(0) };
    decode(&value)
}

fn decode(value: &[u8]) -> Result<u32, KvError> {
    let bytes = <[u8; 4]>::try_from(value);
    bytes
        .map(u32::from_be_bytes)
        .map_err(|error| KvError { doing: "read a tenant's generation", cause: error.to_string() })
}

impl Generations {
    pub(crate) fn set(&self, present: Arc<HashMap<TenantId, u32>>) {
        *self.present.write() = present;
    }

    fn of(&self, tenant: &TenantId) -> Option<u32> {
        self.present.read().get(tenant).copied()
    }

    /// Replaces the copy of the stored generations by those in `keys`.
    pub(crate) fn load(&self, keys: &dyn KvRead) -> Result<(), KvError> {
        let (all, mut found) = (schema::keys(KeyKind::Generation), Vec::new());
        keys.scan(&all.start..&all.end, &mut |key, value| {
            found.push(decode(value).map(|generation| (Box::<[u8]>::from(&key[1..]), generation)));
            Visit::More
        })?;
        let entered = found.into_iter().collect::<Result<HashMap<_, _>, _>>()?;
        *self.entered.write() = entered;
        Ok(())
    }

    /// Records that the state machine has stored a generation.
    pub(crate) fn enter(&self, tenant: &TenantId, generation: u32) {
        self.entered.write().insert(tenant.as_str().as_bytes().into(), generation);
    }

    fn entered(&self, tenant: &TenantId) -> u32 {
        self.entered.read().get(tenant.as_str().as_bytes()).copied().unwrap_or(0)
    }

    /// Returns the latest generation that this node knows from either store. The route store has a lower one if a
    /// deletion was interrupted, lost or undone.
    pub(crate) fn latest(&self, tenant: &TenantId) -> u32 {
        self.of(tenant).unwrap_or(0).max(self.entered(tenant))
    }

    /// Returns whether a command publishes a message, and was sent before the stored generation of its tenant
    /// began. Imports don't count, because nobody would repeat them.
    pub(crate) fn has_ended(&self, command: &Command, sent_in: u32) -> bool {
        match command {
            Command::Guarded { generation, then, .. } => self.has_ended(then, *generation),
            Command::Once { publish, .. } => self.has_ended(publish, sent_in),
            Command::Set { tenant, .. } | Command::Tell { tenant, .. } => sent_in < self.entered(tenant),
            _ => false,
        }
    }

    /// Like [`Self::guard`], for a published message. The command is also refused if a later generation than the
    /// [latest](Self::latest) begins while it is on its way.
    pub(crate) fn guard_published(&self, tenant: &TenantId, command: Bytes) -> Bytes {
        match self.latest(tenant) {
            0 => command,
            generation => Command::encode_guarded(tenant, generation, &command),
        }
    }

    /// Returns a command that is refused while a tenant has messages of an earlier generation. Every command that
    /// stores a message must be guarded, or the message could be removed together with those.
    pub(crate) fn guard(&self, tenant: &TenantId, command: Bytes) -> Bytes {
        match self.of(tenant) {
            Some(generation) => Command::encode_guarded(tenant, generation, &command),
            None => command,
        }
    }

    /// Returns the command that removes the messages of a tenant's earlier generations, if its name has any.
    pub(crate) fn removal(&self, tenant: &TenantId) -> Option<Bytes> {
        self.of(tenant).map(|generation| Command::encode_remove_revived(tenant, generation))
    }

    /// Returns whether the messages of a tenant in `keys` belong to a deleted one.
    pub(crate) fn is_revived(&self, tenant: &TenantId, keys: &dyn KvRead) -> Result<bool, KvError> {
        let Some(generation) = self.of(tenant) else { return Ok(false) };
        Ok(stored(tenant, keys)? < generation)
    }

    /// Returns the wanted tenants whose messages in `keys` belong to a deleted one.
    pub(crate) fn revived(
        &self,
        keys: &dyn KvRead,
        is_wanted: impl Fn(&TenantId) -> bool,
    ) -> Result<Vec<TenantId>, KvError> {
        let (present, mut found) = (Arc::clone(&self.present.read()), Vec::new());
        for tenant in present.keys() {
            if is_wanted(tenant) && self.is_revived(tenant, keys)? {
                found.push(tenant.clone());
            }
        }
        Ok(found)
    }
}
