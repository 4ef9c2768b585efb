//! Members of a shared subscription that are connected to this node and have no persistent session.

use super::member_rights::MemberRights;
use super::table::Subscriber;
use super::{SessionRef, Target};
use crate::delivery::routing::publisher_of;
use base_types::{Message, QoS, SharedFilter, SharedMode, TenantId};
use mqtt_auth::{Access, Principal};
use std::hash::BuildHasher;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug)]
pub(super) struct Group {
    name: Arc<(TenantId, SharedFilter)>,
    pub(super) members: Vec<Member>,
    /// Counter by which the members of the shared subscription take turns.
    next: AtomicUsize,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) subscriber: Subscriber,
    rights: MemberRights,
}

impl Member {
    pub(super) fn new(subscriber: Subscriber, principal: &Principal) -> Self {
        Self { subscriber, rights: MemberRights::new(principal) }
    }

    /// Replaces what is known about the login of the client.
    pub(super) fn renew(&mut self, principal: &Principal) {
        self.rights = MemberRights::new(principal);
    }
}

impl Group {
    pub(super) fn new(tenant: &TenantId, filter: &SharedFilter) -> Self {
        Self { name: Arc::new((tenant.clone(), filter.clone())), members: Vec::new(), next: AtomicUsize::new(0) }
    }

    pub(super) fn find(&mut self, session: SessionRef) -> Option<&mut Member> {
        self.members.iter_mut().find(|member| member.subscriber.session == session)
    }

    pub(super) fn subscribers(&self) -> impl Iterator<Item = &Subscriber> {
        self.members.iter().map(|member| &member.subscriber)
    }

    pub(super) fn has_member_for(&self, message: &Message, access: &Access) -> bool {
        self.members.iter().any(|member| member.rights.may_receive(message, access))
    }

    /// Chooses the member that gets a message, among those whom the access rules allow to receive it.
    pub(super) fn pick(
        &self,
        mode: SharedMode,
        message: &Message,
        access: &Access,
        hasher: &impl BuildHasher,
    ) -> Option<Target> {
        let may_receive = |member: &&Member| member.rights.may_receive(message, access);
        let member = match mode {
            SharedMode::Any => {
                let at = self.next.fetch_add(1, Ordering::Relaxed) % self.members.len().max(1);
                let (earlier, from) = self.members.split_at(at);
                from.iter().chain(earlier).find(may_receive)
            }
            SharedMode::Ordered => {
                // Rendezvous hashing: if a member leaves, only the publishers that it served get a new member.
                let score = |member: &&Member| hasher.hash_one((publisher_of(message), member.subscriber.session));
                self.members.iter().filter(may_receive).max_by_key(score)
            }
        };
        let target = member?.subscriber.target(message.qos, message.retain);
        Some(Target { group: (target.qos > QoS::AtMostOnce).then(|| Arc::clone(&self.name)), ..target })
    }
}
