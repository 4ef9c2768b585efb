//! Tells the retained messages of a deleted tenant from those of a later tenant with its name (P13).
//!
//! Each deletion of a tenant begins a *generation* of its name. The store keeps the generation to which the tenant's
//! messages belong, and the broker knows the present one from the route store. If the stored generation is lower, a
//! recovery has lost the deletion. See `docs/decisions/deleted-tenants.md`.

use crate::command::Command;
use crate::schema;
use base_kv_api::{KvError, KvRead};
use base_types::TenantId;
use bytes::Bytes;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// Present generation of each name whose tenant was deleted, as far as this node knows. No applied command reads it.
#[derive(Debug, Default)]
pub(crate) struct Generations(RwLock<Arc<HashMap<TenantId, u32>>>);

/// Returns the generation to which the stored messages of a tenant belong.
pub(crate) fn stored(tenant: &TenantId, keys: &dyn KvRead) -> Result<u32, KvError> {
    let Some(value) = keys.get(&schema::generation_key(tenant))? else { return Ok(0) };
    let bytes = <[u8; 4]>::try_from(&value[..]);
    bytes
        .map(u32::from_be_bytes)
        .map_err(|error| KvError { doing: "read a tenant's generation", cause: error.to_string() })
}

impl Generations {
    pub(crate) fn set(&self, present: Arc<HashMap<TenantId, u32>>) {
        *self.0.write() = present;
    }

    fn of(&self, tenant: &TenantId) -> Option<u32> {
        self.0.read().get(tenant).copied()
    }

    /// Returns a command that is refused while a tenant has messages of an earlier generation. Every command that
    /// stores a message must pass here, or the message could be removed together with those.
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
        let (present, mut found) = (Arc::clone(&self.0.read()), Vec::new());
        for tenant in present.keys() {
            if is_wanted(tenant) && self.is_revived(tenant, keys)? {
                found.push(tenant.clone());
            }
        }
        Ok(found)
    }
}
