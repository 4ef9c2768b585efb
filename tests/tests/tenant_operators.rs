//! Tests of what operators see of tenants, and of the tokens and users of a tenant (P13).

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, http, wait_until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(120);
const PASSWORD: &str = "0123456789abcdefABCDEF";
/// Part of each name and payload that the tenant `acme` must not see.
const FOREIGN: &str = "foreign";
/// The other tenant. The default tenant is foreign to `acme` too.
const OTHER: &str = "foreign-corp";
const FORM: (&str, &str) = ("Content-Type", "application/x-www-form-urlencoded");

fn start() -> io::Result<Node> {
    Node::start(NodeSetup { top: "auth: { providers: [clusterUsers] }\n".to_owned(), ..NodeSetup::default() })
}

/// Sends a request for the whole cluster, which must succeed, and returns the answer.
fn call(node: &Node, request: &str, body: &Value) -> io::Result<String> {
    let (status, answer) = node.ask(request, &[], &body.to_string())?;
    assert_eq!(status, 200, "{request}: {answer}");
    Ok(answer)
}

fn get(node: &Node, path: &str) -> io::Result<String> {
    call(node, &format!("GET {path}"), &Value::Null)
}

/// Runs a command, which must succeed, and returns its output.
fn run(node: &Node, command: &str) -> io::Result<String> {
    let (is_done, printed) = node.run(&command.split(' ').collect::<Vec<_>>())?;
    assert!(is_done, "{command}: {printed}");
    Ok(printed)
}

/// Runs a command, which must fail, and returns its output.
fn fail(node: &Node, command: &str) -> io::Result<String> {
    let (is_done, printed) = node.run(&command.split(' ').collect::<Vec<_>>())?;
    assert!(!is_done, "{command}: {printed}");
    Ok(printed)
}

fn add_user(node: &Node, tenant: &str, name: &str) -> io::Result<()> {
    let user = json!({ "name": name, "password": PASSWORD, "isRandom": true });
    call(node, &format!("POST /api/v1/users?tenant={tenant}"), &user).map(drop)
}

fn login<'a>(client_id: &'a str, user: &'a str, password: &'a str) -> Connect<'a> {
    Connect { login: Some((user, password)), ..Connect::persistent(Level::V5, client_id) }
}

/// Adds a user to a tenant, and connects a client as this user.
fn connect(node: &Node, tenant: &str, user: &str, client_id: &str) -> io::Result<Client> {
    add_user(node, tenant, user)?;
    let name = if tenant == "default" { user.to_owned() } else { format!("{tenant}/{user}") };
    Client::connect(node.mqtt(), &login(client_id, &name, PASSWORD))
}

/// Returns the value of the header `Authorization` with a new token for `acme`.
fn token_of_acme(node: &Node, role: &str) -> io::Result<String> {
    Ok(format!("Bearer {}", run(node, &format!("token add eve-{role} --role {role} --tenant acme"))?.trim()))
}

/// Publishes to a topic without subscribers until the incidents of the tenant have it.
fn publish_unheard(node: &Node, client: &mut Client, tenant: &str, topic: &str) -> io::Result<()> {
    wait_until("the topic is counted", LIMIT, || {
        client.publish(topic, "x", 1, false)?;
        let incidents: Value = serde_json::from_str(&get(node, &format!("/api/v1/incidents?tenant={tenant}"))?)?;
        Ok(incidents["unheard"][0]["count"].as_u64() >= Some(10))
    })
}

/// Gives a tenant something of everything, with `word` in all names. Each tenant has the client `pump`, which is
/// returned, the user `ann`, the token `wall` and the topic `site/a`.
fn fill(node: &Node, tenant: &str, word: &str) -> io::Result<Client> {
    let mut sleeper = connect(node, tenant, "ann", &format!("{word}-sleeper"))?;
    sleeper.subscribe("site/#", 1)?;
    sleeper.disconnect()?;
    let mut pump = connect(node, tenant, &format!("{word}-user"), "pump")?;
    pump.subscribe(&format!("{word}/commands"), 1)?;
    for stream in ["log", &format!("{word}-stream")] {
        let settings = json!({ "name": stream, "topics": ["site/#"], "maxSize": "1MB" });
        call(node, &format!("POST /api/v1/streams?tenant={tenant}"), &settings)?;
    }
    for group in ["idle", word].map(|group| format!("$share/stream:log:{group}@now/site/#")) {
        pump.subscribe(&group, 1)?;
        pump.unsubscribe(&group)?;
    }
    for topic in ["site/a", &format!("site/{word}")] {
        pump.publish(topic, word, 1, true)?;
    }
    publish_unheard(node, &mut pump, tenant, &format!("unheard/{word}"))?;
    let wrong = format!("{tenant}/{word}-user");
    assert_eq!(Client::refused(node.mqtt(), &login(&format!("{word}-guesser"), &wrong, "wrong"))?, 0x86);
    run(node, &format!("ban add client banned --why {word} --tenant {tenant}"))?;
    let of_tenant = if tenant == "default" { String::new() } else { format!(" --tenant {tenant}") };
    for name in ["wall", &format!("{word}-token")] {
        run(node, &format!("token add {name} --role view{of_tenant}"))?;
    }
    Ok(pump)
}

