//! Reads and checks the section `clusterConfig`: the addresses of this node and of other nodes, and the secret or
//! certificates that protect the cluster.

use crate::leaf::{scalar_text, texts};
use crate::name::{Labels, Word};
use crate::path::expand;
use crate::section::{Leaf, section};
use crate::{Secret, Source, Sources, Violation, Warning};
use serde_yaml::Value;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Minimum length of a cluster secret in bytes; a shorter one can be guessed.
const SECRET_MIN: usize = 16;

section! {
    /// Settings for a cluster as written in the file. [`Cluster`] is the checked result.
    ClusterConfig {
        /// Cluster name. Nodes join each other only if their cluster names match.
        env: Option<String> = None, "env";
        /// Human-readable node name, such as `hall-2`: up to 63 letters, digits, `-`, `_` and `.`. It appears in the
        /// dashboard, command output and logs, and commands accept it as an argument. Empty: the address is shown
        /// instead.
        name: Option<Word> = None, "name";
        /// Node labels for use by balancers, such as `{rack: a}`. ReplicaCntBalancer can use them to spread voters
        /// across racks (spreadVotersOver).
        labels: Labels = Labels::default(), "labels";
        /// Address at which clients reach this node or its node group, such as `blue.example.org:8883`. Other nodes
        /// send it as the Server Reference when they redirect an MQTT 5.0 client here, either because they do not serve
        /// its tenant (docs/tenants.md) or because they are in a standby region (docs/regions.md).
        client_address: Option<String> = None, "clientAddress";
        /// IP address to bind, for both UDP and TCP. `*` binds all IPv4 addresses and requires advertiseHost. Empty:
        /// 127.0.0.1.
        ///
        /// An address that other machines can reach requires secret, tls or `insecure: true`.
        host: Option<String> = None, "host";
        /// Cluster port, for both UDP and TCP. 0: the node runs standalone.
        port: u16 = 0, "port" in 0..=65_535;
        /// IP address or DNS name at which other nodes reach this one, if it differs from host.
        advertise_host: Option<String> = None, "advertiseHost";
        /// Seed nodes to contact at startup, as a list or comma-separated string of `host:port`. The node retries until
        /// one responds. Use the same list on all nodes; it may include the node itself.
        ///
        /// If this key and clusterDomainName are both empty, a node without data bootstraps a cluster by itself, unless
        /// a running cluster contacts it within 6 s.
        seed_endpoints: Vec<Endpoint> = Vec::new(), "seedEndpoints";
        /// DNS name that resolves to additional seeds. They must use the same port as this node.
        cluster_domain_name: Option<String> = None, "clusterDomainName";
        /// Shared cluster secret of at least 16 bytes, given as a literal, `file:PATH` or `env:NAME`. Generate one with
        /// `openssl rand -hex 32`.
        secret: Option<SecretText> = None, "secret";
        /// A second secret to accept while you rotate the secret with a rolling restart (docs/cluster.md).
        other_secret: Option<SecretText> = None, "otherSecret";
        /// Number of nodes in a new cluster. A node without data bootstraps a cluster only after a majority of these
        /// nodes have found each other, even if clusterDomainName does not list any other node yet. This keeps a node
        /// that has lost its disk from starting a second, empty cluster while the others are down. The Helm chart sets
        /// this key.
        expected_nodes: u16 = 1, "expectedNodes" in 1..=1000;
        /// Whether to rebalance clients automatically, for example after a rolling restart. If this node has far more
        /// clients than the others for two minutes, it gradually disconnects the excess, as `hermod rebalance` does
        /// (docs/maintenance.md).
        rebalance: bool = false, "rebalance";
        /// Mutual TLS (mTLS) between nodes. Set all three PEM files or none. Without a secret, nodes encrypt their UDP
        /// packets with random keys that they exchange over TLS. Changed files are reloaded without a restart, as for
        /// tlsListener.
        tls: ClusterTlsConfig = ClusterTlsConfig::default(), "tls";
        /// Multiplier for all timeouts between nodes. Use the same value on all nodes. 1 allows a round-trip time of
        /// 250 ms; add 1 for each additional 250 ms. Failure detection slows down by the same factor.
        timing_factor: u32 = 1, "timingFactor" in 1..=10;
        /// Allows a cluster port with neither a secret nor certificates. Anyone who can reach it can join and read all
        /// data.
        insecure: bool = false, "insecure";
    }
}

