//! Tests of the conversion of a `mosquitto.conf`.

use super::super::settings::read_lines;
use super::*;

const RULES: &str = "topic read news\nuser ann\ntopic a\n";

fn converted(text: &str, port: Option<u16>) -> Result<(Imported, Vec<String>), String> {
    let read = |path: &Path| match path.to_str()? {
        "acl" => Some(RULES.to_owned()),
        "unreadable" => None,
        _ => Some(String::new()),
    };
    let settings = read_lines(text, Path::new("/etc/mosquitto/mosquitto.conf"), 0)?;
    let imported = convert(&settings, port, &Machine { host_name: "gate", has_bridges_in_node: false, read: &read })?;
    let warning = |it: &Setting| if let Fate::Warning(why) = fate(it) { Some(it.refusal(why)) } else { None };
    Ok((imported, settings.iter().filter_map(warning).collect()))
}

/// Returns the new file, and the warnings about single lines.
fn import(text: &str, port: Option<u16>) -> Result<(String, Vec<String>), String> {
    converted(text, port).map(|(imported, warnings)| (imported.file.to_string(), warnings))
}

#[test]
fn the_anonymous_ports_are_named_if_they_tell_which_usernames_were_checked() {
    let (open, private) = ("allow_anonymous true", "password_file passwd");
    for (listeners, wanted) in [
        (format!("listener 1883\n{open}\nlistener 1884\n{private}\nlistener 1885\n{open}"), Some("1883,1885")),
        (format!("listener 1883\n{private}"), Some("none")),
        (
            format!("listener 1883\n{open}\nlistener 1884\n{open}\npsk_hint a\nuse_identity_as_username true"),
            Some("1883"),
        ),
        (format!("listener 1883\n{open}"), None),
        (format!("listener 1883 127.0.0.1\n{open}\nlistener 1883 192.0.2.1\n{private}"), None),
    ] {
        let ports = converted(&format!("per_listener_settings true\n{listeners}\n"), None).unwrap().0.anonymous_ports;
        assert_eq!(ports.as_ref().map(ToString::to_string).as_deref(), wanted, "{listeners}");
        assert_eq!(wanted.map(|text| text.parse().unwrap()), ports);
    }
}

#[test]
fn a_bridge_sends_its_login_only_to_a_listener_that_knows_it() {
    let bridge = "connection cloud\naddress a\ntopic # out\nlocal_username ann\nlocal_password a\n";
    let own = "per_listener_settings true\nlistener 1883\npassword_file a\nlistener 1884\npassword_file b";
    for (listeners, port, logs_in) in [(own, ":1884", false), ("listener 1883\npassword_file a", ":1883", true)] {
        let imported = converted(&format!("{listeners}\nallow_anonymous true\n{bridge}"), None).unwrap().0;
        let file = imported.bridges[0].1.to_string();
        assert!(file.contains(port) && file.contains("username: ann") == logs_in, "{file}");
    }
}

#[test]
fn listeners_files_and_limits_have_their_counterparts() {
    let conf = "# the house\n\
        listener 1883 127.0.0.1\n\
        listener 8883\n\
        certfile /etc/ssl/a b.pem\n\
        keyfile /etc/ssl/key.pem\n\
        cafile /etc/ssl/ca.pem\n\
        require_certificate true\n\
        use_identity_as_username true\n\
        listener 9001\n\
        protocol websockets\n\
        password_file passwd\n\
        acl_file acl\n\
        max_queued_messages 0\n\
        max_inflight_messages 10\n\
        persistent_client_expiration 14d\n\
        log_type warning\n\
        log_type notice\n\
        persistence true\n";
    let (file, notes) = import(conf, None).unwrap();
    assert_eq!(notes, [""; 0]);
    for (part, count) in [
        ("SessionInboxSize: 4294967295\n", 1),
        ("SendingMaximum: 10\n", 1),
        ("MaxSessionExpirySeconds: 1209600\n", 1),
        ("level: info\n", 1),
        ("    tcpListener:\n      enable: true\n      host: [\"127.0.0.1\"]\n      port: 1883\n", 1),
        ("      sslConfig:\n        certFile: \"/etc/ssl/a b.pem\"\n        keyFile: /etc/ssl/key.pem\n", 1),
        (
            "        trustCertsFile: /etc/ssl/ca.pem\n        clientAuth: REQUIRED\n        legacyCertificates: true\n",
            1,
        ),
        // Mosquitto does not use the password file where certificates have the user names.
        ("      auth:\n        providers: [{certificate: {name: commonName}}]\n        aclFile: acl\n    wsL", 1),
        ("    wsListener:\n      enable: true\n      host: [\"*\"]\n      port: 9001\n", 1),
        ("      auth:\n        usersFile: passwd\n        aclFile: acl\n", 2),
        ("allowAnonymous", 0),
    ] {
        assert_eq!(file.matches(part).count(), count, "{part}\n{file}");
    }
    let imported = converted(conf, None).unwrap().0;
    assert_eq!(imported.database.as_deref(), Some(Path::new("mosquitto.db")));
    let (file, _) = import(conf, Some(8883)).unwrap();
    assert!(file.contains("    tcpListener:\n      enable: false\n") && !file.contains("1883"), "{file}");
}

