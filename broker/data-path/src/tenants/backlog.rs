//! Keeps the backlog of a tenant short while other tenants have clients.
//!
//! The Raft log, the connection to another node and the mailbox of a shard are each one queue for all tenants. A tenant
//! that fills one of them delays the others by the time that its messages need. So the node reads more messages of a
//! tenant only while few of them wait. As in TCP Vegas, the limit grows while they pass quickly, and shrinks otherwise.
//!
//! Messages count with their *weight*, which grows with their receivers and their size.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Usual floor of the limit for commits. A range applies this many messages in about 2 ms, so an occasional longer wait
/// has another cause, such as a busy core, and a lower limit would only cost throughput.
pub(super) const COMMITS_MIN: u64 = 256;
/// Smallest limit for deliveries. A message to another node has the weight 1, but may have thousands of receivers
/// there.
pub(super) const DELIVERIES_MIN: u64 = 2;
/// Limit that a tenant gets without using it, as a multiple of the one with which it starts.
const UNUSED_FACTOR: u64 = 16;
const LIMIT_MAX: u64 = 16 * 1024;
/// Messages pass quickly if they need less than three times the shortest recent time, plus this. It is about
/// as long as a thread waits for a core on a busy machine, which a smaller backlog would not shorten.
const SLACK: Duration = Duration::from_millis(4);
/// Maximum growth of the limit while one backlog passes. It is the same for all tenants, and so two that flood get
/// equal limits (additive increase, multiplicative decrease).
const GROWTH: u64 = 96;
/// Time without a quick pass after which the floor is too high for this machine.
const STANDING: Duration = Duration::from_secs(1);
/// Period after which the shortest time is measured again.
const PERIOD: Duration = Duration::from_secs(10);
/// Time after which messages no longer count. A node that hangs, or a store without a leader, must not stop the other
/// messages of the tenant.
const COUNTS_FOR: Duration = Duration::from_millis(100);

/// Returns the weight of a message with this number of receivers and bytes.
pub(crate) fn weight(receivers: usize, bytes: usize) -> u64 {
    (receivers.max(1) + bytes / 1024) as u64
}

/// Returns the limit that replaces `limit` while the time of an empty queue is measured. It may be below the minimum.
fn probing(limit: u64) -> u64 {
    (limit / 8).max(DELIVERIES_MIN)
}

/// Messages of a tenant that wait in one kind of queue, and their limit.
#[derive(Debug)]
pub(crate) struct Backlog(Mutex<State>);

#[derive(Debug)]
struct State {
    limit: u64,
    limit_min: u64,
    /// Limit below which single slow passes don't push. It is `limit_min`, unless all passes are slow at that limit.
    floor: u64,
    /// Time since which all passes were slow at this floor.
    slow_since: Option<Instant>,
    /// Sum of the weights in `loads`.
    waiting: u64,
    /// Beginning and weight of each load from the number `first` on. The weight of a load that has passed is 0.
    loads: VecDeque<(Instant, u64)>,
    first: u64,
    /// Number of the first load that began after the limit was last lowered.
    lowered_at: u64,
    /// Shortest time of a load in this period and in the one before.
    shortest: [Duration; 2],
    period_ends: Option<Instant>,
}

/// Messages that entered a backlog together. They leave it when this is dropped.
#[derive(Debug)]
pub(crate) struct Load {
    backlog: Arc<Backlog>,
    ticket: Ticket,
}

#[derive(Clone, Copy, Debug)]
struct Ticket {
    number: u64,
    since: Instant,
    weight: u64,
    /// Whether the tenant used at least half of its limit. Otherwise the time says nothing about the limit.
    tests_limit: bool,
}

impl Drop for Load {
    fn drop(&mut self) {
        self.backlog.0.lock().leave(self.ticket, Instant::now());
    }
}

impl Backlog {
    /// Creates a backlog whose first messages measure how fast an empty queue is.
    pub(super) fn new(limit_min: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State::new(limit_min))))
    }

    /// Returns the weight that may enter now. It is none, or enough for a batch that is worth its cost.
    pub(crate) fn room(&self, now: Instant) -> u64 {
        let mut state = self.0.lock();
        state.room(now).next_multiple_of(state.limit_min.max(state.limit / 8).min(state.limit))
    }

    pub(crate) fn limit(&self) -> u64 {
        self.0.lock().limit
    }

    pub(crate) fn enter(self: &Arc<Self>, weight: u64) -> Load {
        Load { ticket: self.0.lock().enter(weight, Instant::now()), backlog: Arc::clone(self) }
    }
}

impl State {
    fn new(limit_min: u64) -> Self {
        let (limit, loads, shortest) = (probing(limit_min), VecDeque::new(), [COUNTS_FOR; 2]);
        let (floor, slow_since, period_ends) = (limit_min, None, None);
        Self { limit, limit_min, floor, slow_since, waiting: 0, loads, first: 0, lowered_at: 0, shortest, period_ends }
    }

