//! Keeps the time series of a collection (a table of documents) equal on all cluster members (ADR
//! 0035).
//!
//! A member normally counts the documents that it receives, which means that it adds their numeric
//! fields to its rollups (summaries for each period). If retention has deleted documents before the
//! member counted them, its series have a gap, and the rollups themselves are transferred in pages.
//!
//! A generation distinguishes a collection from deleted collections of the same name. It consists
//! of the IDs of a Raft group and of a backlog, the queue that supplies the collection's messages.

mod alerts;
mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::alerts::{AlertPage, AlertPosition, AlertState, AlertVersion};
use menzil_documents::series::correction::Run;
use menzil_documents::series::{Page, Position, Series, State};
use menzil_documents::sink::{Copies, CopyState, Generation};
use menzil_model::CollectionName;
use menzil_node::driver::Node;
use menzil_node::feature_level;
use serde::{Deserialize, Serialize};

pub use self::space::WithheldSeries;
use super::connection::{Connection, malformed};
use super::corrections::{self, CorrectionRequest};
use super::followers::Followers;
use super::{Leader, not_leader};
use crate::series::budget;

/// A collection on the wire: its name, and the group and backlog of its generation.
pub(super) type CollectionKey = (String, u64, u64);

/// A request about a member's series. It needs feature level 2.
#[derive(Serialize, Deserialize)]
pub(super) enum SeriesRequest {
    /// Asks how far the series of each collection are counted.
    List,
    /// Makes the member take one step towards the leader's state.
    Follow(CollectionKey, State),
    /// Asks for the page of rollups at a position.
    Read(CollectionKey, Position),
    /// Stores a page of rollups on the member.
    Write(CollectionKey, Page),
    /// Asks for the version of the member's alerts. The requests about alerts need release 0.4.
    AlertVersion(CollectionKey),
    ReadAlerts(CollectionKey, AlertPosition),
    WriteAlerts(CollectionKey, AlertPage),
    Corrections(CorrectionRequest),
    /// Asks to what size series may grow the member's file. It needs release 0.4.
    FileBytesMax,
    /// Asks for the size of the used pages in the member's file. It needs release 0.4.
    UsedBytes(CollectionKey),
}

#[derive(Serialize, Deserialize)]
pub(super) enum SeriesReply {
    /// For each copy with series: the group and backlog of its generation, and the last id counted.
    Counted(Vec<(u64, u64, u64)>),
    /// The member's state, and whether it needs another step.
    State(State, bool),
    Page(Option<Page>),
    AlertVersion(AlertVersion),
    /// A page of alerts, and the position of the next.
    Alerts(Option<(AlertPage, Option<AlertPosition>)>),
    Corrections(Vec<(CollectionKey, Run)>),
    FileBytesMax(u64),
    UsedBytes(u64),
}

/// Sends series to one other member.
#[derive(Default)]
pub(super) struct Sender {
    /// Where the unfinished transfers continue.
    transfers: BTreeMap<Generation, Position>,
    /// The version of the member's alerts in its last reply.
    alert_versions: BTreeMap<Generation, AlertVersion>,
    /// The copies whose last attempt sent the alerts, but found no space for the rollups.
    withheld: BTreeSet<Generation>,
    /// When the member last reported its disk space.
    space_checked_at: Option<Instant>,
}

