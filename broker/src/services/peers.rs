//! Sends a [`Question`] to another node, and encodes the answer for the way back.

use axum::http::StatusCode;
use base_rpc::{CallError, Lane, Mesh, Service};
use base_types::NodeId;
use management::{Ask, AskError, Question};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::time::Duration;

/// Time limit for the answer of another node to an operator's request ([`Question`]). Some requests have a longer limit
/// ([`Question::timeout`]).
const DEADLINE: Duration = Duration::from_secs(5);
/// Last byte of a question from a node that checks API tokens against the tables. Releases up to 0.3.0 don't send it,
/// and skip it as whitespace.
const KNOWS_TABLES: u8 = b'\n';

/// Answer to an operator's request ([`Question`]) that another node passed on, encoded as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Answer {
    Found(Value),
    Refused(String),
    /// The node could not fulfil the request. Nodes of earlier releases report this as `Refused`.
    Failed(String),
    /// The node refused the request for a reason that has an HTTP status of its own. Nodes of earlier releases don't
    /// know this form, and ask nothing to which it is the answer.
    Status(u16, String),
}

impl From<Result<Value, AskError>> for Answer {
    fn from(answer: Result<Value, AskError>) -> Self {
        match answer {
            Ok(value) => Self::Found(value),
            Err(AskError::Refused(why)) => Self::Refused(why),
            Err(AskError::TooLarge(why)) => Self::Status(StatusCode::PAYLOAD_TOO_LARGE.as_u16(), why),
            Err(AskError::Status(status, why)) => Self::Status(status.as_u16(), why),
            Err(AskError::Failed(why) | AskError::Away(why)) => Self::Failed(why),
        }
    }
}

impl From<Answer> for Result<Value, AskError> {
    fn from(answer: Answer) -> Self {
        Err(match answer {
            Answer::Found(value) => return Ok(value),
            Answer::Refused(why) => AskError::Refused(why),
            Answer::Failed(why) => AskError::Failed(why),
            Answer::Status(status, why) => match StatusCode::from_u16(status) {
                Ok(status) => AskError::Status(status, why),
                Err(_) => AskError::Refused(why),
            },
        })
    }
}

/// Sends a question to another node, and returns its answer.
pub(crate) async fn ask<Q: Ask>(mesh: &dyn Mesh, to: NodeId, question: Q) -> Result<Q::Answer, AskError> {
    Q::decode(call(mesh, to, &question.into()).await?)
}

/// Like [`ask`], for a question that this node only passes on.
pub(crate) async fn call(mesh: &dyn Mesh, to: NodeId, question: &Question) -> Result<Value, AskError> {
    let mut body = question.to_bytes()?;
    body.push(KNOWS_TABLES);
    let deadline = question.timeout().max(DEADLINE);
    let answer =
        mesh.call(to, Lane::Bulk, Service::ADMIN, body.into(), deadline).await.map_err(|error| match error {
            CallError::Refused { .. } => {
                AskError::Away("the node is starting, or its older release does not know this request".to_owned())
            }
            error => AskError::Away(error.to_string()),
        })?;
    let answer: Answer = serde_json::from_slice(&answer)
        .map_err(|error| AskError::Away(format!("the answer of the node can't be read: {error}")))?;
    answer.into()
}

/// Refuses the question of an older release once this node `has_switched` to the tables. That release gets no replica
/// of them, so it accepts API tokens that have been removed.
pub(crate) fn check_sender(body: &[u8], has_switched: bool) -> Result<(), AskError> {
    if has_switched && body.last() != Some(&KNOWS_TABLES) {
        let why = "the cluster has been upgraded, and refuses requests through nodes of older releases; upgrade this \
                   node, or use another one";
        return Err(AskError::Refused(why.to_owned()));
    }
    Ok(())
}

/// Reads the id of a node, 16 hexadecimal digits.
pub(crate) fn node_id(text: &str) -> Result<NodeId, String> {
    let id = u64::from_str_radix(text, 16);
    id.map(NodeId).map_err(|_| format!("{text:?} is no node id; `hermod status` shows the ids of all nodes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_release_is_answered_only_until_the_switch() {
        let old = Question::from(management::ask::Tenants).to_bytes().unwrap();
        let new = [&old[..], &[KNOWS_TABLES]].concat();
        assert!(Question::from_bytes(&new).is_some());
        let answered = |has_switched| [&old, &new].map(|body| check_sender(body, has_switched).is_ok());
        assert_eq!([answered(false), answered(true)], [[true, true], [false, true]]);
    }

    #[test]
    fn an_error_of_another_node_keeps_its_http_status() {
        for (sent, received) in [
            (AskError::absent("no user"), AskError::absent("no user")),
            (AskError::conflict("busy"), AskError::conflict("busy")),
            (AskError::TooLarge("2 MB".into()), AskError::Status(StatusCode::PAYLOAD_TOO_LARGE, "2 MB".into())),
            (AskError::Refused("wrong".into()), AskError::Refused("wrong".into())),
            (AskError::Failed("no leader".into()), AskError::Failed("no leader".into())),
        ] {
            let answer = serde_json::to_vec(&Answer::from(Err(sent))).unwrap();
            let answer: Answer = serde_json::from_slice(&answer).unwrap();
            assert_eq!(Result::from(answer), Err(received));
        }
    }
}
