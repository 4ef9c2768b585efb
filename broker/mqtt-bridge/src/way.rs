//! Messages on their way from one broker to the other.

use super::file::PassedTopic;
use super::suspects::{Blame, Mark, Suspects};
use super::topic_size::TopicSize;
use crate::bridge::{LOCAL, Lost, NAMES, Report, Reporter};
use base_types::{PacketId, QoS, RetainHandling};
use bytes::Bytes;
use mqtt_client::{Client, ClientError, Incoming, Refusal, explain};
use mqtt_codec::{Publish, ReasonCode, SubAck, Subscribe, SubscribeFilter, Version};
use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Number and size of the messages that may wait for the receiving broker. Beyond that, messages with QoS 0 are
/// dropped. Those with QoS 1 are limited by the Receive Maximum of the bridge.
const WAITING_MAX: usize = 10_000;
const WAITING_BYTES_MAX: usize = 64 << 20;
/// Maximum number of filters in one SUBSCRIBE. AWS IoT ends the connection after more.
const FILTERS_MAX: usize = 8;
/// Time for which a message that has failed several times waits for another one to try first.
const HELD_FOR: Duration = Duration::from_secs(2);

/// Time without messages in the other direction after which a postponed SUBSCRIBE is sent, and the longest wait for it.
const IDLE_FOR: Duration = Duration::from_secs(1);
const POSTPONED_MAX: Duration = Duration::from_secs(30);

/// One direction of a bridge: the topics that it passes on, and the messages that the receiving broker has not
/// acknowledged yet. Only then the bridge acknowledges them to the sending broker, which otherwise sends them again.
pub(super) struct Way {
    /// Number of the sending broker.
    from: usize,
    topics: Vec<PassedTopic>,
    /// Subscriptions at the sending broker from an earlier version of the topics.
    outdated: Vec<String>,
    /// Whether messages keep their RETAIN flag.
    retains: bool,
    /// Whether the sending broker has answered all SUBSCRIBEs since the start of the bridge.
    was_subscribed: bool,
    /// The receiving broker accepts topics up to this size.
    accepted: TopicSize,
    suspects: Suspects,
    dropped: u64,
    /// Number of messages that match none of the topics.
    unwanted: u64,
    now: Connected,
    report: Reporter,
}

/// State of a [`Way`] that ends with the connections.
#[derive(Default)]
struct Connected {
    /// Cause of the refusal for which the bridge ends the connection.
    blame: Option<Blame>,
    /// Whether the SUBSCRIBEs were sent, or are not needed.
    has_subscribed: bool,
    /// Time at which postponed SUBSCRIBEs are sent, and the latest such time.
    postponed: Option<(Instant, Instant)>,
    /// SUBSCRIBEs without an answer, each with the position of its first topic.
    unanswered: HashMap<PacketId, usize>,
    /// Messages that are not sent yet.
    waiting: VecDeque<(Mark, Publish)>,
    waiting_bytes: usize,
    /// Sent messages without their payload. The key is their packet id at the receiving broker.
    open: HashMap<PacketId, (Mark, Publish)>,
    /// Time until which the waiting messages are held back.
    held_until: Option<Instant>,
    has_passed: bool,
}

impl Way {
    /// Creates a way for messages from the broker `from`.
    pub(super) fn new(from: usize, topics: Vec<PassedTopic>, retains: bool, report: Reporter) -> Self {
        let ((was_subscribed, suspects, dropped, unwanted, now), accepted) = (Default::default(), TopicSize::USUAL);
        Self {
            from,
            topics,
            outdated: Vec::new(),
            retains,
            was_subscribed,
            accepted,
            suspects,
            dropped,
            unwanted,
            now,
            report,
        }
    }

    fn warn(&self, text: std::fmt::Arguments<'_>) {
        (self.report)(Report::Warning(text.to_string()));
    }

    /// Reports a message that is not passed on. It is number `count` with its cause, and only some of these get a text.
    fn report_left_out(&self, count: u64, text: std::fmt::Arguments<'_>) {
        (self.report)(Report::LeftOut(count.is_power_of_two().then(|| text.to_string())));
    }

