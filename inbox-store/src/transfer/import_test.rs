//! Tests of sessions that come from another broker.

use crate::store::store_test::{Node, eventually, with_will};
use crate::testing::{LIMITS, START, attach, inbox, insert, message, to, will};
use crate::{Added, ArchivedPart, DueWill, Exported, ImportedSession, ImportedState, RangeChoice, WillHandling};
use base_kv_api::{NEWEST_LOG_FORMAT, Visit};
use base_types::{PacketId, QoS, SubscriptionFilter, SubscriptionOptions, WallMs};
use inbox_api::{Attach, AttachError, Entry, PendingWill, WillSender};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Returns a session with a subscription and the queued messages 7 to 11, of which 7 was received and 8 was sent.
fn session() -> ImportedSession {
    let entry = |seq: u64| Entry {
        seq,
        message: Arc::new(message(seq.to_string().as_bytes())),
        qos: QoS::ExactlyOnce,
        retain: false,
        subscription_identifiers: vec![3],
        groups: Default::default(),
    };
    ImportedSession {
        inbox: inbox("c"),
        source: 99,
        number: 1,
        state: Some(ImportedState {
            is_restored: false,
            has_empty_queue: false,
            pause: None,
            will_handling: WillHandling::Schedule,
            owner: "ann".into(),
            expiry_secs: 100,
            limits: LIMITS,
            detached_at: None,
            next_seq: 12,
            sent_upto: 9,
            released: vec![7],
            inbound: vec![PacketId::new(77).unwrap()],
            will: None,
        }),
        subscriptions: vec![(SubscriptionFilter::parse(&"t/#".into()).unwrap(), SubscriptionOptions::default())],
        retained_due: Vec::new(),
        messages: (8..12).map(entry).collect(),
    }
}

#[tokio::test]
async fn an_imported_session_goes_on_where_it_was_interrupted() {
    let node = Node::new();
    // The second call has no further effect.
    for added in [Added { is_changed: true, messages: 4 }, Added::default()] {
        assert_eq!(node.store.import(session()).await, Ok(Some(added)));
    }
    let other = node.store.attach(Attach { owner: "bob".into(), ..attach("c", 100) }).await;
    assert_eq!(other, Err(AttachError::NotOwner));
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert!(attached.session_present);
    assert_eq!((attached.subscriptions, attached.released), (session().subscriptions, vec![7]));
    assert_eq!((attached.inbound, attached.sent_upto), (vec![PacketId::new(77).unwrap()], 9));
    let queue = node.store.fetch(&inbox("c"), attached.version.unwrap(), 1, 100, 1 << 20).await.unwrap();
    assert_eq!(queue, session().messages);
}

#[tokio::test]
async fn a_skipped_session_is_imported_once_its_client_id_is_free_and_its_will_only_once() {
    let node = Node::new();
    let version = node.attach(Attach { owner: "bob".into(), ..attach("c", 100) }).await;
    node.detach("c", version, inbox_api::WillFate::Discard).await;
    let will = Some(DueWill { will: will(1000), due: Some(START.plus_secs(1000)) });
    let state = session().state.map(|state| ImportedState { will, ..state });
    let import = || node.store.import(ImportedSession { state: state.clone(), ..session() });
    for _ in 0..2 {
        assert_eq!(import().await, Ok(Some(Added::default())));
    }
    node.pass(Duration::from_secs(100));
    eventually(|| node.store.incarnation(&inbox("c")).is_none().then_some(())).await;
    for added in [Added { is_changed: true, messages: 4 }, Added::default()] {
        assert_eq!(import().await, Ok(Some(added)));
    }
    assert_eq!((node.store.owner(&inbox("c")), node.store.stats().wills), (Some("ann".into()), 1));
}

#[tokio::test]
async fn a_session_can_come_in_parts_and_adds_to_an_existing_one() {
    let node = Node::new();
    let version = node.attach(attach("c", 100)).await;
    node.detach("c", version, inbox_api::WillFate::Discard).await;
    let parts = [
        ImportedSession { messages: Vec::new(), ..session() },
        ImportedSession { state: None, subscriptions: Vec::new(), ..session() },
    ];
    for part in parts {
        node.store.import(part).await.unwrap();
    }
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!(attached.subscriptions, session().subscriptions);
    let queue = node.store.fetch(&inbox("c"), attached.version.unwrap(), 1, 100, 1 << 20).await.unwrap();
    let seqs: Vec<u64> = queue.iter().map(|entry| entry.seq).collect();
    assert_eq!(seqs, [1, 2, 3, 4]);
}

