//! Makes a backup without quorum, from the replicas that can still be reached.
//!
//! Nothing is committed or confirmed first, so none of the rules of a regular backup hold: a replica may lack
//! acknowledged writes, and each range is read at a moment of its own. The head of the backup says so.
//!
//! Each session range is read from its most advanced replica. Everything else is read on this node, which refuses the
//! backup if another node is more recent. Otherwise a deleted tenant's users could get its successor's data (P13).

use super::elsewhere::Elsewhere;
use super::late::Late;
use super::settings::Start;
use super::sieve::Sieve;
use super::stream_names::StreamNames;
use super::{Backups, Source, TRY_AGAIN, failed, random_number};
use crate::metadata::STORE;
use crate::services::peers;
use backup_file::Head;
use base_kv::Host;
use base_kv_api::balance::ReplicaView;
use base_kv_api::{KvError, RangeId};
use base_region::{Fill, Handover, Part};
use base_types::NodeId;
use base64ct::{Base64, Encoding};
use bytes::Bytes;
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::sessions::SESSIONS;
use inbox_store::{Division, RangeChoice};
use management::AskError;
use management::ask;
use management::model::{Recency, SessionReplica, Survivor};
use metadata_store::View;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};
use stream_api::Stream;
use tokio::sync::{mpsc, oneshot};

/// Time in which this node must become as recent as the others were. A store with quorum changes all the time.
const CATCHES_UP_WITHIN: Duration = Duration::from_secs(2);

impl Backups {
    /// Returns the replicas on this node, for a backup that another node makes.
    pub(crate) fn list_replicas(&self) -> Option<Survivor> {
        own_listing(&self.node, &self.host, self.store.view())
    }
}

/// Returns this node's replicas, or `None` while a recovery or promotion replaces one of them.
fn own_listing(node: &Node, host: &Host, view: &View) -> Option<Survivor> {
    Some(Survivor { recency: own_recency(node, host, view)?, sessions: own_replicas(node, host)? })
}

/// Returns how recent this node is, or `None` while a recovery or promotion replaces a replica that decides this.
fn own_recency(node: &Node, host: &Host, view: &View) -> Option<Recency> {
    let epoch = node.dist.lineage().map(|range| range.epoch);
    let changes = view.read_committed(|tables| Ok(tables.head()?.map_or(0, |head| head.changes)));
    host.readable_replicas(STORE)?;
    let retained = host.readable_replicas("retain")?.into_iter().filter(|it| it.applied > 0);
    Some(Recency { settings: epoch.zip(changes.ok()), retained: retained.map(|it| (it.range.epoch, it.applied)).max() })
}

/// Returns this node's replicas of the ranges in which the sessions are now, except those that never got
/// their sessions. Returns `None` while a recovery or promotion replaces one of them.
fn own_replicas(node: &Node, host: &Host) -> Option<Vec<SessionReplica>> {
    let replicas = host.readable_replicas(SESSIONS)?;
    let division = own_division(node, &replicas);
    let is_in_use = |range: u64| division.is_some_and(|division| division.ranges().contains(&range));
    let replicas = replicas
        .into_iter()
        .filter(|it| it.applied > 0 && is_in_use(it.range.id) && !node.inbox.replica_lacks_copies(it.range.id))
        .map(|it| SessionReplica {
            range: it.range.id,
            lineage: it.range.lineage,
            epoch: it.range.epoch,
            works: it.fault.is_none(),
            applied: it.applied,
            streams: encode_streams(&node.inbox.streams().definitions_in_replica(it.range.id)),
        });
    Some(replicas.collect())
}

/// Returns the ranges in which the sessions are now, as far as a node with these `replicas` can tell.
fn own_division(node: &Node, replicas: &[ReplicaView]) -> Option<Division> {
    let ranges = replicas.iter().filter(|it| it.applied > 0).map(|it| it.range.id);
    let parts: Vec<_> = ranges.map(|id| (id, node.inbox.part_in_move(id))).collect();
    correct_division(node.inbox.division(), &parts)
}

