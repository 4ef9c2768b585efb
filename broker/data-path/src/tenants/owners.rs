//! Decides whose sessions a client may take over, also after users were renamed.

use base_types::TenantId;
use bytestring::ByteString;
use inbox_api::Adopts;
use mqtt_auth::UserName;
use std::collections::HashMap;

/// Rules that decide which sessions belong to a user, and which others the user may take over.
#[derive(Debug, Default)]
pub struct Owners {
    /// Map from the new name of each renamed user to its old names. Outside the default tenant, all begin with
    /// `TENANT/`.
    renamed: HashMap<String, Vec<String>>,
    /// Whether no client can have a user name. All clients then count as the same user, and may take over sessions of
    /// former users.
    no_users: bool,
}

impl Owners {
    /// Creates the rules from pairs of an old and a new user name.
    pub fn new(renamed: impl IntoIterator<Item = (String, String)>, no_users: bool) -> Self {
        let mut owners = Self { renamed: HashMap::new(), no_users };
        for (old, new) in renamed {
            owners.renamed.entry(new).or_default().push(old);
        }
        owners
    }

    /// Returns the name under which new sessions of a client are stored: the oldest name of its user, or an empty one
    /// for a client without a user. This node also sends this name to other nodes, instead of the current one.
    ///
    /// Merged users have the name into which they were merged, which nodes know even if they lack one of the entries.
    pub fn owner(&self, tenant: &TenantId, user: Option<&UserName>) -> ByteString {
        self.owner_by(tenant, user, only)
    }

    /// Like [`Self::owner`], while nodes may run release 0.3.0. They use only the last entry with a new name.
    pub(crate) fn owner_during_upgrade(&self, tenant: &TenantId, user: Option<&UserName>) -> ByteString {
        self.owner_by(tenant, user, <[String]>::last)
    }

    fn owner_by(&self, tenant: &TenantId, user: Option<&UserName>, choose: ChooseName) -> ByteString {
        match user {
            None => ByteString::new(),
            Some(user) if self.renamed.is_empty() => user.as_bytestring().clone(),
            Some(user) => self.oldest(&prefix(tenant), user, choose).into(),
        }
    }

    fn oldest<'a>(&'a self, prefix: &str, user: &'a str, choose: ChooseName) -> &'a str {
        // Users who exchanged their names must keep different owners.
        let is_exchanged = self.former_names(prefix, user, &|_| false).contains(&user);
        let choose: ChooseName = if is_exchanged { <[String]>::last } else { choose };
        let mut name = user;
        // Two users that exchanged their names form a cycle, so the number of steps is limited.
        for _ in 0..self.renamed.len() {
            match self.renamed.get(&format!("{prefix}{name}")).and_then(|old| choose(old)?.strip_prefix(prefix)) {
                Some(old) if old != user && !old.is_empty() => name = old,
                _ => break,
            }
        }
        name
    }

    /// Returns whether any user was renamed.
    pub(crate) fn has_renames(&self) -> bool {
        !self.renamed.is_empty()
    }

    /// Returns whether a session that is stored under the name `owner` belongs to `user`: whether that is the user's
    /// current name or any former one.
    ///
    /// An entry without a tenant may be meant for another tenant, so it applies outside the default tenant only if
    /// `is_gone` confirms that this tenant has no user with the old name.
    pub(crate) fn owns(&self, tenant: &TenantId, user: &str, owner: &str, is_gone: impl Fn(&str) -> bool) -> bool {
        let prefix = prefix(tenant);
        let had = |user, is_gone: &dyn Fn(&str) -> bool| self.former_names(&prefix, user, is_gone).contains(&owner);
        // `is_gone` may read from the disk, so unrelated names are ruled out without it.
        let is_own_name = || user == owner || had(user, &|_| true) && had(user, &is_gone);
        // Users who exchanged their names have all had the same names, but must not share their sessions.
        self.oldest(&prefix, user, only) == owner || is_own_name() && !had(owner, &is_gone)
    }