    fn room(&mut self, now: Instant) -> u64 {
        let is_over = |(since, weight): &mut (Instant, u64)| *weight == 0 || *since + COUNTS_FOR <= now;
        while self.loads.front_mut().is_some_and(is_over) {
            self.waiting -= self.loads.pop_front().map_or(0, |(_, weight)| weight);
            self.first += 1;
        }
        self.limit.saturating_sub(self.waiting)
    }

    fn enter(&mut self, weight: u64, now: Instant) -> Ticket {
        self.room(now);
        let number = self.first + self.loads.len() as u64;
        self.loads.push_back((now, weight));
        self.waiting += weight;
        Ticket { number, since: now, weight, tests_limit: 2 * self.waiting >= self.limit }
    }

    fn leave(&mut self, Ticket { number, since, weight, tests_limit }: Ticket, now: Instant) {
        let index = number.checked_sub(self.first).and_then(|index| usize::try_from(index).ok());
        if let Some((_, weight)) = index.and_then(|index| self.loads.get_mut(index)) {
            self.waiting -= std::mem::take(weight);
        }
        let took = now.saturating_duration_since(since);
        if self.period_ends.is_none_or(|end| end <= now) {
            // A full queue would hide how fast an empty one is.
            if self.period_ends.is_some() && tests_limit {
                self.lower_to(probing(self.limit.max(self.limit_min)));
            }
            (self.shortest, self.period_ends) = ([COUNTS_FOR, self.shortest[0]], Some(now + PERIOD));
        }
        self.shortest[0] = self.shortest[0].min(took);
        let quick = 3 * self.shortest[0].min(self.shortest[1]) + SLACK;
        if number < self.lowered_at {
            // These messages say nothing about the new limit.
            return;
        }
        if took < quick && (tests_limit || self.limit < UNUSED_FACTOR * probing(self.limit_min)) {
            let growth = (self.limit / 8).clamp(1, GROWTH);
            self.limit = (self.limit + (growth * weight).div_ceil(self.limit).min(GROWTH)).min(LIMIT_MAX);
        } else if took >= quick && tests_limit {
            self.lower_to(if took < 4 * quick { self.limit * 7 / 8 } else { self.limit / 2 });
        }
        if took < quick {
            (self.floor, self.slow_since) = (self.limit.clamp(self.floor, self.limit_min), None);
        } else if tests_limit && *self.slow_since.get_or_insert(now) + STANDING <= now {
            (self.floor, self.slow_since) = ((self.floor * 7 / 8).max(probing(self.limit_min)), None);
        }
        self.limit = self.limit.max(self.floor);
    }

    fn lower_to(&mut self, limit: u64) {
        (self.limit, self.lowered_at) = (limit, self.first + self.loads.len() as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Floods a queue that needs `base` for an empty pass, and `each` more for each unit of weight in it. Returns the
    /// longest time of a pass in the last of 60 seconds, and the part of that second in which the queue worked.
    fn flood(base: Duration, each: Duration) -> (Duration, f64) {
        let (mut state, start) = (State::new(COMMITS_MIN), Instant::now());
        let (mut now, mut free_at, mut passing) = (start, start, VecDeque::new());
        let (last_second, mut longest, mut worked) = (start + Duration::from_secs(59), Duration::ZERO, Duration::ZERO);
        while now < last_second + Duration::from_secs(1) {
            while state.room(now) > 0 {
                free_at = free_at.max(now) + each * 16;
                passing.push_back((free_at + base, state.enter(16, now)));
            }
            let (at, ticket) = passing.pop_front().unwrap();
            now = at;
            state.leave(ticket, now);
            if now > last_second {
                (longest, worked) = (longest.max(now - ticket.since), worked + each * 16);
            }
        }
        (longest, worked.as_secs_f64())
    }

    #[test]
    fn a_flood_keeps_a_queue_busy_but_short() {
        for (base, each) in [(300, 10), (2000, 10), (10_000, 20), (2000, 100)] {
            let (base, each) = (Duration::from_micros(base), Duration::from_micros(each));
            let (longest, busy) = flood(base, each);
            assert!(longest < 4 * (base + each * 16) + 2 * SLACK && busy > 0.9, "{base:?}: {longest:?}, {busy}");
        }
    }

    #[test]
    fn messages_that_hang_stop_the_tenant_only_for_a_short_time() {
        let (mut state, now) = (State::new(COMMITS_MIN), Instant::now());
        let hanging = state.enter(COMMITS_MIN, now);
        assert_eq!([now, now + COUNTS_FOR].map(|at| state.room(at)), [0, probing(COMMITS_MIN)]);
        state.leave(hanging, now + 50 * COUNTS_FOR);
        assert_eq!(state.waiting, 0);
    }
}
