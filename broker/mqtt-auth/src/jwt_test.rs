//! Tests of the provider `jwt`, with tokens that are signed here.

use super::*;
use crate::registry::{Fetch, Reply};
use crate::{Access, AccessConfig, Decision, Exchange};
use base_types::WallMs;
use base64ct::{Base64UrlUnpadded, Encoding};
use bytes::Bytes;
use ring::hmac;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, Ed25519KeyPair, KeyPair};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::time::Duration;

const NOW: WallMs = WallMs(1_800_000_000_000);
const LATER: u64 = 1_800_000_100;
const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    Base64UrlUnpadded::encode_string(bytes.as_ref())
}

fn signed(header: &Value, claims: &Value, sign: impl FnOnce(&[u8]) -> Vec<u8>) -> String {
    let text = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    format!("{text}.{}", encode(sign(text.as_bytes())))
}

fn with_secret(claims: &Value) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    signed(&json!({"alg": "HS256"}), claims, |text| hmac::sign(&key, text).as_ref().to_vec())
}

fn info(token: &str) -> ConnectInfo {
    ConnectInfo {
        client_id: "c1".into(),
        username: Some("whoever".into()),
        password: Some(Bytes::from(token.to_owned())),
        peer: Ipv4Addr::LOCALHOST.into(),
        is_local: false,
        certificate: None,
        exchange: None,
        at: NOW,
    }
}

fn jwt(options: Value, file: &str) -> (Jwt, tempfile::NamedTempFile) {
    let kept = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(kept.path(), file).unwrap();
    let mut options: Options = serde_json::from_value(options).unwrap();
    let keys = if file.starts_with('{') {
        KeySource::File(WatchedFile::open(kept.path(), read_jwks).unwrap())
    } else if file.starts_with('-') {
        KeySource::File(WatchedFile::open(kept.path(), read_pem).unwrap())
    } else {
        KeySource::File(WatchedFile::open(kept.path(), read_secret).unwrap())
    };
    options.secret = Some(kept.path().to_owned());
    (Jwt { options, keys }, kept)
}

/// Returns the user and the tenant, or the reason why the token is refused.
async fn login(jwt: &Jwt, info: &ConnectInfo) -> Result<(String, TenantId), String> {
    match jwt.login(info).await {
        Answer::Accept(grant) => Ok((grant.user.unwrap().to_string(), grant.tenant)),
        Answer::Refuse(Refusal::Invalid(why)) => Err(why.to_owned()),
        Answer::NotMine(why) => Err(format!("not mine: {}", why.unwrap_or_default())),
        other => Err(format!("{other:?}")),
    }
}

fn user(name: &str) -> Result<(String, TenantId), String> {
    Ok((name.to_owned(), TenantId::default()))
}

#[tokio::test]
async fn a_token_says_who_the_client_is_and_for_how_long() {
    let (jwt, _file) = jwt(json!({"tenant": "org"}), SECRET);
    let token = with_secret(&json!({"sub": "ann", "org": "acme", "exp": LATER, "acl": {"pub": ["a"]}}));
    let Answer::Accept(grant) = jwt.login(&info(&token)).await else { panic!("refused") };
    assert_eq!((grant.user.as_deref(), grant.tenant.as_str()), (Some("ann"), "acme"));
    assert_eq!(grant.until, Some(WallMs(LATER * 1000)));
    assert!(matches!(grant.rights, Rights::Rules(_)));

    // The client can send the token by AUTH too.
    let exchange = |method: &str| {
        let data = Some(Bytes::from(token.clone()));
        Some(Exchange { method: method.into(), data, reauthenticate: true })
    };
    let by_auth = ConnectInfo { password: None, exchange: exchange("JWT"), ..info("") };
    assert!(matches!(jwt.login(&by_auth).await, Answer::Accept(_)));
    let other = ConnectInfo { exchange: exchange("SCRAM-SHA-256"), ..info(&token) };
    assert!(matches!(jwt.login(&other).await, Answer::NotMine(None)));
}

