//! Encoding of the command that connects a client to its persistent session.

use super::{ATTACH, ATTACH_STAMPED, begin, put_inbox, put_run, put_version, read_inbox, read_run, read_version};
use crate::schema::inbox::{encode_policy, read_limits, read_u32, with_rules};
use crate::schema::will::{decode_will, encode_will};
use base_types::WallMs;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes};
use inbox_api::{Adopts, Attach, SessionRules, SessionVersion};

/// Form of the command that connects a client. It decides how sessions and their connections are numbered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttachForm {
    /// Both are counted. Only older releases write this form.
    Counted,
    /// The number of a new session contains the time, and its connections are counted.
    Timed,
    /// Like [`Self::Timed`], but a connection that resumes a session has at least the time as its number. The reply
    /// also says how many subscriptions have ended with the previous session. Only this form has [`Attach::rules`].
    Stamped {
        /// Version of the client's session that the node knew when the call began. `None` if it knew no session.
        seen: Option<SessionVersion>,
    },
}

impl AttachForm {
    pub(crate) fn is_stamped(self) -> bool {
        matches!(self, Self::Stamped { .. })
    }
}

/// Encodes the command that connects a client to its persistent session. `range` is the number of the range if the
/// sessions are spread over several ones. [`AttachForm::Counted`] is written as [`AttachForm::Timed`].
pub(crate) fn attach(attach: &Attach, token: u64, range: Option<u8>, form: AttachForm) -> Bytes {
    let is_stamped = form.is_stamped();
    let mut out = begin(if is_stamped { ATTACH_STAMPED } else { ATTACH }, 128);
    put_varint(&mut out, token);
    if let AttachForm::Stamped { seen } = form {
        out.put_u8(u8::from(seen.is_some()));
        if let Some(version) = seen {
            put_version(&mut out, version);
        }
    }
    put_inbox(&mut out, &attach.inbox);
    let since = if attach.since > 0 { ATTACH_SINCE } else { 0 };
    let adopts = match attach.adopts {
        Adopts::Nobodys => 0,
        Adopts::Anonymous => ATTACH_ADOPTS_ANONYMOUS,
        Adopts::Anybodys => ATTACH_ADOPTS_ANYBODYS,
    };
    let expects = if attach.expected.is_some() { ATTACH_EXPECTS } else { 0 };
    let will = u8::from(attach.will.is_some()) << 1;
    let ranged = if range.is_some() { ATTACH_RANGED } else { 0 };
    out.put_u8(u8::from(attach.clean_start) | will | since | adopts | ATTACH_HANDS_ON | expects | ranged);
    put_varint(&mut out, u64::from(attach.expiry_secs));
    put_prefixed(&mut out, attach.owner.as_bytes());
    put_run(&mut out, attach.node);
    put_varint(&mut out, attach.limits.messages);
    put_varint(&mut out, attach.limits.bytes);
    let rules = if is_stamped { attach.rules } else { SessionRules::Unknown };
    out.put_u8(with_rules(encode_policy(attach.limits.when_full), rules));
    if let Some(will) = &attach.will {
        encode_will(will, &mut out);
    }
    if attach.since > 0 {
        put_varint(&mut out, attach.since);
    }
    if let Some(version) = attach.expected {
        put_version(&mut out, version);
    }
    range.into_iter().for_each(|range| out.put_u8(range));
    out.into()
}

/// Adds the time of the range's last recovery to an encoded command that connects a client.
pub(crate) fn after_recovery(attach: &[u8], at: WallMs) -> Bytes {
    [attach, &at.0.to_be_bytes()].concat().into()
}

/// Flag: the command contains the field `since`, a number that orders the connections of the client
/// ([`Attach::since`]). Older versions don't write this field.
const ATTACH_SINCE: u8 = 0b100;
/// Flag: the client may take over sessions that were created without a user name ([`Adopts::Anonymous`]).
const ATTACH_ADOPTS_ANONYMOUS: u8 = 0b1000;
/// Flag: the client may take over the session of any user ([`Adopts::Anybodys`]).
const ATTACH_ADOPTS_ANYBODYS: u8 = 0b1_0000;
/// Flag: when the session ends, its messages of a shared subscription go to other members of the subscription's group.
/// Each command has this flag, except those in the Raft logs of release 0.0.0.
const ATTACH_HANDS_ON: u8 = 0b10_0000;
/// Flag: the command ends with the version that the session must still have ([`Attach::expected`]).
const ATTACH_EXPECTS: u8 = 0b100_0000;
/// Flag: the command ends with the number of the range, because the sessions are spread over several ones.
const ATTACH_RANGED: u8 = 0b1000_0000;

/// Decodes the command that connects a client to its persistent session. Also returns the number of the range, if the
/// command has it, and whether messages of shared subscriptions go to other members of their groups when the session
/// ends.
pub(super) fn read_attach(r: &mut Reader) -> Result<(Attach, Option<u8>, bool), WireError> {
    let inbox = read_inbox(r)?;
    let flags = r.u8()?;
    let (expiry_secs, owner, node) = (read_u32(r, "a session expiry")?, r.text("user name")?, read_run(r)?);
    let (limits, rules) = read_limits(r)?;
    let attach = Attach {
        inbox,
        clean_start: flags & 1 != 0,
        expiry_secs,
        owner,
        adopts: match (flags & ATTACH_ADOPTS_ANYBODYS, flags & ATTACH_ADOPTS_ANONYMOUS) {
            (0, 0) => Adopts::Nobodys,
            (0, _) => Adopts::Anonymous,
            _ => Adopts::Anybodys,
        },
        rules,
        node,
        limits,
        will: if flags & 2 == 0 { None } else { Some(decode_will(r)?) },
        since: if flags & ATTACH_SINCE == 0 { 0 } else { r.varint()? },
        expected: if flags & ATTACH_EXPECTS == 0 { None } else { Some(read_version(r)?) },
    };
    let range = if flags & ATTACH_RANGED == 0 { None } else { Some(r.u8()?) };
    Ok((attach, range, flags & ATTACH_HANDS_ON != 0))
}
