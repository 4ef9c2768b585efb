//! Traces, which show an operator how the broker handles the packets of a client or of a topic. A trace consists of
//! steps, such as "received" and "stored".
//!
//! While there is no trace, each packet costs one atomic load. While there are traces, each connection remembers
//! whether one of them is about its client, or about a topic of all clients. Only then are the packets of the
//! connection compared with the traces. A lock is taken only to record a step. A trace records a bounded number of
//! steps in each 100 ms and only counts the others, so that it can't slow down a busy client. It ends automatically
//! when nobody requests its steps.

use base_types::{ClientId, ClientKey, TenantId, TopicFilter, TopicName, WallMs};
use management::model::{Step, Trace as Steps, TraceSearch};
use parking_lot::Mutex;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time after which a trace ends if no operator has requested its steps.
const ENDS_AFTER: Duration = Duration::from_secs(10);
/// Length of the period in which a trace records at most [`STEPS_IN_PERIOD`] steps, in milliseconds.
const PERIOD: u64 = 100;
/// Maximum number of steps that a trace records in each [`PERIOD`].
const STEPS_IN_PERIOD: u64 = 100;
/// Maximum number of steps that a trace keeps until they are requested.
const STEPS_MAX: usize = 10_000;
/// Maximum number of message traces that operators can watch on a node at the same time.
const TRACES_MAX: usize = 16;

/// Traces that operators watch on this node.
#[derive(Debug, Default)]
pub struct Trace {
    /// Number of the current list of traces; 0 if there is no trace. Each changed list gets a new number, which is
    /// unique in the process.
    edition: AtomicU64,
    watched: Mutex<Vec<Arc<Watched>>>,
}

/// Number for the next list of traces.
static EDITIONS: AtomicU64 = AtomicU64::new(1);

thread_local! {
    /// Latest list of traces that this thread has seen, and its number.
    static SEEN: RefCell<(u64, Vec<Arc<Watched>>)> = const { RefCell::new((0, Vec::new())) };
}

/// Trace of a client, of topics, or of both.
#[derive(Debug)]
struct Watched {
    tenant: TenantId,
    client: Option<String>,
    topic: Option<TopicFilter>,
    /// Two numbers in one. The upper bits are the number of the latest period ([`PERIOD`]) in which a step was
    /// recorded. The lower 16 bits count the steps that were recorded in that period.
    period: AtomicU64,
    /// Number of steps that were not recorded, because the trace already had [`STEPS_IN_PERIOD`] steps in their period.
    left_out: AtomicU64,
    recorded: Mutex<Recorded>,
}

#[derive(Debug)]
struct Recorded {
    steps: VecDeque<Arc<Step>>,
    /// Number of all steps that were recorded so far.
    count: u64,
    /// Time at which the trace ends unless its steps are requested again.
    until: Instant,
}

/// Remembers for a connection whether its packets must be compared with the traces. Outdated once the list of traces
/// has another number than `edition`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Interest {
    edition: u64,
    is_there: bool,
}

impl Watched {
    fn is_it(&self, tenant: &TenantId, client: Option<&ClientId>, topic: Option<&TopicName>) -> bool {
        let is_client = self.tenant == *tenant
            && self.client.as_ref().is_none_or(|wanted| client.is_some_and(|it| it.as_str() == wanted));
        // A step without a topic belongs to a trace of its client alone.
        let is_topic = self.topic.as_ref().is_none_or(|filter| topic.is_some_and(|topic| filter.matches(topic)));
        is_client && is_topic
    }

    /// Returns whether the trace may record another step in the current period. If not, the step is only counted.
    fn has_room(&self, at: WallMs) -> bool {
        let now = (at.0 / PERIOD) << 16;
        let add = |period: u64| match period {
            // Another thread may have read its clock a moment earlier: its step counts for the latest period.
            period if period >= now => (period & 0xffff < STEPS_IN_PERIOD).then_some(period + 1),
            _ => Some(now + 1),
        };
        let has_room = self.period.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_ok();
        if !has_room {
            self.left_out.fetch_add(1, Ordering::Relaxed);
        }
        has_room
    }

