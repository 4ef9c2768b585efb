//! Worker that writes a stream into PostgreSQL, each message exactly once. Start as many as you need:
//!
//! ```sh
//! stream-to-postgres 'host=localhost user=postgres' '$share/stream:telemetry:db/#' node1:1883 node2:1883
//! ```
//!
//! The worker acknowledges a message only after the database has committed it, so nothing is lost. A message that comes
//! again has the primary key of its earlier row, so nothing is written twice.

use postgres::NoTls;
use rumqttc::v5::mqttbytes::QoS;
use rumqttc::v5::mqttbytes::v5::{Packet, Publish, SubscribeReasonCode};
use rumqttc::v5::{Client, Connection, Event, MqttOptions};
use std::convert::Infallible;
use std::error::Error;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, thread};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Maximum number of messages in one transaction.
const BATCH: usize = 1000;
const TRY_AGAIN: Duration = Duration::from_secs(1);

const CREATE: &str = r#"CREATE TABLE IF NOT EXISTS messages (
    partition bigint, "offset" bigint, time timestamptz, topic text NOT NULL, payload bytea NOT NULL,
    PRIMARY KEY (partition, "offset", time))"#;
const INSERT: &str = r#"INSERT INTO messages SELECT partition, "offset", to_timestamp(time / 1000.0), topic, payload
    FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::text[], $5::bytea[])
        AS batch (partition, "offset", time, topic, payload)
    ON CONFLICT DO NOTHING"#;

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [database, subscription, nodes @ ..] = &arguments[..] {
        for node in nodes.iter().cycle() {
            // After any failure, the worker begins anew. Its group gets the unacknowledged messages again.
            let Err(error) = work(database, subscription, node);
            let cause = error.source().map(|cause| format!(": {cause}")).unwrap_or_default();
            eprintln!("the worker at {node} has failed, and tries again: {error}{cause}");
            thread::sleep(TRY_AGAIN);
        }
    }
    eprintln!("usage: stream-to-postgres DATABASE '$share/stream:NAME:GROUP/FILTER' HOST:PORT...");
    ExitCode::FAILURE
}

fn work(database: &str, subscription: &str, node: &str) -> Result<Infallible> {
    let mut database = postgres::Client::connect(database, NoTls)?;
    // Even with IF NOT EXISTS, PostgreSQL refuses the statement to a user who must not create tables.
    if database.query_one("SELECT to_regclass('messages') IS NULL", &[])?.try_get(0)? {
        database.batch_execute(CREATE)?;
    }

    let (host, port) = node.rsplit_once(':').ok_or("a node is given as HOST:PORT")?;
    // The broker chooses a client id.
    let mut options = MqttOptions::new("", host, port.parse()?);
    options.set_manual_acks(true).set_keep_alive(Duration::from_secs(10));
    // By default, rumqttc takes only 10 kB, and the broker would skip larger messages.
    options.set_max_packet_size(Some(256 << 20)).set_receive_maximum(Some(BATCH as u16));
    let (client, mut connection) = Client::new(options, BATCH);
    client.subscribe(subscription, QoS::AtLeastOnce)?;
    loop {
        let batch = receive(&mut connection)?;
        store(&mut database, &batch)?;
        batch.iter().try_for_each(|message| client.try_ack(message).map_err(Box::new))?;
    }
}

/// Waits for a message, and returns it with those that follow at once.
fn receive(connection: &mut Connection) -> Result<Vec<Publish>> {
    let mut batch = Vec::new();
    while batch.len() < BATCH {
        let event = match batch.is_empty() {
            true => connection.recv().ok(),
            false => connection.recv_timeout(Duration::from_millis(2)).ok(),
        };
        match event.transpose()? {
            Some(Event::Incoming(Packet::Publish(message))) => batch.push(message),
            Some(Event::Incoming(Packet::SubAck(answer))) => {
                if !matches!(answer.return_codes[..], [SubscribeReasonCode::Success(_)]) {
                    let why = answer.properties.and_then(|properties| properties.reason_string).unwrap_or_default();
                    return Err(
                        format!("the broker has refused the subscription: {:?} {why}", answer.return_codes).into()
                    );
                }
            }
            Some(_) => {}
            None => break,
        }
    }
    Ok(batch)
}

/// Writes messages in one transaction.
fn store(database: &mut postgres::Client, batch: &[Publish]) -> Result<()> {
    let column = |name| batch.iter().map(|message| place(message, name)).collect::<Result<Vec<_>>>();
    let topics: Vec<_> = batch.iter().map(|message| String::from_utf8_lossy(&message.topic)).collect();
    let payloads: Vec<&[u8]> = batch.iter().map(|message| &message.payload[..]).collect();
    database.execute(INSERT, &[&column("partition")?, &column("offset")?, &column("time")?, &topics, &payloads])?;
    Ok(())
}

/// Returns a user property that the broker has added. It follows those of the publisher, which may have the same name.
fn place(message: &Publish, name: &str) -> Result<i64> {
    let mut all = message.properties.iter().flat_map(|properties| &properties.user_properties);
    let (_, value) = all.rfind(|(key, _)| key == name).ok_or("the subscription is not one to a stream")?;
    Ok(value.parse()?)
}
