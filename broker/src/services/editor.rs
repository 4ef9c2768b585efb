//! Changes the [tables](crate::metadata) on behalf of one request.

use super::tenants::is_disabled;
use super::{peers, recheck};
use crate::cluster::Membership;
use axum::http::StatusCode;
use base_kv_api::MutateError;
use base_types::{TenantId, WallMs};
use futures_util::future::join_all;
use management::words::{count, list, shell};
use management::{AskError, ask};
use metadata_store::{Author, ChangeError, Draft, Key, Limit, Outcome, Scope, Store, Table, Usage, Version};
use mqtt_auth::{Access, ClusterUsers};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum wait until the other live nodes have put a change into force.
const APPLY_WAIT: Duration = Duration::from_secs(5);
/// Size at which a batch is complete. Subscriptions share the Raft log, and must not wait long.
const BATCH_BYTES: usize = 48 << 10;
/// Value of a tenant's row in [`Table::Deletions`] while it is deleted, and after it was enabled again.
pub(crate) const DELETED: &str = "\"deleted\"";
pub(crate) const REUSED: &str = "\"reused\"";

/// Makes the changes of one request, and then puts them into force on the other nodes.
pub(crate) struct Editor<'a> {
    store: &'a Store,
    membership: Option<&'a Membership>,
    author: Author,
    /// Outcome of the last change that has to be announced.
    outcome: Mutex<Outcome>,
    /// Description of the last change that has taken effect, or may have.
    submitted: Mutex<Option<String>>,
}

/// Reports the last change of a request that fails or is abandoned, because its handler then records nothing.
pub(crate) struct AuditGuard<'a, F: Fn(String)> {
    submitted: &'a Mutex<Option<String>>,
    report: F,
}

impl<F: Fn(String)> AuditGuard<'_, F> {
    /// Leaves the report to the handler of the request.
    pub(crate) fn dismiss(self) {
        *self.submitted.lock() = None;
    }
}

impl<F: Fn(String)> Drop for AuditGuard<'_, F> {
    fn drop(&mut self) {
        if let Some(what) = self.submitted.lock().take() {
            (self.report)(format!("sent a request that did not finish; its change to {what} may be in force"));
        }
    }
}

impl<'a> Editor<'a> {
    pub(crate) fn new(store: &'a Store, membership: Option<&'a Membership>, author: Author) -> Self {
        Self { store, membership, author, outcome: Mutex::new(Outcome::Unchanged), submitted: Mutex::default() }
    }

