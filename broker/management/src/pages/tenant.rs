//! Keeps the parameter `tenant` of a dashboard page in its links, forms and redirects.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Uri, header};
use axum::middleware::Next;
use axum::response::Response;

/// Returns the tenant that the address of a page names. An empty name selects no tenant.
pub(super) fn named(uri: &Uri) -> Option<String> {
    let tenants = form_urlencoded::parse(uri.query()?.as_bytes()).filter(|(name, _)| name == "tenant");
    tenants.last().map(|(_, tenant)| tenant.into_owned()).filter(|tenant| !tenant.is_empty())
}

/// Adds the tenant of a request to each link, form and redirect in the response that names none.
pub(super) async fn keep(request: Request, next: Next) -> Response {
    let Some(tenant) = named(request.uri()) else { return next.run(request).await };
    let (mut head, mut body) = next.run(request).await.into_parts();
    let to = head.headers.get(header::LOCATION).and_then(|to| to.to_str().ok());
    if let Some(to) = to.and_then(|to| HeaderValue::try_from(with_tenant(to, "&", &tenant)).ok()) {
        head.headers.insert(header::LOCATION, to);
    }
    if head.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"text/html")) {
        let page = to_bytes(body, usize::MAX).await.unwrap_or_default();
        head.headers.remove(header::CONTENT_LENGTH);
        body = Body::from(in_page(&String::from_utf8_lossy(&page), &tenant));
    }
    Response::from_parts(head, body)
}

/// Adds a tenant to an address that names none. `and` separates two parameters.
pub(super) fn with_tenant(address: &str, and: &str, tenant: &str) -> String {
    let (address, fragment) =
        address.split_at(address.rfind('#').filter(|at| !address[..*at].ends_with('&')).unwrap_or(address.len()));
    // The values of parameters are escaped, so only a name can precede this `=`.
    if address.split(['?', '&', ';']).skip(1).any(|parameter| parameter.starts_with("tenant=")) {
        return format!("{address}{fragment}");
    }
    let separator = if address.contains('?') { and } else { "?" };
    let tenant: String = form_urlencoded::byte_serialize(tenant.as_bytes()).collect();
    format!("{address}{separator}tenant={tenant}{fragment}")
}

/// Adds a tenant to the links and forms of a page. Text of users can't contain one, because the templates escape its
/// quotes.
fn in_page(page: &str, tenant: &str) -> String {
    let mut page = page.to_owned();
    for attribute in [" href=\"", " action=\""] {
        page = replace_between(&page, attribute, '"', |address| {
            match address.starts_with(['/', '?']) && address != "/ui/style.css" {
                true => format!("{}\"", with_tenant(address, "&amp;", tenant)),
                false => format!("{address}\""),
            }
        });
    }
    // With the method GET, a browser replaces the query in the address of a form by its fields.
    let escaped = tenant.replace('&', "&amp;").replace('"', "&quot;").replace('<', "&lt;").replace('>', "&gt;");
    let field = format!("<input type=\"hidden\" name=\"tenant\" value=\"{escaped}\">");
    replace_between(&page, " method=\"get\"", '>', |rest| format!("{rest}>{field}"))
}

/// Replaces each text that follows `start`, together with the next `end`. `new` gets the text without `end`.
fn replace_between(page: &str, start: &str, end: char, new: impl Fn(&str) -> String) -> String {
    let mut parts = page.split(start);
    let mut changed = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        changed.push_str(start);
        match part.split_once(end) {
            Some((old, rest)) => changed.extend([new(old).as_str(), rest]),
            None => changed.push_str(part),
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_and_forms_get_the_tenant_unless_they_name_one() {
        for (before, after) in [
            (r#"<a href="/">"#, r#"<a href="/?tenant=a%22b">"#),
            (r#"<a href="/ui/c?id=1#top">"#, r#"<a href="/ui/c?id=1&amp;tenant=a%22b#top">"#),
            (r#"<a href="/ui/c?a=1&#38;b=2">"#, r#"<a href="/ui/c?a=1&#38;b=2&amp;tenant=a%22b">"#),
            (r#"<a href="/ui/c?id=1&amp;tenant=x">"#, r#"<a href="/ui/c?id=1&amp;tenant=x">"#),
            (r#"<a href="/ui/user?name=a.css">"#, r#"<a href="/ui/user?name=a.css&amp;tenant=a%22b">"#),
            (r#"<link href="/ui/style.css">"#, r#"<link href="/ui/style.css">"#),
            (r##"<a href="#main"><a href="">"##, r##"<a href="#main"><a href="">"##),
            (
                r#"<form method="get" action="/ui/c">"#,
                r#"<form method="get" action="/ui/c?tenant=a%22b"><input type="hidden" name="tenant" value="a&quot;b">"#,
            ),
        ] {
            assert_eq!(in_page(before, "a\"b"), after);
        }
    }
}
