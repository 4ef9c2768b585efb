//! The state machine of an MQTT session: its state, its phases, and the functions that the broker calls.

use crate::connect::Connecting;
use crate::inbound::{AckQueue, AliasesIn, Delayed, IdSet, Rate};
use crate::keep_alive::KeepAlive;
use crate::outbound::{InboxReader, LiveQueue, Sender, Streamed, Unacknowledged, Unfreed, Window};
use crate::pending::{Commits, PendingSubscribes};
use crate::reason::{self, Fault, Restriction};
use crate::{Action, CloseReason, DropReason, Event, Settings, Unfinished};
use base_types::{ClientId, PacketId, WallMs};
use bytestring::ByteString;
use inbox_api::WillFate;
use mqtt_codec::{Disconnect, Packet, ReasonCode, ReasonProperties, Version};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Server side of one client connection, from its start to its end.
///
/// The caller passes one event to [`Session::handle`] and performs all resulting actions before it passes the next
/// event. After each batch of events it calls [`Session::flush`]. [`Action::Close`] is the last action, and later
/// events have no effect.
///
/// The caller must also follow these rules:
///
/// - It answers each action that expects an answer exactly once.
/// - It passes no packets while [`Session::inbound_paused`] returns `true`.
/// - It passes [`Event::Timeout`] when the time of [`Session::poll_timeout`] has come.
/// - It may drop a message instead of passing it in [`Event::Deliver`]. But it must send the packet of each
///   [`Action::Deliver`], because the packet may set a topic alias.
/// - If [`Action::Close`] comes before [`Action::Attach`] is complete, the caller itself must mark the client's stored
///   session as disconnected afterwards.
#[derive(Debug)]
pub struct Session {
    pub(crate) settings: Arc<Settings>,
    pub(crate) phase: Phase,
    /// Reason why the broker ended the connection, as text for people.
    pub(crate) fault: Cow<'static, str>,
    restriction: Option<Restriction>,
    /// `true` for a bridge; see [`mqtt_codec::Connect::is_bridge`].
    pub(crate) is_bridge: bool,
    /// Session expiry interval of the client.
    pub(crate) expiry: Expiry,
    pub(crate) client_id: Option<ClientId>,
    pub(crate) keep_alive: KeepAlive,
    pub(crate) inbound: Inbound,
    pub(crate) subscribes: PendingSubscribes,
    pub(crate) sender: Sender,
    pub(crate) window: Window,
    pub(crate) queue: LiveQueue,
    /// Messages that were sent with QoS 1 and not acknowledged. Tracked only if the client has a shared subscription
    /// and its session is not stored.
    pub(crate) unacknowledged: Option<Box<Unacknowledged>>,
    /// Messages from streams that are not acknowledged; `None` until the client subscribes to a stream.
    pub(crate) streamed: Option<Box<Streamed>>,
    /// `true` while the connection has too much data to write. Messages with QoS 1 and 2 wait during this time.
    pub(crate) held: bool,
    /// Access to the stored session; `None` if the session is not stored.
    pub(crate) inbox: Option<Box<InboxLink>>,
    /// State of enhanced authentication, if the client uses it.
    pub(crate) auth: Option<Box<Auth>>,
}

/// Phase of a client connection.
#[derive(Debug)]
pub(crate) enum Phase {
    /// The connection was accepted, and CONNECT is due.
    Accepted {
        /// Random number for the client identifier of a client that sends none.
        seed: u128,
    },
    /// CONNECT has arrived, and CONNACK is due.
    Connecting(Box<Connecting>),
    /// CONNACK was sent.
    Connected,
    /// The connection ended while the broker was opening the client's stored session ([`Action::Attach`]). If the
    /// result comes before a deadline, the session marks the stored session as disconnected ([`Action::Detach`]). If
    /// the result comes later, the caller must do this.
    Leaving {
        close: CloseReason,
        will: WillFate,
    },
    Closed,
}

/// Session expiry intervals in seconds: the one that the client requested, and the one that the server granted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Expiry {
    pub(crate) asked: u32,
    pub(crate) granted: u32,
}

