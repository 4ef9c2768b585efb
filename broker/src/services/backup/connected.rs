//! Finds the clients whose wills in a backup or an archive are outdated, because they have connected again (P11). The
//! session store can't tell: it has no record of a clean session without a will.

use super::Backups;
use crate::services::peers;
use base_types::{ClientId, ClientKey, TenantId};
use bytestring::ByteString;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use hermod_data_path::delivery::node::Node;
use management::{Ask, Question, ask};
use mqtt_auth::UserName;
use std::collections::HashMap;

/// Maximum number of tenants about which the other nodes are asked at the same time.
const TENANTS_AT_ONCE: usize = 64;

/// Connected clients, each with the name under which its sessions are stored.
pub(crate) struct Connected<'a> {
    node: &'a Node,
    users: HashMap<ClientKey, ByteString>,
}

impl Connected<'_> {
    /// Returns whether a client is connected as the user who owns its will, under any of that user's names.
    pub(crate) fn has(&self, client: &ClientKey, owner: &str) -> bool {
        self.users.get(client).is_some_and(|connected| self.node.is_same_user(&client.tenant, connected, owner))
    }
}

impl Backups {
    /// Returns those of `clients` that are connected to any node. The clients of a node that does not answer count as
    /// absent, so their wills are kept.
    pub(crate) async fn connected(&self, clients: Vec<ClientKey>) -> Connected<'_> {
        let (mut users, mut elsewhere) = (Vec::new(), HashMap::<TenantId, Vec<String>>::new());
        for id in clients {
            match self.node.directory.find(&id) {
                Some(client) => users.push((id, UserName::new(&client.user))),
                None => elsewhere.entry(id.tenant).or_default().push(id.client.as_str().to_owned()),
            }
        }
        let asked = stream::iter(elsewhere).map(|(tenant, client_ids)| self.users_at_peers(tenant, client_ids));
        users.extend(asked.buffer_unordered(TENANTS_AT_ONCE).concat().await);
        let owner = |(id, user): (ClientKey, Option<UserName>)| {
            let owner = self.node.owners.owner(&id.tenant, user.as_ref());
            (id, owner)
        };
        Connected { node: &self.node, users: users.into_iter().map(owner).collect() }
    }

    /// Returns the clients with these ids that are connected to other nodes, each with its user.
    async fn users_at_peers(&self, tenant: TenantId, client_ids: Vec<String>) -> Vec<(ClientKey, Option<UserName>)> {
        let Some(membership) = &self.membership else { return Vec::new() };
        let members = membership.cluster.members().borrow().clone();
        let question = Box::new(ask::Clients { client_ids }.into());
        let generation = Some(self.node.tenants.generation(&tenant));
        let question = Question::OfTenant { tenant: tenant.as_str().to_owned(), generation, question };
        let answers = join_all(members.live_peers().map(|it| peers::call(&*membership.rpc, it.run.node, &question)));
        let clients = answers.await.into_iter().filter_map(|answer| answer.and_then(ask::Clients::decode).ok());
        clients
            .flatten()
            .filter(|client| client.connection.is_some())
            .filter_map(|client| {
                let id = ClientKey { tenant: tenant.clone(), client: ClientId::new(client.client_id).ok()? };
                Some((id, client.user.as_deref().and_then(UserName::new)))
            })
            .collect()
    }
}
