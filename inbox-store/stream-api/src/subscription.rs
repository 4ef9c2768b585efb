//! Subscriptions to streams: `$share/stream:NAME[:GROUP][@START]/FILTER`.

use crate::{Invalid, check_name};
use base_types::{SubscriptionFilter, TopicFilter, WallMs, units};
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use time::format_description::well_known::Iso8601;

/// Maximum length of the topic filter of a group, which is part of stored keys.
const FILTER_BYTES_MAX: usize = 1024;

/// Place in a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Start {
    /// The oldest message.
    First,
    /// The next message that is stored.
    Now,
    /// The first message that was stored at this time or later.
    At(WallMs),
}

impl Start {
    /// Parses `first`, `now`, a time before `now` such as `-1h`, or a time with its zone such as `2026-12-01T08:00Z`.
    ///
    /// # Errors
    /// Fails for any other text, and for a time after `now`.
    pub fn parse(text: &str, now: WallMs) -> Result<Self, Invalid> {
        let at = match (text, text.strip_prefix('-')) {
            ("first", _) => return Ok(Self::First),
            ("now", _) => return Ok(Self::Now),
            (_, Some(ago)) => units::seconds(ago).map(|ago| now.0.saturating_sub(ago.saturating_mul(1000))),
            (_, None) => OffsetDateTime::parse(text, &Iso8601::PARSING)
                .ok()
                .map(|at| u64::try_from(at.unix_timestamp_nanos() / 1_000_000).unwrap_or(0)),
        };
        let allowed = "`first`, `now`, a time ago such as -90m or -2d, or a past time such as 2026-12-01T08:00Z";
        at.filter(|at| *at <= now.0).map(WallMs).map(Self::At).ok_or_else(|| Invalid::new("the time", text, allowed))
    }
}

/// Identity of a group within its stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Group {
    /// Name of the group.
    pub name: String,
    /// Topics that the workers get.
    pub filter: TopicFilter,
}

/// Subscription to a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subscription {
    /// Name of the stream.
    pub stream: String,
    /// Name of the group; `None` for a client that reads alone.
    pub group: Option<String>,
    /// Place at which a client without a group, or a new group, begins.
    pub start: Start,
    /// Topics that the client gets.
    pub filter: TopicFilter,
}

impl Subscription {
    /// Parses a subscription. Returns `None` if it is not one to a stream.
    #[must_use]
    pub fn parse(filter: &SubscriptionFilter, now: WallMs) -> Option<Result<Self, Invalid>> {
        Some(Self::of(filter.stream()?, filter.topic_filter(), now))
    }

    fn of(share: &str, filter: &TopicFilter, now: WallMs) -> Result<Self, Invalid> {
        let (names, start) = share.split_once('@').unwrap_or((share, "first"));
        let (stream, group) = names.split_once(':').map_or((names, None), |(stream, group)| (stream, Some(group)));
        [stream].into_iter().chain(group).try_for_each(check_name)?;
        let length = filter.as_str().len();
        if length > FILTER_BYTES_MAX {
            return Err(Invalid::new("the length of the topic filter", length, "at most 1,024 bytes"));
        }
        let (stream, group, start) = (stream.to_owned(), group.map(str::to_owned), Start::parse(start, now)?);
        Ok(Self { stream, group, start, filter: filter.detached() })
    }

    /// Returns the topic to which the client must be allowed to subscribe, besides its filter.
    #[must_use]
    pub fn right(&self) -> String {
        format!("$stream/{}", self.stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMs = WallMs(1_800_000_000_000);

    fn parse(text: &'static str) -> Option<Result<Subscription, Invalid>> {
        Subscription::parse(&SubscriptionFilter::parse(&text.into()).unwrap(), NOW)
    }

    #[test]
    fn a_subscription_names_stream_group_and_start() {
        for (text, group, start) in [
            ("$share/stream:t/dev/#", None, Start::First),
            ("$share/stream:t:billing/dev/#", Some("billing"), Start::First),
            ("$share/stream:t@now/dev/#", None, Start::Now),
            ("$share/stream:t:b@-1h/dev/#", Some("b"), Start::At(WallMs(NOW.0 - 3_600_000))),
            ("$share/stream:t@2026-12-01T08:00Z/dev/#", None, Start::At(WallMs(1_796_112_000_000))),
            ("$share/stream:t@2026-12-01T08:00:01.5Z/dev/#", None, Start::At(WallMs(1_796_112_001_500))),
        ] {
            let (group, filter) = (group.map(str::to_owned), TopicFilter::new("dev/#").unwrap());
            assert_eq!(parse(text), Some(Ok(Subscription { stream: "t".into(), group, start, filter })), "{text}");
        }
    }

    #[test]
    fn other_subscriptions_are_left_alone_and_mistakes_are_named() {
        assert_eq!(["$share/streams/t", "$oshare/stream:t/t", "stream:t"].map(parse), [None, None, None]);
        for (text, wrong) in [
            ("$share/stream:/t", "the name \"\""),
            ("$share/stream:t:a:b/t", "the name \"a:b\""),
            ("$share/stream:t@yesterday/t", "the time \"yesterday\""),
            ("$share/stream:t@2026-12-01T08:00/t", "the time"),
            ("$share/stream:t@2099-01-01T00:00Z/t", "a past time"),
        ] {
            let error = parse(text).unwrap().unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
    }
}
