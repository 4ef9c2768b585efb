//! Adds missing subscription routes that lead to persistent sessions, and repairs the routes after a recovery.

use crate::delivery::node::Node;
use base_kv_api::RangeId;
use base_types::{ClientId, ClientKey, ConnectionOrder, SubscriptionFilter, SubscriptionOptions, TenantId};
use bytes::Bytes;
use dist_worker::api::{Receiver, Route};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use inbox_api::SubscriptionPage;
use management::Condition;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Waiting time after a session was imported from another cluster, before this node looks for missing subscription
/// routes. Usually more sessions are imported in this time, and one search covers them all.
const ADOPTED_DELAY: Duration = Duration::from_secs(1);

/// Number of subscriptions whose routes are checked at once.
const SUBSCRIPTIONS_PAGE: usize = 1024;

/// Adds the subscription routes that lead to sessions imported from another cluster, until `stop`.
pub async fn run_adopted(node: Arc<Node>, adopted: Arc<Notify>, stop: CancellationToken) {
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = adopted.notified() => {}
        }
        tokio::time::sleep(ADOPTED_DELAY).await;
        if node.conditions.has(Condition::Restoring) {
            // The end of the restore adds the routes of all its sessions in one search.
            adopted.notify_one();
            continue;
        }
        match ensure_routes(&node).await {
            Ok(0) => {}
            Ok(count) => info!(
                count,
                "added the missing subscription routes of sessions that were imported from another cluster"
            ),
            Err(error) => {
                warn!(
                    error,
                    "subscription routes of sessions that were imported from another cluster can't be added yet; tries again"
                );
                adopted.notify_one();
            }
        }
    }
}

/// Adds each missing subscription route that leads to a persistent session, and returns the number of added routes.
pub async fn ensure_routes(node: &Node) -> Result<u64, String> {
    add_missing(node, None, None).await
}

/// Search like [`ensure_routes`] that may take several requests of an operator. Each continues the one before.
#[derive(Default)]
pub struct RouteSearch(Mutex<VecDeque<(String, Search)>>);

/// Maximum number of unfinished searches. Beyond it, the one that has waited longest has to start again.
const SEARCHES_MAX: usize = 64;

type Search = BoxFuture<'static, Result<u64, String>>;

impl RouteSearch {
    /// Begins or continues the search of the import or restore `run`. Returns `None` if it is not done within `limit`.
    pub async fn go_on(&self, node: &Arc<Node>, run: &str, limit: Duration) -> Option<Result<u64, String>> {
        let (node, begun) = (Arc::clone(node), self.take(run));
        let mut search = begun.unwrap_or_else(|| async move { ensure_routes(&node).await }.boxed());
        let done = tokio::time::timeout(limit, &mut search).await.ok();
        if done.is_none() {
            let mut searches = self.0.lock();
            searches.truncate(SEARCHES_MAX - 1);
            searches.push_front((run.to_owned(), search));
        }
        done
    }

    /// Ends the search of `run`, because more of its sessions arrive.
    pub fn forget(&self, run: &str) {
        self.take(run);
    }

    fn take(&self, run: &str) -> Option<Search> {
        let mut searches = self.0.lock();
        let index = searches.iter().position(|(of, _)| of == run)?;
        searches.remove(index).map(|(_, search)| search)
    }
}

/// Adds the missing routes to all persistent sessions and streams, or only to those in the range with the number
/// `range`. Adds the [`fingerprint`] of each subscription to `seen`.
async fn add_missing(node: &Node, range: Option<u64>, mut seen: Option<&mut Vec<u64>>) -> Result<u64, String> {
    let streams = node.inbox.streams().definitions(range).await.map_err(|error| error.to_string())?;
    let routes = streams.iter().flat_map(|stream| node.dist.routes_of(stream)).collect();
    let (mut after, mut added) = (None, node.dist.ensure(routes).await.map_err(|error| error.to_string())?);
    loop {
        let mut page = subscriptions(node, range, after.clone()).await?;
        if let Some(seen) = &mut seen {
            for (inbox, incarnation, filter, options) in &page.subscriptions {
                seen.push(fingerprint(inbox, *incarnation, filter, *options));
            }
        }
        page.subscriptions.retain(|(inbox, incarnation, ..)| !node.is_revived(inbox, *incarnation));
        let routes = page.subscriptions.into_iter().map(lowest_route).collect();
        let missing = node.dist.missing(routes).map_err(|error| error.to_string())?;
        if !missing.is_empty() {
            added += Box::pin(add_unless_ended(node, range, after, missing)).await?;
        }
        match page.next {
            Some(next) => after = Some(next),
            None => return Ok(added),
        }
    }
}