#[test]
fn a_payload_limit_leaves_room_for_other_parts_of_packets() {
    let (file, notes) = import("listener 1883\nallow_anonymous true\nmessage_size_limit 512\n", None).unwrap();
    assert!(file.contains("MaxUserPayloadBytes: 66048\n"), "{file}");
    assert!(notes.iter().any(|note| note.contains("raised by 64 KiB")), "{notes:?}");
}

#[test]
fn a_queue_holds_as_much_as_in_mosquitto_and_no_less_than_by_default() {
    for (limits, wanted) in [
        ("", "SessionInboxSize: 10000\n  SessionInboxBytes: 9223372036854775807\n"),
        ("max_queued_messages 10\nmax_queued_bytes 5000", "SessionInboxSize: 10000\n  SessionInboxBytes: 67108864\n"),
        ("max_queued_messages 20000", "SessionInboxSize: 20020\n"),
        ("max_inflight_messages 0", "SessionInboxSize: 66535\n"),
        ("max_queued_messages 100\nmax_inflight_messages 0", "SessionInboxSize: 65635\n"),
    ] {
        let conf = format!("listener 1883\nallow_anonymous true\n{limits}\n");
        let Imported { file, notes, .. } = converted(&conf, None).unwrap().0;
        assert!(file.to_string().contains(wanted), "{file}");
        assert_eq!(notes.concat().contains("also counts topics"), limits.contains("max_queued_bytes"), "{notes:?}");
    }
}

#[test]
fn sessions_never_expire_by_default_and_cafile_completes_the_chain() {
    let (file, _) = import("listener 8883\nallow_anonymous true\ncertfile a\nkeyfile b\ncafile c\n", None).unwrap();
    assert!(file.contains("MaxSessionExpirySeconds: 4294967295\n"), "{file}");
    assert!(file.contains("trustCertsFile: c\n") && !file.contains("clientAuth"), "{file}");
}

#[test]
fn a_bridge_runs_in_the_node_if_rules_would_deny_its_topics() {
    for (rules, is_inside) in [("", false), ("acl_file acl\n", true)] {
        let conf = format!("listener 1883\npassword_file passwd\n{rules}connection up\naddress a\ntopic # out\n");
        let imported = converted(&conf, None).unwrap().0;
        assert_eq!((imported.file.has("bridges"), imported.bridges.is_empty()), (is_inside, is_inside));
    }
}

#[test]
fn every_setting_without_a_counterpart_is_reported() {
    let conf = "listener 1883\nallow_anonymous true\nlog_dest file a.log\nmax_inflight_bytes 9\nlistener 8080\nprotocol http_api\n";
    let (file, warnings) = import(conf, None).unwrap();
    let wanted = [
        "mosquitto.conf:3: log_dest: Hermod writes log messages to standard error",
        "mosquitto.conf:4: max_inflight_bytes: Hermod has no such setting",
        "mosquitto.conf:5: listener: Hermod has an HTTP API of its own, see apiServerConfig",
    ];
    assert!(warnings == wanted && !file.contains("8080"), "{warnings:#?}{file}");
    assert!(converted(conf, None).unwrap().0.notes[0].contains("begin with `$`"));
}

