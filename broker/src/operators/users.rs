//! Lists, adds, changes and removes users for operators. The users of the cluster can be changed, those in the users
//! file of a node only be listed. A users file has only users of the default tenant.

use super::Nodes;
use crate::services::editor::{Editor, check_login, refuse_if_deleted};
use base_types::TenantId;
use management::AskError;
use management::model::{Hidden, User, UserEdit};
use metadata_store::{Key, Row, Scope, Table, Unavailable, View};
use mqtt_auth::{Account, HashCost, PasswordError, Users, check_random, hash_password, is_slow_hash};
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum length of the name of a user, in bytes.
const NAME_MAX: usize = 1024;
/// Maximum size of the access rules of a user, in bytes.
const ACL_MAX: usize = 8192;
/// Maximum number of users in one import.
const IMPORT_MAX: usize = 1000;
const NAMES_PER_READ: usize = 1000;

/// Users that a request may write.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    New,
    Existing,
    Any,
}

fn key(tenant: &TenantId, name: &str) -> Key {
    Key::new(Table::Users, tenant, name)
}

fn failed(error: impl ToString) -> AskError {
    AskError::Failed(error.to_string())
}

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

/// Checks a request, and replaces its password with the hash. Blocks, because password hashes are slow on purpose.
fn hashed(tenant: &TenantId, edit: UserEdit, before: Option<&Account>) -> Result<UserEdit, AskError> {
    let account = account(&edit, before)?;
    // The same threads check the passwords of all tenants.
    if *tenant != TenantId::default() && is_slow_hash(account.hash()) {
        let name = &edit.name;
        return Err(refused(format!(
            "the password hash of {name:?} is too slow for a user of a tenant; set a new password"
        )));
    }
    let password_hash = edit.password.as_ref().map(|_| Hidden(account.hash().to_owned())).or(edit.password_hash);
    Ok(UserEdit { password: None, password_hash, ..edit })
}

/// Returns up to `limit` of a tenant's user names that follow `after` and are wanted, in alphabetical order. Blocks.
fn names(
    view: &View,
    tenant: &TenantId,
    after: Option<&str>,
    is_wanted: impl Fn(&str) -> bool,
    limit: usize,
) -> Result<Vec<String>, Unavailable> {
    let (scope, mut names) = (Scope::Tenant(Table::Users, tenant.clone()), Vec::new());
    let mut after = after.map(|name| key(tenant, name));
    while names.len() < limit {
        let page = view.read(|tables| tables.page(&scope, after.as_ref(), NAMES_PER_READ))?;
        let Some((last, _)) = page.last() else { break };
        after = Some(last.clone());
        names.extend(page.into_iter().map(|(key, _)| key.name).filter(|name| is_wanted(name)));
    }
    names.truncate(limit);
    Ok(names)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, AskError> + Send + 'static,
) -> Result<T, AskError> {
    base_task::isolated("operator request").spawn_blocking(work).await.map_err(failed)?
}

impl Nodes {
    fn user_row(&self, tenant: &TenantId, name: &str) -> Result<Option<Row>, AskError> {
        self.metadata.view().read(|tables| tables.get(&key(tenant, name))).map_err(failed)
    }

    fn users_in_file(&self, tenant: &TenantId) -> Result<Option<Users>, AskError> {
        let read = self.users_file.as_deref().filter(|_| *tenant == TenantId::default()).map(Users::read).transpose();
        read.map_err(|error| AskError::Failed(error.to_string()))
    }

    /// Answers [`management::ask::Users`].
    pub(super) async fn user_names(
        &self,
        tenant: &TenantId,
        after: Option<String>,
        search: String,
        limit: usize,
    ) -> Result<Option<Vec<String>>, AskError> {
        let in_file = self.users_in_file(tenant)?;
        if in_file.is_none() && !self.users.is_in_use() {
            return Ok(None);
        }
        let (view, tenant) = (Arc::clone(self.metadata.view()), tenant.clone());
        blocking(move || {
            let (after, search) = (after.as_deref(), search.to_lowercase());
            let is_wanted = |name: &str| {
                after.is_none_or(|after| name > after) && (search.is_empty() || name.to_lowercase().contains(&search))
            };
            let mut names = names(&view, &tenant, after, is_wanted, limit).map_err(failed)?;
            let of_file = in_file.iter().flat_map(Users::names).filter(|name| is_wanted(name));
            names.extend(of_file.take(limit).map(str::to_owned));
            names.sort();
            names.dedup();
            names.truncate(limit);
            Ok(Some(names))
        })
        .await
    }