/// A stored subscription, with its session and the number of that session.
type Stored = (ClientKey, u64, SubscriptionFilter, SubscriptionOptions);

/// Returns a route that ranks below all connections, so it never replaces or removes one that a connection has set.
fn lowest_route((inbox, incarnation, filter, options): Stored) -> Route {
    Route::to_inbox(inbox, ConnectionOrder { incarnation, number: 0 }, filter, options)
}

/// Adds those routes for a page of subscriptions whose subscription still exists, and returns their number. Nothing
/// would find any other route later, and it would deliver messages whose subscription is denied.
async fn add_unless_ended(
    node: &Node,
    range: Option<u64>,
    after: Option<Bytes>,
    routes: Vec<Route>,
) -> Result<u64, String> {
    let session = |route: &Route| {
        let Receiver::Inbox { client, incarnation, .. } = &route.receiver else { return None };
        Some((ClientKey { tenant: route.tenant.clone(), client: client.clone() }, *incarnation))
    };
    let since = node.dist.revision();
    let numbers: BTreeSet<_> =
        routes.iter().filter_map(session).map(|(inbox, _)| node.inbox.number_of(&inbox)).collect();
    for number in numbers {
        node.inbox.linearize_range(number).await.map_err(|error| error.to_string())?;
    }
    let page = subscriptions(node, range, after).await?.subscriptions;
    let page: BTreeSet<_> = page.iter().map(|(inbox, incarnation, filter, _)| (inbox, *incarnation, filter)).collect();
    let mut needed = Vec::new();
    for route in routes {
        let Some((inbox, incarnation)) = session(&route) else { continue };
        // New subscriptions can have pushed this one to the next page.
        if page.contains(&(&inbox, incarnation, &route.filter))
            || node.inbox.has_subscription(&inbox, incarnation, &route.filter).await.map_err(|it| it.to_string())?
        {
            needed.push(route);
        }
    }
    let count = needed.len() as u64;
    node.dist.add_since(since, needed).await.map(|()| count).map_err(|error| error.to_string())
}

/// Repairs the subscription routes after a recovery from a lost majority, which may have lost sessions or routes.
/// Returns the number of added routes. If only one of several ranges of the sessions was recovered, `range` is its
/// number, and no other range has to answer.
///
/// A route may lead to a session that the recovery has lost. If the client has an older session, which survived, that
/// route takes the place of the route to the older one. So such routes are removed first.
pub async fn repair_routes(node: &Node, range: Option<u64>) -> Result<u64, String> {
    let key = |tenant: &TenantId, client: &ClientId| ClientKey { tenant: tenant.clone(), client: client.clone() };
    let groups = groups_of(node, range);
    node.complete_streams(range).await;
    let lost = Mutex::new(BTreeSet::new());
    let find = |tenant: &TenantId, client: &ClientId, incarnation: u64| {
        let client = key(tenant, client);
        let is_meant = range.is_none_or(|range| node.inbox.number_of(&client) == range);
        if is_meant && node.inbox.incarnation(&client) != Some(incarnation) {
            lost.lock().insert((client, incarnation));
        }
        true
    };
    node.dist.sweep(&find).await.map_err(|error| error.to_string())?;
    let lost = lost.into_inner();
    if !lost.is_empty() {
        // A session is stored before its routes. So a session that this node still does not know after this call was
        // lost or has ended, and is not a new one.
        confirm_groups(node, range, &groups).await?;
        let exists = |tenant: &TenantId, client: &ClientId, incarnation: u64| {
            let client = key(tenant, client);
            node.inbox.incarnation(&client) == Some(incarnation) || !lost.contains(&(client, incarnation))
        };
        node.dist.sweep(&exists).await.map_err(|error| error.to_string())?;
    }
    let mut seen = Vec::new();
    let added = add_missing(node, range, Some(&mut seen)).await?;
    Box::pin(correct_stale(node, range, &groups, seen)).await?;
    confirm_groups(node, range, &groups).await.map(|()| added)
}

