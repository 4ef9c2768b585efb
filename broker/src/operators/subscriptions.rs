//! Adds or removes a subscription of a client when an operator requests it.

use super::clients::id;
use base_types::{ClientKey, QoS, SubscriptionFilter, SubscriptionOptions, TenantId};
use bytestring::ByteString;
use dist_worker::api::Route;
use hermod_data_path::delivery::detach;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::routes::SessionRoutes;
use hermod_data_path::records::events::EventClient;
use hermod_data_path::tenants::quotas::{Quota, Shortage};
use inbox_api::{Adopts, Attach, Detach, InboxView, WillFate};
use management::model::NotChanged;
use mqtt_auth::{Permissions, Subscribing};
use mqtt_codec::ReasonCode;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Adds a subscription for a client, or removes it if `qos` is `None`. Returns `None` if another node must do this: the
/// one to which the client is connected or, for a disconnected client, the leader of the session store.
pub(super) async fn change(
    node: &Arc<Node>,
    tenant: &TenantId,
    client: &str,
    filter: &str,
    qos: Option<u8>,
) -> Option<Result<(), NotChanged>> {
    let id = id(tenant, client)?;
    if id.client.is_bridge() {
        let why = "the subscriptions of a bridge follow from its topics; change the bridge instead";
        return Some(Err(NotChanged::Wrong(why.to_owned())));
    }
    let here = node.connection_of(&id);
    if here.is_none() && (!node.inbox.leads_session(&id) || node.inbox.holder(&id).is_some()) {
        return None;
    }
    let filter = match SubscriptionFilter::parse(&ByteString::from(filter)) {
        Ok(filter) => filter,
        Err(error) => return Some(Err(NotChanged::Wrong(format!("{filter:?} is not a topic filter: {error}")))),
    };
    let options = match qos.map(QoS::try_from).transpose() {
        Ok(qos) => qos.map(|qos| SubscriptionOptions { qos, ..SubscriptionOptions::default() }),
        Err(_) => return Some(Err(NotChanged::Wrong("the QoS must be 0, 1 or 2".to_owned()))),
    };
    let Some(session) = here else {
        let view = node.inbox.view(&id, 0, 0).ok()??;
        // The change runs in a task of its own, which releases the session even if the operator cancels the request.
        let changed = base_task::isolated("operator request")
            .spawn(of_sleeper(Arc::clone(node), id, view, filter, options))
            .await;
        return Some(changed.unwrap_or_else(|error| Err(NotChanged::failed(error))));
    };
    Some(match node.change_subscription(session, filter, options).await {
        Some(Err(_)) if options.is_none() => Err(NotChanged::failed(
            "a store is unavailable, so the subscription may be left without its messages: repeat the request",
        )),
        Some(changed) => changed.map_err(|reason| refused(reason, node.subscribe_denied)),
        None => Err(NotChanged::failed("the client is just connecting or disconnecting: try again")),
    })
}

/// Explains the reason code with which a connection refused a subscription. `denied` is the code for filters that the
/// access rules forbid.
fn refused(reason: ReasonCode, denied: ReasonCode) -> NotChanged {
    let why = format!("this client can't subscribe to the filter: {reason:?}");
    match reason {
        _ if reason == denied => NotChanged::Denied { denied: why },
        ReasonCode::QuotaExceeded => NotChanged::Wrong(format!(
            "{why}, because of MaxTopicFiltersPerInbox or of a quota that `hermod tenant show` names"
        )),
        ReasonCode::UnspecifiedError | ReasonCode::ImplementationSpecificError => NotChanged::failed(why),
        _ => NotChanged::Wrong(why),
    }
}

