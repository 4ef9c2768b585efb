//! Combines the data of all nodes about retained messages, and about the receivers of a message.

use crate::Problem;
use crate::ask;
use crate::clients::{no_leader, not_searched};
use crate::cluster::{Cluster, ask_all};
use crate::model::TopicTraffic;
use crate::model::{Receivers, RetainedPage, RetainedSearch, TopicLevel};
use std::collections::BTreeMap;

/// Maximum length of the list that shows operators which clients would receive a message. The delivery of messages has
/// no such limit.
const RECEIVERS_MAX: usize = 1000;

/// Lists the clients that would receive a message to a topic.
pub(crate) async fn receivers(cluster: &dyn Cluster, topic: String) -> Result<Receivers, Problem> {
    if topic.is_empty() || topic.contains(['+', '#', '\0']) {
        return Err(Problem::Wrong(format!(
            "topic={topic:?} is not a topic name: it must not be empty or contain wildcards"
        )));
    }
    let live = ask_all(cluster, &ask::LiveReceivers { topic: topic.clone() }).await;
    let sessions = ask_all(cluster, &ask::SessionReceivers { topic }).await;
    let mut joined = Receivers { missing: live.missing, ..Receivers::default() };
    let searched = || sessions.all.iter().filter_map(|(_, found)| found.as_ref());
    if searched().next().is_none() {
        joined.missing.push(no_leader());
    }
    joined.missing.extend(not_searched(searched().map(|found| &found.elsewhere)));
    let found = live.all.into_iter().map(|(_, found)| found);
    for found in found.chain(sessions.all.into_iter().filter_map(|(_, found)| found)) {
        joined.receivers.extend(found.receivers);
        joined.is_cut |= found.is_cut;
    }
    joined.receivers.sort_by(|a, b| (&a.client_id, &a.filter).cmp(&(&b.client_id, &b.filter)));
    joined.is_cut |= joined.receivers.len() > RECEIVERS_MAX;
    joined.receivers.truncate(RECEIVERS_MAX);
    Ok(joined)
}

/// Returns the next topic levels below `under`, each with its number of retained messages. `under` is the first part of
/// a topic and ends with `/`, or is empty.
pub(crate) async fn topic_levels(cluster: &dyn Cluster, under: &str) -> Result<Vec<TopicLevel>, Problem> {
    let question = ask::TopicLevels { under: under.to_owned() };
    let answers = ask_all(cluster, &question).await;
    answers.all.into_iter().find_map(|(_, found)| found).ok_or_else(no_retained)
}

fn no_retained() -> Problem {
    Problem::Unavailable("the store for retained messages has no leader at the moment".to_owned())
}

/// Lists retained messages that match a search.
pub(crate) async fn retained(cluster: &dyn Cluster, search: RetainedSearch) -> Result<RetainedPage, Problem> {
    let limit = search.limit.unwrap_or(100);
    if !(1..=1000).contains(&limit) {
        return Err(Problem::Wrong(format!("limit={limit} must be from 1 to 1000")));
    }
    let search = RetainedSearch { limit: Some(limit), ..search };
    let mut answers = ask_all(cluster, &ask::Retained(search)).await;
    match answers.all.drain(..).find_map(|(_, found)| found) {
        Some(found) => found.map_err(Problem::Wrong),
        None => Err(no_retained()),
    }
}

/// Returns the topics to which the clients of all nodes publish most, the busiest first.
pub(crate) async fn traffic(cluster: &dyn Cluster) -> Vec<TopicTraffic> {
    let mut topics: BTreeMap<String, TopicTraffic> = BTreeMap::new();
    for found in ask_all(cluster, &ask::Traffic).await.all.into_iter().flat_map(|(_, found)| found) {
        let new = || TopicTraffic { per_second: 0.0, ..found.clone() };
        topics.entry(found.topic.clone()).or_insert_with(new).per_second += found.per_second;
    }
    let mut topics: Vec<_> = topics.into_values().collect();
    topics.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
    topics
}
