//! Connection to a broker.

use crate::tls::{self, Tls};
use base_types::{PacketId, QoS};
use bytes::{Bytes, BytesMut};
use mqtt_codec::{
    Ack, ConnAck, Connect, DecodeError, Decoder, Disconnect, EncodeError, Packet, Publish, ReasonCode,
    ReasonProperties, Role, SubAck, Subscribe, Unsubscribe, Version, encode,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

/// Time limit for the TCP connection, for the TLS handshake, and for CONNACK.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of unacknowledged QoS 1 and 2 messages. If the Receive Maximum of the broker is lower, that limit
/// applies.
const WINDOW_MAX: usize = 100;
const PACKET_SIZE_MAX: u32 = 268_435_460;

/// Reason why the connection to a broker failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The TCP connection failed.
    #[error(
        "cannot connect to {address}: {source}; check that the broker runs (`hermod start`), and that the host \
         and the port are correct"
    )]
    Unreachable {
        /// Host and port of the broker.
        address: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The peer did not answer in time.
    #[error(
        "{address} did not answer within {seconds} s; check that this is an MQTT port, and add --cafile if the \
         port uses TLS"
    )]
    Silent {
        /// Host and port of the broker.
        address: String,
        /// Number of seconds for which the client waited for an answer.
        seconds: u64,
    },
    /// The TLS handshake failed.
    #[error(
        "the TLS handshake with {address} failed: {reason}; check that this is a TLS port, and that --cafile has the \
         certificate of the authority that signed the broker's certificate"
    )]
    Tls {
        /// Host and port of the broker.
        address: String,
        /// Reason why the handshake failed.
        reason: String,
    },
    /// A certificate or key can't be used.
    #[error("cannot use the certificate or key in {path}: {reason}", path = path.display())]
    Unusable {
        /// Path of the certificate or key file.
        path: PathBuf,
        /// Reason why the certificate or key can't be used.
        reason: String,
    },
    /// CONNACK has an error code.
    #[error("the broker refused the connection: {reason}{hint}")]
    Refused {
        /// Reason code of the broker.
        code: ReasonCode,
        /// Reason code and reason string of the broker.
        reason: String,
        /// Advice for the user of the command, which is appended to the error text. Can be empty.
        hint: &'static str,
    },
    /// The broker sent a DISCONNECT.
    #[error("the broker ended the connection: {1}")]
    Disconnected(ReasonCode, String),
    /// Another client has connected with the same client id.
    #[error("another client with the same client id has taken over the session")]
    TakenOver,
    /// The broker closed the connection without a DISCONNECT.
    #[error("the broker closed the connection without naming a reason; see the log messages of the broker")]
    Closed,
    /// The connection was lost.
    #[error("the connection to the broker was lost: {0}")]
    Broken(#[source] io::Error),
    /// The broker did not answer a ping.
    #[error("the broker no longer answers: no PINGRESP came within {0} s")]
    NoPingResponse(u64),
    /// The broker, or the network on the way to it, accepts no more data.
    #[error("the broker no longer answers: it has accepted no data for {0} s")]
    NotReading(u64),
    /// The broker did not send a packet of this type within this number of seconds.
    #[error("the broker sent no {0} within {1} s")]
    NoResponse(&'static str, u64),
    /// The received bytes are not a valid packet.
    #[error("{}", not_understood(.0))]
    NotUnderstood(#[from] DecodeError),
    /// A packet can't be encoded.
    #[error("{0}")]
    NotExpressible(#[from] EncodeError),
    /// A packet is larger than the broker accepts.
    #[error("the packet has {size} bytes, but the broker accepts only packets of up to {maximum} bytes")]
    TooLarge {
        /// Size of the packet in bytes.
        size: usize,
        /// Maximum Packet Size of the broker.
        maximum: usize,
    },
    /// The broker sent a packet that is not allowed at this point.
    #[error("the broker sent an unexpected packet: {0}")]
    Unexpected(String),
}

fn not_understood(error: &DecodeError) -> String {
    match error {
        DecodeError::Tls => {
            "this port uses TLS: name the authority that signed the broker's certificate with --cafile, \
                             or choose a port without TLS (-p)"
                .to_owned()
        }
        DecodeError::Http => {
            "this port is for web pages or MQTT over WebSocket: choose the port for MQTT over TCP (-p)".to_owned()
        }
        error => {
            format!("cannot decode a packet from the broker: {error}; check the port (-p) and the MQTT version (-V)")
        }
    }
}

impl From<io::Error> for ClientError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A broker that refuses a connection before CONNECT, for example because it has too many clients, closes
            // the socket.
            io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => Self::Closed,
            _ => Self::Broken(error),
        }
    }
}

