//! Tests of [`Access`]: logins, login limits, access rules and reloads.

use super::*;
use crate::{Exchange, HashCost, Subscribing, UserName, Users, hash_password};
use async_trait::async_trait;
use base_types::{ClientId, QoS, SubscriptionFilter, TenantId, TopicName, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use serde_json::json;
use std::net::IpAddr;

const Q1: QoS = QoS::AtLeastOnce;
const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
const THERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

fn connect(user: Option<&str>, password: &'static str, peer: IpAddr) -> ConnectInfo {
    ConnectInfo {
        client_id: ByteString::from_static("c"),
        username: user.map(ByteString::from),
        password: user.map(|_| Bytes::from_static(password.as_bytes())),
        peer,
        is_local: peer.to_canonical().is_loopback(),
        certificate: None,
        exchange: None,
        at: WallMs(1_000_000_000_000),
    }
}

fn principal(user: Option<&str>, client: &str) -> Principal {
    Principal {
        tenant: TenantId::default(),
        user: user.and_then(UserName::new),
        client: ClientId::new(client.to_owned()).unwrap(),
        accepted: None,
    }
}

fn filter(text: &str) -> SubscriptionFilter {
    SubscriptionFilter::parse(&ByteString::from(text)).unwrap()
}

fn topic(text: &str) -> TopicName {
    TopicName::new(text.to_owned()).unwrap()
}

/// Returns the verified user name, or the reason of the refusal.
async fn login(access: &Access, info: &ConnectInfo) -> Result<Option<String>, Refusal> {
    match access.login(info).await {
        Decision::Accept(grant, _) => Ok(grant.user.map(|user| user.to_string())),
        Decision::Refuse(refusal) => Err(refusal),
        Decision::Continue(_) => panic!("no provider needs another step"),
    }
}

fn accepted(user: Option<&str>) -> Result<Option<String>, Refusal> {
    Ok(user.map(str::to_owned))
}

/// Reloads the changed files, which the first check only notices.
fn check_twice(access: &Access) -> Result<bool, AccessError> {
    assert!(!access.reload_if_changed()?);
    access.reload_if_changed()
}

fn users_in(path: &Path) -> ProviderSpec {
    ProviderSpec { name: "users".into(), options: json!(path) }
}

/// A temporary folder with a users file and a rules file, and the settings of an [`Access`] that reads them.
struct Files {
    directory: tempfile::TempDir,
    config: AccessConfig,
}

impl Files {
    fn new(users: &[(&str, &str)], rules: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut config = AccessConfig::default();
        if !users.is_empty() {
            let path = directory.path().join("users");
            let mut file = Users::default();
            for (name, password) in users {
                file.add(name, &hash_password(password.as_bytes(), HashCost::minimal()).unwrap()).unwrap();
            }
            file.write(&path).unwrap();
            config.providers = vec![users_in(&path)];
        }
        if let Some(rules) = rules {
            let path = directory.path().join("acl.yml");
            std::fs::write(&path, rules).unwrap();
            config.acl_file = Some(path);
        }
        Self { directory, config }
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.path().join(name), text).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn open(&self) -> Access {
        Access::open(self.config.clone()).unwrap()
    }
}

#[tokio::test]
async fn without_files_everybody_here_gets_in_and_nobody_from_elsewhere() {
    let access = Files::new(&[], None).open();
    assert_eq!(login(&access, &connect(None, "", HERE)).await, accepted(None));
    assert_eq!(login(&access, &connect(None, "", "::1".parse().unwrap())).await, accepted(None));
    assert_eq!(login(&access, &connect(None, "", "::ffff:127.0.0.1".parse().unwrap())).await, accepted(None));
    let refused = Err(Refusal::NotLocal);
    assert_eq!(login(&access, &connect(None, "", THERE)).await, refused);
    // Without a users file, the broker ignores the user name that a client sends.
    assert_eq!(login(&access, &connect(Some("root"), "x", HERE)).await, accepted(None));
    assert_eq!(login(&access, &connect(Some("root"), "x", THERE)).await, refused);

    let always = Access::open(AccessConfig { anonymous: Anonymous::Always, ..AccessConfig::default() }).unwrap();
    assert_eq!(login(&always, &connect(None, "", THERE)).await, accepted(None));
    let never = Access::open(AccessConfig { anonymous: Anonymous::Never, ..AccessConfig::default() }).unwrap();
    let refused = Err(Refusal::AnonymousNotAllowed);
    assert_eq!(login(&never, &connect(None, "", HERE)).await, refused);
}

#[tokio::test]
async fn users_get_in_with_their_password_only() {
    let access = Files::new(&[("ann", "secret"), ("bob", "other")], None).open();
    assert_eq!(login(&access, &connect(Some("ann"), "secret", THERE)).await, accepted(Some("ann")));
    for (user, password) in [("ann", "other"), ("ann", ""), ("eve", "secret"), ("", "secret"), ("Ann", "secret")] {
        let decision = login(&access, &connect(Some(user), password, HERE)).await;
        assert_eq!(decision, Err(Refusal::BadCredentials), "{user} {password}");
    }
    let mut without_password = connect(Some("ann"), "", HERE);
    without_password.password = None;
    assert_eq!(login(&access, &without_password).await, Err(Refusal::BadCredentials));
    assert_eq!(Refusal::BadCredentials.reason_code(), mqtt_codec::ReasonCode::BadUserNameOrPassword);
}

#[tokio::test]
async fn a_client_that_only_looks_local_needs_a_password() {
    let access = Files::new(&[("ann", "secret")], None).open();
    assert_eq!(login(&access, &connect(None, "", HERE)).await, accepted(None));
    let forwarded = ConnectInfo { is_local: false, ..connect(None, "", HERE) };
    assert_eq!(login(&access, &forwarded).await, Err(Refusal::NotLocal));
    let with_password = ConnectInfo { is_local: false, ..connect(Some("ann"), "secret", HERE) };
    assert_eq!(login(&access, &with_password).await, accepted(Some("ann")));
}

const GUESSES: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];

#[tokio::test]
async fn too_many_guesses_keep_out_one_user_at_one_address() {
    let access = Files::new(&[("ann", "secret"), ("bob", "other")], None).open();
    for guess in GUESSES {
        let decision = login(&access, &connect(Some("ann"), guess, THERE)).await;
        assert_eq!(decision, Err(Refusal::BadCredentials));
    }
    let decision = login(&access, &connect(Some("ann"), "secret", THERE)).await;
    assert_eq!(decision, Err(Refusal::TooManyFailures));
    assert_eq!(login(&access, &connect(Some("ann"), "secret", HERE)).await, accepted(Some("ann")));
    assert_eq!(login(&access, &connect(Some("bob"), "other", THERE)).await, accepted(Some("bob")));
}

#[tokio::test]
async fn concurrent_logins_reveal_no_more_wrong_passwords_than_the_limit() {
    struct Slow;

    #[async_trait]
    impl Provider for Slow {
        async fn login(&self, _: &ConnectInfo) -> Answer {
            tokio::task::yield_now().await;
            Answer::NotMine(None)
        }
    }

    let access = Files::new(&[("ann", "secret")], None).open().with_providers([Arc::new(Slow) as Arc<dyn Provider>]);
    let mut attempts = vec![("secret", accepted(Some("ann"))); 30];
    attempts.extend(GUESSES.map(|guess| (guess, Err(Refusal::BadCredentials))));
    attempts.extend(["wrong", "secret"].map(|guess| (guess, Err(Refusal::TooManyFailures))));
    let infos: Vec<_> = attempts.iter().map(|&(password, _)| connect(Some("ann"), password, THERE)).collect();
    let mut logins: Vec<_> = infos.iter().map(|info| Box::pin(login(&access, info))).collect();
    for pending in &mut logins {
        assert!(pending.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop())).is_pending());
    }
    for (pending, (password, expected)) in logins.into_iter().zip(attempts) {
        assert_eq!(pending.await, expected, "{password}");
    }
}

