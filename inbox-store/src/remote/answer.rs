//! Answers the queries of nodes that have no replica of the sessions, while this node leads.

use crate::command;
use crate::coproc::Shared;
use crate::corrupt;
use crate::range::SessionRange;
use crate::remote::query::{self, Changes, Page, Position, Query, RemoteNode};
use base_kv_api::{AnswerFuture, Answerer, KvError};
use bytes::Bytes;
use inbox_api::InboxError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum time that a query for changes waits until there is one.
const NEWS_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of clients in one answer.
const CLIENTS_MAX: usize = if cfg!(test) { 3 } else { 4096 };

fn failed(error: InboxError) -> KvError {
    KvError { doing: "answer a node without a replica of the sessions", cause: error.to_string() }
}

impl Answerer for SessionRange {
    fn answer(self: Arc<Self>, query: Bytes) -> AnswerFuture {
        Box::pin(async move {
            Ok(match Query::decode(query).map_err(corrupt("read a query about sessions"))? {
                Query::Changes { since, remote_node } => self.changes(since, remote_node).await?.encode(),
                Query::List { after } => {
                    self.begin_journal().await?;
                    let range = self.range.lineage();
                    let state = self.shared().state.lock();
                    let position = Position { range, index: state.applied_upto().unwrap_or(0) };
                    let clients = state.list_all(after.as_ref(), CLIENTS_MAX);
                    drop(state);
                    let is_last = clients.len() < CLIENTS_MAX;
                    Page { position, clients, is_last }.encode()
                }
                Query::Fetch { inbox, version, from_seq, max, max_bytes } => {
                    let size = |size| usize::try_from(size).unwrap_or(usize::MAX);
                    match self.fetch(&inbox, version, from_seq, size(max), size(max_bytes)).await {
                        Ok(entries) => query::fetched(Some(&entries)),
                        Err(InboxError::Fenced) => query::fetched(None),
                        Err(error) => return Err(failed(error)),
                    }
                }
                Query::HasSubscription { incarnation, filter } => {
                    query::flag(self.read_subscription(incarnation, &filter)?)
                }
                Query::Subscriptions { after, max } => {
                    let max = usize::try_from(max).unwrap_or(usize::MAX);
                    query::subscriptions(&self.read_subscriptions(after, max)?)
                }
                Query::Left { incarnation, from_seq } => query::left(&self.read_left(incarnation, from_seq)?),
                Query::Finished { incarnations } => query::flags(&self.know_finished(&incarnations)),
                Query::Received { inbox, packet_id } => query::time(self.know_received(&inbox, packet_id)),
                Query::HasWill { version } => query::flag(self.shared().state.lock().has_will(version)),
                Query::Stream(query) => self.answer_stream_query(query).await.map_err(failed)?,
                Query::Given => query::index(self.shared().state.lock().given_at()),
                Query::Spreading => query::spreading(self.shared().state.lock().spreading().as_ref()),
            })
        })
    }
}

impl SessionRange {
    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.handle.shared
    }

    /// Applies a command without effect if this replica has applied none since its start, because changes can be listed
    /// only from a command on.
    async fn begin_journal(&self) -> Result<(), KvError> {
        if self.shared().state.lock().applied_upto().is_none() {
            self.change(command::settle_ended(&[])).await.map_err(failed)?;
        }
        Ok(())
    }

    async fn changes(&self, since: Position, remote_node: Option<RemoteNode>) -> Result<Changes, KvError> {
        self.begin_journal().await?;
        let range = self.range.lineage();
        if range != since.range {
            return Ok(Changes::default());
        }
        let until = Instant::now() + NEWS_WAIT;
        loop {
            let mut news = std::pin::pin!(self.shared().news.notified());
            news.as_mut().enable();
            let now = Instant::now();
            {
                let mut state = self.shared().state.lock();
                // Another node may lead meanwhile, and reports new messages then.
                let remote_node = remote_node.filter(|_| state.leads());
                let Some(changed) = state.changed_after(since.index, CLIENTS_MAX) else {
                    return Ok(Changes::default());
                };
                let has_queued =
                    remote_node.is_some_and(|remote_node| state.has_queued_for(remote_node.node, remote_node.heard));
                if remote_node.is_none() || !changed.clients.is_empty() || has_queued || now >= until {
                    let (number, queued) = remote_node
                        .map(|remote_node| state.take_queued_for(remote_node.node, remote_node.heard, now))
                        .unwrap_or_default();
                    return Ok(Changes {
                        position: Some(Position { range, index: changed.upto }),
                        is_all: changed.is_all,
                        clients: changed.clients.iter().map(|client| state.listed(client)).collect(),
                        number,
                        queued: queued.into_iter().map(|(client, version)| ((*client).clone(), version)).collect(),
                    });
                }
            }
            // When the time is over, the answer has only the present position.
            let _ = timeout_at(until, news).await;
        }
    }
}
