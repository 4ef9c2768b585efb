//! Settings of the SWIM library foca, and the actions that it requests.

use crate::peer::Peer;
use crate::seal::{HEADER, PACKET, TAG};
use bytes::Bytes;
use foca::{Notification, PeriodicParams, Timer};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;
use tokio::time::Instant;

/// Returns the settings of the SWIM library foca. For `timing_factor` see
/// [`ClusterOptions::timing_factor`](crate::ClusterOptions::timing_factor).
pub(super) fn config(timing_factor: u32) -> foca::Config {
    let periodic = |millis, members: usize| {
        let frequency = Duration::from_millis(millis) * timing_factor;
        Some(PeriodicParams { frequency, num_members: NonZeroUsize::MIN.saturating_add(members - 1) })
    };
    foca::Config {
        probe_period: Duration::from_millis(400) * timing_factor,
        probe_rtt: Duration::from_millis(160) * timing_factor,
        num_indirect_probes: NonZeroUsize::MIN.saturating_add(2),
        // Gossip goes to three nodes every 0.2 s, so 30 transmissions take as long as a suspicion lasts. That way the
        // suspected node learns of it even if packets get lost.
        max_transmissions: NonZeroU8::MIN.saturating_add(29),
        suspect_to_down_after: Duration::from_millis(1800) * timing_factor,
        remove_down_after: Some(Duration::from_secs(24 * 3600)),
        max_packet_size: NonZeroUsize::MIN.saturating_add(PACKET - HEADER - TAG - 1),
        notify_down_members: true,
        periodic_announce: periodic(10_000, 1),
        // `Swim::search` does this instead, at random intervals.
        periodic_announce_to_down_members: None,
        periodic_gossip: periodic(200, 3),
    }
}

/// Actions that the SWIM library foca has requested: packets, timers and notifications.
pub(super) struct Effects {
    pub(super) now: Instant,
    /// Number of the last timer that was set. Timers that are due at the same time are ordered by these numbers.
    next: u64,
    pub(super) packets: Vec<(SocketAddr, Bytes)>,
    pub(super) gossip: Vec<(Peer, Bytes)>,
    /// Timers in the order of their time. Those for the same time keep the order in which they were set.
    pub(super) timers: BTreeMap<(Instant, u64), Timer<Peer>>,
    pub(super) notices: Vec<Notice>,
}

/// Notification of the SWIM library foca about this node itself.
pub(super) enum Notice {
    /// At least one other live node knows this node.
    Active,
    /// No other live node is known, or this node was declared dead and can't return automatically.
    Outside,
    /// This node was declared dead, and has rejoined the cluster with a new identity.
    Renewed,
}

impl Effects {
    pub(super) fn new(now: Instant) -> Self {
        Self { now, next: 0, packets: Vec::new(), gossip: Vec::new(), timers: BTreeMap::new(), notices: Vec::new() }
    }
}

impl foca::Runtime<Peer> for Effects {
    fn notify(&mut self, notification: Notification<'_, Peer>) {
        let notice = match notification {
            Notification::Active => Notice::Active,
            Notification::Idle | Notification::Defunct => Notice::Outside,
            Notification::Rejoin(_) => Notice::Renewed,
            // The list of members is read directly from foca instead.
            Notification::MemberUp(_) | Notification::MemberDown(_) | Notification::Rename(..) => return,
        };
        self.notices.push(notice);
    }

    fn send_to(&mut self, to: Peer, data: &[u8]) {
        self.gossip.push((to, Bytes::copy_from_slice(data)));
    }

    fn submit_after(&mut self, event: Timer<Peer>, after: Duration) {
        self.next += 1;
        self.timers.insert((self.now + after, self.next), event);
    }
}
