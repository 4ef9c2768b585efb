//! Restarts a node with a wrong clock. The other nodes outvote it, so nothing may expire early or late.

use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use super::tenants::ask;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, http};
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Lifetime of the ban, the token and the session that must outlast the step. The clock is wrong by much more.
const LIFETIME_SECS: u32 = 3600;
/// Time for which a node is probed. The nodes compare their clocks every 5 s.
const PROBED: Duration = Duration::from_secs(6);

/// A ban and two API tokens, of which one has expired.
#[derive(Clone)]
struct Expiring {
    banned: String,
    valid: String,
    expired: String,
}

impl Expiring {
    fn create(site: &mut Site<'_>) -> io::Result<Self> {
        let (name, millis) = (site.fresh_name(), 1000 * LIFETIME_SECS);
        let mut token = |name: String, millis: u32| {
            let body = json!({"name": name, "role": "view", "durationMillis": millis});
            let added = ask(site, "POST /api/v1/tokens".to_owned(), body)?;
            io::Result::Ok(format!("Bearer {}", added["token"].as_str().unwrap_or_default()))
        };
        let (valid, expired) = (token(format!("{name}-valid"), millis)?, token(format!("{name}-expired"), 1000)?);
        let banned = format!("{name}-banned");
        ask(
            site,
            "POST /api/v1/bans".to_owned(),
            json!({"kind": "client", "value": banned, "durationMillis": millis}),
        )?;
        let expiring = Self { banned, valid, expired };
        for node in site.members.clone() {
            let (api, token) = (site.cluster.api(node), &expiring.expired);
            site.until(TIMEOUT, |_| Ok((status(api, token)? != 401).then(|| "a token doesn't expire".to_owned())))?;
        }
        Ok(expiring)
    }

    /// Describes what a node gets wrong. Fails if it doesn't answer yet.
    fn mistake(&self, mqtt: SocketAddr, api: SocketAddr) -> io::Result<Option<&'static str>> {
        Ok(if status(api, &self.expired)? == 200 {
            Some("accepts an expired token")
        } else if status(api, &self.valid)? == 401 {
            Some("refuses a valid token")
        } else {
            (Client::refused(mqtt, &Connect::clean(Level::V5, &self.banned))? == 0).then_some("admits a banned client")
        })
    }

    /// Probes a node from its first response on.
    fn probe(&self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        let (mqtt, api, mut first) = (site.cluster.mqtt(node), site.cluster.api(node), None);
        site.until(TIMEOUT, |site| {
            let expiring = self.clone();
            if let Ok(mistake) = site.beside_clients(TIMEOUT, move || expiring.mistake(mqtt, api))? {
                first.get_or_insert_with(Instant::now);
                if let Some(mistake) = mistake {
                    site.load.report(Breach::Access, format!("host {} {mistake} after a wrong clock", node + 1));
                }
            }
            Ok(first.is_none_or(|at| at.elapsed() < PROBED).then(|| format!("host {} does not answer", node + 1)))
        })
    }
}

fn status(api: SocketAddr, bearer: &str) -> io::Result<u16> {
    Ok(http(api, "GET /api/v1/bans", &[("Authorization", bearer)], "", TIMEOUT)?.0)
}

fn resume(mqtt: SocketAddr, id: &str) -> io::Result<Client> {
    Client::connect(mqtt, &Connect { session_expiry: LIFETIME_SECS, ..Connect::persistent(Level::V5, id) })
}

fn restart(site: &mut Site<'_>, node: usize, days_ahead: i32) -> io::Result<()> {
    site.note(format!("  host {} restarts with its clock {days_ahead} days ahead", node + 1));
    site.cluster.skew_clock(node, days_ahead);
    site.strike(FaultKind::Kill, node, TIMEOUT)?;
    site.end_fault()
}

/// Runs a node with a wrong clock, also while another node is down, and then restarts it with the right one.
pub(super) fn skew(site: &mut Site<'_>) -> io::Result<()> {
    site.without_fault(|site| {
        let (expiring, name) = (Expiring::create(site)?, site.fresh_name());
        let id = name.clone();
        site.retry(move |mqtt, _| super::revocations::subscribe(&mut resume(mqtt, &id)?, &id))?;
        ask(site, "POST /api/v1/publish".to_owned(), json!({"topic": name, "payload": "x", "qos": 1}))?;

        let skewed = site.draw_working()?;
        restart(site, skewed, if site.step.is("by", "ahead") { 60 } else { -60 })?;
        expiring.probe(site, skewed)?;
        site.until_ready()?;
        // The skewed node may take over as the leader, which expires the sessions.
        let others = site.working().into_iter().filter(|node| *node != skewed);
        let other = others.max_by_key(|node| site.cluster.leads(*node, "inbox")).unwrap_or(skewed);
        site.strike(FaultKind::Kill, other, site.tolerable(PROBED))?;
        expiring.probe(site, skewed)?;
        site.outlast_fault()?;
        site.until_ready()?;
        restart(site, skewed, 0)?;
        expiring.probe(site, skewed)?;
        site.until_healthy()?;

        ask(site, format!("DELETE /api/v1/tokens/{name}-valid"), Value::Null)?;
        let mut session = site.retry(move |mqtt, _| resume(mqtt, &name))?;
        site.require(Breach::Lost, PROBED, |_| {
            Ok(session.drain()?.is_empty().then(|| "a wrong clock has expired a session".to_owned()))
        })
    })
}