#[test]
fn a_pattern_that_allows_a_name_is_reported_because_of_names_with_a_slash() {
    let conf = "listener 1883\nlistener 1884\npassword_file passwd\nacl_file acl\n";
    let settings = read_lines(conf, Path::new("mosquitto.conf"), 0).unwrap();
    for (rules, count) in [
        ("pattern dev/%c/#", 1),
        ("topic a\n pattern  read dev/%u", 1),
        ("pattern deny dev/%c/key\npattern read news\ntopic %u\n# pattern %c", 0),
    ] {
        let machine = Machine { host_name: "gate", has_bridges_in_node: false, read: &|_| Some(rules.to_owned()) };
        let notes = convert(&settings, None, &machine).unwrap().notes;
        assert_eq!(notes.iter().filter(|note| note.contains("contains `/`")).count(), count, "{rules}");
    }
}

#[test]
fn a_rule_for_system_topics_is_reported_because_of_the_events() {
    let settings = read_lines("listener 1883\nallow_anonymous true\nacl_file acl\n", Path::new("conf"), 0).unwrap();
    for (rules, is_reported) in [("topic read $SYS/#", true), ("topic #", false)] {
        let machine = Machine { host_name: "gate", has_bridges_in_node: false, read: &|_| Some(rules.to_owned()) };
        let notes = convert(&settings, None, &machine).unwrap().notes;
        assert_eq!(notes.iter().any(|note| note.contains("$SYS/events")), is_reported, "{rules}");
    }
}

#[test]
fn a_remark_ends_a_value_where_it_does_in_mosquitto() {
    let conf = "per_listener_settings 1 # the ports differ\n\
        retain_available true # always\n\
        listener 1883 # plain\n\
        protocol websockets # browsers\n\
        certfile a.pem\n\
        keyfile key # 1\n\
        cafile ca.pem\n\
        require_certificate true # devices only\n\
        allow_anonymous true\n";
    let (file, _) = import(conf, None).unwrap();
    for part in ["RetainEnabled: true", "wssListener", "host: [\"*\"]", "keyFile: \"key # 1\"", "clientAuth: REQUIRED"]
    {
        assert!(file.contains(part), "{part}\n{file}");
    }
}

#[test]
fn a_line_that_is_not_understood_or_would_allow_more_stops_the_import() {
    for (lines, part) in [
        ("require_certificate True", "3: require_certificate: \"True\" must be true or false"),
        ("Require_certificate true", "3: Mosquitto has no setting"),
        ("require_certificate\ttrue", "3: Mosquitto has no setting"),
        ("ann:$7$101$secret", "3: Mosquitto has no setting that begins with \"ann\"."),
        ("max_connections 010", "3: max_connections:"),
        ("require_certificate true", "3: require_certificate: TLS needs"),
        ("certfile a\nkeyfile b\ncapath c\nrequire_certificate true", "6: require_certificate: name one PEM file"),
        ("auth_plugin /usr/lib/dynamic_security/go-auth.so", "3: auth_plugin: Hermod can't load this plug-in"),
        ("plugin mosquitto_dynamic_security.so", "3: plugin: plugin_opt_config_file is missing"),
        ("acl_file a\nplugin mosquitto_acl_file.so\nplugin_opt_acl_file b", "3: acl_file: Hermod can't combine"),
        ("plugin_use roles", "3: plugin_use: no `plugin_load`"),
        ("per_listener_settings true", "3: per_listener_settings:"),
        ("clientid_prefixes a", "3: clientid_prefixes:"),
        ("allow_zero_length_clientid false", "3: allow_zero_length_clientid:"),
        ("port 1884\nmax_qos 0", "4: max_qos: Mosquitto 2.0 and 2.1"),
        ("connection a\naddress b\ntopic c # remark", "5: topic: the direction"),
    ] {
        let error = import(&format!("listener 1883\nallow_anonymous true\n{lines}\n"), None).unwrap_err();
        assert!(error.starts_with(&format!("mosquitto.conf:{part}")), "{error}");
    }
}

