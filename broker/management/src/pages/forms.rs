//! Turns the forms of the dashboard into requests to the HTTP API.
//!
//! A form handler gets no access to the cluster. It can only send requests to the API's router, with the browser's own
//! headers, so the API checks the role, the tenant and the origin, and writes the audit log.

use super::{Failure, InTenant, address, link, tenant};
use crate::access::enter;
use crate::{Management, Problem};
use askama::Template;
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::{ConnectInfo, FromRequest, FromRequestParts, Request, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, get};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::{Caller, Role};
use tower::ServiceExt;

/// Maximum size of a response of the API.
const RESPONSE_MAX: usize = 64 << 20;
/// Value of the query parameter `did` after a change that is not committed.
pub(super) const PENDING: &str = "pending";
/// Name of a field whose value is another field, as `NAME=VALUE` with URL encoding.
const ENCODED: &str = "encoded";

/// Router of the HTTP API, which each request for a page has as an extension.
#[derive(Clone)]
pub(super) struct ApiRouter(pub(super) Router);

/// Client of the HTTP API that acts as the browser of the current request.
pub(super) struct Api {
    router: Router,
    peer: ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    /// Tenant that the address of the page names.
    tenant: String,
    /// `None` if the browser has no valid token.
    caller: Option<Caller>,
}

impl FromRequestParts<Arc<Management>> for Api {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Failure> {
        let (Some(ApiRouter(router)), Some(peer)) = (parts.extensions.get(), parts.extensions.get()) else {
            return Err(Problem::Unavailable("the dashboard can't reach the HTTP API".to_owned()).into());
        };
        let mut headers = parts.headers.clone();
        headers.remove(header::CONTENT_LENGTH);
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        let tenant = tenant::named(&parts.uri).unwrap_or_default();
        let caller = enter(parts, management, Role::View, None).ok().map(|(caller, _)| caller);
        Ok(Self { router: Router::clone(router), peer: *peer, headers, tenant, caller })
    }
}

impl Api {
    /// Sends further requests without the tenant of the page.
    pub(super) fn for_all_tenants(self) -> Self {
        Self { tenant: String::new(), ..self }
    }

    /// Returns whether the browser uses the stored token that has this name in the tenant of the page.
    pub(super) fn uses_token(&self, name: &str) -> bool {
        self.caller.as_ref().is_some_and(|caller| {
            caller.token_version.is_some() && caller.name == name && (caller.is_confined || self.tenant.is_empty())
        })
    }

    /// Sends a request. `path` has the unescaped segments below `/api/v1`. Parameters with an empty value are omitted.
    /// The request is about the tenant of the page, unless `query` has the parameter `tenant`.
    pub(super) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<Value>,
    ) -> Result<T, Problem> {
        let tenant = [("tenant", self.tenant.as_str())];
        let tenant = if query.iter().any(|(name, _)| *name == "tenant") { &[][..] } else { &tenant };
        let request = Request::builder().method(method).uri(link(&address(path), &[query, tenant].concat()));
        let body = body.map_or_else(Body::empty, |json| Body::from(json.to_string()));
        let mut request = request.extension(self.peer).body(body).map_err(|error| Problem::Wrong(error.to_string()))?;
        request.headers_mut().clone_from(&self.headers);
        let Ok(response) = self.router.clone().oneshot(request).await;
        let status = response.status();
        let unreadable = |error: String| Problem::Unavailable(format!("the response of the API is invalid: {error}"));
        let body = to_bytes(response.into_body(), RESPONSE_MAX).await.map_err(|error| unreadable(error.to_string()))?;
        if status.is_success() {
            return serde_json::from_slice(&body).map_err(|error| unreadable(error.to_string()));
        }
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        Err(Problem::Refused(status, json["error"].as_str().map_or_else(|| status.to_string(), str::to_owned)))
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, path: &[&str], query: &[(&str, &str)]) -> Result<T, Problem> {
        self.send(Method::GET, path, query, None).await
    }

    pub(super) async fn post(&self, path: &[&str], body: Value) -> Result<Reply, Problem> {
        self.send(Method::POST, path, &[], Some(body)).await
    }

    pub(super) async fn put(&self, path: &[&str], body: Value) -> Result<Reply, Problem> {
        self.send(Method::PUT, path, &[], Some(body)).await
    }

    pub(super) async fn delete(&self, path: &[&str], query: &[(&str, &str)]) -> Result<Reply, Problem> {
        self.send(Method::DELETE, path, query, None).await
    }
}

