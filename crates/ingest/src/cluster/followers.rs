//! Tracks the other members' copies of the collections, so that a leader can wait for a majority.
//!
//! The leader's *feeder* thread stores messages from a collection's *backlog*, an internal queue,
//! as rows. A row is *settled* once its message has left the backlog. A *link* is the thread that
//! sends rows to one member and reports the state of that member's copies here. Each member also
//! computes time series, which have *counted* a row once they include its values.
//!
//! Rows are replicated outside Raft, so a change of the Raft group's voters must wait until this
//! module *approves* it. Invariant: a majority of the approved voters has every settled row.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::Position;
use menzil_documents::sink::{CopyState, Cursor, Generation};
use menzil_model::CollectionName;
use parking_lot::MutexGuard;

use super::corrections::Runs;
use super::{Leader, intended_voters, node_name, not_leader, not_prepared};

/// How long a write waits for a majority before the feeder goes on to other collections.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// How often a wait checks the leadership and the membership.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The state that a leader's feeder thread shares with its links.
#[derive(Default)]
pub(super) struct Followers {
    /// For each member with a link: its copies, or why they are unknown.
    pub(super) copy_states: BTreeMap<NodeId, Result<Vec<CopyState>, String>>,
    /// The members whose file replaces a lost one, so that they may lack rows that they once had.
    pub(super) fetching_members: BTreeSet<NodeId>,
    /// For each member with a link: the id up to which the series of each copy are counted.
    pub(super) counted_ids: BTreeMap<NodeId, BTreeMap<Generation, u64>>,
    /// For each member with a link: the size to which series may grow its file.
    pub(super) file_bytes_max: BTreeMap<NodeId, u64>,
    /// The copies that get no rollups, because those do not fit on the member's disk.
    pub(super) withheld_series: BTreeSet<(NodeId, Generation)>,
    /// For each member with a link: the last revision of each collection that it has completely.
    pub(super) sent_revisions: BTreeMap<NodeId, BTreeMap<Generation, u64>>,
    /// The position up to which each member has been sent the feed of a collection's alerts.
    pub(super) alert_positions: BTreeMap<Generation, BTreeMap<NodeId, u64>>,
    /// For each member with a link: the last corrections of its copies.
    pub(super) corrections: BTreeMap<NodeId, Runs>,
    /// The last corrections of this node's copies.
    pub(super) own_corrections: Runs,
    /// The unfinished transfers of series to this node, each with its source.
    pub(super) incoming_transfers: BTreeMap<Generation, (NodeId, Position)>,
    /// The collections that this leader has brought up to date, which are the ones it sends.
    pub(super) open_collections: BTreeMap<CollectionName, OpenCollection>,
    /// Collections that SQLite cannot create, and which therefore have no documents.
    pub(super) invalid_collections: Vec<Generation>,
    /// Counts the changes that links have to send.
    pub(super) revision: u64,
    /// Whether the feeder has ended.
    pub(super) is_closed: bool,
}

/// A collection that the leader has brought up to date.
#[derive(Clone, Copy)]
pub(super) struct OpenCollection {
    /// Distinguishes the collection from deleted collections of the same name.
    pub(super) generation: Generation,
    /// The value of [`Followers::revision`] at the collection's last change.
    pub(super) revision: u64,
    /// The progress that a majority of any new voters must reach before they are approved.
    settled: Progress,
    /// The document id up to which the series on a majority of any new voters must have counted.
    pub(super) counted_id: u64,
}

/// How far the rows and the indexes of a copy have advanced.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) sequence: u64,
    pub(super) index_version: u64,
}

impl Progress {
    fn is_reached(self, copies: &[CopyState], generation: Generation) -> bool {
        copies.iter().any(|copy| {
            copy.generation == generation
                && copy.cursor.sequence >= self.sequence
                && copy.index_version >= self.index_version
        })
    }
}

impl Followers {
    /// Whether this leader has brought its copy up to date.
    pub(super) fn is_open(&self, copy: &CopyState) -> bool {
        self.open_collections
            .get(&copy.name)
            .is_some_and(|opened| opened.generation == copy.generation)
    }

    /// Fails if the link to one of these members has ended, which removes what it has reported.
    pub(super) fn check_linked(&self, others: &[(NodeId, CopyState)]) -> Result<(), Error> {
        if others
            .iter()
            .all(|(node, _)| self.corrections.contains_key(node))
        {
            return Ok(());
        }
        Err(Error::Unavailable(
            "a node became unreachable while the collection was being opened".to_owned(),
        ))
    }