/// State of the messages that the client sends to the broker.
#[derive(Debug, Default)]
pub(crate) struct Inbound {
    pub(crate) acks: AckQueue,
    /// Packet identifiers of QoS 2 messages that were received but not yet released by PUBREL.
    pub(crate) ids: IdSet,
    /// Number of QoS 1 and 2 messages from the client whose exchange is not finished. For a 5.0 client, the server's
    /// Receive Maximum limits this number.
    pub(crate) quota_used: u16,
    pub(crate) aliases: Option<Box<AliasesIn>>,
    pub(crate) rate: Option<Box<Rate>>,
}

/// Access to the client's stored session: the changes to save in it, and its message queue.
#[derive(Debug)]
pub(crate) struct InboxLink {
    pub(crate) commits: Commits,
    pub(crate) puller: InboxReader,
    /// Packet identifiers in use whose next PUBLISH may be a repetition or a new message: those of earlier connections,
    /// and those for which PUBREL came before PUBREC. The stored session decides.
    pub(crate) unanswered: IdSet,
    /// Messages from the client that wait until their packet identifiers are free.
    pub(crate) delayed: Delayed,
    /// Packet identifiers that the client may still hold for messages that were lost or dropped.
    pub(crate) unfreed: Option<Box<Unfreed>>,
}

impl InboxLink {
    /// Returns whether a message from the client must wait; see [`Delayed`].
    #[inline]
    pub(crate) fn must_delay(&self, inbound: Option<PacketId>) -> bool {
        !self.delayed.is_empty() || inbound.is_some_and(|id| self.commits.releases(id))
    }

    /// Returns the next message from the client that had to wait and can be published now.
    pub(crate) fn next_delayed(&mut self) -> Option<Action> {
        self.delayed.pop(|id| self.commits.releases(id)).map(Action::from)
    }
}

/// State of enhanced authentication (5.0 §4.12).
#[derive(Debug)]
pub(crate) struct Auth {
    pub(crate) method: ByteString,
    pub(crate) again: Reauthentication,
}

/// Progress of a re-authentication (5.0 §4.12.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reauthentication {
    Idle,
    /// The broker has not answered the client's last AUTH yet.
    Deciding,
    /// The broker has asked the client for more data.
    AwaitingAuth,
}

/// Number of unacknowledged PUBLISHes at which the broker stops reading from their client. The broker continues when
/// some of them are acknowledged.
const OPEN_PUBLISHES_MAX: usize = 1000;

impl Session {
    /// Creates the session of a connection that was just accepted. `seed` becomes the client identifier of a client
    /// that sends none, so it must be random and unique.
    ///
    /// `connect_timeout` is the time limit for each step of connecting: until CONNECT arrives, until the client
    /// continues its authentication, and until its session is open. The time that the authentication itself takes does
    /// not count.
    #[must_use]
    pub fn new(settings: Arc<Settings>, connect_timeout: Duration, now: Instant, seed: u128) -> Self {
        Self {
            keep_alive: KeepAlive::connecting(now, connect_timeout),
            window: Window::new(1, settings.sending_maximum),
            settings,
            phase: Phase::Accepted { seed },
            fault: Cow::Borrowed(""),
            restriction: None,
            is_bridge: false,
            expiry: Expiry::default(),
            client_id: None,
            inbound: Inbound::default(),
            subscribes: PendingSubscribes::default(),
            sender: Sender { version: None, max_packet_size: None, accepts_reasons: true, aliases: None },
            queue: LiveQueue::default(),
            unacknowledged: None,
            streamed: None,
            held: false,
            inbox: None,
            auth: None,
        }
    }

    /// Replaces the settings by those of the client's tenant, which only the login tells. Call this before the outcome
    /// of the authentication. After that, pass only the result of [`Settings::updated`].
    pub fn use_settings(&mut self, settings: Arc<Settings>) {
        self.settings = settings;
    }

