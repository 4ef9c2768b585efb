//! `hermod user`: changes the users of the cluster, or a users file (`auth.usersFile`).

mod emqx;
mod import;

use super::manage::InTenant;
use super::node::{CommitArgs, Node, escape, read as read_answer};
use super::{CliError, output, password};
use base_files::FileError;
use clap::{Args, Subcommand};
use management::model::User as UserView;
use mqtt_auth::{HashCost, Users, UsersError, check_random, hash_password, random_password};
use serde_json::{Value, json};
use std::io;
use std::path::{Path, PathBuf};

/// Number of names that one request lists.
const LIST_AT_ONCE: usize = 10_000;

/// Manage MQTT users
///
/// By default, changes apply to the whole cluster immediately. With --file, the command edits a users file
/// (auth.usersFile) instead, which affects only the nodes that have a copy of it. A user added with --tenant connects
/// as TENANT/USER.
#[derive(Args, Debug)]
#[command(
    after_help = "The password is read from the terminal or the first line of standard input. The nodes store only its hash.

Verifying a regular password takes tens of milliseconds of CPU time, which makes stolen hashes slow to crack. A node \
verifies each password once after startup, so 5000 devices keep it busy for a minute or two. Long random passwords \
can't be guessed, so they can use a hash that is about 40 times faster. Use them for devices, with --generate or \
--random. Never use --random for a password that a person has chosen.

Examples:
  hermod user add ann
  hermod user add --generate sensor-17 --publish 'site/%u/#' --subscribe 'commands/%u'
  hermod user add ann --tenant acme
  hermod user import /etc/mosquitto/passwd
  hermod user import emqx-users.csv --emqx-hash sha256-suffix
  openssl rand -hex 16 | tee key | hermod user passwd --random sensor-17
  hermod user add --file conf/users.txt ann"
)]
pub struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: InTenant,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Add a user. With --file, creates the users file if it is missing
    Add {
        #[command(flatten)]
        new: NewPassword,
        #[command(flatten)]
        rules: OwnRules,
    },
    /// Change a user's password
    Passwd(NewPassword),
    /// Show or change a cluster user's ACL rules
    Rules {
        /// Name of the user
        name: String,
        #[command(flatten)]
        rules: OwnRules,
        /// Remove the user's own rules, so that only the ACL applies
        #[arg(long, conflicts_with_all = ["publish", "subscribe"])]
        reset: bool,
    },
    /// Remove a user and disconnect their clients
    Remove(User),
    /// List all usernames
    List {
        /// List the users in this file instead of querying a node
        #[arg(short, long, value_name = "FILE")]
        file: Option<PathBuf>,
    },
    /// Import users from a Hermod, Mosquitto or EMQX file. Existing users get the new password and keep their rules
    Import {
        /// Users file, EMQX CSV or JSON file, or the output of `emqx eval 'ets:tab2list(emqx_authn_mnesia)'`
        users: PathBuf,
        /// Hash algorithm of an EMQX file, if not bcrypt. Give the name and salt_position from password_hash_algorithm
        /// (such as sha256-suffix), pbkdf2-DIGEST-ITERATIONS (such as pbkdf2-sha256-4096), or plain
        #[arg(long, value_name = "ALGORITHM")]
        emqx_hash: Option<emqx::Hashing>,
    },
}

impl UserCommand {
    /// Returns whether the command is about a users file.
    fn has_file(&self) -> bool {
        match self {
            Self::Add { new, .. } | Self::Passwd(new) => new.user.file.is_some(),
            Self::Remove(User { file, .. }) | Self::List { file } => file.is_some(),
            Self::Rules { .. } | Self::Import { .. } => false,
        }
    }
}

#[derive(Args, Debug)]
struct User {
    /// Edit this users file (auth.usersFile) instead of the cluster's users
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Name of the user
    name: String,
}

