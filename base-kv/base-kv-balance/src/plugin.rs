//! The protocol between a node and a balancer that is a separate program. Each question and each answer is one line of
//! JSON; `schema.json` describes both.

use crate::recovery::known;
use crate::view::{LAG_MAX, leaders};
use base_kv_api::ReplicaId;
use base_kv_api::balance::{Command, Decision, Joined, Landscape, Liveness, Load, ReplicaView};
use base_kv_api::recovery::{Answer as RecoveryAnswer, Member, Recovery, Survey};
use base_types::NodeId;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// Version of the protocol. Adding fields to questions does not change it.
pub const SCHEMA_VERSION: u32 = 1;

/// The JSON Schema of questions and answers.
pub const SCHEMA: &str = include_str!("schema.json");

/// The longest pause that a balancer program can ask for.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Maximum length of a balancer program's reason for its answer, in characters. The rest is cut off.
const WHY_MAX: usize = 500;

/// The only store that can be split, and the numbers of its ranges afterwards.
const SPLIT: (&str, Range<u64>) = ("inbox", 8..16);

/// Number of characters of an invalid answer that the error message shows.
const GARBAGE_SHOWN: usize = 100;

/// A valid answer of a balancer program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) decision: Decision,
    /// The balancer program's reason for its decision, as text for people.
    pub(crate) why: String,
}

/// The reason why an answer of a balancer program can't be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AnswerError {
    /// The answer does not match [`SCHEMA`], so the balancer program has a bug.
    Garbage(String),
    /// The answer's command can't be carried out, for example because it is incomplete or outdated, or refers to a
    /// node, range or replica that does not exist.
    Refused {
        /// The command, as the balancer program wrote it.
        command: String,
        /// The reason why the command can't be carried out.
        why: String,
    },
}

/// The last command of a balancer program, and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Last {
    pub(crate) command: String,
    /// The reason why the command was refused; `None` if it was carried out.
    pub(crate) refusal: Option<String>,
}

