//! Tests of changes on three nodes: with a quorum, without one, and during the import.

mod fixture;

use super::*;
use crate::command::Step;
use crate::{MetadataCoproc, Row, Table, Usage};
use base_kv_api::testing::{CoprocHarness, MemSpace};
use base_types::{TenantId, WallMs};
use bytes::Bytes;
use fixture::{Cluster, Neighbor};
use futures_util::FutureExt;

fn tenant(name: &'static str) -> TenantId {
    TenantId::new(name).unwrap()
}

fn key(table: Table, name: &str) -> Key {
    Key::new(table, &tenant("acme"), name)
}

fn ann() -> Key {
    key(Table::Users, "ann")
}

/// Writes a row, on the condition that nobody else has.
fn set(key: &Key, value: &'static str) -> impl Fn(&mut Draft<'_>) {
    move |draft| {
        draft.get(key);
        draft.put(key.clone(), value.into(), None);
    }
}

fn edit(key: &Key, suffix: &'static str) -> impl Fn(&mut Draft<'_>) {
    move |draft| draft.get(key).into_iter().for_each(|row| draft.put(key.clone(), row.value + suffix, None))
}

fn revoke(key: &Key) -> impl Fn(&mut Draft<'_>) {
    move |draft| {
        draft.remove(key);
        draft.mark_as_revocation();
    }
}

fn ban(key: &Key, until: Option<u64>) -> impl Fn(&mut Draft<'_>) {
    move |draft| {
        draft.put(key.clone(), "banned".into(), until.map(WallMs));
        draft.mark_as_revocation();
    }
}

fn row(value: &str) -> Row {
    let version = Version { number: 1, node: NodeId(9) };
    Row { version, created: version, changed: WallMs(1), until: None, value: value.into() }
}

