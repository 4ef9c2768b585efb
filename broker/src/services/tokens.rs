//! Access tokens for the HTTP port, and logins to the dashboard. The nodes store only hashes of the tokens, not the
//! tokens themselves.

use crate::cluster::{AgreeError, SharedSettings};
use crate::services::errors::{not_agreed, refused};
use management::model::{NewToken, Token};
use mqtt_auth::{PasswordError, random_password};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use telemetry::{LoginFuture, Role};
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

    /// Returns the first valid token whose hash fulfils a condition, with its role.
    fn find_by(&self, is_it: impl Fn(&str) -> bool) -> Option<(String, Role)> {
        if let Some(own) = self.own.iter().find(|own| is_it(&own.hash)) {
            return Some((own.name.to_owned(), Role::Administer));
        }
        let (now, entries) = (now_millis(), self.created.entries().borrow().clone());
        let is_valid = |value: &Value| value["untilMillis"].as_u64().is_none_or(|until| until > now);
        let (name, entry) = entries
            .iter()
            .find(|(_, entry)| entry.value["hash"].as_str().is_some_and(&is_it) && is_valid(&entry.value))?;
        Some((name.clone(), Role::named(entry.value["role"].as_str()?)?))
    }

    /// Makes room for another login, by ending the oldest ones if there are too many.
    async fn limit_logins(&self) -> Result<(), AgreeError> {
        let entries = self.logins.entries().borrow().clone();
        let valid = entries.iter().filter(|(_, entry)| !entry.value.is_null());
        let mut valid: Vec<_> = valid.map(|(id, entry)| (entry.version, id)).collect();
        valid.sort_unstable();
        // There can be several too many: people may log in on several nodes at the same time.
        let surplus = (valid.len() + 1).saturating_sub(LOGINS_MAX);
        let ended = valid.into_iter().take(surplus).map(|(_, id)| (id.clone(), Value::Null));
        self.logins.set_all(ended.collect()).await
    }

    pub(crate) fn list(&self) -> Vec<Token> {
        let now = now_millis();
        let entries = self.created.entries().borrow().clone();
        let token = |(name, value): (&String, &Value)| {
            let until_millis = value["untilMillis"].as_u64();
            let role = value["role"].as_str()?.to_owned();
            until_millis.is_none_or(|until| until > now).then(|| Token { name: name.clone(), role, until_millis })
        };
        entries.iter().filter_map(|(name, entry)| token((name, &entry.value))).collect()
    }

    /// Creates a token. It replaces a token with the same name.
    pub(crate) async fn add(&self, token: Token) -> Result<NewToken, TokenError> {
        let Token { name, role, until_millis } = token;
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
        let value = json!({ "hash": hash(secret.as_bytes()), "role": role, "untilMillis": until_millis });
        match self.created.set(&name, value).await {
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
    pub(crate) async fn remove(&self, name: &str) -> Result<bool, AgreeError> {
        if self.created.get(name).value.is_null() {
            return Ok(false);
        }
        self.created.set(name, Value::Null).await.map(|()| true)
    }
}

/// Returns the proof that a login was made with the token that has this hash. Without the id of the login, which only
/// the browser has, nobody can find the token by trying.
fn proof(login: &str, token_hash: &str) -> String {
    hash(format!("{login} {token_hash}").as_bytes())
}

impl telemetry::Tokens for Tokens {
    fn find(&self, token: &[u8]) -> Option<(String, Role)> {
        let hash = hash(token);
        self.find_by(|other| other == hash)
    }

    fn find_login(&self, login: &str) -> Option<(String, Role)> {
        let entry = self.logins.get(&hash(login.as_bytes()));
        let proven = entry.value["proof"].as_str()?;
        let is_valid = entry.value["untilMillis"].as_u64().is_some_and(|until| until > now_millis());
        self.find_by(|token| is_valid && proof(login, token) == proven)
    }

    fn log_in<'a>(&'a self, token: &'a [u8]) -> LoginFuture<'a, Result<String, String>> {
        Box::pin(async move {
            let login = random_password().map_err(|error| error.to_string())?;
            let until = now_millis() + LOGIN_KEPT.as_secs() * 1000;
            let value = json!({ "proof": proof(&login, &hash(token)), "untilMillis": until });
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
        let new = |name: &str, role: &str, until_millis| Token { name: name.into(), role: role.into(), until_millis };
        let secret = tokens.add(new("wall", "view", None)).await.unwrap().token;
        assert_eq!(tokens.find(secret.as_bytes()), Some(("wall".into(), Role::View)));
        assert_eq!(tokens.find(b"of this node"), Some(("own".into(), Role::Administer)));
        assert_eq!(tokens.find(b"another"), None);
        let stored = std::fs::read_to_string(folder.path().join("tokens.json")).unwrap();
        assert!(stored.contains("wall") && !stored.contains(&secret));
        let old = tokens.add(new("old", "operate", Some(now_millis() - 1))).await.unwrap().token;
        assert_eq!(tokens.find(old.as_bytes()), None);
        assert_eq!(tokens.list(), [new("wall", "view", None)]);
        assert!(tokens.remove("wall").await.unwrap());
        assert_eq!(tokens.find(secret.as_bytes()), None);
        assert!(matches!(tokens.add(new("x", "root", None)).await, Err(TokenError::Wrong(_))));
    }

    #[tokio::test]
    async fn a_login_ends_with_its_token_or_when_the_person_logs_out() {
        let folder = tempfile::tempdir().unwrap();
        let tokens = open(folder.path(), "of this node");
        let wall = Token { name: "wall".into(), role: "view".into(), until_millis: None };
        let secret = tokens.add(wall).await.unwrap().token;
        let (first, second) =
            (tokens.log_in(secret.as_bytes()).await.unwrap(), tokens.log_in(secret.as_bytes()).await.unwrap());
        let own = tokens.log_in(b"of this node").await.unwrap();
        let view = Some(("wall".to_owned(), Role::View));
        assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (view.clone(), view.clone()));
        assert_eq!((tokens.find_login(&secret), tokens.find(first.as_bytes())), (None, None), "each has its purpose");
        tokens.log_out(&first).await;
        assert_eq!((tokens.find_login(&first), tokens.find_login(&second)), (None, view));
        tokens.remove("wall").await.unwrap();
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
        crate::testing::until("the clock has advanced", || now_millis() > then).await;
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
        let wall = Token { name: "wall".into(), role: "view".into(), until_millis: None };
        let secret = tokens.add(wall).await.unwrap().token;
        assert_eq!(tokens.find(secret.as_bytes()), Some(("wall".into(), Role::View)));
        for _ in 0..=LOGINS_MAX {
            let login = tokens.log_in(b"own").await.unwrap();
            assert!(tokens.find_login(&login).is_some());
        }
    }
}
