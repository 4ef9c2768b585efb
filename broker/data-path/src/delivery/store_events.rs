//! Notifies the connections and background tasks of this node about changes in the stores of the persistent sessions
//! and the retained messages, such as new messages and due wills.

use crate::delivery::live::Matching;
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::delivery::node::Node;
use crate::delivery::routes::Ended;
use base_types::{ClientKey, Message, SubscriptionFilter, TenantId};
use inbox_api::{InboxListener, PendingWill, SessionVersion};
use mqtt_codec::ReasonCode;
use retain_store::api::{Position, RetainListener};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, mpsc};
use tracing::{debug, warn};

/// Maximum number of due wills that wait to be published, and of ended sessions whose subscription routes wait to be
/// removed. If there are more, their store reports them again later.
pub(crate) const QUEUE_MAX: usize = 16 * 1024;

/// Listener for changes of the persistent sessions and the retained messages. The stores call it while they apply
/// entries of the Raft log, so its methods never wait.
pub struct StoreEvents {
    node: OnceLock<Arc<Node>>,
    wills: mpsc::Sender<(ClientKey, SessionVersion, PendingWill)>,
    ended: mpsc::Sender<Ended>,
    adopted: Arc<Notify>,
}

/// Due wills and ended sessions that wait for the background tasks of the node.
pub struct EventQueues {
    /// Wills that are due, for [`run_wills`](crate::delivery::wills::run_wills).
    pub(crate) wills: mpsc::Receiver<(ClientKey, SessionVersion, PendingWill)>,
    /// Ended sessions, for [`run_ended`](crate::delivery::routes::run_ended).
    pub(crate) ended: mpsc::Receiver<Ended>,
    /// Notified when sessions of another cluster were imported, for
    /// [`run_adopted`](crate::delivery::routes::run_adopted).
    pub(crate) adopted: Arc<Notify>,
}

impl StoreEvents {
    pub fn new() -> (Arc<Self>, EventQueues) {
        let (wills, due_wills) = mpsc::channel(QUEUE_MAX);
        let (ended, ended_sessions) = mpsc::channel(QUEUE_MAX);
        let adopted = Arc::new(Notify::new());
        let queues = EventQueues { wills: due_wills, ended: ended_sessions, adopted: Arc::clone(&adopted) };
        (Arc::new(Self { node: OnceLock::new(), wills, ended, adopted }), queues)
    }

    /// Sets the node whose connections learn about changes in the stores from now on.
    pub fn connect(&self, node: &Arc<Node>) {
        // This is called once, at the start of the node.
        drop(self.node.set(Arc::clone(node)));
        let position = node.retain.position();
        node.live_read().advance_to(position);
    }

    fn queue_ended(&self, inbox: &ClientKey, incarnation: u64, subscriptions: Vec<SubscriptionFilter>) {
        if self.ended.try_send(Ended { inbox: inbox.clone(), incarnation, subscriptions }).is_err() {
            debug!(client = %inbox.client, "the subscription routes of this client's ended session are removed later, because too many sessions end at once");
        }
    }

    /// Sends a command to the shard (thread) that serves the client of a persistent session, if the client is connected
    /// to this node.
    fn send(&self, inbox: &ClientKey, command: impl FnOnce(crate::delivery::live::SessionRef) -> ShardCommand) {
        if let Some(node) = self.node.get()
            && let Some(session) = node.registry.find(inbox)
            && let Some(shard) = node.shards.get(usize::from(session.shard))
        {
            shard.send(command(session));
        }
    }
}

impl InboxListener for StoreEvents {
    fn queued(&self, inbox: &ClientKey, _: SessionVersion) {
        self.send(inbox, ShardCommand::Queued);
    }

    fn will_due(&self, inbox: &ClientKey, version: SessionVersion, will: PendingWill) {
        if self.wills.try_send((inbox.clone(), version, will)).is_err() {
            debug!(client = %inbox.client, "the will of this client is published later, because too many wills are due at once");
        }
    }

    fn ended(&self, inbox: &ClientKey, incarnation: u64, subscriptions: Vec<SubscriptionFilter>) {
        if !subscriptions.is_empty() {
            self.queue_ended(inbox, incarnation, subscriptions);
        }
    }

    fn ended_with_queue(&self, inbox: &ClientKey, incarnation: u64) {
        self.queue_ended(inbox, incarnation, Vec::new());
    }

    fn adopted(&self) {
        self.adopted.notify_one();
    }

    fn fenced(&self, inbox: &ClientKey, version: SessionVersion) {
        self.send(inbox, |session| ShardCommand::Fenced(session, version, ReasonCode::SessionTakenOver));
    }

    fn interrupted(&self, inbox: &ClientKey, version: SessionVersion) {
        // A client that is told of a takeover may not connect again.
        self.send(inbox, |session| ShardCommand::Fenced(session, version, ReasonCode::ServerBusy));
    }
}

impl RetainListener for StoreEvents {
    fn published(&self, upto: Position, messages: &[(TenantId, Arc<Message>)]) {
        let Some(node) = self.node.get() else { return };
        let (mut commands, mut targets) = (Vec::new(), Vec::new());
        {
            // A SUBSCRIBE needs the write lock. So it begins either before these messages and receives them here, or
            // after them and reads them from the store of the retained messages.
            let live = node.live_read();
            live.advance_to(upto);
            for (tenant, message) in messages.iter().filter(|(tenant, _)| live.subscriptions_of(tenant) > 0) {
                commands.resize_with(node.shards.len(), Vec::new);
                let publisher = message.publisher.clone().map(|client| ClientKey { tenant: tenant.clone(), client });
                let from = publisher.and_then(|publisher| node.registry.find(&publisher));
                live.matches(tenant, message, from, Matching::Ordered, &mut targets);
                node.to_commands(message, &mut targets, Authorize::AfterCatchUp, &mut commands);
            }
        }
        for (shard, commands) in node.shards.iter().zip(&mut commands) {
            shard.send_all(commands);
        }
    }

    fn missed(&self) {
        let Some(node) = self.node.get() else { return };
        if node.live_read().subscription_count().all == 0 {
            return;
        }
        warn!(
            "this node lagged behind and loaded a Raft snapshot instead of each change of the retained messages, so its subscribers may have missed some of these changes. This node disconnects subscribers without a persistent session, so that they connect again"
        );
        node.end_live_subscribers();
    }
}
