//! What an object says about the node, besides its journal.

use std::collections::{BTreeMap, VecDeque};
use std::thread;
use std::time::{Duration, Instant};

use menzil_cluster::GroupId;
use menzil_journal::backup::Mark;
use menzil_model::{Position, text_of};
use menzil_node::driver::Node;

use crate::format::ClusterState;

const SYNC_TIMEOUT: Duration = Duration::from_millis(50);

/// A member's replicas as they are in memory, each with the last record of its shard.
pub(super) struct Observed(ClusterState, BTreeMap<u64, Position>);

impl Observed {
    /// `None` for a single node. It waits a moment for the entries to reach the disk.
    pub(super) fn take(node: &Node) -> Option<Self> {
        let cluster = node.cluster.as_ref()?;
        let catalog = node.catalog.read();
        let groups = catalog.groups.iter();
        let mut state = ClusterState {
            id: cluster.peers.credentials().cluster_id().to_owned(),
            member: cluster.me(),
            members: catalog.members.iter().map(|(_, one)| one.peer.id).collect(),
            groups: groups
                .map(|([name], group)| (group.id, text_of(name.as_bytes())))
                .collect(),
            replicas: BTreeMap::new(),
        };
        drop(catalog);
        let (groups, mut records) = (cluster.engine().groups(), BTreeMap::new());
        for group in groups {
            let engine = cluster.engine();
            if let Some((end, place)) = engine.log_end(group).zip(engine.locate(group, 0)) {
                let index = node.journal.appended(place.shard);
                state.replicas.insert(group.0, (end.term, end.index));
                records.insert(group.0, Position { index, ..place });
            }
        }
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let is_synced = |last: &Position| node.journal.committed(last.shard) >= last.index;
        while !records.values().all(is_synced) && Instant::now() < deadline {
            thread::sleep(SYNC_TIMEOUT / 25);
        }
        Some(Self(state, records))
    }

    /// The state of a backup that ends at `mark`, from observations in the order of their times. Each
    /// replica counts as far as the backup is known to have it.
    pub(super) fn latest_at(
        observations: &VecDeque<Self>,
        mark: &Mark,
        before: Option<&ClusterState>,
    ) -> Option<ClusterState> {
        let mut state = observations.back()?.0.clone();
        for (group, end) in &mut state.replicas {
            let covered = observations.iter().rev().find_map(|Self(state, records)| {
                let last = records.get(group)?;
                (mark.ends.get(&last.shard.0) >= Some(&last.index))
                    .then(|| state.replicas.get(group))?
            });
            *end = covered
                .or_else(|| before?.replicas.get(group))
                .copied()
                .unwrap_or_default();
        }
        Some(state)
    }
}

/// The names of the virtual hosts, by shard.
pub(super) fn vhosts(node: &Node) -> BTreeMap<u32, String> {
    let Some(cluster) = &node.cluster else {
        let shards = node.shards.all();
        return shards
            .map(|shard| (shard.id.0, text_of(shard.name.as_bytes())))
            .collect();
    };
    let catalog = node.catalog.read();
    let replicas = catalog.groups.iter().filter_map(|([name], group)| {
        let place = cluster.engine().locate(GroupId(group.id), 0)?;
        Some((place.shard.0, text_of(name.as_bytes())))
    });
    replicas.collect()
}
