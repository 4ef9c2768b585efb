//! Loads the configuration of a node from a file, environment variables and the command line, and checks it.

use crate::bifromq::{self, Meaning};
use crate::check;
use crate::cluster::{self, Cluster};
use crate::leaf::{flag, typed};
use crate::listener::{LISTENERS, SERVER};
use crate::nearest::nearest;
use crate::section::{Entry, join};
use crate::store::{self, VoterCount};
use crate::{NodeConfig, Place, Refused, Secret, SecretText, Source, Sources, Violation, Warning};
use base_files::yaml::{self, Data, Node, YamlError};
use serde_yaml::Value;
use std::path::{Path, PathBuf};

/// Section whose settings can also be set by their name alone in the environment and on the command line, as in
/// BifroMQ.
pub(crate) const TENANT_SETTINGS: &str = "tenantSettings";
const ENVIRONMENT_PREFIX: &str = "HERMOD_";
/// Key with the protocol of a listener.
const PROTOCOL: &str = "protocol";
/// Environment variable from which BifroMQ's container image takes its `-D` options for Java.
const JAVA_OPTIONS: &str = "EXTRA_JVM_OPTS";

/// Sources of a configuration. A later field takes precedence over an earlier one.
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// Path of the YAML file; without a file, all settings have their defaults.
    pub file: Option<PathBuf>,
    /// All environment variables. Variables that begin with `HERMOD_` set values: `__` stands for the dots of a path,
    /// and upper and lower case make no difference (`HERMOD_mqttServiceConfig__server__tcpListener__port=1884`). From
    /// `EXTRA_JVM_OPTS`, in which BifroMQ's container image has its system properties, each `-Dname=value` is used.
    pub environment: Vec<(String, String)>,
    /// Values from the command line, `-D name=value`. The name is a dotted path, the name of a tenant setting, or a
    /// system property of BifroMQ.
    pub defines: Vec<(String, String)>,
    /// Directory to which relative paths in the configuration refer; empty means the working directory.
    pub directory: PathBuf,
}

impl Inputs {
    /// Returns the inputs of this process: its environment, a file and values from the command line.
    #[must_use]
    pub fn of_process(file: Option<PathBuf>, defines: Vec<(String, String)>) -> Self {
        let environment = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        Self { file, environment, defines, directory: PathBuf::new() }
    }
}

/// A configuration without mistakes, with which a node can start.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// Values of all settings.
    pub config: NodeConfig,
    /// Warnings for the operator.
    pub warnings: Vec<Warning>,
    /// Source of each value: a file, an environment variable or the command line.
    pub sources: Sources,
    /// Settings for a cluster; `None` if this node runs alone and opens no port for other nodes.
    pub cluster: Option<Cluster>,
    /// Token with which a request to the HTTP interface may do everything.
    pub api_token: Option<Secret>,
    /// Secret that requests to the webhook contain.
    pub webhook_token: Option<Secret>,
}

/// Maximum size in bytes of an MQTT packet from a client if the node is part of a cluster. Nodes forward messages to
/// each other in requests of at most 16 MiB, and one request may contain several messages.
pub const PACKET_BETWEEN_NODES: u32 = 12 << 20;

/// Size of the largest stored message that a cluster takes over from a single node, by growth or from a backup. The
/// limit is the same for both, so that a grown cluster can restore its own backup. A stored message is somewhat larger
/// than its packet.
pub const STORED_IN_CLUSTER: usize = PACKET_BETWEEN_NODES as usize + (512 << 10);

impl Loaded {
    /// Returns the maximum number of voters of each store, with the source of the value, for log messages.
    #[must_use]
    pub fn voter_counts(&self) -> Vec<VoterCount> {
        store::voter_counts(&self.config, &self.sources)
    }
}