/// TCP or TLS stream.
trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// Broker to connect to, and the first packet for it.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name or IP address of the broker.
    pub host: String,
    /// TCP port of the broker.
    pub port: u16,
    /// Certificates for TLS; `None` for plain TCP.
    pub tls: Option<Tls>,
    /// CONNECT of the client.
    pub connect: Connect,
    /// Function that gets a line for each packet that is sent or received.
    pub debug: Option<fn(&str)>,
}

/// Connection to a broker.
pub struct Client {
    stream: Box<dyn Transport>,
    decoder: Decoder,
    incoming: BytesMut,
    outgoing: BytesMut,
    version: Version,
    keep_alive: Option<Duration>,
    /// Time at which the next PINGREQ is sent. If `ping_open` is true, the deadline for the PINGRESP instead.
    ping_at: Instant,
    /// Whether a PINGREQ was sent, and nothing has arrived since. Its PINGRESP may wait behind a large message.
    ping_open: bool,
    /// Time at which data last arrived.
    read_at: Instant,
    /// See [`Self::take_transfer_time`].
    transfer_time: Duration,
    /// Time until which the broker must accept some of the data that waits to be sent.
    write_until: Option<Instant>,
    debug: Option<fn(&str)>,
    window: usize,
    /// Maximum size of a packet that the broker accepts, if it has announced one.
    packet_bytes_max: Option<usize>,
    /// Maximum QoS of messages to the broker.
    qos_max: QoS,
    /// Whether the broker accepts retained messages.
    takes_retained: bool,
    last_id: u16,
    /// Number of QoS 1 and 2 messages sent so far.
    published: u64,
    /// QoS 1 and 2 messages that were sent and not completely acknowledged.
    open: BTreeMap<PacketId, InFlight>,
    /// Packet ids of QoS 2 messages that were received and not released by PUBREL yet.
    taken: BTreeSet<PacketId>,
    /// Number of messages that the broker refused, and the reason code of the first one.
    refused: Option<(u64, String)>,
}

/// Message that [`Client::reconnect`] would send again.
struct InFlight {
    /// Position among the messages of the client. Packet ids wrap around, so they don't give the order.
    position: u64,
    message: Publish,
    /// Whether PUBREL was sent.
    is_released: bool,
}

/// Packet that [`Client::step`] returns to its caller.
#[derive(Debug)]
pub enum Incoming {
    /// A message, which the caller must acknowledge with [`Client::acknowledge`].
    Message(Publish),
    /// Answer to a SUBSCRIBE.
    SubAck(SubAck),
    /// Answer to an UNSUBSCRIBE.
    UnsubAck,
    /// The broker has acknowledged a message with QoS 1 or 2 that [`Client::publish`] has sent.
    Acknowledged {
        /// Packet id of the message.
        packet_id: PacketId,
        /// Payload of the message.
        payload: Bytes,
        /// `None` if the broker has accepted the message.
        refusal: Option<Refusal>,
    },
    /// A packet that needs no reaction of the caller.
    Other,
}

