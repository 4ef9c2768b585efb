//! Records the statistics of this node every 10 s, and keeps a week of events and statistics of all nodes.
//!
//! The statistics of each node are in memory, in the resolution that the charts of an hour, a day and a week need. The
//! journals on the disk (`records/journal.rs`) restore them after a restart.

use crate::cluster::Membership;
use crate::services::losses::Losses;
use crate::services::peers;
use base_task::{critical, isolated};
use base_types::WallMs;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::{combined, is_combined, matcher, short, summarized};
use hermod_data_path::records::journal::{Journals, KEPT_FOR, Kind};
use management::ask;
use management::model::{Event, EventSearch, HistoryPage, JournalEnd, JournalPart, Moment, Span};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use telemetry::{Samples, Spread, Store, table};
use tokio_util::sync::CancellationToken;

/// Length of the period that one entry of the statistics covers.
const EVERY: Duration = Duration::from_secs(10);
/// Time between two requests for new parts of the other nodes' journals.
const COPY_EVERY: Duration = Duration::from_secs(5);
/// Maximum number of answers with missing parts that this node requests from another node before it asks the next one.
const PARTS_AT_ONCE: usize = 20;
/// Size of such an answer in bytes from which on the other node may have more.
const MORE: usize = 64 << 10;
/// Maximum number of events about clients, and of other events, that the journal gets for each 10 s. Further ones are
/// only in memory.
const WRITTEN_MAX: usize = 1000;
/// Maximum number of events that are restored from each journal, and that a search of a journal returns.
pub(crate) const READ_MAX: usize = 20_000;
/// Time for which the result of a search in a journal is used again, because an open page of the dashboard repeats its
/// requests every 2 s.
const SEARCHED_FOR: Duration = Duration::from_secs(20);
/// Maximum number of such results, and of events in each of them.
const SEARCHES_MAX: usize = 16;
const SEARCHED_MAX: usize = 1000;

/// History of the cluster, as this node knows it.
#[derive(Debug)]
pub(crate) struct History {
    pub(crate) journals: Journals,
    /// Id of this node.
    me: String,
    /// Statistics by the id of their node.
    charts: Mutex<BTreeMap<String, Charts>>,
    searches: Mutex<VecDeque<Searched>>,
    cpu_percent: Mutex<Option<f64>>,
}

/// Result of a search in a journal.
#[derive(Debug)]
struct Searched {
    search: String,
    at: Instant,
    found: Vec<Arc<Event>>,
}

/// Statistics of one node for each [`Span`], the oldest first.
#[derive(Debug, Default)]
struct Charts([VecDeque<Slot>; 3]);

/// Statistics of one node for a period of a chart.
#[derive(Debug)]
struct Slot {
    /// Number of the period since 1970.
    number: u64,
    /// Number of combined entries, each of which covers 10 s.
    entries: u32,
    moment: Moment,
}

impl Charts {
    fn add(&mut self, moment: &Moment) {
        for (span, slots) in Span::ALL.into_iter().zip(&mut self.0) {
            let number = moment.at_millis / span.every_millis();
            match slots.back_mut() {
                Some(last) if last.number >= number => last.add(moment),
                _ => slots.push_back(Slot { number, entries: 1, moment: moment.clone() }),
            }
            while slots.front().is_some_and(|first| first.number + Span::VALUES <= number) {
                slots.pop_front();
            }
        }
    }
}

impl Slot {
    fn add(&mut self, other: &Moment) {
        let before = f64::from(self.entries);
        let mean = |a: f64, b: f64| (a * before + b) / (before + 1.0);
        let moment = &mut self.moment;
        (moment.received, moment.sent) = (mean(moment.received, other.received), mean(moment.sent, other.sent));
        (moment.at_millis, moment.clients, moment.waiting) = (other.at_millis, other.clients, other.waiting);
        add_rest(moment, other);
        self.entries += 1;
    }
}

/// Adds lost messages, and keeps the larger latencies.
fn add_rest(moment: &mut Moment, other: &Moment) {
    for (cause, count) in &other.dropped {
        *moment.dropped.entry(cause.clone()).or_default() += count;
    }
    let slower = |a: Option<f64>, b: Option<f64>| a.into_iter().chain(b).reduce(f64::max);
    moment.stored_half_millis = slower(moment.stored_half_millis, other.stored_half_millis);
    moment.stored_most_millis = slower(moment.stored_most_millis, other.stored_most_millis);
}

