//! Finds the queues of persistent sessions that will soon be full, and warns of them and of dropped messages.
//!
//! The warnings name no client, because requests without a token get them too. The incidents have the names.

use super::events::{Events, other_tenant};
use arc_swap::ArcSwap;
use base_types::{ClientKey, WallMs};
use inbox_api::QueueFill;
use management::model::{EventKind, LOSSES_ALARM, MEMBERS_ALARM, QUEUES_ALARM, WaitingQueue};
use management::words::{count, duration};
use management::{advice, advice_for_absent};
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use telemetry::Reason;

const FULL: u64 = 1_000_000;
/// Part of its limit from which a queue is watched, in millionths.
pub(crate) const WATCHED: u64 = FULL / 4;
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

/// Causes for which a queue drops messages that their publishers take for delivered.
const ACKNOWLEDGED: [&str; 3] = ["queue_full_oldest", "queue_full_newest", "queue_full"];

/// Latest state of the queues in the ranges that this node leads.
#[derive(Debug, Default)]
pub(crate) struct Queues(ArcSwap<Report>);

#[derive(Debug, Default)]
pub(crate) struct Report {
    /// Queues that are worth a warning, the most urgent ones first.
    pub(crate) named: Vec<WaitingQueue>,
    /// Number of the queues that will soon be full.
    pub(crate) filling: u64,
    pub(crate) warnings: Vec<Reason>,
    /// Number of messages that full queues have dropped, and the time at which it last grew.
    dropped: (u64, Option<WallMs>),
    /// Two earlier fills of each watched queue with their times, the older one first.
    earlier: HashMap<ClientKey, [(WallMs, u64); 2]>,
}

impl Queues {
    pub(crate) fn report(&self) -> std::sync::Arc<Report> {
        self.0.load_full()
    }

    /// Compares the queues with their earlier state, and looks for dropped messages in the `events`. `dropped` counts
    /// those of stored queues, some seconds before the events have them.
    pub(crate) fn update(
        &self,
        mut queues: Vec<QueueFill>,
        dropped: u64,
        now: WallMs,
        events: &Events,
        calendar: WallMs,
    ) {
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
        let just_now = report.dropped.1.filter(|at| now.since(*at) < LOST_MILLIS).map(|_| Reason {
            what: LOSSES_ALARM.to_owned(),
            why: format!("full queues have dropped acknowledged messages. {NAMES}"),
        });
        let warnings = [of_losses(events, calendar).or(just_now), report.of_filling(), report.of_members()];
        report.warnings = warnings.into_iter().flatten().collect();
        report.named.truncate(NAMED_MAX);
        self.0.store(report.into());
    }
}

const NAMES: &str = "`hermod top` names the clients";

impl Report {
    fn of_filling(&self) -> Option<Reason> {
        let first = self.named.first()?;
        let left = first.full_in_seconds?;
        // The text goes to all nodes whenever it changes.
        let when = match left {
            _ if first.percent >= 100 => "is full".to_owned(),
            ..60 => "will be full within a minute".to_owned(),
            _ => format!("will be full in about {}", duration(left / 60 * 60)),
        };
        let queues = match self.filling {
            1 => format!("the queue of a session {when}"),
            many => format!("the queues of {many} sessions fill up. The first {when}"),
        };
        let are_connected = 2 * self.named.iter().filter(|queue| queue.is_connected).count() > self.named.len();
        let to_do = if are_connected { advice("queue_full") } else { advice_for_absent() };
        Some(Reason {
            what: QUEUES_ALARM.to_owned(),
            why: format!("{queues}. A full queue drops messages. {to_do} {NAMES}"),
        })
    }

    fn of_members(&self) -> Option<Reason> {
        let absent: Vec<_> = self.named.iter().filter(|queue| queue.is_absent_member).collect();
        let messages = count(absent.iter().map(|queue| queue.messages).sum(), "message");
        let why = format!(
            "{} of shared subscriptions keep {messages} from the other members. Start the clients, or pass their messages \
             on with `hermod client ID --end-session`. The workers of a stream need neither. {NAMES}",
            count(absent.len() as u64, "absent member"),
        );
        let why = if absent.len() == 1 { why.replacen(" keep ", " keeps ", 1) } else { why };
        (!absent.is_empty()).then(|| Reason { what: MEMBERS_ALARM.to_owned(), why })
    }
}

fn of_losses(events: &Events, now: WallMs) -> Option<Reason> {
    let lost = events.recent(EventKind::Dropped, now.0.saturating_sub(LOST_MILLIS), WATCHED_MAX, |event| {
        event.event == EventKind::Dropped && event.cause.as_deref().is_some_and(|cause| ACKNOWLEDGED.contains(&cause))
    });
    lost.first()?;
    let are_absent = 2 * lost.iter().filter(|event| event.is_of_absent_client()).count() >= lost.len();
    let to_do = if are_absent { advice_for_absent() } else { advice("queue_full") };
    let clients = lost.iter().map(|event| (&event.tenant, &event.client_id)).collect::<BTreeSet<_>>().len();
    let (clients, messages) = (count(clients as u64, "client"), lost.iter().map(|event| event.count).sum());
    let messages = count(messages, "acknowledged message");
    let why = format!("the full queues of {clients} have dropped {messages} in the last five minutes. {to_do} {NAMES}");
    Some(Reason { what: LOSSES_ALARM.to_owned(), why })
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
    fn a_queue_that_grows_slowly_or_no_longer_is_none() {
        assert_eq!(warnings(60, false, &[60, 61, 62]), ["", "", ""]);
        let found = warnings(120, false, &[88, 90, 90, 90]);
        assert!(!found[1].is_empty() && found[3].is_empty(), "{found:?}");
    }

    #[test]
    fn messages_for_an_absent_member_are_a_warning_after_a_minute() {
        let found = warnings(60, true, &[2, 2]);
        assert!(
            found[0].is_empty() && found[1].starts_with("1 absent member of shared subscriptions keeps 200"),
            "{found:?}"
        );
    }
}
