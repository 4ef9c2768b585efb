//! Encryption and authentication of gossip packets.
//!
//! Layout of a packet, with the number of bytes of each field in parentheses. Numbers are big-endian, and the whole
//! header is authenticated:
//!
//! ```text
//! "HM" version(1) kind(1) env(8) key(4) node(8) incarnation(8) salt(8) counter(8) to_salt(8) body… tag(16)
//! ```
//!
//! `env` is the beginning of the SHA-256 hash of the cluster's name. `key` identifies the cluster secret. Without a
//! secret it is 0, `tag` is a checksum, and the body is not encrypted. The key of a sender is derived from the secret
//! and from the sender's node id, incarnation and salt, so that a nonce (the counter) is never used twice with one key.
//! A receiver accepts each counter of a sender once. `to_salt` is the salt that the receiver drew at its start, so that
//! packets that were recorded before are worthless. Only in a [`Kind::Hello`] it is 0, and a hello changes nothing at
//! its receiver.
//!
//! Nodes that have certificates but no cluster secret each draw a secret of their own. They give it to each other in
//! calls over TLS, see `introductions.rs`. Only their hellos are not encrypted, because any node may get them.

use crate::options::Secret;
use base_types::{Incarnation, NodeId, NodeRun};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::digest;
use ring::hkdf::{self, HKDF_SHA256, KeyType, Prk};
use std::cmp::Ordering;
use std::collections::BTreeMap;

const MAGIC: [u8; 2] = *b"HM";
const VERSION: u8 = 1;
pub(crate) const HEADER: usize = 56;
pub(crate) const TAG: usize = 16;
/// Maximum size of a gossip packet in bytes. It fits into one Ethernet frame, even through a tunnel.
pub(crate) const PACKET: usize = 1400;
/// Maximum number of senders whose packet counters are remembered. Beyond it, the sender that has been silent for the
/// longest time is forgotten.
const SENDERS: usize = 4096;

/// Purpose of a gossip packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Question to an address: which node has this address?
    Hello = 1,
    /// Answer to a [`Kind::Hello`].
    Welcome = 2,
    /// Message of the SWIM library foca.
    Gossip = 3,
}

/// Reason why a gossip packet was discarded. Such a packet is counted and has no other effect on the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Refusal {
    /// The packet has an invalid length, invalid first bytes, or a body that can't be decoded.
    Malformed,
    /// The sender has another protocol version.
    Version,
    /// The sender belongs to a cluster with another name.
    Env,
    /// The sender uses another cluster secret, or only one of the two nodes has a secret.
    Secret,
    /// The authentication tag is wrong, or the checksum when there is no secret.
    Forged,
    /// The packet was received before. A packet also counts as received before if the sender has been restarted since,
    /// or if it is not among the last 256 packets of the sender.
    Replayed,
    /// The packet is for another node, or for an earlier process of this one.
    Misdirected,
    /// The sender uses the same node id as another process, which is this node itself or a node that it knows.
    Twin,
    /// The node received more `Hello` packets in one second than it answers.
    Flood,
}

impl Refusal {
    /// Returns the name of the reason in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Malformed => "malformed",
            Self::Version => "version",
            Self::Env => "env",
            Self::Secret => "secret",
            Self::Forged => "forged",
            Self::Replayed => "replayed",
            Self::Misdirected => "misdirected",
            Self::Twin => "twin",
            Self::Flood => "flood",
        }
    }

    /// Describes to an operator why the packet was refused. Returns `None` for reasons that also occur in a healthy
    /// cluster.
    pub(crate) fn foreign(self) -> Option<&'static str> {
        match self {
            Self::Version => Some("the sender has a different protocol version"),
            Self::Env => Some("the sender has a different env (name of the cluster)"),
            Self::Secret => Some("the sender has a different cluster secret"),
            Self::Forged => Some("authentication tag is wrong"),
            Self::Twin => Some("two processes use the same node id"),
            Self::Malformed | Self::Replayed | Self::Misdirected | Self::Flood => None,
        }
    }
}

/// Gossip packet that was authenticated and decrypted.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Opened<'a> {
    pub(crate) kind: Kind,
    /// `false` for a [`Kind::Hello`] of a node that has not proven itself with a certificate yet.
    pub(crate) is_proven: bool,
    pub(crate) from: NodeRun,
    pub(crate) salt: u64,
    pub(crate) body: &'a [u8],
}

