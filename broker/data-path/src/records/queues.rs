//! Finds the queues of persistent sessions that will soon be full, and warns of them and of dropped messages.

use super::events::{Events, other_tenant};
use arc_swap::ArcSwap;
use base_types::{ClientKey, TenantId, WallMs};
use inbox_api::QueueFill;
use management::model::{Alarm, Event, EventKind, WaitingQueue};
use management::words::{CLIENT_ID_MAX, count, duration, end_session_command, list, shell};
use management::{Condition, advice_for_loss, advice_for_queue};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

const FULL: u64 = 1_000_000;
/// Part of its limit from which a queue is watched, in millionths.
pub const WATCHED: u64 = FULL / 4;
/// A growing queue is worth a warning if it is half full and will be full within this time, or if it is nearly full.
const SOON_SECS: u64 = 600;
const NEARLY_FULL: u64 = FULL / 5 * 4;
/// Time over which the growth of a queue is measured, at least. A queue that has stopped growing is forgotten after it.
const MEASURED_MILLIS: u64 = 120_000;
/// Time after which messages for an absent member of a shared subscription are worth a warning.
const ABSENT_MILLIS: u64 = 60_000;
/// Time for which dropped messages stay a warning.
const LOST_MILLIS: u64 = 300_000;
/// Maximum number of queues that are watched, and that are named.
const WATCHED_MAX: usize = 10_000;
const NAMED_MAX: usize = 20;
/// Maximum number of clients that an alarm names.
const IN_ALARM_MAX: usize = 3;
/// Percentage from which a queue may be the one that has just dropped messages: the next message may not fit.
const DROPS_FROM: u64 = 90;

/// Latest state of the queues in the ranges that this node leads.
#[derive(Debug, Default)]
pub struct Queues(ArcSwap<Report>);

#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Queues that are worth a warning, the most urgent ones first.
    pub named: Vec<WaitingQueue>,
    /// Number of the queues that will soon be full.
    pub filling: u64,
    pub warnings: Vec<Alarm>,
    /// Number of messages that full queues have dropped, and the time at which it last grew.
    dropped: (u64, Option<WallMs>),
    /// Two earlier fills of each watched queue with their times, the older one first.
    earlier: HashMap<ClientKey, [(WallMs, u64); 2]>,
}

impl Queues {
    pub fn report(&self) -> Arc<Report> {
        self.0.load_full()
    }

    /// Stops naming the queues of a deleted tenant, without waiting for the next update.
    pub(crate) fn forget(&self, tenant: &TenantId) {
        let tenant = other_tenant(tenant);
        self.0.rcu(|before| {
            let mut report = Report::clone(before);
            report.named.retain(|queue| queue.tenant != tenant);
            report
        });
    }

    /// Compares the queues with their earlier state, and looks for dropped messages in the `events`. `dropped` counts
    /// those of stored queues, some seconds before the events have them.
    pub fn update(&self, mut queues: Vec<QueueFill>, dropped: u64, now: WallMs, events: &Events, calendar: WallMs) {
        queues.sort_unstable_by_key(|queue| Reverse(queue.millionths));
        queues.truncate(WATCHED_MAX);
        let (before, mut report) = (self.0.load(), Report::default());
        for QueueFill { session, millionths, is_member } in queues {
            let sample = (now, millionths);
            let [mut old, mut new] = before.earlier.get(&session.inbox).copied().unwrap_or([sample; 2]);
            if now.since(new.0) >= MEASURED_MILLIS {
                (old, new) = (new, sample);
            }
            let left =
                (FULL.saturating_sub(millionths) * now.since(old.0)).checked_div(millionths.saturating_sub(old.1));
            let is_soon = |seconds: &u64| millionths >= NEARLY_FULL || millionths >= FULL / 2 && *seconds <= SOON_SECS;
            let full_in_seconds = left.map(|millis| millis / 1000).filter(is_soon);
            let is_absent_member = is_member && session.detached_at.is_some_and(|at| now.since(at) >= ABSENT_MILLIS);
            if full_in_seconds.is_some() || is_absent_member {
                report.named.push(WaitingQueue {
                    tenant: other_tenant(&session.inbox.tenant),
                    client_id: session.inbox.client.as_str().to_owned(),
                    messages: session.messages,
                    percent: millionths / (FULL / 100),
                    full_in_seconds,
                    is_connected: session.attached.is_some(),
                    is_absent_member,
                });
            }
            report.earlier.insert(session.inbox, [old, new]);
        }
        report.named.sort_by_key(|queue| queue.full_in_seconds.unwrap_or(u64::MAX));
        report.filling = report.named.iter().filter(|queue| queue.full_in_seconds.is_some()).count() as u64;
        report.dropped = if dropped > before.dropped.0 { (dropped, Some(now)) } else { (dropped, before.dropped.1) };
        let has_dropped = report.dropped.1.is_some_and(|at| now.since(at) < LOST_MILLIS);
        let lost = events.recent(EventKind::Dropped, calendar.0.saturating_sub(LOST_MILLIS), WATCHED_MAX, |event| {
            event.is_of_full_queue()
        });
        report.warnings = report.alarms(&lost, has_dropped);
        report.named.truncate(NAMED_MAX);
        self.0.store(report.into());
    }
}

