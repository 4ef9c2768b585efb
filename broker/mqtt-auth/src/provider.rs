//! Interface of the providers of authentication, with the data that they exchange with the broker.

use crate::cluster_users::ConnectedUser;
use crate::{Answers, ClusterUsers, Rules, UserName};
use async_trait::async_trait;
use base_types::{ClientId, TenantId, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use mqtt_codec::ReasonCode;
use std::error::Error;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

/// Error of a provider, as text for operators.
pub type ProviderError = Box<dyn Error + Send + Sync>;

/// Provider of authentication: it knows one kind of credentials, such as passwords or tokens. The configuration names
/// the providers in the order in which they are asked, and the first one that does not answer [`Answer::NotMine`]
/// decides.
///
/// A provider is created by its [`ProviderKind`](crate::ProviderKind), which has an example.
#[async_trait]
pub trait Provider: Send + Sync + 'static {
    /// Decides about the credentials of a client after CONNECT or AUTH.
    ///
    /// If a decision isn't possible, for example because a service does not answer, the client must be refused. The
    /// broker waits for the decision without a time limit. If the client disconnects, the broker drops the future.
    async fn login(&self, info: &ConnectInfo) -> Answer;

    /// Takes as long as the check of a password, if the provider has none for a client that is being refused. The time
    /// of the refusal then does not reveal whether the user exists.
    ///
    /// # Errors
    /// Fails as the check of a password would, for example under overload.
    async fn delay_refusal(&self, info: &ConnectInfo) -> Result<(), Refusal> {
        let _ = info;
        Ok(())
    }

    /// Starts background work, such as fetching keys. A node calls this once in a Tokio runtime, possibly after the
    /// first login. A check of the configuration never does.
    fn start(&self) {}

    /// Returns what this provider knows about a client now, without its credentials. The client may be connected, or
    /// have a stored session. The call must not block.
    fn standing(&self, client: &Principal) -> Standing {
        let _ = client;
        Standing::NoList
    }

    /// Returns whether the provider's file has a user with this name, even one who can't log in now.
    fn has_in_file(&self, name: &str) -> bool {
        let _ = name;
        false
    }

    /// Reads the files of the provider again if they have changed, or in any case with `force`. Returns whether
    /// [`Provider::standing`] may give other answers now. The call may block on file I/O.
    ///
    /// # Errors
    /// Fails if a file can't be used. The old content must then stay in force. A file is reported again only after
    /// another change.
    fn reload(&self, force: bool) -> Result<bool, ProviderError> {
        let _ = force;
        Ok(false)
    }

    /// Returns the rules for anonymous clients and for those of other providers, if the node has no rules file. Without
    /// such rules, these clients may do everything.
    fn rules_for_others(&self) -> Option<Arc<Rules>> {
        None
    }

    /// Returns a warning for operators if the options let in more clients than they probably want.
    fn warning(&self) -> Option<&'static str> {
        None
    }

    /// Returns whether the provider leaves the check of passwords to the later ones, see [`Answer::Named`].
    fn only_names(&self) -> bool {
        false
    }

    /// Returns whether the provider may accept clients for other tenants than the default one.
    fn has_tenants(&self) -> bool {
        true
    }

    /// Returns whether the provider accepts only credentials with a signature, which nobody can guess. The limit for
    /// wrong passwords never keeps out a client that such a provider accepts.
    fn checks_signatures(&self) -> bool {
        false
    }

    /// Returns a digest of the users in the files of the provider. Nodes compare them to find out whether their files
    /// differ.
    fn digest(&self) -> Option<String> {
        None
    }
}

/// Identity and credentials that a client sends when it connects.
#[derive(Clone)]
pub struct ConnectInfo {
    /// Client id as sent; empty if the server must assign one.
    pub client_id: ByteString,
    /// User name, if the client sent one.
    pub username: Option<ByteString>,
    /// Password, which may consist of any bytes.
    pub password: Option<Bytes>,
    /// IP address of the client: the one in a PROXY header from a trusted proxy, otherwise that of the socket.
    pub peer: IpAddr,
    /// Whether the client is a program on the broker's machine and no proxy, or one on this machine for which a trusted
    /// proxy vouches. Never true for MQTT over WebSocket if the HTTP request comes from a page of another host, or says
    /// that a proxy has forwarded it.
    pub is_local: bool,
    /// End-entity certificate of the client (DER), verified by TLS.
    pub certificate: Option<Bytes>,
    /// Authentication Method and Authentication Data of enhanced authentication (MQTT 5.0 §3.1.2.11.9).
    pub exchange: Option<Exchange>,
    /// Time of the login.
    pub at: WallMs,
}

