//! The JSON file of Mosquitto's plug-in for dynamic security: clients, groups and roles.

use super::named_entry;
use crate::accounts::Accounts;
use crate::pattern::Pattern;
use crate::permissions::{Compiled, Entry, FilterEntry, Filters};
use crate::rule::{mask_inner_placeholders, readings};
use base_types::TopicFilter;
use serde::de::{Error, IgnoredAny};
use serde::{Deserialize, Deserializer};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Bound;
use std::sync::Arc;

/// Users and rules from the file of the plug-in. The roles of a user decide in the order of their priority, then those
/// of its groups. Where no role decides, the default access does.
#[derive(Clone, Debug)]
pub(crate) struct DynamicSecurity(Arc<Content>);

#[derive(Debug)]
struct Content {
    default: DefaultAccess,
    users: BTreeMap<String, User>,
    /// Roles of the clients without a user name.
    anonymous: Vec<Arc<Role>>,
    has_ignored_parts: bool,
}

/// Keys of an entry that Hermod doesn't read.
type OtherKeys = BTreeMap<String, IgnoredAny>;

#[derive(Debug)]
struct User {
    /// Hash of the password. A user without one can't log in.
    hash: Option<String>,
    /// Only client id with which the user may connect.
    client: Option<String>,
    is_disabled: bool,
    roles: Vec<Arc<Role>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    #[serde(default, rename = "defaultACLAccess")]
    default: DefaultAccess,
    #[serde(default)]
    clients: Vec<Client>,
    #[serde(default)]
    groups: Vec<Group>,
    #[serde(default)]
    roles: Vec<Role>,
    anonymous_group: Option<String>,
    #[serde(flatten)]
    other: OtherKeys,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DefaultAccess {
    publish_client_send: bool,
    publish_client_receive: bool,
    subscribe: bool,
    /// If this is missing, clients may unsubscribe.
    unsubscribe: Option<bool>,
}

#[derive(Deserialize)]
struct Client {
    username: String,
    #[serde(rename = "clientid")]
    client: Option<String>,
    #[serde(default)]
    disabled: bool,
    /// Hash of the password in version 2.1.
    encoded_password: Option<String>,
    /// Parts of the hash in version 2.0.
    password: Option<String>,
    salt: Option<String>,
    iterations: Option<u32>,
    #[serde(default)]
    roles: Vec<RoleName>,
    #[serde(flatten)]
    other: OtherKeys,
}

#[derive(Deserialize)]
struct RoleName {
    rolename: String,
    #[serde(default = "last")]
    priority: i64,
}

#[derive(Deserialize)]
struct Group {
    groupname: String,
    #[serde(default)]
    roles: Vec<RoleName>,
    #[serde(default)]
    clients: Vec<GroupMember>,
    #[serde(flatten)]
    other: OtherKeys,
}

#[derive(Deserialize)]
struct GroupMember {
    username: String,
    #[serde(default = "last")]
    priority: i64,
}

#[derive(Debug, Deserialize)]
struct Role {
    rolename: String,
    #[serde(default = "yes", rename = "allowwildcardsubs")]
    allow_wildcards: bool,
    #[serde(default)]
    acls: Vec<Acl>,
    #[serde(flatten)]
    other: OtherKeys,
}

#[derive(Debug, Deserialize)]
struct Acl {
    #[serde(rename = "acltype")]
    kind: AclKind,
    #[serde(deserialize_with = "filter")]
    topic: String,
    #[serde(default)]
    priority: i64,
    #[serde(default)]
    allow: bool,
    #[serde(flatten)]
    other: OtherKeys,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum AclKind {
    PublishClientSend,
    PublishClientReceive,
    SubscribeLiteral,
    SubscribePattern,
    UnsubscribeLiteral,
    UnsubscribePattern,
}

/// Returns the topics that the default access never allows.
fn control() -> Pattern {
    Pattern::Filter("$CONTROL/#".into())
}

/// Returns the topics of the commands that change the plugin's file. Hermod can't execute them, and `mosquitto_ctrl`
/// reports success unless they are refused.
fn commands() -> Pattern {
    Pattern::Filter("$CONTROL/dynamic-security/#".into())
}

/// Priority of a role or group without one.
fn last() -> i64 {
    -1
}

fn yes() -> bool {
    true
}

/// Reads a topic filter. JSON errors name the line, so it is checked here.
fn filter<'de, D: Deserializer<'de>>(text: D) -> Result<String, D::Error> {
    let text = String::deserialize(text)?;
    match TopicFilter::new(text.clone()) {
        Ok(_) => Ok(text),
        Err(error) => Err(D::Error::custom(format_args!("topic {text:?}: {error}"))),
    }
}

/// Spells the keys of a JSON text as Mosquitto writes them, because it reads them in any case. Keeps all positions, so
/// that errors name the right line.
fn with_standard_keys(text: &str) -> String {
    const MIXED_CASE: [&str; 4] = ["defaultACLAccess", "anonymousGroup", "publishClientSend", "publishClientReceive"];
    let (mut parts, mut standard) = (text.split('"').peekable(), String::with_capacity(text.len()));
    while let Some(part) = parts.next() {
        let precedes_colon = parts.peek().is_some_and(|next| next.trim_start().starts_with(':'));
        let is_key = precedes_colon && part.bytes().all(|it| it.is_ascii_alphabetic() || it == b'_');
        match MIXED_CASE.into_iter().find(|key| key.eq_ignore_ascii_case(part)) {
            Some(key) if is_key => standard.push_str(key),
            None if is_key => standard.push_str(&part.to_ascii_lowercase()),
            _ => standard.push_str(part),
        }
        standard.extend(parts.peek().map(|_| '"'));
    }
    standard
}

impl Acl {
    /// Mosquitto 2.1 replaces `%c` and `%u` only if they are a whole level (`libcommon/topic_common.c`), and 2.0 never.
    fn entries(&self, client: &str, user: Option<&str>) -> impl Iterator<Item = Entry> + use<> {
        let topic = if self.allow { &mask_inner_placeholders(&self.topic) } else { &self.topic };
        readings(self.allow, topic, client, user, named_entry)
    }
}

impl Client {
    fn hash(&self) -> Option<String> {
        let parts = || {
            let (hash, salt, iterations) = (self.password.as_ref()?, self.salt.as_ref()?, self.iterations?);
            Some(format!("$7${iterations}${salt}${hash}"))
        };
        self.encoded_password.clone().or_else(parts)
    }
}

impl File {
    /// Describes up to 20 entries with a key or name that has no effect. Mosquitto never writes one, so it is a mistake
    /// in an edit, which may have been meant to restrict a user.
    fn ignored(&self) -> Vec<String> {
        let roles: HashSet<&str> = self.roles.iter().map(|role| role.rolename.as_str()).collect();
        let users: HashSet<&str> = self.clients.iter().map(|client| client.username.as_str()).collect();
        let check = |kind: &str, name: &str, keys: &OtherKeys, own: &[RoleName], members: &[GroupMember]| {
            let key = keys.keys().find(|key| !["textname", "textdescription"].contains(&key.as_str()));
            let role = own.iter().map(|it| &it.rolename).find(|it| !roles.contains(it.as_str()));
            let member = members.iter().map(|it| &it.username).find(|it| !users.contains(it.as_str()));
            let (what, text) = [("key", key), ("role", role), ("client", member)]
                .into_iter()
                .find_map(|(what, it)| Some((what, it?)))?;
            Some(format!("the {kind} {name:?} has the unknown {what} {text:?}"))
        };
        let of_clients = self.clients.iter().map(|it| check("client", &it.username, &it.other, &it.roles, &[]));
        let of_groups = self.groups.iter().map(|it| check("group", &it.groupname, &it.other, &it.roles, &it.clients));
        let of_roles = self.roles.iter().map(|it| check("role", &it.rolename, &it.other, &[], &[]));
        let of_acls = self.roles.iter().flat_map(|role| {
            role.acls.iter().map(move |acl| check("ACL of the role", &role.rolename, &acl.other, &[], &[]))
        });
        // Mosquitto 2.1 counts its changes in `changeIndex`.
        let key = self
            .other
            .keys()
            .find(|key| *key != "changeindex")
            .map(|key| format!("the top level has the unknown key {key:?}"));
        let group = self.anonymous_group.as_ref().filter(|name| self.groups.iter().all(|it| it.groupname != **name));
        let of_file = [key, group.map(|name| format!("`anonymousGroup` names the unknown group {name:?}"))];
        let unknown = of_file.into_iter().chain(of_clients).chain(of_groups).chain(of_roles).chain(of_acls).flatten();
        unknown.chain(self.repeated()).take(20).collect()
    }