/// Client id and tenant; `None` for the default tenant.
type Client<'a> = (&'a str, Option<&'a str>);

fn client_of(queue: &WaitingQueue) -> Client<'_> {
    (&queue.client_id, queue.tenant.as_deref())
}

/// Names the first clients, and counts the others.
fn names(clients: &[Client<'_>]) -> String {
    let name = |(id, tenant): &Client<'_>| {
        let id = shell(&id.chars().take(CLIENT_ID_MAX).collect::<String>());
        tenant.map_or_else(|| id.clone(), |tenant| format!("{id} of tenant {}", shell(tenant)))
    };
    let others = clients.len().saturating_sub(IN_ALARM_MAX) as u64;
    let others = (others > 0).then(|| count(others, "other client"));
    list(&clients.iter().take(IN_ALARM_MAX).map(name).chain(others).collect::<Vec<_>>())
}

/// Converts advice into the remedies of an alarm.
fn remedy(advice: &str) -> Vec<String> {
    vec![advice.trim_end_matches('.').to_owned()]
}

impl Report {
    /// Returns the alarms. A queue that drops messages already gets no second alarm for filling up. `lost` has the
    /// events about dropped messages, which follow some seconds after `has_dropped`.
    fn alarms(&self, lost: &[Arc<Event>], has_dropped: bool) -> Vec<Alarm> {
        let mut losers: BTreeMap<Client<'_>, (u64, &Event)> = BTreeMap::new();
        for event in lost {
            let client = (event.client_id.as_deref().unwrap_or_default(), event.tenant.as_deref());
            losers.entry(client).or_insert((0, event)).0 += event.count;
        }
        let is_unreported = has_dropped && losers.is_empty();
        let drops = |queue: &&WaitingQueue| {
            losers.contains_key(&client_of(queue)) || is_unreported && queue.percent >= DROPS_FROM
        };
        let (dropping, filling): (Vec<_>, Vec<_>) =
            self.named.iter().filter(|queue| queue.full_in_seconds.is_some()).partition(drops);
        let unreported = is_unreported.then(|| of_unreported_losses(dropping.first().copied()));
        [of_losses(losers).or(unreported), of_filling(&filling), self.of_members()].into_iter().flatten().collect()
    }

    fn of_members(&self) -> Option<Alarm> {
        let absent: Vec<_> = self.named.iter().filter(|queue| queue.is_absent_member).collect();
        let (id, tenant) = client_of(absent.first()?);
        let messages = count(absent.iter().map(|queue| queue.messages).sum(), "message");
        let clients = names(&absent.iter().map(|queue| client_of(queue)).collect::<Vec<_>>());
        let cause = match absent.len() {
            1 => format!("the absent member {clients} keeps {messages} from the other members"),
            _ => format!("the absent members {clients} keep {messages} from the other members"),
        };
        let to_do = format!(
            "Start the client, or pass its messages on with `{}`. The workers of a stream need neither",
            end_session_command(id, tenant)
        );
        Some(Condition::AbsentMember.because(cause).remedies(vec![to_do]))
    }
}

fn of_filling(queues: &[&WaitingQueue]) -> Option<Alarm> {
    let first = queues.first()?;
    // The text goes to all nodes whenever it changes.
    let when = match first.full_in_seconds? {
        _ if first.percent >= 100 => "is full".to_owned(),
        ..60 => "will be full in less than a minute".to_owned(),
        left => format!("will be full in about {}", duration(left / 60 * 60)),
    };
    let clients = names(&queues.iter().map(|queue| client_of(queue)).collect::<Vec<_>>());
    let cause = match queues.len() {
        1 => format!("the queue of {clients} {when}. A full queue drops messages"),
        _ => format!("the queues of {clients} fill up. The first {when}. A full queue drops messages"),
    };
    Some(Condition::QueueFilling.because(cause).remedies(remedy(&advice_for_queue(first))))
}