#[tokio::test]
async fn a_device_with_an_old_password_does_not_keep_out_those_that_share_its_account() {
    let access = Files::new(&[("fleet", "new")], None).open();
    for _ in 0..30 {
        let decision = login(&access, &connect(Some("fleet"), "old", THERE)).await;
        assert_eq!(decision, Err(Refusal::BadCredentials));
    }
    assert_eq!(login(&access, &connect(Some("fleet"), "new", THERE)).await, accepted(Some("fleet")));
}

#[tokio::test]
async fn devices_that_a_service_refuses_do_not_keep_out_those_with_the_same_password() {
    let fetch: Fetch = |request| {
        let status = if format!("{:?}", request.json).contains("retired") { 403 } else { 200 };
        Box::pin(
            async move { Ok(crate::Reply { status, max_age: None, content: r#"{"ok": {"userId": "fleet"}}"#.into() }) },
        )
    };
    let providers = vec![ProviderSpec { name: "http".into(), options: json!({ "url": "http://127.0.0.1:1" }) }];
    let access = Access::open(AccessConfig { providers, fetch: Some(fetch), ..AccessConfig::default() }).unwrap();
    let from = |client: String| ConnectInfo { client_id: client.into(), ..connect(Some("fleet"), "secret", THERE) };
    for number in 0..20 {
        assert_eq!(login(&access, &from(format!("retired-{number}"))).await, Err(Refusal::BadCredentials));
    }
    assert_eq!(login(&access, &from("registered".to_owned())).await, accepted(Some("fleet")));
}

#[tokio::test]
async fn a_device_that_a_service_has_rejected_gets_in_soon_after_its_registration() {
    static IS_REGISTERED: AtomicBool = AtomicBool::new(false);
    let fetch: Fetch = |_| {
        let status = if IS_REGISTERED.swap(true, Ordering::Relaxed) { 200 } else { 403 };
        let content = r#"{"ok": {"userId": "new"}}"#.into();
        Box::pin(async move { Ok(crate::Reply { status, max_age: None, content }) })
    };
    let providers = vec![ProviderSpec { name: "http".into(), options: json!({ "url": "http://127.0.0.1:1" }) }];
    let access = Access::open(AccessConfig { providers, fetch: Some(fetch), ..AccessConfig::default() }).unwrap();
    let at = |millis| ConnectInfo { at: WallMs(millis), ..connect(Some("new"), "secret", THERE) };
    for millis in [0, 1_000] {
        assert_eq!(login(&access, &at(millis)).await, Err(Refusal::BadCredentials));
    }
    assert_eq!(login(&access, &at(5_000)).await, accepted(Some("new")));
}

#[test]
fn a_copy_of_a_denied_stream_is_denied_unless_a_rule_names_it() {
    let rules = "rules: [{deny: all, topics: $stream/audit}, {allow: all, topics: $stream/audit-restored}, \
                 {allow: all, topics: ['#', '$stream/#']}]";
    let permissions = Permissions::ruled(1, true, Rules::parse(rules).unwrap().entries("c", Some("ann")));
    let denial = |original: &str, end: &str| {
        let (right, originals) = (format!("$stream/{original}{end}"), vec![format!("$stream/{original}")]);
        let stream = crate::StreamReading { right, originals, is_worker: false };
        permissions.stream_denial(&stream, &filter("#"), Q1)
    };
    assert_eq!(denial("audit", "-replaced-0a1b2c3d"), Some(crate::StreamDenial::Original));
    assert_eq!([denial("audit", "-restored"), denial("orders", "-restored")], [None, None]);
}

#[tokio::test]
async fn somebody_who_guesses_keeps_out_no_device_that_has_logged_in() {
    let access = Files::new(&[("fleet", "secret")], None).open();
    let from = |client: &'static str, password| ConnectInfo {
        client_id: ByteString::from_static(client),
        ..connect(Some("fleet"), password, THERE)
    };
    assert_eq!(login(&access, &from("pump-1", "secret")).await, accepted(Some("fleet")));
    for guess in GUESSES {
        assert!(login(&access, &from("guesser", guess)).await.is_err());
    }
    assert_eq!(login(&access, &from("pump-1", "secret")).await, accepted(Some("fleet")));
    assert_eq!(login(&access, &from("guesser", "secret")).await, Err(Refusal::TooManyFailures));
    // The client id of a known device gives a guesser no unlimited guesses.
    for guess in GUESSES {
        assert!(login(&access, &from("pump-1", guess)).await.is_err());
    }
    assert_eq!(login(&access, &from("pump-1", "secret")).await, Err(Refusal::TooManyFailures));
}

#[tokio::test]
async fn guesses_are_limited_although_the_right_password_is_remembered() {
    let access = Files::new(&[("ann", "secret")], None).open();
    assert_eq!(login(&access, &connect(Some("ann"), "secret", THERE)).await, accepted(Some("ann")));
    for guess in GUESSES {
        assert!(login(&access, &connect(Some("ann"), guess, THERE)).await.is_err());
    }
    let decision = login(&access, &connect(Some("ann"), "secret", THERE)).await;
    assert_eq!(decision, Err(Refusal::TooManyFailures));
}

/// Begins a login, and leaves without waiting.
fn abandon(access: &Access, info: &ConnectInfo) {
    drop(std::pin::pin!(access.login(info)).poll(&mut std::task::Context::from_waker(std::task::Waker::noop())));
}

#[tokio::test]
async fn guesses_count_although_their_clients_do_not_wait_for_the_check() {
    let access = Files::new(&[("ann", "secret")], None).open();
    assert_eq!(login(&access, &connect(Some("ann"), "secret", HERE)).await, accepted(Some("ann")));
    for guess in GUESSES {
        abandon(&access, &connect(Some("ann"), guess, THERE));
    }
    assert_eq!(login(&access, &connect(Some("ann"), "secret", THERE)).await, Err(Refusal::TooManyFailures));
}

#[tokio::test]
async fn the_right_password_counts_only_until_it_is_checked() {
    let access = Files::new(&[("ann", "secret")], None).open();
    for guess in &GUESSES[1..] {
        assert_eq!(login(&access, &connect(Some("ann"), guess, THERE)).await, Err(Refusal::BadCredentials));
    }
    abandon(&access, &connect(Some("ann"), "secret", THERE));
    for client_id in ["first", "second"] {
        let info = ConnectInfo { client_id: client_id.into(), ..connect(Some("ann"), "secret", THERE) };
        assert_eq!(login(&access, &info).await, accepted(Some("ann")));
    }
}

#[tokio::test]
async fn the_password_of_an_unknown_user_is_not_tried_as_that_of_another() {
    let files = Files::new(&[("ann", "secret")], None);
    let (access, users) = (files.open(), Users::read(&files.directory.path().join("users")).unwrap());
    assert!(login(&access, &connect(Some("anm"), "secret", THERE)).await.is_err());
    assert!(!access.fingerprints.is_right(&access.fingerprints.of(users.hash("ann").unwrap(), b"secret")));
}

#[tokio::test]
async fn only_a_refused_client_waits_for_the_decoy_of_another_provider() {
    // The check of this user's hash is remembered, because the decoy is its password.
    let (decoy, files) = ("no user has this name", Files::new(&[("dev", "secret")], None));
    let hash = hash_password(decoy.as_bytes(), HashCost::minimal()).unwrap();
    files.write("admins", &format!("admin:{hash}\n"));
    let providers = ["admins", "users"].map(|name| users_in(&files.path(name))).into();
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    let was_checked = || access.fingerprints.is_right(&access.fingerprints.of(&hash, decoy.as_bytes()));
    assert!(login(&access, &connect(Some("dev"), "secret", THERE)).await.is_ok() && !was_checked());
    assert!(login(&access, &connect(Some("nobody"), "secret", THERE)).await.is_err() && was_checked());
}

#[tokio::test]
async fn a_remembered_password_counts_until_its_line_changes() {
    let files = Files::new(&[("ann", "secret"), ("bob", "other")], None);
    let access = files.open();
    let path = files.directory.path().join("users");
    assert_eq!(login(&access, &connect(Some("ann"), "secret", HERE)).await, accepted(Some("ann")));
    let is_remembered =
        |access: &Access, hash: &str| access.fingerprints.is_right(&access.fingerprints.of(hash, b"secret"));
    let old = Users::read(&path).unwrap().hash("ann").unwrap().to_owned();
    assert!(is_remembered(&access, &old));

    // The remembered password stays valid after another user is removed.
    let mut users = Users::read(&path).unwrap();
    users.remove("bob").unwrap();
    users.write(&path).unwrap();
    access.reload().unwrap();
    assert!(is_remembered(&access, &old));

    users.change("ann", &hash_password(b"changed", HashCost::minimal()).unwrap()).unwrap();
    users.write(&path).unwrap();
    access.reload().unwrap();
    let refused = Err(Refusal::BadCredentials);
    assert_eq!(login(&access, &connect(Some("ann"), "secret", HERE)).await, refused);
    assert_eq!(login(&access, &connect(Some("ann"), "changed", HERE)).await, accepted(Some("ann")));
}

#[tokio::test]
async fn nobody_is_refused_for_waiting_its_turn() {
    let files = Files::new(&[], None);
    // The hashes are slow enough that most logins have to wait.
    let hash = || hash_password(b"secret", HashCost { memory: 4096, passes: 1 }).unwrap();
    files.write("users", &(0..100).map(|user| format!("user-{user}:{}\n", hash())).collect::<String>());
    let config = AccessConfig { providers: vec![users_in(&files.path("users"))], ..AccessConfig::default() };
    let access = Arc::new(Access::open(config).unwrap());
    let logins: Vec<_> = (0..100)
        .map(|user| {
            let access = Arc::clone(&access);
            tokio::spawn(async move { login(&access, &connect(Some(&format!("user-{user}")), "secret", THERE)).await })
        })
        .collect();
    for (user, login) in logins.into_iter().enumerate() {
        assert_eq!(login.await.unwrap(), accepted(Some(&format!("user-{user}"))));
    }
}

#[tokio::test]
async fn an_unknown_authentication_method_is_refused() {
    let access = Files::new(&[], None).open();
    let exchange = Exchange { method: ByteString::from_static("SCRAM-SHA-256"), data: None, reauthenticate: false };
    let info = ConnectInfo { exchange: Some(exchange), ..connect(None, "", HERE) };
    assert_eq!(login(&access, &info).await, Err(Refusal::BadAuthenticationMethod));
}

#[tokio::test]
async fn rules_decide_who_may_connect() {
    let rules = "rules:\n- {deny: connect, clients: 'bad*'}\n- {allow: connect, users: ann}\n- {deny: connect, anonymous: false}\n\
                 - {allow: all, topics: '#'}\n";
    let access = Files::new(&[("ann", "a"), ("bob", "b")], Some(rules)).open();
    for (user, client, want) in
        [(Some("ann"), "good", true), (None, "good", true), (Some("bob"), "good", false), (Some("ann"), "bad1", false)]
    {
        assert_eq!(access.permissions(&principal(user, client)).may_connect(), want, "{user:?} {client}");
    }
}

#[test]
fn without_rules_all_but_publishing_to_system_topics_is_allowed() {
    let permissions = Files::new(&[], None).open().permissions(&principal(None, "c"));
    assert!(permissions.may_publish(&topic("a"), Q1, true));
    assert!(!permissions.may_publish(&topic("$SYS/broker/uptime"), Q1, false));
    assert!(permissions.may_receive(&topic("$SYS/broker/uptime")));
    assert_eq!(permissions.may_subscribe(&filter("$SYS/#"), Q1), Subscribing::Allowed { check_each: false });
}

/// The interoperability tests of Eclipse Paho expect a broker that refuses one topic filter to every client.
#[test]
fn one_filter_can_be_refused_to_everybody() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../conf/paho-acl.yml")).unwrap();
    let permissions = Rules::parse(&text).unwrap().compile(&principal(None, "c"), 1);
    assert_eq!(permissions.may_subscribe(&filter("test/nosubscribe"), Q1), Subscribing::Denied);
    assert_eq!(permissions.may_subscribe(&filter("$share/g/test/nosubscribe"), Q1), Subscribing::Denied);
    assert_eq!(permissions.may_subscribe(&filter("#"), Q1), Subscribing::Allowed { check_each: true });
    assert_eq!(permissions.may_subscribe(&filter("TopicA/+"), Q1), Subscribing::Allowed { check_each: false });
    assert!(permissions.may_publish(&topic("test/nosubscribe"), Q1, true));
}

#[test]
fn the_documented_example_does_what_it_says() {
    let text = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../conf/acl.yml")).unwrap();
    let rules = Rules::parse(&text).unwrap();
    let of = |user: Option<&str>, client: &str| rules.compile(&principal(user, client), 1);

    let admin = of(Some("admin"), "x");
    assert!(admin.may_publish(&topic("anything/at/all"), Q1, true));
    assert_eq!(admin.may_subscribe(&filter("$SYS/#"), Q1), Subscribing::Allowed { check_each: false });
    assert_eq!(admin.may_subscribe(&filter("#"), Q1), Subscribing::Allowed { check_each: false });

    let device = of(Some("dev-7"), "x");
    assert!(device.may_publish(&topic("devices/dev-7/temperature"), Q1, true));
    assert!(!device.may_publish(&topic("devices/dev-8/temperature"), Q1, false));
    assert!(!device.may_publish(&topic("announcements/x"), Q1, false));
    assert_eq!(device.may_subscribe(&filter("devices/dev-7/#"), Q1), Subscribing::Allowed { check_each: false });
    assert_eq!(device.may_subscribe(&filter("devices/#"), Q1), Subscribing::Denied);
    assert_eq!(device.may_subscribe(&filter("announcements/#"), Q1), Subscribing::Allowed { check_each: true });
    assert!(device.may_receive(&topic("announcements/all")));
    assert!(!device.may_receive(&topic("announcements/staff/only")));

    let anonymous = of(None, "x");
    assert!(!anonymous.may_publish(&topic("announcements/x"), Q1, false));
    assert_eq!(anonymous.may_subscribe(&filter("announcements/all"), Q1), Subscribing::Allowed { check_each: false });
}

#[test]
fn names_in_topics_are_never_more_than_names() {
    let rules = Rules::parse(
        "rules:\n- {deny: publish, topics: 'private/%u/no'}\n- {allow: publish, topics: ['dev/%c/#', 'private/%u/#', '%u/x']}\n",
    )
    .unwrap();
    let plain = rules.compile(&principal(Some("ann"), "c1"), 1);
    assert!(plain.may_publish(&topic("dev/c1/a"), Q1, false));
    assert!(plain.may_publish(&topic("private/ann/yes"), Q1, false));
    assert!(!plain.may_publish(&topic("private/ann/no"), Q1, false));
    assert!(plain.may_publish(&topic("ann/x"), Q1, false));
    for name in ["+", "#", "c1/x", "dev/+", "$SYS", "%u", "a\u{0}"] {
        let Ok(client) = ClientId::new(name.to_owned()) else { continue };
        let who = Principal { client, ..principal(Some(name), "c") };
        let permissions = rules.compile(&who, 1);
        assert!(!permissions.may_publish(&topic("dev/c1/x"), Q1, false), "{name}");
        assert!(!permissions.may_publish(&topic("private/ann/yes"), Q1, false), "{name}");
        assert!(!permissions.may_publish(&topic("$SYS/x"), Q1, false), "{name}");
    }
    // A rule with `%u` allows nothing to an anonymous client.
    assert!(!rules.compile(&principal(None, "c1"), 1).may_publish(&topic("private//yes"), Q1, false));
    assert!(rules.compile(&principal(None, "c1"), 1).may_publish(&topic("dev/c1/a"), Q1, false));
}

#[test]
fn a_client_id_can_be_bound_to_the_user() {
    let rules = Rules::parse(
        "rules:\n- {allow: connect, clients: ['%u', 'app-%u-*']}\n- {deny: connect, anonymous: false}\n- {allow: all, topics: '#'}\n",
    )
    .unwrap();
    for (client, user, want) in [
        ("ann", Some("ann"), true),
        ("app-ann-1", Some("ann"), true),
        ("app-ann", Some("ann"), false),
        ("bob", Some("ann"), false),
        ("ann", Some("an*"), false),
        ("ann", Some("%u"), false),
        ("whatever", None, true),
    ] {
        assert_eq!(rules.may_connect(client, user), want, "{client} {user:?}");
    }
}

#[test]
fn retaining_needs_a_right_of_its_own() {
    let rules =
        Rules::parse("rules:\n- {allow: publish, topics: '#'}\n- {allow: retain, topics: 'state/#'}\n").unwrap();
    let permissions = rules.compile(&principal(None, "c"), 1);
    assert!(permissions.may_publish(&topic("event"), Q1, false));
    assert!(!permissions.may_publish(&topic("event"), Q1, true));
    assert!(permissions.may_publish(&topic("state/a"), Q1, true));
    assert_eq!(permissions.may_subscribe(&filter("a"), Q1), Subscribing::Denied);
}

#[test]
fn a_reload_holds_for_present_clients_or_changes_nothing() {
    let files = Files::new(&[("ann", "a")], Some("rules:\n- {allow: all, topics: 'a/#'}\n"));
    let access = files.open();
    let who = principal(Some("ann"), "c");
    let before = access.permissions(&who);
    assert_eq!(before.generation(), access.generation());
    assert!(!check_twice(&access).unwrap());

    files.write("acl.yml", "rules:\n- {allow: all, topics: 'b/#'}\n- {allow: nonsense, topics: x}\n");
    let error = check_twice(&access).unwrap_err().to_string();
    assert!(error.contains("acl.yml") && error.contains("rule 2"), "{error}");
    assert_eq!(before.generation(), access.generation());
    assert!(access.permissions(&who).may_publish(&topic("a/1"), Q1, false));
    assert!(!check_twice(&access).unwrap(), "the same mistake must be reported only once");

    files.write("acl.yml", "rules:\n- {allow: all, topics: 'b/#'}\n");
    assert!(check_twice(&access).unwrap());
    assert!(access.generation() > before.generation());
    let after = access.permissions(&who);
    assert_eq!(after.generation(), access.generation());
    assert!(!after.may_publish(&topic("a/1"), Q1, false) && after.may_publish(&topic("b/1"), Q1, false));

    // After a user is removed, its connected clients may do nothing any more.
    files.write("users", &format!("bob:{}\n", hash_password(b"b", HashCost::minimal()).unwrap()));
    access.reload().unwrap();
    let gone = access.permissions(&who);
    assert!(!gone.may_connect() && !gone.may_publish(&topic("b/1"), Q1, false) && !gone.may_receive(&topic("b/1")));
    assert!(access.permissions(&principal(None, "c")).may_connect());
}

#[test]
fn rules_for_usernames_cause_a_warning_if_nothing_authenticates_users() {
    for (rules, names_users) in [
        ("rules: [{deny: all, users: guest, topics: a}]", true),
        ("rules: [{allow: all, topics: 'a/%u'}]", true),
        ("rules: [{deny: connect, clients: '%u-*'}]", true),
        ("rules: [{allow: all, clients: c, topics: 'a/%c'}]", false),
        ("user ann\ntopic a\n", true),
        ("pattern a/%u\n", true),
        ("topic a\npattern b/%c\n", false),
    ] {
        let (open, with_users) = (Access::open(AccessConfig::default()).unwrap(), Files::new(&[("ann", "a")], None));
        for (access, warns) in [(open, names_users), (with_users.open(), false)] {
            access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
            assert_eq!(access.warnings().iter().any(|it| it.contains("usernames")), warns, "{rules}");
        }
    }
}

#[test]
fn a_certificate_that_needs_a_password_must_precede_the_users() {
    let mut files = Files::new(&[("ann", "a")], None);
    files.config.providers.push(ProviderSpec { name: "certificate".into(), options: json!({"password": true}) });
    assert!(files.open().warnings().iter().any(|it| it.contains("any certificate")));
    files.config.providers.reverse();
    assert!(files.open().warnings().is_empty());
    files.write("secret", &"a".repeat(32));
    let options = json!({"secret": files.path("secret"), "audience": "mqtt"});
    files.config.providers.insert(0, ProviderSpec { name: "jwt".into(), options });
    assert!(files.open().warnings().iter().any(|it| it.contains("any certificate")));
}

#[tokio::test]
async fn an_empty_username_counts_as_none_and_an_empty_password_is_never_right() {
    let mut files = Files::new(&[("ann", "a")], None);
    // From `mosquitto_passwd -b FILE locked ""`.
    let hash = "v3gY6xCagbv3urBpqd9ce4XJtlwdHolS55ZY/QFRtowXRDOCoq6v1juUMfl6NYGC4G+/ZSGWZ17UIFkE3oeMcA==";
    files.write("users", &format!("locked:$7$101$2cDr+gTbsg29wsZK${hash}\n"));
    for (anonymous, wanted) in [(Anonymous::Never, Err(Refusal::AnonymousNotAllowed)), (Anonymous::Always, Ok(None))] {
        files.config.anonymous = anonymous;
        let access = files.open();
        for empty in ["", "\0"] {
            assert_eq!(login(&access, &connect(Some("locked"), empty, THERE)).await, Err(Refusal::BadCredentials));
        }
        for guess in GUESSES {
            assert_eq!(login(&access, &connect(Some(""), guess, THERE)).await, Err(Refusal::BadCredentials));
        }
        assert_eq!(login(&access, &connect(Some(""), "", THERE)).await, wanted);
    }
}

#[tokio::test]
async fn when_the_last_user_is_removed_nobody_can_log_in() {
    let files = Files::new(&[("ann", "a")], None);
    let (access, ann) = (files.open(), connect(Some("ann"), "a", THERE));
    assert_eq!(login(&access, &ann).await, accepted(Some("ann")));
    files.write("users", "");
    assert!(!access.reload_if_changed().unwrap(), "an editor may be about to write to the file");
    assert!(access.reload_if_changed().unwrap());
    assert_eq!(login(&access, &ann).await, Err(Refusal::BadCredentials));
    assert!(!access.permissions(&principal(Some("ann"), "c")).may_connect());
    files.write("users", "# nobody\n");
    let access = files.open();
    assert_eq!(login(&access, &ann).await, Err(Refusal::BadCredentials));
}

#[tokio::test]
async fn a_mistake_in_the_rules_does_not_keep_a_removed_user() {
    let files = Files::new(&[("ann", "a")], Some("rules:\n- {allow: all, topics: 'a/#'}\n"));
    let access = files.open();
    files.write("acl.yml", "rules: nonsense");
    files.write("users", &format!("bob:{}\n", hash_password(b"b", HashCost::minimal()).unwrap()));
    assert!(check_twice(&access).unwrap_err().to_string().contains("acl.yml"));
    let ann = login(&access, &connect(Some("ann"), "a", THERE)).await;
    assert_eq!(ann, Err(Refusal::BadCredentials));
    assert_eq!(login(&access, &connect(Some("bob"), "b", THERE)).await, accepted(Some("bob")));
    assert!(access.permissions(&principal(Some("bob"), "c")).may_publish(&topic("a/1"), Q1, false), "the old rules");
    files.write("users", "# nobody\n");
    assert!(check_twice(&access).is_err(), "the rules are still invalid");
}

#[test]
fn correcting_one_file_does_not_apply_another_that_was_just_emptied() {
    let files = Files::new(&[("ann", "a")], Some("rules:\n- {allow: all, topics: 'a/#'}\n"));
    let access = files.open();
    files.write("acl.yml", "rules: nonsense");
    assert!(check_twice(&access).is_err());
    files.write("acl.yml", "rules:\n- {allow: all, topics: 'b/#'}\n");
    assert!(!access.reload_if_changed().unwrap());
    files.write("users", "");
    assert!(access.reload_if_changed().unwrap());
    assert!(access.permissions(&principal(Some("ann"), "c")).may_connect());
}

#[test]
fn a_corrected_jwt_secret_counts_as_a_change() {
    let mut files = Files::new(&[], None);
    files.write("secret", &"a".repeat(32));
    let options = json!({ "secret": files.path("secret") });
    files.config.providers = vec![ProviderSpec { name: "jwt".into(), options }];
    let access = files.open();
    files.write("secret", "short");
    assert!(check_twice(&access).is_err());
    files.write("secret", &"b".repeat(32));
    assert!(check_twice(&access).unwrap());
}

#[test]
fn digests_tell_files_with_other_users_or_rules() {
    let rules = "rules:\n- {allow: all, topics: 'a/#'}\n";
    let files = Files::new(&[("ann", "a")], Some(rules));
    let access = files.open();
    let first = access.digests();
    let users = std::fs::read_to_string(files.directory.path().join("users")).unwrap();
    files.write("users", &format!("# staff\n{users}"));
    access.reload().unwrap();
    assert_eq!(access.digests(), first, "a comment makes no difference");
    files.write("users", &format!("{users}bob:{}\n", hash_password(b"b", HashCost::minimal()).unwrap()));
    files.write("acl.yml", &rules.replace("a/", "b/"));
    access.reload().unwrap();
    let second = access.digests();
    assert!(second.users != first.users && second.rules != first.rules && second.users.is_some());
    assert_eq!(Access::open(AccessConfig::default()).unwrap().digests(), AccessDigests::default());
}

#[test]
fn files_that_say_nothing_are_refused() {
    for (users, rules) in [(Some("ann:plain"), None), (None, Some("")), (None, Some("rules: []"))] {
        let mut files = Files::new(&[], None);
        files.config.providers.extend(users.map(|text| {
            files.write("users", text);
            users_in(&files.path("users"))
        }));
        files.config.acl_file = rules.map(|text| {
            files.write("acl.yml", text);
            files.directory.path().join("acl.yml")
        });
        Access::open(files.config.clone()).unwrap_err();
    }
    let missing = AccessConfig { providers: vec![users_in(Path::new("/does/not/exist"))], ..AccessConfig::default() };
    assert!(Access::open(missing).unwrap_err().to_string().contains("/does/not/exist"));
    let folder = AccessConfig { acl_file: Some("/".into()), ..AccessConfig::default() };
    assert!(matches!(Access::open(folder).unwrap_err(), AccessError::Rules(_)));
}

/// Provider that accepts every user whose name begins with `key-`, and gives it rules of its own.
struct ByName(&'static str);

#[async_trait]
impl Provider for ByName {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        match info.username.as_deref().filter(|name| name.starts_with("key-")).and_then(UserName::new) {
            Some(user) if info.password.as_deref() == Some(b"key") => {
                let rights = Rights::Rules(Arc::new(Rules::parse(self.0).unwrap()));
                Answer::Accept(Grant { rights, ..Grant::to(user) })
            }
            Some(_) => Answer::Refuse(Refusal::Unavailable),
            None => Answer::NotMine(None),
        }
    }
}

const OWN_RULES: &str = "rules: [{allow: all, topics: 'own/#'}]";

#[tokio::test]
async fn the_first_provider_that_knows_the_credentials_decides() {
    let files = Files::new(&[("ann", "a"), ("key-2", "a")], None);
    let access = files.open().with_providers([Arc::new(ByName(OWN_RULES)) as _]);
    for (user, password, want) in [
        (Some("key-1"), "key", accepted(Some("key-1"))),
        (Some("ann"), "a", accepted(Some("ann"))),
        (Some("key-2"), "a", Err(Refusal::Unavailable)),
        (Some("ann"), "key", Err(Refusal::BadCredentials)),
        (Some("eve"), "key", Err(Refusal::BadCredentials)),
        (None, "", accepted(None)),
    ] {
        assert_eq!(login(&access, &connect(user, password, HERE)).await, want, "{user:?} {password}");
    }
}

#[tokio::test]
async fn the_provider_that_accepted_a_client_answers_for_its_permissions() {
    let files =
        Files::new(&[("ann", "a")], Some("rules: [{allow: all, topics: 'node/#'}, {deny: connect, clients: x}]"));
    let access = files.open().with_providers([Arc::new(ByName(OWN_RULES)) as _]);
    let of = async |user: &str, password: &'static str, client: &str| {
        let Decision::Accept(grant, acceptance) = access.login(&connect(Some(user), password, HERE)).await else {
            panic!("{user} is refused")
        };
        assert_eq!(grant.user.as_deref(), Some(user));
        Principal { accepted: Some(acceptance), ..principal(Some(user), client) }
    };
    let (by_key, ann, banned) =
        (of("key-1", "key", "c").await, of("ann", "a", "c").await, of("key-1", "key", "x").await);
    let publishes = |who: &Principal, name: &str| access.permissions(who).may_publish(&topic(name), Q1, true);
    assert!(publishes(&by_key, "own/a") && !publishes(&by_key, "node/a"));
    assert!(publishes(&ann, "node/a") && !publishes(&ann, "own/a"));
    assert!(!access.permissions(&banned).may_connect(), "the rules of the node about client ids are for all clients");

    // The users file does not know the first user, and decides only about its own.
    files.write("users", &format!("bob:{}\n", hash_password(b"b", HashCost::minimal()).unwrap()));
    access.reload().unwrap();
    assert!(access.permissions(&by_key).may_connect() && publishes(&by_key, "own/a"));
    assert!(!access.permissions(&ann).may_connect());

    // Without the credentials, what the first provider allowed once stays allowed. Rules that are known still apply.
    assert!(publishes(&principal(Some("key-1"), "c"), "own/a"));
    assert!(publishes(&principal(Some("bob"), "c"), "node/a") && !publishes(&principal(Some("bob"), "c"), "own/a"));
}