    /// Describes the entries whose name an earlier one has too.
    fn repeated(&self) -> impl Iterator<Item = String> {
        let clients = self.clients.iter().map(|it| ("client", &it.username));
        let groups = self.groups.iter().map(|it| ("group", &it.groupname));
        let roles = self.roles.iter().map(|it| ("role", &it.rolename));
        let mut seen = HashSet::new();
        let repeated = clients.chain(groups).chain(roles).filter(move |entry| !seen.insert(*entry));
        repeated.map(|(kind, name)| format!("the {kind} {name:?} has a second entry"))
    }
}

impl DynamicSecurity {
    /// Parses the file of the plug-in.
    ///
    /// # Errors
    /// Returns the first mistake, with its line.
    pub(crate) fn parse(text: &str) -> Result<Self, serde_json::Error> {
        let mut file: File = serde_json::from_str(&with_standard_keys(text))?;
        let ignored = file.ignored();
        for entry in &ignored {
            tracing::warn!("in the Dynamic Security file, {entry}, which has no effect; correct or remove it");
        }
        for role in &mut file.roles {
            role.acls.sort_by_key(|acl| Reverse(acl.priority));
        }
        let mut roles: HashMap<String, Arc<Role>> = HashMap::new();
        for role in file.roles {
            roles.entry(role.rolename.clone()).or_insert_with(|| Arc::new(role));
        }
        let find = |mut names: Vec<RoleName>| -> Vec<Arc<Role>> {
            names.sort_by(|a, b| b.priority.cmp(&a.priority).then_with(|| a.rolename.cmp(&b.rolename)));
            names.iter().filter_map(|name| roles.get(&name.rolename).cloned()).collect()
        };
        let mut groups: HashMap<&str, Vec<(Reverse<i64>, &str)>> = HashMap::new();
        for group in &file.groups {
            for member in &group.clients {
                groups.entry(&member.username).or_default().push((Reverse(member.priority), &group.groupname));
            }
        }
        groups.values_mut().for_each(|groups| groups.sort());
        let groups: HashMap<String, Vec<String>> = groups
            .into_iter()
            .map(|(user, groups)| (user.to_owned(), groups.into_iter().map(|(_, group)| group.to_owned()).collect()))
            .collect();
        let mut of_group: HashMap<String, Vec<Arc<Role>>> = HashMap::new();
        for group in file.groups {
            of_group.entry(group.groupname).or_insert_with(|| find(group.roles));
        }
        let mut users = BTreeMap::new();
        for client in file.clients {
            let hash = client.hash();
            let groups = groups.get(&client.username).into_iter().flatten().filter_map(|group| of_group.get(group));
            let mut roles = find(client.roles);
            roles.extend(groups.flatten().cloned());
            let user = User { hash, client: client.client, is_disabled: client.disabled, roles };
            // Any of several entries can disable the user.
            users.entry(client.username).or_insert(user).is_disabled |= client.disabled;
        }
        let anonymous = file.anonymous_group.and_then(|group| of_group.remove(&group)).unwrap_or_default();
        Ok(Self(Arc::new(Content { default: file.default, users, anonymous, has_ignored_parts: !ignored.is_empty() })))
    }

