//! Tests of the checker itself. It must accept a list of client events without a violation. If a test adds a violation
//! to the list, the checker must report this kind of violation and no other.

use super::*;

const SECOND: u64 = 1_000_000_000;

/// Returns a checker for two publishers (QoS 1 and 2) with two topics each, two persistent subscribers to both, a
/// shared group of two subscribers, and a subscriber whose session ends with its connection.
fn checker() -> Checker {
    let sink = |kind| Sink { publishers: vec![0, 1], kind };
    Checker::new(
        vec![Source { qos: 1, topics: 2 }, Source { qos: 2, topics: 2 }],
        vec![
            sink(SinkKind::Persistent),
            sink(SinkKind::Persistent),
            sink(SinkKind::Member(0)),
            sink(SinkKind::Member(0)),
            sink(SinkKind::Live),
        ],
    )
}

fn message(publisher: usize, number: u64) -> Message {
    Message { publisher, number }
}

fn delivery(sink: usize, publisher: usize, number: u64) -> Delivery {
    let qos = publisher as u8 + 1;
    Delivery {
        sink,
        message: message(publisher, number),
        qos,
        dup: false,
        packet_id: 1 + number as u16 + 100 * publisher as u16,
    }
}

/// Returns client events without a violation: each publisher sends four messages, and all are acknowledged and
/// delivered.
fn clean() -> Vec<Event> {
    let mut events: Vec<Event> = (0..5).map(|sink| Event::Connected { sink, session_present: false }).collect();
    for number in 0..4 {
        for publisher in 0..2 {
            events.push(Event::Sent(message(publisher, number)));
            events.push(Event::Acked(message(publisher, number), 0));
            for sink in [0, 1, 2 + number as usize % 2, 4] {
                let delivery = delivery(sink, publisher, number);
                events.push(Event::Delivered(delivery));
                if publisher == 1 {
                    events.push(Event::Released { sink, packet_id: delivery.packet_id });
                }
            }
        }
    }
    events
}

fn judge(events: impl IntoIterator<Item = Event>) -> Findings {
    let mut checker = checker();
    events.into_iter().enumerate().for_each(|(at, event)| checker.see(at as u64, event));
    checker.finish()
}

/// Asserts that the checker finds exactly one violation in `events`, and that it has this name.
fn assert_only(name: &str, events: impl IntoIterator<Item = Event>) {
    let findings = judge(events);
    for (found, count) in findings.wrong() {
        assert_eq!(
            count,
            u64::from(found == name),
            "the checker found {found}, but the violation is {name}: {findings}"
        );
    }
    assert!(!findings.examples.is_empty(), "the checker describes no violation of kind {name}");
}

fn without(mut events: Vec<Event>, unwanted: &Event) -> Vec<Event> {
    let before = events.len();
    events.retain(|event| event != unwanted);
    assert_eq!(before, events.len() + 1);
    events
}

#[test]
fn a_clean_history_passes() {
    let findings = judge(clean());
    assert_eq!(findings.violations(), 0, "{findings}");
    assert_eq!((findings.acknowledged, findings.delivered, findings.unknown), (8, 32, 0));
}

#[test]
fn what_is_acknowledged_and_never_comes_is_lost() {
    assert_only("lost", without(clean(), &Event::Delivered(delivery(1, 0, 2))));
    // A subscriber without a persistent session may miss a message. Any subscriber may miss one that was not
    // acknowledged.
    assert_eq!(judge(without(clean(), &Event::Delivered(delivery(4, 0, 2)))).violations(), 0);
    let unknown = without(without(clean(), &Event::Acked(message(0, 2), 0)), &Event::Delivered(delivery(1, 0, 2)));
    let findings = judge(unknown);
    assert_eq!((findings.violations(), findings.unknown), (0, 1), "{findings}");
}

#[test]
fn a_rollback_excuses_only_the_loss_of_messages_that_it_may_have_removed() {
    let lossy = || without(clean(), &Event::Delivered(delivery(1, 0, 3)));
    assert_eq!(judge(lossy().into_iter().chain(rollback(0..SECOND, []))).violations(), 0);
    assert_only("lost", lossy().into_iter().chain(rollback(LATER, [])));
    assert_only("lost", rollback(0..SECOND, []).into_iter().chain(lossy()));
    // The message was acknowledged during the rollback, but after the announced period.
    assert_only("lost", rollback(0..1, lossy()));
}

/// Period long after the events of a test, whose times are their positions.
const LATER: std::ops::Range<u64> = 100 * SECOND..101 * SECOND;

