//! Routes of the HTTP API. Each [`Route`] contains the handler for its requests, and its description for the OpenAPI
//! 3.1 document.

use super::{BODY_MAX, Content, Management, Parameters, Problem};
use crate::Ask;
use crate::access::{confirm_token, enter, open, recheck_writer};
use crate::model::Changed;
use axum::extract::{DefaultBodyLimit, FromRequest, FromRequestParts, Request, State};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::http::{StatusCode, Uri, header};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, any, get, on};
use axum::{Extension, Json, Router};
use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;
use std::sync::Arc;
use telemetry::{Caller, Role, audit};

/// Path below which the HTTP API has its routes, except for those that are older ([`Route::at_root`]).
const BASE: &str = "/api/v1";

/// Query parameter with which a request refuses to leave its change pending.
const REQUIRE_COMMIT: &str = "requireCommit";

/// Method of a route: its name in the OpenAPI document, and in axum.
#[derive(Clone, Copy)]
pub(super) struct Method(&'static str, MethodFilter);

pub(super) const GET: Method = Method("get", MethodFilter::GET);
pub(super) const POST: Method = Method("post", MethodFilter::POST);
pub(super) const PUT: Method = Method("put", MethodFilter::PUT);
pub(super) const DELETE: Method = Method("delete", MethodFilter::DELETE);

/// Role for routes that everybody may call.
pub(super) const ANYBODY: Option<Role> = None;

type SchemaOf = fn(&mut SchemaGenerator) -> Schema;

/// Parameters of a request.
pub(super) trait Input: DeserializeOwned + JsonSchema + Send + 'static {}
impl<T: DeserializeOwned + JsonSchema + Send + 'static> Input for T {}

/// Content of an answer.
pub(super) trait Output: Serialize + JsonSchema + Send + 'static {}
impl<T: Serialize + JsonSchema + Send + 'static> Output for T {}

/// Parameters of a route that has none.
#[derive(Deserialize, JsonSchema)]
pub(super) struct NoQuery {}

/// An HTTP route with its description for the OpenAPI document.
pub(super) struct Route {
    method: Method,
    base: &'static str,
    path: &'static str,
    /// Role that the caller needs; `None` if everybody may call the route.
    needs: Option<Role>,
    summary: &'static str,
    query: Option<SchemaOf>,
    body: Option<SchemaOf>,
    answer: Option<SchemaOf>,
    /// Whether requests can name a tenant.
    is_in_tenant: bool,
    /// Whether requests can ask for [`REQUIRE_COMMIT`].
    commits: bool,
    token_check: TokenCheck,
    /// Maximum size of a request body in bytes.
    body_max: usize,
    handler: MethodRouter<Arc<Management>>,
}

/// Check that refuses a token whose removal this node has missed.
#[derive(Clone, Copy)]
enum TokenCheck {
    /// See [`confirm_token`].
    Confirm,
    /// See [`recheck_writer`].
    Recheck,
    /// The operation checks the token itself.
    Own,
}

impl Route {
    /// Creates an HTTP route, which needs a handler. `summary` describes its effect, and begins with a verb.
    pub(super) fn new(
        method: Method,
        path: &'static str,
        needs: impl Into<Option<Role>>,
        summary: &'static str,
    ) -> Self {
        let (needs, handler) = (needs.into(), MethodRouter::new());
        let (query, body, answer) = (None, None, None);
        Self {
            method,
            base: BASE,
            path,
            needs,
            summary,
            query,
            body,
            answer,
            is_in_tenant: false,
            commits: false,
            token_check: TokenCheck::Confirm,
            body_max: BODY_MAX,
            handler,
        }
    }

    /// Answers with what this node answers to `question`.
    pub(super) fn ask<Q: Ask<Answer: Output>>(self, question: Q) -> Self {
        self.ask_with(|_: NoQuery| question)
    }

    /// Answers with what this node answers to a question with the parameters of the request.
    pub(super) fn ask_with<I: Input, Q: Ask<Answer: Output>>(
        self,
        question: impl FnOnce(I) -> Q + Clone + Send + Sync + 'static,
    ) -> Self {
        self.read(async move |management, input| management.ask_here(question(input)).await)
    }

    /// Answers with the result of `read`, which gets the parameters of the request.
    pub(super) fn read<Q: Input, A: Output, R: Future<Output = Result<A, Problem>> + Send + 'static>(
        self,
        read: impl FnOnce(Arc<Management>, Q) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let needs = self.needs;
        let handler = async move |State(management): State<Arc<Management>>, mut parts: Parts| {
            let management = match needs {
                Some(role) => let_in(&mut parts, management, role)?.1,
                None => management,
            };
            let Parameters(input) = Parameters::from_request_parts(&mut parts, &()).await?;
            read(management, input).await.map(Json)
        };
        self.handler(handler).query::<Q>().answers::<A>()
    }

    /// Answers with the result of `act`, which gets the caller and the parameters of the request, and records the
    /// change in the audit log.
    pub(super) fn act<Q: Input, A: Output, R: Future<Output = Result<A, Problem>> + Send + 'static>(
        self,
        act: impl FnOnce(Arc<Management>, Caller, Q) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let needs = self.needs.unwrap_or(Role::Administer);
        let handler = async move |State(management): State<Arc<Management>>, mut parts: Parts| {
            let (caller, management) = let_in(&mut parts, management, needs)?;
            let Parameters(input) = Parameters::from_request_parts(&mut parts, &()).await?;
            act(management, caller, input).await.map(Json)
        };
        self.handler(handler).query::<Q>().answers::<A>()
    }

    /// Answers like [`Self::act`]. `act` gets the JSON body of the request instead of its parameters.
    pub(super) fn take<B: Input, A: Output, R: Future<Output = Result<A, Problem>> + Send + 'static>(
        self,
        act: impl FnOnce(Arc<Management>, Caller, B) -> R + Clone + Send + Sync + 'static,
    ) -> Self {
        let needs = self.needs.unwrap_or(Role::Administer);
        let handler = async move |State(management): State<Arc<Management>>, request: Request| {
            let (mut parts, body) = request.into_parts();
            let (caller, management) = let_in(&mut parts, management, needs)?;
            let Content(content) = Content::from_request(Request::from_parts(parts, body), &()).await?;
            act(management, caller, content).await.map(Json)
        };
        self.handler(handler).body::<B>().answers::<A>()
    }

    /// Answers like [`Self::ask_with`], and records the change in the audit log. `audit` describes the change, or
    /// returns `None` if there is nothing to record.
    pub(super) fn change<I: Input, Q: Ask<Answer: Output>, T: Into<Option<String>> + 'static>(
        self,
        question: impl FnOnce(I) -> Q + Clone + Send + Sync + 'static,
        audit: fn(&Q::Answer) -> T,
    ) -> Self {
        self.act(async move |management, caller, input| {
            let answer = management.ask_here(question(input)).await?;
            if let Some(text) = audit(&answer).into() {
                audit!(management.gate, &caller, {}, "{text}");
            }
            Ok(answer)
        })
    }

    /// Sets the function that answers requests, and that checks the role of the caller. This is for the few routes to
    /// which no other function here applies.
    pub(super) fn handler<H, T>(self, handler: H) -> Self
    where
        H: Handler<T, Arc<Management>>,
        T: 'static,
    {
        Self { handler: on(self.method.1, handler), ..self }
    }

    /// Lets requests name a tenant in the parameter `tenant`. Without it, they are about the default tenant. Only such
    /// routes accept the token of a tenant.
    pub(super) fn in_tenant(self) -> Self {
        Self { is_in_tenant: true, handler: self.handler.layer(from_fn(take_tenant)), ..self }
    }

    /// Lets requests have the parameter [`REQUIRE_COMMIT`]. The route must respond with [`Changed`]. Its change may
    /// stay pending, and the commit checks the token.
    pub(super) fn commits(self) -> Self {
        Self { commits: true, handler: self.handler.layer(from_fn(take_require_commit)), ..self }.checks_token()
    }

    /// Lets a write work on a node without quorum. Such a node accepts a removed token for the whole cluster, unless it
    /// reaches a node that knows of the removal.
    pub(super) fn without_quorum(self) -> Self {
        Self { token_check: TokenCheck::Recheck, ..self }
    }

    /// Lets the body of a request have up to `body_max` bytes.
    pub(super) fn with_body_max(self, body_max: usize) -> Self {
        Self { body_max, ..self }
    }

    /// Leaves the check for a removed token to the operation.
    pub(super) fn checks_token(self) -> Self {
        Self { token_check: TokenCheck::Own, ..self }
    }

    /// Refuses requests that name a tenant, because their sender may expect to change only that one.
    pub(super) fn for_all_tenants(self) -> Self {
        Self { handler: self.handler.layer(Extension(ForAllTenants)), ..self }
    }

    /// Moves the route out of `/api/v1`. This is only for routes that are older than that path.
    pub(super) fn at_root(self) -> Self {
        Self { base: "", ..self }
    }

    /// Declares the query parameters of the route.
    pub(super) fn query<T: JsonSchema>(self) -> Self {
        Self { query: Some(T::json_schema), ..self }
    }

    /// Declares the JSON body of the request.
    pub(super) fn body<T: JsonSchema>(self) -> Self {
        Self { body: Some(SchemaGenerator::subschema_for::<T>), ..self }
    }

    /// Declares the JSON body of the response.
    pub(super) fn answers<T: JsonSchema>(self) -> Self {
        Self { answer: Some(SchemaGenerator::subschema_for::<T>), ..self }
    }

    /// Refuses requests with a query parameter that the route does not declare. A misspelled `tenant` would otherwise
    /// direct a request at the default tenant. The routes outside `/api/v1` have always ignored such parameters.
    fn strict(self) -> Self {
        if self.base != BASE {
            return self;
        }
        let operation = self.describe(&mut SchemaGenerator::default());
        let declared = operation["parameters"].as_array().into_iter().flatten().filter_map(|it| it["name"].as_str());
        // The CLI adds these two to all requests of a command.
        let known: Arc<BTreeSet<String>> =
            Arc::new(declared.chain(["tenant", REQUIRE_COMMIT]).map(str::to_owned).collect());
        let check = move |request: Request, next: Next| {
            let mut parameters = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
            let unknown = parameters.find(|(name, _)| !known.contains(&**name)).map(|(name, _)| {
                Problem::Wrong(format!("unknown parameter {name:?}; {BASE}/openapi.json lists those of each path"))
            });
            async move {
                match unknown {
                    Some(problem) => problem.into_response(),
                    None => next.run(request).await,
                }
            }
        };
        Self { handler: self.handler.route_layer(from_fn(check)), ..self }
    }

    /// Lets requests pass the [`TokenCheck`] of the route, unless it is public.
    fn guarded(self, management: &Arc<Management>) -> Self {
        let Some(needs) = self.needs else { return self };
        let state = (Arc::clone(management), needs);
        let handler = match self.token_check {
            TokenCheck::Confirm => self.handler.route_layer(from_fn_with_state(state, confirm_token)),
            TokenCheck::Recheck => self.handler.route_layer(from_fn_with_state(state, recheck_writer)),
            TokenCheck::Own => self.handler,
        };
        // The check of the token reads the body first.
        Self { handler: handler.route_layer(DefaultBodyLimit::max(self.body_max)), ..self }
    }

    /// If the path of `other` matches a value of this route's last parameter, as `/users/import` does for
    /// `/users/{name}`, returns a handler that serves this route with that value at the path of `other`.
    fn hidden_by(&self, other: &Self) -> Option<MethodRouter<Arc<Management>>> {
        let (parent, parameter) = self.path.strip_suffix('}')?.rsplit_once('{')?;
        let value = other.path.strip_prefix(parent)?;
        if self.base != other.base || value.contains(['/', '{']) {
            return None;
        }
        let add_parameter = move |mut request: Request, next: Next| async move {
            let (path, query) = (request.uri().path(), request.uri().query().unwrap_or_default());
            match Uri::try_from(format!("{path}?{parameter}={value}&{query}")) {
                Ok(uri) => *request.uri_mut() = uri,
                Err(error) => return Problem::Wrong(error.to_string()).into_response(),
            }
            next.run(request).await
        };
        Some(self.handler.clone().layer(from_fn(add_parameter)))
    }

    /// Returns a unique name, such as `postClientsClientIdDisconnect`, from which generated clients name their
    /// functions. Names of routes outside `/api/v1` end with `V0`, because the path `/cluster` exists in both.
    fn id(&self) -> String {
        let mut id = self.method.0.to_owned();
        for word in self.path.split(['/', '-', '{', '}']) {
            let mut letters = word.chars();
            id.extend(letters.next().map(|first| first.to_ascii_uppercase()));
            id.push_str(letters.as_str());
        }
        if self.base.is_empty() { id + "V0" } else { id }
    }

    fn describe(&self, schemas: &mut SchemaGenerator) -> Value {
        let in_path = self.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        let mut parameters: Vec<Value> = in_path
            .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }))
            .collect();
        if let Some(query) = self.query {
            let in_query = query_parameters(query(schemas)).into_iter();
            let is_new = |it: &Value| !self.path.split(['{', '}']).any(|part| it["name"] == part);
            parameters.extend(in_query.filter(is_new));
        }
        if self.is_in_tenant {
            parameters.retain(|it| it["name"] != "tenant");
            let text = "Tenant that the request is about. If missing, the tenant of the token, or else the default tenant; \
                        lists of events, incidents, tokens and the busiest clients then cover all tenants.";
            parameters.push(json!({ "name": "tenant", "in": "query", "description": text, "required": false, "schema": { "type": "string" } }));
        }
        if self.commits {
            let text = "Whether the request fails with status 503 if the change can't be committed now. By default, the \
                        change becomes pending, and the response has `committed: false`.";
            parameters.push(json!({ "name": REQUIRE_COMMIT, "in": "query", "description": text, "required": false, "schema": { "type": "boolean" } }));
        }
        let error = json!({ "$ref": "#/components/responses/Error" });
        let mut answer = json!({ "description": "Done" });
        if let Some(schema) = self.answer {
            answer["content"] = json!({ "application/json": { "schema": schema(schemas) } });
        }
        let needs = self.needs.map(|role| format!("Needs the role `{}`.", role.name()));
        let mut operation = json!({
            "operationId": self.id(),
            "summary": self.summary,
            "description": needs.as_deref().unwrap_or("Needs no token."),
            "parameters": parameters,
            "responses": { "200": answer, "default": error },
        });
        if let Some(schema) = self.body {
            operation["requestBody"] =
                json!({ "required": true, "content": { "application/json": { "schema": schema(schemas) } } });
        }
        operation
    }
}

