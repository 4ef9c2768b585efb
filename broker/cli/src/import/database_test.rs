//! Tests with files that Mosquitto 2.0.11 and 2.1.2 have written. Both have the same clients:
//!
//! - `sleeper` (user ann) has subscriptions and a queue. `old` (MQTT 3.1.1) and `short` (session of an hour) have the
//!   same queue without a user name.
//! - `half` got three QoS 2 messages, and sent PUBREC for the first one.
//! - `unreleased` sent a QoS 2 message without PUBREL.
//! - `connected` (user bob) was connected when Mosquitto stopped.

use super::*;
use std::io::Write;

const FILES: [&[u8]; 2] =
    [include_bytes!("../../testdata/mosquitto-2.0.11.db"), include_bytes!("../../testdata/mosquitto-2.1.2.db")];

fn open(bytes: &[u8]) -> Result<Database, String> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(bytes).unwrap();
    Database::open(file.path())
}

#[test]
fn files_of_both_versions_have_all_sessions_and_retained_messages() {
    for bytes in FILES {
        let database = open(bytes).unwrap();
        assert!(database.is_final);
        let numbers = &database.retained;
        let topics: Vec<String> =
            numbers.iter().map(|number| database.message(*number).unwrap().unwrap().topic).collect();
        assert_eq!(topics, ["site/kept", "site/soon", "/lead/slash", "bin"]);
        let kept = database.message(numbers[0]).unwrap().unwrap();
        assert_eq!((kept.payload.as_slice(), kept.retain), (&b"retained 1"[..], true));
        assert_eq!(kept.properties, b"\x01\x01\x03\x00\x0atext/plain\x26\x00\x01k\x00\x01v");

        let sessions = &database.sessions;
        // Mosquitto 2.0.11 wrote the name of `sleeper` or parts of it for the clients without a user name.
        let sure = |session: &Session| session.user.clone().filter(|_| !session.is_user_doubtful);
        let users: Vec<_> = sessions.iter().map(|(id, session)| (id.as_str(), sure(session))).collect();
        let wanted = [
            ("connected", Some("bob")),
            ("half", None),
            ("old", None),
            ("short", None),
            ("sleeper", Some("ann")),
            ("unreleased", None),
        ];
        assert_eq!(users, wanted.map(|(id, user)| (id, user.map(str::to_owned))));
        let sleeper = &sessions["sleeper"];
        let filters: Vec<_> =
            sleeper.subscriptions.iter().map(|it| (it.filter.as_str(), it.options, it.identifier)).collect();
        assert_eq!(filters, [("site/#", 2, 0), ("other/+/x", 1, 7), ("/lead/slash", 1, 0), ("b/c", 1, 0)]);
        let queue: Vec<_> = sleeper.outgoing.iter().map(|it| (it.qos, it.identifier, it.is_sent())).collect();
        assert_eq!((queue.len(), queue[6], queue[9]), (11, (2, 0, false), (1, 7, false)));
        let half: Vec<_> = sessions["half"].outgoing.iter().map(|it| (it.packet_id, it.is_released())).collect();
        assert_eq!(half, [(1, true), (2, false), (3, false)]);
        assert_eq!(sessions["unreleased"].incoming[0].packet_id, 77);
        let short = &sessions["short"];
        assert_eq!((short.expiry_secs, short.expires_at > 0, short.subscriptions[0].options), (3600, true, 0b1101));
    }
}

#[test]
fn a_torn_or_foreign_file_is_refused_with_the_reason() {
    let refusal = |bytes: &[u8]| open(bytes).err().unwrap_or_default();
    for bytes in FILES {
        // Only between two entries, the end of a file can't be recognized.
        let ends = entry_ends(bytes);
        for length in (0..bytes.len()).filter(|length| !ends.contains(length)) {
            assert!(refusal(&bytes[..length]).contains("ends"), "{length}");
        }
        let mut wrong = bytes.to_vec();
        wrong[22] = 4;
        assert!(refusal(&wrong).contains("format version 4"));
    }
    assert!(refusal(b"SQLite format 3\0 and more than thirty bytes").contains("no persistence file"));
}

/// Returns the positions behind the head of a file and behind each of its entries.
fn entry_ends(bytes: &[u8]) -> Vec<usize> {
    let mut ends = vec![MAGIC.len() + 8];
    while let Some(length) = bytes.get(ends[ends.len() - 1] + 4..).and_then(<[u8]>::first_chunk) {
        ends.push(ends[ends.len() - 1] + 8 + u32::from_be_bytes(*length) as usize);
    }
    ends
}

#[test]
fn a_port_that_was_left_over_from_the_previous_client_is_ignored() {
    let (public, private) = (1883_u16, 8883_u16);
    let mut bytes = FILES[0][..MAGIC.len() + 8].to_vec();
    for (id, port) in (b'a'..).zip([public, public.swap_bytes(), public, public, private]) {
        let client = [&[0; 14][..], &[0, 1], &port.to_be_bytes(), &[0; 6], &[id]].concat();
        bytes.extend([CLIENT, client.len() as u32].map(u32::to_be_bytes).concat().into_iter().chain(client));
    }
    let ports: Vec<_> = open(&bytes).unwrap().sessions.values().map(|session| session.port).collect();
    assert_eq!(ports, [public, 0, 0, public, private]);
}

#[test]
fn fingerprints_equal_those_that_earlier_releases_have_recorded() {
    let recorded = [9_617_631_487_501_282_173, 17_134_486_962_731_686_052];
    assert_eq!(FILES.map(|bytes| open(bytes).unwrap().fingerprint), recorded);
}

#[test]
fn any_changed_byte_is_read_or_refused() {
    for bytes in FILES {
        for at in (0..bytes.len()).step_by(17) {
            let mut changed = bytes.to_vec();
            changed[at] ^= 0xff;
            let _ = open(&changed);
        }
    }
}
