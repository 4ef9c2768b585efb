//! Parses the file of access rules from YAML, and reports all mistakes at once.

use crate::pattern::with_short_placeholders;
use crate::rule::{Action, Rule, RuleList};
use base_files::yaml::{self, Data, Node};
use base_types::TopicFilter;
use std::fmt;

/// All mistakes that were found in a file of access rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AclError(Vec<String>);

impl fmt::Display for AclError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.join("; "))
    }
}

impl std::error::Error for AclError {}

impl AclError {
    pub(crate) fn new(mistakes: Vec<String>) -> Self {
        Self(mistakes)
    }
}

/// Maximum number of mistakes in the access rules that are listed.
const PROBLEMS_MAX: usize = 100;
const KEYS: &str = "allow or deny, topics, users, clients, anonymous, exact";
const ACTIONS: &str = "publish, subscribe, retain, all (these three), or connect alone";

impl RuleList {
    /// Parses access rules: the key `rules:` with a list. `conf/acl.yml` describes the format.
    ///
    /// # Errors
    /// Returns all mistakes at once, up to 100. An empty list of rules is a mistake too, because it would deny
    /// everything.
    pub(crate) fn parse(text: &str) -> Result<Self, AclError> {
        let document = yaml::parse(text).map_err(|error| AclError(vec![error.to_string()]))?;
        let Data::Map(entries) = &document.data else {
            return Err(AclError(vec!["the file must have one key, `rules`, with a list of access rules".into()]));
        };
        let mut problems: Vec<String> = entries
            .iter()
            .filter(|(key, _)| key.text() != Some("rules"))
            .take(PROBLEMS_MAX)
            .map(|(key, _)| format!("line {}: unknown key {}; only `rules` is valid", key.line, show(key)))
            .collect();
        let mut rules = Vec::new();
        match document.get("rules").map(|rules| &rules.data) {
            Some(Data::List(items)) if !items.is_empty() => {
                for (index, item) in items.iter().enumerate() {
                    let mut reader =
                        Reader { number: index + 1, line: item.line, denies: false, problems: &mut problems };
                    rules.extend(reader.rule(item));
                }
            }
            _ => problems.push("`rules` must be a list with at least one access rule".into()),
        }
        if problems.is_empty() { Ok(Self(rules)) } else { Err(AclError(problems)) }
    }
}

/// Adds a mistake to the list, unless the list is full.
pub(crate) fn add_problem(problems: &mut Vec<String>, problem: impl fmt::Display) {
    match problems.len() {
        0..PROBLEMS_MAX => problems.push(problem.to_string()),
        PROBLEMS_MAX => problems.push("and more".to_owned()),
        _ => {}
    }
}

struct Reader<'a> {
    number: usize,
    /// Line number of the YAML node that is being read, for error messages.
    line: usize,
    /// Whether the names and topics of a deny rule are being read.
    denies: bool,
    problems: &'a mut Vec<String>,
}