    pub(crate) fn warning(&self) -> Option<&'static str> {
        self.0.has_ignored_parts.then_some(
            "the Dynamic Security file has an unknown key or a repeated name, or names a role or client that it \
             doesn't define, so a restriction may have no effect; the node's log names the entry",
        )
    }

    /// Returns whether a user may log in with this client id.
    pub(crate) fn may_use(&self, user: &str, client: &str) -> bool {
        let client_of = |user: &User| user.client.as_ref().is_none_or(|own| own == client);
        self.0.users.get(user).is_some_and(client_of)
    }

    pub(crate) fn is_disabled(&self, user: &str) -> bool {
        self.0.users.get(user).is_some_and(|user| user.is_disabled)
    }

    /// Returns whether the file keeps a user out, whichever provider has authenticated it.
    pub(crate) fn refuses(&self, client: &str, user: &str) -> bool {
        self.has(user) && (self.is_disabled(user) || !self.may_use(user, client))
    }

    /// Returns whether the file has a group for clients without a user name.
    pub(crate) fn has_anonymous(&self) -> bool {
        !self.0.anonymous.is_empty()
    }

    pub(crate) fn compile(&self, client: &str, user: Option<&str>) -> Compiled {
        let default = self.0.default;
        let roles = match user {
            Some(name) => match self.0.users.get(name) {
                Some(user) if !user.is_disabled && self.may_use(name, client) => &user.roles,
                // The default access is not for users whom the file does not know.
                _ => return Compiled::default(),
            },
            None => &self.0.anonymous,
        };
        let entries = |kind: AclKind, by_default: bool| -> Vec<Entry> {
            let acls = roles.iter().flat_map(|role| &role.acls).filter(|acl| acl.kind == kind);
            let entries = acls.flat_map(|acl| acl.entries(client, user));
            let by_default = by_default.then(|| [Entry::new(false, control()), Entry::allow_all()]);
            entries.chain(by_default.into_iter().flatten()).collect()
        };
        let of_role = |role: &Role, literal: AclKind, pattern: AclKind| -> Vec<FilterEntry> {
            let of = |kind| role.acls.iter().filter(move |acl| acl.kind == kind);
            let literals =
                of(literal).map(|acl| FilterEntry::new(acl.allow, Filters::Literally(acl.topic.as_str().into())));
            let patterns = of(pattern).flat_map(|acl| acl.entries(client, user));
            literals.chain(patterns.map(|it| FilterEntry::new(it.allow, Filters::WithinLevels(it.pattern)))).collect()
        };
        let (mut subscribe, mut unsubscribe) = (Vec::new(), Vec::new());
        for role in roles {
            if !role.allow_wildcards {
                subscribe.push(FilterEntry::new(false, Filters::Wildcards));
            }
            subscribe.extend(of_role(role, AclKind::SubscribeLiteral, AclKind::SubscribePattern));
            unsubscribe.extend(of_role(role, AclKind::UnsubscribeLiteral, AclKind::UnsubscribePattern));
        }
        unsubscribe.extend(default.unsubscribe.map(|allow| FilterEntry::new(allow, Filters::All)));
        subscribe.push(FilterEntry::new(false, Filters::Within(control())));
        subscribe.push(FilterEntry::new(default.subscribe, Filters::All));
        let mut publish = vec![Entry::new(false, commands())];
        publish.extend(entries(AclKind::PublishClientSend, default.publish_client_send));
        Compiled {
            publish,
            retain: vec![Entry::allow_all()],
            receive: entries(AclKind::PublishClientReceive, default.publish_client_receive),
            subscribe: Some(subscribe),
            unsubscribe,
            limit: None,
        }
    }
}

impl Accounts for DynamicSecurity {
    fn hash(&self, name: &str) -> Option<&str> {
        self.0.users.get(name)?.hash.as_deref()
    }

