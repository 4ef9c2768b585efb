//! Orders the undoing of a node's recoveries: the route store returns to the quorum's history first.
//!
//! The route store has the users, bans and tenants. While it is the recovered one, it confirms the access of clients
//! that the quorum has revoked, so they must not reach the quorum's sessions and retained messages (P8, P13).

use crate::delivery::confirmation::CLIENT_TIMEOUT;
use base_kv_api::RangeClient;
use base_kv_api::balance::Command;
use tokio::time::timeout;

/// Name of the route store.
pub(super) const ROUTES: &str = "dist";

/// Returns why a command of `store` has to wait for the route store, whose range is `routes`. Only the undoing of a
/// recovery ever waits, and not for a recovery of the route store that stands.
pub(super) async fn objection(store: &str, command: &Command, routes: &dyn RangeClient) -> Option<String> {
    if store == ROUTES || !matches!(command, Command::GiveBack { .. }) {
        return None;
    }
    if let Some(recovered) = routes.lineage().filter(|group| group.recovered_at().is_some())
        && routes.is_outlasted(recovered).await
    {
        return Some(format!("this node first has to undo the recovery of the route store, {recovered}"));
    }
    // The route store may have returned a moment ago. Either it gets the quorum's access changes now, or the last
    // confirmation of the recovered one lapses.
    _ = timeout(CLIENT_TIMEOUT, routes.ready()).await;
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sessions::SESSIONS;
    use async_trait::async_trait;
    use base_kv_api::{KvError, KvRead, MutateError, MutateFuture, RangeId, ReplicaId};
    use base_types::{NodeId, WallMs};
    use bytes::Bytes;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    const ORIGINAL: RangeId = RangeId { id: 0, lineage: 1, epoch: 1 };
    const CATCH_UP: Duration = Duration::from_millis(30);
    const NEVER: Duration = Duration::from_secs(3600);

    struct Routes {
        id: Option<RangeId>,
        is_outlasted: bool,
        catch_up: Duration,
    }

    #[async_trait]
    impl RangeClient for Routes {
        fn mutate(&self, _: Bytes) -> MutateFuture {
            Box::pin(std::future::ready(Err(MutateError::NoLeader)))
        }

        fn read(&self, _: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
            Ok(())
        }

        async fn linearize(&self) -> Result<(), MutateError> {
            Err(MutateError::NoLeader)
        }

        async fn ready(&self) {
            sleep(self.catch_up).await;
        }

        fn lineage(&self) -> Option<RangeId> {
            self.id
        }

        async fn is_outlasted(&self, recovered: RangeId) -> bool {
            self.is_outlasted && self.id == Some(recovered)
        }
    }

    fn recovered() -> RangeId {
        ORIGINAL.recovered(WallMs(1_800_000_000_000), 0, 1)
    }

    fn give_back() -> Command {
        let leader = (ReplicaId::default(), NodeId(2));
        Command::GiveBack { range: recovered(), config: 1, earlier: ORIGINAL, leader }
    }

    /// Returns after which time a command may be carried out, or `None` if it is refused.
    async fn delay(store: &str, command: Command, routes: &Routes) -> Option<Duration> {
        let began = Instant::now();
        objection(store, &command, routes).await.is_none().then(|| began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn an_outlasted_route_store_holds_back_only_the_undoing_of_other_recoveries() {
        let routes = Routes { id: Some(recovered()), is_outlasted: true, catch_up: NEVER };
        for store in ["retain", SESSIONS] {
            assert_eq!(delay(store, give_back(), &routes).await, None);
            assert_eq!(delay(store, Command::Bootstrap { id: 0 }, &routes).await, Some(Duration::ZERO));
        }
        assert_eq!(delay(ROUTES, give_back(), &routes).await, Some(Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn other_stores_return_once_a_route_store_that_stays_has_caught_up() {
        for id in [ORIGINAL, recovered()] {
            let routes = Routes { id: Some(id), is_outlasted: false, catch_up: CATCH_UP };
            let waited = delay("retain", give_back(), &routes).await.unwrap();
            assert!((CATCH_UP..CLIENT_TIMEOUT).contains(&waited), "{waited:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_route_store_without_a_replica_or_leader_delays_other_stores_only_until_confirmations_lapse() {
        for id in [None, Some(ORIGINAL)] {
            let routes = Routes { id, is_outlasted: false, catch_up: NEVER };
            let waited = delay("retain", give_back(), &routes).await.unwrap();
            assert!((CLIENT_TIMEOUT..CLIENT_TIMEOUT * 2).contains(&waited), "{waited:?}");
        }
    }
}
