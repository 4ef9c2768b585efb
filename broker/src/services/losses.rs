//! Reports messages that the broker could not deliver to a client, and requests that access rules denied, as events and
//! in the log. Also watches the queues that will lose messages next.

use base_types::{ClientKey, TenantId};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::counters::{QUEUE_FULL_NEWEST, QUEUE_FULL_OLDEST, QUEUE_FULL_REJECTED};
use hermod_data_path::records::events::{Counted, EventClient};
use hermod_data_path::records::queues::WATCHED;
use management::model::EventKind;
use management::words;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Minimum time between two log lines about lost messages of the same client with the same cause.
const LOG_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of log lines about lost messages in one call of [`Losses::report`]. Further clients get their line
/// with the next calls, so that a whole fleet does not flood the log.
const LINES: usize = 20;
/// Maximum number of clients and causes for which lost messages are counted until their next log line. Beyond it, only
/// events and metrics report the loss.
const LOGGED_MAX: usize = 4096;

/// Minimum time between two searches for queues that fill up.
const WATCH_EVERY: Duration = Duration::from_secs(2);

/// Lost messages of one client with one cause, for the log.
#[derive(Debug)]
struct Loss {
    /// Number of messages lost since the last log line.
    count: u64,
    next_line: Instant,
}

/// Reports lost messages and denied requests.
#[derive(Debug, Default)]
pub(super) struct Losses {
    logged: HashMap<(ClientKey, &'static str), Loss>,
    /// Generations of the tenants' names at the last report.
    generations: Arc<HashMap<TenantId, u32>>,
}

impl Losses {
    pub(super) fn new(node: &Node) -> Self {
        Self { logged: HashMap::new(), generations: node.tenants.generations() }
    }

    /// Records events about the messages that were lost since the last call, and about denied requests. There is one
    /// event for each client and cause. Also logs the lost messages, at most once a minute for each client and cause.
    pub(super) fn report(&mut self, node: &Node) {
        let now = Instant::now();
        let present = node.tenants.generations();
        let before = std::mem::replace(&mut self.generations, Arc::clone(&present));
        // The store's counts may be those of a tenant that was deleted since, so only the log gets them (P13).
        let (of_deleted, of_sessions): (Vec<_>, Vec<_>) = (node.inbox.take_losses().into_iter())
            .partition(|(inbox, ..)| before.get(&inbox.tenant) != present.get(&inbox.tenant));
        for (inbox, cause, count) in of_deleted {
            self.add(now, inbox, cause.name(), count);
        }
        let of_sessions = of_sessions.into_iter().map(|(inbox, cause, count)| Counted {
            client: inbox,
            cause: cause.name(),
            count,
            topic: String::new(),
        });
        for lost in node.events.dropped.take().into_iter().chain(of_sessions) {
            let is_offline = is_absent(node, &lost.client, lost.cause);
            let offline = if is_offline { " while the client was offline" } else { "" };
            let text = format!("lost {}: {}{offline}", words::count(lost.count, "message"), lost_because(lost.cause));
            record(node, &present, EventKind::Dropped, &lost, is_offline, text);
            let Counted { client, cause, count, .. } = lost;
            self.add(now, client, cause, count);
        }
        for (client, cause, count) in self.take_due(now) {
            log(node, &client, cause, count);
        }
        for denied in node.events.denied.take() {
            let Counted { cause, count, topic, .. } = &denied;
            let text = match count {
                1 => format!("access rules denied the request to {cause} to {topic:?}"),
                _ => format!("access rules denied the request to {cause} {count} times, for example to {topic:?}"),
            };
            record(node, &present, EventKind::Denied, &denied, false, text);
        }
    }

    fn add(&mut self, now: Instant, client: ClientKey, cause: &'static str, count: u64) {
        let key = (client, cause);
        if let Some(loss) = self.logged.get_mut(&key) {
            loss.count += count;
        } else if self.logged.len() < LOGGED_MAX {
            self.logged.insert(key, Loss { count, next_line: now });
        }
    }

