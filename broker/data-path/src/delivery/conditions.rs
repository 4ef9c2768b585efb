//! The conditions that are set on this node, such as `Drained`. `management/src/conditions.rs` says what each blocks.

use super::gate::Entrance;
use super::lease::Lease;
use base_types::Clock;
use management::model::Alarm;
use management::{Activity, Condition};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Time after which a waiting task checks the lease again, whose changes wake nobody.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

const _: () = {
    let mut index = u64::BITS as usize;
    while index < Condition::ALL.len() {
        assert!(Condition::ALL[index].row().blocks.is_empty(), "move conditions that block an activity up the table");
        index += 1;
    }
};

/// Returns the bit of a condition, or 0 after the first 64 in the table.
const fn bit(condition: Condition) -> u64 {
    if (condition as u32) < u64::BITS { 1 << condition as u32 } else { 0 }
}

/// Set of conditions. Reading those that block an activity takes no lock.
pub struct Conditions {
    bits: AtomicU64,
    /// Conditions that are set, each with its specific cause if it has one.
    causes: watch::Sender<BTreeMap<Condition, Option<String>>>,
    /// Decides [`Condition::NoLease`]. It has no bit, because it must begin on time even if this process was suspended.
    pub lease: Lease,
}

impl Conditions {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { bits: AtomicU64::new(0), causes: watch::Sender::default(), lease: Lease::new(clock) }
    }

    /// Begins or ends a condition. Returns whether that is a change.
    pub fn set(&self, condition: Condition, holds: bool) -> bool {
        self.change(condition, holds.then_some(None))
    }

    /// Begins a condition with a more specific cause than the table has.
    pub fn set_because(&self, condition: Condition, cause: String) {
        self.change(condition, Some(Some(cause)));
    }

    fn change(&self, condition: Condition, cause: Option<Option<String>>) -> bool {
        self.causes.send_if_modified(|causes| {
            let holds = cause.is_some();
            let held = match cause {
                Some(cause) => causes.insert(condition, cause),
                None => causes.remove(&condition),
            };
            self.bits.store(causes.keys().map(|it| bit(*it)).sum(), Ordering::Release);
            held.is_some() != holds
        })
    }

    #[inline]
    fn current(&self) -> u64 {
        self.bits.load(Ordering::Acquire) | if self.lease.has_ended() { bit(Condition::NoLease) } else { 0 }
    }

    pub fn has(&self, condition: Condition) -> bool {
        match bit(condition) {
            0 => self.causes.borrow().contains_key(&condition),
            bit => self.current() & bit != 0,
        }
    }

    /// Returns the first condition that blocks an activity.
    #[inline]
    pub(crate) fn blocking(&self, activity: Activity) -> Option<Condition> {
        Self::first_blocking(self.current(), activity)
    }

    /// Returns the first condition that keeps a bridge from connecting. Bridges subscribe before a start, a restore
    /// or an import ends.
    pub(crate) fn blocking_bridges(&self) -> Option<Condition> {
        let exempt = bit(Condition::Starting) | bit(Condition::Restoring) | bit(Condition::AwaitingImport);
        Self::first_blocking(self.current() & !exempt, Activity::Connect)
    }

    /// Returns the first condition that blocks the messages of an entrance.
    #[inline]
    pub(crate) fn blocking_entrance(&self, entrance: Entrance) -> Option<Condition> {
        let (activity, exempt) = match entrance {
            Entrance::Mqtt | Entrance::Http => (Activity::Publish, 0),
            Entrance::Will => (Activity::Will, 0),
            Entrance::Import => (Activity::Publish, bit(Condition::AwaitingImport)),
        };
        Self::first_blocking(self.current() & !exempt, activity)
    }

    #[inline]
    fn first_blocking(mut bits: u64, activity: Activity) -> Option<Condition> {
        while bits != 0 {
            let condition = Condition::ALL[bits.trailing_zeros() as usize];
            if condition.blocks(activity) {
                return Some(condition);
            }
            bits &= bits - 1;
        }
        None
    }

    /// Returns whether the first condition that blocks an activity is about to end.
    pub(crate) fn blocks_briefly(&self, activity: Activity) -> bool {
        self.blocking(activity).is_some_and(|condition| condition.row().is_brief)
    }

    /// Waits until `is_true` returns true for this set.
    pub(crate) async fn until(&self, is_true: impl Fn(&Self) -> bool) {
        let mut changes = self.causes.subscribe();
        while !is_true(self) {
            drop(tokio::time::timeout(LEASE_POLL_INTERVAL, changes.changed()).await);
        }
    }

    /// Returns an alarm for each current condition.
    pub fn alarms(&self) -> Vec<Alarm> {
        let (bits, causes) = (self.current(), self.causes.borrow());
        let current = Condition::ALL.iter().filter(|it| bits & bit(**it) != 0 || causes.contains_key(*it));
        current
            .map(|it| causes.get(it).cloned().flatten().map_or_else(|| it.alarm(), |cause| it.because(cause)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::SystemClock;

    #[test]
    fn the_first_condition_that_blocks_an_activity_is_reported() {
        let conditions = Conditions::new(Arc::new(SystemClock));
        assert!(conditions.set(Condition::Restoring, true) && !conditions.set(Condition::Restoring, true));
        conditions.set(Condition::Drained, true);
        assert_eq!(conditions.blocking(Activity::Connect), Some(Condition::Drained));
        assert_eq!(conditions.blocking(Activity::Publish), Some(Condition::Restoring));
        assert_eq!(conditions.blocking(Activity::Health), None);
        conditions.set(Condition::Restoring, false);
        assert_eq!(conditions.blocking(Activity::Publish), None);
        conditions.lease.require(Duration::ZERO, Duration::from_secs(30));
        assert_eq!(conditions.blocking(Activity::Publish), Some(Condition::NoLease));
    }

    #[test]
    fn each_condition_of_the_table_can_be_set_alone() {
        for &condition in Condition::ALL {
            let conditions = Conditions::new(Arc::new(SystemClock));
            conditions.set(condition, true);
            assert_eq!(Vec::from_iter(Condition::ALL.iter().filter(|it| conditions.has(**it))), [&condition]);
            assert_eq!(Vec::from_iter(conditions.alarms().iter().map(Alarm::condition)), [condition]);
        }
    }
}
