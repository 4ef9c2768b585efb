//! Imports the streams in an archive as copies named `NAME-archived-TAG`, with their offsets and the positions of their
//! groups. So a repeated import adds nothing.

use super::{StreamService, check_copy_count, existing, id_from, number_from, successor};
use management::AskError;
use stream_api::{Piece, Settings, Stage, Stream, StreamId};

/// Returns the name and id of the copy of a stream. Each archive has its own, because two of them can have different
/// messages at the same offset.
fn copy_of(archive: &str, name: &str, id: StreamId, generation: u32) -> (String, StreamId) {
    let number = number_from(&format!("{archive} {}", id.number(0)));
    (format!("{name:.46}-archived-{:08x}", number >> 32), id_from(number, generation))
}

impl StreamService {
    /// Adds pieces from the archive of a range. Returns the names of the copies that got them.
    pub(crate) async fn import_archived(&self, archive: &str, pieces: &[Piece]) -> Result<Vec<String>, AskError> {
        let mut names = Vec::new();
        for pieces in pieces.chunk_by(|a, b| a.stream.id == b.stream.id) {
            let (archived, catalog) = (&pieces[0].stream, self.catalog_for_new(&pieces[0].stream.tenant).await?);
            let (name, id) = copy_of(archive, &archived.name, archived.id, catalog.generation(&archived.tenant));
            let copy = match existing(&catalog, &archived.tenant, &name).map(|view| &view.stream) {
                Ok(copy) if copy.id == id => Stream { revision: copy.revision + 1, ..copy.clone() },
                Ok(_) => {
                    let why = format!("the stream {name:?} exists already; delete it, and repeat the import");
                    return Err(AskError::conflict(why));
                }
                Err(_) if pieces.iter().all(|piece| piece.records.is_empty()) => continue,
                Err(_) => {
                    check_copy_count(&catalog, &archived.tenant)?;
                    // Without filters, the copy gets no new messages.
                    let settings = Settings { filters: Vec::new(), ..archived.settings.clone() };
                    successor(&catalog, (&archived.tenant, &name), id, settings)
                }
            };
            self.check_copy(&copy, pieces).await?;
            let filled = Stream { stage: Stage::Restoring, ..copy };
            let imported = self.fill(&filled, pieces).await;
            // After an error too, or nobody could read the copy.
            let opened = self.define(&Stream { revision: filled.revision + 1, stage: Stage::Open, ..filled }).await;
            imported.and(opened)?;
            names.push(name);
        }
        Ok(names)
    }

    async fn fill(&self, copy: &Stream, pieces: &[Piece]) -> Result<(), AskError> {
        self.define(copy).await?;
        for piece in pieces {
            self.import(Piece { stream: copy.clone(), ..piece.clone() }).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_archive_and_stream_has_its_own_copy() {
        let copy = |archive, id| copy_of(archive, &"n".repeat(64), StreamId::new(id), 0);
        let (name, id) = copy("a", 1);
        assert!(stream_api::check_name(&name).is_ok(), "{name}");
        assert!([copy("b", 1), copy("a", 2)].iter().all(|other| other.0 != name && other.1 != id));
        assert_ne!(copy_of("a", "n", StreamId::new(1), 1).1, id, "a later tenant has its own too");
        assert_eq!(copy("a", 1), (name, id));
    }
}
