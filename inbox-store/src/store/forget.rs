//! Forgets messages from ended sessions in other ranges. A range remembers the numbers of the messages that it has got
//! from a session in another range, and the session's next message settles the earlier ones. After the last one, the
//! ranges have to ask whether the session still exists.

use super::ranges::Ranges;
use crate::command::KnownSource;
use inbox_api::InboxError;
use std::collections::BTreeSet;
use std::time::Duration;

/// Time between two rounds. A message is forgotten only after a whole round without news from its session, so that no
/// repetition is under way any more.
const EVERY: Duration = Duration::from_secs(3600);
/// Maximum number of sessions in one query and one command.
const AT_ONCE: usize = 4096;

/// Messages that each range knew in the last round.
#[derive(Default)]
pub(super) struct Forgetting(Vec<BTreeSet<KnownSource>>);

/// Forgets messages again and again, in the ranges that this node leads. Never returns.
pub(super) async fn run(ranges: Ranges) {
    let mut known = Forgetting::default();
    loop {
        tokio::time::sleep(EVERY).await;
        if let Err(error) = known.round(&ranges).await {
            tracing::debug!(%error, "can't forget the messages of ended sessions yet: {error}");
        }
    }
}

impl Forgetting {
    pub(super) async fn round(&mut self, ranges: &Ranges) -> Result<(), InboxError> {
        self.0.resize(ranges.all().len(), BTreeSet::new());
        let has_moved = ranges.all().iter().any(|range| range.follow_spreading().borrow().is_some());
        for (range, before) in ranges.all().iter().zip(&mut self.0) {
            let now = BTreeSet::from_iter(if range.leads() { range.sources() } else { Vec::new() });
            let mut ended: Vec<KnownSource> = now.intersection(before).copied().collect();
            *before = now;
            for (home, session_range) in ranges.all().iter().enumerate() {
                // The number of a session names its range, unless the session comes from a single range.
                let is_asked = |source: &KnownSource| has_moved || usize::from(source.0 as u8) == home;
                let (asked, others) = ended.into_iter().partition::<Vec<_>, _>(is_asked);
                ended = others;
                for sources in asked.chunks(AT_ONCE) {
                    let sessions = sources.iter().map(|source| source.0).collect();
                    let finished = session_range.are_finished(sessions).await?;
                    let finished = sources.iter().zip(finished).filter(|(_, is_finished)| *is_finished);
                    ended.extend(finished.map(|(source, _)| *source));
                }
            }
            for sources in ended.chunks(AT_ONCE) {
                range.forget(sources).await?;
            }
        }
        Ok(())
    }
}