/// Corrects the `known` division by the `parts` that a node's replicas have in the move to eight ranges. A starting
/// node first knows no division, and then takes range 0 for the one with the sessions. It learns nothing more while a
/// promotion has frozen it.
fn correct_division(known: Option<Division>, parts: &[(u64, Part)]) -> Option<Division> {
    let proves_move = |part: Part| {
        matches!(part, Part::Single { handover: Handover::Emptied, .. } | Part::New { fill: Fill::Serving, .. })
    };
    if parts.iter().any(|(_, part)| proves_move(*part)) {
        return Some(Division::Spread);
    }
    let is_copy = |part: Part| matches!(part, Part::New { fill: Fill::Partial | Fill::Sealed, .. });
    let first = parts.iter().filter(|(_, part)| !is_copy(*part)).map(|(id, _)| *id).min();
    known.or(first.and_then(Division::of))
}

fn replacing() -> KvError {
    failed("a recovery or promotion is replacing a replica; try again")
}

/// Response of a node to the request for its replicas.
struct Listing {
    node: NodeId,
    /// `None` if the request has failed.
    replicas: Option<Survivor>,
    /// Whether the node responds to other calls.
    runs: bool,
}

impl Listing {
    /// Returns `None` if the node is replacing a replica, so that the backup has to ask again.
    fn of(node: NodeId, response: Result<Option<Survivor>, AskError>, runs: bool) -> Option<Self> {
        let replicas = match response {
            Ok(replicas) => Some(replicas?),
            Err(_) => None,
        };
        Some(Self { node, replicas, runs })
    }

    fn recency(&self) -> Recency {
        self.replicas.as_ref().map(|it| it.recency).unwrap_or_default()
    }

    fn sessions(&self) -> &[SessionReplica] {
        self.replicas.as_ref().map(|it| it.sessions.as_slice()).unwrap_or_default()
    }
}

/// Returns the most recent node, if it is more recent than `own`.
fn ahead_of(own: Recency, listings: &[Listing]) -> Option<NodeId> {
    listings.iter().filter(|it| it.recency() > own).max_by_key(|it| it.recency()).map(|it| it.node)
}

/// Returns whether a node has seen the move to eight ranges, which this one may have missed. Nodes that have missed a
/// recovery or promotion don't count, because it may have undone the move.
fn has_moved(listings: &[Listing]) -> bool {
    let epoch = |listing: &Listing| listing.recency().settings.map(|(epoch, _)| epoch);
    let latest = listings.iter().filter_map(epoch).max();
    let mut replicas = listings.iter().filter(|it| epoch(it) == latest).flat_map(Listing::sessions);
    replicas.any(|it| Division::of(it.range) == Some(Division::Spread))
}

/// Ranges to read on each node, and those without a replica.
type Choice = (BTreeMap<NodeId, Vec<u64>>, Vec<u64>);

/// Chooses the most advanced replica of each range. Among equals, the last one in `listings` wins.
///
/// # Errors
/// Returns a running node that has not listed its replicas, if it may have the only one of a range.
fn choose(ranges: impl Iterator<Item = u64>, listings: &[Listing]) -> Result<Choice, NodeId> {
    let (mut chosen, mut missing) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for range in ranges {
        let replicas = listings.iter().flat_map(|it| it.sessions().iter().map(|replica| (it.node, replica)));
        let candidates = replicas.filter(|(_, replica)| replica.range == range);
        match candidates.max_by_key(|(_, replica)| (replica.epoch, replica.works, replica.applied)) {
            Some((node, _)) => chosen.entry(node).or_default().push(range),
            None => missing.push(range),
        }
    }
    match listings.iter().find(|it| it.runs && it.replicas.is_none()) {
        Some(unlisted) if !missing.is_empty() => Err(unlisted.node),
        _ => Ok((chosen, missing)),
    }
}

/// Returns the replicas that were chosen.
fn replicas_of<'a>(chosen: &BTreeMap<NodeId, Vec<u64>>, listings: &'a [Listing]) -> Vec<&'a SessionReplica> {
    let replicas = listings.iter().flat_map(|it| it.sessions().iter().map(|replica| (it.node, replica)));
    replicas
        .filter(|(node, replica)| chosen.get(node).is_some_and(|ranges| ranges.contains(&replica.range)))
        .map(|(_, replica)| replica)
        .collect()
}

