//! Permissions of one client: the compiled access rules, and the checks for publishing, subscribing and receiving.

use crate::pattern::{Pattern, intersection};
use base_types::{QoS, SharedFilter, SharedMode, SubscriptionFilter, TopicFilter, TopicName};
use bytestring::ByteString;
use std::sync::Arc;

/// Permissions of one client, compiled from the access rules as they were at one time. They are cheap to clone, and a
/// check needs no I/O, lock or allocation.
///
/// A client that may subscribe to a filter may still be denied some of the matching topics. Call
/// [`Permissions::may_receive`] for each message, however it reaches the client (directly, from a queue, as a retained
/// message or by a shared subscription), unless [`Subscribing::Allowed`] says that it is not needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permissions {
    generation: u64,
    connect: bool,
    /// Whether topics that start with `$` need no rule.
    is_bridge: bool,
    rules: Option<Arc<Compiled>>,
}

/// Access rules that concern one client. In each list, the first entry that applies decides. Without one, the action is
/// denied.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Compiled {
    pub(crate) publish: Vec<Entry>,
    /// Rules for the RETAIN flag. A retained message also needs the right to publish.
    pub(crate) retain: Vec<Entry>,
    /// Topics of the messages that the client may receive.
    pub(crate) receive: Vec<Entry>,
    /// Rules for SUBSCRIBE. `None` if `receive` decides: then the client may subscribe to a filter if it may receive
    /// what the filter matches.
    pub(crate) subscribe: Option<Vec<FilterEntry>>,
    /// Rules for UNSUBSCRIBE, which is allowed if none applies.
    pub(crate) unsubscribe: Vec<FilterEntry>,
    /// Rules that must allow an action as well.
    pub(crate) limit: Option<Box<Self>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) allow: bool,
    pub(crate) pattern: Pattern,
    /// Messages to which a rule for publishing applies. For receiving, these are the QoS levels of the subscriptions
    /// that may rely on the rule, because a delivery doesn't tell its subscription.
    pub(crate) kinds: Kinds,
    /// The two parts of an [`Origin`]. As separate fields they fit into padding, and cost no memory.
    source: Source,
    rule: u32,
}

/// Set of rules that a decision comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// No rule decides, but the broker's built-in behavior.
    Default,
    /// Rules of the user, or of the client's JWT.
    User,
    /// Rules of the cluster.
    Cluster,
    /// Rules file of the node or listener.
    File,
}

/// Rule that an entry was compiled from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) source: Source,
    /// Argument for [`crate::Rules::describe`]; 0 if the format implies the entry.
    pub(crate) rule: u32,
}

/// Set of the six kinds of messages that differ in their QoS or their RETAIN flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kinds(u8);

impl Kinds {
    pub(crate) const ALL: Self = Self(0b11_1111);

    /// Returns the messages with one of these QoS levels, and with one of these values of the RETAIN flag.
    pub(crate) fn of(levels: &[QoS], flags: &[bool]) -> Self {
        let each = levels.iter().flat_map(|qos| flags.iter().map(|retain| Self::bit(*qos, *retain)));
        Self(each.fold(0, |all, bit| all | bit))
    }

    fn bit(qos: QoS, retain: bool) -> u8 {
        1 << (2 * qos as u8 + u8::from(retain))
    }

    fn contain(self, qos: QoS, retain: bool) -> bool {
        self.0 & Self::bit(qos, retain) != 0
    }
}

/// Rule for SUBSCRIBE alone. It accepts or refuses filters, whatever messages match them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FilterEntry {
    pub(crate) allow: bool,
    pub(crate) filters: Filters,
    /// QoS levels to which the rule applies. The RETAIN flag does not matter.
    pub(crate) kinds: Kinds,
    source: Source,
    rule: u32,
}

