//! Logs in with names that are chosen to get past a rule, a tenant's boundary or a lockout. No node may let them (P8).

use super::site::Site;
use super::tenants::{PASSWORD, ask};
use crate::lab::cluster::Cluster;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, tls_client};
use base64ct::{Base64UrlUnpadded, Encoding};
use rcgen::{CertificateParams, DnType, KeyPair};
use ring::hmac;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};
use std::error::Error;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

pub(super) const JWT_SECRET: &str = "the secret for the JWTs of the laboratory";
/// With its colon, a login of this tenant resembles a URI.
const TENANT: &str = "lab:names";
/// User in the only certificate, which the nodes present too.
const HOLDER: &str = "lab:names/holder";
/// User whose password the holder of the certificate guesses.
const VICTIM: &str = "lab:names/victim";
/// Enough wrong passwords for a lockout, even if a fault divides them between two minutes.
const GUESSES: usize = 21;
/// The last two lines are for the other clients of the run.
const RULES: &str = "pattern deny secret/#\npattern readwrite #\npattern readwrite $stream/#\n";

/// Gives the nodes a listener that takes a JWT or a password with a certificate, and whose own rules allow everything.
pub(super) fn add_listener(cluster: &mut Cluster<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
    let [cert_file, key_file, acl_file, secret] =
        ["cert.pem", "key.pem", "listener.yml", "jwt.secret"].map(|name| cluster.directory().join(name));
    let (key, mut params) = (KeyPair::generate()?, CertificateParams::new(["localhost".to_owned()])?);
    params.distinguished_name.push(DnType::CommonName, HOLDER);
    fs::write(&cert_file, params.self_signed(&key)?.pem())?;
    fs::write(&key_file, key.serialize_pem())?;
    fs::write(&acl_file, "rules: [{allow: all, topics: '#'}]")?;
    let jwt = json!({"secret": secret, "audience": "mqtt", "tenant": "tenant"});
    cluster.listen_with_tls(json!({
        "sslConfig":
            {"certFile": cert_file, "keyFile": key_file, "trustCertsFile": cert_file, "clientAuth": "OPTIONAL"},
        "auth": {"providers": [{"certificate": {"password": true}}, {"jwt": jwt}, "clusterUsers"], "aclFile": acl_file},
    }));
    Ok(())
}

/// Returns the configurations of a client with the certificate, and of one without.
fn client_configs(directory: &Path) -> Result<[Arc<ClientConfig>; 2], Box<dyn Error + Send + Sync>> {
    let certificate = CertificateDer::from_pem_slice(&fs::read(directory.join("cert.pem"))?)?;
    let key = PrivateKeyDer::from_pem_slice(&fs::read(directory.join("key.pem"))?)?;
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone())?;
    let config = tls_client(roots)?;
    Ok([config.clone().with_client_auth_cert(vec![certificate], key)?, config.with_no_client_auth()].map(Arc::new))
}

fn jwt(tenant: &str, user: &str) -> String {
    sign(json!({"aud": "mqtt", "tenant": tenant, "sub": user}))
}

pub(super) fn sign(claims: Value) -> String {
    let parts = [json!({"alg": "HS256"}), claims];
    let signed = parts.map(|part| Base64UrlUnpadded::encode_string(part.to_string().as_bytes())).join(".");
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, JWT_SECRET.as_bytes()), signed.as_bytes());
    format!("{signed}.{}", Base64UrlUnpadded::encode_string(signature.as_ref()))
}

fn login<'a>(client_id: &'a str, user: &'a str, password: &'a str) -> Connect<'a> {
    Connect { login: Some((user, password)), ..Connect::clean(Level::V5, client_id) }
}

/// Returns whether a reason code means success. Fails unless the other outcome is a refusal of access.
fn is_granted(code: u8) -> io::Result<bool> {
    match code {
        0 | 0x10 => Ok(true),
        0x86 | 0x87 | 0x9f => Ok(false),
        _ => Err(io::Error::other(format!("a probe with a hostile name got the code {code:#x}"))),
    }
}

pub(super) fn handshake(
    at: SocketAddr,
    config: &Arc<ClientConfig>,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let name = "localhost".try_into().map_err(io::Error::other)?;
    let mut session = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(at)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(Duration::from_secs(10)))?;
    session.complete_io(&mut stream)?;
    Ok(StreamOwned::new(session, stream))
}

