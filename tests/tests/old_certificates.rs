//! Tests of certificates that Mosquitto accepts and rustls alone does not. `openssl` creates them.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{
    Client, Daemon, Node, NodeSetup, Program, Tool, free_port, hermod, lacks, loopback, wait_until, wills_in,
};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);

/// Folder with keys and certificates.
struct Pki(TempDir);

impl Pki {
    /// Creates the authorities `ca` and `other`, which have the same name.
    fn new() -> io::Result<Self> {
        let pki = Self(TempDir::new()?);
        fs::write(pki.path("index"), "")?;
        fs::write(
            pki.path("ca.cnf"),
            "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\ncrlnumber=number\n",
        )?;
        fs::write(pki.path("number"), "01\n")?;
        for name in ["ca", "other"] {
            pki.openssl(&format!("req -x509 -newkey rsa:2048 -nodes -subj /CN=ca -keyout {name}.key -out {name}.pem"))?;
        }
        Ok(pki)
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn openssl(&self, arguments: &str) -> io::Result<String> {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&self.0).output()?;
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Creates a certificate of version 1, or of version 3 with this extension.
    fn issue(
        &self,
        name: &str,
        subject: &str,
        (authority, days): (&str, i32),
        extension: Option<&str>,
    ) -> io::Result<()> {
        let key = format!("-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key");
        self.openssl(&format!("req -new {key} -subj {subject} -out request"))?;
        fs::write(self.path("extensions"), extension.unwrap_or_default())?;
        let extensions = if extension.is_some() { " -extfile extensions" } else { "" };
        let signer = format!("-CA {authority}.pem -CAkey {authority}.key -CAcreateserial");
        self.openssl(&format!("x509 -req -in request {signer} -days {days} -out {name}.pem{extensions}")).map(drop)
    }
}

/// Starts a node that trusts the CAs in a file and has `more` TLS settings. Returns which of the clients can publish.
fn admitted<const N: usize>(pki: &Pki, clients: [&str; N], trusted: &str, more: &str) -> io::Result<[bool; N]> {
    let (port, [certificate, key, ca, trusted]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", trusted].map(|it| pki.path(it)));
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
         {key}, trustCertsFile: {trusted}, clientAuth: REQUIRED{more} }} }}"
    );
    let top = "auth: { providers: [certificate] }\n".to_owned();
    let _node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;
    let publishes = |name: &str| {
        let [certificate, key] = ["pem", "key"].map(|kind| pki.path(&format!("{name}.{kind}")));
        let line = format!("-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -m x -q 1");
        Tool::run("mosquitto_pub", &line.split(' ').collect::<Vec<_>>()).is_ok()
    };
    Ok(clients.map(publishes))
}

#[test]
fn a_trusted_certificate_that_is_expired_or_of_a_device_can_sign_no_client() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    let (authority, device) = (Some("basicConstraints=CA:TRUE"), Some("basicConstraints=CA:FALSE"));
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    let signers = [("valid", 1, authority), ("expired", -1, authority), ("device", 1, device)];
    let mut trusted = String::new();
    for (signer, days, extension) in signers {
        pki.issue(signer, &format!("/CN={signer}"), ("ca", days), extension)?;
        pki.issue(&format!("of-{signer}"), "/CN=admin", (signer, 1), device)?;
        trusted += &fs::read_to_string(pki.path(&format!("{signer}.pem")))?;
    }
    pki.issue("cipher", "/CN=admin", ("valid", 1), Some("keyUsage=keyEncipherment"))?;
    fs::write(pki.path("trusted.pem"), trusted)?;
    assert_eq!(
        admitted(&pki, ["of-valid", "of-expired", "of-device", "cipher"], "trusted.pem", "")?,
        [true, false, false, false]
    );
    Ok(())
}