impl Reader<'_> {
    fn problem(&mut self, message: impl fmt::Display) {
        add_problem(self.problems, format_args!("line {}: rule {}: {message}", self.line, self.number));
    }

    fn rule(&mut self, rule: &Node) -> Option<Rule> {
        let Data::Map(entries) = &rule.data else {
            self.problem(format!("must be a map with the keys {KEYS}"));
            return None;
        };
        for (key, _) in entries {
            if !["allow", "deny", "topics", "users", "clients", "anonymous", "exact"]
                .contains(&key.text().unwrap_or_default())
            {
                self.line = key.line;
                self.problem(format!("unknown key {}; valid keys are {KEYS}", show(key)));
            }
        }
        self.line = rule.line;
        let (allow, actions) = match (rule.get("allow"), rule.get("deny")) {
            (Some(actions), None) => (true, self.actions(actions)),
            (None, Some(actions)) => (false, self.actions(actions)),
            _ => {
                self.problem("must have either `allow` or `deny`");
                (false, Vec::new())
            }
        };
        self.denies = !allow;
        let (anonymous, is_exact) = (self.flag(rule, "anonymous"), self.flag(rule, "exact") == Some(true));
        let users = self.names(rule, "users");
        if anonymous == Some(true) && !users.is_empty() {
            self.problem(
                "applies to no client: it has `users` and `anonymous: true`, but anonymous clients have no user name",
            );
        }
        let clients = self.names(rule, "clients");
        let topics = self.topics(rule, actions.contains(&Action::Connect));
        if !allow {
            [&users, &clients, &topics].into_iter().flatten().for_each(|text| self.check_denied(text));
            if let Some(topic) = topics.iter().find(|it| it.contains(['+', '#']))
                && is_exact
                && !actions.contains(&Action::Subscribe)
            {
                self.problem(format!(
                    "topic {topic:?} denies nothing, because no message has a topic with a wildcard; remove it, or \
                     deny it without an exact match"
                ));
            }
        }
        Some(Rule { allow, actions, users, clients, anonymous, topics, is_exact, line: rule.line })
    }

    /// Refuses a name or topic that matches nothing, because later rules could then allow what it should deny (P8).
    fn check_denied(&mut self, text: &str) {
        if text.contains("${") {
            self.problem(format!("{text:?} has an unknown placeholder; use `%c` (client id) or `%u` (user name)"));
        }
    }

    fn flag(&mut self, rule: &Node, key: &str) -> Option<bool> {
        let value = rule.get(key)?;
        let flag = value.text().and_then(|text| text.to_ascii_lowercase().parse().ok());
        if flag.is_none() {
            self.problem(format!("{key} = {} must be true or false", show(value)));
        }
        flag
    }

    fn actions(&mut self, value: &Node) -> Vec<Action> {
        let mut actions = Vec::new();
        for text in self.texts("allow or deny", value) {
            match text.to_ascii_lowercase().as_str() {
                "connect" => actions.push(Action::Connect),
                "publish" => actions.push(Action::Publish),
                "subscribe" => actions.push(Action::Subscribe),
                "retain" => actions.push(Action::Retain),
                "all" => actions.extend([Action::Publish, Action::Subscribe, Action::Retain]),
                _ => self.problem(format!("unknown action {text:?}; valid actions are {ACTIONS}")),
            }
        }
        if actions.contains(&Action::Connect) && actions.len() > 1 {
            self.problem("`connect` has no topic and must be the only action of its rule");
        }
        actions
    }

    fn topics(&mut self, rule: &Node, connect: bool) -> Vec<String> {
        let topics = match rule.get("topics") {
            None if connect => return Vec::new(),
            None => {
                self.problem("must have `topics`, a list of topic filters");
                return Vec::new();
            }
            Some(_) if connect => {
                self.problem("a rule with the action `connect` must not have `topics`");
                return Vec::new();
            }
            Some(value) => self.texts("topics", value),
        };
        let topics: Vec<_> = topics.iter().map(|topic| with_short_placeholders(topic)).collect();
        for topic in &topics {
            let plain = topic.replace("%c", "c").replace("%u", "u");
            if plain.contains('%') {
                self.problem(format!("topic {topic:?}: `%` must be followed by `c` (client id) or `u` (user name)"));
            } else if let Err(error) = TopicFilter::new(plain) {
                self.problem(format!("topic {topic:?}: {error}"));
            } else if self.denies && topic.starts_with("eq ") {
                self.problem(format!("topic {topic:?}: write `exact: true` instead of EMQX's prefix `eq`"));
            } else if topic.starts_with("$share/") || topic.starts_with("$oshare/") {
                self.problem(format!(
                    "topic {topic:?}: write only the topic filter, without `$share/` or `$oshare/` \
                    and the share name; the rule then applies to shared subscriptions too"
                ));
            }
        }
        topics
    }

    fn names(&mut self, rule: &Node, key: &str) -> Vec<String> {
        let mut names = rule.get(key).map(|value| self.texts(key, value)).unwrap_or_default();
        if key == "clients" {
            names.iter_mut().for_each(|name| *name = name.replace("${username}", "%u"));
        }
        for name in &names {
            if name.trim_end_matches('*').contains('*') || name.ends_with("**") {
                self.problem(format!("{key} {name:?}: `*` is allowed only as the last character"));
            }
            let placeholders = name.matches('%').count();
            if placeholders > 0 && (key == "users" || placeholders > 1 || !name.contains("%u")) {
                self.problem(format!("{key} {name:?}: `%` is allowed only once, as `%u` (user name) in `clients`"));
            }
        }
        names
    }

    /// Returns the strings of a YAML value, which must be a string or a non-empty list of strings. Each string stays as
    /// it was typed: `12e4` is a name, not a number. A string without quotes is split at its commas. In `topics`, a
    /// string with a comma must be in quotes, because a topic may contain commas.
    fn texts(&mut self, key: &str, value: &Node) -> Vec<String> {
        let items = if let Data::List(items) = &value.data { items.as_slice() } else { std::slice::from_ref(value) };
        let mut texts = Vec::new();
        for item in items {
            let first = texts.len();
            match &item.data {
                Data::Plain(text) if key == "topics" && text.contains(',') => {
                    // Topics may contain commas, so this could be one topic or several.
                    let text = show(item);
                    self.problem(format!(
                        "topics = {text} must be a list, [one, two], or be in quotes if it is a single topic that \
                        contains a comma"
                    ));
                    return Vec::new();
                }
                Data::Plain(text) => texts.extend(text.split(',').map(|part| part.trim().to_owned())),
                Data::Quoted(text) => texts.push(text.clone()),
                Data::Null | Data::List(_) | Data::Map(_) => texts.push(String::new()),
            }
            // Its author may have taken the lines for a list, and later rules could allow what it should deny (P8).
            let spans_lines = |text: &&String| text.contains(['\n', '\r']) || item.is_folded && text.contains(' ');
            if let Some(text) = texts[first..].iter().find(spans_lines).filter(|_| self.denies) {
                self.problem(format!("{key} {text:?} spans several lines; write a list, [one, two], or a single line"));
            }
            // The commas may also belong to one name, such as the subject of a certificate.
            let is_whole = |text: &&str| self.denies && texts.len() > first + 1 && !text.contains(['*', '%']);
            let whole = item.text().filter(is_whole).map(str::to_owned);
            texts.extend(whole);
        }
        if texts.is_empty() || texts.iter().any(String::is_empty) {
            self.problem(format!("{key} = {} must be a text or a list of texts", show(value)));
            return Vec::new();
        }
        texts
    }
}

