//! Access rules in the order of the file, and their compilation into the permissions of one client.

use crate::RuleText;
use crate::pattern::{Pattern, Widened, substitute};
use crate::permissions::{Compiled, Entry, FilterEntry, Filters, Kinds};
use bytestring::ByteString;
use std::collections::BTreeSet;

/// Action that an access rule allows or denies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Connect,
    Publish,
    Subscribe,
    Retain,
}

/// One access rule as written in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) allow: bool,
    pub(crate) actions: Vec<Action>,
    /// User names to which the rule applies, each with an optional `*` at its end for any suffix. An empty list means
    /// any user.
    pub(crate) users: Vec<String>,
    /// Client ids to which the rule applies, with an optional `*` at the end. Each may contain one `%u` for the user
    /// name.
    pub(crate) clients: Vec<String>,
    /// `true` limits the rule to anonymous clients, `false` to clients with a user name.
    pub(crate) anonymous: Option<bool>,
    /// Topic filters in which `%c` and `%u` are not replaced yet.
    pub(crate) topics: Vec<String>,
    /// Whether the rule applies only to a subscription or topic with exactly the text of one of `topics`.
    pub(crate) is_exact: bool,
    /// Line on which the rule begins.
    pub(crate) line: usize,
}

impl Rule {
    fn is_about(&self, client: &str, user: Option<&str>) -> bool {
        self.anonymous.is_none_or(|anonymous| anonymous == user.is_none())
            && (self.users.is_empty() || user.is_some_and(|user| self.users.iter().any(|text| names(text, user))))
            && (self.clients.is_empty() || self.clients.iter().any(|text| names_client(text, client, user)))
    }
}

fn names(pattern: &str, name: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(start) => name.starts_with(start),
        None => pattern == name,
    }
}

/// Returns whether a client id matches a pattern that may contain `%u`. The parts before and after the user name are
/// compared separately, so that no character of a user name acts as a wildcard.
fn names_client(pattern: &str, client: &str, user: Option<&str>) -> bool {
    let Some((before, after)) = pattern.split_once("%u") else { return names(pattern, client) };
    user.and_then(|user| client.strip_prefix(before)?.strip_prefix(user)).is_some_and(|rest| names(after, rest))
}

/// Ordered list of access rules. The first rule that applies to the client, the action and the topic decides. Without
/// such a rule the action is denied, except connecting, which is allowed because the client has already authenticated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RuleList(pub(crate) Vec<Rule>);

impl RuleList {
    /// Returns whether a rule contains a user name, or the placeholder for one.
    pub(crate) fn names_users(&self) -> bool {
        let has_placeholder = |rule: &Rule| rule.clients.iter().chain(&rule.topics).any(|text| text.contains("%u"));
        self.0.iter().any(|rule| !rule.users.is_empty() || has_placeholder(rule))
    }

    /// Returns whether a rule may deny a part of a subscription that a later rule allows. `later` are the rules that
    /// follow these.
    pub(crate) fn denies_parts(&self, later: &[Rule]) -> bool {
        // Wildcards don't match the first level of a `$` topic, so each such level is a tree of its own.
        fn tree(topic: &str) -> &str {
            topic.split('/').next().filter(|level| level.starts_with('$')).unwrap_or_default()
        }
        let mut denied = BTreeSet::new();
        let mut reading = self.0.iter().chain(later).filter(|rule| rule.actions.contains(&Action::Subscribe));
        reading.any(|rule| {
            let mut topics = rule.topics.iter();
            if rule.allow {
                return topics.any(|topic| denied.contains(tree(topic)));
            }
            // An exact filter with wildcards is no message's topic.
            denied
                .extend(topics.filter(|topic| !rule.is_exact || !topic.contains(['+', '#'])).map(|topic| tree(topic)));
            false
        })
    }

    /// Returns whether the first `connect` rule for a client allows, and the number of that rule.
    pub(crate) fn connecting(&self, client: &str, user: Option<&str>) -> Option<(bool, u32)> {
        let mut rules = self.0.iter().zip(1..);
        let decisive = rules.find(|(rule, _)| rule.actions.contains(&Action::Connect) && rule.is_about(client, user));
        decisive.map(|(rule, number)| (rule.allow, number))
    }

    /// Returns the rule with this number, as one line of YAML.
    pub(crate) fn describe(&self, number: u32) -> Option<RuleText> {
        let rule = self.0.get((number as usize).checked_sub(1)?)?;
        let actions = format!("{:?}", rule.actions).to_lowercase();
        let mut keys = vec![format!("{}: {actions}", if rule.allow { "allow" } else { "deny" })];
        let lists = [("topics", &rule.topics), ("users", &rule.users), ("clients", &rule.clients)];
        keys.extend(lists.iter().filter(|(_, list)| !list.is_empty()).map(|(key, list)| format!("{key}: {list:?}")));
        keys.extend(rule.anonymous.map(|anonymous| format!("anonymous: {anonymous}")));
        keys.extend(rule.is_exact.then(|| "exact: true".to_owned()));
        Some(RuleText { number: Some(number), line: Some(rule.line), text: format!("{{{}}}", keys.join(", ")) })
    }