    fn former_names<'a>(&'a self, prefix: &str, user: &str, is_gone: &dyn Fn(&str) -> bool) -> Vec<&'a str> {
        let entries = |new: &str| self.renamed.get(new).into_iter().flatten().map(String::as_str);
        let (mut names, mut unvisited) = (Vec::new(), vec![user]);
        while let Some(new) = unvisited.pop() {
            let of_tenant = entries(&format!("{prefix}{new}")).filter_map(|old| old.strip_prefix(prefix));
            for old in of_tenant.chain(entries(new).filter(|old| is_gone(old))) {
                if !old.is_empty() && !names.contains(&old) {
                    names.push(old);
                    unvisited.push(old);
                }
            }
        }
        names
    }

    /// Returns the names that a user can have now whose sessions are stored under the name `owner`. `None` stands for a
    /// client without a user name. See [`Self::owns`] for `is_gone`.
    pub(crate) fn names(
        &self,
        tenant: &TenantId,
        owner: &str,
        is_gone: impl Fn(&str) -> bool,
    ) -> Vec<Option<UserName>> {
        let (anonymous, prefix) = ((self.no_users || owner.is_empty()).then_some(None), prefix(tenant));
        let renamed = self.renamed.keys().map(|name| name.strip_prefix(prefix.as_str()).unwrap_or(name));
        let names = renamed.chain([owner]).filter(|name| self.owns(tenant, name, owner, &is_gone));
        anonymous.into_iter().chain(names.filter_map(UserName::new).map(Some)).collect()
    }

    /// Returns which sessions of other owners a client may take over. A session that was created without a user name
    /// goes to the first user who connects with its client id, if this user `may_adopt_anonymous`. Sessions of users
    /// are safe if a listener of another node `has_users`.
    pub(crate) fn adopts(&self, owner: &ByteString, may_adopt_anonymous: bool, has_users: bool) -> Adopts {
        match (self.no_users && !has_users, !owner.is_empty() && may_adopt_anonymous) {
            (true, _) => Adopts::Anybodys,
            (false, true) => Adopts::Anonymous,
            (false, false) => Adopts::Nobodys,
        }
    }
}

/// Chooses among the old names of a user.
type ChooseName = fn(&[String]) -> Option<&String>;

/// Returns the old name of a user, unless it has several.
fn only(names: &[String]) -> Option<&String> {
    names.first().filter(|first| names.iter().all(|name| name == *first))
}

