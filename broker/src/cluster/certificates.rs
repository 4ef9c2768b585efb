//! Certificates for the connections between nodes, which are loaded again when their files change.

use super::network::check_certificates;
use base_files::Validity;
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
    loaded: Mutex<Loaded>,
}

struct Loaded {
    in_force: Tls,
    /// Reason why the files can't be used, so that the same reason is reported only once.
    refused: Option<String>,
}

impl NodeCertificates {
    pub(super) fn new(files: ClusterTls, in_force: Tls, rpc: Arc<Rpc>) -> Self {
        Self { files, rpc, loaded: Mutex::new(Loaded { in_force, refused: None }) }
    }
}

impl PortCertificates for NodeCertificates {
    fn reload_if_changed(&self) -> Result<bool, String> {
        let found = check_certificates(&self.files);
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
            Err(error) => {
                let why = error.to_string();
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
