//! Log lines about refused and disconnected clients: the client, the reason, and the setting behind it. Their number is
//! limited, because a whole fleet can be refused at the same time.

use crate::records::counters;
use base_types::ClientId;
use management::Condition;
use management::model::BanKind;
use management::words::count;
use mqtt_auth::Refusal as Login;
use mqtt_session::Restriction;
use mqtt_transport::AcceptError;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tracing::{info, warn};

/// Maximum number of log lines about refused clients in each [`WINDOW`]. Further refusals are only counted.
const LINES: u32 = 20;
const WINDOW: Duration = Duration::from_secs(10);

/// Reason why the broker refuses or disconnects a client, such as a ban. Faults in the client's packets are not listed
/// here, because its MQTT session describes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The authentication refused the client.
    Login(Login),
    /// A condition of this node blocks connections.
    Condition(Condition),
    /// The client id is reserved for the bridges of the cluster.
    IdOfBridge,
    /// An operator has banned the client id, the user or the address.
    Banned(BanKind),
    /// The client was accepted for a limited time, which is over.
    LoginEnded,
    /// A connected client has authenticated again, but as another user or for another tenant.
    OtherIdentity,
    /// An access rule denies the connection.
    ConnectDenied,
    /// An access rule denies publishing the will.
    WillDenied,
    /// The authorization service failed when it was asked about the will.
    WillUndecided,
    /// The users or access rules have changed while the client was connected, and deny the connection now.
    RightsChanged,
    /// The client's certificate was revoked after the TLS handshake, or its CA was removed.
    CertificateRevoked,
    /// The ACL or the authorization service denies a subscription that it had allowed.
    SubscriptionWithdrawn,
    /// The authorization service failed when it was asked about the subscriptions of a resumed session.
    SubscriptionUndecided,
    /// An UNSUBSCRIBE has failed halfway, so only a new connection gets the subscription's messages again.
    UnsubscribeInterrupted,
    /// The tenant of the client has reached a quota.
    Quota { setting: &'static str, text: &'static str },
    /// The clients of the tenant may not connect.
    TenantDisabled,
    /// The record of an earlier deletion of the client's tenant can't be read.
    DamagedDeletion,
    /// The client has logged in after a deletion of its tenant that is now lost or undone.
    LostDeletion,
    /// Settings that a connection keeps from its CONNECT have changed since the authentication.
    SettingsChanged,
    /// Other nodes serve the tenant of the client.
    OtherGroup,
    /// The session of the client id belongs to another user.
    OtherUser,
}

