//! Accepts connections from other nodes and authenticates them.

use crate::log_limit::LogLimit;
use crate::net::{TcpListener, TcpStream};
use crate::refusal::Refusal;
use crate::responder;
use crate::shared::Shared;
use base_task::isolated;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// Accepts connections until this node stops.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener) {
    // A failed attempt names no peer, so all of them share one limit.
    let errors_log = LogLimit::<()>::default();
    loop {
        match listener.accept().await {
            Ok((tcp, addr)) => shared.handshakes.clone().spawn(&shared, tcp, addr),
            Err(error) => {
                // Usually the process has no file descriptors left. A pause gives other tasks time to close some.
                if errors_log.is_due((), Instant::now()) {
                    tracing::warn!(
                        %error,
                        "can't accept connections from other nodes: {error}; is the limit of open files too low?"
                    );
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Incoming connections that have not authenticated yet. When there are too many, a new one replaces the oldest. Nodes
/// of the cluster authenticate within a few milliseconds, so the oldest is not one of theirs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Handshakes(Arc<Mutex<Tasks>>);

#[derive(Debug, Default)]
struct Tasks {
    last_number: u64,
    running: BTreeMap<u64, AbortHandle>,
}

impl Handshakes {
    fn spawn(self, shared: &Arc<Shared>, tcp: TcpStream, addr: SocketAddr) {
        let mut tasks = self.0.lock();
        if tasks.running.len() >= shared.bounds.handshakes
            && let Some((_, oldest)) = tasks.running.pop_first()
        {
            oldest.abort();
            shared.stats.refused(&Refusal::TooMany);
        }
        tasks.last_number += 1;
        let number = tasks.last_number;
        let (shared_, this) = (Arc::clone(shared), self.clone());
        let task = shared.spawn(isolated("handshake of a node"), async move {
            let accepting = shared_.authenticator.accept(tcp, |hello| shared_.admit(hello));
            let accepted = tokio::time::timeout(shared_.timing.accept, accepting).await;
            if this.0.lock().running.remove(&number).is_none() {
                return;
            }
            match accepted.unwrap_or(Err(Refusal::Slow)) {
                Ok((stream, hello)) => {
                    let shared = Arc::clone(&shared_);
                    shared_.spawn(
                        isolated("connection from a node").long_lived(),
                        responder::run(shared, stream, hello, addr),
                    );
                }
                Err(refusal) => shared_.refused(addr, &refusal, true),
            }
        });
        tasks.running.insert(number, task);
    }
}
