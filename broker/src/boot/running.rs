//! A running node: how it begins to serve clients, and how it shuts down.

use super::sockets::MqttSocket;
use crate::cluster::Membership;
use crate::operators::readiness::Ready;
use crate::services::bridges::Bridges;
use crate::services::drain::reconnect_secs;
use crate::services::standby;
use crate::services::streams::declared::Declared;
use base_kv::{Host, Range};
use base_kv_api::RangeClient;
use base_task::{critical, service};
use futures_util::FutureExt;
use hermod_data_path::delivery::arrival::ConnectionLimit;
use hermod_data_path::delivery::cleanup;
use hermod_data_path::delivery::mailbox::ShardCommand;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::store_events::StoreEvents;
use hermod_data_path::listener;
use hermod_data_path::listener::{Acceptor, ConnectionRate};
use hermod_data_path::sessions::SESSIONS;
use inbox_api::WillFate;
use inbox_store::InboxStore;
use management::Condition;
use mqtt_codec::ReasonCode;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

/// Interval between two log messages with the reason why the node does not accept clients yet.
const REMIND_EVERY: Duration = Duration::from_secs(5);

/// Conditions of the cluster that can keep any store from starting.
const KEEP_FROM_JOINING: [Condition; 3] = [Condition::Membership, Condition::UpgradeMissing, Condition::SeedMissing];

/// Time for which connections to a starting node wait in the kernel's queue. Most starts take less.
const START_GRACE: Duration = Duration::from_secs(8);
const QUORUM_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sockets for clients on which this node accepts no connections yet.
pub(super) struct Listeners {
    waiting: Vec<(TcpListener, Acceptor)>,
    stop: CancellationToken,
}

impl Listeners {
    /// Accepts connections on all sockets from now on.
    pub(super) fn accept(&mut self) {
        for (socket, acceptor) in self.waiting.drain(..) {
            let name = Arc::clone(&acceptor.setup.listener);
            if let Err(error) = listener::start(socket, acceptor, self.stop.clone()) {
                error!(%error, "the listener {name} accepts no clients, because the event loop can't watch its socket");
            }
        }
    }

    /// Turns clients away if the start takes longer than [`START_GRACE`], so that they try another node. Never returns.
    pub(super) async fn refuse_while_starting(&mut self, ready: &Ready) {
        tokio::time::sleep(START_GRACE).await;
        loop {
            let lacks_quorum =
                ready.status.as_ref().is_some_and(|status| !status.keeps_from_serving(&status.diagnoses()).is_empty());
            ready.node.conditions.set(Condition::StartingWithoutQuorum, lacks_quorum);
            self.accept();
            tokio::time::sleep(QUORUM_POLL_INTERVAL).await;
        }
    }
}

