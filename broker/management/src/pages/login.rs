//! Login page of the dashboard. A person enters a token for the HTTP interface. The browser keeps the random id of this
//! login in a cookie, and the token nowhere.

use super::show as page;
use crate::Management;
use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::header::{self, SET_COOKIE};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{cookie_with, login_of, other_page};

/// Lifetime of the cookie in seconds: 30 days.
const KEPT_FOR: u32 = 30 * 24 * 3600;
/// Deletes the cookie of earlier releases, which contained the token.
const WITHOUT_TOKEN: &str = "hermod-token=; Path=/; Max-Age=0";

#[derive(Template)]
#[template(path = "login.html")]
struct LoginPage {
    to: String,
    why: Option<String>,
}

#[derive(Deserialize)]
pub(super) struct To {
    #[serde(default)]
    to: String,
}

/// Returns the page to open after the login: `to` if it is a page of the dashboard, otherwise the overview.
fn own_page(to: &str) -> &str {
    // A URL in an HTTP header has only visible ASCII characters.
    if to.starts_with("/ui/") && to.chars().all(|c| c.is_ascii_graphic() && c != '\\') { to } else { "/ui/overview" }
}

/// Returns a cookie with the id of a login. Browsers don't tell the ports of a host apart. But they send a cookie
/// without a path only to the folder of the page that has set it, and so not to most other programs on the host.
fn cookie(login: &str, kept_for: u32, is_tls: bool) -> String {
    // The cookie is also sent when a person follows a link from another site, such as an alert.
    let secure = if is_tls { "; Secure" } else { "" };
    format!("{}; HttpOnly; SameSite=Lax; Max-Age={kept_for}{secure}", cookie_with(login))
}

/// Returns whether the browser uses HTTPS: it then names its page with this scheme, also behind a proxy.
fn is_tls(headers: &HeaderMap) -> bool {
    headers.get(header::ORIGIN).is_some_and(|origin| origin.as_bytes().starts_with(b"https://"))
}

/// Shows the login page. A login that has ended is forgotten, so that a browser of the node's own user gets in again
/// without a token.
pub(super) async fn show(
    State(management): State<Arc<Management>>,
    headers: HeaderMap,
    Query(To { to }): Query<To>,
) -> Response {
    if management.gate.find_login(&headers).is_some() {
        return Redirect::to(own_page(&to)).into_response();
    }
    let had_login = login_of(&headers).is_some();
    let why = had_login.then(|| "Your login has ended.".to_owned());
    let forget = AppendHeaders([(SET_COOKIE, cookie("", 0, false)), (SET_COOKIE, WITHOUT_TOKEN.to_owned())]);
    (forget, page(&LoginPage { to, why })).into_response()
}

#[derive(Deserialize)]
pub(super) struct Login {
    token: String,
    #[serde(default)]
    to: String,
}

/// Refuses a form of another site. `SameSite` doesn't keep its response from replacing the cookie.
fn refuse_other_page(headers: &HeaderMap) -> Option<Response> {
    let why = Some(format!("Refused: {}.", other_page(headers)?));
    Some((StatusCode::FORBIDDEN, page(&LoginPage { to: String::new(), why })).into_response())
}

pub(super) async fn log_in(
    State(management): State<Arc<Management>>,
    headers: HeaderMap,
    Form(login): Form<Login>,
) -> Response {
    if let Some(refusal) = refuse_other_page(&headers) {
        return refusal;
    }
    let refuse = |why: String| page(&LoginPage { to: login.to.clone(), why: Some(why) }).into_response();
    match management.gate.log_in(login.token.trim().as_bytes()).await {
        Ok(Some(id)) => {
            let cookie = cookie(&id, KEPT_FOR, is_tls(&headers));
            ([(SET_COOKIE, cookie)], Redirect::to(own_page(&login.to))).into_response()
        }
        Ok(None) => refuse("This token is not valid, or it has expired.".to_owned()),
        Err(why) => refuse(format!("The login can't be stored: {why}.")),
    }
}

pub(super) async fn log_out(State(management): State<Arc<Management>>, headers: HeaderMap) -> Response {
    if let Some(refusal) = refuse_other_page(&headers) {
        return refusal;
    }
    management.gate.log_out(&headers).await;
    ([(SET_COOKIE, cookie("", 0, false))], Redirect::to("/")).into_response()
}

#[cfg(test)]
mod tests {
    use super::{cookie, own_page};

    #[test]
    fn a_login_leads_to_a_page_of_this_site_only() {
        assert_eq!(own_page("/ui/clients"), "/ui/clients");
        let elsewhere = ["", "//elsewhere.example", "https://elsewhere.example", "/ui/\\elsewhere", "/api/v1/clients"];
        for other in elsewhere.into_iter().chain(["/ui/\u{1}", "/ui/\u{e4}"]) {
            assert_eq!(own_page(other), "/ui/overview");
        }
    }

    #[test]
    fn a_cookie_stays_with_the_dashboard_and_with_tls() {
        assert_eq!(cookie("1f", 60, false), "hermod-login=1f; HttpOnly; SameSite=Lax; Max-Age=60");
        assert!(cookie("1f", 60, true).ends_with("; Secure"));
    }
}