    /// Returns the number of a tenant's users in the cluster and in the users file.
    pub(super) async fn count_users(&self, tenant: &TenantId) -> Result<u64, AskError> {
        let (in_file, view, tenant) = (self.users_in_file(tenant)?, Arc::clone(self.metadata.view()), tenant.clone());
        blocking(move || {
            let scope = Scope::Tenant(Table::Users, tenant.clone());
            let mut count = view.read(|tables| tables.usage(&scope)).map_err(failed)?.rows;
            for name in in_file.iter().flat_map(Users::names) {
                count += u64::from(view.read(|tables| tables.get(&key(&tenant, name))).map_err(failed)?.is_none());
            }
            Ok(count)
        })
        .await
    }

    pub(super) fn user(&self, tenant: &TenantId, name: &str) -> Result<User, AskError> {
        let user = self.some_users(tenant, vec![name.to_owned()])?.pop();
        user.ok_or_else(|| AskError::absent(format!("there is no user {name:?}")))
    }

    /// Returns the users with these names that exist.
    pub(super) fn some_users(&self, tenant: &TenantId, names: Vec<String>) -> Result<Vec<User>, AskError> {
        let (in_file, mut users) = (self.users_in_file(tenant)?, Vec::new());
        for name in names {
            let row = self.user_row(tenant, &name)?;
            // The node reloads its files only every few seconds.
            let is_in_file = in_file.as_ref().is_some_and(|users| users.hash(&name).is_some())
                || *tenant == TenantId::default() && self.node.access.is_in_file(&name);
            if row.is_some() || is_in_file {
                users.push(User {
                    name,
                    is_in_cluster: row.is_some(),
                    is_in_file,
                    changed_millis: row.as_ref().map(|row| row.changed.0),
                    acl: row.and_then(|row| Account::from_json(&row.value)?.acl().cloned()),
                });
            }
        }
        Ok(users)
    }

    pub(super) async fn add_user(
        &self,
        editor: &Editor<'_>,
        tenant: &TenantId,
        edit: UserEdit,
    ) -> Result<(), AskError> {
        let what = format!("add the user {:?}", edit.name);
        self.set_users(editor, &what, tenant, vec![edit], Expect::New).await
    }

    pub(super) async fn change_user(
        &self,
        editor: &Editor<'_>,
        tenant: &TenantId,
        edit: UserEdit,
    ) -> Result<(), AskError> {
        let what = format!("edit the user {:?}", edit.name);
        self.set_users(editor, &what, tenant, vec![edit], Expect::Existing).await
    }

    /// Adds users, or replaces those with the same names.
    pub(super) async fn import_users(
        &self,
        editor: &Editor<'_>,
        tenant: &TenantId,
        edits: Vec<UserEdit>,
    ) -> Result<(), AskError> {
        if edits.len() > IMPORT_MAX {
            return Err(refused(format!("one request can import up to {IMPORT_MAX} users")));
        }
        self.set_users(editor, "import users", tenant, edits, Expect::Any).await
    }