/// Adds or removes a subscription of a disconnected client. To do so, takes over the client's session for a moment, as
/// if the client had connected.
async fn of_sleeper(
    node: Arc<Node>,
    id: ClientKey,
    view: InboxView,
    filter: SubscriptionFilter,
    options: Option<SubscriptionOptions>,
) -> Result<(), NotChanged> {
    if view.will.is_some() {
        return Err(NotChanged::failed(
            "the subscriptions of a disconnected client can't be changed before its will is published: try again later",
        ));
    }
    let owner = view.summary.owner;
    let is_denied = |rights: &Permissions| {
        options.is_some_and(|options| rights.may_subscribe(&filter, options.qos) == Subscribing::Denied)
    };
    let rights: Vec<_> = node.principals(&id, &owner).iter().flat_map(|client| node.access.of_stored(client)).collect();
    // If the client may use another node's listener or users, only its next CONNECT can tell.
    let is_unknown = node.access.rules_differ() && !rights.iter().any(Permissions::may_connect);
    if !is_unknown && !node.access.has_listener_elsewhere() && rights.iter().all(is_denied) {
        let denied = "an access rule does not let this client subscribe to the filter".to_owned();
        return Err(NotChanged::Denied { denied });
    }
    node.confirm_lineage(&id, None).await.map_err(NotChanged::failed)?;
    let tenant = node.tenants.find(&id.tenant);
    let is_new = options.is_some() && view.subscriptions.iter().all(|(old, _)| *old != filter);
    if is_new && !tenant.grant_persistent_subscription() {
        let (shortage, topic) = (Shortage::Quota(Quota::PersistentSubscriptions), &filter.to_text());
        let (generation, client) = (node.tenants.generation(&id.tenant), Some(&id.client));
        let who = EventClient { tenant: Some(&id.tenant), generation, client, topic, ..EventClient::default() };
        let client = id.client.as_str();
        node.report_shortage(&tenant, shortage, who, format_args!("refused a subscription of client {client:?}"));
        return Err(NotChanged::Wrong(shortage.text().to_owned()));
    }
    let attach = Attach {
        inbox: id.clone(),
        clean_start: false,
        expiry_secs: view.expiry_secs,
        owner,
        adopts: Adopts::Anybodys,
        rules: inbox_api::SessionRules::Unknown,
        node: node.run,
        since: node.next_connection_number(),
        will: None,
        limits: view.limits,
        expected: Some(view.summary.version),
    };
    let attached = node.inbox.attach(attach).await.map_err(NotChanged::failed)?;
    let version = attached.version.ok_or_else(|| NotChanged::failed("the session of the client has just ended"))?;
    let route = vec![Route::to_inbox(id.clone(), version.into(), filter.clone(), options.unwrap_or_default())];
    let since = node.dist.revision();
    let changed = match options {
        Some(options) => match node.inbox.subscribe(&id, version, vec![(filter, options)]).await {
            Ok(_) if is_new => node.dist.add_since(since, route.clone()).await.map_err(NotChanged::failed),
            Ok(_) => node.dist.renew(since, route.clone()).await.map_err(NotChanged::failed),
            Err(error) => Err(NotChanged::failed(error)),
        },
        None => {
            let routes = SessionRoutes { node: &node, id: &id, version, lineage: None };
            routes.unsubscribe(&[filter]).await.map(drop).map_err(NotChanged::failed)
        }
    };
    let detach = Detach { inbox: id.clone(), version, expiry_secs: None, will: WillFate::Discard };
    let (first, tried) = oneshot::channel::<()>();
    // The operator does not wait until the store is available again.
    base_task::critical("session release").spawn(async move {
        detach::detach(&node, detach, || drop(first)).await;
        // A client that connects doesn't wait for the operator's route.
        if options.is_some() && since.is_none() {
            SessionRoutes { node: &node, id: &id, version, lineage: None }.remove_overtaken(route).await;
        }
    });
    drop(tried.await);
    changed
}

#[cfg(test)]
mod tests {
    use super::*;
    use hermod_data_path::testing::{Cluster, Device, Fate, clean, persistent, until};
    use mqtt_codec::Version;

    /// Connects and disconnects a client, and waits until its node has released it.
    async fn sleeping(cluster: &Cluster, client: &'static str) {
        let (node, inbox) = (&cluster.members[0].node, id(&TenantId::default(), client).unwrap());
        drop(cluster.connect(0, persistent(Version::V5, client)).await);
        let is_released = || node.inbox.holder(&inbox).is_none() && node.connection_of(&inbox).is_none();
        until("the session has no connection", is_released).await;
    }

