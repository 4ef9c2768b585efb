//! Records which sessions the deletion of a tenant has ended, so that no recovery of their range brings them back.

use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::revived::DeletedBelow;
use metadata_store::{Draft, Key, Row, Scope, Table, View};
use std::sync::Arc;

/// Name of a tenant's row in [`Table::Deletions`] whose value is a [`DeletedBelow`].
const NAME: &str = "sessions";

/// Returns whether a row has session numbers, which mean nothing to another cluster.
pub(crate) fn is_record(key: &Key) -> bool {
    key.table == Table::Deletions && key.name == NAME
}

fn read(row: &Row) -> DeletedBelow {
    serde_json::from_str(&row.value).unwrap_or_default()
}

/// Records that a tenant has no session below these numbers. Those of its earlier deletions stay true.
pub(crate) fn record(draft: &mut Draft<'_>, tenant: &TenantId, below: &DeletedBelow) {
    let key = Key::new(Table::Deletions, tenant, NAME);
    let mut all = draft.peek(&key).as_ref().map(read).unwrap_or_default();
    for (range, number) in below {
        let known = all.entry(*range).or_default();
        *known = (*known).max(*number);
    }
    draft.put(key, serde_json::to_string(&all).unwrap_or_default(), None);
}

/// Keeps the records in force on this node. Call it before the settings are watched, which enable a tenant again.
pub(super) fn serve(view: &Arc<View>, node: &Arc<Node>) {
    let (weak_view, weak_node) = (Arc::downgrade(view), Arc::downgrade(node));
    view.watch(Table::Deletions, move |changes| {
        if changes.iter().any(|change| is_record(&change.key))
            && let Some((view, node)) = weak_view.upgrade().zip(weak_node.upgrade())
        {
            let rows = view.cached(&Scope::Table(Table::Deletions)).into_iter();
            let records = rows.filter(|(key, _)| is_record(key)).map(|(key, row)| (key.tenant, read(&row)));
            node.tenants.deleted.store(Arc::new(records.collect()));
        }
    });
}