    /// Whether a majority of `voters` has the settled rows, indexes and series of a collection.
    fn majority_has_settled(
        &self,
        voters: &Members,
        local_id: NodeId,
        collection: &OpenCollection,
    ) -> bool {
        let OpenCollection {
            generation,
            settled,
            counted_id,
            ..
        } = *collection;
        let has_settled = |copies: &[CopyState]| settled.is_reached(copies, generation);
        self.is_majority(voters, local_id, &has_settled)
            && self.majority_counted_id(voters, local_id, counted_id, generation) == counted_id
    }

    /// Whether this node and the members whose copies meet the condition are a majority.
    fn is_majority(
        &self,
        voters: &Members,
        local_id: NodeId,
        condition: &dyn Fn(&[CopyState]) -> bool,
    ) -> bool {
        voters.has_quorum(|id| {
            id == local_id
                || matches!(self.copy_states.get(&id), Some(Ok(copies)) if condition(copies))
        })
    }
}

impl Leader {
    /// Records that the feeder has read a collection's cursor, so that its rows may be sent to
    /// other nodes. `counted_id` is the last document that this node's series have counted.
    pub(crate) fn mark_opened(
        &self,
        backlog: &BacklogView,
        cursor: Cursor,
        counted_id: u64,
    ) -> Result<(), Error> {
        let name = &backlog.collection;
        let generation = self.generation(backlog.id);
        let index_version = match &self.copies {
            Some(copies) => copies.open(name, generation)?.index_version,
            None => 0,
        };
        let settled = Progress {
            sequence: cursor.sequence,
            index_version,
        };
        let opened = OpenCollection {
            generation,
            revision: 0,
            settled,
            counted_id,
        };
        self.followers
            .lock()
            .open_collections
            .insert(name.clone(), opened);
        self.notify_changed(name);
        Ok(())
    }

    /// Forgets which collections are up to date, after this node's file has been replaced.
    pub(crate) fn clear_open_collections(&self) {
        let mut followers = self.followers.lock();
        followers.open_collections.clear();
        followers.incoming_transfers.clear();
        followers.alert_positions.clear();
    }

    /// Whether this node's file has all settled rows of every collection.
    pub(super) fn has_opened_all(&self) -> bool {
        let generations = self.generations();
        let followers = self.followers.lock();
        generations.iter().all(|(name, generation)| {
            followers
                .open_collections
                .get(name)
                .is_some_and(|opened| opened.generation == *generation)
                || followers.invalid_collections.contains(generation)
        })
    }

    /// Whether a majority of the current and of the approved voters has the settled rows and series
    /// of an open collection.
    pub(super) fn is_on_majority(&self, generation: Generation) -> bool {
        let (Ok(cluster), Some(members)) = (self.cluster(), self.members()) else {
            return false;
        };
        let followers = self.followers.lock();
        let approved = self.leadership.approved_voters().map(Members::from_voters);
        followers.open_collections.values().any(|opened| {
            opened.generation == generation
                && approved.iter().chain([&members]).all(|voters| {
                    followers.majority_has_settled(voters, cluster.local_id(), opened)
                })
        })
    }

    /// Makes the links send the changes of a collection.
    pub(crate) fn notify_changed(&self, name: &CollectionName) {
        let mut followers = self.followers.lock();
        followers.revision += 1;
        let revision = followers.revision;
        if let Some(opened) = followers.open_collections.get_mut(name) {
            opened.revision = revision;
        }
        self.changed.notify_all();
    }

    /// Makes the links delete the other copies of a collection whose backlog was deleted.
    pub(crate) fn notify_deleted(&self, name: &CollectionName) {
        let mut followers = self.followers.lock();
        if let Some(opened) = followers.open_collections.remove(name) {
            followers.own_corrections.remove(&opened.generation);
            followers.alert_positions.remove(&opened.generation);
            followers
                .withheld_series
                .retain(|(_, generation)| *generation != opened.generation);
        }
        drop(followers);
        self.notify_changed(name);
    }

