//! Combines the events of all nodes, such as lost messages and alarms, into one list.

use crate::Problem;
use crate::ask;
use crate::cluster::{Cluster, ask_all_ever};
use crate::model::{Event, EventPage, EventSearch};

const LIMIT: usize = 100;
const LIMIT_MAX: usize = 10_000;

/// Searches the events of all nodes, and lists the matching events, the newest first.
pub(crate) async fn list(cluster: &dyn Cluster, search: EventSearch) -> Result<EventPage, Problem> {
    let limit = search.limit.unwrap_or(LIMIT);
    if !(1..=LIMIT_MAX).contains(&limit) {
        return Err(Problem::Wrong(format!("limit={limit} must be from 1 to {LIMIT_MAX}")));
    }
    // One more event tells whether there is another page.
    let tenant = cluster.tenant().map(str::to_owned).or(search.tenant);
    let search = EventSearch { limit: Some(limit + 1), tenant, ..search };
    let answers = ask_all_ever(cluster, &ask::Events(search)).await;
    let mut events: Vec<Event> = answers.all.into_iter().flat_map(|(_, events)| events).collect();
    events.sort_by_key(|event| std::cmp::Reverse(event.at_millis));
    let next = end_page(&mut events, limit);
    Ok(EventPage { events, next, missing: answers.missing })
}

/// Ends a page of events after at most `limit` events. The next page begins before the millisecond that is returned. So
/// the page ends between two milliseconds, unless all its events have the same one.
fn end_page(events: &mut Vec<Event>, limit: usize) -> Option<u64> {
    let following = events.get(limit)?.at_millis;
    let end = events[..limit].iter().rposition(|event| event.at_millis > following).map_or(limit, |last| last + 1);
    events.truncate(end);
    events.last().map(|event| event.at_millis)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::EventKind;

    #[test]
    fn pages_of_events_neither_overlap_nor_leave_a_gap() {
        let event = |at_millis| Event {
            at_millis,
            node: String::new(),
            event: EventKind::Changed,
            tenant: None,
            client_id: None,
            user: None,
            address: None,
            since_millis: None,
            is_offline: false,
            generation: 0,
            cause: None,
            topic: None,
            count: 1,
            text: String::new(),
        };
        for (times, kept, next) in [
            (&[9, 7, 5][..], 3, None),
            (&[9, 7, 5, 3], 3, Some(5)),
            (&[9, 7, 5, 5], 2, Some(7)),
            (&[5, 5, 5, 5], 3, Some(5)),
        ] {
            let mut events: Vec<Event> = times.iter().copied().map(event).collect();
            assert_eq!((end_page(&mut events, 3), events.len()), (next, kept), "{times:?}");
        }
    }
}
