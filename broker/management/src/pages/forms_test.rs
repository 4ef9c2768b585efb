//! Tests that each form of the dashboard needs the same role and tenant as its route in the HTTP API.

use super::forms::exact;
use crate::model::{DeletedTenant, Health, NewToken, NodeSetup, Stream, Tenant, UnreadMessages};
use crate::{AskError, Cluster, Management, NodeName, Question, router};
use async_trait::async_trait;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::request::Builder;
use axum::http::{Request, StatusCode};
use axum::response::Response;
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::Role::{Administer, Operate};
use telemetry::{Caller, Gate, Holder, Role, Tokens};
use tower::ServiceExt;

/// Node that records the requests that change something, and refuses those that contain `invalid`.
#[derive(Default)]
struct Recorder(Mutex<Vec<Value>>);

#[async_trait]
impl Cluster for Recorder {
    fn nodes(&self) -> Vec<NodeName> {
        vec![NodeName { id: "1".into(), name: "one".into(), address: "10.0.0.1:8899".into() }]
    }

    async fn ask(&self, _: &NodeName, question: Question) -> Result<Value, AskError> {
        let whole = json!(question);
        let question = if let Question::OfTenant { question, .. } = question { *question } else { question };
        let answer = match question {
            Question::Health => return Ok(json!(Health::default())),
            Question::HasTenants => return Ok(json!(false)),
            Question::UserCount => return Ok(json!(0)),
            Question::CalendarTime => return Ok(json!(1000)),
            Question::ClientsByTenant { .. } => return Ok(json!({})),
            Question::Tenants
            | Question::Bridges
            | Question::Tokens
            | Question::Users { .. }
            | Question::SomeUsers { .. } => return Ok(json!([])),
            Question::Setup => return Ok(json!(NodeSetup::default())),
            Question::Rules => return Ok(Value::Null),
            Question::Acl => return Ok(json!({ "rules": "deny\r\nall\n" })),
            Question::User { name } => {
                return Ok(json!({ "name": name, "isInCluster": true, "isInFile": false, "acl": { "pub": ["a"] } }));
            }
            Question::AllBans => return Ok(json!([{ "kind": "user", "value": "a", "untilMillis": 1_u64 << 60 }])),
            Question::Streams => return Ok(json!([])),
            Question::Stream { .. } => return Ok(json!(Stream::default())),
            Question::Unread(_) => {
                return Ok(json!([UnreadMessages { group: "g".into(), messages: 7, ..UnreadMessages::default() }]));
            }
            _ if whole.to_string().contains("invalid") => return Err(AskError::Refused("<i>wrong</i>".into())),
            Question::ChangeTenant { .. } => json!(Tenant::default()),
            Question::CreateStream(_)
            | Question::ChangeStream(_)
            | Question::DeleteStream { .. }
            | Question::SeekGroup { .. }
            | Question::SkipMessage { .. }
            | Question::DeleteGroup(_) => json!(Stream::default()),
            Question::DeleteTenant { .. } => json!(DeletedTenant::default()),
            Question::EndSessionsOfTenant { .. } | Question::DeleteRetained { .. } => json!(1),
            Question::Disconnect { client_ids } | Question::EndSessions { client_ids } => json!(client_ids),
            Question::RemoveBan { .. } | Question::RemoveToken { .. } | Question::Publish(_) => json!(true),
            Question::AddBan(ban) if ban.value == "banned" => json!({ "kind": "client", "value": "banned" }),
            Question::AddToken(_) => json!(NewToken { token: "secret".into() }),
            Question::RemoveBridge { .. } => json!(["default", "$bridge/a"]),
            Question::AddUser(_)
            | Question::ChangeUser(_)
            | Question::RemoveUser { .. }
            | Question::SetAcl(_)
            | Question::ClearAcl
            | Question::SetBridge { .. }
            | Question::DisableTenant { .. }
            | Question::AddBan(_)
            | Question::Drain { .. } => Value::Null,
            question => return Err(AskError::Failed(format!("{question:?} is not expected"))),
        };
        self.0.lock().push(whole);
        Ok(answer)
    }

