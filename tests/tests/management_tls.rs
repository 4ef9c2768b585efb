//! Tests of the HTTP port over TLS, with a certificate made for the test.

use hermod_tests::{Node, NodeSetup, hermod, http_get, tls_client, wait_until};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CertifiedKey, DnType, IsCa, KeyPair,
    generate_simple_self_signed,
};
use rustls::client::WantsClientCert;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);

struct Secure {
    node: Node,
    certificate: CertificateDer<'static>,
    /// Environment variables with the TLS settings, for the node and for `hermod` commands.
    environment: Vec<(String, String)>,
    _directory: TempDir,
}

fn start(more: &[(&str, &str)]) -> io::Result<Secure> {
    let directory = TempDir::new()?;
    let names = ["localhost".to_owned(), "127.0.0.1".to_owned()];
    let CertifiedKey { cert, signing_key } = generate_simple_self_signed(names).map_err(io::Error::other)?;
    let (chain, key) = (directory.path().join("cert.pem"), directory.path().join("key.pem"));
    fs::write(&chain, cert.pem())?;
    fs::write(&key, signing_key.serialize_pem())?;
    let (chain, key) = (chain.display().to_string(), key.display().to_string());
    let environment = [
        ("HERMOD_apiServerConfig__enableSSL", "true"),
        ("HERMOD_apiServerConfig__sslConfig__certFile", &chain),
        ("HERMOD_apiServerConfig__sslConfig__keyFile", &key),
        ("SSL_CERT_FILE", &chain),
    ]
    .iter()
    .chain(more)
    .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
    .collect::<Vec<_>>();
    let node = Node::start(NodeSetup { environment: environment.clone(), ..NodeSetup::default() })?;
    Ok(Secure { node, certificate: cert.der().clone(), environment, _directory: directory })
}

impl Secure {
    fn client(&self) -> io::Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
        let mut roots = RootCertStore::empty();
        roots.add(self.certificate.clone()).map_err(io::Error::other)?;
        tls_client(roots)
    }

    fn connect(&self, config: ClientConfig) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
        let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
        let session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
        let stream = TcpStream::connect(self.node.http())?;
        stream.set_read_timeout(Some(LIMIT))?;
        Ok(StreamOwned::new(session, stream))
    }

    /// Sends `GET path` over TLS, and returns the head and body of the answer.
    fn get(&self, path: &str) -> io::Result<String> {
        let mut stream = self.connect(self.client()?.with_no_client_auth())?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut answer = Vec::new();
        match stream.read_to_end(&mut answer) {
            // The server may close the connection without a close_notify alert. The client does not need it, because
            // the HTTP answer contains its length.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => return Err(error),
            _ => {}
        }
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }
}

#[test]
fn the_http_port_answers_over_tls_and_tells_plain_callers_so() -> io::Result<()> {
    let secure = start(&[])?;
    for (path, wanted) in [
        ("/api/v1/nodes", "\"uptimeSeconds\""),
        ("/metrics", "\nhermod_ready 1\n"),
        ("/", "<title>All well"),
        ("/ui/style.css", "--accent"),
    ] {
        let answer = secure.get(path)?;
        assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains(wanted), "{path}: {answer}");
    }
    let (status, answer) = http_get(secure.node.http(), "/ready", LIMIT)?;
    assert!(status == 400 && answer.contains("https://"), "{status} {answer}");

    let mut command = Command::new(hermod()?);
    command.arg("status").arg("--config").arg(secure.node.scratch().join("node.yml"));
    let output = command.envs(secure.environment.iter().cloned()).output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains("alive"), "{output:?}");
    Ok(())
}

#[test]
fn an_open_connection_ends_when_the_ca_of_its_client_is_removed() -> Result<(), Box<dyn std::error::Error>> {
    let authority = |name: &str| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate()?)
    };
    let (old, key, directory) = (authority("old")?, KeyPair::generate()?, TempDir::new()?);
    let certificate = CertificateParams::default().signed_by(&key, &old)?;
    let trusted = directory.path().join("ca.pem");
    fs::write(&trusted, old.pem())?;
    let secure = start(&[
        ("HERMOD_apiServerConfig__sslConfig__trustCertsFile", &trusted.display().to_string()),
        ("HERMOD_apiServerConfig__sslConfig__clientAuth", "REQUIRED"),
    ])?;
    let config = secure.client()?.with_client_auth_cert(vec![certificate.der().clone()], key.into())?;
    let is_served = |stream: &mut StreamOwned<_, _>| {
        write!(stream, "HEAD /health HTTP/1.1\r\nHost: localhost\r\n\r\n").is_ok()
            && BufReader::new(stream).lines().map_while(Result::ok).any(|line| line.is_empty())
    };
    let mut open = secure.connect(config.clone())?;
    assert!(is_served(&mut open));

    fs::write(&trusted, authority("new")?.pem())?;
    wait_until("new connections are refused", LIMIT, || {
        // The node would close an idle connection anyway.
        is_served(&mut open);
        Ok(!is_served(&mut secure.connect(config.clone())?))
    })?;
    assert!(!is_served(&mut open));
    Ok(())
}
