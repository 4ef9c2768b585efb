//! Events that the clients of a test report to the checker, such as sent and received messages, and properties of these
//! clients, such as the QoS of a publisher.

use super::loss::{Holder, Loss};

/// Event that a client of a test has seen. The checker gets the events in their order. Publishers, subscribers
/// (*sinks*), retained messages and changing subscriptions (*slots*), and wills are numbered from 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A publisher sent a message for the first time.
    Sent(Message),
    /// A publisher sent a message again.
    Repeated(Message),
    /// A publisher received PUBACK or PUBREC for a message. The second field is the number of the node.
    Acked(Message, usize),
    /// The broker refused a message. It is unknown whether the broker has stored it.
    Refused(Message),
    /// A subscriber connected.
    Connected {
        /// Number of the subscriber.
        sink: usize,
        /// Whether the broker had a session of the subscriber.
        session_present: bool,
    },
    /// A message reached a subscriber.
    Delivered(Delivery),
    /// A subscriber received PUBREL, so the packet id of the message is free again.
    Released {
        /// Number of the subscriber.
        sink: usize,
        /// Packet id in the PUBREL.
        packet_id: u16,
    },
    /// A subscriber received a message that nobody published, or that was altered.
    Foreign {
        /// Number of the subscriber.
        sink: usize,
        /// Description of the message.
        what: String,
    },
    /// A persistent session of a publisher is gone, although the broker had acknowledged it.
    SessionLost {
        /// Number of the publisher.
        publisher: usize,
    },
    /// A fault began or ended. Raft leaders may change, and sessions may move to other nodes.
    Fault,
    /// Nodes are lost, and a restore, a recovery or a promotion follows. Missing sessions, duplicates and the order of
    /// messages are judged when it ends.
    RollbackBegins,
    /// The rollback has announced that the range with this state has lost all its data.
    Emptied(Holder),
    /// The rollback has announced this loss, and all clients have their sessions and subscriptions again.
    RollbackEnds(Loss),
    /// These nodes have no contact to a majority, and must not acknowledge anything from 0.5 s later on. An empty list
    /// means that all nodes are connected again.
    Isolated(Vec<usize>),
    /// A client began to set or clear a retained message. The version of each message rises with every change.
    Set {
        /// Number of the retained message.
        slot: usize,
        /// New version of the retained message.
        version: u64,
        /// Whether the retained message is cleared.
        clear: bool,
    },
    /// The broker acknowledged the change of a retained message.
    SetAcked {
        /// Number of the retained message.
        slot: usize,
        /// Version of the retained message that was acknowledged.
        version: u64,
    },
    /// A new subscriber (*reader*) requested all retained messages.
    LookupBegins {
        /// Number of the reader. Each reader requests the retained messages again only after it has received all of
        /// them.
        reader: usize,
    },
    /// A reader received a retained message in answer to its subscription.
    LookupFound {
        /// Number of the new subscriber (*reader*).
        reader: usize,
        /// Number of the retained message.
        slot: usize,
        /// Version in the retained message.
        version: u64,
    },
    /// The broker acknowledged the subscription of a reader. Later changes of retained messages reach it as live
    /// messages.
    LookupSubscribed {
        /// Number of the new subscriber (*reader*).
        reader: usize,
    },
    /// A reader received a change of a retained message as a live message.
    LookupHeard {
        /// Number of the new subscriber (*reader*).
        reader: usize,
        /// Number of the retained message.
        slot: usize,
        /// Version in the live message.
        version: u64,
    },
    /// A reader has received all retained messages that the broker had for it.
    LookupEnds {
        /// Number of the new subscriber (*reader*).
        reader: usize,
    },
    /// A client began to add or remove a subscription. It changes each subscription only after the previous change has
    /// ended.
    Switching {
        /// Number of the subscription.
        slot: usize,
        /// Whether the subscription is added.
        on: bool,
    },
    /// The broker acknowledged the change of a subscription.
    Switched {
        /// Number of the subscription.
        slot: usize,
    },
    /// The broker will never acknowledge the change of a subscription, because the connection ended.
    SwitchUnknown {
        /// Number of the subscription.
        slot: usize,
    },
    /// The test published a message to the topic of a changing subscription, to find out whether the subscription
    /// exists.
    Probed {
        /// Number of the subscription.
        slot: usize,
        /// Whether the subscriber received the message.
        reached: bool,
    },
    /// The broker accepted a client with a will.
    WillSet {
        /// Number of the will.
        will: usize,
    },
    /// The connection of a client with a will ended.
    WillEnds {
        /// Number of the will.
        will: usize,
        /// Whether the connection ended with DISCONNECT; `None` if it is unknown whether the DISCONNECT arrived.
        clean: Option<bool>,
    },
    /// The wills so far may wait for ten minutes, because their clients were sent to another region.
    WillsDeferred,
    /// At the end of the run, the cluster stores a will that it has scheduled for the next ten minutes.
    WillScheduled {
        /// Number of the will.
        will: usize,
    },
    /// A will reached a subscriber.
    WillSeen {
        /// Number of the will.
        will: usize,
        /// Whether the will may arrive a second time, because it carries DUP or the subscriber has reconnected.
        repeated: bool,
    },
    /// The test counted the open connections with a client id for which two clients had competed.
    Owners {
        /// Number of the client id.
        client: usize,
        /// Number of open connections.
        alive: usize,
    },
}

/// Identity of a message: its publisher and the number that the publisher gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// Number of the publisher.
    pub publisher: usize,
    /// Number of the message, from 0.
    pub number: u64,
}

/// Delivery of a message to a subscriber.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// Number of the subscriber.
    pub sink: usize,
    /// Publisher and number of the message.
    pub message: Message,
    /// QoS with which the broker delivered the message.
    pub qos: u8,
    /// DUP flag of the PUBLISH.
    pub dup: bool,
    /// Packet id of the PUBLISH; 0 at QoS 0.
    pub packet_id: u16,
}

/// Properties of a publisher that the checker needs.
#[derive(Clone, Copy, Debug)]
pub struct Source {
    /// QoS of the publisher's messages.
    pub qos: u8,
    /// Number of the publisher's topics. Message `n` goes to topic `n` mod `topics`.
    pub topics: u64,
}

/// Properties of a subscriber that the checker needs.
#[derive(Clone, Debug)]
pub struct Sink {
    /// Publishers to whose messages the subscriber has subscribed.
    pub publishers: Vec<usize>,
    /// Kind of the subscriber, which decides what messages it must receive.
    pub kind: SinkKind,
}

/// Kind of a subscriber, which decides what messages it must receive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SinkKind {
    /// A persistent session that subscribed before the first message. It must receive all messages.
    Persistent,
    /// A persistent session in the shared group with this number. Each message must reach one member of the group.
    Member(usize),
    /// A session that ends with its connection. The subscriber may miss messages.
    Live,
    /// All workers of a group that reads a stream. Each message must reach one, the first time in order.
    Workers,
    /// A client that reads a whole stream on each connection. It must find each QoS 2 message only once.
    Reader,
}

impl SinkKind {
    pub(super) fn reads_stream(self) -> bool {
        matches!(self, Self::Workers | Self::Reader)
    }
}
