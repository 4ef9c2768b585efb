//! Checks settings that depend on each other, and the files that the configuration names.

use crate::override_setting;
use crate::words::Words;
use crate::{
    Cluster, Listener, NodeConfig, Providers, ProxyProtocolMode, Source, Sources, SslConfig, Violation, Warning,
};
use base_kv_api::Durability;
use mqtt_auth::{Anonymous, ProviderSpec, Registry};
use mqtt_transport::ClientAuth;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

pub(crate) fn check(
    config: &NodeConfig,
    cluster: Option<&Cluster>,
    sources: &Sources,
    directory: &Path,
    violations: &mut Vec<Violation>,
    warnings: &mut Vec<Warning>,
) {
    let mut check = Check { config, cluster, sources, directory, violations, warnings };
    check.listeners();
    check.api();
    check.settings();
    check.ports();
    check.anonymous();
    check.auth_files();
    check.second_factor();
    check.log_level();
    check.weak_choices();
}

struct Check<'a> {
    config: &'a NodeConfig,
    cluster: Option<&'a Cluster>,
    sources: &'a Sources,
    directory: &'a Path,
    violations: &'a mut Vec<Violation>,
    warnings: &'a mut Vec<Warning>,
}

impl Check<'_> {
    fn violate(&mut self, key: &str, value: Option<String>, message: impl Into<String>) {
        let source = self.sources.of(key);
        self.violations.push(Violation { key: key.to_owned(), value, source, message: message.into() });
    }

    fn warn(&mut self, key: &str, message: impl Into<String>) {
        self.warnings.push(Warning { key: key.to_owned(), source: self.sources.of(key), message: message.into() });
    }

    fn listeners(&mut self) {
        for listener in enabled(self.config) {
            let path = listener.path();
            if listener.port == 0 {
                self.violate(&format!("{path}.port"), None, "must be set: each listener needs a port of its own");
            }
            if listener.kind.is_websocket()
                && let Some(message) = no_http_path(&listener.ws_path)
            {
                self.violate(&format!("{path}.wsPath"), Some(listener.ws_path.clone()), message);
            }
            if listener.kind.is_tls() {
                self.certificates(&listener.ssl, &path);
            }
            if listener.proxy_protocol.mode != ProxyProtocolMode::Off
                && listener.proxy_protocol.trusted_addresses.is_empty()
            {
                let value = Some(listener.proxy_protocol.mode.word().to_owned());
                let message = "this mode needs trustedAddresses: PROXY headers are accepted only from these addresses";
                self.violate(&format!("{path}.proxyProtocol.mode"), value, message);
            }
        }
        let connect_max = self.config.mqtt_service.server.max_connect_bytes;
        let key = "mqttServiceConfig.server.maxConnectByteSize";
        // If the default is larger than the packet limit, it is lowered automatically. So only an explicit value is
        // checked.
        if connect_max > self.config.tenant.max_user_payload_bytes && self.sources.of(key) != Source::Default {
            let message = "the limit for CONNECT must not be larger than tenantSettings.MaxUserPayloadBytes, which \
                limits all packets";
            self.violate(key, Some(connect_max.to_string()), message);
        }
    }

    fn settings(&mut self) {
        for contradiction in self.config.tenant.contradictions() {
            self.violate("tenantSettings", None, contradiction);
        }
        for (index, (tenant, overrides)) in self.config.tenants.0.iter().enumerate() {
            let mut settings = self.config.tenant.clone();
            let mut violate = |key: Option<&str>, value: Option<&String>, message: String| {
                let source = self.sources.within("tenants", index, key);
                let key = ["tenants", tenant.as_str()].into_iter().chain(key).collect::<Vec<_>>().join(".");
                self.violations.push(Violation { key, value: value.cloned(), source, message });
            };
            for (key, value) in overrides {
                if let Err(error) = override_setting(&mut settings, key, value, self.cluster.is_some()) {
                    violate(Some(key), Some(value), error.to_string());
                }
            }
            settings.contradictions().into_iter().for_each(|contradiction| violate(None, None, contradiction));
        }
    }

    fn api(&mut self) {
        let (api, events) = (&self.config.api_server, &self.config.events);
        if api.enable && api.is_tls() {
            self.certificates(&api.ssl, "apiServerConfig");
        } else if api.enable && api.enable_ssl {
            self.warn(
                "apiServerConfig.enableSSL",
                "this setting has no effect: sslConfig names no certificate, so HTTP is not encrypted",
            );
        }
        if let Some(url) = events.webhook.clone().filter(|url| !is_http_url(url)) {
            self.violate("events.webhook", Some(url), "must be a URL such as https://alerts.example/hermod");
        }
        if events.webhook.is_none() && events.webhook_token.is_some() {
            self.warn("events.webhookToken", "this setting has no effect: events.webhook is not set");
        }
    }

    fn certificates(&mut self, ssl: &SslConfig, path: &str) {
        let client_certificates = ssl.client_auth != ClientAuth::None;
        for (key, file, needed) in [
            ("certFile", &ssl.cert_file, true),
            ("keyFile", &ssl.key_file, true),
            ("trustCertsFile", &ssl.trust_certs_file, client_certificates),
            ("crlFile", &ssl.crl_file, false),
        ] {
            let key = format!("{path}.sslConfig.{key}");
            match file {
                Some(file) => self.readable(&key, file),
                None if needed => {
                    let why = if key.ends_with("trustCertsFile") { "this clientAuth" } else { "TLS" };
                    self.violate(&key, None, format!("must name a PEM file: {why} requires it"));
                }
                None => {}
            }
        }
        if ssl.crl_file.is_some() && !client_certificates {
            let key = format!("{path}.sslConfig.crlFile");
            self.warn(&key, "this setting has no effect: clientAuth is NONE, so clients send no certificate");
        }
    }

    fn readable(&mut self, key: &str, file: &Path) {
        let full = self.directory.join(file);
        let problem = match std::fs::File::open(&full).and_then(|file| file.metadata()) {
            Ok(metadata) if metadata.is_file() => return,
            Ok(_) => "is not a file".to_owned(),
            Err(error) => format!("cannot be read: {error}"),
        };
        self.violate(key, Some(file.display().to_string()), format!("the file {} {problem}", full.display()));
    }

    fn ports(&mut self) {
        let mut taken: Vec<(String, SocketAddr)> = Vec::new();
        let mut wanted: Vec<(String, Vec<SocketAddr>)> = enabled(self.config)
            .filter(|listener| listener.port > 0)
            .map(|listener| (format!("{}.port", listener.path()), listener.hosts.with_port(listener.port).collect()))
            .collect();
        let api = &self.config.api_server;
        if api.enable {
            wanted.push(("apiServerConfig.httpPort".into(), api.hosts.with_port(api.http_port).collect()));
        }
        if let Some(cluster) = self.cluster {
            wanted.push(("clusterConfig.port".into(), vec![cluster.bind]));
        }
        for (key, addresses) in wanted {
            let clash = taken.iter().find(|(_, theirs)| addresses.iter().any(|ours| collide(*ours, *theirs)));
            if let Some((other, address)) = clash {
                let message =
                    format!("{other} has {address} already; two listeners can't use the same address and port");
                self.violate(&key, Some(address.port().to_string()), message);
            }
            taken.extend(addresses.into_iter().map(|address| (key.clone(), address)));
        }
    }

    fn anonymous(&mut self) {
        let mut open: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        let mut told = BTreeSet::new();
        for listener in enabled(self.config) {
            let is_reachable = !listener.hosts.is_loopback();
            let has_users = listener.auth.has_users() || self.config.auth.has_users();
            let key = match listener.allow_anonymous {
                Some(_) => format!("{}.allowAnonymous", listener.path()),
                None => "allowAnonymous".to_owned(),
            };
            match self.config.anonymous_at(listener) {
                Anonymous::OnlyLocal if !has_users && is_reachable => {
                    let message = "other machines can reach this listener, but no client could log in: \
                        set `auth.providers: [clusterUsers]` and create users with `hermod user add`, or set another provider or \
                        auth.usersFile, or `allowAnonymous: true` if every client may connect";
                    self.violate(&format!("{}.host", listener.path()), Some(listener.hosts.to_string()), message);
                }
                Anonymous::Never if !has_users && told.insert(key.clone()) => {
                    let message = "no client could connect: set `auth.providers: [clusterUsers]` and create users with `hermod user add`, or \
                        set another provider or auth.usersFile";
                    self.violate(&key, Some("false".into()), message);
                }
                Anonymous::OnlyLocal if has_users && told.insert(key.clone()) => {
                    let message = "programs on this machine need no password, and neither do the clients behind a proxy on \
                        this machine that the node does not recognize (docs/access.md); remove this setting if every \
                        client must have a password";
                    self.warn(&key, message);
                }
                Anonymous::Always if is_reachable => open.entry(key).or_default().push(listener.name()),
                _ => {}
            }
        }
        for (key, names) in open {
            let message = format!("every client that can reach {} may connect without a password", names.join(", "));
            self.warn(&key, message);
        }
        let api = &self.config.api_server;
        if api.enable && !api.hosts.is_loopback() {
            self.warn(
                "apiServerConfig.host",
                "every machine that can reach this address may read health, metrics and the state of the cluster \
                without a token",
            );
        }
    }

    fn auth_files(&mut self) {
        let auth = &self.config.auth;
        self.access("auth", &auth.providers, auth.users_file.as_deref(), auth.acl_file.as_deref());
        for listener in enabled(self.config) {
            let (path, auth) = (format!("{}.auth", listener.path()), &listener.auth);
            self.access(&path, &auth.providers, auth.users_file.as_deref(), auth.acl_file.as_deref());
        }
    }

    /// Warns of listeners at which `certificate: {password: true}` accepts a password alone.
    fn second_factor(&mut self) {
        let is_second_factor = |spec: &ProviderSpec| {
            let password = &spec.options["password"];
            spec.name == "certificate"
                && (*password == true || password.as_str().is_some_and(|it| it.eq_ignore_ascii_case("true")))
        };
        let is_reachable = |it: &&Listener| !it.hosts.is_loopback() || it.proxy_protocol.mode != ProxyProtocolMode::Off;
        for listener in enabled(self.config).filter(is_reachable) {
            let providers =
                if listener.auth.has_users() { &listener.auth.providers } else { &self.config.auth.providers };
            let is_required = listener.kind.is_tls() && listener.ssl.client_auth == ClientAuth::Require;
            if !is_required && providers.0.iter().any(is_second_factor) {
                let message = "clients of this listener can log in with a password alone, in spite of `certificate: \
                    {password: true}`; use TLS with `clientAuth: REQUIRED`, or give the listener its own `auth`";
                self.warn(&listener.path(), message);
            }
        }
    }

    /// Checks the providers of authentication and the files in a section `auth`.
    fn access(&mut self, path: &str, providers: &Providers, users_file: Option<&Path>, acl_file: Option<&Path>) {
        for spec in &providers.0 {
            if !Registry::installed().names().any(|name| name == spec.name) {
                let known: Vec<&str> = Registry::installed().names().collect();
                let message = format!("there is no such provider; known are {}", known.join(", "));
                self.violate(&format!("{path}.providers"), Some(spec.name.clone()), message);
            }
        }
        for (key, file) in [("usersFile", users_file), ("aclFile", acl_file)] {
            if let Some(file) = file {
                self.readable(&format!("{path}.{key}"), file);
            }
        }
    }

    fn log_level(&mut self) {
        let level = &self.config.log.level;
        if !is_level_filter(level) {
            let message = "must be error, warn, info, debug, trace or off, or a list such as `info,hermod=debug`";
            self.violate("log.level", Some(level.clone()), message);
        }
    }

    fn weak_choices(&mut self) {
        if self.config.state_store.durability == Durability::NoSync {
            self.warn(
                "stateStoreConfig.durability",
                "a power failure can lose messages that were acknowledged in the last seconds before it",
            );
        }
    }
}

