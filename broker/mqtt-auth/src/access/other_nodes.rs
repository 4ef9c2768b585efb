//! Compares this node's listeners with those of the other nodes. A publisher's node applies the rules of a persistent
//! session's user, which is right only if it has the same rules as the client's node.

use super::Access;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Digests of a node's files with rules, by the setup (providers and rules file) of the listeners that use them.
pub type RulesBySetup = BTreeMap<String, String>;

/// Result of the last comparison, for the node or one listener.
#[derive(Default)]
pub(super) struct Comparison {
    /// Whether another node has no listener with this setup.
    is_missing_elsewhere: AtomicBool,
    /// Whether another node has rules that this node lacks.
    lacks_rules: AtomicBool,
}

impl Access {
    /// Returns what the other nodes need for [`Self::compare_with`].
    #[must_use]
    pub fn rules_by_setup(&self) -> RulesBySetup {
        let used = self.everywhere().filter(|access| access.is_used);
        used.map(|access| (access.setup(), access.digest_of_rules())).collect()
    }

    /// Compares this node with the other live ones.
    pub fn compare_with(&self, others: &[RulesBySetup]) {
        let own = self.rules_by_setup();
        let lacks_rules = others.iter().flatten().any(|(setup, digest)| own.get(setup) != Some(digest));
        self.comparison.lacks_rules.store(lacks_rules, Ordering::Relaxed);
        for access in self.everywhere() {
            let setup = access.setup();
            let is_missing = others.iter().any(|other| !other.contains_key(&setup));
            access.comparison.is_missing_elsewhere.store(is_missing, Ordering::Relaxed);
        }
    }

    /// Returns whether another node may allow what this node denies, or the other way round.
    #[must_use]
    pub fn rules_differ(&self) -> bool {
        self.comparison.lacks_rules.load(Ordering::Relaxed)
    }

    /// Returns whether another node can't find the rules for the clients of this listener.
    pub(super) fn is_missing_elsewhere(&self) -> bool {
        self.comparison.is_missing_elsewhere.load(Ordering::Relaxed)
    }

    /// Describes where the rules of this listener come from. Unlike a digest, this stays the same while an edit of a
    /// file reaches one node after the other.
    fn setup(&self) -> String {
        let providers: Vec<&str> = self.providers.iter().map(|(name, _)| name.as_str()).collect();
        let own_file = self.listener.as_ref().filter(|listener| listener.has_own_rules);
        let file = self.rules.as_ref().map(|_| own_file.map_or("", |listener| &listener.name));
        format!("{providers:?} {file:?}")
    }

    fn digest_of_rules(&self) -> String {
        let with_rules = self.providers.iter().filter(|(_, provider)| provider.rules_for_others().is_some());
        with_rules
            .filter_map(|(_, provider)| provider.digest())
            .chain(self.rules.iter().map(|it| it.digest()))
            .collect()
    }
}
