//! Lists, exports, creates, imports and deletes archives. An archive is the old data of a replica. The node keeps this
//! data when other data has replaced it, after a recovery from a lost majority or after joining another cluster.

use super::Nodes;
use super::deleted_tenants::TenantFilter;
use crate::services::errors::check_lease;
use base_kv_api::Visit;
use base_kv_api::balance::{Liveness, Role};
use base_kv_api::recovery::{Archive, Fork};
use base_types::{ClientKey, Message, TenantId};
use hermod_data_path::delivery::{routes, tie_to_username};
use hermod_data_path::sessions::SESSIONS;
use inbox_store::{
    ArchivePass, ArchivedMove, ArchivedPart, Division, WillHandling, archived_parts, export_queues, stream_pieces,
};
use management::AskError;
use management::model::{
    self, ArchiveImport, ArchivePage, ArchivePart, ArchivedMessage, Archives, CreatedArchives, DeletedArchive,
    ImportedPart,
};
use parking_lot::Mutex;
use retain_store::{export_retained, tenant_at};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Number of payload bytes after which a page of exported messages ends.
const PAGE_BYTES: usize = 4 << 20;
/// Number of parts of archived sessions that one request imports. Each has up to 128 KiB of messages.
const IMPORTED_AT_ONCE: usize = 32;
/// Number of pieces of archived streams that one request imports. Each has about 64 KiB of messages.
const PIECES_AT_ONCE: usize = 128;
/// First byte of a position among the wills of an archive, which follow its sessions. No stored key begins with it.
const IN_WILLS: u8 = 0xfe;
/// First byte of a position among the streams of an archive, which follow its wills. No stored key begins with it.
const IN_STREAMS: u8 = 0xff;
/// Maximum number of messages in a page of exported messages.
const PAGE_MESSAGES: usize = 10_000;

/// Names of the bridges and clients whose archived sessions were left out.
#[derive(Default)]
struct Skipped {
    bridges: Vec<String>,
    sessions: Vec<String>,
}

impl Nodes {
    /// Lists the archives of this node. Shows for each one how many of its writes are missing in the data that replaced
    /// it.
    pub(super) async fn archives(&self) -> Result<Archives, AskError> {
        let mut archives = Vec::new();
        for archive in self.host.archives().await.map_err(failed)? {
            // A successor that was replaced in turn may have lost the writes that it had taken over.
            let own = self.host.own_writes(&archive).await.ok().filter(|own| own.writes > 0 || self.leads_on(&archive));
            let (metadata_rows, replaced) = (self.archived_rows(&archive).await, is_replaced(&archive));
            archives.push(model::Archive {
                metadata_rows,
                replica: archive.replica.to_string(),
                store: archive.store,
                range: archive.range.to_string(),
                successor: archive.successor.map(|range| range.to_string()),
                replaced,
                at_millis: archive.at.map(|at| at.0),
                fork_index: archive.fork.last_common().map(|(_, index)| index),
                fork_unknown: archive.fork == Fork::Unknown,
                last_index: archive.last.1,
                own_writes: own.map(|own| own.writes),
                own_writes_exact: own.map(|own| own.exact),
                bytes: archive.bytes,
            });
        }
        Ok(Archives { archives })
    }

    /// Returns whether the successor of an archive is the Raft group that serves its range now.
    fn leads_on(&self, archive: &Archive) -> bool {
        let nodes = self.landscape(&archive.store).nodes.into_values().filter(|node| node.liveness == Liveness::Alive);
        nodes.flat_map(|node| node.replicas).any(|it| it.role == Role::Leader && Some(it.range) == archive.successor)
    }

