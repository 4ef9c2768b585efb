//! `hermod restore`: brings a backup, or a part of it, into a running cluster.

use super::super::{Access, escape, read};
use super::file::{check, is_stream, read_all};
use super::only::{Only, name_in};
use super::{content, warn_of_gaps};
use crate::node::Node;
use crate::upgrade_check::Release;
use crate::{CliError, output};
use backup_file::{Block, Head, Record, SettingKind, Totals, records};
use base_types::TenantId;
use bytes::Bytes;
use clap::Args;
use management::model::{Bridge, ClusterStatus, NodeStatus, Restore, RestoreEnd, Restored, RestoredPart, ToRestore};
use management::words::{count, grouped, list};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

/// Maximum number of other tenants that a note names.
const NAMED_MAX: usize = 5;
/// Size at which a request is sent. A single message may be larger.
const PART_BYTES: usize = 1 << 20;
/// Time after which a request is sent even without records, so that the restore does not count as abandoned.
const REQUEST_EVERY: Duration = Duration::from_secs(10);
/// Time for which a request is repeated if the node can't store its records, for example because the cluster elects a
/// leader.
const REPEAT_WITHIN: Duration = Duration::from_secs(60);
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// Restore a backup into a new cluster, or part of it into an existing one
///
/// The cluster does not need the same number of nodes as the original. A file is verified before anything is written;
/// piped input is verified as it is restored. If the command is interrupted, run it again to resume.
///
/// Existing users, bans, API tokens and retained messages are not replaced. An existing session gains the subscriptions
/// and queued messages from the backup, except for messages that it has already queued or delivered.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod restore monday.backup
  zstdcat monday.backup.zst | hermod restore -
  hermod restore monday.backup --only 'retained:site/#'
  hermod restore monday.backup --only 'sessions:pump-*' --only users
  hermod restore monday.backup --tenant acme")]
pub struct RestoreArgs {
    /// Backup file; `-` reads from standard input
    file: PathBuf,
    /// Restore only part of the backup, even into a cluster that has data: `retained:FILTER`, `sessions:PATTERN`,
    /// `streams:PATTERN`, `users:PATTERN`, `bridges:PATTERN`, `bans`, `tokens`, `acl` or `balancers`. In a pattern, `*`
    /// matches any text. Can be repeated
    #[arg(long, value_name = "PART")]
    only: Vec<Only>,
    /// Restore only this tenant's data and settings, even into a cluster that has data. Without this option, `--only`
    /// applies to the default tenant
    #[arg(long, value_name = "NAME", value_parser = super::tenant)]
    tenant: Option<TenantId>,
    /// Exclude bridges. Use this while the original cluster still runs them, for example to test a backup. A full
    /// restore is then refused if the configuration of the new cluster has a bridge
    #[arg(long)]
    no_bridges: bool,
    #[command(flatten)]
    access: Access,
}

