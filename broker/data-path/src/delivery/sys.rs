//! The latest `$SYS/broker/…` messages, which subscribers get like retained messages.

use super::node::Node;
use crate::tenants::Tenant;
use crate::tenants::quotas::Quota;
use crate::tenants::usage::Traffic;
use base_types::{Message, QoS, TopicName};
use bytes::Bytes;
use std::sync::Arc;

fn message(suffix: &str, value: String) -> Option<Arc<Message>> {
    Some(Arc::new(Message {
        topic: TopicName::new(format!("$SYS/broker/{suffix}")).ok()?,
        payload: value.into(),
        qos: QoS::AtMostOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    }))
}

impl Node {
    /// Replaces the messages about the whole cluster. Each value comes with its topic below `$SYS/broker/`.
    pub fn set_sys_messages(&self, values: Vec<(String, String)>) {
        *self.sys.write() = values.into_iter().filter_map(|(suffix, value)| message(&suffix, value)).collect();
    }

    /// Returns the latest `$SYS/broker/…` messages for the clients of a tenant.
    pub fn sys_messages(&self, tenant: &Tenant) -> Vec<Arc<Message>> {
        if !self.tenants.are_several() {
            return self.sys.read().clone();
        }
        let all = tenant.meter.tally().all;
        let figures = [
            ("clients/connected", all[Quota::Connections]),
            ("publish/messages/received", all[Traffic::Received]),
            ("publish/messages/sent", all[Traffic::Sent]),
            ("publish/messages/dropped", all[Traffic::Dropped]),
            ("publish/bytes/received", all[Traffic::ReceivedBytes]),
            ("publish/bytes/sent", all[Traffic::SentBytes]),
            ("retained messages/count", all[Quota::RetainTopics]),
            ("store/messages/bytes", all.stored_bytes()),
            ("subscriptions/count", all.subscriptions()),
        ];
        let own = figures.into_iter().filter_map(|(suffix, value)| message(suffix, value.to_string()));
        let sys = self.sys.read();
        let is_public =
            |message: &&Arc<Message>| ["/version", "/uptime"].iter().any(|end| message.topic.as_str().ends_with(end));
        sys.iter().filter(is_public).cloned().chain(own).collect()
    }
}
