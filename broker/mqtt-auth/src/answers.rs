//! Answers of a service that decides about each PUBLISH and SUBSCRIBE of its clients.

use crate::{Principal, ProviderError, UserName};
use async_trait::async_trait;
use base_types::{QoS, TenantId, TopicName};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, timeout_at};

/// Time limit for an answer of the service, from the arrival of the question.
pub(crate) const DEADLINE: Duration = Duration::from_secs(5);
/// Longest wait for the open request about an equal question, if its answer may be uncacheable.
const PATIENCE: Duration = Duration::from_secs(1);
/// Time for which an answer is used if the service does not give another one.
const KEEP: Duration = Duration::from_secs(60);
/// Maximum time for which an answer is used.
const KEEP_MAX: Duration = Duration::from_secs(24 * 3600);
/// Time for which an old answer is used while the service fails.
const HOLD: Duration = Duration::from_secs(600);
/// Time until the next question after a failure.
const TRY_EVERY: Duration = Duration::from_secs(5);
/// Time for which a client is denied what the service could not decide.
const DENY: Duration = Duration::from_secs(1);
/// Maximum number of answers that are kept, at about 100 bytes each. Beyond it, old ones are forgotten.
const KNOWN_MAX: usize = 262_144;

/// Request of a client that the access rules decide about.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The client publishes a message or has a will.
    Publish {
        /// Topic of the message.
        topic: TopicName,
        /// QoS of the message.
        qos: QoS,
        /// Whether the message is retained.
        retain: bool,
    },
    /// The client subscribes.
    Subscribe {
        /// Topic filter as in SUBSCRIBE. For a shared subscription, it begins with `$share/`.
        filter: String,
        /// Maximum QoS of the subscription.
        qos: QoS,
    },
}

/// Decision of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether the client may do what it wants.
    pub allow: bool,
    /// Time for which the decision is valid; `None` for the default, a minute. With zero, it is not cached: it applies
    /// only to questions that arrived before the request began.
    pub valid_for: Option<Duration>,
}

/// Result of a question to the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ruling {
    /// The client may do what it wants.
    Allowed,
    /// The client must not do it.
    Denied,
    /// The service has failed, so the client must not do it now.
    Undecided,
}

/// Service that decides what clients may do.
#[async_trait]
pub trait Ask: Send + Sync + 'static {
    /// Asks the service about an action. All clients of a user share the answer.
    ///
    /// # Errors
    /// Fails if the service gives no valid answer. After 5 s, the caller stops waiting, which counts as a failure too.
    async fn ask(&self, tenant: &TenantId, user: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError>;

    /// Like [`Self::ask`], but fails at the deadline. A service that counts its timeouts enforces the deadline itself.
    #[doc(hidden)]
    async fn ask_until(
        &self,
        tenant: &TenantId,
        user: Option<&UserName>,
        action: &Action,
        deadline: Instant,
    ) -> Result<Verdict, ProviderError> {
        timeout_at(deadline, self.ask(tenant, user, action)).await.unwrap_or_else(|_| Err("no answer in time".into()))
    }
}

/// Asks a service about each action of its clients, and keeps the answers.
///
/// An answer is renewed before it ends, so clients rarely wait. While the service fails, its cached answers are valid
/// for at least ten minutes, and other actions are denied.
pub struct Answers {
    service: Box<dyn Ask>,
    /// Two independent hashes tell questions apart. Clients can't guess them, and they take less memory than topics.
    hashers: [RandomState; 2],
    known: Mutex<HashMap<Question, Known>>,
    /// Questions that are open now.
    open: Mutex<HashMap<Question, Line>>,
    /// Whether the service has ever given an uncacheable answer.
    has_uncacheable: AtomicBool,
    /// Limits the requests of [`Self::review`].
    reviews: Semaphore,
}

type Question = [u64; 2];

#[derive(Clone, Copy)]
struct Known {
    ruling: Ruling,
    /// Time of the answer; `None` if the service has never answered this question.
    answered: Option<Instant>,
    /// Whether the service allows the answer to be used for later questions.
    is_cacheable: bool,
    ends: Instant,
    /// Time from which on the question is repeated when it comes up.
    renews: Instant,
}

