//! Explains a decision to operators. The answer comes from the [`Permissions`] that a connection would get.

use super::{Access, Anonymous};
use crate::certificate::Certificate;
use crate::http_service::HttpService;
use crate::permissions::{Entry, Origin, is_reserved};
use crate::{
    Permissions, Principal, ProviderKind, Rights, RuleText, Source, Standing, StreamDenial, StreamReading, Subscribing,
};
use base_types::{ClientId, QoS, SubscriptionFilter, TenantId, TopicName};

/// Action that a client might try.
#[derive(Clone, Debug)]
pub enum Attempt {
    /// A PUBLISH or will, with its QoS and RETAIN flag.
    Publish(TopicName, QoS, bool),
    /// A subscription, with its QoS.
    Subscribe(SubscriptionFilter, QoS),
    /// A subscription to a stream, with its QoS.
    Read(StreamReading, SubscriptionFilter, QoS),
}

/// Decision about an [`Attempt`], with its reason.
#[derive(Clone, Debug)]
pub struct Explanation {
    /// Whether the rules that this node knows allow the attempt.
    pub is_allowed: bool,
    /// False if a JWT or a service can overrule the decision.
    pub is_certain: bool,
    /// Set of rules that decides.
    pub source: Source,
    /// Rule or default that decides.
    pub rule: RuleText,
    /// Limits of the answer.
    pub notes: Vec<&'static str>,
}

impl Access {
    /// Explains what would happen if a client connected to this listener and made an attempt. A subscription to a
    /// single topic counts as denied if it is accepted but would receive nothing.
    #[must_use]
    pub fn explain(&self, mut client: Principal, attempt: &Attempt) -> Explanation {
        let mut notes = Vec::new();
        if !self.listeners.is_empty() {
            notes.push("listeners with their own users or rules may decide differently");
        }
        if self.providers.is_empty() && client.user.take().is_some() {
            notes.push("usernames are not checked here, so the client counts as anonymous");
        }
        if self.user_is_client_id
            && let Some(id) = client.user.as_ref().and_then(|user| ClientId::new(user.as_bytestring().clone()).ok())
        {
            client.client = id;
            notes.push("the username replaces the client id (userIsClientId)");
        }
        let shared = self.shared_rules().ok_or("this node can't read the cluster's rules, so no client may connect");
        let known = shared.and_then(|shared| Ok((shared, self.expected_rights(&client, &mut notes)?)));
        let (shared, rights) = match known {
            Ok(known) => known,
            Err(why) => {
                let (source, rule) = (Source::Default, why.into());
                return Explanation { is_allowed: false, is_certain: true, source, rule, notes };
            }
        };
        let is_listed = rights.is_some();
        let rights = rights.unwrap_or_default();
        let refusal = shared.refusal(&rights, &client);
        let (is_allowed, origin) = match refusal {
            Some(_) => (false, refusal),
            None => decide(&shared.permissions(&rights, &client, 0), attempt, &mut notes),
        };
        let rule = origin.and_then(|origin| {
            let rules = match (origin.source, &rights) {
                (Source::User, Rights::Rules(rules)) => Some(rules),
                (Source::Cluster, _) => shared.cluster.as_ref(),
                (Source::File, _) => shared.file.as_ref(),
                (Source::User | Source::Default, _) => None,
            };
            Some((origin.source, rules?.describe(origin.rule)?))
        });
        let shut_out =
            || (Source::File, "the Dynamic Security file disables the user, or has another client id".into());
        let (source, rule) = rule
            .or_else(|| self.shuts_out(&client).then(shut_out))
            .unwrap_or_else(|| (Source::Default, default(attempt, is_allowed, &rights).into()));
        let is_certain =
            is_listed || refusal.is_some() || matches!(attempt, Attempt::Publish(topic, ..) if is_reserved(topic));
        Explanation { is_allowed, is_certain, source, rule, notes }
    }