/// Loads and checks a configuration. It opens the files that the configuration names, to check that they can be read,
/// and changes nothing.
///
/// # Errors
/// Returns all mistakes at once.
pub fn load(inputs: &Inputs) -> Result<Loaded, Refused> {
    let mut loader = Loader::default();
    if let Some(path) = &inputs.file {
        loader.file(path);
    }
    for (name, value) in protocols_first(&inputs.environment) {
        // An unknown variable with the prefix `HERMOD_` causes only a warning: container platforms set such variables
        // for a service with the name hermod.
        if let Some(name) = name.get(..ENVIRONMENT_PREFIX.len()).and_then(|prefix| {
            prefix.eq_ignore_ascii_case(ENVIRONMENT_PREFIX).then(|| &name[ENVIRONMENT_PREFIX.len()..])
        }) {
            loader.environment(name, value);
        } else if name == JAVA_OPTIONS {
            loader.java_options(value);
        } else if let Some(meaning) = bifromq::property(&name.to_ascii_lowercase()) {
            loader.apply(meaning, name, value, &Source::Environment(name.clone()));
        }
    }
    for (name, value) in protocols_first(&inputs.defines) {
        loader.define(name, value);
    }
    let Loader { mut config, mut sources, mut warnings, mut violations } = loader;
    let (directory, environment) = (&inputs.directory, &inputs.environment);
    store::resolve(&mut config, &mut sources, directory, &mut violations, &mut warnings);
    let cluster = cluster::resolve(&config.cluster, &sources, directory, environment, &mut violations, &mut warnings);
    if cluster.is_some() && config.tenant.max_user_payload_bytes > PACKET_BETWEEN_NODES {
        let key = "tenantSettings.MaxUserPayloadBytes".to_owned();
        let message = format!(
            "this limit is lowered to {PACKET_BETWEEN_NODES} bytes, because the nodes of a cluster can't send each \
            other larger messages"
        );
        warnings.push(Warning { source: sources.of(&key), key, message });
        config.tenant.max_user_payload_bytes = PACKET_BETWEEN_NODES;
    }
    let mut secret = |key: &str, text: Option<&SecretText>| {
        let (key, source) = (key.to_owned(), sources.of(key));
        let refuse = |message| violations.push(Violation { key, value: None, source, message });
        text?.resolve(directory, environment).map_err(refuse).ok()
    };
    let api_token = secret("apiServerConfig.token", config.api_server.token.as_ref());
    let webhook_token = secret("events.webhookToken", config.events.webhook_token.as_ref());
    check::check(&config, cluster.as_ref(), &sources, directory, &mut violations, &mut warnings);
    if violations.is_empty() {
        Ok(Loaded { config, warnings, sources, cluster, api_token, webhook_token })
    } else {
        Err(Refused { violations })
    }
}

#[derive(Default)]
struct Loader {
    config: NodeConfig,
    sources: Sources,
    warnings: Vec<Warning>,
    violations: Vec<Violation>,
}

/// Result of a search for a dotted name in the configuration: a value, a section with its keys, or nothing.
enum Kind {
    Leaf,
    Section(Vec<String>),
    Absent,
}

impl Loader {
    fn file(&mut self, path: &Path) {
        let (line, message) = match base_files::read(path).map(|text| yaml::parse(&text)) {
            Ok(Ok(document)) => return self.take("", &document, path),
            Ok(Err(YamlError { line, problem })) => {
                let hints = [
                    ("tab", "; indent lines with spaces, not with tabs"),
                    ("block mapping", "; indent all keys of a section equally"),
                ];
                let hint = hints.iter().find(|(part, _)| problem.contains(part)).map_or("", |(_, hint)| hint);
                (Some(line), problem + hint)
            }
            Err(error) => (None, error.to_string()),
        };
        self.violate("", None, &Source::File(Place { path: path.to_owned(), line }), message);
    }

