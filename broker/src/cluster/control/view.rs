//! State of a store, as this node sees it: the nodes and replicas, from which balancers decide, and the problems and
//! decisions that operators see.

use super::Control;
use crate::cluster::landscape::Picture;
use crate::cluster::names::names;
use crate::cluster::{facts, room};
use base_cluster::{Member, Members};
use base_kv_api::balance::{Joined, Landscape, Liveness};
use base_kv_balance::{Diagnosis, OtherSetting, Outcome, Problem, ProblemKind, Record};
use base_kv_balance::{diagnose, other_settings, unlabelled};
use base_types::{NodeId, shell};
use hermod_data_path::sessions::SESSIONS;
use management::model::{Balancer, Decision};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};
use tokio::time::Instant;

impl Control {
    /// Returns the nodes and replicas of the store, from which balancers decide.
    pub(crate) fn landscape(&self) -> Landscape {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let (known_nodes, reports) = (self.known_nodes.all(), self.reports.decode(&facts, &self.names));
        let picture = Picture {
            members: &members,
            facts: &facts,
            joined: *self.cluster.joined().borrow(),
            start: self.balancing.start,
            now: Instant::now(),
            known_nodes: &known_nodes,
            names: &self.names,
            reports: &reports,
            writes: self.host.log_format().writes(),
            draining: self.draining.load(Ordering::Relaxed),
        };
        let mut landscape = Landscape {
            missing_seeds: self.cluster.missing_seeds().len(),
            surveys: self.balancing.recent_surveys(),
            ..picture.landscape(self.store, self.host.replicas(self.store))
        };
        self.mark_unmet(&mut landscape, &members);
        self.settings.apply_spreading(&mut landscape);
        // The expected nodes count like seeds.
        let met = landscape.nodes.values().filter(|node| node.liveness == Liveness::Alive && node.known).count();
        landscape.missing_seeds = landscape.missing_seeds.max(self.expected_nodes.saturating_sub(met));
        if met * 2 <= self.expected_nodes && !matches!(landscape.joined, Joined::Looking { .. }) {
            landscape.joined = Joined::Looking { since: Duration::ZERO };
        }
        let term_of = |node| Some(reports.get(&node)?.of(self.store)?.term);
        self.active_region.agent.amend(&mut landscape, |node| term_of(node).unwrap_or_default());
        if let Some(active) = self.active_region.released.get().filter(|_| !self.active_region.has_record()) {
            landscape.set_active_region(&active.name);
        }
        if self.store == SESSIONS {
            self.host.hide_discarded(&mut landscape);
            room::fill_in(&mut landscape, &reports);
        }
        room::mark_full(&mut landscape, &reports);
        landscape
    }

    /// Marks the nodes that have not answered this one since its start.
    fn mark_unmet(&self, landscape: &mut Landscape, members: &Members) {
        let mut met = self.met.lock();
        met.extend(members.nodes.values().filter(|member| member.rpc == Some(true)).map(|member| member.run.node));
        met.retain(|node| landscape.nodes.contains_key(node));
        for (id, node) in &mut landscape.nodes {
            node.unmet = *id != members.me && !met.contains(id);
        }
    }

