//! Checks a client's chain up to its root. rustls stops at the first trusted certificate, so it ignores the limits of
//! an intermediate CA that is in the trust file, and those of the CAs above it.

use crate::authorities::Hierarchy;
use crate::legacy::{check_validity, parse};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime};
use webpki::{EndEntityCert, Error, KeyUsage, VerifiedPath};

/// The trusted certificates of a listener, divided by whether their issuer is trusted too.
#[derive(Debug)]
pub(crate) struct Roots {
    roots: Vec<CertificateDer<'static>>,
    /// The trust anchor of each of the `roots`.
    anchors: RootCertStore,
    subordinates: Vec<CertificateDer<'static>>,
}

impl Roots {
    pub(crate) fn new(trusted: &[CertificateDer<'static>]) -> Result<Self, rustls::Error> {
        let parsed: Vec<_> = trusted.iter().filter_map(|der| parse(der)).collect();
        let hierarchy = Hierarchy::new(&parsed);
        let (subordinates, roots): (Vec<_>, Vec<_>) =
            trusted.iter().cloned().partition(|der| parse(der).is_some_and(|it| hierarchy.is_subordinate(&it)));
        let mut anchors = RootCertStore::empty();
        roots.iter().try_for_each(|der| anchors.add(der.clone()))?;
        Ok(Self { roots, anchors, subordinates })
    }

    /// Checks the dates, purposes, name constraints and path lengths of a chain that leads to a trusted certificate.
    pub(crate) fn check(
        &self,
        certificate: &EndEntityCert<'_>,
        sent: &[CertificateDer<'_>],
        algorithms: &[&dyn SignatureVerificationAlgorithm],
        now: UnixTime,
    ) -> Result<(), Error> {
        if self.subordinates.is_empty() {
            return Ok(());
        }
        let known: Vec<_> = self.subordinates.iter().chain(sent).map(|der| CertificateDer::from(&**der)).collect();
        let has_valid_root = |path: &VerifiedPath<'_>| {
            let root = self.anchors.roots.iter().zip(&self.roots).find(|(it, _)| std::ptr::eq(*it, path.anchor()));
            let root = root.and_then(|(_, der)| parse(der)).ok_or(Error::BadDer)?;
            check_validity(&root, now).map_err(|_| Error::CertDistrusted)
        };
        let (anchors, usage) = (&self.anchors.roots, KeyUsage::client_auth());
        match certificate.verify_for_usage(algorithms, anchors, &known, now, usage, None, Some(&has_valid_root)) {
            // The operator trusts the intermediate CA, even if webpki can't follow its link to the root. Of several
            // errors, webpki returns a violated limit rather than one of these (`Error::rank`).
            Ok(_)
            | Err(
                Error::UnknownIssuer
                | Error::BadDer
                | Error::EndEntityUsedAsCa
                | Error::UnsupportedCertVersion
                | Error::UnsupportedCriticalExtension
                | Error::UnsupportedSignatureAlgorithmContext(_)
                | Error::UnsupportedSignatureAlgorithmForPublicKeyContext(_),
            ) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
