//! Learns of each panic in the process, and of each service that ends early.

use crate::{TARGET, Task};
use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::{self, PanicHookInfo};
use std::sync::OnceLock;
use std::thread;
use tokio::sync::SetOnce;
use tracing::error;

static SUPERVISOR: OnceLock<Supervisor> = OnceLock::new();

/// Reason why a node can't go on: one of the tasks that it needs is gone.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// A task that is not isolated has panicked.
    #[error("the task \"{task}\" has panicked at {place}: {message}")]
    Panicked {
        /// Name of the task.
        task: String,
        /// File, line and column of the panic.
        place: String,
        /// Message of the panic.
        message: String,
    },
    /// A service has ended before the node was stopped.
    #[error("the task \"{task}\" has ended, although it must run as long as the node")]
    Ended {
        /// Name of the service.
        task: &'static str,
    },
}

/// Watches all tasks and threads of this process.
#[derive(Debug)]
pub struct Supervisor {
    failure: SetOnce<Failure>,
}

impl Supervisor {
    /// Returns the supervisor of this process. The first call installs its panic hook.
    pub fn install() -> &'static Self {
        SUPERVISOR.get_or_init(|| {
            let earlier_hook = panic::take_hook();
            panic::set_hook(Box::new(move |panic| {
                let task = Task::current();
                report_panic(task, panic);
                // A panic outside of all tasks may end the process before its log messages are written.
                if task.is_none() {
                    earlier_hook(panic);
                }
            }));
            Self { failure: SetOnce::new() }
        })
    }

    /// Returns the first failure, if there was one.
    pub fn failure(&self) -> Option<&Failure> {
        self.failure.get()
    }

    /// Waits for the first failure.
    pub async fn failed(&self) -> &Failure {
        self.failure.wait().await
    }
}

fn report_panic(task: Option<Task>, panic: &PanicHookInfo<'_>) {
    let of_library = || format!("of a library, on thread {}", thread::current().name().unwrap_or("without a name"));
    let payload = panic.payload();
    let message = payload.downcast_ref::<&str>().copied().or_else(|| Some(payload.downcast_ref::<String>()?));
    let failure = Failure::Panicked {
        task: task.map_or_else(of_library, |task| task.name.to_owned()),
        place: panic.location().map(ToString::to_string).unwrap_or_default(),
        message: message.unwrap_or("no message").to_owned(),
    };
    if task.is_some_and(|task| task.is_isolated) {
        error!(target: TARGET, backtrace = backtrace(), "{failure}. Only this task ends; please report the fault");
    } else {
        fail(failure);
    }
}

/// Logs a failure, and passes it to the supervisor, which keeps the first one.
pub(crate) fn fail(failure: Failure) {
    error!(
        target: TARGET,
        backtrace = backtrace(),
        "{failure}. This node gives up its leaderships and clients; restart it, and please report the fault"
    );
    if let Some(supervisor) = SUPERVISOR.get() {
        let _ = supervisor.failure.set(failure);
    }
}

/// Returns the calls that have led here, if `RUST_BACKTRACE` asks for them.
fn backtrace() -> Option<String> {
    let backtrace = Backtrace::capture();
    (backtrace.status() == BacktraceStatus::Captured).then(|| backtrace.to_string())
}
