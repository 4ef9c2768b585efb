//! Loads the TLS configuration of a listener from files, and reads the client's identity after a handshake.

pub(crate) mod client_hello;
mod known;
pub(crate) mod records;
mod revocable;
pub(crate) mod standing;
mod tickets;

use crate::TlsPeer;
use ::ring::digest::{self, Digest};
use arc_swap::ArcSwap;
use base_files::{CredentialError, KeepsChanging, Validity, Watch, common_name, validity};
use base_tls::{ClientPolicy, ListExpiry, RevocationLists, TrustedClients};
use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};
use rustls::{ServerConfig, ServerConnection};
use standing::Standing;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

/// Policy for client certificates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientAuth {
    /// The server does not request a certificate.
    #[default]
    None,
    /// The server requests a certificate. The client may send none, but one that it sends must be valid.
    Optional,
    /// The client must send a valid certificate.
    Require,
}

/// Reason for refusing TLS settings. Each message names the file and how to correct it.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A certificate, key or revocation list cannot be read from its file.
    #[error("cannot use {what} {}: {source}", file.display())]
    File {
        /// Name of the setting that contains the path of the file, for example `certFile`.
        what: &'static str,
        /// Path of the certificate, key or revocation list.
        file: PathBuf,
        /// Reason why the file cannot be used.
        source: CredentialError,
    },
    /// The certificate and the private key cannot be used, or do not belong together.
    #[error(
        "cannot use certFile {} with keyFile {}: {source}; check that the first certificate is the server's, that it is X.509 version 3, that the key belongs to it, and that the key is RSA, P-256, P-384 or Ed25519",
        cert_file.display(), key_file.display()
    )]
    Identity {
        /// Path of the certificate chain.
        cert_file: PathBuf,
        /// Path of the private key.
        key_file: PathBuf,
        /// Reason why the certificate and the key cannot be used.
        source: rustls::Error,
    },
    /// The server requests client certificates, but has no authorities to verify them.
    #[error("clientAuth needs trustCertsFile: a PEM file of the authorities that sign client certificates")]
    NoTrust,
    /// The certificate revocation lists cannot be used.
    #[error("cannot use crlFile {}: {reason}", file.display())]
    Crl {
        /// Path of the file with the revocation lists.
        file: PathBuf,
        /// Reason why the revocation lists cannot be used.
        reason: String,
    },
    /// The certificates of the trusted authorities cannot be used.
    #[error("cannot use trustCertsFile {}: {reason}", file.display())]
    Trust {
        /// Path of the file with the certificates of the authorities.
        file: PathBuf,
        /// Reason why these certificates cannot be used.
        reason: String,
    },
    /// A file can't be loaded, because it is written all the time.
    #[error(transparent)]
    Busy(#[from] KeepsChanging),
}

/// PEM files and options for the TLS configuration of a listener.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// Certificate chain, which begins with the server's own certificate.
    pub cert_file: PathBuf,
    /// Private key of the server certificate: PKCS#8, PKCS#1 or SEC1, not encrypted.
    pub key_file: PathBuf,
    /// Certificates of the authorities that sign client certificates.
    pub trust_certs_file: Option<PathBuf>,
    /// Certificate revocation lists. There must be one from each authority between a client certificate and the root,
    /// including the root: a certificate whose authority has no list is refused.
    pub crl_file: Option<PathBuf>,
    /// Policy for client certificates.
    pub client_auth: ClientAuth,
    /// Whether client certificates of X.509 version 1 are accepted.
    pub legacy_certificates: bool,
}

impl TlsFiles {
    /// Iterates over the files, each with its key in the configuration.
    fn named(&self) -> impl Iterator<Item = (&'static str, &PathBuf)> {
        let optional = [("trustCertsFile", &self.trust_certs_file), ("crlFile", &self.crl_file)];
        let optional = optional.into_iter().filter_map(|(what, file)| Some((what, file.as_ref()?)));
        [("certFile", &self.cert_file), ("keyFile", &self.key_file)].into_iter().chain(optional)
    }
}

/// TLS configuration of a listener for TLS 1.2 and 1.3, which is loaded again when its files change.
///
/// Clients resume TLS sessions with tickets, so that a reconnect needs no signature and the server stores nothing per
/// TLS session. The keys of the tickets are kept in memory and replaced when the files are loaded again. All earlier
/// tickets are then invalid, so a client whose certificate was revoked needs a full handshake, which fails.
#[derive(Debug)]
pub struct Tls {
    files: TlsFiles,
    /// File for [`Tls::save_authorities`].
    known_file: Option<PathBuf>,
    in_force: ArcSwap<InForce>,
    watch: Mutex<Watch>,
    /// Digest of the TLS files when they were last read, even if their content was refused. `None` if unreadable.
    seen: Mutex<Option<Digest>>,
    /// Reason why the current content of the files is not in force.
    refused: Mutex<Option<String>>,
}

