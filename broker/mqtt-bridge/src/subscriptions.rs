//! Subscriptions of a bridge at the sending broker. A refused one is requested again with backoff.

use crate::file::PassedTopic;
use crate::overlap::for_each_overlap;
use base_types::{PacketId, QoS, RetainHandling, TopicFilter, filter_covers};
use mqtt_client::{Client, ClientError, explain};
use mqtt_codec::{ConnAck, Publish, ReasonCode, SubAck, Subscribe, SubscribeFilter, Version};
use std::collections::{HashMap, HashSet, VecDeque};
use std::num::NonZeroU32;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of filters in one SUBSCRIBE. AWS IoT ends the connection after more.
const FILTERS_MAX: usize = 8;
/// Maximum number of SUBSCRIBEs without a response.
const IN_FLIGHT_MAX: usize = 32;
/// Time limit for the next SUBACK.
const DEADLINE: Duration = Duration::from_secs(60);
/// Time until refused subscriptions are requested again. It doubles with each refusal.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

struct Wanted {
    filter: TopicFilter,
    qos: QoS,
    /// Whether another subscription matches some of the same topics.
    overlaps: bool,
    /// Whether the session at the broker has the subscription.
    is_granted: bool,
}

pub(crate) struct Subscriptions {
    wanted: Vec<Wanted>,
    /// Subscriptions that the session may have from an earlier version of the topics.
    outdated: Vec<String>,
    /// Positions of the subscriptions that are requested next.
    due: VecDeque<usize>,
    in_flight: HashMap<PacketId, Vec<usize>>,
    awaited_since: Instant,
    refused: Vec<usize>,
    /// First refused filter and the reason, until all are granted.
    refusal: Option<String>,
    retry_at: Instant,
    backoff: Duration,
    has_identifiers: bool,
    /// Bits that all identifiers on this connection have, or 0; see [`crate::overwritten`].
    stamp: u32,
    has_resumed: bool,
    has_missed_connack: bool,
}

impl Subscriptions {
    /// Chooses the subscriptions for some topics. One that another covers is left out, so that it doubles no message.
    pub(crate) fn new(topics: &[PassedTopic]) -> Self {
        let filters: Vec<_> = topics.iter().map(|topic| topic.filter.as_str()).collect();
        let covers = |one: usize, other: usize| {
            topics[one].qos >= topics[other].qos && filter_covers(filters[one], filters[other])
        };
        let mut is_covered = vec![false; topics.len()];
        for_each_overlap(&filters, |one, other| {
            let (first, second) = (one.min(other), one.max(other));
            if covers(first, second) {
                is_covered[second] = true;
            } else if covers(second, first) {
                is_covered[first] = true;
            }
        });
        let kept: Vec<_> = topics.iter().zip(is_covered).filter(|(_, is)| !is).map(|(topic, _)| topic).collect();
        let wanted =
            |it: &&PassedTopic| Wanted { filter: it.filter.clone(), qos: it.qos, overlaps: false, is_granted: false };
        let mut wanted: Vec<_> = kept.iter().map(wanted).collect();
        let kept: Vec<_> = kept.iter().map(|topic| topic.filter.as_str()).collect();
        for_each_overlap(&kept, |one, other| (wanted[one].overlaps, wanted[other].overlaps) = (true, true));
        let ((outdated, due, in_flight, refused), now) = (Default::default(), Instant::now());
        let mut all = Self {
            wanted,
            outdated,
            due,
            in_flight,
            awaited_since: now,
            refused,
            refusal: None,
            retry_at: now,
            backoff: BACKOFF_MIN,
            has_identifiers: false,
            stamp: 0,
            has_resumed: false,
            has_missed_connack: false,
        };
        all.found(filters.into_iter().map(str::to_owned));
        all
    }

    /// Learns which subscriptions the session may have, so that those that are not wanted end.
    pub(crate) fn found(&mut self, subscriptions: impl IntoIterator<Item = String>) {
        let wanted: HashSet<_> = self.wanted.iter().map(|it| it.filter.as_str()).collect();
        self.outdated = subscriptions.into_iter().filter(|filter| !wanted.contains(filter.as_str())).collect();
    }

    /// Records that a CONNECT got no response. It may have replaced a lost session with an empty one.
    pub(crate) fn missed_connack(&mut self) {
        self.has_missed_connack = true;
    }

    pub(crate) fn connected(&mut self, version: Version, connack: &ConnAck) {
        let is_in_doubt = std::mem::take(&mut self.has_missed_connack) && version < Version::V5;
        self.wanted.iter_mut().for_each(|it| it.is_granted &= connack.session_present && !is_in_doubt);
        // Before MQTT 5.0, each SUBSCRIBE brings all retained messages again.
        self.due = (0..self.wanted.len()).filter(|at| version == Version::V5 || !self.wanted[*at].is_granted).collect();
        self.has_resumed = connack.session_present;
        self.has_identifiers =
            version == Version::V5 && connack.properties.subscription_identifiers_available != Some(false);
    }

    /// Adds bits to all identifiers from now on. Returns whether the broker takes identifiers.
    pub(crate) fn stamp(&mut self, bits: u32) -> bool {
        self.stamp = bits;
        self.has_identifiers
    }

    pub(crate) fn disconnected(&mut self) {
        (self.due, self.in_flight, self.refused, self.refusal) = Default::default();
    }

    /// Returns whether the broker has granted any subscription, so that its session collects messages.
    pub(crate) fn has_any(&self) -> bool {
        self.wanted.iter().any(|it| it.is_granted)
    }

