//! Tests of loading a configuration: defaults, sources, mistakes, warnings and files of BifroMQ.

use base_kv_api::Durability;
use mqtt_auth::Anonymous;
use node_config::{DeniedSubAck, Inputs, Loaded, NodeConfig, ProxyProtocolMode, Refused, Source, load};
use std::path::{Path, PathBuf};
use telemetry::LogFormat;

/// Loads a configuration from a file with this content, environment variables and values from the command line.
fn load_all(yaml: &str, environment: &[(&str, &str)], defines: &[(&str, &str)]) -> Result<Loaded, Refused> {
    let pairs = |list: &[(&str, &str)]| list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("test.yml");
    std::fs::write(&file, yaml).unwrap();
    load(&Inputs {
        file: Some(file),
        environment: pairs(environment),
        defines: pairs(defines),
        directory: directory.path().to_owned(),
    })
}

fn load_yaml(yaml: &str) -> Result<Loaded, Refused> {
    load_all(yaml, &[], &[])
}

/// Loads a configuration that must be refused, and returns the keys and messages of its mistakes.
fn refusal(yaml: &str) -> Vec<(String, String)> {
    let refused = load_yaml(yaml).expect_err(yaml);
    refused.violations.into_iter().map(|violation| (violation.key, violation.message)).collect()
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

#[test]
fn without_anything_the_defaults_hold_and_nothing_is_said() {
    let loaded = load(&Inputs::default()).unwrap();
    assert_eq!(loaded.config, NodeConfig::default());
    assert_eq!(loaded.warnings, []);
    let server = &loaded.config.mqtt_service.server;
    let bound = |listener: &node_config::Listener| -> Vec<String> {
        listener.hosts.with_port(listener.port).map(|address| address.to_string()).collect()
    };
    assert_eq!(bound(&server.tcp), ["127.0.0.1:1883", "[::1]:1883"]);
    assert_eq!(bound(&server.ws), ["127.0.0.1:8080", "[::1]:8080"]);
    assert!(server.tcp.enable && server.ws.enable && !server.tls.enable && !server.wss.enable);
}

#[test]
fn every_shipped_file_is_accepted() {
    let mut folders = vec![repository().join("conf")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let text = std::fs::read_to_string(&path).unwrap();
            // Some files don't configure a node: they contain users, access rules, containers or settings of
            // Prometheus.
            let is_of_node = !["\nrules:", "\nservices:"].iter().any(|key| text.contains(key))
                && !path.parent().is_some_and(|it| it.ends_with("monitoring"));
            if is_of_node && path.extension().is_some_and(|extension| extension == "yml") {
                let inputs = Inputs { file: Some(path.clone()), directory: repository(), ..Inputs::default() };
                load(&inputs).unwrap_or_else(|refused| panic!("{}: {refused}", path.display()));
            }
        }
    }
}

#[test]
fn node_yml_has_every_key_with_its_default() {
    let path = repository().join("conf/node.yml");
    let loaded = load(&Inputs { file: Some(path.clone()), ..Inputs::default() }).unwrap();
    assert_eq!(loaded.config, NodeConfig::default());
    assert_eq!(loaded.warnings, []);
    let printed: serde_yaml::Value = serde_yaml::from_str(&NodeConfig::default().print(&Default::default())).unwrap();
    let shipped: serde_yaml::Value = serde_yaml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    assert_eq!(printed, shipped);
}

#[test]
fn what_is_printed_leads_to_the_same_configuration() {
    let first = load_all(
        "dataDir: /var/lib/hermod\nlog: { level: 'info,hermod=debug', format: json }\nallowAnonymous: true\n",
        &[],
        &[("mqttServiceConfig.server.tcpListener.host", "*"), ("dataDir", "a: b # c")],
    )
    .unwrap();
    let second = load_yaml(&first.print()).unwrap();
    assert_eq!(first.config, second.config);
    assert!(first.print().contains("port: 1883\n"), "{}", first.print());
    assert!(first.print().contains("  # -D\n"), "{}", first.print());
    assert!(first.print().contains("format: json  # "), "{}", first.print());
}

