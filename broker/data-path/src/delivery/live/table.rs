//! Subscriptions of the clients that are connected to this node and have no persistent session, with an index that
//! finds the subscribers of a topic.

use super::group::{Group, Member};
use super::subscribers::Subscribers;
use super::{SessionRef, Target, merge_overlapping};
use base_types::{Message, QoS, SharedFilter, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName};
use inbox_api::SubscriptionCount;
use mqtt_auth::{Access, Principal};
use retain_store::api::Position;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::RandomState;
use std::sync::atomic::{AtomicU64, Ordering};
use topic_trie::TopicTrie;

/// Subscriptions on this node that end with their connection, by tenant. The subscriptions of persistent sessions are
/// in a replicated store.
#[derive(Debug, Default)]
pub struct LiveTable {
    tenants: HashMap<TenantId, Tenant, foldhash::fast::RandomState>,
    /// Subscriptions to streams. They match no messages here, and only count toward the quota of their tenant.
    streams: HashMap<TenantId, HashSet<(SessionRef, String)>>,
    /// Hasher that chooses the member for each publisher in ordered shared subscriptions (`$oshare`).
    ordered: RandomState,
    subscriptions: SubscriptionCount,
    /// Sequence number of the last message that reached this node through the store of the retained messages
    /// ([`Matching::Ordered`]). See [`LiveTable::begin`].
    position: AtomicU64,
}

/// Path on which a message reaches its subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Matching {
    /// Message that goes directly from its publisher to the subscribers.
    Direct,
    /// Message that passes through the store of the retained messages. Each node delivers it to its own subscribers, in
    /// the commit order of that store, which is the same on all nodes ([`retain_store::RetainStore::publish`]).
    Ordered,
}

#[derive(Debug, Default)]
struct Tenant {
    filters: TopicTrie<Subscribers>,
    groups: HashMap<SharedFilter, Group, foldhash::fast::RandomState>,
    subscriptions: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Subscriber {
    pub(super) session: SessionRef,
    options: SubscriptionOptions,
    /// Whether the subscription already gets the messages that pass through the store of the retained messages
    /// ([`Matching::Ordered`]). [`LiveTable::begin`] sets this.
    has_begun: bool,
}

/// Outcome of [`LiveTable::add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Added {
    /// Whether the session had this subscription already. Then its options were replaced.
    pub(crate) existed: bool,
}

/// Outcome of [`LiveTable::remove`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Removed {
    /// Whether the session had this subscription.
    pub(crate) existed: bool,
    /// Whether the removed subscription was the last one to this filter on this node. Then the replicated route from
    /// the filter to this node must be removed too.
    pub(crate) last: bool,
}

impl LiveTable {
    pub(crate) fn subscription_count(&self) -> SubscriptionCount {
        self.subscriptions
    }

    pub(crate) fn subscriptions_of(&self, tenant: &TenantId) -> u64 {
        let to_streams = self.streams.get(tenant).map_or(0, |streams| streams.len() as u64);
        self.tenants.get(tenant).map_or(0, |of_tenant| of_tenant.subscriptions) + to_streams
    }

    /// Returns each tenant that has subscriptions, with their number.
    pub fn subscriptions_by_tenant(&self) -> Vec<(TenantId, u64)> {
        let tenants = self.tenants.keys().chain(self.streams.keys().filter(|it| !self.tenants.contains_key(*it)));
        tenants.map(|tenant| (tenant.clone(), self.subscriptions_of(tenant))).collect()
    }

    /// Counts a subscription to a stream, until [`Self::remove`].
    pub(crate) fn add_stream(&mut self, tenant: &TenantId, filter: &SubscriptionFilter, session: SessionRef) {
        self.streams.entry(tenant.detached()).or_default().insert((session, filter.to_text()));
    }

    /// Returns all topic filters with a subscription, each once.
    pub fn filters(&self) -> Vec<(TenantId, SubscriptionFilter)> {
        let of_tenant = |(tenant, table): (&TenantId, &Tenant)| {
            let normal = table.filters.iter().map(|(filter, _)| SubscriptionFilter::Normal(filter));
            let shared = table.groups.keys().map(|shared| SubscriptionFilter::Shared(shared.clone()));
            normal.chain(shared).map(|filter| (tenant.clone(), filter)).collect::<Vec<_>>()
        };
        self.tenants.iter().flat_map(of_tenant).collect()
    }

