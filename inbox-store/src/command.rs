//! Commands that change persistent sessions, and their encoding in the Raft log.
//!
//! Layout: one byte of format version, one byte for the kind of command, then its fields, with numbers as varints. The
//! command that queues a message ends with the message, encoded as it is stored.

mod attach;
mod copy;
mod insert;
mod spread;

pub(crate) use self::attach::{AttachForm, after_recovery, attach};
pub(crate) use self::copy::{Change, Copies, HISTORY_FORMAT, SPREADING_FORMAT, Step, copy, insert_during, step};
pub(crate) use self::insert::{
    CommandOrigin, GROUPS_FORMAT, InboundOrigin, InsertCommand, InsertContext, LIMITS_FORMAT, Receiver, SPAN_FORMAT,
    Span, WILL_PARTS_FORMAT, client_tag, discard_will, insert, insert_from,
};
pub(crate) use self::spread::{KnownSource, NumberCommand, Source, assign, choose_for_will, forget, number};

use self::attach::read_attach;
use self::copy::{read_copy, read_insert_during, read_step};
use self::insert::read_insert;
use self::spread::{read_assign, read_forget, read_number};
use crate::schema::assigned::read_receivers;
use crate::schema::inbox::{client_id, read_u32, tenant_id};
use crate::schema::lossless::Lossless;
use crate::schema::subscription::{self, Due};
use crate::streams::StreamCommand;
use crate::transfer::adoption::Part;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{
    ClientKey, Incarnation, NodeId, NodeRun, PacketId, QoS, SubscriptionFilter, SubscriptionOptions, TenantId, WallMs,
};
use bytes::{BufMut, Bytes};
use inbox_api::{Attach, Commit, Detach, Freeing, Giver, Groups, InboxReceiver, SessionVersion, Surplus, WillFate};

const FORMAT: u8 = 1;

// These numbers are in the persisted log: never change or reuse one.
/// Form of [`ATTACH`] in older versions of Hermod, which numbered new sessions with a counter. With [`ATTACH`], the
/// high bits of a session number ([`SessionVersion::incarnation`]) are the creation time. Hermod no longer writes this
/// form, but still reads it.
const ATTACH_COUNTED: u8 = 1;
const DETACH: u8 = 2;
const SUBSCRIBE: u8 = 3;
const UNSUBSCRIBE: u8 = 4;
const INSERT: u8 = 5;
const COMMIT: u8 = 6;
const DETACH_RUNS: u8 = 7;
const EXPIRE: u8 = 8;
const DISCARD: u8 = 9;
const SWEEP: u8 = 10;
/// Form of [`ABANDON`] in older versions of Hermod. Both undo an [`ATTACH`] command. The older form only marked the
/// session as disconnected, even if the [`ATTACH`] command had created the session. Hermod no longer writes this form,
/// but still reads it.
const ABANDON_KEPT: u8 = 11;
const SETTLE_ENDED: u8 = 12;
const ADOPT: u8 = 13;
const ATTACH: u8 = 14;
const ABANDON: u8 = 15;
const RESUME: u8 = 16;
const NUMBER: u8 = 17;
const ASSIGN: u8 = 18;
const FORGET: u8 = 19;
/// [`ADOPT_HANDING`] with the number of the range, because the sessions are spread over several ones.
const ADOPT_RANGED: u8 = 20;
/// [`ADOPT`] for sessions whose messages of a shared subscription go to other members of its group when they end.
const ADOPT_HANDING: u8 = 21;
const STEP: u8 = 22;
const COPY: u8 = 23;
/// [`INSERT`] that has an effect only during one attempt to spread the sessions.
const INSERT_DURING: u8 = 24;
/// [`SUBSCRIBE`] that also stores which subscriptions get retained messages.
const SUBSCRIBE_RETAINED: u8 = 25;
const RETAINED_QUEUED: u8 = 26;
const STREAM: u8 = 27;
/// [`ATTACH`] in the form [`AttachForm::Stamped`].
const ATTACH_STAMPED: u8 = 28;
/// [`RESUME`] that disconnects no session.
const DEFER_WILLS: u8 = 29;
const RETAINED_PAGE: u8 = 30;
const RESUME_EXPIRY: u8 = 31;
/// [`NUMBER`] that begins with the time of the range's last recovery.
const NUMBER_RECOVERED: u8 = 32;
const WILL_RULES: u8 = 33;
const LOSSLESS: u8 = 34;
/// [`ASSIGN`] for a [`Giver::Connected`].
const ASSIGN_CONNECTED: u8 = 35;
/// [`ASSIGN`] that also assigns a number to the message, as [`ASSIGN_CONNECTED`] does.
const ASSIGN_ENDED: u8 = 36;
const BEGIN_UNSUBSCRIBE: u8 = 37;
/// Needs [`GROUPS_FORMAT`].
const TRIM: u8 = 38;
/// Needs [`GROUPS_FORMAT`].
const CHOOSE_FOR_WILL: u8 = 39;
/// [`COMMIT`] that begins with [`Commit::set_aside`]. Needs [`GROUPS_FORMAT`].
const COMMIT_SETTING_ASIDE: u8 = 40;

