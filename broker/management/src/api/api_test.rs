//! Tests how requests reach a node, and who may make them.

use super::{Management, router};
use crate::model::{Changed, ChangedBalancer, ClusterStatus, EvictedNode, GroupChoice, StoreStatus, StreamSettings};
use crate::{AskError, Cluster, NodeName, Question};
use async_trait::async_trait;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::{Request, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use telemetry::{Caller, Gate, Holder, Role, Tokens};
use tower::ServiceExt;

/// Token that only a cut-off node still accepts.
const REMOVED: &str = "removed";

/// Node that answers with what it was asked.
struct Echo;

#[async_trait]
impl Cluster for Echo {
    fn nodes(&self) -> Vec<NodeName> {
        vec![NodeName { id: "1".into(), name: "one".into(), address: "10.0.0.1:8899".into() }]
    }

    async fn ask(&self, _: &NodeName, question: Question) -> Result<Value, AskError> {
        Ok(match question {
            Question::Cluster => {
                let store = |name: &str| StoreStatus { name: name.into(), ..StoreStatus::default() };
                json!(ClusterStatus { stores: vec![store("dist"), store("inbox")], ..ClusterStatus::default() })
            }
            Question::ChangeBalancer { named, .. } => {
                json!(ChangedBalancer { store: named.store_name, balancer: named.balancer_factory_class })
            }
            Question::Evict(node) if node.force => json!(EvictedNode { evicted: node.node, name: String::new() }),
            Question::Evict(_) => {
                return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, "the majority would be lost".into()));
            }
            Question::Disconnect { client_ids } => match client_ids[..] {
                [ref client, ..] if client == "a/b c" => json!(client_ids),
                _ => json!([]),
            },
            Question::EndSessions { client_ids } => match &client_ids[..] {
                // The session store has no leader.
                [_] => Value::Null,
                [_, ended @ ..] => json!({ "ended": ended, "why": "the disk is full" }),
                [] => json!([]),
            },
            Question::Bridges => json!([{ "name": "orphan", "fault": "no longer configured" }]),
            Question::RemoveBridge { name } => json!(["default", format!("$bridge/{name}")]),
            Question::ChangeStream(StreamSettings { name, .. }) | Question::DeleteGroup(GroupChoice { name, .. }) => {
                return Err(match &name[..] {
                    "overtaken" => AskError::conflict("it has changed").partly_applied("a part is stored"),
                    "pending" => AskError::Failed("there is no quorum".into()),
                    _ => AskError::conflict("it has changed"),
                });
            }
            question => return Err(AskError::Refused(format!("{question:?} is not expected"))),
        })
    }

    async fn change(&self, caller: &Caller, question: Question) -> Result<Changed<Value>, AskError> {
        self.confirm_token(caller).await?;
        let here = self.nodes().remove(0);
        Ok(Changed::new(self.ask(&here, question).await?, None))
    }

    async fn confirm_token(&self, caller: &Caller) -> Result<(), AskError> {
        if caller.name == REMOVED { Err(AskError::Status(StatusCode::UNAUTHORIZED, REMOVED.into())) } else { Ok(()) }
    }

    async fn recheck_token(&self, _: &Caller) -> Result<(), AskError> {
        Ok(())
    }
}

struct Viewers;

impl Tokens for Viewers {
    fn find(&self, token: &[u8]) -> Option<Holder> {
        if token == REMOVED.as_bytes() {
            return Some(Holder::of_cluster(REMOVED, Role::Administer));
        }
        (token == b"screen").then(|| Holder::of_cluster("screen", Role::View))
    }
}

/// Sends a request such as `GET /stores`, with headers, from this machine (`true`) or from elsewhere.
async fn send(request: &str, headers: &[(&str, &str)], is_here: bool) -> (StatusCode, Value) {
    send_body(request, headers, is_here, Body::empty()).await
}

async fn send_body(request: &str, headers: &[(&str, &str)], is_here: bool, body: Body) -> (StatusCode, Value) {
    send_through(Arc::default(), request, headers, is_here, body).await
}

async fn send_through(
    gate: Arc<Gate>,
    request: &str,
    headers: &[(&str, &str)],
    is_here: bool,
    body: Body,
) -> (StatusCode, Value) {
    gate.trust(|address| address.ip().is_loopback());
    gate.accept(Arc::new(Viewers));
    let management = Arc::new(Management::new(Arc::new(Echo), gate));
    let (method, path) = request.split_once(' ').unwrap();
    let mut request = Request::builder().method(method).uri(path).header("host", "localhost");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let from: SocketAddr = if is_here { "127.0.0.1:5000" } else { "10.0.0.9:5000" }.parse().unwrap();
    let request = request.extension(ConnectInfo(from)).body(body).unwrap();
    let response = router(management).oneshot(request).await.unwrap();
    let status = response.status();
    let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, serde_json::from_slice(&body).unwrap_or_default())
}

