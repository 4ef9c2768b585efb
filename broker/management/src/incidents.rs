//! Describes problems of clients for operators in words: refused logins, lost messages, denied requests, clients that
//! connect again and again, and topics that nobody receives.

use crate::ask;
use crate::cluster::{Cluster, ask_all_ever};
use crate::findings::{ClientLink, Finding, Grade, since};
use crate::model::{Event, EventKind, Incidents, ReconnectLoop, UnheardTopic, WaitingQueue};
use crate::words::{count, duration, end_session_command, grouped, list, moment, now_millis, sentence};
use std::cmp::Reverse;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;

/// Time span for which the dashboard and the API show problems of clients, in milliseconds.
pub(crate) const HOUR: u64 = 3_600_000;
/// Minimum number of ended connections that make a loop.
const LOOP_MIN: u64 = 5;
/// Maximum time between two ended connections of a loop, in milliseconds.
const LOOP_GAP: u64 = 120_000;
/// Maximum number of loops that a node reports.
const LOOPS_MAX: usize = 100;
/// Maximum number of addresses that are listed for a loop.
const ADDRESSES_MAX: usize = 8;
/// Minimum number of messages without a receiver that are worth a note.
const UNHEARD_MIN: u64 = 10;
/// Time after which a topic without further messages is no longer worth a note, in milliseconds.
const UNHEARD_FOR: u64 = 300_000;

/// Returns the problems of clients on all nodes within the last hour, the newest first. Unless `cluster` is about one
/// tenant, they are those of all tenants.
pub(crate) async fn collect(cluster: &dyn Cluster) -> Incidents {
    let since_millis = now_millis().saturating_sub(HOUR);
    let answers = match cluster.tenant() {
        Some(_) => ask_all_ever(cluster, &ask::TenantIncidents { since_millis }).await,
        None => ask_all_ever(cluster, &ask::Incidents { since_millis }).await,
    };
    Incidents { missing: answers.missing, ..join(answers.all.into_iter().map(|(_, found)| found)) }
}

/// Combines the problems that several nodes have reported.
fn join(parts: impl IntoIterator<Item = Incidents>) -> Incidents {
    let mut joined = Incidents::default();
    let mut loops: HashMap<(Option<String>, String), ReconnectLoop> = HashMap::new();
    let mut unheard: HashMap<(Option<String>, String), UnheardTopic> = HashMap::new();
    for part in parts {
        joined.lost.add(part.lost);
        joined.refused.add(part.refused);
        joined.denied.add(part.denied);
        joined.queues.extend(part.queues);
        for found in part.loops {
            match loops.entry((found.tenant.clone(), found.client_id.clone())) {
                Entry::Occupied(mut known) => add_loop(known.get_mut(), found),
                Entry::Vacant(new) => _ = new.insert(found),
            }
        }
        for found in part.unheard {
            let known = unheard
                .entry((found.tenant.clone(), found.topic.clone()))
                .or_insert_with(|| UnheardTopic { count: 0, ..found.clone() });
            known.count += found.count;
            known.since_millis = known.since_millis.min(found.since_millis);
            known.at_millis = known.at_millis.max(found.at_millis);
        }
    }
    for combined in [&mut joined.lost, &mut joined.refused, &mut joined.denied] {
        combined.events.sort_by_key(|event| Reverse(event.at_millis));
    }
    joined.loops = loops.into_values().filter(is_loop).collect();
    joined.loops.sort_by(|a, b| (b.count, &a.client_id).cmp(&(a.count, &b.client_id)));
    joined.unheard = unheard.into_values().collect();
    joined.unheard.sort_by(|a, b| (b.count, &a.topic).cmp(&(a.count, &b.topic)));
    joined
}

/// Adds the connections of a client to another node.
fn add_loop(known: &mut ReconnectLoop, other: ReconnectLoop) {
    if other.count > known.count {
        (known.cause, known.text) = (other.cause, other.text);
    }
    known.count += other.count;
    known.since_millis = known.since_millis.min(other.since_millis);
    known.at_millis = known.at_millis.max(other.at_millis);
    known.addresses.extend(other.addresses);
    known.addresses.sort_unstable();
    known.addresses.dedup();
    known.addresses.truncate(ADDRESSES_MAX);
}

/// Returns whether the connections of a client have ended often enough to tell an operator.
pub(crate) fn is_loop(found: &ReconnectLoop) -> bool {
    found.count >= LOOP_MIN
}

