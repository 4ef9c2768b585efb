//! Reads names, the validity period and the public key of a certificate.

mod subject;

pub use subject::{common_name, subject, text as asn1_text};

use x509_parser::oid_registry::{
    OID_EC_P256, OID_KEY_TYPE_EC_PUBLIC_KEY, OID_NIST_EC_P384, OID_PKCS1_RSAENCRYPTION, OID_SIG_ED25519,
};
use x509_parser::prelude::{FromDer, GeneralName, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::RSAPublicKey;

/// Public key, from a certificate or alone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublicKey {
    /// RSA key: modulus and exponent as big-endian numbers without leading zeros.
    Rsa {
        /// Modulus.
        n: Vec<u8>,
        /// Public exponent.
        e: Vec<u8>,
    },
    /// Uncompressed point on the curve P-256.
    P256(Vec<u8>),
    /// Uncompressed point on the curve P-384.
    P384(Vec<u8>),
    /// Ed25519 key.
    Ed25519(Vec<u8>),
}

/// Name in the extension `subjectAltName` of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    /// E-mail address.
    Email(String),
    /// DNS name.
    Dns(String),
    /// URI, such as a SPIFFE id.
    Uri(String),
}

/// Time in which a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// Start of the period.
    pub from: i64,
    /// End of the period.
    pub until: i64,
}

/// Returns the validity period of the certificate that ends first. `chain` has certificates in DER form. Returns `None`
/// if no certificate has a readable period.
#[must_use]
pub fn validity<C: AsRef<[u8]>>(chain: &[C]) -> Option<Validity> {
    chain.iter().filter_map(|certificate| validity_of_one(certificate.as_ref())).min_by_key(|validity| validity.until)
}

fn validity_of_one(certificate: &[u8]) -> Option<Validity> {
    let validity = parse(certificate)?.tbs_certificate.validity;
    Some(Validity { from: validity.not_before.timestamp(), until: validity.not_after.timestamp() })
}

fn parse(certificate: &[u8]) -> Option<X509Certificate<'_>> {
    X509Certificate::from_der(certificate).ok().map(|(_, certificate)| certificate)
}

/// Returns the e-mail addresses, DNS names and URIs in the extension `subjectAltName` of a certificate in DER form.
#[must_use]
pub fn alternative_names(certificate: &[u8]) -> Vec<AlternativeName> {
    let Some(certificate) = parse(certificate) else { return Vec::new() };
    let Ok(Some(extension)) = certificate.subject_alternative_name() else { return Vec::new() };
    let name = |name: &GeneralName<'_>| match *name {
        GeneralName::RFC822Name(text) if is_printable(text) => Some(AlternativeName::Email(text.to_owned())),
        GeneralName::DNSName(text) if is_printable(text) => Some(AlternativeName::Dns(text.to_owned())),
        GeneralName::URI(text) if is_printable(text) => Some(AlternativeName::Uri(text.to_owned())),
        _ => None,
    };
    extension.value.general_names.iter().filter_map(name).collect()
}

fn is_printable(text: &str) -> bool {
    !text.is_empty() && !text.chars().any(char::is_control)
}

/// Returns the public key of a certificate in DER form. Returns `None` if the kind of the key is not supported.
pub(crate) fn key_of_certificate(certificate: &[u8]) -> Option<PublicKey> {
    key_info(parse(certificate)?.public_key())
}

/// Returns a public key in DER form: a `SubjectPublicKeyInfo`, or an `RSAPublicKey` (PKCS #1).
pub(crate) fn public_key(der: &[u8]) -> Option<PublicKey> {
    SubjectPublicKeyInfo::from_der(der).map_or_else(|_| rsa_key(der), |(_, info)| key_info(&info))
}

fn key_info(info: &SubjectPublicKeyInfo<'_>) -> Option<PublicKey> {
    let (algorithm, bits) = (&info.algorithm.algorithm, &*info.subject_public_key.data);
    let curve = info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
    let is_on = |wanted| *algorithm == OID_KEY_TYPE_EC_PUBLIC_KEY && curve == Some(wanted);
    match bits.len() {
        _ if *algorithm == OID_PKCS1_RSAENCRYPTION => rsa_key(bits),
        65 if is_on(OID_EC_P256) => Some(PublicKey::P256(bits.to_vec())),
        97 if is_on(OID_NIST_EC_P384) => Some(PublicKey::P384(bits.to_vec())),
        32 if *algorithm == OID_SIG_ED25519 => Some(PublicKey::Ed25519(bits.to_vec())),
        _ => None,
    }
}