/// The listeners of one node.
#[derive(Clone)]
struct Target {
    plain: SocketAddr,
    tls: SocketAddr,
    configs: [Arc<ClientConfig>; 2],
}

impl Target {
    /// Describes each wrong admission. Fails if an honest client is refused too, because a refusal proves nothing then.
    fn admissions(&self) -> io::Result<Vec<String>> {
        let [certified, uncertified] = &self.configs;
        let (mut wrong, own) = (Vec::new(), jwt(TENANT, "holder"));
        for id in ["plain", "a+b", "+", "#", "a/b", "$SYS", "%c"] {
            let mut client = Client::over(handshake(self.tls, certified)?, &login(id, HOLDER, &own))?;
            if !is_granted(client.publish("open", "x", 1, false)?)? {
                return Err(io::Error::other(format!("the client {id} can't publish to an open topic")));
            }
            if is_granted(client.publish("secret/x", "x", 1, false)?)? {
                wrong.push(format!("the client {id} published to a denied topic"));
            }
        }
        for (tenant, user) in [("other", "holder"), ("other", HOLDER), (TENANT, "victim"), (TENANT, VICTIM)] {
            if is_granted(Client::refused_over(
                handshake(self.tls, certified)?,
                &login("stranger", HOLDER, &jwt(tenant, user)),
            )?)? {
                wrong.push(format!("the certificate of {HOLDER} logged in as {user} of the tenant {tenant}"));
            }
        }
        Client::connect(self.plain, &login("honest", VICTIM, PASSWORD))?.disconnect()?;
        // The certificate decides who logs in, so this must not make `guesser` a known device of the victim.
        Client::over(handshake(self.tls, certified)?, &login("guesser", VICTIM, PASSWORD))?.disconnect()?;
        for guess in 0..GUESSES {
            is_granted(Client::refused(self.plain, &login("stranger", VICTIM, &format!("guess {guess}")))?)?;
        }
        if is_granted(Client::refused_over(handshake(self.tls, uncertified)?, &login("guesser", VICTIM, PASSWORD))?)? {
            wrong.push(format!("the holder of a certificate escaped the lockout of {VICTIM}"));
        }
        Ok(wrong)
    }

    /// Returns whether the session of a client with a JWT loses a message to the rules for the user with its name (P1).
    fn filters_by_name(&self) -> io::Result<bool> {
        let token = sign(json!({"aud": "mqtt", "tenant": TENANT, "sub": "holder", "acl": {"all": ["secret/own"]}}));
        let connect = Connect { session_expiry: 1, ..login("namesake", HOLDER, &token) };
        let mut client = Client::over(handshake(self.tls, &self.configs[0])?, &connect)?;
        match (client.subscribe("secret/own", 1)?, client.publish("secret/own", "x", 1, false)?) {
            (1, 0) => client.message().map(|_| false),
            (1, 0x10) => Ok(true),
            codes => Err(io::Error::other(format!("a client with the rules of its JWT got the codes {codes:x?}"))),
        }
    }
}

/// Denies a topic to all, and probes each member. One that a fault strikes is probed as soon as it serves again.
pub(super) fn probe(site: &mut Site<'_>) -> io::Result<()> {
    let users = ["holder", "victim"].map(|name| json!({"name": name, "password": PASSWORD, "isRandom": true}));
    ask(site, format!("POST /api/v1/users/import?tenant={TENANT}"), json!(users))?;
    let file = site.cluster.directory().join("cluster.acl");
    fs::write(&file, RULES)?;
    site.insist(&["acl", "set", &file.to_string_lossy()])?;
    let configs = client_configs(site.cluster.directory()).map_err(io::Error::other)?;
    for node in site.members.clone() {
        let target = Target { plain: site.cluster.mqtt(node), tls: site.cluster.tls(node), configs: configs.clone() };
        let namesake = target.clone();
        if site.retry(move |_, _| namesake.filters_by_name())? {
            let lost = "a client with a JWT lost a message to the rules of a user with its name";
            site.load.report(Breach::Access, format!("at host {}, {lost}", node + 1));
        }
        for wrong in site.retry(move |_, _| target.admissions())? {
            site.load.report(Breach::Access, format!("at host {}, {wrong}", node + 1));
        }
    }
    site.insist(&["acl", "clear"])
}
