//! Translates the `acl.conf` of EMQX, as `emqx_authz_rule.erl` interprets it, into Hermod's ACL rules.
//!
//! In both brokers, the first matching rule decides. A rule without an equivalent fails the whole translation.

use crate::erlang::{Parser, Term};
use mqtt_auth::Rules;
use serde_json::json;
use std::collections::BTreeSet;

/// Maximum number of alternatives into which the client condition of one rule is expanded.
const ALTERNATIVES_MAX: usize = 1000;

/// Rules in the format of `conf/acl.yml`.
#[derive(Debug)]
pub(super) struct Translation {
    pub(super) yaml: String,
    /// Number of rules in `acl.conf`.
    pub(super) rules: usize,
    /// Whether a rule matches everything, so that EMQX's `authorization.no_match` does not matter.
    pub(super) is_complete: bool,
    /// Whether a topic contains the client ID or the username.
    pub(super) has_placeholders: bool,
    /// Whether a rule depends on the username.
    pub(super) has_users: bool,
    /// Whether a rule depends on the client ID.
    pub(super) has_clients: bool,
}

/// Clients that have one of the usernames and one of the client ids. An empty list matches all.
#[derive(Clone, Default)]
struct Who {
    users: Vec<String>,
    clients: Vec<String>,
}

/// Returns whether a text is meant as an `acl.conf`. No line in a file of Mosquitto begins with an Erlang comment.
pub(super) fn is_one(text: &str) -> bool {
    Rules::are_of_emqx(text) || text.lines().any(|line| line.starts_with("%%"))
}

/// Translates a file.
///
/// # Errors
/// Returns a line for each rule that can't be translated, or for the first syntax error.
pub(super) fn translate(text: &str) -> Result<Translation, Vec<String>> {
    let (mut parser, mut rules) = (Parser::new(text), Vec::new());
    while !parser.is_at_end() {
        let (line, rule) = (parser.line(), parser.term());
        rules.push((line, rule.and_then(|rule| parser.expect('.').map(|()| rule)).map_err(|error| vec![error])?));
    }
    if rules.is_empty() {
        return Err(vec!["the file has no rules".to_owned()]);
    }
    let reserved = reserved_levels(rules.iter().map(|(_, rule)| rule));
    let (mut yaml, mut errors) = ("# Translated from the acl.conf of EMQX.\nrules:\n".to_owned(), Vec::new());
    for (line, rule) in &rules {
        match translate_rule(rule, &reserved) {
            Ok(translated) => yaml += &format!("  # line {line}\n{translated}"),
            Err(why) => errors.push(format!("line {line}: {why}")),
        }
    }
    let is_complete = rules.iter().any(|(_, rule)| match rule.tuple() {
        [_, who] => who.atom() == "all",
        [_, who, action, topics] => {
            let has_all = matches!(topics, Term::List(list) if list.contains(&Term::Text("#".into())));
            [who.atom(), action.atom()] == ["all"; 2] && (has_all || topics.atom() == "all")
        }
        _ => false,
    });
    let has_placeholders = yaml.contains("%c") || yaml.contains("%u");
    let has_users = yaml.contains("%u") || yaml.contains(", users: ");
    let has_clients = yaml.contains("%c") || yaml.contains(", clients: ");
    if errors.is_empty() {
        Ok(Translation { yaml, rules: rules.len(), is_complete, has_placeholders, has_users, has_clients })
    } else {
        Err(errors)
    }
}

/// Returns the first levels with `$` that the rules name, and `$SYS`. No wildcard matches them in Hermod.
fn reserved_levels<'a>(rules: impl Iterator<Item = &'a Term>) -> BTreeSet<String> {
    let mut levels = BTreeSet::from(["$SYS".to_owned()]);
    for rule in rules {
        let Some(Term::List(topics)) = rule.tuple().get(3) else { continue };
        for (topic, _) in topics.iter().filter_map(|it| topic(it).ok()).filter(|(topic, _)| topic.starts_with('$')) {
            levels.extend(topic.split('/').next().map(str::to_owned));
        }
    }
    levels.retain(|level| !["$share", "$oshare"].contains(&level.as_str()));
    levels
}