/// First format version of the Raft log with [`DEFER_WILLS`] and [`RESUME_EXPIRY`].
pub(crate) const RESTORE_END_FORMAT: u32 = 5;
/// First format version of the Raft log with [`RESUME`], and with the seconds of [`WillFate::Defer`]. Older versions
/// deferred each will by [`DEFERRED_SECS_BEFORE`].
pub(crate) const DEFERRING_FORMAT: u32 = 3;
const DEFERRED_SECS_BEFORE: u32 = 10;
/// First format version of the Raft log with [`ADOPT_HANDING`].
pub(crate) const HANDING_FORMAT: u32 = 3;
/// First format version of the Raft log with [`SUBSCRIBE_RETAINED`] and [`RETAINED_QUEUED`], and with the time of a
/// recovery in [`ATTACH`].
pub(crate) const RESUMING_FORMAT: u32 = 4;
/// First format version of the Raft log with [`ATTACH_STAMPED`].
pub(crate) const STAMPED_FORMAT: u32 = 5;
/// First format version of the Raft log with [`Commit::freeing`], [`Commit::unfreed`], [`NUMBER_RECOVERED`],
/// [`LOSSLESS`], and the time of a recovery in [`INSERT`].
pub(crate) const FREEING_FORMAT: u32 = 5;
/// First format version of the Raft log with [`extended`] commands and [`RETAINED_PAGE`].
pub(crate) const EXTENDED_FORMAT: u32 = 5;
/// First format version of the Raft log with [`WILL_RULES`].
pub(crate) const WILL_RULES_FORMAT: u32 = 5;
/// First format version of the Raft log with [`ASSIGN_ENDED`], and with commands of a [`Giver::Connected`].
pub(crate) const GIVING_FORMAT: u32 = 5;
/// First format version of the Raft log with [`BEGIN_UNSUBSCRIBE`].
pub(crate) const UNSUBSCRIBING_FORMAT: u32 = 5;

