//! The gate through which every message enters. [`Node::publish`] requires a [`Permit`], and only this file issues one.
//!
//! A publisher first takes a [`Pass`], which checks the node's conditions and that its routes are up to date. One pass
//! serves a batch of messages. [`Pass::admit`] then checks the quotas and streams for each message.

use super::conditions::Conditions;
use super::confirmation::FRESH_WAIT;
use super::node::Node;
use super::streams::StreamRefusal;
use crate::tenants::Tenant;
use crate::tenants::quotas::{Quota, Shortage};
use base_types::{Message, QoS};
use management::Condition;
use std::time::Instant;
use tokio::time::{timeout, timeout_at};

/// Way by which a message reaches this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// PUBLISH of a client or a bridge.
    Mqtt,
    Http,
    Will,
    Import,
}

impl Entrance {
    /// Returns whether quotas and streams can refuse a message. Wills and imported messages are exempt, because a
    /// broker has accepted them before.
    fn has_quotas(self) -> bool {
        matches!(self, Self::Mqtt | Self::Http)
    }
}

/// Reason why this node can't acknowledge any message now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Closed {
    #[error("{}", .0.alarm().why)]
    Condition(Condition),
    #[error("no leader has confirmed that this node knows all subscription routes; `hermod status` shows the cause")]
    Unconfirmed,
}

/// Reason why a message gets no permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotAdmitted {
    #[error("{0}")]
    Closed(Closed),
    #[error("{}", .0.text())]
    Shortage(Shortage),
    #[error("{0}")]
    Stream(StreamRefusal),
}

/// Proof that a message has passed the gate.
#[derive(Debug)]
pub struct Permit {
    generation: u32,
}

impl Permit {
    /// Returns the [generation](Tenant::generation) to which the publisher belongs.
    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }
}

#[cfg(feature = "sim")]
impl Permit {
    /// Returns a permit without any check. The simulator skips the checks on purpose, to prove that it finds the loss.
    pub(crate) fn unchecked() -> Self {
        Self { generation: 0 }
    }
}

/// State of the gate for a batch of one tenant's messages.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pass {
    entrance: Entrance,
    generation: u32,
    closed: Option<Closed>,
    queue_shortage: Option<Shortage>,
    storage_quota: Option<u64>,
}

impl Pass {
    /// Returns the pass for a publisher that has logged in during this generation of its tenant.
    #[inline]
    pub(crate) fn of_generation(self, generation: u32) -> Self {
        Self { generation, ..self }
    }

    /// Returns why the pass admits only messages with QoS 0, which nobody acknowledges.
    pub(crate) fn closed(&self) -> Option<Closed> {
        self.closed
    }

    /// Checks a message of the tenant for which the pass was taken.
    #[inline]
    pub(crate) fn admit(&self, node: &Node, tenant: &Tenant, message: &Message) -> Result<Permit, NotAdmitted> {
        if let Some(closed) = self.closed.filter(|_| message.qos > QoS::AtMostOnce) {
            return Err(NotAdmitted::Closed(closed));
        }
        if !self.entrance.has_quotas() {
            return Ok(Permit { generation: self.generation });
        }
        if let Some(shortage) = node.shortage(tenant, self.queue_shortage, message) {
            return Err(NotAdmitted::Shortage(shortage));
        }
        if message.qos > QoS::AtMostOnce
            && let Some(stream) = node
                .dist
                .refusing_stream(&tenant.id, message)
                .or_else(|| node.stream_over_quota(&tenant.id, self.storage_quota?, message))
        {
            return Err(NotAdmitted::Stream(node.refuse_for_stream(&tenant.id, message, &stream)));
        }
        Ok(Permit { generation: self.generation })
    }
}

