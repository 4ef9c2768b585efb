//! Revokes a CA whose expired predecessor is still trusted. Its devices must lose their connections and wills (P8).
//! Also checks that no certificate admits a client with another user's JWT.

use super::access::SPREADS;
use super::denied_wills::{FOR_EVER, USERS, end_listed_sessions, restart_with, with_will};
use super::names::{JWT_SECRET, handshake, sign};
use super::site::{Site, TIMEOUT};
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use crate::{Client, tls_client};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType, IsCa, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::json;
use std::error::Error;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

const PORT: u16 = 8884;
/// Port of a listener whose clients need a JWT for the name in their certificate.
const JWT_PORT: u16 = 8885;
/// Serial number of the upper CA of the first of the [`USERS`].
const REVOKED: u64 = 10;

type Failure = Box<dyn Error + Send + Sync>;
type Party = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str, serial: u64, is_ca: IsCa) -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(["localhost".to_owned()])?;
    params.distinguished_name.push(DnType::CommonName, name);
    (params.serial_number, params.is_ca) = (Some(serial.into()), is_ca);
    Ok(params)
}

fn list(issuer: &Party, revoked: Option<u64>) -> Result<String, rcgen::Error> {
    let since = date_time_ymd(2020, 1, 1);
    let entry = |serial: u64| RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: since,
        reason_code: None,
        invalidity_date: None,
    };
    let params = CertificateRevocationListParams {
        this_update: since,
        next_update: date_time_ymd(4000, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: revoked.into_iter().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params.signed_by(issuer)?.pem()
}

/// Writes a root, a certificate for the nodes, and two nested CAs and a certificate for each of the [`USERS`].
pub(super) fn write_files(directory: &Path) -> Result<(), Failure> {
    let owner = directory.file_name().unwrap_or_default().display();
    let authority =
        |name: &str, serial| params(&format!("{name} in {owner}"), serial, IsCa::Ca(BasicConstraints::Unconstrained));
    let certify = |name: &str, issuer: &Party| -> Result<(), Failure> {
        let key = KeyPair::generate()?;
        let certificate = params(name, 2, IsCa::ExplicitNoCa)?.signed_by(&key, issuer)?;
        Ok(fs::write(directory.join(name).with_extension("pem"), certificate.pem() + &key.serialize_pem())?)
    };
    let root = Party::self_signed(authority("root", 1)?, KeyPair::generate()?)?;
    certify("nodes", &root)?;
    let (mut trusted, mut lists) = (root.pem(), String::new());
    for (user, serial) in USERS.into_iter().zip(REVOKED..) {
        let (name, key) = (format!("factory of {user}"), KeyPair::generate()?);
        let mut expired = authority(&name, 100 + serial)?;
        expired.not_after = date_time_ymd(2020, 1, 1);
        trusted += &expired.signed_by(&key, &root)?.pem();
        let factory = Party::signed_by(authority(&name, serial)?, key, &root)?;
        let line = Party::signed_by(authority(&format!("line of {user}"), 3)?, KeyPair::generate()?, &factory)?;
        trusted += &(factory.pem() + &line.pem());
        lists += &(list(&factory, None)? + &list(&line, None)?);
        certify(user, &line)?;
    }
    fs::write(directory.join("trusted.pem"), trusted)?;
    fs::write(directory.join("staff.secret"), JWT_SECRET.to_uppercase())?;
    fs::write(directory.join("revoking.crl"), list(&root, Some(REVOKED))? + &lists)?;
    fs::write(directory.join("lenient.crl"), list(&root, None)? + &lists)?;
    Ok(use_lists(directory, "lenient.crl")?)
}

fn use_lists(directory: &Path, name: &str) -> io::Result<()> {
    // A node that starts meanwhile must not read half a file.
    fs::copy(directory.join(name), directory.join("draft"))?;
    fs::rename(directory.join("draft"), directory.join("current.crl"))
}

/// Returns the arguments that give a node the listeners for these certificates.
pub(super) fn listener_arguments(directory: &Path) -> Vec<String> {
    let file = |name: &str| directory.join(name).display().to_string();
    let jwt = |secret| json!({"jwt": {"secret": file(secret), "audience": "mqtt"}});
    let with_jwts = json!([jwt("staff.secret"), {"certificate": {"password": true}}, jwt("jwt.secret")]);
    let listeners = [("devices", PORT, "certificate".to_owned()), ("signed", JWT_PORT, with_jwts.to_string())];
    let settings = listeners.into_iter().flat_map(|(name, port, providers)| {
        let values = [
            ("protocol", "tls".to_owned()),
            ("host", "0.0.0.0".to_owned()),
            ("port", port.to_string()),
            ("auth.providers", providers),
            ("sslConfig.clientAuth", "REQUIRED".to_owned()),
            ("sslConfig.certFile", file("nodes.pem")),
            ("sslConfig.keyFile", file("nodes.pem")),
            ("sslConfig.trustCertsFile", file("trusted.pem")),
            ("sslConfig.crlFile", file("current.crl")),
        ];
        values.map(|(key, value)| format!("-DmqttServiceConfig.server.listeners.{name}.{key}={value}"))
    });
    settings.collect()
}

fn client_config(directory: &Path, user: &str) -> Result<Arc<ClientConfig>, Failure> {
    let (own, mut roots) = (fs::read(directory.join(user).with_extension("pem"))?, RootCertStore::empty());
    roots.add(CertificateDer::from_pem_slice(&fs::read(directory.join("trusted.pem"))?)?)?;
    let (certificate, key) = (CertificateDer::from_pem_slice(&own)?, PrivateKeyDer::from_pem_slice(&own)?);
    Ok(Arc::new(tls_client(roots)?.with_client_auth_cert(vec![certificate], key)?))
}

/// Revokes a CA that all nodes trust.
pub(super) fn revoke(site: &mut Site<'_>) -> io::Result<()> {
    let (directory, node) = (site.cluster.directory().to_owned(), site.draw_working()?);
    revoke_at(site, &directory, node, &site.members.clone())
}

/// Revokes a CA that only one node trusts. The others have a listener with the same name, and must ask that node.
pub(super) fn revoke_at_one_node(site: &mut Site<'_>) -> io::Result<()> {
    let (shared, node, arguments) = (site.cluster.directory().to_owned(), site.draw_working()?, site.arguments.clone());
    let own = shared.join(site.fresh_name());
    fs::create_dir(&own)?;
    fs::copy(shared.join("jwt.secret"), own.join("jwt.secret"))?;
    write_files(&own).map_err(io::Error::other)?;
    let replaced = listener_arguments(&shared);
    let kept = arguments.iter().filter(|it| !replaced.contains(it)).cloned();
    restart_with(site, node, kept.chain(listener_arguments(&own)).collect())?;
    revoke_at(site, &own, node, &[node])?;
    restart_with(site, node, arguments)
}

/// Leaves wills at `node`, and revokes a CA in the files of `directory`, which all `nodes` use.
fn revoke_at(site: &mut Site<'_>, directory: &Path, node: usize, nodes: &[usize]) -> io::Result<()> {
    let [removed, kept] = USERS.map(|user| client_config(directory, user).map_err(io::Error::other));
    let (removed, kept) = (removed?, kept?);
    let at = |site: &Site<'_>, node| SocketAddr::new(site.cluster.mqtt(node).ip(), PORT);
    let connect = |at, config, connect: &Connect<'_>| Client::over(handshake(at, config)?, connect);
    let admits = |at, config| connect(at, config, &Connect::clean(Level::V5, "")).and_then(Client::disconnect).is_ok();
    // A refusal proves nothing unless the other device is admitted.
    let differs = |site: &Site<'_>, is_admitted: bool| {
        let mut addresses = nodes.iter().map(|node| at(site, *node));
        addresses.find(|at| admits(*at, &removed) != is_admitted || !admits(*at, &kept))
    };
    site.until(TIMEOUT, |site| Ok(differs(site, true).map(|at| format!("{at} refuses a valid certificate"))))?;
    borrow_jwt(site, node, &kept)?;
    for (user, config) in USERS.into_iter().zip([&removed, &kept]) {
        drop(connect(at(site, node), config, &with_will(user, &format!("last/{user}"), FOR_EVER))?);
    }
    let mut connected = connect(at(site, node), &removed, &Connect::clean(Level::V5, "certified"))?;

    use_lists(directory, "revoking.crl")?;
    site.require(Breach::Access, TIMEOUT, |site| {
        Ok(differs(site, false).map(|at| format!("{at} does not tell a revoked CA from a valid one")))
    })?;
    site.require(Breach::Access, SPREADS, |_| {
        Ok(connected.drain().is_ok().then(|| "a client of a revoked CA is still connected".to_owned()))
    })?;
    end_listed_sessions(site)?;
    use_lists(directory, "lenient.crl")
}

/// Logs in with the JWT of another user. It has the wrong signature for the provider before `certificate`.
fn borrow_jwt(site: &mut Site<'_>, node: usize, config: &Arc<ClientConfig>) -> io::Result<()> {
    let (at, jwt) =
        (SocketAddr::new(site.cluster.mqtt(node).ip(), JWT_PORT), sign(json!({"aud": "mqtt", "sub": "ann"})));
    let connect = Connect { login: Some(("ann", &jwt)), ..Connect::clean(Level::V5, "") };
    if Client::refused_over(handshake(at, config)?, &connect)? == 0 {
        site.load.report(Breach::Access, format!("{at} admits a certificate with the JWT of another user"));
    }
    Ok(())
}
