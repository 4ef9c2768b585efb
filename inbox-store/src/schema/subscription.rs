//! Subscription of a persistent session. Key: kind (1 byte), session number (8 bytes) and topic filter. Value:
//! subscription options. `base_types::wire` encodes filter and options. While retained messages are due, the last topic
//! that is queued follows with its length, or an empty one. Once the removal has begun, `#` follows in its place, and
//! for a withdrawal the number of its connection.

use super::{KeyKind, below};
use base_types::wire::{Reader, WireError, put_prefixed};
use base_types::{SubscriptionFilter, SubscriptionOptions, TopicName};
use bytes::Bytes;

/// End of the value of a subscription whose removal has begun: a text of one byte that is no topic.
const UNSUBSCRIBING: &[u8] = b"\x01#";

/// Value of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) options: SubscriptionOptions,
    pub(crate) due: Due,
    /// Whether a connection has begun to remove the subscription.
    pub(crate) is_unsubscribing: bool,
    /// Number of that connection, if it removes a normal subscription because it is denied.
    pub(crate) withdrawn_by: Option<u64>,
}

pub(crate) fn key(incarnation: u64, filter: &SubscriptionFilter) -> Vec<u8> {
    let mut key = below(KeyKind::Subscription, incarnation).to_vec();
    filter.encode_to(&mut key);
    key
}

pub(crate) fn decode_key(key: &[u8]) -> Result<SubscriptionFilter, WireError> {
    let mut r = Reader::new(Bytes::copy_from_slice(key.get(9..).ok_or(WireError::Truncated)?));
    let filter = SubscriptionFilter::decode(&mut r)?;
    r.finish()?;
    Ok(filter)
}

pub(crate) fn encode(options: &SubscriptionOptions) -> Vec<u8> {
    let mut out = Vec::with_capacity(6);
    options.encode_to(&mut out);
    out
}

/// Retained messages that a subscription still gets: those after a topic, or all. `None` if it gets no more.
pub(crate) type Due = Option<Option<TopicName>>;

pub(crate) fn put_due(out: &mut impl bytes::BufMut, due: &Due) {
    if let Some(after) = due {
        put_prefixed(out, after.as_ref().map_or("", TopicName::as_str).as_bytes());
    }
}

/// Reads the last topic that is queued, as [`put_due`] writes it.
pub(crate) fn read_after(r: &mut Reader) -> Result<Option<TopicName>, WireError> {
    let text = Some(r.text("topic")?).filter(|text| !text.is_empty());
    text.map(|text| TopicName::new(text.to_string()).map_err(|_| WireError::Text("topic"))).transpose()
}

/// Reads the end of a value or a command, as [`put_due`] writes it.
pub(crate) fn read_due(r: &mut Reader) -> Result<Due, WireError> {
    (!r.is_empty()).then(|| read_after(r)).transpose()
}

pub(crate) fn encode_with_due(options: &SubscriptionOptions, due: &Due) -> Vec<u8> {
    let mut out = encode(options);
    put_due(&mut out, due);
    out
}

pub(crate) fn encode_unsubscribing(options: &SubscriptionOptions, withdrawn_by: Option<u64>) -> Vec<u8> {
    let mut out = [&encode(options), UNSUBSCRIBING].concat();
    out.extend(withdrawn_by.into_iter().flat_map(u64::to_be_bytes));
    out
}

pub(crate) fn decode(value: &[u8]) -> Result<SubscriptionOptions, WireError> {
    Ok(decode_all(value)?.options)
}

pub(crate) fn decode_all(value: &[u8]) -> Result<Stored, WireError> {
    let mut r = Reader::new(Bytes::copy_from_slice(value));
    let (options, rest) = (SubscriptionOptions::decode(&mut r)?, r.rest());
    let is_unsubscribing = rest.starts_with(UNSUBSCRIBING);
    let withdrawn_by = rest.strip_prefix(UNSUBSCRIBING).and_then(|it| it.try_into().ok()).map(u64::from_be_bytes);
    let due = if is_unsubscribing { None } else { read_due(&mut Reader::new(rest))? };
    Ok(Stored { options, due, is_unsubscribing, withdrawn_by })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytestring::ByteString;
    use proptest::prelude::*;

    fn filter() -> impl Strategy<Value = SubscriptionFilter> {
        "(\\$(o)?share/[a-z]{1,3}/)?([a-z]{0,3}/|\\+/){0,4}([a-z]{1,3}|#|\\+)"
            .prop_map(|text| SubscriptionFilter::parse(&ByteString::from(text)).unwrap())
    }

    #[test]
    fn the_begun_removal_is_told_from_any_due_topic() {
        let options = SubscriptionOptions::default();
        for due in [None, Some(None), Some(Some(TopicName::new("a").unwrap()))] {
            let value = encode_with_due(&options, &due);
            assert_eq!(decode_all(&value), Ok(Stored { options, due, is_unsubscribing: false, withdrawn_by: None }));
        }
        for withdrawn_by in [None, Some(7)] {
            let stored = Stored { options, due: None, is_unsubscribing: true, withdrawn_by };
            assert_eq!(decode_all(&encode_unsubscribing(&options, withdrawn_by)), Ok(stored));
        }
    }

    proptest! {
        #[test]
        fn keys_round_trip_and_none_begins_another(a in (any::<u64>(), filter()), b in (any::<u64>(), filter())) {
            let (x, y) = (key(a.0, &a.1), key(b.0, &b.1));
            prop_assert_eq!(decode_key(&x), Ok(a.1.clone()));
            prop_assert_eq!(x.starts_with(&y), a == b);
        }
    }
}