#[derive(Args, Debug)]
struct NewPassword {
    #[command(flatten)]
    user: User,
    /// Read the new password from this file
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// Store a fast hash. Use only for random passwords of at least 20 characters
    #[arg(long)]
    random: bool,
    /// Generate and print a random password, and store a fast hash
    #[arg(long, conflicts_with = "password_file")]
    generate: bool,
}

/// Access rules of one user of the cluster.
#[derive(Args, Debug)]
struct OwnRules {
    /// Topic filter that the user may publish to; %u is the username and %c the client id. With --publish or
    /// --subscribe, all other topics are denied. With neither, the ACL applies
    #[arg(long, value_name = "FILTER")]
    publish: Vec<String>,
    /// Topic filter that the user may subscribe to
    #[arg(long, value_name = "FILTER")]
    subscribe: Vec<String>,
}

impl OwnRules {
    fn acl(&self) -> Option<Value> {
        let is_set = !self.publish.is_empty() || !self.subscribe.is_empty();
        is_set.then(|| json!({ "pub": self.publish, "sub": self.subscribe }))
    }

    /// Warns of filters that name a shared subscription. The cluster accepts them, as release 0.3.0 did.
    fn warn_of_share_prefix(&self) {
        for filter in self.subscribe.iter().filter(|it| it.starts_with("$share/") || it.starts_with("$oshare/")) {
            output::warn(format_args!(
                "{filter:?} allows no subscription; leave out the prefix and the share name, and the rule applies to \
                 shared subscriptions too"
            ));
        }
    }
}

/// Runs `hermod user`.
///
/// # Errors
/// Fails if the user name or the password can't be used, if the users file can't be changed, or if a node refuses the
/// change. The users are then unchanged, unless the error says otherwise.
pub fn run_user(args: &UserArgs) -> Result<(), CliError> {
    let node = || args.access.node_for("/api/v1/users").map(|node| node.committing(&args.commit));
    if args.access.has_tenant() && args.command.has_file() {
        return Err(CliError::Usage("a users file has no tenants: leave out --file or --tenant".into()));
    }
    match &args.command {
        UserCommand::Add { new, rules } => match &new.user.file {
            Some(_) if rules.acl().is_some() => Err(CliError::Usage(
                "a users file has no access rules: leave out --publish and --subscribe, and write rules into auth.aclFile"
                    .into(),
            )),
            Some(file) => add_to_file(file, new),
            None => {
                add(&node()?, new, rules.acl())?;
                rules.warn_of_share_prefix();
                if !args.access.has_tenant() {
                    warn_of_tenant_prefix(&new.user.name);
                }
                Ok(())
            }
        },
        UserCommand::Passwd(new) => match &new.user.file {
            Some(file) => change_in_file(file, new),
            None => change_password(&node()?, new),
        },
        UserCommand::Rules { name, rules, reset } => {
            let acl = if *reset { Some(json!([])) } else { rules.acl() };
            match acl {
                Some(acl) => change_rules(&node()?, name, &acl).inspect(|()| rules.warn_of_share_prefix()),
                None => args.access.print(user(&node()?, name)?, |user: UserView| describe(&user)),
            }
        }
        UserCommand::Remove(User { file: Some(file), name }) => remove_from_file(file, name),
        UserCommand::Remove(User { file: None, name }) => remove(&node()?, name),
        UserCommand::List { file: Some(file) } => {
            let users = Users::read(file).map_err(in_file(file))?;
            output::print(lines(users.names()))
        }
        UserCommand::List { file: None } => {
            args.access.print(json!(list(&node()?)?), |names: Option<Vec<String>>| match names {
                Some(names) => lines(names.iter().map(String::as_str)),
                None => "the node does not check user names, so it has no users\n".to_owned(),
            })
        }
        UserCommand::Import { users, emqx_hash } => import::import(&node()?, users, emqx_hash.as_ref()),
    }
}

fn lines<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(|name| format!("{name}\n")).collect()
}

