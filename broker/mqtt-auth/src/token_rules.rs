//! Access rules in a token, in the two forms of EMQX.

use crate::RuleText;
use crate::pattern::{Pattern, with_short_placeholders};
use crate::permissions::{Compiled, Entry, FilterEntry, Filters, Kinds};
use crate::rule::{entry, readings};
use base_types::{QoS, TopicFilter};
use serde_json::Value;

/// Rules from a claim of a token. They begin as a map, `{pub: […], sub: […], all: […]}`, which allows these topics and
/// denies all others. Or they are a list of rules, `[{permission, action, topic, qos, retain}]`, after which the rules
/// of the node decide.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TokenRules {
    rules: Vec<Rule>,
    /// Whether the rules of the node decide where no rule of the token does.
    pub(crate) ask_node: bool,
}

const LEVELS: [QoS; 3] = [QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce];

#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    allow: bool,
    publish: bool,
    subscribe: bool,
    /// Messages and subscriptions to which the rule applies.
    levels: Vec<QoS>,
    /// Values of the RETAIN flag to which the rule applies. They do not matter for subscriptions.
    retain: Vec<bool>,
    /// Topic filter with its placeholders as they are written.
    topic: String,
    /// Whether the rule applies to a subscription with exactly this filter only (`eq `).
    is_exact: bool,
}

impl TokenRules {
    /// Parses the rules in a claim.
    ///
    /// # Errors
    /// Fails with a text that says what is wrong.
    pub(crate) fn parse(claim: &Value) -> Result<Self, &'static str> {
        let mut rules = Vec::new();
        match claim {
            Value::Object(map) => {
                if map.keys().any(|key| !["pub", "sub", "all"].contains(&key.as_str())) {
                    return Err("the access rules of this user have another key than pub, sub and all");
                }
                for (key, publish, subscribe) in [("pub", true, false), ("sub", false, true), ("all", true, true)] {
                    for topic in texts(map.get(key))? {
                        rules.push(Rule::new(true, publish, subscribe, topic)?);
                    }
                }
            }
            Value::Array(list) => {
                for rule in list {
                    parse_rule(rule, &mut rules)?;
                }
            }
            _ => return Err("the access rules of this user are neither a map nor a list"),
        }
        Ok(Self { rules, ask_node: claim.is_array() })
    }

    /// Returns the rule with this number, in the list form. Each topic counts as one rule.
    pub(crate) fn describe(&self, number: u32) -> Option<RuleText> {
        let rule = self.rules.get((number as usize).checked_sub(1)?)?;
        let permission = if rule.allow { "allow" } else { "deny" };
        let action = match (rule.publish, rule.subscribe) {
            (true, true) => "all",
            (true, false) => "publish",
            (false, _) => "subscribe",
        };
        let topic = format!("{}{}", if rule.is_exact { "eq " } else { "" }, with_short_placeholders(&rule.topic));
        let mut text = serde_json::json!({ "permission": permission, "action": action, "topic": topic });
        if rule.levels.len() < LEVELS.len() {
            text["qos"] = rule.levels.iter().map(|level| *level as u8).collect();
        }
        if let [retain] = rule.retain[..] {
            text["retain"] = retain.into();
        }
        Some(RuleText { number: Some(number), line: None, text: text.to_string() })
    }

    pub(crate) fn compile(&self, client: &str, user: Option<&str>) -> Compiled {
        let mut compiled = Compiled { subscribe: Some(Vec::new()), ..Compiled::default() };
        let entries = self.rules.iter().zip(1..).flat_map(|(rule, number)| {
            // `#` doesn't match these topics, and the next rules may allow everything.
            let system = (!rule.allow && !rule.is_exact && rule.topic == "#")
                .then(|| Entry::new(false, Pattern::Filter("$SYS/#".into())));
            readings(rule.allow, &rule.topic, client, user, entry_of)
                .chain(system)
                .map(move |entry| (rule, number, entry))
        });
        for (rule, number, Entry { allow, pattern, .. }) in entries {
            let names_fit = || readings(true, &rule.topic, client, user, entry_of).next().is_some();
            let exact = match &pattern {
                // A widened pattern stands for many filters. Without a wildcard, `eq` makes no difference.
                Pattern::Filter(filter) if rule.is_exact && filter.contains(['+', '#']) && names_fit() => {
                    Some(filter.clone())
                }
                _ => None,
            };
            let levels = Kinds::of(&rule.levels, &[false, true]);
            if rule.subscribe {
                let filters = match exact.clone() {
                    Some(filter) => Filters::Exactly(filter),
                    // The messages of a wider subscription could not be checked, because its QoS is not known then.
                    None if !allow && rule.levels.len() < LEVELS.len() => Filters::Overlapping(pattern.clone()),
                    None => Filters::Within(pattern.clone()),
                };
                compiled
                    .subscribe
                    .get_or_insert_default()
                    .push(FilterEntry::new(allow, filters).of_rule(number, levels));
            }
            // A filter with wildcards that is meant exactly is the topic of no message.
            let is_no_topic = exact.is_some();
            if is_no_topic && !allow {
                continue;
            }
            if rule.publish && !is_no_topic {
                let entry =
                    Entry::new(allow, pattern.clone()).of_rule(number).only(Kinds::of(&rule.levels, &rule.retain));
                compiled.publish.push(entry.clone());
                compiled.retain.push(entry);
            }
            // A rule that denies subscriptions with some QoS levels denies no message: the client may subscribe with
            // another level.
            if rule.subscribe && (allow || rule.levels.len() == LEVELS.len()) {
                compiled.receive.push(Entry::new(allow, pattern).of_rule(number).only(levels));
            }
        }
        compiled
    }
}