    pub(super) fn found_subscriptions(&mut self, subscriptions: impl IntoIterator<Item = String>) {
        let is_outdated = |filter: &String| self.topics.iter().all(|topic| topic.filter.as_str() != filter);
        self.outdated = subscriptions.into_iter().filter(is_outdated).collect();
    }

    fn lost_sender(&self) -> impl FnOnce(ClientError) -> Lost + use<> {
        let broker = self.from;
        move |error| Lost { broker, error }
    }

    fn lost_receiver(&self) -> impl FnOnce(ClientError) -> Lost + use<> {
        let broker = 1 - self.from;
        move |error| Lost { broker, error }
    }

    /// Returns whether new messages arrive, or there is nothing to pass on.
    pub(super) fn is_ready(&self) -> bool {
        self.topics.is_empty() || self.now.has_subscribed && self.now.unanswered.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.now.waiting.len() >= WAITING_MAX || self.now.waiting_bytes >= WAITING_BYTES_MAX
    }

    /// Returns whether a message has passed, or was left out, over the present connections.
    pub(super) fn has_passed(&self) -> bool {
        self.now.has_passed
    }

    /// Forgets the messages of the connections that have ended.
    pub(super) fn reset(&mut self) {
        self.now = Connected::default();
    }

    /// Learns from the end of the connection to the receiving broker, and resets the way. Returns whether the bridge
    /// can connect again at once, because it avoids the cause from now on.
    pub(super) fn lost_connection(&mut self, error: &ClientError) -> bool {
        let Connected { open, blame, .. } = std::mem::take(&mut self.now);
        let open = open.into_values().map(|(mark, _)| mark).collect();
        let is_topic = matches!(error, ClientError::Disconnected(ReasonCode::TopicNameInvalid, _));
        if is_topic && self.accepted != TopicSize::default() {
            // From now on, the bridge finds out the limit of this broker without losing the connection again.
            self.accepted = TopicSize::default();
            let name = NAMES[1 - self.from];
            self.warn(format_args!("the {name} broker has refused the topic of a message; connecting again"));
            return true;
        }
        self.suspects.failed(blame.unwrap_or_else(|| Blame::of(error)), open);
        false
    }

    /// Learns whether the sending broker still has the subscriptions of the bridge.
    pub(super) fn sender_connected(&mut self, version: Version, has_session: bool) {
        // Before MQTT 5.0, each SUBSCRIBE brings all retained messages again.
        self.now.has_subscribed = self.was_subscribed && has_session && version < Version::V5;
        let is_postponed = !self.was_subscribed && has_session && version < Version::V5 && !self.topics.is_empty();
        self.now.postponed = is_postponed.then(|| (Instant::now(), Instant::now() + POSTPONED_MAX));
    }

    /// Lets postponed SUBSCRIBEs wait while the `other` direction passes messages on. Otherwise they would bring old
    /// retained messages, which would replace the new ones that are on their way.
    pub(super) fn give_way_to(&mut self, other: &Self) {
        let is_busy = !other.is_ready() || !other.now.waiting.is_empty() || !other.now.open.is_empty();
        if let Some((at, latest)) = self.now.postponed.as_mut().filter(|_| is_busy && !other.topics.is_empty()) {
            *at = (Instant::now() + IDLE_FOR).min(*latest);
        }
    }

    /// Returns whether no SUBSCRIBE waits for its answer.
    pub(super) fn is_quiet(&self) -> bool {
        self.now.unanswered.is_empty()
    }

