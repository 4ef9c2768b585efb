//! Insight into the queue of a bridge's local session, which only a bridge in a node has.

use crate::bridge::Boxed;
use base_types::{PacketId, TopicName};

/// Messages that wait for the bridge at the local broker.
pub trait LocalQueue: Send + Sync {
    /// Returns their number, if it is known.
    fn length(&self) -> Option<u64>;

    /// Returns whether the broker is adding the retained messages for a new subscription. It adds them in batches, so
    /// the length of the queue doesn't show how many are left.
    fn is_copying(&self) -> bool;

    /// Returns whether a retained message with this topic waits behind the last message that the bridge has received,
    /// and has not expired.
    fn has_retained(&self, topic: &TopicName, last_received: Option<PacketId>) -> bool;

    /// Waits until a quorum confirms that no other node had taken over the session at the time of the call.
    fn until_held(&self) -> Boxed<'_, ()>;
}
