//! Tests of listeners with users and rules of their own.

use super::cluster_users_test::will_to;
use super::*;

const READS: &str = "rules: [{allow: subscribe, topics: 'public/#'}]";
const WRITES: &str = "rules: [{allow: all, topics: 'plant/#'}]";

/// Opens the access to a node with the user ann. Its listener `lan` has another ann and other rules, and `guests` lets
/// everybody in with the rules of the node.
fn open(files: &Files, lan: &Files) -> Access {
    let mut config = files.config.clone();
    config.listeners = vec![
        ListenerAccess {
            name: "lan".into(),
            providers: Some(lan.config.providers.clone()),
            acl_file: lan.config.acl_file.clone(),
            anonymous: Anonymous::Never,
            user_is_client_id: true,
        },
        ListenerAccess { name: "guests".into(), anonymous: Anonymous::Always, ..ListenerAccess::default() },
    ];
    Access::open(config).unwrap()
}

/// Logs in at a listener, and returns the identity by which the permissions are found.
async fn enter(access: &Access, listener: &str, info: &ConnectInfo) -> Result<Principal, Refusal> {
    match access.at(listener).login(info).await {
        Decision::Accept(grant, acceptance) => Ok(Principal {
            user: grant.user,
            client: grant.client.unwrap_or_else(|| ClientId::new("c").unwrap()),
            accepted: Some(acceptance),
            ..principal(None, "c")
        }),
        Decision::Refuse(refusal) => Err(refusal),
        Decision::Continue(_) => panic!("no provider needs another step"),
    }
}