    #[tokio::test]
    async fn a_session_that_ends_while_its_subscriptions_are_changed_does_not_come_back() {
        const CLIENT: &str = "meter-7";
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        let tenant = TenantId::default();
        let inbox = id(&tenant, CLIENT).unwrap();
        sleeping(&cluster, CLIENT).await;
        // The change passes all checks of the node, but reaches the session store only after the session has ended.
        member.to_inboxes.doom(CLIENT, Fate::Late);
        let node = Arc::clone(&member.node);
        let change = tokio::spawn(async move { change(&node, &tenant, CLIENT, "a", Some(1)).await });
        until("the change is on its way", || member.to_inboxes.has_come()).await;
        drop(cluster.connect(0, clean(Version::V5, CLIENT)).await);
        until("the session has ended", || member.node.inbox.incarnation(&inbox).is_none()).await;
        member.to_inboxes.release().await;
        let changed = change.await.unwrap().unwrap();
        assert!(changed.as_ref().is_err_and(|error| format!("{error:?}").contains("has ended")), "{changed:?}");
        assert_eq!(member.node.inbox.incarnation(&inbox), None);
    }

    #[tokio::test]
    async fn an_operator_can_remove_a_route_that_has_no_subscription() {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        sleeping(&cluster, "offline").await;
        let _connected = cluster.connect(0, persistent(Version::V5, "connected")).await;
        for client in ["offline", "connected"] {
            let (inbox, filter) = (id(&tenant, client).unwrap(), SubscriptionFilter::parse(&"a".into()).unwrap());
            let version = node.inbox.ownership(&inbox).unwrap().version;
            let orphan = Route::to_inbox(inbox, version.into(), filter, SubscriptionOptions::default());
            node.dist.add(vec![orphan]).await.unwrap();
            assert_eq!(change(node, &tenant, client, "a", None).await, Some(Ok(())));
            assert_eq!(node.dist.route_count(), 0, "{client}");
        }
    }

    #[tokio::test]
    async fn a_late_route_of_an_operator_does_not_outlast_its_subscription() {
        for is_mixed in [false, true] {
            let cluster = Cluster::start(1).await;
            let member = &cluster.members[0];
            member.to_routes.is_mixed.store(is_mixed, std::sync::atomic::Ordering::Relaxed);
            sleeping(&cluster, "meter").await;
            member.to_routes.doom("door", Fate::Late);
            let node = Arc::clone(&member.node);
            let change =
                tokio::spawn(async move { change(&node, &TenantId::default(), "meter", "door", Some(1)).await });
            until("the route is on its way", || member.to_routes.has_come()).await;
            cluster.connect(0, persistent(Version::V5, "meter")).await.unsubscribe("door").await;
            member.to_routes.release().await;
            change.await.unwrap();
            until("the late route is removed", || member.node.dist.route_count() == 0).await;
        }
    }

    #[tokio::test]
    async fn a_session_counts_as_disconnected_again_although_its_store_did_not_answer() {
        const CLIENT: &str = "meter-7";
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        let inbox = id(&TenantId::default(), CLIENT).unwrap();
        sleeping(&cluster, CLIENT).await;
        member.to_inboxes.doom("door/open", Fate::Late);
        let node = Arc::clone(&member.node);
        let change =
            tokio::spawn(async move { change(&node, &TenantId::default(), CLIENT, "door/open", Some(1)).await });
        until("the new subscription is on its way", || member.to_inboxes.has_come()).await;
        // The next command releases the session. Each command begins with this byte.
        member.to_inboxes.doom("\u{1}", Fate::Lost);
        member.to_inboxes.release().await;
        assert_eq!(change.await.unwrap(), Some(Ok(())));
        assert!(member.to_inboxes.has_come());
        until("the session has no connection again", || member.node.inbox.holder(&inbox).is_none()).await;
    }

    #[tokio::test]
    async fn a_client_that_is_just_connecting_gets_no_subscription_that_nobody_removes() {
        const CLIENT: &str = "meter-7";
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        let inbox = id(&TenantId::default(), CLIENT).unwrap();
        member.to_inboxes.doom(CLIENT, Fate::Late);
        let device = Device::begin(member.at, persistent(Version::V5, CLIENT)).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        let changed = change(&member.node, &TenantId::default(), CLIENT, "a", Some(1)).await.unwrap();
        assert!(changed.as_ref().is_err_and(|error| format!("{error:?}").contains("try again")), "{changed:?}");
        member.to_inboxes.release().await;
        drop(device);
        until("the client is gone", || member.node.connection_of(&inbox).is_none()).await;
        assert!(member.node.live_read().filters().is_empty());
    }
}