    fn hash_near(&self, name: &str) -> Option<&str> {
        let after = self.0.users.range::<str, _>((Bound::Included(name), Bound::Unbounded));
        after.chain(&self.0.users).find_map(|(_, user)| user.hash.as_deref())
    }

    fn has(&self, name: &str) -> bool {
        self.0.users.contains_key(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Permissions, Subscribing};
    use base_types::{QoS, SubscriptionFilter, TopicName};

    const FILE: &str = r##"{
        "defaultACLAccess": {"publishClientSend": false, "publishClientReceive": true, "subscribe": false},
        "clients": [
            {"username": "ann", "textname": "Ann", "clientid": "c1", "encoded_password": "$7$101$AAAA$BBBB",
             "roles": [{"rolename": "low", "priority": 1}, {"rolename": "high", "priority": 5}, {"rolename": "gone"}]},
            {"username": "bob", "disabled": true, "password": "BBBB", "salt": "AAAA", "iterations": 101},
            {"username": "eve"}
        ],
        "groups": [
            {"groupname": "staff", "roles": [{"rolename": "news"}], "clients": [{"username": "ann"}, {"username": "bob"}]},
            {"groupname": "guests", "roles": [{"rolename": "news"}]}
        ],
        "anonymousGroup": "guests",
        "roles": [
            {"rolename": "low", "acls": [{"acltype": "publishClientSend", "topic": "a/#", "allow": true}]},
            {"rolename": "high", "acls": [
                {"acltype": "publishClientSend", "topic": "a/+", "priority": 1, "allow": true},
                {"acltype": "publishClientSend", "topic": "a/b", "priority": 2, "allow": false},
                {"acltype": "publishClientReceive", "topic": "secret/#", "allow": false},
                {"acltype": "publishClientSend", "topic": "$hub/%u/x", "allow": true},
                {"acltype": "subscribePattern", "topic": "secret/#", "allow": false},
                {"acltype": "subscribeLiteral", "topic": "secret/+", "allow": true},
                {"acltype": "subscribePattern", "topic": "#", "allow": true}]},
            {"rolename": "news", "allowwildcardsubs": false, "acls": [
                {"acltype": "subscribePattern", "topic": "news/#", "allow": true},
                {"acltype": "publishClientSend", "topic": "news", "allow": true}]}
        ]
    }"##;

