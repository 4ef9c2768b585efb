//! Handles UNSUBSCRIBE: removes subscriptions and their routes.

use super::Shard;
use super::ask::Asked;
use super::connection::Conn;
use super::subscribe_order::Turn;
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use base_types::{ClientKey, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::Route;
use inbox_api::{InboxError, SessionVersion};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, OpId, UnsubscribeOutcome};
use std::rc::Rc;
use tracing::debug;

impl Shard {
    pub(super) fn unsubscribe(self: &Rc<Self>, conn: &mut Conn, op: OpId, filters: Vec<SubscriptionFilter>) {
        if conn.is_asking() {
            self.ask_first(conn, Asked::Unsubscribe(op, filters));
        } else {
            self.unsubscribe_now(conn, op, filters);
        }
    }

    pub(super) fn unsubscribe_now(self: &Rc<Self>, conn: &mut Conn, op: OpId, filters: Vec<SubscriptionFilter>) {
        let is_stored = conn.session.has_inbox();
        let turn = conn.subscriptions.begin(filters.iter().filter(|_| is_stored));
        let existed = filters.iter().map(|filter| conn.subscriptions.filters.remove(&*filter.to_text())).collect();
        if let Some(rare) = &mut conn.rare {
            filters.iter().for_each(|filter| rare.reviewed.remove(filter));
        }
        conn.stop_unsubscribed(self.node.clock.now());
        if conn.session.has_inbox()
            && let Some(inbox) = conn.inbox()
        {
            self.unsubscribe_inbox((conn.me, turn), inbox, op, filters);
        } else {
            self.unsubscribe_live(conn, turn, op, &filters, existed);
        }
    }

    fn unsubscribe_live(
        self: &Rc<Self>,
        conn: &Conn,
        mut turn: Turn,
        op: OpId,
        filters: &[SubscriptionFilter],
        existed: Vec<bool>,
    ) {
        let outcomes = existed.into_iter().map(outcome).collect();
        let committed = {
            let mut live = self.node.live_write();
            let mut routes = Vec::new();
            for filter in filters {
                if live.remove(&conn.identity.tenant.id, filter, conn.me).last {
                    routes.push(filter.detached());
                }
            }
            self.node.routes.remove(&conn.identity.tenant.id, routes)
        };
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            // The subscription is removed even if its route remains: a route without a subscriber is harmless.
            drop(committed.await);
            turn.wait().await;
            shard.unsubscribed(me, op, outcomes);
        });
    }

    fn unsubscribe_inbox(
        self: &Rc<Self>,
        (me, mut turn): (SessionRef, Turn),
        (id, version): (ClientKey, SessionVersion),
        op: OpId,
        filters: Vec<SubscriptionFilter>,
    ) {
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            let filters: Vec<_> = filters.iter().map(SubscriptionFilter::detached).collect();
            let route = |filter: &SubscriptionFilter| {
                Route::to_inbox(id.clone(), version.into(), filter.clone(), SubscriptionOptions::default())
            };
            let routes = filters.iter().map(route).collect();
            turn.may_commit().await;
            // The stored session is changed first, because its store knows whether this connection still owns the
            // session. Also, a route that remains only costs superfluous messages, while a missing route would lose
            // wanted ones.
            let removed = match shard.node.inbox.unsubscribe(&id, version, filters.clone()).await {
                Err(InboxError::Fenced) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Ok(existed) => shard.node.dist.remove(routes).await.map(|()| existed).map_err(|e| e.to_string()),
                Err(error) => Err(error.to_string()),
            };
            let outcomes = match removed {
                Ok(existed) => existed.into_iter().map(outcome).collect(),
                Err(error) => {
                    debug!(client = %id.client, error, "refused UNSUBSCRIBE: the change could not be committed");
                    vec![UnsubscribeOutcome::Refused(ReasonCode::UnspecifiedError); filters.len()]
                }
            };
            turn.wait().await;
            shard.unsubscribed(me, op, outcomes);
        });
    }

    fn unsubscribed(self: &Rc<Self>, me: SessionRef, op: OpId, outcomes: Vec<UnsubscribeOutcome>) {
        if let Some(conn) = self.find(me) {
            conn.borrow_mut().subscriptions.end();
        }
        let refusal = outcomes.iter().find_map(|outcome| match outcome {
            UnsubscribeOutcome::Refused(reason) => Some(*reason),
            UnsubscribeOutcome::Removed | UnsubscribeOutcome::NotFound => None,
        });
        self.answer_operator(me, op, refusal);
        self.dispatch(me, Event::UnsubscribeDone(op, outcomes));
    }
}

fn outcome(existed: bool) -> UnsubscribeOutcome {
    if existed { UnsubscribeOutcome::Removed } else { UnsubscribeOutcome::NotFound }
}
