//! TLS handshake with a broker.

use crate::ClientError;
use base_tls::TrustedServers;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::crypto::ring;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

/// Certificates of a connection with TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    /// PEM file with the authorities that sign the certificate of the broker, or with that certificate itself. Without
    /// the file, the authorities of the system count.
    pub trusted: Option<PathBuf>,
    /// PEM files with the certificate of the client and with its key.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Whether the certificate of the broker may have X.509 version 1, or the name of the host only in its subject.
    pub accepts_legacy: bool,
    /// Protocol name that the client offers by ALPN (RFC 7301).
    pub alpn: Option<String>,
}

impl Tls {
    /// Reads the certificates and the key.
    ///
    /// # Errors
    /// Fails if one of them can't be used.
    pub fn check(&self) -> Result<(), ClientError> {
        self.config(|reason| ClientError::Unusable { path: self.trusted.clone().unwrap_or_default(), reason }).map(drop)
    }

    /// `untrusted` creates the error for CAs that can't be used.
    fn config(&self, untrusted: impl Fn(String) -> ClientError) -> Result<ClientConfig, ClientError> {
        let known = self.trusted.as_deref().map(certificates).transpose()?;
        let trusted = known.clone().map_or_else(TrustedServers::of_system, TrustedServers::new);
        let builder =
            trusted.accepting_legacy(self.accepts_legacy).config().map_err(|error| untrusted(error.to_string()))?;
        let mut config = match &self.identity {
            Some((cert, key)) => {
                let identity = identity(cert, key, &known.unwrap_or_default())?;
                builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = self.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(config)
    }
}

/// Performs the handshake. The certificate of the broker must be valid for `host`.
pub(crate) async fn handshake(
    stream: TcpStream,
    host: &str,
    port: u16,
    tls: &Tls,
) -> Result<TlsStream<TcpStream>, ClientError> {
    let address = format!("{host}:{port}");
    let failed = |reason: String| ClientError::Tls { address: address.clone(), reason };
    let config = tls.config(failed)?;
    let name = ServerName::try_from(host.to_owned()).map_err(|error| failed(error.to_string()))?;
    TlsConnector::from(Arc::new(config)).connect(name, stream).await.map_err(|error| {
        const LEGACY: &str = "which only a bridge with `legacyCertificates: true` accepts";
        failed(match error.to_string() {
            _ if base_tls::is_about_version_1(&error) => format!("the certificate has X.509 version 1, {LEGACY}"),
            why if why.contains("not valid for any names") => {
                format!("the certificate has no subjectAltName, {LEGACY}")
            }
            why => why,
        })
    })
}

/// Reads the client's certificate and key. Adds the intermediate CAs in `known` to a certificate without a chain.
fn identity(cert: &Path, key: &Path, known: &[CertificateDer<'_>]) -> Result<CertifiedKey, ClientError> {
    let private = base_files::private_key(key).map_err(|error| unusable(key, &error))?;
    let private = PrivateKeyDer::try_from(private).map_err(|error| unusable(key, &error))?;
    let private = ring::sign::any_supported_type(&private).map_err(|error| unusable(key, &error))?;
    let mut chain = certificates(cert)?;
    if let [own] = &chain[..] {
        chain.extend(base_tls::intermediates_of(own, known));
    }
    let identity = CertifiedKey::new(chain, private);
    match identity.keys_match().map_err(std::io::Error::other) {
        // rustls can't parse such a certificate, but the broker decides whether it is valid.
        Err(error) if !base_tls::is_about_version_1(&error) => Err(unusable(cert, &error)),
        _ => Ok(identity),
    }
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    let found = base_files::certificates(path).map_err(|error| unusable(path, &error))?;
    Ok(found.into_iter().map(CertificateDer::from).collect())
}

fn unusable(path: &Path, error: &dyn std::fmt::Display) -> ClientError {
    ClientError::Unusable { path: path.to_owned(), reason: error.to_string() }
}
