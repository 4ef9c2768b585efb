//! Blocking MQTT client for tests.

use crate::answer;
use crate::wire::{self, AckKind, Connect, Incoming, Level};
use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

/// Blocking client for tests that check single packets. Each answer of the broker has a deadline.
///
/// The client acknowledges the messages that it receives, unless [`Client::be_silent`] was called.
#[derive(Debug)]
pub struct Client<S = TcpStream> {
    stream: S,
    level: Level,
    unread: Vec<u8>,
    messages: VecDeque<Message>,
    last_packet_id: u16,
    session_present: bool,
    /// Reason code of the broker's DISCONNECT.
    disconnect_reason: Option<u8>,
    /// Selects the packets that the client answers.
    answers: fn(&Incoming<'_>) -> bool,
}

/// Message that a client received.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the fields have the names of the MQTT specification")]
pub struct Message {
    pub topic: String,
    pub payload: String,
    pub qos: u8,
    pub retain: bool,
    pub dup: bool,
    pub packet_id: u16,
}

/// Time limit for an answer of the broker.
const DEADLINE: Duration = Duration::from_secs(300);

impl Client {
    /// Connects to a broker that must accept the client.
    ///
    /// # Errors
    /// The connection fails, or the broker refuses the client. The error contains the reason code.
    pub fn connect(to: SocketAddr, connect: &Connect<'_>) -> io::Result<Self> {
        Self::over(tcp(to)?, connect)
    }

