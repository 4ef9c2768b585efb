//! Access control of the HTTP interface: identifies callers by their token, and checks their role.

use super::{Token, json};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

/// Name of the cookie with which a browser proves that a person has logged in to the dashboard. It contains the random
/// id of the login, and never a token: browsers also send a cookie to the other ports of a host.
const COOKIE: &str = "hermod-login";

/// Returns the cookie for a login with this id (`name=value`), without attributes.
#[must_use]
pub fn cookie_with(login: &str) -> String {
    format!("{COOKIE}={login}")
}

/// Returns the id of the login that the cookie of a request contains.
#[must_use]
pub fn login_of(headers: &HeaderMap) -> Option<&str> {
    // The cookies of other programs on the same host can contain any bytes.
    let cookies = headers.get_all(header::COOKIE).iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b';'));
    let mut pairs = cookies.filter_map(|pair| str::from_utf8(pair).ok()?.trim().split_once('='));
    pairs.find(|(name, _)| *name == COOKIE).map(|(_, login)| login).filter(|login| !login.is_empty())
}

/// Role of a caller, which decides what it may do. Each role includes the rights of the roles before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The caller may read everything except secrets.
    View,
    /// The caller may also act on clients, sessions and messages, and start or end the maintenance of nodes.
    Operate,
    /// The caller may also change the cluster, its balancers, and the access to the HTTP interface.
    Administer,
}

impl Role {
    /// All roles, from the fewest rights to the most.
    pub const ALL: [Self; 3] = [Self::View, Self::Operate, Self::Administer];

    /// Returns the name of the role, as shown to people and written to files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::View => "view",
            Self::Operate => "operate",
            Self::Administer => "administer",
        }
    }

    /// Returns the role with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// Person or program that has a valid token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Name of the token.
    pub name: String,
    /// Role of the token.
    pub role: Role,
    /// The only tenant for which the token is valid; `None` if it is valid for the whole cluster.
    pub tenant: Option<String>,
    /// Tells the token from earlier and later ones with its name; `None` for the node's own tokens.
    pub version: Option<(u64, u64)>,
}

impl Holder {
    /// Returns the holder of a token for the whole cluster.
    #[must_use]
    pub fn of_cluster(name: &str, role: Role) -> Self {
        Self { name: name.to_owned(), role, tenant: None, version: None }
    }
}

/// A caller whose request was allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// Name of the caller's token, or `this machine` for a program of the node's own user without one.
    pub name: String,
    /// Address of the caller.
    pub address: SocketAddr,
    /// Role of the caller.
    pub role: Role,
    /// Tenant that the request is about: the one of the token, or else the one that the request names.
    pub tenant: Option<String>,
    /// Whether the token is valid only for `tenant`.
    pub is_confined: bool,
    /// See [`Holder::version`].
    pub token_version: Option<(u64, u64)>,
    /// Whether the request asks that a change fails if it can't be committed now.
    pub requires_commit: bool,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}", self.name, self.address)?;
        self.tenant.as_ref().map_or(Ok(()), |tenant| write!(f, " for the tenant {tenant:?}"))
    }
}

/// Future of a change to the logins.
pub type LoginFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Source of the tokens that operators have created with `hermod token add`, and of the logins to the dashboard.
pub trait Tokens: Send + Sync {
    /// Returns the holder of a token, if it is valid now.
    fn find(&self, token: &[u8]) -> Option<Holder>;

    /// Returns the holder of the token with which a person has logged in, if the login and the token are
    /// still valid.
    fn find_login(&self, login: &str) -> Option<Holder> {
        let _ = login;
        None
    }

    /// Returns whether a tenant is disabled. Its tokens can then only read.
    fn is_disabled(&self, tenant: &str) -> bool {
        let _ = tenant;
        false
    }