impl FilterEntry {
    /// Creates a rule for all QoS levels.
    pub(crate) fn new(allow: bool, filters: Filters) -> Self {
        Self { allow, filters, kinds: Kinds::ALL, source: Source::Default, rule: 0 }
    }

    /// Limits the entry to some QoS levels, and records the rule that it was compiled from.
    pub(crate) fn of_rule(self, rule: u32, kinds: Kinds) -> Self {
        Self { rule, kinds, ..self }
    }
}

/// Topic filters to which a [`FilterEntry`] applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Filters {
    All,
    /// Filters with a wildcard.
    Wildcards,
    /// Only this filter.
    Exactly(ByteString),
    /// Filters that match nothing outside this pattern.
    Within(Pattern),
    /// Like `Exactly`, but `$share/NAME/` counts as a part of the filter, as in Mosquitto's `subscribeLiteral`.
    Literally(ByteString),
    /// Like `Within`, but `$share/NAME/` counts too, and a wildcard in the first level covers `$`, as in Mosquitto's
    /// `subscribePattern`.
    WithinLevels(Pattern),
    /// Filters that match at least one topic of this pattern.
    Overlapping(Pattern),
}

impl Filters {
    fn contain(&self, whole: &SubscriptionFilter) -> bool {
        let filter = whole.topic_filter().as_str();
        match self {
            Self::All => true,
            Self::Wildcards => filter.contains(['+', '#']),
            Self::Exactly(text) => text == filter,
            Self::Within(pattern) => pattern.covers(filter),
            Self::Literally(text) => *text == *whole.to_text(),
            Self::WithinLevels(pattern) => pattern.covers_levels(&whole.to_text()),
            Self::Overlapping(pattern) => pattern.overlaps(filter),
        }
    }
}

impl Entry {
    /// Creates a rule for all messages.
    pub(crate) fn new(allow: bool, pattern: Pattern) -> Self {
        Self { allow, pattern, kinds: Kinds::ALL, source: Source::Default, rule: 0 }
    }

    /// Records the rule that the entry was compiled from.
    pub(crate) fn of_rule(self, rule: u32) -> Self {
        Self { rule, ..self }
    }

    /// Limits the entry to some kinds of messages.
    pub(crate) fn only(self, kinds: Kinds) -> Self {
        Self { kinds, ..self }
    }

    pub(crate) fn origin(&self) -> Origin {
        Origin { source: self.source, rule: self.rule }
    }

    /// Rule that allows everything, also topics that start with `$`.
    pub(crate) fn allow_all() -> Self {
        Self::new(true, Pattern::Everything)
    }
}

impl Compiled {
    /// Returns rules that allow everything, except publishing to topics that start with `$`.
    pub(crate) fn everything() -> Self {
        let publish = Entry::new(true, Pattern::Filter("#".into()));
        Self {
            publish: vec![publish],
            retain: vec![Entry::allow_all()],
            receive: vec![Entry::allow_all()],
            ..Self::default()
        }
    }

    /// Like [`Self::everything`], but without the exception.
    pub(crate) fn unrestricted() -> Self {
        Self { publish: vec![Entry::allow_all()], ..Self::everything() }
    }

    /// Records where all entries come from.
    pub(crate) fn of_source(mut self, source: Source) -> Self {
        let entries = self.publish.iter_mut().chain(&mut self.retain).chain(&mut self.receive);
        entries.for_each(|entry| entry.source = source);
        self.subscribe.iter_mut().flatten().for_each(|entry| entry.source = source);
        self
    }

