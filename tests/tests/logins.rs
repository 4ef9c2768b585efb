//! Tests of logins other than the users file: files of Mosquitto, certificates, tokens and an HTTP service.

use base64ct::{Base64UrlUnpadded, Encoding};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, Node, NodeSetup, Tool, free_port, hermod, login_service, loopback, tls_client, wait_until};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519, PublicKeyData,
    SigningKey,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

/// Password hash that `mosquitto_passwd` has made of [`PASSWORD`].
const HASH: &str =
    "$7$101$6MUK6zY2Pmgt9bcp$rISTh9ncFrvLzE0GHZoIHmixusCtk5KVmM7kBWzigRsf3kPVKR7eG+sap9ZKGfaFO2DUNksm6CmHd5n6/6p5BA==";
const PASSWORD: &str = "willow-58";

const ACL: &str = "topic read board/now\n\
    user feeder\n\
    topic write yard/#\n\
    topic deny yard/key\n\
    user keeper\n\
    topic #\n\
    topic $hub/#\n\
    pattern write $hub/%u/up\n\
    pattern read $SYS/broker/uptime\n";

fn named<'a>(id: &'a str, user: &'a str) -> Connect<'a> {
    Connect { login: Some((user, PASSWORD)), ..Connect::clean(Level::V5, id) }
}

#[test]
fn files_of_mosquitto_decide_as_there() -> io::Result<()> {
    let directory = TempDir::new()?;
    let (passwd, acl) = (directory.path().join("passwd"), directory.path().join("acl"));
    fs::write(&passwd, format!("# people\nfeeder:{HASH}\nkeeper:{HASH}\n"))?;
    fs::write(&acl, ACL)?;
    let top = format!(
        "allowAnonymous: true\nauth: {{ usersFile: {}, aclFile: {}, reloadIntervalSec: 1 }}\n",
        passwd.display(),
        acl.display()
    );
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let wrong = Connect { login: Some(("feeder", "willow-59")), ..Connect::clean(Level::V5, "f") };
    assert_eq!(Client::refused(node.mqtt(), &wrong)?, 0x86);

    let mut keeper = Client::connect(node.mqtt(), &named("k", "keeper"))?;
    let mut feeder = Client::connect(node.mqtt(), &named("f", "feeder"))?;
    let mut nobody = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "n"))?;
    for filter in ["#", "$hub/#"] {
        assert_eq!(keeper.subscribe(filter, 1)?, 1);
    }
    for (topic, may) in [
        ("yard/roof", true),
        ("yard/key", false),
        ("board/now", false),
        ("$hub/feeder/up", true),
        ("$hub/keeper/up", false),
        ("$SYS/broker/uptime", false),
    ] {
        assert_eq!(feeder.publish(topic, topic, 1, false)? < 0x80, may, "{topic}");
        if may {
            assert_eq!(keeper.message()?.payload, topic);
        }
    }
    // Everybody may subscribe to everything, and gets what the rules allow.
    assert_eq!(nobody.subscribe("#", 1)?, 1);
    assert_eq!(feeder.subscribe("#", 1)?, 1);
    for topic in ["yard/key", "board/now"] {
        assert!(keeper.publish(topic, topic, 1, false)? < 0x80);
    }
    assert_eq!(nobody.message()?.payload, "board/now");
    assert_eq!(feeder.drain()?, []);

    // A changed file with a wrong line is refused as a whole.
    fs::write(&acl, format!("{ACL}user feeder\ntopic reed board/#\n"))?;
    wait_until("the log names the wrong line", LIMIT, || Ok(node.log().contains("line 11: \"reed\"")))?;
    assert!(feeder.publish("yard/roof", "x", 1, false)? < 0x80, "the old rules stay in force");
    Ok(())
}

