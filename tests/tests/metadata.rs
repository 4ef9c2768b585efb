//! Tests that committed changes of users, tokens, bans and tenants stay, and that other changes say so (P14).

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level};
use hermod_tests::{Client, Node, NodeSetup, http, released, wait_until};
use mqtt_auth::{HashCost, hash_password};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;
use std::{fs, io, thread};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(120);
const IN_USE: &str = "-Dauth.providers=clusterUsers";
const PASSWORD: &str = "qT7vK2xW9mB4nR6zL8cH3jF5";

/// HTTP port of a node, and the token to use there.
#[derive(Clone)]
struct Api {
    address: SocketAddr,
    token: String,
}

impl Api {
    fn of(cluster: &Cluster<'_>, node: usize) -> Self {
        Self { address: cluster.api(node), token: "the token of the laboratory".to_owned() }
    }

    fn ask(&self, request: &str, body: &Value) -> io::Result<(u16, String)> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        http(self.address, request, &[("Authorization", &format!("Bearer {}", self.token))], &body, LIMIT)
    }

    fn get(&self, path: &str) -> io::Result<(u16, String)> {
        self.ask(&format!("GET /api/v1/{path}"), &Value::Null)
    }

    /// Waits for the first response of a node that is starting.
    fn first_response(&self, path: &str) -> io::Result<(u16, String)> {
        let mut response = None;
        wait_until("the node responds", LIMIT, || {
            response = self.get(path).ok().filter(|(status, _)| *status != 503);
            Ok(response.is_some())
        })?;
        Ok(response.unwrap_or_default())
    }

    fn change(&self, request: &str, body: &Value, is_committed: bool) -> io::Result<Value> {
        let (status, text) = self.ask(request, body)?;
        assert_eq!(status, 200, "{request}: {text}");
        let response: Value = serde_json::from_str(&text)?;
        assert_eq!(response["committed"] != false, is_committed, "{request}: {text}");
        Ok(response)
    }

    fn commit(&self, request: &str, body: &Value) -> io::Result<Value> {
        self.change(request, body, true)
    }

    /// Creates the token of an administrator of a tenant or of the cluster, and returns this port with that token.
    fn add_token(&self, name: &str, tenant: Option<&str>) -> io::Result<Self> {
        let token = json!({"name": name, "role": "administer", "tenant": tenant});
        let token = self.commit("POST /api/v1/tokens", &token)?["token"].as_str().unwrap_or_default().to_owned();
        Ok(Self { address: self.address, token })
    }
}

fn user(name: &str) -> Value {
    json!({"name": name, "password": PASSWORD, "isRandom": true})
}

/// Returns the body of an import of the users `device-0`, `device-1` and so on.
fn devices(numbers: Range<usize>) -> io::Result<Value> {
    let hash = hash_password(PASSWORD.as_bytes(), HashCost::minimal()).map_err(io::Error::other)?;
    Ok(numbers.map(|number| json!({"name": format!("device-{number}"), "passwordHash": hash})).collect())
}

fn ban(client_id: &str) -> Value {
    json!({"kind": "client", "value": client_id})
}

fn login<'a>(name: &'a str, password: &'a str) -> Connect<'a> {
    Connect { login: Some((name, password)), ..Connect::clean(Level::V5, name) }
}

/// Returns the code in the CONNACK for an anonymous client, or `None` if the node sends none.
fn connack(to: SocketAddr, client_id: &str) -> Option<u8> {
    Client::refused(to, &Connect::clean(Level::V5, client_id)).ok()
}

/// Starts three nodes, and waits until they keep their users and settings in tables. A new cluster is ready before
/// that, and shares changes by gossip meanwhile.
fn three<'n>(net: &'n Net, scratch: &TempDir) -> io::Result<Cluster<'n>> {
    let setup = ClusterSetup { arguments: vec![IN_USE.into()], ..ClusterSetup::of(3)? };
    let cluster = Cluster::start(net, setup, scratch.path(), LIMIT)?;
    wait_until("the tables take a change", LIMIT, || {
        Ok(cluster.run(0, &["ban", "add", "client", "probe", "--require-commit"])?.0 == Some(0))
    })?;
    Ok(cluster)
}

