//! Hashes passwords with argon2id, checks that the hashes in the users file are valid, and checks passwords against
//! these hashes. The users file may also have hashes of Mosquitto, of EMQX and of bcrypt.

use crate::emqx_hash::EmqxHash;
use crate::mosquitto::MosquittoHash;
use argon2::password_hash::PasswordHasher;
use argon2::password_hash::phc::{Output, PasswordHash};
use argon2::{Algorithm, Argon2, Block, Params, Version};
use base64ct::{Base64Unpadded, Encoding};
use std::ops::RangeInclusive;

/// Maximum memory, in KiB, that a hash in the users file may require. The limit keeps a mistake in the file from
/// exhausting the node's memory.
const MEMORY_KIB_MAX: u32 = 262_144;
/// Maximum number of argon2 passes over the memory that a hash in the users file may require.
const PASSES_MAX: u32 = 100;
/// Costs that a hash of bcrypt may have. The highest takes about a second.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;
/// Minimum length of a password that may have a fast hash ([`HashCost::for_random_passwords`]). A random password of
/// this length can't be guessed: 20 letters and digits have 119 bits of entropy.
const RANDOM_MIN: usize = 20;

/// Reason why a password or its hash is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PasswordError {
    /// The hash is not in PHC format. The message doesn't quote it, because it may be a password in plain text.
    #[error(
        "the password hash does not have the form $argon2id$…; remove its line, and add the user with `hermod user add`"
    )]
    NoHash,
    /// The hash begins like one of Mosquitto, but can't be used.
    #[error(
        "the password hash begins like one of Mosquitto (`$6$` or `$7$`), but is incomplete or too expensive; set the \
        password again with `hermod user passwd`"
    )]
    Mosquitto,
    /// The hash can't be one of the algorithm of EMQX that is named for it.
    #[error("the password hash does not have the hexadecimal digits that this algorithm of EMQX makes")]
    Emqx,
    /// The hash begins like one of bcrypt, but can't be used.
    #[error("the password hash begins like one of bcrypt, but is incomplete or has a cost above 14")]
    Bcrypt,
    /// The hash was made with another algorithm than argon2id.
    #[error(
        "the password hash was made with {0}, which Hermod does not check; remove its line, and add the user with \
        `hermod user add`"
    )]
    Algorithm(&'static str),
    /// Checking a password against this hash would take too much memory.
    #[error("the password hash requires {0} KiB of memory; the limit is {MEMORY_KIB_MAX} KiB")]
    Memory(u32),
    /// Checking a password against this hash would take too long.
    #[error("the password hash requires {0} argon2 passes; the limit is {PASSES_MAX}")]
    Passes(u32),
    /// A fast hash ([`HashCost::for_random_passwords`]) was requested, but the password is too short or not random. A
    /// fast hash makes guessing fast too, so it is safe only for long random passwords.
    #[error(
        "the password is too short or not random: `--random` stores a fast hash, which is safe only for a random \
        password with at least {RANDOM_MIN} characters"
    )]
    NotRandom,
    /// The password is too long, or the operating system provides no random numbers for the salt.
    #[error("the password cannot be hashed: {0}")]
    NotHashed(String),
    /// The password is empty.
    #[error("the password is empty")]
    Empty,
}

/// Memory and time for computing one hash. A higher cost makes each login slower, but also each guess of an attacker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashCost {
    /// Memory for one hash, in KiB.
    pub memory: u32,
    /// Number of argon2 passes over the memory.
    pub passes: u32,
}

impl Default for HashCost {
    /// Returns 19 MiB and two passes, the minimum that OWASP recommends for argon2id.
    fn default() -> Self {
        Self { memory: Params::DEFAULT_M_COST, passes: Params::DEFAULT_T_COST }
    }
}

impl HashCost {
    /// Returns 1 MiB and one pass, about 40 times cheaper than the default. Each guess gets cheaper as well, so this
    /// cost is only for long random passwords, which can't be found by guessing.
    #[must_use]
    pub fn for_random_passwords() -> Self {
        Self { memory: 1024, passes: 1 }
    }

