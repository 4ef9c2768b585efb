//! Tests of the HTTP interface with which operators manage a cluster from any node.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Event, Node, NodeSetup, Swarm, Tool, hermod, http, wait_until};
use serde_json::{Value, json};
use std::fs;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(300);
/// API token in the configuration of the laboratory's nodes.
const TOKEN: (&str, &str) = ("Authorization", "Bearer the token of the laboratory");

/// HTTP address of a node, and the value of the header `Authorization` that gives access.
#[derive(Clone, Copy)]
struct Api<'a> {
    at: SocketAddr,
    bearer: &'a str,
}

/// Returns the HTTP interface of a node in a cluster.
fn api(cluster: &Cluster<'_>, node: usize) -> Api<'static> {
    Api { at: cluster.api(node), bearer: TOKEN.1 }
}

/// Returns the HTTP interface of a node without a cluster.
fn api_of(node: &Node) -> Api<'_> {
    Api { at: node.http(), bearer: node.bearer() }
}

/// Runs a test on a cluster of three nodes.
fn on_three(test: impl FnOnce(&mut Cluster<'_>) -> io::Result<()>) -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let setup = ClusterSetup::of(3)?;
    test(&mut Cluster::start(&net, setup, scratch.path(), LIMIT)?)
}

fn clean(to: SocketAddr, client_id: &str) -> io::Result<Client> {
    Client::connect(to, &Connect::clean(Level::V5, client_id))
}

fn persistent(to: SocketAddr, client_id: &str) -> io::Result<Client> {
    Client::connect(to, &Connect::persistent(Level::V5, client_id))
}

/// Sends a request to a path below `/api/v1`, and returns the status and the JSON of the answer.
fn call(to: Api<'_>, method: &str, path: &str, body: &Value) -> io::Result<(u16, Value)> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let headers = [("Authorization", to.bearer)];
    let (status, answer) = http(to.at, &format!("{method} /api/v1{path}"), &headers, &body, LIMIT)?;
    let json = serde_json::from_str(&answer).map_err(|error| io::Error::other(format!("{error}: {answer:?}")))?;
    Ok((status, json))
}

/// Sends a request to a path below `/api/v1`. It must succeed. Returns the JSON of the answer.
fn ask(to: Api<'_>, method: &str, path: &str, body: &Value) -> io::Result<Value> {
    let (status, json) = call(to, method, path, body)?;
    assert_eq!(status, 200, "{method} {path}: {json}");
    Ok(json)
}

fn get(to: Api<'_>, path: &str) -> io::Result<Value> {
    ask(to, "GET", path, &Value::Null)
}

/// Waits for a page to which all nodes have contributed. A page reports a node as missing if it takes over a second,
/// and the sessions during an election. If that leaves nothing to show, the status is 503.
fn complete_page(to: Api<'_>, path: &str) -> io::Result<Value> {
    let mut page = Value::Null;
    wait_until("the page lacks nothing", LIMIT, || {
        let status;
        (status, page) = call(to, "GET", path, &Value::Null)?;
        assert!(matches!(status, 200 | 503), "GET {path}: {status} {page}");
        Ok(status == 200 && page["missing"] == json!([]))
    })?;
    Ok(page)
}

fn texts(list: &Value, field: &str) -> Vec<String> {
    let of = |item: &Value| item[field].as_str().unwrap_or_default().to_owned();
    list.as_array().map(|items| items.iter().map(of).collect()).unwrap_or_default()
}

#[test]
fn any_node_lists_shows_and_disconnects_the_clients_of_all() -> io::Result<()> {
    on_three(|cluster| {
        let mut live = clean(cluster.mqtt(0), "pump-1")?;
        let _other = clean(cluster.mqtt(1), "pump-2")?;
        let mut sleeper = persistent(cluster.mqtt(2), "pump-3")?;
        sleeper.subscribe("orders/#", 1)?;
        sleeper.disconnect()?;
        // The publisher uses the node of the subscriber. Other nodes may not know the new subscription for 50 ms.
        let mut publisher = clean(cluster.mqtt(2), "planner")?;
        for number in 0..30 {
            publisher.publish("orders/1", &number.to_string(), 1, false)?;
        }
        // The leader of the sessions answers, which may apply the last messages later than the node of the publisher.
        for node in 0..3 {
            wait_until("all nodes answer, and all messages wait", LIMIT, || {
                let page = get(api(cluster, node), "/clients?search=pump-3")?;
                let session = &page["clients"][0]["session"];
                Ok(page["missing"] == json!([]) && session["waitingMessages"] == 30 && session["isConnected"] == false)
            })?;
        }
        for node in 0..3 {
            let api = api(cluster, node);
            let mut found = Vec::new();
            let mut after = String::new();
            loop {
                let page = complete_page(api, &format!("/clients?search=PUMP&limit=1{after}"))?;
                found.extend(texts(&page["clients"], "clientId"));
                let Some(next) = page["next"].as_str() else { break };
                after = format!("&after={next}");
            }
            assert_eq!(found, ["pump-1", "pump-2", "pump-3"], "node {}", node + 1);
            for (order, sorted) in
                [("sends", ["pump-1", "pump-2", "pump-3"]), ("waiting", ["pump-3", "pump-1", "pump-2"])]
            {
                let page = complete_page(api, &format!("/clients?search=pump&order={order}"))?;
                assert_eq!(texts(&page["clients"], "clientId"), sorted, "{order}, node {}", node + 1);
            }
            let view = complete_page(api, "/clients/pump-3?messages=300")?;
            assert_eq!((&view["state"], &view["session"]["waitingMessages"]), (&json!("asleep"), &json!(30)));
            assert_eq!(texts(&view["subscriptions"], "filter"), ["orders/#"]);
            assert_eq!(view["waiting"].as_array().map(Vec::len), Some(30));
            let receivers = complete_page(api, "/subscriptions?topic=orders/7")?;
            assert_eq!(texts(&receivers["receivers"], "clientId"), ["pump-3"]);
        }
        ask(api(cluster, 1), "POST", "/clients/pump-1/disconnect", &Value::Null)?;
        assert_eq!(live.closed()?, Some(0x98), "0x98 is Administrative Action");
        wait_until("another node shows the event", LIMIT, || {
            let events = get(api(cluster, 2), "/events?clientId=pump-1&event=disconnected")?;
            Ok(!texts(&events["events"], "cause").is_empty())
        })?;
        // During an election, the request fails, and may have ended the session nevertheless.
        let (named, mut is_repeated) = (json!({ "clientIds": ["pump-3"] }), false);
        wait_until("a leader ends the session", LIMIT, || {
            let (status, answer) = call(api(cluster, 0), "POST", "/clients/end-sessions", &named)?;
            assert!(matches!((status, is_repeated), (200 | 503, _) | (404, true)), "{status} {answer}");
            is_repeated = true;
            Ok(status != 503)
        })?;
        wait_until("the session is gone", LIMIT, || {
            Ok(call(api(cluster, 2), "GET", "/clients/pump-3", &Value::Null)?.0 == 404)
        })?;
        assert!(!persistent(cluster.mqtt(1), "pump-3")?.session_present());
        Ok(())
    })
}

#[test]
fn a_ban_and_a_token_hold_on_every_node_and_a_dead_node_is_named() -> io::Result<()> {
    on_three(|cluster| {
        let mut noisy = clean(cluster.mqtt(0), "noisy")?;
        ask(api(cluster, 1), "POST", "/bans", &json!({ "kind": "client", "value": "noisy", "why": "floods" }))?;
        assert!(noisy.closed()?.is_some(), "a banned client is disconnected");
        let refused = Connect::clean(Level::V5, "noisy");
        for node in 0..3 {
            assert_eq!(Client::refused(cluster.mqtt(node), &refused)?, 0x8a, "banned, node {}", node + 1);
        }
        ask(api(cluster, 2), "DELETE", "/bans?kind=client&value=noisy", &Value::Null)?;
        drop(clean(cluster.mqtt(0), "noisy")?);

        let made = ask(api(cluster, 0), "POST", "/tokens", &json!({ "name": "screen", "role": "view" }))?;
        let bearer = format!("Bearer {}", made["token"].as_str().unwrap_or_default());
        let headers = [("Authorization", bearer.as_str())];
        let (status, _) = http(cluster.api(2), "GET /api/v1/clients", &headers, "", LIMIT)?;
        assert_eq!(status, 200);
        let (status, answer) = http(cluster.api(1), "POST /api/v1/clients/x/disconnect", &headers, "", LIMIT)?;
        assert!(status == 403 && answer.contains("operate"), "{status} {answer}");

        let dead = cluster.api(2);
        cluster.kill(2)?;
        wait_until("the answer names the dead node", LIMIT, || {
            let page = get(api(cluster, 0), "/clients")?;
            Ok(texts(&page["missing"], "what").iter().any(|what| what.contains(&dead.ip().to_string())))
        })
    })
}

#[test]
fn a_banned_user_is_disconnected_even_if_the_node_checks_no_passwords() -> io::Result<()> {
    let node = Node::start_default()?;
    let of_ann = Connect { login: Some(("ann", "any")), ..Connect::clean(Level::V5, "pump-1") };
    let mut banned = Client::connect(node.mqtt(), &of_ann)?;
    let of_bob = Connect { login: Some(("bob", "any")), ..Connect::clean(Level::V5, "pump-2") };
    let mut other = Client::connect(node.mqtt(), &of_bob)?;
    ask(api_of(&node), "POST", "/bans", &json!({ "kind": "user", "value": "ann", "why": "floods" }))?;
    assert_eq!(banned.closed()?, Some(0x87), "0x87 is Not authorized");
    assert_eq!(Client::refused(node.mqtt(), &of_ann)?, 0x8a, "0x8a is Banned");
    assert_eq!(other.subscribe("a", 0)?, 0, "the client of another user stays connected");
    for event in ["disconnected", "refused"] {
        let mut texts_of = Vec::new();
        wait_until("the node shows the event", LIMIT, || {
            let events = get(api_of(&node), &format!("/events?clientId=pump-1&event={event}"))?;
            texts_of = texts(&events["events"], "text");
            Ok(!texts_of.is_empty())
        })?;
        assert_eq!(texts_of, [format!("{event}: an operator has banned this user")]);
    }
    Ok(())
}

#[test]
fn a_ban_or_token_that_has_already_ended_is_refused() -> io::Result<()> {
    let node = Node::start_default()?;
    let ban = |until: Option<u64>| json!({ "kind": "user", "value": "ann", "untilMillis": until, "why": "floods" });
    assert_eq!(call(api_of(&node), "POST", "/bans", &ban(Some(1_800_000_000)))?.0, 400);
    let token = json!({ "name": "wall", "role": "view", "untilMillis": 1_800_000_000 });
    assert_eq!(call(api_of(&node), "POST", "/tokens", &token)?.0, 400);
    ask(api_of(&node), "POST", "/bans", &ban(None))?;
    assert_eq!(call(api_of(&node), "POST", "/bans", &ban(Some(1_800_000_000)))?.0, 400);
    assert_eq!(ask(api_of(&node), "POST", "/bans", &ban(None))?["replaced"]["why"], "floods");
    Ok(())
}

#[test]
fn a_ban_or_token_has_either_an_end_or_a_duration() -> io::Result<()> {
    let node = Node::start_default()?;
    for (path, mut body) in
        [("/bans", json!({ "kind": "user", "value": "ann" })), ("/tokens", json!({ "name": "wall", "role": "view" }))]
    {
        body["durationMillis"] = 0.into();
        assert_eq!(call(api_of(&node), "POST", path, &body)?.0, 400);
        body["durationMillis"] = 3_600_000.into();
        ask(api_of(&node), "POST", path, &body)?;
        let listed = get(api_of(&node), path)?;
        assert!(listed[0]["untilMillis"].is_u64() && listed[0].get("durationMillis").is_none(), "{listed}");
        body["untilMillis"] = listed[0]["untilMillis"].clone();
        assert_eq!(call(api_of(&node), "POST", path, &body)?.0, 400);
    }
    Ok(())
}

#[test]
fn a_new_ban_reports_the_ban_that_it_replaces() -> io::Result<()> {
    let node = Node::start_default()?;
    let ban = |until: Option<u64>, why: &str| {
        let body = json!({ "kind": "user", "value": "ann", "untilMillis": until, "why": why });
        Ok::<_, io::Error>(ask(api_of(&node), "POST", "/bans", &body)?["replaced"]["why"].clone())
    };
    wait_until("a short ban is added", LIMIT, || Ok(node.run(&["ban", "add", "user", "ann", "--for", "1s"])?.0))?;
    wait_until(
        "the short ban has ended",
        LIMIT,
        || Ok(ask(api_of(&node), "GET", "/bans", &Value::Null)? == json!([])),
    )?;
    assert_eq!(ban(None, "floods")?, Value::Null);
    assert_eq!(ban(None, "stolen")?, "floods");
    let (is_done, text) = node.run(&["ban", "add", "user", "ann", "--for", "1h"])?;
    assert!(is_done && text.contains("shortens a permanent ban") && text.contains("stolen"), "{text}");
    let (is_done, text) = node.run(&["ban", "add", "user", "ann", "--for", "2h"])?;
    assert!(is_done && text.contains("replaces a ban until"), "{text}");
    Ok(())
}

#[test]
fn retained_messages_are_read_set_and_deleted_under_a_filter() -> io::Result<()> {
    let node = Node::start_default()?;
    let api = api_of(&node);
    for number in 0..5 {
        let body = json!({ "topic": format!("site/{number}"), "payload": "<b>on</b>", "qos": 1, "retain": true });
        ask(api, "POST", "/publish", &body)?;
    }
    let page = get(api, "/retained?filter=site/%2B&limit=3")?;
    assert_eq!(texts(&page["messages"], "topic").len(), 3);
    assert_eq!(page["messages"][0]["payload"]["text"], "<b>on</b>");
    let (_, html) = node.get("/ui/topics?filter=site/%23")?;
    assert!(html.contains("site/") && !html.contains("<b>on</b>"), "the page must escape the payload: {html}");
    assert_eq!(ask(api, "DELETE", "/retained?filter=site/%23", &Value::Null)?["count"], 5);
    assert_eq!(get(api, "/retained?filter=%23")?["messages"], json!([]));
    Ok(())
}

#[test]
fn the_dashboard_shows_a_client_with_any_id_and_says_which_page_does_not_exist() -> io::Result<()> {
    let node = Node::start_default()?;
    // Browsers shorten a path that ends with `..`.
    for (id, escaped) in [("..", ".."), ("pump 7/a", "pump%207%2Fa")] {
        let _client = clean(node.mqtt(), id)?;
        let path = format!("/ui/client?id={escaped}");
        let (_, list) = node.get("/ui/clients")?;
        assert!(list.contains(&format!("href=\"..{path}\"")), "{list}");
        let (status, page) = node.get(&path)?;
        assert!(status == 200 && page.contains(&format!("<h1>{id}</h1>")), "{status} {page}");
        assert_eq!(node.get(&format!("/ui/clients/{escaped}"))?.0, 307);
    }
    for path in ["/ui/", "/ui/nosuch"] {
        let (status, page) = node.get(path)?;
        assert!(status == 404 && page.contains(&format!("has no page {path}")), "{status} {page}");
    }
    Ok(())
}

/// Each route in the OpenAPI document must exist. The test calls all GET routes without parameters in their path. A
/// node without a cluster is a cluster of one, but has no balancers.
#[test]
fn every_documented_route_answers_and_bad_input_is_named() -> io::Result<()> {
    let node = Node::start_default()?;
    let document = get(api_of(&node), "/openapi.json")?;
    let paths = document["paths"].as_object().cloned().unwrap_or_default();
    assert!(paths.len() > 20, "{}", paths.len());
    for (path, methods) in paths {
        // A trace has no end, and a backup is no text.
        let is_text = !["/api/v1/trace", "/api/v1/backup"].contains(&path.as_str());
        if methods.get("get").is_some() && !path.contains('{') && is_text {
            let (query, wanted) = match path.as_str() {
                "/api/v1/subscriptions" => ("?topic=a", 200),
                "/api/v1/acl/check" => ("?action=publish&topic=a", 200),
                "/store/ranges" | "/store/landscape" => ("?storeName=dist", 200),
                "/store/balancer" | "/store/balancer/rules" => ("?store=dist&balancer_factory_class=A", 404),
                "/recovery/archive" => ("?replica=none", 404),
                _ => ("", 200),
            };
            let (status, answer) = node.get(&format!("{path}{query}"))?;
            assert_eq!(status, wanted, "{path}: {answer}");
            assert!(serde_json::from_str::<Value>(&answer).is_ok(), "{path}: {answer}");
        }
    }
    for (method, path, body, status, named) in [
        ("GET", "/clients?nodes=1", Value::Null, 400, "nodes"),
        ("GET", "/clients/nobody", Value::Null, 404, "hermod events --client"),
        ("GET", "/retained?filter=a/%23/b", Value::Null, 400, "a/#/b"),
        ("POST", "/publish", json!({ "topic": "a/+" }), 400, "a/+"),
        ("POST", "/publish", json!({ "topic": "a", "quos": 1 }), 400, "quos"),
        ("PUT", "/log-level", json!({ "filter": "loud" }), 400, "loud"),
        ("GET", "/nothing", Value::Null, 404, "nothing"),
    ] {
        let (found, answer) = call(api_of(&node), method, path, &body)?;
        assert!(found == status && answer.to_string().contains(named), "{method} {path}: {found} {answer}");
    }
    Ok(())
}

#[test]
fn a_node_without_a_cluster_answers_like_a_cluster_of_one() -> io::Result<()> {
    let node = Node::start_default()?;
    let read = |path: &str| -> io::Result<Value> { Ok(serde_json::from_str(&node.get(path)?.1)?) };
    let status = read("/cluster")?;
    let me = &status["nodes"][0];
    assert!(me["id"] == status["me"] && me["state"] == "alive" && me["mqtt"][0].is_string(), "{status}");
    assert!(status["env"].is_null() && status["tolerates"] == 0 && status["problems"] == json!([]), "{status}");
    assert_eq!(read("/stores")?["stores"], status["stores"]);
    for store in ["dist", "inbox", "retain"] {
        let ranges = read(&format!("/store/ranges?storeName={store}"))?;
        let range = &ranges["ranges"][0];
        assert!(range["available"] == true && range["leader"] == me["id"] && range["inSync"] == 1, "{ranges}");
        let landscape = read(&format!("/store/landscape?storeName={store}"))?;
        assert_eq!(landscape["nodes"][0]["replicas"][0]["role"], "leader", "{landscape}");
    }
    let surveys = read("/recovery?store=inbox")?;
    assert!(
        surveys["ranges"].as_array().map(Vec::len) == Some(1) && surveys["ranges"][0]["works"] == true,
        "{surveys}"
    );
    let health = get(api_of(&node), "/cluster")?;
    assert!(health["ranges"][2]["copies"][0]["role"] == "leader" && health["nodes"][0]["id"] == me["id"], "{health}");
    Ok(())
}

#[test]
fn each_change_by_an_operator_is_an_event() -> io::Result<()> {
    let node = Node::start_default()?;
    let api = api_of(&node);
    let _client = persistent(node.mqtt(), "pump-1")?;
    for (method, path, body) in [
        ("POST", "/bans", json!({ "kind": "client", "value": "noisy" })),
        ("DELETE", "/bans?kind=client&value=noisy", Value::Null),
        ("POST", "/tokens", json!({ "name": "screen", "role": "view" })),
        ("DELETE", "/tokens/screen", Value::Null),
        ("DELETE", "/retained?filter=site/%23", Value::Null),
        ("POST", "/clients/end-sessions", json!({ "clientIds": ["pump-1"] })),
        ("PUT", "/log-level", json!({ "filter": "info" })),
    ] {
        ask(api, method, path, &body)?;
    }
    let events = texts(&complete_page(api, "/events?event=changed")?["events"], "text");
    for change in [
        "banned the client \"noisy\"",
        "removed the ban of the client \"noisy\"",
        "created the token \"screen\"",
        "removed the token \"screen\"",
        "deleted 0 retained messages that match \"site/#\"",
        "ended the session of the client \"pump-1\"",
        "changed the log filter to \"info\"",
    ] {
        assert!(events.contains(&format!("this machine {change}")), "{change}: {events:?}");
    }
    Ok(())
}

#[test]
fn the_history_outlives_restarts_and_the_death_of_a_node() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::start(&net, ClusterSetup::of(3)?, scratch.path(), LIMIT)?;
    clean(cluster.mqtt(2), "pump-9")?.disconnect()?;
    for copy in ["node1", "node2"] {
        let folder = scratch.path().join(copy).join("history");
        wait_until("another node has copied the events", LIMIT, || {
            let wanted = r#""disconnected","clientId":"pump-9""#;
            Ok(Tool::run("grep", &["-rqs", wanted, &folder.to_string_lossy()]).is_ok())
        })?;
    }
    let before = complete_page(api(&cluster, 2), "/events?clientId=pump-9")?["events"].clone();
    assert_eq!(texts(&before, "event"), ["disconnected", "connected"]);
    cluster.kill(2)?;
    cluster.kill(0)?;
    cluster.launch(0)?;
    wait_until("both other nodes know the events of the dead one", LIMIT, || {
        let knows = |node| {
            let page = get(api(&cluster, node), "/events?clientId=pump-9");
            page.is_ok_and(|page| page["events"] == before && page["missing"] == json!([]))
        };
        Ok(knows(0) && knows(1))
    })
}

