//! Certificates for the connections between nodes, which are loaded again when their files change.

use super::network::check_certificates;
use base_files::{Validity, Watch};
use base_rpc::{Rpc, Security, Tls};
use hermod_data_path::machine::certificates::PortCertificates;
use node_config::ClusterTls;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;

/// Certificates for the connections to other nodes (`clusterConfig.tls`).
pub(crate) struct NodeCertificates {
    files: ClusterTls,
    rpc: Arc<Rpc>,
    watch: Mutex<Watch>,
    loaded: Mutex<Loaded>,
}

struct Loaded {
    in_force: Tls,
    /// Reason why the files can't be used, so that the same reason is reported only once.
    refused: Option<String>,
}

impl NodeCertificates {
    pub(super) fn new(files: ClusterTls, in_force: Tls, rpc: Arc<Rpc>) -> Self {
        let watch = Mutex::new(Watch::new([&*files.cert_file, &files.key_file, &files.trust_certs_file]));
        Self { files, rpc, watch, loaded: Mutex::new(Loaded { in_force, refused: None }) }
    }
}

impl PortCertificates for NodeCertificates {
    fn reload(&self, force: bool) -> Result<bool, String> {
        let found = self.watch.lock().read(force, |_| check_certificates(&self.files).map_err(|it| it.to_string()));
        let Some(found) = found.unwrap_or_else(|busy| Some(Err(busy.to_string()))) else { return Ok(false) };
        let mut loaded = self.loaded.lock();
        match found {
            Ok(found) => {
                loaded.refused = None;
                if found.has_certificates_of(&loaded.in_force) {
                    return Ok(false);
                }
                self.rpc.set_security(Security::Tls(found.clone()));
                loaded.in_force = found;
                Ok(true)
            }
            Err(why) => {
                let is_known = loaded.refused.as_ref() == Some(&why);
                loaded.refused = Some(why.clone());
                if is_known { Ok(false) } else { Err(why) }
            }
        }
    }

    fn reload_error(&self) -> Option<String> {
        self.loaded.lock().refused.clone()
    }

    fn validity(&self) -> Option<Validity> {
        self.loaded.lock().in_force.validity()
    }

    fn cert_file(&self) -> &Path {
        &self.files.cert_file
    }
}