#[tokio::test]
async fn a_password_that_was_wrong_is_checked_again_after_the_users_have_changed() {
    let files = Files::new(&[("ann", "old")], None);
    let (access, ann) = (files.open(), connect(Some("ann"), "new", THERE));
    assert_eq!(login(&access, &ann).await, Err(Refusal::BadCredentials));
    files.write("users", &format!("ann:{}\n", hash_password(b"new", HashCost::minimal()).unwrap()));
    access.reload().unwrap();
    assert_eq!(login(&access, &ann).await, accepted(Some("ann")));
}

#[tokio::test]
async fn the_files_of_mosquitto_work_as_they_are() {
    let files = Files::new(&[], None);
    // The password is `willow-58`.
    let hash = "$7$101$6MUK6zY2Pmgt9bcp$rISTh9ncFrvLzE0GHZoIHmixusCtk5KVmM7kBWzigRsf3kPVKR7eG+sap9ZKGfaFO2DUNksm6CmHd5n6/6p5BA==";
    files.write("passwd", &format!("# people\nann:{hash}\nben o:{hash}\n"));
    files.write("acl", "topic read news\nuser ann\ntopic read shop/#\npattern write dev/%u\n");
    let config = AccessConfig {
        providers: vec![users_in(&files.path("passwd"))],
        acl_file: Some(files.path("acl")),
        ..AccessConfig::default()
    };
    let access = Access::open(config).unwrap();
    for user in ["ann", "ben o"] {
        assert_eq!(login(&access, &connect(Some(user), "willow-58", HERE)).await, accepted(Some(user)));
        assert_eq!(login(&access, &connect(Some(user), "willow-5", HERE)).await, Err(Refusal::BadCredentials));
    }
    let ann = access.permissions(&principal(Some("ann"), "c"));
    assert_eq!(ann.may_subscribe(&filter("#"), Q1), Subscribing::Allowed { check_each: true });
    assert!(ann.may_receive(&topic("shop/a")) && !ann.may_receive(&topic("news")));
    assert!(ann.may_publish(&topic("dev/ann"), Q1, true) && !ann.may_publish(&topic("shop/a"), Q1, false));

    let json = json!({
        "clients": [
            {"username": "ann", "clientid": "c", "encoded_password": hash, "roles": [{"rolename": "r"}]},
            {"username": "bob", "disabled": true, "encoded_password": hash},
            {"username": "eve"}
        ],
        "roles": [{"rolename": "r", "acls": [{"acltype": "publishClientSend", "topic": "a", "allow": true}]}]
    });
    files.write("dynamic.json", &json.to_string());
    let options = json!(files.path("dynamic.json"));
    let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options }];
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    let ann = connect(Some("ann"), "willow-58", HERE);
    assert_eq!(login(&access, &ann).await, accepted(Some("ann")));
    let elsewhere = ConnectInfo { client_id: "d".into(), ..ann };
    assert!(matches!(login(&access, &elsewhere).await, Err(Refusal::Invalid(why)) if why.contains("client id")));
    assert!(matches!(login(&access, &connect(Some("bob"), "willow-58", HERE)).await, Err(Refusal::Invalid(_))));
    assert_eq!(login(&access, &connect(Some("eve"), "", HERE)).await, Err(Refusal::BadCredentials));
    assert!(access.permissions(&principal(Some("ann"), "c")).may_publish(&topic("a"), Q1, false));
    assert!(!access.permissions(&principal(Some("bob"), "c")).may_connect());
    assert_eq!(["ann", "bob", "eve", "fay"].map(|name| access.is_in_file(name)), [true, true, true, false]);
}

