//! Checks client certificates as OpenSSL does, where rustls is stricter or more lenient.

use crate::legacy::{Version1, check_validity, parse};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::sync::Arc;
use x509_parser::prelude::{X509Certificate, X509Version};

/// Verifier that adds checks to the usual one, and can check certificates of version 1 itself.
#[derive(Debug)]
pub struct TrustedClients {
    usual: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    revocation_lists: Vec<CertificateRevocationListDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
    accepts_version_1: bool,
}

impl TrustedClients {
    /// Extends a verifier that has these authorities and revocation lists.
    #[must_use]
    pub fn new(
        usual: Arc<dyn ClientCertVerifier>,
        authorities: Vec<CertificateDer<'static>>,
        revocation_lists: Vec<CertificateRevocationListDer<'static>>,
        accepts_version_1: bool,
    ) -> Self {
        let algorithms = ring::default_provider().signature_verification_algorithms;
        Self { usual, authorities, revocation_lists, algorithms, accepts_version_1 }
    }

    /// Refuses a certificate whose issuer is a trusted certificate that may not sign any: an expired one, or that of a
    /// device. rustls takes each trusted certificate for an authority.
    fn check_issuer(&self, der: &CertificateDer<'_>, now: UnixTime) -> Result<(), CertificateError> {
        let certificate = parse(der).ok_or(CertificateError::BadEncoding)?;
        let issuer = certificate.issuer().as_raw();
        let mentions = |der: &&CertificateDer<'_>| der.windows(issuer.len().max(1)).any(|part| part == issuer);
        let named = self.authorities.iter().filter(mentions).filter_map(|der| parse(der));
        let (fit, unfit): (Vec<_>, Vec<_>) =
            named.filter(|it| it.subject().as_raw() == issuer).partition(|it| may_sign(it, now));
        let has_signed =
            |authority: &X509Certificate<'_>| certificate.verify_signature(Some(authority.public_key())).is_ok();
        // A device whose own certificate is trusted needs no authority.
        let is_fine = unfit.is_empty() || self.authorities.contains(der) || fit.iter().any(has_signed);
        if is_fine { Ok(()) } else { Err(CertificateError::UnknownIssuer) }
    }
}

/// Returns whether a trusted certificate is an authority now, by the rules of OpenSSL's `X509_check_ca`.
fn may_sign(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let signs = certificate.key_usage().ok().flatten().map(|usage| usage.value.key_cert_sign());
    let is_authority = match certificate.basic_constraints().ok().flatten() {
        Some(constraints) => constraints.value.ca,
        None => {
            signs.is_some() || certificate.version() == X509Version::V1 && certificate.subject() == certificate.issuer()
        }
    };
    is_authority && signs != Some(false) && check_validity(certificate, now).is_ok()
}

/// Returns whether the key of a certificate may prove the identity of a client. rustls ignores `keyUsage`.
fn may_log_in(certificate: &X509Certificate<'_>) -> bool {
    let usage = certificate.key_usage().ok().flatten();
    usage.is_none_or(|usage| usage.value.digital_signature() || usage.value.key_agreement())
}

impl ClientCertVerifier for TrustedClients {
    fn client_auth_mandatory(&self) -> bool {
        self.usual.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.usual.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match Version1::parse(certificate).filter(|_| self.accepts_version_1) {
            Some(old) => old.verify(&self.authorities, &self.revocation_lists, now)?,
            None => _ = self.usual.verify_client_cert(certificate, intermediates, now)?,
        }
        [certificate].into_iter().chain(intermediates).try_for_each(|der| self.check_issuer(der, now))?;
        if !parse(certificate).is_some_and(|certificate| may_log_in(&certificate)) {
            return Err(CertificateError::InvalidPurpose.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match Version1::parse(certificate) {
            Some(old) => old.verify_tls12(message, signed, &self.algorithms),
            None => self.usual.verify_tls12_signature(message, certificate, signed),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match Version1::parse(certificate) {
            Some(old) => old.verify_tls13(message, signed, &self.algorithms),
            None => self.usual.verify_tls13_signature(message, certificate, signed),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.usual.supported_verify_schemes()
    }
}
