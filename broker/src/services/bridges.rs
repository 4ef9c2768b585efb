//! Runs the bridges of the cluster to other brokers.
//!
//! The messages of a bridge wait in its persistent session `$bridge/NAME`. The leader of that session runs the bridge,
//! so it moves with the leadership, also to a promoted region. A stale one loses the session, like any client (P4).

mod filters;
mod orphans;
mod queue;
mod running;

use super::Parts;
use super::backup::waiting_bridges;
use super::editor::{Editor, refuse_if_deleted};
use super::errors::refused;
use crate::cluster::SharedSettings;
use base_kv::Host;
use base_types::{ClientKey, TenantId, TopicFilter, TopicName, filter_covers};
use dist_worker::api::Matches;
use filters::RemoteFilters;
use futures_util::future::{join, join_all};
use hermod_data_path::delivery::arrival::ConnectionLimit;
use hermod_data_path::delivery::confirmation::BOUND;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::machine::output::OutputMemory;
use hermod_data_path::records::events::other_tenant;
use management::AskError;
use management::Condition;
use management::model::{Bridge, BridgeEdit};
use management::words::{count, size};
use metadata_store::{Key, Scope, Table, View};
use mqtt_bridge::Definition;
use parking_lot::Mutex;
use queue::Queue;
use running::Running;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time for which the start of a node, or a change of a bridge, waits for the local subscriptions.
const SUBSCRIBES_WITHIN: Duration = Duration::from_secs(3);
/// Time between two searches for the sessions of removed bridges.
const SEARCH_EVERY: Duration = Duration::from_secs(5);
/// Time for which a bridge must be disconnected or blocked to be a problem.
const ALARM_AFTER: Duration = Duration::from_secs(30);
/// Log format of the first release that knows [`Definition::new_key`].
const NEW_KEYS_FORMAT: u32 = 5;
/// Memory for messages that this node has sent to its bridges, and that they have not read yet.
const OUTPUT_BYTES: usize = 256 << 20;

/// Start of each bridge's fault, and the time at which it was last seen. An election restarts a bridge, which must not
/// postpone the alarm.
type Faults = BTreeMap<String, (Instant, Instant)>;

/// Bridges of the cluster, and those that this node runs.
pub(crate) struct Bridges {
    node: Arc<Node>,
    host: Arc<Host>,
    name: String,
    view: Arc<View>,
    /// Shared settings with the restores in progress.
    restores: Arc<SharedSettings>,
    in_file: Vec<Definition>,
    data_dir: PathBuf,
    limit: ConnectionLimit,
    /// Whether the stores of this node are ready for the sessions of bridges.
    may_run: AtomicBool,
    /// Wakes [`Self::run`].
    changed: Arc<Notify>,
    /// Sessions without a bridge that this node leads, and the times at which it found them.
    orphans: Mutex<BTreeMap<ClientKey, Instant>>,
    queues: Mutex<BTreeMap<String, Arc<Queue>>>,
    running: Mutex<BTreeMap<String, Running>>,
}

fn key(name: &str) -> Key {
    Key::new(Table::Bridges, &TenantId::default(), name)
}

fn read(name: &str, json: &str) -> Option<Definition> {
    Definition::read(name, &serde_json::from_str(json).ok()?).ok()
}

impl Bridges {
    pub(super) fn new(parts: Parts<'_>, restores: Arc<SharedSettings>) -> Arc<Self> {
        let (node, in_file) = (Arc::clone(parts.node), parts.loaded.config.bridges.0.clone());
        let view = Arc::clone(parts.metadata.view());
        Arc::new(Self {
            node,
            host: Arc::clone(parts.host),
            name: parts.name.to_owned(),
            view,
            restores,
            in_file,
            data_dir: parts.loaded.config.data_dir.clone(),
            limit: ConnectionLimit::new(usize::MAX, OutputMemory::new(OUTPUT_BYTES)),
            may_run: AtomicBool::new(false),
            changed: Arc::new(Notify::new()),
            orphans: Mutex::default(),
            queues: Mutex::default(),
            running: Mutex::default(),
        })
    }

