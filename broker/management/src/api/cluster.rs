//! HTTP routes for the nodes, stores, balancers, recoveries and archives of the cluster. They are older than `/api/v1`.
//! The routes for a single balancer have the parameters and answers of BifroMQ, another MQTT broker.

use super::openapi::{ANYBODY, GET, NoQuery, POST, PUT, Route};
use super::{Management, Parameters, Role};
use crate::Problem;
use crate::access::{Administrator, Viewer};
use crate::ask;
use crate::model::{
    AcknowledgedLoss, Alarm, Balancer, BalancerList, BalancerState, Balancers, ChangedBalancer, ClusterStatus,
    CreatedArchives, DeletedArchive, EvictedNode, ImportedMetadata, ImportedPart, Named, Recovered, Recoveries,
    StoreBalancers, StoreStatus, Stores,
};
use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use telemetry::audit;

pub(super) fn routes() -> [Route; 22] {
    use Role::Administer;
    let switch =
        |is_enabled| move |named| ask::ChangeBalancer { named, enabled: Some(is_enabled), options: Map::new() };
    let recover = "Recovers a range that has lost its majority: the most advanced replica becomes its only voter";
    let join = "Archives the data of this node's cluster, and lets the cluster join another one that it has found";
    [
        Route::new(GET, "/cluster", ANYBODY, "Shows the nodes, stores and problems of the cluster")
            .handler(status)
            .answers::<ClusterStatus>(),
        Route::new(POST, "/cluster/evict", Administer, "Declares that a node will not return")
            .change(ask::Evict, |it: &EvictedNode| format!("evicted node {}", it.name))
            .without_quorum(),
        Route::new(GET, "/stores", ANYBODY, "Shows the ranges of all stores, and their problems")
            .read(async |management, _: NoQuery| management.stores().await.map(|stores| Stores { stores })),
        Route::new(GET, "/store/ranges", ANYBODY, "Shows the ranges of a store, and their problems").read(store),
        Route::new(GET, "/store/landscape", ANYBODY, "Shows the replicas of a store that each node reports")
            .ask_with(ask::Landscape),
        Route::new(GET, "/store/balancers", ANYBODY, "Lists the balancers with their options and current state")
            .read(balancers),
        Route::new(GET, "/store/balancer", ANYBODY, "Shows whether a balancer is disabled, and its options")
            .read(state),
        Route::new(GET, "/store/balancer/log", ANYBODY, "Lists the last decisions on this node, the oldest first")
            .read(decisions),
        Route::new(PUT, "/store/balancer/enable", Administer, "Enables a balancer on all nodes")
            .change(switch(true), |it: &ChangedBalancer| format!("enabled {it}"))
            .without_quorum(),
        Route::new(PUT, "/store/balancer/disable", Administer, "Disables a balancer on all nodes")
            .change(switch(false), |it: &ChangedBalancer| format!("disabled {it}"))
            .without_quorum(),
        Route::new(GET, "/store/balancer/rules", ANYBODY, "Shows the options of a balancer").read(
            async |management, named| management.ask_here(ask::Balancer(named)).await.map(|balancer| balancer.options),
        ),
        Route::new(PUT, "/store/balancer/rules", Administer, "Changes options of a balancer on all nodes")
            .handler(set_rules)
            .query::<Named>()
            .body::<Map<String, Value>>()
            .answers::<ChangedBalancer>()
            .without_quorum(),
        Route::new(GET, "/recovery", ANYBODY, "Shows whether the ranges on this node have lost their majority")
            .ask_with(ask::Surveys),
        Route::new(POST, "/recovery/run", Administer, recover)
            .change(ask::Recover, |it: &Recovered| format!("recovered range {} of store {}", it.before, it.store))
            .without_quorum(),
        Route::new(GET, "/recovery/reports", ANYBODY, "Lists the recoveries that this node has carried out")
            .handler(recoveries)
            .answers::<Recoveries>(),
        Route::new(POST, "/recovery/acknowledge", Administer, "Ends the alarm that a recovery may have lost changes")
            .change(
                |_: NoQuery| ask::AcknowledgeLoss,
                |it: &AcknowledgedLoss| {
                    it.acknowledged.then(|| "acknowledged that a recovery may have lost changes".to_owned())
                },
            ),
        Route::new(GET, "/recovery/archives", ANYBODY, "Lists the archives of this node").ask(ask::Archives),
        Route::new(GET, "/recovery/archive", Administer, "Lists the messages in an archive")
            .ask_with(ask::ArchivedMessages),
        Route::new(POST, "/recovery/archive/create", Administer, join)
            .change(
                |_: NoQuery| ask::JoinOtherCluster,
                |it: &CreatedArchives| format!("archived {} to join another cluster", it.archives.join(", ")),
            )
            .without_quorum(),
        Route::new(POST, "/recovery/archive/import", Administer, "Adds a part of an archive to the data")
            .change(ask::ImportArchive, |it: &ImportedPart| {
                it.next.is_none().then(|| format!("imported archive {}", it.archive))
            }),
        Route::new(
            POST,
            "/recovery/archive/import-metadata",
            Administer,
            "Adds absent users and settings of an archive",
        )
        .change(ask::ImportMetadata, |it: &ImportedMetadata| {
            (!it.added.is_empty()).then(|| format!("imported from archive {}: {}", it.archive, it.added.join(", ")))
        }),
        Route::new(POST, "/recovery/archive/delete", Administer, "Deletes an archive")
            .change(ask::DeleteArchive, |it: &DeletedArchive| format!("deleted archive {}", it.deleted))
            .without_quorum(),
    ]
}

