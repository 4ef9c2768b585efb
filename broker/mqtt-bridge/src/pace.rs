//! Flow control toward the receiving broker: the rate limit, the window, the backoff and the PUBACK deadline.

use std::num::NonZeroU32;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of messages from the oldest unacknowledged one to the newest that was sent.
pub(crate) const WINDOW_MAX: usize = 100;
/// Time without a failure after which the window doubles. It is longer than the period of usual rate limits, so that a
/// bridge at the limit stays at one message, which nothing can overtake.
const WIDENS_AFTER: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// Time limit for the PUBACK of the oldest in-flight message. It doubles each time it passes, so that a large message
/// gets through a slow link.
const DEADLINE_MIN: Duration = Duration::from_secs(15);
const DEADLINE_MAX: Duration = Duration::from_secs(240);
/// Lateness of a timer that the rate limit makes up for.
const TIMER_SLACK: Duration = Duration::from_millis(2);

pub(crate) struct Pace {
    /// Time between two messages at the rate limit.
    interval: Duration,
    not_before: Instant,
    window: usize,
    /// Earliest time at which the window doubles.
    widens_at: Instant,
    backoff: Duration,
    deadline: Duration,
    /// Time since which the oldest in-flight message has been the oldest.
    awaited_since: Option<Instant>,
}

impl Pace {
    pub(crate) fn new(per_second: Option<NonZeroU32>) -> Self {
        Self {
            interval: per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.get()),
            not_before: Instant::now(),
            window: WINDOW_MAX,
            widens_at: Instant::now(),
            backoff: Duration::ZERO,
            deadline: DEADLINE_MIN,
            awaited_since: None,
        }
    }

    pub(crate) fn window(&self) -> usize {
        self.window
    }

    /// Returns the earliest time for the next message.
    pub(crate) fn not_before(&self) -> Instant {
        self.not_before
    }

    pub(crate) fn sent(&mut self, expects_puback: bool) {
        let now = Instant::now();
        self.not_before = self.not_before.max(now.checked_sub(TIMER_SLACK).unwrap_or(now)) + self.interval;
        if expects_puback {
            self.awaited_since.get_or_insert(now);
        }
    }

    /// Restarts the deadline, because the oldest in-flight message has its PUBACK.
    pub(crate) fn oldest_answered(&mut self, has_more_in_flight: bool) {
        if self.awaited_since.is_some_and(|since| since.elapsed() < DEADLINE_MIN) {
            self.deadline = DEADLINE_MIN;
        }
        self.awaited_since = has_more_in_flight.then(Instant::now);
    }

    pub(crate) fn accepted(&mut self) {
        self.backoff = Duration::ZERO;
        if self.window < WINDOW_MAX && Instant::now() >= self.widens_at {
            (self.window, self.widens_at) = (WINDOW_MAX.min(self.window * 2), Instant::now() + WIDENS_AFTER);
        }
    }

    /// Shrinks the window to one message, and pauses for twice as long as last time, but at least for `pause`.
    pub(crate) fn back_off(&mut self, pause: Duration) {
        let now = Instant::now();
        // The refusals of one window are one signal.
        if self.not_before <= now + self.interval {
            self.backoff = (self.backoff * 2).min(BACKOFF_MAX).max(pause);
            self.pause(self.backoff);
        }
        (self.window, self.widens_at) = (1, self.not_before + WIDENS_AFTER);
    }

    pub(crate) fn pause(&mut self, time: Duration) {
        self.not_before = self.not_before.max(Instant::now() + time);
    }

    /// Records that the connection has ended with messages in flight.
    pub(crate) fn interrupted(&mut self) {
        (self.window, self.widens_at, self.awaited_since) = (1, Instant::now() + WIDENS_AFTER, None);
    }

    /// Returns the time by which the next PUBACK is due.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.awaited_since.map(|since| since + self.deadline)
    }

    /// Returns the time limit for a PUBACK if it has passed, and doubles it.
    pub(crate) fn overdue(&mut self, now: Instant) -> Option<Duration> {
        let deadline = self.due().filter(|due| *due <= now).map(|_| self.deadline)?;
        self.deadline = (deadline * 2).min(DEADLINE_MAX);
        Some(deadline)
    }

    /// Extends the deadline by a time in which the bridge could not read a PUBACK.
    pub(crate) fn excuse(&mut self, time: Duration) {
        self.awaited_since = self.awaited_since.map(|since| (since + time).min(Instant::now()));
    }
}
