//! Renders the dashboard pages that browsers keep open. All browsers with the same page, role and tenant share one
//! render for each period of 2 s.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::{HeaderMap, Request};
use parking_lot::Mutex;
use serde_json::json;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;
use telemetry::Role;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tower::ServiceExt;

/// Period in which a dashboard page is rendered at most once.
pub(super) const EVERY: Duration = Duration::from_secs(2);
/// Maximum size of a dashboard page in bytes.
const PAGE_MAX: usize = 4 << 20;

/// Path and query of a dashboard page, and the role and the tenant of the tokens that see it.
type Key = (String, Role, Option<String>);

/// Dashboard pages that browsers keep open. A page is removed when the last browser that shows it disconnects, so there
/// are never more pages than connections.
pub(super) struct Renders {
    pages: Router,
    followed: Mutex<BTreeMap<Key, Weak<Page>>>,
}

/// A dashboard page that at least one browser keeps open.
pub(super) struct Page {
    key: Key,
    renders: Arc<Renders>,
    /// Start of the period with the number 0. A period lasts 2 s, and the page is rendered at most once in each period.
    began: Instant,
    latest: Mutex<Latest>,
}

/// Latest render of a dashboard page, and the number of the 2 s period in which the page was rendered.
#[derive(Default)]
struct Latest {
    period: u64,
    sections: Arc<OnceCell<Option<Sections>>>,
    /// Sections of the previous render. Unchanged sections are used again.
    before: Sections,
}

/// Sections of a rendered dashboard page.
pub(super) type Sections = Arc<[Section]>;

/// Section of a dashboard page that the browser can replace.
#[derive(Clone)]
pub(super) struct Section {
    pub(super) id: Arc<str>,
    pub(super) hash: u64,
    /// Whether the section shows only the time of day at which the page was rendered.
    pub(super) is_time: bool,
    /// JSON message with which the browser replaces the section.
    pub(super) update: Arc<str>,
}

impl Renders {
    pub(super) fn new(pages: Router) -> Arc<Self> {
        Arc::new(Self { pages, followed: Mutex::default() })
    }

    /// Returns the page with this path and query, as tokens with this role and tenant see it. The page is removed when
    /// the last returned `Arc` is dropped, so the caller must hold it while the browser needs updates.
    pub(super) fn follow(self: &Arc<Self>, path: &str, role: Role, tenant: Option<String>) -> Arc<Page> {
        let key = (path.to_owned(), role, tenant);
        let mut followed = self.followed.lock();
        if let Some(page) = followed.get(&key).and_then(Weak::upgrade) {
            return page;
        }
        let (renders, latest) = (Arc::clone(self), Mutex::default());
        let page = Arc::new(Page { key: key.clone(), renders, began: Instant::now(), latest });
        followed.insert(key, Arc::downgrade(&page));
        page
    }

    #[cfg(test)]
    pub(super) fn count(&self) -> usize {
        self.followed.lock().len()
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        let mut followed = self.renders.followed.lock();
        // Another browser may have opened the page again since the last `Arc` was dropped.
        if followed.get(&self.key).is_some_and(|page| page.strong_count() == 0) {
            followed.remove(&self.key);
        }
    }
}

impl Page {
    /// Waits until the period with the number `seen` is over. A period lasts 2 s.
    pub(super) async fn wait(&self, seen: u64) {
        let periods = u32::try_from(seen + 1).unwrap_or(u32::MAX);
        tokio::time::sleep_until(self.began + EVERY * periods).await;
    }

    /// Returns the number of the current period of 2 s, and the sections of the page as rendered in this period. The
    /// server renders the page once in each period: for the first browser that needs it, with the access rights of that
    /// browser's request. Other browsers get the same result. The sections are `None` if the page no longer exists or
    /// the caller may not see it. They are an empty list if the page can't be shown at the moment.
    pub(super) async fn look(&self, peer: SocketAddr, headers: &HeaderMap) -> (u64, Option<Sections>) {
        let period = self.began.elapsed().as_secs() / EVERY.as_secs();
        let (sections, before) = {
            let mut latest = self.latest.lock();
            if latest.period != period {
                if let Some(Some(sections)) = latest.sections.get() {
                    latest.before = Arc::clone(sections);
                }
                (latest.period, latest.sections) = (period, Arc::default());
            }
            (Arc::clone(&latest.sections), Arc::clone(&latest.before))
        };
        (period, sections.get_or_init(|| self.render(peer, headers, &before)).await.clone())
    }

    async fn render(&self, peer: SocketAddr, headers: &HeaderMap, before: &Sections) -> Option<Sections> {
        let mut request = Request::get(&self.key.0).body(Body::empty()).ok()?;
        request.headers_mut().clone_from(headers);
        request.extensions_mut().insert(ConnectInfo(peer));
        let Ok(answer) = self.renders.pages.clone().oneshot(request).await;
        if answer.status().is_server_error() {
            return Some(Arc::default());
        }
        if !answer.status().is_success() {
            return None;
        }
        let html = to_bytes(answer.into_body(), PAGE_MAX).await.ok()?;
        let sections = sections(std::str::from_utf8(&html).ok()?).into_iter().map(|(id, html)| {
            let mut hasher = DefaultHasher::new();
            html.hash(&mut hasher);
            let hash = hasher.finish();
            let same = before.iter().find(|section| section.hash == hash && *section.id == *id);
            same.cloned().unwrap_or_else(|| Section {
                id: id.into(),
                hash,
                is_time: html.starts_with("<time"),
                update: json!({ "id": id, "html": html }).to_string().into(),
            })
        });
        Some(sections.collect())
    }
}

/// Returns the HTML elements of a page that the server can update, each with its id: `<section>`, `<header>` and
/// `<time>` elements. Elements with an id are never nested.
fn sections(html: &str) -> Vec<(&str, &str)> {
    let mut found = Vec::new();
    for (tag, end) in [("<section id=\"", "</section>"), ("<header class=\"", "</header>"), ("<time id=\"", "</time>")]
    {
        let mut rest = html;
        while let Some(start) = rest.find(tag) {
            let Some(length) = rest[start..].find(end) else { break };
            let part = &rest[start..start + length + end.len()];
            rest = &rest[start + length + end.len()..];
            let opening = part.split('>').next().unwrap_or_default();
            if let Some(id) = opening.split(" id=\"").nth(1).and_then(|rest| rest.split('"').next()) {
                found.push((id, part));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::sections;

    #[test]
    fn sections_are_found_by_their_ids() {
        let html = "<header class=\"top\"><time id=\"seen\">1</time></header><header class=\"head\" id=\"verdict\">v</header>\
                    <section id=\"a\" class=\"b\"><p>x</p></section><section aria-label=\"c\">y</section>";
        let ids: Vec<_> = sections(html).into_iter().map(|(id, _)| id).collect();
        assert_eq!(ids, ["a", "verdict", "seen"]);
        assert_eq!(sections(html)[0].1, "<section id=\"a\" class=\"b\"><p>x</p></section>");
    }
}
