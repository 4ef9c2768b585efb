//! Formats numbers, sizes, times and durations for people, on web pages and in terminals.

use std::fmt::Write;
use std::time::{SystemTime, UNIX_EPOCH};
use time::OffsetDateTime;

pub use base_types::shell;

/// Returns the current time in milliseconds since 1970.
#[must_use]
pub fn now_millis() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// Formats a number with a comma between thousands: `5,214`.
#[must_use]
pub fn grouped(value: u64) -> String {
    let digits = value.to_string();
    let mut text = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a rate: `12`, `0.4`. Values below 10 have one decimal place.
#[must_use]
pub fn per_second(value: f64) -> String {
    if value > 0.0 && value < 9.95 {
        return format!("{value:.1}").trim_end_matches(".0").to_owned();
    }
    grouped(rounded(value))
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the value is not negative and is rounded for people"
)]
fn rounded(value: f64) -> u64 {
    value.max(0.0).round() as u64
}

/// Formats a duration in its two largest units: `48 s`, `4 min 12 s`, `7 h 33 min`, `19 d 8 h`.
#[must_use]
pub fn duration(seconds: u64) -> String {
    let (large, small) = match seconds {
        0..60 => return format!("{seconds} s"),
        60..3600 => ((seconds / 60, "min"), (seconds % 60, "s")),
        3600..86_400 => ((seconds / 3600, "h"), (seconds % 3600 / 60, "min")),
        _ => ((seconds / 86_400, "d"), (seconds % 86_400 / 3600, "h")),
    };
    if small.0 == 0 {
        format!("{} {}", large.0, large.1)
    } else {
        format!("{} {} {} {}", large.0, large.1, small.0, small.1)
    }
}

/// Formats a size in bytes: `18 B`, `6.4 MB`. One KB has 1000 bytes.
#[must_use]
pub fn size(bytes: u64) -> String {
    const UNITS: [&str; 4] = ["KB", "MB", "GB", "TB"];
    if bytes < 1000 {
        return format!("{bytes} B");
    }
    let (mut value, mut unit) = (bytes as f64 / 1000.0, 0);
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    let digits = usize::from(value < 9.95);
    format!("{value:.digits$} {}", UNITS[unit])
}

/// Formats a size for the field of a form, from which it is read again without rounding: `1500MB`, `1GiB`.
#[must_use]
pub fn exact_size(bytes: u64) -> String {
    const UNITS: [(u64, &str); 6] = [
        (1_000_000_000_000, "TB"),
        (1 << 30, "GiB"),
        (1_000_000_000, "GB"),
        (1 << 20, "MiB"),
        (1_000_000, "MB"),
        (1000, "kB"),
    ];
    let unit = UNITS.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit));
    unit.map_or_else(|| bytes.to_string(), |(unit, name)| format!("{}{name}", bytes / unit))
}

fn utc(millis: u64) -> OffsetDateTime {
    let seconds = i64::try_from(millis / 1000).unwrap_or(i64::MAX);
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(time::PrimitiveDateTime::MAX.assume_utc())
}

/// Formats a time of day in UTC: `14:32:07`.
#[must_use]
pub fn clock_of(millis: u64) -> String {
    let at = utc(millis);
    format!("{:02}:{:02}:{:02}", at.hour(), at.minute(), at.second())
}

/// Formats a time of day in UTC without seconds: `14:32`.
#[must_use]
pub fn minute_of(millis: u64) -> String {
    clock_of(millis)[..5].to_owned()
}

/// Formats a day in UTC: `28 Nov`.
#[must_use]
pub fn day_of(millis: u64) -> String {
    let at = utc(millis);
    format!("{} {}", at.day(), &at.month().to_string()[..3])
}

/// Formats a time in UTC: `14:32:07` if it is today, otherwise `28 Nov 06:11`.
#[must_use]
pub fn moment(millis: u64, now: u64) -> String {
    let (at, now) = (utc(millis), utc(now));
    if at.date() == now.date() {
        return clock_of(millis);
    }
    let month = at.month().to_string();
    let year = if at.year() == now.year() { String::new() } else { format!(" {}", at.year()) };
    format!("{} {}{year} {}", at.day(), &month[..3], minute_of(millis))
}

