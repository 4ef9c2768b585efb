//! Dashboard page with the busiest topics, the retained messages, and the clients that would receive a message with a
//! given topic.

use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, InTenant, link, show as page};
use crate::model::{Receivers, RetainedMessage, RetainedSearch, State as ClientState, TopicLevel, TopicTraffic};
use crate::words::{DEFAULT_TENANT, count, filters, grouped, size};
use crate::{Management, Problem, messages};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;

/// Maximum number of rows for one level of the topic tree.
const ROWS: usize = 200;
/// Number of the busiest topics that the page lists.
const BUSIEST: usize = 10;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    /// Topic filter of the search, or the topic whose message is shown.
    filter: String,
    /// Path of the branch that is expanded in the topic tree, such as `plant/hall1/`; empty if none is expanded.
    under: String,
    after: String,
    /// Topic for which the receivers of a message are shown.
    topic: String,
    count: u64,
}

impl SearchForm {
    fn is_topic(&self) -> bool {
        !self.filter.is_empty() && !self.filter.contains(['+', '#'])
    }
}

/// Retained messages that match the search.
#[derive(Default)]
struct Found {
    /// The message on the topic, if the search has no wildcards.
    message: Option<RetainedMessage>,
    rows: Vec<Row>,
    /// Link to the next page; empty on the last one.
    next: String,
}

struct Row {
    depth: usize,
    name: String,
    size: String,
    link: String,
    is_branch: bool,
    is_open: bool,
    is_shown: bool,
}

#[derive(Template)]
#[template(path = "topics.html")]
struct TopicsPage {
    frame: Frame,
    says: String,
    bytes: u64,
    filter: String,
    rows: Vec<Row>,
    next: String,
    /// Topic filter for the button that deletes several messages at once.
    deletes: String,
    message: Option<RetainedMessage>,
    payload: String,
    topic: String,
    receivers: Option<Result<Receivers, Problem>>,
    /// Reason why the page lists no retained messages.
    failure: Option<Problem>,
    /// Busiest topics, each with its rate in percent of the first one.
    traffic: Vec<(TopicTraffic, f64)>,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(wanted): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let program = link("/api/v1/retained", &[("filter", &wanted.filter)]);
    let (mut frame, _) = management.frame(&visitor, "/ui/topics", "hermod retained".into(), program).await?;
    frame.report("delete", |_| format!("{} deleted.", count(wanted.count, "retained message")));
    // The statistics of the nodes count all tenants.
    let tenant = management.tenant().or(frame.has_tenants.then_some(DEFAULT_TENANT));
    let figures = if tenant.is_some() { Vec::new() } else { management.nodes_now().await.nodes };
    let topics = figures.iter().map(|it| it.retained_messages).sum();
    let have = if topics == 1 { "has" } else { "have" };
    let is_topic = wanted.is_topic();
    let (Found { message, rows, next }, failure) = match management.find_retained(&wanted).await {
        Ok(found) => (found, None),
        Err(problem) => (Found::default(), Some(problem)),
    };
    let is_known = frame.knows_retained && !matches!(failure, Some(Problem::Unavailable(_)));
    let receivers = match wanted.topic.as_str() {
        "" => None,
        topic => Some(messages::receivers(&*management.cluster, topic.to_owned()).await),
    };
    if let Some(Ok(found)) = &receivers {
        frame.missing.clone_from(&found.missing);
    }
    let deletes = match (wanted.filter.as_str(), wanted.under.as_str()) {
        ("", "") => String::new(),
        ("", under) => format!("{under}#"),
        (filter, _) if is_topic => String::from(filter).split_off(filter.len()),
        (filter, _) => filter.to_owned(),
    };
    let topic = match (&message, wanted.topic) {
        (Some(message), topic) if topic.is_empty() => message.topic.clone(),
        (_, topic) => topic,
    };
    let traffic = messages::traffic(&*management.cluster).await;
    let most = traffic.first().map_or(1.0, |first| first.per_second);
    let with_part = |it: TopicTraffic| (it.clone(), (100.0 * it.per_second / most).ceil());
    Ok(page(&TopicsPage {
        frame,
        traffic: traffic.into_iter().take(BUSIEST).map(with_part).collect(),
        says: match tenant {
            Some(tenant) => format!("Topics of the tenant {tenant}"),
            None if !is_known => "The number of retained messages is unknown.".to_owned(),
            None => format!("{} {have} a retained message.", count(topics, "topic")),
        },
        bytes: figures.iter().map(|it| it.retained_bytes).sum(),
        payload: message.as_ref().map(readable).unwrap_or_default(),
        filter: wanted.filter,
        rows,
        next,
        deletes: if message.is_some() || failure.is_some() { String::new() } else { deletes },
        message,
        topic,
        receivers,
        failure,
    }))
}

/// Returns the payload as text. JSON is indented for readability.
fn readable(message: &RetainedMessage) -> String {
    let text = message.payload.to_string();
    match serde_json::from_str::<serde_json::Value>(&text) {
        Ok(json) if json.is_object() || json.is_array() => format!("{json:#}"),
        _ => text,
    }
}

