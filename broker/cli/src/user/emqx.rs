//! Reads the users of EMQX: the table of its built-in database as `emqx eval` prints it (the record `user_info` in
//! `emqx_authn_mnesia.erl`), and the CSV and JSON files that it imports.

use crate::erlang::{Parser, Term};
use mqtt_auth::{EmqxAlgorithm, HashCost, check_hash, hash_password};
use serde::Deserializer as _;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::str::FromStr;

/// Command that prints the users of EMQX.
pub(super) const EXPORT: &str = "emqx eval 'ets:tab2list(emqx_authn_mnesia)' > users.txt";
/// Command that prints only the users that all MQTT listeners share.
const EXPORT_GROUP: &str =
    r#"emqx eval "ets:match_object(emqx_authn_mnesia, {'_', {'mqtt:global', '_'}, '_', '_', '_'})""#;
/// First parts of the groups of MQTT users: those of all listeners, and those of one listener, such as `tcp:default`.
const MQTT_GROUPS: [&str; 6] = ["mqtt", "tcp", "ssl", "ws", "wss", "quic"];
/// Number of lines, such as a title, that may stand above the users.
const TITLE_LINES_MAX: usize = 20;

/// EMQX's setting `password_hash_algorithm`.
#[derive(Clone, Debug)]
pub(super) enum Hashing {
    /// The field `password_hash` contains the password itself.
    Plain,
    Algorithm(EmqxAlgorithm),
}

impl FromStr for Hashing {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if ["plain", "plain-disable"].contains(&text) { Ok(Self::Plain) } else { text.parse().map(Self::Algorithm) }
    }
}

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
    first.starts_with('[') && !first.contains(":$") || header(text).is_some() || table(text).is_some()
}

/// Finds the output of [`EXPORT`], and returns the number of lines above it. `emqx` prints its warnings there.
fn table(text: &str) -> Option<usize> {
    text.lines().take(TITLE_LINES_MAX + 1).position(|line| line.trim_start().starts_with("[{user_info,"))
}

/// Returns the listener of EMQX to which the users of a table are restricted, if they are.
pub(super) fn listener_of(text: &str) -> Option<String> {
    let mut parser = Parser::new(text).after_lines(table(text)?);
    parser.expect('[').ok()?;
    let user = parser.term().ok()?;
    let group = user.tuple().get(1)?.tuple().first()?.atom();
    (group != "mqtt:global").then(|| group.to_owned())
}

/// Finds the header of a CSV file. Returns the number of lines above it, and the separator.
fn header(text: &str) -> Option<(usize, char)> {
    let separator = |line: &str| {
        let has_name =
            |sign: &char| line.split(*sign).any(|name| ["user_id", "password_hash"].contains(&&*field_name(name)));
        [',', ';', '\t', '|']
            .into_iter()
            .find(has_name)
            .filter(|sign| line.strip_prefix('#').is_none_or(|rest| rest.starts_with(*sign)))
    };
    text.lines().take(TITLE_LINES_MAX + 1).enumerate().find_map(|(above, line)| Some((above, separator(line)?)))
}

/// Returns the name of a field as EMQX spells it: `User ID` becomes `user_id`.
fn field_name(text: &str) -> String {
    text.trim().trim_matches('"').trim().to_lowercase().replace([' ', '-'], "_")
}

/// Reads all users. `algorithm` has made their hashes, except for those of bcrypt, which name their algorithm. Passes
/// the number of users so far to `progress`.
///
/// # Errors
/// Fails with the first user that has a mistake.
pub(super) fn read(
    text: &str,
    algorithm: Option<&Hashing>,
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
    let read = match (table(text), header(text).filter(|_| !text.trim_start().starts_with('['))) {
        (Some(above), _) => from_table(text, above, &mut add),
        (None, Some((above, separator))) => from_csv(text, above, separator, &mut add),
        (None, None) => from_json(text, &mut add),
    };
    read.map(|()| users)
}

