//! Authenticates clients with a list of providers, and decides what each client may do.

mod cluster_rules;
mod explain;
mod listeners;
mod other_nodes;
mod wills;

use crate::account_files::{DynamicSecurityFile, UsersFile};
use crate::accounts::Passwords;
use crate::certificate::{Certificate, is_subject_or_uri};
use crate::cluster_users::ClusterAccounts;
use crate::fingerprint::{Fingerprint, Fingerprints};
use crate::http_service::HttpService;
use crate::jwt::is_of_other_key;
use crate::known_devices::KnownDevices;
use crate::limiter::{Limiter, Verdict};
use crate::mosquitto::AclFile;
use crate::provider::{Acceptance, ProviderError};
use crate::registry::{Fetch, ProviderKind, Setup};
use crate::watched_file::{Parsed, WatchedFile, digest};
use crate::{
    Answer, ClusterUsers, ConnectInfo, Decision, Grant, LoginLimit, Permissions, Principal, Provider, ProviderSpec,
    Refusal, Registry, Rights, Rules, Standing, without_jwt,
};
use arc_swap::ArcSwap;
use base_types::{ClientId, TenantId};
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Poll;
use std::time::Instant;
use tracing::warn;

pub use cluster_rules::ClusterRules;
pub use explain::{Attempt, Explanation};
use listeners::Listener;
pub use listeners::ListenerAccess;
use other_nodes::Comparison;
pub use other_nodes::{Layout, RulesBySetup};
pub use wills::{ListenerTag, WillRules};

/// Maximum time for which a password that a service has rejected is refused without asking again.
const REJECTION_LASTS_MS: u64 = 5_000;

/// Clients that may connect without a user name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Anonymous {
    /// No client may connect without a user name.
    Never,
    /// Only local clients may connect without a user name, see [`ConnectInfo::is_local`].
    #[default]
    OnlyLocal,
    /// Clients on any machine may connect without a user name.
    Always,
}

/// Settings of [`Access`].
#[derive(Clone, Debug, Default)]
pub struct AccessConfig {
    /// Providers of authentication, in the order in which they are asked.
    pub providers: Vec<ProviderSpec>,
    /// Path of the file with access rules, see [`Rules::parse`].
    pub acl_file: Option<PathBuf>,
    /// Decides which clients may connect without a user name.
    pub anonymous: Anonymous,
    /// Number of passwords that are checked at the same time; 0 means one for each processor core.
    pub parallelism: usize,
    /// Limit for wrong passwords of one user from one address.
    pub limit: LoginLimit,
    /// Fetches the keys for tokens from URLs.
    pub fetch: Option<Fetch>,
    /// Whether the verified user name replaces the client id.
    pub user_is_client_id: bool,
    /// Users for the provider `clusterUsers`.
    pub cluster_users: ClusterUsers,
    /// Listeners with users or access rules of their own.
    pub listeners: Vec<ListenerAccess>,
    /// Whether `listeners` has all listeners, so that no client gets the node's settings as they are.
    pub has_all_listeners: bool,
    /// Names of the listeners that have the node's settings.
    pub plain_listeners: Vec<String>,
}

/// Reason why a provider or the rules file can't be used.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// A provider has an invalid option, or can't use one of its files.
    #[error("authentication provider {name}: {reason}")]
    Provider {
        /// Name of the provider.
        name: String,
        /// Description of the mistake.
        reason: ProviderError,
    },
    /// The rules file can't be read, or has mistakes.
    #[error("{0}")]
    Rules(ProviderError),
    /// A file has changed, but another one still has the error that an earlier reload reported.
    #[error("{0}")]
    StillInvalid(String),
    /// The operating system provides no random numbers.
    #[error("cannot check passwords: the operating system provides no random numbers")]
    NoRandomness,
}

