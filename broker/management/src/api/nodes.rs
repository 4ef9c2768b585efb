//! HTTP routes for nodes and the cluster: statistics, events, traces, alarms, configuration, logs and maintenance.

use super::openapi::{DELETE, Done, GET, NoQuery, POST, PUT, Route};
use super::{Management, Role};
use crate::Ask;
use crate::ask;
use crate::model::{Balancers, ClientsToMove, HistorySearch, Moment, NodeFigures, NodeList, Span};
use crate::{NodeName, Problem, events, incidents, trace};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 18] {
    use Role::{Operate, View};
    let of_nodes = "Shows statistics of each node, such as its number of clients, now and over the last hour";
    let end_drain = "Ends the maintenance of a node, so that it gets leaders and clients again";
    let rebalance = "Moves clients step by step from the nodes with most clients to the others";
    [
        Route::new(GET, "/nodes", View, of_nodes).read(async |management, _: NoQuery| Ok(management.nodes().await)),
        Route::new(GET, "/history", View, "Shows statistics of the whole cluster for an hour, a day or a week")
            .ask_with(ask::History),
        Route::new(GET, "/cluster", View, "Shows nodes, Raft groups, and how many more nodes may fail")
            .ask(ask::Health),
        Route::new(GET, "/balancers", View, "Shows the balancers and their last decisions")
            .read(async |management, _: NoQuery| Ok(management.balancers().await)),
        Route::new(GET, "/events", View, "Lists events, the newest first")
            .read(async |management, search| events::list(&*management.cluster, search).await)
            .in_tenant(),
        Route::new(GET, "/incidents", View, "Shows problems of clients in the last hour, such as refused logins")
            .read(async |management, _: NoQuery| Ok(incidents::collect(&*management.cluster).await))
            .in_tenant(),
        Route::new(GET, "/traffic", View, "Lists the topics with the most messages in the last ten seconds")
            .read(async |management, _: NoQuery| Ok(crate::messages::traffic(&*management.cluster).await))
            .in_tenant(),
        Route::new(GET, "/trace", View, "Shows what happens to the packets of a client or a topic")
            .read(async |management, search| trace::go_on(&*management.cluster, search).await)
            .in_tenant(),
        Route::new(POST, "/nodes/{node}/drain", Operate, "Moves leaders and clients away from a node")
            .act(async |management, caller, node| management.set_drained(&caller, node, true).await)
            .without_quorum(),
        Route::new(DELETE, "/nodes/{node}/drain", Operate, end_drain)
            .act(async |management, caller, node| management.set_drained(&caller, node, false).await)
            .without_quorum(),
        Route::new(POST, "/rebalance", Operate, rebalance)
            .act(async |management, caller, _: NoQuery| management.rebalance(&caller, true).await)
            .without_quorum(),
        Route::new(DELETE, "/rebalance", Operate, "Stops the move of clients to other nodes")
            .act(async |management, caller, _: NoQuery| management.rebalance(&caller, false).await)
            .without_quorum(),
        Route::new(GET, "/alarms", View, "Lists the current problems that need an operator").ask(ask::Alarms),
        Route::new(GET, "/configuration", View, "Shows the configuration of this node").ask(ask::Configuration),
        Route::new(GET, "/nodes/{node}/setup", View, "Shows the listeners and the configuration of a node").read(
            async |management, OneNode { node }| {
                Ok(management.cluster.ask_one(&management.node(&node)?, ask::Setup).await?)
            },
        ),
        Route::new(GET, "/log", View, "Shows the last log messages of this node").ask(ask::Log),
        Route::new(GET, "/log-level", View, "Shows the log filter of this node").read(
            async |management, _: NoQuery| {
                let filter = management.ask_here(ask::LogLevel { filter: None }).await?;
                Ok(LogLevel { filter })
            },
        ),
        Route::new(PUT, "/log-level", Operate, "Changes the log filter on all nodes")
            .take(set_log_level)
            .without_quorum(),
    ]
}

/// Node to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneNode {
    /// Address of the node, or the beginning of its id.
    node: String,
}

/// Log filter of a node.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct LogLevel {
    /// Log level, optionally with other levels for some modules: `info,hermod::shard=debug`.
    filter: String,
}