    /// Returns the smallest cost that argon2 supports, for tests.
    #[must_use]
    pub fn minimal() -> Self {
        Self { memory: Params::MIN_M_COST, passes: Params::MIN_T_COST }
    }
}

/// Hashes a password with a random salt. This takes tens of milliseconds on purpose.
///
/// # Errors
/// Returns an error when the password is empty or longer than argon2 supports, or when the operating system provides no
/// random numbers.
pub fn hash_password(password: &[u8], cost: HashCost) -> Result<String, PasswordError> {
    if password.is_empty() {
        return Err(PasswordError::Empty);
    }
    let params = Params::new(cost.memory, cost.passes, 1, None).map_err(|e| PasswordError::NotHashed(e.to_string()))?;
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    let hash = argon2.hash_password(password).map_err(|error| PasswordError::NotHashed(error.to_string()))?;
    Ok(hash.to_string())
}

/// Generates a password of 32 hexadecimal digits with 128 random bits, which can't be guessed.
///
/// # Errors
/// Returns an error when the operating system provides no random numbers.
pub fn random_password() -> Result<String, PasswordError> {
    let bytes: [u8; 16] = ring::rand::generate(&ring::rand::SystemRandom::new())
        .map_err(|_| PasswordError::NotHashed("the operating system provides no random numbers".into()))?
        .expose();
    Ok(format!("{:032x}", u128::from_be_bytes(bytes)))
}

/// Refuses a password that can't be a long random one, because it is too short or repeats a few characters.
///
/// # Errors
/// Returns [`PasswordError::NotRandom`] if the password is too short or repeats a few characters.
pub fn check_random(password: &[u8]) -> Result<(), PasswordError> {
    let different = password.iter().collect::<std::collections::HashSet<_>>().len();
    if password.len() >= RANDOM_MIN && different >= RANDOM_MIN / 3 { Ok(()) } else { Err(PasswordError::NotRandom) }
}

/// Checks that a text is a password hash that a node can use.
///
/// # Errors
/// Fails if the algorithm is unknown, or if the hash is incomplete or too expensive.
pub fn check_hash(text: &str) -> Result<(), PasswordError> {
    if EmqxHash::is_one(text) {
        return EmqxHash::parse(text).map(drop).ok_or(PasswordError::Emqx);
    }
    if is_bcrypt(text) {
        let is_usable = text.parse::<bcrypt::HashParts>().is_ok_and(|hash| BCRYPT_COSTS.contains(&hash.get_cost()));
        return if is_usable { Ok(()) } else { Err(PasswordError::Bcrypt) };
    }
    if MosquittoHash::is_one(text) {
        return MosquittoHash::parse(text).map(drop).ok_or(PasswordError::Mosquitto);
    }
    if let Some((_, name)) = OTHERS.iter().find(|(start, _)| text.starts_with(start)) {
        return Err(PasswordError::Algorithm(name));
    }
    let params = Argon2Hash::parse(text).ok_or(PasswordError::NoHash)?.params;
    if params.m_cost() > MEMORY_KIB_MAX {
        return Err(PasswordError::Memory(params.m_cost()));
    }
    if params.t_cost() > PASSES_MAX {
        return Err(PasswordError::Passes(params.t_cost()));
    }
    Ok(())
}

/// Returns whether the check of a password against a usable hash costs more than with bcrypt at cost 12, with 250,000
/// iterations of PBKDF2, or with four passes of argon2 over 64 MiB.
#[must_use]
pub fn is_slow_hash(text: &str) -> bool {
    if EmqxHash::is_one(text) {
        return EmqxHash::parse(text).is_some_and(|hash| hash.iterations() > 250_000);
    }
    if is_bcrypt(text) {
        return text.parse::<bcrypt::HashParts>().is_ok_and(|hash| hash.get_cost() > 12);
    }
    if MosquittoHash::is_one(text) {
        return MosquittoHash::parse(text).is_some_and(|hash| hash.iterations() > 250_000);
    }
    let params = Argon2Hash::parse(text).map(|hash| hash.params);
    params.is_some_and(|params| u64::from(params.m_cost()) * u64::from(params.t_cost()) > 4 * 65_536)
}