/// Fields that most responses to a change have.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Reply {
    pub(super) count: u64,
    pub(super) committed: Option<bool>,
}

impl Reply {
    /// Returns the value of the query parameter `did` for this change.
    pub(super) fn did<'a>(&self, action: &'a str) -> &'a str {
        if self.committed == Some(false) { PENDING } else { action }
    }
}

/// Name and value of an `input` element.
#[derive(Template)]
#[template(source = r#"name="{{ name }}" value="{{ value }}""#, ext = "html")]
pub(super) struct Attributes {
    name: String,
    value: String,
}

/// Returns the attributes of a hidden field or checkbox that [`Fields::parse`] must get back unchanged. Browsers submit
/// each line break as CRLF, and NUL as U+FFFD.
pub(super) fn exact(name: &str, value: &str) -> Attributes {
    if [name, value].iter().any(|text| text.contains(['\r', '\n', '\0'])) {
        let value = form_urlencoded::Serializer::new(String::new()).append_pair(name, value).finish();
        return Attributes { name: ENCODED.to_owned(), value };
    }
    Attributes { name: name.to_owned(), value: value.to_owned() }
}

/// Fields of a submitted form. A name can occur several times.
#[derive(Clone, Default)]
pub(super) struct Fields(Arc<[(String, String)]>);

