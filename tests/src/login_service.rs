//! HTTP service that decides about logins and actions of clients, as the provider `http` asks it.

use serde_json::Value;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;

/// Function that gets the path and the JSON of a request, and returns the content of the answer. It may block.
type Decide = dyn Fn(&str, &Value) -> String + Send + Sync;

/// Starts a service in this process, and returns its address. Each connection has a thread.
///
/// # Errors
/// No port is free.
pub fn login_service(decide: impl Fn(&str, &Value) -> String + Send + Sync + 'static) -> io::Result<SocketAddr> {
    login_service_at(Ipv4Addr::LOCALHOST.into(), decide)
}

/// Like [`login_service`], but listens on another address of this process.
pub(crate) fn login_service_at(
    host: IpAddr,
    decide: impl Fn(&str, &Value) -> String + Send + Sync + 'static,
) -> io::Result<SocketAddr> {
    let (listener, decide): (_, Arc<Decide>) = (TcpListener::bind((host, 0))?, Arc::new(decide));
    let at = listener.local_addr()?;
    thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let decide = Arc::clone(&decide);
            // The client may close the connection at any time.
            thread::spawn(move || serve(&stream, &*decide));
        }
    });
    Ok(at)
}

/// Starts a service that accepts each client for the tenant with its user name. Returns the arguments with which a node
/// asks this service.
///
/// # Errors
/// No port is free.
pub fn tenant_logins() -> io::Result<Vec<String>> {
    let service = login_service(|_, question| {
        serde_json::json!({ "ok": { "tenantId": question["username"], "userId": "device" } }).to_string()
    })?;
    Ok(vec!["-D".to_owned(), format!("auth.providers=[{{http: {{url: 'http://{service}'}}}}]")])
}

fn serve(stream: &TcpStream, decide: &Decide) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer) = (BufReader::new(stream), stream);
    loop {
        let mut first = String::new();
        if reader.read_line(&mut first)? == 0 {
            return Ok(());
        }
        let (mut length, mut line) = (0, first.clone());
        while !line.trim().is_empty() {
            line.clear();
            reader.read_line(&mut line)?;
            let value = line.to_ascii_lowercase().strip_prefix("content-length:").map(|value| value.trim().parse());
            length = value.and_then(Result::ok).unwrap_or(length);
        }
        let mut content = vec![0; length];
        reader.read_exact(&mut content)?;
        let path = first.split(' ').nth(1).unwrap_or_default();
        let answer = decide(path, &serde_json::from_slice(&content)?);
        write!(writer, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{answer}", answer.len())?;
    }
}
