//! Serves the dashboard: HTML pages made from templates, which escape all text from users. The pages work without
//! JavaScript. With JavaScript, their sections are updated over server-sent events.

mod access;
mod backups;
mod bridges;
mod chart;
mod client;
mod clients;
mod cluster;
mod dropped;
mod events;
mod live;
mod login;
mod messages;
mod overview;
mod relative;
mod renders;
mod streams;
mod tenant;
mod tenants;
mod topics;
mod trace;
mod users;

use crate::access::{enter, open};
use crate::ask;
use crate::findings::{Grade, Verdict, verdict};
use crate::model::{Health, Missing};
use crate::words::{clock_of, now_millis, tenant_option};
use crate::{Management, Problem};
use askama::Template;
use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{from_fn, map_response};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{any, get};
use std::sync::Arc;
use telemetry::{Caller, Denied, Role, login_of};

/// Returns the HTTP routes of all dashboard pages, and of their scripts and styles.
pub(crate) fn router(management: Arc<Management>) -> Router {
    let pages = Router::new()
        .route("/", get(overview::show))
        // Browsers send the cookie of a login only to paths below `/ui`.
        .route("/ui/overview", get(overview::show))
        .route("/ui/cluster", get(cluster::show).post(cluster::drain))
        .route("/ui/balancers", get(cluster::balancers))
        .route("/ui/backups", get(backups::show))
        .route("/ui/bridges", get(bridges::show))
        .route("/ui/trace", get(trace::show))
        .route("/ui/tenants", get(tenants::show))
        .route("/ui/clients", get(clients::show).post(clients::act))
        .route("/ui/client", get(client::show).post(client::act))
        .route("/ui/clients/{client}", any(client::moved))
        .route("/ui/events", get(events::show))
        .route("/ui/topics", get(topics::show).post(topics::delete))
        .route("/ui/streams", get(streams::show))
        .route("/ui/dropped", get(dropped::show))
        .route("/ui/messages", get(messages::show).post(messages::publish))
        .route("/ui/bans", get(access::bans).post(access::change_bans))
        .route("/ui/tokens", get(access::tokens).post(access::change_tokens))
        .route("/ui/users", get(users::show).post(users::change))
        .route("/ui/login", get(login::show).post(login::log_in))
        .route("/ui/logout", axum::routing::post(login::log_out))
        .route("/ui", any(absent))
        .route("/ui/", any(absent))
        .route("/ui/{*path}", any(absent))
        .layer(from_fn(tenant::keep))
        .layer(from_fn(relative::links))
        .layer(map_response(forbid_frames))
        .with_state(Arc::clone(&management));
    let asset = |kind: &'static str, text: &'static str| {
        get(move || std::future::ready(([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-cache")], text)))
    };
    pages
        .clone()
        .route("/ui/live", live::route(pages, management))
        .route("/ui/style.css", asset("text/css; charset=utf-8", include_str!("../assets/style.css")))
        .route("/ui/live.js", asset("text/javascript; charset=utf-8", include_str!("../assets/live.js")))
        .route("/ui/subscribe.js", asset("text/javascript; charset=utf-8", include_str!("../assets/subscribe.js")))
}

/// Forbids other sites to show a page in a frame, in which a person could click on a button without seeing it.
async fn forbid_frames(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("frame-ancestors 'none'"));
    headers.insert(header::X_FRAME_OPTIONS, HeaderValue::from_static("DENY"));
    response
}

async fn absent(uri: Uri) -> Failure {
    Problem::Absent(format!("The dashboard has no page {}.", uri.path())).into()
}

/// Data for the header and footer, which all pages of the dashboard have in common.
pub(crate) struct Frame {
    /// Name of the cluster.
    name: String,
    /// Address of the node that serves the page.
    node: String,
    now: String,
    /// URL path of the page whose link in the navigation is marked; empty if no link is marked.
    path: &'static str,
    /// Banner with the current problem of the cluster. `None` if there is no problem, or if the heading of the page
    /// already names the problem.
    band: Option<Band>,
    /// Nodes that didn't answer.
    missing: Vec<Missing>,
    /// Result of the operator's previous action, for example `3 clients disconnected.`
    done: Option<String>,
    /// Command and API path that return the same data as the page.
    terminal: String,
    program: String,
    /// Role of the caller. The page shows only actions that this role allows.
    role: Role,
    is_logged_in: bool,
    /// Tenant that the person has chosen, or the one of the token.
    tenant: Option<String>,
    /// Whether the caller has the token of a tenant.
    is_confined: bool,
    /// Whether the cluster has several tenants, so that the navigation leads to their list.
    has_tenants: bool,
}

struct Band {
    grade: Grade,
    says: String,
}

/// A link in the navigation: the path and the name of a page, and the pages that belong together below it.
type Entry = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const NAVIGATION: [Entry; 10] = [
    ("/", "Overview", &[]),
    (
        "/ui/cluster",
        "Cluster",
        &[
            ("/ui/cluster", "Nodes and stores"),
            ("/ui/balancers", "Balancers"),
            ("/ui/backups", "Backups"),
            ("/ui/bridges", "Bridges"),
        ],
    ),
    ("/ui/tenants", "Tenants", &[]),
    ("/ui/clients", "Clients", &[]),
    ("/ui/events", "Events", &[("/ui/events", "Events"), ("/ui/trace", "Trace")]),
    ("/ui/topics", "Topics", &[]),
    ("/ui/streams", "Streams", &[]),
    ("/ui/dropped", "Dropped", &[]),
    ("/ui/bans", "Access", &[("/ui/bans", "Bans"), ("/ui/users", "Users"), ("/ui/tokens", "Tokens")]),
    ("/ui/messages", "Try it", &[]),
];

/// Links of the navigation that the token of a tenant may follow.
const IN_TENANT: [&str; 8] =
    ["/", "/ui/clients", "/ui/events", "/ui/topics", "/ui/streams", "/ui/dropped", "/ui/bans", "/ui/messages"];

impl Frame {
    /// Returns the links of the navigation, each with whether it leads to the current page.
    fn entries(&self) -> impl Iterator<Item = (&'static str, &'static str, bool)> {
        let is_here = |(path, _, below): &Entry| *path == self.path || below.iter().any(|(path, _)| *path == self.path);
        let allowed = NAVIGATION.iter().filter(|entry| !self.is_confined || IN_TENANT.contains(&entry.0));
        allowed
            .filter(|entry| self.has_tenants || entry.0 != "/ui/tenants")
            .map(move |entry| (entry.0, entry.1, is_here(entry)))
    }

    /// Returns the pages that belong together with the current one, which is one of them.
    fn siblings(&self) -> Vec<(&'static str, &'static str)> {
        let with_this = |(_, _, pages): &&Entry| pages.iter().any(|(path, _)| *path == self.path);
        let pages = NAVIGATION.iter().find(with_this).map_or(&[][..], |(_, _, pages)| pages);
        pages.iter().copied().filter(|(path, _)| self.administers() || *path != "/ui/tokens").collect()
    }

    /// Returns whether the caller may act on clients, messages and bans, and start the maintenance of nodes.
    fn operates(&self) -> bool {
        self.role >= Role::Operate
    }

    /// Returns whether the caller may also manage tokens.
    fn administers(&self) -> bool {
        self.role >= Role::Administer
    }
}

/// A caller who may view the dashboard.
pub(crate) struct Visitor {
    role: Role,
    /// Whether the caller has logged in, so that the page offers to log out.
    is_logged_in: bool,
    /// Tenant that the person has chosen, or the one of the token.
    tenant: Option<String>,
}

impl Visitor {
    fn new(caller: &Caller, parts: &Parts) -> Self {
        let tenant = caller.tenant.clone().or_else(|| tenant::named(&parts.uri));
        Self { role: caller.role, is_logged_in: login_of(&parts.headers).is_some(), tenant }
    }
}

/// Caller of a page that follows the parameter `tenant`, and the interface for this tenant. Only such pages accept the
/// token of a tenant.
pub(crate) struct InTenant<T>(T, Arc<Management>);

/// A caller of the dashboard with the role `operate` or a higher one, who may also make changes, such as disconnecting
/// a client.
pub(crate) struct Actor(Caller);

/// A caller of the dashboard with the role `administer`, who may also manage tokens.
pub(crate) struct Administrator(Caller);

/// Reason why a page of the dashboard can't be shown, or why an action failed.
pub(crate) enum Failure {
    Denied(Denied, String),
    Problem(Problem),
    /// The tenant of the page has no client with this id, but these tenants have one.
    Elsewhere {
        client: String,
        tenants: Vec<String>,
    },
}

impl From<Problem> for Failure {
    fn from(problem: Problem) -> Self {
        Self::Problem(problem)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let mut elsewhere = Vec::new();
        let problem = match self {
            Self::Denied(denied @ (Denied::Role { .. } | Denied::OtherPage { .. } | Denied::Tenant { .. }), _) => {
                Problem::Denied(denied)
            }
            // The browser sends the cookie of a login only to the second address of the overview.
            Self::Denied(_, to) if to == "/" => return Redirect::to("/ui/overview").into_response(),
            // On the login page, a person can enter a token.
            Self::Denied(_, to) => return Redirect::to(&link("/ui/login", &[("to", &to)])).into_response(),
            Self::Problem(problem) => problem,
            Self::Elsewhere { client, tenants } => {
                let to = |tenant: String| (link("/ui/client", &[("id", &client), ("tenant", &tenant)]), tenant);
                elsewhere.extend(tenants.into_iter().map(to));
                Problem::Absent(format!("This tenant has no client {client:?}, but another tenant has one."))
            }
        };
        let (status, title) = match &problem {
            Problem::Denied(_) => (StatusCode::FORBIDDEN, "You are not allowed to do this."),
            Problem::Wrong(_) => (StatusCode::BAD_REQUEST, "The request is invalid."),
            Problem::Refused(status, _) => (*status, "The request was refused."),
            Problem::Absent(_) => (StatusCode::NOT_FOUND, "Not found."),
            Problem::Conflict(_) => (StatusCode::CONFLICT, "The current state of the cluster doesn't allow this."),
            Problem::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "This can't be done at the moment."),
        };
        let frame = Frame {
            name: String::new(),
            node: String::new(),
            now: clock_of(now_millis()),
            path: "",
            band: None,
            missing: Vec::new(),
            done: None,
            terminal: "hermod status".to_owned(),
            program: "/api/v1/cluster".to_owned(),
            role: Role::View,
            is_logged_in: false,
            tenant: None,
            is_confined: false,
            has_tenants: false,
        };
        let page = ProblemPage { frame, title, why: problem.to_string(), elsewhere };
        (status, show(&page)).into_response()
    }
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage {
    frame: Frame,
    title: &'static str,
    why: String,
    /// Links to the missing client in other tenants, each with its tenant.
    elsewhere: Vec<(String, String)>,
}

/// Returns the failure for a caller who is not let in.
fn kept_out(problem: Problem, parts: &Parts) -> Failure {
    match problem {
        // The URI of an HTTP/2 request also has a host, and the login leads only to pages without one.
        Problem::Denied(denied) => {
            Failure::Denied(denied, parts.uri.path_and_query().map_or("/", PathAndQuery::as_str).to_owned())
        }
        problem => Failure::Problem(problem),
    }
}

/// Lets handlers take each kind of caller as an argument: alone for the whole cluster, or within [`InTenant`].
macro_rules! callers {
    ($($kind:ident needs $role:ident: $new:expr;)*) => {$(
        impl FromRequestParts<Arc<Management>> for $kind {
            type Rejection = Failure;

            async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Failure> {
                let caller = open(parts, management, Role::$role).map_err(|problem| kept_out(problem, parts))?;
                Ok($new(caller, &*parts))
            }
        }

        impl FromRequestParts<Arc<Management>> for InTenant<$kind> {
            type Rejection = Failure;

            async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Failure> {
                let entered = enter(parts, management, Role::$role, tenant::named(&parts.uri));
                let (caller, management) = entered.map_err(|problem| kept_out(problem, parts))?;
                Ok(Self($new(caller, &*parts), management))
            }
        }
    )*};
}

callers! {
    Visitor needs View: |caller, parts| Visitor::new(&caller, parts);
    Actor needs Operate: |caller, _| Actor(caller);
    Administrator needs Administer: |caller, _| Administrator(caller);
}

/// Renders a page as HTML.
fn show(page: &impl Template) -> Html<String> {
    Html(page.render().unwrap_or_else(|error| format!("This page can't be displayed: {error}")))
}

impl Management {
    /// Returns the data for the header and footer of a page, and the state of the cluster.
    async fn frame(
        &self,
        visitor: &Visitor,
        path: &'static str,
        mut terminal: String,
        mut program: String,
    ) -> Result<(Frame, Health), Problem> {
        let mut health: Health = self.of_cluster().ask_here(ask::Health).await?;
        let Verdict { grade, says } = verdict(&health);
        let is_heading = path == "/ui/cluster" || path == "/" && self.tenant().is_none();
        let band = grade.filter(|_| !is_heading && !self.is_confined).map(|grade| Band { grade, says });
        if self.is_confined {
            // The problems of the cluster can name other tenants.
            health = Health { name: health.name, ..Health::default() };
        }
        // `hermod pub` gets its tenant from its login.
        if let Some(tenant) = self.tenant().filter(|_| path != "/ui/messages") {
            terminal = format!("{terminal}{}", tenant_option(Some(tenant)));
            program = tenant::with_tenant(&program, "&", tenant);
        }
        let node = self.cluster.nodes().first().map_or_else(String::new, |node| node.name.clone());
        let frame = Frame {
            name: health.name.clone(),
            node,
            now: clock_of(now_millis()),
            path,
            band,
            missing: Vec::new(),
            done: None,
            terminal,
            program,
            role: visitor.role,
            is_logged_in: visitor.is_logged_in,
            tenant: visitor.tenant.clone(),
            is_confined: self.is_confined,
            has_tenants: self.of_cluster().ask_here(ask::HasTenants).await?,
        };
        Ok((frame, health))
    }
}

/// Leaves out nodes that are known to be gone. The page shows their state, so it needs no notice about them.
fn unexpected(mut missing: Vec<Missing>, health: &Health) -> Vec<Missing> {
    let gone = health.nodes.iter().filter(|node| !node.is_there()).map(|node| format!("node {}", node.name));
    let gone: Vec<String> = gone.collect();
    missing.retain(|missing| !gone.contains(&missing.what));
    missing
}

/// Returns a link with query parameters. Parameters with an empty value are omitted.
fn link(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    for (name, value) in parameters.iter().filter(|(_, value)| !value.is_empty()) {
        query.append_pair(name, value);
    }
    let query = query.finish();
    if query.is_empty() { path.to_owned() } else { format!("{path}?{query}") }
}
