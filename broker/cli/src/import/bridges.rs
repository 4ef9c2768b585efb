//! Converts the bridges of Mosquitto into files for `hermod bridge`, or into bridges of the node.

use super::node_file::{NodeFile, list, quoted};
use super::sections::Part;
use super::settings::{Section, Setting};
use super::syntax::{words, words_before_remark};

/// Folders in which Linux distributions keep the certificate authorities that the system trusts.
const SYSTEM_FOLDERS: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Way in which a bridge reaches the node.
#[derive(Clone, Copy)]
pub(super) enum Local<'a> {
    /// It runs in the node.
    Inside,
    /// It is a client, of this listener if there is one.
    Client(Option<&'a LocalListener>),
}

/// Listener at which `hermod bridge` reaches the node.
pub(super) struct LocalListener {
    pub(super) url: String,
    /// Whether the bridge connects anonymously, because the listener may not know its `local_username`.
    pub(super) omits_login: bool,
}

/// Converts a bridge. Returns `None` if the connection would have less protection than in Mosquitto.
///
/// # Errors
/// Fails if Mosquitto would not start with this bridge.
pub(super) fn convert(bridge: &Part<'_>, local: Local<'_>, host_name: &str) -> Result<Option<NodeFile>, String> {
    let Part { head, settings } = bridge;
    if let Some((setting, why)) = missing_protection(settings) {
        setting.warn(format_args!("{why}, so this bridge is left out"));
        settings.0.iter().chain([head]).for_each(|setting| setting.ignore());
        return Ok(None);
    }
    let mut file = NodeFile::default();
    let text = |name| settings.take(name).map(quoted);
    let remote_id =
        settings.take("remote_clientid").map_or_else(|| format!("{host_name}.{}", head.peek()), str::to_owned);
    let is_clean = settings.take_flag("cleansession");
    match local {
        Local::Inside => {
            let login = ["local_clientid", "local_username", "local_password"];
            login.into_iter().filter_map(|name| settings.find(name)).for_each(Setting::ignore);
        }
        Local::Client(listener) => {
            if listener.is_none() {
                head.warn("the node has no listener without TLS, so set `local.url` in the file of the bridge");
            }
            file.set("name", quoted(head.peek()));
            file.set("local.url", quoted(listener.map_or("mqtt://127.0.0.1:1883", |it| &it.url)));
            file.set("local.clientId", text("local_clientid").unwrap_or_else(|| quoted(&format!("local.{remote_id}"))));
            let login = |name| text(name).filter(|_| listener.is_none_or(|it| !it.omits_login));
            file.set_some("local.username", login("local_username"));
            file.set_some("local.password", login("local_password"));
            file.set_some("local.cleanSession", settings.take_flag("local_cleansession").or(is_clean));
        }
    }

    let has_os_certificates = settings.take_flag("bridge_tls_use_os_certs") == Some(true);
    let has_system = has_os_certificates || settings.take("bridge_capath").is_some();
    let is_tls = has_system || settings.find("bridge_cafile").is_some();
    let addresses = settings.take("address").ok_or_else(|| head.refusal("the bridge has no address"))?;
    file.set("remote.url", list(words_before_remark(addresses).map(|address| url(address, is_tls))));
    file.set("remote.clientId", quoted(&remote_id));
    file.set_some("remote.username", text("remote_username"));
    file.set_some("remote.password", text("remote_password"));
    for (name, key) in
        [("bridge_cafile", "trustCertsFile"), ("bridge_certfile", "certFile"), ("bridge_keyfile", "keyFile")]
    {
        match settings.find(name) {
            Some(setting) if is_tls => file.set(&format!("remote.{key}"), quoted(setting.take())),
            Some(setting) => setting.warn("without bridge_cafile, the connection is not encrypted, as in Mosquitto"),
            None => {}
        }
    }
    if let Some(setting) = settings.find("bridge_cafile").filter(|_| has_system) {
        setting.warn("the bridge trusts only the authorities in this file");
    }
    file.set_some("remote.alpn", is_tls.then(|| text("bridge_alpn")).flatten());
    file.set_some("remote.legacyCertificates", is_tls.then_some(true));
    let version = settings.take("bridge_protocol_version").map(|version| match version {
        "mqttv31" => "3.1",
        "mqttv311" => "3.1.1",
        _ => "5.0",
    });
    file.set_some("remote.protocolVersion", version);
    file.set_some("remote.tryPrivate", settings.take_flag("try_private"));
    file.set_some("remote.cleanSession", is_clean);
    file.set_some("remote.keepAliveSec", settings.take_number("keepalive_interval").map(|seconds| seconds.max(5)));
    file.set_some("remote.retain", settings.take_flag("bridge_outgoing_retain"));
    let mut topics = settings.all("topic").map(topic).collect::<Result<Vec<_>, _>>()?;
    // Hermod maps a topic by the first matching entry, and Mosquitto by the first one that has a prefix.
    topics.sort_by_key(|(_, has_prefix)| !has_prefix);
    let topics: Vec<_> = topics.into_iter().map(|(entry, _)| entry).collect();
    file.set("topics", format_args!("[{}]", topics.join(", ")));
    Ok(Some(file))
}

