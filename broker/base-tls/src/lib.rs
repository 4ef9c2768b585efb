//! Decides which certificates of TLS peers are trusted, where the rules of rustls alone are not enough.
//!
//! [`TrustedServers`] checks the servers to which Hermod connects. [`TrustedClients`] checks the clients of a listener,
//! also those with certificates of X.509 version 1, which the commands in the manual of Mosquitto create with OpenSSL
//! up to 3.1.

mod authorities;
mod clients;
mod legacy;
mod limits;
mod names;
mod own_chain;
mod revocation;
mod servers;
mod signatures;

pub use clients::{ClientPolicy, DamagedAuthority, TrustedClients, valid_at_handshake};
pub use legacy::is_about_version_1;
pub use own_chain::intermediates_of;
pub use revocation::{ListExpiry, RevocationLists, UnusableList};
pub use servers::TrustedServers;

/// Returns the cryptography of all TLS connections with clients and services.
#[must_use]
#[expect(deprecated, reason = "ring lacks post-quantum key exchange, see docs/decisions/dependencies.md")]
pub fn provider() -> std::sync::Arc<rustls::crypto::CryptoProvider> {
    rustls::crypto::ring::default_provider().into()
}