    /// Connects to a broker that must refuse the client, and returns the reason code.
    ///
    /// # Errors
    /// The broker closes the connection without a CONNACK.
    pub fn refused(to: SocketAddr, connect: &Connect<'_>) -> io::Result<u8> {
        Self::refused_over(tcp(to)?, connect)
    }
}

impl<S: Read + Write> Client<S> {
    /// Sends CONNECT over an open stream, such as a TLS connection. The broker must accept the client.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn over(stream: S, connect: &Connect<'_>) -> io::Result<Self> {
        let mut client = Self::unconnected(stream, connect);
        match client.handshake(connect)? {
            0 => Ok(client),
            code => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("the broker refused the client with reason code {code:#04x}"),
            )),
        }
    }

    /// Like [`Client::refused`], but over an open stream.
    pub(crate) fn refused_over(stream: S, connect: &Connect<'_>) -> io::Result<u8> {
        Self::unconnected(stream, connect).handshake(connect)
    }

    /// Returns whether the broker had a session for the client.
    #[must_use]
    pub fn session_present(&self) -> bool {
        self.session_present
    }

    /// Stops acknowledging the messages that the broker sends.
    pub fn be_silent(&mut self) {
        self.answers = |_| false;
    }

    /// Stops acknowledging messages, so that they stay queued. The client still answers PUBREL, which the broker sends
    /// before the first QoS 2 message of a restored session.
    pub fn leave_messages_queued(&mut self) {
        self.answers = |incoming| !matches!(incoming, Incoming::Publish(_));
    }

    /// Sends bytes as they are.
    ///
    /// # Errors
    /// The connection is broken.
    pub fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes)
    }

    /// Subscribes to a filter and returns the reason code of the SUBACK. `options` is the options byte: the QoS and,
    /// with MQTT 5.0, the flags.
    ///
    /// # Errors
    /// No SUBACK arrives in time.
    pub fn subscribe(&mut self, filter: &str, options: u8) -> io::Result<u8> {
        let (mut out, id) = (Vec::new(), self.packet_id());
        wire::subscribe(&mut out, self.level, id, &[(filter, options)]);
        self.send(&out)?;
        self.wait("a SUBACK", |incoming| match incoming {
            Incoming::SubAck(of, [code]) if *of == id => Some(*code),
            _ => None,
        })
    }

    /// Re-authenticates with a new JWT, and returns the reason code of the broker's AUTH or DISCONNECT.
    ///
    /// # Errors
    /// Neither arrives in time.
    pub fn reauthenticate(&mut self, jwt: &str) -> io::Result<u8> {
        let mut out = Vec::new();
        wire::reauthenticate(&mut out, jwt);
        self.send(&out)?;
        self.wait("an AUTH", |incoming| match incoming {
            Incoming::Auth(code) | Incoming::Disconnect(code) => Some(*code),
            _ => None,
        })
    }

    /// Unsubscribes from a filter.
    ///
    /// # Errors
    /// No UNSUBACK arrives in time.
    pub fn unsubscribe(&mut self, filter: &str) -> io::Result<()> {
        let (mut out, id) = (Vec::new(), self.packet_id());
        wire::unsubscribe(&mut out, self.level, id, filter);
        self.send(&out)?;
        self.wait("an UNSUBACK", |incoming| match incoming {
            Incoming::UnsubAck(of, [] | [..0x80]) if *of == id => Some(()),
            _ => None,
        })
    }

    /// Publishes a message, waits for the last acknowledgement (PUBACK or PUBCOMP), and returns the reason code of the
    /// first.
    ///
    /// # Errors
    /// An acknowledgement does not arrive in time.
    pub fn publish(&mut self, topic: &str, payload: &str, qos: u8, retain: bool) -> io::Result<u8> {
        let packet_id = if qos > 0 { self.packet_id() } else { 0 };
        let (topic, payload) = (topic.as_bytes(), payload.as_bytes());
        let mut out = Vec::new();
        wire::publish(&mut out, self.level, &wire::Publish { dup: false, qos, retain, packet_id, topic, payload });
        self.send(&out)?;
        let first = match qos {
            0 => return Ok(0),
            1 => AckKind::PubAck,
            _ => AckKind::PubRec,
        };
        let ack = |kind| {
            move |incoming: &Incoming<'_>| match incoming {
                Incoming::Ack(of, id, code) if *of == kind && *id == packet_id => Some(*code),
                _ => None,
            }
        };
        let code = self.wait("an acknowledgement", ack(first))?;
        if qos == 2 && code < 0x80 {
            self.wait("a PUBCOMP", ack(AckKind::PubComp))?;
        }
        Ok(code)
    }

    /// Waits for the next message from the broker and returns it.
    ///
    /// # Errors
    /// No message arrives in time.
    pub fn message(&mut self) -> io::Result<Message> {
        let start = Instant::now();
        self.take(|_| None::<()>)?;
        while self.messages.is_empty() {
            self.read("a message", start)?;
            self.take(|_| None::<()>)?;
        }
        self.messages.pop_front().ok_or_else(|| io::Error::other("no message"))
    }

    /// Returns topic and payload of the next messages, in order.
    ///
    /// # Errors
    /// Fewer messages arrive in time.
    pub fn messages(&mut self, count: usize) -> io::Result<Vec<(String, String)>> {
        (0..count).map(|_| self.message().map(|message| (message.topic, message.payload))).collect()
    }

    /// Sends a PINGREQ and returns the messages that arrive before the PINGRESP. The broker responds at once, so
    /// messages and acknowledgments that wait for a commit, a read from disk or another node can arrive later.
    ///
    /// # Errors
    /// No PINGRESP arrives in time.
    pub fn drain(&mut self) -> io::Result<Vec<Message>> {
        self.send(&[0xc0, 0])?;
        self.wait("a PINGRESP", |incoming| (*incoming == Incoming::PingResp).then_some(()))?;
        Ok(self.messages.drain(..).collect())
    }

    /// Sends a DISCONNECT and waits until the broker closes the connection.
    ///
    /// # Errors
    /// The broker does not close the connection in time.
    pub fn disconnect(mut self) -> io::Result<()> {
        self.send(&[0xe0, 0])?;
        // A client sends nothing after DISCONNECT [MQTT-3.14.4-1], although a PUBREL may still be on its way.
        self.be_silent();
        self.closed().map(|_| ())
    }

    /// Waits until the broker closes the connection. Returns the reason code of its DISCONNECT, if it sent one.
    ///
    /// # Errors
    /// The broker does not close the connection in time.
    pub fn closed(&mut self) -> io::Result<Option<u8>> {
        let start = Instant::now();
        loop {
            self.take(|_| None::<()>)?;
            match self.read("the end of the connection", start) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::TimedOut => return Err(error),
                Err(_) => return Ok(self.disconnect_reason),
            }
        }
    }

    /// Returns whether the broker has ended the connection with Server busy, as it does if it can't store a message.
    pub fn was_too_busy(&self) -> bool {
        self.disconnect_reason == Some(0x89)
    }

    fn unconnected(stream: S, connect: &Connect<'_>) -> Self {
        Self {
            stream,
            level: connect.level,
            unread: Vec::new(),
            disconnect_reason: None,
            messages: VecDeque::new(),
            last_packet_id: 0,
            session_present: false,
            answers: |_| true,
        }
    }

    fn handshake(&mut self, connect: &Connect<'_>) -> io::Result<u8> {
        let mut out = Vec::new();
        wire::connect(&mut out, connect);
        self.send(&out)?;
        let (session_present, code) = self.wait("a CONNACK", |incoming| match incoming {
            Incoming::ConnAck { session_present, code, .. } => Some((*session_present, *code)),
            _ => None,
        })?;
        self.session_present = session_present;
        Ok(code)
    }

    fn packet_id(&mut self) -> u16 {
        self.last_packet_id += 1;
        self.last_packet_id
    }

    /// Waits for the first packet from the broker for which `found` returns a value, and keeps the messages before it.
    ///
    /// # Errors
    /// No such packet arrives in time. `what` names the packet in the error.
    pub fn wait<T>(&mut self, what: &str, mut found: impl FnMut(&Incoming<'_>) -> Option<T>) -> io::Result<T> {
        let start = Instant::now();
        loop {
            if let Some(found) = self.take(&mut found)? {
                return Ok(found);
            }
            self.read(what, start)?;
        }
    }

    /// Handles the packets that the client has received, up to the first one for which `found` returns a value.
    fn take<T>(&mut self, mut found: impl FnMut(&Incoming<'_>) -> Option<T>) -> io::Result<Option<T>> {
        while let Some((first, body, length)) = wire::split(&self.unread)? {
            let incoming = wire::parse(self.level, first, body)?;
            let result = found(&incoming);
            if let Incoming::Disconnect(reason) = incoming {
                self.disconnect_reason = Some(reason);
            }
            if let Incoming::Publish(publish) = &incoming {
                let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
                self.messages.push_back(Message {
                    topic: text(publish.topic),
                    payload: text(publish.payload),
                    qos: publish.qos,
                    retain: publish.retain,
                    dup: publish.dup,
                    packet_id: publish.packet_id,
                });
            }
            let mut out = Vec::new();
            if (self.answers)(&incoming) {
                answer(&incoming, &mut out);
            }
            self.unread.drain(..length);
            self.stream.write_all(&out)?;
            if result.is_some() {
                return Ok(result);
            }
        }
        Ok(None)
    }

    fn read(&mut self, what: &str, start: Instant) -> io::Result<()> {
        let mut chunk = [0; 16 * 1024];
        loop {
            if start.elapsed() > DEADLINE {
                return Err(io::Error::new(io::ErrorKind::TimedOut, format!("timed out waiting for {what}")));
            }
            match self.stream.read(&mut chunk) {
                Ok(0) => {
                    let reason = self.disconnect_reason.map(|code| format!(" with {code:#04x}")).unwrap_or_default();
                    return Err(io::Error::new(
                        io::ErrorKind::UnexpectedEof,
                        format!("the broker closed the connection{reason} instead of sending {what}"),
                    ));
                }
                Ok(count) => {
                    self.unread.extend_from_slice(&chunk[..count]);
                    return Ok(());
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {}
                Err(error) => return Err(error),
            }
        }
    }
}

fn tcp(to: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(to)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    Ok(stream)
}