    /// Subscribes at the sending broker `from`, unless this was done already. Ends the outdated subscriptions after the
    /// answers, because they may cover the same topics until then.
    pub(super) async fn subscribe(&mut self, from: &mut Client) -> Result<(), Lost> {
        if self.is_ready() && !self.outdated.is_empty() {
            from.unsubscribe(&self.outdated).await.map_err(self.lost_sender())?;
            self.outdated.clear();
        }
        self.now.postponed.take_if(|(at, _)| *at <= Instant::now());
        if self.now.postponed.is_some() || std::mem::replace(&mut self.now.has_subscribed, true) {
            return Ok(());
        }
        for (number, topics) in self.topics.chunks(FILTERS_MAX).enumerate() {
            let filters = topics.iter().map(|topic| SubscribeFilter {
                filter: topic.filter.as_bytestring().clone(),
                qos: topic.qos,
                // The messages of the bridge itself come from the other broker.
                no_local: true,
                retain_as_published: true,
                retain_handling: RetainHandling::SendIfNew,
            });
            let subscribe = Subscribe {
                packet_id: PacketId::MIN,
                subscription_identifier: None,
                user_properties: Vec::new(),
                filters: filters.collect(),
            };
            let packet_id = from.subscribe(subscribe).await.map_err(self.lost_sender())?;
            self.now.unanswered.insert(packet_id, number * FILTERS_MAX);
        }
        self.was_subscribed = false;
        Ok(())
    }

    /// Handles the answer to a SUBSCRIBE: warns about each subscription that is not as it was asked for.
    ///
    /// # Errors
    /// Fails if the local broker may grant a subscription later. Hermod refuses it during an election.
    pub(super) fn subscribed(&mut self, suback: &SubAck) -> Result<(), Lost> {
        let Some(first) = self.now.unanswered.remove(&suback.packet_id) else { return Ok(()) };
        let code = ReasonCode::UnspecifiedError;
        if self.from == LOCAL && suback.reason_codes.contains(&code) {
            return Err(self.lost_sender()(ClientError::NotStored(code, explain(code, None))));
        }
        self.was_subscribed = self.is_ready();
        for (PassedTopic { filter, qos, .. }, code) in self.topics.iter().skip(first).zip(&suback.reason_codes) {
            let name = NAMES[self.from];
            if code.is_error() {
                self.warn(format_args!(
                    "the {name} broker refused the subscription {filter:?}: {}",
                    explain(*code, None)
                ));
            } else if *code == ReasonCode::Success && *qos > QoS::AtMostOnce {
                self.warn(format_args!("the {name} broker grants only QoS 0 for {filter:?}, so messages can be lost"));
            }
        }
        Ok(())
    }

    /// Subscribes at the sending broker, and takes its first messages, while the other one can't be reached. Ends only
    /// if the connection is lost.
    pub(super) async fn collect(&mut self, from: &mut Client) -> Result<Infallible, Lost> {
        loop {
            self.subscribe(from).await?;
            match from.step().await.map_err(self.lost_sender())? {
                Incoming::Message(message) => self.add(message, from).await?,
                Incoming::SubAck(suback) => self.subscribed(&suback)?,
                _ => {}
            }
        }
    }

    /// Adds a message that the sending broker `from` has delivered.
    pub(super) async fn add(&mut self, message: Publish, from: &mut Client) -> Result<(), Lost> {
        let target =
            message.topic.as_ref().and_then(|topic| self.topics.iter().find_map(|passed| passed.target(topic)));
        // The session can still have a subscription from an earlier version of the file.
        let Some(target) = target else {
            self.unwanted += 1;
            let (count, topic) = (self.unwanted, message.topic.as_ref().map_or("", |topic| topic.as_str()));
            self.report_left_out(
                count,
                format_args!(
                    "left out a message with the topic {topic:?}, which is no longer in `topics`; so far: {count}"
                ),
            );
            return from.acknowledge(&message).await.map_err(self.lost_sender());
        };
        if self.is_full() && message.qos == QoS::AtMostOnce {
            self.dropped += 1;
            let (count, name) = (self.dropped, NAMES[1 - self.from]);
            self.report_left_out(
                count,
                format_args!("the {name} broker takes messages with QoS 0 too slowly; dropped so far: {count}"),
            );
            return Ok(());
        }
        self.now.waiting_bytes += message.payload.len();
        self.now.waiting.push_back((Mark::of(target, &message), message));
        Ok(())
    }

    /// Waits until messages or SUBSCRIBEs that are held back may be sent. Never returns if there are none.
    pub(super) async fn wait_for_held(&self) {
        match self.now.held_until.into_iter().chain(self.now.postponed.map(|(at, _)| at)).min() {
            Some(until) => sleep_until(until).await,
            None => std::future::pending().await,
        }
    }

