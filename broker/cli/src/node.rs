//! Node that a command asks over its HTTP port, and the token for that port.

use super::{CliError, ConfigSource, http, output};
use base_http::Method;
use bytes::Bytes;
use clap::Args;
use management::is_node;
use management::model::Member;
use node_config::{Secret, TOKEN_FILE};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::cell::{Cell, RefCell};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

/// Data directory of a node that systemd runs with `conf/hermod.service`.
pub(crate) const SYSTEM_DATA: &str = "/var/lib/hermod";

/// Arguments that select a node and a token.
#[derive(Args, Clone, Debug)]
pub(crate) struct NodeArgs {
    /// HTTP address of the node to query. Default: taken from the configuration
    #[arg(long, value_name = "HOST:PORT", global = true)]
    api: Option<String>,
    /// Read the API token from this file. Default: apiServerConfig.token from the configuration, or the `api-token`
    /// file in a local node's data directory
    #[arg(long, value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    source: ConfigSource,
}

/// Node that a command can ask over HTTP.
pub(crate) struct Node {
    api: String,
    token: Option<Secret>,
    /// Whether the token is that of a data directory, which may belong to another node.
    is_found: bool,
    /// Tenant of the clients and messages; `None` for the default tenant.
    tenant: Option<String>,
    requires_commit: bool,
    /// Whether the user was told that a change is not committed.
    has_warned: Cell<bool>,
    /// Result of [`Self::is_0_4_or_later`], once it is known.
    is_recent: Cell<Option<bool>>,
    runtime: Runtime,
}

/// Argument of the commands that change users, tokens, bans, tenant settings, bridges or ACL rules.
#[derive(Args, Clone, Debug)]
pub(crate) struct CommitArgs {
    /// Fail if the change can't be committed now. Default: without a quorum, leave it pending and print a warning
    #[arg(long, global = true)]
    require_commit: bool,
}

impl NodeArgs {
    /// Finds the address of the node and the token.
    ///
    /// # Errors
    /// Fails if the configuration or the token file can't be read, or if neither `--api` nor the configuration names an
    /// HTTP port.
    pub(crate) fn node(&self) -> Result<Node, CliError> {
        let token = match &self.token_file {
            Some(path) => Some(Secret::read(path).map_err(|error| CliError::File(error.to_string()))?),
            None => self.source.load()?.api_token,
        };
        self.with_token(token)
    }

    /// Finds the address of the node and the token, for a command that also works without a token. If `--api` names the
    /// node and the configuration can't be read, returns the node without a token.
    ///
    /// # Errors
    /// Fails as [`Self::node`] does, except in this case.
    pub(crate) fn node_to_read(&self) -> Result<Node, CliError> {
        if self.api.is_some() && self.token_file.is_none() && self.source.load().is_err() {
            return self.with_token(None);
        }
        self.node()
    }

    fn with_token(&self, token: Option<Secret>) -> Result<Node, CliError> {
        let api = match &self.api {
            Some(api) => api.clone(),
            None => {
                let config = self.source.load()?.config.api_server;
                let scheme = if config.is_tls() { "https" } else { "http" };
                let first = config.hosts.with_port(config.http_port).next();
                first.map(|at| format!("{scheme}://{at}")).ok_or_else(|| {
                    CliError::Usage("the configuration has no HTTP port; select the port of a node with --api".into())
                })?
            }
        };
        let found = if token.is_none() { self.find_token(&api) } else { None };
        let (is_found, token, has_warned) = (found.is_some(), token.or(found), Cell::new(false));
        Ok(Node {
            api,
            token,
            is_found,
            tenant: None,
            requires_commit: false,
            has_warned,
            is_recent: Cell::new(None),
            runtime: runtime()?,
        })
    }

    /// Returns the token in the data directory of a node on this machine, if this command may read it. Another program
    /// could listen at the port while the node is stopped. So the token must belong to the user who listens there.
    fn find_token(&self, api: &str) -> Option<Secret> {
        let authority = base_http::authority(&base_http::parse_url(api).ok()?).replace("localhost", "127.0.0.1");
        let user = base_local::user_listening_at(authority.parse().ok()?)?;
        let configured = self.source.load().ok().map(|loaded| loaded.config.data_dir);
        let files = configured.into_iter().chain([PathBuf::from(SYSTEM_DATA)]).map(|folder| folder.join(TOKEN_FILE));
        let mut own = files.filter(|file| file.metadata().is_ok_and(|found| found.uid() == user));
        own.find_map(|file| Secret::read(&file).ok())
    }
}

/// Finds the node that an operator means: by its name, its address or the first digits of its id. A name can also be
/// the beginning of other ids, such as `a` or `1`, and then means only the node with this name.
///
/// # Errors
/// Fails if no node matches, or more than one.
pub(crate) fn find<'a>(nodes: impl IntoIterator<Item = &'a Member>, wanted: &str) -> Result<Member, CliError> {
    let nodes: Vec<&Member> = nodes.into_iter().collect();
    let is_name = !wanted.is_empty() && nodes.iter().any(|node| node.name == wanted);
    let runs = nodes.iter().any(|node| node.name == wanted && node.is_there());
    let is_meant = |node: &&&Member| match is_name {
        // A new node may have the name of a lost one.
        true => node.name == wanted && (node.is_there() || !runs),
        false => is_node(wanted, [&node.id, &node.name, &node.address]),
    };
    let mut found = nodes.iter().filter(is_meant);
    match (found.next(), found.next()) {
        (Some(node), None) => {
            // A node of release 0.1.0 answers without names.
            let name = if node.name.is_empty() { &node.address } else { &node.name };
            Ok(Member { name: name.clone(), ..(*node).clone() })
        }
        (None, _) => Err(CliError::NotFound(format!(
            "no node has the name, address or id {wanted:?}; `hermod status` lists the nodes"
        ))),
        (Some(_), Some(_)) => Err(CliError::NotFound(format!(
            "more than one node matches {wanted:?}; give the port, the name or more digits of the id"
        ))),
    }
}

