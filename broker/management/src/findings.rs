//! Describes problems of the cluster for operators in words: the cause, the consequence, and the remedy. Problems with
//! the same cause are combined into one finding. `incidents.rs` describes problems of clients.

use crate::conditions::Condition;
use crate::model::{Alarm, Health, Member};
use crate::words::{duration, list, moment, now_millis, sentence};

/// Severity of a problem that the dashboard shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    /// The problem is not urgent.
    Note,
    /// Everything works, but the cluster tolerates fewer failures.
    Warn,
    /// Part of the service does not work.
    Bad,
}

impl Grade {
    /// Returns the CSS class for this severity.
    pub(crate) fn class(self) -> &'static str {
        match self {
            Self::Note => "note",
            Self::Warn => "warn",
            Self::Bad => "bad",
        }
    }
}

/// Block of the dashboard that shows an alarm, a note or a problem of a client.
#[derive(Clone, Debug)]
pub(crate) struct Finding {
    pub(crate) grade: Grade,
    pub(crate) title: String,
    /// Text that says when the problem began.
    pub(crate) since: String,
    pub(crate) happens: String,
    /// Whether backticks in `happens` mark commands. Otherwise they belong to a client id or a topic.
    pub(crate) has_commands: bool,
    pub(crate) to_do: Vec<String>,
    /// Client that has the problem, if it concerns only one.
    pub(crate) client: Option<ClientLink>,
}

/// Client to whose page a finding links.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClientLink {
    pub(crate) id: String,
    /// `None` for the default tenant.
    pub(crate) tenant: Option<String>,
}

/// State of the whole cluster in one sentence.
pub struct Verdict {
    /// Severity of the problem that `says` names; `None` if everything is well.
    pub grade: Option<Grade>,
    /// One or two sentences for people.
    pub says: String,
}

/// Name of the store with the persistent sessions.
const SESSIONS: &str = "inbox";

fn is_away(member: &Member) -> bool {
    member.state == "dead" || member.state == "suspect"
}

/// Returns how many ranges of the persistent sessions serve, and how many there are; `None` if there is only one.
pub(crate) fn session_ranges(health: &Health) -> Option<(usize, usize)> {
    let ranges = || health.ranges.iter().filter(|range| range.store == SESSIONS);
    let (serving, all) = (ranges().filter(|range| range.is_available).count(), ranges().count());
    (all > 1).then_some((serving, all))
}

/// Returns whether all ranges of a store serve.
pub(crate) fn serves(health: &Health, store: &str) -> bool {
    let mut ranges = health.ranges.iter().filter(|range| range.store == store).peekable();
    ranges.peek().is_some() && ranges.all(|range| range.is_available)
}

/// Says what clients can't do while a range does not serve. Without the routes, no node acknowledges any message.
fn outage(health: &Health) -> String {
    let retained = if serves(health, "retain") { "" } else { " Retained messages are refused too." };
    match session_ranges(health) {
        _ if !serves(health, "dist") => "Unavailable. All messages with QoS 1 and 2 are refused.".to_owned(),
        _ if serves(health, SESSIONS) => "Unavailable in part. Retained messages are refused.".to_owned(),
        Some((serving @ 1.., all)) => {
            format!("Unavailable for some clients. {serving} of {all} ranges of the sessions serve.{retained}")
        }
        _ => format!("Unavailable. Persistent sessions, streams and their messages are refused.{retained}"),
    }
}

