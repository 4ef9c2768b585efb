//! Tracks whether the certificate of a connected client is still trusted after the TLS files have changed.

use super::Tls;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// State that a connection keeps in order to check its client certificate again.
#[derive(Debug)]
pub(crate) struct Standing {
    tls: Arc<Tls>,
    intermediates: Box<[CertificateDer<'static>]>,
    /// The latest generation of the TLS files under which the certificate was found to be trusted.
    checked: AtomicU64,
}

impl Standing {
    pub(super) fn new(tls: &Arc<Tls>, intermediates: &[CertificateDer<'static>], generation: u64) -> Self {
        Self { tls: Arc::clone(tls), intermediates: intermediates.into(), checked: AtomicU64::new(generation) }
    }

    pub(crate) fn is_revoked(&self, certificate: &[u8]) -> bool {
        let in_force = self.tls.in_force.load();
        let Some(clients) = &in_force.clients else { return false };
        if self.checked.load(Ordering::Relaxed) == in_force.generation {
            return false;
        }
        let is_revoked = clients.has_withdrawn(&certificate.into(), &self.intermediates, UnixTime::now());
        if !is_revoked {
            self.checked.store(in_force.generation, Ordering::Relaxed);
        }
        is_revoked
    }
}

impl PartialEq for Standing {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tls, &other.tls) && self.intermediates == other.intermediates
    }
}

impl Eq for Standing {}
