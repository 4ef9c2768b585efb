//! Tells operators whether a client of this node may publish or subscribe.

use super::Nodes;
use crate::services::errors::refused;
use base_types::{ClientId, QoS, SubscriptionFilter, TenantId, TopicName};
use management::AskError;
use management::model::{AclAction, AclDecision, AclQuery, AclSource};
use mqtt_auth::{Attempt, Explanation, Principal, RuleText, Source, UserName};

fn attempt(query: &AclQuery) -> Result<Attempt, AskError> {
    let qos = QoS::try_from(query.qos).map_err(|_| refused("qos must be 0, 1 or 2"))?;
    let topic = &query.topic;
    let attempt = match query.action {
        AclAction::Publish => TopicName::new(topic.clone()).map(|topic| Attempt::Publish(topic, qos, query.retain)),
        AclAction::Subscribe if query.retain => return Err(refused("retain applies only to publishing")),
        AclAction::Subscribe => SubscriptionFilter::parse(&topic.clone().into()).map(|it| Attempt::Subscribe(it, qos)),
    };
    attempt.map_err(|error| refused(format!("topic {topic:?}: {error}")))
}

fn principal(query: &AclQuery) -> Result<Principal, AskError> {
    let user = |name: &str| UserName::new(name).ok_or_else(|| refused(format!("{name:?} is not a valid username")));
    let id = query.client_id.as_deref().or(query.user.as_deref()).unwrap_or("anonymous");
    Ok(Principal {
        tenant: query.tenant.clone().map(TenantId::new).transpose().map_err(refused)?.unwrap_or_default(),
        user: query.user.as_deref().map(user).transpose()?,
        client: ClientId::new(id.to_owned()).map_err(refused)?,
        accepted: None,
    })
}

impl Nodes {
    pub(super) fn check_acl(&self, query: &AclQuery) -> Result<AclDecision, AskError> {
        let (client, attempt) = (principal(query)?, attempt(query)?);
        let access = match &query.listener {
            Some(name) if self.listeners.iter().any(|listener| listener.name == *name) => self.node.access.at(name),
            Some(name) => {
                let known = self.listeners.iter().map(|listener| listener.name.as_str()).collect::<Vec<_>>().join(", ");
                return Err(AskError::absent(format!("this node has no listener {name:?}; it has {known}")));
            }
            None => &*self.node.access,
        };
        self.metadata.view().read(|_| Ok(())).map_err(|error| AskError::Failed(error.to_string()))?;
        let client_id = client.client.as_str().to_owned();
        let Explanation { is_allowed, is_certain, source, rule, notes } = access.explain(client, &attempt);
        let source = match source {
            Source::User => AclSource::User,
            Source::Cluster => AclSource::Cluster,
            Source::File => AclSource::File,
            Source::Default => AclSource::Default,
        };
        let (RuleText { number, line, text }, notes) = (rule, notes.into_iter().map(str::to_owned).collect());
        Ok(AclDecision { is_allowed, is_certain, source, number, line, text, client_id, notes })
    }
}