    /// Returns a page of the messages in an archive.
    pub(super) async fn archived_messages(&self, part: &ArchivePart) -> Result<ArchivePage, AskError> {
        let archive = self.archive(&part.replica).await?;
        let after = position(&part.after)?;
        if after.is_empty() {
            self.host.check_archive(archive.replica).await.map_err(failed)?;
        }
        let page = Arc::new(Mutex::new(Page::default()));
        let (store, filled) = (archive.store, Arc::clone(&page));
        let read = self.host.read_archive(archive.replica, move |keys| {
            let mut page = filled.lock();
            match store.as_str() {
                "inbox" => export_queues(keys, &after, &mut |key, inbox, messages| {
                    messages.iter().for_each(|message| page.add(message, &inbox.tenant, Some(inbox)));
                    page.end_at(key)
                }),
                "retain" => export_retained(keys, &after, &mut |key, tenant, message| {
                    page.add(&message, tenant, None);
                    page.end_at(key)
                }),
                // The store `dist` contains no messages.
                _ => Ok(()),
            }
        });
        read.await.map_err(failed)?;
        let page = std::mem::take(&mut *page.lock());
        Ok(page.content)
    }

    /// Archives the data of this node's cluster, and lets this cluster join a second one, which this node has found by
    /// gossip.
    pub(super) async fn join_other_cluster(&self) -> Result<CreatedArchives, AskError> {
        let found = self.status.as_ref().and_then(|status| Some((status, status.other_lineage()?)));
        let Some((status, other)) = found else {
            return Err(AskError::conflict(
                "this node has found no other cluster that it could join, so nothing was archived",
            ));
        };
        let discarded = self.metadata.store.pending().into_iter().map(|change| change.what).collect();
        let archives = self.host.leave_lineage(&other).await.map_err(AskError::conflict)?;
        self.node.end_live_subscribers();
        let archives = archives.iter().map(ToString::to_string).collect();
        Ok(CreatedArchives { archives, joins: status.name_of(other.leader.1), discarded })
    }

    /// Adds a part of an archive to the stores, without the data of deleted tenants.
    pub(super) async fn import_archive(&self, part: ArchiveImport) -> Result<ImportedPart, AskError> {
        let (found, after) = (self.archive(&part.replica).await?, position(&part.after)?);
        let tenants = self.tenant_filter(&found, part.reused_tenant).await?;
        check_lease(&self.node)?;
        let imported = self.import_part(found, after, &tenants).await;
        // A request that has failed may have added data too.
        self.check_admitted(&tenants).await?;
        check_lease(&self.node)?;
        Ok(ImportedPart { skipped_tenants: tenants.skipped(), ..imported? })
    }

    async fn import_part(
        &self,
        found: Archive,
        after: Vec<u8>,
        tenants: &Arc<TenantFilter>,
    ) -> Result<ImportedPart, AskError> {
        let archive = found.replica.to_string();
        if self.continuing_ranges(&found).await?.len() == Division::Spread.ranges().count() {
            return Ok(ImportedPart { archive, ..ImportedPart::default() });
        }
        if let (SESSIONS, [IN_STREAMS, after @ ..]) = (found.store.as_str(), &after[..]) {
            return self.import_streams(&found, after.to_vec(), tenants).await;
        }
        let is_spread = found.store == SESSIONS && (self.node.inbox.is_spread() || found.range.id != 0);
        // A range that began anew without a replica has no log entry in common with the archive.
        let began_anew =
            is_spread && found.fork == Fork::Disjoint && found.successor.is_some_and(|it| it.succeeds(&found.range))
                || self.began_empty(found.range.id, &found).await;
        if let (SESSIONS, [IN_WILLS, after @ ..]) = (found.store.as_str(), &after[..]) {
            return match self.import_sessions(&found, ArchivePass::Wills, after.to_vec(), began_anew, tenants).await? {
                (_, None, _) => self.import_streams(&found, Vec::new(), tenants).await,
                (_, Some(next), _) => {
                    let next = Some(hex(&[&[IN_WILLS], &next[..]].concat()));
                    Ok(ImportedPart { archive, next, ..ImportedPart::default() })
                }
            };
        }
        // Of the other stores, only that of the retained messages has anything to import.
        let filter = Arc::clone(tenants);
        let is_wanted = move |place: &[u8]| tenant_at(place).is_none_or(|tenant| filter.admits(&tenant));
        // Only the session store knows which form of its commands all nodes can read.
        let (parts, next, skipped) = match (found.store == SESSIONS, began_anew) {
            (true, _) => self.import_sessions(&found, ArchivePass::Sessions, after, began_anew, tenants).await?,
            (false, true) => {
                let imported = self.host.import_into_recreated(found.replica, after, is_wanted).await;
                imported.map(|(parts, next)| (parts, next, Skipped::default())).map_err(AskError::conflict)?
            }
            (false, false) => {
                let imported = self.host.import_archive(found.replica, after, is_wanted).await;
                imported.map(|(parts, next)| (parts, next, Skipped::default())).map_err(AskError::conflict)?
            }
        };
        // The imported sessions get new messages only once they have routes, which are added after the last part.
        if next.is_none()
            && let Err(error) = routes::ensure_routes(&self.node).await
        {
            let why = format!(
                "the archive {archive} was imported, but its sessions get no new messages yet: {error}; import it again"
            );
            return Err(AskError::Failed(why));
        }
        let wills_follow = next.is_none() && found.store == SESSIONS;
        let next = if wills_follow { Some(vec![IN_WILLS]) } else { next };
        let next = next.map(|next| hex(&next));
        let Skipped { bridges: skipped_bridges, sessions: skipped_sessions } = skipped;
        Ok(ImportedPart {
            archive,
            parts,
            skipped_bridges,
            skipped_sessions,
            next,
            wills_follow,
            ..ImportedPart::default()
        })
    }