impl Reason {
    /// Returns the reason as text for log messages and events.
    pub(crate) fn text(self) -> &'static str {
        match self {
            Self::Login(Login::BadCredentials) => "the user name or the password is wrong",
            Self::Login(Login::AnonymousNotAllowed) => "the client has no user name, and anonymous clients are refused",
            Self::Login(Login::NotLocal) => {
                "the client has no user name, and only local clients may connect without one; proxies are not local, \
                 and neither is root unless the node runs as root: run the client on this machine from an ordinary \
                 account, log in with a user name, or set allowAnonymous: true"
            }
            Self::Login(Login::Invalid(why)) => why,
            Self::ConnectDenied => "an access rule denies the connection",
            Self::Login(Login::TooManyFailures) => {
                "too many logins of this user from this address had a wrong password; the next ones are refused for some minutes"
            }
            Self::Login(Login::Busy) => "too many clients are logging in at the same time",
            Self::Login(Login::Unavailable) => "the password could not be checked",
            Self::Login(Login::BadAuthenticationMethod) => "the broker does not support the authentication method",
            Self::LoginEnded => "the login of the client was valid until now: its token has expired",
            Self::OtherIdentity => "the client has authenticated again, but as another user or for another tenant",
            Self::Condition(condition) => condition.row().text,
            Self::IdOfBridge => "client ids that begin with $bridge/ are reserved for the bridges of the cluster",
            Self::Banned(BanKind::Client) => "an operator has banned this client id",
            Self::Banned(BanKind::User) => "an operator has banned this user",
            Self::Banned(BanKind::Address) => "an operator has banned this address",
            Self::WillDenied => "an access rule denies publishing to the topic of the will",
            Self::WillUndecided => "the will could not be authorized: the authorization service is unavailable",
            Self::RightsChanged => "the users or access rules have changed, and deny the connection now",
            Self::CertificateRevoked => "the client's certificate is revoked, or its CA is no longer trusted",
            Self::SubscriptionWithdrawn => {
                "the ACL or the authorization service now denies a subscription of the client"
            }
            Self::SubscriptionUndecided => {
                "the subscriptions of the session could not be authorized: the authorization service is unavailable"
            }
            Self::UnsubscribeInterrupted => {
                "a store became unavailable during an UNSUBSCRIBE; the subscription works again when the client reconnects"
            }
            Self::Quota { text, .. } => text,
            Self::TenantDisabled => "the tenant of the client is disabled",
            Self::DamagedDeletion => "the deletion record of the client's tenant is damaged",
            Self::LostDeletion => "an earlier deletion of the client's tenant was lost or undone",
            Self::SettingsChanged => "the settings of the client's tenant changed while it was connecting",
            Self::OtherGroup => "the tenant of the client has another group of nodes than this node",
            Self::OtherUser => "the session of this client id belongs to another user",
        }
    }

    /// Returns the configuration key behind the refusal, if there is one.
    fn setting(self) -> Option<&'static str> {
        match self {
            Self::Login(Login::AnonymousNotAllowed | Login::NotLocal) => Some("allowAnonymous"),
            Self::Login(Login::BadCredentials) | Self::RightsChanged | Self::SubscriptionWithdrawn => Some("auth"),
            Self::ConnectDenied | Self::WillDenied => Some("auth.aclFile"),
            Self::CertificateRevoked => Some("sslConfig"),
            Self::Quota { setting, .. } => Some(setting),
            Self::TenantDisabled => Some("Enabled"),
            Self::OtherGroup => Some("NodeGroup"),
            Self::OtherUser => Some("auth.renamedUsers"),
            Self::Login(
                Login::Invalid(_)
                | Login::TooManyFailures
                | Login::Busy
                | Login::Unavailable
                | Login::BadAuthenticationMethod,
            )
            | Self::WillUndecided
            | Self::SubscriptionUndecided
            | Self::UnsubscribeInterrupted
            | Self::LoginEnded
            | Self::OtherIdentity
            | Self::Condition(_)
            | Self::IdOfBridge
            | Self::DamagedDeletion
            | Self::LostDeletion
            | Self::SettingsChanged
            | Self::Banned(_) => None,
        }
    }
}

/// Returns the configuration keys behind a restriction that a client violated.
fn settings_of(restriction: Restriction, was_connected: bool) -> &'static str {
    match restriction {
        Restriction::ProtocolVersion => "MQTT3Enabled, MQTT4Enabled, MQTT5Enabled",
        Restriction::Silence => "MaxKeepAliveSeconds, MaxSilenceSeconds",
        Restriction::PacketSize if was_connected => "MaxUserPayloadBytes",
        Restriction::PacketSize => "maxConnectByteSize, MaxUserPayloadBytes",
        Restriction::WillSize => "MaxLastWillBytes",
        Restriction::PayloadFormat => "PayloadFormatValidationEnabled",
        Restriction::Retain => "RetainEnabled",
        Restriction::Qos => "MaximumQoS",
        Restriction::TopicSize => "MaxTopicLevels, MaxTopicLevelLength, MaxTopicLength",
        Restriction::TopicAlias => "MaxTopicAlias",
        Restriction::ReceiveMaximum => "ReceivingMaximum",
        Restriction::MessageRate => "MsgPubPerSec",
        Restriction::SharedSubscriptions => "SharedSubscriptionEnabled",
        Restriction::SubscriptionIdentifiers => "SubscriptionIdentifierEnabled",
        Restriction::Wildcards => "WildcardSubscriptionEnabled",
    }
}