    /// Returns a guard that passes a text for the audit log to `report`.
    pub(crate) fn audit_guard<F: Fn(String)>(&self, report: F) -> AuditGuard<'_, F> {
        AuditGuard { submitted: &self.submitted, report }
    }

    /// Returns an editor for changes that no token stands behind, and that must not stay pending.
    pub(crate) fn committing(store: &'a Store, membership: Option<&'a Membership>) -> Self {
        Self::new(store, membership, Author { requires_commit: true, ..Author::default() })
    }

    /// Makes a change as [`Store::change`] does. `what` completes the phrase "the change to". The author of a
    /// disabled tenant is refused. Once accepted, a revocation is committed even if that tenant is disabled meanwhile.
    pub(crate) async fn edit<T>(
        &self,
        what: &str,
        plan: impl Fn(&mut Draft<'_>) -> Result<T, AskError>,
    ) -> Result<T, AskError> {
        // Without a quorum, the change takes effect before a commit checks its token.
        self.check_token_with_peers().await?;
        let confined_to = self.author.tenant.as_ref();
        let plan = move |draft: &mut Draft<'_>| {
            if let Some(tenant) = confined_to
                && draft.unless_revocation(|draft| is_disabled(draft, tenant))
            {
                let why = format!("the tenant {:?} is disabled, so its tokens can only read", tenant.as_str());
                return Err(AskError::Status(StatusCode::FORBIDDEN, why));
            }
            let planned = plan(draft)?;
            if draft.has_writes() {
                *self.submitted.lock() = Some(what.to_owned());
            }
            Ok(planned)
        };
        let before = self.submitted.lock().clone();
        let changed = Box::pin(self.store.change(&self.author, what, plan)).await;
        let may_be_in_force = match &changed {
            Ok(planned) => planned.as_ref().is_ok_and(|(_, outcome)| !matches!(outcome, Outcome::Unchanged)),
            Err(error) => matches!(error, ChangeError::InterimIncomplete(_) | ChangeError::Range(MutateError::Unknown)),
        };
        if !may_be_in_force {
            *self.submitted.lock() = before;
        }
        let (value, outcome) = changed.map_err(|error| self.explain(error))??;
        if !matches!(outcome, Outcome::Unchanged | Outcome::Replicated) {
            *self.outcome.lock() = outcome;
        }
        Ok(value)
    }

    /// Makes a change that removes a row, and returns whether `plan` has found it. See [`Self::doubt_absence`].
    pub(crate) async fn remove(&self, what: &str, plan: impl Fn(&mut Draft<'_>) -> bool) -> Result<bool, AskError> {
        let existed = self.edit(what, move |draft| Ok(plan(draft))).await?;
        if existed || !self.may_be_behind() { Ok(existed) } else { Err(unconfirmed("found nothing to remove")) }
    }

    /// Turns the error that something does not exist into a failure, if this node may just not have heard of it.
    pub(crate) fn doubt_absence(&self, error: AskError) -> AskError {
        match error {
            AskError::Status(StatusCode::NOT_FOUND, why) if self.may_be_behind() => unconfirmed(&why),
            error => error,
        }
    }

    fn may_be_behind(&self) -> bool {
        !self.store.has_quorum() || matches!(*self.outcome.lock(), Outcome::Unconfirmed(_))
    }

    /// Returns whether the author has a token that another node can remove, unlike this node's own tokens.
    pub(crate) fn has_stored_token(&self) -> bool {
        self.author.token.is_some()
    }

    /// Fails if this node knows that the author's token has been removed or replaced.
    pub(crate) fn check_token(&self) -> Result<(), AskError> {
        let Some((key, version)) = &self.author.token else { return Ok(()) };
        let is_valid = self.store.view().cached_row(key).is_some_and(|row| row.version == *version);
        if is_valid { Ok(()) } else { Err(self.explain(ChangeError::TokenRemoved)) }
    }

    /// Fails if this node has no quorum, and reaches a node that knows that the author's token has been removed.
    pub(crate) async fn check_token_with_peers(&self) -> Result<(), AskError> {
        self.check_token_by(false, |token| recheck::ask_peers(self.store.view(), self.membership, token)).await
    }

    /// Like [`Self::check_token_with_peers`], for a request that would not notice that the quorum has just been lost.
    pub(crate) async fn check_token_with_quorum_or_peers(&self) -> Result<(), AskError> {
        self.check_token_by(true, |token| recheck::ask_peers(self.store.view(), self.membership, token)).await
    }

    async fn check_token_by<F: Future<Output = bool>>(
        &self,
        probes_quorum: bool,
        ask_peers: impl FnOnce(ask::StoredToken) -> F,
    ) -> Result<(), AskError> {
        let Some((key, version)) = &self.author.token else { return Ok(()) };
        let has_quorum = self.store.has_quorum() && (!probes_quorum || recheck::reaches_quorum(self.store).await);
        if !has_quorum && Box::pin(recheck::learn_removal(self.store.view(), key, *version, ask_peers)).await {
            return Err(self.explain(ChangeError::TokenRemoved));
        }
        Ok(())
    }

    /// Like [`Self::check_token`], but first learns of all committed removals. A node's own tokens need no quorum.
    pub(crate) async fn confirm_token(&self) -> Result<(), AskError> {
        if self.has_stored_token() && !self.store.catch_up().await {
            let why = "this node has no quorum, so it can't confirm that the API token is still valid; try again, or \
                       use another node";
            return Err(AskError::Failed(why.to_owned()));
        }
        self.check_token()
    }

    /// Divides `items` into batches for one change each. `size` returns the bytes of an item's key and value.
    pub(crate) fn batches<T>(mut items: &[T], size: impl Fn(&T) -> usize) -> impl Iterator<Item = &[T]> {
        std::iter::from_fn(move || {
            let sizes = items.iter().scan(0, |before, item| Some(std::mem::replace(before, *before + size(item))));
            let length = sizes.take_while(|before| *before < BATCH_BYTES).count();
            items.split_off(..length).filter(|batch| !batch.is_empty())
        })
    }

    /// Refuses early if a tenant has no room for `rows` more rows. [`Self::edit`] enforces the limits in any case.
    pub(crate) fn check_room(&self, table: Table, rows: u64) -> Result<(), AskError> {
        for limit in self.author.limits(table) {
            let used = self.store.view().read(|tables| tables.usage(&limit.scope));
            if rows > 0 && used.is_ok_and(|used| used.rows + rows > limit.max.rows) {
                return Err(self.explain(ChangeError::Full(limit)));
            }
        }
        Ok(())
    }

    /// Waits until the changes are in force on all live nodes. Returns a warning if they are not committed.
    pub(crate) async fn finish(&self) -> Option<String> {
        let outcome = self.outcome.lock().clone();
        let details = match outcome {
            Outcome::Unchanged | Outcome::Replicated => return None,
            Outcome::Committed => {
                self.apply_on_other_nodes(None).await;
                return None;
            }
            Outcome::Unconfirmed(why) => {
                format!("{why}. Repeat it when `hermod status` reports a healthy cluster, or it may get lost")
            }
            Outcome::Pending(id) | Outcome::PendingInMemory(id) => {
                let me = self.membership.map_or_else(|| "this node".to_owned(), |it| it.status.shown(id.node));
                let nodes = list(&[vec![me.clone()], self.apply_on_other_nodes(Some(id)).await].concat());
                let risk = match outcome {
                    Outcome::PendingInMemory(_) => {
                        "restarts before that, because its disk is full or broken. Repeat the change after a restart"
                    }
                    _ => "is lost before that",
                };
                format!(
                    "it is pending on {nodes} until there is a quorum, and is lost if {me} {risk}. `hermod status` \
                     lists pending changes"
                )
            }
        };
        Some(format!("the change is not committed: {details}"))
    }

    /// Returns the names of the nodes that have responded. The others apply the change when they get it.
    async fn apply_on_other_nodes(&self, pending: Option<Version>) -> Vec<String> {
        let Some(membership) = self.membership else { return Vec::new() };
        let members = membership.cluster.members().borrow().clone();
        let question = ask::ApplyChange { pending: pending.map(|id| (id.number, id.node.0)) };
        let applied = members.live_peers().map(async |member| {
            let answer = timeout(APPLY_WAIT, peers::ask(&*membership.rpc, member.run.node, question.clone())).await;
            matches!(answer, Ok(Ok(()))).then(|| membership.status.shown(member.run.node))
        });
        join_all(applied).await.into_iter().flatten().collect()
    }

    fn explain(&self, error: ChangeError) -> AskError {
        match error {
            ChangeError::TokenRemoved => AskError::Status(StatusCode::UNAUTHORIZED, error.to_string()),
            ChangeError::Full(Limit { scope: Scope::Tenant(table, _), max }) => AskError::conflict(format!(
                "the tenant can have up to {} {}; remove one, or use a token for the whole cluster",
                max.rows,
                table.rows_name()
            )),
            ChangeError::Full(_) if self.author.tenant.is_some() => {
                AskError::conflict(format!("{error} of tenants in this cluster; use a token for the whole cluster"))
            }
            ChangeError::Full(Limit { scope, max: Usage { rows, bytes } }) => AskError::Refused(format!(
                "the setting was not changed: a cluster can have up to {} with {} MiB together",
                count(rows, scope.table().rows_name().trim_end_matches('s')),
                bytes >> 20
            )),
            ChangeError::InterimRefused(why) => AskError::Refused(why),
            ChangeError::Contended => AskError::conflict(error),
            error => AskError::Failed(error.to_string()),
        }
    }
}

