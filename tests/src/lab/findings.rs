//! Result of the fault laboratory: numbers of messages and of violations.

use std::fmt;
use std::ops::AddAssign;

/// Number of messages and violations that a checker has counted. The fields from `lost` to `stuck` count violations.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Findings {
    /// Published messages. Repetitions of a message don't count.
    pub published: u64,
    /// Published messages that were acknowledged: by PUBACK at QoS 1, by PUBREC at QoS 2.
    pub acknowledged: u64,
    /// Published messages without an acknowledgement, so that their result is unknown. All QoS 0 messages count here.
    pub unknown: u64,
    /// Messages that the broker refused with a reason code.
    pub refused: u64,
    /// Messages that reached a subscriber for the first time.
    pub delivered: u64,
    /// Repeated deliveries that are allowed because of a reconnect, a fault, or a repetition by the publisher.
    pub explained_duplicates: u64,
    /// Number of checks of retained messages, subscriptions, wills and session owners.
    pub looked_up: u64,
    /// Number of checks after two connections had competed for one client id. They are part of `looked_up`.
    pub takeovers: u64,
    /// Messages that were acknowledged but not delivered, and wills that were not published.
    pub lost: u64,
    /// Lost messages that no metric of the broker counts as dropped.
    pub silent: u64,
    /// Repeated deliveries without a reconnect, a fault, or a repetition by the publisher.
    pub unexplained_duplicates: u64,
    /// Repeated deliveries with the same packet id but without DUP.
    pub missing_dup: u64,
    /// QoS 2 messages that reached the application twice, and wills that were published twice.
    pub qos2_duplicates: u64,
    /// QoS 2 messages that reached the application twice in a session that ends with its connection.
    pub qos2_live_duplicates: u64,
    /// Messages that arrived for the first time after a later message of the same publisher and topic.
    pub reordered: u64,
    /// Deliveries that nobody published, that were altered, or that were meant for another client.
    pub phantom: u64,
    /// Persistent sessions that were acknowledged and are lost.
    pub sessions_lost: u64,
    /// Retained messages that are missing or older than the one that was acknowledged before the subscription.
    pub stale: u64,
    /// Retained messages and subscriptions that are back after their acknowledged removal.
    pub resurrected: u64,
    /// Acknowledged subscriptions that deliver nothing.
    pub subscriptions_lost: u64,
    /// Client ids that had two open connections for more than 2 s.
    pub two_owners: u64,
    /// Acknowledgements by a node without contact to a majority.
    pub split: u64,
    /// Users, API tokens, bans and quotas that differ from the confirmed changes at some node.
    pub access: u64,
    /// Health reports that contradict what the clients see.
    pub dishonest: u64,
    /// Steps of the test that did not complete in time, and requests that the broker refused without reason.
    pub stuck: u64,
    /// Descriptions of the first violations of each kind.
    pub examples: Vec<(&'static str, String)>,
    /// Time of the event that the checker handles, in seconds since the start.
    pub(super) seconds: f64,
}

/// Kind of violation that a probe of the soak tests can find.
#[derive(Clone, Copy, Debug)]
pub(super) enum Breach {
    Lost,
    Silent,
    Qos2Duplicate,
    TwoOwners,
    Access,
    Dishonest,
}

impl Findings {
    pub(super) fn report(&mut self, breach: Breach, what: String) {
        let (name, count) = match breach {
            Breach::Lost => ("lost", &mut self.lost),
            Breach::Silent => ("silent drops", &mut self.silent),
            Breach::Qos2Duplicate => ("QoS 2 duplicates", &mut self.qos2_duplicates),
            Breach::TwoOwners => ("two owners", &mut self.two_owners),
            Breach::Access => ("access", &mut self.access),
            Breach::Dishonest => ("dishonest", &mut self.dishonest),
        };
        *count += 1;
        self.example(name, || what);
    }

