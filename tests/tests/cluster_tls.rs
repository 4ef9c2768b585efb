//! Test of a cluster whose nodes have certificates, but no secret.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);

/// Writes an authority and a certificate of a node to `directory`. Returns the settings with which nodes use them, and
/// no secret.
fn certificates(directory: &Path) -> io::Result<Vec<String>> {
    let mut authority = CertificateParams::new(Vec::new()).map_err(io::Error::other)?;
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let authority = CertifiedIssuer::self_signed(authority, key).map_err(io::Error::other)?;
    let key = KeyPair::generate().map_err(io::Error::other)?;
    let node = CertificateParams::new(vec!["hermod-cluster".to_owned()]).map_err(io::Error::other)?;
    let node = node.signed_by(&key, &authority).map_err(io::Error::other)?;
    let mut settings = vec!["-DclusterConfig.secret=".to_owned()];
    for (setting, pem) in
        [("certFile", node.pem()), ("keyFile", key.serialize_pem()), ("trustCertsFile", authority.pem())]
    {
        let file = directory.join(setting);
        fs::write(&file, pem)?;
        settings.push(format!("-DclusterConfig.tls.{setting}={}", file.display()));
    }
    Ok(settings)
}

#[test]
fn a_program_without_a_certificate_can_neither_join_nor_evict_a_node() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), TempDir::new()?);
    let setup = ClusterSetup { arguments: certificates(scratch.path())?, ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let status: serde_json::Value = serde_json::from_str(&cluster.get(0, "/cluster")?.1)?;
    let victim = status["me"].as_str().unwrap_or_default().to_owned();

    // The fourth node knows the addresses and the name of the cluster, but has no certificate.
    cluster.change_arguments(vec!["-DclusterConfig.secret=".to_owned()]);
    cluster.launch_with_seeds(3, &[0, 1, 2, 3])?;
    hermod_tests::wait_until("the nodes refuse the stranger", LIMIT, || {
        Ok(fs::read_to_string(cluster.log(1))?.contains("has no valid certificate of this cluster"))
    })?;
    // A node gossips before it opens its HTTP port.
    hermod_tests::wait_until("the stranger answers over HTTP", LIMIT, || Ok(cluster.get(3, "/health").is_ok()))?;
    let (code, printed) = cluster.run(3, &["evict", &victim, "--force"])?;
    assert!(code != Some(0) && printed.contains("does not know node"), "{printed}");
    for node in 0..3 {
        hermod_tests::wait_until("the node is ready", LIMIT, || Ok(cluster.get(node, "/ready")?.0 == 200))?;
        let status = cluster.get(node, "/cluster")?.1;
        assert!(!status.contains("\"evicted\":true"), "{status}");
    }
    Ok(())
}
