//! Definition of a stream, and the choice of the partition for a message.

use crate::Invalid;
use base_types::{ClientId, Message, TenantId, TopicFilter, filter_covers, units};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

const PARTITIONS_MAX: u8 = 64;
const FILTERS_MAX: usize = 32;
const FILTER_BYTES_MAX: usize = 1024;
const KEEP_SECS_MAX: u64 = 100 * 365 * 86_400;
const BYTES_MIN: u64 = 1_000_000;
/// Most bytes that a stream needs for a message besides its topic, payload, properties and publisher.
const MESSAGE_OVERHEAD: u64 = 64;
/// Number of the low bits of a revision, which count changes. The others are the [generation](Stream::generation).
const CHANGE_BITS: u32 = 32;

/// Checks the name of a stream or a group.
///
/// # Errors
/// Fails if the name is empty, too long, or has other characters than letters, digits, `-`, `_` and `.`.
pub fn check_name(name: &str) -> Result<(), Invalid> {
    let has_form = name.len() <= 64
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    let allowed = "a letter or digit, followed by up to 63 letters, digits, `-`, `_` or `.`";
    if has_form { Ok(()) } else { Err(Invalid::new("the name", name, allowed)) }
}

/// Returns the client id from which the range of a partition follows, like that of a session. The number is octal,
/// because the last three bits of the id then put eight partitions into eight different ranges.
#[must_use]
pub fn partition_id(stream: &str, partition: u8) -> ClientId {
    ClientId::new(format!("$stream/{stream}/{partition:02o}")).unwrap_or_else(|_| ClientId::smallest())
}

/// Random number that tells a stream from earlier ones with its name. The number of a partition is added to it. The
/// highest bit is set, so the sum is not the number of any session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StreamId(u64);

impl StreamId {
    /// Creates an id from a random number.
    #[must_use]
    pub fn new(random: u64) -> Self {
        Self(1 << 63 | random << 8 >> 2)
    }

    /// Returns the number by which a message names a partition as its receiver.
    #[must_use]
    pub fn number(self, partition: u8) -> u64 {
        self.0 | u64::from(partition % PARTITIONS_MAX)
    }

    /// Returns the stream and the partition with this number, or `None` for the number of a session.
    #[must_use]
    #[inline]
    pub fn split(number: u64) -> Option<(Self, u8)> {
        let partition = number % u64::from(PARTITIONS_MAX);
        (number >> 63 == 1).then_some((Self(number - partition), partition as u8))
    }
}

/// Part of a message that chooses its partition. Messages with the same key stay in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Key {
    /// Client id of the publisher.
    Client,
    /// This number of levels at the beginning of the topic.
    TopicLevels(u8),
}

impl FromStr for Key {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let levels = text.strip_prefix("topic:").and_then(|levels| levels.parse().ok()).filter(|levels| *levels > 0);
        let key = if text == "client" { Some(Self::Client) } else { levels.map(Self::TopicLevels) };
        key.ok_or_else(|| Invalid::new("the key", text, "`client`, or `topic:N` for the first N levels of the topic"))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client => f.write_str("client"),
            Self::TopicLevels(levels) => write!(f, "topic:{levels}"),
        }
    }
}

/// Settings of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Topics whose messages are stored.
    pub filters: Vec<TopicFilter>,
    /// Number of partitions. It never changes.
    pub partitions: u8,
    /// Key of the partitions. It never changes.
    pub key: Key,
    /// Age at which messages are removed.
    pub keep_secs: u64,
    /// Size above which the oldest messages are removed.
    pub max_bytes: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self { filters: Vec::new(), partitions: 16, key: Key::Client, keep_secs: 7 * 86_400, max_bytes: 1_000_000_000 }
    }
}

/// Settings as an operator has typed them. The missing ones stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is a field of `Settings` as text")]
pub struct Wanted {
    pub topics: Vec<String>,
    pub partitions: Option<String>,
    pub key: Option<String>,
    pub keep: Option<String>,
    pub max_size: Option<String>,
}

impl Wanted {
    /// Returns the settings of a new stream.
    ///
    /// # Errors
    /// Fails if a value is not allowed, or if there is no topic filter.
    pub fn new_stream(&self) -> Result<Settings, Invalid> {
        if self.topics.is_empty() { Err(wrong_filter_count(0)) } else { self.apply(Settings::default()) }
    }

