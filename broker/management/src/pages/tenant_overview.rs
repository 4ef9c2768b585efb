//! Overview page of one tenant: its usage, quotas, settings and problems. It has no nodes and no charts, because their
//! figures count all tenants.

use super::forms::{Api, Fields, Next};
use super::overview::cut;
use super::tile::Tile;
use super::{Frame, Visitor, address, link};
use crate::findings::Finding;
use crate::model::{Changed, DeletedTenant, QuotaUse, Tenant};
use crate::words::{DEFAULT_TENANT, count, exact_size, filters, grouped, shell, size};
use crate::{Management, Problem, ask, incidents};
use askama::Template;
use axum::http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for which one form repeats the steps of a deletion. The HTTP server closes a connection after a minute.
const DELETE_FOR: Duration = Duration::from_secs(20);
const BETWEEN_STEPS: Duration = Duration::from_millis(200);

/// Settings that the form for quotas has, with their labels.
const QUOTAS: [(&str, &str); 12] = [
    ("TotalConnections", "Connected clients"),
    ("TotalConnectPerSecond", "New connections per second"),
    ("TotalInboundBytesPerSecond", "Inbound data per second"),
    ("TotalPersistentSessions", "Persistent sessions"),
    ("TotalPersistentSessionSpaceBytes", "Size of queues and streams"),
    ("TotalPersistentSubscriptions", "Persistent subscriptions"),
    ("TotalTransientSubscriptions", "Clean session subscriptions"),
    ("TotalRetainTopics", "Retained messages"),
    ("TotalRetainMessageSpaceBytes", "Size of retained messages"),
    ("MaxUsers", "Users"),
    ("MaxApiTokens", "API tokens"),
    ("MaxBans", "Bans"),
];
const ENABLED: &str = "Enabled";

#[derive(Template)]
#[template(path = "tenant_overview.html")]
pub(super) struct TenantOverview {
    frame: Frame,
    tenant: Tenant,
    /// False if the tenant has no clients, no data and no settings.
    exists: bool,
    tiles: [Tile; 6],
    quotas: Vec<QuotaRow>,
    /// Values of `tenantSettings`; empty unless the caller may change the tenant.
    defaults: BTreeMap<String, String>,
    notes: Vec<Finding>,
    more_notes: u64,
}

/// A quota with its usage.
pub(super) struct QuotaRow {
    pub(super) key: String,
    pub(super) label: &'static str,
    /// Amount and percentage in use; `None` if they are unknown.
    pub(super) used: Option<(String, u64)>,
    pub(super) limit: String,
}

/// Returns the quotas of a tenant, the fullest first.
pub(super) fn quota_rows(tenant: &Tenant, frame: &Frame) -> Vec<QuotaRow> {
    let row = |quota: &QuotaUse| {
        let key = quota.name.clone();
        let shown = if quota.is_in_bytes() { size } else { grouped };
        let is_known = (frame.knows_sessions || !key.starts_with("TotalPersistent"))
            && (frame.knows_retained || !key.starts_with("TotalRetain"));
        let label = QUOTAS.iter().find(|quota| quota.0 == key).map_or("", |quota| quota.1);
        QuotaRow { key, label, used: is_known.then(|| (shown(quota.used), quota.percent())), limit: shown(quota.limit) }
    };
    tenant.quotas.iter().map(row).collect()
}

impl TenantOverview {
    pub(super) async fn new(management: &Management, visitor: &Visitor, name: &str) -> Result<Self, Problem> {
        let (mut frame, _) = management.frame(visitor, "/", String::new(), String::new()).await?;
        (frame.terminal, frame.program) = (format!("hermod tenant show {}", shell(name)), address(&["tenants", name]));
        frame.report("create", |_| "The tenant was created. Next, add its users under Access.".to_owned());
        frame.report("save", |_| "The settings were saved.".to_owned());
        frame.report("disable", |_| "The tenant was disabled, and its clients were disconnected.".to_owned());
        frame.report("enable", |_| "The tenant was enabled.".to_owned());
        let incidents = incidents::collect(&*management.cluster).await;
        let mut notes = incidents::notes(&incidents);
        let more_notes = cut(&mut notes, &incidents);
        frame.missing = incidents.missing;
        // The answer is about this tenant alone, so its own token may see it.
        let (exists, tenant) = match management.of_cluster().ask_here(ask::Tenant { name: name.to_owned() }).await {
            Err(Problem::Refused(StatusCode::NOT_FOUND, _)) => {
                (false, Tenant { name: name.to_owned(), is_enabled: true, ..Tenant::default() })
            }
            answer => (true, answer?),
        };
        let mut defaults = BTreeMap::new();
        if frame.administers_cluster() {
            let all = management.of_cluster().ask_here(ask::Configuration).await?.into_iter();
            defaults.extend(all.filter_map(|it| Some((it.key.strip_prefix("tenantSettings.")?.to_owned(), it.value))));
        }
        let (tiles, quotas) = (tiles(&tenant, &frame), quota_rows(&tenant, &frame));
        Ok(Self { frame, tenant, exists, tiles, quotas, defaults, notes, more_notes })
    }

