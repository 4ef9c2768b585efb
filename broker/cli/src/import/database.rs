//! Reads the file in which Mosquitto keeps sessions and retained messages, `mosquitto.db`.
//!
//! The file has a magic text, a format version, and then chunks, each with its kind and length. Numbers have the byte
//! order of the network, but 64-bit numbers have that of the machine, for which only little-endian is supported. The
//! layout is the one of `src/persist.h` in Mosquitto, format versions 5 and 6 (Mosquitto 1.6 to 2.1).
//!
//! The whole file is read and checked before anything else happens. Only the positions of the messages stay in memory.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Beginning of the file.
pub(super) const MAGIC: [u8; 15] = *b"\0\xB5\0mosquitto db";
/// Maximum length of a chunk: the largest packet of MQTT, and the names of its sender.
const CHUNK_MAX: u32 = 268_435_455 + (256 << 10);
/// Maximum number of sessions, subscriptions and queued messages in a file. Each takes about 100 bytes of memory.
const ENTRIES_MAX: usize = 20_000_000;

const CONFIGURATION: u32 = 1;
const MESSAGE: u32 = 2;
const QUEUED: u32 = 3;
const RETAINED: u32 = 4;
const SUBSCRIPTION: u32 = 5;
const CLIENT: u32 = 6;

/// State of a message that was queued and not sent yet.
const STATE_QUEUED: u8 = 11;
/// States of a QoS 2 message for which the client has sent PUBREC: `resend_pubrel` and `wait_for_pubcomp`.
const STATES_RELEASED: [u8; 2] = [6, 9];

/// Content of a `mosquitto.db`, without the messages themselves.
#[derive(Debug)]
pub(super) struct Database {
    file: File,
    /// Position and length of each stored message, by its number.
    messages: HashMap<u64, (u64, u32)>,
    /// Numbers of the retained messages.
    pub(super) retained: Vec<u64>,
    /// Sessions by client id.
    pub(super) sessions: BTreeMap<String, Session>,
    /// Whether Mosquitto wrote the file when it stopped. Otherwise the latest changes are missing.
    pub(super) is_final: bool,
    /// Whether the format records the user name of each session.
    pub(super) has_users: bool,
    /// Hash of the content, by which a repeated import is recognized.
    pub(super) fingerprint: u64,
}

/// Session of a client.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// User name that the client has sent; `None` if it sent none.
    pub(super) user: Option<String>,
    /// Whether the client may have sent no user name, see [`Leftovers`].
    pub(super) is_user_doubtful: bool,
    /// Port of the client's listener; 0 if it is unknown.
    pub(super) port: u16,
    /// Seconds that the session outlives a connection; `u32::MAX` means for ever.
    pub(super) expiry_secs: u32,
    /// Time at which the session expires, in seconds since 1970; 0 if the client was connected, or if the session never
    /// expires.
    pub(super) expires_at: i64,
    pub(super) subscriptions: Vec<Subscription>,
    /// Messages to the client, in order.
    pub(super) outgoing: Vec<Queued>,
    /// QoS 2 messages from the client that it has not released by PUBREL yet. Mosquitto has not passed them on.
    pub(super) incoming: Vec<Queued>,
    is_listed: bool,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) filter: String,
    /// Options as in a SUBSCRIBE packet, with the QoS.
    pub(super) options: u8,
    /// Subscription identifier; 0 if there is none.
    pub(super) identifier: u32,
}

/// Message in the queue of a session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queued {
    /// Number of the stored message.
    pub(super) message: u64,
    pub(super) packet_id: u16,
    pub(super) qos: u8,
    pub(super) retain: bool,
    state: u8,
    /// Subscription identifier; 0 if there is none.
    pub(super) identifier: u32,
}

impl Queued {
    #[cfg(test)]
    pub(super) fn new(packet_id: u16, is_sent: bool) -> Self {
        let state = if is_sent { 5 } else { STATE_QUEUED };
        Self { message: 1, packet_id, qos: 2, retain: false, state, identifier: 0 }
    }

