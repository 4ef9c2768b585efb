//! Applies the limits of trusted CAs to a client's chain. rustls stops at the first trusted certificate, and keeps only
//! its name, key and name constraints. So it ignores that CA's other limits, and all those of the CAs above it.

use crate::authorities::Hierarchy;
use crate::legacy::{check_validity, parse};
use crate::names::{is_self_issued, meets_constraints};
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{X509Certificate, X509Version};

/// The trusted certificates of a listener, in the order of the trust file.
#[derive(Debug)]
pub(crate) struct Limits(Vec<Authority>);

#[derive(Debug)]
struct Authority {
    der: CertificateDer<'static>,
    is_revoked: bool,
    /// Indexes of the trusted certificates that have issued this one; none for a root.
    issuers: Vec<usize>,
}

/// Times at which the certificates of a chain must be valid. They differ only after the handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ValidAt {
    /// For the certificates that the client has sent.
    pub(crate) sent: UnixTime,
    pub(crate) trusted: UnixTime,
}

impl ValidAt {
    pub(crate) fn all(time: UnixTime) -> Self {
        Self { sent: time, trusted: time }
    }
}

impl Limits {
    /// `revoked` tells which of the `trusted` certificates are revoked.
    pub(crate) fn new(trusted: &[X509Certificate<'_>], revoked: &[bool]) -> Self {
        let hierarchy = Hierarchy::new(trusted);
        let authority = |(index, (certificate, &is_revoked)): (usize, (&X509Certificate<'_>, &bool))| {
            let issuers: Vec<_> = hierarchy.issuers(certificate).collect();
            let issuers = if issuers.contains(&index) { Vec::new() } else { issuers };
            Authority { der: certificate.as_raw().to_vec().into(), is_revoked, issuers }
        };
        Self(trusted.iter().zip(revoked).enumerate().map(authority).collect())
    }

    /// Returns whether the trusted certificate `anchor` allows a chain, and so does one line of its trusted issuers
    /// that are not revoked. `chain` has the client's certificate, followed by the CAs below `anchor`.
    pub(crate) fn allow<'a>(&'a self, anchor: usize, chain: &[X509Certificate<'a>], at: ValidAt) -> bool {
        let Some((client, sent)) = chain.split_first() else { return false };
        // A device whose own certificate is trusted needs no CA.
        let is_trusted = || self.0.iter().any(|it| *it.der == *client.as_raw());
        sent.iter().enumerate().all(|(below, it)| may_sign(it, at.sent) && may_vouch(it, &chain[..=below], at.sent))
            && (self.is_authority(anchor, at.trusted) || is_trusted())
            && self.allow_through(anchor, chain, at.trusted)
    }

    /// Returns whether the limits of any trusted certificate allow clients. One that is no CA may be a device's own,
    /// unless it has issued another.
    pub(crate) fn allow_any(&self, now: UnixTime) -> bool {
        let is_issuer = |index| self.0.iter().any(|it| it.issuers.contains(&index));
        let mut anchors = (0..self.0.len()).filter(|index| self.is_authority(*index, now) || !is_issuer(*index));
        anchors.any(|index| self.allow_through(index, &[], now))
    }

    fn is_authority(&self, index: usize, now: UnixTime) -> bool {
        parse(&self.0[index].der).is_some_and(|it| may_sign(&it, now))
    }

    fn allow_through<'a>(&'a self, index: usize, chain: &[X509Certificate<'a>], now: UnixTime) -> bool {
        let Authority { der, issuers, .. } = &self.0[index];
        let Some(authority) = parse(der).filter(|it| may_vouch(it, chain, now)) else { return false };
        let chain = [chain, &[authority]].concat();
        // CAs that have signed each other form a cycle.
        let is_new = |issuer: &&usize| chain.iter().skip(1).all(|it| *it.as_raw() != *self.0[**issuer].der);
        let mut above = issuers.iter().filter(is_new).peekable();
        let is_valid = |issuer: usize| !self.0[issuer].is_revoked && self.is_authority(issuer, now);
        above.peek().is_none() || above.any(|&issuer| is_valid(issuer) && self.allow_through(issuer, &chain, now))
    }
}

/// Parses a trusted certificate. Returns `None` if it is damaged, or any of its limits is.
pub(crate) fn parse_trusted(der: &[u8]) -> Option<X509Certificate<'_>> {
    parse(der).filter(|it| it.basic_constraints().is_ok() && it.key_usage().is_ok() && it.extended_key_usage().is_ok())
}

/// Returns whether a certificate is a CA now, by the rules of OpenSSL's `X509_check_ca`.
fn may_sign(certificate: &X509Certificate<'_>, now: UnixTime) -> bool {
    let signs = certificate.key_usage().ok().flatten().map(|usage| usage.value.key_cert_sign());
    let is_authority = match certificate.basic_constraints().ok().flatten() {
        Some(constraints) => constraints.value.ca,
        None => signs.is_some() || certificate.version() == X509Version::V1 && is_self_issued(certificate),
    };
    is_authority && signs != Some(false) && check_validity(certificate, now).is_ok()
}

/// Returns whether a CA may now vouch for the client at the start of a chain.
fn may_vouch(authority: &X509Certificate<'_>, chain: &[X509Certificate<'_>], now: UnixTime) -> bool {
    let purposes = authority.extended_key_usage().ok().flatten();
    let longest = authority.basic_constraints().ok().flatten().and_then(|it| it.value.path_len_constraint);
    // The new key of a CA counts for neither limit (RFC 5280 §6.1).
    let between = || chain.iter().skip(1).filter(|it| !is_self_issued(it));
    check_validity(authority, now).is_ok()
        && !authority.extensions().iter().any(|it| it.critical && it.parsed_extension().unsupported())
        && purposes.is_none_or(|it| it.value.client_auth || it.value.any)
        && longest.is_none_or(|longest| between().count() <= longest as usize)
        && chain.iter().take(1).chain(between()).all(|it| meets_constraints(it, authority))
}
