//! Gives queued messages that the client of a persistent session may not receive to other members of their shared
//! subscriptions.
//!
//! No command changes two ranges. So a message leaves its queue only after the other member's queue has it. A crash in
//! between can duplicate the message, but can't lose it.

use super::Shard;
use super::connection::Conn;
use crate::delivery::live::SessionRef;
use crate::delivery::routing::{Filters, Passing, pass_on_denied};
use crate::records::counters;
use inbox_api::Entry;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio_util::task::TaskTracker;
use tracing::debug;

/// Pause after a failed insert into the queue of another member.
const PASS_AGAIN: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// Maximum time for which an ended connection keeps its session to finish passing messages on. A takeover and a
/// shutdown wait twice as long for the session.
const FINISH_MAX: Duration = Duration::from_secs(if cfg!(test) { 300 } else { 1 });

/// Messages that a connection is passing on.
#[derive(Default)]
pub(super) struct PassingOn {
    /// Numbers of the messages that must stay in the queue.
    kept: BTreeSet<u64>,
    /// Tasks that wait for inserts, and then remove the messages.
    attempts: TaskTracker,
}

impl PassingOn {
    pub(super) fn keeps(&self, seq: u64) -> bool {
        self.kept.contains(&seq)
    }

    /// Waits for the attempts of an ended connection. Once the session is released, the store refuses their removals,
    /// and the messages would be passed on again.
    pub(super) fn finish(&self) -> impl Future<Output = ()> + use<> {
        let attempts = self.attempts.clone();
        async move {
            attempts.close();
            drop(tokio::time::timeout(FINISH_MAX, attempts.wait()).await);
        }
    }
}

impl Shard {
    /// Passes on queued messages that the client may not receive, and removes them from its queue. Returns how many
    /// messages count as dropped.
    pub(super) fn pass_on_entries(self: &Rc<Self>, conn: &mut Conn, denied: &[Entry]) -> u64 {
        if denied.is_empty() {
            return 0;
        }
        // An ended connection leaves the messages in the queue.
        let Some((id, version)) = conn.inbox() else { return 0 };
        let (filters, sent_upto) = (Filters::parse(&conn.subscriptions.filters), conn.attachment.resent_below);
        let (passings, lost): (Vec<_>, Vec<u64>) = denied
            .iter()
            .map(|entry| pass_on_denied(&self.node, &id, version.incarnation, &filters, entry, sent_upto))
            .unzip();
        self.remove_when_passed(conn, passings);
        lost.iter().sum()
    }

    /// Removes messages from the queue of a session as soon as the other members have them.
    fn remove_when_passed(self: &Rc<Self>, conn: &mut Conn, passings: Vec<Passing>) {
        let Some((id, version)) = conn.inbox() else { return };
        let (done, open): (Vec<_>, Vec<_>) = passings.into_iter().partition(Passing::is_done);
        self.remove_entries(&id, version, done.iter().map(|passing| passing.seq).collect());
        if open.is_empty() {
            return;
        }
        let (me, shard) = (conn.me, Rc::clone(self));
        let passing_on = conn.rare().passing_on.get_or_insert_default();
        passing_on.kept.extend(open.iter().map(|passing| passing.seq));
        let attempt = passing_on.attempts.token();
        self.spawn_for(me, async move {
            let (mut done, mut failed) = (Vec::new(), Vec::new());
            for mut passing in open {
                match passing.settle().await {
                    Ok(()) => done.push(passing.seq),
                    Err(error) => {
                        debug!(client = %id.client, %error, "a message that this client may not receive could not be queued for another member of its shared subscription yet");
                        failed.push(passing);
                    }
                }
            }
            shard.stop_keeping(me, done.iter().copied());
            shard.remove_entries(&id, version, done);
            drop(attempt);
            if !failed.is_empty() {
                tokio::time::sleep(PASS_AGAIN).await;
                shard.pass_on_again(me, failed);
            }
        });
    }

    /// Repeats failed inserts, unless the connection has ended. The next connection finds the messages in the queue.
    fn pass_on_again(self: &Rc<Self>, me: SessionRef, mut failed: Vec<Passing>) {
        let Some(conn) = self.find(me) else { return };
        let Some((id, _)) = conn.borrow().inbox() else { return };
        let lost = failed.iter_mut().map(|passing| passing.repeat(&self.node, &id.tenant)).sum();
        self.count_dropped(counters::NOT_AUTHORIZED, lost);
        self.stop_keeping(me, failed.iter().map(|passing| passing.seq));
        self.remove_when_passed(&mut conn.borrow_mut(), failed);
    }

    fn stop_keeping(&self, me: SessionRef, seqs: impl Iterator<Item = u64>) {
        let Some(conn) = self.find(me) else { return };
        let mut conn = conn.borrow_mut();
        if let Some(passing_on) = &mut conn.rare().passing_on {
            for seq in seqs {
                passing_on.kept.remove(&seq);
            }
        }
    }
}
