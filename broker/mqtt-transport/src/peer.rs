//! Description of the client at the other end of a connection.

use crate::tls::standing::Standing;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// Client at the other end of a connection, as far as it is known before the first MQTT byte.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    /// Address of the client: the one in the PROXY header if there is one, otherwise the one that opened the socket.
    pub addr: SocketAddr,
    /// Local address of the socket.
    pub local: SocketAddr,
    /// Address of the proxy that opened the socket on behalf of `addr`, if there is one.
    pub via_proxy: Option<SocketAddr>,
    /// `true` if the client is a program on this machine and no proxy, or if a trusted proxy on this machine reports a
    /// client on the same machine.
    pub is_local: bool,
    /// Results of the TLS handshake; `None` without TLS.
    pub tls: Option<Box<TlsPeer>>,
    /// Protocol layers between the socket and MQTT.
    pub kind: TransportKind,
    /// Name of the listener to which the client has connected.
    pub listener: Arc<str>,
}

/// Results of a TLS handshake with a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsPeer {
    /// TLS version: `TLSv1_2` or `TLSv1_3`.
    pub version: &'static str,
    /// IANA name of the cipher suite, such as `TLS13_AES_128_GCM_SHA256`.
    pub cipher: &'static str,
    /// Verified certificate of the client in DER format, if the client sent one.
    pub client_cert_der: Option<Vec<u8>>,
    /// First common name in the subject of the client certificate, if it is text without control characters.
    pub common_name: Option<String>,
    pub(crate) standing: Option<Arc<Standing>>,
}

impl TlsPeer {
    /// Returns the client's certificate in DER format, followed by the intermediate CAs that it has sent.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.client_cert_der.as_deref().into_iter().chain(self.standing.iter().flat_map(|it| it.intermediates()))
    }

    /// Returns whether the client's certificate has been revoked since the handshake, or its CA is no longer trusted.
    pub fn is_revoked(&self) -> bool {
        self.standing.as_ref().zip(self.client_cert_der.as_ref()).is_some_and(|(it, der)| it.is_revoked(der))
    }
}

/// Protocol layers between the socket and MQTT.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransportKind {
    /// Plain TCP.
    Tcp,
    /// TLS over TCP.
    Tls,
    /// WebSocket over TCP.
    Ws,
    /// WebSocket over TLS.
    Wss,
}

impl TransportKind {
    /// Returns `tcp`, `tls`, `ws` or `wss`, for logs and metric labels.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
        }
    }
}

impl fmt::Display for TransportKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
