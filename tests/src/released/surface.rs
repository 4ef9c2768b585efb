//! Lists the commands, flags, configuration keys, metrics and HTTP routes of a `hermod` binary, so that a test can
//! check that later versions still have them.

use super::routes::routes;
use crate::{Node, NodeSetup, free_port};
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::process::Command;

/// Released keys with a number as their value that have another name now.
const RENAMED_KEYS: [&str; 1] = ["tenantSettings.MaxSessionsPerTenant"];

/// Returns the commands, flags, configuration keys, metrics and HTTP routes of a program, one per line.
///
/// # Errors
/// The program does not run.
pub fn surface(program: &Path) -> io::Result<BTreeSet<String>> {
    let mut found = BTreeSet::new();
    commands(program, &[], &mut found)?;
    let mut path: Vec<&str> = Vec::new();
    let config = output(program, &["config", "print"])?;
    for line in config.lines() {
        if let Some((depth, key)) = key(line) {
            path.truncate(depth);
            path.push(key);
            found.insert(format!("key {}", path.join(".")));
        }
    }
    // `config print` shows only the new name of a key. The old one counts if it sets the value.
    for key in RENAMED_KEYS {
        if output(program, &["config", "print", "-D", &format!("{key}=4711")])?.contains(": 4711") {
            found.insert(format!("key {key}"));
        }
    }
    let top = format!("clusterConfig: {{ env: surface, host: 127.0.0.1, port: {} }}\n", free_port()?);
    let node = Node::start(NodeSetup { top, program: Some(program.to_owned()), ..NodeSetup::default() })?;
    let metrics = node.get("/metrics")?.1;
    let names = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    found.extend(names.map(|name| format!("metric {name}")));
    routes(&node, &mut found)?;
    Ok(found)
}

fn output(program: &Path, arguments: &[&str]) -> io::Result<String> {
    let output = Command::new(program).args(arguments).output()?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Reads the `--help` of a command and of its subcommands.
fn commands(program: &Path, path: &[&str], found: &mut BTreeSet<String>) -> io::Result<()> {
    let help = output(program, &[path, &["--help"]].concat())?;
    let named = |kind: &str, name: &str| format!("{kind} {}", [path, &[name]].concat().join(" "));
    for line in help.lines().filter(|line| line.starts_with("  ")) {
        found.extend(flags(line).map(|flag| named("flag", flag)));
    }
    let groups = help.split("\n\n").filter(|group| group.lines().next().is_some_and(|it| it.ends_with("ommands:")));
    for name in groups.flat_map(str::lines).filter_map(|line| line.strip_prefix("  ")?.split(' ').next()) {
        if !name.is_empty() && name != "help" {
            found.insert(named("command", name));
            commands(program, &[path, &[name]].concat(), found)?;
        }
    }
    Ok(())
}

/// Returns the flags at the beginning of a line of `--help`, such as `  -p, --port <PORT>`.
fn flags(line: &str) -> impl Iterator<Item = &str> {
    let words = line.split_whitespace().map(|word| word.trim_end_matches(','));
    words.take_while(|word| word.len() > 1 && word.starts_with('-'))
}

/// Returns the depth and name of the key that a line of the configuration sets.
fn key(line: &str) -> Option<(usize, &str)> {
    let text = line.trim_start_matches(' ');
    let (name, _) = text.split_once(':')?;
    let is_key = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || letter == '_');
    is_key.then_some(((line.len() - text.len()) / 2, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_and_keys_are_found_where_they_stand() {
        let found = |line| flags(line).collect::<Vec<_>>();
        assert_eq!(found("  -p, --port <PORT>  The port"), ["-p", "--port"]);
        assert_eq!(found("      --retain"), ["--retain"]);
        assert_eq!(found("  - a point of a list"), [""; 0]);
        assert_eq!(key("    port: 1883"), Some((2, "port")));
        assert_eq!(key("# port: 1883"), None);
    }
}
