//! Tests of the reads for operators: lists of persistent sessions, and the view of one session.

use super::store_test::{Node, filter, payloads, with_will};
use crate::range::EXPIRED_PER_READ;
use crate::testing::{RUN, START, attach, client, inbox, insert, message, to};
use base_types::{SubscriptionOptions, TenantId};
use inbox_api::{Insert, WillFate};
use std::sync::Arc;

#[tokio::test]
async fn operators_page_through_the_inboxes_of_a_tenant() {
    let node = Node::new();
    let mut versions = Vec::new();
    for name in ["a", "b", "c"] {
        versions.push(node.attach(attach(name, 100)).await);
    }
    let mut other = attach("a", 100);
    other.inbox.tenant = TenantId::new("another").unwrap();
    node.attach(other).await;
    node.detach("b", versions[1], WillFate::Discard).await;
    node.queue("b", versions[1], b"1").await;

    let tenant = TenantId::default();
    let counts = ["another", "nobody"].map(|name| node.store.count_of(&TenantId::new(name).unwrap()));
    assert_eq!((node.store.count_of(&tenant), counts), (3, [1, 0]));
    let page = node.store.list(&tenant, None, 2);
    assert_eq!(page.iter().map(|i| i.inbox.clone()).collect::<Vec<_>>(), [inbox("a"), inbox("b")]);
    assert_eq!((page[0].attached, page[0].messages), (Some(RUN), 0));
    assert_eq!((page[1].attached, page[1].messages, page[1].expires_at), (None, 1, Some(START.plus_secs(100))));
    {
        let state = node.store.shared().state.lock();
        let first = state.names_from(&tenant, None).next().map(|(id, _)| (**id).clone());
        assert_eq!(first, Some(inbox("a")), "the search begins at the tenant, not at the first inbox of all tenants");
    }
    let rest = node.store.list(&tenant, Some(&client("b")), 10);
    assert_eq!(rest.into_iter().map(|i| i.inbox).collect::<Vec<_>>(), [inbox("c")]);
}

#[tokio::test]
async fn operators_see_one_session_in_full() {
    let node = Node::new();
    let version = node.attach(with_will(attach("a", 100), 30)).await;
    let subscribed = vec![(filter("a/#"), SubscriptionOptions::default())];
    node.store.subscribe(&inbox("a"), version, subscribed.clone()).await.unwrap();
    for payload in [b"1", b"2", b"3"] {
        node.queue("a", version, payload).await;
    }
    let view = node.store.view(&inbox("a"), 2, 1).unwrap().unwrap();
    assert_eq!(payloads(&view.entries), [b"2"]);
    assert_eq!((view.summary.messages, view.expiry_secs, view.subscriptions), (3, 100, subscribed));
    assert_eq!(view.will.map(|will| will.delay_secs), Some(30));
    assert_eq!(node.store.view(&inbox("b"), 0, 9), Ok(None));
}

#[tokio::test]
async fn a_view_and_a_fetch_begin_after_any_number_of_expired_messages() {
    let node = Node::new();
    let mut attach = attach("a", 100);
    attach.limits.messages = u64::MAX;
    attach.limits.bytes = u64::MAX;
    let version = node.attach(attach).await;
    node.queue("a", version, b"first").await;
    let mut expired = message(b"old");
    expired.expires_at = Some(START);
    let expired = Arc::new(expired);
    for _ in 0..2 * EXPIRED_PER_READ {
        let insert = Insert { message: expired.clone(), ..insert(b"", vec![to("a", version.incarnation)]) };
        node.store.insert(insert).await.unwrap();
    }
    node.queue("a", version, b"second").await;
    node.queue("a", version, b"third").await;
    let view = |from_seq, max| payloads(&node.store.view(&inbox("a"), from_seq, max).unwrap().unwrap().entries);
    assert_eq!(view(0, 10), [&b"first"[..], b"second", b"third"]);
    assert_eq!(view(0, 2), [&b"first"[..], b"second"]);
    assert_eq!(view(2, 1), [b"second"]);
    // A new connection has no messages in memory.
    let version = node.attach(crate::testing::attach("a", 100)).await;
    assert_eq!(payloads(&node.store.fetch(&inbox("a"), version, 2, 1, 1 << 20).await.unwrap()), [b"second"]);
}
