//! The `acl_file` of Mosquitto, with the topics of each user on separate lines.

use super::{has_wildcard, named_entry};
use crate::acl::add_problem;
use crate::pattern::Pattern;
use crate::permissions::{Compiled, Entry, FilterEntry, Filters};
use crate::rule::readings;
use crate::{AclError, RuleText};
use base_types::TopicFilter;
use std::collections::HashMap;
use std::sync::Arc;

/// Rules from an `acl_file` of Mosquitto. A client may subscribe to every filter, and gets the messages that it may
/// read. Rules of the user come before patterns, and in both groups, `deny` comes first.
#[derive(Clone, Debug, Default)]
pub(crate) struct AclFile(Arc<Lines>);

#[derive(Debug, Default)]
struct Lines {
    /// Lines before the first `user`, which apply to clients without a user name.
    anonymous: Vec<Line>,
    users: HashMap<String, Vec<Line>>,
    /// Lines that begin with `pattern`, which apply to all clients.
    patterns: Vec<Line>,
}

#[derive(Debug)]
struct Line {
    number: u32,
    access: Access,
    topic: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Access {
    Read,
    Write,
    Both,
    Deny,
}

impl AclFile {
    /// Returns whether a text is an `acl_file` of Mosquitto, and not a list of rules in YAML.
    pub(crate) fn is_one(text: &str) -> bool {
        let first_words = || text.lines().filter_map(|line| line.split(' ').find(|word| !word.is_empty()));
        !first_words().any(|word| word.starts_with("rules:"))
            && first_words().any(|word| ["topic", "pattern", "user"].contains(&word.trim_end()))
    }

    /// Returns whether a line contains a user name, or the placeholder for one.
    pub(crate) fn names_users(&self) -> bool {
        !self.0.users.is_empty() || self.0.patterns.iter().any(|line| line.topic.contains("%u"))
    }

    /// Parses an `acl_file`.
    ///
    /// # Errors
    /// Returns all lines with a mistake.
    pub(crate) fn parse(text: &str) -> Result<Self, AclError> {
        let (mut lines, mut problems) = (Lines::default(), Vec::new());
        let mut user: Option<String> = None;
        for (line, number) in text.lines().zip(1..) {
            if line.starts_with('#') || line.trim().is_empty() {
                continue;
            }
            let (word, rest) = split_word(line.trim_end());
            let parsed = match word {
                "user" if !rest.is_empty() => {
                    user = Some(rest.to_owned());
                    continue;
                }
                "user" => Err("the user name is missing".to_owned()),
                "topic" | "pattern" => parse_topic(number, rest),
                _ => Err(format!("{word:?} is not valid: a line must begin with user, topic or pattern")),
            };
            match parsed {
                Err(problem) => add_problem(&mut problems, format_args!("line {number}: {problem}")),
                Ok(line) if word == "pattern" => lines.patterns.push(line),
                Ok(line) => match &user {
                    Some(user) => lines.users.entry(user.clone()).or_default().push(line),
                    None => lines.anonymous.push(line),
                },
            }
        }
        for list in lines.users.values_mut().chain([&mut lines.anonymous, &mut lines.patterns]) {
            list.sort_by_key(|line| line.access != Access::Deny);
        }
        if problems.is_empty() { Ok(Self(Arc::new(lines))) } else { Err(AclError::new(problems)) }
    }

    /// Returns the line with this number.
    pub(crate) fn describe(&self, number: u32) -> Option<RuleText> {
        let topics = self.0.users.values().flatten().chain(&self.0.anonymous).map(|line| ("topic", line));
        let mut lines = topics.chain(self.0.patterns.iter().map(|line| ("pattern", line)));
        let (word, line) = lines.find(|(_, line)| line.number == number)?;
        let access = match line.access {
            Access::Read => "read",
            Access::Write => "write",
            Access::Both => "readwrite",
            Access::Deny => "deny",
        };
        Some(RuleText { number: None, line: Some(number as usize), text: format!("{word} {access} {}", line.topic) })
    }

