//! Tests of changes through a node that is cut off, and so lacks what the other nodes have committed.

use super::*;
use crate::services::deleted_data;
use crate::services::deletions::{Deletions, latest_deletion};
use crate::services::recheck;
use crate::services::tenants::{begin_deletion, confirm_deletion, finish_deletion};
use base_kv_api::testing::{Inert, MemGroup};
use base_rpc::{MemHub, Mesh, Reply, Service};
use base_types::{Incarnation, ManualClock, NodeId, NodeRun, WallMs};
use bytes::Bytes;
use hermod_data_path::delivery::revived::DeletedBelow;
use management::Question;
use metadata_store::{MetadataCoproc, Row};
use std::sync::Arc;
use tempfile::TempDir;

/// Two nodes. `cut_off` has no quorum from the first commit of `leader` until [`Self::heal`].
struct Partition {
    group: MemGroup,
    leader: Store,
    cut_off: Store,
    directory: TempDir,
}

impl Partition {
    async fn new() -> Self {
        let (clock, directory) = (Arc::new(ManualClock::new(WallMs(1_000_000))), tempfile::tempdir().unwrap());
        let [(first, first_feed), (second, second_feed)] = [Inert, Inert].map(MetadataCoproc::new);
        let group = MemGroup::new([first, second], clock.clone()).unwrap();
        // Only the cut-off node writes to the directory.
        let leader = Store::open(Arc::new(group.on(0)), first_feed, NodeId(1), clock.clone(), directory.path());
        let cut_off = Store::open(Arc::new(group.on(1)), second_feed, NodeId(2), clock, directory.path());
        leader.import().await.unwrap();
        assert!(cut_off.catch_up().await);
        group.hold(1);
        Self { group, leader, cut_off, directory }
    }

    async fn commit(&self, plan: impl Fn(&mut Draft<'_>)) {
        change(&Editor::committing(&self.leader, None), plan).await.unwrap();
    }

    /// Returns the reasons for which pending changes are discarded.
    async fn heal(&self) -> Vec<String> {
        self.group.release(1);
        assert!(self.cut_off.catch_up().await);
        let mut reasons = Vec::new();
        self.cut_off.commit_pending(|discarded| reasons.push(discarded.why)).await;
        reasons
    }

    fn has(&self, key: &Key) -> bool {
        self.leader.view().read(|tables| tables.get(key)).unwrap().is_some()
    }
}

async fn change(editor: &Editor<'_>, plan: impl Fn(&mut Draft<'_>)) -> Result<(), AskError> {
    let changed = editor.edit("test", |draft| {
        plan(draft);
        Ok(())
    });
    changed.await
}

fn acme() -> TenantId {
    TenantId::new("acme").unwrap()
}

fn key(table: Table, name: &str) -> Key {
    Key::new(table, &acme(), name)
}

#[tokio::test(start_paused = true)]
async fn an_unfinished_request_is_audited_only_if_it_has_changed_something() {
    let nodes = Partition::new().await;
    let add = |draft: &mut Draft<'_>| draft.put(key(Table::Users, "ann"), "{}".to_owned(), None);
    for (store, is_finished, reports) in
        [(&nodes.leader, false, 1), (&nodes.leader, true, 0), (&nodes.cut_off, false, 0)]
    {
        let (editor, texts) = (Editor::committing(store, None), Mutex::new(Vec::new()));
        let audit = editor.audit_guard(|text| texts.lock().push(text));
        drop(change(&editor, add).await);
        if is_finished {
            audit.dismiss()
        } else {
            drop(audit)
        }
        assert_eq!(texts.lock().len(), reports, "{texts:?}");
    }
    let editor = Editor::new(&nodes.cut_off, None, Author::default());
    let _audit = editor.audit_guard(|text| panic!("{text}"));
    editor.remove("test", |draft| draft.remove(&key(Table::Users, "nobody"))).await.unwrap_err();
}

