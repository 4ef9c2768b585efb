//! Dashboard page with the last backup of the cluster, and the commands that make and restore one.

use super::{Failure, Frame, Visitor, show as page};
use crate::model::Backup;
use crate::words::{date, duration, filters, now_millis};
use crate::{Management, ask};
use askama::Template;
use axum::extract::State;
use axum::response::Html;
use std::sync::Arc;

/// Age from which a nightly backup is overdue.
const OLD_SECS: u64 = 36 * 3600;

#[derive(Template)]
#[template(path = "backups.html")]
struct BackupsPage {
    frame: Frame,
    says: String,
    is_recent: bool,
    last: Option<Backup>,
}

pub(super) async fn show(visitor: Visitor, State(management): State<Arc<Management>>) -> Result<Html<String>, Failure> {
    let (terminal, program) = ("hermod backup list DIRECTORY".to_owned(), "/api/v1/backup/last".to_owned());
    let (frame, _) = management.frame(&visitor, "/ui/backups", terminal, program).await?;
    let last = management.ask_here(ask::LastBackup).await?;
    let age = last.as_ref().map(|last| now_millis().saturating_sub(last.at_millis) / 1000);
    let says = age
        .map_or("This cluster has no backup.".to_owned(), |age| format!("The last backup is {} old.", duration(age)));
    Ok(page(&BackupsPage { frame, says, is_recent: age.is_some_and(|age| age < OLD_SECS), last }))
}
