//! Dashboard pages with the bridges that the cluster runs to other brokers, and with the settings of one bridge.

use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, Visitor, show as page};
use crate::model::Bridge;
use crate::words::{count, exact_size, filters};
use crate::{Management, Problem};
use askama::Template;
use axum::extract::{Query, State};
use axum::response::Html;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::sync::Arc;

/// Keys of a topic, which are also the names of the fields in its row.
const TOPIC_KEYS: [&str; 5] = ["topic", "direction", "qos", "localPrefix", "remotePrefix"];
/// Number of rows for new topics in the form.
const NEW_ROWS: usize = 2;

#[derive(Template)]
#[template(path = "bridges.html")]
struct BridgesPage {
    frame: Frame,
    says: String,
    bridges: Vec<Bridge>,
}

async fn frame(management: &Management, visitor: &Visitor) -> Result<Frame, Problem> {
    Ok(management.frame(visitor, "/ui/bridges", "hermod bridges".into(), "/api/v1/bridges".into()).await?.0)
}

pub(super) async fn list(visitor: Visitor, State(management): State<Arc<Management>>) -> Result<Html<String>, Failure> {
    let mut frame = frame(&management, &visitor).await?;
    frame.report("save", |name| format!("The bridge {name} was saved."));
    frame.report("remove", |name| format!("The bridge {name} was removed."));
    let bridges = management.bridges().await;
    let connected = bridges.iter().filter(|bridge| bridge.fault.is_none()).count();
    let says = match bridges.len() {
        0 => "This cluster has no bridges.".to_owned(),
        all => format!("{connected} of {} connected.", count(all as u64, "bridge")),
    };
    Ok(page(&BridgesPage { frame, says, bridges }))
}

#[derive(Template)]
#[template(path = "bridge.html")]
struct BridgePage {
    frame: Frame,
    /// `None` on the page for a new bridge.
    bridge: Option<Bridge>,
    /// Values of the form: the saved ones, or those that were refused.
    values: Fields,
}

impl BridgePage {
    /// Returns the rows of the form for topics, with empty ones at the end.
    fn rows(&self) -> Vec<[&str; 5]> {
        let mut rows = topics(&self.values);
        rows.extend([["", "out", "1", "", ""]; NEW_ROWS]);
        rows
    }

