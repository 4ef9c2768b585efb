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
/// Length of the longest RSA exponents that ring always supports, in bytes.
const RSA_EXPONENT_BYTES: usize = 4;
/// Each [`family`] of signatures that only one type of key can make: RSA, ECDSA, DSA, Ed25519 and Ed448.
const OF_ONE_TYPE: [[u64; 4]; 5] =
    [[1, 2, 840, 113_549], [1, 2, 840, 10_045], [1, 2, 840, 10_040], [1, 3, 101, 112], [1, 3, 101, 113]];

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
                Ok(PublicKey::RSA(key)) => {
                    !RSA_BITS.contains(&key.key_size()) || key.exponent.len() > RSA_EXPONENT_BYTES
                }
                Ok(PublicKey::EC(point)) => point.data().first() != Some(&UNCOMPRESSED),
                _ => false,
            };
        let used = family(algorithm);
        let fits_key = used == family(&key.algorithm) || OF_ONE_TYPE.iter().all(|family| used != family);
        if is_unsupported && fits_key { Self::Unverifiable } else { Self::Invalid }
    }
}

/// Returns the start of an OID, which a type of key has in common with its signature algorithms.
fn family(algorithm: &AlgorithmIdentifier<'_>) -> Vec<u64> {
    algorithm.algorithm.iter().into_iter().flatten().take(4).collect()
}
