//! Replicated state machine of the persistent sessions, and the handle by which its node reads it.

use crate::InboxConfig;
use crate::command;
use crate::index::{KnownSessions, SessionIndex};
use crate::schema::lossless::Lossless;
use crate::schema::spreading::Spreading;
use crate::state::{Notice, State};
use crate::streams::transfer;
use crate::transfer::adoption;
use crate::transfer::adoption::Part;
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeId, Visit};
use base_types::ClientKey;
use bytes::Bytes;
use inbox_api::{InboxListener, InboxStats, SessionVersion};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::sync::{Notify, watch};

/// Replicated state machine of the persistent sessions. It shares its state with an [`InboxHandle`]: applied commands
/// change the state, and the node reads it.
pub struct InboxCoproc {
    shared: Arc<Shared>,
}

/// Access of a node to its replica of the sessions: the state for reading, and the listener for events. Cheap to clone.
#[derive(Clone)]
pub struct InboxHandle {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    /// State of all sessions. It is locked for one command or one read in memory, but never while a connection reads
    /// queued messages from disk.
    pub(crate) state: Mutex<State>,
    /// Index of all sessions, which takes the place of `state` while `uses_index` is set, because this node has no
    /// replica.
    pub(crate) index: Mutex<SessionIndex>,
    pub(crate) uses_index: AtomicBool,
    pub(crate) listener: OnceLock<Arc<dyn InboxListener>>,
    /// Wakes the timer task of the sessions when it has something to do.
    pub(crate) wake: Notify,
    /// Wakes the tasks that wait for wills, after a will was published or cancelled.
    pub(crate) will_gone: Notify,
    /// Wakes the queries of nodes without a replica that wait for changes.
    pub(crate) news: Notify,
    /// Progress of this range in the move of the sessions to new ranges, as the replica on this node has it.
    pub(crate) spreading: watch::Sender<Option<Spreading>>,
    /// Whether the sessions of this range belong to other ranges, so that the events of this one mean nothing any more.
    pub(crate) is_left: AtomicBool,
}

impl InboxCoproc {
    /// Creates an empty state machine for persistent sessions. Its replica then fills it from the stored keys.
    #[must_use]
    pub fn new(config: InboxConfig) -> (Self, InboxHandle) {
        let shared = Arc::new(Shared {
            index: Mutex::new(SessionIndex::new(config.node)),
            uses_index: AtomicBool::new(false),
            state: Mutex::new(State::new(config)),
            listener: OnceLock::new(),
            wake: Notify::new(),
            will_gone: Notify::new(),
            news: Notify::new(),
            spreading: watch::Sender::new(None),
            is_left: AtomicBool::new(false),
        });
        (Self { shared: shared.clone() }, InboxHandle { shared })
    }
}

#[cfg(test)]
impl InboxCoproc {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }
}

impl InboxHandle {
    /// Sets the listener for the events of this node. Only the first call has an effect. Earlier events are lost,
    /// except for due wills, ended sessions and imports, which are reported again.
    pub fn listen(&self, listener: Arc<dyn InboxListener>) {
        if self.shared.listener.set(listener).is_err() {
            tracing::warn!(
                "a second listener for events of persistent sessions was set and is ignored; this is a bug in the broker"
            );
        }
        // A node without a cluster leads before it listens.
        let adopted = self.shared.state.lock().adopted_notice();
        self.shared.tell(adopted.into_iter().collect());
        self.shared.wake.notify_one();
    }
}