#[test]
fn a_trace_shows_what_happens_to_the_messages_of_a_topic() -> io::Result<()> {
    on_three(|cluster| {
        let mut subscriber = clean(cluster.mqtt(1), "reader")?;
        subscriber.subscribe("door/#", 1)?;
        let mut trace = cluster.command(2, &["trace", "--topic", "door/#", "--json"])?;
        let mut publisher = clean(cluster.mqtt(0), "writer")?;
        // The trace starts some time after the command, so the test publishes until the trace shows both clients.
        wait_until("the trace shows the publisher and the subscriber", LIMIT, || {
            publisher.publish("door/1", "open", 1, false)?;
            let shown = trace.log();
            Ok(shown.contains("writer") && shown.contains("reader"))
        })?;
        trace.kill()
    })
}

#[test]
fn a_trace_shows_that_the_access_rules_deny_a_packet() -> io::Result<()> {
    let directory = TempDir::new()?;
    let rules = directory.path().join("acl.yml");
    fs::write(&rules, "rules:\n- deny: all\n  topics: secret/#\n- allow: all\n  topics: \"#\"\n")?;
    let top = format!("auth: {{ aclFile: {} }}\n", rules.display());
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let mut client = clean(node.mqtt(), "c1")?;
    let begun = get(api_of(&node), "/trace?client=c1")?;
    assert_eq!(client.publish("secret/1", "x", 1, false)?, 0x87);
    assert_eq!(client.subscribe("secret/#", 1)?, 0x87);
    assert_eq!(client.subscribe("#", 0)?, 0, "a filter is allowed if only a part of it is denied");
    let after: String = begun["next"].as_str().unwrap_or_default().bytes().map(|b| format!("%{b:02X}")).collect();
    let trace = get(api_of(&node), &format!("/trace?client=c1&after={after}"))?;
    let expected = [
        "received with QoS 1, 1 bytes",
        "PUBLISH denied by the access rules",
        "sent PUBACK with the reason code not_authorized",
        "received SUBSCRIBE",
        "subscription to secret/# denied by the access rules",
        "sent SUBACK with the reason code not_authorized",
        "received SUBSCRIBE",
        "sent SUBACK",
    ];
    assert_eq!(texts(&trace["steps"], "text"), expected);
    Ok(())
}