/// Returns the filters that a filter would include if its leading wildcard matched the `reserved` levels too.
fn below_reserved(filter: &str, reserved: &BTreeSet<String>) -> Vec<(String, bool)> {
    let rest = if filter == "#" { Some("/#") } else { filter.strip_prefix('+') };
    rest.iter().flat_map(|rest| reserved.iter().map(move |level| (format!("{level}{rest}"), false))).collect()
}

/// Returns one or more items of the list `rules`.
fn translate_rule(rule: &Term, reserved: &BTreeSet<String>) -> Result<String, String> {
    let all = Term::Atom("all".into());
    let (permission, who, action, topics) = match rule.tuple() {
        // Whether this form allows topics that begin with `$` depends on the version of EMQX.
        [permission, who] if permission.atom() == "allow" => {
            (permission, who, &all, &Term::List(vec![Term::Text("#".into())]))
        }
        [permission, who] => (permission, who, &all, &all),
        [permission, who, action, topics] => (permission, who, action, topics),
        _ => return Err("a rule must be {PERMISSION, CLIENT, ACTION, TOPICS} or {PERMISSION, all}".to_owned()),
    };
    let permission = Some(permission.atom()).filter(|word| ["allow", "deny"].contains(word));
    let permission = permission.ok_or("a rule must begin with allow or deny")?;
    let (alternatives, actions) = (clients(who)?, actions(action, permission == "allow")?);
    if rule.tuple().len() == 2 && *who != all {
        return Err("a rule for some clients must name an action and topics".to_owned());
    }
    let is_all = *topics == all;
    let mut topics: Vec<(String, bool)> = match topics {
        Term::List(topics) if !topics.is_empty() => topics.iter().map(topic).collect::<Result<_, _>>()?,
        _ if is_all => vec![("#".to_owned(), false)],
        _ => return Err("the topics must be a list with at least one topic".to_owned()),
    };
    // Before EMQX 5.8.2, a wildcard in a rule also matches a first level with `$` (`emqx_topic:match`).
    if is_all || permission == "deny" {
        let wide = topics.iter().filter(|(_, is_exact)| !is_exact);
        topics.extend(wide.flat_map(|(filter, _)| below_reserved(filter, reserved)).collect::<Vec<_>>());
    }
    let mut yaml = String::new();
    for is_exact in [false, true] {
        let topics: Vec<_> = topics.iter().filter(|(_, exact)| *exact == is_exact).map(|(topic, _)| topic).collect();
        for Who { users, clients } in alternatives.iter().filter(|_| !topics.is_empty()) {
            let names = [("users", users), ("clients", clients)].into_iter().filter(|(_, names)| !names.is_empty());
            // JSON is a subset of YAML.
            let names: String = names.map(|(key, names)| format!(", {key}: {}", json!(names))).collect();
            let exact = if is_exact { ", exact: true" } else { "" };
            yaml +=
                &format!("  - {{{permission}: [{}]{names}, topics: {}{exact}}}\n", actions.join(", "), json!(topics));
        }
    }
    let invalid = |error: String| {
        error
            .split_once("rule ")
            .and_then(|(_, rest)| rest.split_once(": "))
            .map_or(error.clone(), |(_, why)| why.to_owned())
    };
    Rules::parse(&format!("rules:\n{yaml}")).map_err(|error| invalid(error.to_string()))?;
    Ok(yaml)
}

