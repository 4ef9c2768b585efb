//! Tests of the rules of the cluster, and of explanations.

use super::*;
use crate::Source;
use crate::permissions::{Entry, FilterEntry, Filters};
use crate::token_rules::TokenRules;

/// Provider with the same answer for every user.
struct Fixed(Standing);

#[async_trait]
impl Provider for Fixed {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        Answer::NotMine(None)
    }

    fn standing(&self, _: &Principal) -> Standing {
        self.0.clone()
    }
}

fn open(standing: Standing, cluster: Option<&str>, file: Option<&str>) -> Access {
    let access = Files::new(&[], file).open().with_providers([Arc::new(Fixed(standing)) as Arc<dyn Provider>]);
    access.set_cluster_rules(cluster.map(|text| ClusterRules::parse(text).unwrap()).unwrap_or_default());
    access
}

fn own(rules: &serde_json::Value) -> Standing {
    Standing::Listed(Rights::Rules(Arc::new(TokenRules::parse(rules).unwrap().into())))
}

fn publishing(access: &Access, client: &str, name: &str) -> (bool, Source, Option<u32>, Option<usize>) {
    let found = access.explain(principal(Some("ann"), client), &Attempt::Publish(topic(name), Q1, false));
    (found.is_allowed, found.source, found.rule.number, found.rule.line)
}

const CLUSTER: &str =
    "rules:\n- {deny: connect, clients: bad}\n- {deny: all, topics: a/x}\n- {allow: all, topics: a/#}";

#[test]
fn own_rules_come_first_then_those_of_the_cluster_then_the_file() {
    let list = own(&json!([{ "permission": "deny", "topic": "a/own" }]));
    let access = open(list, Some(CLUSTER), Some("user ann\ntopic a/x\ntopic b"));
    assert_eq!(publishing(&access, "c", "a/own"), (false, Source::User, Some(1), None));
    assert_eq!(publishing(&access, "c", "a/x"), (false, Source::Cluster, Some(2), Some(3)));
    assert_eq!(publishing(&access, "c", "a/y"), (true, Source::Cluster, Some(3), Some(4)));
    assert_eq!(publishing(&access, "c", "b"), (true, Source::File, None, Some(3)));
    assert_eq!(publishing(&access, "c", "c"), (false, Source::Default, None, None));

    let access = open(own(&json!({ "pub": ["a/x"] })), Some(CLUSTER), None);
    assert_eq!(["a/x", "a/y"].map(|name| publishing(&access, "c", name).0), [true, false]);
    assert_eq!(publishing(&access, "bad", "a/x"), (false, Source::Cluster, Some(1), Some(2)));
}

#[test]
fn a_mosquitto_file_can_be_the_rules_of_the_cluster() {
    let file = "rules: [{allow: [publish, subscribe], topics: b}]";
    let access = open(Standing::Listed(Rights::Node), Some("user ann\ntopic a/#"), Some(file));
    let may = access.permissions(&principal(Some("ann"), "c"));
    let publishes = [("a/x", true), ("b", false), ("b", true), ("c", false)];
    assert_eq!(publishes.map(|(name, retain)| may.may_publish(&topic(name), Q1, retain)), [true, true, false, false]);
    assert_eq!(may.may_subscribe(&filter("#"), Q1), Subscribing::Allowed { check_each: true });
    assert_eq!(["a/x", "b", "c"].map(|name| may.may_receive(&topic(name))), [true, true, false]);
    assert!(
        access.accepts_wide_filters() && access.filters_queues(),
        "queues take only the messages that their clients may receive"
    );
}

#[test]
fn a_denying_pattern_of_the_cluster_applies_to_client_ids_with_wildcards() {
    let (cluster, file) = ("pattern deny secret/#\npattern deny keys/%c", "rules: [{allow: all, topics: '#'}]");
    let access = open(Standing::Listed(Rights::Node), Some(cluster), Some(file));
    for client in ["dev+1", "dev#1"] {
        let may = access.permissions(&principal(Some("ann"), client));
        for (name, is_allowed) in [("secret/x", false), ("keys/x", false), ("open", true)] {
            let rights = [may.may_publish(&topic(name), Q1, false), may.may_receive(&topic(name))];
            assert_eq!(rights, [is_allowed; 2], "{client} {name}");
        }
    }
}