    /// Returns all bridges by their names. Those in the file win.
    pub(crate) fn definitions(&self) -> BTreeMap<String, Definition> {
        let rows = self.view.cached(&Scope::Table(Table::Bridges)).into_iter();
        let shared = rows.filter_map(|(key, row)| read(&key.name, &row.value));
        let all = shared.filter(|bridge| !bridge.names_files()).chain(self.in_file.iter().cloned());
        all.map(|bridge| (bridge.name.clone(), bridge)).collect()
    }

    /// Returns the names of the bridges that wait for the end of a partial restore.
    fn waiting(&self) -> BTreeSet<String> {
        let mut names = waiting_bridges(&self.restores, self.node.clock.wall());
        names.retain(|name| self.in_file.iter().all(|bridge| bridge.name != *name));
        names
    }

    pub(crate) fn list(&self) -> Vec<Bridge> {
        let (waiting, running) = (self.waiting(), self.running.lock());
        // The number of waiting messages decides whether a topic may be removed.
        running.values().for_each(|bridge| bridge.queue.look());
        let describe = |(name, definition): (String, Definition)| {
            let (tenant, remote) = (other_tenant(&definition.session.tenant), definition.urls().to_vec());
            let why = if self.are_held() {
                "waits until the cluster's data is restored or imported"
            } else if waiting.contains(&name) {
                "waits for the end of the restore that has added it"
            } else {
                "no node runs it: its session has no leader, or the configuration of the leader lacks the bridge"
            };
            let state = match running.get(&name) {
                Some(running) => Bridge { node: Some(self.name.clone()), ..running.state() },
                None => {
                    let (messages, bytes) = self.queued(&definition.session).unwrap_or_default();
                    Bridge { fault: Some(why.to_owned()), messages, bytes, ..Bridge::default() }
                }
            };
            let (is_in_file, mut keys) = (self.in_file.contains(&definition), definition.source);
            let password = keys["remote"].as_object_mut().and_then(|remote| remote.remove("password"));
            let has_password = password.is_some_and(|password| !password.is_null());
            Bridge { name, tenant, remote, keys: Some(keys), has_password, is_in_file, ..state }
        };
        let definitions = self.definitions();
        self.forget_former_orphans(&definitions);
        let orphans: Vec<_> =
            self.orphans.lock().keys().filter_map(|it| Some(describe_orphan(it, self.queued(it)?))).collect();
        definitions.into_iter().map(describe).chain(orphans).collect()
    }

    /// Returns the number and size of the messages in a session, if this node has a replica of it.
    fn queued(&self, session: &ClientKey) -> Option<(u64, u64)> {
        let summary = self.node.inbox.view(session, 0, 0).ok()??.summary;
        Some((summary.messages, summary.bytes))
    }

    async fn find_orphans(&self, definitions: &BTreeMap<String, Definition>) {
        for session in orphans::led_sessions(&self.node).await {
            if self.is_orphan(&session, definitions) {
                self.orphans.lock().entry(session).or_insert_with(Instant::now);
            }
        }
    }

    fn forget_former_orphans(&self, definitions: &BTreeMap<String, Definition>) {
        self.orphans.lock().retain(|session, _| self.is_orphan(session, definitions));
    }

    fn is_orphan(&self, session: &ClientKey, definitions: &BTreeMap<String, Definition>) -> bool {
        let Node { inbox, conditions, .. } = &*self.node;
        definitions.get(orphans::name(session)).is_none_or(|bridge| bridge.session != *session)
            // A restore adds the bridges after their sessions, and an unreadable table may have the bridge.
            && !conditions.has(Condition::Restoring)
            && !conditions.has(Condition::AccessUnknown)
            && inbox.leads_session(session)
            && inbox.view(session, 0, 0).is_ok_and(|view| view.is_some())
    }

    fn check_not_in_file(&self, name: &str) -> Result<(), AskError> {
        let why = format!("the bridge {name:?} is in the configuration; change it there, and restart the nodes");
        if self.in_file.iter().any(|bridge| bridge.name == name) { Err(AskError::conflict(why)) } else { Ok(()) }
    }