/// Summarizes the state of the cluster, for the heading of the dashboard and the first line of `hermod status`.
#[must_use]
pub fn verdict(health: &Health) -> Verdict {
    let Some(tolerates) = health.tolerates else { return Verdict { grade: Some(Grade::Bad), says: outage(health) } };
    let (away, is_alone) = (health.nodes.iter().any(is_away), health.nodes.len() == 1 && health.name.is_empty());
    if health.has(Condition::Promoting) || health.has(Condition::NoLease) {
        return Verdict {
            grade: Some(Grade::Bad),
            says: "The active region refuses all clients, now or soon.".to_owned(),
        };
    }
    let grade = Some(if health.alarms.iter().any(|alarm| alarm.is_urgent) { Grade::Bad } else { Grade::Warn });
    let (grade, state) = match () {
        () if away => (grade, "Degraded."),
        () if !health.alarms.iter().all(Alarm::is_of_clients) => (grade, "Something needs your attention."),
        () if health.has(Condition::MessagesDropped) => (grade, "Acknowledged messages were dropped."),
        () if health.has(Condition::QueueFilling) => (grade, "A queue will soon be full."),
        () if health.has(Condition::AbsentMember) => (grade, "Messages wait for an absent client."),
        () if !health.alarms.is_empty() => (grade, "Something needs your attention."),
        () if tolerates == 0 && !is_alone => (Some(Grade::Warn), "Everything works."),
        () => (None, "All well."),
    };
    let (still, another) = if away { ("still ", "another") } else { ("", "a") };
    let margin = match tolerates {
        _ if is_alone => "This is the only node: if it stops, everything stops.".to_owned(),
        0 => format!("Losing {another} node would stop the service."),
        1 => format!("The cluster {still}tolerates the loss of one node."),
        more => format!("The cluster {still}tolerates the loss of {more} nodes."),
    };
    Verdict { grade, says: format!("{state} {margin}") }
}

/// Combines the alarms of stores that have the same cause and the same remedy, under a subject such as `stores dist and
/// inbox`.
#[must_use]
pub fn combine(alarms: &[Alarm]) -> Vec<Alarm> {
    let mut combined: Vec<(Alarm, Vec<String>)> = Vec::new();
    for mut alarm in alarms.iter().cloned() {
        // Nodes of release 0.1.0 have only one text.
        if alarm.cause.is_empty() {
            alarm.cause.clone_from(&alarm.why);
        }
        let store = alarm.store().map(str::to_owned);
        let is_same = |(known, stores): &&mut (Alarm, Vec<String>)| {
            store.is_some() && !stores.is_empty() && known.cause == alarm.cause && known.to_do == alarm.to_do
        };
        match combined.iter_mut().find(is_same) {
            Some((known, stores)) => {
                stores.extend(store);
                known.since_millis = known.since_millis.min(alarm.since_millis);
            }
            None => combined.push((alarm, Vec::from_iter(store))),
        }
    }
    let named = |(alarm, stores): (Alarm, Vec<String>)| match stores.len() {
        0 | 1 => alarm,
        _ => alarm.of(format!("stores {}", list(&stores))),
    };
    combined.into_iter().map(named).collect()
}

/// Length of the longest beginning of a cause that is shown in the title of a problem.
const TITLE_MAX: usize = 60;

/// Lists the problems of the cluster.
pub(crate) fn troubles(health: &Health) -> Vec<Finding> {
    let finding = |trouble: Alarm| {
        let what = sentence(&trouble.what);
        let is_title = |(head, _): &(&str, &str)| head.len() <= TITLE_MAX && !head.contains('(');
        let (title, mut happens) = match trouble.cause.split_once(": ").filter(is_title) {
            Some((head, rest)) => (format!("{what}: {head}"), sentence(rest)),
            None => (what, sentence(&trouble.cause)),
        };
        let condition = trouble.condition();
        let outages = [Condition::NoQuorum, Condition::RangeUnavailable, Condition::SomeRangesUnavailable];
        if outages.contains(&condition) && health.tolerates.is_none() {
            happens.push_str(match serves(health, "dist") {
                true if condition == Condition::SomeRangesUnavailable => {
                    ". Clients with sessions there are refused, and messages for them too"
                }
                true => ". Messages that this store must keep are refused",
                false => {
                    ". Messages with QoS 1 and 2 are refused. Connected clients still exchange messages with QoS 0"
                }
            });
        }
        Finding {
            grade: if trouble.is_urgent { Grade::Bad } else { Grade::Warn },
            title,
            since: if trouble.since_millis == 0 { String::new() } else { since(trouble.since_millis) },
            happens: format!("{happens}."),
            has_commands: !trouble.is_of_clients(),
            to_do: trouble.to_do.iter().map(|step| format!("{step}.")).collect(),
            client: None,
        }
    };
    combine(&health.alarms).into_iter().map(finding).collect()
}

