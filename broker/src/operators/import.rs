//! Adds sessions and retained messages of another broker to the stores.

use super::Nodes;
use super::messages::{check_conditions, publish_message};
use crate::services::deletions::{Deletions, latest_deletion};
use crate::services::errors::not_retained;
use base_types::{ClientId, ClientKey, Message, SubscriptionFilter, SubscriptionOptions, TenantId, WallMs};
use base64ct::{Base64, Encoding};
use bytes::BytesMut;
use bytestring::ByteString;
use futures_util::future::join_all;
use hermod_data_path::delivery::gate::Entrance;
use inbox_api::Entry;
use inbox_store::{ImportedSession, ImportedState, WillHandling};
use management::AskError;
use management::model::{ForeignData, ForeignMessage, ForeignSession, ForeignState, ImportResult};
use mqtt_auth::{Principal, UserName};
use mqtt_codec::{Decoder, Packet, Publish, Role, Version};
use node_config::{NodeConfig, PACKET_BETWEEN_NODES};
use ring::digest::{SHA256, digest};
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;
use std::time::Duration;

/// Time after which a request ends although routes are missing. The next request continues.
const ROUTES_WITHIN: Duration = Duration::from_secs(5);

/// Returns a refusal, unless the data is valid.
fn valid<T>(found: Option<T>, what: &str) -> Result<T, AskError> {
    found.ok_or_else(|| AskError::Refused(format!("{what} is not valid")))
}

/// Decodes a packet in base64. `role` is the side that receives such a packet.
fn packet(text: &str, role: Role) -> Result<Packet, AskError> {
    let bytes = Base64::decode_vec(text).ok();
    // Large messages are left out later, by their payload.
    let mut decoder = Decoder::new(role, u32::MAX);
    decoder.set_version(Version::V5);
    let decoded = bytes.and_then(|bytes| decoder.decode(&mut BytesMut::from(&bytes[..])).ok().flatten());
    valid(decoded, "a packet in the import")
}

fn failed(error: impl ToString) -> AskError {
    AskError::Failed(error.to_string())
}

/// Returns a hash that is the same in all releases.
fn stable_hash(text: &str) -> u64 {
    digest(&SHA256, text.as_bytes()).as_ref().iter().take(8).fold(0, |hash, byte| (hash << 8) | u64::from(*byte))
}

impl Nodes {
    /// Adds a part of the data of another broker to a tenant. Fails if the tenant is deleted meanwhile.
    pub(super) async fn import(&self, tenant: &TenantId, data: ForeignData) -> Result<ImportResult, AskError> {
        let earlier = Deletions::learn(&self.metadata.store, Some(tenant.as_str())).await?;
        let is_last = data.is_last;
        let imported = Box::pin(self.add_foreign(tenant, data)).await;
        // A request that has failed may have added data too.
        Deletions::learn(&self.metadata.store, Some(tenant.as_str())).await?.refuse_new(&earlier, "import")?;
        let imported = imported?;
        if is_last && !imported.is_unfinished {
            self.services.backups.end_import().await?;
        }
        Ok(ImportResult { deletions: Some(earlier.ids()), ..imported })
    }

    async fn add_foreign(&self, tenant: &TenantId, data: ForeignData) -> Result<ImportResult, AskError> {
        let source = u64::from_str_radix(&data.source, 16).ok().filter(|_| data.source.len() == 16);
        let source = self.source_in(tenant, valid(source, "the field source")?);
        let mut left_out = Vec::new();
        // Nothing is written before the whole part is checked.
        let mut messages = |packets: &[String], is_retained: bool| -> Result<Vec<Arc<Message>>, AskError> {
            let found: Result<Vec<_>, _> = packets.iter().map(|packet| self.publish_of(packet)).collect();
            let found = found?.into_iter().map(|(message, _)| message);
            Ok(found.filter(|message| self.fits(tenant, message, is_retained, &mut left_out)).map(Arc::new).collect())
        };
        let (retained, published) = (messages(&data.retained, true)?, messages(&data.published, false)?);
        let (reserved, sessions): (Vec<_>, Vec<_>) =
            data.sessions.into_iter().partition(|session| session.client_id.starts_with(ClientId::BRIDGE));
        for ForeignSession { client_id, .. } in reserved.iter().filter(|session| session.state.is_some()) {
            left_out.push(format!("the session of client {client_id:?}: such client IDs are reserved for bridges"));
        }
        let sessions = sessions.into_iter().map(|session| self.session_of(tenant, source, session, &mut left_out));
        let sessions: Vec<ImportedSession> = sessions.collect::<Result<_, _>>()?;

        check_conditions(&self.node, Entrance::Import).await?;
        let retained = join_all(retained.iter().map(|message| self.node.retain.import(tenant, message)));
        retained.await.into_iter().try_for_each(|set| set.map(drop)).map_err(not_retained)?;
        let owners: Vec<_> = sessions.iter().filter_map(expected_owner).collect();
        let sessions = join_all(sessions.into_iter().map(|session| self.node.inbox.import(session)));
        let sessions = sessions.await.into_iter().try_for_each(|added| added.map(drop));
        sessions.map_err(failed)?;
        self.node.inbox.linearize().await.map_err(failed)?;
        for (id, owner) in owners {
            let why = match self.node.inbox.owner(&id) {
                Some(found) if found == owner => continue,
                Some(_) => "the client id belongs to another user",
                None => "it has expired, or has ended since an earlier import of this file",
            };
            left_out.push(format!("the session of client {:?}: {why}", id.client.as_str()));
        }
        if data.is_last || !published.is_empty() {
            let Some(added) = self.route_search.go_on(&self.node, &source.to_string(), ROUTES_WITHIN).await else {
                return Ok(ImportResult { left_out, is_unfinished: true, deletions: None });
            };
            added.map_err(|error| {
                AskError::Failed(format!("the imported sessions get no new messages yet: {error}; import them again"))
            })?;
        }
        for message in published {
            publish_message(&self.node, Entrance::Import, tenant, message, || Ok(())).await?;
        }
        Ok(ImportResult { left_out, is_unfinished: false, deletions: None })
    }