#[test]
fn both_routes_for_the_log_level_need_the_same_role() -> io::Result<()> {
    let node = Node::start_default()?;
    for (role, status) in [("view", 403), ("operate", 200), ("administer", 200)] {
        let made = ask(api_of(&node), "POST", "/tokens", &json!({ "name": role, "role": role }))?;
        let bearer = format!("Bearer {}", made["token"].as_str().unwrap_or_default());
        let headers = [("Authorization", bearer.as_str())];
        for (path, body) in [("/log/level", "info"), ("/api/v1/log-level", "{\"filter\":\"info\"}")] {
            let (found, answer) = http(node.http(), &format!("PUT {path}"), &headers, body, LIMIT)?;
            assert_eq!(found, status, "{role} {path}: {answer}");
        }
    }
    Ok(())
}

#[test]
fn recovery_reports_name_clients_only_to_callers_with_a_token() -> io::Result<()> {
    on_three(|cluster| {
        let mut client = persistent(cluster.mqtt(0), "meter-7")?;
        client.subscribe("a/#", 1)?;
        client.disconnect()?;
        cluster.kill(1)?;
        cluster.kill(2)?;
        let (code, printed) = cluster.run(0, &["recover", "--yes"])?;
        assert_eq!(code, Some(0), "{printed}");
        let read = |headers| http(cluster.api(0), "GET /recovery/reports", headers, "", LIMIT);
        let (status, report) = read(&[])?;
        assert!(status == 200 && report.contains("survivor") && !report.contains("meter-7"), "{status} {report}");
        let (status, report) = read(&[TOKEN])?;
        assert!(status == 200 && report.contains("meter-7"), "{status} {report}");
        assert_eq!(read(&[("Authorization", "Bearer wrong")])?.0, 401);
        // The command takes the token from the configuration.
        let (code, printed) = cluster.run(0, &["recover", "--report"])?;
        assert!(code == Some(0) && printed.contains("sessions that may miss messages: meter-7"), "{printed}");
        Ok(())
    })
}

