//! Answers the questions of nodes that have no replica of the sessions, while this node leads.

use crate::command;
use crate::coproc::Shared;
use crate::corrupt;
use crate::range::SessionRange;
use crate::remote::question::{self, Changes, Guest, Page, Position, Question};
use base_kv_api::{AnswerFuture, Answerer, KvError};
use bytes::Bytes;
use inbox_api::InboxError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// Maximum time that a question for changes waits until there is one.
const NEWS_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of clients in one answer.
const CLIENTS_MAX: usize = if cfg!(test) { 3 } else { 4096 };

fn failed(error: InboxError) -> KvError {
    KvError { doing: "answer a node without a replica of the sessions", cause: error.to_string() }
}

impl Answerer for SessionRange {
    fn answer(self: Arc<Self>, question: Bytes) -> AnswerFuture {
        Box::pin(async move {
            Ok(match Question::decode(question).map_err(corrupt("read a question about sessions"))? {
                Question::Changes { since, guest } => self.changes(since, guest).await?.encode(),
                Question::List { after } => {
                    self.begin_journal().await?;
                    let range = self.range.history();
                    let state = self.shared().state.lock();
                    let position = Position { range, index: state.applied_upto().unwrap_or(0) };
                    let clients = state.list_all(after.as_ref(), CLIENTS_MAX);
                    drop(state);
                    let is_last = clients.len() < CLIENTS_MAX;
                    Page { position, clients, is_last }.encode()
                }
                Question::Fetch { inbox, version, from_seq, max, max_bytes } => {
                    let size = |size| usize::try_from(size).unwrap_or(usize::MAX);
                    match self.fetch(&inbox, version, from_seq, size(max), size(max_bytes)).await {
                        Ok(entries) => question::fetched(Some(&entries)),
                        Err(InboxError::Fenced) => question::fetched(None),
                        Err(error) => return Err(failed(error)),
                    }
                }
                Question::HasSubscription { incarnation, filter } => {
                    question::flag(self.read_subscription(incarnation, &filter)?)
                }
                Question::Subscriptions { after, max } => {
                    let max = usize::try_from(max).unwrap_or(usize::MAX);
                    question::subscriptions(&self.read_subscriptions(after, max)?)
                }
                Question::Left { incarnation, from_seq } => question::left(&self.read_left(incarnation, from_seq)?),
                Question::Finished { incarnations } => question::flags(&self.know_finished(&incarnations)),
                Question::Received { inbox, packet_id } => question::time(self.know_received(&inbox, packet_id)),
                Question::HasWill { version } => question::flag(self.shared().state.lock().has_will(version)),
                Question::Spreading => question::spreading(self.shared().state.lock().spreading().as_ref()),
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

    async fn changes(&self, since: Position, guest: Option<Guest>) -> Result<Changes, KvError> {
        self.begin_journal().await?;
        let range = self.range.history();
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
                let guest = guest.filter(|_| state.leads());
                let Some(changed) = state.changed_after(since.index, CLIENTS_MAX) else {
                    return Ok(Changes::default());
                };
                let has_queued = guest.is_some_and(|guest| state.has_queued_for(guest.node, guest.heard));
                if guest.is_none() || !changed.clients.is_empty() || has_queued || now >= until {
                    let (number, queued) =
                        guest.map(|guest| state.take_queued_for(guest.node, guest.heard, now)).unwrap_or_default();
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