#[test]
fn users_without_passwords_are_not_imported() {
    for conf in [
        "listener 1883\n",
        "listener 1883\nallow_anonymous true\nacl_file acl\n",
        "listener 1883\nallow_anonymous false\nacl_file other\n",
        "per_listener_settings true\nlistener 1883\npassword_file passwd\nlistener 1884\n",
    ] {
        assert!(import(conf, None).unwrap_err().contains("password_file"), "{conf}");
    }
    let (file, _) = import("listener 1883\nallow_anonymous true\nacl_file other\n", None).unwrap();
    assert!(file.contains("allowAnonymous: true\nauth:\n  aclFile: other\n"), "{file}");
    let (file, _) = import("", None).unwrap();
    assert!(file.contains("host: [\"127.0.0.1\"]\n") && file.contains("allowAnonymous: true\n"), "{file}");
}

#[test]
fn an_unreadable_acl_file_may_depend_on_usernames() {
    let refusal = import("listener 1883\nallow_anonymous true\nacl_file unreadable\n", None).unwrap_err();
    assert!(refusal.contains("3: acl_file: can't read this file"), "{refusal}");
    let (_, warnings) = import("listener 1883\npassword_file passwd\nacl_file unreadable\n", None).unwrap();
    assert!(warnings.concat().contains("3: acl_file: can't read this file"), "{warnings:?}");
}

