//! Publishes due wills: each once, those of one client in order, and those of different clients at the same time.
//!
//! The leader of a session publishes its will through the store of the retained messages, and then deletes it. If it
//! stops in between, the next leader publishes it again, and that store, which remembers each will for ten minutes,
//! ignores it.

use crate::delivery::commits::Commits;
use crate::delivery::gate::{Entrance, Permit};
use crate::delivery::node::Node;
use crate::delivery::publish::{AtOnce, Publication, Reach, Refused};
use crate::delivery::routing::Receivers;
use crate::records::counters;
use crate::tenants::Tenant;
use base_types::{ClientKey, Message};
use inbox_api::{ChosenMembers, InboxError, InboxFuture, Insert, InsertOutcome, Origin, PendingWill, SessionVersion};
use retain_store::api::{RetainError, RetainFuture};
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

/// Maximum number of wills that are published at the same time. Each waits for commits, and many wills share one
/// commit.
const AT_ONCE: usize = 512;
/// Time without a published will after which [`AT_ONCE`] more may begin, up to [`STALLED_MAX`]. Wills for a range
/// without a majority wait for long, and must not hold back the others.
const STALLED: Duration = Duration::from_millis(500);
const STALLED_MAX: usize = 128 * AT_ONCE;

/// Time for which a published will is remembered, because its store may report it again.
const REMEMBERED: Duration = Duration::from_secs(60);

/// Minimum number of remembered wills above which the outdated ones are removed.
const TIDY_ABOVE: usize = 16 * 1024;

/// Waiting time after a failed command that queues or retains a will, before the command is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Number of persistent subscribers from which a will that keeps failing is logged, and the time between two warnings.
const FLEET: usize = 1000;
const WARN_EVERY: Duration = Duration::from_secs(30);

/// Due will, with its client and the connection that it belongs to.
type Due = (ClientKey, SessionVersion, PendingWill);

/// Outcome of an attempt to publish a will.
enum Outcome {
    /// The will was published, or dropped for good.
    Published,
    /// The will no longer has to be published by this node, see
    /// [`InboxStore::has_due_will`](inbox_store::InboxStore::has_due_will).
    NotDue,
}

/// Wills that were published lately.
#[derive(Default)]
struct Remembered {
    wills: HashMap<SessionVersion, Instant>,
    /// Number of wills above which the outdated ones are removed. It grows with the number that remains, so that the
    /// wills of a million clients which die at once are not checked again for each of them.
    tidy_above: usize,
}

impl Remembered {
    fn add(&mut self, will: SessionVersion, now: Instant) {
        self.wills.insert(will, now);
        if self.wills.len() > self.tidy_above {
            self.wills.retain(|_, at| now.duration_since(*at) < REMEMBERED);
            self.tidy_above = TIDY_ABOVE.max(2 * self.wills.len());
        }
    }
}

/// Publishes due wills until `stop`.
pub(crate) async fn run_wills(node: Arc<Node>, mut due: mpsc::Receiver<Due>, stop: CancellationToken) {
    let mut published = Remembered::default();
    // Clients whose will is being published, each with its next wills.
    let mut clients: HashMap<ClientKey, VecDeque<Due>> = HashMap::new();
    let mut publishing: JoinSet<(ClientKey, SessionVersion, Result<Outcome, InboxError>)> = JoinSet::new();
    let mut places = AT_ONCE;
    loop {
        places = places.min(publishing.len() + AT_ONCE);
        let next = tokio::select! {
            () = stop.cancelled() => return,
            Some(done) = publishing.join_next() => {
                let Ok((client, version, result)) = done else { continue };
                match result {
                    Ok(Outcome::Published) => published.add(version, node.clock.now()),
                    Ok(Outcome::NotDue) => {}
                    Err(error) => {
                        debug!(client = %client.client, %error, "the will of this client could not be published yet; it remains stored for the next attempt");
                    }
                }
                let next = clients.get_mut(&client).and_then(VecDeque::pop_front);
                if next.is_none() {
                    clients.remove(&client);
                }
                next
            }
            () = tokio::time::sleep(STALLED), if publishing.len() >= places && places < STALLED_MAX => {
                places += AT_ONCE;
                None
            }
            reported = due.recv(), if publishing.len() < places => {
                let Some(reported) = reported else { return };
                match clients.get_mut(&reported.0) {
                    // An earlier will of this client is being published, or the store reports the same will again.
                    Some(next) => {
                        if next.iter().all(|(_, version, _)| *version != reported.1) {
                            next.push_back(reported);
                        }
                        None
                    }
                    None => {
                        clients.insert(reported.0.clone(), VecDeque::new());
                        Some(reported)
                    }
                }
            }
        };
        if let Some((client, version, will)) = next {
            let (node, known) = (Arc::clone(&node), published.wills.contains_key(&version));
            base_task::critical("will").spawn_in(&mut publishing, async move {
                let result = match known {
                    true => Ok(Outcome::Published),
                    false => publish_will(&node, &client, version, &will).await,
                };
                (client, version, result)
            });
        }
    }
}

