//! Tests that a node which has missed the removal of a token sends no newer data to its holder.

use super::{Management, guard_metrics, router};
use crate::model::{BackupOptions, Health, Member, NodeFigures, Recoveries};
use crate::{AskError, Cluster, NodeName, Question};
use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::{Request, StatusCode};
use axum::routing::get;
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use telemetry::{Caller, Gate, Holder, Role, Tokens};
use tokio::sync::mpsc;
use tower::ServiceExt;

/// Text in the data of the cluster.
const DATA: &str = "newer-data";

/// Node that accepts the token of a request. A recheck has the result `verdict` once the node has read data, or if the
/// request names a tenant.
struct Stale {
    verdict: Result<(), AskError>,
    has_read: AtomicBool,
    /// Tenant to which the token is confined.
    tenant: Option<&'static str>,
}

#[async_trait]
impl Cluster for Stale {
    fn nodes(&self) -> Vec<NodeName> {
        vec![NodeName { id: "1".into(), name: "one".into(), address: "10.0.0.1:8899".into() }]
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        self.has_read.store(true, Relaxed);
        let address = node.address.clone();
        match question {
            Question::Health => {
                let member = Member { id: "1".into(), address, state: "alive".into(), ..Member::default() };
                Ok(json!(Health { name: DATA.into(), nodes: vec![member], tolerates: Some(0), ..Health::default() }))
            }
            Question::Recoveries => Ok(json!(Recoveries::default())),
            Question::HasTenants => Ok(json!(false)),
            Question::CurrentFigures => Ok(json!(NodeFigures { address, ..NodeFigures::default() })),
            _ => Err(AskError::Refused(DATA.into())),
        }
    }

    async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
        Ok(())
    }

    async fn recheck_token(&self, caller: &Caller) -> Result<(), AskError> {
        if self.has_read.load(Relaxed) || caller.tenant.is_some() { self.verdict.clone() } else { Ok(()) }
    }

    /// A recovery is undone during the first read.
    fn history(&self) -> Vec<u64> {
        if self.has_read.load(Relaxed) { Vec::new() } else { vec![7] }
    }

    async fn back_up(&self, _: BackupOptions) -> Result<mpsc::Receiver<io::Result<Bytes>>, AskError> {
        self.has_read.store(true, Relaxed);
        let (sender, parts) = mpsc::channel(1);
        sender.try_send(Ok(Bytes::from(DATA))).unwrap();
        Ok(parts)
    }
}

impl Tokens for Stale {
    fn find(&self, _: &[u8]) -> Option<Holder> {
        let tenant = self.tenant.map(Into::into);
        Some(Holder { version: Some((1, 1)), tenant, ..Holder::of_cluster("stored", Role::Administer) })
    }
}

fn removed() -> Result<(), AskError> {
    Err(AskError::Status(StatusCode::UNAUTHORIZED, "removed".into()))
}

fn unconfirmed() -> Result<(), AskError> {
    Err(AskError::Failed("no quorum".into()))
}

/// Sends a request such as `GET /stores`, and returns the status and the body of the response.
async fn send(request: &str, verdict: Result<(), AskError>) -> (u16, String) {
    send_to(Arc::new(Stale { verdict, has_read: AtomicBool::new(false), tenant: None }), request).await
}

async fn send_to(node: Arc<Stale>, request: &str) -> (u16, String) {
    let gate = Arc::new(Gate::default());
    gate.accept(Arc::<Stale>::clone(&node));
    let (method, path) = request.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(path).header("authorization", "Bearer stored");
    let request = request.header("client_id", "c").header("tenant_id", "acme");
    let request = request.extension(ConnectInfo(SocketAddr::from(([10, 0, 0, 9], 5000))));
    let management = Arc::new(Management::new(Arc::<Stale>::clone(&node), gate));
    let scrape = move || {
        node.has_read.store(true, Relaxed);
        std::future::ready(DATA)
    };
    let metrics = guard_metrics(Router::new().route("/metrics", get(scrape)), Arc::clone(&management));
    let api = metrics.merge(router(management));
    let response = api.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    let status = response.status().as_u16();
    (status, String::from_utf8_lossy(&to_bytes(response.into_body(), 1 << 22).await.unwrap()).into_owned())
}

#[tokio::test(start_paused = true)]
async fn a_response_is_withheld_unless_its_token_is_still_valid_after_the_data_was_read() {
    for request in [
        "GET /api/v1/alarms",
        "GET /ui/api/v1/alarms",
        "GET /api/v1/backup",
        "GET /metrics",
        "GET /recovery/reports",
        "GET /session",
        "GET /ui/cluster",
        "GET /ui/nothing",
        "POST /ui/cluster",
    ] {
        for (verdict, wanted) in [(removed(), 401), (unconfirmed(), 503)] {
            let (status, body) = send(request, verdict).await;
            assert_eq!((status, body.contains(DATA)), (wanted, false), "{request}: {body}");
        }
    }
    assert_eq!(send("GET /api/v1/backup", Ok(())).await, (200, DATA.to_owned()));
    assert_eq!(send("GET /ui/cluster", Ok(())).await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn an_open_page_gets_updates_only_while_its_token_passes_the_recheck() {
    let request = "GET /ui/live?page=/ui/cluster";
    assert!(send(request, Ok(())).await.1.contains("data:"));
    assert_eq!(send(request, unconfirmed()).await, (200, String::new()));
    assert_eq!(send(request, removed()).await, (204, String::new()));
}

#[tokio::test(start_paused = true)]
async fn the_form_for_tokens_does_nothing_if_its_page_would_be_withheld() {
    let node = Arc::new(Stale { verdict: unconfirmed(), has_read: AtomicBool::new(false), tenant: Some("acme") });
    assert_eq!(send_to(Arc::clone(&node), "POST /ui/tokens").await.0, 503);
    assert!(!node.has_read.load(Relaxed), "the request has reached the cluster");
}

#[tokio::test(start_paused = true)]
async fn a_tenant_gets_no_data_that_was_read_while_a_recovery_was_undone() {
    let node = Arc::new(Stale { verdict: Ok(()), has_read: AtomicBool::new(false), tenant: Some("acme") });
    for is_withheld in [true, false] {
        let (_, body) = send_to(Arc::clone(&node), "GET /api/v1/retained?filter=%23").await;
        assert_eq!(body.contains("recovery has just replaced"), is_withheld, "{body}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_public_route_does_not_depend_on_the_token() {
    assert_eq!(send("GET /stores", unconfirmed()).await, send("GET /stores", Ok(())).await);
}

#[tokio::test(start_paused = true)]
async fn a_write_that_needs_no_quorum_is_refused_if_its_token_fails_the_recheck() {
    for request in [
        "DELETE /kill",
        "POST /api/v1/clients/c/disconnect?tenant=acme",
        "POST /api/v1/nodes/one/drain",
        "POST /api/v1/regions/west/promotion",
        "POST /cluster/evict",
        "POST /recovery/archive/create",
        "POST /recovery/archive/delete",
        "POST /recovery/run",
        "PUT /store/balancer/rules",
    ] {
        let node = Arc::new(Stale { verdict: removed(), has_read: AtomicBool::new(true), tenant: None });
        assert_eq!(send_to(node, request).await.0, 401, "{request}");
    }
}