#[tokio::test]
async fn an_imported_session_that_expires_leaves_the_messages_of_its_shared_group() {
    let node = Node::new();
    let shared = SubscriptionFilter::parse(&"$share/g/a/#".into()).unwrap();
    node.store
        .import(ImportedSession { subscriptions: vec![(shared, Default::default())], ..session() })
        .await
        .unwrap();
    let incarnation = node.store.incarnation(&inbox("c")).unwrap();
    node.pass(Duration::from_secs(100));
    eventually(|| node.store.incarnation(&inbox("c")).is_none().then_some(())).await;
    let left = node.store.left_behind(&inbox("c"), incarnation, 0).await.unwrap();
    assert_eq!(left.entries, session().messages);
}

#[tokio::test]
async fn an_import_loses_no_message_whichever_part_fails() {
    for part in 0..4 {
        let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
        range.lost.store(1 << part, Ordering::Relaxed);
        node.store.import(session()).await.unwrap();
        assert_eq!(node.store.stats().queued_messages, 4, "part {part}");
    }
}

/// Returns [`session`] with its first `messages`, as the restore `source` sends it.
fn restored(source: u64, messages: usize) -> ImportedSession {
    let mut session = ImportedSession { source, number: u64::MAX, ..session() };
    session.state = session.state.map(|state| ImportedState { is_restored: true, next_seq: 100, ..state });
    session.messages.truncate(messages);
    session
}

#[tokio::test]
async fn another_restore_adds_the_messages_that_an_interrupted_one_did_not_reach() {
    let node = Node::new();
    for (source, messages) in [(1, 0), (2, 1), (3, 4), (4, 4)] {
        node.store.import(restored(source, messages)).await.unwrap();
        assert_eq!(node.store.stats().queued_messages, messages as u64);
    }
}

#[tokio::test]
async fn a_connected_client_must_connect_again_if_its_session_gains_a_subscription() {
    let (node, connect) = (Node::new(), || Attach { owner: "ann".into(), ..attach("c", 60) });
    let first = node.attach(connect()).await;
    node.store.import(restored(1, 0)).await.unwrap();
    assert!(!node.store.owns(&inbox("c"), first));
    let second = node.store.attach(connect()).await.unwrap();
    assert_eq!(second.subscriptions, session().subscriptions);
    node.store.import(restored(2, 0)).await.unwrap();
    assert!(node.store.owns(&inbox("c"), second.version.unwrap()), "it has gained nothing");
}

#[tokio::test]
async fn a_session_that_ends_with_its_connection_gains_no_subscription_and_none_of_its_messages() {
    let node = Node::new();
    node.attach(Attach { owner: "ann".into(), ..attach("c", 60) }).await;
    let last = node.attach(Attach { owner: "ann".into(), ..attach("c", 0) }).await;
    node.store.import(restored(1, 4)).await.unwrap();
    assert!(node.store.owns(&inbox("c"), last));
    let stats = node.store.stats();
    assert_eq!((stats.subscriptions.all, stats.queued_messages, stats.discarded), (0, 0, 4));
}

#[tokio::test]
async fn a_subscription_that_ends_during_an_import_gets_no_later_message() {
    for (is_merged, ends) in [(false, false), (false, true), (true, false), (true, true)] {
        let node = Node::new();
        if is_merged {
            node.attach(attach("c", 100)).await;
        }
        node.store.import(ImportedSession { messages: Vec::new(), ..session() }).await.unwrap();
        let version = node.attach(attach("c", 100)).await;
        if ends {
            let filters = session().subscriptions.into_iter().map(|(filter, _)| filter).collect();
            node.store.unsubscribe(&inbox("c"), version, filters).await.unwrap();
        }
        node.store.import(ImportedSession { state: None, subscriptions: Vec::new(), ..session() }).await.unwrap();
        let stats = node.store.stats();
        assert_eq!((stats.queued_messages, stats.discarded), if ends { (0, 4) } else { (4, 0) }, "merged: {is_merged}");
    }
}