    /// Logs a browser in with a valid token, and returns the id of the login.
    ///
    /// # Errors
    /// Returns the reason if the login can't be stored.
    fn log_in<'a>(&'a self, token: &'a [u8]) -> LoginFuture<'a, Result<String, String>> {
        let _ = token;
        Box::pin(std::future::ready(Err("this node stores no logins".to_owned())))
    }

    /// Ends a login.
    fn log_out<'a>(&'a self, login: &'a str) -> LoginFuture<'a, ()> {
        let _ = login;
        Box::pin(std::future::ready(()))
    }
}

/// Reason why a request is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denied {
    /// The caller sent no token, or an invalid one.
    NeedsToken,
    /// The caller sent no token, and is not a program of the user who runs the node. `apiServerConfig.token` is not
    /// set.
    OnlyHere,
    /// The request was made by a web page from another site, or a proxy has replaced the `Host` header.
    OtherPage {
        /// `Origin` header of the request.
        origin: String,
        /// `Host` header of the request.
        host: String,
    },
    /// The caller's token is valid, but its role doesn't allow the request.
    Role {
        /// Name of the token.
        name: String,
        /// Role of the token.
        has: Role,
        /// Role that the request requires at least.
        needs: Role,
    },
    /// The caller's token is valid for one tenant, but the request is about the cluster or about another tenant.
    Tenant {
        /// Tenant of the token.
        tenant: String,
    },
    /// The caller's token is valid for a disabled tenant, and the request does more than read.
    Disabled {
        /// Tenant of the token.
        tenant: String,
    },
}

impl fmt::Display for Denied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NeedsToken => f.write_str(
                "this request needs the header `Authorization: Bearer TOKEN`, with apiServerConfig.token or a token \
                from `hermod token add`",
            ),
            Self::OnlyHere => f.write_str(
                "without a token, a node serves only programs of the user who runs it, on its own machine and at \
                127.0.0.1 or localhost, but no proxies. Others need the header `Authorization: Bearer TOKEN`, with a \
                token from `hermod token add` or from the file `api-token` in the data directory of the node",
            ),
            Self::OtherPage { origin, host } => write!(
                f,
                "the request comes from a page of {origin:?}, but was sent to {host:?}. If a proxy stands between the \
                browser and the node, it must pass on the header `Host` as the browser sends it, for nginx with \
                `proxy_set_header Host $http_host`"
            ),
            Self::Tenant { tenant } => write!(
                f,
                "the token is valid only for the tenant {tenant:?}, but this request needs a token for the whole cluster"
            ),
            Self::Disabled { tenant } => write!(f, "the tenant {tenant:?} is disabled, so its tokens can only read"),
            Self::Role { name, has, needs } => {
                write!(
                    f,
                    "the token {name:?} has the role {}, but this request needs the role {}",
                    has.name(),
                    needs.name()
                )
            }
        }
    }
}

impl IntoResponse for Denied {
    fn into_response(self) -> Response {
        let status = if self == Self::NeedsToken { StatusCode::UNAUTHORIZED } else { StatusCode::FORBIDDEN };
        let mut response = json(status, &json!({ "error": self.to_string() }));
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}

/// Function that gets each change by an operator, with the tenant that the change is about.
type Listener = Box<dyn Fn(Option<&str>, String) + Send + Sync>;

/// Identifies callers by their token, and checks their role. Programs of the user who runs the node need a token only
/// if the configuration contains one.
#[derive(Default)]
pub struct Gate {
    /// Value of `apiServerConfig.token`. If it is set, all callers need a token.
    token: Option<Token>,
    tokens: OnceLock<Arc<dyn Tokens>>,
    /// Function that returns whether the client at an address is a program of the user who runs the node, and no proxy.
    is_own_program: OnceLock<Box<dyn Fn(SocketAddr) -> bool + Send + Sync>>,
    /// Function that adds the changes by operators to the events of the node.
    listener: OnceLock<Listener>,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").field("token", &self.token).finish_non_exhaustive()
    }
}

