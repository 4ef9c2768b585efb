//! Fills the tables from the interim rows, once.

use super::{ChangeError, Store};
use crate::command::{Command, Step};
use crate::{Key, Row, Scope, Table, Unavailable, Version};

/// Size in bytes at which a command is complete. Subscriptions share the log, and must not wait long.
const COMMAND_BYTES: usize = 64 << 10;
const ROWS_PER_READ: usize = 512;

impl Store {
    /// Commits this node's interim rows as the content of the tables, and puts the tables into use. The caller ensures
    /// that the cluster writes [`LOG_FORMAT`](crate::LOG_FORMAT), and that the interim rows are complete and frozen.
    ///
    /// An attempt that is interrupted has no effect. If several nodes import at once, at most one succeeds.
    ///
    /// # Errors
    /// Fails without a quorum, or if another attempt has begun or finished.
    pub async fn import(&self) -> Result<(), ChangeError> {
        let attempt = self.view.read_committed(|tables| self.next_id(tables))?;
        self.import_step(attempt, Step::Begin).await?;
        for table in Table::ALL {
            let mut after = None;
            loop {
                let page =
                    self.view.read_interim(|rows| rows.page(&Scope::Table(table), after.as_ref(), ROWS_PER_READ));
                let rows = first_command(page.map_err(Unavailable::from)?);
                let Some((last, _)) = rows.last() else { break };
                after = Some(last.clone());
                self.import_step(attempt, Step::Rows(rows)).await?;
            }
        }
        self.import_step(attempt, Step::Finish(self.clock.wall())).await?;
        Ok(self.view.refresh()?)
    }

    async fn import_step(&self, attempt: Version, step: Step) -> Result<(), ChangeError> {
        // Until the import is done, nobody can commit a revocation.
        self.propose(Command::Import(attempt, step), true).await?.map_err(|_| ChangeError::Contended)
    }
}

/// Returns as many rows as fit into one command, and at least one.
fn first_command(rows: Vec<(Key, Row)>) -> Vec<(Key, Row)> {
    let mut bytes = 0;
    let has_room = |(key, row): &(Key, Row)| {
        let before = bytes;
        bytes += key.tenant.as_str().len() + key.name.len() + row.value.len();
        before < COMMAND_BYTES
    };
    rows.into_iter().take_while(has_room).collect()
}
