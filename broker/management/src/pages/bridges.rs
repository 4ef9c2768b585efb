//! Dashboard page with the bridges that the cluster runs to other brokers.

use super::{Failure, Frame, Visitor, show as page};
use crate::Management;
use crate::findings::Grade;
use crate::model::Bridge;
use crate::words::{count, filters};
use askama::Template;
use axum::extract::State;
use axum::response::Html;
use std::sync::Arc;

#[derive(Template)]
#[template(path = "bridges.html")]
struct BridgesPage {
    frame: Frame,
    says: String,
    bridges: Vec<Bridge>,
}

pub(super) async fn show(visitor: Visitor, State(management): State<Arc<Management>>) -> Result<Html<String>, Failure> {
    let (terminal, program) = ("hermod bridges".to_owned(), "/api/v1/bridges".to_owned());
    let (frame, _) = management.frame(&visitor, "/ui/bridges", terminal, program).await?;
    let bridges = management.bridges().await;
    let connected = bridges.iter().filter(|bridge| bridge.fault.is_none()).count();
    let says = match bridges.len() {
        0 => "This cluster has no bridges.".to_owned(),
        all => format!("{connected} of {} connected.", count(all as u64, "bridge")),
    };
    Ok(page(&BridgesPage { frame, says, bridges }))
}