/// Formats a date and time in UTC: `28 Nov 2031 06:11 UTC`.
#[must_use]
pub fn date(millis: u64) -> String {
    let at = utc(millis);
    format!("{} {} {} {} UTC", at.day(), &at.month().to_string()[..3], at.year(), minute_of(millis))
}

/// Formats a time in UTC so that commands can read it again: `2031-11-28T06:11:07.250Z`.
#[must_use]
pub fn instant(millis: u64) -> String {
    format!("{}T{}.{:03}Z", utc(millis).date(), clock_of(millis), millis % 1000)
}

/// Formats a number with its noun: `1 client`, `5,214 clients`.
#[must_use]
pub fn count(value: u64, one: &str) -> String {
    let plural = if value == 1 { "" } else { "s" };
    format!("{} {one}{plural}", grouped(value))
}

/// Joins items to a text: `a, b and c`.
#[must_use]
pub fn list(items: &[String]) -> String {
    let mut text = String::new();
    for (at, item) in items.iter().enumerate() {
        let joint = match at {
            0 => "",
            _ if at + 1 == items.len() => " and ",
            _ => ", ",
        };
        // Writing to a `String` never fails.
        let _ = write!(text, "{joint}{item}");
    }
    text
}

/// Changes the first letter of a sentence to upper case.
#[must_use]
pub fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

/// Returns the option of a command that selects a tenant, with a leading space. It is empty for the default tenant.
#[must_use]
pub fn tenant_option(tenant: Option<&str>) -> String {
    let separator = |tenant: &str| if tenant.starts_with('-') { '=' } else { ' ' };
    tenant.map_or_else(String::new, |tenant| format!(" --tenant{}{}", separator(tenant), shell(tenant)))
}

/// Longest client id, in bytes, that an alarm or a command shows. An id can have 64 KiB.
pub const CLIENT_ID_MAX: usize = 128;

/// Returns the command that deletes the session of a client.
#[must_use]
pub fn end_session_command(client: &str, tenant: Option<&str>) -> String {
    let (id, tenant) =
        (if client.len() > CLIENT_ID_MAX { "ID".to_owned() } else { shell(client) }, tenant_option(tenant));
    match client.starts_with('-') {
        true => format!("hermod client --end-session{tenant} -- {id}"),
        false => format!("hermod client {id} --end-session{tenant}"),
    }
}

/// Splits a text with commands between backticks into parts. The flag of a part is `true` if it is a command. A
/// backtick stays text if it has no partner, or is in a name between double quotes.
pub(crate) fn with_commands(text: &str) -> Vec<(bool, &str)> {
    let (mut parts, mut start, mut is_quoted) = (Vec::new(), 0, false);
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '"' => is_quoted = !is_quoted,
            '\\' if is_quoted => _ = letters.next(),
            '`' if !is_quoted => {
                let Some((end, _)) = letters.find(|(_, letter)| *letter == '`') else { break };
                parts.extend([(false, &text[start..at]), (true, &text[at + 1..end])]);
                start = end + 1;
            }
            _ => {}
        }
    }
    parts.push((false, &text[start..]));
    parts
}

/// Functions that format values in the templates of the dashboard.
#[cfg(feature = "http")]
#[allow(unreachable_pub, reason = "the macro makes items public")]
pub(crate) mod filters {
    use super::now_millis;
    use askama::{Result, Values};

    /// Formats a number: `5,214`.
    #[askama::filter_fn]
    pub(crate) fn number(value: &u64, _: &dyn Values) -> Result<String> {
        Ok(crate::words::grouped(*value))
    }

    /// Formats a rate per second: `0.4`.
    #[askama::filter_fn]
    pub(crate) fn rate(value: &f64, _: &dyn Values) -> Result<String> {
        Ok(crate::words::per_second(*value))
    }

    /// Formats a size in bytes: `6.4 MB`.
    #[askama::filter_fn]
    pub(crate) fn size(value: &u64, _: &dyn Values) -> Result<String> {
        Ok(crate::words::size(*value))
    }