/// Returns the question to a balancer program: the state of all nodes and replicas, as one line of JSON.
pub(crate) fn question(now: Duration, landscape: &Landscape, last: Option<&Last>) -> String {
    let nodes = landscape.nodes.iter().map(|(id, node)| {
        let (state, since) = match node.liveness {
            Liveness::Alive => ("alive", None),
            Liveness::Dead(since) => ("dead", Some(since)),
            Liveness::Left(since) => ("left", Some(since)),
            Liveness::Removed(since) => ("removed", Some(since)),
        };
        json!({
            "id": id.to_string(),
            "address": node.address.map(|address| address.to_string()),
            "name": node.name,
            "labels": node.labels,
            "state": state,
            "forMillis": since.map(millis),
            "draining": node.draining,
            "outdated": node.outdated,
            "room": node.room.name(),
            "bytes": node.load.bytes,
            "busyPercent": node.load.busy_percent,
            "region": node.region.name(),
            "known": node.known,
            "replicas": node.replicas.iter().map(replica_json).collect::<Vec<_>>(),
        })
    });
    let last = last.map(|Last { command, refusal }| {
        json!({
            "command": command,
            "outcome": if refusal.is_none() { "done" } else { "refused" },
            "why": refusal,
        })
    });
    json!({
        "schema": SCHEMA_VERSION,
        "nowMillis": millis(now),
        "store": landscape.store,
        "me": landscape.me.to_string(),
        "joined": match landscape.joined {
            Joined::Alone => "alone",
            Joined::Majority => "majority",
            Joined::Looking { .. } => "looking",
        },
        "nodes": nodes.collect::<Vec<_>>(),
        "withoutMajority": landscape.surveys.iter().map(survey_json).collect::<Vec<_>>(),
        "last": last,
    })
    .to_string()
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn members_json(members: &BTreeMap<ReplicaId, NodeId>) -> Vec<Value> {
    members.iter().map(|(id, node)| json!({ "replica": id.to_string(), "node": node.to_string() })).collect()
}

/// Describes a replica in JSON, with the fields of `replica` in [`SCHEMA`].
#[must_use]
pub fn replica_json(replica: &ReplicaView) -> Value {
    let lag = replica.matched.iter().map(|(id, at)| (id.to_string(), json!(replica.last.1.saturating_sub(*at))));
    json!({
        "range": replica.range.to_string(),
        "replica": replica.replica.to_string(),
        "role": replica.role.name(),
        "term": replica.term,
        "leader": replica.leader.map(|leader| leader.to_string()),
        "config": replica.config,
        "changing": replica.changing,
        "voters": members_json(&replica.voters),
        "learners": members_json(&replica.learners),
        "lastTerm": replica.last.0,
        "lastIndex": replica.last.1,
        "committed": replica.committed,
        "applied": replica.applied,
        "lag": lag.collect::<serde_json::Map<_, _>>(),
        "fault": replica.fault,
    })
}

fn survey_json(survey: &Survey) -> Value {
    let member = |member: &Member| {
        let (state, last) = match &member.answer {
            RecoveryAnswer::Here(standing) => ("here", Some(standing.last.1)),
            RecoveryAnswer::Unreachable => ("unreachable", None),
            RecoveryAnswer::Gone => ("gone", None),
            RecoveryAnswer::OtherEpoch(_) => ("otherEpoch", None),
            RecoveryAnswer::Silent(_) => ("silent", None),
        };
        json!({
            "replica": member.replica.to_string(),
            "node": member.node.to_string(),
            "votes": member.votes,
            "state": state,
            "lastIndex": last,
        })
    };
    let best = survey.members.iter().find(|member| Some(member.replica) == survey.best);
    json!({
        "range": survey.range.to_string(),
        "config": survey.config,
        "best": best.map(|best| best.replica.to_string()),
        "bestNode": best.map(|best| best.node.to_string()),
        "refusal": survey.refusal,
        "complete": survey.complete,
        "lostAtMost": survey.lost_at_most,
        "members": survey.members.iter().map(member).collect::<Vec<_>>(),
    })
}

/// An answer of a balancer program, as JSON.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct AnswerLine {
    #[serde(default)]
    why: String,
    ask_again_millis: Option<u64>,
    command: Option<String>,
    range: Option<String>,
    config: Option<u64>,
    node: Option<String>,
    voters: Option<Vec<String>>,
    learners: Option<Vec<String>>,
    to: Option<String>,
    replica: Option<String>,
    #[serde(default)]
    complete_only: bool,
}

/// Parses a balancer program's answer to a question. The state of the cluster may have changed slightly since the
/// question.
///
/// # Errors
/// Fails if the answer does not match the schema, or if its command can't be carried out ([`AnswerError::Refused`]).
pub(crate) fn answer(line: &str, landscape: &Landscape) -> Result<Answer, AnswerError> {
    let parsed = serde_json::from_str(line).map_err(|error| {
        let shown: String = line.trim_end().chars().take(GARBAGE_SHOWN).collect();
        AnswerError::Garbage(format!("{error}, in the line {shown:?}. Each line of standard output is an answer; print anything else to standard error"))
    });
    let line: AnswerLine = parsed?;
    let why: String = line.why.chars().filter(|c| !c.is_control()).take(WHY_MAX).collect();
    let decision = match (&line.command, line.ask_again_millis) {
        (None, None) => Decision::Idle,
        (None, Some(after)) => Decision::WakeAfter(Duration::from_millis(after).min(PAUSE_MAX)),
        (Some(command), None) => {
            let refused = |why| AnswerError::Refused { command: command.chars().take(WHY_MAX).collect(), why };
            Decision::Now(line.command(command, landscape).map_err(refused)?)
        }
        (Some(_), Some(_)) => {
            return Err(AnswerError::Garbage(
                "it has both a command and askAgainMillis, and only one of them is allowed".into(),
            ));
        }
    };
    Ok(Answer { decision, why })
}