#[tokio::test]
async fn jobs_that_a_session_cannot_take_during_its_import_are_returned() {
    for ends in [false, true] {
        let (node, mut session) = (Node::new(), session());
        session.messages.iter_mut().for_each(|entry| entry.groups = crate::testing::groups(1));
        let messages = std::mem::take(&mut session.messages);
        node.store.import(session.clone()).await.unwrap();
        // The session has only a normal subscription, with QoS 0 and without an identifier.
        let version = node.attach(Attach { clean_start: ends, ..attach("c", 100) }).await;
        node.store
            .import(ImportedSession { state: None, subscriptions: Vec::new(), messages, ..session })
            .await
            .unwrap();
        let queue = node.store.fetch(&inbox("c"), version, 1, 100, 1 << 20).await.unwrap();
        assert!(queue.iter().all(|it| it.qos == QoS::AtMostOnce && it.subscription_identifiers.is_empty()));
        let stats = node.store.stats();
        assert_eq!((queue.len(), stats.discarded), (if ends { 0 } else { 4 }, 0));
        let queues = stats.ended - u64::from(ends);
        assert_eq!(queues, 2, "the first job is being passed on, and the others wait in one queue");
    }
}

#[tokio::test]
async fn a_session_that_the_import_creates_keeps_the_messages_of_its_former_subscriptions() {
    let node = Node::new();
    node.store.import(ImportedSession { subscriptions: Vec::new(), ..session() }).await.unwrap();
    assert_eq!(node.store.stats().queued_messages, 4);
}

#[tokio::test]
async fn a_message_that_a_backup_has_added_to_a_queue_comes_once_and_hides_none_of_a_newer_backup() {
    let older = |source| {
        let mut session = restored(source, 2);
        session.messages[1].seq = 100;
        session
    };
    let node = Node::new();
    for (session, queued) in [(older(1), 2), (older(1), 2), (older(2), 2), (restored(3, 4), 5), (older(4), 5)] {
        node.store.import(session).await.unwrap();
        assert_eq!(node.store.stats().queued_messages, queued);
    }
}

#[tokio::test]
async fn a_resumed_restore_skips_only_the_messages_that_are_stored() {
    // With `has_empty_queue`, the first attempt leaves the same record as one before log format 5.
    for has_empty_queue in [false, true] {
        let (node, mut first) = (Node::new(), restored(1, 1));
        first.state.as_mut().unwrap().has_empty_queue = has_empty_queue;
        for session in [first, restored(2, 3), restored(1, 4)] {
            node.store.import(session).await.unwrap();
        }
        assert_eq!(node.store.stats().queued_messages, 4);
    }
}

#[tokio::test]
async fn a_resumed_restore_brings_back_a_session_that_has_ended_meanwhile() {
    let node = Node::new();
    node.store.import(restored(1, 4)).await.unwrap();
    node.pass(Duration::from_secs(100));
    eventually(|| node.store.incarnation(&inbox("c")).is_none().then_some(())).await;
    assert_eq!(node.store.import(restored(1, 4)).await, Ok(Some(Added { is_changed: true, messages: 4 })));
}

#[tokio::test]
async fn an_older_backup_adds_no_messages_that_were_delivered_before_a_restored_one() {
    let (node, mut newer) = (Node::new(), restored(1, 0));
    newer.state.as_mut().unwrap().has_empty_queue = true;
    node.store.import(newer).await.unwrap();
    assert_eq!(node.store.import(restored(2, 4)).await, Ok(Some(Added::default())));
}

/// Returns all that a backup of a node contains.
fn exported(node: &Node) -> Vec<Exported> {
    let mut parts = Vec::new();
    let read = node.store.snapshot(RangeChoice::Led, &mut |sessions| {
        assert_eq!(sessions.ranges(), [0]);
        sessions.each(true, &mut |part| {
            parts.push(part);
            Visit::More
        })
    });
    read.unwrap();
    parts
}

