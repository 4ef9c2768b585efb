//! Converts the configuration of authentication and TLS into the settings of the crates that implement them.

use base_http::{Client, HttpError, Method};
use mqtt_auth::{AccessConfig, Anonymous, ListenerAccess, ProviderSpec, Reply, Request};
use mqtt_transport::TlsFiles;
use node_config::{AuthConfig, Listener, NodeConfig, Providers, SslConfig};
use serde_json::json;
use std::path::PathBuf;
use std::pin::Pin;
use std::time::Duration;

/// Name of the provider that accepts the users of the cluster.
const CLUSTER_USERS: &str = "clusterUsers";

/// Returns the settings of [`mqtt_auth::Access`]: the providers of authentication, the path of the rules file, and
/// which clients may connect without a user name, for the node and for each listener that has its own.
pub(crate) fn access_config(config: &NodeConfig) -> AccessConfig {
    let (auth, server) = (&config.auth, &config.mqtt_service.server);
    let (own, others): (Vec<_>, Vec<_>) =
        server.listeners().filter(|listener| listener.enable).partition(|listener| listener.has_own_access());
    let of_listener = |listener: &Listener| ListenerAccess {
        name: listener.name().to_owned(),
        // A listener with users of its own accepts those of the cluster only if its providers say so.
        providers: listener
            .auth
            .has_users()
            .then(|| specs(&listener.auth.providers, listener.auth.users_file.as_ref())),
        acl_file: listener.auth.acl_file.clone(),
        anonymous: config.anonymous_at(listener),
        user_is_client_id: listener.auth.user_is_client_id.unwrap_or(auth.user_is_client_id),
    };
    let has_all_listeners = others.is_empty() && !own.is_empty();
    AccessConfig {
        providers: providers(auth),
        user_is_client_id: auth.user_is_client_id,
        acl_file: auth.acl_file.clone(),
        // If each listener has its own users, no client uses those of the node.
        anonymous: if has_all_listeners { Anonymous::Never } else { config.anonymous() },
        has_all_listeners,
        plain_listeners: others.iter().map(|listener| listener.name().to_owned()).collect(),
        fetch: Some(fetch),
        listeners: own.into_iter().map(of_listener).collect(),
        ..AccessConfig::default()
    }
}

/// Returns the providers of the node. If a node checks user names, it also accepts the users of the cluster. A name
/// that is both in the cluster and in `usersFile` belongs to the cluster.
fn providers(auth: &AuthConfig) -> Vec<ProviderSpec> {
    let mut named = auth.providers.clone();
    if auth.has_users() && !named.0.iter().any(|spec| spec.name == CLUSTER_USERS) {
        named.0.push(ProviderSpec { name: CLUSTER_USERS.to_owned(), options: json!({}) });
    }
    specs(&named, auth.users_file.as_ref())
}

/// Returns the providers of a configuration, with the users file as the last one.
fn specs(providers: &Providers, users_file: Option<&PathBuf>) -> Vec<ProviderSpec> {
    let users = |path| ProviderSpec { name: "users".to_owned(), options: json!(path) };
    providers.0.iter().cloned().chain(users_file.map(users)).collect()
}

/// Maximum length of the answer to a provider, in bytes.
const ANSWER_MAX: usize = 1 << 20;

/// Sends the HTTP request of a provider, and returns the answer.
fn fetch(Request { url, headers, json }: Request) -> Pin<Box<dyn Future<Output = Result<Reply, String>> + Send>> {
    let exchange = async move {
        let method = if json.is_some() { Method::POST } else { Method::GET };
        let request = Client::for_services(&method)?.request(method, base_http::parse_url(&url)?);
        let request = base_http::with_headers(request, headers);
        let response =
            base_http::send_repeatable(base_http::with_json(request, None, json.unwrap_or_default().into())).await?;
        let cache = response.headers().get_all("cache-control").iter().filter_map(|value| value.to_str().ok());
        let (status, max_age) = (response.status().as_u16(), cache.filter_map(max_age).min());
        Ok(Reply { status, max_age, content: base_http::content(response, ANSWER_MAX).await? })
    };
    Box::pin(async move { exchange.await.map_err(|error: HttpError| error.to_string()) })
}

/// Maximum time for which an answer is valid, in seconds.
const DAY: u64 = 24 * 3600;

/// Returns the time for which an answer is valid, from its header `Cache-Control`. The shortest time in it counts (RFC
/// 9111 §4.2.1).
fn max_age(cache: &str) -> Option<Duration> {
    let time = |part: &str| match part.trim().to_ascii_lowercase().as_str() {
        "no-store" | "no-cache" => Some(0),
        part => Some(part.strip_prefix("max-age=")?.trim_matches('"').parse().unwrap_or(0).min(DAY)),
    };
    cache.split(',').filter_map(time).min().map(Duration::from_secs)
}

/// Returns the TLS settings of a listener: the paths of its certificate and key files, and whether clients need a
/// certificate.
pub(crate) fn tls_files(ssl: &SslConfig) -> TlsFiles {
    TlsFiles {
        cert_file: ssl.cert_file.clone().unwrap_or_default(),
        key_file: ssl.key_file.clone().unwrap_or_default(),
        trust_certs_file: ssl.trust_certs_file.clone(),
        crl_file: ssl.crl_file.clone(),
        client_auth: ssl.client_auth,
        legacy_certificates: ssl.legacy_certificates,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_says_how_long_its_answer_is_valid() {
        let seconds = |cache: &str| max_age(cache).map(|valid| valid.as_secs());
        assert_eq!(["private, Max-Age=90", "no-store", "private"].map(seconds), [Some(90), Some(0), None]);
        assert_eq!(["max-age=60, no-store", "max-age=soon"].map(seconds), [Some(0); 2]);
    }
}