    /// Formats a time in UTC: `14:32:07` or `28 Nov 06:11`.
    #[askama::filter_fn]
    pub(crate) fn when(value: &u64, _: &dyn Values) -> Result<String> {
        /// Start of the year 10000, for which there is no date.
        const END_OF_DATES: u64 = 253_402_300_800_000;
        Ok(match *value {
            END_OF_DATES.. => "after the year 9999".to_owned(),
            millis => crate::words::moment(millis, now_millis()),
        })
    }

    /// Formats the time that has passed since a moment: `4 min 12 s`.
    #[askama::filter_fn]
    pub(crate) fn ago(value: &u64, _: &dyn Values) -> Result<String> {
        Ok(crate::words::duration(now_millis().saturating_sub(*value) / 1000))
    }

    /// Changes the first letter of a sentence to upper case.
    #[askama::filter_fn]
    pub(crate) fn sentence(value: &str, _: &dyn Values) -> Result<String> {
        Ok(crate::words::sentence(value))
    }

    /// Formats a number of seconds as a duration: `19 d 8 h`.
    #[askama::filter_fn]
    pub(crate) fn span(value: &u64, _: &dyn Values) -> Result<String> {
        Ok(crate::words::duration(*value))
    }
}

/// Name of the tenant of all clients to which no login gives another one.
pub const DEFAULT_TENANT: &str = "default";

/// Says in which tenants something exists that a command has not found, and how to reach it. Returns an empty text
/// without tenants, and otherwise one that begins with a semicolon.
#[must_use]
pub fn exists_in(tenants: &[String]) -> String {
    let names: Vec<String> = tenants.iter().map(|tenant| format!("{tenant:?}")).collect();
    match tenants {
        [] => String::new(),
        [tenant] => format!("; it exists in the tenant {tenant:?}, which `--tenant {}` selects", shell(tenant)),
        _ => format!("; it exists in the tenants {}, which `--tenant NAME` selects", list(&names)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_id_is_never_read_as_an_option() {
        assert_eq!(end_session_command("a b", Some("acme")), "hermod client 'a b' --end-session --tenant acme");
        assert_eq!(end_session_command("--yes", None), "hermod client --end-session -- --yes");
    }

    #[test]
    fn the_size_in_a_form_is_read_again_unchanged() {
        for bytes in [0, 999, 1_500_000_000, 1 << 30, 5_000_000_001] {
            assert_eq!(base_types::units::bytes(&exact_size(bytes)), Ok(bytes));
        }
    }

    #[test]
    fn backticks_in_names_stay_text() {
        assert_eq!(with_commands("run `a` now"), [(false, "run "), (true, "a"), (false, " now")]);
        assert_eq!(with_commands("a`b"), [(false, "a`b")]);
        assert_eq!(with_commands(r#""a\"`b`": `c`"#), [(false, r#""a\"`b`": "#), (true, "c"), (false, "")]);
    }

    #[test]
    fn numbers_and_times_are_for_people() {
        assert_eq!([0, 999, 1000, 1_234_567].map(grouped), ["0", "999", "1,000", "1,234,567"]);
        assert_eq!([0.0, 0.4, 1.0, 9.94, 1263.6].map(per_second), ["0", "0.4", "1", "9.9", "1,264"]);
        assert_eq!(
            [48, 252, 27_180, 1_670_400, 120].map(duration),
            ["48 s", "4 min 12 s", "7 h 33 min", "19 d 8 h", "2 min"]
        );
        assert_eq!([18, 5300, 999_600, 6_400_000].map(size), ["18 B", "5.3 KB", "1.0 MB", "6.4 MB"]);
        let now = 1_797_863_527_000;
        assert_eq!(moment(now, now), "14:32:07");
        assert_eq!(moment(now - 86_400_000, now), "20 Dec 14:32");
        assert_eq!(moment(0, now), "1 Jan 1970 00:00");
        assert_eq!((count(1, "client"), count(0, "client")), ("1 client".into(), "0 clients".into()));
        assert_eq!(list(&["a", "b", "c"].map(str::to_owned)), "a, b and c");
    }
}