/// Formats a YAML value on one line, for an error message.
fn show(value: &Node) -> String {
    match &value.data {
        Data::Null => "null".into(),
        Data::Plain(text) => text.escape_debug().to_string(),
        Data::Quoted(text) => format!("{text:?}"),
        Data::List(items) => format!("[{}]", items.iter().map(show).collect::<Vec<_>>().join(", ")),
        Data::Map(_) => "{…}".into(),
    }
}

#[cfg(test)]
mod tests {
    use crate::Rules;

    #[test]
    fn everything_wrong_is_told_at_once() {
        let error = Rules::parse(
            "ruels: []\nrules:\n- allow: fly\n  topics: a\n- deny: publish\n- allow: all\n  deny: all\n  topics: [a#, '%x']\n- allow: [connect, publish]\n  topics: a\n- 7\n- {allow: all, topics: '#', users: 'a*b', clients: '%c', anonymous: maybe, colour: red}\n",
        )
        .unwrap_err()
        .to_string();
        for part in [
            "unknown key ruels",
            "rule 1: unknown action \"fly\"",
            "rule 2: must have `topics`",
            "rule 3: must have either `allow` or `deny`",
            "rule 3: topic \"a#\"",
            "rule 3: topic \"%x\"",
            "rule 4: `connect` has no topic and",
            "rule 5: must be a map with",
            "rule 6: unknown key colour",
            "rule 6: users \"a*b\"",
            "rule 6: clients \"%c\"",
            "line 12: rule 6: anonymous = maybe",
        ] {
            assert!(error.contains(part), "{part}: {error}");
        }
    }

    #[test]
    fn of_very_many_mistakes_the_first_are_told() {
        let error = Rules::parse(&format!("rules:\n{}", "- 7\n".repeat(10_000))).unwrap_err().to_string();
        assert!(
            error.contains("rule 100: ") && !error.contains("rule 101: ") && error.ends_with("; and more"),
            "{error}"
        );
    }

    #[test]
    fn names_stay_as_they_were_typed() {
        let names = ["12e4", "+4915112345", "1.10", "007", "0x1F", "89490200000123456789", "true", "no", "1_000"];
        let list = names.join(", ");
        let text = format!("rules:\n- deny: connect\n  clients: [{list}]\n- deny: connect\n  users: 1.10\n");
        let rules = Rules::parse(&text).unwrap();
        for name in names {
            assert!(!rules.may_connect(name, None), "{name}");
        }
        for other in ["120000", "4915112345", "1.1", "7", "31", "1000"] {
            assert!(rules.may_connect(other, None), "{other}");
        }
        assert!(!rules.may_connect("c", Some("1.10")) && rules.may_connect("c", Some("1.1")));
    }

