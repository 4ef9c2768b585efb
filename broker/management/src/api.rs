//! The HTTP API, most of it below `/api/v1`, and its OpenAPI description.

mod access;
mod acl;
mod backup;
mod bridges;
mod clients;
mod cluster;
mod messages;
mod nodes;
mod openapi;
mod parameters;
mod regions;
mod streams;
mod tenants;
mod users;

use crate::Ask;
use crate::cluster::{Cluster, OfTenant};
use crate::model::Changed;
use crate::{Problem, bifromq, pages};
use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::middleware::from_fn_with_state;
pub(crate) use clients::{Change, is_foreign_bridge};
use openapi::{Route, RouteList};
use parameters::{Content, Parameters};
use std::fmt;
use std::sync::Arc;
pub(crate) use telemetry::AUDIT;
use telemetry::{Caller, Gate, Role};

/// Maximum size of a request body in bytes. For the payload of a message, the setting `MaxUserPayloadBytes` may set a
/// lower limit.
pub(crate) const BODY_MAX: usize = 64 << 20;

/// Shared state of all HTTP routes for operators.
pub struct Management {
    /// Sends the requests of operators to the nodes of the cluster.
    pub cluster: Arc<dyn Cluster>,
    /// Checks whether the caller of an HTTP route has the role that the route needs.
    pub gate: Arc<Gate>,
    /// Like `cluster`, but never about one tenant. Its answers must not reach the token of a tenant unfiltered.
    pub(crate) whole: Arc<dyn Cluster>,
    /// Whether the caller has the token of a tenant.
    pub(crate) is_confined: bool,
}

impl fmt::Debug for Management {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Management").field("gate", &self.gate).finish_non_exhaustive()
    }
}

impl Management {
    /// Creates the interface for the whole cluster.
    #[must_use]
    pub fn new(cluster: Arc<dyn Cluster>, gate: Arc<Gate>) -> Self {
        Self { whole: Arc::clone(&cluster), cluster, gate, is_confined: false }
    }

    /// Returns the same interface for the clients and messages of a tenant. `is_confined` says that the caller has the
    /// token of this tenant.
    pub(crate) fn of_tenant(&self, tenant: String, is_confined: bool) -> Arc<Self> {
        let cluster = Arc::new(OfTenant { cluster: Arc::clone(&self.whole), tenant, is_confined });
        Arc::new(Self { cluster, gate: Arc::clone(&self.gate), whole: Arc::clone(&self.whole), is_confined })
    }

    /// Returns the same interface for the whole cluster.
    pub(crate) fn of_cluster(&self) -> Self {
        Self::new(Arc::clone(&self.whole), Arc::clone(&self.gate))
    }

    /// Returns the tenant that the request is about, if it or its token names one.
    pub(crate) fn tenant(&self) -> Option<&str> {
        self.cluster.tenant()
    }

    /// Sends an operator's request to this node only. This is enough for data of this node, for data that all nodes
    /// share, and for actions that any node can take.
    pub(crate) async fn ask_here<Q: Ask>(&self, question: Q) -> Result<Q::Answer, Problem> {
        let nodes = self.cluster.nodes();
        let here = nodes
            .first()
            .ok_or_else(|| Problem::Unavailable("this node is still starting: its name is not known yet".to_owned()))?;
        Ok(self.cluster.ask_one(here, question).await?)
    }

    /// See [`Cluster::change`].
    pub(crate) async fn commit<Q: Ask>(&self, caller: &Caller, question: Q) -> Result<Changed<Q::Answer>, Problem> {
        let Changed { answer, warning, .. } = self.cluster.change(caller, question.into()).await?;
        Ok(Changed::new(Q::decode(answer)?, warning))
    }
}

/// Returns all HTTP routes for operators: Hermod's API, the routes that are compatible with BifroMQ (another MQTT
/// broker), and the dashboard.
pub fn router(management: Arc<Management>) -> Router {
    let api = routes().router(Arc::clone(&management));
    all_routes()
        .router(Arc::clone(&management))
        // The dashboard uses the API below its own path, because browsers send the cookie of a login only there.
        .nest("/ui", api.clone())
        .merge(bifromq::router(Arc::clone(&management)))
        .merge(pages::router(management, api))
        .fallback(absent)
}

/// Keeps the routes of `metrics` from sending newer data to a removed token that this node still accepts.
pub fn guard_metrics(metrics: Router, management: Arc<Management>) -> Router {
    metrics.route_layer(from_fn_with_state(management, crate::access::recheck_scraper))
}

/// Answers a request for an unknown path, which often comes from a reverse proxy with a mistake in its configuration.
async fn absent(uri: Uri) -> (StatusCode, String) {
    let text = format!(
        "There is no page {}. If a reverse proxy serves the dashboard below a path, `location` and `proxy_pass` must \
        both end with a slash.\n",
        uri.path()
    );
    (StatusCode::NOT_FOUND, text)
}

/// Returns all routes of the HTTP API, with those that are older than `/api/v1`.
fn all_routes() -> RouteList {
    routes().with(cluster::routes().map(Route::at_root))
}

/// Returns the routes below `/api/v1`.
fn routes() -> RouteList {
    RouteList::new()
        .with(clients::routes().map(Route::in_tenant))
        .with(messages::routes().map(Route::in_tenant))
        .with(streams::routes().map(Route::in_tenant))
        .with(access::routes())
        .with(acl::routes())
        .with(users::routes().map(Route::in_tenant))
        .with(tenants::routes())
        .with(backup::routes())
        .with(nodes::routes())
        .with(regions::routes())
        .with(bridges::routes())
}

#[cfg(test)]
mod api_test;
#[cfg(test)]
mod recheck_test;

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_description_names_each_route_once_with_its_parameters() {
        let routes = all_routes();
        let document = routes.document();
        assert_eq!(document["openapi"], "3.1.0");
        let described: usize =
            document["paths"].as_object().unwrap().values().map(|path| path.as_object().unwrap().len()).sum();
        assert_eq!(described, routes.len());
        let list = &document["paths"]["/api/v1/clients"]["get"];
        assert!(list["parameters"].as_array().unwrap().iter().any(|parameter| parameter["name"] == "search"));
        let mut ids = BTreeSet::new();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for (method, operation) in methods.as_object().unwrap() {
                assert!(!operation["summary"].as_str().unwrap().is_empty(), "{method} {path}");
                assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{method} {path}");
            }
        }
        assert!(ids.contains("postClientsClientIdDisconnect"), "{ids:?}");
        // The schemas have the limits that the routes check.
        let limit =
            list["parameters"].as_array().unwrap().iter().find(|parameter| parameter["name"] == "limit").unwrap();
        assert_eq!((&limit["schema"]["minimum"], &limit["schema"]["maximum"]), (&1.into(), &1000.into()));
        let schemas = &document["components"]["schemas"];
        assert_eq!(schemas["Token"]["properties"]["role"]["enum"][2], "administer");
        assert_eq!(schemas["Publish"]["properties"]["topic"]["minLength"], 1);
        // Each reference in the OpenAPI document must lead to an existing schema.
        let text = document.to_string();
        for reference in text.split("#/components/schemas/").skip(1) {
            let name = reference.split('"').next().unwrap();
            assert!(document["components"]["schemas"][name].is_object(), "{name}");
        }
    }
}