/// Callers that ask the same question. They wait for the open request, whose answer may be cacheable, and otherwise
/// share the next one.
#[derive(Default)]
struct Line {
    callers: usize,
    /// Locked during a request.
    asking: Arc<tokio::sync::Mutex<()>>,
    /// Result of the next request, which has not begun yet.
    next: Arc<OnceCell<Ruling>>,
}

/// Place in a [`Line`].
struct Turn<'a> {
    answers: &'a Answers,
    question: Question,
    asking: Arc<tokio::sync::Mutex<()>>,
    ruling: Arc<OnceCell<Ruling>>,
}

impl<'a> Turn<'a> {
    fn take(answers: &'a Answers, question: Question) -> Self {
        let mut open = answers.open.lock();
        let line = open.entry(question).or_default();
        line.callers += 1;
        Self { answers, question, asking: Arc::clone(&line.asking), ruling: Arc::clone(&line.next) }
    }

    /// Keeps later callers from sharing the request that begins now.
    fn begin_request(&self) {
        if let Some(line) = self.answers.open.lock().get_mut(&self.question) {
            line.next = Arc::default();
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut open = self.answers.open.lock();
        let Some(line) = open.get_mut(&self.question) else { return };
        line.callers -= 1;
        if line.callers == 0 {
            open.remove(&self.question);
        }
    }
}

impl Answers {
    /// Maximum number of concurrent requests of [`Self::review`]. It leaves three quarters of the requests that an HTTP
    /// service gets at once to clients that wait.
    pub const REVIEWS_MAX: usize = 16;

    /// Creates an empty list of answers.
    pub fn new(service: impl Ask) -> Self {
        let hashers = [RandomState::new(), RandomState::new()];
        Self {
            service: Box::new(service),
            hashers,
            known: Mutex::default(),
            open: Mutex::default(),
            has_uncacheable: AtomicBool::new(false),
            reviews: Semaphore::new(Self::REVIEWS_MAX),
        }
    }

    fn question(&self, client: &Principal, action: &Action) -> Question {
        self.hashers.each_ref().map(|hasher| hasher.hash_one((&client.tenant, &client.user, action)))
    }

    /// Returns whether a client may do something, if the answer is known. Asks the service again in the background if
    /// the answer ends soon.
    pub fn known(self: &Arc<Self>, client: &Principal, action: &Action) -> Option<bool> {
        self.cached(client, action).map(|ruling| ruling == Ruling::Allowed)
    }

    /// Like [`Self::known`], but tells a denial from a failure of the service.
    pub fn cached(self: &Arc<Self>, client: &Principal, action: &Action) -> Option<Ruling> {
        let question = self.question(client, action);
        let (ruling, is_due) = self.look(question)?;
        if is_due {
            let (answers, client, action) = (Arc::clone(self), client.clone(), action.clone());
            let deadline = Instant::now() + DEADLINE;
            base_task::isolated("permission request")
                .spawn(async move { answers.ask_service(question, &client, &action, deadline).await });
        }
        Some(ruling)
    }

    /// Returns the valid answer to a question, and whether it has to be renewed by the caller.
    fn look(&self, question: Question) -> Option<(Ruling, bool)> {
        let mut all = self.known.lock();
        // An uncacheable answer ends when it is stored, so it would seem valid at a time from before the lock.
        let now = Instant::now();
        let known = all.get_mut(&question).filter(|known| now < known.ends)?;
        let is_due = known.answered.is_some() && now >= known.renews;
        if is_due {
            known.renews = now + TRY_EVERY;
        }
        Some((known.ruling, is_due))
    }

    /// Returns the valid answer to a question, unless it is due for renewal.
    fn fresh(&self, question: Question) -> Option<Ruling> {
        let all = self.known.lock();
        all.get(&question).filter(|known| Instant::now() < known.ends.min(known.renews)).map(|known| known.ruling)
    }

    /// Returns whether a client may do something. Waits for the service if the answer is not known or ends soon.
    pub async fn ask(&self, client: &Principal, action: &Action) -> bool {
        self.fresh_or_ask(self.question(client, action), client, action).await == Ruling::Allowed
    }