impl Client {
    /// Connects and waits for CONNACK.
    pub async fn connect(options: Options) -> Result<(Self, ConnAck), ClientError> {
        let Options { host, port, tls, connect, debug } = options;
        let address = format!("{host}:{port}");
        let silent = || ClientError::Silent { address: address.clone(), seconds: CONNECT_TIMEOUT.as_secs() };
        let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect((host.as_str(), port)))
            .await
            .map_err(|_| silent())?
            .map_err(|source| ClientError::Unreachable { address: address.clone(), source })?;
        stream.set_nodelay(true)?;
        let stream: Box<dyn Transport> = if let Some(tls) = &tls {
            Box::new(timeout(CONNECT_TIMEOUT, tls::handshake(stream, &host, port, tls)).await.map_err(|_| silent())??)
        } else {
            Box::new(stream)
        };
        timeout(CONNECT_TIMEOUT, Self::greet(stream, connect, debug)).await.map_err(|_| silent())?
    }

    /// Replaces a failed connection, and sends the in-flight messages again, in order and with their packet ids (MQTT
    /// 5.0 §4.4). After an error, the call can be retried.
    pub async fn reconnect(&mut self, options: Options) -> Result<ConnAck, ClientError> {
        // Closes the old connection.
        self.stream = Box::new(tokio::io::empty());
        let (mut new, connack) = Self::connect(options).await?;
        let mut in_flight: Vec<_> = self.open.iter_mut().collect();
        in_flight.sort_by_key(|(_, sent)| sent.position);
        for (id, sent) in in_flight {
            sent.message.dup = true;
            let packet = match sent.is_released {
                true => Packet::PubRel(Ack::new(*id, ReasonCode::Success)),
                false => Packet::Publish(sent.message.clone()),
            };
            encode(&packet, new.version, &mut new.outgoing)?;
        }
        let old = std::mem::replace(self, new);
        (self.open, self.last_id, self.published, self.refused) = (old.open, old.last_id, old.published, old.refused);
        // The CONNACK of MQTT 3.1 does not say whether the session was kept.
        if connack.session_present || self.version == Version::V3 {
            self.taken = old.taken;
        }
        Ok(connack)
    }

    /// Sends CONNECT over a stream to a broker in the same process, and waits for CONNACK.
    pub async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        connect: Connect,
    ) -> Result<(Self, ConnAck), ClientError> {
        Self::greet(Box::new(stream), connect, None).await
    }

    async fn greet(
        stream: Box<dyn Transport>,
        connect: Connect,
        debug: Option<fn(&str)>,
    ) -> Result<(Self, ConnAck), ClientError> {
        let (version, keep_alive) = (connect.version, connect.keep_alive);
        let mut decoder = Decoder::new(Role::Client, PACKET_SIZE_MAX);
        decoder.set_version(version);
        let mut client = Self {
            stream,
            decoder,
            incoming: BytesMut::with_capacity(8192),
            outgoing: BytesMut::new(),
            version,
            keep_alive: None,
            ping_at: Instant::now(),
            ping_open: false,
            read_at: Instant::now(),
            transfer_time: Duration::ZERO,
            write_until: None,
            debug,
            window: WINDOW_MAX,
            packet_bytes_max: None,
            qos_max: QoS::ExactlyOnce,
            takes_retained: true,
            last_id: 0,
            published: 0,
            open: BTreeMap::new(),
            taken: BTreeSet::new(),
            refused: None,
        };
        client.send(&Packet::Connect(Box::new(connect))).await?;
        let answer = client.read().await?;
        let Packet::ConnAck(connack) = answer else { return Err(unexpected(&answer)) };
        if connack.reason_code.is_error() {
            let mut reason = explain(connack.reason_code, connack.properties.reason_string.as_deref());
            if let Some(other) = &connack.properties.server_reference {
                reason += &format!(" (it refers to {})", other.escape_debug());
            }
            return Err(ClientError::Refused { code: connack.reason_code, reason, hint: hint(connack.reason_code) });
        }
        let seconds = connack.properties.server_keep_alive.unwrap_or(keep_alive);
        client.keep_alive = (seconds > 0).then(|| Duration::from_secs(seconds.into()));
        client.sent_something();
        if let Some(maximum) = connack.properties.receive_maximum {
            client.window = WINDOW_MAX.min(usize::from(maximum.get()));
        }
        client.packet_bytes_max = connack.properties.maximum_packet_size.map(|maximum| maximum.get() as usize);
        client.qos_max = connack.properties.maximum_qos.unwrap_or(QoS::ExactlyOnce);
        client.takes_retained = connack.properties.retain_available.unwrap_or(true);
        Ok((client, *connack))
    }

    /// Returns whether the number of unacknowledged messages permits another one with QoS 1 or 2.
    pub fn has_room(&self) -> bool {
        self.open.len() < self.window
    }

    /// Returns the number of unacknowledged messages with QoS 1 or 2.
    pub fn in_flight(&self) -> usize {
        self.open.len()
    }

    /// Returns how long incomplete packets have been arriving since the last call. No response can overtake them.
    pub fn take_transfer_time(&mut self) -> Duration {
        std::mem::take(&mut self.transfer_time)
    }

    /// Returns the MQTT version of the connection.
    pub fn version(&self) -> Version {
        self.version
    }

    /// Returns the maximum QoS of messages to the broker.
    pub fn qos_max(&self) -> QoS {
        self.qos_max
    }

    /// Returns whether the broker accepts retained messages.
    pub fn takes_retained(&self) -> bool {
        self.takes_retained
    }

    /// Publishes a message, and returns its packet id. With QoS 1 and 2, waits until the number of unacknowledged
    /// messages permits it. Messages that arrive meanwhile are acknowledged and discarded.
    pub async fn publish(&mut self, mut publish: Publish) -> Result<Option<PacketId>, ClientError> {
        if publish.qos != QoS::AtMostOnce {
            while !self.has_room() {
                self.step_over_messages().await?;
            }
            let id = self.next_id();
            publish.packet_id = Some(id);
            self.published += 1;
            self.open.insert(id, InFlight { position: self.published, message: publish.clone(), is_released: false });
        }
        let packet_id = publish.packet_id;
        let sent = self.send(&Packet::Publish(publish)).await;
        if let (Err(ClientError::TooLarge { .. } | ClientError::NotExpressible(_)), Some(id)) = (&sent, packet_id) {
            self.open.remove(&id);
        }
        sent.map(|()| packet_id)
    }

    /// Waits until the broker has acknowledged all messages. Returns the number of refused messages and the reason of
    /// the first one, if there are any.
    pub async fn settle(&mut self) -> Result<Option<(u64, String)>, ClientError> {
        while !self.open.is_empty() {
            self.step_over_messages().await?;
        }
        Ok(self.refused.take())
    }

    /// Waits for one packet, like [`Client::step`]. If the packet is a message, acknowledges and discards it.
    pub async fn step_over_messages(&mut self) -> Result<(), ClientError> {
        if let Incoming::Message(message) = self.step().await? {
            self.acknowledge(&message).await?;
        }
        Ok(())
    }

    /// Waits for some time. Meanwhile, answers the packets of the broker, and keeps the connection alive.
    pub async fn pause(&mut self, time: Duration) -> Result<(), ClientError> {
        let until = Instant::now() + time;
        loop {
            tokio::select! {
                stepped = self.step_over_messages() => stepped?,
                () = sleep_until(until) => return Ok(()),
            }
        }
    }

    /// Sends a SUBSCRIBE, and returns its packet id. [`Client::step`] returns the answer.
    pub async fn subscribe(&mut self, subscribe: Subscribe) -> Result<PacketId, ClientError> {
        let packet_id = self.next_id();
        self.send(&Packet::Subscribe(Subscribe { packet_id, ..subscribe })).await.map(|()| packet_id)
    }

    /// Sends an UNSUBSCRIBE, and does not wait for the UNSUBACK.
    pub async fn unsubscribe(&mut self, filters: &[String]) -> Result<(), ClientError> {
        let filters = filters.iter().map(|filter| filter.as_str().into()).collect();
        let packet_id = self.next_id();
        self.send(&Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters })).await
    }

    /// Waits for one packet from the broker, and sends the answer that MQTT requires. Only new messages are left to the
    /// caller, who has to acknowledge them ([`Client::acknowledge`]). Cancelling this future loses no data.
    pub async fn step(&mut self) -> Result<Incoming, ClientError> {
        match self.read().await? {
            Packet::Publish(publish) => match publish.packet_id {
                Some(id) if publish.qos == QoS::ExactlyOnce && self.taken.contains(&id) => {
                    self.send(&Packet::PubRec(Ack::new(id, ReasonCode::Success))).await?;
                    Ok(Incoming::Other)
                }
                _ => Ok(Incoming::Message(publish)),
            },
            Packet::SubAck(suback) => Ok(Incoming::SubAck(suback)),
            Packet::PubRec(ack) if !ack.reason_code.is_error() => {
                self.open.entry(ack.packet_id).and_modify(|sent| sent.is_released = true);
                self.send(&Packet::PubRel(Ack::new(ack.packet_id, ReasonCode::Success))).await?;
                Ok(Incoming::Other)
            }
            Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubComp(ack) => {
                let Some(sent) = self.open.remove(&ack.packet_id) else { return Ok(Incoming::Other) };
                // The broker may have completed the exchange before a reconnect, and then doesn't know the packet id.
                let is_refused = ack.reason_code.is_error() && !(sent.is_released && sent.message.dup);
                let refusal = is_refused.then(|| {
                    let (code, properties) = (ack.reason_code, ack.properties.unwrap_or_default());
                    Refusal { code, text: explain(code, properties.reason_string.as_deref()), properties }
                });
                if let Some(refusal) = &refusal {
                    self.refused.get_or_insert_with(|| (0, refusal.text.clone())).0 += 1;
                }
                Ok(Incoming::Acknowledged { packet_id: ack.packet_id, payload: sent.message.payload, refusal })
            }
            Packet::PubRel(ack) => {
                self.taken.remove(&ack.packet_id);
                self.send(&Packet::PubComp(Ack::new(ack.packet_id, ReasonCode::Success))).await?;
                Ok(Incoming::Other)
            }
            Packet::UnsubAck(_) => Ok(Incoming::UnsubAck),
            Packet::Disconnect(disconnect) if disconnect.reason_code == ReasonCode::SessionTakenOver => {
                Err(ClientError::TakenOver)
            }
            Packet::Disconnect(disconnect) => {
                let text = explain(disconnect.reason_code, disconnect.reason_string.as_deref());
                Err(ClientError::Disconnected(disconnect.reason_code, text))
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Sends the acknowledgement that the QoS of a message requires: PUBACK, PUBREC or none.
    pub async fn acknowledge(&mut self, publish: &Publish) -> Result<(), ClientError> {
        match (publish.packet_id, publish.qos) {
            (Some(id), QoS::AtLeastOnce) => self.send(&Packet::PubAck(Ack::new(id, ReasonCode::Success))).await,
            (Some(id), QoS::ExactlyOnce) => {
                self.taken.insert(id);
                self.send(&Packet::PubRec(Ack::new(id, ReasonCode::Success))).await
            }
            _ => Ok(()),
        }
    }

    /// Sends DISCONNECT and closes the connection.
    pub async fn disconnect(mut self) -> Result<(), ClientError> {
        self.send(&Packet::Disconnect(Disconnect::default())).await?;
        Ok(self.stream.shutdown().await?)
    }

    fn next_id(&mut self) -> PacketId {
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            // The loop ends, because fewer messages are unacknowledged than there are packet ids.
            if let Some(id) = PacketId::new(self.last_id).filter(|id| !self.open.contains_key(id)) {
                return id;
            }
        }
    }

    /// Sends a packet, unless the broker would end the connection because of its size.
    async fn send(&mut self, packet: &Packet) -> Result<(), ClientError> {
        let before = self.outgoing.len();
        encode(packet, self.version, &mut self.outgoing)?;
        let size = self.outgoing.len() - before;
        if let Some(maximum) = self.packet_bytes_max.filter(|maximum| size > *maximum) {
            self.outgoing.truncate(before);
            return Err(ClientError::TooLarge { size, maximum });
        }
        if let Some(debug) = self.debug {
            debug(&format!("sent {}", name(packet)));
        }
        self.flush().await?;
        self.sent_something();
        Ok(())
    }

    /// Sends all buffered packets to the broker. If this future is dropped before it completes, the next call sends the
    /// rest. Fails if the broker accepts no data for as long as the keep-alive. The operating system would notice a
    /// lost network only after a quarter of an hour.
    async fn flush(&mut self) -> Result<(), ClientError> {
        let keep_alive = self.keep_alive.unwrap_or_default();
        loop {
            let until = *self.write_until.get_or_insert_with(|| Instant::now() + keep_alive);
            let is_done = tokio::select! {
                biased;
                written = self.write_some() => written?,
                () = sleep_until(until), if self.keep_alive.is_some() => {
                    return Err(ClientError::NotReading(keep_alive.as_secs()));
                }
            };
            self.write_until = None;
            if is_done {
                return Ok(());
            }
        }
    }

    /// Sends a part of the buffered packets. Returns whether nothing is left.
    async fn write_some(&mut self) -> io::Result<bool> {
        if self.outgoing.is_empty() {
            // A TLS stream can still hold data that the socket did not accept.
            return self.stream.flush().await.map(|()| true);
        }
        self.stream.write_buf(&mut self.outgoing).await.map(|_| false)
    }

    fn sent_something(&mut self) {
        if let Some(keep_alive) = self.keep_alive.filter(|_| !self.ping_open) {
            self.ping_at = Instant::now() + keep_alive;
        }
    }

    async fn read(&mut self) -> Result<Packet, ClientError> {
        loop {
            self.flush().await?;
            if let Some(packet) = self.decoder.decode_leniently(&mut self.incoming)? {
                if let Some(debug) = self.debug {
                    debug(&format!("received {}", name(&packet)));
                }
                match packet {
                    Packet::PingResp => self.ping_open = false,
                    packet => return Ok(packet),
                }
                self.sent_something();
                continue;
            }
            let is_within_packet = !self.incoming.is_empty();
            tokio::select! {
                read = self.stream.read_buf(&mut self.incoming) => {
                    if read? == 0 {
                        return Err(ClientError::Closed);
                    }
                    if is_within_packet {
                        self.transfer_time += self.read_at.elapsed();
                    }
                    (self.read_at, self.ping_open) = (Instant::now(), false);
                }
                () = sleep_until(self.ping_at), if self.keep_alive.is_some() => self.ping()?,
            }
        }
    }

    fn ping(&mut self) -> Result<(), ClientError> {
        let keep_alive = self.keep_alive.unwrap_or_default();
        if self.ping_open {
            return Err(ClientError::NoPingResponse(keep_alive.as_secs()));
        }
        encode(&Packet::PingReq, self.version, &mut self.outgoing)?;
        self.ping_open = true;
        self.ping_at = Instant::now() + keep_alive;
        Ok(())
    }
}

fn unexpected(packet: &Packet) -> ClientError {
    ClientError::Unexpected(name(packet))
}

/// Returns the name of a packet as in the specification.
fn name(packet: &Packet) -> String {
    let shown = format!("{packet:?}");
    shown.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default().to_uppercase()
}

/// Acknowledgement with which a broker refuses a message.
#[derive(Debug)]
pub struct Refusal {
    /// Reason code of the acknowledgement.
    pub code: ReasonCode,
    /// Reason code and reason string, for people.
    pub text: String,
    /// Properties of the acknowledgement.
    pub properties: Box<ReasonProperties>,
}

/// Returns a reason code in words and as a number, with the reason string of the broker.
pub fn explain(code: ReasonCode, text: Option<&str>) -> String {
    let mut words = String::new();
    for c in format!("{code:?}").chars() {
        if c.is_uppercase() && !words.is_empty() && !words.ends_with(|last: char| last.is_uppercase()) {
            words.push(' ');
        }
        words.push(c);
    }
    let number = code as u8;
    match text {
        Some(text) => format!("{words} (0x{number:02X}): {}", text.chars().map(printable).collect::<String>()),
        None => format!("{words} (0x{number:02X})"),
    }
}

/// Escapes a character that could disturb a terminal or a log.
fn printable(c: char) -> String {
    if matches!(c, '"' | '\'') { c.to_string() } else { c.escape_debug().to_string() }
}

fn hint(code: ReasonCode) -> &'static str {
    match code {
        ReasonCode::BadUserNameOrPassword => "; check -u and the password",
        ReasonCode::NotAuthorized => {
            "; the broker requires a user (-u and --password-file), or does not allow this client to connect"
        }
        ReasonCode::UnsupportedProtocolVersion => "; try another version (-V)",
        ReasonCode::ClientIdentifierNotValid => "; try another client id (-i)",
        ReasonCode::ConnectionRateExceeded => "; too many logins from this machine have failed, so wait some minutes",
        ReasonCode::Banned => "; an operator has banned this client id, user or address",
        ReasonCode::UseAnotherServer => "; this node does not serve the client now, so connect to another one (-h)",
        ReasonCode::ServerUnavailable | ReasonCode::ServerBusy => "; try again later, or connect to another node (-h)",
        _ => "",
    }
}

#[cfg(test)]
#[path = "client_test.rs"]
mod client_test;