section! {
    /// Certificates of a node for connections to other nodes.
    ClusterTlsConfig {
        /// This node's certificate chain, leaf certificate first.
        cert_file: Option<PathBuf> = None, "certFile";
        /// The certificate's unencrypted private key.
        key_file: Option<PathBuf> = None, "keyFile";
        /// CA certificates used to verify other nodes.
        trust_certs_file: Option<PathBuf> = None, "trustCertsFile";
    }
}

/// Checked settings for a node in a cluster. DNS names are not resolved yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// Name of the environment. Nodes with different names never form a cluster.
    pub env: String,
    /// Address and port to bind, UDP and TCP.
    pub bind: SocketAddr,
    /// Address at which other nodes reach this one.
    pub advertise: Endpoint,
    /// Addresses of nodes that this node contacts until one answers, without a time limit. If it is empty and `domain`
    /// is not set, this node waits until others contact it.
    pub seeds: Vec<Endpoint>,
    /// DNS name that is resolved repeatedly; each address that it returns is a node.
    pub domain: Option<Endpoint>,
    /// Factor for all timeouts between nodes.
    pub timing_factor: u32,
    /// Secret and certificates that protect the cluster.
    pub protection: Protection,
}

/// Secret and certificates that protect a cluster from other machines.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Protection {
    /// Secret that all nodes share. It encrypts the UDP packets, and also the TCP connections if `tls` is not set.
    pub secret: Option<Secret>,
    /// Second secret that is accepted while the secret is being changed; requires `secret`.
    pub other_secret: Option<Secret>,
    /// Certificates for the TCP connections between nodes.
    pub tls: Option<ClusterTls>,
}

/// Certificates of a node. Both ends of a connection check each other. Relative paths are already joined to
/// [`Inputs::directory`](crate::Inputs::directory).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterTls {
    /// Certificate chain of this node, its own certificate first.
    pub cert_file: PathBuf,
    /// Private key of the certificate.
    pub key_file: PathBuf,
    /// Certificate authorities, one of which must have signed the certificate of each node.
    pub trust_certs_file: PathBuf,
}

/// Address of a node as `host:port`. The host is an IP address or a DNS name; IPv6 addresses are in brackets.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// IP address or DNS name.
    pub host: String,
    /// Port number, from 1.
    pub port: u16,
}

/// Reason why a text is not a valid `host:port`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EndpointError {
    /// The text contains no port.
    #[error("{0:?} has no port")]
    NoPort(String),
    /// The port is not a number from 1 to 65535.
    #[error("{0:?} must have a port from 1 to 65535")]
    Port(String),
    /// The host is neither an IP address nor a DNS name.
    #[error("{0:?} has a host that is neither an IP address nor a DNS name")]
    Host(String),
}

impl FromStr for Endpoint {
    type Err = EndpointError;