/// Marks a request to a route [in a tenant](Route::in_tenant), and has the tenant that the request names.
#[derive(Clone)]
struct Tenant(Option<String>);

/// Returns the caller of a request if it may use the route, and the interface for the tenant of the request.
fn let_in(parts: &mut Parts, management: Arc<Management>, needs: Role) -> Result<(Caller, Arc<Management>), Problem> {
    let (caller, management) = match parts.extensions.remove() {
        Some(Tenant(named)) => enter(parts, &management, needs, named)?,
        None => (open(parts, &management, needs)?, management),
    };
    let mut parameters = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    if parts.extensions.get::<ForAllTenants>().is_some() && parameters.any(|(name, _)| name == "tenant") {
        return Err(Problem::Wrong("this request affects all tenants; remove the parameter tenant".to_owned()));
    }
    Ok((Caller { requires_commit: parts.extensions.get::<RequiresCommit>().is_some(), ..caller }, management))
}

/// Marks a request to a route [for all tenants](Route::for_all_tenants).
#[derive(Clone)]
struct ForAllTenants;

/// Marks a request with [`REQUIRE_COMMIT`].
#[derive(Clone)]
struct RequiresCommit;

/// Takes the parameter [`REQUIRE_COMMIT`] out of the query of a request, and hands it to the handler.
async fn take_require_commit(mut request: Request, next: Next) -> Response {
    match take_parameter(&mut request, REQUIRE_COMMIT).as_ref().map(Option::as_deref) {
        Ok(None | Some("false")) => {}
        Ok(Some("true")) => drop(request.extensions_mut().insert(RequiresCommit)),
        Ok(Some(_)) => return Problem::Wrong(format!("{REQUIRE_COMMIT}: must be true or false")).into_response(),
        Err(problem) => return problem.clone().into_response(),
    }
    next.run(request).await
}

