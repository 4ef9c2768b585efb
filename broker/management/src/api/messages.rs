//! HTTP routes that publish messages, find their receivers, and list and delete retained messages.

use super::openapi::{DELETE, Done, GET, POST, Route};
use super::{AUDIT, Management, Role};
use crate::ask;
use crate::model::{ForeignData, ImportResult, Publish};
use crate::{Problem, messages};
use mqtt_codec::MAX_PACKET_SIZE;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use telemetry::{Caller, audit};
use tracing::info;

/// Maximum size of a part of an import: the largest message of MQTT in base64, and other data before it.
const PART_MAX: usize = MAX_PACKET_SIZE / 3 * 4 + (4 << 20);

pub(super) fn routes() -> [Route; 5] {
    use Role::{Administer, Operate, View};
    [
        // The node checks the token itself, and knows whether the message needs a quorum.
        Route::new(POST, "/publish", Operate, "Publishes a message").take(publish).checks_token(),
        Route::new(POST, "/import", Administer, "Adds sessions and retained messages of another broker")
            .take(import)
            .with_body_max(PART_MAX),
        Route::new(GET, "/subscriptions", View, "Lists the clients that would receive a message")
            .read(async |management, OfTopic { topic }| messages::receivers(&*management.cluster, topic).await),
        Route::new(GET, "/retained", View, "Lists retained messages")
            .read(async |management, search| messages::retained(&*management.cluster, search).await),
        Route::new(DELETE, "/retained", Operate, "Deletes the retained messages that match a filter").act(
            async |management, caller, OfFilter { filter }| {
                management.delete_retained(&caller, filter).await.map(|count| Done { count })
            },
        ),
    ]
}

/// Query parameters for a list of the clients that would receive a message with a certain topic. No message is
/// published.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OfTopic {
    /// Topic of the message.
    #[schemars(length(min = 1, max = 65_535), regex(pattern = "^[^+#]*$"))]
    topic: String,
}

/// Query parameters that select the retained messages to delete.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct OfFilter {
    /// A topic, or a topic filter with wildcards.
    #[schemars(length(min = 1, max = 65_535))]
    filter: String,
}

/// Response to a published message.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Published {
    /// Number of published messages, which is 1.
    count: usize,
    /// Whether any client subscribes to the topic of the message.
    has_receivers: bool,
}

async fn publish(management: Arc<Management>, caller: Caller, message: Publish) -> Result<Published, Problem> {
    let (topic, retain) = (message.topic.clone(), message.retain);
    let has_receivers = management.commit(&caller, ask::Publish(message)).await?.answer;
    info!(target: AUDIT, by = %caller, topic, retain, "published a message");
    Ok(Published { count: 1, has_receivers })
}

async fn import(management: Arc<Management>, caller: Caller, data: ForeignData) -> Result<ImportResult, Problem> {
    let (source, is_last) = (data.source.clone(), data.is_last);
    let result = management.ask_here(ask::Import(data)).await?;
    if is_last {
        audit!(management.gate, &caller, { source, }, "imported sessions and retained messages of another broker");
    }
    Ok(result)
}

impl Management {
    /// Deletes the retained messages that match a topic filter, and returns their number.
    pub(crate) async fn delete_retained(&self, caller: &Caller, filter: String) -> Result<usize, Problem> {
        let count: usize = self.ask_here(ask::DeleteRetained { filter: filter.clone() }).await?;
        audit!(self.gate, caller, { filter, count, }, "deleted {count} retained messages that match {filter:?}");
        Ok(count)
    }
}
