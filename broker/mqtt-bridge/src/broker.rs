//! One of the two brokers of a bridge: its addresses, and the login of the bridge there.

use crate::way::Destination;
use mqtt_client::{Options, Tls};
use mqtt_codec::{Connect, ConnectProperties, Version};
use serde::{Deserialize, Deserializer, de::Error};
use std::fmt::{self, Display};
use std::num::{NonZeroU16, NonZeroU32};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// Broker, and the login of the bridge there.
#[derive(Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Broker {
    url: Urls,
    /// Client id, if it is not the name of the bridge.
    client_id: Option<String>,
    username: Option<String>,
    password: Option<String>,
    password_file: Option<PathBuf>,
    /// Authorities that sign the certificate of the broker. Default: those that the system trusts.
    trust_certs_file: Option<PathBuf>,
    cert_file: Option<PathBuf>,
    key_file: Option<PathBuf>,
    /// Whether a certificate of X.509 version 1 is accepted, and one with the name of the host only in its subject.
    #[serde(default, deserialize_with = "parsed")]
    legacy_certificates: Option<bool>,
    /// Protocol name for the TLS extension ALPN.
    alpn: Option<String>,
    /// MQTT version. Default: 5.0, or 3.1.1 if the broker refuses that.
    protocol_version: Option<ProtocolVersion>,
    /// Whether the bridge first identifies itself as one before MQTT 5.0, as those of Mosquitto do. Default: yes.
    #[serde(default, deserialize_with = "parsed")]
    try_private: Option<bool>,
    /// Whether the session ends with the connection.
    #[serde(default, deserialize_with = "parsed")]
    clean_session: Option<bool>,
    #[serde(default, deserialize_with = "parsed")]
    keep_alive_sec: Option<u16>,
    /// Whether messages to this broker keep their RETAIN flag. Default: yes.
    #[serde(default, deserialize_with = "parsed")]
    retain: Option<bool>,
    /// Maximum rate of messages to this broker.
    #[serde(default, deserialize_with = "parsed")]
    max_messages_per_sec: Option<NonZeroU32>,
}

/// Reads a number or a flag from its text.
fn parsed<'de, D: Deserializer<'de>, T: FromStr<Err: Display>>(text: D) -> Result<Option<T>, D::Error> {
    Option::<String>::deserialize(text)?.map(|text| text.to_lowercase().parse().map_err(D::Error::custom)).transpose()
}

/// One URL, or those of several nodes, which the bridge tries in turn.
#[derive(Clone, Debug, Deserialize)]
#[serde(untagged, expecting = "`url` must be a URL such as mqtts://broker.example.org:8883, or a list of them")]
enum Urls {
    One(String),
    Many(Vec<String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
enum ProtocolVersion {
    #[serde(rename = "5.0", alias = "5")]
    V5,
    #[serde(rename = "3.1.1")]
    V4,
    #[serde(rename = "3.1")]
    V3,
}

/// Shows no password.
impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.url, f)
    }
}

impl Broker {
    pub(super) fn urls(&self) -> &[String] {
        match &self.url {
            Urls::One(url) => std::slice::from_ref(url),
            Urls::Many(urls) => urls,
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let names_certificates = self.trust_certs_file.is_some() || self.cert_file.is_some();
        for url in self.urls() {
            if !Target::parse(url)?.is_tls && names_certificates {
                return Err(format!("url {url:?} is not encrypted, although certificates are named; write mqtts://"));
            }
            if !Target::parse(url)?.is_tls && self.alpn.is_some() {
                return Err(format!("url {url:?} is not encrypted, but `alpn` needs TLS; write mqtts://"));
            }
        }
        if self.alpn.as_ref().is_some_and(|name| !(1..=255).contains(&name.len())) {
            return Err("`alpn` must have 1 to 255 bytes".to_owned());
        }
        if self.urls().is_empty() {
            return Err("`url` is an empty list".to_owned());
        }
        if self.cert_file.is_some() != self.key_file.is_some() {
            return Err("`certFile` and `keyFile` need each other".to_owned());
        }
        Ok(())
    }

    pub(super) fn client_id<'a>(&'a self, name: &'a str) -> &'a str {
        self.client_id.as_deref().unwrap_or(name)
    }

    pub(super) fn destination(&self) -> Destination {
        Destination {
            retains: self.retain.unwrap_or(true),
            messages_per_sec: self.max_messages_per_sec,
            trusts_bridge: false,
        }
    }

    pub(super) fn is_persistent(&self) -> bool {
        self.clean_session != Some(true)
    }

    /// Returns a key that is set, and that release 0.3.0 does not know.
    pub(super) fn new_key(&self) -> Option<&'static str> {
        self.alpn.as_ref().map(|_| "alpn").or(self.max_messages_per_sec.map(|_| "maxMessagesPerSec"))
    }

    /// Reads the files that a connection needs.
    pub(super) fn check_files(&self) -> Result<(), String> {
        let Some(url) = self.urls().first().filter(|_| self.names_files()) else { return Ok(()) };
        let tls = self.attempts(url, "")?.into_iter().find_map(|options| options.tls);
        tls.map_or(Ok(()), |tls| tls.check().map_err(|error| error.to_string()))
    }

