//! Converts the users and access rules of a listener of Mosquitto.

use super::mosquitto::Machine;
use super::node_file::{NodeFile, quoted};
use super::sections::Sections;
use super::settings::{Section, Setting};
use std::path::Path;

/// Users and access rules in the form of Hermod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Logins {
    pub(super) is_anonymous: bool,
    /// Providers of authentication in YAML.
    providers: Vec<String>,
    users_file: Option<String>,
    acl_file: Option<String>,
    user_is_client_id: bool,
    pub(super) has_rules: bool,
    /// Whether the `acl_file` allows topics that contain the client id or the user name.
    pub(super) has_named_topics: bool,
    /// Whether clients may use topics below `$SYS`.
    pub(super) has_system_topics: bool,
}

/// Kind of a file by which Mosquitto decides about clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    DynamicSecurity,
    Passwords,
    Rules,
}

/// Plug-ins that come with Mosquitto and decide about clients, each with its option that names the file.
const PLUGINS: [(&str, Source, &str); 3] = [
    ("mosquitto_dynamic_security.", Source::DynamicSecurity, "plugin_opt_config_file"),
    ("mosquitto_password_file.", Source::Passwords, "plugin_opt_password_file"),
    ("mosquitto_acl_file.", Source::Rules, "plugin_opt_acl_file"),
];

/// Plug-ins that come with Mosquitto and decide nothing about clients.
const HARMLESS: [&str; 2] = ["mosquitto_persist_sqlite.", "mosquitto_sparkplug_aware."];

/// Returns the files that decide about the clients of a listener, in the order in which Mosquitto asks them.
fn sources<'a>(sections: &Sections<'a>, listener: &Section<'a>) -> Result<Vec<(Source, &'a Setting)>, String> {
    let mut sources = Vec::new();
    for section in [&sections.security, listener] {
        for setting in section.0.iter().filter(|it| ["plugin", "global_plugin", "plugin_use"].contains(&&*it.name)) {
            let (path, plugin) = sections.plugin(setting)?;
            let is =
                |name: &str| Path::new(path).file_name().is_some_and(|file| file.to_string_lossy().starts_with(name));
            if HARMLESS.into_iter().any(is) {
                setting.warn("Hermod can't load plug-ins");
                continue;
            }
            let (_, source, option) = PLUGINS.iter().find(|(name, ..)| is(name)).ok_or_else(|| {
                plugin.head.refusal(
                    "Hermod can't load this plug-in, which may decide who gets in and what they may do. Replace it by a \
                     password_file and an acl_file for the import; docs/access.md has tokens and other logins",
                )
            })?;
            let file =
                plugin.settings.find(option).ok_or_else(|| plugin.head.refusal(format_args!("{option} is missing")))?;
            sources.push((*source, file));
        }
        sources.extend(section.find("password_file").map(|file| (Source::Passwords, file)));
        sources.extend(section.find("acl_file").map(|file| (Source::Rules, file)));
    }
    for (at, (source, file)) in sources.iter().enumerate() {
        let is_after = |(earlier, _): &&(Source, _)| earlier == source || *source == Source::DynamicSecurity;
        if let Some((_, earlier)) = sources[..at].iter().find(is_after) {
            return Err(
                file.refusal(format_args!("Hermod can't combine this with {}; remove one of them", earlier.place))
            );
        }
    }
    Ok(sources)
}