    /// Ends the links.
    pub(crate) fn close(&self) {
        self.followers.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Sends the changes of a collection, and waits until a majority has made that progress.
    pub(super) fn replicate_progress(
        &self,
        name: &CollectionName,
        wanted: Progress,
        timeout: Duration,
    ) -> Result<(), Error> {
        if !self.has_copies() {
            return Ok(());
        }
        self.notify_changed(name);
        let opened = self.followers.lock().open_collections.get(name).copied();
        let generation = opened.ok_or_else(not_prepared)?.generation;
        let condition = |copies: &[CopyState]| wanted.is_reached(copies, generation);
        let mut followers = self.wait_for_majority(&condition, timeout)?;
        if let Some(OpenCollection { settled, .. }) = followers.open_collections.get_mut(name) {
            settled.sequence = settled.sequence.max(wanted.sequence);
            settled.index_version = settled.index_version.max(wanted.index_version);
        }
        Ok(())
    }

    /// Waits until a majority has all changes of a collection, including its series and deletions.
    /// It gives up after [`TIMEOUT`], because members with a full disk may need the next rules.
    pub(crate) fn wait_until_sent(&self, name: &CollectionName) {
        let (Ok(cluster), Some(members)) = (self.cluster(), self.members()) else {
            return;
        };
        let mut followers = self.followers.lock();
        let Some(opened) = followers.open_collections.get(name).copied() else {
            return;
        };
        let deadline = Instant::now() + TIMEOUT;
        while !self.has_ended() && Instant::now() < deadline {
            let sent = |id| followers.sent_revisions.get(&id)?.get(&opened.generation);
            if members
                .has_quorum(|id| id == cluster.local_id() || sent(id) >= Some(&opened.revision))
            {
                return;
            }
            self.changed.wait_for(&mut followers, RECHECK_INTERVAL);
        }
    }

    /// Waits until the copies of a majority meet a condition. This node always counts as meeting
    /// it. Both the current and the approved voters need a majority.
    ///
    /// Returns the lock's guard, so that the caller can record progress before other voters are
    /// approved.
    pub(super) fn wait_for_majority(
        &self,
        condition: &dyn Fn(&[CopyState]) -> bool,
        timeout: Duration,
    ) -> Result<MutexGuard<'_, Followers>, Error> {
        let deadline = Instant::now() + timeout;
        let local_id = self.cluster()?.local_id();
        let mut followers = self.followers.lock();
        while !self.has_ended() {
            let approved = self.leadership.approved_voters().map(Members::from_voters);
            let is_majority = |voters: Members| followers.is_majority(&voters, local_id, condition);
            if self.members().is_some_and(is_majority) && approved.is_none_or(is_majority) {
                return Ok(followers);
            }
            if Instant::now() >= deadline {
                return Err(self.no_majority_error(&followers));
            }
            self.changed.wait_for(&mut followers, RECHECK_INTERVAL);
        }
        Err(not_leader())
    }

    fn no_majority_error(&self, followers: &Followers) -> Error {
        let mut reason = followers
            .copy_states
            .iter()
            .filter_map(|(id, report)| {
                let reason = report.as_ref().err()?;
                Some(format!(
                    "{}: {reason}",
                    node_name(self.cluster().ok()?, *id)
                ))
            })
            .collect::<Vec<_>>()
            .join("; ");
        if reason.is_empty() {
            "the others are unreachable or still catching up".clone_into(&mut reason);
        }
        Error::Unavailable(format!(
            "waiting for a majority of the virtual host's nodes: {reason}"
        ))
    }

    /// Lets the voters change once a majority of the voters that the cluster has assigned to the
    /// virtual host has every settled document.
    pub(super) fn approve_voters(&self) {
        let Ok(cluster) = self.cluster() else {
            return;
        };
        let Some(voters) = intended_voters(&self.node, &self.shard) else {
            return;
        };
        if self.leadership.approved_voters().as_ref() == Some(&voters) {
            return;
        }

        let voters = Members::from_voters(voters);
        let followers = self.followers.lock();
        let is_safe = |(name, generation): (CollectionName, Generation)| {
            if !self.has_copies() {
                // With PostgreSQL, any successful report shows that the member shares the database.
                return followers.is_majority(&voters, cluster.local_id(), &|_| true);
            }
            match followers.open_collections.get(&name) {
                Some(opened) if opened.generation == generation => {
                    followers.majority_has_settled(&voters, cluster.local_id(), opened)
                }
                Some(_) | None => followers.invalid_collections.contains(&generation),
            }
        };
        if self.generations().into_iter().all(is_safe) {
            self.leadership.approve_voters(voters.voters);
        }
    }

    /// Returns the group's members, or `None` until the cluster's view shows this leadership.
    pub(super) fn members(&self) -> Option<Members> {
        let view = self.cluster().ok()?.view();
        // A claim is a leader's announcement of its term and its group's members.
        let claim = view.claims.get(&self.leadership.group)?;
        (claim.term == self.leadership.term).then(|| claim.members.clone())
    }
}
