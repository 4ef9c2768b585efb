//! Delivers messages to connected clients, and encodes a PUBLISH once for many receivers.

use super::connection::Conn;
use super::isolation::isolate;
use super::outbox::SHARE_FROM;
use super::{Moment, Shard};
use crate::delivery::live::Target;
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::delivery::routing::{Filters, Search};
use crate::machine::output::OutputShare;
use crate::records::counters;
use base_types::{Message, PacketId, QoS, TopicName, WallMs, filter_matches};
use bytes::{Bytes, BytesMut};
use inbox_api::Groups;
use mqtt_codec::{PublishParts, Version};
use mqtt_session::{Alias, Delivery, Event, queued_memory};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;

/// Number of bytes of a payload that are copied at once. For more, glibc uses `rep movsb`, which is slow on AMD CPUs
/// unless the source and the destination happen to be aligned alike.
const COPY_STEP: usize = 2048;

/// Number of topic filters up to which comparing each with a topic is faster than a search in the routes.
const COMPARED_MAX: usize = 16;

/// Returns the text of a subscription without `$share/GROUP/` or `$oshare/GROUP/`.
fn without_share(text: &str) -> &str {
    let shared = text.strip_prefix("$share/").or_else(|| text.strip_prefix("$oshare/"));
    shared.and_then(|rest| rest.split_once('/')).map_or(text, |(_, filter)| filter)
}

/// Encoded forms of one message that its receivers share.
pub(super) struct Frames {
    receivers: usize,
    /// PUBLISH for MQTT versions before 5.0.
    v3: Option<Bytes>,
    v5: Option<Bytes>,
    detached: Option<Arc<Message>>,
    /// Like `detached`, for long queues.
    counted: Option<Arc<Message>>,
}

/// PUBLISH for one receiver, as requested by [`mqtt_session::Action::Deliver`].
pub(super) struct Sending {
    pub(super) delivery: Delivery,
    pub(super) packet_id: Option<PacketId>,
    pub(super) dup: bool,
    pub(super) alias: Option<Alias>,
}

impl Frames {
    pub(super) fn new(receivers: usize) -> Self {
        Self { receivers, v3: None, v5: None, detached: None, counted: None }
    }

    /// Returns a copy of the message in memory of its own, for a receiver that queues it. Otherwise a small message
    /// would keep a whole read buffer allocated.
    fn detached(&mut self, message: &Arc<Message>) -> Arc<Message> {
        Arc::clone(self.detached.get_or_insert_with(|| Arc::new(message.detached())))
    }

    /// Like [`Self::detached`], but the copy counts against the node's memory for queues.
    fn counted(&mut self, message: &Message, memory: &OutputShare) -> Arc<Message> {
        Arc::clone(self.counted.get_or_insert_with(|| Arc::new(memory.counted_copy(message))))
    }
}

impl Conn {
    pub(super) fn send_publish(
        &mut self,
        Sending { delivery, packet_id, dup, alias }: Sending,
        wall: WallMs,
        frames: &mut Frames,
        spare: &mut Vec<BytesMut>,
    ) {
        let version = self.session.version().unwrap_or(Version::V4);
        let message = &*delivery.message;
        let parts = PublishParts {
            topic: if alias.is_some_and(|a| a.known) { "" } else { message.topic.as_str() },
            payload: &message.payload,
            qos: delivery.qos,
            retain: delivery.retain,
            dup,
            packet_id,
            message_expiry_interval: message.expiry_left_secs(wall),
            topic_alias: alias.map(|a| a.alias),
            subscription_identifiers: &delivery.subscription_identifiers,
            forwarded: &message.properties,
        };
        let outbox = &mut self.output.outbox;
        let is_same_for_all = delivery.qos == QoS::AtMostOnce
            && !delivery.retain
            && alias.is_none()
            && delivery.subscription_identifiers.is_empty();
        if frames.receivers > 2 && is_same_for_all {
            let frame = if version == Version::V5 { &mut frames.v5 } else { &mut frames.v3 };
            let frame = frame.get_or_insert_with(|| {
                let mut out = BytesMut::with_capacity(parts.encoded_len(version));
                parts.encode(version, &mut out);
                out.freeze()
            });
            outbox.push_shared(frame.clone(), frames.receivers);
            return;
        }
        outbox.take_spare(spare);
        if message.payload.len() >= SHARE_FROM {
            outbox.append(|out| parts.encode_head(version, out));
            outbox.push_shared(message.payload.clone(), frames.receivers);
        } else if message.payload.len() > COPY_STEP {
            outbox.append(|out| {
                parts.encode_head(version, out);
                message.payload.chunks(COPY_STEP).for_each(|chunk| out.extend_from_slice(chunk));
            });
        } else {
            outbox.append(|out| parts.encode(version, out));
        }
    }
}