    fn of(client: &str, user: Option<&str>) -> Permissions {
        Permissions::ruled(1, true, DynamicSecurity::parse(FILE).unwrap().compile(client, user))
    }

    fn publishes(permissions: &Permissions, topic: &str) -> bool {
        permissions.may_publish(&TopicName::new(topic.to_owned()).unwrap(), QoS::AtLeastOnce, false)
    }

    fn subscribes(permissions: &Permissions, filter: &str) -> bool {
        let filter = SubscriptionFilter::parse(&filter.into()).unwrap();
        permissions.may_subscribe(&filter, QoS::AtLeastOnce) != Subscribing::Denied
    }

    #[test]
    fn roles_decide_by_priority_and_groups_after_them() {
        let ann = of("c1", Some("ann"));
        for (topic, want) in [("a/b", false), ("a/c", true), ("a/b/c", true), ("news", true), ("x", false)] {
            assert_eq!(publishes(&ann, topic), want, "{topic}");
        }
        assert!(publishes(&ann, "$hub/ann/x") && !publishes(&ann, "$hub/bob/x"));
        let receives = |topic: &str| ann.may_receive(&TopicName::new(topic.to_owned()).unwrap());
        assert!(receives("x") && !receives("secret/x"));
        for (filter, want) in [("#", true), ("secret/+", true), ("secret/a", false), ("secret/#", false)] {
            assert_eq!(subscribes(&ann, filter), want, "{filter}");
        }
        let guest = of("c1", None);
        assert!(publishes(&guest, "news") && !publishes(&guest, "a/c"));
        assert!(subscribes(&guest, "news/a") && !subscribes(&guest, "news/+") && !subscribes(&guest, "x"));
    }

    #[test]
    fn a_deny_rule_also_covers_ordered_groups_and_streams() {
        let file = r##"{"defaultACLAccess": {"subscribe": true}, "clients": [{"username": "u", "roles": [{"rolename": "r"}]}],
            "roles": [{"rolename": "r", "acls": [
                {"acltype": "subscribeLiteral", "topic": "plain/open", "allow": true},
                {"acltype": "subscribePattern", "topic": "plain/#", "allow": false},
                {"acltype": "subscribeLiteral", "topic": "$share/g/literal", "allow": false},
                {"acltype": "subscribePattern", "topic": "$share/+/shared/#", "allow": false}]}]}"##;
        let user = Permissions::ruled(1, true, DynamicSecurity::parse(file).unwrap().compile("c", Some("u")));
        for denied in ["$oshare/g/shared/a", "$oshare/g/literal", "$share/stream:s/plain/a", "$share/stream:s/shared"] {
            assert!(!subscribes(&user, denied), "{denied}");
        }
        for allowed in ["$oshare/g/a", "$share/stream:s/a", "$share/stream:s/plain/open", "$share/g/plain/a"] {
            assert!(subscribes(&user, allowed), "{allowed}");
        }
    }

    #[test]
    fn a_deny_rule_applies_to_a_percent_encoded_topic() {
        let file = DynamicSecurity::parse(&FILE.replace("\"a/b\"", "\"a/caf%c3%a9\"")).unwrap();
        let ann = Permissions::ruled(1, true, file.compile("c1", Some("ann")));
        assert!(!publishes(&ann, "a/caf%c3%a9") && publishes(&ann, "a/b"));
    }

