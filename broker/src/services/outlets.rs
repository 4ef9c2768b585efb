//! Sends events, such as lost messages and alarms, to subscribers of `$SYS/events/…` and to a webhook.

use base_http::{Client, HttpError, Method, StatusCode, Url, authority};
use base_types::{Message, QoS, TenantId, TopicName};
use bytes::Bytes;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::News;
use management::model::Event;
use node_config::Secret;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum number of events in one request to the webhook.
const BATCH: usize = 500;

/// Time for which the first event of a request to the webhook waits for further events.
const GATHER: Duration = Duration::from_secs(1);

/// Deadline for the answer of the webhook.
const DEADLINE: Duration = Duration::from_secs(10);

/// Number of attempts to send a request to the webhook. The pause between two attempts doubles each time.
const TRIES: u32 = 6;

/// Pause after events were published to `$SYS/events`. When thousands of clients connect, one wake-up then covers the
/// events of many of them.
const PAUSE: Duration = Duration::from_millis(5);

/// Publishes each event to `$SYS/events/KIND` with QoS 0, until `stop` is cancelled.
pub(super) async fn to_subscribers(node: Arc<Node>, stop: CancellationToken) {
    let mut events = node.events.listen();
    loop {
        let mut next = tokio::select! {
            () = stop.cancelled() => return,
            event = events.recv() => event.map_err(|error| match error {
                RecvError::Lagged(missed) => TryRecvError::Lagged(missed),
                RecvError::Closed => TryRecvError::Closed,
            }),
        };
        // Tenant and kind of the last event without a subscriber. Most others are like it.
        let mut unheard = None;
        loop {
            match next {
                // Such an event can name the clients of any tenant.
                Ok(event) if !event.has_tenant && node.tenants.are_several() => {}
                Ok(event) if matches!(&unheard, Some((tenant, kind)) if *kind == event.event && *tenant == event.tenant) =>
                    {}
                Ok(event) => {
                    if !publish(&node, &event) {
                        unheard = Some((event.tenant.clone(), event.event));
                    }
                }
                Err(TryRecvError::Lagged(missed)) => warn!(
                    missed,
                    "skipped events for subscribers of $SYS/events: events occur faster than this node can publish them"
                ),
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Closed) => return,
            }
            next = events.try_recv();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Publishes an event to its subscribers. Returns false if its tenant has none.
fn publish(node: &Arc<Node>, event: &Event) -> bool {
    let Ok(topic) = TopicName::new(format!("$SYS/events/{}", event.event.name())) else { return false };
    // Clients learn only what happens in their own tenant.
    let tenant = event.tenant.clone().and_then(|tenant| TenantId::new(tenant).ok()).unwrap_or_default();
    if event.tenant.is_some() && event.generation != node.tenants.generation(&tenant) {
        return true;
    }
    let message = Message {
        topic,
        payload: Bytes::new(),
        qos: QoS::AtMostOnce,
        retain: false,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    };
    node.announce(&tenant, message, &|| serde_json::to_vec(event).unwrap_or_default().into())
}

/// Posts events to the URL of the webhook as JSON arrays, until `stop` is cancelled.
pub(super) async fn to_webhook(node: Arc<Node>, url: Url, token: Option<Secret>, stop: CancellationToken) {
    let mut events = node.events.listen();
    loop {
        let batch = tokio::select! {
            () = stop.cancelled() => return,
            batch = gather(&mut events) => batch,
        };
        let Some((batch, missed)) = batch else { return };
        if missed > 0 {
            warn!(
                missed,
                url = authority(&url),
                "skipped events for the webhook: events occur faster than it accepts them"
            );
        }
        let list: Vec<&Event> = batch.iter().map(|event| &**event).collect();
        let body = Bytes::from(serde_json::to_vec(&list).unwrap_or_default());
        let mut pause = GATHER;
        for attempt in 1..=TRIES {
            let sent = post(&url, token.as_ref(), body.clone());
            let why = match tokio::time::timeout(DEADLINE, sent).await {
                Ok(Ok(status)) if status.is_success() => break,
                Ok(Ok(status)) => format!("the webhook answers with status {status}"),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the webhook does not answer within 10 s".to_owned(),
            };
            if attempt == TRIES {
                warn!(
                    events = batch.len(),
                    url = authority(&url),
                    why,
                    "discarded events for the webhook after 6 attempts; check events.webhook and the server behind it"
                );
                break;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(pause) => pause *= 2,
            }
        }
    }
}

async fn post(url: &Url, token: Option<&Secret>, json: Bytes) -> Result<StatusCode, HttpError> {
    let request = Client::for_services(&Method::POST)?.request(Method::POST, url.clone());
    Ok(base_http::with_json(request, token.map(Secret::expose), json).send().await?.status())
}

/// Waits for the next events for the webhook. Returns them with the number of events that were skipped before them,
/// because they occurred faster than the webhook accepted them.
async fn gather(events: &mut Receiver<News>) -> Option<(Vec<News>, u64)> {
    let (mut batch, mut missed) = (Vec::new(), 0);
    let mut until = None;
    while batch.len() < BATCH {
        let next = match until {
            None => events.recv().await,
            Some(until) => match tokio::time::timeout_at(until, events.recv()).await {
                Ok(next) => next,
                Err(_) => break,
            },
        };
        match next {
            Ok(event) => batch.push(event),
            Err(RecvError::Lagged(count)) => missed += count,
            Err(RecvError::Closed) => return None,
        }
        until.get_or_insert_with(|| tokio::time::Instant::now() + GATHER);
    }
    Some((batch, missed))
}
