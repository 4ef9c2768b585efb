//! Keys as releases up to 0.3.0 wrote them, in gossip and in their files. Backups use them too.
//!
//! | table | default tenant | other tenants |
//! | --- | --- | --- |
//! | bans | `kind/value` | `kind\0tenant\0value` |
//! | tenant settings | `default\0name` | `tenant\0name` |
//! | others | `name` | `tenant\0name` |

use base_types::{TenantId, WallMs};
use metadata_store::{Key, Table};
use serde_json::Value;

const SEPARATOR: char = '\0';

/// Returns the released form of a key.
pub(crate) fn text_of(Key { table, tenant, name }: &Key) -> String {
    match (table, tenant.as_str()) {
        _ if *tenant == TenantId::default() && *table != Table::Settings => name.clone(),
        (Table::Bans, tenant) => name.replacen('/', &format!("{SEPARATOR}{tenant}{SEPARATOR}"), 1),
        (_, tenant) => format!("{tenant}{SEPARATOR}{name}"),
    }
}

/// Reads the released form of a key. Returns `None` if its tenant is invalid.
pub(crate) fn key_of(table: Table, text: &str) -> Option<Key> {
    // The value in a ban of the default tenant can contain the separator.
    let parts = text.split_once(SEPARATOR).filter(|(first, _)| table != Table::Bans || !first.contains('/'));
    let (tenant, name) = match parts {
        None => return Some(Key::new(table, &TenantId::default(), text)),
        Some((kind, rest)) if table == Table::Bans => {
            rest.split_once(SEPARATOR).map(|(tenant, value)| (tenant, format!("{kind}/{value}")))?
        }
        Some((tenant, name)) => (tenant, name.to_owned()),
    };
    Some(Key { table, tenant: TenantId::new(tenant.to_owned()).ok()?, name })
}

/// Returns the time at which a token or ban with this value expires.
pub(crate) fn expiry_of(value: &Value) -> Option<WallMs> {
    value["untilMillis"].as_u64().map(WallMs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_form_that_released_versions_read() {
        for (table, tenant, name, text) in [
            (Table::Users, "default", "a/b", "a/b"),
            (Table::Users, "acme", "ann", "acme\0ann"),
            (Table::Tokens, "a/b", "portal", "a/b\0portal"),
            (Table::Settings, "default", "Enabled", "default\0Enabled"),
            (Table::Bans, "default", "client/a\0b", "client/a\0b"),
            (Table::Bans, "a/b", "user/c/d", "user\0a/b\0c/d"),
            (Table::Bridges, "default", "cloud", "cloud"),
        ] {
            let key = Key::new(table, &TenantId::new(tenant).unwrap(), name);
            assert_eq!((text_of(&key), key_of(table, text)), (text.to_owned(), Some(key)));
        }
    }
}
