//! Combines the packet traces of all nodes. Each node has a position of its own, up to which its trace was read. The
//! position in the combined trace therefore consists of the positions of all nodes.

use crate::ask;
use crate::cluster::Cluster;
use crate::model::{Missing, Trace, TraceSearch};
use crate::{AskError, Problem};
use std::collections::BTreeMap;

/// Starts or continues a packet trace on all nodes, and returns the steps that the nodes have recorded since the
/// previous request.
pub(crate) async fn go_on(cluster: &dyn Cluster, search: TraceSearch) -> Result<Trace, Problem> {
    if search.client.is_none() && search.topic.is_none() {
        return Err(Problem::Wrong("set `client` to a client id, `topic` to a topic filter, or both".to_owned()));
    }
    let places: BTreeMap<String, String> = match &search.after {
        Some(after) => serde_json::from_str(after)
            .map_err(|_| Problem::Wrong("`after` must be the value of `next` in the previous response".to_owned()))?,
        None => BTreeMap::new(),
    };
    let mut joined = Trace::default();
    let mut next = places.clone();
    for node in cluster.nodes() {
        let question = ask::Trace(TraceSearch { after: places.get(&node.id).cloned(), ..search.clone() });
        match cluster.ask_one(&node, question).await {
            Ok(seen) => {
                joined.lost += seen.lost;
                joined
                    .steps
                    .extend(seen.steps.into_iter().map(|step| crate::model::Step { node: node.name.clone(), ..step }));
                next.insert(node.id, seen.next);
            }
            Err(AskError::Away(why) | AskError::Failed(why)) => {
                joined.missing.push(Missing { what: format!("node {}", node.name), why });
            }
            Err(refused) => return Err(refused.into()),
        }
    }
    joined.steps.sort_by_key(|step| step.at_millis);
    joined.next = serde_json::to_string(&next).unwrap_or_default();
    Ok(joined)
}
