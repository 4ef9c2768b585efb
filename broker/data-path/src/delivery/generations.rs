//! Keeps a message within the generation of its publisher, because a tenant's name can be reused (P13).
//!
//! A message takes its generation from its [permit](super::gate::Permit). A node routes it, or accepts it from another
//! node, only while that is the present generation, and delivers nothing to a connection of another one. See
//! `docs/decisions/deleted-tenants.md`.

use super::live::Connected;
use super::node::Node;
use super::publish::Refused;
use base_types::{ClientId, ClientKey, TenantId};
use retain_store::api::{RetainError, RetainFuture};
use std::sync::Arc;

impl Node {
    /// Clears or hides this node's records of a deleted tenant, so that a later one with its name can't see them. Call
    /// it once the new generation is in force, so that the old clients add nothing.
    pub fn forget_deleted(&self, tenant: &TenantId) {
        self.events.forget(tenant);
        self.trace.forget(tenant);
        self.queues.forget(tenant);
        if let Some(tenant) = self.tenants.known(tenant) {
            tenant.forget_usage();
            tenant.forget_refusals();
        }
    }

    /// Returns a connected client, unless it belongs to a deleted tenant and waits for its disconnection.
    pub fn connected_client(&self, id: &ClientKey) -> Option<Arc<Connected>> {
        self.directory.find(id).filter(|client| client.tenant_generation == self.tenants.generation(&id.tenant))
    }

    /// Iterates over the [connected clients](Self::connected_client) of a tenant that follow the client id `after`.
    pub fn connected_clients(
        &self,
        tenant: TenantId,
        after: Option<ClientId>,
    ) -> impl Iterator<Item = (ClientId, Arc<Connected>)> {
        let generation = self.tenants.generation(&tenant);
        self.directory.iter(tenant, after).filter(move |(_, client)| client.tenant_generation == generation)
    }

    /// Returns whether this node's records about a tenant are those of `generation`.
    pub fn is_in_generation(&self, tenant: &TenantId, generation: u32) -> bool {
        // This waits for a deletion that is being applied, whose records may not be cleared yet.
        self.refresh_access_if_behind();
        self.tenants.generation(tenant) == generation
    }

    /// Returns whether the routes that were read before this call lead to the tenant of `generation`.
    /// The replica has each deletion that preceded these routes, but it may not be in force yet.
    pub(crate) fn routes_belong_to(&self, tenant: &TenantId, generation: u32) -> bool {
        // The default tenant can't be deleted.
        let is_known = self.refresh_access_if_behind() || *tenant == self.tenants.default.id;
        // The generation falls if a recovery that deleted the tenant is undone.
        is_known && self.tenants.generation(tenant) == generation
    }

    /// Returns whether both the route store and the retained message store are in `generation` on this node.
    pub(crate) fn is_only_generation(&self, tenant: &TenantId, generation: u32) -> bool {
        self.tenants.generation(tenant) == generation && self.retain.generation(tenant) == generation
    }

    /// Calls `propose`, which passes a message of `generation` to the retained message store, if that is the present
    /// one. The store labels the message with the latest generation that it knows. If that is another one, only the
    /// route store can tell whether a deletion has taken effect, or was interrupted or lost.
    pub(crate) async fn retain_in(
        &self,
        tenant: &TenantId,
        generation: u32,
        propose: impl FnOnce() -> RetainFuture,
    ) -> RetainFuture {
        let is_live = self.is_only_generation(tenant, generation)
            || self.confirm_routes().await.is_ok()
                && self.routes_belong_to(tenant, generation)
                && self.tenants.settings(tenant).enabled;
        if is_live {
            return propose();
        }
        Box::pin(std::future::ready(Err(RetainError::Unavailable { cause: Refused::TenantDeleted.to_string() })))
    }
}