/// Returns whether the end of a connection is a fault. A client may disconnect, and a node may stop.
fn is_fault(event: &Event) -> bool {
    const ORDINARY: [&str; 5] =
        ["by_client", "server_shutting_down", "use_another_server", "administrative_action", "not_authorized"];
    event.event == EventKind::Disconnected && !ORDINARY.contains(&event.cause.as_deref().unwrap_or_default())
}

/// Finds clients whose connections have ended again and again, without a DISCONNECT from the client. Expects the newest
/// events first. Only a part of a loop may have happened on this node, so two ended connections are enough here.
pub fn find_loops<'a>(events: impl IntoIterator<Item = &'a Event>) -> Vec<ReconnectLoop> {
    // Another tenant may have a client with the same id. The number finds the most frequent cause: it rises with the
    // cause in the loop, and falls with others.
    let mut found: HashMap<(Option<&str>, &str), (ReconnectLoop, u64)> = HashMap::new();
    for event in events.into_iter().filter(|event| is_fault(event)) {
        let Some(client) = event.client_id.as_deref() else { continue };
        let begin = || ReconnectLoop {
            tenant: event.tenant.clone(),
            client_id: client.to_owned(),
            since_millis: event.at_millis,
            at_millis: event.at_millis,
            cause: event.cause.clone().unwrap_or_default(),
            text: reason(event).to_owned(),
            ..ReconnectLoop::default()
        };
        let (known, votes) = found.entry((event.tenant.as_deref(), client)).or_insert_with(|| (begin(), 0));
        if known.since_millis.saturating_sub(event.at_millis) > LOOP_GAP {
            // The client was connected for a while between this end and the next one.
            if known.count >= LOOP_MIN {
                continue;
            }
            (*known, *votes) = (begin(), 0);
        }
        let is_same = event.cause.as_ref() == Some(&known.cause);
        match (is_same, *votes) {
            (true, _) => *votes += 1,
            (false, 0) => {
                (known.cause, known.text) = (event.cause.clone().unwrap_or_default(), reason(event).to_owned());
                *votes = 1;
            }
            (false, _) => *votes -= 1,
        }
        known.count += 1;
        known.since_millis = known.since_millis.min(event.at_millis);
        let address = event.address.as_deref().and_then(|address| address.parse::<SocketAddr>().ok());
        if let Some(ip) = address.map(|address| address.ip().to_canonical().to_string())
            && known.addresses.len() < ADDRESSES_MAX
            && !known.addresses.contains(&ip)
        {
            known.addresses.push(ip);
        }
    }
    let mut loops: Vec<ReconnectLoop> = found.into_values().map(|(found, _)| found).filter(|it| it.count > 1).collect();
    loops.sort_by_key(|it| Reverse(it.count));
    loops.truncate(LOOPS_MAX);
    loops
}

/// Returns the second part of an event's text, for example `the connection was lost` from `disconnected: the connection
/// was lost`.
fn reason(event: &Event) -> &str {
    event.text.split_once(": ").map_or(event.text.as_str(), |(_, why)| why)
}

/// Returns one line for each problem of clients, the most important ones first.
#[must_use]
pub fn titles(incidents: &Incidents) -> Vec<String> {
    notes(incidents).into_iter().map(|note| note.title).collect()
}

/// Describes problems of clients. The list begins with the largest problem of each kind, and those with lost messages.
pub(crate) fn notes(incidents: &Incidents) -> Vec<Finding> {
    let is_dropping = |queue: &WaitingQueue| {
        let is_its = |event: &Event| event.tenant == queue.tenant && client_of(event) == queue.client_id;
        queue.full_in_seconds.is_some() && incidents.lost.events.iter().any(|it| it.is_of_full_queue() && is_its(it))
    };
    let mut kinds = [
        losses(&incidents.lost.events),
        incidents.queues.iter().filter(|it| !is_dropping(it)).map(|it| (it.percent, of_queue(it))).collect(),
        incidents.loops.iter().map(|it| (it.count, of_loop(it))).collect(),
        refusals(&incidents.refused.events),
        denials(&incidents.denied.events),
        of_unheard(&incidents.unheard),
    ];
    let mut ranked = Vec::new();
    for (kind, notes) in kinds.iter_mut().enumerate() {
        notes.sort_by_key(|(weight, _)| Reverse(*weight));
        ranked.extend(notes.drain(..).enumerate().map(|(rank, (_, note))| (rank, kind, note)));
    }
    ranked.sort_by_key(|(rank, kind, _)| (*rank, *kind));
    ranked.into_iter().map(|(_, _, note)| note).collect()
}

