//! Topics under `$SYS/broker/` with statistics of the broker. They have the same names as in Mosquitto (mosquitto(8),
//! "Broker status").

use crate::Metrics;
use crate::table::{self, Metric};
use base_types::NodeId;
use std::collections::BTreeMap;
use std::iter::Sum;
use std::time::Duration;

/// Periods in minutes over which rates, such as received messages per minute, are averaged.
const MINUTES: [(&str, f64); 3] = [("1min", 1.0), ("5min", 5.0), ("15min", 15.0)];

/// Metrics whose rates are averaged, each with the beginning of its topics below `$SYS/broker/`. The topic of an
/// average ends with the name of its period, for example `load/messages/received/1min`.
static LOADS: [(&str, &Metric); 7] = [
    ("load/messages/received", &table::PACKETS_RECEIVED),
    ("load/messages/sent", &table::PACKETS_SENT),
    ("load/bytes/received", &table::BYTES_RECEIVED),
    ("load/bytes/sent", &table::BYTES_SENT),
    ("load/publish/received", &table::MESSAGES_RECEIVED),
    ("load/publish/sent", &table::MESSAGES_SENT),
    ("load/connections", &table::CONNECTS),
];

/// Topics below `$SYS/broker/` that show a current value or a total, not an averaged rate. Each shows the sum of its
/// metrics.
static FIGURES: [(&str, &[&Metric]); 18] = [
    ("clients/connected", &[&table::CLIENTS]),
    ("clients/expired", &[&table::EXPIRED_SESSIONS]),
    ("messages/received", &[&table::PACKETS_RECEIVED]),
    ("messages/sent", &[&table::PACKETS_SENT]),
    ("messages/stored", &[&table::QUEUED_MESSAGES, &table::RETAINED_MESSAGES]),
    ("publish/messages/received", &[&table::MESSAGES_RECEIVED]),
    ("publish/messages/sent", &[&table::MESSAGES_SENT]),
    ("publish/messages/dropped", &[&table::DROPPED]),
    ("publish/bytes/received", &[&table::PAYLOAD_RECEIVED]),
    ("publish/bytes/sent", &[&table::PAYLOAD_SENT]),
    ("bytes/received", &[&table::BYTES_RECEIVED]),
    ("bytes/sent", &[&table::BYTES_SENT]),
    ("retained messages/count", &[&table::RETAINED_MESSAGES]),
    ("store/messages/count", &[&table::QUEUED_MESSAGES, &table::RETAINED_MESSAGES]),
    ("store/messages/bytes", &[&table::QUEUED_BYTES, &table::RETAINED_BYTES]),
    ("subscriptions/count", &[&table::SUBSCRIPTIONS]),
    ("shared_subscriptions/count", &[&table::SHARED_SUBSCRIPTIONS]),
    ("heap/current", &[&table::PROCESS_RSS]),
];

const DISCONNECTED: &str = "clients/disconnected";

/// Statistics of a node since the start of its process, by topic below `$SYS/broker/`. The statistics of a cluster are
/// the sum over its nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SysFigures(BTreeMap<String, f64>);

impl SysFigures {
    /// Returns the statistics of this node for the `$SYS/broker/` topics.
    #[must_use]
    pub fn of(metrics: &Metrics) -> Self {
        let samples = metrics.samples();
        let figures = FIGURES.iter().map(|(topic, metrics)| (*topic, metrics.iter().map(|m| samples.sum(m)).sum()));
        let loads = LOADS.iter().map(|(topic, metric)| (*topic, samples.sum(metric)));
        let disconnected = (DISCONNECTED, samples.get(&table::SESSIONS, &["disconnected"]));
        Self(figures.chain(loads).chain([disconnected]).map(|(topic, value)| (topic.to_owned(), value)).collect())
    }

    /// Encodes the statistics as JSON, to be sent to other nodes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&self.0).unwrap_or_default()
    }

    /// Decodes the statistics of another node. Returns empty statistics if the bytes can't be read.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Self {
        Self(serde_json::from_slice(bytes).unwrap_or_default())
    }

    fn get(&self, topic: &str) -> f64 {
        self.0.get(topic).copied().unwrap_or(0.0)
    }
}

impl Sum for SysFigures {
    fn sum<I: Iterator<Item = Self>>(nodes: I) -> Self {
        let mut sum = Self::default();
        for (topic, value) in nodes.flat_map(|node| node.0) {
            *sum.0.entry(topic).or_default() += value;
        }
        sum
    }
}

/// Averages and maxima for the `$SYS/broker/` topics, which are updated at each publication of these topics.
#[derive(Debug, Default)]
pub struct SysTopics {
    /// Statistics at the last publication.
    before: BTreeMap<NodeId, SysFigures>,
    maximum: f64,
    loads: [Load; LOADS.len()],
}

#[derive(Clone, Copy, Debug, Default)]
struct Load {
    /// Averages of one metric's rate per minute, one for each period in [`MINUTES`].
    averages: [f64; MINUTES.len()],
}