    /// Returns the losses that must be logged now, and forgets the clients that have lost nothing for a minute.
    fn take_due(&mut self, now: Instant) -> Vec<(ClientKey, &'static str, u64)> {
        let mut due = Vec::new();
        self.logged.retain(|(client, cause), loss| {
            if loss.next_line > now {
                return true;
            }
            if loss.count > 0 && due.len() < LINES {
                due.push((client.clone(), *cause, std::mem::take(&mut loss.count)));
                loss.next_line = now + LOG_EVERY;
            }
            loss.count > 0 || loss.next_line > now
        });
        due
    }
}

/// Looks for queues that will soon be full, until `stop`. With many sessions it looks less often, so that it needs at
/// most a hundredth of the time.
pub(super) async fn watch_queues(node: Arc<Node>, stop: CancellationToken) {
    let (mut pause, mut previous) = (WATCH_EVERY, Duration::ZERO);
    while stop.run_until_cancelled(tokio::time::sleep(pause)).await.is_some() {
        let (began, queues) = (Instant::now(), node.inbox.queues(WATCHED).await);
        let stats = node.inbox.stats();
        node.queues.update(
            queues,
            stats.dropped_oldest + stats.dropped_newest,
            node.clock.wall(),
            &node.events,
            node.calendar.wall(),
        );
        let took = began.elapsed();
        (pause, previous) = (pause_after(previous, took), took);
    }
}

/// Returns the pause after two searches that took these times. The faster one counts, because a stall of the node may
/// have prolonged the other.
fn pause_after(previous: Duration, last: Duration) -> Duration {
    (100 * previous.min(last)).clamp(WATCH_EVERY, LOG_EVERY)
}

/// Returns whether a client loses messages because its queue is full while no node has a connection to it.
fn is_absent(node: &Node, client: &ClientKey, cause: &str) -> bool {
    [QUEUE_FULL_OLDEST, QUEUE_FULL_NEWEST, QUEUE_FULL_REJECTED].contains(&cause)
        && node.inbox.view(client, 0, 0).is_ok_and(|view| view.is_some_and(|view| view.summary.attached.is_none()))
}

fn log(node: &Node, client: &ClientKey, cause: &'static str, count: u64) {
    let (name, why) = (client.client.as_str(), lost_because(cause));
    let lost = words::count(count, "message");
    let tenant = (client.tenant != TenantId::default()).then(|| client.tenant.as_str());
    let advice = match is_absent(node, client, cause) {
        true => management::advice_for_absent(name, tenant),
        false => management::advice(cause).to_owned(),
    };
    // The publisher decides whether messages wait and how long, so these losses are no fault.
    if matches!(cause, "offline_qos0" | "expired") {
        info!(client = name, tenant, cause, count, "client {name:?} lost {lost}: {why}");
    } else {
        warn!(client = name, tenant, cause, count, "client {name:?} lost {lost}: {why}. {advice}");
    }
}

/// Records an event. `generations` must have been read before the counts were taken.
fn record(
    node: &Node,
    generations: &HashMap<TenantId, u32>,
    event: EventKind,
    counted: &Counted,
    is_offline: bool,
    text: String,
) {
    let Counted { client, cause, count, topic } = counted;
    let here = node.directory.find(client);
    let who = EventClient {
        tenant: Some(&client.tenant),
        generation: generations.get(&client.tenant).copied().unwrap_or(0),
        client: Some(&client.client),
        user: here.as_ref().map_or("", |here| &here.user),
        address: here.as_ref().map(|here| here.address),
        topic,
        is_offline,
    };
    node.events.record_client(node.calendar.wall(), event, who, cause, *count, text);
}

/// Describes the cause of lost messages.
fn lost_because(cause: &str) -> &'static str {
    match cause {
        "queue_full_oldest" => "the queue of the session was full, so the oldest messages were dropped",
        "queue_full" | "queue_full_newest" | "queue_full_rejected" => {
            "the queue of the session was full, so new messages were dropped"
        }
        "slow_receiver" => "the client reads too slowly, and messages with QoS 0 don't wait",
        "offline_qos0" => "the client was not connected, and messages with QoS 0 are not kept",
        "stream_retention" => "the stream removed the messages before the client had read them",
        "stream_skipped" => "the client answered messages from a stream with an error in PUBACK",
        "expired" => "the messages expired before their delivery",
        "packet_too_large" => "the messages are larger than the Maximum Packet Size of the client",
        "session_ended" => "the session ended while the messages were waiting",
        "node_away" => "the messages have QoS 0, and an earlier connection may have sent them already",
        "not_authorized" => "access rules don't let the client receive the messages",
        "topic_invalid" => "the topics of the messages contain control characters, at which some clients disconnect",
        _ => "see the metric hermod_messages_dropped_total",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::ClientId;

    fn client(number: usize) -> ClientKey {
        let client = ClientId::new(format!("device-{number}")).unwrap();
        ClientKey { tenant: TenantId::default(), client }
    }

    #[test]
    fn a_client_that_loses_messages_all_the_time_gets_one_line_a_minute_with_the_sum() {
        let (mut losses, start) = (Losses::default(), Instant::now());
        let mut lines = Vec::new();
        for turn in 0..13 {
            let now = start + Duration::from_secs(10 * turn);
            losses.add(now, client(0), "queue_full", 2);
            lines.extend(losses.take_due(now).into_iter().map(|(_, cause, count)| (10 * turn, cause, count)));
        }
        assert_eq!(lines, [(0, "queue_full", 2), (60, "queue_full", 12), (120, "queue_full", 12)]);
        assert_eq!(losses.take_due(start + Duration::from_secs(180)), []);
        assert!(losses.logged.is_empty(), "a client without further losses is forgotten");
    }

    #[test]
    fn only_repeated_slow_searches_delay_the_next_one() {
        let [fast, slow, stalled] = [1, 100, 600].map(Duration::from_millis);
        assert_eq!([pause_after(fast, stalled), pause_after(stalled, fast)], [WATCH_EVERY; 2]);
        assert_eq!(pause_after(slow, stalled), Duration::from_secs(10));
        assert_eq!(pause_after(stalled, 2 * stalled), LOG_EVERY);
    }

    #[test]
    fn each_client_of_a_fleet_gets_its_line_although_few_are_written_at_a_time() {
        let (mut losses, start) = (Losses::default(), Instant::now());
        (0..50).for_each(|number| losses.add(start, client(number), "slow_receiver", 1));
        let lines = [0, 10, 20, 30].map(|after| losses.take_due(start + Duration::from_secs(after)).len());
        assert_eq!(lines, [LINES, LINES, 10, 0]);
    }
}
