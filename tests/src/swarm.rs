//! Many MQTT clients on one thread.

mod connection;

pub use connection::Transport;

use crate::wire::{self, AckKind, Incoming, Level};
use connection::Connection;
use mio::{Events, Interest, Poll, Token};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Group of clients on one thread. They share a poll and a read buffer, and each connection has a buffer for unsent
/// bytes.
///
/// All packets that one poll brings are handled before anything is written. Then each connection gets a single write.
pub struct Swarm {
    poll: Poll,
    events: Events,
    scratch: Vec<u8>,
    clients: Vec<Client>,
    unsent: Vec<usize>,
    auto_ack: bool,
    transport: Transport,
}

struct Client {
    stream: Option<Connection>,
    transport: Transport,
    level: Level,
    /// Beginning of a packet whose rest has not arrived yet.
    partial: Vec<u8>,
    out: Vec<u8>,
    listed: bool,
    next_id: u16,
}

/// Event on the connection of a client.
#[derive(Debug)]
pub enum Event<'a> {
    /// The client received a packet.
    Packet(Incoming<'a>),
    /// The broker closed the connection, or the connection broke.
    Closed,
}

const WRITE_ROOM: usize = 1 << 20;

impl Swarm {
    /// Creates a group without clients. With `auto_ack`, clients answer PUBLISH, PUBREC and PUBREL by themselves, after
    /// the handler has seen the packet.
    ///
    /// # Errors
    /// The operating system can't create a poll.
    pub fn new(auto_ack: bool) -> io::Result<Self> {
        Ok(Self {
            poll: Poll::new()?,
            events: Events::with_capacity(1024),
            scratch: vec![0; 1 << 20],
            clients: Vec::new(),
            unsent: Vec::new(),
            auto_ack,
            transport: Transport::Tcp,
        })
    }

    /// Lets [`Self::connect`] and [`Self::reconnect`] use this transport.
    #[must_use]
    pub fn over(self, transport: Transport) -> Self {
        Self { transport, ..self }
    }

    /// Adds a client, connects it and sends its CONNECT. The CONNACK arrives as an event. Returns the number of the
    /// client; the first one is 0.
    ///
    /// # Errors
    /// No process listens at the address.
    pub fn connect(&mut self, to: SocketAddr, connect: &wire::Connect<'_>) -> io::Result<usize> {
        let client = self.add(connect.level);
        self.reconnect(client, to, connect)?;
        Ok(client)
    }

    /// Connects an existing client again.
    ///
    /// # Errors
    /// No process listens at the address.
    pub fn reconnect(&mut self, client: usize, to: SocketAddr, connect: &wire::Connect<'_>) -> io::Result<()> {
        self.close(client);
        self.begin(client, Connection::open(to, &self.clients[client].transport)?, connect)
    }

    /// Adds a client without a connection; [`Self::dial`] connects it.
    pub fn add(&mut self, level: Level) -> usize {
        self.clients.push(Client {
            stream: None,
            transport: self.transport.for_one_client(),
            level,
            partial: Vec::new(),
            out: Vec::new(),
            listed: false,
            next_id: 0,
        });
        self.clients.len() - 1
    }

    /// Connects an existing client like [`Self::reconnect`], but does not wait for the connection. A failure arrives as
    /// [`Event::Closed`].
    ///
    /// # Errors
    /// The operating system has no free socket, or no route to the address.
    pub fn dial(&mut self, client: usize, to: SocketAddr, connect: &wire::Connect<'_>) -> io::Result<()> {
        self.close(client);
        self.dial_over(client, mio::net::TcpStream::connect(to)?, connect)
    }

    /// Gives a client a connection that is being opened, and sends CONNECT over it.
    pub(crate) fn dial_over(
        &mut self,
        client: usize,
        stream: mio::net::TcpStream,
        connect: &wire::Connect<'_>,
    ) -> io::Result<()> {
        let _ = stream.set_nodelay(true);
        self.begin(client, Connection::Tcp(stream), connect)
    }

    fn begin(&mut self, client: usize, mut stream: Connection, connect: &wire::Connect<'_>) -> io::Result<()> {
        self.poll.registry().register(stream.socket(), Token(client), Interest::READABLE | Interest::WRITABLE)?;
        let state = &mut self.clients[client];
        state.stream = Some(stream);
        wire::connect(&mut state.out, connect);
        self.touched(client);
        Ok(())
    }

    /// Closes the connection of a client without DISCONNECT.
    pub fn close(&mut self, client: usize) {
        let state = &mut self.clients[client];
        if let Some(mut stream) = state.stream.take() {
            let _ = self.poll.registry().deregister(stream.socket());
        }
        state.out.clear();
        state.partial.clear();
    }

    /// Returns whether a client has a connection.
    #[must_use]
    pub fn is_open(&self, client: usize) -> bool {
        self.clients[client].stream.is_some()
    }

    /// Returns whether the connection of a client has resumed an earlier TLS session.
    #[must_use]
    pub fn is_resumed(&self, client: usize) -> bool {
        self.clients[client].stream.as_ref().is_some_and(Connection::is_resumed)
    }

    /// Returns the protocol level of a client.
    #[must_use]
    pub fn level(&self, client: usize) -> Level {
        self.clients[client].level
    }

    /// Returns the number of clients, with or without a connection.
    #[must_use]
    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// Returns whether the group of clients is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns the next packet id of a client. After 65,535 follows 1.
    pub fn packet_id(&mut self, client: usize) -> u16 {
        let next = &mut self.clients[client].next_id;
        *next = if *next == u16::MAX { 1 } else { *next + 1 };
        *next
    }

    /// Returns the buffer for packets of a client. [`Self::flush`] or the next turn sends them.
    pub fn out(&mut self, client: usize) -> &mut Vec<u8> {
        self.touched(client);
        &mut self.clients[client].out
    }

