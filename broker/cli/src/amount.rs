//! Parsers for flags that take a duration.

use base_types::units::{Unit, UnitError};

/// Parses a number of seconds, or a duration such as `5m`.
pub(crate) fn seconds<T: TryFrom<u64>>(text: &str) -> Result<T, UnitError> {
    T::try_from(Unit::Seconds.parse(text)?).map_err(|_| UnitError::TooLarge)
}

/// Parses like [`seconds`], but refuses 0.
pub(crate) fn positive_seconds<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    positive(seconds::<u64>(text))?;
    seconds(text).map_err(|error| error.to_string())
}

/// Refuses a duration of 0.
pub(crate) fn positive(duration: Result<u64, UnitError>) -> Result<u64, String> {
    match duration {
        Ok(0) => Err("the duration must be more than 0".to_owned()),
        other => other.map_err(|error| error.to_string()),
    }
}