/// Returns the names of all users, or `None` if the node does not check user names.
fn list(node: &Node) -> Result<Option<Vec<String>>, CliError> {
    let mut names = Vec::<String>::new();
    loop {
        let after = names.last().map(|last| format!("&after={}", escape(last))).unwrap_or_default();
        let answer = match node.get(&format!("/api/v1/users?limit={LIST_AT_ONCE}{after}")) {
            // Earlier releases refuse the parameters, or ignore them and list all users.
            Err(CliError::Answered { status: 400, .. }) => return read_answer(node.get("/api/v1/users")?),
            answer => answer?,
        };
        let Some(mut page) = read_answer::<Option<Vec<String>>>(answer)? else { return Ok(None) };
        page.retain(|name| names.last().is_none_or(|last| name > last));
        let is_last = page.len() != LIST_AT_ONCE;
        names.append(&mut page);
        if is_last {
            return Ok(Some(names));
        }
    }
}

fn user(node: &Node, name: &str) -> Result<Value, CliError> {
    node.get(&format!("/api/v1/users/{}", escape(name)))
}

fn add(node: &Node, new: &NewPassword, acl: Option<Value>) -> Result<(), CliError> {
    let name = &new.user.name;
    let New { hash, generated } = new_password(new)?;
    node.post("/api/v1/users", &json!({ "name": name, "passwordHash": hash, "acl": acl }))?;
    output::line(format_args!("added {name:?} to the cluster{generated}"))?;
    warn_if_in_file(node, name);
    Ok(())
}

/// Warns that a change of the cluster's user may have no effect.
fn warn_if_in_file(node: &Node, name: &str) {
    if is_in_file(node, name) {
        output::warn(format_args!(
            "a users file of this node has {name:?} too; the cluster's user overrides it, except where `providers` lists \
             the file before clusterUsers or a listener omits clusterUsers. Remove the user from the file"
        ));
    }
}

/// Warns if a name looks like the login of a tenant's user.
fn warn_of_tenant_prefix(name: &str) {
    if let Some((tenant, user)) = name.split_once('/') {
        output::warn(format_args!(
            "a slash does not select a tenant; if this user belongs in the tenant {tenant:?}, remove it, and add \
             {user:?} with --tenant"
        ));
    }
}

fn change_password(node: &Node, new: &NewPassword) -> Result<(), CliError> {
    let name = &new.user.name;
    let New { hash, generated } = new_password(new)?;
    node.put("/api/v1/users", &json!({ "name": name, "passwordHash": hash }))?;
    warn_if_in_file(node, name);
    output::line(format_args!("changed the password of {name:?} in the cluster{generated}"))
}

fn change_rules(node: &Node, name: &str, acl: &Value) -> Result<(), CliError> {
    node.put("/api/v1/users", &json!({ "name": name, "acl": acl }))?;
    warn_if_in_file(node, name);
    output::print(describe(&read_answer(user(node, name)?)?))
}

fn remove(node: &Node, name: &str) -> Result<(), CliError> {
    let is_in_file = is_in_file(node, name);
    node.delete(&format!("/api/v1/users/{}", escape(name)))?;
    output::line(format_args!("removed {name:?} from the cluster"))?;
    if is_in_file {
        output::warn(format_args!(
            "the users file of this node has {name:?} too, so the password in this file is valid again"
        ));
    }
    Ok(())
}

/// Returns whether the users file of a node has a user. This is only for a warning, so an error counts as no.
fn is_in_file(node: &Node, name: &str) -> bool {
    user(node, name).is_ok_and(|user| user["isInFile"] == true)
}

