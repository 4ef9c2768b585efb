//! Access of a node to the replicated subscription routes: proposes changes to their Raft group, and finds the
//! receivers of a topic in the node's index.

use crate::api::{DistError, DistListener, InboxLives, InboxMatch, Matches, Receiver, Route, StreamMatch};
use crate::claims::{Claims, Request};
use crate::command::{Command, Op, Reply};
use crate::index::{Resets, RouteIndex};
use crate::schema::{self, KeyKind};
use crate::tombstones::Revision;
use base_kv_api::{KvError, MutateError, RangeClient, RangeId, Visit};
use base_types::{ClientKey, ConnectionOrder, Message, NodeRun, TenantId, TopicName};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use stream_api::{Stream, stored_size};
use tokio::time::{Instant, sleep_until};

/// Subscription routes as the broker on a node uses them: changes go through a Raft group, and the receivers of a topic
/// come from the index of this node.
#[derive(Clone)]
pub struct DistWorker {
    range: Arc<dyn RangeClient>,
    index: Arc<RouteIndex>,
    /// Recovered Raft groups for which this node has claimed session ranges, by the number of the range.
    claimed: Arc<Mutex<BTreeMap<u64, RangeId>>>,
    group_of: Arc<OnceLock<Box<GroupOf>>>,
}

/// Returns the Raft group from which this node knows a persistent session.
type GroupOf = dyn Fn(&ClientKey) -> Option<RangeId> + Send + Sync;

/// Time for which a failed change of subscription routes is repeated.
const DEADLINE: Duration = Duration::from_secs(5);
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// Maximum number of Raft commands that are in flight at once when many subscription routes are added or removed
/// together.
const COMMANDS_AT_ONCE: usize = 16;
/// Maximum number of stored routes that one read visits while it looks for routes to remove.
const PAGE: usize = 1024;
/// First format version of the Raft log in which the route to a stream says which messages the stream can store.
const ROOM_FORMAT: u32 = 5;
/// First format version of the Raft log with claims and [`Op::Sweep`].
const CLAIM_FORMAT: u32 = 5;
/// First format version of the Raft log with [tombstones](crate::tombstones).
const TOMBSTONE_FORMAT: u32 = 5;

impl DistWorker {
    /// Creates the access to the Raft group `range`, whose state machine updates `index` on this node.
    #[must_use]
    pub fn new(range: Arc<dyn RangeClient>, index: Arc<RouteIndex>) -> Self {
        Self { range, index, claimed: Arc::default(), group_of: Arc::default() }
    }

    /// Returns the counter that tells whether the routes on this node were replaced.
    #[must_use]
    pub fn resets(&self) -> Resets {
        self.index.resets()
    }

    /// Returns the ID of the Raft group, see [`RangeClient::lineage`].
    #[must_use]
    pub fn lineage(&self) -> Option<RangeId> {
        self.range.lineage()
    }

    /// Returns whether a recovery of any store is about to be undone, see [`RangeClient::is_outlasted`].
    pub async fn is_outlasted(&self, recovered: RangeId) -> bool {
        self.range.is_outlasted(recovered).await
    }

    /// Returns the claims of the session ranges. Reads only local memory.
    #[must_use]
    pub fn claims(&self) -> Claims {
        self.index.claims()
    }

    /// Returns whether the Raft group of a session range has to claim it before it changes or relies on its routes.
    #[must_use]
    pub fn needs_claim(&self, group: RangeId) -> bool {
        match self.claims().get(&group.id) {
            Some(claim) => claim.group != group,
            None => group.recovered_at().is_some() && self.range.may_write(CLAIM_FORMAT),
        }
    }

    /// Claims a session range for the Raft group that this node uses, if that is needed. Once an earlier group claims
    /// the range back, this node can't change the routes of sessions and streams until it leaves `group`.
    ///
    /// # Errors
    /// When the Raft group of the routes refuses the change or does not answer.
    pub async fn claim(&self, group: RangeId) -> Result<(), DistError> {
        if self.needs_claim(group) {
            self.propose(Request::Claim(group).encode(), true).await?;
        }
        self.leave_other_groups(&[group]);
        if group.recovered_at().is_some() && self.claims().contains_key(&group.id) {
            self.claimed().insert(group.id, group);
        }
        Ok(())
    }

