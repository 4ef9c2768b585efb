//! Converts a configuration of Mosquitto, and accounts for each of its lines.

use super::bridges::{self, Local};
use super::listeners;
use super::node_file::NodeFile;
use super::sections::Sections;
use super::sessions::AnonymousPorts;
use super::settings::{Fate, Section, Setting};
use node_config::NodeConfig;
use std::path::{Path, PathBuf};

/// New configuration.
#[derive(Debug, Default)]
pub(super) struct Imported {
    pub(super) file: NodeFile,
    /// Differences to Mosquitto that belong to no single line.
    pub(super) notes: Vec<String>,
    /// Whether a listener has access rules.
    pub(super) has_rules: bool,
    /// Files for `hermod bridge`, each with the name of its bridge.
    pub(super) bridges: Vec<(String, NodeFile)>,
    /// File with the sessions and retained messages of Mosquitto.
    pub(super) database: Option<PathBuf>,
    /// Ports without users, if others have some, and the port of a client tells which kind it has used.
    pub(super) anonymous_ports: Option<AnonymousPorts>,
}

/// The machine on which Mosquitto runs.
pub(super) struct Machine<'a> {
    pub(super) host_name: &'a str,
    /// Whether the bridges will run in the node, instead of as programs.
    pub(super) has_bridges_in_node: bool,
    /// Returns the content of a file, if it can be read.
    pub(super) read: &'a dyn Fn(&Path) -> Option<String>,
}

/// Settings that need no counterpart, because Hermod does the same, or because they only concern the way in which
/// Mosquitto works. With a value after the name, this holds only for that value.
const NO_EFFECT: &str = "allow_duplicate_messages=false allow_zero_length_clientid=true \
    auth_plugin_deny_special_chars autosave_interval autosave_on_changes bridge_attempt_unsubscribe \
    bridge_insecure=false bridge_max_topic_alias bridge_receive_maximum bridge_reload_type bridge_require_ocsp=false \
    bridge_tcp_keepalive bridge_tcp_user_timeout bridge_tls_version=tlsv1.2 check_retain_source=false \
    connection_messages dhparamfile disable_client_cert_date_checks=false enable_control_api=false idle_timeout \
    log_dest=stderr log_dest=stdout log_facility log_timestamp=true max_inflight_bytes=0 max_topic_alias_broker \
    memory_limit=0 notifications=false notifications_local_only packet_buffer_size persistence=true persistence_file \
    persistence_location proxy_protocol_v2_require_tls=false queue_qos0_messages=false restart_timeout \
    retain_expiry_interval retry_interval round_robin set_tcp_nodelay start_type=automatic threshold tls_keyform=pem \
    tls_version=tlsv1.2 upgrade_outgoing_qos=false websockets_log_level";

/// Settings without a counterpart, with the reason or what to use instead. None of them lets fewer clients in.
const MISSING: &[(&str, &str)] = &[
    (
        "auto_id_prefix listener_auto_id_prefix",
        "Hermod decides itself which client id it gives to a client without one",
    ),
    ("bridge_insecure", "the certificate of the remote broker must be valid for its host name"),
    (
        "ciphers ciphers_tls1.3 bridge_ciphers bridge_ciphers_tls1.3",
        "Hermod uses the secure ciphers of TLS 1.2 and 1.3",
    ),
    ("disable_client_cert_date_checks", "Hermod refuses certificates that have ended"),
    ("http_dir", "Hermod serves no files"),
    ("log_dest", "Hermod writes log messages to standard error"),
    ("log_timestamp log_timestamp_format", "log lines always have a time in UTC"),
    (
        "notifications notification_topic",
        "the bridge publishes no state; `hermod client` shows whether it is connected",
    ),
    ("persistence", "Hermod always stores sessions and retained messages"),
    ("pid_file", "a service manager knows the process, see conf/hermod.service"),
    ("plugin_load", "no listener uses this plug-in"),
    ("psk_file", "Hermod has no TLS with pre-shared keys"),
    ("start_type", "the bridge is always connected"),
    ("sys_interval", "Hermod decides itself when it publishes $SYS"),
    ("tls_engine tls_engine_kpass_sha1 tls_keyform", "Hermod reads keys from PEM files"),
    ("tls_version bridge_tls_version", "Hermod has TLS 1.2 and 1.3"),
    ("user", "a service manager starts Hermod as a user, see conf/hermod.service"),
];