/// Returns the alarm for clients that have lost messages, each with their number and its newest event.
fn of_losses(losers: BTreeMap<Client<'_>, (u64, &Event)>) -> Option<Alarm> {
    let mut losers = Vec::from_iter(losers);
    losers.sort_by_key(|(_, (count, _))| Reverse(*count));
    let (_, (_, worst)) = losers.first()?;
    let messages = count(losers.iter().map(|(_, (count, _))| count).sum(), "acknowledged message");
    let clients = names(&losers.iter().map(|(client, _)| *client).collect::<Vec<_>>());
    let cause = match losers.len() {
        1 => format!("the full queue of {clients} has dropped {messages} in the last five minutes"),
        _ => format!("the full queues of {clients} have dropped {messages} in the last five minutes"),
    };
    Some(Condition::MessagesDropped.because(cause).remedies(remedy(&advice_for_loss(worst))))
}

fn of_unreported_losses(full: Option<&WaitingQueue>) -> Alarm {
    let text = Condition::MessagesDropped.row().text;
    let Some(queue) = full else {
        return Condition::MessagesDropped.because(text.to_owned()).remedies(remedy("`hermod top` names the clients"));
    };
    let cause = format!("{text}. The queue of {} is at its limit", names(&[client_of(queue)]));
    Condition::MessagesDropped.because(cause).remedies(remedy(&advice_for_queue(queue)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, TenantId};
    use inbox_api::{InboxSummary, SessionVersion};

    /// Returns the warnings after each of these percentages of a queue whose client left at the time 0.
    fn warnings(every_secs: u64, is_member: bool, percents: &[u64]) -> Vec<String> {
        let (queues, events) = (Queues::default(), Events::default());
        let look = |(turn, percent): (usize, &u64)| {
            let session = InboxSummary {
                inbox: ClientKey { tenant: TenantId::default(), client: ClientId::new("writer").unwrap() },
                version: SessionVersion { incarnation: 1, attach: 1 },
                owner: "".into(),
                attached: None,
                detached_at: Some(WallMs(0)),
                expires_at: None,
                subscriptions: 1,
                messages: percent * 100,
                bytes: 0,
            };
            let now = WallMs(turn as u64 * every_secs * 1000);
            queues.update(vec![QueueFill { session, millionths: percent * 10_000, is_member }], 0, now, &events, now);
            queues.report().warnings.iter().map(|warning| warning.why.clone()).collect()
        };
        percents.iter().enumerate().map(look).collect()
    }

    #[test]
    fn a_growing_queue_is_a_warning_with_the_time_that_is_left() {
        let found = warnings(60, false, &[30, 40, 50]);
        assert_eq!(found[..2], ["", ""]);
        assert!(found[2].contains("will be full in about 5 min") && found[2].contains("is offline"), "{found:?}");
    }

    #[test]
    fn a_queue_that_drops_messages_has_one_alarm_that_names_its_client() {
        let queue = |id: &str| WaitingQueue {
            client_id: id.to_owned(),
            percent: 100,
            full_in_seconds: Some(0),
            ..WaitingQueue::default()
        };
        let report = Report { named: vec![queue("old meter")], ..Report::default() };
        let event = serde_json::json!({
            "atMillis": 1, "node": "a", "event": "dropped", "clientId": "old meter", "count": 7, "text": "",
        });
        let lost = [Arc::new(serde_json::from_value::<Event>(event).unwrap())];
        for lost in [&lost[..], &[]] {
            let [alarm] = &report.alarms(lost, true)[..] else { panic!("not one alarm") };
            assert!(
                alarm.condition() == Condition::MessagesDropped && alarm.cause.contains("'old meter'"),
                "{alarm:?}"
            );
        }
        let report = Report { named: vec![queue("old meter"), queue("pump")], ..Report::default() };
        let [_, filling] = &report.alarms(&lost, true)[..] else { panic!("not two alarms") };
        assert!(filling.why.contains("`hermod client pump --end-session`"), "{filling:?}");
    }

    #[test]
    fn a_queue_that_grows_slowly_or_no_longer_is_none() {
        assert_eq!(warnings(60, false, &[60, 61, 62]), ["", "", ""]);
        let found = warnings(120, false, &[88, 90, 90, 90]);
        assert!(!found[1].is_empty() && found[3].is_empty(), "{found:?}");
    }

    #[test]
    fn messages_for_an_absent_member_are_a_warning_after_a_minute() {
        let found = warnings(60, true, &[2, 2]);
        assert!(found[0].is_empty() && found[1].starts_with("the absent member writer keeps 200"), "{found:?}");
    }
}
