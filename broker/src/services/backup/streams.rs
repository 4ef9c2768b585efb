//! Restores the streams of a backup, with the offsets of their messages and the positions of their groups.
//!
//! A restore fills only streams that it has created itself, and they refuse new messages until it ends. Their ids
//! follow from the number of the backup, so a repeated request or restore finds them again.

use super::Backups;
use crate::services::streams::{check_copy_count, existing, id_from, number_from, successor};
use base_types::TenantId;
use futures_util::future::try_join_all;
use inbox_store::Catalog;
use management::AskError;
use management::model::{RestoreEnd, Restored};
use std::collections::BTreeSet;
use stream_api::{Piece, Settings, Stage, Stream, StreamId, StreamView, check_name};
use tracing::warn;

/// Ending of the name under which a stream is restored if the cluster has another one with its name.
const BESIDE: &str = "-restored";

/// Returns the id that a stream with this tenant, generation and name gets from a backup. `is_beside` tells the copy of
/// `t` from a stream `t-restored` in the backup.
fn id(backup: &str, stream: &Stream, is_beside: bool) -> StreamId {
    id_from(
        number_from(&format!("{backup} {is_beside} {} {}", stream.name, stream.tenant.as_str())),
        stream.generation(),
    )
}

/// Returns the name of the copy of a stream. Its id follows from that name, so a shortened one stands for the whole.
fn name_of_copy(name: &str) -> String {
    let whole = format!("{name}{BESIDE}");
    if check_name(&whole).is_ok() { whole } else { format!("{name:.38}{BESIDE}-{:016x}", number_from(name)) }
}

fn comes_from(backup: &str, stream: &Stream) -> bool {
    [false, true].into_iter().any(|is_beside| stream.id == id(backup, stream, is_beside))
}

/// Fails if one of the streams that a restore has begun to fill is gone, with the messages that it had got.
fn refuse_lost(catalog: &Catalog, begun: &BTreeSet<StreamId>) -> Result<(), AskError> {
    let all = catalog.streams.values().map(|view| &view.stream);
    let existing: BTreeSet<_> = all.filter(|it| it.stage != Stage::Deleted).map(|it| it.id).collect();
    if begun.is_subset(&existing) {
        return Ok(());
    }
    Err(AskError::conflict("a stream was deleted or replaced while it was being restored; repeat the restore"))
}

/// Attempt of a restore, as far as it concerns streams.
pub(super) struct StreamRestore<'a> {
    pub(super) backup: &'a str,
    pub(super) is_whole: bool,
    /// Whether the operator asks for streams that may have lost their messages since an earlier restore of this backup.
    pub(super) repairs: bool,
    /// Streams that have got earlier pieces.
    pub(super) begun: &'a BTreeSet<StreamId>,
}

impl Backups {
    /// Fails unless all streams that a restore has begun to fill still exist.
    pub(super) async fn check_begun(&self, begun: &BTreeSet<StreamId>) -> Result<(), AskError> {
        if begun.is_empty() { Ok(()) } else { refuse_lost(&self.streams.catalog().await?, begun) }
    }

    /// Returns the pieces that the cluster needs by partition, each addressed to the stream that gets it.
    pub(super) async fn assign_pieces(
        &self,
        pieces: &[Piece],
        restore: &StreamRestore<'_>,
    ) -> Result<Vec<Vec<Piece>>, AskError> {
        let mut partitions: Vec<Vec<Piece>> = Vec::new();
        for of_stream in pieces.chunk_by(|a, b| a.stream.id == b.stream.id) {
            let target = self.target(&of_stream[0].stream, restore).await?;
            // An earlier restore of this backup has completed the stream.
            if target.stage == Stage::Open {
                continue;
            }
            if target.name != of_stream[0].stream.name || !restore.is_whole && self.has_live_stream(&target) {
                self.streams.check_copy(&target, of_stream).await?;
            }
            let of_partitions = of_stream.chunk_by(|a, b| a.partition == b.partition);
            let moved = |piece: &Piece| Piece { stream: target.clone(), ..piece.clone() };
            partitions.extend(of_partitions.map(|pieces| pieces.iter().map(moved).collect()));
        }
        Ok(partitions)
    }