#[test]
fn revocation_lists_whose_distribution_points_are_directory_names_all_apply() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    let point = |name: &str| format!("[point]\nfullname=dirName:name\n[name]\nCN={name}\n");
    let named = format!("crlDistributionPoints=point\n{}", point("first"));
    pki.issue("good", "/CN=good", ("ca", 1), Some(&named))?;
    pki.issue("stolen", "/CN=stolen", ("ca", 1), Some("basicConstraints=CA:FALSE"))?;
    let (base, mut lists) = (fs::read_to_string(pki.path("ca.cnf"))?, String::new());
    let sign = |what: &str| pki.openssl(&format!("ca -config ca.cnf -cert ca.pem -keyfile ca.key {what}"));
    sign("-revoke stolen.pem")?;
    for name in ["first", "second"] {
        fs::write(
            pki.path("ca.cnf"),
            format!("{base}[list]\nissuingDistributionPoint=critical,@point\n{}", point(name)),
        )?;
        lists += &sign("-gencrl -crldays 1 -crlexts list")?;
        fs::write(pki.path("index"), "")?;
    }
    fs::write(pki.path("crl.pem"), lists)?;
    assert_eq!(
        admitted(&pki, ["good", "stolen"], "ca.pem", &format!(", crlFile: {}", pki.path("crl.pem")))?,
        [true, false]
    );
    Ok(())
}

#[test]
fn hermod_logs_in_with_a_certificate_of_version_1_or_without_its_chain() -> io::Result<()> {
    if lacks(&[Program::OpenSsl]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    pki.issue("old", "/CN=old", ("ca", 1), None)?;
    pki.issue("factory", "/CN=factory", ("ca", 1), Some("basicConstraints=CA:TRUE"))?;
    pki.issue("lone", "/CN=lone", ("factory", 1), Some("basicConstraints=CA:FALSE"))?;
    let (port, [certificate, key, ca, both]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", "both.pem"].map(|it| pki.path(it)));
    fs::write(&both, fs::read_to_string(&ca)? + &fs::read_to_string(pki.path("factory.pem"))?)?;
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
         {key}, trustCertsFile: {ca}, clientAuth: REQUIRED, legacyCertificates: true }} }}"
    );
    let top = "auth: { providers: [certificate] }\n".to_owned();
    let _node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;
    for name in ["old", "lone"] {
        let [certificate, key] = ["pem", "key"].map(|kind| pki.path(&format!("{name}.{kind}")));
        let line =
            format!("pub -h 127.0.0.1 -p {port} --cafile {both} --cert {certificate} --key {key} -t a -m x -q 1");
        let output = Command::new(hermod()?).args(line.split(' ')).output()?;
        assert!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[test]
fn a_listener_accepts_a_valid_certificate_of_version_1_only_with_its_setting() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    for (name, signer) in
        [("good", ("ca", 1)), ("expired", ("ca", -1)), ("forged", ("other", 1)), ("revoked", ("ca", 1))]
    {
        pki.issue(name, "/C=NL/organizationIdentifier=7/name=pump_7/CN=a+OU=b", signer, None)?;
    }
    pki.openssl("ca -config ca.cnf -cert ca.pem -keyfile ca.key -revoke revoked.pem")?;
    pki.openssl("ca -config ca.cnf -cert ca.pem -keyfile ca.key -gencrl -crldays 1 -out crl.pem")?;
    let (port, [certificate, key, ca, crl]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", "crl.pem"].map(|it| pki.path(it)));
    let start = |is_legacy: bool| {
        let server = format!(
            "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
             {key}, trustCertsFile: {ca}, crlFile: {crl}, clientAuth: REQUIRED, legacyCertificates: {is_legacy} }} }}"
        );
        let top = "auth: { providers: [{ certificate: { name: subject } }] }\n".to_owned();
        Node::start(NodeSetup { server, top, ..NodeSetup::default() })
    };
    let publishes = |name: &str, version: &str| {
        let [certificate, key] = ["pem", "key"].map(|kind| pki.path(&format!("{name}.{kind}")));
        let line = format!("-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -m x -q 1");
        Tool::run("mosquitto_pub", &[&line.split(' ').collect::<Vec<_>>()[..], &["--tls-version", version]].concat())
            .is_ok()
    };
    let node = start(false)?;
    assert!(!publishes("good", "tlsv1.3"));
    wait_until("the log names the setting", LIMIT, || Ok(node.log().contains("`legacyCertificates: true`")))?;
    drop(node);

    let node = start(true)?;
    assert_eq!(
        ["good", "expired", "forged", "revoked"].map(|name| publishes(name, "tlsv1.3")),
        [true, false, false, false]
    );
    let subject = pki.openssl("x509 -in good.pem -noout -subject -nameopt RFC2253")?;
    let subject = subject.trim().trim_start_matches("subject=");
    wait_until(&format!("an event names {subject}"), LIMIT, || {
        Ok(node.run(&["events", "--json"])?.1.contains(subject))
    })?;

    // A client with TLS 1.2 proves in another way that it has the key.
    fs::write(pki.path("connect"), b"\x10\x0f\x00\x04MQTT\x04\x02\x00\x00\x00\x03old\xe0\x00")?;
    let mut old = Command::new("openssl");
    old.args(format!("s_client -quiet -tls1_2 -cert good.pem -key good.key -connect 127.0.0.1:{port}").split(' '));
    let answer = old.current_dir(&pki.0).stdin(fs::File::open(pki.path("connect"))?).output()?.stdout;
    assert!(answer.is_empty() || answer == [0x20, 2, 0, 0], "{answer:?}");
    wait_until("the client has connected", LIMIT, || {
        Ok(node.run(&["events", "--client", "old"])?.1.contains("connected"))
    })
}

