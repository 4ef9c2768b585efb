//! TLS handshake of `hermod pub`, `hermod sub` and `hermod bridge`.

use crate::cli::client::ClientError;
use crate::cli::connection::ConnectionArgs;
use base_tls::TrustedServers;
use std::path::Path;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};

/// Performs the handshake. The certificate of the broker must be valid for the host in `-h`, and signed by an authority
/// in `cafile`, or be in that file itself. Without the file, the authorities of the system count.
pub(super) async fn handshake(stream: TcpStream, args: &ConnectionArgs) -> Result<TlsStream<TcpStream>, ClientError> {
    let address = format!("{}:{}", args.host, args.port);
    let failed = |reason: String| ClientError::Tls { address: address.clone(), reason };
    let trusted = args.cafile.as_deref().map(certificates).transpose()?;
    let trusted = trusted.map_or_else(TrustedServers::of_system, TrustedServers::new);
    let builder =
        trusted.accepting_legacy(args.legacy_certificates).config().map_err(|error| failed(error.to_string()))?;
    let config = match (&args.cert, &args.key) {
        (Some(cert), Some(key)) => {
            let private = base_files::private_key(key).map_err(|error| unusable(key, &error))?;
            let private = PrivateKeyDer::try_from(private).map_err(|error| unusable(key, &error))?;
            builder.with_client_auth_cert(certificates(cert)?, private).map_err(|error| unusable(cert, &error))?
        }
        _ => builder.with_no_client_auth(),
    };
    let name = ServerName::try_from(args.host.clone()).map_err(|error| failed(error.to_string()))?;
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

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, ClientError> {
    let found = base_files::certificates(path).map_err(|error| unusable(path, &error))?;
    Ok(found.into_iter().map(CertificateDer::from).collect())
}

fn unusable(path: &Path, error: &dyn std::fmt::Display) -> ClientError {
    ClientError::Unusable { path: path.to_owned(), reason: error.to_string() }
}
