//! Subscribers of one topic filter.

use super::SessionRef;
use super::table::Subscriber;
use std::collections::BTreeMap;

/// Maximum length of a list without order. It is quick to search, and takes less memory than a map.
const FEW: usize = 64;

/// Subscribers of one topic filter, each with another session. Most filters have a single subscriber.
#[derive(Debug, Default)]
pub(super) enum Subscribers {
    #[default]
    None,
    One(Subscriber),
    Few(Vec<Subscriber>),
    /// In a list, each of a hundred thousand clients with the same filter would be compared with all others when it
    /// subscribes and when it leaves. Nobody would receive messages meanwhile.
    Many(BTreeMap<SessionRef, Subscriber>),
}

impl Subscribers {
    pub(super) fn is_empty(&self) -> bool {
        matches!(self, Self::None)
    }

    #[inline]
    pub(super) fn for_each(&self, mut visit: impl FnMut(&Subscriber)) {
        match self {
            Self::None => {}
            Self::One(one) => visit(one),
            Self::Few(few) => few.iter().for_each(visit),
            Self::Many(many) => many.values().for_each(visit),
        }
    }

    pub(super) fn any(&self, is_it: impl FnMut(&Subscriber) -> bool) -> bool {
        match self {
            Self::None => false,
            Self::One(one) => std::slice::from_ref(one).iter().any(is_it),
            Self::Few(few) => few.iter().any(is_it),
            Self::Many(many) => many.values().any(is_it),
        }
    }

    pub(super) fn get(&self, session: SessionRef) -> Option<&Subscriber> {
        match self {
            Self::None => None,
            Self::One(one) => Some(one).filter(|one| one.session == session),
            Self::Few(few) => few.iter().find(|subscriber| subscriber.session == session),
            Self::Many(many) => many.get(&session),
        }
    }

    pub(super) fn get_mut(&mut self, session: SessionRef) -> Option<&mut Subscriber> {
        match self {
            Self::None => None,
            Self::One(one) => Some(one).filter(|one| one.session == session),
            Self::Few(few) => few.iter_mut().find(|subscriber| subscriber.session == session),
            Self::Many(many) => many.get_mut(&session),
        }
    }

    /// Adds a subscriber whose session is not among the others.
    pub(super) fn add(&mut self, new: Subscriber) {
        match self {
            Self::None => *self = Self::One(new),
            Self::One(one) => *self = Self::Few(vec![*one, new]),
            Self::Few(few) if few.len() < FEW => few.push(new),
            Self::Few(few) => *self = Self::Many(few.iter().chain([&new]).map(|it| (it.session, *it)).collect()),
            Self::Many(many) => _ = many.insert(new.session, new),
        }
    }

    /// Removes the subscriber with this session. Returns whether there was one.
    pub(super) fn remove(&mut self, session: SessionRef) -> bool {
        match self {
            Self::None => false,
            Self::One(one) if one.session != session => false,
            Self::One(_) => {
                *self = Self::None;
                true
            }
            Self::Few(few) => {
                let Some(at) = few.iter().position(|subscriber| subscriber.session == session) else { return false };
                few.swap_remove(at);
                if let [last] = few[..] {
                    *self = Self::One(last);
                } else if few.capacity() > 4 * few.len() {
                    few.shrink_to_fit();
                }
                true
            }
            Self::Many(many) => {
                let existed = many.remove(&session).is_some();
                // The list is much shorter than its maximum, so that it does not become a map again soon.
                if many.len() <= FEW / 2 {
                    *self = Self::Few(many.values().copied().collect());
                }
                existed
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::SubscriptionOptions;

    fn subscriber(slot: u32) -> Subscriber {
        Subscriber::new(SessionRef { shard: 0, slot, generation: 0 }, SubscriptionOptions::default())
    }

    fn slots(subscribers: &Subscribers) -> Vec<u32> {
        let mut slots = Vec::new();
        subscribers.for_each(|subscriber| slots.push(subscriber.session.slot));
        slots.sort_unstable();
        slots
    }

    #[test]
    fn the_only_subscriber_of_a_filter_takes_little_memory() {
        assert_eq!(size_of::<Subscribers>(), 32);
    }

    #[test]
    fn subscribers_come_and_go_in_any_number() {
        let mut subscribers = Subscribers::default();
        for count in 0..200 {
            assert_eq!(slots(&subscribers), Vec::from_iter(0..count));
            let session = subscriber(count).session;
            assert!(subscribers.get(session).is_none() && !subscribers.remove(session));
            subscribers.add(subscriber(count));
            assert!(subscribers.get(session).is_some() && subscribers.get_mut(session).is_some());
        }
        for gone in 0..200 {
            assert!(!subscribers.is_empty() && subscribers.remove(subscriber(gone).session));
            assert_eq!(slots(&subscribers), Vec::from_iter(gone + 1..200));
        }
        assert!(subscribers.is_empty());
    }

    /// If each subscriber was compared with all others, this test would take hours.
    #[test]
    fn half_a_million_subscribers_of_one_filter_come_and_go() {
        let mut subscribers = Subscribers::default();
        for slot in 0..500_000 {
            assert!(subscribers.get(subscriber(slot).session).is_none());
            subscribers.add(subscriber(slot));
        }
        assert!((0..500_000).rev().all(|slot| subscribers.remove(subscriber(slot).session)));
    }
}
