//! Configuration of a bridge: the brokers, and the topics that the bridge passes on.

use crate::broker::Broker;
use crate::overlap::for_each_overlap;
use base_files::yaml::{self, Data, Node};
use base_types::units::Unit;
use base_types::{ClientId, ClientKey, QoS, TenantId, TopicFilter, TopicName};
use serde::Deserialize;
use serde_json::Value;
use serde_path_to_error::Segment;
use std::path::Path;

/// Default size of the queue of a bridge in a cluster.
const QUEUE_BYTES: u64 = 10_000_000_000;

/// File of `hermod bridge`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BridgeFile {
    /// Name of the bridge, which is its client id at both brokers.
    pub(super) name: String,
    pub(super) local: Broker,
    pub(super) remote: Broker,
    pub(super) topics: Topics,
}

/// Bridge between a tenant of this cluster and a remote broker.
#[derive(Clone, Debug)]
pub struct Definition {
    /// Name of the bridge, which is its client id at the remote broker.
    pub name: String,
    /// Persistent session in which the messages wait for the remote broker.
    pub session: ClientKey,
    /// Size of the queue above which it drops its oldest messages.
    pub queue_bytes: u64,
    /// Keys and values from which the definition was read.
    pub source: Value,
    pub(super) remote: Broker,
    pub(super) topics: Topics,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct DefinitionKeys {
    tenant: Option<String>,
    remote: Broker,
    topics: Topics,
    queue_bytes: Option<String>,
}

impl PartialEq for Definition {
    fn eq(&self, other: &Self) -> bool {
        (&self.name, &self.source) == (&other.name, &other.source)
    }
}

impl Eq for Definition {}

impl Definition {
    /// Reads and checks the keys of a bridge.
    ///
    /// # Errors
    /// Fails if the name or a key has a mistake.
    pub fn read(name: &str, source: &Value) -> Result<Self, String> {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "-_.".contains(letter);
        if !(1..=64).contains(&name.len()) || !name.chars().all(is_plain) {
            return Err("the name of a bridge has 1 to 64 letters, digits, `-`, `_` and `.`".to_owned());
        }
        let source = with_texts(source)?;
        let keys: DefinitionKeys = serde_path_to_error::deserialize(&source).map_err(|error| error.to_string())?;
        let DefinitionKeys { tenant, remote, topics, queue_bytes } = keys;
        remote.check().map_err(|why| format!("remote: {why}"))?;
        topics.check()?;
        let tenant = tenant.map(TenantId::new).transpose().map_err(|error| format!("tenant: {error}"))?;
        let client = ClientId::new(format!("{}{name}", ClientId::BRIDGE)).map_err(|error| error.to_string())?;
        let session = ClientKey { tenant: tenant.unwrap_or_default(), client };
        let size = queue_bytes.map_or(Some(QUEUE_BYTES), |text| text.parse().ok());
        let queue_bytes = size
            .filter(|size| *size >= 1_000_000)
            .ok_or("`queueBytes` must be a size of at least 1MB, such as 10GB")?;
        Ok(Self { name: name.to_owned(), session, queue_bytes, source, remote, topics })
    }

    /// Returns the URLs of the remote broker.
    #[must_use]
    pub fn urls(&self) -> &[String] {
        self.remote.urls()
    }

    /// Returns the filters of the local topics that the bridge passes on.
    #[must_use]
    pub fn local_filters(&self) -> Vec<TopicFilter> {
        self.topics.passed_from(true).into_iter().map(|topic| topic.filter).collect()
    }

    /// Returns whether the bridge passes on a local topic. `#` with the prefix `site/` subscribes to `site`, but has no
    /// remote name for it.
    #[must_use]
    pub fn forwards(&self, topic: &TopicName) -> bool {
        self.topics.passed_from(true).iter().any(|passed| passed.target(topic).is_some())
    }

