//! Converts the listeners of Mosquitto, each with its address, certificates, users and rules.

use super::bridges::LocalListener;
use super::logins::Logins;
use super::mosquitto::{Imported, Machine};
use super::node_file::{NodeFile, list, quoted};
use super::sections::Sections;
use super::sessions::AnonymousPorts;
use super::settings::{Section, Setting};
use super::syntax::words_before_remark;

/// Listener of Mosquitto.
#[derive(Debug)]
struct Listener<'a> {
    /// Line that opens the port; `None` if the configuration has none.
    head: Option<&'a Setting>,
    port: u16,
    /// Addresses to which the listener binds; empty means all.
    hosts: Vec<&'a str>,
    settings: &'a Section<'a>,
}

/// Settings that protect a listener in a way that Hermod lacks, with their value if only one does, and the reason.
const UNSAFE_WITHOUT: [(&str, Option<&str>, &str); 4] = [
    ("mount_point", None, "Hermod does not change topics, so the clients of this listener would see those of others"),
    ("psk_hint", None, "Hermod has no TLS with pre-shared keys, so the connections would not be encrypted"),
    ("tls_version", Some("tlsv1.3"), "Hermod would accept TLS 1.2 too"),
    (
        "proxy_protocol_v2_require_tls",
        Some("true"),
        "Hermod does not read from the PROXY header whether a client uses TLS",
    ),
];

/// Imports the listeners, or the one with `port`. Returns the one at which a bridge reaches the node, if there is one.
///
/// # Errors
/// Fails if no listener is left, or if one would allow more than in Mosquitto.
pub(super) fn import<'a>(
    sections: &'a Sections<'a>,
    port: Option<u16>,
    machine: &Machine<'_>,
    imported: &mut Imported,
) -> Result<Option<LocalListener>, String> {
    let listeners = merged(wanted(sections, port)?);
    let logins = listeners.iter().map(|it| Logins::of(sections, (it.head, it.settings), machine));
    let logins = logins.collect::<Result<Vec<_>, _>>()?;
    let first =
        logins.first().ok_or("the configuration has no listener with a TCP port, or not the one that you want")?;
    let is_common = logins.iter().all(|logins| logins == first);
    let file = &mut imported.file;
    of_node(&listeners, file);
    // The first listener of each protocol gets the section that every node has for it, and the others get names.
    let mut used: Vec<String> = Vec::new();
    for (listener, logins) in listeners.iter().zip(&logins) {
        let protocol = listener.protocol();
        let name = format!("listeners.{protocol}-{}", listener.port);
        let names = [format!("{protocol}Listener"), name.clone()].into_iter();
        let name =
            names.chain((2..).map(|it| format!("{name}-{it}"))).find(|it| !used.contains(it)).unwrap_or_default();
        let section = format!("mqttServiceConfig.server.{name}.");
        file.set_some(&format!("{section}protocol"), name.contains('.').then_some(protocol));
        listener.write(&mut |key, value| file.set(&format!("{section}{key}"), value))?;
        if !is_common {
            logins.write(file, &section);
        }
        used.push(name);
    }
    for section in ["tcpListener", "wsListener"].into_iter().filter(|section| !used.iter().any(|it| it == section)) {
        file.set(&format!("mqttServiceConfig.server.{section}.enable"), false);
    }
    if is_common {
        first.write(file, "");
    }
    if logins.iter().any(|logins| !logins.has_rules) {
        let note = "without an acl_file, Hermod refuses messages whose topics begin with `$`, such as $aws/…; a rule in \
                    auth.aclFile can allow them";
        imported.notes.push(note.to_owned());
    }
    if listeners.iter().any(|listener| listener.protocol().starts_with("ws")) {
        let note =
            "Hermod accepts WebSocket clients only at the paths / and /mqtt; if yours use another one, set `wsPath`";
        imported.notes.push(note.to_owned());
    }
    let ports = |has_users| -> Vec<u16> {
        let all = listeners.iter().zip(&logins);
        let is_checked = |listener: &Listener<'_>| {
            listener.settings.find("psk_hint").and(listener.settings.with("use_identity_as_username", "true")).is_some()
        };
        all.filter(|(it, logins)| (logins.has_users() || is_checked(it)) == has_users)
            .map(|(listener, _)| listener.port)
            .collect()
    };
    let (checked, open) = (ports(true), ports(false));
    if port.is_none() && !checked.is_empty() && open.iter().all(|port| !checked.contains(port)) {
        imported.anonymous_ports = Some(AnonymousPorts(open));
    }
    imported.has_rules = logins.iter().any(|logins| logins.has_rules);
    if imported.has_rules {
        let note = "Hermod refuses a client that may not publish to the topic of its will; check that your rules allow \
                    these topics";
        imported.notes.push(note.to_owned());
    }
    if logins.iter().any(|logins| logins.has_system_topics) {
        let note = "a client that may read $SYS/# also gets the client IDs, usernames and addresses in $SYS/events/#, so \
                    consider denying that; no client can publish to $SYS, not even the state of a Mosquitto bridge";
        imported.notes.push(note.to_owned());
    }
    if logins.iter().any(|logins| logins.has_named_topics) {
        let note = "a `pattern` with %c or %u allows nothing if that client ID or username contains `/`, as in \
                    Mosquitto 2.1; if such clients relied on it in Mosquitto 2.0, give their users `topic` lines";
        imported.notes.push(note.to_owned());
    }
    // A bridge of Mosquitto needs no password, and its imported session is anonymous.
    let all = listeners.iter().zip(&logins);
    Ok(all.clone().filter(|(_, logins)| logins.is_anonymous).chain(all).find_map(|(listener, logins)| {
        Some(LocalListener { url: listener.local_url()?, omits_login: logins.is_anonymous && !is_common })
    }))
}