impl Rule {
    fn new(allow: bool, publish: bool, subscribe: bool, topic: &str) -> Result<Self, &'static str> {
        let (topic, is_exact) = topic.strip_prefix("eq ").map_or((topic, false), |topic| (topic, true));
        let (written, topic) = (topic.to_owned(), with_short_placeholders(topic));
        if topic.contains("${") {
            return Err("an access rule of this user has another placeholder than ${clientid} and ${username}");
        }
        if !allow && (topic.starts_with("$share/") || topic.starts_with("$oshare/")) {
            return Err("an access rule of this user denies a shared subscription; it must deny the topic filter");
        }
        if TopicFilter::new(topic).is_err() {
            return Err("an access rule of this user has an invalid topic filter");
        }
        Ok(Self {
            allow,
            publish,
            subscribe,
            levels: LEVELS.to_vec(),
            retain: vec![false, true],
            topic: written,
            is_exact,
        })
    }
}

/// Like [`entry`], and also replaces the long placeholders, which no text after them turns into an encoded character.
fn entry_of(allow: bool, topic: &str, client: &str, user: Option<&str>) -> Option<Entry> {
    entry(allow, &with_short_placeholders(topic), client, user)
}

fn parse_rule(rule: &Value, rules: &mut Vec<Rule>) -> Result<(), &'static str> {
    const KEYS: [&str; 6] = ["permission", "action", "topic", "topics", "qos", "retain"];
    // Any other key may be a condition, without which the rule would apply to too many clients.
    if rule.as_object().is_none_or(|rule| rule.keys().any(|key| !KEYS.contains(&key.as_str()))) {
        return Err("an access rule of this user may have only the keys permission, action, topic, qos and retain");
    }
    let text = |key: &str| rule.get(key).map(|value| value.as_str().unwrap_or_default());
    let allow = match text("permission") {
        Some("allow") => true,
        Some("deny") => false,
        _ => return Err("an access rule of this user has a `permission` other than allow and deny"),
    };
    let (publish, subscribe) = match text("action") {
        Some("publish" | "pub") => (true, false),
        Some("subscribe" | "sub") => (false, true),
        Some("all") | None => (true, true),
        Some(_) => return Err("an access rule of this user has an `action` other than publish, subscribe and all"),
    };
    let levels = levels(rule.get("qos"))?;
    let retain = match rule.get("retain").map(plain).as_deref() {
        None | Some("null" | "all") => vec![false, true],
        Some("false" | "0") => vec![false],
        Some("true" | "1") => vec![true],
        Some(_) => return Err("an access rule of this user has a `retain` other than true, false and all"),
    };
    let topics = [texts(rule.get("topic"))?, texts(rule.get("topics"))?].concat();
    if topics.is_empty() {
        return Err("an access rule of this user has no `topic`");
    }
    for topic in topics {
        let (levels, retain) = (levels.clone(), retain.clone());
        rules.push(Rule { levels, retain, ..Rule::new(allow, publish, subscribe, topic)? });
    }
    Ok(())
}