/// Authentication and authorization of clients.
///
/// The providers are asked in their order, and the first one that knows the credentials decides. Without providers, the
/// broker ignores user names and treats every client as anonymous. Without any rules, a connected client may do
/// everything except publish to topics that start with `$`.
pub struct Access {
    providers: Providers,
    rules: Option<Arc<WatchedFile<Rules>>>,
    cluster_rules: Arc<ArcSwap<ClusterRules>>,
    anonymous: Anonymous,
    user_is_client_id: bool,
    cluster_users: ClusterUsers,
    /// Whether rules in force let clients subscribe to more than they may receive.
    has_wide_filters: AtomicBool,
    filters_queues: AtomicBool,
    generation: Arc<AtomicU64>,
    /// Keeps two reloads from running at once. Contains the error of each invalid file, by its position in a reload.
    reloading: Mutex<BTreeMap<usize, String>>,
    limiter: Arc<Limiter>,
    known_devices: KnownDevices,
    fingerprints: Arc<Fingerprints>,
    /// Access to the listeners that have users or rules of their own.
    listeners: Vec<Self>,
    /// Listener to which this object belongs; `None` for the node.
    listener: Option<Listener>,
    /// Whether clients can connect with these users and rules.
    is_used: bool,
    /// See [`AccessConfig::plain_listeners`].
    plain_listeners: Vec<String>,
    comparison: Comparison,
}

/// Providers of authentication in the order in which they are asked, each with its name.
type Providers = Vec<(String, Arc<dyn Provider>)>;

/// Digests of the users and the rules that are in force. Nodes compare them to find out whether their files differ. A
/// digest has only 64 bits, so it does not reveal a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccessDigests {
    /// Digest of the user names and password hashes; `None` if no provider has a file.
    pub users: Option<String>,
    /// Digest of the text of the rules file; `None` without one.
    pub rules: Option<String>,
}

/// Password of a client, for the limit of wrong passwords.
struct Guess<'a> {
    name: &'a str,
    /// Name under which the limit counts the password.
    counted_as: Cow<'a, str>,
    peer: IpAddr,
    password: Fingerprint,
    /// Digest of the password and the certificate.
    credentials: u64,
    /// Digest of everything else on which the result depends. The password may be right in another context.
    context: u64,
}

