//! Permissions of clients that may be disconnected. The owner of their stored session or will tells who they are.

use crate::delivery::node::Node;
use crate::delivery::will_rights::{WillRights, name_tag};
use base_types::{ClientId, ClientKey, Message, SharedFilter, SubscriptionFilter, TenantId, TopicName, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use dist_worker::api::InboxMatch;
use inbox_api::{Adopts, InboxError, Ownership, PendingWill, SessionRules};
use mqtt_auth::{Permissions, Principal, UserName, WillRules, without_jwt};
use mqtt_transport::{Peer, StoredChain};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// Maximum number of clients in [`StoredRights`]. If there are more, the permissions of all are forgotten.
const CLIENTS_MAX: usize = 64 * 1024;

/// Permissions of the persistent sessions that are members of shared subscriptions. Each message needs them, and it
/// takes long to find the access rules for a client.
#[derive(Debug, Default)]
pub(crate) struct StoredRights(RwLock<Known>);

/// Puts the users, rules and bans in this node's replica into force, and returns whether it could.
pub(crate) type AccessRefresh = OnceLock<Box<dyn Fn() -> bool + Send + Sync>>;

#[derive(Debug, Default)]
struct Known {
    /// Value of [`mqtt_auth::Access::generation_of_all`] for these permissions.
    generation: u64,
    clients: HashMap<ClientKey, (ByteString, SessionRules, Vec<Permissions>)>,
}

/// Returns whether no listener admits a client with these permissions.
fn is_shut_out(rights: &[Permissions]) -> bool {
    !rights.iter().any(Permissions::may_connect)
}

/// Decision of one node about a will. Among the nodes that are asked, the greatest one applies: listeners with the same
/// name may have different CAs and users, and only a node that knows the client's CA can tell that it is revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Verdict {
    /// Whether the node trusts the CA of the client or has trusted it. True for a client without a certificate.
    pub(super) knows_certificate: bool,
    pub(super) allows: bool,
}

impl Node {
    /// Sets the function that puts the users, rules and bans in this node's replica into force, and returns whether it
    /// could. Only the first call has an effect.
    pub fn refresh_access_with(&self, refresh: impl Fn() -> bool + Send + Sync + 'static) {
        drop(self.access_refresh.set(Box::new(refresh)));
    }

    /// Puts all access changes into force that this node's replica has applied. Returns false if they can't be read.
    pub fn refresh_access(&self) -> bool {
        self.access_refresh.get().is_none_or(|refresh| refresh())
    }

    /// Sets the function that returns whether all access changes in this node's replica are in force. It must be
    /// cheap. Only the first call has an effect.
    pub fn check_access_with(&self, is_in_force: impl Fn() -> bool + Send + Sync + 'static) {
        drop(self.access_check.set(Box::new(is_in_force)));
    }

    /// Like [`Self::refresh_access`], but takes no lock if there is nothing to do.
    pub(crate) fn refresh_access_if_behind(&self) -> bool {
        self.access_check.get().is_none_or(|is_in_force| is_in_force()) || self.refresh_access()
    }

    /// Records how many committed changes of users, rules, bans and tenants are in force on this node. Batches carry
    /// the number, so that their receiver notices if it is behind. It must be 0 while a node may run release 0.3.0.
    pub fn set_access_changes(&self, changes: u64) {
        self.access_changes.store(changes, Ordering::Release);
    }

    pub(crate) fn access_changes(&self) -> u64 {
        self.access_changes.load(Ordering::Acquire)
    }

