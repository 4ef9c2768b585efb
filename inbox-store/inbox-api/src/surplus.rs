//! Tells what is left of a delivery when some of the subscriptions that it has merged are withdrawn.

use crate::{GroupId, Groups};
use base_types::{QoS, SubscriptionFilter, SubscriptionOptions};

/// Part of a delivery that none of the session's remaining subscriptions calls for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Surplus {
    /// Highest QoS of the remaining subscriptions. `None` if there are none.
    pub above: Option<QoS>,
    /// Identifiers of the withdrawn subscriptions.
    pub subscription_identifiers: Vec<u32>,
    /// Shared subscriptions whose other members must get the message.
    pub groups: Groups,
}

impl Surplus {
    /// Returns a whole delivery with these identifiers and shared subscriptions.
    #[must_use]
    pub fn whole(subscription_identifiers: &[u32], groups: &Groups) -> Self {
        Self { above: None, subscription_identifiers: subscription_identifiers.to_vec(), groups: groups.clone() }
    }

    /// Subtracts a remaining subscription that [fits](Groups::fits) the message.
    pub fn subtract(&mut self, filter: &SubscriptionFilter, options: SubscriptionOptions) {
        self.above = self.above.max(Some(options.qos));
        self.subscription_identifiers.retain(|id| Some(*id) != options.identifier);
        if let SubscriptionFilter::Shared(shared) = filter {
            drop(self.groups.extract(|id| id == GroupId::of(shared)));
        }
    }

    /// Returns whether a delivery with this QoS has to leave the queue. No message is kept for a QoS 0 subscription.
    #[must_use]
    pub fn is_all(&self, qos: QoS) -> bool {
        self.above < Some(qos.min(QoS::AtLeastOnce))
    }

    /// Returns whether a delivery with this QoS stays as it is.
    #[must_use]
    pub fn is_nothing(&self, qos: QoS) -> bool {
        self.above >= Some(qos) && self.subscription_identifiers.is_empty() && self.groups.is_empty()
    }
}