    /// Returns whether the message was sent to the client.
    pub(super) fn is_sent(&self) -> bool {
        self.state != STATE_QUEUED
    }

    /// Returns whether the client has confirmed by PUBREC that it has the message.
    pub(super) fn is_released(&self) -> bool {
        STATES_RELEASED.contains(&self.state)
    }
}

/// Stored message.
#[derive(Debug, Default)]
pub(super) struct Stored {
    pub(super) topic: String,
    pub(super) payload: Vec<u8>,
    pub(super) qos: u8,
    pub(super) retain: bool,
    /// Properties of MQTT 5.0 as in the packet, without the length that precedes them.
    pub(super) properties: Vec<u8>,
    /// Time at which the message expires, in seconds since 1970; 0 if it never does.
    pub(super) expires_at: i64,
}

/// Reads the fields of a chunk one after the other. Each method returns `None` at the end of the chunk.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes(N)?.try_into().ok()
    }

    fn u8(&mut self) -> Option<u8> {
        self.array::<1>().map(|[byte]| byte)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u32(&mut self) -> Option<u32> {
        self.array().map(u32::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_le_bytes)
    }

    fn text(&mut self, length: u16) -> Option<String> {
        String::from_utf8(self.bytes(length.into())?.to_vec()).ok()
    }

    /// Reads properties of MQTT 5.0, which are the rest of the chunk, and returns them without their length.
    fn properties(&mut self) -> Option<&'a [u8]> {
        if self.0.is_empty() {
            return Some(&[]);
        }
        let mut length = 0;
        for shift in [0, 7, 14, 21] {
            let byte = self.u8()?;
            length |= usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(std::mem::take(&mut self.0)).filter(|rest| rest.len() == length);
            }
        }
        None
    }
}

fn message(mut fields: Fields<'_>) -> Option<(u64, Stored)> {
    let number = fields.u64()?;
    let expires_at = fields.array().map(i64::from_le_bytes)?;
    let payload = fields.u32()?;
    let (_, client, user, topic, _) = (fields.u16()?, fields.u16()?, fields.u16()?, fields.u16()?, fields.u16()?);
    let (qos, retain) = (fields.u8()?, fields.u8()? != 0);
    fields.bytes(client.into())?;
    fields.bytes(user.into())?;
    let topic = fields.text(topic)?;
    let payload = fields.bytes(payload as usize)?.to_vec();
    let properties = fields.properties()?.to_vec();
    Some((number, Stored { topic, payload, qos, retain, properties, expires_at }))
}

/// Returns the subscription identifier in the properties of a queued message; 0 if there is none.
fn identifier(properties: &[u8]) -> u32 {
    let Some((0x0b, rest)) = properties.split_first() else { return 0 };
    let length = rest.iter().position(|byte| byte & 0x80 == 0).map_or(0, |last| last + 1);
    let bytes = rest.iter().take(length).zip([0, 7, 14, 21]);
    bytes.fold(0, |sum, (byte, shift)| sum | u32::from(byte & 0x7f) << shift)
}

fn queued(mut fields: Fields<'_>) -> Option<(String, Queued, bool)> {
    let (message, packet_id, client) = (fields.u64()?, fields.u16()?, fields.u16()?);
    let (qos, state, flags, direction) = (fields.u8()?, fields.u8()?, fields.u8()?, fields.u8()?);
    let client = fields.text(client)?;
    let identifier = identifier(fields.properties()?);
    Some((client, Queued { message, packet_id, qos, retain: flags & 0xf0 != 0, state, identifier }, direction == 0))
}