#[test]
fn a_revocation_disconnects_its_client_and_an_expired_list_raises_an_alarm() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    for name in ["good", "stolen"] {
        pki.issue(name, &format!("/CN={name}"), ("ca", 1), Some("basicConstraints=CA:FALSE"))?;
    }
    let sign = "ca -config ca.cnf -cert ca.pem -keyfile ca.key";
    let expired =
        pki.openssl(&format!("{sign} -gencrl -crl_lastupdate 200101000000Z -crl_nextupdate 200102000000Z"))?;
    let (port, [certificate, key, ca, crl]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", "crl.pem"].map(|it| pki.path(it)));
    fs::write(&crl, &expired)?;
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
         {key}, trustCertsFile: {ca}, crlFile: {crl}, clientAuth: REQUIRED }} }}"
    );
    let top = "auth: { providers: [certificate], reloadIntervalSec: 1 }\n".to_owned();
    let node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;
    let has_alarm = || Ok::<_, io::Error>(node.run(&["status"])?.1.contains("expired at 2 Jan 2020"));
    wait_until("the status names the expired list", LIMIT, has_alarm)?;
    let subscribe = |name: &str| {
        let [certificate, key] = ["pem", "key"].map(|kind| pki.path(&format!("{name}.{kind}")));
        let line = format!("-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -V 5 -i {name}");
        Tool::start("mosquitto_sub", &line.split(' ').collect::<Vec<_>>())
    };
    let _clients = [subscribe("good")?, subscribe("stolen")?];
    let events = |name: &str| Ok::<_, io::Error>(node.run(&["events", "--client", name])?.1);
    wait_until("both are connected", LIMIT, || {
        Ok(events("good")?.contains("connected") && events("stolen")?.contains("connected"))
    })?;

    pki.openssl(&format!("{sign} -revoke stolen.pem"))?;
    fs::write(&crl, expired + &pki.openssl(&format!("{sign} -gencrl -crldays 1"))?)?;
    wait_until("the client is disconnected", LIMIT, || Ok(events("stolen")?.contains("certificate is revoked")))?;
    assert!(!events("good")?.contains("disconnected"));
    wait_until("the alarm has ended", LIMIT, || Ok(!has_alarm()?))?;

    let valid = fs::read(&crl)?;
    let is_invalid = || Ok::<_, io::Error>(node.run(&["status"])?.1.contains("crl.pem"));
    for content in [Some("nonsense"), None] {
        content.map_or_else(|| fs::remove_file(&crl), |text| fs::write(&crl, text))?;
        wait_until("the status names the invalid list", LIMIT, is_invalid)?;
        fs::write(&crl, &valid)?;
        wait_until("the list is valid again", LIMIT, || Ok(!is_invalid()?))?;
    }
    Ok(())
}

