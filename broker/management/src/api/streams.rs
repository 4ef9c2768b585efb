//! HTTP routes that manage and read streams.

use super::openapi::{DELETE, GET, POST, PUT, Route};
use super::{Management, Role};
use crate::model::{GroupChoice, StreamSettings};
use crate::question::Ask;
use crate::{Problem, ask};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 10] {
    use Role::{Administer, Operate, View};
    [
        Route::new(GET, "/streams", View, "Lists the streams with their groups").ask(ask::Streams),
        Route::new(GET, "/streams/{name}", View, "Shows a stream").ask_with(|OneStream { name }| ask::Stream { name }),
        Route::new(GET, "/streams/{name}/messages", View, "Lists messages of a stream").ask_with(ask::StreamMessages),
        Route::new(GET, "/streams/{name}/unread", View, "Counts the unread messages that a change would discard")
            .ask_with(ask::Unread),
        Route::new(POST, "/streams", Administer, "Creates a stream").take(
            async |management, caller, settings: StreamSettings| {
                let what = format!("create the stream {:?}", settings.name);
                let stream = management.attempt(&caller, &what, ask::CreateStream(settings)).await?;
                audit!(management.gate, &caller, {}, "created the stream {:?} for {:?}", stream.name, stream.topics);
                Ok(stream)
            },
        ),
        Route::new(PUT, "/streams", Administer, "Changes the topics or the retention of a stream").take(
            async |management, caller, settings: StreamSettings| {
                let what = format!("change the stream {:?}", settings.name);
                let stream = management.attempt(&caller, &what, ask::ChangeStream(settings)).await?;
                let (name, topics, seconds, bytes) =
                    (&stream.name, &stream.topics, stream.keep_seconds, stream.max_bytes);
                audit!(
                    management.gate,
                    &caller,
                    {},
                    "set the stream {name:?} to {topics:?}, {seconds} s and {bytes} bytes"
                );
                Ok(stream)
            },
        ),
        Route::new(DELETE, "/streams/{name}", Administer, "Deletes a stream with its messages and groups").act(
            async |management, caller, OneStream { name }| {
                let what = format!("delete the stream {name:?}");
                let stream = management.attempt(&caller, &what, ask::DeleteStream { name }).await?;
                let (name, messages) = (&stream.name, stream.messages);
                audit!(management.gate, &caller, {}, "deleted the stream {name:?} with {messages} messages");
                Ok(stream)
            },
        ),
        Route::new(
            POST,
            "/streams/{name}/groups/{group}/seek",
            Operate,
            "Moves a group to another place in its stream",
        )
        .act(async |management, caller, Seek { name, group, filter, to }| {
            let what = format!("move the group {group:?} of the stream {name:?} to {to:?}");
            let question = ask::SeekGroup { group: GroupChoice { name, group: group.clone(), filter }, to: to.clone() };
            let stream = management.attempt(&caller, &what, question).await?;
            audit!(management.gate, &caller, {}, "moved the group {group:?} of the stream {:?} to {to:?}", stream.name);
            Ok(stream)
        }),
        Route::new(POST, "/streams/{name}/groups/{group}/skip", Operate, "Skips the message that blocks a group").act(
            async |management, caller, Skip { name, group, filter, partition, offset }| {
                let what = format!("skip a message for the group {group:?} of the stream {name:?}");
                let choice = GroupChoice { name, group: group.clone(), filter };
                let question = ask::SkipMessage { group: choice, partition, offset };
                let stream = management.attempt(&caller, &what, question).await?;
                audit!(
                    management.gate,
                    &caller,
                    {},
                    "skipped offset {offset} in partition {partition} for the group {group:?} of the stream {:?}",
                    stream.name
                );
                Ok(stream)
            },
        ),
        Route::new(DELETE, "/streams/{name}/groups/{group}", Operate, "Deletes a group that has no workers").act(
            async |management, caller, choice: GroupChoice| {
                let group = choice.group.clone();
                let what = format!("delete the group {group:?} of the stream {:?}", choice.name);
                let stream = management.attempt(&caller, &what, ask::DeleteGroup(choice)).await?;
                audit!(management.gate, &caller, {}, "deleted the group {group:?} of the stream {:?}", stream.name);
                Ok(stream)
            },
        ),
    ]
}

impl Management {
    /// Asks for a change of a stream. Audits a failure after which the change may still take effect.
    async fn attempt<Q: Ask>(&self, caller: &Caller, what: &str, question: Q) -> Result<Q::Answer, Problem> {
        self.ask_here(question).await.inspect_err(|problem| {
            if matches!(problem, Problem::Unavailable(_) | Problem::Refused(StatusCode::FAILED_DEPENDENCY, _)) {
                audit!(self.gate, caller, {}, "tried to {what}: {problem}");
            }
        })
    }
}

/// Stream to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneStream {
    /// Name of the stream.
    name: String,
}

/// Move of a group.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Seek {
    /// Name of the stream.
    name: String,
    /// Name of the group.
    group: String,
    /// Topic filter of the group. It is needed only if several groups have the name.
    filter: Option<String>,
    /// New place: `first`, `now`, a time ago such as `-1h`, or a time such as `2026-12-01T08:00Z`.
    to: String,
}

/// Message to skip. It must be the group's next one in its partition, like the one in `blockedBy`.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Skip {
    /// Name of the stream.
    name: String,
    /// Name of the group.
    group: String,
    /// Topic filter of the group. It is needed only if several groups have the name.
    filter: Option<String>,
    /// Partition of the message.
    partition: u8,
    /// Offset of the message.
    offset: u64,
}
