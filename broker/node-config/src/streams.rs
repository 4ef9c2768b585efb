//! Streams that a node creates at its start.

use crate::leaf::{resolved, scalar_text};
use crate::section::Leaf;
use base_types::TenantId;
use serde_yaml::{Mapping, Value};
use stream_api::{Wanted, check_name};

const FORM: &str = "names of streams with their settings, such as `telemetry: {topics: 'dev/#', keep: 7d}`";

/// Stream in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeclaredStream {
    /// Tenant of the stream.
    pub tenant: TenantId,
    /// Name of the stream.
    pub name: String,
    /// Settings that differ from the defaults.
    pub wanted: Wanted,
}

/// Streams in the order of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredStreams(pub Vec<DeclaredStream>);

impl DeclaredStream {
    fn read(name: &str, settings: &Mapping) -> Result<Self, String> {
        let (tenant, name) = match name.rsplit_once('/') {
            Some((tenant, name)) => (TenantId::new(tenant.to_owned()).map_err(|error| error.to_string())?, name),
            None => (TenantId::default(), name),
        };
        let mut wanted = Wanted::default();
        for (key, value) in settings.iter().filter(|(_, value)| !value.is_null()) {
            let key = scalar_text(key).unwrap_or_default();
            let text = |value| scalar_text(value).ok_or_else(|| format!("{key} has a value of the wrong kind"));
            match (&*key, value) {
                // A topic filter may contain commas, so a text is a single one.
                ("topics", Value::Sequence(all)) => wanted.topics = all.iter().map(text).collect::<Result<_, _>>()?,
                ("topics", _) => wanted.topics = vec![text(value)?],
                ("keep", _) => wanted.keep = Some(text(value)?),
                ("maxSize", _) => wanted.max_size = Some(text(value)?),
                ("partitions", _) => wanted.partitions = Some(text(value)?),
                ("key", _) => wanted.key = Some(text(value)?),
                _ => return Err(format!("{key:?} is none of the keys topics, keep, maxSize, partitions and key")),
            }
        }
        check_name(name).and_then(|()| wanted.new_stream()).map_err(|error| error.to_string())?;
        Ok(Self { tenant, name: name.to_owned(), wanted })
    }

    fn printed(&self) -> (Value, Value) {
        let Wanted { topics, partitions, key, keep, max_size } = &self.wanted;
        let others = [("keep", keep), ("maxSize", max_size), ("partitions", partitions), ("key", key)];
        let others =
            others.into_iter().filter_map(|(key, value)| Some((key.into(), resolved(&value.as_deref()?.into()))));
        let settings = [("topics".into(), topics.iter().map(String::as_str).collect())].into_iter().chain(others);
        let is_default = self.tenant == TenantId::default();
        let name = if is_default { self.name.clone() } else { format!("{}/{}", self.tenant.as_str(), self.name) };
        (name.into(), Value::Mapping(settings.collect()))
    }
}

impl Leaf for DeclaredStreams {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let read = |(name, settings): (&Value, &Value)| {
            let (name, settings) = scalar_text(name).zip(settings.as_mapping()).ok_or(FORM)?;
            DeclaredStream::read(&name, settings).map_err(|why| format!("valid streams, but in {name:?} {why}"))
        };
        self.0 = value.as_mapping().ok_or(FORM)?.iter().map(read).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn get(&self) -> Value {
        if self.0.is_empty() {
            Value::Null
        } else {
            Value::Mapping(self.0.iter().map(DeclaredStream::printed).collect())
        }
    }
}