#[tokio::test]
async fn a_token_that_no_provider_knows_is_refused_also_without_a_username() {
    let (jwt, _file) = jwt(json!({"issuer": "id"}), SECRET);
    let config = AccessConfig { anonymous: crate::Anonymous::Always, ..AccessConfig::default() };
    let access = Access::open(config).unwrap().with_providers([Arc::new(jwt) as _]);
    let foreign = ConnectInfo { username: None, ..info(&with_secret(&json!({"sub": "ann", "iss": "other"}))) };
    assert!(matches!(access.login(&foreign).await, Decision::Refuse(Refusal::Invalid(_))));
    let malformed = ConnectInfo { username: None, ..info(&(with_secret(&json!({"sub": "ann", "iss": "id"})) + "\n")) };
    assert!(matches!(access.login(&malformed).await, Decision::Refuse(Refusal::Invalid(_))));
    assert!(matches!(access.login(&ConnectInfo { password: None, ..foreign }).await, Decision::Accept(..)));
}

#[tokio::test]
async fn a_token_in_the_wrong_field_does_not_make_its_client_anonymous() {
    let (jwt, _file) = jwt(json!({"from": "username"}), SECRET);
    let misplaced = ConnectInfo { username: None, ..info(&with_secret(&json!({"sub": "ann"}))) };
    assert!(matches!(jwt.login(&misplaced).await, Answer::NotMine(Some(_))));
}

#[tokio::test]
async fn a_wrong_token_is_refused_with_its_reason() {
    let options = json!({"issuer": "id", "audience": "mqtt", "claims": {"dev": "%c"}});
    let (jwt, _file) = jwt(options, SECRET);
    let good = json!({"sub": "ann", "iss": "id", "aud": ["web", "mqtt"], "dev": "c1", "exp": LATER, "nbf": LATER - 90});
    assert_eq!(login(&jwt, &info(&with_secret(&good))).await, user("ann"));
    for (claim, value, why) in [
        ("iss", json!("other"), "not mine: the token is from another issuer"),
        ("aud", json!("web"), "audience"),
        ("dev", json!("c2"), "a claim of the token"),
        ("exp", json!(1_800_000_000), "expired"),
        ("exp", json!("soon"), "claim exp"),
        ("nbf", json!(LATER), "not valid yet"),
        ("sub", json!(""), "no user name"),
        ("sub", json!(true), "no user name"),
        ("acl", json!("everything"), "access rules"),
    ] {
        let mut claims = good.clone();
        claims[claim] = value;
        let refused = login(&jwt, &info(&with_secret(&claims))).await.unwrap_err();
        assert!(refused.contains(why), "{claim}: {refused}");
    }
    let forged = |header: Value| signed(&header, &good, |_| vec![1; 32]);
    for (token, why) in [
        (forged(json!({"alg": "HS256"})), "signature"),
        (forged(json!({"alg": "none"})), "algorithm"),
        (forged(json!({"alg": "RS256"})), "algorithm"),
        (forged(json!({"alg": "HS256", "crit": ["b64"]})), "not mine"),
        ("a password".to_owned(), "not mine"),
        ("a.b.c".to_owned(), "not mine"),
    ] {
        let refused = login(&jwt, &info(&token)).await.unwrap_err();
        assert!(refused.contains(why), "{token}: {refused}");
    }
}

/// Two keys in a set, and functions that sign with them.
struct Issuer {
    ec: EcdsaKeyPair,
    ed: Ed25519KeyPair,
}

impl Issuer {
    fn new() -> Self {
        let random = SystemRandom::new();
        let ec = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
        let ed = Ed25519KeyPair::generate_pkcs8(&random).unwrap();
        Self {
            ec: EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, ec.as_ref(), &random).unwrap(),
            ed: Ed25519KeyPair::from_pkcs8(ed.as_ref()).unwrap(),
        }
    }

    fn set(&self) -> String {
        let (x, y) = self.ec.public_key().as_ref()[1..].split_at(32);
        json!({"keys": [
            {"kty": "oct", "kid": "shared", "k": encode("no secret")},
            {"kty": "EC", "crv": "P-256", "kid": "ec", "use": "sig", "alg": "ES256", "x": encode(x), "y": encode(y)},
            {"kty": "OKP", "crv": "Ed25519", "kid": "ed", "x": encode(self.ed.public_key())},
            {"kty": "EC", "crv": "P-521", "kid": "large"},
        ]})
        .to_string()
    }

    fn token(&self, key: &str, algorithm: &str) -> String {
        signed(&json!({"alg": algorithm, "kid": key}), &json!({"sub": key}), |text| match algorithm {
            "ES256" => self.ec.sign(&SystemRandom::new(), text).unwrap().as_ref().to_vec(),
            _ => self.ed.sign(text).as_ref().to_vec(),
        })
    }
}