    /// Records that this node now uses these Raft groups for their session ranges, instead of any that it has claimed
    /// the ranges for.
    pub fn leave_other_groups(&self, groups: &[RangeId]) {
        // Range 0 has all sessions, so it shares some with each of the other ranges.
        let overlap = |one: u64, other: u64| one == other || one == 0 || other == 0;
        self.claimed().retain(|range, claimed| groups.iter().all(|it| !overlap(it.id, *range) || *it == *claimed));
    }

    /// Sets the function that returns the Raft group from which this node knows a persistent session. From then on, a
    /// change of the routes to a recovered group is committed only under its claim. Only the first call has an effect.
    pub fn follow_groups(&self, group_of: impl Fn(&ClientKey) -> Option<RangeId> + Send + Sync + 'static) {
        self.group_of.get_or_init(|| Box::new(group_of));
    }

    /// Returns the recovered Raft groups on which a change of these routes may rely.
    fn recovered_groups(&self, routes: &[Route]) -> Vec<RangeId> {
        if routes.iter().all(|route| matches!(route.receiver, Receiver::Node(_))) {
            return Vec::new();
        }
        let mut groups: Vec<RangeId> = self.claimed().values().copied().collect();
        let Some(group_of) = self.group_of.get().filter(|_| self.range.may_write(CLAIM_FORMAT)) else { return groups };
        for route in routes {
            if let Receiver::Inbox { client, .. } = &route.receiver
                && let Some(group) = group_of(&ClientKey { tenant: route.tenant.clone(), client: client.clone() })
                && group.recovered_at().is_some()
                && !groups.contains(&group)
            {
                groups.push(group);
            }
        }
        groups
    }

    fn claimed(&self) -> MutexGuard<'_, BTreeMap<u64, RangeId>> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the listener that is notified when routes to this node were removed. Only the first call has an effect.
    pub fn listen(&self, listener: Arc<dyn DistListener>) {
        self.index.listen(listener);
    }

    async fn remove_where(&self, op: Op, mut unwanted: impl FnMut(&Route) -> bool + Send) -> Result<u64, DistError> {
        let mut removed = 0;
        let mut from = Some(KeyKind::Route.keys().start.to_vec());
        while let Some(start) = from {
            let (page, next) = self.page(&start, &mut unwanted)?;
            removed += page.len() as u64;
            self.change(op, &page).await?;
            tokio::task::yield_now().await;
            from = next;
        }
        Ok(removed)
    }

    /// Returns those of the given routes that have to be added. Leaves out a route if it is stored already, or if a
    /// newer connection of the same client has stored its own.
    ///
    /// # Errors
    /// When the replica can't be read.
    pub fn missing(&self, mut routes: Vec<Route>) -> Result<Vec<Route>, DistError> {
        routes.retain(|route| route.filter.stream().is_none());
        let mut failed = None;
        let read = self.range.read(&mut |keys| {
            routes.retain(|route| {
                let mut key = Vec::new();
                schema::encode_key(route, &mut key);
                match keys.get(&key) {
                    Ok(stored) => !stored.is_some_and(|value| {
                        schema::decode(key.into(), value).is_ok_and(|stored| stored == *route || stored.outranks(route))
                    }),
                    Err(error) => {
                        failed = Some(error);
                        false
                    }
                }
            });
            failed.take().map_or(Ok(()), Err)
        });
        read.map_err(unreadable)?;
        Ok(routes)
    }