/// With Mosquitto's rules, a client may subscribe to everything. Messages that it may not receive must not fill the
/// queue of its session.
#[test]
fn the_queue_of_a_session_has_only_messages_that_its_client_may_receive() -> io::Result<()> {
    let directory = TempDir::new()?;
    let (passwd, acl) = (directory.path().join("passwd"), directory.path().join("acl"));
    fs::write(&passwd, format!("board:{HASH}\nkeeper:{HASH}\n"))?;
    fs::write(&acl, "user board\ntopic read now\nuser keeper\ntopic #\n")?;
    let top = format!(
        "auth: {{ usersFile: {}, aclFile: {} }}\ntenantSettings: {{ SessionInboxSize: 2 }}\n",
        passwd.display(),
        acl.display()
    );
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let persistent = Connect { login: Some(("board", PASSWORD)), ..Connect::persistent(Level::V5, "b") };
    let mut board = Client::connect(node.mqtt(), &persistent)?;
    assert_eq!(board.subscribe("#", 1)?, 1);
    board.disconnect()?;
    let mut keeper = Client::connect(node.mqtt(), &named("k", "keeper"))?;
    for topic in ["now", "other/1", "other/2", "other/3"] {
        keeper.publish(topic, topic, 1, false)?;
    }
    let mut board = Client::connect(node.mqtt(), &persistent)?;
    assert_eq!(board.message()?.payload, "now");
    assert_eq!(board.drain()?, []);
    Ok(())
}

#[test]
fn a_configuration_of_mosquitto_becomes_one_of_hermod() -> io::Result<()> {
    let directory = TempDir::new()?;
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text);
    write("passwd", &format!("ann:{HASH}\n"))?;
    write("acl", "user ann\ntopic #\n")?;
    write("mosquitto.conf", "listener 1883\npassword_file passwd\nacl_file acl\nmount_point a/\n")?;
    let run = |arguments: &[&str]| Command::new(hermod()?).args(arguments).current_dir(directory.path()).output();
    let imported = run(&["import", "mosquitto.conf"])?;
    let notes = String::from_utf8_lossy(&imported.stderr).into_owned();
    assert!(imported.status.success() && notes.contains("mosquitto.conf:4: mount_point"), "{notes}");
    let checked = run(&["config", "check", "--config", "node.yml"])?;
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));
    assert!(!run(&["import", "mosquitto.conf"])?.status.success(), "an existing file is not replaced");
    Ok(())
}

#[test]
fn a_certificate_names_the_user() -> io::Result<()> {
    let directory = TempDir::new()?;
    let mut authority = CertificateParams::new(Vec::new()).map_err(io::Error::other)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let authority = CertifiedIssuer::self_signed(authority, key).map_err(io::Error::other)?;
    let issue = |names: Vec<String>, user: &str| -> io::Result<(CertificateDer<'static>, String, KeyPair)> {
        let mut params = CertificateParams::new(names).map_err(io::Error::other)?;
        params.distinguished_name.push(DnType::CommonName, user);
        let key = KeyPair::generate().map_err(io::Error::other)?;
        let certificate = params.signed_by(&key, &authority).map_err(io::Error::other)?;
        Ok((certificate.der().clone(), certificate.pem(), key))
    };
    let write = |name: &str, text: &str| fs::write(directory.path().join(name), text);
    let (_, server, server_key) = issue(vec!["localhost".to_owned()], "localhost")?;
    write("cert.pem", &server)?;
    write("key.pem", &server_key.serialize_pem())?;
    write("ca.pem", &authority.pem())?;
    write("acl.yml", "rules: [{allow: all, topics: 'dev/%u/#'}]")?;
    let (port, path) = (free_port()?, directory.path().display());
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {path}/cert.pem, \
         keyFile: {path}/key.pem, trustCertsFile: {path}/ca.pem, clientAuth: REQUIRED }} }}"
    );
    let top = format!("auth: {{ providers: [certificate], aclFile: {path}/acl.yml }}\n");
    let node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;

    let (certificate, _, key) = issue(Vec::new(), "sensor-7")?;
    let mut roots = RootCertStore::empty();
    roots.add(authority.der().clone()).map_err(io::Error::other)?;
    let key = PrivateKeyDer::try_from(key.serialize_der()).map_err(io::Error::other)?;
    let config = tls_client(roots)?;
    let config = config.with_client_auth_cert(vec![certificate], key).map_err(io::Error::other)?;
    let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
    let session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    let stream = TcpStream::connect(loopback(port))?;
    stream.set_read_timeout(Some(LIMIT))?;
    let mut client = Client::over(StreamOwned::new(session, stream), &Connect::clean(Level::V5, "c"))?;
    assert!(client.publish("dev/sensor-7/x", "", 1, false)? < 0x80);
    assert_eq!(client.publish("dev/sensor-8/x", "", 1, false)?, 0x87);
    // Without a certificate, a user name proves nothing.
    assert_eq!(Client::refused(node.mqtt(), &named("c", "sensor-7"))?, 0x86);
    Ok(())
}