impl Access {
    /// Creates the providers and reads the files.
    ///
    /// # Errors
    /// Returns an error when a file is missing, unreadable or contains a mistake, or when a provider does not exist or
    /// refuses its options.
    pub fn open(config: AccessConfig) -> Result<Self, AccessError> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = if config.parallelism == 0 { cores } else { config.parallelism };
        let fingerprints = Arc::new(Fingerprints::new().ok_or(AccessError::NoRandomness)?);
        let setup = Setup {
            passwords: Passwords::new(threads, Arc::clone(&fingerprints)),
            fetch: config.fetch,
            cluster_users: config.cluster_users.clone(),
        };
        let mut access = Self {
            providers: open_providers(config.providers, &setup)?,
            rules: config.acl_file.map(|path| open_rules(&path)).transpose()?,
            cluster_rules: Arc::default(),
            anonymous: config.anonymous,
            user_is_client_id: config.user_is_client_id,
            cluster_users: config.cluster_users,
            has_wide_filters: AtomicBool::new(false),
            filters_queues: AtomicBool::new(false),
            generation: Arc::new(AtomicU64::new(1)),
            reloading: Mutex::default(),
            limiter: Arc::new(Limiter::new(config.limit)),
            known_devices: KnownDevices::default(),
            fingerprints,
            listeners: Vec::new(),
            listener: None,
            is_used: !config.has_all_listeners,
            plain_listeners: config.plain_listeners,
            comparison: Comparison::default(),
        };
        for listener in config.listeners {
            access.add_listener(listener, &setup)?;
        }
        access.rules_in_files().for_each(|rules| access.note_kind(&rules));
        Ok(access)
    }

    /// Returns the rules of all ACL files and Dynamic Security files, at any listener.
    fn rules_in_files(&self) -> impl Iterator<Item = Arc<Rules>> {
        let of_providers = self.all_providers().filter_map(|(_, provider)| provider.rules_for_others());
        self.all_rules().map(|rules| rules.content()).chain(of_providers)
    }

    /// Records what rules in use imply for queues. That lasts until a restart, because sessions outlive the rules.
    fn note_kind(&self, rules: &Rules) {
        self.has_wide_filters.fetch_or(rules.accept_wide_filters(), Ordering::Relaxed);
        self.filters_queues.fetch_or(rules.hide_messages(), Ordering::Relaxed);
    }

    /// Asks these providers before those of the configuration.
    #[must_use]
    pub fn with_providers(mut self, providers: impl IntoIterator<Item = Arc<dyn Provider>>) -> Self {
        self.providers.splice(0..0, providers.into_iter().map(|provider| ("own".to_owned(), provider)));
        self
    }

    /// Returns whether a provider can give clients a user name, at any listener. If none can, all clients count as the
    /// same user.
    #[must_use]
    pub fn has_users(&self) -> bool {
        self.everywhere().any(|access| !access.providers.is_empty())
    }

    /// Returns the warnings about the providers and their options, at any listener.
    #[must_use]
    pub fn warnings(&self) -> BTreeSet<&'static str> {
        let is_bypassed = |access: &Self| {
            let checks_secrets = |(name, provider): &&(String, Arc<dyn Provider>)| {
                has_accounts(name) || name == HttpService::NAME || provider.checks_signatures()
            };
            access.providers.iter().skip_while(|it| !checks_secrets(it)).any(|(_, provider)| provider.only_names())
        };
        let order = self.everywhere().any(is_bypassed).then_some(
            "`certificate: {password: true}` comes after a provider of passwords or JWTs, whose users can therefore log in with \
             any certificate; move it to the start of `providers`",
        );
        let mut rules = self.everywhere().filter_map(Self::shared_rules).flat_map(|it| [it.cluster, it.file]).flatten();
        let names = (!self.has_users() && rules.any(|rules| rules.name_users())).then_some(
            "ACL rules depend on usernames, but all clients are anonymous, because nothing authenticates them; add users, \
             or write these rules for client IDs",
        );
        let of_providers = self.all_providers().filter_map(|(_, provider)| provider.warning());
        of_providers
            .chain(self.rules_in_files().filter_map(|rules| rules.warning()))
            .chain(order)
            .chain(names)
            .collect()
    }

    /// Returns whether a login may give clients another tenant than the default one. The answer changes with the first
    /// and the last user of the cluster who has such a tenant.
    #[must_use]
    pub fn has_tenants(&self) -> bool {
        self.all_providers().any(|(_, provider)| provider.has_tenants())
    }

    /// Returns the tenant of the user of the cluster who logs in with a name such as `acme/ann`, if there is one.
    #[must_use]
    pub fn tenant_of_login(&self, name: &str) -> Option<TenantId> {
        self.cluster_users.tenant_of_login(name)
    }

    /// Returns whether it is certain that a tenant other than the default one has no such user. It never is if a JWT or
    /// a service can assign tenants.
    #[must_use]
    pub fn tenant_lacks_user(&self, tenant: &TenantId, user: &str) -> bool {
        *tenant != TenantId::default()
            && self.all_providers().all(|(name, provider)| name == ClusterAccounts::NAME || !provider.has_tenants())
            && self.cluster_users.lacks(tenant, user)
    }

    /// Returns whether clients may subscribe to more than they may receive, because the rules are files of Mosquitto.
    #[must_use]
    pub fn accepts_wide_filters(&self) -> bool {
        self.has_wide_filters.load(Ordering::Relaxed)
    }

    /// Returns whether an allowed subscription may match denied messages, which must then be kept out of the queues.
    #[must_use]
    pub fn filters_queues(&self) -> bool {
        self.filters_queues.load(Ordering::Relaxed)
    }

    /// Reads all files again. The new users and rules apply to new clients and to connected ones. Blocks on file I/O.
    ///
    /// # Errors
    /// Returns an error when a file can't be used. Its previous content then stays in force, and the other files apply
    /// nevertheless. So a mistake in the rules doesn't let a removed user log in.
    pub fn reload(&self) -> Result<(), AccessError> {
        self.read_again(true).map(drop)
    }

    /// Reads the files again that have changed since they were last read. Returns whether there was one. A change
    /// counts only if the file is still the same at the next call. Blocks on file I/O.
    ///
    /// # Errors
    /// Returns the errors of [`Access::reload`]. After an error, further calls return `Ok(false)` until a file changes
    /// again.
    pub fn reload_if_changed(&self) -> Result<bool, AccessError> {
        self.read_again(false)
    }

    /// Calls [`Provider::start`] for the providers of the node and of all listeners.
    pub fn start(&self) {
        self.all_providers().for_each(|(_, provider)| provider.start());
    }

    fn read_again(&self, force: bool) -> Result<bool, AccessError> {
        let mut invalid = self.reloading.lock();
        let providers = self.all_providers().map(|(name, provider)| {
            provider.reload(force).map_err(|reason| AccessError::Provider { name: name.clone(), reason })
        });
        let rules = self.all_rules().map(|rules| match rules.reload(force) {
            Ok(old) => {
                self.note_kind(&rules.content());
                self.note_combination(&self.cluster_rules.load());
                Ok(old.is_some())
            }
            Err(error) => Err(AccessError::Rules(error)),
        });
        let (mut has_changed, mut failed) = (false, None);
        for (position, reloaded) in providers.chain(rules).enumerate() {
            match reloaded {
                Ok(false) if !force => {}
                Ok(changed) => {
                    invalid.remove(&position);
                    has_changed |= changed;
                }
                Err(error) => {
                    invalid.insert(position, error.to_string());
                    failed = failed.or(Some(error));
                }
            }
        }
        if has_changed {
            self.generation.fetch_add(1, Ordering::AcqRel);
            failed = failed.or_else(|| invalid.values().next().cloned().map(AccessError::StillInvalid));
        }
        failed.map_or(Ok(has_changed), Err)
    }

    /// Returns the digests of the users and the rules that are in force.
    #[must_use]
    pub fn digests(&self) -> AccessDigests {
        let of_all = |digests: Vec<String>| match digests.as_slice() {
            [] => None,
            [one] => Some(one.clone()),
            several => Some(digest(&several.join("\n"))),
        };
        AccessDigests {
            users: of_all(self.all_providers().filter_map(|(_, provider)| provider.digest()).collect()),
            rules: of_all(self.all_rules().map(|rules| rules.digest()).collect()),
        }
    }

    /// Iterates over the providers of the node and of all listeners, each once.
    fn all_providers(&self) -> impl Iterator<Item = &(String, Arc<dyn Provider>)> {
        let own = self.everywhere().filter(|access| access.listener.as_ref().is_none_or(|own| own.has_own_providers));
        own.flat_map(|access| &access.providers)
    }

    /// Iterates over the rules files of the node and of all listeners, each once.
    fn all_rules(&self) -> impl Iterator<Item = &Arc<WatchedFile<Rules>>> {
        let own = self.everywhere().filter(|access| access.listener.as_ref().is_none_or(|own| own.has_own_rules));
        own.filter_map(|access| access.rules.as_ref())
    }

    /// Decides about the credentials in a CONNECT or AUTH packet. Call [`Access::at`] first, because a listener can
    /// have users of its own.
    pub async fn login(&self, info: &ConnectInfo) -> Decision {
        self.login_from(info, 0).await
    }

    /// Limits wrong passwords, and asks the providers from the index `first` on.
    fn login_from<'a>(
        &'a self,
        info: &'a ConnectInfo,
        first: usize,
    ) -> Pin<Box<dyn Future<Output = Decision> + Send + 'a>> {
        Box::pin(async move { self.limit_guesses(info, first).await })
    }

    async fn limit_guesses(&self, info: &ConnectInfo, first: usize) -> Decision {
        let guess = self.guess(info, first);
        // The limit comes before the providers, which may remember correct passwords. Otherwise guesses would be
        // unlimited as soon as the correct password is remembered.
        if let Some(guess) = &guess
            && let Some(refusal) = self.refuse_guess(guess)
            && !self.is_signed(info, first).await
        {
            return Decision::Refuse(refusal);
        }
        let mut decider = None;
        let decision = self.ask(info, first, guess.as_ref(), &mut decider).await;
        // Concurrent logins may have reached the limit meanwhile. Right and wrong passwords must then look the same.
        if let Some(guess) = &guess
            && !matches!(&decision, Decision::Accept(_, accepted) if self.was_signed(accepted))
            && self.limiter.is_beyond_limit(&guess.counted_as, guess.peer, &guess.password, Instant::now())
        {
            return Decision::Refuse(Refusal::TooManyFailures);
        }
        // Such a refusal tells nothing about a user or a password.
        if matches!(decision, Decision::Refuse(_))
            && decider.is_some_and(|index| self.is_before_passwords(first, index))
        {
            return decision;
        }
        match (&guess, &decision) {
            (Some(guess), Decision::Refuse(Refusal::BadCredentials)) => self.count(guess, Some(guess.context)),
            // Anybody can get these refusals for an unknown name, which must be treated like a known one.
            (Some(guess), Decision::Refuse(refusal @ Refusal::Invalid(_)))
                if decider.is_none() || is_of_other_key(*refusal) =>
            {
                self.count(guess, Some(guess.context));
            }
            // A login as another user does not prove the name in CONNECT, and neither does a token. The client could
            // get more guesses for any user with each new client id.
            (Some(guess), Decision::Accept(grant, accepted)) if !self.was_signed(accepted) => {
                let only_with = (!grant.is_for(guess.name)).then_some(guess.credentials);
                if only_with.is_none() {
                    self.limiter.succeeded(&guess.counted_as, guess.peer, &guess.password);
                }
                self.known_devices.add(guess.name, &info.client_id, only_with);
            }
            _ => {}
        }
        // The guess is counted first, because the client may leave during the delay. A certificate's login had its own.
        match decision {
            Decision::Refuse(refusal) if self.certifier(info, first).is_none() => {
                self.refuse(refusal, info, first).await
            }
            decision => decision,
        }
    }

    fn was_signed(&self, accepted: &Acceptance) -> bool {
        let provider = accepted.provider.and_then(|index| self.providers.get(index));
        provider.is_some_and(|(_, provider)| provider.checks_signatures())
    }

    /// Returns the index of the provider, from `first` on, that takes a client's name from its certificate.
    fn certifier(&self, info: &ConnectInfo, first: usize) -> Option<usize> {
        info.certificate.as_ref()?;
        self.providers.iter().skip(first).position(|(name, _)| name == Certificate::NAME).map(|index| first + index)
    }

    /// Returns whether a client has a valid token. A client of another tenant may have sent wrong passwords with the
    /// same user name, or the token may have counted as a wrong password before its key was known.
    async fn is_signed(&self, info: &ConnectInfo, first: usize) -> bool {
        for (_, provider) in self.providers.iter().skip(first).filter(|(_, provider)| provider.checks_signatures()) {
            if matches!(provider.login(info).await, Answer::Accept(_)) {
                return true;
            }
        }
        false
    }

    /// Returns whether the provider `index` checks tokens, and no provider from `first` to it has passwords.
    fn is_before_passwords(&self, first: usize, index: usize) -> bool {
        let mut earlier = self.providers.iter().take(index).skip(first);
        earlier.all(|(name, _)| !has_accounts(name))
            && self.providers.get(index).is_some_and(|(_, it)| it.checks_signatures())
    }

    /// Asks the providers in their order, from the index `first` on. If that is not 0, an earlier provider has
    /// determined the username, see [`Answer::Named`]. Sets `decider` to the last provider that knew the credentials.
    async fn ask(
        &self,
        info: &ConnectInfo,
        first: usize,
        guess: Option<&Guess<'_>>,
        decider: &mut Option<usize>,
    ) -> Decision {
        let (mut why, mut of_other_key, mut unknown_token) = (None, None, None);
        for (index, (name, provider)) in self.providers.iter().enumerate().skip(first) {
            if of_other_key.is_some() && !provider.checks_signatures() {
                break;
            }
            let answer = self.ask_provider(&**provider, info, guess.filter(|_| has_accounts(name))).await;
            if !matches!(answer, Answer::NotMine(_)) {
                *decider = Some(index);
            }
            match answer {
                // A client with a JWT wants to log in, even without a username.
                Answer::NotMine(Some(reason)) if provider.checks_signatures() => {
                    unknown_token = unknown_token.or(Some(reason))
                }
                Answer::NotMine(reason) => why = why.or(reason),
                Answer::Named(user) => {
                    let named = ConnectInfo { username: Some(user.as_bytestring().clone()), ..info.clone() };
                    return self.login_from(&named, index + 1).await;
                }
                Answer::Continue(data) => return Decision::Continue(data),
                // While a key is replaced, the next provider has the other one.
                Answer::Refuse(refusal) if is_of_other_key(refusal) => of_other_key = of_other_key.or(Some(refusal)),
                // The next provider may have the key. Otherwise this one could, so the token does not count as wrong.
                Answer::Refuse(Refusal::Unavailable) if provider.checks_signatures() => {
                    of_other_key = Some(Refusal::Unavailable);
                }
                Answer::Refuse(refusal) => return Decision::Refuse(refusal),
                Answer::Accept(grant) if first > 0 && !is_for_named(&grant, info) => {
                    let why = "the credentials belong to a different user than the client's certificate";
                    return Decision::Refuse(Refusal::Invalid(why));
                }
                Answer::Accept(grant) => return self.accept(grant, index, info),
            }
        }
        if let Some(refusal) = of_other_key.or(unknown_token.map(Refusal::Invalid)) {
            return Decision::Refuse(refusal);
        }
        let has_name = !self.providers.is_empty() && login_name(info).is_some();
        let refusal = match (why, self.anonymous) {
            (Some(why), _) if has_name || info.exchange.is_some() => Refusal::Invalid(why),
            _ if info.exchange.is_some() => Refusal::BadAuthenticationMethod,
            _ if has_name => Refusal::BadCredentials,
            (_, Anonymous::Never) => Refusal::AnonymousNotAllowed,
            (_, Anonymous::OnlyLocal) if !info.is_local => Refusal::NotLocal,
            (_, Anonymous::OnlyLocal | Anonymous::Always) => {
                return Decision::Accept(Box::default(), self.acceptance(None, Rights::Node, info));
            }
        };
        Decision::Refuse(refusal)
    }

    /// Asks a provider, and counts a `guess` until it is found right, unless the provider answers at once. A remembered
    /// password is accepted at once, so a client needn't wait for the check to know that its guess was wrong.
    async fn ask_provider(&self, provider: &dyn Provider, info: &ConnectInfo, mut guess: Option<&Guess<'_>>) -> Answer {
        let mut login = provider.login(info);
        poll_fn(|cx| {
            let answer = login.as_mut().poll(cx);
            if let Some(guess) = guess.take()
                && matches!(answer, Poll::Pending | Poll::Ready(Answer::Refuse(Refusal::Busy)))
            {
                self.count(guess, None);
            }
            answer
        })
        .await
    }

    /// Refuses a client after the same time, whichever provider from the index `first` on has its user, if any.
    async fn refuse(&self, refusal: Refusal, info: &ConnectInfo, first: usize) -> Decision {
        for (_, provider) in self.providers.iter().skip(first) {
            if let Err(instead) = provider.delay_refusal(info).await {
                return Decision::Refuse(instead);
            }
        }
        Decision::Refuse(refusal)
    }

    fn accept(&self, mut grant: Grant, provider: usize, info: &ConnectInfo) -> Decision {
        if self.user_is_client_id
            && let Some(user) = &grant.user
        {
            match ClientId::new(user.as_bytestring().clone()) {
                Ok(client) => grant.client = Some(client),
                Err(_) => return Decision::Refuse(Refusal::Invalid("the user name can't be a client id")),
            }
        }
        let mut acceptance = self.acceptance(Some(provider), grant.rights.clone(), info);
        // A user who is added to the cluster later overrides the entry in a file.
        if let Some(user) = &grant.user
            && let Some((accepted_by, _)) = self.providers.get(provider).filter(|(name, _)| has_accounts(name))
            && self.providers.iter().take(provider + 1).any(|(name, _)| name == ClusterAccounts::NAME)
        {
            let Ok(user) = self.cluster_users.connect(&grant.tenant, user) else {
                return Decision::Refuse(Refusal::Unavailable);
            };
            if let Some(user) = user.as_ref().filter(|_| accepted_by == ClusterAccounts::NAME) {
                user.record_login();
            }
            acceptance.password = user.as_ref().and_then(|user| user.password_digest());
            acceptance.user = user;
        }
        // A certificate assigns no tenant, so a tenant's user would enter the default one.
        if self.providers.get(provider).is_some_and(|(name, _)| name == Certificate::NAME)
            && let Some((tenant, name)) = grant.user.as_deref().and_then(ClusterUsers::split_login)
        {
            let Ok(namesake) = self.cluster_users.connect(&tenant, name) else {
                return Decision::Refuse(Refusal::Unavailable);
            };
            acceptance.namesake = namesake;
            if acceptance.has_namesake() {
                let why = "the certificate names a tenant's user, which requires `certificate: {password: true}`";
                return Decision::Refuse(Refusal::Invalid(why));
            }
        }
        Decision::Accept(Box::new(grant), acceptance)
    }

    fn acceptance(&self, provider: Option<usize>, rights: Rights, info: &ConnectInfo) -> Acceptance {
        let listener = self.listener.as_ref().map(|listener| listener.index);
        Acceptance { listener, provider, rights, is_local: info.is_local, ..Acceptance::default() }
    }

    fn guess<'a>(&self, info: &'a ConnectInfo, first: usize) -> Option<Guess<'a>> {
        let certifier = self.certifier(info, first);
        // If no password is checked before the certificate supplies the name, the one in CONNECT plays no part.
        let earlier = |index| self.providers.iter().take(index).skip(first);
        if certifier.is_some_and(|index| earlier(index).all(|(_, provider)| provider.checks_signatures())) {
            return None;
        }
        let name = login_name(info).filter(|_| !self.providers.is_empty() && info.exchange.is_none())?;
        let password = self.fingerprints.of(&self.realm_of(name), info.password.as_deref().unwrap_or_default());
        let certificate = info.certificate.as_ref().map_or(0, |it| self.fingerprints.of("", it).short());
        let credentials = password.short() ^ certificate;
        let counted_as = self.known_devices.counted_as(name, &info.client_id, credentials);
        let mut context = self.generation_of_all();
        // The password may be wrong only for this certificate, or, with a service, for this client ID.
        let has_service = self.providers.iter().any(|(name, _)| name == HttpService::NAME);
        if certifier.is_some() || has_service {
            context ^= self.fingerprints.of(&info.client_id, info.certificate.as_deref().unwrap_or_default()).short();
        }
        // The users of a service change without notice.
        if has_service {
            context ^= info.at.0 / REJECTION_LASTS_MS;
        }
        Some(Guess { name, counted_as, peer: info.peer, password, credentials, context })
    }

    /// Refuses a client without asking the providers, if it has sent too many wrong passwords, or the same one before.
    fn refuse_guess(&self, Guess { name, counted_as, peer, password, context, .. }: &Guess<'_>) -> Option<Refusal> {
        match self.limiter.look(counted_as, *peer, password, *context, Instant::now()) {
            Verdict::KeptOut => Some(Refusal::TooManyFailures),
            Verdict::Wrong { again } => {
                if again == self.limiter.limit().failures {
                    warn!(
                        user = shown(name), %peer,
                        "refused a client that keeps sending the same wrong password; correct the password on the \
                        device"
                    );
                }
                Some(Refusal::BadCredentials)
            }
            Verdict::Unknown => None,
        }
    }

    fn count(&self, Guess { name, counted_as, peer, password, .. }: &Guess<'_>, context: Option<u64>) {
        if self.limiter.failed(counted_as, *peer, password, context, Instant::now()) {
            let LoginLimit { failures, penalty, .. } = self.limiter.limit();
            let seconds = penalty.as_secs();
            warn!(
                user = shown(name), %peer, failures, seconds,
                "too many different wrong passwords: logins of this user from this address are refused until the \
                penalty ends"
            );
        }
    }

    /// Returns the current permissions of a connected client. The call never blocks.
    #[must_use]
    pub fn permissions(&self, client: &Principal) -> Permissions {
        // Only the node itself can connect with such an id. The definition of the bridge chooses the topics.
        if client.client.is_bridge() {
            return Permissions::of_bridge(self.generation());
        }
        self.of(client).permissions_here(client)
    }

    /// Returns the permissions of a client according to these users and rules.
    fn permissions_here(&self, client: &Principal) -> Permissions {
        // The generation is read first: if a file changes meanwhile, the permissions are compiled again.
        let generation = self.generation();
        let Some(shared) = self.shared_rules() else { return Permissions::nothing(generation) };
        match self.standing(client) {
            Standing::Listed(rights) => shared.permissions(&rights, client, generation),
            Standing::NoList => Permissions::as_granted(generation, true),
            Standing::Unknown => Permissions::nothing(generation),
        }
    }

    /// Returns the rights of a client now. The provider that accepted a connected client answers for it, unless the
    /// cluster has its user by now. For a client of which only the stored session is known, all providers are asked:
    /// the same name from two providers is the same user.
    fn standing(&self, client: &Principal) -> Standing {
        if client.accepted.as_ref().is_some_and(Acceptance::has_namesake) || self.is_shadowed(client) {
            return Standing::Unknown;
        }
        if let Some(Acceptance { user: Some(user), .. }) = &client.accepted
            && let Some(standing) = user.standing()
        {
            return standing;
        }
        if let Some(Acceptance { provider: Some(index), rights, .. }) = &client.accepted {
            return match self.providers.get(*index).map(|(_, provider)| provider.standing(client)) {
                Some(Standing::NoList) => Standing::Listed(rights.clone()),
                Some(standing) => standing,
                None => Standing::Unknown,
            };
        }
        let mut has_list = true;
        // The certificate provider lists every name, and would hide the others. `of_stored` adds its rights.
        for (_, provider) in self.providers.iter().filter(|(name, _)| name != Certificate::NAME) {
            match provider.standing(client) {
                Standing::Listed(rights) => return Standing::Listed(rights),
                Standing::NoList => has_list = false,
                Standing::Unknown => {}
            }
        }
        match &client.user {
            // Without providers, a name can come from a session that another node, or an earlier process, has stored.
            Some(_) if !self.providers.is_empty() => {
                if has_list {
                    Standing::Unknown
                } else {
                    Standing::NoList
                }
            }
            _ => Standing::Listed(Rights::Node),
        }
    }

    /// Returns whether the file of an earlier provider has gained the name with which a client has logged in. That file
    /// now decides what its session queues, so the client must log in again.
    fn is_shadowed(&self, client: &Principal) -> bool {
        let index = client.accepted.as_ref().and_then(|accepted| accepted.provider);
        let Some((index, user)) = index.zip(client.user.as_deref()) else { return false };
        client.tenant == TenantId::default()
            && self.providers.get(index).is_some_and(|(name, _)| has_accounts(name))
            && self.providers.iter().take(index).any(|(_, earlier)| earlier.has_in_file(user))
    }

    /// Returns a number that grows whenever the permissions of a connected client may have changed. The call costs two
    /// atomic loads.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire) + self.cluster_users.changes_of_rights()
    }

    /// Like [`Self::generation`], but also grows when a password changes, or a user who is not connected.
    #[must_use]
    pub fn generation_of_all(&self) -> u64 {
        self.generation.load(Ordering::Acquire) + self.cluster_users.changes()
    }
}