/// Client that was refused or disconnected, as log messages describe it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Refusal<'a> {
    pub(crate) client: Option<&'a ClientId>,
    /// User name of the client; empty for an anonymous one.
    pub(crate) user: &'a str,
    pub(crate) address: SocketAddr,
    /// Name of the listener to which the client has connected.
    pub(crate) listener: &'a str,
    /// Cause of the refusal, as the metrics name it.
    pub(crate) cause: &'static str,
    /// Reason why the broker refused or disconnected the client, such as a ban; `None` if `cause` and `fault` already
    /// describe it.
    pub(crate) reason: Option<Reason>,
    /// Description of the fault that made the broker refuse or disconnect the client; empty if `cause` already
    /// describes it.
    pub(crate) fault: &'a str,
    /// Configured restriction that the client violated.
    pub(crate) restriction: Option<Restriction>,
    pub(crate) was_connected: bool,
}

impl Refusal<'_> {
    fn text(&self) -> &str {
        match self.reason {
            Some(reason) => reason.text(),
            None if self.fault.is_empty() => counters::in_words(self.cause),
            None => self.fault,
        }
    }

    fn setting(&self) -> Option<&'static str> {
        match (self.reason, self.restriction) {
            (Some(reason), _) => reason.setting(),
            (None, Some(restriction)) => Some(settings_of(restriction, self.was_connected)),
            (None, None) => (self.cause == counters::PACKET_TIMEOUT).then_some("packetTimeoutSec"),
        }
    }
}

/// Limit that a new connection would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Full {
    /// The node has its maximum number of connections.
    Node(usize),
    /// The listener has its maximum number of connections.
    Listener(usize),
}

/// Reason for closing a connection before its client sent a CONNECT.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EarlyRefusal<'a> {
    /// The handshake of the transport failed, for example that of TLS.
    #[error("{0}")]
    Transport(&'a AcceptError),
    /// The node or the listener has the maximum number of connections.
    #[error("{}", too_many(*.0))]
    TooManyConnections(Full),
}

fn too_many(full: Full) -> String {
    let (whose, max) = match full {
        Full::Node(max) => ("node", max),
        Full::Listener(max) => ("listener", max),
    };
    format!("this {whose} already has {}, the maximum", count(max as u64, "connection"))
}

impl EarlyRefusal<'_> {
    fn cause(&self) -> &'static str {
        match self {
            Self::Transport(error) => error.cause(),
            Self::TooManyConnections(_) => counters::TOO_MANY_CONNECTIONS,
        }
    }

    fn setting(&self) -> Option<&'static str> {
        match self {
            Self::Transport(AcceptError::Timeout { .. }) => Some("connTimeoutSec"),
            Self::Transport(AcceptError::ProxyHeader(_)) => Some("proxyProtocol"),
            Self::Transport(AcceptError::TlsHandshake(_)) => Some("sslConfig"),
            Self::Transport(AcceptError::TooManyHandshakes) => Some("maxTlsHandshakes"),
            Self::Transport(AcceptError::WsUpgrade(_)) => Some("wsPath, allowedOrigins"),
            Self::Transport(AcceptError::Io(_)) => None,
            Self::TooManyConnections(_) => Some("maxConnections"),
        }
    }
}

/// Returns the end of a log message, which names the setting behind the refusal.
fn hint(setting: Option<&'static str>) -> String {
    setting.map_or_else(String::new, |setting| format!(" (setting: {setting})"))
}

/// Writes the log lines about refused clients, and limits their number.
#[derive(Debug, Default)]
pub(crate) struct Refusals(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    ends: Option<Instant>,
    lines: u32,
    left_out: u64,
}

impl Refusals {
    /// Logs that a client was refused or disconnected, unless too many such lines were written within the last seconds.
    pub(crate) fn report(self: &Arc<Self>, refusal: &Refusal<'_>) {
        if !self.admits() {
            return;
        }
        let Refusal { user, address, listener, cause, .. } = *refusal;
        let client = refusal.client.map_or("", |client| client.as_str());
        let (text, setting) = (refusal.text(), refusal.setting());
        let verb = if refusal.was_connected { "disconnected" } else { "refused" };
        // A client can write anything into its id, so the message quotes and escapes the id.
        let name = if client.is_empty() { "a client".to_owned() } else { format!("client {client:?}") };
        let hint = hint(setting);
        let setting = setting.unwrap_or("");
        info!(client, user, %address, listener, cause, setting, "{verb} {name} at {address} on {listener}: {text}{hint}");
    }