impl fmt::Debug for ConnectInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The output never contains the password, nor the data that an authentication method sends instead of one.
        f.debug_struct("ConnectInfo")
            .field("client_id", &self.client_id)
            .field("username", &self.username)
            .field("password", &self.password.as_ref().map(|_| "***"))
            .field("peer", &self.peer)
            .field("is_local", &self.is_local)
            .field("certificate", &self.certificate.is_some())
            .field("method", &self.exchange.as_ref().map(|exchange| &exchange.method))
            .finish_non_exhaustive()
    }
}

/// One step of enhanced authentication (MQTT 5.0 §4.12).
#[derive(Clone)]
pub struct Exchange {
    /// Authentication Method, the same for the whole connection.
    pub method: ByteString,
    /// Authentication Data that the client sent.
    pub data: Option<Bytes>,
    /// Whether this is a re-authentication, which the client began after it was connected.
    pub reauthenticate: bool,
}

/// Answer of a provider to the credentials of a client.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The credentials are of another kind, or belong to a user whom this provider does not know. The next provider is
    /// asked. The text says why, if that helps an operator: events show it if no provider accepts the client.
    NotMine(Option<&'static str>),
    /// The client has proved to be this user, but must also send the user's password. The next providers check it. They
    /// get this user name instead of the one that the client sent. If they accept the client as another user, it is
    /// refused.
    Named(UserName),
    /// Enhanced authentication continues: the server sends an AUTH packet with this data, and waits for an AUTH packet
    /// from the client.
    Continue(Option<Bytes>),
    /// The client is refused. A provider that can't decide refuses too.
    Refuse(Refusal),
    /// The client is accepted.
    Accept(Grant),
}

/// Identity and rights of an accepted client.
#[derive(Clone, Debug, Default)]
pub struct Grant {
    /// Tenant to which the client belongs.
    pub tenant: TenantId,
    /// Verified user name; `None` for an anonymous client.
    pub user: Option<UserName>,
    /// Client id that replaces the one in CONNECT.
    pub client: Option<ClientId>,
    /// Rights of the client.
    pub rights: Rights,
    /// Time at which the connection ends, unless the client authenticates again.
    pub until: Option<WallMs>,
    /// Authentication Data for CONNACK or AUTH in enhanced authentication.
    pub data: Option<Bytes>,
    /// Response Information for a client that requests it (MQTT 5.0 §3.2.2.3.15).
    pub response_information: Option<ByteString>,
}

impl Grant {
    /// Accepts a client as this user. The access rules of the node decide what the client may do.
    #[must_use]
    pub fn to(user: UserName) -> Self {
        Self { user: Some(user), ..Self::default() }
    }

    /// Returns whether `login` names the accepted user, as `ann` or as `acme/ann`. The latter is never a user of
    /// another tenant, except of the default one, whose login names can have a slash.
    pub(crate) fn is_for(&self, login: &str) -> bool {
        let Some(user) = self.user.as_deref() else { return false };
        match ClusterUsers::split_login(login) {
            Some((tenant, name)) if tenant == self.tenant => user == name || user == login,
            // The scheme of a URI is no tenant.
            Some((tenant, name)) if !(tenant.as_str().ends_with(':') && name.starts_with('/')) => {
                user == login && self.tenant == TenantId::default()
            }
            _ => user == login,
        }
    }
}

/// Source of the access rules for a client.
#[derive(Clone, Debug, Default)]
pub enum Rights {
    /// The access rules of the cluster, and then those of the node (`auth.aclFile`).
    #[default]
    Node,
    /// Rules that the provider has, for example from a token. The node's rules for the action `connect` apply too.
    Rules(Arc<Rules>),
    /// A service decides about each PUBLISH and SUBSCRIBE. The node's rules for the action `connect` apply too.
    Ask(Arc<Answers>),
}

/// Knowledge of a provider about a client whose credentials aren't at hand.
#[derive(Clone, Debug)]
pub enum Standing {
    /// The provider has no list of users. Connected clients keep the rights that they got with their login. A
    /// disconnected client keeps those that it had: for its will and its subscriptions.
    NoList,
    /// The provider has a list of users, and this one is not in it.
    Unknown,
    /// The user is in the list of the provider, and has these rights now.
    Listed(Rights),
}