    /// Adds or replaces a subscription of the client `principal`.
    pub(crate) fn add(
        &mut self,
        tenant: &TenantId,
        filter: &SubscriptionFilter,
        session: SessionRef,
        options: SubscriptionOptions,
        principal: &Principal,
    ) -> Added {
        if !self.tenants.contains_key(tenant) {
            self.tenants.insert(tenant.detached(), Tenant::default());
        }
        let Some(of_tenant) = self.tenants.get_mut(tenant) else { return Added { existed: false } };
        let subscriber = Subscriber::new(session, options);
        let existed = match filter {
            SubscriptionFilter::Normal(filter) => {
                let subscribers = of_tenant.filters.get_or_insert_with(filter, Subscribers::default);
                match subscribers.get_mut(session) {
                    Some(there) => {
                        there.options = options;
                        true
                    }
                    None => {
                        subscribers.add(subscriber);
                        false
                    }
                }
            }
            SubscriptionFilter::Shared(shared) => {
                let group = of_tenant.groups.entry(shared.clone()).or_insert_with(|| Group::new(tenant, shared));
                match group.find(session) {
                    Some(there) => {
                        there.subscriber = subscriber;
                        true
                    }
                    None => {
                        group.members.push(Member::new(subscriber, principal));
                        false
                    }
                }
            }
        };
        if !existed {
            self.subscriptions.add(filter);
            of_tenant.subscriptions += 1;
        }
        Added { existed }
    }

    /// Replaces what a shared subscription knows about the login of a client, which has authenticated again.
    pub(crate) fn renew(&mut self, shared: &SharedFilter, session: SessionRef, principal: &Principal) {
        let group = self.tenants.get_mut(&principal.tenant).and_then(|of_tenant| of_tenant.groups.get_mut(shared));
        if let Some(member) = group.and_then(|group| group.find(session)) {
            member.renew(principal);
        }
    }

    /// Returns the options of a subscription.
    pub(crate) fn options(
        &self,
        tenant: &TenantId,
        filter: &SubscriptionFilter,
        session: SessionRef,
    ) -> Option<SubscriptionOptions> {
        let of_tenant = self.tenants.get(tenant)?;
        let found = match filter {
            SubscriptionFilter::Normal(filter) => of_tenant.filters.get(filter)?.get(session),
            SubscriptionFilter::Shared(shared) => {
                of_tenant.groups.get(shared)?.subscribers().find(|subscriber| subscriber.session == session)
            }
        };
        found.map(|subscriber| subscriber.options)
    }

    /// Returns the sessions with at least one subscription that matches a topic. Shared subscriptions count too.
    pub(crate) fn subscribers(&self, tenant: &TenantId, topic: &TopicName) -> BTreeSet<SessionRef> {
        let Some(of_tenant) = self.tenants.get(tenant) else { return BTreeSet::new() };
        let mut found = BTreeSet::new();
        of_tenant.filters.for_each_match(topic.as_str(), |subscribers| {
            subscribers.for_each(|subscriber| _ = found.insert(subscriber.session));
        });
        let groups = of_tenant.groups.iter().filter(|(shared, _)| shared.filter.matches(topic));
        found.extend(groups.flat_map(|(_, group)| group.subscribers().map(|s| s.session)));
        found
    }

    /// Begins new subscriptions of a session: they receive each further matching message that reaches this node through
    /// the store of the retained messages ([`Matching::Ordered`]). Returns the sequence number of the last message that
    /// they don't receive. The client gets that message and earlier ones only if they are retained.
    ///
    /// If `at` is given, but another message has reached this node after the one with this sequence number, this
    /// function changes nothing and returns `None`.
    pub(crate) fn begin(
        &mut self,
        tenant: &TenantId,
        filters: &[SubscriptionFilter],
        session: SessionRef,
        at: Option<Position>,
    ) -> Option<Position> {
        let position = self.position();
        if at.is_some_and(|at| at != position) {
            return None;
        }
        if let Some(of_tenant) = self.tenants.get_mut(tenant) {
            for filter in filters {
                if let SubscriptionFilter::Normal(filter) = filter
                    && let Some(subscriber) = of_tenant.filters.get_mut(filter).and_then(|it| it.get_mut(session))
                {
                    subscriber.has_begun = true;
                }
            }
        }
        Some(position)
    }

    /// Returns the sequence number of the last message that reached this node through the store of the retained
    /// messages.
    pub(crate) fn position(&self) -> Position {
        Position(self.position.load(Ordering::Acquire))
    }

    /// Sets the sequence number of the last message that reached this node through the store of the retained messages.
    /// The caller must find the subscribers of all messages up to this one before it unlocks this table.
    pub(crate) fn advance_to(&self, position: Position) {
        self.position.fetch_max(position.0, Ordering::AcqRel);
    }

