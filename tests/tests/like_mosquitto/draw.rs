//! Draws a configuration of Mosquitto from a seed, with its files of passwords, rules and dynamic security.

use super::probe::{PASSWORDS, USERS};
use hermod_tests::{Random, free_port};
use serde_json::{Value, json};
use std::path::Path;
use std::{env, fs, io};

const RULE_TOPICS: [&str; 8] = ["#", "a/#", "a/+", "a/x", "A/x", "a/ann", "b", "$hub/#"];

pub(super) struct Configuration {
    /// Content of all files, for the message of a failure.
    pub(super) text: String,
    /// Port of each listener, and whether it has TLS.
    pub(super) listeners: Vec<(u16, bool)>,
}

struct Drawer {
    random: Random,
    /// Names and contents of the files. The first one is `mosquitto.conf`.
    files: Vec<(String, String)>,
    /// Number of the file that gets the next lines.
    current: usize,
    /// Mosquitto 2.0 can load the plug-in only once.
    has_plugin: bool,
}

/// Writes the files of a seed into a folder.
pub(super) fn draw(seed: u64, folder: &Path) -> io::Result<Configuration> {
    let main = ("mosquitto.conf".to_owned(), "user root\n".to_owned());
    let mut drawer = Drawer { random: Random::new(seed), files: vec![main], current: 0, has_plugin: false };
    let listeners = drawer.configuration()?;
    fs::create_dir(folder.join("more"))?;
    drawer.files.iter().try_for_each(|(name, text)| fs::write(folder.join(name), text))?;
    let text = drawer.files.iter().map(|(name, text)| format!("--- {name}\n{text}\n")).collect();
    Ok(Configuration { text, listeners })
}

