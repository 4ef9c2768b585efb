//! A recovery that begins at a voter which was down while another node joined. That node has the newer data, and the
//! voter has never heard of it. With `old=unrecovered`, the voter has also missed a recovery, and the node is stopped.

use super::disasters::{lose, recover_survivors};
use super::site::{Site, TIMEOUT};
use super::tenants::ask;
use crate::lab::findings::Breach;
use serde_json::{Value, json};
use std::io;
use std::time::Duration;

/// Voter that has missed a new node and a retained message.
pub(super) struct Outdated {
    voter: usize,
    /// The other two voters.
    pub(super) lost: [usize; 2],
    /// The new node, if it is to be stopped when the recovery begins.
    stopped: Option<usize>,
    topic: String,
}

impl Outdated {
    /// Kills a voter, adds a node, and retains a message. Returns `None` unless the cluster has three nodes.
    pub(super) fn create(site: &mut Site<'_>) -> io::Result<Option<Self>> {
        site.until_healthy()?;
        let [voter, first, second] = site.draw_members(site.members.len())[..] else { return Ok(None) };
        let Some(&new) = site.unused_hosts().first() else { return Ok(None) };
        let misses_recovery = site.step.is("old", "unrecovered") && !site.setup.is("balancers", "bifromq");
        if misses_recovery {
            let failed = lose(site, &[voter, second])?;
            site.until_dead(2)?;
            recover_survivors(site, failed)?;
        } else {
            site.kill(&[voter])?;
            site.until_dead(1)?;
        }
        site.members.push(new);
        site.start_empty(new, None)?;
        let topic = format!("outdated/{}", site.fresh_name());
        let message = json!({"topic": topic, "payload": "x", "qos": 1, "retain": true});
        ask(site, "POST /api/v1/publish".to_owned(), message)?;
        site.until(TIMEOUT, |site| {
            let page = site.cluster.json(new, &format!("/api/v1/retained?filter={topic}")).unwrap_or_default();
            Ok(page["messages"][0].is_null().then(|| "the new node gets no replica".to_owned()))
        })?;
        site.pass(Duration::from_secs(2))?;
        Ok(Some(Self { voter, lost: [first, second], stopped: misses_recovery.then_some(new), topic }))
    }

    /// Starts the voter, and recovers there unless a balancer does.
    pub(super) fn start(&self, site: &mut Site<'_>, is_automatic: bool) -> io::Result<()> {
        site.take_back(&[self.voter])?;
        site.pass(Duration::from_secs(10))?;
        if let Some(node) = self.stopped {
            site.stop(&[node])?;
            // If this succeeds, the message is lost.
            let command = site.cluster.command_as("recover", self.voter, &["recover", "--yes"])?;
            site.outcome(command)?;
            site.launch(node)?;
            return site.insist_at(node, &["recover", "--yes"]);
        }
        if is_automatic { Ok(()) } else { site.insist_at(self.voter, &["recover", "--force"]) }
    }

    /// Requires that the recovery has kept the message.
    pub(super) fn check(self, site: &mut Site<'_>) -> io::Result<()> {
        site.require(Breach::Lost, Duration::from_secs(2), |site| {
            let page = ask(site, format!("GET /api/v1/retained?filter={}", self.topic), Value::Null)?;
            Ok(page["messages"][0]
                .is_null()
                .then(|| "the recovery has ignored the node with the newest data".to_owned()))
        })
    }
}