    /// Logs that a connection was closed before its client sent a CONNECT.
    pub(crate) fn report_early(self: &Arc<Self>, address: SocketAddr, listener: &str, refusal: &EarlyRefusal<'_>) {
        if self.admits() {
            let (cause, hint) = (refusal.cause(), hint(refusal.setting()));
            let setting = refusal.setting().unwrap_or("");
            let text = format!("refused a connection from {address} to {listener}: {refusal}{hint}");
            if matches!(refusal, EarlyRefusal::TooManyConnections(_)) {
                warn!(%address, listener, cause, setting, "{text}");
            } else {
                info!(%address, listener, cause, setting, "{text}");
            }
        }
    }

    /// Returns whether another log line about a refused client may be written now. The first refusal that is not logged
    /// starts a task, which later logs the number of refusals without a log line.
    fn admits(self: &Arc<Self>) -> bool {
        let now = Instant::now();
        let mut window = self.0.lock();
        if window.ends.is_none_or(|ends| ends <= now) && window.left_out == 0 {
            *window = Window { ends: Some(now + WINDOW), ..Window::default() };
        }
        if window.lines < LINES {
            window.lines += 1;
            return true;
        }
        window.left_out += 1;
        if let (1, Some(ends)) = (window.left_out, window.ends) {
            let refusals = Arc::clone(self);
            base_task::critical("refusal summary").spawn(async move {
                tokio::time::sleep_until(ends).await;
                let left_out = std::mem::take(&mut *refusals.0.lock()).left_out;
                info!(
                    left_out,
                    "further clients were refused or disconnected within {} s without a log line; \
                     hermod_connects_refused_total, hermod_disconnects_total and hermod_handshakes_failed_total count them by cause",
                    WINDOW.as_secs()
                );
            });
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_refusals_writes_few_lines_and_counts_the_others() {
        let refusals = Arc::<Refusals>::default();
        for _ in 0..3 {
            let told = (0..100).filter(|_| refusals.admits()).count();
            assert_eq!(told, LINES as usize);
            assert_eq!(refusals.0.lock().left_out, 80);
            tokio::time::sleep(2 * WINDOW).await;
            assert_eq!(refusals.0.lock().left_out, 0, "the others were counted in one line");
        }
    }

    #[test]
    fn every_setting_in_the_log_is_a_key_of_the_configuration() {
        const CONFIGURATION: &str = include_str!("../../../../conf/node.yml");
        let restrictions = [
            Restriction::ProtocolVersion,
            Restriction::Silence,
            Restriction::PacketSize,
            Restriction::WillSize,
            Restriction::PayloadFormat,
            Restriction::Retain,
            Restriction::Qos,
            Restriction::TopicSize,
            Restriction::TopicAlias,
            Restriction::ReceiveMaximum,
            Restriction::MessageRate,
            Restriction::SharedSubscriptions,
            Restriction::SubscriptionIdentifiers,
            Restriction::Wildcards,
        ];
        let reasons = [
            Reason::Login(Login::BadCredentials),
            Reason::Login(Login::AnonymousNotAllowed),
            Reason::ConnectDenied,
            Reason::TenantDisabled,
            Reason::OtherGroup,
            Reason::OtherUser,
        ];
        let of_sessions = restrictions.map(|restriction| settings_of(restriction, false));
        for settings in of_sessions.into_iter().chain(reasons.into_iter().filter_map(Reason::setting)) {
            for setting in settings.split(", ") {
                let key = setting.rsplit('.').next().unwrap_or_default();
                assert!(
                    CONFIGURATION.contains(&format!(" {key}:")) || CONFIGURATION.contains(&format!("\n{key}:")),
                    "{key}"
                );
            }
        }
    }

    #[test]
    fn the_reason_decides_which_setting_is_named() {
        let refusal = |reason, restriction| Refusal {
            client: None,
            user: "",
            address: ([127, 0, 0, 1], 5).into(),
            listener: "tcpListener",
            cause: "packet_too_large",
            reason,
            fault: "the user name of the will has too many sessions",
            restriction,
            was_connected: true,
        };
        assert_eq!(refusal(None, None).setting(), None);
        assert_eq!(refusal(None, Some(Restriction::PacketSize)).setting(), Some("MaxUserPayloadBytes"));
        assert_eq!(refusal(Some(Reason::OtherUser), None).setting(), Some("auth.renamedUsers"));
    }
}
