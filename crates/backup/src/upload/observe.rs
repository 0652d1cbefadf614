//! Reads the node's cluster state and virtual host names, which a backup stores with the journal.
//!
//! A cluster member has a *replica* of each Raft group to which it belongs, and stores the
//! replica's entries in one *shard* of its journal, which is a separately numbered sequence of
//! records. For each replica, the backup records the last entry that it contains. A replica in
//! memory can be ahead of the journal on disk, so an entry that was observed in memory is recorded
//! only after the backup has reached that entry.

use std::collections::{BTreeMap, VecDeque};
use std::thread;
use std::time::{Duration, Instant};

use menzil_cluster::GroupId;
use menzil_journal::backup::TailPosition;
use menzil_model::{Position, text_of};
use menzil_node::driver::Node;

use crate::format::ClusterState;

const SYNC_TIMEOUT: Duration = Duration::from_millis(50);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A member's replicas as they were in memory at one moment.
pub(super) struct ReplicaObservation {
    state: ClusterState,
    /// The last journal record of each replica's shard, by group.
    last_records: BTreeMap<u64, Position>,
}

impl ReplicaObservation {
    /// Observes the replicas, and waits briefly for their entries to reach the disk. Returns `None`
    /// outside a cluster.
    pub(super) fn capture(node: &Node) -> Option<Self> {
        let cluster = node.cluster.as_ref()?;
        let catalog = node.catalog.read();

        let mut state = ClusterState {
            id: cluster.peers.credentials().cluster_id().to_owned(),
            member: cluster.local_id(),
            members: catalog
                .members
                .iter()
                .map(|(_, member)| member.peer.id)
                .collect(),
            groups: catalog
                .groups
                .iter()
                .map(|([name], group)| (group.id, text_of(name.as_bytes())))
                .collect(),
            replicas: BTreeMap::new(),
        };
        drop(catalog);

        let groups = cluster.engine().groups();
        let mut last_records = BTreeMap::new();
        for group in groups {
            let engine = cluster.engine();
            if let Some(end) = engine.log_end(group)
                // Only the replica's shard is needed, so the entry index 0 is a placeholder.
                && let Some(position) = engine.locate_fact(group, 0)
            {
                let index = node.journal.appended(position.shard);
                state.replicas.insert(group.0, (end.term, end.index));
                last_records.insert(group.0, Position { index, ..position });
            }
        }

        wait_for_sync(node, &last_records);

        Some(Self {
            state,
            last_records,
        })
    }

    /// Returns the cluster state of a backup that ends at `backup_end`, from observations that are
    /// sorted oldest first. Each replica ends at the last entry that the backup is known to have.
    /// If no observation shows such an entry, the replica keeps its end from `previous_state`.
    pub(super) fn cluster_state_at(
        observations: &VecDeque<Self>,
        backup_end: &TailPosition,
        previous_state: Option<&ClusterState>,
    ) -> Option<ClusterState> {
        let mut state = observations.back()?.state.clone();
        for (group, end) in &mut state.replicas {
            let backed_up = observations
                .iter()
                .rev()
                .find_map(|observed| observed.backed_up_end(*group, backup_end));
            *end = backed_up
                .or_else(|| previous_state?.replicas.get(group))
                .copied()
                .unwrap_or_default();
        }
        Some(state)
    }

    /// Returns the term and index of a replica's last entry, if a backup that ends at `backup_end`
    /// has it.
    fn backed_up_end(&self, group: u64, backup_end: &TailPosition) -> Option<&(u64, u64)> {
        let last = self.last_records.get(&group)?;
        if *backup_end.last_indexes.get(&last.shard.0)? < last.index {
            return None;
        }
        self.state.replicas.get(&group)
    }
}

/// Waits until the records are on disk, but no longer than `SYNC_TIMEOUT`.
fn wait_for_sync(node: &Node, last_records: &BTreeMap<u64, Position>) {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    let is_synced = |last: &Position| node.journal.committed(last.shard) >= last.index;
    while !last_records.values().all(is_synced) && Instant::now() < deadline {
        thread::sleep(SYNC_POLL_INTERVAL);
    }
}

/// The names of the virtual hosts, by shard.
pub(super) fn vhost_names(node: &Node) -> BTreeMap<u32, String> {
    let Some(cluster) = &node.cluster else {
        let shards = node.shards.all();
        return shards
            .map(|shard| (shard.id.0, text_of(shard.name.as_bytes())))
            .collect();
    };
    let catalog = node.catalog.read();
    let replicas = catalog.groups.iter().filter_map(|([name], group)| {
        // Only the replica's shard is needed, so the entry index 0 is a placeholder.
        let position = cluster.engine().locate_fact(GroupId(group.id), 0)?;
        Some((position.shard.0, text_of(name.as_bytes())))
    });
    replicas.collect()
}