#[tokio::test]
async fn the_key_that_a_token_names_must_have_signed_it() {
    let issuer = Issuer::new();
    let (jwt, _file) = jwt(json!({}), &issuer.set());
    assert_eq!(login(&jwt, &info(&issuer.token("ec", "ES256"))).await, user("ec"));
    assert_eq!(login(&jwt, &info(&issuer.token("ed", "EdDSA"))).await, user("ed"));
    for (key, algorithm, why) in
        [("ec", "EdDSA", "algorithm"), ("ed", "ES256", "algorithm"), ("new", "ES256", "no key")]
    {
        let refused = login(&jwt, &info(&issuer.token(key, algorithm))).await.unwrap_err();
        assert!(refused.contains(why), "{key} {algorithm}: {refused}");
    }
    let stranger = Issuer::new().token("ed", "EdDSA");
    assert!(login(&jwt, &info(&stranger)).await.unwrap_err().contains("signature"));
}

#[tokio::test]
async fn a_public_key_is_never_a_secret() {
    let pair = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pem = pair.public_key_pem();
    let (jwt, _file) = jwt(json!({}), &pem);
    let signer =
        EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &pair.serialize_der(), &SystemRandom::new());
    let claims = json!({"sub": "ann"});
    let good = signed(&json!({"alg": "ES256"}), &claims, |text| {
        signer.unwrap().sign(&SystemRandom::new(), text).unwrap().as_ref().to_vec()
    });
    assert_eq!(login(&jwt, &info(&good)).await, user("ann"));
    let key = hmac::Key::new(hmac::HMAC_SHA256, pem.as_bytes());
    let forged = signed(&json!({"alg": "HS256"}), &claims, |text| hmac::sign(&key, text).as_ref().to_vec());
    assert!(login(&jwt, &info(&forged)).await.unwrap_err().contains("algorithm"));
}

#[test]
fn a_signature_with_rsa_is_checked() {
    // RFC 7515, appendix A.2.
    const N: &str = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";
    const TOKEN: &str = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ.cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
    let set = json!({"keys": [{"kty": "RSA", "n": N, "e": "AQAB"}]}).to_string();
    let keys = Keys::parse_set(set.as_bytes()).unwrap();
    assert_eq!(keys.verify(&Token::parse(TOKEN.as_bytes()).unwrap()), Verdict::Valid);
    let changed = TOKEN.replacen("cC4h", "cC4i", 1);
    assert_eq!(keys.verify(&Token::parse(changed.as_bytes()).unwrap()), Verdict::WrongSignature);
}

#[tokio::test]
async fn claims_may_be_nested_and_be_lists_numbers_or_flags() {
    let claims = json!({"realm.roles": "mqtt", "https://a.example/x.level": "3", "verified": "true", "name": "%u"});
    let (jwt, _file) = jwt(json!({"user": "app.id", "acl": "app.acl", "audience": "2718", "claims": claims}), SECRET);
    let good = json!({
        "aud": ["2718"], "app": {"id": 7, "acl": {}}, "realm": {"roles": ["web", "mqtt"]},
        "https://a.example/x": {"level": 3}, "verified": true, "name": "whoever"
    });
    assert_eq!(login(&jwt, &info(&with_secret(&good))).await, user("7"));
    for (claim, value, why) in [
        ("app", json!({"id": 7}), "lacks the claim with the access rules"),
        ("app", json!({"id": 7, "acl": null}), "lacks the claim with the access rules"),
        ("realm", json!({"roles": ["web"]}), "a claim of the token"),
        ("verified", json!(false), "a claim of the token"),
    ] {
        let mut claims = good.clone();
        claims[claim] = value;
        let refused = login(&jwt, &info(&with_secret(&claims))).await.unwrap_err();
        assert!(refused.contains(why), "{claim}: {refused}");
    }
    let mut nameless = good;
    nameless["name"] = "".into();
    assert!(login(&jwt, &ConnectInfo { username: None, ..info(&with_secret(&nameless)) }).await.is_err());
}

#[tokio::test]
async fn a_provider_without_an_audience_accepts_all_and_warns() {
    let token = with_secret(&json!({"sub": "ann", "aud": "web"}));
    for (options, warns) in [(json!({}), true), (json!({"audience": "any"}), false)] {
        let (jwt, _file) = jwt(options, SECRET);
        assert_eq!((login(&jwt, &info(&token)).await, jwt.warning().is_some()), (user("ann"), warns));
    }
}

