//! Resolves the names of the seeds again and again, so that this node follows changes of the name service.

use crate::member::Joined;
use crate::net;
use crate::seeds::Resolved;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// Time after which the other names don't wait for a look-up any longer. The look-up itself goes on: the C library
/// waits 5 s for a name server that does not answer, before it asks the next one.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A name, and the look-up of it that is in progress.
struct Name {
    name: String,
    running: Option<(Instant, JoinHandle<io::Result<Vec<SocketAddr>>>)>,
}

impl Name {
    /// Begins a look-up, unless one is in progress.
    fn begin<F>(&mut self, look_up: impl Fn(String) -> F)
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        self.running.get_or_insert_with(|| {
            (Instant::now(), base_task::critical("name look-up").spawn(look_up(self.name.clone())))
        });
    }

    /// Returns the result of the look-up, or the reason why there is none at the time `until`.
    async fn result(&mut self, until: Instant) -> Result<Vec<SocketAddr>, String> {
        let Some((since, running)) = &mut self.running else { return Err("the name is not resolved yet".into()) };
        let Ok(ended) = timeout_at(until, running).await else {
            return Err(format!("the name service has not answered for {} s", since.elapsed().as_secs()));
        };
        self.running = None;
        ended.map_err(io::Error::other).flatten().map_err(|error| format!("can't be resolved: {error}"))
    }
}

/// Resolves the names of the seeds repeatedly: every second while the node still looks for other nodes, and every 5 s
/// after that.
pub(crate) async fn repeatedly(
    names: Vec<String>,
    me: SocketAddr,
    local: SocketAddr,
    resolved: mpsc::Sender<Vec<Resolved>>,
    joined: watch::Receiver<Joined>,
) {
    run(names, me, local, resolved, joined, async |name: String| net::resolve(&name).await).await;
}

async fn run<F>(
    names: Vec<String>,
    me: SocketAddr,
    local: SocketAddr,
    resolved: mpsc::Sender<Vec<Resolved>>,
    mut joined: watch::Receiver<Joined>,
    look_up: impl Fn(String) -> F,
) where
    F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
{
    let all_literal = names.iter().all(|name| name.parse::<SocketAddr>().is_ok());
    let mut names: Vec<Name> = names.into_iter().map(|name| Name { name, running: None }).collect();
    loop {
        names.iter_mut().for_each(|name| name.begin(&look_up));
        let until = Instant::now() + TIMEOUT;
        let mut seeds = Vec::with_capacity(names.len());
        for name in &mut names {
            let addresses = match name.result(until).await {
                Err(cause) => Err(cause),
                Ok(found) => {
                    let mut addresses = Vec::new();
                    for address in found.into_iter().filter(|address| address.is_ipv4() || local.is_ipv6()) {
                        addresses.push((address, is_mine(address, me, local).await));
                    }
                    Ok(addresses)
                }
            };
            seeds.push(Resolved { name: name.name.clone(), addresses });
        }
        if resolved.send(seeds).await.is_err() || all_literal {
            return;
        }
        let pause = if matches!(*joined.borrow_and_update(), Joined::Looking { .. }) { 1 } else { 5 };
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(pause)) => {}
            () = resolved.closed() => return,
        }
    }
}

async fn is_mine(address: SocketAddr, me: SocketAddr, local: SocketAddr) -> bool {
    address == me
        || address == local
        || local.ip().is_unspecified() && address.port() == local.port() && net::is_local(address.ip()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: u8) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, host], 7000))
    }

    /// The C library waits 5 s for a dead name server, and then asks the next one.
    #[tokio::test(start_paused = true)]
    async fn a_slow_look_up_goes_on_and_delays_no_other_name() {
        let (resolved, mut results) = mpsc::channel(1);
        let (_joined, joined) = watch::channel(Joined::Looking { since: Instant::now() });
        let look_up = async |name: String| {
            let (seconds, address) = if name == "slow:7000" { (4, at(2)) } else { (0, at(3)) };
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Ok(vec![address])
        };
        let names = ["slow:7000", "quick:7000"].map(str::to_owned).to_vec();
        tokio::spawn(run(names, at(1), at(1), resolved, joined, look_up));
        let first = results.recv().await.unwrap();
        assert_eq!(first[0].addresses, Err("the name service has not answered for 2 s".to_owned()));
        assert_eq!(first[1].addresses, Ok(vec![(at(3), false)]));
        let second = results.recv().await.unwrap();
        assert_eq!(second[0].addresses, Ok(vec![(at(2), false)]));
    }
}
