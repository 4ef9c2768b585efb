//! Handles PUBLISH and PUBREL from the client (5.0 §3.3, §4.3).

use super::{AliasesIn, EarlierUse, PendingAck, Rate, Waiting};
use crate::reason::{
    self, AckState, DISK_IS_FULL, Fault, LARGER_THAN_STREAM, NOBODY_GETS_IT, Restriction, Retry, STREAM_IS_RESTORING,
    TENANT_IS_FULL, UNDECIDED,
};
use crate::session::{Phase, Session};
use crate::{Action, OpId, PublishOutcome};
use base_types::{Message, PacketId, QoS, TopicName, WallMs};
use mqtt_codec::{Ack, Packet, Publish, ReasonCode, has_discouraged_text};
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Instant;

impl Session {
    pub(crate) fn publish(
        &mut self,
        now: Instant,
        wall: WallMs,
        publish: Publish,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let limit = self.settings.msg_pub_per_sec;
        if limit > 0 && !self.inbound.rate.get_or_insert_with(|| Box::new(Rate::new(now, limit))).take(now, limit) {
            return Err(Fault::restricted(
                Restriction::MessageRate,
                "the client published more messages per second than allowed",
            ));
        }
        let Publish { qos, retain, packet_id, payload, payload_is_utf8, .. } = publish;
        if qos > self.settings.maximum_qos {
            return Err(Fault::restricted(Restriction::Qos, "the QoS of the message is above the server's maximum"));
        }
        if retain && !self.settings.retain_enabled {
            return Err(Fault::restricted(Restriction::Retain, "retained messages are disabled on the server"));
        }
        let message = Arc::new(Message {
            topic: self.resolve_topic(publish.topic, publish.topic_alias)?,
            payload,
            qos,
            retain,
            properties: publish.forwarded,
            expires_at: publish.message_expiry_interval.map(|secs| wall.plus_secs(u64::from(secs))),
            publisher: self.client_id.clone(),
        });

        // A repeated QoS 2 PUBLISH is acknowledged but not published again [MQTT-4.3.3-10].
        let exactly_once = qos == QoS::ExactlyOnce;
        if let Some(id) = packet_id
            && exactly_once
            && self.inbound.ids.contains(id)
        {
            if self.inbound.acks.of_exactly_once(id).is_some() {
                return Ok(());
            }
            // Only the stored session can compare the message with the one of an earlier connection. The client may
            // have released that one just before the connection broke. Or a crash may have interrupted it, so that some
            // receivers still miss it.
            let is_stored = self.inbox.as_mut().is_some_and(|inbox| inbox.unanswered.remove(id));
            let (earlier, settled) = match is_stored {
                true => (EarlierUse::Stored, AckState::Waiting),
                false => (EarlierUse::Answered, AckState::Ack(ReasonCode::Success)),
            };
            // The repetition takes its place in the queue, because PUBRECs must follow the order of the PUBLISHes.
            let op = OpId(self.inbound.acks.push(PendingAck { id, exactly_once, earlier, settled }));
            if is_stored {
                self.pass_on(Waiting { op: Some(op), message, inbound: Some(id) }, out);
            } else {
                self.answer_publishes(out);
            }
            return Ok(());
        }

        let refusal = if !self.settings.allows_topic(message.topic.as_str()) {
            Some(Fault::restricted(Restriction::TopicSize, "the topic name exceeds a limit for length or levels"))
        } else if has_discouraged_text(message.topic.as_str(), &message.properties) {
            Some(Fault::new(
                ReasonCode::TopicNameInvalid,
                "the topic name or a property of the message contains a control character, such as a line break",
            ))
        } else if payload_is_utf8
            && self.settings.payload_format_validation_enabled
            && std::str::from_utf8(&message.payload).is_err()
        {
            Some(Fault::restricted(
                Restriction::PayloadFormat,
                "the payload of the message is declared as UTF-8 but is not valid UTF-8",
            ))
        } else {
            None
        };
        let (op, inbound) = match (packet_id, refusal) {
            (None, Some(fault)) => return Err(fault),
            // Before 5.0 an acknowledgement cannot report an error, so the connection ends.
            (Some(_), Some(fault)) if !self.is_v5() => return Err(fault),
            (Some(id), Some(fault)) => {
                self.open_publish(id, exactly_once, AckState::Ack(reason::in_pub_ack(fault.reason)))?;
                self.answer_publishes(out);
                return Ok(());
            }
            (None, None) => (None, None),
            (Some(id), None) => {
                let op = self.open_publish(id, exactly_once, AckState::Waiting)?;
                (Some(op), (exactly_once && self.inbox.is_some()).then_some(id))
            }
        };
        self.pass_on(Waiting { op, message, inbound }, out);
        Ok(())
    }