fn rsa_key(der: &[u8]) -> Option<PublicKey> {
    let (_, key) = RSAPublicKey::from_der(der).ok()?;
    let number = |bytes: &[u8]| bytes.iter().copied().skip_while(|byte| *byte == 0).collect();
    Some(PublicKey::Rsa { n: number(key.modulus), e: number(key.exponent) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rcgen::{
        CertificateParams, DistinguishedName, DnType, DnValue, KeyPair, PublicKeyData, SanType, date_time_ymd,
    };

    fn certificate(names: &[(DnType, &str)]) -> Vec<u8> {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = DistinguishedName::new();
        for (kind, value) in names {
            params.distinguished_name.push(kind.clone(), *value);
        }
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec()
    }

    #[test]
    fn the_common_name_is_found_among_other_names() {
        let long = "x".repeat(300);
        for name in ["sensor-7", "Zoë", long.as_str()] {
            let der = certificate(&[
                (DnType::CountryName, "NL"),
                (DnType::OrganizationName, "Example"),
                (DnType::CommonName, name),
            ]);
            assert_eq!(common_name(&der).as_deref(), Some(name));
        }
    }

    #[test]
    fn a_subject_without_a_usable_common_name_has_none() {
        assert_eq!(common_name(&certificate(&[(DnType::OrganizationName, "Example")])), None);
        assert_eq!(common_name(&certificate(&[(DnType::CommonName, "a\0b")])), None);
        assert_eq!(common_name(&certificate(&[(DnType::CommonName, "")])), None);
    }

    #[test]
    fn the_subject_is_written_as_openssl_writes_it() {
        let der = certificate(&[
            (DnType::CountryName, "NL"),
            (DnType::OrganizationName, " Zoë, \"Sons\" + #1 "),
            (DnType::CommonName, "#7"),
        ]);
        assert_eq!(subject(&der).as_deref(), Some(r#"CN=\#7,O=\ Zo\C3\AB\, \"Sons\" \+ #1\ ,C=NL"#));
        assert_eq!(subject(&certificate(&[])), None);
    }

    #[test]
    fn a_subject_may_have_all_kinds_of_texts_and_attributes() {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.distinguished_name = DistinguishedName::new();
        for (id, value) in [
            (&[1, 2, 3, 4][..], DnValue::Utf8String("x".into())),
            (&[2, 5, 4, 97], DnValue::UniversalString("NL-7".try_into().unwrap())),
            (&[2, 5, 4, 41], DnValue::BmpString("Zoë".try_into().unwrap())),
            (&[2, 5, 4, 3], DnValue::TeletexString("pump_7".try_into().unwrap())),
        ] {
            params.distinguished_name.push(DnType::from_oid(id), value);
        }
        let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        assert_eq!(common_name(&der).as_deref(), Some("pump_7"));
        assert_eq!(subject(&der).unwrap(), r"CN=pump_7,name=Zo\C3\AB,organizationIdentifier=NL-7,1.2.3.4=#0C0178");
    }

    #[test]
    fn alternative_names_are_found_by_their_kind() {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = rcgen::IsCa::ExplicitNoCa;
        params.subject_alt_names = vec![
            SanType::IpAddress([192, 0, 2, 1].into()),
            SanType::DnsName("sensor-7.example".try_into().unwrap()),
            SanType::URI("spiffe://example/sensor-7".try_into().unwrap()),
            SanType::Rfc822Name("sensor-7@example".try_into().unwrap()),
        ];
        let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let wanted = [
            AlternativeName::Dns("sensor-7.example".into()),
            AlternativeName::Uri("spiffe://example/sensor-7".into()),
            AlternativeName::Email("sensor-7@example".into()),
        ];
        assert_eq!(alternative_names(&der), wanted);
        assert_eq!(alternative_names(&certificate(&[(DnType::CommonName, "a")])), []);
    }

    #[test]
    fn a_certificate_has_the_key_that_signed_it() {
        for (algorithm, length) in
            [(&rcgen::PKCS_ECDSA_P256_SHA256, 65), (&rcgen::PKCS_ECDSA_P384_SHA384, 97), (&rcgen::PKCS_ED25519, 32)]
        {
            let pair = KeyPair::generate_for(algorithm).unwrap();
            let der = CertificateParams::new(Vec::new()).unwrap().self_signed(&pair).unwrap().der().to_vec();
            let found = key_of_certificate(&der).unwrap();
            let (PublicKey::P256(bytes) | PublicKey::P384(bytes) | PublicKey::Ed25519(bytes)) = &found else {
                panic!("{found:?}")
            };
            assert_eq!((bytes.as_slice(), bytes.len()), (pair.public_key_raw(), length));
            assert_eq!(public_key(&pair.subject_public_key_info()), Some(found));
        }
    }

    #[test]
    fn both_forms_of_times_are_read() {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        // RFC 5280 writes years up to 2049 with two digits, and later ones with four.
        (params.not_before, params.not_after) = (date_time_ymd(1999, 12, 31), date_time_ymd(2050, 3, 1));
        let der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
        let wanted = Some(Validity { from: 946_598_400, until: 2_529_705_600 });
        assert_eq!(validity(&[&der]), wanted);
        assert_eq!(validity(&[&der[..der.len() - 1]]), None);
        // The default certificate of rcgen ends in the year 4096.
        assert_eq!(validity(&[certificate(&[]), der]), wanted, "the first end counts");
    }

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(at in 0usize..600, byte: u8, cut in 0usize..600) {
            let mut der = certificate(&[(DnType::CommonName, "sensor")]);
            if let Some(there) = der.get_mut(at) {
                *there = byte;
            }
            der.truncate(cut);
            let _ = (common_name(&der), validity(&[&der]), subject(&der), alternative_names(&der));
            let _ = (key_of_certificate(&der), public_key(&der));
        }
    }
}
