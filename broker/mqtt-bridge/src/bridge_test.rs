//! Tests of a whole bridge between two mock brokers, on paused time.

use super::mock_broker::{Mock, Reaction, message, topic};
use super::*;
use mqtt_client::testing::{Peer, listener};
use mqtt_codec::{Packet, Publish, ReasonCode, ReasonProperties};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::sync::Mutex;
use tokio::io::AsyncReadExt;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const ALL: &str = "{topic: '#'}";
const MINUTE: Duration = Duration::from_secs(60);

/// Bridge with its two brokers.
struct Rig {
    local: Mock,
    remote: Mock,
    reports: Arc<Mutex<Vec<Report>>>,
    task: Option<JoinHandle<()>>,
}

impl Rig {
    fn new(remote: Version) -> Self {
        Self { local: Mock::new(Version::V5), remote: Mock::new(remote), reports: Arc::default(), task: None }
    }

    /// Starts a bridge whose remote broker is still down, and waits until it has subscribed at the local one.
    async fn offline(remote: Version, topics: &str) -> Self {
        let mut rig = Self::new(remote);
        rig.remote.state().is_down = true;
        rig.start(topics, "", |bridge| bridge);
        rig.until("the bridge has subscribed", |rig| !rig.local.state().subscriptions.is_empty()).await;
        rig
    }

    async fn connected(remote: Version, topics: &str) -> Self {
        let mut rig = Self::new(remote);
        rig.start(topics, "", |bridge| bridge);
        rig.until("the bridge is connected", Self::is_connected).await;
        rig
    }

    /// Starts the bridge anew. `keys` are those of the remote broker.
    fn start(&mut self, topics: &str, keys: &str, finish: impl FnOnce(Bridge) -> Bridge) {
        let text =
            format!("{{name: a, local: {{url: 'mqtt://a'}}, remote: {{url: 'mqtt://b', {keys}}}, topics: [{topics}]}}");
        let (file, reports) = (BridgeFile::parse(&text).unwrap(), Arc::clone(&self.reports));
        let mut bridge = Bridge::between(file, move |report| reports.lock().unwrap().push(report));
        bridge.links = [&self.local, &self.remote].map(|it| Link::new(Vec::new(), it.dial(), PAUSE_IN_NODE_MAX));
        let run = finish(bridge).run(Box::pin(std::future::pending()));
        self.task.replace(tokio::spawn(async { run.await.unwrap() })).inspect(JoinHandle::abort);
    }

    /// Waits for a condition, and returns how long that took.
    async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) -> Duration {
        let began = Instant::now();
        while !holds(self) {
            assert!(began.elapsed() < 60 * MINUTE, "never: {what}; the state is {:?}", self.state());
            sleep(Duration::from_millis(100).max(began.elapsed() / 50)).await;
        }
        began.elapsed()
    }

    /// Lets the remote broker come up, and waits until the bridge has acknowledged all messages.
    async fn drain(&self) -> Duration {
        self.remote.state().is_down = false;
        let is_empty = |rig: &Self| [&rig.local, &rig.remote].iter().all(|it| it.state().queue.is_empty());
        self.until("the queues are empty", |rig| is_empty(rig) && rig.is_connected()).await
    }

    /// Publishes the numbers below `count` on a topic of the local broker, and returns them.
    fn publish_numbers(&self, topic: &str, count: usize) -> Vec<String> {
        let numbers: Vec<_> = (0..count).map(|number| number.to_string()).collect();
        numbers.iter().for_each(|number| self.local.publish(&message(topic, format!("{number:10}"))));
        numbers
    }

    fn state(&self) -> Option<Report> {
        let is_state = |it: &&Report| matches!(it, Report::Connected(_) | Report::Lost { .. } | Report::Blocked(_));
        self.reports.lock().unwrap().iter().rfind(is_state).cloned()
    }

    fn is_connected(&self) -> bool {
        matches!(self.state(), Some(Report::Connected(_)))
    }

    fn is_blocked_by(&self, cause: &str) -> bool {
        matches!(self.state(), Some(Report::Blocked(why) | Report::Lost { why, .. }) if why.contains(cause))
    }

    fn count(&self, is_it: impl Fn(&Report) -> bool) -> usize {
        self.reports.lock().unwrap().iter().filter(|report| is_it(report)).count()
    }

    fn left_out(&self) -> usize {
        self.count(|report| matches!(report, Report::LeftOut(_)))
    }
}

/// Returns a reaction that accepts `rate` messages a second (a token bucket).
fn limited(rate: f64, excess: Reaction) -> impl FnMut(&Publish) -> Reaction + Send {
    let (mut tokens, mut last) = (rate, Instant::now());
    move |_| {
        (tokens, last) = (rate.min(tokens + last.elapsed().as_secs_f64() * rate), Instant::now());
        if tokens < 1.0 {
            return excess.clone();
        }
        tokens -= 1.0;
        Reaction::Accept
    }
}

/// Returns a reaction that accepts all messages but some.
fn except(is_bad: impl Fn(&Publish) -> bool + Send, reaction: Reaction) -> impl FnMut(&Publish) -> Reaction + Send {
    move |message| if is_bad(message) { reaction.clone() } else { Reaction::Accept }
}

fn without_repetitions(mut payloads: Vec<String>) -> Vec<String> {
    let mut seen = BTreeSet::new();
    payloads.retain(|payload| seen.insert(payload.clone()));
    payloads
}

fn retained(topic: &str, payload: &str) -> Publish {
    Publish { retain: true, ..message(topic, payload) }
}

fn advice(retry: &str) -> ReasonProperties {
    ReasonProperties { user_properties: vec![("hermod-retry".into(), retry.into())], reason_string: None }
}