impl Drawer {
    fn one_in(&mut self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    fn line(&mut self, name: &str, value: &str) {
        let name = if self.one_in(150) { name.to_uppercase() } else { name.to_owned() };
        let (indent, space) = (self.random.pick(&["", "", "  "]), self.random.pick(&[" ", " ", "   "]));
        let after = self.random.pick(&["\n", "\n", "\r\n", "\n\n", "\n# allow_anonymous true\n"]);
        self.files[self.current].1 += &format!("{indent}{name}{space}{value}{after}");
    }

    /// Adds a line after whose value Mosquitto ignores a remark.
    fn remarked(&mut self, name: &str, value: &str) {
        let remark = self.random.pick(&["", "", " ", " # not false", " #true"]);
        self.line(name, &format!("{value}{remark}"));
    }

    fn flag(&mut self, name: &str, value: bool) -> bool {
        let word = self.random.pick(if value { &["true", "true", "1"] } else { &["false", "false", "0"] });
        let word = if self.one_in(100) { "True" } else { word };
        self.remarked(name, word);
        value
    }

    /// Sets a flag in one of `count` cases, and sometimes clears it otherwise.
    fn flag_one_in(&mut self, name: &str, count: u64) -> bool {
        let value = self.one_in(count);
        (value || self.one_in(3)) && self.flag(name, value)
    }

    fn file(&mut self, setting: &str, text: String) {
        let name = format!("file-{}", self.files.len());
        self.line(setting, &name);
        self.files.push((name, text));
    }

    fn configuration(&mut self) -> io::Result<Vec<(u16, bool)>> {
        let is_per_listener = self.flag_one_in("per_listener_settings", 2);
        self.files[0].1.push_str("check_retain_source false\n");
        let mut listeners = Vec::new();
        for number in 0..=self.random.below(3) {
            if self.current == 0 && self.one_in(5) {
                // Mosquitto 2.0 would take further spaces for a part of the name.
                self.files[0].1.push_str("include_dir more\n");
                self.current = self.files.len();
                self.files.push(("more/site.conf".to_owned(), String::new()));
            }
            let (port, is_tls) = (free_port()?, self.one_in(3));
            self.remarked("listener", &format!("{port} 127.0.0.1"));
            if is_tls {
                self.tls();
            }
            self.flag_one_in("use_username_as_clientid", 12);
            if is_per_listener || number == 0 {
                self.security();
            }
            listeners.push((port, is_tls));
        }
        Ok(listeners)
    }

    fn tls(&mut self) {
        for (name, file) in [("certfile", "broker.pem"), ("keyfile", "broker.key"), ("cafile", "ca.pem")] {
            self.line(name, file);
        }
        let is_required = !self.one_in(4);
        if self.flag("require_certificate", is_required) {
            self.flag_one_in("use_identity_as_username", 2);
            self.flag_one_in("use_subject_as_username", 4);
        }
    }

    fn security(&mut self) {
        self.flag_one_in("allow_anonymous", 2);
        if !self.one_in(4) {
            let text = self.passwords();
            self.file("password_file", text);
        }
        if self.one_in(2) {
            let text = self.rules();
            self.file("acl_file", text);
        }
        if !self.has_plugin && self.one_in(3) {
            self.has_plugin = true;
            let debian = format!("/usr/lib/{}-linux-gnu/mosquitto_dynamic_security.so", env::consts::ARCH);
            let name = self.random.pick(&["plugin", "auth_plugin"]);
            self.line(name, &env::var("DYNSEC").unwrap_or(debian));
            let (option, text) =
                (self.random.pick(&["plugin_opt_config_file", "auth_opt_config_file"]), self.dynamic());
            self.file(option, text.to_string());
        }
    }

    fn some<T: Copy>(&mut self, items: &[T]) -> Vec<T> {
        items.iter().copied().filter(|_| !self.one_in(3)).collect()
    }

    fn passwords(&mut self) -> String {
        let mut text = (*self.random.pick(&["", "# people\n", "people\n"])).to_owned();
        for user in ["ann"].into_iter().chain(self.some(&USERS[1..])) {
            text += &format!("{user}{}{}\n", self.random.pick(&[":", ":", " : "]), self.random.pick(&PASSWORDS).1);
        }
        text
    }

    fn rules(&mut self) -> String {
        let mut text = "# rules\n".to_owned();
        for _ in 0..self.random.below(10) {
            let access = self.random.pick(&["", "", "read ", "write ", "readwrite ", "deny "]);
            text += &match self.random.below(6) {
                0 | 1 => format!("user {}\n", self.random.pick(&["ann", "ann", "bob", "Ann", "CN=ann"])),
                2 => format!("pattern {access}{}\n", self.random.pick(&["a/%u", "a/%c", "b", "#"])),
                _ => format!("topic {access}{}\n", self.random.pick(&RULE_TOPICS)),
            };
        }
        text
    }

    /// Returns some of these names under a key, each with a priority.
    fn ranked(&mut self, key: &str, names: &[&str]) -> Value {
        self.some(names).into_iter().map(|name| json!({key: name, "priority": self.random.below(3)})).collect()
    }

    fn dynamic(&mut self) -> Value {
        const ROLES: [&str; 3] = ["r1", "r2", "r3"];
        const KINDS: [&str; 4] = ["publishClientSend", "publishClientReceive", "subscribeLiteral", "subscribePattern"];
        let roles = ROLES.map(|name| {
            let acls = self.some(&KINDS.repeat(2)).into_iter().zip(0..).map(|(kind, number)| {
                let (topic, priority) = (self.random.pick(&RULE_TOPICS), self.random.below(3) * 10 + number);
                json!({"acltype": kind, "topic": topic, "priority": priority, "allow": !self.one_in(3)})
            });
            json!({"rolename": name, "acls": acls.collect::<Value>()})
        });
        let clients = self.some(&USERS).into_iter().map(|name| {
            let hash: Vec<&str> = self.random.pick(&PASSWORDS).1.split('$').collect();
            let mut client = json!({"username": name, "iterations": 101, "salt": hash[3], "password": hash[4]});
            (client["roles"], client["disabled"]) = (self.ranked("rolename", &ROLES), self.one_in(8).into());
            if self.one_in(6) {
                client["clientid"] = (*self.random.pick(&["x", "y"])).into();
            }
            client
        });
        let clients: Value = clients.collect();
        let groups = ["g1", "g2"].map(|name| {
            json!({"groupname": name, "roles": self.ranked("rolename", &ROLES), "clients": self.ranked("username", &USERS)})
        });
        let defaults = ["publishClientSend", "publishClientReceive", "subscribe"].map(|key| (key, self.one_in(2)));
        let mut file = json!({"clients": clients, "groups": groups, "roles": roles});
        file["defaultACLAccess"] = defaults.into_iter().collect();
        if self.one_in(2) {
            file["anonymousGroup"] = "g1".into();
        }
        file
    }
}