    /// Adds or changes a bridge, for which `waiting` messages with `bytes` are queued. Both are `None` if no node
    /// knows.
    pub(crate) async fn set(
        &self,
        editor: &Editor<'_>,
        BridgeEdit { name, keys }: BridgeEdit,
        waiting: Option<u64>,
        bytes: Option<u64>,
    ) -> Result<(), AskError> {
        let bridge = Definition::read(&name, &keys).map_err(refused)?;
        bridge.check_unshared().map_err(refused)?;
        self.check_not_in_file(&name)?;
        // Bridges came with the release that has streams.
        if !self.node.inbox.streams().are_known() {
            let why = "a node of the cluster may run a release without bridges; upgrade all nodes";
            return Err(AskError::conflict(why));
        }
        if let Some(key) = bridge.new_key().filter(|_| self.host.log_format().writes() < NEW_KEYS_FORMAT) {
            return Err(AskError::conflict(format!("a node of the cluster may not know `{key}`; upgrade all nodes")));
        }
        if bridge.names_files() {
            return Err(refused(
                "only a bridge in the configuration can name files, because a node would send them to the remote broker",
            ));
        }
        let mut others = self.definitions();
        if others.remove(&name).is_none() {
            self.check_orphan(&bridge, waiting.zip(bytes)).await?;
        }
        if let Some(other) = others.values().find(|other| other.competes_with(&bridge)) {
            let why =
                format!("the bridge {:?} has this client id at the same broker; choose another `clientId`", other.name);
            return Err(AskError::conflict(why));
        }
        let what = format!("set the bridge {name:?}");
        let changed = editor.edit(&what, |draft| {
            refuse_if_deleted(draft, &bridge.session.tenant)?;
            let old = draft.get(&key(&name)).and_then(|old| read(&name, &old.value));
            old.map_or(Ok(()), |old| check_change(&old, &bridge, waiting).and(check_limit(&old, &bridge, bytes)))?;
            draft.put(key(&name), bridge.source.to_string(), None);
            Ok(())
        });
        changed.await?;
        if !self.are_held() {
            warn_of_missed(&self.until_subscribed(vec![bridge.clone()]).await);
        }
        // By then, the other nodes use the new routes too.
        sleep(BOUND).await;
        Ok(())
    }

    /// Refuses a new bridge that would drop messages from the queue that an earlier one has left. `reported` is the
    /// number and size of these messages according to the leader of the session.
    async fn check_orphan(&self, new: &Definition, reported: Option<(u64, u64)>) -> Result<(), AskError> {
        let filters = orphans::filters(&self.node, &new.session).await;
        let filters = filters.map_err(|error| AskError::Failed(error.to_string()))?;
        let (waiting, bytes) = self.queued(&new.session).or(reported).unzip();
        check_topics(&filters, new, waiting)?;
        if self.node.inbox.incarnation(&new.session).is_some() { check_fit(new, bytes) } else { Ok(()) }
    }

    /// Lets this node run bridges, and waits until all bridges queue their messages.
    pub(crate) async fn start_before_serving(&self) {
        self.may_run.store(true, Ordering::Release);
        self.changed.notify_one();
        if !self.are_held() {
            self.until_subscribed(self.definitions().into_values().collect()).await;
        }
        // The end of a restore subscribes, and no message is accepted until then.
        if !self.node.conditions.has(Condition::Restoring) {
            self.subscribe_unattended().await;
        }
    }

    /// Returns whether no bridge may run, because incoming messages would miss the sessions of a restore or an import.
    fn are_held(&self) -> bool {
        [Condition::Restoring, Condition::AwaitingImport].into_iter().any(|it| self.node.conditions.has(it))
    }

