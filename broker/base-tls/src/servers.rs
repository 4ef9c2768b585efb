//! Decides which TLS servers Hermod trusts when it is the client.

use crate::legacy::{Version1, check_validity, parse};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WantsClientCert, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use std::sync::Arc;

/// Servers whose certificate one of some trusted certificates has signed, and servers that present one of these. rustls
/// alone refuses such a server if its certificate is marked as an authority, as `openssl req -x509` marks it.
#[derive(Debug)]
pub struct TrustedServers {
    trusted: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    accepts_legacy: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl TrustedServers {
    /// Trusts these certificates.
    #[must_use]
    pub fn new(trusted: Vec<CertificateDer<'static>>) -> Self {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let algorithms = crate::provider().signature_verification_algorithms;
        Self { trusted, roots, accepts_legacy: false, algorithms }
    }

    /// Trusts the authorities that the system trusts, or those in the environment variables `SSL_CERT_FILE` and
    /// `SSL_CERT_DIR`. Reads their files.
    #[must_use]
    pub fn of_system() -> Self {
        Self::new(rustls_native_certs::load_native_certs().certs)
    }

    /// Decides whether certificates of X.509 version 1 are accepted, and those that have the name of their host only as
    /// the common name of their subject.
    #[must_use]
    pub fn accepting_legacy(self, accepts_legacy: bool) -> Self {
        Self { accepts_legacy, ..self }
    }

    /// Begins the configuration of a client for TLS 1.2 and 1.3.
    ///
    /// # Errors
    /// Fails if rustls was built without these versions.
    pub fn config(self) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, Error> {
        let config = ClientConfig::builder_with_provider(crate::provider());
        Ok(config.with_safe_default_protocol_versions()?.dangerous().with_custom_certificate_verifier(Arc::new(self)))
    }

    fn version_1<'a>(&self, certificate: &'a [u8]) -> Option<Version1<'a>> {
        self.accepts_legacy.then(|| Version1::parse(certificate)).flatten()
    }

    fn verify_issuer(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.trusted.contains(certificate) {
            return Ok(check_validity(&parse(certificate).ok_or(CertificateError::BadEncoding)?, now)?);
        }
        if let Some(old) = self.version_1(certificate) {
            old.check(now)?;
            let is_signed = self.trusted.iter().filter_map(|der| parse(der)).any(|it| old.is_signed_by(&it));
            return if is_signed { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) };
        }
        let certificate = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&certificate, &self.roots, intermediates, now, self.algorithms.all)
    }

    fn verify_name(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
    ) -> Result<(), Error> {
        let old = parse(certificate).filter(|it| self.accepts_legacy && it.subject_alternative_name() == Ok(None));
        let Some(old) = old else { return verify_server_name(&ParsedCertificate::try_from(certificate)?, name) };
        // rustls checks the name constraints of an authority only for alternative names.
        let has_constraints = |der: &CertificateDer<'_>| parse(der).is_some_and(|it| it.name_constraints() != Ok(None));
        let is_constrained = intermediates.iter().chain(&self.trusted).any(has_constraints);
        let common_name = old.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        if !is_constrained && common_name.is_some_and(|it| it.eq_ignore_ascii_case(&name.to_str())) {
            Ok(())
        } else {
            Err(CertificateError::NotValidForName.into())
        }
    }
}

impl ServerCertVerifier for TrustedServers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_issuer(certificate, intermediates, now)?;
        self.verify_name(certificate, intermediates, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.version_1(certificate) {
            Some(old) => old.verify_tls12(message, signed, &self.algorithms),
            None => crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.version_1(certificate) {
            Some(old) => old.verify_tls13(message, signed, &self.algorithms),
            None => crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