/// Decoded command that changes persistent sessions.
#[derive(Clone, Debug)]
pub(crate) enum Command {
    Attach {
        attach: Box<Attach>,
        /// Number of the call that connected the client, unique within its node process.
        token: u64,
        form: AttachForm,
        /// Number of the range that the low 8 bits of a new session's number name. `None` if all sessions are in one
        /// range.
        range: Option<u8>,
        /// Whether messages of a shared subscription go to other members of its group when the session ends.
        hands_on: bool,
        /// Time of the last recovery of the range without its majority; 0 if there was none.
        recovered_at: u64,
    },
    Detach {
        version: SessionVersion,
        expiry_secs: Option<u32>,
        will: WillFate,
    },
    /// Replaces the record of which ACL rules apply to the will of an open connection.
    WillRules {
        version: SessionVersion,
        rules: WallMs,
    },
    Subscribe {
        version: SessionVersion,
        subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
        /// Whether it is stored which subscriptions get retained messages, until [`Command::RetainedQueued`].
        marks_due: bool,
        /// Whether the reply contains the number of the next queued message, see [`extended`].
        reports_next: bool,
    },
    /// Stores which retained messages a new subscription still gets.
    RetainedQueued {
        version: SessionVersion,
        filter: SubscriptionFilter,
        due: Due,
    },
    /// [`Command::RetainedQueued`] that also queues the messages.
    RetainedPage {
        version: SessionVersion,
        filter: SubscriptionFilter,
        /// Whether an earlier attempt may have been applied.
        is_retry: bool,
        inserts: Vec<InsertCommand>,
        due: Due,
    },
    /// Marks subscriptions whose routes are about to be removed.
    BeginUnsubscribe {
        version: SessionVersion,
        filters: Vec<SubscriptionFilter>,
        is_withdrawal: bool,
    },
    Unsubscribe {
        version: SessionVersion,
        filters: Vec<SubscriptionFilter>,
        /// Whether the subscriptions are denied. Only an [`extended`] command says so.
        is_withdrawal: bool,
    },
    Insert(InsertCommand),
    Commit {
        version: SessionVersion,
        mark: u64,
        commit: Commit,
    },
    /// Marks sessions as disconnected that were connected to earlier runs of a node. Sessions that are connected
    /// to the process `current` of the node, or to a later one, stay connected. Examines only sessions whose number
    /// ([`SessionVersion::incarnation`]) is at least `from`, and changes at most `max` of them.
    DetachRuns {
        current: NodeRun,
        from: u64,
        max: u64,
        /// Seconds by which the wills are deferred. Needs log format 4.
        defer_secs: Option<u32>,
    },
    /// Gives clients time to connect again after a restart of their only node. Marks sessions as disconnected that were
    /// connected to any other process than `current`, and defers their wills and all waiting wills by `secs` from now.
    /// Examines only sessions and wills whose number ([`SessionVersion::incarnation`]) is at least `from`, and changes
    /// about `max` of them.
    Resume {
        /// `None` leaves all sessions connected.
        current: Option<NodeRun>,
        secs: u32,
        from: u64,
        max: u64,
    },
    /// Lets up to `max` paused sessions expire again, from the session number `from` on.
    ResumeExpiry {
        /// Tenant and slot of a partial restore, or `None` for a full one.
        partial: Option<(TenantId, u8)>,
        from: u64,
        max: u64,
    },
    /// Ends the sessions with these numbers ([`SessionVersion::incarnation`]), if they have expired.
    Expire {
        incarnations: Vec<u64>,
    },
    /// Removes expired messages from the queue of a session. Its connection did not send them, because they had
    /// expired.
    Discard {
        version: SessionVersion,
        seqs: Vec<u64>,
    },
    /// Stores the members that shared subscriptions have chosen for a will, unless an earlier attempt has.
    ChooseForWill {
        version: SessionVersion,
        members: Vec<InboxReceiver>,
    },
    /// Removes from queued messages, by their numbers, what only withdrawn subscriptions have called for.
    Trim {
        version: SessionVersion,
        messages: Vec<(u64, Surplus)>,
    },
    /// Undoes a command that connected a client to its session ([`Command::Attach`]), because the caller never learned
    /// the outcome. If the client has connected again since, nothing changes. If the undone command created the
    /// session, removes the session. Otherwise marks it as disconnected.
    Abandon {
        inbox: ClientKey,
        run: NodeRun,
        token: u64,
        /// Whether a session that the undone [`Command::Attach`] created is removed. If false, such a session is only
        /// marked as disconnected.
        ends: bool,
    },
    /// Imports a part of a session from another cluster that was joined to this one. `lineage` (that of the other
    /// cluster's Raft group) and `incarnation` identify the session there.
    Adopt {
        lineage: u64,
        incarnation: u64,
        part: Part,
        options: AdoptOptions,
    },
    /// Confirms that no subscription routes lead to these ended sessions any more.
    SettleEnded {
        incarnations: Vec<u64>,
    },
    /// Removes the next `max` messages from the queue of an ended session.
    Sweep {
        incarnation: u64,
        max: u64,
    },
    /// Stores the packet id of a QoS 2 message with receivers in several ranges, and assigns a number to the message.
    Number(NumberCommand),
    /// Chooses the receiver of a message that a session gives away, unless another one than `gone` was chosen before.
    Assign {
        giver: Giver,
        seq: u64,
        gone: u64,
        receiver: Option<InboxReceiver>,
        /// Whether a new choice gets a number, see [`crate::schema::assigned::Assignment::number`].
        is_numbered: bool,
    },
    /// Forgets messages from sessions in other ranges that have ended.
    Forget {
        sources: Vec<KnownSource>,
    },
    /// Records a recovery or promotion, and when the last loss was. Only the recovery itself writes this command.
    Lossless(Lossless),
    /// Takes a step of the move from a single range to several new ones.
    Step {
        attempt: u64,
        step: Step,
        /// Percentage for [`Step::Progress`].
        value: u64,
    },
    /// Changes a new range as the single range has changed.
    Copy {
        attempt: u64,
        number: u64,
        copies: Copies,
    },
    /// [`Command::Insert`] that is refused unless the attempt with this number is the latest one.
    InsertDuring {
        attempt: u64,
        insert: InsertCommand,
    },
    Stream(StreamCommand),
}

/// Behavior of a [`Command::Adopt`] that depends on its range and on the log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AdoptOptions {
    /// See `range` of [`Command::Attach`].
    pub(crate) range: Option<u8>,
    /// See `hands_on` of [`Command::Attach`].
    pub(crate) hands_on: bool,
    /// Whether a client that is connected, or connects before its imported will is published, cancels that will. Set by
    /// [`extended`].
    pub(crate) cancels_wills: bool,
    /// Whether a client gets nothing before it is authorized for it: a session that gains a subscription is detached,
    /// and a session in use gains only messages that it subscribes to. Set by [`extended`].
    pub(crate) authorizes: bool,
    /// Whether a session that another user's session has kept out can be imported later. Set by [`extended`].
    pub(crate) retries: bool,
}

