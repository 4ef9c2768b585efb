//! HTTP client with the settings that Hermod uses for nodes and for the services of others.
//!
//! [`ask_node`] sends a request to a node, a [`Client`] one to a service, and [`content`] reads an answer of limited
//! size. Errors never contain a URL, because it may have a password or a key.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod node;

use base_tls::TrustedServers;
use bytes::Bytes;
use reqwest::redirect::{Action, Attempt, Policy};
use reqwest::{NoProxy, Proxy};
use rustls::ClientConfig;
use std::sync::LazyLock;
use std::time::Duration;

pub use node::ask_node;
pub use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};

/// Time after which an idle connection is closed. Load balancers drop idle connections without a word.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// Maximum number of idle connections to one server.
const KEPT_MAX: usize = 64;
const REDIRECTS_MAX: usize = 5;
const USER_AGENT: &str = concat!("hermod/", env!("CARGO_PKG_VERSION"));

/// Reason why a request has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct HttpError(String);

impl From<reqwest::Error> for HttpError {
    fn from(error: reqwest::Error) -> Self {
        Self::of(&error.without_url())
    }
}

impl HttpError {
    /// Keeps only the innermost cause of an error. The others say no more than that a request has failed.
    fn of(error: &dyn std::error::Error) -> Self {
        let causes = std::iter::successors(Some(error), |error| error.source());
        let cause = causes.last().map(ToString::to_string).unwrap_or_default();
        if cause.contains("certificate") {
            return Self(format!(
                "the TLS handshake failed: {cause}; the environment variable SSL_CERT_FILE can name a file with the \
                 certificate authority of the server"
            ));
        }
        Self(cause)
    }
}

/// Parses a URL. The default scheme is `http`.
///
/// # Errors
/// Fails if the text is no URL of HTTP.
pub fn parse_url(text: &str) -> Result<Url, HttpError> {
    let url = if text.contains("://") { Url::parse(text) } else { Url::parse(&format!("http://{text}")) };
    match url.map_err(|error| HttpError(format!("it is not a URL: {error}")))? {
        url if ["http", "https"].contains(&url.scheme()) => Ok(url),
        url => Err(HttpError(format!("the scheme of the URL must be http or https, not {}", url.scheme()))),
    }
}

/// Returns the host and the port of a URL, such as `10.0.0.1:8091`. Log messages show no other part of it.
#[must_use]
pub fn authority(url: &Url) -> String {
    format!("{}:{}", url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default())
}

/// Client for the services of others. It trusts the certificate authorities of the system.
#[derive(Clone, Debug)]
pub struct Client(reqwest::Client);

impl Client {
    /// Returns the client of this process for requests with `method`. It keeps connections
    /// open, uses the proxy in `HTTPS_PROXY`, and follows redirects that keep the method and the encryption.
    ///
    /// # Errors
    /// Fails if `HTTPS_PROXY` is no URL.
    pub fn for_services(method: &Method) -> Result<Self, HttpError> {
        static GET: LazyLock<Result<Client, HttpError>> = LazyLock::new(|| Client::following(|_| true));
        static OTHERS: LazyLock<Result<Client, HttpError>> =
            LazyLock::new(|| Client::following(|status| [307, 308].contains(&status.as_u16())));
        if method == Method::GET { GET.clone() } else { OTHERS.clone() }
    }

    fn following(follows: fn(StatusCode) -> bool) -> Result<Self, HttpError> {
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(tls(TrustedServers::of_system())?)
            .user_agent(USER_AGENT)
            .referer(false)
            .no_proxy()
            .pool_idle_timeout(IDLE_MAX)
            .pool_max_idle_per_host(KEPT_MAX);
        let variable = |name: &str| {
            [name.to_owned(), name.to_lowercase()]
                .iter()
                .find_map(|name| std::env::var(name).ok().filter(|it| !it.is_empty()))
        };
        if let Some(proxy) = variable("HTTPS_PROXY") {
            let direct = format!("localhost,127.0.0.0/8,::1,{}", variable("NO_PROXY").unwrap_or_default());
            let proxy = Proxy::https(proxy).map_err(|_| HttpError("HTTPS_PROXY is not a URL".to_owned()))?;
            builder = builder.proxy(proxy.no_proxy(NoProxy::from_string(&direct)));
        }
        let redirect =
            Policy::custom(move |attempt| if follows(attempt.status()) { follow(attempt) } else { attempt.stop() });
        Ok(Self(builder.redirect(redirect).build()?))
    }

    /// Begins a request.
    pub fn request(&self, method: Method, url: Url) -> RequestBuilder {
        self.0.request(method, url)
    }
}

fn tls(trusted: TrustedServers) -> Result<ClientConfig, HttpError> {
    Ok(trusted.config().map_err(|error| HttpError::of(&error))?.with_no_client_auth())
}

fn follow(attempt: Attempt<'_>) -> Action {
    if attempt.previous().len() > REDIRECTS_MAX {
        attempt.error("the server redirects too often")
    } else if attempt.url().scheme() != "https" && attempt.previous().iter().any(|url| url.scheme() == "https") {
        attempt.error("the server redirects from https to http")
    } else {
        attempt.follow()
    }
}