    /// Returns the Raft groups (ranges) of the store, and their problems.
    pub(crate) fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_without(|_| false)
    }

    /// Returns the Raft groups (ranges) of the store, and the problems that they would have if the nodes for which
    /// `is_gone` returns true were declared dead. Leaves out new ranges that have no sessions yet.
    pub(crate) fn diagnosis_without(&self, is_gone: impl Fn(NodeId) -> bool) -> Diagnosis {
        let mut landscape = self.landscape();
        let gone = landscape.nodes.iter_mut().filter(|(id, node)| node.liveness == Liveness::Alive && is_gone(**id));
        gone.for_each(|(_, node)| node.liveness = Liveness::Dead(Duration::ZERO));
        if self.store == SESSIONS && self.inbox.spreading_percent().is_some() {
            landscape.nodes.values_mut().for_each(|node| node.replicas.retain(|replica| replica.range.id == 0));
        }
        self.diagnosis_of(&landscape)
    }

    /// Returns all ranges in a landscape of the store, and their problems.
    pub(crate) fn diagnosis_of(&self, landscape: &Landscape) -> Diagnosis {
        diagnose(landscape, self.settings.voters())
    }

    /// Returns the hints of the balancers for operators, such as the advice to split the sessions.
    pub(crate) fn advice(&self) -> Vec<String> {
        let names = names(&self.landscape());
        self.balancing.controller.lock().advice().map(|advice| names.fill(advice)).collect()
    }

    /// Returns a note if a Raft group (range) has too few voters only because its leader runs an earlier release and
    /// still uses an old, smaller number of voters from its configuration. The leader adds the missing voters once it
    /// is restarted with the new number.
    pub(crate) fn grows_later(&self, diagnosis: &Diagnosis, problem: &Problem) -> Option<String> {
        let ProblemKind::TooFewVoters { voters, .. } = problem.kind else { return None };
        let range = diagnosis.ranges.iter().find(|range| Some(range.range) == problem.range)?;
        let leader = range.leader?.1;
        let facts = Arc::clone(&self.cluster.facts().borrow());
        // Leaders of this release use the number that most nodes have.
        if facts.get(leader, &facts::settings_key(self.store)).is_some() {
            return None;
        }
        let wants = facts.get(leader, &facts::voters_key(self.store)).cloned()?;
        let wants = facts::decode_voters(wants).ok()?;
        // The text of the problem ends with "are added automatically".
        (wants <= voters as u64).then(|| {
            format!("{problem} once its leader, node {}, is restarted with the new number", self.name_of(leader))
        })
    }

    /// Returns a note for each live node whose balancers have other options than those of most nodes.
    pub(crate) fn other_settings(&self) -> Vec<String> {
        let landscape = self.landscape();
        let unlabelled = unlabelled(&landscape).into_iter().map(|(label, nodes)| {
            let nodes: Vec<String> = nodes.into_iter().map(|node| self.name_of(node)).collect();
            format!(
                "ReplicaCntBalancer spreads the voters over the label {label}, which these nodes lack: {}. Set \
                 clusterConfig.labels there",
                nodes.join(", ")
            )
        });
        let note = |OtherSetting { node, option, value, usual }| {
            let (balancer, option) = option.split_once('.').unwrap_or(("", &option));
            format!(
                "node {} has {option}={value} for {balancer}, but other nodes have {option}={usual}; change its \
                 configuration, or set the value for all nodes: `hermod balancer set {} {}`",
                self.name_of(node),
                shell(balancer),
                shell(&format!("{option}={usual}"))
            )
        };
        other_settings(&landscape).into_iter().map(note).chain(unlabelled).collect()
    }

    /// Returns the last known address of a node.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let met = self.cluster.members().borrow().get(node).map(|member| member.addr);
        let known = || self.known_nodes.all().get(&node).map(|node| node.addr);
        met.filter(|address| address.port() != 0).or_else(known)
    }

    /// Returns the name of a node for messages to operators: its configured name or its id, and its address.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        let name = self.names.of(node, &self.cluster.facts().borrow()).name.unwrap_or_else(|| node.to_string());
        self.address_of(node).map_or_else(|| name.clone(), |address| format!("{name} ({address})"))
    }

    /// Returns the balancers of the store with their settings, and what they report.
    pub(crate) fn balancers(&self) -> Vec<Balancer> {
        let (says, troubles, names) = (self.whys(), self.troubles(), names(&self.landscape()));
        let find = |of: &[(String, String)], name: &str| {
            of.iter().find(|(other, _)| other == name).map(|(_, text)| names.fill(text))
        };
        let mut balancers = self.settings.list();
        for balancer in &mut balancers {
            balancer.says = find(&says, &balancer.name);
            balancer.trouble = find(&troubles, &balancer.name);
        }
        balancers
    }

    /// Returns the latest decisions of the balancers, the oldest first.
    pub(crate) fn decisions(&self) -> Vec<Decision> {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let started = now.saturating_sub(self.balancing.start.elapsed());
        let millis = |at: Duration| u64::try_from((started + at).as_millis()).unwrap_or(u64::MAX);
        let names = names(&self.landscape());
        let decision = |record: &Record| {
            let (outcome, at, refusal) = match &record.outcome {
                Outcome::UnderWay => ("under way", None, None),
                Outcome::Done(at) => ("done", Some(millis(*at)), None),
                Outcome::Refused(at, why) => ("refused", Some(millis(*at)), Some(why)),
            };
            Decision {
                at_millis: millis(record.at),
                node: String::new(),
                store: self.store.to_owned(),
                balancer: record.balancer.to_string(),
                command: names.fill(&record.command.to_string()),
                why: names.fill(&record.why),
                outcome: outcome.to_owned(),
                settled_at_millis: at,
                refusal: refusal.map(|why| names.fill(why)),
                text: names.fill(&record.to_string()),
            }
        };
        self.balancing.controller.lock().decisions().map(decision).collect()
    }

    /// Returns the name of each balancer, and the reason for its last command or for giving no command.
    fn whys(&self) -> Vec<(String, String)> {
        let controller = self.balancing.controller.lock();
        controller.whys().filter(|(_, why)| !why.is_empty()).map(owned).collect()
    }

    /// Returns the balancers that fail, or whose work other balancers undo, each with the reason.
    pub(crate) fn troubles(&self) -> Vec<(String, String)> {
        let controller = self.balancing.controller.lock();
        controller.faults().chain(controller.undone()).map(owned).collect()
    }

    /// Returns the balancers that fail on any live node ([`Self::troubles`]), each with its node.
    pub(crate) fn all_troubles(&self) -> Vec<(NodeId, String, String)> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let of = |member: &Member| {
            let troubles = if member.run.node == members.me {
                self.troubles()
            } else {
                let published = facts.get(member.run.node, &facts::troubles_key(self.store)).cloned();
                published.and_then(|bytes| facts::decode_pairs(bytes).ok()).unwrap_or_default()
            };
            troubles.into_iter().map(|(name, why)| (member.run.node, name, why)).collect::<Vec<_>>()
        };
        members.nodes.values().filter(|member| member.state.is_live()).flat_map(of).collect()
    }
}

fn owned((name, text): (&str, &str)) -> (String, String) {
    (name.to_owned(), text.to_owned())
}
