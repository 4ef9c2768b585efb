//! Configuration file of a bridge: the two brokers, and the topics that the bridge passes on.

use crate::CliError;
use crate::connection::{ConnectionArgs, ProtocolVersion};
use base_files::yaml::{self, Data, Node};
use base_types::{QoS, TopicFilter, TopicName};
use serde::{Deserialize, Deserializer, de::Error};
use serde_json::Value;
use serde_path_to_error::Segment;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct BridgeFile {
    /// Name of the bridge, which is its client id at both brokers.
    pub(super) name: String,
    pub(super) local: Broker,
    pub(super) remote: Broker,
    topics: Vec<Topic>,
}

/// Broker, and the login of the bridge there.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Broker {
    url: Urls,
    /// Client id, if it is not the name of the bridge.
    client_id: Option<String>,
    username: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    /// Authorities that sign the certificate of the broker. Default: those that the system trusts.
    trust_certs_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    /// Whether a certificate of X.509 version 1 is accepted, and one with the name of the host only in its subject.
    #[serde(default, deserialize_with = "parsed")]
    legacy_certificates: Option<bool>,
    /// MQTT version. Default: 5.0, or 3.1.1 if the broker refuses that.
    protocol_version: Option<ProtocolVersion>,
    /// Whether the bridge first identifies itself as one before MQTT 5.0, as those of Mosquitto do. Default: yes.
    #[serde(default, deserialize_with = "parsed")]
    try_private: Option<bool>,
    /// Whether the session ends with the connection.
    #[serde(default, deserialize_with = "parsed")]
    clean_session: Option<bool>,
    #[serde(default, deserialize_with = "parsed")]
    keep_alive_sec: Option<u16>,
    /// Whether messages to this broker keep their RETAIN flag. Default: yes.
    #[serde(default, deserialize_with = "parsed")]
    retain: Option<bool>,
}

/// Reads a number or a flag from its text.
fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(text: D) -> Result<Option<T>, D::Error> {
    Option::<String>::deserialize(text)?.map(|text| text.to_lowercase().parse().map_err(D::Error::custom)).transpose()
}

/// One URL, or those of several nodes, which the bridge tries in turn.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "`url` must be a URL such as mqtts://broker.example.org:8883, or a list of them")]
enum Urls {
    One(String),
    Many(Vec<String>),
}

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
    pub(crate) fn read(path: &Path) -> Result<Self, CliError> {
        let parsed = base_files::read(path).map_err(|error| error.to_string()).and_then(|text| Self::parse(&text));
        parsed.map_err(|why| CliError::Bridge(format!("{}: {why}", path.display())))
    }

    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let document = yaml::parse(text).map_err(|error| error.to_string())?;
        let file: Self =
            serde_path_to_error::deserialize(json(&document)).map_err(|error| locate(&document, &error))?;
        if file.name.is_empty() {
            return Err("`name` is empty, but it is the client id of the bridge".to_owned());
        }
        if file.topics.is_empty() {
            return Err("`topics` is empty, so the bridge would pass nothing on".to_owned());
        }
        file.local.check().map_err(|why| format!("local: {why}"))?;
        file.remote.check().map_err(|why| format!("remote: {why}"))?;
        if file.local.protocol_version.is_some_and(|version| version != ProtocolVersion::V5) {
            return Err("the local broker needs MQTT 5.0, so that no message goes in circles".to_owned());
        }
        for topic in &file.topics {
            topic.passed(true)?;
            topic.passed(false)?;
        }
        Ok(file)
    }

    pub(super) fn has_both_directions(&self) -> bool {
        self.topics.iter().any(|topic| topic.direction == Direction::Both)
    }

    /// Returns the topics that the bridge passes on from the local broker, or from the remote one.
    pub(super) fn topics_from(&self, local: bool) -> Vec<PassedTopic> {
        let other = if local { Direction::In } else { Direction::Out };
        let topics = self.topics.iter().filter(|topic| topic.direction != other);
        topics.filter_map(|topic| topic.passed(local).ok()).collect()
    }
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
            return Err(format!("topic {text:?}: a bridge can't use shared subscriptions"));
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

impl Broker {
    pub(super) fn urls(&self) -> &[String] {
        match &self.url {
            Urls::One(url) => std::slice::from_ref(url),
            Urls::Many(urls) => urls,
        }
    }

    fn check(&self) -> Result<(), String> {
        let names_certificates = self.trust_certs_file.is_some() || self.cert_file.is_some();
        for url in self.urls() {
            if !Target::parse(url)?.is_tls && names_certificates {
                return Err(format!("url {url:?} is not encrypted, although certificates are named; write mqtts://"));
            }
        }
        if self.urls().is_empty() {
            return Err("`url` is an empty list".to_owned());
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("`certFile` and `keyFile` need each other".to_owned());
        }
        Ok(())
    }

    pub(super) fn takes_retained(&self) -> bool {
        self.retain.unwrap_or(true)
    }

