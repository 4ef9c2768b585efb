//! Checked identifiers of tenants, clients and nodes.

use bytestring::ByteString;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Reason why a text is refused as a tenant or client id.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdError {
    /// The id is empty.
    #[error("a tenant or client id must not be empty")]
    Empty,
    /// The id is longer than the limit of its type; MQTT's two-byte length field allows 65,535 bytes.
    #[error("the tenant or client id has {length} bytes, but at most {limit} are allowed")]
    TooLong {
        /// Length of the refused id, in bytes.
        length: usize,
        /// Maximum length for this kind of id (tenant id or client id), in bytes.
        limit: usize,
    },
    /// The id contains U+0000.
    #[error("a tenant or client id must not contain U+0000")]
    Nul,
}

macro_rules! text_id {
    ($(#[$doc:meta])* $name:ident, $limit:expr) => {
        $(#[$doc])*
        #[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(ByteString);

        impl $name {
            /// Maximum length of an id of this type, in bytes.
            pub const LENGTH_MAX: usize = $limit;

            /// Creates an id from a text, and checks it.
            ///
            /// # Errors
            /// Fails when the text is empty, is too long, or contains U+0000.
            pub fn new(text: impl Into<ByteString>) -> Result<Self, IdError> {
                let text = text.into();
                if text.is_empty() {
                    return Err(IdError::Empty);
                }
                if text.len() > Self::LENGTH_MAX {
                    return Err(IdError::TooLong { length: text.len(), limit: Self::LENGTH_MAX });
                }
                if text.as_bytes().contains(&0) {
                    return Err(IdError::Nul);
                }
                Ok(Self(text))
            }

            /// Returns the id as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the id as reference-counted text, which can be cloned without copying its bytes.
            #[must_use]
            pub fn as_bytestring(&self) -> &ByteString {
                &self.0
            }

            /// Copies the id into memory of its own. The original is a slice of a network buffer and keeps that whole
            /// buffer in memory.
            #[must_use]
            pub fn detached(&self) -> Self {
                Self(ByteString::from(self.0.to_string()))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                // Clients choose their ids. Control characters are escaped, so that no id can manipulate a terminal or
                // a log.
                write!(f, "{}", self.0.escape_debug())
            }
        }
    };
}

text_id! {
    /// Identifier of a tenant. Messages, sessions and subscriptions of one tenant never reach another.
    TenantId, 255
}

text_id! {
    /// MQTT client identifier (5.0 §3.1.3.1), unique within a tenant.
    ClientId, 65_535
}

impl ClientId {
    /// Beginning of the client ids of the bridges that run in the cluster. Other clients can't use such an id.
    pub const BRIDGE: &str = "$bridge/";

    /// Returns whether the id belongs to a bridge that runs in the cluster.
    #[must_use]
    pub fn is_bridge(&self) -> bool {
        self.0.starts_with(Self::BRIDGE)
    }

    /// Returns the smallest client id in the order of `Ord`. A range over the clients of a tenant begins with it.
    #[must_use]
    pub fn smallest() -> Self {
        Self(ByteString::from_static("\u{1}"))
    }
}

impl TenantId {
    /// Returns the smallest text behind this one in the order of `Ord`. It is not the name of a tenant.
    pub(crate) fn next(&self) -> Self {
        Self(ByteString::from(format!("{}\u{1}", &*self.0)))
    }
}

impl Default for TenantId {
    /// Returns the tenant of a broker that is not divided into tenants.
    fn default() -> Self {
        Self(ByteString::from_static("default"))
    }
}

/// Identifier of a node: a random number that the node draws at its first start and keeps in its data directory. Ids
/// are never reused; a node with a new data directory gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub u64);

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Number of a node's run: how many times the node had been started when the run began, 1 for the first run. The larger
/// of two numbers belongs to the newer run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Incarnation(pub u64);

/// One run of a node, from its start to its end: the id of the node, and the number of the run, which differs after
/// each restart. Used as the key of data that becomes invalid when the run ends, such as the routes to its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeRun {
    /// Id of the node, which stays the same after a restart.
    pub node: NodeId,
    /// Number of the run. The node counts its starts in its data directory.
    pub incarnation: Incarnation,
}

/// Former name of [`NodeRun`], for balancers that were written for release 0.1.
pub type NodeIncarnation = NodeRun;
