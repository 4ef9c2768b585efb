//! Checks certificates of X.509 version 1, which rustls refuses to parse. They have no extensions, so they can't be
//! limited to a purpose, and can't be authorities.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError};
use webpki::RawPublicKeyEntity;
use x509_parser::oid_registry::{OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Returns whether a handshake has failed because the certificate of the peer has X.509 version 1.
#[must_use]
pub fn is_about_version_1(error: &std::io::Error) -> bool {
    let Some(Error::InvalidCertificate(CertificateError::Other(OtherError(cause)))) =
        error.get_ref().and_then(|error| error.downcast_ref())
    else {
        return false;
    };
    matches!(cause.downcast_ref(), Some(webpki::Error::UnsupportedCertVersion))
}

/// Parses a certificate. Returns `None` if it is damaged.
pub(crate) fn parse(der: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(der).ok().filter(|(rest, _)| rest.is_empty()).map(|(_, certificate)| certificate)
}

pub(crate) fn check_validity(certificate: &X509Certificate<'_>, now: UnixTime) -> Result<(), CertificateError> {
    let (validity, now) = (certificate.validity(), i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    if now < validity.not_before.timestamp() {
        Err(CertificateError::NotValidYet)
    } else if now > validity.not_after.timestamp() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

/// Certificate of version 1.
pub(crate) struct Version1<'a>(X509Certificate<'a>);

impl<'a> Version1<'a> {
    /// Parses a certificate. Returns `None` if it has another version, or is damaged.
    pub(crate) fn parse(der: &'a [u8]) -> Option<Self> {
        parse(der).filter(|it| it.version() == X509Version::V1 && it.extensions().is_empty()).map(Self)
    }

    pub(crate) fn certificate(&self) -> &X509Certificate<'a> {
        &self.0
    }

    /// Checks that the certificate is valid now, and that its signature algorithm is acceptable.
    pub(crate) fn check(&self, now: UnixTime) -> Result<(), CertificateError> {
        check_validity(&self.0, now)?;
        if [OID_PKCS1_SHA1WITHRSA, OID_SHA1_WITH_RSA].contains(&self.0.signature_algorithm.algorithm) {
            return Err(CertificateError::BadSignature);
        }
        Ok(())
    }

    /// Returns whether a CA has signed the certificate directly.
    pub(crate) fn is_signed_by(&self, authority: &X509Certificate<'_>) -> bool {
        authority.subject().as_raw() == self.0.issuer().as_raw()
            && self.0.verify_signature(Some(authority.public_key())).is_ok()
    }

    /// Checks the signature by which the peer proves that it has the key, in TLS 1.2.
    pub(crate) fn verify_tls12(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, Error> {
        let key = self.key();
        let key = RawPublicKeyEntity::try_from(&key).map_err(|_| CertificateError::BadEncoding)?;
        let schemes = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
        if algorithms.any(|algorithm| key.verify_signature(*algorithm, message, signed.signature()).is_ok()) {
            Ok(HandshakeSignatureValid::assertion())
        } else {
            Err(CertificateError::BadSignature.into())
        }
    }

    /// Checks the signature by which the peer proves that it has the key, in TLS 1.3.
    pub(crate) fn verify_tls13(
        &self,
        message: &[u8],
        signed: &DigitallySignedStruct,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature_with_raw_key(message, &self.key(), signed, algorithms)
    }

    fn key(&self) -> SubjectPublicKeyInfoDer<'_> {
        self.0.public_key().raw.into()
    }
}
