//! Reads the lines of a `mosquitto.conf`, and records what becomes of each.

use super::syntax::{self, Scope};
use std::cell::RefCell;
use std::fmt::Display;
use std::path::{Path, PathBuf};

/// Line of a `mosquitto.conf`.
#[derive(Debug)]
pub(super) struct Setting {
    /// File, line and name as written, such as `mosquitto.conf:12: listener`.
    pub(super) place: String,
    /// Number of the file: 0 for the main one, and higher for those that it includes.
    pub(super) file: usize,
    pub(super) name: String,
    pub(super) scope: Scope,
    value: String,
    fate: RefCell<Option<Fate>>,
}

/// Result of the import for one setting. A later one in this order replaces an earlier one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fate {
    /// Hermod does the same without the setting, or the setting has no effect in Mosquitto either.
    NoEffect,
    Imported,
    /// The setting is left out, or has another effect than in Mosquitto. The text says why.
    Warning(String),
}

impl Setting {
    /// Returns the value, without deciding what becomes of the setting.
    pub(super) fn peek(&self) -> &str {
        &self.value
    }

    /// Returns the value, and counts the setting as imported.
    pub(super) fn take(&self) -> &str {
        self.decide(Fate::Imported);
        &self.value
    }

    pub(super) fn ignore(&self) {
        self.decide(Fate::NoEffect);
    }

    pub(super) fn warn(&self, why: impl Display) {
        self.decide(Fate::Warning(why.to_string()));
    }

    /// Returns the error with which this setting stops the import.
    pub(super) fn refusal(&self, why: impl Display) -> String {
        format!("{}: {why}", self.place)
    }

    /// Returns what has become of the setting; `None` if no part of the import has looked at it.
    pub(super) fn fate(&self) -> Option<Fate> {
        self.fate.borrow().clone()
    }

    fn decide(&self, fate: Fate) {
        let mut known = self.fate.borrow_mut();
        if !matches!(*known, Some(Fate::Warning(_))) {
            *known = known.take().max(Some(fate));
        }
    }
}

/// Settings that belong together, in the order of their lines.
#[derive(Clone, Debug, Default)]
pub(super) struct Section<'a>(pub(super) Vec<&'a Setting>);

impl<'a> Section<'a> {
    pub(super) fn all(&self, name: &str) -> impl DoubleEndedIterator<Item = &'a Setting> {
        self.0.iter().copied().filter(move |setting| setting.name == name)
    }

    /// Returns the last line with this name, which replaces the earlier ones.
    pub(super) fn find(&self, name: &str) -> Option<&'a Setting> {
        self.all(name).rev().skip(1).for_each(Setting::ignore);
        self.all(name).next_back()
    }

    /// Returns a setting if it has this value.
    pub(super) fn with(&self, name: &str, value: &str) -> Option<&'a Setting> {
        self.find(name).filter(|setting| setting.peek() == value)
    }

    /// Returns the value of a setting, and counts it as imported.
    pub(super) fn take(&self, name: &str) -> Option<&'a str> {
        self.find(name).map(Setting::take)
    }

    pub(super) fn take_flag(&self, name: &str) -> Option<bool> {
        self.take(name).map(|value| value == "true")
    }

    /// Returns the value of a setting with a number. A negative one counts as 0, which often means no limit.
    pub(super) fn take_number(&self, name: &str) -> Option<u64> {
        self.take(name).map(|value| value.parse().unwrap_or(0))
    }
}

/// Splits the text of a `mosquitto.conf` into its settings.
///
/// # Errors
/// Fails with the first line with which Mosquitto would not start.
pub(super) fn read_lines(text: &str, path: &Path, file: usize) -> Result<Vec<Setting>, String> {
    let file_name = path.file_name().unwrap_or(path.as_os_str()).to_string_lossy();
    let lines = text.lines().zip(1..).filter(|(line, _)| !line.starts_with('#') && !line.trim().is_empty());
    let read = |(line, number): (&str, usize)| {
        let line = line.trim_start_matches(' ');
        let (written, rest) = line.split_once(' ').unwrap_or((line, ""));
        let Some((name, scope, form)) = syntax::find(written) else {
            if written.starts_with('\t') {
                return Err(format!("{file_name}:{number}: Mosquitto accepts no tab before a setting"));
            }
            // The line is not quoted, because it may be one of a password file.
            let shown: String =
                written.chars().take_while(|c| c.is_ascii_alphanumeric() || "_#".contains(*c)).collect();
            return Err(format!(
                "{file_name}:{number}: Mosquitto has no setting that begins with {shown:?}. A remark needs `#` as the \
                 first character of its line, and a value a space before it"
            ));
        };
        let place = format!("{file_name}:{number}: {written}");
        let value = form.read(rest).map_err(|why| format!("{place}: {why}"))?.to_owned();
        Ok(Setting { place, file, name, scope, value, fate: RefCell::default() })
    };
    lines.map(read).collect()
}

/// Reads a configuration file, and the files in the directories that it includes.
///
/// # Errors
/// Fails if a file can't be read, or has a line with which Mosquitto would not start.
pub(super) fn read_files(path: &Path) -> Result<Vec<Setting>, String> {
    let read = |path: &Path, file| {
        let text = base_files::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        read_lines(&text, path, file)
    };
    let (mut settings, mut files) = (Vec::new(), 0);
    for setting in read(path, 0)? {
        let included = if setting.name == "include_dir" { included(&setting)? } else { Vec::new() };
        settings.push(setting);
        for path in included {
            files += 1;
            let inner = read(&path, files)?;
            if let Some(nested) = inner.iter().find(|setting| setting.name == "include_dir") {
                return Err(nested.refusal("Mosquitto allows this only in its main file"));
            }
            settings.extend(inner);
        }
    }
    Ok(settings)
}

/// Returns the files of an `include_dir` in the order of Mosquitto: `A`, `a`, `B`, `b` (`src/conf_includedir.c`).
fn included(setting: &Setting) -> Result<Vec<PathBuf>, String> {
    let folder = setting.take();
    let entries = std::fs::read_dir(folder).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut files: Vec<PathBuf> =
        entries.map_err(|error| setting.refusal(format_args!("cannot read {folder}: {error}")))?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "conf"));
    files.sort_by_cached_key(|file| {
        file.as_os_str().as_encoded_bytes().iter().map(|byte| (byte.to_ascii_uppercase(), *byte)).collect::<Vec<_>>()
    });
    Ok(files)
}
