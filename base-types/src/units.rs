//! Parses sizes and durations as people type them, for flags, configuration files, the HTTP API and forms.
//!
//! A size is a number with a unit, such as `5GB`, `1.5 GiB`, `1Gi` or `1gb`, or a plain number of bytes. A duration has
//! one or more numbers with units, such as `90m`, `1.5h` or `1d12h`. Ambiguous values are refused, never guessed.

const SECOND: u64 = 1000;
const DAY: u64 = 86_400 * SECOND;

/// Units of time in milliseconds, with their names in lower case.
const TIMES: [(u64, &[&str]); 7] = [
    (1, &["ms", "millisecond", "milliseconds"]),
    (SECOND, &["s", "sec", "secs", "second", "seconds"]),
    (60 * SECOND, &["m", "min", "mins", "minute", "minutes"]),
    (3600 * SECOND, &["h", "hr", "hrs", "hour", "hours"]),
    (DAY, &["d", "day", "days"]),
    (7 * DAY, &["w", "week", "weeks"]),
    (365 * DAY, &["y", "year", "years"]),
];

/// Prefixes of sizes, from the first power of 1000 or 1024 on.
const PREFIXES: [char; 5] = ['K', 'M', 'G', 'T', 'P'];

/// Number of decimal places that are read. It keeps all products within 128 bits.
const PLACES_MAX: usize = 18;

/// Reason why a text is not a size or a duration. Its message says what to write instead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text does not have the form of a size.
    #[error("write a number of bytes, or a number with a unit such as 5GB or 1.5GiB")]
    NoSize,
    /// The text does not have the form of a duration.
    #[error("write a number with ms, s, m, h, d, w or y, such as 7d or 1d12h")]
    NoDuration,
    /// A duration has a number without a unit.
    #[error("the number needs a unit (s, m, h, d, w or y), such as 7d")]
    NoUnit,
    /// The number contains a comma.
    #[error("a comma can mean decimals or thousands; write 1.5 or 1500")]
    Comma,
    /// A size has this prefix without `B` or `i`.
    #[error("{0} can mean a power of 1000 or of 1024; write {0}B or {0}iB")]
    Base(char),
    /// A size has this prefix with a small `b`, which usually stands for bits.
    #[error("{0}b can mean bits or bytes; write the number of bytes with {0}B or {0}iB")]
    Bits(char),
    /// A duration has the unit `M`, or is given in months.
    #[error("M can mean minutes or months, and months differ in length; write m for minutes or d for days")]
    Months,
    /// The value is not a multiple of this unit.
    #[error("the value must be a whole number of {0}")]
    Fraction(&'static str),
    /// The value does not fit into 64 bits.
    #[error("the value is too large")]
    TooLarge,
}

/// Unit in which a setting is stored. A plain number counts in this unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of the units")]
pub enum Unit {
    Bytes,
    Mebibytes,
    Millis,
    Seconds,
    Days,
}

impl Unit {
    /// Returns the unit of a key whose name ends with it, such as `keepAliveSec` or `timeoutMillis`.
    #[must_use]
    pub fn of_key(key: &str) -> Option<Self> {
        let ends = [("PerSec", None), ("Sec", Some(Self::Seconds)), ("Millis", Some(Self::Millis))];
        let mut ends = ends.into_iter().chain([("Bytes", Some(Self::Bytes)), ("MiB", Some(Self::Mebibytes))]);
        ends.find(|(end, _)| key.ends_with(end))?.1
    }

    /// Parses a plain number of this unit, or converts a size or duration to it.
    ///
    /// # Errors
    /// Fails if the text is malformed or ambiguous, or if it is not a whole number of this unit.
    pub fn parse(self, text: &str) -> Result<u64, UnitError> {
        if let Ok(plain) = text.trim().parse() {
            return Ok(plain);
        }
        let (amount, size, name) = match self {
            Self::Bytes => (bytes(text), 1, "bytes"),
            Self::Mebibytes => (bytes(text), 1 << 20, "MiB"),
            Self::Millis => (millis(text), 1, "milliseconds"),
            Self::Seconds => (millis(text), SECOND, "seconds"),
            Self::Days => (millis(text), DAY, "days"),
        };
        whole(amount?, size, name)
    }
}

