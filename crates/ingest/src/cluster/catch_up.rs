//! Brings a new leader's SQLite file up to date before it is written or queried.
//!
//! Each member keeps a copy of every collection. A generation distinguishes a collection from
//! earlier ones of the same name. Messages wait as entries in a queue, the collection's backlog. An
//! entry is settled (removed) only once a majority has its row, so the most advanced copy in any
//! majority has all settled rows, unless files were lost.

use std::time::{Duration, Instant};

use menzil_cluster::NodeId;
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::Series;
use menzil_documents::sink::{Copies, CopyState, Generation};

use super::connection::Connection;
use super::corrections::term_of;
use super::followers::TIMEOUT;
use super::{Leader, node_name, not_leader};

/// How long one call copies from another member. The call then fails and is repeated later, so that
/// other collections are not delayed.
const COPY_TIME_MAX: Duration = Duration::from_secs(4);

/// What the members have reported about a collection.
struct Reports {
    others: Vec<(NodeId, CopyState)>,
    /// The nodes that have answered, including this one.
    answered: Vec<NodeId>,
}

impl Leader {
    /// Deletes the copies of collections that no longer exist, and assigns generations to the
    /// copies that were written before this node was converted to a cluster member.
    pub(super) fn remove_deleted(&self) -> Result<(), Error> {
        let Some(copies) = &self.copies else {
            return Ok(());
        };
        let local_copies = copies.list()?;
        let existing = self.generations();
        // Confirm the leadership, because a former leader's list of collections may be outdated.
        self.sync()?;
        let catalog = self.node.catalog.read();
        // Founders are the initial members of a Raft group. A group has none if it was converted
        // from a single node.
        let is_converted = catalog
            .groups
            .get([&self.shard.name])
            .ok_or_else(not_leader)?
            .founders
            .is_empty();

        for copy in local_copies {
            let current = existing
                .iter()
                .find(|(name, _)| *name == copy.name)
                .map(|(_, generation)| *generation);
            // A single node's collections have the default generation.
            if is_converted && copy.generation == Generation::default() {
                if let Some(generation) = current {
                    copies.adopt(&copy.name, generation)?;
                }
            } else if current != Some(copy.generation) {
                copies.remove(&copy.name, copy.generation)?;
            }
        }
        Ok(())
    }

    /// Asks a majority for its copies of a collection, and takes the latest rows and indexes.
    /// The entries up to the sequence `settled_sequence` are known to be settled.
    pub(crate) fn catch_up(
        &self,
        backlog: &BacklogView,
        settled_sequence: u64,
        has_series: bool,
    ) -> Result<(), Error> {
        let Some(copies) = &self.copies else {
            // With PostgreSQL, a majority only has to answer that it uses the same database.
            return self.wait_for_majority(&|_| true, TIMEOUT).map(drop);
        };
        // Commit the backlog's declaration first. Otherwise its queue ID, which is part of the
        // generation, could be reused after a change of leader.
        self.sync()?;
        let generation = self.generation(backlog.id);
        let opened = copies.open(&backlog.collection, generation);
        let mut local = opened.inspect_err(|error| {
            // A collection that SQLite cannot create has no rows. Record it, so that a change of
            // voters does not wait for its rows.
            let invalid = &mut self.followers.lock().invalid_collections;
            if matches!(error, Error::Invalid(_)) && !invalid.contains(&generation) {
                invalid.push(generation);
            }
        })?;

        let reports = self.collect_reports(backlog, &local, settled_sequence)?;
        let check_rollups = |local: &CopyState, is_kept: &dyn Fn(NodeId) -> bool| {
            self.check_rollups(copies, local, &reports, is_kept, has_series)
        };
        check_rollups(&local, &|_| true)?;
        let mut others = reports.others.clone();
        local = self.align(copies, backlog, &local, &mut others, &|kept| {
            check_rollups(&local, &|node| kept.contains(&node))
        })?;
        local = self.pull_latest_messages(copies, local, &others, &|local| {
            check_rollups(local, &|node| includes(&others, node))
        })?;
        let sources = self.without_conflicts(copies, &local, &others)?;
        let most_advanced = sources.iter().max_by_key(|(_, copy)| copy.rank());
        if let Some((from, most_advanced)) = most_advanced {
            local = self.pull_rows(copies, local, *from, most_advanced)?;
        }
        // Once the collection is open, the links empty the copies that were left out.
        let local_id = self.cluster()?.local_id();
        check_rollups(&local, &|node| node == local_id || includes(&sources, node))?;
        self.pull_series(
            copies,
            &local.name,
            generation,
            &sources,
            Instant::now() + COPY_TIME_MAX,
        )?;
        // An unfinished transfer can leave rows after the cursor. They are made again from the
        // backlog.
        copies.truncate(&local)?;

        self.adopt_latest_indexes(copies, &local, &others)
    }

