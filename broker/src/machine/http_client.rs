//! HTTP client for the command line, for the webhook of events, and for providers of authentication.

use crate::machine::trust::{authorities_file, trust};
use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::http::request::Builder;
use hyper::http::response::Parts;
use hyper::{Method, Request, StatusCode, client::conn::http1};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, crypto};

/// Maximum length of an HTTP response in bytes.
const ANSWER_MAX: usize = 64 << 20;
/// Maximum number of idle connections to one server that are kept open.
const KEPT_MAX: usize = 64;

type Sender = http1::SendRequest<Full<Bytes>>;

/// URL of the form `http://host:port/path` or `https://host:port/path`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Url {
    is_tls: bool,
    /// Host and port, such as `10.0.0.1:8091`.
    pub(crate) authority: String,
    /// Path, which begins with `/`.
    pub(crate) path: String,
}

impl Url {
    /// Parses a URL. The default scheme is `http`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (is_tls, rest) = match text.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some((scheme, _)) => return Err(format!("the scheme of the URL must be http or https, not {scheme}")),
            None => (false, text),
        };
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let slash = if path.starts_with('/') { "" } else { "/" };
        if authority.is_empty() || authority.contains(['@', ' ']) {
            return Err(format!("{text:?} is not a URL, because the host is missing or invalid"));
        }
        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let port = if is_tls { 443 } else { 80 };
        let authority = if has_port { authority.to_owned() } else { format!("{authority}:{port}") };
        Ok(Self { is_tls, authority, path: format!("{slash}{path}") })
    }

    fn host(&self) -> &str {
        let host = self.authority.rsplit_once(':').map_or(self.authority.as_str(), |(host, _)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

async fn connect(url: &Url) -> Result<Box<dyn Stream>, String> {
    let stream = TcpStream::connect(&url.authority).await.map_err(|error| error.to_string())?;
    if !url.is_tls {
        return Ok(Box::new(stream));
    }
    let file = authorities_file();
    let certificates = base_files::certificates(&file).map_err(|error| format!("{}: {error}", file.display()))?;
    let certificates = certificates.into_iter().map(CertificateDer::from).collect();
    let provider = Arc::new(crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let config = trust(config.map_err(|error| error.to_string())?, certificates).map_err(|error| error.to_string())?;
    let config = config.with_no_client_auth();
    let name = ServerName::try_from(url.host().to_owned()).map_err(|error| error.to_string())?;
    let connected = TlsConnector::from(Arc::new(config)).connect(name, stream).await;
    let failed = |error| {
        format!(
            "the TLS handshake failed: {error}; the environment variable SSL_CERT_FILE can name a file with the certificate authority of the server"
        )
    };
    Ok(Box::new(connected.map_err(failed)?))
}

/// Begins a request with the headers that all requests have.
fn request(url: &Url, method: Method, path: &str, token: Option<&str>) -> Builder {
    let request = Request::builder().method(method).uri(path).header("host", &url.authority);
    match token {
        Some(token) => request.header("authorization", format!("Bearer {token}")),
        None => request,
    }
}

/// Sends one HTTP request, and returns the status and the content of the response. `path` replaces the path of the URL.
///
/// # Errors
/// Fails with the reason if the server can't be reached or sends no complete answer.
pub(crate) async fn exchange(
    url: &Url,
    method: Method,
    path: &str,
    token: Option<&str>,
    content: Bytes,
) -> Result<(StatusCode, Vec<u8>), String> {
    let mut request = request(url, method, path, token);
    if !content.is_empty() {
        request = request.header("content-type", "application/json");
    }
    let request = request.body(Full::new(content)).map_err(|error| error.to_string())?;
    let (head, content) = send(&mut open(url).await?, request).await?;
    Ok((head.status, content))
}

/// Sends a GET request, and passes the content of a successful response to `take` as it comes. Returns the status, and
/// the content of any other response.
///
/// # Errors
/// Fails with the reason if the server can't be reached, is silent for longer than `patience`, or ends its response too
/// early, and with the reason of `take` if it returns one.
pub(crate) async fn download(
    url: &Url,
    path: &str,
    token: Option<&str>,
    patience: Duration,
    take: &mut dyn FnMut(&[u8]) -> Result<(), String>,
) -> Result<(StatusCode, Vec<u8>), String> {
    let request = request(url, Method::GET, path, token).body(Full::default()).map_err(|error| error.to_string())?;
    let late = |_| format!("no answer for {} s", patience.as_secs());
    let mut sender = timeout(patience, open(url)).await.map_err(late)??;
    let response = async {
        sender.ready().await?;
        sender.send_request(request).await
    };
    let response = timeout(patience, response).await.map_err(late)?;
    let (head, mut body) = response.map_err(|error| error.to_string())?.into_parts();
    let mut refusal = Vec::new();
    while let Some(frame) = timeout(patience, body.frame()).await.map_err(late)? {
        let Ok(data) = frame.map_err(|error| error.to_string())?.into_data() else { continue };
        if head.status.is_success() {
            take(&data)?;
        } else if refusal.len() < ANSWER_MAX {
            refusal.extend_from_slice(&data);
        }
    }
    Ok((head.status, refusal))
}

/// Opens a connection, which ends when the sender is dropped.
async fn open(url: &Url) -> Result<Sender, String> {
    let stream = connect(url).await?;
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    base_task::isolated("HTTP client").spawn(connection);
    Ok(sender)
}

/// Sends a request over a connection, and returns the whole response.
async fn send(sender: &mut Sender, request: Request<Full<Bytes>>) -> Result<(Parts, Vec<u8>), String> {
    let text = |error: hyper::Error| error.to_string();
    sender.ready().await.map_err(text)?;
    let (head, mut body) = sender.send_request(request).await.map_err(text)?.into_parts();
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Ok(data) = frame.map_err(text)?.into_data() {
            bytes.extend_from_slice(&data);
        }
        if bytes.len() > ANSWER_MAX {
            return Err(format!("the HTTP response is longer than {ANSWER_MAX} bytes"));
        }
    }
    Ok((head, bytes))
}

/// HTTP client that keeps its connections open for further requests.
pub(crate) struct KeptConnections(Mutex<BTreeMap<String, Vec<Sender>>>);

impl KeptConnections {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Sends a request, and returns the response. The server may close a kept connection at any time, so the request is
    /// repeated if such a connection fails.
    ///
    /// # Errors
    /// Fails with the reason if the server can't be reached or sends no complete answer.
    pub(crate) async fn exchange(&self, url: &Url, request: Request<Full<Bytes>>) -> Result<(Parts, Vec<u8>), String> {
        let server = format!("{} {}", url.is_tls, url.authority);
        while let Some(mut kept) = self.take(&server) {
            if let Ok(answer) = send(&mut kept, request.clone()).await {
                self.keep(server, kept);
                return Ok(answer);
            }
        }
        let mut new = open(url).await?;
        let answer = send(&mut new, request).await?;
        self.keep(server, new);
        Ok(answer)
    }

    fn take(&self, server: &str) -> Option<Sender> {
        self.0.lock().get_mut(server)?.pop()
    }

    fn keep(&self, server: String, sender: Sender) {
        let mut all = self.0.lock();
        let kept = all.entry(server).or_default();
        if kept.len() < KEPT_MAX {
            kept.push(sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_host_and_gets_a_port() {
        let parts = |text: &str| {
            Url::parse(text).map(|url| (url.is_tls, url.authority.clone(), url.path.clone(), url.host().to_owned()))
        };
        let wanted =
            |is_tls, authority: &str, path: &str, host: &str| Ok((is_tls, authority.into(), path.into(), host.into()));
        assert_eq!(parts("10.0.0.1:8091"), wanted(false, "10.0.0.1:8091", "/", "10.0.0.1"));
        assert_eq!(
            parts("https://hooks.example/a/b?c=d"),
            wanted(true, "hooks.example:443", "/a/b?c=d", "hooks.example")
        );
        assert_eq!(
            parts("http://hooks.example?key=a/b"),
            wanted(false, "hooks.example:80", "/?key=a/b", "hooks.example")
        );
        assert_eq!(parts("http://[::1]:80/"), wanted(false, "[::1]:80", "/", "::1"));
        for wrong in ["", "ftp://a", "http:///a", "http://user@host/"] {
            assert!(Url::parse(wrong).is_err(), "{wrong}");
        }
    }
}
