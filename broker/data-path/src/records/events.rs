//! Keeps a list of the latest events on this node for operators, such as refused clients, changed Raft leaders and
//! alarms.
//!
//! The number of events in memory is bounded. Dropped messages and denied requests are only counted when they occur
//! ([`Tally`]), and become events every ten seconds, so that message delivery never waits for this list.

use crate::records::unheard::{Traffic, Unheard};
use base_types::{ClientId, ClientKey, TenantId, WallMs};
use management::model::{Event, EventKind, EventSearch};
use management::words::{grouped, moment};
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use tokio::sync::broadcast;

/// Maximum number of stored events about connections, and of those about lost messages and denied requests.
const OF_CLIENTS_MAX: usize = 20_000;
/// Maximum number of stored events about changes by operators, and of those about Raft groups and the node.
const OTHERS_MAX: usize = 2_000;
/// Number of events that a search examines before it releases the lock on the list. Connecting clients wait for this
/// lock.
const AT_ONCE: u64 = 1024;
/// Maximum time by which events of different threads can be out of order, in milliseconds.
const DISORDER: u64 = 10_000;
/// Maximum number of events that wait for one receiver, such as the webhook. A receiver that reads them too slowly
/// misses events.
const LISTENER_QUEUE: usize = 4096;
/// Maximum length of a client id, user name or topic in an event, in bytes. Longer ones are cut off, because clients
/// may send up to 64 KiB.
const TEXT_MAX: usize = 256;
/// Maximum number of counters in a [`Tally`]. A tally has one counter for each client and cause of dropped messages or
/// denied requests.
const TALLY_MAX: usize = 4096;

/// Latest events of this node, for operators.
#[derive(Debug)]
pub struct Events {
    /// Address of this node, which each of its events contains. In a cluster, other nodes reach this node at this
    /// address. Without a cluster, it is the address of the HTTP interface.
    node: OnceLock<String>,
    /// Stored events, in the lists that [`list_for`] selects.
    kept: Mutex<[List; 4]>,
    /// Sends new events to the webhook, and to the task that publishes them to `$SYS/events`.
    news: broadcast::Sender<News>,
    /// Number of dropped messages since the last event about them, by receiving client and cause.
    pub dropped: Tally,
    /// Number of denied requests since the last event about them, by client and kind of request.
    pub denied: Tally,
    /// Topics whose messages nobody receives.
    pub unheard: Unheard,
    pub traffic: Traffic,
}

/// An event that has just been recorded.
#[derive(Clone, Debug)]
pub struct News {
    event: Arc<Event>,
    /// Whether the event belongs to a tenant, which may be the default one. Events about the cluster belong to none,
    /// and so do clients whose login has failed.
    pub has_tenant: bool,
}

impl Deref for News {
    type Target = Event;

    fn deref(&self) -> &Event {
        &self.event
    }
}

#[derive(Debug, Default)]
struct List {
    events: VecDeque<Arc<Event>>,
    /// Number of all events since the start of the node, including those that are no longer stored.
    count: u64,
    /// Number of these events that are in the journal, or were left out there.
    written: u64,
    /// Whether older events are only in the journal.
    is_cut: bool,
}

/// Returns the index of the list for events of a kind, and the maximum length of this list. Frequent events, such as
/// those about lost messages, don't displace events in other lists.
fn list_for(kind: EventKind) -> (usize, usize) {
    match kind {
        EventKind::Connected | EventKind::Disconnected | EventKind::Refused => (0, OF_CLIENTS_MAX),
        EventKind::Dropped | EventKind::Denied => (1, OF_CLIENTS_MAX),
        EventKind::Changed => (2, OTHERS_MAX),
        _ => (3, OTHERS_MAX),
    }
}