    /// Adds rules that decide where these do not.
    pub(crate) fn or_else(mut self, mut next: Self) -> Self {
        // Mosquitto's files let clients retain whatever they may publish. That must not cover the other rules' topics.
        for rules in [&mut self, &mut next] {
            if matches!(&rules.retain[..], [Entry { allow: true, pattern: Pattern::Everything, rule: 0, .. }]) {
                rules.retain.clone_from(&rules.publish);
            }
        }
        if self.subscribe.is_some() || next.subscribe.is_some() {
            let separate = |rules: Option<Vec<FilterEntry>>, receive: &[Entry]| {
                let within = |entry: &Entry| FilterEntry {
                    source: entry.source,
                    rule: entry.rule,
                    ..FilterEntry::new(entry.allow, Filters::Within(entry.pattern.clone()))
                };
                rules.unwrap_or_else(|| receive.iter().map(within).collect())
            };
            let mut subscribe = separate(self.subscribe.take(), &self.receive);
            // Mosquitto's files accept every filter. That must not overrule `next`, whose rules for receiving may rely
            // on its rules for SUBSCRIBE.
            let mut last = None;
            if matches!(&subscribe[..], [FilterEntry { allow: true, filters: Filters::All, rule: 0, .. }]) {
                last = subscribe.pop().filter(|_| next.subscribe.is_none());
                subscribe.extend(separate(None, &self.receive).into_iter().filter(|entry| entry.allow));
            }
            subscribe.extend(separate(next.subscribe, &next.receive).into_iter().chain(last));
            self.subscribe = Some(subscribe);
        }
        self.publish.extend(next.publish);
        self.retain.extend(next.retain);
        self.receive.extend(next.receive);
        self.unsubscribe.extend(next.unsubscribe);
        self
    }
}

/// Decision whether a client may subscribe to a topic filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscribing {
    /// The client may subscribe.
    Allowed {
        /// Some topics that match the filter are denied, so [`Permissions::may_receive`] must be called for each
        /// message.
        check_each: bool,
    },
    /// The client may not subscribe. SUBACK has reason code 0x80 before MQTT 5.0, and 0x87 or 0x80 in 5.0 (see
    /// `subAckDeniedCode`).
    Denied,
}

impl Permissions {
    /// Returns permissions for everything, except publishing to topics that start with `$`.
    #[must_use]
    pub fn everything(generation: u64) -> Self {
        Self { generation, connect: true, is_bridge: false, rules: None }
    }

    /// Like [`Self::everything`], but without the exception. Unlike rules, this never holds up a delivery.
    pub(crate) fn of_bridge(generation: u64) -> Self {
        Self { is_bridge: true, ..Self::everything(generation) }
    }

    /// Returns permissions for what has been allowed elsewhere: by a service, or before the client disconnected. Then
    /// they are for its will, and for the messages that match its subscriptions.
    pub(crate) fn as_granted(generation: u64, connect: bool) -> Self {
        Self::ruled(generation, connect, Compiled::unrestricted())
    }

    /// Returns permissions that deny everything, including the connection itself.
    #[must_use]
    pub fn nothing(generation: u64) -> Self {
        Self { generation, connect: false, is_bridge: false, rules: Some(Arc::default()) }
    }

    pub(crate) fn ruled(generation: u64, connect: bool, rules: Compiled) -> Self {
        Self { generation, connect, is_bridge: false, rules: Some(Arc::new(rules)) }
    }

    /// Returns the compiled rules; `None` if there are none, so that nearly everything is allowed.
    pub(crate) fn rules(&self) -> Option<&Compiled> {
        self.rules.as_deref()
    }

    /// Returns whether any ACL rules apply to the client.
    #[must_use]
    pub fn has_rules(&self) -> bool {
        self.rules.is_some()
    }

    /// Returns whether the client may connect and stay connected. Returns false if the client's user no longer exists,
    /// or if an access rule denies the connection.
    #[must_use]
    pub fn may_connect(&self) -> bool {
        self.connect
    }

