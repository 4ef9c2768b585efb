//! Dashboard page on which an operator can publish and receive test messages. This node publishes the messages, and the
//! browser receives them as an MQTT client over WebSocket.

use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, InTenant, show as page};
use crate::model::ConfigValue;
use crate::{Problem, ask};
use askama::Template;
use axum::extract::Query;
use axum::http::Method;
use axum::response::Html;
use serde::Deserialize;
use serde_json::{Value, json};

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
    InTenant(visitor, management): InTenant,
    Query(Sent { topic, received }): Query<Sent>,
) -> Result<Html<String>, Failure> {
    let terminal = "hermod pub -t hello/world -m hi".to_owned();
    let (mut frame, _) = management.frame(&visitor, "/ui/messages", terminal, "/api/v1/openapi.json".into()).await?;
    frame.done = match received.as_str() {
        _ if topic.is_empty() || frame.submitted.refusal.is_some() => None,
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

pub(super) async fn publish(api: Api, fields: Fields) -> Result<Next, Problem> {
    let (topic, retain) = (fields.get("topic"), fields.given("retain").is_some());
    let qos: u8 = fields.get("qos").parse().map_err(|_| Problem::Wrong("the QoS must be 0, 1 or 2".to_owned()))?;
    let message = json!({ "topic": topic, "payload": fields.get("payload"), "qos": qos, "retain": retain });
    let published: Value = api.send(Method::POST, &["publish"], &[], Some(message)).await?;
    let received = if published["hasReceivers"] == true { "" } else { "no" };
    Ok(Next::open("/ui/messages", &[("topic", topic), ("received", received)]))
}