    #[test]
    fn a_comma_separates_names_unless_they_are_in_quotes() {
        let rules = Rules::parse("rules:\n- deny: connect\n  clients: [dev-1, 'a, b']\n  users: ann, bob\n").unwrap();
        assert!(!rules.may_connect("dev-1", Some("ann")) && !rules.may_connect("a, b", Some("bob")));
        assert!(rules.may_connect("a", Some("ann")));
        let rules = Rules::parse("rules:\n- deny: connect\n  clients: dev-1, dev-2\n").unwrap();
        assert!(!rules.may_connect("dev-1", None) && !rules.may_connect("dev-2", None));
        let error = Rules::parse("rules:\n- deny: all\n  topics: a, b\n").unwrap_err().to_string();
        assert!(error.contains("rule 1: topics = a, b must be a list"), "{error}");
        assert!(Rules::parse("rules:\n- deny: publish, subscribe\n  topics: 'a, b'\n").is_ok());
        assert!(Rules::parse("rules:\n- deny: all\n  clients: a,\n  topics: a\n").is_err());
    }

    #[test]
    fn a_deny_rule_also_covers_the_whole_of_a_name_with_commas() {
        const SUBJECT: &str = "CN=sensor-7,O=Example,C=NL";
        let parse = |rules: &str| Rules::parse(&format!("rules:\n- {rules}")).unwrap();
        assert!(!parse(&format!("deny: connect\n  users:\n  - {SUBJECT}\n")).may_connect("c", Some(SUBJECT)));
        let allows = parse("allow: connect\n  users: ann, bob\n- deny: connect\n");
        assert!(allows.may_connect("c", Some("bob")) && !allows.may_connect("c", Some("ann, bob")));
    }

    #[test]
    fn a_deny_rule_with_the_prefix_of_emqx_is_refused() {
        let error = Rules::parse("rules: [{deny: publish, topics: eq door/open}]").unwrap_err().to_string();
        assert!(error.contains("`exact: true`"), "{error}");
    }

    #[test]
    fn an_exact_deny_rule_that_matches_no_message_is_refused() {
        let parse =
            |action, topic| Rules::parse(&format!("rules: [{{deny: {action}, topics: '{topic}', exact: true}}]"));
        assert!(parse("publish", "cmd/#").unwrap_err().to_string().contains("denies nothing"));
        assert!(parse("retain", "cmd/+").is_err());
        assert!(parse("publish", "cmd/x").is_ok() && parse("all", "cmd/#").is_ok());
    }

    #[test]
    fn the_placeholders_of_a_jwt_work_in_a_file_too() {
        let parse = |client, user| {
            let text = format!("rules: [{{deny: all, topics: 'a/{client}/{user}/#', clients: '{user}:*'}}]");
            format!("{:?}", super::RuleList::parse(&text).unwrap().0)
        };
        assert_eq!(parse("${clientid}", "${username}"), parse("%c", "%u"));
    }

    #[test]
    fn a_deny_rule_with_a_value_of_several_lines_is_refused() {
        let parse = |kind, users| Rules::parse(&format!("rules:\n- {kind}: connect\n  users: {users}\n"));
        for users in
            ["|\n    - ann\n    - bob", ">\n    ann", ">-\n    ann\n    bob", "ann\n    bob", "\n  - ann\n    - bob"]
        {
            assert!(parse("deny", users).unwrap_err().to_string().contains("spans several lines"), "{users:?}");
            // Release 0.3.0 starts with such a rule, and it allows nothing that it was not meant to.
            assert!(parse("allow", users).is_ok(), "{users:?}");
        }
        for (users, name) in [(">-\n    Ann Lee", "Ann Lee"), ("ann,\n    bob", "bob")] {
            assert!(!parse("deny", users).unwrap().may_connect("c", Some(name)), "{users:?}");
        }
    }

    #[test]
    fn a_deny_rule_that_would_match_nothing_is_refused() {
        for keys in ["topics: 'a/${cert_common_name}'", "topics: a\n  users: '${peerhost}'"] {
            let error = Rules::parse(&format!("rules:\n- deny: all\n  {keys}\n")).unwrap_err().to_string();
            assert!(error.contains("unknown placeholder"), "{error}");
            // Release 0.3.0 starts with such a rule, and it allows nothing that it was not meant to.
            assert!(Rules::parse(&format!("rules:\n- allow: all\n  {keys}\n")).is_ok());
        }
    }

    #[test]
    fn a_file_without_rules_is_no_file_of_rules() {
        for text in ["", "rules:", "rules: []", "[]", "- allow: all", "rules: {allow: all}", "a: [", "rules: all"] {
            assert!(Rules::parse(text).is_err(), "{text}");
        }
    }
}