fn whole(amount: u64, size: u64, name: &'static str) -> Result<u64, UnitError> {
    if amount.is_multiple_of(size) { Ok(amount / size) } else { Err(UnitError::Fraction(name)) }
}

/// Number with its unit, as it was typed.
struct Term<'a> {
    integer: &'a str,
    places: &'a str,
    unit: &'a str,
}

impl<'a> Term<'a> {
    /// Splits the first term off a text, and returns it with the rest.
    fn split(text: &'a str) -> Option<(Self, &'a str)> {
        let take = |text: &'a str, is_part: fn(&char) -> bool| {
            text.split_at(text.find(|letter| !is_part(&letter)).unwrap_or(text.len()))
        };
        let (integer, rest) = take(text, char::is_ascii_digit);
        let (places, rest) = rest.strip_prefix('.').map_or(("", rest), |rest| take(rest, char::is_ascii_digit));
        let (unit, rest) = take(rest.trim_start(), char::is_ascii_alphabetic);
        let is_number = !(integer.is_empty() && places.is_empty()) && places.len() <= PLACES_MAX;
        is_number.then_some((Self { integer, places, unit }, rest.trim_start()))
    }

    /// Multiplies the number, and rounds down. A positive number never becomes 0, which often means "no limit".
    fn times(&self, factor: u64, smallest: &'static str) -> Result<u64, UnitError> {
        let digits: u128 = [self.integer, self.places].concat().parse().map_err(|_| UnitError::TooLarge)?;
        let product = digits.checked_mul(factor.into()).ok_or(UnitError::TooLarge)?;
        let scale = 10_u128.pow(self.places.len() as u32);
        if !product.is_multiple_of(scale) && (factor == 1 || product < scale) {
            return Err(UnitError::Fraction(smallest));
        }
        u64::try_from(product / scale).map_err(|_| UnitError::TooLarge)
    }
}

/// Removes surrounding spaces and a plus sign.
fn trimmed(text: &str) -> Result<&str, UnitError> {
    let text = text.trim();
    if text.contains(',') { Err(UnitError::Comma) } else { Ok(text.strip_prefix('+').unwrap_or(text)) }
}

/// Parses a size into bytes. `kB`, `MB` and so on are powers of 1000, and `KiB` or `Ki` powers of 1024.
///
/// # Errors
/// Fails if the text is malformed, too large or ambiguous, such as `1G`, `1Gb` or `1,500MB`.
pub fn bytes(text: &str) -> Result<u64, UnitError> {
    let Some((term, "")) = Term::split(trimmed(text)?) else { return Err(UnitError::NoSize) };
    let unit = term.unit.to_ascii_uppercase();
    let factor = match (1..).zip(PREFIXES).find_map(|(power, it)| Some((power, it, unit.strip_prefix(it)?))) {
        // `5.000` may have been meant as five thousand.
        None if unit.is_empty() && !term.places.is_empty() => return Err(UnitError::Fraction("bytes")),
        None if ["", "B", "BYTE", "BYTES"].contains(&unit.as_str()) => 1,
        Some((_, prefix, "")) => return Err(UnitError::Base(prefix)),
        Some((_, prefix, "B")) if term.unit.strip_prefix(prefix) == Some("b") => return Err(UnitError::Bits(prefix)),
        Some((power, _, "B")) => 1000_u64.pow(power),
        Some((power, _, "I" | "IB")) => 1024_u64.pow(power),
        _ => return Err(UnitError::NoSize),
    };
    term.times(factor, "bytes")
}

/// Parses a duration into milliseconds. Each number needs a unit, and a year has 365 days.
///
/// # Errors
/// Fails if the text is malformed, too large or ambiguous, such as `7`, `1h30` or `1M`.
pub fn millis(text: &str) -> Result<u64, UnitError> {
    let (mut rest, mut sum, mut previous) = (trimmed(text)?, 0_u64, u64::MAX);
    loop {
        let (term, after) = Term::split(rest).ok_or(UnitError::NoDuration)?;
        let unit = term.unit.to_ascii_lowercase();
        if term.unit == "M" || ["mo", "month", "months"].contains(&unit.as_str()) {
            return Err(UnitError::Months);
        }
        let factor = match TIMES.iter().find(|(_, names)| names.contains(&unit.as_str())) {
            Some(&(factor, _)) if factor < previous => factor,
            None if unit.is_empty() && after.is_empty() => return Err(UnitError::NoUnit),
            _ => return Err(UnitError::NoDuration),
        };
        sum = sum.checked_add(term.times(factor, "milliseconds")?).ok_or(UnitError::TooLarge)?;
        if after.is_empty() {
            return Ok(sum);
        }
        (rest, previous) = (after, factor);
    }
}

