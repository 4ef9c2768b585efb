//! Tracks whether the certificate of a client is still trusted after the TLS files have changed.

use super::Tls;
use base_tls::{TrustedClients, valid_at_handshake};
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
        let intermediates = valid_at_handshake(intermediates, UnixTime::now());
        Self { tls: Arc::clone(tls), intermediates, checked: AtomicU64::new(generation) }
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

/// A client's [chain](crate::TlsPeer::chain), as the listeners of this node judge it now.
#[derive(Debug)]
pub struct StoredChain<'a> {
    chain: Vec<CertificateDer<'a>>,
    verifiers: Vec<Arc<TrustedClients>>,
}

impl<'a> StoredChain<'a> {
    /// Takes the TLS files that are in force. The chain is empty if the client had no certificate.
    pub fn new(listeners: &[Arc<Tls>], chain: &'a [impl AsRef<[u8]>]) -> Self {
        Self {
            chain: chain.iter().map(|der| CertificateDer::from(der.as_ref())).collect(),
            verifiers: listeners.iter().filter_map(|tls| tls.in_force.load().clients.clone()).collect(),
        }
    }

    /// Returns whether a listener has revoked the chain or removed its CA, and no other one accepts it.
    #[must_use]
    pub fn is_revoked(&self) -> bool {
        self.is_withdrawn() && !self.is_trusted()
    }

    /// Returns whether no listener has ever trusted the chain's CA. It may belong to another node's listener.
    #[must_use]
    pub fn is_foreign(&self) -> bool {
        !self.chain.is_empty() && !self.is_trusted() && !self.is_withdrawn()
    }

    fn is_withdrawn(&self) -> bool {
        let Some((own, sent)) = self.chain.split_first() else { return false };
        self.verifiers.iter().any(|it| it.has_withdrawn(own, sent, UnixTime::now()) && !it.is_of_namesake(&self.chain))
    }

    fn is_trusted(&self) -> bool {
        let Some((own, sent)) = self.chain.split_first() else { return false };
        self.verifiers.iter().any(|it| it.still_trusts(own, sent, UnixTime::now()))
    }
}

impl PartialEq for Standing {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tls, &other.tls) && self.intermediates == other.intermediates
    }
}

impl Eq for Standing {}