#[test]
fn a_waiting_will_is_dropped_if_its_certificate_is_revoked_or_its_authority_is_removed() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    let devices = [("good", "ca"), ("stolen", "ca"), ("orphan", "other"), ("forgotten", "other")];
    for (name, authority) in devices {
        pki.issue(name, &format!("/CN={name}"), (authority, 1), Some("basicConstraints=CA:FALSE"))?;
    }
    let sign =
        |ca: &str, what: &str| pki.openssl(&format!("ca -config ca.cnf -cert {ca}.pem -keyfile {ca}.key {what}"));
    let (port, [certificate, key, ca, trusted, crl]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", "trusted.pem", "crl.pem"].map(|it| pki.path(it)));
    let of_other = sign("other", "-gencrl -crldays 1")?;
    fs::write(&crl, sign("ca", "-gencrl -crldays 1")? + &of_other)?;
    fs::write(&trusted, fs::read_to_string(&ca)? + &fs::read_to_string(pki.path("other.pem"))?)?;
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
         {key}, trustCertsFile: {trusted}, crlFile: {crl}, clientAuth: REQUIRED }} }}"
    );
    let top = "allowAnonymous: true\nauth: { providers: [certificate], reloadIntervalSec: 1 }\n".to_owned();
    let mut node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;
    for (name, _) in devices {
        let [certificate, key] = ["pem", "key"].map(|kind| pki.path(&format!("{name}.{kind}")));
        let line = format!(
            "-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -V 5 -i {name} -x 3600 \
             --will-topic wills --will-payload {name} -D will will-delay-interval 3600"
        );
        let has_event = |text| Ok(node.run(&["events", "--client", name])?.1.contains(text));
        let device = Tool::start("mosquitto_sub", &line.split(' ').collect::<Vec<_>>())?;
        wait_until("the device is connected", LIMIT, || has_event("connected"))?;
        drop(device);
        wait_until("the device is disconnected", LIMIT, || has_event("disconnected"))?;
    }
    let is_published = |node: &Node, name: &str| {
        let dropped = || node.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}");
        let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "watcher"))?;
        watcher.subscribe("wills", 1)?;
        let (before, mut has_arrived) = (dropped()?, false);
        assert!(node.run(&["client", name, "--end-session", "--yes"])?.0);
        wait_until("the will is published or dropped", LIMIT, || {
            has_arrived = watcher.drain()?.iter().any(|will| will.payload == name);
            Ok(has_arrived || dropped()? > before)
        })?;
        Ok::<_, io::Error>(has_arrived)
    };

    fs::copy(&ca, &trusted)?;
    wait_until("the node has read the file", LIMIT, || Ok(node.log().contains("were read again")))?;
    let orphan = is_published(&node, "orphan")?;
    sign("ca", "-revoke stolen.pem")?;
    fs::write(&crl, sign("ca", "-gencrl -crldays 1")?)?;
    node.restart()?;
    assert!(node.run(&["backup", "create", &pki.path("backup")])?.0);
    assert_eq!(wills_in(pki.path("backup"))?, ["good"]);
    assert_eq!([orphan, is_published(&node, "stolen")?, is_published(&node, "good")?], [false, false, true]);
    assert!(!is_published(&node, "forgotten")?, "the restarted node has forgotten the removed CA");
    Ok(())
}

