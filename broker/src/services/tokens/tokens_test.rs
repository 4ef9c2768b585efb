//! Tests of API tokens and dashboard logins.

use super::*;
use base_kv_api::testing::MemRange;
use dist_worker::DistCoproc;
use hermod_data_path::testing::{Cluster, until};
use metadata_store::{MetadataCoproc, Store};
use telemetry::Tokens as _;
use tempfile::TempDir;

const HOUR: u64 = 3_600_000;

/// A node whose own token is `own`.
struct Fixture {
    cluster: Cluster,
    store: Store,
    tokens: Tokens,
    directory: TempDir,
}

impl Fixture {
    async fn new() -> Self {
        Self::upgraded(&[]).await
    }

    /// Starts with the rows that an earlier release has gossiped.
    async fn upgraded(rows: &[(Key, Option<Row>)]) -> Self {
        let (cluster, directory) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
        let node = &cluster.members[0].node;
        let (coproc, feed) = MetadataCoproc::new(DistCoproc::new(node.run).0);
        let range = Arc::new(MemRange::new(coproc, Arc::clone(&node.clock)).unwrap());
        let store = Store::open(range, feed, node.run.node, Arc::clone(&node.calendar), directory.path());
        store.view().set_interim(rows);
        store.import().await.unwrap();
        let logins = SharedSettings::open("logins", LOGINS_MAX, directory.path(), NodeId(1), None);
        let tokens = Tokens::new(node, store.view(), logins, vec![OwnToken::new("own", "own")]);
        Self { cluster, store, tokens, directory }
    }

    fn restart(&self, own: &str) -> Tokens {
        let logins = SharedSettings::open("logins", LOGINS_MAX, self.directory.path(), NodeId(1), None);
        Tokens::new(&self.tokens.node, self.store.view(), logins, vec![OwnToken::new("own", own)])
    }

    fn editor(&self) -> Editor<'_> {
        Editor::committing(&self.store, None)
    }

    fn editor_with(&self, secret: &str) -> Editor<'_> {
        let Holder { name, role, tenant, version: token_version } = self.tokens.find(secret.as_bytes()).unwrap();
        let (address, is_confined) = (([127, 0, 0, 1], 1).into(), tenant.is_some());
        let caller = Caller { name, address, role, tenant, is_confined, token_version, requires_commit: false };
        Editor::new(&self.store, None, self.tokens.author(&caller))
    }

    async fn add(&self, token: Token) -> String {
        add(&self.editor(), token).await.unwrap().token
    }

    fn holder(&self, secret: &str) -> Option<(String, Role)> {
        self.tokens.find(secret.as_bytes()).map(|holder| (holder.name, holder.role))
    }
}

