//! Reads the users of EMQX from the CSV and JSON files that its built-in database imports and exports.

use mqtt_auth::{EmqxAlgorithm, HashCost, check_hash, hash_password};
use serde::Deserializer as _;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::fmt;

/// User of EMQX, with the hash in the form of Hermod.
#[derive(Debug)]
pub(super) struct EmqxUser {
    pub(super) name: String,
    pub(super) hash: String,
    pub(super) is_superuser: bool,
}

/// Fields of one user. Those without a value are left out.
type Fields = BTreeMap<String, String>;

/// Returns whether a text is a file of EMQX, and no users file.
pub(super) fn is_one(text: &str) -> bool {
    let first = text.trim_start().lines().next().unwrap_or_default();
    first.starts_with('[') && !first.contains(":$")
        || first.split(',').any(|name| name.trim_matches([' ', '"']) == "user_id")
}

/// Reads all users. `algorithm` has made their hashes, except for those of bcrypt, which name their algorithm. Passes
/// the number of users so far to `progress`.
///
/// # Errors
/// Fails with the first user that has a mistake.
pub(super) fn read(
    text: &str,
    algorithm: Option<&EmqxAlgorithm>,
    mut progress: impl FnMut(usize),
) -> Result<Vec<EmqxUser>, String> {
    let (mut users, mut names) = (Vec::new(), HashSet::new());
    let mut add = |fields: Fields| -> Result<(), String> {
        let user = user(fields, algorithm)?;
        if !names.insert(user.name.clone()) {
            return Err(format!("the file has user {:?} twice", user.name));
        }
        users.push(user);
        progress(users.len());
        Ok(())
    };
    let read = if text.trim_start().starts_with('[') { from_json(text, &mut add) } else { from_csv(text, &mut add) };
    read.map(|()| users)
}

/// Takes the fields of one user. They need much more memory than the user, so they are not kept.
type Add<'a> = &'a mut dyn FnMut(Fields) -> Result<(), String>;

fn from_csv(text: &str, add: Add<'_>) -> Result<(), String> {
    let mut reader = csv::ReaderBuilder::new().trim(csv::Trim::Headers).from_reader(text.as_bytes());
    let names = reader.headers().map_err(|error| error.to_string())?.clone();
    for record in reader.records() {
        let record = record.map_err(|error| error.to_string())?;
        let fields = names.iter().zip(&record).filter(|(_, value)| !value.is_empty());
        let fields = fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        add(fields).map_err(|why| format!("line {}: {why}", record.position().map_or(0, csv::Position::line)))?;
    }
    Ok(())
}

fn from_json(text: &str, add: Add<'_>) -> Result<(), String> {
    let (mut json, mut mistake) = (serde_json::Deserializer::from_str(text), None);
    let read = json.deserialize_seq(JsonUsers { add, mistake: &mut mistake });
    read.and_then(|()| json.end()).map_err(|error| {
        mistake.unwrap_or_else(|| format!("line {}: the file must be a JSON list of users", error.line()))
    })
}

/// Reads a JSON list one user at a time.
struct JsonUsers<'a, 'b> {
    add: Add<'a>,
    /// Reason why `add` has refused a user.
    mistake: &'b mut Option<String>,
}

impl<'de> Visitor<'de> for JsonUsers<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list of users")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut users: A) -> Result<(), A::Error> {
        let field = |(name, value): (String, Value)| match value {
            Value::Null => None,
            Value::String(text) => Some((name, text)).filter(|(_, text)| !text.is_empty()),
            other => Some((name, other.to_string())),
        };
        let mut number = 0;
        while let Some(user) = users.next_element::<BTreeMap<String, Value>>()? {
            number += 1;
            if let Err(why) = (self.add)(user.into_iter().filter_map(field).collect()) {
                *self.mistake = Some(format!("user {number}: {why}"));
                return Err(A::Error::custom(why));
            }
        }
        Ok(())
    }
}

fn user(mut fields: Fields, algorithm: Option<&EmqxAlgorithm>) -> Result<EmqxUser, String> {
    let [name, hash, salt, password, is_superuser] =
        ["user_id", "password_hash", "salt", "password", "is_superuser"].map(|name| fields.remove(name));
    if let Some(field) = fields.keys().next() {
        return Err(format!("the field {field:?} is unknown, and may limit what the user may do"));
    }
    let name = name.ok_or("the field user_id is missing")?;
    let hash = match (hash, password, algorithm) {
        (Some(hash), None, _) if hash.starts_with("$2") => check_hash(&hash).map(|()| hash),
        (Some(hash), None, Some(algorithm)) => algorithm.convert(&hash, &salt.unwrap_or_default()),
        (Some(_), None, None) => {
            return Err(
                "the file does not say how EMQX has hashed the passwords; name its password_hash_algorithm with \
                        --emqx-hash, for example sha256-suffix"
                    .to_owned(),
            );
        }
        (None, Some(password), _) => hash_password(password.as_bytes(), HashCost::default()),
        _ => return Err("a user must have either password_hash or password".to_owned()),
    };
    let is_superuser = is_superuser.is_some_and(|flag| flag == "1" || flag.eq_ignore_ascii_case("true"));
    Ok(EmqxUser { name, hash: hash.map_err(|error| error.to_string())?, is_superuser })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "000102030405060708090a0b0c0d0e0f";

    fn names(text: &str) -> Result<Vec<(String, bool)>, String> {
        assert!(is_one(text), "{text}");
        let users = read(text, Some(&"md5-prefix".parse().unwrap()), drop)?;
        Ok(users.into_iter().map(|user| (user.name, user.is_superuser)).collect())
    }

    #[test]
    fn both_formats_have_the_same_users() {
        let csv = format!("\"user_id\",password_hash,salt,is_superuser\n\"a,b\",{HASH},x,TRUE\n7,{HASH},,false\n");
        let json = format!(
            r#"[{{"user_id": "a,b", "password_hash": "{HASH}", "salt": "x", "is_superuser": true}},
                {{"user_id": 7, "password": "willow-58", "namespace": null}}]"#
        );
        let wanted = Ok(vec![("a,b".to_owned(), true), ("7".to_owned(), false)]);
        assert_eq!([names(&csv), names(&json)], [wanted.clone(), wanted]);
    }

    #[test]
    fn a_user_that_is_not_understood_stops_the_import() {
        for (text, part) in [
            (format!("user_id,password_hash,namespace\nann,{HASH},acme\n"), "line 2: the field \"namespace\""),
            (format!("user_id,password_hash\nann,{HASH}\nann,{HASH}\n"), "line 3: the file has user \"ann\" twice"),
            ("user_id,password_hash\nann,secret\n".to_owned(), "line 2: the password hash"),
            (r#"[{"user_id": "ann"}]"#.to_owned(), "user 1: a user must have"),
        ] {
            assert!(names(&text).unwrap_err().contains(part), "{text}");
        }
        assert!(read(&format!("user_id,password_hash\nann,{HASH}\n"), None, drop).unwrap_err().contains("--emqx-hash"));
    }
}
