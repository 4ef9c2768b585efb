//! Reads all retained messages at one moment, for a backup.

use crate::schema::{self, KeyKind};
use crate::stored::{self, Sent, Stored};
use base_kv_api::{KvError, KvRead, Visit};
use base_types::WallMs;
use base_types::wire::{Reader, WireError};
use base_types::{Message, TenantId};
use bytes::Bytes;
use std::fmt;
use std::time::Duration;

/// Maximum time by which the clocks of the nodes differ, and by which a change may be committed late.
const CLOCKS_DIFFER: Duration = Duration::from_secs(60);

/// All retained messages at one moment.
pub struct RetainedSnapshot<'a> {
    pub(crate) keys: &'a dyn KvRead,
    /// Latest time of a change in the snapshot, in milliseconds since 1970.
    pub(crate) newest_stamp: u64,
    /// Key prefixes of the deleted tenants whose messages a recovery has brought back. They are left out.
    pub(crate) revived: Vec<Vec<u8>>,
}

impl fmt::Debug for RetainedSnapshot<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RetainedSnapshot").field("newest_stamp", &self.newest_stamp).finish_non_exhaustive()
    }
}

/// Function that receives the key and the value of a topic.
type EachStored<'a> = dyn FnMut(&[u8], &[u8]) -> Result<Visit, WireError> + 'a;

/// Decodes the tenant and the message that are stored under a key.
pub(crate) fn decode(key: &[u8], value: &[u8]) -> Result<(TenantId, Message), WireError> {
    let tenant = key.get(2..schema::tenant_prefix_len(key)).and_then(|name| std::str::from_utf8(name).ok());
    let tenant = tenant.and_then(|name| TenantId::new(name.to_owned()).ok()).ok_or(WireError::Text("tenant id"))?;
    Ok((tenant, Stored::decode(Bytes::copy_from_slice(value))?.message))
}