impl Shard {
    /// Delivers a message to one client of this shard (thread).
    pub(super) fn deliver(self: &Rc<Self>, at: Moment, message: &Arc<Message>, target: Target, frames: &mut Frames) {
        if self.withheld.has(target.session) {
            return self.withhold(at.now, message, target, Authorize::AtOnce);
        }
        let conn = self.find(target.session);
        let has_left = || conn.as_ref().is_none_or(|conn| !conn.borrow().session.is_connected());
        let generation = |tenant| match &conn {
            Some(conn) => conn.borrow().identity.generation(),
            None => self.node.tenants.generation(tenant),
        };
        if let Some((tenant, group)) = target.group.as_deref()
            && has_left()
        {
            if !self.node.deliver_to_group(tenant, generation(tenant), group, message, Search::default()) {
                self.count_dropped(counters::SESSION_ENDED, 1);
            }
        } else if let Some((tenant, groups)) = target.chosen_by.as_deref()
            && (has_left() || conn.as_ref().is_some_and(|conn| !self.is_subscribed(&conn.borrow(), &message.topic)))
        {
            // The member's next connection to this node may have newer messages already.
            let search = Search { silent: &[self.node.run.node], ..Search::default() };
            let is_taken = |group| self.node.deliver_missed(tenant, generation(tenant), group, message, search);
            self.count_dropped(counters::OFFLINE, groups.ids().iter().filter(|it| !is_taken(**it)).count() as u64);
        } else if let Some(conn) = conn {
            isolate(&conn, || self.deliver_to(&conn, at, message, target, frames));
        }
    }

    fn deliver_to(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        message: &Arc<Message>,
        target: Target,
        frames: &mut Frames,
    ) {
        let mut conn_ref = conn.borrow_mut();
        if conn_ref.identity.is_of_other_generation() {
            return self.count_dropped(counters::TENANT_DISABLED, 1);
        }
        if target.is_by_client_id && !self.is_subscribed(&conn_ref, &message.topic) {
            return self.count_dropped(counters::OFFLINE, 1);
        }
        if !conn_ref.identity.may_receive(&self.node.access, &message.topic) {
            self.pass_on_denied_delivery(&conn_ref, message, &target);
            let (tenant, client) = (&conn_ref.identity.tenant.id, conn_ref.session.client_id());
            self.trace_denied(at.wall, tenant, client, Some(&message.topic), "delivery");
            return;
        }
        if target.qos == QoS::AtMostOnce
            && conn_ref.output.is_full(conn_ref.session.settings().out_bound_buffer_bytes, at.now)
        {
            self.report_dropped(&conn_ref, counters::SLOW_RECEIVER, 1);
            return;
        }
        if let Some(rare) = &mut conn_ref.rare {
            rare.latest.record_live(at.now, message, target.qos);
        }
        if message.retain {
            conn_ref.discard_older_retained(&message.topic);
        }
        let is_queued = conn_ref.session.would_queue(target.qos, &message.topic);
        let mut message = if !is_queued {
            Arc::clone(message)
        } else if OutputShare::is_long_queue(conn_ref.session.queue_memory() + queued_memory(message)) {
            frames.counted(message, &conn_ref.output.memory)
        } else {
            frames.detached(message)
        };
        if let Some(group) = target.group {
            // Another subscription of the client may get the same message.
            if conn_ref.subscriptions.filters.len() > 1 {
                message = Arc::new(Message::clone(&message));
            }
            conn_ref.rare().shares.add(&message, group);
        }
        let delivery = Delivery {
            message,
            qos: target.qos,
            retain: target.retain,
            // Most subscriptions have no identifier. An empty vector needs no conversion.
            subscription_identifiers: match target.identifiers.is_empty() {
                true => Vec::new(),
                false => target.identifiers.into_vec(),
            },
        };
        self.handle_delivery(&mut conn_ref, at, delivery, frames);
        if is_queued {
            self.trim_queue(&mut conn_ref, at);
        }
        if conn_ref.output.fills_a_write() {
            self.write(&mut conn_ref, at.now);
        }
        self.mark_dirty(conn, &mut conn_ref);
    }