impl Gate {
    /// Creates the access control with the token of the configuration, if there is one.
    #[must_use]
    pub fn new(token: Option<Token>) -> Self {
        Self { token, ..Self::default() }
    }

    /// Also accepts the tokens that operators have created. Only the first call has an effect.
    pub fn accept(&self, tokens: Arc<dyn Tokens>) {
        drop(self.tokens.set(tokens));
    }

    /// Permits everything to callers without a token for whose address `is_own_program` returns true. No header of a
    /// request can prove this, because a proxy passes on the headers of strangers. Only the first call has an effect.
    pub fn trust(&self, is_own_program: impl Fn(SocketAddr) -> bool + Send + Sync + 'static) {
        drop(self.is_own_program.set(Box::new(is_own_program)));
    }

    /// Passes the tenant and a description of each change by an operator to `listener`. Only the first call has an
    /// effect.
    pub fn listen(&self, listener: impl Fn(Option<&str>, String) + Send + Sync + 'static) {
        drop(self.listener.set(Box::new(listener)));
    }

    /// Reports a change by an operator to the listener. Use [`audit!`](crate::audit), which also logs the change.
    pub fn report(&self, tenant: Option<&str>, change: String) {
        if let Some(listener) = self.listener.get() {
            listener(tenant, change);
        }
    }

    /// Returns the caller of a request if its role is at least `needs`. Refuses each token of a tenant.
    ///
    /// # Errors
    /// Returns the reason for the refusal, which is also the HTTP response.
    pub fn open(&self, needs: Role, address: SocketAddr, headers: &HeaderMap) -> Result<Caller, Denied> {
        match self.open_for_tenants(needs, address, headers)? {
            Caller { tenant: Some(tenant), .. } => Err(Denied::Tenant { tenant }),
            caller => Ok(caller),
        }
    }

    /// Like [`Self::open`], but also accepts the token of a tenant. The handler must confine the request to this
    /// tenant.
    ///
    /// # Errors
    /// Returns the reason for the refusal, which is also the HTTP response.
    pub fn open_for_tenants(&self, needs: Role, address: SocketAddr, headers: &HeaderMap) -> Result<Caller, Denied> {
        let caller = self.open_for_reading(needs, address, headers)?;
        let is_disabled = |tenant: &&String| self.tokens.get().is_some_and(|tokens| tokens.is_disabled(tenant));
        match caller.tenant.as_ref().filter(|_| needs > Role::View).filter(is_disabled) {
            Some(tenant) => Err(Denied::Disabled { tenant: tenant.clone() }),
            None => Ok(caller),
        }
    }

    /// Like [`Self::open_for_tenants`], for a request that changes nothing. Accepts the token of a disabled tenant.
    ///
    /// # Errors
    /// Returns the reason for the refusal, which is also the HTTP response.
    pub fn open_for_reading(&self, needs: Role, address: SocketAddr, headers: &HeaderMap) -> Result<Caller, Denied> {
        let caller = self.caller(needs, address, headers)?;
        if caller.role < needs {
            return Err(Denied::Role { name: caller.name, has: caller.role, needs });
        }
        Ok(caller)
    }

    /// Returns whether the access of a request depends on the tokens that operators have created.
    #[must_use]
    pub fn depends_on_stored_tokens(&self, headers: &HeaderMap) -> bool {
        let holder = match bearer(headers) {
            Some(token) => self.find(token),
            None if login_of(headers).is_some() => self.find_login(headers),
            None => return false,
        };
        holder.is_none_or(|holder| holder.version.is_some())
    }

