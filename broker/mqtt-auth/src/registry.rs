//! The list of all providers of authentication that a configuration can name.

use crate::account_files::{DynamicSecurityFile, UsersFile};
use crate::accounts::Passwords;
use crate::certificate::Certificate;
use crate::cluster_users::ClusterAccounts;
use crate::http_service::HttpService;
use crate::jwt::Jwt;
use crate::options::Options;
use crate::provider::ProviderError;
use crate::{ClusterUsers, Provider};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The providers that a configuration of this process can name, see [`Registry::install`].
static INSTALLED: OnceLock<Registry> = OnceLock::new();

/// Kind of provider that a configuration can name: its name, its options, and its constructor.
///
/// ```
/// use mqtt_auth::{Answer, ConnectInfo, Grant, Provider, ProviderError, ProviderKind, Registry, Setup, UserName};
///
/// /// Accepts clients whose password is their user name in reverse.
/// struct Reverse;
///
/// #[async_trait::async_trait]
/// impl Provider for Reverse {
///     async fn login(&self, info: &ConnectInfo) -> Answer {
///         let (Some(name), Some(password)) = (&info.username, &info.password) else { return Answer::NotMine(None) };
///         match UserName::new(name) {
///             Some(user) if name.bytes().rev().eq(password.iter().copied()) => Answer::Accept(Grant::to(user)),
///             _ => Answer::NotMine(None),
///         }
///     }
/// }
///
/// impl ProviderKind for Reverse {
///     const NAME: &'static str = "reverse";
///     type Options = ();
///
///     fn build(_: (), _: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
///         Ok(Box::new(Self))
///     }
/// }
///
/// let registry = Registry::standard().register::<Reverse>();
/// assert!(registry.names().any(|name| name == "reverse"));
/// ```
pub trait ProviderKind {
    /// Name of the provider in the configuration and in logs.
    const NAME: &'static str;

    /// Options of the provider. Unknown options must be refused: `#[serde(deny_unknown_fields)]`.
    type Options: DeserializeOwned;

    /// Creates the provider, and reads its files.
    ///
    /// # Errors
    /// Fails if an option has an invalid value, or if a file can't be used. The error is a sentence for operators.
    fn build(options: Self::Options, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError>;
}

/// HTTP request of a provider.
#[derive(Clone, Debug)]
pub struct Request {
    /// URL with `http://` or `https://`.
    pub url: String,
    /// Additional headers.
    pub headers: Vec<(&'static str, String)>,
    /// Content for a POST; `None` for a GET.
    pub json: Option<String>,
}

/// Answer to an HTTP request.
#[derive(Clone, Debug)]
pub struct Reply {
    /// HTTP status.
    pub status: u16,
    /// Time for which the answer is valid, from the header `Cache-Control`.
    pub max_age: Option<Duration>,
    /// Content of the answer.
    pub content: Vec<u8>,
}

impl Reply {
    /// Returns whether the status refuses this one request. A path that does not exist, a server that is too busy, or
    /// a problem with a proxy or the connection concerns all requests.
    pub(crate) fn is_denial(&self) -> bool {
        (400..500).contains(&self.status) && ![404, 405, 407, 408, 421, 425, 426, 429].contains(&self.status)
    }

    /// Returns the content of a successful answer.
    pub(crate) fn successful(&self) -> Result<&[u8], String> {
        let is_successful = (200..300).contains(&self.status);
        is_successful.then_some(&*self.content).ok_or_else(|| format!("the server answers with status {}", self.status))
    }
}

/// Function that sends a request and returns the answer, or the reason why there is none.
pub type Fetch = fn(Request) -> Pin<Box<dyn Future<Output = Result<Reply, String>> + Send>>;

/// Parts of the broker that providers use.
#[derive(Clone, Debug)]
pub struct Setup {
    pub(crate) passwords: Passwords,
    pub(crate) fetch: Option<Fetch>,
    pub(crate) cluster_users: ClusterUsers,
}

/// A provider, as a configuration names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProviderSpec {
    /// Name of the provider.
    pub name: String,
    /// Options of the provider. Numbers and flags may be texts.
    pub options: Value,
}

type Build = fn(&Value, &Setup) -> Result<Box<dyn Provider>, ProviderError>;

/// The providers that a configuration can name.
#[derive(Clone, Debug)]
pub struct Registry {
    kinds: Vec<(&'static str, Build)>,
}

fn build<K: ProviderKind>(options: &Value, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
    let read = K::Options::deserialize(Options(options.clone()));
    let has_none = options.as_object().is_some_and(Map::is_empty);
    // A configuration that names a provider alone has an empty map. A provider without options may also expect nothing.
    let read =
        if has_none { read.or_else(|error| serde_json::from_value(Value::Null).map_err(|_| error)) } else { read };
    K::build(read?, setup)
}

impl Registry {
    /// Returns a registry with all providers of this crate.
    #[must_use]
    pub fn standard() -> Self {
        Self { kinds: Vec::new() }
            .register::<UsersFile>()
            .register::<ClusterAccounts>()
            .register::<DynamicSecurityFile>()
            .register::<Certificate>()
            .register::<Jwt>()
            .register::<HttpService>()
    }

    /// Adds a provider that a configuration can name. It replaces one with the same name.
    #[must_use]
    pub fn register<K: ProviderKind>(mut self) -> Self {
        self.kinds.retain(|(name, _)| *name != K::NAME);
        self.kinds.push((K::NAME, build::<K>));
        self
    }

    /// Uses this registry for all configurations of this process, so that they can name its providers. Returns `false`
    /// and changes nothing if a configuration has been read already.
    pub fn install(self) -> bool {
        INSTALLED.set(self).is_ok()
    }

    /// Returns the providers that a configuration can name: those from [`Registry::install`], or
    /// [`Registry::standard`].
    #[must_use]
    pub fn installed() -> &'static Self {
        INSTALLED.get_or_init(Self::standard)
    }

    /// Returns the names of all providers.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.kinds.iter().map(|(name, _)| *name)
    }

    pub(crate) fn build(&self, spec: &ProviderSpec, setup: &Setup) -> Result<Arc<dyn Provider>, ProviderError> {
        match self.kinds.iter().find(|(name, _)| *name == spec.name) {
            Some((_, build)) => build(&spec.options, setup).map(Arc::from),
            None => {
                let known: Vec<&str> = self.names().collect();
                Err(format!("there is no such provider; known are {}", known.join(", ")).into())
            }
        }
    }
}