#[tokio::test(start_paused = true)]
async fn only_a_final_refusal_drops_a_message() {
    use ReasonCode::{NotAuthorized, PayloadFormatInvalid, QuotaExceeded, UnspecifiedError};
    for (reaction, is_final) in [
        (Reaction::Refuse(NotAuthorized), true),
        (Reaction::Refuse(PayloadFormatInvalid), true),
        (Reaction::RefuseWith(QuotaExceeded, advice("never")), true),
        (Reaction::RefuseWith(NotAuthorized, advice("later")), false),
        (Reaction::Refuse(QuotaExceeded), false),
        (Reaction::Refuse(UnspecifiedError), false),
    ] {
        let (rig, until) = (Rig::connected(Version::V5, ALL).await, Instant::now() + MINUTE);
        rig.remote.react(except(move |_| Instant::now() < until, reaction.clone()));
        rig.local.publish(&message("a", "x"));
        rig.drain().await;
        assert_eq!(
            (rig.left_out(), rig.remote.payloads().len()),
            if is_final { (1, 0) } else { (0, 1) },
            "{reaction:?}"
        );
        assert_eq!(rig.remote.state().connections, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn withdrawn_access_drops_no_message() {
    let (rig, denial) = (Rig::connected(Version::V5, ALL).await, Reaction::Disconnect(ReasonCode::NotAuthorized));
    let mut first = [Reaction::Close].into_iter().chain(vec![denial.clone(); 9]);
    rig.remote.react(move |_| first.next().unwrap_or(Reaction::Accept));
    let mut wanted = rig.publish_numbers("a", 1);
    rig.drain().await;
    assert_eq!((rig.remote.payloads(), rig.left_out()), (wanted.clone(), 0));

    // Denied messages don't block the bridge, even if they fill its window.
    rig.remote.react(except(|message| topic(message) == "denied", denial));
    rig.publish_numbers("denied", 120);
    wanted.extend(rig.publish_numbers("b", 1));
    rig.drain().await;
    assert_eq!((rig.remote.payloads(), rig.left_out()), (wanted, 120));
}

#[tokio::test(start_paused = true)]
async fn a_quota_blocks_the_bridge_visibly_and_drops_nothing_although_other_topics_would_pass() {
    let rig = Rig::connected(Version::V5, ALL).await;
    rig.remote.react(except(|message| topic(message) == "a", Reaction::Refuse(ReasonCode::QuotaExceeded)));
    let wanted = [rig.publish_numbers("a", 20), rig.publish_numbers("b", 20)].concat();
    sleep(30 * MINUTE).await;
    assert!(rig.is_blocked_by("Quota Exceeded"), "{:?}", rig.state());
    assert!(rig.count(|it| matches!(it, Report::Warning(text) if text.contains("raise the quota"))) > 0);
    rig.remote.react(|_| Reaction::Accept);
    rig.drain().await;
    assert_eq!((rig.remote.payloads(), rig.left_out()), (wanted, 0));
}

#[tokio::test(start_paused = true)]
async fn messages_leave_while_the_local_broker_refuses_a_flood_from_an_mqtt_3_broker() {
    for (qos, count) in [(QoS::AtMostOnce, 10_100), (QoS::AtLeastOnce, 20_100)] {
        let rig = Rig::connected(Version::V4, "{topic: out}, {topic: 'in/#', direction: in}").await;
        rig.remote.state().window = usize::MAX;
        rig.local.react(except(|message| topic(message) == "in/stored", Reaction::Refuse(ReasonCode::QuotaExceeded)));
        rig.remote.publish(&message("in/stored", "first"));
        rig.until("the bridge is blocked", |rig| rig.is_blocked_by("Quota Exceeded")).await;
        let flood: Vec<_> = (0..count).map(|number| number.to_string()).collect();
        flood.iter().for_each(|number| rig.remote.publish(&Publish { qos, ..message("in/flood", number) }));
        let wanted = rig.publish_numbers("out", 300);
        rig.until("the outgoing queue is empty", |rig| rig.local.state().queue.is_empty()).await;
        assert_eq!(rig.remote.payloads(), wanted);

        rig.local.react(|_| Reaction::Accept);
        rig.drain().await;
        // Messages with QoS 0 have left the remote queue while they still wait in the bridge.
        rig.until("the flood has passed", |rig| rig.local.payloads().len() + rig.left_out() > count).await;
        let passed = rig.local.payloads();
        assert_eq!(passed.len() + rig.left_out(), 1 + count, "{qos:?}");
        assert!(passed[0] == "first" && (qos == QoS::AtMostOnce || passed[1..] == flood));
    }
}

#[tokio::test(start_paused = true)]
async fn a_qos_0_burst_from_an_mqtt_3_broker_waits_for_a_slow_local_broker() {
    const COUNT: usize = 11_000;
    let rig = Rig::connected(Version::V4, "{topic: 'in/#', direction: in}").await;
    rig.remote.state().window = usize::MAX;
    rig.local.state().is_slow = true;
    rig.remote.publish(&message("in/stored", "first"));
    (0..COUNT).for_each(|number| {
        rig.remote.publish(&Publish { qos: QoS::AtMostOnce, ..message("in/a", number.to_string()) })
    });
    rig.until("the burst has passed", |rig| rig.local.payloads().len() + rig.left_out() > COUNT).await;
    assert_eq!(rig.left_out(), 0);
}

#[tokio::test(start_paused = true)]
async fn throttling_slows_the_bridge_to_the_limit_without_reconnects() {
    let rig = Rig::offline(Version::V5, ALL).await;
    rig.remote.react(limited(100.0, Reaction::Refuse(ReasonCode::QuotaExceeded)));
    let wanted = rig.publish_numbers("a", 3000);
    let took = rig.drain().await;
    assert!(took < Duration::from_secs(40), "{took:?}");
    // Only the first window can be out of order.
    assert!(rig.remote.payloads().ends_with(&wanted[300..]) && rig.remote.state().connections == 1);
    assert_eq!(without_repetitions(rig.remote.payloads()).len(), wanted.len());
    assert_eq!(rig.count(|report| matches!(report, Report::Blocked(_))), 0);
}

#[tokio::test(start_paused = true)]
async fn only_messages_in_flight_overtake_a_throttled_one_and_they_come_again_after_it() {
    let (rig, mut refusals) = (Rig::offline(Version::V5, ALL).await, 0..3);
    rig.remote.react(move |message| match message.payload.trim_ascii() == b"0" && refusals.next().is_some() {
        true => Reaction::Refuse(ReasonCode::QuotaExceeded),
        false => Reaction::Accept,
    });
    let all = rig.publish_numbers("a", 300);
    rig.drain().await;
    assert_eq!(rig.remote.payloads(), [&all[1..100], &all].concat());
}

#[tokio::test(start_paused = true)]
async fn messages_without_a_puback_are_sent_again_on_a_new_connection() {
    let rig = Rig::offline(Version::V4, ALL).await;
    rig.remote.react(limited(100.0, Reaction::Ignore));
    let wanted = rig.publish_numbers("a", 1000);
    rig.drain().await;
    assert!(rig.remote.payloads().ends_with(&wanted[999..]));
    assert_eq!((without_repetitions(rig.remote.payloads()).len(), rig.left_out()), (1000, 0));
    assert!(rig.count(|it| matches!(it, Report::Lost { why, .. } if why.contains("no PUBACK within 15 s"))) > 0);
}

#[tokio::test(start_paused = true)]
async fn a_reconnect_does_not_end_a_fault_until_the_message_has_passed() {
    for reaction in [Reaction::Ignore, Reaction::Close] {
        let rig = Rig::connected(Version::V4, ALL).await;
        rig.remote.react(move |_| reaction.clone());
        rig.local.publish(&message("a", "x"));
        sleep(30 * MINUTE).await;
        assert_eq!((rig.count(|report| matches!(report, Report::Connected(_))), rig.left_out()), (1, 0));
        assert!(!rig.is_connected() && rig.remote.state().connections > 5);
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_takes_minutes_to_arrive_ends_no_connection() {
    let rig = Rig::connected(Version::V5, "{topic: out}, {topic: in, direction: in}").await;
    rig.remote.state().connack.properties.server_keep_alive = Some(60);
    rig.remote.state().is_slow = true;
    rig.remote.kick();
    // SUBACK, PUBACK and PINGRESP all wait behind this message.
    rig.remote.publish(&message("in", format!("{:30000}", "firmware")));
    rig.local.publish(&message("out", "x"));
    rig.drain().await;
    assert_eq!(rig.local.payloads(), ["firmware"]);
    assert_eq!(rig.remote.state().connections, 2);
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_spaces_messages_evenly() {
    let mut rig = Rig::new(Version::V4);
    rig.start(ALL, "maxMessagesPerSec: 90", |bridge| bridge);
    rig.until("the bridge is connected", Rig::is_connected).await;
    sleep(MINUTE).await;
    let wanted = rig.publish_numbers("a", 900);
    let took = rig.drain().await;
    assert!(took < Duration::from_millis(10_300) && rig.remote.payloads() == wanted, "{took:?}");
    assert!(rig.remote.state().accepted.windows(93).all(|it| it[92].0 - it[0].0 > Duration::from_secs(1)));
}

#[tokio::test(start_paused = true)]
async fn an_oversized_message_is_left_out_although_all_others_have_its_topic() {
    for followers in [1, 150] {
        let rig = Rig::offline(Version::V4, ALL).await;
        rig.remote.react(except(|message| message.payload.len() > 10, Reaction::Close));
        rig.local.publish(&message("a", "x".repeat(11)));
        let wanted = rig.publish_numbers("a", followers);
        let took = rig.drain().await;
        assert!(took < Duration::from_secs(28), "{took:?}");
        assert_eq!((without_repetitions(rig.remote.payloads()), rig.left_out()), (wanted, 1));
        assert!(followers == 1 || rig.remote.payloads().len() == followers);
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_messages_that_fill_the_window_are_left_out() {
    let rig = Rig::connected(Version::V4, ALL).await;
    rig.remote.react(except(|message| message.payload.len() > 10, Reaction::Close));
    rig.local.publish(&message("a", "first"));
    (0..120).for_each(|_| rig.local.publish(&message("b", "x".repeat(11))));
    rig.local.publish(&message("a", "last"));
    let took = rig.drain().await;
    assert!(took < 10 * MINUTE, "{took:?}");
    let mut payloads = rig.remote.payloads();
    payloads.dedup();
    assert!(payloads == ["first", "last"] && rig.left_out() == 120, "{payloads:?}");
}

#[tokio::test(start_paused = true)]
async fn a_denied_topic_needs_only_one_trial_and_passes_again_once_it_is_allowed() {
    for (version, reaction) in [
        (Version::V4, Reaction::Close),
        (Version::V5, Reaction::Disconnect(ReasonCode::NotAuthorized)),
        (Version::V5, Reaction::Refuse(ReasonCode::ImplementationSpecificError)),
    ] {
        let rig = Rig::offline(version, "{topic: '+'}, {topic: in/a, direction: in}").await;
        rig.remote.react(except(|message| topic(message) == "denied", reaction.clone()));
        rig.publish_numbers("denied", 20);
        let wanted = rig.publish_numbers("a", 20);
        let took = rig.drain().await;
        assert!(took < 2 * MINUTE, "{reaction:?}: {took:?}");
        assert_eq!((without_repetitions(rig.remote.payloads()), rig.left_out()), (wanted, 20), "{reaction:?}");

        rig.remote.react(|_| Reaction::Accept);
        rig.publish_numbers("denied", 1);
        rig.drain().await;
        let until = Instant::now() + MINUTE;
        rig.remote.react(except(move |_| Instant::now() < until, Reaction::Close));
        rig.publish_numbers("denied", 1);
        rig.drain().await;
        assert_eq!(rig.left_out(), 20);

        // A redelivery passes although it equals the last message that was given up.
        rig.local.publish(&Publish { dup: true, ..message("denied", format!("{:10}", "19")) });
        rig.drain().await;
        assert_eq!(rig.remote.payloads().last().map(String::as_str), Some("19"), "{reaction:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn two_bad_messages_in_opposite_directions_are_both_left_out() {
    for reaction in [Reaction::Close, Reaction::Disconnect(ReasonCode::PacketTooLarge)] {
        let rig = Rig::connected(Version::V5, "{topic: out}, {topic: in, direction: in}").await;
        for (broker, topic) in [(&rig.local, "out"), (&rig.remote, "in")] {
            broker.react(except(|message| message.payload.len() > 4, reaction.clone()));
            ["too large", "fine"].iter().for_each(|payload| broker.publish(&message(topic, *payload)));
        }
        rig.drain().await;
        assert_eq!([&rig.local, &rig.remote].map(|it| without_repetitions(it.payloads())), [["fine"], ["fine"]]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_loses_nothing_and_keeps_the_order_of_each_topic() {
    for seconds in 0..60 {
        let rig = Rig::connected(Version::V4, ALL).await;
        let until = Instant::now() + Duration::from_secs(seconds);
        rig.remote.react(except(move |_| Instant::now() < until, Reaction::Close));
        ["a1", "a2", "b3", "a4", "b5"].iter().for_each(|text| rig.local.publish(&message(&text[..1], *text)));
        rig.drain().await;
        let mut taken = rig.remote.payloads();
        taken.sort_by_key(|text| text.chars().next());
        assert_eq!(taken, ["a1", "a2", "a4", "b3", "b5"], "{seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_passes_without_what_the_receiver_excludes() {
    let rig = Rig::offline(Version::V5, ALL).await;
    {
        let properties = &mut rig.remote.state().connack.properties;
        (properties.maximum_qos, properties.retain_available) = (Some(QoS::AtMostOnce), Some(false));
        properties.maximum_packet_size = NonZeroU32::new(50);
    }
    [message("a", "x".repeat(49)), retained("a", "x")].iter().for_each(|it| rig.local.publish(it));
    rig.drain().await;
    let passed: Vec<_> = rig.remote.state().accepted.iter().map(|it| it.1.clone()).collect();
    assert_eq!((passed, rig.left_out()), (vec![Publish { qos: QoS::AtMostOnce, ..message("a", "x") }], 1));
}

#[tokio::test(start_paused = true)]
async fn a_message_with_invalid_or_too_many_properties_is_left_out_and_blocks_nothing() {
    // Overlapping filters make the broker add a subscription identifier to the properties.
    let rig = Rig::connected(Version::V5, "{topic: 'a/+', direction: in}, {topic: '+/b', direction: in}").await;
    let with = |block: &[u8], payload: &str| Publish { forwarded: block.to_vec().into(), ..message("a/a", payload) };
    let [most, too_many] = [0, 1].map(|more| b"\x26\0\0\0\0".repeat(mqtt_codec::MAX_PROPERTIES + more));
    let too_long = [b"\x09\xff\xff".to_vec(), vec![0; 0xffff]].concat();
    // The first three have the response topics "+" and "", and the payload format 2.
    let blocks: [&[u8]; 5] = [b"\x08\0\x01+", b"\x08\0\0", b"\x01\x02", &too_many, &too_long];
    blocks.into_iter().for_each(|block| rig.remote.publish(&with(block, "bad")));
    rig.remote.publish(&Publish { message_expiry_interval: Some(3600), ..with(&most, "bad") });
    rig.remote.publish(&with(&most, "fine"));
    rig.drain().await;
    assert_eq!(rig.local.payloads(), ["fine"]);
    assert_eq!((rig.left_out(), rig.remote.state().connections), (6, 1));
}

#[tokio::test(start_paused = true)]
async fn a_message_expires_while_the_bridge_holds_it() {
    let rig = Rig::offline(Version::V5, ALL).await;
    for seconds in [30, 100] {
        rig.local.publish(&Publish { message_expiry_interval: Some(seconds), ..message("a", "x") });
    }
    sleep(MINUTE).await;
    rig.drain().await;
    let left: Vec<_> = rig.remote.state().accepted.iter().map(|it| it.1.message_expiry_interval).collect();
    assert!(matches!(left[..], [Some(35..=40)]) && rig.left_out() == 1, "{left:?}");
}

#[tokio::test(start_paused = true)]
async fn a_message_never_leaves_with_an_expiry_interval_of_0() {
    let rig = Rig::offline(Version::V5, ALL).await;
    for seconds in 55..75 {
        rig.local.publish(&Publish { message_expiry_interval: Some(seconds), ..message("a", seconds.to_string()) });
    }
    sleep(MINUTE).await;
    rig.drain().await;
    let least = rig.remote.state().accepted.iter().filter_map(|it| it.1.message_expiry_interval).min();
    assert_eq!(least, Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_refused_topic_of_a_message_with_qos_0_ends_at_most_one_connection() {
    // The first limit is one that the bridge does not expect.
    for (levels_max, connections) in [(2, 2), (20, 1)] {
        let rig = Rig::connected(Version::V5, ALL).await;
        rig.remote.react(move |message| match (topic(message).split('/').count() > levels_max, message.qos) {
            (false, _) => Reaction::Accept,
            (true, QoS::AtMostOnce) => Reaction::Disconnect(ReasonCode::TopicNameInvalid),
            (true, _) => Reaction::Refuse(ReasonCode::TopicNameInvalid),
        });
        for levels in [levels_max + 1, levels_max, levels_max + 1, levels_max + 1, levels_max] {
            rig.local.publish(&Publish { qos: QoS::AtMostOnce, ..message(&vec!["a"; levels].join("/"), "x") });
            sleep(MINUTE).await;
        }
        let state = rig.remote.state();
        assert_eq!(state.accepted.iter().map(|it| it.1.qos).collect::<Vec<_>>(), [QoS::AtLeastOnce, QoS::AtMostOnce]);
        assert_eq!(state.connections, connections);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_or_ignored_subscription_is_requested_again() {
    for (code, cause) in [
        (Some(ReasonCode::UnspecifiedError), "refused the subscription \"b\""),
        (Some(ReasonCode::QuotaExceeded), "Quota Exceeded"),
        (None, "no SUBACK"),
    ] {
        let (mut rig, until) = (Rig::new(Version::V5), Instant::now() + 5 * MINUTE);
        let is_refused = move |filter: &str| filter == "b" && Instant::now() < until;
        rig.remote.state().grant =
            Box::new(move |it| if is_refused(it) { code } else { Some(ReasonCode::GrantedQoS1) });
        rig.start("{topic: a, direction: in}, {topic: b, direction: in}", "", |bridge| bridge);
        rig.until("the state has the cause", |rig| rig.is_blocked_by(cause)).await;
        rig.until("the bridge is connected", Rig::is_connected).await;
        assert!((until..until + 2 * MINUTE).contains(&Instant::now()));
        assert_eq!(rig.remote.state().subscriptions.len(), 2);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_subscription_ends_only_when_the_new_ones_are_granted() {
    let mut rig = Rig::new(Version::V5);
    rig.local.state().subscriptions.insert("old/#".to_owned(), None);
    rig.local.state().grant = Box::new(|_| Some(ReasonCode::UnspecifiedError));
    rig.start(ALL, "", |bridge| bridge.with_subscriptions(["#".to_owned(), "old/#".to_owned()]));
    sleep(MINUTE).await;
    assert!(rig.local.state().subscriptions.keys().eq(["old/#"]));
    rig.local.state().grant = Box::new(|_| Some(ReasonCode::GrantedQoS1));
    rig.until("only the new one is left", |rig| rig.local.state().subscriptions.keys().eq(["#"])).await;
}

#[tokio::test(start_paused = true)]
async fn an_outdated_remote_subscription_ends() {
    let mut rig = Rig::connected(Version::V4, "{topic: 'a/+', direction: in}").await;
    rig.start("{topic: 'a/#', direction: in}", "", |it| it.with_remote_subscriptions(["a/#", "a/+"].map(String::from)));
    rig.until("only the new one is left", |rig| rig.remote.state().subscriptions.keys().eq(["a/#"])).await;
}

#[tokio::test(start_paused = true)]
async fn thousands_of_topics_are_subscribed() {
    let topics: String = (0..5000).map(|number| format!("{{topic: 't/{number}/#', direction: both}},")).collect();
    let rig = Rig::connected(Version::V4, &topics).await;
    assert_eq!([&rig.local, &rig.remote].map(|it| it.state().subscriptions.len()), [5000; 2]);
}

#[tokio::test(start_paused = true)]
async fn overlapping_topics_double_no_message() {
    for (version, filters) in [(Version::V4, ["a/b/c", "a/#", "a/#"]), (Version::V5, ["a/+/c", "a/b/#", "+/b/c"])] {
        let topics = filters.map(|filter| format!("{{topic: '{filter}', direction: in}},")).concat();
        let rig = Rig::connected(version, &topics).await;
        let sent = [("a/b/c", "1"), ("a/b/c", "1"), ("a/x/c", "1"), ("a/b/x", "1"), ("a/b/c", "2")];
        sent.iter().for_each(|(topic, payload)| rig.remote.publish(&message(topic, *payload)));
        rig.drain().await;
        assert_eq!((rig.local.payloads(), rig.left_out()), (sent.map(|it| it.1.to_owned()).into(), 0));
    }
}

#[tokio::test(start_paused = true)]
async fn equal_messages_from_before_and_after_a_change_of_the_topics_are_no_copies() {
    let overlapping = "{topic: door/+}, {topic: +/alarm}";
    for (changed, topic) in [
        ("{topic: new}, {topic: door/+}, {topic: +/alarm}", "door/1"),
        ("{topic: +/alarm}, {topic: door/+}", "door/alarm"),
    ] {
        let mut rig = Rig::offline(Version::V5, overlapping).await;
        rig.until("both topics are subscribed", |rig| rig.local.state().subscriptions.len() == 2).await;
        let before = rig.local.state().subscriptions.clone();
        rig.local.publish(&message(topic, "opened"));
        rig.start(changed, "", |bridge| bridge);
        rig.until("the identifiers have changed", |rig| {
            before.iter().all(|(filter, identifier)| rig.local.state().subscriptions.get(filter) != Some(identifier))
        })
        .await;
        rig.local.publish(&message(topic, "opened"));
        rig.drain().await;
        assert_eq!(rig.remote.payloads(), ["opened", "opened"], "{changed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_replayed_retained_message_does_not_replace_one_that_waits() {
    for (version, backlog, is_known) in
        [(Version::V5, 3000, true), (Version::V4, 3000, true), (Version::V5, 90, true), (Version::V4, 500, false)]
    {
        let (mut rig, both) = (Rig::new(version), "{topic: '#', direction: both}");
        let queue = Arc::new(rig.local.clone());
        rig.remote.state().is_down = true;
        rig.start(both, "maxMessagesPerSec: 20", |bridge| if is_known { bridge.with_queue(queue) } else { bridge });
        rig.until("the bridge has subscribed", |rig| !rig.local.state().subscriptions.is_empty()).await;
        [retained("state", "old"), retained("other", "remote")].iter().for_each(|it| rig.remote.publish(it));
        rig.publish_numbers("a", backlog);
        rig.local.publish(&retained("state", "new"));
        rig.drain().await;
        for broker in [&rig.local, &rig.remote] {
            let kept: Vec<_> = broker.state().retained.values().map(|it| it.payload.clone()).collect();
            assert_eq!(kept, ["remote", "new"], "{version:?} {backlog}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_bridge_subscribes_only_after_the_last_batch_of_local_retained_messages() {
    let mut rig = Rig::new(Version::V5);
    let (queue, topics) = (Arc::new(rig.local.clone()), Vec::from_iter((0..600).map(|number| number.to_string())));
    topics.iter().for_each(|topic| rig.remote.publish(&retained(topic, "remote")));
    rig.local.state().is_copying = true;
    rig.start("{topic: '#', direction: both}", "maxMessagesPerSec: 90", |bridge| bridge.with_queue(queue));
    rig.until("the bridge has subscribed", |rig| !rig.local.state().subscriptions.is_empty()).await;
    for batch in topics.chunks(200) {
        batch.iter().for_each(|topic| rig.local.publish(&retained(topic, "local")));
        rig.until("the batch has passed", |rig| rig.local.state().queue.is_empty()).await;
    }
    assert!(rig.remote.state().subscriptions.is_empty());
    rig.local.state().is_copying = false;
    rig.drain().await;
    assert!([&rig.local, &rig.remote].iter().all(|it| it.state().retained.values().all(|it| it.payload == "local")));
}

#[tokio::test(start_paused = true)]
async fn a_retained_message_from_an_outage_does_not_replace_one_deep_in_the_queue() {
    let mut rig = Rig::new(Version::V5);
    let queue = Arc::new(rig.local.clone());
    rig.start("{topic: '#', direction: both}", "", |bridge| bridge.with_queue(queue));
    rig.until("the bridge is connected", Rig::is_connected).await;
    rig.remote.state().is_down = true;
    rig.remote.kick();
    rig.remote.publish(&retained("state", "remote"));
    rig.publish_numbers("a", 500);
    rig.local.publish(&retained("state", "local"));
    rig.drain().await;
    assert_eq!([&rig.local, &rig.remote].map(|it| it.state().retained["state"].payload.clone()), ["local"; 2]);
}

/// Returns a two-way bridge after the start of an outage, in which the remote broker queues `backlog` messages.
async fn behind_a_backlog(topics: &str, backlog: usize) -> Rig {
    let rig = Rig::connected(Version::V5, topics).await;
    rig.remote.state().is_down = true;
    rig.remote.kick();
    rig.until("the bridge is disconnected", |rig| !rig.is_connected()).await;
    (0..backlog).for_each(|number| rig.remote.publish(&message("a/data", number.to_string())));
    rig
}

fn values(rig: &Rig, topic: &str) -> [Option<bytes::Bytes>; 2] {
    [&rig.local, &rig.remote].map(|it| it.state().retained.get(topic).map(|it| it.payload.clone()))
}

#[tokio::test(start_paused = true)]
async fn a_retained_message_behind_a_remote_backlog_does_not_replace_one_that_has_left() {
    for topics in ["{topic: '#', direction: both}", "{topic: a/+, direction: both}, {topic: +/state, direction: both}"]
    {
        let rig = behind_a_backlog(topics, 5000).await;
        ["a/state", "a/other"].iter().for_each(|topic| rig.remote.publish(&retained(topic, "remote")));
        rig.local.publish(&retained("a/state", "local"));
        rig.drain().await;
        assert_eq!(values(&rig, "a/state"), [Some("local".into()), Some("local".into())]);
        assert_eq!(values(&rig, "a/other"), [Some("remote".into()), Some("remote".into())]);
        assert_eq!(rig.local.payloads().len(), 5002, "each message is still delivered, and only once");
        let is_first = rig.remote.state().accepted[0].0 <= rig.local.state().accepted[1000].0;
        assert!(is_first, "the local message does not wait for the backlog");
    }
}

#[tokio::test(start_paused = true)]
async fn a_remote_retained_message_stays_if_the_local_one_has_left_for_another_topic() {
    let rig =
        behind_a_backlog("{topic: '#', remotePrefix: up/}, {topic: '#', direction: in, remotePrefix: a/}", 5000).await;
    rig.local.publish(&retained("state", "local"));
    rig.remote.publish(&retained("a/state", "remote"));
    rig.drain().await;
    assert_eq!(values(&rig, "state")[0], Some("remote".into()));
}

#[tokio::test(start_paused = true)]
async fn a_remote_retained_message_stays_if_the_waiting_local_one_is_for_another_topic() {
    let rig =
        behind_a_backlog("{topic: '#', remotePrefix: up/}, {topic: '#', direction: in, remotePrefix: a/}", 0).await;
    rig.local.publish(&retained("state", "local"));
    rig.remote.publish(&retained("a/state", "remote"));
    rig.drain().await;
    assert_eq!(values(&rig, "state")[0], Some("remote".into()));
}

#[tokio::test(start_paused = true)]
async fn a_remote_retained_message_stays_if_the_waiting_local_one_has_expired() {
    for (seconds, wanted) in [(30, "remote"), (600, "local")] {
        let rig = behind_a_backlog("{topic: '#', direction: both}", 0).await;
        rig.local.publish(&Publish { message_expiry_interval: Some(seconds), ..retained("state", "local") });
        rig.remote.publish(&retained("state", "remote"));
        sleep(MINUTE).await;
        rig.drain().await;
        assert_eq!(values(&rig, "state"), [Some(wanted.into()), Some(wanted.into())]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retained_message_that_has_left_with_qos_0_is_not_replaced_either() {
    let rig = behind_a_backlog("{topic: '#', direction: both}", 5000).await;
    rig.remote.publish(&retained("a/state", "remote"));
    // The first message with a topic of this size leaves with QoS 1.
    rig.local.publish(&message("a/first", "x"));
    rig.remote.state().is_down = false;
    rig.until("the first message has left", |rig| !rig.remote.payloads().is_empty()).await;
    rig.local.publish(&Publish { qos: QoS::AtMostOnce, ..retained("a/state", "local") });
    rig.drain().await;
    assert_eq!(values(&rig, "a/state"), [Some("local".into()), Some("local".into())]);
}

#[tokio::test(start_paused = true)]
async fn a_remote_retained_message_that_follows_a_local_one_wins_whatever_its_identifier() {
    // Unless it is granted, the session keeps the subscription of the last connection.
    for code in [Some(ReasonCode::GrantedQoS1), Some(ReasonCode::QuotaExceeded), None] {
        let rig = behind_a_backlog("{topic: '#', direction: both}", 2000).await;
        rig.remote.state().grant = Box::new(move |_| code);
        rig.remote.state().window = 1;
        rig.remote.publish(&retained("state", "old"));
        rig.local.publish(&retained("state", "local"));
        rig.remote.state().is_down = false;
        rig.until("the local message has left", |rig| rig.remote.payloads() == ["local"]).await;
        assert!(!rig.remote.state().queue.is_empty());
        rig.remote.publish(&retained("state", "new"));
        rig.until("the backlog has passed", |rig| rig.remote.state().queue.is_empty()).await;
        assert_eq!(values(&rig, "state"), [Some("new".into()), Some("new".into())]);
    }
}

#[tokio::test(start_paused = true)]
async fn equal_messages_from_before_and_after_a_reconnect_are_no_copies() {
    let rig = behind_a_backlog("{topic: '#', direction: both}", 1).await;
    rig.drain().await;
    rig.remote.publish(&message("a/data", "0"));
    rig.drain().await;
    assert_eq!(rig.local.payloads(), ["0", "0"]);
}

#[tokio::test(start_paused = true)]
async fn a_lost_session_is_reported_and_the_bridge_subscribes_again() {
    let rig = Rig::connected(Version::V4, "{topic: a, direction: in}").await;
    let incidents = || rig.count(|report| *report == Report::Incident(Incident::SessionLost));
    rig.remote.kick();
    rig.until("the bridge is back", |rig| rig.remote.state().connections == 2 && rig.is_connected()).await;
    assert_eq!(incidents(), 0);
    rig.remote.lose_session();
    rig.until("the bridge has subscribed", |rig| !rig.remote.state().subscriptions.is_empty()).await;
    assert_eq!(incidents(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_bridge_subscribes_again_if_it_has_missed_the_connack_of_a_new_session() {
    let rig = Rig::connected(Version::V4, "{topic: a, direction: in}").await;
    rig.remote.state().loses_connack = true;
    rig.remote.lose_session();
    rig.until("the bridge has subscribed", |rig| !rig.remote.state().subscriptions.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_loop_is_reported_and_stopped() {
    let rig = Rig::connected(Version::V5, ALL).await;
    rig.remote.state().forwards_to = Some(rig.local.clone());
    rig.publish_numbers("a", 1);
    rig.drain().await;
    let copies = rig.remote.payloads().len();
    assert!(copies < 30 && rig.count(|report| *report == Report::Incident(Incident::Loop)) == 1, "{copies}");
    rig.publish_numbers("b", 50);
    rig.drain().await;
    assert_eq!((rig.remote.payloads().len(), rig.left_out()), (copies + 50, 51));
}

#[tokio::test(start_paused = true)]
async fn a_slow_loop_of_many_messages_is_stopped() {
    for count in [60, 1000] {
        let mut rig = Rig::new(Version::V5);
        rig.start(ALL, "maxMessagesPerSec: 90", |bridge| bridge);
        rig.until("the bridge is connected", Rig::is_connected).await;
        rig.remote.state().forwards_to = Some(rig.local.clone());
        rig.publish_numbers("a", count);
        rig.drain().await;
        assert_eq!(rig.left_out(), count);
    }
}

#[tokio::test(start_paused = true)]
async fn a_device_that_repeats_itself_is_no_loop() {
    let rig = Rig::connected(Version::V5, ALL).await;
    (0..1000).for_each(|_| rig.local.publish(&message("a", "on")));
    rig.drain().await;
    let marked: Vec<_> = rig.remote.state().accepted.iter().map(|it| it.1.forwarded.clone()).collect();
    let marked: Vec<_> = marked.into_iter().filter(|properties| !properties.is_empty()).collect();
    assert_eq!(marked.len(), 1);
    rig.local.publish(&Publish { forwarded: marked[0].clone(), ..message("response", "done") });
    rig.drain().await;
    assert_eq!((rig.remote.payloads().len(), rig.left_out()), (1001, 0));
}

#[tokio::test(start_paused = true)]
async fn a_bridge_that_is_evicted_again_and_again_stays_faulty_and_names_the_cause() {
    let rig = Rig::connected(Version::V5, ALL).await;
    for _ in 0..5 {
        rig.remote.kick();
        sleep(Duration::from_secs(10)).await;
    }
    assert!(rig.is_blocked_by("no other client has the same id"), "{:?}", rig.state());
    assert!(rig.until("the bridge is connected", Rig::is_connected).await < MINUTE);
}

#[tokio::test(start_paused = true)]
async fn a_bridge_without_its_local_broker_does_not_connect_to_the_remote_one() {
    let rig = Rig::connected(Version::V5, ALL).await;
    rig.local.state().is_down = true;
    [&rig.local, &rig.remote].into_iter().for_each(Mock::kick);
    sleep(MINUTE).await;
    assert_eq!(rig.remote.state().connections, 1);
}

#[tokio::test(start_paused = true)]
async fn a_bridge_that_another_node_has_taken_over_before_or_while_it_connects_sends_nothing() {
    for connections in [0, 1] {
        let mut rig = Rig::new(Version::V5);
        let (queue, remote) = (Arc::new(rig.local.clone()), rig.remote.clone());
        rig.local.state().is_taken_over = Box::new(move || remote.state().connections >= connections);
        rig.local.publish(&retained("state", "old"));
        rig.start(ALL, "", |bridge| bridge.with_queue(queue));
        sleep(MINUTE).await;
        assert_eq!(rig.local.state().queue.len(), 1);
        assert_eq!(rig.remote.payloads(), [""; 0]);
        assert_eq!(rig.remote.state().connections, connections);
    }
}

/// Makes a broker misbehave in phases until a time. It never accepts messages that begin with `bad`.
fn misbehave(broker: &Mock, seed: u64, until: Instant) {
    use ReasonCode::{NotAuthorized, PacketTooLarge, QuotaExceeded, ServerBusy, UnspecifiedError};
    let (mut random, is_v5) = (SmallRng::seed_from_u64(seed), broker.state().version == Version::V5);
    let (mut passing, mut lasting) = (vec![Reaction::Ignore, Reaction::Close], vec![Reaction::Close]);
    if is_v5 {
        passing.extend([QuotaExceeded, UnspecifiedError].map(Reaction::Refuse));
        passing.extend([QuotaExceeded, ServerBusy].map(Reaction::Disconnect));
        passing.push(Reaction::RefuseWith(NotAuthorized, advice("later")));
        lasting.extend([NotAuthorized, UnspecifiedError].map(Reaction::Refuse));
        lasting.push(Reaction::Disconnect(PacketTooLarge));
    }
    let lasting = lasting.swap_remove(random.random_range(0..lasting.len()));
    let (mut phase, mut grants) = ((Instant::now(), Reaction::Accept, 0.0), random.clone());
    broker.react(move |message| {
        if Instant::now() >= phase.0 {
            let (length, reaction) = (random.random_range(1..60), &passing[random.random_range(0..passing.len())]);
            let share = [0.0, 0.02, 0.3, 0.5, 1.0][random.random_range(0..5)];
            phase = (Instant::now() + Duration::from_secs(length), reaction.clone(), share);
        }
        match Instant::now() < until && random.random_bool(phase.2) {
            true => phase.1.clone(),
            false if message.payload.starts_with(b"bad") => lasting.clone(),
            false => Reaction::Accept,
        }
    });
    let code = move |_: &str| Some(if grants.random_bool(0.3) { UnspecifiedError } else { ReasonCode::GrantedQoS1 });
    broker.state().grant = Box::new(code);
}

#[tokio::test(start_paused = true)]
async fn whatever_the_brokers_do_each_acceptable_message_arrives_and_the_newest_arrives_last() {
    const TOPICS: &str = "{topic: 'out/#'}, {topic: 'in/+', direction: in}, {topic: '+/0', direction: in}";
    for seed in 0..std::env::var("BRIDGE_SEEDS").map_or(20, |count| count.parse().unwrap()) {
        println!("seed {seed}");
        let mut random = SmallRng::seed_from_u64(seed);
        let mut rig = Rig::connected([Version::V5, Version::V4][usize::from(seed % 3 == 0)], TOPICS).await;
        let until = Instant::now() + 10 * MINUTE;
        [&rig.local, &rig.remote].iter().for_each(|broker| misbehave(broker, random.random(), until));
        let (mut sent, mut bad) = (BTreeMap::<String, Vec<String>>::new(), 0);
        for number in 0..400 {
            let (from, prefix) = if random.random_bool(0.7) { (&rig.local, "out") } else { (&rig.remote, "in") };
            let topic = format!("{prefix}/{}", random.random_range(0..3));
            if random.random_bool(0.01) {
                from.publish(&message(&topic, format!("bad {number:20}")));
                bad += 1;
            }
            from.publish(&message(&topic, number.to_string()));
            sent.entry(topic).or_default().push(number.to_string());
            match random.random_range(0..200) {
                0 => rig.local.kick(),
                1 => rig.remote.kick(),
                2 => rig.start(TOPICS, "", |bridge| bridge),
                3..20 => sleep(Duration::from_secs(random.random_range(1..30))).await,
                _ => {}
            }
        }
        rig.drain().await;
        for (name, wanted) in sent {
            let state = if name.starts_with("out") { rig.remote.state() } else { rig.local.state() };
            let taken = state.accepted.iter().filter(|it| topic(&it.1) == name);
            let taken: Vec<_> = taken.map(|it| String::from_utf8_lossy(&it.1.payload).into_owned()).collect();
            assert_eq!(taken.iter().collect::<BTreeSet<_>>(), wanted.iter().collect(), "{name}");
            assert_eq!(taken.last(), wanted.last(), "{name}");
        }
        assert!(rig.left_out() >= bad && (bad > 0 || rig.left_out() == 0));
        rig.task.inspect(JoinHandle::abort);
    }
}

/// Starts a bridge to a remote broker that the test plays over TCP.
async fn bridge_over_tcp(scheme: &str, keys: &str) -> tokio::net::TcpListener {
    let (listener, port) = listener().await;
    let remote = format!("{{url: '{scheme}://127.0.0.1:{port}', {keys}}}");
    let text = format!("{{name: a, local: {{url: 'mqtt://a'}}, remote: {remote}, topics: [{ALL}]}}");
    let mut bridge = Bridge::between(BridgeFile::parse(&text).unwrap(), drop);
    bridge.links[LOCAL] = Link::new(Vec::new(), Mock::new(Version::V5).dial(), PAUSE_MAX);
    tokio::spawn(bridge.run(Box::pin(std::future::pending())));
    listener
}

#[tokio::test]
async fn the_tls_handshake_offers_the_alpn_protocol() {
    let (mut stream, _) = bridge_over_tcp("mqtts", "alpn: x-amzn-mqtt-ca").await.accept().await.unwrap();
    let mut header = [0; 5];
    stream.read_exact(&mut header).await.unwrap();
    let mut hello = vec![0; u16::from_be_bytes([header[3], header[4]]).into()];
    stream.read_exact(&mut hello).await.unwrap();
    // Extension 16, with a list of one name (RFC 7301 §3.1).
    let extension = b"\0\x10\0\x11\0\x0f\x0ex-amzn-mqtt-ca";
    assert!(hello.windows(extension.len()).any(|bytes| bytes == extension));
}

#[tokio::test]
async fn a_broker_that_refuses_mqtt_5_gets_mqtt_3_1_1_with_and_without_the_bridge_flag() {
    let remote = bridge_over_tcp("mqtt", "").await;
    for wanted in [(Version::V5, false), (Version::V4, true), (Version::V4, false)] {
        let mut peer = Peer::accept(&remote).await;
        let Some(Packet::Connect(connect)) = peer.next().await else { panic!("no CONNECT") };
        assert_eq!((connect.version, connect.is_bridge), wanted);
        peer.say_bytes(&[0x20, 2, 0, 1]).await;
    }
}

#[tokio::test]
async fn a_connection_that_closes_before_connack_does_not_downgrade_a_known_broker() {
    let remote = bridge_over_tcp("mqtt", "").await;
    Peer::accept(&remote).await.greet(ConnAck::default()).await;
    for _ in 0..2 {
        let Some(Packet::Connect(connect)) = Peer::accept(&remote).await.next().await else { panic!("no CONNECT") };
        assert_eq!(connect.version, Version::V5);
    }
}

#[tokio::test]
async fn a_new_broker_gets_mqtt_3_1_1_only_after_it_has_closed_three_connections() {
    let remote = bridge_over_tcp("mqtt", "").await;
    for wanted in [Version::V5, Version::V5, Version::V5, Version::V4] {
        let Some(Packet::Connect(connect)) = Peer::accept(&remote).await.next().await else { panic!("no CONNECT") };
        assert_eq!(connect.version, wanted);
    }
}

#[tokio::test(start_paused = true)]
async fn a_bridge_reports_that_it_uses_an_older_version() {
    let state = Rig::connected(Version::V4, ALL).await.state();
    assert!(matches!(&state, Some(Report::Connected(text)) if text.ends_with("over MQTT 3.1.1")), "{state:?}");
}
