//! A private certificate authority (CA), and the server certificates that it signs.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use time::{Duration, OffsetDateTime};

const CA_DAYS: i64 = 20 * 365;
/// Apple's systems refuse server certificates that are valid for more than 825 days.
const SERVER_DAYS: i64 = 2 * 365;

/// Certificate and private key in the PEM format.
#[derive(Clone)]
pub(super) struct Pem {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// CA that can sign certificates.
pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(super) pem: Pem,
}

/// Returns the parameters that all certificates share. They are valid from yesterday, for clients with a slow clock.
fn parameters(names: Vec<String>, common_name: &str, days: i64) -> Result<CertificateParams, rcgen::Error> {
    let (mut parameters, now) = (CertificateParams::new(names)?, OffsetDateTime::now_utc());
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);
    (parameters.not_before, parameters.not_after) = (now - Duration::DAY, now + Duration::days(days));
    // OpenSSL's strict mode, which is Python's default from 3.13 on, requires it.
    parameters.use_authority_key_identifier_extension = true;
    Ok(parameters)
}

/// Returns the name of the CA with this key. It differs between clusters, so that a client can trust several.
fn name_of(key: &KeyPair) -> String {
    let id = CertificateParams::default().key_identifier(key);
    id.iter().take(8).fold("Hermod CA ".to_owned(), |name, byte| format!("{name}{byte:02x}"))
}

fn parameters_of_ca(key: &KeyPair) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = parameters(Vec::new(), &name_of(key), CA_DAYS)?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(parameters)
}

/// Creates an ECDSA P-256 key. The default of rcgen is P-384, which is slower, and which some small devices lack.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

impl Authority {
    /// Creates a CA with a new key.
    pub(super) fn generate() -> Result<Self, rcgen::Error> {
        let key = new_key()?;
        let parameters = parameters_of_ca(&key)?;
        let pem = Pem { certificate: parameters.self_signed(&key)?.pem(), key: key.serialize_pem() };
        Ok(Self { issuer: Issuer::new(parameters, key), pem })
    }

    /// Opens a CA that [`Self::generate`] has created. `common_name` is that of its certificate. Returns `None` for any
    /// other CA, and if the key belongs to another certificate.
    pub(super) fn open(pem: Pem, common_name: &str) -> Option<Self> {
        let key = KeyPair::from_pem(&pem.key).ok().filter(|key| name_of(key) == common_name)?;
        Some(Self { issuer: Issuer::new(parameters_of_ca(&key).ok()?, key), pem })
    }

    /// Creates a server certificate with a new key, for these DNS names and IP addresses.
    pub(super) fn sign(&self, node: &str, names: Vec<String>) -> Result<Pem, rcgen::Error> {
        let (mut parameters, key) = (parameters(names, node, SERVER_DAYS)?, new_key()?);
        parameters.is_ca = IsCa::ExplicitNoCa;
        parameters.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        Ok(Pem { certificate: parameters.signed_by(&key, &self.issuer)?.pem(), key: key.serialize_pem() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_keys_use_p_256() {
        let authority = Authority::generate().unwrap();
        let server = authority.sign("node", vec!["localhost".to_owned()]).unwrap();
        for key in [authority.pem.key, server.key] {
            assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