#[test]
fn the_command_line_wins_over_the_environment_and_that_over_the_file() {
    let yaml = "log: { format: json }\ndataDir: a\napiServerConfig: { httpPort: 1001 }\n";
    let environment = [("HERMOD_LOG__LEVEL", "debug"), ("HERMOD_dataDir", "b"), ("PATH", "/bin")];
    let defines = [("apiServerConfig.httpPort", "1003")];
    let environment = [&environment[..], &[("HERMOD_apiServerConfig__httpPort", "1002")]].concat();
    let loaded = load_all(yaml, &environment, &defines).unwrap();
    assert_eq!(loaded.config.log.format, LogFormat::Json);
    assert_eq!(loaded.config.log.level, "debug");
    assert_eq!(loaded.config.data_dir, PathBuf::from("b"));
    assert_eq!(loaded.config.api_server.http_port, 1003);
    assert_eq!(loaded.sources.of("apiServerConfig.httpPort"), Source::Define);
    assert_eq!(loaded.sources.of("dataDir"), Source::Environment("HERMOD_dataDir".into()));
    assert!(matches!(loaded.sources.of("log.format"), Source::File(_)));
    assert_eq!(loaded.sources.of("allowAnonymous"), Source::Default);
    assert_eq!(loaded.warnings, []);
}

#[test]
fn everything_wrong_is_told_at_once_with_key_value_and_what_is_allowed() {
    let found = refusal(
        "mqttServiceConfig:\n  server:\n    tcpListener: { prot: 1883, enable: maybe }\n    wsListener: { port: 70000 }\n    \
         connTimeoutSec: 0\n    maxConnPerSec: fast\nallowAnonymous: sometimes\nlogg: {}\nlog: { level: loud }\nstateStoreConfig: 3\n",
    );
    let expected = [
        ("mqttServiceConfig.server.tcpListener.prot", "did you mean \"port\"?"),
        ("mqttServiceConfig.server.tcpListener.enable", "must be one of true, false"),
        ("mqttServiceConfig.server.wsListener.port", "from 1 to 65535"),
        ("mqttServiceConfig.server.connTimeoutSec", "from 1 to 300"),
        ("mqttServiceConfig.server.maxConnPerSec", "from 1 to 1000000"),
        ("allowAnonymous", "one of only-loopback, true, false"),
        ("logg", "did you mean \"log\"?"),
        ("stateStoreConfig", "must be a section"),
        ("log.level", "must be error, warn"),
    ];
    assert_eq!(found.len(), expected.len(), "{found:#?}");
    for ((key, message), (wanted_key, wanted)) in found.iter().zip(expected) {
        assert_eq!(key, wanted_key);
        assert!(message.contains(wanted), "{key}: {message}");
    }
    let text = load_yaml("apiServerConfig: { httpPort: 99999 }").unwrap_err().to_string();
    assert!(text.contains("1 error:") && text.contains("apiServerConfig.httpPort = 99999 ("), "{text}");
}

#[test]
fn a_key_in_the_wrong_place_is_told_where_it_belongs() {
    let found = refusal("connTimeoutSec: 5\n");
    assert!(found[0].1.contains("mqttServiceConfig.server.connTimeoutSec"), "{found:?}");
    let found = refusal("zebra: 5\n");
    assert!(found[0].1.contains("valid keys here are dataDir"), "{found:?}");
}

#[test]
fn a_listener_that_others_can_reach_needs_users_or_an_explicit_yes() {
    let open = "mqttServiceConfig: { server: { tcpListener: { host: 0.0.0.0 } } }\n";
    let found = refusal(open);
    assert_eq!(found[0].0, "mqttServiceConfig.server.tcpListener.host");
    assert!(found[0].1.contains("hermod user add") && found[0].1.contains("allowAnonymous: true"), "{found:?}");

    let loaded = load_yaml(&format!("{open}allowAnonymous: true\n")).unwrap();
    assert_eq!(loaded.config.anonymous(), Anonymous::Always);
    assert_eq!(loaded.warnings.len(), 1);

    let users = tempfile::NamedTempFile::new().unwrap();
    let with_users = format!("{open}auth: {{ usersFile: {} }}\n", users.path().display());
    assert_eq!(load_yaml(&with_users).unwrap().warnings, []);
    // A disabled listener needs no users, because no client can reach it.
    load_yaml("mqttServiceConfig: { server: { tlsListener: { host: 0.0.0.0 } } }\n").unwrap();
    assert!(refusal("allowAnonymous: false\n")[0].1.contains("no client could connect"));
}