    /// Records in the will of a new connection what [`Self::may_publish_will`] needs to know about its client.
    /// `sent_user` is the username in CONNECT, if it is not the verified one.
    pub(crate) fn record_will_rights(
        &self,
        client: &Principal,
        sent_user: Option<&str>,
        peer: &Peer,
        will: &mut PendingWill,
    ) {
        if let Some(rules) = self.access.will_rules(client, &will.message) {
            let (name_tag, listener) = (name_tag(client), self.access.listener_tag(&peer.listener));
            Arc::make_mut(&mut will.message).expires_at = Some(WillRights { rules, name_tag, listener }.encode());
        }
        // A JWT is a secret, and is not stored.
        will.sender.username = sent_user.filter(|name| without_jwt(name) == *name).unwrap_or_default().into();
        // A bridge has no address.
        will.sender.address = Some(peer.addr.ip()).filter(|address| !address.is_unspecified());
        // A will without a delay waits too, after a shutdown or a crash. The TLS handshake limits a chain to 64 KiB.
        if let Some(tls) = &peer.tls {
            will.sender.certificates = tls.chain().map(Bytes::copy_from_slice).collect();
        }
    }

    /// Returns the stored form of the rules for the will of a client that has re-authenticated. `is_allowed` tells
    /// whether its new permissions allow the will.
    pub(crate) fn renewed_will_rules(
        &self,
        client: &Principal,
        peer: &Peer,
        will: &Message,
        is_allowed: bool,
    ) -> Option<WallMs> {
        let (rules, listener) = (self.access.will_rules(client, will)?, self.access.listener_tag(&peer.listener));
        // Rules that deny the will on every node are kept, because an operator may change them.
        let is_accurate = is_allowed || !self.access.allows_will(client, rules, listener, will);
        let rules = if is_accurate { rules } else { WillRules::Denied };
        Some(WillRights { rules, name_tag: name_tag(client), listener }.encode())
    }

    /// Returns whether a client may publish its will now. Its permissions may have changed since its CONNECT. Fails if
    /// only another node knows, and does not answer.
    pub(crate) async fn may_publish_will(&self, client: &ClientKey, will: &PendingWill) -> Result<bool, InboxError> {
        let PendingWill { message, owner, sender, .. } = will;
        let here = || self.judge_will(client, owner, message, &sender.certificates);
        let verdict = match (!self.lacks_listener_of(message)).then(here) {
            Some(verdict) if verdict.knows_certificate => verdict,
            Some(_) => self.ask_listener(client, will).await?.into_iter().fold(here(), Ord::max),
            None => match self.ask_listener(client, will).await? {
                // Another listener of this node may have the CA.
                Some(there) if !there.knows_certificate && self.is_certificate_revoked(will) => return Ok(false),
                there => there.unwrap_or_else(here),
            },
        };
        let ban = self.bans.find(&client.tenant, "", &[&sender.username], sender.address, self.calendar.wall());
        Ok(ban.is_none() && verdict.allows)
    }

    /// Checks a will of the user `owner` against the CAs, users, rules and bans of this node.
    pub(super) fn judge_will(
        &self,
        client: &ClientKey,
        owner: &ByteString,
        will: &Message,
        chain: &[Bytes],
    ) -> Verdict {
        let chain = StoredChain::new(&self.tls, chain);
        let allows = !chain.is_revoked() && self.rules_allow_will(client, owner, will);
        Verdict { knows_certificate: !chain.is_foreign(), allows }
    }

    /// Returns whether a will records a listener that this node does not have.
    pub(crate) fn lacks_listener_of(&self, will: &Message) -> bool {
        WillRights::of(will).is_some_and(|rights| self.access.lacks_listener(rights.listener))
    }

    /// Returns whether the users, rules and bans of this node allow a will of the user `owner`.
    pub(crate) fn rules_allow_will(&self, client: &ClientKey, owner: &ByteString, will: &Message) -> bool {
        match WillRights::of(will) {
            Some(WillRights { rules, name_tag, listener }) => {
                let names = self.will_authors(client, owner, rules, name_tag);
                names.iter().any(|it| self.access.allows_will(it, rules, listener, will)) && !self.are_banned(names)
            }
            None => {
                let names = self.prefer_listed(self.principals(client, owner));
                names.iter().any(|it| self.access.allows_will_without_rules(it, will)) && !self.are_banned(names)
            }
        }
    }