#[tokio::test]
async fn clients_that_the_file_of_dynamic_security_does_not_know_get_at_most_its_default_access() {
    let files = Files::new(&[("old", "a")], None);
    files.write("dynamic.json", r#"{"defaultACLAccess": {"publishClientSend": true}}"#);
    let mut config = files.config.clone();
    config
        .providers
        .insert(0, ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path("dynamic.json")) });
    let access = Access::open(config).unwrap();
    let [guest, old] = [None, Some("old")].map(|user| access.permissions(&principal(user, "c")));
    assert!(guest.may_publish(&topic("a"), Q1, false) && !guest.may_receive(&topic("a")));
    assert!(!guest.may_publish(&topic("$CONTROL/a"), Q1, false));
    assert!(old.may_connect() && !old.may_publish(&topic("a"), Q1, false) && !old.may_receive(&topic("a")));
}

#[test]
fn the_user_of_a_tenant_does_not_get_the_dynamic_security_roles_of_its_namesake() {
    let files = Files::new(&[], None);
    let json = json!({"clients": [{"username": "admin"}], "defaultACLAccess": {"publishClientSend": true}});
    files.write("dynamic.json", &json.to_string());
    let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path("dynamic.json")) }];
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    let may_publish = |tenant| {
        let admin = Principal { tenant: TenantId::new(tenant).unwrap(), ..principal(Some("admin"), "c") };
        access.shared_permissions(&admin).may_publish(&topic("a"), Q1, false)
    };
    assert_eq!(["default", "acme"].map(may_publish), [true, false]);
}