    /// Adds a part of the archived streams to copies of them.
    async fn import_streams(
        &self,
        archive: &Archive,
        after: Vec<u8>,
        tenants: &TenantFilter,
    ) -> Result<ImportedPart, AskError> {
        let found = Arc::new(Mutex::new((Vec::new(), None)));
        let filled = Arc::clone(&found);
        let read = self.host.read_archive(archive.replica, move |keys| {
            let (pieces, next) = &mut *filled.lock();
            stream_pieces(keys, &after, &mut |place, piece| {
                pieces.push(piece);
                *next = (pieces.len() >= PIECES_AT_ONCE).then(|| hex(&[&[IN_STREAMS], place].concat()));
                if next.is_some() { Visit::Enough } else { Visit::More }
            })
        });
        read.await.map_err(AskError::conflict)?;
        let (mut pieces, next) = std::mem::take(&mut *found.lock());
        pieces.retain(|piece| tenants.admits(&piece.stream.tenant));
        let streams = self.services.streams.import_archived(&archive.replica.to_string(), &pieces).await?;
        Ok(ImportedPart { archive: archive.replica.to_string(), streams, next, ..ImportedPart::default() })
    }

    /// Adds a part of the archived sessions to the ranges of their clients. Returns the number of added items, the
    /// position after them, and what was left out.
    async fn import_sessions(
        &self,
        archive: &Archive,
        pass: ArchivePass,
        after: Vec<u8>,
        began_anew: bool,
        tenants: &TenantFilter,
    ) -> Result<(usize, Option<Vec<u8>>, Skipped), AskError> {
        let only = self.importable_ranges(archive, began_anew).await?;
        if pass == ArchivePass::Sessions && after.is_empty() {
            self.host.check_archive(archive.replica).await.map_err(AskError::conflict)?;
        }
        let found = Arc::new(Mutex::new(Vec::new()));
        let (filled, from) = (Arc::clone(&found), archive.range);
        let read = self.host.read_archive(archive.replica, move |keys| {
            let mut parts = filled.lock();
            archived_parts(keys, from, pass, &after, &mut |part| {
                parts.push(part);
                if parts.len() < IMPORTED_AT_ONCE { Visit::More } else { Visit::Enough }
            })
        });
        read.await.map_err(AskError::conflict)?;
        let mut parts = std::mem::take(&mut *found.lock());
        parts.iter_mut().filter_map(ArchivedPart::will_message_mut).for_each(tie_to_username);
        let (count, next) = (parts.len(), parts.last().map(|last| last.place.clone()));
        if let Some(ranges) = only {
            parts.retain(|part| ranges.contains(&self.node.inbox.number_of(&part.client)));
        }
        let continuing = self.continuing_ranges(archive).await?;
        parts.retain(|part| !continuing.contains(&Division::Spread.range_of(part.client.client.as_str())));
        parts.retain(|part| tenants.admits(&part.client.tenant));
        let mut skipped = Skipped::default();
        for (client, owner) in parts.iter_mut().filter_map(ArchivedPart::owner_mut) {
            *owner = self.node.owner_for_import(client, owner);
            if self.node.inbox.owner(client).is_some_and(|found| found != *owner) {
                skipped.sessions.push(client.client.as_str().to_owned());
            }
        }
        if parts.iter().any(|part| part.client.client.is_bridge()) {
            for (name, session) in self.namesakes(archive).await? {
                if parts.iter().any(|part| part.client == session) {
                    parts.retain(|part| part.client != session);
                    skipped.bridges.push(name);
                }
            }
        }
        let with_wills = parts.iter().filter_map(|part| Some(part.will()?.0.clone())).collect();
        let connected = self.services.backups.connected(with_wills).await;
        for part in &mut parts {
            if part.will().is_some_and(|(client, owner)| connected.has(client, owner)) {
                part.handle_will(WillHandling::Discard);
            } else if pass == ArchivePass::Sessions {
                part.handle_will(WillHandling::Postpone);
            }
        }
        self.node.inbox.adopt(&parts).await.map_err(AskError::conflict)?;
        Ok((count, next, skipped))
    }