/// Sends two requests at the same time, to the first node and to the second one. Returns their status codes.
fn race(cluster: &Cluster<'_>, first: (&str, &Value), second: (&str, &Value)) -> io::Result<[u16; 2]> {
    let (here, there) = (Api::of(cluster, 0), Api::of(cluster, 1));
    thread::scope(|scope| {
        let other = scope.spawn(|| there.ask(second.0, second.1));
        let (status, _) = here.ask(first.0, first.1)?;
        let (other, _) = other.join().map_err(|_| io::Error::other("the second request panicked"))??;
        Ok([status, other])
    })
}

fn a_removal_wins_against_an_edit(cluster: &Cluster<'_>) -> io::Result<()> {
    for _ in 0..5 {
        Api::of(cluster, 0).commit("POST /api/v1/users", &user("ann"))?;
        let codes = race(cluster, ("DELETE /api/v1/users/ann", &Value::Null), ("PUT /api/v1/users", &user("ann")))?;
        assert!(matches!(codes, [200, 200 | 404]), "{codes:?}");
        for node in 0..3 {
            assert_eq!(Client::refused(cluster.mqtt(node), &login("ann", PASSWORD))?, 0x86);
        }
    }
    Ok(())
}

fn one_of_two_additions_wins(cluster: &Cluster<'_>) -> io::Result<()> {
    let passwords = [PASSWORD, "5Fj3Hc8Lz6Rn4Bm9Wx2Kv7Tq"];
    for name in ["bob", "eve", "joe"] {
        let [first, second] = passwords.map(|password| json!({"name": name, "password": password, "isRandom": true}));
        let codes = race(cluster, ("POST /api/v1/users", &first), ("POST /api/v1/users", &second))?;
        assert!(matches!(codes, [200, 409] | [409, 200]), "{codes:?}");
        for (code, password) in codes.into_iter().zip(passwords) {
            assert_eq!(Client::refused(cluster.mqtt(2), &login(name, password))?, if code == 200 { 0 } else { 0x86 });
        }
    }
    Ok(())
}

fn an_import_leaves_no_user_in_a_deleted_tenant(cluster: &Cluster<'_>) -> io::Result<()> {
    let import = "POST /api/v1/users/import?tenant=acme";
    Api::of(cluster, 0).commit(import, &devices(0..1)?)?;
    let codes = race(cluster, ("DELETE /api/v1/tenants/acme", &Value::Null), (import, &devices(1..1_000)?))?;
    assert!(matches!(codes, [200, 200 | 409]), "{codes:?}");
    assert_eq!(cluster.run(2, &["user", "list", "--tenant", "acme"])?, (Some(0), String::new()));
    Ok(())
}

fn a_node_that_returns_undoes_no_removal(cluster: &mut Cluster<'_>) -> io::Result<()> {
    const REMOVED: usize = 100;
    let api = Api::of(cluster, 0);
    api.commit("POST /api/v1/users/import", &devices(0..REMOVED + 1)?)?;
    let revoked = Api { address: cluster.api(2), ..api.add_token("revoked", None)? };
    assert_eq!(revoked.get("tokens")?.0, 200);
    cluster.kill(2)?;
    cluster.wait_leader("dist", LIMIT)?;
    for number in 0..REMOVED {
        api.commit(&format!("DELETE /api/v1/users/device-{number}"), &Value::Null)?;
    }
    api.commit("DELETE /api/v1/tokens/revoked", &Value::Null)?;

    cluster.launch(2)?;
    let (status, text) = revoked.first_response("tokens")?;
    assert_eq!(status, 401, "{text}");
    wait_until("the node is ready", LIMIT, || {
        assert!(Client::connect(cluster.mqtt(2), &login("device-0", PASSWORD)).is_err());
        Ok(cluster.unready(2).is_none())
    })?;
    for node in 0..3 {
        let (_, names) = Api::of(cluster, node).get("users")?;
        assert!(names.matches("device-").count() == 1 && names.contains(&format!("device-{REMOVED}")), "{names}");
    }
    Ok(())
}

