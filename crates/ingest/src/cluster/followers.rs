//! What a leader knows of the other members' copies, and its waits for a majority.
//!
//! Invariant: once new voters are approved, a majority of them also has everything that is settled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::Position;
use menzil_documents::sink::{CopyState, Cursor, Generation};
use menzil_model::CollectionName;
use parking_lot::MutexGuard;

use super::{Leader, intended_voters, node_name, not_leader, not_prepared};

/// How long a collection waits for a majority before the others have their turn.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);

/// How often a wait checks the leadership and the membership.
const RECHECK: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Followers {
    /// For each member with a link: its copies, or why they are unknown.
    pub(super) reports: BTreeMap<NodeId, Result<Vec<CopyState>, String>>,
    /// The members whose file replaces a lost one, so that they may lack rows that they once had.
    pub(super) fetching: BTreeSet<NodeId>,
    /// For each member with a link: the id up to which the series of each copy are counted.
    pub(super) counted: BTreeMap<NodeId, BTreeMap<Generation, u64>>,
    /// The unfinished transfers of series to this node, each with its source.
    pub(super) pulls: BTreeMap<Generation, (NodeId, Position)>,
    /// The collections that this leader has brought up to date, which are the ones it sends.
    pub(super) opened: BTreeMap<CollectionName, Opened>,
    /// Collections that SQLite cannot create, and which therefore have no documents.
    pub(super) impossible: Vec<Generation>,
    /// Counts the changes that links have to send.
    pub(super) revision: u64,
    /// The feeder has ended.
    pub(super) is_closed: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Opened {
    pub(super) generation: Generation,
    /// That of its last change.
    pub(super) revision: u64,
    /// What a majority must keep.
    settled: Progress,
    /// The series of a majority must have counted up to this id.
    pub(super) counted_id: u64,
}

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
    /// Whether this node, `me`, and the others whose copies meet the condition are a majority.
    fn is_majority(
        &self,
        voters: &Members,
        me: NodeId,
        has: &dyn Fn(&[CopyState]) -> bool,
    ) -> bool {
        let report = |id| self.reports.get(&id)?.as_ref().ok();
        voters.has_quorum(|id| id == me || report(id).is_some_and(|copies| has(copies)))
    }
}

impl Leader {
    /// The feeder has a collection's cursor, so other nodes may get its rows.
    pub(crate) fn opened(
        &self,
        backlog: &BacklogView,
        cursor: Cursor,
        counted_id: u64,
    ) -> Result<(), Error> {
        let name = &backlog.collection;
        let generation = self.generation(backlog.id);
        let copy = self.copies.as_ref().map(|all| all.open(name, generation));
        let settled = Progress {
            sequence: cursor.sequence,
            index_version: copy.transpose()?.map_or(0, |copy| copy.index_version),
        };
        let opened = Opened {
            generation,
            revision: 0,
            settled,
            counted_id,
        };
        self.followers.lock().opened.insert(name.clone(), opened);
        self.send(name);
        Ok(())
    }

    /// Call it when this node's file has been replaced.
    pub(crate) fn forget_opened(&self) {
        let mut followers = self.followers.lock();
        followers.opened.clear();
        followers.pulls.clear();
    }

    /// Whether this node's file has all settled rows of every collection.
    pub(super) fn has_opened_all(&self) -> bool {
        let generations = self.generations();
        let followers = self.followers.lock();
        generations.iter().all(|(name, generation)| {
            followers
                .opened
                .get(name)
                .is_some_and(|opened| opened.generation == *generation)
                || followers.impossible.contains(generation)
        })
    }

    /// Makes the links send the changes of a collection.
    pub(crate) fn send(&self, name: &CollectionName) {
        let mut followers = self.followers.lock();
        followers.revision += 1;
        let revision = followers.revision;
        if let Some(opened) = followers.opened.get_mut(name) {
            opened.revision = revision;
        }
        self.changed.notify_all();
    }

