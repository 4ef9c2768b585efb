//! Applies revocation lists to the trusted certificates themselves. rustls treats each of them as a root, so it never
//! checks an intermediate CA that is in the trust file.

use crate::legacy::check_validity;
use crate::names::canonical;
use crate::revocation::{RevocationLists, Role};
use crate::signatures::Signature;
use rustls::CertificateError;
use rustls::pki_types::UnixTime;
use std::collections::HashMap;
use x509_parser::prelude::{ParsedExtension, X509Certificate};

/// The trusted certificates of a listener, indexed by subject.
pub(crate) struct Hierarchy<'a> {
    certificates: &'a [X509Certificate<'a>],
    by_subject: HashMap<String, Vec<usize>>,
}

impl<'a> Hierarchy<'a> {
    pub(crate) fn new(certificates: &'a [X509Certificate<'a>]) -> Self {
        let mut by_subject = HashMap::<_, Vec<_>>::new();
        for (index, certificate) in certificates.iter().enumerate() {
            by_subject.entry(canonical(certificate.subject())).or_default().push(index);
        }
        Self { certificates, by_subject }
    }

    /// Returns for each certificate whether it is revoked, or descends only from revoked and expired ones.
    pub(crate) fn revoked(&self, lists: &RevocationLists, now: UnixTime) -> Vec<bool> {
        let mut revoked: Vec<_> = self.certificates.iter().map(|it| self.is_listed(it, lists)).collect();
        loop {
            let is_orphan = |(index, certificate): &(usize, &X509Certificate<'_>)| {
                // Comparing names first saves most signature checks.
                if revoked[*index] || !self.named_issuers(certificate).any(|issuer| revoked[issuer]) {
                    return false;
                }
                let (gone, others): (Vec<_>, Vec<_>) = self.issuers(certificate).partition(|issuer| revoked[*issuer]);
                !gone.is_empty()
                    && others
                        .iter()
                        .all(|it| check_validity(&self.certificates[*it], now) == Err(CertificateError::Expired))
            };
            match self.certificates.iter().enumerate().find(is_orphan) {
                Some((index, _)) => revoked[index] = true,
                None => return revoked,
            }
        }
    }

    /// Returns the names of the intermediate CAs whose trusted issuer has no list that covers them.
    pub(crate) fn unchecked(&self, lists: &RevocationLists) -> Vec<String> {
        let lacks_list = |certificate: &&X509Certificate<'_>| {
            let mut results = self.issuers(certificate).map(|issuer| self.check(certificate, issuer, lists));
            results.any(|result| result == Err(CertificateError::UnknownRevocationStatus))
        };
        let intermediates = self.certificates.iter().filter(|it| !lists.is_empty() && it.subject() != it.issuer());
        intermediates.filter(lacks_list).map(|it| it.subject().to_string()).collect()
    }

    fn is_listed(&self, certificate: &X509Certificate<'_>, lists: &RevocationLists) -> bool {
        if !lists.mention(certificate) {
            return false;
        }
        // If the issuer is not in the trust file, its list can't be verified. The operator supplied it, so it counts.
        let mut issuers = self.issuers(certificate).peekable();
        issuers.peek().is_none()
            || issuers.any(|issuer| self.check(certificate, issuer, lists) == Err(CertificateError::Revoked))
    }

    fn check(&self, of: &X509Certificate<'_>, issuer: usize, lists: &RevocationLists) -> Result<(), CertificateError> {
        lists.check(of, Role::Authority, self.certificates[issuer].public_key())
    }

    fn named_issuers(&self, certificate: &X509Certificate<'_>) -> impl Iterator<Item = usize> {
        self.by_subject.get(&canonical(certificate.issuer())).into_iter().flatten().copied()
    }

    /// Iterates over the indexes of the certificates that have signed this one.
    pub(crate) fn issuers(&self, certificate: &X509Certificate<'_>) -> impl Iterator<Item = usize> {
        self.named_issuers(certificate).filter(|issuer| has_signed(&self.certificates[*issuer], certificate))
    }
}

/// Returns whether a CA with the right name has signed a certificate. If the signature can't be verified, the key
/// identifiers decide, or else the name alone.
pub(crate) fn has_signed(issuer: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let key = issuer.public_key();
    match Signature::of(&certificate.verify_signature(Some(key)), &certificate.signature_algorithm, key) {
        Signature::Valid => true,
        Signature::Invalid => false,
        Signature::Unverifiable => {
            let own = issuer.extensions().iter().find_map(|it| match it.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0),
                _ => None,
            });
            let named = certificate.extensions().iter().find_map(|it| match it.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(key) => Some(key.key_identifier.as_ref()?.0),
                _ => None,
            });
            own.zip(named).is_none_or(|(own, named)| own == named)
        }
    }
}
