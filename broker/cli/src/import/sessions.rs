//! Sends the sessions and retained messages of Mosquitto to a running node.

use super::database::{Database, Queued, Session, Stored, Subscription};
use super::packets::{check, publish_packet, subscribe_packet, valid_properties};
use crate::node::{Node, read};
use crate::{CliError, output};
use base_types::SubscriptionFilter;
use base64ct::{Base64, Encoding};
use inbox_api::packet_id_of;
use management::model::{ForeignData, ForeignMessage, ForeignSession, ForeignState, ImportResult};
use management::words::{count, now_millis};
use mqtt_codec::{Role, has_discouraged_characters};
use serde_json::json;
use std::fmt;
use std::num::NonZeroU16;
use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

/// Size at which a request is sent. A single message may be larger.
const PART_BYTES: usize = 256 << 10;
/// Number of messages, subscriptions and sessions at which a request is sent.
const PART_ITEMS: usize = 2000;
/// Time between two lines about the progress.
const REPORT_EVERY: Duration = Duration::from_secs(2);
/// Time for which the session of a bridge of Mosquitto 2.0 waits for `hermod bridge`, in seconds.
const BRIDGE_EXPIRY_SECS: u32 = 86_400;
/// Number of packet ids in MQTT.
const PACKET_IDS: u64 = 65_535;

/// Ports at which Mosquitto checked no usernames. Its database doesn't record that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AnonymousPorts(pub(super) Vec<u16>);

impl FromStr for AnonymousPorts {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ports = text.split(',').filter(|_| text != "none").map(|port| port.parse().map(NonZeroU16::get));
        ports.collect::<Result<_, _>>().map(Self).map_err(|_| "expected ports such as 1883,9001, or `none`")
    }
}

impl fmt::Display for AnonymousPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports: Vec<_> = self.0.iter().map(u16::to_string).collect();
        if ports.is_empty() { f.write_str("none") } else { f.write_str(&ports.join(",")) }
    }
}

/// Imports the file of a stopped Mosquitto.
///
/// # Errors
/// Fails if the file is damaged or of another kind; then nothing is sent. Also fails if the node can't be reached or
/// refuses the data.
pub(super) fn import(path: &Path, node: &Node, anonymous: Option<&AnonymousPorts>) -> Result<(), CliError> {
    let mut database = Database::open(path).map_err(|why| CliError::Import(format!("{}: {why}", path.display())))?;
    if !database.is_final {
        output::warn(
            "Mosquitto was running when it wrote this file, so the latest changes are missing; stop Mosquitto first",
        );
    }
    let mut sender = Sender::new(node, database.fingerprint);
    let (retained, sessions) = (std::mem::take(&mut database.retained), std::mem::take(&mut database.sessions));
    let (all, mut messages) = (retained.len() + sessions.len(), 0);
    if !database.has_users && !sessions.is_empty() {
        output::warn(
            "this version of Mosquitto stores no usernames, so the sessions are anonymous: any anonymous client with the \
             right client ID can resume one, and users may be refused; let Mosquitto 2.0.16 or later serve the clients \
             once before the move",
        );
    }
    let doubtful = sessions.values().filter(|session| session.is_user_doubtful).count();
    if doubtful > 0 {
        output::warn(format_args!(
            "this version of Mosquitto may have stored a wrong username for {}; at a listener that allows anonymous \
             clients, any client with the right client ID can resume such a session",
            count(doubtful as u64, "session")
        ));
    }
    let failed = |why: String| CliError::Import(format!("{}: {why}", path.display()));
    for number in &retained {
        let Some(stored) = database.message(*number).map_err(failed)? else { continue };
        if let Some(packet) = sender.publish(&stored, stored.qos, true, 1, 0) {
            sender.retained += 1;
            sender.add(packet.len(), |part| part.retained.push(packet))?;
        }
        sender.report(all);
    }
    // Mosquitto passes on a QoS 2 message when its client releases it, Hermod when it comes.
    let mut unreleased = Vec::new();
    for (number, (client_id, mut session)) in (1..).zip(sessions) {
        if session.expires_at > 0 && session.expires_at <= sender.now {
            continue;
        }
        // Mosquitto's default for `local_clientid`.
        let is_bridge = client_id.starts_with("local.");
        // A bridge has no listener.
        if is_bridge && session.expiry_secs == 0 && session.port == 0 && !has_bridges(node)? {
            keep_for_bridge(&mut session);
        }
        if session.expiry_secs == 0 && session.incoming.is_empty() {
            let (client, waiting) = (&client_id, count(session.outgoing.len() as u64, "waiting message"));
            output::warn(format_args!(
                "left out client {client:?} with {waiting}: its session ends with its connection. Bridges of Mosquitto \
                 2.0 have such sessions. To keep their messages, let Mosquitto deliver them before you import the file"
            ));
            continue;
        }
        if is_bridge {
            output::warn(format_args!(
                "client {client_id:?} seems to be a bridge, with {}. Only `hermod bridge` can resume its session. If it is \
                 refused with 0x85, log it in as the user that `hermod sessions` shows, or for `-`, at an anonymous \
                 listener. Otherwise, end the session with `hermod client --end-session`, and let Mosquitto deliver the \
                 messages",
                count(session.outgoing.len() as u64, "waiting message")
            ));
        }
        for queued in &session.incoming {
            let stored = database.message(queued.message).map_err(failed)?;
            unreleased.extend(stored.and_then(|it| sender.publish(&it, it.qos, it.retain, 1, 0)));
        }
        let is_checked = anonymous.filter(|_| session.port > 0).map(|ports| !ports.0.contains(&session.port));
        session.user.take_if(|_| is_checked == Some(false));
        sender.sessions += 1;
        messages +=
            sender.session(number, &client_id, &session, is_checked == Some(true), &database).map_err(|error| {
                match error {
                    Failure::File(why) => failed(why),
                    Failure::Node(error) => error,
                }
            })?;
        sender.report(all);
    }
    sender.finish(unreleased)?;
    let (retained, sessions) = (count(sender.retained, "retained message"), count(sender.sessions, "session"));
    let except = match sender.left_out {
        0 => String::new(),
        left_out => format!(", except for {} left out", count(left_out, "item")),
    };
    let messages = count(messages, "waiting message");
    output::line(format_args!("imported {retained} and {sessions} with {messages}{except}"))?;
    if sender.sessions > 0 {
        output::note("Mosquitto does not store shared subscriptions: their clients must subscribe again");
    }
    Ok(())
}

