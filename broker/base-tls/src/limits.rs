//! Applies the limits of trusted CAs to a client's chain. rustls stops at the first trusted certificate, and keeps only
//! its name, key and name constraints. So it ignores that CA's other limits, and all those of the CAs above it.

use crate::authorities::Hierarchy;
use crate::legacy::{check_validity, parse};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::X509Certificate;

/// The limits of each trusted certificate of a listener, in the order of the trust file.
#[derive(Debug)]
pub(crate) struct Limits(Vec<Authority>);

#[derive(Debug)]
struct Authority {
    der: CertificateDer<'static>,
    /// Indexes of the other trusted certificates that have issued this one.
    issuers: Vec<usize>,
}

/// The part of a client's chain below a trusted certificate.
pub(crate) struct Chain<'a> {
    /// Number of CAs in it that count toward a path length.
    pub(crate) authorities: usize,
    /// Returns whether it meets the name constraints of the trusted certificate with this index.
    pub(crate) meets_constraints: &'a dyn Fn(usize) -> bool,
    pub(crate) now: UnixTime,
}

impl Limits {
    pub(crate) fn new(trusted: &[CertificateDer<'static>]) -> Self {
        let (indexes, parsed): (Vec<_>, Vec<_>) =
            trusted.iter().enumerate().filter_map(|(index, der)| Some((index, parse(der)?))).unzip();
        let mut all: Vec<_> = trusted.iter().map(|der| Authority { der: der.clone(), issuers: Vec::new() }).collect();
        let hierarchy = Hierarchy::new(&parsed);
        for (&index, certificate) in indexes.iter().zip(&parsed).filter(|(_, it)| !is_self_issued(it)) {
            all[index].issuers = hierarchy.issuers(certificate).map(|issuer| indexes[issuer]).collect();
        }
        Self(all)
    }

    /// Returns whether the trusted certificate `anchor` allows a chain, and so does one line of its trusted issuers.
    pub(crate) fn allow(&self, anchor: usize, chain: &Chain<'_>) -> bool {
        self.allow_through(anchor, &[], chain)
    }

    /// `below` has the trusted certificates between `index` and the chain.
    fn allow_through(&self, index: usize, below: &[usize], chain: &Chain<'_>) -> bool {
        let Authority { der, issuers } = &self.0[index];
        let is_allowed = parse(der).is_none_or(|it| may_vouch(&it, chain.authorities + below.len(), chain.now));
        // CAs that have signed each other form a cycle.
        let below = [below, &[index]].concat();
        let mut above = issuers.iter().filter(|issuer| !below.contains(issuer)).peekable();
        is_allowed
            && (chain.meets_constraints)(index)
            && (above.peek().is_none() || above.any(|issuer| self.allow_through(*issuer, &below, chain)))
    }
}

/// Returns whether a certificate names itself as its issuer, as a root does, or the new key of a CA.
pub(crate) fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject() == certificate.issuer()
}

/// Returns whether a CA may now vouch for clients through this number of other CAs.
fn may_vouch(authority: &X509Certificate<'_>, below: usize, now: UnixTime) -> bool {
    let purposes = authority.extended_key_usage().ok().flatten();
    let longest = authority.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
    check_validity(authority, now).is_ok()
        && purposes.is_none_or(|it| it.value.client_auth || it.value.any)
        && longest.is_none_or(|longest| below <= longest as usize)
}
