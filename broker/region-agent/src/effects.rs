//! Runs the effects of the state machine. One that fails is returned again by the next step.

use crate::agent::{Agent, Site};
use crate::{MOVE_SECS, SESSIONS};
use base_kv::ExecuteError;
use base_kv_api::KvError;
use base_kv_api::balance::Landscape;
use base_region::{Effect, Event, Promotion, Record, Source};
use inbox_api::InboxError;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// Pause after an effect has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for which a node waits for gossip about the promoted ranges of the sessions.
const GOSSIP_WAIT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
enum EffectError {
    #[error("can't promote range {0} {1}: {2}")]
    Promote(String, u64, ExecuteError),
    #[error("can't defer the wills in range {SESSIONS} {0}: {1}")]
    Prepare(u64, InboxError),
    #[error(transparent)]
    Storage(#[from] KvError),
}

fn of_sessions(promotion: &Promotion) -> impl Iterator<Item = &Source> {
    promotion.copy.sources.iter().filter(|source| source.holding.store == SESSIONS)
}

impl Agent {
    pub(crate) async fn run_effects(&self, site: &impl Site) {
        let mut due = self.due.subscribe();
        while due.changed().await.is_ok() {
            let (record, effects) = due.borrow_and_update().clone();
            let mut trouble = None;
            for effect in effects {
                trouble = self.run_effect(site, &record, effect).await.err().map(|it| it.to_string()).or(trouble);
            }
            let before = std::mem::replace(&mut *self.trouble.lock(), trouble.clone());
            if let Some(trouble) = trouble {
                if before.is_none_or(|before| before != trouble) {
                    warn!("the promotion waits for this node, which keeps trying: {trouble}");
                }
                sleep(RETRY_DELAY).await;
            }
            // These were returned before the others were done.
            due.mark_unchanged();
        }
    }

    async fn run_effect(&self, site: &impl Site, record: &Record, effect: Effect) -> Result<(), EffectError> {
        let (host, inbox, term) = (&self.parts.host, &self.parts.inbox, record.term);
        if host.term() != term {
            return Ok(());
        }
        match (effect, &record.promotion) {
            (Effect::Commit(plan), _) => {
                if let Err(error) = site.commit(&record.committing(plan)).await {
                    debug!(%error, "can't commit the roster of the regions yet");
                }
                self.follow_committed(site).await;
            }
            (Effect::Promote(source), Some(promotion)) => {
                let (store, id) = (&source.holding.store, source.holding.range.id);
                // The report that asked for this may be older than the last effect.
                if host.replicas(store).iter().all(|replica| replica.range.id != id) {
                    let report = host.take_over(term, promotion, &source).await;
                    site.promoted(report.map_err(|error| EffectError::Promote(store.clone(), id, error))?);
                }
            }
            (Effect::Prepare, Some(promotion)) => {
                for source in of_sessions(promotion).filter(|source| source.node == self.me()) {
                    let (id, unused) = (source.holding.range.id, host.new_creation().await?);
                    let opened = inbox.take_over(id, promotion.copy.division, unused, MOVE_SECS).await;
                    opened.map_err(|error| EffectError::Prepare(id, error))?;
                }
                self.observe(Event::Prepared(term)).await;
            }
            (Effect::Enter, Some(promotion)) => {
                host.archive_frozen(term, promotion).await?;
                inbox.enter_term(promotion.copy.division);
                // The node tells from the ranges that it sees where the sessions are.
                let shows_all = |landscape: Landscape| {
                    let replicas = || landscape.nodes.values().flat_map(|node| &node.replicas);
                    of_sessions(promotion).all(|source| replicas().any(|it| it.range.id == source.holding.range.id))
                };
                let seen = async {
                    while !site.landscape(SESSIONS).is_none_or(shows_all) {
                        sleep(POLL_INTERVAL).await;
                    }
                };
                drop(timeout(GOSSIP_WAIT, seen).await);
                self.waiting.lock().entered_at = Some(tokio::time::Instant::now());
                self.observe(Event::Entered(term)).await;
            }
            (Effect::Promote(_) | Effect::Prepare | Effect::Enter, None) => {}
        }
        Ok(())
    }
}
