//! Checks the rule of each kind of task. A process has one supervisor, which keeps the first failure. So each test runs
//! its tasks in a process of its own.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use base_task::{Failure, Panicked, Supervisor, critical, isolated, service};
use std::process::Command;
use std::{env, thread};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, LocalSet};
use tokio_util::sync::CancellationToken;

/// Runs the calling test again in a new process. There, runs `tasks`, and checks the text of the first failure.
fn fails_with(expected: Option<&str>, tasks: impl Future<Output = ()>) {
    const INNER: &str = "IS_INNER_PROCESS";
    if env::var_os(INNER).is_none() {
        let mut command = Command::new(env::current_exe().unwrap());
        let done = command.args(["--exact", thread::current().name().unwrap()]).env(INNER, "1").output().unwrap();
        let output = String::from_utf8_lossy(&done.stdout);
        return assert!(done.status.success() && output.contains(" 1 passed"), "{output}");
    }
    let supervisor = Supervisor::install();
    LocalSet::new().block_on(&Builder::new_current_thread().build().unwrap(), tasks);
    let found = supervisor.failure().map(Failure::to_string);
    let is_expected = found.as_deref().zip(expected).map(|(found, expected)| found.contains(expected));
    assert!(is_expected.unwrap_or(found.is_none() && expected.is_none()), "{found:?}, not {expected:?}");
}

fn fault() {
    panic!("a fault");
}

/// Starts a service that ends with `work`, and waits for its end.
async fn run_service(stop: &CancellationToken, work: fn()) {
    let (running, ended) = oneshot::channel::<()>();
    service("wills", stop, async move {
        let _running = running;
        work();
    });
    ended.await.unwrap_err();
}

#[test]
fn a_service_that_panics_fails_the_node() {
    fails_with(Some("\"wills\" has panicked at base-task/tests/rules.rs:"), run_service(&Default::default(), fault));
}

#[test]
fn a_service_that_ends_early_fails_the_node() {
    fails_with(Some("\"wills\" has ended"), run_service(&Default::default(), || ()));
}

#[test]
fn a_service_may_end_when_the_node_stops() {
    let stop = CancellationToken::new();
    stop.cancel();
    fails_with(None, run_service(&stop, || ()));
}

#[test]
fn a_critical_task_that_panics_fails_the_node() {
    fails_with(Some("\"vote\" has panicked"), async { drop(critical("vote").spawn(async { fault() }).await) });
}

#[test]
fn a_critical_local_task_that_panics_fails_the_node() {
    fails_with(Some("\"flush\" has panicked"), async { drop(critical("flush").spawn_local(async { fault() }).await) });
}

#[test]
fn critical_blocking_work_that_panics_fails_the_node() {
    fails_with(Some("\"disk\" has panicked"), async { drop(critical("disk").spawn_blocking(fault).await) });
}

#[test]
fn a_critical_thread_that_panics_fails_the_node() {
    fails_with(Some(": a fault"), async { drop(critical("log").spawn_thread("log", fault).unwrap().join()) });
}

#[test]
fn a_task_of_a_library_that_panics_fails_the_node() {
    fails_with(Some("of a library"), async { drop(JoinSet::from_iter([async { fault() }]).join_next().await) });
}

#[test]
fn a_panic_ends_only_an_isolated_task() {
    fails_with(None, async {
        let task = isolated("request");
        assert!(task.spawn(async { fault() }).await.is_err());
        assert!(task.spawn_local(async { fault() }).await.is_err());
        assert!(task.spawn_blocking(fault).await.is_err());
        assert!(task.spawn_thread("request", fault).unwrap().join().is_err());
        assert_eq!(task.catching(Box::pin(async { fault() })).await, Err(Panicked));
        assert_eq!(critical("shard").spawn(async move { task.catch(fault) }).await.unwrap(), Err(Panicked));
    });
}

#[test]
fn a_task_is_critical_again_after_it_has_caught_a_panic() {
    let shard = async {
        assert_eq!(isolated("connection").catch(fault), Err(Panicked));
        fault();
    };
    fails_with(Some("\"shard\" has panicked"), async { drop(critical("shard").spawn(shard).await) });
}