#[tokio::test]
async fn every_route_of_the_api_refuses_a_misspelled_tenant() {
    let (_, document) = send("GET /api/v1/openapi.json", &[], true).await;
    let paths = document["paths"].as_object().unwrap().iter().filter(|(path, _)| path.starts_with("/api/v1/"));
    let routes: Vec<_> =
        paths.flat_map(|(path, methods)| methods.as_object().unwrap().keys().map(move |it| (it, path))).collect();
    assert!(routes.len() > 50);
    for (method, path) in routes {
        let request = format!("{} {}?tenat=acme", method.to_uppercase(), path.replace(['{', '}'], ""));
        let (status, answer) = send(&request, &[], true).await;
        assert!(status == 400 && answer["error"].as_str().unwrap().contains("tenat"), "{request}: {status} {answer}");
    }
}

#[tokio::test]
async fn the_rules_of_all_tenants_are_not_changed_by_a_request_that_names_one() {
    for method in ["PUT", "DELETE"] {
        let (status, answer) = send(&format!("{method} /api/v1/acl?tenant=acme"), &[], true).await;
        assert!(status == 400 && answer["error"].as_str().unwrap().contains("all tenants"), "{status} {answer}");
    }
}

#[tokio::test]
async fn parameters_come_from_the_path_the_query_or_headers() {
    let names = [("store_name", "inbox"), ("balancer_factory_class", "A")];
    for (request, headers, status, answer) in [
        ("PUT /store/balancer/disable", &names[..], 200, json!({ "store": "inbox", "balancer": "A" })),
        (
            "PUT /store/balancer/enable?store_name=dist&balancer_factory_class=B",
            &[],
            200,
            json!({ "store": "dist", "balancer": "B" }),
        ),
        ("POST /api/v1/clients/a%2Fb%20c/disconnect", &[], 200, json!({ "count": 1 })),
        ("POST /cluster/evict?node=01", &[], 412, json!({ "error": "the majority would be lost" })),
        ("POST /cluster/evict?node=01&force=true", &[], 200, json!({ "evicted": "01", "name": "" })),
    ] {
        assert_eq!(send(request, headers, true).await, (StatusCode::from_u16(status).unwrap(), answer), "{request}");
    }
    for request in ["GET /store/ranges?storeName=inbox", "GET /store/ranges?store_name=inbox.store"] {
        assert_eq!(send(request, &[], true).await.1["name"], "inbox", "{request}");
    }
    assert_eq!(send("GET /store/ranges", &[], true).await.0, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn a_session_that_is_kept_is_not_reported_as_ended_although_its_client_was_disconnected() {
    for (client_ids, wanted) in [
        (
            &["a/b c"][..],
            "only the connection of the client \"a/b c\" ended, but the sessions are kept: the session store has no leader",
        ),
        (&["a/b c", "d"], "only the session of the client \"d\" ended, but other sessions are kept: the disk is full"),
    ] {
        let body = Body::from(json!({ "clientIds": client_ids }).to_string());
        let json = [("content-type", "application/json")];
        let (status, answer) = send_body("POST /api/v1/clients/end-sessions", &json, true, body).await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert!(answer["error"].as_str().unwrap().starts_with(wanted), "{answer}");
    }
}

/// The test reads from the description of each route which role it needs.
#[tokio::test]
async fn a_bridge_whose_queue_is_kept_is_not_reported_as_removed_with_it() {
    let (status, answer) = send("DELETE /api/v1/bridges/a", &[], true).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{answer}");
    assert!(answer.to_string().contains("the bridge is removed, but its queue may remain"), "{answer}");
}

#[tokio::test]
async fn each_route_refuses_callers_without_the_role_in_its_description() {
    let document = send("GET /api/v1/openapi.json", &[], true).await.1;
    let mut public = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let request = format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], ""));
            let needs = operation["description"].as_str().unwrap();
            let is_denied = |status| matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
            let stranger = is_denied(send(&request, &[], false).await.0);
            assert_eq!(stranger, needs != "Needs no token.", "{request}: {needs}");
            if !stranger {
                public.push(request);
                continue;
            }
            let viewer = is_denied(send(&request, &[("authorization", "Bearer screen")], false).await.0);
            assert_eq!(viewer, needs != "Needs the role `view`.", "{request}: {needs}");
        }
    }
    let wanted = [
        "GET /cluster",
        "GET /recovery",
        "GET /recovery/archives",
        "GET /recovery/reports",
        "GET /store/balancer",
        "GET /store/balancer/log",
        "GET /store/balancer/rules",
        "GET /store/balancers",
        "GET /store/landscape",
        "GET /store/ranges",
        "GET /stores",
    ];
    assert_eq!(public, wanted);
}

