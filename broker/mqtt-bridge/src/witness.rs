//! Remembers across restarts and failovers that the remote broker has a session for a bridge, so that its loss is
//! noticed. The record is a subscription of the replicated local session, to a topic on which nobody publishes.

use crate::bridge::{LOCAL, REMOTE};
use base_types::{PacketId, QoS, RetainHandling};
use mqtt_client::{Client, ClientError, explain};
use mqtt_codec::{SubAck, Subscribe, SubscribeFilter};

/// Start of the topic filter with which the local session of a bridge records its remote session.
pub const WITNESS_PREFIX: &str = "$remote-session-";

pub(crate) struct Witness {
    filter: String,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// The local session may lack the record.
    Blank,
    /// The local session had the record when the bridge started.
    Found,
    /// The record was sent over the current connection to the local broker, with this packet id until its SUBACK.
    Sent(Option<PacketId>),
}

impl Witness {
    /// Creates the witness for one client id at one broker. A bridge that is moved elsewhere has lost no session.
    pub(crate) fn new(client_id: &str, url: &str) -> Self {
        let remote = crc32fast::hash(format!("{client_id}@{url}").as_bytes());
        Self { filter: format!("{WITNESS_PREFIX}{remote:08x}"), state: State::Blank }
    }

    /// Takes the record out of the subscriptions of the local session.
    pub(crate) fn find(&mut self, subscriptions: &mut Vec<String>) {
        if let Some(at) = subscriptions.iter().position(|filter| *filter == self.filter) {
            subscriptions.remove(at);
            self.state = State::Found;
        }
    }

    /// Returns whether an earlier run of the bridge had a remote session.
    pub(crate) fn has_seen_session(&self) -> bool {
        self.state == State::Found
    }

    /// Follows a CONNACK. The local broker gets the record again, and a lost remote session is reported only once.
    pub(crate) fn connected(&mut self, broker: usize, has_session: bool) {
        if let (LOCAL, State::Sent(_), _) | (REMOTE, State::Found, false) = (broker, self.state, has_session) {
            self.state = State::Blank;
        }
    }

    /// Records in the local session that the remote broker has granted a subscription.
    pub(crate) async fn record(&mut self, local: &mut Client) -> Result<(), ClientError> {
        if matches!(self.state, State::Sent(_)) {
            return Ok(());
        }
        let filter = SubscribeFilter {
            filter: self.filter.as_str().into(),
            qos: QoS::AtMostOnce,
            no_local: false,
            retain_as_published: false,
            retain_handling: RetainHandling::DontSend,
        };
        let (subscription_identifier, user_properties) = Default::default();
        let subscribe =
            Subscribe { packet_id: PacketId::MIN, subscription_identifier, user_properties, filters: vec![filter] };
        self.state = State::Sent(Some(local.subscribe(subscribe).await?));
        Ok(())
    }

    /// Handles a SUBACK of the local broker. Returns the reason if it refuses the record.
    pub(crate) fn answered(&mut self, suback: &SubAck) -> Option<String> {
        if self.state != State::Sent(Some(suback.packet_id)) {
            return None;
        }
        self.state = State::Sent(None);
        suback.reason_codes.first().filter(|code| code.is_error()).map(|code| explain(*code, None))
    }
}