fn enabled(config: &NodeConfig) -> impl Iterator<Item = &Listener> {
    config.mqtt_service.server.listeners().filter(|listener| listener.enable)
}

fn collide(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() == b.port()
        && a.is_ipv4() == b.is_ipv4()
        && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

/// Returns the reason why a text can't be the path of an HTTP request, or `None` if it can.
fn no_http_path(path: &str) -> Option<String> {
    if !path.starts_with('/') {
        return Some("the path must start with `/`".to_owned());
    }
    let bad = path.chars().find(|c| !c.is_ascii_graphic() || matches!(c, '?' | '#'))?;
    Some(format!("the path must not contain {bad:?}; percent-encode such characters, for example %C3%B6 for ö"))
}

fn is_http_url(text: &str) -> bool {
    text.contains("://") && base_http::parse_url(text).is_ok_and(|url| url.username().is_empty())
}

fn is_level_filter(text: &str) -> bool {
    let is_level = |level: &str| {
        ["error", "warn", "info", "debug", "trace", "off"].iter().any(|known| known.eq_ignore_ascii_case(level))
    };
    !text.is_empty()
        && text.split(',').all(|directive| match directive.trim().split_once('=') {
            None => is_level(directive.trim()),
            Some((target, level)) => {
                !target.is_empty()
                    && target.chars().all(|c| c.is_ascii_alphanumeric() || "_:-".contains(c))
                    && is_level(level)
            }
        })
}
