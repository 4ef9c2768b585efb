//! Requests to the API of a node.

use crate::{HttpError, USER_AGENT, authority, tls};
use base_tls::TrustedServers;
use bytes::Bytes;
use hyper_rustls::HttpsConnectorBuilder;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use reqwest::{Body, Method, Response, Url};

/// Sends a request to the node at `url`, without a proxy. `path` is sent as it is: reqwest would remove a part such as
/// `..` from it, which may be the id of a client.
///
/// # Errors
/// Fails if the node can't be reached, or does not answer.
pub async fn ask_node(
    url: &Url,
    method: Method,
    path: &str,
    token: Option<&str>,
    json: Bytes,
) -> Result<Response, HttpError> {
    // Reading the authorities takes longer than most commands.
    let trusted = if url.scheme() == "https" { TrustedServers::of_system() } else { TrustedServers::new(Vec::new()) };
    let connector = HttpsConnectorBuilder::new().with_tls_config(tls(trusted)?).https_or_http().enable_http1().build();
    let target = format!("{}://{}{path}", url.scheme(), authority(url));
    let mut request = hyper::Request::builder().method(method).uri(target).header("user-agent", USER_AGENT);
    if let Some(token) = token {
        request = request.header("authorization", format!("Bearer {token}").into_bytes());
    }
    if !json.is_empty() {
        request = request.header("content-type", "application/json");
    }
    let request = request.body(Body::from(json)).map_err(|error| HttpError::of(&error))?;
    let response = Client::builder(TokioExecutor::new()).build(connector).request(request).await;
    Ok(response.map_err(|error| HttpError::of(&error))?.map(Body::wrap).into())
}