    /// Sends the buffered packets, waits up to `timeout` for events, and passes them to `handle`. Returns whether there
    /// was an event.
    ///
    /// # Errors
    /// The poll fails, or the broker sends packets that are not MQTT.
    pub fn turn(
        &mut self,
        timeout: Duration,
        mut handle: impl FnMut(usize, Event<'_>, &mut Vec<u8>),
    ) -> io::Result<bool> {
        self.flush();
        if let Err(error) = self.poll.poll(&mut self.events, Some(timeout)) {
            return if error.kind() == io::ErrorKind::Interrupted { Ok(false) } else { Err(error) };
        }
        let mut came = false;
        for event in &self.events {
            let index = event.token().0;
            let client = &mut self.clients[index];
            if event.is_writable() && client.may_write() && !client.listed {
                client.listed = true;
                self.unsent.push(index);
            }
            if !event.is_readable() && !event.is_read_closed() && !event.is_error() {
                continue;
            }
            came = true;
            let ends = event.is_read_closed() || event.is_error();
            if !client.read(&mut self.scratch, self.auto_ack, ends, |event, out| handle(index, event, out))? {
                if let Some(mut stream) = client.stream.take() {
                    let _ = self.poll.registry().deregister(stream.socket());
                }
                client.partial.clear();
                client.out.clear();
                handle(index, Event::Closed, &mut client.out);
                client.out.clear();
            } else if client.may_write() && !client.listed {
                client.listed = true;
                self.unsent.push(index);
            }
        }
        Ok(came)
    }

    /// Writes as many buffered bytes as the sockets take.
    pub fn flush(&mut self) {
        for index in std::mem::take(&mut self.unsent) {
            let client = &mut self.clients[index];
            client.listed = false;
            // If the connection is broken, the next read reports that. If it is full, the poll reports new room.
            let _ = client.write();
        }
    }

    /// Handles events until `done` returns true.
    ///
    /// # Errors
    /// [`io::ErrorKind::TimedOut`] with `what` if that takes longer than `limit`, and the errors of [`Self::turn`].
    pub fn turn_until(
        &mut self,
        what: &str,
        limit: Duration,
        mut handle: impl FnMut(usize, Event<'_>, &mut Vec<u8>),
        mut done: impl FnMut() -> bool,
    ) -> io::Result<()> {
        let start = Instant::now();
        while !done() {
            if start.elapsed() > limit {
                return Err(io::Error::new(
                    io::ErrorKind::TimedOut,
                    format!("timed out after {limit:?}; expected: {what}"),
                ));
            }
            self.turn(Duration::from_millis(50), &mut handle)?;
        }
        Ok(())
    }

    fn touched(&mut self, client: usize) {
        if !self.clients[client].listed {
            self.clients[client].listed = true;
            self.unsent.push(client);
        }
    }
}

impl Client {
    fn may_write(&self) -> bool {
        !self.out.is_empty() || self.stream.as_ref().is_some_and(Connection::has_buffers)
    }

    /// Reads until the socket is empty. Returns false if the connection is closed. With `ends`, the stream ends after
    /// the data. The poll reports that only once, so the function reads on until it finds the end.
    fn read(
        &mut self,
        scratch: &mut [u8],
        auto_ack: bool,
        ends: bool,
        mut handle: impl FnMut(Event<'_>, &mut Vec<u8>),
    ) -> io::Result<bool> {
        while let Some(stream) = &mut self.stream {
            // The bytes of an incomplete packet come first in the buffer, so that the packet can be parsed as a whole.
            let start = self.partial.len();
            if scratch.len() < start + 4096 {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "the server sent a packet of more than 1 MiB"));
            }
            scratch[..start].copy_from_slice(&self.partial);
            let count = match stream.read(&mut scratch[start..]) {
                Ok(0) => return Ok(false),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(_) => return Ok(false),
            };
            let (filled, has_more) = (start + count, start + count == scratch.len() || stream.has_buffers());
            let mut rest = &scratch[..filled];
            while let Some((first, body, length)) = wire::split(rest)? {
                let incoming = wire::parse(self.level, first, body)?;
                handle(Event::Packet(incoming), &mut self.out);
                if auto_ack {
                    answer(&incoming, &mut self.out);
                }
                rest = &rest[length..];
            }
            self.partial.clear();
            self.partial.extend_from_slice(rest);
            if !has_more && !ends {
                return Ok(true);
            }
        }
        Ok(true)
    }

    fn write(&mut self) -> io::Result<()> {
        let Some(stream) = &mut self.stream else {
            self.out.clear();
            return Ok(());
        };
        let mut sent = 0;
        let result = loop {
            if sent == self.out.len() {
                break stream.flush();
            }
            match stream.write(&self.out[sent..]) {
                Ok(count) => sent += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => break Err(error),
            }
        };
        self.out.drain(..sent);
        if self.out.is_empty() && self.out.capacity() > WRITE_ROOM {
            self.out = Vec::new();
        }
        result
    }
}

/// Appends the acknowledgement that MQTT demands for a received packet.
pub fn answer(incoming: &Incoming<'_>, out: &mut Vec<u8>) {
    match incoming {
        Incoming::Publish(publish) if publish.qos == 1 => wire::ack(out, AckKind::PubAck, publish.packet_id),
        Incoming::Publish(publish) if publish.qos == 2 => wire::ack(out, AckKind::PubRec, publish.packet_id),
        Incoming::Ack(AckKind::PubRec, id, code) if *code < 0x80 => wire::ack(out, AckKind::PubRel, *id),
        Incoming::Ack(AckKind::PubRel, id, _) => wire::ack(out, AckKind::PubComp, *id),
        _ => {}
    }
}