#[test]
fn dynamic_security_keeps_out_its_disabled_and_bound_users_whatever_the_rules_but_not_their_namesakes() {
    let files = Files::new(&[], None);
    let json = json!({"clients": [{"username": "bob", "disabled": true}, {"username": "ann", "clientid": "own"}]});
    files.write("dynamic.json", &json.to_string());
    let rules = "rules:\n- {allow: connect}\n- {allow: all, topics: '#'}";
    files.write("acl.yml", rules);
    for (acl_file, cluster) in [(None, None), (Some(files.path("acl.yml")), None), (None, Some(rules))] {
        let options = json!(files.path("dynamic.json"));
        let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options }];
        let access = Access::open(AccessConfig { providers, acl_file, ..AccessConfig::default() }).unwrap();
        access.set_cluster_rules(cluster.map(|text| ClusterRules::parse(text).unwrap()).unwrap_or_default());
        let may_connect = |(tenant, user, id)| {
            let client = Principal { tenant: TenantId::new(tenant).unwrap(), ..principal(Some(user), id) };
            access.shared_permissions(&client).may_connect()
        };
        let logins =
            [("default", "bob", "c"), ("default", "ann", "c"), ("default", "ann", "own"), ("acme", "bob", "c")];
        assert_eq!(logins.map(may_connect), [false, false, true, true]);
    }
}