#[tokio::test(start_paused = true)]
async fn a_change_that_is_overtaken_is_drafted_again() {
    let (cluster, ann) = (Cluster::start().await, ann());
    let race = async |first: &dyn Fn(&mut Draft<'_>)| {
        let is_first = AtomicBool::new(true);
        let overtaken = cluster.change(0, |draft| {
            edit(&ann, "+password")(draft);
            if is_first.swap(false, Ordering::Relaxed) {
                // Node 0 has not applied this change when it proposes its own.
                cluster.group.hold(0);
                assert_eq!(cluster.change(1, first).now_or_never(), Some(Outcome::Committed));
            }
        });
        tokio::join!(overtaken, async { cluster.group.release(0) }).0
    };
    cluster.change(0, set(&ann, "ann")).await;
    assert_eq!(race(&edit(&ann, "+rules")).await, Outcome::Committed);
    assert_eq!(cluster.values(&ann), ["ann+rules+password"; 3]);
    assert_eq!(race(&revoke(&ann)).await, Outcome::Unchanged);
    assert_eq!(cluster.values(&ann), [""; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_cut_off_node_revokes_everywhere_grants_only_on_its_side_and_commits_later() {
    let (mut cluster, ann, bob, eve) =
        (Cluster::start().await, ann(), key(Table::Users, "bob"), key(Table::Bans, "eve"));
    cluster.change(0, set(&ann, "ann")).await;
    cluster.cut_off(2);
    assert!(matches!(cluster.change(2, revoke(&ann)).await, Outcome::Pending(_)));
    assert!(matches!(cluster.change(2, ban(&eve, None)).await, Outcome::Pending(_)));
    cluster.change(2, set(&bob, "bob")).await;
    cluster.change(2, edit(&bob, "+rules")).await;
    let strict = Author { requires_commit: true, ..Author::default() };
    assert!(matches!(cluster.change_as(2, &strict, revoke(&bob)).await, Err(ChangeError::NoQuorum)));
    cluster.restart(2);
    cluster.gossip().await;
    assert_eq!([&ann, &eve, &bob].map(|key| cluster.values(key)), [[""; 3], ["banned"; 3], ["", "", "bob+rules"]]);

    assert_eq!(cluster.heal(2).await, [""; 0]);
    cluster.restart(2);
    assert!(cluster.stores[2].queue().borrow().changes().is_empty());
    assert_eq!([&ann, &eve, &bob].map(|key| cluster.values(key)), [[""; 3], ["banned"; 3], ["bob+rules"; 3]]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_change_does_not_undo_those_of_the_majority() {
    let (cluster, [ann, bob, eve]) = (Cluster::start().await, ["ann", "bob", "eve"].map(|it| key(Table::Users, it)));
    for user in [&ann, &bob, &eve] {
        cluster.change(0, set(user, "old")).await;
    }
    cluster.cut_off(2);
    cluster.change(2, edit(&ann, "+rules")).await;
    cluster.change(2, revoke(&bob)).await;
    cluster.change(2, revoke(&eve)).await;
    cluster.change(0, revoke(&ann)).await;
    cluster.change(0, edit(&bob, "+password")).await;
    cluster.change(0, revoke(&eve)).await;
    cluster.change(0, set(&eve, "another person")).await;
    assert_eq!(
        cluster.heal(2).await,
        ["\"ann\" has changed in the users meanwhile", "\"eve\" has changed in the users meanwhile"]
    );
    assert_eq!([&ann, &bob, &eve].map(|key| cluster.values(key)), [[""; 3], [""; 3], ["another person"; 3]]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_revocation_overrules_the_majority_but_the_changes_that_build_on_it_do_not() {
    let (cluster, ann) = (Cluster::start().await, ann());
    let [new, renewed, uncontested] = ["new", "renewed", "uncontested"].map(|it| key(Table::Bans, it));
    cluster.change(0, set(&ann, "old")).await;
    cluster.change(0, ban(&renewed, Some(u64::MAX))).await;
    cluster.cut_off(2);
    for row in [&new, &renewed, &renewed, &uncontested] {
        cluster.change(2, ban(row, None)).await;
    }
    cluster.change(2, revoke(&ann)).await;
    for row in [&new, &renewed, &uncontested, &ann] {
        cluster.change(2, set(row, "granted")).await;
    }
    for row in [&new, &renewed, &ann] {
        cluster.change(0, set(row, "majority")).await;
    }
    assert_eq!(cluster.heal(2).await.len(), 3);
    assert_eq!(
        [&new, &renewed, &uncontested, &ann].map(|key| cluster.values(key)),
        [["banned"; 3], ["banned"; 3], ["granted"; 3], [""; 3]]
    );
}

#[tokio::test(start_paused = true)]
async fn a_change_on_top_of_an_overruling_revocation_does_not_undo_a_later_change_of_the_majority() {
    let (cluster, thief) = (Cluster::start().await, key(Table::Bans, "thief"));
    cluster.faults(2).is_cut_off = true;
    cluster.change(2, ban(&thief, None)).await;
    cluster.change(0, set(&thief, "seen")).await;
    cluster.cut_off(2);
    cluster.stores[2].view().refresh().unwrap();
    cluster.change(2, set(&thief, "lifted")).await;
    cluster.change(0, set(&thief, "unseen")).await;
    assert_eq!(cluster.heal(2).await.len(), 1);
    assert_eq!(cluster.values(&thief), ["banned"; 3]);
}

#[tokio::test(start_paused = true)]
async fn the_tables_tell_a_removed_row_from_one_that_never_existed() {
    let (cluster, ann, bob) = (Cluster::start().await, ann(), key(Table::Users, "bob"));
    cluster.change(0, set(&ann, "ann")).await;
    cluster.change(0, revoke(&ann)).await;
    let was_removed = |key| cluster.stores[0].view().read_committed(|tables| tables.was_removed(key)).unwrap();
    assert_eq!([&ann, &bob].map(was_removed), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_removal_spares_the_replacement_of_its_row() {
    let (cluster, token) = (Cluster::start().await, key(Table::Tokens, "ci"));
    cluster.change(0, set(&token, "old")).await;
    cluster.cut_off(2);
    cluster.change(2, revoke(&token)).await;
    cluster.gossip().await;
    cluster.change(0, |draft| draft.replace(token.clone(), "new".into(), None)).await;
    assert_eq!(cluster.heal(2).await.len(), 1);
    assert_eq!(cluster.values(&token), ["new"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_pending_addition_does_not_revive_a_row_that_was_added_and_removed_meanwhile() {
    let (cluster, [ann, bob, eve]) = (Cluster::start().await, ["ann", "bob", "eve"].map(|it| key(Table::Users, it)));
    cluster.change(0, set(&eve, "old")).await;
    cluster.cut_off(2);
    cluster.change(2, set(&ann, "pending")).await;
    cluster.change(2, set(&bob, "pending")).await;
    cluster.change(2, revoke(&eve)).await;
    cluster.change(2, set(&eve, "pending")).await;
    cluster.change(0, set(&ann, "repeated")).await;
    cluster.change(0, revoke(&ann)).await;
    assert_eq!(cluster.heal(2).await, ["\"ann\" has changed in the users meanwhile"]);
    assert_eq!([&ann, &bob, &eve].map(|key| cluster.values(key)), [[""; 3], ["pending"; 3], ["pending"; 3]]);

    assert_eq!(cluster.change(2, set(&ann, "new")).await, Outcome::Committed);
}

#[tokio::test(start_paused = true)]
async fn a_removal_that_overtakes_the_pending_addition_of_its_row_stands() {
    let (mut cluster, ann) = (Cluster::start().await, ann());
    [1, 2].into_iter().for_each(|node| cluster.cut_off(node));
    cluster.change(1, set(&ann, "ann")).await;
    cluster.gossip().await;
    assert!(matches!(cluster.change(2, revoke(&ann)).await, Outcome::Pending(_)));
    // Node 2 forgets the queue of node 1.
    cluster.restart(2);
    assert_eq!(cluster.heal(2).await, [""; 0]);
    assert_eq!(cluster.heal(1).await, ["\"ann\" has changed in the users meanwhile"]);
    assert_eq!(cluster.values(&ann), [""; 3]);

    assert_eq!(cluster.change(1, set(&ann, "new")).await, Outcome::Committed);
}

#[tokio::test(start_paused = true)]
async fn an_addition_after_pending_removals_fails_only_if_the_majority_has_removed_the_row_too() {
    for removals in [1, 2] {
        let (cluster, [ann, bob]) = (Cluster::start().await, ["ann", "bob"].map(|it| key(Table::Users, it)));
        for user in [&ann, &bob] {
            cluster.change(0, set(user, "old")).await;
        }
        cluster.cut_off(2);
        for user in [&ann, &bob] {
            for _ in 0..removals {
                assert!(matches!(cluster.change(2, revoke(user)).await, Outcome::Pending(_)));
            }
            cluster.change(2, set(user, "pending")).await;
        }
        cluster.change(0, revoke(&ann)).await;
        assert_eq!(cluster.heal(2).await, ["\"ann\" has changed in the users meanwhile"]);
        assert_eq!([&ann, &bob].map(|user| cluster.values(user)), [[""; 3], ["pending"; 3]]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_token_changes_nothing_through_a_cut_off_node() {
    let (cluster, token, ann) = (Cluster::start().await, key(Table::Tokens, "leaked"), ann());
    cluster.change(0, set(&token, "hash")).await;
    cluster.change(0, set(&ann, "ann")).await;
    let thief = Author {
        token: Some((token.clone(), cluster.stores[0].view().cached_row(&token).unwrap().version)),
        ..Author::default()
    };
    cluster.cut_off(2);
    cluster.change(0, revoke(&token)).await;
    assert!(matches!(cluster.change_as(1, &thief, revoke(&ann)).await, Err(ChangeError::TokenRemoved)));
    assert!(matches!(cluster.change_as(2, &thief, revoke(&ann)).await, Ok(Outcome::Pending(_))));
    cluster.gossip().await;
    assert_eq!(cluster.values(&ann), ["ann", "ann", ""]);
    assert_eq!(cluster.heal(2).await.len(), 1);
    assert_eq!(cluster.values(&ann), ["ann"; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_reply_was_lost_is_not_applied_twice() {
    let (cluster, ann) = (Cluster::start().await, ann());
    cluster.faults(2).loses_replies = true;
    assert!(matches!(cluster.change(2, set(&ann, "ann")).await, Outcome::Pending(_)));
    assert_eq!(cluster.change(0, revoke(&ann)).await, Outcome::Committed);
    assert_eq!(cluster.values(&ann), [""; 3]);
    assert_eq!(cluster.heal(2).await, [""; 0]);
    assert_eq!(cluster.values(&ann), [""; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_node_with_a_quorum_commits_the_changes_that_it_has_heard_in_order() {
    let (cluster, [ann, bob]) = (Cluster::start().await, ["ann", "bob"].map(|it| key(Table::Users, it)));
    cluster.change(0, set(&bob, "bob")).await;
    [1, 2].into_iter().for_each(|node| cluster.cut_off(node));
    cluster.change(1, set(&ann, "ann")).await;
    cluster.change(1, revoke(&bob)).await;
    cluster.gossip().await;
    assert_eq!(cluster.values(&ann), ["", "ann", "ann"]);
    for user in [&ann, &bob] {
        assert!(matches!(cluster.change(2, revoke(user)).await, Outcome::Pending(_)));
    }
    assert!(matches!(cluster.change(2, revoke(&ann)).await, Outcome::Unconfirmed(_)));
    assert_eq!(cluster.heal(2).await, [""; 0]);
    assert!(cluster.stores[0].pending().is_empty(), "node 1 need not return");
    cluster.change(0, set(&bob, "another person")).await;
    assert_eq!(cluster.heal(1).await, [""; 0]);
    assert!(cluster.stores.iter().all(|store| store.queue().borrow().changes().is_empty()));
    assert_eq!([&ann, &bob].map(|user| cluster.values(user)), [[""; 3], ["another person"; 3]]);
}

#[tokio::test(start_paused = true)]
async fn tenants_and_grants_leave_room_in_the_queue_for_revocations() {
    let cluster = Cluster::start().await;
    cluster.change(0, set(&ann(), "ann")).await;
    cluster.cut_off(0);
    let of_tenant = Author { tenant: Some(tenant("acme")), ..Author::default() };
    for (author, size, fitting) in [(of_tenant, 5 << 10, 3), (Author::default(), 100 << 10, 6)] {
        let add = |draft: &mut Draft<'_>| draft.put(key(Table::Users, "large"), "x".repeat(size), None);
        for _ in 0..fitting {
            cluster.change_as(0, &author, add).await.unwrap();
        }
        assert!(matches!(cluster.change_as(0, &author, add).await, Err(ChangeError::QueueFull)));
    }
    assert!(matches!(cluster.change(0, revoke(&ann())).await, Outcome::Pending(_)));
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_refuses_grants_but_not_revocations() {
    let (cluster, ann) = (Cluster::start().await, ann());
    cluster.change(0, set(&ann, "ann")).await;
    cluster.faults(0).is_disk_full = true;
    let edited = cluster.change_as(0, &Author::default(), edit(&ann, "+")).await;
    assert!(matches!(edited, Err(ChangeError::Range(MutateError::NoSpace { .. }))));
    assert_eq!(cluster.change(0, revoke(&ann)).await, Outcome::Committed);
}

#[tokio::test(start_paused = true)]
async fn a_tenant_at_its_limit_gets_the_room_of_expired_rows_and_limits_nobody_else() {
    let cluster = Cluster::start().await;
    let author = |name| Author { tenant: Some(tenant(name)), rows_max: vec![(Table::Bans, 2)], ..Author::default() };
    let (acme, [a, b, c]) = (author("acme"), ["a", "b", "c"].map(|name| key(Table::Bans, name)));
    cluster.change_as(0, &acme, ban(&a, Some(1_001_000))).await.unwrap();
    cluster.change_as(0, &acme, ban(&b, None)).await.unwrap();
    assert!(matches!(cluster.change_as(0, &acme, ban(&c, None)).await, Err(ChangeError::Full(_))));
    cluster.change_as(0, &acme, ban(&b, None)).await.unwrap();
    cluster.change_as(0, &author("zeta"), ban(&Key::new(Table::Bans, &tenant("zeta"), "a"), None)).await.unwrap();
    cluster.clock.advance(Duration::from_secs(1));
    cluster.change_as(0, &acme, ban(&c, None)).await.unwrap();
    assert_eq!([&a, &b, &c].map(|key| cluster.values(key)), [[""; 3], ["banned"; 3], ["banned"; 3]]);
    assert_eq!(cluster.change(0, ban(&a, None)).await, Outcome::Committed);
}

#[tokio::test(start_paused = true)]
async fn tenants_together_leave_a_tenth_of_a_table_to_operators() {
    let cluster = Cluster::start().await;
    let add = |rows: std::ops::Range<u32>| {
        move |draft: &mut Draft<'_>| {
            rows.clone().for_each(|it| draft.put(key(Table::Bridges, &it.to_string()), String::new(), None))
        }
    };
    let of_tenant = Author { tenant: Some(tenant("acme")), ..Author::default() };
    cluster.change_as(0, &of_tenant, add(0..230)).await.unwrap();
    assert!(matches!(cluster.change_as(0, &of_tenant, add(230..231)).await, Err(ChangeError::Full(_))));
    cluster.change(0, add(230..256)).await;
    assert!(matches!(cluster.change_as(0, &Author::default(), add(256..257)).await, Err(ChangeError::Full(_))));
}

#[tokio::test(start_paused = true)]
async fn clearing_a_tenant_leaves_tenants_with_similar_names() {
    let cluster = Cluster::start().await;
    let keys = ["acm", "acme", "acme2"].map(|name| Key::new(Table::Tokens, &tenant(name), "é"));
    for key in &keys {
        cluster.change(0, set(key, "hash")).await;
    }
    cluster.change(1, |draft| draft.clear(Table::Tokens, &tenant("acme"))).await;
    assert_eq!(keys.each_ref().map(|key| cluster.values(key)), [["hash"; 3], [""; 3], ["hash"; 3]]);
    let counted =
        |tables: Tables<'_>| Ok((tables.usage(&Scope::Table(Table::Tokens))?, tables.tenants(Table::Tokens, 9)?));
    let expected = (Usage { rows: 2, bytes: 12 }, vec![tenant("acm"), tenant("acme2")]);
    assert_eq!(cluster.stores[2].view().read(counted).unwrap(), expected);
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_replays_history_lifts_no_ban_and_revives_no_token() {
    let (cluster, token, eve) = (Cluster::start().await, key(Table::Tokens, "old"), key(Table::Bans, "eve"));
    cluster.change(0, set(&token, "hash")).await;
    let past = cluster.group.space(0);
    cluster.change(0, revoke(&token)).await;
    cluster.change(0, ban(&eve, None)).await;
    let view = cluster.stores[0].view();
    for keys in [MemSpace::default(), past] {
        *cluster.faults(0) = fixture::Faults { keys: Some(keys), is_cut_off: true, ..Default::default() };
        assert!(!cluster.stores[0].catch_up().await);
        assert!(matches!(view.read(|_| Ok(())), Err(Unavailable::Behind)));
        assert!(view.cached_row(&eve).is_some() && view.cached_row(&token).is_none());
    }
    // After a recovery, this replica is all that is left.
    cluster.faults(0).is_cut_off = false;
    assert!(cluster.stores[0].catch_up().await);
    assert!(view.cached_row(&eve).is_none() && view.cached_row(&token).is_some());
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_has_lost_the_import_lifts_no_ban_while_the_interim_rows_are_missing() {
    let (cluster, thief) = (Cluster::start().await, key(Table::Bans, "thief"));
    cluster.change(0, ban(&thief, None)).await;
    let (store, view) = (&cluster.stores[0], cluster.stores[0].view());
    view.clear_interim();
    assert!(!view.lacks_tables());
    cluster.faults(0).keys = Some(MemSpace::default());
    assert!(!store.catch_up().await);
    assert!(view.lacks_tables() && view.cached_row(&thief).is_some());
    view.set_interim(&[(thief.clone(), Some(row("gossiped")))]);
    view.resume_interim();
    assert!(store.catch_up().await);
    assert_eq!(view.cached_row(&thief), Some(row("gossiped")));
}

/// Otherwise the node would go on admitting clients with the rows of the cluster that it has left.
#[test]
fn the_rows_are_read_again_when_their_replica_is_archived() {
    let (mut coproc, feed) = MetadataCoproc::new(Neighbor);
    assert!(feed.is_settled());
    base_kv_api::Coproc::on_archived(&mut coproc);
    assert!(!feed.is_settled());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_a_cluster_without_tables_waits_for_its_interim_rows() {
    let cluster = Cluster::start().await;
    let (store, view) = (&cluster.stores[0], cluster.stores[0].view());
    assert!(store.catch_up().await);
    *cluster.faults(0) = fixture::Faults { lineage: 7, keys: Some(MemSpace::default()), ..Default::default() };
    assert!(!store.catch_up().await);
    assert!(matches!(view.read(|_| Ok(())), Err(Unavailable::Behind)));
    view.resume_interim();
    assert!(store.catch_up().await);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_joins_another_cluster_brings_no_rows_and_no_pending_changes() {
    let (cluster, [trial, pending]) = (Cluster::start().await, ["trial", "pending"].map(|it| key(Table::Tokens, it)));
    let (store, other_cluster) = (&cluster.stores[2], cluster.group.space(2));
    cluster.change(2, set(&trial, "hash")).await;
    cluster.cut_off(2);
    cluster.change(2, set(&pending, "hash")).await;
    *cluster.faults(2) = fixture::Faults { lineage: 7, keys: Some(other_cluster), ..Default::default() };
    store.view().refresh().unwrap_err();
    assert_eq!(store.view().cached(&Scope::Table(Table::Tokens)), []);
    assert!(store.catch_up().await);
    assert_eq!(store.view().cached(&Scope::Table(Table::Tokens)), []);
    let mut reasons = Vec::new();
    store.commit_pending(|discarded| reasons.push(discarded.why)).await;
    assert_eq!(reasons, ["this node has joined another cluster"]);
    assert_eq!(cluster.values(&pending), [""; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_neither_delays_nor_shows_a_change_of_the_interim_rows() {
    let cluster = Cluster::unimported();
    let view = cluster.stores[0].view();
    view.set_interim(&[(ann(), Some(row("old")))]);
    let found = view.snapshot(false, |tables| {
        view.set_interim(&[(ann(), Some(row("new")))]);
        tables.get(&ann()).unwrap()
    });
    assert_eq!(found.unwrap(), Some(row("old")));
}

#[tokio::test(start_paused = true)]
async fn an_import_that_is_interrupted_at_any_step_leaves_nothing_behind() {
    let large = row(&"x".repeat(40 << 10));
    let users =
        |names: &[&str]| names.iter().map(|name| (key(Table::Users, name), Some(large.clone()))).collect::<Vec<_>>();
    // The commands are Begin, two with users, and Finish.
    for commands in 0..4 {
        let cluster = Cluster::unimported();
        cluster.stores[0].view().set_interim(&users(&["a", "b", "stale"]));
        cluster.stores[1].view().set_interim(&users(&["a", "b", "c"]));
        cluster.faults(0).commands_left = Some(commands);
        cluster.stores[0].import().await.unwrap_err();
        assert_eq!(cluster.values(&key(Table::Users, "a")).map(|value| value.is_empty()), [false, false, true]);

        cluster.stores[1].import().await.unwrap();
        cluster.faults(0).commands_left = None;
        cluster.stores[0].import().await.unwrap_err();
        let rows = cluster.stores[0].view().read(|tables| tables.page(&Scope::Table(Table::Users), None, 9)).unwrap();
        assert_eq!(rows.into_iter().map(|(key, row)| (key, Some(row))).collect::<Vec<_>>(), users(&["a", "b", "c"]));
    }
}

/// Interim rows that only one node has.
struct Local(Arc<View>, AtomicBool);

#[async_trait]
impl Interim for Local {
    fn is_frozen(&self) -> bool {
        self.1.load(Ordering::Relaxed)
    }

    async fn write(&self, rows: Vec<InterimWrite>, _: Confirmers) -> Result<(), InterimError> {
        assert!(rows.is_sorted_by(|a, b| a.key < b.key), "two writes of one row would get the same version");
        self.0.set_interim(&rows.into_iter().map(|it| (it.key, it.value.as_deref().map(row))).collect::<Vec<_>>());
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn changes_go_to_the_interim_rows_until_these_are_frozen_and_then_wait_for_the_import() {
    let (cluster, ann, bob) = (Cluster::unimported(), ann(), key(Table::Users, "bob"));
    let interim = Arc::new(Local(Arc::clone(cluster.stores[0].view()), AtomicBool::new(false)));
    cluster.stores[0].set_interim(Some(interim.clone()));
    assert_eq!(cluster.change(0, set(&ann, "old")).await, Outcome::Replicated);
    let replace_all = |draft: &mut Draft<'_>| {
        draft.clear(Table::Users, &tenant("acme"));
        draft.put(ann.clone(), "ann".into(), None);
    };
    assert_eq!(cluster.change(0, replace_all).await, Outcome::Replicated);
    cluster.cut_off(0);
    assert!(matches!(cluster.change(0, set(&bob, "bob")).await, Outcome::Unconfirmed(_)));
    let edited = cluster.change_as(0, &Author::default(), edit(&ann, "+alone")).await;
    assert!(matches!(edited, Err(ChangeError::NoQuorum)), "the others may have removed the row: {edited:?}");
    cluster.heal(0).await;
    interim.1.store(true, Ordering::Relaxed);
    assert!(matches!(cluster.change(0, edit(&ann, "+frozen")).await, Outcome::Pending(_)));
    cluster.stores[0].import().await.unwrap();
    assert_eq!(cluster.heal(0).await, [""; 0]);
    assert_eq!(cluster.values(&ann), ["ann+frozen"; 3]);
    assert_eq!(cluster.values(&bob), ["bob"; 3]);
}

/// Interim rows that no other node confirms.
struct Unheard;

#[async_trait]
impl Interim for Unheard {
    fn is_frozen(&self) -> bool {
        false
    }

    async fn write(&self, _: Vec<InterimWrite>, _: Confirmers) -> Result<(), InterimError> {
        Err(InterimError::Incomplete("no majority".to_owned()))
    }
}

#[tokio::test(start_paused = true)]
async fn a_quorum_confirms_no_interim_change_even_if_there_is_nothing_to_write() {
    let (cluster, ann) = (Cluster::unimported(), ann());
    cluster.stores[0].set_interim(Some(Arc::new(Unheard)));
    let unconfirmed = Outcome::Unconfirmed("no majority".to_owned());
    assert_eq!(cluster.change(0, set(&ann, "ann")).await, unconfirmed);
    assert_eq!(cluster.change(0, |_: &mut Draft<'_>| {}).await, unconfirmed);
}

/// Interim rows from which another node removes a row just before this node writes it.
struct Removed(Arc<View>);

#[async_trait]
impl Interim for Removed {
    fn is_frozen(&self) -> bool {
        false
    }

    async fn write(&self, rows: Vec<InterimWrite>, _: Confirmers) -> Result<(), InterimError> {
        let Some(edit) = rows.first() else { return Ok(()) };
        assert_eq!(edit.replaces, Some(row("old").version));
        self.0.set_interim(&[(edit.key.clone(), None)]);
        Err(InterimError::Outdated)
    }
}

#[tokio::test(start_paused = true)]
async fn an_interim_edit_that_a_removal_overtakes_is_drafted_again() {
    let (cluster, ann) = (Cluster::unimported(), ann());
    let view = cluster.stores[0].view();
    view.set_interim(&[(ann.clone(), Some(row("old")))]);
    cluster.stores[0].set_interim(Some(Arc::new(Removed(Arc::clone(view)))));
    let edit = |draft: &mut Draft<'_>| {
        if draft.get(&ann).is_some() {
            draft.put(ann.clone(), "new".into(), None);
        }
    };
    assert_eq!(cluster.change(0, edit).await, Outcome::Unchanged);
}

/// Interim rows whose node hangs during a write, between two meetings at the barrier.
struct Overtaken(tokio::sync::Barrier);

#[async_trait]
impl Interim for Overtaken {
    fn is_frozen(&self) -> bool {
        false
    }

    async fn write(&self, _: Vec<InterimWrite>, _: Confirmers) -> Result<(), InterimError> {
        self.0.wait().await;
        self.0.wait().await;
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn an_interim_change_that_the_import_overtakes_is_not_reported_as_committed() {
    let (cluster, ann, interim) = (Cluster::unimported(), ann(), Arc::new(Overtaken(tokio::sync::Barrier::new(2))));
    cluster.stores[0].set_interim(Some(interim.clone()));
    let import = async {
        interim.0.wait().await;
        cluster.stores[1].import().await.unwrap();
        interim.0.wait().await;
    };
    let (outcome, ()) = tokio::join!(cluster.change(0, set(&ann, "ann")), import);
    assert!(matches!(outcome, Outcome::Unconfirmed(_)), "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn an_interim_write_finishes_although_its_change_is_cancelled() {
    let (cluster, ann, interim) = (Cluster::unimported(), ann(), Arc::new(Overtaken(tokio::sync::Barrier::new(2))));
    cluster.stores[0].set_interim(Some(interim.clone()));
    tokio::select! {
        outcome = cluster.change(0, set(&ann, "ann")) => panic!("{outcome:?}"),
        _ = interim.0.wait() => {}
    }
    let settles = || timeout(QUORUM_WAIT, cluster.stores[0].settle());
    assert!(settles().await.is_err(), "the import must wait for the write");
    interim.0.wait().await;
    settles().await.unwrap();
}

#[test]
fn replicas_agree_and_the_stored_format_stays() {
    let mut harness = CoprocHarness::new(|| MetadataCoproc::new(Neighbor).0);
    let mut apply = |command: Bytes| postcard::from_bytes::<Reply>(&harness.apply(WallMs(1), command)).unwrap();
    let [first, second] = [1, 2].map(|number| Version { number, node: NodeId(3) });
    let writes = vec![Write::Put { key: ann(), value: "{}".into(), until: None }];
    let txn =
        Command::Txn(Txn { id: second, at: WallMs(5), conditions: Vec::new(), writes, limits: Vec::new() }).encode();
    assert_eq!(&txn[..], b"\x80\x01\x00\x02\x03\x05\x00\x01\x00\x00\x04acme\x03ann\x02{}\x00\x00");
    assert_eq!(apply(txn.clone()), Err(Refusal::NotImported));
    assert_eq!(apply(Bytes::from_static(b"\x80\x02")), Err(Refusal::Malformed));
    assert_eq!([first, second].map(|id| apply(Command::Import(id, Step::Begin).encode())), [Ok(()), Ok(())]);
    let finished = [first, second].map(|id| apply(Command::Import(id, Step::Finish(WallMs(4))).encode()));
    assert_eq!((finished, apply(txn)), ([Err(Refusal::Superseded), Ok(())], Ok(())));
    harness.check();
    let stored: Vec<(&[u8], &[u8])> = harness.space().pairs().map(|(key, value)| (&key[..], &value[..])).collect();
    let expected: [(&[u8], &[u8]); 5] = [
        (b"\x80h", b"\x02\x05\x04"),
        (b"\x80n\0\0\0\0\0\0\0\x03", b"\x02\x00"),
        (b"\x80r\x00acme\0ann", b"\x02\x03\x02\x03\x05\x00\x02{}"),
        (b"\x80u\x00", b"\x01\x05"),
        (b"\x80u\x00acme", b"\x01\x05"),
    ];
    assert_eq!(stored, expected);

    let (id, writes) = (Version { number: 3, ..second }, vec![Write::Delete(ann())]);
    let removal = Txn { id, at: WallMs(6), conditions: Vec::new(), writes, limits: Vec::new() };
    harness.apply(WallMs(1), Command::Txn(removal).encode());
    let first = harness.space().pairs().map(|(key, value)| (&key[..], &value[..])).next();
    assert_eq!(first, Some((&b"\x80d\x00\x00\x0c\x68\x53"[..], &b"\x01\x03\x03\x00"[..])));
}

#[tokio::test(start_paused = true)]
async fn a_loss_report_is_no_change_by_an_operator() {
    let cluster = Cluster::start().await;
    let view = cluster.stores[0].view();
    let state = || view.read(|tables| Ok((tables.has_rows()?, tables.last_change()?))).unwrap();
    cluster.clock.advance(Duration::from_secs(1));
    cluster.change(0, |draft| draft.put(key(Table::Losses, ""), String::new(), None)).await;
    assert_eq!(state(), (false, None));
    cluster.change(0, |draft| draft.put(key(Table::Users, "ann"), String::new(), None)).await;
    cluster.change(0, |draft| assert!(draft.remove(&key(Table::Users, "ann")))).await;
    assert_eq!(state(), (false, Some(cluster.clock.wall())));
}

#[tokio::test(start_paused = true)]
async fn an_archive_names_only_the_changes_that_the_surviving_history_lacks() {
    let (lost, surviving) = (Cluster::start().await, Cluster::start().await);
    let (user, ban) = (|name: &str| key(Table::Users, name), |name: &str| key(Table::Bans, name));
    for cluster in [&lost, &surviving] {
        cluster.clock.advance(Duration::from_secs(1));
        let common = [user("revived"), user("edited"), user("kept"), user("rewritten"), user("readded"), ban("lifted")];
        cluster.change(0, |draft| common.iter().for_each(|key| draft.put(key.clone(), "1".to_owned(), None))).await;
    }
    lost.clock.advance(Duration::from_millis(1));
    lost.change(1, |draft| {
        assert!(["revived", "rewritten", "readded"].iter().all(|name| draft.remove(&user(name))));
        draft.put(user("edited"), "2".to_owned(), None);
        draft.put(ban("lost"), "2".to_owned(), None);
        draft.put(ban("expired"), "2".to_owned(), Some(WallMs(1)));
    })
    .await;
    let after_fork = |draft: &mut Draft<'_>| {
        assert!(draft.remove(&ban("lifted")) && draft.remove(&user("readded")));
        draft.put(user("new"), "3".to_owned(), None);
        draft.put(user("rewritten"), "3".to_owned(), None);
    };
    surviving.change(0, after_fork).await;
    surviving.change(0, |draft| draft.put(user("readded"), "3".to_owned(), None)).await;
    // The node of the lost changes returns, and commits another one.
    surviving.clock.advance(Duration::from_secs(1));
    surviving.change(1, |draft| draft.put(ban("later"), "4".to_owned(), None)).await;
    let (mut found, now) = (Vec::new(), lost.clock.wall());
    let compared = lost.stores[1]
        .view()
        .read(|archive| Ok(surviving.stores[0].view().undone(archive, now, &mut |undone| found.push(undone.key))));
    compared.unwrap().unwrap();
    assert_eq!(found, [user("edited"), user("revived"), user("rewritten"), ban("lost")]);
}

#[tokio::test(start_paused = true)]
async fn an_archive_names_the_removals_that_were_lost_together_with_its_import() {
    let (lost, surviving) = (Cluster::unimported(), Cluster::unimported());
    surviving.clock.advance(Duration::from_secs(1));
    for cluster in [&lost, &surviving] {
        cluster.stores[0].view().set_interim(&[(ann(), Some(row("gossiped")))]);
        cluster.stores[0].import().await.unwrap();
        cluster.gossip().await;
    }
    lost.change(1, |draft| assert!(draft.remove(&ann()))).await;
    let (mut found, now) = (Vec::new(), lost.clock.wall());
    let compared = lost.stores[1]
        .view()
        .read(|archive| Ok(surviving.stores[0].view().undone(archive, now, &mut |undone| found.push(undone.key))));
    compared.unwrap().unwrap();
    assert_eq!(found, [ann()]);
}
