//! Reads sessions on other nodes for a backup. If the sessions are spread over several ranges, or if the node that
//! makes the backup has no replica of them, the nodes that lead the ranges read them.
//!
//! Each of these nodes makes a snapshot, and keeps it until the node that makes the backup falls silent.

use super::convert::record;
use super::pace::Pace;
use super::{Backups, failed};
use crate::cluster::Membership;
use crate::services::peers;
use backup_file::{Record, records};
use base_kv_api::{KvError, Visit};
use base_types::NodeId;
use base64ct::{Base64, Encoding};
use futures_util::future::join_all;
use inbox_store::RangeChoice;
use management::AskError;
use management::ask;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Length at which a block of records is complete.
const BLOCK: usize = 128 << 10;
/// Time without a request after which a node gives up its snapshot.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Attempts to read a block from a node that does not answer.
const TRIES: usize = 3;

/// Snapshots of this node that other nodes read, by the number of the backup.
#[derive(Default)]
pub(super) struct Exports(Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<Export>>>>);

struct Export {
    blocks: mpsc::Receiver<Result<Vec<u8>, KvError>>,
    /// Number of the latest block, and the block itself, in case that the answer was lost.
    latest: (u64, Option<String>),
    used: Instant,
}

impl Export {
    /// Returns the block with this number in base64, or `None` after the last one.
    async fn block(&mut self, number: u64) -> Result<Option<String>, AskError> {
        self.used = Instant::now();
        if number == self.latest.0 + 1 {
            let block = self.blocks.recv().await.transpose().map_err(|error| AskError::Failed(error.to_string()))?;
            self.latest = (number, block.map(|block| Base64::encode_string(&block)));
        }
        if number == self.latest.0 { Ok(self.latest.1.clone()) } else { Err(absent()) }
    }
}

fn absent() -> AskError {
    AskError::absent("this node has no sessions for this backup: nobody has read them for a minute")
}

impl Backups {
    /// Makes a snapshot of the sessions in the ranges that this node leads, for a backup that another node makes. With
    /// `replicas`, reads the ranges with these numbers instead, without quorum. Returns the indices of the ranges.
    pub(crate) async fn open_sessions(
        &self,
        backup: String,
        replicas: Option<Vec<u64>>,
        with_streams: bool,
    ) -> Result<Vec<usize>, AskError> {
        if replicas.is_none() {
            self.node.inbox.linearize().await.map_err(|error| AskError::Failed(error.to_string()))?;
        }
        let (out, blocks) = mpsc::channel(2);
        let (begin, begun) = oneshot::channel();
        let node = Arc::clone(&self.node);
        base_task::isolated("backup").spawn_blocking(move || {
            let mut begin = Some(begin);
            let choice = replicas.as_deref().map_or(RangeChoice::Led, RangeChoice::Numbered);
            let read = node.inbox.snapshot(choice, &mut |sessions| {
                // The backup then lacks these ranges, and tries again. Without quorum, waiting would not help.
                if replicas.is_none() && sessions.has_left_messages()? {
                    return Ok(());
                }
                begin.take().into_iter().for_each(|begin| _ = begin.send(sessions.ranges()));
                let (mut pace, mut block) = (Pace::default(), Vec::new());
                let mut send = |block: &mut Vec<u8>| {
                    pace.rest();
                    let sent = out.blocking_send(Ok(std::mem::take(block)));
                    pace.go_on();
                    if sent.is_ok() { Visit::More } else { Visit::Enough }
                };
                sessions.each(with_streams, &mut |part| {
                    if let Some(record) = record(part, &node) {
                        record.encode_to(&mut block);
                    }
                    if block.len() < BLOCK { Visit::More } else { send(&mut block) }
                })?;
                if !block.is_empty() {
                    send(&mut block);
                }
                Ok(())
            });
            if let Err(error) = read {
                // If the receiver is gone, nobody needs the reason.
                drop(out.blocking_send(Err(error)));
            }
        });
        let ranges = begun.await.map_err(|_| AskError::Failed("the sessions can't be read".to_owned()))?;
        let export = Export { blocks, latest: (0, None), used: Instant::now() };
        self.exports.0.lock().insert(backup.clone(), Arc::new(tokio::sync::Mutex::new(export)));
        base_task::isolated("backup").spawn(drop_when_idle(Arc::clone(&self.exports), backup));
        Ok(ranges)
    }

    /// Returns a block of the sessions that this node reads for a backup.
    pub(crate) async fn read_sessions(&self, backup: &str, number: u64) -> Result<Option<String>, AskError> {
        let export = self.exports.0.lock().get(backup).cloned().ok_or_else(absent)?;
        export.lock().await.block(number).await
    }
}

/// Gives up a snapshot that nobody has read for a while.
async fn drop_when_idle(exports: Arc<Exports>, backup: String) {
    loop {
        tokio::time::sleep(IDLE_MAX).await;
        let Some(export) = exports.0.lock().get(&backup).cloned() else { return };
        if export.lock().await.used.elapsed() >= IDLE_MAX {
            exports.0.lock().remove(&backup);
            return;
        }
    }
}

/// Keeps the snapshots on other nodes while they wait for their turn. Never returns.
async fn keep(membership: Arc<Membership>, nodes: Vec<NodeId>, backup: String) {
    // No block has the number 0, so the request only counts as a use.
    let question = ask::ReadSessions { backup, number: 0 };
    loop {
        tokio::time::sleep(IDLE_MAX / 3).await;
        join_all(nodes.iter().map(|node| peers::ask(&*membership.rpc, *node, question.clone()))).await;
    }
}