    /// Takes the next message to send. `is_quiet` says whether the receiving broker has answered all SUBSCRIBEs, which
    /// could end the connection too.
    fn next(&mut self, is_quiet: bool) -> Option<(Mark, Publish)> {
        let now = &mut self.now;
        let held_until = now.held_until.take();
        if now.waiting.is_empty() || self.suspects.sends_singly() && !(is_quiet && now.open.is_empty()) {
            return None;
        }
        let at = self.suspects.next(now.waiting.iter().map(|(mark, _)| mark));
        let until = held_until.unwrap_or_else(|| Instant::now() + HELD_FOR);
        if at.is_none() && Instant::now() < until {
            now.held_until = Some(until);
            return None;
        }
        now.waiting.remove(at.unwrap_or(0)).inspect(|(_, message)| now.waiting_bytes -= message.payload.len())
    }

    /// Sends the waiting messages for which the receiving broker `to` has room.
    pub(super) async fn send(&mut self, from: &mut Client, to: &mut Client, is_quiet: bool) -> Result<(), Lost> {
        while to.has_room() {
            let Some((mark, message)) = self.next(is_quiet) else { break };
            if self.suspects.leaves_out(&mark) {
                let why = format!("the {} broker fails at each attempt to send it", NAMES[1 - self.from]);
                self.leave_out(&message, &why, from).await?;
                continue;
            }
            // If a broker refuses a topic, it refuses only the message with QoS 1, but ends the connection after one
            // with QoS 0. So the first message with a larger topic than before has QoS 1.
            let is_larger = TopicSize::of(&mark.topic).max(self.accepted) != self.accepted;
            let needs_answer = is_larger || self.suspects.sends_singly();
            let qos = if needs_answer { QoS::AtLeastOnce } else { message.qos.min(QoS::AtLeastOnce) };
            let passed = Publish {
                dup: false,
                // A broker ends the connection if a message has what its CONNACK excludes.
                qos: qos.min(to.qos_max()),
                retain: message.retain && self.retains && to.takes_retained(),
                topic: Some(mark.topic.clone()),
                packet_id: None,
                subscription_identifiers: Vec::new(),
                ..message.clone()
            };
            match to.publish(passed).await {
                Ok(Some(packet_id)) => {
                    self.now.open.insert(packet_id, (mark, Publish { payload: Bytes::new(), ..message }));
                }
                Ok(None) => from.acknowledge(&message).await.map_err(self.lost_sender())?,
                Err(error @ (ClientError::TooLarge { .. } | ClientError::NotExpressible(_))) => {
                    self.leave_out(&message, &error.to_string(), from).await?;
                }
                Err(error) => {
                    // The broker may end the connection while it reads a message that is too large for it.
                    self.now.open.insert(PacketId::MAX, (mark, message));
                    return Err(self.lost_receiver()(error));
                }
            }
        }
        Ok(())
    }

    async fn leave_out(&mut self, message: &Publish, why: &str, from: &mut Client) -> Result<(), Lost> {
        let topic = message.topic.as_ref().map_or("", |topic| topic.as_str());
        self.report_left_out(1, format_args!("left out a message with the topic {topic:?}: {why}"));
        self.now.has_passed = true;
        from.acknowledge(message).await.map_err(self.lost_sender())
    }