/// Values of the message counters at the end of a period of 10 s.
struct Totals {
    at: Instant,
    received: f64,
    sent: f64,
    dropped: BTreeMap<String, f64>,
    stored: Spread,
    /// 0 on systems without this metric.
    cpu_seconds: f64,
}

impl Totals {
    fn of(node: &Node, samples: &Samples) -> Self {
        let stores = [Store::Inbox, Store::Retain];
        Self {
            at: Instant::now(),
            cpu_seconds: samples.sum(&table::PROCESS_CPU),
            received: samples.sum(&table::MESSAGES_RECEIVED),
            sent: samples.sum(&table::MESSAGES_SENT),
            dropped: samples.by_label(&table::DROPPED),
            stored: stores
                .iter()
                .fold(Spread::default(), |all, store| all.and(&node.metrics.node().commit[*store].spread())),
        }
    }

    /// Returns the statistics of the period between two values of the counters.
    fn since(&self, before: &Self, at: WallMs, samples: &Samples) -> Moment {
        let passed = (self.at - before.at).as_secs_f64();
        // More decimal places would only make the journal longer.
        let short = |value: f64| (value * 100.0).round() / 100.0;
        let per_second = |now: f64, before: f64| short((now - before).max(0.0) / passed);
        let lost = self
            .dropped
            .iter()
            .map(|(cause, total)| (cause.clone(), count(total - before.dropped.get(cause).copied().unwrap_or(0.0))));
        let stored = self.stored.clone().since(&before.stored);
        let millis = |membership| stored.within(membership).map(|within| short(within.as_secs_f64() * 1000.0));
        Moment {
            at_millis: at.0,
            received: per_second(self.received, before.received),
            sent: per_second(self.sent, before.sent),
            dropped: lost.filter(|(_, count)| *count > 0).collect(),
            clients: count(samples.sum(&table::CLIENTS)),
            waiting: count(samples.sum(&table::QUEUED_MESSAGES)),
            stored_half_millis: millis(0.5),
            stored_most_millis: millis(0.99),
        }
    }
}

#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "counts, which the metrics hold as floats")]
fn count(value: f64) -> u64 {
    value.max(0.0) as u64
}

/// Fields of a [`Moment`] as a JSON array, which is the shortest form for the journal. Release 0.2.0 wrote all but the
/// last one.
#[derive(serde::Deserialize)]
struct Line(u64, f64, f64, u64, Option<f64>, Option<f64>, BTreeMap<String, u64>, #[serde(default)] u64);

fn line_of(moment: &Moment) -> String {
    let Moment { at_millis, received, sent, clients, stored_half_millis, stored_most_millis, dropped, waiting } =
        moment;
    let line = (at_millis, received, sent, clients, stored_half_millis, stored_most_millis, dropped, waiting);
    serde_json::to_string(&line).unwrap_or_default()
}

/// An event in the journal. Its generation is no part of the JSON that operators and tenants get.
#[derive(serde::Serialize)]
struct StoredEvent<'a> {
    #[serde(flatten)]
    event: &'a Event,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<NonZeroU32>,
}

fn line_of_event(event: &Event) -> String {
    serde_json::to_string(&StoredEvent { event, generation: NonZeroU32::new(event.generation) }).unwrap_or_default()
}

fn moment_of(line: &str) -> Option<Moment> {
    // The lines with events are objects.
    let line = line.starts_with('[').then(|| serde_json::from_str(line).ok())??;
    let Line(at_millis, received, sent, clients, stored_half_millis, stored_most_millis, dropped, waiting) = line;
    Some(Moment { at_millis, received, sent, dropped, clients, waiting, stored_half_millis, stored_most_millis })
}

impl History {
    /// Opens the history in the data directory of this node, whose id is `me`.
    pub(crate) fn open(data_dir: PathBuf, me: String) -> Self {
        let journals = Journals::open(data_dir.join("history"), me.clone());
        Self { journals, me, charts: Mutex::default(), searches: Mutex::default(), cpu_percent: Mutex::default() }
    }

    /// Returns the CPU use of this process in the last period, in percent of one core.
    pub(crate) fn cpu_percent(&self) -> Option<f64> {
        *self.cpu_percent.lock()
    }

    /// Returns the statistics of this node for the last hour, the oldest first.
    pub(crate) fn moments(&self) -> Vec<Moment> {
        let charts = self.charts.lock();
        charts
            .get(&self.me)
            .map(|charts| charts.0[0].iter().map(|slot| slot.moment.clone()).collect())
            .unwrap_or_default()
    }