#[test]
fn files_that_are_named_must_be_there() {
    let found = refusal(
        "auth: { usersFile: no/users, aclFile: / }\nmqttServiceConfig: { server: { tlsListener: { enable: true, sslConfig: { certFile: nope.pem, clientAuth: REQUIRED } } } }\n",
    );
    let keys: Vec<&str> = found.iter().map(|(key, _)| key.rsplit('.').next().unwrap()).collect();
    assert_eq!(keys, ["certFile", "keyFile", "trustCertsFile", "usersFile", "aclFile"]);
    assert!(found[0].1.contains("nope.pem cannot be read"), "{found:?}");
    assert!(found[4].1.contains("is not a file"), "{found:?}");
}

#[test]
fn two_listeners_cannot_share_a_port() {
    let found = refusal("apiServerConfig: { httpPort: 8080 }\n");
    assert!(found[0].1.contains("mqttServiceConfig.server.wsListener.port has 127.0.0.1:8080"), "{found:?}");
    // Two listeners may have the same port on different addresses.
    load_yaml("apiServerConfig: { httpPort: 8080, host: 127.0.0.2 }\n").unwrap();
    assert_eq!(refusal("apiServerConfig: { httpPort: 8080, host: '*' }\n").len(), 1);
    // A disabled listener doesn't occupy its port.
    load_yaml("apiServerConfig: { httpPort: 8883 }\n").unwrap();
}

#[test]
fn a_proxy_header_needs_somebody_to_believe() {
    let with =
        |proxy: &str| format!("mqttServiceConfig: {{ server: {{ tcpListener: {{ proxyProtocol: {proxy} }} }} }}");
    assert!(refusal(&with("{ mode: required }"))[0].1.contains("trustedAddresses"));
    let loaded = load_yaml(&with("{ mode: required, trustedAddresses: [10.0.0.0/8, '::1'] }")).unwrap();
    let proxy = &loaded.config.mqtt_service.server.tcp.proxy_protocol;
    assert_eq!(proxy.mode, ProxyProtocolMode::Required);
    let trusted: Vec<_> = proxy.trusted_addresses.iter().map(ToString::to_string).collect();
    assert_eq!(trusted, ["10.0.0.0/8", "::1/128"]);
    assert!(refusal(&with("{ trustedAddresses: [10.0.0.0/40] }"))[0].1.contains("10.0.0.0/8"));
}

#[test]
fn a_webhook_is_a_url_and_tls_for_http_needs_a_certificate() {
    for wrong in ["alerts.example", "ftp://alerts.example", "https://", "https://me@alerts.example"] {
        let found = refusal(&format!("events: {{ webhook: '{wrong}' }}"));
        assert_eq!(found[0].0, "events.webhook", "{found:?}");
    }
    let found = refusal("apiServerConfig: { enableSSL: true, sslConfig: { certFile: /does/not/exist.pem } }");
    assert!(found[0].1.contains("cannot be read") && found[1].0.ends_with("sslConfig.keyFile"), "{found:?}");
}

#[test]
fn keys_belong_to_listeners_that_use_them() {
    let found = refusal("mqttServiceConfig: { server: { tcpListener: { wsPath: /mqtt, sslConfig: {} } } }");
    assert!(found[0].1.contains("wsListener.wsPath or"), "{found:?}");
    assert_eq!(found.len(), 2);
    assert!(refusal("mqttServiceConfig: { server: { wsListener: { wsPath: mqtt } } }")[0].1.contains("start with `/`"));
}