fn subscription(mut fields: Fields<'_>) -> Option<(String, Subscription)> {
    let (identifier, client, filter) = (fields.u32()?, fields.u16()?, fields.u16()?);
    let (qos, options) = (fields.u8()?, fields.u8()?);
    // The compiler of Mosquitto fills the structure up to a multiple of 4 bytes.
    fields.bytes(2)?;
    let (client, filter) = (fields.text(client)?, fields.text(filter)?);
    Some((client, Subscription { filter, options: options | qos, identifier }))
}

/// Reads a session, and the bytes of its user name.
fn client(mut fields: Fields<'_>, version: u32) -> Option<(String, Session, Vec<u8>)> {
    let expires_at = fields.array().map(i64::from_le_bytes)?;
    let (expiry_secs, _, client) = (fields.u32()?, fields.u16()?, fields.u16()?);
    let (port, user) = if version >= 6 { (fields.u16()?, fields.u16()?) } else { (0, 0) };
    if version >= 6 {
        fields.bytes(4)?;
    }
    let id = fields.text(client)?;
    let user = fields.bytes(user.into())?.to_vec();
    Some((id, Session { port, expiry_secs, expires_at, is_listed: true, ..Session::default() }, user))
}

/// Finds the values that Mosquitto 2.0.0 to 2.0.15 leaves over from earlier clients (`persist__client_save`). A client
/// without a user name first gets an earlier name with other memory behind it, and then that name alone. A client
/// without a listener gets the previous port, with its bytes swapped.
#[derive(Default)]
struct Leftovers {
    previous_port: u16,
    /// Name that the next clients may have by mistake.
    doubtful: Option<Vec<u8>>,
}

impl Leftovers {
    /// Returns the port of the next client, or 0 if it may be left over.
    fn port(&mut self, port: u16) -> u16 {
        if std::mem::replace(&mut self.previous_port, port) == port.swap_bytes() { 0 } else { port }
    }

    /// Returns the user name of the next client, and whether it is doubtful.
    fn user(&mut self, name: Vec<u8>) -> (Option<String>, bool) {
        if let Some(end) = name.iter().position(|byte| *byte == 0) {
            self.doubtful = Some(name[..end].to_vec());
            return (None, false);
        }
        let is_doubtful = self.doubtful.as_ref() == Some(&name);
        if !is_doubtful {
            self.doubtful = None;
        }
        (String::from_utf8(name).ok().filter(|name| !name.is_empty()), is_doubtful)
    }
}

fn failed(error: &io::Error) -> String {
    format!("the file can't be read: {error}")
}

impl Database {
    /// Reads a file whole, and checks it.
    ///
    /// # Errors
    /// Returns the reason why the file can't be used.
    pub(super) fn open(path: &Path) -> Result<Self, String> {
        let file = File::open(path).map_err(|error| failed(&error))?;
        let size = file.metadata().map_err(|error| failed(&error))?.len();
        let mut database = Self {
            file,
            messages: HashMap::new(),
            retained: Vec::new(),
            sessions: BTreeMap::new(),
            is_final: false,
            has_users: false,
            fingerprint: 0,
        };
        let mut reader = BufReader::with_capacity(1 << 20, database.file.try_clone().map_err(|error| failed(&error))?);
        database.read_all(&mut reader, size)?;
        Ok(database)
    }