thread_local! {
    /// Keys that the server of [`with_server`] has; `None` while it is down.
    static PUBLISHED: RefCell<Option<String>> = const { RefCell::new(None) };
    static REQUESTS: Cell<usize> = const { Cell::new(0) };
}

/// Returns a provider whose keys are on a server that takes a second for an answer.
fn with_server() -> Jwt {
    let fetch: Fetch = |_| {
        REQUESTS.set(REQUESTS.get() + 1);
        let answer = PUBLISHED.with_borrow(Clone::clone);
        Box::pin(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(Reply { status: 200, max_age: None, content: answer.ok_or("the server is down")?.into_bytes() })
        })
    };
    let keys = KeySource::Url(RemoteKeys::new("https://id.example/keys".parse().unwrap(), fetch));
    Jwt { options: serde_json::from_value(json!({})).unwrap(), keys }
}

#[tokio::test(start_paused = true)]
async fn a_new_key_refuses_nobody_and_keys_outlive_a_failure() {
    let (jwt, old, new) = (with_server(), Issuer::new(), Issuer::new());
    PUBLISHED.set(Some(old.set()));
    assert_eq!(login(&jwt, &info(&old.token("ed", "EdDSA"))).await, user("ed"));
    for _ in 0..3 {
        assert!(login(&jwt, &info(&new.token("junk", "EdDSA"))).await.unwrap_err().contains("no key"));
    }
    assert_eq!(REQUESTS.get(), 2, "an unknown key causes one request");
    PUBLISHED.set(Some(new.set().replace("\"ed\"", "\"new\"")));
    let info = info(&new.token("new", "EdDSA"));
    let later = async {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        login(&jwt, &info).await
    };
    assert_eq!(tokio::join!(login(&jwt, &info), later), (user("new"), user("new")));
    PUBLISHED.set(None);
    tokio::time::advance(Duration::from_secs(301)).await;
    assert_eq!((login(&jwt, &info).await, REQUESTS.get()), (user("new"), 4));
}

