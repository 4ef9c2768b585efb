//! Connection of a client: TCP, with TLS or WebSocket on top of it if the group of clients uses them.

use crate::tls_client;
use mio::net::TcpStream;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, HandshakeKind, RootCertStore};
use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::sync::Arc;
use tungstenite::protocol::{Role, WebSocketConfig};
use tungstenite::{Bytes, ClientRequestBuilder, Message, WebSocket};

/// Protocol that carries MQTT.
#[derive(Clone, Debug, Default)]
pub enum Transport {
    /// Plain TCP.
    #[default]
    Tcp,
    /// TLS, to a server with a certificate for `localhost`.
    Tls(Arc<ClientConfig>),
    /// WebSocket.
    WebSocket,
}

impl Transport {
    /// Returns TLS for clients that trust this certificate.
    ///
    /// # Errors
    /// The certificate is malformed.
    pub fn tls(trusted: CertificateDer<'static>) -> io::Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add(trusted).map_err(io::Error::other)?;
        Ok(Self::Tls(Arc::new(tls_client(roots)?.with_no_client_auth())))
    }

    /// Returns the transport for one client. Like a device, the client resumes only its own TLS session.
    pub(super) fn for_one_client(&self) -> Self {
        let mut own = self.clone();
        if let Self::Tls(config) = &mut own {
            // With room for a single server (eight sessions), rustls's cache keeps nothing.
            Arc::make_mut(config).resumption = Resumption::in_memory_sessions(16);
        }
        own
    }
}

/// Connection that never blocks.
pub(super) enum Connection {
    Tcp(TcpStream),
    Tls(TcpStream, Box<ClientConnection>),
    /// WebSocket, and the rest of its last message.
    WebSocket(Box<WebSocket<TcpStream>>, Bytes),
}

impl Connection {
    /// Connects, and waits for the answer to a WebSocket upgrade. A TLS handshake proceeds with the reads and writes.
    pub(super) fn open(to: SocketAddr, transport: &Transport) -> io::Result<Self> {
        let stream = std::net::TcpStream::connect(to)?;
        stream.set_nodelay(true)?;
        if let Transport::WebSocket = transport {
            let url = format!("ws://{to}/mqtt").parse().map_err(io::Error::other)?;
            let upgraded = tungstenite::client(ClientRequestBuilder::new(url).with_sub_protocol("mqtt"), &stream);
            upgraded.map_err(|error| io::Error::other(error.to_string()))?;
        }
        stream.set_nonblocking(true)?;
        let socket = TcpStream::from_std(stream);
        Ok(match transport {
            Transport::Tcp => Self::Tcp(socket),
            Transport::Tls(config) => {
                let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
                let mut tls = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
                tls.set_buffer_limit(None);
                Self::Tls(socket, Box::new(tls))
            }
            Transport::WebSocket => {
                let config = WebSocketConfig::default().read_buffer_size(4096);
                Self::WebSocket(Box::new(WebSocket::from_raw_socket(socket, Role::Client, Some(config))), Bytes::new())
            }
        })
    }

    pub(super) fn socket(&mut self) -> &mut TcpStream {
        match self {
            Self::Tcp(socket) | Self::Tls(socket, _) => socket,
            Self::WebSocket(websocket, _) => websocket.get_mut(),
        }
    }

    /// Returns whether TLS or WebSocket keep bytes of their own. Then a short read does not show that the socket is
    /// empty, and there may be something to write without a new packet.
    pub(super) fn has_buffers(&self) -> bool {
        !matches!(self, Self::Tcp(_))
    }

    pub(super) fn is_resumed(&self) -> bool {
        matches!(self, Self::Tls(_, tls) if tls.handshake_kind() == Some(HandshakeKind::Resumed))
    }
}

fn io_error(error: tungstenite::Error) -> io::Error {
    match error {
        tungstenite::Error::Io(error) => error,
        other => io::Error::other(other),
    }
}

impl Read for Connection {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.read(into),
            Self::Tls(socket, tls) => loop {
                match tls.reader().read(into) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => tls.read_tls(socket)?,
                    result => return result,
                };
                tls.process_new_packets().map_err(io::Error::other)?;
            },
            Self::WebSocket(websocket, rest) => {
                while rest.is_empty() {
                    if let Message::Binary(bytes) = websocket.read().map_err(io_error)? {
                        *rest = bytes;
                    }
                }
                let part = rest.split_to(rest.len().min(into.len()));
                (&*part).read(into)
            }
        }
    }
}

impl Write for Connection {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Tcp(socket) => socket.write(bytes),
            Self::Tls(_, tls) => tls.writer().write(bytes),
            Self::WebSocket(websocket, _) => match websocket.write(Message::binary(bytes.to_vec())).map_err(io_error) {
                // The WebSocket has kept the message for the next flush.
                Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(bytes.len()),
                result => result.map(|()| bytes.len()),
            },
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Self::Tcp(_) => {}
            Self::Tls(socket, tls) => {
                while tls.wants_write() {
                    tls.write_tls(socket)?;
                }
            }
            Self::WebSocket(websocket, _) => websocket.flush().map_err(io_error)?,
        }
        Ok(())
    }
}