    fn record(&self, step: Arc<Step>) {
        let mut recorded = self.recorded.lock();
        if recorded.steps.len() == STEPS_MAX {
            recorded.steps.pop_front();
        }
        recorded.count += 1;
        recorded.steps.push_back(step);
    }

    /// Returns the recorded steps after the position `after`, which an earlier request returned, and the position for
    /// the next request. Without `after`, returns no steps, only that position.
    fn steps(&self, after: Option<&str>) -> Steps {
        let recorded = self.recorded.lock();
        let left_out = self.left_out.load(Ordering::Relaxed);
        let parse = |after: &str| {
            let (step, left_out) = after.split_once('-')?;
            Some((step.parse::<u64>().ok()?, left_out.parse::<u64>().ok()?))
        };
        let (after, left_out_before) = after.and_then(parse).unwrap_or((recorded.count, left_out));
        let first = recorded.count - recorded.steps.len() as u64;
        let skipped = usize::try_from(after.saturating_sub(first)).unwrap_or(usize::MAX);
        Steps {
            steps: recorded.steps.iter().skip(skipped).map(|step| Step::clone(step)).collect(),
            next: format!("{}-{left_out}", recorded.count),
            lost: first.saturating_sub(after) + left_out.saturating_sub(left_out_before),
            missing: Vec::new(),
        }
    }
}

/// Ends the newest trace of the tenant with the most traces, if it has at least two more than `tenant`. So no tenant
/// can keep the others from tracing. Returns whether a trace has ended.
fn make_room(watched: &mut Vec<Arc<Watched>>, tenant: &TenantId) -> bool {
    let count = |tenant: &TenantId| watched.iter().filter(|it| it.tenant == *tenant).count();
    let most = watched.iter().enumerate().map(|(at, it)| (count(&it.tenant), at)).max();
    let Some((_, at)) = most.filter(|(most, _)| *most >= count(tenant) + 2) else { return false };
    watched.remove(at);
    true
}

impl Trace {
    /// Returns whether there is a trace.
    pub(crate) fn is_on(&self) -> bool {
        self.edition.load(Ordering::Relaxed) != 0
    }

    /// Returns whether packets of this client must be compared with the traces, because a trace is about this client,
    /// or about a topic of all clients.
    pub(crate) fn concerns(&self, interest: &Cell<Interest>, client: Option<&ClientKey>) -> bool {
        let edition = self.edition.load(Ordering::Acquire);
        if edition == 0 || interest.get().edition == edition {
            return edition != 0 && interest.get().is_there;
        }
        // Before CONNECT, the client is not known yet.
        let Some(client) = client else { return true };
        let is_it = |watched: &Arc<Watched>| {
            let is_client = watched.client.as_ref().is_none_or(|wanted| client.client.as_str() == wanted);
            is_client && watched.tenant == client.tenant
        };
        let is_there = self.watched.lock().iter().any(is_it);
        interest.set(Interest { edition, is_there });
        is_there
    }

    /// Announces a changed list of traces to the connections.
    fn publish(&self, watched: &[Arc<Watched>]) {
        let edition = if watched.is_empty() { 0 } else { EDITIONS.fetch_add(1, Ordering::Relaxed) };
        self.edition.store(edition, Ordering::Release);
    }

    /// Records a step for each trace that concerns its client or topic and has room for it. Call it only while
    /// [`Trace::is_on`].
    pub(crate) fn tell(
        &self,
        at: WallMs,
        step: &'static str,
        tenant: &TenantId,
        client: Option<&ClientId>,
        topic: Option<&TopicName>,
        text: impl FnOnce() -> String,
    ) {
        let edition = self.edition.load(Ordering::Acquire);
        SEEN.with_borrow_mut(|(seen, watched)| {
            if *seen != edition {
                (*seen, *watched) = (edition, self.watched.lock().clone());
            }
            let mut traces = watched.iter().filter(|it| it.is_it(tenant, client, topic) && it.has_room(at)).peekable();
            if traces.peek().is_none() {
                return;
            }
            let step = Arc::new(Step {
                at_millis: at.0,
                node: String::new(),
                step: step.to_owned(),
                client_id: client.map(|client| client.as_str().to_owned()),
                topic: topic.map(|topic| topic.as_str().to_owned()),
                text: text(),
            });
            traces.for_each(|trace| trace.record(Arc::clone(&step)));
        });
    }

