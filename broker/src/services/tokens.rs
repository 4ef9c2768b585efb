//! Access tokens for the HTTP port, and logins to the dashboard. The nodes store only hashes of the tokens, not the
//! tokens themselves.
//!
//! The token of a tenant has its hash in the field `tenantHash` instead of `hash`. So a node that does not know such
//! tokens refuses them, and never takes one for a token of the whole cluster.

use super::editor::{Editor, refuse_if_deleted, refuse_if_past};
use super::errors::refused;
use crate::cluster::shared_settings::Expected;
use crate::cluster::{AgreeError, SharedSettings};
use base_types::{NodeId, TenantId, WallMs};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::other_tenant;
use management::AskError;
use management::model::{NewToken, Token};
use metadata_store::{Author, Change, Key, Row, Scope, Table, Version, View};
use mqtt_auth::random_password;
use parking_lot::RwLock;
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{Caller, Holder, LoginFuture, Role};
use tracing::warn;

/// Maximum length of the name of a token, in bytes.
const NAME_MAX: usize = 64;
/// Maximum number of logins to the dashboard on all nodes together.
pub(crate) const LOGINS_MAX: usize = 200;
/// Time after which a person has to log in to the dashboard again.
const LOGIN_KEPT: Duration = Duration::from_secs(30 * 24 * 3600);

/// Tokens for the HTTP port, and the logins of browsers with these tokens.
#[derive(Clone)]
pub(crate) struct Tokens {
    node: Arc<Node>,
    view: Arc<View>,
    /// Rows of the tokens that operators have created, by their hashes.
    by_hash: Arc<RwLock<HashMap<String, Key>>>,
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

/// Returns the row of a token. The default tenant stands for the whole cluster.
fn key(tenant: Option<&str>, name: &str) -> Option<Key> {
    let tenant = tenant.map(|tenant| TenantId::new(tenant.to_owned())).transpose().ok()?;
    Some(Key::new(Table::Tokens, &tenant.unwrap_or_default(), name))
}

/// Returns the field that has the hash of a token.
fn hash_field(key: &Key) -> &'static str {
    if key.tenant == TenantId::default() { "hash" } else { "tenantHash" }
}

/// Returns a field of a stored token.
fn field(row: &Row, name: &str) -> Option<String> {
    serde_json::from_str::<Value>(&row.value).ok()?[name].as_str().map(str::to_owned)
}

impl Tokens {
    pub(crate) fn new(node: &Arc<Node>, view: &Arc<View>, logins: Arc<SharedSettings>, own: Vec<OwnToken>) -> Self {
        let by_hash = Arc::new(RwLock::new(HashMap::new()));
        let index = Arc::clone(&by_hash);
        view.watch(Table::Tokens, move |changes| {
            let mut index = index.write();
            for Change { key, before, after } in changes {
                let [before, after] = [before, after].map(|row| field(row.as_ref()?, hash_field(key)));
                before.inspect(|hash| drop(index.remove(hash)));
                index.extend(after.map(|hash| (hash, key.clone())));
            }
        });
        Self { node: Arc::clone(node), view: Arc::clone(view), by_hash, logins, own: own.into() }
    }

    fn now(&self) -> WallMs {
        self.node.calendar.wall()
    }

    /// Returns the holder of a valid token whose hash fulfils a condition: of this node's own, or of `candidates`.
    fn find_by(&self, candidates: impl IntoIterator<Item = Key>, is_it: impl Fn(&str) -> bool) -> Option<Holder> {
        if let Some(own) = self.own.iter().find(|own| is_it(&own.hash)) {
            return Some(Holder::of_cluster(own.name, Role::Administer));
        }
        candidates.into_iter().find_map(|key| {
            let row = self.view.cached_row(&key).filter(|row| !row.has_expired(self.now()))?;
            let role = Role::named(&field(&row, "role")?)
                .filter(|_| field(&row, hash_field(&key)).is_some_and(|it| is_it(&it)))?;
            let version = Some((row.version.number, row.version.node.0));
            Some(Holder { tenant: other_tenant(&key.tenant), name: key.name, role, version })
        })
    }

    /// Returns the author of the changes that a caller makes.
    pub(crate) fn author(&self, caller: &Caller) -> Author {
        let key = key(caller.tenant.as_deref().filter(|_| caller.is_confined), &caller.name);
        let tenant = key.as_ref().map(|key| key.tenant.clone()).filter(|_| caller.is_confined);
        let limits = tenant.iter().map(|tenant| self.node.tenants.settings(tenant)).flat_map(|settings| {
            [
                (Table::Users, settings.max_users),
                (Table::Tokens, settings.max_api_tokens),
                (Table::Bans, settings.max_bans),
            ]
        });
        let rows_max = limits.filter(|(_, max)| *max > 0).map(|(table, max)| (table, max.into())).collect();
        let version = caller.token_version.map(|(number, node)| Version { number, node: NodeId(node) });
        Author { token: key.zip(version), tenant, rows_max, requires_commit: caller.requires_commit }
    }