    fn read_all(&mut self, file: &mut impl Read, size: u64) -> Result<(), String> {
        let mut head = [0; MAGIC.len() + 8];
        file.read_exact(&mut head).map_err(|_| "the file ends too early".to_owned())?;
        let mut fields = Fields(&head);
        if fields.array() != Some(MAGIC) {
            let hint = if head.starts_with(b"SQLite") {
                ": Hermod can't read the files of its plug-in for SQLite"
            } else {
                ""
            };
            return Err(format!("this is no persistence file of Mosquitto{hint}"));
        }
        let _checksum = fields.u32();
        let version = fields.u32().unwrap_or_default();
        if !(5..=6).contains(&version) {
            return Err(format!(
                "the file has format version {version}; Hermod reads 5 and 6, which Mosquitto 1.6 to 2.1 writes. Start \
                 such a Mosquitto once with the file, and stop it again"
            ));
        }
        self.has_users = version >= 6;
        let (mut at, mut entries, mut leftovers) = (head.len() as u64, 0, Leftovers::default());
        let (mut chunk, mut hasher) = (Vec::new(), DefaultHasher::new());
        while at < size {
            let damaged = |what: &str| format!("the file is damaged at byte {at}: {what}");
            let mut head = [0; 8];
            file.read_exact(&mut head).map_err(|_| damaged("it ends within an entry"))?;
            let mut fields = Fields(&head);
            let (kind, length) = (fields.u32().unwrap_or_default(), fields.u32().unwrap_or_default());
            if length > CHUNK_MAX || at + 8 + u64::from(length) > size {
                return Err(damaged("it ends within an entry, or the length of the entry is wrong"));
            }
            chunk.resize(length as usize, 0);
            file.read_exact(&mut chunk).map_err(|error| failed(&error))?;
            (kind, &chunk).hash(&mut hasher);
            let known = self.take(kind, Fields(&chunk), version, (at + 8, length), &mut leftovers);
            known.ok_or_else(|| damaged(&format!("the entry of kind {kind} is invalid")))?;
            entries += 1;
            if entries > ENTRIES_MAX {
                return Err(format!("the file has more than {ENTRIES_MAX} entries, the maximum"));
            }
            at += 8 + u64::from(length);
        }
        // Mosquitto ignores what belongs to an unknown client, too.
        self.sessions.retain(|_, session| session.is_listed);
        self.fingerprint = hasher.finish();
        Ok(())
    }

    /// Stores one entry of the file. Returns `None` if it is invalid.
    fn take(
        &mut self,
        kind: u32,
        mut fields: Fields<'_>,
        version: u32,
        place: (u64, u32),
        leftovers: &mut Leftovers,
    ) -> Option<()> {
        match kind {
            CONFIGURATION => {
                let (_, shutdown, id_size) = (fields.u64()?, fields.u8()?, fields.u8()?);
                self.is_final = shutdown != 0;
                (id_size == 8).then_some(())
            }
            MESSAGE => {
                let (number, _) = message(fields)?;
                self.messages.insert(number, place);
                Some(())
            }
            QUEUED => {
                let (client, queued, is_incoming) = queued(fields)?;
                let session = self.sessions.entry(client).or_default();
                if is_incoming {
                    session.incoming.push(queued)
                } else {
                    session.outgoing.push(queued)
                }
                Some(())
            }
            RETAINED => {
                self.retained.push(fields.u64()?);
                Some(())
            }
            SUBSCRIPTION => {
                let (client, subscription) = subscription(fields)?;
                self.sessions.entry(client).or_default().subscriptions.push(subscription);
                Some(())
            }
            CLIENT => {
                let (id, found, user) = client(fields, version)?;
                let session = self.sessions.entry(id).or_default();
                let Session { port, expiry_secs, expires_at, is_listed, .. } = found;
                (session.port, session.expiry_secs, session.expires_at) =
                    (leftovers.port(port), expiry_secs, expires_at);
                session.is_listed = is_listed;
                (session.user, session.is_user_doubtful) = leftovers.user(user);
                Some(())
            }
            _ => None,
        }
    }

    /// Reads a stored message. Returns `None` if the file has no message with this number, because it had expired.
    pub(super) fn message(&self, number: u64) -> Result<Option<Stored>, String> {
        let Some((at, length)) = self.messages.get(&number) else { return Ok(None) };
        let mut chunk = vec![0; *length as usize];
        self.file.read_exact_at(&mut chunk, *at).map_err(|error| failed(&error))?;
        let (_, stored) = message(Fields(&chunk)).ok_or("the file has changed since it was checked")?;
        Ok(Some(stored))
    }
}

#[cfg(test)]
#[path = "database_test.rs"]
mod database_test;
