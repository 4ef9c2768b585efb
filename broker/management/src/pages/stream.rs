//! Dashboard page about one stream: its settings and its consumer groups, which an operator can move.

use super::forms::{Api, Fields, Next, Reply, Typed};
use super::tile::Tile;
use super::{Failure, Frame, InTenant, address, show as page};
use crate::model::{Stream, StreamGroup, UnreadMessages};
use crate::words::{count, duration, exact_size, filters, grouped, instant, list, shell, size};
use crate::{Problem, ask};
use askama::Template;
use axum::extract::Query;
use axum::http::Method;
use axum::response::Html;
use serde::Deserialize;
use serde_json::json;

#[derive(Template)]
#[template(path = "stream.html")]
struct StreamPage {
    frame: Frame,
    stream: Stream,
    tiles: [Tile; 4],
}

impl StreamPage {
    fn group_form(&self, action: &'static str, group: &StreamGroup) -> Typed {
        self.frame.submitted.form_of(action, &[("group", &group.name), ("filter", &group.filter)])
    }

    /// Describes the messages that a group has not read.
    fn unread(&self, group: &StreamGroup) -> String {
        match (self.stream.missing.is_empty(), group.includes_other_topics) {
            (false, _) => "an unknown number of unread messages".to_owned(),
            (true, true) => format!("up to {}", count(group.waiting, "unread message")),
            (true, false) => count(group.waiting, "unread message"),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Named {
    name: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(Named { name }): Query<Named>,
) -> Result<Html<String>, Failure> {
    let terminal = format!("hermod stream show {}", shell(&name));
    let (mut frame, _) = management.frame(&visitor, "/ui/streams", terminal, address(&["streams", &name])).await?;
    frame.report("create", |_| "The stream was created.".to_owned());
    frame.report("change", |_| "The settings were saved.".to_owned());
    frame.report("seek", |group| format!("The group {group} was moved."));
    frame.report("skip", |group| format!("The group {group} continues after the message."));
    frame.report("delete-group", |group| format!("The group {group} was deleted."));
    let stream = management.ask_here(ask::Stream { name }).await?;
    frame.missing.clone_from(&stream.missing);
    // The figures lack the partitions in ranges that did not answer.
    let known = |value| stream.missing.is_empty().then_some(value);
    let limit = match stream.quota_bytes {
        Some(bytes) => format!("of {}, limited by the quota", size(bytes)),
        None => format!("of {}", size(stream.max_bytes)),
    };
    let oldest = stream.oldest_age_millis.map_or("–".to_owned(), |age| duration(age / 1000));
    let tiles = [
        Tile::new("Messages", known(grouped(stream.messages)), "stored", ""),
        Tile::new("Size", known(size(stream.bytes)), &limit, ""),
        Tile::new("Oldest message", known(oldest), &format!("kept for {}", duration(stream.keep_seconds)), ""),
        Tile::new("Partitions", stream.partitions.to_string(), &format!("by {}", stream.key), ""),
    ];
    Ok(page(&StreamPage { frame, stream, tiles }))
}

/// Asks for a confirmation if a change would discard unread messages. `change` has the parameters of the route
/// `unread`. A confirmation counts only for the values for which it was asked.
async fn ask_first(api: &Api, fields: &Fields, change: &[(&str, &str)]) -> Result<Option<Next>, Problem> {
    let choice = change.iter().map(|(_, value)| *value).collect::<Vec<_>>().join(",");
    if change.iter().all(|(_, value)| value.is_empty()) || fields.get("confirmed") == choice {
        return Ok(None);
    }
    let unread: Vec<UnreadMessages> = api.get(&["streams", fields.get("name"), "unread"], change).await?;
    let is_meant = |name, value: &str| ["", value].contains(&fields.get(name));
    let affected =
        unread.iter().filter(|it| it.messages > 0 && is_meant("group", &it.group) && is_meant("filter", &it.filter));
    let texts: Vec<String> = affected.map(UnreadMessages::text).collect();
    let effect = format!("this discards {}. Confirm it below.", list(&texts));
    Ok((!texts.is_empty()).then_some(Next::Confirm { effect, choice }))
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let (action, name, group) = (fields.action(), fields.get("name"), fields.get("group"));
    let (filter, to) = (("filter", fields.get("filter")), fields.get("to").trim());
    let path = ["streams", name, "groups", group, action];
    match action {
        "change" => {
            let [keep, max_size] = ["keep", "maxSize"].map(|key| fields.given(key).filter(|_| fields.is_changed(key)));
            let limits = [("keep", keep.unwrap_or_default()), ("maxSize", max_size.unwrap_or_default())];
            if let Some(question) = ask_first(&api, &fields, &limits).await? {
                return Ok(question);
            }
            let topics = if fields.is_changed("topics") { fields.lines("topics") } else { Vec::new() };
            api.put(&["streams"], json!({ "name": name, "topics": topics, "keep": keep, "maxSize": max_size })).await?
        }
        "delete" => {
            fields.confirm(name)?;
            api.delete(&path[..2], &[]).await?;
            return Ok(Next::open("/ui/streams", &[("did", action), ("value", name)]));
        }
        "seek" => {
            if let Some(question) = ask_first(&api, &fields, &[("before", to)]).await? {
                return Ok(question);
            }
            api.send::<Reply>(Method::POST, &path, &[filter, ("to", to)], None).await?
        }
        "skip" => {
            let query = [filter, ("partition", fields.get("partition")), ("offset", fields.get("offset"))];
            api.send::<Reply>(Method::POST, &path, &query, None).await?
        }
        "delete-group" => api.delete(&path[..4], &[filter]).await?,
        _ => return Err(fields.unknown_action()),
    };
    Ok(Next::open("/ui/stream", &[("name", name), ("did", action), ("value", group)]))
}
