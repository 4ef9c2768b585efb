//! Trait with which this crate sends operators' requests to the nodes, and a function that sends one request to all
//! nodes.

use crate::model::{BackupOptions, Changed, Missing, OfGoneNodes, Restored};
use crate::{Ask, Problem, Question, ask};
use async_trait::async_trait;
use axum::body::Bytes;
use axum::http::StatusCode;
use futures_util::future::{join, join_all};
use serde_json::Value;
use std::io;
use std::sync::Arc;
use telemetry::{Caller, Denied};
use tokio::sync::mpsc;

/// Id, name and address of a node in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeName {
    /// Id of the node, 16 hexadecimal digits.
    pub id: String,
    /// Name of the node in its configuration, or its address if it has none.
    pub name: String,
    /// Address at which other nodes reach the node. For a node that runs alone, the address of its HTTP interface.
    pub address: String,
}

impl NodeName {
    /// Returns whether an operator who writes `wanted` means this node: its name, its address, the host in its address,
    /// or the first digits of its id.
    #[must_use]
    pub fn is(&self, wanted: &str) -> bool {
        is_node(wanted, [&self.id, &self.name, &self.address])
    }
}

/// Returns whether an operator who writes `wanted` means the node with this id, name and address. The address has the
/// port for other nodes, which few people know, so the host alone is enough.
pub fn is_node(wanted: &str, [id, name, address]: [&str; 3]) -> bool {
    let is_host = address.rsplit_once(':').is_some_and(|(host, _)| host == wanted);
    !wanted.is_empty() && (name == wanted || address == wanted || is_host || id.starts_with(wanted))
}

/// Reason why a node did not answer an operator's request, or refused it. Each variant contains the complete error
/// message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The node can't be reached, or didn't answer in time.
    #[error("{0}")]
    Away(String),
    /// The node refused the request, because it contains a mistake or the state of the cluster does not allow it.
    #[error("{0}")]
    Refused(String),
    /// The payload of the message is larger than the node allows.
    #[error("{0}")]
    TooLarge(String),
    /// The node refused the request for a reason that has an HTTP status of its own.
    #[error("{1}")]
    Status(StatusCode, String),
    /// The node could not fulfil the request, for example because a store has lost its Raft majority. A later attempt
    /// may succeed.
    #[error("{0}")]
    Failed(String),
}

impl AskError {
    /// Returns the error for a request that names something that does not exist.
    pub fn absent(why: impl ToString) -> Self {
        Self::Status(StatusCode::NOT_FOUND, why.to_string())
    }

    /// Returns the error for a request that failed after the part described by `applied` had taken effect. A refusal
    /// gets status 424, because the other 4xx statuses mean that nothing has changed.
    #[must_use]
    pub fn partly_applied(self, applied: &str) -> Self {
        let why = format!("{self}; {applied}");
        match self {
            Self::Away(_) | Self::Failed(_) => Self::Failed(why),
            Self::Refused(_) | Self::TooLarge(_) | Self::Status(..) => Self::Status(StatusCode::FAILED_DEPENDENCY, why),
        }
    }

    /// Returns the error for a request that the current state of the cluster does not allow.
    pub fn conflict(why: impl ToString) -> Self {
        Self::Status(StatusCode::CONFLICT, why.to_string())
    }
}

impl From<AskError> for Problem {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Away(why) | AskError::Failed(why) => Self::Unavailable(why),
            AskError::Refused(why) => Self::Wrong(why),
            AskError::TooLarge(why) => Self::Refused(StatusCode::PAYLOAD_TOO_LARGE, why),
            AskError::Status(status, why) => Self::Refused(status, why),
        }
    }
}

/// Lists the nodes of the cluster, and sends them the requests of operators.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Returns the nodes that are alive, and those that failed and may come back. This node comes first.
    fn nodes(&self) -> Vec<NodeName>;

    /// Returns the tenant that all questions are about, if a request has named one.
    fn tenant(&self) -> Option<&str> {
        None
    }

    /// Sends an operator's request to a node, which may be this one.
    ///
    /// # Errors
    /// Returns an error when the node doesn't answer, or refuses the request.
    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError>;

    /// Lets this node publish a message, or change users, tokens, bans, tenant settings, bridges or ACL rules, on
    /// behalf of `caller`. The node checks the caller's token again when the change takes effect.
    ///
    /// # Errors
    /// Returns an error when the node refuses the change.
    async fn change(&self, caller: &Caller, question: Question) -> Result<Changed<Value>, AskError> {
        let _ = caller;
        let here =
            self.nodes().into_iter().next().ok_or_else(|| AskError::Failed("this node is starting".to_owned()))?;
        Ok(Changed::new(self.ask(&here, question).await?, None))
    }

    /// Puts all committed changes of access into force on this node, and confirms that the token of `caller` is still
    /// valid. Does nothing for the node's own tokens.
    ///
    /// # Errors
    /// Returns an error when the token is removed, or when there is no quorum.
    async fn confirm_token(&self, caller: &Caller) -> Result<(), AskError>;

    /// Like [`Self::confirm_token`], but without a quorum it may accept a token for the whole cluster, unless a
    /// reachable node knows of its removal. Operators need such tokens to diagnose the cluster.
    ///
    /// # Errors
    /// Returns an error when the token is removed, or when the token of a tenant can't be confirmed.
    async fn recheck_token(&self, caller: &Caller) -> Result<(), AskError> {
        self.confirm_token(caller).await
    }

    /// Returns a value that changes when a recovery replaces data on this node, or is undone.
    fn history(&self) -> Vec<u64> {
        Vec::new()
    }

    /// Begins a backup of the cluster on this node. Returns the parts of the file as they are read. After an error, the
    /// backup is not complete.
    ///
    /// # Errors
    /// Returns an error when the backup can't begin.
    async fn back_up(&self, options: BackupOptions) -> Result<mpsc::Receiver<io::Result<Bytes>>, AskError> {
        let _ = options;
        Err(AskError::Refused("this node makes no backups".to_owned()))
    }

    /// Adds records of a backup to the cluster, as a part of the restore with the number `run`. A part that is sent
    /// again has no further effect. Returns what was added, if that is known.
    ///
    /// # Errors
    /// Returns an error when the records are damaged, when there is no such restore, or when a store refuses them.
    async fn restore(&self, run: &str, records: Bytes) -> Result<Option<Restored>, AskError> {
        let _ = (run, records);
        Err(AskError::Refused("this node restores no backups".to_owned()))
    }
}