fn rollback(period: std::ops::Range<u64>, meanwhile: impl IntoIterator<Item = Event>) -> Vec<Event> {
    [Event::RollbackBegins].into_iter().chain(meanwhile).chain([Event::RollbackEnds(Loss::of_period(period))]).collect()
}

#[test]
fn a_rollback_never_excuses_two_owners_or_invented_messages() {
    assert_only("two owners", rollback(0..SECOND, [Event::Owners { client: 0, alive: 2 }]));
    assert_only("phantom", rollback(0..SECOND, [Event::Delivered(delivery(0, 0, 9))]));
}

#[test]
fn a_rollback_may_lose_only_the_sessions_that_it_announces() {
    let gone = || Event::Connected { sink: 1, session_present: false };
    let emptied = |sink| rollback(LATER, [gone(), Event::Emptied(Holder::Sink(sink))]);
    let lossy = || without(clean(), &Event::Delivered(delivery(1, 0, 3))).into_iter();
    assert_only("sessions lost", clean().into_iter().chain(emptied(0)));
    assert_eq!(judge(lossy().chain(emptied(1))).violations(), 0);
    let early = Event::RollbackEnds(Loss { served_empty: true, ..Loss::of_period(LATER) });
    assert_only("lost", lossy().chain([Event::RollbackBegins, gone(), early]));
}

#[test]
fn older_retained_messages_subscriptions_and_wills_are_owed_after_a_rollback() {
    let retained = || set(7, 1, false).into_iter().chain(set(7, 2, false)).chain(rollback(2..SECOND, []));
    assert_eq!(judge(retained().chain(lookup(Some(1)))).violations(), 0);
    assert_only("stale retained", retained().chain(lookup(None)));
    let subscription = [Event::Switching { slot: 3, on: true }, Event::Switched { slot: 3 }];
    let will = [Event::WillSet { will: 0 }, Event::WillEnds { will: 0, clean: Some(false) }];
    for (name, before) in [("subscriptions lost", subscription), ("lost", will)] {
        let events =
            |period| [&before[..], &rollback(period, []), &[Event::Probed { slot: 3, reached: false }]].concat();
        assert_only(name, events(LATER));
        assert_eq!(judge(events(0..SECOND)).violations(), 0);
    }
}

#[test]
fn a_rollback_may_repeat_only_the_deliveries_of_its_period() {
    let again = [
        Event::Connected { sink: 0, session_present: true },
        Event::Delivered(Delivery { dup: true, ..delivery(0, 1, 3) }),
        Event::Released { sink: 0, packet_id: delivery(0, 1, 3).packet_id },
    ];
    let during = |period| [clean(), rollback(period, again.clone())].concat();
    let after = |period| [clean(), rollback(period, []), again.to_vec()].concat();
    for events in [during(0..SECOND), after(0..SECOND)] {
        assert_eq!(judge(events).violations(), 0);
    }
    // The last two are recoveries that report no loss.
    for events in [during(LATER), after(LATER), during(0..0), after(0..0)] {
        assert_only("QoS 2 duplicates", events);
    }
    assert_only("QoS 2 duplicates", [after(0..SECOND), again.to_vec()].concat());
}

#[test]
fn a_rollback_must_release_a_packet_id_before_a_new_message_has_it() {
    let (mut before, new) = (clean(), message(1, 4));
    let Some(release @ Event::Released { sink, packet_id }) = before.pop() else { panic!("no PUBREL at the end") };
    before.extend(rollback(0..SECOND, []));
    before.extend([Event::Connected { sink, session_present: true }, Event::Sent(new)]);
    let delivered = Event::Delivered(Delivery { packet_id, ..delivery(sink, 1, 4) });
    assert_only("phantom", [before.clone(), vec![delivered.clone()]].concat());
    assert_eq!(judge([before, vec![release, delivered]].concat()).violations(), 0);
}

#[test]
fn a_rollback_may_take_a_retry_for_a_new_message() {
    let (before, again) = (clean(), Event::Delivered(Delivery { packet_id: 999, ..delivery(0, 1, 3) }));
    let period = || before.len() as u64..SECOND;
    let retried = rollback(period(), [Event::Repeated(message(1, 3)), again.clone()]);
    assert_eq!(judge([before.clone(), retried].concat()).violations(), 0);
    assert_only("QoS 2 duplicates", [before.clone(), rollback(period(), [again])].concat());
}

