//! Looks up certificates in revocation lists (CRLs).
//!
//! rustls-webpki uses the first list with the issuer's name, even if it is outdated or belongs to another key, and
//! verifies its signature in every handshake. This module uses the newest lists of the issuer's key, and verifies each
//! signature once.

use crate::names::canonical;
use crate::signatures::Signature;
use rustls::CertificateError;
use rustls::pki_types::CertificateRevocationListDer;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use webpki::BorrowedCertRevocationList;
use x509_parser::asn1_rs::{Any, BitString};
use x509_parser::extensions::{DistributionPointName, GeneralName, ParsedExtension};
use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{
    AlgorithmIdentifier, CertificateRevocationList, FromDer, SubjectPublicKeyInfo, X509Certificate,
};

/// Maximum number of keys per CA name for which the result of the signature checks is cached.
const KEYS_MAX: usize = 256;

/// Reason why a revocation list can't be used.
#[derive(Debug, thiserror::Error)]
#[error(
    "the file contains an unusable revocation list ({0:?}); it must be no delta or indirect list, and must have version 2, \
     which `openssl ca` makes if `crlnumber` is set"
)]
pub struct UnusableList(webpki::Error);

/// The time at which a revocation list expires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListExpiry {
    /// Name of the CA that issued the list.
    pub issuer: String,
    /// The list's `nextUpdate`, in seconds since 1970.
    pub at: i64,
}

/// The revocation lists of a listener.
#[derive(Debug, Default)]
pub struct RevocationLists {
    by_issuer: HashMap<String, IssuerLists>,
    first_expiry: Option<ListExpiry>,
}

/// All lists with the same issuer name.
#[derive(Debug, Default)]
struct IssuerLists {
    lists: Vec<Arc<List>>,
    /// The lists in force for each public key that has been looked up.
    by_key: Mutex<HashMap<Vec<u8>, InForce>>,
}

type InForce = Arc<[(Arc<List>, Signature)]>;

#[derive(Debug)]
struct List {
    der: CertificateRevocationListDer<'static>,
    serials: HashSet<Box<[u8]>>,
    scope: Option<Scope>,
    key_id: Option<Vec<u8>>,
    number: Option<BigUint>,
    issued: i64,
    expiry: ListExpiry,
}

/// The certificates that a partitioned list covers (RFC 5280 §5.2.5).
#[derive(Debug, PartialEq, Eq)]
struct Scope {
    names: Vec<String>,
    covers_clients: bool,
    covers_authorities: bool,
}

/// Position of a certificate in its chain.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Role {
    Client,
    Authority,
}

impl RevocationLists {
    /// Parses revocation lists. Without any, revocation is not checked.
    pub fn parse(lists: Vec<CertificateRevocationListDer<'static>>) -> Result<Self, UnusableList> {
        let mut by_issuer = HashMap::<_, IssuerLists>::new();
        for der in lists {
            let (issuer, list) = List::parse(der).map_err(UnusableList)?;
            by_issuer.entry(issuer).or_default().lists.push(Arc::new(list));
        }
        // The keys of intermediate CAs may be unknown until a client connects, so key identifiers stand in for them.
        let current = by_issuer.values().flat_map(|IssuerLists { lists, .. }| {
            lists.iter().filter(|list| !lists.iter().any(|it| it.key_id == list.key_id && it.supersedes(list)))
        });
        let first_expiry = current.map(|list| &list.expiry).min_by_key(|it| (it.at, &it.issuer)).cloned();
        Ok(Self { by_issuer, first_expiry })
    }

    /// Returns the list that expires first, ignoring those that a newer list supersedes.
    pub(crate) fn first_expiry(&self) -> Option<&ListExpiry> {
        self.first_expiry.as_ref()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_issuer.is_empty()
    }

    /// Returns whether any list with the issuer's name has the certificate's serial number. Verifies no signature.
    pub(crate) fn mention(&self, certificate: &X509Certificate<'_>) -> bool {
        let issuer = self.by_issuer.get(&canonical(certificate.issuer()));
        issuer.is_some_and(|issuer| issuer.lists.iter().any(|list| list.has(certificate)))
    }

    /// Checks that a list signed with the issuer's key covers the certificate, and that none in force revokes it. A
    /// list whose signature can't be verified may revoke the certificate, but doesn't vouch for it.
    pub(crate) fn check(
        &self,
        certificate: &X509Certificate<'_>,
        role: Role,
        issuer_key: &SubjectPublicKeyInfo<'_>,
    ) -> Result<(), CertificateError> {
        let issuer = self.by_issuer.get(&canonical(certificate.issuer()));
        let lists = issuer.ok_or(CertificateError::UnknownRevocationStatus)?.in_force(issuer_key);
        // A CA uses each serial number once, so a list revokes it even for another distribution point.
        if lists.iter().any(|(list, _)| list.has(certificate)) {
            Err(CertificateError::Revoked)
        } else if lists.iter().any(|(list, signature)| *signature == Signature::Valid && list.covers(certificate, role))
        {
            Ok(())
        } else {
            Err(CertificateError::UnknownRevocationStatus)
        }
    }
}

