//! Connects the region agent to the landscapes, the tables and the events of this node.

use crate::cluster::{Status, log_recovery};
use base_kv_api::balance::Landscape;
use base_kv_api::recovery::RecoveryReport;
use base_region::Committed;
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use management::model::EventKind;
use metadata_store::{Author, Key, Row, Store, Table};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Time for which a change waits for the tables, which a new or upgraded cluster creates within seconds.
const TABLES_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
pub(crate) struct Site<'a> {
    pub(crate) node: &'a Node,
    pub(crate) status: &'a Status,
    pub(crate) tables: &'a Store,
}

fn key() -> Key {
    Key::new(Table::Regions, &TenantId::default(), "")
}

fn decode(row: Option<Row>) -> Option<Committed> {
    serde_json::from_str(&row?.value).ok()
}

impl region_agent::Site for Site<'_> {
    fn landscape(&self, store: &str) -> Option<Landscape> {
        self.status.controls.iter().find(|control| control.store() == store).map(|control| control.landscape())
    }

    fn committed(&self) -> Option<Committed> {
        decode(self.tables.view().cached_row(&key()))
    }

    async fn commit(&self, next: &Committed) -> Result<bool, String> {
        let has_tables = async {
            while self.tables.view().head().is_none() {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(TABLES_WAIT, has_tables).await.map_err(|_| "its tables don't exist yet; try again".to_owned())?;
        let author = Author { requires_commit: true, ..Author::default() };
        let changed = self.tables.change(&author, "change the regions", |draft| {
            let follows = decode(draft.get(&key())).is_none_or(|last| next.follows(&last));
            if follows {
                draft.put(key(), serde_json::to_string(next).unwrap_or_default(), None);
            }
            Ok::<_, Infallible>(follows)
        });
        let Ok((follows, _)) = changed.await.map_err(|error| error.to_string())?;
        Ok(follows)
    }

    fn promoted(&self, report: RecoveryReport) {
        self.node.events.record_node(report.at, EventKind::RangeRecovered, log_recovery(&report));
    }
}