#[tokio::test(start_paused = true)]
async fn the_last_key_can_be_withdrawn() {
    let (jwt, issuer) = (with_server(), Issuer::new());
    let info = info(&issuer.token("ed", "EdDSA"));
    PUBLISHED.set(Some(issuer.set()));
    assert_eq!(login(&jwt, &info).await, user("ed"));
    PUBLISHED.set(Some(r#"{"keys": []}"#.to_owned()));
    tokio::time::advance(Duration::from_secs(301)).await;
    assert!(login(&jwt, &info).await.unwrap_err().contains("no key"));
}

#[tokio::test(start_paused = true)]
async fn a_key_that_was_withdrawn_between_logins_does_not_work_while_the_server_fails() {
    let (jwt, issuer) = (with_server(), Issuer::new());
    let info = info(&issuer.token("ed", "EdDSA"));
    PUBLISHED.set(Some(issuer.set()));
    assert_eq!(login(&jwt, &info).await, user("ed"));
    PUBLISHED.set(Some(r#"{"keys": []}"#.to_owned()));
    tokio::time::sleep(Duration::from_secs(345)).await;
    PUBLISHED.set(None);
    assert!(login(&jwt, &info).await.unwrap_err().contains("no key"));
}

#[tokio::test(start_paused = true)]
async fn keys_are_fetched_before_the_first_login_even_if_the_server_starts_later() {
    let (jwt, issuer) = (with_server(), Issuer::new());
    jwt.start();
    for published in [None, Some(issuer.set()), None] {
        PUBLISHED.set(published);
        tokio::time::sleep(Duration::from_secs(15)).await;
    }
    assert_eq!(login(&jwt, &info(&issuer.token("ed", "EdDSA"))).await, user("ed"));
}

#[tokio::test(start_paused = true)]
async fn a_failed_key_server_does_not_refuse_the_tokens_of_the_next_provider() {
    let (next, _file) = jwt(json!({}), SECRET);
    let providers: [Arc<dyn Provider>; 2] = [Arc::new(with_server()), Arc::new(next)];
    let access = Access::open(AccessConfig::default()).unwrap().with_providers(providers);
    assert!(matches!(access.login(&info(&with_secret(&json!({ "sub": "ann" })))).await, Decision::Accept(..)));
    let of_server = info(&Issuer::new().token("ed", "EdDSA"));
    assert!(matches!(access.login(&of_server).await, Decision::Refuse(Refusal::Unavailable)));
}

#[tokio::test(start_paused = true)]
async fn a_client_that_gives_up_during_the_first_request_harms_no_other() {
    let (jwt, issuer) = (with_server(), Issuer::new());
    PUBLISHED.set(Some(issuer.set()));
    let info = info(&issuer.token("ed", "EdDSA"));
    assert!(tokio::time::timeout(Duration::from_millis(10), jwt.login(&info)).await.is_err());
    assert_eq!((login(&jwt, &info).await, REQUESTS.get()), (user("ed"), 1));
}

#[tokio::test]
async fn wrong_passwords_with_the_same_user_name_do_not_keep_a_valid_token_out() {
    let (provider, _file) = jwt(json!({ "tenant": "org" }), SECRET);
    let access = Access::open(AccessConfig::default()).unwrap().with_providers([Arc::new(provider) as _]);
    for guess in 0..10 {
        access.login(&info(&format!("guess {guess}"))).await;
    }
    let token = with_secret(&json!({ "sub": "whoever", "org": "acme", "exp": LATER }));
    assert!(matches!(access.login(&info(&token)).await, Decision::Accept(..)));
    for wrong in ["another guess", &token[..token.len() - 2]] {
        assert!(matches!(access.login(&info(wrong)).await, Decision::Refuse(Refusal::TooManyFailures)));
    }
}

/// Provider that knows every user, and no password.
struct Passwords;

#[async_trait]
impl Provider for Passwords {
    async fn login(&self, _: &ConnectInfo) -> Answer {
        Answer::Refuse(Refusal::BadCredentials)
    }
}

#[tokio::test(start_paused = true)]
async fn a_token_that_was_taken_for_a_wrong_password_works_once_its_key_is_known() {
    let (providers, issuer): ([Arc<dyn Provider>; 2], _) =
        ([Arc::new(with_server()), Arc::new(Passwords)], Issuer::new());
    let access = Access::open(AccessConfig::default()).unwrap().with_providers(providers);
    let info = info(&issuer.token("ed", "EdDSA"));
    PUBLISHED.set(Some(r#"{"keys": []}"#.to_owned()));
    assert!(matches!(access.login(&info).await, Decision::Refuse(Refusal::BadCredentials)));
    PUBLISHED.set(Some(issuer.set()));
    // The limit for wrong passwords uses the real clock.
    tokio::time::sleep(Duration::from_secs(31)).await;
    assert!(matches!(access.login(&info).await, Decision::Accept(..)));
}

#[tokio::test]
async fn the_provider_with_the_key_of_a_token_decides() {
    async fn refusal(providers: [(Value, &str); 2], passwords_at: usize) -> Option<Refusal> {
        let [(first, _first_file), (second, _second_file)] = providers.map(|(options, secret)| jwt(options, secret));
        let mut providers: Vec<Arc<dyn Provider>> = vec![Arc::new(first), Arc::new(second)];
        providers.insert(passwords_at, Arc::new(Passwords));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers(providers);
        match access.login(&info(&with_secret(&json!({ "sub": "ann", "aud": "broker" })))).await {
            Decision::Accept(..) => None,
            Decision::Refuse(refusal) => Some(refusal),
            Decision::Continue(_) => panic!("a token needs no further step"),
        }
    }
    let (other, strict) = (SECRET.to_uppercase(), json!({ "audience": "another" }));
    let wrong_audience = Some(Refusal::Invalid("the token is for another audience"));
    assert_eq!(refusal([(json!({}), &other), (json!({}), SECRET)], 2).await, None);
    // A provider in between, such as `certificate`, may have conditions for the later ones.
    assert_eq!(refusal([(json!({}), &other), (json!({}), SECRET)], 1).await, Some(WRONG_SIGNATURE));
    assert_eq!(refusal([(json!({}), &other), (json!({}), &other)], 2).await, Some(WRONG_SIGNATURE));
    assert_eq!(refusal([(json!({}), &other), (strict.clone(), SECRET)], 2).await, wrong_audience);
    assert_eq!(refusal([(strict, SECRET), (json!({}), SECRET)], 2).await, wrong_audience);
}