    /// Passes a message to the broker, unless it must wait; see [`super::Delayed`].
    #[inline]
    fn pass_on(&mut self, next: Waiting, out: &mut Vec<Action>) {
        match &mut self.inbox {
            Some(inbox) if inbox.must_delay(next.inbound) => inbox.delayed.push(next),
            _ => out.push(next.into()),
        }
    }

    fn resolve_topic(&mut self, topic: Option<TopicName>, alias: Option<NonZeroU16>) -> Result<TopicName, Fault> {
        let Some(alias) = alias else {
            return topic.ok_or_else(|| Fault::protocol("PUBLISH has neither a topic name nor a topic alias"));
        };
        if alias.get() > self.settings.max_topic_alias {
            // The alias must not exceed Topic Alias Maximum [MQTT-3.3.2-9].
            return Err(Fault::restricted(
                Restriction::TopicAlias,
                "the topic alias is above the server's Topic Alias Maximum",
            ));
        }
        match topic {
            Some(topic) => {
                let aliases = self.inbound.aliases.get_or_insert_with(|| Box::new(AliasesIn::default()));
                aliases.set(alias, &topic);
                Ok(topic)
            }
            // An alias that was never set is a Protocol Error (0x82). The code Topic Alias invalid (0x94) is for 0 and
            // for aliases above the maximum (5.0 §3.3.4).
            None => {
                let known = self.inbound.aliases.as_ref().and_then(|aliases| aliases.get(alias));
                known.cloned().ok_or_else(|| Fault::protocol("the client has never set the topic alias in PUBLISH"))
            }
        }
    }

    fn open_publish(&mut self, id: PacketId, exactly_once: bool, settled: AckState) -> Result<OpId, Fault> {
        if self.is_v5() && self.inbound.quota_used >= self.settings.receiving_maximum {
            // A 5.0 client that exceeds Receive Maximum is disconnected [MQTT-3.3.4-7]. Other versions have no such
            // limit; the server slows these clients down by not reading from them.
            return Err(Fault::restricted(
                Restriction::ReceiveMaximum,
                "the client sent more unacknowledged messages than the server's Receive Maximum allows",
            ));
        }
        self.inbound.quota_used = self.inbound.quota_used.saturating_add(1);
        if exactly_once {
            self.inbound.ids.insert(id);
        }
        Ok(OpId(self.inbound.acks.push(PendingAck { id, exactly_once, earlier: EarlierUse::None, settled })))
    }

    pub(crate) fn publish_done(
        &mut self,
        op: OpId,
        outcome: PublishOutcome,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        if !matches!(self.phase, Phase::Connected) {
            return Ok(());
        }
        let is_v5 = self.is_v5();
        let Some(answer) = self.inbound.acks.get_mut(op.0) else { return Ok(()) };
        let settled = reason::published(is_v5, outcome);
        let failure = match outcome {
            PublishOutcome::Failed(reason) => Some(reason),
            // An earlier connection may have stored this message.
            PublishOutcome::DiskIsFull
            | PublishOutcome::TenantIsFull
            | PublishOutcome::RefusedByStream(Retry::Later) => {
                (answer.earlier == EarlierUse::Stored).then_some(ReasonCode::QuotaExceeded)
            }
            // A stored message may be incomplete, so it must come again. An error in PUBREC would end its exchange.
            PublishOutcome::Undecided => {
                (!is_v5 || answer.earlier == EarlierUse::Stored).then_some(ReasonCode::ServerBusy)
            }
            PublishOutcome::RefusedByStream(Retry::Never) if settled == AckState::Silent => {
                return Err(Fault::new(ReasonCode::PacketTooLarge, LARGER_THAN_STREAM));
            }
            PublishOutcome::Accepted { .. } | PublishOutcome::Refused(_) | PublishOutcome::RefusedByStream(_) => None,
        };
        if let Some(reason) = failure {
            // A client repeats an unacknowledged message only on its next connection, and takes an error in PUBACK as
            // final.
            //
            // A full disk does not end the connection, because it would still be full on the next one. But after an
            // error in PUBREC, the client could send the same content as a new message, which might duplicate this one.
            let ends = reason != ReasonCode::QuotaExceeded || is_v5 && answer.exactly_once && self.inbox.is_some();
            if ends {
                return Err(Fault::new(reason, "the broker could not store a message: connect and send it again"));
            }
        }
        // After an error in PUBREC, the client sends no PUBREL and may use the packet identifier again
        // [MQTT-4.3.3-9]. So the stored session must forget it first.
        if answer.earlier == EarlierUse::Stored
            && settled.is_refusal()
            && let Some(inbox) = &mut self.inbox
        {
            inbox.commits.gathered.released_inbound.push(answer.id);
            answer.earlier = EarlierUse::Refused(settled);
            return Ok(());
        }
        answer.settled = settled;
        self.answer_publishes(out);
        Ok(())
    }

    fn over_quota(&self, id: PacketId, why: &'static str, retry: Retry) -> Ack {
        self.advised(id, ReasonCode::QuotaExceeded, why, retry)
    }