    /// Stores the result of [`Self::assign_pieces`].
    pub(super) async fn restore_partitions(&self, partitions: Vec<Vec<Piece>>) -> Result<Restored, AskError> {
        let pieces = || partitions.iter().flatten();
        let added = Restored {
            // Only the last piece of a partition has no messages.
            streams: pieces().filter(|piece| piece.partition == 0 && piece.records.is_empty()).count() as u64,
            stream_messages: pieces().map(|piece| piece.records.len() as u64).sum(),
            ..Restored::default()
        };
        let import = async |pieces: Vec<Piece>| {
            for piece in pieces {
                self.streams.import(piece).await?;
            }
            Ok(())
        };
        try_join_all(partitions.into_iter().map(import)).await.map(|_| added)
    }

    /// Returns whether the tenant of a stream has another one, from which retention could take the room for it.
    fn has_live_stream(&self, restored: &Stream) -> bool {
        let is_live = |it: &StreamView| it.stream.tenant == restored.tenant && it.stream.stage == Stage::Open;
        self.node.streams.catalog.load().streams.values().any(is_live)
    }

    /// Returns the stream that gets the messages of one in the backup, and creates it if necessary.
    async fn target(&self, saved: &Stream, restore: &StreamRestore<'_>) -> Result<Stream, AskError> {
        let &StreamRestore { backup, is_whole, repairs, begun } = restore;
        let catalog = self.streams.catalog_for_new(&saved.tenant).await?;
        // A stream that is created again would begin with these pieces, and ignore the earlier ones for good.
        refuse_lost(&catalog, begun)?;
        let saved = &Stream { revision: Stream::revision_before(catalog.generation(&saved.tenant)), ..saved.clone() };
        // A stream beside another one has no filters, so that new messages are not stored twice.
        let (name, settings) = (name_of_copy(&saved.name), Settings { filters: Vec::new(), ..saved.settings.clone() });
        let candidates = [(saved.clone(), false), (Stream { name, settings, ..saved.clone() }, true)]
            .map(|(stream, is_beside)| Stream { id: id(backup, &stream, is_beside), ..stream });
        let found = |stream: &Stream| existing(&catalog, &stream.tenant, &stream.name).ok();
        // A complete copy from an earlier restore does not stand for a stream that was deleted since.
        // Nor does the restored stream itself, if it may have lost messages.
        let is_outdated = |it: &Stream| found(saved).is_none() || repairs && it.name == saved.name;
        let is_usable = |it: &Stream| it.stage != Stage::Open || !is_outdated(it);
        let earlier = |it: &Stream| found(it).map(|view| &view.stream).filter(|own| own.id == it.id && is_usable(own));
        if let Some(earlier) = candidates.iter().find_map(earlier) {
            if catalog.unfinished.contains(earlier) {
                self.streams.define(earlier).await?;
            }
            return Ok(earlier.clone());
        }
        // The configuration creates its streams before the restore of a cluster or a tenant begins.
        let is_unused = |StreamView { stream, messages, groups, .. }: &StreamView| {
            let is_declared = self.declared.0.iter().any(|it| (&it.tenant, &it.name) == (&stream.tenant, &stream.name));
            let is_empty = *messages == 0 && (is_whole || is_declared && groups.is_empty());
            !comes_from(backup, stream) && (stream.stage == Stage::Restoring || is_empty)
        };
        let Some(free) = candidates.iter().find(|stream| found(stream).is_none_or(is_unused)) else {
            let [own, beside] = candidates.map(|stream| stream.name);
            return Err(AskError::conflict(format!(
                "the streams {own:?} and {beside:?} exist already; delete one of them, and repeat the restore"
            )));
        };
        if free.name != saved.name {
            check_copy_count(&catalog, &saved.tenant)?;
            warn!(
                stream = saved.name,
                "the stream {} exists, so that of the backup is restored as {}", saved.name, free.name
            );
        }
        let mut settings = free.settings.clone();
        // A longer retention in the configuration must hold, or the messages of an old backup would be removed at once.
        if let Some(replaced) = found(free).map(|view| &view.stream.settings) {
            settings.keep_secs = settings.keep_secs.max(replaced.keep_secs);
            settings.max_bytes = settings.max_bytes.max(replaced.max_bytes);
            // So must its topics, or their messages would be acknowledged and not stored.
            let added: Vec<_> = replaced.filters.iter().filter(|it| !settings.filters.contains(it)).cloned().collect();
            settings.filters.extend(added);
        }
        let new = successor(&catalog, (&free.tenant, &free.name), free.id, settings);
        let new = Stream { stage: Stage::Restoring, ..new };
        self.streams.define(&new).await.map(|()| new)
    }