    /// Subscribes for the bridges that no node runs yet, because they are held, or because the leader's
    /// configuration lacks them.
    pub(super) async fn subscribe_unattended(&self) {
        let missing = self.definitions().into_values().filter(|bridge| self.misses_messages(bridge));
        let (running, unattended): (Vec<_>, Vec<_>) =
            missing.partition(|bridge| self.node.inbox.holder(&bridge.session).is_some());
        warn_of_missed(&running);
        let subscribing = join_all(unattended.iter().map(|bridge| running::subscribe(&self.node, bridge, &self.limit)));
        let waiting = self.until_subscribed(unattended.clone());
        let (_, late) = join(timeout(SUBSCRIBES_WITHIN, subscribing), waiting).await;
        warn_of_missed(&late);
    }

    /// Waits up to [`SUBSCRIBES_WITHIN`] for the routes of these bridges, and returns those that still lack one.
    async fn until_subscribed(&self, mut bridges: Vec<Definition>) -> Vec<Definition> {
        let until = Instant::now() + SUBSCRIBES_WITHIN;
        loop {
            bridges.retain(|bridge| self.misses_messages(bridge));
            if bridges.is_empty() || Instant::now() >= until {
                return bridges;
            }
            sleep(BOUND).await;
        }
    }

    fn misses_messages(&self, bridge: &Definition) -> bool {
        self.node.tenants.settings(&bridge.session.tenant).enabled && !self.has_routes(bridge)
    }

    /// Returns whether a sample topic of each outgoing filter reaches the session of a bridge.
    fn has_routes(&self, bridge: &Definition) -> bool {
        let session = &bridge.session;
        bridge.local_filters().iter().all(|filter| {
            let sample = filter.as_str().replace('+', "~").replace('#', "~/~/~");
            let Ok(topic) = TopicName::new(sample) else { return true };
            let mut found = Matches::default();
            self.node.dist.matches(&session.tenant, &topic, &mut found);
            found
                .inboxes
                .iter()
                .any(|it| it.client == session.client && self.node.inbox.may_live(session, it.incarnation))
        })
    }

    /// Removes a bridge from all nodes, and returns the tenant and the client id of its session.
    pub(crate) async fn remove(&self, editor: &Editor<'_>, name: &str) -> Result<(String, String), AskError> {
        self.check_not_in_file(name)?;
        let why = || AskError::absent(format!("there is no bridge {name:?}; `hermod bridges` lists the bridges"));
        let what = format!("remove the bridge {name:?}");
        let removed = editor.edit(&what, |draft| {
            let row = draft.peek(&key(name)).filter(|_| draft.remove(&key(name)));
            draft.mark_as_revocation();
            row.and_then(|row| read(name, &row.value)).ok_or_else(why)
        });
        let session = removed.await?.session;
        Ok((session.tenant.as_str().to_owned(), session.client.as_str().to_owned()))
    }

    /// Removes the bridges of a tenant from all nodes, except those in the configuration.
    pub(crate) async fn remove_tenant(&self, editor: &Editor<'_>, tenant: &TenantId) -> Result<(), AskError> {
        for name in self.stored_of(tenant) {
            self.remove(editor, &name).await?;
        }
        Ok(())
    }

    /// Returns the names of a tenant's bridges, except those in the configuration.
    pub(crate) fn stored_of(&self, tenant: &TenantId) -> Vec<String> {
        let mut bridges = self.definitions();
        bridges.retain(|_, bridge| bridge.session.tenant == *tenant && !self.in_file.contains(bridge));
        bridges.into_keys().collect()
    }