    fn adopt_latest_indexes(
        &self,
        copies: &Copies,
        local: &CopyState,
        others: &[(NodeId, CopyState)],
    ) -> Result<(), Error> {
        let latest = others
            .iter()
            .map(|(_, copy)| copy)
            .chain([local])
            .max_by_key(|copy| copy.index_version)
            .unwrap_or(local);
        // Put the Raft term in the upper half of the version, so that these indexes override a
        // change that an earlier leader made only on a minority.
        let version = latest.index_version.max(self.leadership.term << 32);
        copies
            .set_indexes(local, &latest.indexes, version)
            .map(drop)
    }

    /// Returns the copies that the other members have reported. Fails if all copies together may
    /// lack a settled row.
    fn collect_reports(
        &self,
        backlog: &BacklogView,
        local: &CopyState,
        settled_sequence: u64,
    ) -> Result<Reports, Error> {
        let local_id = self.cluster()?.local_id();
        let is_fetching = self.is_fetching();
        // Wait for reports from a majority, whatever their content.
        let followers = self.wait_for_majority(&|_| true, TIMEOUT)?;
        let mut others = Vec::new();
        let mut answered = vec![local_id];
        for (id, report) in &followers.copy_states {
            let Ok(copies) = report else { continue };
            let same_generation = copies
                .iter()
                .find(|copy| copy.generation == local.generation);
            others.extend(same_generation.map(|copy| (*id, copy.clone())));
            answered.push(*id);
        }

        let best_sequence = others
            .iter()
            .map(|(_, copy)| copy)
            .chain([local])
            .map(|copy| copy.cursor.sequence)
            .max()
            .unwrap_or(0);
        let is_complete = best_sequence >= required_sequence(backlog, settled_sequence);

        let members = self.members().ok_or_else(not_leader)?;
        // The rows that a member once had are unknown if it has not answered, or is still fetching
        // them. An emptied copy gets its cursor with the last page of rows. The fetch also covers
        // the series, and so can last on a member that has no space for them.
        let is_unknown = |id: NodeId| {
            if id == local_id {
                return is_fetching && local.cursor.sequence == 0;
            }
            let has_rows = others
                .iter()
                .any(|(node, copy)| *node == id && copy.cursor.sequence > 0);
            !answered.contains(&id) || (followers.fetching_members.contains(&id) && !has_rows)
        };
        // Every settled row was on a majority, so a row can be missed only if those nodes are all
        // absent or have lost their file.
        let may_lack_rows = !is_complete && members.has_quorum(is_unknown);
        let needs_absent_node = may_lack_rows || best_sequence < settled_sequence;
        match members.voters.iter().find(|id| !answered.contains(id)) {
            Some(absent) if needs_absent_node => Err(Error::Unavailable(format!(
                "the reachable nodes lack documents of this collection: start node {}",
                node_name(self.cluster()?, *absent)
            ))),
            None if may_lack_rows => Err(Error::Unavailable(
                "no node is known to have all documents of this collection, because a majority has \
                 lost its file; `menzil doctor` says how to recover"
                    .to_owned(),
            )),
            Some(_) | None => Ok(Reports { others, answered }),
        }
    }

    /// Fails if the copies that are kept may lack rollups of expired documents, which another node
    /// has. A majority had them, but a node that is fetching gets them back only after its rows.
    fn check_rollups(
        &self,
        copies: &Copies,
        local: &CopyState,
        reports: &Reports,
        is_kept: &dyn Fn(NodeId) -> bool,
        has_series: bool,
    ) -> Result<(), Error> {
        let Reports { others, answered } = reports;
        let cluster = self.cluster()?;
        let local_id = cluster.local_id();
        let members = self.members().ok_or_else(not_leader)?;
        let is_fetching = self.is_fetching();
        let database = copies.database(&local.name, local.generation);
        let state = Series::new(&database, &local.name).state()?;

        let followers = self.followers.lock();
        followers.check_linked(others)?;
        let counted_on = |node: NodeId| {
            if node == local_id {
                return state.as_ref().map(|state| state.counted_id);
            }
            followers
                .counted_ids
                .get(&node)?
                .get(&local.generation)
                .copied()
        };
        let mut kept = others
            .iter()
            .map(|(node, copy)| (*node, copy))
            .chain([(local_id, local)])
            .filter(|(node, _)| is_kept(*node));
        let counted_id = kept
            .clone()
            .filter_map(|(node, _)| counted_on(node))
            .max()
            .or_else(|| has_series.then_some(0));
        let has_gap =
            kept.any(|(_, copy)| counted_id.is_some_and(|id| id < copy.first_id.saturating_sub(1)));
        let would_lose_rollups = |id: NodeId| has_series && counted_on(id) > counted_id;
        let is_unusable = |id: NodeId| {
            !answered.contains(&id)
                || followers.fetching_members.contains(&id)
                || (id == local_id && is_fetching)
                || would_lose_rollups(id)
        };
        if !has_gap || followers.is_open(local) || !members.has_quorum(is_unusable) {
            return Ok(());
        }
        if let Some(absent) = members.voters.iter().find(|id| !answered.contains(id)) {
            return Err(Error::Unavailable(format!(
                "the reachable nodes may lack rollups of this collection: start node {}",
                node_name(cluster, *absent)
            )));
        }
        if let Some(node) = answered.iter().find(|id| would_lose_rollups(**id)) {
            return Err(Error::Unavailable(format!(
                "the copy on node {} must be replaced, but no other has its old rollups: to give \
                 them up, turn the rule's series off until the collection answers",
                node_name(cluster, *node)
            )));
        }
        Ok(())
    }

