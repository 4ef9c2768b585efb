//! HTTP routes for the bridges that the cluster runs to other brokers.

use super::openapi::{DELETE, Done, GET, NoQuery, PUT, Route};
use super::{Management, Role};
use crate::clients::end_sessions;
use crate::cluster::{Answers, ask_all};
use crate::model::{Bridge, BridgeEdit, Changed};
use crate::words::list;
use crate::{Problem, ask};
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
                let mut same = management.bridges().await.into_iter().filter(|it| it.name == name);
                let orphan = same.next().filter(Bridge::is_orphan);
                if orphan.is_some() && same.next().is_some() {
                    return Err(Problem::Conflict(format!(
                        "several tenants have a queue of a bridge {name:?}; `hermod bridges` shows how to delete each"
                    )));
                }
                let is_orphan = orphan.is_some();
                let mut removed = match orphan {
                    Some(orphan) => {
                        // No commit checks the token, because only a session is deleted.
                        management.cluster.confirm_token(&caller).await?;
                        Changed::new(session_of(orphan), None)
                    }
                    None => management.commit(&caller, ask::RemoveBridge { name: name.clone() }).await?,
                };
                if !is_orphan {
                    audit!(management.gate, &caller, {}, "removed the bridge {name:?}");
                }
                // A pending removal may be discarded, and the bridge then needs its queue.
                if let Some(pending) = &mut removed.warning {
                    pending.push_str(". The queue of the bridge is kept; repeat this when `hermod bridges` lists it");
                    return Ok(Done::one(removed));
                }
                let (tenant, client) = removed.answer.clone();
                let question = ask::EndSessions { client_ids: vec![client] };
                let (_, kept) = end_sessions(&*management.of_tenant(tenant, false).cluster, &question).await;
                if is_orphan && kept.is_none() {
                    audit!(management.gate, &caller, {}, "removed the bridge {name:?}");
                }
                if let Some(why) = kept {
                    return Err(Problem::Unavailable(format!(
                        "the bridge is removed, but its queue may remain: {why}; if `hermod bridges` lists it later, \
                         repeat this"
                    )));
                }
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
        let Answers { all: answers, missing } = ask_all(&*self.cluster, &ask::Bridges).await;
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
        if !missing.is_empty() {
            let silent = list(&missing.into_iter().map(|it| it.what).collect::<Vec<_>>());
            for bridge in all.iter_mut().filter(|it| it.node.is_none() && !it.is_orphan()) {
                let otherwise = bridge.state();
                bridge.fault = Some(format!("{silent} did not respond, and may run it; if not: {otherwise}"));
            }
        }
        // A name stands for the bridge, and not for a queue that is left in another tenant.
        all.sort_by_key(|bridge| (bridge.name.clone(), bridge.is_orphan()));
        for same in all.chunk_by_mut(|one, other| one.name == other.name).filter(|same| same.len() > 1) {
            for orphan in same.iter_mut().filter(|it| it.is_orphan()) {
                let (tenant, client) = session_of(orphan.clone());
                orphan.fault = Some(format!(
                    "no longer configured, but its queue still grows; delete it with \
                     `hermod client '{client}' --tenant {tenant} --end-session`"
                ));
            }
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{AskError, Cluster, NodeName, Question};
    use async_trait::async_trait;
    use serde_json::{Value, json};
    use std::sync::Arc;
    use telemetry::Caller;

    /// Cluster of these nodes, of which only the node `one` responds.
    struct Nodes(&'static [&'static str]);

    #[async_trait]
    impl Cluster for Nodes {
        fn nodes(&self) -> Vec<NodeName> {
            self.0.iter().map(|&name| NodeName { id: name.into(), name: name.into(), address: name.into() }).collect()
        }

        async fn ask(&self, node: &NodeName, _: Question) -> Result<Value, AskError> {
            if node.name != "one" {
                return Err(AskError::Away("the connection is closed".into()));
            }
            Ok(json!([
                { "name": "a", "remote": ["mqtt://center"], "node": "one" },
                { "name": "b", "remote": ["mqtt://center"], "fault": "no node runs it" },
                { "name": "c", "fault": "no longer configured" },
            ]))
        }

        async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
            Ok(())
        }
    }

    async fn states(nodes: &'static [&'static str]) -> Vec<String> {
        let management = Management::new(Arc::new(Nodes(nodes)), Arc::default());
        management.bridges().await.iter().map(Bridge::state).collect()
    }

    #[tokio::test]
    async fn a_bridge_that_may_run_on_a_silent_node_names_that_node() {
        assert_eq!(states(&["one"]).await, ["connected", "no node runs it", "no longer configured"]);
        let unknown = "node two did not respond, and may run it; if not: no node runs it";
        assert_eq!(states(&["one", "two"]).await, ["connected", unknown, "no longer configured"]);
    }
}
