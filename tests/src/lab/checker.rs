//! Checker of the fault laboratory and of the durability test: compares the acknowledgements of a cluster with the
//! messages that its clients received. Each file below `checker/` checks one kind of events.

mod anomaly;
mod event;
mod loss;
mod retained;
mod streams;
mod subscriptions;
mod wills;

pub use event::{Delivery, Event, Message, Sink, SinkKind, Source};
pub use loss::{Holder, Loss};

use super::findings::{Breach, Findings};
use retained::Retained;
use streams::Streams;
use subscriptions::Subscriptions;
use wills::Wills;

/// Checker that compares the acknowledgements of a cluster with the messages that its clients received. `lab.rs`
/// explains the violations that it finds.
///
/// An operation without an acknowledgement is *unknown*: the cluster may have carried it out or not. Even then, a QoS 2
/// message may arrive only once, and no message may arrive out of order.
#[derive(Debug, Default)]
pub struct Checker {
    streams: Streams,
    retained: Retained,
    subscriptions: Subscriptions,
    wills: Wills,
    isolated: Vec<usize>,
    isolated_at: u64,
    findings: Findings,
    rollback: Option<Rollback>,
}

/// Restore, recovery or promotion that is under way.
#[derive(Debug, Default)]
struct Rollback {
    /// Sessions that their clients did not find.
    missed: Vec<Holder>,
    emptied: Vec<Holder>,
}

/// Nanoseconds after a network cut during which clients may still receive acknowledgements that the cut-off node sent
/// before.
const ISOLATION_GRACE: u64 = 500_000_000;

impl Checker {
    /// Creates a checker for the given publishers and subscribers.
    #[must_use]
    pub fn new(sources: Vec<Source>, sinks: Vec<Sink>) -> Self {
        Self { streams: Streams::new(sources, sinks), ..Self::default() }
    }

    /// Adds a subscriber, which must get the messages that are sent from now on. Returns its number.
    pub fn add(&mut self, sink: Sink) -> usize {
        self.streams.add(sink)
    }

    /// Handles an event that happened `at` nanoseconds after the start of the run.
    pub fn see(&mut self, at: u64, event: Event) {
        let findings = &mut self.findings;
        findings.seconds = at as f64 / 1e9;
        match event {
            Event::Sent(message) => self.streams.sent(at, message, findings),
            Event::Repeated(message) => self.streams.repeated(at, message),
            Event::Acked(message, node) => {
                if self.isolated.contains(&node) && at > self.isolated_at + ISOLATION_GRACE {
                    findings.split += 1;
                    findings
                        .example("split", || format!("node {} acknowledged {message:?} without a majority", node + 1));
                }
                self.streams.acked(at, message, findings);
            }
            Event::Refused(_) => findings.refused += 1,
            Event::Connected { sink, session_present } => {
                if self.streams.connected(sink, session_present) {
                    self.session_lost(Holder::Sink(sink));
                }
            }
            Event::Delivered(delivery) => self.streams.delivered(at, &delivery, findings),
            Event::Released { sink, packet_id } => self.streams.released(at, sink, packet_id),
            Event::Foreign { sink, what } => {
                findings.phantom += 1;
                findings
                    .example("phantom", || format!("subscriber {sink} got a message that nobody published: {what}"));
            }
            Event::SessionLost { publisher } => self.session_lost(Holder::Publisher(publisher)),
            Event::Fault => {
                self.streams.fault();
                self.wills.fault(at);
            }
            Event::RollbackBegins => self.rollback = Some(Rollback::default()),
            Event::Emptied(holder) => self.rollback.iter_mut().for_each(|rollback| rollback.emptied.push(holder)),
            Event::RollbackEnds(loss) => self.end_rollback(at, &loss),
            Event::Isolated(nodes) => (self.isolated, self.isolated_at) = (nodes, at),
            Event::Set { slot, version, clear } => self.retained.set(slot, version, clear),
            Event::SetAcked { slot, version } => self.retained.acked(at, slot, version),
            Event::LookupBegins { reader } => self.retained.lookup_begins(reader),
            Event::LookupSubscribed { reader } => self.retained.lookup_subscribed(reader),
            Event::LookupHeard { reader, slot, version } => self.retained.lookup_heard(reader, slot, version),
            Event::LookupFound { reader, slot, version } => {
                self.retained.lookup_found(reader, slot, version, findings);
            }
            Event::LookupEnds { reader } => self.retained.lookup_ends(reader, findings),
            Event::Switching { slot, on } => self.subscriptions.changing(at, slot, on),
            Event::Switched { slot } => self.subscriptions.changed(at, slot),
            Event::SwitchUnknown { slot } => self.subscriptions.unknown(at, slot),
            Event::Probed { slot, reached } => self.subscriptions.probed(slot, reached, findings),
            Event::WillsDeferred => self.wills.defer(),
            Event::WillScheduled { will } => self.wills.scheduled(will),
            Event::WillSet { will } => self.wills.set(at, will),
            Event::WillEnds { will, clean } => self.wills.client_ended(at, will, clean),
            Event::WillSeen { will, repeated } => self.wills.seen(at, will, repeated),
            Event::Owners { client, alive } => {
                findings.looked_up += 1;
                findings.takeovers += 1;
                if alive > 1 {
                    findings.two_owners += 1;
                    findings.example("two owners", || format!("client id {client} has {alive} open connections"));
                } else if alive == 0 {
                    self.stuck(format!("client id {client} has no connection left"));
                }
            }
        }
        if self.rollback.is_none() {
            self.streams.judge_anomalies(&mut self.findings);
            self.retained.judge_suspects(&mut self.findings);
        }
    }

