//! Large figures at the top of a dashboard page.

/// A large figure with its name.
pub(super) struct Tile {
    pub(super) name: &'static str,
    /// `None` if the value is unknown.
    pub(super) value: Option<String>,
    /// Unit and context of the value.
    pub(super) below: String,
    /// Page with the details; empty if there is none.
    pub(super) link: String,
    /// Whether the value is a problem.
    pub(super) warns: bool,
}

impl Tile {
    pub(super) fn new(name: &'static str, value: impl Into<Option<String>>, below: &str, link: &str) -> Self {
        Self { name, value: value.into(), below: below.to_owned(), link: link.to_owned(), warns: false }
    }
}