/// Content of the TLS files that new connections use.
#[derive(Debug)]
struct InForce {
    config: Arc<ServerConfig>,
    validity: Option<Validity>,
    /// Whether the node sends intermediate CAs.
    has_chain: bool,
    clients: Option<Arc<TrustedClients>>,
    /// Number of times that the files were loaded again.
    generation: u64,
}

impl Tls {
    /// Loads the TLS configuration from its files.
    pub fn load(files: TlsFiles) -> Result<Arc<Self>, TlsError> {
        Self::load_remembering(files, None)
    }

    /// Like [`Self::load`]. The CAs in `known_file` count as removed unless they are still trusted.
    pub fn load_remembering(files: TlsFiles, known_file: Option<PathBuf>) -> Result<Arc<Self>, TlsError> {
        let watch = Mutex::new(Watch::new(files.named().map(|(_, file)| file.as_path())));
        let seen = Mutex::new(Some(content(&files)?));
        let known = known_file.as_deref().map(known::read).unwrap_or_default();
        let in_force = ArcSwap::from_pointee(build(&files, None, known)?);
        Ok(Arc::new(Self { files, known_file, in_force, watch, seen, refused: Mutex::default() }))
    }

    /// Stores the CAs that the listener trusts or has trusted, for [`Self::load_remembering`]. Blocks on file I/O.
    pub fn save_authorities(&self) -> std::io::Result<()> {
        // The file must have only one writer at a time.
        let _writing = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        match (&self.known_file, &self.in_force.load_full().clients) {
            (Some(file), Some(clients)) => known::write(file, clients.known_authorities()),
            _ => Ok(()),
        }
    }

    /// Loads the TLS configuration again if the content of a file has changed, and returns whether that was the case.
    /// Without `force`, waits for a later call while a file may still be written, see [`Watch`]. Open connections stay
    /// open; [`TlsPeer::is_revoked`] tells which of them to close. Blocks on file I/O.
    ///
    /// If the new content is invalid, the previous configuration remains in use. The error is returned only once for
    /// the same content.
    pub fn reload(&self, force: bool) -> Result<bool, TlsError> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        let read =
            self.watch.lock().unwrap_or_else(PoisonError::into_inner).read(force, |_| match content(&self.files) {
                Ok(digest) if seen.is_some_and(|seen| seen.as_ref() == digest.as_ref()) => None,
                Ok(digest) => Some((Some(digest), build(&self.files, Some(&self.in_force.load_full()), Vec::new()))),
                Err(error) => Some((None, Err(error))),
            });
        let read = read.map_or_else(|busy| Some((None, Err(busy.into()))), Option::flatten);
        let Some((digest, built)) = read else { return Ok(false) };
        *seen = digest;
        *self.refused.lock().unwrap_or_else(PoisonError::into_inner) = built.as_ref().err().map(ToString::to_string);
        self.in_force.store(Arc::new(built?));
        Ok(true)
    }

    /// Returns the error of the last reload, until the files are corrected.
    pub fn reload_error(&self) -> Option<String> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the current configuration for new connections.
    fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.in_force.load().config)
    }

    /// Returns the validity period of the server certificate in use or, if it ends earlier, of another certificate in
    /// its chain.
    pub fn validity(&self) -> Option<Validity> {
        self.in_force.load().validity
    }

    /// Returns the path of the server certificate.
    pub fn cert_file(&self) -> &Path {
        &self.files.cert_file
    }

    /// Returns the path of the revocation lists, and the list in force that expires first.
    pub fn first_list_expiry(&self) -> Option<(&Path, ListExpiry)> {
        let expiry = self.in_force.load().clients.as_ref()?.first_list_expiry()?.clone();
        Some((self.files.crl_file.as_deref()?, expiry))
    }

    /// Returns the names of the trusted intermediate CAs whose issuer has no revocation list.
    pub fn unchecked_authorities(&self) -> Vec<String> {
        self.in_force.load().clients.iter().flat_map(|clients| clients.unchecked_authorities()).cloned().collect()
    }

    /// Returns whether the listener asks for client certificates, but can accept none.
    pub fn refuses_all_certificates(&self) -> bool {
        self.in_force.load().clients.as_ref().is_some_and(|clients| clients.refuses_all(UnixTime::now()))
    }

    /// Returns the number of times that the files were loaded again.
    pub(crate) fn generation(&self) -> u64 {
        self.in_force.load().generation
    }

    /// Returns the current configuration for a client that begins with these bytes. A client with little memory asks
    /// there for small TLS records (RFC 6066 §4), and gets them. The answer to the client doesn't say so, because
    /// rustls can't send this extension.
    pub(crate) fn config_for(&self, begin: &[u8]) -> Arc<ServerConfig> {
        let mut config = self.config();
        if let Some(size) = client_hello::max_fragment_length(begin) {
            // rustls counts the 5 bytes of the record header, too.
            Arc::make_mut(&mut config).max_fragment_size = Some(size + 5);
        }
        config
    }
}

