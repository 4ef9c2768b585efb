//! Tests of MQTT over TLS and over secure WebSocket, with a certificate made for the test.

use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, Program, Tool, free_port, lacks, loopback, script, tls_client};
use rcgen::{CertifiedKey, generate_simple_self_signed};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tempfile::TempDir;

struct Secure {
    _node: Node,
    certificate: CertificateDer<'static>,
    directory: TempDir,
    tls: SocketAddr,
    wss: SocketAddr,
}

fn node() -> io::Result<Secure> {
    let directory = TempDir::new()?;
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["localhost".to_owned()]).map_err(io::Error::other)?;
    let (chain, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
    fs::write(&chain, cert.pem())?;
    fs::write(&key, signing_key.serialize_pem())?;
    let (tls, wss) = (free_port()?, free_port()?);
    let ssl = format!("sslConfig: {{ certFile: {}, keyFile: {} }}", chain.display(), key.display());
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {tls}, {ssl} }}\n\
         wssListener: {{ enable: true, host: 127.0.0.1, port: {wss}, {ssl} }}"
    );
    let node = Node::start(NodeSetup { server, ..NodeSetup::default() })?;
    let certificate = cert.der().clone();
    Ok(Secure { _node: node, certificate, directory, tls: loopback(tls), wss: loopback(wss) })
}

fn handshake(
    to: SocketAddr,
    trusted: Option<CertificateDer<'static>>,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut roots = RootCertStore::empty();
    if let Some(trusted) = trusted {
        roots.add(trusted).map_err(io::Error::other)?;
    }
    let config = tls_client(roots)?.with_no_client_auth();
    let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
    let mut session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(Duration::from_secs(300)))?;
    session.complete_io(&mut stream)?;
    stream.set_read_timeout(Some(Duration::from_millis(100)))?;
    Ok(StreamOwned::new(session, stream))
}

#[test]
fn mqtt_over_tls_carries_messages_of_any_size() -> io::Result<()> {
    let secure = node()?;
    let stream = handshake(secure.tls, Some(secure.certificate.clone()))?;
    let mut client = Client::over(stream, &Connect::clean(Level::V5, "tls"))?;
    client.subscribe("tls/#", 2)?;
    let large = "x".repeat(300_000);
    for (qos, payload) in [(0, "small"), (1, &large), (2, "again")] {
        client.publish("tls/x", payload, qos, false)?;
        assert!(client.message()?.payload == *payload);
    }
    Ok(())
}

/// Connection that records the size of each TLS record with application data from the broker.
struct Recorded {
    stream: TcpStream,
    /// Bytes of an incomplete record.
    begun: Vec<u8>,
    sizes: Arc<Mutex<Vec<usize>>>,
}

impl Read for Recorded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.stream.read(buffer)?;
        self.begun.extend(&buffer[..length]);
        // A record has a header of 5 bytes: the type (23 for application data), the version and the length.
        while let [kind, _, _, high, low, rest @ ..] = &self.begun[..] {
            let size = usize::from(u16::from_be_bytes([*high, *low]));
            if rest.len() < size {
                break;
            }
            if *kind == 23 {
                self.sizes.lock().unwrap_or_else(PoisonError::into_inner).push(size);
            }
            self.begun.drain(..5 + size);
        }
        Ok(length)
    }
}

