//! The phases of a run: connect, publish, wait for outstanding messages, and remove the sessions.

use crate::ledger::{Ledger, Report};
use crate::member::{Member, Role};
use crate::{Error, Event, Plan};
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Barrier, Semaphore};
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};

/// Number of clients that connect at the same time.
const CONCURRENT_CONNECTS: usize = 32;
/// Time between the last SUBACK and the first message. The other nodes of a cluster learn of a subscription a little
/// later (Hermod's within 50 ms), and the messages that it misses until then would count as lost.
const SETTLING: Duration = Duration::from_millis(250);
const SECOND: Duration = Duration::from_secs(1);

/// State that all clients of a run share.
pub(crate) struct Fleet<'a> {
    pub(crate) plan: &'a Plan,
    /// Random name in all client ids and topics, which keeps concurrent runs apart.
    pub(crate) name: String,
    pub(crate) ledger: RefCell<Ledger>,
    /// Addresses of the nodes that did not accept a client at the start, each with the cause.
    pub(crate) skipped: RefCell<BTreeMap<String, String>>,
}

/// Runs a fleet. SIGINT and SIGTERM each end the current phase.
///
/// # Errors
/// Fails if a client can't connect or subscribe at the start. After that, clients retry until the run ends.
pub fn run(plan: &Plan, notify: &mut dyn FnMut(Event)) -> Result<Report, Error> {
    let name = format!("bench-{:08x}", RandomState::new().hash_one(()) as u32);
    let fleet = Fleet {
        plan,
        name,
        skipped: RefCell::default(),
        ledger: RefCell::new(Ledger::new(plan.devices, plan.interval)?),
    };
    let roles = (0..plan.subscribers.get()).map(Role::Subscriber).chain((0..plan.devices).map(Role::Device));
    let mut members: Vec<_> = roles.map(|role| Member::new(&fleet, role)).collect();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut signals = Signals([signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?]);
        let report = fleet.measure(&mut members, &mut signals, notify).await;
        if members.iter().any(Member::has_session) {
            notify(Event::CleaningUp);
        }
        tokio::select! {
            () = remove_sessions(&mut members, plan.wait) => {}
            () = signals.next() => {}
        }
        let left = members.iter().filter(|member| member.has_session()).count();
        if left > 0 {
            notify(Event::SessionsLeft(left, fleet.name.clone()));
        }
        report
    })
}

impl Fleet<'_> {
    async fn measure(
        &self,
        members: &mut [Member<'_>],
        signals: &mut Signals,
        notify: &mut dyn FnMut(Event),
    ) -> Result<Report, Error> {
        let clients = tokio::select! {
            clients = connect(members) => clients?,
            () = signals.next() => return Err(Error::Interrupted),
        };
        self.skipped.take().into_iter().for_each(|(address, cause)| notify(Event::Skipped(address, cause)));
        let start = Instant::now();
        let mut working: FuturesUnordered<_> =
            clients.into_iter().map(|(member, client)| member.work(client, start)).collect();
        tokio::select! {
            biased;
            report = self.watch(start, signals, notify) => Ok(report),
            Some(error) = working.next() => Err(error),
        }
    }

    /// Reports each second and stops the devices in time. Returns when no more messages are expected.
    async fn watch(&self, start: Instant, signals: &mut Signals, notify: &mut dyn FnMut(Event)) -> Report {
        let mut seconds = interval_at(start + SECOND, SECOND);
        seconds.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut next_second = async |notify: &mut dyn FnMut(Event)| {
            tokio::select! {
                _ = seconds.tick() => {}
                () = signals.next() => return false,
            }
            notify(Event::Progress(start.elapsed(), self.ledger.borrow().counts));
            true
        };
        while next_second(notify).await && self.plan.duration.is_none_or(|duration| start.elapsed() < duration) {}
        self.ledger.borrow_mut().stop(start.elapsed());
        let expects_more = || self.ledger.borrow().expects_more(start.elapsed(), self.plan.wait);
        if expects_more() {
            notify(Event::Waiting);
        }
        while expects_more() && next_second(notify).await {}
        Report { interrupted: expects_more(), ..self.ledger.borrow().report() }
    }
}

/// Connects all members. The first one goes alone, so that a wrong password does not trigger a lockout.
async fn connect<'m, 'f>(
    members: &'m mut [Member<'f>],
) -> Result<Vec<(&'m mut Member<'f>, mqtt_client::Client)>, Error> {
    let (turns, all_connected) = (&Semaphore::new(1), &Barrier::new(members.len()));
    let joins = members.iter_mut().enumerate().map(|(index, member)| async move {
        let turn = turns.acquire().await;
        let mut client = member.join().await?;
        drop(turn);
        if index == 0 {
            turns.add_permits(CONCURRENT_CONNECTS - 1);
        }
        // A client whose connection fails meanwhile fails over when the run starts.
        let keep_alive = async {
            while client.step_over_messages().await.is_ok() {}
            pending().await
        };
        let settled = async {
            sleep(SETTLING).await;
            all_connected.wait().await
        };
        tokio::select! {
            _ = settled => {}
            () = keep_alive => {}
        }
        Ok((member, client))
    });
    joins.collect::<FuturesUnordered<_>>().try_collect().await
}

/// Removes the sessions of all members. Gives up when none could be removed for `wait`.
async fn remove_sessions(members: &mut [Member<'_>], wait: Duration) {
    let mut removed = stream::iter(members).map(Member::leave).buffer_unordered(CONCURRENT_CONNECTS);
    while let Ok(Some(())) = timeout(wait, removed.next()).await {}
}

struct Signals([Signal; 2]);

impl Signals {
    async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}