/// Returns the Raft groups of the chosen replicas.
fn groups_of(chosen: &BTreeMap<NodeId, Vec<u64>>, listings: &[Listing]) -> Vec<RangeId> {
    let replicas = replicas_of(chosen, listings).into_iter();
    replicas.map(|it| RangeId { id: it.range, lineage: it.lineage, epoch: it.epoch }).collect()
}

fn encode_streams(definitions: &[Stream]) -> String {
    Base64::encode_string(&stream_api::encode(&definitions, Vec::new()))
}

/// Returns the definitions of the streams in the chosen replicas.
fn streams_of(chosen: &BTreeMap<NodeId, Vec<u64>>, listings: &[Listing]) -> Result<Vec<Stream>, KvError> {
    let mut all = Vec::new();
    for replica in replicas_of(chosen, listings) {
        let bytes = Base64::decode_vec(&replica.streams).map_err(failed)?;
        all.extend(stream_api::decode::<Vec<Stream>>(&bytes).map_err(failed)?);
    }
    Ok(all)
}

impl Source {
    /// Asks all live nodes for their replicas. This node comes last. Returns `None` while one of them replaces a
    /// replica, which may be the only or the most advanced one of its range.
    async fn listings(&self) -> Option<Vec<Listing>> {
        let mut listings = Vec::new();
        if let Some(membership) = &self.membership {
            let members = membership.cluster.members().borrow().clone();
            let asked = members.live_peers().map(async |member| {
                let response = peers::ask(&*membership.rpc, member.run.node, ask::ListReplicas).await;
                Listing::of(member.run.node, response, member.rpc == Some(true))
            });
            listings = join_all(asked).await.into_iter().collect::<Option<Vec<_>>>()?;
        }
        listings.push(Listing::of(
            self.node.run.node,
            Ok(own_listing(&self.node, &self.host, self.store.view())),
            true,
        )?);
        Some(listings)
    }

    /// Waits for this node to become as recent as all `listings`. Returns the most recent node if it does not. Blocks.
    fn catch_up_with(&self, listings: &[Listing]) -> Result<Option<NodeId>, KvError> {
        let until = Instant::now() + CATCHES_UP_WITHIN;
        loop {
            let own = own_recency(&self.node, &self.host, self.store.view()).ok_or_else(replacing)?;
            let ahead = ahead_of(own, listings);
            if ahead.is_none() || Instant::now() >= until {
                // The deletions of tenants are read from memory. If this fails, the backup has no users either.
                self.node.refresh_access();
                return Ok(ahead);
            }
            std::thread::sleep(TRY_AGAIN);
        }
    }

    fn name_of(&self, node: NodeId) -> String {
        self.membership.as_ref().map_or_else(|| node.to_string(), |it| it.status.name_of(node))
    }

    /// Returns the listings of all live nodes, once this node is as recent as they are. Blocks.
    fn listings_once_recent(&self, begin: &mut Option<oneshot::Sender<()>>) -> Result<Vec<Listing>, KvError> {
        let listings = self.runtime.block_on(self.listings()).ok_or_else(replacing)?;
        let Some(ahead) = self.catch_up_with(&listings)? else { return Ok(listings) };
        // This ends the attempts.
        *begin = None;
        let name = self.name_of(ahead);
        Err(failed(format!(
            "node {name} has more recent users, settings or retained messages than this node, and must make it"
        )))
    }