    /// Like [`Self::cached`], but waits for the service if the answer is not known.
    pub async fn decide(self: &Arc<Self>, client: &Principal, action: &Action) -> Ruling {
        match self.cached(client, action) {
            Some(ruling) => ruling,
            None => self.fresh_or_ask(self.question(client, action), client, action).await,
        }
    }

    /// Ends a cached denial, so that only a new answer of the service can deny the action again.
    pub fn expire_denial(&self, client: &Principal, action: &Action) {
        let (question, now) = (self.question(client, action), Instant::now());
        if let Some(known) = self.known.lock().get_mut(&question).filter(|known| known.ruling == Ruling::Denied) {
            (known.ends, known.is_cacheable) = (now, false);
        }
    }

    /// Decides again about an action for which no client waits. Waits for the service if the answer is not known or
    /// ends soon, because renewals in the background would escape [`Self::REVIEWS_MAX`].
    pub async fn review(&self, client: &Principal, action: &Action) -> Ruling {
        let question = self.question(client, action);
        if let Some(ruling) = self.fresh(question) {
            return ruling;
        }
        let _permit = self.reviews.acquire().await;
        self.fresh_or_ask(question, client, action).await
    }

    async fn fresh_or_ask(&self, question: Question, client: &Principal, action: &Action) -> Ruling {
        if let Some(ruling) = self.fresh(question) {
            return ruling;
        }
        let arrived = Instant::now();
        let turn = Turn::take(self, question);
        // The first caller asks for all that share the request. If it is dropped, the next one takes over.
        let ruling = turn.ruling.get_or_init(|| async {
            let patience = if self.has_uncacheable.load(Ordering::Relaxed) { PATIENCE } else { DEADLINE };
            let _asking = timeout_at(arrived + patience, turn.asking.lock()).await;
            turn.begin_request();
            match self.fresh(question) {
                Some(ruling) => ruling,
                None => self.ask_service(question, client, action, arrived + DEADLINE).await,
            }
        });
        *ruling.await
    }

    async fn ask_service(&self, question: Question, client: &Principal, action: &Action, deadline: Instant) -> Ruling {
        let begun = Instant::now();
        let answer = self.service.ask_until(&client.tenant, client.user.as_ref(), action, deadline).await;
        let now = Instant::now();
        let mut all = self.known.lock();
        let known = if let Ok(Verdict { allow, valid_for }) = answer {
            let valid_for = valid_for.unwrap_or(KEEP).min(KEEP_MAX);
            let ruling = if allow { Ruling::Allowed } else { Ruling::Denied };
            let is_cacheable = !valid_for.is_zero();
            self.has_uncacheable.fetch_or(!is_cacheable, Ordering::Relaxed);
            Known { ruling, answered: Some(now), is_cacheable, ends: now + valid_for, renews: now + valid_for * 3 / 4 }
        } else {
            let old = all.get(&question).copied().filter(|old| old.is_cacheable);
            match old.and_then(|old| Some((old, old.ends.max(old.answered? + HOLD)))) {
                Some((old, ends)) if now < ends => Known { ends, renews: now + TRY_EVERY, ..old },
                _ => {
                    let ends = now + DENY;
                    Known { ruling: Ruling::Undecided, answered: None, is_cacheable: false, ends, renews: ends }
                }
            }
        };
        // A slow request must not replace the answer of one that has overtaken it.
        if all.get(&question).is_some_and(|old| old.answered > Some(begun)) {
            return known.ruling;
        }
        if all.len() >= KNOWN_MAX && !all.contains_key(&question) {
            make_room(&mut all, now);
        }
        all.insert(question, known);
        known.ruling
    }
}

/// Removes at least half of the answers from a full list: those that have ended and, if they are too few, every second
/// one. All clients wait meanwhile, so the list must not be full again soon.
fn make_room(all: &mut HashMap<Question, Known>, now: Instant) {
    all.retain(|_, known| now < known.ends);
    if all.len() > KNOWN_MAX / 2 {
        let mut stays = false;
        all.retain(|_, _| {
            stays = !stays;
            stays
        });
    }
}

impl fmt::Debug for Answers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Answers").field("known", &self.known.lock().len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::ClientId;
    use std::sync::atomic::AtomicUsize;