/// Finding with the number of affected messages, requests or connections.
type Weighted = (u64, Finding);

fn note(title: String, since: String, happens: String, to_do: &str, client: Option<ClientLink>) -> Finding {
    Finding { grade: Grade::Note, title, since, happens, has_commands: false, to_do: vec![to_do.to_owned()], client }
}

fn of_queue(it: &WaitingQueue) -> Finding {
    let (client, messages) = (named(&it.client_id, it.tenant.as_deref()), count(it.messages, "message"));
    let page = Some(ClientLink { id: it.client_id.clone(), tenant: it.tenant.clone() });
    let Some(seconds) = it.full_in_seconds else {
        let happens = "The client is an absent member of a shared subscription, and the other members don't get its \
                       messages.";
        let to_do = "Start the client, or end its session, which passes the messages on. The workers of a stream \
                     (`hermod stream --help`) take over from each other by themselves.";
        return note(format!("{client} holds back {messages}"), String::new(), happens.to_owned(), to_do, page);
    };
    let when =
        if it.percent >= 100 { "is full".to_owned() } else { format!("will be full in {}", duration(seconds.max(1))) };
    let title = format!("The queue of {client} {when}");
    let happens = format!("It has {messages}, which is {} % of its limit. A full queue drops messages.", it.percent);
    note(title, String::new(), happens, &advice_for_queue(it), page)
}

fn of_loop(it: &ReconnectLoop) -> Finding {
    let span = duration((it.at_millis.saturating_sub(it.since_millis) / 1000).max(1));
    let from = match it.addresses.len() {
        0 | 1 => String::new(),
        2 => ", from two addresses".to_owned(),
        more => format!(", from {more} addresses"),
    };
    let is_taken_over = it.cause == "session_taken_over";
    let happens = match (is_taken_over, it.addresses.as_slice()) {
        (true, [_, _, ..]) => format!(
            "Devices at {} use the same client id. Each new connection ends the previous one.",
            list(&it.addresses)
        ),
        (true, _) => {
            "Each new connection with this client id ends the previous one. Two programs use the client id, or \
                      one program opens a new connection before its old one has ended."
                .to_owned()
        }
        (false, _) => format!("Most connections ended for this reason: {}.", it.text),
    };
    let client = named(&it.client_id, it.tenant.as_deref());
    let title = format!("{client} connected {} times in {span}{from}", grouped(it.count));
    let page = Some(ClientLink { id: it.client_id.clone(), tenant: it.tenant.clone() });
    note(title, since(it.since_millis), happens, advice_for_end(&it.cause), page)
}

/// Returns the name of a client or user for people. Clients of different tenants can have the same id.
pub(crate) fn named(client: &str, tenant: Option<&str>) -> String {
    tenant.map_or_else(|| client.to_owned(), |tenant| format!("{client} of tenant {tenant}"))
}

fn with_page(event: &Event) -> Option<ClientLink> {
    event.client_id.clone().map(|id| ClientLink { id, tenant: event.tenant.clone() })
}

/// Client or user, tenant and cause of an event.
type Of<'a> = (&'a str, Option<&'a str>, Option<&'a str>);

/// Sums events of the same tenant with the same key and cause. Returns for each key its name, the total, the time of
/// the first event and the newest event.
fn summed<'a>(
    events: &'a [Event],
    key: impl Fn(&'a Event) -> &'a str,
) -> impl Iterator<Item = (String, u64, u64, &'a Event)> {
    let mut sums: BTreeMap<Of<'a>, (u64, u64, &Event)> = BTreeMap::new();
    for event in events {
        let first = event.since_millis.unwrap_or(event.at_millis);
        let key = (key(event), event.tenant.as_deref(), event.cause.as_deref());
        let sum = sums.entry(key).or_insert((0, first, event));
        let newest = if event.at_millis > sum.2.at_millis { event } else { sum.2 };
        *sum = (sum.0 + event.count, sum.1.min(first), newest);
    }
    sums.into_iter().map(|((key, tenant, _), (total, first, newest))| (named(key, tenant), total, first, newest))
}