    fn from_str(text: &str) -> Result<Self, EndpointError> {
        let (host, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((host, rest)) => {
                let port = rest.strip_prefix(':').ok_or_else(|| EndpointError::NoPort(text.into()))?;
                host.parse::<std::net::Ipv6Addr>().map_err(|_| EndpointError::Host(text.into()))?;
                (host, port)
            }
            None => {
                let (host, port) = text.rsplit_once(':').ok_or_else(|| EndpointError::NoPort(text.into()))?;
                if !is_host(host) || host.contains(':') {
                    return Err(EndpointError::Host(text.into()));
                }
                (host, port)
            }
        };
        let port = port.parse().ok().filter(|port| *port != 0).ok_or_else(|| EndpointError::Port(text.into()))?;
        Ok(Self { host: host.into(), port })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

impl Endpoint {
    /// Returns whether the text names this machine: `localhost` or a loopback address.
    fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }
}

/// Returns whether a text is an IP address or a host name. Names consist of letters, digits, `-` and `_` between dots:
/// RFC 1123 §2.1, extended by the underscores that container platforms use.
fn is_host(text: &str) -> bool {
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    // A text that consists of digits and dots is meant as an IP address, so it is not accepted as a name.
    let numeric = name.chars().all(|c| c.is_ascii_digit() || c == '.');
    text.parse::<IpAddr>().is_ok() || (!numeric && name.len() <= 253 && name.split('.').all(label))
}

impl Leaf for Vec<Endpoint> {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let texts = texts(value).ok_or("host:port, or a list of them")?;
        *self = texts
            .iter()
            .map(|text| text.parse())
            .collect::<Result<_, EndpointError>>()
            .map_err(|error| format!("host:port, or a list of them, but {error}"))?;
        Ok(())
    }

    fn get(&self) -> Value {
        match self.as_slice() {
            [] => Value::Null,
            [one] => Value::String(one.to_string()),
            all => Value::Sequence(all.iter().map(|one| Value::String(one.to_string())).collect()),
        }
    }
}

/// A secret as written in the configuration: the secret itself, or a reference to it (`file:PATH` or `env:NAME`).
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretText(String);

impl SecretText {
    fn is_reference(&self) -> bool {
        self.0.starts_with("file:") || self.0.starts_with("env:")
    }

    pub(crate) fn resolve(&self, directory: &Path, environment: &[(String, String)]) -> Result<Secret, String> {
        let secret = if let Some(path) = self.0.strip_prefix("file:") {
            let path = directory.join(expand(path).map_err(|allowed| format!("the path must be {allowed}"))?);
            Secret::read(&path).map_err(|error| error.to_string())?
        } else if let Some(name) = self.0.strip_prefix("env:") {
            let (_, value) = environment
                .iter()
                .find(|(known, _)| known == name)
                .ok_or_else(|| format!("there is no environment variable {name}"))?;
            Secret::from_line(value)
        } else {
            Secret::new(self.0.clone())
        };
        match secret.expose().len() {
            0..SECRET_MIN => {
                Err(format!("a secret must have at least {SECRET_MIN} bytes, because a shorter one can be guessed"))
            }
            _ => Ok(secret),
        }
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_reference() { &self.0 } else { "***" })
    }
}

impl Leaf for SecretText {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        self.0 = scalar_text(value).ok_or("a text, file:PATH or env:NAME")?;
        Ok(())
    }

    fn get(&self) -> Value {
        Value::String(format!("{self:?}"))
    }

    fn is_secret(&self) -> bool {
        true
    }
}

/// Checks the settings for a cluster. Returns `None` if the node is to run alone, or if there are mistakes, which are
/// added to `violations`.
pub(crate) fn resolve(
    config: &ClusterConfig,
    sources: &Sources,
    directory: &Path,
    environment: &[(String, String)],
    violations: &mut Vec<Violation>,
    warnings: &mut Vec<Warning>,
) -> Option<Cluster> {
    let wanted = config.port != 0
        || config.host.is_some()
        || config.advertise_host.is_some()
        || !config.seed_endpoints.is_empty()
        || config.cluster_domain_name.is_some();
    if !wanted {
        for (key, set) in [("secret", config.secret.is_some()), ("insecure", config.insecure)] {
            if set {
                let (key, message) =
                    (path(key), "this setting has no effect: without clusterConfig.port this node runs alone".into());
                warnings.push(Warning { source: sources.of(&key), key, message });
            }
        }
        return None;
    }
    let before = violations.len();
    let mut check = Check { config, sources, directory, environment, violations, warnings };
    let cluster = check.cluster();
    if check.violations.len() == before { cluster } else { None }
}

fn path(key: &str) -> String {
    format!("clusterConfig.{key}")
}

struct Check<'a> {
    config: &'a ClusterConfig,
    sources: &'a Sources,
    directory: &'a Path,
    environment: &'a [(String, String)],
    violations: &'a mut Vec<Violation>,
    warnings: &'a mut Vec<Warning>,
}

