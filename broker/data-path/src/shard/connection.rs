//! State of one client connection: its transport, its MQTT session, and the data that the other files of this folder
//! keep for the connection.

use super::ask::Asking;
use super::attach::Attachment;
use super::detach::WillTarget;
use super::latest::Latest;
use super::login::Identity;
use super::pass_on::PassingOn;
use super::publish::Publishing;
use super::read::Input;
use super::report::Report;
use super::retained::Cursor;
use super::review::Remembered;
use super::streams::Readings;
use super::subscribe::Subscriptions;
use super::turns::{Share, Turn};
use super::write::Output;
use crate::delivery::arrival::ConnectionPermit;
use crate::delivery::live::SessionRef;
use crate::delivery::routing::Shares;
use mqtt_codec::ReasonCode;
use mqtt_session::{Session, Unfinished};
use mqtt_transport::{Peer, Transport};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Instant;
use tokio::sync::oneshot;

/// Connection of a client. Its fields are grouped by the steps of serving a client, and each group is defined in the
/// file of its step.
pub(crate) struct Conn {
    /// Address of this connection: its shard (thread), and its slot there.
    pub(super) me: SessionRef,
    pub(super) peer: Arc<Peer>,
    pub(super) transport: Transport,
    pub(super) phase: Phase,
    pub(super) session: Session,
    pub(super) input: Input,
    pub(super) output: Output,
    pub(super) identity: Identity,
    pub(super) attachment: Attachment,
    pub(super) subscriptions: Subscriptions,
    /// New subscriptions that have not got all their retained messages yet, each with its progress.
    pub(super) retained: VecDeque<Cursor>,
    pub(super) report: Report,
    pub(super) turn: Turn,
    /// State that most connections never need; created by [`Conn::rare`].
    pub(super) rare: Option<Box<Rare>>,
    /// Waker of the task that reads this connection.
    pub(super) waker: Option<Waker>,
    /// Whether this connection is on the list of those whose output is written next.
    pub(super) is_dirty: bool,
    /// Time of the earliest timer that is set for this connection.
    pub(super) scheduled: Option<Instant>,
    pub(super) permit: ConnectionPermit,
}

/// State that an idle subscriber with QoS 0 never needs. It is allocated on first use, so that an idle connection takes
/// little memory.
#[derive(Default)]
pub(super) struct Rare {
    pub(super) publishing: Publishing,
    /// Time until which the tenant's bandwidth quota holds back all packets except pings and acknowledgments.
    pub(super) over_quota_until: Option<Instant>,
    pub(super) asking: Asking,
    /// Value of [`Confirmation::resumed`](crate::delivery::confirmation::Confirmation::resumed) when the client was
    /// last authorized with confirmed users and rules.
    pub(super) access_confirmed: Option<u64>,
    /// Whether a message was dropped because the access of the client could not be confirmed in time.
    pub(super) has_missed: bool,
    pub(super) remembered: Remembered,
    pub(super) streams: Readings,
    /// Last message that the client got on each topic with recent messages. It is compared with the retained message of
    /// the topic, to find out whether the client missed the newest one.
    pub(super) latest: Latest,
    /// Whether a task waits until this node has the latest retained messages for the client's new subscriptions.
    pub(super) is_confirming_retained: bool,
    /// Operators who wait until their changes of the client's subscriptions have taken effect, in the order of their
    /// requests.
    pub(super) operators: VecDeque<oneshot::Sender<Result<(), ReasonCode>>>,
    pub(super) will_target: Option<WillTarget>,
    /// Discards the deferred will of a connection that the node has ended, if the client's own DISCONNECT crossed that.
    pub(super) discard_will: Option<oneshot::Sender<()>>,
    /// Undelivered messages of the ended session, for the other members of its shared subscriptions.
    pub(super) unfinished: Option<Unfinished>,
    pub(super) shares: Shares,
    pub(super) passing_on: Option<Box<PassingOn>>,
}

/// State of the transport: open, or a stage of its closing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Open,
    /// The remaining output is written, then the transport is closed.
    Closing,
    /// All output is written, and the broker sends nothing more. Until the given time, it reads the last
    /// bytes of the client. Unread bytes would make the system reset the connection, and the client could lose the last
    /// output.
    Lingering(Instant),
    Gone,
}

impl Conn {
    pub(super) fn new(
        me: SessionRef,
        session: Session,
        (transport, peer): (Transport, Peer),
        permit: ConnectionPermit,
        input: Input,
        share: Rc<Share>,
        now: Instant,
    ) -> Self {
        Self {
            me,
            peer: Arc::new(peer),
            phase: Phase::Open,
            session,
            input,
            output: Output::new(permit.output(), &transport, now),
            transport,
            identity: Identity::new(Arc::clone(&share.tenant), now),
            turn: Turn::new(share),
            attachment: Attachment::default(),
            subscriptions: Subscriptions::default(),
            retained: VecDeque::new(),
            report: Report::default(),
            rare: None,
            waker: None,
            is_dirty: false,
            scheduled: None,
            permit,
        }
    }

    /// Returns the state that most connections never need, and creates it on the first call.
    pub(super) fn rare(&mut self) -> &mut Rare {
        self.rare.get_or_insert_default()
    }

    pub(super) fn is_open(&self) -> bool {
        self.phase == Phase::Open
    }

    pub(super) fn has_revoked_certificate(&self) -> bool {
        self.peer.tls.as_ref().is_some_and(|tls| tls.is_revoked())
    }

    pub(super) fn is_closed_by_client(&self) -> bool {
        self.transport.is_closed_by_peer()
    }

    /// Gives up the transport without writing the remaining output.
    pub(super) fn abort(&mut self) {
        self.phase = Phase::Gone;
        self.wake();
    }

    pub(super) fn set_waker(&mut self, cx: &Context<'_>) {
        if !self.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
    }

    pub(super) fn wake(&mut self) {
        if let Some(waker) = &self.waker {
            waker.wake_by_ref();
        }
    }

    pub(super) fn uses_throttle(&self) -> bool {
        self.input.throttle.is_used() || self.output.throttle.is_used()
    }

    /// Wakes the connection's task if a bandwidth limit may have delayed it.
    pub(super) fn wake_if_throttled(&mut self) {
        if self.uses_throttle() {
            self.wake();
        }
    }

    /// Wakes the connection's task if it has something to do although its socket is not ready: to read on after a
    /// pause, or to close the transport.
    pub(super) fn wake_if_needed(&mut self) {
        let resumes = self.input.is_paused && !self.is_paused();
        if resumes || self.phase != Phase::Open {
            self.wake();
        }
    }
}
