//! Restores the streams of a backup, with the offsets of their messages and the positions of their groups.
//!
//! A restore fills only streams that it has created itself, and they get no new messages until it ends. Their ids follow
//! from its number, so a repeated request finds them again.

use super::Backups;
use crate::services::errors::not_changed;
use crate::services::streams::{existing, successor};
use futures_util::future::try_join_all;
use inbox_store::Catalog;
use management::AskError;
use ring::digest::{SHA256, digest};
use stream_api::{Piece, Settings, Stage, Stream, StreamId, StreamView};
use tracing::warn;

/// Ending of the name under which a stream is restored if the cluster has another one with its name.
const BESIDE: &str = "-restored";

/// Returns the id of the stream with this tenant and name that the restore `source` creates.
fn id(source: u64, Stream { tenant, name, .. }: &Stream) -> StreamId {
    let hash = digest(&SHA256, format!("{source} {name} {}", tenant.as_str()).as_bytes());
    StreamId::new(hash.as_ref().first_chunk().map_or(source, |start| u64::from_le_bytes(*start)))
}

impl Backups {
    pub(super) async fn restore_streams(
        &self,
        pieces: Vec<Piece>,
        source: u64,
        is_whole: bool,
    ) -> Result<(), AskError> {
        let mut partitions: Vec<Vec<Piece>> = Vec::new();
        for of_stream in pieces.chunk_by(|a, b| a.stream.id == b.stream.id) {
            let target = self.target(&of_stream[0].stream, source, is_whole).await?;
            let of_partitions = of_stream.chunk_by(|a, b| a.partition == b.partition);
            let moved = |piece: &Piece| Piece { stream: target.clone(), ..piece.clone() };
            partitions.extend(of_partitions.map(|pieces| pieces.iter().map(moved).collect()));
        }
        let import = async |pieces: Vec<Piece>| {
            for piece in pieces {
                self.node.inbox.streams().import(piece).await.map_err(not_changed)?;
            }
            Ok(())
        };
        try_join_all(partitions.into_iter().map(import)).await.map(drop)
    }

    /// Returns the stream that gets the messages of one in the backup, and creates it if necessary.
    async fn target(&self, saved: &Stream, source: u64, is_whole: bool) -> Result<Stream, AskError> {
        let catalog = self.streams.catalog().await?;
        // A stream beside another one has no filters, so that new messages are not stored twice.
        let (name, settings) =
            (format!("{:.55}{BESIDE}", saved.name), Settings { filters: Vec::new(), ..saved.settings.clone() });
        let candidates = [saved.clone(), Stream { name, settings, ..saved.clone() }];
        let found = |stream: &Stream| existing(&catalog, &stream.tenant, &stream.name).ok();
        if let Some(begun) = candidates.iter().filter_map(found).find(|view| view.stream.id == id(source, &view.stream))
        {
            if catalog.unfinished.contains(&begun.stream) {
                self.streams.define(&begun.stream).await?;
            }
            return Ok(begun.stream.clone());
        }
        // The configuration of a new cluster creates its streams before the restore begins.
        let is_unused = |view: &StreamView| view.stream.stage == Stage::Restoring || is_whole && view.messages == 0;
        let Some(free) = candidates.iter().find(|stream| found(stream).is_none_or(is_unused)) else {
            let [own, beside] = candidates.map(|stream| stream.name);
            return Err(AskError::conflict(format!(
                "the streams {own:?} and {beside:?} exist already; delete one of them, and repeat the restore"
            )));
        };
        if free.name != saved.name {
            warn!(
                stream = saved.name,
                "the stream {} exists, so that of the backup is restored as {}", saved.name, free.name
            );
        }
        let new = successor(&catalog, (&free.tenant, &free.name), id(source, free), free.settings.clone());
        let new = Stream { stage: Stage::Restoring, ..new };
        self.streams.define(&new).await.map(|()| new)
    }

    /// Opens the streams that a restore has filled. Returns the names of those that were restored beside another one.
    pub(super) async fn open_streams(&self, source: u64) -> Result<Vec<String>, AskError> {
        let streams = self.node.inbox.streams();
        let is_own = |stream: &Stream| stream.stage != Stage::Deleted && stream.id == id(source, stream);
        let has_own = |catalog: Catalog| catalog.streams.values().any(|view| is_own(&view.stream));
        if !streams.are_known() || !has_own(streams.catalog(None, true).await) {
            return Ok(Vec::new());
        }
        let mut beside = Vec::new();
        for StreamView { stream, .. } in
            self.streams.catalog().await?.streams.into_values().filter(|it| is_own(&it.stream))
        {
            beside.extend(stream.settings.filters.is_empty().then(|| stream.name.clone()));
            self.streams.define(&Stream { revision: stream.revision + 1, stage: Stage::Open, ..stream }).await?;
        }
        Ok(beside)
    }
}