    /// Returns the statistics of all nodes together, also of those that are gone.
    pub(crate) fn page(&self, span: Span, now: WallMs) -> HistoryPage {
        let every_millis = span.every_millis();
        let first = (now.0 / every_millis + 1).saturating_sub(Span::VALUES);
        let mut slots: BTreeMap<u64, Moment> = BTreeMap::new();
        let charts = self.charts.lock();
        for slot in charts.values().flat_map(|charts| &charts.0[span as usize]).filter(|slot| slot.number >= first) {
            let Some(sum) = slots.get_mut(&slot.number) else {
                slots.insert(slot.number, slot.moment.clone());
                continue;
            };
            sum.received += slot.moment.received;
            sum.sent += slot.moment.sent;
            sum.clients += slot.moment.clients;
            sum.waiting += slot.moment.waiting;
            sum.at_millis = sum.at_millis.max(slot.moment.at_millis);
            add_rest(sum, &slot.moment);
        }
        // The values of other nodes arrive up to 15 s later, and the chart would show a drop until then.
        if charts.len() > 1 {
            let complete = now.0.saturating_sub(2 * 10_000) / every_millis;
            slots.retain(|number, _| *number < complete || span != Span::Hour);
        }
        HistoryPage { every_millis, moments: slots.into_values().collect() }
    }

    fn add(&self, node: &str, moments: impl IntoIterator<Item = Moment>) {
        let mut charts = self.charts.lock();
        let charts = charts.entry(node.to_owned()).or_default();
        moments.into_iter().for_each(|moment| charts.add(&moment));
    }

    /// Reads the statistics of all nodes, and the events of this node, from the journals.
    fn restore(&self, node: &Node) {
        let since = since_a_week(node.clock.wall());
        for known in self.journals.nodes() {
            let mut moments = Vec::new();
            self.journals.visit(&known, Kind::Node, since, u64::MAX, |line| {
                moments.extend(moment_of(line).filter(|moment| moment.at_millis >= since));
                true
            });
            self.add(&known, moments.into_iter().rev());
        }
        let search = EventSearch { limit: Some(READ_MAX), since_millis: Some(since), ..EventSearch::default() };
        for kind in [Kind::Clients, Kind::Node] {
            let found = self.search(&self.me, kind, &search);
            let is_cut = found.len() == READ_MAX;
            node.events.restore(found, is_cut);
        }
    }

    /// Searches the events in one journal of a node. Returns the newest ones first.
    fn search(&self, node: &str, kind: Kind, search: &EventSearch) -> Vec<Arc<Event>> {
        let is_wanted = matcher(search);
        let (since, before) = (search.since_millis.unwrap_or(0), search.before_millis.unwrap_or(u64::MAX));
        // Many events about lost messages can become one.
        let max = search.limit.filter(|_| !is_combined(search)).unwrap_or(READ_MAX).min(READ_MAX);
        // Most lines are about other clients, and reading them as JSON would take the longest.
        let client = search.client_id.as_ref().and_then(|client| serde_json::to_string(&short(client)).ok());
        let mut found = Vec::new();
        self.journals.visit(node, kind, since, before, |line| {
            if line.starts_with('{')
                && client.as_ref().is_none_or(|client| line.contains(client))
                && let Ok(event) = serde_json::from_str::<Event>(line)
                && is_wanted(&event)
            {
                found.push(Arc::new(event));
            }
            found.len() < max
        });
        found
    }

    /// Searches the events in both journals of a node. Repeated searches within some seconds return the same result.
    pub(crate) fn events(&self, node: &str, search: &EventSearch) -> Vec<Arc<Event>> {
        let name = format!("{node} {search:?}");
        let mut searches = self.searches.lock();
        searches.retain(|searched| searched.at.elapsed() < SEARCHED_FOR);
        if let Some(known) = searches.iter().find(|searched| searched.search == name) {
            return known.found.clone();
        }
        drop(searches);
        let mut found = self.search(node, Kind::Clients, search);
        found.extend(self.search(node, Kind::Node, search));
        found.sort_by_key(|event| std::cmp::Reverse(event.at_millis));
        let found = summarized(found, search);
        if found.len() <= SEARCHED_MAX {
            let mut searches = self.searches.lock();
            searches.truncate(SEARCHES_MAX - 1);
            searches.push_front(Searched { search: name, at: Instant::now(), found: found.clone() });
        }
        found
    }