    fn caller(&self, needs: Role, address: SocketAddr, headers: &HeaderMap) -> Result<Caller, Denied> {
        let caller = |Holder { name, role, tenant, version }| {
            let (is_confined, token_version) = (tenant.is_some(), version);
            Caller { name, address, role, tenant, is_confined, token_version, requires_commit: false }
        };
        // A caller whose token has ended must not get more rights than before, so a wrong token is always refused.
        if let Some(token) = bearer(headers) {
            return self.find(token).map(caller).ok_or(Denied::NeedsToken);
        }
        // A browser adds the cookie to every request to this server, even if a page from another site makes it. So the
        // cookie counts only for pages from this server.
        let other_page = other_page(headers);
        if login_of(headers).is_some() {
            let found = self.find_login(headers).ok_or(Denied::NeedsToken)?;
            return other_page.map_or_else(|| Ok(caller(found)), Err);
        }
        if self.token.is_some() {
            return Err(Denied::NeedsToken);
        }
        let may_be_own = address.ip().to_canonical().is_loopback()
            && names_this_machine(headers)
            && !is_proxied(headers)
            && other_page.is_none()
            && !is_made_by_other_site(needs, headers);
        // The check of the program takes the longest.
        if may_be_own && self.is_own_program.get().is_some_and(|is_own_program| is_own_program(address)) {
            return Ok(caller(Holder::of_cluster("this machine", Role::Administer)));
        }
        Err(Denied::OnlyHere)
    }

    /// Returns the holder of a token: the one from the configuration, or one that an operator has created.
    #[must_use]
    pub fn find(&self, given: &[u8]) -> Option<Holder> {
        if self.token.as_ref().is_some_and(|token| token.is(given)) {
            return Some(Holder::of_cluster("apiServerConfig.token", Role::Administer));
        }
        self.tokens.get()?.find(given)
    }

    /// Returns the holder of the token with which a browser has logged in, if its login is still valid.
    #[must_use]
    pub fn find_login(&self, headers: &HeaderMap) -> Option<Holder> {
        self.tokens.get()?.find_login(login_of(headers)?)
    }

    /// Logs a browser in with a token, and returns the id of the login for its cookie. Returns `None` if the token is
    /// not valid.
    ///
    /// # Errors
    /// Returns the reason if the login can't be stored.
    pub async fn log_in(&self, token: &[u8]) -> Result<Option<String>, String> {
        let Some(tokens) = self.tokens.get().filter(|_| self.find(token).is_some()) else { return Ok(None) };
        tokens.log_in(token).await.map(Some)
    }

    /// Ends the login that the cookie of a request contains.
    pub async fn log_out(&self, headers: &HeaderMap) {
        if let Some((tokens, login)) = self.tokens.get().zip(login_of(headers)) {
            tokens.log_out(login).await;
        }
    }
}

/// Returns the bearer token of a request. Other schemes belong to a proxy, which may pass on its own header.
fn bearer(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.as_bytes().split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| token.trim_ascii())
}

/// Returns whether the `Host` header contains an IP address or `localhost`. This protects against DNS rebinding: a
/// malicious web page in a local browser can reach this server only through a host name of its own.
fn names_this_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
    host.parse::<SocketAddr>().is_ok()
        || host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok()
        || host.split(':').next().is_some_and(|name| name.eq_ignore_ascii_case("localhost"))
}

/// Returns whether a proxy says that it has forwarded the request. Many proxies don't say so.
fn is_proxied(headers: &HeaderMap) -> bool {
    let is_from_proxy =
        |name: &str| name.starts_with("x-forwarded-") || ["forwarded", "via", "x-real-ip"].contains(&name);
    headers.keys().any(|name| is_from_proxy(name.as_str()))
}

/// Returns whether another site has made a request without an `Origin`, as for an image. It may only link to a page
/// that changes nothing.
fn is_made_by_other_site(needs: Role, headers: &HeaderMap) -> bool {
    let is_link = needs == Role::View && headers.get("sec-fetch-dest").is_some_and(|target| target == "document");
    let names_other_site =
        headers.get("sec-fetch-site").is_some_and(|site| site == "cross-site" || site == "same-site");
    // A prefetch by a speculation rule claims that the user has entered the address.
    (names_other_site || headers.contains_key("sec-purpose")) && !is_link
}