    /// Reads the next page of routes. Returns those for which `unwanted` returns true, and the key at which the next
    /// page begins. The returned routes have [`Receiver::ANY_OWNER`], so that they can be removed whichever connection
    /// set them.
    fn page(
        &self,
        start: &[u8],
        unwanted: &mut (dyn FnMut(&Route) -> bool + Send),
    ) -> Result<(Vec<Route>, Option<Vec<u8>>), DistError> {
        let (mut seen, mut next) = (0, None);
        let mut found = Vec::new();
        let end = KeyKind::Route.keys().end;
        let read = self.range.read(&mut |keys| {
            keys.scan(start..&end, &mut |key, value| {
                if seen == PAGE {
                    next = Some(key.to_vec());
                    return Visit::Enough;
                }
                seen += 1;
                match schema::decode(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)) {
                    Ok(route) if unwanted(&route) => found.push(route.of_any_owner()),
                    Ok(_) => {}
                    Err(error) => {
                        tracing::error!(%error, "skipped a stored subscription route that can't be decoded: {error}")
                    }
                }
                Visit::More
            })
        });
        read.map_err(unreadable)?;
        Ok((found, next))
    }

    /// Changes routes. They can be removed although the disk is nearly full.
    async fn change(&self, op: Op, routes: &[Route]) -> Result<(), DistError> {
        self.commit(op, None, routes, matches!(op, Op::Remove | Op::Sweep)).await
    }

    async fn commit(
        &self,
        op: Op,
        since: Option<Revision>,
        routes: &[Route],
        from_reserve: bool,
    ) -> Result<(), DistError> {
        let groups = self.recovered_groups(routes);
        let mut replies = stream::iter(Command::encode(op, since, routes))
            .map(|command| self.propose(Request::Change(groups.clone(), command).encode(), from_reserve))
            .buffered(COMMANDS_AT_ONCE);
        while let Some(reply) = replies.next().await {
            reply?;
        }
        Ok(())
    }

    /// Proposes a command until its outcome is known.
    async fn propose(&self, command: Bytes, from_reserve: bool) -> Result<(), DistError> {
        let reply = patiently(|| match from_reserve {
            true => self.range.mutate_from_reserve(command.clone()),
            false => self.range.mutate(command.clone()),
        })
        .await?;
        let cause = if *reply == [Reply::Done as u8] {
            return Ok(());
        } else if *reply == [Reply::Displaced as u8] {
            "this node uses a session range whose recovery is being undone"
        } else if *reply == [Reply::TooOld as u8] {
            "the change was delayed for too long, or this node's replica of the routes is far behind"
        } else {
            "the replicas can't decode the command; do all nodes run the same version?"
        };
        Err(DistError::Unavailable { cause: cause.to_owned() })
    }
}

fn unreadable(KvError { doing, cause }: KvError) -> DistError {
    DistError::Unavailable { cause: format!("{doing}: {cause}") }
}

