//! Changes access at nodes that are cut off, or while the only voter of the route store is down. A node may refuse any
//! change, but a pending one must not outlive a revocation. `RecoveryBalancer` must not be in use.

use super::access::{SPREADS, record_ban};
use super::faults::FaultKind;
use super::removed_tokens::remove_token;
use super::site::{Site, TIMEOUT};
use super::streams::until_replicated;
use super::survivors::followers_first;
use super::tenants::PASSWORD;
use super::tokens::add_token;
use super::undone::{keep_one_route_voter, set_route_voters};
use crate::lab::cluster::TOKEN;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, http};
use serde_json::{Value, json};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fs, io};

const READ: &str = "GET /api/v1/bans";

/// Lets a removed token add another one at a node that has missed the removal, but reaches a node that knows of it.
/// The token must stay refused when the node is cut off again.
pub(super) fn add_with_removed_token(site: &mut Site<'_>) -> io::Result<()> {
    let (name, [voter, stale, _]) = (site.fresh_name(), draw_roles(site)?);
    let api = site.cluster.api(stale);
    let removed = add_token(site, &name, api)?;
    site.strike(FaultKind::Isolation, stale, TIMEOUT)?;
    let withdrawn = withdrawals(site, stale)?;
    let is_pending = site.step.is("writes", "token-removal")
        && send(site, stale, &removed, &format!("DELETE /api/v1/tokens/{name}"), &Value::Null)?.is_some();
    remove_token(site, format!("{name}?requireCommit=true"))?;
    until_replicated(site)?;
    crash(site, voter)?;
    site.end_fault()?;
    site.require(Breach::Access, TIMEOUT, |site| {
        Ok(reads(site, stale, &removed)?.then(|| "a removed token reads, although a peer knows better".to_owned()))
    })?;
    // A node does not wait for a slow peer. So this fails only if each attempt succeeds, and the peer keeps responding.
    let mut added = Vec::new();
    site.require(Breach::Access, SPREADS, |site| {
        let Some(new) = new_token(site, stale, &removed, &format!("{name}-{}", added.len()))? else { return Ok(None) };
        let is_wrong = reads(site, stale, &new)? && !reads(site, stale, &removed)?;
        added.push(new);
        Ok(is_wrong.then(|| "a token that is refused can add one that works".to_owned()))
    })?;
    site.note(format!("  the removed token has added {} tokens", added.len()));
    if is_pending {
        let is_void = happens(site, 2 * SPREADS, |site| Ok(withdrawals(site, stale)? > withdrawn))?;
        site.note(format!("  the token's own removal is withdrawn: {is_void}"));
    }
    site.strike(FaultKind::Isolation, stale, TIMEOUT)?;
    if reads(site, stale, &removed)? {
        site.load.report(Breach::Access, "a refused token works again when its node is cut off".to_owned());
    }
    site.end_fault()?;
    site.launch(voter)?;
    restore_voters(site)?;
    added.iter().try_for_each(|token| require_refused(site, token, "a token that a removed one has added"))
}

/// Returns how often a node has taken pending changes out of force because their token was removed.
fn withdrawals(site: &Site<'_>, node: usize) -> io::Result<usize> {
    Ok(String::from_utf8_lossy(&fs::read(site.cluster.log(node))?).matches("pending changes no longer apply").count())
}

/// Adds a user and a token at one node, and removes them at another. The first node crashes and the second restarts, so
/// the quorum returns to the removals before it hears of the additions.
pub(super) fn remove_pending_additions(site: &mut Site<'_>) -> io::Result<()> {
    let (name, own, [voter, adds, removes]) = (site.fresh_name(), format!("Bearer {TOKEN}"), draw_roles(site)?);
    crash(site, voter)?;
    site.until_dead(1)?;
    // A repeated addition could come after the removal, and would then rightly stay.
    let user = json!({"name": name, "password": PASSWORD, "isRandom": true});
    send(site, adds, &own, "POST /api/v1/users", &user)?;
    let token = new_token(site, adds, &own, &name)?;
    // The node refuses a removal until it has heard of the addition.
    let mut remove = |table: &str| {
        let line = format!("DELETE /api/v1/{table}/{name}");
        happens(site, SPREADS, |site| Ok(send(site, removes, &own, &line, &Value::Null)?.is_some()))
    };
    let (removed_user, removed_token) = (remove("users")?, remove("tokens")?);
    site.note(format!("  removal of the user accepted: {removed_user}, of the token: {removed_token}"));
    crash(site, adds)?;
    crash(site, removes)?;
    site.launch(removes)?;
    site.launch(voter)?;
    // The removals may also stay pending until the last node returns.
    happens(site, TIMEOUT, |site| Ok(site.cluster.unready(removes).is_none()))?;
    happens(site, SPREADS, |site| {
        let status = site.cluster.command_as("status", removes, &["status"])?;
        Ok(!site.outcome(status)?.1.contains("not committed"))
    })?;
    site.launch(adds)?;
    restore_voters(site)?;
    until_replicated(site)?;
    if let Some(token) = token.filter(|_| removed_token) {
        require_refused(site, &token, "a token that was removed while it was pending")?;
    }
    for node in site.working().into_iter().filter(|_| removed_user) {
        site.require(Breach::Access, SPREADS, |site| {
            let (mqtt, name) = (site.cluster.mqtt(node), name.clone());
            let code = site.beside_clients(TIMEOUT, move || {
                Client::refused(mqtt, &Connect { login: Some((&name, PASSWORD)), ..Connect::clean(Level::V5, &name) })
            })?;
            let wrong = || format!("a user that was removed while it was pending logs in at host {}", node + 1);
            Ok(matches!(code, Ok(0)).then(wrong))
        })?;
    }
    Ok(())
}

