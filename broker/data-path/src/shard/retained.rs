//! Sends retained messages to new subscriptions, page by page, as fast as the client takes them.

use super::connection::Conn;
use super::deliver::Frames;
use super::{Moment, Shard};
use crate::delivery::confirmation::BOUND;
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::publish::as_answer;
use crate::delivery::routing::queued_qos;
use base_rpc::LogLimit;
use base_types::ClientKey;
use base_types::{
    Message, QoS, RetainHandling, SubscriptionFilter, SubscriptionOptions, TenantId, TopicFilter, TopicName,
};
use inbox_api::SessionVersion;
use inbox_api::{InboxError, InboxFuture, InboxReceiver, Insert, Origin};
use mqtt_auth::Permissions;
use mqtt_session::Delivery;
use retain_store::api::{PAGE_BYTES, Page, Position};
use std::collections::{HashSet, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::{debug, warn};

/// Maximum number of retained messages in one page.
const PAGE: usize = 256;

/// Number of pages of retained messages in a row before the other connections of the thread get their turn.
const PAGES_IN_A_ROW: usize = 4;

/// Maximum number of attempts to read the retained message of a new subscription and then begin the subscription. An
/// attempt fails if another message passes through the store of the retained messages between these two steps.
const BEGIN_TRIES: usize = 5;

/// Pause before another attempt to confirm or queue the retained messages for a persistent session.
const AGAIN: Duration = Duration::from_millis(250);

/// Number of cursors that a connection may have beyond two for each of its subscriptions.
const SPARE_CURSORS: usize = 64;

/// Size of the client's unsent output, in bytes, above which the next page of retained messages waits.
const OUTBOX_LOW: usize = 64 * 1024;

/// Number of retained topics that a filter examines in vain before a warning is logged.
const SKIPPED_MAX: usize = 100_000;

/// Limits that warning to one a minute for each tenant, because a whole fleet usually has such filters.
static SLOW_FILTERS: LazyLock<LogLimit<TenantId>> = LazyLock::new(LogLimit::default);

/// Filter of a subscription, and the topic up to which its retained messages are queued; `None` for all of them.
type Progress = (TopicFilter, Option<TopicName>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// No leader has confirmed yet that this node has the latest retained messages.
    Unconfirmed,
    Reading,
    /// A page of retained messages is being stored in the queue of the persistent session.
    Queueing,
    /// The node may lack a change that has revoked the client's access.
    CatchingUp,
}

/// Progress of a new subscription in reading the retained messages that it gets.
#[derive(Debug)]
pub(super) struct Cursor {
    filter: TopicFilter,
    options: SubscriptionOptions,
    /// Last topic of the previous page of retained messages.
    after: Option<TopicName>,
    /// Whether the previous page of retained messages was the last one.
    is_finished: bool,
    /// Whether the `$SYS` values were read. The node has them in memory, and sends them before the retained messages.
    is_sys_read: bool,
    stage: Stage,
    sent: usize,
    /// Number of topics that were examined in vain.
    skipped: usize,
    /// Sequence number of the last message that passed through the store of the retained messages before the
    /// subscription began. Retained messages up to this number are read from the store. The subscription gets later
    /// messages when they are published.
    upto: Position,
    /// First page of retained messages, if it was read at the moment at which the subscription began.
    first: Option<Page>,
    /// Whether the persistent session has stored that these retained messages are due.
    is_stored: bool,
}

impl Cursor {
    /// Returns the cursor for a new subscription, or `None` if it gets no retained messages (MQTT 5.0 §3.8.3.1).
    pub(super) fn new(filter: &SubscriptionFilter, options: SubscriptionOptions, existed: bool) -> Option<Self> {
        let is_wanted = options.gets_retained(filter, existed);
        let SubscriptionFilter::Normal(filter) = filter else { return None };
        is_wanted.then(|| Self {
            filter: filter.clone(),
            options,
            after: None,
            is_finished: false,
            is_sys_read: false,
            stage: Stage::Reading,
            sent: 0,
            skipped: 0,
            upto: Position::LAST,
            first: None,
            is_stored: false,
        })
    }

    /// Returns the cursor for a subscription of an earlier connection, whose retained messages are queued up to
    /// `after`.
    pub(super) fn resumed(
        filter: &SubscriptionFilter,
        options: SubscriptionOptions,
        after: Option<TopicName>,
    ) -> Option<Self> {
        let cursor =
            Self::new(filter, SubscriptionOptions { retain_handling: RetainHandling::Send, ..options }, false)?;
        Some(Self { after, ..cursor }.stored(true))
    }

    /// Sets whether the persistent session has stored that these retained messages are due.
    pub(super) fn stored(self, is_stored: bool) -> Self {
        Self { is_stored, ..self }
    }

    fn may_have_messages(&self) -> bool {
        let has_more = |first: &Page| !first.messages.is_empty() || first.next.is_some();
        self.filter.as_str().starts_with('$') || self.first.as_ref().is_none_or(has_more)
    }
}

impl Conn {
    /// Adds the cursors of a SUBSCRIBE. If the client repeats subscriptions faster than it takes their retained
    /// messages, only the latest SUBSCRIBE for each filter gets them.
    pub(super) fn add_cursors(&mut self, cursors: impl IntoIterator<Item = Cursor>) {
        self.retained.extend(cursors);
        let filters = &self.subscriptions.filters;
        if self.retained.len() > 2 * filters.len() + SPARE_CURSORS {
            // The first cursor stays, because a page of it may be on its way.
            let (mut later, mut seen) = (Vec::from(self.retained.split_off(1)), HashSet::new());
            later.reverse();
            later.retain(|cursor| filters.contains(cursor.filter.as_str()) && seen.insert(cursor.filter.clone()));
            self.retained.extend(later.into_iter().rev());
        }
    }

    /// Returns how many retained messages the session can take now.
    fn retained_room(&self) -> usize {
        match self.retained.front() {
            Some(cursor) if cursor.stage == Stage::Reading => self.session.retained_room(PAGE_BYTES).min(PAGE),
            _ => 0,
        }
    }

    /// Discards the retained message that waits for this client because of a new subscription to `topic`. The client
    /// now gets a newer one, which must arrive last.
    pub(super) fn discard_older_retained(&mut self, topic: &TopicName) {
        for cursor in self.retained.iter_mut().filter(|cursor| cursor.filter.as_str() == topic.as_str()) {
            cursor.first = None;
        }
    }

    /// Returns whether the client can take the next page of retained messages at once.
    pub(super) fn wants_retained(&self) -> bool {
        self.is_open() && self.output.outbox.len() < OUTBOX_LOW && self.retained_room() > 0
    }
}

impl Shard {
    /// Begins new subscriptions of a client without a persistent session: they receive the messages that are published
    /// from now on. Stores the sequence number of the last earlier message in `cursors`, because the retained messages
    /// up to that message are read from their store.
    ///
    /// Most retained messages are read after this call. If a topic has a new message by then, its retained message is
    /// left out, because the client gets the new message anyway. So the client might never get the retained message of
    /// a busy topic.
    ///
    /// To avoid this for filters without wildcards, this call itself reads their retained messages, at the moment at
    /// which the subscriptions begin. An attempt fails if another message is published meanwhile. After [`BEGIN_TRIES`]
    /// failed attempts, these retained messages are read after the call too.
    pub(super) fn begin_live(
        &self,
        tenant: &TenantId,
        filters: &[SubscriptionFilter],
        me: SessionRef,
        cursors: &mut Vec<Cursor>,
    ) {
        let retain = &self.node.retain;
        let mut begun = None;
        for _ in 0..BEGIN_TRIES {
            let position = self.node.live_read().position();
            for cursor in cursors.iter_mut().filter(|cursor| !cursor.filter.has_wildcard()) {
                cursor.first = retain.page(tenant, &cursor.filter, None, 1, position).ok();
            }
            if retain.position() == position {
                begun = self.node.live_write().begin(tenant, filters, me, Some(position));
            }
            if begun.is_some() {
                break;
            }
        }
        if begun.is_none() {
            cursors.iter_mut().for_each(|cursor| cursor.first = None);
            begun = self.node.live_write().begin(tenant, filters, me, None);
        }
        cursors.retain(Cursor::may_have_messages);
        cursors.iter_mut().for_each(|cursor| cursor.upto = begun.unwrap_or(Position::LAST));
    }

    /// Begins to send retained messages to the new subscriptions of a persistent session.
    pub(super) async fn answer_with_retained(&self, me: SessionRef, mut cursors: Vec<Cursor>) {
        let mut upto = Some(Position::LAST);
        if !cursors.is_empty() {
            // Other nodes may publish without the new route for up to `BOUND`. Messages that they retain meanwhile are
            // among the retained ones that are read here.
            if self.node.other_nodes.is_in_cluster() {
                tokio::time::sleep(BOUND).await;
            }
            upto = self.confirmed_position().await;
        }
        for cursor in &mut cursors {
            (cursor.stage, cursor.upto) = upto.map_or((Stage::Unconfirmed, cursor.upto), |upto| (Stage::Reading, upto));
        }
        let Some(conn) = self.find(me) else { return };
        let must_confirm = {
            let mut conn_ref = conn.borrow_mut();
            conn_ref.add_cursors(cursors);
            conn_ref.rare().latest.begin_answers();
            self.mark_dirty(&conn, &mut conn_ref);
            upto.is_none() && !std::mem::replace(&mut conn_ref.rare().is_confirming_retained, true)
        };
        drop(conn);
        if must_confirm {
            self.confirm_cursors(me).await;
        }
    }

    /// Lets the unconfirmed cursors of a connection begin as soon as the store of the retained messages works again.
    /// A persistent session would never get the messages that this node's replica lacks, because they were routed
    /// before it subscribed.
    async fn confirm_cursors(&self, me: SessionRef) {
        while self.pause_for(me).await {
            let Some(upto) = self.confirmed_position().await else { continue };
            let Some(conn) = self.find(me) else { return };
            let mut conn_ref = conn.borrow_mut();
            conn_ref.rare().is_confirming_retained = false;
            for cursor in conn_ref.retained.iter_mut().filter(|cursor| cursor.stage == Stage::Unconfirmed) {
                (cursor.stage, cursor.upto) = (Stage::Reading, upto);
            }
            return self.mark_dirty(&conn, &mut conn_ref);
        }
    }

    /// Returns [`Self::position_of_earlier`], or `None` if this node may lack acknowledged retained messages.
    async fn confirmed_position(&self) -> Option<Position> {
        if self.update_retained().await { Some(self.position_of_earlier().await) } else { None }
    }

    /// Waits until this node has all retained messages that any node has acknowledged before the call. Returns false if
    /// no leader confirms this in time.
    pub(super) async fn update_retained(&self) -> bool {
        let fresh = self.node.retain.fresh().await;
        if let Err(error) = &fresh {
            debug!(%error, "no leader has confirmed that this node has the latest retained messages for a new subscription");
        }
        fresh.is_ok()
    }

    /// Waits until the messages that were published before the call have reached the connected clients of this shard,
    /// or are being stored in the queues of their sessions. In a cluster, this can't be checked, because other nodes
    /// send messages too. So this function waits for [`BOUND`] there.
    ///
    /// Returns the sequence number of the last of these messages that passed through the store of the retained
    /// messages. New subscriptions of a persistent session get the retained messages up to this one.
    async fn position_of_earlier(&self) -> Position {
        if self.node.other_nodes.is_in_cluster() {
            let position = self.node.retain.position();
            tokio::time::sleep(BOUND).await;
            return position;
        }
        let (barrier, passed) = oneshot::channel();
        let position = {
            // A publisher holds this lock until its message is on the way to the receivers.
            let _order = self.node.ordering.lock();
            self.mailbox.push(ShardCommand::Barrier(barrier));
            self.node.retain.position()
        };
        // A shard that has ended drops the barrier.
        drop(passed.await);
        position
    }

    /// Sends the next pages of retained messages, as far as the client takes them.
    pub(super) fn send_retained(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        self.send_pages(conn, at);
        if conn.retained.is_empty() {
            // An idle connection keeps no memory for cursors.
            conn.retained = VecDeque::new();
        }
        self.follow_after_answers(conn);
    }

    fn send_pages(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        let mut pages = 0;
        while conn.wants_retained() {
            let room = conn.retained_room();
            pages += 1;
            // A filter that matches little would otherwise occupy the shard for long.
            if room == 0 || pages > PAGES_IN_A_ROW {
                return;
            }
            // A persistent session gets these messages from its queue, which has a check of its own.
            if !conn.session.has_inbox() && self.must_catch_up(conn, at.now) {
                return self.pause_until_caught_up(conn);
            }
            let Some(permissions) = conn.identity.permissions_if_admitted(&self.node.access) else {
                let event = conn.access_is_withdrawn();
                return self.handle(conn, at, event, &mut Vec::new());
            };
            let Some(page) = self.next_page(conn, room, &permissions) else {
                let done = conn.retained.pop_front().filter(|cursor| cursor.is_stored);
                if let Some((Cursor { filter, .. }, inbox)) = done.zip(conn.inbox()) {
                    let shard = Rc::clone(self);
                    self.spawn_for(conn.me, async move { shard.store_progress(&inbox, filter, None).await });
                }
                continue;
            };
            let Some(cursor) = conn.retained.front() else { return };
            let options = cursor.options;
            let is_queued = |it: &Arc<Message>| conn.session.has_inbox() && self.goes_to_inbox(conn, options.qos, it);
            let (queued, direct): (Vec<_>, Vec<_>) = page.into_iter().partition(is_queued);
            for message in direct {
                self.send_retained_message(conn, at, options, message);
            }
            if !queued.is_empty() {
                self.queue_page(conn, options, queued);
                return;
            }
        }
    }

    fn pause_until_caught_up(self: &Rc<Self>, conn: &mut Conn) {
        let Some(cursor) = conn.retained.front_mut() else { return };
        cursor.stage = Stage::CatchingUp;
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            let has_left = async { while shard.pause_for(me).await {} };
            tokio::select! {
                () = shard.catch_up() => shard.continue_reading(me),
                () = has_left => {}
            }
        });
    }

    fn send_retained_message(
        self: &Rc<Self>,
        conn: &mut Conn,
        at: Moment,
        options: SubscriptionOptions,
        message: Arc<Message>,
    ) {
        let qos = options.qos.min(message.qos);
        if conn.session.has_inbox()
            && !conn.rare().latest.record_answer(at.now, &message, qos, options.identifier.as_slice())
        {
            return;
        }
        let subscription_identifiers = options.identifier.into_iter().collect();
        let delivery = Delivery { message, qos, retain: true, subscription_identifiers };
        self.handle_delivery(conn, at, delivery, &mut Frames::new(1));
    }

    /// Returns whether a persistent session gets a retained message through its stored queue, like the messages that
    /// are published later.
    fn goes_to_inbox(&self, conn: &Conn, subscribed: QoS, message: &Message) -> bool {
        if message.topic.as_str().starts_with('$') {
            let qos = conn.session.client_id().map_or(message.qos, |client| queued_qos(client, message));
            return subscribed.min(qos) > QoS::AtMostOnce;
        }
        subscribed > QoS::AtMostOnce || self.node.other_nodes.is_in_cluster()
    }

    /// Reads the next page of retained messages for the subscription that has waited longest, without those that the
    /// client may not receive. Returns `None` if there are no more messages for it.
    fn next_page(&self, conn: &mut Conn, room: usize, permissions: &Permissions) -> Option<Vec<Arc<Message>>> {
        let limit = conn.session.settings().retain_message_match_limit as usize;
        let cursor = conn.retained.front_mut()?;
        if !conn.subscriptions.filters.contains(cursor.filter.as_str()) {
            // The client has unsubscribed meanwhile [MQTT-3.10.4-2].
            return None;
        }
        if !cursor.is_sys_read {
            cursor.is_sys_read = true;
            if cursor.filter.as_str().starts_with('$') {
                let sys = self.node.sys_messages(&conn.identity.tenant);
                let is_wanted =
                    |it: &Arc<Message>| cursor.filter.matches(&it.topic) && permissions.may_receive(&it.topic);
                return Some(sys.into_iter().filter(is_wanted).collect());
            }
        }
        if cursor.is_finished {
            return None;
        }
        let room = if limit == 0 { room } else { room.min(limit.saturating_sub(cursor.sent)) };
        if room == 0 {
            return None;
        }
        let page = match cursor.first.take() {
            Some(first) => Ok(first),
            None => {
                let tenant = &conn.identity.tenant.id;
                self.node.retain.page(tenant, &cursor.filter, cursor.after.as_ref(), room, cursor.upto)
            }
        };
        match page {
            Ok(mut page) => {
                page.messages.retain(|message| permissions.may_receive(&message.topic));
                cursor.is_finished = page.next.is_none();
                cursor.after = page.next;
                cursor.sent += page.messages.len();
                let was_slow = cursor.skipped >= SKIPPED_MAX;
                cursor.skipped += page.skipped;
                let is_due = || SLOW_FILTERS.is_due(conn.identity.tenant.id.clone(), tokio::time::Instant::now());
                if !was_slow && cursor.skipped >= SKIPPED_MAX && is_due() {
                    warn!(
                        client = ?conn.session.client_id(), filter = %cursor.filter,
                        "a new subscription has examined {SKIPPED_MAX} retained topics that don't match, which takes \
                         CPU time; put the fixed levels of the filter before its first wildcard, or subscribe without \
                         retained messages"
                    );
                }
                Some(page.messages)
            }
            Err(error) => {
                warn!(
                    client = ?conn.session.client_id(), filter = %cursor.filter, %error,
                    "a new subscription does not get all its retained messages: they could not be read"
                );
                None
            }
        }
    }

    /// Stores a page of retained messages in the queue of a persistent session. Repeats this until it succeeds, or
    /// until the client disconnects. If a message gets into the queue twice, or behind a newer one of its topic,
    /// `latest.rs` leaves it out.
    fn queue_page(self: &Rc<Self>, conn: &mut Conn, options: SubscriptionOptions, page: Vec<Arc<Message>>) {
        let Some((id, version)) = conn.inbox() else { return };
        let Some(cursor) = conn.retained.front_mut() else { return };
        let progress = cursor.is_stored.then(|| (cursor.filter.clone(), cursor.after.clone()));
        // The first page of a filter with `$` has the values in memory, and no last topic.
        let progress = progress.filter(|(_, after)| after.is_some() || cursor.is_finished);
        (cursor.stage, cursor.is_stored) = (Stage::Queueing, cursor.is_stored && !cursor.is_finished);
        let insert = |message: Arc<Message>| {
            let receiver = InboxReceiver {
                client: id.client.clone(),
                incarnation: version.incarnation,
                qos: options.qos.min(queued_qos(&id.client, &message)),
                retain: true,
                subscription_identifiers: options.identifier.into_iter().collect(),
                groups: inbox_api::Groups::NONE,
            };
            let (tenant, message) = (id.tenant.clone(), as_answer(&message));
            Insert { tenant, message, receivers: vec![receiver], origin: Origin::None, chain: None }
        };
        let page: Vec<Insert> = page.into_iter().map(insert).collect();
        let (me, shard, inbox) = (conn.me, Rc::clone(self), (id, version));
        if let Some(mut queued) = self.queue_with_progress(&inbox, progress.as_ref(), &page, false) {
            return self.spawn_for(me, async move {
                while let Err(error) = queued.await {
                    if !shard.may_retry(me, &inbox.0, error).await {
                        return;
                    }
                    let again = shard.queue_with_progress(&inbox, progress.as_ref(), &page, true);
                    queued = match again {
                        Some(again) => again,
                        None => return shard.queue_singly(me, inbox, progress, page),
                    };
                }
                shard.continue_reading(me);
            });
        }
        self.queue_singly(me, inbox, progress, page);
    }

    /// Queues a page and stores its progress in one command, so that the next connection continues exactly behind it.
    /// Returns `None` if there is no progress to store, or the store can't use that command.
    fn queue_with_progress(
        &self,
        (id, version): &(ClientKey, SessionVersion),
        progress: Option<&Progress>,
        page: &[Insert],
        is_retry: bool,
    ) -> Option<InboxFuture<()>> {
        let (filter, upto) = progress?.clone();
        self.node.inbox.queue_retained(id, *version, (&SubscriptionFilter::Normal(filter), upto), page, is_retry)
    }

    /// Queues a page with one command for each message, and then stores its progress.
    fn queue_singly(
        self: &Rc<Self>,
        me: SessionRef,
        inbox: (ClientKey, SessionVersion),
        progress: Option<Progress>,
        page: Vec<Insert>,
    ) {
        let inserts: Vec<_> = page.into_iter().map(|insert| (self.node.inbox.insert(insert.clone()), insert)).collect();
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            for (mut queued, insert) in inserts {
                while let Err(error) = queued.await {
                    if !shard.may_retry(me, &inbox.0, error).await {
                        return;
                    }
                    queued = shard.node.inbox.insert(insert.clone());
                }
            }
            shard.continue_reading(me);
            if let Some((filter, upto)) = progress {
                shard.store_progress(&inbox, filter, upto).await;
            }
        });
    }

    /// Pauses after a failed attempt to queue retained messages. Returns whether the client is still connected.
    async fn may_retry(&self, me: SessionRef, id: &ClientKey, error: InboxError) -> bool {
        debug!(
            client = %id.client, %error,
            "a retained message for a new subscription of this client could not be queued in its persistent session yet; tries again"
        );
        self.pause_for(me).await
    }

    /// Pauses before another attempt. Returns whether the client is still connected.
    async fn pause_for(&self, me: SessionRef) -> bool {
        tokio::time::sleep(AGAIN).await;
        self.find(me).is_some_and(|conn| conn.borrow().is_open())
    }

    fn continue_reading(&self, me: SessionRef) {
        let Some(conn) = self.find(me) else { return };
        let mut conn_ref = conn.borrow_mut();
        if let Some(cursor) = conn_ref.retained.front_mut() {
            cursor.stage = Stage::Reading;
        }
        self.mark_dirty(&conn, &mut conn_ref);
    }

    /// Stores in a persistent session that the retained messages of a filter are queued up to a topic, or all of them.
    async fn store_progress(
        &self,
        (id, version): &(ClientKey, SessionVersion),
        filter: TopicFilter,
        upto: Option<TopicName>,
    ) {
        if let Err(error) =
            self.node.inbox.retained_queued(id, *version, &SubscriptionFilter::Normal(filter), upto).await
        {
            debug!(client = %id.client, %error, "the next connection of this client may get some retained messages again");
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
    use base_types::QoS;
    use bytes::Bytes;
    use mqtt_codec::{Packet, Publish, Version};
    use std::sync::atomic::Ordering;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_persistent_session_gets_a_retained_message_although_a_command_fails() {
        let cluster = Cluster::start(1).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(Publish { retain: true, ..publish("t", "kept", QoS::AtLeastOnce, 1) }).await;
        let inboxes = &cluster.members[0].to_inboxes;
        inboxes.doom("kept", Fate::Lost);
        let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        assert_eq!(subscriber.payload().await, "kept");
        assert!(inboxes.has_come());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_persistent_session_gets_retained_messages_only_after_a_leader_has_confirmed_them() {
        let cluster = Cluster::start(2).await;
        let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
        publisher.publish(Publish { retain: true, ..publish("t", "kept", QoS::AtLeastOnce, 1) }).await;
        let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        let range = &cluster.members[0].to_retained;
        range.is_electing.store(true, Ordering::Relaxed);
        let reads = range.reads.load(Ordering::Relaxed);
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        tokio::select! {
            () = until("the node asks again", || range.reads.load(Ordering::Relaxed) > reads + 1) => {}
            payload = subscriber.payload() => panic!("the subscriber got {payload:?}, which may be outdated"),
        }
        range.is_electing.store(false, Ordering::Relaxed);
        assert_eq!(subscriber.payload().await, "kept");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn repeated_subscriptions_of_a_client_that_takes_no_messages_do_not_pile_up() {
        const REPEATS: usize = 500;
        let cluster = Cluster::start(1).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for topic in ["t", "end"] {
            publisher.publish(Publish { retain: true, ..publish(topic, topic, QoS::AtLeastOnce, 1) }).await;
        }
        let mut connect = clean(Version::V5, "slow");
        connect.properties.receive_maximum = std::num::NonZeroU16::new(1);
        let mut subscriber = cluster.connect(0, connect).await;
        for filter in ["t"; REPEATS].into_iter().chain(["end"]) {
            subscriber.subscribe(filter, QoS::AtLeastOnce).await;
        }
        let mut copies = 0;
        while subscriber.payload().await == "t" {
            copies += 1;
        }
        assert!((2..REPEATS / 4).contains(&copies), "{copies}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_bridge_has_to_acknowledge_an_existing_retained_message_with_qos_0() {
        let cluster = Cluster::start(1).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.send(Packet::Publish(Publish { retain: true, ..publish("t", "kept", QoS::AtMostOnce, 0) })).await;
        until("the message is retained", || cluster.members[0].node.retain.topic_count() == 1).await;
        let mut bridge = cluster.connect_bridge(0, "$bridge/centre").await;
        bridge.subscribe("t", QoS::AtLeastOnce).await;
        assert_eq!(bridge.unacknowledged().await.qos, QoS::AtLeastOnce);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn retained_messages_that_are_due_when_a_connection_ends_come_on_the_next_one() {
        let cluster = Cluster::start(2).await;
        let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
        publisher.publish(Publish { retain: true, ..publish("t", "kept", QoS::AtLeastOnce, 1) }).await;
        cluster.members[0].to_inboxes.doom("kept", Fate::Late);
        let mut first = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        first.subscribe("t", QoS::AtLeastOnce).await;
        drop(first);
        let mut second = cluster.connect(1, persistent(Version::V5, "subscriber")).await;
        assert_eq!(second.payload().await, "kept");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_retained_message_reaches_a_session_that_subscribes_between_its_routing_and_its_commit() {
        let cluster = Cluster::start(2).await;
        let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
        publisher.publish(Publish { retain: true, ..publish("t/2", "older", QoS::AtLeastOnce, 1) }).await;
        let retained = &cluster.members[1].to_retained;
        retained.doom("stalled", Fate::Late);
        publisher
            .send(Packet::Publish(Publish { retain: true, ..publish("t/1", "stalled", QoS::AtLeastOnce, 2) }))
            .await;
        until("the message is routed", || retained.has_come()).await;
        let mut subscriber = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        subscriber.subscribe("t/#", QoS::AtLeastOnce).await;
        assert_eq!(subscriber.payload().await, "older");
        retained.release().await;
        assert_eq!(subscriber.payload().await, "stalled");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_client_that_has_unsubscribed_gets_no_more_retained_messages() {
        const LARGE: [&str; 16] =
            ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15"];
        let cluster = Cluster::start(1).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for (topic, bytes) in LARGE.map(|topic| (topic, 1_000_000)).into_iter().chain([("unwanted", 1), ("end", 1)]) {
            let payload = Bytes::from(vec![b'x'; bytes]);
            let message = Publish { payload, retain: true, ..publish(topic, "", QoS::AtLeastOnce, 1) };
            assert!(matches!(publisher.publish(message).await, Some(Packet::PubAck(_))));
        }
        // The client reads nothing after the SUBACK, so the last retained messages wait on the node.
        let mut subscriber = cluster.connect(0, clean(Version::V5, "slow")).await;
        subscriber.subscribe_all(LARGE.into_iter().chain(["unwanted", "end"]), QoS::AtMostOnce).await;
        let subscriptions = || cluster.members[0].node.live_read().subscription_count().all;
        let before = subscriptions();
        subscriber.ask_to_unsubscribe("unwanted").await;
        until("the client has unsubscribed", || subscriptions() < before).await;
        assert!(matches!(subscriber.answer().await, Some(Packet::UnsubAck(_))));
        loop {
            let topic = subscriber.next_message().await.and_then(|message| message.topic).expect("a topic");
            assert_ne!(topic.as_str(), "unwanted");
            if topic.as_str() == "end" {
                break;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn queued_retained_messages_are_no_longer_due_even_if_their_node_never_learns_the_outcome() {
        let cluster = Cluster::start(2).await;
        let mut publisher = cluster.connect(1, clean(Version::V5, "publisher")).await;
        for (topic, payload) in [("t", "kept"), ("u", "next"), ("v", "last")] {
            publisher.publish(Publish { retain: true, ..publish(topic, payload, QoS::AtLeastOnce, 1) }).await;
        }
        cluster.members[0].to_inboxes.doom("kept", Fate::Unheard);
        let mut first = cluster.connect(0, persistent(Version::V5, "subscriber")).await;
        first.subscribe("t", QoS::AtLeastOnce).await;
        first.unacknowledged().await;
        let mut second = cluster.connect(1, persistent(Version::V5, "subscriber")).await;
        assert!(second.next_message().await.unwrap().dup);
        for (topic, payload) in [("u", "next"), ("v", "last")] {
            second.subscribe(topic, QoS::AtLeastOnce).await;
            assert_eq!(second.payload().await, payload);
        }
    }
}