    /// Returns the rights that a login would give, or `None` if they depend on the credentials. Fails with the reason
    /// why the client can't log in.
    fn expected_rights(
        &self,
        client: &Principal,
        notes: &mut Vec<&'static str>,
    ) -> Result<Option<Rights>, &'static str> {
        if client.user.is_none() {
            match self.anonymous {
                _ if client.tenant != TenantId::default() => return Err("anonymous clients use the default tenant"),
                Anonymous::Never => return Err("anonymous clients may not connect (allowAnonymous)"),
                Anonymous::OnlyLocal => notes.push("only local clients may connect anonymously"),
                Anonymous::Always => {}
            }
            return Ok(Some(if let Standing::Listed(rights) = self.standing(client) { rights } else { Rights::Node }));
        }
        let (mut listed, mut has_certificates, mut has_list) = (None, false, true);
        for (name, provider) in &self.providers {
            match provider.standing(client) {
                // It lists every name, also those that other providers have rules for.
                Standing::Listed(_) if name == Certificate::NAME => has_certificates = true,
                Standing::Listed(rights) => listed = listed.or(Some(rights)),
                // The service decides about every password, so no later provider is asked.
                Standing::NoList if name == HttpService::NAME => {
                    has_list = false;
                    break;
                }
                Standing::NoList => has_list = false,
                Standing::Unknown => {}
            }
        }
        if has_certificates && matches!(listed, Some(Rights::Rules(_))) {
            notes.push("the user's own rules don't apply to a client that authenticates with a certificate alone");
        }
        if !has_list {
            notes.push("a JWT or an HTTP service can give this user other rules, which are unknown until it connects");
        }
        match listed {
            None if has_list && has_certificates => Ok(Some(Rights::Node)),
            None if has_list => Err("no authentication provider knows this user"),
            rights => Ok(rights),
        }
    }
}

fn decide(permissions: &Permissions, attempt: &Attempt, notes: &mut Vec<&'static str>) -> (bool, Option<Origin>) {
    let rules = permissions.rules();
    match attempt {
        Attempt::Publish(topic, qos, retain) => {
            let entry = rules.filter(|_| !is_reserved(topic)).and_then(|rules| rules.publishing(topic, *qos, *retain));
            (permissions.may_publish(topic, *qos, *retain), entry.map(Entry::origin))
        }
        Attempt::Read(stream, filter, qos) => {
            let (is_allowed, origin) = decide(permissions, &Attempt::Subscribe(filter.clone(), *qos), notes);
            notes.push(match permissions.stream_denial(stream, filter, *qos).filter(|_| is_allowed) {
                None => return (is_allowed, origin),
                Some(StreamDenial::Stream) => "the client also needs permission to subscribe to $stream/NAME",
                Some(StreamDenial::Original) => "a copy needs a rule that names it, or permission for its original",
                Some(StreamDenial::Filter) => "a worker needs permission for every topic that its filter matches",
            });
            (false, None)
        }
        Attempt::Subscribe(filter, qos) => {
            let Some(rules) = rules else { return (true, None) };
            let (subscribing, origin) = rules.subscribing(filter, *qos);
            if subscribing == (Subscribing::Allowed { check_each: true }) {
                match TopicName::new(filter.topic_filter().as_str().to_owned()) {
                    Ok(topic) if permissions.may_receive(&topic) => {}
                    Ok(topic) => {
                        notes.push("the subscription is accepted, but receives no messages");
                        return (false, rules.receiving(&topic).map(Entry::origin));
                    }
                    Err(_) => notes.push("the client receives only the matching topics that it may read"),
                }
            }
            (subscribing != Subscribing::Denied, origin)
        }
    }
}

/// Describes the default that applies if no rule decides.
fn default(attempt: &Attempt, is_allowed: bool, rights: &Rights) -> &'static str {
    match (attempt, rights) {
        _ if is_allowed => "neither the cluster nor a file has rules",
        (Attempt::Publish(topic, ..), _) if is_reserved(topic) => "no client may publish to $SYS, $share or $oshare",
        (_, Rights::Rules(own)) if !own.ask_node() => "only the user's own rules apply, and none of them allows this",
        (Attempt::Publish(_, _, true), _) => "no rules allow both publishing to this topic and retaining",
        (Attempt::Publish(..), _) => "no rule allows publishing to this topic",
        (Attempt::Subscribe(..), _) => "no rule allows subscribing to the whole filter",
        (Attempt::Read(..), _) => "no rules allow reading this stream with this filter",
    }
}