#[test]
fn neither_a_concurrent_change_nor_a_returning_node_undoes_a_change() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, &scratch)?;
    a_removal_wins_against_an_edit(&cluster)?;
    one_of_two_additions_wins(&cluster)?;
    an_import_leaves_no_user_in_a_deleted_tenant(&cluster)?;
    a_node_that_returns_undoes_no_removal(&mut cluster)
}

/// Bans `thief` without a quorum. Afterwards, the first two nodes run.
fn changes_are_pending_until_the_quorum_returns(cluster: &mut Cluster<'_>) -> io::Result<()> {
    let api = Api::of(cluster, 0);
    cluster.kill(1)?;
    cluster.kill(2)?;
    api.change("POST /api/v1/users", &user("newcomer"), false)?;
    let (code, text) = cluster.run(0, &["ban", "add", "client", "thief"])?;
    assert!(code == Some(0) && text.contains("not committed"), "{code:?}: {text}");
    // A repetition is no more durable than the first attempt.
    api.change("POST /api/v1/bans", &ban("thief"), false)?;
    let (code, text) = cluster.run(0, &["ban", "add", "client", "innocent", "--require-commit"])?;
    assert_ne!(code, Some(0), "{text}");
    wait_until("the status lists the pending changes", LIMIT, || {
        let (_, status) = cluster.run(0, &["status"])?;
        Ok(status.contains("not committed") && status.contains("newcomer"))
    })?;
    assert_ne!(connack(cluster.mqtt(0), "thief"), Some(0));

    cluster.kill(0)?;
    cluster.launch(0)?;
    let (_, bans) = api.first_response("bans")?;
    assert!(bans.contains("thief") && !bans.contains("innocent"), "{bans}");

    cluster.launch(1)?;
    wait_until("the changes are committed", LIMIT, || {
        assert_ne!(connack(cluster.mqtt(0), "thief"), Some(0));
        let is_ready = (0..2).all(|node| cluster.unready(node).is_none());
        Ok(is_ready && !cluster.run(0, &["status"])?.1.contains("not committed"))
    })?;
    // A node with a quorum accepts only committed users.
    wait_until("the other node has the user", LIMIT, || {
        Ok(Client::connect(cluster.mqtt(1), &login("newcomer", PASSWORD)).is_ok())
    })?;
    assert_eq!(["thief", "innocent"].map(|id| connack(cluster.mqtt(1), id)), [Some(0x8a), Some(0)]);
    Ok(())
}

/// Sends a change to a node without quorum. Its filter is invalid, so status 400 shows that the token has passed.
fn only_an_own_token_needs_no_confirmation(own: &Api, stored: &Api) -> io::Result<()> {
    let request = "DELETE /api/v1/retained?filter=a%23";
    let (status, text) = stored.ask(request, &Value::Null)?;
    assert!(status == 503 && text.contains("can't confirm that the API token is still valid"), "{status} {text}");
    let (status, text) = own.ask(request, &Value::Null)?;
    assert!(status == 400 && text.contains("is not a topic filter"), "{status} {text}");
    Ok(())
}

fn a_new_token_recovers_a_restarted_survivor(cluster: &mut Cluster<'_>) -> io::Result<()> {
    let rescuer = Api::of(cluster, 0).add_token("rescuer", None)?;
    cluster.kill(1)?;
    cluster.kill(0)?;
    cluster.launch(0)?;
    let (status, text) = rescuer.first_response("tokens")?;
    assert_eq!(status, 200, "{text}");
    only_an_own_token_needs_no_confirmation(&Api::of(cluster, 0), &rescuer)?;
    let file = cluster.directory().join("token").display().to_string();
    fs::write(&file, &rescuer.token)?;
    let (code, text) = cluster.run(0, &["recover", "--yes", "--token-file", &file])?;
    assert_eq!((code, text.matches("goes on as").count()), (Some(0), 3), "{text}");
    wait_until("the survivor is ready", LIMIT, || Ok(cluster.unready(0).is_none()))
}

