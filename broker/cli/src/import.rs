//! `hermod import`: turns the configuration of Mosquitto into one of Hermod, and brings its sessions and retained
//! messages into a running node. Also translates the ACL rules of EMQX.

mod bridges;
mod database;
mod emqx_acl;
mod listeners;
mod logins;
mod mosquitto;
mod node_file;
mod packets;
mod sections;
mod sessions;
mod settings;
mod syntax;

use crate::node::NodeArgs;
use crate::{CliError, ConfigSource, output};
use clap::Args;
use management::words::count;
use mosquitto::{Machine, convert, fate};
use mqtt_auth::ClusterRules;
use mqtt_bridge::BridgeFile;
use node_config::Loaded;
use sessions::AnonymousPorts;
use settings::{Fate, Setting};
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Import configuration, sessions and retained messages from Mosquitto, or ACL rules from EMQX
///
/// Given a mosquitto.conf, this command writes a Hermod configuration with the same listeners, certificates, limits,
/// users and ACL. Password and ACL files are used unchanged. Each bridge either gets a file for `hermod bridge` or runs
/// in the node. The command warns about unsupported settings, and fails if Hermod would admit clients that Mosquitto
/// refuses. A report at the end of the new file shows how each line was converted.
///
/// Given a mosquitto.db, it loads retained messages and persistent sessions, including subscriptions and queues, into a
/// running node or cluster. Stop Mosquitto first. Existing retained messages are not replaced, and you can retry after
/// an error.
///
/// Given EMQX's acl.conf, it writes the same rules for `hermod acl set`, or lists each rule that it can't translate.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod import /etc/mosquitto/mosquitto.conf
  hermod config check --config node.yml
  hermod start --config node.yml -D stateStoreConfig.awaitImport=true
  hermod import /var/lib/mosquitto/mosquitto.db --config node.yml
  hermod import /etc/emqx/acl.conf")]
pub struct ImportArgs {
    /// Path to mosquitto.conf, mosquitto.db or acl.conf
    file: PathBuf,

    /// File to create. It must not exist yet. Default: node.yml, or acl.yml for an acl.conf
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,

    /// Import only the listener with this port
    #[arg(long)]
    port: Option<u16>,

    /// Include the bridges in the new configuration so that the node runs them, which is the default if Mosquitto has
    /// an ACL. The file is then readable only by you
    #[arg(long)]
    bridges_in_node: bool,

    /// Tenant to import sessions and retained messages into. Default: the default tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,