    pub(crate) fn compile(&self, client: &str, user: Option<&str>) -> Compiled {
        let own = match user {
            Some(user) => self.0.users.get(user).map_or(&[][..], Vec::as_slice),
            None => &self.0.anonymous,
        };
        // No pattern allows anything to a client whose names could act as wildcards.
        let is_safe = !has_wildcard(client) && !user.is_some_and(has_wildcard);
        let entries = |wanted: Access| -> Vec<Entry> {
            let applies = |line: &&Line| [wanted, Access::Both, Access::Deny].contains(&line.access);
            let own = own.iter().filter(applies);
            let own = own.map(|line| {
                Entry::new(line.access != Access::Deny, Pattern::Filter(line.topic.as_str().into()))
                    .of_rule(line.number)
            });
            let patterns = self.0.patterns.iter().filter(applies).filter(|line| is_safe || line.access == Access::Deny);
            own.chain(patterns.flat_map(|line| {
                let allow = line.access != Access::Deny;
                let mut entries: Vec<_> = readings(allow, &line.topic, client, user, named_entry).collect();
                // Mosquitto 2.0 inserts the client id even into a percent-encoded character.
                let inserted = (!allow).then(|| named_entry(false, &line.topic, client, user)).flatten();
                entries.extend(inserted.filter(|entry| !entries.contains(entry)));
                entries.into_iter().map(|entry| entry.of_rule(line.number))
            }))
            .collect()
        };
        Compiled {
            publish: entries(Access::Write),
            retain: vec![Entry::allow_all()],
            receive: entries(Access::Read),
            subscribe: Some(vec![FilterEntry::new(true, Filters::All)]),
            ..Compiled::default()
        }
    }
}

/// Splits a line after its first word. Words are separated by spaces.
fn split_word(line: &str) -> (&str, &str) {
    let (word, rest) = line.trim_start_matches(' ').split_once(' ').unwrap_or((line.trim_start_matches(' '), ""));
    (word, rest.trim())
}

/// Parses what follows `topic` or `pattern`: a topic filter, with or without the kind of access before it.
fn parse_topic(number: u32, text: &str) -> Result<Line, String> {
    let (word, rest) = split_word(text);
    let (access, topic) = match (word, rest) {
        ("", _) => return Err("the topic is missing".to_owned()),
        (topic, "") if topic.strip_prefix("deny").is_some_and(|rest| rest.starts_with(char::is_whitespace)) => {
            return Err(format!("{topic:?} would be allowed as a topic: put a plain space after deny"));
        }
        (topic, "") => (Access::Both, topic),
        ("read", topic) => (Access::Read, topic),
        ("write", topic) => (Access::Write, topic),
        ("readwrite", topic) => (Access::Both, topic),
        ("deny", topic) => (Access::Deny, topic),
        _ => return Err(format!("{word:?} is not valid: the access must be read, write, readwrite or deny")),
    };
    TopicFilter::new(topic.to_owned()).map_err(|error| format!("topic {topic:?}: {error}"))?;
    Ok(Line { number, access, topic: topic.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Permissions, Subscribing};
    use base_types::{QoS, SubscriptionFilter, TopicName};

    fn of(file: &str, client: &str, user: Option<&str>) -> Permissions {
        assert!(AclFile::is_one(file), "{file}");
        Permissions::ruled(1, true, AclFile::parse(file).unwrap().compile(client, user))
    }

    /// Returns the rights for a topic: `r` to receive, `w` to publish.
    fn rights(permissions: &Permissions, topic: &str) -> String {
        let topic = TopicName::new(topic.to_owned()).unwrap();
        let (read, write) = (permissions.may_receive(&topic), permissions.may_publish(&topic, QoS::AtLeastOnce, true));
        format!("{}{}", if read { "r" } else { "" }, if write { "w" } else { "" })
    }

    #[test]
    fn users_have_their_topics_and_everybody_has_the_patterns() {
        let file = "topic read news\n\
            pattern write dev/%u/out\n\
            \n\
            user ann b\n\
            topic shop/#\n\
            topic read hall/+\n\
            # a remark\n\
            topic deny shop/till\n\
            user +\n\
            topic read %u/x\n\
            pattern readwrite %c/twin\n\
            user ann b\n\
            topic write late\n\
            topic deny write late\n";
        let ann = of(file, "c1", Some("ann b"));
        for (topic, want) in [
            ("shop/door", "rw"),
            ("shop/till", ""),
            ("hall/a", "r"),
            ("news", ""),
            ("late", "w"),
            ("write late", ""),
            ("dev/ann b/out", "w"),
            ("dev/bob/out", ""),
            ("c1/twin", "rw"),
            ("c2/twin", ""),
        ] {
            assert_eq!(rights(&ann, topic), want, "{topic}");
        }
        let plus = of(file, "c1", Some("+"));
        assert_eq!((rights(&plus, "%u/x"), rights(&plus, "c1/twin")), ("r".into(), "".into()));
        let nobody = of(file, "c1", None);
        assert_eq!((rights(&nobody, "news"), rights(&nobody, "c1/twin")), ("r".into(), "rw".into()));
        assert_eq!(rights(&nobody, "dev//out"), "");
    }

    #[test]
    fn a_client_may_subscribe_to_more_than_it_gets() {
        let ann = of("user ann\ntopic read a/#\ntopic deny a/b\n", "c", Some("ann"));
        let subscribe =
            |filter: &str| ann.may_subscribe(&SubscriptionFilter::parse(&filter.into()).unwrap(), QoS::AtLeastOnce);
        assert_eq!(subscribe("#"), Subscribing::Allowed { check_each: true });
        assert_eq!(subscribe("other"), Subscribing::Allowed { check_each: true });
        assert_eq!(subscribe("a/c/#"), Subscribing::Allowed { check_each: false });
    }

    #[test]
    fn topics_with_a_dollar_need_a_rule_that_names_them() {
        let hub = of("user hub\ntopic #\ntopic $hub/#\ntopic $SYS/#\ntopic $share/#\n", "c", Some("hub"));
        for (topic, want) in [("$hub/a", "rw"), ("$SYS/a", "r"), ("$share/a/b", "r"), ("$other/a", ""), ("a", "rw")] {
            assert_eq!(rights(&hub, topic), want, "{topic}");
        }
    }

    #[test]
    fn names_never_act_as_wildcards_or_levels() {
        let file = "pattern dev/%u/#\npattern deny dev/%u/key\npattern read open/#\n";
        for (user, topic, want) in [
            ("ann", "dev/ann/x", "rw"),
            ("ann", "dev/ann/key", ""),
            ("+", "dev/ann/x", ""),
            ("+", "open/x", ""),
            ("a/b", "dev/a/b/x", ""),
            ("a/b", "open/x", "r"),
        ] {
            assert_eq!(rights(&of(file, "c", Some(user)), topic), want, "{user} {topic}");
        }
        let deny = "pattern deny dev/%c/key\npattern read dev/#\n";
        assert_eq!(rights(&of(deny, "a/b", None), "dev/a/b/key"), "", "a name with a slash is denied what it was");
    }

    #[test]
    fn a_denied_pattern_covers_what_it_does_in_both_versions() {
        let ann = of("pattern deny disk/%used\npattern read disk/#\n", "c", Some("ann"));
        assert_eq!(["disk/%used", "disk/annsed", "disk/free"].map(|topic| rights(&ann, topic)), ["", "", "r"]);
        let id = of("pattern deny %c3%a9\npattern read #\n", "id", None);
        assert_eq!(["%c3%a9", "id3%a9", "other"].map(|topic| rights(&id, topic)), ["", "", "r"]);
    }

    #[test]
    fn every_wrong_line_is_named() {
        let file = "user\ntopic\ntopic read a/# # all\ntopic see a\ntopics a\nuser ann\ntopic read a-#\n";
        let error = AclFile::parse(file).unwrap_err().to_string();
        for line in [
            "line 1: the user",
            "line 2: the topic",
            "line 3: topic",
            "line 4: \"see\"",
            "line 5: \"topics\"",
            "line 7: ",
        ] {
            assert!(error.contains(line), "{line}: {error}");
        }
        for yaml in ["rules:\n- allow: all\n  topics: user x\n", "", "rules: [{allow: all, topics: a}]", "users: a"] {
            assert!(!AclFile::is_one(yaml), "{yaml}");
        }
    }

    #[test]
    fn deny_before_other_whitespace_than_a_space_is_refused() {
        for line in ["topic deny\tdoor", "pattern deny\u{a0}door/%c", "topic deny\tfront door"] {
            assert!(AclFile::parse(&format!("topic #\n{line}\n")).is_err(), "{line}");
        }
        assert_eq!(rights(&of("topic denying\ttabs", "c", None), "denying\ttabs"), "rw");
    }
}
