//! Topic names, topic filters and shared subscriptions, checked by the rules of MQTT.

use bytestring::ByteString;
use std::fmt;

/// Reason why a text is refused as a topic name, topic filter or shared subscription (MQTT 5.0 §4.7, §4.8.2).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TopicError {
    /// The topic or filter is empty [MQTT-4.7.3-1].
    #[error("a topic name or filter must have at least one character")]
    Empty,
    /// The topic or filter has more than 65,535 bytes [MQTT-4.7.3-3].
    #[error("the topic name or filter has {length} bytes, but MQTT allows at most 65535")]
    TooLong {
        /// Length of the refused topic or filter, in bytes.
        length: usize,
    },
    /// The topic or filter contains U+0000 [MQTT-4.7.3-2].
    #[error("a topic name or filter must not contain U+0000")]
    Nul,
    /// A topic name contains a wildcard [MQTT-4.7.0-1].
    #[error("a topic name must not contain the wildcards '#' and '+'")]
    WildcardInName,
    /// A `#` has other characters in its level, or is not in the last level of the filter [MQTT-4.7.1-1].
    #[error("'#' must be the last level of a topic filter, with no other character in that level")]
    MisplacedMultiLevelWildcard,
    /// A `+` has other characters in its level [MQTT-4.7.1-2].
    #[error("'+' must be the only character of its level in a topic filter")]
    MisplacedSingleLevelWildcard,
    /// The share name is empty or contains a wildcard [MQTT-4.8.2-1], [MQTT-4.8.2-2].
    #[error("a share name must have at least one character and none of '/', '+', '#'")]
    InvalidShareName,
    /// No topic filter follows the share name [MQTT-4.8.2-2].
    #[error("a shared subscription must have a topic filter after the share name")]
    MissingSharedFilter,
}

fn check_text(text: &str) -> Result<(), TopicError> {
    if text.is_empty() {
        return Err(TopicError::Empty);
    }
    if text.len() > 65_535 {
        return Err(TopicError::TooLong { length: text.len() });
    }
    if text.as_bytes().contains(&0) {
        return Err(TopicError::Nul);
    }
    Ok(())
}

/// Returns whether the bytes contain no U+0000, '#' or '+'. Checks eight bytes at a time, because every PUBLISH needs
/// this check.
fn is_plain(bytes: &[u8]) -> bool {
    const ONES: u64 = u64::MAX / 0xff;
    let zero_byte = |word: u64| word.wrapping_sub(ONES) & !word & (ONES << 7);
    // '#' (0x23) and '+' (0x2b) differ in a single bit. With that bit masked, one comparison finds both.
    let special = |word: &[u8; 8]| {
        let word = u64::from_ne_bytes(*word);
        zero_byte(word) | zero_byte(word & (ONES * 0xf7) ^ (ONES * 0x23))
    };
    match bytes.last_chunk() {
        Some(last) => bytes.as_chunks().0.iter().fold(special(last), |found, word| found | special(word)) == 0,
        None => !bytes.iter().any(|b| matches!(b, 0 | b'#' | b'+')),
    }
}

macro_rules! topic_text {
    ($name:ident) => {
        impl $name {
            /// Returns the topic or filter as text.
            #[must_use]
            pub fn as_str(&self) -> &str {
                &self.0
            }

            /// Returns the topic or filter as a reference-counted string, which can be cloned without copying its
            /// bytes.
            #[must_use]
            pub fn as_bytestring(&self) -> &ByteString {
                &self.0
            }

            /// Returns the levels of the topic or filter, split at each `/`. Empty levels count (5.0 §4.7.1.1).
            pub fn levels(&self) -> std::str::Split<'_, char> {
                self.0.split('/')
            }

            /// Copies the topic or filter into memory of its own. The original is a slice of a network buffer and keeps
            /// that whole buffer in memory.
            #[must_use]
            pub fn detached(&self) -> Self {
                Self(ByteString::from(self.0.to_string()))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:?}", &*self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0.escape_debug())
            }
        }
    };
}

