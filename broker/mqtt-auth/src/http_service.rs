//! Provider that asks an HTTP service who a client is and, if wanted, what it may do.

mod line;
mod login;

use crate::answers::{Action, Answers, Ask, Verdict};
use crate::fingerprint::{Fingerprint, Fingerprints};
use crate::provider::ProviderError;
use crate::registry::{Fetch, ProviderKind, Reply, Setup};
use crate::rules::Rules;
use crate::token_rules::TokenRules;
use crate::{Answer, ConnectInfo, Grant, Provider, Refusal, Rights, UserName};
use async_trait::async_trait;
use base_http::Url;
use base_types::{QoS, TenantId};
use base64ct::{Base64, Encoding};
use line::{Line, NoAnswer, Question};
use login::Accepted;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which the answer to an accepted client without rules is used again, unless the service gives another one.
const KEEP: Duration = Duration::from_secs(60);
/// Maximum number of answers that are kept. If there are more, all are forgotten.
const KEPT_MAX: usize = 65_536;
/// BifroMQ's name for the only tenant of a broker without plug-ins.
const ONLY_TENANT: &str = "DevOnly";

/// Provider `http`: posts the credentials of each client to a service, as BifroMQ's webhook plug-in does. The service
/// answers with the user, the tenant and, optionally, access rules.
pub(crate) struct HttpService {
    line: Arc<Line>,
    /// Answers of the service about single messages and subscriptions; `None` if it is not asked about them.
    answers: Option<Arc<Answers>>,
    /// Accepted clients with the time at which the answer ends, by a keyed hash of their credentials.
    accepted: Mutex<HashMap<Fingerprint, Kept>>,
    fingerprints: Arc<Fingerprints>,
}

/// Options of the provider `http`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Options {
    /// URL of the service. The credentials are posted to the path `/auth` below it.
    url: String,
    /// Whether the service also decides about each PUBLISH and SUBSCRIBE, at the path `/check`. Access rules that the
    /// service has given to a client take precedence.
    #[serde(default)]
    check: bool,
}

/// Acceptance of a client, which is used again for the same credentials.
struct Kept {
    credentials: Fingerprint,
    ends: Instant,
    grant: Grant,
}

impl ProviderKind for HttpService {
    const NAME: &'static str = "http";
    type Options = Options;

    fn build(Options { url, check }: Options, setup: &Setup) -> Result<Box<dyn Provider>, ProviderError> {
        let fetch = setup.fetch.ok_or("this program can't ask an HTTP service")?;
        let url = base_http::parse_url(&url).map_err(|error| format!("url: {error}"))?;
        Ok(Box::new(Self::new(url, check, fetch, setup.passwords.fingerprints())))
    }
}

/// Service that decides about single messages and subscriptions.
struct Check(Arc<Line>);

impl HttpService {
    fn new(url: Url, check: bool, fetch: Fetch, fingerprints: Arc<Fingerprints>) -> Self {
        let line = Arc::new(Line::new(url, fetch));
        let answers = check.then(|| Arc::new(Answers::new(Check(Arc::clone(&line)))));
        Self { line, answers, accepted: Mutex::default(), fingerprints }
    }

    /// Asks the service about a client. Also returns the time for which the answer is valid.
    async fn ask(&self, user: &str, json: String) -> (Answer, Option<Duration>) {
        let question = Question {
            path: "auth",
            tenant: "",
            user,
            headers: Vec::new(),
            json,
            deadline: Instant::now() + line::DEADLINE,
        };
        let refusal = match self.line.ask(question, |reply| Ok((login::decision(reply)?, reply.max_age))).await {
            Ok((decision, valid_for)) => match decision.and_then(|accepted| self.grant(accepted)) {
                Ok(grant) => return (Answer::Accept(grant), valid_for),
                Err(refusal) => refusal,
            },
            Err(NoAnswer::Busy) => Refusal::Busy,
            Err(NoAnswer::Failed) => Refusal::Unavailable,
        };
        (Answer::Refuse(refusal), None)
    }