    /// Returns the ranges whose archives on this node have a later state of the sessions in `single`. The single range
    /// keeps its old data for a minute after the move to eight ranges.
    async fn continuing_ranges(&self, single: &Archive) -> Result<BTreeSet<u64>, AskError> {
        let mut ranges = BTreeSet::new();
        if single.store != SESSIONS || single.range.id != 0 || !is_replaced(single) {
            return Ok(ranges);
        }
        let given = self.archived_move(single).await?;
        if !given.is_given() {
            return Ok(ranges);
        }
        for new in self.host.archives().await.map_err(failed)? {
            // Release 0.3.0 did not record whether a recovery had emptied the range.
            if new.store == SESSIONS
                && is_replaced(&new)
                && new.range.recovered_at().is_none()
                && self.archived_move(&new).await.is_ok_and(|it| given.is_continued_by(&it))
            {
                ranges.insert(new.range.id);
            }
        }
        Ok(ranges)
    }

    async fn archived_move(&self, archive: &Archive) -> Result<ArchivedMove, AskError> {
        let found = Arc::new(Mutex::new(ArchivedMove::default()));
        let filled = Arc::clone(&found);
        let read = self.host.read_archive(archive.replica, move |keys| {
            *filled.lock() = ArchivedMove::read(keys)?;
            Ok(())
        });
        read.await.map_err(AskError::conflict)?;
        let progress = *found.lock();
        Ok(progress)
    }

