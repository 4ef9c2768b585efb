//! Checks whether an API token has been removed, for requests that operators also need without a quorum.

use super::editor::Editor;
use super::peers;
use crate::cluster::Membership;
use axum::http::StatusCode;
use base_kv_api::RangeId;
use base_rpc::Mesh;
use base_types::{NodeId, TenantId};
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use management::{AskError, ask};
use metadata_store::{Author, ChangeError, Key, Store, Table, Version, View};
use std::time::Duration;
use telemetry::Caller;
use tokio::time::timeout;

/// Maximum wait for a quorum, before the other nodes are asked about a token for the whole cluster.
const QUORUM_WAIT: Duration = Duration::from_millis(500);
/// Maximum wait for their responses.
const PEER_WAIT: Duration = Duration::from_secs(1);

/// Fails if the author's token was removed before the call. The token of a tenant needs a quorum (P13). For other
/// tokens, `ask_peers` stands in for a missing quorum, and returns whether another node knows of the removal.
pub(crate) async fn token<F: Future<Output = bool>>(
    store: &Store,
    author: Author,
    ask_peers: impl FnOnce(ask::IsTokenRemoved) -> F,
) -> Result<(), AskError> {
    let of_cluster = author.token.clone().filter(|_| author.tenant.is_none());
    let editor = Editor::new(store, None, author);
    let Some((key, version)) = of_cluster else { return editor.confirm_token().await };
    if !timeout(QUORUM_WAIT, Box::pin(store.catch_up())).await.unwrap_or(false) {
        let seen_at = store.view().seen_at(&key, version);
        let question = ask::IsTokenRemoved { name: key.name, version: (version.number, version.node.0), seen_at };
        if ask_peers(question).await {
            return Err(AskError::Status(StatusCode::UNAUTHORIZED, ChangeError::TokenRemoved.to_string()));
        }
    }
    editor.check_token()
}

/// Fails for the token of a tenant unless the recoveries stand that this node had `recovered` before it confirmed the
/// token. The tenant's name may have another bearer in the history of a recovery that is being undone (P13).
pub(crate) async fn history(node: &Node, caller: &Caller, recovered: &[RangeId]) -> Result<(), AskError> {
    if caller.is_confined && !node.recoveries_stand(recovered).await {
        return Err(AskError::Failed("a recovery is replacing this node's data; try again".to_owned()));
    }
    Ok(())
}

/// Returns whether another node knows that a token was removed. Nodes that count as dead are asked too, because data
/// from them can arrive before gossip reports their return.
pub(crate) async fn ask_peers(membership: Option<&Membership>, question: ask::IsTokenRemoved) -> bool {
    let Some(membership) = membership else { return false };
    let members = membership.cluster.members().borrow().clone();
    let others: Vec<_> = members.nodes.values().map(|it| it.run.node).filter(|node| *node != members.me).collect();
    ask_nodes(&*membership.rpc, &others, question).await
}

/// Returns whether one of these nodes responds in time that a token was removed.
pub(super) async fn ask_nodes(mesh: &dyn Mesh, nodes: &[NodeId], question: ask::IsTokenRemoved) -> bool {
    let mut answers = Vec::new();
    for node in nodes {
        answers.push(timeout(PEER_WAIT, peers::ask(mesh, *node, question.clone())));
    }
    join_all(answers).await.contains(&Ok(Ok(true)))
}

/// Answers [`ask::IsTokenRemoved`].
pub(crate) fn is_removed(view: &View, name: &str, version: (u64, u64), seen_at: Option<(u64, u64, u64)>) -> bool {
    let key = Key::new(Table::Tokens, &TenantId::default(), name);
    view.has_removed(&key, Version { number: version.0, node: NodeId(version.1) }, seen_at)
}