    /// Makes room for another login, if there are too many. In the tenant with the most logins, the token with the
    /// most loses its oldest one.
    async fn limit_logins(&self) -> Result<(), AgreeError> {
        let entries = self.logins.entries().borrow().clone();
        let logins = || entries.iter().filter(|(_, entry)| !entry.value.is_null());
        let mut by_tenant: BTreeMap<_, BTreeMap<_, BTreeSet<_>>> = BTreeMap::new();
        for (id, entry) in logins() {
            let by_token = by_tenant.entry(entry.value["tenant"].as_str()).or_default();
            by_token.entry(entry.value["token"].as_str()).or_default().insert((entry.version, id));
        }
        // There can be several too many: people may log in on several nodes at the same time.
        let surplus = (logins().count() + 1).saturating_sub(LOGINS_MAX);
        let oldest = |_| {
            let by_token = by_tenant.values_mut().max_by_key(|it| it.values().map(BTreeSet::len).sum::<usize>())?;
            by_token.values_mut().max_by_key(|it| it.len())?.pop_first()
        };
        let ended = (0..surplus).filter_map(oldest).map(|(_, id)| (id.clone(), Value::Null)).collect();
        self.logins.set_all(ended, &Expected::new()).await.map(drop)
    }

    /// Returns the valid tokens of a tenant. For the default tenant, returns all tokens.
    pub(crate) fn list(&self, of: &TenantId) -> Vec<Token> {
        let is_cluster = *of == TenantId::default();
        let scope = if is_cluster { Scope::Table(Table::Tokens) } else { Scope::Tenant(Table::Tokens, of.clone()) };
        let token = |(key, row): (Key, Row)| {
            let (role, until_millis) = (field(&row, "role")?, row.until.map(|until| until.0));
            Some(Token { tenant: other_tenant(&key.tenant), name: key.name, role, until_millis, duration_millis: None })
        };
        let now = self.now();
        self.view.cached(&scope).into_iter().filter(|(_, row)| !row.has_expired(now)).filter_map(token).collect()
    }
}

/// Creates a token. It replaces a token with the same name and tenant.
pub(crate) async fn add(editor: &Editor<'_>, token: Token) -> Result<NewToken, AskError> {
    let Token { name, role, until_millis, tenant, .. } = token;
    let tenant = tenant.map(TenantId::new).transpose().map_err(refused)?;
    if tenant == Some(TenantId::default()) {
        return Err(refused(
            "a token can't be confined to the default tenant, which has the events of the cluster and the bans of \
             addresses; name another tenant, or none",
        ));
    }
    if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
        return Err(refused(format!(
            "the name of a token must have 1 to {NAME_MAX} bytes, without control characters"
        )));
    }
    if Role::named(&role).is_none() {
        let known = Role::ALL.map(Role::name).join(", ");
        return Err(refused(format!("there is no role {role:?}; the roles are {known}")));
    }
    let (key, secret) =
        (Key::new(Table::Tokens, &tenant.unwrap_or_default(), &name), random_password().map_err(refused)?);
    let value = json!({ hash_field(&key): hash(secret.as_bytes()), "role": role, "untilMillis": until_millis });
    let what = format!("create the token {name:?}");
    let added = editor.edit(&what, |draft| {
        refuse_if_deleted(draft, &key.tenant)?;
        refuse_if_past(draft, until_millis.map(WallMs))?;
        draft.replace(key.clone(), value.to_string(), until_millis.map(WallMs));
        Ok(())
    });
    added.await.map(|()| NewToken { token: secret })
}

/// Removes a token. Returns whether the token existed.
pub(crate) async fn remove(editor: &Editor<'_>, tenant: &TenantId, name: &str) -> Result<bool, AskError> {
    let what = format!("remove the token {name:?}");
    let removed = editor.remove(&what, |draft| {
        draft.mark_as_revocation();
        draft.remove(&Key::new(Table::Tokens, tenant, name))
    });
    removed.await
}

/// Returns the proof that a login was made with the token that has this hash. Without the id of the login, which only
/// the browser has, nobody can find the token by trying.
fn proof(login: &str, token_hash: &str) -> String {
    hash(format!("{login} {token_hash}").as_bytes())
}

impl telemetry::Tokens for Tokens {
    fn find(&self, token: &[u8]) -> Option<Holder> {
        let hash = hash(token);
        let key = self.by_hash.read().get(&hash).cloned();
        self.find_by(key, |other| other == hash)
    }

    fn find_login(&self, login: &str) -> Option<Holder> {
        let entry = self.logins.get(&hash(login.as_bytes()));
        let proven = entry.value["proof"].as_str()?;
        entry.value["untilMillis"].as_u64().filter(|until| *until > self.now().0)?;
        let candidates = match entry.value["token"].as_str() {
            Some(name) => key(entry.value["tenant"].as_str(), name).into_iter().collect(),
            // Releases up to 0.3.0 don't name the token.
            None => self.by_hash.read().values().cloned().collect::<Vec<_>>(),
        };
        let holder = self.find_by(candidates, |token| proof(login, token) == proven)?;
        // A restore brings back a removed token with its hash, but in a new version. A login without a version is from
        // release 0.3.0, so its token was written before the import.
        let is_same = match entry.value.get("version") {
            Some(version) => *version == json!(holder.version),
            None => holder.version.zip(self.view.head()).is_none_or(|((written, _), head)| written < head.imported.0),
        };
        is_same.then_some(holder)
    }

    fn is_disabled(&self, tenant: &str) -> bool {
        TenantId::new(tenant.to_owned()).is_ok_and(|tenant| !self.node.tenants.settings(&tenant).enabled)
    }

    fn log_in<'a>(&'a self, token: &'a [u8]) -> LoginFuture<'a, Result<String, String>> {
        Box::pin(async move {
            let login = random_password().map_err(|error| error.to_string())?;
            let until = self.now().0 + LOGIN_KEPT.as_secs() * 1000;
            let mut value = json!({ "proof": proof(&login, &hash(token)), "untilMillis": until });
            if let Some(Holder { name, tenant, version, .. }) = self.find(token) {
                (value["token"], value["tenant"], value["version"]) = (name.into(), tenant.into(), json!(version));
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

#[cfg(test)]
mod tokens_test;