/// Returns a digest of the content of all TLS files, to detect changes.
fn content(files: &TlsFiles) -> Result<Digest, TlsError> {
    let mut context = digest::Context::new(&digest::SHA256);
    for (what, file) in files.named() {
        let unreadable = |error: std::io::Error| in_file(what, file)(CredentialError::File(error.into()));
        let content = std::fs::read(file).map_err(unreadable)?;
        context.update(&content.len().to_be_bytes());
        context.update(&content);
    }
    Ok(context.finish())
}

fn build(
    files: &TlsFiles,
    previous: Option<&InForce>,
    known: Vec<CertificateDer<'static>>,
) -> Result<InForce, TlsError> {
    let TlsFiles { cert_file, key_file, trust_certs_file, crl_file, client_auth, legacy_certificates } = files;
    let mut chain = certificates("certFile", cert_file)?;
    if let ([own], Some(file)) = (&chain[..], trust_certs_file) {
        match certificates("trustCertsFile", file) {
            Ok(known) => chain.extend(base_tls::intermediates_of(own, &known)),
            Err(error) if previous.is_some_and(|previous| previous.has_chain) => return Err(error),
            // Without client certificates, the listener may not need this file. With them, it is checked below.
            Err(_) => {}
        }
    }
    let has_chain = chain.len() > 1;
    let validity = validity(&chain);
    let key = private_key(key_file)?;
    let identity = |source| TlsError::Identity { cert_file: cert_file.clone(), key_file: key_file.clone(), source };

    let builder = ServerConfig::builder_with_provider(base_tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])
        .map_err(identity)?;
    let clients = match (client_auth, trust_certs_file) {
        (ClientAuth::None, _) => None,
        (_, None) => return Err(TlsError::NoTrust),
        (_, Some(file)) => {
            let authorities = certificates("trustCertsFile", file)?;
            let lists = crl_file.as_deref().map(revocation_lists).transpose()?.unwrap_or_default();
            let policy = ClientPolicy {
                is_optional: *client_auth == ClientAuth::Optional,
                accepts_version_1: *legacy_certificates,
            };
            let mut clients = TrustedClients::new(authorities, lists, policy)
                .map_err(|error| TlsError::Trust { file: file.clone(), reason: error.to_string() })?;
            clients.remember(known);
            if let Some(previous) = previous.and_then(|previous| previous.clients.as_ref()) {
                clients.replace(previous);
            }
            Some(Arc::new(clients))
        }
    };
    let builder = match &clients {
        Some(clients) => builder.with_client_cert_verifier(Arc::clone(clients) as _),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_single_cert(chain, key).map_err(identity)?;
    let trusted = clients.iter().flat_map(|clients| clients.known_authorities());
    config.ticketer = Arc::new(tickets::Tickets::new(ring::Ticketer::new().map_err(identity)?, trusted));
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 1;
    let generation = previous.map_or(0, |previous| previous.generation + 1);
    Ok(InForce { config: Arc::new(config), validity, has_chain, clients, generation })
}

/// Returns a function that adds the setting and the path of the file to an error.
fn in_file(what: &'static str, file: &Path) -> impl Fn(CredentialError) -> TlsError {
    let file = file.to_owned();
    move |source| TlsError::File { what, file: file.clone(), source }
}

fn certificates(what: &'static str, file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let found = base_files::certificates(file).map_err(in_file(what, file))?;
    Ok(found.into_iter().map(CertificateDer::from).collect())
}

fn revocation_lists(file: &Path) -> Result<RevocationLists, TlsError> {
    let found = base_files::revocation_lists(file).map_err(in_file("crlFile", file))?;
    RevocationLists::parse(found.into_iter().map(CertificateRevocationListDer::from).collect())
        .map_err(|error| TlsError::Crl { file: file.to_owned(), reason: error.to_string() })
}

fn private_key(file: &Path) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = base_files::private_key(file).map_err(in_file("keyFile", file))?;
    PrivateKeyDer::try_from(key).map_err(|_| {
        let problem = "the key has an unknown format: it must be PKCS #8, PKCS #1 or SEC 1";
        in_file("keyFile", file)(CredentialError::Form { line: 1, problem })
    })
}

/// Returns the TLS version, the cipher and the client certificate of a finished handshake. `generation` is that of the
/// TLS files before the handshake began.
pub(crate) fn peer_of(connection: &ServerConnection, tls: &Arc<Tls>, generation: u64) -> TlsPeer {
    let chain = connection.peer_certificates().and_then(<[_]>::split_first);
    let certificate = chain.map(|(certificate, _)| certificate);
    TlsPeer {
        version: connection.protocol_version().and_then(|version| version.as_str()).unwrap_or("unknown"),
        cipher: connection.negotiated_cipher_suite().and_then(|suite| suite.suite().as_str()).unwrap_or("unknown"),
        client_cert_der: certificate.map(|certificate| certificate.to_vec()),
        common_name: certificate.and_then(|certificate| common_name(certificate)),
        standing: chain.map(|(_, intermediates)| Arc::new(Standing::new(tls, intermediates, generation))),
    }
}
