//! Records which data the deletion of a tenant has removed, so that no recovery of another store brings it back.

use super::errors::refused;
use crate::metadata::deletion_record::{is_record, record_key};
use base_kv_api::RangeId;
use base_types::{ClientKey, TenantId};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::revived::{DeletedBelow, is_brought_back, was_assigned};
use inbox_store::Division;
use management::words::shell;
use management::{AskError, Question};
use metadata_store::{Draft, Key, Row, Scope, Table, View};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use stream_api::Stream;
use tracing::{error, warn};

/// Facts that tell the data of a deleted tenant from that of a later one with its name.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Record {
    sessions: DeletedBelow,
    /// Generation of the later tenant's retained messages and streams. It stays 0 during an upgrade from 0.3.0.
    generation: u32,
    /// Count of each range at the latest deletion.
    #[serde(default)]
    counts: BTreeMap<u64, Count>,
}

/// Session number below which a tenant had no session left, and the Raft group that had counted so far. The numbers
/// ascend only within a Raft group.
#[derive(Debug, Serialize, Deserialize)]
struct Count {
    lineage: u64,
    epoch: u64,
    below: u64,
}

impl Record {
    /// Adds a deletion. The numbers of the earlier ones stay true.
    pub(super) fn add(&mut self, (groups, below): (&[RangeId], &DeletedBelow), generation: u32) {
        for (range, number) in below {
            let known = self.sessions.entry(*range).or_default();
            *known = (*known).max(*number);
        }
        for &RangeId { id, lineage, epoch } in groups {
            self.counts.extend(below.get(&id).map(|&below| (id, Count { lineage, epoch, below })));
        }
        self.generation = self.generation.max(generation);
    }

    /// Returns whether a recovery has brought back the session with this number in the Raft group `group`.
    pub(super) fn is_revived(&self, client: &ClientKey, number: u64, group: RangeId) -> bool {
        group.rolled_back_at().is_some_and(|at| is_brought_back(&self.sessions, client, number, at))
    }

    /// Returns whether the session with this number began before the deletion.
    pub(super) fn follows(&self, client: &ClientKey, number: u64) -> bool {
        was_assigned(&self.sessions, client, number)
    }

    /// Returns whether a stream with this tenant's name is from before the deletion.
    pub(super) fn has_ended(&self, stream: &Stream) -> bool {
        stream.generation() < self.generation
    }

    /// Returns whether a replica of `group` can have the session with this number only because it missed the deletion.
    pub(super) fn is_stale(&self, client: &ClientKey, number: u64, group: RangeId) -> bool {
        let count = |range: u64| self.counts.get(&range).filter(|count| number < count.below);
        // The eight ranges continue the numbers of the single one, unless a recovery has set its count back since.
        let has_missed_move = Division::of(group.id) == Some(Division::Whole)
            && group.rolled_back_at().is_none()
            && count(Division::Spread.range_of(client.client.as_str())).is_some();
        has_missed_move || count(group.id).is_some_and(|it| it.lineage == group.lineage && group.epoch <= it.epoch)
    }
}

/// Returns the records among `rows`, without the damaged ones.
pub(super) fn records(rows: &[(Key, Row)]) -> HashMap<TenantId, Record> {
    let rows = rows.iter().filter(|(key, _)| is_record(key));
    rows.filter_map(|(key, row)| Some((key.tenant.clone(), serde_json::from_str(&row.value).ok()?))).collect()
}

/// Refuses a request for a tenant whose record is damaged, because its data may be that of the deleted one (P8).
pub(crate) fn refuse_if_damaged(node: &Node, tenant: &TenantId) -> Result<(), AskError> {
    if !node.tenants.has_damaged_deletion(tenant) {
        return Ok(());
    }
    let name = tenant.as_str();
    Err(AskError::conflict(format!("the deletion record of the tenant {name:?} is damaged; the log says what to do")))
}

/// Adds this node's generation of the tenant to a question for another node.
pub(crate) fn with_generation(node: &Node, mut question: Question) -> Question {
    if let Question::OfTenant { tenant, generation, .. } = &mut question {
        *generation = TenantId::new(tenant.clone()).ok().map(|tenant| node.tenants.generation(&tenant));
    }
    question
}

/// Returns the tenant that a question is about, and the question itself. Fails if the node that asks means another
/// tenant with this name, because one of the two nodes has missed a deletion (P13).
pub(crate) fn accept_question(node: &Node, question: Question) -> Result<(TenantId, Question), AskError> {
    let (tenant, generation, question) = match question {
        Question::OfTenant { tenant, generation, question } => {
            (TenantId::new(tenant).map_err(refused)?, generation, *question)
        }
        question => (TenantId::default(), None, question),
    };
    if generation.is_some_and(|generation| !node.is_in_generation(&tenant, generation)) {
        let name = tenant.as_str();
        return Err(AskError::Failed(format!(
            "the nodes don't agree yet on the latest deletion of the tenant {name:?}; try again"
        )));
    }
    refuse_if_damaged(node, &tenant)?;
    Ok((tenant, question))
}