/// Returns a value without the quotation marks of a text.
fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Returns the QoS levels of a rule: a number, a list of numbers, or a text such as `0,1`.
fn levels(qos: Option<&Value>) -> Result<Vec<QoS>, &'static str> {
    let texts: Vec<String> = match qos.map(|qos| (qos, plain(qos))) {
        None => return Ok(LEVELS.to_vec()),
        Some((_, text)) if ["all", "null"].contains(&text.as_str()) => return Ok(LEVELS.to_vec()),
        Some((Value::Array(list), _)) => list.iter().map(plain).collect(),
        Some((_, text)) => text.split(',').map(str::to_owned).collect(),
    };
    let level = |text: &str| text.trim().parse::<u8>().ok().and_then(|level| QoS::try_from(level).ok());
    let wrong = "an access rule of this user has a `qos` other than 0, 1, 2 and lists of these";
    let mut levels = texts.iter().map(|text| level(text).ok_or(wrong)).collect::<Result<Vec<_>, _>>()?;
    levels.sort_unstable();
    levels.dedup();
    if levels.is_empty() { Err(wrong) } else { Ok(levels) }
}

/// Returns the texts of a value, which is a text, a list of texts, or missing.
fn texts(value: Option<&Value>) -> Result<Vec<&str>, &'static str> {
    let wrong = "the access rules of this user have a topic that is not text";
    match value {
        None => Ok(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(|one| one.as_str().ok_or(wrong)).collect(),
        Some(one) => one.as_str().map(|one| vec![one]).ok_or(wrong),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Permissions, Subscribing};
    use base_types::{SubscriptionFilter, TopicName};
    use serde_json::json;

    fn of(claim: &Value) -> Permissions {
        let rules = TokenRules::parse(claim).unwrap();
        let own = rules.compile("c1", Some("ann"));
        Permissions::ruled(1, true, if rules.ask_node { own.or_else(Compiled::everything()) } else { own })
    }

    fn publishes(permissions: &Permissions, topic: &str, retain: bool) -> bool {
        permissions.may_publish(&TopicName::new(topic.to_owned()).unwrap(), QoS::AtLeastOnce, retain)
    }

    fn subscribes(permissions: &Permissions, filter: &str) -> bool {
        let filter = SubscriptionFilter::parse(&filter.into()).unwrap();
        permissions.may_subscribe(&filter, QoS::AtLeastOnce) != Subscribing::Denied
    }

    #[test]
    fn a_map_allows_its_topics_and_nothing_else() {
        let rights = of(&json!({"pub": ["out/${clientid}/#"], "sub": ["in/%u"], "all": ["both", "eq one/+"]}));
        for (topic, want) in
            [("out/c1/x", true), ("out/c2/x", false), ("in/ann", false), ("both", true), ("one/a", false)]
        {
            assert_eq!(publishes(&rights, topic, true), want, "{topic}");
        }
        for (filter, want) in
            [("in/ann", true), ("in/bob", false), ("both", true), ("one/+", true), ("one/a", false), ("#", false)]
        {
            assert_eq!(subscribes(&rights, filter), want, "{filter}");
        }
    }

    #[test]
    fn an_exact_deny_rule_applies_to_a_client_id_with_a_slash() {
        let rules = TokenRules::parse(&json!([{"permission": "deny", "topic": "eq cfg/${clientid}"}])).unwrap();
        let rights = Permissions::ruled(1, true, rules.compile("site/d1", None).or_else(Compiled::everything()));
        assert!(!publishes(&rights, "cfg/site/d1", false) && !subscribes(&rights, "cfg/site/d1"));
        assert!(publishes(&rights, "other", false));
    }

    #[test]
    fn a_list_decides_in_its_order_and_then_the_node_does() {
        let rights = of(&json!([
            {"permission": "deny", "action": "subscribe", "topic": "eq #"},
            {"permission": "allow", "action": "publish", "topics": ["a/b"], "retain": false, "qos": [0, "1", 2]},
            {"permission": "deny", "action": "all", "topic": "a/#"},
        ]));
        assert!(
            publishes(&rights, "a/b", false) && !publishes(&rights, "a/b", true) && !publishes(&rights, "a/c", false)
        );
        assert!(publishes(&rights, "x", true) && !publishes(&rights, "$x", false));
        assert!(!subscribes(&rights, "#") && subscribes(&rights, "x/#") && !subscribes(&rights, "a/b"));
        assert!(
            rights.may_receive(&TopicName::new("x").unwrap()) && !rights.may_receive(&TopicName::new("a/x").unwrap())
        );
    }

    #[test]
    fn a_rule_can_be_for_some_qos_levels_and_for_retained_messages() {
        let rights = of(&json!([
            {"permission": "allow", "action": "publish", "topic": "a", "qos": 0, "retain": true},
            {"permission": "deny", "action": "publish", "topic": "a", "qos": "0,1"},
            {"permission": "deny", "action": "subscribe", "topic": "s", "qos": [1, 2]},
            {"permission": "allow", "action": "subscribe", "topic": "s", "qos": null},
            {"permission": "deny", "topic": "#"},
        ]));
        let publish = |level, retain| rights.may_publish(&TopicName::new("a").unwrap(), level, retain);
        assert_eq!(
            LEVELS.map(|level| (publish(level, false), publish(level, true))),
            [(false, true), (false, false), (false, false)]
        );
        let filter = SubscriptionFilter::parse(&"s".into()).unwrap();
        let subscribe = LEVELS.map(|level| rights.may_subscribe(&filter, level) != Subscribing::Denied);
        assert_eq!(subscribe, [true, false, false]);
        assert!(rights.may_receive(&TopicName::new("s").unwrap()), "a message for the subscription with QoS 0");
    }

    #[test]
    fn a_wider_subscription_does_not_avoid_a_denial_for_some_qos_levels() {
        for topic in ["s/secret", "eq s/secret"] {
            let rights = of(&json!([
                {"permission": "deny", "action": "subscribe", "topic": topic, "qos": [1, 2]},
                {"permission": "allow", "topic": "#"},
            ]));
            let filter = SubscriptionFilter::parse(&"s/#".into()).unwrap();
            let subscribe = LEVELS.map(|level| rights.may_subscribe(&filter, level) != Subscribing::Denied);
            assert_eq!(subscribe, [true, false, false], "{topic}");
        }
    }

    #[test]
    fn a_wider_subscription_does_not_avoid_the_qos_condition_of_an_allow_rule() {
        let allow = |qos| json!({"permission": "allow", "action": "subscribe", "topic": "a/#", "qos": qos});
        let deny = |topic| json!({"permission": "deny", "action": "subscribe", "topic": topic});
        assert!(!subscribes(&of(&json!([allow(0), deny("a/#")])), "#"));
        for (rules, wanted) in [
            (json!([allow(0), deny("a/#")]), [true, false, false]),
            (json!([allow(0), deny("a/secret")]), [true, false, false]),
            (json!([allow(0), allow(1), deny("a/#")]), [true, true, false]),
            (json!([allow(0), deny("b/#")]), [true; 3]),
            (json!([deny("a/secret"), allow(0)]), [true; 3]),
            (json!([allow(0), deny("a/b/other")]), [true; 3]),
            (json!([{"permission": "allow", "topic": "a/secret"}, allow(0), deny("a/#")]), [true; 3]),
        ] {
            let (rights, wide) = (of(&rules), SubscriptionFilter::parse(&"+/secret".into()).unwrap());
            assert_eq!(
                LEVELS.map(|level| rights.may_subscribe(&wide, level) != Subscribing::Denied),
                wanted,
                "{rules}"
            );
            assert_eq!(LEVELS.map(|level| !rights.revokes(&wide, level)), wanted, "{rules}");
        }
    }

    #[test]
    fn a_denial_applies_to_a_level_that_only_looks_like_it_has_a_placeholder() {
        let rights = of(&json!([{"permission": "deny", "topic": "%u/%used"}]));
        let topics = ["ann/%used", "ann/annsed", "bob/%used"];
        assert_eq!(topics.map(|topic| publishes(&rights, topic, false)), [false, false, true]);
        assert!(!publishes(&of(&json!([{"permission": "deny", "topic": "dev-%u/%cafe"}])), "dev-ann/%cafe", false));
    }

    #[test]
    fn a_denial_of_all_topics_includes_those_of_the_broker() {
        let allow = json!({"permission": "allow", "topics": ["dev/#", "$SYS/broker/uptime"]});
        let rights = of(&json!([allow, {"permission": "deny", "topic": "#"}]));
        let filters = ["dev/a", "$SYS/broker/uptime", "$SYS/events/#", "other"];
        assert_eq!(filters.map(|filter| subscribes(&rights, filter)), [true, true, false, false]);
    }

    #[test]
    fn a_percent_encoded_character_in_an_allow_rule_is_no_placeholder() {
        let rights = of(&json!({"all": ["%c3%a9cole/%c", "caf%c3%A9"]}));
        let topics = ["%c3%a9cole/c1", "caf%c3%A9", "c13%a9cole/c1", "cafc13%A9"];
        assert_eq!(topics.map(|topic| publishes(&rights, topic, false)), [true, true, false, false]);
    }

    #[test]
    fn a_client_id_with_a_slash_widens_no_rule_with_a_percent_encoded_character() {
        let of = |claim| {
            let rules = TokenRules::parse(&claim).unwrap().compile("a/b", None);
            Permissions::ruled(1, true, rules)
        };
        let denies = of(json!([{"permission": "deny", "topic": "caf%c3%a9"}, {"permission": "allow", "topic": "#"}]));
        assert_eq!(["caf%c3%a9", "other"].map(|topic| publishes(&denies, topic, false)), [false, true]);
        let exact = of(json!({"all": ["eq caf%c3%a9/#"]}));
        assert!(subscribes(&exact, "caf%c3%a9/#") && !publishes(&exact, "caf%c3%a9/x", false));
    }

    #[test]
    fn a_denial_applies_to_a_percent_encoded_topic() {
        let topics = ["caf%c3%a9", "${username}/%c3%a9/%c", "%cafe", "${clientid}1%b0", "${clientid}2/%c4x"];
        let rights = of(&json!([{"permission": "deny", "topics": topics}]));
        assert!(!publishes(&rights, "c11%b0", false) && !publishes(&rights, "c12/%c4x", false));
        for (topic, want) in [("caf%c3%a9", false), ("ann/%c3%a9/c1", false), ("c1afe", false), ("cafe", true)] {
            assert_eq!((publishes(&rights, topic, false), subscribes(&rights, topic)), (want, want), "{topic}");
        }
    }

    #[test]
    fn rules_that_can_not_be_followed_are_refused() {
        for claim in [
            json!("all"),
            json!({"pub": 7}),
            json!({"all": ["#"], "deny": ["a"]}),
            json!([{"permission": "allow", "topic": "a", "clientid_re": "^admin"}]),
            json!([{"permission": "allow", "action": ["subscribe"], "topic": "a"}]),
            json!([{"permission": "deny", "topic": "a/${cert_common_name}"}]),
            json!([{"permission": "deny", "topic": "$share/g/a"}]),
            json!([{"permission": "deny", "topic": "a", "qos": []}]),
            json!({"pub": ["a/#/b"]}),
            json!([{"permission": "maybe", "topic": "a"}]),
            json!([{"permission": "allow", "action": "fly", "topic": "a"}]),
            json!([{"permission": "allow", "action": "all"}]),
            json!([{"permission": "allow", "topic": "a", "qos": 3}]),
            json!([{"permission": "allow", "topic": "a", "qos": [0, "x"]}]),
            json!([{"permission": "allow", "topic": "a", "retain": "maybe"}]),
        ] {
            assert!(TokenRules::parse(&claim).is_err(), "{claim}");
        }
    }
}