#[tokio::test]
async fn a_backup_brings_sessions_and_wills_to_another_node() {
    let (old, new) = (Node::new(), Node::new());
    let due = Some(START.plus_secs(1000));
    let state = session().state.map(|state| ImportedState { will: Some(DueWill { will: will(5), due }), ..state });
    old.store.import(ImportedSession { state, ..session() }).await.unwrap();
    // This session ends with its connection, but its will has to be published.
    old.attach(with_will(attach("live", 0), 0)).await;
    old.store.settled().await.unwrap();
    assert_eq!(old.store.replicas(), (1, true));
    let mut wills = Vec::new();
    for part in exported(&old) {
        match part {
            Exported::Session(session) => {
                wills.extend(session.state.iter().flat_map(|state| state.will.clone()).map(|will| will.due));
                new.store.import(ImportedSession { source: 5, ..session }).await.unwrap();
            }
            Exported::Stream(piece) => panic!("the node has no stream: {piece:?}"),
            Exported::Will { inbox, number, connection, will } => {
                wills.push(will.due);
                new.store
                    .import_will(inbox, (5, number, connection), DueWill { due, ..will }, WillHandling::Schedule)
                    .await
                    .unwrap();
            }
        }
    }
    assert_eq!((wills, new.store.stats().wills), (vec![due, None], 2));
    let attached = new.store.attach(attach("c", 100)).await.unwrap();
    assert_eq!((attached.subscriptions, attached.released), (session().subscriptions, vec![7]));
    assert_eq!((attached.inbound, attached.sent_upto), (vec![], 9), "the client may have used its packet ids again");
    let queue = new.store.fetch(&inbox("c"), attached.version.unwrap(), 1, 100, 1 << 20).await.unwrap();
    assert_eq!(queue, session().messages);
    new.store.attach(attach("live", 0)).await.unwrap();
    assert_eq!(new.store.stats().wills, 0, "a client that connects in time cancels its will");
}

/// Returns a restored session that has 60 s left.
fn paused(is_partial: bool) -> ImportedSession {
    let pause = Some(crate::Pause { since: START.plus_secs(40), slot: is_partial.then_some(0), has_lapsed: false });
    let paused = |state| ImportedState { is_restored: true, pause, detached_at: Some(START), ..state };
    ImportedSession { state: session().state.map(paused), ..session() }
}

#[tokio::test]
async fn a_resumed_restore_brings_an_ended_session_back_only_if_it_may_have_expired() {
    for (has_lapsed, queued) in [(false, 0), (true, 4)] {
        let (node, mut session) = (Node::new(), paused(true));
        node.store.import(session.clone()).await.unwrap();
        node.store.attach(Attach { clean_start: true, ..attach("c", 0) }).await.unwrap();
        session.state.iter_mut().flat_map(|state| &mut state.pause).for_each(|pause| pause.has_lapsed = has_lapsed);
        node.store.import(session).await.unwrap();
        assert_eq!(node.store.stats().queued_messages, queued);
    }
}

#[tokio::test]
async fn a_paused_session_is_exported_without_the_age_of_its_backup() {
    let node = Node::new();
    node.store.import(paused(false)).await.unwrap();
    let Some(Exported::Session(first)) = exported(&node).into_iter().next() else { panic!("no session") };
    assert_eq!(first.state.unwrap().detached_at, None);
}

#[tokio::test]
async fn a_restored_session_keeps_its_remaining_time_until_the_restore_ends() {
    let node = Node::new();
    for (number, name) in (1..).zip(["in time", "late"]) {
        node.store.import(ImportedSession { inbox: inbox(name), number, ..paused(false) }).await.unwrap();
    }
    let node = node.restarted();
    node.store.end_partial_restore(&inbox("late").tenant, 0).await.unwrap();
    node.pass(Duration::from_secs(1_000));
    node.store.end_restore(600).await.unwrap();
    node.pass(Duration::from_secs(59));
    // A repeated call grants no more time.
    node.store.end_restore(600).await.unwrap();
    assert!(node.store.attach(attach("in time", 100)).await.unwrap().session_present);
    node.pass(Duration::from_secs(1));
    eventually(|| (node.store.stats().expired_sessions == 1).then_some(())).await;
}

#[tokio::test]
async fn a_full_restore_pauses_the_expiry_of_a_session_that_it_merges() {
    let (node, connect) = (Node::new(), || Attach { owner: "ann".into(), ..attach("c", 60) });
    let version = node.attach(connect()).await;
    node.detach("c", version, inbox_api::WillFate::Discard).await;
    node.store.import(ImportedSession { number: version.incarnation + 1, ..paused(false) }).await.unwrap();
    node.pass(Duration::from_secs(1_000));
    node.store.end_restore(600).await.unwrap();
    assert!(node.store.attach(connect()).await.unwrap().session_present);
    assert_eq!(node.store.stats().queued_messages, 4);
}