    /// Returns the filters of the remote topics that the bridge passes on.
    #[must_use]
    pub fn remote_filters(&self) -> Vec<TopicFilter> {
        self.topics.passed_from(false).into_iter().map(|topic| topic.filter).collect()
    }

    /// Returns whether incoming messages can have a local topic that the bridge also sends.
    #[must_use]
    pub fn shares_local_topics(&self) -> bool {
        self.topics.share_local_topics()
    }

    /// Returns whether both bridges have the same client id at the same URL, and would take each other's session.
    #[must_use]
    pub fn competes_with(&self, other: &Self) -> bool {
        self.remote.client_id(&self.name) == other.remote.client_id(&other.name)
            && self.urls().iter().any(|url| other.urls().contains(url))
    }

    /// Returns whether this bridge sends all outgoing topics of `other` to the same broker, under the same names.
    #[must_use]
    pub fn forwards_like(&self, other: &Self) -> bool {
        let is_outgoing = |topic: &&Topic| topic.direction != Direction::In;
        let is_kept = |old: &Topic| {
            self.topics.0.iter().filter(is_outgoing).any(|new| {
                new.topic == old.topic && new.local_prefix == old.local_prefix && new.remote_prefix == old.remote_prefix
            })
        };
        self.urls().iter().any(|url| other.urls().contains(url))
            && other.topics.0.iter().filter(is_outgoing).all(is_kept)
    }

    /// Returns whether the node has to read a file, whose content it may send to the remote broker.
    #[must_use]
    pub fn names_files(&self) -> bool {
        self.remote.names_files()
    }

    /// Reads the files with the password and the certificates.
    ///
    /// # Errors
    /// Fails if one of them can't be used.
    pub fn check_files(&self) -> Result<(), String> {
        self.remote.check_files()
    }

    /// Checks that the bridge ignores none of its topics. [`Self::read`] accepts `$oshare/`, because release 0.3.0 did.
    ///
    /// # Errors
    /// Fails if a topic is a shared subscription.
    pub fn check_unshared(&self) -> Result<(), String> {
        self.topics.check_unshared()
    }

    /// Returns a key of the definition for which a node of release 0.3.0 would ignore the whole bridge.
    #[must_use]
    pub fn new_key(&self) -> Option<&'static str> {
        self.remote.new_key()
    }
}

