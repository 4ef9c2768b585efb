//! Ends the sessions of deleted tenants that a lossy recovery or a promotion has brought back (P13).
//!
//! Each range numbers its sessions in ascending order. A deletion records how far the ranges had counted when the
//! tenant had no session left, so a session of that name with a lower number is revived. Restores and imports assign
//! new numbers. Until it is ended, a revived session can't be resumed, and its will and its jobs reach nobody.
//!
//! The retained message store finds revived messages itself, and this task has them removed.

use crate::delivery::node::Node;
use base_kv_api::RangeId;
use base_types::{ClientKey, TenantId, WallMs};
use bytestring::ByteString;
use futures_util::future::join_all;
use inbox_api::{Adopts, Attach, AttachError, Attached, InboxError, SessionRules, SessionVersion};
use inbox_store::Division;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Number of sessions that are examined together.
const AT_ONCE: usize = 256;

/// Number of each range, and a session number below which the range had no session of a tenant after its deletion.
pub type DeletedBelow = BTreeMap<u64, u64>;

/// Returns whether a recovery of its range at `rolled_back_at` has brought back the session with the number
/// `incarnation`. `below` is from the deletions of its tenant.
#[must_use]
pub fn is_brought_back(below: &DeletedBelow, inbox: &ClientKey, incarnation: u64, rolled_back_at: WallMs) -> bool {
    // A recovery sets the count back. If a lost node's clock was ahead, later sessions get low numbers too.
    let began = SessionVersion { incarnation, attach: 1 }.began();
    was_assigned(below, inbox, incarnation) && began < rolled_back_at
}

/// Returns whether the range of a client had counted past this session number when its tenant was deleted.
#[must_use]
pub fn was_assigned(below: &DeletedBelow, inbox: &ClientKey, incarnation: u64) -> bool {
    // The eight ranges continue the numbers of the single one.
    let ranges = [Division::Whole, Division::Spread].map(|division| division.range_of(inbox.client.as_str()));
    ranges.iter().filter_map(|range| below.get(range)).any(|below| incarnation < *below)
}

impl Node {
    /// Returns the Raft groups of all stores that this node uses now, and that a recovery has created.
    pub fn recovered_groups(&self) -> Vec<RangeId> {
        let all = self.dist.lineage().into_iter().chain(self.retain.lineage()).chain(self.inbox.lineages());
        all.filter(|group| group.recovered_at().is_some()).collect()
    }

    /// Returns whether these are still the [`Self::recovered_groups`], and no reachable node is about to undo one.
    ///
    /// After a partition, the ranges that were not recovered rejoin the quorum before the recoveries are undone. Data
    /// from a recovered range must not replace or remove their data (P5), nor be read together with it (P13). Take
    /// `recovered` before the first read, and call this after the last one.
    pub async fn recoveries_stand(&self, recovered: &[RangeId]) -> bool {
        let asked: Vec<_> = recovered.iter().map(|group| self.dist.is_outlasted(*group)).collect();
        !join_all(asked).await.contains(&true) && self.recovered_groups() == recovered
    }

    /// Brings the deletions of tenants up to date, and returns whether this node may remove data because of them. They
    /// could be those of a recovery that is being undone, or of a cluster that this node is leaving.
    pub async fn confirm_deletions(&self) -> bool {
        let recovered = self.recovered_groups();
        self.confirm_routes().await.is_ok() && self.recoveries_stand(&recovered).await && self.refresh_access()
    }

    /// Returns whether the session with the number `incarnation` belongs to a deleted tenant.
    pub(crate) fn is_revived(&self, inbox: &ClientKey, incarnation: u64) -> bool {
        let deleted = self.tenants.deleted.load();
        let Some(below) = deleted.get(&inbox.tenant) else { return false };
        self.inbox.rolled_back_at(inbox).is_some_and(|at| is_brought_back(below, inbox, incarnation, at))
    }

    /// Like [`Self::is_revived`], for a session that may have ended. Its messages can outlast the deletion of their
    /// tenant without any recovery.
    pub(crate) fn is_of_deleted_tenant(&self, inbox: &ClientKey, incarnation: u64) -> Result<bool, InboxError> {
        if !self.routes_belong_to(&inbox.tenant, self.tenants.generation(&inbox.tenant)) {
            return Err(InboxError::Unavailable { cause: "this node is reloading the tenants".to_owned() });
        }
        // A recovery can make a later session look deleted, if a lost clock was ahead. A counted drop is the lesser
        // harm.
        Ok(self.tenants.deleted.load().get(&inbox.tenant).is_some_and(|below| was_assigned(below, inbox, incarnation)))
    }