fn needed<'a, T: ?Sized>(value: Option<&'a T>, command: &str, field: &str) -> Result<&'a T, String> {
    value.ok_or_else(|| format!("{command} needs {field:?}"))
}

impl AnswerLine {
    fn command(&self, command: &str, landscape: &Landscape) -> Result<Command, String> {
        let known = ["addLearner", "changeVoters", "removeLearners", "transferLeader", "recover", "split"];
        if !known.contains(&command) {
            return Err(format!("there is no command {command:?}; the commands are {}", known.join(", ")));
        }
        let name = needed(self.range.as_deref(), command, "range")?;
        let config = *needed(self.config.as_ref(), command, "config")?;
        if command == "recover" {
            return self.recover(name, config, landscape);
        }
        let leads = |(node, leader): &(NodeId, &ReplicaView)| *node == landscape.me && leader.range.to_string() == name;
        let leaders = leaders(landscape);
        let (_, leader) = leaders
            .iter()
            .find(|leader| leads(leader))
            .ok_or_else(|| format!("this node does not lead range {name}; only its leader can give {command}"))?;
        if leader.config != config {
            let found = leader.config;
            return Err(format!(
                "the command expects that log entry {config} has the latest list of replicas of range {name}, but the list from log entry {found} is in force"
            ));
        }
        let range = leader.range;
        let member = |id: &String| {
            let mut members = leader.voters.keys().chain(leader.learners.keys());
            members
                .find(|member| member.to_string() == *id)
                .copied()
                .ok_or_else(|| format!("{id:?} is no member of range {name}"))
        };
        let members = |ids: &[String]| ids.iter().map(member).collect::<Result<BTreeSet<_>, _>>();
        Ok(match command {
            "addLearner" => {
                let id = needed(self.node.as_ref(), command, "node")?;
                let node = landscape.nodes.keys().find(|node| node.to_string() == *id);
                let node = *node.ok_or_else(|| format!("there is no node {id:?}"))?;
                Command::AddLearner { range, config, node }
            }
            "changeVoters" => {
                let voters = members(needed(self.voters.as_deref(), command, "voters")?)?;
                Command::ChangeVoters { range, config, voters }
            }
            "removeLearners" => {
                let learners = members(needed(self.learners.as_deref(), command, "learners")?)?;
                Command::RemoveLearners { range, config, learners }
            }
            "split" if landscape.store == SPLIT.0 => Command::CreateRanges { ids: SPLIT.1.collect() },
            "split" => return Err(format!("only the store {} can be split", SPLIT.0)),
            _ => Command::TransferLeader { range, to: member(needed(self.to.as_ref(), command, "to")?)? },
        })
    }

    fn recover(&self, name: &str, config: u64, landscape: &Landscape) -> Result<Command, String> {
        let survey = landscape.surveys.iter().find(|survey| survey.range.to_string() == name);
        let survey = survey.ok_or_else(|| format!("range {name} has a majority, or has no replica on this node"))?;
        let id = needed(self.replica.as_ref(), "recover", "replica")?;
        let survivor = survey.members.iter().find(|member| member.replica.to_string() == *id);
        let survivor = survivor.ok_or_else(|| format!("{id:?} is no member of range {name}"))?.replica;
        Ok(Command::Recover(Recovery {
            range: survey.range,
            config,
            survivor,
            unreachable_are_lost: true,
            complete_only: self.complete_only,
            known: known(landscape, survey),
        }))
    }
}

