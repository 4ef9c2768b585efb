//! `hermod init`: writes the configuration, the secret and the certificates for the nodes of a new cluster.

mod authority;
mod host;
mod layout;

use crate::{CheckFiles, CliError, output};
use authority::{Authority, Pem};
use clap::Args;
use host::Host;
use layout::{Layout, node_name};
use management::words::count;
use node_config::{Inputs, Secret};
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

const CONFIG: &str = "node.yml";
const SECRET: &str = "secret";
const CERTIFICATE: &str = "cert.pem";
const KEY: &str = "key.pem";
const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca.key";

const PRIVATE: u32 = 0o600;
const PUBLIC: u32 = 0o644;

/// Write the files for a new cluster
///
/// Each node gets a directory with its node.yml, the cluster secret and a TLS certificate. Clients need a password, and
/// connect over TLS on port 8883. Without --cert, a new private CA signs the certificates, which are valid for two
/// years. Existing files are never overwritten.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod init 127.0.0.1 127.0.0.2 127.0.0.3                  # three nodes on this machine
  hermod init 10.0.0.1 10.0.0.2 10.0.0.3 --system --san mqtt.example.org
  hermod init a.example.org b.example.org c.example.org --cert fullchain.pem --key privkey.pem
  hermod init 10.0.0.1 10.0.0.2 10.0.0.3 10.0.0.4 --from cluster --dir larger")]
pub struct InitArgs {
    /// IP address or DNS name of each node. For several nodes on one machine, use 127.0.0.1, 127.0.0.2 and so on
    #[arg(value_name = "HOST", required = true, value_delimiter = ',')]
    hosts: Vec<Host>,
    /// Directory to create
    #[arg(short, long, default_value = "cluster")]
    dir: PathBuf,
    /// Use the paths of the systemd service: /etc/hermod and /var/lib/hermod. Default: each node's own directory
    #[arg(long)]
    system: bool,
    /// Additional DNS name or IP address for all certificates, such as that of a load balancer. Can be repeated
    #[arg(long, value_name = "NAME", conflicts_with = "cert")]
    san: Vec<Host>,
    /// Use this certificate chain (PEM) instead of a private CA. Give one for all hosts, or one for each
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Vec<PathBuf>,
    /// Private key (PEM) for each --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Vec<PathBuf>,
    /// Reuse the secret and the CA in the directory of an earlier run, to add nodes or renew certificates
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
}

fn read(path: &Path) -> Result<String, CliError> {
    base_files::read(path).map_err(|error| CliError::File(format!("{}: {error}", path.display())))
}

fn write(path: &Path, content: &str, mode: u32) -> Result<(), CliError> {
    let file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path);
    let written = file.and_then(|mut file| file.write_all(content.as_bytes()));
    written.map_err(CliError::io(format!("cannot write {}", path.display())))
}

fn not_signed(error: rcgen::Error) -> CliError {
    CliError::File(format!("cannot create a certificate: {error}"))
}

impl InitArgs {
    /// Runs `hermod init`. `check_files` reads the new files as a node does.
    ///
    /// # Errors
    /// Fails if the directory exists, or if a node would not start with the files. Nothing is left behind then.
    pub fn run(&self, check_files: CheckFiles) -> Result<(), CliError> {
        let has_ca = self.create(check_files)?;
        let (dir, nodes) = (self.dir.display(), count(self.hosts.len() as u64, "node"));
        if self.hosts.len() == 2 {
            output::warn("two nodes have no quorum while one is down; a highly available cluster needs three");
        }
        let ca = format!(" Clients need {dir}/{CA_CERTIFICATE}. Keep {dir}/{CA_KEY} private; no node needs it.");
        let program = base_types::shell(&std::env::args().next().unwrap_or_else(|| "hermod".to_owned()));
        let steps = match self.from {
            None => self.layout()?.next_steps(&program, &self.dir, &self.hosts, has_ca),
            Some(_) => format!(
                "Start each new node from its directory. To renew the certificate of a running node, replace its \
                 {CERTIFICATE} and {KEY}.\n"
            ),
        };
        output::print(format_args!("Wrote {dir} for {nodes}.{}\n\n{steps}", if has_ca { &ca } else { "" }))
    }

