//! Links to the pages of the dashboard, as far as a caller may open them.

use super::Frame;

/// Path and name of a page.
type Page = (&'static str, &'static str);

/// A link in the navigation.
pub(super) struct Entry {
    pub(super) name: &'static str,
    /// SVG path in a square of 20 units.
    pub(super) icon: &'static str,
    /// Pages that belong together. The link leads to the first one.
    pub(super) pages: &'static [Page],
}

const fn entry(name: &'static str, icon: &'static str, pages: &'static [Page]) -> Entry {
    Entry { name, icon, pages }
}

const TENANTS: Page = ("/ui/tenants", "Tenants");

static ENTRIES: [Entry; 11] = [
    entry("Overview", "M3 3h6v8H3zM12 3h5v4h-5zM12 10h5v7h-5zM3 14h6v3H3z", &[("/", "Overview")]),
    entry(
        "Cluster",
        "M3 3h14v5.5H3zM3 11.5h14V17H3zM6 5.75h.01M6 14.25h.01",
        &[("/ui/cluster", "Nodes and stores"), ("/ui/balancers", "Balancers"), ("/ui/backups", "Backups"), TENANTS],
    ),
    entry("Tenants", "M4 17V3h8v14M12 8h4v9M2 17h16M7 7h2M7 10h2M7 13h2", &[TENANTS]),
    entry(
        "Clients",
        "M5 5h10v10H5zM8 2v3M12 2v3M8 15v3M12 15v3M2 8h3M2 12h3M15 8h3M15 12h3",
        &[("/ui/clients", "Clients")],
    ),
    entry("Events", "M2 10h4l2-6 4 12 2-6h4", &[("/ui/events", "Events"), ("/ui/trace", "Trace")]),
    entry("Topics", "M8 3 6 17M14 3l-2 14M3 7h14M3 13h14", &[("/ui/topics", "Topics")]),
    entry("Streams", "m10 3 8 4-8 4-8-4zM2 10.5l8 4 8-4M2 14l8 4 8-4", &[("/ui/streams", "Streams")]),
    entry("Bridges", "M3 6h14l-3-3M17 14H3l3 3", &[("/ui/bridges", "Bridges")]),
    entry("Dropped", "M10 3l8 14H2zM10 8.5v3.5M10 14.5h.01", &[("/ui/dropped", "Dropped")]),
    entry(
        "Access",
        "M4 9h12v8H4zM7 9V6a3 3 0 0 1 6 0v3",
        &[("/ui/users", "Users"), ("/ui/acl", "ACL"), ("/ui/bans", "Bans"), ("/ui/tokens", "Tokens")],
    ),
    entry("Try it", "M18 2 2 9l6 3 3 6zM18 2 8 12", &[("/ui/messages", "Try it")]),
];

/// Pages that the token of a tenant may not open.
const OF_CLUSTER: [&str; 6] = ["/ui/cluster", "/ui/balancers", "/ui/backups", "/ui/tenants", "/ui/bridges", "/ui/acl"];

impl Frame {
    fn pages_of(&self, entry: &Entry) -> Vec<Page> {
        let is_shown = |page: &Page| match page.0 {
            path if self.is_confined && OF_CLUSTER.contains(&path) => false,
            // Until there is a second tenant, their list is only a tab.
            "/ui/tenants" => self.has_tenants == (entry.pages.len() == 1),
            "/ui/tokens" => self.administers(),
            _ => true,
        };
        entry.pages.iter().copied().filter(is_shown).collect()
    }

    /// Returns the links of the navigation, each with its path and whether it leads to the current page.
    pub(super) fn entries(&self) -> impl Iterator<Item = (&'static Entry, &'static str, bool)> {
        ENTRIES.iter().filter_map(|entry| {
            let pages = self.pages_of(entry);
            Some((entry, pages.first()?.0, pages.iter().any(|page| page.0 == self.path)))
        })
    }

    /// Returns the pages that belong together with the current one, which is one of them.
    pub(super) fn siblings(&self) -> Vec<Page> {
        self.entries().find(|(.., is_here)| *is_here).map(|(entry, ..)| self.pages_of(entry)).unwrap_or_default()
    }
}
