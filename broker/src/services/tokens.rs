//! Access tokens for the HTTP port, and logins to the dashboard. The nodes store only hashes of the tokens, not the
//! tokens themselves.
//!
//! The token of a tenant has its hash in the field `tenantHash` instead of `hash`. So a node that does not know such
//! tokens refuses them, and never takes one for a token of the whole cluster.

use crate::cluster::{AgreeError, SharedSettings};
use crate::services::errors::{not_agreed, refused};
use base_types::TenantId;
use management::model::{NewToken, Token};
use mqtt_auth::{PasswordError, random_password};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use telemetry::{Holder, LoginFuture, Role};
use tracing::warn;

/// Maximum length of the name of a token, in bytes.
const NAME_MAX: usize = 64;
/// Maximum number of logins to the dashboard on all nodes together.
pub(crate) const LOGINS_MAX: usize = 200;
/// Maximum number of tokens for the HTTP interface.
pub(crate) const TOKENS_MAX: usize = 200;
/// Time after which a person has to log in to the dashboard again.
const LOGIN_KEPT: Duration = Duration::from_secs(30 * 24 * 3600);

/// Reason why a token can't be created.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    /// The name or the role of the token is invalid.
    #[error("{0}")]
    Wrong(String),
    /// The system provides no random numbers.
    #[error(transparent)]
    Random(#[from] PasswordError),
    /// The token could not be stored.
    #[error(transparent)]
    Agree(#[from] AgreeError),
}

/// Tokens for the HTTP port, and the logins of browsers with these tokens.
#[derive(Clone)]
pub(crate) struct Tokens {
    /// Tokens that operators have created.
    created: Arc<SharedSettings>,
    logins: Arc<SharedSettings>,
    own: Arc<[OwnToken]>,
}

/// Token that belongs to this node, and permits everything: the one in its configuration, or the one in its data
/// directory.
pub(crate) struct OwnToken {
    name: &'static str,
    hash: String,
}

impl OwnToken {
    pub(crate) fn new(name: &'static str, token: &str) -> Self {
        Self { name, hash: hash(token.as_bytes()) }
    }
}

/// Returns the hash of a token. A quick hash is enough, because a token is long and random.
fn hash(token: &[u8]) -> String {
    digest(&SHA256, token).as_ref().iter().fold(String::new(), |mut text, byte| {
        // Writing to a String cannot fail.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

/// Returns the key under which the nodes store a token. The default tenant stands for the whole cluster. Neither a
/// tenant nor a name contains the separator.
fn key(tenant: &TenantId, name: &str) -> String {
    if *tenant == TenantId::default() { name.to_owned() } else { format!("{}\0{name}", tenant.as_str()) }
}

/// Returns the tenant and the name of the token that is stored under a key.
pub(crate) fn split_key(key: &str) -> (Option<&str>, &str) {
    key.split_once('\0').map_or((None, key), |(tenant, name)| (Some(tenant), name))
}

/// Returns the field that has the hash of a token.
fn hash_field(key: &str) -> &'static str {
    if split_key(key).0.is_some() { "tenantHash" } else { "hash" }
}

fn now_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

impl Tokens {
    pub(crate) fn new(created: Arc<SharedSettings>, logins: Arc<SharedSettings>, own: Vec<OwnToken>) -> Self {
        Self { created, logins, own: own.into() }
    }

    /// Returns the tokens that operators have created, as the nodes share them.
    pub(crate) fn created(&self) -> Arc<SharedSettings> {
        Arc::clone(&self.created)
    }

    /// Returns the holder of the first valid token whose hash fulfils a condition.
    fn find_by(&self, is_it: impl Fn(&str) -> bool) -> Option<Holder> {
        if let Some(own) = self.own.iter().find(|own| is_it(&own.hash)) {
            return Some(Holder::of_cluster(own.name, Role::Administer));
        }
        let (now, entries) = (now_millis(), self.created.entries().borrow().clone());
        let is_valid = |value: &Value| value["untilMillis"].as_u64().is_none_or(|until| until > now);
        let (key, entry) = entries
            .iter()
            .find(|(key, entry)| entry.value[hash_field(key)].as_str().is_some_and(&is_it) && is_valid(&entry.value))?;
        let ((tenant, name), role) = (split_key(key), Role::named(entry.value["role"].as_str()?)?);
        Some(Holder { name: name.to_owned(), role, tenant: tenant.map(str::to_owned) })
    }

    /// Makes room for another login, by ending the oldest ones of the tenant with the most logins if there are too
    /// many.
    async fn limit_logins(&self) -> Result<(), AgreeError> {
        let entries = self.logins.entries().borrow().clone();
        let mut by_tenant: BTreeMap<Option<&str>, Vec<_>> = BTreeMap::new();
        for (id, entry) in entries.iter().filter(|(_, entry)| !entry.value.is_null()) {
            by_tenant.entry(entry.value["tenant"].as_str()).or_default().push((entry.version, id));
        }
        by_tenant.values_mut().for_each(|logins| logins.sort_unstable_by(|a, b| b.cmp(a)));
        // There can be several too many: people may log in on several nodes at the same time.
        let surplus = (by_tenant.values().map(Vec::len).sum::<usize>() + 1).saturating_sub(LOGINS_MAX);
        let oldest = |_| by_tenant.values_mut().max_by_key(|logins| logins.len())?.pop();
        let ended = (0..surplus).filter_map(oldest).map(|(_, id)| (id.clone(), Value::Null)).collect();
        self.logins.set_all(ended).await
    }

    /// Returns the valid tokens of a tenant. For the default tenant, returns all tokens.
    pub(crate) fn list(&self, of: &TenantId) -> Vec<Token> {
        let now = now_millis();
        let entries = self.created.entries().borrow().clone();
        let token = |key: &str, value: &Value| {
            let (tenant, name) = split_key(key);
            let until_millis = value["untilMillis"].as_u64();
            let role = value["role"].as_str()?.to_owned();
            let is_wanted = *of == TenantId::default() || tenant == Some(of.as_str());
            let token = Token { name: name.to_owned(), role, until_millis, tenant: tenant.map(str::to_owned) };
            (is_wanted && until_millis.is_none_or(|until| until > now)).then_some(token)
        };
        entries.iter().filter_map(|(key, entry)| token(key, &entry.value)).collect()
    }

    /// Creates a token. It replaces a token with the same name and tenant.
    pub(crate) async fn add(&self, token: Token) -> Result<NewToken, TokenError> {
        let Token { name, role, until_millis, tenant } = token;
        let tenant = tenant.map(TenantId::new).transpose().map_err(|error| TokenError::Wrong(error.to_string()))?;
        if tenant == Some(TenantId::default()) {
            let why = "a token can't be confined to the default tenant, which has the events of the cluster and the bans \
                       of addresses; name another tenant, or none";
            return Err(TokenError::Wrong(why.to_owned()));
        }
        let key = key(&tenant.unwrap_or_default(), &name);
        if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
            return Err(TokenError::Wrong(format!(
                "the name of a token must have 1 to {NAME_MAX} bytes, without control characters"
            )));
        }
        if Role::named(&role).is_none() {
            let known = Role::ALL.map(Role::name).join(", ");
            return Err(TokenError::Wrong(format!("there is no role {role:?}; the roles are {known}")));
        }
        let secret = random_password()?;
        let value = json!({ hash_field(&key): hash(secret.as_bytes()), "role": role, "untilMillis": until_millis });
        match self.created.set(&key, value).await {
            Ok(()) => {}
            // The token is valid nevertheless, and nobody could learn its secret later.
            Err(error @ (AgreeError::Unconfirmed(_) | AgreeError::Write { .. })) => {
                warn!(%error, "the new token {name:?} is not stored on all nodes yet: {error}");
            }
            Err(error) => return Err(error.into()),
        }
        Ok(NewToken { token: secret })
    }

    /// Removes a token. Returns whether the token existed.
    pub(crate) async fn remove(&self, tenant: &TenantId, name: &str) -> Result<bool, AgreeError> {
        let key = key(tenant, name);
        if self.created.get(&key).value.is_null() {
            return Ok(false);
        }
        self.created.set(&key, Value::Null).await.map(|()| true)
    }

    /// Removes all tokens of a tenant, and returns their number. Tokens for the whole cluster belong to no tenant.
    pub(crate) async fn remove_tenant(&self, tenant: &TenantId) -> Result<usize, AgreeError> {
        let tokens = self.list(tenant).into_iter().filter(|token| token.tenant.as_deref() == Some(tenant.as_str()));
        let removed: Vec<_> = tokens.map(|token| (key(tenant, &token.name), Value::Null)).collect();
        let count = removed.len();
        self.created.set_all(removed).await.map(|()| count)
    }
}

/// Returns the proof that a login was made with the token that has this hash. Without the id of the login, which only
/// the browser has, nobody can find the token by trying.
fn proof(login: &str, token_hash: &str) -> String {
    hash(format!("{login} {token_hash}").as_bytes())
}

impl telemetry::Tokens for Tokens {
    fn find(&self, token: &[u8]) -> Option<Holder> {
        let hash = hash(token);
        self.find_by(|other| other == hash)
    }

    fn find_login(&self, login: &str) -> Option<Holder> {
        let entry = self.logins.get(&hash(login.as_bytes()));
        let proven = entry.value["proof"].as_str()?;
        let is_valid = entry.value["untilMillis"].as_u64().is_some_and(|until| until > now_millis());
        self.find_by(|token| is_valid && proof(login, token) == proven)
    }

    fn log_in<'a>(&'a self, token: &'a [u8]) -> LoginFuture<'a, Result<String, String>> {
        Box::pin(async move {
            let login = random_password().map_err(|error| error.to_string())?;
            let until = now_millis() + LOGIN_KEPT.as_secs() * 1000;
            let mut value = json!({ "proof": proof(&login, &hash(token)), "untilMillis": until });
            if let Some(tenant) = self.find(token).and_then(|holder| holder.tenant) {
                value["tenant"] = tenant.into();
            }
            // If this makes no room, the next change fails.
            drop(self.limit_logins().await);
            match self.logins.set(&hash(login.as_bytes()), value).await {
                // The login is valid. A node that does not answer learns of it later, and a node with a full disk
                // forgets it when it restarts.
                Ok(()) | Err(AgreeError::Unconfirmed(_) | AgreeError::Write { .. }) => Ok(login),
                Err(error) => Err(error.to_string()),
            }
        })
    }

    fn log_out<'a>(&'a self, login: &'a str) -> LoginFuture<'a, ()> {
        Box::pin(async move {
            let id = hash(login.as_bytes());
            if !self.logins.get(&id).value.is_null()
                && let Err(error) = self.logins.set(&id, Value::Null).await
            {
                warn!(%error, "the end of a login to the dashboard is not known to all nodes");
            }
        })
    }
}

impl From<TokenError> for management::AskError {
    fn from(error: TokenError) -> Self {
        match error {
            TokenError::Agree(error) => not_agreed(error),
            error => refused(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::NodeId;
    use std::path::Path;
    use telemetry::Tokens as _;

    fn open(folder: &Path, own: &str) -> Tokens {
        let settings = |name, max| SharedSettings::open(name, max, folder, NodeId(1), None);
        Tokens::new(settings("tokens", 10), settings("logins", LOGINS_MAX), vec![OwnToken::new("own", own)])
    }

    #[tokio::test]
    async fn a_token_is_valid_until_it_ends_or_is_removed_and_is_stored_as_a_hash() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "of this node");
        let new = |name: &str, role: &str, until_millis| Token {
            name: name.into(),
            role: role.into(),
            until_millis,
            tenant: None,
        };
        let secret = tokens.add(new("wall", "view", None)).await.unwrap().token;
        assert_eq!(tokens.find(secret.as_bytes()), Some(Holder::of_cluster("wall", Role::View)));
        assert_eq!(tokens.find(b"of this node"), Some(Holder::of_cluster("own", Role::Administer)));
        assert_eq!(tokens.find(b"another"), None);
        let stored = std::fs::read_to_string(folder.path().join("tokens.json")).unwrap();
        assert!(stored.contains("wall") && !stored.contains(&secret));
        let old = tokens.add(new("old", "operate", Some(now_millis() - 1))).await.unwrap().token;
        assert_eq!(tokens.find(old.as_bytes()), None);
        assert_eq!(tokens.list(&TenantId::default()), [new("wall", "view", None)]);
        assert!(tokens.remove(&TenantId::default(), "wall").await.unwrap());
        assert_eq!(tokens.find(secret.as_bytes()), None);
        assert!(matches!(tokens.add(new("x", "root", None)).await, Err(TokenError::Wrong(_))));
    }

    #[tokio::test]
    async fn a_login_ends_with_its_token_or_when_the_person_logs_out() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "of this node");
        let wall = Token { name: "wall".into(), role: "view".into(), until_millis: None, tenant: None };
        let secret = tokens.add(wall).await.unwrap().token;
        let (first, second) =
            (tokens.log_in(secret.as_bytes()).await.unwrap(), tokens.log_in(secret.as_bytes()).await.unwrap());
        let own = tokens.log_in(b"of this node").await.unwrap();
        let view = Some(Holder::of_cluster("wall", Role::View));
        assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (view.clone(), view.clone()));
        assert_eq!((tokens.find_login(&secret), tokens.find(first.as_bytes())), (None, None), "each has its purpose");
        tokens.log_out(&first).await;
        assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (None, view));
        tokens.remove(&TenantId::default(), "wall").await.unwrap();
        assert_eq!(tokens.find_login(&second), None);
        // After a restart with another token of its own, the node refuses the login with the earlier one.
        assert!(open(folder.path(), "of this node").find_login(&own).is_some());
        assert_eq!(open(folder.path(), "another").find_login(&own), None);
    }

    #[tokio::test]
    async fn a_new_login_replaces_the_oldest_of_too_many() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "own");
        let first = tokens.log_in(b"own").await.unwrap();
        // Logins of the same millisecond are equally old.
        let then = now_millis();
        hermod_data_path::testing::until("the clock has advanced", || now_millis() > then).await;
        let mut last = String::new();
        for _ in 0..LOGINS_MAX {
            last = tokens.log_in(b"own").await.unwrap();
        }
        assert!(tokens.find_login(&first).is_none() && tokens.find_login(&last).is_some());
    }

    #[tokio::test]
    async fn a_person_can_log_in_although_there_are_too_many_logins() {
        let folder = tempfile::tempdir().unwrap();
        let logins = SharedSettings::open("logins", 2 * LOGINS_MAX, folder.path(), NodeId(1), None);
        let login = |at: usize| (format!("{at:03}"), json!({ "proof": "", "untilMillis": u64::MAX }));
        logins.set_all((0..LOGINS_MAX + 3).map(login).collect()).await.unwrap();
        let tokens = open(folder.path(), "own");
        let login = tokens.log_in(b"own").await.unwrap();
        assert!(tokens.find_login(&login).is_some());
    }

    #[tokio::test]
    async fn a_person_can_log_in_while_the_disk_fails() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "own");
        drop(folder);
        let wall = Token { name: "wall".into(), role: "view".into(), until_millis: None, tenant: None };
        let secret = tokens.add(wall).await.unwrap().token;
        assert_eq!(tokens.find(secret.as_bytes()), Some(Holder::of_cluster("wall", Role::View)));
        for _ in 0..=LOGINS_MAX {
            let login = tokens.log_in(b"own").await.unwrap();
            assert!(tokens.find_login(&login).is_some());
        }
    }

    fn eve(tenant: Option<&str>) -> Token {
        Token { name: "eve".into(), role: "administer".into(), until_millis: None, tenant: tenant.map(str::to_owned) }
    }

    #[tokio::test]
    async fn each_tenant_has_its_own_tokens_which_older_nodes_cannot_use() {
        let folder = tempfile::tempdir().unwrap();
        let (tokens, acme) = (open(folder.path(), "own"), TenantId::new("acme").unwrap());
        let secret = tokens.add(eve(Some("acme"))).await.unwrap().token;
        let stored = std::fs::read_to_string(folder.path().join("tokens.json")).unwrap();
        assert!(!stored.contains("\"hash\""), "older nodes compare this field: {stored}");
        tokens.add(eve(Some("zeta"))).await.unwrap();
        tokens.add(eve(None)).await.unwrap();
        assert!(matches!(tokens.add(eve(Some("default"))).await, Err(TokenError::Wrong(_))));
        assert_eq!(tokens.find(secret.as_bytes()).unwrap().tenant.as_deref(), Some("acme"));
        assert_eq!(tokens.list(&acme), [eve(Some("acme"))]);
        assert_eq!(tokens.remove_tenant(&acme).await.unwrap(), 1);
        assert_eq!(tokens.remove_tenant(&TenantId::default()).await.unwrap(), 0);
        assert_eq!(tokens.list(&TenantId::default()), [eve(None), eve(Some("zeta"))]);
    }

    #[tokio::test]
    async fn many_logins_of_one_tenant_end_no_login_of_somebody_else() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "own");
        let first = tokens.log_in(b"own").await.unwrap();
        let secret = tokens.add(eve(Some("acme"))).await.unwrap().token;
        for _ in 0..=LOGINS_MAX {
            tokens.log_in(secret.as_bytes()).await.unwrap();
        }
        assert!(tokens.find_login(&first).is_some());
    }
}