/// Lists what an operator should know about the cluster although it is no problem now.
pub(crate) fn hints(health: &Health) -> Vec<Finding> {
    let hint = |note: &Alarm| Finding {
        grade: Grade::Note,
        title: format!("Note: {}", note.what),
        since: String::new(),
        happens: note.why.clone(),
        has_commands: true,
        to_do: Vec::new(),
        client: None,
    };
    health.notes.iter().map(hint).collect()
}

/// Returns a text that says when a problem began, and how long it has lasted.
pub(crate) fn since(millis: u64) -> String {
    let now = now_millis();
    format!("since {}, {}", moment(millis, now), duration(now.saturating_sub(millis) / 1000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Copy, Range};

    fn member(address: &str, state: &str) -> Member {
        Member { id: address.into(), address: address.into(), state: state.into(), ..Member::default() }
    }

    fn three(states: [&str; 3], tolerates: Option<usize>) -> Health {
        let nodes: Vec<Member> =
            ["a", "b", "c"].into_iter().zip(states).map(|(name, state)| member(name, state)).collect();
        let copy =
            |node: &Member| Copy { node: node.id.clone(), role: "voter".into(), lag: None, is_there: node.is_there() };
        let range = Range { store: "inbox".into(), copies: nodes.iter().map(copy).collect(), ..Range::default() };
        Health { name: "Test".into(), nodes, ranges: vec![range], tolerates, alarms: Vec::new(), notes: Vec::new() }
    }

    #[test]
    fn stores_with_the_same_cause_are_one_problem_with_its_remedies() {
        let alarm = |store| {
            let alarm = Condition::NoQuorum.because("unavailable: 1 of 3 voters can be reached".into());
            alarm.of_store(store).remedies(vec!["Start node b".into(), "If it is lost, run `hermod recover`".into()])
        };
        let other = Alarm::of_older_node("disk on a".into(), "the disk is full".into());
        let alarms = vec![alarm("dist"), other, alarm("inbox"), alarm("retain")];
        let health = Health { alarms, ..three(["alive", "dead", "dead"], None) };
        let found = troubles(&health);
        assert_eq!(found.len(), 2, "{found:?}");
        assert_eq!(
            (found[0].title.as_str(), found[0].grade),
            ("Stores dist, inbox and retain: unavailable", Grade::Bad)
        );
        assert!(found[0].happens.starts_with("1 of 3 voters can be reached. Messages with QoS 1"), "{found:?}");
        assert_eq!(found[0].to_do, ["Start node b.", "If it is lost, run `hermod recover`."]);
        assert_eq!((found[1].title.as_str(), found[1].happens.as_str()), ("Disk on a", "The disk is full."));
    }

    #[test]
    fn the_verdict_tells_how_many_ranges_of_the_sessions_serve() {
        let mut health = three(["alive", "dead", "dead"], None);
        let range = |is_available| Range { is_available, ..health.ranges[0].clone() };
        let routes = Range { store: "dist".into(), ..range(true) };
        let retained = Range { store: "retain".into(), ..range(true) };
        health.ranges = [vec![range(true); 6], vec![range(false); 2], vec![routes, retained]].concat();
        let says = |health: &Health| verdict(health).says;
        assert_eq!(says(&health), "Unavailable for some clients. 6 of 8 ranges of the sessions serve.");
        health.ranges[8].is_available = false;
        assert_eq!(says(&health), "Unavailable. All messages with QoS 1 and 2 are refused.");
    }

    #[test]
    fn the_verdict_says_what_may_still_fail() {
        let says = |health: &Health| (verdict(health).grade, verdict(health).says);
        assert_eq!(
            says(&three(["alive"; 3], Some(1))),
            (None, "All well. The cluster tolerates the loss of one node.".into())
        );
        assert_eq!(says(&three(["alive", "dead", "dead"], None)).0, Some(Grade::Bad));
        assert_eq!(says(&three(["alive"; 3], Some(0))).0, Some(Grade::Warn));
        let alarms = vec![Condition::MessagesDropped.alarm()];
        let (grade, says) = says(&Health { alarms, ..three(["alive"; 3], Some(1)) });
        assert!(grade == Some(Grade::Warn) && says.starts_with("Acknowledged messages were dropped."), "{says}");
    }
}