impl SysTopics {
    /// Returns all topics below `$SYS/broker/` with their payloads, which are to be published as retained messages.
    /// `nodes` has the statistics of all live nodes. `passed` is the time since the last call.
    pub fn round(
        &mut self,
        metrics: &Metrics,
        nodes: BTreeMap<NodeId, SysFigures>,
        passed: Duration,
    ) -> Vec<(String, String)> {
        let figures: SysFigures = nodes.values().cloned().sum();
        let mut topics: Vec<(String, String)> = vec![
            ("version".into(), format!("hermod version {}", metrics.build().version)),
            ("uptime".into(), format!("{} seconds", metrics.uptime().as_secs())),
        ];
        topics.extend(FIGURES.iter().map(|(topic, _)| ((*topic).to_owned(), figures.get(topic).to_string())));
        for (topic, value) in self.clients(&figures) {
            topics.push((topic.into(), value.to_string()));
        }
        for ((name, _), load) in LOADS.iter().zip(&mut self.loads) {
            // The total of a node that has just appeared is no load: it has grown since the node was started.
            let before = |node: &NodeId| Some(self.before.get(node)?.get(name));
            let grown = nodes.iter().filter_map(|(node, now)| Some(growth(before(node)?, now.get(name))));
            load.update(grown.sum(), passed);
            for ((minutes, _), average) in MINUTES.iter().zip(load.averages) {
                topics.push((format!("{name}/{minutes}"), format!("{average:.2}")));
            }
        }
        self.before = nodes;
        topics
    }

    fn clients(&mut self, figures: &SysFigures) -> [(&'static str, f64); 5] {
        let [connected, disconnected] = ["clients/connected", DISCONNECTED].map(|topic| figures.get(topic));
        let total = connected + disconnected;
        self.maximum = self.maximum.max(total);
        [
            ("clients/active", connected),
            (DISCONNECTED, disconnected),
            ("clients/inactive", disconnected),
            ("clients/total", total),
            ("clients/maximum", self.maximum),
        ]
    }
}

/// Returns by how much the total of a node has grown. A node that was restarted begins with 0 again.
fn growth(before: f64, now: f64) -> f64 {
    if now < before { now } else { now - before }
}

impl Load {
    /// Updates the averages of a rate. They decay exponentially, like the load average of Unix. `count` is the number
    /// of events in the time `passed`.
    fn update(&mut self, count: f64, passed: Duration) {
        let minutes = passed.as_secs_f64() / 60.0;
        if minutes <= 0.0 {
            return;
        }
        let rate = count / minutes;
        for ((_, over), average) in MINUTES.iter().zip(&mut self.averages) {
            *average = rate + (-minutes / over).exp() * (*average - rate);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BuildInfo, PacketKind, ProtocolVersion};
    use base_types::QoS;
    use std::collections::HashMap;

    const TEN_SECONDS: Duration = Duration::from_secs(10);

    #[test]
    fn the_usual_topics_carry_what_was_counted() {
        let metrics = Metrics::new(BuildInfo { version: "1.2.3", commit: "" });
        let shard = metrics.shard();
        shard.clients[ProtocolVersion::V5].add(2);
        shard.packets_received[PacketKind::PingReq].add(5);
        shard.messages_sent[QoS::AtMostOnce].add(7);
        metrics.node().dropped.add("expired", 3);
        metrics.on_scrape(|out| {
            out.add(&table::SESSIONS, &["disconnected"], 4.0);
            out.add(&table::RETAINED_MESSAGES, &[], 9.0);
        });
        let mut sys = SysTopics::default();
        let mut round = || {
            sys.round(&metrics, [(NodeId(1), SysFigures::of(&metrics))].into(), TEN_SECONDS)
                .into_iter()
                .collect::<HashMap<_, _>>()
        };
        let first = round();
        for (topic, payload) in [
            ("version", "hermod version 1.2.3"),
            ("clients/connected", "2"),
            ("clients/disconnected", "4"),
            ("clients/total", "6"),
            ("messages/received", "5"),
            ("publish/messages/sent", "7"),
            ("publish/messages/dropped", "3"),
            ("retained messages/count", "9"),
        ] {
            assert_eq!(first.get(topic).map(String::as_str), Some(payload), "{topic}");
        }
        assert!(first["uptime"].ends_with(" seconds"));
        shard.clients[ProtocolVersion::V5].dec();
        let second = round();
        assert_eq!((second["clients/connected"].as_str(), second["clients/maximum"].as_str()), ("1", "6"));
    }

    #[test]
    fn the_figures_of_a_cluster_are_the_sum_over_its_nodes() {
        let node = |received: f64| SysFigures(BTreeMap::from([("messages/received".to_owned(), received)]));
        let told = [node(3.0).encode(), b"not understood".to_vec(), node(4.0).encode()];
        assert_eq!(told.iter().map(|bytes| SysFigures::decode(bytes)).sum::<SysFigures>(), node(7.0));
    }

    #[test]
    fn the_total_of_a_node_that_comes_or_returns_is_no_load() {
        let metrics = Metrics::new(BuildInfo { version: "", commit: "" });
        let mut sys = SysTopics::default();
        // Publishes the topics when the nodes have received these numbers of messages, and returns the load.
        let mut load = |received: &[f64]| {
            let figures = |received: &f64| SysFigures([("load/publish/received".to_owned(), *received)].into());
            let nodes = (1..).map(NodeId).zip(received.iter().map(figures)).collect();
            let topics = sys.round(&metrics, nodes, TEN_SECONDS);
            let load = topics.into_iter().find(|(topic, _)| topic == "load/publish/received/1min");
            load.unwrap().1.parse::<f64>().unwrap()
        };
        for received in [&[0.0][..], &[0.0, 1e9], &[0.0], &[0.0, 2e9], &[0.0, 0.0]] {
            assert_eq!(load(received), 0.0, "{received:?}");
        }
        assert!(load(&[5.0, 10.0]) > 0.0);
    }

    #[test]
    fn a_load_approaches_the_rate_per_minute_and_fades() {
        let mut load = Load::default();
        for _ in 0..60 {
            load.update(100.0, TEN_SECONDS);
        }
        let [one, five, fifteen] = load.averages;
        assert!((one - 600.0).abs() < 1.0 && five < one && fifteen < five, "{load:?}");
        for _ in 0..60 {
            load.update(0.0, TEN_SECONDS);
        }
        assert!(load.averages[0] < 1.0, "{load:?}");
    }
}