/// Executes a leader's request on this node's copies.
pub(super) fn handle_request(
    node: &Node,
    copies: &Copies,
    request: &SeriesRequest,
) -> Result<SeriesReply, Error> {
    if let SeriesRequest::Corrections(request) = request {
        return corrections::handle_request(copies, request);
    }
    let (SeriesRequest::Follow(key, _)
    | SeriesRequest::Read(key, _)
    | SeriesRequest::Write(key, _)
    | SeriesRequest::UsedBytes(key)
    | SeriesRequest::AlertVersion(key)
    | SeriesRequest::ReadAlerts(key, _)
    | SeriesRequest::WriteAlerts(key, _)) = request
    else {
        return list_counted_ids(copies);
    };
    let (name, group, backlog) = key;
    let name = name.parse().map_err(Error::Invalid)?;
    let generation = Generation {
        group: *group,
        backlog: *backlog,
    };
    let database = copies.database(&name, generation);
    let series = Series::new(&database, &name);
    Ok(match request {
        SeriesRequest::List | SeriesRequest::Corrections(_) | SeriesRequest::FileBytesMax => {
            return Err(malformed());
        }
        SeriesRequest::Follow(_, source) => {
            let (state, has_more) = series
                .with_updates_max(budget::copy_updates_max(node))
                .catch_up_step(source)?;
            SeriesReply::State(state, has_more)
        }
        SeriesRequest::Read(_, position) => SeriesReply::Page(series.read_page(*position)?),
        // After a page, the member always needs another request.
        SeriesRequest::Write(_, page) => SeriesReply::State(series.write_page(page)?, true),
        SeriesRequest::UsedBytes(_) => {
            SeriesReply::UsedBytes(series.used_file_bytes()?.cast_unsigned())
        }
        SeriesRequest::AlertVersion(_) => {
            SeriesReply::AlertVersion(alerts::version_of(series.state()?.as_ref()))
        }
        SeriesRequest::ReadAlerts(_, position) => {
            SeriesReply::Alerts(series.read_alert_page(*position)?)
        }
        SeriesRequest::WriteAlerts(_, page) => {
            SeriesReply::State(series.write_alert_page(page)?, true)
        }
    })
}

fn list_counted_ids(copies: &Copies) -> Result<SeriesReply, Error> {
    let mut counts = Vec::new();
    for copy in copies.list()? {
        let database = copies.database(&copy.name, copy.generation);
        let Generation { group, backlog } = copy.generation;
        let state = Series::new(&database, &copy.name).state()?;
        counts.extend(state.map(|state| (group, backlog, state.counted_id)));
    }
    Ok(SeriesReply::Counted(counts))
}

impl Sender {
    /// Asks a member how far its series are counted, and how much space it has for them.
    pub(super) fn request_progress(
        &mut self,
        leader: &Leader,
        connection: &mut Connection<'_>,
    ) -> Result<(), Error> {
        if !leader.has_copies() || !leader.node.has_feature_level(feature_level::RELEASE_0_3) {
            return Ok(());
        }
        let SeriesReply::Counted(counts) = connection.request_series(SeriesRequest::List)? else {
            return Err(malformed());
        };
        let counted_ids = counts
            .into_iter()
            .map(|(group, backlog, id)| (Generation { group, backlog }, id));
        leader
            .followers
            .lock()
            .counted_ids
            .insert(connection.peer, counted_ids.collect());
        self.request_space(leader, connection)
    }

    /// Whether rollups are being transferred. Meanwhile no documents may be sent to the member. A
    /// page of documents also carries the leader's deletions, which could cause a second gap that
    /// the transfer does not cover.
    pub(super) fn is_transferring(&self, generation: Generation) -> bool {
        self.transfers.contains_key(&generation)
    }

    /// Whether the last attempt failed only for lack of space for the rollups.
    pub(super) fn is_withheld(&self, generation: Generation) -> bool {
        self.withheld.contains(&generation)
    }

    /// Forgets what was sent of a collection, after an error.
    pub(super) fn reset(&mut self, generation: Generation) {
        self.transfers.remove(&generation);
        self.alert_versions.remove(&generation);
    }

    /// Sends the next page of a collection's transfer, or otherwise the leader's state. Returns
    /// whether more requests are needed.
    pub(super) fn send(
        &mut self,
        leader: &Leader,
        copies: &Copies,
        connection: &mut Connection<'_>,
        name: &CollectionName,
        generation: Generation,
    ) -> Result<bool, Error> {
        let database = copies.database(name, generation);
        let key = collection_key(name, generation);
        let series = Series::new(&database, name);
        self.withheld.remove(&generation);
        let (own_alerts, request) = if let Some(position) = self.transfers.remove(&generation) {
            let page = series.read_page(position)?.ok_or_else(not_leader)?;
            if let Some(next) = page.next {
                self.transfers.insert(generation, next);
            }
            if page.is_redundant() {
                return Ok(true);
            }
            (
                page.source().alerts().cloned(),
                SeriesRequest::Write(key, page),
            )
        } else if let Some(state) = series.state()? {
            (state.alerts().cloned(), SeriesRequest::Follow(key, state))
        } else {
            return Ok(false);
        };

        if !leader.is_aligned(connection.peer, generation) {
            return Ok(true);
        }
        if self.needs_alerts(own_alerts.as_ref(), generation) {
            alerts::send(series, connection, &collection_key(name, generation))?;
        }
        if let Some(alerts) = &own_alerts {
            leader.record_sent_alerts(connection.peer, generation, alerts.last_change);
        }
        self.request_space(leader, connection)?;
        if let Err(error) = leader.check_member_space(connection.peer, copies, name, generation) {
            self.withheld.insert(generation);
            return Err(error);
        }
        let SeriesReply::State(state, has_more) = connection.request_series(request)? else {
            return Err(malformed());
        };
        self.alert_versions
            .insert(generation, alerts::version_of(Some(&state)));
        // The member first finishes its deletions, because a transfer only adds and replaces rows.
        if state.has_gap && !has_more {
            self.transfers
                .entry(generation)
                .or_insert_with(|| Position::start(Some(&state)));
        }

        let mut followers = leader.followers.lock();
        followers
            .counted_ids
            .entry(connection.peer)
            .or_default()
            .insert(generation, state.counted_id);
        drop(followers);
        // A change of voters may have been waiting for this member's progress.
        leader.approve_voters();
        Ok(has_more || state.has_gap || self.needs_alerts(own_alerts.as_ref(), generation))
    }

