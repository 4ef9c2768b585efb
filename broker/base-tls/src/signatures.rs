//! Tells a wrong signature from one that ring can't verify. The operator supplies the trusted CAs and the revocation
//! lists, so an unsupported algorithm must not free a client from their limits.

use std::ops::RangeInclusive;
use x509_parser::oid_registry::OID_PKCS1_RSASSAPSS;
use x509_parser::prelude::{AlgorithmIdentifier, SubjectPublicKeyInfo, X509Error};
use x509_parser::public_key::PublicKey;

/// Sizes of the RSA keys that ring supports.
const RSA_BITS: RangeInclusive<usize> = 2048..=8192;
/// First byte of the only encoding of EC keys that ring supports.
const UNCOMPRESSED: u8 = 4;
/// The [`family`] of the SHA-3 signatures for all types of keys.
const NIST: [u64; 4] = [2, 16, 840, 1];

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
        // x509-parser reports some of these as wrong signatures (`verify_signature`). It knows only one salt length for
        // PSS.
        let is_unsupported = *error == X509Error::SignatureUnsupportedAlgorithm
            || algorithm.algorithm == OID_PKCS1_RSASSAPSS
            || match key.parsed() {
                Ok(PublicKey::RSA(key)) => !RSA_BITS.contains(&key.key_size()),
                Ok(PublicKey::EC(point)) => point.data().first() != Some(&UNCOMPRESSED),
                _ => false,
            };
        let fits_key = [family(&key.algorithm), NIST.to_vec()].contains(&family(algorithm));
        if is_unsupported && fits_key { Self::Unverifiable } else { Self::Invalid }
    }
}

/// Returns the start of an OID, which a type of key has in common with its signature algorithms.
fn family(algorithm: &AlgorithmIdentifier<'_>) -> Vec<u64> {
    algorithm.algorithm.iter().into_iter().flatten().take(4).collect()
}