/// Publishes a due will, and deletes it from its stored session.
async fn publish_will(
    node: &Arc<Node>,
    inbox: &ClientKey,
    version: SessionVersion,
    will: &PendingWill,
) -> Result<Outcome, InboxError> {
    if !node.inbox.has_due_will(inbox, version) {
        return Ok(Outcome::NotDue);
    }
    let drop_will = async |cause| {
        let (tenant, message) = (inbox.tenant.clone(), Arc::clone(&will.message));
        let origin = Origin::Will { inbox: inbox.clone(), version, members: None };
        let deletion = node.inbox.insert(Insert { tenant, message, receivers: Vec::new(), origin, chain: None });
        let deleted = deletion.await;
        // After any other error, the will is still stored, and the next attempt counts it.
        if matches!(deleted, Ok(_) | Err(InboxError::Unknown)) {
            node.metrics.node().dropped.inc(cause);
        }
        deleted.map(|_| Outcome::Published)
    };
    let tenant = node.tenants.find(&inbox.tenant);
    let expires_at = will.expiry_secs.map(|secs| node.clock.wall().plus_secs(u64::from(secs)));
    let message = Arc::new(Message { expires_at, ..(*will.message).clone() });
    let permit = node.permit(Entrance::Will, &tenant, &message).await;
    let permit = permit.map_err(|why| InboxError::Unavailable { cause: why.to_string() })?;
    // Only the permit proves that this node's replica has the current users, rules and settings.
    if !node.refresh_access() {
        return Err(InboxError::Unavailable { cause: "this node can't read the users and rules".to_owned() });
    }
    // A will records no generation, and can outlast its session. The number of that session shows a deletion since.
    if tenant.generation() > 0 {
        let caught_up = node.inbox.linearize_range(node.inbox.number_of(inbox)).await;
        caught_up.map_err(|error| InboxError::Unavailable { cause: error.to_string() })?;
        if !node.routes_belong_to(&inbox.tenant, permit.generation()) {
            return Err(InboxError::Unavailable { cause: Refused::TenantDeleted.to_string() });
        }
    }
    let is_enabled =
        || Ok::<_, InboxError>(tenant.settings().enabled && !node.is_of_deleted_tenant(inbox, version.incarnation)?);
    let is_allowed = if is_enabled()? { Some(node.may_publish_will(inbox, will).await?) } else { None };
    // These waits may have outlasted the range, if its recovery was undone.
    if !node.inbox.has_due_will(inbox, version) {
        return Ok(Outcome::NotDue);
    }
    let (Some(is_allowed), true) = (is_allowed, is_enabled()?) else {
        debug!(client = %inbox.client, topic = ?will.message.topic.as_str(), "dropped the will of this client, because its tenant is disabled or deleted");
        return drop_will(counters::TENANT_DISABLED).await;
    };
    if node.tenants.has_damaged_deletion(&inbox.tenant) {
        return Err(InboxError::Unavailable { cause: "the deletion record of the tenant is damaged".to_owned() });
    }
    if !is_allowed {
        node.metrics.node().denied.inc(counters::denied_publish(will.message.retain));
        info!(client = %inbox.client, topic = ?will.message.topic.as_str(), "dropped the will of this client, because the client is no longer authorized to publish it");
        return drop_will(counters::WILL_NOT_AUTHORIZED).await;
    }
    let will = Will { node, tenant: &tenant, inbox, version, message, permit };
    if node.other_nodes.is_in_cluster() {
        will.publish_in_cluster().await?;
    } else {
        will.publish_alone().await?;
    }
    Ok(Outcome::Published)
}