#[tokio::test]
async fn only_the_end_of_its_own_partial_restore_lets_a_session_expire() {
    let node = Node::new();
    for (number, name) in (1..).zip(["in time", "late"]) {
        node.store.import(ImportedSession { inbox: inbox(name), number, ..paused(true) }).await.unwrap();
    }
    node.store.end_partial_restore(&base_types::TenantId::new("other").unwrap(), 0).await.unwrap();
    node.store.end_partial_restore(&inbox("late").tenant, 1).await.unwrap();
    node.store.end_restore(600).await.unwrap();
    node.pass(Duration::from_secs(1_000));
    node.store.end_partial_restore(&inbox("late").tenant, 0).await.unwrap();
    assert!(node.store.attach(attach("in time", 100)).await.unwrap().session_present);
    node.pass(Duration::from_secs(60));
    eventually(|| (node.store.stats().expired_sessions == 1).then_some(())).await;
}

/// Imports a will of the user `ann` for the client `c`, with or without a session.
async fn import_will(node: &Node, has_session: bool, due: Option<WallMs>) {
    let will = DueWill { will: PendingWill { owner: "ann".into(), ..will(0) }, due };
    if has_session {
        let state = session().state.map(|state| ImportedState { will: Some(will), ..state });
        // A new subscription would disconnect the client, and so schedule its own will.
        node.store.import(ImportedSession { state, subscriptions: Vec::new(), ..session() }).await.unwrap();
    } else {
        node.store.import_will(inbox("c"), (5, 1, 1), will, WillHandling::Schedule).await.unwrap();
    }
}

#[tokio::test]
async fn an_imported_will_is_cancelled_if_its_client_connects_before_or_just_after_the_import() {
    for (has_session, expiry) in [(false, 0), (true, 100)] {
        for due in [None, Some(START), Some(START.plus_secs(600))] {
            let (before, after) = (Node::new(), Node::new());
            before.attach(with_will(attach("c", expiry), 0)).await;
            import_will(&before, has_session, due).await;
            import_will(&after, has_session, due).await;
            assert_eq!((before.store.stats().wills, after.store.stats().wills), (0, 1), "{has_session} {due:?}");
            assert_eq!([&before, &after].map(|node| node.store.stats().outdated_wills), [1, 0]);
            after.attach(with_will(attach("c", expiry), 0)).await;
            assert_eq!(after.store.stats().wills, 0, "{has_session} {due:?}");
        }
    }
}

#[tokio::test]
async fn an_empty_list_of_groups_is_recorded_only_if_all_nodes_can_read_it() {
    for (format, is_recorded) in [(NEWEST_LOG_FORMAT, true), (4, false)] {
        let (node, _) = Node::restricted(format);
        let version = node.attach(attach("c", 100)).await;
        let to = to("c", version.incarnation);
        let to = inbox_api::InboxReceiver { groups: inbox_api::Groups::NONE, ..to };
        node.store.insert(insert(b"own", vec![to])).await.unwrap();
        let queue = node.store.fetch(&inbox("c"), version, 1, 100, 1 << 20).await.unwrap();
        assert_eq!(queue[0].groups.is_recorded(), is_recorded);
    }
}

#[tokio::test]
async fn the_groups_of_a_message_are_imported_only_if_all_nodes_can_read_them() {
    for (format, is_recorded) in [(NEWEST_LOG_FORMAT, true), (4, false)] {
        let ((node, _), mut session) = (Node::restricted(format), session());
        session.messages[0].groups = inbox_api::Groups::NONE;
        node.store.import(session).await.unwrap();
        let mut recorded = Vec::new();
        let mut note = |part: Exported| {
            if let Exported::Session(part) = part {
                recorded.extend(part.messages.iter().map(|entry| entry.groups.is_recorded()));
            }
            Visit::More
        };
        node.store.snapshot(RangeChoice::All, &mut |sessions| sessions.each(false, &mut note)).unwrap();
        assert_eq!(recorded, [is_recorded, false, false, false]);
    }
}

