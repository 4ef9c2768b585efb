//! Checks whether an API token has been removed, for requests that operators also need without a quorum.

use super::editor::Editor;
use super::peers;
use crate::cluster::Membership;
use axum::http::StatusCode;
use base_kv_api::RangeId;
use base_rpc::Mesh;
use base_types::{NodeId, TenantId};
use futures_util::future::{join, join_all};
use hermod_data_path::delivery::node::Node;
use management::AskError;
use management::ask::{self, StoredToken};
use metadata_store::{Author, ChangeError, Key, Store, Table, Version, View};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use telemetry::Caller;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum wait for a quorum, before the other nodes are asked about a token.
const QUORUM_WAIT: Duration = Duration::from_millis(500);
/// Maximum wait for their responses.
const PEER_WAIT: Duration = Duration::from_secs(1);
/// Pause between two questions about the tokens of pending changes.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Fails if the author's token was removed before the call. The token of a tenant needs a quorum (P13). For other
/// tokens, `ask_peers` stands in for a missing quorum, and returns whether another node knows of the removal.
pub(crate) async fn token<F: Future<Output = bool>>(
    store: &Store,
    author: Author,
    ask_peers: impl FnOnce(StoredToken) -> F,
) -> Result<(), AskError> {
    let of_cluster = author.token.clone().filter(|_| author.tenant.is_none());
    let editor = Editor::new(store, None, author);
    let Some((key, version)) = of_cluster else { return editor.confirm_token().await };
    if !reaches_quorum(store).await && learn_removal(store.view(), &key, version, ask_peers).await {
        return Err(AskError::Status(StatusCode::UNAUTHORIZED, ChangeError::TokenRemoved.to_string()));
    }
    editor.check_token()
}

/// Returns whether this node catches up with a quorum within [`QUORUM_WAIT`].
pub(super) async fn reaches_quorum(store: &Store) -> bool {
    timeout(QUORUM_WAIT, Box::pin(store.catch_up())).await.unwrap_or(false)
}

/// Returns whether `ask_peers` reports that a token was removed. It then stays out of force without these peers.
pub(super) async fn learn_removal<F: Future<Output = bool>>(
    view: &View,
    key: &Key,
    version: Version,
    ask_peers: impl FnOnce(StoredToken) -> F,
) -> bool {
    let is_gone = ask_peers(describe(view, key, version)).await;
    if is_gone {
        view.mark_removed(key, version);
        // If this fails, the view follows once it is available again.
        drop(view.refresh());
    }
    is_gone
}

/// Fails for the token of a tenant unless the recoveries stand that this node had `recovered` before it confirmed the
/// token. The tenant's name may have another bearer in the history of a recovery that is being undone (P13).
pub(crate) async fn history(node: &Node, caller: &Caller, recovered: &[RangeId]) -> Result<(), AskError> {
    if caller.is_confined && !node.recoveries_stand(recovered).await {
        return Err(AskError::Failed("a recovery is replacing this node's data; try again".to_owned()));
    }
    Ok(())
}

/// Returns whether another node knows that a token was removed. A pending token is gone from `view` afterwards if
/// the change that created it is void.
pub(crate) async fn ask_peers(view: &View, membership: Option<&Membership>, token: StoredToken) -> bool {
    let Some(membership) = membership else { return false };
    let (mesh, nodes, is_pending) = (&*membership.rpc, others(membership), token.seen_at.is_none());
    let withdrawn = async {
        if is_pending {
            withdraw_void(view, mesh, &nodes).await;
        }
    };
    join(ask_nodes(mesh, &nodes, token), withdrawn).await.0
}

/// Returns the nodes to ask, including nodes that count as dead, because data from them can arrive before gossip
/// reports their return.
fn others(membership: &Membership) -> Vec<NodeId> {
    let members = membership.cluster.members().borrow().clone();
    members.nodes.values().map(|it| it.run.node).filter(|node| *node != members.me).collect()
}