#[tokio::test(start_paused = true)]
async fn a_pending_deletion_spares_a_later_tenant_with_the_same_name() {
    let (nodes, token, enabled) = (Partition::new().await, key(Table::Tokens, "new"), key(Table::Settings, "Enabled"));
    nodes.commit(|draft| begin_deletion(draft, &acme())).await;
    let reused = nodes.commit(|draft| {
        assert!(draft.remove(&enabled));
        draft.put(deletion_of(&acme()), REUSED.to_owned(), None);
        draft.put(token.clone(), "{}".to_owned(), None);
    });
    reused.await;
    let editor = Editor::new(&nodes.cut_off, None, Author::default());
    change(&editor, |draft| begin_deletion(draft, &acme())).await.unwrap();
    assert_eq!(nodes.heal().await, ["the tenant \"acme\" was deleted or reused meanwhile"]);
    assert!(nodes.has(&token) && !nodes.has(&enabled));
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_disabled_tenant_grants_nothing_through_any_node() {
    let (nodes, user) = (Partition::new().await, key(Table::Users, "extra"));
    nodes.commit(|draft| draft.put(key(Table::Settings, "Enabled"), r#""false""#.to_owned(), None)).await;
    let author = Author { tenant: Some(acme()), ..Author::default() };
    let add = |draft: &mut Draft<'_>| draft.put(user.clone(), "{}".to_owned(), None);
    let refused = change(&Editor::new(&nodes.leader, None, author.clone()), add).await;
    assert!(matches!(refused, Err(AskError::Status(StatusCode::FORBIDDEN, _))), "{refused:?}");
    change(&Editor::new(&nodes.cut_off, None, author), add).await.unwrap();
    assert_eq!(nodes.heal().await, ["\"Enabled\" has changed in the tenant settings meanwhile"]);
    assert!(!nodes.has(&user));
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_disabled_tenant_grants_nothing_however_false_was_spelled() {
    let nodes = Partition::new().await;
    nodes.commit(|draft| draft.put(key(Table::Settings, "Enabled"), r#""False""#.to_owned(), None)).await;
    let author = Author { tenant: Some(acme()), ..Author::default() };
    let add = |draft: &mut Draft<'_>| draft.put(key(Table::Users, "extra"), "{}".to_owned(), None);
    let refused = change(&Editor::new(&nodes.leader, None, author), add).await;
    assert!(matches!(refused, Err(AskError::Status(StatusCode::FORBIDDEN, _))), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pending_revocation_by_a_tenant_is_committed_although_the_tenant_was_disabled() {
    let (nodes, leaked) = (Partition::new().await, key(Table::Tokens, "leaked"));
    nodes.commit(|draft| draft.put(leaked.clone(), "{}".to_owned(), None)).await;
    assert!(nodes.heal().await.is_empty());
    nodes.group.hold(1);
    nodes.commit(|draft| draft.put(key(Table::Settings, "Enabled"), r#""false""#.to_owned(), None)).await;
    let author = Author { tenant: Some(acme()), ..Author::default() };
    let revoke = |draft: &mut Draft<'_>| {
        draft.mark_as_revocation();
        assert!(draft.remove(&leaked));
    };
    let refused = change(&Editor::new(&nodes.leader, None, author.clone()), revoke).await;
    assert!(matches!(refused, Err(AskError::Status(StatusCode::FORBIDDEN, _))), "{refused:?}");
    change(&Editor::new(&nodes.cut_off, None, author), revoke).await.unwrap();
    assert!(nodes.has(&leaked));
    assert_eq!(nodes.heal().await, [""; 0]);
    assert!(!nodes.has(&leaked));
}

#[tokio::test(start_paused = true)]
async fn an_operator_is_told_if_a_restart_would_undo_a_pending_revocation() {
    let (nodes, users) = (Partition::new().await, ["ann", "bob"].map(|name| key(Table::Users, name)));
    nodes.commit(|draft| users.iter().for_each(|user| draft.put(user.clone(), "{}".to_owned(), None))).await;
    assert!(nodes.heal().await.is_empty());
    nodes.group.hold(1);
    nodes.commit(|draft| draft.put(key(Table::Users, "late"), "{}".to_owned(), None)).await;
    for (user, is_writable) in users.iter().zip([true, false]) {
        if !is_writable {
            std::fs::remove_dir_all(nodes.directory.path()).unwrap();
        }
        let editor = Editor::new(&nodes.cut_off, None, Author::default());
        let revoke = |draft: &mut Draft<'_>| {
            draft.mark_as_revocation();
            assert!(draft.remove(user));
        };
        change(&editor, revoke).await.unwrap();
        let warning = editor.finish().await.unwrap();
        assert_eq!(warning.contains("restarts"), !is_writable, "{warning}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_node_with_a_quorum_says_that_there_is_nothing_to_remove() {
    let (nodes, late, absent) = (Partition::new().await, key(Table::Tokens, "late"), AskError::absent("no such user"));
    nodes.commit(|draft| draft.put(late.clone(), "{}".to_owned(), None)).await;
    let editor = Editor::new(&nodes.cut_off, None, Author::default());
    let removed = editor.remove("test", |draft| draft.remove(&late)).await;
    assert!(matches!(&removed, Err(AskError::Failed(why)) if why.contains("no quorum")), "{removed:?}");
    assert!(matches!(editor.doubt_absence(absent.clone()), AskError::Failed(_)));

    assert!(nodes.heal().await.is_empty());
    let editor = Editor::new(&nodes.cut_off, None, Author::default());
    for existed in [true, false] {
        assert_eq!(editor.remove("test", |draft| draft.remove(&late)).await, Ok(existed));
    }
    assert_eq!(editor.doubt_absence(absent.clone()), absent);
}

/// Commits a token on both nodes, cuts one off again, and returns the token's author.
async fn holder(nodes: &Partition, token: &Key) -> Author {
    nodes.commit(|draft| draft.put(token.clone(), "{}".to_owned(), None)).await;
    assert!(nodes.heal().await.is_empty());
    let version = nodes.cut_off.view().cached_row(token).unwrap().version;
    nodes.group.hold(1);
    nodes.commit(|draft| draft.put(key(Table::Tokens, "other"), "{}".to_owned(), None)).await;
    let tenant = Some(token.tenant.clone()).filter(|tenant| *tenant != TenantId::default());
    Author { token: Some((token.clone(), version)), tenant, ..Author::default() }
}

/// Rechecks a token on the cut-off node, which can still ask the other node if `reaches_peer`.
async fn recheck_at_cut_off(nodes: &Partition, author: &Author, reaches_peer: bool) -> Result<(), AskError> {
    let ask_peers =
        |it: ask::StoredToken| std::future::ready(reaches_peer && recheck::is_removed(nodes.leader.view(), &it));
    recheck::token(&nodes.cut_off, author.clone(), ask_peers).await
}

#[tokio::test(start_paused = true)]
async fn the_token_of_a_tenant_passes_a_recheck_only_with_a_quorum() {
    let (nodes, token) = (Partition::new().await, key(Table::Tokens, "portal"));
    let author = holder(&nodes, &token).await;
    assert!(matches!(recheck_at_cut_off(&nodes, &author, true).await, Err(AskError::Failed(_))));
    nodes.group.release(1);
    assert_eq!(recheck_at_cut_off(&nodes, &author, false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_cluster_token_passes_a_recheck_without_quorum_unless_a_reachable_node_knows_of_its_removal() {
    let (nodes, token) = (Partition::new().await, Key::new(Table::Tokens, &TenantId::default(), "operator"));
    let author = holder(&nodes, &token).await;
    let start = tokio::time::Instant::now();
    assert_eq!(recheck_at_cut_off(&nodes, &author, true).await, Ok(()));
    assert!(start.elapsed() < Duration::from_secs(1));

    nodes.commit(|draft| _ = draft.remove(&token)).await;
    let is_refused =
        |result: Result<(), AskError>| matches!(result, Err(AskError::Status(StatusCode::UNAUTHORIZED, _)));
    assert_eq!(recheck_at_cut_off(&nodes, &author, false).await, Ok(()));
    assert!(is_refused(recheck_at_cut_off(&nodes, &author, true).await));
    assert!(is_refused(recheck_at_cut_off(&nodes, &author, false).await), "the node has forgotten the removal");
    nodes.group.release(1);
    assert!(is_refused(recheck_at_cut_off(&nodes, &author, false).await));
}

#[tokio::test(start_paused = true)]
async fn one_node_reports_a_removed_token_although_others_are_behind_older_silent_or_gone() {
    let (nodes, token) = (Arc::new(Partition::new().await), Key::new(Table::Tokens, &TenantId::default(), "operator"));
    let (_, version) = holder(&nodes, &token).await.token.unwrap();
    let hub = MemHub::default();
    let [me, behind, older, silent, informed] =
        [1, 2, 3, 4, 5].map(|node| hub.enter(NodeRun { node: NodeId(node), incarnation: Incarnation(1) }));
    for (mesh, is_behind) in [(&behind, true), (&informed, false)] {
        let nodes = Arc::clone(&nodes);
        let handler = move |_: NodeRun, body: Bytes, reply: Reply| {
            let Some(Question::IsTokenRemoved(token)) = Question::from_bytes(&body) else { return };
            let store = if is_behind { &nodes.cut_off } else { &nodes.leader };
            let answer = peers::Answer::Found(recheck::is_removed(store.view(), &token).into());
            reply.send(serde_json::to_vec(&answer).unwrap().into());
        };
        mesh.serve(Service::ADMIN, Arc::new(handler));
    }
    older.serve(Service::ADMIN, Arc::new(|_: NodeRun, _: Bytes, reply: Reply| drop(reply)));
    let unanswered = Mutex::new(Vec::new());
    silent.serve(Service::ADMIN, Arc::new(move |_: NodeRun, _: Bytes, reply: Reply| unanswered.lock().push(reply)));

    let gone = NodeId(6);
    let all = [behind.me().node, older.me().node, silent.me().node, gone, informed.me().node];
    let question = recheck::describe(nodes.cut_off.view(), &token, version);
    assert!(!recheck::ask_nodes(&me, &all, question.clone()).await);

    nodes.commit(|draft| _ = draft.remove(&token)).await;
    assert!(!recheck::ask_nodes(&me, &all[..4], question.clone()).await);
    let start = tokio::time::Instant::now();
    assert!(recheck::ask_nodes(&me, &all, question).await);
    assert!(start.elapsed() < Duration::from_secs(2), "the silent node delays the request");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_just_lost_its_quorum_asks_its_peers_about_the_token_of_a_message() {
    for tenant in [TenantId::default(), acme()] {
        let (nodes, token) = (Partition::new().await, Key::new(Table::Tokens, &tenant, "sender"));
        let editor = Editor::new(&nodes.cut_off, None, holder(&nodes, &token).await);
        let ask_peers = |it: ask::StoredToken| std::future::ready(recheck::is_removed(nodes.leader.view(), &it));
        assert!(nodes.cut_off.has_quorum(), "the node has noticed the loss");
        nodes.commit(|draft| assert!(draft.remove(&token))).await;
        let refused = editor.check_token_by(true, ask_peers).await;
        assert!(matches!(refused, Err(AskError::Status(StatusCode::UNAUTHORIZED, _))), "{refused:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_with_a_valid_token_waits_only_if_the_token_is_stored_and_the_quorum_is_lost() {
    let nodes = Partition::new().await;
    let stored = Editor::new(&nodes.cut_off, None, holder(&nodes, &key(Table::Tokens, "sender")).await);
    let (own, start) = (Editor::committing(&nodes.cut_off, None), tokio::time::Instant::now());
    let report_removal = |_: ask::StoredToken| std::future::ready(true);
    assert_eq!(own.check_token_by(true, report_removal).await, Ok(()));
    assert_eq!(start.elapsed(), Duration::ZERO);
    assert_eq!(stored.check_token_with_quorum_or_peers().await, Ok(()));
    assert!(start.elapsed() < Duration::from_secs(1));

    assert!(nodes.heal().await.is_empty());
    assert_eq!(stored.check_token_by(true, report_removal).await, Ok(()), "a node with a quorum asks no peers");
}

/// Lets the cut-off node ask the other one which of its pending changes are void.
async fn withdraw_at_cut_off(nodes: &Arc<Partition>) {
    let hub = MemHub::default();
    let [peer, me] = [1, 2].map(|node| hub.enter(NodeRun { node: NodeId(node), incarnation: Incarnation(1) }));
    let shared = Arc::clone(nodes);
    let handler = move |_: NodeRun, body: Bytes, reply: Reply| {
        let Some(Question::VoidChanges { changes }) = Question::from_bytes(&body) else { return };
        let answer = peers::Answer::Found(serde_json::json!(recheck::void_changes(shared.leader.view(), &changes)));
        reply.send(serde_json::to_vec(&answer).unwrap().into());
    };
    peer.serve(Service::ADMIN, Arc::new(handler));
    recheck::withdraw_void(nodes.cut_off.view(), &me, &[NodeId(1)]).await;
}

/// Adds a row on the cut-off node, and returns the author who has it as a token.
async fn add_pending(nodes: &Partition, author: &Author, row: &Key) -> Author {
    let editor = Editor::new(&nodes.cut_off, None, author.clone());
    change(&editor, |draft| draft.put(row.clone(), "{}".to_owned(), None)).await.unwrap();
    let version = nodes.cut_off.view().read(|tables| tables.get(row)).unwrap().unwrap().version;
    Author { token: Some((row.clone(), version)), ..author.clone() }
}

#[tokio::test(start_paused = true)]
async fn what_a_removed_token_has_left_pending_ends_once_a_reachable_node_knows_of_the_removal() {
    for tenant in [TenantId::default(), acme()] {
        let nodes = Arc::new(Partition::new().await);
        let [old, second, third] = ["old", "second", "third"].map(|name| Key::new(Table::Tokens, &tenant, name));
        let (user, ban, other) = (key(Table::Users, "extra"), key(Table::Bans, "ann"), key(Table::Users, "other"));
        let mut author = holder(&nodes, &old).await;
        add_pending(&nodes, &author, &ban).await;
        for row in [&second, &third, &user] {
            author = add_pending(&nodes, &author, row).await;
        }
        add_pending(&nodes, &Author::default(), &other).await;
        let in_force = || {
            [&ban, &second, &third, &user, &other]
                .map(|row| nodes.cut_off.view().read(|tables| tables.get(row)).unwrap().is_some())
        };
        withdraw_at_cut_off(&nodes).await;
        assert_eq!(in_force(), [true; 5]);

        nodes.commit(|draft| assert!(draft.remove(&old))).await;
        withdraw_at_cut_off(&nodes).await;
        assert_eq!(in_force(), [false, false, false, false, true]);
        assert_eq!(nodes.cut_off.view().cached_row(&third), None);
        assert_eq!(nodes.heal().await.len(), 4);
        assert!(nodes.has(&other));
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_token_stays_refused_after_its_own_pending_removal_has_become_void() {
    let (nodes, old) = (Arc::new(Partition::new().await), Key::new(Table::Tokens, &TenantId::default(), "old"));
    let author = holder(&nodes, &old).await;
    let editor = Editor::new(&nodes.cut_off, None, author.clone());
    change(&editor, |draft| assert!(draft.remove(&old))).await.unwrap();
    nodes.commit(|draft| assert!(draft.remove(&old))).await;
    withdraw_at_cut_off(&nodes).await;
    assert!(nodes.cut_off.view().required_tokens().is_empty(), "the removal is not void");
    assert_eq!(nodes.cut_off.view().cached_row(&old), None);
    let read = recheck_at_cut_off(&nodes, &author, false).await;
    let created = change(&editor, |draft| draft.put(key(Table::Tokens, "new"), "{}".to_owned(), None)).await;
    for refused in [read, created] {
        assert!(matches!(refused, Err(AskError::Status(StatusCode::UNAUTHORIZED, _))), "{refused:?}");
    }

    let namesake = add_pending(&nodes, &Author::default(), &old).await;
    assert_eq!(recheck_at_cut_off(&nodes, &namesake, false).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_void_change_leaves_its_author_valid_if_another_token_was_removed() {
    let nodes = Arc::new(Partition::new().await);
    let [old, admin] = ["old", "admin"].map(|name| Key::new(Table::Tokens, &TenantId::default(), name));
    nodes.commit(|draft| draft.put(old.clone(), "{}".to_owned(), None)).await;
    let editor = Editor::new(&nodes.cut_off, None, holder(&nodes, &admin).await);
    let changed = change(&editor, |draft| {
        assert!(draft.get(&old).is_some());
        draft.put(key(Table::Users, "extra"), "{}".to_owned(), None);
    });
    changed.await.unwrap();
    nodes.commit(|draft| assert!(draft.remove(&old))).await;
    withdraw_at_cut_off(&nodes).await;
    assert_eq!(nodes.cut_off.view().cached_row(&old), None);
    assert_eq!(editor.check_token(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_pending_token_stays_valid_if_it_was_committed_before_the_removal_of_its_creator() {
    let nodes = Arc::new(Partition::new().await);
    let [old, new] = ["old", "new"].map(|name| Key::new(Table::Tokens, &TenantId::default(), name));
    let successor = add_pending(&nodes, &holder(&nodes, &old).await, &new).await;
    let queue = metadata_store::Queue::clone(&nodes.cut_off.queue().borrow());
    nodes.leader.set_other_queues(vec![queue]);
    nodes.leader.commit_pending(|discarded| panic!("{discarded:?}")).await;
    nodes.commit(|draft| assert!(draft.remove(&old))).await;
    withdraw_at_cut_off(&nodes).await;
    assert_eq!(recheck_at_cut_off(&nodes, &successor, true).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_has_not_got_a_token_yet_does_not_report_its_removal() {
    let (nodes, token) = (Partition::new().await, key(Table::Tokens, "new"));
    nodes.commit(|draft| draft.put(token.clone(), "{}".to_owned(), None)).await;
    let version = nodes.leader.view().cached_row(&token).unwrap().version;
    for seen_at in [Some(nodes.leader.view().seen_at(&token, version).unwrap()), None] {
        assert!(!nodes.cut_off.view().has_removed(&token, version, seen_at));
    }
    nodes.commit(|draft| _ = draft.remove(&token)).await;
    assert!(nodes.leader.view().has_removed(&token, version, None));
}

#[tokio::test(start_paused = true)]
async fn a_token_is_confirmed_only_by_a_quorum_and_not_after_its_replacement() {
    let (nodes, token) = (Partition::new().await, key(Table::Tokens, "leaked"));
    nodes.commit(|draft| draft.put(token.clone(), "{}".to_owned(), None)).await;
    assert!(nodes.heal().await.is_empty());
    let version = nodes.cut_off.view().cached_row(&token).unwrap().version;
    let editor =
        Editor::new(&nodes.cut_off, None, Author { token: Some((token.clone(), version)), ..Author::default() });
    assert_eq!(editor.confirm_token().await, Ok(()));

    nodes.group.hold(1);
    nodes.commit(|draft| draft.replace(token.clone(), "{}".to_owned(), None)).await;
    assert!(matches!(editor.confirm_token().await, Err(AskError::Failed(_))));
    assert_eq!(Editor::committing(&nodes.cut_off, None).confirm_token().await, Ok(()));
    nodes.group.release(1);
    assert!(matches!(editor.confirm_token().await, Err(AskError::Status(StatusCode::UNAUTHORIZED, _))));
}

#[tokio::test(start_paused = true)]
async fn a_writer_learns_of_each_later_deletion_of_its_tenant_or_fails() {
    let nodes = Partition::new().await;
    let delete = |draft: &mut Draft<'_>| begin_deletion(draft, &acme());
    let enable = |draft: &mut Draft<'_>| draft.put(deletion_of(&acme()), REUSED.to_owned(), None);
    nodes.commit(delete).await;
    let earlier = Deletions::learn(&nodes.leader, Some("acme")).await.unwrap();
    let is_stopped = async |tenant: Option<&str>| {
        Deletions::learn(&nodes.leader, tenant).await.unwrap().refuse_new(&earlier, "test").is_err()
    };
    nodes.commit(enable).await;
    assert!(!is_stopped(Some("acme")).await, "the tenant was only enabled");
    nodes.commit(delete).await;
    assert!(is_stopped(Some("acme")).await);
    assert!(!is_stopped(None).await, "a full restore writes such rows itself");
    nodes.commit(|draft| deleted_data::record(draft, &acme(), (&[], &DeletedBelow::default()), 1)).await;
    nodes.commit(enable).await;
    assert!(is_stopped(Some("acme")).await && is_stopped(None).await, "the name was reused");
    assert!(!is_stopped(Some("other")).await);
    assert!(Deletions::learn(&nodes.cut_off, Some("acme")).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_import_can_tell_each_interrupted_deletion_from_the_one_before() {
    let nodes = Partition::new().await;
    let latest = || latest_deletion(nodes.leader.view(), &acme());
    for _ in 0..2 {
        let before = latest();
        nodes.commit(|draft| begin_deletion(draft, &acme())).await;
        let begun = latest();
        assert_ne!(begun, before);
        nodes.commit(|draft| draft.put(deletion_of(&acme()), REUSED.to_owned(), None)).await;
        assert_eq!(latest(), begun, "a repeated import would add its messages again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_deletion_by_a_removed_token_may_remove_no_data() {
    let (nodes, token) = (Partition::new().await, Key::new(Table::Tokens, &TenantId::default(), "leaked"));
    nodes.commit(|draft| draft.put(token.clone(), "{}".to_owned(), None)).await;
    assert!(nodes.heal().await.is_empty());
    let version = nodes.cut_off.view().cached_row(&token).unwrap().version;
    nodes.group.hold(1);
    nodes.commit(|draft| assert!(draft.remove(&token))).await;
    nodes.commit(|draft| draft.put(key(Table::Settings, "Enabled"), r#""false""#.to_owned(), None)).await;
    let editor = Editor::new(&nodes.cut_off, None, Author { token: Some((token, version)), ..Author::default() });
    change(&editor, |draft| begin_deletion(draft, &acme())).await.unwrap();
    assert!(matches!(confirm_deletion(&nodes.cut_off, &acme()).await, Err(AskError::Failed(_))));
    nodes.group.release(1);
    assert!(is_conflict(&confirm_deletion(&nodes.cut_off, &acme()).await));
    nodes.commit(|draft| begin_deletion(draft, &acme())).await;
    assert_eq!(confirm_deletion(&nodes.cut_off, &acme()).await, Ok(()));
}

fn is_conflict(result: &Result<(), AskError>) -> bool {
    matches!(result, Err(AskError::Status(StatusCode::CONFLICT, _)))
}

#[tokio::test(start_paused = true)]
async fn a_deletion_spares_a_later_tenant_that_is_disabled_until_that_is_deleted_too() {
    let (nodes, user) = (Partition::new().await, key(Table::Users, "new"));
    let editor = Editor::committing(&nodes.leader, None);
    nodes.commit(|draft| begin_deletion(draft, &acme())).await;
    let reused = nodes.commit(|draft| {
        draft.put(deletion_of(&acme()), REUSED.to_owned(), None);
        draft.put(user.clone(), "{}".to_owned(), None);
    });
    reused.await;
    assert!(is_conflict(&confirm_deletion(&nodes.leader, &acme()).await));
    assert!(is_conflict(&editor.edit("test", |draft| finish_deletion(draft, &acme())).await));
    assert!(nodes.has(&user));

    nodes.commit(|draft| begin_deletion(draft, &acme())).await;
    assert_eq!(confirm_deletion(&nodes.leader, &acme()).await, Ok(()));
    assert_eq!(editor.edit("test", |draft| finish_deletion(draft, &acme())).await, Ok(()));
    assert!(!nodes.has(&user));
}

#[tokio::test(start_paused = true)]
async fn a_deletion_needs_no_record_while_a_node_may_run_an_older_release() {
    let (clock, directory) = (Arc::new(ManualClock::new(WallMs(1_000_000))), tempfile::tempdir().unwrap());
    let (coproc, feed) = MetadataCoproc::new(Inert);
    let group = MemGroup::new([coproc], clock.clone()).unwrap();
    let store = Store::open(Arc::new(group.on(0)), feed, NodeId(1), clock, directory.path());
    assert!(is_conflict(&confirm_deletion(&store, &acme()).await));
    let (version, value) = (Version { number: 1, node: NodeId(2) }, r#""false""#.to_owned());
    let row = Row { version, created: version, changed: WallMs(1), until: None, value };
    store.view().set_interim(&[(key(Table::Settings, "Enabled"), Some(row))]);
    assert_eq!(confirm_deletion(&store, &acme()).await, Ok(()));
}
