//! Measures the server's time for a full TLS 1.3 handshake with a client certificate, with a short and a long
//! revocation list. Fails if the long list makes a handshake more than 1.5 times as slow.

#![allow(clippy::unwrap_used, reason = "a benchmark")]

#[path = "../tests/pki/mod.rs"]
mod pki;

use pki::{Kind, Party, verifier};
use rustls::crypto::ring;
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, ConnectionCommon, RootCertStore, ServerConfig, ServerConnection};
use std::sync::Arc;
use std::time::{Duration, Instant};

const HANDSHAKES: usize = 300;
const LIST_SIZES: [u64; 2] = [10, 100_000];

fn identity(party: &Party) -> Arc<SingleCertAndKey> {
    let key = PrivateKeyDer::try_from(party.signer.key().serialize_der()).unwrap();
    Arc::new(CertifiedKey::new(vec![party.der.clone()], ring::sign::any_supported_type(&key).unwrap()).into())
}

/// Passes pending records to the other side, and returns how long that side took to process them.
fn transfer<A, B>(from: &mut ConnectionCommon<A>, to: &mut ConnectionCommon<B>) -> Duration {
    let mut records = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut records).unwrap();
    }
    let (start, mut records) = (Instant::now(), records.as_slice());
    while !records.is_empty() {
        to.read_tls(&mut records).unwrap();
        to.process_new_packets().unwrap();
    }
    start.elapsed()
}

fn handshake(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> Duration {
    let mut client = ClientConnection::new(Arc::clone(client), "localhost".try_into().unwrap()).unwrap();
    let (mut server, mut time) = (ServerConnection::new(Arc::clone(server)).unwrap(), Duration::ZERO);
    while server.is_handshaking() {
        time += transfer(&mut client, &mut server);
        transfer(&mut server, &mut client);
    }
    assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
    time
}

fn main() {
    let (provider, root) = (base_tls::provider(), Party::new("root", 1, Kind::Authority, None));
    let servers = LIST_SIZES.map(|size| {
        let (list, start) = (root.list(1, 10..10 + size), Instant::now());
        let verifier = Arc::new(verifier(&[&root], &[list]));
        println!("loading {size} revoked certificates: {:.1?}", start.elapsed());
        let config = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let node = identity(&Party::new("node", 2, Kind::Client, Some(&root)));
        Arc::new(config.unwrap().with_client_cert_verifier(verifier).with_cert_resolver(node))
    });
    let mut roots = RootCertStore::empty();
    roots.add(root.der.clone()).unwrap();
    for (version, kind) in [(3, Kind::Client), (1, Kind::Version1Client)] {
        let config = ClientConfig::builder_with_provider(Arc::clone(&provider)).with_safe_default_protocol_versions();
        let device = identity(&Party::new("device", 3, kind, Some(&root)));
        let mut client = config.unwrap().with_root_certificates(roots.clone()).with_client_cert_resolver(device);
        client.resumption = rustls::client::Resumption::disabled();
        let client = Arc::new(client);
        // The two servers take turns, so that other load on the machine affects both.
        let times: Vec<_> = (0..HANDSHAKES).map(|_| servers.each_ref().map(|it| handshake(&client, it))).collect();
        let [short, long] = [0, 1].map(|server| {
            let mut times: Vec<_> = times.iter().map(|pair| pair[server]).collect();
            times.sort();
            times[HANDSHAKES / 2]
        });
        let [few, many] = LIST_SIZES;
        println!(
            "X.509 version {version}, median: {short:.2?} with {few} revoked certificates, {long:.2?} with {many}"
        );
        assert!(long < short * 3 / 2, "the length of the list affects the handshake");
    }
}
