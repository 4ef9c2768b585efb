//! Tests of the users of the cluster.

use super::*;
use crate::{Account, UserSource, UsersUnavailable};
use serde_json::Value;
use std::collections::BTreeMap;

type Stored = BTreeMap<(TenantId, String), String>;

/// Stored users; `None` while they can't be read. The number is the incarnation of all of them.
#[derive(Clone)]
struct Source(Arc<Mutex<Option<Stored>>>, Arc<AtomicU64>);

impl Source {
    fn read<T>(&self, with: impl FnOnce(&Stored) -> T) -> Result<T, UsersUnavailable> {
        self.0.lock().as_ref().map(with).ok_or(UsersUnavailable)
    }
}

impl UserSource for Source {
    fn get(&self, tenant: &TenantId, name: &str) -> Result<Option<String>, UsersUnavailable> {
        self.read(|users| users.get(&(tenant.clone(), name.to_owned())).cloned())
    }

    fn incarnation(&self, _: &TenantId, _: &str) -> Result<Option<u64>, UsersUnavailable> {
        self.read(|_| Some(self.1.load(Ordering::Relaxed)))
    }

    fn near(&self, _: &TenantId, _: &str) -> Result<Option<String>, UsersUnavailable> {
        self.read(|users| users.values().next().cloned())
    }

    fn tenants(&self, _: usize) -> Result<Vec<TenantId>, UsersUnavailable> {
        self.read(|users| users.keys().map(|(tenant, _)| tenant.clone()).collect())
    }
}

/// A node that also has the user ann in a file, with the password `file`.
struct Node {
    access: Access,
    users: ClusterUsers,
    source: Source,
    files: Files,
}

impl Node {
    fn new(rules: Option<&str>) -> Self {
        let (users, source) =
            (ClusterUsers::default(), Source(Arc::new(Mutex::new(Some(Stored::new()))), Arc::default()));
        users.read_from(source.clone());
        let mut files = Files::new(&[("ann", "file")], rules);
        files.config.providers.insert(0, ProviderSpec { name: "clusterUsers".into(), options: json!({}) });
        files.config.cluster_users = users.clone();
        Self { access: files.open(), users, source, files }
    }

    /// Returns whether connected clients have to be checked again.
    fn store(&self, login: &str, json: Option<String>) -> bool {
        let (tenant, name) = ClusterUsers::split_login(login).unwrap_or((TenantId::default(), login));
        let id = (tenant, name.to_owned());
        match json {
            Some(json) => self.source.0.lock().as_mut().unwrap().insert(id.clone(), json),
            None => self.source.0.lock().as_mut().unwrap().remove(&id),
        };
        self.users.changed(Some(&[id]))
    }

    fn set(&self, login: &str, password: &str, acl: Option<Value>) -> bool {
        let hash = hash_password(password.as_bytes(), HashCost::minimal()).unwrap();
        self.store(login, Some(Account::new(&hash, acl).unwrap().to_json()))
    }

    async fn connect(&self, login: &str, password: &'static str) -> Result<Principal, Refusal> {
        match self.access.login(&connect(Some(login), password, HERE)).await {
            Decision::Accept(grant, accepted) => Ok(Principal {
                tenant: grant.tenant,
                user: grant.user,
                accepted: Some(accepted),
                ..principal(None, "c")
            }),
            Decision::Refuse(refusal) => Err(refusal),
            Decision::Continue(_) => unreachable!(),
        }
    }

    fn may_publish(&self, client: &Principal, name: &str) -> bool {
        self.access.permissions(client).may_publish(&topic(name), Q1, false)
    }
}