/// Client, and topic, that an event is about.
#[derive(Clone, Copy, Debug, Default)]
pub struct EventClient<'a> {
    /// `None` if the event belongs to no tenant, or the tenant is not known.
    pub tenant: Option<&'a TenantId>,
    /// See [`Event::generation`].
    pub generation: u32,
    pub client: Option<&'a ClientId>,
    /// Verified user name; empty for anonymous clients.
    pub user: &'a str,
    pub address: Option<SocketAddr>,
    /// Topic or topic filter of a denied request; empty for other events.
    pub topic: &'a str,
    /// See [`Event::is_offline`].
    pub is_offline: bool,
}

impl Default for Events {
    fn default() -> Self {
        let (node, kept, dropped, denied, unheard, traffic) = Default::default();
        Self { node, kept, news: broadcast::Sender::new(LISTENER_QUEUE), dropped, denied, unheard, traffic }
    }
}

/// Returns the name of a tenant, unless it is the default one.
pub fn other_tenant(tenant: &TenantId) -> Option<String> {
    (*tenant != TenantId::default()).then(|| tenant.as_str().to_owned())
}

/// Returns the text of an address. The formatting functions of the standard library take ten times as long for an IPv4
/// address, which matters when thousands of clients connect.
fn text_of(address: SocketAddr) -> String {
    fn push(text: &mut String, number: u16) {
        if number >= 10 {
            push(text, number / 10);
        }
        text.push(char::from_digit(u32::from(number % 10), 10).unwrap_or_default());
    }
    let SocketAddr::V4(address) = address else { return address.to_string() };
    let mut text = String::with_capacity("255.255.255.255:65535".len());
    for (octet, separator) in address.ip().octets().into_iter().zip("...:".chars()) {
        push(&mut text, octet.into());
        text.push(separator);
    }
    push(&mut text, address.port());
    text
}