/// Takes the parameter `tenant` out of the query of a request, and hands it to the handler.
async fn take_tenant(mut request: Request, next: Next) -> Response {
    match take_parameter(&mut request, "tenant") {
        Ok(tenant) => drop(request.extensions_mut().insert(Tenant(tenant))),
        Err(problem) => return problem.into_response(),
    }
    next.run(request).await
}

/// Removes a parameter from the query of a request, and returns its last value.
fn take_parameter(request: &mut Request, wanted: &str) -> Result<Option<String>, Problem> {
    let parameters = form_urlencoded::parse(request.uri().query().unwrap_or_default().as_bytes());
    let (mut found, rest): (Vec<_>, Vec<_>) = parameters.partition(|(name, _)| name == wanted);
    let Some(value) = found.pop().map(|(_, value)| value.into_owned()) else { return Ok(None) };
    let rest = form_urlencoded::Serializer::new(String::new()).extend_pairs(rest).finish();
    let uri = Uri::try_from(format!("{}?{rest}", request.uri().path()));
    *request.uri_mut() = uri.map_err(|error| Problem::Wrong(error.to_string()))?;
    Ok(Some(value))
}

/// Converts the fields of a struct into descriptions of query parameters.
fn query_parameters(schema: Schema) -> Vec<Value> {
    let schema = schema.to_value();
    let required = schema["required"].as_array().cloned().unwrap_or_default();
    let fields = schema["properties"].as_object().cloned().unwrap_or_default();
    let parameter = |(name, mut schema): (String, Value)| {
        let description = schema.as_object_mut().and_then(|schema| schema.remove("description"));
        let is_required = required.iter().any(|required| *required == name);
        json!({ "name": name, "in": "query", "description": description, "required": is_required, "schema": schema })
    };
    fields.into_iter().map(parameter).collect()
}