    /// Returns the number under which the session store remembers an import. The store skips what it remembers, so the
    /// number differs for each tenant, and after each deletion of a tenant, which ends sessions even if it is
    /// interrupted.
    fn source_in(&self, tenant: &TenantId, source: u64) -> u64 {
        let deletion = match latest_deletion(self.metadata.view(), tenant) {
            // Earlier releases have recorded their imports under this number.
            None if *tenant == TenantId::default() => return source,
            None => "0".to_owned(),
            Some(version) => format!("{}-{}", version.node.0, version.number),
        };
        stable_hash(&format!("{source} {deletion} {}", tenant.as_str()))
    }

    /// Returns the message of a PUBLISH packet, and the packet itself.
    fn publish_of(&self, text: &str) -> Result<(Message, Publish), AskError> {
        let Packet::Publish(mut publish) = packet(text, Role::Client)? else { return valid(None, "a PUBLISH packet") };
        let message = Message {
            topic: valid(publish.topic.take(), "the topic of a PUBLISH packet")?,
            payload: publish.payload.clone(),
            qos: publish.qos,
            retain: publish.retain,
            properties: publish.forwarded.clone(),
            expires_at: publish.message_expiry_interval.map(|secs| self.node.clock.wall().plus_secs(secs.into())),
            publisher: None,
        };
        Ok((message, publish))
    }

    /// Returns the largest payload of an imported message. The other broker has already acknowledged it, so a low
    /// setting must not keep it out.
    fn largest_import(&self, tenant: &TenantId) -> usize {
        self.node.tenants.settings(tenant).max_user_payload_bytes.max(PACKET_BETWEEN_NODES) as usize
    }

    /// Returns whether this node may store a message. Otherwise adds the reason to `left_out`.
    fn fits(&self, tenant: &TenantId, message: &Message, is_retained: bool, left_out: &mut Vec<String>) -> bool {
        let (size, max) = (message.payload.len(), self.largest_import(tenant));
        let why = if size > max {
            format!(
                "it has {size} bytes, but the limit is {max}; only a single node can raise it, with MaxUserPayloadBytes"
            )
        } else if is_retained && !self.node.tenants.settings(tenant).retain_enabled {
            "RetainEnabled is false".to_owned()
        } else {
            return true;
        };
        left_out.push(format!("a message with the topic {:?}: {why}", message.topic.as_str()));
        false
    }

    fn session_of(
        &self,
        tenant: &TenantId,
        source: u64,
        session: ForeignSession,
        left_out: &mut Vec<String>,
    ) -> Result<ImportedSession, AskError> {
        let ForeignSession { number, client_id, state, subscriptions, messages } = session;
        let client = valid(ClientId::new(client_id).ok(), "a client id in the import")?;
        let inbox = ClientKey { tenant: tenant.clone(), client };
        let max = self.largest_import(tenant);
        let mut entries = Vec::new();
        for ForeignMessage { number: seq, packet } in messages {
            let (message, publish) = self.publish_of(&packet)?;
            if message.payload.len() > max {
                left_out.push(format!(
                    "a message with the topic {:?} from the queue of client {:?}: it has more than {max} bytes, and a \
                     repeated import won't add it",
                    message.topic.as_str(),
                    inbox.client.as_str()
                ));
            } else {
                let (qos, retain, subscription_identifiers) =
                    (publish.qos, publish.retain, publish.subscription_identifiers);
                entries.push(Entry {
                    seq,
                    message: Arc::new(message),
                    qos,
                    retain,
                    subscription_identifiers,
                    groups: Default::default(),
                });
            }
        }
        Ok(ImportedSession {
            state: state.map(|state| self.state_of(&inbox, state)).transpose()?,
            inbox,
            source,
            number,
            subscriptions: subscriptions.iter().map(|text| subscription_of(text)).collect::<Result<_, _>>()?,
            retained_due: Vec::new(),
            messages: entries,
        })
    }

