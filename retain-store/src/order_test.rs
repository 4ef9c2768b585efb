//! Tests of the order of messages for subscribers that read the retained messages and then get published ones, on one
//! node and on three.

use super::*;
use crate::api::RetainError;
use crate::testing::{live, message, of, tenant};
use crate::{RetainConfig, RetainCoproc, RetainFigures, RetainStore};
use base_kv_api::testing::MemGroup;
use base_types::{ConnectionOrder, ManualClock, WallMs};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Subscriber on a node, which records the messages that it gets.
#[derive(Default)]
struct Heard(Mutex<Vec<(Position, String, String)>>);

fn text(message: &Message) -> (String, String) {
    (message.topic.as_str().to_owned(), String::from_utf8(message.payload.to_vec()).unwrap())
}

impl RetainListener for Heard {
    fn published(&self, upto: Position, messages: &[(TenantId, Arc<Message>)]) {
        let told = messages.iter().map(|(_, message)| text(message)).map(|(topic, payload)| (upto, topic, payload));
        self.0.lock().extend(told);
    }

    fn missed(&self) {}
}

fn nodes(count: usize) -> (MemGroup, Vec<(RetainStore, Arc<Heard>)>) {
    let clock = Arc::new(ManualClock::new(WallMs(1_000)));
    let (coprocs, figures): (Vec<_>, Vec<_>) = (0..count).map(|_| RetainCoproc::new()).unzip();
    let group = MemGroup::new(coprocs, clock.clone()).unwrap();
    let node = |(node, figures): (usize, Arc<RetainFigures>)| {
        let heard = Arc::new(Heard::default());
        figures.listen(heard.clone());
        let store = RetainStore::new(Arc::new(group.on(node)), figures, clock.clone(), RetainConfig::default());
        (if count > 1 { store.in_cluster() } else { store }, heard)
    };
    let nodes = figures.into_iter().enumerate().map(node).collect();
    (group, nodes)
}

/// Returns all retained messages that a subscriber with this position reads, in pages of two.
fn read(store: &RetainStore, upto: Position) -> Vec<(String, String)> {
    let (filter, mut after, mut found) = (TopicFilter::new("#").unwrap(), None, Vec::new());
    loop {
        let page = store.page(&tenant("t"), &filter, after.as_ref(), 2, upto).unwrap();
        found.extend(page.messages.iter().map(|message| text(message)));
        match page.next {
            Some(next) => after = Some(next),
            None => return found,
        }
    }
}

#[derive(Clone, Debug)]
enum Step {
    /// Publishes a message on a node. The fields are the node, the topic, whether to clear it, and whether to retain
    /// it.
    Publish(usize, u8, bool, bool),
    /// Stops a replica from applying commands. `Release` lets it catch up.
    Hold(usize),
    Release(usize),
    /// Subscribes on a node, and reads the retained messages after this number of further steps.
    Subscribe(usize, usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let node = || 0..3_usize;
    let step = prop_oneof![
        6 => (node(), 0..5_u8, prop::bool::weighted(0.2), prop::bool::weighted(0.8)).prop_map(|(n, t, c, r)| Step::Publish(n, t, c, r)),
        1 => node().prop_map(Step::Hold),
        1 => node().prop_map(Step::Release),
        2 => (node(), 0..3_usize).prop_map(|(n, later)| Step::Subscribe(n, later)),
    ];
    prop::collection::vec(step, 1..40)
}

/// Returns the last value of each topic for a subscriber that first reads the retained messages and then gets published
/// ones, and all payloads that it gets.
fn outcome(
    read: Vec<(String, String)>,
    heard: &[(Position, String, String)],
) -> (BTreeMap<String, String>, Vec<String>) {
    let all = read.into_iter().chain(heard.iter().map(|(_, topic, payload)| (topic.clone(), payload.clone())));
    let all: Vec<_> = all.collect();
    let payloads = all.iter().map(|(_, payload)| payload.clone()).filter(|payload| !payload.is_empty()).collect();
    (all.into_iter().filter(|(topic, _)| !topic.starts_with("plain")).collect(), payloads)
}

fn check(count: usize, steps: Vec<Step>) {
    let (group, nodes) = nodes(count);
    let (mut open, mut reading, mut done) = (Vec::new(), Vec::new(), Vec::new());
    for (n, step) in steps.into_iter().enumerate() {
        match step {
            Step::Publish(node, topic, clear, retain) => {
                let topic = if retain { format!("t/{topic}") } else { format!("plain/{topic}") };
                let payload = if clear && retain { String::new() } else { n.to_string() };
                let message = Message { retain, ..message(&topic, &payload, None) };
                open.push(nodes[node % count].0.publish(&tenant("t"), Arc::new(message), live(1)));
            }
            Step::Hold(node) => group.hold(node % count),
            Step::Release(node) => group.release(node % count),
            Step::Subscribe(node, later) => {
                let (store, heard) = &nodes[node % count];
                let position = heard.0.lock().last().map_or(Position::default(), |(upto, ..)| *upto);
                assert_eq!(position, store.position());
                reading.push((n + later, node % count, position, heard.0.lock().len()));
            }
        }
        reading.retain(|&(due, node, position, heard)| {
            let reads = due <= n;
            if reads {
                done.push((node, read(&nodes[node].0, position), heard));
            }
            !reads
        });
    }
    (0..count).for_each(|node| group.release(node));
    drop(open);
    let kept: BTreeMap<_, _> = read(&nodes[0].0, Position::LAST).into_iter().collect();
    let told =
        nodes[0].1.0.lock().iter().map(|(_, topic, payload)| (topic.clone(), payload.clone())).collect::<Vec<_>>();
    for (store, heard) in &nodes {
        assert_eq!(read(store, Position::LAST).into_iter().collect::<BTreeMap<_, _>>(), kept);
        let heard =
            heard.0.lock().iter().map(|(_, topic, payload)| (topic.clone(), payload.clone())).collect::<Vec<_>>();
        assert_eq!(heard, told, "all nodes must deliver messages in the same order");
    }
    for (node, read, from) in done {
        let (mut last, payloads) = outcome(read, &nodes[node].1.0.lock()[from..]);
        last.retain(|_, payload| !payload.is_empty());
        assert_eq!(last, kept, "a subscriber must end up with the newest values");
        let mut once = payloads.clone();
        once.sort_unstable();
        once.dedup();
        assert_eq!(once.len(), payloads.len(), "a subscriber got a message twice: {payloads:?}");
    }
}

/// Subscriber that reads the retained messages whenever it gets a message.
#[derive(Default)]
struct Reads(OnceLock<RetainStore>, Mutex<Vec<Vec<(String, String)>>>);

impl RetainListener for Reads {
    fn published(&self, upto: Position, _: &[(TenantId, Arc<Message>)]) {
        let found = self.0.get().map(|store| read(store, upto));
        self.1.lock().extend(found);
    }

