//! Finds data that was stored under a higher [`KvConfig::value_bytes`]. A single node may allow values that fit into no
//! request to another node. Its range would stop at such a log entry once it has other voters, and no command could
//! move such a value.

use crate::engine::Engine;
use crate::{KvConfig, OpenError};
use base_kv_api::Visit;
use tracing::info;

/// Reads all log entries and values, and fails if one is too large. The log may have values that are not applied yet.
/// Blocks.
pub(super) fn refuse(config: &KvConfig, engines: [&dyn Engine; 2]) -> Result<(), OpenError> {
    info!("checking once that all stored data is small enough to be replicated");
    let limit = config.value_bytes;
    for engine in engines {
        let mut bytes = 0;
        engine.scan(&[0][..]..&[0xff][..], &mut |_, value| {
            bytes = value.len();
            if bytes > limit { Visit::Enough } else { Visit::More }
        })?;
        if bytes > limit {
            return Err(OpenError::Oversized { path: config.data_dir.clone(), bytes });
        }
    }
    Ok(())
}