impl Write for Recorded {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.stream.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Devices such as an ESP8266 have room for TLS records of 1 to 4 KiB.
#[test]
fn a_burst_of_small_messages_comes_in_small_tls_records() -> io::Result<()> {
    let secure = node()?;
    let mut client = Client::over(
        handshake(secure.tls, Some(secure.certificate.clone()))?,
        &Connect::clean(Level::V5, "publisher"),
    )?;
    for number in 0..100 {
        client.publish(&format!("home/{number}/state"), &"x".repeat(100), 1, true)?;
    }
    let sizes = Arc::new(Mutex::new(Vec::new()));
    let StreamOwned { conn, sock } = handshake(secure.tls, Some(secure.certificate.clone()))?;
    let recorded = Recorded { stream: sock, begun: Vec::new(), sizes: Arc::clone(&sizes) };
    let mut device = Client::over(StreamOwned::new(conn, recorded), &Connect::clean(Level::V4, "device"))?;
    device.subscribe("home/+/state", 0)?;
    for _ in 0..100 {
        assert_eq!(device.message()?.payload.len(), 100);
    }
    let largest = sizes.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().max();
    assert!(largest.is_some_and(|size| size <= 2048), "the largest record has {largest:?} bytes");
    Ok(())
}

/// Asks with `openssl s_client` for records of 1 KiB (RFC 6066 §4).
#[test]
fn a_client_that_asks_for_small_tls_records_gets_them() -> io::Result<()> {
    if lacks(&[Program::OpenSsl]) {
        return Ok(());
    }
    let secure = node()?;
    let mut client = Client::over(
        handshake(secure.tls, Some(secure.certificate.clone()))?,
        &Connect::clean(Level::V5, "publisher"),
    )?;
    client.publish("large", &"x".repeat(50_000), 1, true)?;
    let mut command = Command::new("openssl");
    command.args(["s_client", "-connect", &secure.tls.to_string(), "-maxfraglen", "1024", "-msg", "-ign_eof"]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut openssl = command.spawn()?;
    let mut input = openssl.stdin.take().ok_or_else(|| io::Error::other("openssl has no input"))?;
    // CONNECT of the client "d" with 3.1.1, SUBSCRIBE to "large", and DISCONNECT after a PUBLISH has begun to arrive.
    input.write_all(b"\x10\x0d\0\x04MQTT\x04\x02\0\x3c\0\x01d\x82\x0a\0\x01\0\x05large\0")?;
    let output = openssl.stdout.take().ok_or_else(|| io::Error::other("openssl has no output"))?;
    // Each record from the broker is shown as a line with "<<<" and "RecordHeader", and a line with its 5 header bytes.
    let (mut sizes, mut is_header) = (Vec::new(), false);
    for line in BufReader::new(output).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).into_owned();
        if let (true, ["17", _, _, high, low, ..]) = (is_header, &line.split_whitespace().collect::<Vec<_>>()[..]) {
            sizes.push(usize::from_str_radix(&format!("{high}{low}"), 16).map_err(io::Error::other)?);
            if sizes.iter().sum::<usize>() > 50_000 {
                break;
            }
        }
        is_header = line.contains("<<<") && line.contains("RecordHeader");
    }
    drop(input);
    openssl.kill()?;
    openssl.wait()?;
    assert!(sizes.iter().sum::<usize>() > 50_000, "the message did not arrive: {sizes:?}");
    // A record has up to 24 bytes more than its payload.
    assert!(sizes.iter().all(|size| *size <= 1024 + 24), "{sizes:?}");
    Ok(())
}

#[test]
fn a_client_that_does_not_trust_it_does_not_get_through() -> io::Result<()> {
    assert!(handshake(node()?.tls, None).is_err());
    Ok(())
}

#[test]
fn plain_mqtt_on_the_tls_port_is_closed() -> io::Result<()> {
    let secure = node()?;
    assert!(Client::connect(secure.tls, &Connect::clean(Level::V4, "plain")).is_err());
    let stream = handshake(secure.tls, Some(secure.certificate.clone()))?;
    Client::over(stream, &Connect::clean(Level::V4, "after"))?;
    Ok(())
}

#[test]
fn mqtt_js_passes_its_script_over_tls_and_secure_websocket() -> io::Result<()> {
    if lacks(&[Program::NodeJs]) {
        return Ok(());
    }
    let secure = node()?;
    let authority = secure.directory.path().join("cert.pem").display().to_string();
    for url in
        [format!("mqtts://localhost:{}", secure.tls.port()), format!("wss://localhost:{}/mqtt", secure.wss.port())]
    {
        let output = Tool::run("node", &[&script("mqttjs_client.js"), &url, &authority])?;
        assert!(output.ends_with("passed\n"), "{url}: {output}");
    }
    Ok(())
}