/// Begins a command. It is a `Vec`, because `BytesMut` calls `memcpy` for every single byte.
fn begin(kind: u8, capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + capacity);
    out.put_u8(FORMAT);
    out.put_u8(kind);
    out
}

pub(crate) fn put_version(out: &mut impl BufMut, version: SessionVersion) {
    put_varint(out, version.incarnation);
    put_varint(out, version.attach);
}

pub(crate) fn read_version(r: &mut Reader) -> Result<SessionVersion, WireError> {
    Ok(SessionVersion { incarnation: r.varint()?, attach: r.varint()? })
}

fn put_numbers(out: &mut impl BufMut, numbers: impl ExactSizeIterator<Item = u64>) {
    put_varint(out, numbers.len() as u64);
    for number in numbers {
        put_varint(out, number);
    }
}

/// Reads a list. Reserves memory for at most 64 items in advance, because the stated length may be wrong.
pub(crate) fn read_list<T>(
    r: &mut Reader,
    mut item: impl FnMut(&mut Reader) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    let count = r.varint()?;
    let mut list = Vec::with_capacity(count.min(64) as usize);
    for _ in 0..count {
        list.push(item(r)?);
    }
    Ok(list)
}

pub(crate) fn read_packet_id(r: &mut Reader) -> Result<PacketId, WireError> {
    let value = r.varint()?;
    let id = u16::try_from(value).ok().and_then(PacketId::new);
    id.ok_or(WireError::Invalid { what: "a packet id", value })
}

pub(crate) fn put_inbox(out: &mut impl BufMut, inbox: &ClientKey) {
    put_prefixed(out, inbox.tenant.as_str().as_bytes());
    put_prefixed(out, inbox.client.as_str().as_bytes());
}

pub(crate) fn read_inbox(r: &mut Reader) -> Result<ClientKey, WireError> {
    Ok(ClientKey { tenant: tenant_id(r.prefixed()?)?, client: client_id(r.prefixed()?)? })
}

pub(crate) fn put_run(out: &mut impl BufMut, run: NodeRun) {
    out.put_u64(run.node.0);
    put_varint(out, run.incarnation.0);
}

pub(crate) fn read_run(r: &mut Reader) -> Result<NodeRun, WireError> {
    Ok(NodeRun { node: NodeId(r.u64()?), incarnation: Incarnation(r.varint()?) })
}

/// Encodes [`Command::Lossless`]. Needs [`FREEING_FORMAT`].
pub(crate) fn lossless(period: Lossless) -> Bytes {
    let mut out = begin(LOSSLESS, 20);
    period.encode_to(&mut out);
    out.into()
}

/// Encodes the command that ends a connection's ownership of its session. `has_secs` may be true only if all nodes can
/// read [`DEFERRING_FORMAT`].
pub(crate) fn detach(detach: &Detach, has_secs: bool) -> Bytes {
    let mut out = begin(DETACH, 32);
    put_version(&mut out, detach.version);
    match detach.will {
        WillFate::Discard => out.put_u8(0),
        WillFate::Publish => out.put_u8(1),
        WillFate::Defer { .. } if !has_secs => out.put_u8(2),
        WillFate::Defer { secs } => {
            out.put_u8(3);
            put_varint(&mut out, u64::from(secs));
        }
    }
    put_varint(&mut out, detach.expiry_secs.map_or(0, |secs| u64::from(secs) + 1));
    out.into()
}

/// Encodes [`Command::WillRules`]. Needs [`WILL_RULES_FORMAT`].
pub(crate) fn will_rules(version: SessionVersion, rules: WallMs) -> Bytes {
    let mut out = begin(WILL_RULES, 32);
    put_version(&mut out, version);
    put_varint(&mut out, rules.0);
    out.into()
}

pub(crate) fn retained_queued(version: SessionVersion, filter: &SubscriptionFilter, due: &Due) -> Bytes {
    let mut out = begin(RETAINED_QUEUED, 64);
    put_version(&mut out, version);
    filter.encode_to(&mut out);
    subscription::put_due(&mut out, due);
    out.into()
}

/// Encodes [`Command::RetainedPage`]. `inserts` are encoded [`Command::Insert`]s.
pub(crate) fn retained_page(
    version: SessionVersion,
    filter: &SubscriptionFilter,
    is_retry: bool,
    inserts: &[Bytes],
    due: &Due,
) -> Bytes {
    let mut out = begin(RETAINED_PAGE, 256 + inserts.iter().map(|insert| insert.len() + 2).sum::<usize>());
    put_version(&mut out, version);
    filter.encode_to(&mut out);
    out.put_u8(u8::from(is_retry));
    put_varint(&mut out, inserts.len() as u64);
    // Leave out the format and the kind of each insert.
    inserts.iter().for_each(|insert| put_prefixed(&mut out, &insert[2..]));
    subscription::put_due(&mut out, due);
    out.into()
}

