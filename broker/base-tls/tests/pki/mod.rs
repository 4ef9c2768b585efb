//! Generates certificates and revocation lists for tests and benchmarks.

#![allow(dead_code, clippy::unwrap_used, reason = "test code that several targets share")]

use base_tls::{ClientPolicy, RevocationLists, TrustedClients};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationList, CertificateRevocationListParams, DnType, IsCa,
    Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SigningKey, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use x509_parser::asn1_rs::{Any, FromDer};

/// A certificate with its key.
pub(crate) struct Party {
    pub(crate) der: CertificateDer<'static>,
    pub(crate) serial: u64,
    pub(crate) signer: Issuer<'static, KeyPair>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Authority,
    Client,
    Version1Client,
}

impl Party {
    /// Creates a certificate, which is self-signed if it has no issuer.
    pub(crate) fn new(name: &str, serial: u64, kind: Kind, issuer: Option<&Self>) -> Self {
        Self::with(name, serial, kind, issuer, |_, _| {})
    }

    /// Like [`Self::new`], with changes to the parameters or the key.
    pub(crate) fn with(
        name: &str,
        serial: u64,
        kind: Kind,
        issuer: Option<&Self>,
        change: impl FnOnce(&mut CertificateParams, &mut KeyPair),
    ) -> Self {
        let (mut params, mut key) = (
            CertificateParams::new(["localhost".to_owned()]).unwrap(),
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        );
        params.distinguished_name.push(DnType::CommonName, name);
        params.serial_number = Some(serial.into());
        params.use_authority_key_identifier_extension = true;
        params.is_ca =
            if kind == Kind::Authority { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::ExplicitNoCa };
        change(&mut params, &mut key);
        let certificate = issuer.map_or_else(|| params.self_signed(&key), |it| params.signed_by(&key, &it.signer));
        let mut der = certificate.unwrap().der().clone();
        if kind == Kind::Version1Client {
            der = to_version_1(&der, issuer.unwrap().signer.key());
        }
        Self { der, serial, signer: Issuer::new(params, key) }
    }

    /// Returns the parameters of a list. A higher edition has a higher number, and later dates.
    pub(crate) fn edition(edition: u8, revoked: impl IntoIterator<Item = u64>) -> CertificateRevocationListParams {
        let revoked = revoked.into_iter().map(|serial| RevokedCertParams {
            serial_number: serial.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        });
        CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, edition),
            next_update: date_time_ymd(4000, 1, edition),
            crl_number: u64::from(edition).into(),
            issuing_distribution_point: None,
            revoked_certs: revoked.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        }
    }

    pub(crate) fn list(&self, edition: u8, revoked: impl IntoIterator<Item = u64>) -> CertificateRevocationList {
        Self::edition(edition, revoked).signed_by(&self.signer).unwrap()
    }
}

pub(crate) fn verifier(trusted: &[&Party], lists: &[CertificateRevocationList]) -> TrustedClients {
    let lists = RevocationLists::parse(lists.iter().map(|list| list.der().clone()).collect()).unwrap();
    let policy = ClientPolicy { is_optional: false, accepts_version_1: true };
    TrustedClients::new(trusted.iter().map(|party| party.der.clone()).collect(), lists, policy).unwrap()
}

pub(crate) fn accepts(verifier: &TrustedClients, client: &Party, intermediates: &[CertificateDer<'_>]) -> bool {
    verifier.verify_client_cert(&client.der, intermediates, UnixTime::now()).is_ok()
}

/// Removes the version and the extensions from a certificate, and signs it again.
fn to_version_1(der: &[u8], key: &KeyPair) -> CertificateDer<'static> {
    let parts = elements(der);
    let fields = elements(parts[0]);
    let signed = encode(0x30, &fields[1..fields.len() - 1].concat());
    let signature = encode(0x03, &[&[0], &key.sign(&signed).unwrap()[..]].concat());
    encode(0x30, &[&signed, parts[1], &signature].concat()).into()
}

/// Splits a DER sequence into its encoded elements.
fn elements(sequence: &[u8]) -> Vec<&[u8]> {
    let (mut content, mut elements) = (Any::from_der(sequence).unwrap().1.data, Vec::new());
    while let Ok((rest, _)) = Any::from_der(content) {
        elements.push(&content[..content.len() - rest.len()]);
        content = rest;
    }
    elements
}

fn encode(tag: u8, content: &[u8]) -> Vec<u8> {
    let header = match u16::try_from(content.len()).unwrap().to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&header, content].concat()
}
