//! Requests that one node sends to another on behalf of an operator, to get data or to make changes.
//!
//! Each is a type in [`crate::ask`], and travels as a variant of [`Question`].

use crate::{AskError, Question};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;

/// Maximum time to wait until a node answers an operator's request for data. After that, the response to the operator
/// lacks the data of this node.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time to wait until a node has disconnected clients, ended sessions, changed a subscription or begun its
/// maintenance or a rebalance for an operator.
const CHANGES_WITHIN: Duration = Duration::from_secs(30);

/// Question that names the type of its answer.
pub trait Ask: Into<Question> + Clone + Send + Sync + 'static {
    /// Answer of a node.
    type Answer: Serialize + DeserializeOwned + Send;

    /// Encodes an answer for the node that has asked.
    ///
    /// # Errors
    /// Fails if JSON can't express the answer.
    fn encode(answer: Self::Answer) -> Result<Value, AskError>;

    /// Decodes the answer of a node.
    ///
    /// # Errors
    /// Fails if the answer has another form, because the node runs another release.
    fn decode(answer: Value) -> Result<Self::Answer, AskError>;
}

pub(crate) fn encode(answer: impl Serialize) -> Result<Value, AskError> {
    serde_json::to_value(answer).map_err(|error| AskError::Refused(error.to_string()))
}

pub(crate) fn decode<T: DeserializeOwned>(answer: Value) -> Result<T, AskError> {
    serde_json::from_value(answer)
        .map_err(|error| AskError::Failed(format!("the answer of the node can't be read: {error}")))
}