/// Returns whether the cluster runs bridges itself. They have sessions of their own.
fn has_bridges(node: &Node) -> Result<bool, CliError> {
    Ok(node.get("/api/v1/bridges")?.as_array().is_some_and(|bridges| !bridges.is_empty()))
}

/// Lets the session of a bridge queue messages until `hermod bridge` resumes it, which is only after other clients are
/// admitted. The stored username is for the remote broker, and the bridge has no QoS 2.
fn keep_for_bridge(session: &mut Session) {
    (session.expiry_secs, session.user) = (BRIDGE_EXPIRY_SECS, None);
    session.outgoing.retain(|queued| !queued.is_released());
    session.outgoing.iter_mut().for_each(|queued| queued.qos = queued.qos.min(1));
    for Subscription { options, .. } in &mut session.subscriptions {
        *options = *options & !3 | (*options & 3).min(1);
    }
}

enum Failure {
    File(String),
    Node(CliError),
}

impl From<CliError> for Failure {
    fn from(error: CliError) -> Self {
        Self::Node(error)
    }
}

/// Collects data, and sends it to the node in parts.
struct Sender<'a> {
    node: &'a Node,
    source: String,
    part: ForeignData,
    /// Deletions of the tenant, as of the previous part.
    deletions: Option<Vec<String>>,
    items: usize,
    bytes: usize,
    /// Current time in seconds since 1970.
    now: i64,
    retained: u64,
    sessions: u64,
    /// Number of sessions, subscriptions and messages that were not imported.
    left_out: u64,
    reported: Instant,
}

impl<'a> Sender<'a> {
    fn new(node: &'a Node, fingerprint: u64) -> Self {
        let source = format!("{fingerprint:016x}");
        let part = ForeignData { source: source.clone(), ..ForeignData::default() };
        let now = i64::try_from(now_millis() / 1000).unwrap_or(i64::MAX);
        Self {
            node,
            source,
            part,
            deletions: None,
            items: 0,
            bytes: 0,
            now,
            retained: 0,
            sessions: 0,
            left_out: 0,
            reported: Instant::now(),
        }
    }

