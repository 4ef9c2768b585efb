//! Requests of a command to the HTTP port of a node.

use super::CliError;
use base_http::{HttpError, Method, StatusCode, Url, ask_node, authority};
use bytes::Bytes;
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

/// Maximum length of an answer that is read at once, in bytes.
const ANSWER_MAX: usize = 64 << 20;
/// Time limit for a request that only reads, and for its answer.
const DEADLINE: Duration = Duration::from_secs(10);
/// Time limit for a change, and for the silence of a node that reads or writes a backup. A node waits up to 30 s for
/// the others to make a change.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request to `api` (`host:port`, with or without `http://`), and returns the answer, which must be JSON.
///
/// # Errors
/// Fails if the node can't be reached, refuses the request, or does not answer with JSON.
pub(crate) async fn ask(
    api: &str,
    method: Method,
    path: &str,
    token: Option<&str>,
    content: Option<&Value>,
) -> Result<Value, CliError> {
    let content = content.map_or_else(Bytes::new, |content| content.to_string().into());
    let limit = if method == Method::GET { DEADLINE } else { TIMEOUT };
    json(path, answer(api, method, path, token, content, limit).await?)
}

/// Sends bytes to a node, which may need a while to store them.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request.
pub(crate) async fn put_bytes(api: &str, path: &str, token: Option<&str>, content: Bytes) -> Result<Value, CliError> {
    json(path, answer(api, Method::PUT, path, token, content, TIMEOUT).await?)
}

/// Parses the response to a request for `path`.
fn json(path: &str, (api, body): (String, Vec<u8>)) -> Result<Value, CliError> {
    let invalid = |error| CliError::Api { api, why: format!("the answer to {path} is not valid JSON: {error}") };
    serde_json::from_slice(&body).map_err(invalid)
}

/// Gets a long content from a node, and passes it to `take` as it comes.
///
/// # Errors
/// Fails if the node can't be reached, refuses the request or ends its answer too early, or if `take` returns an error.
pub(crate) async fn download(
    api: &str,
    path: &str,
    token: Option<&str>,
    take: &mut dyn FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), CliError> {
    let url = parse(api)?;
    let mut response = within(TIMEOUT, &url, ask_node(&url, Method::GET, path, token, Bytes::new())).await?;
    let status = response.status();
    if !status.is_success() {
        let body = within(TIMEOUT, &url, base_http::content(response, ANSWER_MAX)).await?;
        return Err(refused(&url, path, token, status, &body));
    }
    while let Some(chunk) = within(TIMEOUT, &url, async { Ok(response.chunk().await?) }).await? {
        take(&chunk).map_err(|why| CliError::Api { api: authority(&url), why })?;
    }
    Ok(())
}

fn parse(api: &str) -> Result<Url, CliError> {
    base_http::parse_url(api).map_err(|why| CliError::Usage(format!("--api {api}: {why}")))
}

/// Waits up to `limit` for a step of a request to the node at `url`.
async fn within<T>(
    limit: Duration,
    url: &Url,
    step: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, CliError> {
    let why = match timeout(limit, step).await {
        Ok(Ok(done)) => return Ok(done),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {} s", limit.as_secs()),
    };
    Err(CliError::Api { api: authority(url), why })
}

/// Gets a plain text from a node.
///
/// # Errors
/// Fails if the node can't be reached, refuses the request, or does not answer with UTF-8.
pub(crate) async fn get_text(api: &str, path: &str, token: Option<&str>) -> Result<String, CliError> {
    let (api, body) = answer(api, Method::GET, path, token, Bytes::new(), DEADLINE).await?;
    let invalid = |error| CliError::Api { api, why: format!("the answer to {path} is not a text: {error}") };
    String::from_utf8(body).map_err(invalid)
}

/// Sends a request to a node. Returns the address of the node, and the content of a successful answer.
async fn answer(
    api: &str,
    method: Method,
    path: &str,
    token: Option<&str>,
    content: Bytes,
    limit: Duration,
) -> Result<(String, Vec<u8>), CliError> {
    let url = parse(api)?;
    let asked = async {
        let response = ask_node(&url, method, path, token, content).await?;
        Ok((response.status(), base_http::content(response, ANSWER_MAX).await?))
    };
    let (status, body) = within(limit, &url, asked).await?;
    if status.is_success() { Ok((authority(&url), body)) } else { Err(refused(&url, path, token, status, &body)) }
}

/// Returns the error for an answer with an HTTP error status.
fn refused(url: &Url, path: &str, token: Option<&str>, status: StatusCode, body: &[u8]) -> CliError {
    if status == StatusCode::UNAUTHORIZED {
        return CliError::Token { api: authority(url), had_token: token.is_some() };
    }
    let json = serde_json::from_slice::<Value>(body).ok();
    let why = json.and_then(|json| json["error"].as_str().map(str::to_owned).or_else(|| reasons(&json)));
    let why = why.unwrap_or_else(|| match status {
        StatusCode::NOT_FOUND => "this node runs an earlier release without this command".to_owned(),
        status => format!("HTTP status {status} for {path}"),
    });
    CliError::Answered { api: authority(url), status: status.as_u16(), why }
}

/// Returns the reasons in the answer of `/health` or `/ready`.
fn reasons(answer: &Value) -> Option<String> {
    let reason = |reason: &Value| Some(format!("{}: {}", reason.get("what")?.as_str()?, reason.get("why")?.as_str()?));
    let reasons: Vec<String> = answer.get("reasons")?.as_array()?.iter().filter_map(reason).collect();
    Some(reasons.join("; ")).filter(|reasons| !reasons.is_empty())
}
