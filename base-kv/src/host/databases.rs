//! Opens the two databases of a node: the Raft logs of its replicas, and their data.
//!
//! If the Raft logs are damaged or missing, the node does not start: they contain its votes, and may contain the only
//! copy of acknowledged commands. If only the data is damaged, the node moves it to another directory, and each replica
//! applies its log again. A replica does not start if the beginning of its log was already purged; other nodes then
//! replace it.

use crate::config::{Durability, KvConfig};
use crate::data_dir::{DataDir, OpenError};
use crate::engine::{EngineError, LogTuning, RocksEngine, RocksOptions};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const LOG: &str = "log";
const DATA: &str = "ranges";

/// Directory with damaged data of a node.
struct DamagedData {
    path: PathBuf,
    /// Description of the damage, which also is in the file `CAUSE` of the directory.
    cause: String,
}

const PREFIX: &str = "damaged-";
const CAUSE: &str = "CAUSE";

/// Opens or creates the database with the Raft logs of a node, and the one with the data.
pub(super) fn open_databases(
    config: &KvConfig,
    data_dir: &Arc<DataDir>,
) -> Result<(Arc<RocksEngine>, Arc<RocksEngine>), OpenError> {
    let path = &config.data_dir;
    let tuning = LogTuning::Log { synced: config.durability == Durability::Fsync };
    let log = RocksOptions { memtable: 8 << 20, cache: 1 << 20, jobs: 2, tuning };
    let (memtable, cache, jobs) = (config.memtable_bytes, config.cache_bytes, config.background_jobs);
    let data = RocksOptions { memtable, cache, jobs, tuning: LogTuning::Data };
    refuse_without_log(path)?;
    let log = RocksEngine::open(&path.join(LOG), &log)?;
    let data = open_or_replace(path, &data)?;
    if let Some(DamagedData { path, cause }) = DamagedData::latest(path)? {
        tracing::error!(
            "the database with the data of this node's replicas was damaged: {cause}. The node has moved it to {} and restores the data from its Raft logs, or from other nodes. Remove that directory when `hermod status` reports no problem",
            path.display()
        );
    }
    Ok((Arc::new(log.within(data_dir)), Arc::new(data.within(data_dir))))
}

/// Refuses a data directory with data but without Raft logs, for example because the volume of the logs is not mounted.
/// The node would use the IDs of its earlier replicas again.
fn refuse_without_log(data_dir: &Path) -> Result<(), EngineError> {
    let current = data_dir.join(LOG).join("CURRENT");
    if !current.exists() && data_dir.join(DATA).join("CURRENT").exists() {
        return Err(EngineError::Damaged { file: current, why: format!("is missing, but {DATA}/ has data") });
    }
    Ok(())
}

/// Opens the database with the data. If it is damaged, moves it to another directory, and creates an empty one.
fn open_or_replace(data_dir: &Path, options: &RocksOptions) -> Result<RocksEngine, OpenError> {
    let path = data_dir.join(DATA);
    match RocksEngine::open(&path, options) {
        Err(damage @ EngineError::Damaged { .. }) => {
            DamagedData::move_away(data_dir, &damage.to_string())?;
            Ok(RocksEngine::open(&path, options)?)
        }
        opened => Ok(opened?),
    }
}

impl DamagedData {
    fn latest(data_dir: &Path) -> Result<Option<Self>, OpenError> {
        let numbers = numbers(data_dir).map_err(failed("read", data_dir))?;
        let Some(number) = numbers.last() else { return Ok(None) };
        let path = data_dir.join(format!("{PREFIX}{number}"));
        let cause = std::fs::read_to_string(path.join(CAUSE)).unwrap_or_else(|_| "the cause is unknown".to_owned());
        Ok(Some(Self { path, cause }))
    }

    fn move_away(data_dir: &Path, cause: &str) -> Result<(), OpenError> {
        let number = numbers(data_dir).map_err(failed("read", data_dir))?.last().unwrap_or(&0) + 1;
        let to = data_dir.join(format!("{PREFIX}{number}"));
        std::fs::create_dir(&to).map_err(failed("create", &to))?;
        let file = to.join(CAUSE);
        base_files::replace(&file, cause.as_bytes()).map_err(failed("write", &file))?;
        let from = data_dir.join(DATA);
        std::fs::rename(&from, to.join(DATA)).map_err(failed("move", &from))?;
        sync(data_dir).and_then(|()| sync(&to)).map_err(failed("sync", data_dir))?;
        Ok(())
    }
}

fn failed(doing: &'static str, path: &Path) -> impl Fn(io::Error) -> OpenError {
    move |source| OpenError::Io { doing, path: path.to_owned(), source }
}

fn sync(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Returns the numbers in the names of the directories with damaged data, in ascending order.
fn numbers(data_dir: &Path) -> io::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for entry in std::fs::read_dir(data_dir)? {
        let name = entry?.file_name();
        let number: Option<u64> =
            name.to_str().and_then(|name| name.strip_prefix(PREFIX)).and_then(|number| number.parse().ok());
        numbers.extend(number);
    }
    Ok(numbers)
}