    fn grant(&self, Accepted { tenant, user, acl, .. }: Accepted) -> Result<Grant, Refusal> {
        let user = UserName::new(&user).ok_or(Refusal::Invalid("the HTTP service names no user"))?;
        let tenant = match tenant.as_str() {
            "" | ONLY_TENANT => TenantId::default(),
            name => TenantId::new(name.to_owned())
                .map_err(|_| Refusal::Invalid("the HTTP service names an invalid tenant"))?,
        };
        let acl = acl.filter(|acl| !acl.is_null() && !acl.as_array().is_some_and(Vec::is_empty));
        let rights = match (acl, &self.answers) {
            (None, None) => Rights::Node,
            (None, Some(answers)) => Rights::Ask(Arc::clone(answers)),
            (Some(acl), _) => Rights::Rules(Arc::new(Rules::from(TokenRules::parse(&acl).map_err(Refusal::Invalid)?))),
        };
        Ok(Grant { tenant, rights, ..Grant::to(user) })
    }
}

/// Returns the question about an action, as JSON of Protocol Buffers, which leaves out default values.
fn question(action: &Action) -> Value {
    let with_qos = |mut json: Value, qos: QoS| {
        match qos {
            QoS::AtMostOnce => {}
            QoS::AtLeastOnce => json["qos"] = "AT_LEAST_ONCE".into(),
            QoS::ExactlyOnce => json["qos"] = "EXACTLY_ONCE".into(),
        }
        json
    };
    match action {
        Action::Publish { topic, qos, retain } => {
            let mut json = json!({ "topic": topic.as_str() });
            if *retain {
                json["isRetained"] = true.into();
            }
            json!({ "pub": with_qos(json, *qos) })
        }
        Action::Subscribe { filter, qos } => json!({ "sub": with_qos(json!({ "topicFilter": filter }), *qos) }),
    }
}

