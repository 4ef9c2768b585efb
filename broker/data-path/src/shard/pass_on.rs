//! Gives queued messages that the client of a persistent session may not receive to other members of their shared
//! subscriptions.

use super::Shard;
use super::connection::Conn;
use crate::delivery::live::SessionRef;
use crate::delivery::routing::{Filters, Member, Passing};
use crate::records::counters;
use base_types::QoS;
use inbox_api::{Commit, Entry, Giver, WillFate};
use mqtt_codec::ReasonCode;
use mqtt_session::Event;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tracing::debug;

/// Pause after a failed insert into the queue of another member.
const PASS_AGAIN: Duration = Duration::from_millis(if cfg!(test) { 10 } else { 1000 });
/// Maximum time for which an ended connection keeps its session to finish passing messages on. A takeover and a
/// shutdown wait twice as long for the session.
const FINISH_MAX: Duration = Duration::from_secs(if cfg!(test) { 300 } else { 1 });

/// Messages that a connection is passing on.
#[derive(Default)]
pub(super) struct PassingOn {
    /// Ascending numbers of the messages that an earlier connection has begun to pass on.
    inherited: Vec<u64>,
    /// Denied messages that wait until the node has caught up. The connection accepts no later ones from its queue
    /// meanwhile, because they would overtake these.
    unconfirmed: Vec<Entry>,
    /// Numbers of the messages that must stay in the queue.
    kept: BTreeSet<u64>,
    /// Closes when the latest task has settled its messages. Each task follows the one before, to keep them in order.
    latest: Option<oneshot::Receiver<()>>,
}

impl PassingOn {
    pub(super) fn inherit(inherited: Vec<u64>) -> Self {
        Self { inherited, ..Self::default() }
    }

    /// Returns whether an earlier connection has begun to pass on a message.
    pub(super) fn is_inherited(this: Option<&Self>, entry: &Entry) -> bool {
        entry.groups.is_set_aside() || this.is_some_and(|it| it.inherited.binary_search(&entry.seq).is_ok())
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        !self.unconfirmed.is_empty()
    }

    pub(super) fn keeps(&self, seq: u64) -> bool {
        self.kept.contains(&seq)
    }

    /// Waits for the attempts of an ended connection. Once the session is released, the store refuses them, and the
    /// messages wait for the client's next connection.
    pub(super) fn finish(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        let latest = self.latest.take()?;
        Some(async move { drop(tokio::time::timeout(FINISH_MAX, latest).await) })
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
        let member = Member::new(id, Giver::Connected(version), Filters::parse(&conn.subscriptions.filters));
        let passing_on = conn.rare.as_ref().and_then(|rare| rare.passing_on.as_deref());
        let is_inherited = |entry: &Entry| PassingOn::is_inherited(passing_on, entry);
        self.set_aside(conn, denied.iter().filter(|entry| !is_inherited(entry)));
        let begin = |entry: &Entry| match is_inherited(entry) {
            // The earlier connection did not send it, or it would not have begun to pass it on.
            true => member.pass_on(&self.node, entry, 0),
            false => member.pass_on_denied(&self.node, entry, conn.attachment.resent_below),
        };
        let (passings, lost): (Vec<_>, Vec<u64>) = denied.iter().map(begin).unzip();
        self.remove_when_passed(conn, passings);
        lost.iter().sum()
    }