    /// Returns the tenants that have bridges.
    pub(crate) fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.definitions().into_values().map(|bridge| bridge.session.tenant)
    }

    /// Runs the bridges whose sessions this node leads, until `stop`.
    pub(super) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let bridges = Arc::downgrade(&self);
        self.node.metrics.on_private_scrape(move |out| {
            let Some(bridges) = bridges.upgrade() else { return };
            bridges.running.lock().values().for_each(|bridge| bridge.read_metrics(out));
        });
        let (changed, mut definitions) = (Arc::clone(&self.changed), self.definitions());
        let notifier = Arc::clone(&changed);
        self.view.watch(Table::Bridges, move |_| notifier.notify_one());
        let follow = async {
            let (mut unattended_since, mut faults) = (None, Faults::new());
            let mut filters = RemoteFilters::open(&self.data_dir);
            filters.record(&definitions).await;
            let mut search_at = Instant::now();
            loop {
                self.start_and_stop(&definitions, &filters, &mut faults);
                let is_unattended = self.in_file.iter().any(|bridge| self.is_unattended(bridge));
                unattended_since = is_unattended.then(|| unattended_since.unwrap_or_else(Instant::now));
                if Instant::now() >= search_at {
                    self.find_orphans(&definitions).await;
                    filters.retry().await;
                    search_at = Instant::now() + SEARCH_EVERY;
                }
                self.forget_former_orphans(&definitions);
                let orphaned_since = self.orphans.lock().values().min().copied();
                self.update_alarm(unattended_since.into_iter().chain(orphaned_since).min());
                if timeout(LOOK_EVERY, changed.notified()).await.is_ok() {
                    definitions = self.definitions();
                    filters.record(&definitions).await;
                }
            }
        };
        stop.run_until_cancelled(follow).await;
        self.running.lock().clear();
    }

    fn start_and_stop(&self, definitions: &BTreeMap<String, Definition>, filters: &RemoteFilters, faults: &mut Faults) {
        let (node, waiting, mut running) = (&self.node, self.waiting(), self.running.lock());
        let may_run = self.may_run.load(Ordering::Acquire) && !self.are_held();
        let is_here = |bridge: &&Definition| {
            may_run && !waiting.contains(&bridge.name) && node.inbox.leads_session(&bridge.session)
        };
        faults.retain(|_, (_, seen)| seen.elapsed() < ALARM_AFTER);
        for (name, bridge) in running.iter() {
            match bridge.failed_since() {
                Some(since) => faults.insert(name.clone(), (since, Instant::now())),
                None => faults.remove(name),
            };
        }
        running.retain(|name, bridge| definitions.get(name).filter(is_here) == Some(&bridge.definition));
        let mut queues = self.queues.lock();
        queues.retain(|name, queue| definitions.get(name).is_some_and(|bridge| queue.is_for(bridge)));
        for (name, bridge) in definitions {
            let queue = queues.entry(name.clone()).or_insert_with(|| Queue::new(node, bridge));
            queue.look();
            if is_here(&bridge) && !running.contains_key(name) {
                queue.adapt_to(bridge);
                queue.look();
                let failed_since = faults.get(name).map(|it| it.0);
                let started =
                    Running::start(node, bridge, Arc::clone(queue), filters.of(name), &self.limit, failed_since);
                running.insert(name.clone(), started);
            }
        }
    }

    /// Returns whether this node can see that no node runs a bridge, for example because the configuration of the
    /// session's leader lacks it.
    fn is_unattended(&self, bridge: &Definition) -> bool {
        let (inbox, (_, has_all_replicas)) = (&self.node.inbox, self.node.inbox.replicas());
        let session = inbox.view(&bridge.session, 0, 0);
        session.is_ok_and(|session| session.map_or(has_all_replicas, |session| session.summary.attached.is_none()))
    }

    fn update_alarm(&self, unattended_since: Option<Instant>) {
        let since = self.running.lock().values().filter_map(Running::failed_since).chain(unattended_since).min();
        self.node.conditions.set(Condition::BridgeDown, since.is_some_and(|since| since.elapsed() >= ALARM_AFTER));
        for warning in running::WARNINGS {
            let holds = self.running.lock().values().any(|bridge| bridge.has(warning));
            self.node.conditions.set(warning, holds);
        }
    }
}

fn warn_of_missed(bridges: &[Definition]) {
    for Definition { name, .. } in bridges {
        warn!(
            bridge = name,
            "the bridge {name} misses messages, because it has not subscribed to all its local topics yet; \
             `hermod bridges` shows its state"
        );
    }
}