/// Takes the fields of one user. They need much more memory than the user, so they are not kept.
type Add<'a> = &'a mut dyn FnMut(Fields) -> Result<(), String>;

/// Reads a CSV file, whose header has `above` lines above it.
fn from_csv(text: &str, above: usize, separator: char, add: Add<'_>) -> Result<(), String> {
    let mut names: Vec<String> = Vec::new();
    let mut take = |line: &str| {
        let values = split(line, separator)?;
        if names.is_empty() {
            names = values.iter().map(|name| field_name(name)).collect();
            let twice = names.iter().enumerate().find(|(at, name)| !name.is_empty() && names[..*at].contains(name));
            return twice.map_or(Ok(()), |(_, name)| Err(format!("the header has the field {name:?} twice")));
        }
        if values.iter().all(String::is_empty) {
            return Ok(());
        }
        let used = |fields: &[String]| fields.iter().rposition(|field| !field.is_empty()).map_or(0, |last| last + 1);
        if used(&values) > used(&names) || values.len() < used(&names) {
            return Err(format!("the line has {} fields, but the header {}", values.len(), used(&names)));
        }
        add(names.iter().cloned().zip(values).filter(|(_, value)| !value.is_empty()).collect())
    };
    let mut lines = text.lines().zip(1..).skip(above);
    lines.try_for_each(|(line, number)| take(line).map_err(|why| format!("line {number}: {why}")))
}

/// Splits a line of a CSV file. Spaces around a field are removed, as in EMQX, but not those within quotation marks.
fn split(line: &str, separator: char) -> Result<Vec<String>, String> {
    let trim = |text| str::trim_start_matches(text, |sign: char| sign.is_whitespace() && sign != separator);
    let (mut fields, mut rest) = (Vec::new(), Some(line));
    while let Some(mut text) = rest.map(trim) {
        let (mut quoted, is_quoted) = (Vec::new(), text.starts_with('"'));
        // Two quotation marks in a row stand for one.
        while let Some(open) = text.strip_prefix('"') {
            let (part, after) = open.split_once('"').ok_or("a quotation mark is not closed")?;
            quoted.push(part);
            text = after;
        }
        let (plain, after) = text.split_once(separator).map_or((text, None), |(plain, after)| (plain, Some(after)));
        if is_quoted && !plain.trim().is_empty() {
            return Err("a field continues after its closing quotation mark".to_owned());
        }
        fields.push(if is_quoted { quoted.join("\"") } else { plain.trim_end().to_owned() });
        rest = after;
    }
    Ok(fields)
}

/// Reads the output of [`EXPORT`].
fn from_table(text: &str, above: usize, add: Add<'_>) -> Result<(), String> {
    let (mut parser, mut first_group) = (Parser::new(text).after_lines(above), None);
    let mut take = |record: Term| {
        let wrong = || format!("this is no user from `{EXPORT}`");
        let [kind, key, Term::Text(hash), Term::Text(salt), is_superuser] = record.tuple() else { return Err(wrong()) };
        let ("user_info", [Term::Atom(group), Term::Text(name)]) = (kind.atom(), key.tuple()) else {
            return Err(wrong());
        };
        let first = first_group.get_or_insert_with(|| group.clone());
        if first != group {
            return Err(format!(
                "this user belongs to {group:?}, and the first one to {first:?}. Hermod would accept both at every \
                 listener, so print one group: {EXPORT_GROUP}"
            ));
        }
        if !group.split_once(':').is_some_and(|(protocol, _)| MQTT_GROUPS.contains(&protocol)) {
            return Err(format!(
                "this user belongs to the gateway {group:?}, and could not log in with MQTT. Print the users of MQTT: \
                 {EXPORT_GROUP}"
            ));
        }
        let fields =
            [("user_id", &**name), ("password_hash", hash), ("salt", salt), ("is_superuser", is_superuser.atom())];
        add(fields
            .into_iter()
            .filter(|(_, it)| !it.is_empty())
            .map(|(key, it)| (key.to_owned(), it.to_owned()))
            .collect())
    };
    parser.expect('[')?;
    parser.items(']', |parser| {
        let line = parser.line();
        take(parser.term()?).map_err(|why| format!("line {line}: {why}"))
    })?;
    if parser.is_at_end() { Ok(()) } else { Err(format!("line {}: the file continues after the list", parser.line())) }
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
        let mut number = 0;
        while let Some(user) = users.next_element::<BTreeMap<String, &RawValue>>()? {
            number += 1;
            if let Err(why) = json_fields(user).and_then(&mut *self.add) {
                *self.mistake = Some(format!("user {number}: {why}"));
                return Err(A::Error::custom(why));
            }
        }
        Ok(())
    }
}