    pub(super) fn names_files(&self) -> bool {
        [&self.password_file, &self.trust_certs_file, &self.cert_file, &self.key_file].iter().any(|it| it.is_some())
    }

    pub(super) fn needs_older_version(&self) -> bool {
        self.protocol_version.is_some_and(|version| version != ProtocolVersion::V5)
    }

    /// Returns the options for the attempts to connect to one of the URLs. Each is tried if the broker does not
    /// understand the one before. Only the last one has MQTT 3.1.1 without the bit of a bridge.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or the file with the password can't be read.
    pub(super) fn attempts(&self, url: &str, name: &str) -> Result<Vec<Options>, String> {
        let Target { host, port, is_tls } = Target::parse(url)?;
        let tls = is_tls.then(|| Tls {
            trusted: self.trust_certs_file.clone(),
            identity: self.cert_file.clone().zip(self.key_file.clone()),
            accepts_legacy: self.legacy_certificates == Some(true),
            alpn: self.alpn.clone(),
        });
        let password = match (&self.password, &self.password_file) {
            (None, Some(path)) => Some(read_password(path).map_err(|why| format!("{}: {why}", path.display()))?),
            (password, _) => password.clone(),
        };
        let older = match self.protocol_version {
            Some(ProtocolVersion::V5) => None,
            Some(ProtocolVersion::V3) => Some(Version::V3),
            Some(ProtocolVersion::V4) | None => Some(Version::V4),
        };
        let attempts = [
            (!self.needs_older_version()).then_some((Version::V5, false)),
            older.filter(|_| self.try_private != Some(false)).map(|older| (older, true)),
            older.map(|older| (older, false)),
        ];
        let options = |(version, is_bridge)| {
            let lasting = connect(self.client_id(name), version, !self.is_persistent());
            let (username, password) = (self.username.clone().map(Into::into), password.clone().map(Into::into));
            let connect =
                Connect { is_bridge, keep_alive: self.keep_alive_sec.unwrap_or(60), username, password, ..lasting };
            Options { host: host.clone(), port, tls: tls.clone(), connect, debug: None }
        };
        Ok(attempts.into_iter().flatten().map(options).collect())
    }
}

/// Returns a CONNECT without a login and a keep alive. Unless it `is_clean`, the session never expires.
pub(super) fn connect(client_id: &str, version: Version, is_clean: bool) -> Connect {
    let properties = ConnectProperties {
        session_expiry_interval: (version == Version::V5 && !is_clean).then_some(u32::MAX),
        receive_maximum: NonZeroU16::new(100),
        ..ConnectProperties::default()
    };
    let (client_id, will, username, password) = (client_id.to_owned().into(), None, None, None);
    Connect {
        version,
        is_bridge: false,
        clean_start: is_clean,
        keep_alive: 0,
        client_id,
        will,
        username,
        password,
        properties,
    }
}

fn read_password(path: &Path) -> Result<String, String> {
    let text = base_files::read(path).map_err(|error| error.to_string())?;
    let line = Some(text.trim_end_matches(['\r', '\n'])).filter(|line| !line.contains('\n'));
    Ok(line.ok_or("a file with a password must have a single line")?.to_owned())
}

/// Address of a broker.
#[derive(Debug, PartialEq, Eq)]
struct Target {
    host: String,
    port: u16,
    is_tls: bool,
}

impl Target {
    fn parse(url: &str) -> Result<Self, String> {
        let parsed = || {
            let (scheme, rest) = url.split_once("://")?;
            let (is_tls, port) = match scheme {
                "mqtt" => (false, 1883),
                "mqtts" => (true, 8883),
                _ => return None,
            };
            let rest = rest.trim_end_matches('/');
            let (host, port) = match rest.rsplit_once(':') {
                // An IPv6 address stands in brackets.
                Some((host, digits)) if !digits.ends_with(']') => (host, digits.parse().ok().filter(|port| *port > 0)?),
                _ => (rest, port),
            };
            let host = host.trim_start_matches('[').trim_end_matches(']').to_owned();
            let is_host = !host.is_empty() && !host.contains(['/', '@']);
            is_host.then_some(Self { host, port, is_tls })
        };
        parsed().ok_or_else(|| {
            format!("url {url:?} must be mqtt://HOST:PORT, or mqtts://HOST:PORT for TLS, without a user name or path")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_default_port_and_its_scheme_decides_about_tls() {
        for (url, host, port, is_tls) in [
            ("mqtt://broker.example.org", "broker.example.org", 1883, false),
            ("mqtts://broker.example.org/", "broker.example.org", 8883, true),
            ("mqtt://[::1]", "::1", 1883, false),
            ("mqtts://[::1]:18", "::1", 18, true),
        ] {
            assert_eq!(Target::parse(url), Ok(Target { host: host.to_owned(), port, is_tls }));
        }
        for url in ["broker.example.org", "http://a", "mqtt://", "mqtt://a:0", "mqtt://a:b", "mqtt://a/b", "mqtt://u@a"]
        {
            assert!(Target::parse(url).is_err(), "{url}");
        }
    }
}