#[test]
fn the_token_of_a_tenant_can_neither_ban_a_bridge_nor_delete_its_queue() -> io::Result<()> {
    let (mut remote, data) = (Node::start_default()?, TempDir::new()?);
    remote.daemon().kill()?;
    let start = |top| Node::start(NodeSetup { top, data_dir: Some(data.path().join("data")), ..NodeSetup::default() });
    let bridge =
        format!("{{remote: {{url: 'mqtt://{}'}}, tenant: acme, topics: [{{topic: 'site/#'}}]}}", remote.mqtt());
    let node = start(format!("bridges: {{up: {bridge}}}\n"))?;
    let receivers = || get(&node, "/api/v1/subscriptions?topic=site/a&tenant=acme");
    wait_until("the bridge has subscribed", LIMIT, || Ok(receivers()?.contains("$bridge/up")))?;
    let token = token_of_acme(&node, "administer")?;
    for (request, body) in [
        ("POST /api/v1/clients/end-sessions", r#"{"clientIds": ["$bridge/up"]}"#),
        ("POST /api/v1/bans", r#"{"kind": "client", "value": "$bridge/up"}"#),
    ] {
        assert_eq!(node.ask(request, &[("Authorization", &token)], body)?.0, 403, "{request}");
    }
    drop(node);

    // Without its bridge, the session is offline.
    let node = start(String::new())?;
    wait_until("the session is offline", LIMIT, || {
        Ok(get(&node, "/api/v1/clients?tenant=acme&state=asleep")?.contains("$bridge/up"))
    })?;
    let headers = [("Authorization", token.as_str()), ("tenant_id", "acme"), ("expiry_seconds", "0")];
    assert_eq!(node.ask("DELETE /session", &headers, "")?.0, 200);
    assert!(get(&node, "/api/v1/clients?tenant=acme")?.contains("$bridge/up"));
    Ok(())
}

/// A request: method and path with query, and body.
type Request = (&'static str, &'static str);

/// Requests that the administrator of a tenant may send. Each succeeds, in this order, while `pump` is connected.
const IN_TENANT: &[Request] = &[
    ("GET /api/v1/tenants/acme", ""),
    ("GET /api/v1/clients", ""),
    ("GET /api/v1/clients/pump", ""),
    ("GET /api/v1/top?order=waiting", ""),
    ("GET /api/v1/subscriptions?topic=site/a", ""),
    ("GET /api/v1/retained", ""),
    ("GET /api/v1/events?limit=1000", ""),
    ("GET /api/v1/events?clientId=pump", ""),
    ("GET /api/v1/incidents", ""),
    ("GET /api/v1/trace?topic=%23", ""),
    ("GET /api/v1/bans?allTenants=true", ""),
    ("GET /api/v1/tokens", ""),
    ("GET /api/v1/users", ""),
    ("GET /api/v1/users/ann", ""),
    ("GET /api/v1/traffic", ""),
    ("GET /api/v1/streams", ""),
    ("GET /api/v1/streams/log", ""),
    ("GET /api/v1/streams/log/messages", ""),
    ("GET /api/v1/streams/log/unread?before=now", ""),
    ("GET /", ""),
    ("GET /ui/streams?stream=log", ""),
    ("GET /ui/stream?name=log", ""),
    ("GET /ui/trace?topic=%23&after=%7B%7D", ""),
    ("GET /ui/overview", ""),
    ("GET /ui/clients", ""),
    ("GET /ui/clients?search=e", ""),
    ("GET /ui/client?id=pump", ""),
    ("GET /ui/events", ""),
    ("GET /ui/topics?under=site/&topic=site/a", ""),
    ("GET /ui/topics?filter=site/a", ""),
    ("GET /ui/dropped", ""),
    ("GET /ui/messages", ""),
    ("GET /ui/bans?did=add&value=pump&missed=client", ""),
    ("GET /ui/tokens", ""),
    ("GET /ui/user?name=ann", ""),
    ("GET /ui/users", ""),
    ("GET /session", ""),
    ("GET /session/inbox", ""),
    ("POST /api/v1/streams", r#"{"name": "new", "topics": ["a"], "maxSize": "1MB"}"#),
    ("POST /ui/streams", "do=create&name=form&topics=a&maxSize=1.5+MB"),
    ("POST /ui/stream", "do=seek&name=log&group=idle&to=now&confirmed=now"),
    ("PUT /api/v1/streams", r#"{"name": "log", "keep": "1h"}"#),
    ("POST /api/v1/streams/log/groups/idle/seek?to=first", ""),
    ("POST /api/v1/streams/log/groups/idle/skip?partition=0&offset=0", ""),
    ("DELETE /api/v1/streams/log/groups/idle", ""),
    ("DELETE /api/v1/streams/log", ""),
    ("POST /pub", "x"),
    ("POST /retain", "x"),
    ("PUT /sub", ""),
    ("DELETE /unsub", ""),
    ("POST /api/v1/publish", r#"{"topic": "site/a", "payload": "x", "qos": 1, "retain": true}"#),
    ("POST /ui/messages", "topic=site/a&qos=1"),
    ("POST /ui/topics", "filter=site/a&sure=yes"),
    ("DELETE /api/v1/retained?filter=%23", ""),
    ("DELETE /retain", ""),
    ("DELETE /api/v1/bans?kind=client&value=banned", ""),
    ("POST /api/v1/bans", r#"{"kind": "user", "value": "ann"}"#),
    ("POST /ui/bans", "do=add&kind=client&value=banned"),
    ("POST /api/v1/tokens", r#"{"name": "wall", "role": "administer"}"#),
    ("POST /ui/tokens", "do=add&name=screen&role=view"),
    ("DELETE /api/v1/tokens/wall", ""),
    ("POST /api/v1/users", r#"{"name": "bob", "password": "secret"}"#),
    ("PUT /api/v1/users", r#"{"name": "ann", "password": "secret"}"#),
    ("POST /api/v1/users/import", r#"[{"name": "ann", "password": "secret"}]"#),
    ("POST /ui/users", "do=add&name=eve&password=secret&rules=acl"),
    ("POST /ui/user", "do=rules&name=ann&rules=topics&publish=a"),
    ("DELETE /api/v1/users/ann", ""),
    ("DELETE /session", ""),
    ("DELETE /kill", ""),
    ("POST /api/v1/clients/pump/disconnect", ""),
    ("POST /api/v1/clients/disconnect", r#"{"clientIds": ["pump"]}"#),
    ("POST /api/v1/clients/end-sessions", r#"{"clientIds": ["pump"]}"#),
    ("POST /ui/clients", "do=end&sure=yes&client=pump"),
    ("POST /ui/client?id=pump", "do=ban&id=pump"),
];

/// Requests that the token of a tenant may not send.
const REFUSED: &[Request] = &[
    ("POST /api/v1/bans", r#"{"kind": "address", "value": "192.0.2.8"}"#),
    ("DELETE /api/v1/bans?kind=address&value=192.0.2.7", ""),
    ("POST /ui/bans", "do=add&kind=address&value=192.0.2.8"),
    ("POST /api/v1/tokens", r#"{"name": "wall", "role": "view", "tenant": "default"}"#),
    (
        "POST /api/v1/import",
        r#"{"source": "0123456789abcdef", "retained": [], "sessions": [], "published": [], "isLast": true}"#,
    ),
    ("GET /api/v1/tenants", ""),
    ("GET /api/v1/tenants/default", ""),
    ("PUT /api/v1/tenants", r#"{"name": "acme", "settings": {"TotalConnections": 0}}"#),
    ("DELETE /api/v1/tenants/acme", ""),
    ("GET /ui/tenants", ""),
    ("POST /ui/tenants", "do=create&name=new"),
    ("POST /ui/overview", "do=reset&name=acme&key=TotalConnections"),
    ("GET /ui/acl", ""),
    ("POST /ui/acl", "do=remove"),
    ("GET /ui/node?id=a", ""),
    ("GET /api/v1/nodes/a/setup", ""),
    ("GET /ui/bridge", ""),
    ("POST /ui/bridge", "do=remove&name=a"),
    ("GET /ui/backups", ""),
    ("GET /ui/bridges", ""),
    ("GET /api/v1/bridges", ""),
    ("PUT /api/v1/bridges", r#"{"name": "a", "keys": {}}"#),
    ("DELETE /api/v1/bridges/a", ""),
    ("GET /api/v1/regions", ""),
    ("POST /api/v1/regions/a/switch", ""),
    ("GET /api/v1/regions/a/promotion", ""),
    ("POST /api/v1/regions/a/promotion", ""),
    ("DELETE /api/v1/active-region", ""),
    ("POST /api/v1/active-region/max-lag", ""),
    ("DELETE /api/v1/active-region/max-lag", ""),
    ("GET /api/v1/rules", ""),
    ("GET /api/v1/acl", ""),
    ("PUT /api/v1/acl", r#"{"rules": ""}"#),
    ("DELETE /api/v1/acl", ""),
    ("GET /api/v1/acl/check", ""),
    ("GET /api/v1/nodes", ""),
    ("GET /api/v1/history", ""),
    ("GET /api/v1/cluster", ""),
    ("GET /api/v1/balancers", ""),
    ("POST /api/v1/nodes/a/drain", ""),
    ("DELETE /api/v1/nodes/a/drain", ""),
    ("POST /api/v1/rebalance", ""),
    ("DELETE /api/v1/rebalance", ""),
    ("GET /api/v1/alarms", ""),
    ("GET /api/v1/configuration", ""),
    ("GET /api/v1/log", ""),
    ("GET /api/v1/log-level", ""),
    ("PUT /api/v1/log-level", ""),
    ("GET /api/v1/backup", ""),
    ("GET /api/v1/backup/last", ""),
    ("POST /api/v1/backup/last", ""),
    ("POST /api/v1/restore", ""),
    ("PUT /api/v1/restore/1", ""),
    ("POST /api/v1/restore/1/end", ""),
    ("POST /cluster/evict", ""),
    ("PUT /store/balancer/enable", ""),
    ("PUT /store/balancer/disable", ""),
    ("PUT /store/balancer/rules", ""),
    ("POST /recovery/run", ""),
    ("GET /recovery/reports", ""),
    ("POST /recovery/acknowledge", ""),
    ("GET /recovery/archive", ""),
    ("POST /recovery/archive/create", ""),
    ("POST /recovery/archive/import", ""),
    ("POST /recovery/archive/import-metadata", ""),
    ("POST /recovery/archive/delete", ""),
    ("PUT /log/level", "info"),
    ("GET /services", ""),
    ("GET /service/landscape", ""),
    ("GET /ui/cluster", ""),
    ("POST /ui/cluster", ""),
    ("GET /ui/balancers", ""),
];

/// Requests that need no token. `/ui/live` checks the page that it is asked for.
const PUBLIC: &[&str] = &[
    "GET /health",
    "GET /ready",
    "GET /metrics",
    "GET /log/level",
    "GET /cluster",
    "GET /stores",
    "GET /store/ranges",
    "GET /store/landscape",
    "GET /store/balancers",
    "GET /store/balancer",
    "GET /store/balancer/log",
    "GET /store/balancer/rules",
    "GET /recovery",
    "GET /recovery/archives",
    "GET /ui",
    "GET /ui/",
    "GET /ui/clients/pump",
    "GET /ui/login",
    "POST /ui/login",
    "POST /ui/logout",
    "GET /ui/live?page=/ui/cluster",
    "GET /ui/style.css",
    "GET /ui/live.js",
    "GET /ui/subscribe.js",
];

/// Sends a request with a token. `tenant` is named in the way that the route expects.
fn send(node: &Node, token: &str, (request, body): Request, tenant: Option<&str>) -> io::Result<(u16, String)> {
    // The parameters of BifroMQ's requests are headers.
    let mut headers = vec![("Authorization", token), ("client_id", "pump"), ("topic", "site/a"), ("qos", "1")];
    headers.extend([("topic_filter", "site/b"), ("sub_qos", "1")]);
    headers.extend(request.starts_with("DELETE").then_some(("expiry_seconds", "0")));
    headers.extend(request.contains(" /ui/").then_some(FORM));
    headers.extend(tenant.map(|tenant| ("tenant_id", if tenant == "default" { "DevOnly" } else { tenant })));
    let separator = if request.contains('?') { '&' } else { '?' };
    let request = tenant.map_or_else(|| request.to_owned(), |tenant| format!("{request}{separator}tenant={tenant}"));
    http(node.http(), &request, &headers, body, LIMIT)
}

/// Returns all routes as method and path: those in the OpenAPI document, and those that the source code adds to a
/// router by itself.
fn all_routes(node: &Node) -> io::Result<BTreeSet<String>> {
    let document: Value = serde_json::from_str(&get(node, "/api/v1/openapi.json")?)?;
    let mut routes = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().into_iter().flatten() {
        let methods = methods.as_object().into_iter().flatten();
        routes.extend(methods.map(|(method, _)| format!("{} {path}", method.to_uppercase())));
    }
    let broker = Path::new(env!("CARGO_MANIFEST_DIR")).join("../broker");
    let mut files = ["management/src", "telemetry/src", "src"].map(|folder| broker.join(folder)).to_vec();
    while let Some(file) = files.pop() {
        if file.is_dir() {
            files.extend(fs::read_dir(file)?.flatten().map(|entry| entry.path()));
            continue;
        }
        let source: String = fs::read_to_string(file)?.split_whitespace().collect();
        let code = source.split("#[cfg(test)]modtests").next().unwrap_or_default();
        for (path, rest) in code.split(".route(\"").skip(1).filter_map(|route| route.split_once('"')) {
            let handlers = rest.split(';').next().unwrap_or_default().replace("get_and_post(", "get(post(");
            let methods =
                ["post", "put", "delete", "get"].into_iter().filter(|it| handlers.contains(&format!("{it}(")));
            let mut methods: Vec<_> = methods.map(str::to_uppercase).collect();
            if methods.is_empty() {
                methods.push("GET".to_owned());
            }
            routes.extend(methods.into_iter().map(|method| format!("{method} {path}")));
        }
    }
    Ok(routes)
}

/// Returns whether a request goes to a route, whose path can have parameters in braces.
fn is_for(request: &str, route: &str) -> bool {
    let request: Vec<_> = request.split('?').next().unwrap_or_default().split('/').collect();
    let route: Vec<_> = route.split('/').collect();
    request.len() == route.len()
        && request.iter().zip(route).all(|(is, wanted)| wanted.starts_with('{') || *is == wanted)
}

#[test]
fn the_token_of_a_tenant_finds_and_changes_nothing_of_another_tenant_on_any_route() -> io::Result<()> {
    let node = start()?;
    let mut others = [fill(&node, OTHER, FOREIGN)?, fill(&node, "default", FOREIGN)?];
    run(&node, "ban add address 192.0.2.7 --why foreign")?;
    let mut pump = fill(&node, "acme", "own")?;
    let token = token_of_acme(&node, "administer")?;
    let known = IN_TENANT.iter().chain(REFUSED).map(|(request, _)| *request).chain(PUBLIC.iter().copied());
    let mut unknown = all_routes(&node)?;
    assert!(["POST /ui/bans", "PUT /log/level", "DELETE /kill"].iter().all(|route| unknown.contains(*route)));
    unknown.retain(|route| !known.clone().any(|request| is_for(request, route)));
    assert!(unknown.is_empty(), "add a request for each of these routes to IN_TENANT, REFUSED or PUBLIC: {unknown:?}");
    let of_others = || -> io::Result<Vec<String>> {
        let lists = ["retained?", "bans?", "users?", "users/ann?", "subscriptions?topic=site/a&"];
        let paths = lists.iter().flat_map(|list| [OTHER, "default"].map(|it| format!("/api/v1/{list}tenant={it}")));
        let tokens = run(&node, "token list")?;
        let tokens = tokens.lines().filter(|line| !line.starts_with("acme"));
        let tokens = tokens.map(|line| Ok(line.split_whitespace().collect()));
        paths.map(|path| get(&node, &path)).chain(tokens).collect()
    };
    let before = of_others()?;

    let check = |request: Request, tenant: Option<&str>, is_expected: fn(u16) -> bool| -> io::Result<String> {
        let (status, answer) = send(&node, &token, request, tenant)?;
        assert!(is_expected(status), "{request:?} for {tenant:?}: {status} {answer}");
        // A page repeats the tenant of its address in its links.
        assert!(
            !answer.replace(&format!("tenant={}", tenant.unwrap_or("acme")), "").contains(FOREIGN),
            "{request:?}: {answer}"
        );
        assert!(!answer.contains("192.0.2.7"), "{request:?}: {answer}");
        Ok(answer)
    };
    for request in PUBLIC {
        check((request, ""), None, |status| status != 403)?;
    }
    for request in REFUSED {
        for tenant in [None, Some("acme")] {
            check(*request, tenant, |status| status == 403)?;
        }
    }
    for request in IN_TENANT {
        for tenant in [OTHER, "default"] {
            check(*request, Some(tenant), |status| status == 403)?;
        }
        check(*request, None, |status| [200, 303].contains(&status))?;
        if request.0 == "GET /ui/users" {
            for path in ["GET /ui/api/v1/clients", "GET /api/v1/incidents", "GET /ui/events", "GET /ui/dropped"] {
                assert!(check((path, ""), None, |status| status == 200)?.contains("own-"), "{path}");
            }
        }
        let ends_pump = request.1.contains("pump") && !request.1.contains("do=ban");
        if request.0.ends_with("/kill") || request.0.contains("disconnect") || ends_pump {
            pump.closed()?;
            pump = Client::connect(node.mqtt(), &login("pump", "acme/own-user", PASSWORD))?;
        }
    }
    // The answers are the same as for a client that exists nowhere.
    for request in ["GET /api/v1/clients/ID", "POST /api/v1/clients/ID/disconnect", "GET /ui/client?id=ID"] {
        let headers = [("Authorization", token.as_str())];
        let (status, answer) = http(node.http(), &request.replace("ID", "foreign-sleeper"), &headers, "", LIMIT)?;
        assert!(status == 404 && !answer.contains(OTHER) && !answer.contains("default"), "{answer}");
    }
    let ban = ("POST /api/v1/bans", r#"{"kind": "user", "value": "foreign-user"}"#);
    assert_eq!(send(&node, &token, ban, None)?, (200, r#"{"count":1,"clients":0}"#.to_owned()));

    assert_eq!(of_others()?, before);
    for client in &mut others {
        assert_eq!(client.drain()?, []);
    }
    Ok(())
}

/// Opens the stream of updates of a page, and reads it until a line contains `text`. Returns what it has read.
fn follow(node: &Node, token: &str, page: &str, text: &str) -> io::Result<(String, BufReader<TcpStream>)> {
    let mut stream = TcpStream::connect(node.http())?;
    stream.set_read_timeout(Some(LIMIT))?;
    write!(stream, "GET /ui/live?page={page} HTTP/1.1\r\nHost: localhost\r\nAuthorization: {token}\r\n\r\n")?;
    let (mut stream, mut read) = (BufReader::new(stream), String::new());
    while !read.contains(text) {
        assert!(stream.read_line(&mut read)? > 0, "{read}");
    }
    Ok((read, stream))
}

#[test]
fn a_tenant_does_not_get_the_updates_of_a_page_that_an_operator_has_open() -> io::Result<()> {
    let node = start()?;
    let _clients = [connect(&node, OTHER, "ann", "pump")?, connect(&node, "acme", "ann", "own-pump")?];
    let token = token_of_acme(&node, "administer")?;
    let (of_operator, _open) = follow(&node, node.bearer(), "/ui/events", "own-pump")?;
    let (of_tenant, _) = follow(&node, &token, "/ui/events", "own-pump")?;
    assert!(of_operator.contains(OTHER) && !of_tenant.contains(OTHER), "{of_tenant}");
    Ok(())
}

#[test]
fn the_token_of_a_tenant_keeps_its_role_and_creates_only_a_few_tokens_of_its_tenant() -> io::Result<()> {
    let node = start()?;
    let (viewer, token) = (token_of_acme(&node, "view")?, token_of_acme(&node, "administer")?);
    assert_eq!(send(&node, &viewer, ("POST /api/v1/bans", r#"{"kind": "user", "value": "a"}"#), None)?.0, 403);
    let add = |number: usize| {
        let body = json!({ "name": format!("made-{number}"), "role": "administer" }).to_string();
        http(node.http(), "POST /api/v1/tokens", &[("Authorization", &token)], &body, LIMIT)
    };
    let made: Value = serde_json::from_str(&add(2)?.1)?;
    let made = format!("Bearer {}", made["token"].as_str().unwrap_or_default());
    assert_eq!(send(&node, &made, ("GET /api/v1/nodes", ""), None)?.0, 403);
    for number in 3..=20 {
        assert_eq!(add(number)?.0, if number < 20 { 200 } else { 409 });
    }
    assert!(fail(&node, "token remove made-2")?.contains("--tenant acme"));
    run(&node, "token remove made-2 --tenant acme")?;
    assert_eq!(send(&node, &made, ("GET /api/v1/clients", ""), None)?.0, 401);
    assert!(fail(&node, "token add eve --role view --tenant default")?.contains("default tenant"));
    Ok(())
}

#[test]
fn the_token_of_a_tenant_is_no_way_around_its_quotas() -> io::Result<()> {
    let node = start()?;
    let mut pump = connect(&node, "acme", "ann", "pump")?;
    pump.subscribe("site/a", 1)?;
    pump.disconnect()?;
    let token = token_of_acme(&node, "administer")?;
    let is_refused = |request: Request, cause: &str| {
        let (status, why) = send(&node, &token, request, None)?;
        assert!((400..500).contains(&status) && why.contains(cause), "{}: {status} {why}", request.0);
        io::Result::Ok(())
    };
    let (queued, retained) = (
        ("POST /api/v1/publish", r#"{"topic": "site/a", "payload": "x", "qos": 1}"#),
        ("POST /api/v1/publish", r#"{"topic": "state", "payload": "x", "retain": true}"#),
    );
    assert_eq!([send(&node, &token, queued, None)?.0, send(&node, &token, retained, None)?.0], [200, 200]);
    run(
        &node,
        "tenant set acme TotalPersistentSessionSpaceBytes=1 TotalRetainTopics=1 TotalPersistentSubscriptions=1",
    )?;
    wait_until("the usage is counted", LIMIT, || Ok(!run(&node, "tenant show acme")?.contains("(0 %)")))?;

    is_refused(queued, "TotalPersistentSessionSpaceBytes")?;
    is_refused(("POST /retain", "x"), "TotalRetainTopics")?;
    is_refused(("PUT /sub", ""), "TotalPersistentSubscriptions")?;
    assert_eq!(send(&node, &token, retained, None)?.0, 200, "it replaces a retained message");
    wait_until("the refusal is an event", LIMIT, || {
        Ok(run(&node, "events --tenant acme")?.contains("refused a message from the HTTP API"))
    })?;
    run(&node, "tenant set acme TotalInboundBytesPerSecond=1")?;
    let large = ("POST /api/v1/publish", r#"{"topic": "a/topic/that/takes/half/a/minute", "payload": "x"}"#);
    assert_eq!(send(&node, &token, large, None)?.0, 200);
    is_refused(retained, "TotalInboundBytesPerSecond")?;
    run(&node, "tenant set acme Enabled=false")?;
    is_refused(retained, "is disabled")
}

#[test]
fn restores_of_different_tenants_can_overlap() -> io::Result<()> {
    let node = start()?;
    let begin = |tenant: &str| {
        let wanted = json!({ "backup": "00000000000000ff", "atMillis": 1, "only": [format!("tenant:{tenant}")] });
        io::Result::Ok(serde_json::from_str::<Value>(&call(&node, "POST /api/v1/restore", &wanted)?)?)
    };
    let tenants = ["acme", "other", "default"];
    let begun = tenants.map(|tenant| begin(tenant).unwrap());
    for (tenant, begun) in tenants.into_iter().zip(begun) {
        assert_eq!(begin(tenant)?, json!({ "run": begun["run"], "goesOn": true }), "{tenant}");
        call(&node, &format!("POST /api/v1/restore/{}/end", begun["run"].as_str().unwrap()), &json!({}))?;
        assert_eq!(begin(tenant)?["goesOn"], false, "{tenant}");
    }
    Ok(())
}

#[test]
fn a_command_that_misses_a_client_names_its_tenant() -> io::Result<()> {
    let node = start()?;
    let mut flood = connect(&node, "acme", "ann", "flood")?;
    for command in ["client flood", "client flood --disconnect"] {
        let printed = fail(&node, command)?;
        assert!(printed.contains("--tenant acme"), "{printed}");
    }
    let (status, page) = node.get("/ui/client?id=flood")?;
    assert!(status == 404 && page.contains("tenant=acme"), "{page}");
    for list in ["", "?search=FLO", "?search=flo&order=sends"].map(|query| format!("/ui/clients{query}")) {
        wait_until(&list, LIMIT, || Ok(get(&node, &list)?.contains("name=\"client:acme\" value=\"flood\"")))?;
    }
    for ban in ["client flood", "user ann"] {
        let printed = run(&node, &format!("ban add {ban}"))?;
        assert!(printed.contains("no connected client") && printed.contains("--tenant acme"), "{printed}");
        run(&node, &format!("ban remove {ban}"))?;
    }
    wait_until("the client is the busiest one", LIMIT, || {
        flood.publish("a", "x", 1, false)?;
        Ok(run(&node, "top")?.lines().any(|line| line.starts_with("flood") && line.contains("acme")))
    })?;
    wait_until("the event names the tenant", LIMIT, || {
        Ok(run(&node, "events")?.lines().any(|line| line.contains("acme") && line.contains("connected to")))
    })?;

    assert_eq!(run(&node, "ban add client flood --tenant acme")?, "the client flood is banned\n");
    assert!(flood.closed()?.is_some());
    assert!(run(&node, "ban list")?.lines().any(|line| line.starts_with("acme") && line.contains("flood")));
    assert!(get(&node, "/ui/bans")?.contains("client of tenant acme"));
    assert!(fail(&node, "ban remove client flood")?.contains("--tenant acme"));
    Ok(())
}

#[test]
fn pages_follow_the_tenant_and_keep_it_in_their_links_and_forms() -> io::Result<()> {
    let node = start()?;
    let _pumps = [fill(&node, "default", FOREIGN)?, fill(&node, "acme", "own")?];
    let pages = ["overview?", "clients?", "client?id=pump&", "events?", "topics?under=site/&", "dropped?", "bans?"];
    for page in pages.into_iter().chain(["users?", "tokens?"]) {
        let text = get(&node, &format!("/ui/{page}tenant=acme"))?;
        assert!(text.contains("own") && !text.contains(FOREIGN), "{text}");
        let addresses = [" href=\"../", " action=\"../"].into_iter().flat_map(|start| text.split(start).skip(1));
        for address in addresses.filter_map(|rest| rest.split('"').next()) {
            assert!(address.contains("tenant=acme") || ["ui/style.css", "?tenant="].contains(&address), "{address}");
        }
        assert_eq!(text.matches("method=\"get\"").count(), text.matches("name=\"tenant\" value=\"acme\"").count());
    }
    let all = get(&node, "/ui/dropped")?;
    assert!(all.contains("unheard/foreign") && all.contains("id=pump&amp;tenant=acme"), "{all}");
    Ok(())
}

#[test]
fn a_cluster_with_one_tenant_shows_no_tenants() -> io::Result<()> {
    let node = start()?;
    let _pump = fill(&node, "default", "own")?;
    for command in ["ban list", "token list", "events --kind connected", "top"] {
        assert!(!run(&node, command)?.to_lowercase().contains("tenant"), "{command}");
    }
    for page in ["overview", "clients", "client?id=pump", "events", "topics", "dropped", "bans", "users", "tokens"] {
        assert!(!get(&node, &format!("/ui/{page}"))?.to_lowercase().contains("tenant"), "{page}");
    }
    Ok(())
}

#[test]
fn clients_get_only_the_events_of_their_tenant() -> io::Result<()> {
    let node = start()?;
    let mut ours = connect(&node, "default", "ann", "reader")?;
    ours.subscribe("$SYS/events/#", 0)?;
    // Returns the events before the one that contains a text.
    let until = |reader: &mut Client, text: &str| -> io::Result<String> {
        let mut events = String::new();
        loop {
            match reader.message()?.payload {
                event if event.contains(text) => return Ok(events),
                event => events.push_str(&event),
            }
        }
    };
    Client::refused(node.mqtt(), &login("early", "nobody", "wrong"))?;
    until(&mut ours, "early")?;

    let mut theirs = connect(&node, "acme", "ann", "reader")?;
    theirs.subscribe("$SYS/events/#", 0)?;
    Client::refused(node.mqtt(), &login("stranger", "nobody", "wrong"))?;
    Client::refused(node.mqtt(), &login("guesser", "acme/ann", "wrong"))?;
    wait_until("both refusals are recorded", LIMIT, || {
        let events = get(&node, "/api/v1/events")?;
        Ok(events.contains("stranger") && events.contains("guesser"))
    })?;
    run(&node, "ban add address 192.0.2.7 --tenant acme")?;
    run(&node, "ban add client pump --tenant acme")?;
    let _last = Client::connect(node.mqtt(), &login("last", "ann", PASSWORD))?;
    let events = until(&mut ours, "last")?;
    assert!(["acme", "stranger", "banned"].iter().all(|text| !events.contains(text)), "{events}");
    let events = until(&mut theirs, "banned the client")?;
    assert!(events.contains("guesser") && !events.contains("stranger") && !events.contains("192.0.2.7"), "{events}");
    Ok(())
}

#[test]
fn users_with_the_same_name_in_two_tenants_have_nothing_in_common() -> io::Result<()> {
    let mut node = start()?;
    let printed = run(&node, "user add ann --generate --tenant acme --publish site/%u")?;
    let password = printed.trim().rsplit(' ').next().unwrap_or_default();
    assert_eq!(Client::refused(node.mqtt(), &login("pump", "ann", password))?, 0x86);
    add_user(&node, "default", "ann")?;
    node.restart()?;
    for guess in 0..10 {
        assert_eq!(Client::refused(node.mqtt(), &login("new", "ann", &format!("guess {guess}")))?, 0x86);
    }
    assert_eq!(Client::refused(node.mqtt(), &login("new", "ann", PASSWORD))?, 0x9F);
    let mut theirs = Client::connect(node.mqtt(), &login("new", "acme/ann", password))?;
    assert!(theirs.publish("site/ann", "x", 1, true)? < 0x80 && theirs.publish("other", "x", 1, true)? >= 0x80);
    assert!(get(&node, "/api/v1/retained?tenant=acme")?.contains("site/ann"));
    assert_eq!([run(&node, "user list")?, run(&node, "user list --tenant acme")?], ["ann\n", "ann\n"]);

    // One name for the login can't stand for two users.
    assert!(fail(&node, "user add acme/ann --generate")?.contains("another user logs in"));
    add_user(&node, "default", "acme/bob")?;
    assert!(fail(&node, "user add bob --generate --tenant acme")?.contains("another user logs in"));
    assert!(fail(&node, "user add bob --generate --tenant a/b")?.contains("slash"));
    assert!(fail(&node, "user add bob --generate --tenant acme --file users.txt")?.contains("no tenants"));

    let slow = "$argon2id$v=19$m=262144,t=100,p=1$c29tZXNhbHRzb21lc2FsdA$c29tZWhhc2hzb21laGFzaHNvbWVoYXNoc29tZWhhc2g";
    let slow = json!({ "name": "slow", "passwordHash": slow }).to_string();
    let (status, answer) = node.ask("POST /api/v1/users?tenant=acme", &[], &slow)?;
    assert!(status == 400 && answer.contains("too slow"), "{answer}");

    run(&node, "user remove ann --tenant acme")?;
    assert!(theirs.closed()?.is_some(), "the user of the default tenant does not keep the client connected");
    assert_eq!(run(&node, "user list")?, "acme/bob\nann\n");
    Ok(())
}

#[test]
fn the_users_and_tokens_of_a_tenant_are_valid_on_all_nodes() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup { arguments: vec!["-Dauth.providers=clusterUsers".into()], ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    // Returns the last word of the output.
    let run = |command: &str| -> io::Result<String> {
        let (code, printed) = cluster.run(0, &command.split(' ').collect::<Vec<_>>())?;
        assert_eq!(code, Some(0), "{command}: {printed}");
        Ok(printed.split_whitespace().last().unwrap_or_default().to_owned())
    };
    let token = format!("Bearer {}", run("token add eve --role view --tenant acme")?);
    let mut clients = Vec::new();
    for (tenant, client) in [("acme", "own-pump"), (OTHER, "foreign-pump")] {
        let (user, password) = (format!("{tenant}/ann"), run(&format!("user add ann --generate --tenant {tenant}"))?);
        clients.push(Client::connect(cluster.mqtt(2), &login(client, &user, &password))?);
        assert_eq!(Client::refused(cluster.mqtt(2), &login(client, &user, "wrong"))?, 0x86);
    }
    for path in ["clients", "events", "incidents", "top?order=sends"] {
        wait_until("the answer names the client on another node", LIMIT, || {
            let request = format!("GET /api/v1/{path}");
            let (status, answer) = http(cluster.api(1), &request, &[("Authorization", &token)], "", LIMIT)?;
            assert!(status == 200 && !answer.contains(FOREIGN), "{path}: {answer}");
            Ok(answer.contains("own-pump"))
        })?;
    }
    wait_until("a command names the tenant of a client on another node", LIMIT, || {
        Ok(cluster.run(0, &["client", "own-pump"])?.1.contains("--tenant acme"))
    })
}
