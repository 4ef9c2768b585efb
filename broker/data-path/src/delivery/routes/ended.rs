//! Cleans up after ended sessions: removes their subscription routes, and passes their queued messages on to other
//! members of their shared subscriptions.

use crate::delivery::node::Node;
use crate::delivery::routing::{Filters, Member};
use base_types::{ClientKey, ConnectionOrder, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::{Receiver, Route};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use inbox_api::Giver;
use std::collections::HashSet;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Maximum number of ended sessions whose routes are removed together.
const BATCH: usize = 64;
/// Number of queues of a batch that are passed on at the same time.
const QUEUES_AT_ONCE: usize = 8;
/// Time after which the next batch begins beside an unfinished one, up to [`BATCHES_MAX`]. Messages for a range without
/// a majority wait for long, and must not hold back the others.
const STALLED: Duration = Duration::from_millis(500);
const BATCHES_MAX: usize = 16;

/// Ended persistent session, or queue of returned messages.
#[derive(Debug)]
pub struct Ended {
    pub(crate) inbox: ClientKey,
    pub(crate) incarnation: u64,
    pub(crate) subscriptions: Vec<SubscriptionFilter>,
}

impl Ended {
    fn as_member(&self) -> Member {
        let filters = Filters::new(self.subscriptions.iter().cloned());
        Member::new(self.inbox.clone(), Giver::Ended(self.incarnation), filters)
    }

    fn routes(&self) -> impl Iterator<Item = Route> {
        let any_connection = ConnectionOrder { incarnation: self.incarnation, number: Receiver::ANY_OWNER };
        let route =
            move |filter| Route::to_inbox(self.inbox.clone(), any_connection, filter, SubscriptionOptions::default());
        self.subscriptions.iter().cloned().map(route)
    }
}

/// Cleans up after ended sessions until `stop`. The store reports a session again until that has succeeded.
pub async fn run_ended(node: Arc<Node>, mut ended: mpsc::Receiver<Ended>, stop: CancellationToken) {
    let (mut batches, mut begun, mut is_waiting) = (FuturesUnordered::new(), HashSet::new(), false);
    loop {
        let mut sessions = Vec::new();
        tokio::select! {
            () = stop.cancelled() => return,
            Some(numbers) = batches.next() => {
                Vec::into_iter(numbers).for_each(|number| _ = begun.remove(&number));
                is_waiting = false;
            }
            () = tokio::time::sleep(STALLED), if is_waiting && batches.len() < BATCHES_MAX => is_waiting = false,
            count = ended.recv_many(&mut sessions, BATCH), if !is_waiting => {
                if count == 0 {
                    stop.run_until_cancelled(batches.count()).await;
                    return;
                }
                sessions.retain(|ended| begun.insert(ended.incarnation));
                if sessions.is_empty() {
                    continue;
                }
                let (node, numbers) = (&node, sessions.iter().map(|ended| ended.incarnation).collect::<Vec<_>>());
                batches.push(async move {
                    if let Err(error) = clean_up(node, sessions).await {
                        debug!(%error, "subscription routes of ended sessions could not be removed yet; tries again when the store reports these sessions again");
                    }
                    numbers
                });
                is_waiting = true;
            }
        }
    }
}

async fn clean_up(node: &Arc<Node>, mut sessions: Vec<Ended>) -> Result<(), String> {
    // Sessions that ended after a mistaken recovery return when it is undone, and a confirmation waits for that. This
    // node must also know which tenants were deleted.
    let is_recovered = node.inbox.lineages().iter().any(|range| range.recovered_at().is_some());
    if is_recovered && !(node.confirm_routes().await.is_ok() && node.refresh_access()) {
        return Err("the recovery of the sessions is not confirmed".to_owned());
    }
    sessions.retain(|ended| node.inbox.incarnation(&ended.inbox) != Some(ended.incarnation));
    let routes: Vec<_> = sessions.iter().flat_map(Ended::routes).collect();
    // Either way, this node then knows all members that have subscribed before the messages were left.
    if !routes.is_empty() {
        node.dist.retire(routes).await.map_err(|error| error.to_string())?;
    } else if !node.dist.catch_up().await {
        return Err("the route store has no leader".to_owned());
    }
    let passing = stream::iter(sessions).map(|ended| pass_on(node, ended)).buffer_unordered(QUEUES_AT_ONCE);
    let done: Vec<_> = passing.filter_map(ready).collect().await;
    node.inbox.settle_ended(&done).await.map_err(|error| error.to_string())
}

/// Passes on a queue, and returns its session if that has succeeded.
async fn pass_on(node: &Arc<Node>, ended: Ended) -> Option<(ClientKey, u64)> {
    if let Err(error) = ended.as_member().pass_on_left(node).await {
        debug!(client = %ended.inbox.client, %error, "the messages of this client's ended session could not be passed on yet; tries again when the store reports the session again");
        return None;
    }
    Some((ended.inbox, ended.incarnation))
}