    /// Stores that these jobs were never sent. Their handover may wait, for example for a restore, while the client
    /// gets later messages, and a QoS 2 job that counts as sent can't go to another member.
    fn set_aside<'a>(self: &Rc<Self>, conn: &Conn, denied: impl Iterator<Item = &'a Entry>) {
        let is_unsent_job = |entry: &&Entry| {
            entry.qos == QoS::ExactlyOnce && entry.seq >= conn.attachment.resent_below && !entry.groups.is_empty()
        };
        let set_aside: Vec<u64> = denied.filter(is_unsent_job).map(|entry| entry.seq).collect();
        if !set_aside.is_empty() && self.node.inbox.records_groups() {
            self.commit(conn, None, Commit { set_aside, ..Commit::default() });
        }
    }

    /// Like [`Self::pass_on_entries`], for messages that were read before the rules changed. A node that is behind may
    /// know neither the other members nor the current rules, so it catches up first.
    pub(super) fn pass_on_confirmed(self: &Rc<Self>, conn: &mut Conn, denied: Vec<Entry>) -> u64 {
        if denied.is_empty() || !self.node.other_nodes.is_in_cluster() {
            return self.pass_on_entries(conn, &denied);
        }
        let passing_on = conn.rare().passing_on.get_or_insert_default();
        passing_on.kept.extend(denied.iter().map(|entry| entry.seq));
        passing_on.unconfirmed.extend(denied);
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            shard.confirm_and_pass_on(me).await;
        });
        0
    }

    /// Like [`Self::confirm_access`], and then passes on all messages that wait for a confirmation. Several tasks may
    /// wait at once and finish in any order, so the first one takes all messages.
    pub(super) async fn confirm_and_pass_on(self: &Rc<Self>, me: SessionRef) -> bool {
        if !self.confirm_access(me).await {
            return false;
        }
        let Some(found) = self.find(me) else { return false };
        let denied = found.borrow_mut().rare().passing_on.as_mut().map(|it| std::mem::take(&mut it.unconfirmed));
        let Some(denied) = denied else { return true };
        let is_allowed = |entry: &Entry| {
            found.borrow_mut().identity.permissions(&self.node.access).may_receive(&entry.message.topic)
        };
        if denied.iter().any(is_allowed) {
            // Only a new connection reads these messages again.
            let (reason, will) = (ReasonCode::ServerBusy, WillFate::Publish);
            self.dispatch_to(&found, Event::Disconnect { reason, will });
            return false;
        }
        self.stop_keeping(me, denied.iter().map(|entry| entry.seq));
        let mut conn = found.borrow_mut();
        let lost = self.pass_on_entries(&mut conn, &denied);
        if lost > 0 {
            self.report_dropped(&conn, counters::NOT_AUTHORIZED, lost);
        }
        true
    }

    /// Removes messages from the queue of a session as soon as the other members have them.
    fn remove_when_passed(self: &Rc<Self>, conn: &mut Conn, passings: Vec<Passing>) {
        let Some((id, version)) = conn.inbox() else { return };
        let (done, open): (Vec<_>, Vec<_>) = passings.into_iter().partition(Passing::is_done);
        self.remove_entries(&id, version, done.iter().map(|passing| passing.seq).collect());
        if open.is_empty() {
            return;
        }
        let (me, shard, (settling, latest)) = (conn.me, Rc::clone(self), oneshot::channel());
        let passing_on = conn.rare().passing_on.get_or_insert_default();
        passing_on.kept.extend(open.iter().map(|passing| passing.seq));
        let earlier = passing_on.latest.replace(latest);
        self.spawn_for(me, async move {
            if let Some(earlier) = earlier {
                drop(earlier.await);
            }
            let settled = Passing::settle_all(&shard.node, open).await;
            shard.count_dropped(counters::NOT_AUTHORIZED, settled.lost);
            shard.stop_keeping(me, settled.done.iter().copied());
            shard.remove_entries(&id, version, settled.done);
            drop(settling);
            if let Err(error) = settled.result {
                debug!(client = %id.client, %error, "a message that this client may not receive could not be queued for another member of its shared subscription yet");
                tokio::time::sleep(PASS_AGAIN).await;
                shard.pass_on_again(me, settled.failed);
            }
        });
    }

    /// Repeats failed inserts, unless the connection has ended. The next connection finds the messages in the queue.
    fn pass_on_again(self: &Rc<Self>, me: SessionRef, mut failed: Vec<Passing>) {
        let Some(conn) = self.find(me).filter(|conn| conn.borrow().inbox().is_some()) else { return };
        let lost = failed.iter_mut().map(|passing| passing.repeat(&self.node)).sum();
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
