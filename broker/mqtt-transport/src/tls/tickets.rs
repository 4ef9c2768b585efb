//! Keeps TLS session tickets from outliving the client's certificates, or their CA.
//!
//! rustls verifies no certificate when it resumes a session, and then issues a new ticket. Ignoring the ticket forces a
//! full handshake, in which the client can present a renewed certificate.

use base_files::validity;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ProducesTickets;
use std::sync::Arc;

/// Ticketer that ignores tickets with an expired certificate, and those from before the expiry of a trusted CA.
#[derive(Debug)]
pub(super) struct Tickets {
    inner: Arc<dyn ProducesTickets>,
    /// Times at which the trusted CAs expire, in seconds since 1970.
    expiries: Vec<i64>,
}

impl Tickets {
    pub(super) fn new<'a>(
        inner: Arc<dyn ProducesTickets>,
        trusted: impl Iterator<Item = &'a CertificateDer<'static>>,
    ) -> Self {
        Self { inner, expiries: trusted.filter_map(|der| Some(validity(&[der])?.until)).collect() }
    }

    /// Returns the beginning of each ticket that is valid now: the number of expired CAs.
    fn prefix(&self) -> [u8; size_of::<usize>()] {
        let now = now();
        self.expiries.iter().filter(|until| **until < now).count().to_be_bytes()
    }
}

fn now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

impl ProducesTickets for Tickets {
    fn enabled(&self) -> bool {
        self.inner.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.inner.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.inner.encrypt(&[&self.prefix(), plain].concat())
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        let ticket = self.inner.decrypt(cipher)?;
        ticket.strip_prefix(&self.prefix()).filter(|session| !has_expired_certificate(session)).map(<[u8]>::to_vec)
    }
}

/// Finds the certificates by their DER header, because rustls keeps the format of a session private.
fn has_expired_certificate(session: &[u8]) -> bool {
    let tails = (0..session.len()).filter_map(|at| session.get(at..));
    let candidates: Vec<&[u8]> = tails.filter(|tail| matches!(tail, [0x30, 0x81 | 0x82, ..])).collect();
    validity(&candidates).is_some_and(|period| period.until < now())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::crypto::ring::Ticketer;

    #[test]
    fn the_expiry_of_a_ca_ends_the_tickets_from_before_it() {
        let mut tickets = Tickets { inner: Ticketer::new().unwrap(), expiries: vec![i64::MAX] };
        let earlier = tickets.encrypt(b"earlier").unwrap();
        assert_eq!(tickets.decrypt(&earlier).unwrap(), b"earlier");
        tickets.expiries = vec![0];
        assert_eq!(tickets.decrypt(&earlier), None);
        assert_eq!(tickets.decrypt(&tickets.encrypt(b"later").unwrap()).unwrap(), b"later");
    }
}
