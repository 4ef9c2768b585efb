//! Reads and checks the setting `balanceConfig.balancers` of a store. A balancer decides which nodes hold and lead the
//! replicas of the store. It is either built into Hermod or an external program.

use crate::leaf::{resolved, scalar_text};
use crate::nearest::nearest;
use crate::path::expand;
use crate::section::Leaf;
use base_kv_balance::{BalancerError, BalancerSpec, ProgramSpec, Registry, StoreSetup};
use base_types::units::Unit;
use serde_yaml::{Mapping, Value};
use std::ops::RangeInclusive;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// List of balancers from the configuration; `None` means the default ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Balancers(Option<Vec<Entry>>);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Entry {
    Known(BalancerSpec),
    Program(ProgramSpec),
    /// Invalid entry. [`Balancers::check`] reports it, so a configuration that was loaded never contains one.
    Broken(EntryError),
}

/// Mistake in an entry of the list of balancers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryError {
    /// Option of the balancer that contains the mistake, if it concerns only one option.
    pub(crate) option: Option<String>,
    /// Description of the mistake, for the user.
    pub(crate) message: String,
}

impl EntryError {
    fn entry(message: String) -> Self {
        Self { option: None, message }
    }

    fn option(option: &str, message: String) -> Self {
        Self { option: Some(option.to_owned()), message }
    }
}

const ALLOWED: &str = "a list of names, or a mapping of names to options; in a list, a name can have options \
                       (`- Name: {option: 1}`), and a program is `- exec: [/etc/hermod/my-policy.py]`";
const EXEC: &str = "exec";
const NAME: &str = "name";
const TIMEOUT: &str = "timeoutMillis";
const MEMORY: &str = "maxMemoryMiB";
const TIMEOUTS: RangeInclusive<u64> = 10..=60_000;
const MEMORIES: RangeInclusive<u64> = 16..=65_536;
const TIMEOUT_DEFAULT: u64 = 1_000;
const MEMORY_DEFAULT: u64 = 512;

impl Balancers {
    /// Returns the built-in balancers in the list with their options; `None` means the default balancers.
    pub(crate) fn known(&self) -> Option<impl Iterator<Item = &BalancerSpec>> {
        Some(self.0.as_ref()?.iter().filter_map(|entry| match entry {
            Entry::Known(spec) => Some(spec),
            Entry::Program(_) | Entry::Broken(_) => None,
        }))
    }

    pub(crate) fn known_mut(&mut self, name: &str) -> Option<&mut BalancerSpec> {
        self.0.as_mut()?.iter_mut().find_map(|entry| match entry {
            Entry::Known(spec) if spec.name == name => Some(spec),
            _ => None,
        })
    }

    /// Returns the balancers in the list that are external programs.
    pub(crate) fn programs(&self) -> impl Iterator<Item = &ProgramSpec> {
        self.0.iter().flatten().filter_map(|entry| match entry {
            Entry::Program(spec) => Some(spec),
            Entry::Known(_) | Entry::Broken(_) => None,
        })
    }

    /// Returns all mistakes in the list, each with the index of its entry, counted from 0.
    pub(crate) fn check(&self, setup: &StoreSetup, directory: &Path) -> Vec<(usize, EntryError)> {
        let mut names: Vec<&str> = Vec::new();
        let mut wrong = Vec::new();
        for (index, entry) in self.0.iter().flatten().enumerate() {
            let checked = match entry {
                Entry::Known(spec) => check_known(spec, setup).map(|()| spec.name.as_str()),
                Entry::Program(spec) => check_program(spec, directory).map(|()| spec.name.as_str()),
                Entry::Broken(wrong) => Err(wrong.clone()),
            };
            match checked {
                Ok(name) if names.contains(&name) => {
                    wrong.push((index, EntryError::entry(format!("balancer {name} is listed twice"))));
                }
                Ok(name) => names.push(name),
                Err(why) => wrong.push((index, why)),
            }
        }
        wrong
    }

