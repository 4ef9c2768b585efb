//! Requests the state of the nodes of a cluster over HTTP: their Raft groups, events and health.

use super::{Cluster, STORES, TOKEN};
use crate::{accepts_clients, http, http_get, wait_until};
use serde_json::Value;
use std::time::{Duration, Instant};
use std::{fs, io};

/// State of a range (Raft group), as reported by one node.
#[derive(Clone, Debug, PartialEq)]
pub struct Range {
    /// Name of the store: `dist`, `inbox` or `retain`.
    pub store: String,
    /// Id of the range.
    pub id: String,
    /// Whether the node leads the range.
    pub led: bool,
    /// Index of the last Raft log entry that the node has applied.
    pub applied: u64,
}

/// Number of ranges over which the persistent sessions are spread.
const SPREAD: usize = 8;
/// Time without a new leader after which the balancers count as done.
const AT_REST: Duration = Duration::from_secs(2);
/// Time limit for an answer that a test needs. A busy machine may delay it.
const ANSWER: Duration = Duration::from_secs(300);
/// Time limit for an answer about the health of a node, which is asked again and again. The clients of the laboratory
/// wait in the meantime.
const ASK: Duration = Duration::from_secs(1);

impl Cluster<'_> {
    /// Sends `GET path` to a node and returns the status and body of the answer.
    ///
    /// # Errors
    /// The node does not run or does not answer.
    pub fn get(&self, node: usize, path: &str) -> io::Result<(u16, String)> {
        http_get(self.api(node), path, ANSWER)
    }

    /// Sends a request such as `GET /metrics` to a node, with a token that permits everything.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn ask(&self, node: usize, request: &str, body: &str) -> io::Result<(u16, String)> {
        self.ask_with(node, request, &[], body)
    }

    /// Like [`Self::ask`], with further headers.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn ask_with(
        &self,
        node: usize,
        request: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> io::Result<(u16, String)> {
        let token = format!("Bearer {TOKEN}");
        http(self.api(node), request, &[&[("Authorization", token.as_str())], headers].concat(), body, ANSWER)
    }

    pub(in crate::lab) fn look(&self, node: usize, path: &str) -> io::Result<(u16, String)> {
        http_get(self.api(node), path, ASK)
    }

    /// Returns why `/ready` of a node does not answer with 200, or `None` if it does.
    #[must_use]
    pub fn unready(&self, node: usize) -> Option<String> {
        match self.look(node, "/ready") {
            Ok((200, _)) => None,
            Ok((status, body)) => Some(format!("node {} is not ready, {status}: {}", node + 1, body.trim())),
            Err(error) => Some(format!("node {} does not answer: {error}", node + 1)),
        }
    }

    /// Sends `GET path` to a node and returns the answer as JSON.
    ///
    /// # Errors
    /// The answer is missing, has another status than 200, or is not JSON.
    pub fn json(&self, node: usize, path: &str) -> io::Result<Value> {
        let (status, body) = self.ask(node, &format!("GET {path}"), "")?;
        if status != 200 {
            return Err(io::Error::other(format!("node {} answers {path} with {status}: {body}", node + 1)));
        }
        Ok(serde_json::from_str(&body)?)
    }

    /// Returns all events with the given name that a node has written to its log file, oldest first.
    #[must_use]
    pub fn events(&self, node: usize, name: &str) -> Vec<Value> {
        let log = fs::read(self.log(node)).unwrap_or_default();
        let lines = log.split(|byte| *byte == b'\n').filter(|line| line.first() == Some(&b'{'));
        let events = lines.filter_map(|line| serde_json::from_slice::<Value>(line).ok());
        events.filter(|event| event["event"] == name).collect()
    }

    /// Returns the ranges of a node, from its metrics.
    ///
    /// # Errors
    /// The node does not answer within a second.
    pub fn ranges(&self, node: usize) -> io::Result<Vec<Range>> {
        Ok(parse_ranges(&self.look(node, "/metrics")?.1))
    }

    /// Returns the replicas of each node. All nodes must run, but may be too busy to respond at the first attempt.
    ///
    /// # Errors
    /// A node does not respond within `limit`.
    pub fn replicas(&self, limit: Duration) -> io::Result<Vec<Vec<Range>>> {
        let mut all = Vec::new();
        wait_until("each node lists its replicas", limit, || {
            all.extend((all.len()..self.len()).map_while(|node| self.ranges(node).ok()));
            Ok(all.len() == self.len())
        })?;
        Ok(all)
    }

    /// Waits until each replica has applied all acknowledged writes. An acknowledgment needs only a quorum.
    ///
    /// # Errors
    /// A node does not respond, or a replica still lags, after `limit`.
    pub fn wait_replicated(&self, limit: Duration) -> io::Result<()> {
        let before = self.replicas(limit)?.concat();
        let lags =
            |now: &Range| before.iter().any(|it| it.store == now.store && it.id == now.id && it.applied > now.applied);
        wait_until("no replica lags", limit, || Ok(!self.replicas(limit)?.iter().flatten().any(lags)))
    }

    /// Returns whether a node has a replica of the persistent sessions.
    #[must_use]
    pub fn stores_sessions(&self, node: usize) -> bool {
        self.ranges(node).is_ok_and(|ranges| ranges.iter().any(|range| range.store == "inbox"))
    }

    /// Returns whether the cluster has eight ranges for the persistent sessions, or must have them.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let has_part = |node| self.ranges(node).is_ok_and(|ranges| ranges.iter().any(Range::is_part));
        self.setup.spreads_sessions || (0..self.nodes.len()).filter(|node| self.runs(*node)).any(has_part)
    }

    /// Returns whether the replicas of the persistent sessions are spread evenly over the nodes. With several ranges,
    /// the numbers of replicas differ by one at most.
    #[must_use]
    pub fn shares_sessions(&self) -> bool {
        let is_spread = self.is_spread();
        let has_sessions = |range: &&Range| range.store == "inbox" && range.is_part() == is_spread;
        let count = |node| Some(self.ranges(node).ok()?.iter().filter(has_sessions).count());
        let counts: Option<Vec<usize>> = (0..self.nodes.len()).filter(|node| self.runs(*node)).map(count).collect();
        let Some(counts) = counts else { return false };
        let ranges = if is_spread { SPREAD } else { 1 };
        let (least, most) = (counts.iter().min(), counts.iter().max());
        counts.iter().sum::<usize>() == ranges * self.setup.voters && most <= least.map(|least| least + 1).as_ref()
    }

    /// Waits until each node has its share of the sessions, and no leader has moved for a while.
    ///
    /// # Errors
    /// The balancers don't come to rest within `limit`.
    pub fn wait_settled(&self, limit: Duration) -> io::Result<()> {
        let mut last = (Instant::now(), Vec::new());
        wait_until("the replicas and leaders are in their places", limit, || {
            let led = |node| self.ranges(node).unwrap_or_default().into_iter().map(|range| (range.id, range.led));
            let now: Vec<_> = (0..self.len()).flat_map(led).collect();
            if now != last.1 {
                last = (Instant::now(), now);
            }
            Ok(last.0.elapsed() >= AT_REST && self.shares_sessions())
        })
    }

    /// Returns the running node that leads the Raft group of a store, or one of them if there are several.
    #[must_use]
    pub fn leader(&self, store: &str) -> Option<usize> {
        (0..self.nodes.len()).filter(|node| self.runs(*node)).find(|node| self.leads(*node, store))
    }

    /// Waits until a node leads the Raft group of a store, and returns the node. A busy machine may hold an election at
    /// any time.
    ///
    /// # Errors
    /// No node leads within `limit`.
    pub fn wait_leader(&self, store: &str, limit: Duration) -> io::Result<usize> {
        let mut leader = None;
        wait_until(&format!("a node leads store {store}"), limit, || {
            leader = self.leader(store);
            Ok(leader.is_some())
        })?;
        leader.ok_or_else(|| io::Error::other("no leader"))
    }

    /// Returns whether a node leads the Raft group of a store, or one of them if there are several.
    #[must_use]
    pub fn leads(&self, node: usize, store: &str) -> bool {
        self.ranges(node).is_ok_and(|ranges| ranges.iter().any(|range| range.store == store && range.led))
    }

    /// Returns the reason why the running nodes are not a healthy cluster, or `None` if they are.
    #[must_use]
    pub fn ailment(&self) -> Option<String> {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|node| self.runs(*node)).collect();
        let voters = self.setup.voters.min(running.len());
        let (mut leaders, is_spread) = ([0; STORES.len()], self.is_spread());
        for &node in &running {
            let name = node + 1;
            if let Some(why) = self.unready(node) {
                return Some(why);
            }
            let Ok(ranges) = self.ranges(node) else { return Some(format!("node {name} returns no metrics")) };
            for (store, leaders) in STORES.iter().zip(&mut leaders) {
                let mut of_store = ranges.iter().filter(|range| range.store == *store).peekable();
                let is_remote = self.setup.few_store_sessions || is_spread;
                if of_store.peek().is_none() && !(*store == "inbox" && is_remote) {
                    return Some(format!("node {name} has no replica of store {store}"));
                }
                // The single range stays when its sessions have moved.
                let is_used = |range: &Range| !is_spread || *store != "inbox" || range.is_part();
                *leaders += of_store.filter(|range| range.led && is_used(range)).count();
            }
            match self.look(node, "/cluster") {
                Ok((200, body)) => {
                    if let Some(ailment) = thin(&body, voters) {
                        return Some(format!("node {name} reports {ailment}"));
                    }
                }
                answer => return Some(format!("node {name} does not report its cluster: {answer:?}")),
            }
        }
        for (store, leaders) in STORES.iter().zip(leaders) {
            let ranges = if is_spread && *store == "inbox" { SPREAD } else { 1 };
            if leaders != ranges {
                return Some(format!("store {store} has {leaders} leaders, not {ranges}"));
            }
        }
        running
            .into_iter()
            .find(|node| !accepts_clients(self.mqtt(*node)))
            .map(|node| format!("node {} accepts no MQTT client", node + 1))
    }
}

