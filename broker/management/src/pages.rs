//! Serves the dashboard: HTML pages made from templates, which escape all text from users. The pages work without
//! JavaScript. With JavaScript, their sections are updated over server-sent events.

mod access;
mod acl;
mod backups;
mod bridges;
mod chart;
mod client;
mod clients;
mod cluster;
mod dropped;
mod events;
mod forms;
#[cfg(test)]
mod forms_test;
mod live;
mod login;
mod messages;
mod navigation;
mod node;
mod overview;
mod relative;
mod renders;
mod stream;
mod streams;
mod tenant;
mod tenant_overview;
mod tenants;
mod tile;
mod topics;
mod trace;
mod users;

use crate::access::{address as peer_of, enter, open, recheck_reader};
use crate::ask;
use crate::findings::{Grade, Verdict, serves, verdict};
use crate::model::{Health, Missing};
use crate::words::{clock_of, now_millis, tenant_option};
use crate::{Management, Problem};
use askama::Template;
use axum::extract::{FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::uri::PathAndQuery;
use axum::http::{HeaderValue, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state, map_response};
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{any, get};
use axum::{Extension, Router};
use forms::{ApiRouter, Fields, PENDING, Submitted, Typed, get_and_post};
use std::sync::Arc;
use telemetry::{Caller, Denied, Role, login_of};

const PENDING_NOTICE: &str = "The change is not committed, because too few nodes have confirmed it. It is in force \
    here, but other nodes may lack it, and it may get lost. If this node's disk is full, a restart undoes it. Check it \
    when all nodes work again, and repeat it if necessary.";

/// Returns the HTTP routes of all dashboard pages, and of their scripts and styles. Forms send their requests to `api`.
pub(crate) fn router(management: Arc<Management>, api: Router) -> Router {
    let pages = Router::new()
        .route("/", get(overview::show))
        // Browsers send the cookie of a login only to paths below `/ui`.
        .route("/ui/overview", get_and_post(overview::show, tenant_overview::act))
        .route("/ui/cluster", get_and_post(cluster::show, cluster::drain))
        .route("/ui/node", get(node::show))
        .route("/ui/balancers", get(cluster::balancers))
        .route("/ui/backups", get(backups::show))
        .route("/ui/bridges", get(bridges::list))
        .route("/ui/bridge", get_and_post(bridges::show, bridges::act))
        .route("/ui/trace", get(trace::show))
        .route("/ui/tenants", get_and_post(tenants::show, tenants::create))
        .route("/ui/clients", get_and_post(clients::show, clients::act))
        .route("/ui/client", get_and_post(client::show, client::act))
        .route("/ui/clients/{client}", any(client::moved))
        .route("/ui/events", get(events::show))
        .route("/ui/topics", get_and_post(topics::show, topics::delete))
        .route("/ui/streams", get_and_post(streams::show, streams::create))
        .route("/ui/stream", get_and_post(stream::show, stream::act))
        .route("/ui/dropped", get(dropped::show))
        .route("/ui/messages", get_and_post(messages::show, messages::publish))
        .route("/ui/users", get_and_post(users::list, users::act))
        .route("/ui/user", get_and_post(users::show, users::act))
        .route("/ui/acl", get_and_post(acl::show, acl::act))
        .route("/ui/bans", get_and_post(access::bans, access::change_bans))
        .route("/ui/tokens", get_and_post(access::tokens, access::change_tokens))
        .route("/ui/login", get(login::show).post(login::log_in))
        .route("/ui/logout", axum::routing::post(login::log_out))
        .route("/ui", any(absent))
        .route("/ui/", any(absent))
        .route("/ui/{*path}", any(absent))
        .layer(Extension(ApiRouter(api)))
        .layer(from_fn_with_state(Arc::clone(&management), frame_problems));
    let finish = |pages: Router<Arc<Management>>| -> Router {
        pages
            .layer(from_fn(tenant::keep))
            .layer(from_fn(relative::links))
            .layer(map_response(forbid_frames))
            .with_state(Arc::clone(&management))
    };
    // Browsers share the renders of an open page, so `live` rechecks the token of each browser itself.
    let shared = finish(pages.clone());
    let pages = finish(pages.layer(from_fn_with_state(Arc::clone(&management), recheck_visitor)));
    let asset = |kind: &'static str, text: &'static str| {
        get(move || std::future::ready(([(header::CONTENT_TYPE, kind), (header::CACHE_CONTROL, "no-cache")], text)))
    };
    pages
        .route("/ui/live", live::route(shared, management))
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
    /// Query parameters `did` and `value`, which name that action and its object.
    did: (String, String),
    submitted: Submitted,
    /// Command and API path that return the same data as the page; empty if there are none.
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
    /// Whether all ranges of the session store serve. Otherwise, sums over sessions and queues are unknown.
    knows_sessions: bool,
    /// The same for the retained message store.
    knows_retained: bool,
}

struct Band {
    grade: Grade,
    says: String,
}

impl Frame {
    /// Returns the frame of a page that says nothing about the cluster.
    fn bare() -> Self {
        Self {
            name: String::new(),
            node: String::new(),
            now: clock_of(now_millis()),
            path: "",
            band: None,
            missing: Vec::new(),
            done: None,
            did: Default::default(),
            submitted: Submitted::default(),
            terminal: String::new(),
            program: String::new(),
            role: Role::View,
            is_logged_in: false,
            tenant: None,
            is_confined: false,
            has_tenants: false,
            knows_sessions: false,
            knows_retained: false,
        }
    }

    /// Shows the result of the operator's previous action, if that was `action`. `text` gets its object.
    fn report(&mut self, action: &str, text: impl FnOnce(&str) -> String) {
        if self.did.0 == action {
            self.done = Some(text(&self.did.1));
        }
    }

    fn is_pending(&self) -> bool {
        self.did.0 == PENDING || matches!(self.submitted.secret, Some((_, true)))
    }

    fn form(&self, action: &'static str) -> Typed {
        self.submitted.form(action)
    }

    /// Returns whether the caller may act on clients, messages and bans, and start the maintenance of nodes.
    fn operates(&self) -> bool {
        self.role >= Role::Operate
    }

    /// Returns whether the caller may also manage users, tokens and streams.
    fn administers(&self) -> bool {
        self.role >= Role::Administer
    }

    /// Returns whether the caller may also change tenants.
    fn administers_cluster(&self) -> bool {
        self.administers() && !self.is_confined
    }
}

/// A caller who may view the dashboard.
pub(crate) struct Visitor {
    role: Role,
    /// Whether the caller has logged in, so that the page offers to log out.
    is_logged_in: bool,
    /// Tenant that the person has chosen, or the one of the token.
    tenant: Option<String>,
    /// See [`Frame::did`].
    did: (String, String),
    submitted: Submitted,
}

impl Visitor {
    fn new(caller: &Caller, parts: &Parts) -> Self {
        let submitted = parts.extensions.get::<Submitted>().cloned();
        // The address of a form can still name the action before it.
        let query = Fields::parse(parts.uri.query().filter(|_| submitted.is_none()).unwrap_or_default().as_bytes());
        Self {
            role: caller.role,
            is_logged_in: login_of(&parts.headers).is_some(),
            tenant: caller.tenant.clone().or_else(|| tenant::named(&parts.uri)),
            did: (query.get("did").to_owned(), query.get("value").to_owned()),
            submitted: submitted.unwrap_or_default(),
        }
    }
}

/// Caller of a page that follows the parameter `tenant`, and the interface for this tenant. Only such pages accept the
/// token of a tenant.
pub(crate) struct InTenant(Visitor, Arc<Management>);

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
        let status = problem.status();
        let title = match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => "You are not allowed to do this.",
            StatusCode::BAD_REQUEST => "The request is invalid.",
            StatusCode::NOT_FOUND => "Not found.",
            StatusCode::CONFLICT => "The current state of the cluster doesn't allow this.",
            StatusCode::SERVICE_UNAVAILABLE => "This is unavailable at the moment.",
            _ => "The request was refused.",
        };
        let problem = Explained { title, why: problem.to_string(), elsewhere };
        let page = show(&ProblemPage { frame: Frame::bare(), problem: problem.clone() });
        (status, Extension(problem), page).into_response()
    }
}