    pub(crate) fn remove(&mut self, tenant: &TenantId, filter: &SubscriptionFilter, session: SessionRef) -> Removed {
        let nothing = Removed { existed: false, last: false };
        if filter.stream().is_some()
            && let Some(streams) = self.streams.get_mut(tenant)
        {
            let existed = streams.remove(&(session, filter.to_text()));
            if streams.is_empty() {
                self.streams.remove(tenant);
            }
            return Removed { existed, last: false };
        }
        let Some(of_tenant) = self.tenants.get_mut(tenant) else { return nothing };
        let removed = match filter {
            SubscriptionFilter::Normal(filter) => {
                let Some(subscribers) = of_tenant.filters.get_mut(filter) else { return nothing };
                if !subscribers.remove(session) {
                    return nothing;
                }
                let last = subscribers.is_empty();
                if last {
                    of_tenant.filters.remove(filter);
                }
                Removed { existed: true, last }
            }
            SubscriptionFilter::Shared(shared) => {
                let Some(group) = of_tenant.groups.get_mut(shared) else { return nothing };
                let Some(at) = group.subscribers().position(|s| s.session == session) else { return nothing };
                group.members.remove(at);
                let last = group.members.is_empty();
                if last {
                    of_tenant.groups.remove(shared);
                }
                Removed { existed: true, last }
            }
        };
        self.subscriptions.remove(filter);
        of_tenant.subscriptions -= 1;
        if of_tenant.subscriptions == 0 {
            self.tenants.remove(tenant);
        }
        removed
    }

    /// Adds to `into` each session that gets `message` through a subscription that is not shared, once each. Leaves out
    /// subscriptions with No Local if they belong to the publisher's session `from`.
    pub(crate) fn matches(
        &self,
        tenant: &TenantId,
        message: &Message,
        from: Option<SessionRef>,
        matching: Matching,
        into: &mut Vec<Target>,
    ) {
        let Some(of_tenant) = self.tenants.get(tenant) else { return };
        let start = into.len();
        let mut lists = 0;
        of_tenant.filters.for_each_match(message.topic.as_str(), |subscribers| {
            lists += 1;
            subscribers.for_each(|s| {
                let is_own = s.options.no_local && from == Some(s.session);
                if !is_own && (matching == Matching::Direct || s.has_begun) {
                    into.push(s.target(message.qos, message.retain));
                }
            });
        });
        // Each filter lists a session once, so only a message that matches several filters can have duplicates.
        if lists > 1 {
            merge_overlapping(into, start);
        }
    }

    /// Returns whether [`Self::matches`] would find a session for `message`.
    pub(crate) fn has_subscriber(&self, tenant: &TenantId, message: &Message, from: Option<SessionRef>) -> bool {
        let mut found = false;
        if let Some(of_tenant) = self.tenants.get(tenant) {
            of_tenant.filters.for_each_match(message.topic.as_str(), |subscribers| {
                found = found || subscribers.any(|s| !(s.options.no_local && from == Some(s.session)));
            });
        }
        found
    }

    /// Chooses the member of a shared subscription that gets a message, among the sessions in this table that the
    /// access rules allow to receive it. The members take turns, but an ordered group (`$oshare`) always has the same
    /// member for a publisher.
    pub(crate) fn pick(
        &self,
        tenant: &TenantId,
        shared: &SharedFilter,
        message: &Message,
        access: &Access,
    ) -> Option<Target> {
        self.tenants.get(tenant)?.groups.get(shared)?.pick(shared.mode, message, access, &self.ordered)
    }

    /// Returns whether [`Self::pick`] would find a member, without taking a turn.
    pub(crate) fn has_member_for(
        &self,
        tenant: &TenantId,
        shared: &SharedFilter,
        message: &Message,
        access: &Access,
    ) -> bool {
        self.tenants.get(tenant).and_then(|t| t.groups.get(shared)).is_some_and(|g| g.has_member_for(message, access))
    }

    /// Returns how many members of a shared subscription are in this table.
    pub(crate) fn member_count(&self, tenant: &TenantId, shared: &SharedFilter) -> usize {
        self.tenants.get(tenant).and_then(|t| t.groups.get(shared)).map_or(0, |g| g.members.len())
    }
}

impl Subscriber {
    pub(super) fn new(session: SessionRef, options: SubscriptionOptions) -> Self {
        Self { session, options, has_begun: false }
    }

