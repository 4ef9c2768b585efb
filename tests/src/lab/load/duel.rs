//! Connections that compete for a client id.

use super::subscriber::deliver;
use super::{Actor, ClientStates, Identity, Io, LinkRequest, Phase, millis};
use crate::answer;
use crate::lab::checker::Event;
use crate::wire::{self, Incoming};
use std::cell::RefCell;
use std::rc::Rc;

/// One of two connections at different nodes that compete for the same client id.
pub(super) struct CompetingClient {
    side: usize,
    shared: Rc<RefCell<Shared>>,
}

struct Shared {
    run: u32,
    id: usize,
    sink: usize,
    cast: ClientStates,
    sides: [Side; 2],
    /// Competing client that the broker accepted last. Packets for the other client are ignored.
    newest: usize,
    subscribed: bool,
    round: Round,
}

impl Shared {
    fn subscribe(&self, io: &mut Io<'_>) {
        let filter = format!("lab/{}/{}/#", self.run, self.id % self.cast.publishers.max(1));
        wire::subscribe(io.out, io.level, 1, &[(filter, 2)]);
    }
}

#[derive(Clone, Copy, Default)]
struct Side {
    online: bool,
    /// Whether the client has been connected in this round of the competition.
    decided: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    /// Neither of the competing clients connects before this time.
    Pause(u64),
    /// Both competing clients connect. The round began at this time.
    Fight(u64),
}

/// Longest time that an older connection may stay open beside a newer one.
const BOUND: u64 = millis(2_000);
/// Longest time until both competing clients have been connected. Nodes may hang and ranges may lack a leader
/// meanwhile.
const TIMEOUT: u64 = millis(10_000);

pub(super) fn pair(run: u32, id: usize, sink: usize, cast: ClientStates) -> [CompetingClient; 2] {
    let shared = Rc::new(RefCell::new(Shared {
        run,
        id,
        sink,
        cast,
        sides: [Side::default(); 2],
        newest: 0,
        subscribed: false,
        round: Round::Fight(0),
    }));
    [0, 1].map(|side| CompetingClient { side, shared: Rc::clone(&shared) })
}

impl Actor for CompetingClient {
    fn identity(&mut self) -> Identity {
        let shared = self.shared.borrow();
        Identity {
            client_id: format!("lab-{}-duel-{}", shared.run, shared.id),
            persistent: true,
            ..Identity::default()
        }
    }

    fn connected(&mut self, session_present: bool, _: u16, io: &mut Io<'_>) {
        let shared = &mut *self.shared.borrow_mut();
        shared.sides[self.side] = Side { online: true, decided: true };
        shared.newest = self.side;
        io.see(Event::Connected { sink: shared.sink, session_present });
        if !shared.subscribed {
            shared.subscribe(io);
        }
    }

    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>) {
        let shared = &mut *self.shared.borrow_mut();
        match incoming {
            Incoming::SubAck(_, [..0x80]) => shared.subscribed = true,
            // The load may begin while the subscription routes have no leader.
            Incoming::SubAck(..) => shared.subscribe(io),
            _ => {}
        }
        if shared.newest == self.side {
            answer(incoming, io.out);
            deliver(shared.run, shared.sink, shared.cast, incoming, io);
        }
    }

    fn disconnected(&mut self, io: &mut Io<'_>) {
        let shared = &mut *self.shared.borrow_mut();
        shared.sides[self.side].online = false;
        // The client does not reconnect automatically, because that would take the client id over again.
        if shared.subscribed && io.phase < Phase::Drain {
            io.wish = LinkRequest::Break;
        }
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        let shared = &mut *self.shared.borrow_mut();
        let alive = shared.sides.iter().filter(|side| side.online).count();
        if io.phase == Phase::SetUp || io.phase == Phase::Drain {
            // One connection is enough to subscribe, and to fetch the messages at the end.
            io.wish = match self.side {
                0 if !io.online => LinkRequest::Come(io.node),
                1 => LinkRequest::Break,
                _ => LinkRequest::Nothing,
            };
            return;
        }
        match shared.round {
            Round::Pause(until) if io.at > until && io.phase == Phase::Play => {
                shared.round = Round::Fight(io.at);
                // Usually one client is still online, and the other one takes its client id over. In one of three
                // rounds neither client is online, and both connect.
                for side in &mut shared.sides {
                    side.decided = side.online;
                }
            }
            Round::Fight(since) => {
                let decided = shared.sides.iter().all(|side| side.decided);
                if !shared.sides[self.side].decided && !io.online {
                    io.wish = LinkRequest::Come((shared.id + self.side + io.random.below(2) as usize) % io.nodes);
                }
                let over = decided && alive == 1 && io.at > since + millis(50);
                if over || io.at > since + if decided { BOUND } else { TIMEOUT } {
                    // Right after a fault, it is no error that neither client is connected.
                    if alive > 0 || io.calm {
                        io.see(Event::Owners { client: shared.id, alive });
                    }
                    let breaks = io.random.below(3) == 0;
                    shared.round = Round::Pause(io.at + millis(100 + io.random.below(200)));
                    if breaks && io.online {
                        io.wish = LinkRequest::Break;
                    }
                }
            }
            Round::Pause(_) => {}
        }
    }

    fn is_done(&self, phase: Phase) -> bool {
        let shared = self.shared.borrow();
        match phase {
            Phase::SetUp | Phase::Drain => shared.subscribed && (self.side == 1 || shared.sides[0].online),
            Phase::Settle => matches!(shared.round, Round::Pause(_)),
            Phase::Play => true,
        }
    }
}