impl Node {
    /// Returns a pass for messages that arrived at `since`, without waiting.
    #[inline]
    pub(crate) fn pass(&self, entrance: Entrance, tenant: &Tenant, now: Instant, since: Instant) -> Pass {
        let closed = match self.conditions.blocking_entrance(entrance) {
            Some(condition) => Some(Closed::Condition(condition)),
            None => (!self.confirmation.covers(now, since)).then_some(Closed::Unconfirmed),
        };
        let storage_quota = Quota::SessionBytes.limit(&tenant.settings());
        Pass {
            entrance,
            generation: tenant.generation(),
            closed,
            queue_shortage: tenant.queue_shortage(),
            storage_quota,
        }
    }

    /// Waits, without a time limit, until the gate is open for messages that arrived at `since`.
    pub(crate) async fn until_open(&self, entrance: Entrance, since: Instant) {
        self.conditions.until(|conditions| conditions.blocking_entrance(entrance).is_none()).await;
        self.confirmation.wait(&*self.clock, since).await;
    }

    /// Fails if a condition blocks an entrance. Waits up to [`FRESH_WAIT`] if it is brief, or the node is starting.
    pub async fn check_conditions(&self, entrance: Entrance) -> Result<(), Closed> {
        let ends_soon = |condition: Condition| condition == Condition::Starting || condition.row().is_brief;
        let is_decided = |it: &Conditions| !it.blocking_entrance(entrance).is_some_and(ends_soon);
        drop(timeout(FRESH_WAIT, self.conditions.until(is_decided)).await);
        self.conditions.blocking_entrance(entrance).map_or(Ok(()), |condition| Err(Closed::Condition(condition)))
    }

    /// Returns a permit for a single message. With QoS 1 or 2, and for a retained message or a will, waits up to
    /// [`FRESH_WAIT`] until the routes are up to date.
    pub async fn permit(&self, entrance: Entrance, tenant: &Tenant, message: &Message) -> Result<Permit, NotAdmitted> {
        self.check_conditions(entrance).await.map_err(NotAdmitted::Closed)?;
        let since = self.clock.now();
        let needs_routes = message.qos > QoS::AtMostOnce || message.retain || entrance == Entrance::Will;
        let (deadline, mut may_wait) = (tokio::time::Instant::now() + FRESH_WAIT, needs_routes);
        loop {
            if may_wait {
                may_wait = timeout_at(deadline, self.confirmation.wait(&*self.clock, since)).await.is_ok();
                // The recovery that ends this wait also makes the node reload its users.
                self.check_conditions(entrance).await.map_err(NotAdmitted::Closed)?;
            }
            let pass = self.pass(entrance, tenant, self.clock.now(), since);
            match pass.closed {
                // The confirmation has expired since it ended the wait.
                Some(Closed::Unconfirmed) if may_wait => {}
                Some(closed) if needs_routes => return Err(NotAdmitted::Closed(closed)),
                _ => return pass.admit(self, tenant, message),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, until};
    use base_types::{TenantId, TopicName};
    use bytes::Bytes;
    use futures_util::FutureExt;
    use std::time::Duration;

    #[tokio::test]
    async fn a_message_waits_again_if_its_confirmation_expires_before_the_last_check() {
        let cluster = Cluster::start(2).await;
        let node = &cluster.members[0].node;
        let tenant = node.tenants.find(&TenantId::default());
        let message = Message {
            topic: TopicName::new("t").unwrap(),
            payload: Bytes::new(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        };
        cluster.skip(Duration::from_secs(2));
        let mut permit = Box::pin(node.permit(Entrance::Http, &tenant, &message));
        assert!((&mut permit).now_or_never().is_none());
        let since = node.clock.now();
        until("the routes are confirmed", || node.confirmation.covers(node.clock.now(), since)).await;

        // This condition holds the message between its wait and the last check.
        node.conditions.set(Condition::AccessUnknown, true);
        assert!((&mut permit).now_or_never().is_none());
        cluster.skip(Duration::from_secs(2));
        node.conditions.set(Condition::AccessUnknown, false);
        assert_eq!(permit.await.err(), None);
    }
}
