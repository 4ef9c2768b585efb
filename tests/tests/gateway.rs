//! Tests of clients whose listener only one node has, while another node leads their sessions.

use hermod_tests::lab::{Cluster, ClusterSetup, Net};
use hermod_tests::wire::{Connect, Level, Will};
use hermod_tests::{Client, free_port, wait_until};
use mqtt_auth::{HashCost, hash_password};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

const LIMIT: Duration = Duration::from_secs(120);
const PASSWORD: &str = "willow-58";
/// Delay in seconds of a will that is published only because its session ends.
const FOR_EVER: u32 = 86_400;

/// Cluster in which one follower of the session store has the listener `cameras`.
struct Site<'a> {
    cluster: Cluster<'a>,
    gateway: usize,
    cameras: SocketAddr,
    /// Client of another node that gets all wills.
    watcher: Client,
}

impl<'a> Site<'a> {
    /// Starts the cluster. `auth` are the settings of the listener, and `common` the arguments of all nodes.
    fn start(net: &'a Net, directory: &Path, auth: &[&str], common: Vec<String>) -> io::Result<Self> {
        let setup = ClusterSetup { arguments: common.clone(), ..ClusterSetup::of(3)? };
        let mut cluster = Cluster::start(net, setup, directory, LIMIT)?;
        let leader = cluster.wait_leader("inbox", LIMIT)?;
        let gateway = (leader + 1) % 3;
        let cameras = SocketAddr::new(cluster.mqtt(gateway).ip(), free_port()?);
        let address = [format!("host={}", cameras.ip()), format!("port={}", cameras.port())];
        let settings = address.into_iter().chain(auth.iter().map(|setting| format!("auth.{setting}")));
        let arguments = settings.map(|setting| format!("-DmqttServiceConfig.server.listeners.cameras.{setting}"));
        cluster.kill(gateway)?;
        cluster.change_arguments(arguments.chain(["-Dauth.reloadIntervalSec=1".to_owned()]).chain(common).collect());
        cluster.launch(gateway)?;
        cluster.wait_whole(LIMIT)?;
        let mut watcher = Client::connect(cluster.mqtt(leader), &Connect::persistent(Level::V5, "watcher"))?;
        watcher.subscribe("state/#", 1)?;
        Ok(Self { cluster, gateway, cameras, watcher })
    }

    /// Connects a camera with a will on `state/ID`, while another node than the gateway leads the sessions.
    fn connect(&self, id: &str, user: &str, delay: u32) -> io::Result<Client> {
        if self.cluster.wait_leader("inbox", LIMIT)? == self.gateway {
            let name = self.cluster.json(self.gateway, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
            self.run(&["drain", &name])?;
            self.run(&["drain", &name, "--undo"])?;
            wait_until("the gateway is ready", LIMIT, || Ok(self.cluster.unready(self.gateway).is_none()))?;
        }
        let will = Some(Will { topic: &format!("state/{id}"), payload: id, delay });
        let connect = Connect { login: Some((user, PASSWORD)), will, ..Connect::persistent(Level::V5, id) };
        Client::connect(self.cameras, &connect)
    }

    fn run(&self, command: &[&str]) -> io::Result<()> {
        let (code, output) = self.cluster.run(self.gateway, command)?;
        assert_eq!(code, Some(0), "{output}");
        Ok(())
    }

    /// Ends a camera's session, which makes its will due, and waits until a node has dropped that will.
    fn expect_dropped(&self, id: &str) -> io::Result<()> {
        self.run(&["client", id, "--end-session", "--yes"])?;
        let is_counted = |line: &str| line.contains("will_not_authorized") && line.ends_with(" 1");
        wait_until("the will is dropped", LIMIT, || {
            Ok((0..3).any(|node| self.cluster.get(node, "/metrics").is_ok_and(|(_, it)| it.lines().any(is_counted))))
        })
    }
}

fn write_users(file: &Path, users: &[&str]) -> io::Result<()> {
    let hash = hash_password(PASSWORD.as_bytes(), HashCost::minimal()).map_err(io::Error::other)?;
    fs::write(file, users.iter().map(|user| format!("{user}:{hash}\n")).collect::<String>())
}

#[test]
fn the_users_file_of_a_gateway_decides_about_wills_until_that_node_is_down() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let file = scratch.path().join("cameras.txt");
    write_users(&file, &["ann", "bob"])?;
    let mut site = Site::start(&net, scratch.path(), &[&format!("usersFile={}", file.display())], Vec::new())?;

    drop(site.connect("removed", "bob", FOR_EVER)?);
    write_users(&file, &["ann"])?;
    let bob = Connect { login: Some(("bob", PASSWORD)), ..Connect::clean(Level::V5, "probe") };
    wait_until("the file is reloaded", LIMIT, || Ok(Client::refused(site.cameras, &bob).ok() == Some(0x86)))?;
    site.expect_dropped("removed")?;

    drop(site.connect("lost", "ann", 0)?);
    assert_eq!(site.watcher.message()?.payload, "lost");

    let _camera = site.connect("orphan", "ann", 0)?;
    site.cluster.kill(site.gateway)?;
    assert_eq!(site.watcher.message()?.payload, "orphan");
    Ok(())
}

