//! Tests of the state machine of the retained messages, with random commands that are compared with a map of topics.

use super::*;
use crate::stored::encode_to;
use crate::testing::{command_as_before, message, of, tenant};
use base_kv_api::testing::CoprocHarness;
use base_types::{ConnectionOrder, Message};
use proptest::prelude::*;
use std::collections::BTreeMap;

#[derive(Clone, Debug)]
enum Op {
    Retain(Change),
    /// The same change, as a command of an older version.
    Before(Change),
    Purge {
        max: u64,
    },
}

#[derive(Clone, Debug)]
struct Change {
    tenant: &'static str,
    client: &'static str,
    from: ConnectionOrder,
    topic: String,
    payload: String,
    lives_for: Option<u64>,
    /// Milliseconds that the change was delayed on its way.
    late: u64,
}

const TOPICS_MAX: u64 = 4;
const MARK_MS: u64 = 600_000;
const LOSER: RangeId = RangeId { id: 0, lineage: 7, epoch: 1 };

fn changes() -> impl Strategy<Value = Change> {
    let from = (0u64..2, 1u64..4).prop_map(|(incarnation, number)| ConnectionOrder { incarnation, number });
    let who = (prop::sample::select(&["t", "u"]), prop::sample::select(&["c", "d"]), from);
    let late = prop::sample::select(&[0, 0, 0, 900, 5_000]);
    (who, "[ab]/[abc]", "x{0,2}", prop::option::of(0u64..50), late).prop_map(
        |((tenant, client, from), topic, payload, lives_for, late)| Change {
            tenant,
            client,
            from,
            topic,
            payload,
            lives_for,
            late,
        },
    )
}

fn ops() -> impl Strategy<Value = Vec<(u64, Op)>> {
    let op = prop_oneof![
        8 => changes().prop_map(Op::Retain),
        1 => changes().prop_map(Op::Before),
        1 => (0u64..4).prop_map(|max| Op::Purge { max }),
    ];
    let pause = prop_oneof![20 => 0u64..20, 3 => 500u64..1_500, 1 => Just(MARK_MS)];
    prop::collection::vec((pause, op), 0..80)
}

impl Change {
    fn message(&self, now: u64) -> Message {
        of(self.client, message(&self.topic, &self.payload, self.lives_for.map(|ms| now + ms)))
    }

    fn sent(&self, now: u64) -> Sent {
        Sent { from: self.from, at: WallMs(now - self.late) }
    }
}

fn harness() -> CoprocHarness<RetainCoproc> {
    CoprocHarness::new(|| RetainCoproc::new().0)
}