    /// Starts or continues a trace of the clients and messages of a tenant, and returns its steps since the last
    /// request.
    pub fn ask(&self, tenant: &TenantId, search: &TraceSearch, now: Instant) -> Result<Steps, String> {
        let topic = search.topic.clone().map(TopicFilter::new).transpose();
        let topic = topic.map_err(|error| format!("the value of topic= is not a valid topic filter: {error}"))?;
        if search.client.is_none() && topic.is_none() {
            return Err("a trace needs a client (client=) or a topic filter (topic=)".to_owned());
        }
        self.end_old(now);
        let until = now + ENDS_AFTER;
        let mut watched = self.watched.lock();
        if let Some(known) =
            watched.iter().find(|it| it.tenant == *tenant && it.client == search.client && it.topic == topic)
        {
            known.recorded.lock().until = until;
            return Ok(known.steps(search.after.as_deref()));
        }
        if watched.len() == TRACES_MAX && !make_room(&mut watched, tenant) {
            return Err(format!(
                "this node already has {TRACES_MAX} traces, the maximum; a trace ends 10 s after the last request for its steps"
            ));
        }
        let (period, left_out) = Default::default();
        let recorded = Mutex::new(Recorded { steps: VecDeque::new(), count: 0, until });
        let (tenant, client) = (tenant.clone(), search.client.clone());
        let trace = Arc::new(Watched { tenant, client, topic, period, left_out, recorded });
        let steps = trace.steps(None);
        watched.push(trace);
        self.publish(&watched);
        Ok(steps)
    }

    /// Ends the traces whose steps nobody has requested for some time.
    pub fn end_old(&self, now: Instant) {
        self.end(|_, until| until <= now);
    }

    /// Ends the traces of a deleted tenant.
    pub(crate) fn forget(&self, tenant: &TenantId) {
        self.end(|of, _| of == tenant);
    }