    /// Connects a client to its stored session, or to a new one if that is revived.
    pub(crate) async fn attach_unless_revived(&self, attach: Attach) -> Result<Attached, AttachError> {
        if !self.tenants.deleted.load().contains_key(&attach.inbox.tenant) {
            return self.inbox.attach(attach).await;
        }
        // Only the response proves which session the store has. This node's knowledge may be outdated.
        for _ in 0..2 {
            let attached = self.inbox.attach(attach.clone()).await?;
            match attached.version.filter(|version| self.is_revived(&attach.inbox, version.incarnation)) {
                Some(version) => _ = Box::pin(self.end_revived(attach.inbox.clone(), version)).await,
                None => return Ok(attached),
            }
        }
        Err(InboxError::Unavailable { cause: "the session of a deleted tenant could not be ended".to_owned() }.into())
    }

    /// Ends a session if it still has this version, and returns whether it did.
    async fn end_revived(&self, inbox: ClientKey, version: SessionVersion) -> bool {
        let limits = self.tenants.settings(&inbox.tenant).queue_limits();
        let attach = Attach {
            inbox,
            clean_start: true,
            expiry_secs: 0,
            owner: ByteString::new(),
            adopts: Adopts::Anybodys,
            rules: SessionRules::Unknown,
            node: self.run,
            since: 0,
            will: None,
            limits,
            expected: Some(version),
        };
        self.inbox.attach(attach).await.is_ok()
    }
}

pub(super) async fn remove_retained(node: &Node) {
    match node.retain.remove_revived(node.confirm_deletions()).await {
        Ok(tenants) => {
            for tenant in tenants.iter().map(TenantId::as_str) {
                warn!(
                    tenant,
                    "removed retained messages of the deleted tenant {tenant:?} that a recovery or promotion had \
                     brought back"
                );
            }
        }
        Err(error) => debug!(%error, "retained messages of a deleted tenant can't be removed yet; tries again"),
    }
}

/// Removes the revived sessions and retained messages in the ranges that this node leads, until `stop`.
pub(crate) async fn run_revived(node: Arc<Node>, stop: CancellationToken) {
    // Ranges that this node has searched since it leads them, and the deletions that it knew then.
    let (mut searched, mut known) = (Vec::new(), node.tenants.deleted.load_full());
    while stop.run_until_cancelled(tokio::time::sleep(CHECK_EVERY)).await.is_some() {
        if node.retain.leads() && !node.tenants.deleted.load().is_empty() {
            stop.run_until_cancelled(Box::pin(remove_retained(&node))).await;
        }
        let (deleted, elsewhere) = (node.tenants.deleted.load_full(), node.inbox.led_elsewhere());
        let mut led = if deleted.is_empty() || !node.inbox.leads() { Vec::new() } else { node.inbox.lineages() };
        led.retain(|range| range.rolled_back_at().is_some() && !elsewhere.contains(&range.id));
        if led.is_empty() || led == searched && Arc::ptr_eq(&deleted, &known) {
            searched = led;
            continue;
        }
        let search = Box::pin(async {
            let caught_up = join_all(led.iter().map(|range| node.inbox.linearize_range(range.id))).await;
            node.confirm_deletions().await && end_all(&node, &deleted).await && caught_up.iter().all(Result::is_ok)
        });
        let is_done = stop.run_until_cancelled(search).await == Some(true);
        searched = if is_done { led } else { Vec::new() };
        known = deleted;
    }
}

/// Ends the revived sessions that this node lists, and returns whether none is left.
async fn end_all(node: &Node, deleted: &HashMap<TenantId, DeletedBelow>) -> bool {
    let mut is_done = true;
    for tenant in deleted.keys() {
        let (mut count, mut after) = (0, None);
        loop {
            tokio::task::yield_now().await;
            let mut sessions = node.inbox.list(tenant, after.as_ref(), AT_ONCE);
            let Some(last) = sessions.last() else { break };
            after = Some(last.inbox.client.clone());
            sessions.retain(|it| node.is_revived(&it.inbox, it.version.incarnation));
            let ending: Vec<_> = sessions.into_iter().map(|it| node.end_revived(it.inbox, it.version)).collect();
            for has_ended in join_all(ending).await {
                count += u64::from(has_ended);
                is_done &= has_ended;
            }
        }
        if count > 0 {
            let tenant = tenant.as_str();
            warn!(
                tenant,
                count, "ended sessions of the deleted tenant {tenant:?} that a recovery or promotion had brought back"
            );
        }
    }
    is_done
}