impl Check<'_> {
    fn violate(&mut self, key: &str, value: Option<String>, message: impl Into<String>) {
        let key = path(key);
        self.violations.push(Violation { source: self.source(&key), key, value, message: message.into() });
    }

    fn warn(&mut self, key: &str, message: impl Into<String>) {
        let key = path(key);
        self.warnings.push(Warning { source: self.source(&key), key, message: message.into() });
    }

    /// Returns the source of a key of `clusterConfig`, for example its line in the file. If the key was not set,
    /// returns the source of another key that makes this node part of a cluster, such as `port`.
    fn source(&self, key: &str) -> Source {
        let others = ["port", "host", "seedEndpoints", "clusterDomainName", "advertiseHost"];
        std::iter::once(self.sources.of(key))
            .chain(others.iter().map(|key| self.sources.of(&path(key))))
            .find(|source| *source != Source::Default)
            .unwrap_or(Source::Default)
    }

    fn cluster(&mut self) -> Option<Cluster> {
        let config = self.config;
        if config.port == 0 {
            self.violate(
                "port",
                Some("0".into()),
                "must be from 1 to 65535: other nodes must know this UDP and TCP port",
            );
        }
        let bind = self.bind();
        let advertise = bind.and_then(|bind| self.advertise(bind));
        if let Some(name) = &config.cluster_domain_name
            && (!is_host(name) || name.parse::<IpAddr>().is_ok())
        {
            self.violate("clusterDomainName", Some(name.clone()), "must be a DNS name, without a port");
        }
        let protection = self.protection();
        let (bind, advertise, protection) = (bind?, advertise?, protection?);
        self.reach(bind, &advertise, &protection);
        Some(Cluster {
            env: config.env.clone().unwrap_or_default(),
            bind: SocketAddr::new(bind, config.port),
            advertise,
            seeds: config.seed_endpoints.clone(),
            domain: config.cluster_domain_name.clone().map(|host| Endpoint { host, port: config.port }),
            timing_factor: config.timing_factor,
            protection,
        })
    }

    fn bind(&mut self) -> Option<IpAddr> {
        let host = self.config.host.as_deref();
        let address = match host {
            None | Some("localhost") => Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
            Some("*") => Some(IpAddr::V4(Ipv4Addr::UNSPECIFIED)),
            Some(text) => text.parse().ok(),
        };
        if address.is_none() {
            let message =
                "must be one IP address of this machine, or `*`; set a DNS name as clusterConfig.advertiseHost";
            self.violate("host", host.map(str::to_owned), message);
        }
        address
    }

    fn advertise(&mut self, bind: IpAddr) -> Option<Endpoint> {
        let port = self.config.port;
        let Some(host) = &self.config.advertise_host else {
            if bind.is_unspecified() {
                let message = "must be the address at which other nodes reach this one, because clusterConfig.host \
                    stands for all addresses";
                self.violate("advertiseHost", None, message);
                return None;
            }
            return Some(Endpoint { host: bind.to_string(), port });
        };
        if !is_host(host) {
            self.violate("advertiseHost", Some(host.clone()), "must be an IP address or a DNS name, without a port");
            return None;
        }
        if host.parse::<IpAddr>().is_ok_and(|address| address.is_unspecified()) {
            self.violate("advertiseHost", Some(host.clone()), "must be an address at which other nodes reach this one");
            return None;
        }
        Some(Endpoint { host: host.clone(), port })
    }

    fn secret(&mut self, key: &str, text: Option<&SecretText>) -> Option<Secret> {
        match text?.resolve(self.directory, self.environment) {
            Ok(secret) => Some(secret),
            Err(message) => {
                self.violate(key, None, message);
                None
            }
        }
    }

    fn protection(&mut self) -> Option<Protection> {
        let before = self.violations.len();
        let secret = self.secret("secret", self.config.secret.as_ref());
        let other_secret = self.secret("otherSecret", self.config.other_secret.as_ref());
        if self.config.secret.is_none() && other_secret.is_some() {
            self.violate(
                "otherSecret",
                None,
                "otherSecret needs clusterConfig.secret: a node sends with secret, and only accepts otherSecret",
            );
        }
        let tls = &self.config.tls;
        let files =
            [("certFile", &tls.cert_file), ("keyFile", &tls.key_file), ("trustCertsFile", &tls.trust_certs_file)];
        let mut found = Vec::new();
        if files.iter().any(|(_, file)| file.is_some()) {
            for (key, file) in files {
                let key = format!("tls.{key}");
                let Some(file) = file else {
                    self.violate(
                        &key,
                        None,
                        "must name a PEM file: TLS between nodes needs certFile, keyFile and trustCertsFile",
                    );
                    continue;
                };
                let full = self.directory.join(file);
                match std::fs::File::open(&full).and_then(|file| file.metadata()) {
                    Ok(metadata) if metadata.is_file() => found.push(full),
                    Ok(_) => self.violate(&key, Some(file.display().to_string()), "the path is not a file"),
                    Err(error) => {
                        self.violate(
                            &key,
                            Some(file.display().to_string()),
                            format!("the file cannot be read: {error}"),
                        );
                    }
                }
            }
        }
        let tls = <[PathBuf; 3]>::try_from(found).ok();
        let tls =
            tls.map(|[cert_file, key_file, trust_certs_file]| ClusterTls { cert_file, key_file, trust_certs_file });
        (self.violations.len() == before).then_some(Protection { secret, other_secret, tls })
    }

    /// Checks the configured addresses, without connecting to them. Other machines must not be able to join an
    /// unprotected cluster. This node and its seed nodes (`seedEndpoints`) must be able to reach each other.
    fn reach(&mut self, bind: IpAddr, advertise: &Endpoint, protection: &Protection) {
        let config = self.config;
        let only_here = bind.to_canonical().is_loopback();
        let protected = protection.secret.is_some() || protection.tls.is_some();
        if !only_here && !protected {
            if config.insecure {
                self.warn(
                    "insecure",
                    "every machine that can reach the cluster port can join the cluster and read all data",
                );
            } else {
                let message = "other machines can reach this node, so it needs clusterConfig.secret or \
                    clusterConfig.tls; or set `insecure: true` if every machine that can reach the port may join";
                self.violate("host", Some(bind.to_string()), message);
            }
        } else if config.insecure && protected {
            self.warn(
                "insecure",
                "this setting has no effect, because clusterConfig.secret or clusterConfig.tls is set",
            );
        }
        let elsewhere = config.seed_endpoints.iter().find(|seed| !seed.is_loopback());
        if let (true, Some(seed)) = (only_here, elsewhere) {
            let message = format!("only this machine can reach the node, but the seed {seed} is not on it");
            if config.host.is_none() {
                self.violate("host", None, format!("must be an address of this machine: without it, {message}"));
            } else if seed.host.parse::<IpAddr>().is_ok() {
                self.violate("host", Some(bind.to_string()), message);
            }
        }
        if !only_here && advertise.is_loopback() {
            self.warn(
                "advertiseHost",
                format!(
                    "{} means the local machine on every node, so other nodes can't reach this one",
                    advertise.host
                ),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_read_and_written() {
        for text in ["10.0.0.1:8899", "node-1.example.org:1", "[::1]:65535", "hermod_node1:8899"] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), text);
        }
        for (bad, want) in [
            ("n1", "no port"),
            ("n1:", "from 1 to 65535"),
            ("n1:0", "from 1 to 65535"),
            ("n1:70000", "from 1 to 65535"),
            (":8899", "neither"),
            ("10.0.0.300:1", "neither"),
            ("a b:1", "neither"),
            ("::1:8899", "neither"),
            ("[::1]8899", "no port"),
            ("[n1]:8899", "neither"),
            ("http://n1:8899", "neither"),
        ] {
            assert!(bad.parse::<Endpoint>().unwrap_err().to_string().contains(want), "{bad}");
        }
    }
}