/// Scripts that roll the nodes drain all of them at the same moment.
#[test]
fn of_three_nodes_that_are_drained_at_once_one_keeps_its_clients() -> io::Result<()> {
    on_three(|cluster| {
        let mut drains = Vec::new();
        for node in 0..3 {
            drains.push(cluster.command(node, &["drain", &cluster.api(node).ip().to_string()])?);
        }
        let codes = drains.iter_mut().map(|drain| Ok(drain.wait(LIMIT)?.code())).collect::<io::Result<Vec<_>>>()?;
        let refused: Vec<usize> = (0..3).filter(|node| codes[*node] == Some(1)).collect();
        let [serving] = refused[..] else { panic!("one drain must be refused, not {refused:?}") };
        assert!(codes.contains(&Some(2)), "two of three voters must not both stop: {codes:?}");
        assert!(drains[serving].log().contains("no other node accepts clients"), "{}", drains[serving].log());
        drop(clean(cluster.mqtt(serving), "still here")?);

        cluster.kill(serving)?;
        let asked = (serving + 1) % 3;
        wait_until("the status reports that no node accepts clients", LIMIT, || {
            let (code, text) = cluster.run(asked, &["status"])?;
            Ok(code == Some(2) && text.contains("no node accepts clients"))
        })
    })
}

