//! Finds the known name that is most similar to a misspelled one, for hints in error messages.

use strsim::osa_distance;

/// Returns the candidate that differs least from a misspelled name, if the difference is small. Upper and lower case
/// make no difference.
#[must_use]
pub fn nearest<'a>(name: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // No candidate has 200 characters.
    let name: String = name.to_lowercase().chars().take(200).collect();
    let limit = (name.chars().count() / 3).clamp(1, 5);
    candidates
        .into_iter()
        .map(|candidate| (osa_distance(&name, &candidate.to_lowercase()), candidate))
        .filter(|(distance, _)| *distance <= limit)
        .min_by_key(|(distance, _)| *distance)
        .map(|(_, candidate)| candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slips_are_found_and_strangers_are_not() {
        let known = ["port", "host", "enable", "wsPath"];
        assert_eq!(nearest("prot", known), Some("port"));
        assert_eq!(nearest("hots", known), Some("host"));
        assert_eq!(nearest("wspath", known), Some("wsPath"));
        assert_eq!(nearest("enabled", known), Some("enable"));
        assert_eq!(nearest("colour", known), None);
    }
}