#[tokio::test]
async fn a_snapshot_knows_whether_a_shared_subscription_has_chosen_a_session() {
    for (groups, expected) in [(inbox_api::Groups::NONE, false), (crate::testing::groups(2), true)] {
        let ((node, _), mut session) = (Node::restricted(NEWEST_LOG_FORMAT), session());
        session.messages[0].groups = groups;
        node.store.import(session).await.unwrap();
        let mut found = None;
        let read = node.store.snapshot(RangeChoice::All, &mut |sessions| {
            found = Some(sessions.has_chosen_sessions()?);
            Ok(())
        });
        read.unwrap();
        assert_eq!(found, Some(expected));
    }
}

#[tokio::test]
async fn the_sender_of_a_will_is_stored_only_if_all_nodes_can_read_it() {
    let (certificates, address) = (vec!["leaf".into(), "issuer".into()], Some("192.0.2.7".parse().unwrap()));
    let sender = WillSender { certificates, address, username: "sent".into() };
    let will = PendingWill { owner: "ann".into(), sender: sender.clone(), ..will(9) };
    let sender_at = |node: &Node| node.store.view(&inbox("c"), 0, 0).unwrap().unwrap().will.unwrap().sender;
    for (format, stored) in [(NEWEST_LOG_FORMAT, sender), (4, WillSender::default())] {
        let (node, _) = Node::restricted(format);
        node.attach(Attach { will: Some(will.clone()), ..attach("c", 100) }).await;
        assert_eq!(sender_at(&node), stored);
    }
    let (node, _) = Node::restricted(4);
    let state = session().state.map(|state| ImportedState { will: Some(DueWill { will, due: None }), ..state });
    node.store.import(ImportedSession { state, ..session() }).await.unwrap();
    assert_eq!(sender_at(&node), WillSender::default());
}

#[tokio::test]
async fn neither_another_user_nor_an_older_log_format_cancels_an_imported_will() {
    for (format, owner) in [(NEWEST_LOG_FORMAT, "bob"), (4, "ann")] {
        let (node, _) = Node::restricted(format);
        node.attach(Attach { owner: owner.into(), ..with_will(attach("c", 0), 0) }).await;
        import_will(&node, false, None).await;
        assert_eq!(node.store.stats().wills, 1, "{owner}");
    }
}

#[tokio::test]
async fn a_repeated_import_does_not_bring_back_an_outdated_will() {
    let outdated = DueWill { will: will(0), due: None };
    let (node, older) = (Node::new(), Node::restricted(4).0);
    for node in [&node, &older] {
        node.store.import_will(inbox("c"), (5, 1, 1), outdated.clone(), WillHandling::Discard).await.unwrap();
    }
    import_will(&node, false, None).await;
    assert_eq!((node.store.stats().wills, older.store.stats().wills), (0, 0));
}

#[tokio::test]
async fn a_discarded_will_counts_once_however_often_it_is_imported() {
    let (node, will_handling) = (Node::new(), WillHandling::Discard);
    let will = DueWill { will: will(0), due: None };
    let state = session().state.map(|state| ImportedState { will: Some(will.clone()), will_handling, ..state });
    for _ in 0..2 {
        node.store.import(ImportedSession { state: state.clone(), ..session() }).await.unwrap();
        node.store.import_will(inbox("d"), (5, 2, 1), will.clone(), will_handling).await.unwrap();
    }
    let stats = node.store.stats();
    assert_eq!((stats.inboxes, stats.wills, stats.outdated_wills), (1, 0, 2));
}

/// Imports a session with a will whose connection was open.
async fn import_with_will(node: &Node, will_handling: WillHandling) {
    let will = Some(DueWill { will: PendingWill { owner: "ann".into(), ..will(0) }, due: None });
    let state = session().state.map(|state| ImportedState { will, will_handling, ..state });
    node.store.import(ImportedSession { state, ..session() }).await.unwrap();
}

