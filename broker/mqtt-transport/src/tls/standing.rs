//! Tracks whether the certificate of a client is still trusted after the TLS files have changed.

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

    pub(crate) fn intermediates(&self) -> impl Iterator<Item = &[u8]> {
        self.intermediates.iter().map(AsRef::as_ref)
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

/// Returns whether a listener has revoked a client's [chain](crate::TlsPeer::chain) or removed its CA, and no other one
/// accepts it. A chain that the listeners have never known is not revoked: it may belong to another node's listener.
pub fn is_chain_revoked(listeners: &[Arc<Tls>], chain: &[impl AsRef<[u8]>]) -> bool {
    let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_ref())).collect();
    let Some((certificate, intermediates)) = chain.split_first() else { return false };
    let verifiers: Vec<_> = listeners.iter().filter_map(|tls| tls.in_force.load().clients.clone()).collect();
    let now = UnixTime::now();
    verifiers.iter().any(|it| it.has_withdrawn(certificate, intermediates, now))
        && !verifiers.iter().any(|it| it.still_trusts(certificate, intermediates, now))
}

impl PartialEq for Standing {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tls, &other.tls) && self.intermediates == other.intermediates
    }
}

impl Eq for Standing {}
