//! The rights of the users who are connected to this node. All connections of a user share one entry, which ends with
//! the last of them.

use super::{Account, UserSource, UsersUnavailable};
use crate::watched_file::digest;
use crate::{Rights, Standing};
use base_types::TenantId;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Weak};

type UserId = (TenantId, String);

#[derive(Debug, Default)]
pub(super) struct ConnectedUsers(Mutex<HashMap<UserId, Weak<ConnectedUser>>>);

/// The current rights of a connected user.
#[derive(Debug)]
pub(crate) struct ConnectedUser {
    id: UserId,
    /// Locked while the user is read, so that an older read never replaces a newer one.
    state: Mutex<State>,
    all: Weak<ConnectedUsers>,
}

#[derive(Debug)]
enum State {
    Unread,
    /// The cluster has no such user yet. The clients have logged in through a file, which the user would override.
    Absent,
    /// Like `Absent`, but a client has logged in with the cluster's password since the user was last read.
    Missed,
    /// The user was removed, or is unreadable. This is final: a new user with the same name gets a new entry.
    Gone,
    Present {
        rights: Rights,
        rules_digest: Option<String>,
        incarnation: Option<u64>,
        password_digest: u64,
    },
}

impl ConnectedUsers {
    /// Registers the user before it reads it, so that no change is missed in between.
    pub(super) fn get_or_load(
        self: &Arc<Self>,
        source: &dyn UserSource,
        tenant: &TenantId,
        name: &str,
    ) -> Result<Arc<ConnectedUser>, UsersUnavailable> {
        let id = (tenant.detached(), name.to_owned());
        let user = {
            let mut users = self.0.lock();
            users.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
                let state = Mutex::new(State::Unread);
                let user = Arc::new(ConnectedUser { id: id.clone(), state, all: Arc::downgrade(self) });
                users.insert(id, Arc::downgrade(&user));
                user
            })
        };
        let mut state = user.state.lock();
        if matches!(*state, State::Unread) {
            user.read(source, &mut state)?;
        }
        drop(state);
        Ok(user)
    }

    /// Reads the listed users again, or all. Returns whether the rights of a connected one have changed.
    pub(super) fn reload(&self, source: &dyn UserSource, only: Option<&[UserId]>) -> bool {
        let users: Vec<_> = match only {
            Some(ids) => ids.iter().filter_map(|id| self.0.lock().get(id)?.upgrade()).collect(),
            None => self.0.lock().values().filter_map(Weak::upgrade).collect(),
        };
        // A user who can't be read now keeps the last rights.
        users.iter().filter(|user| user.read(source, &mut user.state.lock()) == Ok(true)).count() > 0
    }
}

impl ConnectedUser {
    /// Returns `None` if the cluster has not had this user since the login.
    pub(crate) fn standing(&self) -> Option<Standing> {
        match &*self.state.lock() {
            State::Present { rights, .. } => Some(Standing::Listed(rights.clone())),
            State::Unread | State::Gone => Some(Standing::Unknown),
            State::Absent | State::Missed => None,
        }
    }

    /// Records that a client has logged in with the password in the cluster.
    pub(crate) fn record_login(&self) {
        let mut state = self.state.lock();
        if matches!(*state, State::Absent) {
            *state = State::Missed;
        }
    }

    /// Returns the user's incarnation, if it is known.
    pub(crate) fn incarnation(&self) -> Option<u64> {
        if let State::Present { incarnation, .. } = &*self.state.lock() { *incarnation } else { None }
    }

    /// Returns a number that changes with the user's password, if the cluster has the user.
    pub(crate) fn password_digest(&self) -> Option<u64> {
        if let State::Present { password_digest, .. } = &*self.state.lock() { Some(*password_digest) } else { None }
    }

    /// Updates `state`, and returns whether the rights have changed.
    fn read(&self, source: &dyn UserSource, state: &mut State) -> Result<bool, UsersUnavailable> {
        let known = match &*state {
            State::Unread | State::Absent | State::Missed => None,
            State::Gone => return Ok(false),
            State::Present { incarnation, .. } => *incarnation,
        };
        let (tenant, name) = &self.id;
        let incarnation = source.incarnation(tenant, name)?.or(known);
        let json = source.get(tenant, name)?;
        if json.is_none() && !matches!(state, State::Present { .. }) {
            return Ok(matches!(std::mem::replace(state, State::Absent), State::Missed));
        }
        let account = json.as_deref().and_then(Account::from_json);
        let Some(account) = account.filter(|_| known.is_none() || known == incarnation) else {
            if let Some(all) = self.all.upgrade() {
                all.0.lock().remove(&self.id);
            }
            return Ok(!matches!(std::mem::replace(state, State::Gone), State::Unread));
        };
        let digest = account.acl().map(|rules| digest(&rules.to_string()));
        let password_digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(account.hash());
        if let State::Present { rules_digest, incarnation: stored, password_digest: password, .. } = &mut *state
            && *rules_digest == digest
        {
            (*stored, *password) = (incarnation, password_digest);
            return Ok(false);
        }
        *state = State::Present { rights: account.rights(), rules_digest: digest, incarnation, password_digest };
        Ok(true)
    }
}

impl Drop for ConnectedUser {
    fn drop(&mut self) {
        let Some(all) = self.all.upgrade() else { return };
        let mut users = all.0.lock();
        // The user may have connected again already.
        if users.get(&self.id).is_some_and(|user| user.strong_count() == 0) {
            users.remove(&self.id);
        }
    }
}