/// A full disk stops only the clients of its node, so each other node must report it too.
#[test]
fn the_status_of_any_node_names_the_alarms_of_all() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let arguments = vec!["-DstateStoreConfig.diskAlarmPercent=1".to_owned()];
    let setup = ClusterSetup { arguments, ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let alarms: Vec<String> = (0..3).map(|node| format!("! disk on {}:", cluster.api(node).ip())).collect();
    wait_until("the status names the disk of each node", LIMIT, || {
        let (code, text) = cluster.run(1, &["status"])?;
        Ok(code == Some(2) && alarms.iter().all(|alarm| text.contains(alarm)))
    })?;
    wait_until("the list of alarms has the disk of each node", LIMIT, || {
        let listed = texts(&get(api(&cluster, 1), "/alarms")?, "what");
        Ok(listed.iter().filter(|what| what.starts_with("disk")).count() == 3)
    })
}

/// A client or gateway repeats a request after a 5xx, but not after a 400.
#[test]
fn without_a_majority_a_change_fails_with_a_server_error() -> io::Result<()> {
    on_three(|cluster| {
        let mut client = persistent(cluster.mqtt(0), "here")?;
        client.subscribe("a/#", 1)?;
        client.publish("a", "retained", 1, true)?;
        // BifroMQ names the store in a header.
        let of_dist = [TOKEN, ("store_name", "dist.worker")];
        let (status, ranges) = http(cluster.api(0), "GET /store/ranges", &of_dist, "", LIMIT)?;
        assert!(status == 200 && ranges.contains("\"name\":\"dist\""), "{status} {ranges}");
        cluster.kill(1)?;
        cluster.kill(2)?;
        wait_until("the node notices the loss", LIMIT, || Ok(cluster.get(0, "/ready")?.0 == 503))?;
        let message = json!({ "topic": "a", "payload": "x", "retain": true }).to_string();
        let queued = json!({ "topic": "a/b", "payload": "x", "qos": 1 }).to_string();
        let (qos, topic, user) = (("qos", "1"), ("topic", "a"), ("client_id", "here"));
        for (request, headers, body) in [
            ("POST /api/v1/publish", vec![], message.as_str()),
            ("POST /api/v1/publish", vec![], &queued),
            ("POST /retain", vec![qos, topic], "x"),
            ("POST /pub", vec![qos, ("topic", "a/b")], "x"),
            ("PUT /sub", vec![user, ("topic_filter", "b"), ("sub_qos", "1")], ""),
            ("DELETE /unsub", vec![user, ("topic_filter", "a/#")], ""),
            ("GET /session/inbox", vec![("client_id", "nobody")], ""),
            ("DELETE /session", vec![("expiry_seconds", "0")], ""),
            ("DELETE /retain", vec![("expiry_seconds", "0")], ""),
            ("DELETE /api/v1/retained?filter=a", vec![], ""),
        ] {
            let headers = [&[TOKEN], headers.as_slice()].concat();
            let (status, answer) = http(cluster.api(0), request, &headers, body, LIMIT)?;
            assert!(status >= 500, "{request}: {status} {answer}");
        }
        Ok(())
    })
}