impl Management {
    /// Returns the balancers, which decide which nodes hold and lead the replicas of the stores. Also returns the
    /// latest decisions from all nodes, the newest first.
    pub(crate) async fn balancers(&self) -> Balancers {
        let answers = crate::cluster::ask_all(&*self.cluster, &ask::Balancers).await;
        let mut all = Balancers::default();
        for (_, found) in answers.all {
            if all.balancers.is_empty() {
                all.balancers = found.balancers;
            }
            all.decisions.extend(found.decisions);
        }
        all.decisions.sort_by_key(|decision| std::cmp::Reverse(decision.at_millis));
        all
    }

    /// Returns the one node that an operator means.
    fn node(&self, node: &str) -> Result<NodeName, Problem> {
        let mut matching = self.cluster.nodes().into_iter().filter(|known| known.is(node));
        let found = matching.next().ok_or_else(|| Problem::Absent(format!("there is no node {node:?}")))?;
        if let Some(other) = matching.next() {
            let both = format!("{} and {}", found.name, other.name);
            return Err(Problem::Wrong(format!("{node:?} means more than one node: {both}; give the id or the port")));
        }
        Ok(found)
    }

    /// Starts or ends the maintenance of a node. When the maintenance starts, the node hands its Raft leaderships over
    /// to other nodes and disconnects its clients, which then connect to other nodes.
    async fn set_drained(&self, caller: &Caller, OneNode { node }: OneNode, is_drained: bool) -> Result<Done, Problem> {
        let found = self.node(&node)?;
        let asked = self.cluster.ask_one(&found, ask::Drain { is_drained }).await;
        asked.map_err(|error| match Problem::from(error) {
            Problem::Wrong(why) => Problem::Conflict(why),
            other => other,
        })?;
        let what = if is_drained { "started" } else { "ended" };
        let node = found.name;
        audit!(self.gate, caller, { node, }, "{what} the maintenance of node {node}");
        Ok(Done { count: 1 })
    }

    /// Starts or stops the move of clients from the nodes with most clients to the others.
    async fn rebalance(&self, caller: &Caller, goes_on: bool) -> Result<ClientsToMove, Problem> {
        let answers = crate::cluster::ask_all(&*self.cluster, &ask::Rebalance { goes_on }).await;
        if let (true, Some(missing)) = (answers.all.is_empty(), answers.missing.first()) {
            return Err(Problem::Conflict(missing.why.clone()));
        }
        let to_move = answers.all.into_iter().map(|(_, clients)| clients).sum();
        let what = if goes_on { "started" } else { "stopped" };
        audit!(self.gate, caller, { to_move, }, "{what} the move of {to_move} clients to nodes with fewer clients");
        Ok(ClientsToMove { to_move, missing: answers.missing })
    }

    /// Returns the statistics of the whole cluster for a time span.
    pub(crate) async fn history(&self, span: Span) -> Result<Vec<Moment>, Problem> {
        self.ask_here(ask::History(HistorySearch { span })).await.map(|page| page.moments)
    }

    /// Returns the current statistics of all nodes, and their history of the last hour.
    pub(crate) async fn nodes(&self) -> NodeList {
        self.figures(ask::Figures).await
    }

    /// Returns the current statistics of all nodes, without their history.
    pub(crate) async fn nodes_now(&self) -> NodeList {
        self.figures(ask::CurrentFigures).await
    }

    async fn figures(&self, question: impl Ask<Answer = NodeFigures>) -> NodeList {
        let answers = crate::cluster::ask_all(&*self.cluster, &question).await;
        // A node of release 0.1.0 does not tell its id and its name.
        let named = |(NodeName { id, name, .. }, figures): (NodeName, NodeFigures)| match figures.id.is_empty() {
            true => NodeFigures { id, name, ..figures },
            false => figures,
        };
        NodeList { nodes: answers.all.into_iter().map(named).collect(), missing: answers.missing }
    }
}

async fn set_log_level(
    management: Arc<Management>,
    caller: Caller,
    LogLevel { filter }: LogLevel,
) -> Result<LogLevel, Problem> {
    let question = ask::LogLevel { filter: Some(filter.clone()) };
    // This node gets the new log filter first, because it refuses an invalid one before any other node changes.
    let filter: String = management.ask_here(question.clone()).await?;
    let others = crate::cluster::ask_all(&*management.cluster, &question).await;
    audit!(management.gate, &caller, { filter, }, "changed the log filter to {filter:?}");
    match others.missing.first() {
        None => Ok(LogLevel { filter }),
        Some(missing) => {
            Err(Problem::Unavailable(format!("{} still uses the old log filter: {}", missing.what, missing.why)))
        }
    }
}
