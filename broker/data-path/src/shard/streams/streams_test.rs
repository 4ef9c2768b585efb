//! Tests of publishers and workers of streams, on nodes in this process.

use crate::delivery::node::Node;
use crate::records::counters;
use crate::shard::access_test::check_late_revocation;
use crate::testing::{Cluster, Device, clean, persistent, publish};
use base_kv_api::RangeId;
use base_types::{ClientId, QoS, TenantId, TopicFilter};
use inbox_store::{Catalog, TenantLimits};
use mqtt_codec::{Ack, ForwardedProperties, ForwardedProperty, Packet, Publish, ReasonCode, Version};
use mqtt_session::Settings;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;
use stream_api::{Group, Stage, Start, Stream, StreamId, StreamView, WorkerId};

const GROUP: &str = "$share/stream:t:g/#";

fn stream() -> Stream {
    let filters = vec![TopicFilter::new("#").unwrap()];
    let settings = stream_api::Settings { filters, max_bytes: 1000, ..stream_api::Settings::default() };
    let (tenant, name) = (TenantId::default(), "t".to_owned());
    Stream { tenant, name, id: StreamId::new(1), revision: 1, stage: Stage::Open, settings }
}

async fn define(node: &Node, stream: &Stream) {
    node.inbox.streams().define(stream).await.unwrap();
    node.dist.add(node.dist.routes_of(stream)).await.unwrap();
}

async fn view(node: &Node) -> StreamView {
    node.inbox.streams().catalog(None, true).await.streams.into_values().next().unwrap()
}

async fn worker(cluster: &Cluster) -> Device {
    let mut worker = cluster.connect(0, clean(Version::V5, "worker")).await;
    worker.subscribe(GROUP, QoS::AtLeastOnce).await;
    worker
}

fn sized(bytes: usize, qos: QoS) -> Publish {
    Publish { payload: vec![b'x'; bytes].into(), ..publish("t", "", qos, u16::from(qos > QoS::AtMostOnce)) }
}

