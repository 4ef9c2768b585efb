//! The configuration file of a new node, and the commands that start it.

use super::host::Host;
use super::{CA_CERTIFICATE, CERTIFICATE, CONFIG, KEY, SECRET};
use base_types::shell;
use serde_json::json;
use std::path::{Path, PathBuf};

const CLUSTER_PORT: u16 = 8899;
const SYSTEM_CONFIG: &str = "/etc/hermod";
const ON_A_NODE: &str = ", on any of the hosts";

/// Place from which the nodes will read their files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// All nodes run on this machine, from their subdirectories of this absolute path.
    Local(PathBuf),
    /// Each directory is copied to its host, and is the node's working directory there.
    Portable,
    /// The files are installed where the systemd service expects them.
    System,
}

/// Returns the name of a node and of its directory.
pub(super) fn node_name(index: usize) -> String {
    format!("node-{}", index + 1)
}

impl Layout {
    /// Returns the configuration file of the node at `hosts[index]`.
    pub(super) fn config(&self, hosts: &[Host], index: usize) -> String {
        let (host, name) = (&hosts[index], node_name(index));
        let (files, data) = match self {
            Self::Local(root) => (root.join(&name), root.join(&name).join("data")),
            Self::Portable => (PathBuf::new(), "data".into()),
            Self::System => (SYSTEM_CONFIG.into(), crate::node::SYSTEM_DATA.into()),
        };
        // A JSON string is a YAML string.
        let path = |file| json!(files.join(file).to_string_lossy());
        let (data, certificate, key) = (json!(data.to_string_lossy()), path(CERTIFICATE), path(KEY));
        let secret = json!(format!("file:{}", files.join(SECRET).display()));
        let seeds = json!(hosts.iter().map(|host| host.with_port(CLUSTER_PORT).to_string()).collect::<Vec<_>>());
        let (public, private) = match host.is_loopback() {
            true => (host.to_string(), host.to_string()),
            false => ("*".to_owned(), "127.0.0.1".to_owned()),
        };
        let address = match host {
            Host::Address(address) => format!("host: \"{address}\""),
            Host::Name(name) => format!("host: \"*\"\n  advertiseHost: \"{name}\""),
        };
        format!(
            r#"# Written by `hermod init`. `hermod config print` lists all keys.
dataDir: {data}

clusterConfig:
  env: hermod
  name: {name}
  {address}
  port: {CLUSTER_PORT}
  seedEndpoints: {seeds}
  secret: {secret}

mqttServiceConfig:
  server:
    tlsListener:
      enable: true
      host: "{public}"
      sslConfig: {{certFile: {certificate}, keyFile: {key}}}
    # MQTT without TLS, for programs on this machine
    tcpListener: {{host: "{private}"}}
    wsListener: {{enable: false}}

# Dashboard, API and health checks
apiServerConfig: {{host: "{private}"}}

# Each client needs a user from `hermod user add`.
auth: {{providers: [clusterUsers]}}
"#
        )
    }

    /// Returns the commands that start the nodes from `directory`, and connect the first client.
    pub(super) fn next_steps(&self, program: &str, directory: &Path, hosts: &[Host], has_ca: bool) -> String {
        let word = |path: PathBuf| shell(&path.to_string_lossy());
        let (mut copies, mut starts) = (String::new(), String::new());
        for (index, host) in hosts.iter().enumerate() {
            let (name, own) = (node_name(index), directory.join(node_name(index)));
            let target = if host.is_ipv6() { format!("'[{host}]:'") } else { format!("{host}:") };
            copies += &format!("  scp -rp {} {target}\n", word(own.clone()));
            starts += &match self {
                Self::Local(_) => {
                    format!("  {program} start -c {} 2> {} &\n", word(own.join(CONFIG)), word(own.join("log")))
                }
                Self::Portable => format!("  cd {name} && hermod start -c {CONFIG}    # on {host}\n"),
                Self::System => format!(
                    "  sudo install -g hermod -m 0640 {name}/* {SYSTEM_CONFIG} && rm -r {name} && \
                     sudo systemctl restart --no-block hermod    # on {host}\n"
                ),
            };
        }
        let copies = format!(
            "Open port {CLUSTER_PORT} (TCP and UDP) between the hosts, and port 8883 (TCP) for clients. Copy each \
             directory to its host:\n{copies}\n"
        );
        let first = hosts.first().map(Host::to_string).unwrap_or_default();
        let ca = if has_ca { word(directory.join(CA_CERTIFICATE)) } else { "YOUR_CA.pem".to_owned() };
        let (copies, place, admin, node) = match self {
            Self::Local(_) if first == "127.0.0.1" => ("", "", program, String::new()),
            Self::Local(_) => ("", "", program, format!(" -c {}", word(directory.join(node_name(0)).join(CONFIG)))),
            Self::Portable => (&*copies, ON_A_NODE, "hermod", String::new()),
            Self::System => (&*copies, ON_A_NODE, "sudo hermod", String::new()),
        };
        format!(
            "{copies}Start the nodes:\n{starts}\n\
             Check the cluster and add a user{place}:\n  {admin} status{node}\n  {admin} user add ann{node}\n\n\
             Publish over TLS:\n  {program} pub -h {first} -p 8883 --cafile {ca} -u ann -P PASSWORD -t hello -m world -q 1\n"
        )
    }
}