    fn needs_alerts(&self, own: Option<&AlertState>, generation: Generation) -> bool {
        let remote = self.alert_versions.get(&generation);
        own.is_some_and(|own| remote.is_none_or(|remote| !own.is_included_in(*remote)))
    }
}

impl Followers {
    /// Returns the highest id up to which a majority has counted. No member is credited with more
    /// than `local_counted`, which is how far this node has counted.
    pub(super) fn majority_counted_id(
        &self,
        voters: &Members,
        local_node: NodeId,
        local_counted: u64,
        generation: Generation,
    ) -> u64 {
        let counted_on = |node: NodeId| {
            if node == local_node {
                return local_counted;
            }
            self.counted_id(node, generation)
                .unwrap_or(0)
                .min(local_counted)
        };
        let mut highest = 0;
        for node in self.counted_ids.keys().chain([&local_node]) {
            let candidate = counted_on(*node);
            if voters.has_quorum(|voter| counted_on(voter) >= candidate) {
                highest = highest.max(candidate);
            }
        }
        highest
    }

    pub(super) fn counted_id(&self, node: NodeId, generation: Generation) -> Option<u64> {
        if !self.is_aligned(node, generation) {
            return None;
        }
        self.counted_ids.get(&node)?.get(&generation).copied()
    }
}

impl Leader {
    /// The id up to which a majority has counted, if this node has counted up to `local_counted`.
    /// The result is also recorded, because the leader approves a new set of Raft voters only once
    /// those voters have counted as far.
    pub(crate) fn majority_counted_id(&self, backlog: &BacklogView, local_counted: u64) -> u64 {
        if !self.has_copies() || local_counted == 0 {
            return local_counted;
        }
        let (Ok(cluster), Some(members)) = (self.cluster(), self.members()) else {
            return 0;
        };
        let mut followers = self.followers.lock();
        let approved = self.leadership.approved_voters().map(Members::from_voters);
        let generation = self.generation(backlog.id);
        let mut counted =
            followers.majority_counted_id(&members, cluster.local_id(), local_counted, generation);
        if let Some(approved) = &approved {
            let counted_by_approved = followers.majority_counted_id(
                approved,
                cluster.local_id(),
                local_counted,
                generation,
            );
            counted = counted.min(counted_by_approved);
        }
        if let Some(opened) = followers.open_collections.get_mut(&backlog.collection) {
            opened.counted_id = opened.counted_id.max(counted);
        }
        counted
    }