/// Shortens a client id, user name or topic to [`TEXT_MAX`] bytes.
pub fn short(text: &str) -> String {
    let end = (0..=TEXT_MAX.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    text[..end.unwrap_or(0)].to_owned()
}

impl Events {
    /// Sets the address of this node that each of its events contains. Only the first call has an effect.
    pub fn name_node(&self, address: String) {
        drop(self.node.set(address));
    }

    /// Adds an event about a client to the list for operators. `cause` has the same name as in the metrics. `count` is
    /// the number of messages, requests or logins that the event summarizes.
    pub fn record_client(
        &self,
        at: WallMs,
        event: EventKind,
        who: EventClient<'_>,
        cause: &str,
        count: u64,
        text: String,
    ) {
        self.note(
            who.tenant.is_some(),
            Event {
                at_millis: at.0,
                node: self.node.get().cloned().unwrap_or_default(),
                event,
                tenant: who.tenant.and_then(other_tenant),
                client_id: who.client.map(|client| short(client.as_str())),
                user: (!who.user.is_empty()).then(|| short(who.user)),
                address: who.address.map(text_of),
                since_millis: None,
                is_offline: who.is_offline,
                generation: who.generation,
                cause: (!cause.is_empty()).then(|| cause.to_owned()),
                topic: (!who.topic.is_empty()).then(|| short(who.topic)),
                count,
                text,
            },
        );
    }

    /// Adds an event about the node or the cluster to the list for operators.
    pub fn record_node(&self, at: WallMs, event: EventKind, text: String) {
        self.record_client(at, event, EventClient::default(), "", 1, text);
    }

    /// Adds a change by an operator to the list. `tenant` is the one that the change is about, if there is one.
    pub fn record_change(&self, at: WallMs, tenant: Option<&TenantId>, generation: u32, text: String) {
        let who = EventClient { tenant, generation, ..EventClient::default() };
        self.record_client(at, EventKind::Changed, who, "", 1, text);
    }

    fn note(&self, has_tenant: bool, event: Event) {
        let event = Arc::new(event);
        {
            let mut kept = self.kept.lock();
            let (index, max) = list_for(event.event);
            let list = &mut kept[index];
            if list.events.len() == max {
                list.events.pop_front();
                list.is_cut = true;
            }
            list.count += 1;
            list.events.push_back(Arc::clone(&event));
        }
        // Sending fails if no task receives events.
        drop(self.news.send(News { event, has_tenant }));
    }

    /// Forgets the topics of a deleted tenant, and its counts that are no events yet. The events stay for operators.
    pub(crate) fn forget(&self, tenant: &TenantId) {
        for tally in [&self.dropped, &self.denied] {
            tally.0.lock().retain(|(client, _), _| client.tenant != *tenant);
        }
        self.unheard.forget(tenant);
        self.traffic.forget(tenant);
    }

    /// Returns a receiver for events that are recorded from now on.
    pub fn listen(&self) -> broadcast::Receiver<News> {
        self.news.subscribe()
    }

    /// Adds events from before the start of the node, the newest first. They are in the journal already. `is_cut` tells
    /// whether the journal has older ones.
    pub fn restore(&self, events: impl IntoIterator<Item = Arc<Event>>, is_cut: bool) {
        let mut kept = self.kept.lock();
        for event in events {
            let (index, max) = list_for(event.event);
            let list = &mut kept[index];
            list.is_cut |= is_cut || list.events.len() == max;
            if list.events.len() == max {
                continue;
            }
            list.events.push_front(event);
            (list.count, list.written) = (list.count + 1, list.written + 1);
        }
    }

    /// Returns the events that are not in the journal yet, the oldest first: those about clients, and all others. If
    /// more than `max` are new in one list, the oldest ones are left out.
    pub fn take_new(&self, max: usize) -> [Vec<Arc<Event>>; 2] {
        let mut kept = self.kept.lock();
        let take = |list: &mut List| {
            let new = usize::try_from(list.count - list.written).unwrap_or(max).min(max).min(list.events.len());
            list.written = list.count;
            list.events.range(list.events.len() - new..).cloned().collect::<Vec<_>>()
        };
        let [connections, losses, changes, others] = &mut *kept;
        let mut new = [[take(connections), take(losses)].concat(), [take(changes), take(others)].concat()];
        new.iter_mut().for_each(|events| events.sort_by_key(|event| event.at_millis));
        new
    }

    /// Returns the events in memory that match a search, newest first. Also returns the time before which further
    /// events may be in the journal, in milliseconds since 1970; 0 if there are none.
    pub fn find(&self, search: &EventSearch) -> (Vec<Arc<Event>>, u64) {
        let max = if is_combined(search) { usize::MAX } else { search.limit.unwrap_or(100) };
        let (since, is_wanted) = (search.since_millis.unwrap_or(0), matcher(search));
        // One kind of event from each list.
        let lists = [EventKind::Connected, EventKind::Dropped, EventKind::Changed, EventKind::AlarmBegan];
        let mut found: Vec<Arc<Event>> =
            lists.into_iter().flat_map(|kind| self.recent(kind, since, max, &is_wanted)).collect();
        found.sort_by_key(|event| std::cmp::Reverse(event.at_millis));
        let kept = self.kept.lock();
        let is_searched = |index: usize| search.event.is_none_or(|kind| list_for(kind).0 == index);
        let cut = kept.iter().enumerate().filter(|(index, list)| list.is_cut && is_searched(*index));
        (found, cut.filter_map(|(_, list)| Some(list.events.front()?.at_millis)).max().unwrap_or(0))
    }
}

/// Returns whether a search is for all events of one client. Its result combines events about lost messages, so that
/// they don't hide when and why the client disconnected.
pub fn is_combined(search: &EventSearch) -> bool {
    search.client_id.is_some() && search.event.is_none()
}

/// Combines the events that match a search, if it is for all events of one client. They must have the newest one first.
pub fn summarized(found: Vec<Arc<Event>>, search: &EventSearch) -> Vec<Arc<Event>> {
    if is_combined(search) { combine(found) } else { found }
}

/// Returns the result of a search from the events that match it, which must have the newest one first.
pub fn combined(found: Vec<Arc<Event>>, search: &EventSearch) -> Vec<Event> {
    let mut found = summarized(found, search);
    found.truncate(search.limit.unwrap_or(100));
    found.iter().map(|event| Event::clone(event)).collect()
}

/// Returns a function that tells whether an event matches a search.
pub fn matcher(search: &EventSearch) -> impl Fn(&Event) -> bool {
    let EventSearch { event: kind, generation, before_millis, since_millis, .. } = *search;
    let client = search.client_id.as_deref().map(short);
    let part = search.search.as_ref().map(|part| part.to_lowercase());
    // Another tenant may have a client with the same id.
    let default_tenant = TenantId::default();
    let tenant = search.tenant.clone().or_else(|| client.as_ref().map(|_| default_tenant.as_str().to_owned()));
    move |event| {
        let is_of = |tenant: &String| event.tenant.as_deref().unwrap_or(default_tenant.as_str()) == tenant;
        let texts = [&event.client_id, &event.user, &event.address];
        let has_part = |part: &String| texts.into_iter().flatten().any(|text| text.to_lowercase().contains(part));
        tenant.as_ref().is_none_or(is_of)
            && generation.is_none_or(|generation| event.generation == generation)
            && client.as_ref().is_none_or(|client| event.client_id.as_ref() == Some(client))
            && kind.is_none_or(|kind| event.event == kind)
            && before_millis.is_none_or(|before| event.at_millis < before)
            && since_millis.is_none_or(|since| event.at_millis >= since)
            && part.as_ref().is_none_or(has_part)
    }
}

impl Events {
    /// Returns up to `max` events since a time, the newest first, from the list that has the events of this kind.
    pub fn recent(
        &self,
        kind: EventKind,
        since_millis: u64,
        max: usize,
        is_wanted: impl Fn(&Event) -> bool,
    ) -> Vec<Arc<Event>> {
        let mut found = Vec::new();
        let mut before = u64::MAX;
        loop {
            let kept = self.kept.lock();
            let list = &kept[list_for(kind).0];
            let first = list.count - list.events.len() as u64;
            let end = before.min(list.count);
            before = end.saturating_sub(AT_ONCE).max(first);
            for event in (before..end).rev().filter_map(|at| list.events.get(usize::try_from(at - first).ok()?)) {
                if event.at_millis + DISORDER < since_millis || found.len() >= max {
                    return found;
                }
                if event.at_millis >= since_millis && is_wanted(event) {
                    found.push(Arc::clone(event));
                }
            }
            if before <= first {
                return found;
            }
        }
    }
}

/// Combines the events of one client about lost messages, denied requests or refused logins, if they have the same
/// cause and the client neither connected nor disconnected between them. Expects and returns the newest events first.
/// Some of them may have been combined before.
fn combine(events: Vec<Arc<Event>>) -> Vec<Arc<Event>> {
    let is_same = |a: &Event, b: &Event| (a.event, &a.cause, &a.user) == (b.event, &b.cause, &b.user);
    let mut combined: Vec<Arc<Event>> = Vec::new();
    // Index of the first event in `combined` to which earlier ones may be added.
    let mut open = 0;
    for event in events {
        if matches!(event.event, EventKind::Connected | EventKind::Disconnected) {
            combined.push(event);
            open = combined.len();
            continue;
        }
        match combined[open..].iter_mut().find(|later| is_same(later, &event)) {
            Some(later) => {
                let later = Arc::make_mut(later);
                later.count += event.count;
                later.since_millis = Some(event.since_millis.unwrap_or(event.at_millis));
            }
            None => combined.push(event),
        }
    }
    for event in &mut combined {
        if let Some(since) = event.since_millis {
            let text = describe_combined(event, since);
            Arc::make_mut(event).text = text;
        }
    }
    combined
}

/// Describes an event that [`combine`] has made of several events, the first of which happened at `since`.
fn describe_combined(event: &Event, since: u64) -> String {
    let (count, since) = (grouped(event.count), moment(since, event.at_millis));
    match (event.event, event.text.split_once(": ")) {
        (EventKind::Dropped, Some((_, why))) => format!("lost {count} messages since {since}: {why}"),
        (EventKind::Refused, Some((_, why))) => format!("refused {count} times since {since}: {why}"),
        _ => {
            let request = event.cause.as_deref().unwrap_or_default();
            let topic = event.topic.as_ref().map_or_else(String::new, |topic| format!(", for example to {topic:?}"));
            format!("access rules denied the request to {request} {count} times since {since}{topic}")
        }
    }
}

/// Counters of dropped messages or denied requests, by client and cause, since the last [`Tally::take`].
#[derive(Debug, Default)]
pub struct Tally(Mutex<Counts>);

/// Number of dropped messages or denied requests, and one of the denied topics, by client and cause.
type Counts = HashMap<(ClientKey, &'static str), (u64, String)>;

/// Counter of a [`Tally`].
#[derive(Debug, PartialEq, Eq)]
pub struct Counted {
    pub client: ClientKey,
    pub cause: &'static str,
    pub count: u64,
    /// Topic or topic filter of the first denied request; empty for dropped messages.
    pub topic: String,
}

impl Tally {
    /// Adds `count` dropped messages or denied requests to the counter of this client and cause. If there are already
    /// [`TALLY_MAX`] counters and none for this client and cause, only the metrics count them. `topic` is one of the
    /// denied topics or topic filters.
    pub(crate) fn add(&self, client: &ClientKey, cause: &'static str, count: u64, topic: &str) {
        let mut counts = self.0.lock();
        if let Some((known, _)) = counts.get_mut(&(client.clone(), cause)) {
            *known += count;
        } else if counts.len() < TALLY_MAX {
            let client = ClientKey { tenant: client.tenant.clone(), client: client.client.detached() };
            counts.insert((client, cause), (count, short(topic)));
        }
    }

    /// Returns and resets the counters.
    pub fn take(&self) -> Vec<Counted> {
        let counts = std::mem::take(&mut *self.0.lock());
        let counted = |((client, cause), (count, topic))| Counted { client, cause, count, topic };
        counts.into_iter().map(counted).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(name: &str) -> ClientId {
        ClientId::new(name.to_owned()).unwrap()
    }

    #[test]
    fn addresses_have_their_usual_text() {
        for text in ["0.0.0.0:0", "10.20.255.9:65535", "127.0.0.1:1883", "[::1]:80"] {
            assert_eq!(text_of(text.parse().unwrap()), text);
        }
    }

    #[test]
    fn a_storm_of_clients_leaves_the_other_events() {
        let events = Events::default();
        events.record_node(WallMs(1), EventKind::AlarmBegan, "the disk is full".into());
        let (a, b) = (client("a"), client("b"));
        for at in 0..30_000 {
            let who = EventClient { client: Some(if at % 100 == 0 { &a } else { &b }), ..EventClient::default() };
            events.record_client(WallMs(at), EventKind::Connected, who, "", 1, String::new());
        }
        let find = |search: EventSearch| combined(events.find(&search).0, &search);
        let alarms = find(EventSearch { event: Some(EventKind::AlarmBegan), ..EventSearch::default() });
        assert_eq!(alarms.len(), 1);
        let of_a = find(EventSearch { client_id: Some("a".into()), limit: Some(3), ..EventSearch::default() });
        assert_eq!(of_a.iter().map(|event| event.at_millis).collect::<Vec<_>>(), [29_900, 29_800, 29_700]);
        let all = find(EventSearch { limit: Some(usize::MAX), ..EventSearch::default() });
        assert_eq!(all.len(), OF_CLIENTS_MAX + 1);
        let part = find(EventSearch { search: Some("A".into()), limit: Some(usize::MAX), ..EventSearch::default() });
        assert_eq!(part.len(), 200);
        let last = find(EventSearch { since_millis: Some(29_000), limit: Some(usize::MAX), ..EventSearch::default() });
        assert_eq!(last.len(), 1000);
    }

    #[test]
    fn lost_messages_do_not_hide_the_last_connection_of_a_client() {
        let events = Events::default();
        let a = client("a");
        let record = |at, event, cause: &str, text: &str| {
            let who = EventClient { client: Some(&a), ..EventClient::default() };
            events.record_client(WallMs(at), event, who, cause, 2, text.into());
        };
        record(1, EventKind::Connected, "", "connected");
        record(2, EventKind::Disconnected, "by_client", "disconnected");
        (3..30_000).for_each(|at| record(at, EventKind::Dropped, "offline_qos0", "lost 2 messages: not connected"));
        let search = EventSearch { client_id: Some("a".into()), limit: Some(3), ..EventSearch::default() };
        let find = |search: &EventSearch| combined(events.find(search).0, search);
        let found = find(&search);
        let kinds: Vec<EventKind> = found.iter().map(|event| event.event).collect();
        assert_eq!(kinds, [EventKind::Dropped, EventKind::Disconnected, EventKind::Connected]);
        assert_eq!((found[0].since_millis, found[0].at_millis), (Some(10_000), 29_999));
        assert_eq!(found[0].text, "lost 40,000 messages since 00:00:10: not connected");
        let each = find(&EventSearch { event: Some(EventKind::Dropped), ..search });
        assert_eq!(each.len(), 3);
    }

    #[test]
    fn clients_of_two_tenants_with_the_same_id_have_their_own_events() {
        let events = Events::default();
        let a = client("a");
        for (tenant, text) in [(TenantId::default(), "ours"), (TenantId::new("acme").unwrap(), "theirs")] {
            let who = EventClient { tenant: Some(&tenant), client: Some(&a), ..EventClient::default() };
            events.record_client(WallMs(1), EventKind::Connected, who, "", 1, text.into());
        }
        let find = |tenant: Option<&str>, client: Option<&str>| {
            let [tenant, client_id] = [tenant, client].map(|name| name.map(str::to_owned));
            let (found, _) = events.find(&EventSearch { tenant, client_id, ..EventSearch::default() });
            found.iter().map(|event| event.text.clone()).collect::<Vec<_>>()
        };
        assert_eq!(find(None, Some("a")), ["ours"]);
        assert_eq!(find(Some("acme"), Some("a")), ["theirs"]);
        assert_eq!([None, Some("acme"), Some("default")].map(|tenant| find(tenant, None).len()), [2, 1, 1]);
    }

    #[test]
    fn long_texts_of_clients_are_cut() {
        let events = Events::default();
        let long = client(&"ü".repeat(1000));
        let who = EventClient { client: Some(&long), ..EventClient::default() };
        events.record_client(WallMs(1), EventKind::Refused, who, "banned", 1, String::new());
        let search = EventSearch { client_id: Some(long.as_str().into()), ..EventSearch::default() };
        assert_eq!(events.find(&search).0[0].client_id.as_ref().unwrap().len(), TEXT_MAX);
    }

    #[test]
    fn the_journal_gets_each_event_once_and_restores_it() {
        let events = Events::default();
        let record = |at| events.record_node(WallMs(at), EventKind::Changed, format!("change {at}"));
        (10..13).for_each(record);
        let [clients, others] = events.take_new(2);
        assert_eq!((clients.len(), others.iter().map(|event| event.at_millis).collect::<Vec<_>>()), (0, vec![11, 12]));
        record(13);
        events.restore(
            others
                .into_iter()
                .rev()
                .map(|event| Event { at_millis: event.at_millis - 10, ..Event::clone(&event) }.into()),
            false,
        );
        let [_, others] = events.take_new(10);
        assert_eq!(others.iter().map(|event| event.at_millis).collect::<Vec<_>>(), [13]);
        let (found, _) = events.find(&EventSearch::default());
        assert_eq!(found.iter().map(|event| event.at_millis).collect::<Vec<_>>(), [13, 12, 11, 10, 2, 1]);
    }

    #[test]
    fn a_tally_counts_each_client_and_begins_anew() {
        let tally = Tally::default();
        let a = ClientKey { tenant: TenantId::default(), client: client("a") };
        tally.add(&a, "publish", 2, "site/7");
        tally.add(&a, "publish", 1, "site/8");
        assert_eq!(tally.take(), [Counted { client: a, cause: "publish", count: 3, topic: "site/7".into() }]);
        assert!(tally.take().is_empty());
    }
}
