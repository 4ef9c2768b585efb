//! Provider that accepts clients with a signed token (JSON Web Token, RFC 7519).

mod keys;
mod remote;
mod token;

use crate::pattern::insert_names;
use crate::provider::ProviderError;
use crate::registry::{ProviderKind, Setup};
use crate::rules::Rules;
use crate::token_rules::TokenRules;
use crate::watched_file::{WatchedFile, digest};
use crate::{Answer, ConnectInfo, Grant, Provider, Refusal, Rights, UserName};
use async_trait::async_trait;
use base_types::TenantId;
use keys::{Key, Keys, Verdict};
use remote::RemoteKeys;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use token::Token;

/// Name of the Authentication Method with which a client sends its token by AUTH.
const METHOD: &str = "JWT";
/// Audience with which the provider accepts the tokens for all programs.
const ANY: &str = "any";
/// Difference between the clocks of the broker and of the issuer that does not matter for the start of a token.
const CLOCK_DIFFERENCE_MS: u64 = 30_000;
const OTHER_ALGORITHM: Refusal =
    Refusal::Invalid("the token is signed with an algorithm that does not belong to the key");
const WRONG_SIGNATURE: Refusal = Refusal::Invalid("the signature of the token is wrong");

/// Returns whether a token was refused because none of the provider's keys has signed it.
pub(crate) fn is_of_other_key(refusal: Refusal) -> bool {
    [OTHER_ALGORITHM, WRONG_SIGNATURE].contains(&refusal)
}

/// Provider `jwt`: accepts clients with a token that a known key has signed. The token is in the password, or in the
/// Authentication Data of the method `JWT`.
pub(crate) struct Jwt {
    options: Options,
    keys: KeySource,
}

/// Options of the provider `jwt`. Exactly one of `secret`, `key` and `jwks` is needed.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Options {
    /// File with the secret for the algorithms HS256, HS384 and HS512.
    secret: Option<PathBuf>,
    /// PEM file with public keys or certificates.
    key: Option<PathBuf>,
    /// File or URL with public keys as a JSON Web Key Set.
    jwks: Option<String>,
    /// Field of CONNECT that has the token.
    #[serde(default)]
    from: Field,
    /// Claim that becomes the user name.
    #[serde(default = "sub")]
    user: String,
    /// Claim that names the tenant. Without it, all clients are in one tenant.
    tenant: Option<String>,
    /// Claim with the access rules of the client, which each token must have. Without this option, the rules are in the
    /// claim `acl`, and those of the node decide if a token lacks it.
    acl: Option<String>,
    /// Issuer of the tokens. Tokens of others are left to the next providers.
    issuer: Option<String>,
    /// Audience that the tokens must name, or [`ANY`].
    audience: Option<String>,
    /// Claims that a token must have, with their values. `%c` stands for the client id, `%u` for the user name in
    /// CONNECT.
    #[serde(default)]
    claims: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Field {
    #[default]
    Password,
    Username,
}

fn sub() -> String {
    "sub".to_owned()
}

enum KeySource {
    File(WatchedFile<Keys>),
    Url(RemoteKeys),
}

impl ProviderKind for Jwt {
    const NAME: &'static str = "jwt";
    type Options = Options;

    fn build(options: Options, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        let keys = match (&options.secret, &options.key, &options.jwks) {
            (Some(path), None, None) => KeySource::File(WatchedFile::open(path, read_secret)?),
            (None, Some(path), None) => KeySource::File(WatchedFile::open(path, read_pem)?),
            (None, None, Some(url)) if url.contains("://") => {
                let url = base_http::parse_url(url).map_err(|error| format!("jwks: {error}"))?;
                KeySource::Url(RemoteKeys::new(url, setup.fetch.ok_or("this program can't fetch keys from a URL")?))
            }
            (None, None, Some(path)) => KeySource::File(WatchedFile::open(Path::new(path), read_jwks)?),
            _ => return Err("exactly one of secret, key and jwks must be set".into()),
        };
        Ok(Box::new(Self { options, keys }))
    }
}

fn read_secret(path: &Path) -> Result<(Keys, String), ProviderError> {
    let text = read(path)?;
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.len() < 32 {
        return Err(
            format!("the secret in {} is too short: it must have at least 32 characters", path.display()).into()
        );
    }
    Ok((Keys::from(Key::Secret(secret.as_bytes().into())), digest(secret)))
}

fn read_pem(path: &Path) -> Result<(Keys, String), ProviderError> {
    let keys = base_files::public_keys(path).map_err(|error| in_file(path, &error))?;
    let digest = digest(&format!("{keys:?}"));
    Ok((keys.into_iter().map(Key::Public).collect(), digest))
}

fn read_jwks(path: &Path) -> Result<(Keys, String), ProviderError> {
    let text = read(path)?;
    let keys = Keys::parse_set(text.as_bytes()).map_err(|error| in_file(path, &error))?;
    if let Some(why) = keys.why_unusable() {
        return Err(in_file(path, &why));
    }
    Ok((keys, digest(&text)))
}

fn read(path: &Path) -> Result<String, ProviderError> {
    base_files::read(path).map_err(|error| in_file(path, &error))
}

fn in_file(path: &Path, error: &dyn std::fmt::Display) -> ProviderError {
    format!("cannot use the file {}: {error}", path.display()).into()
}

