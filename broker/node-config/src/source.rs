//! Sources of configuration values: a line of the file, an environment variable or the command line.

use base_files::yaml::{Data, Node};
use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

/// Source of a configuration value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// The value is the default.
    Default,
    /// The value was set in a file.
    File(Place),
    /// The value was set by the environment variable with this name.
    Environment(String),
    /// The value was set on the command line (`-D`).
    Define,
}

impl Source {
    /// Returns the precedence of the source; a higher one overrides a lower one.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::File(_) => 1,
            Self::Environment(_) => 2,
            Self::Define => 3,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::File(place) => write!(f, "{place}"),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Define => f.write_str("-D"),
        }
    }
}

/// A configuration file, and a line in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Path of the file.
    pub path: PathBuf,
    /// Line number, counted from 1; `None` refers to the whole file.
    pub line: Option<usize>,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.path.display())?;
        self.line.map_or(Ok(()), |line| write!(f, " line {line}"))
    }
}

/// Sources of all values that differ from the default, by dotted path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sources {
    values: BTreeMap<String, Source>,
    /// Line numbers of the entries of lists and mappings (`path.0`), and of the keys in these entries (`path.0.key`).
    lines: BTreeMap<String, usize>,
}

impl Sources {
    /// Returns the source of a key's value.
    #[must_use]
    pub fn of(&self, path: &str) -> Source {
        self.values.get(path).cloned().unwrap_or(Source::Default)
    }

    pub(crate) fn set(&mut self, path: &str, source: Source) {
        self.values.insert(path.to_owned(), source);
    }

    /// Returns the source of an entry of a list or mapping, or of a key in this entry.
    pub(crate) fn within(&self, path: &str, index: usize, key: Option<&str>) -> Source {
        let entry = format!("{path}.{index}");
        let line = key.and_then(|key| self.lines.get(&format!("{entry}.{key}"))).or_else(|| self.lines.get(&entry));
        match (self.of(path), line) {
            (Source::File(place), Some(line)) => Source::File(Place { line: Some(*line), ..place }),
            (source, _) => source,
        }
    }

    /// Records the line numbers that [`Sources::within`] returns.
    pub(crate) fn note_lines(&mut self, path: &str, node: &Node) {
        match &node.data {
            Data::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    self.note(format!("{path}.{index}"), item.line, item);
                }
            }
            Data::Map(entries) => {
                for (index, (key, value)) in entries.iter().enumerate() {
                    self.note(format!("{path}.{index}"), key.line, value);
                }
            }
            Data::Null | Data::Plain(_) | Data::Quoted(_) => {}
        }
    }

    fn note(&mut self, entry: String, line: usize, node: &Node) {
        let mut open = vec![node];
        while let Some(node) = open.pop() {
            let Data::Map(entries) = &node.data else { continue };
            for (key, value) in entries {
                self.lines.entry(format!("{entry}.{}", key.text().unwrap_or_default())).or_insert(key.line);
                open.push(value);
            }
        }
        self.lines.insert(entry, line);
    }

    /// Takes over the source of a key's value from `other`.
    pub(crate) fn adopt(&mut self, path: &str, other: &Self) {
        match other.of(path) {
            Source::Default => drop(self.values.remove(path)),
            source => self.set(path, source),
        }
    }

    /// Iterates over the paths of all values that differ from the default, with their sources.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Source)> {
        self.values.iter().map(|(path, source)| (path.as_str(), source))
    }
}
