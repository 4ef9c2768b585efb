//! Checker of the fault laboratory and of the durability test: compares the acknowledgements of a cluster with the
//! messages that its clients received. Each file below `checker/` checks one kind of events.

mod event;
mod retained;
mod streams;
mod subscriptions;
mod wills;

pub use event::{Delivery, Event, Message, Sink, SinkKind, Source};

use super::findings::Findings;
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
    /// Findings before the rollback that is under way, and the time from which on the cluster may forget.
    rollback: Option<(Findings, u64)>,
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
            Event::Sent(message) => self.streams.sent(message, findings),
            Event::Repeated(message) => self.streams.repeated(message),
            Event::Acked(message, node) => {
                if self.isolated.contains(&node) && at > self.isolated_at + ISOLATION_GRACE {
                    findings.split += 1;
                    findings
                        .example("split", || format!("node {} acknowledged {message:?} without a majority", node + 1));
                }
                self.streams.acked(at, message, findings);
            }
            Event::Refused(_) => findings.refused += 1,
            Event::Connected { sink, session_present } => self.streams.connected(sink, session_present, findings),
            Event::Delivered(delivery) => self.streams.delivered(&delivery, findings),
            Event::Released { sink, packet_id } => self.streams.released(sink, packet_id),
            Event::Foreign { sink, what } => {
                findings.phantom += 1;
                findings
                    .example("phantom", || format!("subscriber {sink} got a message that nobody published: {what}"));
            }
            Event::SessionLost { publisher } => {
                findings.sessions_lost += 1;
                findings.example("sessions lost", || format!("the cluster lost the session of publisher {publisher}"));
            }
            Event::Fault => {
                self.streams.fault();
                self.wills.fault(at);
            }
            Event::RollbackBegins { since } => self.rollback = Some((findings.clone(), since)),
            Event::RollbackEnds => self.end_rollback(),
            Event::Isolated(nodes) => (self.isolated, self.isolated_at) = (nodes, at),
            Event::Set { slot, version, clear } => self.retained.set(slot, version, clear),
            Event::SetAcked { slot, version } => self.retained.acked(slot, version),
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
            Event::WillsDeferred => self.wills.excuse(),
            Event::WillSet { will } => self.wills.set(will),
            Event::WillEnds { will, clean } => self.wills.client_ended(at, will, clean),
            Event::WillSeen { will, repeated } => self.wills.seen(will, repeated),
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
    }

    /// Returns whether a rollback has begun and not ended.
    #[must_use]
    pub fn is_rolling_back(&self) -> bool {
        self.rollback.is_some()
    }

    /// Discards the violations since the rollback began, and all expectations that it may have made wrong.
    fn end_rollback(&mut self) {
        let Some((before, since)) = self.rollback.take() else { return };
        let Findings { published, acknowledged, delivered, .. } = self.findings;
        self.findings = Findings { published, acknowledged, delivered, ..before };
        self.streams.roll_back(since);
        self.retained.roll_back();
        self.subscriptions.roll_back();
        self.wills = Wills::default();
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
        self.streams.judge(&mut self.findings);
        self.wills.judge(&mut self.findings);
        self.findings.unknown = self.findings.published - self.findings.acknowledged;
        self.findings
    }
}

#[cfg(test)]
#[path = "checker_test.rs"]
mod tests;
