//! Checks client certificates as OpenSSL does, where rustls is stricter or more lenient.

use crate::authorities::{Hierarchy, has_signed};
use crate::legacy::{Version1, check_validity, parse};
use crate::limits::{Limits, ValidAt, parse_trusted};
use crate::revocation::{ListExpiry, RevocationLists, Role};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, SignatureScheme,
};
use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;
use webpki::{EndEntityCert, KeyUsage, VerifiedPath};
use x509_parser::prelude::{ASN1Time, ParsedExtension, X509Certificate};

/// Which clients a listener admits, besides those with a valid X.509 version 3 certificate.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientPolicy {
    /// Whether a client may send no certificate.
    pub is_optional: bool,
    /// Whether a certificate may have X.509 version 1.
    pub accepts_version_1: bool,
}

/// A trusted certificate can't be parsed, so its limits are unknown. Has its position in the file, from 1.
#[derive(Debug, thiserror::Error)]
#[error("certificate {0} in the file is damaged; reissue or remove it")]
pub struct DamagedAuthority(usize);

/// Reason for refusing a certificate that a trusted CA has signed.
#[derive(thiserror::Error)]
#[error("an issuer in its chain has expired, is no CA, or its purposes, name constraints or path length exclude it")]
struct BeyondLimits;

/// rustls shows this form in its errors.
impl fmt::Debug for BeyondLimits {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

/// Returns the CAs that a client has sent and that are valid at its handshake. Only these may be passed to
/// [`TrustedClients::still_trusts`] later, or an expired certificate could stand in for its revoked successor.
#[must_use]
pub fn valid_at_handshake(sent: &[CertificateDer<'static>], now: UnixTime) -> Box<[CertificateDer<'static>]> {
    sent.iter().filter(|der| parse(der).is_some_and(|it| check_validity(&it, now).is_ok())).cloned().collect()
}

/// Verifier of client certificates.
#[derive(Debug)]
pub struct TrustedClients {
    authorities: Vec<CertificateDer<'static>>,
    /// The trust anchor of each of the `authorities`.
    anchors: RootCertStore,
    limits: Limits,
    /// Whether each of the `authorities` is revoked.
    revoked: Vec<bool>,
    subjects: Vec<DistinguishedName>,
    /// Subjects of the CAs that are revoked, or that an earlier verifier of this listener trusted and this one doesn't.
    withdrawn: HashSet<Vec<u8>>,
    /// CAs that an earlier verifier of this listener trusted and this one doesn't.
    removed: Vec<CertificateDer<'static>>,
    unchecked: Vec<String>,
    lists: RevocationLists,
    algorithms: WebPkiSupportedAlgorithms,
    policy: ClientPolicy,
}

impl TrustedClients {
    /// Creates a verifier that trusts these CAs, unless the lists revoke them.
    pub fn new(
        authorities: Vec<CertificateDer<'static>>,
        lists: RevocationLists,
        policy: ClientPolicy,
    ) -> Result<Self, DamagedAuthority> {
        let (mut anchors, mut parsed) = (RootCertStore::empty(), Vec::new());
        for (number, der) in (1..).zip(&authorities) {
            parsed.push(parse_trusted(der).ok_or(DamagedAuthority(number))?);
            anchors.add(der.clone()).map_err(|_| DamagedAuthority(number))?;
        }
        // `Limits` checks these constraints, also of the types for which webpki refuses every client.
        anchors.roots.iter_mut().for_each(|anchor| anchor.name_constraints = None);
        let hierarchy = Hierarchy::new(&parsed);
        let (revoked, unchecked) = (hierarchy.revoked(&lists, UnixTime::now()), hierarchy.unchecked(&lists));
        let gone = parsed.iter().zip(&revoked).filter(|(_, is_revoked)| **is_revoked);
        let withdrawn = gone.map(|(certificate, _)| certificate.subject().as_raw().to_vec()).collect();
        let (subjects, algorithms) = (anchors.subjects(), crate::provider().signature_verification_algorithms);
        let (limits, removed) = (Limits::new(&parsed, &revoked), Vec::new());
        Ok(Self {
            authorities,
            anchors,
            limits,
            revoked,
            subjects,
            withdrawn,
            removed,
            unchecked,
            lists,
            algorithms,
            policy,
        })
    }

    /// Records which CAs of the listener's previous verifier are no longer trusted, for [`Self::has_withdrawn`].
    pub fn replace(&mut self, previous: &Self) {
        self.remember(previous.known_authorities().cloned());
        self.withdrawn.extend(previous.withdrawn.iter().cloned());
    }

    /// Like [`Self::replace`], with the [`Self::known_authorities`] of the previous verifier.
    pub fn remember(&mut self, earlier: impl IntoIterator<Item = CertificateDer<'static>>) {
        // An expired certificate with the same name and key is no substitute, so only the same certificate counts.
        let kept: HashSet<_> = self.authorities.iter().collect();
        for der in earlier {
            let mut anchor = RootCertStore::empty();
            if !kept.contains(&der) && anchor.add(der.clone()).is_ok() {
                self.withdrawn.extend(anchor.subjects().iter().map(|subject| subject.as_ref().to_vec()));
                self.removed.push(der);
            }
        }
        // A client need not send the trusted CAs between its certificate and a removed one.
        let trusted: Vec<_> = self.authorities.iter().filter_map(|der| parse(der)).collect();
        while let Some(below) = trusted
            .iter()
            .find(|it| self.withdrawn.contains(it.issuer().as_raw()) && !self.withdrawn.contains(it.subject().as_raw()))
        {
            self.withdrawn.insert(below.subject().as_raw().to_vec());
        }
    }

    /// Iterates over the CAs that the listener trusts or has trusted.
    pub fn known_authorities(&self) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.authorities.iter().chain(&self.removed)
    }

    /// Returns whether a chain that an earlier verifier accepted has since been revoked, or has lost its CA. Verifies
    /// signatures only if a name or serial number suggests so, because a node calls this for every connected client.
    #[must_use]
    pub fn has_withdrawn(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let mut chain = [certificate].into_iter().chain(intermediates).filter_map(|der| parse(der));
        chain.any(|it| self.withdrawn.contains(it.issuer().as_raw()) || self.lists.mention(&it))
            && !self.still_trusts(certificate, intermediates, now)
    }

    /// Returns whether a chain names some of the [`Self::known_authorities`] as issuers, but has the signature of none.
    /// It then comes from another CA with the same name.
    #[must_use]
    pub fn is_of_namesake(&self, chain: &[CertificateDer<'_>]) -> bool {
        let chain: Vec<_> = chain.iter().filter_map(|der| parse(der)).collect();
        let known: Vec<_> = self.known_authorities().filter_map(|der| parse(der)).collect();
        let pairs = known.iter().flat_map(|issuer| chain.iter().map(move |it| (issuer, it)));
        let mut named = pairs.filter(|(issuer, it)| issuer.subject().as_raw() == it.issuer().as_raw()).peekable();
        named.peek().is_some() && !named.any(|(issuer, it)| has_signed(issuer, it))
    }

    /// Returns whether a chain is valid, apart from the expiry of its certificates since the handshake.
    #[must_use]
    pub fn still_trusts(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let Some(own) = parse(certificate).map(|it| it.validity().clone()) else { return false };
        let at_latest = |end: ASN1Time| {
            now.min(UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(end.timestamp()).unwrap_or(0))))
        };
        let ends = intermediates.iter().filter_map(|der| Some(parse(der)?.validity().not_after));
        let first_end = ends.fold(own.not_after, Ord::min);
        // A trusted CA may have expired since too, or may have been renewed after the end of a sent certificate.
        [ValidAt::all(at_latest(own.not_after)), ValidAt { sent: at_latest(first_end), trusted: now }]
            .into_iter()
            .any(|at| self.verify(certificate, intermediates, at).is_ok())
    }

