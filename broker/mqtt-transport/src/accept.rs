//! Takes an accepted socket through PROXY header, TLS handshake and WebSocket upgrade, up to the first MQTT byte.

use crate::proxy::Client;
use crate::setup::HeaderExpectation;
use crate::{
    HandshakeLimit, Kind, Peer, ProxyHeaderError, Setup, Tls, TlsPeer, Transport, UpgradeError, WsOptions, WsStream,
    proxy, tls, ws,
};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// Time limit for the PROXY header. A trusted proxy sends it at once.
const PROXY_HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// Number of bytes of a ClientHello that are searched for wishes of the client. The ClientHello of a small device is
/// much shorter.
const CLIENT_HELLO_BYTES: usize = 1024;

/// First byte of a TLS connection (RFC 8446 §5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Reason why a connection ended before its first MQTT byte.
#[derive(Debug, thiserror::Error)]
pub enum AcceptError {
    /// The PROXY header, the TLS handshake or the WebSocket upgrade took longer than allowed.
    #[error("the {stage} took longer than {limit:?}")]
    Timeout {
        /// Part of the connection setup that was in progress: `PROXY header`, `TLS handshake` or `WebSocket upgrade`.
        stage: &'static str,
        /// Time limit that was exceeded.
        limit: Duration,
    },
    /// The PROXY header is missing or malformed.
    #[error(transparent)]
    ProxyHeader(#[from] ProxyHeaderError),
    /// The TLS handshake failed. The peer has received a TLS alert.
    #[error("the TLS handshake failed: {0}")]
    TlsHandshake(#[source] io::Error),
    /// The maximum number of TLS handshakes is in progress; see [`HandshakeLimit`](crate::HandshakeLimit).
    #[error("too many TLS handshakes are in progress")]
    TooManyHandshakes,
    /// The WebSocket upgrade was refused. The peer has received an HTTP status.
    #[error("the WebSocket upgrade was refused: {0}")]
    WsUpgrade(#[from] UpgradeError),
    /// The socket failed, or the peer closed it before the first MQTT byte.
    #[error("the connection failed before its first MQTT byte: {0}")]
    Io(#[from] io::Error),
}

impl AcceptError {
    /// Returns whether the server refused a peer that tried to connect. Returns `false` if the peer closed the
    /// connection or sent nothing in time.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Timeout { .. } | Self::Io(_) => false,
            Self::TlsHandshake(error) => {
                !matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
            }
            Self::ProxyHeader(_) | Self::TooManyHandshakes | Self::WsUpgrade(_) => true,
        }
    }

    /// Returns a short name for metric labels and logs, which never changes: `timeout`, `proxy_header`,
    /// `tls_handshake`, `too_many_handshakes`, `ws_upgrade` or `io`.
    pub const fn cause(&self) -> &'static str {
        match self {
            Self::Timeout { .. } => "timeout",
            Self::ProxyHeader(_) => "proxy_header",
            Self::TlsHandshake(_) => "tls_handshake",
            Self::TooManyHandshakes => "too_many_handshakes",
            Self::WsUpgrade(_) => "ws_upgrade",
            Self::Io(_) => "io",
        }
    }
}

/// Completes the PROXY header, TLS handshake and WebSocket upgrade that `setup` requires on a socket that was just
/// accepted from `peer`, by a listener from [`listen`](crate::listen). Returns at once for plain TCP without a PROXY
/// header.
///
/// These steps together may take [`Setup::handshake_timeout`], and the PROXY header at most 5 s of it. If the TLS
/// handshake or the WebSocket upgrade is refused, the peer has already received the reason as a TLS alert or an HTTP
/// status.
pub async fn accept(stream: TcpStream, peer: SocketAddr, setup: &Setup) -> Result<(Transport, Peer), AcceptError> {
    let expect = setup.proxy.expect_from(peer.ip());
    if expect == HeaderExpectation::Refuse {
        return Err(ProxyHeaderError::Stranger.into());
    }
    let local = stream.local_addr()?;
    let (kind, is_local) = (setup.kind.transport(), is_loopback(peer) && base_local::is_no_proxy(peer, local));
    let listener = Arc::clone(&setup.listener);
    let mut peer = Peer { addr: peer, local, via_proxy: None, is_local, tls: None, kind, listener };
    if let (Kind::Tcp, HeaderExpectation::Nothing) = (&setup.kind, expect) {
        return Ok((Transport::Tcp(stream), peer));
    }

    // `stage` names the current step for the timeout error. The future is boxed, because it is large and handshakes are
    // rare.
    let limit = setup.handshake_timeout;
    let mut stage = "PROXY header";
    let handshake = Box::pin(layers(stream, &mut peer, expect, setup, &mut stage));
    let transport = match timeout(limit, handshake).await {
        Ok(done) => done?,
        Err(_) => return Err(AcceptError::Timeout { stage, limit }),
    };
    Ok((transport, peer))
}

async fn layers(
    mut stream: TcpStream,
    peer: &mut Peer,
    expect: HeaderExpectation,
    setup: &Setup,
    stage: &mut &'static str,
) -> Result<Transport, AcceptError> {
    match proxy_header(&mut stream, expect).await? {
        Client::Peer => {}
        Client::Unknown => {
            peer.via_proxy = Some(peer.addr);
            peer.is_local = false;
        }
        Client::At(client) => {
            // A loopback address in the header is an address of the proxy's machine.
            peer.is_local = is_loopback(peer.addr) && is_loopback(client);
            peer.via_proxy = Some(peer.addr);
            peer.addr = client;
        }
    }
    Ok(match &setup.kind {
        Kind::Tcp => Transport::Tcp(stream),
        Kind::Tls(tls) => {
            *stage = "TLS handshake";
            let (stream, client) = tls_handshake(stream, tls, &setup.handshakes).await?;
            peer.tls = Some(Box::new(client));
            Transport::Tls(Box::new(stream))
        }
        Kind::Ws(options) => {
            *stage = "WebSocket upgrade";
            Transport::Ws(Box::new(upgrade(stream, options, peer).await?))
        }
        Kind::Wss(tls, options) => {
            *stage = "TLS handshake";
            let (stream, client) = tls_handshake(stream, tls, &setup.handshakes).await?;
            peer.tls = Some(Box::new(client));
            *stage = "WebSocket upgrade";
            Transport::Wss(Box::new(upgrade(stream, options, peer).await?))
        }
    })
}

/// Reads the PROXY header, if `expect` asks for one, and returns what it says about the client.
async fn proxy_header(stream: &mut TcpStream, expect: HeaderExpectation) -> Result<Client, AcceptError> {
    let limit = PROXY_HEADER_TIMEOUT;
    let header = async {
        match expect {
            HeaderExpectation::Refuse => Err(ProxyHeaderError::Stranger.into()),
            HeaderExpectation::Nothing => Ok(Client::Peer),
            HeaderExpectation::MayBe if !proxy::begins(stream).await? => Ok(Client::Peer),
            HeaderExpectation::MayBe | HeaderExpectation::Header => Ok::<_, AcceptError>(proxy::read(stream).await??),
        }
    };
    timeout(limit, header).await.map_err(|_| AcceptError::Timeout { stage: "PROXY header", limit })?
}

async fn tls_handshake(
    stream: TcpStream,
    tls: &Arc<Tls>,
    limit: &HandshakeLimit,
) -> Result<(TlsStream<TcpStream>, TlsPeer), AcceptError> {
    // A peer that sends nothing does not count towards the limit of handshakes.
    let mut begin = [0; CLIENT_HELLO_BYTES];
    let length = stream.peek(&mut begin).await?;
    let _place = limit.admit().ok_or(AcceptError::TooManyHandshakes)?;
    let begin = begin.get(..length).unwrap_or_default();
    let generation = tls.generation();
    let stream = TlsAcceptor::from(tls.config_for(begin)).accept(stream).await;
    let stream = stream.map_err(|error| {
        let why = if begin.first().is_some_and(|first| *first != TLS_HANDSHAKE) {
            "the client uses no TLS"
        } else if base_tls::is_about_version_1(&error) {
            "the certificate of the client has X.509 version 1, which only `legacyCertificates: true` accepts"
        } else {
            return AcceptError::TlsHandshake(error);
        };
        AcceptError::TlsHandshake(io::Error::new(error.kind(), why))
    })?;
    let peer = tls::peer_of(stream.get_ref().1, tls, generation);
    Ok((stream, peer))
}

async fn upgrade<S: AsyncRead + AsyncWrite + Unpin>(
    stream: S,
    options: &WsOptions,
    peer: &mut Peer,
) -> Result<WsStream<S>, AcceptError> {
    let (stream, is_elsewhere) = ws::upgrade(stream, options).await?.map_err(AcceptError::WsUpgrade)?;
    peer.is_local &= !is_elsewhere;
    Ok(stream)
}

fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}
