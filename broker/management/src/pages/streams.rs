//! Dashboard page with the streams and their groups, and with the messages that a topic has carried.

use super::{Failure, Frame, InTenant, Visitor, link, show as page};
use crate::ask;
use crate::findings::Grade;
use crate::model::{Stream, StreamGroup, StreamPage, StreamSearch};
use crate::words::{count, duration, filters, instant};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;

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
    wanted: SearchForm,
    /// Result of the search, or the reason why it has none.
    found: Option<Result<StreamPage, String>>,
    next: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(wanted): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) =
        management.frame(&visitor, "/ui/streams", "hermod stream list".into(), "/api/v1/streams".into()).await?;
    let streams = management.ask_here(ask::Streams).await?;
    frame.missing = streams.first().map(|stream| stream.missing.clone()).unwrap_or_default();
    let at_risk =
        streams.iter().flat_map(|stream| &stream.groups).filter(|group| StreamGroup::is_at_risk(group)).count();
    let says = match (streams.len() as u64, at_risk as u64) {
        (0, _) => "There are no streams.".to_owned(),
        (all, 0) => count(all, "stream"),
        (_, at_risk) => format!("{} may lose unread messages.", count(at_risk, "group")),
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
    Ok(page(&StreamsPage { frame, says, streams, wanted, found, next }))
}