#[test]
fn the_first_provider_with_an_account_decides_whether_its_user_is_disabled() {
    let files = Files::new(&[], None);
    files.write("first.json", &json!({"clients": [{"username": "ann"}]}).to_string());
    let disabled = ["ann", "bob"].map(|name| json!({"username": name, "disabled": true}));
    files.write("second.json", &json!({"clients": disabled}).to_string());
    for (order, wanted) in [(["first.json", "second.json"], [true, false]), (["second.json", "first.json"], [false; 2])]
    {
        let provider = |name| ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path(name)) };
        let access = Access::open(AccessConfig { providers: order.map(provider).into(), ..AccessConfig::default() });
        let access = access.unwrap();
        let may_connect = |user| access.shared_permissions(&principal(Some(user), "c")).may_connect();
        assert_eq!(["ann", "bob"].map(may_connect), wanted);
        // Nothing would check such a client again if the earlier account were removed from the cluster.
        let accepted = Some(Acceptance { provider: Some(2), ..Default::default() });
        assert!(!access.shared_permissions(&Principal { accepted, ..principal(Some("ann"), "c") }).may_connect());
        // A stored will has no login, but these rules tell that its client has used no account.
        let (ann, will) = (principal(Some("ann"), "c"), cluster_users_test::will_to("news"));
        for rules in [WillRules::Own, WillRules::Service, WillRules::Shared] {
            assert!(!access.allows_will(&ann, rules, access.listener_tag("tcp"), &will), "{rules:?}");
        }
    }
}