fn is_bcrypt(hash: &str) -> bool {
    ["$2a$", "$2b$", "$2y$"].iter().any(|start| hash.starts_with(start))
}

/// Prefixes of password hashes that a node can't use, each with the name of its algorithm for the error
/// message.
const OTHERS: [(&str, &str); 5] =
    [("$argon2i$", "argon2i"), ("$argon2d$", "argon2d"), ("$1$", "MD5"), ("$5$", "SHA-256"), ("$scrypt$", "scrypt")];

/// An argon2id hash in PHC format.
struct Argon2Hash {
    version: Version,
    params: Params,
    salt: Vec<u8>,
    wanted: Output,
}

impl Argon2Hash {
    fn parse(text: &str) -> Option<Self> {
        // `PasswordHash` accepts salts of up to 48 bytes, and Mosquitto's have 64.
        let (rest, output) = text.rsplit_once('$')?;
        let (head, salt) = rest.rsplit_once('$')?;
        let salt =
            Base64Unpadded::decode_vec(salt).ok().filter(|salt| (argon2::MIN_SALT_LEN..=64).contains(&salt.len()))?;
        let hash = PasswordHash::new(&format!("{head}$AAAAAAAAAAA${output}")).ok()?;
        let version = hash.version.map_or(Ok(Version::default()), Version::try_from).ok()?;
        let params = Params::try_from(&hash).ok().filter(|_| hash.algorithm.as_str() == "argon2id")?;
        Some(Self { version, params, salt, wanted: hash.hash? })
    }
}

/// Returns whether a hash is argon2id with a longer salt than releases up to 0.3.0 accept.
pub(crate) fn has_long_salt(hash: &str) -> bool {
    Argon2Hash::parse(hash).is_some_and(|hash| hash.salt.len() > 48)
}

/// Compares passwords with hashes. It keeps the memory for the next password, because the operating system takes long
/// to provide new memory.
#[derive(Default)]
pub(crate) struct Checker(Vec<Block>);

impl Checker {
    /// Returns whether a password belongs to a hash. The comparison takes constant time.
    pub(crate) fn verify(&mut self, password: &[u8], hash: &str) -> bool {
        if MosquittoHash::is_one(hash) {
            return MosquittoHash::parse(hash).is_some_and(|hash| hash.verify(password));
        }
        if EmqxHash::is_one(hash) {
            return EmqxHash::parse(hash).is_some_and(|hash| hash.verify(password));
        }
        if is_bcrypt(hash) {
            return bcrypt::verify(password, hash).unwrap_or(false);
        }
        self.output(password, hash).is_some_and(|(found, wanted)| found == wanted)
    }