/// Returns the text of the last row below a branch of the topic tree, if the rows above it are not all topic levels
/// there.
fn rest(levels: &[TopicLevel]) -> Option<String> {
    let more = levels.len().saturating_sub(ROWS);
    if levels.last().is_some_and(|last| last.is_cut) {
        let counted: u64 = levels.iter().map(|level| level.below + u64::from(level.bytes.is_some())).sum();
        return Some(format!("more: only the first {} topics are counted", grouped(counted)));
    }
    (more > 0).then(|| format!("{} more", grouped(more as u64)))
}

fn leaf(depth: usize, name: String, topic: String, bytes: u64, is_shown: bool) -> Row {
    let link = link("/ui/topics", &[("filter", &topic)]);
    Row { depth, name, size: size(bytes), link, is_branch: false, is_open: false, is_shown }
}

impl Management {
    async fn find_retained(&self, wanted: &SearchForm) -> Result<Found, Problem> {
        let search = RetainedSearch { filter: Some(wanted.filter.clone()), ..RetainedSearch::default() };
        if wanted.filter.is_empty() {
            return Ok(Found { rows: self.tree(&wanted.under, "").await?, ..Found::default() });
        }
        if wanted.is_topic() {
            let search = RetainedSearch { limit: Some(1), payload_bytes: Some(64 << 10), ..search };
            let message = messages::retained(&*self.cluster, search).await?.messages.pop();
            let open = wanted.filter.rsplit_once('/').map_or(String::new(), |(under, _)| format!("{under}/"));
            return Ok(Found { message, rows: self.tree(&open, &wanted.filter).await?, next: String::new() });
        }
        let after = (!wanted.after.is_empty()).then(|| wanted.after.clone());
        let found =
            messages::retained(&*self.cluster, RetainedSearch { after, payload_bytes: Some(0), ..search }).await?;
        let next = found.next.map(|after| link("/ui/topics", &[("filter", &wanted.filter), ("after", &after)]));
        let row = |it: RetainedMessage| leaf(0, it.topic.clone(), it.topic, it.payload.bytes, false);
        Ok(Found { message: None, rows: found.messages.into_iter().map(row).collect(), next: next.unwrap_or_default() })
    }

    /// Returns the rows of the topic tree. The branch with the path `open`, such as `plant/hall1/`, is expanded; if
    /// `open` is empty, no branch is. `shown` is the topic whose message the page shows.
    async fn tree(&self, open: &str, shown: &str) -> Result<Vec<Row>, Problem> {
        let mut rows = Vec::new();
        let mut insert_at = 0;
        let mut under = String::new();
        let mut names = open.split_inclusive('/');
        for depth in 0.. {
            let levels = messages::topic_levels(&*self.cluster, &under).await?;
            let next = names.next();
            let mut level = Vec::new();
            let rest = rest(&levels);
            for TopicLevel { name, below, bytes, .. } in levels {
                let path = format!("{under}{name}");
                if level.len() >= ROWS && next != Some(&format!("{name}/")) {
                    continue;
                }
                if let Some(bytes) = bytes {
                    let is_shown = path == shown;
                    level.push(leaf(depth, name.clone(), path.clone(), bytes, is_shown));
                }
                if below > 0 {
                    let (name, path) = (format!("{name}/"), format!("{path}/"));
                    let is_open = next == Some(&name);
                    let to = if is_open { under.as_str() } else { path.as_str() };
                    let link = link("/ui/topics", &[("under", to)]);
                    level.push(Row {
                        depth,
                        name,
                        size: grouped(below),
                        link,
                        is_branch: true,
                        is_open,
                        is_shown: false,
                    });
                }
            }
            if let Some(name) = rest {
                let link = link("/ui/topics", &[("filter", &format!("{under}#"))]);
                level.push(Row {
                    depth,
                    name,
                    size: String::new(),
                    link,
                    is_branch: false,
                    is_open: false,
                    is_shown: false,
                });
            }
            let opened = level.iter().position(|row| row.is_open);
            rows.splice(insert_at..insert_at, level);
            match (opened, next) {
                (Some(at), Some(name)) => {
                    insert_at += at + 1;
                    under.push_str(name);
                }
                _ => break,
            }
        }
        Ok(rows)
    }
}

pub(super) async fn delete(api: Api, fields: Fields) -> Result<Next, Problem> {
    if fields.given("sure").is_none() {
        return Err(Problem::Wrong("confirm with the checkbox that the messages are to be deleted".to_owned()));
    }
    let deleted = api.delete(&["retained"], &[("filter", fields.get("filter"))]).await?;
    Ok(Next::open("/ui/topics", &[("did", "delete"), ("count", &deleted.count.to_string())]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topic_tree_says_what_it_leaves_out() {
        let mut levels = vec![TopicLevel { below: 2, bytes: Some(1), ..TopicLevel::default() }; ROWS];
        assert_eq!(rest(&levels), None);
        levels.push(TopicLevel { below: 1, ..TopicLevel::default() });
        assert_eq!(rest(&levels).as_deref(), Some("1 more"));
        levels[ROWS].is_cut = true;
        assert_eq!(rest(&levels).as_deref(), Some("more: only the first 601 topics are counted"));
    }
}
