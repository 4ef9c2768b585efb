//! Check of the requests to the HTTP API and the dashboard.

use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::{Request, StatusCode, header};
use management::model::{Health, NodeFigures};
use management::{AskError, Cluster, Management, NodeName, Question};
use serde_json::{Value, json, to_value};
use std::cell::LazyCell;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use telemetry::{Caller, Gate, Holder, Role, Tokens};
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt;

/// A cluster of one node, which knows only its own state, and refuses everything else.
struct Refusing;

#[async_trait]
impl Cluster for Refusing {
    fn nodes(&self) -> Vec<NodeName> {
        vec![NodeName { id: "0000000000000001".into(), name: "one".into(), address: "10.0.0.1:8899".into() }]
    }

    async fn ask(&self, _: &NodeName, question: Question) -> Result<Value, AskError> {
        // Questions to other nodes travel as JSON.
        let sent = to_value(&question).expect("a question can be written as JSON");
        let received: Question = serde_json::from_value(sent.clone()).expect("a node can read the question of another");
        assert_eq!(to_value(received).ok(), Some(sent));
        match question {
            // Without these, the pages of the dashboard would not look at the rest of their parameters.
            Question::Health => Ok(json!(Health::default())),
            Question::CurrentFigures | Question::Figures => Ok(json!(NodeFigures::default())),
            Question::Configuration => Ok(json!([])),
            _ => Err(AskError::Refused("refused".into())),
        }
    }

    async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
        Ok(())
    }
}

/// Accepts each token and each login.
struct Everybody;

impl Tokens for Everybody {
    fn find(&self, _: &[u8]) -> Option<Holder> {
        Some(Holder::of_cluster("token", Role::Administer))
    }

    fn find_login(&self, _: &str) -> Option<Holder> {
        Some(Holder::of_cluster("login", Role::Administer))
    }
}

/// The HTTP routes for operators, and a runtime in which no timer waits.
struct Server {
    runtime: Runtime,
    router: Router,
}

impl Server {
    fn new() -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let gate = Arc::new(Gate::default());
        gate.trust(|_| true);
        gate.accept(Arc::new(Everybody));
        let router = management::router(Arc::new(Management::new(Arc::new(Refusing), gate)));
        Self { runtime: runtime.expect("a runtime can be started"), router }
    }
}

thread_local! {
    static SERVER: LazyCell<Server> = const { LazyCell::new(Server::new) };
}

/// Reads a request as a person would write it: the method and the target, one header on each line, an empty line, and
/// the body. Returns `None` if the HTTP library refuses a part of it, which then never reaches Hermod.
fn request(data: &[u8]) -> Option<Request<Body>> {
    let end = data.windows(2).position(|two| two == b"\n\n").unwrap_or(data.len());
    let (head, body) = (&data[..end], data.get(end + 2..).unwrap_or_default());
    let mut lines = head.split(|byte| *byte == b'\n');
    let first = lines.next()?;
    let space = first.iter().position(|byte| *byte == b' ')?;
    let mut request = Request::builder().method(&first[..space]).uri(&first[space + 1..]);
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':')?;
        request = request.header(&line[..colon], line[colon + 1..].trim_ascii());
    }
    // Without this header, a request without a token is always refused.
    if !request.headers_ref()?.contains_key(header::HOST) {
        request = request.header(header::HOST, "localhost");
    }
    let peer = SocketAddr::from((Ipv4Addr::LOCALHOST, 5000));
    request.extension(ConnectInfo(peer)).body(Body::from(body.to_vec())).ok()
}

/// Sends a request to the HTTP API or the dashboard, and reads the whole response. No request makes the node fail.
pub fn http_request(data: &[u8]) {
    let Some(request) = request(data) else { return };
    SERVER.with(|server| {
        server.runtime.block_on(async {
            let response = server.router.clone().oneshot(request).await.expect("each request gets a response");
            assert_ne!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
            to_bytes(response.into_body(), usize::MAX).await.expect("the response is complete");
        });
    });
}
