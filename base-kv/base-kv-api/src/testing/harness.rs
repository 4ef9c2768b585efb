//! A test harness that finds state machines (coprocessors) that are not deterministic.

use super::MemSpace;
use crate::{ApplyCx, Coproc, Overlay};
use base_types::WallMs;
use bytes::Bytes;

/// A test harness that checks whether a coprocessor is deterministic. Two replicas apply every command, and the harness
/// compares their replies and their keys.
///
/// The second replica is created again from its keys before every batch. So the harness also finds indexes that `reset`
/// does not rebuild. [`CoprocHarness::check`] replays all commands in batches of other sizes. A difference causes a
/// panic, so use this in tests only.
pub struct CoprocHarness<C> {
    make: Box<dyn Fn() -> C>,
    first: Replica<C>,
    second: Replica<C>,
    applied: Vec<(WallMs, Vec<Bytes>)>,
}

struct Replica<C> {
    coproc: C,
    space: MemSpace,
}

impl<C: Coproc> Replica<C> {
    fn over(space: MemSpace, mut coproc: C) -> Self {
        if let Err(error) = coproc.reset(&space) {
            panic!("reset: {error}");
        }
        Self { coproc, space }
    }

    /// Applies several log entries as one batch: their writes become visible together, and `applied` runs once.
    fn apply(&mut self, first_index: u64, entries: &[(WallMs, Vec<Bytes>)]) -> Vec<Bytes> {
        let mut overlay = Overlay::new(&self.space);
        let mut replies = Vec::new();
        for ((stamped, commands), index) in entries.iter().zip(first_index..) {
            for (command, position) in commands.iter().zip(0..) {
                let cx = ApplyCx { index, position, stamped: *stamped, counts: true };
                match self.coproc.mutate(&cx, command, &mut overlay) {
                    Ok(reply) => replies.push(reply),
                    Err(error) => panic!("mutate at {index}.{position}: {error}"),
                }
            }
        }
        let writes = overlay.into_writes();
        self.space.write(&writes);
        self.coproc.applied();
        replies
    }
}

impl<C: Coproc> CoprocHarness<C> {
    /// Creates a harness without keys. `make` returns a new coprocessor for each replica. The coprocessors must not
    /// share indexes or notifiers, because the comparison would then find no difference.
    #[must_use]
    pub fn new(make: impl Fn() -> C + 'static) -> Self {
        let fresh = |coproc| Replica::over(MemSpace::default(), coproc);
        Self { first: fresh(make()), second: fresh(make()), applied: Vec::new(), make: Box::new(make) }
    }

    /// Applies one command as a log entry of its own and returns its reply.
    pub fn apply(&mut self, stamped: WallMs, command: impl Into<Bytes>) -> Bytes {
        self.batch(stamped, vec![command.into()]).into_iter().next().unwrap_or_default()
    }

    /// Applies several commands as one log entry and returns their replies.
    pub fn batch(&mut self, stamped: WallMs, commands: Vec<Bytes>) -> Vec<Bytes> {
        let entry = [(stamped, commands)];
        let index = self.applied.len() as u64 + 1;
        let space = std::mem::take(&mut self.second.space);
        self.second = Replica::over(space, (self.make)());
        let replies = self.first.apply(index, &entry);
        assert_eq!(replies, self.second.apply(index, &entry), "replies differ at entry {index}");
        self.same(&self.second.space, "a replica recreated from its keys");
        self.applied.extend(entry);
        replies
    }

    /// Replays all commands in batches of other sizes and compares the resulting keys.
    pub fn check(&self) {
        for size in [1, 3, usize::MAX] {
            let mut replica = Replica::over(MemSpace::default(), (self.make)());
            let mut index = 1;
            for entries in self.applied.chunks(size) {
                replica.apply(index, entries);
                index += entries.len() as u64;
            }
            self.same(&replica.space, "a replay");
        }
    }

    /// Returns the coprocessor of the first replica, which stays the same for all batches.
    #[must_use]
    pub fn coproc(&self) -> &C {
        &self.first.coproc
    }

    /// Returns the keys of the first replica.
    #[must_use]
    pub fn space(&self) -> &MemSpace {
        &self.first.space
    }

    fn same(&self, other: &MemSpace, what: &str) {
        if let Some((mine, theirs)) = difference(&self.first.space, other) {
            panic!("{what} has different keys: {theirs:?} instead of {mine:?}");
        }
    }
}

type Pair = Option<(Bytes, Bytes)>;

fn difference(a: &MemSpace, b: &MemSpace) -> Option<(Pair, Pair)> {
    let own = |pair: Option<(&Bytes, &Bytes)>| pair.map(|(k, v)| (k.clone(), v.clone()));
    let (mut a, mut b) = (a.pairs(), b.pairs());
    loop {
        match (a.next(), b.next()) {
            (None, None) => return None,
            (x, y) if x == y => {}
            (x, y) => return Some((own(x), own(y))),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::{KvError, KvRead, KvSpace};

    /// A coprocessor whose commands are keys. It counts how often it received each key.
    #[derive(Default)]
    pub(crate) struct Counter {
        /// Counter that is wrongly kept outside the keys, so that the harness has a fault to find.
        forgetful: Option<u64>,
    }

    impl Coproc for Counter {
        fn mutate(&mut self, _: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
            let mut count = match space.get(command)? {
                Some(text) => String::from_utf8_lossy(&text).parse().unwrap_or(0),
                None => 0u64,
            } + 1;
            if let Some(hidden) = &mut self.forgetful {
                *hidden += 1;
                count = *hidden;
            }
            space.put(command, count.to_string().as_bytes());
            Ok(count.to_string().into())
        }

        fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
            Ok(())
        }
    }

    #[test]
    fn a_deterministic_coproc_passes() {
        let mut harness = CoprocHarness::new(Counter::default);
        for n in 0..10u8 {
            harness.batch(WallMs(u64::from(n)), vec![vec![n % 3].into(), vec![n].into()]);
        }
        harness.check();
        assert_eq!(harness.space().len(), 10);
    }

    #[test]
    #[should_panic(expected = "replies differ at entry 2")]
    fn state_outside_the_keys_is_found() {
        let mut harness = CoprocHarness::new(|| Counter { forgetful: Some(0) });
        harness.apply(WallMs(0), &b"a"[..]);
        harness.apply(WallMs(0), &b"a"[..]);
    }
}
