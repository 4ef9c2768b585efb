//! Configures and starts the first nodes of a run, as the line `cluster` of its step list says.

use super::SoakPlan;
use super::access::Model;
use super::service::Service;
use super::site::{FIRST_REGION, TIMEOUT};
use super::steps::Step;
use super::survivors::SLOW_ACCEPTS;
use super::{awaited_import, certificates, denied_wills, names, stalled, streams};
use crate::lab::cluster::{Cluster, ClusterSetup};
use crate::lab::net::Net;
use crate::random::Random;
use crate::wire::{Connect, Level};
use crate::{Client, wait_until};
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

/// Backup from before the first client, for `plant=empty-restore`.
pub(super) const EMPTY_BACKUP: &str = "empty.backup";

/// Returns a healthy cluster that has a user, an API token, a ban and a quota, and the model of these.
pub(super) fn start<'n>(
    net: &'n Net,
    directory: &Path,
    plan: &SoakPlan,
    service: &Service,
) -> io::Result<(Cluster<'n>, Model)> {
    let line = &plan.list.cluster;
    let (nodes, program) = (line.number("nodes"), plan.older_release().unwrap_or(&plan.program).clone());
    let disks = plan.list.steps.iter().any(Step::needs_disks);
    let setup = ClusterSetup { voters: 3, disks, moves_sessions: true, ..ClusterSetup::plain(program, nodes) };
    let mut cluster = Cluster::prepare(net, setup, directory)?;
    fs::write(directory.join("jwt.secret"), names::JWT_SECRET)?;
    denied_wills::reset_listeners(directory)?;
    certificates::write_files(directory).map_err(io::Error::other)?;
    if plan.list.steps.iter().any(Step::needs_tls) {
        names::add_listener(&mut cluster).map_err(io::Error::other)?;
    }
    let needs_service = plan.list.steps.iter().any(Step::needs_service);
    let service = needs_service.then(|| service.listen(net.address_of_clients())).transpose()?;
    cluster.configure(yaml(line, directory, plan.list.steps.iter().any(Step::needs_jwts), service));
    if line.is("link", "slow") {
        net.delay(Duration::from_millis(10), Duration::from_millis(3));
    }
    let awaits_import = line.is("start", "import") && plan.older_release().is_none();
    let mut common = common_arguments(plan, directory);
    common.extend(awaits_import.then(|| awaited_import::ARGUMENT.to_owned()));
    let launch = |cluster: &mut Cluster<'_>, node: usize| {
        cluster.change_arguments(arguments(&common, &format!("node{}", node + 1), FIRST_REGION));
        cluster.launch(node)
    };
    let (mut model, mut order) = (None, (0..nodes).collect::<Vec<_>>());
    // In release 0.3.0, empty nodes that start first erase the users of the single one.
    let start = if line.is("start", "single-last") && plan.older_release().is_some() {
        "single-first"
    } else {
        line.get("start")
    };
    if start.starts_with("single") {
        cluster.resize(1);
        launch(&mut cluster, 0)?;
        wait_until("the single node is ready", TIMEOUT, || Ok(cluster.unready(0).is_none()))?;
        model = Some(Model::create(&cluster)?);
        let mut client = Client::connect(cluster.mqtt(0), &Connect::persistent(Level::V5, "first"))?;
        client.publish("first", "data", 1, true)?;
        client.disconnect()?;
        cluster.ask_to_leave(0)?;
        wait_until("the single node stops", TIMEOUT, || Ok(cluster.left(0)?.is_some()))?;
        cluster.resize(nodes);
        order.rotate_left(usize::from(start == "single-last"));
    } else {
        order.rotate_left(Random::new(line.seed).below(nodes as u64) as usize);
    }
    for (turn, node) in order.into_iter().enumerate() {
        thread::sleep(Duration::from_secs(match start {
            "staggered" if turn > 0 => 3,
            "single-last" if node == 0 => 10,
            _ => 0,
        }));
        launch(&mut cluster, node)?;
    }
    if awaits_import {
        awaited_import::play(&mut cluster, |cluster| launch(cluster, 0))?;
    }
    cluster.wait_whole(TIMEOUT)?;
    let model = model.map_or_else(|| Model::create(&cluster), Ok)?;
    if line.is("plant", "empty-restore") {
        let file = directory.join(EMPTY_BACKUP).display().to_string();
        wait_until("a backup succeeds", TIMEOUT, || Ok(cluster.run(0, &["backup", "create", &file])?.0 == Some(0)))?;
    }
    Ok((cluster, model))
}