#[test]
fn a_rollback_keeps_the_order_unless_it_adds_to_a_new_session_or_forks() {
    let late = Event::Delivered(delivery(1, 0, 0));
    let before = without(clean(), &late);
    let ending = |loss, meanwhile: &[Event]| {
        [&before[..], &[Event::RollbackBegins], meanwhile, &[late.clone(), Event::RollbackEnds(loss)]].concat()
    };
    let loss = || Loss::of_period(LATER);
    assert_only("reordered", ending(loss(), &[]));
    assert_only("reordered", [before.clone(), rollback(LATER, []), vec![late.clone()]].concat());
    let early =
        |sink| ending(Loss { served_empty: true, ..loss() }, &[Event::Connected { sink, session_present: false }]);
    assert_only("reordered", early(0));
    assert_eq!(judge(early(1)).violations(), 0);
    assert_eq!(judge(ending(Loss { is_forked: true, ..loss() }, &[])).violations(), 0);
}

#[test]
fn a_deferred_will_must_be_scheduled() {
    let will = |clean| vec![Event::WillSet { will: 0 }, Event::WillEnds { will: 0, clean: Some(clean) }];
    let scheduled = || vec![Event::WillScheduled { will: 0 }];
    for deferral in [vec![Event::WillsDeferred], rollback(SECOND..2 * SECOND, [])] {
        assert_only("lost", [will(false), deferral.clone()].concat());
        assert_eq!(judge([will(false), deferral.clone(), scheduled()].concat()).violations(), 0);
        assert_only("lost", [deferral, will(false), scheduled()].concat());
    }
    assert_only("phantom", [will(true), vec![Event::WillsDeferred], scheduled()].concat());
    let seen = vec![Event::WillSeen { will: 0, repeated: false }, Event::WillsDeferred];
    assert_only("QoS 2 duplicates", [will(false), seen, scheduled()].concat());
}

#[test]
fn older_stream_messages_are_owed_unless_their_partition_is_lost() {
    for (partition, lost) in [(0, 0), (1, 1)] {
        let mut checker = checker();
        checker.add(Sink { publishers: vec![0], kind: SinkKind::Reader });
        let events = clean().into_iter().chain(rollback(LATER, [Event::Emptied(Holder::Partition(partition))]));
        events.for_each(|event| checker.see(0, event));
        assert_eq!(checker.finish().lost, 4 * lost);
    }
}

#[test]
fn recovery_reports_limit_the_loss_of_each_store() {
    let report = |store, range, at_most: Option<u64>| {
        serde_json::json!({
            "store": store, "range": range, "atMillis": 60_000, "lastIndex": 900,
            "lostAtMost": at_most, "lostProbably": 200,
        })
    };
    let reports = [report("retain", "0@a", Some(0)), report("inbox", "8@a", Some(2_200)), report("inbox", "9@a", None)];
    let loss = Loss::of_reports(&reports, 50 * SECOND, |millis| millis * 1_000_000);
    assert_eq!(loss, Loss { sessions: 48 * SECOND..60 * SECOND, emptied: vec![9], ..Loss::default() });
}

#[test]
fn a_group_loses_what_none_of_it_gets() {
    assert_only("lost", without(clean(), &Event::Delivered(delivery(2, 0, 0))));
}

#[test]
fn a_second_delivery_needs_a_reason() {
    let again = || Event::Delivered(Delivery { dup: true, ..delivery(0, 0, 3) });
    assert_only("unexplained duplicates", clean().into_iter().chain([again()]));
    for reason in [Event::Repeated(message(0, 3)), Event::Fault, Event::Connected { sink: 0, session_present: true }] {
        let findings = judge(clean().into_iter().chain([reason, again()]));
        assert_eq!((findings.violations(), findings.explained_duplicates), (0, 1), "{findings}");
    }
}

#[test]
fn a_repetition_without_dup_is_seen() {
    let again = Event::Delivered(delivery(0, 0, 3));
    assert_only("missing DUP", clean().into_iter().chain([Event::Connected { sink: 0, session_present: true }, again]));
}

#[test]
fn a_new_session_may_use_a_packet_id_for_a_repeated_message_by_chance() {
    let reconnects = [Event::Repeated(message(0, 3)), Event::Connected { sink: 4, session_present: false }];
    let findings = judge(clean().into_iter().chain(reconnects).chain([Event::Delivered(delivery(4, 0, 3))]));
    assert_eq!((findings.violations(), findings.explained_duplicates), (0, 1), "{findings}");
}

#[test]
fn a_repetition_of_qos_2_is_swallowed_until_it_is_released() {
    let mut events = clean();
    let Some(Event::Released { .. }) = events.pop() else { panic!("the events must end with a PUBREL") };
    // Subscriber 4 has no PUBREL for message 3 yet, so a repetition with its packet id does not reach the application.
    events.extend([
        Event::Connected { sink: 4, session_present: true },
        Event::Delivered(Delivery { dup: true, ..delivery(4, 1, 3) }),
    ]);
    assert_eq!(judge(events).violations(), 0);
}