    fn missed(&self) {}
}

#[test]
fn the_store_can_be_read_while_subscribers_hear_of_a_message() {
    let clock = Arc::new(ManualClock::new(WallMs(1_000)));
    let (coproc, figures) = RetainCoproc::new();
    let group = MemGroup::new([coproc], clock.clone()).unwrap();
    let reader = Arc::new(Reads::default());
    figures.listen(reader.clone());
    let store =
        || RetainStore::new(Arc::new(group.on(0)), Arc::clone(&figures), clock.clone(), RetainConfig::default());
    assert!(reader.0.set(store()).is_ok());
    for payload in ["1", "2"] {
        drop(store().publish(&tenant("t"), Arc::new(Message { retain: true, ..message("a", payload, None) }), live(1)));
    }
    let value = |payload: &str| vec![("a".to_owned(), payload.to_owned())];
    assert_eq!(*reader.1.lock(), [value("1"), value("2")]);
}

/// The task of the first publisher has not run since its change was applied.
#[tokio::test]
async fn an_acknowledged_change_is_not_hidden_by_an_earlier_one() {
    let (_, nodes) = nodes(1);
    let (store, _) = &nodes[0];
    let publish = |payload| store.publish(&tenant("t"), Arc::new(message("a", payload, None)), live(1));
    let _first = publish("1");
    assert_eq!(publish("2").await, Ok(()));
    assert_eq!(read(store, Position::LAST), [("a".to_owned(), "2".to_owned())]);
}

/// The node joins another cluster, whose Raft log is shorter than the one of its old cluster.
#[test]
fn topics_that_have_changed_in_the_old_cluster_are_read_in_the_new_one() {
    let order = Order::default();
    let change = |topic: &[u8], index| {
        order.note(topic, index);
        order.tell(index, &[]);
    };
    change(b"a", 900);
    order.reset();
    change(b"b", 3);
    let subscribed = order.position();
    assert!(!order.is_later(b"a", subscribed) && !order.is_later(b"b", subscribed));
    change(b"b", 4);
    assert!(!order.is_later(b"a", subscribed) && order.is_later(b"b", subscribed));
    assert!(order.position() > subscribed);
}

proptest! {
    #[test]
    fn who_subscribes_has_the_retained_messages_in_the_end_on_one_node(steps in steps()) {
        check(1, steps);
    }

    #[test]
    fn who_subscribes_has_the_retained_messages_in_the_end_on_three_nodes(steps in steps()) {
        check(3, steps);
    }
}

/// Two leaders of the persistent sessions publish the same wills: the second one takes over before the first one could
/// delete them.
#[tokio::test]
async fn subscribers_on_all_nodes_get_a_will_once() {
    let (_, nodes) = nodes(3);
    let connection = |number| ConnectionOrder { incarnation: 7, number };
    let publish = |node: usize, number, message: &Message| {
        nodes[node].0.publish_will(&tenant("t"), Arc::new(message.clone()), connection(number))
    };
    let wills = [message("kept", "1", None), Message { retain: false, ..message("passing", "2", None) }];
    for (number, will) in (1..).zip(&wills) {
        assert_eq!(publish(0, number, will).await, Ok(()));
        assert_eq!(publish(1, number, will).await, Err(RetainError::Repeated));
    }
    assert_eq!(publish(1, 3, &wills[1]).await, Ok(()), "the next connection of the client has a will of its own");
    for (_, heard) in &nodes {
        let payloads: Vec<_> = heard.0.lock().iter().map(|(.., payload)| payload.clone()).collect();
        assert_eq!(payloads, ["1", "2", "2"]);
    }
    // Once the client has published something newer, its old will is outdated for all subscribers.
    let newer = Arc::new(of("c", message("kept", "back", None)));
    let will = of("c", wills[0].clone());
    assert_eq!(publish(0, 4, &will).await, Ok(()));
    assert_eq!(nodes[2].0.publish(&tenant("t"), newer, connection(5)).await, Ok(()));
    assert_eq!(publish(1, 4, &will).await, Err(RetainError::Outdated));
}