#[tokio::test]
async fn a_name_in_the_cluster_and_in_a_file_belongs_to_the_cluster() {
    let node = Node::new(None);
    let logs_in = async |name, password| node.connect(name, password).await.map(drop);
    assert!(node.users.is_in_use());
    assert_eq!([logs_in("ann", "file").await, logs_in("ann", "cluster").await], [Ok(()), Err(Refusal::BadCredentials)]);
    // The change is in force at once, also for a password that was wrong a moment ago.
    node.set("ann", "cluster", None);
    node.set("bob", "b", None);
    assert_eq!([logs_in("ann", "file").await, logs_in("ann", "cluster").await], [Err(Refusal::BadCredentials), Ok(())]);
    assert_eq!(logs_in("bob", "b").await, Ok(()));
    node.store("ann", None);
    node.store("bob", None);
    assert_eq!([logs_in("ann", "file").await, logs_in("bob", "b").await], [Ok(()), Err(Refusal::BadCredentials)]);
}

#[tokio::test]
async fn a_certificate_does_not_let_the_user_of_a_tenant_into_the_default_one() {
    let mut node = Node::new(None);
    node.files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({}) });
    let access = node.files.open();
    node.set("acme/ann", "a", None);
    let of = |name| ConnectInfo { certificate: certificate(name), ..connect(None, "", THERE) };
    assert!(matches!(login(&access, &of("acme/ann")).await, Err(Refusal::Invalid(why)) if why.contains("tenant")));
    let Decision::Accept(grant, accepted) = access.login(&of("acme/bob")).await else { panic!("bob is refused") };
    let bob = Principal { user: grant.user, accepted: Some(accepted), ..principal(None, "c") };
    assert!(access.permissions(&bob).may_connect());
    assert!(node.set("acme/bob", "b", None) && !access.permissions(&bob).may_connect());

    *node.source.0.lock() = None;
    assert_eq!(login(&access, &of("acme/ann")).await, Err(Refusal::Unavailable));
}

#[test]
fn a_certificate_with_the_name_of_a_user_gets_no_will_past_the_rules_of_that_user() {
    let mut node = Node::new(None);
    node.files.config.providers.insert(0, ProviderSpec { name: "certificate".into(), options: json!({}) });
    node.set("bob", "b", Some(json!({"pub": ["open"]})));
    let (access, bob) = (node.files.open(), principal(Some("bob"), "c"));
    let allows = |name| access.allows_will(&bob, WillRules::ClusterUser(0), ListenerTag::UNKNOWN, &will_to(name));
    assert_eq!(["open", "denied"].map(allows), [true, false]);
}

#[test]
fn the_own_rules_of_a_user_apply_to_its_will_after_the_last_node_with_its_listener_is_evicted() {
    let mut node = Node::new(None);
    node.files.config.providers.clear();
    node.set("bob", "b", Some(json!({"pub": ["open"]})));
    let (access, bob, listener) = (node.files.open(), principal(Some("bob"), "c"), ListenerTag::new("gateway", true));
    let allows = |name| access.allows_will(&bob, WillRules::ClusterUser(0), listener, &will_to(name));
    assert_eq!(["open", "denied"].map(allows), [true, false]);
}

#[tokio::test]
async fn a_client_logs_in_again_if_an_earlier_file_gains_its_name() {
    let mut node = Node::new(None);
    node.files.config.providers.reverse();
    node.access = node.files.open();
    node.set("bob", "b", None);
    let bob = node.connect("bob", "b").await.unwrap();
    assert!(node.access.permissions(&bob).may_connect());
    node.files.write("users", &format!("bob:{}\n", hash_password(b"other", HashCost::minimal()).unwrap()));
    node.access.reload().unwrap();
    assert!(!node.access.permissions(&bob).may_connect());
}

#[tokio::test]
async fn a_client_from_the_file_follows_its_user_into_the_cluster() {
    let node = Node::new(None);
    let ann = node.connect("ann", "file").await.unwrap();
    assert!(!node.set("bob", "x", None) && node.may_publish(&ann, "other"));
    assert!(node.set("ann", "file", Some(json!({ "pub": ["own"] }))));
    node.files.write("users", &format!("eve:{}\n", hash_password(b"e", HashCost::minimal()).unwrap()));
    node.access.reload().unwrap();
    assert_eq!(["own", "other"].map(|topic| node.may_publish(&ann, topic)), [true, false]);
    assert!(node.store("ann", None) && !node.access.permissions(&ann).may_connect());
}