/// The configuration combines the default file of BifroMQ 4 with the example from the high-availability page of version
/// 3.
#[test]
fn files_of_bifromq_start_with_a_warning_for_what_has_no_meaning() {
    let loaded = load_yaml(
        r#"
bootstrap: true
metricsTags: { env: "Test" }
mqttServerConfig:
  connTimeoutSec: 20
  workerELGThreads: 4
  defaultKeepAliveSec: 300
  tcpListener: { port: 1884 }
  wsListener: { enable: false, wsPath: "/mqtt" }
clusterConfig: { env: "Test", host: , port: , seedEndpoints: , clusterDomainName: }
rpcConfig: { host: , port: 0 }
stateStoreConfig:
  queryThreads: 2
  inboxStoreConfig:
    balanceConfig:
      balancers:
        - "com.baidu.bifromq.inbox.store.balance.ReplicaCntBalancerFactory"
        - "com.baidu.bifromq.inbox.store.balance.RecoveryBalancerFactory"
"#,
    )
    .unwrap();
    let server = &loaded.config.mqtt_service.server;
    assert_eq!((server.conn_timeout_sec, server.worker_threads, server.tcp.port), (20, 4, 1884));
    assert!(!server.ws.enable);
    let keys: Vec<&str> = loaded.warnings.iter().map(|warning| warning.key.as_str()).collect();
    assert_eq!(
        keys,
        [
            "bootstrap",
            "metricsTags",
            "mqttServiceConfig.server.defaultKeepAliveSec",
            "rpcConfig",
            "stateStoreConfig.queryThreads",
        ]
    );
    let names: Vec<String> =
        loaded.config.state_store.inbox_store.balancers().into_iter().map(|balancer| balancer.name).collect();
    assert_eq!(names, ["ReplicaCntBalancer", "RecoveryBalancer"]);
    assert_eq!(loaded.cluster, None);
}

#[test]
fn system_properties_of_bifromq_are_names() {
    let defines = [("inbox_store_range_voter_count", "5"), ("dist_worker_recovery_timeout_millis", "10000")];
    let loaded = load_all("", &[("HERMOD_RETAIN_STORE_RANGE_VOTER_COUNT", "7")], &defines).unwrap();
    assert_eq!(loaded.config.state_store.inbox_store.voters_per_range, 5);
    assert_eq!(loaded.config.state_store.retain_store.voters_per_range, 7);
    assert_eq!(loaded.config.state_store.dist_worker.voters_per_range, 3);
    assert_eq!(loaded.config.state_store.dist_worker.recovery_timeout_millis, 10_000);
    assert!(loaded.warnings.is_empty(), "{:?}", loaded.warnings);

    let java = [("EXTRA_JVM_OPTS", "-Xmx4g -Ddist_worker_range_voter_count=9 -DMaxTopicLevels=5 -Dsun.thing=1")];
    let loaded = load_all("", &java, &[]).unwrap();
    assert_eq!((loaded.config.state_store.dist_worker.voters_per_range, loaded.config.tenant.max_topic_levels), (9, 5));
    assert_eq!(loaded.warnings.len(), 1, "{:?}", loaded.warnings);

    let refused = load_all("", &[], &[("inbox_store_range_voter_cont", "5"), ("inbox_store_range_voter_count", "0")]);
    let refused = refused.unwrap_err();
    assert!(refused.violations[0].message.contains("inbox_store_range_voter_count"), "{refused}");
    assert!(refused.violations[1].message.contains("from 1"), "{refused}");
}

#[test]
fn the_recovery_timeout_has_two_places_and_the_environment_wins() {
    let file = |key: &str| {
        format!(
            "stateStoreConfig: {{distWorkerConfig: {{{key} balanceConfig: {{balancers: {{ReplicaCntBalancer: , \
             RecoveryBalancer: {{mode: safe, timeoutMillis: 3000}}}}}}}}}}"
        )
    };
    let timeout = |loaded: &Loaded| loaded.config.state_store.dist_worker.setup().recovery_timeout;
    let loaded = load_all(&file(""), &[], &[]).unwrap();
    assert_eq!(timeout(&loaded).as_millis(), 3000);
    let loaded = load_all(&file(""), &[("dist_worker_recovery_timeout_millis", "4000")], &[]).unwrap();
    assert_eq!(timeout(&loaded).as_millis(), 4000);
    let refused = load_all(&file("recoveryTimeoutMillis: 5000,"), &[], &[]).unwrap_err().to_string();
    assert!(refused.contains("set only one of them"), "{refused}");
    let refused = load_all(&file("").replace("3000", "-1"), &[], &[]).unwrap_err().to_string();
    assert!(refused.contains("from 0 to 86400000"), "{refused}");
    let refused = load_all(&file("").replace("safe", "careful"), &[], &[]).unwrap_err().to_string();
    assert!(refused.contains("lossy"), "{refused}");
}

