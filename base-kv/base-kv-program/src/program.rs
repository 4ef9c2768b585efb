//! A balancer that asks a separate program and restarts it when it fails.

use crate::process::{Fault, Process};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape};
use base_kv_balance::{Dialogue, ProgramSpec};
use base_types::shell;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// First pause before a failed program is started again. Each further pause is twice as long, up to `PAUSE_LONGEST`.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_LONGEST: Duration = Duration::from_secs(300);
/// Running time after which a program is considered healthy. If it fails later, the pause before its restart is short
/// again.
const CALM: Duration = Duration::from_secs(60);

/// A balancer that asks a separate program for its decisions. It never blocks on the program: an answer counts as soon
/// as it has arrived.
pub struct Program {
    name: String,
    dialogue: Dialogue,
    /// Number of times that the balancer program had been started when `dialogue` began. After a restart of the
    /// program, a new dialogue begins.
    run: u64,
    exchange: Arc<Exchange>,
    fault: Option<String>,
    running: AbortHandle,
}

/// Questions and answers on their way between the balancer and the task that runs the balancer program.
#[derive(Default)]
struct Exchange {
    messages: Mutex<Messages>,
    /// Notifies the task that runs the balancer program of a new question, or of an invalid answer.
    asked: Notify,
}

#[derive(Default)]
struct Messages {
    /// Number of times that the balancer program was started.
    run: u64,
    is_up: bool,
    question: Option<String>,
    answer: Option<String>,
    /// The mistake in the balancer program's last answer.
    complaint: Option<String>,
    fault: Option<String>,
}

impl Program {
    /// Starts a balancer program. `news` is notified when the balancer should be asked again, because an answer has
    /// arrived or the program has ended. Dropping the balancer ends the program.
    ///
    /// # Panics
    /// Panics outside a Tokio runtime.
    #[must_use]
    pub fn start(store: &str, spec: ProgramSpec, news: Arc<Notify>) -> Self {
        let (name, exchange) = (spec.name.clone(), Arc::new(Exchange::default()));
        let running = base_task::critical("balancer program")
            .long_lived()
            .spawn(keep_running(store.to_owned(), spec, Arc::clone(&exchange), news))
            .abort_handle();
        Self { name, dialogue: Dialogue::default(), run: 0, exchange, fault: None, running }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        self.running.abort();
    }
}

impl Balancer for Program {
    fn name(&self) -> &str {
        &self.name
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let mut messages = self.exchange.messages.lock();
        if messages.run != self.run {
            self.run = messages.run;
            self.dialogue.restart();
        }
        if !messages.is_up {
            self.fault = messages.fault.clone().or(self.fault.take());
            return Decision::Idle;
        }
        if let Some(answer) = messages.answer.take() {
            match self.dialogue.hear(now, landscape, &answer) {
                Ok(()) => self.fault = None,
                Err(complaint) => {
                    (messages.complaint, messages.is_up) = (Some(complaint), false);
                    self.exchange.asked.notify_one();
                    return Decision::Idle;
                }
            }
        }
        if let Some(question) = self.dialogue.ask(now, landscape) {
            messages.question = Some(question);
            self.exchange.asked.notify_one();
        }
        self.dialogue.decision(now)
    }

    fn settled(&mut self, now: Duration, command: &Command, outcome: Result<(), &str>) {
        self.dialogue.settled(now, command, outcome);
    }

    fn why(&self) -> &str {
        self.fault.as_deref().unwrap_or(self.dialogue.why())
    }

    fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }
}

/// Runs the balancer program and starts it again whenever it fails, until the task is aborted.
async fn keep_running(store: String, spec: ProgramSpec, exchange: Arc<Exchange>, news: Arc<Notify>) {
    let mut pause = PAUSE_FIRST;
    loop {
        let start = Instant::now();
        let fault = match Process::start(&spec) {
            Ok(process) => {
                info!(store, balancer = spec.name, "started the balancer program {}", spec.command[0]);
                {
                    let mut messages = exchange.messages.lock();
                    *messages = Messages { run: messages.run + 1, is_up: true, ..Messages::default() };
                }
                news.notify_one();
                converse(process, &exchange, &news).await
            }
            Err(fault) => fault,
        };
        if start.elapsed() >= CALM {
            pause = PAUSE_FIRST;
        }
        let seconds = pause.as_secs();
        let told = format!(
            "{} is started again after {seconds} s, because {fault}. To start it at once, run `hermod balancer disable \
             {name}` and `hermod balancer enable {name}`",
            spec.command[0],
            name = shell(&spec.name)
        );
        warn!(target: "hermod::event", store, balancer = spec.name, "{told}");
        {
            let mut messages = exchange.messages.lock();
            *messages = Messages { run: messages.run, fault: Some(told), ..Messages::default() };
        }
        news.notify_one();
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE_LONGEST);
    }
}

/// Sends questions to the balancer program and stores its answers, until the program fails.
async fn converse(mut process: Process, exchange: &Exchange, news: &Notify) -> Fault {
    loop {
        let (complaint, question) = {
            let mut messages = exchange.messages.lock();
            (messages.complaint.take(), messages.question.take())
        };
        if let Some(complaint) = complaint {
            return Fault::Garbage(complaint);
        }
        let Some(question) = question else {
            tokio::select! {
                () = exchange.asked.notified() => continue,
                fault = process.misbehaves() => return fault,
            }
        };
        match process.ask(&question).await {
            Ok(answer) => exchange.messages.lock().answer = Some(answer),
            Err(fault) => return fault,
        }
        news.notify_one();
    }
}