/// The second node returns with a replica from before the recovery, and has to replace it.
fn a_ban_holds_while_a_replica_is_replaced(cluster: &mut Cluster<'_>) -> io::Result<()> {
    Api::of(cluster, 0).commit("POST /api/v1/bans", &ban("latecomer"))?;
    cluster.launch(1)?;
    wait_until("the node has the recovered data", LIMIT, || {
        assert_ne!(connack(cluster.mqtt(1), "thief"), Some(0));
        Ok(cluster.unready(1).is_none() && connack(cluster.mqtt(1), "latecomer") == Some(0x8a))
    })?;
    assert_eq!(connack(cluster.mqtt(1), "thief"), Some(0x8a));
    Ok(())
}

#[test]
fn bans_and_tokens_work_without_a_quorum_and_through_a_recovery() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), TempDir::new()?);
    let mut cluster = three(&net, &scratch)?;
    changes_are_pending_until_the_quorum_returns(&mut cluster)?;
    a_new_token_recovers_a_restarted_survivor(&mut cluster)?;
    a_ban_holds_while_a_replica_is_replaced(&mut cluster)
}

#[test]
fn two_nodes_without_quorum_refuse_a_removed_token_and_its_successor_if_one_knows_of_the_removal() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(5), TempDir::new()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(5)?, scratch.path())?;
    cluster.want_voters(5);
    cluster.launch_all(LIMIT)?;
    wait_until("the tables take a change", LIMIT, || {
        Ok(cluster.run(0, &["ban", "add", "client", "probe", "--require-commit"])?.0 == Some(0))
    })?;
    let leader = cluster.wait_leader("dist", LIMIT)?;
    let [stale, informed, third, fourth] = [1, 2, 3, 4].map(|offset| (leader + offset) % 5);
    let old = Api::of(&cluster, stale).add_token("old", None)?;
    // A later entry puts the commit of the token on the node's disk.
    Api::of(&cluster, stale).commit("POST /api/v1/bans", &ban("later"))?;
    cluster.kill(stale)?;
    Api::of(&cluster, informed).commit("DELETE /api/v1/tokens/old", &Value::Null)?;
    for node in [leader, third, fourth] {
        cluster.kill(node)?;
    }
    cluster.stop(informed)?;
    cluster.launch(stale)?;
    assert_eq!(old.first_response("tokens")?.0, 200);
    let made = old.change("POST /api/v1/tokens", &json!({"name": "second", "role": "administer"}), false)?;
    let second = Api { token: made["token"].as_str().unwrap_or_default().to_owned(), ..old.clone() };
    assert_eq!(second.get("tokens")?.0, 200);
    old.change("POST /api/v1/bans", &ban("victim"), false)?;

    cluster.resume(informed)?;
    let own = Api::of(&cluster, stale);
    wait_until("the pending ban ends", LIMIT, || {
        let (status, bans) = own.get("bans")?;
        Ok(status == 200 && !bans.contains("victim"))
    })?;
    assert_eq!(second.get("tokens")?.0, 401);
    let (status, text) = old.ask("POST /api/v1/tokens", &json!({"name": "third", "role": "administer"}))?;
    assert_eq!(status, 401, "{text}");
    let (status, text) = old.ask("POST /api/v1/publish", &json!({"topic": "t", "payload": "x", "qos": 0}))?;
    assert_eq!(status, 401, "{text}");
    own.change("POST /api/v1/bans", &ban("thief"), false).map(drop)
}

fn a_tenant_at_its_limits_hinders_nobody(operator: &Api, acme: &Api) -> io::Result<()> {
    let other = operator.add_token("portal", Some("other"))?;
    let limits = json!({"MaxUsers": 1, "MaxBans": 1, "MaxApiTokens": 2});
    operator.commit("PUT /api/v1/tenants", &json!({"name": "acme", "settings": limits}))?;
    for table in ["users", "bans", "tokens"] {
        let row = |name: &str| match table {
            "users" => user(name),
            "bans" => ban(name),
            _ => json!({"name": name, "role": "view"}),
        };
        let request = format!("POST /api/v1/{table}");
        acme.commit(&request, &row("first"))?;
        let (status, text) = acme.ask(&request, &row("second"))?;
        assert!(status == 409 && text.contains("the tenant can have up to"), "{table}: {status} {text}");
        other.commit(&request, &row("first"))?;
        other.commit(&request, &row("second"))?;
        operator.commit(&request, &row("second"))?;
    }
    // The limits don't bind the operators of the cluster.
    operator.commit("POST /api/v1/users?tenant=acme", &user("second"))?;
    acme.commit("DELETE /api/v1/users/second", &Value::Null).map(drop)
}

