//! Topic patterns of access rules: checks whether they cover or overlap a topic filter, and inserts client ids and user
//! names into them.

use base_types::{filter_covers, filter_covers_levels, filter_matches};
use bytestring::ByteString;

/// Topics to which a compiled access rule applies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Pattern {
    /// All topics that match this filter.
    Filter(ByteString),
    /// All topics, including those that start with `$`.
    Everything,
}

impl Pattern {
    /// Returns whether a topic matches the pattern.
    pub(crate) fn matches(&self, topic: &str) -> bool {
        match self {
            Self::Filter(filter) => filter_matches(filter, topic),
            Self::Everything => true,
        }
    }

    /// Returns whether every topic that matches `filter` also matches the pattern.
    pub(crate) fn covers(&self, filter: &str) -> bool {
        match self {
            Self::Filter(pattern) => filter_covers(pattern, filter),
            Self::Everything => true,
        }
    }

    /// Like [`Self::covers`], but treats `$` as any other character.
    pub(crate) fn covers_levels(&self, filter: &str) -> bool {
        match self {
            Self::Filter(pattern) => filter_covers_levels(pattern, filter),
            Self::Everything => true,
        }
    }

    /// Returns whether at least one topic matches both `filter` and the pattern.
    pub(crate) fn overlaps(&self, filter: &str) -> bool {
        match self {
            Self::Filter(pattern) => overlaps(pattern, filter),
            Self::Everything => true,
        }
    }
}

fn starts_with_wildcard(filter: &str) -> bool {
    filter.starts_with(['+', '#'])
}

/// Returns whether at least one topic matches both filters.
fn overlaps(a: &str, b: &str) -> bool {
    if (starts_with_wildcard(a) && b.starts_with('$')) || (starts_with_wildcard(b) && a.starts_with('$')) {
        return false;
    }
    let (mut a, mut b) = (a.split('/'), b.split('/'));
    loop {
        match (a.next(), b.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(x), Some(y)) if x == y || x == "+" || y == "+" => {}
            _ => return false,
        }
    }
}

/// Returns the filter for the topics that match both filters, if there are any.
pub(crate) fn intersection(a: &str, b: &str) -> Option<String> {
    if !overlaps(a, b) {
        return None;
    }
    let (mut a, mut b, mut levels) = (a.split('/'), b.split('/'), Vec::new());
    loop {
        match (a.next(), b.next()) {
            (Some("#"), other) => break levels.extend(other.into_iter().chain(b)),
            (other, Some("#")) => break levels.extend(other.into_iter().chain(a)),
            (Some("+"), Some(level)) | (Some(level), Some(_)) => levels.push(level),
            _ => break,
        }
    }
    Some(levels.join("/"))
}

/// Replacement for a topic filter into which a client id or user name can't be inserted, because the name is missing or
/// contains characters such as `/` or `+`. This wider pattern matches every topic that the filter may have been meant
/// for.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Widened(pub(crate) Pattern);

/// Replaces the placeholders of EMQX by `%c` and `%u`.
pub(crate) fn with_short_placeholders(topic: &str) -> String {
    topic.replace("${clientid}", "%c").replace("${username}", "%u")
}

/// Replaces `%c` by the client id and `%u` by the user name. Returns [`Widened`] if a name is missing, or contains
/// characters with a meaning in topic filters.
pub(crate) fn substitute(text: &str, client: &str, user: Option<&str>) -> Result<String, Widened> {
    insert_names(text, client, user, is_plain).map_err(|before| {
        let above = before.rsplit_once('/').map(|(above, _)| ByteString::from(format!("{above}/#")));
        Widened(above.map_or(Pattern::Everything, Pattern::Filter))
    })
}

/// Replaces `%c` by the client id and `%u` by the user name. If a name is missing or does not fit, returns the text
/// before it as an error.
pub(crate) fn insert_names(
    text: &str,
    client: &str,
    user: Option<&str>,
    fits: impl Fn(&str) -> bool,
) -> Result<String, String> {
    let mut out = String::with_capacity(text.len() + client.len());
    let mut rest = text;
    while let Some(at) = rest.find('%') {
        let (before, from) = rest.split_at(at);
        out.push_str(before);
        let value = match from.get(..2) {
            Some("%c") => Some(client),
            Some("%u") => user,
            _ => {
                out.push('%');
                rest = &from[1..];
                continue;
            }
        };
        // The text is scanned once, so a `%c` or `%u` within an inserted name is not replaced.
        match value.filter(|value| fits(value)) {
            Some(value) => out.push_str(value),
            None => return Err(out),
        }
        rest = &from[2..];
    }
    out.push_str(rest);
    Ok(out)
}

/// Returns whether a name can be one level of a topic: not empty, no wildcard, no `/`, and no `$` at its start. So an
/// inserted name acts neither as a wildcard nor as several levels.
pub(crate) fn is_plain(value: &str) -> bool {
    !value.is_empty() && !value.starts_with('$') && !value.contains(['+', '#', '/', '\0'])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_is_one_topic_in_common() {
        for (a, b, want) in [
            ("a/+", "+/b", true),
            ("a/b", "a/c", false),
            ("a/#", "a", true),
            ("a/#", "b/#", false),
            ("#", "$SYS/x", false),
            ("#", "+", true),
            ("a/+/c", "a/b", false),
            ("a/+/#", "a/b", true),
        ] {
            assert_eq!(overlaps(a, b), want, "{a} {b}");
            assert_eq!(overlaps(b, a), want, "{b} {a}");
        }
    }

    #[test]
    fn an_intersection_matches_the_topics_of_both_filters() {
        let filters = ["#", "+", "a", "a/#", "+/b", "a/+", "a/+/#", "+/+/c", "$x/#", "b/#"];
        for (a, b) in filters.into_iter().flat_map(|a| filters.map(|b| (a, b))) {
            for topic in ["a", "b", "a/a", "a/b", "b/b", "a/b/c", "a/b/c/d", "$x/b"] {
                let matches = intersection(a, b).is_some_and(|both| filter_matches(&both, topic));
                assert_eq!(matches, filter_matches(a, topic) && filter_matches(b, topic), "{a} {b} {topic}");
            }
        }
    }

    #[test]
    fn names_are_put_in_once_and_only_when_they_are_nothing_but_names() {
        assert_eq!(substitute("d/%c/x-%u", "c1", Some("ann")), Ok("d/c1/x-ann".into()));
        assert_eq!(substitute("d/%c", "%u", Some("ann")), Ok("d/%u".into()));
        for bad in ["+", "#", "a/b", "", "$SYS", "a\0"] {
            let widened = Widened(Pattern::Filter("d/ann/#".into()));
            assert_eq!(substitute("d/%u/%c/f", bad, Some("ann")), Err(widened), "{bad}");
        }
        assert_eq!(substitute("%u/x", "c", None), Err(Widened(Pattern::Everything)));
    }
}