/// HTTP server that answers every request with the public keys of an issuer, and counts the requests.
fn serve_keys(keys: String) -> io::Result<(SocketAddr, Arc<AtomicUsize>)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (at, asked) = (listener.local_addr()?, Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&asked);
    thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let mut lines = BufReader::new(&stream).lines();
            while lines.next().is_some_and(|line| line.is_ok_and(|line| !line.is_empty())) {}
            count.fetch_add(1, Ordering::Relaxed);
            let length = keys.len();
            let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{keys}");
        }
    });
    Ok((at, asked))
}

#[test]
fn a_token_lets_a_client_in_until_it_expires() -> io::Result<()> {
    let key = KeyPair::generate_for(&PKCS_ED25519).map_err(io::Error::other)?;
    let x = Base64UrlUnpadded::encode_string(key.der_bytes());
    let keys = format!(r#"{{"keys": [{{"kty": "OKP", "crv": "Ed25519", "kid": "k", "x": "{x}"}}]}}"#);
    let (issuer, asked) = serve_keys(keys)?;
    let top = format!("auth: {{ providers: [{{ jwt: {{ jwks: \"http://{issuer}/keys\", tenant: org }} }}] }}\n");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    wait_until("the node fetches the keys without a login", LIMIT, || Ok(asked.load(Ordering::Relaxed) > 0))?;
    let token = |org: &str, lifetime: i64| -> io::Result<String> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_err(io::Error::other)?.as_secs();
        let expires = now.saturating_add_signed(lifetime);
        let claims = format!(r#"{{"sub": "ann", "org": "{org}", "exp": {expires}, "acl": {{"all": ["a"]}}}}"#);
        let encode = Base64UrlUnpadded::encode_string;
        let text = format!("{}.{}", encode(br#"{"alg": "EdDSA", "kid": "k"}"#), encode(claims.as_bytes()));
        let signature = key.sign(text.as_bytes()).map_err(io::Error::other)?;
        Ok(format!("{text}.{}", encode(&signature)))
    };
    let connect = |id, token| Connect { login: Some(("whoever", token)), ..Connect::clean(Level::V5, id) };

    let expired = token("acme", -5)?;
    assert_eq!(Client::refused(node.mqtt(), &connect("c", &expired))?, 0x86);
    wait_until("the log has the reason", LIMIT, || Ok(node.log().contains("the token has expired")))?;

    let (long, other) = (token("acme", 3600)?, token("other", 3600)?);
    let misplaced = Connect { login: Some((long.as_str(), "")), ..Connect::clean(Level::V5, "misplaced") };
    assert_eq!(Client::refused(node.mqtt(), &misplaced)?, 0x86);
    wait_until("the log has the refusal", LIMIT, || Ok(node.log().contains("misplaced")))?;
    assert!(!node.log().contains(&long[..60]), "a JWT in the username is not logged");
    let mut reader = Client::connect(node.mqtt(), &connect("reader", &long))?;
    let mut stranger = Client::connect(node.mqtt(), &connect("reader", &other))?;
    assert_eq!((reader.subscribe("a", 1)?, reader.subscribe("b", 1)?), (1, 0x87));
    assert_eq!(stranger.subscribe("a", 1)?, 1);
    let short = token("acme", 8)?;
    let mut client = Client::connect(node.mqtt(), &connect("c", &short))?;
    assert!(client.publish("a", "hello", 1, false)? < 0x80);
    assert_eq!(reader.message()?.payload, "hello");
    assert_eq!(client.closed()?, Some(0xA0));
    assert_eq!(stranger.drain()?, [], "another tenant has topics and client ids of its own");
    assert_eq!(asked.load(Ordering::Relaxed), 1, "the keys are fetched once");
    Ok(())
}

#[test]
fn a_provider_without_an_audience_causes_a_warning_wherever_an_operator_looks() -> io::Result<()> {
    let (issuer, _) = serve_keys(r#"{"keys": []}"#.to_owned())?;
    let top = format!("auth: {{ providers: [{{ jwt: {{ jwks: 'http://{issuer}/keys' }} }}] }}\n");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let config = node.scratch().join("node.yml").display().to_string();
    let checked = Tool::run(hermod()?, &["config", "check", "--config", &config])?;
    for text in [checked, node.log(), node.run(&["status"])?.1] {
        assert!(text.contains("has no `audience`"), "{text}");
    }
    Ok(())
}

#[test]
fn keys_are_fetched_through_the_proxy_for_https() -> io::Result<()> {
    let proxy = TcpListener::bind("127.0.0.1:0")?;
    let environment = vec![("HTTPS_PROXY".to_owned(), format!("http://{}", proxy.local_addr()?))];
    let top =
        "auth: { providers: [{ jwt: { jwks: 'https://ann:secret@id.invalid/keys', audience: any } }] }\n".to_owned();
    let node = Node::start(NodeSetup { top, environment, ..NodeSetup::default() })?;
    let asked = thread::spawn(move || BufReader::new(proxy.accept()?.0).lines().next().transpose());
    let token = format!("{}.e30.AA", Base64UrlUnpadded::encode_string(br#"{"alg": "ES256"}"#));
    assert_eq!(
        Client::refused(node.mqtt(), &Connect { login: Some(("u", &token)), ..Connect::clean(Level::V5, "c") })?,
        0x88
    );
    assert_eq!(asked.join().unwrap()?.as_deref(), Some("CONNECT id.invalid:443 HTTP/1.1"));
    wait_until("the log names the server", LIMIT, || Ok(node.log().contains("id.invalid:443")))?;
    assert!(!node.log().contains("ann:secret"));
    Ok(())
}

#[test]
fn users_of_emqx_keep_their_passwords() -> io::Result<()> {
    let top = "auth: { providers: [clusterUsers] }\n".to_owned();
    let mut node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    // Python's `hashlib` has computed this SHA-256 of the password and the salt.
    let hash = "6c1961f3772acc56ba2d0267e68fd52908141746931f677da090a05546303d51";
    let file = node.scratch().join("users.csv").display().to_string();
    fs::write(&file, format!("user_id,password_hash,salt,is_superuser\r\nann,{hash},NaCl,true\r\n"))?;
    let (is_done, text) = node.run(&["user", "import", &file, "--emqx-hash", "sha256-suffix"])?;
    assert!(is_done && text.contains("superuser"), "{text}");
    node.restart()?;
    drop(Client::connect(node.mqtt(), &named("c", "ann"))?);
    assert_eq!(Client::refused(node.mqtt(), &Connect { login: Some(("ann", hash)), ..named("c", "ann") })?, 0x86);
    Ok(())
}

#[test]
fn a_service_decides_about_each_message_and_delays_only_the_client_that_asks() -> io::Result<()> {
    // The service answers about the topic `slow` only when it gets a text from this channel.
    let (release, released) = mpsc::channel::<String>();
    let (released, asked) = (Mutex::new(released), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&asked);
    let service = login_service(move |path, question| {
        if path == "/auth" {
            return serde_json::json!({ "ok": { "userId": question["username"] } }).to_string();
        }
        count.fetch_add(1, Ordering::Relaxed);
        let topic = question["pub"]["topic"].as_str().or(question["sub"]["topicFilter"].as_str()).unwrap_or_default();
        match topic {
            "slow" => released.lock().ok().and_then(|released| released.recv().ok()).unwrap_or_default(),
            "open" | "$hub/open" | "slow/#" => "true".to_owned(),
            _ => "false".to_owned(),
        }
    })?;
    let top = format!("auth: {{ providers: [{{ http: {{ url: \"http://{service}\", check: true }} }}] }}\n");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let mut reader = Client::connect(node.mqtt(), &named("reader", "reader"))?;
    assert_eq!((reader.subscribe("slow/#", 1)?, reader.subscribe("#", 1)?), (1, 0x87));
    let mut writer = Client::connect(node.mqtt(), &named("writer", "writer"))?;
    assert!(writer.publish("open", "x", 1, false)? < 0x80 && writer.publish("$hub/open", "x", 1, false)? < 0x80);
    assert_eq!(writer.publish("shut", "x", 1, false)?, 0x87);
    let before = asked.load(Ordering::Relaxed);
    assert!(writer.publish("open", "again", 1, false)? < 0x80);
    assert_eq!(asked.load(Ordering::Relaxed), before, "the answer is known");

    // The node waits for an answer for 5 s, so the other client is connected before.
    let mut other = Client::connect(node.mqtt(), &named("other", "other"))?;
    let slow = thread::spawn(move || -> io::Result<_> { Ok((writer.publish("slow", "late", 1, false)?, writer)) });
    wait_until("the service is asked", LIMIT, || Ok(asked.load(Ordering::Relaxed) > before))?;
    assert!(other.publish("open", "x", 1, false)? < 0x80, "the other client does not wait");
    release.send("true".to_owned()).map_err(io::Error::other)?;
    let (code, writer) = slow.join().map_err(|_| io::Error::other("the publisher panicked"))??;
    assert!(code < 0x80);
    assert_eq!(reader.message()?.payload, "late");
    drop(writer);

    let will = Some(Will { topic: "shut", payload: "x", delay: 0 });
    assert_eq!(Client::refused(node.mqtt(), &Connect { will, ..named("mortal", "mortal") })?, 0x87);
    Ok(())
}

#[test]
fn operators_never_mix_up_the_clients_of_two_tenants() -> io::Result<()> {
    // The part of the user name before the point is the tenant.
    let service = login_service(|_, question| {
        let user = question["username"].as_str().unwrap_or_default();
        let tenant = user.split_once('.').map_or("", |(tenant, _)| tenant);
        serde_json::json!({ "ok": { "tenantId": tenant, "userId": user } }).to_string()
    })?;
    let top = format!("auth: {{ providers: [{{ http: {{ url: \"http://{service}\" }} }}] }}\n");
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let call = |request: &str, body: &str| node.ask(request, &[], body);
    let mut ours = Client::connect(node.mqtt(), &named("pump", "ann"))?;
    let mut theirs = Client::connect(node.mqtt(), &named("pump", "acme.bob"))?;

    let (_, list) = call("GET /api/v1/clients?tenant=acme&limit=10", "")?;
    assert!(list.contains("acme.bob") && !list.contains("ann"), "{list}");
    let (_, list) = call("GET /api/v1/clients", "")?;
    assert!(list.contains("ann") && !list.contains("acme.bob"), "{list}");
    assert_eq!(theirs.subscribe("$SYS/broker/uptime", 0)?, 0);
    assert!(theirs.message()?.topic.starts_with("$SYS/"), "each tenant can read the statistics");

    for client in [&mut ours, &mut theirs] {
        assert_eq!(client.subscribe("news", 1)?, 1);
    }
    call("POST /api/v1/publish?tenant=acme", r#"{"topic": "news", "payload": "for acme", "qos": 1}"#)?;
    while theirs.message()?.payload != "for acme" {}
    assert_eq!(ours.drain()?, []);

    let ban = r#"{"kind": "client", "value": "pump"}"#;
    assert_eq!(call("POST /api/v1/bans?tenant=acme", ban)?.0, 200);
    assert!(theirs.closed()?.is_some());
    assert_eq!(Client::refused(node.mqtt(), &named("pump", "acme.bob"))?, 0x8A);
    assert!(ours.publish("news", "still here", 1, false)? < 0x80);
    assert_eq!(call("GET /api/v1/bans", "")?.1, "[]");
    let (_, events) = call("GET /api/v1/events?clientId=pump", "")?;
    assert!(events.contains("ann") && !events.contains("acme"), "{events}");
    assert_eq!(call("POST /api/v1/clients/pump/disconnect", "")?.0, 200);
    assert!(ours.closed()?.is_some());
    Ok(())
}

#[test]
fn the_check_of_a_configuration_warns_about_defaults_that_expose_data() -> io::Result<()> {
    let scratch = tempfile::tempdir()?;
    let (config, users) = (scratch.path().join("node.yml"), scratch.path().join("users"));
    fs::write(&users, format!("ann:$6$c2FsdA==${}==\n", "A".repeat(86)))?;
    let warnings = |host: &str, old: &str| {
        let text = format!(
            "{{mqttServiceConfig: {{server: {{tcpListener: {{host: {host}}}}}}}, apiServerConfig: {{host: {host}}}, \
             tenants: {{acme: {{MaximumQoS: 1}}}}, auth: {{usersFile: {users:?}, renamedUsers: [{old}=bob]}}}}"
        );
        fs::write(&config, text)?;
        let checked = Command::new(hermod()?).args(["config", "check", "--config"]).arg(&config).output()?;
        let text = String::from_utf8_lossy(&checked.stderr);
        assert!(checked.status.success(), "{text}");
        io::Result::Ok(["$SYS/events/#", "public routes", "auth.renamedUsers"].map(|part| text.contains(part)))
    };
    assert_eq!([warnings("0.0.0.0", "ann")?, warnings("127.0.0.1", "gone")?], [[true; 3], [false; 3]]);
    Ok(())
}