/// Withdraws void changes whenever this node has no quorum, until `stop` is cancelled.
pub(crate) async fn watch_pending(store: Arc<Store>, membership: Arc<Membership>, stop: CancellationToken) {
    while stop.run_until_cancelled(sleep(ASK_EVERY)).await.is_some() {
        if !store.has_quorum() {
            withdraw_void(store.view(), &*membership.rpc, &others(&membership)).await;
        }
    }
}

/// Takes the pending changes out of force that one of these nodes knows to be void, because their token was removed.
/// That token goes out of force too.
pub(crate) async fn withdraw_void(view: &View, mesh: &dyn Mesh, nodes: &[NodeId]) {
    // A change can require several tokens. With one question for each, the answer tells which one was removed.
    let mut by_token: BTreeMap<(Key, Version), Vec<Version>> = BTreeMap::new();
    for (id, key, version) in view.required_tokens() {
        by_token.entry((key, version)).or_default().push(id);
    }
    let (mut asked, mut answers) = (Vec::new(), Vec::new());
    for ((key, version), ids) in by_token {
        let token = describe(view, &key, version);
        let changes: Vec<_> = ids.into_iter().map(|id| ((id.number, id.node.0), token.clone())).collect();
        for node in nodes {
            asked.push((key.clone(), version));
            answers.push(timeout(PEER_WAIT, peers::ask(mesh, *node, ask::VoidChanges { changes: changes.clone() })));
        }
    }
    let (answers, mut void) = (join_all(answers).await, BTreeSet::new());
    for ((key, version), answer) in asked.into_iter().zip(answers) {
        if let Ok(Ok(ids)) = answer
            && !ids.is_empty()
        {
            // This comes first, because a void change may be all that keeps the token out of force.
            view.mark_removed(&key, version);
            void.extend(ids.into_iter().map(version_of));
        }
    }
    if !void.is_empty() {
        view.mark_void(&void);
        warn!(
            changes = void.len(),
            "some pending changes no longer apply, because another node knows that their API token was removed; \
             repeat those that are still wanted"
        );
    }
    // Another call may have just marked changes. If this fails, the view follows once it is available again.
    drop(view.refresh());
}

/// Returns whether one of these nodes responds in time that a token was removed.
pub(super) async fn ask_nodes(mesh: &dyn Mesh, nodes: &[NodeId], token: StoredToken) -> bool {
    let mut answers = Vec::new();
    for node in nodes {
        answers.push(timeout(PEER_WAIT, peers::ask(mesh, *node, ask::IsTokenRemoved(token.clone()))));
    }
    join_all(answers).await.contains(&Ok(Ok(true)))
}

/// Describes a version of a token for other nodes.
pub(super) fn describe(view: &View, key: &Key, version: Version) -> StoredToken {
    let (tenant, name) = (key.tenant.as_str().to_owned(), key.name.clone());
    StoredToken { tenant, name, version: (version.number, version.node.0), seen_at: view.seen_at(key, version) }
}

/// Answers [`ask::IsTokenRemoved`].
pub(crate) fn is_removed(view: &View, token: &StoredToken) -> bool {
    let Ok(tenant) = TenantId::new(token.tenant.clone()) else { return false };
    view.has_removed(&Key::new(Table::Tokens, &tenant, &token.name), version_of(token.version), token.seen_at)
}

/// Answers [`ask::VoidChanges`]. A change that has been decided may have been committed before the removal.
pub(crate) fn void_changes(view: &View, changes: &[((u64, u64), StoredToken)]) -> Vec<(u64, u64)> {
    // In the other order, the change and then the removal could be committed between the two reads.
    let void = changes.iter().filter(|(id, token)| is_removed(view, token) && view.is_undecided(version_of(*id)));
    void.map(|(id, _)| *id).collect()
}

fn version_of((number, node): (u64, u64)) -> Version {
    Version { number, node: NodeId(node) }
}