    /// Gives a message that a client may not receive to other members of the shared subscriptions that have chosen it.
    /// The client has lost its access since.
    fn pass_on_denied_delivery(&self, conn: &Conn, message: &Arc<Message>, target: &Target) {
        let generation = conn.identity.generation();
        // While a node runs release 0.3.0, batches don't name the shared subscriptions.
        let guessed = (target.is_by_client_id && !self.node.inbox.records_groups())
            .then(|| Filters::parse(&conn.subscriptions.filters).group_of(&message.topic).map(Groups::of));
        let chosen_by =
            target.chosen_by.as_deref().map(|(_, groups)| groups).or(guessed.as_ref().and_then(Option::as_ref));
        let lost = match (target.group.as_deref(), chosen_by.zip(conn.inbox())) {
            (Some((tenant, group)), _) => {
                usize::from(!self.node.deliver_to_group(tenant, generation, group, message, Search::default()))
            }
            (None, Some((groups, (id, version)))) => {
                let member = (&id, Some(version.incarnation));
                let is_taken = |group| self.node.deliver_denied(member, generation, group, message, Search::default());
                groups.ids().iter().filter(|group| !is_taken(**group)).count()
            }
            (None, None) => 1,
        };
        if lost > 0 {
            self.count_dropped(counters::NOT_AUTHORIZED, lost as u64);
        }
    }

    /// Returns whether the persistent session of a connection has a subscription that matches a topic.
    fn is_subscribed(&self, conn: &Conn, topic: &TopicName) -> bool {
        let filters = &conn.subscriptions.filters;
        if filters.len() > COMPARED_MAX {
            return conn.inbox().is_some_and(|(id, version)| self.node.dist.leads_to(topic, &id, version.incarnation));
        }
        conn.session.has_inbox() && filters.iter().any(|text| filter_matches(without_share(text), topic.as_str()))
    }

    /// Makes the queue of a clean session give up what exceeds its share of the node's memory.
    pub(super) fn trim_queue(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        if let Some(limit) = conn.output.memory.queue_limit(conn.session.queue_memory()) {
            self.handle(conn, at, Event::TrimQueue(limit), &mut Vec::new());
            conn.output.memory.set_queue_length(conn.session.queue_length());
        }
    }

    /// Delivers a message to connected clients of this node: to those of this shard (thread) at once, and to those of
    /// other shards with the next flush.
    pub(super) fn deliver_all(self: &Rc<Self>, at: Moment, message: &Arc<Message>, targets: &mut Vec<Target>) {
        let mut frames = Frames::new(targets.len());
        let mut has_other_shards = false;
        for target in targets.drain(..) {
            if target.session.shard == self.index {
                self.deliver(at, message, target, &mut frames);
                continue;
            }
            has_other_shards = true;
            self.metrics.handed_over.inc();
            let mut outgoing = self.outgoing.commands.borrow_mut();
            let Some(commands) = outgoing.get_mut(usize::from(target.session.shard)) else { continue };
            match commands.last_mut() {
                Some(ShardCommand::Deliver { message: last, targets, .. }) if Arc::ptr_eq(last, message) => {
                    targets.push(target)
                }
                _ => commands.push(ShardCommand::Deliver {
                    message: Arc::clone(message),
                    targets: std::iter::once(target).collect(),
                    authorize: Authorize::AtOnce,
                }),
            }
        }
        if has_other_shards {
            self.wake_flusher();
        }
    }
}