    /// Returns the number that [`crate::Access::generation`] returned when these permissions were compiled. The
    /// permissions are outdated as soon as that method returns another number.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns whether a PUBLISH or a will to this topic is allowed. A retained message needs both the right to publish
    /// and the right to retain. A topic that starts with `$` needs a rule that names it. No client may publish to
    /// `$SYS`, which is the broker's own, or to `$share` and `$oshare`, which are no topics.
    #[must_use]
    pub fn may_publish(&self, topic: &TopicName, qos: QoS, retain: bool) -> bool {
        let Some(rules) = &self.rules else { return !topic.is_system() || self.is_bridge && !is_reserved(topic) };
        !is_reserved(topic) && rules.publishing(topic, qos, retain).is_some_and(|entry| entry.allow)
    }

    /// Returns whether a message with this topic may be delivered to the client.
    #[must_use]
    pub fn may_receive(&self, topic: &TopicName) -> bool {
        let Some(rules) = &self.rules else { return true };
        rules.receiving(topic).is_some_and(|entry| entry.allow)
    }

    /// Returns whether the client may remove a subscription. Only Mosquitto's Dynamic Security rules can deny that.
    #[must_use]
    pub fn may_unsubscribe(&self, filter: &SubscriptionFilter) -> bool {
        let mut entries = self.rules.iter().flat_map(|rules| &rules.unsubscribe);
        entries.find(|entry| entry.filters.contain(filter)).is_none_or(|entry| entry.allow)
    }

    /// Returns whether the client may subscribe to a filter with this QoS. For a shared subscription
    /// (`$share/GROUP/FILTER`), only
    /// `FILTER` is checked.
    ///
    /// The first rule that covers the whole filter decides. A rule that denies only a part of the filter does not
    /// refuse the subscription, but the client doesn't receive messages with the denied topics. Files of Mosquitto have
    /// rules of their own for SUBSCRIBE: there, a client may subscribe to `#` and gets what it may receive.
    #[must_use]
    pub fn may_subscribe(&self, filter: &SubscriptionFilter, qos: QoS) -> Subscribing {
        let Some(rules) = &self.rules else { return Subscribing::Allowed { check_each: false } };
        rules.subscribing(filter, qos).0
    }

    /// Returns whether SUBSCRIBE has rules of its own, without which [`Self::revokes`] is never true.
    #[must_use]
    pub fn has_subscribe_rules(&self) -> bool {
        self.rules().is_some_and(|rules| rules.layers().any(|it| it.subscribe.is_some()))
    }

    /// Returns whether an existing subscription must end: it would be refused now, and [`Self::may_receive`] would not
    /// stop the messages to which the client has lost access. Streams have their own check, [`Self::stream_denial`].
    #[must_use]
    pub fn revokes(&self, whole: &SubscriptionFilter, qos: QoS) -> bool {
        whole.stream().is_none() && self.rules().is_some_and(|rules| rules.layers().any(|it| it.revokes(whole, qos)))
    }

    /// Returns why the client may not read a stream with this filter, if it may not.
    #[must_use]
    pub fn stream_denial(&self, stream: &StreamReading, filter: &SubscriptionFilter, qos: QoS) -> Option<StreamDenial> {
        // Returns the rule that allows this topic, if it is allowed.
        let grant = |right: &str| {
            let right = SubscriptionFilter::Normal(TopicFilter::new(right.to_owned()).ok()?);
            let Some(rules) = &self.rules else { return Some(None) };
            let (subscribing, origin) = rules.subscribing(&right, qos);
            (subscribing == Subscribing::Allowed { check_each: false }).then_some(origin)
        };
        let Some(rule) = grant(&stream.right) else { return Some(StreamDenial::Stream) };
        // No rule can foresee the name of a copy, so one that allows all streams must not expose a denied original.
        if stream.originals.iter().any(|original| grant(original).is_none()) && grant(ANY_STREAM) == Some(rule) {
            return Some(StreamDenial::Original);
        }
        match self.may_subscribe(filter, qos) {
            Subscribing::Allowed { check_each } if !check_each || !stream.is_worker => None,
            _ => Some(StreamDenial::Filter),
        }
    }
}

/// Topic that only a rule for all streams allows, because no stream can have this name.
const ANY_STREAM: &str = "$stream/any stream";