impl RestoreArgs {
    /// Runs `hermod restore`.
    ///
    /// # Errors
    /// Fails if the file is no complete backup, or if the cluster is not empty; then nothing is changed. Also fails if
    /// the node can't be reached or can't store the data.
    pub fn run(&self) -> Result<(), CliError> {
        let mut may_have_acl = true;
        if !is_stream(&self.file) {
            let (_, totals) = check(&self.file)?;
            may_have_acl = totals.acls > 0;
            if totals.bridges > 0 && self.is_whole() && !self.no_bridges {
                output::note("The restore ends by starting the bridges in the backup; `--no-bridges` excludes them.");
            }
        }
        let node = self.access.node()?;
        if self.no_bridges && self.is_whole() {
            refuse_configured_bridges(&node)?;
        }
        let (mut run, mut part, mut sent) = (String::new(), Vec::new(), Totals::default());
        let (mut left_out, mut added) = (BTreeSet::new(), Some(Restored::default()));
        let mut logins = Restored::default();
        let mut send = |run: &str, part| {
            put(&node, run, part).map(|more| added = added.take().zip(more).map(|(sum, more)| sum + more))
        };
        // Whether the blocks can be sent without looking at their records.
        let mut is_copied = false;
        let (mut is_node_too_old, mut requested) = (false, Instant::now());
        let (_, mut all) = read_all(&self.file, "restored", |block| {
            match block {
                Block::Head(head) => {
                    is_copied = self.is_whole() && !head.is_extended && !self.no_bridges;
                    is_node_too_old = head.is_extended && !node.is_0_4_or_later()?;
                    if head.is_extended && !is_node_too_old && may_have_acl && self.is_whole() {
                        refuse_acl_during_upgrade(&node)?;
                    }
                    run = begin(&node, &self.wanted(head, is_node_too_old)?)?;
                }
                Block::Records(block) if is_copied => part.extend_from_slice(&block),
                Block::Records(block) => {
                    self.select(block, !is_node_too_old, &mut part, &mut sent, &mut logins, &mut left_out)
                }
                Block::Same(_) | Block::Totals(_) => {}
            }
            if part.len() < PART_BYTES && requested.elapsed() < REQUEST_EVERY {
                return Ok(());
            }
            requested = Instant::now();
            send(&run, std::mem::take(&mut part))
        })?;
        if !part.is_empty() {
            send(&run, part)?;
        }
        end(&node, &run)?;
        all.bridges = sent.bridges;
        all.balancers = added.as_ref().map_or(all.balancers, |added| added.balancers);
        if self.no_bridges {
            (all.sessions, all.messages) = (sent.sessions, sent.messages);
        }
        output::line(if self.is_whole() {
            full_outcome(&all, added.as_ref().unwrap_or(&Restored::default()))
        } else {
            outcome(&sent, added.as_ref())?
        })?;
        if !self.is_whole() {
            let revived = added
                .as_ref()
                .map_or_else(|| name_logins("may have added", &logins), |it| name_logins("has added", it));
            revived.into_iter().for_each(output::note);
            if sent.users > 0 && all.acls > sent.acls {
                output::warn(
                    "the cluster ACL in the backup was not restored, because it applies to all tenants; check with \
                     `hermod acl show` that the users are restricted, or restore it with `--only acl`",
                );
            }
        } else {
            output::note(
                "Users, tokens, bans, rules and settings are as they were at the time of the backup, unless the \
                 cluster had them already. Repeat any later removals and bans.",
            );
        }
        if !left_out.is_empty() && (self.tenant.is_none() || sent == Totals::default()) {
            let names: Vec<_> = left_out.iter().map(|name| format!("{name:?}")).collect();
            output::note(format_args!(
                "The backup has such data of other tenants, for example {}; `--tenant NAME` restores it.",
                list(&names)
            ));
        }
        if let Some(tenant) = &self.tenant
            && node
                .get(&format!("/api/v1/tenants/{}", escape(tenant.as_str())))
                .is_ok_and(|it| it["isEnabled"] == false)
        {
            output::note("The tenant is disabled; `hermod tenant unset NAME Enabled` lets its clients connect.");
        }
        Ok(())
    }

    fn is_whole(&self) -> bool {
        self.only.is_empty() && self.tenant.is_none()
    }

    /// Checks that the node can restore a backup, and returns the request for it.
    fn wanted(&self, head: Head, is_node_too_old: bool) -> Result<ToRestore, CliError> {
        warn_of_gaps(&head);
        // An earlier release would refuse the records only after it has begun to refuse clients.
        if is_node_too_old && self.is_whole() {
            let why = "the node runs an earlier release, which can't read this backup; upgrade all nodes first";
            return Err(CliError::Backup(why.to_owned()));
        }
        let tenant = self.tenant.iter().map(|tenant| format!("tenant:{}", tenant.as_str()));
        let only = self.only.iter().map(|part| part.text().to_owned()).chain(tenant).collect();
        Ok(ToRestore { backup: head.id, at_millis: head.at_millis, only })
    }

    fn is_wanted(&self, record: &Record) -> bool {
        match record {
            Record::Setting { kind: SettingKind::Bridge, .. } if self.no_bridges => false,
            Record::Session(part) if self.no_bridges && part.client.client.is_bridge() => false,
            _ if !self.only.is_empty() => self.only.iter().any(|only| only.selects(record)),
            // These would affect other tenants, or mark a tenant that is in use as deleted.
            Record::Setting { kind: SettingKind::Acl | SettingKind::Balancer | SettingKind::Deletion, .. } => {
                self.is_whole()
            }
            _ => true,
        }
    }

