//! Writes `conf/node.yml` from the declarations of the settings.

use crate::NodeConfig;
use crate::reload::{EFFECTS, Effect};
use crate::section::Entry;
use base_kv_balance::Registry;
use serde_yaml::Value;
use std::collections::BTreeSet;

const COLUMNS: usize = 120;

const HEAD: &str = "\
# Every configuration key with its default value. Using this file is the same as using no configuration file.
#
#   hermod start --config conf/node.yml
#   hermod config check --config conf/node.yml        reports all errors in a file at once
#   hermod config print --config conf/node.yml        prints the effective values and the source of each
#
# You can also set a key on the command line (-D mqttServiceConfig.server.tcpListener.port=1884) or in the environment
# (HERMOD_mqttServiceConfig__server__tcpListener__port=1884, with `__` for each dot, in upper or lower case). The
# command line overrides the environment, which overrides the file. Relative paths are resolved from the working
# directory. Sizes and durations may have a unit, such as 1.5GB, 64MiB, 90s or 1d12h.
#
# On SIGHUP, a node applies changes to the keys marked [reload], and logs which other changed keys need a restart.
#
# A node refuses to start with an unknown key, an invalid value or an unreadable file. It accepts BifroMQ configuration
# files, including `mqttServerConfig` from versions 2 and 3, and warns about each key that has no effect in Hermod.
";

/// Returns the configuration file with all defaults. A comment above each key has its documentation and the allowed
/// values. If several sections have the same key, such as the listeners, only the first one has the comment.
fn document() -> String {
    let mut config = NodeConfig::default();
    let entries = config.entries();
    let mut page = HEAD.to_owned();
    let mut known = BTreeSet::new();
    for (at, entry) in entries.iter().enumerate() {
        if is_apart(&entries, at) {
            page += "\n";
        }
        // Some YAML parsers read `off` as `false`.
        let line = entry.line().replace(": off", ": \"off\"");
        if known.insert(entry.text) {
            let indent = &line[..line.len() - line.trim_start().len()];
            for line in comment(entry, COLUMNS - indent.len() - 2) {
                page += &format!("{indent}# {line}\n");
            }
        }
        page += &format!("{line}\n");
    }
    page
}

/// Returns whether an empty line comes before an entry: before each key of the top level, and around sections that
/// contain sections.
fn is_apart(entries: &[Entry], at: usize) -> bool {
    let (section, _) = entries[at].split();
    let is_large = |entry: &Entry| entries.iter().any(|inner| inner.leaf.is_none() && inner.split().0 == entry.path);
    let previous = entries[..at].iter().rfind(|entry| entry.split().0 == section);
    section.is_empty() || previous.is_some_and(|previous| is_large(previous) || is_large(&entries[at]))
}

/// Returns the lines of the comment above a key, without `#`.
fn comment(entry: &Entry, width: usize) -> Vec<String> {
    let mut paragraphs: Vec<String> = Vec::new();
    let (mut is_code, mut is_open) = (false, false);
    for line in entry.text {
        let line = line.strip_prefix(' ').unwrap_or(line);
        match paragraphs.last_mut() {
            _ if line.starts_with("```") => (is_code, is_open) = (!is_code, false),
            _ if is_code => paragraphs.push(format!("  {line}")),
            _ if line.is_empty() => is_open = false,
            Some(last) if is_open && !line.starts_with("- ") => *last += &format!(" {}", line.trim_start()),
            _ => {
                paragraphs.push(line.to_owned());
                is_open = true;
            }
        }
    }
    if let (Some(first), Some(allowed)) = (paragraphs.first_mut(), allowed(entry)) {
        *first += &format!(" ({})", allowed.replace(' ', NO_BREAK));
    }
    if let (Some(first), Some((_, effect))) = (paragraphs.first_mut(), EFFECTS.iter().find(|it| it.0 == entry.path)) {
        *first += if *effect == Effect::Reload { " [reload]" } else { " [restart]" };
    }
    paragraphs.iter().flat_map(|paragraph| wrap(paragraph, width)).map(|line| line.replace(NO_BREAK, " ")).collect()
}

/// Stands for a space at which no line may be broken.
const NO_BREAK: &str = "\u{a0}";

/// Returns the allowed values of a number or flag.
fn allowed(entry: &Entry) -> Option<String> {
    match (&entry.range, entry.leaf.as_ref()?.get()) {
        (Some(range), _) => {
            let text = format!("{} to {} {}", range.start(), range.end(), entry.unit);
            Some(text.trim_end().replace(&u64::MAX.to_string(), "2⁶⁴-1"))
        }
        (None, Value::Bool(_)) => Some("true or false".into()),
        _ => None,
    }
}

/// Breaks a paragraph into lines, but not within `code`. Blocks of code stay as they are, and further lines of a list
/// item are indented.
fn wrap(paragraph: &str, width: usize) -> Vec<String> {
    if paragraph.starts_with("  ") {
        return vec![paragraph.to_owned()];
    }
    let indent = if paragraph.starts_with("- ") { "  " } else { "" };
    let mut lines: Vec<String> = Vec::new();
    let parts = paragraph.split('`').enumerate();
    let parts = parts.map(|(at, part)| if at % 2 == 1 { part.replace(' ', NO_BREAK) } else { part.to_owned() });
    for word in parts.collect::<Vec<_>>().join("`").split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => *line += &format!(" {word}"),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

#[test]
fn conf_node_yml_is_generated() {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../conf/node.yml");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(file, document()).unwrap();
    }
    assert!(
        std::fs::read_to_string(file).unwrap() == document(),
        "conf/node.yml differs from the declarations of the settings; write it again with `UPDATE_DOCS=1 cargo test -p \
         node-config`"
    );
}

#[test]
fn every_balancer_is_documented() {
    let page = document();
    for name in Registry::standard().names() {
        assert!(page.contains(name), "the documentation of `balancers` in store.rs does not describe {name}");
    }
}