#[tokio::test]
async fn a_failed_change_of_a_stream_is_audited_if_it_may_have_had_an_effect() {
    for (name, expected, is_audited) in [("overtaken", 424, true), ("pending", 503, true), ("refused", 409, false)] {
        for (request, body) in [
            ("PUT /api/v1/streams".to_owned(), Body::from(json!({ "name": name }).to_string())),
            (format!("DELETE /api/v1/streams/{name}/groups/g"), Body::empty()),
        ] {
            let (gate, audited) = (Arc::new(Gate::default()), Arc::new(Mutex::new(String::new())));
            let log = Arc::clone(&audited);
            gate.listen(move |_, change| log.lock().push_str(&change));
            let json = [("content-type", "application/json")];
            let (status, answer) = send_through(gate, &request, &json, true, body).await;
            let has_entry = audited.lock().contains("tried to");
            assert_eq!((status.as_u16(), has_entry), (expected, is_audited), "{request}: {answer}");
        }
    }
}

#[tokio::test]
async fn a_removed_token_writes_to_no_store_through_a_cut_off_node() {
    let (bearer, json) = (("authorization", "Bearer removed"), ("content-type", "application/json"));
    let of_message = [bearer, ("topic", "t"), ("qos", "1")];
    let of_subscription = [bearer, ("client_id", "c"), ("topic_filter", "t"), ("sub_qos", "1")];
    let of_expiry = [bearer, ("expiry_seconds", "0")];
    for (request, headers, body) in [
        ("POST /api/v1/publish?tenant=acme", &[bearer, json][..], r#"{"topic": "t", "payload": "x"}"#),
        ("DELETE /api/v1/retained?filter=t&tenant=acme", &[bearer], ""),
        ("POST /api/v1/clients/end-sessions", &[bearer, json], r#"{"clientIds": ["c"]}"#),
        ("DELETE /api/v1/streams/s", &[bearer], ""),
        ("DELETE /api/v1/bridges/orphan", &[bearer], ""),
        ("PUT /api/v1/restore/1", &[bearer], ""),
        ("POST /api/v1/restore/1/end", &[bearer], ""),
        ("POST /recovery/acknowledge", &[bearer], ""),
        ("POST /pub", &of_message, "x"),
        ("POST /retain", &of_message, "x"),
        ("PUT /sub", &of_subscription, ""),
        ("DELETE /session", &of_expiry, ""),
    ] {
        let (status, answer) = send_body(request, headers, false, Body::from(body)).await;
        assert_eq!((status.as_u16(), answer), (401, json!({ "error": REMOVED })), "{request}");
    }
    let (status, _) = send("POST /api/v1/clients/a%2Fb%20c/disconnect", &[bearer], false).await;
    assert_eq!(status, 200, "this needs no quorum");
}

#[tokio::test]
async fn each_route_that_changes_something_confirms_the_token_unless_it_must_work_without_quorum() {
    let document = send("GET /api/v1/openapi.json", &[], true).await.1;
    let mut requests = Vec::from(
        [
            "DELETE /kill",
            "DELETE /retain",
            "DELETE /session",
            "DELETE /unsub",
            "GET /session",
            "POST /pub",
            "POST /retain",
            "PUT /sub",
        ]
        .map(str::to_owned),
    );
    let mut pending = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            let may_stay_pending =
                operation["parameters"].as_array().unwrap().iter().any(|it| it["name"] == "requireCommit");
            let list = if may_stay_pending { &mut pending } else { &mut requests };
            list.push(format!("{} {}", method.to_uppercase(), path.replace(['{', '}'], "")));
        }
    }
    let bearer = [("authorization", "Bearer removed")];
    for request in pending {
        // This parameter stops the request before its change, which checks the token too.
        assert_eq!(send(&format!("{request}?requireCommit=x"), &bearer, false).await.0, 400, "{request}");
    }
    let mut exempt = Vec::new();
    for request in requests {
        let is_confirmed = send(&request, &bearer, false).await.1["error"] == REMOVED;
        if request.starts_with("GET ") {
            assert!(!is_confirmed, "{request}");
        } else if !is_confirmed {
            exempt.push(request);
        }
    }
    exempt.sort_unstable();
    let wanted = [
        "DELETE /api/v1/active-region",
        "DELETE /api/v1/active-region/max-lag",
        "DELETE /api/v1/nodes/node/drain",
        "DELETE /api/v1/rebalance",
        "DELETE /kill",
        "POST /api/v1/active-region/max-lag",
        "POST /api/v1/backup/last",
        "POST /api/v1/clients/clientId/disconnect",
        "POST /api/v1/clients/disconnect",
        "POST /api/v1/nodes/node/drain",
        "POST /api/v1/publish",
        "POST /api/v1/rebalance",
        "POST /api/v1/regions/name/promotion",
        "POST /api/v1/regions/name/switch",
        "POST /cluster/evict",
        "POST /pub",
        "POST /recovery/archive/create",
        "POST /recovery/archive/delete",
        "POST /recovery/run",
        "POST /retain",
        "PUT /api/v1/log-level",
        "PUT /store/balancer/disable",
        "PUT /store/balancer/enable",
        "PUT /store/balancer/rules",
    ];
    assert_eq!(exempt, wanted);
}