/// Connects a client of the user `first` of `acme`, and returns the events of the tenant once they have that client.
fn events_after_visit(node: &Node, acme: &Api, client_id: &str) -> io::Result<String> {
    Client::connect(node.mqtt(), &Connect { client_id, ..login("acme/first", PASSWORD) })?.disconnect()?;
    let mut events = String::new();
    wait_until("the tenant sees its client", LIMIT, || {
        events = acme.get("events?limit=1000")?.1;
        Ok(events.contains(client_id))
    })?;
    Ok(events)
}

#[test]
fn a_tenant_stays_within_its_limits_and_leaves_nothing_to_its_successor() -> io::Result<()> {
    let node = Node::start(NodeSetup { arguments: vec![IN_USE.into()], ..NodeSetup::default() })?;
    let operator = Api { address: node.http(), token: node.bearer().trim_start_matches("Bearer ").to_owned() };
    let enable = |is_enabled: bool| {
        operator.commit("PUT /api/v1/tenants", &json!({"name": "acme", "settings": {"Enabled": is_enabled}}))
    };
    let acme = operator.add_token("portal", Some("acme"))?;
    a_tenant_at_its_limits_hinders_nobody(&operator, &acme)?;
    events_after_visit(&node, &acme, "old-pump")?;

    enable(false)?;
    assert_eq!([acme.get("users/first")?.0, acme.get("tokens")?.0], [200; 2]);
    let (status, text) = acme.ask("DELETE /api/v1/users/first", &Value::Null)?;
    assert!(status == 403 && text.contains("can only read"), "{status} {text}");

    let (is_deleted, text) = node.run(&["tenant", "delete", "acme", "--yes"])?;
    assert!(is_deleted, "{text}");
    let (status, text) = operator.ask("POST /api/v1/users?tenant=acme", &user("first"))?;
    assert!(status == 409 && text.contains("was deleted"), "{status} {text}");
    wait_until("only the other tenant is listed", LIMIT, || {
        let (_, tenants) = operator.get("tenants")?;
        Ok(tenants.contains("\"other\"") && !tenants.contains("acme"))
    })?;

    enable(true)?;
    assert_eq!(acme.get("users")?.0, 401);
    let successor = operator.add_token("portal", Some("acme"))?;
    successor.commit("POST /api/v1/users", &user("first"))?;
    let events = events_after_visit(&node, &successor, "new-pump")?;
    assert!(!events.contains("old-pump"), "{events}");
    Ok(())
}

#[test]
fn an_upgrade_that_waits_for_a_node_commits_additions_but_no_revocation() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), released::unpack(&released::folder().join("0.3.0-cluster.tar.gz"))?);
    let setup = ClusterSetup { arguments: vec![IN_USE.into()], ..ClusterSetup::of(4)?.in_eight_ranges() };
    let mut cluster = Cluster::prepare(&net, setup, scratch.path())?;
    (0..3).try_for_each(|node| cluster.launch(node))?;
    let api = Api::of(&cluster, 0);
    let mut names = (0..).map(|number| format!("early-{number}"));
    wait_until("an addition is committed", LIMIT, || {
        let added = api.ask("POST /api/v1/users?requireCommit=true", &user(&names.next().unwrap_or_default()));
        Ok(added.is_ok_and(|(status, _)| status == 200))
    })?;
    for command in ["ban remove client rogue", "tenant set plant Enabled=false MaximumQoS=1"] {
        let (_, text) = cluster.run(0, &command.split(' ').chain(["--require-commit"]).collect::<Vec<_>>())?;
        assert!(text.contains("nothing was changed"), "{command}: {text}");
    }
    assert!(cluster.run(0, &["ban", "list"])?.1.contains("rogue"));
    for (request, body) in [
        ("PUT /api/v1/users", user("ann")),
        ("DELETE /api/v1/users/ann", Value::Null),
        ("POST /api/v1/bans", ban("thief")),
    ] {
        let response = api.change(request, &body, false)?.to_string();
        assert!(response.contains("may still grant the old access"), "{request}: {response}");
    }
    assert_eq!(Client::refused(cluster.mqtt(1), &login("ann", PASSWORD))?, 0x86);
    wait_until("the status names the missing node", LIMIT, || {
        Ok(cluster.run(0, &["status"])?.1.contains("the upgrade waits for"))
    })?;
    cluster.launch(3)?;
    (0..4).try_for_each(|node| released::wait_migrated(&cluster.data(node)))?;
    api.commit("POST /api/v1/bans", &ban("latecomer"))?;
    assert_eq!(Client::refused(cluster.mqtt(3), &login("ann", PASSWORD))?, 0x86);
    Ok(())
}