/// Returns the text that precedes the names of a tenant's users in a login.
fn prefix(tenant: &TenantId) -> String {
    if *tenant == TenantId::default() { String::new() } else { format!("{}/", tenant.as_str()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_user_keeps_its_sessions_over_several_names() {
        let tenant = TenantId::default();
        let pairs = [("a", "b"), ("b", "c"), ("x", "y"), ("y", "x")];
        let owners = Owners::new(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        for (user, owner) in [("c", "a"), ("b", "a"), ("a", "a"), ("other", "other"), ("", ""), ("x", "y"), ("y", "x")]
        {
            let user = UserName::new(user);
            assert_eq!(owners.owner(&tenant, user.as_ref()), owner, "{user:?}");
            assert!(owners.names(&tenant, owner, |_| false).contains(&user));
        }
        assert!(
            !owners.names(&tenant, "x", |_| false).contains(&UserName::new("x")),
            "the user x has the sessions of y"
        );
    }

    #[test]
    fn a_rename_applies_only_to_the_tenant_that_it_names() {
        let pairs = [("a", "b"), ("acme/old", "acme/new")];
        let owners = Owners::new(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        for (tenant, user, owner) in [
            ("acme", "b", "b"),
            ("acme", "new", "old"),
            ("other", "new", "new"),
            ("default", "new", "new"),
            ("default", "acme/new", "acme/old"),
        ] {
            let (tenant, user) = (TenantId::new(tenant).unwrap(), UserName::new(user));
            assert_eq!(owners.owner(&tenant, user.as_ref()), owner, "{tenant:?} {user:?}");
            assert!(owners.names(&tenant, owner, |_| false).contains(&user));
        }
        assert_eq!(owners.names(&TenantId::new("acme").unwrap(), "a", |_| false), [UserName::new("a")]);
    }

    #[test]
    fn a_plain_entry_passes_on_only_the_sessions_of_users_who_are_gone() {
        let pairs = [("a", "b"), ("b", "c"), ("acme/c", "acme/d"), ("x", "y"), ("y", "x")];
        let owners = Owners::new(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        let beta = TenantId::new("beta").unwrap();
        let inherits = |heir, owner, gone: &[&str]| owners.owns(&beta, heir, owner, |name| gone.contains(&name));
        assert!(inherits("b", "a", &["a"]) && inherits("c", "a", &["a", "b"]) && inherits("c", "b", &["b"]));
        assert!(!inherits("b", "a", &[]) && !inherits("c", "a", &["a"]) && !inherits("c", "a", &["b"]));
        assert!(!inherits("a", "b", &["a", "b"]) && !inherits("x", "a", &["a", "x", "y"]));
        let names = |tenant| owners.names(&TenantId::new(tenant).unwrap(), "a", |_| true);
        assert_eq!(["acme", "beta"].map(|tenant| names(tenant).contains(&UserName::new("d"))), [true, false]);
    }

    #[test]
    fn a_user_owns_the_sessions_under_each_of_its_names() {
        let pairs = [("a", "c"), ("b", "c"), ("c", "d"), ("acme/old", "acme/new"), ("x", "y"), ("y", "x")];
        let owners = Owners::new(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        for (tenant, user, expected) in [
            ("default", "d", "a b c d"),
            ("default", "c", "a b c"),
            ("default", "b", "b"),
            ("default", "x", "y"),
            ("acme", "new", "old new"),
            ("acme", "old", "old"),
            ("acme", "c", "c"),
            ("beta", "new", "new"),
        ] {
            let tenant = TenantId::new(tenant).unwrap();
            let all = ["", "a", "b", "c", "d", "old", "new", "x", "y"].into_iter();
            let owned: Vec<_> = all.filter(|owner| owners.owns(&tenant, user, owner, |_| false)).collect();
            assert_eq!(owned.join(" "), expected, "{tenant:?} {user}");
        }
    }

    #[test]
    fn a_node_that_lacks_the_latest_entry_of_a_merge_accepts_the_new_sessions() {
        let tenant = TenantId::default();
        let of = |pairs: &[(&str, &str)]| Owners::new(pairs.iter().map(|it| (it.0.into(), it.1.into())), false);
        let (a, b, d) = (("a", "c"), ("b", "c"), ("c", "d"));
        for (before, after) in [(of(&[a, d]), of(&[a, b, d])), (of(&[a, d]), of(&[b, a, d]))] {
            for user in ["a", "b", "c", "d"] {
                for (creator, other) in [(&before, &after), (&after, &before)] {
                    let owner = creator.owner(&tenant, UserName::new(user).as_ref());
                    assert!(other.owns(&tenant, user, &owner, |_| false), "{user} {owner}");
                }
            }
        }
    }

    #[test]
    fn users_who_exchanged_their_names_keep_their_owners_when_another_one_is_merged() {
        let entries = [("c", "b"), ("a", "b"), ("b", "a")].map(|(old, new)| (old.to_owned(), new.to_owned()));
        let owners = Owners::new(entries, false);
        let owner = |user| owners.owner(&TenantId::default(), UserName::new(user).as_ref());
        assert_eq!([owner("a"), owner("b")], ["b", "a"]);
    }

    #[test]
    fn during_an_upgrade_a_merged_user_has_the_name_that_the_older_nodes_use() {
        let (tenant, user) = (TenantId::default(), UserName::new("c"));
        let owners = Owners::new([("a", "c"), ("b", "c")].map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        assert_eq!(owners.owner_during_upgrade(&tenant, user.as_ref()), "b");
    }

    #[test]
    fn only_sessions_without_a_user_go_to_another_one_while_there_are_users() {
        let owners = Owners::new([], false);
        assert_eq!(owners.adopts(&"ann".into(), true, false), Adopts::Anonymous);
        assert_eq!(owners.adopts(&"ann".into(), false, false), Adopts::Nobodys);
        assert_eq!(owners.adopts(&"".into(), true, false), Adopts::Nobodys);
        assert_eq!(Owners::new([], true).adopts(&"".into(), true, false), Adopts::Anybodys);
        assert_eq!(Owners::new([], true).adopts(&"".into(), true, true), Adopts::Nobodys);
    }
}
