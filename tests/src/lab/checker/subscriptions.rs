//! Checks subscriptions that are added and removed: finds lost ones, and those that still deliver after their removal.

use crate::lab::findings::Findings;
use std::collections::HashMap;
use std::ops::Range;

/// State of each subscription that a client changes.
#[derive(Debug, Default)]
pub(super) struct Subscriptions(HashMap<usize, Subscription>);

#[derive(Debug)]
struct Subscription {
    /// Whether the subscription exists; `None` if that is unknown. At first, it does not exist.
    exists: Option<bool>,
    /// Change that the broker has not acknowledged yet: `true` adds the subscription, `false` removes it.
    changes_to: Option<bool>,
    /// Time of the last acknowledged change.
    changed_at: u64,
    /// All changes of the subscription so far, for the description of a violation.
    story: String,
}

impl Default for Subscription {
    fn default() -> Self {
        Self { exists: Some(false), changes_to: None, changed_at: 0, story: String::new() }
    }
}

impl Subscriptions {
    pub(super) fn changing(&mut self, at: u64, slot: usize, on: bool) {
        let subscription = self.0.entry(slot).or_default();
        debug_assert_eq!(subscription.changes_to, None, "changes of one subscription follow each other");
        subscription.changes_to = Some(on);
        let what = if on { "made" } else { "removed" };
        subscription.story.push_str(&format!("; {:.3} s: {what}", at as f64 / 1e9));
    }

    pub(super) fn changed(&mut self, at: u64, slot: usize) {
        let subscription = self.0.entry(slot).or_default();
        subscription.exists = subscription.changes_to.take();
        subscription.changed_at = at;
        subscription.story.push_str(&format!(", acknowledged {:.3} s", at as f64 / 1e9));
    }

    /// Handles a change that the broker will never acknowledge. Its result is unknown, unless the subscription was
    /// already in the wanted state.
    pub(super) fn unknown(&mut self, at: u64, slot: usize) {
        let subscription = self.0.entry(slot).or_default();
        let wanted = subscription.changes_to.take();
        subscription.exists = subscription.exists.filter(|_| subscription.exists == wanted);
        subscription.story.push_str(&format!(", unknown {:.3} s", at as f64 / 1e9));
    }

    /// Forgets the state of the subscriptions that last changed in the `period` that P1 lets a rollback lose.
    pub(super) fn roll_back(&mut self, period: &Range<u64>) {
        self.0.values_mut().filter(|it| period.contains(&it.changed_at)).for_each(|it| it.exists = None);
    }

    pub(super) fn probed(&mut self, slot: usize, reached: bool, findings: &mut Findings) {
        let Some(Subscription { exists: Some(exists), changes_to: None, story, .. }) = self.0.get(&slot) else {
            return;
        };
        findings.looked_up += 1;
        if *exists && !reached {
            findings.subscriptions_lost += 1;
            findings.example("subscriptions lost", || {
                format!("subscription {slot} was acknowledged but delivers nothing{story}")
            });
        } else if !exists && reached {
            findings.resurrected += 1;
            findings.example("resurrected", || format!("subscription {slot} still delivers after its removal{story}"));
        }
    }
}