/// Sends the HTTP requests from the documentation of BifroMQ.
#[test]
fn calls_of_bifromq_work_unchanged() -> io::Result<()> {
    let node = Node::start_default()?;
    let bifro = |request: &str, headers: &[(&str, &str)], body: &str| node.ask(request, headers, body);
    let mut client = persistent(node.mqtt(), "c1")?;
    // BifroMQ needs a user for each client. This node has no users, so any name finds the client.
    let of_c1 = [("tenant_id", "DevOnly"), ("user_id", "DevUser"), ("client_id", "c1")];
    let (status, session) = bifro("GET /session", &of_c1, "")?;
    let session: Value = serde_json::from_str(&session)?;
    let metadata = &session["metadata"];
    assert!(status == 200 && metadata["clientId"] == "c1" && session["type"] == "MQTT", "{status} {session}");
    assert!(metadata["ver"] == "5" && metadata["sessionType"] == "p" && metadata["channelId"].is_string(), "{session}");
    let subscribe = [of_c1.as_slice(), &[("topic_filter", "a/#"), ("sub_qos", "1")]].concat();
    assert_eq!(bifro("PUT /sub", &subscribe, "")?, (200, "OK".to_owned()));
    assert_eq!(bifro("PUT /sub", &subscribe, "")?, (200, "EXISTS".to_owned()));
    let publish = [("tenant_id", "DevOnly"), ("topic", "a/b"), ("qos", "1"), ("client_type", "http")];
    // `/retain` only stores the message.
    assert_eq!(bifro("POST /retain", &publish, "stored")?, (200, "RETAINED".to_owned()));
    assert_eq!(bifro("POST /pub", &publish, "hello")?, (200, "OK".to_owned()));
    assert_eq!(client.message()?.payload, "hello");
    let mut late = clean(node.mqtt(), "late")?;
    late.subscribe("a/b", 1)?;
    assert_eq!(late.message()?.payload, "stored");
    assert_eq!(bifro("POST /retain", &publish, "")?, (200, "CLEARED".to_owned()));
    let nobody = [("topic", "nobody"), ("qos", "0")];
    assert_eq!(bifro("POST /pub", &nobody, "x")?, (200, "NO_MATCH".to_owned()));
    assert_eq!(bifro("POST /pub", &[("topic", "a/+"), ("qos", "0")], "x")?.0, 403);
    assert_eq!(bifro("POST /pub", &nobody, &"x".repeat((8 << 20) + 1))?.0, 413);

    let (_, inbox) = bifro("GET /session/inbox", &of_c1, "")?;
    let inbox: Value = serde_json::from_str(&inbox)?;
    assert_eq!(inbox["topicFilters"]["a/#"]["qos"], "AT_LEAST_ONCE", "{inbox}");
    assert!(inbox["lastActiveAt"].is_string(), "{inbox}");
    let of_late = [("user_id", "DevUser"), ("client_id", "late")];
    let (status, inbox) = bifro("GET /session/inbox", &of_late, "")?;
    assert!(status == 200 && inbox.contains("\"expirySeconds\":0"), "a client without a persistent session: {inbox}");
    assert_eq!(bifro("DELETE /unsub", &subscribe, "")?, (200, "OK".to_owned()));
    assert_eq!(bifro("DELETE /unsub", &subscribe, "")?, (200, "NO_SUB".to_owned()));
    assert_eq!(bifro("DELETE /kill", &of_c1, "")?.0, 200);
    assert!(client.closed()?.is_some());
    assert_eq!(bifro("DELETE /kill", &of_c1, "")?.0, 200, "BifroMQ reports no error if the client is not connected");
    assert_eq!(bifro("GET /session", &of_c1, "")?, (404, String::new()));
    assert_eq!(
        bifro("DELETE /session", &[], "")?.0,
        400,
        "the node must not delete all sessions without expiry_seconds"
    );
    assert_eq!(bifro("DELETE /retain", &[], "")?.0, 400);
    assert_eq!(bifro("GET /session/inbox", &of_c1, "")?.0, 200);
    // `/kill` waits only 2 s until the session is released.
    wait_until("the session is offline", LIMIT, || Ok(get(api_of(&node), "/clients/c1")?["state"] == "asleep"))?;
    assert_eq!(bifro("DELETE /session", &[("expiry_seconds", "0")], "")?.0, 200);
    assert_eq!(bifro("GET /session/inbox", &of_c1, "")?, (404, "NO_INBOX".to_owned()));
    let other = bifro("POST /pub", &[("tenant_id", "other"), ("topic", "a/b"), ("qos", "0")], "")?;
    assert_eq!(other, (200, "NO_MATCH".to_owned()), "another tenant has its own subscriptions");
    Ok(())
}