/// Returns the alternatives of a client condition.
fn clients(condition: &Term) -> Result<Vec<Who>, String> {
    let (kind, value) = match condition.tuple() {
        _ if condition.atom() == "all" => return Ok(vec![Who::default()]),
        [kind, value, ..] => (kind.atom(), value),
        _ => return Err("the client must be all, or a condition such as {username, \"ann\"}".to_owned()),
    };
    let alternatives = match (kind, value) {
        ("username" | "user", name) => vec![Who { users: names(name)?, ..Who::default() }],
        ("clientid" | "client", name) => vec![Who { clients: names(name)?, ..Who::default() }],
        ("or", Term::List(parts)) if !parts.is_empty() => {
            parts.iter().map(clients).collect::<Result<Vec<_>, _>>()?.concat()
        }
        ("and", Term::List(parts)) => {
            parts.iter().try_fold(vec![Who::default()], |all, part| both(&all, &clients(part)?))?
        }
        ("ipaddr" | "ipaddrs" | "listener" | "zone", _) => {
            return Err(format!(
                "Hermod's rules don't depend on `{kind}`; name these clients by username, or give them a listener with \
                 its own aclFile and delete this rule"
            ));
        }
        ("security_profile", _) => {
            return Err("Hermod has no security profiles; write `all` if this is the profile of your EMQX, or else \
                        delete this rule"
                .to_owned());
        }
        _ => {
            return Err(format!(
                "the condition `{kind}` has no equivalent; name these clients by username or clientid"
            ));
        }
    };
    Ok(alternatives)
}

/// Returns the alternatives for clients that meet two conditions.
fn both(first: &[Who], second: &[Who]) -> Result<Vec<Who>, String> {
    if first.len() * second.len() > ALTERNATIVES_MAX {
        return Err(format!("the conditions have more than {ALTERNATIVES_MAX} combinations"));
    }
    let join = |a: &[String], b: &[String]| match a.is_empty() || b.is_empty() {
        true => Ok([a, b].concat()),
        false => Err("'and' can join one condition on the username with one on the client id".to_owned()),
    };
    let pairs = first.iter().flat_map(|a| second.iter().map(move |b| (a, b)));
    pairs.map(|(a, b)| Ok(Who { users: join(&a.users, &b.users)?, clients: join(&a.clients, &b.clients)? })).collect()
}

/// Returns the patterns for a name or a regular expression.
fn names(name: &Term) -> Result<Vec<String>, String> {
    let names = match (name, name.tuple()) {
        (Term::Atom(name), _) if name == "all" => {
            return Err(
                "the name `all` matches every client in EMQX 4, but not in EMQX 5; write `all` instead of the \
                        whole condition, or \"all\" for this name"
                    .to_owned(),
            );
        }
        (Term::Text(name) | Term::Atom(name), _) => vec![(name.clone(), false)],
        (_, [kind, Term::Text(expression)]) if kind.atom() == "re" => prefixes(expression).ok_or_else(|| {
            format!("the regular expression {expression:?} has no equivalent; use ^name$, ^prefix or ^(one|other)$")
        })?,
        _ => return Err("a name must be a text, or {re, \"expression\"}".to_owned()),
    };
    let pattern = |(name, is_prefix): (String, bool)| match name.contains(['*', '%']) || name.contains("${") {
        true => Err(format!("the name {name:?} contains *, % or ${{, which are placeholders in Hermod")),
        false => Ok(if is_prefix { name + "*" } else { name }),
    };
    names.into_iter().map(pattern).collect()
}

/// Returns the names that a regular expression matches, each with whether it is only their beginning. Returns `None`
/// for other expressions.
fn prefixes(expression: &str) -> Option<Vec<(String, bool)>> {
    let rest = expression.strip_prefix('^')?;
    let (rest, is_prefix) = rest.strip_suffix('$').map_or((rest, true), |rest| (rest, false));
    let (rest, is_prefix) = rest.strip_suffix(".*").map_or((rest, is_prefix), |rest| (rest, true));
    let group = rest.strip_prefix('(').and_then(|rest| rest.strip_suffix(')'));
    let choices = group.map_or_else(|| vec![rest], |group| group.split('|').collect());
    let literal = |choice: &str| {
        let (mut name, mut signs) = (String::new(), choice.chars());
        while let Some(sign) = signs.next() {
            name.push(match sign {
                '\\' => signs.next().filter(char::is_ascii_punctuation)?,
                sign if "^$.|?*+()[]{}".contains(sign) => return None,
                sign => sign,
            });
        }
        Some((name, is_prefix))
    };
    choices.into_iter().map(literal).collect()
}