#[test]
fn an_upgrade_waits_until_the_nodes_that_a_recovery_has_dropped_are_evicted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), released::unpack(&released::folder().join("0.3.0-cluster.tar.gz"))?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(4)?.in_eight_ranges(), scratch.path())?;
    cluster.launch(1)?;
    wait_until("the node has recovered all ranges", LIMIT, || {
        cluster.run(1, &["recover", "--force"])?;
        Ok(cluster.unready(1).is_none())
    })?;
    let mut missing = Vec::new();
    wait_until("the status names the missing nodes", LIMIT, || {
        let status = cluster.run(1, &["status"])?.1;
        let named = status.lines().find_map(|line| line.split_once("the upgrade waits for ")).unwrap_or_default().1;
        let advised = named.split("`hermod evict ").skip(1).filter_map(|rest| rest.split('`').next());
        missing = advised.map(str::to_owned).collect();
        Ok(missing.len() == 3)
    })?;
    for node in &missing {
        let (code, text) = cluster.run(1, &["evict", node])?;
        assert_eq!(code, Some(0), "{text}");
    }
    released::wait_migrated(&cluster.data(1))
}

/// Starts a node whose file of bans is damaged, and checks that it exits without changing the file.
fn refuses_damaged_bans(cluster: &mut Cluster<'_>, node: usize) -> io::Result<()> {
    let (file, damaged) = (cluster.data(node).join("bans.json"), r#"{"format":1,"entries":{"client/thi"#);
    fs::write(&file, damaged)?;
    cluster.launch(node)?;
    wait_until("the node exits", LIMIT, || Ok(cluster.left(node)?.is_some_and(|status| status.code() == Some(1))))?;
    let log = fs::read_to_string(cluster.log(node))?;
    assert!(log.contains("bans.json is damaged") && log.contains("from a current member"), "{log}");
    assert_eq!(fs::read_to_string(file)?, damaged);
    Ok(())
}

#[test]
fn a_node_with_damaged_bans_starts_once_its_file_is_replaced_or_deleted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(4), released::unpack(&released::folder().join("0.3.0-cluster.tar.gz"))?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(4)?.in_eight_ranges(), scratch.path())?;
    (0..2).try_for_each(|node| refuses_damaged_bans(&mut cluster, node))?;
    let [replaced, deleted, intact] = [0, 1, 2].map(|node| cluster.data(node).join("bans.json"));
    fs::copy(intact, replaced)?;
    fs::remove_file(deleted)?;
    cluster.launch_all(LIMIT)?;
    (0..4).try_for_each(|node| released::wait_migrated(&cluster.data(node)))?;
    assert_eq!([0, 1, 2, 3].map(|node| connack(cluster.mqtt(node), "rogue")), [Some(0x8a); 4]);
    Ok(())
}

#[test]
fn a_single_node_with_damaged_bans_starts_once_its_file_is_deleted() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(1), released::unpack(&released::folder().join("0.3.0-stopped.tar.gz"))?);
    fs::rename(scratch.path().join("data"), scratch.path().join("node1"))?;
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(1)?, scratch.path())?;
    refuses_damaged_bans(&mut cluster, 0)?;
    fs::remove_file(cluster.data(0).join("bans.json"))?;
    cluster.launch_all(LIMIT)
}
