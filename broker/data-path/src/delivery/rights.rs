//! Permissions of clients that may be disconnected. The owner of their stored session or will tells who they are.

use crate::delivery::node::Node;
use base_types::{ClientId, ClientKey, Message, TenantId, TopicName};
use bytestring::ByteString;
use mqtt_auth::{Permissions, Principal};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};

/// Maximum number of clients in [`StoredRights`]. If there are more, the permissions of all are forgotten.
const CLIENTS_MAX: usize = 64 * 1024;

/// Permissions of the persistent sessions that are members of shared subscriptions. Each message needs them, and it
/// takes long to find the access rules for a client.
#[derive(Debug, Default)]
pub(crate) struct StoredRights(RwLock<Known>);

#[derive(Debug, Default)]
struct Known {
    /// Value of [`mqtt_auth::Access::generation_of_all`] for these permissions.
    generation: u64,
    clients: HashMap<ClientKey, (ByteString, Vec<Permissions>)>,
}

impl Node {
    /// Returns whether a client may publish its will now. Its permissions may have changed since its CONNECT. If they
    /// came from a token, which is no longer known, the last check by its connection stays valid.
    pub(crate) fn may_publish_will(&self, client: &ClientKey, owner: &ByteString, will: &Message) -> bool {
        let allows = |rights: &Permissions| rights.may_publish(&will.topic, will.qos, will.retain);
        !self.is_banned(client, owner) && self.stored_rights(client, owner).iter().any(allows)
    }

    /// Returns whether the client or the user of a persistent session is banned.
    pub(crate) fn is_session_banned(&self, tenant: &TenantId, client: &ClientId) -> bool {
        if self.bans.is_empty() {
            return false;
        }
        let id = ClientKey { tenant: tenant.clone(), client: client.clone() };
        self.inbox.owner(&id).is_some_and(|owner| self.is_banned(&id, &owner))
    }

    /// Returns whether a client with a persistent session may receive messages of a topic. A ban only delays them.
    pub(crate) fn may_receive(&self, tenant: &TenantId, client: &ClientId, topic: &TopicName) -> bool {
        let id = ClientKey { tenant: tenant.clone(), client: client.clone() };
        // A session that this node does not know yet has just been created.
        let Some(owner) = self.inbox.owner(&id) else { return true };
        let allows = |rights: &[Permissions]| rights.iter().any(|rights| rights.may_receive(topic));
        let generation = self.access.generation_of_all();
        {
            let known = self.rights.0.read();
            if known.generation == generation
                && let Some((of, rights)) = known.clients.get(&id)
                && *of == owner
            {
                return allows(rights);
            }
        }
        let rights = self.stored_rights(&id, &owner);
        let is_allowed = allows(&rights);
        let mut known = self.rights.0.write();
        if known.generation != generation || known.clients.len() >= CLIENTS_MAX {
            *known = Known { generation, clients: HashMap::new() };
        }
        known.clients.insert(id, (owner, rights));
        is_allowed
    }

    /// Returns the permissions of a client whose session or will belongs to `owner`. After renamings, the user can have
    /// several names, each with permissions of its own, and so have several listeners. The client may do what any of
    /// them allows.
    fn stored_rights(&self, client: &ClientKey, owner: &ByteString) -> Vec<Permissions> {
        let (tenant, id) = (&client.tenant, &client.client);
        let principal = |user| Principal { tenant: tenant.clone(), user, client: id.clone(), accepted: None };
        let rights = self.owners.names(owner).into_iter().flat_map(|user| self.access.of_stored(&principal(user)));
        rights.filter(Permissions::may_connect).collect()
    }

    /// Returns whether an operator has banned a client, or the user to whom its session belongs.
    fn is_banned(&self, client: &ClientKey, owner: &ByteString) -> bool {
        if self.bans.is_empty() {
            return false;
        }
        let names = self.owners.names(owner);
        let users: Vec<&str> = names.iter().map(|name| name.as_deref().unwrap_or_default()).collect();
        // The address of the client is unknown.
        let address = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        self.bans.find(&client.tenant, client.client.as_str(), &users, address, self.calendar.wall()).is_some()
    }
}