/// Returns the listeners for MQTT that have a TCP port, or the one with `wanted`. Reports the settings of the others.
fn wanted<'a>(sections: &'a Sections<'a>, wanted: Option<u16>) -> Result<Vec<Listener<'a>>, String> {
    let port = |line: &Setting, text: &str| text.parse().map_err(|_| line.refusal("the port must be from 0 to 65535"));
    let settings = &sections.default_listener;
    let (number, host) = (settings.find("port"), settings.find("bind_address"));
    let head = number.or(host);
    let mut all = Vec::new();
    if head.is_some() || sections.listeners.is_empty() {
        let port = number.map_or(Ok(1883), |line| port(line, line.take()))?;
        // Without any listener, Mosquitto accepts only clients on this machine.
        let hosts = if head.is_some() { host.map(Setting::take) } else { Some("127.0.0.1") };
        all.push(Listener { head, port, hosts: hosts.into_iter().collect(), settings });
    } else {
        settings.0.iter().for_each(|it| it.warn("no `listener` comes before it in its file, so it applies to none"));
    }
    for part in &sections.listeners {
        let mut words = words_before_remark(part.head.take());
        let port = port(part.head, words.next().unwrap_or_default())?;
        all.push(Listener { head: Some(part.head), port, hosts: words.take(1).collect(), settings: &part.settings });
    }
    all.retain(|listener| {
        let why = if listener.port == 0 {
            Some("Hermod listens on TCP ports only")
        } else if listener.settings.with("protocol", "http_api").is_some() {
            Some("Hermod has an HTTP API of its own, see apiServerConfig")
        } else if wanted.is_some_and(|port| port != listener.port) {
            None
        } else {
            return true;
        };
        listener.settings.0.iter().for_each(|setting| setting.ignore());
        listener.head.into_iter().for_each(|head| head.warn(why.unwrap_or("left out because of --port")));
        false
    });
    Ok(all)
}

