//! Tests how often a dashboard page is rendered for the browsers that keep it open.

use super::super::renders::{EVERY, Renders};
use super::{LOOKS, follow};
use crate::model::{Health, Member, NodeFigures};
use crate::{AskError, Cluster, Management, NodeName, Question};
use async_trait::async_trait;
use axum::body::BodyDataStream;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use telemetry::{Caller, Gate, Holder, Role, Tokens};
use tokio::time::timeout;

/// Cluster of one node. Each render of a page asks once for its health.
#[derive(Default)]
struct Fake {
    renders: AtomicU64,
    clients: AtomicU64,
}

#[async_trait]
impl Cluster for Fake {
    fn nodes(&self) -> Vec<NodeName> {
        vec![NodeName { id: "1".into(), name: "one".into(), address: "10.0.0.1:8899".into() }]
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        let address = node.address.clone();
        match question {
            Question::Health => {
                self.renders.fetch_add(1, Relaxed);
                let member = Member { id: "1".into(), address, state: "alive".into(), ..Member::default() };
                Ok(json!(Health { nodes: vec![member], tolerates: Some(0), ..Health::default() }))
            }
            Question::HasTenants => Ok(json!(false)),
            Question::CurrentFigures => {
                Ok(json!(NodeFigures { address, clients: self.clients.load(Relaxed), ..NodeFigures::default() }))
            }
            question => Err(AskError::Refused(format!("{question:?} is not expected"))),
        }
    }

    async fn confirm_token(&self, _: &Caller) -> Result<(), AskError> {
        Ok(())
    }
}

/// A token that can be removed.
struct Removable(AtomicBool);

impl Tokens for Removable {
    fn find(&self, token: &[u8]) -> Option<Holder> {
        (token == b"screen" && self.0.load(Relaxed)).then(|| Holder::of_cluster("screen", Role::View))
    }
}

struct Dashboard {
    cluster: Arc<Fake>,
    management: Arc<Management>,
    renders: Arc<Renders>,
    token: Arc<Removable>,
}

const PAGE: &str = "/ui/cluster";

impl Dashboard {
    fn new() -> Self {
        let (cluster, token) = (Arc::<Fake>::default(), Arc::new(Removable(AtomicBool::new(true))));
        let gate = Arc::new(Gate::default());
        gate.trust(|_| true);
        gate.accept(Arc::clone(&token) as Arc<dyn Tokens>);
        let management = Arc::new(Management::new(Arc::clone(&cluster) as Arc<dyn Cluster>, gate));
        let renders = Renders::new(super::super::router(Arc::clone(&management), axum::Router::new()));
        Self { cluster, management, renders, token }
    }

    /// Opens a page in a browser on this machine, or elsewhere with the token.
    async fn open(&self, page: &str, is_here: bool) -> Result<BodyDataStream, StatusCode> {
        let mut headers = HeaderMap::new();
        match is_here {
            true => headers.insert(header::HOST, "localhost".parse().unwrap()),
            false => headers.insert(header::AUTHORIZATION, "Bearer screen".parse().unwrap()),
        };
        let peer: SocketAddr = if is_here { "127.0.0.1:5000" } else { "10.0.0.9:5000" }.parse().unwrap();
        let response = follow(&self.renders, Arc::clone(&self.management), peer, headers, page).await;
        match response.status() {
            StatusCode::OK => Ok(response.into_body().into_data_stream()),
            status => Err(status),
        }
    }

    fn count(&self) -> u64 {
        self.cluster.renders.load(Relaxed)
    }
}

/// Reads updates until one contains a text.
async fn read_until(updates: &mut BodyDataStream, wanted: &str) {
    while !String::from_utf8_lossy(&updates.next().await.unwrap().unwrap()).contains(wanted) {}
}

#[tokio::test(start_paused = true)]
async fn all_followers_of_a_page_share_one_render_for_each_period() {
    let dashboard = Dashboard::new();
    let mut browsers = Vec::new();
    for _ in 0..10 {
        browsers.push(dashboard.open(PAGE, true).await.unwrap());
    }
    for period in 1..=3 {
        dashboard.cluster.clients.store(1000 + period, Relaxed);
        for browser in &mut browsers {
            read_until(browser, &format!("1,00{period}")).await;
        }
        assert_eq!(dashboard.count(), 1 + period);
    }
    // Callers with another role may see another page.
    let _other = dashboard.open(PAGE, false).await.unwrap();
    assert_eq!((dashboard.count(), dashboard.renders.count()), (5, 2));
    drop((browsers, _other));
    assert_eq!(dashboard.renders.count(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_browser_that_does_not_read_causes_no_renders() {
    let dashboard = Dashboard::new();
    let mut browser = dashboard.open(PAGE, true).await.unwrap();
    tokio::time::sleep(EVERY * 10).await;
    assert_eq!(dashboard.count(), 1);
    dashboard.cluster.clients.store(7777, Relaxed);
    read_until(&mut browser, "7,777").await;
    assert_eq!(dashboard.count(), 2);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_sent_while_nothing_changes_until_the_stream_ends() {
    let dashboard = Dashboard::new();
    let mut browser = dashboard.open(PAGE, true).await.unwrap();
    let mut updates = 0;
    while let Ok(Some(_)) = timeout(EVERY * 5, browser.next()).await {
        updates += 1;
    }
    let renders = dashboard.count();
    assert!(updates > 0 && renders > 3, "{updates} updates, {renders} renders");
    assert!(browser.next().await.is_none());
    assert_eq!(dashboard.count(), u64::from(LOOKS));
}

#[tokio::test(start_paused = true)]
async fn updates_end_with_the_access_and_a_missing_page_has_none() {
    let dashboard = Dashboard::new();
    let mut browser = dashboard.open(PAGE, false).await.unwrap();
    dashboard.token.0.store(false, Relaxed);
    while browser.next().await.is_some() {}
    assert_eq!(dashboard.open(PAGE, false).await.err(), Some(StatusCode::NO_CONTENT));
    assert_eq!(dashboard.count(), 1);
    assert_eq!(dashboard.open("/ui/nothing", true).await.err(), Some(StatusCode::NO_CONTENT));
}