impl std::fmt::Debug for Access {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let providers: Vec<&str> = self.providers.iter().map(|(name, _)| name.as_str()).collect();
        f.debug_struct("Access").field("providers", &providers).finish_non_exhaustive()
    }
}

/// Returns whether the provider with this name checks passwords against a list of users.
fn has_accounts(provider: &str) -> bool {
    [ClusterAccounts::NAME, UsersFile::NAME, DynamicSecurityFile::NAME].contains(&provider)
}

/// Returns the username with which a client tries to log in. Some firmware sends empty credentials instead of none.
fn login_name(info: &ConnectInfo) -> Option<&str> {
    let has_password = info.password.as_ref().is_some_and(|password| !password.is_empty());
    info.username.as_deref().filter(|name| !name.is_empty() || has_password)
}

/// Returns whether a grant is for the user whom an earlier provider has named, see [`Answer::Named`].
fn is_for_named(grant: &Grant, info: &ConnectInfo) -> bool {
    let Some(name) = info.username.as_deref() else { return false };
    let has_no_tenant = || info.certificate.as_ref().is_some_and(|certificate| is_subject_or_uri(certificate, name));
    grant.is_for(name) || grant.user.as_deref() == Some(name) && has_no_tenant()
}

fn open_providers(specs: Vec<ProviderSpec>, setup: &Setup) -> Result<Providers, AccessError> {
    let build = |spec: ProviderSpec| match Registry::installed().build(&spec, setup) {
        Ok(provider) => Ok((spec.name, provider)),
        Err(reason) => Err(AccessError::Provider { name: spec.name, reason }),
    };
    specs.into_iter().map(build).collect()
}

fn open_rules(path: &Path) -> Result<Arc<WatchedFile<Rules>>, AccessError> {
    WatchedFile::open(path, read_rules).map(Arc::new).map_err(AccessError::Rules)
}

fn read_rules(path: &Path) -> Result<Parsed<Rules>, ProviderError> {
    let unreadable = |error| format!("cannot read rules file {}: {error}", path.display());
    let text = base_files::read(path).map_err(unreadable)?;
    let is_yaml = path.extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
    if !is_yaml && text.lines().all(|line| line.starts_with('#') || line.trim().is_empty()) {
        warn!("no client may publish or receive, because the rules file {} has no rules", path.display());
        return Ok((Rules::from(AclFile::default()), digest(&text)));
    }
    let rules = Rules::parse(&text).map_err(|error| format!("mistakes in rules file {}: {error}", path.display()))?;
    Ok((rules, digest(&text)))
}

/// Returns the first 100 characters of a user name, escaped for log messages: a client may send up to 64 KiB of any
/// characters.
fn shown(name: &str) -> String {
    let start: String = without_jwt(name).chars().take(100).collect();
    format!("{start:?}")
}

#[cfg(test)]
#[path = "access_test.rs"]
mod access_test;