#[test]
fn qos_2_surfaces_once_whatever_happens_between() {
    let between = [Event::Fault, Event::Connected { sink: 0, session_present: true }, Event::Repeated(message(1, 3))];
    let again = |sink| Event::Delivered(Delivery { packet_id: 999, ..delivery(sink, 1, 3) });
    assert_only("QoS 2 duplicates", clean().into_iter().chain(between.clone()).chain([again(0)]));
    assert_only("QoS 2 duplicates, live", clean().into_iter().chain(between).chain([again(4)]));
}

#[test]
fn messages_of_one_topic_keep_their_order() {
    // Messages 0 and 2 have the same topic, 0 and 1 have not.
    let swap = |one: u64, other: u64| {
        let (one, other) = (Event::Delivered(delivery(1, 0, one)), Event::Delivered(delivery(1, 0, other)));
        let mut events = clean();
        let at = |events: &[Event], wanted: &Event| events.iter().position(|event| event == wanted).unwrap();
        let (first, second) = (at(&events, &one), at(&events, &other));
        // The message arrives after the one that follows it in the list.
        let moved = events.remove(first);
        events.insert(second, moved);
        events
    };
    assert_only("reordered", swap(0, 2));
    assert_eq!(judge(swap(0, 1)).violations(), 0);
}

#[test]
fn what_nobody_published_is_phantom() {
    assert_only("phantom", clean().into_iter().chain([Event::Delivered(delivery(0, 0, 9))]));
    let foreign = Event::Foreign { sink: 0, what: "bytes".into() };
    assert_only("phantom", clean().into_iter().chain([foreign]));
    let wrong_qos = Delivery { qos: 2, ..delivery(0, 0, 3) };
    assert_only("phantom", clean().into_iter().chain([Event::Delivered(wrong_qos)]));
}

#[test]
fn a_session_that_is_gone_is_seen() {
    assert_only("sessions lost", clean().into_iter().chain([Event::Connected { sink: 1, session_present: false }]));
    let live = Event::Connected { sink: 4, session_present: false };
    assert_eq!(judge(clean().into_iter().chain([live])).violations(), 0);
}

#[test]
fn an_acknowledgement_without_a_majority_is_a_split() {
    let mut checker = checker();
    for number in 0..3 {
        checker.see(0, Event::Sent(message(0, number)));
        for sink in [0, 1, 2] {
            checker.see(0, Event::Delivered(delivery(sink, 0, number)));
        }
    }
    checker.see(SECOND, Event::Isolated(vec![2]));
    checker.see(SECOND + SECOND / 10, Event::Acked(message(0, 0), 2));
    checker.see(3 * SECOND, Event::Acked(message(0, 1), 0));
    assert_eq!(checker.findings.split, 0, "acknowledgements are allowed right after the cut, and by the other nodes");
    checker.see(3 * SECOND, Event::Acked(message(0, 2), 2));
    let findings = checker.finish();
    assert_eq!((findings.split, findings.violations()), (1, 1), "{findings}");
}

fn set(slot: usize, version: u64, clear: bool) -> [Event; 2] {
    [Event::Set { slot, version, clear }, Event::SetAcked { slot, version }]
}

fn lookup(found: Option<u64>) -> Vec<Event> {
    let found = found.map(|version| Event::LookupFound { reader: 0, slot: 7, version });
    [Event::LookupBegins { reader: 0 }].into_iter().chain(found).chain([Event::LookupEnds { reader: 0 }]).collect()
}

#[test]
fn a_new_subscriber_sees_the_last_acknowledged_value() {
    let events = || set(7, 1, false).into_iter().chain(set(7, 2, false));
    assert_eq!(judge(events().chain(lookup(Some(2)))).violations(), 0);
    assert_only("stale retained", events().chain(lookup(Some(1))));
    assert_only("stale retained", events().chain(lookup(None)));
    assert_only("phantom", events().chain(lookup(Some(3))));
    // A later change without an acknowledgement may have happened or not.
    for found in [Some(2), Some(3)] {
        assert_eq!(
            judge(events().chain([Event::Set { slot: 7, version: 3, clear: false }]).chain(lookup(found))).violations(),
            0
        );
    }
    for found in [Some(2), None] {
        assert_eq!(
            judge(events().chain([Event::Set { slot: 7, version: 3, clear: true }]).chain(lookup(found))).violations(),
            0
        );
    }
}

