//! Providers that check user names and passwords against a file: the users file of Hermod or Mosquitto, and the file of
//! Mosquitto's plug-in for dynamic security.

use crate::accounts::{Accounts, Checked, Passwords};
use crate::mosquitto::DynamicSecurity;
use crate::provider::ProviderError;
use crate::registry::{ProviderKind, Setup};
use crate::watched_file::{Parsed, WatchedFile, digest};
use crate::{Answer, ConnectInfo, Grant, Principal, Provider, Refusal, Rights, Rules, Standing, UserName, Users};
use async_trait::async_trait;
use base_types::TenantId;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tracing::warn;

/// Provider `users`: the users file. The access rules of the node decide what its users may do.
pub(crate) struct UsersFile {
    file: WatchedFile<Users>,
    passwords: Passwords,
}

impl ProviderKind for UsersFile {
    const NAME: &'static str = "users";
    type Options = PathBuf;

    fn build(path: PathBuf, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        Ok(Box::new(Self { file: WatchedFile::open(&path, read_users)?, passwords: setup.passwords.clone() }))
    }
}

fn read_users(path: &Path) -> Result<Parsed<Users>, ProviderError> {
    let users = Users::read(path).map_err(|error| format!("cannot use the users file {}: {error}", path.display()))?;
    if users.is_empty() {
        warn!(path = %path.display(), "nobody can log in, because the users file {} has no users", path.display());
    }
    let lines = users.names().map(|name| format!("{name}:{}\n", users.hash(name).unwrap_or_default()));
    let digest = digest(&lines.collect::<String>());
    Ok((users, digest))
}

#[async_trait]
impl Provider for UsersFile {
    async fn delay_refusal(&self, info: &ConnectInfo) -> Result<(), Refusal> {
        self.passwords.check_decoy(&*self.file.content(), info).await
    }

    async fn login(&self, info: &ConnectInfo) -> Answer {
        answer(self.passwords.check(|| self.file.content(), info).await, info, |_, user| Ok(Grant::to(user)))
    }

    fn standing(&self, client: &Principal) -> Standing {
        match &client.user {
            Some(user) if client.tenant == TenantId::default() && self.file.content().has(user) => {
                Standing::Listed(Rights::Node)
            }
            _ => Standing::Unknown,
        }
    }

    fn has_in_file(&self, name: &str) -> bool {
        self.file.content().has(name)
    }

    fn reload(&self, force: bool) -> Result<bool, ProviderError> {
        Ok(self.file.reload(force)?.is_some())
    }

    fn has_tenants(&self) -> bool {
        false
    }

    fn digest(&self) -> Option<String> {
        Some(self.file.digest())
    }
}

/// Provider `dynamicSecurity`: the file of Mosquitto's plug-in, which has users and their rules.
pub(crate) struct DynamicSecurityFile {
    file: WatchedFile<DynamicSecurity>,
    passwords: Passwords,
}

impl ProviderKind for DynamicSecurityFile {
    const NAME: &'static str = "dynamicSecurity";
    type Options = PathBuf;

    fn build(path: PathBuf, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        let file = WatchedFile::open(&path, read_dynamic_security)?;
        Ok(Box::new(Self { file, passwords: setup.passwords.clone() }))
    }
}

fn read_dynamic_security(path: &Path) -> Result<Parsed<DynamicSecurity>, ProviderError> {
    let failed = |error: &dyn std::fmt::Display| format!("cannot use the file {}: {error}", path.display());
    let text = base_files::read(path).map_err(|error| failed(&error))?;
    let content = DynamicSecurity::parse(&text).map_err(|error| failed(&error))?;
    Ok((content, digest(&text)))
}

impl DynamicSecurityFile {
    fn rules(&self) -> Arc<Rules> {
        Arc::new(Rules::from((*self.file.content()).clone()))
    }
}

#[async_trait]
impl Provider for DynamicSecurityFile {
    async fn delay_refusal(&self, info: &ConnectInfo) -> Result<(), Refusal> {
        self.passwords.check_decoy(&*self.file.content(), info).await
    }

    async fn login(&self, info: &ConnectInfo) -> Answer {
        answer(self.passwords.check(|| self.file.content(), info).await, info, |file, user| {
            if file.is_disabled(&user) {
                return Err(Refusal::Invalid("the user is disabled in the file of dynamic security"));
            }
            if !file.may_use(&user, &info.client_id) {
                return Err(Refusal::Invalid("the file of dynamic security has another client id for this user"));
            }
            Ok(Grant { rights: Rights::Rules(self.rules()), ..Grant::to(user) })
        })
    }

    fn standing(&self, client: &Principal) -> Standing {
        let file = self.file.content();
        let is_listed = match &client.user {
            Some(user) => file.has(user) && !file.is_disabled(user) && file.may_use(user, client.client.as_str()),
            None => file.has_anonymous(),
        };
        if is_listed && client.tenant == TenantId::default() {
            Standing::Listed(Rights::Rules(self.rules()))
        } else {
            Standing::Unknown
        }
    }

    fn has_in_file(&self, name: &str) -> bool {
        self.file.content().has(name)
    }

    fn rules_for_others(&self) -> Option<Arc<Rules>> {
        Some(self.rules())
    }

    fn reload(&self, force: bool) -> Result<bool, ProviderError> {
        Ok(self.file.reload(force)?.is_some())
    }

    fn has_tenants(&self) -> bool {
        false
    }

    fn digest(&self) -> Option<String> {
        Some(self.file.digest())
    }
}

/// Returns the answer to a client whose password was checked. `accept` decides about a client with the right password.
pub(crate) fn answer<T>(
    checked: Checked<T>,
    info: &ConnectInfo,
    accept: impl FnOnce(&T, UserName) -> Result<Grant, Refusal>,
) -> Answer {
    match (checked, info.username.as_deref().and_then(UserName::new)) {
        (Checked::UnknownUser, _) => Answer::NotMine(None),
        (Checked::Refused(refusal), _) => Answer::Refuse(refusal),
        (Checked::Right(accounts), Some(user)) => accept(&accounts, user).map_or_else(Answer::Refuse, Answer::Accept),
        (Checked::Wrong | Checked::Right(_), _) => Answer::Refuse(Refusal::BadCredentials),
    }
}