/// The part of a subscription to a stream that needs permissions besides its filter.
#[derive(Clone, Debug)]
pub struct StreamReading {
    /// Topic that stands for the stream in access rules.
    pub right: String,
    /// Topics that stand for the streams of which this one is a copy.
    pub originals: Vec<String>,
    /// Whether the client belongs to a consumer group.
    pub is_worker: bool,
}

/// Reason why a client may not read a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamDenial {
    /// The client may not subscribe to [`StreamReading::right`].
    Stream,
    /// The client may not subscribe to one of [`StreamReading::originals`], and no rule names the copy.
    Original,
    /// The client may not subscribe to the filter, or is a worker and may not receive all of its topics.
    Filter,
}

impl Compiled {
    /// Returns the entry that decides about a PUBLISH: the one for publishing, unless only retaining is denied.
    pub(crate) fn publishing(&self, topic: &TopicName, qos: QoS, retain: bool) -> Option<&Entry> {
        if let Some(limit) = &self.limit
            && let denial @ (None | Some(Entry { allow: false, .. })) = limit.publishing(topic, qos, retain)
        {
            return denial;
        }
        let applies = |entry: &&Entry| entry.kinds.contain(qos, retain) && entry.pattern.matches(topic.as_str());
        let publish = self.publish.iter().find(applies)?;
        if !(publish.allow && retain) {
            return Some(publish);
        }
        self.retain.iter().find(applies).map(|retain| if retain.allow { publish } else { retain })
    }

    /// Returns the entry that decides about a delivery.
    pub(crate) fn receiving(&self, topic: &TopicName) -> Option<&Entry> {
        if let Some(limit) = &self.limit
            && let denial @ (None | Some(Entry { allow: false, .. })) = limit.receiving(topic)
        {
            return denial;
        }
        self.receive.iter().find(|entry| entry.pattern.matches(topic.as_str()))
    }

    /// Decides about a SUBSCRIBE, and returns the deciding rule if there is one.
    pub(crate) fn subscribing(&self, whole: &SubscriptionFilter, qos: QoS) -> (Subscribing, Option<Origin>) {
        let limit = self.limit.as_ref().map(|limit| limit.subscribing(whole, qos));
        match (limit, self.subscribing_without_limit(whole, qos)) {
            (Some(denial @ (Subscribing::Denied, _)), _) => denial,
            (Some((partly @ Subscribing::Allowed { check_each: true }, _)), (Subscribing::Allowed { .. }, origin)) => {
                (partly, origin)
            }
            (_, own) => own,
        }
    }

    /// Iterates over these rules and their limit.
    fn layers(&self) -> impl Iterator<Item = &Self> {
        std::iter::successors(Some(self), |rules| rules.limit.as_deref())
    }

    /// Implements [`Permissions::revokes`] for one of the [`Self::layers`].
    fn revokes(&self, whole: &SubscriptionFilter, qos: QoS) -> bool {
        let is_denied =
            |filter: &SubscriptionFilter| self.subscribing_without_limit(filter, qos).0 == Subscribing::Denied;
        if !is_denied(whole) {
            return false;
        }
        let in_same_group = |part: SubscriptionFilter| match (whole, part) {
            (SubscriptionFilter::Shared(shared), SubscriptionFilter::Normal(filter)) => {
                SubscriptionFilter::Shared(SharedFilter { filter, ..shared.clone() })
            }
            (_, part) => part,
        };
        let filter = whole.topic_filter().as_str();
        for Entry { allow, pattern, .. } in &self.receive {
            if pattern.covers(filter) {
                return *allow;
            }
            // The client may keep the part of the filter to which it could still subscribe. A part that an earlier rule
            // denies delivers nothing anyway.
            if let Pattern::Filter(part) = pattern
                && *allow
                && pattern.overlaps(filter)
                && self.may_receive_all(part).0 != Subscribing::Denied
                && SubscriptionFilter::parse(part).is_ok_and(|part| is_denied(&in_same_group(part)))
            {
                return self.subscribe.is_some();
            }
        }
        false
    }

