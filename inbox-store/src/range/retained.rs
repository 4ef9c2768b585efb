//! Queues a page of retained messages for a new subscription, together with the subscription's progress.

use super::SessionRange;
use super::retry::refused;
use crate::command::{self, InsertContext, Span};
use crate::reply;
use crate::schema::subscription::Due;
use base_types::{QoS, SubscriptionFilter};
use inbox_api::{InboxFuture, Insert, Origin, SessionVersion};

/// Maximum size of a page without its last message. The broker allows 2 MiB for a command besides one message. Only
/// publishers with client ids of several kilobytes make a page this large.
const BYTES_MAX: usize = 3 << 19;

impl SessionRange {
    /// See [`crate::InboxStore::queue_retained`].
    pub(crate) fn queue_retained(
        &self,
        version: SessionVersion,
        (filter, due): (&SubscriptionFilter, &Due),
        page: &[Insert],
        is_retry: bool,
    ) -> Option<InboxFuture<()>> {
        if !self.range.may_write(command::EXTENDED_FORMAT) {
            return None;
        }
        let recovered_at = self.last_recovery();
        let mut inserts = Vec::with_capacity(page.len());
        for insert in page {
            // The message must not overtake paced ones of its publisher.
            if let Some(publisher) = &insert.message.publisher {
                self.pacer.hurry(&insert.tenant, publisher);
            }
            let recovered_at = recovered_at.filter(|_| insert.message.qos == QoS::ExactlyOnce);
            let context = InsertContext { limits: self.limits_of(&insert.tenant), recovered_at };
            inserts.push(command::insert(insert, &insert.receivers, &Origin::None, Some(Span::default()), context));
        }
        if inserts.iter().rev().skip(1).map(|insert| insert.len()).sum::<usize>() > BYTES_MAX {
            return None;
        }
        let sent = self.range.mutate(command::retained_page(version, filter, is_retry, &inserts, due));
        Some(Box::pin(async move { reply::read_done(sent.await.map_err(refused)?) }))
    }
}