/// Encrypts packets of this node, and decrypts packets from other nodes.
pub(crate) struct Seal {
    env: u64,
    secrets: Vec<Shared>,
    /// Nodes that have proven themselves with a certificate, each with the id of its secret. It is `None` for a node of
    /// an earlier release, which encrypts nothing. The whole map is `None` if the nodes share a configured secret.
    introduced: Option<BTreeMap<NodeId, Option<u32>>>,
    me: Origin,
    key: Option<LessSafeKey>,
    counter: u64,
    senders: BTreeMap<NodeId, Sender>,
    heard: u64,
}

/// Cluster secret, with the id that identifies it in packets.
struct Shared {
    id: u32,
    prk: Prk,
}

/// Process of a node, with the salt that it drew at its start.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Origin {
    run: NodeRun,
    salt: u64,
}

struct Sender {
    origin: Origin,
    key_id: u32,
    key: Option<LessSafeKey>,
    window: Window,
    heard: u64,
}

impl Sender {
    /// Checks whether packets of the process `origin` may be accepted. `self` is the last known process with the same
    /// node id.
    fn judge(&self, origin: Origin) -> Result<(), Refusal> {
        match origin.run.incarnation.cmp(&self.origin.run.incarnation) {
            Ordering::Less => Err(Refusal::Replayed),
            Ordering::Equal if origin != self.origin => Err(Refusal::Twin),
            _ => Ok(()),
        }
    }
}

struct Header {
    kind: Kind,
    env: u64,
    key: u32,
    origin: Origin,
    counter: u64,
    to: u64,
}

impl Seal {
    pub(crate) fn new(env: &str, secrets: &[Secret], run: NodeRun, salt: u64) -> Self {
        let secrets: Vec<_> = secrets.iter().map(|secret| Shared::new(secret, env)).collect();
        let me = Origin { run, salt };
        let key = secrets.first().and_then(|secret| secret.key(me));
        let env = digest::digest(&digest::SHA256, env.as_bytes());
        Self {
            env: env.as_ref().get(..8).map_or(0, |mut bytes| bytes.get_u64()),
            secrets,
            introduced: None,
            me,
            key,
            counter: 0,
            senders: BTreeMap::new(),
            heard: 0,
        }
    }

    /// Accepts packets only from nodes that were introduced from now on ([`Seal::introduce`]). The secret of this node
    /// must be a random one of its own.
    pub(crate) fn require_introductions(&mut self) {
        self.introduced = Some(BTreeMap::new());
    }

    /// Accepts the packets of a node that has proven itself with a certificate, and that encrypts them with `secret`.
    /// If it is `None`, the node has an earlier release, whose packets are not encrypted.
    pub(crate) fn introduce(&mut self, node: NodeId, secret: Option<&Secret>, env: &str) {
        let Some(introduced) = &mut self.introduced else { return };
        let secret = secret.map(|secret| Shared::new(secret, env));
        let before = introduced.insert(node, secret.as_ref().map(|secret| secret.id)).flatten();
        // The first secret is the one of this node.
        let own = self.secrets.first().map(|secret| secret.id);
        self.secrets.retain(|known| Some(known.id) == own || Some(known.id) != before);
        self.secrets.extend(secret);
        if introduced.len() > SENDERS
            && let Some((_, oldest)) = introduced.pop_first()
        {
            self.secrets.retain(|known| Some(known.id) == own || Some(known.id) != oldest);
        }
    }

    /// Returns the process that claims to have sent a packet.
    pub(crate) fn sender_of(packet: &[u8]) -> Option<NodeRun> {
        Header::get(packet).ok().map(|header| header.origin.run)
    }

    /// Returns whether packets to a node are not encrypted although this node has a secret.
    fn is_plain(&self, kind: Kind, to: NodeId) -> bool {
        self.introduced.as_ref().is_some_and(|introduced| kind == Kind::Hello || introduced.get(&to) == Some(&None))
    }