/// Parts of a running node that are needed to serve clients and to stop the node.
pub(crate) struct Running {
    pub(super) ready: Arc<Ready>,
    pub(super) node: Arc<Node>,
    pub(super) host: Arc<Host>,
    /// Membership in the cluster; `None` for a node without a cluster.
    pub(super) membership: Option<Arc<Membership>>,
    /// Store of the persistent sessions and its listener, until [`Running::resume_sessions`] connects them. `None` in a
    /// cluster.
    pub(super) resuming: Option<(Arc<InboxStore>, Arc<StoreEvents>)>,
    /// Streams of the configuration, until [`Running::create_streams`] takes them.
    pub(super) declared: Option<Declared>,
    pub(super) bridges: Arc<Bridges>,
    /// Handle of each store's Raft group (range), with the name of the store.
    pub(super) ranges: Vec<(&'static str, Range)>,
    /// Threads that serve the clients (shards).
    pub(super) threads: Vec<JoinHandle<()>>,
    /// Sockets for clients. [`Running::serve`] takes them, and leaves this list empty.
    pub(super) sockets: Vec<MqttSocket>,
    pub(super) limit: ConnectionLimit,
    pub(super) connections_per_sec: u32,
    pub(super) stop_accepting: CancellationToken,
    pub(super) stop_services: CancellationToken,
    pub(super) stop_http: CancellationToken,
    /// Address of the HTTP API.
    pub(crate) api_at: Option<SocketAddr>,
    /// First address for MQTT over plain TCP.
    pub(crate) plain_at: Option<SocketAddr>,
    /// Value of `shutdownGraceSec`. A stopping node waits for at most 80 % of this time until its clients are
    /// disconnected. The rest is meant for closing the stores, which has no time limit.
    pub(super) grace: Duration,
}

impl Running {
    /// Waits until the replica of each store on this node has applied all committed Raft entries. If this node gets no
    /// replica of the persistent sessions, waits until it knows all of them. Meanwhile logs regularly which store is
    /// not up to date, and why.
    pub(super) async fn wait_for_stores(&self) {
        for (store, range) in &self.ranges {
            let mut ready = std::pin::pin!(async {
                match *store {
                    // This node may use the persistent sessions without a replica.
                    SESSIONS => self.node.inbox.ready().await,
                    _ => range.ready().await,
                }
            });
            while tokio::time::timeout(REMIND_EVERY, &mut ready).await.is_err() {
                let mut why =
                    self.membership.as_ref().map(|membership| membership.status.problems()).unwrap_or_default();
                why.retain(|reason| reason.store() == Some(store) || KEEP_FROM_JOINING.contains(&reason.condition()));
                let why: Vec<_> = why.iter().map(|reason| format!("{}: {}", reason.what, reason.why)).collect();
                let why =
                    if why.is_empty() { "the replica on this node is catching up".to_owned() } else { why.join("; ") };
                info!(
                    store,
                    why, "this node accepts no clients yet, because its replica of store {store} is not up to date"
                );
            }
        }
    }

    /// Creates the streams of the configuration, so that they get the first message. A service goes on with those that
    /// can't be created now.
    pub(super) async fn create_streams(&mut self) {
        let Some(mut declared) = self.declared.take() else { return };
        declared.create_before_serving().await;
        let stop = self.stop_services.clone();
        service("declared streams", &self.stop_services, stop.run_until_cancelled_owned(declared.run()).map(drop));
    }

    /// Gives the clients of a node without a cluster time to connect again, before their wills are published.
    pub(super) async fn resume_sessions(&mut self) {
        let Some((inbox, events)) = self.resuming.take() else { return };
        let mut resumed = std::pin::pin!(inbox.resume(self.node.run));
        let resumed = loop {
            match tokio::time::timeout(REMIND_EVERY, &mut resumed).await {
                Ok(resumed) => break resumed,
                Err(_) => info!(
                    "this node accepts no clients yet, because it still marks the sessions of its last run as disconnected"
                ),
            }
        };
        if let Err(error) = resumed {
            warn!(
                %error,
                "wills may be published before their clients can connect again after this restart, because the sessions \
                 of these clients could not be changed; check the disk"
            );
        }
        inbox.listen(events);
    }

    pub(super) fn start_cleanup(&self) {
        service(
            "housekeeping",
            &self.stop_services,
            cleanup::run_housekeeping(Arc::clone(&self.node), self.stop_services.clone()),
        );
    }

    /// Sends all clients to other nodes when the cluster excludes this process, because an operator evicted the node or
    /// another process uses its node id. The node serves clients again only after a restart.
    pub(super) fn stop_serving_when_excluded(&self) {
        let Some(membership) = self.membership.clone() else { return };
        let (node, host, ready) = (Arc::clone(&self.node), Arc::clone(&self.host), Arc::clone(&self.ready));
        let (stop_accepting, stop) = (self.stop_accepting.clone(), self.stop_services.clone());
        critical("exclusion").long_lived().spawn(async move {
            let why = tokio::select! {
                () = stop.cancelled() => return,
                why = membership.excluded() => why,
            };
            node.conditions.set(Condition::Stopping, true);
            error!(
                %why,
                "this node sends its clients to other nodes and accepts no new ones, because the cluster has excluded it; \
                 restart this node"
            );
            // From now on `/health` fails, so that a supervisor restarts the node.
            let _ = ready.cast_out.set(why);
            stop_accepting.cancel();
            end_sessions(&node, ReasonCode::UseAnotherServer);
            host.hand_over().await;
        });
    }

