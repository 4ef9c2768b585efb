//! Gives each name in a backup to one stream, because a restore would merge two streams with the same name.
//!
//! A range that lags or was just recovered can have a stream that the others have deleted or replaced. The backup
//! treats it as that range will: a deleted stream is left out, and a replaced one stays as `NAME-replaced-TAG`, because
//! it may come from the other side of a split brain.

use base_types::TenantId;
use inbox_store::name_of_replaced;
use std::collections::{BTreeMap, BTreeSet};
use stream_api::{Piece, Stage, Stream, StreamId};

/// Names of the streams in one backup.
#[derive(Default)]
pub(super) struct StreamNames {
    /// Latest definition of each name before the snapshots.
    latest: BTreeMap<(TenantId, String), Stream>,
    /// Stream that has each name in the backup so far.
    saved: BTreeMap<(TenantId, String), StreamId>,
    /// Replaced streams of which the backup has messages.
    copies: BTreeSet<StreamId>,
}

impl StreamNames {
    /// Takes the definitions in the replicas that the backup saves. Any other replica may be much older, and the
    /// revisions of a name begin again once its deleted stream is forgotten.
    pub(super) fn new(mut definitions: Vec<Stream>) -> Self {
        definitions.sort_by_key(|it| (it.revision, it.stage == Stage::Open));
        let mut names = Self::default();
        names.latest.extend(definitions.into_iter().map(|it| ((it.tenant.clone(), it.name.clone()), it)));
        names
    }

    /// Returns whether a piece belongs in the backup, and renames its stream if another one has the name.
    pub(super) fn admit(&mut self, piece: &mut Piece) -> bool {
        let stream = &mut piece.stream;
        let name = (stream.tenant.clone(), stream.name.clone());
        let later = self.latest.get(&name).filter(|latest| latest.revision > stream.revision);
        let ends_it =
            |it: &Stream| it.generation() > stream.generation() || it.id == stream.id && it.stage == Stage::Deleted;
        if later.is_some_and(ends_it) {
            return false;
        }
        // The catalog lacks the ranges that did not answer, and the changes since it was read.
        if later.is_none_or(|it| it.id == stream.id) && *self.saved.entry(name).or_insert(stream.id) == stream.id {
            return true;
        }
        stream.name = name_of_replaced(stream);
        stream.settings.filters.clear();
        if !piece.records.is_empty() {
            self.copies.insert(stream.id);
        }
        self.copies.contains(&stream.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{Message, QoS, TopicFilter, TopicName, WallMs};
    use bytes::Bytes;
    use stream_api::{Record, Settings};

    fn stream(id: u64, revision: u64, stage: Stage) -> Stream {
        let settings = Settings { filters: vec![TopicFilter::new("#").unwrap()], ..Settings::default() };
        Stream { tenant: TenantId::default(), name: "s".to_owned(), id: StreamId::new(id), revision, stage, settings }
    }

    fn knowing(latest: Stream) -> StreamNames {
        StreamNames::new(vec![latest])
    }

    /// Returns the stream under which the backup has a piece with this many messages.
    fn saved(names: &mut StreamNames, stream: &Stream, messages: u64) -> Option<Stream> {
        let message = Message {
            topic: TopicName::new("t").unwrap(),
            payload: Bytes::new(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        };
        let records =
            (0..messages).map(|offset| Record { offset, time: WallMs(1), message: message.clone() }).collect();
        let mut piece = Piece { stream: stream.clone(), partition: 0, from: 0, records, positions: Vec::new() };
        names.admit(&mut piece).then_some(piece.stream)
    }

    #[test]
    fn a_replaced_stream_is_saved_as_a_copy_if_it_has_messages() {
        let (old, new) = (stream(1, 1, Stage::Open), stream(2, 3, Stage::Open));
        let mut names = StreamNames::new(vec![new.clone(), old.clone()]);
        assert_eq!(saved(&mut names, &old, 0), None);
        let copy = saved(&mut names, &old, 1).unwrap();
        assert!(copy.name.starts_with("s-replaced-") && copy.settings.filters.is_empty(), "{copy:?}");
        assert_eq!(saved(&mut names, &old, 0), Some(copy), "the last piece has the positions of the groups");
        assert_eq!(saved(&mut names, &new, 1), Some(new));
    }

    #[test]
    fn a_stream_is_left_out_only_if_it_or_its_tenant_was_deleted() {
        let own = stream(1, 3, Stage::Open);
        for (latest, is_kept) in [
            (stream(1, 4, Stage::Deleted), false),
            (stream(2, Stream::revision_before(1) + 1, Stage::Open), false),
            (stream(1, 4, Stage::Open), true),
            (stream(2, 2, Stage::Deleted), true),
        ] {
            assert_eq!(saved(&mut knowing(latest), &own, 1), is_kept.then(|| own.clone()));
        }
    }

    #[test]
    fn two_streams_that_the_catalog_lacks_never_share_a_name() {
        let mut names = StreamNames::default();
        let [one, other] = [1, 2].map(|id| saved(&mut names, &stream(id, id, Stage::Open), 1).unwrap().name);
        assert_ne!(one, other);
    }
}