    /// Ports at which Mosquitto checked no usernames, such as 1883,9001, or `none`. Their sessions become anonymous,
    /// and the others belong to their users. Default: the ports at which the node has no users
    #[arg(long, value_name = "PORTS")]
    anonymous_ports: Option<AnonymousPorts>,

    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

/// Check of the files that a configuration names, as a node reads them when it starts.
pub type CheckFiles = fn(&Loaded) -> Result<(), CliError>;

/// Runs `hermod import`.
///
/// # Errors
/// Fails if the file can't be read or imported, or if the new file can't be written.
pub fn import(args: &ImportArgs, check_files: CheckFiles) -> Result<(), CliError> {
    if is_database(&args.file) {
        let node = args.node.node()?.of_tenant(args.tenant.clone());
        return sessions::import(&args.file, &node, args.anonymous_ports.as_ref());
    }
    if let Some(text) = base_files::read(&args.file).ok().filter(|text| emqx_acl::is_one(text)) {
        return import_acl(&args.file, &text, args.output.as_deref().unwrap_or(Path::new("acl.yml")));
    }
    let target = args.output.as_deref().unwrap_or(Path::new("node.yml"));
    let settings = settings::read_files(&args.file).map_err(CliError::Import)?;
    if settings.is_empty() {
        output::warn(format_args!(
            "{} has no settings, so the node gets the defaults of Mosquitto",
            args.file.display()
        ));
    }
    let system = rustix::system::uname();
    let machine = Machine {
        host_name: &system.nodename().to_string_lossy(),
        has_bridges_in_node: args.bridges_in_node,
        read: &|path| base_files::read(path).ok(),
    };
    let imported = convert(&settings, args.port, &machine).map_err(CliError::Import)?;
    let content = format!("{}{}", imported.file, account(&settings));
    // A bridge can have a password.
    let mode = if imported.file.has("bridges") { 0o600 } else { 0o666 };
    let mut files = vec![NewFile { path: target.to_owned(), content, mode }];
    for (name, content) in &imported.bridges {
        let mut name: String = name.chars().map(|c| if c.is_alphanumeric() { c } else { '-' }).collect();
        let path = |name: &str| target.with_file_name(format!("bridge-{name}.yml"));
        // Bridges with different names, such as `hall/7` and `hall-7`, need different files.
        while files.iter().any(|file| file.path == path(&name)) {
            name.push('-');
        }
        files.push(NewFile { path: path(&name), content: content.to_string(), mode: 0o600 });
    }
    write_all(&files)?;
    let summary = report(&settings);
    imported.notes.iter().for_each(output::warn);
    let output = target.display();
    check(&files, check_files)
        .map_err(|error| CliError::Import(format!("wrote {output}, but you have to correct this: {error}")))?;
    output::line(format_args!("wrote and checked {output}; {summary}"))?;
    for NewFile { path, .. } in &files[1..] {
        let (word, path) = (management::words::shell(&path.to_string_lossy()), path.display());
        output::line(format_args!(
            "wrote {path}; start the bridge with `hermod bridge {word}`. If Hermod requires passwords, first add the login \
             of the bridge below `local`. With --bridges-in-node, the node runs the bridge itself"
        ))?;
    }
    let ports = imported.anonymous_ports.map(|ports| format!(" --anonymous-ports {ports}")).unwrap_or_default();
    match imported.database {
        Some(database) => output::line(format_args!(
            "to keep the sessions and retained messages, stop Mosquitto, run `hermod start --config {output} -D \
             stateStoreConfig.awaitImport=true`, and then `hermod import {} --config {output}{ports}`",
            database.display()
        )),
        None => Ok(()),
    }
}

/// Translates the `acl.conf` of EMQX.
fn import_acl(source: &Path, text: &str, target: &Path) -> Result<(), CliError> {
    let translation = emqx_acl::translate(text).map_err(|errors| {
        CliError::Import(format!(
            "cannot translate {}; nothing was written:\n  {}",
            source.display(),
            errors.join("\n  ")
        ))
    })?;
    let advice = how_to_apply(&translation.yaml, target);
    write_all(&[NewFile { path: target.to_owned(), content: translation.yaml, mode: 0o666 }])?;
    if !translation.is_complete {
        output::warn(
            "Hermod denies whatever no rule matches. If EMQX has `authorization.no_match = allow`, append the rule \
             `- {allow: all, topics: \"#\"}`",
        );
    }
    if translation.has_placeholders {
        output::warn(
            "a rule with ${clientid} or ${username} allows nothing if that name contains `/`; give such clients rules \
             without placeholders",
        );
    }
    if translation.has_users {
        output::warn("rules for usernames apply only to clients that Hermod authenticates; all others are anonymous");
    }
    if translation.has_clients {
        output::warn(
            "clients choose their own client IDs. If EMQX authenticated them, as with `user_id_type = clientid`, set \
             `auth.userIsClientId: true`, or any user can get the rights of another one's client ID",
        );
    }
    let rules = count(translation.rules as u64, "rule");
    output::line(format_args!("translated {rules} into {}; {advice}", target.display()))
}

/// Says how to put the rules in a file into effect.
fn how_to_apply(rules: &str, file: &Path) -> String {
    if rules.len() > ClusterRules::BYTES_MAX {
        return "they are too large for `hermod acl set`, so make this file the `aclFile` of every node".to_owned();
    }
    format!("apply them with `hermod acl set {}`", management::words::shell(&file.to_string_lossy()))
}

/// Returns remarks for the new file that say what has become of each setting.
fn account(settings: &[Setting]) -> String {
    let line = |setting: &Setting| {
        let fate = match fate(setting) {
            Fate::Imported => "imported".to_owned(),
            Fate::NoEffect => "without effect".to_owned(),
            Fate::Warning(why) => why,
        };
        format!("# {}: {fate}\n", setting.place.escape_debug())
    };
    format!("\n# Settings of Mosquitto:\n{}", settings.iter().map(line).collect::<String>())
}

/// Prints the warnings about single settings, and returns a summary of all settings.
fn report(settings: &[Setting]) -> String {
    let (mut imported, mut without_effect, mut warnings) = (0, 0, 0);
    for setting in settings {
        match fate(setting) {
            Fate::Imported => imported += 1,
            Fate::NoEffect => without_effect += 1,
            Fate::Warning(why) => {
                warnings += 1;
                output::warn(format_args!("{}: {why}", setting.place));
            }
        }
    }
    let all = count(settings.len() as u64, "setting");
    format!("{all}: {imported} imported, {without_effect} without effect, {warnings} with a warning")
}

/// Reads the written files as a node and its bridges do when they start.
fn check(files: &[NewFile], check_files: CheckFiles) -> Result<(), CliError> {
    let Some((node, bridges)) = files.split_first() else { return Ok(()) };
    check_files(&ConfigSource { config: Some(node.path.clone()), define: Vec::new() }.load()?)?;
    bridges.iter().try_for_each(|bridge| BridgeFile::read(&bridge.path).map(drop).map_err(CliError::Bridge))
}

/// File to write, which must not exist yet.
struct NewFile {
    path: PathBuf,
    content: String,
    /// Permissions, of which the umask removes some.
    mode: u32,
}

/// Writes all of these files. After an error, none of them is left, so that the import can be repeated.
fn write_all(files: &[NewFile]) -> Result<(), CliError> {
    let mut created = Vec::new();
    let written = files.iter().try_for_each(|NewFile { path, content, mode }| {
        let failed = |error| CliError::Import(format!("cannot write {}: {error}", path.display()));
        let mut file = OpenOptions::new().write(true).create_new(true).mode(*mode).open(path).map_err(failed)?;
        created.push(path);
        file.write_all(content.as_bytes()).map_err(failed)
    });
    if written.is_err() {
        for path in created {
            if let Err(error) = std::fs::remove_file(path) {
                output::warn(format_args!("remove {} before you repeat the import: {error}", path.display()));
            }
        }
    }
    written
}

/// Returns whether a file has sessions and retained messages. A damaged one is recognized by its name.
fn is_database(path: &Path) -> bool {
    let mut begin = [0; database::MAGIC.len()];
    let is_one = File::open(path).and_then(|mut file| file.read_exact(&mut begin)).is_ok();
    is_one && begin == database::MAGIC || path.extension().is_some_and(|extension| extension == "db")
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use std::fs;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        import: ImportArgs,
    }