    /// Returns the revocation list in force that expires first.
    #[must_use]
    pub fn first_list_expiry(&self) -> Option<&ListExpiry> {
        self.lists.first_expiry()
    }

    /// Returns the names of the trusted intermediate CAs whose revocation can't be checked, because their issuer has no
    /// list. Their clients are accepted.
    #[must_use]
    pub fn unchecked_authorities(&self) -> &[String] {
        &self.unchecked
    }

    /// Returns whether every client is refused, because each trusted CA has expired or is not meant for clients.
    #[must_use]
    pub fn refuses_all(&self, now: UnixTime) -> bool {
        !self.limits.allow_any(now)
    }

    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        at: ValidAt,
    ) -> Result<(), CertificateError> {
        match Version1::parse(certificate).filter(|_| self.policy.accepts_version_1) {
            Some(old) => self.verify_version_1(&old, at)?,
            None => self.verify_version_3(certificate, intermediates, at).map_err(certificate_error)?,
        }
        parse(certificate).filter(may_log_in).map(drop).ok_or(CertificateError::InvalidPurpose)
    }

    /// Finds a path to a trusted CA that meets the limits of all CAs, and on which no certificate is revoked.
    fn verify_version_3(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        at: ValidAt,
    ) -> Result<(), webpki::Error> {
        let (certificate, usage) = (EndEntityCert::try_from(certificate)?, KeyUsage::client_auth());
        let (algorithms, anchors) = (self.algorithms.all, &self.anchors.roots);
        let check = |path: &VerifiedPath<'_>| {
            // A reissued CA has an equal anchor, so only the address identifies the certificate.
            let index = anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
            let index = index.ok_or(webpki::Error::UnknownIssuer)?;
            let chain = [&**path.end_entity()].into_iter().chain(path.intermediate_certificates());
            let chain: Vec<_> = chain.map(webpki::Cert::der).collect();
            let chain: Vec<_> =
                chain.iter().map(|der| parse(der)).collect::<Option<_>>().ok_or(webpki::Error::BadDer)?;
            self.check_revocation(&chain, index)?;
            self.limits.allow(index, &chain, at).then_some(()).ok_or(webpki::Error::CertDistrusted)
        };
        certificate.verify_for_usage(algorithms, anchors, intermediates, at.sent, usage, None, Some(&check)).map(drop)
    }

    /// Checks the revocation status of every certificate in a chain that leads to the trusted certificate `index`.
    fn check_revocation(&self, chain: &[X509Certificate<'_>], index: usize) -> Result<(), webpki::Error> {
        if self.lists.is_empty() {
            return Ok(());
        }
        if self.revoked[index] {
            return Err(webpki::Error::CertRevoked);
        }
        let anchor = parse(&self.authorities[index]).ok_or(webpki::Error::BadDer)?;
        for (depth, certificate) in chain.iter().enumerate() {
            let issuer = chain.get(depth + 1);
            if issuer.and_then(|it| it.key_usage().ok().flatten()).is_some_and(|usage| !usage.value.crl_sign()) {
                return Err(webpki::Error::IssuerNotCrlSigner);
            }
            let role = if depth == 0 { Role::Client } else { Role::Authority };
            match self.lists.check(certificate, role, issuer.unwrap_or(&anchor).public_key()) {
                Ok(()) => {}
                Err(CertificateError::Revoked) => return Err(webpki::Error::CertRevoked),
                Err(_) => return Err(webpki::Error::UnknownRevocationStatus),
            }
        }
        Ok(())
    }

    /// Checks that a trusted CA has signed the certificate directly and within its limits, and that neither is revoked.
    fn verify_version_1(&self, old: &Version1<'_>, at: ValidAt) -> Result<(), CertificateError> {
        old.check(at.sent)?;
        let is_allowed = |index| self.limits.allow(index, std::slice::from_ref(old.certificate()), at);
        let authorities = self.authorities.iter().enumerate().filter_map(|(index, der)| Some((index, parse(der)?)));
        let mut signers = authorities.filter(|(_, it)| old.is_signed_by(it)).peekable();
        signers.peek().ok_or(CertificateError::UnknownIssuer)?;
        let signers = signers.filter(|(index, _)| self.revoked[*index] || is_allowed(*index));
        match signers.map(|(index, it)| (it, self.revoked[index])).min_by_key(|(_, is_revoked)| *is_revoked) {
            None => Err(certificate_error(webpki::Error::CertDistrusted)),
            Some((_, true)) => Err(CertificateError::Revoked),
            Some(_) if self.lists.is_empty() => Ok(()),
            Some((authority, _)) => self.lists.check(old.certificate(), Role::Client, authority.public_key()),
        }
    }
}

