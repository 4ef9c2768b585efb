//! Sends a message of a shared subscription to another member, because the one chosen before has not taken it.

use super::chosen::insert_for;
use super::denials::{Denials, with_denial};
use super::groups::inbox_receiver;
use super::{DeliveryPath, Picked, Receivers};
use crate::delivery::batch::BatchTarget;
use crate::delivery::node::Node;
use crate::delivery::receipt::Receipt;
use crate::delivery::remote::Unwilling;
use base_types::{ClientKey, Message, NodeId, QoS, SharedFilter, TenantId};
use inbox_api::GroupId;
use std::sync::Arc;

/// State of the search for a member that takes a message.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Search<'a> {
    /// Nodes that had no clean session for the message, or did not answer.
    pub(crate) tried: &'a [NodeId],
    /// Nodes that did not answer, or have lost the connection of the chosen member. Their persistent members are chosen
    /// only if a queue gets the message.
    pub(crate) silent: &'a [NodeId],
    /// Set if other nodes were asked which of their members would take the message.
    pub(crate) unwilling: Option<&'a Unwilling>,
    /// Set while the acknowledgement of the message waits for the search.
    pub(crate) receipt: Option<&'a Receipt>,
}

impl Node {
    /// Sends a message to another member. Returns whether there was one in the message's `generation`.
    pub(crate) fn deliver_to_group(
        self: &Arc<Self>,
        tenant: &TenantId,
        generation: u32,
        shared: &SharedFilter,
        message: &Arc<Message>,
        search: Search<'_>,
    ) -> bool {
        let picked = self.pick_member(tenant, shared, message, search);
        picked.is_some_and(|picked| {
            self.is_of_generation(&picked, tenant, generation, search)
                && self.deliver_to_member(picked, tenant, shared, message, search)
        })
    }

    /// Like [`Self::deliver_to_group`], for a message that a persistent session was to get directly, and that has not
    /// reached its connection.
    pub(crate) fn deliver_missed(
        self: &Arc<Self>,
        tenant: &TenantId,
        generation: u32,
        group: GroupId,
        message: &Arc<Message>,
        search: Search<'_>,
    ) -> bool {
        let shared = self.find_group(tenant, group, message);
        shared.is_some_and(|shared| self.deliver_to_group(tenant, generation, &shared, message, search))
    }

    /// Like [`Self::deliver_to_group`], for a message that a persistent session was to get directly, and may not
    /// receive. Records the denial.
    pub(crate) fn deliver_denied(
        self: &Arc<Self>,
        (ClientKey { tenant, client }, incarnation): (&ClientKey, Option<u64>),
        generation: u32,
        group: GroupId,
        message: &Message,
        search: Search<'_>,
    ) -> bool {
        let Some(group) = self.find_members(tenant, group, message) else { return false };
        // A batch names only the client, whose earlier sessions may still have routes.
        let routed = || group.inboxes.iter().find(|it| it.client == *client && self.may_be_member(tenant, it));
        let incarnation = incarnation.or_else(|| routed().map(|it| it.incarnation)).unwrap_or_default();
        let Some(message) = with_denial(message, client, incarnation) else { return false };
        let picked = self.pick_except(tenant, &group.filter, &message, search, &Denials::of(&message));
        picked.is_some_and(|picked| {
            self.is_of_generation(&picked, tenant, generation, search)
                && self.deliver_to_member(picked, tenant, &group.filter, &Arc::new(message), search)
        })
    }

    /// Returns whether a member belongs to the tenant in which a message was published. Fails the receipt if not.
    fn is_of_generation(&self, picked: &Picked, tenant: &TenantId, generation: u32, search: Search<'_>) -> bool {
        // Clients and other nodes compare the generation themselves, so only a queue needs readable tenants.
        let is_own = self.routes_belong_to(tenant, generation)
            || !matches!(picked, Picked::Inbox(_)) && self.tenants.generation(tenant) == generation;
        search.receipt.filter(|_| !is_own).inspect(|receipt| receipt.fail());
        is_own
    }

    /// Like [`Self::deliver_to_group`], for a member that is already chosen.
    pub(super) fn deliver_to_member(
        self: &Arc<Self>,
        picked: Picked,
        tenant: &TenantId,
        shared: &SharedFilter,
        message: &Arc<Message>,
        search: Search<'_>,
    ) -> bool {
        match picked {
            Picked::Live(target) => self.deliver_from_outside(message, &mut vec![target]),
            Picked::Node(node) => self.send_to_node(node, tenant, &BatchTarget::Group(shared.clone()), message, search),
            Picked::Inbox(member) => {
                let receiver = inbox_receiver(shared, member, message);
                if receiver.qos > QoS::AtMostOnce {
                    self.queue_with_receipt(insert_for(tenant, message, receiver), search.receipt);
                    return true;
                }
                // Such a delivery needs neither a queue nor a quorum.
                let mut to = Receivers { inboxes: vec![receiver], ..Receivers::default() };
                self.address_sessions(tenant, message, DeliveryPath::default(), &mut to);
                self.deliver_everywhere(tenant, message, &mut to.live, &to.nodes, search);
            }
        }
        true
    }
}
