//! Tests of the HTTP server and its routes over real sockets.

#![allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks")]
#![allow(clippy::unwrap_used, reason = "a failure in a helper must fail the test")]

use axum::body::{Body, Bytes};
use axum::extract::Extension;
use axum::routing::get;
use futures_util::stream;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{
    ApiState, BuildInfo, Gate, LogConfig, LogFormat, LogHandle, LongResponse, Metrics, Token, init_logs, router, serve,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

struct Server {
    addr: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    async fn start(logs: Option<LogHandle>, token: Option<&str>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (addr, stop) = (listener.local_addr().unwrap(), CancellationToken::new());
        let gate = Arc::new(Gate::new(token.and_then(Token::new)));
        gate.trust(|address| address.ip().is_loopback());
        let state =
            Arc::new(ApiState { metrics: Metrics::new(BuildInfo { version: "1.2.3", commit: "abc" }), logs, gate });
        let router = router(state)
            .route("/ready", get(async || "ready"))
            .route("/stream", get(|| async { Body::from_stream(stream::pending::<Result<Bytes, Infallible>>()) }))
            .route("/long", get(async |Extension(long): Extension<LongResponse>| half_minutes(Some(long))))
            .route("/too-long", get(async || half_minutes(None)));
        let task = tokio::spawn(serve(vec![listener], None, router, stop.clone()));
        Self { addr, stop, task }
    }

    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.addr).await.unwrap()
    }

    /// Sends a request and returns the whole response. `request` must not contain the empty line at the end of the
    /// headers; a missing Host header is added.
    async fn ask(&self, request: &str, body: &str) -> String {
        let host = if request.contains("\r\nHost:") { "" } else { "\r\nHost: localhost" };
        let request = format!("{request}{host}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let mut stream = self.connect().await;
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    async fn get(&self, path: &str) -> String {
        self.ask(&format!("GET {path} HTTP/1.1"), "").await
    }
}

/// Returns a response that ends after five minutes. It has a permission for that, or none.
fn half_minutes(long: Option<LongResponse>) -> Body {
    let parts = stream::unfold(0, move |part| {
        let long = long.clone();
        async move {
            tokio::time::sleep(Duration::from_secs(30)).await;
            long.iter().for_each(LongResponse::goes_on);
            (part < 10).then(|| (Ok::<_, Infallible>(Bytes::from(format!("part {part}\n"))), part + 1))
        }
    });
    Body::from_stream(parts)
}

fn status(response: &str) -> &str {
    response.get(9..12).unwrap_or(response)
}

#[tokio::test]
async fn metrics_are_text_of_prometheus() {
    let server = Server::start(None, None).await;
    let response = server.get("/metrics").await;
    assert_eq!(status(&response), "200");
    assert!(response.contains("content-type: text/plain; version=0.0.4"), "{response}");
    assert!(response.contains("\nhermod_build_info{version=\"1.2.3\",commit=\"abc\"} 1\n"), "{response}");
}

#[tokio::test]
async fn what_is_not_there_is_refused() {
    let server = Server::start(None, None).await;
    for (request, expected) in [
        ("GET / HTTP/1.1", "404"),
        ("GET /metrics/../ready HTTP/1.1", "404"),
        ("POST /ready HTTP/1.1", "405"),
        ("DELETE /log/level HTTP/1.1", "405"),
        ("GET /log/level HTTP/1.1", "404"),
        ("nonsense", "400"),
    ] {
        assert_eq!(status(&server.ask(request, "").await), expected, "{request}");
    }
}

#[tokio::test]
async fn the_log_level_is_read_and_changed_by_those_who_may() {
    let logs = init_logs(&LogConfig { filter: "warn".into(), format: LogFormat::Text }).unwrap();
    let put = |extra: &str| format!("PUT /log/level HTTP/1.1{extra}");

    let local = Server::start(Some(logs.clone()), None).await;
    assert!(local.get("/log/level").await.ends_with("{\"filter\":\"warn\"}\n"));
    for (extra, body, expected) in [
        ("", "error,telemetry=info", "200"),
        ("\r\nHost: 127.0.0.1:8091", "error", "200"),
        ("\r\nHost: [::1]:8091", "error", "200"),
        ("\r\nHost: [::1]", "error", "200"),
        ("\r\nHost: localhost:8091", "error", "200"),
        ("\r\nHost: localhost\r\nOrigin: http://localhost", "error", "200"),
        ("\r\nHost: localhost\r\nOrigin: https://evil.example", "trace", "403"),
        ("\r\nHost: localhost\r\nOrigin: null", "trace", "403"),
        ("\r\nHost: localhost\r\nX-Forwarded-For: 192.0.2.7", "trace", "403"),
        ("\r\nHost: localhost\r\nForwarded: for=192.0.2.7", "trace", "403"),
        ("\r\nHost: evil.example", "trace", "403"),
        ("\r\nHost: localhost.evil.example", "trace", "403"),
        ("", "loud", "400"),
        ("", &"x".repeat(10_000), "413"),
    ] {
        let response = local.ask(&put(extra), body).await;
        assert_eq!(status(&response), expected, "{extra}: {response}");
    }
    assert_eq!(logs.filter(), "error");

    let guarded = Server::start(Some(logs.clone()), Some("s3cret")).await;
    for (extra, expected) in [
        ("", "401"),
        ("\r\nAuthorization: Bearer ", "401"),
        ("\r\nAuthorization: Bearer wrong", "401"),
        ("\r\nAuthorization: Basic s3cret", "401"),
        ("\r\nAuthorization: Bearer s3cret", "200"),
        ("\r\nHost: broker.example\r\nAuthorization: Bearer s3cret", "200"),
    ] {
        assert_eq!(status(&guarded.ask(&put(extra), "info").await), expected, "{extra}");
    }
    assert_eq!(logs.filter(), "info");
}

/// Many clients read the response only after they have sent the whole request.
#[tokio::test]
async fn a_refusal_reaches_a_client_that_is_still_sending_its_body() {
    let (server, body) = (Server::start(None, None).await, vec![b'x'; 8 << 20]);
    for (extra, expected) in [(String::new(), "405"), (format!("X: {}\r\n", "y".repeat(9000)), "431")] {
        let mut stream = server.connect().await;
        let head = format!("POST /ready HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n{extra}\r\n", body.len());
        stream.write_all(head.as_bytes()).await.unwrap();
        stream.peek(&mut [0]).await.unwrap();
        stream.write_all(&body).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert_eq!(status(&response), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_cannot_send_for_ever() {
    let server = Server::start(None, None).await;
    let mut stream = server.connect().await;
    // The kernel would delay small writes by the real clock.
    stream.set_nodelay(true).unwrap();
    stream.write_all(b"POST /ready HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n").await.unwrap();
    let sending = async {
        while stream.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(30), sending).await.unwrap();
}

#[tokio::test]
async fn giant_heads_are_refused() {
    let server = Server::start(None, None).await;
    let long = format!("GET /ready HTTP/1.1\r\nX: {}", "y".repeat(9000));
    assert_eq!(status(&server.ask(&long, "").await), "431");
    let many: String = (0..100).map(|i| format!("\r\nX-{i}: y")).collect();
    assert_eq!(status(&server.ask(&format!("GET /ready HTTP/1.1{many}"), "").await), "431");
}

#[tokio::test(start_paused = true)]
async fn silent_connections_take_places_but_not_for_ever_and_more_wait() {
    let server = Server::start(None, None).await;
    let mut silent = Vec::new();
    for _ in 0..70 {
        silent.push(server.connect().await);
    }
    // All 64 connections are in use. The request is served after the silent connections have timed out.
    let response = timeout(Duration::from_secs(30), server.get("/ready")).await.unwrap();
    assert_eq!(status(&response), "200");
}

#[tokio::test(start_paused = true)]
async fn only_a_response_with_permission_takes_longer_than_two_minutes() {
    let server = Server::start(None, None).await;
    assert!(server.get("/long").await.contains("part 9"));
    let cut = server.get("/too-long").await;
    assert!(cut.contains("part 2") && !cut.contains("part 5"), "{cut}");
}

/// Each open page of the dashboard holds a connection with an endless response.
#[tokio::test]
async fn probes_and_scrapes_are_answered_while_many_pages_are_open() {
    let server = Server::start(None, None).await;
    let mut pages = Vec::new();
    for _ in 0..128 {
        let mut page = server.connect().await;
        page.write_all(b"GET /stream HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        assert!(page.read(&mut [0; 1000]).await.unwrap() > 0);
        pages.push(page);
    }
    for path in ["/ready", "/metrics"] {
        assert_eq!(status(&server.get(path).await), "200", "{path}");
    }
    let refused = server.get("/stream").await;
    assert!(status(&refused) == "503" && refused.contains("close some of them"), "{refused}");
    pages.pop();
    while status(&server.get("/log/level").await) == "503" {}
}

/// A client must not send a request on a connection that the server closes at the same moment.
#[tokio::test]
async fn the_last_response_of_a_connection_says_so() {
    let server = Server::start(None, None).await;
    let mut stream = server.connect().await;
    for second in (0..60).step_by(5) {
        stream.write_all(b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        let mut response = [0; 1000];
        let length = stream.read(&mut response).await.unwrap();
        let response = String::from_utf8_lossy(&response[..length]);
        assert_eq!(status(&response), "200", "after {second} s");
        if response.contains("connection: close") {
            return;
        }
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(5)).await;
        tokio::time::resume();
    }
    panic!("no response was announced as the last one");
}

#[tokio::test]
async fn a_stop_ends_idle_connections_at_once_and_frees_the_port() {
    let server = Server::start(None, None).await;
    let mut idle = server.connect().await;
    idle.write_all(b"GET /ready HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
    assert!(idle.read(&mut [0; 1000]).await.unwrap() > 0);
    server.stop.cancel();
    server.task.await.unwrap();
    assert_eq!(idle.read(&mut [0; 10]).await.unwrap(), 0);
    assert!(TcpStream::connect(server.addr).await.is_err());
}