/// Returns the fields of a user as they are written. Parsing a number would round a long one, such as an ICCID.
fn json_fields(user: BTreeMap<String, &RawValue>) -> Result<Fields, String> {
    let field = |(name, value): (String, &RawValue)| match value.get() {
        text if text.starts_with('"') => match serde_json::from_str(text) {
            Ok(text) => Ok((name, text)),
            Err(_) => Err(format!("the field {name:?} is not valid Unicode")),
        },
        text if name == "is_superuser" || text.starts_with(|first: char| first == '-' || first.is_ascii_digit()) => {
            Ok((name, text.to_owned()))
        }
        _ => Err(format!("the field {name:?} must be a text")),
    };
    user.into_iter().filter(|(_, value)| !["null", "\"\""].contains(&value.get())).map(field).collect()
}

fn user(mut fields: Fields, algorithm: Option<&Hashing>) -> Result<EmqxUser, String> {
    let [name, hash, salt, password, is_superuser] =
        ["user_id", "password_hash", "salt", "password", "is_superuser"].map(|name| fields.remove(name));
    if let Some(field) = fields.keys().next() {
        return Err(format!("the field {field:?} is unknown, and may limit what the user may do"));
    }
    let name = name.ok_or("the field user_id is missing")?;
    let hash = match (hash, password, algorithm) {
        (Some(password), None, Some(Hashing::Plain)) | (None, Some(password), _) => {
            hash_password(password.as_bytes(), HashCost::default())
        }
        (Some(hash), None, _) if hash.starts_with("$2") => check_hash(&hash).map(|()| hash),
        (Some(hash), None, Some(Hashing::Algorithm(algorithm))) => algorithm.convert(&hash, &salt.unwrap_or_default()),
        (Some(_), None, None) => {
            return Err(
                "the file does not say how EMQX has hashed the passwords; name its password_hash_algorithm with \
                        --emqx-hash, for example sha256-suffix"
                    .to_owned(),
            );
        }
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
    fn a_comment_in_a_users_file_is_no_header() {
        assert!(!is_one("# columns: user id, password hash\nann:$7$101$c2FsdA==$aGFzaA==\n"));
        assert!(!is_one("#columns: user id, password hash\n"));
        assert!(is_one("#,user_id,password_hash\n"));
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
    fn a_number_in_a_json_file_keeps_its_text() {
        let users = |text: &str| read(text, Some(&"md5-prefix".parse().unwrap()), drop).unwrap();
        for number in ["89490200000123456789012", "1e3", "1.50", "-0"] {
            let json = users(&format!(r#"[{{"user_id": {number} , "password_hash": "{HASH}", "salt": {number}}}]"#));
            let csv = users(&format!("user_id,password_hash,salt\n{number},{HASH},{number}\n"));
            assert_eq!((&*json[0].name, &json[0].hash), (number, &csv[0].hash));
        }
    }

    #[test]
    fn a_password_in_a_json_file_must_be_a_text_or_a_number() {
        for value in ["false", "true", "[]", "{}"] {
            let error = names(&format!(r#"[{{"user_id": "ann", "password": {value}}}]"#)).unwrap_err();
            assert!(error.contains("\"password\" must be a text"), "{error}");
        }
    }

    #[test]
    fn a_csv_file_may_be_saved_in_any_common_way() {
        let hashes = |text: String| {
            assert!(is_one(&text), "{text}");
            let users = read(&text, Some(&"md5-prefix".parse().unwrap()), drop).unwrap();
            users.into_iter().map(|user| (user.name, user.hash, user.is_superuser)).collect::<Vec<_>>()
        };
        let wanted = hashes(format!("user_id,password_hash,salt,is_superuser\nann,{HASH},x,true\n"));
        for text in [
            format!("user_id, password_hash, salt, is_superuser\nann , {HASH}, x , true\n"),
            format!(
                "\"user_id\", \"password_hash\", \"salt\", \"is_superuser\"\n\"ann\", \"{HASH}\", \"x\", \"true\"\n"
            ),
            format!("Our \"users;;;\n\nUser ID;Password Hash;SALT;Is_Superuser;\nann;{HASH};x;TRUE;\n;;;;\n"),
            format!("user_id\tpassword_hash\tsalt\tis_superuser\n \nann\t{HASH}\tx\t1"),
        ] {
            assert_eq!(hashes(text), wanted);
        }
        assert_eq!(split(r#"a, " b,""c"" " ,, d"e "#, ',').unwrap(), ["a", " b,\"c\" ", "", "d\"e"]);
    }

    #[test]
    fn the_table_that_emqx_prints_has_the_same_users() {
        let user = |group, name, flag| format!("{{user_info,{{{group},{name}}},\n <<\"{HASH}\">>,\n <<>>,{flag}}}");
        let ann = user("'mqtt:global'", "<<\"ann\">>", true);
        let table = format!("[{ann},\n {}]\n", user("'mqtt:global'", "<<208,175>>", false));
        assert_eq!(names(&table), Ok(vec![("ann".to_owned(), true), ("Я".to_owned(), false)]));
        let mixed = format!("[{ann},\n {}]\n", user("'stomp:global'", "<<\"bob\">>", false));
        assert!(names(&mixed).unwrap_err().starts_with("line 4: this user belongs to \"stomp:global\""));
        assert!(names(&table.replace("mqtt:", "stomp:")).unwrap_err().contains("belongs to the gateway"));
        let of_listener = table.replace("mqtt:global", "tcp:internal");
        assert_eq!(names(&of_listener), names(&table));
        assert_eq!((listener_of(&table), listener_of(&of_listener).as_deref()), (None, Some("tcp:internal")));
        assert_eq!(names(&format!("WARNING: Using libs from '/opt'\n{table}")), names(&table));
        assert!(names(&table[..table.len() - 2]).is_err(), "a truncated table is refused");
    }

    #[test]
    fn a_user_that_is_not_understood_stops_the_import() {
        for (text, part) in [
            (format!("user_id,password_hash,namespace\nann,{HASH},acme\n"), "line 2: the field \"namespace\""),
            (format!("user_id,password_hash\nann,{HASH}\nann,{HASH}\n"), "line 3: the file has user \"ann\" twice"),
            (
                format!("Users\nuser_id,password_hash\n\nann,{HASH},x\n"),
                "line 4: the line has 3 fields, but the header 2",
            ),
            (
                format!("user_id,password_hash,salt,Salt\nann,{HASH},a,b\n"),
                "line 1: the header has the field \"salt\" twice",
            ),
            (format!("name,password_hash\nann,{HASH}\n"), "line 2: the field \"name\" is unknown"),
            ("user_id,password_hash\nann,secret\n".to_owned(), "line 2: the password hash"),
            (r#"[{"user_id": "ann"}]"#.to_owned(), "user 1: a user must have"),
        ] {
            assert!(names(&text).unwrap_err().contains(part), "{text}");
        }
        assert!(read(&format!("user_id,password_hash\nann,{HASH}\n"), None, drop).unwrap_err().contains("--emqx-hash"));
    }
}
