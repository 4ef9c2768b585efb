//! Records which data the deletion of a tenant has removed, so that no recovery of another store brings it back.

use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::revived::DeletedBelow;
use metadata_store::{Draft, Key, Scope, Table, View};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::Arc;

/// Name of a tenant's row in [`Table::Deletions`] whose value is a [`Record`].
const NAME: &str = "data";

/// Facts that tell the data of a deleted tenant from that of a later one with its name.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    sessions: DeletedBelow,
    /// Generation of the later tenant's retained messages and streams. It stays 0 during an upgrade from 0.3.0.
    generation: u32,
}

/// Returns whether a row has numbers that mean nothing to another cluster.
pub(crate) fn is_record(key: &Key) -> bool {
    key.table == Table::Deletions && key.name == NAME
}

fn read(value: &str) -> Record {
    serde_json::from_str(value).unwrap_or_default()
}

/// Records that a tenant has no session below these numbers, and no other data before this generation. The numbers of
/// its earlier deletions stay true.
pub(crate) fn record(draft: &mut Draft<'_>, tenant: &TenantId, below: &DeletedBelow, generation: u32) {
    let key = Key::new(Table::Deletions, tenant, NAME);
    let mut all = draft.get(&key).map(|row| read(&row.value)).unwrap_or_default();
    for (range, number) in below {
        let known = all.sessions.entry(*range).or_default();
        *known = (*known).max(*number);
    }
    all.generation = all.generation.max(generation);
    draft.put(key, serde_json::to_string(&all).unwrap_or_default(), None);
}

/// Puts the records of all tenants into force.
fn apply(node: &Node, records: impl Iterator<Item = (TenantId, String)>) {
    let (mut sessions, mut generations) = (HashMap::new(), HashMap::new());
    for (tenant, value) in records {
        let record = read(&value);
        generations.extend((record.generation > 0).then(|| (tenant.clone(), record.generation)));
        sessions.insert(tenant, record.sessions);
    }
    let generations = Arc::new(generations);
    node.retain.set_generations(Arc::clone(&generations));
    node.inbox.streams().set_generations(generations);
    node.tenants.deleted.store(Arc::new(sessions));
}

/// Keeps the records in force on this node. Call it before the settings are watched, which enable a tenant again.
pub(super) fn serve(view: &Arc<View>, node: &Arc<Node>) {
    let (weak_view, weak_node) = (Arc::downgrade(view), Arc::downgrade(node));
    view.watch(Table::Deletions, move |changes| {
        if changes.iter().any(|change| is_record(&change.key))
            && let Some((view, node)) = weak_view.upgrade().zip(weak_node.upgrade())
        {
            let rows = view.cached(&Scope::Table(Table::Deletions)).into_iter();
            apply(&node, rows.filter(|(key, _)| is_record(key)).map(|(key, row)| (key.tenant, row.value)));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::streams::StreamService;
    use base_types::{QoS, TopicFilter};
    use hermod_data_path::testing::{Cluster, clean, publish, until};
    use mqtt_codec::{Publish, Version};
    use stream_api::Wanted;

    /// Returns a node on which the default tenant has a retained message and the stream `orders`.
    async fn with_data() -> Cluster {
        let cluster = Cluster::start(1).await;
        let wanted = Wanted { topics: vec!["#".to_owned()], ..Wanted::default() };
        let streams = StreamService::new(&cluster.members[0].node, None);
        streams.create(&TenantId::default(), "orders", &wanted).await.unwrap();
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(Publish { retain: true, ..publish("a", "old", QoS::AtLeastOnce, 1) }).await;
        cluster
    }

    /// Returns the number of retained messages and of streams that the default tenant can read.
    async fn readable(node: &Node) -> (usize, usize) {
        let retained = node.retain.matches(&TenantId::default(), &TopicFilter::new("#").unwrap(), None, 9).unwrap();
        (retained.len(), node.inbox.streams().definitions(None).await.unwrap().len())
    }

    fn apply_one(node: &Node, value: &str) {
        apply(node, [(TenantId::default(), value.to_owned())].into_iter());
    }

    #[tokio::test]
    async fn a_record_hides_the_data_of_earlier_generations() {
        let cluster = with_data().await;
        let node = &cluster.members[0].node;
        apply_one(node, r#"{"sessions":{"0":1},"generation":0}"#);
        assert_eq!(readable(node).await, (1, 1));
        apply_one(node, r#"{"sessions":{"0":1},"generation":1}"#);
        assert_eq!(readable(node).await, (0, 0));
        until("the retained message is removed", || node.retain.topic_count() == 0).await;
    }
}