/// Returns a setting that protects the connection in a way that Hermod lacks, and the reason.
fn missing_protection<'a>(settings: &Section<'a>) -> Option<(&'a Setting, &'static str)> {
    let is_own = |folder: &&Setting| !SYSTEM_FOLDERS.contains(&folder.peek().trim_end_matches('/'));
    let own_folder = settings.find("bridge_capath").filter(|it| is_own(it) && settings.find("bridge_cafile").is_none());
    let all = [
        (settings.find("bridge_psk").or(settings.find("bridge_identity")), "Hermod has no TLS with pre-shared keys"),
        (settings.with("bridge_require_ocsp", "true"), "Hermod does not check certificates by OCSP"),
        (settings.with("bridge_tls_version", "tlsv1.3"), "Hermod would accept TLS 1.2 too"),
        (own_folder, "Hermod needs all authorities in one PEM file (bridge_cafile)"),
    ];
    all.into_iter().find_map(|(setting, why)| Some((setting?, why)))
}

/// Converts an address. The part after its last colon is the port. Without one, Mosquitto uses 1883, with TLS as well.
fn url(address: &str, is_tls: bool) -> String {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "1883"));
    let scheme = if is_tls { "mqtts" } else { "mqtt" };
    if host.contains(':') && !host.starts_with('[') {
        format!("{scheme}://[{host}]:{port}")
    } else {
        format!("{scheme}://{host}:{port}")
    }
}

/// Converts a line `topic`: a filter, the direction, the QoS, and the local and the remote prefix. Also returns
/// whether it has a prefix.
fn topic(setting: &Setting) -> Result<(String, bool), String> {
    let value = setting.take();
    let (filter, rest) = match value.strip_prefix('"') {
        Some(rest) => rest.split_once('"').ok_or_else(|| setting.refusal("the closing quote is missing"))?,
        None => value.split_once(' ').unwrap_or((value, "")),
    };
    let mut keys = vec![format!("topic: {}", quoted(filter))];
    match words(rest).next().unwrap_or("out").to_ascii_lowercase().as_str() {
        "out" => {}
        direction @ ("in" | "both") => keys.push(format!("direction: {direction}")),
        _ => return Err(setting.refusal("the direction must be out, in or both")),
    }
    let mut words = words_before_remark(rest).skip(1);
    match words.next().unwrap_or("0") {
        "0" => keys.push("qos: 0".to_owned()),
        "1" => {}
        "2" => setting.warn("the bridge passes QoS 2 on with QoS 1"),
        _ => return Err(setting.refusal("the QoS must be 0, 1 or 2")),
    }
    let prefixes = ["localPrefix", "remotePrefix"].into_iter().zip(words).filter(|(_, prefix)| *prefix != "\"\"");
    let prefixes: Vec<_> = prefixes.map(|(key, prefix)| format!("{key}: {}", quoted(prefix))).collect();
    let has_prefix = !prefixes.is_empty();
    Ok((format!("{{{}}}", [keys, prefixes].concat().join(", ")), has_prefix))
}

/// Adds a bridge to the configuration of the node, under a valid name that no other bridge has.
pub(super) fn add_to_node(node: &mut NodeFile, name: &str, bridge: NodeFile) {
    let name = name.chars().take(48).map(|letter| if letter.is_ascii_alphanumeric() { letter } else { '-' });
    let mut name: String = name.collect();
    while node.has(&format!("bridges.{}", quoted(&name))) {
        name.push('-');
    }
    node.set_section(&format!("bridges.{}", quoted(&name)), bridge);
}