    /// Returns the tenant's own value of a setting; empty if it has none.
    fn own(&self, key: &str) -> String {
        let value = self.tenant.settings.get(key).map_or("", String::as_str);
        value.parse().ok().filter(|_| key.contains("Bytes")).map_or_else(|| value.to_owned(), exact_size)
    }

    /// Describes the limit that applies while the tenant has none of its own.
    fn default_limit(&self, key: &str) -> &str {
        self.defaults.get(key).filter(|value| *value != "0").map_or("No limit", String::as_str)
    }

    /// Returns the tenant's own settings that no other part of the page shows.
    fn settings(&self) -> Vec<(&String, &String)> {
        let is_shown = |key: &str| key == ENABLED || self.quotas.iter().any(|quota| quota.key == key);
        self.tenant.settings.iter().filter(|(key, _)| !is_shown(key)).collect()
    }

    /// Returns the settings that the form for settings offers, with their defaults.
    fn offered(&self) -> impl Iterator<Item = (&String, &String)> {
        self.defaults.iter().filter(|(key, _)| *key != ENABLED && QUOTAS.iter().all(|quota| quota.0 != *key))
    }

    fn can_be_deleted(&self) -> bool {
        self.exists && self.tenant.name != DEFAULT_TENANT
    }

    /// Describes the sessions and retained messages that a deletion removes.
    fn data(&self) -> [String; 2] {
        let Self { frame, tenant, .. } = self;
        let counted = |is_known, value, one| if is_known { count(value, one) } else { format!("All {one}s") };
        [
            counted(frame.knows_sessions, tenant.sessions, "persistent session"),
            counted(frame.knows_retained, tenant.retained_messages, "retained message"),
        ]
    }
}

fn tiles(tenant: &Tenant, frame: &Frame) -> [Tile; 6] {
    let sessions = frame.knows_sessions.then(|| grouped(tenant.sessions));
    let retained = frame.knows_retained.then(|| grouped(tenant.retained_messages));
    let stored = (frame.knows_sessions && frame.knows_retained).then(|| size(tenant.stored_bytes));
    [
        Tile::new("Connected", grouped(tenant.clients), "clients", "/ui/clients?state=connected"),
        Tile::new("Messages in", grouped(tenant.received_per_second), "per second", "/ui/clients?order=sends"),
        Tile::new("Messages out", grouped(tenant.sent_per_second), "per second", "/ui/clients?order=gets"),
        Tile::new("Sessions", sessions, "persistent", "/ui/clients"),
        Tile::new("Retained", retained, "messages", "/ui/topics"),
        Tile::new("Stored", stored, "in all stores", "/ui/clients?order=waiting"),
    ]
}

fn changed_quotas(fields: &Fields) -> Map<String, Value> {
    let changed = QUOTAS.into_iter().filter(|(key, _)| fields.is_changed(key));
    changed.map(|(key, _)| (key.to_owned(), fields.given(key).into())).collect()
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let (name, key) = (fields.get("name"), fields.get("key"));
    let (did, settings) = match fields.action() {
        "quotas" => match changed_quotas(&fields) {
            changed if changed.is_empty() => return Ok(Next::open("/ui/overview", &[])),
            changed => ("save", changed.into()),
        },
        "set" => ("save", json!({ key: fields.get("value").trim() })),
        "reset" => ("save", json!({ key: null })),
        "disable" => ("disable", json!({ ENABLED: false })),
        "enable" => ("enable", json!({ ENABLED: true })),
        "delete" => {
            fields.confirm(name)?;
            return delete(&api, name).await;
        }
        _ => return Err(fields.unknown_action()),
    };
    let reply = api.put(&["tenants"], json!({ "name": name, "settings": settings })).await?;
    Ok(Next::open("/ui/overview", &[("did", reply.did(did))]))
}

async fn delete(api: &Api, name: &str) -> Result<Next, Problem> {
    const IN_PART: &str = "The tenant may be disabled and deleted in part. Delete it again to continue";
    let (until, mut query) = (Instant::now() + DELETE_FOR, &[][..]);
    loop {
        let step: Changed<DeletedTenant> = match api.send(Method::DELETE, &["tenants", name], query, None).await {
            Err(problem) if problem.status().is_server_error() => {
                return Err(Problem::Unavailable(format!("{problem}. {IN_PART}")));
            }
            step => step?,
        };
        if !step.answer.is_unfinished {
            let did = if step.warning.is_some() { super::forms::PENDING } else { "delete" };
            // The empty parameter leaves the tenant.
            return Ok(Next::Open(link("/ui/tenants", &[("did", did), ("value", name)]) + "&tenant="));
        }
        if Instant::now() >= until {
            return Err(Problem::Unavailable(format!("data of the tenant is left. {IN_PART}")));
        }
        query = &[("continue", "true")];
        sleep(BETWEEN_STEPS).await;
    }
}