#[tokio::test]
async fn a_postponed_will_is_imported_once_unless_its_client_has_connected_meanwhile() {
    for (returns, wanted) in [(false, (1, 0)), (true, (0, 1))] {
        let node = Node::new();
        for _ in 0..2 {
            import_with_will(&node, WillHandling::Postpone).await;
        }
        let node = node.restarted();
        assert_eq!(node.store.stats().wills, 0);
        if returns {
            node.attach(attach("c", 100)).await;
        }
        for handling in [WillHandling::Schedule, WillHandling::Postpone, WillHandling::Schedule] {
            import_with_will(&node, handling).await;
        }
        assert_eq!((node.store.stats().wills, node.store.stats().outdated_wills), wanted);
        node.attach(attach("c", 100)).await;
        assert_eq!(node.store.stats().wills, 0, "the client can cancel the will");
    }
}

#[tokio::test]
async fn a_postponed_will_outlasts_its_session() {
    let node = Node::new();
    import_with_will(&node, WillHandling::Postpone).await;
    node.pass(Duration::from_secs(100));
    eventually(|| (node.store.stats().inboxes == 0).then_some(())).await;
    assert_eq!(node.store.stats().wills, 0);
    import_with_will(&node, WillHandling::Schedule).await;
    assert_eq!((node.store.stats().inboxes, node.store.stats().wills), (0, 1));
}

#[tokio::test]
async fn a_will_comes_with_its_session_while_a_node_could_not_add_it_later() {
    let (node, _) = Node::restricted(4);
    for handling in [WillHandling::Postpone, WillHandling::Schedule] {
        import_with_will(&node, handling).await;
        assert_eq!((node.store.stats().wills, node.store.stats().outdated_wills), (1, 0));
    }
}

/// Imports archives of the same session, whose queues begin at these numbers and have a message for each letter.
/// Returns the resulting queue.
async fn queue_from(format: u32, archives: &[(u64, &str)]) -> String {
    let (node, _) = Node::restricted(format);
    node.store.import(ImportedSession { messages: Vec::new(), ..session() }).await.unwrap();
    for &(first, letters) in archives {
        let entry = |(seq, letter): (u64, u8)| Entry {
            seq,
            message: Arc::new(message(&[letter])),
            ..session().messages[0].clone()
        };
        let queue: Vec<Entry> = (first..).zip(letters.bytes()).map(entry).collect();
        let archived = |part| ArchivedPart { place: Vec::new(), client: inbox("c"), lineage: 99, incarnation: 1, part };
        let parts: Vec<ArchivedPart> = super::import::entries(&queue).into_iter().map(archived).collect();
        node.store.adopt(&parts).await.unwrap();
    }
    let attached = node.store.attach(attach("c", 100)).await.unwrap();
    let queue = node.store.fetch(&inbox("c"), attached.version.unwrap(), 1, 100, 1 << 20).await.unwrap();
    queue.iter().map(|entry| char::from(entry.message.payload[0])).collect()
}

#[tokio::test]
async fn archives_with_different_messages_under_one_number_lose_none_and_keep_their_order() {
    let (deposed, acknowledged) = ((8, "ax"), (8, "abcd"));
    assert_eq!(queue_from(NEWEST_LOG_FORMAT, &[deposed, acknowledged, acknowledged, deposed]).await, "axbcd");
    assert_eq!(queue_from(NEWEST_LOG_FORMAT, &[acknowledged, deposed]).await, "abcdx");
    // Messages that were never committed have pushed the oldest ones out of a full queue.
    assert_eq!(queue_from(NEWEST_LOG_FORMAT, &[(10, "xy"), (8, "ab")]).await, "abxy");
}

#[tokio::test]
async fn archives_that_agree_add_each_message_once() {
    for format in [4, NEWEST_LOG_FORMAT] {
        assert_eq!(queue_from(format, &[(8, "aa"), (8, "aabc"), (8, "aabc"), (9, "abc")]).await, "aabc");
    }
}

#[tokio::test]
async fn a_new_message_does_not_drop_all_that_an_import_has_queued_beyond_the_limit() {
    let (node, limits) = (Node::new(), inbox_api::QueueLimits { messages: 2, ..LIMITS });
    node.store.set_limits(crate::TenantLimits { defaults: limits, own: [].into() });
    let version = node.attach(Attach { limits, ..attach("c", 100) }).await;
    node.detach("c", version, inbox_api::WillFate::Discard).await;
    node.store.import(session()).await.unwrap();
    node.store.insert(insert(b"new", vec![to("c", version.incarnation)])).await.unwrap();
    assert_eq!(node.store.stored_messages(), 4);
}
