//! Selects the part of a backup that `hermod restore --only` brings back.

use backup_file::{Record, SettingKind, fits};
use base_types::{ClientId, TopicFilter};
use std::str::FromStr;

/// Part of a backup, such as `retained:site/#`.
#[derive(Clone, Debug)]
pub(super) struct Only {
    text: String,
    part: Part,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Part {
    Retained(TopicFilter),
    /// Sessions of the clients whose ids match a pattern.
    Sessions(String),
    /// Users whose names match a pattern.
    Users(String),
    /// Streams whose names match a pattern.
    Streams(String),
    /// Bridges whose names match a pattern, with their sessions.
    Bridges(String),
    Bans,
    Tokens,
    Acl,
    Balancers,
}

impl FromStr for Only {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, pattern) = text.split_once(':').map_or((text, None), |(kind, pattern)| (kind, Some(pattern)));
        let all = || pattern.unwrap_or("*").to_owned();
        let part = match (kind, pattern) {
            (_, Some("")) => return Err("there is nothing after the colon".to_owned()),
            ("retained", filter) => {
                let filter = TopicFilter::new(filter.unwrap_or("#").to_owned());
                Part::Retained(filter.map_err(|error| format!("this is no topic filter: {error}"))?)
            }
            ("sessions", _) => Part::Sessions(all()),
            ("users", _) => Part::Users(all()),
            ("streams", _) => Part::Streams(all()),
            ("bridges", _) => Part::Bridges(all()),
            ("acl", None) => Part::Acl,
            ("balancers", None) => Part::Balancers,
            ("bans", None) => Part::Bans,
            ("tokens", None) => Part::Tokens,
            _ => {
                return Err(
                    "must be retained:FILTER, sessions:PATTERN, streams:PATTERN, users:PATTERN, bridges:PATTERN, bans, \
                     tokens, acl or balancers, such as 'retained:site/#' or 'sessions:pump-*'"
                        .to_owned(),
                );
            }
        };
        Ok(Self { text: text.to_owned(), part })
    }
}

impl Only {
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// Returns whether a record belongs to this part.
    pub(super) fn selects(&self, record: &Record) -> bool {
        match (&self.part, record) {
            (Part::Retained(filter), Record::Retained { message, .. }) => filter.matches(&message.topic),
            (Part::Sessions(pattern), Record::Session(part)) => fits(pattern, part.client.client.as_str()),
            (Part::Streams(pattern), Record::Stream(piece)) => fits(pattern, &piece.stream.name),
            (Part::Users(pattern), Record::Setting { kind: SettingKind::User, key, .. })
            | (Part::Bridges(pattern), Record::Setting { kind: SettingKind::Bridge, key, .. }) => {
                fits(pattern, name_in(key))
            }
            (Part::Bridges(pattern), Record::Session(part)) => {
                part.client.client.as_str().strip_prefix(ClientId::BRIDGE).is_some_and(|name| fits(pattern, name))
            }
            (Part::Bans, Record::Setting { kind: SettingKind::Ban, .. })
            | (Part::Acl, Record::Setting { kind: SettingKind::Acl, .. })
            | (Part::Balancers, Record::Setting { kind: SettingKind::Balancer, .. })
            | (Part::Tokens, Record::Setting { kind: SettingKind::Token, .. }) => true,
            _ => false,
        }
    }
}

/// Returns the key of a user, token or bridge without its tenant.
pub(super) fn name_in(key: &str) -> &str {
    key.split_once('\0').map_or(key, |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_named_with_its_kind() {
        for (text, part) in [
            ("retained:site/#", Part::Retained(TopicFilter::new("site/#").unwrap())),
            ("retained", Part::Retained(TopicFilter::new("#").unwrap())),
            ("sessions:pump:*", Part::Sessions("pump:*".into())),
            ("users", Part::Users("*".into())),
            ("bans", Part::Bans),
            ("bridges:hall-*", Part::Bridges("hall-*".into())),
            ("acl", Part::Acl),
        ] {
            assert_eq!(Only::from_str(text).unwrap().part, part);
        }
        for wrong in ["", "site/#", "retained:", "retained:a/#/b", "bans:x", "session:a"] {
            assert!(Only::from_str(wrong).is_err(), "{wrong}");
        }
    }
}
