//! Files of Mosquitto: its `acl_file`, the JSON file of its plug-in for dynamic security, and its password hashes. They
//! mean here what they mean there, in versions 2.0 and 2.1.

mod acl_file;
mod dynamic_security;
mod hash;

pub(crate) use acl_file::AclFile;
pub(crate) use dynamic_security::DynamicSecurity;
pub(crate) use hash::MosquittoHash;

use crate::pattern::{Pattern, insert_names, is_plain};
use crate::permissions::Entry;
use crate::rule::entry;
use bytestring::ByteString;

/// Returns a rule with the names of the client in its topic filter. Returns `None` if the rule does not apply to the
/// client because a name is missing. A name with a `/` is inserted only into rules that deny. If a name could act as a
/// wildcard, a rule that allows has no effect, and one that denies is widened.
fn named_entry(allow: bool, topic: &str, client: &str, user: Option<&str>) -> Option<Entry> {
    let fits = |name: &str| is_plain(name) || !allow && !name.is_empty() && !has_wildcard(name);
    match insert_names(topic, client, user, fits) {
        Ok(text) => Some(Entry::new(allow, Pattern::Filter(ByteString::from(text)))),
        Err(_) if has_wildcard(client) || user.is_some_and(has_wildcard) => entry(allow, topic, client, user),
        Err(_) => None,
    }
}

fn has_wildcard(name: &str) -> bool {
    name.contains(['+', '#'])
}
