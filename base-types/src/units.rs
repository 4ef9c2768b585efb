//! Parses durations and sizes as people type them.

const SECONDS: &[(&str, u64)] = &[("s", 1), ("m", 60), ("min", 60), ("h", 3600), ("d", 86_400), ("w", 604_800)];
const BYTES: &[(&str, u64)] = &[
    ("B", 1),
    ("kB", 1000),
    ("KB", 1000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];

/// Parses a whole number with one of these units.
fn amount(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let (_, factor) = units.iter().find(|(name, _)| *name == unit.trim())?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}

/// Parses a duration such as `90m` or `7d` into seconds.
#[must_use]
pub fn seconds(text: &str) -> Option<u64> {
    amount(text, SECONDS)
}

/// Parses a size such as `5GB` or `64MiB` into bytes.
#[must_use]
pub fn bytes(text: &str) -> Option<u64> {
    amount(text, BYTES)
}