/// List of all HTTP routes with their descriptions.
#[derive(Default)]
pub(super) struct RouteList(Vec<Route>);

impl RouteList {
    pub(super) fn new() -> Self {
        Self::default()
    }

    /// Adds HTTP routes to the list.
    pub(super) fn with(mut self, routes: impl IntoIterator<Item = Route>) -> Self {
        self.0.extend(routes.into_iter().map(Route::strict));
        self
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns the OpenAPI document.
    pub(super) fn document(&self) -> Value {
        let settings = SchemaSettings::draft2020_12().with(|s| s.definitions_path = "/components/schemas".into());
        let mut schemas = settings.into_generator();
        let mut paths: Map<String, Value> = Map::new();
        for route in &self.0 {
            let path = paths.entry(format!("{}{}", route.base, route.path)).or_insert_with(|| json!({}));
            path[route.method.0] = route.describe(&mut schemas);
        }
        let error = json!({ "type": "object", "properties": { "error": { "type": "string" } }, "required": ["error"] });
        json!({
            "openapi": "3.1.0",
            "info": { "title": "Hermod", "version": env!("CARGO_PKG_VERSION") },
            "paths": paths,
            "components": {
                "schemas": schemas.take_definitions(true),
                "responses": {
                    "Error": {
                        "description": "Description of the error.",
                        "content": { "application/json": { "schema": error } },
                    },
                },
                "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            },
            "security": [{ "token": [] }, {}],
        })
    }

    /// Returns a router with all routes, and with the OpenAPI document at `/api/v1/openapi.json`.
    pub(super) fn router(self, management: Arc<Management>) -> Router {
        let document: Arc<str> = self.document().to_string().into();
        let serve = async move || ([(header::CONTENT_TYPE, "application/json")], document.to_string()).into_response();
        let mount =
            |router: Router<_>, route: Route| router.route(&format!("{}{}", route.base, route.path), route.handler);
        let mut router: Router<Arc<Management>> = Router::new();
        let routes: Vec<Route> = self.0.into_iter().map(|route| route.guarded(&management)).collect();
        let mut taken: BTreeSet<_> = routes.iter().map(|route| (route.method.0, route.base, route.path)).collect();
        // axum prefers a fixed path to one with a parameter, whatever the method is.
        for (route, other) in routes.iter().flat_map(|route| routes.iter().map(move |other| (route, other))) {
            if let Some(handler) = route.hidden_by(other)
                && taken.insert((route.method.0, other.base, other.path))
            {
                router = router.route(&format!("{}{}", other.base, other.path), handler);
            }
        }
        let router = routes.into_iter().fold(router, mount);
        router
            .route(&format!("{BASE}/openapi.json"), get(serve))
            .route(&format!("{BASE}/{{*path}}"), any(absent))
            .method_not_allowed_fallback(wrong_method)
            .layer(DefaultBodyLimit::max(BODY_MAX))
            .with_state(management)
    }
}

async fn absent(uri: Uri) -> Problem {
    Problem::Absent(format!("{} does not exist; {BASE}/openapi.json lists all paths", uri.path()))
}

async fn wrong_method(method: axum::http::Method, uri: Uri) -> Response {
    let error = format!("{} does not support {method}; {BASE}/openapi.json lists the methods of each path", uri.path());
    (StatusCode::METHOD_NOT_ALLOWED, Json(json!({ "error": error }))).into_response()
}

/// Response to a request that changes something and returns no data except the number of changed objects.
#[derive(serde::Serialize, JsonSchema)]
pub(crate) struct Done {
    /// Number of clients, messages or other objects that were changed.
    pub(super) count: usize,
}

impl Done {
    /// Returns the response to a change of one object.
    pub(super) fn one<T>(changed: Changed<T>) -> Changed<Self> {
        changed.with(Self { count: 1 })
    }
}
