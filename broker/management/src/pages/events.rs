//! Dashboard page with the events of all nodes, such as refused clients, lost messages and alarms.

use super::{Failure, Frame, InTenant, link, show as page};
use crate::events;
use crate::model::{Event, EventKind, EventSearch};
use crate::words::{filters, now_millis, shell};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;

/// Number of events on a page.
const SHOWN: usize = 50;

/// Choices for the time span of the list: seconds and name.
const SPANS: [(&str, &str); 5] = [
    ("", "Any time"),
    ("300", "Last 5 minutes"),
    ("3600", "Last hour"),
    ("86400", "Last day"),
    ("604800", "Last week"),
];

/// Fields of the search form; empty ones are ignored.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    search: String,
    /// Name of an event kind.
    event: String,
    /// Length of the time span before now, in seconds.
    within: String,
    /// Time before which the page begins, in milliseconds since 1970.
    before: String,
}

impl SearchForm {
    /// Returns whether a field of the form has this value.
    fn has(&self, field: &str, value: &str) -> bool {
        value == if field == "event" { &self.event } else { &self.within }
    }

    fn is_all(&self) -> bool {
        [&self.search, &self.event, &self.within, &self.before].into_iter().all(String::is_empty)
    }

    /// Returns the path of the page with these fields and another value of `before`.
    fn path(&self, before: &str) -> String {
        let fields = [("search", self.search.as_str()), ("event", &self.event), ("within", &self.within)];
        link("/ui/events", &[fields[0], fields[1], fields[2], ("before", before)])
    }
}

#[derive(Template)]
#[template(path = "events.html")]
struct EventsPage {
    frame: Frame,
    says: String,
    wanted: SearchForm,
    /// Value and name of each event kind.
    kinds: Vec<(&'static str, &'static str)>,
    events: Vec<Event>,
    next: String,
}

/// Returns the name of an event kind for people, in the plural.
fn name(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Connected => "New connections",
        EventKind::Disconnected => "Disconnects",
        EventKind::Refused => "Refused connections",
        EventKind::Denied => "Denied requests",
        EventKind::Dropped => "Lost messages",
        EventKind::LeaderChanged => "New leaders",
        EventKind::RangeRecovered => "Recovered stores",
        EventKind::HistoryGaveWay => "Archived replicas",
        EventKind::AlarmBegan => "New problems",
        EventKind::AlarmEnded => "Resolved problems",
        EventKind::Changed => "Changes by operators",
    }
}

/// Returns the CSS class for the mark in front of an event.
pub(super) fn mark(event: &Event) -> &'static str {
    match event.event {
        EventKind::AlarmBegan => "state warn",
        EventKind::Refused | EventKind::Denied | EventKind::Dropped => "state note",
        _ => "",
    }
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(wanted): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let kind = EventKind::named(&wanted.event);
    let within = wanted.within.parse::<u64>().ok();
    let since_millis = within.map(|seconds| now_millis().saturating_sub(seconds.saturating_mul(1000)));
    let some = |text: &String| (!text.is_empty()).then(|| text.clone());
    let search = EventSearch {
        search: some(&wanted.search),
        event: kind,
        before_millis: wanted.before.parse().ok(),
        since_millis,
        limit: Some(SHOWN),
        ..EventSearch::default()
    };
    let kind_name = kind.map_or("", EventKind::name);
    let program = link("/api/v1/events", &[("search", &wanted.search), ("event", kind_name)]);
    let option =
        |name: &str, value: &str| if value.is_empty() { String::new() } else { format!(" --{name} {}", shell(value)) };
    let terminal = format!("hermod events{}{}", option("search", &wanted.search), option("kind", kind_name));
    let (mut frame, _) = management.frame(&visitor, "/ui/events", terminal, program).await?;
    let found = events::list(&*management.cluster, search).await?;
    frame.missing = found.missing;
    let span = SPANS.iter().find(|(seconds, _)| !seconds.is_empty() && *seconds == wanted.within);
    let span = span.map_or_else(String::new, |(_, name)| format!(" in the {}", name.to_lowercase()));
    Ok(page(&EventsPage {
        frame,
        says: format!("{}{span}", kind.map_or("Events", name)),
        next: found.next.map_or_else(String::new, |next| wanted.path(&next.to_string())),
        events: found.events,
        kinds: EventKind::ALL.map(|kind| (kind.name(), name(kind))).to_vec(),
        wanted,
    }))
}
