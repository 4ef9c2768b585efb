//! Finds out what a broker allows, by trying the same clients and topics at each of its listeners.

use super::LIMIT;
use super::draw::Configuration;
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, loopback, tls_client};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DistinguishedName, DnType, IsCa, KeyPair};
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;

pub(super) const USERS: [&str; 3] = ["ann", "bob", "Ann"];
/// Passwords with the hashes that `mosquitto_passwd` has made of them.
pub(super) const PASSWORDS: [(&str, &str); 2] = [
    (
        "willow-58",
        "$7$101$6MUK6zY2Pmgt9bcp$rISTh9ncFrvLzE0GHZoIHmixusCtk5KVmM7kBWzigRsf3kPVKR7eG+sap9ZKGfaFO2DUNksm6CmHd5n6/6p5BA==",
    ),
    (
        "birch-17",
        "$7$101$RWKlpvC0W1lCH8lT$MAsp/lI7IxZTxTH9XXrnc3S1DZaiUYkX7oyClc4GJn569i6uf70z5ydF/6pGXJJRrc6H27hPqfGcx92uDBHcxQ==",
    ),
];
/// Login that no file has.
pub(super) const STRANGER: (&str, &str) = ("eve", "wrong");
const TOPICS: [&str; 6] = ["a/x", "A/x", "a/ann", "a/b/c", "b", "$hub/x"];
const FILTERS: [&str; 6] = ["#", "a/+", "a/x", "b", "$hub/#", "$share/g/a/y"];

/// Action that a broker has allowed a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Fact {
    pub(super) port: u16,
    pub(super) has_certificate: bool,
    pub(super) login: Option<(&'static str, &'static str)>,
    pub(super) deed: Deed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Deed {
    Connects,
    Publishes(&'static str),
    Subscribes(&'static str),
    /// The subscription to a filter brings the retained message of a topic.
    Reads(&'static str, &'static str),
}

/// Certificates of an authority, of the broker, and of the client `ann`.
pub(super) struct Pki {
    files: [(&'static str, String); 3],
    /// Settings of a client without and with its certificate.
    clients: [Arc<ClientConfig>; 2],
}

impl Pki {
    pub(super) fn new() -> io::Result<Self> {
        Self::create().map_err(io::Error::other)
    }

    fn create() -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let named = |name: &str| -> Result<_, rcgen::Error> {
            let mut params = CertificateParams::new(vec![name.to_owned()])?;
            params.distinguished_name = DistinguishedName::new();
            params.distinguished_name.push(DnType::CommonName, name);
            Ok(params)
        };
        let mut authority = named("authority")?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;
        let (broker_key, ann_key) = (KeyPair::generate()?, KeyPair::generate()?);
        let broker = named("localhost")?.signed_by(&broker_key, &authority)?;
        let ann = vec![named("ann")?.signed_by(&ann_key, &authority)?.der().clone()];
        let mut roots = RootCertStore::empty();
        roots.add(authority.der().clone())?;
        let config = tls_client(roots)?;
        let with_certificate =
            config.clone().with_client_auth_cert(ann, PrivateKeyDer::try_from(ann_key.serialize_der())?)?;
        Ok(Self {
            files: [
                ("ca.pem", authority.pem()),
                ("broker.pem", broker.pem()),
                ("broker.key", broker_key.serialize_pem()),
            ],
            clients: [config.with_no_client_auth(), with_certificate].map(Arc::new),
        })
    }

    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        self.files.iter().try_for_each(|(name, text)| std::fs::write(folder.join(name), text))
    }
}

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// Returns all that the broker allows. First each client tries to publish retained messages, then to read them.
pub(super) fn probe(configuration: &Configuration, pki: &Pki) -> io::Result<BTreeSet<Fact>> {
    let logins = USERS.into_iter().flat_map(|user| PASSWORDS.map(|(password, _)| (user, password)));
    let logins: Vec<_> = logins.chain([STRANGER]).map(Some).chain([None]).collect();
    let mut facts = BTreeSet::new();
    for reads in [false, true] {
        for &(port, is_tls) in &configuration.listeners {
            for has_certificate in [false, true].into_iter().filter(|has| is_tls || !has) {
                for &login in &logins {
                    let tls = is_tls.then(|| &pki.clients[usize::from(has_certificate)]);
                    let connect = Connect { login, ..Connect::clean(Level::V5, "x") };
                    let Ok(mut client) = Client::over(open(port, tls)?, &connect) else { continue };
                    let deeds = if reads { read(&mut client)? } else { publish(&mut client)? };
                    facts.extend(deeds.into_iter().map(|deed| Fact { port, has_certificate, login, deed }));
                    client.disconnect()?;
                }
            }
        }
    }
    Ok(facts)
}

fn open(port: u16, tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect(loopback(port))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(LIMIT))?;
    let Some(tls) = tls else { return Ok(Box::new(stream)) };
    let name = ServerName::try_from("localhost").map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(ClientConnection::new(Arc::clone(tls), name).map_err(io::Error::other)?, stream)))
}

fn publish(client: &mut Client<Box<dyn Stream>>) -> io::Result<Vec<Deed>> {
    let mut deeds = vec![Deed::Connects];
    for topic in TOPICS {
        deeds.extend((client.publish(topic, "x", 1, true)? < 0x80).then_some(Deed::Publishes(topic)));
    }
    Ok(deeds)
}

fn read(client: &mut Client<Box<dyn Stream>>) -> io::Result<Vec<Deed>> {
    let mut deeds = Vec::new();
    for filter in FILTERS {
        deeds.extend((client.subscribe(filter, 0)? < 0x80).then_some(Deed::Subscribes(filter)));
        let messages = client.drain()?;
        let got = TOPICS.into_iter().filter(|topic| messages.iter().any(|message| message.topic == *topic));
        deeds.extend(got.map(|topic| Deed::Reads(filter, topic)));
    }
    Ok(deeds)
}
