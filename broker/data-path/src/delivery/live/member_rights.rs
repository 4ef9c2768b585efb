//! Permissions of a connected member of a shared subscription, which any thread can check before it chooses the member.

use base_types::Message;
use mqtt_auth::{Access, Permissions, Principal};
use parking_lot::Mutex;

#[derive(Debug)]
pub(super) struct MemberRights {
    principal: Principal,
    /// Permissions of the client. They are kept until the access rules change.
    permissions: Mutex<Permissions>,
}

impl MemberRights {
    pub(super) fn new(principal: &Principal) -> Self {
        // The access rules never have the generation 0, so the first message compiles the permissions.
        Self { principal: principal.clone(), permissions: Mutex::new(Permissions::nothing(0)) }
    }

    pub(super) fn may_receive(&self, message: &Message, access: &Access) -> bool {
        let mut permissions = self.permissions.lock();
        if permissions.generation() != access.generation() {
            *permissions = access.permissions(&self.principal);
        }
        permissions.may_connect() && permissions.may_receive(&message.topic)
    }
}
