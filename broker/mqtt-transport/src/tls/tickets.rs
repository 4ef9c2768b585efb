//! Keeps TLS session tickets from outliving the client's certificates.
//!
//! rustls verifies no certificate when it resumes a session, and then issues a new ticket. Ignoring the ticket forces a
//! full handshake, in which the client can present a renewed certificate.

use base_files::validity;
use rustls::pki_types::UnixTime;
use rustls::server::ProducesTickets;
use std::sync::Arc;

/// Ticketer that ignores tickets with an expired certificate.
#[derive(Debug)]
pub(super) struct Tickets(pub(super) Arc<dyn ProducesTickets>);

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        self.0.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.0.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.0.encrypt(plain)
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        self.0.decrypt(cipher).filter(|session| !has_expired_certificate(session))
    }
}

/// Finds the certificates by their DER header, because rustls keeps the format of a session private.
fn has_expired_certificate(session: &[u8]) -> bool {
    let tails = (0..session.len()).filter_map(|at| session.get(at..));
    let candidates: Vec<&[u8]> = tails.filter(|tail| matches!(tail, [0x30, 0x81 | 0x82, ..])).collect();
    let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
    validity(&candidates).is_some_and(|period| period.until < now)
}