    /// Writes new events and the statistics to the journals. A disk that is nearly full gets nothing.
    fn write(&self, node: &Node, moment: Option<&Moment>) {
        if node.disk.warning().is_some() {
            return;
        }
        let now = node.clock.wall().0;
        for (kind, events) in [Kind::Clients, Kind::Node].into_iter().zip(node.events.take_new(WRITTEN_MAX)) {
            let mut lines = String::new();
            for event in events {
                let _ = writeln!(lines, "{}", line_of_event(&event));
            }
            if let Some(moment) = moment.filter(|_| kind == Kind::Node) {
                let _ = writeln!(lines, "{}", line_of(moment));
            }
            self.journals.append(kind, &lines, now);
        }
        self.journals.tidy(now);
    }

    /// Adds an entry to the statistics every 10 s, until `stop` is cancelled, and writes it to the journal with the new
    /// events. Also updates the message rate of each client.
    pub(crate) async fn run(self: Arc<Self>, node: Arc<Node>, stop: CancellationToken) {
        let (history, restored) = (Arc::clone(&self), Arc::clone(&node));
        let _ = critical("history").spawn_blocking(move || history.restore(&restored)).await;
        let mut before = Totals::of(&node, &node.metrics.samples());
        let mut losses = Losses::new(&node);
        while !stop.is_cancelled() {
            let is_stopping = tokio::select! {
                () = stop.cancelled() => true,
                () = tokio::time::sleep(EVERY) => false,
            };
            let samples = node.metrics.samples();
            let now = Totals::of(&node, &samples);
            node.directory.update_rates(now.at - before.at);
            node.events.traffic.turn_over(now.at - before.at);
            losses.report(&node);
            let moment = now.since(&before, node.calendar.wall(), &samples);
            let cores = (now.cpu_seconds - before.cpu_seconds) / (now.at - before.at).as_secs_f64();
            *self.cpu_percent.lock() = (now.cpu_seconds > 0.0).then(|| (cores * 1000.0).round() / 10.0);
            before = now;
            // The period before the stop is shorter, and its clients have just been disconnected.
            let moment = (!is_stopping).then_some(moment);
            self.add(&self.me, moment.clone());
            let (history, node) = (Arc::clone(&self), Arc::clone(&node));
            let _ = critical("history").spawn_blocking(move || history.write(&node, moment.as_ref())).await;
        }
    }

    /// Returns the next part of each journal that another node lacks.
    pub(super) fn missing(&self, ends: &BTreeMap<String, JournalEnd>) -> Vec<JournalPart> {
        self.journals.missing(ends)
    }

    /// Adds parts of other nodes' journals to the copies on this node.
    fn copy(&self, parts: &[JournalPart]) {
        for part in parts.iter().filter(|part| self.journals.copy(part)) {
            let node = part.journal.split('-').next().unwrap_or_default();
            self.add(node, part.text.lines().filter_map(moment_of));
        }
    }
}