/// The nodes of the cluster, for requests about the clients and messages of one tenant.
pub(crate) struct OfTenant {
    pub(crate) cluster: Arc<dyn Cluster>,
    pub(crate) tenant: String,
    /// Whether the caller has the token of this tenant. Then questions about the whole cluster are refused.
    pub(crate) is_confined: bool,
}

impl OfTenant {
    fn confine(&self, question: Question) -> Result<Question, AskError> {
        if self.is_confined && !question.stays_in_tenant() {
            let denied = Denied::Tenant { tenant: self.tenant.clone() };
            return Err(AskError::Status(StatusCode::FORBIDDEN, denied.to_string()));
        }
        Ok(Question::OfTenant { tenant: self.tenant.clone(), generation: None, question: Box::new(question) })
    }
}

#[async_trait]
impl Cluster for OfTenant {
    fn nodes(&self) -> Vec<NodeName> {
        self.cluster.nodes()
    }

    fn tenant(&self) -> Option<&str> {
        Some(&self.tenant)
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        self.cluster.ask(node, self.confine(question)?).await
    }

    async fn change(&self, caller: &Caller, question: Question) -> Result<Changed<Value>, AskError> {
        self.cluster.change(caller, self.confine(question)?).await
    }

    async fn confirm_token(&self, caller: &Caller) -> Result<(), AskError> {
        self.cluster.confirm_token(caller).await
    }

    async fn recheck_token(&self, caller: &Caller) -> Result<(), AskError> {
        self.cluster.recheck_token(caller).await
    }

    fn history(&self) -> Vec<u64> {
        self.cluster.history()
    }
}

impl dyn Cluster {
    /// Sends a question to a node, and decodes its answer.
    pub(crate) async fn ask_one<Q: Ask>(&self, node: &NodeName, question: Q) -> Result<Q::Answer, AskError> {
        Q::decode(self.ask(node, question.into()).await?)
    }
}

/// Answers of the nodes to an operator's request, and a list of the nodes that did not answer.
pub(crate) struct Answers<T> {
    pub(crate) all: Vec<(NodeName, T)>,
    pub(crate) missing: Vec<Missing>,
}

/// Sends the same request to all nodes.
pub(crate) async fn ask_all<Q: Ask>(cluster: &dyn Cluster, question: &Q) -> Answers<Q::Answer> {
    let timeout = question.clone().into().timeout();
    let asked = cluster.nodes().into_iter().map(async |node| {
        let answer = match tokio::time::timeout(timeout, cluster.ask_one(&node, question.clone())).await {
            Ok(answer) => answer.map_err(|error| error.to_string()),
            Err(_) => Err("the node did not answer in time".to_owned()),
        };
        (node, answer)
    });
    let mut answers = Answers { all: Vec::new(), missing: Vec::new() };
    for (node, answer) in join_all(asked).await {
        match answer {
            Ok(answer) => answers.all.push((node, answer)),
            Err(why) => answers.missing.push(Missing { what: format!("node {}", node.name), why }),
        }
    }
    answers
}

/// Sends the same request about events to all nodes. For nodes that are gone, this node answers from the copies of
/// their journals.
pub(crate) async fn ask_all_ever<Q: Ask>(cluster: &dyn Cluster, question: &Q) -> Answers<Q::Answer> {
    let of_gone = async {
        let here = cluster.nodes().into_iter().next()?;
        let question = ask::OfGoneNodes(Box::new(question.clone().into()));
        let OfGoneNodes { ids, answer } = cluster.ask_one(&here, question).await.ok()?;
        Some((here, ids, Q::decode(answer).ok()?))
    };
    let (mut answers, of_gone) = join(ask_all(cluster, question), of_gone).await;
    if let Some((here, ids, answer)) = of_gone {
        let gone = cluster.nodes().into_iter().filter(|node| ids.contains(&node.id));
        let gone: Vec<String> = gone.map(|node| format!("node {}", node.name)).collect();
        answers.missing.retain(|missing| !gone.contains(&missing.what));
        answers.all.push((here, answer));
    }
    answers
}
