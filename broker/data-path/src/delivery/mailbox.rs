//! Queue through which other threads send commands to a shard, a thread that serves a part of the client connections.

use crate::delivery::arrival::{Arrival, BridgeArrival};
use crate::delivery::live::{SessionRef, Target};
use base_types::{Message, SubscriptionFilter, SubscriptionOptions};
use inbox_api::{SessionVersion, WillFate};
use mqtt_codec::ReasonCode;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};

/// Queue of commands for a shard. Each push holds the lock only briefly, and the shard takes all commands at once.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    commands: Mutex<Vec<ShardCommand>>,
    arrived: Notify,
    /// Size of the messages in the queue, in bytes. A message counts once for each command that contains it, and
    /// [`DELIVERY_BYTES`] for each receiver.
    bytes: AtomicUsize,
    withholds_much: AtomicBool,
}

/// Size of the messages that wait for one shard, in bytes, above which all shards stop reading from publishers. This
/// bounds the queue (P6 in `docs/promises.md`).
const BYTES_HIGH: usize = 32 << 20;
/// Size that each receiver of a waiting message counts for. It keeps the deliveries that wait for a shard to about
/// 10 ms of work, because logins wait behind them.
const DELIVERY_BYTES: usize = 1024;

/// Time at which a shard may decide whether a client gets a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authorize {
    /// At once, by the access changes that this node knows.
    AtOnce,
    /// Only with a recent confirmation, because the message may be newer than a revocation that this node lacks.
    AfterCatchUp,
}

/// Request to a shard, the thread that serves a part of the client connections.
#[derive(Debug)]
pub enum ShardCommand {
    /// Accept a new connection.
    Arrival(Arrival),
    /// A bridge that runs in this node has connected.
    BridgeArrival(BridgeArrival),
    /// Deliver a message to sessions of this shard.
    Deliver { message: Arc<Message>, targets: SmallVec<Target, 1>, authorize: Authorize },
    /// Notify a persistent session that its stored queue has new messages.
    Queued(SessionRef),
    /// End a connection that no longer owns its persistent session, usually because the client has connected again.
    /// Contains the identifier by which the store recognized this connection as the owner, and the reason that
    /// the client gets.
    Fenced(SessionRef, SessionVersion, ReasonCode),
    /// Disconnect a client. `done` is dropped once another connection can take over the session, and this ends the wait
    /// of the caller.
    Kick { session: SessionRef, reason: ReasonCode, will: WillFate, done: Option<oneshot::Sender<()>> },
    /// End a connection without a stored session, because its client has had a newer connection to another node.
    Replaced(SessionRef),
    /// A connection stays, although another user has connected with its client id and got this larger number. Without a
    /// stored session, it publishes under that number from now on, so that its messages don't count as late.
    Outlived(SessionRef, u64),
    /// Return the topic filters of a session.
    Filters { session: SessionRef, answer: oneshot::Sender<Vec<Box<str>>> },
    /// Subscribe on behalf of a client, or unsubscribe if there are no options. The answer is an error if the client is
    /// not allowed to subscribe to the filter.
    ChangeSubscription {
        session: SessionRef,
        filter: SubscriptionFilter,
        options: Option<SubscriptionOptions>,
        answer: oneshot::Sender<Result<(), ReasonCode>>,
    },
    /// Answer once all earlier commands are executed.
    Barrier(oneshot::Sender<()>),
    /// Clients of this node without a persistent session missed messages. Disconnect them, so that they subscribe
    /// again.
    Missed,
    /// Users, access rules, bans or settings of tenants have changed. Disconnect the clients that are no longer allowed
    /// to connect.
    AccessChanged,
    /// Disconnect all clients, and then end the thread of the shard.
    Shutdown { wills: WillFate, reason: ReasonCode },
    /// Give up the connections that are left after `Shutdown`, so that the thread of the shard ends and closes them.
    End,
}

impl ShardCommand {
    /// Returns the size of the message in this command and of its deliveries, in bytes; 0 if it has none.
    fn bytes(&self) -> usize {
        if let Self::Deliver { message, targets, .. } = self {
            message.cost() + targets.len() * DELIVERY_BYTES
        } else {
            0
        }
    }
}

