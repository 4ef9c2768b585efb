//! Finds events and the steps of traces for operators, also those of nodes that are gone.

use super::Nodes;
use super::incidents::of_events;
use crate::services::errors::refused;
use crate::services::history::{self, READ_MAX};
use base_task::isolated;
use base_types::TenantId;
use hermod_data_path::records::events::combined;
use management::model::{Event, EventSearch, OfGoneNodes, Trace, TraceSearch};
use management::{Ask, AskError, Question, ask};
use std::sync::Arc;

impl Nodes {
    /// Begins or continues a trace, and returns its new steps.
    pub(super) fn trace(&self, tenant: &TenantId, search: &TraceSearch) -> Result<Trace, AskError> {
        let mut trace = self.node.trace.ask(tenant, search, self.node.clock.now()).map_err(refused)?;
        trace.steps.iter_mut().for_each(|step| step.at_millis = self.node.date_of(step.at_millis));
        Ok(trace)
    }

    /// Returns the time at which a tenant took over the name of a deleted one, whose events it must not see (P13). A
    /// node that was cut off has served the deleted tenant until it learned of the deletion, which may be later.
    pub(super) fn reused_at(&self, tenant: &TenantId) -> u64 {
        let learned = self.node.events.forgotten_at(tenant).map_or(0, |at| at.0 + 1);
        self.services.tenants.reused_at(tenant).map_or(0, |at| at.0.max(learned))
    }

    /// Limits a search to the time since [`Self::reused_at`].
    pub(super) fn since_reuse(&self, tenant: &TenantId, search: EventSearch) -> EventSearch {
        let reused_at = Some(self.reused_at(tenant)).filter(|at| *at > 0);
        EventSearch { since_millis: search.since_millis.max(reused_at), ..search }
    }

    /// Returns events of this node, the newest first.
    pub(super) async fn events(&self, search: EventSearch) -> Vec<Event> {
        let (node, history) = (Arc::clone(&self.node), Arc::clone(&self.services.history));
        let found = isolated("operator request").spawn_blocking(move || history::find(&node, &history, &search));
        found.await.unwrap_or_default()
    }

    /// Answers a question for the nodes that are gone, from the copies of their journals.
    pub(super) async fn of_gone_nodes(&self, tenant: &TenantId, question: Question) -> Result<OfGoneNodes, AskError> {
        let members = self.membership.as_ref().map(|membership| membership.cluster.members().borrow().clone());
        let is_live = |id: &String| {
            let mut live = members.iter().flat_map(|members| members.nodes.values()).filter(|it| it.state.is_live());
            *id == self.me.id || live.any(|member| member.run.node.to_string() == *id)
        };
        let mut gone = self.services.history.journals.nodes();
        gone.retain(|id| !is_live(id));
        let ids = gone.clone();
        let history = Arc::clone(&self.services.history);
        let events = async move |search: EventSearch| {
            let search = self.since_reuse(tenant, search);
            let found = isolated("operator request").spawn_blocking(move || {
                let mut found: Vec<Arc<Event>> = gone.iter().flat_map(|id| history.events(id, &search)).collect();
                found.sort_by_key(|event| std::cmp::Reverse(event.at_millis));
                (found, search)
            });
            found.await.unwrap_or_default()
        };
        let answer = match question {
            Question::Events(search) => {
                let (found, search) = events(search).await;
                ask::Events::encode(combined(found, &search))?
            }
            Question::Incidents { since_millis } | Question::TenantIncidents { since_millis } => {
                let tenant = matches!(question, Question::TenantIncidents { .. }).then(|| tenant.as_str().to_owned());
                let search = EventSearch { tenant, since_millis: Some(since_millis), ..EventSearch::default() };
                let (found, _) = events(EventSearch { limit: Some(READ_MAX), ..search }).await;
                ask::Incidents::encode(of_events(&found))?
            }
            question => return Err(AskError::Refused(format!("nodes that are gone don't answer {question:?}"))),
        };
        Ok(OfGoneNodes { ids, answer })
    }
}