/// Converts the settings of Mosquitto. `port` selects one listener.
///
/// # Errors
/// Fails with the line and the reason if Hermod would allow more than Mosquitto.
pub(super) fn convert(settings: &[Setting], port: Option<u16>, machine: &Machine<'_>) -> Result<Imported, String> {
    let sections = Sections::of(settings)?;
    let mut imported = Imported { database: database(&sections.broker), ..Imported::default() };
    broker(&sections.broker, &mut imported.file)?;
    if sections.broker.find("max_queued_bytes").is_some_and(|limit| limit.peek() != "0") {
        let note = "SessionInboxBytes also counts topics and properties, unlike max_queued_bytes; raise it if your \
                    payloads are small";
        imported.notes.push(note.to_owned());
    }
    let listener = listeners::import(&sections, port, machine, &mut imported)?;
    if imported.has_rules && !machine.has_bridges_in_node && !sections.bridges.is_empty() {
        let note = "the bridges run in the node, where they are exempt from the ACL as in Mosquitto; `hermod bridge` \
                    would need rules for its topics";
        imported.notes.push(note.to_owned());
    }
    let is_inside = machine.has_bridges_in_node || imported.has_rules;
    let local = if is_inside { Local::Inside } else { Local::Client(listener.as_ref()) };
    for bridge in &sections.bridges {
        let Some(file) = bridges::convert(bridge, local, machine.host_name)? else { continue };
        match local {
            Local::Inside => bridges::add_to_node(&mut imported.file, bridge.head.take(), file),
            Local::Client(_) => imported.bridges.push((bridge.head.take().to_owned(), file)),
        }
    }
    Ok(imported)
}

/// Returns what [`convert`] has made of a setting. One that it has not looked at causes a warning, unless it is known
/// to need no counterpart.
pub(super) fn fate(setting: &Setting) -> Fate {
    let is_it = |entry: &str| match entry.split_once('=') {
        Some((name, value)) => name == setting.name && value == setting.peek(),
        None => entry == setting.name,
    };
    setting.fate().unwrap_or_else(|| match MISSING.iter().find(|(names, _)| names.split(' ').any(is_it)) {
        _ if NO_EFFECT.split(' ').any(is_it) => Fate::NoEffect,
        known => Fate::Warning(known.map_or("Hermod has no such setting", |(_, why)| why).to_owned()),
    })
}

/// Returns the path of the file in which Mosquitto stores sessions and retained messages, if it does.
fn database(settings: &Section<'_>) -> Option<PathBuf> {
    settings.with("persistence", "true")?;
    let [folder, file] =
        ["persistence_location", "persistence_file"].map(|name| settings.find(name).map(Setting::peek));
    Some(Path::new(folder.unwrap_or_default()).join(file.unwrap_or("mosquitto.db")))
}