    /// Returns a PUBLISH packet in base64. Returns `None` for a message that has expired, and reports one that Hermod
    /// refuses.
    fn publish(&mut self, stored: &Stored, qos: u8, retain: bool, packet_id: u16, identifier: u32) -> Option<String> {
        let left = stored.expires_at - self.now;
        if stored.expires_at > 0 && left <= 0 {
            return None;
        }
        let expiry = (stored.expires_at > 0).then(|| u32::try_from(left).unwrap_or(u32::MAX));
        let packet = publish_packet(stored, qos, retain, packet_id, identifier, expiry);
        // An invalid packet would make the node refuse the whole request.
        if check(&packet, Role::Client).is_some() && !has_discouraged_characters(&stored.topic) {
            if valid_properties(&stored.properties).len() < stored.properties.len() {
                let topic = &stored.topic;
                output::warn(format_args!(
                    "removed invalid or excess properties of a message with the topic {topic:?}"
                ));
            }
            return Some(Base64::encode_string(&packet));
        }
        self.left_out += 1;
        output::warn(format_args!("left out an invalid message with the topic {:?}", stored.topic));
        None
    }

    /// Adds data of `bytes` to the next request, and sends the request if it is large enough.
    fn add(&mut self, bytes: usize, add: impl FnOnce(&mut ForeignData)) -> Result<(), CliError> {
        add(&mut self.part);
        (self.items, self.bytes) = (self.items + 1, self.bytes + bytes);
        if self.items >= PART_ITEMS || self.bytes >= PART_BYTES { self.send(false) } else { Ok(()) }
    }

    /// Adds a session, and returns the number of its messages.
    fn session(
        &mut self,
        number: u64,
        client_id: &str,
        session: &Session,
        is_user_checked: bool,
        database: &Database,
    ) -> Result<u64, Failure> {
        let numbers = numbers(&session.outgoing);
        let of = |wanted: fn(&Queued) -> bool| {
            session.outgoing.iter().zip(&numbers).filter(move |(queued, _)| wanted(queued)).map(|(_, number)| *number)
        };
        let state = ForeignState {
            user: session.user.clone(),
            is_user_doubtful: session.is_user_doubtful,
            is_user_checked,
            port: Some(session.port).filter(|port| *port > 0),
            expiry_seconds: session.expiry_secs,
            asleep_since_millis: asleep_since(session),
            next_number: numbers.last().map_or(1, |last| last + 1),
            sent_below: of(Queued::is_sent).max().map_or(0, |last| last + 1),
            released: of(Queued::is_released).collect(),
            received: session.incoming.iter().map(|queued| queued.packet_id).collect(),
        };
        let empty = ForeignSession { number, client_id: client_id.to_owned(), ..ForeignSession::default() };
        let with_state = ForeignSession { state: Some(state), ..empty.clone() };
        self.add(client_id.len(), |part| part.sessions.push(with_state))?;
        for subscription in &session.subscriptions {
            let packet = subscribe_packet(subscription);
            let filter = &subscription.filter;
            if check(&packet, Role::Server).is_none() || SubscriptionFilter::parse(&filter.as_str().into()).is_err() {
                self.left_out += 1;
                output::warn(format_args!("left out an invalid subscription of client {client_id:?}: {filter:?}"));
                continue;
            }
            let packet = Base64::encode_string(&packet);
            self.add(packet.len(), |part| last(part, &empty).subscriptions.push(packet))?;
        }
        let mut messages = 0;
        for (queued, number) in session.outgoing.iter().zip(&numbers).filter(|(queued, _)| !queued.is_released()) {
            let Some(stored) = database.message(queued.message).map_err(Failure::File)? else { continue };
            let packet_id = packet_id_of(*number).get();
            let packet = self.publish(&stored, queued.qos, queued.retain, packet_id, queued.identifier);
            if let Some(packet) = packet {
                let message = ForeignMessage { number: *number, packet };
                self.add(message.packet.len(), |part| last(part, &empty).messages.push(message))?;
                messages += 1;
            }
        }
        Ok(messages)
    }

    fn send(&mut self, is_last: bool) -> Result<(), CliError> {
        let next = ForeignData { source: self.source.clone(), ..ForeignData::default() };
        let part = ForeignData { is_last, ..std::mem::replace(&mut self.part, next) };
        (self.items, self.bytes) = (0, 0);
        let part = json!(part);
        loop {
            let result: ImportResult = read(self.node.post("/api/v1/import", &part)?)?;
            check_deletions(&mut self.deletions, result.deletions)?;
            if result.is_unfinished {
                output::note("the node is still connecting the sessions with their topics");
                continue;
            }
            for why in result.left_out {
                self.left_out += 1;
                output::warn(format_args!("left out {why}"));
            }
            return Ok(());
        }
    }