/// Returns Hermod's actions. A retained message needs the rights `publish` and `retain`, and EMQX has one for both.
fn actions(action: &Term, allows: bool) -> Result<Vec<&'static str>, String> {
    let (name, conditions) = match action.tuple() {
        [name, Term::List(conditions)] => (name.atom(), conditions.as_slice()),
        _ => (action.atom(), &[][..]),
    };
    let mut actions = match name {
        "publish" => vec!["publish", "retain"],
        "subscribe" => vec!["subscribe"],
        "all" | "pubsub" => vec!["publish", "retain", "subscribe"],
        _ => return Err("the action must be publish, subscribe or all".to_owned()),
    };
    let every_qos = Term::List((0..=2).map(Term::Integer).collect());
    for condition in conditions {
        let [key, value] = condition.tuple() else {
            return Err("a condition must be {qos, …} or {retain, …}".into());
        };
        match (key.atom(), value.atom(), allows) {
            ("retain", "all", _) => {}
            ("retain", _, _) if name == "subscribe" => {}
            ("retain", "false", true) => actions.retain(|action| *action != "retain"),
            ("retain", "true", false) => actions.retain(|action| *action != "publish"),
            ("qos", ..) if *value == every_qos => {}
            (key, ..) => {
                return Err(format!(
                    "this condition on `{key}` is possible only in a user's own rules; remove it, or move the rule there"
                ));
            }
        }
    }
    Ok(actions)
}