    fn subscribing_without_limit(&self, whole: &SubscriptionFilter, qos: QoS) -> (Subscribing, Option<Origin>) {
        let filter = whole.topic_filter().as_str();
        let Some(subscribe) = &self.subscribe else { return self.may_receive_all(filter) };
        let first = |it: &SubscriptionFilter| {
            subscribe.iter().find(|entry| entry.kinds.contain(qos, false) && entry.filters.contain(it))
        };
        let denies_by_text = |entry: &&FilterEntry| {
            !entry.allow && matches!(entry.filters, Filters::Literally(_) | Filters::WithinLevels(_))
        };
        let decisive = in_mosquitto(whole).and_then(|it| first(&it)).filter(denies_by_text).or_else(|| first(whole));
        let origin = decisive.map(|entry| Origin { source: entry.source, rule: entry.rule });
        if !decisive.is_some_and(|entry| entry.allow) {
            return (Subscribing::Denied, origin);
        }
        if let Some(denial) = self.receive.iter().find_map(|entry| self.denial_behind(entry, filter, qos)) {
            return denial;
        }
        match self.may_receive_all(filter) {
            (Subscribing::Denied, _) => (Subscribing::Allowed { check_each: true }, origin),
            // If the format accepts every filter, the rule for receiving says more.
            (allowed, receive) => (allowed, origin.filter(|origin| origin.rule != 0).or(receive)),
        }
    }

    /// Denies a subscription that would get some messages only because of `limited`, a rule for other QoS levels.
    fn denial_behind(&self, limited: &Entry, filter: &str, qos: QoS) -> Option<(Subscribing, Option<Origin>)> {
        let Pattern::Filter(part) = &limited.pattern else { return None };
        if limited.kinds.contain(qos, false) {
            return None;
        }
        let (both, mut is_later) = (intersection(part, filter)?, false);
        for entry @ Entry { allow, pattern, kinds, .. } in &self.receive {
            is_later |= std::ptr::eq(entry, limited);
            if !kinds.contain(qos, false) {
                continue;
            }
            if is_later && !allow && pattern.overlaps(&both) {
                return Some((Subscribing::Denied, Some(entry.origin())));
            }
            if pattern.covers(&both) {
                return None;
            }
        }
        Some((Subscribing::Denied, None))
    }

    fn may_receive_all(&self, filter: &str) -> (Subscribing, Option<Origin>) {
        let mut check_each = false;
        for entry in &self.receive {
            match (entry.pattern.covers(filter), entry.allow) {
                (true, true) => return (Subscribing::Allowed { check_each }, Some(entry.origin())),
                (true, false) => return (Subscribing::Denied, Some(entry.origin())),
                (false, allow) => check_each |= !allow && entry.pattern.overlaps(filter),
            }
        }
        (Subscribing::Denied, None)
    }
}

/// Returns the closest equivalent of a subscription that Mosquitto lacks. Its rules compare the text of a filter, and
/// their authors can't have denied these.
fn in_mosquitto(whole: &SubscriptionFilter) -> Option<SubscriptionFilter> {
    match whole {
        SubscriptionFilter::Shared(shared) if shared.mode == SharedMode::Ordered => {
            Some(SubscriptionFilter::Shared(SharedFilter { mode: SharedMode::Any, ..shared.clone() }))
        }
        _ => whole.stream().map(|_| SubscriptionFilter::Normal(whole.topic_filter().clone())),
    }
}

/// Returns whether no client may publish to a topic, whatever the rules say.
pub(crate) fn is_reserved(topic: &TopicName) -> bool {
    topic.is_system() && topic.levels().next().is_some_and(|first| ["$SYS", "$share", "$oshare"].contains(&first))
}