/// Parses a duration into seconds. Each number needs a unit.
///
/// # Errors
/// Fails like [`millis`], and for a fraction of a second.
pub fn seconds(text: &str) -> Result<u64, UnitError> {
    whole(millis(text)?, SECOND, "seconds")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_has_any_common_spelling() {
        for (texts, size) in [
            (&["5GB", "5 GB", "5gb", "5000MB", "5000000000", "+5GB", " 5\u{a0}GB ", "0.005TB"][..], 5_000_000_000),
            (&["1.5GB", "1.5 GB", "1.500GB"], 1_500_000_000),
            (&["1GiB", "1Gi", "1gib", "1024MiB", "1073741824 B", "1073741824 bytes"], 1 << 30),
            (&["1kB", "1KB", "1kb"], 1000),
            (&["1.1KiB"], 1126),
            (&["0", "0GB"], 0),
            (&["18446744073709551615"], u64::MAX),
        ] {
            texts.iter().for_each(|text| assert_eq!(bytes(text), Ok(size), "{text}"));
        }
    }

    #[test]
    fn a_duration_has_any_common_spelling() {
        for (texts, duration) in [
            (&["1d12h", "36h", "1.5d", "1d 12h", "1 day 12 hours", "36H", "2160m", "2160min"][..], 129_600_000),
            (&["1w", "7d"], 604_800_000),
            (&["1y", "365d"], 31_536_000_000),
            (&["500ms", "0.5s", ".5s"], 500),
        ] {
            texts.iter().for_each(|text| assert_eq!(millis(text), Ok(duration), "{text}"));
        }
    }

    #[test]
    fn an_ambiguous_or_malformed_value_is_refused_with_its_cause() {
        use UnitError::*;
        for (texts, error) in [
            (&["1G", "1g"][..], Base('G')),
            (&["100Mb"], Bits('M')),
            (&["1,5GB", "1,500 MB", "5,000"], Comma),
            (&["5.000", "0.5B", "0.0001kB"], Fraction("bytes")),
            (&["99999999999TB", "18446744073709551616", &"9".repeat(50)], TooLarge),
            (&["", "GB", "-1GB", "1GB 5MB", "1Mbit", "1e9", "5 000", "1.000.000", "5ü"], NoSize),
        ] {
            texts.iter().for_each(|text| assert_eq!(bytes(text), Err(error), "{text}"));
        }
        for (texts, error) in [
            (&["7", "1h30", "1.5"][..], NoUnit),
            (&["1M", "3 months"], Months),
            (&["1,5h"], Comma),
            (&["1500ms", "0.5s"], Fraction("seconds")),
            (&["999999999999y"], TooLarge),
            (&["", "h", "-1h", "1h1h", "5m1h", "1:30", "5GB", "5ü"], NoDuration),
        ] {
            texts.iter().for_each(|text| assert_eq!(seconds(text), Err(error), "{text}"));
        }
    }

    #[test]
    fn a_plain_number_counts_in_the_unit_of_its_key() {
        let parse = |key, text| Unit::of_key(key).map(|unit| unit.parse(text));
        assert_eq!([parse("waitSec", "90"), parse("waitSec", "1m30s")], [Some(Ok(90)); 2]);
        assert_eq!([parse("waitMillis", "2s"), parse("queueBytes", "2kB")], [Some(Ok(2000)); 2]);
        assert_eq!([parse("maxMemoryMiB", "1GiB"), parse("messagesPerSec", "1m")], [Some(Ok(1024)), None]);
        assert_eq!(["2w", "36h"].map(|text| Unit::Days.parse(text)), [Ok(14), Err(UnitError::Fraction("days"))]);
    }
}
