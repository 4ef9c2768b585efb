//! `hermod restore`: brings a backup, or a part of it, into a running cluster.

use super::super::{Access, read};
use super::content;
use super::file::{check, is_stream, read_all};
use super::only::Only;
use crate::node::Node;
use crate::{CliError, output};
use backup_file::{Block, Head, Totals, records};
use bytes::Bytes;
use clap::Args;
use management::model::{Restore, RestoreEnd, ToRestore};
use serde_json::{Value, json};
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

/// Size at which a request is sent. A single message may be larger.
const PART_BYTES: usize = 1 << 20;
/// Time for which a request is repeated if the node can't store its records, for example because the cluster elects a
/// leader.
const REPEAT_WITHIN: Duration = Duration::from_secs(60);
const REPEAT_AFTER: Duration = Duration::from_secs(1);

/// Restore a backup into a new cluster, or a part of it into a running one
///
/// The cluster may have another number of nodes than the one of the backup. The file is checked before anything is
/// stored; a pipe is checked while it is restored. If the command is interrupted, repeat it: it continues.
///
/// Users, bans, tokens and retained messages that the cluster has already are not replaced. If a client has a session
/// already, that one gets the subscriptions and waiting messages of the backup in addition, except for
/// messages that it has or had.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod restore monday.backup
  zstdcat monday.backup.zst | hermod restore -
  hermod restore monday.backup --only 'retained:site/#'
  hermod restore monday.backup --only 'sessions:pump-*' --only users")]
pub struct RestoreArgs {
    /// File with the backup; `-` reads it from standard input
    file: PathBuf,
    /// Add only a part of the backup, also to a cluster with data: `retained:FILTER`, `sessions:PATTERN`,
    /// `users:PATTERN`, `bans` or `tokens`. In a pattern, `*` stands for any text. Can be repeated
    #[arg(long, value_name = "PART")]
    only: Vec<Only>,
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
        if !is_stream(&self.file) {
            check(&self.file)?;
        }
        let node = self.access.node()?;
        let (mut run, mut part, mut sent) = (String::new(), Vec::new(), Totals::default());
        let (_, all) = read_all(&self.file, "restored", |block| {
            match block {
                Block::Head(head) => run = self.begin(&node, head)?,
                Block::Records(block) => self.select(block, &mut part, &mut sent),
                Block::Same(_) | Block::Totals(_) => {}
            }
            if part.len() < PART_BYTES { Ok(()) } else { put(&node, &run, std::mem::take(&mut part)) }
        })?;
        if !part.is_empty() {
            put(&node, &run, part)?;
        }
        loop {
            let end: RestoreEnd = read(node.post(&format!("/api/v1/restore/{run}/end"), &Value::Null)?)?;
            if !end.is_unfinished {
                break;
            }
            output::note("the node is still connecting the sessions with their topics");
        }
        let restored = if self.only.is_empty() { all } else { sent };
        output::line(format_args!("restored {}", content(&restored)))
    }

    /// Begins the restore of a backup, and returns its number.
    fn begin(&self, node: &Node, head: Head) -> Result<String, CliError> {
        let only = self.only.iter().map(|part| part.text().to_owned()).collect();
        let wanted = ToRestore { backup: head.id, at_millis: head.at_millis, only };
        let Restore { run, goes_on } = read(node.post("/api/v1/restore", &json!(wanted))?)?;
        if goes_on {
            output::note("this restore was interrupted before; it continues");
        }
        Ok(run)
    }

    /// Adds the wanted records of a block to `part`. Counts them if they are only a part of the backup.
    fn select(&self, block: Bytes, part: &mut Vec<u8>, totals: &mut Totals) {
        if self.only.is_empty() {
            return part.extend_from_slice(&block);
        }
        // The records were decoded before, when the block was checked.
        for record in records(block).flatten().filter(|it| self.only.iter().any(|only| only.selects(it))) {
            totals.add(&record);
            record.encode_to(part);
        }
    }
}

/// Sends records. Repeats the request for a while if the node can't store them at the moment.
fn put(node: &Node, run: &str, records: Vec<u8>) -> Result<(), CliError> {
    let (path, records) = (format!("/api/v1/restore/{run}"), Bytes::from(records));
    let begin = Instant::now();
    loop {
        match node.put_bytes(&path, &records) {
            Err(CliError::Answered { status: 503, why, .. }) if begin.elapsed() < REPEAT_WITHIN => {
                output::note(format_args!("tries again: {why}"));
                thread::sleep(REPEAT_AFTER);
            }
            result => return result,
        }
    }
}