/// Returns a topic filter with Hermod's placeholders, and whether it matches only a subscription with the same text.
fn topic(topic: &Term) -> Result<(String, bool), String> {
    let (text, is_exact) = match (topic, topic.tuple()) {
        (Term::Text(text), _) => text.strip_prefix("eq ").map_or((text.as_str(), false), |text| (text, true)),
        (_, [kind, Term::Text(text)]) if kind.atom() == "eq" => (text.as_str(), true),
        _ => return Err("a topic must be a text, or {eq, \"text\"}".to_owned()),
    };
    if text.contains('%') {
        let advice = "a placeholder in EMQX 4, but not in EMQX 5; write ${clientid} for %c and ${username} for %u";
        return Err(format!("the topic {text:?} contains %, which begins {advice}"));
    }
    if is_exact && text.contains("${") {
        return Err(format!(
            "EMQX replaces no placeholder in {text:?} after `eq`, but Hermod would; remove this topic"
        ));
    }
    let filter = text.replace("${clientid}", "%c").replace("${username}", "%u");
    if filter.contains("${") {
        return Err(format!("the topic {text:?} has another placeholder than ${{clientid}} and ${{username}}"));
    }
    Ok((filter, is_exact))
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, QoS, SubscriptionFilter, TenantId, TopicName};
    use mqtt_auth::{Principal, Subscribing, UserName};

    const FILE: &str = r##"%% Rules of a plant
{allow, {username, {re, "^dashboard$"}}, subscribe, ["$SYS/#"]}.
{allow, {'or', [{username, <<"ann">>}, {clientid, {re, "^lab\\..*"}}]}, all, ["lab/#"]}.
{deny, {username, "guest"}, all, all}.
{deny, {username, "visitor"}, all, ["#"]}.
{deny, {username, "bob"}, all, ["+/secret"]}.
{deny, all, {publish, [{retain, true}]}, ["live/#"]}.
{allow, {'and', [{user, {re, "^dev-"}}, {clientid, {re, "^(a|b)$"}}]},
        publish, ["own/${username}/${clientid}"]}.
{deny, all, publish, ["own/#", "lab/#"]}.
{allow, all, subscribe, ["$aws/#"]}.
{deny, all, subscribe, ["$SYS/#", {eq, "#"}, "eq +/#"]}.
{allow, all}.
"##;

    #[test]
    fn translated_rules_decide_like_those_of_emqx() {
        let translation = translate(FILE).unwrap();
        assert!(translation.is_complete && translation.has_placeholders && translation.rules == 11, "{translation:?}");
        let rules = Rules::parse(&translation.yaml).unwrap();
        for (user, client, action, topic, is_allowed) in [
            ("dashboard", "c", "subscribe", "$SYS/a", true),
            ("dashboard2", "c", "subscribe", "$SYS/a", false),
            ("ann", "c", "retain", "lab/a", true),
            ("bob", "lab.1", "publish", "lab/a", true),
            ("bob", "labs", "publish", "lab/a", false),
            ("guest", "c", "subscribe", "$aws/a", false),
            ("visitor", "c", "subscribe", "$aws/a", false),
            ("bob", "c", "subscribe", "$aws/secret", false),
            ("bob", "c", "subscribe", "$aws/a", true),
            ("bob", "c", "publish", "live/a", true),
            ("bob", "c", "retain", "live/a", false),
            ("dev-1", "b", "retain", "own/dev-1/b", true),
            ("dev-1", "c", "publish", "own/dev-1/c", false),
            ("bob", "c", "subscribe", "#", false),
            ("bob", "c", "subscribe", "+/#", false),
            ("bob", "c", "subscribe", "a/#", true),
        ] {
            let (client, name) = (ClientId::new(client).unwrap(), Some(UserName::new(user).unwrap()));
            let may = rules.compile(&Principal { tenant: TenantId::default(), client, user: name, accepted: None }, 1);
            let found = match (action, TopicName::new(topic)) {
                ("subscribe", name) => {
                    let filter = SubscriptionFilter::parse(&topic.into()).unwrap();
                    may.may_subscribe(&filter, QoS::AtLeastOnce) != Subscribing::Denied
                        && name.ok().is_none_or(|name| may.may_receive(&name))
                }
                (_, name) => may.may_publish(&name.unwrap(), QoS::AtLeastOnce, action == "retain"),
            };
            assert_eq!(found, is_allowed, "{user} {action} {topic}\n{}", translation.yaml);
        }
    }

    #[test]
    fn each_rule_without_an_equivalent_is_refused_with_its_line() {
        let rules = [
            (r##"{allow, {ipaddr, "127.0.0.1"}, all, ["#"]}."##, "`ipaddr`"),
            (r#"{deny, {username, {re, "dev"}}, all, ["a"]}."#, "regular expression"),
            (r#"{deny, {username, {re, "^a|b$"}}, all, ["a"]}."#, "regular expression"),
            (r#"{deny, {username, {re, "^a\\.*"}}, all, ["a"]}."#, "regular expression"),
            (r#"{allow, {username, "a*"}, all, ["a"]}."#, "placeholders in Hermod"),
            (r#"{allow, {clientid, "${username}"}, all, ["a"]}."#, "placeholders in Hermod"),
            (r#"{allow, {'and', [{user, "a"}, {user, "b"}]}, all, ["a"]}."#, "'and'"),
            (r#"{allow, {client_attr, "a", "b"}, all, ["a"]}."#, "`client_attr`"),
            (r#"{deny, all, {publish, [{qos, 2}]}, ["a"]}."#, "`qos`"),
            (r#"{allow, all, {publish, [{retain, true}]}, ["a"]}."#, "`retain`"),
            (r#"{allow, all, all, ["${cert_common_name}/a"]}."#, "another placeholder"),
            (r#"{allow, all, all, ["eq a/${clientid}"]}."#, "after `eq`"),
            (r#"{allow, all, all, ["a/%c"]}."#, "EMQX 4"),
            (r#"{deny, all, all, ["$share/g/a"]}."#, "without `$share/`"),
            (r#"{deny, {user, all}, all, ["a"]}."#, "every client in EMQX 4"),
            (r#"{deny, {'or', [{client, all}]}, all, ["a"]}."#, "every client in EMQX 4"),
            ("{allow, all, all, []}.", "at least one topic"),
            ("{allow, {security_profile, legacy}}.", "security profiles"),
            (r#"{allow, {user, "a"}}."#, "an action and topics"),
        ];
        let errors = translate(&rules.map(|(rule, _)| rule).join("\n")).unwrap_err();
        assert_eq!(errors.len(), rules.len(), "{errors:#?}");
        for ((error, (_, why)), line) in errors.iter().zip(rules).zip(1..) {
            assert!(error.starts_with(&format!("line {line}: ")) && error.contains(why), "{error}");
        }
        assert!(is_one("# a\n%% b") && translate("%% b").is_err());
        assert_eq!(translate("{allow, all}.\n{deny, all}").unwrap_err(), ["line 2: expected `.`"]);
    }
}
