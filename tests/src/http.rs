//! HTTP requests to a node.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Sends `GET path` and returns the status and body of the answer.
///
/// # Errors
/// No answer arrives within `limit`, or it is not HTTP.
pub fn http_get(to: SocketAddr, path: &str, limit: Duration) -> io::Result<(u16, String)> {
    http(to, &format!("GET {path}"), &[], "", limit)
}

/// Sends a request such as `DELETE /path` and returns the status and body of the answer. The request body is JSON,
/// unless a header gives another type.
///
/// # Errors
/// No answer arrives within `limit`, or it is not HTTP.
pub fn http(
    to: SocketAddr,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
    limit: Duration,
) -> io::Result<(u16, String)> {
    http_bytes(to, request, headers, body.as_bytes(), limit)
}

/// Like [`http`], with a binary request body.
///
/// # Errors
/// As [`http`].
pub fn http_bytes(
    to: SocketAddr,
    request: &str,
    headers: &[(&str, &str)],
    body: &[u8],
    limit: Duration,
) -> io::Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&to, limit)?;
    stream.set_read_timeout(Some(limit))?;
    let mut head = format!("{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("content-type")) {
        head.push_str("Content-Type: application/json\r\n");
    }
    headers.iter().for_each(|(name, value)| head.push_str(&format!("{name}: {value}\r\n")));
    // A node that refuses the request by its head closes the connection. A body that came later would reset it.
    stream.write_all(&[format!("{head}Content-Length: {}\r\n\r\n", body.len()).as_bytes(), body].concat())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.split(' ').nth(1).and_then(|status| status.parse().ok());
    let body = answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned());
    status.zip(body).ok_or_else(|| io::Error::other(format!("the answer is not HTTP: {answer}")))
}

/// Returns the value of a metric in the text of `/metrics`, such as `hermod_sessions{state="connected"}`, or 0 if the
/// text does not contain it.
#[must_use]
pub fn sample(metrics: &str, name: &str) -> f64 {
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.and_then(|value| value.parse().ok()).unwrap_or(0.0)
}

/// Checks that `name` has the label names of its metric. With a misspelt label, [`sample`] would return 0 for ever.
///
/// # Errors
/// The metric has values, but none with these label names.
pub(crate) fn check_labels(metrics: &str, name: &str) -> io::Result<()> {
    let Some((metric, labels)) = name.split_once('{') else { return Ok(()) };
    let names = |labels: &str| -> Vec<String> {
        labels.split(',').filter_map(|label| Some(label.split_once('=')?.0.to_owned())).collect()
    };
    let wanted = names(labels);
    let mut series = metrics.lines().filter_map(|line| line.strip_prefix(metric)?.strip_prefix('{')).peekable();
    if series.peek().is_none() || series.any(|labels| names(labels) == wanted) {
        return Ok(());
    }
    Err(io::Error::other(format!("the metric {metric} has other labels than {name}")))
}