#[tokio::test]
async fn a_user_who_stays_absent_causes_a_recheck_only_if_a_client_has_logged_in_with_it() {
    let node = Node::new(None);
    let of_file = node.connect("ann", "file").await.unwrap();
    assert!(!node.users.changed(None));

    // The user is added, logs in and is removed, before the node handles either change.
    let account = Account::new(&hash_password(b"cluster", HashCost::minimal()).unwrap(), None).unwrap();
    node.set("bob", "x", None);
    node.source.0.lock().as_mut().unwrap().insert((TenantId::default(), "ann".into()), account.to_json());
    let of_cluster = node.connect("ann", "cluster").await.unwrap();
    assert!(node.store("ann", None) && !node.users.changed(None));
    assert_eq!([&of_file, &of_cluster].map(|client| node.access.permissions(client).may_connect()), [true, false]);
}

#[tokio::test]
async fn users_of_the_cluster_have_their_own_rules_or_those_of_the_node() {
    let node = Node::new(Some("rules: [{allow: publish, topics: 'node'}]"));
    node.set("own", "x", Some(json!({ "pub": ["own/%u"] })));
    node.set("both", "x", Some(json!([{ "permission": "allow", "action": "publish", "topic": "own/%u" }])));
    node.set("plain", "x", None);
    for (user, may) in [("own", [true, false]), ("both", [true, true]), ("plain", [false, true])] {
        for client in [node.connect(user, "x").await.unwrap(), principal(Some(user), "c")] {
            assert_eq!([&format!("own/{user}"), "node"].map(|topic| node.may_publish(&client, topic)), may, "{user}");
        }
    }
    let before = node.access.generation_of_all();
    node.store("own", None);
    assert!(node.access.generation_of_all() > before);
    assert!(!node.access.permissions(&principal(Some("own"), "c")).may_connect());
}

#[tokio::test]
async fn only_new_rights_of_a_connected_user_make_clients_compile_their_rules_again() {
    let (node, rules) = (Node::new(None), |topic| Some(json!({ "pub": [topic] })));
    node.set("acme/bob", "x", rules("a"));
    let (bob, before) = (node.connect("acme/bob", "x").await.unwrap(), node.access.generation());
    assert!(!node.set("acme/eve", "x", None) && !node.set("acme/bob", "new", rules("a")) && !node.users.changed(None));
    assert!(node.access.generation() == before && node.may_publish(&bob, "a"));

    assert!(node.set("acme/bob", "new", rules("b")) && node.access.generation() > before);
    assert_eq!(["a", "b"].map(|topic| node.may_publish(&bob, topic)), [false, true]);
    assert!(node.store("acme/bob", None) && !node.access.permissions(&bob).may_connect());
    drop(bob);
    assert!(!node.set("acme/bob", "x", None), "the user has left the memory with its last client");
}

#[tokio::test]
async fn a_user_of_a_tenant_logs_in_only_with_the_name_of_the_tenant() {
    let node = Node::new(None);
    node.set("bob", "x", None);
    assert!(!node.access.has_tenants());
    node.set("acme/eve", "x", None);
    let eve = node.connect("acme/eve", "x").await.unwrap();
    assert_eq!((eve.tenant.as_str(), eve.user.as_deref()), ("acme", Some("eve")));
    assert_eq!(
        ["acme/eve", "acme/bob", "bob"].map(|it| node.access.tenant_of_login(it)),
        [Some(eve.tenant), None, None]
    );
    for login in ["eve", "acme\0eve", "acme/bob", "default/bob"] {
        assert_eq!(node.connect(login, "x").await.err(), Some(Refusal::BadCredentials), "{login:?}");
    }
}