#[async_trait]
impl Ask for Check {
    async fn ask(&self, tenant: &TenantId, user: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError> {
        self.ask_until(tenant, user, action, Instant::now() + line::DEADLINE).await
    }

    async fn ask_until(
        &self,
        tenant: &TenantId,
        user: Option<&UserName>,
        action: &Action,
        deadline: Instant,
    ) -> Result<Verdict, ProviderError> {
        let tenant = if *tenant == TenantId::default() { ONLY_TENANT } else { tenant.as_str() };
        let user = user.map_or("", |user| user);
        // A header loses the spaces around its value, so the service would decide about another user.
        if [tenant, user].iter().any(|name| name.trim() != *name || name.contains(char::is_control)) {
            return Ok(Verdict { allow: false, valid_for: None });
        }
        let headers = vec![("tenant_id", tenant.to_owned()), ("user_id", user.to_owned())];
        let parse = |reply: &Reply| {
            // A denial removes subscriptions with their queues, so the error page of a proxy must not count as one.
            let allow = !reply.is_denial()
                && match reply.successful()?.trim_ascii().to_ascii_lowercase().as_slice() {
                    b"true" => true,
                    b"false" => false,
                    _ => return Err("the answer is neither `true` nor `false`".to_owned()),
                };
            Ok(Verdict { allow, valid_for: reply.max_age })
        };
        let question = Question { path: "check", tenant, user, headers, json: question(action).to_string(), deadline };
        let answer = self.0.ask(question, parse).await;
        answer.map_err(|_| "the HTTP service gives no answer".into())
    }
}

#[async_trait]
impl Provider for HttpService {
    async fn login(&self, info: &ConnectInfo) -> Answer {
        // A client without credentials is anonymous.
        if info.exchange.is_some() || info.username.is_none() && info.password.is_none() && info.certificate.is_none() {
            return Answer::NotMine(None);
        }
        let encode = |bytes: Option<&[u8]>| bytes.map(Base64::encode_string);
        let mut question = json!({
            "clientId": &*info.client_id,
            "username": info.username.as_deref(),
            "cert": encode(info.certificate.as_deref()),
            "remoteAddr": info.peer.to_string(),
        });
        let key = self.fingerprints.of("http", question.to_string().as_bytes());
        question["password"] = encode(info.password.as_deref()).into();
        let question = question.to_string();
        let credentials = self.fingerprints.of("http", question.as_bytes());
        if let Entry::Occupied(kept) = self.accepted.lock().entry(key) {
            if kept.get().credentials == credentials && Instant::now() < kept.get().ends {
                return Answer::Accept(kept.get().grant.clone());
            }
            // Otherwise a client could tell a wrong password by the delay, without waiting until it is counted.
            kept.remove();
        }
        let (answer, valid_for) = self.ask(info.username.as_deref().unwrap_or_default(), question).await;
        // Outdated rules would drop the messages that were queued under newer ones.
        if let Answer::Accept(grant) = &answer
            && let Some(valid_for) = valid_for.or((!matches!(grant.rights, Rights::Rules(_))).then_some(KEEP))
        {
            let mut accepted = self.accepted.lock();
            if accepted.len() >= KEPT_MAX {
                accepted.clear();
            }
            accepted.insert(key, Kept { credentials, ends: Instant::now() + valid_for, grant: grant.clone() });
        }
        answer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Ruling;
    use crate::registry::Request;
    use base_types::{ClientId, TopicName, WallMs};
    use line::{DEADLINE, SILENT_MAX};
    use std::net::Ipv4Addr;
    use std::pin::Pin;
    use std::sync::atomic::{AtomicUsize, Ordering};

    type Replying = Pin<Box<dyn Future<Output = Result<Reply, String>> + Send>>;

    fn reply(status: u16, content: &str) -> Reply {
        Reply { status, max_age: None, content: content.into() }
    }

    fn info(client: &str, user: &str) -> ConnectInfo {
        ConnectInfo {
            client_id: client.into(),
            username: Some(user.into()),
            password: Some("secret".as_bytes().into()),
            peer: Ipv4Addr::LOCALHOST.into(),
            is_local: false,
            certificate: None,
            exchange: None,
            at: WallMs(0),
        }
    }

    fn service(fetch: Fetch) -> HttpService {
        HttpService::new("http://auth.example".parse().unwrap(), false, fetch, Arc::new(Fingerprints::new().unwrap()))
    }

    /// Answers by the user name in the question.
    fn by_name(request: Request) -> Replying {
        let question: Value = serde_json::from_str(&request.json.unwrap()).unwrap();
        assert_eq!((request.url.as_str(), &question["password"]), ("http://auth.example/auth", &json!("c2VjcmV0")));
        let answer = match question["username"].as_str().unwrap() {
            "ann" => r#"{"ok": {"tenantId": "acme", "userId": "Ann", "acl": {"pub": ["a"]}}}"#,
            "bob" => r#"{"ok": {"tenantId": "DevOnly", "userId": "bob"}}"#,
            "nameless" => r#"{"ok": {"tenantId": "acme"}}"#,
            "wrong" => r#"{"reject": {}}"#,
            "denied" => r#"{"reject": {"code": "NotAuthorized"}}"#,
            _ => "<html>",
        };
        Box::pin(async move { Ok(reply(200, answer)) })
    }

    #[tokio::test]
    async fn the_service_says_who_a_client_is() {
        let service = service(by_name);
        let login = async |user: &str| service.login(&info("c", user)).await;
        let Answer::Accept(ann) = login("ann").await else { panic!("ann is refused") };
        assert_eq!((ann.tenant.as_str(), ann.user.as_deref()), ("acme", Some("Ann")));
        assert!(matches!(ann.rights, Rights::Rules(_)));
        let Answer::Accept(bob) = login("bob").await else { panic!("bob is refused") };
        assert_eq!(bob.tenant, TenantId::default());
        assert!(matches!(login("wrong").await, Answer::Refuse(Refusal::BadCredentials)));
        assert!(matches!(login("denied").await, Answer::Refuse(Refusal::Invalid(_))));
        assert!(matches!(login("nameless").await, Answer::Refuse(Refusal::Invalid(_))));
        assert!(matches!(login("garbage").await, Answer::Refuse(Refusal::Unavailable)));
        let anonymous = ConnectInfo { username: None, password: None, ..info("c", "") };
        assert!(matches!(service.login(&anonymous).await, Answer::NotMine(None)));
    }

    #[tokio::test]
    async fn another_password_makes_the_service_check_the_known_one_again() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let service = service(|request| {
            ASKED.fetch_add(1, Ordering::Relaxed);
            let is_right = request.json.as_ref().is_some_and(|json| json.contains("c2VjcmV0"));
            if is_right { by_name(request) } else { Box::pin(async { Ok(reply(401, "")) }) }
        });
        let (right, wrong) =
            (info("c", "bob"), ConnectInfo { password: Some("x".as_bytes().into()), ..info("c", "bob") });
        for (info, asked) in [(&right, 1), (&right, 1), (&wrong, 2), (&right, 3), (&right, 3)] {
            service.login(info).await;
            assert_eq!(ASKED.load(Ordering::Relaxed), asked);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_service_that_hangs_delays_few_logins_and_no_known_client() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let service = service(|request| {
            let is_first = ASKED.fetch_add(1, Ordering::Relaxed) == 0;
            Box::pin(async move {
                if !is_first {
                    std::future::pending::<()>().await;
                }
                by_name(request).await
            })
        });
        assert!(matches!(service.login(&info("c", "bob")).await, Answer::Accept(_)));
        for user in 0..SILENT_MAX {
            let start = Instant::now();
            assert!(matches!(service.login(&info("c", &user.to_string())).await, Answer::Refuse(Refusal::Unavailable)));
            assert_eq!(start.elapsed().as_secs(), DEADLINE.as_secs());
        }
        tokio::time::advance(Duration::from_millis(1)).await;
        assert!(matches!(service.login(&info("c", "bob")).await, Answer::Accept(_)), "the first answer is known");
        // One more question shows whether the service works again. Others are refused at once.
        let start = Instant::now();
        let logins = async || service.login(&info("c", "ann")).await;
        let (first, second) = tokio::join!(logins(), logins());
        assert!([first, second].iter().all(|answer| matches!(answer, Answer::Refuse(Refusal::Unavailable))));
        assert_eq!((start.elapsed().as_secs(), ASKED.load(Ordering::Relaxed)), (DEADLINE.as_secs(), 7));
    }

    #[tokio::test]
    async fn a_login_with_rules_is_cached_only_if_the_service_asks_for_it() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let service = service(|request| {
            ASKED.fetch_add(1, Ordering::Relaxed);
            let max_age = request.json.as_ref().unwrap().contains("with max-age").then_some(KEEP);
            Box::pin(async move { Ok(Reply { max_age, ..by_name(request).await? }) })
        });
        for (client, user, requests) in [("c", "ann", 2), ("with max-age", "ann", 1), ("c", "bob", 1)] {
            for _ in 0..2 {
                assert!(matches!(service.login(&info(client, user)).await, Answer::Accept(_)));
            }
            assert_eq!(ASKED.swap(0, Ordering::Relaxed), requests, "{user}, {client}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_tenant_delays_the_checks_of_another_one_by_one_request() {
        let fetch: Fetch = |_| {
            Box::pin(async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                Ok(reply(200, "true"))
            })
        };
        let check = Arc::new(Check(Arc::new(Line::new("http://auth.example".parse().unwrap(), fetch))));
        let ask = |tenant: &'static str| {
            let (check, action) = (Arc::clone(&check), Action::Subscribe { filter: "a".into(), qos: QoS::AtMostOnce });
            tokio::spawn(async move { check.ask(&TenantId::new(tenant).unwrap(), None, &action).await.is_ok() })
        };
        let _busy: Vec<_> = (0..5000).map(|_| ask("busy")).collect();
        tokio::time::sleep(Duration::from_millis(50)).await;
        let start = Instant::now();
        assert!(ask("quiet").await.unwrap() && start.elapsed() <= Duration::from_millis(200), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn checks_that_time_out_suspend_the_service_even_if_their_requests_began_late() {
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let fetch: Fetch = |_| {
            ASKED.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::pending())
        };
        let answers = Answers::new(Check(Arc::new(Line::new("http://auth.example".parse().unwrap(), fetch))));
        let action = Action::Subscribe { filter: "a".into(), qos: QoS::AtMostOnce };
        let ask = async |user: usize| {
            let (user, client) = (UserName::new(&user.to_string()), ClientId::new("c").unwrap());
            let client = crate::Principal { tenant: TenantId::default(), user, client, accepted: None };
            answers.ask(&client, &action).await
        };
        for user in 0..SILENT_MAX {
            // The second request begins when the first one is dropped.
            let dropped = tokio::time::timeout(Duration::from_millis(500), ask(user));
            let second = async {
                tokio::time::sleep(Duration::from_millis(100)).await;
                ask(user).await
            };
            let (dropped, is_allowed) = tokio::join!(dropped, second);
            assert!(dropped.is_err() && !is_allowed);
        }
        assert_eq!(ASKED.swap(0, Ordering::Relaxed), 2 * SILENT_MAX);
        assert_eq!(tokio::join!(ask(SILENT_MAX), ask(SILENT_MAX + 1)), (false, false));
        assert_eq!(ASKED.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn one_device_does_not_lock_out_others_whatever_the_service_does_with_it() {
        let service = service(|request| {
            let question: Value = serde_json::from_str(request.json.as_ref().unwrap()).unwrap();
            match question["username"].as_str().unwrap() {
                "bob" => by_name(request),
                "hangs" => Box::pin(std::future::pending()),
                "resets" => Box::pin(async { Err("connection reset".to_owned()) }),
                status => Box::pin(std::future::ready(Ok(reply(status.parse().unwrap(), "")))),
            }
        });
        for device in ["401", "500", "200", "resets", "hangs"] {
            for _ in 0..2 * SILENT_MAX {
                assert!(matches!(service.login(&info("c", device)).await, Answer::Refuse(_)));
            }
            let logins = async |client: &str| service.login(&info(&format!("{client} {device}"), "bob")).await;
            assert!(
                matches!(tokio::join!(logins("a"), logins("b")), (Answer::Accept(_), Answer::Accept(_))),
                "{device}"
            );
        }
    }

    #[tokio::test]
    async fn the_path_of_a_question_comes_before_the_query_of_the_url() {
        let fetch: Fetch = |request| {
            assert_eq!(request.url, "https://auth.example/api/auth?code=k");
            Box::pin(async { Ok(reply(403, "")) })
        };
        let url = "https://auth.example/api/?code=k".parse().unwrap();
        let service = HttpService::new(url, false, fetch, Arc::new(Fingerprints::new().unwrap()));
        assert!(matches!(service.login(&info("c", "bob")).await, Answer::Refuse(Refusal::BadCredentials)));
    }

    #[tokio::test]
    async fn the_service_decides_about_each_action_as_in_bifromq() {
        let service = HttpService::new(
            "http://auth.example".parse().unwrap(),
            true,
            |request| {
                if request.url.ends_with("/auth") {
                    return by_name(request);
                }
                assert_eq!(request.headers, [("tenant_id", "DevOnly".to_owned()), ("user_id", "bob".to_owned())]);
                let answer = match request.json.unwrap().as_str() {
                    r#"{"pub":{"topic":"a"}}"# => reply(200, "true"),
                    r#"{"pub":{"isRetained":true,"qos":"AT_LEAST_ONCE","topic":"a"}}"# => reply(200, "false\n"),
                    r#"{"sub":{"qos":"EXACTLY_ONCE","topicFilter":"$share/g/a"}}"# => reply(200, "True"),
                    r#"{"sub":{"topicFilter":"b"}}"# => reply(403, "no"),
                    _ => reply(200, "<html>"),
                };
                Box::pin(async move { Ok(answer) })
            },
            Arc::new(Fingerprints::new().unwrap()),
        );
        let Answer::Accept(Grant { rights: Rights::Ask(answers), user, .. }) = service.login(&info("c", "bob")).await
        else {
            panic!("the service decides about the actions of bob")
        };
        let client =
            crate::Principal { tenant: TenantId::default(), user, client: ClientId::new("c").unwrap(), accepted: None };
        let publish = |topic: &str, qos, retain| Action::Publish {
            topic: TopicName::new(topic.to_owned()).unwrap(),
            qos,
            retain,
        };
        let subscribe = |filter: &str, qos| Action::Subscribe { filter: filter.into(), qos };
        for (action, want) in [
            (publish("a", QoS::AtMostOnce, false), Ruling::Allowed),
            (publish("a", QoS::AtLeastOnce, true), Ruling::Denied),
            (subscribe("$share/g/a", QoS::ExactlyOnce), Ruling::Allowed),
            (subscribe("b", QoS::AtMostOnce), Ruling::Denied),
            (publish("garbage", QoS::AtMostOnce, false), Ruling::Undecided),
        ] {
            assert_eq!(answers.decide(&client, &action).await, want, "{action:?}");
        }
        let other = crate::Principal { user: UserName::new(" bob"), ..client };
        assert!(!answers.ask(&other, &publish("a", QoS::AtMostOnce, false)).await);
    }

    #[tokio::test]
    async fn an_empty_list_of_rules_leaves_the_decisions_to_the_service() {
        let fetch: Fetch = |_| Box::pin(async { Ok(reply(200, r#"{"ok": {"userId": "bob", "acl": []}}"#)) });
        let url = "http://auth.example".parse().unwrap();
        let service = HttpService::new(url, true, fetch, Arc::new(Fingerprints::new().unwrap()));
        assert!(matches!(service.login(&info("c", "bob")).await, Answer::Accept(Grant { rights: Rights::Ask(_), .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn a_login_waits_five_seconds_at_most() {
        // Each answer takes 2 s, so 64 logins get in after 2 s, and 64 after 4 s.
        let service = Arc::new(service(|request| {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                by_name(request).await
            })
        }));
        let start = Instant::now();
        let logins = (0..300).map(|device| {
            let service = Arc::clone(&service);
            tokio::spawn(async move {
                let answer = service.login(&info(&device.to_string(), "bob")).await;
                assert!(start.elapsed().as_secs() <= DEADLINE.as_secs());
                match answer {
                    Answer::Accept(_) => true,
                    Answer::Refuse(Refusal::Busy | Refusal::Unavailable) => false,
                    other => panic!("{other:?}"),
                }
            })
        });
        let mut accepted = 0;
        for login in logins.collect::<Vec<_>>() {
            accepted += usize::from(login.await.unwrap());
        }
        assert_eq!(accepted, 128);
    }

    #[tokio::test(start_paused = true)]
    async fn a_whole_fleet_logs_in_quickly() {
        let service = Arc::new(service(|request| {
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                by_name(request).await
            })
        }));
        let start = Instant::now();
        let devices = (0..5000).map(|device| {
            let service = Arc::clone(&service);
            tokio::spawn(
                async move { matches!(service.login(&info(&device.to_string(), "bob")).await, Answer::Accept(_)) },
            )
        });
        for device in devices.collect::<Vec<_>>() {
            assert!(device.await.unwrap());
        }
        assert!(start.elapsed() < Duration::from_secs(15), "in the paused time of the test: {:?}", start.elapsed());
    }
}
