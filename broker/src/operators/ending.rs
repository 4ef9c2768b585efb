//! Ends connections and persistent sessions of clients when an operator requests it.

use super::clients::id;
use base_types::{ClientKey, Incarnation, NodeId, NodeRun, TenantId, WallMs};
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use inbox_api::{Adopts, Attach, AttachError, InboxError, WillFate};
use management::model::{EndedSessions, SleepingSession};
use management::words::count;
use mqtt_codec::ReasonCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum number of persistent sessions that are ended at the same time.
const AT_ONCE: usize = 256;
/// Maximum time for which an operator's request waits until the connections have ended.
const ENDS_WITHIN: Duration = Duration::from_secs(2);
/// Id of a node that doesn't exist. To delete the session of a disconnected client, the broker takes the session over
/// as if the client had connected to a node with this id.
const NO_NODE: NodeRun = NodeRun { node: NodeId(0), incarnation: Incarnation(0) };

/// Ends the connections of clients to this node. Returns the clients that were connected.
pub(super) async fn disconnect(node: &Node, tenant: &TenantId, client_ids: Vec<String>) -> Vec<String> {
    let mut ended = Vec::new();
    let mut ending = Vec::new();
    for client in client_ids {
        let Some(session) = id(tenant, &client).and_then(|id| node.connection_of(&id)) else { continue };
        ending.push(node.disconnect_and_notify(session, ReasonCode::AdministrativeAction, WillFate::Publish));
        ended.push(client);
    }
    drop(timeout(ENDS_WITHIN, join_all(ending)).await);
    ended
}

/// Ends the persistent sessions of clients, connected or not. Returns the clients that had a session, or `None` if
/// other nodes lead the ranges of all these sessions.
pub(super) async fn end_sessions(
    node: &Arc<Node>,
    tenant: &TenantId,
    client_ids: Vec<String>,
) -> Option<EndedSessions> {
    end_all(node, tenant, client_ids.into_iter().map(|client| (client, None)).collect()).await
}

/// Ends persistent sessions of disconnected clients. A client that has connected since its session was looked up keeps
/// it. Returns the same as [`end_sessions`].
pub(super) async fn end_sleeping(
    node: &Arc<Node>,
    tenant: &TenantId,
    sessions: Vec<SleepingSession>,
) -> Option<EndedSessions> {
    let since = |session: SleepingSession| (session.client_id, Some(WallMs(session.asleep_since_millis)));
    end_all(node, tenant, sessions.into_iter().map(since).collect()).await
}

async fn end_all(
    node: &Arc<Node>,
    tenant: &TenantId,
    sessions: Vec<(String, Option<WallMs>)>,
) -> Option<EndedSessions> {
    let ids = || sessions.iter().filter_map(|(client, since)| Some((id(tenant, client)?, *since)));
    let led: Vec<_> = ids().filter(|(inbox, _)| node.inbox.leads_session(inbox)).collect();
    if !node.inbox.leads() || led.is_empty() && ids().next().is_some() {
        return None;
    }
    let (mut ended, mut kept) = (Vec::new(), Vec::new());
    for some in led.chunks(AT_ONCE) {
        // Each session ends in a task of its own, which continues even if the operator cancels the request.
        let ending = some
            .iter()
            .cloned()
            .map(|(inbox, since)| base_task::isolated("operator request").spawn(end(Arc::clone(node), inbox, since)));
        for ((inbox, _), outcome) in some.iter().zip(join_all(ending).await) {
            let client = inbox.client.as_str();
            match outcome {
                Ok(Ok(true)) => ended.push(client.to_owned()),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => kept.push((client, error.to_string())),
                Err(error) => kept.push((client, error.to_string())),
            }
        }
    }
    Some(match kept.first() {
        None => EndedSessions::All(ended),
        Some((client, error)) => {
            let kept = count(kept.len() as u64, "session");
            EndedSessions::Partly { ended, why: format!("could not end {kept}, such as that of {client:?}: {error}") }
        }
    })
}