#[tokio::test]
async fn users_that_cannot_be_read_do_not_log_in_but_stay_connected() {
    let node = Node::new(None);
    node.set("bob", "x", None);
    let bob = node.connect("bob", "x").await.unwrap();
    node.store("ann", Some("damaged".to_owned()));
    assert_eq!(node.connect("ann", "file").await.err(), Some(Refusal::BadCredentials));

    *node.source.0.lock() = None;
    assert!(!node.users.changed(None) && node.may_publish(&bob, "a"));
    assert_eq!(node.connect("bob", "x").await.err(), Some(Refusal::Unavailable));
}

#[test]
fn a_tenant_lacks_a_user_only_if_no_provider_can_have_it() {
    let (node, acme) = (Node::new(None), TenantId::new("acme").unwrap());
    node.set("acme/bob", "x", None);
    assert_eq!(["bob", "ann"].map(|user| node.access.tenant_lacks_user(&acme, user)), [false, true]);
    assert!(!node.access.tenant_lacks_user(&TenantId::default(), "ann"));
    assert!(!node.files.open().with_providers([Arc::new(ByPassword) as _]).tenant_lacks_user(&acme, "ann"));
    *node.source.0.lock() = None;
    assert!(!node.access.tenant_lacks_user(&acme, "ann"));
}

#[test]
fn the_certificate_provider_does_not_hide_other_rights_of_a_stored_session() {
    let node = Node::new(None);
    node.set("bob", "x", Some(json!({ "pub": ["own/bob"] })));
    let mut files = Files::new(&[], Some("rules: [{allow: publish, topics: node}]"));
    let spec = |name: &str| ProviderSpec { name: name.into(), options: json!({}) };
    files.config.providers = vec![spec("certificate"), spec("clusterUsers")];
    files.config.cluster_users = node.users.clone();
    let may = |access: &Access, user: &str| {
        let stored = access.of_stored(&principal(Some(user), "c"));
        ["own/bob", "node"].map(|name| stored.iter().any(|rights| rights.may_publish(&topic(name), Q1, false)))
    };
    let access = files.open();
    assert_eq!([may(&access, "bob"), may(&access, "device")], [[true, true], [false, true]]);
    assert_eq!(may(&access.with_providers([Arc::new(ByName(OWN_RULES)) as _]), "key-1"), [true, true]);
}

#[tokio::test]
async fn a_new_user_with_the_same_name_does_not_revive_the_clients_of_a_removed_one() {
    let node = Node::new(None);
    node.set("bob", "leaked", None);
    let old = node.connect("bob", "leaked").await.unwrap();
    node.store("bob", None);
    node.set("bob", "new", None);
    let new = node.connect("bob", "new").await.unwrap();
    assert_eq!([&old, &new].map(|client| node.access.permissions(client).may_connect()), [false, true]);

    // A node that was cut off learns of the removal and the addition at once.
    drop(old);
    node.source.1.fetch_add(1, Ordering::Relaxed);
    assert!(node.set("bob", "newer", None) && !node.access.permissions(&new).may_connect());
}

pub(super) fn will_to(name: &str) -> base_types::Message {
    let (payload, properties) = Default::default();
    base_types::Message {
        topic: topic(name),
        payload,
        qos: Q1,
        retain: false,
        properties,
        expires_at: None,
        publisher: None,
    }
}

#[tokio::test]
async fn the_rules_apply_to_the_will_of_a_removed_user_although_a_jwt_could_have_its_name() {
    let files = Files::new(&[("ann", "a")], Some("rules: [{allow: publish, topics: open}]"));
    let access = files.open().with_providers([Arc::new(ByName(OWN_RULES)) as _]);
    let Decision::Accept(_, accepted) = access.login(&connect(Some("ann"), "a", HERE)).await else { panic!("refused") };
    let stored = principal(Some("ann"), "c");
    let rules = access.will_rules(&Principal { accepted: Some(accepted), ..stored.clone() }, &will_to("open")).unwrap();
    files.write("users", &format!("bob:{}\n", hash_password(b"b", HashCost::minimal()).unwrap()));
    access.reload().unwrap();
    assert_eq!(
        ["open", "denied"].map(|name| access.allows_will(&stored, rules, ListenerTag::UNKNOWN, &will_to(name))),
        [true, false]
    );
}
