//! Test helpers of this crate: short ways to create requests, messages and wills.

use base_types::{
    ClientId, ClientKey, Incarnation, Message, NodeId, NodeRun, QoS, SubscriptionFilter, TenantId, TopicName, WallMs,
};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{
    Adopts, Attach, FullPolicy, Groups, InboxReceiver, Insert, Origin, PendingWill, QueueLimits, WillSender,
};
use std::sync::Arc;

pub(crate) const NODE: NodeId = NodeId(7);
pub(crate) const RUN: NodeRun = NodeRun { node: NODE, incarnation: Incarnation(3) };
pub(crate) const START: WallMs = WallMs(1_000_000);

pub(crate) fn client(name: &str) -> ClientId {
    ClientId::new(name).unwrap()
}

pub(crate) fn inbox(name: &str) -> ClientKey {
    ClientKey { tenant: TenantId::default(), client: client(name) }
}

pub(crate) const LIMITS: QueueLimits =
    QueueLimits { messages: 1000, bytes: 1 << 20, when_full: FullPolicy::DropOldest };

pub(crate) fn attach(name: &str, expiry_secs: u32) -> Attach {
    Attach {
        inbox: inbox(name),
        clean_start: false,
        expiry_secs,
        owner: "ann".into(),
        adopts: Adopts::default(),
        rules: inbox_api::SessionRules::Unknown,
        node: RUN,
        since: 0,
        will: None,
        limits: LIMITS,
        expected: None,
    }
}

pub(crate) fn message(payload: &[u8]) -> Message {
    Message {
        topic: TopicName::new("t").unwrap(),
        payload: Bytes::copy_from_slice(payload),
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    }
}

pub(crate) fn will(delay_secs: u32) -> PendingWill {
    PendingWill {
        message: Arc::new(message(b"will")),
        delay_secs,
        expiry_secs: None,
        owner: ByteString::new(),
        sender: WillSender::default(),
    }
}

pub(crate) fn to(name: &str, incarnation: u64) -> InboxReceiver {
    InboxReceiver {
        client: client(name),
        incarnation,
        qos: QoS::AtLeastOnce,
        retain: false,
        subscription_identifiers: Vec::new(),
        groups: Groups::default(),
    }
}

pub(crate) fn insert(payload: &[u8], receivers: Vec<InboxReceiver>) -> Insert {
    Insert {
        tenant: TenantId::default(),
        message: Arc::new(message(payload)),
        receivers,
        origin: Origin::None,
        chain: None,
    }
}

/// Returns a list of `count` shared subscriptions.
pub(crate) fn groups(count: usize) -> Groups {
    let mut groups = Groups::default();
    for number in 0..count {
        let text: ByteString = format!("$share/{number}/t").into();
        let Ok(SubscriptionFilter::Shared(shared)) = SubscriptionFilter::parse(&text) else { panic!("not shared") };
        groups.append(&Groups::of(&shared));
    }
    groups
}