    #[test]
    fn only_a_whole_level_is_a_placeholder_unless_the_rule_denies() {
        let file = r#"{"clients": [{"username": "u", "roles": [{"rolename": "r"}]}], "roles": [{"rolename": "r", "acls": [
            {"acltype": "publishClientSend", "topic": "caf%c3%a9", "allow": true},
            {"acltype": "publishClientSend", "topic": "%c/%count", "allow": true},
            {"acltype": "publishClientSend", "topic": "disk/%used", "allow": false},
            {"acltype": "publishClientSend", "topic": "disk/#", "allow": true}]}]}"#;
        let user = Permissions::ruled(1, true, DynamicSecurity::parse(file).unwrap().compile("id", Some("u")));
        assert_eq!(["caf%c3%a9", "id/%count", "disk/free"].map(|topic| publishes(&user, topic)), [true; 3]);
        assert_eq!(["id/idount", "disk/%used", "disk/used"].map(|topic| publishes(&user, topic)), [false; 3]);
    }

    #[test]
    fn no_role_allows_commands_for_the_plugin() {
        let file = r##"{"clients": [{"username": "u", "roles": [{"rolename": "admin"}]}],
            "roles": [{"rolename": "admin", "acls": [{"acltype": "publishClientSend", "topic": "$CONTROL/#", "allow": true}]}]}"##;
        let admin = Permissions::ruled(1, true, DynamicSecurity::parse(file).unwrap().compile("c", Some("u")));
        assert!(!publishes(&admin, "$CONTROL/dynamic-security/v1") && publishes(&admin, "$CONTROL/own/v1"));
    }

    #[test]
    fn keys_are_read_in_any_case_and_values_stay_as_they_are() {
        let text = r#"{"DEFAULTaclACCESS": {"PublishClientSend": true},
            "Clients": [{"userName": "A\"Bc\":", "clientId" : "Own"}, {"username": "b", "Disabled": true}]}"#;
        let file = DynamicSecurity::parse(text).unwrap();
        assert!(file.may_use("A\"Bc\":", "Own") && !file.may_use("A\"Bc\":", "own"));
        assert!(file.is_disabled("b") && file.0.default.publish_client_send);
    }

    #[test]
    fn users_have_the_hashes_of_both_versions() {
        let file = DynamicSecurity::parse(FILE).unwrap();
        assert_eq!((file.hash("ann"), file.hash("bob")), (Some("$7$101$AAAA$BBBB"), Some("$7$101$AAAA$BBBB")));
        assert!(file.has("eve") && file.hash("eve").is_none() && file.hash_near("eve").is_some());
        assert!(file.may_use("ann", "c1") && !file.may_use("ann", "c2") && file.may_use("bob", "c2"));
        assert!(file.is_disabled("bob") && !file.is_disabled("ann") && file.has_anonymous());
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        for (from, to, part) in [
            ("\"a/+\"", "\"a/x+\"", "line 17"),
            ("publishClientSend\", \"topic\": \"a/b", "publish\", \"topic\": \"a/b", "line 18"),
            ("\"clients\": [", "\"clients\": [7, ", "line 3"),
        ] {
            let error = DynamicSecurity::parse(&FILE.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(part), "{part}: {error}");
        }
    }

    #[test]
    fn a_second_entry_can_disable_a_user() {
        let file = DynamicSecurity::parse(r#"{"clients": [{"username": "a"}, {"username": "a", "disabled": true}]}"#);
        assert!(file.unwrap().0.users["a"].is_disabled);
    }

    #[test]
    fn a_key_or_name_without_effect_is_reported() {
        let ignored = |json: &str| serde_json::from_str::<File>(json).unwrap().ignored().concat();
        for (json, expected) in [
            (r#"{"clients": [{"username": "a", "disable": true}]}"#, r#"client "a" has the unknown key "disable""#),
            (r#"{"clients": [{"username": "a", "roles": [{"rolename": "r"}]}]}"#, r#"unknown role "r""#),
            (r#"{"groups": [{"groupname": "g", "clients": [{"username": "a"}]}]}"#, r#"unknown client "a""#),
            (r#"{"group": []}"#, r#"unknown key "group""#),
            (r#"{"anonymousGroup": "guest"}"#, r#"unknown group "guest""#),
            (r#"{"roles": [{"rolename": "r", "acl": []}]}"#, r#"unknown key "acl""#),
            (
                r#"{"roles": [{"rolename": "r", "acls": [{"acltype": "subscribeLiteral", "topic": "a", "prio": 1}]}]}"#,
                r#"unknown key "prio""#,
            ),
            (r#"{"roles": [{"rolename": "r"}, {"rolename": "r"}]}"#, r#"role "r" has a second entry"#),
        ] {
            assert!(ignored(json).ends_with(expected), "{json}: {}", ignored(json));
            assert!(DynamicSecurity::parse(json).unwrap().warning().is_some());
        }
        let written = FILE.replace(r#", {"rolename": "gone"}"#, "").replacen('{', r#"{"changeIndex": 7,"#, 1);
        assert_eq!(DynamicSecurity::parse(&written).unwrap().warning(), None);
    }
}