    async fn confirm_token(&self, caller: &Caller) -> Result<(), AskError> {
        if caller.tenant.as_deref() == Some("cut-off") { Err(AskError::Failed("no quorum".into())) } else { Ok(()) }
    }
}

/// Accepts the name of a role as a login. With `@TENANT` after it, the login is confined to this tenant.
struct Logins;

impl Tokens for Logins {
    fn find(&self, _: &[u8]) -> Option<Holder> {
        None
    }

    fn find_login(&self, login: &str) -> Option<Holder> {
        let (role, tenant) = login.split_once('@').map_or((login, None), |(role, tenant)| (role, Some(tenant.into())));
        Some(Holder { tenant, version: Some((1, 1)), ..Holder::of_cluster("eve", Role::named(role)?) })
    }
}

struct Dashboard(Router, Arc<Recorder>);

impl Dashboard {
    fn new() -> Self {
        let (gate, node) = (Arc::new(Gate::default()), Arc::<Recorder>::default());
        gate.accept(Arc::new(Logins));
        Self(router(Arc::new(Management::new(Arc::clone(&node) as Arc<dyn Cluster>, gate))), node)
    }

    /// Submits a form from a page of `origin`. Returns the status, the page and the changes that reached the node.
    async fn submit(&self, login: &str, origin: &str, path: &str, form: &str) -> (StatusCode, String, Value) {
        let request = Request::post(path).header("host", "hermod.example").header("origin", origin);
        let peer: SocketAddr = "192.0.2.1:5000".parse().unwrap();
        let request = request.header("cookie", format!("hermod-login={login}")).extension(ConnectInfo(peer));
        let response = self.0.clone().oneshot(request.body(Body::from(form.to_owned())).unwrap()).await.unwrap();
        let status = response.status();
        let page = String::from_utf8(to_bytes(response.into_body(), 1 << 20).await.unwrap().into()).unwrap();
        (status, page, std::mem::take(&mut *self.1.0.lock()).into())
    }

    /// Sends a request as an administrator.
    async fn send(&self, request: Builder, form: &'static str) -> Response {
        let peer: SocketAddr = "192.0.2.1:5000".parse().unwrap();
        let request = request.header("host", "hermod.example").header("origin", OWN);
        let request = request.header("cookie", "hermod-login=administer").extension(ConnectInfo(peer));
        self.0.clone().oneshot(request.body(Body::from(form)).unwrap()).await.unwrap()
    }

    async fn open(&self, path: &str) -> String {
        let response = self.send(Request::get(path), "").await;
        String::from_utf8(to_bytes(response.into_body(), 1 << 20).await.unwrap().into()).unwrap()
    }
}

const OWN: &str = "https://hermod.example";
/// The token of a tenant may submit the form, for its own tenant.
const IN_TENANT: bool = true;
const OF_CLUSTER: bool = false;