/// Topic name to which a message is published; it has no wildcards (MQTT 5.0 §4.7).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicName(ByteString);

topic_text!(TopicName);

impl TopicName {
    /// Creates a topic name from a text, and checks it.
    ///
    /// # Errors
    /// Fails when the text is empty, is too long, or contains U+0000 or a wildcard.
    pub fn new(text: impl Into<ByteString>) -> Result<Self, TopicError> {
        let text = text.into();
        if text.is_empty() || text.len() > 65_535 || !is_plain(text.as_bytes()) {
            return Err(check_text(&text).err().unwrap_or(TopicError::WildcardInName));
        }
        Ok(Self(text))
    }

    /// Returns whether the topic name begins with `$`. Filters that begin with a wildcard don't match such a topic
    /// [MQTT-4.7.2-1].
    #[must_use]
    pub fn is_system(&self) -> bool {
        self.0.starts_with('$')
    }
}

/// Topic filter, with or without wildcards (MQTT 5.0 §4.7). It never has a `$share` prefix: for shared subscriptions
/// see [`SubscriptionFilter`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TopicFilter(ByteString);

topic_text!(TopicFilter);

impl TopicFilter {
    /// Creates a topic filter from a text, and checks it.
    ///
    /// # Errors
    /// Fails when the text is empty, is too long, contains U+0000, or has a wildcard in a wrong place.
    pub fn new(text: impl Into<ByteString>) -> Result<Self, TopicError> {
        let text = text.into();
        check_text(&text)?;
        let mut levels = text.split('/').peekable();
        while let Some(level) = levels.next() {
            if level.contains('#') && (level != "#" || levels.peek().is_some()) {
                return Err(TopicError::MisplacedMultiLevelWildcard);
            }
            if level.contains('+') && level != "+" {
                return Err(TopicError::MisplacedSingleLevelWildcard);
            }
        }
        Ok(Self(text))
    }

    /// Returns whether the filter has a wildcard.
    #[must_use]
    pub fn has_wildcard(&self) -> bool {
        self.0.bytes().any(|b| b == b'#' || b == b'+')
    }

    /// Returns whether the filter matches a message published to `topic`.
    #[must_use]
    pub fn matches(&self, topic: &TopicName) -> bool {
        filter_matches(&self.0, &topic.0)
    }
}

/// Returns whether a topic filter matches a topic name (MQTT 5.0 §4.7.1, [MQTT-4.7.2-1]); both must be valid.
#[must_use]
#[inline]
pub fn filter_matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['#', '+']) {
        return false;
    }
    // Access rules call this for each message, so it ends at the first byte that differs.
    let (mut filter, mut topic) = (filter.as_bytes(), topic.as_bytes());
    loop {
        (filter, topic) = match (filter, topic) {
            ([b'#', ..], _) => return true,
            ([b'+', rest @ ..], _) => {
                let end = topic.iter().position(|byte| *byte == b'/').unwrap_or(topic.len());
                (rest, &topic[end..])
            }
            ([expected, rest @ ..], [byte, left @ ..]) if expected == byte => (rest, left),
            // "sport/#" also matches its parent level "sport" [5.0 §4.7.1.2].
            (rest, left) => return left.is_empty() && (rest.is_empty() || rest == b"/#"),
        };
    }
}

/// Returns whether `pattern` matches every topic that `filter` matches. Both are topic filters.
#[must_use]
pub fn filter_covers(pattern: &str, filter: &str) -> bool {
    // A filter that starts with a wildcard matches no `$` topic [MQTT-4.7.2-1].
    !(pattern.starts_with(['+', '#']) && filter.starts_with('$')) && filter_covers_levels(pattern, filter)
}