impl Mailbox {
    pub(crate) fn push(&self, command: ShardCommand) {
        self.bytes.fetch_add(command.bytes(), Ordering::Relaxed);
        let mut commands = self.commands.lock();
        let was_empty = commands.is_empty();
        commands.push(command);
        drop(commands);
        if was_empty {
            self.arrived.notify_one();
        }
    }

    /// Adds all `commands` to the queue with one lock and one wake-up, and leaves the list empty.
    pub(crate) fn push_all(&self, commands: &mut Vec<ShardCommand>) {
        self.bytes.fetch_add(commands.iter().map(ShardCommand::bytes).sum(), Ordering::Relaxed);
        let mut queue = self.commands.lock();
        let was_empty = queue.is_empty();
        queue.append(commands);
        drop(queue);
        if was_empty {
            self.arrived.notify_one();
        }
    }

    /// Makes [`Mailbox::arrived`] return although there may be no command.
    pub(crate) fn wake(&self) {
        self.arrived.notify_one();
    }

    /// Records whether too many of the messages that the shard has taken wait until it has caught up.
    pub(crate) fn set_withholds_much(&self, withholds_much: bool) {
        self.withholds_much.store(withholds_much, Ordering::Relaxed);
    }

    /// Returns whether publishers must wait until the shard has taken its commands, or withholds fewer messages.
    pub(crate) fn is_congested(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) > BYTES_HIGH || self.withholds_much.load(Ordering::Relaxed)
    }

    /// Moves all commands to `into`, which must be empty. The memory of `into` is used for the next commands. Returns
    /// whether they are much work.
    pub(crate) fn take(&self, into: &mut Vec<ShardCommand>) -> bool {
        std::mem::swap(&mut *self.commands.lock(), into);
        self.bytes.swap(0, Ordering::Relaxed) > BYTES_HIGH / 8
    }

    /// Waits until commands have arrived since the last [`Mailbox::take`].
    pub(crate) async fn arrived(&self) {
        self.arrived.notified().await;
    }
}

/// Sends commands to a shard from other threads.
#[derive(Clone, Debug)]
pub struct ShardHandle {
    mailbox: Arc<Mailbox>,
    runtime: Arc<OnceLock<Handle>>,
}

impl ShardHandle {
    pub(crate) fn new() -> Self {
        Self { mailbox: Arc::default(), runtime: Arc::default() }
    }

    /// Records the runtime of the shard's thread.
    pub(crate) fn runs_on(&self, runtime: &Handle) {
        self.runtime.get_or_init(|| runtime.clone());
    }

    /// Returns the runtime of the shard's thread, once that thread is started.
    pub(crate) fn runtime(&self) -> Option<Handle> {
        self.runtime.get().cloned()
    }

    /// Returns the queue from which the shard takes its commands.
    pub(crate) fn mailbox(&self) -> &Arc<Mailbox> {
        &self.mailbox
    }

    pub fn send(&self, command: ShardCommand) {
        self.mailbox.push(command);
    }

    /// Sends all `commands` at once, and leaves the list empty.
    pub(crate) fn send_all(&self, commands: &mut Vec<ShardCommand>) {
        if !commands.is_empty() {
            self.mailbox.push_all(commands);
        }
    }

    pub(crate) fn is_congested(&self) -> bool {
        self.mailbox.is_congested()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{QoS, TopicName};

    #[test]
    fn small_messages_congest_a_mailbox_if_they_have_many_receivers() {
        let (topic, (payload, properties), qos) = (TopicName::new("t").unwrap(), Default::default(), QoS::AtMostOnce);
        let message = Message { topic, payload, qos, retain: false, properties, expires_at: None, publisher: None };
        let session = SessionRef { shard: 0, slot: 0, generation: 0 };
        let target = Target::new(session, SubscriptionOptions::default(), qos, false);
        for (receivers, is_congested) in [(1, false), (1000, true)] {
            let (mailbox, targets) = (Mailbox::default(), smallvec::from_elem(target.clone(), receivers));
            for _ in 0..100 {
                let (message, targets) = (Arc::new(message.clone()), targets.clone());
                mailbox.push(ShardCommand::Deliver { message, targets, authorize: Authorize::AtOnce });
            }
            assert_eq!(mailbox.is_congested(), is_congested);
        }
    }
}
