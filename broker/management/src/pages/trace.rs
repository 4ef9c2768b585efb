//! Dashboard page that shows what the nodes do with the packets of a client or a topic.
//!
//! The address of the page has the position at which its trace began. The updates of the open page ask again and again
//! for the steps since then, which also keeps the trace from ending.

use super::{Failure, Frame, InTenant, link, show as page};
use crate::model::{Step, TraceSearch};
use crate::trace::go_on;
use crate::words::{instant, shell};
use askama::Template;
use axum::extract::Query;
use axum::response::{IntoResponse, Redirect, Response};
use serde::Deserialize;

/// Number of the newest steps that the page lists.
const STEPS: usize = 100;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    client: String,
    topic: String,
    after: String,
}

#[derive(Template)]
#[template(path = "trace.html")]
struct TracePage {
    frame: Frame,
    wanted: Wanted,
    /// Steps of the trace, the newest first; `None` until a person has chosen a client or a topic.
    steps: Option<Vec<Step>>,
    is_cut: bool,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(wanted): Query<Wanted>,
) -> Result<Response, Failure> {
    let given = |text: &String| Some(text.clone()).filter(|text| !text.is_empty());
    let search =
        TraceSearch { client: given(&wanted.client), topic: given(&wanted.topic), after: given(&wanted.after) };
    let chosen = [("client", wanted.client.as_str()), ("topic", wanted.topic.as_str())];
    let options =
        chosen.iter().filter(|(_, value)| !value.is_empty()).map(|(name, it)| format!(" --{name} {}", shell(it)));
    let terminal = format!("hermod trace{}", options.collect::<String>());
    let (mut frame, _) = management.frame(&visitor, "/ui/trace", terminal, link("/api/v1/trace", &chosen)).await?;
    let (mut steps, mut is_cut) = (None, false);
    if search.client.is_some() || search.topic.is_some() {
        let trace = go_on(&*management.cluster, search).await?;
        if wanted.after.is_empty() {
            let [client, topic] = chosen;
            return Ok(Redirect::to(&link("/ui/trace", &[client, topic, ("after", &trace.next)])).into_response());
        }
        (frame.missing, is_cut) = (trace.missing, trace.lost > 0 || trace.steps.len() > STEPS);
        steps = Some(trace.steps.into_iter().rev().take(STEPS).collect());
    }
    Ok(page(&TracePage { frame, wanted, steps, is_cut }).into_response())
}