impl RetainedSnapshot<'_> {
    /// Calls `each` with the key and the value of each topic, until it returns [`Visit::Enough`] or an error.
    fn scan(&self, each: &mut EachStored<'_>) -> Result<(), KvError> {
        let (all, mut failed) = (schema::keys(KeyKind::Retained), None);
        self.keys.scan(&all.start..&all.end, &mut |key, value| {
            if self.revived.iter().any(|prefix| key.starts_with(prefix)) {
                return Visit::More;
            }
            each(key, value).unwrap_or_else(|error| {
                failed = Some(error);
                Visit::Enough
            })
        })?;
        let doing = "read a retained message";
        failed.map_or(Ok(()), |error| Err(KvError { doing, cause: error.to_string() }))
    }

    /// Returns whether a topic has a message that was retained at `time` or before.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn has_older(&self, time: WallMs) -> Result<bool, KvError> {
        let mut is_found = false;
        self.scan(&mut |_, value| {
            is_found = Stored::decode(Bytes::copy_from_slice(value))?.sent.is_none_or(|sent| sent.at <= time);
            Ok(if is_found { Visit::Enough } else { Visit::More })
        })?;
        Ok(is_found)
    }

    /// Passes all retained messages to `each` with their tenants, until it returns [`Visit::Enough`].
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn each(&self, each: &mut dyn FnMut(TenantId, Message) -> Visit) -> Result<(), KvError> {
        self.scan(&mut |key, value| {
            if stored::is_mark(value) {
                return Ok(Visit::More);
            }
            let (tenant, message) = decode(key, value)?;
            Ok(each(tenant, message))
        })
    }

    /// Returns the messages that were retained after the snapshot `before`, each with its tenant. A message without a
    /// payload means that the retained message was deleted. Returns `None` if they exceed `max` messages or `max_bytes`
    /// bytes.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn changed_since(
        &self,
        before: &RetainedSnapshot<'_>,
        max: usize,
        max_bytes: usize,
    ) -> Result<Option<Vec<(TenantId, Message)>>, KvError> {
        let earliest = u128::from(before.newest_stamp).saturating_sub(CLOCKS_DIFFER.as_millis());
        let (mut changed, mut bytes, mut failed) = (Vec::new(), 0, None);
        self.scan(&mut |key, value| {
            // Most messages are older, which the first bytes of the value show.
            let begin = value.get(..value.len().min(stored::HEAD_MAX)).unwrap_or_default();
            let Ok((_, sent)) = Sent::decode(&mut Reader::new(Bytes::copy_from_slice(begin))) else {
                return Ok(Visit::More);
            };
            if u128::from(sent.at.0) < earliest {
                return Ok(Visit::More);
            }
            match before.keys.get(key) {
                Ok(known) if known.as_deref() == Some(value) => return Ok(Visit::More),
                Ok(_) => {}
                Err(error) => {
                    failed = Some(error);
                    return Ok(Visit::Enough);
                }
            }
            let (tenant, message) = decode(key, value)?;
            bytes += message.cost();
            changed.push((tenant, message));
            Ok(if changed.len() > max || bytes > max_bytes { Visit::Enough } else { Visit::More })
        })?;
        match failed {
            Some(error) => Err(error),
            None => Ok(Some(changed).filter(|changed| changed.len() <= max && bytes <= max_bytes)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{live, message, tenant};
    use crate::{RetainConfig, RetainCoproc, RetainStore};
    use base_kv_api::testing::MemRange;
    use base_types::{ManualClock, WallMs};
    use std::sync::Arc;

    type Texts = Vec<(String, String)>;

    fn text(message: &Message) -> (String, String) {
        (message.topic.to_string(), String::from_utf8_lossy(&message.payload).into_owned())
    }

    fn all(snapshot: &RetainedSnapshot<'_>) -> Texts {
        let mut found = Vec::new();
        let each = &mut |of: TenantId, message: Message| {
            assert_eq!(of, tenant("t"));
            found.push(text(&message));
            Visit::More
        };
        snapshot.each(each).unwrap();
        found
    }

    #[tokio::test]
    async fn a_backup_has_all_messages_and_knows_what_has_changed_since_an_earlier_moment() {
        let clock = Arc::new(ManualClock::new(WallMs(1_900_000_000_000)));
        let (coproc, figures) = RetainCoproc::new();
        let range = MemRange::new(coproc, clock.clone()).unwrap();
        let store = RetainStore::new(Arc::new(range.clone()), figures.clone(), clock, RetainConfig::default());
        let set = async |topic: &str, payload: &str| {
            store.retain(&tenant("t"), Arc::new(message(topic, payload, None)), live(1)).await.unwrap();
        };
        for topic in ["a", "b", "c"] {
            set(topic, "old").await;
        }
        store.settled().await.unwrap();
        let (first, newest_stamp) = (range.space(), figures.newest_stamp());
        for (topic, payload) in [("b", "new"), ("c", ""), ("d", "new")] {
            set(topic, payload).await;
        }
        let before = RetainedSnapshot { keys: &first, newest_stamp, revived: Vec::new() };
        let pairs = |found: [(&str, &str); 3]| found.map(|(topic, payload)| (topic.to_owned(), payload.to_owned()));
        assert_eq!(all(&before), pairs([("a", "old"), ("b", "old"), ("c", "old")]));
        let read = store.snapshot(&mut |after| {
            assert_eq!(all(after), pairs([("a", "old"), ("b", "new"), ("d", "new")]));
            let changed = after.changed_since(&before, 3, 1000)?.unwrap();
            let changed: Texts = changed.iter().map(|(_, message)| text(message)).collect();
            assert_eq!(changed, pairs([("b", "new"), ("c", ""), ("d", "new")]));
            assert!(after.changed_since(&before, 2, 1000)?.is_none() && after.changed_since(&before, 3, 5)?.is_none());
            Ok(())
        });
        read.unwrap();
    }
}
