//! Compares this node's listeners with those of the other nodes. A publisher's node applies the rules of a persistent
//! session's user, which is right only if it has the same rules as the client's node. And a session must stay with its
//! owner, although only some nodes have the owner's listener.

use super::Access;
use crate::Anonymous;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};

/// Digests of a node's files with rules, by the setup (providers and rules file) of the listeners that use them.
pub type RulesBySetup = BTreeMap<String, String>;

/// Listeners of a node. They still matter while the node is down, because offline sessions wait for its return.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    setups: RulesBySetup,
    /// Names of the listeners that accept anonymous clients.
    with_anonymous: BTreeSet<String>,
    /// Those of them that have the node's settings, if these have users and accept only local anonymous clients.
    only_local: BTreeSet<String>,
    /// Names of the listeners that have users.
    with_users: BTreeSet<String>,
    /// Whether its files had other rules than those of this node. An edit that it misses while it is down doesn't
    /// count.
    had_other_rules: bool,
}

impl Layout {
    /// Records how the rules of another node compare with this node's `own`.
    #[must_use]
    pub fn compared(self, own: &Self) -> Self {
        Self { had_other_rules: lacks_any(&own.setups, &self.setups), ..self }
    }

    /// Returns whether the node has a listener that none of the `others` has.
    #[must_use]
    pub fn has_listener_beyond(&self, others: &[Self]) -> bool {
        let is_elsewhere =
            |name| others.iter().any(|it| it.with_users.contains(name) || it.with_anonymous.contains(name));
        !self.with_users.union(&self.with_anonymous).all(is_elsewhere)
    }

    /// Returns whether both have the same listeners and rules, whatever they were compared with.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        *self == Self { had_other_rules: self.had_other_rules, ..other.clone() }
    }
}

fn lacks_any(own: &RulesBySetup, theirs: &RulesBySetup) -> bool {
    theirs.iter().any(|(setup, digest)| own.get(setup) != Some(digest))
}

/// Result of the last comparison, for the node or one listener.
#[derive(Default)]
pub(super) struct Comparison {
    /// Whether another node has no listener with this setup.
    is_missing_elsewhere: AtomicBool,
    /// Whether another node has rules that this node lacks.
    lacks_rules: AtomicBool,
    /// Whether a listener that only other nodes have accepts anonymous clients.
    lacks_anonymous: AtomicBool,
    /// Whether such a listener has users.
    lacks_users: AtomicBool,
}

impl Access {
    /// Returns what the other nodes need for [`Self::compare_with`].
    #[must_use]
    pub fn rules_by_setup(&self) -> RulesBySetup {
        let mut rules = RulesBySetup::new();
        for access in self.everywhere().filter(|access| access.is_used) {
            // A node applies a file to an anonymous session only if one of its own listeners does.
            if access.accepts_anonymous() {
                rules.insert(format!("{} anonymous", access.setup()), access.digest_of_rules());
            }
            rules.insert(access.setup(), access.digest_of_rules());
        }
        rules
    }

    /// Like [`Self::rules_by_setup`], for what the other nodes remember while this one is down.
    #[must_use]
    pub fn layout(&self) -> Layout {
        let names =
            |fits: fn(&Self) -> bool| self.listener_names().filter(|name| fits(self.at(name))).cloned().collect();
        Layout {
            setups: self.rules_by_setup(),
            with_anonymous: names(Self::accepts_anonymous),
            only_local: names(Self::is_only_local),
            with_users: names(Self::names_clients),
            had_other_rules: false,
        }
    }

    fn is_only_local(&self) -> bool {
        self.listener.is_none() && self.anonymous == Anonymous::OnlyLocal && self.names_clients()
    }

    fn listener_names(&self) -> impl Iterator<Item = &String> {
        self.listeners.iter().filter_map(|it| Some(&it.listener.as_ref()?.name)).chain(&self.plain_listeners)
    }

    /// Compares this node with the other live ones, and with the `layouts` of all others, even those that are down.
    pub fn compare_with(&self, others: &[RulesBySetup], layouts: &[Layout]) {
        let own = self.rules_by_setup();
        let lacks_rules = others.iter().any(|theirs| lacks_any(&own, theirs))
            || layouts.iter().any(|it| it.had_other_rules || it.setups.keys().any(|setup| !own.contains_key(setup)));
        self.comparison.lacks_rules.store(lacks_rules, Ordering::Relaxed);
        // If both nodes have a listener, a rolling restart is changing its settings, and each node follows its own.
        let lacks = |name: &String| self.listener_names().all(|own| own != name);
        let lacks_anonymous = layouts.iter().any(|it| {
            let has_same_settings = |name: &String| self.is_only_local() && it.only_local.contains(name);
            it.with_anonymous.iter().any(|name| lacks(name) && !has_same_settings(name))
        });
        self.comparison.lacks_anonymous.store(lacks_anonymous, Ordering::Relaxed);
        let lacks_users = layouts.iter().flat_map(|it| &it.with_users).any(lacks);
        if self.comparison.lacks_users.swap(lacks_users, Ordering::Relaxed) != lacks_users {
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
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

    /// Returns whether a listener that only other nodes have has users.
    #[must_use]
    pub fn has_users_elsewhere(&self) -> bool {
        self.comparison.lacks_users.load(Ordering::Relaxed)
    }

    /// Returns whether a client may have used a listener that only other nodes have.
    #[must_use]
    pub fn has_listener_elsewhere(&self) -> bool {
        self.has_users_elsewhere() || self.accepts_anonymous_elsewhere()
    }

    /// Returns whether a listener that only other nodes have accepts anonymous clients.
    pub(super) fn accepts_anonymous_elsewhere(&self) -> bool {
        self.comparison.lacks_anonymous.load(Ordering::Relaxed)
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
        // A provider such as Dynamic Security has rules in its own file.
        let has_rules = self.providers.iter().any(|(_, provider)| provider.rules_for_others().is_some());
        let owner = self.listener.as_ref().filter(|it| it.has_own_providers && has_rules).map(|it| &it.name);
        format!("{providers:?} {file:?} {owner:?}")
    }

    fn digest_of_rules(&self) -> String {
        let with_rules = self.providers.iter().filter(|(_, provider)| provider.rules_for_others().is_some());
        with_rules
            .filter_map(|(_, provider)| provider.digest())
            .chain(self.rules.iter().map(|it| it.digest()))
            .collect()
    }
}