/// Makes one listener of those that differ only in their address.
fn merged(listeners: Vec<Listener<'_>>) -> Vec<Listener<'_>> {
    let mut merged: Vec<Listener<'_>> = Vec::new();
    for listener in listeners {
        let Some(same) = merged.iter_mut().find(|other| other.is_like(&listener)) else {
            merged.push(listener);
            continue;
        };
        listener.settings.0.iter().for_each(|setting| setting.ignore());
        if same.hosts.is_empty() || listener.hosts.is_empty() {
            same.hosts.clear();
        } else {
            same.hosts.extend(listener.hosts);
        }
    }
    merged
}

/// Imports the settings that Hermod has only for the whole node. The strictest value of any listener counts.
fn of_node(listeners: &[Listener<'_>], file: &mut NodeFile) {
    let values = |name: &str| -> Vec<&str> {
        let settings: Vec<_> = listeners.iter().filter_map(|listener| listener.settings.find(name)).collect();
        if settings.len() < listeners.len() || settings.iter().any(|it| it.peek() != settings[0].peek()) {
            settings.iter().for_each(|it| it.warn("Hermod has one value for all listeners, so the strictest applies"));
        }
        settings.into_iter().map(Setting::take).collect()
    };
    for (name, key) in [("max_qos", "MaximumQoS"), ("max_topic_alias", "MaxTopicAlias")] {
        let lowest = values(name).into_iter().filter_map(|value| value.parse::<i64>().ok()).min();
        file.set_some(&format!("tenantSettings.{key}"), lowest);
    }
    let lists = values("accept_protocol_versions");
    for version in ["3", "4", "5"].into_iter().filter(|_| !lists.is_empty()) {
        let is_accepted = lists.iter().all(|list| list.split([',', ' ', '\t']).any(|word| word == version));
        file.set(&format!("tenantSettings.MQTT{version}Enabled"), is_accepted);
    }
}

impl Listener<'_> {
    /// Returns Hermod's name for the protocol.
    fn protocol(&self) -> &'static str {
        match (self.settings.take("protocol") == Some("websockets"), self.settings.find("certfile").is_some()) {
            (false, false) => "tcp",
            (false, true) => "tls",
            (true, false) => "ws",
            (true, true) => "wss",
        }
    }

    /// Returns whether another listener differs from this one only in its address. Plug-ins have options of their own.
    fn is_like(&self, other: &Self) -> bool {
        let [own, others] = [self, other].map(|it| it.settings.0.iter().map(|setting| (&setting.name, setting.peek())));
        self.port == other.port && self.settings.find("plugin").is_none() && own.eq(others)
    }

    /// Returns the addresses for `host`. If those of Mosquitto aren't known here, only this machine can connect.
    fn hosts(&self) -> Vec<&str> {
        if let Some(setting) = self.settings.find("bind_interface") {
            setting.warn("set the address of the interface in `host`; until then, only this machine can connect");
            return vec!["127.0.0.1"];
        }
        match self.settings.take("socket_domain") {
            _ if !self.hosts.is_empty() => self.hosts.clone(),
            Some("ipv4") => vec!["0.0.0.0"],
            Some(_) => vec!["::"],
            None => vec!["*"],
        }
    }

    /// Returns whether clients may connect to the imported listener. They may not if it gave them more rights, or less
    /// protection.
    fn is_safe(&self) -> bool {
        let mut is_safe = true;
        for (name, value, why) in UNSAFE_WITHOUT {
            if let Some(setting) = self.settings.find(name).filter(|it| value.is_none_or(|value| it.peek() == value)) {
                setting.warn(format_args!("{why}. The listener {} is off: see `enable`", self.port));
                is_safe = false;
            }
        }
        is_safe
    }

    fn local_url(&self) -> Option<String> {
        let is_plain =
            self.protocol() == "tcp" && self.is_safe() && self.settings.find("enable_proxy_protocol").is_none();
        let host = match *self.hosts().first().filter(|_| is_plain)? {
            "*" | "0.0.0.0" => "127.0.0.1".to_owned(),
            "::" => "[::1]".to_owned(),
            host if host.contains(':') => format!("[{host}]"),
            host => host.to_owned(),
        };
        Some(format!("mqtt://{host}:{}", self.port))
    }

    /// Passes the keys of the listener to `set`, each with its value in YAML.
    fn write(&self, set: &mut dyn FnMut(&str, String)) -> Result<(), String> {
        let settings = self.settings;
        set("enable", self.is_safe().to_string());
        set("host", list(self.hosts()));
        set("port", self.port.to_string());
        if settings.find("websockets_origin").is_some() && self.protocol().starts_with("ws") {
            set("allowedOrigins", list(settings.all("websockets_origin").map(Setting::take)));
        }
        if let Some(count) = settings.take_number("max_connections").filter(|count| *count > 0) {
            set("maxConnections", count.to_string());
        }
        if let Some(setting) = settings.find("enable_proxy_protocol") {
            set("proxyProtocol.mode", "required".to_owned());
            set("proxyProtocol.trustedAddresses", list(["127.0.0.1"]));
            setting.warn("add the addresses of the proxies to proxyProtocol.trustedAddresses");
        }
        self.write_tls(&mut |key, value| set(&format!("sslConfig.{key}"), value))
    }

    fn write_tls(&self, set: &mut dyn FnMut(&str, String)) -> Result<(), String> {
        let find = |name| self.settings.find(name);
        let required = self.settings.with("require_certificate", "true");
        ["require_certificate", "cafile", "capath", "crlfile"].into_iter().filter_map(find).for_each(Setting::ignore);
        let (Some(certificate), Some(key)) = (find("certfile"), find("keyfile")) else {
            let of_tls = ["certfile", "keyfile", "cafile", "capath"].into_iter().find_map(find).or(required);
            return of_tls
                .map_or(Ok(()), |it| Err(it.refusal("TLS needs both certfile and keyfile for this listener")));
        };
        set("certFile", quoted(certificate.take()));
        set("keyFile", quoted(key.take()));
        if let Some(authorities) = find("cafile") {
            set("trustCertsFile", quoted(authorities.take()));
        }
        // Without `require_certificate`, Mosquitto asks for no certificate.
        let Some(required) = required else {
            if let Some(folder) = find("capath") {
                folder.warn("Hermod takes no intermediate CAs from a folder; check that certfile has its whole chain");
            }
            let names = ["use_identity_as_username", "use_subject_as_username"];
            let named = names.into_iter().find_map(|name| self.settings.with(name, "true"));
            return named
                .map_or(Ok(()), |it| Err(it.refusal("no client could connect without `require_certificate true`")));
        };
        find("cafile").ok_or_else(|| required.refusal("name one PEM file with all authorities as cafile"))?;
        required.take();
        set("clientAuth", "REQUIRED".to_owned());
        // Mosquitto accepts certificates of X.509 version 1.
        set("legacyCertificates", "true".to_owned());
        if let Some(list) = find("crlfile") {
            set("crlFile", quoted(list.take()));
            list.warn(
                "unlike Mosquitto, Hermod needs a list from every CA in a client's chain, including the root, and goes on \
                 using a list after its nextUpdate",
            );
        }
        if let Some(folder) = find("capath") {
            folder.warn("Hermod trusts only the authorities in cafile; add these to it");
        }
        Ok(())
    }
}