/// Records that a tenant has no session below the numbers that these Raft groups have `counted`, and no other data
/// before this generation. Only this replaces a damaged record, because the tenant has no data left now.
pub(crate) fn record(draft: &mut Draft<'_>, tenant: &TenantId, counted: (&[RangeId], &DeletedBelow), generation: u32) {
    let key = record_key(tenant);
    let mut all = draft.get(&key).map_or_else(Record::default, |row| {
        serde_json::from_str(&row.value).unwrap_or_else(|_| {
            let (tenant, value) = (tenant.as_str(), &row.value);
            warn!(tenant, "deleting the tenant {tenant:?} replaces its damaged deletion record, which was {value:?}");
            Record::default()
        })
    });
    all.add(counted, generation);
    draft.put(key, serde_json::to_string(&all).unwrap_or_default(), None);
}

/// Puts the records of all tenants into force. A damaged one locks its tenant, and removes nothing.
fn apply(node: &Node, records: impl Iterator<Item = (TenantId, String)>) {
    let (mut sessions, mut generations, mut damaged) =
        (HashMap::new(), HashMap::<TenantId, u32>::new(), HashSet::new());
    for (tenant, value) in records {
        match serde_json::from_str::<Record>(&value) {
            Ok(record) => {
                generations.extend((record.generation > 0).then(|| (tenant.clone(), record.generation)));
                sessions.insert(tenant, record.sessions);
            }
            Err(error) => {
                let (name, quoted) = (tenant.as_str(), shell(tenant.as_str()));
                error!(
                    tenant = name,
                    "the deletion record of the tenant {name:?} is damaged ({error}), so this node refuses its clients \
                     and API requests, and keeps its data. If other nodes don't log this, replace this node. Otherwise \
                     back the tenant up, run `hermod tenant delete {quoted}`, and restore it. After a lossy recovery, \
                     check the restored data for that of the earlier tenant with this name"
                );
                damaged.insert(tenant);
            }
        }
    }
    // A tenant stays locked whenever its numbers are not in force.
    let is_any_damaged = !damaged.is_empty();
    let before = node.tenants.damaged_deletions.load_full();
    node.tenants.damaged_deletions.store(Arc::new(before.union(&damaged).cloned().collect()));
    // The clients of a tenant with a damaged record must not seem to belong to another one, or they lose their wills.
    let last_known = damaged.iter().map(|tenant| (tenant.clone(), node.tenants.generation(tenant)));
    let of_clients: HashMap<_, _> = generations.clone().into_iter().chain(last_known).collect();
    // A name also changes hands if its generation falls, because a recovery is undone.
    let known = node.tenants.generations();
    let replaced: HashSet<TenantId> = known
        .keys()
        .chain(of_clients.keys())
        .filter(|id| known.get(*id).unwrap_or(&0) != of_clients.get(*id).unwrap_or(&0))
        .cloned()
        .collect();
    let generations = Arc::new(generations);
    node.retain.set_generations(Arc::clone(&generations));
    let is_any_replaced = node.tenants.set_generations(&Arc::new(of_clients));
    replaced.iter().for_each(|tenant| node.forget_deleted(tenant));
    node.inbox.streams().set_generations(generations);
    node.tenants.deleted.store(Arc::new(sessions));
    node.tenants.damaged_deletions.store(Arc::new(damaged));
    if is_any_damaged || is_any_replaced {
        node.recheck_access();
    }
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
    use base_types::{ClientId, QoS, TopicFilter};
    use hermod_data_path::tenants::usage::Traffic;
    use hermod_data_path::testing::{Cluster, Device, clean, publish, until};
    use management::model::{EventKind, TraceSearch};
    use mqtt_codec::{Packet, Publish, ReasonCode, Version};
    use std::time::Duration;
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

    #[tokio::test]
    async fn a_record_disconnects_the_earlier_clients_of_a_tenant_that_never_seemed_disabled() {
        let cluster = Cluster::start(1).await;
        let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
        apply_one(&cluster.members[0].node, r#"{"sessions":{},"generation":1}"#);
        let end = device.answer().await;
        assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::NotAuthorized), "{end:?}");
    }

    #[tokio::test]
    async fn a_later_tenant_sees_no_client_that_waits_for_its_disconnection() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("old").unwrap() };
        let seen = || (node.connected_client(&id).is_some(), node.connected_clients(TenantId::default(), None).count());
        let _old = cluster.connect(0, clean(Version::V5, "old")).await;
        until("the client is listed", || seen() == (true, 1)).await;
        node.tenants.set_generations(&Arc::new([(TenantId::default(), 1)].into()));
        assert_eq!(seen(), (false, 0));
    }

    #[tokio::test]
    async fn a_later_tenant_sees_no_topics_steps_totals_or_clients_of_one_whose_deletion_a_node_has_missed() {
        assert_records_are_forgotten(0, 1).await;
    }

    #[tokio::test]
    async fn a_tenant_sees_no_topics_steps_totals_or_clients_of_the_other_side_of_a_split_brain() {
        assert_records_are_forgotten(100, 1).await;
    }

    async fn assert_records_are_forgotten(earlier: u32, later: u32) {
        let cluster = Cluster::start(1).await;
        let record = |generation: u32| format!(r#"{{"sessions":{{}},"generation":{generation}}}"#);
        apply_one(&cluster.members[0].node, &record(earlier));
        let (node, id, second) = (&cluster.members[0].node, TenantId::default(), Duration::from_secs(1));
        let trace = |after: Option<String>| {
            let search = TraceSearch { client: Some("old".to_owned()), topic: None, after };
            node.trace.ask(&id, &search, node.clock.now() + Duration::from_secs(3600)).unwrap()
        };
        let after = trace(None).next;
        let seen = || {
            let received = node.tenants.default.complete_census(second).1[Traffic::Received];
            let (traffic, unheard) = (node.events.traffic.topics(&id), node.events.unheard.topics(Some(&id)));
            [!trace(Some(after.clone())).steps.is_empty(), !traffic.is_empty(), !unheard.is_empty(), received > 0]
        };
        let mut old = cluster.connect(0, clean(Version::V5, "old")).await;
        old.publish(publish("old/topic", "old", QoS::AtLeastOnce, 1)).await;
        until("the topic is sampled", || !node.events.unheard.topics(Some(&id)).is_empty()).await;
        node.events.traffic.turn_over(second);
        until("all is recorded", || seen() == [true; 4]).await;

        apply_one(node, &record(later));
        assert_eq!(seen(), [false; 4]);
    }

    #[tokio::test]
    async fn the_disconnection_of_a_deleted_tenants_client_is_an_event_of_no_tenant() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let mut events = node.events.listen();
        let _old = cluster.connect(0, clean(Version::V5, "old")).await;
        apply_one(node, r#"{"sessions":{},"generation":1}"#);
        loop {
            let news = events.recv().await.unwrap();
            if news.event == EventKind::Disconnected {
                return assert!(!news.has_tenant);
            }
        }
    }

    #[tokio::test]
    async fn an_event_has_the_generation_in_which_its_client_has_logged_in() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        apply_one(node, r#"{"sessions":{},"generation":7}"#);
        let mut events = node.events.listen();
        let _device = cluster.connect(0, clean(Version::V5, "device")).await;
        loop {
            let news = events.recv().await.unwrap();
            if news.event == EventKind::Connected {
                return assert_eq!(news.generation, 7);
            }
        }
    }

    #[tokio::test]
    async fn a_node_answers_no_question_about_another_tenant_with_the_same_name() {
        let cluster = Cluster::start(2).await;
        let [current, behind] = [0, 1].map(|member| &*cluster.members[member].node);
        let about = |tenant: &str| Question::OfTenant {
            tenant: tenant.to_owned(),
            generation: None,
            question: Box::new(Question::Traffic),
        };
        let answers = |from: &Node, to: &Node, tenant: &str| {
            let sent = with_generation(from, about(tenant)).to_bytes().unwrap();
            accept_question(to, Question::from_bytes(&sent).unwrap()).is_ok()
        };
        let delete = |node: &Node| {
            let record = r#"{"sessions":{},"generation":1}"#.to_owned();
            apply(node, [(TenantId::new("acme").unwrap(), record)].into_iter());
        };
        delete(current);
        assert!(!answers(current, behind, "acme"));
        assert!(!answers(behind, current, "acme"));
        assert!(answers(current, behind, "other"));
        assert!(accept_question(current, about("acme")).is_ok(), "release 0.3.0 sends no generation");
        delete(behind);
        assert!(answers(current, behind, "acme"));
    }

    #[tokio::test]
    async fn a_damaged_record_keeps_the_generation_of_its_clients() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        apply_one(node, r#"{"sessions":{},"generation":1}"#);
        apply_one(node, "");
        assert_eq!(node.tenants.generation(&TenantId::default()), 1);
    }

    #[tokio::test]
    async fn a_damaged_record_locks_its_tenant_and_removes_nothing() {
        let cluster = with_data().await;
        let node = &cluster.members[0].node;
        for damaged in ["", "{}", r#"{"sessions":{"0":1},"generation":-1}"#] {
            apply_one(node, damaged);
            assert!(refuse_if_damaged(node, &TenantId::default()).is_err(), "{damaged}");
            assert!(refuse_if_damaged(node, &TenantId::new("other").unwrap()).is_ok());
        }
        let mut device = Device::begin(cluster.members[0].at, clean(Version::V5, "device")).await;
        let Some(Packet::ConnAck(ack)) = device.answer().await else { panic!("no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);
        apply_one(node, r#"{"sessions":{},"generation":0}"#);
        assert!(refuse_if_damaged(node, &TenantId::default()).is_ok());
        assert_eq!(readable(node).await, (1, 1));
    }
}
