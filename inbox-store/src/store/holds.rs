//! Keeps a message that has reached a queue in another range in its old queue too. Backups and standby regions copy
//! each range on its own, and could otherwise miss the message in both.

use super::InboxStore;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use std::sync::OnceLock;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

type AwaitStandbys = Box<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(super) struct Holds {
    /// End of the time that a backup has asked for.
    until: Mutex<Option<Instant>>,
    standbys: OnceLock<AwaitStandbys>,
}

impl Holds {
    /// Waits until a message that its new range has committed may be deleted from the old one.
    pub(super) async fn wait(&self) {
        if let Some(await_standbys) = self.standbys.get() {
            await_standbys().await;
        }
        let until = *self.until.lock();
        if let Some(until) = until.filter(|until| Instant::now() < *until) {
            sleep_until(until).await;
        }
    }
}

impl InboxStore {
    /// Keeps this node from changing [`Self::handovers`] for a while. Messages still reach their new queues, but stay
    /// in the old ones too.
    pub fn hold_handovers(&self, time: Duration) {
        if let Some(spread) = self.spread_now() {
            *spread.spreader.holds.until.lock() = Some(Instant::now() + time);
        }
    }

    /// Sets the function that waits until the standby regions have all changes to sessions that were committed before
    /// its call. Only the first call has an effect.
    pub fn await_standbys_with(&self, wait: impl Fn() -> BoxFuture<'static, ()> + Send + Sync + 'static) {
        if let Some(spread) = &self.spread {
            drop(spread.spreader.holds.standbys.set(Box::new(wait)));
        }
    }
}
