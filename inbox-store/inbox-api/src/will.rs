//! Wills of persistent sessions, and what can happen to them.

use base_types::Message;
use bytes::Bytes;
use bytestring::ByteString;
use std::net::IpAddr;
use std::sync::Arc;

/// Will message as it is stored with a persistent session (MQTT 5.0 §3.1.2.5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingWill {
    /// Message to publish. Its expiry counts from the moment of publication, see `expiry_secs`. Until then, the
    /// broker uses `expires_at` to record which ACL rules apply.
    pub message: Arc<Message>,
    /// Seconds between the end of the connection and the publication. If the session ends earlier, the will is
    /// published then.
    pub delay_secs: u32,
    /// Seconds after publication at which the message expires.
    pub expiry_secs: Option<u32>,
    /// Name of the user whose permission to publish is checked when the will is due. In a will that is read from the
    /// store, this is the [`crate::Attach::owner`] of the connection that set the will. In the will of an
    /// [`crate::Attach`], this field is ignored.
    pub owner: ByteString,
    /// Empty if it is unknown: it is stored from log format 5 on, and is neither backed up nor imported.
    pub sender: WillSender,
}

/// Details of the connection that has set a will, so that a revocation or a ban can cancel the will while it waits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WillSender {
    /// Certificate chain in DER format.
    pub certificates: Vec<Bytes>,
    /// Address of the client.
    pub address: Option<IpAddr>,
    /// Username in CONNECT. Empty if it is the verified one.
    pub username: ByteString,
}

/// Time in seconds between the shutdown of a server and the publication of its clients' wills. If a client connects
/// again in this time, its will is not published. A longer Will Delay Interval takes precedence. Many programs try to
/// connect every 10 s, so this time is longer.
pub const DEFERRED_SECS: u32 = 20;

/// Fate of a will when its connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WillFate {
    /// The will is published after its delay, because the connection ended without DISCONNECT, or by DISCONNECT with
    /// another reason code than Normal disconnection.
    Publish,
    /// The will is deleted, because the client sent DISCONNECT with Normal disconnection [MQTT-3.14.4-3].
    Discard,
    /// The server was shut down and closed the connection. The will is published unless the client connects again
    /// within `secs`, usually [`DEFERRED_SECS`]. Use this only if all nodes understand it. In a cluster with nodes of
    /// the release 0.1.0, the time is 10 s.
    Defer {
        /// Seconds until the will is published.
        secs: u32,
    },
}
