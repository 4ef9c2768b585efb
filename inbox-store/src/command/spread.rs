//! Encoding of the commands that are needed only if the sessions are spread over several ranges.

use super::insert::content_tag;
use super::{
    ASSIGN, ASSIGN_CONNECTED, ASSIGN_ENDED, CHOOSE_FOR_WILL, Command, FORGET, NUMBER, NUMBER_RECOVERED, begin,
    put_version, read_list, read_packet_id, read_version,
};
use crate::schema::assigned::{put_receiver, put_receivers, read_receiver, read_receivers};
use crate::schema::source::SourceKind;
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{Message, PacketId, WallMs};
use bytes::{BufMut, Bytes};
use inbox_api::{Giver, InboxReceiver, SessionVersion};

/// Messages from one session in another range: the number of the session, where the messages were before, and the
/// highest number of a message that is known.
pub(crate) type KnownSource = (u64, SourceKind, u64);

/// Message that is queued in this range, and comes from a session that may be in another one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    /// Number of the session from which the message comes.
    pub(crate) incarnation: u64,
    pub(crate) kind: SourceKind,
    /// Number of the message. Messages of the same session and kind have different numbers.
    pub(crate) number: u64,
    /// Messages of the same session and kind with lower numbers are settled: no insert is repeated for them any more.
    pub(crate) settled: u64,
}

/// Decoded command that assigns a number to a QoS 2 message, see [`number`].
#[derive(Clone, Debug)]
pub(crate) struct NumberCommand {
    pub(crate) version: SessionVersion,
    pub(crate) packet_id: PacketId,
    /// Hash of the message, see [`content_tag`].
    pub(crate) content: u32,
    pub(crate) members: Vec<InboxReceiver>,
    pub(crate) recovered_at: Option<WallMs>,
}

pub(super) fn put_source(out: &mut impl BufMut, source: &Source) {
    out.put_u8(source.kind as u8);
    [source.incarnation, source.number, source.settled].into_iter().for_each(|number| put_varint(out, number));
}

pub(super) fn read_source(r: &mut Reader) -> Result<Source, WireError> {
    let kind = SourceKind::decode(r.u8()?)?;
    Ok(Source { kind, incarnation: r.varint()?, number: r.varint()?, settled: r.varint()? })
}

/// Encodes the command that stores the packet id of a QoS 2 message with receivers in several ranges, and assigns a
/// number to the message. `members` are the persistent sessions that shared subscriptions have chosen for it.
pub(crate) fn number(
    version: SessionVersion,
    packet_id: PacketId,
    message: &Message,
    members: &[InboxReceiver],
    recovered_at: Option<WallMs>,
) -> Bytes {
    let mut out = begin(recovered_at.map_or(NUMBER, |_| NUMBER_RECOVERED), 32);
    recovered_at.into_iter().for_each(|at| put_varint(&mut out, at.0));
    put_version(&mut out, version);
    put_varint(&mut out, u64::from(packet_id.get()));
    out.put_u32(content_tag(message));
    put_receivers(&mut out, members);
    out.into()
}

pub(super) fn read_number(recovered_at: Option<WallMs>, r: &mut Reader) -> Result<NumberCommand, WireError> {
    let (version, packet_id) = (read_version(r)?, read_packet_id(r)?);
    let content = u32::from_be_bytes([r.u8()?, r.u8()?, r.u8()?, r.u8()?]);
    Ok(NumberCommand { version, packet_id, content, members: read_receivers(r)?, recovered_at })
}

/// Encodes the command that stores the persistent sessions that shared subscriptions have chosen for a will.
pub(crate) fn choose_for_will(version: SessionVersion, members: &[InboxReceiver]) -> Bytes {
    let mut out = begin(CHOOSE_FOR_WILL, 64);
    put_version(&mut out, version);
    put_receivers(&mut out, members);
    out.into()
}

/// Encodes the command that chooses the receiver of a message that a session gives away, unless one was chosen before.
/// The earlier choice does not count if it was the session with the number `gone`. `is_upgraded` tells whether
/// [`super::GIVING_FORMAT`] may be written.
pub(crate) fn assign(giver: Giver, seq: u64, receiver: Option<&InboxReceiver>, gone: u64, is_upgraded: bool) -> Bytes {
    let kind = match giver {
        Giver::Connected(_) => ASSIGN_CONNECTED,
        Giver::Ended(_) if is_upgraded => ASSIGN_ENDED,
        Giver::Ended(_) => ASSIGN,
    };
    let mut out = begin(kind, 64);
    put_giver(&mut out, giver);
    [seq, gone].into_iter().for_each(|number| put_varint(&mut out, number));
    receiver.into_iter().for_each(|receiver| put_receiver(&mut out, receiver));
    out.into()
}

/// Encodes a giver without its kind, which the command has to tell.
pub(super) fn put_giver(out: &mut impl BufMut, giver: Giver) {
    match giver {
        Giver::Ended(incarnation) => put_varint(out, incarnation),
        Giver::Connected(version) => put_version(out, version),
    }
}

pub(super) fn read_assign(giver: Giver, is_numbered: bool, r: &mut Reader) -> Result<Command, WireError> {
    let (seq, gone) = (r.varint()?, r.varint()?);
    let receiver = if r.is_empty() { None } else { Some(read_receiver(r)?) };
    Ok(Command::Assign { giver, seq, gone, receiver, is_numbered })
}

/// Encodes the command that forgets messages from sessions that have ended. A source that has sent later messages since
/// stays.
pub(crate) fn forget(sources: &[KnownSource]) -> Bytes {
    let mut out = begin(FORGET, 10 + 20 * sources.len());
    put_varint(&mut out, sources.len() as u64);
    for (incarnation, kind, last) in sources {
        out.put_u8(*kind as u8);
        put_varint(&mut out, *incarnation);
        put_varint(&mut out, *last);
    }
    out.into()
}

pub(super) fn read_forget(r: &mut Reader) -> Result<Vec<KnownSource>, WireError> {
    read_list(r, |r| {
        let kind = SourceKind::decode(r.u8()?)?;
        Ok((r.varint()?, kind, r.varint()?))
    })
}