    fn state_of(&self, id: &ClientKey, state: ForeignState) -> Result<ImportedState, AskError> {
        self.check_owner(id, &state)?;
        let (settings, owner) = (self.node.tenants.settings(&id.tenant), self.owner_of(id, &state));
        let received = state.received.into_iter().map(NonZeroU16::new).collect::<Option<_>>();
        let expiry_secs = state.expiry_seconds.min(settings.max_session_expiry_seconds);
        // A session keeps its end, unless that is further from now than this tenant allows.
        let cut = u64::from(state.expiry_seconds - expiry_secs) * 1000;
        let detached_at = state.asleep_since_millis.map(|since| WallMs(since.saturating_add(cut)));
        Ok(ImportedState {
            is_restored: false,
            has_empty_queue: false,
            pause: None,
            will_handling: WillHandling::Schedule,
            owner,
            expiry_secs,
            limits: settings.queue_limits(),
            detached_at: detached_at.map(|at| at.min(self.node.clock.wall())),
            next_seq: state.next_number.max(1),
            sent_upto: state.sent_below,
            released: state.released,
            inbound: valid(received, "a packet id in the import")?,
            will: None,
        })
    }

    /// Fails if only the port of a session would make it anonymous. The port may have had users at the other broker,
    /// and either guess would keep a client from its session.
    fn check_owner(&self, id: &ClientKey, state: &ForeignState) -> Result<(), AskError> {
        let (Some(user), Some(port)) = (&state.user, state.port) else { return Ok(()) };
        let is_owned = |port| !self.owner_of(id, &ForeignState { port, ..state.clone() }).is_empty();
        if state.is_user_doubtful || is_owned(Some(port)) || !is_owned(None) {
            return Ok(());
        }
        Err(AskError::Refused(format!(
            "client {:?} sent the username {user:?} to port {port}, where this node has no such user, so its session may \
             or may not belong to that user. Repeat the import with `--anonymous-ports` and the ports at which Mosquitto \
             checked no usernames, or with `--anonymous-ports none`",
            id.client.as_str()
        )))
    }

    /// Returns the owner of an imported session.
    fn owner_of(&self, id: &ClientKey, state: &ForeignState) -> ByteString {
        let user = state.user.as_deref().and_then(UserName::new);
        let named = self.node.owners.owner(&id.tenant, user.as_ref());
        // A client that has already returned as this user settles the doubt.
        let is_doubtful = state.is_user_doubtful && self.node.inbox.owner(id).is_none_or(|owner| owner != named);
        let client = Principal { tenant: id.tenant.clone(), user, client: id.client.clone(), accepted: None };
        let (access, listeners) = (&self.node.access, self.ports.listeners_at(state.port));
        // A listener without users serves only the default tenant.
        let is_checked = state.is_user_checked
            || id.tenant != TenantId::default()
            || access.trusts_imported_name(&client, &listeners);
        // An anonymous session suits either client, provided that the user can take it over.
        let is_trusted = is_checked && !(is_doubtful && access.mixes_users_with_anonymous(&listeners));
        self.node.owner_for_import(id, &if is_trusted { named } else { ByteString::new() })
    }
}

/// Name and port of each enabled MQTT listener.
pub(super) struct Ports {
    enabled: Vec<(String, u16)>,
    /// Whether a disabled listener has access settings of its own, as the configuration import leaves it.
    lacks_logins: bool,
}

impl Ports {
    pub(super) fn of(config: &NodeConfig) -> Self {
        let (enabled, disabled): (Vec<_>, Vec<_>) = config.mqtt_service.server.listeners().partition(|it| it.enable);
        Self {
            enabled: enabled.iter().map(|it| (it.name().to_owned(), it.port)).collect(),
            lacks_logins: disabled.iter().any(|it| it.has_own_access()),
        }
    }

    /// Returns the listeners that a client of another broker may have used, or none if it may be a missing one.
    fn listeners_at(&self, port: Option<u16>) -> Vec<&str> {
        let fits = |own: u16| port.map_or(!self.lacks_logins, |port| port == own);
        self.enabled.iter().filter(|(_, own)| fits(*own)).map(|(name, _)| name.as_str()).collect()
    }
}

/// Returns the client and the owner of a session that must exist after this part is imported.
fn expected_owner(session: &ImportedSession) -> Option<(ClientKey, ByteString)> {
    let state = session.state.as_ref().filter(|state| state.expiry_secs > 0)?;
    Some((session.inbox.clone(), state.owner.clone()))
}

/// Returns the subscription of a SUBSCRIBE packet with one topic filter.
fn subscription_of(text: &str) -> Result<(SubscriptionFilter, SubscriptionOptions), AskError> {
    let Packet::Subscribe(subscribe) = packet(text, Role::Server)? else { return valid(None, "a SUBSCRIBE packet") };
    let [filter] = &subscribe.filters[..] else { return valid(None, "the number of filters in a SUBSCRIBE packet") };
    let options = SubscriptionOptions {
        qos: filter.qos,
        no_local: filter.no_local,
        retain_as_published: filter.retain_as_published,
        retain_handling: filter.retain_handling,
        identifier: subscribe.subscription_identifier.map(NonZeroU32::get),
    };
    let parsed = SubscriptionFilter::parse(&filter.filter).ok();
    Ok((valid(parsed, &format!("the topic filter {:?}", filter.filter))?, options))
}