/// A payload may be as large as `MaxUserPayloadBytes` also over Hermod's own API.
#[test]
fn a_large_message_can_be_published_and_a_wrong_body_is_refused_with_its_status() -> io::Result<()> {
    let node = Node::start_default()?;
    let publish = |size: usize| json!({ "topic": "a", "payload": "x".repeat(size) });
    assert_eq!(call(api_of(&node), "POST", "/publish", &publish(8 << 20))?.0, 200);
    assert_eq!(call(api_of(&node), "POST", "/publish", &publish((8 << 20) + 1))?.0, 413);
    let text = [("Content-Type", "text/plain")];
    assert_eq!(node.ask("POST /api/v1/publish", &text, "{\"topic\":\"a\"}")?.0, 415);
    Ok(())
}

#[test]
fn events_reach_subscribers_and_a_webhook() -> io::Result<()> {
    let hook = TcpListener::bind("127.0.0.1:0")?;
    let top = format!("events:\n  webhook: http://{}/hermod\n  webhookToken: let-me-in-12345678", hook.local_addr()?);
    let node = Node::start(NodeSetup { top, ..NodeSetup::default() })?;
    let mut reader = clean(node.mqtt(), "reader")?;
    reader.subscribe("$SYS/events/connected", 0)?;
    drop(clean(node.mqtt(), "newcomer")?);
    let mut seen = String::new();
    while !seen.contains("newcomer") {
        seen = reader.message()?.payload;
    }
    let mut posted = String::new();
    while !posted.contains("newcomer") {
        posted = receive(&hook)?;
    }
    assert!(posted.starts_with("POST /hermod ") && posted.contains("Bearer let-me-in-12345678"), "{posted}");
    Ok(())
}