    /// Creates the directory with all files, or nothing. Returns whether it has a CA.
    fn create(&self, check_files: CheckFiles) -> Result<bool, CliError> {
        let (layout, secret) = (self.layout()?, self.secret()?);
        let ca = self.cert.is_empty().then(|| self.authority()).transpose()?;
        let certificates = self.certificates(ca.as_ref())?;
        fs::create_dir(&self.dir).map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => {
                CliError::Usage(format!("{} exists already; name a new directory with --dir", self.dir.display()))
            }
            _ => CliError::io(format!("cannot create {}", self.dir.display()))(error),
        })?;
        let fill = || {
            write(&self.dir.join(SECRET), &secret, PRIVATE)?;
            if let Some(Authority { pem, .. }) = &ca {
                write(&self.dir.join(CA_CERTIFICATE), &pem.certificate, PUBLIC)?;
                write(&self.dir.join(CA_KEY), &pem.key, PRIVATE)?;
            }
            certificates.iter().enumerate().try_for_each(|(index, pem)| {
                let own = self.dir.join(node_name(index));
                let created = DirBuilder::new().mode(0o700).create(&own);
                created.map_err(CliError::io(format!("cannot create {}", own.display())))?;
                let config = layout.config(&self.hosts, index);
                // A given file may have the key next to the certificate, so that is private too.
                let files = [(CONFIG, &config), (SECRET, &secret), (CERTIFICATE, &pem.certificate), (KEY, &pem.key)];
                files.into_iter().try_for_each(|(name, content)| write(&own.join(name), content, PRIVATE))?;
                check(&own, check_files)
            })
        };
        let filled = fill();
        if filled.is_err()
            && let Err(error) = fs::remove_dir_all(&self.dir)
        {
            output::warn(format_args!("remove {} before you try again: {error}", self.dir.display()));
        }
        filled.map(|()| ca.is_some())
    }

    fn layout(&self) -> Result<Layout, CliError> {
        let hosts = &self.hosts;
        let refuse = |why: &str| Err(CliError::Usage(why.to_owned()));
        if let Some((_, host)) = hosts.iter().enumerate().find(|(index, host)| hosts[..*index].contains(host)) {
            return refuse(&format!("{host} is listed twice, but each node needs its own address"));
        }
        if hosts.iter().any(Host::is_ipv6) && !hosts.iter().all(Host::is_ipv6) {
            return refuse(
                "nodes with IPv6 addresses can't reach those with IPv4 addresses or DNS names, which use IPv4",
            );
        }
        match (hosts.iter().filter(|host| host.is_loopback()).count(), hosts.len(), self.system) {
            (0, _, true) | (1, 1, true) => Ok(Layout::System),
            (0, _, false) => Ok(Layout::Portable),
            (local, all, _) if local < all => refuse("nodes on other machines can't reach a loopback address"),
            (_, _, true) => refuse("the systemd service runs one node on each machine; leave out --system"),
            _ => std::path::absolute(&self.dir).map(Layout::Local).map_err(CliError::io("cannot resolve --dir")),
        }
    }

    /// Returns the content of the file with the cluster secret.
    fn secret(&self) -> Result<String, CliError> {
        let Some(earlier) = &self.from else {
            return Ok(format!("{}{}\n", mqtt_auth::random_password()?, mqtt_auth::random_password()?));
        };
        let secret = Secret::read(&earlier.join(SECRET)).map_err(|error| CliError::File(error.to_string()))?;
        Ok(format!("{}\n", secret.expose()))
    }

    fn authority(&self) -> Result<Authority, CliError> {
        let Some(earlier) = &self.from else { return Authority::generate().map_err(not_signed) };
        let path = earlier.join(CA_CERTIFICATE);
        let pem = Pem { certificate: read(&path)?, key: read(&earlier.join(CA_KEY))? };
        let name = base_files::certificates(&path).ok().and_then(|chain| base_files::common_name(chain.first()?));
        name.and_then(|name| Authority::open(pem, &name)).ok_or_else(|| {
            let files = format!("{CA_CERTIFICATE} and {CA_KEY} in {}", earlier.display());
            CliError::File(format!("{files} are not a CA that `hermod init` has created; use --cert and --key"))
        })
    }

    /// Returns the certificate of each node.
    fn certificates(&self, ca: Option<&Authority>) -> Result<Vec<Pem>, CliError> {
        if let Some(ca) = ca {
            let sign = |(index, host): (usize, &Host)| {
                let local = host.is_loopback().then(|| "localhost".to_owned());
                let names = [host].into_iter().chain(self.san.iter().filter(|name| *name != host));
                ca.sign(&node_name(index), names.map(Host::to_string).chain(local).collect()).map_err(not_signed)
            };
            return self.hosts.iter().enumerate().map(sign).collect();
        }
        if self.cert.len() != self.key.len() || ![1, self.hosts.len()].contains(&self.cert.len()) {
            return Err(CliError::Usage("give --cert and --key once for all hosts, or once for each".to_owned()));
        }
        let given = self.cert.iter().zip(&self.key).cycle().take(self.hosts.len());
        given.map(|(certificate, key)| Ok(Pem { certificate: read(certificate)?, key: read(key)? })).collect()
    }
}