#[test]
fn the_own_rules_of_a_user_decide_about_its_wills_on_nodes_without_users() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let mut site = Site::start(&net, scratch.path(), &["providers=[clusterUsers]"], Vec::new())?;
    let ann = serde_json::json!({"name": "ann", "password": PASSWORD}).to_string();
    assert_eq!(site.cluster.ask(site.gateway, "POST /api/v1/users", &ann)?.0, 200);
    drop(site.connect("denied", "ann", FOR_EVER)?);
    site.run(&["user", "rules", "ann", "--publish", "state/orphan"])?;
    site.expect_dropped("denied")?;

    let rules = scratch.path().join("acl.yml");
    fs::write(&rules, "rules: [{allow: subscribe, topics: 'state/#'}]")?;
    site.run(&["acl", "set", &rules.to_string_lossy()])?;
    let _camera = site.connect("orphan", "ann", 0)?;
    site.cluster.kill(site.gateway)?;
    assert_eq!(site.watcher.message()?.payload, "orphan");
    Ok(())
}

#[test]
fn the_rules_of_a_gateway_decide_about_the_wills_of_its_crash_if_it_restarts_at_once() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let file = |name: &str| scratch.path().join(name).display().to_string();
    write_users(Path::new(&file("cameras.txt")), &["ann"])?;
    fs::write(file("cameras.yml"), "rules: [{allow: publish, topics: 'state/#'}]")?;
    fs::write(file("node.yml"), "rules: [{allow: subscribe, topics: 'state/#'}]")?;
    let auth = [&format!("usersFile={}", file("cameras.txt")), &*format!("aclFile={}", file("cameras.yml"))];
    let mut site = Site::start(&net, scratch.path(), &auth, vec![format!("-Dauth.aclFile={}", file("node.yml"))])?;
    let _camera = site.connect("crashed", "ann", 0)?;
    site.cluster.kill(site.gateway)?;
    site.cluster.launch(site.gateway)?;
    assert_eq!(site.watcher.message()?.payload, "crashed");
    Ok(())
}

/// Asks a node to subscribe an offline client to a filter, and returns the HTTP status.
fn subscribe_offline(cluster: &Cluster<'_>, node: usize, client: &str, filter: &str) -> io::Result<u16> {
    let headers = [("client_id", client), ("topic_filter", filter), ("sub_qos", "1")];
    let mut status = 0;
    // The request fails until the session has no connection and no will.
    wait_until("the node decides", LIMIT, || {
        status = cluster.ask_with(node, "PUT /sub", &headers, "")?.0;
        Ok(status < 500)
    })?;
    Ok(status)
}

#[test]
fn any_node_subscribes_the_offline_client_of_a_gateway() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let file = scratch.path().join("cameras.txt");
    write_users(&file, &["ann"])?;
    let site = Site::start(&net, scratch.path(), &[&format!("usersFile={}", file.display())], Vec::new())?;
    site.connect("camera", "ann", 0)?.disconnect()?;
    for node in 0..3 {
        assert_eq!(subscribe_offline(&site.cluster, node, "camera", &format!("commands/{node}"))?, 200);
    }
    Ok(())
}

#[test]
fn a_user_that_only_one_node_has_can_be_subscribed_while_it_is_offline() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let file = scratch.path().join("cameras.txt");
    write_users(&file, &["ann"])?;
    let common = vec!["-Dauth.providers=clusterUsers".to_owned()];
    let setup = ClusterSetup { arguments: common.clone(), ..ClusterSetup::of(3)? };
    let mut cluster = Cluster::start(&net, setup, scratch.path(), LIMIT)?;
    let leader = cluster.wait_leader("inbox", LIMIT)?;
    let gateway = (leader + 1) % 3;
    cluster.kill(gateway)?;
    cluster.change_arguments([common, vec![format!("-Dauth.usersFile={}", file.display())]].concat());
    cluster.launch(gateway)?;
    cluster.wait_whole(LIMIT)?;
    let camera = Connect { login: Some(("ann", PASSWORD)), ..Connect::persistent(Level::V5, "camera") };
    Client::connect(cluster.mqtt(gateway), &camera)?.disconnect()?;
    wait_until("the leader knows that the users differ", LIMIT, || {
        Ok(subscribe_offline(&cluster, leader, "camera", "commands")? == 200)
    })
}

#[test]
fn different_rules_files_do_not_let_an_operator_add_a_subscription_that_all_deny() -> io::Result<()> {
    let (net, scratch) = (Net::loopback(3), tempfile::tempdir()?);
    let mut cluster = Cluster::prepare(&net, ClusterSetup::of(3)?, scratch.path())?;
    for node in 0..3 {
        let file = scratch.path().join(format!("acl-{node}.yml"));
        fs::write(&file, format!("rules: [{{allow: all, topics: [open, 'site-{node}']}}]"))?;
        cluster.change_arguments(vec![format!("-Dauth.aclFile={}", file.display())]);
        cluster.launch(node)?;
    }
    wait_until("every node knows that the rules differ", LIMIT, || {
        Ok((0..3).all(|node| cluster.get(node, "/ready").is_ok_and(|it| it.0 == 200))
            && (0..3).all(|node| cluster.run(node, &["status"]).is_ok_and(|(_, it)| it.contains("differ"))))
    })?;
    Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "meter"))?.disconnect()?;
    assert_eq!(subscribe_offline(&cluster, 0, "meter", "open")?, 200);
    assert_eq!(subscribe_offline(&cluster, 0, "meter", "secret")?, 401);
    Ok(())
}