#[test]
fn a_mosquitto_file_allows_retaining_only_on_its_own_topics() {
    let cluster = "rules: [{allow: publish, topics: [a, b]}]";
    let access = open(Standing::Listed(Rights::Node), Some(cluster), Some("user ann\ntopic b"));
    let may = access.permissions(&principal(Some("ann"), "c"));
    assert_eq!(["a", "b"].map(|name| may.may_publish(&topic(name), Q1, true)), [false, true]);
}

#[test]
fn a_mosquitto_file_of_the_cluster_does_not_lift_the_next_rules_for_subscribing() {
    let cluster = "user ann\ntopic a/#";
    let granted = |may: Permissions| {
        ["a/x", "#", "b", "c"].map(|text| may.may_subscribe(&filter(text), Q1) != Subscribing::Denied)
    };
    for (denial, expected) in [
        ("{deny: subscribe, topics: '#', exact: true}", [true, false, true, true]),
        ("{deny: subscribe, topics: b}", [true, true, false, true]),
    ] {
        let file = format!("rules: [{denial}, {{allow: all, topics: '#'}}]");
        let access = open(Standing::Listed(Rights::Node), Some(cluster), Some(&file));
        assert_eq!(granted(access.permissions(&principal(Some("ann"), "c"))), expected, "{denial}");
    }
    // Dynamic Security with `subscribe: false` and `publishClientReceive: true`.
    let subscribe = Some(vec![FilterEntry::new(false, Filters::All)]);
    let next = crate::permissions::Compiled { subscribe, receive: vec![Entry::allow_all()], ..Default::default() };
    let both = Rules::parse(cluster).unwrap().entries("c", Some("ann")).or_else(next);
    assert_eq!(granted(Permissions::ruled(1, true, both)), [true, false, false, false]);
}

#[test]
fn an_exact_rule_applies_to_one_filter_and_not_to_those_within_it() {
    let rules = "rules: [{deny: all, topics: '#', exact: true}, {allow: all, topics: a/+, exact: true}, \
                 {allow: all, topics: b/#}]";
    let may = open(Standing::Listed(Rights::Node), Some(rules), None).permissions(&principal(Some("ann"), "c"));
    let subscribes = ["#", "a/+", "a/x", "b/+"].map(|text| may.may_subscribe(&filter(text), Q1) != Subscribing::Denied);
    assert_eq!(subscribes, [false, true, false, true]);
    let rights = ["a/x", "b/x"].map(|name| (may.may_receive(&topic(name)), may.may_publish(&topic(name), Q1, false)));
    assert_eq!(rights, [(true, false), (true, true)]);
}

#[test]
fn queues_are_filtered_if_a_rule_can_deny_a_part_of_an_allowed_subscription() {
    for (rules, filters) in [
        ("{deny: subscribe, topics: 'a/staff/#'}, {allow: all, topics: 'a/#'}", true),
        ("{deny: subscribe, topics: $aws/secret}, {allow: all, topics: '$aws/#'}", true),
        ("{deny: subscribe, topics: a/secret, exact: true}, {allow: all, topics: 'a/#'}", true),
        ("{deny: subscribe, topics: '$SYS/#'}, {allow: all, topics: '$aws/#'}", false),
        ("{allow: all, topics: 'a/#'}, {deny: all, topics: '#'}", false),
        ("{deny: publish, topics: 'a/staff/#'}, {allow: all, topics: 'a/#'}", false),
        (
            "{deny: all, topics: '$SYS/#'}, {deny: subscribe, topics: '#', exact: true}, {allow: all, topics: '#'}",
            false,
        ),
    ] {
        let (first, rest) = rules.split_once("}, ").unwrap();
        let [rules, first, rest] = [rules, &format!("{first}}}"), rest].map(|rules| format!("rules: [{rules}]"));
        for (cluster, file) in [(Some(&*rules), None), (None, Some(&*rules)), (Some(&*first), Some(&*rest))] {
            let access = open(Standing::Listed(Rights::Node), cluster, file);
            assert_eq!((access.filters_queues(), access.accepts_wide_filters()), (filters, false), "{rules}");
        }
    }
}