    /// Returns whether a will is cancelled because its client's certificate was revoked, or has lost its CA.
    pub fn is_certificate_revoked(&self, will: &PendingWill) -> bool {
        StoredChain::new(&self.tls, &will.sender.certificates).is_revoked()
    }

    /// Ties the will of a cluster user to the name that has set it, instead of the user's incarnation. Returns false if
    /// that user was removed, which cancels the will. `incarnation` looks up a user of the client's tenant. If that
    /// fails, the will stays as it is.
    pub fn tie_to_author<E>(
        &self,
        client: &ClientKey,
        will: &mut PendingWill,
        incarnation: impl Fn(&str) -> Result<Option<u64>, E>,
    ) -> bool {
        let Some(rights @ WillRights { rules: WillRules::ClusterUser(_), .. }) = WillRights::of(&will.message) else {
            return true;
        };
        let mut is_unknown = false;
        for name in self.principals(client, &will.owner) {
            match name.user.as_deref().map(&incarnation) {
                Some(Ok(Some(found))) if WillRules::of_cluster_user(found) == rights.rules => {
                    let tied = WillRights { rules: WillRules::Listed, name_tag: name_tag(&name), ..rights };
                    Arc::make_mut(&mut will.message).expires_at = Some(tied.encode());
                    return true;
                }
                found => is_unknown |= matches!(found, Some(Err(_))),
            }
        }
        is_unknown
    }

    /// Returns the client under the name with which it has set its will, or under several if the will doesn't tell.
    /// The other names of a renamed user must not get the will past a rule or a ban.
    fn will_authors(&self, client: &ClientKey, owner: &ByteString, rules: WillRules, tag: u32) -> Vec<Principal> {
        let mut names = self.principals(client, owner);
        if let WillRules::ClusterUser(incarnation) = rules {
            names.retain(|it| self.access.has_cluster_user(it, incarnation));
        } else if names.iter().any(|it| name_tag(it) == tag) {
            // A node without users counts every client as anonymous too.
            names.retain(|it| it.user.is_none() || name_tag(it) == tag);
        } else if rules == WillRules::Listed {
            names = self.prefer_listed(names);
        }
        names
    }

    /// Returns those names of a user that a provider lists, or all if it lists none. With JWTs or a service, any name
    /// may exist, so a removed one would count for ever.
    fn prefer_listed(&self, mut names: Vec<Principal>) -> Vec<Principal> {
        if names.len() > 1 && names.iter().any(|it| self.access.is_listed(it)) {
            names.retain(|it| self.access.is_listed(it));
        }
        names
    }

    /// Returns whether the client of a persistent session is banned, or is offline and can't log in.
    pub(crate) fn is_session_banned(&self, tenant: &TenantId, client: &ClientId, incarnation: u64) -> bool {
        let id = ClientKey { tenant: tenant.clone(), client: client.clone() };
        let is_connected = self.is_connected(tenant, client);
        if is_connected && self.bans.is_empty() {
            return false;
        }
        self.ownership(&id, incarnation).is_some_and(|session| {
            self.is_banned(&id, &session.owner) || !is_connected && self.check_receiver(&id, &session, is_shut_out)
        })
    }

    /// Returns whether an offline session is certain to lose a shared subscription when its client returns.
    pub(crate) fn is_revoked_member(&self, tenant: &TenantId, member: &InboxMatch, shared: &SharedFilter) -> bool {
        let id = ClientKey { tenant: tenant.clone(), client: member.client.clone() };
        let session = self.ownership(&id, member.incarnation).filter(|it| it.rules != SessionRules::OfLogin);
        let filter = SubscriptionFilter::Shared(shared.clone());
        let revokes = |it: &Permissions| !it.may_connect() || it.revokes(&filter, member.options.qos);
        session.is_some_and(|session| {
            self.check_receiver(&id, &session, |rights| !is_shut_out(rights) && rights.iter().all(revokes))
                && !self.is_connected(tenant, &id.client)
        })
    }

