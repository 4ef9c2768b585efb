//! Finds topic filters that match the same topics, and the copies of a message that a broker sends for each of them.

use base_types::{QoS, TopicName};
use bytes::Bytes;
use mqtt_codec::Publish;
use std::collections::HashMap;

/// Calls `found` with the positions of each pair of filters that share a topic, at least once and in any order.
pub(crate) fn for_each_overlap(filters: &[&str], mut found: impl FnMut(usize, usize)) {
    // Two filters overlap only if the text before the first wildcard of one begins the other's. A bridge can have
    // thousands of filters, so it doesn't compare all pairs.
    let mut by_stem: HashMap<&str, Vec<usize>> = HashMap::new();
    for (at, filter) in filters.iter().enumerate() {
        by_stem.entry(stem(filter)).or_default().push(at);
    }
    for (at, filter) in filters.iter().enumerate() {
        let stem = stem(filter);
        let ends = stem.match_indices('/').map(|(end, _)| end).chain([0, stem.len()]);
        for &other in ends.filter_map(|end| by_stem.get(&stem[..end])).flatten() {
            if other != at && overlaps(filter, filters[other]) {
                found(at, other);
            }
        }
    }
}

/// Returns the levels before the first wildcard.
fn stem(filter: &str) -> &str {
    filter.find(['+', '#']).map_or(filter, |wildcard| &filter[..wildcard.saturating_sub(1)])
}

fn overlaps(one: &str, other: &str) -> bool {
    let (mut one, mut other) = (one.split('/'), other.split('/'));
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(left), Some(right)) if left == right || left == "+" || right == "+" => {}
            _ => return false,
        }
    }
}

/// Recognizes the additional copies of a message by their subscription identifiers (MQTT 5.0 §3.3.4).
#[derive(Default)]
pub(crate) struct Copies {
    /// Topic, payload and QoS of the last message that had an identifier.
    last: Option<(Option<TopicName>, Bytes, QoS)>,
    /// Identifiers of its copies so far.
    identifiers: Vec<u32>,
}

impl Copies {
    /// Returns whether a message repeats the previous one for another subscription. A message that was published twice
    /// comes with the same identifier again. A copy with a higher QoS is needed, because the first one may get lost.
    pub(crate) fn is_copy(&mut self, message: &Publish) -> bool {
        let Publish { topic, payload, qos, subscription_identifiers: identifiers, .. } = message;
        if identifiers.is_empty() {
            return false;
        }
        let is_copy = self.last.as_ref().is_some_and(|last| (&last.0, &last.1) == (topic, payload) && last.2 >= *qos)
            && !identifiers.iter().any(|it| self.identifiers.contains(it));
        if !is_copy {
            *self = Self { last: Some((topic.clone(), payload.clone(), *qos)), identifiers: Vec::new() };
        }
        self.identifiers.extend(identifiers);
        is_copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::TopicFilter;
    use std::collections::BTreeSet;

    /// Returns all texts of up to `depth` of these levels.
    fn texts(levels: &[&str], depth: usize) -> Vec<String> {
        let longer = if depth > 1 { texts(levels, depth - 1) } else { Vec::new() };
        let with = |level: &&str| longer.iter().map(|rest| format!("{level}/{rest}")).collect::<Vec<_>>();
        levels.iter().map(|level| (*level).to_owned()).chain(levels.iter().flat_map(with)).collect()
    }

    #[test]
    fn exactly_the_filters_with_a_common_topic_overlap() {
        let filters: Vec<_> = texts(&["a", "", "+", "#"], 3).into_iter().flat_map(TopicFilter::new).collect();
        let topics: Vec<_> = texts(&["a", "", "x"], 4).into_iter().flat_map(TopicName::new).collect();
        let mut found = BTreeSet::new();
        let all: Vec<_> = filters.iter().map(TopicFilter::as_str).collect();
        for_each_overlap(&all, |one, other| _ = found.insert((one.min(other), one.max(other))));
        for (one, other) in (0..all.len()).flat_map(|other| (0..other).map(move |one| (one, other))) {
            let is_shared = topics.iter().any(|topic| filters[one].matches(topic) && filters[other].matches(topic));
            // Only the empty topic, which is invalid, would match both `+` and `/#`.
            let is_empty_topic =
                [one, other].map(|at| all[at]).contains(&"+") && [all[one], all[other]].contains(&"/#");
            assert_eq!(found.contains(&(one, other)), is_shared || is_empty_topic, "{} {}", all[one], all[other]);
        }
    }
}