    fn parse(value: &Value) -> Result<Option<Vec<Entry>>, String> {
        let list: Result<Vec<Entry>, String> = match value {
            Value::Null => return Ok(None),
            Value::Sequence(items) => items.iter().map(item).collect(),
            Value::Mapping(map) => map.iter().map(|(name, options)| known(name, options)).collect(),
            one => scalar_text(one)
                .unwrap_or_default()
                .split(',')
                .filter(|name| !name.trim().is_empty())
                .map(|name| known(&Value::from(name.trim()), &Value::Null))
                .collect(),
        };
        list.map(Some)
    }
}

fn item(value: &Value) -> Result<Entry, String> {
    match value {
        Value::Mapping(map) if map.contains_key(EXEC) => Ok(program(map).map_or_else(Entry::Broken, Entry::Program)),
        Value::Mapping(map) if map.len() == 1 => {
            map.iter().next().map_or(Err(ALLOWED.into()), |(name, options)| known(name, options))
        }
        Value::Mapping(_) => Err(ALLOWED.into()),
        name => known(name, &Value::Null),
    }
}

/// Parses an entry for a built-in balancer. Unknown names are accepted here, because only [`Balancers::check`] can
/// report them with their line number.
fn known(name: &Value, options: &Value) -> Result<Entry, String> {
    let is_name = |name: &String| name.chars().all(|c| c.is_ascii_alphanumeric() || "._-$".contains(c));
    let name = scalar_text(name).filter(is_name).ok_or(ALLOWED)?;
    let name = Registry::installed().canonical(&name).map_or(name, str::to_owned);
    match serde_json::to_value(resolved(options)) {
        Ok(mut options @ (serde_json::Value::Null | serde_json::Value::Object(_))) => {
            for (option, value) in options.as_object_mut().into_iter().flatten() {
                if let Err(message) = plain_option(option, value) {
                    return Ok(Entry::Broken(EntryError::option(option, message)));
                }
            }
            Ok(Entry::Known(BalancerSpec { name, options }))
        }
        _ => Err(format!("a mapping of names to options, but the options of {name} are not a mapping")),
    }
}

/// Converts the value of a balancer's option, such as `5m` for `replaceDeadAfterSec`, to a plain number.
///
/// # Errors
/// Fails if the option's name ends with a unit, and the value is a text that can't be converted to it.
pub fn plain_option(option: &str, value: &mut serde_json::Value) -> Result<(), String> {
    if let Some((unit, text)) = Unit::of_key(option).zip(value.as_str().filter(|it| it.parse::<u64>().is_err())) {
        *value = unit.parse(text).map_err(|error| format!("{option} = {text}: {error}"))?.into();
    }
    Ok(())
}

fn program(map: &Mapping) -> Result<ProgramSpec, EntryError> {
    let known = [EXEC, NAME, TIMEOUT, MEMORY];
    for key in map.keys() {
        let key = scalar_text(key).unwrap_or_default();
        if !known.contains(&key.as_str()) {
            let message = format!("a program has no option {key:?}; valid options are {}", known.join(", "));
            return Err(EntryError::option(&key, message));
        }
    }
    let command = match map.get(EXEC) {
        Some(Value::Sequence(words)) => words.iter().map(scalar_text).collect(),
        Some(word) => scalar_text(word).map(|word| vec![word]),
        None => None,
    };
    let wrong_command =
        || EntryError::option(EXEC, format!("{EXEC} must be a list with the path of a program and its arguments"));
    let mut command: Vec<String> = command.filter(|words| !words.is_empty()).ok_or_else(wrong_command)?;
    let path =
        expand(&command[0]).map_err(|allowed| EntryError::option(EXEC, format!("{} must be {allowed}", command[0])))?;
    command[0] = path.display().to_string();
    let number = |key: &str, allowed: RangeInclusive<u64>, default: u64| match map.get(key) {
        None | Some(Value::Null) => Ok(default),
        Some(value) => {
            let mut number = serde_json::to_value(resolved(value)).unwrap_or_default();
            plain_option(key, &mut number).map_err(|message| EntryError::option(key, message))?;
            number.as_u64().filter(|number| allowed.contains(number)).ok_or_else(|| {
                let (value, from, to) = (scalar_text(value).unwrap_or_default(), allowed.start(), allowed.end());
                EntryError::option(key, format!("{key} = {value} must be a whole number from {from} to {to}"))
            })
        }
    };
    let file_name = || path.file_name().map(|name| name.to_string_lossy().into_owned());
    let name = map.get(NAME).and_then(scalar_text).or_else(file_name).unwrap_or_default();
    Ok(ProgramSpec {
        name,
        command,
        timeout: Duration::from_millis(number(TIMEOUT, TIMEOUTS, TIMEOUT_DEFAULT)?),
        memory_mib: number(MEMORY, MEMORIES, MEMORY_DEFAULT)?,
    })
}

