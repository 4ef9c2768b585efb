//! Lists the commands in groups for `hermod --help`, because clap has only one heading for all of them.

use clap::Command;
use clap::builder::StyledStr;
use std::fmt::Write;

const GROUPS: [(&str, &[&str]); 7] = [
    ("Node commands", &["init", "start", "config", "health", "import", "bridge"]),
    ("Message commands", &["pub", "sub", "bench", "retained", "stream", "bridges", "subscriptions", "trace"]),
    ("Client commands", &["clients", "client", "sessions", "top", "events"]),
    ("Access commands", &["user", "acl", "ban", "token", "tenants", "tenant"]),
    ("Cluster commands", &["status", "can-stop", "drain", "rebalance", "evict", "balancer", "upgrade-check"]),
    ("Backup and recovery commands", &["backup", "restore", "recover", "archive", "region"]),
    ("Other commands", &["support", "completions", "manual"]),
];

/// Makes the help of the program show its commands in groups.
pub(super) fn in_groups(program: Command) -> Command {
    let (styles, mut template) = (program.get_styles().clone(), StyledStr::new());
    let (header, literal) = (styles.get_header(), styles.get_literal());
    // Writing to a string does not fail.
    let _ = writeln!(template, "{{about-with-newline}}\n{{usage-heading}} {{usage}}");
    for (heading, names) in GROUPS {
        let _ = writeln!(template, "\n{header}{heading}:{header:#}");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)).filter(|it| !it.is_hide_set()) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let _ = writeln!(template, "  {literal}{:<14}{literal:#} {about}", command.get_name());
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn each_command_is_in_one_group() {
        let program = super::super::command::Cli::command();
        let mut all: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.into_iter().flat_map(|(_, names)| names).copied().collect();
        all.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, all);
    }
}