#[test]
fn a_definition_may_be_a_number_a_flag_a_list_or_a_text() {
    let loaded = load_all(
        "",
        &[],
        &[
            ("mqttServerConfig.tcpListener.host", "127.0.0.1, 127.0.0.2"),
            ("mqttServiceConfig.server.wsListener.enable", "false"),
            ("stateStoreConfig.durability", "OS"),
            ("auth.subAckDeniedCode", "generic"),
            ("dataDir", "0123"),
            ("auth.usersFile", ""),
        ],
    )
    .unwrap();
    assert_eq!(loaded.config.mqtt_service.server.tcp.hosts.to_string(), "127.0.0.1, 127.0.0.2");
    assert!(!loaded.config.mqtt_service.server.ws.enable);
    assert_eq!(loaded.config.state_store.durability, Durability::NoSync);
    assert_eq!(loaded.config.auth.sub_ack_denied_code, DeniedSubAck::Generic);
    assert_eq!(loaded.config.data_dir, PathBuf::from("0123"));
    assert_eq!(loaded.config.auth.users_file, None);
    // The only warning is about `durability: os`, with which a power failure can lose messages.
    assert_eq!(loaded.warnings.len(), 1);
}

#[test]
fn a_list_means_the_same_on_the_command_line_and_in_a_file() {
    let (providers, renamed) = ("[{jwt: {secret: /key, user: sub}}, clusterUsers]", "[ann=anna, bob=robert]");
    let file = load_yaml(&format!("auth: {{ providers: {providers}, renamedUsers: {renamed} }}")).unwrap().config.auth;
    assert_eq!((file.providers.0.len(), file.renamed_users.len()), (2, 2));
    let typed = [("auth.providers", providers), ("auth.renamedUsers", renamed)];
    assert_eq!(load_all("", &[], &typed).unwrap().config.auth, file);
    let variables = [("HERMOD_auth__providers", providers), ("HERMOD_AUTH__RENAMEDUSERS", renamed)];
    assert_eq!(load_all("", &variables, &[]).unwrap().config.auth, file);
}

#[test]
fn a_variable_that_means_nothing_is_a_warning_since_platforms_set_their_own() {
    let loaded = load_all("", &[("HERMOD_PORT_1883_TCP_ADDR", "10.0.0.1"), ("HERMOD_dataDri", "x")], &[]).unwrap();
    assert_eq!(loaded.warnings.len(), 2);
    assert!(loaded.warnings[1].message.contains("did you mean dataDir"), "{:?}", loaded.warnings);
}

proptest::proptest! {
    #[test]
    fn no_input_panics(yaml in "[ -~\n]{0,200}", name in "[ -~]{0,40}", value in "\\PC{0,20}") {
        let _ = load_all(&yaml, &[(&format!("HERMOD_{name}"), &value)], &[(&name, &value)]);
    }
}

