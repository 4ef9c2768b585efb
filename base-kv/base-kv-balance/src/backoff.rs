//! Computes how long a balancer waits before it repeats a command that was refused. Each pause is twice as long as the
//! one before.

use std::collections::BTreeMap;
use std::time::Duration;

const FIRST: Duration = Duration::from_millis(500);
const LONGEST: Duration = Duration::from_secs(30);
/// Maximum number of refused commands that are remembered. Beyond it, the command whose pause ends first is forgotten.
const KEYS_MAX: usize = 1024;

/// Pauses before refused commands are repeated. The key identifies the command. The first pause is half a second, and
/// each further one is twice as long, up to 30 s.
#[derive(Debug, Clone)]
pub(crate) struct Backoff<K>(BTreeMap<K, (Duration, Duration)>);

impl<K> Default for Backoff<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Backoff<K> {
    pub(crate) fn refused(&mut self, now: Duration, key: K) {
        let pause = self.0.get(&key).map_or(FIRST, |(_, pause)| (*pause * 2).min(LONGEST));
        if self.0.len() >= KEYS_MAX
            && let Some(oldest) = self.0.iter().min_by_key(|(_, (until, _))| *until).map(|(key, _)| key.clone())
        {
            self.0.remove(&oldest);
        }
        self.0.insert(key, (now + pause, pause));
    }

    pub(crate) fn accepted(&mut self, key: &K) {
        self.0.remove(key);
    }

    /// Returns the time until the command `key` may be repeated, or `None` if it may be repeated now.
    pub(crate) fn wait(&self, now: Duration, key: &K) -> Option<Duration> {
        let (until, _) = self.0.get(key)?;
        until.checked_sub(now).filter(|left| !left.is_zero())
    }
}
