//! Finds events and the steps of traces for operators, also those of nodes that are gone.

use super::Nodes;
use super::incidents::{self, of_events};
use crate::services::editor::{DELETED, deletion_of};
use crate::services::errors::refused;
use crate::services::history::{self, READ_MAX};
use base_task::isolated;
use base_types::TenantId;
use hermod_data_path::records::events::combined;
use management::model::{Event, EventSearch, Incidents, OfGoneNodes, Trace, TraceSearch};
use management::{Ask, AskError, Question, ask};
use std::sync::Arc;

impl Nodes {
    /// Begins or continues a trace, and returns its new steps.
    pub(super) fn trace(&self, tenant: &TenantId, search: &TraceSearch) -> Result<Trace, AskError> {
        let mut trace = self.node.trace.ask(tenant, search, self.node.clock.now()).map_err(refused)?;
        trace.steps.iter_mut().for_each(|step| step.at_millis = self.node.date_of(step.at_millis));
        Ok(trace)
    }

    /// Hides the events of the other tenants with this name (P13). While a name is not in use, only the cluster's
    /// operators can ask, and they see the deleted tenant's events. The time of the reuse also covers a deletion that
    /// began no generation, because it was interrupted or a node ran 0.3.0.
    pub(super) fn since_reuse(&self, tenant: &TenantId, search: EventSearch) -> EventSearch {
        let is_deleted = self.metadata.view().cached_row(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED);
        // Searches in all tenants name the default one, which can't be deleted.
        if is_deleted || *tenant == TenantId::default() {
            return search;
        }
        let since_millis = search.since_millis.max(self.services.tenants.reused_at(tenant).map(|at| at.0));
        EventSearch { generation: Some(self.node.tenants.generation(tenant)), since_millis, ..search }
    }

    /// Returns the incidents of a tenant on this node since a time.
    pub(super) fn tenant_incidents(&self, tenant: &TenantId, since_millis: u64) -> Incidents {
        let own = self.since_reuse(tenant, EventSearch { since_millis: Some(since_millis), ..EventSearch::default() });
        incidents::since(&self.node, Some(tenant), own.generation, own.since_millis.unwrap_or(since_millis))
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