    /// Adds the wanted records of a block to `part`, and counts them. Adds the users and tokens among them to
    /// `logins`, and some of the other tenants with such records to `left_out`. For `with_groups`, see
    /// [`Record::encode`].
    fn select(
        &self,
        block: Bytes,
        with_groups: bool,
        part: &mut Vec<u8>,
        totals: &mut Totals,
        logins: &mut Restored,
        left_out: &mut BTreeSet<String>,
    ) {
        let (tenant, default) = (self.tenant.clone().unwrap_or_default(), TenantId::default());
        // The records were decoded before, when the block was checked.
        for record in records(block).flatten().filter(|record| self.is_wanted(record)) {
            if self.is_whole() || record.is_of(&tenant) {
                totals.add(&record);
                record.encode(part, with_groups);
                match &record {
                    Record::Setting { kind: SettingKind::User, key, .. } => logins.add_user(name_in(key)),
                    Record::Setting { kind: SettingKind::Token, key, .. } => logins.add_token(name_in(key)),
                    Record::Setting { kind: SettingKind::Bridge, key, .. } => output::warn(format_args!(
                        "the bridge {:?} will connect to its remote broker; if the original cluster still runs it, \
                         remove one of the two with `hermod bridges remove`, or they will take each other's messages",
                        name_in(key)
                    )),
                    _ => {}
                }
            } else if left_out.len() < NAMED_MAX {
                left_out.insert(record.tenant().unwrap_or(default.as_str()).to_owned());
            }
        }
    }
}

/// Fails if a node runs a release without a cluster ACL. The cluster would refuse the ACL only after the restore has
/// begun, and then refuse all clients.
fn refuse_acl_during_upgrade(node: &Node) -> Result<(), CliError> {
    let ClusterStatus { nodes, .. } = read(node.get("/cluster")?)?;
    let is_older = |node: &&NodeStatus| Release::of(&node.version).is_some_and(|it| it < Release::FIRST_WITH_ACL);
    let Some(older) = nodes.iter().filter(|node| node.member.is_there()).find(is_older) else { return Ok(()) };
    Err(CliError::Backup(format!(
        "node {} runs an earlier release, which has no cluster ACL; upgrade all nodes first",
        older.member.name
    )))
}

