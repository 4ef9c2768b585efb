//! The rows that are in force on this node.
//!
//! They are the rows of the node's replica, or the interim rows before the import, with the pending changes on top.
//!
//! The view never moves back in time by itself. A replica that replaces another one starts empty and replays history,
//! so the view is [`Unavailable`] until that replica has caught up. Meanwhile its watchers keep the last rows.

use crate::row::Stage;
use crate::tables::{self, Tables};
use crate::txn::{Expect, Txn};
use crate::{Feed, Head, Key, Row, Scope, Table, Touched, Version};
use base_kv_api::{KvError, KvRead, Layer, Overlay, RangeClient, Visit, Writes};
use bytes::Bytes;
use parking_lot::{Mutex, RecursiveRwLock, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Reason why this node can't read the tables.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unavailable {
    /// The replica is missing, or may lack changes that this node has seen.
    #[error("this node has no up-to-date replica of the users, tokens and other settings")]
    Behind,
    /// The storage has failed.
    #[error(transparent)]
    Storage(#[from] KvError),
}

/// Change of a row in force.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// Row that has changed.
    pub key: Key,
    /// Its previous content; `None` if it was added.
    pub before: Option<Row>,
    /// Its new content; `None` if it was deleted.
    pub after: Option<Row>,
}

type Watcher = Box<dyn Fn(&[Change]) + Send>;
type HeadWatcher = Box<dyn Fn(u64) + Send>;
type UserWatcher = Box<dyn Fn(&Touched) + Send>;

/// The rows that are in force on this node.
pub struct View {
    range: Arc<dyn RangeClient>,
    feed: Feed,
    layers: RecursiveRwLock<Layers>,
    /// The rows of the cached tables, as the watchers know them.
    cache: RwLock<BTreeMap<Key, Row>>,
    /// Locked during a refresh, so that watchers get changes in order.
    followers: Mutex<Followers>,
}

#[derive(Clone, Default)]
struct Layers {
    /// Latest position of a replica that was known to be up to date.
    trusted: Option<Position>,
    interim: Writes,
    /// Whether the interim rows were cleared, or are those of another cluster. They must not come into force then.
    is_interim_retired: bool,
    pending: Writes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    lineage: Option<u64>,
    changes: u64,
}

#[derive(Default)]
struct Followers {
    watchers: Vec<(Table, Watcher)>,
    user_watchers: Vec<UserWatcher>,
    head_watchers: Vec<HeadWatcher>,
    /// Pending transactions that this node honors, in order.
    pending: Vec<Txn>,
    /// Those of them that have no effect, because another node has proved that they will be refused.
    void: BTreeSet<Version>,
    /// Versions of tokens whose removal another node has proved since this node last reached a quorum.
    removed: BTreeSet<(Key, Version)>,
    /// Whether a refresh has succeeded, so that the watchers know the rows.
    is_loaded: bool,
}

impl View {
    /// Creates the view. It trusts the replica if there is one already.
    pub(crate) fn new(range: Arc<dyn RangeClient>, feed: Feed) -> Self {
        let view = Self {
            range,
            feed,
            layers: RecursiveRwLock::default(),
            cache: RwLock::default(),
            followers: Mutex::default(),
        };
        view.trust();
        view
    }

    /// Reads the rows in force from the replica. Keep `with` short: updates wait for it.
    ///
    /// # Errors
    /// Fails while the replica is behind, or if the storage fails.
    pub fn read<T>(&self, with: impl FnOnce(Tables<'_>) -> Result<T, KvError>) -> Result<T, Unavailable> {
        let layers = self.layers.read();
        self.read_base(&layers, |base| with(Tables(&Layer::new(base, &layers.pending))))
    }

    /// Like [`Self::read`], without the pending changes.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn read_committed<T>(&self, with: impl FnOnce(Tables<'_>) -> Result<T, KvError>) -> Result<T, Unavailable> {
        self.read_base(&self.layers.read(), |base| with(Tables(base)))
    }