    /// Opens the streams that a restore has filled, and says which of them an operator has to know about. `selects`
    /// returns whether the restore includes a stream of the backup.
    pub(super) async fn open_streams(
        &self,
        backup: &str,
        selects: &(dyn Fn(&TenantId, &str) -> bool + Sync),
    ) -> Result<RestoreEnd, AskError> {
        let (streams, mut end) = (self.node.inbox.streams(), RestoreEnd::default());
        let is_own = |stream: &Stream| stream.stage != Stage::Deleted && comes_from(backup, stream);
        let may_have_own = |catalog: Catalog| {
            // Each range has the definitions of all streams, so one response is enough.
            let is_unknown = catalog.silent.len() >= self.node.inbox.replicas().0.max(1);
            is_unknown || catalog.streams.values().any(|view| is_own(&view.stream))
        };
        if !streams.are_known() || !may_have_own(streams.catalog(None, true).await) {
            return Ok(end);
        }
        let mut views: Vec<StreamView> = self.streams.catalog().await?.streams.into_values().collect();
        let names: Vec<String> = views.iter().map(|view| view.stream.name.clone()).collect();
        views.retain(|StreamView { stream, .. }| {
            let is_copy = stream.id == id(backup, stream, true);
            let saved = stream.name.strip_suffix(BESIDE).filter(|_| is_copy).unwrap_or(&stream.name);
            // The name of a copy has only the beginning of a long name.
            let mut originals = names.iter().filter(|name| is_copy && name_of_copy(name) == stream.name);
            is_own(stream) && (selects(&stream.tenant, saved) || originals.any(|name| selects(&stream.tenant, name)))
        });
        for StreamView { stream, oldest, .. } in views {
            if stream.stage == Stage::Restoring {
                let is_outdated = |at| self.node.clock.wall().since(at) / 1000 >= stream.settings.keep_secs;
                end.outdated_streams.extend(oldest.is_some_and(is_outdated).then(|| stream.name.clone()));
                end.renamed_streams.extend((stream.id == id(backup, &stream, true)).then(|| stream.name.clone()));
            }
            self.streams.define(&Stream { revision: stream.revision + 1, stage: Stage::Open, ..stream }).await?;
        }
        Ok(end)
    }
}

#[cfg(test)]
mod tests {
    use super::name_of_copy;
    use std::collections::BTreeSet;

    #[test]
    fn streams_whose_long_names_begin_alike_get_different_copies() {
        let start = "x".repeat(55);
        let names = ["", "a", "-orders", "-alarms", "-restored"].map(|end| format!("{start}{end}"));
        let copies: BTreeSet<_> = names.iter().map(|name| name_of_copy(name)).collect();
        assert_eq!(copies.len(), names.len(), "{copies:?}");
        assert!(copies.iter().all(|copy| stream_api::check_name(copy).is_ok()), "{copies:?}");
        assert_eq!(name_of_copy(&start), format!("{start}-restored"));
    }
}
