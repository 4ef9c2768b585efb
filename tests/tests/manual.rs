//! Runs the commands of the README and of the first steps, and checks the links of all pages.

use hermod_tests::{Daemon, Program, hermod, lacks};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io};
use tempfile::TempDir;

/// Time limit for a test that hangs.
const LIMIT: Duration = Duration::from_secs(300);
/// The pages use the default ports, so they run in a network of their own. Its processes end with the shell.
const UNSHARE: [&str; 5] = ["--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

/// Functions for the commands that a reader leaves running in another terminal. The program is built already.
const PRELUDE: &str = r#"
set -e
ip link set lo up
make() { exec /usr/bin/make --old-file=quick "$@"; }
clients() { for port in 8091 8092 8093; do
  (exec 3<>/dev/tcp/127.0.0.1/$port; printf 'GET /metrics HTTP/1.0\r\n\r\n' >&3; grep '^hermod_subscriptions' <&3) || true
done 2>/dev/null; }
serve() {
  [ -z "$node" ] || { kill -TERM -- -$node $readers; while kill -0 -- -$node; do sleep 0.1; done; } >/dev/null 2>&1
  set -m; eval "$1" & node=$! readers=; set +m
  until hermod status >/dev/null 2>&1 && hermod health --ready >/dev/null; do kill -0 $node; sleep 0.1; done
}
printed() { until grep -qx "$1" output; do sleep 0.1; done; }
subscribe() {
  before=$(clients); eval "exec $1" & readers="$readers $!"
  while [ "$(clients)" = "$before" ]; do kill -0 $!; sleep 0.1; done
}
flowing() {
  lines=$(wc -l < output)
  until tail -n +$((lines + 1)) output | grep -q 'received  *[1-9].*offline 0'; do kill -0 $fleet; sleep 0.2; done
}
bench() { eval "exec $1" & fleet=$!; flowing; }
end_bench() { [ -z "$fleet" ] || { flowing; kill -INT $fleet; wait $fleet; fleet=; }; }
"#;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Turns the code blocks of a page into a shell script. A block of YAML is the file `node.yml`. Before it starts
/// another node, and at its end, the script waits until the subscribers have printed the next entry of `received`.
fn script(page: &str, received: &[&str]) -> String {
    let mut script = PRELUDE.to_owned();
    let waits = received.iter().map(|lines| lines.lines().map(|line| format!("printed '{line}'\n")).collect());
    let mut waits = [String::new()].into_iter().chain(waits);
    for (language, block) in page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n')) {
        if language == "yaml" {
            script += &format!("cat > node.yml <<'END'\n{block}END\n");
        }
        // The reader presses Ctrl-C to get the report that the page shows.
        if language == "text" {
            script += "end_bench\n";
        }
        for line in block.replace("\\\n", "").lines().filter(|_| language == "sh") {
            let command = line.split(" #").next().unwrap_or_default().trim_end_matches([' ', '&']);
            let quoted = format!("'{}'", command.replace('\'', r"'\''"));
            script += &match command.split(' ').collect::<Vec<_>>()[..] {
                // This test is a part of these.
                ["make", "test" | "check"] => continue,
                ["scripts/cluster.sh", "kill" | "start", _] => format!("{command}\nflowing\n"),
                ["make", ..] | [_, "start", ..] => format!("{}serve {quoted}\n", waits.next().unwrap_or_default()),
                ["mosquitto_sub", ..] | [_, "sub", ..] => format!("subscribe {quoted}\n"),
                [_, "bench", ..] => format!("bench {quoted}\n"),
                [_, "user", "add", ..] => format!("echo secret | {command}\n"),
                _ => format!("{command}\n"),
            };
        }
    }
    script + &waits.collect::<String>()
}

/// Runs the commands of a page. Each must succeed, and the subscribers must print the lines `received`.
fn follow(page: &str, received: &[&str]) -> io::Result<()> {
    if !Command::new("unshare").args(UNSHARE).arg("true").status().is_ok_and(|status| status.success()) {
        skipped::because("it needs a network namespace, and so root");
        return Ok(());
    }
    let scratch = TempDir::new()?;
    let (programs, log) = (scratch.path().join("target/quick"), scratch.path().join("output"));
    fs::create_dir_all(&programs)?;
    symlink(hermod()?, programs.join("hermod"))?;
    ["Makefile", "conf", "scripts"].iter().try_for_each(|it| symlink(root().join(it), scratch.path().join(it)))?;
    let script = script(&fs::read_to_string(root().join(page))?, received);
    let mut shell = Command::new("unshare");
    shell.args(UNSHARE).args(["bash", "-c", &script]).current_dir(scratch.path());
    shell.env("PATH", format!("{}:{}", programs.display(), env::var("PATH").unwrap_or_default()));
    let mut shell = Daemon::spawn(&mut shell, &log)?;
    assert!(shell.wait(LIMIT)?.success(), "{script}");
    Ok(())
}

#[test]
fn the_commands_of_the_readme_work() -> io::Result<()> {
    follow("README.md", &["lost  *0\ngreetings/cluster hello", "greetings/world hello"])
}

#[test]
fn the_commands_of_the_first_steps_work() -> io::Result<()> {
    if lacks(&[Program::MosquittoClients, Program::OpenSsl]) {
        return Ok(());
    }
    follow("docs/first-steps.md", &["home/kitchen 21.5\nstart"])
}

/// Returns the anchors of the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let kept = |c: &char| c.is_alphanumeric() || " -_".contains(*c);
    headings.map(|text| text.to_lowercase().chars().filter(kept).collect::<String>().replace(' ', "-")).collect()
}

#[test]
fn each_link_in_the_manual_leads_somewhere() -> io::Result<()> {
    let mut broken = Vec::new();
    for folder in ["", "docs", "docs/decisions", "tests/sim", "tests/fuzz"].map(|folder| root().join(folder)) {
        let files = fs::read_dir(&folder)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
        for page in files.iter().filter(|file| file.extension().is_some_and(|it| it == "md")) {
            let text = fs::read_to_string(page)?;
            for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
                let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
                let target = if path.is_empty() { page.clone() } else { folder.join(path) };
                let has_anchor = || fs::read_to_string(&target).is_ok_and(|it| anchors(&it).contains(&anchor.into()));
                if !link.contains("://") && !(target.exists() && (anchor.is_empty() || has_anchor())) {
                    broken.push(format!("{}: {link}", page.display()));
                }
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
    Ok(())
}