    /// Acknowledges a message to the sending broker `from`, because the receiving one has acknowledged or refused it.
    ///
    /// # Errors
    /// Fails if the connection to `from` is lost. Also fails if the receiving broker may take the message later: the
    /// sending one then delivers it again on the next connection.
    pub(super) async fn finish(
        &mut self,
        packet_id: PacketId,
        refusal: Option<Refusal>,
        from: &mut Client,
    ) -> Result<(), Lost> {
        let Some((mark, message)) = self.now.open.remove(&packet_id) else { return Ok(()) };
        if !matches!(refusal, Some(Refusal { code: ReasonCode::TopicNameInvalid, .. })) {
            self.accepted = self.accepted.max(TopicSize::of(&mark.topic));
        }
        match refusal {
            None => self.suspects.taken(&mark),
            // The sending broker does not deliver a message with QoS 0 again.
            Some(refusal) if Blame::of_refusal(&refusal) != Blame::Message && message.qos > QoS::AtMostOnce => {
                self.now.blame = Some(Blame::of_refusal(&refusal));
                self.now.open.insert(packet_id, (mark, message));
                return Err(self.lost_receiver()(ClientError::NotStored(refusal.code, refusal.text)));
            }
            Some(Refusal { text: why, .. }) => {
                let (name, topic) = (NAMES[1 - self.from], &mark.topic);
                self.report_left_out(
                    1,
                    format_args!("the {name} broker refused a message with the topic {topic:?}: {why}"),
                );
            }
        }
        self.now.has_passed = true;
        from.acknowledge(&message).await.map_err(self.lost_sender())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BridgeFile;
    use crate::bridge::REMOTE;
    use base_types::TopicName;
    use mqtt_client::testing::{Peer, listener, message, options};
    use mqtt_codec::{Ack, ConnAck, Packet, ReasonProperties};
    use mqtt_session::NOBODY_GETS_IT;
    use std::num::NonZeroU32;

    /// Connects a client to a broker of the test.
    async fn connect(connack: ConnAck) -> (Client, Peer) {
        let (listener, port) = listener().await;
        let greet = async {
            let mut peer = Peer::accept(&listener).await;
            peer.greet(connack).await;
            peer
        };
        let (client, peer) = tokio::join!(Client::connect(options(port, 60)), greet);
        (client.unwrap().0, peer)
    }

    /// Returns the way of all messages from the local broker, and both clients and brokers. The bridge has subscribed.
    async fn begin(remote: ConnAck) -> (Way, [Client; 2], [Peer; 2]) {
        let text = "{name: a, local: {url: 'mqtt://a'}, remote: {url: 'mqtt://b'}, topics: [{topic: '#'}]}";
        let mut way =
            Way::new(LOCAL, BridgeFile::parse(text).unwrap().topics.passed_from(true), true, std::sync::Arc::new(drop));
        let ((mut from, mut sender), (to, receiver)) = (connect(ConnAck::default()).await, connect(remote).await);
        assert!(way.subscribe(&mut from).await.is_ok());
        assert!(matches!(sender.next().await, Some(Packet::Subscribe(_))));
        (way, [from, to], [sender, receiver])
    }

    #[tokio::test]
    async fn an_outdated_subscription_ends_only_when_the_new_ones_are_granted() {
        let (mut way, [mut from, _to], [mut sender, _receiver]) = begin(ConnAck::default()).await;
        way.found_subscriptions(["#".to_owned(), "old/#".to_owned()]);
        for code in [ReasonCode::UnspecifiedError, ReasonCode::GrantedQoS1] {
            way.reset();
            assert!(way.subscribe(&mut from).await.is_ok() && way.subscribe(&mut from).await.is_ok());
            let Some(Packet::Subscribe(asked)) = sender.next().await else { panic!("no SUBSCRIBE") };
            let suback = SubAck { packet_id: asked.packet_id, reason_codes: vec![code], properties: None };
            assert_eq!(way.subscribed(&suback).is_err(), code.is_error());
        }
        assert!(way.subscribe(&mut from).await.is_ok());
        let Some(Packet::Unsubscribe(ended)) = sender.next().await else { panic!("no UNSUBSCRIBE") };
        assert_eq!(ended.filters, ["old/#"]);
    }

    #[tokio::test]
    async fn a_message_that_the_receiver_cannot_store_now_stays_at_the_sender() {
        let nobody_gets_it = ReasonProperties { reason_string: Some(NOBODY_GETS_IT.into()), ..Default::default() };
        let advised = |retry: &str| ReasonProperties {
            user_properties: vec![("hermod-retry".into(), retry.into())],
            reason_string: Some("any text".into()),
        };
        for (code, reason, is_kept) in [
            (ReasonCode::QuotaExceeded, Some(advised("never")), false),
            (ReasonCode::QuotaExceeded, Some(advised("later")), true),
            (ReasonCode::UnspecifiedError, None, true),
            (ReasonCode::QuotaExceeded, None, true),
            (ReasonCode::QuotaExceeded, Some(nobody_gets_it), false),
            (ReasonCode::NotAuthorized, None, false),
        ] {
            let (mut way, [mut from, mut to], [mut sender, mut receiver]) = begin(ConnAck::default()).await;
            assert!(way.add(message(QoS::AtLeastOnce, Some(PacketId::MIN)), &mut from).await.is_ok());
            assert!(way.send(&mut from, &mut to, true).await.is_ok());
            let Some(Packet::Publish(passed)) = receiver.next().await else { panic!("the message did not pass") };
            let ack = Ack::new(passed.packet_id.unwrap(), code);
            receiver.say(Packet::PubAck(Ack { properties: reason.map(Box::new), ..ack })).await;
            let Ok(Incoming::Acknowledged { packet_id, refusal, .. }) = to.step().await else { panic!("no PUBACK") };
            let lost = way.finish(packet_id, refusal, &mut from).await.err().map(|lost| lost.broker);
            assert_eq!(lost, is_kept.then_some(REMOTE));
            from.disconnect().await.unwrap();
            let next = sender.next().await;
            assert_eq!(matches!(next, Some(Packet::Disconnect(_))), is_kept, "{next:?}");
        }
    }

    #[tokio::test]
    async fn a_message_passes_without_what_the_receiver_excludes() {
        let mut connack = ConnAck::default();
        connack.properties.maximum_qos = Some(QoS::AtMostOnce);
        connack.properties.retain_available = Some(false);
        connack.properties.maximum_packet_size = NonZeroU32::new(50);
        let (mut way, [mut from, mut to], [mut sender, mut receiver]) = begin(connack).await;
        let first = message(QoS::AtLeastOnce, Some(PacketId::MIN));
        let large = Publish { payload: vec![b'x'; 49].into(), ..first.clone() };
        for message in [large, Publish { retain: true, ..first }] {
            assert!(way.add(message, &mut from).await.is_ok());
        }
        assert!(way.send(&mut from, &mut to, true).await.is_ok());
        assert_eq!(receiver.next().await, Some(Packet::Publish(message(QoS::AtMostOnce, None))));
        for _ in 0..2 {
            assert!(matches!(sender.next().await, Some(Packet::PubAck(_))));
        }
    }

    #[tokio::test]
    async fn a_message_with_qos_0_whose_topic_the_receiver_refuses_does_not_end_the_connection() {
        let (mut way, [mut from, mut to], [_sender, mut receiver]) = begin(ConnAck::default()).await;
        let long = TopicName::new("a/".repeat(20)).unwrap();
        // The second topic is refused, and the first one is accepted with QoS 1 and then with QoS 0.
        for (topic, code, wanted) in [
            (long.clone(), ReasonCode::Success, QoS::AtLeastOnce),
            (TopicName::new("a/".repeat(30)).unwrap(), ReasonCode::TopicNameInvalid, QoS::AtLeastOnce),
            (TopicName::new("a/".repeat(30)).unwrap(), ReasonCode::TopicNameInvalid, QoS::AtLeastOnce),
            (long, ReasonCode::Success, QoS::AtMostOnce),
            (TopicName::new("a").unwrap(), ReasonCode::Success, QoS::AtMostOnce),
        ] {
            let message = Publish { topic: Some(topic.clone()), ..message(QoS::AtMostOnce, None) };
            assert!(way.add(message, &mut from).await.is_ok());
            assert!(way.send(&mut from, &mut to, true).await.is_ok());
            let Some(Packet::Publish(passed)) = receiver.next().await else { panic!("the message did not pass") };
            assert_eq!((passed.topic, passed.qos), (Some(topic), wanted));
            let Some(packet_id) = passed.packet_id else { continue };
            receiver.say(Packet::PubAck(Ack::new(packet_id, code))).await;
            let Ok(Incoming::Acknowledged { packet_id, refusal, .. }) = to.step().await else { panic!("no PUBACK") };
            assert!(way.finish(packet_id, refusal, &mut from).await.is_ok());
        }
    }
}
