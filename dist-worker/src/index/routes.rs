//! Compact set of the subscribers of one topic filter, for the index of subscription routes.

use crate::api::{GroupMatch, InboxMatch, Matches, Receiver, Route, StreamMatch};
use crate::clients::Clients;
use base_types::{ClientId, NodeRun, SharedFilter, SharedMode, SubscriptionFilter, SubscriptionOptions};
use bytestring::ByteString;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

/// Receivers of one topic filter. For most filters this is a single persistent session, and the value then takes only
/// 32 bytes of memory.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    inboxes: Inboxes,
    more: Option<Box<Rare>>,
}

/// Receivers that few filters have: nodes with non-persistent sessions, groups of shared subscriptions, and streams.
#[derive(Debug, Default)]
struct Rare {
    nodes: BTreeSet<NodeRun>,
    groups: BTreeMap<(SharedMode, ByteString), Group>,
    streams: BTreeMap<String, Arc<StreamMatch>>,
}

impl Routes {
    pub(crate) fn is_empty(&self) -> bool {
        matches!(self.inboxes, Inboxes::None) && self.more.is_none()
    }

    /// Appends the persistent sessions to `sessions`, and all other receivers to `into`.
    pub(crate) fn append_to<T>(
        &self,
        clients: &Clients,
        into: &mut Matches,
        sessions: &mut Vec<T>,
        convert: impl Fn(InboxMatch) -> Option<T>,
    ) {
        if let Inboxes::Many(inboxes) = &self.inboxes {
            sessions.reserve(inboxes.len());
        }
        self.inboxes.for_each(|inbox| sessions.extend(inbox.found(clients).and_then(&convert)));
        let Some(more) = &self.more else { return };
        for node in &more.nodes {
            if !into.nodes.contains(node) {
                into.nodes.push(*node);
            }
        }
        into.groups.extend(more.groups.values().map(|group| group.found(clients)));
        for stream in more.streams.values() {
            if into.streams.iter().all(|known| known.name() != stream.name()) {
                into.streams.push(Arc::clone(stream));
            }
        }
    }

    /// Returns whether a persistent session is among the receivers, alone or in a group.
    pub(crate) fn has_session(&self, place: Place) -> bool {
        let mut groups = self.more.iter().flat_map(|more| more.groups.values());
        self.inboxes.contains(place) || groups.any(|group| group.inboxes.contains(place))
    }

    pub(crate) fn add(&mut self, route: &Route, clients: &mut Clients) {
        match (&route.filter, &route.receiver) {
            (_, Receiver::Stream(stream)) => {
                let found = Arc::new(StreamMatch::new((**stream).clone()));
                self.more.get_or_insert_default().streams.insert(stream.name.clone(), found);
            }
            (SubscriptionFilter::Normal(_), Receiver::Inbox { client, incarnation, options, .. }) => {
                self.inboxes.add(client, *incarnation, *options, clients);
            }
            (SubscriptionFilter::Normal(_), Receiver::Node(run)) => {
                self.more.get_or_insert_default().nodes.insert(*run);
            }
            (SubscriptionFilter::Shared(shared), receiver) => {
                let groups = &mut self.more.get_or_insert_default().groups;
                let key = (shared.mode, shared.group.clone());
                let group = match groups.get_mut(&key) {
                    Some(group) => group,
                    None => {
                        // Copy the texts: slices of the command would keep all of it in memory.
                        let filter = SubscriptionFilter::Shared(shared.clone()).detached();
                        let SubscriptionFilter::Shared(filter) = filter else { return };
                        groups.entry((filter.mode, filter.group.clone())).or_insert_with(|| Group::new(filter))
                    }
                };
                group.add(receiver, clients);
            }
        }
    }

    pub(crate) fn remove(&mut self, route: &Route, clients: &mut Clients) {
        match (&route.filter, &route.receiver) {
            (_, Receiver::Stream(stream)) => {
                if let Some(more) = &mut self.more {
                    more.streams.remove(&stream.name);
                }
            }
            (SubscriptionFilter::Normal(_), Receiver::Inbox { client, incarnation, .. }) => {
                self.inboxes.remove(client, *incarnation, clients);
            }
            (SubscriptionFilter::Normal(_), Receiver::Node(run)) => {
                if let Some(more) = &mut self.more {
                    more.nodes.remove(run);
                }
            }
            (SubscriptionFilter::Shared(shared), receiver) => {
                let key = (shared.mode, shared.group.clone());
                if let Some(more) = &mut self.more
                    && let Some(group) = more.groups.get_mut(&key)
                {
                    group.remove(receiver, clients);
                    if group.is_empty() {
                        more.groups.remove(&key);
                    }
                }
            }
        }
        if self
            .more
            .as_ref()
            .is_some_and(|more| more.nodes.is_empty() && more.groups.is_empty() && more.streams.is_empty())
        {
            self.more = None;
        }
    }
}

