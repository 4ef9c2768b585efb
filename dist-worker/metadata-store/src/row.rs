//! Tables, and the keys and rows in them. All these types are stored: don't reorder their fields or variants.

use base_types::{NodeId, TenantId, WallMs};
use serde::{Deserialize, Serialize};

/// Kind of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Table {
    /// MQTT users, with their password hashes and ACL rules.
    Users,
    /// API tokens.
    Tokens,
    /// Bans of clients, users and addresses.
    Bans,
    /// Tenant settings, one row for each setting.
    Settings,
    /// The last deletion of each tenant, and the numbers of its deleted sessions.
    Deletions,
    /// Bridges. Their names are unique in the cluster, so all rows belong to the default tenant.
    Bridges,
    /// ACL rules of the cluster.
    Acl,
    /// Possible losses of recoveries. Operators set all tables before this one, and Hermod writes the others.
    Losses,
    /// The active region, the lag limit, and the region of each node.
    Regions,
}

impl Table {
    /// All tables, in the order of their keys.
    pub const ALL: [Self; 9] = [
        Self::Users,
        Self::Tokens,
        Self::Bans,
        Self::Settings,
        Self::Deletions,
        Self::Bridges,
        Self::Acl,
        Self::Losses,
        Self::Regions,
    ];

    /// Returns what the rows are, for messages.
    #[must_use]
    pub fn rows_name(self) -> &'static str {
        match self {
            Self::Users => "users",
            Self::Tokens => "tokens",
            Self::Bans => "bans",
            Self::Settings => "tenant settings",
            Self::Deletions => "deleted tenants",
            Self::Bridges => "bridges",
            Self::Acl => "ACLs",
            Self::Losses => "loss reports",
            Self::Regions => "region plans",
        }
    }

    /// Returns the maximum size of the table.
    #[must_use]
    pub fn capacity(self) -> Usage {
        let (rows, mib) = match self {
            Self::Users => (2_000_000, 1024),
            Self::Tokens | Self::Bans => (100_000, 64),
            Self::Settings | Self::Deletions => (200_000, 64),
            Self::Bridges => (256, 16),
            Self::Acl | Self::Losses | Self::Regions => (1, 1),
        };
        Usage { rows, bytes: mib << 20 }
    }

    /// Returns whether each node also keeps the table in memory.
    pub(crate) fn is_cached(self) -> bool {
        self != Self::Users
    }
}

/// Identity of a row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Key {
    /// Table that has the row.
    pub table: Table,
    /// Tenant that the row belongs to.
    #[serde(with = "tenant_id")]
    pub tenant: TenantId,
    /// Name that is unique within the table and the tenant.
    pub name: String,
}

impl Key {
    /// Creates a key.
    #[must_use]
    pub fn new(table: Table, tenant: &TenantId, name: &str) -> Self {
        Self { table, tenant: tenant.clone(), name: name.to_owned() }
    }
}

/// A set of adjacent rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    /// All rows of a table.
    Table(Table),
    /// The rows of one tenant in a table.
    Tenant(Table, #[serde(with = "tenant_id")] TenantId),
}

impl Scope {
    /// Returns the table that has the rows.
    #[must_use]
    pub fn table(&self) -> Table {
        let (Self::Table(table) | Self::Tenant(table, _)) = self;
        *table
    }

    pub(crate) fn contains(&self, key: &Key) -> bool {
        match self {
            Self::Table(table) => key.table == *table,
            Self::Tenant(table, tenant) => key.table == *table && key.tenant == *tenant,
        }
    }
}

/// Identity of a transaction, and version of the rows that it writes.
///
/// Unlike a log index, it is known before the commit, and a recovery can't hand it out again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    /// Number that grows with each transaction of the node.
    pub number: u64,
    /// Node that made the transaction.
    pub node: NodeId,
}

impl Version {
    /// Distance between the numbers of two transactions, which leaves room for their spare versions.
    pub(crate) const STEP: u64 = 3;

    /// Returns the further version that belongs to this transaction at this stage.
    pub(crate) fn spare(self, stage: Stage) -> Self {
        let below = match stage {
            Stage::Committed => 1,
            Stage::Pending => 2,
        };
        Self { number: self.number.saturating_sub(below), ..self }
    }
}

/// Whether a transaction is applied to a replica, or only laid over it.
#[derive(Clone, Copy)]
pub(crate) enum Stage {
    Pending,
    Committed,
}

/// Content of a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// Transaction that last wrote the row.
    pub version: Version,
    /// Transaction that added the row.
    pub created: Version,
    /// Time of the last write.
    pub changed: WallMs,
    /// Time from which the row is deleted if its room is needed.
    pub until: Option<WallMs>,
    /// Value as JSON.
    pub value: String,
}

impl Row {
    /// Returns whether the row has expired at this time.
    #[must_use]
    pub fn has_expired(&self, now: WallMs) -> bool {
        self.until.is_some_and(|until| until <= now)
    }
}

/// Size of a [`Scope`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Number of rows.
    pub rows: u64,
    /// Length of their names and values.
    pub bytes: u64,
}

mod tenant_id {
    use base_types::TenantId;
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(super) fn serialize<S: Serializer>(tenant: &TenantId, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(tenant.as_str())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<TenantId, D::Error> {
        TenantId::new(String::deserialize(from)?).map_err(de::Error::custom)
    }
}