    /// Returns false only if it is certain that a client with a persistent session may not receive messages of a topic.
    /// Otherwise the client's connection decides. A ban only delays messages, and if this node doesn't admit the
    /// client, another node may, now or later.
    pub(crate) fn may_receive(
        &self,
        tenant: &TenantId,
        client: &ClientId,
        incarnation: u64,
        topic: &TopicName,
    ) -> bool {
        let id = ClientKey { tenant: tenant.clone(), client: client.clone() };
        let Some(mut session) = self.ownership(&id, incarnation) else { return true };
        if session.rules == SessionRules::OfLogin {
            return true;
        }
        // A login during an upgrade records no rules. Denied messages can't pile up while its connection lasts.
        if session.rules == SessionRules::Unknown && self.is_connected(tenant, client) {
            session.rules = SessionRules::OfLogin;
        }
        let allows = |rights: &[Permissions]| is_shut_out(rights) || rights.iter().any(|it| it.may_receive(topic));
        // A connection that changes the rules of a session sets its routes again, see `Shard::renew_routes`.
        let is_outdated = || self.inbox.is_spread() && self.dist.has_newer_connection(&id, session.version.into());
        self.check_receiver(&id, &session, allows) || is_outdated()
    }

    /// Returns the latest connection of the session with this number. With several ranges, this node's routes can be
    /// ahead of its sessions, so it may know no session yet, or an earlier one, which belonged to someone else.
    fn ownership(&self, id: &ClientKey, incarnation: u64) -> Option<Ownership> {
        self.inbox.ownership(id).filter(|session| session.version.incarnation == incarnation)
    }

    /// Calls `check` with the permissions of a session's client at each listener, even if that refuses it now.
    fn check_receiver(&self, id: &ClientKey, session: &Ownership, check: impl Fn(&[Permissions]) -> bool) -> bool {
        let generation = self.access.generation_of_all();
        {
            let known = self.rights.0.read();
            if known.generation == generation
                && let Some((owner, rules, rights)) = known.clients.get(id)
                && (owner, *rules) == (&session.owner, session.rules)
            {
                return check(rights);
            }
        }
        let (access, mut names) = (&self.access, self.principals(id, &session.owner));
        // Any user may resume an anonymous session. One must if passwords are mandatory, and an imported session may
        // only have lost its username.
        if !access.accepts_anonymous_anywhere() || session.rules == SessionRules::Unknown && access.has_users() {
            names.retain(|it| it.user.is_some());
        }
        let is_by_name = matches!(session.rules, SessionRules::OfOwner | SessionRules::OfListedOwner);
        // With Mosquitto's rules, a subscription to `#` would otherwise fill its queue with denied messages.
        let may_have_rules = session.rules == SessionRules::OfLogin || !is_by_name && !access.accepts_wide_filters();
        let of_name = |it: Principal| {
            if session.rules == SessionRules::OfListedOwner && it.user.is_some() {
                return access.by_account(&it);
            }
            let stored = if is_by_name { access.by_name(&it) } else { access.of_stored(&it) };
            [stored, access.of_unlisted(&it, may_have_rules)].concat()
        };
        let rights: Vec<_> = names.into_iter().flat_map(of_name).collect();
        let result = check(&rights);
        let mut known = self.rights.0.write();
        if known.generation != generation || known.clients.len() >= CLIENTS_MAX {
            *known = Known { generation, clients: HashMap::new() };
        }
        known.clients.insert(id.clone(), (session.owner.clone(), session.rules, rights));
        result
    }