/// State of the model: the message of each topic. A message without a payload is the tombstone of a cleared one.
type Topics = BTreeMap<(&'static str, String), (Option<Sent>, Message)>;

/// Returns whether the message in the model was sent later than a change.
fn is_later(old: &(Option<Sent>, Message), sent: Sent, client: &str) -> bool {
    let (Some(of_old), Some(publisher)) = (old.0, &old.1.publisher) else { return false };
    if publisher.as_str() == client && (of_old.from.incarnation == 0) == (sent.from.incarnation == 0) {
        (of_old.from.incarnation, of_old.from.number) > (sent.from.incarnation, sent.from.number)
    } else {
        of_old.at.0 > sent.at.0 + 1_000
    }
}

fn messages_of(topics: &Topics, tenant: &str) -> u64 {
    topics.iter().filter(|((of, _), (_, message))| of == &tenant && !message.payload.is_empty()).count() as u64
}

fn marked(message: &Message, now: u64) -> Message {
    Message { payload: Bytes::new(), expires_at: Some(WallMs(now + MARK_MS)), ..message.clone() }
}

#[test]
fn topics_that_the_cache_has_dropped_are_read_from_the_store() {
    const TOPICS: usize = 600;
    let mut replica = CoprocHarness::new(|| RetainCoproc::new().0.with_cache(0));
    for (connection, payload, expected) in [(2, "xx", Reply::Done), (1, "old", Reply::Outdated), (3, "x", Reply::Done)]
    {
        let sent = Sent { from: ConnectionOrder { incarnation: 1, number: connection }, at: WallMs(0) };
        for topic in 0..TOPICS {
            let message = of("c", message(&topic.to_string(), payload, None));
            let reply = replica.apply(WallMs(0), Command::encode_set(&tenant("t"), &message, &sent, None));
            assert_eq!(Reply::decode(reply).as_ref(), Ok(&expected), "{topic}");
        }
    }
    let RetainCoproc { heads, figures, .. } = replica.coproc();
    assert!(heads.len() < TOPICS);
    assert_eq!((figures.topics(), figures.payload_bytes()), (TOPICS, TOPICS as u64));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]

    /// Compares the state machine with a map of topics. The harness also compares it with replicas that restart and
    /// replay the Raft log.
    #[test]
    fn it_behaves_like_a_map_of_topics(ops in ops()) {
        let mut replica = harness();
        let mut now = 1_000_000;
        let mut model = Topics::new();
        for (pause, op) in ops {
            now += pause;
            let (command, want) = match op {
                Op::Retain(change) => {
                    let (message, sent) = (change.message(now), change.sent(now));
                    let command = Command::encode_set(&tenant(change.tenant), &message, &sent, Some(TOPICS_MAX));
                    let key = (change.tenant, change.topic);
                    let old = model.get(&key);
                    let is_new = old.is_none_or(|old| old.1.payload.is_empty());
                    let want = if old.is_some_and(|old| is_later(old, sent, change.client)) {
                        Reply::Outdated
                    } else if message.payload.is_empty() {
                        model.insert(key, (Some(sent), marked(&message, now)));
                        Reply::Done
                    } else if is_new && messages_of(&model, change.tenant) >= TOPICS_MAX {
                        Reply::TooMany
                    } else {
                        model.insert(key, (Some(sent), message));
                        Reply::Done
                    };
                    (command, want)
                }
                Op::Before(change) => {
                    let message = change.message(now);
                    let command = command_as_before(change.tenant, &message, TOPICS_MAX);
                    let key = (change.tenant, change.topic);
                    let is_new = model.get(&key).is_none_or(|old| old.1.payload.is_empty());
                    let want = if message.payload.is_empty() {
                        model.remove(&key);
                        Reply::Done
                    } else if is_new && messages_of(&model, change.tenant) >= TOPICS_MAX {
                        Reply::TooMany
                    } else {
                        model.insert(key, (None, message));
                        Reply::Done
                    };
                    (command, want)
                }
                Op::Purge { max } => {
                    let mut due: Vec<_> = model
                        .iter()
                        .filter(|(_, (_, message))| message.is_expired(WallMs(now)))
                        .map(|(key, (_, message))| (message.expires_at, key.clone()))
                        .collect();
                    due.sort();
                    due.truncate(usize::try_from(max).unwrap());
                    for (_, key) in &due {
                        let (sent, message) = model.remove(key).unwrap();
                        if sent.is_some() && !message.payload.is_empty() {
                            model.insert(key.clone(), (sent, marked(&message, now)));
                        }
                    }
                    (Command::encode_purge(max), Reply::Purged(due.len() as u64))
                }
            };
            prop_assert_eq!(Reply::decode(replica.apply(WallMs(now), command)), Ok(want));

            let stored = model.iter().map(|((t, topic), (sent, message))| {
                let mut value = Vec::new();
                match sent {
                    Some(sent) => encode_to(message, sent, &mut value),
                    None => message.encode_to(&mut value),
                }
                (Bytes::from(schema::retained_key(&tenant(t), topic)), Bytes::from(value))
            });
            let expiries = model.iter().filter_map(|((t, topic), (_, message))| {
                let key = schema::expiry_key(message.expires_at?, &schema::retained_key(&tenant(t), topic));
                Some((Bytes::from(key), Bytes::new()))
            });
            let want: BTreeMap<_, _> = stored.chain(expiries).collect();
            let have: BTreeMap<_, _> = replica.space().pairs().map(|(key, value)| (key.clone(), value.clone())).collect();
            prop_assert_eq!(have, want);
            let messages = messages_of(&model, "t") + messages_of(&model, "u");
            prop_assert_eq!(replica.coproc().figures.topics() as u64, messages);
        }
        replica.check();
        let (mut restarted, figures) = RetainCoproc::new();
        restarted.reset(replica.space()).unwrap();
        prop_assert_eq!(restarted.figures.tenants.lock().clone(), replica.coproc().figures.tenants.lock().clone());
        prop_assert_eq!(figures.topics(), replica.coproc().figures.topics());
    }

    /// Checks that the last change of a client's latest connection is kept. Changes of one connection arrive in order,
    /// but those of earlier connections may arrive at any time.
    #[test]
    fn what_a_client_sent_over_its_last_connection_stands(
        changes in prop::collection::vec((0usize..3, prop::option::of(0u64..2)), 1..20),
        late in prop::collection::vec(0u64..5_000, 20),
        inbox in 0u64..2,
    ) {
        let mut replica = harness();
        let mut last = None;
        for (n, ((connection, payload), late)) in changes.iter().zip(late).enumerate() {
            let payload = payload.map_or(String::new(), |_| n.to_string());
            let from = ConnectionOrder { incarnation: inbox, number: *connection as u64 };
            let sent = Sent { from, at: WallMs(10_000 - late) };
            let command = Command::encode_set(&tenant("t"), &of("c", message("a", &payload, None)), &sent, None);
            replica.apply(WallMs(10_000), command);
            if last.as_ref().is_none_or(|(newest, _)| newest <= connection) {
                last = Some((*connection, payload));
            }
        }
        let stored = read(&schema::retained_key(&tenant("t"), "a"), replica.space()).unwrap().unwrap();
        prop_assert_eq!(stored.message.payload, last.unwrap().1);
    }

    /// Checks that an import brings the messages that only the other cluster has, and that a repetition changes
    /// nothing, even if it is divided in another way.
    #[test]
    fn a_lineage_is_adopted_once(one in ops(), other in ops(), piece in 1usize..4) {
        let [mut winner, loser] = [one, other].map(|ops| {
            let (mut replica, mut now) = (harness(), 1_000_000);
            for (pause, op) in ops {
                now += pause;
                if let Op::Retain(change) = op {
                    let (message, sent) = (change.message(now), change.sent(now));
                    replica.apply(WallMs(now), Command::encode_set(&tenant(change.tenant), &message, &sent, None));
                }
            }
            replica
        });
        let retained = |replica: &CoprocHarness<RetainCoproc>| -> BTreeMap<Bytes, Bytes> {
            let pairs = replica.space().pairs().filter(|(key, value)| key[0] == KeyKind::Retained as u8 && !stored::is_mark(value));
            pairs.map(|(key, value)| (key.clone(), value.clone())).collect()
        };
        let mut want = retained(&loser);
        // A topic stays clear if it was cleared after the other cluster set its message.
        want.retain(|key, value| {
            let here = read(key, winner.space()).unwrap();
            here.is_none_or(|here| !Head::of(&here).is_later_than(&Head::of(&Stored::decode(value.clone()).unwrap())))
        });
        want.extend(retained(&winner));
        for _ in 0..2 {
            let mut after = Vec::new();
            loop {
                let mut commands = Vec::new();
                loser.coproc().import(LOSER, loser.space(), &after.clone(), &mut |place, command| {
                    after = place.to_vec();
                    commands.push((place.to_vec(), command));
                    if commands.len() < piece { Visit::More } else { Visit::Enough }
                }).unwrap();
                if commands.is_empty() {
                    break;
                }
                for (key, command) in commands {
                    let expected = match (retained(&winner).contains_key(&key[..]), want.contains_key(&key[..])) {
                        (true, _) => Reply::Repeated,
                        (false, true) => Reply::Done,
                        (false, false) => Reply::Outdated,
                    };
                    prop_assert_eq!(Reply::decode(winner.apply(WallMs(100_000_000), command)).unwrap(), expected);
                }
            }
            prop_assert_eq!(retained(&winner), want.clone());
        }
        winner.check();
        prop_assert_eq!(winner.coproc().figures.topics(), want.len());
    }

    #[test]
    fn commands_that_make_no_sense_change_nothing(bytes in prop::collection::vec(any::<u8>(), 0..40)) {
        let mut replica = harness();
        let op = bytes.get(..2).map(<[u8]>::to_vec);
        let reply = Reply::decode(replica.apply(WallMs(0), bytes)).unwrap();
        prop_assert!(reply == Reply::NotUnderstood || matches!(op.as_deref(), Some([1, 1..=4])));
        prop_assert!(reply != Reply::NotUnderstood || replica.space().is_empty());
    }
}