    /// Continues a new leader's copy from the one with the most messages, which need not have the
    /// most rows. If the two conflict, this node's is emptied first, unless `before_emptying` fails.
    fn pull_latest_messages(
        &self,
        copies: &Copies,
        mut local: CopyState,
        others: &[(NodeId, CopyState)],
        before_emptying: &dyn Fn(&CopyState) -> Result<(), Error>,
    ) -> Result<CopyState, Error> {
        let order = |copy: &CopyState| (copy.cursor.sequence, term_of(copy));
        let Some((from, latest)) = others.iter().max_by_key(|(_, copy)| order(copy)) else {
            return Ok(local);
        };
        if order(latest) <= order(&local) || self.followers.lock().is_open(&local) {
            return Ok(local);
        }
        if self.conflicts_with(copies, &local, *from, latest)? {
            before_emptying(&local)?;
            self.empty_own_copy(copies, &local)?;
            local = copies.open(&local.name, local.generation)?;
        }
        self.pull_rows(copies, local, *from, latest)
    }

    /// Leaves out the copies that conflict with this node's. The links replace them later.
    fn without_conflicts(
        &self,
        copies: &Copies,
        local: &CopyState,
        others: &[(NodeId, CopyState)],
    ) -> Result<Vec<(NodeId, CopyState)>, Error> {
        let mut sources = Vec::new();
        for (node, copy) in others {
            // A copy that is behind adds no rows, and may be the only one with the old rollups.
            if copy.rank() <= local.rank() || !self.conflicts_with(copies, local, *node, copy)? {
                sources.push((*node, copy.clone()));
            }
        }
        Ok(sources)
    }

    fn conflicts_with(
        &self,
        copies: &Copies,
        local: &CopyState,
        node: NodeId,
        copy: &CopyState,
    ) -> Result<bool, Error> {
        Connection::new(self, node).has_conflict(copies, local, copy.cursor.last_id)
    }

    /// Copies pages from a member until the local copy has reached `most_advanced`.
    fn pull_rows(
        &self,
        copies: &Copies,
        mut local: CopyState,
        from: NodeId,
        most_advanced: &CopyState,
    ) -> Result<CopyState, Error> {
        let deadline = Instant::now() + COPY_TIME_MAX;
        let name = node_name(self.cluster()?, from);
        let copy_error = |reason: &dyn std::fmt::Display| {
            Error::Unavailable(format!("copying the collection from node {name}: {reason}"))
        };

        let mut connection = Connection::new(self, from);
        while local.rank() < most_advanced.rank() {
            if Instant::now() >= deadline {
                return Err(copy_error(&"not finished yet"));
            }
            let page = connection
                .read_page(&local)
                .map_err(|reason| copy_error(&reason))?;
            if page.source.generation != local.generation {
                return Err(not_leader());
            }
            local = copies.write(&page)?;
        }
        Ok(local)
    }
}

fn includes(copies: &[(NodeId, CopyState)], node: NodeId) -> bool {
    copies.iter().any(|(id, _)| *id == node)
}

/// Returns the sequence at which a copy certainly has every settled row. `settled_sequence` is 0 if
/// no entry is known to be settled.
fn required_sequence(backlog: &BacklogView, settled_sequence: u64) -> u64 {
    // While entries from an earlier leader remain in the backlog, it is unknown which entry was
    // settled last. A copy is then certainly complete only if it has the first remaining entry,
    // `head`. `recovered` is the last sequence that was assigned before this leader started.
    let inherited_head = backlog
        .head
        .filter(|head| settled_sequence == 0 && *head <= backlog.recovered);
    inherited_head.map_or(settled_sequence, |head| head.0)
}