    /// Returns the settings that apply to this connection.
    #[must_use]
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Handles one event and appends the resulting actions to `out`.
    pub fn handle(&mut self, now: Instant, wall: WallMs, event: Event, out: &mut Vec<Action>) {
        let result = match event {
            Event::Packet(packet) => self.packet(now, wall, packet, out),
            Event::Deliver(delivery) => {
                self.deliver(wall, delivery, out);
                Ok(())
            }
            Event::TrimQueue(memory) => {
                self.trim_queue(memory, out);
                Ok(())
            }
            Event::PublishDone(op, outcome) => self.publish_done(op, outcome, out),
            Event::Queued => {
                self.queued();
                Ok(())
            }
            Event::Subscribing(entry) => {
                self.inbox.iter_mut().for_each(|inbox| inbox.puller.note_subscription(&entry.filter, entry.options));
                Ok(())
            }
            Event::RulesConfirmed => {
                self.rules_confirmed(wall, out);
                Ok(())
            }
            Event::Abandoned(seqs) => {
                self.abandoned(&seqs, out);
                Ok(())
            }
            Event::Fetched(entries) => {
                self.fetched(wall, entries, out);
                Ok(())
            }
            Event::Committed(op, result) => self.committed(now, wall, op, result, out),
            Event::SubscribeDone(op, outcomes) => self.subscribe_done(op, &outcomes, String::new(), out),
            Event::SubscribeExplained(op, outcomes, why) => self.subscribe_done(op, &outcomes, why, out),
            Event::UnsubscribeDone(op, outcomes) => self.unsubscribe_done(op, &outcomes, out),
            Event::Authenticated(outcome) => {
                if matches!(self.phase, Phase::Connecting(_)) {
                    // The time that the authentication provider takes does not count: the next step of the connection
                    // has the full timeout again.
                    self.keep_alive.heard(now);
                }
                self.authenticated(outcome, out)
            }
            Event::Attached(result) => self.attached(now, wall, result, out),
            Event::Timeout => self.timeout(now, out),
            Event::Malformed { reason, detail } => Err(Fault::malformed(reason, detail)),
            Event::TransportClosed => {
                self.end(CloseReason::TransportClosed, WillFate::Publish, None, out);
                Ok(())
            }
            // Some libraries never reconnect after a refusal, but all do after a closed connection.
            Event::Disconnect {
                reason: reason @ (ReasonCode::UseAnotherServer | ReasonCode::ServerShuttingDown),
                ..
            } if matches!(self.phase, Phase::Connecting(_)) => {
                self.end(CloseReason::Refused(reason), WillFate::Discard, None, out);
                Ok(())
            }
            Event::Disconnect { reason, will } => {
                self.fail(Fault::new(reason, ""), will, out);
                Ok(())
            }
        };
        if let Err(fault) = result {
            self.fail(fault, WillFate::Publish, out);
        }
    }

    /// Ends a batch of events. For the whole batch, the session asks the broker at most once to save changes in the
    /// client's stored session, and at most once to read queued messages from it.
    pub fn flush(&mut self, out: &mut Vec<Action>) {
        if let (Phase::Connected, Some(inbox)) = (&self.phase, &mut self.inbox) {
            if let Some(sent_upto) = inbox.puller.reserve(self.window.next()) {
                inbox.commits.gathered.sent_upto = Some(sent_upto);
            }
            if let Some((op, commit)) = inbox.commits.leave() {
                out.push(Action::Commit { op, commit });
            }
            inbox.puller.fetch(&self.window, out);
        }
    }

