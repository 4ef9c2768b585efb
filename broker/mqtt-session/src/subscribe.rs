//! Handles SUBSCRIBE and UNSUBSCRIBE (5.0 §3.8 to §3.11).

use crate::reason::{self, Fault, Restriction};
use crate::session::Session;
use crate::{Action, OpId, SubscribeEntry, SubscribeOutcome, UnsubscribeOutcome};
use base_types::{MatchKind, PacketId, SubscriptionFilter, SubscriptionOptions, TopicError};
use bytestring::ByteString;
use mqtt_codec::{Packet, ReasonCode, SubAck, Subscribe, SubscribeFilter, UnsubAck, Unsubscribe};
use std::num::NonZeroU32;

impl Session {
    pub(crate) fn subscribe(&mut self, subscribe: Subscribe, out: &mut Vec<Action>) -> Result<(), Fault> {
        let Subscribe { packet_id, subscription_identifier, filters, .. } = subscribe;
        if subscription_identifier.is_some() && !self.settings.subscription_identifier_enabled {
            return Err(Fault::restricted(
                Restriction::SubscriptionIdentifiers,
                "subscription identifiers are disabled on the server",
            ));
        }
        if filters.len() > usize::from(self.settings.max_topic_filters_per_sub) {
            return self.refuse_filters(packet_id, filters.len(), out);
        }
        let mut codes = Vec::with_capacity(filters.len());
        let mut entries = Vec::with_capacity(filters.len());
        let mut why = String::new();
        for asked in filters {
            match self.judge_filter(&asked.filter, &mut why)? {
                Ok(filter) => {
                    let shared = filter.kind() == MatchKind::Shared;
                    if shared && asked.no_local {
                        // No Local is forbidden for shared subscriptions [MQTT-3.8.3-4].
                        return Err(Fault::protocol(
                            "SUBSCRIBE sets No Local for a shared subscription, which MQTT forbids",
                        ));
                    }
                    if shared && self.inbox.is_none() && filter.stream().is_none() {
                        self.unacknowledged.get_or_insert_default();
                    }
                    let options = self.options(&asked, subscription_identifier, shared);
                    if let Some(inbox) = &mut self.inbox {
                        inbox.puller.note_subscription(&filter, options);
                    }
                    entries.push(SubscribeEntry { filter, options });
                    codes.push(None);
                }
                Err(code) => codes.push(Some(code)),
            }
        }
        if entries.is_empty() {
            return self.send_suback(packet_id, codes.into_iter().flatten().collect(), why, out);
        }
        let op = self.subscribes.push(packet_id, codes, why);
        out.push(Action::Subscribe { op, entries });
        Ok(())
    }

    /// Refuses a SUBSCRIBE with more filters than allowed. The reason string contains the limit.
    fn refuse_filters(&self, packet_id: PacketId, count: usize, out: &mut Vec<Action>) -> Result<(), Fault> {
        let max = self.settings.max_topic_filters_per_sub;
        let text = format!("SUBSCRIBE has {count} filters; the server allows at most {max} (MaxTopicFiltersPerSub)");
        self.send_suback(packet_id, vec![ReasonCode::QuotaExceeded; count], text, out)
    }

    /// Returns the options of a subscription. A bridge before 5.0 cannot set any, so it gets Retain As Published and,
    /// except for shared subscriptions, No Local. It thus receives messages as they were published, but not those that
    /// it published itself.
    fn options(&self, asked: &SubscribeFilter, identifier: Option<NonZeroU32>, shared: bool) -> SubscriptionOptions {
        SubscriptionOptions {
            qos: asked.qos.min(self.settings.maximum_qos),
            no_local: asked.no_local || (self.is_bridge && !shared),
            retain_as_published: asked.retain_as_published || self.is_bridge,
            retain_handling: asked.retain_handling,
            identifier: identifier.map(NonZeroU32::get),
        }
    }

    /// Checks a topic filter. The inner error is a reason code that refuses only this filter; the outer error ends the
    /// connection. For an invalid filter, `why` gets the reason.
    fn judge_filter(
        &self,
        text: &ByteString,
        why: &mut String,
    ) -> Result<Result<SubscriptionFilter, ReasonCode>, Fault> {
        let filter = match SubscriptionFilter::parse(text) {
            Ok(filter) => filter,
            Err(error) => {
                let is_time = error == TopicError::InvalidShareName && text.starts_with("$share/stream:");
                *why = format!("{error}{}", if is_time { "; write a start time in UTC, with Z" } else { "" });
                return Ok(Err(ReasonCode::TopicFilterInvalid));
            }
        };
        let settings = &self.settings;
        if !settings.allows_topic(filter.topic_filter().as_str()) {
            "the topic filter exceeds MaxTopicLength, MaxTopicLevels or MaxTopicLevelLength".clone_into(why);
            return Ok(Err(ReasonCode::TopicFilterInvalid));
        }
        let unsupported = if filter.kind() == MatchKind::Shared && !settings.shared_subscription_enabled {
            Fault::restricted(Restriction::SharedSubscriptions, "shared subscriptions are disabled on the server")
        } else if filter.topic_filter().has_wildcard() && !settings.wildcard_subscription_enabled {
            Fault::restricted(Restriction::Wildcards, "wildcards in topic filters are disabled on the server")
        } else {
            return Ok(Ok(filter));
        };
        // CONNACK has informed 5.0 clients that the server lacks this feature. Using it is a protocol error (5.0
        // §3.2.2.3.11, §3.2.2.3.13).
        if self.is_v5() { Err(unsupported) } else { Ok(Err(unsupported.reason)) }
    }