pub(crate) fn subscribe(
    version: SessionVersion,
    subscriptions: &[(SubscriptionFilter, SubscriptionOptions)],
    marks_due: bool,
) -> Bytes {
    let mut out = begin(if marks_due { SUBSCRIBE_RETAINED } else { SUBSCRIBE }, 32 + 32 * subscriptions.len());
    put_version(&mut out, version);
    put_varint(&mut out, subscriptions.len() as u64);
    for (filter, options) in subscriptions {
        filter.encode_to(&mut out);
        options.encode_to(&mut out);
    }
    out.into()
}

/// Sets the flag at the end of a command that changes subscriptions or imports a part. Needs [`EXTENDED_FORMAT`].
pub(crate) fn extended(command: &[u8]) -> Bytes {
    command.iter().copied().chain([1]).collect()
}

fn read_extended(r: &mut Reader) -> Result<bool, WireError> {
    Ok(!r.is_empty() && r.u8()? != 0)
}

/// Encodes [`Command::BeginUnsubscribe`]. Needs [`UNSUBSCRIBING_FORMAT`].
pub(crate) fn begin_unsubscribe(version: SessionVersion, filters: &[SubscriptionFilter]) -> Bytes {
    with_filters(BEGIN_UNSUBSCRIBE, version, filters)
}

pub(crate) fn unsubscribe(version: SessionVersion, filters: &[SubscriptionFilter]) -> Bytes {
    with_filters(UNSUBSCRIBE, version, filters)
}

fn with_filters(kind: u8, version: SessionVersion, filters: &[SubscriptionFilter]) -> Bytes {
    let mut out = begin(kind, 32 + 32 * filters.len());
    put_version(&mut out, version);
    put_varint(&mut out, filters.len() as u64);
    for filter in filters {
        filter.encode_to(&mut out);
    }
    out.into()
}

/// Encodes the command that stores which messages a connection has sent or acknowledged. `mark` numbers these commands
/// in the order of the calls.
pub(crate) fn commit(version: SessionVersion, mark: u64, commit: &Commit) -> Bytes {
    let capacity = 40 + 5 * (commit.done.len() + commit.received.len()) + 3 * commit.released_inbound.len();
    let mut out = begin(if commit.set_aside.is_empty() { COMMIT } else { COMMIT_SETTING_ASIDE }, capacity);
    if !commit.set_aside.is_empty() {
        put_numbers(&mut out, commit.set_aside.iter().copied());
    }
    put_version(&mut out, version);
    put_varint(&mut out, mark);
    put_numbers(&mut out, commit.done.iter().copied());
    put_numbers(&mut out, commit.received.iter().copied());
    put_varint(&mut out, commit.sent_upto.unwrap_or(0));
    put_numbers(&mut out, commit.released_inbound.iter().map(|id| u64::from(id.get())));
    match commit.freeing {
        None => {}
        Some(Freeing::Asked) => put_varint(&mut out, 0),
        Some(Freeing::Upto(upto)) => put_varint(&mut out, upto),
    }
    if !commit.unfreed.is_empty() {
        put_varint(&mut out, commit.unfreed.start);
        put_varint(&mut out, commit.unfreed.end);
    }
    out.into()
}

fn read_commit(r: &mut Reader, sets_aside: bool) -> Result<Command, WireError> {
    let set_aside = if sets_aside { read_list(r, Reader::varint)? } else { Vec::new() };
    let (version, mark) = (read_version(r)?, r.varint()?);
    let (done, received) = (read_list(r, Reader::varint)?, read_list(r, Reader::varint)?);
    let sent_upto = Some(r.varint()?).filter(|&upto| upto > 0);
    let released_inbound = read_list(r, read_packet_id)?;
    // The step of freeing has one number, and the range has two. Both are optional.
    let mut next = || (!r.is_empty()).then(|| r.varint()).transpose();
    let (step, unfreed) = match (next()?, next()?, next()?) {
        (step, Some(start), Some(end)) => (step, start..end),
        (Some(start), Some(end), None) => (None, start..end),
        (step, ..) => (step, 0..0),
    };
    let freeing = step.map(|upto| if upto == 0 { Freeing::Asked } else { Freeing::Upto(upto) });
    let commit = Commit { done, received, sent_upto, released_inbound, freeing, unfreed, set_aside };
    Ok(Command::Commit { version, mark, commit })
}