impl Range {
    /// Returns whether this is one of the eight ranges of the persistent sessions.
    #[must_use]
    pub fn is_part(&self) -> bool {
        !self.id.starts_with("0@")
    }
}

fn parse_ranges(metrics: &str) -> Vec<Range> {
    let mut ranges: Vec<Range> = Vec::new();
    for line in metrics.lines() {
        let Some((name, rest)) = line.strip_prefix("hermod_range_").and_then(|line| line.split_once("{store=\""))
        else {
            continue;
        };
        let Some((store, rest)) = rest.split_once("\",range=\"") else { continue };
        let Some((id, value)) = rest.split_once("\"} ") else { continue };
        let value: f64 = value.parse().unwrap_or_default();
        let at = ranges.iter().position(|range| range.store == store && range.id == id).unwrap_or_else(|| {
            ranges.push(Range { store: store.to_owned(), id: id.to_owned(), led: false, applied: 0 });
            ranges.len() - 1
        });
        match name {
            "leader" => ranges[at].led = value > 0.0,
            "applied_index" => ranges[at].applied = value as u64,
            _ => {}
        }
    }
    ranges
}

/// Finds a defect in the answer to `GET /cluster`: a store without a range (Raft group), or a range with another number
/// of voters, or with voters that are not in sync. Returns `None` if there is none.
fn thin(body: &str, voters: usize) -> Option<String> {
    let Ok(body) = serde_json::from_str::<Value>(body) else { return Some("an answer that is not JSON".into()) };
    let stores = body["stores"].as_array().map(Vec::as_slice).unwrap_or_default();
    for store in STORES {
        let Some(found) = stores.iter().find(|one| one["name"] == store) else {
            return Some(format!("no store {store}"));
        };
        let ranges = found["ranges"].as_array().map(Vec::as_slice).unwrap_or_default();
        if ranges.is_empty() {
            return Some(format!("no range of store {store}"));
        }
        for range in ranges {
            let count = range["voters"].as_array().map_or(0, Vec::len);
            let in_sync = range["inSync"].as_u64().unwrap_or(0) as usize;
            if count != voters || in_sync < voters {
                return Some(format!("{count} voters of store {store}, {in_sync} in sync, instead of {voters}"));
            }
            // Until then, the range also needs a quorum of its earlier voters.
            if range["why"].to_string().contains("a change of membership") {
                return Some(format!("a change of the members of store {store}"));
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metrics_tell_who_leads() {
        let text = "# TYPE hermod_range_leader gauge\nhermod_range_leader{store=\"inbox\",range=\"0\"} 1\n\
                    hermod_range_applied_index{store=\"inbox\",range=\"0\"} 42\n\
                    hermod_range_leader{store=\"dist\",range=\"0\"} 0\n";
        let ranges = parse_ranges(text);
        assert_eq!(ranges.len(), 2);
        let inbox = Range { store: "inbox".into(), id: "0".into(), led: true, applied: 42 };
        assert_eq!(ranges[0], inbox);
        assert!(!ranges[1].led);
    }

    #[test]
    fn a_range_with_too_few_voters_is_seen() {
        let range = r#"{"voters":[{},{},{}],"inSync":3}"#;
        let body = |inbox: &str| {
            format!(
                r#"{{"stores":[{{"name":"dist","ranges":[{range}]}},{{"name":"inbox","ranges":[{inbox}]}},
                   {{"name":"retain","ranges":[{range}]}}]}}"#
            )
        };
        assert_eq!(thin(&body(range), 3), None);
        assert!(thin(&body(range), 2).is_some());
        assert!(thin(&body(""), 3).is_some());
        assert!(thin(&body(r#"{"voters":[{},{},{}],"inSync":2}"#), 3).is_some());
        assert!(thin("", 3).is_some());
    }
}
