//! Export of the retained messages, with which operators can read them.

use crate::backup::decode;
use crate::schema::{self, KeyKind};
use crate::stored;
use base_kv_api::{KvError, KvRead, Visit};
use base_types::{Message, TenantId};

/// Passes the retained messages of a replica to `each`, so that an operator can read them. Each message comes with its
/// key and tenant. With this key as `after`, the export continues after the message. `b""` begins at the start.
///
/// # Errors
/// When the stored keys can't be read.
pub fn export_retained(
    keys: &dyn KvRead,
    after: &[u8],
    each: &mut dyn FnMut(&[u8], &TenantId, Message) -> Visit,
) -> Result<(), KvError> {
    let all = schema::keys(KeyKind::Retained);
    let start = if after.is_empty() { all.start.to_vec() } else { [after, &[0]].concat() };
    let mut failed = None;
    keys.scan(&start..&all.end, &mut |key, value| {
        if stored::is_mark(value) {
            return Visit::More;
        }
        match decode(key, value) {
            Ok((tenant, message)) => each(key, &tenant, message),
            Err(error) => {
                failed = Some(error);
                Visit::Enough
            }
        }
    })?;
    let doing = "read a retained message";
    failed.map_or(Ok(()), |error| Err(KvError { doing, cause: error.to_string() }))
}

/// Returns the tenant of the retained message at a position of an export or import.
#[must_use]
pub fn tenant_at(position: &[u8]) -> Option<TenantId> {
    schema::tenant(position)
}