    fn advised(&self, id: PacketId, code: ReasonCode, why: &'static str, retry: Retry) -> Ack {
        /// Upper bound for the bytes of the packet besides the reason string.
        const OVERHEAD: usize = 40;
        let mut properties = self.explanation(why.into());
        let fits = self.sender.max_packet_size.is_none_or(|max| (why.len() + OVERHEAD) as u64 <= u64::from(max.get()));
        if let Some(properties) = properties.as_mut().filter(|_| fits) {
            properties.user_properties.push(retry.property());
        }
        Ack { properties, ..Ack::new(id, code) }
    }

    /// Acknowledges PUBLISHes in the order in which they arrived, up to the first one whose outcome is not known yet.
    pub(crate) fn answer_publishes(&mut self, out: &mut Vec<Action>) {
        while let Some(PendingAck { id, exactly_once, settled, .. }) = self.inbound.acks.pop() {
            let ended = !exactly_once || settled == AckState::Silent;
            let ack = match settled {
                AckState::Waiting | AckState::Silent => None,
                AckState::Ack(ReasonCode::QuotaExceeded) => Some(self.over_quota(id, DISK_IS_FULL, Retry::Later)),
                AckState::Ack(code) => Some(Ack::new(id, code)),
                AckState::NobodyGetsIt(retry) => Some(self.over_quota(id, NOBODY_GETS_IT, retry)),
                AckState::Undecided => Some(self.advised(id, ReasonCode::NotAuthorized, UNDECIDED, Retry::Later)),
                AckState::TenantIsFull => Some(self.over_quota(id, TENANT_IS_FULL, Retry::Later)),
                AckState::RefusedByStream(Retry::Later) => Some(self.over_quota(id, STREAM_IS_RESTORING, Retry::Later)),
                AckState::RefusedByStream(Retry::Never) => Some(self.over_quota(id, LARGER_THAN_STREAM, Retry::Never)),
            };
            if let Some(ack) = ack {
                if exactly_once && ack.reason_code.is_error() {
                    self.forget_inbound(id);
                }
                out.push(Action::Send(if exactly_once { Packet::PubRec(ack) } else { Packet::PubAck(ack) }));
            }
            if ended {
                if exactly_once {
                    self.inbound.ids.remove(id);
                }
                self.inbound.quota_used = self.inbound.quota_used.saturating_sub(1);
            }
        }
    }

    fn forget_inbound(&mut self, id: PacketId) {
        if self.inbound.ids.remove(id) {
            self.inbound.quota_used = self.inbound.quota_used.saturating_sub(1);
        }
    }

    pub(crate) fn pub_rel(&mut self, ack: &Ack, out: &mut Vec<Action>) -> Result<(), Fault> {
        let id = ack.packet_id;
        let earlier = self.inbound.acks.of_exactly_once(id).map(|answer| answer.earlier);
        if let Some(inbox) = &self.inbox
            && inbox.commits.releases(id)
            && !matches!(earlier, Some(EarlierUse::Refused(_)))
        {
            // This PUBREL is a repetition. PUBCOMP follows when the arrival of the first PUBREL is saved.
            return Ok(());
        }
        if !self.inbound.ids.contains(id) {
            out.push(Action::Send(Packet::PubComp(Ack::new(id, ReasonCode::PacketIdentifierNotFound))));
            return Ok(());
        }
        if earlier.is_some_and(|earlier| earlier != EarlierUse::Answered) {
            let Some(inbox) = &mut self.inbox else {
                return Err(Fault::protocol("the client sent PUBREL before it received PUBREC"));
            };
            // The client repeats the PUBREL of an earlier message, whose packet identifier it has used again. That
            // message is complete, or the stored session has replaced it by the new one. If the client sends no PUBREL
            // for the new message, the stored session compares the next one with it.
            if !inbox.unanswered.contains(id) {
                inbox.unanswered.insert(id);
            }
            out.push(Action::Send(Packet::PubComp(Ack::new(id, ReasonCode::Success))));
            return Ok(());
        }
        self.inbound.ids.remove(id);
        match &mut self.inbox {
            Some(inbox) => {
                inbox.unanswered.remove(id);
                inbox.commits.gathered.released_inbound.push(id);
            }
            None => self.complete_inbound(id, out),
        }
        Ok(())
    }

    /// Completes a QoS 2 message from the client with PUBCOMP, or with the error in PUBREC that has waited. If the
    /// client's session is stored, it must have forgotten the packet identifier before.
    pub(crate) fn complete_inbound(&mut self, id: PacketId, out: &mut Vec<Action>) {
        if self.inbound.acks.settle_refused(id) {
            return self.answer_publishes(out);
        }
        self.inbound.quota_used = self.inbound.quota_used.saturating_sub(1);
        out.push(Action::Send(Packet::PubComp(Ack::new(id, ReasonCode::Success))));
    }
}