/// Corrects the routes whose subscription is gone or has other options, because only one of the two stores has lost a
/// change. `seen` has the [`fingerprint`] of each subscription in the Raft groups `groups`.
async fn correct_stale(node: &Node, range: Option<u64>, groups: &[RangeId], mut seen: Vec<u64>) -> Result<(), String> {
    seen.sort_unstable();
    let mut suspects = BTreeMap::new();
    let mut find = |route: &Route| {
        let Receiver::Inbox { client, incarnation, attach, options } = &route.receiver else { return };
        let inbox = ClientKey { tenant: route.tenant.clone(), client: client.clone() };
        let is_meant = range.is_none_or(|range| node.inbox.number_of(&inbox) == range);
        if is_meant && seen.binary_search(&fingerprint(&inbox, *incarnation, &route.filter, *options)).is_err() {
            suspects.insert((inbox, *incarnation, route.filter.clone()), (*attach, Some(*options)));
        }
    };
    node.dist.each_route(&mut find).await.map_err(|error| error.to_string())?;
    // A correction keeps the rank of its route, so later connections win. It can overwrite a concurrent change by the
    // connection that set the route, so the next round checks it again.
    while !suspects.is_empty() {
        confirm_groups(node, range, groups).await?;
        let (mut stored, mut after) = (BTreeMap::new(), None);
        loop {
            let page = subscriptions(node, range, after).await?;
            for (inbox, incarnation, filter, options) in page.subscriptions {
                let key = (inbox, incarnation, filter);
                if suspects.contains_key(&key) {
                    stored.insert(key, options);
                }
            }
            let Some(next) = page.next else { break };
            after = Some(next);
            tokio::task::yield_now().await;
        }
        suspects.retain(|key, (_, routed)| stored.get(key) != routed.as_ref());
        let (mut changed, mut removed) = (Vec::new(), Vec::new());
        for (key, (number, routed)) in &mut suspects {
            *routed = stored.get(key).copied();
            let (inbox, incarnation, filter) = key;
            let set_by = ConnectionOrder { incarnation: *incarnation, number: *number };
            let route = Route::to_inbox(inbox.clone(), set_by, filter.clone(), routed.unwrap_or_default());
            if routed.is_some() {
                changed.push(route);
            } else if !node.inbox.has_subscription(inbox, *incarnation, filter).await.map_err(|it| it.to_string())? {
                // The pages alone prove nothing, because they can skip sessions that move to another range.
                removed.push(route);
            }
        }
        confirm_groups(node, range, groups).await?;
        node.dist.add(changed).await.map_err(|error| error.to_string())?;
        node.dist.remove(removed).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Hashes a subscription, so that millions of them fit in memory.
fn fingerprint(inbox: &ClientKey, incarnation: u64, filter: &SubscriptionFilter, options: SubscriptionOptions) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((inbox, incarnation, filter, options))
}

/// Reads a page of the subscriptions in one session range, or in all.
async fn subscriptions(node: &Node, range: Option<u64>, after: Option<Bytes>) -> Result<SubscriptionPage, String> {
    let page = match range {
        Some(range) => node.inbox.subscriptions_in(range, after, SUBSCRIPTIONS_PAGE).await,
        None => node.inbox.subscriptions(after, SUBSCRIPTIONS_PAGE).await,
    };
    page.map_err(|error| error.to_string())
}

/// Returns the Raft groups that this node uses for one session range, or for all.
fn groups_of(node: &Node, range: Option<u64>) -> Vec<RangeId> {
    let mut groups = node.inbox.lineages();
    groups.retain(|group| range.is_none_or(|range| group.id == range));
    groups
}

/// Waits until this node knows everything that one session range, or each, has committed. Fails unless `groups` have
/// answered: without a replica, a node reads from another Raft group before [`groups_of`] shows it.
async fn confirm_groups(node: &Node, range: Option<u64>, groups: &[RangeId]) -> Result<(), String> {
    let known = match range {
        Some(range) => node.inbox.linearize_range(range).await,
        None => node.inbox.linearize().await,
    };
    known.map_err(|error| error.to_string())?;
    let is_same = groups_of(node, range) == groups;
    is_same.then_some(()).ok_or_else(|| "a session range has changed its Raft group during the check".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::delivery::routes::{Ended, run_ended};
    use crate::testing::{Cluster, Fate, persistent, until};
    use base_types::QoS;
    use mqtt_codec::{Packet, Version};
    use tokio::sync::mpsc;

    #[tokio::test]
    async fn a_search_leaves_no_route_for_a_subscription_that_has_ended_meanwhile() {
        let cluster = Cluster::start(1).await;
        let (node, routes) = (&cluster.members[0].node, &cluster.members[0].to_routes);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe_all(["kept", "ended before", "ended during"], QoS::AtLeastOnce).await;
        let page = subscriptions(node, None, None).await.unwrap().subscriptions;
        node.dist.sweep(&|_, _, _| false).await.unwrap();
        device.unsubscribe("ended before").await;
        routes.doom("kept", Fate::Late);
        let overtake = async {
            until("the routes are in flight", || routes.has_come()).await;
            device.unsubscribe("ended during").await;
            routes.release().await;
        };
        let search = add_unless_ended(node, None, None, page.into_iter().map(lowest_route).collect());
        tokio::join!(search, overtake).0.unwrap();
        let mut filters = Vec::new();
        node.dist.each_route(&mut |route| filters.push(route.filter.to_text())).await.unwrap();
        assert_eq!(filters, ["kept"]);
    }

    #[tokio::test]
    async fn a_session_whose_recovery_is_being_undone_changes_no_routes() {
        for subscribes in [true, false] {
            let cluster = Cluster::start(2).await;
            let (member, original) = (&cluster.members[0], RangeId { id: 0, lineage: 1, epoch: 1 });
            let node = &member.node;
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            device.subscribe("a", QoS::AtLeastOnce).await;
            node.confirm_routes().await.unwrap();
            let (count, recovered) = (node.dist.route_count(), original.recovered(node.clock.wall(), 0, 1));
            *member.to_confirm.outlasted.lock() = Some(recovered);
            *member.to_inboxes.id.lock() = Some(recovered);
            if subscribes {
                device.ask_for("b", QoS::AtLeastOnce).await;
                while subscriptions(node, None, None).await.unwrap().subscriptions.len() == 1 {
                    tokio::task::yield_now().await;
                }
                assert_eq!(node.dist.route_count(), count);
                *member.to_inboxes.id.lock() = Some(original);
            } else {
                // This begins with the route, so it changes no subscription either.
                device.ask_to_unsubscribe("a").await;
            }
            match device.answer().await {
                Some(Packet::SubAck(ack)) => assert!(ack.reason_codes[0].is_error()),
                Some(Packet::UnsubAck(ack)) => {
                    assert!(ack.reason_codes[0].is_error());
                    assert_eq!(node.dist.route_count(), count);
                }
                other => panic!("not refused: {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_repair_removes_no_route_if_the_range_changes_its_raft_group_meanwhile() {
        let cluster = Cluster::start(1).await;
        let (node, sessions) = (&cluster.members[0].node, &cluster.members[0].to_inboxes);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("a", QoS::AtLeastOnce).await;
        let (mut inbox, incarnation, filter, options) =
            subscriptions(node, None, None).await.unwrap().subscriptions.remove(0);
        // Only the other Raft group has this session.
        inbox.client = ClientId::new("elsewhere").unwrap();
        let route = Route::to_inbox(inbox, ConnectionOrder { incarnation, number: 1 }, filter, options);
        node.dist.add(vec![route]).await.unwrap();
        let count = node.dist.route_count();
        let mut repair = Box::pin(repair_routes(node, None));
        assert!(repair.as_mut().now_or_never().is_none());
        *sessions.id.lock() = Some(RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(node.clock.wall(), 0, 1));
        assert!(repair.await.is_err());
        assert_eq!(node.dist.route_count(), count);
        repair_routes(node, None).await.unwrap();
        assert_eq!(node.dist.route_count(), count - 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_session_that_ended_only_in_an_undone_recovery_keeps_its_routes() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("a", QoS::AtLeastOnce).await;
        let (inbox, incarnation, filter, _) = subscriptions(node, None, None).await.unwrap().subscriptions.remove(0);
        let (count, (sender, ended)) = (node.dist.route_count(), mpsc::channel(1));
        sender.send(Ended { inbox, incarnation, subscriptions: vec![filter] }).await.unwrap();
        drop(sender);
        Box::pin(run_ended(Arc::clone(node), ended, CancellationToken::new())).await;
        assert_eq!(node.dist.route_count(), count);
    }
}