fn client_of(event: &Event) -> &str {
    event.client_id.as_deref().unwrap_or_default()
}

fn cause_of(event: &Event) -> &str {
    event.cause.as_deref().unwrap_or_default()
}

fn losses(events: &[Event]) -> Vec<Weighted> {
    let of = |(client, lost, first, event): (String, u64, u64, &Event)| {
        let happens = format!("{} were lost: {}.", count(lost, "message"), reason(event));
        let title = format!("{client} loses messages");
        (lost, note(title, since(first), happens, &advice_for_loss(event), with_page(event)))
    };
    summed(events, client_of).map(of).collect()
}

fn refusals(events: &[Event]) -> Vec<Weighted> {
    let of = |(who, times, _, event): (String, u64, u64, &Event)| {
        let logins = if times == 1 { "A login".to_owned() } else { format!("{} logins", grouped(times)) };
        let user = if event.user.is_some() { "user " } else { "" };
        let client = if event.user.is_some() { format!(" by {}", client_of(event)) } else { String::new() };
        let from = event.address.as_deref().map_or_else(String::new, |address| format!(" from {address}"));
        let at = moment(event.at_millis, now_millis());
        let happens = format!("{}. The last attempt was made{client}{from} at {at}.", sentence(reason(event)));
        let since = event.since_millis.map_or_else(|| "last hour".to_owned(), since);
        let title = format!("{logins} of {user}{who} refused");
        (times, note(title, since, happens, advice_for_end(cause_of(event)), with_page(event)))
    };
    summed(events, |event| event.user.as_deref().unwrap_or_else(|| client_of(event))).map(of).collect()
}

fn denials(events: &[Event]) -> Vec<Weighted> {
    let of = |(client, times, _, event): (String, u64, u64, &Event)| {
        let request = cause_of(event);
        let topic = event.topic.as_ref().map_or_else(String::new, |topic| format!(", for example to {topic}"));
        let title = format!("{client} was denied {}", count(times, "request"));
        // The cause of a refusal by a quota is the name of its setting.
        let (happens, to_do) = if request.starts_with("Total") || request == "diskAlarmPercent" {
            (format!("The node {}.", event.text), "Let the tenant use less, or give it more room (docs/tenants.md).")
        } else if request.starts_with("stream") {
            (format!("The node {}.", event.text), "Correct the client, or check the stream with `hermod stream show`.")
        } else {
            let to_do = "Correct the topics in the client, or the access rules in auth.aclFile.";
            (format!("Access rules denied the request to {request}{topic}."), to_do)
        };
        (times, note(title, "last hour".to_owned(), happens, to_do, with_page(event)))
    };
    summed(events, client_of).map(of).collect()
}

/// Describes the topics that nobody receives in a single finding for each tenant, because there can be many of them.
fn of_unheard(topics: &[UnheardTopic]) -> Vec<Weighted> {
    let now = now_millis();
    let is_current = |it: &&UnheardTopic| it.count >= UNHEARD_MIN && it.at_millis + UNHEARD_FOR > now;
    let mut by_tenant: BTreeMap<Option<&str>, Vec<&UnheardTopic>> = BTreeMap::new();
    for topic in topics.iter().filter(is_current) {
        by_tenant.entry(topic.tenant.as_deref()).or_default().push(topic);
    }
    by_tenant.values().filter_map(|topics| unheard_in_tenant(topics, now)).collect()
}

fn unheard_in_tenant(topics: &[&UnheardTopic], now: u64) -> Option<Weighted> {
    let first = topics.first()?;
    let total = topics.iter().map(|it| it.count).sum();
    let title = match topics.len() {
        1 => format!("Nobody receives {}", first.topic),
        more => format!("Nobody receives {} and {}", first.topic, count(more as u64 - 1, "other topic")),
    };
    let title = named(&title, first.tenant.as_deref());
    let from =
        if first.client_id.is_empty() { String::new() } else { format!(" One publisher is {}.", first.client_id) };
    let happens = format!("{} had no subscriber.{from}", count(total, "message"));
    let to_do =
        "Compare the topic with the filters of the subscribers. If nobody needs the messages, stop the publisher.";
    let began = topics.iter().map(|it| it.since_millis).min().unwrap_or(now);
    let client =
        (!first.client_id.is_empty()).then(|| ClientLink { id: first.client_id.clone(), tenant: first.tenant.clone() });
    Some((total, note(title, since(began), happens, to_do, client)))
}

