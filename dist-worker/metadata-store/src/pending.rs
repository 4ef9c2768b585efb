//! Changes that wait for a quorum.

use crate::Version;
use crate::tables::encode;
use crate::txn::Txn;
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;
/// Maximum size of a node's queue in bytes. The node shares it as one gossip value, which can have 1 MiB.
const BYTES_MAX: usize = 896 << 10;
/// Maximum size of one tenant's changes in the queue.
const TENANT_BYTES_MAX: usize = 16 << 10;

/// A change that is not committed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Description for operators, such as `remove the user "ann"`.
    pub what: String,
    pub(crate) txn: Txn,
    pub(crate) is_revocation: bool,
    /// Tenant to which the author is confined.
    pub(crate) tenant: Option<String>,
}

impl Pending {
    /// Returns the id of the change.
    #[must_use]
    pub fn id(&self) -> Version {
        self.txn.id
    }
}

/// The pending changes of one node, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Lineage of the range that the changes are meant for.
    pub(crate) lineage: Option<u64>,
    pub(crate) changes: Vec<Pending>,
}

impl Queue {
    /// Name of the file with this node's queue, in the data directory.
    pub const FILE: &str = "pending-changes";

    /// Returns the changes, oldest first.
    #[must_use]
    pub fn changes(&self) -> &[Pending] {
        &self.changes
    }

    /// Encodes the queue for the disk and for other nodes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [vec![FORMAT], encode(self)].concat()
    }

    /// Decodes a queue. Returns `None` if it is damaged, or has a later format.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&[FORMAT])?).ok()
    }

    /// Returns whether a change fits. Tenants can fill half of the queue, and grants three quarters, so that an
    /// operator can always revoke access.
    pub(crate) fn has_room_for(&self, new: &Pending) -> bool {
        let size = |counts: &dyn Fn(&Pending) -> bool| -> usize {
            self.changes.iter().chain([new]).filter(|it| counts(it)).map(|it| encode(it).len()).sum()
        };
        match (&new.tenant, new.is_revocation) {
            (Some(_), _) => size(&|_| true) <= BYTES_MAX / 2 && size(&|it| it.tenant == new.tenant) <= TENANT_BYTES_MAX,
            (None, false) => size(&|_| true) <= BYTES_MAX / 4 * 3,
            (None, true) => size(&|_| true) <= BYTES_MAX,
        }
    }
}
