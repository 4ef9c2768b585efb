//! Handles CONNECT, CONNACK (5.0 §3.1, §3.2) and authentication (§4.12).

use crate::inbound::{Delayed, IdSet};
use crate::keep_alive::KeepAlive;
use crate::outbound::{AliasesOut, InboxReader, Unfreed, Window};
use crate::reason::{self, Fault, Restriction};
use crate::session::{Auth, Expiry, InboxLink, Phase, Reauthentication, Session};
use crate::{Action, AttachRequest, AuthOutcome, AuthRequest, CloseReason, Settings, will};
use base_types::{ClientId, QoS, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{Attached, PendingWill, WillFate, packet_id_of};
use mqtt_codec::{Ack, ConnAck, ConnAckProperties, Connect, Packet, ReasonCode, Version, Will};
use std::borrow::Cow;
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Instant;

/// Maximum number of packets from a client that wait until CONNACK is sent. A client may send packets before it
/// receives CONNACK (5.0 §3.1.4), so one read can contain many of them.
const HELD_MAX: usize = 1024;

/// Maximum number of unacknowledged QoS 1 and 2 messages to a bridge of Mosquitto. With its default settings, Mosquitto
/// processes 20 QoS 2 messages from its peer at the same time (`max_inflight_messages`). It acknowledges and discards
/// the others. A bridge before MQTT 5.0 can't tell the broker this limit.
const BRIDGE_SENDING_MAXIMUM: u16 = 20;

/// State of a connection between CONNECT and CONNACK.
#[derive(Debug)]
pub(crate) struct Connecting {
    step: Step,
    clean_start: bool,
    assigned: bool,
    keep_alive: u16,
    response_wanted: bool,
    receive_maximum: u16,
    /// Will in CONNECT. It is checked after the login, which tells whose settings apply.
    will: Option<Will>,
    /// Session Expiry Interval in CONNECT; `None` if a client before 5.0 requests a persistent session.
    expiry: Option<u32>,
    topic_aliases: u16,
    /// Server that a refused client should use instead.
    other_server: Option<ByteString>,
    auth_data: Option<Bytes>,
    response_information: Option<ByteString>,
    held: Vec<Packet>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The authentication provider is checking the client.
    Authenticating,
    /// The client must send the next AUTH packet.
    AwaitingAuth,
    /// The broker is opening the stored session of the client, or beginning a new one.
    Attaching,
}

impl Connecting {
    pub(crate) fn awaits_client(&self) -> bool {
        self.step == Step::AwaitingAuth
    }

    pub(crate) fn is_authenticating(&self) -> bool {
        self.step == Step::Authenticating
    }

    pub(crate) fn is_attaching(&self) -> bool {
        self.step == Step::Attaching
    }

    pub(crate) fn hold(&mut self, packet: Packet) -> Result<(), Fault> {
        if self.held.len() == HELD_MAX {
            return Err(Fault::new(ReasonCode::QuotaExceeded, "the client sent too many packets before CONNACK"));
        }
        self.held.push(packet);
        Ok(())
    }
}

impl Settings {
    /// Returns the session expiry interval that the server grants, in seconds.
    pub(crate) fn session_expiry(&self, asked: u32) -> u32 {
        if asked == 0 || self.force_transient {
            0
        } else {
            asked.max(self.min_session_expiry_seconds).min(self.max_session_expiry_seconds)
        }
    }

    /// Returns the keep-alive that applies, in seconds. The maximum in the settings applies only to 5.0 clients,
    /// because others cannot be informed of it.
    fn keep_alive(&self, is_v5: bool, asked: u16) -> u16 {
        let capped = match self.max_keep_alive_seconds {
            max if !is_v5 || max == 0 => asked,
            max if asked == 0 => max,
            max => asked.min(max),
        };
        if capped == 0 { 0 } else { capped.max(self.min_keep_alive_seconds) }
    }

    fn accepts(&self, version: Version) -> bool {
        match version {
            Version::V3 => self.mqtt3_enabled,
            Version::V4 => self.mqtt4_enabled,
            Version::V5 => self.mqtt5_enabled,
        }
    }
}

impl Session {
    pub(crate) fn connect(&mut self, seed: u128, connect: Connect, out: &mut Vec<Action>) -> Result<(), Fault> {
        self.sender.version = Some(connect.version);
        self.is_bridge = connect.is_bridge;
        self.sender.max_packet_size = connect.properties.maximum_packet_size;
        self.sender.accepts_reasons = connect.properties.request_problem_information != Some(false);
        let properties = &connect.properties;
        // From this phase on, the session answers a refused client with CONNACK.
        self.phase = Phase::Connecting(Box::new(Connecting {
            step: Step::Authenticating,
            clean_start: connect.clean_start,
            assigned: connect.client_id.is_empty(),
            keep_alive: connect.keep_alive,
            response_wanted: properties.request_response_information == Some(true),
            receive_maximum: properties.receive_maximum.map_or(u16::MAX, NonZeroU16::get),
            will: connect.will.clone(),
            expiry: match connect.version {
                Version::V5 => Some(properties.session_expiry_interval.unwrap_or(0)),
                Version::V3 | Version::V4 => connect.clean_start.then_some(0),
            },
            topic_aliases: properties.topic_alias_maximum.unwrap_or(0),
            other_server: None,
            auth_data: None,
            response_information: None,
            held: Vec::new(),
        }));
        self.client_id = Some(client_id(&connect, seed)?);
        if let Some(method) = &properties.authentication_method {
            let method = ByteString::from(method.to_string());
            self.auth = Some(Box::new(Auth { method, again: Reauthentication::Idle }));
        } else if properties.authentication_data.is_some() {
            return Err(Fault::protocol("CONNECT has Authentication Data but no Authentication Method"));
        }
        out.push(Action::Authenticate(Box::new(AuthRequest::Connect(connect))));
        Ok(())
    }

    /// Compares CONNECT with the settings of the client's tenant. Returns the will.
    fn apply_settings(&mut self, client_id: &ClientId) -> Result<Option<PendingWill>, Fault> {
        let (Phase::Connecting(connecting), settings) = (&mut self.phase, &self.settings) else { return Ok(None) };
        if self.sender.version.is_some_and(|version| !settings.accepts(version)) {
            return Err(Fault::restricted(
                Restriction::ProtocolVersion,
                "the MQTT version of the client is disabled on the server",
            ));
        }
        let will = connecting.will.take().map(|will| will::accept(&will, client_id, settings)).transpose()?;
        let asked = connecting.expiry.unwrap_or(settings.max_session_expiry_seconds);
        self.expiry = Expiry { asked, granted: settings.session_expiry(asked) };
        let aliases = connecting.topic_aliases.min(settings.max_topic_alias);
        if aliases > 0 {
            self.sender.aliases = Some(Box::new(AliasesOut::new(aliases)));
        }
        connecting.step = Step::Attaching;
        Ok(will)
    }

    /// Handles an AUTH packet that arrives before CONNACK is sent.
    pub(crate) fn continue_auth(&mut self, auth: mqtt_codec::Auth, out: &mut Vec<Action>) -> Result<(), Fault> {
        let method = self.check_auth(&auth)?;
        let Phase::Connecting(connecting) = &mut self.phase else { return Ok(()) };
        if connecting.step != Step::AwaitingAuth || auth.reason_code != ReasonCode::ContinueAuthentication {
            return Err(Fault::protocol("the client sent AUTH when it was not its turn, or with a wrong reason code"));
        }
        connecting.step = Step::Authenticating;
        let data = auth.authentication_data;
        out.push(Action::Authenticate(Box::new(AuthRequest::Continue { method, data, reauthenticate: false })));
        Ok(())
    }

    /// Handles an AUTH packet on an established connection (5.0 §4.12.1).
    pub(crate) fn re_authenticate(&mut self, auth: mqtt_codec::Auth, out: &mut Vec<Action>) -> Result<(), Fault> {
        let method = self.check_auth(&auth)?;
        let Some(state) = &mut self.auth else { return Ok(()) };
        let in_turn = match auth.reason_code {
            ReasonCode::ReAuthenticate => state.again == Reauthentication::Idle,
            ReasonCode::ContinueAuthentication => state.again == Reauthentication::AwaitingAuth,
            _ => false,
        };
        if !in_turn {
            return Err(Fault::protocol("the client sent AUTH when it was not its turn, or with a wrong reason code"));
        }
        state.again = Reauthentication::Deciding;
        let data = auth.authentication_data;
        out.push(Action::Authenticate(Box::new(AuthRequest::Continue { method, data, reauthenticate: true })));
        Ok(())
    }

    /// Checks that the authentication method is the one in CONNECT, and returns it [MQTT-4.12.0-5, MQTT-4.12.1-1].
    fn check_auth(&self, auth: &mqtt_codec::Auth) -> Result<ByteString, Fault> {
        match (&self.auth, &auth.authentication_method) {
            (Some(state), Some(method)) if state.method == *method => Ok(state.method.clone()),
            (Some(_), _) => Err(Fault::protocol("the Authentication Method in AUTH differs from the one in CONNECT")),
            (None, _) => Err(Fault::protocol("AUTH is not allowed, because CONNECT had no Authentication Method")),
        }
    }

    pub(crate) fn authenticated(&mut self, outcome: AuthOutcome, out: &mut Vec<Action>) -> Result<(), Fault> {
        match &self.phase {
            Phase::Connecting(_) => self.authenticated_at_connect(outcome, out),
            Phase::Connected => self.authenticated_again(outcome, out),
            Phase::Accepted { .. } | Phase::Leaving { .. } | Phase::Closed => Ok(()),
        }
    }

    fn authenticated_at_connect(&mut self, outcome: AuthOutcome, out: &mut Vec<Action>) -> Result<(), Fault> {
        let (Phase::Connecting(connecting), Some(client_id)) = (&mut self.phase, &mut self.client_id) else {
            return Ok(());
        };
        if connecting.step != Step::Authenticating {
            return Ok(());
        }
        match outcome {
            AuthOutcome::Accept { client_id: replacement, data, response_information } => {
                connecting.auth_data = data;
                connecting.response_information = response_information;
                if let Some(replacement) = replacement {
                    *client_id = replacement;
                }
                let (client_id, clean_start) = (client_id.clone(), connecting.clean_start);
                let will = self.apply_settings(&client_id)?;
                out.push(Action::Attach(Box::new(AttachRequest {
                    client_id,
                    clean_start,
                    expiry_secs: self.expiry.granted,
                    will_topic: will.as_ref().map(|will| will.message.topic.clone()),
                    will,
                })));
                Ok(())
            }
            AuthOutcome::Continue { data } if self.auth.is_some() => {
                connecting.step = Step::AwaitingAuth;
                self.send_auth(ReasonCode::ContinueAuthentication, data, out);
                Ok(())
            }
            // The client is refused: without an authentication method, it cannot be asked for more data.
            AuthOutcome::Continue { .. } => Err(Fault::new(ReasonCode::NotAuthorized, "")),
            AuthOutcome::Refuse { reason } => Err(Fault::new(reason, "")),
            AuthOutcome::Redirect { server } => {
                connecting.other_server = server;
                Err(Fault::new(ReasonCode::UseAnotherServer, ""))
            }
        }
    }

    fn authenticated_again(&mut self, outcome: AuthOutcome, out: &mut Vec<Action>) -> Result<(), Fault> {
        let Some(state) = self.auth.as_mut().filter(|state| state.again == Reauthentication::Deciding) else {
            return Ok(());
        };
        match outcome {
            AuthOutcome::Accept { data, .. } => {
                state.again = Reauthentication::Idle;
                self.send_auth(ReasonCode::Success, data, out);
                Ok(())
            }
            AuthOutcome::Continue { data } => {
                state.again = Reauthentication::AwaitingAuth;
                self.send_auth(ReasonCode::ContinueAuthentication, data, out);
                Ok(())
            }
            AuthOutcome::Refuse { reason } => Err(Fault::new(reason, "the client failed to re-authenticate")),
            AuthOutcome::Redirect { .. } => Err(Fault::new(ReasonCode::UseAnotherServer, "")),
        }
    }

    fn send_auth(&self, reason_code: ReasonCode, data: Option<Bytes>, out: &mut Vec<Action>) {
        out.push(Action::Send(Packet::Auth(mqtt_codec::Auth {
            reason_code,
            authentication_method: self.auth.as_ref().map(|state| state.method.clone()),
            authentication_data: data,
            ..mqtt_codec::Auth::default()
        })));
    }

    pub(crate) fn attached(
        &mut self,
        now: Instant,
        wall: WallMs,
        result: Result<Attached, ReasonCode>,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        match std::mem::replace(&mut self.phase, Phase::Connected) {
            Phase::Connecting(connecting) if connecting.is_attaching() => match result {
                Ok(attached) => self.enter(now, wall, *connecting, &attached, out),
                Err(reason) => {
                    // The client was not connected to a stored session, so no `Detach` is needed.
                    self.phase = Phase::Closed;
                    self.refuse(reason, Cow::Borrowed(""), out);
                    out.push(Action::Close(CloseReason::Refused(reason)));
                    Ok(())
                }
            },
            Phase::Leaving { close, will } => {
                self.phase = Phase::Closed;
                if let Ok(attached) = result {
                    // A refused client must not reserve its client id with a new session.
                    let ends = matches!(close, CloseReason::Refused(_)) && !attached.session_present;
                    out.push(Action::Detach { expiry_secs: ends.then_some(0), will });
                }
                out.push(Action::Close(close));
                Ok(())
            }
            other => {
                self.phase = other;
                Ok(())
            }
        }
    }

    /// Completes the connection: applies the limits for the client, sends CONNACK, and then handles the packets that
    /// the client sent before CONNACK.
    fn enter(
        &mut self,
        now: Instant,
        wall: WallMs,
        connecting: Connecting,
        attached: &Attached,
        out: &mut Vec<Action>,
    ) -> Result<(), Fault> {
        let settings = self.settings.clone();
        let keep_alive = settings.keep_alive(self.is_v5(), connecting.keep_alive);
        let silence = if self.is_v5() { 0 } else { settings.max_silence_seconds };
        self.keep_alive = KeepAlive::connected(now, keep_alive).capped(silence);
        let bridge_limit = if self.is_bridge { BRIDGE_SENDING_MAXIMUM } else { u16::MAX };
        let limit = connecting.receive_maximum.min(settings.sending_maximum).min(bridge_limit);
        self.window = Window::new(attached.first_seq.max(1), limit);
        self.inbound.ids = attached.inbound.iter().copied().collect::<IdSet>();

        let properties = self.connack_properties(&connecting, keep_alive);
        let connack = ConnAck {
            session_present: attached.session_present,
            reason_code: ReasonCode::Success,
            properties: if self.is_v5() { properties } else { ConnAckProperties::default() },
        };
        let connack = Packet::ConnAck(Box::new(connack));
        if !self.sender.fits(&connack) {
            let reason = ReasonCode::PacketTooLarge;
            self.refuse(reason, Cow::Borrowed(""), out);
            self.end(CloseReason::Refused(reason), WillFate::Discard, None, out);
            return Ok(());
        }
        out.push(Action::Send(connack));

        if attached.version.is_some() {
            let mut puller = InboxReader::new(
                attached.first_seq.max(1),
                attached.sent_upto,
                attached.forgotten_upto,
                limit,
                settings.session_inbox_size,
            );
            attached.subscriptions.iter().for_each(|(filter, options)| puller.note_subscription(filter, *options));
            self.inbox = Some(Box::new(InboxLink {
                commits: crate::pending::Commits::default(),
                puller,
                unanswered: attached.inbound.iter().copied().collect(),
                delayed: Delayed::default(),
                unfreed: Unfreed::new(attached.unfreed.clone()),
            }));
            for seq in &attached.released {
                if !self.window.restore_released(*seq) {
                    return Err(Fault::new(
                        ReasonCode::ImplementationSpecificError,
                        "the stored session is damaged: a message number is out of range",
                    ));
                }
                out.push(Action::Send(Packet::PubRel(Ack::new(packet_id_of(*seq), ReasonCode::Success))));
            }
        }
        for packet in connecting.held {
            if !self.is_connected() {
                break;
            }
            self.handle(now, wall, crate::Event::Packet(packet), out);
        }
        Ok(())
    }

    fn connack_properties(&self, connecting: &Connecting, keep_alive: u16) -> ConnAckProperties {
        let settings = &self.settings;
        let unless = |available: bool| if available { None } else { Some(false) };
        ConnAckProperties {
            session_expiry_interval: (self.expiry.granted != self.expiry.asked).then_some(self.expiry.granted),
            receive_maximum: NonZeroU16::new(settings.receiving_maximum).filter(|max| max.get() != u16::MAX),
            maximum_qos: (settings.maximum_qos < QoS::ExactlyOnce).then_some(settings.maximum_qos),
            retain_available: unless(settings.retain_enabled),
            maximum_packet_size: NonZeroU32::new(settings.max_user_payload_bytes),
            assigned_client_identifier: if connecting.assigned {
                self.client_id.as_ref().map(|id| id.as_bytestring().clone())
            } else {
                None
            },
            topic_alias_maximum: (settings.max_topic_alias > 0).then_some(settings.max_topic_alias),
            wildcard_subscription_available: unless(settings.wildcard_subscription_enabled),
            subscription_identifiers_available: unless(settings.subscription_identifier_enabled),
            shared_subscription_available: unless(settings.shared_subscription_enabled),
            server_keep_alive: (keep_alive != connecting.keep_alive).then_some(keep_alive),
            response_information: if connecting.response_wanted {
                connecting.response_information.clone()
            } else {
                None
            },
            authentication_method: self.auth.as_ref().map(|state| state.method.clone()),
            authentication_data: self.auth.as_ref().and(connecting.auth_data.clone()),
            ..ConnAckProperties::default()
        }
    }

    /// Sends a CONNACK with an error code. Session Present must be 0 in it [MQTT-3.2.2-6].
    pub(crate) fn refuse(&self, reason: ReasonCode, text: Cow<'static, str>, out: &mut Vec<Action>) {
        let reason_string = if self.is_v5() { self.reason_string(text) } else { None };
        let server_reference = match &self.phase {
            // The client must not get a packet above its Maximum Packet Size [MQTT-3.1.2-24].
            Phase::Connecting(connecting) if self.is_v5() => {
                connecting.other_server.as_ref().and_then(|server| self.reason_string(server.to_string().into()))
            }
            _ => None,
        };
        let properties = ConnAckProperties { reason_string, server_reference, ..ConnAckProperties::default() };
        let connack = ConnAck { session_present: false, reason_code: reason::in_conn_ack(reason), properties };
        out.push(Action::Send(Packet::ConnAck(Box::new(connack))));
    }
}

/// Returns the client identifier of a CONNECT. Creates a new one if the client sent none and the protocol version
/// allows that.
fn client_id(connect: &Connect, seed: u128) -> Result<ClientId, Fault> {
    let invalid = |text| Fault::new(ReasonCode::ClientIdentifierNotValid, text);
    if !connect.client_id.is_empty() {
        // The identifier is copied, because it is kept as long as the connection, and the original would keep the whole
        // CONNECT packet in memory. The limit of 23 characters in MQTT 3.1 is not checked, since clients no longer
        // observe it.
        return ClientId::new(connect.client_id.to_string()).map_err(|_| invalid("the client identifier is invalid"));
    }
    match connect.version {
        Version::V3 => Err(invalid("MQTT 3.1 requires a client identifier")),
        // MQTT 3.1.1 requires a client identifier if Clean Session is 0 [MQTT-3.1.3-8 of 3.1.1].
        Version::V4 if !connect.clean_start => Err(invalid("Clean Session 0 requires a client identifier")),
        Version::V4 | Version::V5 => {
            ClientId::new(format!("auto-{seed:032x}")).map_err(|_| invalid("the client identifier is invalid"))
        }
    }
}
