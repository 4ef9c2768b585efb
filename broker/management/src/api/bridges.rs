//! HTTP routes for the bridges that the cluster runs to other brokers.

use super::openapi::{DELETE, Done, GET, NoQuery, PUT, Route};
use super::{Management, Role};
use crate::ask;
use crate::cluster::ask_all;
use crate::model::{Bridge, BridgeEdit, Changed};
use base_types::{ClientId, TenantId};
use schemars::JsonSchema;
use serde::Deserialize;
use telemetry::audit;

pub(super) fn routes() -> [Route; 3] {
    use Role::{Administer, View};
    [
        Route::new(GET, "/bridges", View, "Lists the bridges with their states and queues")
            .read(async |management, _: NoQuery| Ok(management.bridges().await)),
        Route::new(PUT, "/bridges", Administer, "Adds or changes a bridge")
            .take(async |management, caller, edit: BridgeEdit| {
                let name = edit.name.clone();
                // Several tenants can have an orphan with this name, so the longest queue counts.
                let same = management.bridges().await.into_iter().filter(|it| it.name == name);
                let old = same.max_by_key(|it| (!it.is_orphan(), it.bytes));
                let (waiting, bytes) = old.and_then(|old| old.waiting().zip(Some(old.bytes))).unzip();
                let changed = management.commit(&caller, ask::SetBridge { edit, waiting, bytes }).await?;
                audit!(management.gate, &caller, {}, "set the bridge {name:?}");
                Ok(Done::one(changed))
            })
            .commits(),
        Route::new(DELETE, "/bridges/{name}", Administer, "Removes a bridge with its waiting messages")
            .act(async |management, caller, OneBridge { name }| {
                let orphan = management.bridges().await.into_iter().find(|it| it.name == name && it.is_orphan());
                let removed = match orphan {
                    Some(orphan) => Changed::new(session_of(orphan), None),
                    None => management.commit(&caller, ask::RemoveBridge { name: name.clone() }).await?,
                };
                let (tenant, client) = removed.answer.clone();
                // If its leader is missing, the session is listed as an orphan later.
                ask_all(&*management.of_tenant(tenant, false).cluster, &ask::EndSessions { client_ids: vec![client] })
                    .await;
                audit!(management.gate, &caller, {}, "removed the bridge {name:?}");
                Ok(Done::one(removed))
            })
            .commits(),
    ]
}

/// Returns the tenant and the client id of a bridge's session.
fn session_of(Bridge { name, tenant, .. }: Bridge) -> (String, String) {
    (tenant.unwrap_or_else(|| TenantId::default().as_str().to_owned()), format!("{}{name}", ClientId::BRIDGE))
}

/// Bridge to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneBridge {
    /// Name of the bridge.
    name: String,
}

impl Management {
    /// Returns each bridge as the node that runs it describes it, in the order of their names.
    pub(crate) async fn bridges(&self) -> Vec<Bridge> {
        let answers = ask_all(&*self.cluster, &ask::Bridges).await.all;
        let mut all: Vec<Bridge> = answers.into_iter().flat_map(|(_, bridges)| bridges).collect();
        all.sort_by_key(|bridge| {
            (bridge.name.clone(), bridge.tenant.clone(), bridge.node.is_none(), bridge.is_orphan())
        });
        all.dedup_by(|later, first| {
            let is_same = (&later.name, &later.tenant) == (&first.name, &first.tenant);
            if is_same && first.keys.is_none() {
                (first.keys, first.has_password, first.is_in_file) =
                    (later.keys.take(), later.has_password, later.is_in_file);
            }
            is_same
        });
        all
    }
}
