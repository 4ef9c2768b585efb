//! HTTP/1.1 server with limits for connections, header sizes and durations.

use axum::Router;
use axum::extract::ConnectInfo;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// Maximum number of simultaneous HTTP connections whose requests are neither probes nor scrapes. Each open page of the
/// dashboard holds one. Further requests are refused.
const MAX_CONNECTIONS: usize = 128;
/// Maximum number of simultaneous HTTP connections that have sent no request yet, or only probes and scrapes; further
/// ones wait in the kernel.
const MAX_PROBES: usize = 64;
/// Paths of the probes and scrapes, which are answered even if all other connections are in use.
const PROBES: [&str; 3] = ["/health", "/ready", "/metrics"];
/// Deadline for the headers of a request, which also limits the idle time between two requests. The TLS handshake has
/// the same deadline.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum duration of an HTTP connection, so that a client that doesn't read its response can't occupy a connection
/// forever. A [`LongResponse`] may take longer.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Age from which on each response announces that it is the last one of its connection. So the server closes no
/// connection on which a client is about to send its next request.
const LAST_RESPONSE_AFTER: Duration = Duration::from_secs(30);
/// Value of the header `Keep-Alive`: clients should not use a connection that has been idle for longer. It is a little
/// less than [`HEADER_TIMEOUT`].
const KEEP_ALIVE: HeaderValue = HeaderValue::from_static("timeout=8");
/// Time for HTTP responses in progress to finish when the server stops.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time for which a client may go on sending after the last response.
const LINGER: Duration = Duration::from_secs(5);
/// Interval between two warnings that no connection can be accepted.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// Maximum size of the request line and the headers together, in bytes. This is the smallest buffer that hyper accepts.
const MAX_HEAD: usize = 8192;
const MAX_HEADERS: usize = 64;

/// A byte stream to an HTTP client, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// Function that performs the TLS handshake on a socket and returns the encrypted stream.
pub type Encrypt =
    Arc<dyn Fn(TcpStream) -> Pin<Box<dyn Future<Output = io::Result<Box<dyn Stream>>> + Send>> + Send + Sync>;

/// Permission for a response that takes longer than a connection may last. Each request has it as an extension. A
/// handler calls [`Self::goes_on`] for each part that the client takes, and must have checked the role of the caller
/// before.
#[derive(Clone, Debug, Default)]
pub struct LongResponse(Arc<AtomicBool>);

