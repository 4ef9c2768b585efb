//! Reads files that people write and save with any editor: text, YAML and PEM. Also replaces small files atomically.
//!
//! [`read`] turns a file into text, whatever its encoding and line ends are, and [`yaml::parse`] parses that text.
//! [`certificates`], [`private_key`], [`public_keys`] and [`revocation_lists`] read PEM files. [`validity`] says when a
//! certificate ends, and [`subject`] whose it is. Errors name the line of a mistake. They never quote the content of a
//! file, because it may be a key or a password. [`replace`] writes a file so that a crash leaves either the old or the
//! new content. [`Draft`] does the same for a file that several processes may write at once.

mod credentials;
mod draft;
mod pem;
mod replace;
mod text;
mod watch;
mod x509;
pub mod yaml;

pub use credentials::{CredentialError, certificates, private_key, public_keys, revocation_lists};
pub use draft::Draft;
pub use pem::PemError;
pub use replace::replace;
pub use text::{FileError, TextError, decode, read};
pub use watch::{KeepsChanging, Watch};
pub use x509::{AlternativeName, PublicKey, Validity, alternative_names, asn1_text, common_name, subject, validity};