/// Will that is being published.
struct Will<'a> {
    node: &'a Arc<Node>,
    tenant: &'a Tenant,
    inbox: &'a ClientKey,
    version: SessionVersion,
    message: Arc<Message>,
    permit: Permit,
}

impl Will<'_> {
    /// Publishes the will through the store of the retained messages first, because that store knows whether the will
    /// is outdated: the client may have connected to another node and published something newer there.
    async fn publish_in_cluster(&self) -> Result<(), InboxError> {
        let Self { node, inbox, version, message, .. } = self;
        let reach = match node.retain.publish_will(&inbox.tenant, Arc::clone(message), (*version).into()).await {
            Ok(()) => Some(Reach::Others),
            // An earlier leader of the persistent sessions has published the will, and stopped before it could queue
            // the will for them.
            Err(RetainError::Repeated) => Some(Reach::Queues),
            Err(RetainError::Outdated) => None,
            // Another attempt would be refused too. The subscribers get the will all the same.
            Err(error @ RetainError::TooMany { .. }) => {
                self.report_not_retained(&error);
                Some(Reach::Others)
            }
            // The store of the persistent sessions reports the will again, because it is still stored.
            Err(error) => return Err(InboxError::Unavailable { cause: error.to_string() }),
        };
        if message.retain {
            // A session that has subscribed meanwhile may have read the retained messages before the will was among
            // them.
            drop(node.confirm_routes().await);
        }
        let mut receivers = Receivers::for_will();
        let queued = match reach {
            Some(reach) => self.publish(reach, &mut receivers)?.take_queued(),
            None => Some(self.queue(&receivers)),
        };
        self.settle(queued, &receivers).await;
        Ok(())
    }

    /// Publishes the will on a node without a cluster. The stores of the retained messages and of the persistent
    /// sessions get the will in the same order relative to other messages. So a session that subscribes meanwhile finds
    /// the will among the retained messages or in its stored queue.
    async fn publish_alone(&self) -> Result<(), InboxError> {
        // The command that queues the will also deletes it from its stored session. If the power failed after that, the
        // will could not be retained any more. So it is retained before, while nobody gets it yet.
        if self.message.retain
            && let Err(error @ (RetainError::Unavailable { .. } | RetainError::NoSpace { .. } | RetainError::Unknown)) =
                self.retain().await
        {
            return Err(InboxError::Unavailable { cause: error.to_string() });
        }
        let mut receivers = Receivers::for_will();
        let mut commits = self.publish(Reach::All, &mut receivers)?;
        self.settle(commits.take_queued(), &receivers).await;
        let mut retained = commits.take_retained();
        while let Some(change) = retained.take()
            && let Err(error) = change.await
        {
            match error {
                RetainError::Outdated | RetainError::Repeated => {}
                RetainError::TooMany { .. } => self.report_not_retained(&error),
                RetainError::Unavailable { .. } | RetainError::NoSpace { .. } | RetainError::Unknown => {
                    debug!(client = %self.inbox.client, %error, "the will of this client could not be stored as a retained message yet; tries again");
                    tokio::time::sleep(RETRY_AFTER).await;
                    retained = self.message.retain.then(|| self.retain());
                }
            }
        }
        Ok(())
    }

    /// Stores the will as the retained message of its topic. Current subscribers don't get it.
    fn retain(&self) -> RetainFuture {
        self.node.retain.retain(&self.inbox.tenant, Arc::clone(&self.message), self.version.into())
    }

    fn publish(&self, reach: Reach<'_>, receivers: &mut Receivers) -> Result<Commits, InboxError> {
        let will = Publication::in_order(self.tenant, &self.message, self.version.into());
        let publication = Publication { reach, origin: self.origin(None), ..will };
        let published =
            self.node.publish(&self.permit, publication, receivers, &mut AtOnce(self.node)).map(|it| it.commits);
        published.map_err(|refused| InboxError::Unavailable { cause: refused.to_string() })
    }

    fn origin(&self, members: Option<ChosenMembers>) -> Origin {
        Origin::Will { inbox: self.inbox.clone(), version: self.version, members }
    }

    /// Queues the will for persistent sessions, and deletes the stored will, so that the client's next connection may
    /// begin.
    fn queue(&self, receivers: &Receivers) -> InboxFuture<Vec<InsertOutcome>> {
        let (tenant, message) = (self.inbox.tenant.clone(), Arc::clone(&self.message));
        self.node.inbox.insert(Insert {
            tenant,
            message,
            receivers: receivers.inboxes.clone(),
            origin: self.origin(receivers.members.clone()),
            chain: None,
        })
    }

    /// Repeats the command that queues the will until it succeeds. Connected subscribers have the will already, so it
    /// must not be published again.
    async fn settle(&self, queued: Option<InboxFuture<Vec<InsertOutcome>>>, receivers: &Receivers) {
        let mut queued = queued.unwrap_or_else(|| self.queue(receivers));
        let mut warn_at = self.node.clock.now() + WARN_EVERY;
        while let Err(error) = queued.await {
            let (client, now) = (&self.inbox.client, self.node.clock.now());
            // Many small wills fail together while a range has no leader, which has its own alarm.
            if now >= warn_at && receivers.inboxes.len() >= FLEET {
                warn_at = now + WARN_EVERY;
                warn!(%client, %error, "the will of client {client} is still not queued for its {} persistent subscribers: {error}; if it is too large, upgrade all nodes to 0.4.0 or later", receivers.inboxes.len());
            }
            debug!(%client, %error, "the will of this client could not be queued for persistent sessions yet; tries again");
            tokio::time::sleep(RETRY_AFTER).await;
            queued = self.queue(receivers);
        }
    }

    fn report_not_retained(&self, error: &RetainError) {
        self.node.metrics.node().dropped.inc(counters::UNAVAILABLE);
        warn!(client = %self.inbox.client, %error, "the will of this client was delivered, but not stored as a retained message");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, Fate, clean, persistent, until};
    use base_kv_api::RangeId;
    use base_types::{ClientId, QoS, TenantId, TopicName};
    use bytes::Bytes;
    use futures_util::FutureExt;
    use management::Condition;
    use mqtt_auth::ClusterRules;
    use mqtt_codec::{Connect, Version};

    fn will() -> mqtt_codec::Will {
        mqtt_codec::Will {
            topic: TopicName::new("state").unwrap(),
            payload: "offline".into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            delay_interval: 0,
            message_expiry_interval: None,
            forwarded: Bytes::new(),
            payload_is_utf8: false,
        }
    }

    /// Otherwise a power cut between the two steps would lose the retained message.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_will_is_retained_before_it_is_deleted_from_its_session() {
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        let device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        member.to_retained.doom("offline", Fate::Late);
        member.to_inboxes.doom("offline", Fate::Late);
        drop(device);
        until("the will is being retained", || member.to_retained.has_come()).await;
        assert!(!member.to_inboxes.has_come(), "the will is deleted before it is retained");
        member.to_retained.release().await;
        until("the will is deleted from its session", || member.to_inboxes.has_come()).await;
        member.to_inboxes.release().await;
    }

    /// After a failover, nothing would tell whether a member with a clean session has got a will.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn wills_go_to_the_members_with_a_stored_queue_while_one_is_connected() {
        let cluster = Cluster::start(2).await;
        let mut members = Vec::new();
        for connect in [clean(Version::V5, "clean"), persistent(Version::V5, "stored")] {
            let mut member = cluster.connect(0, connect).await;
            member.subscribe("$share/g/state", QoS::AtLeastOnce).await;
            members.push(member);
        }
        for id in ["first", "second"] {
            cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, id) }).await;
            assert_eq!(members[1].payload().await, "offline");
        }
    }

    /// A node that is reloading its users and rules would deny every will.
    #[tokio::test]
    async fn a_will_is_not_authorized_while_the_users_are_unknown() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
        let view = node.inbox.view(&id, 0, 0).unwrap().unwrap();
        let version = view.summary.version;
        node.conditions.set(Condition::AccessUnknown, true);
        node.access.set_cluster_rules(ClusterRules::Unreadable);
        drop(device);
        until("the will is due", || node.inbox.has_due_will(&id, version)).await;
        assert!(publish_will(node, &id, version, &view.will.unwrap()).await.is_err());
        assert_eq!(node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED), 0);
    }

    #[tokio::test]
    async fn a_will_that_has_outlasted_its_session_and_its_tenant_does_not_reach_the_next_tenant() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
        let version = node.inbox.view(&id, 0, 0).unwrap().unwrap().summary.version;
        node.conditions.set(Condition::AccessUnknown, true);
        drop(device);
        until("the will is due", || node.inbox.has_due_will(&id, version)).await;
        node.tenants.deleted.store(Arc::new([(id.tenant.clone(), node.inbox.next_incarnations())].into()));
        node.conditions.set(Condition::AccessUnknown, false);
        until("the will is dropped", || node.metrics.node().dropped.get(counters::TENANT_DISABLED) == 1).await;
    }

    #[tokio::test]
    async fn a_denied_will_counts_once_although_its_first_deletion_fails() {
        let cluster = Cluster::start(1).await;
        let (member, node) = (&cluster.members[0], &cluster.members[0].node);
        let device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
        let version = node.inbox.view(&id, 0, 0).unwrap().unwrap().summary.version;
        node.conditions.set(Condition::AccessUnknown, true);
        drop(device);
        until("the will is due", || node.inbox.has_due_will(&id, version)).await;
        node.access.set_cluster_rules(ClusterRules::parse("rules: [{deny: publish, topics: state}]").unwrap());
        member.to_inboxes.doom("offline", Fate::NoSpace);
        node.conditions.set(Condition::AccessUnknown, false);
        let dropped = || node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED);
        until("the will is dropped", || !node.inbox.has_due_will(&id, version) && dropped() > 0).await;
        assert!(member.to_inboxes.has_come());
        assert_eq!(dropped(), 1);
    }

    #[tokio::test]
    async fn a_node_without_users_applies_the_rules_of_a_user_from_another_nodes_listener_to_its_will() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let _device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
        let pending = node.inbox.view(&id, 0, 0).unwrap().unwrap().will.unwrap();
        let rules = "rules: [{deny: publish, users: ann, topics: state}, {allow: all, topics: state}]";
        node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        node.access.compare_with(&[], &[serde_json::from_str(r#"{"with_users": ["secure"]}"#).unwrap()]);
        let may_publish = |owner: &str| node.rules_allow_will(&id, &owner.into(), &pending.message);
        assert_eq!(["ann", "bob", ""].map(may_publish), [false, true, true]);
    }

    #[tokio::test]
    async fn a_will_that_is_gone_when_its_permit_arrives_is_not_published() {
        let cluster = Cluster::start(2).await;
        let (node, routes) = (&cluster.members[0].node, &cluster.members[0].to_confirm);
        let device = cluster.connect(0, Connect { will: Some(will()), ..persistent(Version::V5, "meter-7") }).await;
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
        let view = node.inbox.view(&id, 0, 0).unwrap().unwrap();
        let (version, pending) = (view.summary.version, view.will.unwrap());
        // No permit is granted while a recovery is being undone.
        let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(node.clock.wall(), 0, 1);
        *routes.outlasted.lock() = Some(recovered);
        *routes.id.lock() = Some(recovered);
        cluster.skip(Duration::from_secs(2));
        drop(device);
        until("the will is due", || node.inbox.has_due_will(&id, version)).await;
        let mut publishing = Box::pin(publish_will(node, &id, version, &pending));
        assert!((&mut publishing).now_or_never().is_none());

        let (tenant, message) = (id.tenant.clone(), Arc::clone(&pending.message));
        let origin = Origin::Will { inbox: id.clone(), version, members: None };
        node.inbox.insert(Insert { tenant, message, receivers: Vec::new(), origin, chain: None }).await.unwrap();
        *routes.outlasted.lock() = None;
        assert!(matches!(publishing.await, Ok(Outcome::NotDue)));
        assert_eq!(node.retain.topic_count(), 0);
    }

    /// If each will took time for all earlier ones, this test would take an hour.
    #[test]
    fn half_a_million_wills_at_once_are_remembered_for_a_minute() {
        let version = |incarnation| SessionVersion { incarnation, attach: 1 };
        let (mut published, now) = (Remembered::default(), Instant::now());
        (0..500_000).for_each(|number| published.add(version(number), now));
        assert_eq!(published.wills.len(), 500_000);
        (500_000..1_100_000).for_each(|number| published.add(version(number), now + REMEMBERED));
        assert!(published.wills.len() <= 600_000 && !published.wills.contains_key(&version(0)));
    }
}
