//! Keeps an open page of the dashboard up to date: sends the browser the sections of the page that have changed.

use super::renders::{Page, Renders, Sections};
use crate::access::recheck_reader;
use crate::{Management, Problem};
use axum::Router;
use axum::extract::{ConnectInfo, Query};
use axum::http::{HeaderMap, StatusCode};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get};
use futures_util::stream;
use serde::Deserialize;
use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::Role;

/// Number of times that the server checks an open page for changes before it ends the browser's stream of updates. It
/// checks every 2 s, so a stream lasts about 50 s; the browser then opens a new one. A longer stream would be cut off,
/// because the HTTP server closes each connection after one minute.
const LOOKS: u32 = 25;

#[derive(Deserialize)]
struct Followed {
    /// Path and query of the open page.
    page: String,
}

pub(super) fn route(pages: Router, management: Arc<Management>) -> MethodRouter {
    let renders = Renders::new(pages);
    get(
        async move |ConnectInfo(peer): ConnectInfo<SocketAddr>,
                    headers: HeaderMap,
                    Query(Followed { page }): Query<Followed>| {
            follow(&renders, management, peer, headers, &page).await
        },
    )
}

/// Stream of updates of a dashboard page for one browser.
struct Follower {
    management: Arc<Management>,
    peer: SocketAddr,
    headers: HeaderMap,
    role: Role,
    /// Tenant of the token.
    tenant: Option<String>,
    page: Arc<Page>,
    /// Hashes of the sections that the browser has, by element id.
    sent: HashMap<Arc<str>, u64>,
    waiting: VecDeque<Event>,
    /// Consecutive number of the 2 s period in which the page was last checked for changes.
    period: u64,
    looks: u32,
}

pub(super) async fn follow(
    renders: &Arc<Renders>,
    management: Arc<Management>,
    peer: SocketAddr,
    headers: HeaderMap,
    page: &str,
) -> Response {
    // A caller who may not view the page gets no updates either.
    let Ok(caller) = management.gate.open_for_tenants(Role::View, peer, &headers) else {
        return StatusCode::NO_CONTENT.into_response();
    };
    let (sent, waiting, period, looks) = Default::default();
    let (role, tenant) = (caller.role, caller.tenant);
    let page = renders.follow(page, role, tenant.clone());
    let mut follower = Follower { management, peer, headers, role, tenant, page, sent, waiting, period, looks };
    if follower.look().await.is_none() {
        return StatusCode::NO_CONTENT.into_response();
    }
    // The server takes an event from the stream only when the connection has room for it. So a page is not rendered for
    // a browser that doesn't read its updates.
    let events = stream::unfold(follower, |mut follower| async {
        loop {
            if let Some(event) = follower.waiting.pop_front() {
                return Some((Ok::<_, Infallible>(event), follower));
            }
            if follower.looks >= LOOKS {
                return None;
            }
            follower.page.wait(follower.period).await;
            follower.look().await?;
        }
    });
    // nginx would otherwise collect 4 KiB of updates before it passes them on.
    ([("x-accel-buffering", "no")], Sse::new(events)).into_response()
}

impl Follower {
    /// Queues the sections of the page that have changed. Returns `None` when the caller may no longer see the page.
    async fn look(&mut self) -> Option<()> {
        self.looks += 1;
        let caller = self.management.gate.open_for_tenants(Role::View, self.peer, &self.headers).ok()?;
        if caller.role != self.role || caller.tenant != self.tenant {
            return None;
        }
        let history = self.management.cluster.history();
        let (period, sections) = self.page.look(self.peer, &self.headers).await;
        self.period = period;
        let sections = sections?;
        let rechecked = recheck_reader(&self.management, self.peer, &self.headers, &history).await;
        match rechecked {
            Ok(()) => self.queue(&sections),
            // The browser gets the changes once a quorum confirms its token.
            Err(Problem::Unavailable(_)) => {}
            Err(_) => return None,
        }
        Some(())
    }

    fn queue(&mut self, sections: &Sections) {
        let is_new = |section: &&super::renders::Section| self.sent.get(&section.id) != Some(&section.hash);
        let changed: Vec<_> = sections.iter().filter(is_new).collect();
        // If only the displayed time has changed, the browser gets no update.
        if changed.iter().all(|section| section.is_time) {
            return;
        }
        for section in changed {
            self.sent.insert(Arc::clone(&section.id), section.hash);
            self.waiting.push_back(Event::default().data(&section.update));
        }
    }
}

#[cfg(test)]
#[path = "live_test.rs"]
mod live_test;