/// Adds headers to a request. Their values are sent as UTF-8: the crate `http` refuses a string that is not ASCII.
pub fn with_headers(
    request: RequestBuilder,
    headers: impl IntoIterator<Item = (&'static str, String)>,
) -> RequestBuilder {
    headers.into_iter().fold(request, |request, (name, value)| request.header(name, value.into_bytes()))
}

/// Adds JSON to a request as its content, and a token if there is one.
pub fn with_json(request: RequestBuilder, token: Option<&str>, json: Bytes) -> RequestBuilder {
    let request = with_headers(request, token.map(|token| ("authorization", format!("Bearer {token}"))));
    if json.is_empty() { request } else { request.header("content-type", "application/json").body(json) }
}

/// Sends a request that may arrive twice. A server can close an idle connection at the moment at which it is used
/// again, so the request is repeated once if a connection ends without an answer.
///
/// # Errors
/// Fails if the server can't be reached, or does not answer.
pub async fn send_repeatable(request: RequestBuilder) -> Result<Response, HttpError> {
    let again = request.try_clone();
    match (request.send().await, again) {
        (Err(error), Some(again)) if error.is_request() && !error.is_connect() => Ok(again.send().await?),
        (answer, _) => Ok(answer?),
    }
}

/// Reads the content of an answer.
///
/// # Errors
/// Fails if the content ends too early, or has more than `bytes_max` bytes.
pub async fn content(mut response: Response, bytes_max: usize) -> Result<Vec<u8>, HttpError> {
    let mut content = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        if content.len() + chunk.len() > bytes_max {
            return Err(HttpError(format!("the HTTP response is longer than {bytes_max} bytes")));
        }
        content.extend_from_slice(&chunk);
    }
    Ok(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Starts a server that redirects from `/STATUS` to `/here`, and answers there with the request.
    async fn server() -> Url {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = parse_url(&listener.local_addr().unwrap().to_string()).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                let request = String::from_utf8(request).unwrap();
                let head = match &request.split(' ').nth(1).unwrap()[1..] {
                    "here" | "clients/.." => "200 OK".to_owned(),
                    "circle" => "307 Moved\r\nlocation: /circle".to_owned(),
                    status => format!("{status} Moved\r\nlocation: /here"),
                };
                let answer = format!("HTTP/1.1 {head}\r\nconnection: close\r\n\r\n{request}");
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        url
    }

    async fn ask(method: Method, path: &str, bytes_max: usize) -> Result<(u16, String), HttpError> {
        let request = Client::for_services(&method)?.request(method, server().await.join(path).unwrap());
        let response = send_repeatable(request).await?;
        Ok((response.status().as_u16(), String::from_utf8(content(response, bytes_max).await?).unwrap()))
    }

    #[tokio::test]
    async fn a_request_names_hermod_and_follows_redirects_that_keep_its_method() {
        let (status, request) = ask(Method::GET, "301", 1000).await.unwrap();
        assert!(status == 200 && request.contains("user-agent: hermod/"), "{request}");
        assert!(ask(Method::POST, "307", 1000).await.unwrap().1.starts_with("POST /here "));
        assert_eq!(ask(Method::POST, "301", 1000).await.unwrap().0, 301);
        assert_eq!(ask(Method::GET, "circle", 1000).await.unwrap_err().to_string(), "the server redirects too often");
    }

    #[tokio::test]
    async fn the_path_of_a_request_to_a_node_is_sent_as_it_is() {
        let response = ask_node(&server().await, Method::GET, "/clients/..", Some("key"), Bytes::new()).await.unwrap();
        let request = String::from_utf8(content(response, 1000).await.unwrap()).unwrap();
        assert!(request.starts_with("GET /clients/.. ") && request.contains("Bearer key"), "{request}");
    }

    #[tokio::test]
    async fn header_values_are_sent_as_utf_8() {
        let url = server().await;
        let request = Client::for_services(&Method::GET).unwrap().request(Method::GET, url.join("here").unwrap());
        let to_service = send_repeatable(with_json(request, Some("jörg"), Bytes::new())).await;
        for response in [to_service, ask_node(&url, Method::GET, "/here", Some("jörg"), Bytes::new()).await] {
            let request = String::from_utf8(content(response.unwrap(), 1000).await.unwrap()).unwrap();
            assert!(request.contains("authorization: Bearer jörg\r\n"), "{request}");
        }
    }

    #[tokio::test]
    async fn a_long_answer_is_refused() {
        assert!(ask(Method::GET, "here", 10).await.unwrap_err().to_string().contains("longer than 10 bytes"));
    }

    #[test]
    fn a_url_needs_a_host_and_is_shown_without_its_secrets() {
        let shown = |text| parse_url(text).map(|url| authority(&url));
        assert_eq!(shown("10.0.0.1:8091").unwrap(), "10.0.0.1:8091");
        assert_eq!(shown("https://ann:secret@hooks.example/a?key=b").unwrap(), "hooks.example:443");
        assert_eq!(shown("http://[::1]/").unwrap(), "[::1]:80");
        for wrong in ["", "htps://a", "http://", "http://a b", "http://a:b"] {
            assert!(shown(wrong).is_err(), "{wrong}");
        }
    }
}