/// Returns the arguments that all nodes of a run get.
pub(super) fn common_arguments(plan: &SoakPlan, directory: &Path) -> Vec<String> {
    let is_slow = plan.list.steps.iter().any(Step::needs_slow_accepts);
    let rate = is_slow.then(|| format!("-DmqttServiceConfig.server.maxConnPerSec={SLOW_ACCEPTS}"));
    let has_listeners = plan.list.steps.iter().any(Step::needs_listeners);
    let listeners = has_listeners.then(|| denied_wills::listener_arguments(directory));
    let has_authorities = plan.list.steps.iter().any(Step::needs_authorities);
    let certified = has_authorities.then(|| certificates::listener_arguments(directory));
    let listeners = listeners.into_iter().flatten().chain(certified.into_iter().flatten());
    let memory = plan.list.steps.iter().any(Step::needs_little_memory).then(|| stalled::ARGUMENT.to_owned());
    plan.arguments.iter().cloned().chain(rate).chain(memory).chain(listeners).collect()
}

pub(super) fn arguments(common: &[String], name: &str, region: &str) -> Vec<String> {
    let own = [format!("-DclusterConfig.name={name}"), format!("-DclusterConfig.labels=region={region}")];
    [common, &own].concat()
}

fn yaml(line: &Step, directory: &Path, needs_jwts: bool, service: Option<SocketAddr>) -> String {
    let mut providers = vec![json!("clusterUsers")];
    // Even if no client has a JWT, any username may exist with this provider.
    if needs_jwts || line.is("jwt", "yes") {
        let mut jwt = json!({"secret": directory.join("jwt.secret"), "audience": "mqtt"});
        if needs_jwts {
            jwt["tenant"] = "tenant".into();
        }
        providers.push(json!({"jwt": jwt}));
    }
    // The service comes last, because it rejects the users of the other providers.
    providers.extend(service.map(|at| json!({"http": {"url": format!("http://{at}"), "check": true}})));
    let mut yaml = format!("auth: {}\n", json!({"providers": providers}));
    // The planted bug is a `RecoveryBalancer` of which the checker does not know.
    if line.is("balancers", "bifromq") || line.is("plant", "minority-acks") {
        let store = |package: &str, names: &[&str]| {
            let class = |name| format!("com.baidu.bifromq.{package}.balance.{name}BalancerFactory");
            json!({"balanceConfig": {"balancers": names.iter().map(class).collect::<Vec<_>>()}})
        };
        let stores = json!({
            "inboxStoreConfig": store("inbox.store", &["ReplicaCnt", "RangeSplit", "RangeLeader", "Recovery"]),
            "distWorkerConfig": store("dist.worker", &["ReplicaCnt", "Recovery"]),
            "retainStoreConfig": store("retain.store", &["ReplicaCnt", "Recovery"]),
        });
        yaml += &format!("stateStoreConfig: {stores}\n");
    }
    if !line.is("stream", "created") {
        let size = if line.is("stream", "oversized") { "100000GB" } else { streams::SIZE };
        yaml += &format!("streams: {}\n", json!({streams::NAME: {"topics": streams::filters(), "maxSize": size}}));
    }
    if line.is("quotas", "yes") {
        // The clients stay within these, so none may be refused.
        yaml += "tenants: {default: {TotalConnections: 100, TotalRetainTopics: 30, \
                 TotalPersistentSessionSpaceBytes: 200000000}}\n";
    }
    yaml
}