#[test]
fn a_subscription_is_revoked_only_if_the_rules_for_receiving_would_not_stop_it() {
    let exact = "rules: [{deny: subscribe, topics: 'a/#', exact: true}, {allow: all, topics: '#'}]";
    let halves = "rules: [{allow: all, topics: [a/x, a/y]}]";
    for (standing, cluster, expected) in [
        (Standing::Listed(Rights::Node), Some(exact), [true, true]),
        (own(&json!([{ "permission": "deny", "topic": "a/x", "qos": 1 }])), None, [false, true]),
        (own(&json!([{ "permission": "deny", "topic": "a/#" }])), None, [false, false]),
        (own(&json!({ "sub": ["a/x"] })), None, [false, false]),
        (Standing::Listed(Rights::Node), Some("rules: [{allow: all, topics: a/x}]"), [false, false]),
        (own(&json!([{ "permission": "deny", "topic": "a/y" }])), Some(halves), [false, false]),
        (Standing::Unknown, None, [false, false]),
    ] {
        let may = open(standing, cluster, None).permissions(&principal(Some("ann"), "c"));
        assert_eq!([QoS::AtMostOnce, Q1].map(|qos| may.revokes(&filter("a/#"), qos)), expected, "{may:?}");
    }
}

#[test]
fn rules_of_the_cluster_deny_by_default_at_every_listener_and_so_do_unreadable_ones() {
    let mut files = Files::new(&[], None);
    files.config.listeners.push(ListenerAccess { name: "other".into(), ..ListenerAccess::default() });
    let access = files.open();
    for (rules, may) in [
        (ClusterRules::parse(CLUSTER).unwrap(), [true, true, false]),
        (ClusterRules::Unreadable, [false; 3]),
        (ClusterRules::Absent, [true; 3]),
    ] {
        let before = access.generation();
        access.set_cluster_rules(rules);
        assert!(access.generation() > before);
        let stored = access.of_stored(&principal(None, "c"));
        assert_eq!(stored.len(), 2);
        for it in stored {
            assert_eq!([it.may_connect(), it.may_receive(&topic("a/y")), it.may_receive(&topic("b"))], may);
        }
    }
}

#[test]
fn only_a_refused_connection_is_certain_for_the_user_of_a_jwt() {
    let (access, attempt) = (open(Standing::NoList, Some(CLUSTER), None), Attempt::Publish(topic("a/y"), Q1, false));
    let found = ["c", "bad"].map(|client| access.explain(principal(Some("ann"), client), &attempt));
    assert_eq!(found.map(|it| (it.is_allowed, it.is_certain)), [(true, false), (false, true)]);
    assert!(!publishing(&open(Standing::Unknown, None, None), "c", "a").0);
}

#[test]
fn an_account_behind_a_service_makes_nothing_certain() {
    let mut access = open(Standing::Listed(Rights::Node), Some(CLUSTER), None);
    access.providers.insert(0, (HttpService::NAME.to_owned(), Arc::new(Fixed(Standing::NoList))));
    assert!(!access.explain(principal(Some("ann"), "c"), &Attempt::Publish(topic("a/y"), Q1, false)).is_certain);
}

#[test]
fn a_certificate_provider_makes_nothing_certain_for_the_user_of_a_jwt() {
    let mut access = open(Standing::NoList, Some(CLUSTER), None);
    let certificates = Arc::new(Fixed(Standing::Listed(Rights::Node)));
    access.providers.push((Certificate::NAME.to_owned(), certificates));
    assert!(!access.explain(principal(Some("ann"), "c"), &Attempt::Publish(topic("a/y"), Q1, false)).is_certain);
}

#[test]
fn the_origin_of_an_entry_costs_no_memory() {
    assert_eq!(size_of::<Entry>(), size_of::<(crate::pattern::Pattern, bool)>());
    assert_eq!(size_of::<FilterEntry>(), size_of::<(Filters, bool)>());
}

struct Random(u64);