/// Turns numbers and flags into texts, as they are in YAML. Sizes and durations become plain numbers, which nodes of
/// all releases read.
fn with_texts(value: &Value) -> Result<Value, String> {
    let entry = |(key, value): (&String, &Value)| {
        let value = match Unit::of_key(key).zip(value.as_str()) {
            Some((unit, text)) => unit.parse(text).map_err(|error| format!("{key}: {error}"))?.to_string().into(),
            None => with_texts(value)?,
        };
        Ok((key.clone(), value))
    };
    match value {
        Value::Bool(_) | Value::Number(_) => Ok(value.to_string().into()),
        Value::Array(items) => items.iter().map(with_texts).collect(),
        Value::Object(entries) => entries.iter().map(entry).collect(),
        Value::Null | Value::String(_) => Ok(value.clone()),
    }
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Topics(Vec<Topic>);

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Topic {
    topic: String,
    #[serde(default)]
    direction: Direction,
    #[serde(default)]
    qos: MaximumQos,
    #[serde(default)]
    local_prefix: String,
    #[serde(default)]
    remote_prefix: String,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Direction {
    #[default]
    Out,
    In,
    Both,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
enum MaximumQos {
    #[serde(rename = "0")]
    Zero,
    #[default]
    #[serde(rename = "1")]
    One,
}

/// Topics that the bridge passes on in one direction.
#[derive(Clone, Debug)]
pub(super) struct PassedTopic {
    /// Filter for the subscription at the sending broker.
    pub(super) filter: TopicFilter,
    /// Maximum QoS of the subscription.
    pub(super) qos: QoS,
    /// Length of the prefix at the sending broker, which the bridge removes.
    removed: usize,
    /// Prefix at the receiving broker, which the bridge adds.
    added: String,
}

impl PassedTopic {
    /// Returns whether Hermod would end the connection for this subscription, because it has the option No Local.
    fn is_shared(&self) -> bool {
        self.filter.as_str().starts_with("$oshare/")
    }

    /// Returns whether a wildcard stands for the first level of the topics at the receiving broker.
    pub(super) fn begins_with_wildcard(&self) -> bool {
        self.added.is_empty() && self.filter.as_str().get(self.removed..).is_some_and(|it| it.starts_with(['+', '#']))
    }

    /// Returns the topic at the receiving broker, or `None` if the bridge does not pass the message on.
    pub(super) fn target(&self, topic: &TopicName) -> Option<TopicName> {
        let rest = topic.as_str().get(self.removed..).filter(|_| self.filter.matches(topic))?;
        TopicName::new(format!("{}{rest}", self.added)).ok()
    }
}

impl BridgeFile {
    /// Reads the file, and checks it.
    ///
    /// # Errors
    /// Fails if the file can't be read or has a mistake.
    pub fn read(path: &Path) -> Result<Self, String> {
        let parsed = base_files::read(path).map_err(|error| error.to_string()).and_then(|text| Self::parse(&text));
        parsed.map_err(|why| format!("{}: {why}", path.display()))
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let document = yaml::parse(text).map_err(|error| error.to_string())?;
        let file: Self =
            serde_path_to_error::deserialize(json(&document)).map_err(|error| locate(&document, &error))?;
        if file.name.is_empty() {
            return Err("`name` is empty, but it is the client id of the bridge".to_owned());
        }
        file.local.check().map_err(|why| format!("local: {why}"))?;
        file.remote.check().map_err(|why| format!("remote: {why}"))?;
        if file.local.needs_older_version() {
            return Err("the local broker needs MQTT 5.0, so that no message goes in circles".to_owned());
        }
        file.topics.check().and(file.topics.check_unshared()).map(|()| file)
    }
}

impl Topics {
    fn check(&self) -> Result<(), String> {
        if self.0.is_empty() {
            return Err("`topics` is empty, so the bridge would pass nothing on".to_owned());
        }
        self.0.iter().try_for_each(|topic| topic.passed(true).and(topic.passed(false)).map(drop))
    }

    fn check_unshared(&self) -> Result<(), String> {
        let mut topics = [true, false].into_iter().flat_map(|local| self.listed_from(local));
        topics.find(PassedTopic::is_shared).map_or(Ok(()), |topic| Err(shared(topic.filter.as_str())))
    }

    pub(super) fn has_both_directions(&self) -> bool {
        self.0.iter().any(|topic| topic.direction == Direction::Both)
    }

    /// Returns whether incoming messages can have a local topic that the bridge also sends.
    pub(super) fn share_local_topics(&self) -> bool {
        let local: Vec<_> = self.0.iter().map(|it| format!("{}{}", it.local_prefix, it.topic)).collect();
        let (local, mut is_shared) = (local.iter().map(String::as_str).collect::<Vec<_>>(), self.has_both_directions());
        for_each_overlap(&local, |one, other| is_shared |= self.0[one].direction != self.0[other].direction);
        is_shared
    }

    /// Returns the topics that the bridge passes on from the local broker, or from the remote one.
    pub(super) fn passed_from(&self, local: bool) -> Vec<PassedTopic> {
        self.listed_from(local).filter(|topic| !topic.is_shared()).collect()
    }

    fn listed_from(&self, local: bool) -> impl Iterator<Item = PassedTopic> {
        let other = if local { Direction::In } else { Direction::Out };
        let topics = self.0.iter().filter(move |topic| topic.direction != other);
        topics.filter_map(move |topic| topic.passed(local).ok())
    }
}

fn shared(filter: &str) -> String {
    format!("topic {filter:?}: a bridge can't use shared subscriptions")
}

impl Topic {
    /// Returns the topics at both brokers, if messages come from the local one or from the remote one.
    ///
    /// # Errors
    /// Fails if the filter or a prefix is invalid.
    fn passed(&self, from_local: bool) -> Result<PassedTopic, String> {
        let (removed, added) = match from_local {
            true => (&self.local_prefix, &self.remote_prefix),
            false => (&self.remote_prefix, &self.local_prefix),
        };
        let text = format!("{removed}{}", self.topic);
        if text.starts_with("$share/") {
            return Err(shared(&text));
        }
        // The wildcards of the filter stand behind the prefix, so a prefix must be the beginning of a topic.
        TopicName::new(format!("{removed}x")).map_err(|error| format!("prefix {removed:?}: {error}"))?;
        let filter = TopicFilter::new(text.clone()).map_err(|error| format!("topic {text:?}: {error}"))?;
        let qos = match self.qos {
            MaximumQos::Zero => QoS::AtMostOnce,
            MaximumQos::One => QoS::AtLeastOnce,
        };
        Ok(PassedTopic { filter, qos, removed: removed.len(), added: added.clone() })
    }
}

/// Returns the text of a mistake, with its line and its key.
fn locate(document: &Node, error: &serde_path_to_error::Error<serde_json::Error>) -> String {
    let mut node = document;
    for segment in error.path() {
        let inner = match (segment, &node.data) {
            (Segment::Map { key }, _) => node.get(key),
            (Segment::Seq { index }, Data::List(items)) => items.get(*index),
            _ => None,
        };
        node = inner.unwrap_or(node);
    }
    let key = if error.path().iter().next().is_some() { format!("{}: ", error.path()) } else { String::new() };
    match node.data {
        Data::Null if !key.is_empty() => {
            format!("line {}: {key}the value is missing; write a `#` in quotes", node.line)
        }
        _ => format!("line {}: {key}{}", node.line, error.inner()),
    }
}

/// Converts a text in YAML into the keys of a [`Definition`].
///
/// # Errors
/// Fails if the text is no valid YAML.
pub fn yaml_as_json(text: &str) -> Result<Value, String> {
    yaml::parse(text).map(|document| json(&document)).map_err(|error| error.to_string())
}

/// Converts YAML into JSON, in which numbers and flags are texts, too.
fn json(node: &Node) -> Value {
    match &node.data {
        Data::Null => Value::Null,
        Data::Plain(text) | Data::Quoted(text) => text.as_str().into(),
        Data::List(items) => items.iter().map(json).collect(),
        Data::Map(entries) => {
            let entry = |(key, value): &(Node, Node)| (key.text().unwrap_or_default().to_owned(), json(value));
            Value::Object(entries.iter().map(entry).collect())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANUAL: &str = include_str!("../../../docs/bridges.md");

    fn targets(file: &BridgeFile, local: bool, topic: &str) -> Vec<String> {
        let topic = TopicName::new(topic.to_owned()).unwrap();
        file.topics.passed_from(local).iter().filter_map(|it| Some(it.target(&topic)?.as_str().to_owned())).collect()
    }

    #[test]
    fn the_example_of_the_manual_moves_topics_below_a_prefix_and_back() {
        let example =
            MANUAL.split("```yaml\n").find(|it| it.starts_with("name:")).unwrap().split("```").next().unwrap();
        let file = BridgeFile::parse(example).unwrap();
        assert_eq!(targets(&file, true, "sensors/1/temperature"), ["hall-7/sensors/1/temperature"]);
        assert_eq!(targets(&file, false, "hall-7/commands/1"), ["commands/1"]);
        for (local, topic) in [(true, "commands/1"), (false, "hall-7/sensors/1"), (false, "commands/1"), (true, "x")] {
            assert_eq!(targets(&file, local, topic), [""; 0], "{topic}");
        }
    }

    #[test]
    fn the_size_of_a_queue_is_a_number_of_bytes_or_has_a_unit() {
        let read = |size: Value| {
            let keys =
                serde_json::json!({"remote": {"url": "mqtt://b"}, "topics": [{"topic": "#"}], "queueBytes": size});
            Definition::read("b", &keys).map(|bridge| bridge.queue_bytes).ok()
        };
        let sizes = [2_000_000.into(), "5GB".into(), Value::Null, "999kB".into(), "much".into()];
        assert_eq!(sizes.map(read), [Some(2_000_000), Some(5_000_000_000), Some(QUEUE_BYTES), None, None]);
    }

    #[test]
    fn the_stored_definition_has_no_units_which_older_nodes_would_refuse() {
        let remote = serde_json::json!({"url": "mqtt://b", "keepAliveSec": "2m"});
        let keys = serde_json::json!({"remote": remote, "topics": [{"topic": "#"}], "queueBytes": "1.5 GB"});
        let source = Definition::read("b", &keys).unwrap().source;
        assert_eq!((&source["queueBytes"], &source["remote"]["keepAliveSec"]), (&"1500000000".into(), &"120".into()));
    }

    #[test]
    fn a_filter_for_everything_below_a_prefix_does_not_match_the_prefix_itself() {
        let file = "{name: a, local: {url: 'mqtt://a'}, remote: {url: ['mqtt://b', 'mqtt://c:1']}, \
                    topics: [{topic: '#', direction: both, localPrefix: a/, qos: 0}]}";
        let file = BridgeFile::parse(file).unwrap();
        assert_eq!(targets(&file, true, "a"), [""; 0]);
        assert_eq!(targets(&file, true, "a/b"), ["b"]);
        assert_eq!(targets(&file, false, "b"), ["a/b"]);
        assert_eq!(file.remote.urls().len(), 2);
    }

    #[test]
    fn a_mistake_is_named() {
        let good = "{name: a, local: {url: 'mqtt://a'}, remote: {url: 'mqtt://b'}, topics: [{topic: a}]}";
        assert!(BridgeFile::parse(good).is_ok());
        for (from, to, wanted) in [
            ("name: a, ", "", "missing field `name`"),
            ("name: a", "name: ''", "client id"),
            ("remote: {", "remote: {user: ann, ", "unknown field `user`, expected one of `url`"),
            ("mqtt://b", "ws://b", "must be mqtt://HOST:PORT"),
            ("'mqtt://b'", "{a: b}", "`url` must be a URL"),
            ("topic: a", "topic: ", "line 1: topics[0].topic: the value is missing"),
            ("'mqtt://b'", "'mqtt://b', trustCertsFile: ca.pem", "is not encrypted"),
            ("'mqtt://b'", "'mqtts://b', certFile: cert.pem", "need each other"),
            ("'mqtt://b'", "'mqtt://b', alpn: mqtt", "`alpn` needs TLS"),
            ("'mqtt://b'", "'mqtts://b', alpn: ''", "1 to 255 bytes"),
            ("'mqtt://b'", "'mqtt://b', maxMessagesPerSec: 0", "remote.maxMessagesPerSec"),
            ("'mqtt://a'", "'mqtt://a', protocolVersion: 3.1.1", "needs MQTT 5.0"),
            ("topic: a", "topic: a#", "'#' must be the last level"),
            ("topic: a", "topic: a, qos: 2", "expected `0` or `1`"),
            ("topic: a", "topic: a, direction: up", "expected one of `out`, `in`, `both`"),
            ("topic: a", "topic: a, localPrefix: '+/'", "prefix \"+/\""),
            ("topic: a", "topic: $share/a/b", "shared subscriptions"),
            ("topic: a", "topic: b, direction: in, remotePrefix: $oshare/a/", "shared subscriptions"),
        ] {
            let error = BridgeFile::parse(&good.replacen(from, to, 1)).unwrap_err();
            assert!(error.contains(wanted), "{to}: {error}");
        }
    }
}