    /// Returns the ranges that may get sessions from an archive of this cluster, because they began without them.
    /// Returns `None` if the whole archive may be imported.
    async fn importable_ranges(&self, archive: &Archive, began_anew: bool) -> Result<Option<Vec<u64>>, AskError> {
        let (inbox, from) = (&self.node.inbox, archive.range);
        // After the move to eight ranges, only the host lists the single one.
        let mut present = inbox.lineages();
        present.extend(self.host.replicas(SESSIONS).iter().map(|replica| replica.range));
        // A promotion that has continued the single range leaves no range with the lineage of a new one. A node without
        // a replica has only the fork to go by.
        let is_related = archive.fork != Fork::Disjoint
            && (present.is_empty() || present.iter().any(|it| it.shares_cluster_with(from)));
        let is_own = present.iter().any(|range| range.lineage == from.lineage)
            || is_related && !self.began_empty(0, archive).await;
        let has_moved = from.id == 0 && inbox.is_spread();
        if !is_own || began_anew && (!has_moved || self.began_empty(0, archive).await) {
            return Ok(None);
        }
        let mut ranges = Vec::new();
        for id in Division::Spread.ranges() {
            // An archive from after the range's first recovery has the sessions that came after the loss.
            let is_source = has_moved || inbox.is_spread() && from.id == id && from.recovered_at().is_none();
            if is_source && inbox.has_lost_copies(id).await.map_err(AskError::conflict)?
                || has_moved && self.began_empty(id, archive).await
            {
                ranges.push(id);
            }
        }
        if ranges.is_empty() {
            let why = if archive.fork == Fork::Unknown {
                "it is unknown which of the archive's writes the present data has, and an import would duplicate those"
            } else {
                "the archive has its first log entries in common with the present data, so an import would \
                 duplicate most of them"
            };
            return Err(AskError::conflict(format!(
                "{why}: use `hermod archive export`. If `hermod recover` has recreated the range empty, start the node \
                 on which it ran, and try again"
            )));
        }
        Ok(Some(ranges))
    }

    pub(super) async fn delete_archive(&self, part: ArchivePart) -> Result<DeletedArchive, AskError> {
        let archive = self.archive(&part.replica).await?;
        self.host.delete_archive(archive.replica).await.map_err(AskError::conflict)?;
        Ok(DeletedArchive { deleted: part.replica })
    }

    pub(super) async fn archive(&self, name: &str) -> Result<Archive, AskError> {
        let archives = self.host.archives().await.map_err(failed)?;
        let found = archives.into_iter().find(|archive| archive.replica.to_string() == name);
        let why = || format!("this node has no archive {name:?}; `hermod archive list` shows its archives");
        found.ok_or_else(|| AskError::absent(why()))
    }
}

/// Returns whether another cluster's data has replaced an archive. An import without names takes all such archives.
fn is_replaced(archive: &Archive) -> bool {
    archive.successor.is_some_and(|range| range.lineage != archive.range.lineage)
}

fn failed(error: impl ToString) -> AskError {
    AskError::Failed(error.to_string())
}

/// Page of exported messages.
#[derive(Default)]
struct Page {
    content: ArchivePage,
    bytes: usize,
}

impl Page {
    fn add(&mut self, message: &Message, tenant: &TenantId, inbox: Option<&ClientKey>) {
        let text = std::str::from_utf8(&message.payload).ok().map(str::to_owned);
        self.bytes += message.payload.len();
        self.content.messages.push(ArchivedMessage {
            expires_at_millis: message.expires_at.map(|at| at.0),
            payload_hex: text.is_none().then(|| hex(&message.payload)),
            payload: text,
            qos: u8::from(message.qos),
            retain: message.retain,
            session: inbox.map(|inbox| inbox.client.as_str().to_owned()),
            tenant: Some(tenant.as_str().to_owned()),
            topic: message.topic.as_str().to_owned(),
        });
    }

    /// Ends the page if it is full. The next page then begins after `key`.
    fn end_at(&mut self, key: &[u8]) -> Visit {
        if self.bytes < PAGE_BYTES && self.content.messages.len() < PAGE_MESSAGES {
            return Visit::More;
        }
        self.content.next = Some(hex(key));
        Visit::Enough
    }
}

/// Returns the position in an archive that an earlier answer contained as `next`. An empty text is the beginning.
pub(super) fn position(after: &str) -> Result<Vec<u8>, AskError> {
    let why = "`after` must be the value of `next` in an earlier answer";
    unhex(after).ok_or_else(|| AskError::Refused(why.to_owned()))
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().chunks(2);
    digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_in_an_archive_survives_the_query() {
        assert_eq!(unhex(&hex(&[0, 9, 255])), Some(vec![0, 9, 255]));
        assert_eq!(unhex("0g"), None);
    }
}
