//! Byte streams that carry MQTT: TCP, TLS, WebSocket and WebSocket over TLS, with or without a proxy in front.
//! [`listen`] binds a listener, and a [`Setup`] describes its protocols. [`accept`] handles everything on a new socket
//! that precedes the first MQTT byte. It returns a [`Transport`] and the [`Peer`] at the other end. This crate does not
//! interpret MQTT packets.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod accept;
#[cfg(fuzzing)]
pub mod fuzzing;
mod listen;
mod network;
mod peer;
mod proxy;
mod setup;
mod tls;
mod transport;
mod ws;

pub use accept::{AcceptError, accept};
pub use base_tls::ListExpiry;
pub use listen::{ListenOptions, listen};
pub use network::parse_network;
pub use peer::{Peer, TlsPeer, TransportKind};
pub use proxy::ProxyHeaderError;
pub use setup::{HandshakeLimit, Kind, ProxyPolicy, Setup};
pub use tls::standing::StoredChain;
pub use tls::{ClientAuth, Tls, TlsError, TlsFiles};
pub use transport::Transport;
pub use ws::{FrameError, Origin, OriginError, UpgradeError, WsOptions, WsStream};