/// Snapshots on other nodes, for a backup that this node makes.
#[derive(Default)]
pub(super) struct Elsewhere {
    backup: String,
    membership: Option<Arc<Membership>>,
    /// Nodes with snapshots, and the indices of their ranges.
    nodes: Vec<(NodeId, Vec<usize>)>,
    /// Ends the task that keeps the snapshots.
    _keeper: Option<DropGuard>,
}

impl Elsewhere {
    /// Lets all other nodes make snapshots of the sessions in the ranges that they lead.
    pub(super) async fn open(membership: Option<&Arc<Membership>>, backup: &str, with_streams: bool) -> Self {
        let Some(membership) = membership else { return Self::default() };
        let members = membership.cluster.members().borrow().clone();
        let opened = members.live_peers().map(async |member| {
            let (rpc, node, backup) = (&*membership.rpc, member.run.node, backup.to_owned());
            let ranges = match with_streams {
                true => peers::ask(rpc, node, ask::OpenSessionsAndStreams { backup }).await.ok()?,
                false => peers::ask(rpc, node, ask::OpenSessions { backup }).await.ok()?,
            };
            (!ranges.is_empty()).then_some((member.run.node, ranges))
        });
        Self::keeping(membership, backup, join_all(opened).await.into_iter().flatten().collect())
    }

    /// Lets other nodes make snapshots of their replicas of the `chosen` ranges. Returns `None` if one of them fails.
    pub(super) async fn open_replicas(
        membership: Option<&Arc<Membership>>,
        backup: &str,
        with_streams: bool,
        chosen: BTreeMap<NodeId, Vec<u64>>,
    ) -> Option<Self> {
        let Some(membership) = membership else { return Some(Self::default()) };
        let opened = chosen.into_iter().map(async |(node, ranges)| {
            let (count, question) =
                (ranges.len(), ask::OpenReplicas { backup: backup.to_owned(), ranges, with_streams });
            let opened = peers::ask(&*membership.rpc, node, question).await.ok()?;
            (opened.len() == count).then_some((node, opened))
        });
        Some(Self::keeping(membership, backup, join_all(opened).await.into_iter().collect::<Option<_>>()?))
    }

    /// Keeps the snapshots that `nodes` have made.
    fn keeping(membership: &Arc<Membership>, backup: &str, nodes: Vec<(NodeId, Vec<usize>)>) -> Self {
        let keeper = CancellationToken::new();
        let keeping = keep(Arc::clone(membership), nodes.iter().map(|(node, _)| *node).collect(), backup.to_owned());
        base_task::isolated("backup").spawn(keeper.clone().run_until_cancelled_owned(keeping));
        let (backup, membership) = (backup.to_owned(), Some(Arc::clone(membership)));
        Self { backup, membership, nodes, _keeper: Some(keeper.drop_guard()) }
    }

    /// Returns whether no other node reads sessions for the backup.
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns whether the ranges here and on the other nodes are all of `count` ranges, and none is there twice.
    pub(super) fn completes(&self, here: Vec<usize>, count: usize) -> bool {
        let mut all = here;
        all.extend(self.nodes.iter().flat_map(|(_, ranges)| ranges));
        all.sort_unstable();
        all.into_iter().eq(0..count)
    }

    /// Passes all records from the other nodes to `each`, until it returns [`Visit::Enough`]. Blocks.
    pub(super) fn each(&self, runtime: &Handle, each: &mut dyn FnMut(Record) -> Visit) -> Result<(), KvError> {
        for (node, _) in &self.nodes {
            for number in 1.. {
                let Some(block) = runtime.block_on(self.block(*node, number)).map_err(failed)? else { break };
                for record in records(block.into()) {
                    if each(record.map_err(failed)?) == Visit::Enough {
                        return Ok(());
                    }
                }
            }
        }
        Ok(())
    }

    async fn block(&self, node: NodeId, number: u64) -> Result<Option<Vec<u8>>, AskError> {
        let Some(membership) = &self.membership else { return Ok(None) };
        let question = ask::ReadSessions { backup: self.backup.clone(), number };
        let mut answer = Err(absent());
        for _ in 0..TRIES {
            answer = peers::ask(&*membership.rpc, node, question.clone()).await;
            if !matches!(answer, Err(AskError::Away(_))) {
                break;
            }
        }
        let bytes = answer?.map(|block| Base64::decode_vec(&block)).transpose();
        bytes.map_err(|error| AskError::Failed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_range_is_read_on_exactly_one_node() {
        let nodes = vec![(NodeId(1), vec![3, 0]), (NodeId(2), vec![1])];
        let elsewhere = Elsewhere { nodes, ..Elsewhere::default() };
        assert!(elsewhere.completes(vec![2], 4));
        assert!(
            !elsewhere.completes(vec![2], 5) && !elsewhere.completes(vec![], 4) && !elsewhere.completes(vec![2, 3], 4)
        );
        assert!(Elsewhere::default().completes(vec![0], 1) && !Elsewhere::default().completes(vec![], 1));
    }

    #[tokio::test]
    async fn a_block_is_read_again_if_its_answer_was_lost() {
        let (out, blocks) = mpsc::channel(9);
        for block in ["one", "two"] {
            out.send(Ok(block.into())).await.unwrap();
        }
        drop(out);
        let mut export = Export { blocks, latest: (0, None), used: Instant::now() };
        let encoded = |text: &str| Ok(Some(Base64::encode_string(text.as_bytes())));
        assert_eq!(export.block(1).await, encoded("one"));
        assert_eq!(export.block(1).await, encoded("one"));
        assert_eq!(export.block(2).await, encoded("two"));
        assert!(export.block(1).await.is_err());
        assert_eq!((export.block(3).await, export.block(3).await), (Ok(None), Ok(None)));
    }
}
