//! Tests balancer programs that work, fail, hang, or write too much.

#![allow(clippy::unwrap_used, reason = "a test")]

use base_kv_api::balance::{Balancer, Decision, Joined, Landscape, Liveness, NodeView};
use base_kv_balance::ProgramSpec;
use base_kv_balance::testing::{Fault, Trial};
use base_kv_program::{Program, Tried};
use base_types::{Incarnation, NodeId, NodeRun};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::Notify;
use tokio::time::Instant;

fn landscape() -> Landscape {
    let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
    let node = NodeView { liveness: Liveness::Alive, known: true, ..NodeView::unknown(run) };
    let nodes = [(NodeId(1), node)].into();
    Landscape {
        me: NodeId(1),
        store: "inbox".into(),
        nodes,
        joined: Joined::Alone,
        missing_seeds: 0,
        other_leaders: BTreeMap::new(),
        surveys: Vec::new(),
    }
}

fn spec(words: &[&str]) -> ProgramSpec {
    let command = words.iter().map(ToString::to_string).collect();
    ProgramSpec { name: "mine".into(), command, timeout: Duration::from_millis(200), memory_mib: 64 }
}

/// Runs a program until `is_enough` accepts a decision of its balancer.
async fn run(spec: ProgramSpec, mut is_enough: impl FnMut(&Program, &Decision) -> bool) -> Program {
    let (news, start) = (Arc::new(Notify::new()), Instant::now());
    let mut program = Program::start("inbox", spec, Arc::clone(&news));
    loop {
        let decision = program.balance(start.elapsed(), &landscape());
        if is_enough(&program, &decision) {
            return program;
        }
        let _ = tokio::time::timeout(Duration::from_millis(50), news.notified()).await;
    }
}

#[tokio::test]
async fn an_answer_is_a_decision_with_a_reason() {
    let script = r#"while read -r question; do echo '{"askAgainMillis":60000,"why":"later"}'; done"#;
    let program = run(spec(&["/bin/sh", "-c", script]), |_, decision| matches!(decision, Decision::WakeAfter(_))).await;
    assert_eq!((program.why(), program.fault()), ("later", None));
}

#[tokio::test]
async fn a_program_that_fails_says_how_and_is_started_again() {
    let scratch = TempDir::new().unwrap();
    let starts = scratch.path().join("starts");
    let hangs = r#"read -r a; echo '{"askAgainMillis":100}'; read -r a; exec sleep 1000"#;
    for (script, fault) in [
        (hangs, "did not answer within 200ms"),
        ("echo 'no such range' >&2; exit 3", "ended with exit status: 3: no such range"),
        ("read -r a; echo hello; read -r a", "in the line \"hello\""),
        ("read -r a; exec yes '{}'", "although no question was open"),
        ("read -r a; exec yes | tr -d '\\n'", "longer than 65536 bytes"),
        ("exec python3 -c 'bytearray(1 << 30)'", "MemoryError"),
    ] {
        let _ = std::fs::remove_file(&starts);
        // A program has a low priority, so an interpreter can take many seconds to start on a busy machine.
        let timeout = if script == hangs { Duration::from_millis(200) } else { Duration::from_secs(120) };
        let script = format!("echo started >> {}; {script}", starts.display());
        let again = || std::fs::read_to_string(&starts).is_ok_and(|starts| starts.lines().count() > 1);
        let mut told = String::new();
        run(ProgramSpec { timeout, ..spec(&["/bin/sh", "-c", &script]) }, |program, _| {
            if let Some(fault) = program.fault() {
                fault.clone_into(&mut told);
            }
            !told.is_empty() && again()
        })
        .await;
        assert!(told.contains(fault), "{script}: {told}");
        assert!(told.contains("started again after"), "{told}");
    }
    for missing in ["/no/such/program", "/etc/hostname"] {
        let program = run(spec(&[missing]), |program, _| program.fault().is_some()).await;
        let fault = program.fault().unwrap();
        assert!(
            fault.contains("the balancer program can't be started: ") && fault.contains(&format!("{missing}: ")),
            "{fault}"
        );
    }
}

#[tokio::test]
async fn the_memory_limit_holds_when_the_program_begins() {
    let script = r#"limit=$(ulimit -d); read -r a; printf '{"why":"%s KiB"}\n' "$limit"; cat"#;
    let program = run(spec(&["/bin/sh", "-c", script]), |program, _| !program.why().is_empty()).await;
    assert_eq!(program.why(), "65536 KiB");
}

#[tokio::test]
async fn a_program_inherits_no_secrets_and_ends_with_its_balancer() {
    assert!(
        std::env::var_os("CARGO_MANIFEST_DIR").is_some(),
        "the test needs an environment variable that must not be inherited"
    );
    let script = r#"sleep 1000 & read -r a; printf '{"why":"%s %s"}\n' "$!" "$(env | cut -d= -f1 | tr '\n' ' ')"; cat"#;
    let program = run(spec(&["/bin/sh", "-c", script]), |program, _| !program.why().is_empty()).await;
    let (child, names) = program.why().split_once(' ').unwrap();
    assert!(names.contains("PATH") && !names.contains("CARGO"), "{names}");
    let child = format!("/proc/{child}/stat");
    assert!(Path::new(&child).exists());
    drop(program);
    // A killed process stays in the process table until its new parent collects it.
    while std::fs::read_to_string(&child).is_ok_and(|stat| !stat.contains(") Z")) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

fn tried(words: &[&str]) -> base_kv_balance::testing::Report {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (spec, runtime) = (ProgramSpec { timeout: Duration::from_secs(60), ..spec(words) }, Arc::new(runtime));
    Trial { seeds: 0..2, ..Trial::default() }.run(move |_| vec![Box::new(Tried::start(&spec, &runtime))])
}

#[test]
fn a_program_is_tried_on_simulated_clusters() {
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/recover-when-told/policy.py");
    let report = tried(&["python3", example, "/no/such/file"]);
    assert!(report.is_good() && report.landscapes > 1000, "{report}");
    let report = tried(&["/bin/false"]);
    assert!(report.findings.iter().all(|finding| finding.fault == Fault::Fails), "{report}");
    assert_eq!(report.findings.len(), 2, "{report}");
}