    /// Encrypts a packet for the process of a node whose salt is `to`. The salt is a random number that each process
    /// draws when it starts. For a [`Kind::Hello`], `to` is 0, and any process accepts the packet.
    pub(crate) fn seal(&mut self, kind: Kind, (node, to): (NodeId, u64), body: &[u8]) -> Bytes {
        self.counter += 1;
        let is_plain = self.is_plain(kind, node);
        let key = self.secrets.first().filter(|_| !is_plain).map_or(0, |secret| secret.id);
        let header = Header { kind, env: self.env, key, origin: self.me, counter: self.counter, to };
        let mut packet = BytesMut::with_capacity(HEADER + body.len() + TAG);
        header.put(&mut packet);
        packet.put_slice(body);
        let (head, text) = packet.split_at_mut(HEADER);
        match self.key.as_ref().filter(|_| !is_plain) {
            // Encryption fails only for bodies of many gigabytes. The empty packet that is left is refused by each
            // receiver.
            Some(key) => match key.seal_in_place_separate_tag(nonce(header.counter), Aad::from(&*head), text) {
                Ok(tag) => packet.put_slice(tag.as_ref()),
                Err(_) => packet.clear(),
            },
            None => {
                let sum = checksum(head, text);
                packet.put_slice(&sum);
            }
        }
        packet.freeze()
    }

    /// Authenticates and decrypts a packet, in place.
    pub(crate) fn open<'a>(&mut self, packet: &'a mut [u8]) -> Result<Opened<'a>, Refusal> {
        if packet.len() < HEADER + TAG || packet.len() > PACKET {
            return Err(Refusal::Malformed);
        }
        let (head, sealed) = packet.split_at_mut(HEADER);
        let header = Header::get(head)?;
        if header.env != self.env {
            return Err(Refusal::Env);
        }
        let secret = self.secrets.iter().find(|secret| secret.id == header.key);
        let may_be_plain = self.secrets.is_empty() || self.is_plain(header.kind, header.origin.run.node);
        if secret.is_none() && (header.key != 0 || !may_be_plain) {
            return Err(Refusal::Secret);
        }
        let is_proven = match &self.introduced {
            Some(introduced) if secret.is_none() => introduced.get(&header.origin.run.node) == Some(&None),
            _ => true,
        };
        if header.kind != Kind::Hello && header.to != self.me.salt {
            return Err(Refusal::Misdirected);
        }
        let origin = header.origin;
        let known = self.senders.get_mut(&origin.run.node);
        // An old process of a node, and a second one with the same identity, may still send a hello: the answer tells
        // them why they must stay out.
        let claim = known.as_ref().map_or(Ok(()), |sender| sender.judge(origin));
        let known = known.filter(|sender| sender.origin == origin && sender.key_id == header.key);
        // The cheap checks come before the decryption.
        if header.kind != Kind::Hello {
            claim?;
        }
        if known.as_ref().is_some_and(|sender| !sender.window.is_new(header.counter)) {
            return Err(Refusal::Replayed);
        }
        let text = sealed.len() - TAG;
        let made;
        let key = match (&known, secret) {
            (Some(sender), _) => sender.key.as_ref(),
            (None, Some(secret)) => {
                made = secret.key(origin);
                made.as_ref()
            }
            (None, None) => None,
        };
        if let Some(key) = key {
            let opened = key.open_in_place(nonce(header.counter), Aad::from(&*head), &mut *sealed);
            opened.map_err(|_| Refusal::Forged)?;
        } else {
            let (body, sum) = sealed.split_at(text);
            // The checksum is not secret, so this comparison need not take constant time.
            if checksum(head, body) != *sum {
                return Err(Refusal::Forged);
            }
        }
        // The packet is authentic, so from here on it may change the state.
        self.heard += 1;
        if let Some(sender) = known {
            sender.window.take(header.counter);
            sender.heard = self.heard;
        } else if claim.is_ok() && is_proven && origin.run.node != self.me.run.node {
            self.remember(&header)?;
        }
        Ok(Opened {
            kind: header.kind,
            is_proven,
            from: origin.run,
            salt: origin.salt,
            body: sealed.get(..text).unwrap_or_default(),
        })
    }

    fn remember(&mut self, header: &Header) -> Result<(), Refusal> {
        let origin = header.origin;
        let node = origin.run.node;
        let mut window = Window::default();
        if let Some(sender) = self.senders.get(&node)
            && sender.origin == origin
        {
            // The same process has switched to the other secret during a rotation. Its counter continues.
            window = sender.window.clone();
            if !window.is_new(header.counter) {
                return Err(Refusal::Replayed);
            }
        } else if self.senders.len() >= SENDERS {
            let oldest = self.senders.iter().min_by_key(|(_, sender)| sender.heard).map(|(node, _)| *node);
            oldest.and_then(|node| self.senders.remove(&node));
        }
        window.take(header.counter);
        let secret = self.secrets.iter().find(|secret| secret.id == header.key);
        let key = secret.and_then(|secret| secret.key(origin));
        self.senders.insert(node, Sender { origin, key_id: header.key, key, window, heard: self.heard });
        Ok(())
    }
}