    /// Returns whether a rollback has begun and not ended.
    #[must_use]
    pub fn is_rolling_back(&self) -> bool {
        self.rollback.is_some()
    }

    fn session_lost(&mut self, holder: Holder) {
        if let Some(rollback) = &mut self.rollback {
            return rollback.missed.push(holder);
        }
        self.findings.sessions_lost += 1;
        self.findings.example("sessions lost", || format!("the cluster lost the session of {holder:?}"));
    }

    /// Stops expecting the writes that the rollback has announced as lost. All other writes are still owed.
    fn end_rollback(&mut self, at: u64, loss: &Loss) {
        let Some(Rollback { missed, emptied }) = self.rollback.take() else { return };
        // P1: a session may be gone with its range. A client that is back before the restore finds none either, but is
        // still owed the messages in the backup.
        for holder in missed.iter().filter(|holder| !loss.served_empty && !emptied.contains(holder)) {
            self.session_lost(*holder);
        }
        self.streams.roll_back(at, loss, &emptied, &missed);
        self.retained.roll_back(&loss.retained);
        self.subscriptions.roll_back(if emptied.contains(&Holder::Subscriptions) {
            &(0..u64::MAX)
        } else {
            &loss.sessions
        });
        self.wills.roll_back(loss, &emptied);
    }

    /// Records a violation that a probe has found.
    pub(super) fn report(&mut self, breach: Breach, what: String) {
        self.findings.report(breach, what);
    }

    /// Returns whether a new subscriber still lacks an acknowledged retained message.
    pub(super) fn owes_retained(&self, reader: usize) -> bool {
        !self.retained.owed(reader).is_empty()
    }

    /// Returns the time of the oldest acknowledgement whose message has not reached the consumer group.
    pub(super) fn group_waits_since(&self) -> Option<u64> {
        self.streams.owed_to_group().min().filter(|_| self.rollback.is_none())
    }

    /// Returns the number of messages that were acknowledged before a time, and have not reached the consumer group.
    pub(super) fn owed_to_group(&self, before: u64) -> u64 {
        self.streams.owed_to_group().filter(|acked| *acked < before && self.rollback.is_none()).count() as u64
    }

    /// Records a step of the test that did not complete in time, or a request that the broker refused without reason.
    pub fn stuck(&mut self, what: String) {
        self.findings.stuck += 1;
        self.findings.example("stuck", || what);
    }

    /// Returns the violations and counts so far. Missing messages don't count as lost yet, because they may still
    /// arrive.
    #[must_use]
    pub fn findings(&self) -> &Findings {
        &self.findings
    }

    /// Returns the number of acknowledged messages and due wills that have not reached their subscribers.
    #[must_use]
    pub fn missing(&self) -> u64 {
        self.streams.missing() + self.wills.due()
    }

    /// Returns whether all subscribers have completed their QoS 2 exchanges.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.streams.is_settled()
    }

    /// Forgets the longest gaps between acknowledgements and begins to measure them again.
    pub fn begin_gaps(&mut self) {
        self.streams.begin_gaps();
    }

    /// Returns the longest time, in nanoseconds, that a publisher above QoS 0 has waited for an acknowledgement since
    /// [`Self::begin_gaps`].
    #[must_use]
    pub fn longest_gap(&self, now: u64) -> u64 {
        self.streams.longest_gap(now)
    }

    /// Returns the longest time, in nanoseconds, since a publisher above QoS 0 has got its last acknowledgement.
    #[must_use]
    pub fn present_gap(&self, now: u64) -> u64 {
        self.streams.present_gap(now)
    }

    /// Returns the number of acknowledged messages of each publisher that uses QoS 1 or 2.
    #[must_use]
    pub fn acknowledged(&self) -> Vec<u64> {
        self.streams.acknowledged()
    }

    /// Checks everything that can only be judged at the end of a run, and returns all violations and counts.
    #[must_use]
    pub fn finish(mut self) -> Findings {
        self.streams.judge_anomalies(&mut self.findings);
        self.retained.judge_suspects(&mut self.findings);
        self.streams.judge(&mut self.findings);
        self.wills.judge(&mut self.findings);
        self.findings.unknown = self.findings.published - self.findings.acknowledged;
        self.findings
    }
}

#[cfg(test)]
#[path = "checker_test.rs"]
mod tests;
