//! Tests of the section with further listeners.

use mqtt_auth::Anonymous;
use node_config::{Inputs, Listener, ListenerKind, Loaded, Refused, load};

fn load_all(listeners: &str, environment: &[(&str, &str)], defines: &[(&str, &str)]) -> Result<Loaded, Refused> {
    let pairs = |list: &[(&str, &str)]| list.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect();
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), format!("mqttServiceConfig: {{ server: {{ listeners: {listeners} }} }}\n")).unwrap();
    let (environment, defines) = (pairs(environment), pairs(defines));
    load(&Inputs { file: Some(file.path().to_owned()), environment, defines, ..Inputs::default() })
}

fn named<'a>(loaded: &'a Loaded, name: &str) -> &'a Listener {
    loaded.config.mqtt_service.server.listeners().find(|listener| listener.name() == name).expect(name)
}

/// Returns the keys and messages of the mistakes, without the path of the section.
fn refusal(listeners: &str) -> Vec<(String, String)> {
    let refused = load_all(listeners, &[], &[]).expect_err(listeners);
    let short = |key: &str| key.replace("mqttServiceConfig.server.", "");
    refused.violations.into_iter().map(|it| (short(&it.key), it.message)).collect()
}

#[test]
fn listeners_have_names_and_the_keys_of_their_protocol() {
    let loaded =
        load_all("{ lan: { port: 1884 }, web: { wsPath: /m, port: 1885, protocol: ws, enable: false } }", &[], &[]);
    let loaded = loaded.unwrap();
    assert_eq!(loaded.warnings, []);
    let (lan, web) = (named(&loaded, "lan"), named(&loaded, "web"));
    assert_eq!((lan.kind, lan.port, lan.enable, lan.hosts.is_loopback()), (ListenerKind::Tcp, 1884, true, true));
    assert_eq!((web.kind, web.ws_path.as_str(), web.enable), (ListenerKind::Ws, "/m", false));
    assert_eq!(loaded.config.mqtt_service.server.listeners().count(), 6);
    // The printed configuration loads the same values.
    let again = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(again.path(), loaded.print()).unwrap();
    let again = load(&Inputs { file: Some(again.path().to_owned()), ..Inputs::default() }).unwrap();
    assert_eq!(again.config, loaded.config);
}

#[test]
fn the_environment_and_the_command_line_can_add_and_change_listeners() {
    let environment = [
        ("HERMOD_MQTTSERVICECONFIG__SERVER__LISTENERS__LAN__PORT", "1886"),
        ("HERMOD_mqttServiceConfig__server__listeners__pier__wsPath", "/p"),
        ("HERMOD_mqttServiceConfig__server__listeners__pier__port", "1887"),
        ("HERMOD_mqttServiceConfig__server__listeners__pier__protocol", "ws"),
    ];
    let defines = [("mqttServiceConfig.server.listeners.dock.port", "1888")];
    let loaded = load_all("{ lan: { port: 1884 } }", &environment, &defines).unwrap();
    assert_eq!(loaded.warnings, []);
    let ports = ["lan", "pier", "dock"].map(|name| named(&loaded, name).port);
    assert_eq!((ports, named(&loaded, "pier").ws_path.as_str()), ([1886, 1887, 1888], "/p"));
}

#[test]
fn mistakes_name_the_listener_and_the_remedy() {
    for (listeners, key, part) in [
        ("{ lan: }", "listeners.lan.port", "must be set"),
        ("{ lan: { port: 1883 } }", "listeners.lan.port", "tcpListener.port has 127.0.0.1:1883 already"),
        ("{ a: { port: 1884 }, b: { port: 1884 } }", "listeners.b.port", "listeners.a.port has 127.0.0.1:1884 already"),
        ("{ lan: { port: 1884, sslConfig: { certFile: a } } }", "listeners.lan.sslConfig", "needs `protocol: tls`"),
        ("{ lan: { port: 1884, prt: 1 } }", "listeners.lan.prt", "did you mean \"port\"?"),
        ("{ lan: { port: 1884, auth: { usersFile: /no } } }", "listeners.lan.auth.usersFile", "cannot be read"),
        ("{ lan: { port: 1884, auth: { providers: [ldap] } } }", "listeners.lan.auth.providers", "no such provider"),
        ("{ 'a.b': { port: 1884 } }", "listeners", "letters, digits"),
        ("{ tcpListener: { port: 1884 } }", "listeners", "every node has"),
        ("[{ port: 1884 }]", "listeners", "a name for each listener"),
    ] {
        let found = refusal(listeners);
        assert!(found[0].0 == key && found[0].1.contains(part), "{listeners}: {found:?}");
    }
}

#[test]
fn an_open_listener_needs_users_or_an_explicit_yes() {
    let users = tempfile::NamedTempFile::new().unwrap();
    let users = format!("auth: {{ usersFile: {} }}", users.path().display());
    let found = refusal("{ lan: { port: 1884, host: '*' } }");
    assert!(found[0].0 == "listeners.lan.host" && found[0].1.contains("no client could log in"), "{found:?}");
    let loaded = load_all(&format!("{{ lan: {{ port: 1884, host: '*', {users} }} }}"), &[], &[]).unwrap();
    assert_eq!(loaded.warnings, []);
    // The users of one listener change nothing for the others.
    let anonymous = |loaded: &Loaded, name: &str| loaded.config.anonymous_at(named(loaded, name));
    assert_eq!(anonymous(&loaded, "lan"), Anonymous::Never);
    assert_eq!(anonymous(&loaded, "tcpListener"), Anonymous::OnlyLocal);
    // Clients without a user name are for the node, not for a listener with users of its own.
    let loaded =
        load_all(&format!("{{ lan: {{ port: 1884, {users} }} }}"), &[], &[("allowAnonymous", "true")]).unwrap();
    assert_eq!(anonymous(&loaded, "lan"), Anonymous::Never);
    let loaded = load_all("{ lan: { port: 1884, host: '*', allowAnonymous: true } }", &[], &[]).unwrap();
    assert_eq!(loaded.warnings.len(), 1);
    assert_eq!(loaded.warnings[0].key, "mqttServiceConfig.server.listeners.lan.allowAnonymous");
    assert!(refusal("{ lan: { port: 1884, allowAnonymous: false } }")[0].1.contains("no client could connect"));
}

#[test]
fn a_listener_at_which_a_password_needs_no_certificate_is_reported() {
    let warns = |host: &str, providers: &str| {
        let listeners = format!("{{ wan: {{ host: {host}, port: 1884, auth: {{ providers: {providers} }} }} }}");
        let warnings = load_all(&listeners, &[], &[]).unwrap().warnings;
        warnings.iter().any(|it| it.key.ends_with("listeners.wan") && it.message.contains("a password alone"))
    };
    assert!(warns("0.0.0.0", "[certificate: {password: true}, clusterUsers]"));
    let proxied = "127.0.0.1, proxyProtocol: { mode: required, trustedAddresses: [127.0.0.1] }";
    assert!(warns(proxied, "[certificate: {password: true}, clusterUsers]"));
    assert!(!warns("127.0.0.1", "[certificate: {password: true}, clusterUsers]"));
    assert!(!warns("0.0.0.0", "[certificate, clusterUsers]"), "either one is meant to be enough");
}
