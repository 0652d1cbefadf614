//! Keeps the rollups of other nodes from filling a member's disk.
//!
//! The leader counts only what fits on a majority. A member on which that does not fit gets the
//! documents and alerts without the rollups, and gives up the leadership if it is elected.

use std::time::{Duration, Instant};

use menzil_cluster::{Members, NodeId};
use menzil_core::BacklogView;
use menzil_documents::Error;
use menzil_documents::series::Series;
use menzil_documents::sink::{Copies, Generation};
use menzil_model::CollectionName;
use menzil_node::driver::shard_driver::ShardDriver;
use menzil_node::feature_level;

use super::{
    CollectionKey, Connection, Leader, Sender, SeriesReply, SeriesRequest, malformed, members_ahead,
};
use crate::Ingest;
use crate::cluster::{intended_voters, node_name};
use crate::series::budget::{USABLE_MARGIN_BYTES, local_spare_bytes};

/// How long a member's report of its disk space is used.
const REPORT_AGE_MAX: Duration = Duration::from_secs(1);

/// The cluster members that get no rollups of a collection, because their disks are too small.
pub struct WithheldSeries {
    /// The names of the members.
    pub nodes: Vec<String>,
    /// Whether a majority needs one of them, so that retention and corrections wait.
    pub is_needed: bool,
}

impl Ingest {
    /// Returns the members from which this leader withholds a collection's rollups, if any.
    pub fn withheld_series(
        &self,
        shard: &ShardDriver,
        name: &CollectionName,
    ) -> Option<WithheldSeries> {
        let leader = self.leader(shard).ok()??;
        let cluster = leader.cluster().ok()?;
        let members = leader.members()?;
        let followers = leader.followers.lock();
        let generation = followers.open_collections.get(name)?.generation;
        let is_withheld = |node: NodeId| followers.withheld_series.contains(&(node, generation));
        let nodes: Vec<_> = followers
            .copy_states
            .keys()
            .filter(|node| is_withheld(**node))
            .map(|node| node_name(cluster, *node))
            .collect();
        let is_needed = !members.has_quorum(|node| {
            let is_working = followers.copy_states.get(&node).is_some_and(Result::is_ok);
            node == cluster.local_id() || (is_working && !is_withheld(node))
        });
        (!nodes.is_empty()).then_some(WithheldSeries { nodes, is_needed })
    }
}

impl Sender {
    /// Asks a member how much space it has for series, unless it has just reported that.
    pub(super) fn request_space(
        &mut self,
        leader: &Leader,
        connection: &mut Connection<'_>,
    ) -> Result<(), Error> {
        let is_known = self
            .space_checked_at
            .is_some_and(|at| at.elapsed() < REPORT_AGE_MAX);
        if is_known || !leader.node.has_feature_level(feature_level::RELEASE_0_4) {
            return Ok(());
        }
        let SeriesReply::FileBytesMax(bytes) =
            connection.request_series(SeriesRequest::FileBytesMax)?
        else {
            return Err(malformed());
        };
        leader
            .followers
            .lock()
            .file_bytes_max
            .insert(connection.peer, bytes);
        self.space_checked_at = Some(Instant::now());
        Ok(())
    }
}

impl Leader {
    /// Returns the largest file for which enough members have space to form a majority with this
    /// node, or `None` if too few have reported that.
    pub(crate) fn majority_file_bytes_max(&self) -> Option<u64> {
        let local_id = self.cluster().ok()?.local_id();
        let members = self.members()?;
        let sizes = self.followers.lock().file_bytes_max.clone();
        let fits_majority = |bytes: &u64| {
            members.has_quorum(|voter| voter == local_id || sizes.get(&voter) >= Some(bytes))
        };
        // A sole voter has no limit.
        sizes
            .values()
            .copied()
            .chain([u64::MAX])
            .filter(fits_majority)
            .max()
    }

    /// Fails if a member is to get no rollups, because they do not fit on its disk.
    pub(super) fn check_member_space(
        &self,
        member: NodeId,
        copies: &Copies,
        name: &CollectionName,
        generation: Generation,
    ) -> Result<(), Error> {
        let has_space = self.has_member_space(member, copies, name, generation)?;
        let withheld = &mut self.followers.lock().withheld_series;
        if has_space {
            withheld.remove(&(member, generation));
            return Ok(());
        }
        withheld.insert((member, generation));
        Err(Error::Unavailable(
            "the series would fill its disk: add disk space".to_owned(),
        ))
    }