    /// Reads the values of one part of the configuration file.
    fn take(&mut self, path: &str, node: &Node, file: &Path) {
        let path = bifromq::canonical(path);
        let source = Source::File(Place { path: file.to_owned(), line: Some(node.line) });
        if path == listeners() {
            return self.take_listeners(&path, node, &source, file);
        }
        match self.kind(&path) {
            // BifroMQ's files contain keys without a value (`key:`) for settings that keep their default.
            Kind::Leaf | Kind::Section(_) if node.data == Data::Null => {}
            Kind::Leaf => {
                self.set(&path, &typed(node), &source, false);
                self.sources.note_lines(&path, node);
            }
            Kind::Section(keys) => {
                let Data::Map(entries) = &node.data else {
                    // The message doesn't contain the value, because it may be the secret of a key in this section.
                    let dashes = if matches!(node.data, Data::List(_)) { ", without dashes in front" } else { "" };
                    let message = format!("must be a section with these keys{dashes}: {}", keys.join(", "));
                    return self.violate(&path, None, &source, message);
                };
                let is_protocol = |key: &Node| key.text() == Some(PROTOCOL);
                let (first, rest): (Vec<_>, Vec<_>) = entries.iter().partition(|(key, _)| is_protocol(key));
                for (key, value) in first.into_iter().chain(rest) {
                    match key.text() {
                        Some(key) => self.take(&join(&path, key), value, file),
                        None => self.violate(&path, None, &source, "a key must be a text".into()),
                    }
                }
            }
            Kind::Absent => match (&node.data, bifromq::ignored(&path)) {
                (Data::Map(entries), _) if bifromq::has_ours_below(&path) => {
                    for (key, value) in entries {
                        self.take(&join(&path, key.text().unwrap_or_default()), value, file);
                    }
                }
                (_, Some(why)) => self.ignored(&path, &typed(node), &source, why),
                (_, None) => self.unknown_key(&path, &source),
            },
        }
    }

    /// Reads the section with further listeners, whose keys are the names of the listeners.
    fn take_listeners(&mut self, path: &str, node: &Node, source: &Source, file: &Path) {
        let entries = match &node.data {
            Data::Null => return,
            Data::Map(entries) => entries,
            _ => {
                let message =
                    "must have a name for each listener, without dashes in front, such as `lan: {port: 1884}`";
                return self.violate(path, None, source, message.into());
            }
        };
        for (key, value) in entries {
            match self.config.mqtt_service.server.others.add(key.text().unwrap_or_default()) {
                Ok(name) => self.take(&join(path, &name), value, file),
                Err(allowed) => {
                    let source = Source::File(Place { path: file.to_owned(), line: Some(key.line) });
                    let name = key.text().map(Value::from);
                    self.violate(path, name.as_ref(), &source, format!("the name of a listener must be {allowed}"));
                }
            }
        }
    }

    /// Adds the listener that a dotted name from the environment or the command line belongs to, if it is new. Returns
    /// the name with the listener as it is written in the configuration.
    fn with_listener(&mut self, name: &str) -> String {
        let prefix = format!("{}.", listeners());
        let canonical = bifromq::canonical(name);
        let rest = canonical.get(..prefix.len()).filter(|start| start.eq_ignore_ascii_case(&prefix));
        let Some((listener, key)) = rest.and_then(|_| canonical[prefix.len()..].split_once('.')) else {
            return name.to_owned();
        };
        match self.config.mqtt_service.server.others.add(listener) {
            Ok(listener) => format!("{prefix}{listener}.{key}"),
            Err(_) => name.to_owned(),
        }
    }

    fn kind(&mut self, path: &str) -> Kind {
        let entries = self.config.entries();
        if entries.iter().any(|entry| entry.path == path && entry.leaf.is_some()) {
            return Kind::Leaf;
        }
        let below = entries.iter().map(Entry::split).filter(|(section, _)| *section == path);
        let keys: Vec<String> = below.map(|(_, key)| key.to_owned()).collect();
        if keys.is_empty() { Kind::Absent } else { Kind::Section(keys) }
    }

    fn ignored(&mut self, path: &str, value: &Value, source: &Source, why: &str) {
        // `enableSSL: false` needs no warning, because it changes nothing in BifroMQ or in Hermod.
        let is_off = path.ends_with("enableSSL") && flag(value) == Some(false);
        if !value.is_null() && !is_off {
            let message = format!("this setting has no effect: {why}");
            self.warnings.push(Warning { key: path.to_owned(), source: source.clone(), message });
        }
    }

    /// Sets the value that a name from the environment or the command line stands for, or warns that the name has no
    /// effect.
    fn apply(&mut self, meaning: Meaning, name: &str, value: &str, source: &Source) {
        let value = Value::from(without_line_end(value));
        match meaning {
            Meaning::Key(path) => self.set(&path, &value, source, true),
            Meaning::Nothing(why) => self.ignored(name, &value, source, why),
        }
    }

