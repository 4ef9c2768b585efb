//! Lists, adds, changes and removes users for operators. The users of the cluster can be changed, those in the users
//! file of a node only be listed. A users file has only users of the default tenant.

use super::Nodes;
use crate::services::errors::not_agreed;
use base_types::TenantId;
use management::AskError;
use management::model::{Hidden, User, UserEdit};
use mqtt_auth::{Account, ClusterUsers, HashCost, PasswordError, Users, check_random, hash_password, is_slow_hash};
use serde_json::Value;

/// Maximum length of the name of a user, in bytes.
const NAME_MAX: usize = 1024;
/// Maximum size of the access rules of a user, in bytes.
const ACL_MAX: usize = 8192;
/// Maximum number of users in one import.
const IMPORT_MAX: usize = 1000;

fn refused(why: impl Into<String>) -> AskError {
    AskError::Refused(why.into())
}

/// Hashes the password of a request. Takes about 20 ms for a password that is not random.
fn hash(password: &str, is_random: bool) -> Result<String, AskError> {
    let cost = if is_random { HashCost::for_random_passwords() } else { HashCost::default() };
    let checked = if is_random { check_random(password.as_bytes()) } else { Ok(()) };
    checked.and_then(|()| hash_password(password.as_bytes(), cost)).map_err(|error| match error {
        PasswordError::NotRandom => refused("isRandom is only for a random password with at least 20 characters"),
        error => refused(error.to_string()),
    })
}

/// Returns the new account of a user. Fields that the request does not name stay as in `before`.
fn account(edit: &UserEdit, before: Option<&Account>) -> Result<Account, AskError> {
    let UserEdit { name, password, is_random, password_hash, acl } = edit;
    if name.is_empty() || name.len() > NAME_MAX || name.chars().any(char::is_control) {
        return Err(refused(format!("the name of a user must have 1 to {NAME_MAX} bytes, without control characters")));
    }
    let hash = match (password, password_hash, before) {
        (Some(_), Some(_), _) => return Err(refused("give either password or passwordHash, not both")),
        (Some(Hidden(password)), None, _) => hash(password, *is_random)?,
        (None, Some(Hidden(hash)), _) => hash.clone(),
        (None, None, Some(before)) => before.hash().to_owned(),
        (None, None, None) => return Err(refused(format!("the user {name:?} needs a password"))),
    };
    let acl = match acl {
        None => before.and_then(Account::acl).cloned(),
        Some(Value::Array(rules)) if rules.is_empty() => None,
        Some(acl) => Some(acl.clone()),
    };
    if acl.as_ref().is_some_and(|acl| acl.to_string().len() > ACL_MAX) {
        return Err(refused(format!("the access rules of a user can have up to {ACL_MAX} bytes as JSON")));
    }
    Account::new(&hash, acl).map_err(|why| refused(format!("user {name:?}: {why}")))
}

/// Checks requests on a thread that may be busy for long, because password hashes are slow on purpose.
async fn accounts(
    tenant: TenantId,
    edits: Vec<(UserEdit, Option<Account>)>,
) -> Result<Vec<(String, Option<Account>)>, AskError> {
    let accounts = move || {
        let each = edits.into_iter().map(|(edit, before)| {
            let account = account(&edit, before.as_ref())?;
            // The same threads check the passwords of all tenants.
            if tenant != TenantId::default() && is_slow_hash(account.hash()) {
                let name = &edit.name;
                return Err(refused(format!(
                    "the password hash of {name:?} is too slow for a user of a tenant; set a new password"
                )));
            }
            Ok((ClusterUsers::key(&tenant, &edit.name), Some(account)))
        });
        each.collect()
    };
    base_task::isolated("operator request")
        .spawn_blocking(accounts)
        .await
        .map_err(|error| AskError::Failed(error.to_string()))?
}

impl Nodes {
    fn cluster_user(&self, tenant: &TenantId, name: &str) -> Option<Account> {
        self.users.users.last_change(&ClusterUsers::key(tenant, name))?.account
    }