impl IssuerLists {
    /// Returns the lists that a key has or may have signed, unless it has certainly signed a newer one.
    fn in_force(&self, key: &SubjectPublicKeyInfo<'_>) -> InForce {
        // The lock is held during the checks, so that simultaneous handshakes don't repeat them.
        let mut by_key = self.by_key.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(lists) = by_key.get(key.raw) {
            return Arc::clone(lists);
        }
        let verified = self.lists.iter().filter_map(|list| Some((Arc::clone(list), list.verify_signature(key)?)));
        let signed: Vec<_> = verified.filter(|(_, signature)| *signature != Signature::Invalid).collect();
        let is_superseded =
            |list: &List| signed.iter().any(|(it, signature)| *signature == Signature::Valid && it.supersedes(list));
        let newest: InForce = signed.iter().filter(|(list, _)| !is_superseded(list)).cloned().collect();
        if by_key.len() < KEYS_MAX {
            by_key.insert(key.raw.to_vec(), Arc::clone(&newest));
        }
        newest
    }
}

impl List {
    /// Returns the canonical name of the issuer, and the list.
    fn parse(der: CertificateRevocationListDer<'static>) -> Result<(String, Self), webpki::Error> {
        // webpki rejects what this module can't interpret: delta lists, indirect lists and unknown critical extensions.
        let entries = BorrowedCertRevocationList::from_der(&der)?;
        let serials = entries.into_iter().map(|entry| Ok(significant(entry?.serial_number).into()));
        let serials = serials.collect::<Result<_, webpki::Error>>()?;
        let (_, list) = CertificateRevocationList::from_der(&der).map_err(|_| webpki::Error::BadDer)?;
        let (mut scope, mut key_id) = (None, None);
        for extension in list.extensions() {
            match extension.parsed_extension() {
                ParsedExtension::IssuingDistributionPoint(point) => {
                    scope = Some(Scope {
                        names: names(point.distribution_point.as_ref()).collect(),
                        covers_clients: !point.only_contains_ca_certs,
                        covers_authorities: !point.only_contains_user_certs,
                    });
                }
                ParsedExtension::AuthorityKeyIdentifier(key) => {
                    key_id = key.key_identifier.as_ref().map(|id| id.0.to_vec());
                }
                ParsedExtension::ParseError { .. } if extension.critical => {
                    return Err(webpki::Error::MalformedExtensions);
                }
                _ => {}
            }
        }
        let (number, issued) = (list.crl_number().cloned(), list.last_update().timestamp());
        let at = list.next_update().map_or(i64::MAX, |time| time.timestamp());
        let (issuer, expiry) = (canonical(list.issuer()), ListExpiry { issuer: list.issuer().to_string(), at });
        Ok((issuer, Self { der, serials, scope, key_id, number, issued, expiry }))
    }

    /// Verifies the signature without parsing the entries again.
    fn verify_signature(&self, key: &SubjectPublicKeyInfo<'_>) -> Option<Signature> {
        let content = Any::from_der(&self.der).ok()?.1.data;
        let (rest, _) = Any::from_der(content).ok()?;
        let signed = content.get(..content.len() - rest.len())?;
        let (rest, algorithm) = AlgorithmIdentifier::from_der(rest).ok()?;
        let (_, signature) = BitString::from_der(rest).ok()?;
        Some(Signature::of(
            &x509_parser::verify::verify_signature(key, &algorithm, &signature, signed),
            &algorithm,
            key,
        ))
    }

    /// Returns whether this list replaces another one of the same key. If dates and numbers disagree about which is
    /// newer, both stay in force.
    fn supersedes(&self, other: &Self) -> bool {
        let by_number = self.number.as_ref().zip(other.number.as_ref()).map(|(own, other)| own.cmp(other));
        let by_date = self.issued.cmp(&other.issued);
        let by_number = by_number.unwrap_or(by_date);
        self.scope == other.scope && by_date.is_ge() && by_number.is_ge() && by_date.then(by_number).is_gt()
    }

    fn has(&self, certificate: &X509Certificate<'_>) -> bool {
        self.serials.contains(significant(certificate.raw_serial()))
    }

    fn covers(&self, certificate: &X509Certificate<'_>, role: Role) -> bool {
        let Some(scope) = &self.scope else { return true };
        let points = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::CRLDistributionPoints(points) => Some(points),
            _ => None,
        });
        let is_named = points.is_none_or(|points| {
            let direct = points.iter().filter(|point| point.crl_issuer.is_none() && point.reasons.is_none());
            direct.flat_map(|it| names(it.distribution_point.as_ref())).any(|name| scope.names.contains(&name))
        });
        is_named
            && match role {
                Role::Client => scope.covers_clients,
                Role::Authority => scope.covers_authorities,
            }
    }
}

/// Returns the names of a distribution point, in a form that can be compared.
fn names(point: Option<&DistributionPointName<'_>>) -> impl Iterator<Item = String> {
    let names = match point {
        Some(DistributionPointName::FullName(names)) => names.as_slice(),
        _ => &[],
    };
    names.iter().map(|name| match name {
        GeneralName::DirectoryName(name) => canonical(name),
        other => format!("{other:?}"),
    })
}

/// Strips leading zeros from a serial number, because some CAs pad them.
fn significant(mut serial: &[u8]) -> &[u8] {
    while let [0, rest @ ..] = serial {
        serial = rest;
    }
    serial
}