#[test]
fn each_listener_keeps_its_own_files() {
    let conf = "per_listener_settings true\n\
        listener 1883 127.0.0.1\n\
        allow_anonymous true\n\
        acl_file local\n\
        listener 1884\n\
        password_file passwd\n\
        max_connections 50\n\
        listener 1885\n\
        plugin /usr/lib/mosquitto_dynamic_security.so\n\
        plugin_opt_config_file dynamic.json\n";
    let (file, notes) = import(conf, None).unwrap();
    assert!(matches!(&notes[..], [only] if only.contains("mosquitto_ctrl dynsec")), "{notes:?}");
    let wanted = "tenantSettings:
  SessionInboxSize: 10000
  SessionInboxBytes: 9223372036854775807
  MaxSessionExpirySeconds: 4294967295
  PayloadFormatValidationEnabled: false
mqttServiceConfig:
  server:
    tcpListener:
      enable: true
      host: [\"127.0.0.1\"]
      port: 1883
      allowAnonymous: true
      auth:
        aclFile: local
    listeners:
      tcp-1884:
        protocol: tcp
        enable: true
        host: [\"*\"]
        port: 1884
        maxConnections: 50
        auth:
          usersFile: passwd
      tcp-1885:
        protocol: tcp
        enable: true
        host: [\"*\"]
        port: 1885
        auth:
          providers: [{dynamicSecurity: dynamic.json}]
    wsListener:
      enable: false
";
    assert_eq!(file, wanted);
    let (file, _) = import(conf, Some(1884)).unwrap();
    assert!(file.contains("port: 1884\n") && !file.contains("1883") && !file.contains("listeners:"), "{file}");
    assert!(import(conf, Some(1886)).is_err());
}

#[test]
fn a_plug_in_belongs_to_the_listeners_that_use_it() {
    let conf = "plugin_load roles /usr/lib/mosquitto_dynamic_security.so\n\
        plugin_opt_config_file dynamic.json\n\
        listener 1883 127.0.0.1\n\
        listener 1884\n\
        plugin_use roles\n\
        allow_anonymous true\n";
    let (file, notes) = import(conf, None).unwrap();
    assert!(matches!(&notes[..], [only] if only.contains("mosquitto_ctrl dynsec")), "{notes:?}");
    assert_eq!(file.matches("dynamicSecurity: dynamic.json").count(), 1, "{file}");
    assert!(file.contains("      tcp-1884:\n") && file.matches("allowAnonymous: true").count() == 2, "{file}");
}

#[test]
fn equal_listeners_become_one_with_several_addresses() {
    let (file, _) = import("listener 1883 127.0.0.1\nlistener 1883 ::1\nallow_anonymous true\n", None).unwrap();
    assert!(file.contains("host: [\"127.0.0.1\", \"::1\"]\n") && !file.contains("listeners:"), "{file}");
    let (file, _) = import("listener 1883\nsocket_domain ipv4\nallow_anonymous true\n", None).unwrap();
    assert!(file.contains("host: [\"0.0.0.0\"]\n"), "{file}");
}

#[test]
fn a_listener_never_becomes_more_open() {
    for (setting, part) in [
        ("mount_point a/", "enable: false"),
        ("psk_hint sensors", "enable: false"),
        ("tls_version tlsv1.3", "enable: false"),
        ("bind_interface eth1", "host: [\"127.0.0.1\"]"),
    ] {
        let (file, notes) = import(&format!("listener 1884\n{setting}\nallow_anonymous true\n"), None).unwrap();
        assert!(file.contains(part), "{setting}: {file}");
        assert_eq!(notes.len(), 1, "{notes:#?}");
    }
    // Settings that Hermod has only for the whole node get the strictest value.
    let conf = "listener 1883\nmax_qos 1\nlistener 1884\nmax_qos 1\nallow_anonymous true\n";
    assert!(import(conf, None).unwrap().0.contains("MaximumQoS: 1\n"));
    let (file, notes) = import(&conf.replacen("max_qos 1", "max_qos 0", 1), None).unwrap();
    assert!(file.contains("MaximumQoS: 0\n") && notes.len() == 2, "{file}{notes:#?}");
}

#[test]
fn a_bridge_connects_to_an_anonymous_listener_if_there_is_one() {
    let conf = "per_listener_settings true\nlistener 1883\npassword_file passwd\nlistener 1884\nallow_anonymous true\n\
                connection up\naddress a\ntopic # out\n";
    let file = converted(conf, None).unwrap().0.bridges[0].1.to_string();
    assert!(file.contains("mqtt://127.0.0.1:1884"), "{file}");
}

#[test]
fn bridged_topics_with_a_prefix_come_first() {
    let conf = "connection up\naddress a\ntopic # out 1\ntopic alarm/# out 1 \"\" hall/\ntopic alarm/1 out 1 a/\n";
    let file = converted(conf, None).unwrap().0.bridges[0].1.to_string();
    let wanted = r##"[{topic: "alarm/#", remotePrefix: hall/}, {topic: alarm/1, localPrefix: a/}, {topic: "#"}]"##;
    assert!(file.contains(wanted), "{file}");
}

#[test]
fn each_bridge_gets_a_file_of_its_own() {
    let conf = "listener 1884 127.0.0.2\n\
        allow_anonymous true\n\
        connection cloud # the centre\n\
        address broker.example.org:8883 other.example.org ::1:18 # three\n\
        bridge_tls_use_os_certs true\n\
        bridge_protocol_version mqttv311\n\
        username hall-7\n\
        remote_password pass: # word\n\
        cleansession true\n\
        keepalive_interval 240\n\
        topic sensors/# out 1 \"\" hall-7/\n\
        topic \"two words/#\" IN # commands\n\
        bridge_alpn x-amzn-mqtt-ca\n\
        connection lab\n\
        address 10.0.0.7\n\
        bridge_identity hall-7\n\
        bridge_psk 1234\n\
        topic # both 1\n";
    let (imported, warnings) = converted(conf, None).unwrap();
    let files: Vec<_> = imported.bridges.iter().map(|(name, file)| (name.as_str(), file.to_string())).collect();
    let cloud = r##"name: cloud
local:
  url: "mqtt://127.0.0.2:1884"
  clientId: local.gate.cloud
  cleanSession: true
remote:
  url: ["mqtts://broker.example.org:8883", "mqtts://other.example.org:1883", "mqtts://[::1]:18"]
  clientId: gate.cloud
  username: hall-7
  password: "pass: # word"
  alpn: x-amzn-mqtt-ca
  legacyCertificates: true
  protocolVersion: 3.1.1
  cleanSession: true
  keepAliveSec: 240
topics: [{topic: "sensors/#", remotePrefix: hall-7/}, {topic: "two words/#", direction: in, qos: 0}]
"##;
    assert_eq!(files, [("cloud", cloud.to_owned())]);
    assert_eq!(
        warnings,
        ["mosquitto.conf:17: bridge_psk: Hermod has no TLS with pre-shared keys, so this bridge is left out"]
    );
}