    /// Returns `settings` with these changes.
    ///
    /// # Errors
    /// Fails if a value is not allowed.
    pub fn apply(&self, mut settings: Settings) -> Result<Settings, Invalid> {
        if !self.topics.is_empty() {
            settings.filters = self.topics.iter().map(|text| filter(text)).collect::<Result<_, _>>()?;
            settings.filters.sort();
            settings.filters.dedup();
        }
        if settings.filters.len() > FILTERS_MAX {
            return Err(wrong_filter_count(settings.filters.len()));
        }
        if let Some(text) = &self.partitions {
            let number = text.parse().ok().filter(|number| [8, 16, 32, PARTITIONS_MAX].contains(number));
            settings.partitions =
                number.ok_or_else(|| Invalid::new("the number of partitions", text, "8, 16, 32 or 64"))?;
        }
        if let Some(text) = &self.key {
            settings.key = text.parse()?;
        }
        if let Some(text) = &self.keep {
            const WHAT: &str = "the time to keep messages";
            settings.keep_secs = units::seconds(text).map_err(|why| Invalid::because(WHAT, text, why))?;
            if !(1..=KEEP_SECS_MAX).contains(&settings.keep_secs) {
                return Err(Invalid::new(WHAT, text, "from one second to 100 years"));
            }
        }
        if let Some(text) = &self.max_size {
            settings.max_bytes = units::bytes(text).map_err(|why| Invalid::because("the size", text, why))?;
            if settings.max_bytes < BYTES_MIN {
                return Err(Invalid::new("the size", text, "at least 1MB"));
            }
        }
        Ok(settings)
    }
}

fn wrong_filter_count(count: usize) -> Invalid {
    Invalid::new("the number of topic filters", count, "1 to 32")
}

fn filter(text: &str) -> Result<TopicFilter, Invalid> {
    let is_never_stored = ["$SYS", "$share", "$oshare"].iter().any(|level| text.split('/').next() == Some(level));
    let filter = TopicFilter::new(text.to_owned()).ok().filter(|_| !is_never_stored && text.len() <= FILTER_BYTES_MAX);
    let allowed = "an MQTT topic filter of up to 1,024 bytes, outside $SYS and $share";
    filter.ok_or_else(|| Invalid::new("the topic filter", text, allowed))
}

/// Stage in the life of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The stream stores new messages, and can be read.
    Open,
    /// The stream is being filled from a backup.
    Restoring,
    /// The stream has no data. Its definition stays for a while, so that a late command can't bring it back.
    Deleted,
}

/// Definition of a stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stream {
    /// Tenant whose messages the stream stores.
    pub tenant: TenantId,
    /// Name, which is unique within the tenant.
    pub name: String,
    /// Id, which changes if the stream is deleted and created again.
    pub id: StreamId,
    /// Number of the last change under this name. Of two definitions, the one with the higher number holds.
    pub revision: u64,
    /// Stage in the life of the stream.
    pub stage: Stage,
    /// Settings of the stream.
    pub settings: Settings,
}

impl Stream {
    /// Returns the revision that precedes all those of a generation.
    #[must_use]
    pub fn revision_before(generation: u32) -> u64 {
        u64::from(generation) << CHANGE_BITS
    }

    /// Returns the generation of the tenant's name in which the stream was created. Each deletion of a tenant begins a
    /// new one. It is a part of the revision, so any definition of a later tenant wins over those of a deleted one.
    #[must_use]
    pub fn generation(&self) -> u32 {
        (self.revision >> CHANGE_BITS) as u32
    }

    /// Returns whether the stream may have messages that don't match a filter.
    #[must_use]
    pub fn exceeds(&self, filter: &TopicFilter) -> bool {
        let own = &self.settings.filters;
        // A changed stream or a restored copy does not know the filters of its older messages.
        let is_changed = self.revision != Self::revision_before(self.generation()) + 1;
        is_changed || own.is_empty() || !own.iter().all(|own| filter_covers(filter.as_str(), own.as_str()))
    }

    /// Returns the receiver in the routes of the stream, as release 0.3.0 stores it.
    #[must_use]
    pub fn route(&self) -> StreamRoute {
        let (Self { id, revision, .. }, Settings { partitions, key, .. }) = (self, &self.settings);
        StreamRoute {
            name: self.name.clone(),
            id: *id,
            revision: *revision,
            partitions: *partitions,
            key: *key,
            room: None,
        }
    }

    /// Returns the topic filters whose messages the stream stores now.
    #[must_use]
    pub fn routed_filters(&self) -> &[TopicFilter] {
        if self.stage == Stage::Open { &self.settings.filters } else { &[] }
    }
}

/// Facts about a stream that a node needs to choose the partition of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "these are fields of `Stream` and `Settings`")]
pub struct StreamRoute {
    pub name: String,
    pub id: StreamId,
    pub revision: u64,
    pub partitions: u8,
    pub key: Key,
    /// Size of the largest message that the stream can store; 0 during a restore. Release 0.3.0 sets no limit.
    #[serde(skip)]
    pub room: Option<u64>,
}

/// Returns an upper bound for the part of a stream's size that a message takes.
#[must_use]
#[inline]
pub fn stored_size(message: &Message) -> u64 {
    (message.cost() + message.publisher.as_ref().map_or(0, |client| client.as_str().len())) as u64 + MESSAGE_OVERHEAD
}