impl Logins {
    /// Converts the users and rules of a listener. `head` is its first line; `None` if the configuration has no
    /// listener, so that only this machine can connect.
    ///
    /// # Errors
    /// Fails if Hermod would let more clients in, or nobody.
    pub(super) fn of<'a>(
        sections: &Sections<'a>,
        (head, listener): (Option<&Setting>, &Section<'a>),
        machine: &Machine<'_>,
    ) -> Result<Self, String> {
        let sources = sources(sections, listener)?;
        let file = |wanted| sources.iter().find(|(source, _)| *source == wanted).map(|(_, file)| *file);
        let (dynamic, mut users, rules) = (file(Source::DynamicSecurity), file(Source::Passwords), file(Source::Rules));
        let security = Section([&sections.security.0[..], &listener.0].concat());
        if let Some(setting) = security.with("allow_zero_length_clientid", "false") {
            return Err(
                setting.refusal("Hermod gives an id to each client without one; remove this line to accept that")
            );
        }
        let mut providers = Vec::new();
        let name_part = name_in_certificate(listener);
        if let Some((setting, part)) = name_part {
            // With a rules file, the roles of the plug-in apply only to users that its provider has accepted.
            let needs_password = dynamic.is_some() && rules.is_some();
            if needs_password {
                setting.warn("clients with a certificate must send their password too, to get their roles");
            } else if dynamic.is_some() {
                setting.warn("`disabled` and `clientid` in dynamic security also apply to clients with a certificate");
            }
            providers
                .push(format!("certificate: {{name: {part}{}}}", if needs_password { ", password: true" } else { "" }));
            // Mosquitto does not use the password file on a listener where certificates have the user names.
            users.take().into_iter().for_each(Setting::ignore);
        }
        providers.extend(dynamic.map(|file| format!("dynamicSecurity: {}", quoted(file.take()))));
        if let Some(file) = dynamic {
            file.warn(
                "Hermod only reads this file, and refuses the commands of `mosquitto_ctrl dynsec`; edit it instead",
            );
        }
        if let Some(rules) = rules.filter(|_| dynamic.is_some()) {
            rules.take();
            rules.warn("Hermod uses these rules only for clients that have no entry or group in dynamic security");
        }
        let has_users = users.is_some() || !providers.is_empty();
        let user_is_client_id = listener.take_flag("use_username_as_clientid") == Some(true);
        let allows = [listener.take_flag("listener_allow_anonymous"), security.take_flag("allow_anonymous")];
        let allows = allows.into_iter().flatten().next().unwrap_or(head.is_none() && !has_users);
        let is_anonymous = allows && name_part.is_none() && !user_is_client_id;
        let text = rules.and_then(|file| (machine.read)(Path::new(file.peek())));
        if let Some(file) = rules.filter(|_| text.is_none()) {
            let why = "can't read this file to check its rules; run the import as a user who can read it";
            // The rules may depend on usernames that nothing verifies.
            if !has_users {
                return Err(file.refusal(why));
            }
            file.warn(why);
        }
        let text = text.unwrap_or_default();
        let needs_names = text.lines().any(|it| it.trim_start().starts_with("user ") || it.contains("%u"));
        if !has_users && (!is_anonymous || needs_names) {
            let why = if allows {
                "Mosquitto believes each client its user name here. Hermod does not: make a password_file with the users"
            } else {
                "no client could connect here: set a password_file, or `allow_anonymous true`"
            };
            return Err(head.map_or_else(|| why.to_owned(), |head| head.refusal(why)));
        }
        let has_named_topics = text.lines().any(allows_named_topic);
        let has_rules = dynamic.or(rules).is_some();
        let has_system_topics = rules.is_none() || text.contains("$SYS");
        let [users_file, acl_file] = [users, rules].map(|file| file.map(|file| quoted(file.take())));
        Ok(Self {
            is_anonymous,
            providers,
            users_file,
            acl_file,
            user_is_client_id,
            has_rules,
            has_named_topics,
            has_system_topics,
        })
    }

    pub(super) fn has_users(&self) -> bool {
        self.users_file.is_some() || !self.providers.is_empty()
    }

    /// Writes the users and rules into a configuration file. `section` is empty for the node, or ends with a dot.
    pub(super) fn write(&self, file: &mut NodeFile, section: &str) {
        let mut set = |key: &str, value: Option<&str>| file.set_some(&format!("{section}{key}"), value);
        let providers: Vec<String> = self.providers.iter().map(|provider| format!("{{{provider}}}")).collect();
        set("allowAnonymous", self.is_anonymous.then_some("true"));
        set("auth.providers", (!providers.is_empty()).then(|| format!("[{}]", providers.join(", "))).as_deref());
        set("auth.usersFile", self.users_file.as_deref());
        set("auth.aclFile", self.acl_file.as_deref());
        set("auth.userIsClientId", self.user_is_client_id.then_some("true"));
    }
}

/// Returns whether a line of an `acl_file` allows a topic with `%c` or `%u`.
fn allows_named_topic(line: &str) -> bool {
    let mut words = line.split_whitespace();
    words.next() == Some("pattern") && words.next() != Some("deny") && (line.contains("%c") || line.contains("%u"))
}

/// Returns the setting that takes the user name from a certificate, and Hermod's name for that part of it. Mosquitto
/// ignores these settings without TLS.
fn name_in_certificate<'a>(listener: &Section<'a>) -> Option<(&'a Setting, &'static str)> {
    let parts = [("use_identity_as_username", "commonName"), ("use_subject_as_username", "subject")];
    parts.iter().flat_map(|(name, _)| listener.all(name)).for_each(Setting::ignore);
    listener.find("certfile")?;
    let (setting, part) = parts.into_iter().find_map(|(name, part)| Some((listener.with(name, "true")?, part)))?;
    setting.take();
    Some((setting, part))
}
