//! Sends a snapshot in chunks, several at a time, so that a long round trip does not limit the speed.

use super::Vote;
use super::codec::{put_vote, read_vote};
use super::image::Encoder;
use super::network::{Failed, Peer, SharedNetwork};
use super::outgoing::{Unsent, read};
use super::wire::{self, kind};
use base_rpc::{CallFuture, Lane, Service};
use bytes::BufMut;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

/// Number of chunks that may be on their way to this node. It names the number in each reply. An older release names
/// none, and gets one chunk at a time.
pub(crate) const CHUNKS_AT_ONCE: u8 = 16;
/// Time after which a reply shows that chunks wait for the link or the disk. Other calls would wait behind them.
const LATE: Duration = Duration::from_millis(500);
/// Time limit for a chunk. It suffices for 140 kbit/s.
const CHUNK_DEADLINE: Duration = Duration::from_secs(30);

/// Returns the time limit for the last chunk of a snapshot with this uncompressed size. The chunk is answered only when
/// the snapshot is installed. Installing usually runs at 40 MB/s or more.
fn install_deadline(bytes: u64) -> Duration {
    Duration::from_secs(600 + bytes / 5_000_000)
}

/// Returns the number of chunks that may be in flight after a reply that took this time.
fn next_window(window: u8, took: Duration, allowed: u8) -> u8 {
    let wanted = if took < LATE { window.saturating_add(1) } else { window / 2 };
    wanted.min(allowed).max(1)
}

impl Peer {
    /// Sends a snapshot, each chunk in a call of its own. Returns the current Raft vote (term and leader) of the
    /// replica that receives it. `turn` is the permit to send snapshots.
    pub(super) async fn send_chunks(
        &self,
        network: &SharedNetwork,
        vote: &Vote,
        mut encoder: Encoder,
        turn: Option<SemaphorePermit<'_>>,
    ) -> Result<Vote, Unsent> {
        let transfer = crate::random::random()?;
        let (mut offset, mut window, mut in_flight) = (0, 1, VecDeque::<(Instant, CallFuture)>::new());
        loop {
            let chunk;
            (chunk, encoder) = read(move || Ok((encoder.next_chunk()?, encoder))).await?;
            let is_last = encoder.is_done();
            let mut body = self.address.head(kind::SNAPSHOT, 64 + chunk.len());
            put_vote(&mut body, vote);
            body.put_u64(transfer);
            body.put_u64(offset);
            body.put_u8(u8::from(is_last));
            body.put_slice(&chunk);
            let body = network.for_readers(body);
            offset += chunk.len() as u64;

            while (is_last || in_flight.len() >= usize::from(window))
                && let Some((sent, reply)) = in_flight.pop_front()
            {
                let mut r = wire::read_reply(reply.await.map_err(Failed::from)?).map_err(Failed::from)?;
                read_vote(&mut r).map_err(Failed::from)?;
                window = next_window(window, sent.elapsed(), r.u8().unwrap_or(1));
            }
            if is_last {
                let deadline = install_deadline(encoder.bytes_read());
                // The other node may take minutes to install the snapshot. Meanwhile, other replicas can send theirs,
                // and the engine can free the data that was deleted since the snapshot began.
                drop((turn, encoder));
                let installed = network.ask(self.node, Lane::Bulk, Service::REPLICA, body, deadline);
                return Ok(read_vote(&mut installed.await?).map_err(Failed::from)?);
            }
            let reply = network.mesh.call(self.node, Lane::Bulk, Service::REPLICA, body, CHUNK_DEADLINE);
            in_flight.push_back((Instant::now(), reply));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_chunks_are_sent_at_once_while_the_replies_come_in_time() {
        let after = |replies: usize, took: Duration, allowed: u8, from: u8| {
            (0..replies).fold(from, |window, _| next_window(window, took, allowed))
        };
        assert_eq!(after(100, LATE / 5, CHUNKS_AT_ONCE, 1), CHUNKS_AT_ONCE);
        assert_eq!(after(100, LATE / 5, 1, 1), 1, "an older release");
        assert_eq!(after(5, LATE, CHUNKS_AT_ONCE, CHUNKS_AT_ONCE), 1, "a slow link");
    }
}