    #[test]
    fn an_import_writes_all_files_or_none() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let files = || {
            let names =
                fs::read_dir(folder.path()).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
            let mut names: Vec<String> = names.collect();
            names.sort();
            names
        };
        let bridge = |name: &str| format!("connection {name}\naddress broker.example.org\ntopic # out 1\n");
        let conf = ["a", "b/1", "b-1"].map(bridge).concat();
        fs::write(at("mosquitto.conf"), format!("listener 1883\nallow_anonymous true\n{conf}")).unwrap();
        fs::write(at("bridge-b-1.yml"), "of another bridge").unwrap();
        let (from, to) = (at("mosquitto.conf"), at("node.yml"));
        let arguments = Arguments::parse_from([Path::new("import"), &from, Path::new("--output"), &to]).import;

        let error = import(&arguments, |_| Ok(())).unwrap_err().to_string();
        assert!(error.contains("bridge-b-1.yml"), "{error}");
        assert_eq!(files(), ["bridge-b-1.yml", "mosquitto.conf"]);
        assert_eq!(fs::read_to_string(at("bridge-b-1.yml")).unwrap(), "of another bridge");

        fs::remove_file(at("bridge-b-1.yml")).unwrap();
        import(&arguments, |_| Ok(())).unwrap();
        assert_eq!(files(), ["bridge-a.yml", "bridge-b-1-.yml", "bridge-b-1.yml", "mosquitto.conf", "node.yml"]);
    }

    #[test]
    fn the_node_can_run_the_imported_bridges() {
        let folder = tempfile::tempdir().unwrap();
        let (from, to) = (folder.path().join("mosquitto.conf"), folder.path().join("node.yml"));
        let bridge =
            |name: &str| format!("connection {name}\naddress a.example.org\nlocal_username ann\ntopic # out\n");
        fs::write(&from, format!("listener 1883\nallow_anonymous true\n{}", ["7", "b/1", "b.1"].map(bridge).concat()))
            .unwrap();
        let line = [Path::new("import"), &from, Path::new("--bridges-in-node"), Path::new("--output"), &to];
        import(&Arguments::parse_from(line).import, |loaded| {
            let names: Vec<&str> = loaded.config.bridges.0.iter().map(|bridge| bridge.name.as_str()).collect();
            assert_eq!(names, ["7", "b-1", "b-1-"]);
            Ok(())
        })
        .unwrap();
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&fs::metadata(&to).unwrap()) & 0o077, 0);
    }

    fn rules_exist(loaded: &Loaded) -> Result<(), CliError> {
        let missing = loaded.config.auth.acl_file.as_ref().filter(|file| !file.exists());
        missing.map_or(Ok(()), |file| Err(CliError::File(file.display().to_string())))
    }

    #[test]
    fn only_rules_that_the_cluster_can_store_are_meant_for_acl_set() {
        let advice = |bytes| how_to_apply(&"#".repeat(bytes), Path::new("acl.yml"));
        assert_eq!(advice(ClusterRules::BYTES_MAX), "apply them with `hermod acl set acl.yml`");
        assert!(advice(ClusterRules::BYTES_MAX + 1).contains("`aclFile`"));
    }

    #[test]
    fn included_files_are_read_in_the_order_of_mosquitto_and_the_new_file_is_checked() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let imported = |main: &str, to: &str| {
            fs::write(at("main"), format!("listener 1883\ninclude_dir {}\n{main}", folder.path().display())).unwrap();
            let line = [Path::new("import"), &at("main"), Path::new("--output"), &at(to)].map(Path::to_owned);
            import(&Arguments::parse_from(line).import, rules_exist).map(|()| fs::read_to_string(at(to)).unwrap())
        };
        fs::write(at("a.conf"), "allow_anonymous false\nlistener 1884\n").unwrap();
        fs::write(at("B.conf"), "allow_anonymous true\nmessage_size_limit 268435455\n").unwrap();
        // After the included files, a setting belongs to the listener of the main file again.
        let file = imported("max_connections 7\n", "one.yml").unwrap();
        assert!(
            file.contains("port: 1883\n      maxConnections: 7\n") && file.contains("allowAnonymous: true"),
            "{file}"
        );
        assert!(file.contains("# a.conf:1: allow_anonymous: without effect\n"), "{file}");
        let error = imported("password_file passwd\nacl_file /missing # rules\n", "two.yml").unwrap_err().to_string();
        assert!(error.contains("you have to correct this") && error.contains("/missing # rules"), "{error}");
    }
}
