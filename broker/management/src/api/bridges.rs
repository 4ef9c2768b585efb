//! HTTP routes for the bridges that the cluster runs to other brokers.

use super::openapi::{DELETE, Done, GET, NoQuery, PUT, Route};
use super::{Management, Role};
use crate::ask;
use crate::cluster::ask_all;
use crate::model::{Bridge, BridgeEdit};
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
                let old = management.bridges().await.into_iter().find(|bridge| bridge.name == name);
                let waiting = old.and_then(|old| old.waiting());
                let changed = management.commit(&caller, ask::SetBridge { edit, waiting }).await?;
                audit!(management.gate, &caller, {}, "set the bridge {name:?}");
                Ok(Done::one(changed))
            })
            .commits(),
        Route::new(DELETE, "/bridges/{name}", Administer, "Removes a bridge with its waiting messages")
            .act(async |management, caller, OneBridge { name }| {
                let removed = management.commit(&caller, ask::RemoveBridge { name: name.clone() }).await?;
                let (tenant, client) = removed.answer.clone();
                // If its leader is missing, the session expires later.
                ask_all(&*management.of_tenant(tenant, false).cluster, &ask::EndSessions { client_ids: vec![client] })
                    .await;
                audit!(management.gate, &caller, {}, "removed the bridge {name:?}");
                Ok(Done::one(removed))
            })
            .commits(),
    ]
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
        all.sort_by_key(|bridge| (bridge.name.clone(), bridge.node.is_none()));
        all.dedup_by(|later, first| {
            if later.name == first.name && first.keys.is_none() {
                (first.keys, first.has_password, first.is_in_file) =
                    (later.keys.take(), later.has_password, later.is_in_file);
            }
            later.name == first.name
        });
        all
    }
}
