//! Clients of the fault laboratory that read a stream.

use super::subscriber::deliver;
use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::{Event, Holder, Loss};
use crate::wire::{self, Incoming};

/// Worker of a group, or a client that reads the whole stream at the end of a run.
pub(super) struct Worker {
    run: u32,
    sink: usize,
    cast: ClientStates,
    /// Number of the worker; `None` without a group. Worker 0 has a persistent session, and worker 1 changes its node.
    number: Option<usize>,
    stream: String,
    filter: String,
    is_subscribed: bool,
    subscribes: u64,
    moves: u64,
}

impl Worker {
    pub(super) fn new(run: u32, sink: usize, cast: ClientStates, stream: &str, number: Option<usize>) -> Self {
        let filter = format!("$share/stream:{stream}{}/lab/{run}/#", if number.is_some() { ":workers" } else { "" });
        Self {
            run,
            sink,
            cast,
            number,
            stream: stream.to_owned(),
            filter,
            is_subscribed: false,
            subscribes: u64::MAX,
            moves: u64::MAX,
        }
    }
}

/// Returns which of 16 partitions has the messages of a client. The hash is part of the stored format.
fn partition_of(client_id: &str) -> u64 {
    let fnv = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    client_id.bytes().fold(0xcbf2_9ce4_8422_2325, fnv).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 60
}

/// Returns the client id under which the session store keeps the partition with the messages of a publisher.
pub(in crate::lab) fn partition_id(stream: &str, publisher: &str) -> String {
    format!("$stream/{stream}/{:02o}", partition_of(publisher))
}

impl Actor for Worker {
    fn identity(&mut self) -> Identity {
        let name = self.number.map_or("reader".to_owned(), |number| format!("worker-{number}"));
        Identity {
            client_id: format!("lab-{}-{name}", self.run),
            persistent: self.number == Some(0),
            ..Identity::default()
        }
    }

    fn connected(&mut self, session_present: bool, _: u16, io: &mut Io<'_>) {
        io.see(Event::Connected { sink: self.sink, session_present });
        self.is_subscribed &= session_present;
        self.subscribes = if self.is_subscribed { u64::MAX } else { io.at };
        self.moves = io.at + millis(3_000 + io.random.below(5_000));
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        deliver(self.run, self.sink, self.cast, incoming, io);
        match incoming {
            Incoming::SubAck(_, [..0x80]) => self.is_subscribed = true,
            Incoming::SubAck(..) => self.subscribes = io.at + millis(500),
            _ => {}
        }
        answer(incoming, io.out);
    }

    fn learn_of(&mut self, loss: &Loss, io: &mut Io<'_>) {
        if loss.empties(&self.identity().client_id) {
            (self.is_subscribed, self.subscribes) = (false, io.at);
        }
        for publisher in 0..self.cast.publishers {
            let uses_http = self.cast.http && publisher + 1 == self.cast.publishers;
            let key = if uses_http { String::new() } else { format!("lab-{}-publisher-{publisher}", self.run) };
            if loss.empties(&partition_id(&self.stream, &key)) {
                io.see(Event::Emptied(Holder::Partition(publisher)));
            }
        }
    }

    fn disconnected(&mut self, _: &mut Io<'_>) {}

    fn tick(&mut self, io: &mut Io<'_>) {
        if io.online && io.at >= self.subscribes && (self.number.is_some() || io.phase == Phase::Drain) {
            self.subscribes = u64::MAX;
            wire::subscribe(io.out, io.level, 1, &[(&self.filter, 1)]);
        } else if io.online && io.at >= self.moves && self.number == Some(1) && io.phase == Phase::Play {
            (self.moves, io.wish) = (u64::MAX, LinkRequest::Hop);
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        phase != Phase::Drain || self.is_subscribed
    }
}