/// Returns advice for the cause of a refused login or an ended connection.
pub(crate) fn advice_for_end(cause: &str) -> &'static str {
    match cause {
        // Messages that are too large for their receiver are lost with the same cause.
        "packet_too_large" => "Let the client send smaller messages, or raise MaxUserPayloadBytes.",
        cause => advice(cause),
    }
}

/// Returns advice for a queue that fills up while its client is not connected.
#[must_use]
pub fn advice_for_absent(client: &str, tenant: Option<&str>) -> String {
    format!(
        "The client is offline: start it, or run `{}` if it is gone for good. A backend that must get every message \
         should read a stream (`hermod stream --help`).",
        end_session_command(client, tenant)
    )
}

/// Returns whether the cause of a lost message is a full queue.
pub(crate) fn is_full_queue(cause: &str) -> bool {
    matches!(cause, "queue_full" | "queue_full_oldest" | "queue_full_newest" | "queue_full_rejected")
}

/// Returns advice for an event about lost messages.
#[must_use]
pub fn advice_for_loss(event: &Event) -> String {
    match event.is_offline {
        _ if client_of(event).starts_with(base_types::ClientId::BRIDGE) && is_full_queue(cause_of(event)) => {
            FOR_BRIDGE.to_owned()
        }
        true => advice_for_absent(client_of(event), event.tenant.as_deref()),
        false => advice(cause_of(event)).to_owned(),
    }
}

/// Advice for the full queue of a bridge.
const FOR_BRIDGE: &str =
    "`hermod bridges` shows why the bridge is behind. Raise its queueBytes to outlast longer outages.";

/// Returns advice for a queue that fills up.
#[must_use]
pub fn advice_for_queue(queue: &WaitingQueue) -> String {
    match queue.is_connected {
        _ if queue.client_id.starts_with(base_types::ClientId::BRIDGE) => FOR_BRIDGE.to_owned(),
        true => advice("queue_full").to_owned(),
        false => advice_for_absent(&queue.client_id, queue.tenant.as_deref()),
    }
}