    /// Catches up with the member that has counted furthest. Its rollups are copied if this node may
    /// lack documents that it has counted. At the deadline the call fails, and the next call
    /// continues from the same position.
    pub(super) fn pull_series(
        &self,
        copies: &Copies,
        name: &CollectionName,
        generation: Generation,
        others: &[(NodeId, CopyState)],
        deadline: Instant,
    ) -> Result<(), Error> {
        let database = copies.database(name, generation);
        let series =
            Series::new(&database, name).with_updates_max(budget::copy_updates_max(&self.node));
        let local = series.state()?;
        let followers = self.followers.lock();
        followers.check_linked(others)?;
        let members: Vec<_> = others
            .iter()
            .filter_map(|(node, _)| Some((followers.counted_id(*node, generation)?, *node)))
            .collect();
        let is_open = others.iter().any(|(_, copy)| followers.is_open(copy));
        drop(followers);
        let Some(&(counted_id, source_node)) = members.iter().max() else {
            return Ok(());
        };
        let is_needed = local
            .as_ref()
            .is_none_or(|state| state.has_gap && state.counted_id < counted_id);
        let may_lack_alerts = local
            .as_ref()
            .is_none_or(|local| local.alerts().is_some() || local.counted_id < counted_id);
        if !is_open && self.node.has_feature_level(feature_level::RELEASE_0_4) {
            let key = collection_key(name, generation);
            if may_lack_alerts {
                let nodes: Vec<_> = members.iter().map(|(_, node)| *node).collect();
                alerts::pull(self, series, &key, &nodes)?;
            }
            let local_id = local.as_ref().map(|local| local.counted_id);
            let ahead = members_ahead(members, local_id);
            if !self.may_catch_up(copies, key, &ahead, is_needed)? {
                return Ok(());
            }
        }
        if let Some(local) = &local {
            if local.counted_id < counted_id {
                let position = Position::start(Some(local));
                let mut connection = Connection::new(self, source_node);
                // One failing member must not block a collection whose documents this node has.
                if let Ok(page) = read_page(&mut connection, name, generation, position) {
                    follow(series, page.source(), deadline)?;
                }
            } else if local.has_changed_limits_since(local.counted_id) {
                follow(series, local, deadline)?;
            }
        }
        if !is_needed {
            return Ok(());
        }

        let unfinished = self
            .followers
            .lock()
            .incoming_transfers
            .remove(&generation)
            .filter(|(id, _)| *id == source_node && local.is_some());
        let start = match unfinished {
            Some((_, position)) => position,
            None => Position::start(local.as_ref()),
        };

        self.receive_series(series, name, generation, source_node, start, deadline)
    }

    /// Reads and stores the pages from `start` on. At the deadline, saves the position and fails.
    fn receive_series(
        &self,
        series: Series<'_>,
        name: &CollectionName,
        generation: Generation,
        source_node: NodeId,
        start: Position,
        deadline: Instant,
    ) -> Result<(), Error> {
        let mut next = Some(start);
        let mut connection = Connection::new(self, source_node);
        while let Some(position) = next {
            let page = read_page(&mut connection, name, generation, position)?;
            series.write_page(&page)?;
            next = page.next;
            if let Some(position) = next
                && Instant::now() >= deadline
            {
                self.followers
                    .lock()
                    .incoming_transfers
                    .insert(generation, (source_node, position));
                return Err(not_finished());
            }
        }
        Ok(())
    }
}

/// Returns the members that have counted further than `counted_id`, the most advanced first.
fn members_ahead(mut members: Vec<(u64, NodeId)>, counted_id: Option<u64>) -> Vec<NodeId> {
    members.sort_unstable();
    // A member that has only the alerts has counted nothing, and is of use only if no other is.
    let id_min = members.last().map_or(0, |(id, _)| (*id).min(1));
    members
        .into_iter()
        .rev()
        .filter(|(id, _)| Some(*id) > counted_id && *id >= id_min)
        .map(|(_, node)| node)
        .collect()
}

/// Counts a new leader's documents under the limits that earlier leaders applied. At the deadline,
/// the documents under the source's current limits are left to the collection's writer.
fn follow(series: Series<'_>, source: &State, deadline: Instant) -> Result<(), Error> {
    // Counting can fail on a full disk, where the collection must open so that retention can make
    // room. The writer continues the counting, and reports a lasting error.
    while let Ok((state, true)) = series.catch_up_step(source) {
        if Instant::now() >= deadline {
            if source.has_changed_limits_since(state.counted_id) {
                return Err(not_finished());
            }
            break;
        }
    }
    Ok(())
}

fn read_page(
    connection: &mut Connection<'_>,
    name: &CollectionName,
    generation: Generation,
    position: Position,
) -> Result<Page, Error> {
    let read = SeriesRequest::Read(collection_key(name, generation), position);
    let SeriesReply::Page(Some(page)) = connection.request_series(read)? else {
        return Err(malformed());
    };
    Ok(page)
}

fn not_finished() -> Error {
    Error::Unavailable("copying the series from another node: not finished yet".to_owned())
}

pub(super) fn collection_key(name: &CollectionName, generation: Generation) -> CollectionKey {
    (name.to_string(), generation.group, generation.backlog)
}
