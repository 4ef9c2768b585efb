//! Checks whether the role of a caller allows a request to the HTTP API. The type of a handler's first argument states
//! the role that the handler requires.
//!
//! The token of a tenant gets in only through [`enter`], which confines the request to this tenant.

use crate::api::BODY_MAX;
use crate::{AskError, Management, Problem};
use axum::body::{Body, Bytes};
use axum::extract::{ConnectInfo, DefaultBodyLimit, FromRequest, FromRequestParts, Request, State};
use axum::http::HeaderMap;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::Response;
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::{Caller, Denied, Role};

/// A caller of the HTTP API with the role `view` or a higher one.
pub(crate) struct Viewer(pub(crate) Caller);

/// A caller of the HTTP API with the role `administer`, who may also create and remove tokens for the API.
pub(crate) struct Administrator(pub(crate) Caller);

pub(crate) fn address(parts: &Parts) -> Result<SocketAddr, Problem> {
    let address = parts.extensions.get::<ConnectInfo<SocketAddr>>().map(|info| info.0);
    address.ok_or_else(|| Problem::Unavailable("the server does not know the address of the caller".to_owned()))
}

/// Returns the caller of a request about the whole cluster if its role allows the request. Refuses the token of a
/// tenant.
pub(crate) fn open(parts: &Parts, management: &Management, needs: Role) -> Result<Caller, Problem> {
    Ok(management.gate.open(needs, address(parts)?, &parts.headers)?)
}

/// Returns the caller of a request that can be about one tenant, and the interface for this tenant. `named` is the
/// tenant in the request.
pub(crate) fn enter(
    parts: &Parts,
    management: &Arc<Management>,
    needs: Role,
    named: Option<String>,
) -> Result<(Caller, Arc<Management>), Problem> {
    let (gate, peer) = (&management.gate, address(parts)?);
    let caller = match parts.method.is_safe() {
        true => gate.open_for_reading(needs, peer, &parts.headers)?,
        false => gate.open_for_tenants(needs, peer, &parts.headers)?,
    };
    in_tenant(caller, management, named)
}

/// Lets a request be about the tenant that it names. A request that is about another tenant already is refused.
pub(crate) fn in_tenant(
    mut caller: Caller,
    management: &Arc<Management>,
    named: Option<String>,
) -> Result<(Caller, Arc<Management>), Problem> {
    caller.tenant = match (caller.tenant, named) {
        (Some(tenant), Some(named)) if tenant != named => {
            return Err(match caller.is_confined {
                true => Denied::Tenant { tenant }.into(),
                false => Problem::Wrong(format!("the request names two tenants, {tenant:?} and {named:?}")),
            });
        }
        (tenant, named) => tenant.or(named),
    };
    let management = match caller.tenant.clone() {
        Some(tenant) => management.of_tenant(tenant, caller.is_confined),
        None => Arc::clone(management),
    };
    Ok((caller, management))
}

/// Checks the caller's token again before a response is sent. Call it after reading all data of the response: a node
/// that has missed the removal of a token can still get newer data from other nodes and stores.
///
/// `history` is the [`crate::Cluster::history`] from before the first read. If it has changed, the data may belong to
/// another tenant with the same name (P13).
pub(crate) async fn recheck_reader(
    management: &Management,
    peer: SocketAddr,
    headers: &HeaderMap,
    history: &[u64],
) -> Result<(), Problem> {
    if management.gate.depends_on_stored_tokens(headers) {
        let caller = management.gate.open_for_tenants(Role::View, peer, headers)?;
        management.cluster.recheck_token(&caller).await?;
        if caller.is_confined && management.cluster.history() != history {
            return Err(AskError::Failed("a recovery has just replaced this node's data; try again".to_owned()).into());
        }
    }
    Ok(())
}

/// Confirms the caller's token with a quorum before the handler of a write runs. A cut-off node accepts removed tokens,
/// and a write may outlast the partition. The handler checks the caller again, and so refuses the token of a tenant
/// that turns out to be disabled.
///
/// A read passes [`recheck_reader`] after its handler instead. A handler that streams its response must therefore take
/// its snapshots before it returns.
pub(crate) async fn confirm_token(
    State((management, needs)): State<(Arc<Management>, Role)>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    if parts.method.is_safe() {
        let (peer, headers, history) = (address(&parts)?, parts.headers.clone(), management.cluster.history());
        let response = next.run(Request::from_parts(parts, body)).await;
        return recheck_reader(&management, peer, &headers, &history).await.map(|()| response);
    }
    let (caller, request) = receive(&management, needs, parts, body).await?;
    management.cluster.confirm_token(&caller).await?;
    Ok(next.run(request).await)
}

/// Rechecks the caller's token before the handler of a write that must work without a quorum.
pub(crate) async fn recheck_writer(
    State((management, needs)): State<(Arc<Management>, Role)>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let (caller, request) = receive(&management, needs, parts, body).await?;
    management.cluster.recheck_token(&caller).await?;
    Ok(next.run(request).await)
}

/// Returns the caller of a write and its whole request. A check of the token would be outdated if the body could arrive
/// after it.
async fn receive(management: &Management, needs: Role, parts: Parts, body: Body) -> Result<(Caller, Request), Problem> {
    let caller = management.gate.open_for_tenants(needs, address(&parts)?, &parts.headers)?;
    let mut request = Request::from_parts(parts.clone(), body);
    // The routes that allow larger bodies refuse the token of a tenant, but only afterwards.
    if caller.is_confined {
        DefaultBodyLimit::max(BODY_MAX).apply(&mut request);
    }
    let body = Bytes::from_request(request, &()).await;
    let body = body.map_err(|rejection| Problem::Refused(rejection.status(), rejection.body_text()))?;
    Ok((caller, Request::from_parts(parts, Body::from(body))))
}

/// Rechecks the token of a request for `/metrics`, which has the metrics of tenants and streams only for a viewer.
pub(crate) async fn recheck_scraper(
    State(management): State<Arc<Management>>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    let has_stored_token = parts.method.is_safe() && management.gate.depends_on_stored_tokens(&parts.headers);
    let viewer = if has_stored_token { open(&parts, &management, Role::View).ok() } else { None };
    let response = next.run(Request::from_parts(parts, body)).await;
    if let Some(viewer) = viewer {
        management.cluster.recheck_token(&viewer).await?;
    }
    Ok(response)
}

macro_rules! roles {
    ($($caller:ident needs $role:ident),*) => {$(
        impl FromRequestParts<Arc<Management>> for $caller {
            type Rejection = Problem;

            async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Problem> {
                open(parts, management, Role::$role).map(Self)
            }
        }
    )*};
}

roles!(Viewer needs View,  Administrator needs Administer);
