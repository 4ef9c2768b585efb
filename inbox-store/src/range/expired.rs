//! Searches a tenant's queues for expired messages. Without this search, they are found only when their queue is read
//! or full.

use super::SessionRange;
use crate::corrupt;
use crate::schema::entry;
use base_kv_api::{KvError, KvRead, Visit};
use base_types::{ClientId, TenantId, WallMs};
use inbox_api::{InboxError, SessionVersion};
use std::ops::Range;

/// Number of sessions that are listed under one lock, and of entries that one read examines.
const AT_ONCE: usize = if cfg!(test) { 2 } else { 1024 };

impl SessionRange {
    /// Passes the tenant's expired, unsent messages to the timer task, which removes them.
    pub(crate) async fn discard_expired(&self, tenant: &TenantId) -> Result<(), InboxError> {
        let mut after: Option<ClientId> = None;
        loop {
            let (last, unsent) = self.shared().state.lock().unsent(tenant, after.as_ref(), AT_ONCE);
            for (incarnation, mut seqs) in unsent {
                while !seqs.is_empty() {
                    let (rest, now) = (seqs.clone(), self.clock.wall());
                    let (expired, next) = self.queues.with_keys(move |keys| find(keys, incarnation, rest, now)).await?;
                    // No connection has number 0, so the store keeps a message that has been sent in the meantime.
                    self.queues.report_expired(SessionVersion { incarnation, attach: 0 }, &expired);
                    seqs.start = next;
                }
            }
            if last.is_none() {
                return Ok(());
            }
            after = last;
            tokio::task::yield_now().await;
        }
    }
}

/// Returns the expired ones among the first entries in `seqs`, and the number at which the search continues.
fn find(keys: &dyn KvRead, incarnation: u64, seqs: Range<u64>, now: WallMs) -> Result<(Vec<u64>, u64), KvError> {
    let (start, end) = (entry::key(incarnation, seqs.start), entry::key(incarnation, seqs.end));
    let mut entries = Vec::new();
    keys.scan(&start..&end, &mut |key, value| {
        entries.extend(entry::decode_key(key).map(|(_, seq)| (seq, entry::decode_expiry(value))));
        if entries.len() < AT_ONCE { Visit::More } else { Visit::Enough }
    })?;
    let next = entries.get(AT_ONCE - 1).map_or(seqs.end, |(seq, _)| seq + 1);
    let mut expired = Vec::new();
    for (seq, expires_at) in entries {
        if expires_at.map_err(corrupt("read a queued message"))?.is_some_and(|at| at <= now) {
            expired.push(seq);
        }
    }
    Ok((expired, next))
}
