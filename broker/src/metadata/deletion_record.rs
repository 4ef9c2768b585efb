//! Names the row that records which data the deletion of a tenant has removed. Only a finished deletion writes it.

use base_types::TenantId;
use metadata_store::{Key, Table};

const NAME: &str = "data";

pub(crate) fn record_key(tenant: &TenantId) -> Key {
    Key::new(Table::Deletions, tenant, NAME)
}

/// Returns whether a row is such a record. Its numbers mean nothing to another cluster.
pub(crate) fn is_record(key: &Key) -> bool {
    key.table == Table::Deletions && key.name == NAME
}