/// Creates the Tokio runtime on which a command runs.
pub(crate) fn runtime() -> Result<Runtime, CliError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(CliError::io("cannot start the runtime for network connections"))
}

impl Node {
    /// Sends all further requests for the clients and messages of a tenant.
    pub(crate) fn of_tenant(self, tenant: Option<String>) -> Self {
        Self { tenant, ..self }
    }

    /// Applies `--require-commit` to all further requests.
    pub(crate) fn committing(self, args: &CommitArgs) -> Self {
        Self { requires_commit: args.require_commit, ..self }
    }

    /// Returns whether the node runs release 0.4.0 or later. Asks it only once.
    pub(crate) fn is_0_4_or_later(&self) -> Result<bool, CliError> {
        if let Some(known) = self.is_recent.get() {
            return Ok(known);
        }
        let document = self.get("/api/v1/openapi.json")?;
        let is_recent = !document["components"]["schemas"]["Restored"]["properties"]["acls"].is_null();
        self.is_recent.set(Some(is_recent));
        Ok(is_recent)
    }

    /// Sends a request with the token. If the token was found in the data directory of another node, sends the request
    /// again without it.
    fn send<T>(&self, request: impl AsyncFn(Option<&str>) -> Result<T, CliError>) -> Result<T, CliError> {
        self.runtime.block_on(async {
            match request(self.token.as_ref().map(Secret::expose)).await {
                Err(CliError::Token { .. }) if self.is_found => request(None).await,
                answer => answer,
            }
        })
    }

    /// Sends a request and returns the answer, which is JSON.
    fn ask(&self, method: Method, path: &str, content: Option<&Value>) -> Result<Value, CliError> {
        let mut path = path.to_owned();
        if let Some(tenant) = &self.tenant {
            let separator = if path.contains('?') { '&' } else { '?' };
            path = format!("{path}{separator}tenant={}", escape(tenant));
        }
        if self.requires_commit && method != Method::GET {
            // An earlier release ignores the parameter, and reports success without a quorum.
            if !self.is_0_4_or_later()? {
                return Err(CliError::Usage("`--require-commit` needs a node with release 0.4.0 or later".to_owned()));
            }
            path = format!("{path}{}requireCommit=true", if path.contains('?') { '&' } else { '?' });
        }
        let answer = self.send(async |token| http::ask(&self.api, method.clone(), &path, token, content).await)?;
        // A command with several requests warns once.
        if let Some(warning) = answer["warning"].as_str().filter(|_| answer["committed"] == false)
            && !self.has_warned.replace(true)
        {
            output::warn(format_args!("{warning}"));
        }
        Ok(answer)
    }

    pub(crate) fn get(&self, path: &str) -> Result<Value, CliError> {
        self.ask(Method::GET, path, None)
    }

    pub(crate) fn post(&self, path: &str, content: &Value) -> Result<Value, CliError> {
        self.ask(Method::POST, path, Some(content))
    }

    pub(crate) fn put(&self, path: &str, content: &Value) -> Result<Value, CliError> {
        self.ask(Method::PUT, path, Some(content))
    }

    pub(crate) fn delete(&self, path: &str) -> Result<Value, CliError> {
        self.ask(Method::DELETE, path, None)
    }

    /// Sends bytes, which the node stores.
    pub(crate) fn put_bytes(&self, path: &str, content: &Bytes) -> Result<Value, CliError> {
        self.send(async |token| http::put_bytes(&self.api, path, token, content.clone()).await)
    }

    /// Gets a long content, and passes it to `take` as it comes.
    pub(crate) fn download(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> Result<(), String>,
    ) -> Result<(), CliError> {
        let take = RefCell::new(&mut take);
        self.send(async |token| http::download(&self.api, path, token, &mut |bytes| take.borrow_mut()(bytes)).await)
    }

    /// Keeps Ctrl-C and SIGTERM from ending the process. Returns a function that tells whether one of them has arrived.
    pub(crate) fn catch_interrupts(&self) -> Result<impl FnMut() -> bool, CliError> {
        let catch = |kind| {
            let _entered = self.runtime.enter();
            signal(kind).map_err(CliError::io("cannot handle signals"))
        };
        let (mut interrupt, mut terminate) = (catch(SignalKind::interrupt())?, catch(SignalKind::terminate())?);
        Ok(move || {
            self.runtime.block_on(async {
                tokio::select! {
                    biased;
                    _ = interrupt.recv() => true,
                    _ = terminate.recv() => true,
                    () = tokio::task::yield_now() => false,
                }
            })
        })
    }

    /// Gets a plain text, such as the metrics.
    pub(crate) fn get_text(&self, path: &str) -> Result<String, CliError> {
        self.send(async |token| http::get_text(&self.api, path, token).await)
    }
}

/// Escapes a text, so that it can be one level of a URL path or the value of a query parameter.
pub(crate) fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>().replace('+', "%20")
}

/// Prints the answer of a node as JSON, or as the text that `render` makes of it.
pub(crate) fn show<T: DeserializeOwned>(
    answer: Value,
    as_json: bool,
    render: impl FnOnce(T) -> String,
) -> Result<(), CliError> {
    if as_json { output::line(format_args!("{answer:#}")) } else { output::print(render(read(answer)?)) }
}

/// Converts the answer of a node to its type.
pub(crate) fn read<T: DeserializeOwned>(answer: Value) -> Result<T, CliError> {
    Ok(serde_json::from_value(answer)?)
}