fn token(name: &str, tenant: Option<&str>) -> Token {
    let tenant = tenant.map(str::to_owned);
    Token { name: name.into(), role: "view".into(), until_millis: None, duration_millis: None, tenant }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_valid_until_it_is_replaced_or_removed_and_is_stored_as_a_hash() {
    let (node, cluster) = (Fixture::new().await, TenantId::default());
    let (replaced, secret) = (node.add(token("wall", None)).await, node.add(token("wall", None)).await);
    assert_eq!(node.holder(&secret), Some(("wall".into(), Role::View)));
    assert_eq!(node.holder("own"), Some(("own".into(), Role::Administer)));
    assert_eq!([node.holder("another"), node.holder(&replaced)], [None, None]);
    assert!(!node.store.view().cached_row(&key(None, "wall").unwrap()).unwrap().value.contains(&secret));
    assert_eq!(node.tokens.list(&cluster), [token("wall", None)]);
    assert!(remove(&node.editor(), &cluster, "wall").await.unwrap());
    assert_eq!(node.holder(&secret), None);
    let wrong = add(&node.editor(), Token { role: "root".into(), ..token("x", None) }).await;
    assert!(matches!(wrong, Err(AskError::Refused(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_expires_by_the_clock_of_the_cluster() {
    let node = Fixture::new().await;
    let secret = node.add(Token { until_millis: Some(node.tokens.now().0 + HOUR), ..token("wall", None) }).await;
    assert!(node.holder(&secret).is_some());
    node.cluster.correct_date(Duration::from_millis(2 * HOUR));
    assert!(node.holder(&secret).is_none() && node.tokens.list(&TenantId::default()).is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_ends_with_its_token_or_when_the_person_logs_out() {
    let node = Fixture::new().await;
    let (tokens, secret) = (&node.tokens, node.add(token("wall", None)).await);
    let log_in = async |secret: &str| tokens.log_in(secret.as_bytes()).await.unwrap();
    let (first, second, own) = (log_in(&secret).await, log_in(&secret).await, log_in("own").await);
    let view = tokens.find(secret.as_bytes());
    assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (view.clone(), view.clone()));
    assert_eq!((tokens.find_login(&secret), tokens.find(first.as_bytes())), (None, None), "each has its purpose");
    tokens.log_out(&first).await;
    assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (None, view));
    node.add(token("wall", None)).await;
    assert_eq!(tokens.find_login(&second), None);
    // After a restart with another token of its own, the node refuses the login with the earlier one.
    assert!(node.restart("own").find_login(&own).is_some());
    assert_eq!(node.restart("another").find_login(&own), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_survives_an_upgrade_but_does_not_return_with_its_restored_token() {
    let (key, value) = (key(None, "wall").unwrap(), json!({"hash": hash(b"secret"), "role": "view"}).to_string());
    let version = Version { number: 1, node: NodeId(1) };
    let row = Row { version, created: version, changed: WallMs(1), until: None, value: value.clone() };
    let node = Fixture::upgraded(&[(key.clone(), Some(row))]).await;
    let earlier = json!({ "proof": proof("earlier", &hash(b"secret")), "untilMillis": u64::MAX });
    node.tokens.logins.set(&hash(b"earlier"), earlier).await.unwrap();
    let logins = ["earlier", &node.tokens.log_in(b"secret").await.unwrap()];
    let are_valid = || logins.map(|login| node.tokens.find_login(login).is_some_and(|holder| holder.name == "wall"));
    assert_eq!(are_valid(), [true; 2]);

    assert!(remove(&node.editor(), &key.tenant, "wall").await.unwrap());
    let restore = |draft: &mut metadata_store::Draft<'_>| {
        draft.put(key.clone(), value.clone(), None);
        Ok(())
    };
    node.editor().edit("restore a backup", restore).await.unwrap();
    assert!(node.holder("secret").is_some());
    assert_eq!(are_valid(), [false; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_login_replaces_the_oldest_of_the_token_with_the_most() {
    for tenant in [Some("acme"), None] {
        let node = Fixture::new().await;
        let (tokens, secret) = (&node.tokens, node.add(token("eve", tenant)).await);
        let (own, first) = (tokens.log_in(b"own").await.unwrap(), tokens.log_in(secret.as_bytes()).await.unwrap());
        // Logins of the same millisecond are equally old.
        let then = std::time::Instant::now();
        until("the clock has advanced", || then.elapsed().as_millis() > 1).await;
        let mut last = String::new();
        for _ in 0..LOGINS_MAX {
            last = tokens.log_in(secret.as_bytes()).await.unwrap();
        }
        assert_eq!([own, first, last].map(|login| tokens.find_login(&login).is_some()), [true, false, true]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_can_log_in_although_there_are_too_many_logins() {
    let node = Fixture::new().await;
    let logins = SharedSettings::open("logins", 2 * LOGINS_MAX, node.directory.path(), NodeId(1), None);
    let login = |at: usize| (format!("{at:03}"), json!({ "proof": "", "untilMillis": u64::MAX }));
    logins.set_all((0..LOGINS_MAX + 3).map(login).collect(), &Expected::new()).await.unwrap();
    let tokens = node.restart("own");
    let login = tokens.log_in(b"own").await.unwrap();
    assert!(tokens.find_login(&login).is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_can_log_in_while_the_disk_fails() {
    let Fixture { tokens, directory, cluster: _cluster, .. } = Fixture::new().await;
    drop(directory);
    for _ in 0..=LOGINS_MAX {
        let login = tokens.log_in(b"own").await.unwrap();
        assert!(tokens.find_login(&login).is_some());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_tenant_has_its_own_tokens_which_older_nodes_cannot_use() {
    let (node, acme) = (Fixture::new().await, TenantId::new("acme").unwrap());
    let secret = node.add(token("eve", Some("acme"))).await;
    let stored = node.store.view().cached_row(&key(Some("acme"), "eve").unwrap()).unwrap().value;
    assert!(!stored.contains("\"hash\""), "older nodes compare this field: {stored}");
    node.add(token("eve", Some("zeta"))).await;
    node.add(token("eve", None)).await;
    assert!(matches!(add(&node.editor(), token("eve", Some("default"))).await, Err(AskError::Refused(_))));
    assert_eq!(node.tokens.find(secret.as_bytes()).unwrap().tenant.as_deref(), Some("acme"));
    assert_eq!(node.tokens.list(&acme), [token("eve", Some("acme"))]);
    assert!(remove(&node.editor(), &acme, "eve").await.unwrap());
    assert_eq!(node.tokens.list(&TenantId::default()), [token("eve", None), token("eve", Some("zeta"))]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_token_of_a_tenant_adds_tokens_up_to_its_limit_and_none_after_its_removal() {
    let node = Fixture::new().await;
    let portal = node.editor_with(&node.add(token("portal", Some("acme"))).await);
    let status = async |name: &str| match add(&portal, token(name, Some("acme"))).await {
        Err(AskError::Status(status, _)) => status.as_u16(),
        added => added.map(|_| 200).unwrap(),
    };
    for number in 1..20 {
        assert_eq!(status(&number.to_string()).await, 200);
    }
    assert_eq!([status("20").await, status("19").await], [409, 200]);
    node.add(token("by the operator", Some("acme"))).await;
    remove(&node.editor(), &TenantId::new("acme").unwrap(), "portal").await.unwrap();
    assert_eq!(status("19").await, 401);
}
