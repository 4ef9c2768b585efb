//! TCP proxy between two nodes, with which tests break connections.

use base_rpc::net::{TcpListener, TcpStream};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// TCP proxy in front of a node. A test can cut its connections, or hold back all data.
pub struct Proxy {
    pub addr: SocketAddr,
    links: Arc<Mutex<Vec<AbortHandle>>>,
    flowing: watch::Sender<bool>,
}

impl Proxy {
    pub async fn to(target: SocketAddr) -> Self {
        Self::start(target, None).await
    }

    /// Starts a proxy that passes on a kilobyte in each `pause`.
    pub async fn slow(target: SocketAddr, pause: Duration) -> Self {
        Self::start(target, Some(pause)).await
    }

    async fn start(target: SocketAddr, pause: Option<Duration>) -> Self {
        let listener = TcpListener::bind(super::any_port()).await.unwrap();
        let addr = listener.local_addr().unwrap();
        let links: Arc<Mutex<Vec<AbortHandle>>> = Arc::default();
        let (flowing, flows) = watch::channel(true);
        let kept = Arc::clone(&links);
        tokio::spawn(async move {
            while let Ok((from, _)) = listener.accept().await {
                let flows = flows.clone();
                let link = tokio::spawn(async move {
                    let Ok(to) = TcpStream::connect(target).await else { return };
                    let ((a, b), (c, d)) = (from.into_split(), to.into_split());
                    tokio::join!(carry(a, d, flows.clone(), pause), carry(c, b, flows, pause));
                });
                kept.lock().push(link.abort_handle());
            }
        });
        Self { addr, links, flowing }
    }

    /// Breaks all connections.
    pub fn cut(&self) {
        self.links.lock().drain(..).for_each(|link| link.abort());
    }

    /// Holds back all data, while the connections stay open.
    pub fn freeze(&self) {
        self.flowing.send_replace(false);
    }

    pub fn thaw(&self) {
        self.flowing.send_replace(true);
    }
}

async fn carry(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut flows: watch::Receiver<bool>,
    pause: Option<Duration>,
) {
    let mut buffer = vec![0; if pause.is_some() { 1024 } else { 64 * 1024 }];
    while let Ok(n @ 1..) = from.read(&mut buffer).await {
        if flows.wait_for(|flows| *flows).await.is_err() || to.write_all(&buffer[..n]).await.is_err() {
            break;
        }
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
    }
    let _ = to.shutdown().await;
}