    /// Ends the traces that `ends` selects by their tenant and their deadline.
    fn end(&self, ends: impl Fn(&TenantId, Instant) -> bool) {
        if !self.is_on() {
            return;
        }
        let mut watched = self.watched.lock();
        let before = watched.len();
        watched.retain(|trace| {
            let mut recorded = trace.recorded.lock();
            let goes_on = !ends(&trace.tenant, recorded.until);
            if !goes_on {
                // Threads keep their old list of traces, and so this trace, until a later step shows them the new list.
                recorded.steps = VecDeque::new();
            }
            goes_on
        });
        if watched.len() < before {
            self.publish(&watched);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tell_at(trace: &Trace, at: u64, client: &str, topic: &str, text: impl FnOnce() -> String) {
        let (client, topic) = (ClientId::new(client.to_owned()).unwrap(), TopicName::new(topic.to_owned()).unwrap());
        trace.tell(WallMs(at), "sent", &TenantId::default(), Some(&client), Some(&topic), text);
    }

    fn tell(trace: &Trace, client: &str, topic: &str) {
        tell_at(trace, 1, client, topic, String::new);
    }

    fn search(client: Option<&str>, topic: Option<&str>, after: Option<String>) -> TraceSearch {
        TraceSearch { client: client.map(str::to_owned), topic: topic.map(str::to_owned), after }
    }

    #[test]
    fn a_trace_sees_its_packets_once_and_ends_when_nobody_asks() {
        let (trace, now) = (Trace::default(), Instant::now());
        assert!(!trace.is_on());
        let begun = trace.ask(&TenantId::default(), &search(Some("a"), None, None), now).unwrap();
        let other = trace.ask(&TenantId::default(), &search(None, Some("x/#"), None), now).unwrap();
        tell(&trace, "a", "y");
        tell(&trace, "b", "x/1");
        tell(&trace, "b", "y");
        let topics = |steps: &Steps| steps.steps.iter().filter_map(|step| step.topic.clone()).collect::<Vec<_>>();
        let seen = trace.ask(&TenantId::default(), &search(Some("a"), None, Some(begun.next)), now).unwrap();
        assert_eq!(topics(&seen), ["y"]);
        assert!(
            trace.ask(&TenantId::default(), &search(Some("a"), None, Some(seen.next)), now).unwrap().steps.is_empty()
        );
        assert_eq!(
            topics(&trace.ask(&TenantId::default(), &search(None, Some("x/#"), Some(other.next)), now).unwrap()),
            ["x/1"]
        );
        trace.end_old(now + ENDS_AFTER);
        assert!(!trace.is_on());
    }

    #[test]
    fn a_connection_asks_once_for_each_list_whether_its_client_is_watched() {
        let (trace, now) = (Trace::default(), Instant::now());
        let key =
            |client: &str| ClientKey { tenant: TenantId::default(), client: ClientId::new(client.to_owned()).unwrap() };
        let [a, b] = ["a", "b"].map(|id| (Cell::default(), key(id)));
        let concerns = |(interest, client): &(Cell<Interest>, ClientKey)| trace.concerns(interest, Some(client));
        assert!(!concerns(&a));
        trace.ask(&TenantId::default(), &search(Some("a"), None, None), now).unwrap();
        assert_eq!([concerns(&a), concerns(&b), concerns(&a)], [true, false, true]);
        trace.ask(&TenantId::default(), &search(None, Some("x"), None), now).unwrap();
        assert!(concerns(&b), "the topic may be one of its");
        let stranger = ClientKey { tenant: TenantId::new("acme").unwrap(), ..key("a") };
        assert!(!trace.concerns(&Cell::default(), Some(&stranger)), "another tenant has its own client a");
        trace.end_old(now + ENDS_AFTER);
        assert!(!concerns(&a) && !concerns(&b));
    }

    #[test]
    fn a_busy_client_costs_a_bounded_number_of_steps_and_the_others_are_counted() {
        let (trace, now) = (Trace::default(), Instant::now());
        let busy = |after| trace.ask(&TenantId::default(), &search(Some("busy"), None, after), now).unwrap();
        let (begun, quiet) =
            (busy(None), trace.ask(&TenantId::default(), &search(Some("quiet"), None, None), now).unwrap());
        let written = Cell::new(0);
        let text = || {
            written.set(written.get() + 1);
            String::new()
        };
        (0..5 * PERIOD).for_each(|at| (0..50).for_each(|_| tell_at(&trace, at, "busy", "y", text)));
        tell_at(&trace, 5 * PERIOD - 1, "quiet", "y", String::new);
        assert_eq!(written.get(), 5 * STEPS_IN_PERIOD);
        let seen = busy(Some(begun.next));
        assert_eq!((seen.steps.len() as u64, seen.lost), (written.get(), 50 * 5 * PERIOD - written.get()));
        assert_eq!(busy(Some(seen.next)).lost, 0);
        let seen = trace.ask(&TenantId::default(), &search(Some("quiet"), None, Some(quiet.next)), now).unwrap();
        assert_eq!((seen.steps.len(), seen.lost), (1, 0), "each trace has room of its own");
    }

    #[test]
    fn steps_that_are_not_kept_are_counted() {
        let (trace, now) = (Trace::default(), Instant::now());
        let begun = trace.ask(&TenantId::default(), &search(Some("a"), None, None), now).unwrap();
        (0..STEPS_MAX as u64 + 5).for_each(|period| tell_at(&trace, period * PERIOD, "a", "y", String::new));
        let seen = trace.ask(&TenantId::default(), &search(Some("a"), None, Some(begun.next)), now).unwrap();
        assert_eq!((seen.steps.len(), seen.lost), (STEPS_MAX, 5));
    }

    #[test]
    fn a_tenant_with_all_traces_of_a_node_gives_up_half_of_them() {
        let (trace, now) = (Trace::default(), Instant::now());
        let begun = |tenant: &'static str| {
            let tenant = TenantId::new(tenant).unwrap();
            let begin = |at: &usize| trace.ask(&tenant, &search(Some(&at.to_string()), None, None), now).is_ok();
            (0..=TRACES_MAX).filter(begin).count()
        };
        assert_eq!([begun("acme"), begun("zeta"), begun("acme")], [TRACES_MAX, TRACES_MAX / 2, TRACES_MAX / 2]);
    }
}