/// Returns [`Denied::OtherPage`] if the request was made by a web page from another site.
#[must_use]
pub fn other_page(headers: &HeaderMap) -> Option<Denied> {
    let origin = headers.get(header::ORIGIN)?.as_bytes();
    let host = headers.get(header::HOST).map_or(&b""[..], HeaderValue::as_bytes);
    let named = origin.strip_prefix(b"https://").or_else(|| origin.strip_prefix(b"http://"));
    // Browsers set this header themselves, and compare the address in their address bar, which a proxy can't change.
    let is_same = headers.get("sec-fetch-site").map_or(named == Some(host), |site| site == "same-origin");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (!is_same).then(|| Denied::OtherPage { origin: text(origin), host: text(host) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Knows one token and one login, which has ended.
    struct One;

    impl Tokens for One {
        fn find(&self, token: &[u8]) -> Option<Holder> {
            (token == b"viewer's").then(|| Holder::of_cluster("wall", Role::View))
        }

        fn find_login(&self, login: &str) -> Option<Holder> {
            (login == "1234").then(|| Holder::of_cluster("apiServerConfig.token", Role::Administer))
        }
    }

    fn ask(gate: &Gate, needs: Role, address: &str, headers: &[(&'static str, &'static str)]) -> Result<Role, Denied> {
        let headers = headers.iter().map(|(name, value)| {
            let name = header::HeaderName::from_static(name);
            (name, HeaderValue::from_static(value))
        });
        gate.open(needs, address.parse().unwrap(), &headers.collect()).map(|caller| caller.role)
    }

    #[test]
    fn a_login_is_found_beside_cookies_that_are_not_ascii() {
        let cookies = [&b"name=J\xc3\xb6rg; old=\xff; "[..], cookie_with("1234").as_bytes()].concat();
        let headers = HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_bytes(&cookies).unwrap())]);
        assert_eq!(login_of(&headers), Some("1234"));
    }

    fn other_page(origin: &str, host: &str) -> Result<Role, Denied> {
        Err(Denied::OtherPage { origin: origin.into(), host: host.into() })
    }

    const HOST: (&str, &str) = ("host", "127.0.0.1:8091");
    /// Port of a program of the user who runs the node.
    const OWN: &str = "127.0.0.1:5000";
    /// Port of another program on the same machine, such as a proxy.
    const OTHER: &str = "127.0.0.1:6000";

    fn gate_without_token() -> Gate {
        let gate = Gate::default();
        gate.trust(|client| client.port() == 5000);
        gate.accept(Arc::new(One));
        gate
    }

    #[test]
    fn without_a_token_only_own_programs_are_let_in() {
        let gate = gate_without_token();
        assert_eq!(ask(&gate, Role::Administer, OWN, &[HOST]), Ok(Role::Administer));
        assert_eq!(
            ask(&gate, Role::Administer, OWN, &[HOST, ("origin", "http://127.0.0.1:8091")]),
            Ok(Role::Administer)
        );
        assert_eq!(ask(&gate, Role::View, OTHER, &[HOST]), Err(Denied::OnlyHere));
        assert_eq!(ask(&gate, Role::View, "10.0.0.9:5000", &[HOST]), Err(Denied::OnlyHere));
        for foreign in [
            ("x-forwarded-for", "10.0.0.9"),
            ("via", "1.1 proxy"),
            ("sec-purpose", "prefetch"),
            ("origin", "https://elsewhere.example"),
            ("origin", "null"),
        ] {
            assert_eq!(ask(&gate, Role::View, OWN, &[HOST, foreign]), Err(Denied::OnlyHere), "{foreign:?}");
        }
        let loads = |needs, target| {
            ask(&gate, needs, OWN, &[HOST, ("sec-fetch-site", "cross-site"), ("sec-fetch-dest", target)]).is_ok()
        };
        assert!(loads(Role::View, "document") && !loads(Role::View, "image") && !loads(Role::Administer, "document"));
        assert_eq!(ask(&gate, Role::View, OWN, &[("host", "rebound.example")]), Err(Denied::OnlyHere));
        assert_eq!(ask(&Gate::default(), Role::View, OWN, &[HOST]), Err(Denied::OnlyHere));
    }

    #[test]
    fn a_token_that_has_ended_gives_no_rights_to_own_programs() {
        let gate = gate_without_token();
        let ended = ("authorization", "Bearer removed");
        assert_eq!(ask(&gate, Role::View, OWN, &[HOST, ended]), Err(Denied::NeedsToken));
        assert_eq!(ask(&gate, Role::View, OWN, &[HOST, ("cookie", "hermod-login=99")]), Err(Denied::NeedsToken));
        // The password is meant for a proxy.
        assert_eq!(ask(&gate, Role::View, OWN, &[HOST, ("authorization", "Basic YTpi")]), Ok(Role::Administer));
    }

    #[test]
    fn a_token_counts_from_everywhere_and_for_its_role() {
        let gate = Gate::new(Token::new("the configured one"));
        gate.trust(|_| true);
        gate.accept(Arc::new(One));
        let there = "10.0.0.9:5000";
        for header in ["Bearer the configured one", "bearer the configured one", "BEARER  the configured one"] {
            assert_eq!(ask(&gate, Role::Administer, there, &[("authorization", header)]), Ok(Role::Administer));
        }
        let viewer = [("authorization", "Bearer viewer's")];
        assert_eq!(ask(&gate, Role::View, there, &viewer), Ok(Role::View));
        let too_little = Denied::Role { name: "wall".into(), has: Role::View, needs: Role::Operate };
        assert_eq!(ask(&gate, Role::Operate, there, &viewer), Err(too_little));
        assert_eq!(ask(&gate, Role::View, there, &[("authorization", "Bearer another")]), Err(Denied::NeedsToken));
        assert_eq!(ask(&gate, Role::View, OWN, &[HOST]), Err(Denied::NeedsToken));
    }

    #[test]
    fn a_cookie_counts_for_pages_from_here() {
        let gate = Gate::new(Token::new("the configured one"));
        gate.accept(Arc::new(One));
        let cookie = ("cookie", "a=b; hermod-login=1234");
        assert!(cookie.1.ends_with(&cookie_with("1234")));
        let host = ("host", "hermod.example");
        let there = "10.0.0.9:5000";
        let own = ("origin", "https://hermod.example");
        let basic = ("authorization", "Basic YTpi");
        for headers in [&[cookie, host][..], &[cookie, host, own], &[cookie, host, basic]] {
            assert_eq!(ask(&gate, Role::Operate, there, headers), Ok(Role::Administer), "{headers:?}");
        }
        let foreign = "https://elsewhere.example";
        assert_eq!(
            ask(&gate, Role::Operate, there, &[cookie, host, ("origin", foreign)]),
            other_page(foreign, "hermod.example")
        );
    }

    #[test]
    fn a_browser_behind_a_proxy_says_whether_a_page_is_from_here() {
        let gate = gate_without_token();
        // By default, nginx replaces the host by the address of the node.
        let page = [("cookie", "hermod-login=1234"), HOST, ("origin", "https://hermod.example")];
        let with = |site| ask(&gate, Role::Operate, OTHER, &[page[0], page[1], page[2], ("sec-fetch-site", site)]);
        assert_eq!(with("same-origin"), Ok(Role::Administer));
        for site in ["same-site", "cross-site", "none"] {
            assert_eq!(with(site), other_page("https://hermod.example", HOST.1), "{site}");
        }
        let refused = ask(&gate, Role::Operate, OTHER, &page).unwrap_err().to_string();
        assert!(refused.contains("proxy_set_header Host $http_host"), "{refused}");
    }
}