    /// Returns the arguments for the attempts to connect to one of the URLs. Each is tried if the broker does not
    /// understand the one before. Only the last one has MQTT 3.1.1 without the bit of a bridge.
    ///
    /// # Errors
    /// Fails if the URL is invalid.
    pub(super) fn attempts(&self, url: &str, name: &str) -> Result<Vec<ConnectionArgs>, CliError> {
        let Target { host, port, is_tls } = Target::parse(url).map_err(CliError::Bridge)?;
        let client_id = self.client_id.clone().unwrap_or_else(|| name.to_owned());
        let mut args = ConnectionArgs::persistent(host, port, client_id);
        args.username.clone_from(&self.username);
        args.pw.clone_from(&self.password);
        args.password_file.clone_from(&self.password_file);
        args.cafile.clone_from(&self.trust_certs_file);
        args.cert.clone_from(&self.cert_file);
        args.key.clone_from(&self.key_file);
        args.is_tls = is_tls;
        args.legacy_certificates = self.legacy_certificates == Some(true);
        args.disable_clean_session = self.clean_session != Some(true);
        args.keepalive = self.keep_alive_sec.unwrap_or(args.keepalive);
        let older = self.protocol_version.unwrap_or(ProtocolVersion::V4);
        let is_older = older != ProtocolVersion::V5;
        let attempts = [
            (self.protocol_version.is_none() || !is_older).then_some((ProtocolVersion::V5, false)),
            (is_older && self.try_private != Some(false)).then_some((older, true)),
            is_older.then_some((older, false)),
        ];
        let with = |(version, is_bridge)| {
            let mut args = args.clone();
            (args.protocol_version, args.is_bridge) = (version, is_bridge);
            args
        };
        Ok(attempts.into_iter().flatten().map(with).collect())
    }
}

/// Address of a broker.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    host: String,
    port: u16,
    is_tls: bool,
}

impl Target {
    fn parse(url: &str) -> Result<Self, String> {
        let parsed = || {
            let (scheme, rest) = url.split_once("://")?;
            let (is_tls, port) = match scheme {
                "mqtt" => (false, 1883),
                "mqtts" => (true, 8883),
                _ => return None,
            };
            let rest = rest.trim_end_matches('/');
            let (host, port) = match rest.rsplit_once(':') {
                // An IPv6 address stands in brackets.
                Some((host, digits)) if !digits.ends_with(']') => (host, digits.parse().ok().filter(|port| *port > 0)?),
                _ => (rest, port),
            };
            let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
            let is_host = !host.is_empty() && !host.contains(['/', '@']);
            is_host.then_some(Self { host, port, is_tls })
        };
        parsed().ok_or_else(|| {
            format!("url {url:?} must be mqtt://HOST:PORT, or mqtts://HOST:PORT for TLS, without a user name or path")
        })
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

    const MANUAL: &str = include_str!("../../../../docs/bridges.md");

    fn targets(file: &BridgeFile, local: bool, topic: &str) -> Vec<String> {
        let topic = TopicName::new(topic.to_owned()).unwrap();
        file.topics_from(local).iter().filter_map(|it| Some(it.target(&topic)?.as_str().to_owned())).collect()
    }

    #[test]
    fn the_example_of_the_manual_moves_topics_below_a_prefix_and_back() {
        let example = MANUAL.split("```yaml\n").nth(1).unwrap().split("```").next().unwrap();
        let file = BridgeFile::parse(example).unwrap();
        assert_eq!(targets(&file, true, "sensors/1/temperature"), ["hall-7/sensors/1/temperature"]);
        assert_eq!(targets(&file, false, "hall-7/commands/1"), ["commands/1"]);
        for (local, topic) in [(true, "commands/1"), (false, "hall-7/sensors/1"), (false, "commands/1"), (true, "x")] {
            assert_eq!(targets(&file, local, topic), [""; 0], "{topic}");
        }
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
    fn a_url_has_a_default_port_and_its_scheme_decides_about_tls() {
        for (url, host, port, is_tls) in [
            ("mqtt://broker.example.org", "broker.example.org", 1883, false),
            ("mqtts://broker.example.org/", "broker.example.org", 8883, true),
            ("mqtt://[::1]", "::1", 1883, false),
            ("mqtts://[::1]:18", "::1", 18, true),
        ] {
            assert_eq!(Target::parse(url), Ok(Target { host: host.to_owned(), port, is_tls }));
        }
        for url in ["broker.example.org", "http://a", "mqtt://", "mqtt://a:0", "mqtt://a:b", "mqtt://a/b", "mqtt://u@a"]
        {
            assert!(Target::parse(url).is_err(), "{url}");
        }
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
            ("'mqtt://a'", "'mqtt://a', protocolVersion: 3.1.1", "needs MQTT 5.0"),
            ("topic: a", "topic: a#", "'#' must be the last level"),
            ("topic: a", "topic: a, qos: 2", "expected `0` or `1`"),
            ("topic: a", "topic: a, direction: up", "expected one of `out`, `in`, `both`"),
            ("topic: a", "topic: a, localPrefix: '+/'", "prefix \"+/\""),
            ("topic: a", "topic: $share/a/b", "shared subscriptions"),
        ] {
            let error = BridgeFile::parse(&good.replacen(from, to, 1)).unwrap_err();
            assert!(error.contains(wanted), "{to}: {error}");
        }
    }
}
