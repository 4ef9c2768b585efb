//! The alarm: one occurrence of a [`Condition`], with its subject, cause and remedies.

use crate::conditions::{Condition, Scope, Severity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const STORE: &str = "store ";

/// A current problem that needs an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Alarm {
    /// Kind of the problem, for programs. Nodes before release 0.4.0 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    condition: Option<Condition>,
    /// Part of the node or cluster that has the problem, for example `disk`, `cluster`, or `store inbox` for the store
    /// of persistent sessions.
    pub what: String,
    /// Cause of the problem, and how to solve it.
    pub why: String,
    /// Cause of the problem alone.
    #[serde(default)]
    pub cause: String,
    /// Remedies, in the order in which to try them.
    #[serde(default)]
    pub to_do: Vec<String>,
    /// Whether some clients are refused now, or some messages can't be stored.
    #[serde(default)]
    pub is_urgent: bool,
    /// Time at which this node first noticed the problem, in milliseconds since 1970.
    #[serde(default)]
    pub since_millis: u64,
}

impl Condition {
    /// Returns an alarm with the texts of the table.
    #[must_use]
    pub fn alarm(self) -> Alarm {
        self.because(self.row().text.to_owned())
    }

    /// Returns an alarm with a more specific cause than the table has.
    #[must_use]
    pub fn because(self, cause: String) -> Alarm {
        let row = self.row();
        let (what, is_urgent) = (row.subject.to_owned(), row.severity == Severity::Critical);
        let remedy = Some(row.remedy.to_owned()).filter(|remedy| !remedy.is_empty());
        Alarm { condition: Some(self), what, cause, is_urgent, ..Alarm::default() }.remedies(Vec::from_iter(remedy))
    }
}

impl Alarm {
    /// Returns an alarm that a node before release 0.4.0 has reported by gossip.
    #[must_use]
    pub fn of_older_node(what: String, why: String) -> Self {
        Self { what, cause: why.clone(), why, ..Self::default() }
    }

    /// Replaces the subject.
    #[must_use]
    pub fn of(self, what: String) -> Self {
        // A subject may contain a name that a tenant chose, and terminals print it.
        let what = if what.contains(char::is_control) { what.escape_debug().collect() } else { what };
        Self { condition: Some(self.condition()), what, ..self }
    }

    /// Makes a store the subject.
    #[must_use]
    pub fn of_store(self, store: &str) -> Self {
        self.of(format!("{STORE}{store}"))
    }

    /// Returns the store that is the subject, if any.
    #[must_use]
    pub fn store(&self) -> Option<&str> {
        self.what.strip_prefix(STORE)
    }

    /// Replaces the remedies. Each one is a sentence without its full stop.
    #[must_use]
    pub fn remedies(self, to_do: Vec<String>) -> Self {
        let why = [std::slice::from_ref(&self.cause), to_do.as_slice()].concat().join(". ");
        Self { why, to_do, ..self }
    }

    /// Applies a function to all texts.
    #[must_use]
    pub fn rewritten(self, rewrite: &dyn Fn(&str) -> String) -> Self {
        let to_do = self.to_do.iter().map(|step| rewrite(step)).collect();
        Self { what: rewrite(&self.what), cause: rewrite(&self.cause), ..self }.remedies(to_do)
    }

    /// Returns the alarm for callers without an API token, who must not learn the names of clients and streams.
    #[must_use]
    pub fn without_names(self) -> Self {
        self.condition.filter(|_| self.is_of_clients()).map_or(self, Condition::alarm)
    }

    /// Returns whether the alarm concerns individual clients, streams or bridges, and not the cluster.
    #[must_use]
    pub fn is_of_clients(&self) -> bool {
        self.condition().row().scope == Scope::Clients
    }

    /// Returns the kind of the problem.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.condition.unwrap_or_else(|| self.condition_of_older_node())
    }

    /// Recognizes the condition in the texts of a node before release 0.4.0. No other code reads these texts.
    fn condition_of_older_node(&self) -> Condition {
        let is = |subject: &str| self.what.starts_with(subject);
        match () {
            () if is("lost messages") => Condition::MessagesDropped,
            () if is("queues") => Condition::QueueFilling,
            () if is("shared subscriptions") => Condition::AbsentMember,
            () if is("stream") => Condition::StreamGroupBehind,
            () if is("bridges") => Condition::BridgeDown,
            () if !self.is_urgent => Condition::Other,
            () if is("region ") => Condition::NoLease,
            () if is(STORE) && self.cause.contains(" ranges serve") => Condition::SomeRangesUnavailable,
            () if is(STORE) => Condition::RangeUnavailable,
            () => Condition::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn alarms_of_older_and_newer_nodes_have_a_condition() {
        let condition = |alarm| from_value::<Alarm>(alarm).unwrap().condition();
        assert_eq!(condition(json!({"what": "lost messages on a", "why": ""})), Condition::MessagesDropped);
        assert_eq!(condition(json!({"what": "store dist", "why": "", "isUrgent": true})), Condition::RangeUnavailable);
        assert_eq!(condition(json!({"what": "disk on a", "why": ""})), Condition::Other);
        assert_eq!(condition(json!({"what": "queues", "why": "", "condition": "drained"})), Condition::Drained);
        assert_eq!(
            condition(json!({"what": "queues", "why": "", "condition": "of_a_later_release"})),
            Condition::Other
        );
    }

    #[test]
    fn only_alarms_of_clients_lose_their_texts_for_callers_without_a_token() {
        let of =
            |condition: Condition| condition.because("meter-7".to_owned()).of("meter-7".to_owned()).without_names();
        assert_eq!(of(Condition::QueueFilling), Condition::QueueFilling.alarm());
        assert_eq!(of(Condition::DiskFilling).cause, "meter-7");
    }

    #[test]
    fn a_subject_has_no_control_characters() {
        let alarm = Condition::StreamGroupBehind.alarm().of("stream a\u{1b}[2J/log".to_owned());
        assert_eq!(alarm.what, r"stream a\u{1b}[2J/log");
    }
}