/// Returns the part of the cluster's state that matters to a balancer program: everything except log positions,
/// times and load. When this part changes, the node asks the program again. The rest changes all the time, so a program
/// that needs it has to set a time for the next question.
pub(crate) fn outline(landscape: &Landscape) -> Landscape {
    let mut outline = landscape.clone();
    for node in outline.nodes.values_mut() {
        node.liveness = match node.liveness {
            Liveness::Alive => Liveness::Alive,
            Liveness::Dead(_) => Liveness::Dead(Duration::ZERO),
            Liveness::Left(_) => Liveness::Left(Duration::ZERO),
            Liveness::Removed(_) => Liveness::Removed(Duration::ZERO),
        };
        node.load = Load::default();
        for replica in &mut node.replicas {
            // Keep only whether a replica has caught up, because that matters to a balancer.
            let last = replica.last.1;
            replica.matched.values_mut().for_each(|at| *at = u64::from(*at + LAG_MAX >= last));
            (replica.last, replica.committed, replica.applied, replica.working_since) = ((0, 0), 0, 0, None);
        }
    }
    for survey in &mut outline.surveys {
        (survey.lost_at_most, survey.lost_probably) = (None, None);
        for member in &mut survey.members {
            if let RecoveryAnswer::Here(standing) = &mut member.answer {
                (standing.term, standing.last, standing.committed, standing.working_since) = (0, (0, 0), 0, None);
            }
        }
    }
    outline
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::RangeId;
    use base_kv_api::balance::{NodeView, Role};
    use base_types::{Incarnation, NodeRun};

    const RANGE: RangeId = RangeId { id: 0, lineage: 7 << 32, epoch: 1 };

    fn landscape() -> Landscape {
        let (leader, follower) = (ReplicaId { store: 1, counter: 1 }, ReplicaId { store: 2, counter: 1 });
        let replica = ReplicaView {
            range: RANGE,
            replica: leader,
            role: Role::Leader,
            term: 1,
            leader: Some(leader),
            config: 5,
            changing: false,
            voters: BTreeMap::from([(leader, NodeId(1)), (follower, NodeId(2))]),
            learners: BTreeMap::from([(ReplicaId { store: 3, counter: 1 }, NodeId(3))]),
            last: (1, 1000),
            committed: 1000,
            applied: 1000,
            matched: BTreeMap::from([(follower, 990)]),
            working_since: None,
            fault: None,
        };
        let node = |id: u64, replicas: &[ReplicaView]| {
            let run = NodeRun { node: NodeId(id), incarnation: Incarnation(1) };
            let view = NodeView {
                liveness: Liveness::Alive,
                known: true,
                replicas: replicas.to_vec(),
                ..NodeView::unknown(run)
            };
            (NodeId(id), view)
        };
        let member = |replica, node, answer| Member { replica, node: NodeId(node), votes: true, answer };
        let survey = Survey {
            range: RangeId { id: 1, ..RANGE },
            config: 9,
            members: vec![member(leader, 1, RecoveryAnswer::Gone), member(follower, 2, RecoveryAnswer::Unreachable)],
            best: Some(leader),
            refusal: None,
            complete: false,
            lost_at_most: Some(3),
            lost_probably: None,
        };
        Landscape {
            me: NodeId(1),
            store: "inbox".into(),
            nodes: [node(1, &[replica]), node(2, &[]), node(3, &[])].into(),
            joined: Joined::Majority,
            missing_seeds: 0,
            other_leaders: BTreeMap::new(),
            surveys: vec![survey],
        }
    }

    fn keys(value: &Value) -> BTreeSet<String> {
        value.as_object().map(|object| object.keys().cloned().collect()).unwrap_or_default()
    }

    #[test]
    fn the_schema_names_every_field_of_a_question_and_of_an_answer() {
        let schema: Value = serde_json::from_str(SCHEMA).unwrap();
        let last = Last { command: "makes range 0".into(), refusal: Some("no".into()) };
        let asked = question(Duration::ZERO, &landscape(), Some(&last));
        assert!(!asked.contains('\n'));
        let asked: Value = serde_json::from_str(&asked).unwrap();
        let defined = |name: &str| keys(&schema["$defs"][name]["properties"]);
        for (part, name) in [
            (&asked, "question"),
            (&asked["nodes"][0], "node"),
            (&asked["nodes"][0]["replicas"][0], "replica"),
            (&asked["nodes"][0]["replicas"][0]["voters"][0], "member"),
            (&asked["withoutMajority"][0], "lostRange"),
            (&asked["withoutMajority"][0]["members"][0], "lostMember"),
            (&asked["last"], "last"),
        ] {
            assert!(!keys(part).is_empty(), "{name}");
            assert_eq!(keys(part), defined(name), "{name}");
        }
        let Err(AnswerError::Garbage(error)) = answer(r#"{"nonsense":1}"#, &landscape()) else { panic!("accepted") };
        assert!(defined("answer").iter().all(|field| error.contains(&format!("`{field}`"))), "{error}");
        assert_eq!(schema["$defs"]["question"]["properties"]["schema"]["const"], SCHEMA_VERSION);
    }

    #[test]
    fn an_answer_is_nothing_a_pause_or_a_command() {
        let decided = |line: &str| answer(line, &landscape()).map(|answer| answer.decision);
        assert_eq!(decided("{}"), Ok(Decision::Idle));
        assert_eq!(decided(r#"{"askAgainMillis":50}"#), Ok(Decision::WakeAfter(Duration::from_millis(50))));
        let range = RANGE.to_string();
        let line = |rest: &str| format!(r#"{{"range":"{range}","config":5,{rest}}}"#);
        let follower = ReplicaId { store: 2, counter: 1 };
        let transfer = line(&format!(r#""command":"transferLeader","to":"{follower}""#));
        assert_eq!(decided(&transfer), Ok(Decision::Now(Command::TransferLeader { range: RANGE, to: follower })));
        let add = line(&format!(r#""command":"addLearner","node":"{}""#, NodeId(3)));
        let node = NodeId(3);
        assert_eq!(decided(&add), Ok(Decision::Now(Command::AddLearner { range: RANGE, config: 5, node })));
        let split = line(r#""command":"split""#);
        assert_eq!(decided(&split), Ok(Decision::Now(Command::CreateRanges { ids: (8..16).collect() })));
        assert!(answer(&split, &Landscape { store: "retain".into(), ..landscape() }).is_err());
        let lost = RangeId { id: 1, ..RANGE };
        let recover = format!(r#"{{"command":"recover","range":"{lost}","config":9,"replica":"{follower}"}}"#);
        assert!(matches!(decided(&recover), Ok(Decision::Now(Command::Recover(order))) if order.survivor == follower));
    }

    #[test]
    fn an_answer_that_can_not_be_says_why() {
        let range = RANGE.to_string();
        for (line, why) in [
            ("hello".to_owned(), "in the line \"hello\""),
            (r#"{"command":"dance"}"#.into(), "the commands are addLearner"),
            (r#"{"command":"addLearner"}"#.into(), "needs \"range\""),
            (r#"{"command":"addLearner","range":"0@1.1","config":5,"node":"1"}"#.into(), "does not lead"),
            (
                format!(r#"{{"command":"addLearner","range":"{range}","config":4,"node":"1"}}"#),
                "but the list from log entry 5 is in force",
            ),
            (format!(r#"{{"command":"addLearner","range":"{range}","config":5,"node":"1"}}"#), "no node \"1\""),
            (format!(r#"{{"command":"changeVoters","range":"{range}","config":5,"voters":["x"]}}"#), "no member"),
            (format!(r#"{{"command":"recover","range":"{range}","config":5}}"#), "has a majority"),
            (r#"{"command":"addLearner","askAgainMillis":5}"#.into(), "only one"),
        ] {
            let (AnswerError::Garbage(error) | AnswerError::Refused { why: error, .. }) =
                answer(&line, &landscape()).unwrap_err();
            assert!(error.contains(why), "{line}: {error}");
        }
    }

    #[test]
    fn progress_of_a_log_is_no_news() {
        let before = landscape();
        let mut later = before.clone();
        let replica = &mut later.nodes.get_mut(&NodeId(1)).unwrap().replicas[0];
        replica.last.1 += 50;
        assert_eq!(outline(&before), outline(&later));
        later.nodes.get_mut(&NodeId(1)).unwrap().replicas[0].last.1 += 500;
        assert_ne!(outline(&before), outline(&later), "a voter has fallen behind");
    }
}