/// Ends the session of a client in the way in which a new connection with Clean Start and without session expiry would
/// end it, except that a deferred will stays. With `asleep_since`, the session ends only if its client disconnected at
/// that time and has not connected since. Returns whether the client had such a session.
///
/// # Errors
/// Fails if the session may still exist, because its store did not confirm the change.
async fn end(node: Arc<Node>, inbox: ClientKey, asleep_since: Option<WallMs>) -> Result<bool, InboxError> {
    let Some(found) = node.inbox.view(&inbox, 0, 0)? else { return Ok(false) };
    if asleep_since.is_some() && found.summary.detached_at != asleep_since {
        return Ok(false);
    }
    let (by, since) = match asleep_since {
        Some(_) => (NO_NODE, 1),
        None => (node.run, node.next_connection_number()),
    };
    let limits = node.tenants.settings(&inbox.tenant).queue_limits();
    let attach = Attach {
        inbox,
        clean_start: true,
        expiry_secs: 0,
        owner: found.summary.owner,
        adopts: Adopts::Anybodys,
        rules: inbox_api::SessionRules::Unknown,
        node: by,
        since,
        will: None,
        limits,
        expected: asleep_since.map(|_| found.summary.version),
    };
    match node.inbox.attach(attach).await {
        // Such a connection gets no persistent session, so there is none to end.
        Ok(_) => Ok(true),
        // The client has connected again, and keeps its session.
        Err(AttachError::Superseded | AttachError::NotOwner) => Ok(false),
        Err(AttachError::Inbox(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hermod_data_path::testing::{Cluster, Fate, persistent, until};
    use mqtt_codec::Version;
    use tokio::task::JoinHandle;

    const CLIENT: &str = "meter-7";

    fn all(clients: &[&str]) -> EndedSessions {
        EndedSessions::All(clients.iter().map(ToString::to_string).collect())
    }

    /// Connects and disconnects a client, and returns its session as a search finds it.
    async fn sleep(cluster: &Cluster, node: usize) -> SleepingSession {
        drop(cluster.connect(node, persistent(Version::V5, CLIENT)).await);
        let since = || {
            let view = cluster.members[0].node.inbox.view(&id(&TenantId::default(), CLIENT).unwrap(), 0, 0).unwrap();
            view.and_then(|view| view.summary.detached_at)
        };
        until("the session has no connection", || since().is_some()).await;
        SleepingSession { client_id: CLIENT.to_owned(), asleep_since_millis: since().unwrap().0 }
    }

    /// Begins to delete the session of a disconnected client. The deletion has passed all checks of the node, but
    /// reaches the session store only when the test releases it.
    async fn begin_late_deletion(cluster: &Cluster) -> JoinHandle<Option<EndedSessions>> {
        let found = sleep(cluster, 1).await;
        let leader = &cluster.members[0];
        leader.to_inboxes.doom(CLIENT, Fate::Late);
        let node = Arc::clone(&leader.node);
        let deletion = tokio::spawn(async move { end_sleeping(&node, &TenantId::default(), vec![found]).await });
        until("the deletion is on its way", || leader.to_inboxes.has_come()).await;
        deletion
    }

    #[tokio::test]
    async fn a_client_that_returns_while_its_old_session_is_deleted_keeps_it() {
        let cluster = Cluster::start(2).await;
        let leader = &cluster.members[0];
        for back_at in [0, 1] {
            let deletion = begin_late_deletion(&cluster).await;
            let mut client = cluster.connect(back_at, persistent(Version::V5, CLIENT)).await;
            assert!(client.session_present);
            leader.to_inboxes.release().await;
            assert_eq!(deletion.await.unwrap(), Some(all(&[])), "node {back_at}");
            client.subscribe("a", base_types::QoS::AtLeastOnce).await;
        }
    }

    #[tokio::test]
    async fn a_client_that_returns_and_leaves_while_its_old_session_is_deleted_keeps_it() {
        let cluster = Cluster::start(2).await;
        let leader = &cluster.members[0];
        for back_at in [0, 1] {
            let deletion = begin_late_deletion(&cluster).await;
            sleep(&cluster, back_at).await;
            leader.to_inboxes.release().await;
            assert_eq!(deletion.await.unwrap(), Some(all(&[])), "node {back_at}");
            assert!(cluster.connect(back_at, persistent(Version::V5, CLIENT)).await.session_present);
        }
    }

    #[tokio::test]
    async fn a_session_is_deleted_only_as_it_was_found() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let old = sleep(&cluster, 0).await;
        cluster.skip(Duration::from_secs(1));
        let new = sleep(&cluster, 0).await;
        assert_eq!(end_sleeping(node, &TenantId::default(), vec![old]).await, Some(all(&[])));
        assert_eq!(end_sleeping(node, &TenantId::default(), vec![new]).await, Some(all(&[CLIENT])));
        assert!(!cluster.connect(0, persistent(Version::V5, CLIENT)).await.session_present);
    }

    #[tokio::test]
    async fn a_session_that_its_store_has_not_deleted_is_not_reported_as_ended() {
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        sleep(&cluster, 0).await;
        member.to_inboxes.doom(CLIENT, Fate::Refused);
        let clients = vec!["meter-8".to_owned(), CLIENT.to_owned()];
        let ended = end_sessions(&member.node, &TenantId::default(), clients).await;
        let is_told = |why: &str| why.starts_with("could not end 1 session, such as that of \"meter-7\": ");
        assert!(
            matches!(&ended, Some(EndedSessions::Partly { ended, why }) if ended.is_empty() && is_told(why)),
            "{ended:?}"
        );
        assert!(cluster.connect(0, persistent(Version::V5, CLIENT)).await.session_present);
    }
}