pub(crate) fn detach_runs(current: NodeRun, from: u64, max: u64, defer_secs: Option<u32>) -> Bytes {
    let mut out = begin(DETACH_RUNS, 40);
    put_run(&mut out, current);
    put_varint(&mut out, from);
    put_varint(&mut out, max);
    defer_secs.into_iter().for_each(|secs| put_varint(&mut out, secs.into()));
    out.into()
}

pub(crate) fn resume(current: NodeRun, secs: u32, from: u64, max: u64) -> Bytes {
    let mut out = begin(RESUME, 40);
    put_run(&mut out, current);
    [u64::from(secs), from, max].into_iter().for_each(|number| put_varint(&mut out, number));
    out.into()
}

pub(crate) fn defer_wills(secs: u32, from: u64, max: u64) -> Bytes {
    let mut out = begin(DEFER_WILLS, 24);
    [u64::from(secs), from, max].into_iter().for_each(|number| put_varint(&mut out, number));
    out.into()
}

pub(crate) fn resume_expiry(partial: Option<(&TenantId, u8)>, from: u64, max: u64) -> Bytes {
    let mut out = begin(RESUME_EXPIRY, 24);
    [from, max].into_iter().for_each(|number| put_varint(&mut out, number));
    if let Some((tenant, slot)) = partial {
        put_prefixed(&mut out, tenant.as_str().as_bytes());
        out.put_u8(slot);
    }
    out.into()
}

pub(crate) fn expire(incarnations: &[u64]) -> Bytes {
    let mut out = begin(EXPIRE, 10 + 5 * incarnations.len());
    put_numbers(&mut out, incarnations.iter().copied());
    out.into()
}

pub(crate) fn discard(version: SessionVersion, seqs: &[u64]) -> Bytes {
    let mut out = begin(DISCARD, 24 + 5 * seqs.len());
    put_version(&mut out, version);
    put_numbers(&mut out, seqs.iter().copied());
    out.into()
}

pub(crate) fn trim(version: SessionVersion, messages: &[(u64, Surplus)]) -> Bytes {
    let mut out = begin(TRIM, 24 + 20 * messages.len());
    put_version(&mut out, version);
    put_varint(&mut out, messages.len() as u64);
    for (seq, Surplus { above, subscription_identifiers, groups }) in messages {
        put_varint(&mut out, *seq);
        out.put_u8(above.map_or(0, |qos| u8::from(qos) + 1));
        put_numbers(&mut out, subscription_identifiers.iter().map(|&id| u64::from(id)));
        out.put_u8(groups.is_recorded().into());
        groups.encode_to(&mut out);
    }
    out.into()
}

fn read_surplus(r: &mut Reader) -> Result<(u64, Surplus), WireError> {
    let (seq, above) = (r.varint()?, r.u8()?.checked_sub(1).map(QoS::try_from).transpose()?);
    let subscription_identifiers = read_list(r, |r| read_u32(r, "a subscription identifier"))?;
    let is_recorded = r.u8()? != 0;
    Ok((seq, Surplus { above, subscription_identifiers, groups: Groups::decode(r, is_recorded)? }))
}

pub(crate) fn abandon(inbox: &ClientKey, run: NodeRun, token: u64) -> Bytes {
    let mut out = begin(ABANDON, 64);
    put_inbox(&mut out, inbox);
    put_run(&mut out, run);
    put_varint(&mut out, token);
    out.into()
}

pub(crate) fn settle_ended(incarnations: &[u64]) -> Bytes {
    let mut out = begin(SETTLE_ENDED, 10 + 5 * incarnations.len());
    put_numbers(&mut out, incarnations.iter().copied());
    out.into()
}

/// Encodes the command that imports a part of a session. `hands_on` may be true only if all nodes can read
/// [`HANDING_FORMAT`].
pub(crate) fn adopt(lineage: u64, incarnation: u64, part: &Part, range: Option<u8>, hands_on: bool) -> Bytes {
    let kind = match (range, hands_on) {
        (Some(_), _) => ADOPT_RANGED,
        (None, true) => ADOPT_HANDING,
        (None, false) => ADOPT,
    };
    let mut out = begin(kind, 256);
    range.into_iter().for_each(|range| out.put_u8(range));
    out.put_u64(lineage);
    put_varint(&mut out, incarnation);
    part.encode_to(&mut out);
    out.into()
}

pub(crate) fn sweep(incarnation: u64, max: u64) -> Bytes {
    let mut out = begin(SWEEP, 20);
    put_varint(&mut out, incarnation);
    put_varint(&mut out, max);
    out.into()
}

pub(crate) fn stream(command: &StreamCommand) -> Bytes {
    stream_api::encode(command, vec![FORMAT, STREAM]).into()
}