impl Jwt {
    /// Returns the field in which a client sends its token, if it has one.
    fn field<'a>(&self, info: &'a ConnectInfo) -> Option<&'a [u8]> {
        match (&info.exchange, self.options.from) {
            (Some(exchange), _) => exchange.data.as_deref().filter(|_| exchange.method == METHOD),
            (None, Field::Password) => info.password.as_deref(),
            (None, Field::Username) => info.username.as_ref().map(|name| name.as_bytes().as_ref()),
        }
    }

    /// Finds the key for a token, and checks its signature. Returns the answer for the client if it is not valid.
    async fn verify(&self, token: &Token<'_>) -> Option<Answer> {
        let verdict = match &self.keys {
            KeySource::File(file) => Some(file.content().verify(token)),
            KeySource::Url(remote) => remote.verify(token).await,
        };
        Some(match verdict {
            Some(Verdict::Valid) => return None,
            None => Answer::Refuse(Refusal::Unavailable),
            Some(Verdict::UnknownKey) => Answer::NotMine(Some("no key has the id (kid) that the token names")),
            Some(Verdict::OtherAlgorithm) => Answer::Refuse(OTHER_ALGORITHM),
            Some(Verdict::WrongSignature) => Answer::Refuse(WRONG_SIGNATURE),
        })
    }

    /// Checks the claims of a token with a valid signature.
    fn accept(&self, token: &Token<'_>, info: &ConnectInfo) -> Result<Grant, &'static str> {
        let Options { user, tenant, acl, audience, claims, .. } = &self.options;
        let now = info.at;
        let until = token.time("exp").map_err(|()| "the time in the claim exp of the token is invalid")?;
        if until.is_some_and(|until| until <= now) {
            return Err("the token has expired");
        }
        let from = token.time("nbf").map_err(|()| "the time in the claim nbf of the token is invalid")?;
        if from.is_some_and(|from| from.0 > now.0.saturating_add(CLOCK_DIFFERENCE_MS)) {
            return Err("the token is not valid yet");
        }
        if audience.as_ref().is_some_and(|audience| audience != ANY && !token.has("aud", audience)) {
            return Err("the token is for another audience");
        }
        for (claim, value) in claims {
            let value = insert_names(value, &info.client_id, info.username.as_deref(), |name| !name.is_empty());
            if !value.is_ok_and(|value| token.has(claim, &value)) {
                return Err("a claim of the token does not have the value that the configuration requires");
            }
        }
        let user = token.text(user).as_deref().and_then(UserName::new).ok_or("the token has no user name")?;
        let tenant = match tenant {
            None => TenantId::default(),
            Some(claim) => {
                let name = token.text(claim).ok_or("the token names no tenant")?;
                TenantId::new(name).map_err(|_| "the name of the tenant in the token is invalid")?
            }
        };
        let rights = match token.claim(acl.as_deref().unwrap_or("acl")) {
            None if acl.is_some() => return Err("the token lacks the claim with the access rules (option acl)"),
            None => Rights::Node,
            Some(rules) => Rights::Rules(Arc::new(Rules::from(TokenRules::parse(rules)?))),
        };
        Ok(Grant { tenant, rights, until, ..Grant::to(user) })
    }
}

#[async_trait]
impl Provider for Jwt {
    fn has_tenants(&self) -> bool {
        self.options.tenant.is_some()
    }

    fn checks_signatures(&self) -> bool {
        true
    }

    fn warning(&self) -> Option<&'static str> {
        self.options.audience.is_none().then_some(
            "a provider `jwt` has no `audience`, so it also accepts tokens that the issuer has made for other programs; \
             set the `aud` of the tokens for this broker, or `audience: any`",
        )
    }

    async fn login(&self, info: &ConnectInfo) -> Answer {
        let field = self.field(info).unwrap_or_default();
        let Some(token) = Token::parse(field) else {
            if info.username.is_none() && field.is_empty() && info.password.as_deref().is_some_and(Token::is_meant) {
                return Answer::NotMine(Some("the token is in the password, where this provider doesn't read it"));
            }
            let why = "the token is malformed, for example by a newline or padding, or has a `crit` header";
            return Answer::NotMine(Token::is_meant(field).then_some(why));
        };
        if self.options.issuer.as_ref().is_some_and(|issuer| token.text("iss").as_ref() != Some(issuer)) {
            return Answer::NotMine(Some("the token is from another issuer"));
        }
        if let Some(answer) = self.verify(&token).await {
            return answer;
        }
        self.accept(&token, info).map_or_else(|why| Answer::Refuse(Refusal::Invalid(why)), Answer::Accept)
    }

    fn start(&self) {
        if let KeySource::Url(remote) = &self.keys {
            remote.start();
        }
    }

    fn reload(&self, force: bool) -> Result<bool, ProviderError> {
        let KeySource::File(file) = &self.keys else { return Ok(false) };
        // Connected clients keep their rights until their tokens end.
        Ok(file.reload(force)?.is_some())
    }

    fn digest(&self) -> Option<String> {
        match &self.keys {
            KeySource::File(file) => Some(file.digest()),
            KeySource::Url(_) => None,
        }
    }
}

#[cfg(test)]
#[path = "jwt_test.rs"]
mod jwt_test;