impl Shared {
    fn new(secret: &Secret, env: &str) -> Self {
        let prk = hkdf::Salt::new(HKDF_SHA256, b"hermod gossip 1").extract(secret.bytes());
        let mut id = [0; 4];
        let named = prk.expand(&[b"name", env.as_bytes()], Length(4)).and_then(|okm| okm.fill(&mut id));
        debug_assert!(named.is_ok(), "HKDF can provide four bytes");
        Self { id: u32::from_be_bytes(id).max(1), prk }
    }

    /// Derives the key with which a sender encrypts its packets. Returns `None` only if the key length is invalid,
    /// which can't happen.
    fn key(&self, origin: Origin) -> Option<LessSafeKey> {
        let mut info = [0; 24];
        let mut rest = info.as_mut_slice();
        rest.put_u64(origin.run.node.0);
        rest.put_u64(origin.run.incarnation.0);
        rest.put_u64(origin.salt);
        let info = [b"key".as_slice(), &info];
        let okm = self.prk.expand(&info, &CHACHA20_POLY1305).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(okm)))
    }
}

struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

impl Header {
    fn put(&self, out: &mut BytesMut) {
        out.put_slice(&MAGIC);
        out.put_u8(VERSION);
        out.put_u8(self.kind as u8);
        out.put_u64(self.env);
        out.put_u32(self.key);
        out.put_u64(self.origin.run.node.0);
        out.put_u64(self.origin.run.incarnation.0);
        out.put_u64(self.origin.salt);
        out.put_u64(self.counter);
        out.put_u64(self.to);
    }

    fn get(mut head: &[u8]) -> Result<Self, Refusal> {
        let head = &mut head;
        let mut magic = [0; 2];
        head.try_copy_to_slice(&mut magic).map_err(|_| Refusal::Malformed)?;
        if magic != MAGIC {
            return Err(Refusal::Malformed);
        }
        if head.try_get_u8().ok() != Some(VERSION) {
            return Err(Refusal::Version);
        }
        let mut parse = || {
            let kind = match head.try_get_u8()? {
                1 => Some(Kind::Hello),
                2 => Some(Kind::Welcome),
                3 => Some(Kind::Gossip),
                _ => None,
            };
            let (env, key) = (head.try_get_u64()?, head.try_get_u32()?);
            let (node, incarnation) = (NodeId(head.try_get_u64()?), Incarnation(head.try_get_u64()?));
            let origin = Origin { run: NodeRun { node, incarnation }, salt: head.try_get_u64()? };
            let (counter, to) = (head.try_get_u64()?, head.try_get_u64()?);
            Ok::<_, bytes::TryGetError>(kind.map(|kind| Self { kind, env, key, origin, counter, to }))
        };
        parse().ok().flatten().ok_or(Refusal::Malformed)
    }
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0; 12];
    bytes[4..].copy_from_slice(&counter.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}

/// Returns a checksum that detects damaged packets. It does not protect against forged ones.
fn checksum(head: &[u8], body: &[u8]) -> [u8; TAG] {
    let mut context = digest::Context::new(&digest::SHA256);
    context.update(head);
    context.update(body);
    let mut sum = [0; TAG];
    sum.copy_from_slice(&context.finish().as_ref()[..TAG]);
    sum
}

/// Packet counters that were received from one sender: the newest one, and a bit for each of the last 256.
#[derive(Clone, Default)]
struct Window {
    newest: u64,
    /// Bit `i` is set if the counter `newest - i` was received.
    seen: [u128; 2],
}

impl Window {
    fn is_new(&self, counter: u64) -> bool {
        let Some(age) = self.newest.checked_sub(counter) else { return true };
        match age {
            0..128 => self.seen[0] >> age & 1 == 0,
            128..256 => self.seen[1] >> (age - 128) & 1 == 0,
            _ => false,
        }
    }

    fn take(&mut self, counter: u64) {
        if let Some(ahead) = counter.checked_sub(self.newest) {
            let [low, high] = self.seen;
            self.seen = match ahead {
                0 => [low, high],
                1..128 => [low << ahead, high << ahead | low >> (128 - ahead)],
                128 => [0, low],
                129..256 => [0, low << (ahead - 128)],
                _ => [0, 0],
            };
            self.newest = counter;
        }
        match self.newest - counter {
            age @ 0..128 => self.seen[0] |= 1 << age,
            age @ 128..256 => self.seen[1] |= 1 << (age - 128),
            _ => {}
        }
    }
}