/// Returns advice for the cause of a lost message, a refused login or an ended connection.
pub fn advice(cause: &str) -> &'static str {
    match cause {
        _ if is_full_queue(cause) => {
            "Let the client receive faster, with a higher Receive Maximum, or share its work among the workers of a \
            stream (`hermod stream --help`). A longer queue helps only with short peaks."
        }
        "slow_receiver" | "not_reading" => {
            "Check the network connection of the client, or let it subscribe to fewer topics."
        }
        "offline_qos0" => "Publish and subscribe with QoS 1 if the messages must arrive.",
        "expired" => "Do nothing if the publisher sets the Message Expiry Interval on purpose.",
        "packet_too_large" => "Set a larger Maximum Packet Size in the client.",
        "topic_invalid" => "Delete the retained messages whose topics contain control characters.",
        "bad_user_name_or_password" => {
            "Correct the password in the client, or set a new one with `hermod user passwd`."
        }
        "not_authorized" | "will_not_authorized" => "Check allowAnonymous and the access rules in auth.aclFile.",
        "client_identifier_not_valid" => "Give the client a valid client id that no other client uses.",
        "banned" => "Remove the ban if it is no longer needed.",
        "node_away" => "Check the network between the nodes. Use QoS 1 if messages must outlast a reconnect.",
        "route_lost" => "Recover all stores together, with `hermod recover` and without `--store`.",
        "unavailable" => "Start the nodes that don't answer, and free full disks; `hermod status` names both.",
        "server_unavailable" => {
            "Start the nodes that don't answer. If another service checks the logins, make sure that it answers."
        }
        "persistent_fanout" | "group_fanout" => {
            "Raise MaxPersistentFanout or MaxGroupFanout if so many receivers are intended."
        }
        "tenant_quota" => "Delete retained messages of the tenant, or raise its quota with `hermod tenant set`.",
        "stream_retention" => "Start more workers, or keep more with `hermod stream change`.",
        "stream_skipped" => "If no operator has skipped the messages, find out why the worker answers with an error.",
        "stream_refused" => "Finish the restore of the stream, or raise its size with `hermod stream change`.",
        "tenant_disabled" => "Do nothing if the tenant is disabled on purpose.",
        "will_outdated" => "Do nothing: the will would have reported a client as gone that has returned.",
        "retained_outdated" => "Do nothing: subscribers have received the newer message.",
        "bridge_left_out" => "Read the warnings in the log of the node that `hermod bridges` names.",
        "disk_alarm" => "Free space on the disk with the data directory.",
        "session_ended" => "Raise MaxSessionExpirySeconds, or the session expiry that the client requests.",
        "session_taken_over" => "Give each device a client id of its own.",
        "transport_closed" | "packet_timeout" => {
            "Check the network between the client and the node, and the time limits of proxies and firewalls."
        }
        "keep_alive_timeout" => "Check the network connection of the client, or set a longer Keep Alive in it.",
        "malformed_packet"
        | "protocol_error"
        | "topic_name_invalid"
        | "topic_filter_invalid"
        | "receive_maximum_exceeded"
        | "topic_alias_invalid" => {
            "The client breaks the rules of MQTT. Update its MQTT library, or report the mistake to its maker."
        }
        "unsupported_protocol_version" => "Let the client use an MQTT version that the settings of the broker allow.",
        "message_rate_too_high" => "Let the client publish less often, or raise MsgPubPerSec.",
        "quota_exceeded" => "Delete sessions that nobody needs, or raise the limit that the reason names.",
        "connection_rate_exceeded" => {
            "Find the client that sends a wrong password for this user, and correct it. The user can log in again some \
            minutes later."
        }
        "server_busy" | "connect_timeout" => {
            "Do nothing if many clients connect at the same time: the client tries again."
        }
        "by_client" => "Nothing is wrong: the client disconnected by itself.",
        "server_shutting_down" | "use_another_server" => {
            "The client should connect to another node by itself. If it does not, check the addresses in its settings."
        }
        "administrative_action" => "An operator disconnected the client. It may connect again, unless it is banned.",
        _ => "Check the log messages of the node.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Combined;

    fn event(event: EventKind, client: &str, at_millis: u64, cause: &str, count: u64, text: &str) -> Event {
        Event {
            at_millis,
            node: String::new(),
            event,
            tenant: None,
            client_id: Some(client.into()),
            user: None,
            address: Some("10.0.0.7:1".into()),
            cause: Some(cause.into()),
            topic: None,
            count,
            since_millis: None,
            is_offline: false,
            generation: 0,
            text: text.into(),
        }
    }

    #[test]
    fn the_advice_for_a_loss_does_not_depend_on_the_text_of_the_event() {
        let lost = |text| event(EventKind::Dropped, "pump", 1, "queue_full_oldest", 5, text);
        assert_eq!(advice_for_loss(&Event { is_offline: true, ..lost("") }), advice_for_absent("pump", None));
        assert_eq!(advice_for_loss(&lost("lost while the client was offline")), advice("queue_full_oldest"));
    }

    #[test]
    fn losses_and_refusals_are_summed() {
        let lost = vec![
            event(EventKind::Dropped, "slow", 2000, "queue_full_oldest", 5, "lost 5 messages: its queue was full"),
            event(EventKind::Dropped, "slow", 1000, "queue_full_oldest", 7, "lost 7 messages: its queue was full"),
        ];
        let refused = event(EventKind::Refused, "x", 1000, "bad_user_name_or_password", 1, "refused: wrong password");
        let mut incidents = Incidents::default();
        (incidents.lost.events, incidents.refused.events) = (lost, vec![refused]);
        let found = notes(&incidents);
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].happens, "12 messages were lost: its queue was full.");
        assert_eq!(found[1].title, "A login of x refused");
        assert!(found[1].happens.starts_with("Wrong password. The last attempt was made from 10.0.0.7:1 at "));
    }

    #[test]
    fn clients_of_two_tenants_with_the_same_id_are_named_apart() {
        let ours = event(EventKind::Dropped, "pump", 1000, "expired", 5, "lost 5 messages: expired");
        let theirs = Event { tenant: Some("acme".into()), count: 7, ..ours.clone() };
        let mut incidents = Incidents::default();
        incidents.lost.events = vec![ours, theirs];
        let ends = |tenant: Option<&str>| {
            let end = event(EventKind::Disconnected, "pump", 1000, "transport_closed", 1, "");
            let end = Event { tenant: tenant.map(str::to_owned), ..end };
            find_loops(std::iter::repeat_n(&end, 6))
        };
        let ended = [None, Some("acme")].map(|tenant| Incidents { loops: ends(tenant), ..Incidents::default() });
        incidents.loops = join(ended).loops;
        let mut found: Vec<_> =
            notes(&incidents).into_iter().map(|note| (note.title, note.client.unwrap().tenant)).collect();
        found.sort();
        let wanted = [
            ("pump connected 6 times in 1 s", None),
            ("pump loses messages", None),
            ("pump of tenant acme connected 6 times in 1 s", Some("acme")),
            ("pump of tenant acme loses messages", Some("acme")),
        ];
        assert_eq!(found, wanted.map(|(title, tenant)| (title.to_owned(), tenant.map(str::to_owned))));
    }

    #[test]
    fn the_advice_for_a_large_packet_depends_on_who_sent_it() {
        let of = |kind| vec![event(kind, "camera", 1000, "packet_too_large", 5, "x: the packet is too large")];
        let mut incidents = Incidents::default();
        incidents.lost.events = of(EventKind::Dropped);
        assert!(notes(&incidents)[0].to_do[0].contains("Maximum Packet Size"));
        let ends: Vec<Event> = (0..9).flat_map(|_| of(EventKind::Disconnected)).collect();
        let ended = Incidents { loops: find_loops(&ends), ..Incidents::default() };
        let refused = Incidents {
            refused: Combined { events: of(EventKind::Refused), ..Combined::default() },
            ..Incidents::default()
        };
        for incidents in [ended, refused] {
            assert!(notes(&incidents)[0].to_do[0].contains("MaxUserPayloadBytes"));
        }
    }

    /// Two devices with one client id, which are connected to two nodes, end each other's connection every 2 s.
    #[test]
    fn two_devices_with_one_client_id_are_a_loop_over_all_nodes() {
        let on_node = |node: u64, address: &str| {
            let end = |turn: u64| Event {
                address: Some(format!("{address}:{}", 5000 + turn)),
                ..event(
                    EventKind::Disconnected,
                    "hmi-7",
                    1_000_000 + 4000 * turn + 2000 * node,
                    "session_taken_over",
                    1,
                    "",
                )
            };
            let mut events: Vec<Event> = (0..20).rev().map(end).collect();
            // At last, the network fails.
            events[0].cause = Some("transport_closed".into());
            Incidents { loops: find_loops(&events), ..Incidents::default() }
        };
        let joined = join([on_node(0, "10.0.0.7"), on_node(1, "10.0.0.8")]);
        let found = notes(&joined);
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].title, "hmi-7 connected 40 times in 1 min 18 s, from two addresses");
        assert!(found[0].happens.contains("10.0.0.7 and 10.0.0.8"), "{}", found[0].happens);
    }

    #[test]
    fn clients_that_disconnect_or_rarely_lose_their_connection_are_no_loop() {
        let ends = |client: &str, cause: &str, gap: u64| -> Vec<Event> {
            let end = |turn| event(EventKind::Disconnected, client, 100_000_000 - gap * turn, cause, 1, "");
            (0..30).map(end).collect()
        };
        let script = ends("script", "by_client", 1000);
        let phone = ends("phone", "transport_closed", 600_000);
        let radio = ends("radio", "keep_alive_timeout", 90_000);
        let loops = find_loops(script.iter().chain(&phone).chain(&radio));
        assert_eq!(loops.iter().map(|it| (it.client_id.as_str(), it.count)).collect::<Vec<_>>(), [("radio", 30)]);
    }

    #[test]
    fn the_largest_problem_of_each_kind_comes_first() {
        let mut incidents = Incidents::default();
        let refused = |client| event(EventKind::Refused, client, 1, "banned", 9, "refused: banned");
        incidents.refused.events = ["a", "b", "c"].map(refused).to_vec();
        incidents.denied.events =
            vec![Event { topic: Some("site/7".into()), ..event(EventKind::Denied, "valve", 1, "publish", 3600, "") }];
        let unheard =
            UnheardTopic { topic: "old/line".into(), count: 50, at_millis: now_millis(), ..Default::default() };
        let rare = UnheardTopic { count: 1, ..unheard.clone() };
        incidents.unheard = vec![unheard, rare];
        let titles = titles(&incidents);
        assert_eq!(
            titles[..3],
            ["9 logins of a refused", "valve was denied 3,600 requests", "Nobody receives old/line"]
        );
        assert_eq!(notes(&incidents)[1].happens, "Access rules denied the request to publish, for example to site/7.");
    }
}