fn since_a_week(now: WallMs) -> u64 {
    now.0.saturating_sub(u64::try_from(KEPT_FOR.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the events of this node that match a search, newest first: those in memory, and older ones from the journal.
pub(crate) fn find(node: &Node, history: &History, search: &EventSearch) -> Vec<Event> {
    let (mut found, complete_since) = node.events.find(search);
    // Repeated searches have the same limit for a minute, so that they are answered from memory.
    let before = (complete_since / 60_000 + 1) * 60_000;
    let is_written = before + 2 * 10_000 < node.calendar.wall().0;
    let has_room = || summarized(found.clone(), search).len() < search.limit.unwrap_or(100);
    if complete_since > search.since_millis.unwrap_or(0) && is_written && has_room() {
        found.retain(|event| event.at_millis >= before);
        let before_millis = Some(before.min(search.before_millis.unwrap_or(u64::MAX)));
        found.extend(history.events(&history.me, &EventSearch { before_millis, ..search.clone() }));
    }
    combined(found, search)
}

impl History {
    /// Returns the parts of the journals that another node lacks. `ends` are the ends of its copies.
    pub(crate) async fn missing_parts(self: &Arc<Self>, ends: BTreeMap<String, JournalEnd>) -> Vec<JournalPart> {
        let history = Arc::clone(self);
        isolated("operator request").spawn_blocking(move || history.missing(&ends)).await.unwrap_or_default()
    }

    /// Copies the journals of the other nodes, until `stop` is cancelled.
    pub(super) async fn copy_journals(
        self: Arc<Self>,
        node: Arc<Node>,
        membership: Arc<Membership>,
        stop: CancellationToken,
    ) {
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(COPY_EVERY) => {}
            }
            if node.disk.warning().is_some() {
                continue;
            }
            let members = membership.cluster.members().borrow().clone();
            for other in members.live_peers() {
                for _ in 0..PARTS_AT_ONCE {
                    let question = ask::JournalParts { ends: self.journals.ends() };
                    // A node of an earlier release has no journals.
                    let Ok(parts) = peers::ask(&*membership.rpc, other.run.node, question).await else { break };
                    let (history, size) = (Arc::clone(&self), parts.iter().map(|part| part.text.len()).sum::<usize>());
                    let is_copied =
                        critical("history copies").spawn_blocking(move || history.copy(&parts)).await.is_ok();
                    // A shorter answer has all that was missing.
                    if !is_copied || size < MORE {
                        break;
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use management::model::EventKind;
    use serde_json::json;

    fn moment(at_millis: u64, clients: u64, lost: u64) -> Moment {
        let dropped = if lost == 0 { BTreeMap::new() } else { BTreeMap::from([("expired".to_owned(), lost)]) };
        Moment { at_millis, received: 1.5, sent: 2.0, dropped, clients, ..Moment::default() }
    }

    #[test]
    fn a_moment_survives_the_journal() {
        let moment = Moment { stored_half_millis: Some(0.25), ..moment(1_797_863_527_000, 7, 3) };
        assert_eq!(moment_of(&line_of(&moment)), Some(moment));
        assert_eq!(moment_of("{}"), None);
    }

    #[test]
    fn lost_messages_do_not_hide_the_last_connection_of_a_client_in_the_journal() {
        let folder = tempfile::tempdir().unwrap();
        let history = History::open(folder.path().to_owned(), format!("{:016x}", 1));
        let line = |at_millis: u64| {
            let (event, text) = match at_millis {
                1 => (EventKind::Connected, "connected"),
                _ => (EventKind::Dropped, "lost 2 messages: not connected"),
            };
            json!({ "atMillis": at_millis, "node": "a", "event": event, "clientId": "c", "count": 2, "text": text })
        };
        let lines: String = (1..500).map(|at| format!("{}\n", line(at))).collect();
        history.journals.append(Kind::Clients, &lines, 1);
        let search = EventSearch { client_id: Some("c".into()), limit: Some(5), ..EventSearch::default() };
        let found = combined(history.events(&history.me, &search), &search);
        assert_eq!(
            found.iter().map(|event| event.event).collect::<Vec<_>>(),
            [EventKind::Dropped, EventKind::Connected]
        );
        assert_eq!((found[0].count, found[0].since_millis, found[0].at_millis), (996, Some(2), 499));
        assert_eq!(found[0].text, "lost 996 messages since 00:00:00: not connected");
    }

    #[test]
    fn the_journal_keeps_the_events_of_two_tenants_with_one_name_apart() {
        let folder = tempfile::tempdir().unwrap();
        let history = History::open(folder.path().to_owned(), format!("{:016x}", 1));
        // Release 0.3.0 wrote such lines.
        let old = json!({ "atMillis": 1, "node": "a", "event": "connected", "tenant": "t", "count": 1, "text": "" });
        let event: Event = serde_json::from_value(old.clone()).unwrap();
        let later = Event { generation: 1, ..event.clone() };
        assert_eq!(json!(later), old);
        history.journals.append(Kind::Clients, &format!("{old}\n{}\n", line_of_event(&later)), 1);
        for wanted in [event, later] {
            let search = EventSearch { generation: Some(wanted.generation), ..EventSearch::default() };
            assert_eq!(history.events(&history.me, &search), [Arc::new(wanted)]);
        }
    }

    /// Two nodes with 100 clients each run for 26 hours. One of them dies in the last minute.
    #[test]
    fn the_death_of_a_node_does_not_change_the_past() {
        let folder = tempfile::tempdir().unwrap();
        let history = History::open(folder.path().to_owned(), format!("{:016x}", 1));
        let (start, end) = (1_000_000_000, 1_000_000_000 + 26 * 3_600_000);
        for at in (start..end).step_by(10_000) {
            history.add(&history.me, [moment(at, 100, 1)]);
            if at < end - 60_000 {
                history.add("other", [moment(at + 3, 100, 0)]);
            }
        }
        let hour = history.page(Span::Hour, WallMs(end)).moments;
        assert!(hour.len() > 355 && hour[..350].iter().all(|moment| (moment.clients, moment.received) == (200, 3.0)));
        assert_eq!(hour.last().unwrap().clients, 100);
        let day = history.page(Span::Day, WallMs(end)).moments;
        assert_eq!((day.len(), day[1].clients, day[1].received, day[1].dropped["expired"]), (360, 200, 3.0, 24));
        let week = history.page(Span::Week, WallMs(end)).moments;
        assert!((55..=57).contains(&week.len()), "{}", week.len());
    }
}