#[test]
fn the_rules_of_the_cluster_do_not_widen_the_anonymous_group_of_dynamic_security() {
    let files = Files::new(&[], None);
    let acls = json!([{"acltype": "publishClientSend", "topic": "a/#", "allow": true}]);
    let json = json!({
        "anonymousGroup": "g",
        "groups": [{"groupname": "g", "roles": [{"rolename": "r"}]}],
        "roles": [{"rolename": "r", "acls": acls}]
    });
    files.write("dynamic.json", &json.to_string());
    let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path("dynamic.json")) }];
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    access.set_cluster_rules(ClusterRules::parse("rules: [{allow: all, topics: '#'}]").unwrap());
    let guest = access.permissions(&principal(None, "c"));
    assert_eq!(["a/x", "b"].map(|name| guest.may_publish(&topic(name), Q1, false)), [true, false]);
}

#[test]
fn the_deny_rules_of_the_cluster_apply_to_the_anonymous_group_of_dynamic_security() {
    let files = Files::new(&[], None);
    let acls = ["publishClientSend", "publishClientReceive", "subscribePattern"]
        .map(|kind| json!({"acltype": kind, "topic": "a/#", "allow": true}));
    let json = json!({
        "anonymousGroup": "g",
        "groups": [{"groupname": "g", "roles": [{"rolename": "r"}]}],
        "roles": [{"rolename": "r", "acls": acls}]
    });
    files.write("dynamic.json", &json.to_string());
    let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path("dynamic.json")) }];
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    let guest = |rules: &str| {
        access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        access.permissions(&principal(None, "c"))
    };
    for rules in [
        "rules: [{deny: all, topics: a/x}]",
        "rules: [{deny: all, topics: a/x}, {allow: all, topics: '#'}]",
        "rules: [{allow: all, topics: [a/y, b]}, {deny: all, topics: a/+}]",
        "topic deny a/x\ntopic readwrite #",
    ] {
        let (guest, names) = (guest(rules), ["a/x", "a/y", "b"].map(topic));
        assert_eq!(names.each_ref().map(|name| guest.may_publish(name, Q1, true)), [false, true, false], "{rules}");
        assert_eq!(names.each_ref().map(|name| guest.may_receive(name)), [false, true, false], "{rules}");
        let subscribing = ["a/#", "b"].map(|text| guest.may_subscribe(&filter(text), Q1));
        assert_eq!(subscribing, [Subscribing::Allowed { check_each: true }, Subscribing::Denied], "{rules}");
        assert!(!guest.revokes(&filter("a/x"), Q1), "the client stays connected: {rules}");
        for attempt in [Attempt::Publish(topic("a/x"), Q1, false), Attempt::Subscribe(filter("a/x"), Q1)] {
            let found = access.explain(principal(None, "c"), &attempt);
            assert_eq!((found.is_allowed, found.source), (false, crate::Source::Cluster), "{rules}");
        }
    }
    let limited = guest("rules: [{deny: retain, topics: a/x}, {deny: subscribe, topics: 'a/#', exact: true}]");
    assert_eq!([false, true].map(|retain| limited.may_publish(&topic("a/x"), Q1, retain)), [true, false]);
    assert_eq!(["a/#", "a/+"].map(|text| limited.revokes(&filter(text), Q1)), [true, false]);
}

#[test]
fn a_user_stays_only_in_a_group_that_it_may_still_join() {
    let files = Files::new(&[], None);
    let acls = [
        ("publishClientReceive", "jobs/a/#"),
        ("subscribePattern", "jobs/a/#"),
        ("subscribePattern", "$share/own/jobs/a/#"),
    ]
    .map(|(kind, topic)| json!({"acltype": kind, "topic": topic, "allow": true}));
    let json = json!({
        "anonymousGroup": "g",
        "groups": [{"groupname": "g", "roles": [{"rolename": "r"}]}],
        "roles": [{"rolename": "r", "acls": acls}]
    });
    files.write("dynamic.json", &json.to_string());
    let providers = vec![ProviderSpec { name: "dynamicSecurity".into(), options: json!(files.path("dynamic.json")) }];
    let access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    let guest = access.permissions(&principal(None, "c"));
    let filters = ["jobs/#", "$share/own/jobs/#", "$share/other/jobs/#"];
    assert_eq!(filters.map(|text| guest.revokes(&filter(text), Q1)), [false, false, true]);
}

#[test]
fn an_acl_file_without_rules_denies_everything() {
    let files = Files::new(&[], None);
    let open = |name: &str| {
        files.write(name, "# nothing yet\n");
        Access::open(AccessConfig { acl_file: Some(files.path(name)), ..AccessConfig::default() })
    };
    assert!(!open("acl").unwrap().permissions(&principal(None, "c")).may_publish(&topic("a"), Q1, false));
    assert!(open("acl.yml").is_err());
}

#[test]
fn the_urls_of_providers_are_checked_at_the_start() {
    for (name, options) in [("http", json!({"url": ""})), ("jwt", json!({"jwks": "htps://id.example"}))] {
        let providers = vec![ProviderSpec { name: name.into(), options }];
        let config =
            AccessConfig { providers, fetch: Some(|_| Box::pin(std::future::pending())), ..Default::default() };
        assert!(Access::open(config).unwrap_err().to_string().contains("URL"), "{name}");
    }
}

fn certificate(user: &str) -> Option<Bytes> {
    let mut params = rcgen::CertificateParams::new(vec![format!("{user}.example")]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::CommonName, user);
    let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    Some(Bytes::copy_from_slice(certificate.der()))
}

#[test]
fn the_stored_session_of_a_removed_user_has_no_rights_if_a_certificate_alone_is_not_enough() {
    let mut files = Files::new(&[("ann", "a")], None);
    files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({ "password": true }) });
    let access = files.open();
    assert_eq!(["ann", "bob"].map(|user| access.permissions(&principal(Some(user), "c")).may_connect()), [true, false]);
}

#[tokio::test]
async fn a_certificate_names_the_user_with_or_without_a_password() {
    let files = Files::new(&[("ann", "a"), ("bob", "b")], None);
    let open = |options: serde_json::Value| {
        let mut config = files.config.clone();
        config.providers.insert(0, ProviderSpec { name: "certificate".into(), options });
        Access::open(config).unwrap()
    };
    let with = |user: &str, info: ConnectInfo| ConnectInfo { certificate: certificate(user), ..info };
    for (options, user) in
        [(json!({}), "ann"), (json!({"name": "dns"}), "ann.example"), (json!({"name": "subject"}), "CN=ann")]
    {
        let access = open(options);
        assert_eq!(login(&access, &with("ann", connect(None, "", THERE))).await, accepted(Some(user)));
        assert_eq!(login(&access, &with("ann", connect(Some("bob"), "x", THERE))).await, accepted(Some(user)));
        assert_eq!(login(&access, &connect(Some("bob"), "b", THERE)).await, accepted(Some("bob")));
    }
    let nameless = with("", connect(Some("ann"), "a", THERE));
    assert!(
        matches!(login(&open(json!({})), &nameless).await, Err(Refusal::Invalid(why)) if why.contains("no user name"))
    );

    let access = open(json!({"password": true}));
    let ann = |sent, password| with("ann", connect(Some(sent), password, THERE));
    assert_eq!(login(&access, &ann("whoever", "a")).await, accepted(Some("ann")));
    assert_eq!(login(&access, &ann("bob", "b")).await, Err(Refusal::BadCredentials));
    // A client can't avoid the limit for wrong passwords with other user names.
    for (guess, sent) in GUESSES.into_iter().zip(["p", "q", "r", "s", "t", "u", "v", "w", "x", "y"]) {
        assert!(login(&access, &ann(sent, guess)).await.is_err());
    }
    assert_eq!(login(&access, &ann("z", "a")).await, Err(Refusal::TooManyFailures));
}