#[test]
fn a_will_without_a_delay_is_dropped_if_its_authority_is_removed_while_the_node_is_down() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let pki = Pki::new()?;
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    pki.issue("orphan", "/CN=orphan", ("other", 1), Some("basicConstraints=CA:FALSE"))?;
    let (port, [certificate, key, ca, trusted]) =
        (free_port()?, ["broker.pem", "broker.key", "ca.pem", "trusted.pem"].map(|it| pki.path(it)));
    fs::copy(pki.path("other.pem"), &trusted)?;
    let server = format!(
        "tlsListener: {{ enable: true, host: 127.0.0.1, port: {port}, sslConfig: {{ certFile: {certificate}, keyFile: \
         {key}, trustCertsFile: {trusted}, clientAuth: REQUIRED }} }}"
    );
    let top = "allowAnonymous: true\ntenantSettings: { NoLWTWhenServerShuttingDown: false }\n".to_owned();
    let mut node = Node::start(NodeSetup { server, top, ..NodeSetup::default() })?;
    let [certificate, key] = ["orphan.pem", "orphan.key"].map(|it| pki.path(it));
    let line = format!(
        "-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -i orphan --will-topic wills \
         --will-payload gone --will-retain"
    );
    let device = Tool::start("mosquitto_sub", &line.split(' ').collect::<Vec<_>>())?;
    let is_connected = || Ok(node.run(&["events", "--client", "orphan"])?.1.contains("connected"));
    wait_until("the device is connected", LIMIT, is_connected)?;
    node.daemon().kill()?;
    drop(device);
    fs::copy(&ca, &trusted)?;
    node.restart()?;

    let mut watcher = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "watcher"))?;
    watcher.subscribe("wills", 1)?;
    wait_until("the will is dropped", LIMIT, || {
        assert_eq!(watcher.drain()?, [], "the will was published");
        Ok(node.metric("hermod_messages_dropped_total{cause=\"will_not_authorized\"}")? > 0.0)
    })
}

#[test]
fn the_only_node_that_trusts_an_authority_decides_about_the_wills_of_its_clients() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::MosquittoClients]) {
        return Ok(());
    }
    let (pki, net) = (Pki::new()?, Net::loopback(3));
    pki.issue("broker", "/CN=localhost", ("ca", 1), Some("subjectAltName=IP:127.0.0.1"))?;
    pki.issue("device", "/CN=device", ("other", 1), Some("basicConstraints=CA:FALSE"))?;
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, pki.0.path(), LIMIT)?;
    let (ca, ports) = (pki.path("ca.pem"), [free_port()?, free_port()?, free_port()?]);
    let trusted = |node: usize| pki.path(&format!("trusted-{node}.pem"));
    for (node, port) in ports.into_iter().enumerate() {
        fs::copy(&ca, trusted(node))?;
        let [certificate, key, trusted] = [pki.path("broker.pem"), pki.path("broker.key"), trusted(node)];
        let settings = format!(
            "enable=true host=127.0.0.1 port={port} sslConfig.certFile={certificate} sslConfig.keyFile={key} \
             sslConfig.trustCertsFile={trusted} sslConfig.clientAuth=REQUIRED"
        );
        let listener = settings.split(' ').map(|setting| format!("-DmqttServiceConfig.server.tlsListener.{setting}"));
        cluster.kill(node)?;
        cluster.change_arguments(listener.chain(["-Dauth.reloadIntervalSec=1".to_owned()]).collect());
        cluster.launch(node)?;
    }
    cluster.wait_whole(LIMIT)?;
    let node = (cluster.wait_leader("inbox", LIMIT)? + 1) % 3;
    let (port, [certificate, key]) = (ports[node], ["device.pem", "device.key"].map(|it| pki.path(it)));
    let login = format!("-h 127.0.0.1 -p {port} --cafile {ca} --cert {certificate} --key {key} -t a -V 5");
    let may_log_in = || Tool::run("mosquitto_sub", &login.split(' ').chain(["-E"]).collect::<Vec<_>>()).is_ok();
    fs::write(trusted(node), fs::read_to_string(&ca)? + &fs::read_to_string(pki.path("other.pem"))?)?;
    wait_until("the node trusts the CA", LIMIT, || Ok(may_log_in()))?;
    for id in ["trusted", "orphan"] {
        let will = "--will-topic wills -D will will-delay-interval 3600 -x 3600";
        let line = format!("{login} -i {id} {will} --will-payload {id}");
        let _device = Tool::start("mosquitto_sub", &line.split(' ').collect::<Vec<_>>())?;
        let is_connected = || Ok(cluster.run(node, &["events", "--client", id])?.1.contains("connected"));
        wait_until("the device is connected", LIMIT, is_connected)?;
    }
    let mut watcher = Client::connect(cluster.mqtt(node), &Connect::persistent(Level::V5, "watcher"))?;
    watcher.subscribe("wills", 1)?;
    let end = |id| cluster.run(node, &["client", id, "--end-session", "--yes"]).map(|it| assert_eq!(it.0, Some(0)));
    end("trusted")?;
    assert_eq!(watcher.message()?.payload, "trusted");

    fs::copy(&ca, trusted(node))?;
    wait_until("the node no longer trusts the CA", LIMIT, || Ok(!may_log_in()))?;
    end("orphan")?;
    let is_counted = |line: &str| line.contains("will_not_authorized") && line.ends_with(" 1");
    wait_until("the will is dropped", LIMIT, || {
        assert_eq!(watcher.drain()?, [], "the will was published");
        Ok((0..3).any(|node| cluster.get(node, "/metrics").is_ok_and(|(_, it)| it.lines().any(is_counted))))
    })
}