    /// Service that allows the topic `a`. It counts the questions, and fails while `fails` is true.
    #[derive(Default)]
    struct Service {
        asked: AtomicUsize,
        fails: AtomicBool,
    }

    #[async_trait]
    impl Ask for Arc<Service> {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(Duration::from_millis(20)).await;
            if self.fails.load(Ordering::Relaxed) {
                return Err("no answer".into());
            }
            let allow = matches!(action, Action::Publish { topic, .. } if topic.as_str() == "a");
            Ok(Verdict { allow, valid_for: None })
        }
    }

    fn client(id: &str) -> Principal {
        let client = ClientId::new(id.to_owned()).unwrap();
        Principal { tenant: TenantId::default(), user: UserName::new("ann"), client, accepted: None }
    }

    fn to(topic: &str) -> Action {
        Action::Publish { topic: TopicName::new(topic.to_owned()).unwrap(), qos: QoS::AtMostOnce, retain: false }
    }

    fn start() -> (Arc<Service>, Arc<Answers>) {
        let service = Arc::new(Service::default());
        (Arc::clone(&service), Arc::new(Answers::new(service)))
    }

    #[tokio::test(start_paused = true)]
    async fn equal_questions_share_an_answer_which_is_renewed_before_it_ends() {
        let (service, answers) = start();
        let clients = [client("c1"), client("c2")];
        assert_eq!(answers.known(&clients[0], &to("a")), None);
        let (a, b) = (to("a"), to("b"));
        let both = tokio::join!(answers.ask(&clients[0], &a), answers.ask(&clients[1], &a));
        assert_eq!((both, service.asked.load(Ordering::Relaxed)), ((true, true), 1));
        assert!(!answers.ask(&clients[0], &b).await && answers.open.lock().is_empty());
        for _ in 0..10 {
            tokio::time::sleep(Duration::from_secs(50)).await;
            assert_eq!(answers.known(&clients[1], &a), Some(true));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(service.asked.load(Ordering::Relaxed), 12);
    }

    #[test]
    fn a_full_list_keeps_half_of_its_answers_and_is_not_full_again_soon() {
        let now = Instant::now();
        let known =
            |ends| Known { ruling: Ruling::Allowed, answered: Some(now), is_cacheable: true, ends, renews: ends };
        let answer = |number: usize| ([number as u64; 2], known(if number < 9 { now } else { now + KEEP }));
        let mut all: HashMap<Question, Known> = (0..KNOWN_MAX).map(answer).collect();
        make_room(&mut all, now);
        assert!((KNOWN_MAX / 2 - 9..=KNOWN_MAX / 2).contains(&all.len()), "{}", all.len());
    }

    #[tokio::test(start_paused = true)]
    async fn while_the_service_fails_old_answers_hold_and_new_questions_are_denied() {
        let (service, answers) = start();
        assert!(answers.ask(&client("c"), &to("a")).await);
        service.fails.store(true, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_secs(100)).await;
        assert!(answers.ask(&client("c"), &to("a")).await, "the old answer has ended, but there is no new one");
        assert!(!answers.ask(&client("c"), &to("a/b")).await);
        assert_eq!(
            answers.cached(&client("c"), &to("a/b")),
            Some(Ruling::Undecided),
            "equal questions are denied at once"
        );
        tokio::time::sleep(Duration::from_secs(400)).await;
        assert_eq!(answers.known(&client("c"), &to("a")), Some(true));
        tokio::time::sleep(Duration::from_secs(101)).await;
        assert_eq!(answers.known(&client("c"), &to("a")), None);
        assert!(!answers.ask(&client("c"), &to("a")).await, "ten minutes after the last answer");
        service.fails.store(false, Ordering::Relaxed);
        tokio::time::sleep(DENY).await;
        assert!(answers.ask(&client("c"), &to("a")).await);
    }

    /// Returns the duration in milliseconds and the answer of the request with this index. `None` is a failure.
    type Script = fn(usize) -> (u64, Option<Verdict>);

    const ALLOW_ONCE: Option<Verdict> = Some(Verdict { allow: true, valid_for: Some(Duration::ZERO) });
    const DENY_ONCE: Option<Verdict> = Some(Verdict { allow: false, valid_for: Some(Duration::ZERO) });
    const ALLOW: Option<Verdict> = Some(Verdict { allow: true, valid_for: None });
    const REVOKE: Option<Verdict> = Some(Verdict { allow: false, valid_for: None });

    struct Scripted {
        asked: Arc<AtomicUsize>,
        script: Script,
    }

    #[async_trait]
    impl Ask for Scripted {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, _: &Action) -> Result<Verdict, ProviderError> {
            let (millis, verdict) = (self.script)(self.asked.fetch_add(1, Ordering::Relaxed));
            tokio::time::sleep(Duration::from_millis(millis)).await;
            verdict.ok_or_else(|| "no answer".into())
        }
    }

    /// Returns the number of requests, and the answers of a service that follows a script.
    fn scripted(script: Script) -> (Arc<AtomicUsize>, Arc<Answers>) {
        let asked = Arc::new(AtomicUsize::new(0));
        (Arc::clone(&asked), Arc::new(Answers::new(Scripted { asked, script })))
    }

    /// Asks the same question as all other callers after a delay, and returns the ruling and the wait for it. Times are
    /// in milliseconds, and the wait is rounded to 100.
    async fn ask_after(answers: &Arc<Answers>, millis: u64) -> (Ruling, u128) {
        tokio::time::sleep(Duration::from_millis(millis)).await;
        let arrived = Instant::now();
        let ruling = answers.decide(&client("c"), &to("a")).await;
        (ruling, (arrived.elapsed().as_millis() + 50) / 100 * 100)
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncacheable_answer_does_not_hold_while_the_service_fails() {
        let (_, answers) = scripted(|request| (100, ALLOW_ONCE.filter(|_| request == 0)));
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Allowed, 100));
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Undecided, 100));
    }

    #[tokio::test(start_paused = true)]
    async fn a_fleet_shares_requests_whose_answers_are_uncacheable() {
        let (asked, answers) = scripted(|_| (100, ALLOW_ONCE));
        let devices = (0..200).map(|_| {
            let answers = Arc::clone(&answers);
            // A device that resumes its session asks twice.
            tokio::spawn(async move { [ask_after(&answers, 0).await, ask_after(&answers, 0).await] })
        });
        for device in devices.collect::<Vec<_>>() {
            let rulings = device.await.unwrap();
            assert!(rulings.iter().all(|&(ruling, wait)| ruling == Ruling::Allowed && wait <= 200), "{rulings:?}");
        }
        assert!(asked.load(Ordering::Relaxed) <= 5, "{asked:?}");
        assert!(answers.open.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn an_uncacheable_answer_applies_only_to_questions_from_before_its_request() {
        let (_, answers) = scripted(|request| (300, if request == 1 { DENY_ONCE } else { ALLOW_ONCE }));
        let ask = |millis| ask_after(&answers, millis);
        assert_eq!(
            tokio::join!(ask(0), ask(100), ask(200), ask(400)),
            ((Ruling::Allowed, 300), (Ruling::Denied, 500), (Ruling::Denied, 400), (Ruling::Allowed, 500))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_includes_the_wait_for_an_equal_question() {
        let (_, answers) = scripted(|_| (4000, ALLOW_ONCE));
        let both = tokio::join!(ask_after(&answers, 0), ask_after(&answers, 100));
        assert_eq!(both, ((Ruling::Allowed, 4000), (Ruling::Undecided, 5000)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_hangs_denies_no_later_question() {
        let (_, answers) = scripted(|request| (if request == 1 { 60_000 } else { 100 }, ALLOW_ONCE));
        let ask = |millis| ask_after(&answers, millis);
        assert_eq!(ask(0).await, (Ruling::Allowed, 100));
        assert_eq!(
            tokio::join!(ask(0), ask(100), ask(5100)),
            ((Ruling::Undecided, 5000), (Ruling::Allowed, 1100), (Ruling::Allowed, 100))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_service_with_cacheable_answers_is_asked_once() {
        let (asked, answers) = scripted(|_| (3000, ALLOW));
        let both = tokio::join!(ask_after(&answers, 0), ask_after(&answers, 100));
        assert_eq!((both, asked.load(Ordering::Relaxed)), (((Ruling::Allowed, 3000), (Ruling::Allowed, 2900)), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn another_caller_takes_over_a_shared_request_that_is_dropped() {
        let (_, answers) = scripted(|_| (300, ALLOW_ONCE));
        let ask = |millis| ask_after(&answers, millis);
        let (_, dropped, last) =
            tokio::join!(ask(0), tokio::time::timeout(Duration::from_millis(400), ask(100)), ask(200));
        assert_eq!((dropped.ok(), last), (None, (Ruling::Allowed, 500)));
        assert!(answers.open.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_renewal_does_not_shorten_the_life_of_an_answer() {
        const FOR_AN_HOUR: Option<Verdict> = Some(Verdict { allow: true, valid_for: Some(Duration::from_secs(3600)) });
        let (asked, answers) = scripted(|request| (100, FOR_AN_HOUR.filter(|_| request == 0)));
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Allowed, 100));
        for (seconds, known) in [(3000, Some(true)), (1, Some(true)), (600, None)] {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            assert_eq!(answers.known(&client("c"), &to("a")), known);
        }
        assert_eq!(asked.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_decision_renews_an_answer_that_ends_soon_without_waiting() {
        let (_, answers) = scripted(|request| (100, if request == 0 { ALLOW } else { REVOKE }));
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Allowed, 100));
        assert_eq!(ask_after(&answers, 50_000).await, (Ruling::Allowed, 0));
        assert_eq!(ask_after(&answers, 200).await, (Ruling::Denied, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_answer_is_replaced_once_the_service_has_recovered() {
        let (_, answers) = scripted(|request| (100, [ALLOW, None, REVOKE, None, ALLOW][request]));
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Allowed, 100));
        assert_eq!(ask_after(&answers, 61_000).await, (Ruling::Allowed, 100));
        assert_eq!(ask_after(&answers, 6000).await, (Ruling::Allowed, 0));
        assert_eq!(ask_after(&answers, 200).await, (Ruling::Denied, 0));

        assert_eq!(ask_after(&answers, 61_000).await, (Ruling::Denied, 100));
        tokio::time::sleep(TRY_EVERY).await;
        assert!(answers.ask(&client("c"), &to("a")).await);
    }

    #[tokio::test(start_paused = true)]
    async fn reviews_renew_sixteen_answers_at_a_time_and_delay_no_client() {
        let (asked, answers) = scripted(|request| (1000, if request < 160 { ALLOW } else { REVOKE }));
        let topics = || (0..160).map(|number| to(&format!("t/{number}")));
        let review = |action: Action| {
            let answers = Arc::clone(&answers);
            tokio::spawn(async move { answers.review(&client("c"), &action).await })
        };
        let begun = Instant::now();
        for task in topics().map(&review).collect::<Vec<_>>() {
            assert_eq!(task.await.unwrap(), Ruling::Allowed);
        }
        assert_eq!(begun.elapsed().as_secs(), 10);

        // All answers are still valid, but end soon.
        tokio::time::sleep(Duration::from_secs(46)).await;
        let tasks: Vec<_> = topics().map(&review).collect();
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert_eq!(asked.load(Ordering::Relaxed), 160 + 16);
        assert_eq!(ask_after(&answers, 0).await, (Ruling::Denied, 1000));
        for task in tasks {
            assert_eq!(task.await.unwrap(), Ruling::Denied);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn equal_reviews_share_the_renewal_of_an_answer() {
        let (asked, answers) = scripted(|request| (100, if request == 0 { ALLOW } else { REVOKE }));
        let (client, action) = (client("c"), to("a"));
        assert_eq!(answers.review(&client, &action).await, Ruling::Allowed);
        tokio::time::sleep(Duration::from_secs(50)).await;
        let both = tokio::join!(answers.review(&client, &action), answers.review(&client, &action));
        assert_eq!((both, asked.load(Ordering::Relaxed)), ((Ruling::Denied, Ruling::Denied), 2));
    }
}