#[test]
fn settings_go_by_their_name_alone_or_stand_in_their_section() {
    let yaml = "tenantSettings: { MaxTopicLevels: 7, SessionInboxFull: Reject, MaximumQoS: 1 }\nmqttServerConfig: { maxMsgByteSize: 70000, connTimeoutSec: 7 }\n";
    let environment = [("HERMOD_RETAINENABLED", "false"), ("HERMOD_tenantSettings__MaxTopicAlias", "3")];
    let loaded = load_all(yaml, &environment, &[("MaxTopicLength", "99"), ("ByPassPermCheckError", "true")]).unwrap();
    let settings = &loaded.config.tenant;
    assert_eq!((settings.max_topic_levels, settings.max_topic_length, settings.max_topic_alias), (7, 99, 3));
    assert_eq!((settings.max_user_payload_bytes, loaded.config.mqtt_service.server.conn_timeout_sec), (70_000, 7));
    assert!(!settings.retain_enabled);
    assert_eq!(u8::from(settings.maximum_qos), 1);
    assert_eq!(loaded.warnings.len(), 1);
    assert_eq!(loaded.warnings[0].key, "ByPassPermCheckError");
    assert!(loaded.print().contains("SessionInboxFull: Reject  # "), "{}", loaded.print());

    let found = refusal(
        "tenantSettings: { MaxTopicLevels: 0, MaximumQoS: 3, RetainEnabled: perhaps, MaxTopicLevel: 1, MinSendPerSec: 8 }",
    );
    let messages: Vec<&str> = found.iter().map(|(_, message)| message.as_str()).collect();
    assert_eq!(
        messages,
        [
            "must be a whole number from 1 to 65535",
            "must be a whole number from 0 to 2",
            "must be one of true, false",
            "unknown key; did you mean \"MaxTopicLevels\"?",
        ]
    );
    let found = refusal("tenantSettings: { MinSessionExpirySeconds: 10, MaxSessionExpirySeconds: 9 }");
    assert!(found[0].1.contains("MinSessionExpirySeconds (10)"), "{found:?}");
}

#[test]
fn with_users_everybody_needs_a_password_unless_it_is_written_otherwise() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let with_users = format!("auth: {{ usersFile: {} }}\n", users.path().display());
    assert_eq!(load_yaml("").unwrap().config.anonymous(), Anonymous::OnlyLocal);
    assert_eq!(load_yaml(&with_users).unwrap().config.anonymous(), Anonymous::Never);
    // A key without a value keeps its default.
    assert_eq!(load_yaml(&format!("{with_users}allowAnonymous:\n")).unwrap().config.anonymous(), Anonymous::Never);
    let written = load_yaml(&format!("{with_users}allowAnonymous: only-loopback\n")).unwrap();
    assert_eq!(written.config.anonymous(), Anonymous::OnlyLocal);
    assert!(written.warnings[0].message.contains("behind a proxy"), "{:?}", written.warnings);
}

#[test]
fn texts_stay_as_they_were_typed_and_numbers_may_have_quotes() {
    let loaded = load_yaml(
        "clusterConfig: { env: 1.10, port: \"8899\", host: 127.0.0.1, secret: 12345678901234567890123456789012 }\n\
         mqttServiceConfig: { server: { connTimeoutSec: 15\u{a0}, tcpListener: { port: '0x75B', enable: 'True' } } }\n\
         tenantSettings: { MaxTopicLevels: 0x10, RetainEnabled: FALSE }\n",
    )
    .unwrap();
    let cluster = loaded.cluster.unwrap();
    assert_eq!((cluster.env.as_str(), cluster.bind.port()), ("1.10", 8899));
    assert_eq!(cluster.protection.secret.unwrap().expose(), "12345678901234567890123456789012");
    let server = &loaded.config.mqtt_service.server;
    assert_eq!((server.conn_timeout_sec, server.tcp.port, server.tcp.enable), (15, 0x75B, true));
    assert_eq!((loaded.config.tenant.max_topic_levels, loaded.config.tenant.retain_enabled), (16, false));
    for ambiguous in ["010", "1_000", "1e3", "15.0", "-1"] {
        assert!(refusal(&format!("apiServerConfig: {{ httpPort: {ambiguous} }}"))[0].1.contains("from 1 to 65535"));
    }
}

#[test]
fn no_message_shows_a_secret() {
    let secret = "0123456789abcdef0123";
    for yaml in [
        format!("clusterConfig: {{ port: 1, secrt: {secret} }}"),
        format!("clusterConfig: {secret}"),
        format!("clusterConfig: {{ port: 1, secret: [{secret}] }}"),
        format!("clusterConfig: {{ port: 1, secret: {{ {secret}: }} }}"),
        format!("apiServerConfig: {{ token: {secret}, token: {secret} }}"),
        format!("mqttServerConfig: {secret}"),
    ] {
        let refused = load_yaml(&yaml).unwrap_err();
        assert!(!format!("{refused} {refused:?}").contains(secret), "{refused}");
    }
    for name in ["clusterConfig.secrt", "apiServerConfig.tokn", "clusterConfig"] {
        let refused = load_all("", &[], &[(name, secret)]).unwrap_err();
        assert!(!format!("{refused} {refused:?}").contains(secret), "{refused}");
    }
    let refused =
        load_all("", &[], &[("apiServerConfig.token", secret), ("apiServerConfig.token", secret)]).unwrap_err();
    assert!(!format!("{refused} {refused:?}").contains(secret), "{refused}");
}

