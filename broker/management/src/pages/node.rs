//! Dashboard page about one node: its resource use, its listeners and its effective configuration.

use super::cluster::{NodeRow, node_rows};
use super::tile::Tile;
use super::{Failure, Frame, Visitor, address, link, show as page};
use crate::model::{ConfigValue, NodeSetup};
use crate::words::filters;
use crate::{Management, Problem, ask};
use askama::Template;
use axum::extract::{Query, State};
use axum::response::Html;
use serde::Deserialize;
use std::sync::Arc;
use tokio::time::timeout;

#[derive(Template)]
#[template(path = "node.html")]
struct NodePage {
    frame: Frame,
    node: NodeRow,
    /// Cluster address and labels.
    about: Vec<String>,
    tiles: [Tile; 5],
    /// Listeners and configuration, or the reason why they are unknown.
    setup: Result<NodeSetup, String>,
    wanted: Wanted,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    id: String,
    /// Part of the keys to show.
    search: String,
    /// Whether the page also lists the settings that have their defaults.
    all: bool,
}

impl Wanted {
    fn has(&self, setting: &ConfigValue) -> bool {
        match self.search.trim() {
            "" => self.all || setting.origin != "default",
            part => setting.key.to_lowercase().contains(&part.to_lowercase()),
        }
    }

    fn select<'a>(&self, setup: &'a NodeSetup) -> Vec<&'a ConfigValue> {
        setup.configuration.iter().filter(|setting| self.has(setting)).collect()
    }
}

pub(super) async fn show(
    visitor: Visitor,
    State(management): State<Arc<Management>>,
    Query(wanted): Query<Wanted>,
) -> Result<Html<String>, Failure> {
    let (mut frame, health) = management.frame(&visitor, "", "hermod config print".into(), String::new()).await?;
    (frame.path, frame.program) = ("/ui/cluster", address(&["nodes", &wanted.id, "setup"]));
    let rows = node_rows(&health, &management.nodes_now().await.nodes);
    let found = rows.into_iter().zip(&health.nodes).find(|(row, _)| row.id == wanted.id);
    let (node, member) = found.ok_or_else(|| Problem::Absent(format!("There is no node {:?}.", wanted.id)))?;
    let setup = match management.cluster.nodes().into_iter().find(|known| known.id == wanted.id) {
        None => Err("the node has stopped".to_owned()),
        Some(known) => {
            match timeout(crate::Question::Setup.timeout(), management.cluster.ask_one(&known, ask::Setup)).await {
                Ok(answer) => answer.map_err(|error| error.to_string()),
                Err(_) => Err("the node did not answer in time".to_owned()),
            }
        }
    };
    let cores = setup.as_ref().ok().and_then(|setup| setup.cores);
    let of_cores = cores.map(|cores| format!(", out of {cores}")).unwrap_or_default();
    let version = format!("version {}", node.version.as_deref().unwrap_or("unknown"));
    let tiles = [
        Tile::new("Clients", node.clients.clone(), "connected", &link("/ui/clients", &[("node", &node.address)])),
        Tile::new("CPU", node.cpu.clone(), &format!("of one core{of_cores}"), ""),
        Tile::new("Memory", node.memory.clone(), "resident", ""),
        Tile::new("Disk", node.disk.clone(), "used", ""),
        Tile::new("Uptime", node.uptime.clone(), &version, ""),
    ];
    let labels = member.labels.iter().map(|(key, value)| format!("{key}={value}"));
    let about = [member.address.clone()].into_iter().filter(|it| *it != member.name).chain(labels).collect();
    Ok(page(&NodePage { frame, node, about, tiles, setup, wanted }))
}