/// Receives one HTTP request and answers it.
fn receive(hook: &TcpListener) -> io::Result<String> {
    let mut stream = BufReader::new(hook.accept()?.0);
    let (mut request, mut length) = (String::new(), 0);
    while !request.ends_with("\r\n\r\n") {
        let start = request.len();
        if stream.read_line(&mut request)? == 0 {
            break;
        }
        if let Some(value) = request[start..].to_lowercase().strip_prefix("content-length:") {
            length = value.trim().parse().map_err(io::Error::other)?;
        }
    }
    stream.by_ref().take(length).read_to_string(&mut request)?;
    stream.get_mut().write_all(b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n")?;
    Ok(request)
}

#[test]
fn a_drained_node_gives_its_clients_and_leaders_away_and_takes_them_back() -> io::Result<()> {
    on_three(|cluster| {
        let mut clients = Vec::new();
        for number in 0..10 {
            clients.push(clean(cluster.mqtt(0), &format!("client-{number}"))?);
        }
        let node = cluster.api(0).ip().to_string();
        let (code, printed) = cluster.run(1, &["drain", &node])?;
        assert_eq!(code, Some(0), "{printed}");
        for client in &mut clients {
            assert_eq!(client.closed()?, Some(0x9c), "0x9c is Use Another Server");
        }
        for store in ["dist", "inbox", "retain"] {
            // A busy machine may hold another election, which the drained node can win for a moment.
            wait_until("another node leads", LIMIT, || Ok(cluster.wait_leader(store, LIMIT)? != 0))?;
        }
        let (code, printed) = cluster.run(1, &["drain", &node, "--undo"])?;
        assert_eq!(code, Some(0), "{printed}");
        wait_until("the node accepts clients again", LIMIT, || Ok(clean(cluster.mqtt(0), "back").is_ok()))
    })
}

/// After a rolling restart, most clients are on one node. Those with MQTT 3.1.1 can only be disconnected.
#[test]
fn clients_are_spread_over_the_nodes_again() -> io::Result<()> {
    const CLIENTS: usize = 60;
    on_three(|cluster| {
        let connect =
            |client: usize| (if client.is_multiple_of(2) { Level::V5 } else { Level::V4 }, format!("client-{client}"));
        let mut swarm = Swarm::new(true)?;
        for client in 0..CLIENTS {
            let (level, name) = connect(client);
            swarm.connect(cluster.mqtt(0), &Connect::clean(level, &name))?;
        }
        let counts = || -> io::Result<Vec<u64>> {
            let nodes = get(api(cluster, 0), "/nodes")?["nodes"].as_array().cloned().unwrap_or_default();
            let mut counts: Vec<u64> = nodes.iter().filter_map(|node| node["clients"].as_u64()).collect();
            counts.sort_unstable();
            Ok(counts)
        };
        wait_until("all clients are on one node", LIMIT, || {
            swarm.turn(Duration::ZERO, |_, _, _| {})?;
            Ok(counts()? == [0, 0, CLIENTS as u64])
        })?;
        let mut command = cluster.command(1, &["rebalance"])?;
        let mut moves = [0; CLIENTS];
        let mut ended = None;
        wait_until("hermod rebalance ends", LIMIT, || {
            let mut closed = Vec::new();
            swarm.turn(Duration::from_millis(10), |client, event, _| {
                if matches!(event, Event::Closed) {
                    closed.push(client);
                }
            })?;
            for client in closed {
                let (level, name) = connect(client);
                moves[client] += 1;
                swarm.reconnect(client, cluster.mqtt(1 + client / 2 % 2), &Connect::clean(level, &name))?;
            }
            ended = command.exited()?;
            // The command warns that it has left out a node, if one stalls for seconds at the start.
            if ended.is_some() && command.log().contains("moves no clients") {
                (command, ended) = (cluster.command(1, &["rebalance"])?, None);
            }
            Ok(ended.is_some())
        })?;
        assert!(ended.is_some_and(|status| status.success()), "{}", command.log());
        wait_until("all clients are connected again", LIMIT, || {
            swarm.turn(Duration::from_millis(10), |_, _, _| {})?;
            Ok(counts()?.iter().sum::<u64>() == CLIENTS as u64)
        })?;
        let counts = counts()?;
        assert!(counts.iter().all(|clients| (15..=25).contains(clients)), "{counts:?}: {}", command.log());
        assert!(moves.iter().sum::<i32>() <= 50, "clients may not be sent back and forth: {moves:?}");
        Ok(())
    })
}

/// Returns the names of the tokens and the values of the bans that a node knows.
fn shared(to: Api<'_>) -> io::Result<(Vec<String>, Vec<String>)> {
    Ok((texts(&get(to, "/tokens")?, "name"), texts(&get(to, "/bans")?, "value")))
}

#[test]
fn a_node_that_joins_brings_no_tokens_and_bans() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup { voters: 1, ..ClusterSetup::of(3)? }, scratch.path())?;
    let create = |to: Api<'_>, name: &str| -> io::Result<()> {
        ask(to, "POST", "/tokens", &json!({ "name": name, "role": "administer" }))?;
        ask(to, "POST", "/bans", &json!({ "kind": "client", "value": name }))?;
        Ok(())
    };
    for node in [0, 1] {
        cluster.launch_with_seeds(node, &[0, 1])?;
    }
    let serves = |cluster: &Cluster<'_>, node| cluster.get(node, "/ready").is_ok_and(|(status, _)| status == 200);
    wait_until("the cluster serves", LIMIT, || Ok(serves(&cluster, 0) && serves(&cluster, 1)))?;
    create(api(&cluster, 0), "theirs")?;
    // With a session, the cluster outranks the other node.
    persistent(cluster.mqtt(0), "device")?;
    cluster.launch_with_seeds(2, &[2])?;
    wait_until("the other node serves", LIMIT, || Ok(serves(&cluster, 2)))?;
    create(api(&cluster, 2), "own")?;

    cluster.kill(2)?;
    cluster.launch_with_seeds(2, &[0, 1, 2])?;
    let theirs = (vec!["theirs".to_owned()], vec!["theirs".to_owned()]);
    wait_until("the node has the settings of the cluster", LIMIT, || {
        Ok(serves(&cluster, 2) && shared(api(&cluster, 2)).is_ok_and(|shared| shared == theirs))
    })?;
    for node in [0, 1] {
        assert_eq!(shared(api(&cluster, node))?, theirs);
    }
    Ok(())
}

#[test]
fn an_operator_learns_that_the_nodes_have_other_users() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    let file = |node: usize| scratch.path().join(format!("users{node}.txt"));
    let users = file(0);
    for node in 0..3 {
        let file = file(node);
        fs::write(&file, "")?;
        cluster.change_arguments(vec![
            format!("-Dauth.usersFile={}", file.display()),
            "-Dauth.reloadIntervalSec=1".into(),
        ]);
        cluster.launch(node)?;
    }
    cluster.wait_whole(LIMIT)?;
    // A difference is no problem for `hermod status`, so its exit code stays 0.
    let is_noted = |noted: bool| {
        wait_until(if noted { "the difference is noted" } else { "nothing is noted" }, LIMIT, || {
            let (code, printed) = cluster.run(1, &["status"])?;
            Ok(code == Some(0) && printed.contains("different users") == noted && printed.contains("users") == noted)
        })
    };
    is_noted(false)?;
    let user = |command: &str, rest: &[&str]| {
        Tool::run(hermod()?, &[&["user", command, "--file", &users.display().to_string()], rest, &["ann"]].concat())
    };
    user("add", &["--generate"])?;
    is_noted(true)?;
    wait_until("the dashboard of another node shows the difference", LIMIT, || {
        Ok(http(cluster.api(0), "GET /", &[TOKEN], "", LIMIT)?.1.contains("different users"))
    })?;
    user("remove", &[])?;
    is_noted(false)
}