/// Decision about an attempt to authenticate.
#[derive(Clone, Debug)]
pub enum Decision {
    /// The client is accepted.
    Accept(Box<Grant>, Acceptance),
    /// Enhanced authentication continues with an AUTH packet that contains this data.
    Continue(Option<Bytes>),
    /// The client is refused.
    Refuse(Refusal),
}

/// Provider that accepted a client, and the rights that the client got. The provider answers for the permissions of the
/// client while it is connected.
#[derive(Clone, Debug, Default)]
pub struct Acceptance {
    /// Index of the listener that accepted the client, among those with users or rules of their own.
    pub(crate) listener: Option<usize>,
    /// Index of the provider in the list; `None` for a client without a user name, which no provider had to accept.
    pub(crate) provider: Option<usize>,
    pub(crate) rights: Rights,
    /// See [`ConnectInfo::is_local`].
    pub(crate) is_local: bool,
    /// Current rights of a user of the cluster, which replace `rights`.
    pub(crate) user: Option<Arc<ConnectedUser>>,
    /// Digest of the password that the user of the cluster had at the login.
    pub(crate) password: Option<u64>,
    /// Tenant's user whose login would be the name in the client's certificate, such as `acme/ann`.
    pub(crate) namesake: Option<Arc<ConnectedUser>>,
}

impl Acceptance {
    /// Returns whether the name in the client's certificate is, or has become, the login of a tenant's user.
    pub(crate) fn has_namesake(&self) -> bool {
        self.namesake.as_ref().is_some_and(|user| user.standing().is_some())
    }
}

impl Principal {
    /// Returns whether a connected client has logged in as a user of the cluster.
    #[must_use]
    pub fn is_cluster_user(&self) -> bool {
        self.accepted.as_ref().is_some_and(|accepted| accepted.password.is_some())
    }

    /// Returns whether the cluster now has another password for the user of a connected client than at its login.
    #[must_use]
    pub fn has_outdated_password(&self) -> bool {
        let Some(Acceptance { user: Some(user), password, .. }) = &self.accepted else { return false };
        user.password_digest().is_some_and(|current| Some(current) != *password)
    }

    /// Returns the answers of the service that decides about each PUBLISH and SUBSCRIBE of a connected client. Returns
    /// `None` if access rules decide.
    #[must_use]
    pub fn answers(&self) -> Option<&Arc<Answers>> {
        match &self.accepted.as_ref()?.rights {
            Rights::Ask(answers) => Some(answers),
            Rights::Node | Rights::Rules(_) => None,
        }
    }
}

/// Reason why a client is refused. Metrics, events and log messages use the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// The user name or the password is wrong. The client doesn't learn which of them.
    BadCredentials,
    /// The credentials are not valid, for the reason in this text. Events and log messages show it, but the client does
    /// not get it.
    Invalid(&'static str),
    /// The client sent no user name, and anonymous clients may not connect.
    AnonymousNotAllowed,
    /// The client sent no user name, and only local clients may connect without one, see [`ConnectInfo::is_local`].
    NotLocal,
    /// This user had too many wrong passwords from this address. Logins are refused for a while without a check of the
    /// password.
    TooManyFailures,
    /// Too many logins are waiting at the same time.
    Busy,
    /// The provider failed or didn't answer in time, so access is denied.
    Unavailable,
    /// The broker doesn't support the Authentication Method of the client.
    BadAuthenticationMethod,
}

impl Refusal {
    /// Returns the reason code that the client receives.
    #[must_use]
    pub fn reason_code(self) -> ReasonCode {
        match self {
            Self::BadCredentials | Self::Invalid(_) => ReasonCode::BadUserNameOrPassword,
            Self::AnonymousNotAllowed | Self::NotLocal => ReasonCode::NotAuthorized,
            Self::TooManyFailures => ReasonCode::ConnectionRateExceeded,
            Self::Busy => ReasonCode::ServerBusy,
            Self::Unavailable => ReasonCode::ServerUnavailable,
            Self::BadAuthenticationMethod => ReasonCode::BadAuthenticationMethod,
        }
    }
}

/// Identity of a client: the result of authentication, and the client id in use.
#[derive(Clone, Debug)]
pub struct Principal {
    /// Tenant to which the client belongs.
    pub tenant: TenantId,
    /// Verified user name; `None` for an anonymous client.
    pub user: Option<UserName>,
    /// Client id; assigned by the server if the client sent none.
    pub client: ClientId,
    /// Result of the client's login; `None` if the client is not connected, and only its stored session is known.
    pub accepted: Option<Acceptance>,
}
