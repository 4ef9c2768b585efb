//! Settings of the storage of persistent sessions.

use base_types::{NodeId, TenantId};
use std::time::Duration;
use stream_api::{Settings, Stream};

/// Settings of the persistent sessions on a node.
#[derive(Clone, Debug)]
pub struct InboxConfig {
    /// Id of this node. Its listener gets the events of sessions that are connected to this node.
    pub node: NodeId,
    /// Maximum bytes of queued messages that are kept in memory too, so that a connected session needs no reads from
    /// disk. The limit is for all sessions together, and counts a message once for each receiver. Default: 64 MiB.
    pub cache_bytes: usize,
    /// Maximum bytes of queued messages that are kept in memory for a single session. Default: 4 MiB.
    pub cache_bytes_per_inbox: usize,
    /// Maximum number of message queues that are read from disk at the same time, each on a thread of its own. At 0,
    /// the thread that asks for the messages reads them, as simulations need. Default: 4.
    pub readers: usize,
    /// Time after which a due will is reported again if it was neither published nor cancelled. Default: 5 s.
    pub will_retell: Duration,
    /// Time for which a change of persistent sessions is repeated if the Raft group refuses it for a passing reason.
    /// Queueing of messages is not repeated, because their order matters. Default: 5 s.
    pub deadline: Duration,
    /// Tenant, name and settings of the streams that this node creates in any cluster that lacks them. When two
    /// clusters meet, such a stream counts as data only if it has messages or groups. Default: none.
    pub declared_streams: Vec<(TenantId, String, Settings)>,
}

impl InboxConfig {
    /// Returns the default settings for a node.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            cache_bytes: 64 << 20,
            cache_bytes_per_inbox: 4 << 20,
            readers: 4,
            will_retell: Duration::from_secs(5),
            deadline: Duration::from_secs(5),
            declared_streams: Vec::new(),
        }
    }

    /// Returns whether this node would create a stream again with the same settings.
    pub(crate) fn declares(&self, stream: &Stream) -> bool {
        let wanted = (&stream.tenant, &stream.name, &stream.settings);
        self.declared_streams.iter().any(|(tenant, name, settings)| (tenant, name, settings) == wanted)
    }

    /// Returns these settings for one of several ranges. Together, all ranges use as much memory and as many threads as
    /// a single one.
    #[must_use]
    pub fn shared_by(self, ranges: usize) -> Self {
        let cache_bytes = self.cache_bytes / ranges;
        let cache_bytes_per_inbox = self.cache_bytes_per_inbox.min(cache_bytes);
        Self { cache_bytes, cache_bytes_per_inbox, readers: self.readers.div_ceil(ranges), ..self }
    }
}
