//! Describes a listener for TLS or WebSocket, so that Hermod and other brokers can be started with it.

use crate::{Transport, free_port, loopback};
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::{fs, io};
use tempfile::TempDir;

/// Listener on a loopback port, in addition to a broker's listener for plain TCP.
#[derive(Debug)]
pub struct Listener {
    pub(crate) port: u16,
    /// Transport of its clients.
    pub transport: Transport,
    files: TempDir,
}

impl Listener {
    /// Returns a listener for TLS, with a new certificate (ECDSA with P-256).
    ///
    /// # Errors
    /// No port is free, or the files can't be written.
    pub fn tls() -> io::Result<Self> {
        let signing_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
        let params = CertificateParams::new(["localhost".to_owned()]).map_err(io::Error::other)?;
        let cert = params.self_signed(&signing_key).map_err(io::Error::other)?;
        let listener = Self::of(Transport::tls(cert.der().clone())?)?;
        fs::write(listener.certificate(), cert.pem())?;
        fs::write(listener.key(), signing_key.serialize_pem())?;
        Ok(listener)
    }

    /// Returns a listener for WebSocket.
    ///
    /// # Errors
    /// As [`Self::tls`].
    pub fn websocket() -> io::Result<Self> {
        Self::of(Transport::WebSocket)
    }

    fn of(transport: Transport) -> io::Result<Self> {
        let files = TempDir::with_prefix("listener-")?;
        // Mosquitto reads the files as a user of its own.
        fs::set_permissions(&files, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
        Ok(Self { port: free_port()?, transport, files })
    }

    /// Returns the address for clients.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        loopback(self.port)
    }

    /// Returns the arguments with which `hermod start` opens the listener.
    #[must_use]
    pub fn hermod(&self) -> Vec<String> {
        let (port, certificate, key) = (self.port, self.certificate(), self.key());
        let settings = match self.transport {
            Transport::Tls(_) => vec![
                "tlsListener.enable=true".to_owned(),
                "tlsListener.host=127.0.0.1".to_owned(),
                format!("tlsListener.port={port}"),
                format!("tlsListener.sslConfig.certFile={}", certificate.display()),
                format!("tlsListener.sslConfig.keyFile={}", key.display()),
            ],
            _ => vec![format!("wsListener.port={port}")],
        };
        settings.iter().map(|setting| format!("-DmqttServiceConfig.server.{setting}")).collect()
    }

    /// Returns the lines for the configuration of Mosquitto.
    #[must_use]
    pub fn mosquitto(&self) -> String {
        let kind = match self.transport {
            Transport::Tls(_) => format!("certfile {}\nkeyfile {}", self.certificate().display(), self.key().display()),
            _ => "protocol websockets".to_owned(),
        };
        format!("listener {} 127.0.0.1\n{kind}\n", self.port)
    }

    /// Returns the lines for the configuration of FlashMQ.
    #[must_use]
    pub fn flashmq(&self) -> String {
        let kind = match self.transport {
            Transport::Tls(_) => {
                format!("fullchain {}\nprivkey {}", self.certificate().display(), self.key().display())
            }
            _ => "protocol websockets".to_owned(),
        };
        format!("listen {{\n{kind}\nport {}\ninet_protocol ip4\ninet4_bind_address 127.0.0.1\n}}\n", self.port)
    }

    fn certificate(&self) -> PathBuf {
        self.files.path().join("cert.pem")
    }

    fn key(&self) -> PathBuf {
        self.files.path().join("key.pem")
    }
}