fn describe_orphan(session: &ClientKey, (messages, bytes): (u64, u64)) -> Bridge {
    let name = orphans::name(session).to_owned();
    let fault =
        format!("no longer configured, but its queue still grows; delete it with `hermod bridges remove {name}`");
    Bridge { name, tenant: other_tenant(&session.tenant), fault: Some(fault), messages, bytes, ..Bridge::default() }
}

/// Refuses a change of a bridge after which its `waiting` messages would not reach the remote broker.
fn check_change(old: &Definition, new: &Definition, waiting: Option<u64>) -> Result<(), AskError> {
    if old.session != new.session {
        return Err(AskError::conflict("the tenant of a bridge never changes; remove the bridge first"));
    }
    check_topics(&old.local_filters(), new, waiting)?;
    let parent = |filter: TopicFilter| TopicName::new(filter.as_str().trim_end_matches("/#").to_owned()).ok();
    let dropped = old.local_filters().into_iter().filter_map(parent).find(|it| old.forwards(it) && !new.forwards(it));
    dropped.map_or(Ok(()), |topic| check_removal(topic.as_str(), waiting))
}

/// Refuses a bridge that lacks one of the `old` filters, for which messages may be `waiting`.
fn check_topics(old: &[TopicFilter], new: &Definition, waiting: Option<u64>) -> Result<(), AskError> {
    let kept = new.local_filters();
    let removed = old.iter().find(|old| !kept.iter().any(|new| filter_covers(new.as_str(), old.as_str())));
    removed.map_or(Ok(()), |filter| check_removal(filter.as_str(), waiting))
}

/// Refuses to remove a topic from a bridge unless it is known that no messages are `waiting`.
fn check_removal(removed: &str, waiting: Option<u64>) -> Result<(), AskError> {
    let has = match waiting {
        Some(0) => return Ok(()),
        Some(waiting) => format!("has {}", count(waiting, "waiting message")),
        None => "runs on no node that answers. It may have waiting messages".to_owned(),
    };
    Err(AskError::conflict(format!(
        "the bridge {has}, and those for {removed} would be lost; keep this topic until they have passed, or remove \
         the bridge"
    )))
}

/// Refuses to lower the queue limit of a bridge below the `bytes` that are queued.
fn check_limit(old: &Definition, new: &Definition, bytes: Option<u64>) -> Result<(), AskError> {
    if new.queue_bytes >= old.queue_bytes { Ok(()) } else { check_fit(new, bytes) }
}

/// Refuses a bridge unless the `bytes` that are queued are known to be within its limit.
fn check_fit(new: &Definition, bytes: Option<u64>) -> Result<(), AskError> {
    if bytes.is_some_and(|bytes| bytes <= new.queue_bytes) {
        return Ok(());
    }
    let queued = bytes.map_or_else(|| "an unknown amount".to_owned(), size);
    Err(AskError::conflict(format!(
        "the bridge has {queued} of waiting messages, and those beyond the new `queueBytes` would be lost; lower it \
         after they have passed, or remove the bridge"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_leaves_out_the_parent_topic_counts_as_a_removal() {
        let read = |topic| {
            Definition::read("centre", &serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": [topic]}))
                .unwrap()
        };
        let whole = read(serde_json::json!({"topic": "c/#"}));
        let below = read(serde_json::json!({"topic": "#", "localPrefix": "c/", "remotePrefix": "c/"}));
        let is_allowed = |old, new| check_change(old, new, Some(1)).is_ok();
        assert_eq!(
            [is_allowed(&whole, &below), is_allowed(&below, &whole), is_allowed(&below, &below)],
            [false, true, true]
        );
    }

    #[test]
    fn a_topic_can_be_removed_only_if_it_is_known_that_no_message_waits() {
        let keys = |topic| serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": [{"topic": topic}]});
        let [old, new] = ["a/#", "b/#"].map(|topic| Definition::read("centre", &keys(topic)).unwrap());
        assert_eq!([Some(0), Some(1), None].map(|it| check_change(&old, &new, it).is_ok()), [true, false, false]);
        assert!(check_change(&old, &old, None).is_ok());
    }
}