/// Returns the state of the cluster. Only a caller with the role `view` learns which clients and streams have a
/// problem.
async fn status(
    viewer: Result<Viewer, Problem>,
    State(management): State<Arc<Management>>,
) -> Result<Json<ClusterStatus>, Problem> {
    let mut status = management.ask_here(ask::Cluster).await?;
    if let Ok(Viewer(caller)) = viewer
        && status.problems.iter().any(Alarm::is_of_clients)
    {
        let alarms = management.ask_here(ask::Alarms).await?;
        if management.cluster.recheck_token(&caller).await.is_ok() {
            status.problems.retain(|alarm| !alarm.is_of_clients());
            status.problems.extend(alarms.into_iter().filter(Alarm::is_of_clients));
        }
    }
    Ok(Json(status))
}

async fn store(management: Arc<Management>, named: Named) -> Result<StoreStatus, Problem> {
    let found = management.stores().await?.into_iter().find(|store| named.selects(&store.name));
    let why = || format!("there is no store {:?}; `GET /stores` lists the stores", named.store_name);
    found.filter(|_| !named.store_name.is_empty()).ok_or_else(|| Problem::Absent(why()))
}

async fn balancers(management: Arc<Management>, named: Named) -> Result<BalancerList, Problem> {
    let mut stores: BTreeMap<String, Vec<Balancer>> = BTreeMap::new();
    for balancer in management.ask_here(ask::Balancers).await?.balancers {
        stores.entry(balancer.store.clone()).or_default().push(balancer);
    }
    stores.retain(|store, _| named.selects(store));
    Ok(BalancerList {
        stores: stores.into_iter().map(|(name, balancers)| StoreBalancers { name, balancers }).collect(),
    })
}

async fn decisions(management: Arc<Management>, named: Named) -> Result<Balancers, Problem> {
    let mut all: Balancers = management.ask_here(ask::Balancers).await?;
    all.balancers.retain(|balancer| named.selects(&balancer.store));
    all.decisions.retain(|decision| named.selects(&decision.store));
    all.decisions.sort_by_key(|decision| decision.at_millis);
    Ok(all)
}

/// Returns the state of one balancer on this node. As in BifroMQ, the answer has the form `{BALANCER: {NODE: STATE}}`,
/// with the name of the balancer as in the request.
async fn state(
    management: Arc<Management>,
    named: Named,
) -> Result<BTreeMap<String, BTreeMap<String, BalancerState>>, Problem> {
    let balancer: Balancer = management.ask_here(ask::Balancer(named.clone())).await?;
    let hlc = balancer.changed_at_millis.unwrap_or_default();
    let state = BalancerState { disable: !balancer.is_enabled, load_rules: balancer.options, hlc };
    let me = management.cluster.nodes().into_iter().next().map(|me| (me.id, state));
    Ok(BTreeMap::from([(named.balancer_factory_class, me.into_iter().collect())]))
}

/// Changes options of a balancer. The request body is a JSON object with the new values. The value null restores the
/// configured value of an option.
async fn set_rules(
    Administrator(caller): Administrator,
    State(management): State<Arc<Management>>,
    Parameters(named): Parameters<Named>,
    body: Bytes,
) -> Result<Json<ChangedBalancer>, Problem> {
    let options: Map<String, Value> = serde_json::from_slice(&body)
        .map_err(|error| Problem::Wrong(format!("the body is no JSON object: {error}")))?;
    let question = ask::ChangeBalancer { named, enabled: None, options: options.clone() };
    let changed: ChangedBalancer = management.ask_here(question).await?;
    audit!(management.gate, &caller, { ?options, }, "changed options of {changed}");
    Ok(Json(changed))
}

/// Returns the reports of all recoveries on this node. Everybody may read them, but only callers with the role `view`
/// see the client ids in them.
async fn recoveries(
    viewer: Result<Viewer, Problem>,
    headers: HeaderMap,
    State(management): State<Arc<Management>>,
) -> Result<Json<Recoveries>, Problem> {
    let mut all: Recoveries = management.ask_here(ask::Recoveries).await?;
    match viewer {
        Err(denied) if headers.contains_key(AUTHORIZATION) => return Err(denied),
        Err(_) => all.recoveries.iter_mut().for_each(Recovered::hide_sessions),
        Ok(Viewer(caller)) => management.cluster.recheck_token(&caller).await?,
    }
    Ok(Json(all))
}

impl Management {
    async fn stores(&self) -> Result<Vec<StoreStatus>, Problem> {
        Ok(self.ask_here(ask::Cluster).await?.stores)
    }
}
