//! Runs code under the name and the rule of a task. A thread-local variable tells the panic hook which task runs.

#![expect(clippy::disallowed_methods, reason = "all other code starts its tasks here")]

use crate::TARGET;
use crate::supervisor::{Failure, fail};
use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;
use std::{io, thread};
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tracing::{Span, error_span};

/// Tasks are boxed, so that tokio's code for a task is compiled once for all of them.
type Boxed<T> = Pin<Box<dyn Future<Output = T> + Send>>;

thread_local! {
    static CURRENT: Cell<Option<Task>> = const { Cell::new(None) };
}

/// Name and rule of a task or thread.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Task {
    pub(crate) name: &'static str,
    pub(crate) is_isolated: bool,
    has_span: bool,
}

/// Outcome of code that has panicked. The panic is logged already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

/// Describes a task whose panic makes the node fail.
pub const fn critical(name: &'static str) -> Task {
    Task { name, is_isolated: false, has_span: false }
}

/// Describes a task whose panic ends only this task.
pub const fn isolated(name: &'static str) -> Task {
    Task { name, is_isolated: true, has_span: false }
}

/// Starts a task that must run until `stop` is cancelled. If it ends earlier or panics, the node fails.
pub fn service(name: &'static str, stop: &CancellationToken, work: impl Future<Output = ()> + Send + 'static) {
    start_service(name, stop.clone(), Box::pin(work));
}

fn start_service(name: &'static str, stop: CancellationToken, work: Boxed<()>) {
    critical(name).long_lived().spawn(async move {
        work.await;
        if !stop.is_cancelled() {
            fail(Failure::Ended { task: name });
        }
    });
}

impl Task {
    /// Gives the task a `tracing` span, so that all its log messages name it. Services and threads always have one.
    /// Short tasks have none, because a span costs more time than most of them take.
    pub const fn long_lived(self) -> Self {
        Self { has_span: true, ..self }
    }

    /// Starts the task on the current runtime.
    pub fn spawn<T: Send + 'static>(self, work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.spawn_on(&Handle::current(), work)
    }

    /// Starts the task on `runtime`.
    pub fn spawn_on<T: Send + 'static>(
        self,
        runtime: &Handle,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        runtime.spawn(self.run(Box::pin(work) as Boxed<T>))
    }

    /// Starts the task on the current runtime, as a member of `set`.
    pub fn spawn_in<T: Send + 'static>(self, set: &mut JoinSet<T>, work: impl Future<Output = T> + Send + 'static) {
        set.spawn(self.run(Box::pin(work) as Boxed<T>));
    }

    /// Starts the task on the `LocalSet` of this thread.
    pub fn spawn_local(self, work: impl Future<Output = ()> + 'static) -> JoinHandle<()> {
        tokio::task::spawn_local(self.run(Box::pin(work) as Pin<Box<dyn Future<Output = ()>>>))
    }

    /// Starts the task on a thread of the current runtime that may block.
    pub fn spawn_blocking<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.spawn_blocking_on(&Handle::current(), work)
    }

    /// Starts the task on a thread of `runtime` that may block.
    pub fn spawn_blocking_on<T: Send + 'static>(
        self,
        runtime: &Handle,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> JoinHandle<T> {
        let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
        runtime.spawn_blocking(move || self.call(work))
    }

    /// Starts the task on a thread of its own. Tools such as `top` show the thread as `thread_name`.
    ///
    /// # Errors
    /// The operating system refuses another thread.
    pub fn spawn_thread(
        self,
        thread_name: &str,
        work: impl FnOnce() + Send + 'static,
    ) -> io::Result<thread::JoinHandle<()>> {
        let span = self.long_lived().span();
        thread::Builder::new().name(thread_name.to_owned()).spawn(move || span.in_scope(|| self.call(work)))
    }

    /// Returns `work` as this task, for a caller that awaits it itself.
    pub fn run<F: Future + Unpin>(self, mut work: F) -> impl Future<Output = F::Output> {
        let span = self.span();
        poll_fn(move |cx| span.in_scope(|| self.call(|| Pin::new(&mut work).poll(cx))))
    }

    /// Calls `work` as this task, within another one, which goes on after a panic.
    ///
    /// # Errors
    /// `work` has panicked. The caller must give up the data that `work` may have changed.
    #[inline]
    pub fn catch<T>(self, work: impl FnOnce() -> T) -> Result<T, Panicked> {
        catch_unwind(AssertUnwindSafe(|| self.call(work))).map_err(|_| Panicked)
    }

    /// Awaits `work` as this task, within another one, which goes on after a panic.
    pub fn catching<F: Future + Unpin>(self, mut work: F) -> impl Future<Output = Result<F::Output, Panicked>> {
        poll_fn(move |cx| match self.catch(|| Pin::new(&mut work).poll(cx)) {
            Ok(poll) => poll.map(Ok),
            Err(panicked) => Poll::Ready(Err(panicked)),
        })
    }

    /// Returns the task that runs on this thread now.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.get()
    }

    #[inline]
    fn call<T>(self, work: impl FnOnce() -> T) -> T {
        let _outer = Outer(CURRENT.replace(Some(self)));
        #[cfg(debug_assertions)]
        crate::injected::panic_if_injected(self.name);
        work()
    }

    fn span(self) -> Span {
        // With the highest level, the span is part of all messages that pass the log filter.
        if self.has_span { error_span!(target: TARGET, parent: None, "task", id = self.name) } else { Span::none() }
    }
}

/// Task that has called another one. It becomes the current task again when this value is dropped, also by a panic.
struct Outer(Option<Task>);

impl Drop for Outer {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}