#[test]
fn a_bridge_accepts_a_name_in_the_subject_only_with_its_setting() -> io::Result<()> {
    if lacks(&[Program::OpenSsl, Program::Mosquitto]) {
        return Ok(());
    }
    let (pki, hall) = (Pki::new()?, Node::start_default()?);
    for (subject, authority, extension, is_legacy, wanted) in [
        ("/CN=127.0.0.1", "ca", None, false, "has X.509 version 1"),
        ("/CN=127.0.0.1", "ca", Some("keyUsage=digitalSignature"), false, "has no subjectAltName"),
        ("/CN=127.0.0.1", "ca", None, true, "the bridge connects"),
        ("/CN=127.0.0.1", "ca", Some("keyUsage=digitalSignature"), true, "the bridge connects"),
        ("/CN=127.0.0.1", "other", None, true, "UnknownIssuer"),
        ("/CN=127.0.0.2", "ca", None, true, "NotValidForName"),
        ("/CN=127.0.0.1", "ca", Some("subjectAltName=IP:127.0.0.2"), true, "not valid for name"),
    ] {
        pki.issue("centre", subject, (authority, 1), extension)?;
        let port = free_port()?;
        let conf = format!(
            "user root\nlistener {port} 127.0.0.1\ncertfile centre.pem\nkeyfile centre.key\nallow_anonymous true\n"
        );
        fs::write(pki.path("mosquitto.conf"), conf)?;
        let mut centre = Command::new("/usr/sbin/mosquitto");
        let mut centre =
            Daemon::spawn(centre.args(["-c", "mosquitto.conf"]).current_dir(&pki.0), pki.path("log").as_ref())?;
        centre.wait_ready(LIMIT, || TcpStream::connect(loopback(port)).is_ok())?;
        let file = format!(
            "{{name: a, local: {{url: 'mqtt://{}'}}, topics: [{{topic: a}}], remote: {{url: 'mqtts://127.0.0.1:{port}', \
             trustCertsFile: {}, legacyCertificates: {is_legacy}}}}}",
            hall.mqtt(),
            pki.path("ca.pem")
        );
        fs::write(pki.path("bridge.yml"), file)?;
        let mut bridge = Tool::start(hermod()?, &["bridge", &pki.path("bridge.yml")])?;
        bridge.wait_for("\n")?;
        assert!(bridge.output()?.contains(wanted), "{wanted}: {}", bridge.output()?);
    }
    Ok(())
}