impl Command {
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        match r.u8()? {
            FORMAT => {}
            other => return Err(WireError::UnknownFormat(other)),
        }
        let command = match r.u8()? {
            // The rest of an insert is its message, so no bytes can be left over.
            INSERT => return read_insert(r).map(Self::Insert),
            STREAM => return stream_api::decode(&r.rest()).map(Self::Stream),
            INSERT_DURING => {
                return read_insert_during(r).map(|(attempt, insert)| Self::InsertDuring { attempt, insert });
            }
            kind @ (ATTACH_COUNTED | ATTACH | ATTACH_STAMPED) => {
                let token = r.varint()?;
                let form = match kind {
                    ATTACH_COUNTED => AttachForm::Counted,
                    ATTACH => AttachForm::Timed,
                    _ => AttachForm::Stamped { seen: if r.u8()? == 0 { None } else { Some(read_version(&mut r)?) } },
                };
                let (attach, range, hands_on) = read_attach(&mut r)?;
                let recovered_at = if r.is_empty() { 0 } else { r.u64()? };
                Self::Attach { attach: Box::new(attach), token, form, range, hands_on, recovered_at }
            }
            DETACH => Self::Detach {
                version: read_version(&mut r)?,
                will: match r.u8()? {
                    0 => WillFate::Discard,
                    1 => WillFate::Publish,
                    2 => WillFate::Defer { secs: DEFERRED_SECS_BEFORE },
                    3 => WillFate::Defer { secs: read_u32(&mut r, "the time until a will is published")? },
                    other => return Err(WireError::Invalid { what: "the fate of a will", value: u64::from(other) }),
                },
                expiry_secs: match r.varint()? {
                    0 => None,
                    n => Some((n - 1).min(u64::from(u32::MAX)) as u32),
                },
            },
            WILL_RULES => Self::WillRules { version: read_version(&mut r)?, rules: WallMs(r.varint()?) },
            RETAINED_QUEUED => Self::RetainedQueued {
                version: read_version(&mut r)?,
                filter: SubscriptionFilter::decode(&mut r)?,
                due: subscription::read_due(&mut r)?,
            },
            RETAINED_PAGE => Self::RetainedPage {
                version: read_version(&mut r)?,
                filter: SubscriptionFilter::decode(&mut r)?,
                is_retry: r.u8()? != 0,
                inserts: read_list(&mut r, |r| read_insert(Reader::new(r.prefixed()?)))?,
                due: subscription::read_due(&mut r)?,
            },
            kind @ (SUBSCRIBE | SUBSCRIBE_RETAINED) => Self::Subscribe {
                marks_due: kind == SUBSCRIBE_RETAINED,
                version: read_version(&mut r)?,
                subscriptions: read_list(&mut r, |r| {
                    Ok((SubscriptionFilter::decode(r)?, SubscriptionOptions::decode(r)?))
                })?,
                reports_next: read_extended(&mut r)?,
            },
            BEGIN_UNSUBSCRIBE => Self::BeginUnsubscribe {
                version: read_version(&mut r)?,
                filters: read_list(&mut r, SubscriptionFilter::decode)?,
                is_withdrawal: read_extended(&mut r)?,
            },
            UNSUBSCRIBE => Self::Unsubscribe {
                version: read_version(&mut r)?,
                filters: read_list(&mut r, SubscriptionFilter::decode)?,
                is_withdrawal: read_extended(&mut r)?,
            },
            COMMIT => read_commit(&mut r, false)?,
            COMMIT_SETTING_ASIDE => read_commit(&mut r, true)?,
            DETACH_RUNS => Self::DetachRuns {
                current: read_run(&mut r)?,
                from: r.varint()?,
                max: r.varint()?,
                defer_secs: (!r.is_empty())
                    .then(|| read_u32(&mut r, "the time until a will is published"))
                    .transpose()?,
            },
            kind @ (RESUME | DEFER_WILLS) => Self::Resume {
                current: if kind == RESUME { Some(read_run(&mut r)?) } else { None },
                secs: read_u32(&mut r, "the time until a will is published")?,
                from: r.varint()?,
                max: r.varint()?,
            },
            RESUME_EXPIRY => Self::ResumeExpiry {
                from: r.varint()?,
                max: r.varint()?,
                partial: if r.is_empty() { None } else { Some((tenant_id(r.prefixed()?)?, r.u8()?)) },
            },
            EXPIRE => Self::Expire { incarnations: read_list(&mut r, Reader::varint)? },
            DISCARD => Self::Discard { version: read_version(&mut r)?, seqs: read_list(&mut r, Reader::varint)? },
            CHOOSE_FOR_WILL => Self::ChooseForWill { version: read_version(&mut r)?, members: read_receivers(&mut r)? },
            TRIM => Self::Trim { version: read_version(&mut r)?, messages: read_list(&mut r, read_surplus)? },
            kind @ (ABANDON | ABANDON_KEPT) => {
                let (inbox, run, token) = (read_inbox(&mut r)?, read_run(&mut r)?, r.varint()?);
                Self::Abandon { inbox, run, token, ends: kind == ABANDON }
            }
            kind @ (ADOPT | ADOPT_HANDING | ADOPT_RANGED) => {
                let range = if kind == ADOPT_RANGED { Some(r.u8()?) } else { None };
                let (lineage, incarnation, part) = (r.u64()?, r.varint()?, Part::decode(&mut r)?);
                let (hands_on, is_extended) = (kind != ADOPT, read_extended(&mut r)?);
                let options = AdoptOptions {
                    range,
                    hands_on,
                    cancels_wills: is_extended,
                    authorizes: is_extended,
                    retries: is_extended,
                };
                Self::Adopt { lineage, incarnation, part, options }
            }
            SETTLE_ENDED => Self::SettleEnded { incarnations: read_list(&mut r, Reader::varint)? },
            SWEEP => Self::Sweep { incarnation: r.varint()?, max: r.varint()? },
            NUMBER => Self::Number(read_number(None, &mut r)?),
            NUMBER_RECOVERED => Self::Number(read_number(Some(WallMs(r.varint()?)), &mut r)?),
            ASSIGN => read_assign(Giver::Ended(r.varint()?), false, &mut r)?,
            ASSIGN_ENDED => read_assign(Giver::Ended(r.varint()?), true, &mut r)?,
            ASSIGN_CONNECTED => read_assign(Giver::Connected(read_version(&mut r)?), true, &mut r)?,
            FORGET => Self::Forget { sources: read_forget(&mut r)? },
            LOSSLESS => Self::Lossless(Lossless::decode(&mut r)?),
            STEP => {
                let (attempt, step, value) = read_step(&mut r)?;
                Self::Step { attempt, step, value }
            }
            COPY => {
                let (attempt, number, copies) = read_copy(&mut r)?;
                Self::Copy { attempt, number, copies }
            }
            other => return Err(WireError::Invalid { what: "the kind of a session command", value: u64::from(other) }),
        };
        r.finish()?;
        Ok(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(
            kind in 0u8..=BEGIN_UNSUBSCRIBE,
            bytes in prop::collection::vec(any::<u8>(), 0..64),
        ) {
            let mut command = vec![FORMAT, kind];
            command.extend(bytes);
            let _ = Command::decode(command.into());
        }

        #[test]
        fn commits_survive_the_wire(
            version in any::<(u64, u64)>(),
            done in prop::collection::vec(any::<u64>(), 0..5),
            received in prop::collection::vec(any::<u64>(), 0..5),
            sent_upto in prop::option::of(1u64..),
            released in prop::collection::vec(1u16.., 0..5),
            freeing in prop::option::of(prop_oneof![Just(Freeing::Asked), (1u64..).prop_map(Freeing::Upto)]),
            unfreed in prop::option::of(0u64..1 << 60),
            set_aside in prop::collection::vec(any::<u64>(), 0..3),
        ) {
            let version = SessionVersion { incarnation: version.0, attach: version.1 };
            let released_inbound = released.into_iter().filter_map(PacketId::new).collect();
            let unfreed = unfreed.map_or(0..0, |start| start..start + 3);
            let sent = Commit { done, received, sent_upto, released_inbound, freeing, unfreed, set_aside };
            let Ok(Command::Commit { version: v, mark: 7, commit: read }) = Command::decode(commit(version, 7, &sent)) else {
                panic!("expected a commit")
            };
            prop_assert_eq!((v, read), (version, sent));
        }
    }

    /// Checks that commands in the Raft log of older versions are applied as they were then, because later log entries
    /// contain the session numbers that these commands assigned.
    #[test]
    fn numbers_of_before_keep_their_meaning() {
        let old = |bytes: Bytes, kind: u8| Command::decode([&[FORMAT, kind], &bytes[2..]].concat().into());
        let attach = attach(&crate::testing::attach("c", 5), 7, None, AttachForm::Timed);
        assert!(matches!(
            old(attach.clone(), ATTACH_COUNTED),
            Ok(Command::Attach { token: 7, form: AttachForm::Counted, .. })
        ));
        assert!(matches!(Command::decode(attach), Ok(Command::Attach { form: AttachForm::Timed, .. })));
        let abandon = abandon(&crate::testing::inbox("c"), crate::testing::RUN, 7);
        assert!(matches!(old(abandon.clone(), ABANDON_KEPT), Ok(Command::Abandon { token: 7, ends: false, .. })));
        assert!(matches!(Command::decode(abandon), Ok(Command::Abandon { ends: true, .. })));
    }
}