/// Page, fields, required role, scope, and a part of the change that must reach the node.
const FORMS: &[(&str, &str, Role, bool, &str)] = &[
    ("tenants", "do=create&name=a&TotalConnections=5", Administer, OF_CLUSTER, r#""TotalConnections":"5""#),
    ("tenants", "do=create&name=a", Administer, OF_CLUSTER, r#""changes":{"Enabled":"new"}"#),
    (
        "overview",
        "do=quotas&name=acme&MaxBans=&wasMaxBans=5&MaxUsers=7&wasMaxUsers=7",
        Administer,
        OF_CLUSTER,
        r#""changes":{"MaxBans":null}"#,
    ),
    ("overview", "do=set&name=acme&key=MaximumQoS&value=1", Administer, OF_CLUSTER, r#""MaximumQoS":"1""#),
    ("overview", "do=reset&name=acme&key=MaximumQoS", Administer, OF_CLUSTER, r#""MaximumQoS":null"#),
    ("overview", "do=disable&name=acme", Administer, OF_CLUSTER, r#""Enabled":"false""#),
    ("overview", "do=enable&name=acme", Administer, OF_CLUSTER, r#""Enabled":"true""#),
    ("overview", "do=delete&name=acme&confirm=acme", Administer, OF_CLUSTER, "deleteTenant"),
    ("users", "do=add&name=ann&password=x&rules=topics&publish=a%0D%0Ab", Administer, IN_TENANT, r#""pub":["a","b"]"#),
    ("user", "do=password&name=ann&password=x", Administer, IN_TENANT, r#""acl":null"#),
    ("user", "do=rules&name=ann&rules=acl", Administer, IN_TENANT, r#""acl":[]"#),
    ("user", "do=remove&name=a%2Fb+c%3F%2B", Administer, IN_TENANT, r#"{"removeUser":{"name":"a/b c?+"}}"#),
    ("acl", "do=save&rules=a%0D%0Ab", Administer, OF_CLUSTER, r#"{"setAcl":"a\nb"}"#),
    ("acl", "do=remove", Administer, OF_CLUSTER, "clearAcl"),
    ("bridge", "do=save&name=a&url=mqtt://b&topic=c", Administer, OF_CLUSTER, r#""topics":[{"topic":"c"}]"#),
    ("bridge", "do=remove&name=a", Administer, OF_CLUSTER, "removeBridge"),
    ("streams", "do=create&name=a&topics=b&partitions=8", Administer, IN_TENANT, r#""partitions":8"#),
    ("stream", "do=change&name=a&keep=1d&waskeep=1d&topics=b", Administer, IN_TENANT, r#""keep":null"#),
    ("stream", "do=change&name=a&keep=1h&waskeep=1d&confirmed=1h,", Administer, IN_TENANT, r#""keep":"1h""#),
    ("stream", "do=delete&name=a&confirm=a", Administer, IN_TENANT, "deleteStream"),
    ("stream", "do=seek&name=a&group=g&to=now&confirmed=now", Operate, IN_TENANT, "seekGroup"),
    ("stream", "do=seek&name=a&group=up-to-date&to=now", Operate, IN_TENANT, "seekGroup"),
    ("stream", "do=skip&name=a&group=g&partition=3&offset=9", Operate, IN_TENANT, r#""offset":9"#),
    ("stream", "do=delete-group&name=a&group=g&filter=%23", Operate, IN_TENANT, r##""filter":"#""##),
    ("tokens", "do=add&name=a&role=view&for=1d", Administer, IN_TENANT, "addToken"),
    ("tokens", "do=remove&name=a", Administer, IN_TENANT, "removeToken"),
    ("bans", "do=add&kind=user&value=a", Operate, IN_TENANT, "addBan"),
    ("bans", "do=remove&kind=user&value=a", Operate, IN_TENANT, "removeBan"),
    ("bans", "do=add&kind=address&value=192.0.2.2", Operate, OF_CLUSTER, "addBan"),
    ("client", "do=ban&id=a", Operate, IN_TENANT, "addBan"),
    ("client", "do=disconnect&id=a", Operate, IN_TENANT, "disconnect"),
    ("client", "do=end&id=a&sure=yes", Operate, IN_TENANT, "endSessions"),
    ("clients", "do=end&client=a&client=b&sure=yes", Operate, IN_TENANT, r#"{"endSessions":{"clientIds":["a","b"]}}"#),
    ("clients", "do=disconnect&client:other=a", Operate, OF_CLUSTER, r#""tenant":"other""#),
    ("topics", "do=delete&filter=%23&sure=yes", Operate, IN_TENANT, "deleteRetained"),
    ("messages", "do=publish&topic=a&qos=1", Operate, IN_TENANT, "publish"),
    ("cluster", "do=drain&node=1", Operate, OF_CLUSTER, r#""isDrained":true"#),
    ("cluster", "do=end&node=1", Operate, OF_CLUSTER, r#""isDrained":false"#),
];

#[tokio::test]
async fn each_form_needs_the_role_and_the_tenant_of_its_api_route() {
    let dashboard = Dashboard::new();
    for (page, form, needs, is_in_tenant, change) in FORMS {
        for role in Role::ALL {
            for (token_of, query) in [("", ""), ("@acme", ""), ("@acme", "?tenant=other")] {
                let login = format!("{}{token_of}", role.name());
                let (status, _, changes) = dashboard.submit(&login, OWN, &format!("/ui/{page}{query}"), form).await;
                let case = format!("{login} {page}{query} {form}: {status} {changes}");
                let is_in_reach = token_of.is_empty() || *is_in_tenant && query.is_empty();
                if role < *needs || !is_in_reach {
                    assert!(status == StatusCode::FORBIDDEN && changes == json!([]), "{case}");
                    continue;
                }
                assert!(status.as_u16() < 400 && changes.to_string().contains(change), "{case}");
                let is_confined = changes.as_array().unwrap().iter().all(|it| it["ofTenant"]["tenant"] == "acme");
                assert_eq!(is_confined, !token_of.is_empty(), "{case}");
            }
        }
    }
}

#[tokio::test]
async fn no_form_works_from_another_site_or_without_a_login() {
    let dashboard = Dashboard::new();
    for (page, form, ..) in FORMS {
        for (login, origin, wanted) in [("administer", "https://other.example", 403), ("", OWN, 303)] {
            let (status, _, changes) = dashboard.submit(login, origin, &format!("/ui/{page}"), form).await;
            assert_eq!((status.as_u16(), changes), (wanted, json!([])), "{login} {origin} {page} {form}");
        }
    }
}

#[tokio::test]
async fn a_page_that_is_withheld_without_quorum_still_reports_a_pending_change() {
    for (did, is_reported) in [("pending", true), ("remove", false)] {
        let peer: SocketAddr = "192.0.2.1:5000".parse().unwrap();
        let request = Request::get(format!("/ui/users?did={did}")).header("host", "hermod.example");
        let request = request.header("cookie", "hermod-login=administer@cut-off").extension(ConnectInfo(peer));
        let response = Dashboard::new().0.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
        assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
        let page = String::from_utf8(to_bytes(response.into_body(), 1 << 20).await.unwrap().into()).unwrap();
        assert_eq!(page.contains("The change is not committed"), is_reported, "{page}");
    }
}

/// Returns what a browser submits for a hidden field whose text needs no HTML escapes.
fn as_submitted(name: &str, value: &str) -> String {
    let html = exact(name, value).to_string().replace("\r\n", "\n").replace('\r', "\n");
    let html = html.replace('\n', "\r\n").replace('\0', "\u{fffd}");
    let parts: Vec<&str> = html.split('"').collect();
    form_urlencoded::Serializer::new(String::new()).append_pair(parts[1], parts[3]).finish()
}

#[tokio::test]
async fn a_hidden_field_reaches_the_node_unchanged() {
    let dashboard = Dashboard::new();
    for (page, form, field) in [
        ("bans", "do=remove&kind=user", "value"),
        ("client", "do=end&sure=yes", "id"),
        ("clients", "do=disconnect", "client"),
        ("topics", "do=delete&sure=yes", "filter"),
        ("stream", "do=delete-group&name=a&group=g", "filter"),
        ("overview", "do=disable", "name"),
    ] {
        for value in ["a\nb", "a\rb", "a\r\nb", "a\0b", "a%0Ab", "a=%0A+ \n"] {
            let form = format!("{form}&{}", as_submitted(field, value));
            let (_, _, changes) = dashboard.submit("administer", OWN, &format!("/ui/{page}"), &form).await;
            assert!(changes.to_string().contains(&json!(value).to_string()), "{page} {form}: {changes}");
        }
    }
    let form = format!("do=delete&confirm=a+b&{}", as_submitted("name", "a\nb"));
    let (_, _, changes) = dashboard.submit("administer", OWN, "/ui/overview", &form).await;
    assert!(changes.to_string().contains(r#"{"deleteTenant":{"name":"a\nb"}}"#), "{changes}");
}

#[tokio::test]
async fn the_token_of_the_login_is_not_replaced() {
    let (dashboard, form) = (Dashboard::new(), "do=add&name=eve+&role=view");
    for (login, query) in [("administer", ""), ("administer@acme", ""), ("administer@acme", "?tenant=acme")] {
        let (status, shown, changes) = dashboard.submit(login, OWN, &format!("/ui/tokens{query}"), form).await;
        assert_eq!((status, changes), (StatusCode::CONFLICT, json!([])), "{login} {query}");
        assert!(shown.contains("would lock you out"), "{shown}");
    }
    // A tenant's token with the same name is another token.
    let (status, _, changes) = dashboard.submit("administer", OWN, "/ui/tokens?tenant=acme", form).await;
    assert!(status == StatusCode::OK && changes.to_string().contains("addToken"), "{status} {changes}");
}

#[tokio::test]
async fn a_deletion_without_its_confirmation_changes_nothing() {
    let dashboard = Dashboard::new();
    for (page, form) in [
        ("overview", "do=delete&name=acme&confirm=acne"),
        ("stream", "do=delete&name=a"),
        ("client", "do=end&id=a"),
        ("clients", "do=end&client=a"),
        ("topics", "do=delete&filter=%23"),
    ] {
        let (status, shown, changes) = dashboard.submit("administer", OWN, &format!("/ui/{page}"), form).await;
        assert_eq!((status, changes), (StatusCode::BAD_REQUEST, json!([])), "{page}");
        assert!(shown.to_lowercase().contains("confirm"), "{shown}");
    }
}

#[tokio::test]
async fn a_change_that_discards_unread_messages_names_them_and_waits_for_its_own_confirmation() {
    let dashboard = Dashboard::new();
    for form in ["do=seek&group=g&to=now", "do=seek&group=g&to=now&confirmed=-1h", "do=change&maxSize=1MB"] {
        let (_, shown, changes) = dashboard.submit("administer", OWN, "/ui/stream", &format!("{form}&name=a")).await;
        assert!(changes == json!([]) && shown.contains("7 messages that the group g has not read"), "{form}: {shown}");
    }
}

#[tokio::test]
async fn a_refused_form_keeps_the_input_as_text_and_says_why() {
    let dashboard = Dashboard::new();
    let typed = "%22%3E%3C%2Ftextarea%3E%3Ci%3Einvalid";
    for (page, form, fields) in [
        ("users", "do=add&name=X&password=x&rules=topics&publish=X&subscribe=X", 3),
        ("tenants", "do=create&name=X&TotalConnections=X", 2),
        ("bridge", "do=save&name=X&url=X&username=X&queueBytes=X&topic=X&localPrefix=X", 6),
        ("streams", "do=create&name=X&topics=X&keep=X&maxSize=X&key=X", 5),
        ("tokens", "do=add&name=X&role=view", 1),
    ] {
        let (status, shown, _) =
            dashboard.submit("administer", OWN, &format!("/ui/{page}"), &form.replace('X', typed)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{page}");
        assert_eq!(shown.matches("&#34;&#62;&#60;/textarea&#62;&#60;i&#62;invalid").count(), fields, "{shown}");
        assert!(shown.contains("autofocus>&#60;i&#62;wrong") && !shown.contains("<i>"), "{shown}");
    }
}

/// Returns what a browser submits for the hidden field `was` of a page.
fn was_in(page: &str) -> String {
    let (_, rest) = page.split_once(r#"name="was" value=""#).unwrap();
    let value = rest.split('"').next().unwrap().replace("&#34;", "\"");
    form_urlencoded::Serializer::new(String::new()).append_pair("was", &value).finish()
}

#[tokio::test]
async fn rules_that_have_changed_since_the_page_was_opened_are_not_replaced() {
    let dashboard = Dashboard::new();
    for (path, form) in
        [("/ui/acl", "do=save&rules=my-text"), ("/ui/user?name=ann", "do=rules&name=ann&rules=topics&publish=my-text")]
    {
        // The page was opened while there were no rules.
        let (status, shown, changes) = dashboard.submit("administer", OWN, path, &format!("{form}&was=null")).await;
        assert_eq!((status, changes), (StatusCode::CONFLICT, json!([])), "{path}");
        assert!(shown.contains("the rules have changed") && shown.contains("my-text</textarea>"), "{shown}");
        assert_eq!(was_in(&shown), "was=null", "a second attempt is refused too");

        let form = format!("{form}&{}", was_in(&dashboard.open(path).await));
        let (status, _, changes) = dashboard.submit("administer", OWN, path, &form).await;
        assert!(status == StatusCode::SEE_OTHER && changes.to_string().contains("my-text"), "{form}: {status}");
    }
}

#[tokio::test]
async fn both_forms_of_the_rules_name_those_that_the_page_shows() {
    assert_eq!(Dashboard::new().open("/ui/acl").await.matches(r#"name="was""#).count(), 2);
}

#[tokio::test]
async fn the_list_of_all_bans_removes_a_ban_of_the_tenant_that_its_row_names() {
    let form = "do=remove&kind=user&value=a&of=acme";
    let (status, _, changes) = Dashboard::new().submit("administer", OWN, "/ui/bans", form).await;
    assert!(status == StatusCode::SEE_OTHER && changes.to_string().contains("acme"), "{status}: {changes}");
}

#[tokio::test]
async fn a_duration_counts_by_the_clock_of_the_cluster() {
    for (path, form, question) in [
        ("/ui/bans", "do=add&kind=user&value=a&for=1h", "addBan"),
        ("/ui/client", "do=ban&id=a&for=1h", "addBan"),
        ("/ui/tokens", "do=add&name=a&role=view&for=1h", "addToken"),
    ] {
        let (_, page, changes) = Dashboard::new().submit("administer", OWN, path, form).await;
        assert_eq!(changes[0][question]["untilMillis"], 3_601_000, "{changes}: {page}");
        assert_eq!(changes[0][question].get("durationMillis"), None, "nodes of release 0.3.0 can't read such a ban");
    }
}

#[tokio::test]
async fn the_page_of_a_client_reports_that_a_ban_was_shortened() {
    for (form, did) in [
        ("do=disconnect&id=banned&ban=yes&for=1h", "did=shorten"),
        ("do=ban&id=banned", "did=ban"),
        ("do=ban&id=other&for=1h", "did=ban"),
    ] {
        let response = Dashboard::new().send(Request::post("/ui/client"), form).await;
        assert!(response.headers()["location"].to_str().unwrap().ends_with(did), "{form}");
    }
}

#[tokio::test]
async fn adding_a_user_whose_name_looks_like_the_login_of_a_tenant_gives_a_warning() {
    for (query, is_warned) in [("acme%2Fbob", true), ("bob", false), ("a%2Fbob&tenant=acme", false)] {
        let shown = Dashboard::new().open(&format!("/ui/users?did=add&value={query}")).await;
        assert!(shown.contains("bob was added"), "{shown}");
        assert_eq!(shown.contains("a slash does not select a tenant"), is_warned, "{query}");
    }
}

#[tokio::test]
async fn the_form_for_a_new_token_says_that_it_replaces_one_with_the_same_name() {
    let shown = Dashboard::new().open("/ui/tokens").await;
    assert!(shown.contains("An existing token with this name is replaced"), "{shown}");
}

#[tokio::test]
async fn a_ban_with_a_very_far_end_is_not_listed_as_ended() {
    let shown = Dashboard::new().open("/ui/bans").await;
    assert!(shown.contains("after the year 9999") && !shown.contains("Jan 1970"), "{shown}");
}
