//! Completes the certificate chain of a listener, as OpenSSL does.

use crate::authorities::Hierarchy;
use crate::legacy::{check_validity, parse};
use crate::names::is_self_issued;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::cmp::Reverse;

/// Returns the intermediate CAs that lead from a certificate towards its root, as far as `known` has valid ones.
#[must_use]
pub fn intermediates_of(
    certificate: &CertificateDer<'_>,
    known: &[CertificateDer<'_>],
) -> Vec<CertificateDer<'static>> {
    let is_usable = |it: &_| !is_self_issued(it) && check_validity(it, UnixTime::now()).is_ok();
    let mut known: Vec<_> = known.iter().filter_map(|der| parse(der)).filter(is_usable).collect();
    // The chain stays in use until a file changes, so the renewed certificate of a CA comes first.
    known.sort_by_key(|it| Reverse(it.validity().not_after));
    let (hierarchy, own, mut chain) = (Hierarchy::new(&known), parse(certificate), Vec::<usize>::new());
    // CAs that have signed each other form a cycle.
    while let Some(last) = chain.last().map(|index| &known[*index]).or(own.as_ref())
        && let Some(issuer) = hierarchy.issuers(last).find(|issuer| !chain.contains(issuer))
    {
        chain.push(issuer);
    }
    chain.into_iter().map(|index| known[index].as_raw().to_vec().into()).collect()
}
