//! Subscriptions to streams: `$share/stream:NAME[:GROUP][@START]/FILTER`.

use crate::{Invalid, check_name};
use base_types::{SubscriptionFilter, TopicFilter, WallMs, units};
use serde::{Deserialize, Serialize};
use time::format_description::well_known::Iso8601;
use time::{Date, OffsetDateTime};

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
    /// Parses `first`, `now`, a time before `now` such as `-1d12h`, a time with its zone such as `2026-12-01T08:00Z`, a
    /// date, which stands for midnight UTC, or the seconds or milliseconds since 1970.
    ///
    /// # Errors
    /// Fails for any other text, and for a time after `now`.
    pub fn parse(text: &str, now: WallMs) -> Result<Self, Invalid> {
        match Self::parse_any(text, now)? {
            Self::At(at) if at > now => Err(Invalid::new("the time", text, "a past time")),
            start => Ok(start),
        }
    }

    /// Parses the end of a period like [`Start::parse`], except that a future time stands for `now`.
    ///
    /// # Errors
    /// Fails if the text is no time.
    pub fn parse_end(text: &str, now: WallMs) -> Result<WallMs, Invalid> {
        Ok(match Self::parse_any(text, now)? {
            Self::First => WallMs(0),
            Self::Now => now,
            Self::At(at) => at.min(now),
        })
    }

    fn parse_any(text: &str, now: WallMs) -> Result<Self, Invalid> {
        let at = match (text.trim(), text.trim().strip_prefix('-')) {
            ("first", _) => return Ok(Self::First),
            ("now", _) => return Ok(Self::Now),
            (_, Some(ago)) => units::millis(ago).map(|ago| now.0.saturating_sub(ago)).map_err(|why| why.to_string()),
            (time, None) => millis_since_1970(time).map_err(str::to_owned),
        };
        at.map(WallMs).map(Self::At).map_err(|why| Invalid::because("the time", text, why))
    }
}

fn millis_since_1970(text: &str) -> Result<u64, &'static str> {
    // These lengths cover the years 2001 to 2286. A date without dashes has eight digits.
    match (text.parse::<u64>(), text.len()) {
        (Ok(seconds), 10) => return Ok(seconds * 1000),
        (Ok(millis), 13) => return Ok(millis),
        _ => {}
    }
    let iso = text.to_ascii_uppercase().replace("UTC", "Z").replacen(' ', "T", 1).replace(' ', "");
    // The parser of dates also accepts a time after the date, and ignores it.
    let at = match (OffsetDateTime::parse(&iso, &Iso8601::PARSING), Date::parse(&iso, &Iso8601::PARSING)) {
        (Ok(at), _) => at,
        (_, Ok(date)) if !iso.contains('T') => date.midnight().assume_utc(),
        (_, Ok(_)) => return Err("it has no time zone; append Z for UTC, or an offset such as -05:00"),
        _ if text.split(['/', '.']).count() == 3 => {
            return Err("the order of day and month differs between countries; write the date as 2026-12-01");
        }
        _ => return Err("write `first`, `now`, a time ago such as -90m, a date, or a time such as 2026-12-01T08:00Z"),
    };
    Ok(u64::try_from(at.unix_timestamp_nanos() / 1_000_000).unwrap_or(0))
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

    /// Returns the [`Self::right`] of each stream of which this one may be a copy, judging by its name.
    #[must_use]
    pub fn rights_of_originals(&self) -> Vec<String> {
        let ends = ["-restored-", "-archived-", "-replaced-"].into_iter().flat_map(|it| self.stream.match_indices(it));
        let tagged = ends.filter_map(|(end, _)| self.stream.get(..end));
        self.stream.strip_suffix("-restored").into_iter().chain(tagged).map(|name| format!("$stream/{name}")).collect()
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
    fn the_name_of_a_copy_tells_its_originals() {
        let originals = |text| parse(text).unwrap().unwrap().rights_of_originals();
        assert_eq!(
            originals("$share/stream:t-replaced-0a1b2c3d-restored/#"),
            ["$stream/t-replaced-0a1b2c3d", "$stream/t"]
        );
        assert_eq!(originals("$share/stream:t-archived-0a1b2c3d:g/#"), ["$stream/t"]);
        assert!(
            originals("$share/stream:t-archived/#").is_empty() && originals("$share/stream:t-restoredb/#").is_empty()
        );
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
    fn a_time_has_any_unambiguous_spelling() {
        let midnight = Ok(Start::At(WallMs(1_796_083_200_000)));
        for text in [
            "2026-12-01",
            "20261201",
            "2026-12-01T01:00+01:00",
            "2026-12-01 00:00:00 UTC",
            "2026-11-30 19:00:00 -05:00",
            "1796083200",
            "1796083200000",
            "-45d8h",
        ] {
            assert_eq!(Start::parse(text, NOW), midnight, "{text}");
        }
        for (text, why) in [
            ("2026-12-01 08:00", "no time zone"),
            ("01/12/2026", "order of day and month"),
            ("1.12.2026", "order of day and month"),
            ("-7", "needs a unit"),
            ("2026-13-01", "a date"),
        ] {
            assert!(Start::parse(text, NOW).unwrap_err().to_string().contains(why), "{text}");
        }
        assert_eq!(Start::parse_end("2099-01-01", NOW), Ok(NOW));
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