/// Members of a group of shared subscriptions, and the match result that all readers share.
#[derive(Debug)]
struct Group {
    filter: Arc<SharedFilter>,
    nodes: BTreeSet<NodeRun>,
    inboxes: Inboxes,
    turn: Arc<AtomicUsize>,
    /// Match result for all messages that match the group. A change of the group's members deletes the result, and the
    /// next matching message builds it again. So a thousand members can join the group one after another without a
    /// thousand results being built.
    found: OnceLock<GroupMatch>,
}

impl Group {
    fn new(filter: SharedFilter) -> Self {
        let (nodes, inboxes) = (BTreeSet::new(), Inboxes::None);
        Self { filter: Arc::new(filter), nodes, inboxes, turn: Arc::default(), found: OnceLock::new() }
    }

    fn is_empty(&self) -> bool {
        self.nodes.is_empty() && matches!(self.inboxes, Inboxes::None)
    }

    fn found(&self, clients: &Clients) -> GroupMatch {
        let make = || {
            let mut inboxes = Vec::new();
            self.inboxes.for_each(|inbox| inboxes.extend(inbox.found(clients)));
            let nodes = self.nodes.iter().copied().collect();
            let (filter, turn) = (Arc::clone(&self.filter), Arc::clone(&self.turn));
            GroupMatch { filter, nodes, inboxes: inboxes.into(), turn }
        };
        self.found.get_or_init(make).clone()
    }

    fn add(&mut self, receiver: &Receiver, clients: &mut Clients) {
        self.found.take();
        match receiver {
            Receiver::Node(run) => {
                self.nodes.insert(*run);
            }
            Receiver::Inbox { client, incarnation, options, .. } => {
                self.inboxes.add(client, *incarnation, *options, clients);
            }
            Receiver::Stream(_) => {}
        }
    }

    fn remove(&mut self, receiver: &Receiver, clients: &mut Clients) {
        self.found.take();
        match receiver {
            Receiver::Node(run) => {
                self.nodes.remove(run);
            }
            Receiver::Inbox { client, incarnation, .. } => self.inboxes.remove(client, *incarnation, clients),
            Receiver::Stream(_) => {}
        }
    }
}

/// Persistent sessions that have subscribed to a filter.
#[derive(Debug, Default)]
enum Inboxes {
    #[default]
    None,
    One(Inbox),
    /// At least two sessions. They are in the order in which the session store needs the receivers of a message,
    /// because sorting a million of them would block the publisher's thread for 0.1 s.
    #[expect(clippy::box_collection, reason = "this case is rare; without the box it would enlarge the common ones")]
    Many(Box<BTreeMap<Place, SubscriptionOptions>>),
}

/// Number of a session, and the number of its client in [`Clients`].
type Place = (u64, u32);

#[derive(Clone, Copy, Debug)]
struct Inbox {
    incarnation: u64,
    client: u32,
    options: SubscriptionOptions,
}

impl Inbox {
    fn at((incarnation, client): Place, options: SubscriptionOptions) -> Self {
        Self { incarnation, client, options }
    }

    fn place(&self) -> Place {
        (self.incarnation, self.client)
    }

    fn found(&self, clients: &Clients) -> Option<InboxMatch> {
        let client = clients.get(self.client)?.clone();
        Some(InboxMatch { client, incarnation: self.incarnation, options: self.options })
    }
}

impl Inboxes {
    fn contains(&self, place: Place) -> bool {
        match self {
            Self::None => false,
            Self::One(inbox) => inbox.place() == place,
            Self::Many(inboxes) => inboxes.contains_key(&place),
        }
    }

    fn for_each(&self, mut visit: impl FnMut(&Inbox)) {
        match self {
            Self::None => {}
            Self::One(inbox) => visit(inbox),
            Self::Many(inboxes) => inboxes.iter().for_each(|(place, options)| visit(&Inbox::at(*place, *options))),
        }
    }

    fn add(&mut self, client: &ClientId, incarnation: u64, options: SubscriptionOptions, clients: &mut Clients) {
        let inbox = Inbox { incarnation, client: clients.take(client), options };
        let replaced = match self {
            Self::None => {
                *self = Self::One(inbox);
                false
            }
            Self::One(one) if one.place() == inbox.place() => {
                *one = inbox;
                true
            }
            Self::One(one) => {
                *self = Self::Many(Box::new([*one, inbox].map(|inbox| (inbox.place(), inbox.options)).into()));
                false
            }
            Self::Many(inboxes) => inboxes.insert(inbox.place(), options).is_some(),
        };
        if replaced {
            clients.give_back(inbox.client);
        }
    }

    fn remove(&mut self, client: &ClientId, incarnation: u64, clients: &mut Clients) {
        let Some(number) = clients.find(client) else { return };
        let removed = match self {
            Self::One(one) if one.place() == (incarnation, number) => {
                *self = Self::None;
                true
            }
            Self::None | Self::One(_) => false,
            Self::Many(inboxes) => {
                let removed = inboxes.remove(&(incarnation, number)).is_some();
                if inboxes.len() == 1
                    && let Some((place, options)) = inboxes.pop_first()
                {
                    *self = Self::One(Inbox::at(place, options));
                }
                removed
            }
        };
        if removed {
            clients.give_back(number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_routes_of_a_filter_are_small() {
        assert_eq!(size_of::<Option<Routes>>(), 32);
    }
}
