//! Members of a shared subscription that are connected to this node and have no persistent session.

use super::table::Subscriber;
use super::{SessionRef, Target};
use crate::delivery::routing::publisher_of;
use base_types::{Message, QoS, SharedFilter, SharedMode, TenantId};
use mqtt_auth::{Access, Permissions, Principal};
use parking_lot::Mutex;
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
    principal: Principal,
    /// Permissions of the client. They are kept until the access rules change.
    permissions: Mutex<Permissions>,
}

impl Member {
    pub(super) fn new(subscriber: Subscriber, principal: &Principal) -> Self {
        // The access rules never have the generation 0, so the first message compiles the permissions.
        Self { subscriber, principal: principal.clone(), permissions: Mutex::new(Permissions::nothing(0)) }
    }

    /// Replaces what is known about the login of the client.
    pub(super) fn renew(&mut self, principal: &Principal) {
        (self.principal, self.permissions) = (principal.clone(), Mutex::new(Permissions::nothing(0)));
    }

    fn may_receive(&self, message: &Message, access: &Access) -> bool {
        let mut permissions = self.permissions.lock();
        if permissions.generation() != access.generation() {
            *permissions = access.permissions(&self.principal);
        }
        permissions.may_connect() && permissions.may_receive(&message.topic)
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

    /// Chooses the member that gets a message, among those whom the access rules allow to receive it.
    pub(super) fn pick(
        &self,
        mode: SharedMode,
        message: &Message,
        access: &Access,
        hasher: &impl BuildHasher,
    ) -> Option<Target> {
        let may_receive = |member: &&Member| member.may_receive(message, access);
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
