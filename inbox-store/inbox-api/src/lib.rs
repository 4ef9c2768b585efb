//! Interface of persistent sessions: their stored state, message queue, acknowledgements and wills.
//!
//! An *inbox* is the stored part of a session: its subscriptions, the queue of QoS 1 and 2 messages, the packet ids of
//! QoS 2, the will, and the time at which all of this expires. Every session that outlives its connection, or has a
//! will, has an inbox. A connection owns the inbox under a [`SessionVersion`]. An operation with an older version is
//! refused and changes nothing.
//!
//! # Sequence numbers and packet ids
//! Entries of a queue are numbered from 1 without gaps. The packet id of an entry is `(seq - 1) % 65535 + 1`, so it
//! needs no stored state and is the same after a crash. A session must not have two entries in flight whose numbers
//! differ by 65,535 or more.

mod groups;
mod listener;
mod state;
mod surplus;
mod view;
mod will;

pub use groups::{GroupId, Groups, copy_number, seq_of_copy};
pub use listener::{AttachError, InboxError, InboxFuture, InboxListener, SubscriptionPage};
pub use state::{
    Adopts, Attach, Attached, ChosenMembers, Commit, Detach, DropCause, Entry, Freeing, FullPolicy, Giver,
    InboxReceiver, InboxStats, InboxSummary, Insert, InsertOutcome, LeftBehind, Origin, Ownership, PACKET_IDS,
    QueueFill, QueueLimits, SessionRules, SessionVersion, SubscriptionCount, packet_id_of, spanning,
};
pub use surplus::Surplus;
pub use view::InboxView;
pub use will::{DEFERRED_SECS, PendingWill, WillFate, WillSender};

/// Number of ranges over which the sessions are spread. The number is part of the stored data: the range of a session
/// follows from it.
pub const RANGES: usize = 8;