    fn define(&mut self, name: &str, value: &str) {
        let name = &self.with_listener(name);
        match self.named(name) {
            Some(meaning) => self.apply(meaning, name, value, &Source::Define),
            None => {
                let message = match nearest(name, self.names().iter().map(String::as_str)) {
                    Some(known) => format!("no setting has this name; did you mean {known:?}?"),
                    None => "no setting has this name; `hermod config print` lists all settings".into(),
                };
                // The message doesn't contain the value, because the name may be a misspelled name of a secret.
                self.violate(name, None, &Source::Define, message);
            }
        }
    }

    fn environment(&mut self, variable: &str, value: &str) {
        let source = Source::Environment(format!("{ENVIRONMENT_PREFIX}{variable}"));
        let wanted = self.with_listener(&variable.replace("__", "."));
        let names = self.names();
        match names.iter().find(|name| name.eq_ignore_ascii_case(&wanted)).and_then(|name| self.named(name)) {
            Some(meaning) => self.apply(meaning, &wanted, value, &source),
            None => {
                let near = nearest(&wanted, names.iter().map(String::as_str));
                let hint = near.map(|near| format!("; did you mean {}?", near.replace('.', "__"))).unwrap_or_default();
                let message = format!("this variable has no effect: no setting has this name{hint}");
                self.warnings.push(Warning { key: wanted, source, message });
            }
        }
    }

    /// Applies the options `-Dname=value` from `EXTRA_JVM_OPTS`, the environment variable with the Java options of
    /// BifroMQ. Other options are ignored.
    fn java_options(&mut self, options: &str) {
        let source = Source::Environment(JAVA_OPTIONS.into());
        for (name, value) in options.split_whitespace().filter_map(|option| option.strip_prefix("-D")?.split_once('='))
        {
            match self.named(name) {
                Some(meaning) => self.apply(meaning, name, value, &source),
                None => {
                    let message = "this property has no effect: no setting has this name".to_owned();
                    self.warnings.push(Warning { key: name.to_owned(), source: source.clone(), message });
                }
            }
        }
    }

    /// Returns the setting that a name from the environment or the command line stands for.
    fn named(&mut self, name: &str) -> Option<Meaning> {
        for path in [name, &join(TENANT_SETTINGS, name)].map(|path| bifromq::canonical(path).into_owned()) {
            if matches!(self.kind(&path), Kind::Leaf) {
                return Some(Meaning::Key(path));
            }
        }
        let ignored =
            || bifromq::ignored(&bifromq::canonical(name)).or_else(|| bifromq::ignored(&join(TENANT_SETTINGS, name)));
        bifromq::property(name).or_else(|| ignored().map(Meaning::Nothing))
    }

    /// Returns all names by which environment variables and the command line can refer to settings.
    fn names(&mut self) -> Vec<String> {
        let entries = self.config.entries().into_iter();
        let mut names: Vec<String> = entries.filter(|it| it.leaf.is_some()).map(|it| it.path).collect();
        names.push(join(TENANT_SETTINGS, "MaxSessionsPerTenant"));
        let settings: Vec<String> =
            names.iter().filter_map(|path| path.strip_prefix("tenantSettings.").map(str::to_owned)).collect();
        names.extend(settings);
        names.extend(bifromq::property_names().map(str::to_owned));
        names
    }

    /// Sets a value. A text from the environment or the command line (`is_text`) may represent a number, a flag or a
    /// list.
    fn set(&mut self, path: &str, value: &Value, source: &Source, is_text: bool) {
        match (self.sources.of(path), source) {
            (Source::File(first), Source::File(_)) => {
                return self.violate(path, None, source, format!("this key is set twice, first in {first}"));
            }
            (first, _) if first == *source => {
                return self.violate(path, None, source, "this key is set twice".into());
            }
            _ => {}
        }
        let entry = self.config.entries().into_iter().find(|entry| entry.path == path);
        let Some(mut entry) = entry.filter(|entry| entry.leaf.is_some()) else { return };
        let parsed =
            value.as_str().filter(|_| is_text).and_then(|text| yaml::parse(text).ok()).map(|node| typed(&node));
        let mut set = |value: &Value| entry.set(value);
        let outcome = match parsed {
            // `[a, b]` is a list for each setting that can have one, and otherwise a text.
            Some(parsed @ (Value::Sequence(_) | Value::Mapping(_))) => {
                set(&parsed).or_else(|allowed| set(value).map_err(|_| allowed))
            }
            Some(parsed) => set(value).or_else(|_| set(&parsed)),
            None => set(value),
        };
        let is_secret = entry.leaf.is_some_and(|leaf| leaf.is_secret());
        match outcome {
            Ok(()) => {
                self.sources.set(path, source.clone());
            }
            Err(allowed) => {
                let unit =
                    if allowed.starts_with("a whole number") && has_unit(value) { ", without a unit" } else { "" };
                let value = (!is_secret).then_some(value);
                self.violate(path, value, source, format!("must be {allowed}{unit}"));
            }
        }
    }

