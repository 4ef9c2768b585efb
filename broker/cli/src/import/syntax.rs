//! The settings of Mosquitto 2.1 (`src/conf.c`): how the value of each is read, and what it belongs to.

/// Form of a value.
#[derive(Clone, Copy, Debug)]
pub(super) enum Form {
    /// The first word, which is `true`, `false`, `1` or `0`.
    Flag,
    /// The first word, which is a number.
    Number,
    /// The first word, which is one of these.
    Keyword(&'static [&'static str]),
    /// The first word.
    Word,
    /// The rest of the line, with any `#` in it.
    Rest,
}

/// Part of a configuration to which a setting belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    Broker,
    /// The listener before the setting.
    Listener,
    /// The listener before the setting if `per_listener_settings` is true, and otherwise all listeners.
    Security,
    /// The plug-in before the setting.
    Plugin,
    /// The bridge before the setting.
    Bridge,
}

/// Older names of settings, each with the present one.
const ALIASES: [(&str, &str); 8] = [
    ("addresses", "address"),
    ("auth_plugin", "plugin"),
    ("clientid", "remote_clientid"),
    ("maximum_qos", "max_qos"),
    ("password", "remote_password"),
    ("retained_persistence", "persistence"),
    ("username", "remote_username"),
    ("websockets_headers_size", "packet_buffer_size"),
];

const LOG_TYPES: &[&str] = &[
    "none",
    "information",
    "notice",
    "warning",
    "error",
    "debug",
    "subscribe",
    "unsubscribe",
    "internal",
    "websockets",
    "all",
];

/// Names of the settings of each scope and form.
const SETTINGS: &[(Scope, Form, &str)] = &[
    (
        Scope::Broker,
        Form::Flag,
        "allow_duplicate_messages autosave_on_changes check_retain_source connection_messages enable_control_api \
         log_timestamp per_listener_settings persistence queue_qos0_messages retain_available set_tcp_nodelay \
         upgrade_outgoing_qos",
    ),
    (
        Scope::Broker,
        Form::Number,
        "autosave_interval global_max_clients global_max_connections log_facility max_inflight_bytes \
         max_inflight_messages max_keepalive max_packet_size max_queued_bytes max_queued_messages memory_limit \
         message_size_limit packet_buffer_size port retain_expiry_interval sys_interval websockets_log_level",
    ),
    (Scope::Broker, Form::Keyword(LOG_TYPES), "log_type"),
    (Scope::Broker, Form::Word, "connection log_dest persistent_client_expiration retry_interval"),
    (
        Scope::Broker,
        Form::Rest,
        "bind_address clientid_prefixes global_plugin include_dir listener log_timestamp_format persistence_file \
         persistence_location pid_file plugin_load user",
    ),
    (
        Scope::Listener,
        Form::Flag,
        "disable_client_cert_date_checks listener_allow_anonymous proxy_protocol_v2_require_tls require_certificate \
         use_identity_as_username use_subject_as_username use_username_as_clientid",
    ),
    (
        Scope::Listener,
        Form::Number,
        "enable_proxy_protocol max_connections max_qos max_topic_alias max_topic_alias_broker",
    ),
    (Scope::Listener, Form::Keyword(&["mqtt", "websockets", "http_api"]), "protocol"),
    (Scope::Listener, Form::Keyword(&["ipv4", "ipv6"]), "socket_domain"),
    (
        Scope::Listener,
        Form::Rest,
        "accept_protocol_versions bind_interface cafile capath certfile ciphers ciphers_tls1.3 crlfile dhparamfile \
         http_dir keyfile listener_auto_id_prefix mount_point plugin_use psk_hint tls_engine tls_engine_kpass_sha1 \
         tls_keyform tls_version websockets_origin",
    ),
    (Scope::Security, Form::Flag, "allow_anonymous allow_zero_length_clientid"),
    (Scope::Security, Form::Rest, "acl_file auto_id_prefix password_file plugin psk_file"),
    (Scope::Plugin, Form::Flag, "auth_plugin_deny_special_chars"),
    (
        Scope::Bridge,
        Form::Flag,
        "bridge_attempt_unsubscribe bridge_insecure bridge_outgoing_retain bridge_require_ocsp bridge_tls_use_os_certs \
         cleansession local_cleansession notifications notifications_local_only round_robin try_private",
    ),
    (
        Scope::Bridge,
        Form::Number,
        "bridge_max_packet_size bridge_max_topic_alias bridge_receive_maximum bridge_session_expiry_interval \
         bridge_tcp_keepalive bridge_tcp_user_timeout idle_timeout keepalive_interval restart_timeout threshold",
    ),
    (Scope::Bridge, Form::Keyword(&["mqttv31", "mqttv311", "mqttv50"]), "bridge_protocol_version"),
    (Scope::Bridge, Form::Keyword(&["lazy", "immediate"]), "bridge_reload_type"),
    (Scope::Bridge, Form::Keyword(&["automatic", "lazy", "once"]), "start_type"),
    (
        Scope::Bridge,
        Form::Rest,
        "address bridge_alpn bridge_bind_address bridge_cafile bridge_capath bridge_certfile bridge_ciphers \
         bridge_ciphers_tls1.3 bridge_identity bridge_keyfile bridge_psk bridge_tls_version local_clientid \
         local_password local_username notification_topic remote_clientid remote_password remote_username topic",
    ),
];

/// Returns the present name of a setting, its scope and its form. Returns `None` if Mosquitto has no such setting.
pub(super) fn find(name: &str) -> Option<(String, Scope, Form)> {
    if let Some(option) = name.strip_prefix("plugin_opt_").or_else(|| name.strip_prefix("auth_opt_")) {
        return Some((format!("plugin_opt_{option}"), Scope::Plugin, Form::Rest));
    }
    let name = ALIASES.iter().find(|(old, _)| *old == name).map_or(name, |(_, new)| new);
    let (scope, form, _) = SETTINGS.iter().find(|(.., names)| names.split(' ').any(|known| known == name))?;
    Some((name.to_owned(), *scope, *form))
}

impl Form {
    /// Returns the value in the text after the name of a setting. A flag becomes `true` or `false`.
    ///
    /// # Errors
    /// Fails with the reason if Mosquitto would not start, or if its versions read the value differently.
    pub(super) fn read(self, text: &str) -> Result<&str, String> {
        let word = words(text).next().unwrap_or_default();
        match self {
            _ if text.trim().is_empty() => Err("the value is missing".to_owned()),
            Self::Flag => match word {
                "true" | "1" => Ok("true"),
                "false" | "0" => Ok("false"),
                _ => Err(format!("{word:?} must be true or false")),
            },
            Self::Number if word.parse().is_ok_and(|number: i64| number.to_string() == word) => Ok(word),
            Self::Number => Err(format!("{word:?} must be a decimal number without leading zeros")),
            Self::Keyword(known) if !known.contains(&word) => {
                Err(format!("{word:?} must be one of {}", known.join(", ")))
            }
            Self::Keyword(_) | Self::Word => Ok(word),
            Self::Rest => Ok(text.trim()),
        }
    }
}

/// Splits a text into its words. Mosquitto separates them only by spaces.
pub(super) fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(' ').filter(|word| !word.is_empty())
}

/// Returns the words of a text up to the first one that begins a remark.
pub(super) fn words_before_remark(text: &str) -> impl Iterator<Item = &str> {
    words(text).take_while(|word| !word.starts_with('#'))
}