    /// Takes the sockets for clients. Also returns their URLs, with the names that listeners have.
    pub(super) fn listeners(&mut self) -> (Vec<String>, Listeners) {
        let rate = Arc::new(ConnectionRate::new(self.connections_per_sec, self.node.clock.now()));
        let (mut urls, mut waiting) = (Vec::new(), Vec::new());
        for MqttSocket { socket, setup, connections, url, name } in self.sockets.drain(..) {
            urls.push(name.map_or_else(|| url.clone(), |name| format!("{url} ({name})")));
            let (node, limit) = (Arc::clone(&self.node), self.limit.clone());
            waiting.push((socket, Acceptor { setup, connections, node, limit, rate: Arc::clone(&rate) }));
        }
        (urls, Listeners { waiting, stop: self.stop_accepting.clone() })
    }

    /// Hands the Raft leadership of all stores over to other nodes. If a store would lose its majority without this
    /// node, first waits until enough other nodes run. This wait ends after 30 s, or earlier if the future `at_once`
    /// completes. Returns the reason code of the DISCONNECT for the clients.
    pub(super) async fn hand_over(&self, at_once: impl Future<Output = ()>) -> ReasonCode {
        let Some(membership) = &self.membership else { return ReasonCode::ServerShuttingDown };
        let others_stay = membership.prepare_to_stop(at_once).await;
        self.host.hand_over().await;
        // The region may have become a standby a moment ago, which decides how long the wills wait.
        standby::apply(&self.node, &membership.status);
        if others_stay { ReasonCode::UseAnotherServer } else { ReasonCode::ServerShuttingDown }
    }

    /// Disconnects all clients, and waits until the threads that serve them have ended.
    pub(super) async fn disconnect_clients(&mut self, reason: ReasonCode) {
        end_sessions(&self.node, reason);
        let threads = std::mem::take(&mut self.threads);
        // The supervisor has reported the panic of a thread already.
        let join = move || threads.into_iter().for_each(|thread| drop(thread.join()));
        let joined = critical("end of shards").spawn_blocking(join);
        // The rest of the grace period remains for closing the stores.
        let timeout = self.grace.mul_f32(0.8);
        if tokio::time::timeout(timeout, joined).await.is_err() {
            warn!(
                "some clients have not disconnected within {:.1} s, so their connections are closed; raise \
                 `shutdownGraceSec` to give them more time",
                timeout.as_secs_f32()
            );
            self.node.shards.iter().for_each(|shard| shard.send(ShardCommand::End));
        }
    }

    pub(super) async fn close_stores(&self) {
        if let Err(error) = self.host.shutdown().await {
            warn!(
                %error,
                "the last changes could not be written to the stores. No acknowledged message is lost, because the next \
                 start restores these changes from the Raft log; check the disk"
            );
        }
    }

    pub(super) async fn leave_cluster(&self) {
        if let Some(membership) = &self.membership {
            membership.cluster.leave().await;
            membership.rpc.shutdown().await;
        }
    }
}

/// Disconnects all clients of this node with this reason code.
fn end_sessions(node: &Node, reason: ReasonCode) {
    let wills = fate_of_wills(node);
    for shard in node.shards.iter() {
        shard.send(ShardCommand::Shutdown { wills, reason });
    }
}

/// Returns what becomes of the wills when this node stops. By default, a will is published only if its client does not
/// connect again soon. If `NoLWTWhenServerShuttingDown` is false, all wills are published as after a lost connection,
/// except on a standby, whose clients have to leave anyway.
fn fate_of_wills(node: &Node) -> WillFate {
    if node.tenants.defaults().no_lwt_when_server_shutting_down || node.conditions.has(Condition::Standby) {
        WillFate::Defer { secs: reconnect_secs(node) }
    } else {
        WillFate::Publish
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hermod_data_path::testing::Cluster;

    #[tokio::test]
    async fn the_clients_of_a_standby_that_stops_have_ten_minutes_to_reconnect() {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        assert_eq!(fate_of_wills(node), WillFate::Defer { secs: 20 });
        node.conditions.set(Condition::Standby, true);
        assert_eq!(fate_of_wills(node), WillFate::Defer { secs: 600 });
    }
}
