//! Read of a whole persistent session, for operators.

use super::SessionRange;
use super::read_disk::EXPIRED_PER_READ;
use crate::corrupt;
use crate::limits;
use crate::schema::will;
use crate::state::subscriptions;
use crate::tail::Page;
use base_kv_api::KvError;
use base_types::ClientKey;
use inbox_api::InboxView;

/// Maximum bytes of queued messages in the view of one session.
const BYTES: usize = 4 << 20;

pub(super) fn view(
    store: &SessionRange,
    inbox: &ClientKey,
    from_seq: u64,
    max: usize,
) -> Result<Option<InboxView>, KvError> {
    let Some(mut view) = store.handle.shared.state.lock().outline(inbox) else { return Ok(None) };
    view.limits = limits::effective(inbox, view.limits, store.limits_of(&inbox.tenant));
    let version = view.summary.version;
    store.range.read(&mut |keys| {
        view.subscriptions = subscriptions(version.incarnation, keys)?;
        let record = keys.get(&will::key(version))?;
        let record = record.map(will::decode).transpose().map_err(corrupt("read a will"))?;
        view.will = record.map(|record| record.will);
        Ok(())
    })?;
    if max > 0 {
        let mut page = Page::new(max, BYTES);
        let (mut from, now) = (from_seq, store.clock.wall());
        loop {
            // Leave out expired entries, whether they may have been sent or not.
            let expired = store.queues.read_disk(version.incarnation, from..u64::MAX, 0, now, &mut page)?;
            view.expired_upto = expired.last().map_or(view.expired_upto, |last| last + 1);
            match expired.last() {
                Some(last) if expired.len() >= EXPIRED_PER_READ && !page.is_full() => from = last + 1,
                _ => break,
            }
        }
        view.entries = page.entries;
    }
    Ok(Some(view))
}