impl StreamRoute {
    /// Returns the partition of a message. All nodes and all releases must choose the same one.
    #[must_use]
    pub fn partition_of(&self, message: &Message) -> u8 {
        let topic = message.topic.as_str();
        let key = match self.key {
            Key::Client => message.publisher.as_ref().map_or("", ClientId::as_str),
            Key::TopicLevels(levels) => {
                let end = topic.match_indices('/').nth(usize::from(levels).saturating_sub(1));
                end.map_or(topic, |(end, _)| &topic[..end])
            }
        };
        // FNV-1a. Its high bits depend little on the last bytes, so a multiplication mixes them.
        let fnv = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        let hash = key.bytes().fold(0xcbf2_9ce4_8422_2325, fnv).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (((hash >> 32) * u64::from(self.partitions)) >> 32) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{QoS, TopicName};

    fn wanted() -> Wanted {
        Wanted { topics: vec!["dev/#".into()], ..Wanted::default() }
    }

    fn stream(key: Key) -> Stream {
        let settings = Settings { key, ..wanted().apply(Settings::default()).unwrap() };
        let (tenant, name) = (TenantId::default(), "t".to_owned());
        Stream { tenant, name, id: StreamId::new(1), revision: 2, stage: Stage::Open, settings }
    }

    fn partition(key: Key, client: &str, topic: &str) -> u8 {
        let (topic, publisher) = (TopicName::new(topic.to_owned()).unwrap(), ClientId::new(client.to_owned()).ok());
        let (payload, properties) = Default::default();
        let message =
            Message { topic, payload, qos: QoS::AtMostOnce, retain: false, properties, expires_at: None, publisher };
        stream(key).route().partition_of(&message)
    }

    #[test]
    fn the_key_alone_chooses_the_partition_and_similar_keys_spread_evenly() {
        assert_eq!(partition(Key::Client, "a", "x"), partition(Key::Client, "a", "y/z"));
        let by_topic = |client, topic| partition(Key::TopicLevels(2), client, topic);
        assert_eq!([by_topic("a", "dev/7/t"), by_topic("b", "dev/7")], [partition(Key::Client, "dev/7", "x"); 2]);
        let mut counts = [0; 16];
        (0..1600).for_each(|n| counts[usize::from(partition(Key::Client, &format!("meter-{n}"), "x"))] += 1);
        assert!(counts.iter().all(|count| (70..130).contains(count)), "{counts:?}");
    }

    #[test]
    fn a_wildcard_does_not_cover_the_dollar_topics_of_a_stream() {
        let (mut stream, all) = (stream(Key::Client), TopicFilter::new("#").unwrap());
        assert!(!Stream { revision: 1, ..stream.clone() }.exceeds(&all));
        assert!(stream.exceeds(&all), "a changed stream may have had other filters");
        stream.settings.filters.push(TopicFilter::new("$aws/#").unwrap());
        assert_eq!([1, 2].map(|revision| Stream { revision, ..stream.clone() }.exceeds(&all)), [true; 2]);
    }

    #[test]
    fn the_stored_form_and_the_hash_do_not_change_unnoticed() {
        let stored = b"\x07default\x01t\xc0\x80\x80\x80\x80\x80\x80\x80\x80\x01\x02\0\x01\x05dev/#\x10\0\x80\xf5\x24\x80\x94\xeb\xdc\x03";
        assert_eq!(crate::decode::<Stream>(stored), Ok(stream(Key::Client)));
        assert_eq!(["a", "b", "meter-1"].map(|client| partition(Key::Client, client, "x")), [6, 12, 14]);
    }

    #[test]
    fn settings_are_read_with_their_units_or_refused() {
        let typed = Wanted { keep: Some("1d12h".into()), max_size: Some("5000000000".into()), ..wanted() };
        let settings = typed.apply(Settings::default()).unwrap();
        assert_eq!((settings.keep_secs, settings.max_bytes), (129_600, 5_000_000_000));
        for (wrong, why) in [
            (Wanted::default(), "number of topic filters"),
            (Wanted { topics: vec!["$SYS/#".into()], ..wanted() }, "outside $SYS"),
            (Wanted { keep: Some("7".into()), ..wanted() }, "such as 7d"),
            (Wanted { max_size: Some("99999999999TB".into()), ..wanted() }, "too large"),
            (Wanted { max_size: Some("5G".into()), ..wanted() }, "write GB or GiB"),
            (Wanted { max_size: Some("5".into()), ..wanted() }, "at least 1MB"),
            (Wanted { partitions: Some("10".into()), ..wanted() }, "8, 16, 32 or 64"),
            (Wanted { key: Some("topic:0".into()), ..wanted() }, "topic:N"),
        ] {
            let error = wrong.new_stream().unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