    /// Computes the argon2 output for a password, and returns it with the expected output from the hash.
    fn output(&mut self, password: &[u8], hash: &str) -> Option<(Output, Output)> {
        let Argon2Hash { version, params, salt, wanted } = Argon2Hash::parse(hash)?;
        let blocks = params.block_count();
        if self.0.len() < blocks {
            self.0.resize(blocks, Block::new());
        }
        let mut found = [0; Output::MAX_LENGTH];
        let found = found.get_mut(..wanted.len())?;
        let argon2 = Argon2::new(Algorithm::Argon2id, version, params);
        argon2.hash_password_into_with_memory(password, &salt, found, self.0.as_mut_slice()).ok()?;
        Some((Output::new(found).ok()?, wanted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verify(password: &[u8], hash: &str) -> bool {
        Checker::default().verify(password, hash)
    }

    /// The reference implementation made this hash, with the parameters and lengths of Mosquitto 2.1.
    #[test]
    fn an_argon2id_hash_of_mosquitto_is_accepted() {
        let hash = "$argon2id$v=19$m=47104,t=1,p=1$\
            AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8gISIjJCUmJygpKissLS4vMDEyMzQ1Njc4OTo7PD0+Pw$\
            MnuulMmxma625WPunDrVU6MHMxE5VxwW/PAfK0LeGGNDb5QMWQe4+f02MAk9WavU+xktBb0hRzTmLCOcEegmjA";
        assert_eq!(check_hash(hash), Ok(()));
        assert!(verify(b"willow-58", hash) && !verify(b"willow-59", hash) && !is_slow_hash(hash));
    }

    #[test]
    fn memory_of_an_earlier_password_changes_nothing() {
        let hashes = [HashCost::default(), HashCost::minimal(), HashCost::for_random_passwords()]
            .map(|cost| hash_password(b"right", cost).unwrap());
        let mut checker = Checker::default();
        for hash in hashes.iter().chain(&hashes) {
            assert!(checker.verify(b"right", hash));
            assert!(!checker.verify(b"wrong", hash));
        }
    }

    #[test]
    fn only_long_random_passwords_may_have_a_cheap_hash() {
        assert_eq!(check_random(b"kT9wqPz31mXcRb7LhVd2"), Ok(()));
        assert_eq!(check_random(random_password().unwrap().as_bytes()), Ok(()));
        assert_ne!(random_password().unwrap(), random_password().unwrap());
        assert_eq!(check_random(b"5f2c9e01b7a84d6633ef"), Ok(()));
        for weak in [&b"kT9wqPz31mXcRb7LhVd"[..], b"aaaaaaaaaaaaaaaaaaaaaaaa", b"1212121212121212121212", b""] {
            assert_eq!(check_random(weak), Err(PasswordError::NotRandom));
        }
    }

    #[test]
    fn a_password_belongs_to_its_hash_only() {
        let hash = hash_password(b"correct horse", HashCost::minimal()).unwrap();
        assert!(hash.starts_with("$argon2id$v=19$m=8,t=1,p=1$"), "{hash}");
        assert_eq!(check_hash(&hash), Ok(()));
        assert!(verify(b"correct horse", &hash));
        assert!(!verify(b"correct horsf", &hash));
        assert!(!verify(b"", &hash));
        assert_ne!(hash, hash_password(b"correct horse", HashCost::minimal()).unwrap());
        assert_eq!(hash_password(b"", HashCost::minimal()), Err(PasswordError::Empty));
    }

    #[test]
    fn a_hash_of_bcrypt_is_checked() {
        // The C library has computed this hash.
        let hash = "$2b$04$sLzCgy6FrKqlRdKsL4VHCOCmQiN8p50bjOnIt7Uo3gQDrTma5kmbi";
        assert_eq!((check_hash(hash), verify(b"willow-58", hash), verify(b"willow-59", hash)), (Ok(()), true, false));
        assert_eq!(check_hash(&hash.replace("$04$", "$31$")), Err(PasswordError::Bcrypt));
    }

    #[test]
    fn other_hashes_are_refused() {
        let hash = hash_password(b"x", HashCost::minimal()).unwrap();
        assert_eq!(check_hash("secret"), Err(PasswordError::NoHash));
        assert_eq!(check_hash("$argon2id$v=19$m=8,t=1,p=1"), Err(PasswordError::NoHash));
        assert_eq!(check_hash(&hash.replace("argon2id", "argon2d")), Err(PasswordError::Algorithm("argon2d")));
        assert_eq!(check_hash("$7$101$c2FsdA==$aGFzaA=="), Err(PasswordError::Mosquitto));
        assert_eq!(
            check_hash("$ecret$password"),
            Err(PasswordError::NoHash),
            "a text that only starts with `$` may be a plain password"
        );
        assert_eq!(check_hash(&hash.replace("m=8,", "m=4000000,")), Err(PasswordError::Memory(4_000_000)));
        assert_eq!(check_hash(&hash.replace("t=1,", "t=4000000,")), Err(PasswordError::Passes(4_000_000)));
    }
}