    fn may_change(&self) -> bool {
        let is_changeable = |bridge: &Bridge| !bridge.is_in_file && bridge.keys.is_some();
        self.frame.administers() && self.bridge.as_ref().is_none_or(is_changeable)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Named {
    /// Empty for a new bridge.
    name: String,
}

pub(super) async fn show(
    visitor: Visitor,
    State(management): State<Arc<Management>>,
    Query(Named { name }): Query<Named>,
) -> Result<Html<String>, Failure> {
    let frame = frame(&management, &visitor).await?;
    let bridge = management.bridges().await.into_iter().find(|bridge| bridge.name == name);
    if bridge.is_none() && !name.is_empty() {
        return Err(Problem::Absent(format!("There is no bridge {name:?}.")).into());
    }
    let values = match frame.form("save") {
        refused if refused.why.is_some() => refused.fields,
        _ => bridge.as_ref().and_then(|bridge| bridge.keys.as_ref()).map(as_fields).unwrap_or_default(),
    };
    Ok(page(&BridgePage { frame, bridge, values }))
}

/// Converts the keys of a bridge, whose scalars are all texts, into the fields of its form.
fn as_fields(keys: &Value) -> Fields {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let remote = &keys["remote"];
    let urls =
        remote["url"].as_array().map_or_else(|| vec![text(&remote["url"])], |all| all.iter().map(text).collect());
    let others = remote.as_object().into_iter().flatten();
    let others = others.filter(|(key, value)| !["url", "username"].contains(&key.as_str()) && !value.is_null());
    let options: Vec<String> = others.map(|(key, value)| format!("{key}: {}", text(value))).collect();
    let queue_bytes = text(&keys["queueBytes"]);
    let mut fields = form_urlencoded::Serializer::new(String::new());
    fields.extend_pairs([
        ("url", urls.join("\n")),
        ("username", text(&remote["username"])),
        ("options", options.join("\n")),
        ("of", text(&keys["tenant"])),
        ("queueBytes", queue_bytes.parse().map_or(queue_bytes, exact_size)),
    ]);
    for topic in keys["topics"].as_array().into_iter().flatten() {
        fields.extend_pairs(TOPIC_KEYS.map(|key| (key, text(&topic[key]))));
    }
    Fields::parse(fields.finish().as_bytes())
}

/// Returns the rows of the form that have a topic or a prefix.
fn topics(fields: &Fields) -> Vec<[&str; 5]> {
    let columns = TOPIC_KEYS.map(|key| fields.all(key));
    let row = |at: usize| columns.each_ref().map(|column| column.get(at).copied().unwrap_or_default());
    let is_used = |[topic, _, _, local, remote]: &[&str; 5]| [topic, local, remote].iter().any(|it| !it.is_empty());
    (0..columns[0].len()).map(row).filter(is_used).collect()
}

/// Converts the fields of the form into the keys of a bridge.
fn as_keys(fields: &Fields) -> Result<Value, Problem> {
    fn filled<'a>(pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Map<String, Value> {
        pairs
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .map(|(key, value)| (key.into(), value.into()))
            .collect()
    }
    let mut remote = filled(["username", "password"].map(|key| (key, fields.get(key))));
    let urls = fields.lines("url");
    remote.insert("url".to_owned(), if let [url] = urls[..] { url.into() } else { urls.into() });
    for line in fields.lines("options") {
        let wrong = || Problem::Wrong(format!("the option {line:?} must have the form `key: value`"));
        let (key, value) = line.split_once(':').ok_or_else(wrong)?;
        if remote.insert(key.trim().to_owned(), value.trim().into()).is_some() {
            return Err(Problem::Wrong(format!("the form sets {:?} twice", key.trim())));
        }
    }
    let topic = |row: [&str; 5]| {
        let mut keys = filled(TOPIC_KEYS.into_iter().zip(row));
        keys.insert("topic".to_owned(), row[0].into());
        Value::Object(keys)
    };
    let mut keys = filled([("tenant", fields.get("of")), ("queueBytes", fields.get("queueBytes").trim())]);
    keys.insert("remote".to_owned(), remote.into());
    keys.insert("topics".to_owned(), topics(fields).into_iter().map(topic).collect());
    Ok(keys.into())
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let name = fields.get("name").trim();
    let reply = match fields.action() {
        "save" => {
            // The request replaces all keys of a bridge with this name, including its password.
            let old = api.get::<Vec<Bridge>>(&["bridges"], &[]).await?.into_iter().find(|bridge| bridge.name == name);
            if old.is_some() && fields.given("exists").is_none() {
                return Err(Problem::Conflict(format!("the bridge {name:?} already exists")));
            }
            if old.is_none() && fields.given("exists").is_some() {
                return Err(Problem::Conflict(format!("the bridge {name:?} was removed meanwhile")));
            }
            if old.is_some_and(|old| old.has_password)
                && fields.get("password").is_empty()
                && fields.given("forget").is_none()
            {
                return Err(Problem::Wrong(
                    "enter the password again, or confirm that it is no longer needed".to_owned(),
                ));
            }
            api.put(&["bridges"], json!({ "name": name, "keys": as_keys(&fields)? })).await?
        }
        "remove" => api.delete(&["bridges", name], &[]).await?,
        _ => return Err(fields.unknown_action()),
    };
    Ok(Next::open("/ui/bridges", &[("did", reply.did(fields.action())), ("value", name)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_an_unchanged_form_keeps_all_keys() {
        for keys in [
            json!({ "remote": { "url": "mqtt://a" }, "topics": [{ "topic": "#" }] }),
            json!({
                "tenant": "acme",
                "queueBytes": "1GB",
                "remote": { "url": ["mqtt://a", "mqtts://b:8883"], "username": "hall", "clientId": "a:b", "retain": "false" },
                "topics": [
                    { "topic": "a/#", "direction": "in", "qos": "0", "remotePrefix": "hall/" },
                    { "topic": "", "localPrefix": "x", "remotePrefix": "y" },
                ],
            }),
        ] {
            assert_eq!(as_keys(&as_fields(&keys)), Ok(keys));
        }
    }
}
