//! TLS between the nodes of a cluster.

use base_files::{CredentialError, Validity, validity};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ParsedCertificate, VerifierBuilderError, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Mutual TLS between nodes. Each certificate must be signed by the cluster's authority and contain the cluster's name,
/// on the connecting and on the accepting side. So neither MQTT clients nor nodes of another cluster under the same
/// authority are accepted.
#[derive(Clone, Debug)]
pub struct Tls {
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) name: ServerName<'static>,
    /// Certificate chain of this node, followed by the cluster's authorities.
    certificates: Arc<[CertificateDer<'static>]>,
    validity: Option<Validity>,
}

/// Reason why TLS settings can't be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file can't be read, or has no PEM block of the wanted kind.
    #[error("{}: {source}", file.display())]
    File {
        /// File with the problem.
        file: PathBuf,
        /// Description of the problem.
        source: CredentialError,
    },
    /// The certificate, the key and the authority don't belong together.
    #[error(transparent)]
    Config(#[from] rustls::Error),
    /// The certificate of the authority can't be used.
    #[error(transparent)]
    Authority(#[from] VerifierBuilderError),
    /// The cluster's name is neither a DNS name nor an IP address.
    #[error("'{0}' is neither a DNS name nor an IP address, so no certificate can contain it")]
    Name(String),
}

impl Tls {
    /// Reads PEM files: the certificate chain of this node, its private key, and the cluster's authorities. Each
    /// certificate of the cluster must have `name` among its subject alternative names. If a certificate restricts its
    /// use, it must allow both server and client authentication.
    ///
    /// # Errors
    /// Fails with the name of the file that can't be used.
    pub fn from_pem_files(cert: &Path, key: &Path, authorities: &Path, name: &str) -> Result<Self, TlsError> {
        let named = |file: &Path| {
            let file = file.to_path_buf();
            move |source| TlsError::File { file, source }
        };
        let certificates = |file: &Path| {
            let found = base_files::certificates(file).map_err(named(file))?;
            Ok::<_, TlsError>(found.into_iter().map(CertificateDer::from).collect())
        };
        let unknown =
            || CredentialError::Missing { wanted: "private key", hint: "it must be PKCS #8, PKCS #1 or SEC 1" };
        let key = base_files::private_key(key)
            .and_then(|der| PrivateKeyDer::try_from(der).map_err(|_| unknown()))
            .map_err(named(key))?;
        Self::new(certificates(cert)?, key, certificates(authorities)?, name)
    }

    /// Builds the TLS settings from certificates and a key that are in memory.
    ///
    /// # Errors
    /// Fails when the certificates, the key or the name can't be used.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        authorities: Vec<CertificateDer<'static>>,
        name: &str,
    ) -> Result<Self, TlsError> {
        let (validity, certificates) = (validity(&chain), chain.iter().chain(&authorities).cloned().collect());
        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots.add(authority)?;
        }
        #[expect(deprecated, reason = "ring lacks post-quantum key exchange, see docs/decisions/dependencies.md")]
        let (roots, provider) = (Arc::new(roots), Arc::new(rustls::crypto::ring::default_provider()));
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider)).build()?;
        let server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.clone(), key.clone_key())?;
        let client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)?;
        let name = ServerName::try_from(name.to_owned()).map_err(|_| TlsError::Name(name.to_owned()))?;
        Ok(Self { server: Arc::new(server), client: Arc::new(client), name, certificates, validity })
    }

    /// Returns whether both settings have the same certificates. The private keys are then the same, too.
    #[must_use]
    pub fn has_certificates_of(&self, other: &Self) -> bool {
        self.certificates == other.certificates
    }

    /// Returns the validity period of this node's certificate or, if it ends earlier, of another certificate in its
    /// chain.
    #[must_use]
    pub fn validity(&self) -> Option<Validity> {
        self.validity
    }

    /// Checks that the certificate of a connecting node contains the cluster's name. rustls has already checked its
    /// signature.
    pub(crate) fn names(&self, shown: Option<&[CertificateDer<'static>]>) -> Result<(), String> {
        let Some(leaf) = shown.and_then(<[_]>::first) else { return Err("the peer presented none".into()) };
        ParsedCertificate::try_from(leaf)
            .and_then(|leaf| verify_server_name(&leaf, &self.name))
            .map_err(|error| error.to_string())
    }
}