/// Returns whether the key of a certificate may prove the identity of a client. rustls ignores `keyUsage` and
/// `nsCertType`.
fn may_log_in(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().all(|extension| match extension.parsed_extension() {
        ParsedExtension::KeyUsage(usage) => usage.digital_signature() || usage.key_agreement(),
        ParsedExtension::NSCertType(kind) => kind.ssl_client(),
        _ => true,
    })
}

/// Converts an error of webpki, so that rustls sends the matching TLS alert.
fn certificate_error(error: webpki::Error) -> CertificateError {
    use webpki::Error as Cause;
    match error {
        Cause::BadDer | Cause::BadDerTime | Cause::TrailingData(_) => CertificateError::BadEncoding,
        Cause::CertNotValidYet { time, not_before } => CertificateError::NotValidYetContext { time, not_before },
        Cause::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Cause::InvalidCertValidity => CertificateError::Expired,
        Cause::UnknownIssuer => CertificateError::UnknownIssuer,
        Cause::CertDistrusted => CertificateError::Other(OtherError(Arc::new(BeyondLimits))),
        Cause::CertRevoked => CertificateError::Revoked,
        Cause::UnknownRevocationStatus => CertificateError::UnknownRevocationStatus,
        Cause::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Cause::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    }
}

impl ClientCertVerifier for TrustedClients {
    fn client_auth_mandatory(&self) -> bool {
        !self.policy.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.verify(certificate, intermediates, ValidAt::all(now))?;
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
            None => crypto::verify_tls12_signature(message, certificate, signed, &self.algorithms),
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
            None => crypto::verify_tls13_signature(message, certificate, signed, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