#[test]
fn the_rules_of_a_listener_for_certificates_do_not_apply_to_the_will_of_a_password_user() {
    let (node, mut lan) = (Files::new(&[("bob", "b")], Some(WRITES)), Files::new(&[], Some(READS)));
    lan.config.providers = vec![ProviderSpec { name: "certificate".into(), options: json!({}) }];
    let access = open(&node, &lan);
    access.compare_with(&[], &[serde_json::from_str(r#"{"with_users": ["cameras"]}"#).unwrap()]);
    let (ann, cameras) = (principal(Some("ann"), "c"), ListenerTag::new("cameras", true));
    let allows = |name| access.allows_will(&ann, WillRules::Listed, cameras, &will_to(name));
    assert_eq!(["plant/1", "office/1"].map(allows), [true, false]);
}

#[tokio::test]
async fn a_client_has_the_users_and_rules_of_its_listener_only() {
    let (node, lan) = (Files::new(&[("ann", "a")], Some(READS)), Files::new(&[("ann", "b")], Some(WRITES)));
    let access = open(&node, &lan);
    let [a, b] = ["a", "b"].map(|password| connect(Some("ann"), password, THERE));
    let nobody = connect(None, "", THERE);
    assert_eq!(enter(&access, "lan", &a).await.err(), Some(Refusal::BadCredentials));
    assert_eq!(enter(&access, "lan", &nobody).await.err(), Some(Refusal::AnonymousNotAllowed));
    assert_eq!(enter(&access, "tcpListener", &b).await.err(), Some(Refusal::BadCredentials));
    // A listener without users of its own has those of the node.
    assert_eq!(enter(&access, "guests", &b).await.err(), Some(Refusal::BadCredentials));
    let (here, there) = (enter(&access, "tcpListener", &a).await.unwrap(), enter(&access, "lan", &b).await.unwrap());
    let guest = enter(&access, "guests", &nobody).await.unwrap();
    let may = |client: &Principal| {
        let rights = access.permissions(client);
        (rights.may_publish(&topic("plant/1"), Q1, false), rights.may_receive(&topic("public/1")))
    };
    assert_eq!((may(&here), may(&there), may(&guest)), ((false, true), (true, false), (false, true)));
    assert_eq!((here.client.as_str(), there.client.as_str()), ("c", "ann"));
    // A changed file applies to the clients of its listener.
    lan.write("acl.yml", "rules: [{deny: all, topics: 'plant/#'}]");
    assert_eq!([(); 2].map(|()| access.reload_if_changed().unwrap()), [false, true]);
    assert_eq!((may(&here), may(&there)), ((false, true), (false, false)));
}

#[tokio::test]
async fn wrong_passwords_count_together_but_are_right_elsewhere() {
    let (node, lan) = (Files::new(&[("ann", "a")], None), Files::new(&[("ann", "b")], None));
    let access = open(&node, &lan);
    let b = connect(Some("ann"), "b", THERE);
    assert_eq!(enter(&access, "tcpListener", &b).await.err(), Some(Refusal::BadCredentials));
    assert!(enter(&access, "lan", &b).await.is_ok());
    // Another device guesses, once at each listener in turn.
    let guess = |password| ConnectInfo { client_id: "guesser".into(), ..connect(Some("ann"), password, THERE) };
    for (password, listener) in
        ["1", "2", "3", "4", "5", "6", "7", "8", "9"].into_iter().zip(["lan", "guests"].iter().cycle())
    {
        assert_eq!(enter(&access, listener, &guess(password)).await.err(), Some(Refusal::BadCredentials));
    }
    assert_eq!(enter(&access, "lan", &guess("b")).await.err(), Some(Refusal::TooManyFailures));
    assert!(enter(&access, "lan", &b).await.is_ok(), "the device of the user is known");
}

#[tokio::test]
async fn sessions_without_a_user_stay_with_the_listener_that_accepts_such_clients() {
    let (node, lan) = (Files::new(&[("ann", "a")], None), Files::new(&[("ann", "b")], None));
    let access = open(&node, &lan);
    let ann = enter(&access, "lan", &connect(Some("ann"), "b", THERE)).await.unwrap();
    assert!(!access.may_adopt_anonymous(&ann), "the sessions may belong to guests");
    // A client at this listener could take over the sessions without a user name anyway.
    let ann = enter(&access, "guests", &connect(Some("ann"), "a", THERE)).await.unwrap();
    assert!(access.may_adopt_anonymous(&ann));
    let alone = Access::open(AccessConfig { anonymous: Anonymous::Never, ..node.config.clone() }).unwrap();
    let ann = enter(&alone, "tcpListener", &connect(Some("ann"), "a", THERE)).await.unwrap();
    assert!(alone.may_adopt_anonymous(&ann));
}

#[tokio::test]
async fn only_a_local_user_takes_over_the_sessions_of_local_anonymous_clients() {
    let mut files = Files::new(&[("ann", "a")], None);
    files.config.anonymous = Anonymous::OnlyLocal;
    let access = files.open();
    for (peer, may_adopt) in [(HERE, true), (THERE, false)] {
        let ann = enter(&access, "tcpListener", &connect(Some("ann"), "a", peer)).await.unwrap();
        assert_eq!(access.may_adopt_anonymous(&ann), may_adopt);
    }
    assert!(!access.may_adopt_anonymous_everywhere());
}

#[test]
fn a_stored_session_has_the_rights_of_the_listeners_where_its_client_can_log_in() {
    let (node, lan) = (Files::new(&[("ann", "a")], Some(READS)), Files::new(&[("bob", "b")], Some(WRITES)));
    let access = open(&node, &lan);
    let may = |user: Option<&str>, of: &str| {
        access.of_stored(&principal(user, "c")).iter().any(|rights| rights.may_receive(&topic(of)))
    };
    assert_eq!([may(Some("ann"), "public/1"), may(Some("ann"), "plant/1")], [true, false]);
    assert_eq!([may(Some("bob"), "public/1"), may(Some("bob"), "plant/1")], [false, true]);
    // Guests have the rules of the node, and can't connect to the listener `lan`.
    assert_eq!([may(None, "public/1"), may(None, "plant/1")], [true, false]);
    // A removed user has no rights, although another listener accepts everybody.
    assert_eq!([may(Some("eve"), "public/1"), may(Some("eve"), "plant/1")], [false, false]);
}

#[test]
fn no_listener_restricts_the_stored_session_of_a_bridge() {
    let (node, lan) = (Files::new(&[("ann", "a")], Some(READS)), Files::new(&[("bob", "b")], Some(WRITES)));
    let stored = open(&node, &lan).of_stored(&principal(None, "$bridge/cloud"));
    assert!(stored.iter().any(|rights| rights.may_receive(&topic("sensors/1"))));
}

/// Opens a node without rules, whose listener `devices` allows only the topic `open`.
fn with_listener(files: &Files, has_all_listeners: bool) -> Access {
    files.write("devices.yml", "rules: [{allow: all, topics: open}]");
    let acl_file = Some(files.path("devices.yml"));
    let listeners = vec![ListenerAccess { name: "devices".into(), acl_file, ..ListenerAccess::default() }];
    Access::open(AccessConfig { listeners, has_all_listeners, ..files.config.clone() }).unwrap()
}

async fn connected(access: &Access, listener: &str, user: Option<&str>) -> Principal {
    enter(access, listener, &connect(user, "a", HERE)).await.unwrap()
}

#[tokio::test]
async fn a_will_gets_the_rules_of_its_own_listener() {
    let files = Files::new(&[("ann", "a")], None);
    let (access, will) = (with_listener(&files, false), will_to("denied"));
    for user in [Some("ann"), None] {
        for (listener, is_allowed) in [("devices", false), ("tcp", true)] {
            let client = connected(&access, listener, user).await;
            let (rules, tag) = (access.will_rules(&client, &will).unwrap(), access.listener_tag(listener));
            assert_eq!(access.allows_will(&principal(user, "c"), rules, tag, &will), is_allowed, "{user:?} {listener}");
            assert!(access.allows_will(&principal(user, "c"), rules, tag, &will_to("open")));
        }
    }
}

#[tokio::test]
async fn a_will_does_not_pass_to_another_listener_when_its_user_is_removed() {
    let (node, lan) = (Files::new(&[("ann", "a")], None), Files::new(&[("ann", "a")], Some(READS)));
    let (access, will) = (open(&node, &lan), will_to("denied"));
    let client = connected(&access, "lan", Some("ann")).await;
    let (rules, tag) = (access.will_rules(&client, &will).unwrap(), access.listener_tag("lan"));
    lan.write("users", "");
    access.reload().unwrap();
    assert!(!access.allows_will(&principal(Some("ann"), "c"), rules, tag, &will));
}

#[tokio::test]
async fn a_will_stays_with_its_listener_when_listeners_get_their_own_rules() {
    let files = Files::new(&[("ann", "a")], Some(READS));
    let (before, after) = (files.open(), with_listener(&files, false));
    for user in [Some("ann"), None] {
        for (listener, is_allowed) in [("devices", true), ("tcp", false)] {
            let (client, will) = (connected(&before, listener, user).await, will_to("open"));
            let (rules, tag) = (before.will_rules(&client, &will).unwrap(), before.listener_tag(listener));
            assert_eq!(after.allows_will(&principal(user, "c"), rules, tag, &will), is_allowed, "{user:?} {listener}");
        }
    }
}

#[test]
fn settings_that_no_listener_uses_allow_a_session_nothing() {
    let files = Files::new(&[("ann", "a")], None);
    let receives = |access: Access| {
        access.by_name(&principal(Some("ann"), "c")).iter().any(|rights| rights.may_receive(&topic("denied")))
    };
    assert_eq!([true, false].map(|has_all| receives(with_listener(&files, has_all))), [false, true]);
}

#[test]
fn the_session_of_an_account_queues_what_a_certificate_allows_at_another_listener() {
    let (files, tls) = (Files::new(&[("ann", "a")], Some(READS)), Files::new(&[], Some(WRITES)));
    let certificate = ProviderSpec { name: "certificate".into(), options: json!({}) };
    let providers = Some(vec![certificate]);
    let listener =
        ListenerAccess { name: "tls".into(), providers, acl_file: tls.config.acl_file, ..Default::default() };
    let access = Access::open(AccessConfig { listeners: vec![listener], ..files.config.clone() }).unwrap();
    let receives =
        |user| access.by_account(&principal(Some(user), "c")).iter().any(|it| it.may_receive(&topic("plant/1")));
    assert_eq!(["ann", "removed"].map(receives), [true, false]);
}

#[tokio::test]
async fn a_session_depends_on_its_connection_if_another_node_lacks_its_listener() {
    let files = Files::new(&[("ann", "a")], None);
    let (here, there) = (with_listener(&files, false), files.open());
    here.compare_with(&[there.rules_by_setup()], &[]);
    there.compare_with(&[here.rules_by_setup()], &[]);
    assert!(there.rules_differ());
    assert!(here.has_rules_of_login(&connected(&here, "devices", Some("ann")).await, false));
    assert!(!here.has_rules_of_login(&connected(&here, "tcp", Some("ann")).await, false));
}

#[test]
fn rules_differ_if_only_another_node_gives_a_file_to_anonymous_clients() {
    let mut files = Files::new(&[("ann", "a")], Some(WRITES));
    files.config.anonymous = Anonymous::Never;
    let lan = ListenerAccess { name: "lan".into(), anonymous: Anonymous::Always, ..ListenerAccess::default() };
    let there = Access::open(AccessConfig { listeners: vec![lan], ..files.config.clone() }).unwrap();
    let here = files.open();
    here.compare_with(&[there.rules_by_setup()], &[]);
    assert!(here.rules_differ());
    here.compare_with(&[], &[there.layout()]);
    assert!(here.rules_differ(), "the other node is down");
}

#[tokio::test]
async fn an_edit_that_has_not_reached_all_nodes_leaves_no_trace_in_sessions() {
    let files = Files::new(&[("ann", "a")], Some("rules: [{allow: all, topics: a}]"));
    let (here, there) = (files.open(), files.open());
    files.write("acl.yml", "rules: [{allow: all, topics: b}]");
    for (reloaded, differ) in [(&here, true), (&there, false)] {
        reloaded.reload().unwrap();
        here.compare_with(&[there.rules_by_setup()], &[]);
        assert_eq!(here.rules_differ(), differ);
        assert!(!here.has_rules_of_login(&connected(&here, "tcp", Some("ann")).await, false));
    }
}

#[tokio::test]
async fn a_listener_that_only_another_node_has_keeps_the_sessions_of_its_clients() {
    let (node, lan) = (Files::new(&[("ann", "a")], None), Files::new(&[("ann", "b")], None));
    let here = Access::open(AccessConfig { anonymous: Anonymous::Never, ..node.config.clone() }).unwrap();
    let ann = enter(&here, "tcpListener", &connect(Some("ann"), "a", THERE)).await.unwrap();
    let there = open(&node, &lan);
    here.compare_with(&[], &[there.layout()]);
    assert!(!here.may_adopt_anonymous(&ann) && here.has_users_elsewhere());
    here.compare_with(&[], &[]);
    assert!(here.may_adopt_anonymous(&ann) && !here.has_users_elsewhere());

    let plain_listeners = vec!["lan".to_owned(), "guests".to_owned()];
    let plain =
        Access::open(AccessConfig { plain_listeners, anonymous: Anonymous::Always, ..node.config.clone() }).unwrap();
    plain.compare_with(&[], &[there.layout()]);
    assert!(!plain.accepts_anonymous_elsewhere() && !plain.has_users_elsewhere(), "a rolling restart changes them");
    here.compare_with(&[], &[plain.layout()]);
    assert!(!here.may_adopt_anonymous(&ann), "the listeners inherit the settings of their node");
}

#[test]
fn a_node_with_a_listener_of_its_own_is_no_equal_of_the_others() {
    let files = Files::new(&[("ann", "a")], None);
    let (with_lan, without) = (open(&files, &files).layout(), files.open().layout());
    assert!(with_lan.has_listener_beyond(std::slice::from_ref(&without)));
    assert!(!with_lan.has_listener_beyond(&[without.clone(), with_lan.clone()]));
    assert!(!without.has_listener_beyond(&[with_lan]));
}

#[tokio::test]
async fn a_local_user_may_adopt_its_session_if_another_node_has_one_more_listener_with_the_same_settings() {
    let files = Files::new(&[("ann", "a")], None);
    let open = |anonymous, listener: &str| {
        Access::open(AccessConfig { anonymous, plain_listeners: vec![listener.to_owned()], ..files.config.clone() })
            .unwrap()
    };
    for (own, theirs, may_adopt) in [
        (Anonymous::OnlyLocal, Anonymous::OnlyLocal, true),
        (Anonymous::OnlyLocal, Anonymous::Always, false),
        (Anonymous::Never, Anonymous::OnlyLocal, false),
    ] {
        let here = open(own, "tcp");
        here.compare_with(&[], &[open(theirs, "extra").layout()]);
        assert_eq!(
            here.may_adopt_anonymous(&connected(&here, "tcp", Some("ann")).await),
            may_adopt,
            "{own:?} {theirs:?}"
        );
    }
}