    /// Checks all requests against the users that this node knows, and then writes them in batches. Each batch is
    /// checked again, against the users at its commit.
    async fn set_users(
        &self,
        editor: &Editor<'_>,
        what: &str,
        tenant: &TenantId,
        edits: Vec<UserEdit>,
        expect: Expect,
    ) -> Result<(), AskError> {
        let edits = self.prepare_users(editor, tenant, edits, expect).await?;
        let size = |edit: &UserEdit| {
            let rules = edit.acl.as_ref().map_or(0, |acl| acl.to_string().len());
            tenant.as_str().len()
                + edit.name.len()
                + edit.password_hash.as_ref().map_or(ACL_MAX, |it| it.0.len())
                + rules
        };
        let mut written = 0;
        for batch in Editor::batches(&edits, size) {
            let changed = editor.edit(what, |draft| {
                refuse_if_deleted(draft, tenant)?;
                for edit in batch {
                    let before = draft.get(&key(tenant, &edit.name));
                    self.check_expected(tenant, &edit.name, before.is_some(), expect)?;
                    if before.is_none() {
                        check_login(draft, tenant, &edit.name, &self.node.access)?;
                    }
                    let account = account(edit, before.and_then(|row| Account::from_json(&row.value)).as_ref())?;
                    draft.put(key(tenant, &edit.name), account.to_json(), None);
                }
                Ok(())
            });
            changed.await.map_err(|error| match edits[..written].last() {
                Some(last) => {
                    let applied =
                        format!("the first {written} users of the request were imported, up to {:?}", last.name);
                    error.partly_applied(&applied)
                }
                None => error,
            })?;
            written += batch.len();
        }
        Ok(())
    }

    /// Refuses invalid requests before anything is written, and hashes the passwords.
    async fn prepare_users(
        &self,
        editor: &Editor<'_>,
        tenant: &TenantId,
        edits: Vec<UserEdit>,
        expect: Expect,
    ) -> Result<Vec<UserEdit>, AskError> {
        let rows = edits.iter().map(|edit| self.user_row(tenant, &edit.name)).collect::<Result<Vec<_>, _>>()?;
        edits
            .iter()
            .zip(&rows)
            .try_for_each(|(edit, row)| self.check_expected(tenant, &edit.name, row.is_some(), expect))?;
        if !self.users.is_in_use() {
            let why = "this node does not check user names, so no user could log in: add `auth: {providers: \
                       [clusterUsers]}` to the configuration of all nodes, and restart them";
            return Err(AskError::conflict(why));
        }
        let new: BTreeSet<_> =
            edits.iter().zip(&rows).filter(|(_, row)| row.is_none()).map(|(edit, _)| &edit.name).collect();
        editor.check_room(Table::Users, new.len() as u64)?;
        let is_too_new = |edit: &&UserEdit| {
            edit.password_hash
                .as_ref()
                .is_some_and(|Hidden(hash)| Account::new(hash, None).is_ok_and(|it| it.needs_0_4()))
        };
        if self.host.log_format().writes() < metadata_store::LOG_FORMAT
            && let Some(UserEdit { name, .. }) = edits.iter().find(is_too_new)
        {
            let why = format!("a node of the cluster may run a release that can't read the password hash of {name:?}");
            return Err(AskError::conflict(format!("{why}; upgrade all nodes")));
        }
        let tenant = tenant.clone();
        blocking(move || {
            let accounts = rows.iter().map(|row| Account::from_json(&row.as_ref()?.value));
            edits.into_iter().zip(accounts).map(|(edit, before)| hashed(&tenant, edit, before.as_ref())).collect()
        })
        .await
    }

    fn check_expected(&self, tenant: &TenantId, name: &str, exists: bool, expect: Expect) -> Result<(), AskError> {
        match (expect, exists) {
            (Expect::New, true) => Err(AskError::conflict(format!(
                "the cluster has a user {name:?} already; `hermod user passwd` changes passwords"
            ))),
            (Expect::Existing, false) => Err(self.no_user(tenant, name)),
            _ => Ok(()),
        }
    }

    pub(super) async fn remove_user(&self, editor: &Editor<'_>, tenant: &TenantId, name: &str) -> Result<(), AskError> {
        let what = format!("remove the user {name:?}");
        let removed = editor.edit(&what, |draft| {
            draft.mark_as_revocation();
            Ok(draft.remove(&key(tenant, name)))
        });
        if removed.await? { Ok(()) } else { Err(self.no_user(tenant, name)) }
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