/// Like [`filter_covers`], but treats `$` as any other character.
#[must_use]
pub fn filter_covers_levels(pattern: &str, filter: &str) -> bool {
    // Every topic has at least one level, so `+/#` matches the same topics as `#`.
    let pattern = if pattern == "+/#" { "#" } else { pattern };
    let mut levels = filter.split('/');
    for level in pattern.split('/') {
        if level == "#" {
            return true; // `#` also matches the parent level, so `filter` may end here or have more levels.
        }
        match levels.next() {
            Some("#") | None => return false,
            Some(theirs) if level == "+" || level == theirs => {}
            Some(_) => return false,
        }
    }
    levels.next().is_none()
}

/// Way in which a shared subscription picks the group member that gets a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SharedMode {
    /// `$share`: any member that can take the message.
    Any,
    /// `$oshare`: all messages of one publisher go to the same member, which keeps their order.
    Ordered,
}

impl SharedMode {
    /// Returns the first topic level of a shared subscription with this mode: `$share` or `$oshare`.
    #[must_use]
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Any => "$share",
            Self::Ordered => "$oshare",
        }
    }
}

/// Shared subscription (MQTT 5.0 §4.8.2), `$share/{name}/{filter}` or `$oshare/{name}/{filter}`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SharedFilter {
    /// Way in which the group picks the member that gets a message.
    pub mode: SharedMode,
    /// Share name, which identifies the group.
    pub group: ByteString,
    /// Topic filter to which the members of the group subscribe.
    pub filter: TopicFilter,
}

/// Kind of a subscription: normal or shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MatchKind {
    /// Normal subscription: each subscriber gets each message.
    Normal,
    /// Shared subscription: one member of the group gets each message.
    Shared,
}

/// Topic filter of a SUBSCRIBE packet: a normal one, or a shared subscription.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SubscriptionFilter {
    /// Normal filter: each subscriber gets each message.
    Normal(TopicFilter),
    /// Shared subscription: one member of the group gets each message.
    Shared(SharedFilter),
}

impl SubscriptionFilter {
    /// Parses a topic filter of a SUBSCRIBE or UNSUBSCRIBE packet.
    ///
    /// # Errors
    /// Fails when the topic filter or the share name is malformed.
    pub fn parse(text: &ByteString) -> Result<Self, TopicError> {
        let (mode, prefix) = if text.starts_with("$share/") {
            (SharedMode::Any, "$share/".len())
        } else if text.starts_with("$oshare/") {
            (SharedMode::Ordered, "$oshare/".len())
        } else {
            return TopicFilter::new(text.clone()).map(Self::Normal);
        };
        check_text(text)?;
        let rest = &text[prefix..];
        let Some(slash) = rest.find('/') else {
            return Err(TopicError::MissingSharedFilter);
        };
        let group = &rest[..slash];
        if group.is_empty() || group.bytes().any(|b| b == b'+' || b == b'#') {
            return Err(TopicError::InvalidShareName);
        }
        let filter = &rest[slash + 1..];
        if filter.is_empty() {
            return Err(TopicError::MissingSharedFilter);
        }
        Ok(Self::Shared(SharedFilter {
            mode,
            group: text.slice_ref(group),
            filter: TopicFilter::new(text.slice_ref(filter))?,
        }))
    }

    /// Returns the topic filter that messages must match, without the share name.
    #[must_use]
    pub fn topic_filter(&self) -> &TopicFilter {
        match self {
            Self::Normal(filter) => filter,
            Self::Shared(shared) => &shared.filter,
        }
    }

    /// Returns the filter as text, as in a SUBSCRIBE packet; [`SubscriptionFilter::parse`] is the inverse.
    #[must_use]
    pub fn to_text(&self) -> String {
        match self {
            Self::Normal(filter) => filter.as_str().to_owned(),
            Self::Shared(s) => format!("{}/{}/{}", s.mode.prefix(), s.group, s.filter.as_str()),
        }
    }