    pub(crate) fn subscribe_done(
        &mut self,
        op: OpId,
        outcomes: &[SubscribeOutcome],
        why: String,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let failed = outcomes.iter().find_map(|outcome| match outcome {
            SubscribeOutcome::Failed(reason) => Some(*reason),
            SubscribeOutcome::Granted(_) | SubscribeOutcome::Refused(_) => None,
        });
        if let (Some(reason), false) = (failed, self.is_v5()) {
            return Err(Fault::new(reason, ""));
        }
        match self.complete(op, outcomes.iter().map(|outcome| reason::subscribed(*outcome))) {
            Some((packet_id, codes, invalid)) => {
                self.send_suback(packet_id, codes, if why.is_empty() { invalid } else { why }, out)
            }
            None => Ok(()),
        }
    }

    pub(crate) fn unsubscribe(&mut self, unsubscribe: Unsubscribe, out: &mut Vec<Action>) -> Result<(), Fault> {
        let Unsubscribe { packet_id, filters: asked, .. } = unsubscribe;
        if asked.len() > usize::from(self.settings.max_topic_filters_per_sub) {
            return self.send_unsuback(packet_id, vec![ReasonCode::UnspecifiedError; asked.len()], out);
        }
        let mut codes = Vec::with_capacity(asked.len());
        let mut filters = Vec::with_capacity(asked.len());
        for text in &asked {
            match SubscriptionFilter::parse(text) {
                Ok(filter) => {
                    filters.push(filter);
                    codes.push(None);
                }
                Err(_) => codes.push(Some(ReasonCode::TopicFilterInvalid)),
            }
        }
        if filters.is_empty() {
            return self.send_unsuback(packet_id, codes.into_iter().flatten().collect(), out);
        }
        let op = self.subscribes.push(packet_id, codes, String::new());
        out.push(Action::Unsubscribe { op, filters });
        Ok(())
    }

    pub(crate) fn unsubscribe_done(
        &mut self,
        op: OpId,
        outcomes: &[UnsubscribeOutcome],
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let refused = outcomes.iter().find_map(|outcome| match outcome {
            UnsubscribeOutcome::Refused(reason) => Some(*reason),
            UnsubscribeOutcome::Removed | UnsubscribeOutcome::NotFound => None,
        });
        if let (Some(reason), false) = (refused, self.is_v5()) {
            // Before 5.0 UNSUBACK cannot report an error, so the connection ends.
            return Err(Fault::new(reason, ""));
        }
        match self.complete(op, outcomes.iter().map(|outcome| reason::unsubscribed(*outcome))) {
            Some((packet_id, codes, _)) => self.send_unsuback(packet_id, codes, out),
            None => Ok(()),
        }
    }

    /// Returns one reason code for each topic filter of a SUBSCRIBE or UNSUBSCRIBE. A missing outcome counts as an
    /// error, so that no client believes in a subscription that does not exist.
    fn complete(
        &mut self,
        op: OpId,
        mut outcomes: impl Iterator<Item = ReasonCode>,
    ) -> Option<(PacketId, Vec<ReasonCode>, String)> {
        if !self.is_connected() {
            return None;
        }
        let pending = self.subscribes.take(op)?;
        let code =
            |known: Option<ReasonCode>| known.or_else(|| outcomes.next()).unwrap_or(ReasonCode::UnspecifiedError);
        Some((pending.packet_id, pending.codes.into_iter().map(code).collect(), pending.why))
    }

    /// Sends SUBACK, with `why` as its reason string if that is not empty and fits.
    fn send_suback(
        &self,
        packet_id: PacketId,
        reason_codes: Vec<ReasonCode>,
        why: String,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let mut suback = SubAck { packet_id, reason_codes, properties: self.explanation(why.into()) };
        if suback.properties.is_some() && !self.sender.fits(&Packet::SubAck(suback.clone())) {
            suback.properties = None;
        }
        self.send_codes(Packet::SubAck(suback), out)
    }

    fn send_unsuback(
        &self,
        packet_id: PacketId,
        reason_codes: Vec<ReasonCode>,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        self.send_codes(Packet::UnsubAck(UnsubAck { packet_id, reason_codes, properties: None }), out)
    }

    /// Sends SUBACK or UNSUBACK, which has one reason code for each topic filter that the client sent. Returns an
    /// error, which ends the connection, if the packet exceeds the client's Maximum Packet Size.
    fn send_codes(&self, packet: Packet, out: &mut Vec<Action>) -> Result<(), Fault> {
        if !self.sender.fits(&packet) {
            return Err(Fault::new(
                ReasonCode::PacketTooLarge,
                "SUBACK or UNSUBACK for so many topic filters would exceed the client's Maximum Packet Size",
            ));
        }
        out.push(Action::Send(packet));
        Ok(())
    }
}