    /// Returns whether each identifier of a message names a subscription that matches it. A message that was queued
    /// before a change of the topics can have the identifier of what is now another subscription.
    pub(crate) fn are_named_by(&self, message: &Publish) -> bool {
        let named = |identifier: u32| self.wanted.get(usize::try_from(identifier).ok()?.checked_sub(1)?);
        let matches = |wanted: &Wanted| message.topic.as_ref().is_some_and(|topic| wanted.filter.matches(topic));
        message.subscription_identifiers.iter().all(|identifier| named(*identifier).is_some_and(matches))
    }

    /// Returns whether the broker had a session for the current connection.
    pub(crate) fn has_resumed(&self) -> bool {
        self.has_resumed
    }

    /// Returns whether a SUBSCRIBE is due for which the broker may replay retained messages.
    pub(crate) fn would_replay(&self, now: Instant) -> bool {
        self.due.iter().any(|at| !self.wanted[*at].is_granted) || !self.refused.is_empty() && self.retry_at <= now
    }

    /// Returns whether the broker has granted all subscriptions.
    pub(crate) fn are_granted(&self) -> bool {
        self.due.is_empty() && self.in_flight.is_empty() && self.refused.is_empty()
    }

    /// Returns whether no SUBSCRIBE waits for its response.
    pub(crate) fn is_quiet(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(crate) fn refusal(&self) -> Option<&str> {
        self.refusal.as_deref()
    }

    /// Returns the times at which [`Self::request`] has something to do.
    pub(crate) fn timers(&self) -> [Option<Instant>; 2] {
        [(!self.refused.is_empty()).then_some(self.retry_at), (!self.is_quiet()).then(|| self.awaited_since + DEADLINE)]
    }

    /// Extends the deadline by a time in which the bridge could not read a SUBACK.
    pub(crate) fn excuse(&mut self, time: Duration) {
        self.awaited_since = (self.awaited_since + time).min(Instant::now());
    }

    /// Fails if a SUBACK is overdue.
    pub(crate) fn check_deadline(&self, now: Instant) -> Result<(), ClientError> {
        if !self.is_quiet() && self.awaited_since + DEADLINE <= now {
            return Err(ClientError::NoResponse("SUBACK", DEADLINE.as_secs()));
        }
        Ok(())
    }

    /// Sends the SUBSCRIBEs that are due. Ends the outdated subscriptions once all are granted, because they may cover
    /// the same topics until then.
    pub(crate) async fn request(&mut self, client: &mut Client, now: Instant) -> Result<(), ClientError> {
        if !self.refused.is_empty() && self.retry_at <= now {
            self.due.extend(self.refused.drain(..));
        }
        while self.in_flight.len() < IN_FLIGHT_MAX {
            let Some(&first) = self.due.front() else { break };
            // A SUBSCRIBE has one identifier for all of its filters.
            let needs_identifier = |at: usize| self.has_identifiers && self.wanted[at].overlaps;
            let count = self.due.iter().take(FILTERS_MAX).take_while(|at| !needs_identifier(**at)).count();
            let name = u32::try_from(first + 1).ok().filter(|_| count == 0).unwrap_or(0);
            let identifier = NonZeroU32::new(self.stamp | name).filter(|_| self.has_identifiers);
            let asked: Vec<_> = self.due.drain(..count.max(1)).collect();
            let filters = asked.iter().map(|at| SubscribeFilter {
                filter: self.wanted[*at].filter.as_bytestring().clone(),
                qos: self.wanted[*at].qos,
                // The messages of the bridge itself come from the other broker.
                no_local: true,
                retain_as_published: true,
                retain_handling: RetainHandling::SendIfNew,
            });
            let subscribe = Subscribe {
                packet_id: PacketId::MIN,
                subscription_identifier: identifier,
                user_properties: Vec::new(),
                filters: filters.collect(),
            };
            if self.is_quiet() {
                self.awaited_since = now;
            }
            self.in_flight.insert(client.subscribe(subscribe).await?, asked);
        }
        if self.are_granted() {
            for filters in self.outdated.chunks(FILTERS_MAX) {
                client.unsubscribe(filters).await?;
            }
            self.outdated.clear();
        }
        Ok(())
    }

    /// Handles a SUBACK. Returns the filters that were granted with a lower QoS than requested.
    pub(crate) fn answered(&mut self, suback: &SubAck) -> Vec<TopicFilter> {
        let (now, mut downgraded) = (Instant::now(), Vec::new());
        self.awaited_since = now;
        let codes = suback.reason_codes.iter().copied().chain(std::iter::repeat(ReasonCode::UnspecifiedError));
        for (at, code) in self.in_flight.remove(&suback.packet_id).into_iter().flatten().zip(codes) {
            let wanted = &mut self.wanted[at];
            wanted.is_granted = !code.is_error();
            if code == ReasonCode::Success && wanted.qos > QoS::AtMostOnce {
                downgraded.push(wanted.filter.clone());
            }
            if wanted.is_granted {
                continue;
            }
            if self.refused.is_empty() {
                self.refusal = Some(format!("the subscription {:?}: {}", wanted.filter.as_str(), explain(code, None)));
                (self.retry_at, self.backoff) = (now + self.backoff, (self.backoff * 2).min(BACKOFF_MAX));
            }
            self.refused.push(at);
        }
        if self.are_granted() {
            (self.refusal, self.backoff) = (None, BACKOFF_MIN);
        }
        downgraded
    }
}
