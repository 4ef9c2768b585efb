//! Tells operators whether a client of this node may publish or subscribe.

use super::Nodes;
use crate::services::errors::refused;
use base_types::{ClientId, QoS, SubscriptionFilter, TenantId, TopicName, WallMs};
use management::AskError;
use management::model::{AclAction, AclDecision, AclQuery, AclSource};
use mqtt_auth::{Access, Attempt, ClusterUsers, Explanation, Principal, RuleText, Source, StreamReading, UserName};
use stream_api::Subscription;

fn attempt(query: &AclQuery) -> Result<Attempt, AskError> {
    let qos = QoS::try_from(query.qos).map_err(|_| refused("qos must be 0, 1 or 2"))?;
    let (topic, invalid) = (query.topic.clone(), |error| refused(format!("topic {:?}: {error}", query.topic)));
    match query.action {
        AclAction::Publish => Ok(Attempt::Publish(TopicName::new(topic).map_err(invalid)?, qos, query.retain)),
        AclAction::Subscribe if query.retain => Err(refused("retain applies only to publishing")),
        AclAction::Subscribe => {
            let filter = SubscriptionFilter::parse(&topic.into()).map_err(invalid)?;
            Ok(match Subscription::parse(&filter, WallMs(u64::MAX)).transpose().map_err(refused)? {
                Some(it) => Attempt::Read(
                    StreamReading {
                        right: it.right(),
                        originals: it.rights_of_originals(),
                        is_worker: it.group.is_some(),
                    },
                    filter,
                    qos,
                ),
                None => Attempt::Subscribe(filter, qos),
            })
        }
    }
}

fn principal(query: &AclQuery, access: &Access) -> Result<Principal, AskError> {
    let user = |name: &str| UserName::new(name).ok_or_else(|| refused(format!("{name:?} is not a valid username")));
    let is_login = |name: &&str| query.tenant.is_none() && access.tenant_of_login(name).is_some();
    let (tenant, name) = match query.user.as_deref().filter(is_login).and_then(ClusterUsers::split_login) {
        Some((tenant, name)) => (Some(tenant), Some(name)),
        None => (query.tenant.clone().map(TenantId::new).transpose().map_err(refused)?, query.user.as_deref()),
    };
    let id = query.client_id.as_deref().or(name).unwrap_or("anonymous");
    Ok(Principal {
        tenant: tenant.unwrap_or_default(),
        user: name.map(user).transpose()?,
        client: ClientId::new(id.to_owned()).map_err(refused)?,
        accepted: None,
    })
}

impl Nodes {
    pub(super) fn check_acl(&self, query: &AclQuery) -> Result<AclDecision, AskError> {
        let (client, attempt) = (principal(query, &self.node.access)?, attempt(query)?);
        let names: Vec<&str> = self.listeners.iter().map(|listener| listener.name.as_str()).collect();
        let access = match (query.listener.as_deref(), &names[..]) {
            (Some(name), _) if names.contains(&name) => self.node.access.at(name),
            (Some(name), _) => {
                return Err(AskError::absent(format!(
                    "this node has no listener {name:?}; it has {}",
                    names.join(", ")
                )));
            }
            (None, [only]) => self.node.access.at(only),
            (None, [_, _, ..]) if !self.node.access.is_used() => {
                let names = names.join(", ");
                return Err(refused(format!("each listener has its own users or rules, so name one of them: {names}")));
            }
            (None, _) => &*self.node.access,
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