    /// Returns the rest of the share name if this is a subscription to a stream, `$share/stream:…/FILTER`. Such a
    /// subscription has no route, because its client reads the stream.
    #[must_use]
    pub fn stream(&self) -> Option<&str> {
        match self {
            Self::Shared(SharedFilter { mode: SharedMode::Any, group, .. }) => group.strip_prefix("stream:"),
            Self::Shared(_) | Self::Normal(_) => None,
        }
    }

    /// Returns whether the subscription is normal or shared.
    #[must_use]
    pub fn kind(&self) -> MatchKind {
        match self {
            Self::Normal(_) => MatchKind::Normal,
            Self::Shared(_) => MatchKind::Shared,
        }
    }

    /// Copies the filter into memory of its own. The original is a slice of a network buffer and keeps that whole
    /// buffer in memory.
    #[must_use]
    pub fn detached(&self) -> Self {
        match self {
            Self::Normal(filter) => Self::Normal(filter.detached()),
            Self::Shared(s) => Self::Shared(SharedFilter {
                mode: s.mode,
                group: ByteString::from(s.group.to_string()),
                filter: s.filter.detached(),
            }),
        }
    }
}

impl fmt::Display for SubscriptionFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Normal(filter) => write!(f, "{filter}"),
            Self::Shared(s) => write!(f, "{}/{}/{}", s.mode.prefix(), s.group.escape_debug(), s.filter),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(text: &str) -> Result<SubscriptionFilter, TopicError> {
        SubscriptionFilter::parse(&ByteString::from(text))
    }

    #[test]
    fn covering_is_matching_for_every_topic_of_the_filter() {
        for (pattern, filter, want) in [
            ("#", "#", true),
            ("#", "a/+", true),
            ("+/#", "#", true),
            ("#", "$SYS/#", false),
            ("$SYS/#", "$SYS/+", true),
            ("$SYS/#", "$SYS", true),
            ("a/#", "a", true),
            ("a/#", "a/#", true),
            ("a/+", "a/#", false),
            ("a/+/#", "a/#", false),
            ("a/+", "a/b", true),
            ("a/b", "a/+", false),
            ("+/b", "a/b", true),
            ("a", "a/b", false),
            ("a/b", "a", false),
            ("+", "+", true),
            ("+/+", "/", true),
        ] {
            assert_eq!(filter_covers(pattern, filter), want, "{pattern} {filter}");
        }
    }

    #[test]
    fn names_refuse_wildcards_and_nul() {
        assert_eq!(TopicName::new("a/+"), Err(TopicError::WildcardInName));
        assert_eq!(TopicName::new("a#"), Err(TopicError::WildcardInName));
        assert_eq!(TopicName::new("a\0"), Err(TopicError::Nul));
        assert_eq!(TopicName::new(""), Err(TopicError::Empty));
        assert!(TopicName::new("/").is_ok());
    }

    #[test]
    fn a_special_byte_is_found_wherever_it_stands_and_no_other_is() {
        for length in 1..40 {
            for at in 0..length {
                for byte in 0..=0x7f {
                    let mut text = vec![b'a'; length];
                    text[at] = byte;
                    let want = match byte {
                        0 => Err(TopicError::Nul),
                        b'#' | b'+' => Err(TopicError::WildcardInName),
                        _ => Ok(()),
                    };
                    assert_eq!(
                        TopicName::new(String::from_utf8(text).unwrap()).map(|_| ()),
                        want,
                        "{byte} at {at} of {length}"
                    );
                }
            }
        }
        for text in ["£/€/😀", "ä", "\u{80}\u{a3}\u{ab}\u{7ff}"] {
            assert!(TopicName::new(text).is_ok(), "{text}");
        }
    }

    #[test]
    fn filters_refuse_misplaced_wildcards() {
        assert_eq!(TopicFilter::new(""), Err(TopicError::Empty));
        for bad in ["a#", "a/#/b", "#/a", "##"] {
            assert_eq!(TopicFilter::new(bad), Err(TopicError::MisplacedMultiLevelWildcard), "{bad}");
        }
        for bad in ["+a", "a/b+", "++"] {
            assert_eq!(TopicFilter::new(bad), Err(TopicError::MisplacedSingleLevelWildcard), "{bad}");
        }
        for good in ["#", "+", "+/+/#", "a//b", "/"] {
            assert!(TopicFilter::new(good).is_ok(), "{good}");
        }
    }

    #[test]
    fn shares_are_taken_apart() {
        let Ok(SubscriptionFilter::Shared(s)) = filter("$share/g/a/+") else { panic!("not shared") };
        assert_eq!((s.mode, &*s.group, s.filter.as_str()), (SharedMode::Any, "g", "a/+"));
        let Ok(SubscriptionFilter::Shared(s)) = filter("$oshare/g//a") else { panic!("not shared") };
        assert_eq!((s.mode, s.filter.as_str()), (SharedMode::Ordered, "/a"));
        for bad in ["$share//x", "$share/g+/x", "$share/#/x", "$oshare//x"] {
            assert_eq!(filter(bad), Err(TopicError::InvalidShareName), "{bad}");
        }
        assert_eq!(filter("$share/g/"), Err(TopicError::MissingSharedFilter));
        assert_eq!(filter("$share/g"), Err(TopicError::MissingSharedFilter));
        assert_eq!(filter("$share/g/a#"), Err(TopicError::MisplacedMultiLevelWildcard));
        assert!(matches!(filter("$shared/g/x"), Ok(SubscriptionFilter::Normal(_))));
    }

    #[test]
    fn matching_follows_the_examples_of_the_specification() {
        for (filter, topic, want) in [
            ("sport/tennis/player1/#", "sport/tennis/player1", true),
            ("sport/tennis/player1/#", "sport/tennis/player1/score/wimbledon", true),
            ("sport/#", "sport", true),
            ("sport/tennis/+", "sport/tennis/player1", true),
            ("sport/tennis/+", "sport/tennis/player1/ranking", false),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "$SYS/x", false),
            ("+/monitor/Clients", "$SYS/monitor/Clients", false),
            ("$SYS/#", "$SYS/", true),
        ] {
            assert_eq!(filter_matches(filter, topic), want, "{filter} {topic}");
        }
    }

    #[test]
    fn matching_compares_the_levels() {
        fn matches(filter: &[&str], topic: &[&str]) -> bool {
            match (filter, topic) {
                (["#"], _) | ([], []) => true,
                ([level, filter @ ..], [name, topic @ ..]) => {
                    (*level == "+" || level == name) && matches(filter, topic)
                }
                _ => false,
            }
        }
        let texts = |levels: &[&str]| {
            let one: Vec<_> = levels.iter().map(|level| (*level).to_owned()).collect();
            let longer = |all: &[String]| -> Vec<String> {
                all.iter().flat_map(|text| levels.iter().map(move |level| format!("{text}/{level}"))).collect()
            };
            let two = longer(&one);
            [longer(&two), two, one].concat()
        };
        let filters = texts(&["", "a", "ab", "$x", "+", "#"]);
        let topics = texts(&["", "a", "ab", "b", "$x"]);
        for filter in filters.iter().filter(|filter| TopicFilter::new((*filter).clone()).is_ok()) {
            for topic in topics.iter().filter(|topic| !topic.is_empty()) {
                let (levels, names): (Vec<_>, Vec<_>) = (filter.split('/').collect(), topic.split('/').collect());
                let is_hidden = topic.starts_with('$') && filter.starts_with(['+', '#']);
                let want = matches(&levels, &names) && !is_hidden;
                assert_eq!(filter_matches(filter, topic), want, "{filter} {topic}");
            }
        }
    }
}
