//! Simulated workers that read a stream as a group, and the operator who creates the stream and moves the group once.

use super::Device;
use crate::chance::Chance;
use crate::history::Streamed;
use crate::node::Node;
use crate::world::{Phase, World};
use base_types::{ClientId, TenantId, TopicFilter};
use dist_worker::api::Route;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use stream_api::{
    Cursor, Group, Key, Page, Progress, Read, Record, Settings, Stage, Start, Stream, StreamId, Worker, WorkerId,
};
use tokio::time::sleep;

const PARTITIONS: u8 = 8;

/// Returns whether the cluster with this seed has a stream. The others show that they work without one.
pub(crate) fn has_stream(seed: u64) -> bool {
    seed % 3 == 2
}

fn stream_and_group() -> Option<(Stream, Group)> {
    let filter = TopicFilter::new("t/#").ok()?;
    let settings = Settings {
        filters: vec![filter.clone()],
        partitions: PARTITIONS,
        key: Key::TopicLevels(2),
        ..Settings::default()
    };
    let (tenant, name) = (TenantId::default(), "s".to_owned());
    let stream = Stream { tenant, name, id: StreamId::new(1), revision: 1, stage: Stage::Open, settings };
    Some((stream, Group { name: "g".to_owned(), filter }))
}

/// Operator who creates the stream, and some seconds later moves the group back to the beginning.
pub(crate) struct StreamOperator(pub(crate) Rc<World>);

impl StreamOperator {
    async fn work(&self, node: &Node) -> Option<()> {
        let (world, (stream, group)) = (&self.0, stream_and_group()?);
        if world.history.borrow().stream_created.is_none() {
            node.inbox.streams().define(&stream).await.ok()?;
            node.dist.add(Route::of_stream(&stream).collect()).await.ok()?;
            world.history.borrow_mut().stream_created.get_or_insert(world.now());
            world.trace(format_args!("the stream is created"));
        }
        sleep(Duration::from_secs(3)).await;
        let began = world.now();
        node.inbox.streams().seek(&stream, &group, Start::First).await.ok()?;
        world.trace(format_args!("the group of the stream is moved to the beginning"));
        world.history.borrow_mut().stream_sought.get_or_insert(began);
        Some(())
    }
}

impl Device for StreamOperator {
    fn name(&self) -> String {
        "operator of the stream".to_owned()
    }

    fn is_busy(&self, phase: Phase) -> bool {
        phase == Phase::Storm && self.0.history.borrow().stream_sought.is_none()
    }

    fn connect(&self) -> u64 {
        0
    }

    async fn session(self: Rc<Self>, node: Rc<Node>, _: u64) {
        let _ = self.work(&node).await;
    }
}

/// Worker that reads a page, takes some time for it, and then moves the positions.
pub(crate) struct StreamWorker {
    world: Rc<World>,
    number: u64,
    chance: RefCell<Chance>,
    connection: Cell<u64>,
}

impl StreamWorker {
    pub(crate) fn new(world: &Rc<World>, number: u64) -> Rc<Self> {
        let chance = RefCell::new(Chance::new(world.seed, &format!("worker {number} itself")));
        Rc::new(Self { world: Rc::clone(world), number, chance, connection: Cell::new(0) })
    }

    fn record(&self, partition: u8, Record { offset, time, message }: &Record) -> Option<()> {
        let (publisher, number) = std::str::from_utf8(&message.payload).ok()?.split_once(':')?;
        let (message, at) = ((publisher.parse().ok()?, number.parse().ok()?), self.world.now());
        self.world.history.borrow_mut().streamed.push(Streamed { message, place: (partition, *offset, time.0), at });
        Some(())
    }

    async fn work(&self, node: &Node, id: WorkerId, connection: u64) -> Option<()> {
        let ((stream, group), streams) = (stream_and_group()?, node.inbox.streams());
        streams.join(&stream, &group, (id, &ClientId::new(self.name()).ok()?), Start::First, None).await.ok()?;
        let mut cursors: Vec<_> = (0..PARTITIONS).map(Cursor::new).collect();
        while self.connection.get() == connection
            && self.world.phase() != Phase::Over
            && !self.chance.borrow_mut().one_in(30)
        {
            let mut progress = Vec::new();
            for cursor in &mut cursors {
                let read = Read {
                    stream: stream.id,
                    filter: group.filter.clone(),
                    worker: Some(Worker { group: group.name.clone(), id }),
                    start: Start::First,
                    cursors: vec![*cursor],
                    max_messages: 1000,
                    max_bytes: 1 << 20,
                    waits: false,
                    ignores_filter: false,
                };
                let Page::Parts(mut parts) = streams.read(&stream, read).await.ok()? else { return None };
                let part = parts.pop()?;
                part.records.iter().try_for_each(|record| self.record(cursor.partition, record))?;
                let releases = part.cursor.hold.is_some_and(|hold| hold.is_ending);
                progress.extend(
                    (releases || !part.records.is_empty()).then_some(Progress { cursor: part.cursor, releases }),
                );
                *cursor = part.cursor;
            }
            let pause = self.chance.borrow_mut().within(50..250);
            sleep(self.world.pause(pause)).await;
            streams.advance(&stream, &group, id, &progress, false).await.ok()?;
        }
        Some(())
    }
}

impl Device for StreamWorker {
    fn name(&self) -> String {
        format!("worker-{}", self.number)
    }

    fn is_busy(&self, _: Phase) -> bool {
        self.world.history.borrow().stream_created.is_some()
    }

    fn connect(&self) -> u64 {
        self.connection.set(self.connection.get() + 1);
        self.connection.get()
    }

    async fn session(self: Rc<Self>, node: Rc<Node>, connection: u64) {
        let id = WorkerId { run: node.run, number: connection << 8 | self.number };
        let _ = self.work(&node, id, connection).await;
        let Some((stream, group)) = stream_and_group() else { return };
        while self.world.phase() != Phase::Over
            && node.inbox.streams().advance(&stream, &group, id, &[], true).await.is_err()
        {
            sleep(Duration::from_secs(1)).await;
        }
    }
}
