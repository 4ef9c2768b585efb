//! Keys under which retained messages and their expiry times are stored.

use base_types::{ConnectionOrder, TenantId, TopicName, WallMs};
use std::ops::Range;

/// First byte of every stored key, which tells the kind of the entry. The numbers are on disk: never change or reuse
/// one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum KeyKind {
    /// Retained message of a topic. Key: this byte, the tenant id after its length (1 byte), and the topic levels.
    /// Value: the message.
    ///
    /// Levels are separated by the byte 0x00. No topic contains it, and it sorts before all other bytes. So keys are
    /// ordered level by level, and a topic is followed by all topics below it.
    Retained = 1,
    /// Expiry time of another entry. Key: this byte, the time (8 bytes, big-endian), and the key of the entry. The
    /// value is empty. Exists only for entries that expire.
    Expiry = 2,
    /// Will that was delivered. Key: this byte, and the session number and the connection number of the will (8 bytes
    /// each, big-endian). The value is empty. An [`Expiry`](Self::Expiry) key says when this entry is removed.
    Will = 3,
    /// Generation to which the messages of a tenant belong, unless it is 0. Key: this byte and the tenant id. Value:
    /// the number (4 bytes, big-endian).
    Generation = 4,
}

/// Byte between two topic levels in a key.
pub(crate) const SEPARATOR: u8 = 0;

/// Returns the key range of all entries of a kind.
pub(crate) fn keys(kind: KeyKind) -> Range<[u8; 1]> {
    [kind as u8]..[kind as u8 + 1]
}

/// Returns the common beginning of the keys of all retained messages of a tenant.
pub(crate) fn tenant_prefix(tenant: &TenantId) -> Vec<u8> {
    let tenant = tenant.as_str().as_bytes();
    let mut key = Vec::with_capacity(2 + tenant.len() + 64);
    key.extend([KeyKind::Retained as u8, tenant.len() as u8]); // fits, because TenantId::LENGTH_MAX is 255
    key.extend(tenant);
    key
}

/// Returns the key range of all retained messages of a tenant.
pub(crate) fn tenant_keys(tenant: &TenantId) -> Range<Vec<u8>> {
    let prefix = tenant_prefix(tenant);
    // No topic has this byte, because it never occurs in UTF-8.
    let end = [&prefix[..], &[u8::MAX]].concat();
    prefix..end
}

pub(crate) fn generation_key(tenant: &TenantId) -> Vec<u8> {
    [&[KeyKind::Generation as u8][..], tenant.as_str().as_bytes()].concat()
}

/// Returns the key of a topic's retained message: the tenant's prefix, and the topic with [`SEPARATOR`] in place of
/// each `/`.
pub(crate) fn retained_key(tenant: &TenantId, topic: &str) -> Vec<u8> {
    let mut key = tenant_prefix(tenant);
    key.extend(topic.bytes().map(|b| if b == b'/' { SEPARATOR } else { b }));
    key
}

/// Returns the length of the prefix that names the tenant in the key of a retained message.
pub(crate) fn tenant_prefix_len(key: &[u8]) -> usize {
    key.get(1).map_or(0, |&len| 2 + usize::from(len)).min(key.len())
}

/// Returns the tenant from the key of a retained message, or from its prefix.
pub(crate) fn tenant(key: &[u8]) -> Option<TenantId> {
    TenantId::new(str::from_utf8(key.get(2..tenant_prefix_len(key))?).ok()?.to_owned()).ok()
}

/// Returns the topic from the key of a retained message.
pub(crate) fn topic(key: &[u8]) -> Option<TopicName> {
    let levels = key.get(tenant_prefix_len(key)..)?;
    let text = levels.iter().map(|&b| if b == SEPARATOR { b'/' } else { b }).collect();
    TopicName::new(String::from_utf8(text).ok()?).ok()
}

/// Returns the key that shows that the will of a connection was delivered.
pub(crate) fn will_key(from: ConnectionOrder) -> [u8; 17] {
    let mut key = [KeyKind::Will as u8; 17];
    key[1..9].copy_from_slice(&from.incarnation.to_be_bytes());
    key[9..].copy_from_slice(&from.number.to_be_bytes());
    key
}

/// Returns the key that stores when the entry `of` expires.
pub(crate) fn expiry_key(at: WallMs, of: &[u8]) -> Vec<u8> {
    let mut key = Vec::with_capacity(9 + of.len());
    key.push(KeyKind::Expiry as u8);
    key.extend(at.0.to_be_bytes());
    key.extend(of);
    key
}

/// Returns the key of the entry that expires, from its expiry key.
pub(crate) fn expiring(key: &[u8]) -> &[u8] {
    key.get(9..).unwrap_or_default()
}

/// Returns the range of the expiry keys of all entries that have expired at `now`.
pub(crate) fn expired(now: WallMs) -> Range<Vec<u8>> {
    vec![KeyKind::Expiry as u8]..expiry_key(WallMs(now.0.saturating_add(1)), &[])
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn tenants() -> impl Strategy<Value = TenantId> {
        "[a\u{1}\u{2}]{1,3}".prop_map(|t| TenantId::new(t).unwrap())
    }

    fn topics() -> impl Strategy<Value = String> {
        "[a\\-\u{1}é/0]{1,8}"
    }

    proptest! {
        #[test]
        fn keys_are_ordered_by_level(tenant in tenants(), a in topics(), b in topics()) {
            let levels = |topic: &str| topic.split('/').map(str::to_owned).collect::<Vec<_>>();
            prop_assert_eq!(
                retained_key(&tenant, &a).cmp(&retained_key(&tenant, &b)),
                levels(&a).cmp(&levels(&b))
            );
        }

        #[test]
        fn keys_of_two_tenants_never_overlap(t in tenants(), u in tenants(), a in topics()) {
            let key = retained_key(&t, &a);
            prop_assert_eq!(key.starts_with(&tenant_prefix(&u)), t == u);
            prop_assert_eq!(&key[..tenant_prefix_len(&key)], &tenant_prefix(&t)[..]);
            prop_assert_eq!(topic(&key), TopicName::new(a).ok());
        }

        #[test]
        fn expiry_keys_are_ordered_by_time(t in tenants(), a in topics(), b in topics(), x in 0u64..9, y in 0u64..9) {
            let (a, b) = (retained_key(&t, &a), retained_key(&t, &b));
            let (first, second) = (expiry_key(WallMs(x), &a), expiry_key(WallMs(y), &b));
            prop_assert_eq!(first.cmp(&second), (x, &a).cmp(&(y, &b)));
            prop_assert_eq!(expiring(&first), &a[..]);
            prop_assert_eq!(expired(WallMs(y)).contains(&first), x <= y);
        }
    }

    #[test]
    fn the_layout_does_not_change_unnoticed() {
        let key = retained_key(&TenantId::new("t").unwrap(), "a//b");
        assert_eq!(key, b"\x01\x01ta\0\0b");
        assert_eq!(expiry_key(WallMs(258), &key), b"\x02\0\0\0\0\0\0\x01\x02\x01\x01ta\0\0b");
        let will = will_key(ConnectionOrder { incarnation: 258, number: 1 });
        assert_eq!(&will, b"\x03\0\0\0\0\0\0\x01\x02\0\0\0\0\0\0\0\x01");
    }
}
