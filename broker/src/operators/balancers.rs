//! Shows and changes the balancers, which place the replicas of the stores. A node without a cluster has none.

use super::Nodes;
use crate::cluster::{AgreeError, BalancerChangeError, Control};
use crate::services::errors::not_agreed;
use axum::http::StatusCode;
use management::AskError;
use management::model::{Balancer, Balancers, ChangedBalancer, Decision, Named};
use node_config::plain_option;
use serde_json::{Map, Value};
use std::sync::Arc;

impl Nodes {
    /// Returns the balancers of all stores, and the decisions of the balancers on this node, the newest first.
    pub(super) fn balancers(&self) -> Balancers {
        let controls = self.controls().iter();
        let mut decisions: Vec<Decision> = controls.clone().flat_map(|control| control.decisions()).collect();
        decisions.iter_mut().for_each(|decision| decision.node.clone_from(&self.me.name));
        decisions.sort_by_key(|decision| std::cmp::Reverse(decision.at_millis));
        Balancers { balancers: controls.flat_map(|control| control.balancers()).collect(), decisions }
    }

    /// Returns the balancer that a request names.
    pub(super) fn balancer(&self, named: &Named) -> Result<Balancer, AskError> {
        self.control_of(named)?.policies().find(&named.balancer_factory_class).map_err(AskError::absent)
    }

    /// Changes a balancer of a store on all nodes.
    pub(super) async fn change_balancer(
        &self,
        named: &Named,
        enabled: Option<bool>,
        mut options: Map<String, Value>,
    ) -> Result<ChangedBalancer, AskError> {
        options.iter_mut().try_for_each(|(name, value)| plain_option(name, value)).map_err(AskError::Refused)?;
        let (control, membership) = (self.control_of(named)?, self.membership.as_ref().ok_or_else(no_balancers)?);
        let store = control.store();
        let balancer = control.policies().may_change(&named.balancer_factory_class, enabled, &options);
        let balancer = balancer.map_err(|error| match error {
            BalancerChangeError::Unknown { .. } => AskError::absent(error),
            error => AskError::Refused(error.to_string()),
        })?;
        let changed = membership.balancer_changes.change(store, &balancer, enabled, options).await;
        changed.map_err(|error| match error {
            AgreeError::Conflict => AskError::conflict(error),
            AgreeError::Unconfirmed(_) => AskError::Status(StatusCode::REQUEST_TIMEOUT, error.to_string()),
            error => not_agreed(error),
        })?;
        Ok(ChangedBalancer { store: store.to_owned(), balancer })
    }

    /// Returns the store whose balancer a request names.
    fn control_of(&self, named: &Named) -> Result<&Arc<Control>, AskError> {
        if named.store_name.is_empty() || named.balancer_factory_class.is_empty() {
            let why = "name a store and a balancer in the headers store_name and balancer_factory_class";
            return Err(AskError::Refused(why.to_owned()));
        }
        let store = self.store_of(named)?;
        self.control(store).ok_or_else(no_balancers)
    }
}

fn no_balancers() -> AskError {
    AskError::absent("this node runs without a cluster (clusterConfig), so it has no balancers")
}