    /// Returns the number of violations.
    #[must_use]
    pub fn violations(&self) -> u64 {
        self.wrong().iter().map(|(_, count)| count).sum()
    }

    /// Returns the number of forbidden duplicates and of repetitions without DUP.
    #[must_use]
    pub fn duplicated(&self) -> u64 {
        self.unexplained_duplicates + self.qos2_duplicates + self.qos2_live_duplicates + self.missing_dup
    }

    /// Returns the number of acknowledged messages, sessions and subscriptions that are lost.
    #[must_use]
    pub fn missing(&self) -> u64 {
        self.lost + self.sessions_lost + self.subscriptions_lost
    }

    /// Returns the number of violations of each kind, by name.
    #[must_use]
    pub fn wrong(&self) -> [(&'static str, u64); 17] {
        [
            ("lost", self.lost),
            ("silent drops", self.silent),
            ("unexplained duplicates", self.unexplained_duplicates),
            ("QoS 2 duplicates", self.qos2_duplicates),
            ("QoS 2 duplicates, live", self.qos2_live_duplicates),
            ("missing DUP", self.missing_dup),
            ("reordered", self.reordered),
            ("phantom", self.phantom),
            ("sessions lost", self.sessions_lost),
            ("stale retained", self.stale),
            ("resurrected", self.resurrected),
            ("subscriptions lost", self.subscriptions_lost),
            ("two owners", self.two_owners),
            ("split", self.split),
            ("access", self.access),
            ("dishonest", self.dishonest),
            ("stuck", self.stuck),
        ]
    }

    pub(super) fn example(&mut self, name: &'static str, text: impl FnOnce() -> String) {
        if self.examples.iter().filter(|(of, _)| *of == name).count() < EXAMPLES {
            self.examples.push((name, format!("{:.3} s: {}", self.seconds, text())));
        }
    }
}

/// Maximum number of descriptions for each kind of violation.
const EXAMPLES: usize = 6;

impl AddAssign<&Self> for Findings {
    fn add_assign(&mut self, other: &Self) {
        self.published += other.published;
        self.acknowledged += other.acknowledged;
        self.unknown += other.unknown;
        self.refused += other.refused;
        self.delivered += other.delivered;
        self.explained_duplicates += other.explained_duplicates;
        self.looked_up += other.looked_up;
        self.takeovers += other.takeovers;
        self.lost += other.lost;
        self.silent += other.silent;
        self.unexplained_duplicates += other.unexplained_duplicates;
        self.missing_dup += other.missing_dup;
        self.qos2_duplicates += other.qos2_duplicates;
        self.qos2_live_duplicates += other.qos2_live_duplicates;
        self.reordered += other.reordered;
        self.phantom += other.phantom;
        self.sessions_lost += other.sessions_lost;
        self.stale += other.stale;
        self.resurrected += other.resurrected;
        self.subscriptions_lost += other.subscriptions_lost;
        self.two_owners += other.two_owners;
        self.split += other.split;
        self.access += other.access;
        self.dishonest += other.dishonest;
        self.stuck += other.stuck;
        for (name, text) in &other.examples {
            if self.examples.iter().filter(|(of, _)| of == name).count() < EXAMPLES {
                self.examples.push((name, text.clone()));
            }
        }
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "messages: {} published, {} acknowledged, {} unknown ({} refused); {} first deliveries, {} explained duplicates; {} checks of other state",
            self.published,
            self.acknowledged,
            self.unknown,
            self.refused,
            self.delivered,
            self.explained_duplicates,
            self.looked_up,
        )?;
        for (name, count) in self.wrong().into_iter().filter(|(_, count)| *count > 0) {
            writeln!(f, "  {name:<24} {count}")?;
            let examples = self.examples.iter().filter(|(of, _)| *of == name);
            examples.into_iter().try_for_each(|(_, text)| writeln!(f, "    e.g. {text}"))?;
        }
        Ok(())
    }
}
