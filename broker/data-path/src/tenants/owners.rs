//! Decides whose sessions a client may take over, also after users were renamed.

use bytestring::ByteString;
use inbox_api::Adopts;
use mqtt_auth::UserName;
use std::collections::HashMap;

/// Rules that decide which sessions belong to a user, and which others the user may take over.
#[derive(Debug, Default)]
pub struct Owners {
    /// Map from the new name of each renamed user to the old name.
    renamed: HashMap<ByteString, ByteString>,
    /// Whether no client can have a user name. All clients then count as the same user, and may take over sessions of
    /// former users.
    no_users: bool,
}

impl Owners {
    /// Creates the rules from pairs of an old and a new user name.
    pub fn new(renamed: impl IntoIterator<Item = (String, String)>, no_users: bool) -> Self {
        Self { renamed: renamed.into_iter().map(|(old, new)| (new.into(), old.into())).collect(), no_users }
    }

    /// Returns the name under which the sessions of a client are stored: the oldest name of its user, from before all
    /// renamings, or an empty one for a client without a user. This node also sends this name to other nodes, instead
    /// of the current one.
    pub fn owner(&self, user: Option<&UserName>) -> ByteString {
        user.map_or_else(ByteString::new, |user| self.oldest(user.as_bytestring()))
    }

    fn oldest(&self, user: &ByteString) -> ByteString {
        let mut name = user;
        // Two users that exchanged their names form a cycle, so the number of steps is limited.
        for _ in 0..self.renamed.len() {
            match self.renamed.get(name) {
                Some(old) if old != user => name = old,
                _ => break,
            }
        }
        name.clone()
    }

    /// Returns the names that a user can have now whose sessions are stored under the name `owner`. `None` stands for a
    /// client without a user name.
    pub(crate) fn names(&self, owner: &ByteString) -> Vec<Option<UserName>> {
        let anonymous = (self.no_users || owner.is_empty()).then_some(None);
        let names = self.renamed.keys().chain([owner]).filter(|name| self.oldest(name) == *owner);
        anonymous.into_iter().chain(names.filter_map(|name| UserName::new(name)).map(Some)).collect()
    }

    /// Returns which sessions of other owners a client may take over. A session that was created without a user name
    /// goes to the first user who connects with its client id, if this user `may_adopt_anonymous`.
    pub(crate) fn adopts(&self, owner: &ByteString, may_adopt_anonymous: bool) -> Adopts {
        match (self.no_users, !owner.is_empty() && may_adopt_anonymous) {
            (true, _) => Adopts::Anybodys,
            (false, true) => Adopts::Anonymous,
            (false, false) => Adopts::Nobodys,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renamed_user_keeps_its_sessions_over_several_names() {
        let pairs = [("a", "b"), ("b", "c"), ("x", "y"), ("y", "x")];
        let owners = Owners::new(pairs.map(|(old, new)| (old.to_owned(), new.to_owned())), false);
        for (user, owner) in [("c", "a"), ("b", "a"), ("a", "a"), ("other", "other"), ("", ""), ("x", "y"), ("y", "x")]
        {
            let user = UserName::new(user);
            assert_eq!(owners.owner(user.as_ref()), owner, "{user:?}");
            assert!(owners.names(&owner.into()).contains(&user));
        }
        assert!(!owners.names(&"x".into()).contains(&UserName::new("x")), "the user x has the sessions of y");
    }

    #[test]
    fn only_sessions_without_a_user_go_to_another_one_while_there_are_users() {
        let owners = Owners::new([], false);
        assert_eq!(owners.adopts(&"ann".into(), true), Adopts::Anonymous);
        assert_eq!(owners.adopts(&"ann".into(), false), Adopts::Nobodys);
        assert_eq!(owners.adopts(&"".into(), true), Adopts::Nobodys);
        assert_eq!(Owners::new([], true).adopts(&"".into(), true), Adopts::Anybodys);
    }
}
