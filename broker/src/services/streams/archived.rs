//! Imports the streams in an archive as copies named `NAME-archived`, with their offsets and the positions of their
//! groups. So a repeated import adds nothing, and the archives of several ranges fill the same copy.

use super::{StreamService, existing, successor};
use management::AskError;
use stream_api::{Piece, Settings, Stage, Stream, StreamId};

impl StreamService {
    /// Adds pieces from the archive of a range. Returns the names of the copies that got them.
    pub(crate) async fn import_archived(&self, pieces: &[Piece]) -> Result<Vec<String>, AskError> {
        let mut names = Vec::new();
        for pieces in pieces.chunk_by(|a, b| a.stream.id == b.stream.id) {
            let (archived, catalog) = (&pieces[0].stream, self.catalog().await?);
            let name = format!("{:.55}-archived", archived.name);
            let id = StreamId::new(!(archived.id.number(0) >> 6));
            let copy = match existing(&catalog, &archived.tenant, &name).map(|view| &view.stream) {
                Ok(copy) if copy.id == id => Stream { revision: copy.revision + 1, ..copy.clone() },
                Ok(_) => {
                    let why = format!("the stream {name:?} exists already; delete it, and repeat the import");
                    return Err(AskError::conflict(why));
                }
                Err(_) if pieces.iter().all(|piece| piece.records.is_empty()) => continue,
                Err(_) => {
                    // Without filters, the copy gets no new messages.
                    let settings = Settings { filters: Vec::new(), ..archived.settings.clone() };
                    successor(&catalog, (&archived.tenant, &name), id, settings)
                }
            };
            let filled = Stream { stage: Stage::Restoring, ..copy };
            self.define(&filled).await?;
            for piece in pieces {
                self.import(Piece { stream: filled.clone(), ..piece.clone() }).await?;
            }
            self.define(&Stream { revision: filled.revision + 1, stage: Stage::Open, ..filled }).await?;
            names.push(name);
        }
        Ok(names)
    }
}