    /// Makes the links delete the other copies of a collection whose backlog was deleted.
    pub(crate) fn deleted(&self, name: &CollectionName) {
        self.followers.lock().opened.remove(name);
        self.send(name);
    }

    /// Ends the links.
    pub(crate) fn close(&self) {
        self.followers.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// Sends the changes of a collection, and waits until a majority has made that progress.
    pub(super) fn require(
        &self,
        name: &CollectionName,
        wanted: Progress,
        patience: Duration,
    ) -> Result<(), Error> {
        if !self.has_copies() {
            return Ok(());
        }
        self.send(name);
        let opened = self.followers.lock().opened.get(name).copied();
        let generation = opened.ok_or_else(not_prepared)?.generation;
        let has = |copies: &[CopyState]| wanted.is_reached(copies, generation);
        let mut followers = self.wait_for_majority(&has, patience)?;
        if let Some(Opened { settled, .. }) = followers.opened.get_mut(name) {
            settled.sequence = settled.sequence.max(wanted.sequence);
            settled.index_version = settled.index_version.max(wanted.index_version);
        }
        Ok(())
    }

    /// Waits until the copies of a majority meet a condition that this node's are taken to meet.
    pub(super) fn wait_for_majority(
        &self,
        has: &dyn Fn(&[CopyState]) -> bool,
        patience: Duration,
    ) -> Result<MutexGuard<'_, Followers>, Error> {
        let deadline = Instant::now() + patience;
        let me = self.cluster()?.me();
        let mut followers = self.followers.lock();
        while !self.is_over() {
            let approved = self.leadership.approved_voters().map(Members::voting);
            let is_majority = |voters: Members| followers.is_majority(&voters, me, has);
            if self.members().is_some_and(is_majority) && approved.is_none_or(is_majority) {
                return Ok(followers);
            }
            if Instant::now() >= deadline {
                return Err(self.lacks_majority(&followers));
            }
            self.changed.wait_for(&mut followers, RECHECK);
        }
        Err(not_leader())
    }

    fn lacks_majority(&self, followers: &Followers) -> Error {
        let mut why = followers
            .reports
            .iter()
            .filter_map(|(id, report)| {
                let why = report.as_ref().err()?;
                Some(format!("{}: {why}", node_name(self.cluster().ok()?, *id)))
            })
            .collect::<Vec<_>>()
            .join("; ");
        if why.is_empty() {
            "the others are unreachable or still catching up".clone_into(&mut why);
        }
        Error::Unavailable(format!(
            "waiting for a majority of the virtual host's nodes: {why}"
        ))
    }

    /// Lets the voters change once a majority of the intended ones has every settled document.
    pub(super) fn approve_voters(&self) {
        let (Ok(cluster), Some(voters)) =
            (self.cluster(), intended_voters(&self.node, &self.shard))
        else {
            return;
        };
        if self.leadership.approved_voters().as_ref() == Some(&voters) {
            return;
        }
        let voters = Members::voting(voters);
        let followers = self.followers.lock();
        let is_safe = |(name, generation): (CollectionName, Generation)| {
            if !self.has_copies() {
                return followers.is_majority(&voters, cluster.me(), &|_| true);
            }
            match followers.opened.get(&name) {
                Some(opened) if opened.generation == generation => {
                    let has = |copies: &[CopyState]| opened.settled.is_reached(copies, generation);
                    let own = (cluster.me(), opened.counted_id);
                    followers.is_majority(&voters, cluster.me(), &has)
                        && followers.counted_by(&voters, own, generation) == opened.counted_id
                }
                Some(_) | None => followers.impossible.contains(&generation),
            }
        };
        if self.generations().into_iter().all(is_safe) {
            self.leadership.approve_voters(voters.voters);
        }
    }

    /// `None` until this leadership is in the view.
    pub(super) fn members(&self) -> Option<Members> {
        let view = self.cluster().ok()?.view();
        let claim = view.claims.get(&self.leadership.group)?;
        (claim.term == self.leadership.term).then(|| claim.members.clone())
    }
}