/// Node that learns from the confirmation of a token that its tenant is disabled.
#[derive(Default)]
struct Behind {
    has_caught_up: AtomicBool,
}

#[async_trait]
impl Cluster for Behind {
    fn nodes(&self) -> Vec<NodeName> {
        Echo.nodes()
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        Echo.ask(node, question).await
    }

    async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
        self.has_caught_up.store(true, Ordering::Relaxed);
        Ok(())
    }
}

impl Tokens for Behind {
    fn find(&self, _: &[u8]) -> Option<Holder> {
        Some(Holder { tenant: Some("acme".into()), ..Holder::of_cluster("portal", Role::Operate) })
    }

    fn is_disabled(&self, _: &str) -> bool {
        self.has_caught_up.load(Ordering::Relaxed)
    }
}

#[tokio::test]
async fn a_token_changes_nothing_if_its_confirmation_shows_that_its_tenant_is_disabled() {
    for path in ["/api/v1/retained?filter=t", "/retain"] {
        let (node, gate) = (Arc::new(Behind::default()), Arc::new(Gate::default()));
        gate.accept(Arc::<Behind>::clone(&node));
        let from = SocketAddr::from(([10, 0, 0, 9], 5000));
        let request = Request::delete(path).header("authorization", "Bearer portal").extension(ConnectInfo(from));
        let api = router(Arc::new(Management::new(node, gate)));
        let response = api.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), StatusCode::FORBIDDEN, "{path}");
    }
}

/// Node on which each change stays pending. It counts the requests that would delete data.
#[derive(Default)]
struct CutOff {
    deletions: AtomicUsize,
}

#[async_trait]
impl Cluster for CutOff {
    fn nodes(&self) -> Vec<NodeName> {
        Echo.nodes()
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        match question {
            Question::DisableTenant { .. } => Ok(Value::Null),
            Question::Bridges | Question::RemoveBridge { .. } => Echo.ask(node, question).await,
            _ => {
                self.deletions.fetch_add(1, Ordering::Relaxed);
                Err(AskError::Failed("there is no quorum".into()))
            }
        }
    }

    async fn change(&self, _: &Caller, question: Question) -> Result<Changed<Value>, AskError> {
        let here = self.nodes().remove(0);
        Ok(Changed::new(self.ask(&here, question).await?, Some("the change is not committed".into())))
    }

    async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
        Err(AskError::Failed("there is no quorum".into()))
    }
}

/// Sends a DELETE request to [`CutOff`], which must not be asked to delete any data.
async fn delete_while_cut_off(path: &str) -> (StatusCode, String) {
    let (node, gate) = (Arc::new(CutOff::default()), Arc::new(Gate::default()));
    gate.accept(Arc::new(Viewers));
    let from = SocketAddr::from(([10, 0, 0, 9], 5000));
    let request = Request::delete(path).header("authorization", "Bearer removed").extension(ConnectInfo(from));
    let api = router(Arc::new(Management::new(Arc::<CutOff>::clone(&node), gate)));
    let response = api.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(node.deletions.load(Ordering::Relaxed), 0, "{path}");
    let status = response.status();
    (status, String::from_utf8(to_bytes(response.into_body(), 1 << 20).await.unwrap().to_vec()).unwrap())
}

#[tokio::test]
async fn the_pending_deletion_of_a_tenant_deletes_no_data() {
    let (status, text) = delete_while_cut_off("/api/v1/tenants/acme").await;
    assert!(status == 503 && text.contains("no data was deleted"), "{status} {text}");
}

#[tokio::test]
async fn the_pending_removal_of_a_bridge_keeps_its_queue() {
    let (status, text) = delete_while_cut_off("/api/v1/bridges/a").await;
    assert!(status == 200 && text.contains("The queue of the bridge is kept"), "{status} {text}");
}