#[tokio::test]
async fn a_login_by_certificate_gains_no_guesses_for_the_username_in_connect() {
    let mut files = Files::new(&[("ann", "a"), ("bob", "b")], None);
    files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({}) });
    let access = files.open();
    let bob = |password| ConnectInfo { client_id: "mine".into(), ..connect(Some("bob"), password, THERE) };
    let ann = ConnectInfo { certificate: certificate("ann"), ..bob("x") };
    assert_eq!(login(&access, &ann).await, accepted(Some("ann")));
    for guess in GUESSES {
        assert!(login(&access, &connect(Some("bob"), guess, THERE)).await.is_err());
    }
    assert_eq!(login(&access, &bob("b")).await, Err(Refusal::TooManyFailures));
    assert_eq!(login(&access, &ann).await, accepted(Some("ann")));
}

#[tokio::test]
async fn unknown_names_are_locked_out_like_known_ones_whatever_the_reason_of_the_refusal() {
    let mut files = Files::new(&[("ann", "a")], None);
    files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({}) });
    let access = files.open();
    for name in ["ann", "nobody"] {
        for guess in GUESSES {
            let refusal = login(&access, &connect(Some(name), guess, THERE)).await.unwrap_err();
            assert_eq!(refusal.reason_code(), Refusal::BadCredentials.reason_code(), "{name}");
        }
        assert_eq!(login(&access, &connect(Some(name), "x", THERE)).await, Err(Refusal::TooManyFailures), "{name}");
    }
}

#[tokio::test]
async fn an_expired_token_is_no_guess_and_waits_only_for_earlier_password_checks() {
    struct Expired;

    #[async_trait]
    impl Provider for Expired {
        async fn login(&self, _: &ConnectInfo) -> Answer {
            Answer::Refuse(Refusal::Invalid("expired"))
        }

        async fn delay_refusal(&self, _: &ConnectInfo) -> Result<(), Refusal> {
            Err(Refusal::Busy)
        }

        fn checks_signatures(&self) -> bool {
            true
        }
    }

    for (position, refusal) in [(0, Refusal::Invalid("expired")), (1, Refusal::Busy)] {
        let mut access = Files::new(&[("ann", "a")], None).open();
        access.providers.insert(position, ("own".to_owned(), Arc::new(Expired)));
        for token in GUESSES.into_iter().chain(["10"]) {
            assert_eq!(login(&access, &connect(Some("device"), token, THERE)).await, Err(refusal));
        }
    }
}

#[tokio::test]
async fn a_service_that_names_another_user_exempts_only_the_same_credentials_from_a_lockout() {
    struct Service;

    #[async_trait]
    impl Provider for Service {
        async fn login(&self, info: &ConnectInfo) -> Answer {
            let is_device = info.certificate.is_some() || info.password.as_deref() == Some(b"token");
            if is_device { Answer::Accept(Grant::to(UserName::new("device").unwrap())) } else { Answer::NotMine(None) }
        }
    }

    let bob = |password| ConnectInfo { client_id: "mine".into(), ..connect(Some("bob"), password, THERE) };
    for device in [ConnectInfo { certificate: certificate("ann"), ..bob("b") }, bob("token")] {
        let files = Files::new(&[("bob", "b")], None);
        let access = files.open().with_providers([Arc::new(Service) as _]);
        assert_eq!(login(&access, &device).await, accepted(Some("device")));
        for guess in GUESSES {
            assert!(login(&access, &connect(Some("bob"), guess, THERE)).await.is_err());
        }
        assert_eq!(login(&access, &bob("b")).await, Err(Refusal::TooManyFailures));
        assert_eq!(login(&access, &device).await, accepted(Some("device")));
    }
}

#[tokio::test]
async fn wrong_passwords_count_against_the_name_in_the_certificate() {
    let mut files = Files::new(&[("ann", "a"), ("bob", "b")], None);
    files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({ "password": true }) });
    let access = files.open();
    let device =
        |user, password| ConnectInfo { certificate: certificate(user), ..connect(Some("device"), password, THERE) };
    for guess in ["b"].into_iter().chain(GUESSES) {
        assert!(login(&access, &device("ann", guess)).await.is_err());
    }
    assert_eq!(login(&access, &device("bob", "b")).await, accepted(Some("bob")));
    assert_eq!(login(&access, &device("ann", "a")).await, Err(Refusal::TooManyFailures));
}

/// Provider that takes the identity from the password, `TENANT:USER`, as from a JWT.
struct ByPassword;

#[async_trait]
impl Provider for ByPassword {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        let password = std::str::from_utf8(info.password.as_deref().unwrap()).unwrap();
        let (tenant, user) = password.split_once(':').unwrap();
        let tenant = TenantId::new(tenant.to_owned()).unwrap();
        Answer::Accept(Grant { tenant, user: UserName::new(user), ..Grant::default() })
    }
}

#[tokio::test]
async fn a_certificate_needs_the_credentials_of_its_own_user() {
    let providers = vec![ProviderSpec { name: "certificate".into(), options: json!({ "password": true }) }];
    let mut access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
    access.providers.push(("own".to_owned(), Arc::new(ByPassword)));
    for (name, password, is_accepted) in [
        ("ann", "default:ann", true),
        ("ann", "acme:ann", true),
        ("acme/ann", "acme:ann", true),
        ("ann", "default:bob", false),
        ("ann", "default:", false),
        ("acme/ann", "acme:bob", false),
        ("acme/ann", "other:ann", false),
        ("acme/ann", "default:ann", false),
        ("acme/ann", "other:acme/ann", false),
        ("acme/ann", "acme:acme/ann", true),
        ("acme/ann", "default:acme/ann", true),
        ("org:acme/ann", "other:org:acme/ann", false),
        ("org=acme/ann", "other:org=acme/ann", false),
        ("spiffe://plant/ann", "other:spiffe://plant/ann", true),
    ] {
        let info = ConnectInfo { certificate: certificate(name), ..connect(Some("bob"), password, THERE) };
        assert_eq!(login(&access, &info).await.is_ok(), is_accepted, "{name} {password}");
    }
    assert_eq!(login(&access, &connect(Some("ann"), "default:bob", THERE)).await, accepted(Some("bob")));
}

#[tokio::test]
async fn a_slash_in_a_subject_or_a_uri_names_no_tenant() {
    let mut params = rcgen::CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, "a/b");
    params.subject_alt_names.push(rcgen::SanType::URI("urn:plant:a/b".try_into().unwrap()));
    let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    for (name, password) in [("subject", "acme:CN=a/b"), ("uri", "acme:urn:plant:a/b")] {
        let options = json!({ "name": name, "password": true });
        let providers = vec![ProviderSpec { name: "certificate".into(), options }];
        let mut access = Access::open(AccessConfig { providers, ..AccessConfig::default() }).unwrap();
        access.providers.push(("own".to_owned(), Arc::new(ByPassword)));
        let certificate = Some(Bytes::copy_from_slice(certificate.der()));
        let info = ConnectInfo { certificate, ..connect(Some("bob"), password, THERE) };
        assert!(login(&access, &info).await.is_ok(), "{name}");
    }
}

#[test]
fn a_password_is_never_shown() {
    let shown = format!("{:?}", connect(Some("ann"), "hunter2", HERE));
    assert!(shown.contains("ann") && !shown.contains("hunter2") && !shown.contains("104"), "{shown}");
}

#[path = "access/cluster_rules_test.rs"]
mod cluster_rules_test;
#[path = "access/cluster_users_test.rs"]
mod cluster_users_test;
#[path = "access/listeners_test.rs"]
mod listeners_test;