impl Shared {
    /// Returns what this node knows about the sessions, from its replica or from the index.
    pub(crate) fn known(&self) -> MappedMutexGuard<'_, dyn KnownSessions> {
        if self.uses_index.load(Ordering::Acquire) {
            MutexGuard::map::<dyn KnownSessions, _>(self.index.lock(), |index| index)
        } else {
            MutexGuard::map::<dyn KnownSessions, _>(self.state.lock(), |state| state)
        }
    }

    /// Returns the sessions that are connected to this node.
    pub(crate) fn held_here(&self) -> Vec<(ClientKey, SessionVersion)> {
        if self.uses_index.load(Ordering::Acquire) {
            return self.index.lock().held_here();
        }
        let held = self.state.lock().held_here();
        held.into_iter().map(|(client, version)| ((*client).clone(), version)).collect()
    }

    /// Tells all connections of this node that they have lost their sessions in this range.
    pub(crate) fn interrupt_all(&self) {
        let lost = self.held_here().into_iter();
        self.tell(lost.map(|(client, version)| Notice::Interrupted(Arc::new(client), version)).collect());
    }

    /// Returns counters of the sessions. Without a replica, these are only the sessions that are connected to this
    /// node, and events that it has counted before.
    pub(crate) fn stats(&self) -> InboxStats {
        let stats = self.state.lock().stats();
        match self.uses_index.load(Ordering::Acquire) {
            true => InboxStats { attached_here: self.index.lock().count_here(), ..stats.counts() },
            false => stats,
        }
    }

    /// Reports how far the sessions of this range have moved to new ranges.
    fn tell_spreading(&self, now: Option<Spreading>) {
        self.spreading.send_if_modified(|known| std::mem::replace(known, now) != now);
    }

    pub(crate) fn tell(&self, notices: Vec<Notice>) {
        let Some(listener) = self.listener.get().filter(|_| !self.is_left.load(Ordering::Acquire)) else { return };
        for notice in notices {
            match notice {
                Notice::Fenced(inbox, version) => listener.fenced(&inbox, version),
                Notice::Interrupted(inbox, version) => listener.interrupted(&inbox, version),
                Notice::Ended(inbox, incarnation, filters) => listener.ended(&inbox, incarnation, filters),
                Notice::EndedWithQueue(inbox, incarnation) => listener.ended_with_queue(&inbox, incarnation),
                Notice::WillDue(inbox, version, will) => listener.will_due(&inbox, version, will),
                Notice::Queued(inbox, version) => listener.queued(&inbox, version),
                Notice::Adopted => listener.adopted(),
            }
        }
    }
}

impl Coproc for InboxCoproc {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        self.shared.state.lock().mutate(cx, command, space)
    }

    fn applied(&mut self) {
        let (notices, woken, will_gone, spreading) = {
            let mut state = self.shared.state.lock();
            state.settle();
            (state.take_notices(), state.take_woken(), state.take_will_gone(), state.spreading())
        };
        self.shared.tell_spreading(spreading);
        if will_gone {
            self.shared.will_gone.notify_waiters();
        }
        if woken {
            self.shared.wake.notify_one();
        }
        self.shared.news.notify_waiters();
        self.shared.tell(notices);
    }

    fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        // Loading may take seconds. Tasks that wait for the lock would stop all Raft groups of this node meanwhile.
        let config = self.shared.state.lock().config().clone();
        let loaded = State::from_keys(config, keys)?;
        let (notices, spreading) = {
            let mut state = self.shared.state.lock();
            state.replace(loaded);
            (state.take_notices(), state.spreading())
        };
        self.shared.tell_spreading(spreading);
        self.shared.will_gone.notify_waiters();
        self.shared.wake.notify_one();
        self.shared.tell(notices);
        Ok(())
    }

    fn on_leader(&mut self, leads: bool) {
        let notices = {
            let mut state = self.shared.state.lock();
            state.set_leads(leads);
            state.take_notices()
        };
        self.shared.news.notify_waiters();
        self.shared.wake.notify_one();
        self.shared.tell(notices);
    }

    fn on_removed(&mut self) {
        self.shared.state.lock().set_removed();
        // A promotion may have abandoned the move that this replica has seen.
        self.shared.tell_spreading(None);
    }

    /// Forgets the move that this replica has seen. The data that replaces it may still be in the single range.
    fn on_archived(&mut self) {
        self.shared.tell_spreading(None);
    }

    /// Ends the connections of this node. If the group has lost the end of a queue, new messages get numbers that a
    /// connection has read already, and it would skip them.
    fn on_other_group(&mut self) {
        self.shared.interrupt_all();
    }

    fn after_recovery(&self, whole: Option<RangeId>, after: RangeId, log_format: u32) -> Option<Bytes> {
        let period = Lossless { after: whole.unwrap_or(after).rolled_back_at()?, upto: after.rolled_back_at()? };
        (log_format >= command::FREEING_FORMAT).then(|| command::lossless(period))
    }

    fn import(
        &self,
        from: RangeId,
        keys: &dyn KvRead,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], Bytes) -> Visit,
    ) -> Result<(), KvError> {
        if transfer::is_place(after) {
            return Ok(());
        }
        let mut last = Visit::More;
        adoption::parts(keys, after, &mut |place, incarnation, part| {
            // The log format of the importing cluster is unknown here.
            let part = match part {
                Part::Subscriptions(all, _) => Part::Subscriptions(all, Vec::new()),
                other => other,
            };
            last = each(place, command::adopt(from.lineage, incarnation, &part, None, false));
            last
        })?;
        if last == Visit::Enough {
            return Ok(());
        }
        // The broker imports streams by itself, but nobody may discard them here. A command without effect shows this.
        let config = self.shared.state.lock().config().clone();
        transfer::pieces(keys, &[], &mut |place, piece| {
            if piece.records.is_empty() && piece.positions.is_empty() && config.declares(&piece.stream) {
                return Visit::More;
            }
            each(place, command::settle_ended(&[]));
            Visit::Enough
        })
    }
}