impl Fields {
    pub(super) fn parse(body: &[u8]) -> Self {
        let decode = |(name, value): (String, String)| {
            let inner = (name == ENCODED).then(|| form_urlencoded::parse(value.as_bytes()).into_owned().next());
            inner.flatten().unwrap_or((name, value))
        };
        Self(form_urlencoded::parse(body).into_owned().map(decode).collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns all values of a field.
    pub(super) fn all(&self, name: &str) -> Vec<&str> {
        self.iter().filter(|field| field.0 == name).map(|(_, value)| value).collect()
    }

    /// Returns the value of a field as it was typed; empty if the form lacks the field.
    pub(super) fn get(&self, name: &str) -> &str {
        self.iter().find(|field| field.0 == name).map_or("", |(_, value)| value)
    }

    /// Returns the trimmed value of a field, unless it is empty.
    pub(super) fn given(&self, name: &str) -> Option<&str> {
        Some(self.get(name).trim()).filter(|value| !value.is_empty())
    }

    /// Returns the trimmed lines of a text area, without the empty ones.
    pub(super) fn lines(&self, name: &str) -> Vec<&str> {
        self.get(name).lines().map(str::trim).filter(|line| !line.is_empty()).collect()
    }

    /// Returns whether a field differs from its value when the page was opened, which the hidden field `wasNAME` has.
    /// Sending an unchanged value would undo what another operator has changed since then.
    pub(super) fn is_changed(&self, name: &str) -> bool {
        self.lines(name) != self.lines(&format!("was{name}"))
    }

    /// Returns the name of the action, which is the value of the submit button.
    pub(super) fn action(&self) -> &str {
        self.get("do")
    }

    pub(super) fn unknown_action(&self) -> Problem {
        Problem::Wrong(format!("this page has no action {:?}; reload it", self.action()))
    }

    /// Refuses a deletion unless the operator has typed the name of its object.
    pub(super) fn confirm(&self, name: &str) -> Result<(), Problem> {
        // The page shows a line break as a space, and a text field can't contain one.
        let name = name.replace("\r\n", " ").replace(['\r', '\n'], " ");
        match self.get("confirm").trim() == name.trim() {
            true => Ok(()),
            false => Err(Problem::Wrong(format!("nothing was deleted: type {name:?} to confirm"))),
        }
    }
}

/// Refuses a form that would undo another operator's change. `was` has the rules that its page showed, as JSON.
pub(super) fn refuse_if_outdated(was: &str, rules: &Value) -> Result<(), Problem> {
    if serde_json::from_str::<Value>(was).is_ok_and(|was| was == *rules) {
        return Ok(());
    }
    let why = "nothing was saved, because the rules have changed since you opened this page; open it in a new tab, and \
               repeat your change there";
    Err(Problem::Conflict(why.to_owned()))
}

/// Result of a form that was not refused.
pub(super) enum Next {
    /// The browser opens this address.
    Open(String),
    /// The page shows a secret once, which must not be in an address.
    Reveal { secret: String, is_pending: bool },
    /// Nothing has changed yet. The form opens again with this effect, and with a checkbox `confirmed` for `choice`.
    Confirm { effect: String, choice: String },
}

impl Next {
    pub(super) fn open(path: &str, parameters: &[(&str, &str)]) -> Self {
        Self::Open(link(path, parameters))
    }
}

/// Form whose result a page shows. It is empty if the browser has only opened the page.
#[derive(Clone, Default)]
pub(super) struct Submitted {
    pub(super) fields: Fields,
    /// Reason why the form was refused, or the effect that needs a confirmation.
    pub(super) refusal: Option<String>,
    /// See [`Next::Confirm`].
    pub(super) choice: Option<String>,
    /// See [`Next::Reveal`].
    pub(super) secret: Option<(String, bool)>,
}

impl Submitted {
    /// Returns the state of the form for an action.
    pub(super) fn form(&self, action: &'static str) -> Typed {
        self.form_of(action, &[])
    }

    /// Like [`Self::form`], for one of several forms. `object` has the hidden fields that identify it.
    pub(super) fn form_of(&self, action: &'static str, object: &[(&str, &str)]) -> Typed {
        let is_this =
            self.fields.action() == action && object.iter().all(|(name, value)| self.fields.get(name) == *value);
        let Self { fields, refusal, choice, .. } =
            if is_this && self.refusal.is_some() { self.clone() } else { Self::default() };
        Typed { action, why: refusal, choice, fields }
    }
}

/// State of one form on a page: new, or refused with everything that was typed.
pub(super) struct Typed {
    pub(super) action: &'static str,
    pub(super) why: Option<String>,
    /// See [`Next::Confirm`].
    pub(super) choice: Option<String>,
    pub(super) fields: Fields,
}

impl Typed {
    pub(super) fn get(&self, name: &str) -> &str {
        self.fields.get(name)
    }

    /// Returns the typed value of a field, or `initial` in a new form.
    pub(super) fn or(&self, name: &str, initial: &str) -> String {
        if self.why.is_some() { self.get(name) } else { initial }.to_owned()
    }

    /// Returns whether an option is selected. `initial` is the one in a new form.
    pub(super) fn selects(&self, name: &str, option: &str, initial: &str) -> bool {
        self.or(name, initial) == option
    }
}

/// Serves a page with forms. If `act` refuses a form, the response is the page again, with the reason and the input.
pub(super) fn get_and_post<T: 'static, R: Future<Output = Result<Next, Problem>> + Send + 'static>(
    show: impl Handler<T, Arc<Management>>,
    act: fn(Api, Fields) -> R,
) -> MethodRouter<Arc<Management>> {
    get(show.clone()).post(
        // A stranger is refused before the form is read.
        async move |_: InTenant, api: Api, State(management): State<Arc<Management>>, request: Request| {
            let (mut parts, body) = request.into_parts();
            let fields = match Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await {
                Ok(body) => Fields::parse(&body),
                Err(error) => {
                    return Failure::from(Problem::Refused(error.status(), error.body_text())).into_response();
                }
            };
            let (mut submitted, mut problem) = (Submitted { fields: fields.clone(), ..Submitted::default() }, None);
            match act(api, fields).await {
                Ok(Next::Open(to)) => return Redirect::to(&to).into_response(),
                Ok(Next::Reveal { secret, is_pending }) => submitted.secret = Some((secret, is_pending)),
                Ok(Next::Confirm { effect, choice }) => {
                    (submitted.refusal, submitted.choice) = (Some(effect), Some(choice))
                }
                Err(refused) => (submitted.refusal, problem) = (Some(refused.to_string()), Some(refused)),
            }
            parts.extensions.insert(submitted);
            let page = show.call(Request::from_parts(parts, Body::empty()), management).await;
            with_result(page, problem)
        },
    )
}

/// Gives the page that responds to a form the status of the form.
fn with_result(mut page: Response, problem: Option<Problem>) -> Response {
    match (problem, page.status()) {
        (Some(problem), StatusCode::OK) => *page.status_mut() = problem.status(),
        (None, _) | (_, StatusCode::FORBIDDEN) => {}
        // The page can't be shown, for example because its object is gone.
        (Some(problem), _) => return Failure::from(problem).into_response(),
    }
    // The page can contain a new token, or a password that was typed.
    page.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    page
}
