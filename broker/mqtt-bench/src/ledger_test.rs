//! Tests how the ledger counts messages and pauses.

use super::*;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns the ledger of one device that publishes every 10 ms, and its first payloads.
fn after_sending(count: u64) -> (Ledger, Vec<Bytes>) {
    let mut ledger = Ledger::new(1, ms(10)).unwrap();
    let payloads = (0..count).map(|number| ledger.send(0, 64, ms(10 * number)).unwrap()).collect();
    (ledger, payloads)
}

#[test]
fn only_an_acknowledged_message_can_be_lost_and_no_other_delivery_hides_it() {
    let (mut ledger, sent) = after_sending(12);
    ledger.receive(&sent[0], ms(200));
    sent[..10].iter().for_each(|payload| ledger.accept(payload, ms(200)));
    ledger.refuse("quota".to_owned());
    [1, 2, 4, 3, 4, 1, 5, 6, 7, 8, 11].into_iter().for_each(|number| ledger.receive(&sent[number], ms(200)));
    let counts = ledger.counts;
    assert_eq!((counts.acknowledged, counts.received, counts.in_flight()), (10, 10, 1));
    assert_eq!((counts.outstanding, counts.duplicated, counts.reordered), (1, 2, 1));
}

#[test]
fn a_payload_that_no_device_sent_is_ignored() {
    let (mut ledger, sent) = after_sending(1);
    for payload in [&sent[0][..19], &[0xff; 20], &after_sending(2).1[1]] {
        ledger.receive(payload, ms(20));
    }
    assert_eq!(ledger.counts.received, 0);
    assert!(ledger.report().latency_ms.is_none());
}

#[test]
fn a_pause_excludes_the_interval_and_includes_an_outage_at_the_end() {
    let (mut ledger, sent) = after_sending(2);
    ledger.receive(&sent[0], ms(1));
    ledger.receive(&sent[1], ms(511));
    let report = ledger.report();
    let latency = report.latency_ms.unwrap();
    assert_eq!((report.longest_pause_ms, latency.p50, latency.max.round()), (500.0, 1.0, 501.0));
    ledger.stop(ms(2521));
    assert_eq!(ledger.report().longest_pause_ms, 2000.0);
}

#[test]
fn the_wait_for_outstanding_messages_lasts_while_they_keep_arriving() {
    let (mut ledger, sent) = after_sending(2);
    sent.iter().for_each(|payload| ledger.accept(payload, ms(20)));
    ledger.stop(ms(100));
    assert_eq!(ledger.send(0, 64, ms(100)), None);
    ledger.receive(&sent[0], ms(190));
    assert!(ledger.expects_more(ms(289), ms(100)) && !ledger.expects_more(ms(290), ms(100)));
    ledger.receive(&sent[1], ms(290));
    assert!(!ledger.expects_more(ms(290), ms(100)));
}