    /// Returns the client under each name that the user `owner` can have. A node without users counts it as anonymous
    /// too, unless a listener of another node has users.
    pub fn principals(&self, client: &ClientKey, owner: &ByteString) -> Vec<Principal> {
        let (tenant, id) = (&client.tenant, &client.client);
        let principal = |user| Principal { tenant: tenant.clone(), user, client: id.clone(), accepted: None };
        let is_gone = |name: &str| self.access.tenant_lacks_user(tenant, name);
        let is_possible = |user: &Option<_>| user.is_some() || owner.is_empty() || !self.access.has_users_elsewhere();
        self.owners.names(tenant, owner, is_gone).into_iter().filter(is_possible).map(principal).collect()
    }

    /// Returns whether a session that is stored under the name `owner` belongs to the user of a client.
    pub(crate) fn is_owner(&self, client: &Principal, owner: &str) -> bool {
        let is_gone = |name: &str| self.access.tenant_lacks_user(&client.tenant, name);
        client.user.as_ref().is_some_and(|user| self.owners.owns(&client.tenant, user, owner, is_gone))
    }

    /// Returns the owner under which to import a session of `owner`. That is the owner of the client's session in this
    /// cluster, if every client that can resume that session could have resumed the imported one too.
    pub fn owner_for_import(&self, id: &ClientKey, owner: &ByteString) -> ByteString {
        let (may_adopt, has_users) = (self.access.may_adopt_anonymous_everywhere(), self.access.has_users_elsewhere());
        let takes_over = |current: &ByteString| match self.owners.adopts(current, may_adopt, has_users) {
            Adopts::Anybodys => true,
            Adopts::Anonymous if owner.is_empty() => true,
            Adopts::Anonymous | Adopts::Nobodys => {
                let names = self.principals(id, current);
                !names.is_empty() && names.iter().all(|it| self.is_owner(it, owner))
            }
        };
        self.inbox.owner(id).filter(takes_over).unwrap_or_else(|| owner.clone())
    }

    /// Returns whether two different [owners](crate::tenants::owners::Owners::owner) are names of one renamed user.
    pub(crate) fn is_renamed_user(&self, tenant: &TenantId, owner: &str, other: &str) -> bool {
        let is_gone = |name: &str| self.access.tenant_lacks_user(tenant, name);
        let owns_other = |user: &UserName| self.owners.owns(tenant, user, other, is_gone);
        owner != other && self.owners.names(tenant, owner, is_gone).iter().flatten().any(owns_other)
    }

    /// Returns whether a client's persistent session belongs to a user who was merged with its own one, `owner`. The
    /// client could replace that user's connection, but would then be refused the session.
    pub(crate) fn is_session_of_merged_user(&self, client: &Principal, id: &ClientKey, owner: &str) -> bool {
        let is_foreign =
            |stored: ByteString| self.is_renamed_user(&id.tenant, owner, &stored) && !self.is_owner(client, &stored);
        self.owners.has_renames() && self.inbox.is_persistent(id) && self.inbox.owner(id).is_some_and(is_foreign)
    }

    /// Returns whether an operator has banned a client, or the user to whom its session belongs.
    fn is_banned(&self, client: &ClientKey, owner: &ByteString) -> bool {
        !self.bans.is_empty() && self.are_banned(self.prefer_listed(self.principals(client, owner)))
    }

    /// Returns whether bans keep out a client that has any of these names.
    fn are_banned(&self, names: Vec<Principal>) -> bool {
        let now = self.calendar.wall();
        let (banned, others): (Vec<_>, Vec<_>) = names.into_iter().partition(|it| {
            let user = it.user.as_deref().unwrap_or_default();
            self.bans.find(&it.tenant, it.client.as_str(), &[user], None, now).is_some()
        });
        // A renamed user may still log in with its other name.
        let may_log_in =
            |it: &Principal| it.user.is_some() && self.access.of_stored(it).iter().any(Permissions::may_connect);
        !banned.is_empty() && !others.iter().any(may_log_in)
    }
}