    /// Like [`Source::try_run`], without quorum. Returns false if a node could not open the replicas chosen for it.
    pub(super) fn try_without_quorum(
        &self,
        begin: &mut Option<oneshot::Sender<()>>,
        parts: &mpsc::Sender<io::Result<Bytes>>,
    ) -> Result<bool, KvError> {
        let (node, id) = (&self.node, random_number().map_err(failed)?);
        let recovered = node.recovered_groups();
        let start = Start::now(self.store.view(), true);
        let listings = self.listings_once_recent(begin)?;
        let replicas = self.host.readable_replicas(SESSIONS).ok_or_else(replacing)?;
        let division = if has_moved(&listings) { Some(Division::Spread) } else { own_division(node, &replicas) };
        let division = division.ok_or_else(|| failed("this node has found no replica of the sessions"))?;
        let (mut chosen, missing_ranges) = choose(division.ranges(), &listings).map_err(|unlisted| {
            let name = self.name_of(unlisted);
            failed(format!(
                "node {name} may have sessions that no other node has, but it is starting or runs release 0.3.0 or \
                 older; upgrade it, or stop it to make a backup without these sessions"
            ))
        })?;
        let mut sieve = Sieve {
            deletions: start.deleted_data(),
            groups: groups_of(&chosen, &listings),
            streams: StreamNames::new(streams_of(&chosen, &listings)?),
            may_lag: true,
        };
        let own = chosen.remove(&node.run.node).unwrap_or_default();
        let opening = Elsewhere::open_replicas(self.membership.as_ref(), &id, self.with_streams, chosen);
        let Some(elsewhere) = self.runtime.block_on(opening) else { return Ok(false) };
        let head = Head { without_quorum: true, missing_ranges, ..self.head(id, node.clock.wall().0, Vec::new()) };
        let mut is_written = false;
        node.inbox.snapshot(RangeChoice::Numbered(&own), &mut |sessions| {
            // The sessions may have just moved to other ranges.
            if sessions.ranges().len() != own.len() {
                return Ok(());
            }
            node.retain.snapshot(&mut |retained| {
                // The other nodes may have applied a deletion between their listings and their snapshots.
                if !elsewhere.is_empty() {
                    self.listings_once_recent(begin)?;
                }
                self.with_settings(&start, &recovered, |settings| {
                    let head = settings.describe(head.clone());
                    if head.lacks_users && self.host.readable_replicas(STORE).is_none() {
                        return Err(replacing());
                    }
                    is_written = true;
                    begin.take().into_iter().for_each(|begin| _ = begin.send(()));
                    let mut writer = self.begin_file(parts, &head, sessions, &elsewhere)?;
                    self.write(&mut writer, &settings, retained, sessions, &elsewhere, (Late::default(), &mut sieve))?;
                    writer.finish().map(drop).map_err(failed)
                })
            })
        })?;
        Ok(is_written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the listing of a node with these ranges, epochs and applied indexes.
    fn listing(node: u64, replicas: &[(u64, u64, u64)]) -> Listing {
        let replica = |&(range, epoch, applied)| SessionReplica {
            range,
            lineage: 1,
            epoch,
            works: true,
            applied,
            streams: String::new(),
        };
        let survivor = Survivor { recency: Recency::default(), sessions: replicas.iter().map(replica).collect() };
        Listing { node: NodeId(node), replicas: Some(survivor), runs: true }
    }

    fn as_recent_as(recency: Recency, mut listing: Listing) -> Listing {
        listing.replicas.as_mut().unwrap().recency = recency;
        listing
    }

    #[test]
    fn only_the_most_recent_node_makes_the_backup_and_the_others_name_it() {
        let ascending = [
            (None, Some((9, 9))),
            (Some((1, 4)), Some((1, 90))),
            (Some((1, 5)), None),
            (Some((1, 5)), Some((1, 80))),
            (Some((1, 5)), Some((2, 70))),
            (Some((2, 3)), Some((1, 60))),
        ]
        .map(|(settings, retained)| Recency { settings, retained });
        let mut listings = vec![Listing { node: NodeId(9), replicas: None, runs: true }];
        for (node, recency) in (0..).zip(ascending) {
            listings.push(as_recent_as(recency, listing(node, &[])));
            assert_eq!(ahead_of(recency, &listings), None, "{recency:?}");
            for older in ascending.into_iter().take_while(|it| *it != recency) {
                assert_eq!(ahead_of(older, &listings), Some(NodeId(node)), "{older:?} {recency:?}");
            }
        }
    }

    #[test]
    fn a_node_that_has_missed_the_move_learns_of_it_from_the_nodes_of_its_epoch() {
        let with_range = |range, epoch| {
            as_recent_as(Recency { settings: Some((epoch, 1)), retained: None }, listing(range, &[(range, 1, 7)]))
        };
        assert!(has_moved(&[with_range(8, 1), with_range(0, 1)]));
        assert!(!has_moved(&[with_range(8, 1), with_range(0, 2)]));
        assert!(!has_moved(&[with_range(0, 1)]));
    }

    #[test]
    fn the_replicas_of_a_starting_node_tell_which_ranges_have_the_sessions() {
        let (whole, spread) = (Some(Division::Whole), Some(Division::Spread));
        let single = |handover| (0, Part::Single { creation: 7, handover });
        let new = |fill| (9, Part::New { creation: 7, fill });
        for (known, parts, expected) in [
            (None, vec![(0, Part::None)], whole),
            (None, vec![(9, Part::None)], spread),
            (None, vec![new(Fill::Sealed), single(Handover::Pending)], whole),
            (None, vec![new(Fill::Sealed)], None),
            (whole, vec![single(Handover::Emptied)], spread),
            (whole, vec![single(Handover::Given), new(Fill::Serving)], spread),
            (spread, vec![single(Handover::Given)], spread),
        ] {
            assert_eq!(correct_division(known, &parts), expected, "{known:?} {parts:?}");
        }
    }

    #[test]
    fn each_range_is_read_from_the_most_advanced_replica_of_its_latest_epoch() {
        let listings = [listing(1, &[(8, 1, 90), (9, 1, 90), (0, 1, 7)]), listing(2, &[(8, 1, 80), (9, 2, 5)])];
        let chosen = BTreeMap::from([(NodeId(1), vec![8]), (NodeId(2), vec![9])]);
        let groups = [(8, 1), (9, 2)].map(|(id, epoch)| RangeId { id, lineage: 1, epoch });
        assert_eq!(groups_of(&chosen, &listings), groups);
        assert_eq!(choose(8..=10, &listings), Ok((chosen, vec![10])));
    }

    #[test]
    fn only_the_saved_replicas_decide_the_names_of_streams() {
        let stream = |id, revision| Stream {
            tenant: base_types::TenantId::default(),
            name: "s".to_owned(),
            id: stream_api::StreamId::new(id),
            revision,
            stage: stream_api::Stage::Open,
            settings: stream_api::Settings::default(),
        };
        let having = |definition, mut listing: Listing| {
            listing.replicas.as_mut().unwrap().sessions[0].streams = encode_streams(&[definition]);
            listing
        };
        // The revisions of a name begin again once its deleted stream is forgotten.
        let (stale, live) = (stream(1, 5), stream(2, 1));
        let listings = [having(live.clone(), listing(1, &[(8, 1, 90)])), having(stale, listing(2, &[(8, 1, 7)]))];
        let (chosen, _) = choose(8..=15, &listings).unwrap();
        assert_eq!(streams_of(&chosen, &listings).unwrap(), [live]);
    }

    #[test]
    fn a_node_that_replaces_a_replica_is_not_taken_for_an_unreachable_one() {
        let replicas = |response| Listing::of(NodeId(1), response, true).map(|listing| listing.replicas);
        assert_eq!(replicas(Ok(None)), None);
        assert_eq!(replicas(Err(AskError::Away("timed out".to_owned()))), Some(None));
    }

    #[test]
    fn no_range_is_omitted_while_a_running_node_has_not_listed_its_replicas() {
        let listings = |runs| [Listing { node: NodeId(2), replicas: None, runs }, listing(1, &[(8, 1, 90)])];
        let chosen = || BTreeMap::from([(NodeId(1), vec![8])]);
        assert_eq!(choose(8..=9, &listings(true)), Err(NodeId(2)));
        assert_eq!(choose(8..=8, &listings(true)), Ok((chosen(), Vec::new())), "no range is missing");
        assert_eq!(choose(8..=9, &listings(false)), Ok((chosen(), vec![9])), "the node is unreachable");
    }
}