    fn unknown_key(&mut self, path: &str, source: &Source) {
        let (parent, key) = path.rsplit_once('.').unwrap_or(("", path));
        let siblings = match self.kind(parent) {
            Kind::Section(keys) => keys,
            Kind::Leaf | Kind::Absent => Vec::new(),
        };
        let needs = if parent.starts_with(&listeners()) { protocols_with(key) } else { None };
        let message = match (needs, nearest(key, siblings.iter().map(String::as_str))) {
            (Some(protocols), _) => format!("this key needs `protocol: {protocols}` in the same listener"),
            (None, Some(known)) => format!("unknown key; did you mean {known:?}?"),
            (None, None) => {
                let names = self.names();
                let last = |path: &str| path.rsplit('.').next().unwrap_or_default().to_owned();
                let mut elsewhere: Vec<&str> =
                    names.iter().filter(|path| last(path).eq_ignore_ascii_case(key)).map(String::as_str).collect();
                // Each listener can have the keys of the section auth, which are rarely needed there.
                let depth = |path: &str| path.split('.').count();
                let least = elsewhere.iter().map(|path| depth(path)).min();
                elsewhere.retain(|path| Some(depth(path)) == least);
                match elsewhere.as_slice() {
                    [] => format!("unknown key; valid keys here are {}", siblings.join(", ")),
                    places => format!("unknown key here; it belongs to {}", places.join(" or ")),
                }
            }
        };
        self.violate(path, None, source, message);
    }

    /// Adds a mistake, because of which the configuration is refused. An empty key refers to the whole file.
    fn violate(&mut self, key: &str, value: Option<&Value>, source: &Source, message: String) {
        let (key, value) = (if key.is_empty() { "--config" } else { key }, value.map(crate::print::shown));
        self.violations.push(Violation { key: key.to_owned(), value, source: source.clone(), message });
    }
}

/// Returns the path of the section with further listeners.
fn listeners() -> String {
    join(SERVER, LISTENERS)
}

/// Returns the protocols with which a listener has a key; `None` for keys that do not depend on the protocol.
fn protocols_with(key: &str) -> Option<&'static str> {
    match key {
        "sslConfig" => Some("tls` or `protocol: wss"),
        "wsPath" | "allowedOrigins" | "pingIntervalSec" => Some("ws` or `protocol: wss"),
        _ => None,
    }
}

/// Returns the values in their order, but those of protocols first, because the protocol of a listener decides which
/// other keys it has.
fn protocols_first(values: &[(String, String)]) -> impl Iterator<Item = &(String, String)> {
    let is_protocol = |name: &str| {
        let start = name.len().saturating_sub(PROTOCOL.len());
        name.get(start..).is_some_and(|end| end.eq_ignore_ascii_case(PROTOCOL))
    };
    let (first, rest): (Vec<_>, Vec<_>) = values.iter().partition(|(name, _)| is_protocol(name));
    first.into_iter().chain(rest)
}

/// Removes line ends after a value. Files of environment variables that were saved on Windows leave a carriage return
/// there.
fn without_line_end(value: &str) -> &str {
    value.trim_end_matches(['\r', '\n'])
}

/// Returns whether a value is a number with a unit, such as `20s`, `64 MiB` or `90%`.
fn has_unit(value: &Value) -> bool {
    let text = value.as_str().unwrap_or_default().trim();
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    unit.len() < text.len() && !unit.is_empty() && unit.trim_start().chars().all(|c| c.is_alphabetic() || c == '%')
}
