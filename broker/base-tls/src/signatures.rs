//! Tells a wrong signature from one that ring can't verify. The operator supplies the trusted CAs and the revocation
//! lists, so an unsupported algorithm must not free a client from their limits.

use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;
use x509_parser::prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo, X509Error};
use x509_parser::public_key::PublicKey;

/// Smallest RSA key that ring supports, in bits.
const RSA_BITS_MIN: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Signature {
    Valid,
    /// The key may have made the signature, with an unsupported algorithm.
    Unverifiable,
    Invalid,
}

impl Signature {
    /// Interprets the `result` of verifying a signature.
    pub(crate) fn of(
        result: &Result<(), X509Error>,
        algorithm: &AlgorithmIdentifier<'_>,
        key: &SubjectPublicKeyInfo<'_>,
    ) -> Self {
        let Err(error) = result else { return Self::Valid };
        // x509-parser reports these as wrong signatures (`verify_signature`). It knows only one salt length for PSS.
        let is_unsupported = *error == X509Error::SignatureUnsupportedAlgorithm
            || algorithm.algorithm == OID_PKCS1_RSASSAPSS
            || matches!(key.parsed(), Ok(PublicKey::RSA(key)) if key.key_size() < RSA_BITS_MIN);
        if is_unsupported && family(algorithm) == family(&key.algorithm) { Self::Unverifiable } else { Self::Invalid }
    }
}

/// Returns the start of an OID, which a type of key has in common with its signature algorithms.
fn family(algorithm: &AlgorithmIdentifier<'_>) -> Vec<u64> {
    algorithm.algorithm.iter().into_iter().flatten().take(4).collect()
}