fn check_known(spec: &BalancerSpec, setup: &StoreSetup) -> Result<(), EntryError> {
    match Registry::installed().build(std::slice::from_ref(spec), setup) {
        Ok(_) => Ok(()),
        Err(BalancerError::Unknown { name, known }) => {
            let last = name.rsplit('.').next().unwrap_or_default();
            let last = last.strip_suffix("Factory").unwrap_or(last);
            let near = nearest(last, known.iter().copied());
            let near = near.map(|near| format!(" did you mean {near:?}?")).unwrap_or_default();
            let known = known.join(", ");
            Err(EntryError::entry(format!("there is no balancer {name:?};{near} known are {known}")))
        }
        Err(error) => {
            let message = error.to_string();
            let option = if let BalancerError::Options { option, .. } = error { option } else { None };
            Err(EntryError { option, message })
        }
    }
}

fn check_program(spec: &ProgramSpec, directory: &Path) -> Result<(), EntryError> {
    let is_word = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if spec.name.is_empty() || spec.name.len() > 64 || !spec.name.chars().all(is_word) {
        let message = format!(
            "the program name {:?} must have 1 to 64 letters, digits, dots, dashes or underscores; set `{NAME}`",
            spec.name
        );
        return Err(EntryError::option(NAME, message));
    }
    if Registry::installed().canonical(&spec.name).is_ok() {
        let message = format!("{} is the name of a built-in balancer; set another `{NAME}` for the program", spec.name);
        return Err(EntryError::option(NAME, message));
    }
    let path = &spec.command[0];
    let problem = match std::fs::metadata(directory.join(path)) {
        _ if !path.contains('/') => format!("must be a path that contains a slash, such as /etc/hermod/{path}"),
        Err(error) => format!("cannot be run: {error}"),
        Ok(found) if !found.is_file() => "is not a file".into(),
        Ok(found) if found.permissions().mode() & 0o111 == 0 => format!("is not executable; run `chmod +x {path}`"),
        Ok(_) => return Ok(()),
    };
    Err(EntryError::option(EXEC, format!("the program {path} {problem}")))
}

impl Leaf for Balancers {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        self.0 = Self::parse(value)?;
        Ok(())
    }

    fn get(&self) -> Value {
        let Some(list) = &self.0 else { return Value::Null };
        let mapping = |entry: &Entry| -> Mapping {
            match entry {
                Entry::Known(BalancerSpec { name, options }) => {
                    let options = serde_yaml::to_value(options).unwrap_or_default();
                    [(name.as_str().into(), options)].into_iter().collect()
                }
                Entry::Program(ProgramSpec { name, command, timeout, memory_mib }) => {
                    let millis = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
                    let command: Vec<Value> = command.iter().map(|word| word.as_str().into()).collect();
                    let pairs: [(&str, Value); 4] = [
                        (EXEC, command.into()),
                        (NAME, name.as_str().into()),
                        (TIMEOUT, millis.into()),
                        (MEMORY, (*memory_mib).into()),
                    ];
                    pairs.into_iter().map(|(key, value)| (key.into(), value)).collect()
                }
                Entry::Broken(_) => Mapping::new(),
            }
        };
        let entries = list.iter().map(mapping);
        if self.programs().next().is_some() {
            Value::Sequence(entries.map(Value::Mapping).collect())
        } else {
            Value::Mapping(entries.flatten().collect())
        }
    }
}