fn unconfirmed(finding: &str) -> AskError {
    AskError::Failed(format!(
        "{finding}; however, this node may lack recent changes, because it has no quorum or a node is missing \
         during an upgrade, so try again or use another node"
    ))
}

/// Returns the key of the row that says whether a tenant is deleted.
pub(crate) fn deletion_of(tenant: &TenantId) -> Key {
    Key::new(Table::Deletions, tenant, "")
}

/// Refuses a change that adds something to a deleted tenant, even if the deletion is committed while the change runs.
pub(crate) fn refuse_if_deleted(draft: &mut Draft<'_>, tenant: &TenantId) -> Result<(), AskError> {
    check_deletion(draft.get(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED), tenant)
}

/// Refuses to add something to a tenant that `is_deleted`.
pub(crate) fn check_deletion(is_deleted: bool, tenant: &TenantId) -> Result<(), AskError> {
    if !is_deleted {
        return Ok(());
    }
    let (name, quoted) = (tenant.as_str(), shell(tenant.as_str()));
    Err(AskError::conflict(format!(
        "the tenant {name:?} was deleted; `hermod tenant set {quoted} Enabled=new` reuses it"
    )))
}

/// Refuses a ban or token that would never be in force, and would only end the one that it replaces.
pub(crate) fn refuse_if_past(draft: &Draft<'_>, until: Option<WallMs>) -> Result<(), AskError> {
    if until.is_some_and(|until| until <= draft.now()) {
        let why = "the end is in the past; give untilMillis in milliseconds since 1970, or use durationMillis";
        return Err(AskError::Refused(why.to_owned()));
    }
    Ok(())
}

/// Refuses a new user who would log in with the same name as a user of another tenant: `ann` of the tenant `acme`, and
/// `acme/ann` of the default tenant. `access` has the users in this node's files.
pub(crate) fn check_login(
    draft: &mut Draft<'_>,
    tenant: &TenantId,
    name: &str,
    access: &Access,
) -> Result<(), AskError> {
    let key = |tenant: &TenantId, name: &str| Key::new(Table::Users, tenant, name);
    let (login, is_taken) = if *tenant == TenantId::default() {
        let other = ClusterUsers::split_login(name).and_then(|(tenant, name)| draft.get(&key(&tenant, name)));
        (name.to_owned(), other.is_some())
    } else if tenant.as_str().contains('/') {
        let why = "a tenant with a slash in its name can't have users, because they log in as TENANT/USER";
        return Err(AskError::Refused(why.to_owned()));
    } else {
        let login = format!("{}/{name}", tenant.as_str());
        let is_taken = draft.get(&key(&TenantId::default(), &login)).is_some() || access.is_in_file(&login);
        (login, is_taken)
    };
    if is_taken { Err(AskError::conflict(format!("another user logs in as {login:?} already"))) } else { Ok(()) }
}

#[cfg(test)]
mod editor_test;