    pub(super) fn target(&self, published: QoS, retain: bool) -> Target {
        Target::new(self.session, self.options, published, retain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::ClientId;
    use bytes::Bytes;
    use bytestring::ByteString;
    use mqtt_auth::AccessConfig;

    fn session(slot: u32) -> SessionRef {
        SessionRef { shard: 0, slot, generation: 0 }
    }

    fn filter(text: &'static str) -> SubscriptionFilter {
        SubscriptionFilter::parse(&ByteString::from_static(text)).unwrap()
    }

    fn options(qos: QoS, identifier: u32) -> SubscriptionOptions {
        SubscriptionOptions { qos, identifier: Some(identifier), ..SubscriptionOptions::default() }
    }

    fn message(topic: &'static str) -> Message {
        Message {
            topic: TopicName::new(topic).unwrap(),
            payload: Bytes::new(),
            qos: QoS::ExactlyOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        }
    }

    fn principal() -> Principal {
        Principal { tenant: TenantId::default(), user: None, client: ClientId::new("c").unwrap(), accepted: None }
    }

    fn matches(table: &LiveTable, topic: &'static str, from: Option<SessionRef>) -> Vec<Target> {
        let mut into = Vec::new();
        table.matches(&TenantId::default(), &message(topic), from, Matching::Direct, &mut into);
        into
    }

    #[test]
    fn overlapping_filters_give_one_copy_with_all_identifiers_and_the_highest_qos() {
        let mut table = LiveTable::default();
        let tenant = TenantId::default();
        table.add(&tenant, &filter("a/+"), session(1), options(QoS::AtMostOnce, 1), &principal());
        table.add(&tenant, &filter("a/#"), session(1), options(QoS::ExactlyOnce, 2), &principal());
        table.add(&tenant, &filter("a/b"), session(2), options(QoS::AtLeastOnce, 3), &principal());
        let mut got = matches(&table, "a/b", None);
        got.sort_by_key(|t| t.session);
        assert_eq!(got.len(), 2);
        assert_eq!((got[0].session, got[0].qos), (session(1), QoS::ExactlyOnce));
        let mut identifiers = got[0].identifiers.to_vec();
        identifiers.sort_unstable();
        assert_eq!(identifiers, [1, 2]);
        assert_eq!(got[1].session, session(2));
    }

    #[test]
    fn no_local_leaves_the_publisher_out() {
        let mut table = LiveTable::default();
        let own = SubscriptionOptions { no_local: true, ..SubscriptionOptions::default() };
        table.add(&TenantId::default(), &filter("x"), session(1), own, &principal());
        assert!(matches(&table, "x", Some(session(1))).is_empty());
        assert_eq!(matches(&table, "x", Some(session(2))).len(), 1);
    }

    #[test]
    fn remove_reports_the_last_subscription_to_a_filter() {
        let mut table = LiveTable::default();
        let tenant = TenantId::default();
        for slot in [1, 2] {
            assert!(
                !table.add(&tenant, &filter("x"), session(slot), options(QoS::AtMostOnce, 1), &principal()).existed
            );
        }
        assert!(table.add(&tenant, &filter("x"), session(2), options(QoS::AtMostOnce, 1), &principal()).existed);
        assert_eq!(table.subscription_count().all, 2);
        assert_eq!(table.remove(&tenant, &filter("x"), session(1)), Removed { existed: true, last: false });
        assert_eq!(table.remove(&tenant, &filter("x"), session(1)), Removed { existed: false, last: false });
        assert_eq!(table.remove(&tenant, &filter("x"), session(2)), Removed { existed: true, last: true });
        assert_eq!(table.subscription_count().all, 0);
    }

    #[test]
    fn a_group_takes_turns_and_an_ordered_one_sticks_to_the_publisher() {
        let mut table = LiveTable::default();
        let tenant = TenantId::default();
        let access = Access::open(AccessConfig::default()).unwrap();
        let any = filter("$share/g/x");
        let ordered = filter("$oshare/g/x");
        for slot in 0..4 {
            table.add(&tenant, &any, session(slot), options(QoS::AtMostOnce, 1), &principal());
            table.add(&tenant, &ordered, session(slot), options(QoS::AtMostOnce, 1), &principal());
        }
        let pick = |f: &SubscriptionFilter, publisher: &'static str| {
            let SubscriptionFilter::Shared(shared) = f else { panic!("not shared") };
            let message = Message { publisher: Some(ClientId::new(publisher).unwrap()), ..message("x") };
            table.pick(&tenant, shared, &message, &access).unwrap().session.slot
        };
        let turns: Vec<u32> = (0..8).map(|_| pick(&any, "p")).collect();
        assert_eq!(turns, [0, 1, 2, 3, 0, 1, 2, 3]);
        assert!((0..8).map(|_| pick(&ordered, "p")).all(|slot| slot == pick(&ordered, "p")));
    }
}