    /// Sends the last parts, and the messages that have to be published.
    fn finish(&mut self, unreleased: Vec<String>) -> Result<(), CliError> {
        for packet in unreleased {
            self.add(packet.len(), |part| part.published.push(packet))?;
        }
        self.send(true)
    }

    fn report(&mut self, all: usize) {
        if self.reported.elapsed() >= REPORT_EVERY {
            self.reported = Instant::now();
            let done = self.retained + self.sessions;
            output::note(format_args!("sent {done} of {all} retained messages and sessions"));
        }
    }
}

/// Fails if the result of a part names a deletion of the tenant that is not `known` from the previous part.
fn check_deletions(known: &mut Option<Vec<String>>, latest: Option<Vec<String>>) -> Result<(), CliError> {
    let Some(latest) = latest else { return Ok(()) };
    if known.as_ref().is_some_and(|known| latest.iter().any(|id| !known.contains(id))) {
        let why = "the tenant was deleted during the import; delete it again to remove any data that the deletion has \
                   missed, and repeat the import if you still need it";
        return Err(CliError::Import(why.to_owned()));
    }
    *known = Some(latest);
    Ok(())
}

/// Returns the session at the end of a part, to which more is added. Adds it if the part has just begun.
fn last<'a>(part: &'a mut ForeignData, empty: &ForeignSession) -> &'a mut ForeignSession {
    if part.sessions.last().is_none_or(|last| last.number != empty.number) {
        part.sessions.push(empty.clone());
    }
    let at = part.sessions.len() - 1;
    &mut part.sessions[at]
}

/// Returns the time at which the last connection of a client ended, in milliseconds since 1970. Mosquitto stores only
/// when the session expires.
fn asleep_since(session: &Session) -> Option<u64> {
    let since = session.expires_at.checked_sub(session.expiry_secs.into()).filter(|_| session.expires_at > 0)?;
    u64::try_from(since).ok()?.checked_mul(1000)
}

/// Returns the numbers of messages in the new queue. The packet id follows from the number, and a client knows the ids
/// of the messages that it has begun to receive.
fn numbers(queue: &[Queued]) -> Vec<u64> {
    let (mut next, mut first) = (1, None);
    let number = |queued: &Queued| {
        let mut number = next;
        if queued.is_sent() && queued.packet_id > 0 {
            let wanted =
                next + (u64::from(queued.packet_id) + PACKET_IDS - u64::from(packet_id_of(next).get())) % PACKET_IDS;
            // A session never has two messages in flight whose numbers are further apart.
            if wanted - *first.get_or_insert(wanted) < PACKET_IDS {
                number = wanted;
            }
        }
        next = number + 1;
        number
    };
    queue.iter().map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::super::database::Queued;
    use super::*;

    #[test]
    fn only_a_deletion_after_the_first_part_stops_an_import() {
        let goes_on = |results: &[Option<&[&str]>]| {
            let (mut known, owned) = (None, |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>());
            results.iter().all(|ids| check_deletions(&mut known, ids.map(owned)).is_ok())
        };
        assert!(goes_on(&[None, Some(&["a", "b"]), Some(&["a", "b"]), Some(&["a"])]));
        assert!(!goes_on(&[Some(&[]), None, Some(&["a"])]));
        assert!(!goes_on(&[Some(&["a"]), Some(&["b"])]));
    }

    #[test]
    fn messages_that_were_sent_keep_their_packet_ids() {
        let queue = |ids: &[(u16, bool)]| {
            let of = |(packet_id, is_sent): &(u16, bool)| Queued::new(*packet_id, *is_sent);
            numbers(&ids.iter().map(of).collect::<Vec<_>>())
        };
        assert_eq!(queue(&[]), [0; 0]);
        assert_eq!(queue(&[(7, true), (9, true), (10, false), (0, false)]), [7, 9, 10, 11]);
        assert_eq!(queue(&[(65_535, true), (1, true), (2, false)]), [65_535, 65_536, 65_537]);
        // Ids in a strange order can't all be kept.
        assert_eq!(queue(&[(5, true), (4, true), (3, true)]), [5, 65_539, 65_540]);
    }
}
