//! Dashboard page with the streams and their groups, and with the messages that a topic has carried.

use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, InTenant, link, show as page};
use crate::model::{Stream, StreamGroup, StreamPage, StreamSearch};
use crate::words::{count, duration, filters, instant};
use crate::{Problem, ask};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;
use serde_json::json;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    stream: String,
    filter: String,
    from: String,
    after: String,
}

#[derive(Template)]
#[template(path = "streams.html")]
struct StreamsPage {
    frame: Frame,
    says: String,
    streams: Vec<Stream>,
    /// Reason why the streams are unknown.
    failure: Option<String>,
    wanted: SearchForm,
    /// Result of the search, or the reason why it has none.
    found: Option<Result<StreamPage, String>>,
    next: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(wanted): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) =
        management.frame(&visitor, "/ui/streams", "hermod stream list".into(), "/api/v1/streams".into()).await?;
    frame.report("delete", |name| format!("The stream {name} was deleted."));
    let (streams, failure) = match management.ask_here(ask::Streams).await {
        Err(Problem::Unavailable(why)) => (Vec::new(), Some(why)),
        streams => (streams?, None),
    };
    frame.missing = streams.first().map(|stream| stream.missing.clone()).unwrap_or_default();
    let groups =
        |is: fn(&StreamGroup) -> bool| streams.iter().flat_map(|it| &it.groups).filter(|it| is(it)).count() as u64;
    let says = match (streams.len() as u64, groups(|it| it.blocked_by.is_some()), groups(StreamGroup::is_at_risk)) {
        _ if failure.is_some() => "The streams are unknown.".to_owned(),
        (0, ..) => "There are no streams.".to_owned(),
        (all, 0, 0) => count(all, "stream"),
        (_, 0, at_risk) => format!("{} may lose unread messages.", count(at_risk, "group")),
        (_, blocked, _) => format!("Messages block {}.", count(blocked, "group")),
    };
    let (mut found, mut next) = (None, String::new());
    if !wanted.stream.is_empty() {
        let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
        let search = StreamSearch {
            name: wanted.stream.clone(),
            filter: given(&wanted.filter),
            from: given(&wanted.from),
            after: given(&wanted.after),
            payload_bytes: Some(200),
            ..StreamSearch::default()
        };
        let page = management.ask_here(ask::StreamMessages(search)).await;
        if let Ok(StreamPage { next: Some(after), .. }) = &page {
            let SearchForm { stream, filter, from, .. } = &wanted;
            next = link("/ui/streams", &[("stream", stream), ("filter", filter), ("from", from), ("after", after)]);
        }
        found = Some(page.map_err(|problem| problem.to_string()));
    }
    Ok(page(&StreamsPage { frame, says, streams, failure, wanted, found, next }))
}

pub(super) async fn create(api: Api, fields: Fields) -> Result<Next, Problem> {
    let name = fields.get("name").trim();
    let partitions = fields.given("partitions").map(str::parse::<u8>).transpose();
    let settings = json!({
        "name": name,
        "topics": fields.lines("topics"),
        "keep": fields.given("keep"),
        "maxSize": fields.given("maxSize"),
        "partitions": partitions.map_err(|_| Problem::Wrong("choose the number of partitions".to_owned()))?,
        "key": fields.given("key"),
    });
    api.post(&["streams"], settings).await?;
    Ok(Next::open("/ui/stream", &[("name", name), ("did", "create")]))
}
