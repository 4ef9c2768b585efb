//! Finds the listener, plug-in or bridge to which each line of a `mosquitto.conf` belongs.

use super::settings::{Section, Setting};
use super::syntax::{Scope, words};

/// Line that begins a listener, a plug-in or a bridge, and the settings that belong to it.
#[derive(Debug)]
pub(super) struct Part<'a> {
    pub(super) head: &'a Setting,
    pub(super) settings: Section<'a>,
}

/// Settings of a configuration by what they belong to.
#[derive(Debug, Default)]
pub(super) struct Sections<'a> {
    pub(super) broker: Section<'a>,
    /// Users and rules of all listeners.
    pub(super) security: Section<'a>,
    /// Settings of the listener that has no line `listener`.
    pub(super) default_listener: Section<'a>,
    pub(super) listeners: Vec<Part<'a>>,
    pub(super) plugins: Vec<Part<'a>>,
    pub(super) bridges: Vec<Part<'a>>,
}

/// Numbers of the listener, the plug-in and the bridge to which the next lines belong. Each file begins without them.
#[derive(Clone, Copy, Default)]
struct Current {
    listener: Option<usize>,
    plugin: Option<usize>,
    bridge: Option<usize>,
    /// Whether `port` or `bind_address` has come after the listener.
    is_ambiguous: bool,
}

fn begin<'a>(parts: &mut Vec<Part<'a>>, head: &'a Setting) -> Option<usize> {
    parts.push(Part { head, settings: Section::default() });
    Some(parts.len() - 1)
}

impl<'a> Sections<'a> {
    /// Sorts the settings.
    ///
    /// # Errors
    /// Fails if a setting lacks the line to which it belongs, or if the versions of Mosquitto disagree about that.
    pub(super) fn of(settings: &'a [Setting]) -> Result<Self, String> {
        let (mut sections, mut is_per_listener) = (Self::default(), false);
        let mut by_file = vec![Current::default(); settings.iter().map(|it| it.file + 1).max().unwrap_or(0)];
        for setting in settings {
            let current = &mut by_file[setting.file];
            let name = setting.name.as_str();
            if ["plugin", "global_plugin", "plugin_load"].contains(&name) {
                current.plugin = begin(&mut sections.plugins, setting);
            }
            let section = match (name, setting.scope) {
                ("listener", _) => {
                    (current.listener, current.is_ambiguous) = (begin(&mut sections.listeners, setting), false);
                    continue;
                }
                ("connection", _) => {
                    current.bridge = begin(&mut sections.bridges, setting);
                    continue;
                }
                ("per_listener_settings", _) => {
                    let is_on = setting.take() == "true";
                    let is_late = sections.security.0.iter().any(|it| it.scope == Scope::Security);
                    if is_on != is_per_listener && (is_late || is_per_listener) {
                        return Err(setting.refusal("this must come once, and before all users and rules"));
                    }
                    is_per_listener = is_on;
                    continue;
                }
                ("port" | "bind_address", _) => {
                    current.is_ambiguous = current.listener.is_some();
                    &mut sections.default_listener
                }
                ("global_plugin", _) => &mut sections.security,
                (_, Scope::Broker) => &mut sections.broker,
                (_, Scope::Security) if !is_per_listener => &mut sections.security,
                (_, Scope::Security | Scope::Listener) if current.is_ambiguous => {
                    let why = "Mosquitto 2.0 and 2.1 give this to different listeners; write `listener` instead of \
                               the `port` or `bind_address` above";
                    return Err(setting.refusal(why));
                }
                (_, Scope::Security | Scope::Listener) => {
                    current.listener.map_or(&mut sections.default_listener, |at| &mut sections.listeners[at].settings)
                }
                (_, Scope::Plugin) => {
                    let at =
                        current.plugin.ok_or_else(|| setting.refusal("no `plugin` comes before it in its file"))?;
                    &mut sections.plugins[at].settings
                }
                (_, Scope::Bridge) => {
                    let at =
                        current.bridge.ok_or_else(|| setting.refusal("no `connection` comes before it in its file"))?;
                    &mut sections.bridges[at].settings
                }
            };
            section.0.push(setting);
        }
        Ok(sections)
    }

    /// Returns the plug-in that a line `plugin`, `global_plugin` or `plugin_use` names, with the path of its file.
    ///
    /// # Errors
    /// Fails if no line has loaded the plug-in.
    pub(super) fn plugin(&self, setting: &Setting) -> Result<(&'a str, &Part<'a>), String> {
        let wanted = setting.take();
        let found = self.plugins.iter().find_map(|part| match part.head.name.as_str() {
            "plugin_load" => {
                let name =
                    words(part.head.peek()).next().filter(|name| setting.name == "plugin_use" && *name == wanted)?;
                Some((part.head.take()[name.len()..].trim(), part))
            }
            _ => std::ptr::eq(part.head, setting).then_some((part.head.peek(), part)),
        });
        found.ok_or_else(|| setting.refusal("no `plugin_load` has this name"))
    }
}