    fn has_member_space(
        &self,
        member: NodeId,
        copies: &Copies,
        name: &CollectionName,
        generation: Generation,
    ) -> Result<bool, Error> {
        let bytes = copies.disk_bytes();
        let followers = self.followers.lock();
        let bytes_max = followers
            .file_bytes_max
            .get(&member)
            .copied()
            .unwrap_or(u64::MAX);
        let counted_id = followers.counted_id(member, generation).unwrap_or(0);
        let is_behind = followers
            .open_collections
            .get(name)
            .is_some_and(|opened| counted_id < opened.counted_id);
        drop(followers);
        if bytes <= bytes_max {
            return Ok(true);
        }
        if self.fits_on_working_majority(bytes) {
            return Ok(false);
        }
        // Retention waits for this member. If it has kept up, this node's budget protects it.
        let used_bytes = Series::new(&copies.database(name, generation), name).used_file_bytes()?;
        Ok(!is_behind || used_bytes.cast_unsigned() <= bytes_max + USABLE_MARGIN_BYTES)
    }

    fn fits_on_working_majority(&self, bytes: u64) -> bool {
        let Ok(cluster) = self.cluster() else {
            return false;
        };
        let intended = intended_voters(&self.node, &self.shard).map(Members::from_voters);
        let members = self.members();
        let followers = self.followers.lock();
        let has_space = |voters: Members| {
            voters.has_quorum(|voter| {
                let is_working = followers.copy_states.get(&voter).is_some_and(Result::is_ok);
                voter == cluster.local_id()
                    || (is_working && followers.file_bytes_max.get(&voter) >= Some(&bytes))
            })
        };
        members.is_some_and(has_space) && intended.is_none_or(has_space)
    }

    /// Repeats a failed hand-over while this leader's series are paused, and others are ahead.
    pub(crate) fn retry_hand_over(&self, backlog: &BacklogView, counted_id: u64) {
        if !self.is_hand_over_due() {
            return;
        }
        let generation = self.generation(backlog.id);
        let followers = self.followers.lock();
        let members = followers
            .counted_ids
            .keys()
            .filter_map(|node| Some((followers.counted_id(*node, generation)?, *node)))
            .collect();
        drop(followers);
        let ahead = members_ahead(members, Some(counted_id));
        if !ahead.is_empty() {
            self.hand_over_to(&ahead);
        }
    }

    /// Whether a new leader may catch up with the first of the members that are `ahead`. If the
    /// series do not fit, the call fails while the leadership moves to one of them. If it cannot
    /// move, a node without a gap leaves the counting to the writer's budget, and one with a gap may
    /// use half of its free space.
    pub(super) fn may_catch_up(
        &self,
        copies: &Copies,
        key: CollectionKey,
        ahead: &[NodeId],
        has_gap: bool,
    ) -> Result<bool, Error> {
        let Some(&source) = ahead.first() else {
            return Ok(true);
        };
        let bytes =
            match Connection::new(self, source).request_series(SeriesRequest::UsedBytes(key)) {
                Ok(SeriesReply::UsedBytes(bytes)) => bytes.saturating_sub(copies.disk_bytes()),
                // One failing member must not block a collection whose documents this node has.
                Ok(_) | Err(_) if !has_gap => return Ok(false),
                Ok(_) => return Err(malformed()),
                Err(error) => return Err(error),
            };
        if bytes <= local_spare_bytes(&self.node).saturating_add(USABLE_MARGIN_BYTES) {
            return Ok(true);
        }
        let free_bytes = self.node.journal.free_bytes().unwrap_or(u64::MAX);
        if self.hand_over_to(ahead) || (has_gap && bytes > free_bytes / 2) {
            let cluster = self.cluster()?;
            let names: Vec<_> = ahead.iter().map(|id| node_name(cluster, *id)).collect();
            return Err(Error::Unavailable(format!(
                "the series would fill the leader's disk: add disk space on node {}, or move the \
                 leader to node {}, which must not be drained or have an alarm",
                node_name(cluster, cluster.local_id()),
                names.join(" or ")
            )));
        }
        Ok(has_gap)
    }
}