impl Random {
    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        items[(self.0 >> 33) as usize % items.len()]
    }

    fn yaml(&mut self) -> String {
        let mut text = "rules:\n".to_owned();
        for _ in 0..4 {
            let verb = self.pick(&["allow", "allow", "deny"]);
            text += &match self.pick(&["publish", "subscribe", "retain", "all", "all", "connect"]) {
                "connect" => format!("- {{{verb}: connect, clients: b}}\n"),
                action => format!("- {{{verb}: {action}, topics: '{}'}}\n", self.pick(&PATTERNS)),
            };
        }
        text
    }
}

const PATTERNS: [&str; 7] = ["#", "a/#", "a/+", "a/b", "+/%c", "$SYS/#", "$x/#"];
const TOPICS: [&str; 6] = ["a", "a/a", "a/b", "b/b", "$SYS/a", "$x/a"];

#[test]
fn explanations_agree_with_permissions() {
    let (mut random, mut seen) = (Random(2026), BTreeSet::new());
    for _ in 0..300 {
        let (cluster, yaml) = (random.yaml(), random.yaml());
        let cluster = random.pick(&[None, Some(&*cluster), Some(&*cluster)]);
        let file = random.pick(&[None, Some(&*yaml), Some("user ann\ntopic a/#\ntopic deny a/b")]);
        let (verb, pattern) = (random.pick(&["allow", "deny"]), random.pick(&PATTERNS));
        let claims = [json!({ "all": pattern }), json!([{ "permission": verb, "topic": pattern, "qos": 1 }])];
        let claim = random.pick(&[None, Some(&claims[0]), Some(&claims[1])]);
        let access = open(claim.map_or(Standing::Listed(Rights::Node), own), cluster, file);
        for _ in 0..20 {
            let (client, qos) = (principal(Some("ann"), random.pick(&["a", "b"])), random.pick(&[QoS::AtMostOnce, Q1]));
            let (permissions, name, retain) =
                (access.permissions(&client), random.pick(&TOPICS), random.pick(&[false, true]));
            let wide = random.pick(&["#", "a/+", "$share/g/a/#"]);
            let subscribes = |text| permissions.may_subscribe(&filter(text), qos) != Subscribing::Denied;
            for (attempt, may) in [
                (Attempt::Publish(topic(name), qos, retain), permissions.may_publish(&topic(name), qos, retain)),
                (Attempt::Subscribe(filter(name), qos), subscribes(name) && permissions.may_receive(&topic(name))),
                (Attempt::Subscribe(filter(wide), qos), subscribes(wide)),
            ] {
                let found = access.explain(client.clone(), &attempt);
                let context = || format!("{attempt:?} {found:?} {claim:?} {cluster:?} {file:?}");
                assert_eq!(found.is_allowed, may && permissions.may_connect(), "{}", context());
                if found.rule.number.is_some() || found.rule.line.is_some() {
                    assert_eq!(found.rule.text.contains("deny"), !found.is_allowed, "{}", context());
                }
                seen.insert((found.source as u8, found.is_allowed));
            }
        }
    }
    assert_eq!(seen.len(), 8, "each source has allowed and denied");
}

struct Permissive;

#[async_trait]
impl crate::Ask for Permissive {
    async fn ask(
        &self,
        _: &TenantId,
        _: Option<&UserName>,
        _: &crate::Action,
    ) -> Result<crate::Verdict, ProviderError> {
        Ok(crate::Verdict { allow: true, valid_for: None })
    }
}

#[test]
fn an_authorization_service_replaces_the_file_but_not_the_rules_of_the_cluster() {
    let service = Standing::Listed(Rights::Ask(Arc::new(crate::Answers::new(Permissive))));
    let access = open(service, Some(CLUSTER), Some("rules: [{deny: all, topics: b}]"));
    let may = access.permissions(&principal(Some("ann"), "c"));
    for (name, is_allowed) in [("a/x", false), ("a/y", true), ("b", true), ("$hub/x", true)] {
        assert_eq!(may.may_publish(&topic(name), Q1, true), is_allowed, "{name}");
        assert_eq!(may.may_receive(&topic(name)), is_allowed, "{name}");
    }
    assert_eq!(may.may_subscribe(&filter("#"), Q1), Subscribing::Allowed { check_each: true });
}