    pub(crate) fn compile(&self, client: &str, user: Option<&str>) -> Compiled {
        // Without exact rules, the rules for receiving also decide about SUBSCRIBE.
        let subscribe = self.0.iter().any(|rule| rule.is_exact).then(Vec::new);
        let mut compiled = Compiled { subscribe, ..Compiled::default() };
        for (rule, number) in self.0.iter().zip(1..).filter(|(rule, _)| rule.is_about(client, user)) {
            for topic in &rule.topics {
                let Some(entry) = entry(rule.allow, topic, client, user) else { continue };
                let (filters, is_no_topic) = match &entry.pattern {
                    Pattern::Filter(text) if rule.is_exact && substitute(topic, client, user).is_ok() => {
                        (Filters::Exactly(text.clone()), text.contains(['+', '#']))
                    }
                    pattern => (Filters::Within(pattern.clone()), false),
                };
                let (has, entry) = (|action| rule.actions.contains(&action), entry.of_rule(number));
                if let Some(subscribe) = compiled.subscribe.as_mut().filter(|_| has(Action::Subscribe)) {
                    subscribe.push(FilterEntry::new(rule.allow, filters).of_rule(number, Kinds::ALL));
                }
                // An exact filter with wildcards is no message's topic, but an allowed subscription gets its messages.
                let lists = [
                    (&mut compiled.publish, has(Action::Publish) && !is_no_topic),
                    (&mut compiled.retain, has(Action::Retain) && !is_no_topic),
                    (&mut compiled.receive, has(Action::Subscribe) && (rule.allow || !is_no_topic)),
                ];
                lists.into_iter().filter(|(_, applies)| *applies).for_each(|(list, _)| list.push(entry.clone()));
            }
        }
        compiled
    }
}

/// Returns a compiled rule for one topic filter. If a client id or user name can't be inserted into the filter, a rule
/// that allows has no effect, and a rule that denies applies to every topic that the filter may have been meant for.
pub(crate) fn entry(allow: bool, topic: &str, client: &str, user: Option<&str>) -> Option<Entry> {
    let pattern = match substitute(topic, client, user) {
        Ok(text) => Pattern::Filter(ByteString::from(text)),
        Err(_) if allow => return None,
        Err(Widened(pattern)) => pattern,
    };
    Some(Entry::new(allow, pattern))
}

/// Returns the `entry` for each way to read a topic filter. In `caf%c3%a9`, `%c` is part of a percent-encoded
/// character. In `%cafe`, it may begin a percent-encoded byte, and in `disk/%used`, only some brokers see a
/// placeholder. A rule that denies applies to all these readings.
pub(crate) fn readings(
    allow: bool,
    topic: &str,
    client: &str,
    user: Option<&str>,
    entry: fn(bool, &str, &str, Option<&str>) -> Option<Entry>,
) -> impl Iterator<Item = Entry> + use<> {
    let read = |masked: &str| {
        let mut entry = entry(allow, masked, client, user)?;
        if let Pattern::Filter(filter) = &mut entry.pattern
            && filter.contains('\0')
        {
            *filter = filter.replace('\0', "%").into();
        }
        Some(entry)
    };
    let mut masked = vec![mask(topic, is_character)];
    if !allow {
        masked.push(mask(topic, |rest| rest.first().is_some_and(u8::is_ascii_hexdigit)));
        masked.push(mask_inner_placeholders(topic));
        masked.dedup();
    }
    masked.iter().filter_map(|masked| read(masked)).collect::<Vec<_>>().into_iter()
}

/// Masks each `%c` and `%u` that is not a whole level, like [`mask`].
pub(crate) fn mask_inner_placeholders(topic: &str) -> String {
    let masked = |level: &str| match level {
        "%c" | "%u" => level.to_owned(),
        _ => level.replace("%c", "\0c").replace("%u", "\0u"),
    };
    topic.split('/').map(masked).collect::<Vec<_>>().join("/")
}

/// Returns whether the text after `%c` completes a percent-encoded character of UTF-8.
fn is_character(rest: &[u8]) -> bool {
    matches!(rest, [digit, b'%', b'8' | b'9' | b'a' | b'b' | b'A' | b'B', last, ..]
        if digit.is_ascii_hexdigit() && last.is_ascii_hexdigit())
}

/// Replaces the `%` of each `%c` that `is_encoded` selects by the text after it. A null character stands in for it,
/// because no topic filter or inserted name contains one.
fn mask(topic: &str, is_encoded: fn(&[u8]) -> bool) -> String {
    let mut masked = topic.to_owned();
    for (at, _) in topic.match_indices("%c").filter(|(at, _)| is_encoded(&topic.as_bytes()[at + 2..])) {
        masked.replace_range(at..=at, "\0");
    }
    masked
}