/// Bans two clients at a node that is cut off, lifts one ban and shortens the other. The majority then commits the
/// same bans, which must stay.
pub(super) fn lift_pending_ban(site: &mut Site<'_>) -> io::Result<()> {
    const SHORT: Duration = Duration::from_secs(5);
    let (name, own, node) = (site.fresh_name(), format!("Bearer {TOKEN}"), followers_first(site)[0]);
    site.strike(FaultKind::Isolation, node, TIMEOUT)?;
    send(site, node, &own, "POST /api/v1/bans", &json!({"kind": "client", "value": name}))?;
    let lifted = send(site, node, &own, &format!("DELETE /api/v1/bans?kind=client&value={name}"), &Value::Null)?;
    site.note(format!("  the lift of the ban gets the response {lifted:?}"));
    let other = format!("{name}-shortened");
    let mut ban = json!({"kind": "client", "value": other});
    send(site, node, &own, "POST /api/v1/bans", &ban)?;
    let end = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + SHORT;
    ban["untilMillis"] = json!(end.as_millis() as u64);
    let shortened = send(site, node, &own, "POST /api/v1/bans", &ban)?;
    site.note(format!("  the shorter ban gets the response {shortened:?}"));
    for id in [&name, &other] {
        site.insist(&["ban", "add", "client", id])?;
        record_ban(site, id, Some(true));
    }
    site.end_fault()?;
    // The node commits a new change only after its pending ones are decided.
    site.insist_at(node, &["ban", "add", "client", &format!("{name}-later")])?;
    // The bans are probed after the step. By then, the shorter one must have ended.
    site.pass(SHORT)?;
    site.until_healthy()
}

/// Returns whether `condition` becomes true within `limit`, which a fault does not extend.
pub(super) fn happens(
    site: &mut Site<'_>,
    limit: Duration,
    mut condition: impl FnMut(&mut Site<'_>) -> io::Result<bool>,
) -> io::Result<bool> {
    let start = Instant::now();
    while start.elapsed() < limit {
        if condition(site)? {
            return Ok(true);
        }
        site.pass(Duration::from_millis(200))?;
    }
    Ok(false)
}

/// Leaves the route store a single voter. Returns its node, and two others.
fn draw_roles(site: &mut Site<'_>) -> io::Result<[usize; 3]> {
    let voter = keep_one_route_voter(site)?;
    let mut others = site.draw_members(usize::MAX).into_iter().filter(|node| *node != voter);
    let (first, second) =
        others.next().zip(others.next()).ok_or_else(|| io::Error::other("there are too few nodes"))?;
    Ok([voter, first, second])
}

fn restore_voters(site: &mut Site<'_>) -> io::Result<()> {
    site.load.fault();
    site.until_ready()?;
    set_route_voters(site, "")?;
    site.until_healthy()
}

fn crash(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    site.note(format!("  host {} is killed", node + 1));
    site.load.fault();
    site.cluster.kill(node)
}

/// Sends a request to a node once. Returns the response if its status is 200, even if the change is pending.
fn send(site: &mut Site<'_>, node: usize, bearer: &str, line: &str, body: &Value) -> io::Result<Option<Value>> {
    let (api, bearer, line) = (site.cluster.api(node), bearer.to_owned(), line.to_owned());
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let response =
        site.beside_clients(2 * TIMEOUT, move || http(api, &line, &[("Authorization", &bearer)], &body, TIMEOUT))?;
    Ok(response
        .ok()
        .filter(|(status, _)| *status == 200)
        .map(|(_, text)| serde_json::from_str(&text).unwrap_or_default()))
}

fn reads(site: &mut Site<'_>, node: usize, bearer: &str) -> io::Result<bool> {
    Ok(send(site, node, bearer, READ, &Value::Null)?.is_some())
}

/// Adds a token at a node. Returns its `Authorization` header, unless the node refuses.
fn new_token(site: &mut Site<'_>, node: usize, bearer: &str, name: &str) -> io::Result<Option<String>> {
    let added = send(site, node, bearer, "POST /api/v1/tokens", &json!({"name": name, "role": "view"}))?;
    Ok(added.and_then(|added| added["token"].as_str().map(|token| format!("Bearer {token}"))))
}

/// Checks that no member keeps accepting a token.
fn require_refused(site: &mut Site<'_>, bearer: &str, what: &str) -> io::Result<()> {
    site.working().into_iter().try_for_each(|node| {
        site.require(Breach::Access, SPREADS, |site| {
            Ok(reads(site, node, bearer)?.then(|| format!("{what} works at host {}", node + 1)))
        })
    })
}