/// Fails if the configuration has a bridge, because the end of a full restore would start it.
fn refuse_configured_bridges(node: &Node) -> Result<(), CliError> {
    let bridges: Vec<Bridge> = read(node.get("/api/v1/bridges")?)?;
    let names: Vec<_> = bridges.iter().filter(|it| it.is_in_file).map(|it| format!("{:?}", it.name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    Err(CliError::Backup(format!(
        "`--no-bridges` can't exclude the bridges in the configuration of this cluster; remove {} from `bridges`, \
         restart the nodes, and repeat the restore",
        list(&names)
    )))
}

/// Begins a restore, and returns its number.
fn begin(node: &Node, wanted: &ToRestore) -> Result<String, CliError> {
    let Restore { run, goes_on, warning } = read(node.post("/api/v1/restore", &json!(wanted))?)?;
    if let Some(warning) = warning {
        output::warn(warning);
    }
    if goes_on {
        output::note("this restore was interrupted before; it continues");
    }
    Ok(run)
}

/// Ends a restore, and waits until its sessions and streams get new messages.
fn end(node: &Node, run: &str) -> Result<(), CliError> {
    loop {
        let end: RestoreEnd = read(node.post(&format!("/api/v1/restore/{run}/end"), &Value::Null)?)?;
        for name in &end.renamed_streams {
            output::warn(format_args!("a stream of the backup exists already, so it was restored as {name:?}"));
        }
        for name in &end.outdated_streams {
            output::warn(format_args!(
                "the stream {name:?} removes the restored messages that are older than its `--keep`"
            ));
        }
        if !end.is_unfinished {
            return Ok(());
        }
        output::note("the node is still connecting the sessions with their topics");
    }
}

/// Describes the effect of a full restore.
fn full_outcome(all: &Totals, added: &Restored) -> String {
    let skipped = [(added.skipped_sessions, "session"), (added.skipped_messages, "message")];
    let skipped: Vec<_> = skipped.into_iter().filter(|(n, _)| *n > 0).map(|(n, what)| count(n, what)).collect();
    match skipped.is_empty() {
        true => format!("restored {}", content(all)),
        false => format!("skipped {} and restored the rest of {}", list(&skipped), content(all)),
    }
}

/// Describes the effect of a partial restore, which has sent the `selected` records.
fn outcome(selected: &Totals, added: Option<&Restored>) -> Result<String, CliError> {
    let Some(added) = added else { return Ok(format!("restored whatever was missing of {}", content(selected))) };
    // The API reports the counts under the names that they have in a backup file.
    let totals: Totals = read(serde_json::to_value(added)?)?;
    let (data, settings) = (
        (totals != Totals::default()).then(|| content(&totals)),
        (added.settings > 0).then(|| count(added.settings, "tenant setting")),
    );
    let done = match data.into_iter().chain(settings).collect::<Vec<_>>() {
        parts if parts.is_empty() => "nothing was changed".to_owned(),
        parts => format!("restored {}", parts.join(", and ")),
    };
    Ok(if *selected == Totals::default() && *added == Restored::default() {
        format!("{done}: the backup has no such data")
    } else if totals == *selected {
        done
    } else {
        format!("{done}; the backup has {}, but existing data is never replaced", content(selected))
    })
}

/// Names the users and tokens that a partial restore has added, because an operator may have removed them on purpose.
fn name_logins(verb: &str, added: &Restored) -> Option<String> {
    let kinds = [(added.users, "user", &added.user_names), (added.tokens, "token", &added.token_names)];
    let parts = kinds.into_iter().filter(|(number, ..)| *number > 0).map(|(number, kind, names)| {
        let more = number.saturating_sub(names.len() as u64);
        let more = (more > 0).then(|| format!("{} more", grouped(more)));
        let names: Vec<_> = names.iter().map(|name| format!("{name:?}")).chain(more).collect();
        format!("{} ({})", count(number, kind), list(&names))
    });
    let parts: Vec<_> = parts.collect();
    (!parts.is_empty()).then(|| format!("The restore {verb} {}. Remove any that you had revoked.", list(&parts)))
}

/// Sends records, and returns what they have added, if that is known. Repeats the request for a while if the node can't
/// store them at the moment.
fn put(node: &Node, run: &str, records: Vec<u8>) -> Result<Option<Restored>, CliError> {
    let (path, records) = (format!("/api/v1/restore/{run}"), Bytes::from(records));
    let (begin, mut is_repeated) = (Instant::now(), false);
    loop {
        match node.put_bytes(&path, &records) {
            Err(CliError::Answered { status: 503, why, .. }) if begin.elapsed() < REPEAT_WITHIN => {
                output::note(format_args!("tries again: {why}"));
                thread::sleep(REPEAT_AFTER);
                is_repeated = true;
            }
            result => {
                let mut added = read::<RestoredPart>(result?)?.added;
                added.iter_mut().flat_map(|added| std::mem::take(&mut added.warnings)).for_each(output::warn);
                // A failed attempt may have added some of the records.
                return Ok(added.filter(|_| !is_repeated));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_restore_reports_the_skipped_sessions_of_all_requests() {
        let part = Restored { skipped_sessions: 1, ..Restored::default() };
        let text = full_outcome(&Totals { sessions: 3, ..Totals::default() }, &(part.clone() + part));
        assert!(text.starts_with("skipped 2 sessions and restored the rest of 3 sessions"), "{text}");
    }

    #[test]
    fn the_api_reports_each_count_of_a_backup_under_the_same_name() {
        let names = serde_json::to_value(Restored::default()).unwrap();
        let counts = names.as_object().unwrap().iter().filter(|(_, value)| value.is_u64());
        let ones: Value = counts.map(|(name, _)| (name.clone(), 1)).collect();
        let text = outcome(&Totals::default(), Some(&read(ones).unwrap())).unwrap();
        let expected = "restored 1 session with 1 waiting message, 1 stream with 1 message, 1 retained message, 1 user, \
                        1 ban, 1 token, 1 bridge, 1 cluster ACL and 1 changed balancer, and 1 tenant setting;";
        assert!(text.starts_with(expected), "{text}");
    }

    #[test]
    fn a_limited_number_of_users_and_tokens_is_named() {
        let mut part = Restored::default();
        assert_eq!(name_logins("has added", &part), None);
        (0..600).for_each(|number| part.add_user(&format!("u{number}")));
        let mut added = part.clone() + part;
        added.add_token("ci");
        let text = name_logins("has added", &added).unwrap();
        assert!(text.starts_with(r#"The restore has added 1,200 users ("u0", "u1", "#), "{text}");
        assert!(text.contains(r#""u19" and 1,180 more) and 1 token ("ci")."#), "{text}");
    }
}