/// Declares a type for each question, and the enum [`Question`] with a variant of the same form for each.
macro_rules! questions {
    ($($(#[$doc:meta])* $name:ident $(($inner:ty))? $({ $($fields:tt)* })? -> $answer:ty;)*) => {
        /// Request of an operator that one node sends to another, encoded as JSON. A node with another release refuses
        /// requests that it does not know.
        #[derive(Clone, Debug, Serialize, Deserialize)]
        #[serde(rename_all = "camelCase", rename_all_fields = "camelCase")]
        pub enum Question {
            /// Asks another question about the clients and messages of a tenant. All other questions are about the
            /// default tenant.
            OfTenant {
                /// Name of the tenant.
                tenant: String,
                /// Generation of the name on the node that asks. It is absent if a node asks itself, or runs 0.3.0.
                #[serde(skip_serializing_if = "Option::is_none")]
                generation: Option<u32>,
                /// Question about this tenant.
                question: Box<Question>,
            },
            $(#[doc = concat!("See [`", stringify!($name), "`].")] $name $(($inner))? $({ $($fields)* })?,)*
        }
        $(
            questions!(@type $(#[$doc])* $name $(($inner))? $({ $($fields)* })?);

            // Default methods would be compiled again in each crate that calls them.
            impl Ask for $name {
                type Answer = $answer;

                fn encode(answer: $answer) -> Result<Value, $crate::AskError> {
                    $crate::question::encode(answer)
                }

                fn decode(answer: Value) -> Result<$answer, $crate::AskError> {
                    $crate::question::decode(answer)
                }
            }
        )*
    };
    (@type $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])* #[derive(Clone, Debug)] pub struct $name;
        questions!(@from $name, $name => Self::$name);
    };
    (@type $(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])* #[derive(Clone, Debug)] pub struct $name(pub $inner);
        questions!(@from $name, $name(inner) => Self::$name(inner));
    };
    (@type $(#[$doc:meta])* $name:ident { $($(#[$about:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$doc])* #[derive(Clone, Debug)] pub struct $name { $($(#[$about])* pub $field: $type,)* }
        questions!(@from $name, $name { $($field),* } => Self::$name { $($field),* });
    };
    (@from $name:ident, $question:pat => $variant:expr) => {
        impl From<$name> for Question {
            fn from($question: $name) -> Self {
                $variant
            }
        }
    };
}
pub(crate) use questions;

impl Question {
    /// Encodes the request for another node.
    ///
    /// # Errors
    /// Fails if JSON can't express the request.
    pub fn to_bytes(&self) -> Result<Vec<u8>, AskError> {
        serde_json::to_vec(self).map_err(|error| AskError::Refused(error.to_string()))
    }

    /// Decodes the request of another node. Returns `None` if this release does not know the request.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }

    /// Returns the maximum time to wait for the answer to this request.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        match self {
            Self::OfTenant { question, .. } => question.timeout(),
            Self::Disconnect { .. }
            | Self::EndSessions { .. }
            | Self::EndSleepingSessions { .. }
            | Self::ChangeSubscription { .. }
            | Self::EndSessionsOfTenant { .. }
            | Self::Import(_)
            | Self::Streams
            | Self::Stream { .. }
            | Self::CreateStream(_)
            | Self::ChangeStream(_)
            | Self::DeleteStream { .. }
            | Self::SeekGroup { .. }
            | Self::SkipMessage { .. }
            | Self::Unread(_)
            | Self::DeleteGroup(_)
            | Self::StreamMessages(_)
            | Self::EndRestore { .. }
            | Self::OwnSurveys(_)
            | Self::RecoverOwn(_)
            | Self::PromoteOwn(_)
            | Self::SwitchRegion { .. }
            | Self::LimitLag { .. }
            | Self::PromoteRegion { .. }
            | Self::DeferWills
            | Self::Rebalance { goes_on: true }
            | Self::Drain { .. } => CHANGES_WITHIN,
            _ => ANSWERS_WITHIN,
        }
    }

    /// Returns whether a node answers this question for the tenant of [`Self::OfTenant`] alone, so that the token of a
    /// tenant may cause it. A new question counts as one about the whole cluster until it is listed here.
    pub(crate) fn stays_in_tenant(&self) -> bool {
        match self {
            Self::OfGoneNodes(question) => question.stays_in_tenant(),
            // `events::list` puts the tenant into the search.
            Self::Events(search) => search.tenant.is_some(),
            question => matches!(
                question,
                Self::Connections(_)
                    | Self::Sessions(_)
                    | Self::Clients { .. }
                    | Self::Client { .. }
                    | Self::Disconnect { .. }
                    | Self::EndSessions { .. }
                    | Self::EndSleepingSessions { .. }
                    | Self::ChangeSubscription { .. }
                    | Self::LiveReceivers { .. }
                    | Self::SessionReceivers { .. }
                    | Self::Retained(_)
                    | Self::TopicLevels { .. }
                    | Self::Publish(_)
                    | Self::Retain(_)
                    | Self::DeleteRetained { .. }
                    | Self::Streams
                    | Self::Stream { .. }
                    | Self::CreateStream(_)
                    | Self::ChangeStream(_)
                    | Self::DeleteStream { .. }
                    | Self::SeekGroup { .. }
                    | Self::SkipMessage { .. }
                    | Self::Unread(_)
                    | Self::DeleteGroup(_)
                    | Self::StreamMessages(_)
                    | Self::Trace(_)
                    | Self::Traffic
                    | Self::TenantIncidents { .. }
                    | Self::StoredTime
                    | Self::CalendarTime
                    | Self::Bans
                    | Self::AddBan(_)
                    | Self::RemoveBan { .. }
                    | Self::Tokens
                    | Self::AddToken(_)
                    | Self::RemoveToken { .. }
                    | Self::Users { .. }
                    | Self::UserCount
                    | Self::User { .. }
                    | Self::SomeUsers { .. }
                    | Self::AddUser(_)
                    | Self::ChangeUser(_)
                    | Self::ImportUsers(_)
                    | Self::RemoveUser { .. }
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_question_about_a_tenant_may_lack_its_generation_as_in_version_0_3_0() {
        for question in [
            json!({ "ofTenant": { "tenant": "acme", "question": "traffic" } }),
            json!({ "ofTenant": { "tenant": "acme", "generation": 0, "question": "traffic" } }),
        ] {
            let read: Question = serde_json::from_value(question.clone()).unwrap();
            assert_eq!(serde_json::to_value(read).unwrap(), question);
        }
    }

    /// During a rolling upgrade, nodes of version 0.1.0 pass on these questions, and get them from newer nodes. Both
    /// refuse unknown fields.
    #[test]
    fn nodes_of_version_0_1_0_understand_and_ask_the_same_questions() {
        let clients = json!({ "search": "a", "state": null, "node": null, "mqtt": null, "order": null, "after": null, "limit": 9 });
        let events =
            json!({ "clientId": "c", "event": null, "beforeMillis": null, "sinceMillis": null, "limit": null });
        for question in [
            json!({ "connections": clients }),
            json!({ "sessions": clients }),
            json!({ "clients": { "clientIds": ["c"] } }),
            json!({ "client": { "clientId": "c", "from": 0, "messages": 10 } }),
            json!({ "disconnect": { "clientIds": ["c"] } }),
            json!({ "endSessions": { "clientIds": ["c"] } }),
            json!({ "endSleepingSessions": { "sessions": [{ "clientId": "c", "asleepSinceMillis": 1 }] } }),
            json!({ "changeSubscription": { "clientId": "c", "filter": "a/#", "qos": 1 } }),
            json!({ "liveReceivers": { "topic": "a" } }),
            json!({ "sessionReceivers": { "topic": "a" } }),
            json!({ "retained": { "filter": "a/#", "after": null, "limit": null, "payloadBytes": 0 } }),
            json!({ "trace": { "client": "c", "topic": null, "after": null } }),
            json!({ "events": events }),
            json!({ "incidents": { "sinceMillis": 1 } }),
            json!("figures"),
            json!("currentFigures"),
            json!({ "drain": { "isDrained": true } }),
            json!("balancers"),
            json!({ "topicLevels": { "under": "a/" } }),
            json!({ "logLevel": { "filter": "info" } }),
        ] {
            let read: Question = serde_json::from_value(question.clone()).unwrap();
            assert_eq!(serde_json::to_value(read).unwrap(), question);
        }
    }
}