/// Repeats a request to the Raft group until it succeeds or the deadline passes. Applying a change of routes twice does
/// no harm, so an attempt with an unknown outcome is repeated too.
async fn patiently<T, F>(mut attempt: impl FnMut() -> F) -> Result<T, DistError>
where
    F: Future<Output = Result<T, MutateError>>,
{
    let deadline = Instant::now() + DEADLINE;
    let mut backoff = BACKOFF_MIN;
    let mut unknown = false;
    loop {
        let error = match attempt().await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        unknown |= error == MutateError::Unknown;
        let again = Instant::now() + backoff;
        // `Joining` means that data from other nodes may replace this node's data. The route is valid in that data too.
        let may_repeat = error.is_retryable() || matches!(error, MutateError::Unknown | MutateError::Joining);
        if !may_repeat || again > deadline {
            let cause = error.to_string();
            return Err(if unknown { DistError::Unknown } else { DistError::Unavailable { cause } });
        }
        sleep_until(again).await;
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

impl DistWorker {
    /// Adds routes. Returns when they are committed and in the index of this node. A stored route that outranks a new
    /// one ([`Route::outranks`]) stays as it is: a connection that lost its session to another one can't change the
    /// subscriptions of the new owner. A subscription to a stream gets no route.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn add(&self, routes: Vec<Route>) -> Result<(), DistError> {
        self.add_since(None, routes).await
    }

    /// Returns the revision to pass to [`Self::add_since`], or `None` while a node runs release 0.3.0. Read it before
    /// the session store confirms the subscriptions.
    #[must_use]
    pub fn revision(&self) -> Option<Revision> {
        self.range.may_write(TOMBSTONE_FORMAT).then(|| self.index.revision())
    }

    /// Works as [`DistWorker::add`], but leaves out the routes that the same or a newer connection has
    /// [retired](Self::retire) after the revision `since`.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer. It may refuse a revision that is over a minute old.
    pub async fn add_since(&self, since: Option<Revision>, mut routes: Vec<Route>) -> Result<(), DistError> {
        routes.retain(|route| route.filter.stream().is_none());
        self.commit(Op::Add, since, &routes, false).await
    }

    /// Works as [`DistWorker::add_since`], but also while the disk is nearly full. Use it only for routes that replace
    /// stored ones, or whose number has a small limit.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn renew(&self, since: Option<Revision>, mut routes: Vec<Route>) -> Result<(), DistError> {
        routes.retain(|route| route.filter.stream().is_none());
        self.commit(Op::Add, since, &routes, true).await
    }

    /// Adds only those routes that are missing in this node's replica, and returns their number. Otherwise works as
    /// [`DistWorker::add`].
    ///
    /// # Errors
    /// When the replica can't be read, or the Raft group refuses the change or does not answer.
    pub async fn ensure(&self, routes: Vec<Route>) -> Result<u64, DistError> {
        let missing = self.missing(routes)?;
        self.change(Op::Add, &missing).await?;
        Ok(missing.len() as u64)
    }

    /// Removes routes; their subscription options don't matter. A route that does not exist is no error. A stored route
    /// that outranks the given one stays, as for [`DistWorker::add`]. [`Receiver::ANY_OWNER`] removes the route
    /// to a persistent session, whichever connection set the route.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn remove(&self, routes: Vec<Route>) -> Result<(), DistError> {
        self.change(Op::Remove, &routes).await
    }

    /// Works as [`DistWorker::remove`], for routes to persistent sessions. No earlier change by the same
    /// or an older connection can bring them back, however late it arrives, if it has used [`Self::add_since`].
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn retire(&self, routes: Vec<Route>) -> Result<(), DistError> {
        self.commit(Op::Remove, self.revision(), &routes, true).await
    }

    /// Waits until the local replica has all changes committed before the call. Returns whether a leader confirmed it.
    pub async fn catch_up(&self) -> bool {
        self.range.linearize().await.is_ok()
    }

    /// Removes all routes to `run`, a node process that has crashed or was restarted, and to earlier processes of the
    /// same node. Returns how many routes there were. Any node may call this, also repeatedly: a command that the
    /// process sent before it died may be committed after this call, and add routes again. So check
    /// [`DistWorker::runs`], and repeat the call if the process is still listed. If the process is alive after all, it
    /// is notified by [`DistListener::own_routes_lost`].
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer. Routes that were removed before the error stay
    /// removed.
    pub async fn forget_run(&self, run: NodeRun) -> Result<u64, DistError> {
        // Wait until the local replica has all routes that these processes wrote, since only this replica is searched.
        patiently(|| self.range.linearize()).await?;
        let is_dead = |other: &NodeRun| other.node == run.node && other.incarnation <= run.incarnation;
        if !self.index.runs().iter().any(|(run, _)| is_dead(run)) {
            return Ok(0);
        }
        self.remove_where(Op::Forget, |route| matches!(&route.receiver, Receiver::Node(run) if is_dead(run))).await
    }

    /// Returns the node processes that routes lead to, in order, each with the number of its routes. Reads only local
    /// memory.
    pub fn runs(&self) -> Vec<(NodeRun, usize)> {
        self.index.runs()
    }

    /// Returns whether a route leads from a topic to the persistent session with this number. Reads only local memory,
    /// and doesn't visit the other receivers.
    pub fn leads_to(&self, topic: &TopicName, id: &ClientKey, incarnation: u64) -> bool {
        self.index.leads_to(topic, id, incarnation)
    }

    /// Returns whether a newer connection of a client than this one has set a route to its persistent session. Reads
    /// only local memory.
    pub fn has_newer_connection(&self, id: &ClientKey, than: ConnectionOrder) -> bool {
        self.index.has_newer_connection(id, than)
    }

    /// Returns whether this node leads the Raft group of the routes. Only the leader cleans up outdated routes.
    pub fn leads(&self) -> bool {
        self.index.leads()
    }

    /// Removes the routes to persistent sessions that no longer exist, according to `lives(tenant, client,
    /// incarnation)`. Returns how many. It is meant for the background: it reads all routes in pages, and yields to
    /// other tasks between them.
    ///
    /// # Errors
    /// When the replica can't be read, or the Raft group refuses a change or does not answer. Routes that were removed
    /// before the error stay removed.
    pub async fn sweep(&self, lives: &InboxLives<'_>) -> Result<u64, DistError> {
        let op = if self.range.may_write(CLAIM_FORMAT) { Op::Sweep } else { Op::Remove };
        self.remove_where(op, |route| match &route.receiver {
            Receiver::Node(_) | Receiver::Stream(_) => false,
            Receiver::Inbox { client, incarnation, .. } => !lives(&route.tenant, client, *incarnation),
        })
        .await
    }

    /// Passes each route in this node's replica to `each`. Yields to other tasks between pages.
    ///
    /// # Errors
    /// When the replica can't be read.
    pub async fn each_route(&self, each: &mut (dyn FnMut(&Route) + Send)) -> Result<(), DistError> {
        let mut from = Some(KeyKind::Route.keys().start.to_vec());
        while let Some(start) = from {
            (_, from) = self.page(&start, &mut |route: &Route| {
                each(route);
                false
            })?;
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Finds the receivers of messages to `topic`, and appends them to `into`. Does no I/O, and takes well under a
    /// microsecond when little matches.
    pub fn matches(&self, tenant: &TenantId, topic: &TopicName, into: &mut Matches) {
        self.index.matches(tenant, topic, into);
    }

    /// Like [`Self::matches`], but converts the persistent sessions and appends them to `sessions`, so that a large
    /// fleet needs only one list. `convert` runs while the index is locked.
    pub fn matches_as<T>(
        &self,
        tenant: &TenantId,
        topic: &TopicName,
        into: &mut Matches,
        sessions: &mut Vec<T>,
        convert: impl Fn(InboxMatch) -> Option<T>,
    ) {
        self.index.matches_as(tenant, topic, into, sessions, convert);
    }

    /// Returns the routes that a stream needs, in the newest form that all nodes can read.
    pub fn routes_of(&self, stream: &Stream) -> Vec<Route> {
        match self.range.may_write(ROOM_FORMAT) {
            true => Route::with_room(stream).collect(),
            false => Route::of_stream(stream).collect(),
        }
    }

    /// Returns a stream that matches a message, but can't store it. Usually needs no lookup.
    #[inline]
    pub fn refusing_stream(&self, tenant: &TenantId, message: &Message) -> Option<Arc<StreamMatch>> {
        if self.index.has_room(tenant, stored_size(message)) {
            return None;
        }
        let mut matches = Matches::default();
        self.matches(tenant, &message.topic, &mut matches);
        matches.streams.into_iter().find(|stream| !stream.takes(message))
    }

    /// Returns all routes to streams. Reads only local memory.
    pub fn stream_routes(&self) -> Vec<Route> {
        self.index.stream_routes()
    }

    /// Returns how many routes the cluster has, according to this node's replica.
    pub fn route_count(&self) -> usize {
        self.index.route_count()
    }
}

#[cfg(test)]
#[path = "worker_test.rs"]
mod worker_test;