#[test]
fn variables_from_a_file_of_windows_have_no_line_end() {
    let environment =
        [("HERMOD_LOG__LEVEL", "debug\r"), ("HERMOD_apiServerConfig__token", "env:T"), ("T", "0123456789abcdef\r\n")];
    let loaded = load_all("", &environment, &[("apiServerConfig.httpPort", "1001\r")]).unwrap();
    assert_eq!((loaded.config.log.level.as_str(), loaded.config.api_server.http_port), ("debug", 1001));
    assert_eq!(loaded.api_token.unwrap().expose(), "0123456789abcdef");
}

#[test]
fn origins_are_a_list() {
    let with =
        |origins: &str| format!("mqttServiceConfig: {{ server: {{ wsListener: {{ allowedOrigins: {origins} }} }} }}");
    let loaded = load_yaml(&with("[https://example.org, 'http://localhost:3000']")).unwrap();
    let origins = &loaded.config.mqtt_service.server.ws.allowed_origins;
    assert_eq!(
        origins.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["https://example.org", "http://localhost:3000"]
    );
    assert!(refusal(&with("[example.org]"))[0].1.contains("https://example.org"));
}

/// The sections have the names and the structure of BifroMQ 4.
#[test]
fn the_voters_of_bifromq_4_take_effect_and_what_is_turned_off_is_no_matter() {
    let loaded = load_yaml(
        r#"
apiServerConfig: { enableSSL: false }
distServiceConfig:
  client: { workerThreads: 1 }
  worker:
    enable: true
    tickerThreads: 1
    minGCIntervalSeconds: 30
    walEngineConfig: { type: rocksdb, manualCompaction: true }
    balanceConfig:
      retryDelayInMS: 5000
      balancers:
        org.apache.bifromq.dist.worker.balance.ReplicaCntBalancerFactory: { votersPerRange: 5, learnersPerRange: -1 }
        org.apache.bifromq.dist.worker.balance.RangeLeaderBalancerFactory: {}
inboxServiceConfig: { store: { balanceConfig: { votersPerRange: 1 } } }
"#,
    )
    .unwrap();
    let stores = &loaded.config.state_store;
    assert_eq!((stores.dist_worker.voters_per_range, stores.inbox_store.voters_per_range), (5, 1));
    let keys: Vec<&str> = loaded.warnings.iter().map(|warning| warning.key.as_str()).collect();
    let worker = "stateStoreConfig.distWorkerConfig.";
    let ignored =
        ["enable", "tickerThreads", "minGCIntervalSeconds", "walEngineConfig", "balanceConfig.retryDelayInMS"];
    let ignored = ignored.map(|key| format!("{worker}{key}"));
    assert_eq!(keys, [&["distServiceConfig.client".to_owned()][..], &ignored].concat());
    let loaded = load_yaml("apiServerConfig: { enableSSL: true }\n").unwrap();
    assert!(loaded.warnings[0].message.contains("HTTP is not encrypted"), "{:?}", loaded.warnings);
}

#[test]
fn sizes_and_durations_may_have_units() {
    let file = |[timeout, size, days, percent, dead]: [&str; 5]| {
        let yaml = format!(
            "mqttServiceConfig: {{server: {{connTimeoutSec: {timeout}}}}}\n\
             stateStoreConfig: {{archiveMaxBytes: {size}, archiveMaxDays: {days}, diskAlarmPercent: {percent}, \
             inboxStoreConfig: {{balanceConfig: {{balancers: {{ReplicaCntBalancer: {{replaceDeadAfterSec: {dead}}}}}}}}}}}"
        );
        load_yaml(&yaml).unwrap().config
    };
    assert_eq!(file(["1m30s", "1.5 GB", "2w", "80%", "1h"]), file(["90", "1500000000", "14", "80", "3600"]));
}
