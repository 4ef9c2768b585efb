//! Stores the ACL rules of the cluster in one row, and applies them to this node.

use super::editor::Editor;
use super::errors::refused;
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use management::AskError;
use management::model::ClusterAcl;
use metadata_store::{Key, Table, View};
use mqtt_auth::ClusterRules;
use serde_json::json;
use std::sync::Arc;
use tracing::warn;

fn key() -> Key {
    Key::new(Table::Acl, &TenantId::default(), "")
}

fn parse(value: &str) -> Result<ClusterRules, String> {
    let text: String = serde_json::from_str(value).map_err(|error| error.to_string())?;
    ClusterRules::parse(&text).map_err(|error| error.to_string())
}

/// Puts the rules into force whenever the view has new ones.
pub(super) fn serve(view: &Arc<View>, node: &Arc<Node>) {
    let (own, node) = (Arc::downgrade(view), Arc::clone(node));
    view.watch(Table::Acl, move |_| {
        let Some(view) = own.upgrade() else { return };
        let rules = match view.cached_row(&key()) {
            Some(row) => parse(&row.value).unwrap_or_else(|error| {
                warn!(
                    %error,
                    "this node refuses all clients, because it can't read the ACL rules of the cluster; replace them \
                     with `hermod acl set`"
                );
                ClusterRules::Unreadable
            }),
            // The node is joining another cluster. Its clients keep their rules until the new ones are known.
            None if view.read(|_| Ok(())).is_err() => return,
            None => ClusterRules::Absent,
        };
        node.access.set_cluster_rules(rules);
        node.recheck_access();
    });
}

pub(crate) fn show(view: &View) -> Result<ClusterAcl, AskError> {
    let row = view.read(|tables| tables.get(&key())).map_err(|error| AskError::Failed(error.to_string()))?;
    let Some(row) = row else { return Ok(ClusterAcl::default()) };
    let error = parse(&row.value).err();
    Ok(ClusterAcl { rules: Some(serde_json::from_str::<String>(&row.value).unwrap_or(row.value)), error })
}

/// Returns the value of the row for a text, if it has valid rules.
fn encode(text: &str) -> Result<String, AskError> {
    if text.len() > ClusterRules::BYTES_MAX {
        let (bytes, max) = (text.len(), ClusterRules::BYTES_MAX >> 10);
        return Err(AskError::TooLarge(format!("the rules have {bytes} bytes, but the limit is {max} KiB")));
    }
    ClusterRules::parse(text).map_err(|error| refused(format!("the rules are invalid: {error}")))?;
    Ok(json!(text).to_string())
}

/// Replaces the rules. Like their removal, this can grant access, so it never counts as a revocation.
pub(crate) async fn set(editor: &Editor<'_>, text: &str) -> Result<(), AskError> {
    let value = encode(text)?;
    let set = editor.edit("replace the cluster's ACL rules", |draft| {
        // A pending change must not replace rules that somebody has set meanwhile.
        drop(draft.get(&key()));
        draft.put(key(), value.clone(), None);
        Ok(())
    });
    set.await
}

pub(crate) async fn clear(editor: &Editor<'_>) -> Result<(), AskError> {
    let removed =
        editor.edit("remove the cluster's ACL rules", |draft| Ok(draft.get(&key()).is_some() && draft.remove(&key())));
    if removed.await? { Ok(()) } else { Err(AskError::absent("the cluster has no ACL rules")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_rules_within_the_limit_are_stored_and_read() {
        let rules = "rules: [{allow: all, topics: a}]\n#";
        let padded = |bytes: usize| format!("{rules}{}", "x".repeat(bytes - rules.len()));
        assert!(parse(&encode(&padded(ClusterRules::BYTES_MAX)).unwrap()).is_ok());
        assert!(matches!(encode(&padded(ClusterRules::BYTES_MAX + 1)), Err(AskError::TooLarge(_))));
        let error = encode("rules: [{allow: fly, topics: a}, {deny: all}]").unwrap_err().to_string();
        assert!(error.contains("rule 1: ") && error.contains("rule 2: "), "{error}");
        assert!(["7", "\"\"", "\"topic a#\""].iter().all(|value| parse(value).is_err()));
    }
}