/// Checks the files of a node where they are now, which may differ from the paths in its configuration.
fn check(directory: &Path, check_files: CheckFiles) -> Result<(), CliError> {
    let path = |name| directory.join(name).display().to_string();
    let tls = |key| format!("mqttServiceConfig.server.tlsListener.sslConfig.{key}");
    let secret = ("clusterConfig.secret".to_owned(), format!("file:{}", path(SECRET)));
    let defines = vec![secret, (tls("certFile"), path(CERTIFICATE)), (tls("keyFile"), path(KEY))];
    check_files(&node_config::load(&Inputs { file: Some(directory.join(CONFIG)), defines, ..Inputs::default() })?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::os::unix::fs::PermissionsExt;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: InitArgs,
    }

    fn init(dir: &Path, line: &str, check_files: CheckFiles) -> Result<bool, String> {
        let words = ["init", "--dir", dir.to_str().unwrap()].into_iter().chain(line.split(' '));
        let args = Line::try_parse_from(words).map_err(|error| error.to_string())?.args;
        args.create(check_files).map_err(|error| error.to_string())
    }

    #[test]
    fn nodes_on_other_hosts_share_seeds_and_a_private_secret() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("a \"b\"");
        assert_eq!(init(&dir, "192.0.2.1 B.example.org 192.0.2.3", |_| Ok(())), Ok(true));
        for (node, bind, host) in [(1, "192.0.2.1", "192.0.2.1"), (2, "0.0.0.0", "b.example.org")] {
            let directory = dir.join(format!("node-{node}"));
            let inputs = Inputs { file: Some(directory.join(CONFIG)), directory, ..Inputs::default() };
            let loaded = node_config::load(&inputs).unwrap();
            let cluster = loaded.cluster.unwrap();
            assert_eq!((cluster.bind.ip().to_string().as_str(), cluster.advertise.host.as_str()), (bind, host));
            assert_eq!(cluster.seeds[2].to_string(), "192.0.2.3:8899");
            assert_eq!(cluster.protection.secret, Secret::read(&dir.join(SECRET)).ok());
            assert!(loaded.warnings.is_empty() && loaded.config.api_server.hosts.is_loopback());
        }
        for file in [SECRET, CA_KEY, "node-3", "node-3/secret", "node-3/key.pem"] {
            assert_eq!(dir.join(file).metadata().unwrap().permissions().mode() & 0o077, 0, "{file}");
        }
    }

    #[test]
    fn nothing_is_overwritten_and_a_failure_leaves_nothing_behind() {
        let scratch = tempfile::tempdir().unwrap();
        let (first, second) = (scratch.path().join("first"), scratch.path().join("second"));
        init(&first, "[2001:db8::1] 2001:db8::2 --system", |_| Ok(())).unwrap();
        let secret = read(&first.join(SECRET)).unwrap();
        assert!(init(&first, "192.0.2.1", |_| Ok(())).unwrap_err().contains("exists already"));
        assert_eq!(read(&first.join(SECRET)).unwrap(), secret);
        for (line, why) in [
            ("localhost 127.0.0.1", "listed twice"),
            ("127.0.0.1 192.0.2.1", "loopback"),
            ("127.0.0.1 127.0.0.2 --system", "one node on each machine"),
            ("a 2001:db8::1", "IPv6"),
            ("a:1883", "without a port"),
            ("0.0.0.0", "other nodes reach"),
            ("a b c --cert 1 --cert 2 --key 1 --key 2", "once for each"),
            ("a", "unusable"),
        ] {
            let error = init(&second, line, |_| Err(CliError::File("unusable".into()))).unwrap_err();
            assert!(error.contains(why) && !second.exists(), "{line}: {error}");
        }
    }

    #[test]
    fn an_earlier_run_lends_its_secret_and_its_ca() {
        let scratch = tempfile::tempdir().unwrap();
        let [first, second, other, third] = ["1", "2", "other", "3"].map(|name| scratch.path().join(name));
        let again = format!("a b --from {}", first.display());
        init(&first, "a", |_| Ok(())).and_then(|_| init(&second, &again, |_| Ok(()))).unwrap();
        for file in [CA_CERTIFICATE, "node-1/secret"] {
            assert_eq!(read(&first.join(file)).unwrap(), read(&second.join(file)).unwrap());
        }
        init(&other, "a", |_| Ok(())).unwrap();
        fs::copy(other.join(CA_KEY), first.join(CA_KEY)).unwrap();
        assert!(init(&third, &again, |_| Ok(())).unwrap_err().contains("are not a CA"));
    }
}
