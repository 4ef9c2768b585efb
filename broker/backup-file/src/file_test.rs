//! Tests of whole files: a valid one is read, and any other is refused.

use crate::{
    BLOCK_HEAD, Block, FileError, Head, Reader, Record, SessionPart, SessionState, SettingKind, StoredWill, Totals,
    Writer, glance, records,
};
use base_types::{
    ClientId, ClientKey, Message, PacketId, QoS, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName, WallMs,
};
use bytes::Bytes;
use inbox_api::{Entry, FullPolicy, Groups, PendingWill, QueueLimits, WillSender};
use std::io::Read;
use std::sync::Arc;

pub(crate) fn message(payload: &'static str, retain: bool) -> Message {
    Message {
        topic: TopicName::new("a/b").unwrap(),
        payload: Bytes::from_static(payload.as_bytes()),
        qos: QoS::AtLeastOnce,
        retain,
        properties: Bytes::new(),
        expires_at: None,
        publisher: None,
    }
}

/// Returns one record of each kind.
pub(crate) fn samples() -> Vec<Record> {
    let client = ClientKey { tenant: TenantId::default(), client: ClientId::new("meter-7").unwrap() };
    let will = StoredWill {
        will: PendingWill {
            message: Arc::new(message("gone", false)),
            delay_secs: 7,
            expiry_secs: Some(0),
            owner: "ann".into(),
            sender: WillSender::default(),
        },
        due: Some(WallMs(9)),
    };
    let state = SessionState {
        owner: "ann".into(),
        expiry_secs: u32::MAX,
        limits: QueueLimits { messages: 1000, bytes: 1 << 40, when_full: FullPolicy::Reject },
        detached_at: Some(WallMs(1_900_000_000_000)),
        next_seq: 70_000,
        sent_upto: 4,
        released: vec![3, 2],
        inbound: vec![PacketId::new(65_535).unwrap()],
        will: Some(will.clone()),
    };
    let entry = |seq| Entry {
        seq,
        message: Arc::new(message("queued", false)),
        qos: QoS::ExactlyOnce,
        retain: seq == 5,
        subscription_identifiers: vec![1, 300],
        groups: if seq == 5 { Groups::NONE } else { Groups::default() },
    };
    let part = SessionPart {
        client: client.clone(),
        number: 1 << 60,
        state: Some(state),
        subscriptions: vec![(
            SubscriptionFilter::parse(&"$share/g/a/#".into()).unwrap(),
            SubscriptionOptions { identifier: Some(300), ..SubscriptionOptions::default() },
        )],
        retained_due: Vec::new(),
        messages: vec![entry(4), entry(5)],
    };
    let setting = |kind| Record::Setting { kind, key: "k".into(), value: r#"{"a":1}"#.into() };
    vec![
        setting(SettingKind::User),
        setting(SettingKind::Ban),
        setting(SettingKind::Token),
        Record::Retained { tenant: TenantId::default(), message: Box::new(message("value", true)) },
        Record::Session(Box::new(part.clone())),
        Record::Session(Box::new(SessionPart { state: None, subscriptions: Vec::new(), ..part })),
        Record::Will { client, number: 5, connection: 2, will: Box::new(will) },
    ]
}

fn head() -> Head {
    Head { id: "00000000000000ff".into(), cluster: "site".into(), at_millis: 5, ..Head::default() }
}

fn file(records: &[Record]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut writer = Writer::begin(&mut out, &head()).unwrap();
    records.iter().for_each(|record| writer.add(record).unwrap());
    writer.finish().unwrap();
    out
}

fn read(bytes: &[u8]) -> Result<(Head, Vec<Record>, Totals), FileError> {
    read_all(Reader::new(bytes))
}

pub(crate) fn read_all(mut reader: Reader<impl Read>) -> Result<(Head, Vec<Record>, Totals), FileError> {
    let mut found = (Head::default(), Vec::new(), Totals::default());
    while let Some(block) = reader.read()? {
        match block {
            Block::Head(head) => found.0 = head,
            Block::Records(block) => found.1.extend(records(block).map(Result::unwrap)),
            Block::Same(_) => panic!("the records are in another file"),
            Block::Totals(totals) => found.2 = totals,
        }
    }
    Ok(found)
}

#[test]
fn a_backup_is_read_as_it_was_written() {
    let totals = Totals { sessions: 1, messages: 4, retained: 1, users: 1, bans: 1, tokens: 1, ..Totals::default() };
    assert_eq!(read(&file(&samples())).unwrap(), (head(), samples(), totals));
    assert_eq!(read(&file(&[])).unwrap(), (head(), Vec::new(), Totals::default()));
    // More records than fit into a block.
    let many: Vec<Record> = samples().into_iter().cycle().take(7_000).collect();
    assert_eq!(read(&file(&many)).unwrap().1, many);
}

#[test]
fn a_job_that_is_set_aside_never_counts_as_sent_at_qos_2() {
    let mut records = samples();
    let Record::Session(part) = &mut records[4] else { panic!("the samples have changed") };
    let job = &mut part.messages[0];
    (job.qos, job.groups) = (QoS::ExactlyOnce, inbox_api::GroupId(1).into());
    job.groups.set_aside();
    for (is_extended, wanted) in [(true, (QoS::ExactlyOnce, true)), (false, (QoS::AtLeastOnce, false))] {
        let mut encoded = Vec::new();
        records[4].encode(&mut encoded, is_extended);
        let Some(Ok(Record::Session(part))) = crate::records(encoded.into()).next() else { panic!() };
        assert_eq!((part.messages[0].qos, part.messages[0].groups.is_set_aside()), wanted);
    }
}

#[test]
fn only_format_2_has_the_shared_subscriptions_of_a_message_and_the_due_retained_messages() {
    let mut groups = Groups::default();
    for text in ["$share/g/a/#", "$oshare/h/a/b"] {
        let SubscriptionFilter::Shared(shared) = SubscriptionFilter::parse(&text.into()).unwrap() else { panic!() };
        groups.append(&Groups::of(&shared));
    }
    let mut chosen = samples();
    let Record::Session(part) = &mut chosen[4] else { panic!("the samples have changed") };
    part.messages[0].groups = groups;
    part.retained_due = vec![(0, Some(TopicName::new("a/b").unwrap())), (1, None)];
    assert_eq!(file(&chosen), file(&samples()));

    let mut extended = Vec::new();
    let mut writer = Writer::begin(&mut extended, &Head { is_extended: true, ..head() }).unwrap();
    chosen.iter().for_each(|record| writer.add(record).unwrap());
    writer.finish().unwrap();
    assert_eq!(read(&extended).unwrap().1, chosen);

    // Release 0.3.0 refuses kind 6. It reads the other sessions from nodes of later releases during an upgrade.
    for (record, kind) in [(&chosen[4], 6), (&chosen[5], 1)] {
        let mut encoded = Vec::new();
        record.encode_to(&mut encoded);
        assert_eq!(encoded[0], kind);
    }
}

#[test]
fn a_file_that_ends_early_or_late_is_refused_wherever_it_ends() {
    let whole = file(&samples());
    for length in 0..whole.len() {
        assert!(matches!(read(&whole[..length]), Err(FileError::Torn { at }) if at == length as u64), "{length}");
    }
    let longer = [&whole[..], b"\n"].concat();
    assert!(matches!(read(&longer), Err(FileError::Damaged { .. })));
    assert!(matches!(read(&whole.repeat(2)), Err(FileError::Damaged { .. })));
}

#[test]
fn a_file_with_a_changed_byte_is_refused_wherever_it_is() {
    let whole = file(&samples());
    for at in 0..whole.len() {
        for change in [1, 0x20, 0x80, 0xff] {
            let mut changed = whole.clone();
            changed[at] ^= change;
            assert!(read(&changed).is_err(), "byte {at} changed by {change}");
        }
    }
}

#[test]
fn a_missing_or_repeated_block_is_noticed() {
    let many: Vec<Record> = samples().into_iter().cycle().take(7_000).collect();
    let whole = file(&many);
    let mut ends = vec![16];
    while whole.len() - ends[ends.len() - 1] > 8 {
        let at = ends[ends.len() - 1];
        let length = u32::from_be_bytes(whole[at + 1..at + 5].try_into().unwrap());
        ends.push(at + BLOCK_HEAD + length as usize);
    }
    let [_, first, second, ..] = ends[..] else { panic!("{ends:?}") };
    let missing = [&whole[..first], &whole[second..]].concat();
    let repeated = [&whole[..second], &whole[first..]].concat();
    assert!(ends.len() > 4 && read(&missing).is_err() && read(&repeated).is_err());
}

#[test]
fn foreign_files_and_absurd_lengths_are_refused_with_the_reason() {
    for foreign in [&b"SQLite format 3\0"[..], b"hermod backup\n", b"hermod backup x\n", b"hermod backup 0\n", &[0; 99]]
    {
        assert!(matches!(read(foreign), Err(FileError::Foreign)), "{foreign:?}");
    }
    assert!(matches!(read(b"hermod backup 7\n..."), Err(FileError::Later(7))));
    let mut huge = file(&samples());
    huge[17..21].fill(0xff);
    let error = read(&huge).unwrap_err().to_string();
    assert!(error.contains("byte 16") && error.contains("impossible"), "{error}");
    // A large length that is possible needs no memory if the data is missing.
    huge[17..21].copy_from_slice(&(200u32 << 20).to_be_bytes());
    assert!(matches!(read(&huge), Err(FileError::Torn { .. })));
}

#[test]
fn a_glance_shows_whether_the_end_is_there() {
    let path = std::env::temp_dir().join(format!("hermod-glance-{}", std::process::id()));
    let whole = file(&samples());
    std::fs::write(&path, &whole).unwrap();
    let found = glance(&path).unwrap();
    assert_eq!((found.head, found.totals.map(|totals| totals.messages)), (head(), Some(4)));
    std::fs::write(&path, &whole[..whole.len() - 1]).unwrap();
    assert_eq!(glance(&path).unwrap().totals, None);
    std::fs::write(&path, "text").unwrap();
    assert!(matches!(glance(&path), Err(FileError::Foreign)));
    std::fs::remove_file(&path).unwrap();
}
