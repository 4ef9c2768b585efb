//! Reports when the stores keep clients of this node waiting, as in an overloaded cluster.

use hermod_data_path::delivery::node::Node;
use management::Condition;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Number of checks that must find a late request. A failover is over sooner.
const LATE_CHECKS: u32 = 7;
/// Number of checks in a row without one that end a stall. A client that gives up needs a moment to be late again.
const QUIET_CHECKS: u32 = 2;

/// Sets and clears [`Condition::CommitsStalled`], until `stop`.
pub(super) async fn run(node: Arc<Node>, stop: CancellationToken) {
    let mut stall = Stall::default();
    while stop.run_until_cancelled(tokio::time::sleep(CHECK_EVERY)).await.is_some() {
        node.conditions.set(Condition::CommitsStalled, stall.check(node.commits_are_stalled()));
    }
}

/// Results of the checks since a stall has begun.
#[derive(Default)]
struct Stall {
    late: u32,
    quiet: u32,
}

impl Stall {
    /// Records a check, and returns whether to report the stall.
    fn check(&mut self, is_late: bool) -> bool {
        self.late = self.late.saturating_add(is_late.into());
        self.quiet = if is_late { 0 } else { self.quiet + 1 };
        if self.quiet == QUIET_CHECKS {
            *self = Self::default();
        }
        self.late >= LATE_CHECKS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_outlasts_a_single_quiet_second() {
        let reports = |checks: &str| -> String {
            let mut stall = Stall::default();
            checks.chars().map(|check| if stall.check(check == 'x') { '!' } else { '.' }).collect()
        };
        assert_eq!(reports("xxxxxx..xxxxxx"), "..............");
        assert_eq!(reports("xxx.xxxx.x..x"), ".......!!!!..");
    }
}