impl LongResponse {
    /// Keeps the connection open for at least another minute.
    pub fn goes_on(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::goes_on`] was called since the last call.
    fn has_gone_on(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Numbers of HTTP connections that are still free.
#[derive(Clone)]
struct Places {
    probes: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

/// Place of an HTTP connection. It changes with the first request that is no probe.
struct Place {
    places: Places,
    permit: OwnedSemaphorePermit,
    is_for_probes: bool,
}

impl Place {
    /// Returns whether a request with this path may be answered.
    fn admits(&mut self, path: &str) -> bool {
        if !self.is_for_probes || PROBES.contains(&path) {
            return true;
        }
        let Ok(permit) = Arc::clone(&self.places.others).try_acquire_owned() else { return false };
        (self.permit, self.is_for_probes) = (permit, false);
        true
    }
}

/// Returns the response to a request for which there is no place.
fn busy() -> Response {
    let why = format!(
        "this node already serves {MAX_CONNECTIONS} HTTP connections, such as open pages of the dashboard: close some of \
         them, or use another node"
    );
    let body = axum::Json(serde_json::json!({ "error": why }));
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "10"), (header::CONNECTION, "close")], body)
        .into_response()
}

/// Serves HTTP requests until `shutdown` is cancelled, then lets responses in progress finish for up to 1 s.
///
/// Handlers get the address of the client as [`ConnectInfo<SocketAddr>`].
pub async fn serve(listeners: Vec<TcpListener>, encrypt: Option<Encrypt>, router: Router, shutdown: CancellationToken) {
    let [probes, others] = [MAX_PROBES, MAX_CONNECTIONS].map(|places| Arc::new(Semaphore::new(places)));
    let places = Places { probes, others };
    let mut loops = JoinSet::new();
    for listener in listeners {
        let accepting = accept_loop(listener, encrypt.clone(), router.clone(), places.clone(), shutdown.clone());
        base_task::critical("HTTP listener").long_lived().spawn_in(&mut loops, accepting);
    }
    while loops.join_next().await.is_some() {}
}

async fn accept_loop(
    listener: TcpListener,
    encrypt: Option<Encrypt>,
    router: Router,
    places: Places,
    shutdown: CancellationToken,
) {
    let mut connections = JoinSet::new();
    let mut warned = None;
    loop {
        let accepted = tokio::select! {
            () = shutdown.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            accepted = accept(&listener, &places, &mut warned) => accepted,
        };
        if let Some((stream, peer, place)) = accepted {
            let serving = connection(stream, encrypt.clone(), peer, router.clone(), place, shutdown.clone());
            base_task::isolated("HTTP connection").spawn_in(&mut connections, serving);
        }
    }
    drop(listener);
    let _ = timeout(DRAIN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
}

/// Accepts a connection. `warned` is the time of the last warning that this failed.
async fn accept(
    listener: &TcpListener,
    places: &Places,
    warned: &mut Option<Instant>,
) -> Option<(TcpStream, SocketAddr, Place)> {
    let permit = Arc::clone(&places.probes).acquire_owned().await.ok()?;
    let place = Place { places: places.clone(), permit, is_for_probes: true };
    match listener.accept().await {
        Ok((stream, peer)) => Some((stream, peer, place)),
        Err(error) => {
            // The process is out of file descriptors or memory. Open connections continue, and accepting is retried.
            if warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
                *warned = Some(Instant::now());
                tracing::warn!(%error, "cannot accept HTTP connections: {error}; is the limit of open files too low?");
            }
            sleep(Duration::from_millis(100)).await;
            None
        }
    }
}

/// Performs the TLS handshake with an HTTP client. If the client doesn't use TLS, sends it an error that names
/// `https://`, and returns `None`.
async fn secure(mut stream: TcpStream, encrypt: Encrypt) -> io::Result<Option<Box<dyn Stream>>> {
    let mut first = [0];
    // The first byte of a TLS handshake is 22, and the first one of an HTTP request is a letter.
    if stream.peek(&mut first).await? == 0 || !first[0].is_ascii_alphabetic() {
        return encrypt(stream).await.map(Some);
    }
    let body = "{\"error\":\"this port accepts only TLS: use https:// instead of http://\"}\n";
    let head = "HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close";
    stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes()).await?;
    linger(&mut stream).await;
    Ok(None)
}

/// Ends the output to a client, and discards its input until it closes the connection, for at most [`LINGER`].
///
/// A request may be refused before its body has arrived. Input on a closed socket makes the system reset the
/// connection, and the client would then see that error instead of the response (RFC 9112 §9.6).
async fn linger(stream: &mut impl Stream) {
    let discard = async {
        stream.shutdown().await?;
        tokio::io::copy(stream, &mut tokio::io::sink()).await
    };
    drop(timeout(LINGER, discard).await);
}

async fn connection(
    stream: TcpStream,
    encrypt: Option<Encrypt>,
    peer: SocketAddr,
    router: Router,
    place: Place,
    shutdown: CancellationToken,
) {
    let mut stream: Box<dyn Stream> = match encrypt {
        None => Box::new(stream),
        Some(encrypt) => match timeout(HEADER_TIMEOUT, secure(stream, encrypt)).await {
            Ok(Ok(Some(stream))) => stream,
            Ok(Ok(None)) => return tracing::debug!(%peer, "refused an HTTP client: it did not use TLS"),
            Ok(Err(error)) => return tracing::debug!(%peer, %error, "TLS handshake of an HTTP client failed"),
            Err(_) => return,
        },
    };
    // The connection keeps its place while it lingers.
    let place = Mutex::new(place);
    let Some(ended) = exchange(&mut stream, peer, router, &place, &shutdown).await else { return };
    if let Err(error) = &ended {
        tracing::debug!(%peer, %error, "connection of an HTTP client failed");
    }
    if !ended.is_err_and(|error| error.is_timeout()) {
        shutdown.run_until_cancelled(linger(&mut stream)).await;
    }
}

/// Responds to the requests of a connection until it ends. Returns `None` if a response has taken too long.
async fn exchange(
    stream: &mut Box<dyn Stream>,
    peer: SocketAddr,
    router: Router,
    place: &Mutex<Place>,
    shutdown: &CancellationToken,
) -> Option<hyper::Result<()>> {
    let router = TowerToHyperService::new(router);
    let (begin, long) = (Instant::now(), LongResponse::default());
    let permission = long.clone();
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(ConnectInfo(peer));
        request.extensions_mut().insert(permission.clone());
        let answer = place.lock().admits(request.uri().path()).then(|| router.call(request));
        async move {
            let Some(answer) = answer else { return Ok(busy()) };
            let mut response = answer.await?;
            if begin.elapsed() >= LAST_RESPONSE_AFTER {
                response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
            } else {
                response.headers_mut().insert("keep-alive", KEEP_ALIVE);
            }
            Ok::<_, Infallible>(response)
        }
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_TIMEOUT)
        .max_buf_size(MAX_HEAD)
        .max_headers(MAX_HEADERS)
        .serve_connection(TokioIo::new(stream), service);
    let mut connection = pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
        () = sleep(CONNECTION_TIMEOUT) => {
            // A response that began late has the same time again.
            connection.as_mut().graceful_shutdown();
            loop {
                match timeout(CONNECTION_TIMEOUT, connection.as_mut()).await {
                    Ok(ended) => break ended,
                    Err(_) if long.has_gone_on() => {}
                    Err(_) => return None,
                }
            }
        }
    };
    Some(ended)
}