    /// Reads the rows of one moment, with or without the pending changes. Updates don't wait for `with`, so it may take
    /// long.
    ///
    /// # Errors
    /// Fails like [`Self::read`].
    pub fn snapshot<T>(&self, with_pending: bool, with: impl FnOnce(Tables<'_>) -> T) -> Result<T, Unavailable> {
        let mut layers = self.layers.read().clone();
        if !with_pending {
            layers.pending = Writes::default();
        }
        self.read_base(&layers, |base| Ok(with(Tables(&Layer::new(base, &layers.pending)))))
    }

    /// Returns the position of the replica, or `None` if it is missing or its tables are not imported yet.
    #[must_use]
    pub fn head(&self) -> Option<Head> {
        self.read_replica(|keys| Tables(keys).head()).ok().flatten()
    }

    /// Returns the rows in force from memory, even while the replica is behind. Users are not kept in memory.
    #[must_use]
    pub fn cached(&self, scope: &Scope) -> Vec<(Key, Row)> {
        let cache = self.cache.read();
        let rows: Box<dyn Iterator<Item = _>> = match scope {
            Scope::Table(table) => Box::new(cache.iter().skip_while(|(key, _)| key.table < *table)),
            Scope::Tenant(table, tenant) => Box::new(cache.range(Key::new(*table, tenant, "")..)),
        };
        rows.take_while(|(key, _)| scope.contains(key)).map(|(key, row)| (key.clone(), row.clone())).collect()
    }

    /// Like [`Self::cached`], for all tables at one moment.
    #[must_use]
    pub fn all_cached(&self) -> BTreeMap<Key, Row> {
        self.cache.read().clone()
    }

    /// Returns one of the rows of [`Self::cached`].
    #[must_use]
    pub fn cached_row(&self, key: &Key) -> Option<Row> {
        self.cache.read().get(key).cloned()
    }

    /// Returns the lineage, the epoch and [`Head::changes`] of the replica, if it has this version of a row.
    #[must_use]
    pub fn seen_at(&self, key: &Key, version: Version) -> Option<(u64, u64, u64)> {
        let found = self.read_committed(|tables| {
            let has_row = tables.get(key)?.is_some_and(|row| row.version == version);
            Ok(has_row.then_some(self.moment(tables)?))
        });
        found.ok().flatten()
    }

    /// Returns whether the replica proves that this version of a row is gone, which it can't if it may not have got the
    /// row yet. `seen_at` is the result of [`Self::seen_at`] on another node.
    #[must_use]
    pub fn has_removed(&self, key: &Key, version: Version, seen_at: Option<(u64, u64, u64)>) -> bool {
        let found = self.read_committed(|tables| {
            let now = self.moment(tables)?;
            let is_later = match seen_at {
                Some(seen_at) => now.0 == seen_at.0 && now > seen_at,
                None => tables.has_decided(version)?,
            };
            Ok(is_later && tables.get(key)?.is_none_or(|row| row.version != version))
        });
        found.unwrap_or(false)
    }

    /// Returns whether the replica proves that a transaction has been neither committed nor refused so far.
    #[must_use]
    pub fn is_undecided(&self, id: Version) -> bool {
        matches!(self.read_committed(|tables| tables.has_decided(id)), Ok(false))
    }

    /// Returns the ids of the pending changes that this node honors, once for each token that a change requires, with
    /// the row and the version of that token.
    #[must_use]
    pub fn required_tokens(&self) -> Vec<(Version, Key, Version)> {
        let (followers, mut required) = (self.followers.lock(), Vec::new());
        for txn in followers.honored() {
            for (key, expect) in &txn.conditions {
                if let (Table::Tokens, Expect::Version(version)) = (key.table, *expect) {
                    required.push((txn.id, key.clone(), version));
                }
            }
        }
        required
    }

    /// Stops honoring pending changes that are certain to be refused, and so those that build on them. They stay in
    /// their queues until a quorum decides. Call [`Self::refresh`] next.
    pub fn mark_void(&self, ids: &BTreeSet<Version>) {
        let mut followers = self.followers.lock();
        let Followers { pending, void, .. } = &mut *followers;
        let mut touched = Touched::default();
        for txn in pending.iter().filter(|txn| ids.contains(&txn.id)) {
            void.insert(txn.id);
            touched.add_writes(txn);
        }
        self.feed.send(touched);
    }

    /// Takes a version of a token out of force whose removal another node has proved, until this node reaches a quorum
    /// and so has the removal itself. Call [`Self::refresh`] next.
    pub fn mark_removed(&self, key: &Key, version: Version) {
        let mut followers = self.followers.lock();
        if followers.removed.insert((key.clone(), version)) {
            self.feed.send(Touched::Keys(BTreeSet::from([key.clone()])));
        }
    }

    fn moment(&self, tables: Tables<'_>) -> Result<(u64, u64, u64), KvError> {
        let (lineage, epoch) = self.range.lineage().map_or((0, 0), |range| (range.lineage, range.epoch));
        Ok((lineage, epoch, tables.head()?.map_or(0, |head| head.changes)))
    }

    /// Calls `watcher` with all rows of a table as soon as they are known, even if there are none, and later with each
    /// change. It may read the view, and must not block. For users, see [`Self::watch_users`].
    pub fn watch(&self, table: Table, watcher: impl Fn(&[Change]) + Send + 'static) {
        let mut followers = self.followers.lock();
        if followers.is_loaded {
            let rows = self.cached(&Scope::Table(table)).into_iter();
            watcher(&rows.map(|(key, row)| Change { key, before: None, after: Some(row) }).collect::<Vec<_>>());
        }
        followers.watchers.push((table, Box::new(watcher)));
    }

    /// Calls `watcher` whenever users may have changed. It may read the view, and must not block.
    pub fn watch_users(&self, watcher: impl Fn(&Touched) + Send + 'static) {
        self.followers.lock().user_watchers.push(Box::new(watcher));
    }

    /// Calls `watcher` with [`Head::changes`], or 0 before the import, after the other watchers have got these changes.
    /// It must not block, and must be added before the first refresh.
    pub fn watch_head(&self, watcher: impl Fn(u64) + Send + 'static) {
        self.followers.lock().head_watchers.push(Box::new(watcher));
    }

    /// Waits until there may be something to [refresh](Self::refresh). Only one task may wait.
    pub async fn changed(&self) {
        self.feed.sent().await;
    }

    /// Passes all changes so far to the watchers.
    ///
    /// # Errors
    /// Fails like [`Self::read`]. The watchers then keep their rows, unless those belong to another cluster.
    pub fn refresh(&self) -> Result<(), Unavailable> {
        let mut followers = self.followers.lock();
        let (touched, taken) = self.feed.take();
        let Some(mut touched) = (if followers.is_loaded { touched } else { Some(Touched::All) }) else { return Ok(()) };
        let head = self.head().map_or(0, |head| head.changes);
        // Whether a pending transaction takes effect can change with any row.
        followers.pending.iter().for_each(|txn| touched.add_writes(txn));
        let changes = self.reload(&followers, &touched);
        let was_loaded = std::mem::replace(&mut followers.is_loaded, changes.is_ok());
        match changes {
            Ok(changes) => {
                self.announce(&followers, changes, !was_loaded);
                followers.announce_users(touched);
                followers.head_watchers.iter().for_each(|watcher| watcher(head));
                self.feed.settle(taken);
                Ok(())
            }
            Err(error) => {
                if self.has_other_lineage() {
                    let removals = differences(&self.cache.read(), &BTreeMap::new());
                    self.announce(&followers, removals, false);
                }
                Err(error)
            }
        }
    }

    /// Declares that the replica is up to date, even if it lacks changes that this node has seen.
    pub(crate) fn trust(&self) {
        if let Ok(position) = self.read_replica(|keys| self.position(keys)) {
            let mut layers = self.layers.write();
            let before = layers.trusted.replace(position).and_then(|before| before.lineage);
            if before.zip(position.lineage).is_some_and(|(before, now)| before != now) {
                layers.is_interim_retired = true;
                self.feed.send(Touched::All);
            }
            drop(layers);
            let mut followers = self.followers.lock();
            for (key, _) in std::mem::take(&mut followers.removed) {
                self.feed.send(Touched::Keys(BTreeSet::from([key])));
            }
        }
    }

    /// Sets the pending transactions that this node honors. Two calls never run `select` at once, so the later one
    /// wins.
    pub(crate) fn set_pending(&self, select: impl FnOnce() -> Vec<Txn>) {
        let mut followers = self.followers.lock();
        let pending = select();
        if followers.pending != pending {
            followers.void = pending.iter().map(|txn| txn.id).filter(|id| followers.void.contains(id)).collect();
            let mut touched = Touched::default();
            std::mem::replace(&mut followers.pending, pending).iter().for_each(|txn| touched.add_writes(txn));
            self.feed.send(touched);
        }
    }

    /// Writes or deletes interim rows, which are in force until the tables are imported.
    pub fn set_interim(&self, rows: &[(Key, Option<Row>)]) {
        if rows.is_empty() {
            return;
        }
        let (mut layers, mut touched) = (self.layers.write(), Touched::default());
        let before = Layer::new(&Empty, &layers.interim);
        let mut space = Overlay::new(&before);
        for (key, row) in rows {
            touched.add(key);
            // Rows in memory are always readable.
            drop(tables::set_row(&mut space, key, row.as_ref()));
        }
        let writes = space.into_writes();
        layers.interim.absorb(writes);
        self.feed.send(touched);
    }

    /// Reads the interim rows, whether or not they are in force.
    pub fn read_interim<T>(&self, with: impl FnOnce(Tables<'_>) -> T) -> T {
        with(Tables(&Layer::new(&Empty, &self.layers.read().interim)))
    }

    /// Deletes all interim rows. A replica without tables is then [`Unavailable`] until [`Self::resume_interim`].
    pub fn clear_interim(&self) {
        let mut layers = self.layers.write();
        (layers.interim, layers.is_interim_retired) = (Writes::default(), true);
        self.feed.send(Touched::All);
    }

    /// Returns whether the view waits for [`Self::resume_interim`], which it also does after joining another cluster.
    #[must_use]
    pub fn is_interim_retired(&self) -> bool {
        self.layers.read().is_interim_retired
    }

    /// Declares that the interim rows are complete again.
    pub fn resume_interim(&self) {
        self.layers.write().is_interim_retired = false;
        self.feed.send(Touched::All);
    }

    /// Returns whether the replica is up to date, and has no tables.
    #[must_use]
    pub fn lacks_tables(&self) -> bool {
        let trusted = self.layers.read().trusted.filter(|trusted| trusted.changes == 0);
        trusted.is_some() && trusted == self.read_replica(|keys| self.position(keys)).ok()
    }

    pub(crate) fn lineage(&self) -> Option<u64> {
        self.range.lineage().map(|range| range.lineage)
    }

    fn has_other_lineage(&self) -> bool {
        let trusted = self.layers.read().trusted.and_then(|trusted| trusted.lineage);
        trusted.zip(self.lineage()).is_some_and(|(trusted, now)| trusted != now)
    }

    fn position(&self, keys: &dyn KvRead) -> Result<Position, KvError> {
        Ok(Position { lineage: self.lineage(), changes: Tables(keys).head()?.map_or(0, |head| head.changes) })
    }

    fn read_replica<T>(&self, with: impl FnOnce(&dyn KvRead) -> Result<T, KvError>) -> Result<T, Unavailable> {
        let (mut with, mut found) = (Some(with), None);
        // This fails without a replica. Errors of `with` end up in `found`.
        drop(self.range.read(&mut |keys| {
            found = with.take().map(|with| with(keys));
            Ok(())
        }));
        Ok(found.ok_or(Unavailable::Behind)??)
    }

    /// Reads the rows below the pending changes.
    fn read_base<T>(
        &self,
        layers: &Layers,
        with: impl FnOnce(&dyn KvRead) -> Result<T, KvError>,
    ) -> Result<T, Unavailable> {
        let trusted = layers.trusted.ok_or(Unavailable::Behind)?;
        let found = self.read_replica(|keys| match self.position(keys)? {
            Position { lineage, changes } if lineage != trusted.lineage || changes < trusted.changes => Ok(None),
            Position { changes: 0, .. } if layers.is_interim_retired => Ok(None),
            Position { changes: 0, .. } => with(&Layer::new(&Empty, &layers.interim)).map(Some),
            Position { .. } => with(keys).map(Some),
        });
        found?.ok_or(Unavailable::Behind)
    }

    /// Applies the pending transactions to the current rows, and returns how the result differs from the cache.
    fn reload(&self, followers: &Followers, touched: &Touched) -> Result<Vec<Change>, Unavailable> {
        let (position, writes, changes) = self.read_base(&self.layers.read(), |base| {
            let mut writes = Writes::default();
            for txn in followers.honored() {
                if Tables(base).has_decided(txn.id)? {
                    continue;
                }
                // A change may have been committed before a token's removal, or drafted after this node learned of it.
                let mut effect = txn.effect(&Layer::new(base, &writes), Stage::Pending)?;
                if effect.is_err() && !followers.removed.is_empty() {
                    let mut hidden = writes.clone();
                    followers.hide_removed(base, &mut hidden)?;
                    effect = txn.effect(&Layer::new(base, &hidden), Stage::Pending)?;
                    if effect.is_ok() {
                        writes = hidden;
                    }
                }
                if let Ok(more) = effect {
                    writes.absorb(more);
                }
            }
            followers.hide_removed(base, &mut writes)?;
            let changes = self.compare(Tables(&Layer::new(base, &writes)), touched)?;
            Ok((self.position(base)?, writes, changes))
        })?;
        let mut layers = self.layers.write();
        layers.pending = writes;
        if let Some(trusted) = layers.trusted.as_mut().filter(|trusted| trusted.lineage == position.lineage) {
            trusted.changes = trusted.changes.max(position.changes);
        }
        Ok(changes)
    }

    fn compare(&self, tables: Tables<'_>, touched: &Touched) -> Result<Vec<Change>, KvError> {
        let (cache, mut rows) = (self.cache.read(), BTreeMap::new());
        let Touched::Keys(keys) = touched else {
            for table in Table::ALL.into_iter().filter(|table| table.is_cached()) {
                rows.extend(tables.page(&Scope::Table(table), None, usize::MAX)?);
            }
            return Ok(differences(&cache, &rows));
        };
        let mut known = BTreeMap::new();
        for key in keys.iter().filter(|key| key.table.is_cached()) {
            known.extend(cache.get(key).map(|row| (key.clone(), row.clone())));
            rows.extend(tables.get(key)?.map(|row| (key.clone(), row)));
        }
        Ok(differences(&known, &rows))
    }

    /// Updates the cache, and calls the watchers of the changed tables, or all of them.
    fn announce(&self, followers: &Followers, changes: Vec<Change>, to_all: bool) {
        let mut by_table: BTreeMap<Table, Vec<Change>> = BTreeMap::new();
        let mut cache = self.cache.write();
        for change in changes {
            match &change.after {
                Some(row) => cache.insert(change.key.clone(), row.clone()),
                None => cache.remove(&change.key),
            };
            by_table.entry(change.key.table).or_default().push(change);
        }
        drop(cache);
        for (table, watcher) in &followers.watchers {
            match by_table.get(table) {
                Some(changes) => watcher(changes),
                None if to_all => watcher(&[]),
                None => {}
            }
        }
    }
}

impl Followers {
    fn honored(&self) -> impl Iterator<Item = &Txn> {
        self.pending.iter().filter(|txn| !self.void.contains(&txn.id))
    }

    /// Adds the deletion of the removed tokens to `writes`, which lie on top of `base`.
    fn hide_removed(&self, base: &dyn KvRead, writes: &mut Writes) -> Result<(), KvError> {
        let before = Layer::new(base, &*writes);
        let mut space = Overlay::new(&before);
        for (key, version) in &self.removed {
            if Tables(&space).get(key)?.is_some_and(|row| row.version == *version) {
                tables::set_row(&mut space, key, None)?;
            }
        }
        let deletions = space.into_writes();
        writes.absorb(deletions);
        Ok(())
    }

    fn announce_users(&self, mut touched: Touched) {
        if let Touched::Keys(keys) = &mut touched {
            keys.retain(|key| key.table == Table::Users);
        }
        if touched != Touched::default() {
            self.user_watchers.iter().for_each(|watcher| watcher(&touched));
        }
    }
}

fn differences(before: &BTreeMap<Key, Row>, after: &BTreeMap<Key, Row>) -> Vec<Change> {
    let keys = before.keys().chain(after.keys().filter(|key| !before.contains_key(key)));
    let changed = keys.filter(|key| before.get(key) != after.get(key));
    changed
        .map(|key| Change { key: key.clone(), before: before.get(key).cloned(), after: after.get(key).cloned() })
        .collect()
}

/// Key space without keys.
struct Empty;

impl KvRead for Empty {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, KvError> {
        Ok(None)
    }

    fn scan(&self, _: Range<&[u8]>, _: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        Ok(())
    }
}
