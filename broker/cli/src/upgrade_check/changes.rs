//! Finds in the changelog what an operator has to check before an upgrade.

/// Changelog of this program. Its newest section is that of this version.
const CHANGELOG: &str = include_str!("../../../../CHANGELOG.md");

/// Headings of the subsections that an operator must read before an upgrade.
const TO_CHECK: [&str; 2] = ["Security", "Upgrading"];

/// Number of a release, such as 0.1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Release([u64; 3]);

impl Release {
    /// First release whose nodes work together with this version.
    pub(super) const FIRST_COMPATIBLE: Self = Self([0, 1, 0]);
    /// First release with a cluster ACL.
    pub(crate) const FIRST_WITH_ACL: Self = Self([0, 4, 0]);

    /// Reads the number in a version such as `0.1.0+1a2b3c4d5e`.
    pub(crate) fn of(version: &str) -> Option<Self> {
        let number = version.split(['+', '-']).next()?;
        let mut parts = number.split('.').map(|part| part.parse().ok());
        let release = [parts.next()??, parts.next()??, parts.next()??];
        parts.next().is_none().then_some(Self(release))
    }
}

/// Change that an operator has to know before an upgrade.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Change {
    /// First sentence of the text, in one line and without bold letters.
    pub(super) title: String,
    /// Paragraphs of the changelog, in Markdown.
    pub(super) text: &'static str,
}

impl Change {
    fn new(text: &'static str) -> Self {
        let line = text.split_whitespace().collect::<Vec<_>>().join(" ").replace("**", "");
        let is_in_prose = |at: &usize| line[..*at].matches('`').count().is_multiple_of(2);
        let ends = [". ", ": "].into_iter().flat_map(|end| line.match_indices(end)).map(|(at, _)| at);
        let end = ends.filter(is_in_prose).min().unwrap_or(line.len());
        Self { title: line[..end].trim_end_matches('.').to_owned(), text }
    }
}

/// Returns what to check before an upgrade from one release to another, the newest release first.
pub(super) fn between(from: Release, to: Release) -> impl Iterator<Item = Change> {
    let sections = CHANGELOG.split("\n## ").skip(1);
    let wanted = sections.filter(move |section| release_of(section).is_some_and(|it| from < it && it <= to));
    wanted.flat_map(to_check)
}

/// Reads the release from a section heading such as `0.3.0 - 2026-12-29` or `0.4.0 - Unreleased`.
fn release_of(section: &str) -> Option<Release> {
    Release::of(section.split_whitespace().next()?)
}

/// Returns the changes that a release lists under the headings in [`TO_CHECK`].
fn to_check(section: &'static str) -> impl Iterator<Item = Change> {
    let subsections = section.split("\n### ").filter_map(|subsection| subsection.split_once('\n'));
    let texts = subsections.filter(|(heading, _)| TO_CHECK.contains(heading)).map(|(_, text)| text.trim());
    texts.filter(|text| !text.is_empty()).flat_map(changes)
}

/// Splits a text before each paragraph that begins with bold letters.
fn changes(text: &'static str) -> Vec<Change> {
    let starts = text.match_indices("\n\n**").map(|(at, _)| at + 2);
    let starts: Vec<usize> = std::iter::once(0).chain(starts).collect();
    let ends = starts.iter().skip(1).copied().chain([text.len()]);
    starts.iter().zip(ends).map(|(start, end)| Change::new(text[*start..end].trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changelog_names_what_to_check_for_each_release() {
        let [first, second, this] =
            ["0.0.0", "0.1.0+3efabe8", env!("CARGO_PKG_VERSION")].map(|it| Release::of(it).unwrap());
        let titles = |from, to| between(from, to).map(|change| change.title).collect::<Vec<_>>();
        assert!(titles(second, this).contains(&"Rolling back to 0.1.0".to_owned()));
        assert!(titles(first, second).contains(&"Anonymous access is stricter".to_owned()));
        assert_eq!(titles(first, this), [titles(second, this), titles(first, second)].concat());
        assert_eq!(titles(this, this), [""; 0]);
        for change in between(first, this) {
            assert!(change.title.len() > 5 && change.title.len() < 160 && !change.title.contains("**"), "{change:?}");
            assert!(change.text.starts_with("**"), "{change:?}");
            assert!(change.title.matches('`').count().is_multiple_of(2), "{change:?}");
        }
    }

    #[test]
    fn every_section_of_the_changelog_has_a_release_number() {
        let releases: Vec<_> = CHANGELOG.split("\n## ").skip(1).map(release_of).collect();
        assert!(!releases.contains(&None), "{releases:?}");
        assert!(releases.contains(&Release::of(env!("CARGO_PKG_VERSION"))), "{releases:?}");
    }

    #[test]
    fn empty_and_unrelated_subsections_are_skipped() {
        let section = "1.0.0\n\n### Added\n\n- A\n\n### Security\n\n### Upgrading\n\n**B.** Text.\n\n**C.**\n";
        assert_eq!(to_check(section).map(|change| change.title).collect::<Vec<_>>(), ["B", "C"]);
    }

    #[test]
    fn a_version_is_compared_by_its_number() {
        let release = Release::of;
        assert!(release("0.10.0+a") > release("0.9.1") && release("0.1.0") == release("0.1.0+b"));
        assert_eq!([release(""), release("Unreleased"), release("0.1")], [None; 3]);
    }
}