#[derive(Clone)]
struct Explained {
    title: &'static str,
    why: String,
    /// Links to the missing client in other tenants, each with its tenant.
    elsewhere: Vec<(String, String)>,
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage {
    frame: Frame,
    problem: Explained,
}

/// Gives an error page the navigation and the banner of other pages, if the caller may view the dashboard.
async fn frame_problems(State(management): State<Arc<Management>>, request: Request, next: Next) -> Response {
    let (mut parts, body) = request.into_parts();
    let mut response = next.run(Request::from_parts(parts.clone(), body)).await;
    if let Some(problem) = response.extensions_mut().remove::<Explained>()
        && let Ok(InTenant(visitor, management)) = InTenant::from_request_parts(&mut parts, &management).await
        && let Ok((frame, _)) = management.frame(&visitor, "", String::new(), String::new()).await
    {
        return (response.status(), show(&ProblemPage { frame, problem })).into_response();
    }
    response
}

/// Withholds a page unless its caller passes [`recheck_reader`]. The login page and the redirect after a form show no
/// data.
async fn recheck_visitor(State(management): State<Arc<Management>>, request: Request, next: Next) -> Response {
    let (parts, body) = request.into_parts();
    let history = management.cluster.history();
    let recheck = async || recheck_reader(&management, peer_of(&parts)?, &parts.headers, &history).await;
    // Only this page shows the secret of a new token, so none is created if the page would be withheld.
    if parts.uri.path() == "/ui/tokens"
        && !parts.method.is_safe()
        && let Err(problem) = recheck().await
    {
        return kept_out(problem, &parts).into_response();
    }
    let response = next.run(Request::from_parts(parts.clone(), body)).await;
    if parts.uri.path() == "/ui/login" || !parts.method.is_safe() && response.status().is_redirection() {
        return response;
    }
    match recheck().await {
        Ok(()) => response,
        // The withheld page would have said that the change before it is in force.
        Err(problem) if problem.status() == StatusCode::SERVICE_UNAVAILABLE && follows_pending_change(&parts) => {
            Failure::Problem(Problem::Unavailable(format!("{PENDING_NOTICE} This page can't be shown: {problem}")))
                .into_response()
        }
        Err(problem) => kept_out(problem, &parts).into_response(),
    }
}

fn follows_pending_change(parts: &Parts) -> bool {
    parts.method.is_safe() && Fields::parse(parts.uri.query().unwrap_or_default().as_bytes()).get("did") == PENDING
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

impl FromRequestParts<Arc<Management>> for Visitor {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Failure> {
        let caller = open(parts, management, Role::View).map_err(|problem| kept_out(problem, parts))?;
        Ok(Self::new(&caller, parts))
    }
}

impl FromRequestParts<Arc<Management>> for InTenant {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Failure> {
        let entered = enter(parts, management, Role::View, tenant::named(&parts.uri));
        let (caller, management) = entered.map_err(|problem| kept_out(problem, parts))?;
        Ok(Self(Visitor::new(&caller, parts), management))
    }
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
        let (knows_sessions, knows_retained) = (serves(&health, "inbox"), serves(&health, "retain"));
        if self.is_confined {
            // The problems of the cluster can name other tenants.
            health = Health { name: health.name, ..Health::default() };
        }
        // `hermod pub` gets its tenant from its login.
        if let Some(tenant) = self.tenant().filter(|_| path != "/ui/messages" && !terminal.is_empty()) {
            terminal = format!("{terminal}{}", tenant_option(Some(tenant)));
            program = tenant::with_tenant(&program, "&", tenant);
        }
        let node = self.cluster.nodes().first().map_or_else(String::new, |node| node.name.clone());
        let frame = Frame {
            name: health.name.clone(),
            node,
            path,
            band,
            did: visitor.did.clone(),
            submitted: visitor.submitted.clone(),
            terminal,
            program,
            role: visitor.role,
            is_logged_in: visitor.is_logged_in,
            tenant: visitor.tenant.clone(),
            is_confined: self.is_confined,
            has_tenants: self.of_cluster().ask_here(ask::HasTenants).await?,
            knows_sessions,
            knows_retained,
            ..Frame::bare()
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

/// Returns the path of an API route with these segments, which it escapes.
fn address(segments: &[&str]) -> String {
    let escaped = |segment: &&str| form_urlencoded::byte_serialize(segment.as_bytes()).collect::<String>();
    format!("/api/v1/{}", segments.iter().map(escaped).collect::<Vec<_>>().join("/").replace('+', "%20"))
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
