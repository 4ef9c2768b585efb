//! Authorizes the wills of clients that no provider lists, such as those with a JWT. Their usernames don't tell which
//! rules apply, so that is determined at CONNECT and stored with the will.

use super::Access;
use crate::certificate::Certificate;
use crate::{Permissions, Principal, Provider, ProviderKind, Rights, Standing};
use base_types::Message;
use std::sync::Arc;

/// Topic rules that apply to the will of a client that no provider lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WillRules {
    /// The client's own rules allow the will, and take precedence over all others.
    Own,
    /// A service allows the will, unless the cluster's rules deny it.
    Service,
    /// The cluster's rules and the rules file decide.
    Shared,
}

fn has_no_list((name, provider): &(String, Arc<dyn Provider>), client: &Principal) -> bool {
    match provider.standing(client) {
        Standing::NoList => true,
        Standing::Listed(_) => name == Certificate::NAME,
        Standing::Unknown => false,
    }
}

fn allows(permissions: &Permissions, will: &Message) -> bool {
    permissions.may_connect() && permissions.may_publish(&will.topic, will.qos, will.retain)
}

impl Access {
    /// Returns the rules for the will of a connected client, or `None` if [`Self::of_stored`] can find them later.
    #[must_use]
    pub fn will_rules(&self, client: &Principal, will: &Message) -> Option<WillRules> {
        let accepted = client.accepted.as_ref().filter(|accepted| accepted.user.is_none())?;
        let access = self.of(client);
        if !has_no_list(access.providers.get(accepted.provider?)?, client) {
            return None;
        }
        Some(match &accepted.rights {
            Rights::Node => WillRules::Shared,
            Rights::Ask(_) => WillRules::Service,
            Rights::Rules(rules) => {
                let own = rules.entries(client.client.as_str(), client.user.as_deref());
                let is_undecided = own.publishing(&will.topic, will.qos, will.retain).is_none();
                let is_shared = is_undecided && access.allows_will_here(client, WillRules::Shared, will);
                if is_shared { WillRules::Shared } else { WillRules::Own }
            }
        })
    }

    /// Returns whether `rules` now allow a will, at any listener that its client may have used.
    #[must_use]
    pub fn allows_will(&self, client: &Principal, rules: WillRules, will: &Message) -> bool {
        let could_log_in = |access: &&Self| access.providers.iter().any(|provider| has_no_list(provider, client));
        let mut listeners: Vec<&Self> = self.everywhere().filter(could_log_in).collect();
        // The provider may be configured only on the client's node.
        if listeners.is_empty() {
            listeners.push(self);
        }
        listeners.iter().any(|access| access.allows_will_here(client, rules, will))
    }

    fn allows_will_here(&self, client: &Principal, rules: WillRules, will: &Message) -> bool {
        let Some(shared) = self.shared_rules() else { return false };
        match rules {
            WillRules::Own => shared.refusal(&Rights::Node, client).is_none(),
            WillRules::Service => allows(&shared.beside_service(client, self.generation()), will),
            WillRules::Shared => allows(&shared.permissions(&Rights::Node, client, self.generation()), will),
        }
    }
}
