//! HTTP routes that back up the cluster, and restore a backup.

use super::openapi::{Done, GET, POST, PUT, Route};
use super::{Management, Parameters, Role};
use crate::Problem;
use crate::access::Administrator;
use crate::ask;
use crate::model::{Backup, BackupOptions, Restore, RestoreEnd, RestoredPart, ToRestore};
use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::{Extension, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream::poll_fn;
use mqtt_codec::MAX_PACKET_SIZE;
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{LongResponse, audit};

/// Maximum size of the records in one request of a restore: the largest message of MQTT, and other records before it.
const RECORDS_MAX: usize = MAX_PACKET_SIZE + (4 << 20);

pub(super) fn routes() -> [Route; 6] {
    use Role::{Administer, View};
    let create = "Makes a backup of the cluster; the response is the file";
    let part = "Adds records of a backup to the cluster; the request body is the content of blocks in the file";
    [
        Route::new(GET, "/backup", Administer, create).handler(back_up).query::<BackupOptions>(),
        Route::new(GET, "/backup/last", View, "Shows the last backup of the cluster").ask(ask::LastBackup),
        Route::new(POST, "/backup/last", Administer, "Records that a backup was written to a file")
            .take(async |management, caller, backup: Backup| {
                let name = backup.name.clone();
                management.ask_here(ask::RecordBackup(backup)).await?;
                audit!(management.gate, &caller, {}, "backed up the cluster to {name}");
                Ok(Done { count: 1 })
            })
            .without_quorum(),
        Route::new(POST, "/restore", Administer, "Begins to restore a backup, or continues after an interruption")
            .take(async |management, caller, wanted: ToRestore| {
                let (backup, only) = (wanted.backup.clone(), wanted.only.join(" "));
                let begun: Restore = management.ask_here(ask::BeginRestore(wanted)).await?;
                audit!(management.gate, &caller, { backup, only, }, "began to restore a backup");
                Ok(begun)
            }),
        Route::new(PUT, "/restore/{run}", Administer, part)
            .handler(restore)
            .with_body_max(RECORDS_MAX)
            .answers::<RestoredPart>(),
        Route::new(POST, "/restore/{run}/end", Administer, "Ends a restore, so that the sessions get new messages")
            .act(async |management, caller, RestoreToEnd { run, accept_loss }| {
                let accepts_loss = accept_loss.unwrap_or(false);
                let end: RestoreEnd = management.ask_here(ask::EndRestore { run, accepts_loss }).await?;
                if !end.is_unfinished {
                    audit!(management.gate, &caller, {}, "restored a backup");
                }
                Ok(end)
            }),
    ]
}

/// Restore to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneRestore {
    /// Number of the restore.
    run: String,
}

/// Restore that a request ends.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct RestoreToEnd {
    /// Number of the restore.
    run: String,
    /// Ends the restore even if a recovery or promotion may have lost a part of it.
    accept_loss: Option<bool>,
}

/// Sends a backup. The connection stays open as long as the client takes it.
async fn back_up(
    Administrator(caller): Administrator,
    State(management): State<Arc<Management>>,
    Parameters(options): Parameters<BackupOptions>,
    long: Option<Extension<LongResponse>>,
) -> Result<Response, Problem> {
    let mut parts = management.cluster.back_up(options).await?;
    audit!(management.gate, &caller, {}, "began a backup of the cluster");
    let stream = poll_fn(move |context| {
        long.iter().for_each(|Extension(long)| long.goes_on());
        parts.poll_recv(context)
    });
    Ok(([(CONTENT_TYPE, "application/octet-stream")], Body::from_stream(stream)).into_response())
}

async fn restore(
    _: Administrator,
    State(management): State<Arc<Management>>,
    Parameters(OneRestore { run }): Parameters<OneRestore>,
    records: Bytes,
) -> Result<Json<RestoredPart>, Problem> {
    let added = management.cluster.restore(&run, records).await?;
    Ok(Json(RestoredPart { count: 1, added }))
}
