//! Starts the HTTP server of a node, with metrics, health checks, and the API for operators.

use super::private;
use crate::cluster::Membership;
use crate::metadata::Metadata;
use crate::operators::readiness::Ready;
use crate::operators::{Nodes, Parts, probes};
use crate::services::tokens::OwnToken;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use base_kv::Host;
use base_task::Supervisor;
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use management::{Management, Problem};
use mqtt_auth::ClusterUsers;
use mqtt_transport::Tls;
use node_config::Loaded;
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::{ApiState, Encrypt, Gate, LogHandle, Token};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum length of an event about a change by an operator, in characters.
const CHANGE_MAX: usize = 1000;

/// Parts of a node that the HTTP routes use.
pub(super) struct HttpParts<'a> {
    pub(super) loaded: &'a Loaded,
    pub(super) node: &'a Arc<Node>,
    pub(super) host: &'a Arc<Host>,
    pub(super) membership: Option<&'a Arc<Membership>>,
    pub(super) users: ClusterUsers,
    pub(super) ready: &'a Arc<Ready>,
    pub(super) logs: LogHandle,
    /// URLs at which MQTT clients connect to this node.
    pub(super) mqtt: Vec<String>,
}

/// Starts the services, and the HTTP server on all `sockets`. The server runs until `stop_http` is cancelled, and the
/// services until `stop` is. They run without sockets too: bans apply, and other nodes pass questions on. If `tls` is
/// given, all sockets accept only HTTPS.
pub(super) fn serve(
    sockets: Vec<(SocketAddr, TcpListener)>,
    tls: Option<Arc<Tls>>,
    parts: HttpParts<'_>,
    stop: &CancellationToken,
    stop_http: &CancellationToken,
) -> Arc<Nodes> {
    let HttpParts { loaded, node, host, membership, users, ready, logs, mqtt } = parts;
    let gate = Arc::new(Gate::new(loaded.api_token.as_ref().and_then(|token| Token::new(token.expose()))));
    let addresses: Vec<SocketAddr> = sockets.iter().map(|(address, _)| *address).collect();
    gate.trust(move |client| addresses.iter().any(|here| is_own_program(client, *here)));
    let nodes = Nodes::start(
        Parts {
            node,
            host,
            loaded,
            membership: membership.cloned(),
            users,
            alone_at: sockets.first().map_or(SocketAddr::from(([127, 0, 0, 1], 0)), |(address, _)| *address),
            mqtt,
            ready: Arc::clone(ready),
            logs: logs.clone(),
            own_tokens: if sockets.is_empty() { Vec::new() } else { own_tokens(loaded) },
        },
        stop,
    );
    if sockets.is_empty() {
        return nodes;
    }
    gate.accept(Arc::new(nodes.tokens()));
    let changed = Arc::clone(node);
    gate.listen(move |tenant, change| {
        // The text can contain a client id or topic of 64 KiB.
        let text = change.chars().take(CHANGE_MAX).collect();
        let tenant = tenant.and_then(|tenant| TenantId::new(tenant.to_owned()).ok());
        let generation = tenant.as_ref().map_or(0, |tenant| changed.tenants.generation(tenant));
        changed.events.record_change(changed.calendar.wall(), tenant.as_ref(), generation, text);
    });
    let state = ApiState { metrics: Arc::clone(&node.metrics), logs: Some(logs), gate: Arc::clone(&gate) };
    let tokens_are_current = from_fn_with_state((Arc::clone(&gate), Arc::clone(&ready.metadata)), with_current_tokens);
    let management = Arc::new(Management::new(Arc::clone(&nodes) as _, gate));
    let metrics = management::guard_metrics(telemetry::router(Arc::new(state)), Arc::clone(&management));
    let management = management::router(management).layer(from_fn_with_state(ready.supervisor, unless_failed));
    let router = metrics.merge(probes::router(Arc::clone(ready))).merge(management);
    let router = router.layer(tokens_are_current);
    let sockets = sockets.into_iter().map(|(_, socket)| socket).collect();
    base_task::service(
        "HTTP server",
        stop_http,
        telemetry::serve(sockets, tls.map(encrypt), router, stop_http.clone()),
    );
    nodes
}

/// Refuses the request of an operator if this node has lost one of its tasks. The node has then left the cluster, so
/// its answers would be outdated, and its changes would reach no other node.
async fn unless_failed(State(supervisor): State<&'static Supervisor>, request: Request, next: Next) -> Response {
    let Some(failure) = supervisor.failure() else { return next.run(request).await };
    let why = format!("this node has stopped serving, because {failure}; restart it, and ask another node meanwhile");
    Problem::Unavailable(why).into_response()
}

/// Delays a request with a stored token during the first seconds of the node, until it knows the latest tokens.
async fn with_current_tokens(
    State((gate, metadata)): State<(Arc<Gate>, Arc<Metadata>)>,
    request: Request,
    next: Next,
) -> Response {
    if gate.depends_on_stored_tokens(request.headers()) {
        metadata.wait_for_first_attempt().await;
    }
    next.run(request).await
}

/// Returns the tokens that belong to this node: the one in its configuration, and the one in its data directory.
fn own_tokens(loaded: &Loaded) -> Vec<OwnToken> {
    let configured = loaded.api_token.as_ref().map(|token| OwnToken::new("apiServerConfig.token", token.expose()));
    let in_file = private::token(&loaded.config.data_dir);
    let in_file = in_file.map(|token| OwnToken::new("this machine", token.expose())).inspect_err(|error| {
        warn!(
            %error,
            "the token file in the data directory can't be used: {error}. Other users of this machine need a token from \
             `hermod token add`"
        );
    });
    configured.into_iter().chain(in_file.ok()).collect()
}

/// Returns whether the client at an address is a program of the user who runs this node, and no proxy. `here` is an
/// address of the HTTP port.
fn is_own_program(client: SocketAddr, here: SocketAddr) -> bool {
    let client = SocketAddr::new(client.ip().to_canonical(), client.port());
    // A client at a loopback address reaches a port that is open on all addresses at its own address.
    let here = if here.ip().is_unspecified() { SocketAddr::new(client.ip(), here.port()) } else { here };
    // The check reads many small files, so other tasks of this thread continue elsewhere.
    client.is_ipv4() == here.is_ipv4() && tokio::task::block_in_place(|| base_local::is_own_program(client, here))
}

fn encrypt(tls: Arc<Tls>) -> Encrypt {
    Arc::new(move |stream| {
        let handshake = Arc::clone(&tls).accept(stream);
        Box::pin(async move { Ok(Box::new(handshake.await?) as Box<dyn telemetry::Stream>) })
    })
}