#[test]
fn a_value_that_was_on_its_way_when_a_subscription_began_is_heard_live() {
    let heard = |version| {
        let lookup = [
            Event::LookupBegins { reader: 0 },
            Event::Set { slot: 7, version: 2, clear: false },
            Event::LookupSubscribed { reader: 0 },
            Event::Set { slot: 7, version: 3, clear: false },
            Event::LookupHeard { reader: 0, slot: 7, version },
            Event::LookupEnds { reader: 0 },
        ];
        set(7, 1, false).into_iter().chain(lookup)
    };
    assert_eq!(judge(heard(2)).violations(), 0);
    assert_only("stale retained", heard(3));
}

#[test]
fn a_reader_that_is_back_before_a_rollback_announces_its_loss_is_judged_afterwards() {
    let before = [set(7, 1, false), set(7, 2, false)].concat();
    let during = |period| [before.clone(), rollback(period, lookup(Some(1)))].concat();
    assert_eq!(judge(during(2..SECOND)).violations(), 0);
    assert_only("stale retained", during(LATER));
}

#[test]
fn what_is_cleared_stays_cleared() {
    let events = || set(7, 1, false).into_iter().chain(set(7, 2, true));
    assert_eq!(judge(events().chain(lookup(None))).violations(), 0);
    assert_only("resurrected", events().chain(lookup(Some(1))));
}

#[test]
fn subscriptions_are_as_acknowledged() {
    let switch = |on| [Event::Switching { slot: 3, on }, Event::Switched { slot: 3 }];
    let probe = |reached| [Event::Probed { slot: 3, reached }];
    assert_eq!(judge(switch(true).into_iter().chain(probe(true))).violations(), 0);
    assert_only("subscriptions lost", switch(true).into_iter().chain(probe(false)));
    assert_only("resurrected", switch(true).into_iter().chain(switch(false)).chain(probe(true)));
    let unknown = |on| [Event::Switching { slot: 3, on }, Event::SwitchUnknown { slot: 3 }];
    for reached in [true, false] {
        assert_eq!(judge(switch(true).into_iter().chain(unknown(false)).chain(probe(reached))).violations(), 0);
    }
    // Whether the second SUBSCRIBE arrived or not, the subscription exists.
    assert_only("subscriptions lost", switch(true).into_iter().chain(unknown(true)).chain(probe(false)));
}

#[test]
fn a_will_fires_once_and_only_when_it_must() {
    let will = |clean, seen: usize| {
        let ends = Event::WillEnds { will: 0, clean };
        let seen = (0..seen).map(|_| Event::WillSeen { will: 0, repeated: false });
        [Event::WillSet { will: 0 }, ends].into_iter().chain(seen).collect::<Vec<_>>()
    };
    assert_eq!(judge(will(Some(false), 1)).violations(), 0);
    assert_eq!(judge(will(Some(true), 0)).violations(), 0);
    assert_only("lost", will(Some(false), 0));
    assert_only("phantom", will(Some(true), 1));
    assert_only("QoS 2 duplicates", will(Some(false), 2));
    (0..2).for_each(|seen| assert_eq!(judge(will(None, seen)).violations(), 0));
    let again = Event::WillSeen { will: 0, repeated: true };
    assert_eq!(judge(will(Some(false), 1).into_iter().chain([again])).violations(), 0);
    // The node is killed just after it has closed the connection, and forgets the DISCONNECT.
    let [set, ends, seen] = will(Some(true), 1).try_into().unwrap();
    assert_eq!(judge([set, ends, Event::Fault, seen]).violations(), 0);
}

#[test]
fn a_client_id_has_one_owner() {
    assert_eq!(judge([Event::Owners { client: 0, alive: 1 }]).violations(), 0);
    assert_only("two owners", [Event::Owners { client: 0, alive: 2 }]);
    assert_only("stuck", [Event::Owners { client: 0, alive: 0 }]);
}

#[test]
fn the_gap_is_the_longest_time_without_an_acknowledgement() {
    let mut checker = checker();
    (0..4).for_each(|number| checker.see(0, Event::Sent(message(0, number))));
    checker.see(0, Event::Sent(message(1, 0)));
    checker.see(SECOND, Event::Acked(message(0, 0), 0));
    checker.see(SECOND, Event::Acked(message(1, 0), 0));
    checker.see(3 * SECOND, Event::Acked(message(0, 1), 0));
    assert_eq!(checker.longest_gap(3 * SECOND), 2 * SECOND);
    checker.begin_gaps();
    checker.see(4 * SECOND, Event::Acked(message(0, 2), 0));
    // Publisher 1 received its last acknowledgement in second 1, and still waits for the next one.
    assert_eq!(checker.longest_gap(5 * SECOND), 4 * SECOND);
}