    /// Returns the time at which to pass [`Event::Timeout`]. Every packet from the client postpones this time. An early
    /// timeout has no effect, so the caller can keep its timer and ask again only when that timer fires.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        match &self.phase {
            // There is no deadline while the authentication provider checks the client, because many clients may have
            // to wait for it.
            Phase::Connecting(connecting) if connecting.is_authenticating() => None,
            Phase::Accepted { .. } | Phase::Connecting(_) => self.keep_alive.deadline(),
            Phase::Connected => match self.inbox.as_ref().and_then(|inbox| inbox.unfreed.as_ref()?.deadline()) {
                None => self.keep_alive.deadline(),
                Some(answer) => Some(self.keep_alive.deadline().map_or(answer, |silence| silence.min(answer))),
            },
            Phase::Leaving { .. } => self.keep_alive.last_deadline(),
            Phase::Closed => None,
        }
    }

    /// Returns the protocol version in which to encode packets. Before CONNECT it is `None`; the caller then uses
    /// 3.1.1, whose CONNACK every client understands.
    #[must_use]
    pub fn version(&self) -> Option<Version> {
        self.sender.version
    }

    /// Sets the protocol version of a CONNECT whose later fields cannot be decoded, so that the session can report the
    /// fault to the client.
    pub fn set_version(&mut self, version: Version) {
        if matches!(self.phase, Phase::Accepted { .. }) {
            self.sender.version = Some(version);
        }
    }

    pub(crate) fn is_v5(&self) -> bool {
        self.sender.version == Some(Version::V5)
    }

    /// Returns the client identifier once CONNECT has arrived. The server assigns one if the client sent none.
    #[must_use]
    pub fn client_id(&self) -> Option<&ClientId> {
        self.client_id.as_ref()
    }

    /// Returns why the broker refused the client or ended its connection, as text for log messages. The text is empty
    /// if the client ended the connection, or if the reason code explains the end well enough.
    #[must_use]
    pub fn fault(&self) -> &str {
        &self.fault
    }

    /// Returns the restriction in the settings that made the broker refuse the client or end its connection.
    #[must_use]
    pub fn restriction(&self) -> Option<Restriction> {
        self.restriction
    }

    /// Returns whether a successful CONNACK was sent and the connection has not ended since.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        matches!(self.phase, Phase::Connected)
    }

    /// Returns whether the client waits for [`Event::Attached`], and has not been refused meanwhile.
    #[must_use]
    pub fn is_attaching(&self) -> bool {
        matches!(&self.phase, Phase::Connecting(connecting) if connecting.is_attaching())
    }

    /// Returns the keep-alive of the connection in seconds; 0 means none.
    #[must_use]
    pub fn keep_alive(&self) -> u16 {
        self.keep_alive.seconds()
    }

    /// Returns whether the client's session is stored. Messages with QoS 1 and 2 then come from its stored queue.
    #[must_use]
    pub fn has_inbox(&self) -> bool {
        self.inbox.is_some()
    }

    /// Returns the sequence number after the last message that an ended session has sent, if it has left a higher limit
    /// for sending to the store. Unless the caller commits this number, messages that are queued before
    /// [`Action::Detach`] is committed count as sent.
    #[must_use]
    pub fn uncommitted_sent_upto(&self) -> Option<u64> {
        let puller = &self.inbox.as_ref()?.puller;
        puller.exact_limit(self.window.next()).filter(|_| puller.has_read_all())
    }

    /// Returns whether the caller should neither read from the client nor pass packets. This is the case while the
    /// broker prepares CONNACK, and while too many PUBLISHes or SUBSCRIBEs wait for their outcome. The caller should
    /// ask after each packet.
    #[must_use]
    pub fn inbound_paused(&self) -> bool {
        match &self.phase {
            Phase::Accepted { .. } => false,
            Phase::Connecting(connecting) => !connecting.awaits_client(),
            Phase::Connected => {
                self.inbound.acks.len() >= self.open_publishes_max()
                    || self.subscribes.is_full()
                    || self.inbox.as_ref().is_some_and(|inbox| inbox.delayed.is_full())
            }
            Phase::Leaving { .. } | Phase::Closed => true,
        }
    }

    /// Returns whether the session still has messages from the client that it will publish later. A SUBSCRIBE or
    /// UNSUBSCRIBE after them must wait.
    #[must_use]
    pub fn delays_publishes(&self) -> bool {
        self.inbox.as_ref().is_some_and(|inbox| !inbox.delayed.is_empty())
    }

    /// Returns how many PUBLISHes from the client may wait for their acknowledgement before the broker stops reading.
    fn open_publishes_max(&self) -> usize {
        let quota = usize::from(self.settings.receiving_maximum);
        // A 5.0 client that exceeds a small Receive Maximum must be disconnected. The session can only detect this if
        // it continues to read.
        if self.is_v5() && quota < OPEN_PUBLISHES_MAX { usize::MAX } else { quota.min(OPEN_PUBLISHES_MAX) }
    }

    /// Restarts the keep-alive because a part of a packet arrived, which proves that the client is alive.
    pub fn progress(&mut self, now: Instant) {
        if self.is_connected() {
            self.keep_alive.heard(now);
        }
    }

    fn packet(&mut self, now: Instant, wall: WallMs, packet: Packet, out: &mut Vec<Action>) -> Result<(), Fault> {
        match &mut self.phase {
            Phase::Connected => self.keep_alive.heard(now),
            Phase::Accepted { seed } => {
                let seed = *seed;
                let Packet::Connect(connect) = packet else {
                    // The first packet must be CONNECT [MQTT-3.1.0-1]. The session sends no answer, because it would
                    // mean nothing to this peer.
                    self.end(CloseReason::Refused(ReasonCode::ProtocolError), WillFate::Discard, None, out);
                    return Ok(());
                };
                return self.connect(seed, *connect, out);
            }
            Phase::Connecting(connecting) => {
                return match packet {
                    Packet::Auth(auth) => self.continue_auth(auth, out),
                    packet => connecting.hold(packet),
                };
            }
            Phase::Leaving { .. } | Phase::Closed => return Ok(()),
        }
        match packet {
            Packet::Publish(publish) => self.publish(now, wall, publish, out),
            Packet::PubAck(ack) => self.pub_ack(wall, &ack, out),
            Packet::PubRec(ack) => self.pub_rec(wall, &ack, out),
            Packet::PubRel(ack) => self.pub_rel(&ack, out),
            Packet::PubComp(ack) => self.pub_comp(wall, &ack, out),
            Packet::Subscribe(subscribe) => self.subscribe(subscribe, out),
            Packet::Unsubscribe(unsubscribe) => self.unsubscribe(unsubscribe, out),
            Packet::PingReq => {
                out.push(Action::Send(Packet::PingResp));
                Ok(())
            }
            Packet::Disconnect(disconnect) => self.disconnect(&disconnect, out),
            Packet::Auth(auth) => self.re_authenticate(auth, out),
            Packet::Connect(_) => Err(Fault::protocol("the client sent a second CONNECT")),
            Packet::ConnAck(_) | Packet::SubAck(_) | Packet::UnsubAck(_) | Packet::PingResp => {
                Err(Fault::protocol("the client sent a packet that only a server may send"))
            }
        }
    }

    /// Handles a DISCONNECT from the client (5.0 §3.14).
    fn disconnect(&mut self, disconnect: &Disconnect, out: &mut Vec<Action>) -> Result<(), Fault> {
        if self.has_forbidden_expiry(disconnect) {
            return Err(Fault::protocol("DISCONNECT sets a Session Expiry Interval, but it was 0 in CONNECT"));
        }
        let expiry = disconnect.session_expiry_interval.map(|asked| self.settings.session_expiry(asked));
        let will = if self.discards_will(disconnect) { WillFate::Discard } else { WillFate::Publish };
        self.end(CloseReason::ByClient(disconnect.reason_code), will, expiry, out);
        Ok(())
    }

    fn has_forbidden_expiry(&self, disconnect: &Disconnect) -> bool {
        self.expiry.asked == 0 && disconnect.session_expiry_interval.is_some_and(|asked| asked != 0)
    }

    /// Returns whether a DISCONNECT from the client discards its will [MQTT-3.14.4-3].
    #[must_use]
    pub fn discards_will(&self, disconnect: &Disconnect) -> bool {
        disconnect.reason_code == ReasonCode::Success && !self.has_forbidden_expiry(disconnect)
    }

    fn timeout(&mut self, now: Instant, out: &mut Vec<Action>) -> Result<(), Fault> {
        let unfreed = self.inbox.as_mut().and_then(|inbox| inbox.unfreed.as_mut());
        if unfreed.is_some_and(|unfreed| unfreed.is_ignored(&self.window, now)) {
            return Err(Fault::protocol("the client did not answer PUBREL with PUBCOMP"));
        }
        if self.poll_timeout().is_none_or(|deadline| now < deadline) {
            return Ok(());
        }
        match &self.phase {
            Phase::Accepted { .. } => Err(Fault::new(ReasonCode::MaximumConnectTime, "")),
            Phase::Connecting(_) => Err(Fault::new(
                ReasonCode::ServerUnavailable,
                "the client or the broker took too long between CONNECT and CONNACK",
            )),
            Phase::Connected => Err(Fault::restricted(
                Restriction::Silence,
                "the client sent no packet for longer than its keep-alive or the settings allow",
            )),
            Phase::Leaving { close, .. } => {
                out.push(Action::Close(close.clone()));
                self.phase = Phase::Closed;
                Ok(())
            }
            Phase::Closed => Ok(()),
        }
    }

    /// Ends the connection because of a fault, and reports the reason to the client where the protocol version allows
    /// it.
    pub(crate) fn fail(&mut self, fault: Fault, will: WillFate, out: &mut Vec<Action>) {
        let Fault { reason, text, restriction } = fault;
        // Only the first fault explains the end of the connection.
        if !matches!(self.phase, Phase::Leaving { .. } | Phase::Closed) {
            self.fault.clone_from(&text);
            self.restriction = restriction;
        }
        match self.phase {
            Phase::Accepted { .. } => {
                let close = match reason {
                    ReasonCode::MaximumConnectTime => CloseReason::ConnectTimeout,
                    _ => CloseReason::Refused(reason),
                };
                // A peer that is not an MQTT client gets no answer. A client with an unsupported version gets one in
                // the format of 3.1.1 [3.1.1 MQTT-3.1.2-2].
                let understood = self.is_v5() || reason == ReasonCode::UnsupportedProtocolVersion;
                if understood && close != CloseReason::ConnectTimeout {
                    self.refuse(reason, text, out);
                }
                self.end(close, WillFate::Discard, None, out);
            }
            Phase::Connecting(_) => {
                self.refuse(reason, text, out);
                self.end(CloseReason::Refused(reason), WillFate::Discard, None, out);
            }
            Phase::Connected => {
                if self.is_v5() {
                    let reason_string = self.reason_string(text);
                    let disconnect = Disconnect {
                        reason_code: reason::in_disconnect(reason),
                        reason_string,
                        ..Disconnect::default()
                    };
                    out.push(Action::Send(Packet::Disconnect(disconnect)));
                }
                self.end(CloseReason::ByServer(reason), will, None, out);
            }
            Phase::Leaving { .. } | Phase::Closed => {}
        }
    }

    /// Returns `text` as a reason string. Returns `None` if `text` is empty or longer than 1024 bytes, or if it would
    /// make the packet larger than the client's Maximum Packet Size [MQTT-3.14.2-3].
    pub(crate) fn reason_string(&self, text: Cow<'static, str>) -> Option<ByteString> {
        let fits = self.sender.max_packet_size.is_none_or(|max| text.len() as u64 + 16 <= u64::from(max.get()));
        (fits && !text.is_empty() && text.len() <= 1024).then(|| ByteString::from(text.into_owned()))
    }

    /// Returns the properties of an acknowledgement with `text` as the reason string. Returns `None` if the client
    /// wants no reason strings there [MQTT-3.1.2-29], or for the reasons of [`Self::reason_string`].
    pub(crate) fn explanation(&self, text: Cow<'static, str>) -> Option<Box<ReasonProperties>> {
        let reason_string = self.reason_string(text).filter(|_| self.is_v5() && self.sender.accepts_reasons)?;
        Some(Box::new(ReasonProperties { reason_string: Some(reason_string), user_properties: Vec::new() }))
    }

    /// Ends the session: saves which messages were sent and acknowledged, marks the stored session as disconnected, and
    /// closes the connection.
    pub(crate) fn end(&mut self, close: CloseReason, will: WillFate, expiry_secs: Option<u32>, out: &mut Vec<Action>) {
        match &self.phase {
            Phase::Connected => {
                if let Some(inbox) = &mut self.inbox {
                    let exact = inbox.puller.give_back(self.window.next());
                    let commit = &mut inbox.commits.gathered;
                    commit.sent_upto = exact.or(commit.sent_upto);
                    // The session ends, so it needs no answer to this commit.
                    if let Some((_, commit)) = inbox.commits.leave() {
                        out.push(Action::Commit { op: None, commit });
                    }
                    out.extend(inbox.delayed.end().map(Action::from));
                }
                if let Some(unacknowledged) = &mut self.unacknowledged {
                    let left = Unfinished { waiting: self.queue.take(), unacknowledged: unacknowledged.take() };
                    if !left.is_empty() {
                        out.push(Action::Leave(left));
                    }
                } else if !self.queue.is_empty() {
                    out.push(Action::Dropped { cause: DropReason::SessionEnded, count: self.queue.len() as u64 });
                }
                out.push(Action::Detach { expiry_secs, will });
            }
            Phase::Connecting(connecting) if connecting.is_attaching() => {
                self.phase = Phase::Leaving { close, will };
                return;
            }
            Phase::Leaving { .. } | Phase::Closed => return,
            Phase::Accepted { .. } | Phase::Connecting(_) => {}
        }
        self.phase = Phase::Closed;
        out.push(Action::Close(close));
    }
}