/// Imports the settings that hold for the whole broker.
fn broker(settings: &Section<'_>, file: &mut NodeFile) -> Result<(), String> {
    const PACKET_MAX: u64 = 268_435_455;
    const HEADER_ROOM: u64 = 64 << 10;
    if let Some(setting) = settings.find("clientid_prefixes") {
        return Err(setting.refusal(
            "Hermod would accept all client ids. Remove this line, and write a rule with `allow: connect` and `clients` \
             instead, see conf/acl.yml",
        ));
    }
    // In Mosquitto, 0 often means that there is no limit.
    let limit =
        |name, max: u64| settings.take_number(name).map(|number| if number == 0 { max } else { number.min(max) });
    let of_payload = limit("message_size_limit", PACKET_MAX - HEADER_ROOM).map(|bytes| bytes + HEADER_ROOM);
    if let Some(setting) = settings.find("message_size_limit").filter(|_| of_payload < Some(PACKET_MAX)) {
        setting.warn("raised by 64 KiB, because Hermod limits whole packets, including properties and SUBSCRIBE");
    }
    let expiry = settings.find("persistent_client_expiration").map(|setting| {
        seconds(setting.take()).ok_or_else(|| setting.refusal("the time must be a number with s, h, d, w, m or y"))
    });
    // By default, Mosquitto queues 1,000 messages of any size, in addition to 20 in-flight ones.
    let in_flight = limit("max_inflight_messages", 65_535);
    let queued = limit("max_queued_messages", u32::MAX.into()).unwrap_or(1000) + in_flight.unwrap_or(20);
    let queued_bytes = limit("max_queued_bytes", u64::MAX / 2).unwrap_or(u64::MAX / 2);
    // Mosquitto forwards each message before it reads the next one. Hermod first stores a whole burst, so a queue that
    // was sufficient there would overflow even for a connected subscriber.
    let at_least = |name, limit: u64, default: u64| {
        if let Some(setting) = settings.find(name).filter(|_| limit < default) {
            setting.warn(format!("raised to {default}, because Hermod also queues bursts for connected clients"));
        }
        limit.max(default)
    };
    let defaults = NodeConfig::default().tenant;
    let queued = at_least("max_queued_messages", queued, defaults.session_inbox_size.into());
    let queued_bytes = at_least("max_queued_bytes", queued_bytes, defaults.session_inbox_bytes);
    for (key, number) in [
        ("SendingMaximum", in_flight),
        ("SessionInboxSize", Some(queued.min(u32::MAX.into()))),
        ("SessionInboxBytes", Some(queued_bytes)),
        ("MaxUserPayloadBytes", limit("max_packet_size", PACKET_MAX).into_iter().chain(of_payload).min()),
        ("MaxKeepAliveSeconds", settings.take_number("max_keepalive")),
        ("MaxSessionExpirySeconds", Some(expiry.transpose()?.unwrap_or(u64::MAX).min(u32::MAX.into()))),
        ("TotalPersistentSessions", settings.take_number("global_max_clients").filter(|count| *count > 0)),
    ] {
        file.set_some(&format!("tenantSettings.{key}"), number);
    }
    // Mosquitto forwards any payload, whatever its Payload Format Indicator says.
    file.set("tenantSettings.PayloadFormatValidationEnabled", false);
    file.set_some("tenantSettings.RetainEnabled", settings.take_flag("retain_available"));
    let connections = settings.take_number("global_max_connections").filter(|count| *count > 0);
    file.set_some("mqttServiceConfig.server.maxConnections", connections);
    file.set_some("log.level", log_level(&settings.all("log_type").map(Setting::take).collect::<Vec<_>>()));
    Ok(())
}

/// Returns the level of log messages for the values of `log_type`.
fn log_level(types: &[&str]) -> Option<&'static str> {
    let levels: [(&[&str], &'static str); 5] = [
        (&["all", "debug", "internal", "subscribe", "unsubscribe", "websockets"], "debug"),
        (&["information", "notice"], "info"),
        (&["warning"], "warn"),
        (&["error"], "error"),
        (&["none"], "\"off\""),
    ];
    levels.into_iter().find(|(names, _)| types.iter().any(|name| names.contains(name))).map(|(_, level)| level)
}

/// Returns a time such as `14d` in seconds.
fn seconds(text: &str) -> Option<u64> {
    let (count, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "s" => 1,
        "h" => 3600,
        "d" => 86_400,
        "w" => 7 * 86_400,
        "m" => 30 * 86_400,
        "y" => 365 * 86_400,
        _ => return None,
    };
    count.parse::<u64>().ok()?.checked_mul(unit)
}

#[cfg(test)]
#[path = "mosquitto_test.rs"]
mod mosquitto_test;