fn code(answer: Option<Packet>) -> Option<ReasonCode> {
    if let Some(Packet::PubAck(ack) | Packet::PubRec(ack)) = answer { Some(ack.reason_code) } else { None }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_its_stream_can_not_store_is_refused_or_counted() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
    live.subscribe("t", QoS::AtLeastOnce).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    for (revision, stage, bytes) in [(1, Stage::Restoring, 1), (2, Stage::Open, 1000)] {
        define(node, &Stream { revision, stage, ..stream() }).await;
        assert_eq!(code(device.publish(sized(bytes, QoS::AtLeastOnce)).await), Some(ReasonCode::QuotaExceeded));
        device.send(Packet::Publish(sized(bytes + 1, QoS::AtMostOnce))).await;
        assert_eq!(live.payload().await.len(), bytes + 1, "only the message with QoS 0 is delivered");
        assert_eq!(node.metrics.node().dropped.get(counters::STREAM_REFUSED), revision);
    }
    let mut old = cluster.connect(0, clean(Version::V4, "old")).await;
    assert_eq!(old.publish(sized(1000, QoS::AtLeastOnce)).await, None);
    assert_eq!(code(device.publish(sized(900, QoS::AtLeastOnce)).await), Some(ReasonCode::Success));
    let view = view(node).await;
    assert!(view.messages == 1 && view.bytes <= 900 + "t".len() as u64 + "device".len() as u64 + 64, "{view:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_that_lacks_a_stream_refuses_its_messages_and_stores_their_repetitions() {
    for cluster in [Cluster::start(1).await, Cluster::start_spread(1).await] {
        let node = &cluster.members[0].node;
        node.inbox.set_limits(TenantLimits { defaults: Settings::default().queue_limits(), own: [].into() });
        node.dist.add(node.dist.routes_of(&stream())).await.unwrap();
        for (is_defined, expected) in [(false, None), (true, Some(ReasonCode::Success))] {
            if is_defined {
                define(node, &stream()).await;
            }
            for qos in [QoS::AtLeastOnce, QoS::ExactlyOnce] {
                let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
                assert_eq!(code(device.publish(Publish { dup: is_defined, ..sized(1, qos) }).await), expected);
            }
        }
        assert_eq!(view(node).await.messages, 2);
    }
}

#[tokio::test]
async fn a_repeated_subscribe_grants_no_stream_that_does_not_exist() {
    let cluster = Cluster::start(1).await;
    for connect in [clean(Version::V5, "clean"), persistent(Version::V5, "persistent")] {
        let mut worker = cluster.connect(0, connect).await;
        worker.ask_twice_for("$share/stream:missing:g/#", QoS::AtLeastOnce).await;
        for _ in 0..2 {
            let ack = worker.answer().await;
            assert!(matches!(&ack, Some(Packet::SubAck(ack)) if ack.reason_codes[0].is_error()), "{ack:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_without_a_group_keeps_its_position_when_it_subscribes_again() {
    let (cluster, filter) = (Cluster::start(1).await, "$share/stream:t@now/#");
    define(&cluster.members[0].node, &stream()).await;
    let mut connect = clean(Version::V5, "reader");
    connect.properties.receive_maximum = NonZeroU16::new(1);
    let mut reader = cluster.connect(0, connect).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    for payload in ["1", "2", "3"] {
        reader.subscribe(filter, QoS::AtLeastOnce).await;
        device.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await;
    }
    for payload in ["1", "2", "3"] {
        assert_eq!(reader.payload().await, payload);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_without_a_group_reads_the_offsets_of_an_undone_recovery_again() {
    let (cluster, first) = (Cluster::start(1).await, RangeId { id: 0, lineage: 1, epoch: 1 });
    let (node, id) = (&cluster.members[0].node, &cluster.members[0].to_inboxes.id);
    *id.lock() = Some(first);
    define(node, &stream()).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    let mut early = cluster.connect(0, clean(Version::V5, "early")).await;
    early.subscribe("$share/stream:t/#", QoS::AtLeastOnce).await;
    device.publish(publish("t", "kept", QoS::AtLeastOnce, 1)).await;
    assert_eq!(early.payload().await, "kept");

    cluster.skip(Duration::from_secs(1));
    *id.lock() = Some(first.recovered(node.clock.wall(), 0, 1));
    let mut late = cluster.connect(0, clean(Version::V5, "late")).await;
    late.subscribe("$share/stream:t@now/#", QoS::AtLeastOnce).await;
    cluster.skip(Duration::from_secs(1));
    device.publish(publish("t", "replaced", QoS::AtLeastOnce, 1)).await;
    assert_eq!([early.payload().await, late.payload().await], ["replaced"; 2]);

    *id.lock() = Some(first);
    device.publish(publish("t", "new", QoS::AtLeastOnce, 1)).await;
    for payload in ["replaced", "new"] {
        assert_eq!([early.payload().await, late.payload().await], [payload; 2]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_counts_expired_oversized_and_rejected_messages_as_lost() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    define(node, &stream()).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    let expiring = Publish { message_expiry_interval: Some(1), ..sized(1, QoS::AtLeastOnce) };
    for message in [expiring, sized(500, QoS::AtLeastOnce), sized(2, QoS::AtLeastOnce), sized(3, QoS::AtLeastOnce)] {
        assert_eq!(code(device.publish(message).await), Some(ReasonCode::Success));
    }
    cluster.skip(Duration::from_secs(2));
    let mut connect = clean(Version::V5, "worker");
    connect.properties.maximum_packet_size = NonZeroU32::new(300);
    let mut worker = cluster.connect(0, connect).await;
    worker.subscribe(GROUP, QoS::AtLeastOnce).await;
    let rejected = worker.unacknowledged().await;
    worker.send(Packet::PubAck(Ack::new(rejected.packet_id.unwrap(), ReasonCode::UnspecifiedError))).await;
    assert_eq!((rejected.payload.len(), worker.payload().await.len()), (2, 3));
    let group = loop {
        match view(node).await.groups.into_values().next().filter(|group| group.waiting == 0) {
            Some(group) => break group,
            None => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    };
    assert_eq!((group.lost, node.metrics.node().dropped.get(counters::STREAM_SKIPPED)), (3, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_session_never_gets_the_packet_ids_of_its_previous_connection() {
    let cluster = Cluster::start(1).await;
    define(&cluster.members[0].node, &stream()).await;
    cluster.connect(0, clean(Version::V5, "device")).await.publish(sized(1, QoS::AtLeastOnce)).await;
    let mut lanes = Vec::new();
    for _ in 0..8 {
        lanes.push(worker(&cluster).await.unacknowledged().await.packet_id.unwrap().get() % 8);
    }
    lanes.sort_unstable();
    assert_eq!(lanes, [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_reaches_no_leader_disconnects_its_worker() {
    let cluster = Cluster::start(1).await;
    define(&cluster.members[0].node, &stream()).await;
    let mut worker = worker(&cluster).await;
    cluster.inboxes.lead(None);
    assert!(matches!(worker.answer().await, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_correction_of_the_date_new_messages_get_the_right_one_and_old_ones_keep_theirs() {
    const MONTH: Duration = Duration::from_secs(30 * 86_400);
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    define(node, &stream()).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    device.publish(sized(1, QoS::AtLeastOnce)).await;
    cluster.correct_date(MONTH);
    node.inbox.streams().correct_dates(&stream(), node.today().ahead).await.unwrap();
    cluster.skip(Duration::from_secs(100));
    device.publish(sized(2, QoS::AtLeastOnce)).await;

    let mut worker = worker(&cluster).await;
    for days_ago in [30, 0] {
        let message = worker.next_message().await.unwrap();
        let time = ForwardedProperties::new(&message.forwarded).find_map(|property| match property {
            Ok(ForwardedProperty::UserProperty("time", time)) => time.parse::<u64>().ok(),
            _ => None,
        });
        assert_eq!((node.calendar.wall().0 + 3_600_000 - time.unwrap()) / 86_400_000, days_ago);
    }
    let mut reader = cluster.connect(0, clean(Version::V5, "reader")).await;
    reader.subscribe("$share/stream:t@-90s/#", QoS::AtLeastOnce).await;
    assert_eq!(reader.payload().await, "xx");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_removes_the_old_messages_of_all_ranges_before_the_new_ones_of_a_busy_range() {
    let cluster = Cluster::start_spread(1).await;
    let node = &cluster.members[0].node;
    let settings = stream_api::Settings { max_bytes: 20_000, ..stream().settings };
    define(node, &Stream { settings, ..stream() }).await;
    for (clients, count) in [(&["a", "b", "c", "d", "e", "f"][..], 5), (&["gateway"], 30)] {
        for client in clients {
            let mut device = cluster.connect(0, clean(Version::V5, client)).await;
            for _ in 0..count {
                device.publish(sized(if *client == "gateway" { 500 } else { 501 }, QoS::AtLeastOnce)).await;
            }
        }
        cluster.skip(Duration::from_secs(1));
    }
    node.inbox.streams().trim(&Catalog::default()).await.unwrap();
    let StreamView { messages, bytes, .. } = view(node).await;
    assert!((18_000..=20_000).contains(&bytes), "{bytes}");
    let (mut worker, mut new) = (worker(&cluster).await, 0);
    for _ in 0..messages {
        new += usize::from(worker.payload().await.len() == 500);
    }
    assert_eq!(new, 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_with_a_late_start_skips_nothing_in_the_ranges_that_missed_its_creation() {
    for filter in ["$share/stream:t:g@now/#", "$share/stream:t:g@-5s/#"] {
        check_missed_creation(filter, true).await;
        check_missed_creation(filter, false).await;
    }
}

async fn check_missed_creation(filter: &'static str, has_left: bool) {
    let (cluster, stream) = (Cluster::start_spread(1).await, stream());
    let node = &cluster.members[0].node;
    define(node, &stream).await;
    let group = Group { name: "g".to_owned(), filter: TopicFilter::new("#").unwrap() };
    let (first, client) = (WorkerId { run: node.run, number: u64::MAX }, ClientId::new("first").unwrap());
    node.inbox.streams().join(&stream, &group, (first, &client), Start::Now, Some(0)).await.unwrap();
    if has_left {
        node.inbox.streams().advance(&stream, &group, first, &[], true).await.unwrap();
    }
    for client in ["a", "b", "c", "d", "e", "f"] {
        cluster.connect(0, clean(Version::V5, client)).await.publish(sized(1, QoS::AtLeastOnce)).await;
    }
    cluster.skip(Duration::from_secs(10));
    let mut worker = cluster.connect(0, clean(Version::V5, "second")).await;
    worker.subscribe(filter, QoS::AtLeastOnce).await;
    assert_eq!(view(node).await.groups[&group].waiting, 6, "{filter}, {has_left}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_can_repeat_its_subscriptions_but_not_exceed_their_limits() {
    for (max_topic_filters_per_inbox, allowed) in [(100, super::READINGS_MAX), (2, 2)] {
        let cluster = Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let settings = Settings { max_topic_filters_per_inbox, ..Settings::default() };
        node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        define(node, &stream()).await;
        let filter = |number: usize| -> &'static str { format!("$share/stream:t:g{number}/#").leak() };
        let mut worker = cluster.connect(0, clean(Version::V5, "worker")).await;
        for _ in 0..2 {
            worker.subscribe_all((0..allowed).map(filter), QoS::AtLeastOnce).await;
        }
        worker.ask_for(GROUP, QoS::AtLeastOnce).await;
        let Some(Packet::SubAck(ack)) = worker.answer().await else { panic!("no SUBACK") };
        assert_eq!(ack.reason_codes[0], ReasonCode::QuotaExceeded);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_that_would_fill_the_quota_of_its_tenant_is_refused() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let settings = Settings { total_session_bytes: 500, ..Settings::default() };
    node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
    define(node, &stream()).await;
    let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
    for (bytes, expected) in [(600, ReasonCode::QuotaExceeded), (1, ReasonCode::Success)] {
        assert_eq!(code(device.publish(sized(bytes, QoS::AtLeastOnce)).await), Some(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_cut_off_catches_up_before_it_continues_to_deliver_a_stream() {
    let cluster = Cluster::start(2).await;
    define(&cluster.members[0].node, &stream()).await;
    check_late_revocation(&cluster, clean(Version::V5, "device"), "$share/stream:t/t").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_and_workers_leave_a_replaced_stream_whose_copy_keeps_its_messages() {
    let cluster = Cluster::start_spread(1).await;
    let (node, streams) = (&cluster.members[0].node, cluster.members[0].node.inbox.streams());
    node.inbox.set_limits(TenantLimits { defaults: Settings::default().queue_limits(), own: [].into() });
    define(node, &stream()).await;
    let send = async |payload: &'static str| {
        let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
        code(device.publish(publish("t", payload, QoS::AtLeastOnce, 1)).await)
    };
    let mut worker = worker(&cluster).await;
    assert_eq!(send("old").await, Some(ReasonCode::Success));
    assert_eq!(worker.payload().await, "old");

    let new = Stream { id: StreamId::new(2), revision: 3, ..stream() };
    streams.define(&new).await.unwrap();
    assert_eq!(send("by the old route").await, None);
    define(node, &new).await;
    streams.complete(&streams.catalog(None, true).await).await.unwrap();
    let catalog = streams.catalog(None, true).await;
    let copy = catalog.streams.values().find(|view| view.stream.id == stream().id).unwrap();
    assert_eq!((copy.messages, copy.partitions, catalog.unfinished.len()), (1, 16, 0));
    assert_eq!(streams.range_indexes(&copy.stream), streams.range_indexes(&stream()));

    node.streams.catalog.store(Arc::new(catalog));
    assert_eq!(send("new").await, Some(ReasonCode::Success));
    assert_eq!(worker.payload().await, "new");
}