/// Describes the access rules of a user.
fn describe(user: &UserView) -> String {
    let UserView { name, acl, .. } = user;
    let Some(acl) = acl else { return format!("{name:?} may do what the ACL allows\n") };
    let filters = |key: &str| -> String {
        let of = |key: &str| -> Vec<&str> {
            let listed = acl[key].as_array().into_iter().flatten().filter_map(Value::as_str);
            listed.chain(acl[key].as_str()).collect()
        };
        let all = [of(key), of("all")].concat();
        if all.is_empty() { "nothing".to_owned() } else { all.join(", ") }
    };
    match acl {
        Value::Object(_) => {
            format!("{name:?} may publish to: {}\n{name:?} may subscribe to: {}\n", filters("pub"), filters("sub"))
        }
        // A list of rules with their order.
        rules => format!("{name:?} has these rules, and then those of the ACL:\n{rules:#}\n"),
    }
}

fn add_to_file(file: &Path, new: &NewPassword) -> Result<(), CliError> {
    let name = &new.user.name;
    // An existing user is refused before the password is asked for.
    let users = match Users::read(file) {
        Err(UsersError::Read(FileError::Io(error))) if error.kind() == io::ErrorKind::NotFound => Users::default(),
        other => other.map_err(in_file(file))?,
    };
    if users.hash(name).is_some() {
        return Err(in_file(file)(UsersError::Exists(name.clone())));
    }
    let New { hash, generated } = new_password(new)?;
    Users::edit(file, |users| users.add(name, &hash)).map_err(in_file(file))?;
    output::line(format_args!("added {name:?} to {}{generated}", file.display()))
}

fn change_in_file(file: &Path, new: &NewPassword) -> Result<(), CliError> {
    let name = &new.user.name;
    require_in_file(file, name)?;
    let New { hash, generated } = new_password(new)?;
    Users::edit(file, |users| users.change(name, &hash)).map_err(in_file(file))?;
    output::line(format_args!("changed the password of {name:?} in {}{generated}", file.display()))
}

fn remove_from_file(file: &Path, name: &str) -> Result<(), CliError> {
    require_in_file(file, name)?;
    let users = Users::edit(file, |users| users.remove(name)).map_err(in_file(file))?;
    output::line(format_args!("removed {name:?} from {}", file.display()))?;
    if users.is_empty() {
        output::warn(format_args!("{} has no users now, so nobody can log in", file.display()));
    }
    Ok(())
}

/// Fails unless a users file exists and has this user.
fn require_in_file(file: &Path, name: &str) -> Result<(), CliError> {
    let users = Users::read(file).map_err(in_file(file))?;
    users.hash(name).map(drop).ok_or_else(|| in_file(file)(UsersError::Missing(name.to_owned())))
}

/// Hash of a new password.
struct New {
    hash: String,
    /// Text that the command appends to its output: the generated password, or nothing.
    generated: String,
}

fn new_password(new: &NewPassword) -> Result<New, CliError> {
    if new.generate {
        let password = random_password()?;
        let hash = hash_password(password.as_bytes(), HashCost::for_random_passwords())?;
        return Ok(New { hash, generated: format!(" with the password {password}") });
    }
    let password = password::new_password(new.password_file.as_deref())?;
    let password = password.expose().as_bytes();
    let cost = if new.random {
        check_random(password)?;
        HashCost::for_random_passwords()
    } else {
        HashCost::default()
    };
    Ok(New { hash: hash_password(password, cost)?, generated: String::new() })
}

fn in_file(path: &Path) -> impl Fn(UsersError) -> CliError {
    let path = path.to_owned();
    move |source| CliError::Users { path: path.clone(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rules_of_a_user_are_described() {
        let of = |acl| {
            let name = "ann".to_owned();
            describe(&UserView { name, is_in_cluster: true, is_in_file: false, changed_millis: None, acl })
        };
        assert_eq!(of(None), "\"ann\" may do what the ACL allows\n");
        assert!(of(Some(json!({ "pub": "#" }))).contains("may publish to: #"));
        let own = OwnRules { publish: vec!["a/#".into(), "b".into()], subscribe: Vec::new() };
        assert_eq!(of(own.acl()), "\"ann\" may publish to: a/#, b\n\"ann\" may subscribe to: nothing\n");
    }
}