    /// Refuses new users who would log in with the same name as a user of another tenant: `ann` of the tenant `acme`,
    /// and `acme/ann` of the default tenant.
    fn check_logins<'a>(&self, tenant: &TenantId, mut names: impl Iterator<Item = &'a str>) -> Result<(), AskError> {
        let default = TenantId::default();
        let taken = if *tenant == default {
            names.find(|name| self.users.users.tenant_of_login(name).is_some()).map(str::to_owned)
        } else if tenant.as_str().contains('/') {
            return Err(refused(
                "a tenant with a slash in its name can't have users, because they log in as TENANT/USER",
            ));
        } else {
            // The error would show the path of the file, and a line of it, to the administrator of a tenant.
            let in_file = self.users_in_file(&default).ok().flatten();
            let is_in_file = |login: &str| in_file.as_ref().is_some_and(|users| users.hash(login).is_some());
            let mut logins = names.map(|name| format!("{}/{name}", tenant.as_str()));
            logins.find(|login| self.cluster_user(&default, login).is_some() || is_in_file(login))
        };
        taken.map_or(Ok(()), |login| Err(AskError::conflict(format!("another user logs in as {login:?} already"))))
    }

    fn users_in_file(&self, tenant: &TenantId) -> Result<Option<Users>, AskError> {
        let read = self.users_file.as_deref().filter(|_| *tenant == TenantId::default()).map(Users::read).transpose();
        read.map_err(|error| AskError::Failed(error.to_string()))
    }

    /// Returns the names of a tenant's users in the cluster and in the users file. Returns `None` if this node does not
    /// check user names.
    pub(super) fn user_names(&self, tenant: &TenantId) -> Result<Option<Vec<String>>, AskError> {
        let in_file = self.users_in_file(tenant)?;
        if in_file.is_none() && !self.users.users.is_in_use() {
            return Ok(None);
        }
        let mut names = self.users.users.names_in(tenant);
        names.extend(in_file.iter().flat_map(Users::names).map(str::to_owned));
        names.sort_unstable();
        names.dedup();
        Ok(Some(names))
    }

    pub(super) fn user(&self, tenant: &TenantId, name: &str) -> Result<User, AskError> {
        let change =
            self.users.users.last_change(&ClusterUsers::key(tenant, name)).filter(|change| change.account.is_some());
        let is_in_file = self.users_in_file(tenant)?.is_some_and(|users| users.hash(name).is_some());
        if change.is_none() && !is_in_file {
            return Err(AskError::absent(format!("there is no user {name:?}")));
        }
        Ok(User {
            name: name.to_owned(),
            is_in_cluster: change.is_some(),
            is_in_file,
            changed_millis: change.as_ref().map(|change| change.version.0),
            acl: change.and_then(|change| change.account?.acl().cloned()),
        })
    }

    pub(super) async fn add_user(&self, tenant: &TenantId, edit: UserEdit) -> Result<(), AskError> {
        if self.cluster_user(tenant, &edit.name).is_some() {
            let why = format!("the cluster has a user {:?} already; `hermod user passwd` changes passwords", edit.name);
            return Err(AskError::conflict(why));
        }
        self.set_users(tenant, vec![(edit, None)]).await
    }

    pub(super) async fn change_user(&self, tenant: &TenantId, edit: UserEdit) -> Result<(), AskError> {
        let before = self.cluster_user(tenant, &edit.name).ok_or_else(|| self.no_user(tenant, &edit.name))?;
        self.set_users(tenant, vec![(edit, Some(before))]).await
    }

    /// Adds users, or replaces those with the same names.
    pub(super) async fn import_users(&self, tenant: &TenantId, edits: Vec<UserEdit>) -> Result<(), AskError> {
        if edits.len() > IMPORT_MAX {
            return Err(refused(format!("one request can import up to {IMPORT_MAX} users")));
        }
        let with_account = |edit: UserEdit| {
            let before = self.cluster_user(tenant, &edit.name);
            (edit, before)
        };
        self.set_users(tenant, edits.into_iter().map(with_account).collect()).await
    }

    async fn set_users(&self, tenant: &TenantId, edits: Vec<(UserEdit, Option<Account>)>) -> Result<(), AskError> {
        if !self.users.users.is_in_use() {
            let why = "this node does not check user names, so no user could log in: add `auth: {providers: \
                       [clusterUsers]}` to the configuration of all nodes, and restart them";
            return Err(AskError::conflict(why));
        }
        let new = edits.iter().filter(|(_, before)| before.is_none());
        self.check_logins(tenant, new.map(|(edit, _)| edit.name.as_str()))?;
        let accounts = accounts(tenant.clone(), edits).await?;
        self.users.change(accounts).await.map_err(not_agreed)
    }

    pub(super) async fn remove_user(&self, tenant: &TenantId, name: String) -> Result<(), AskError> {
        if self.cluster_user(tenant, &name).is_none() {
            return Err(self.no_user(tenant, &name));
        }
        self.users.change(vec![(ClusterUsers::key(tenant, &name), None)]).await.map_err(not_agreed)
    }

    fn no_user(&self, tenant: &TenantId, name: &str) -> AskError {
        let has_user = |users: &Users| users.hash(name).is_some();
        let path = self
            .users_file
            .as_ref()
            .filter(|_| self.users_in_file(tenant).ok().flatten().as_ref().is_some_and(has_user));
        AskError::absent(match path {
            Some(path) => format!(
                "the user {name:?} is not in the cluster, but in the users file of this node; use `--file {}`",
                path.display()
            ),
            None if *tenant != TenantId::default() => format!("the tenant {tenant:?} has no user {name:?}"),
            None => format!("the cluster has no user {name:?}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn edit(json: Value) -> UserEdit {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_change_keeps_what_it_does_not_name() {
        let acl = json!({ "pub": ["a/#"] });
        let new = edit(json!({ "name": "ann", "password": "0123456789abcdefABCDEF", "isRandom": true, "acl": acl }));
        let first = account(&new, None).unwrap();
        assert!(first.hash().contains("m=1024") && first.acl() == Some(&acl));
        let again = account(&edit(json!({ "name": "ann", "acl": [] })), Some(&first)).unwrap();
        assert_eq!((again.hash(), again.acl()), (first.hash(), None));
        let moved = account(&edit(json!({ "name": "ann", "passwordHash": first.hash() })), Some(&first)).unwrap();
        assert_eq!(moved, first);
        assert!(!format!("{new:?}").contains("0123"), "a request in a log message does not show the password");
    }

    #[test]
    fn a_wrong_request_is_refused_with_its_reason() {
        for (request, part) in [
            (json!({ "name": "" }), "1 to 1024 bytes"),
            (json!({ "name": "a\n" }), "control characters"),
            (json!({ "name": "a" }), "needs a password"),
            (json!({ "name": "a", "password": "" }), "empty"),
            (json!({ "name": "a", "password": "short", "isRandom": true }), "isRandom"),
            (json!({ "name": "a", "passwordHash": "secret" }), "hermod user add"),
            (json!({ "name": "a", "password": "a", "passwordHash": "b" }), "either"),
            (json!({ "name": "a", "password": "a", "acl": { "pub": ["a/#/b"] } }), "topic filter"),
        ] {
            let Err(AskError::Refused(why)) = account(&edit(request.clone()), None) else { panic!("{request}") };
            assert!(why.contains(part), "{request}: {why}");
        }
    }
}
