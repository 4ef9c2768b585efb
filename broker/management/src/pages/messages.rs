//! Dashboard page on which an operator can publish and receive test messages. This node publishes the messages, and the
//! browser receives them as an MQTT client over WebSocket.

use super::{Actor, Failure, Frame, InTenant, Visitor, show as page};

use crate::ask;
use crate::findings::Grade;
use crate::model::{ConfigValue, Publish};
use askama::Template;
use axum::extract::{Form, Query};
use axum::response::{Html, Redirect};
use serde::Deserialize;
use tracing::info;

#[derive(Template)]
#[template(path = "messages.html")]
struct MessagesPage {
    frame: Frame,
    topic: String,
    /// Port and path of the listener for MQTT over WebSocket; empty if it is disabled.
    ws: String,
    /// The same for MQTT over WebSocket over TLS. A page that was loaded over HTTPS can use only this listener.
    wss: String,
}

#[derive(Deserialize)]
pub(super) struct Sent {
    #[serde(default)]
    topic: String,
    /// `no` if no client subscribes to the topic of the published message.
    #[serde(default)]
    received: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(Sent { topic, received }): Query<Sent>,
) -> Result<Html<String>, Failure> {
    let terminal = "hermod pub -t hello/world -m hi".to_owned();
    let (mut frame, _) = management.frame(&visitor, "/ui/messages", terminal, "/api/v1/openapi.json".into()).await?;
    frame.done = match received.as_str() {
        _ if topic.is_empty() => None,
        "no" => Some(format!("The message was published, but nobody received it: no client subscribes to {topic}.")),
        _ => Some("The message was published.".to_owned()),
    };
    let values: Vec<ConfigValue> = management.of_cluster().ask_here(ask::Configuration).await?;
    let address = |listener: &str| {
        let of = |key: &str| {
            let key = format!("mqttServiceConfig.server.{listener}.{key}");
            values.iter().find(|value| value.key == key).map_or("", |value| value.value.as_str())
        };
        if of("enable") == "true" { format!("{}{}", of("port"), of("wsPath")) } else { String::new() }
    };
    let (ws, wss) = (address("wsListener"), address("wssListener"));
    Ok(page(&MessagesPage { frame, topic, ws, wss }))
}

#[derive(Deserialize)]
pub(super) struct Written {
    topic: String,
    #[serde(default)]
    payload: String,
    qos: u8,
    retain: Option<String>,
}

pub(super) async fn publish(
    InTenant(Actor(caller), management): InTenant<Actor>,
    Form(written): Form<Written>,
) -> Result<Redirect, Failure> {
    let Written { topic, payload, qos, retain } = written;
    let message =
        Publish { topic: topic.clone(), payload: Some(payload), qos, retain: retain.is_some(), ..Publish::default() };
    let has_receivers: bool = management.ask_here(ask::Publish(message)).await?;
    info!(target: crate::api::AUDIT, by = %caller, topic, "published a message");
    let received = if has_receivers { "" } else { "no" };
    Ok(Redirect::to(&super::link("/ui/messages", &[("topic", &topic), ("received", received)])))
}
