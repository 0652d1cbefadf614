//! What the engine does about disk space and memory.

use std::collections::BTreeMap;

use menzil_journal::Disk;

use super::Engine;
use crate::group::{GroupId, NodeId};

/// The state of this node's disk and memory.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// Its disk can take more messages.
    pub has_room: bool,
    pub has_memory_alarm: bool,
    /// The most log that its disk can spare for members that are away or full.
    pub spare_bytes: u64,
}

impl<D: Disk> Engine<D> {
    /// Call it before each tick.
    pub fn set_resources(&mut self, resources: Resources) {
        self.set_alarms(resources.has_room, resources.has_memory_alarm);
        let shared = &mut self.shared;
        shared.nodes.resources = resources;
        let has_alarm = shared.nodes.has_alarm(shared.nodes.me);
        let had_lasted = shared.has_lasting_alarm();
        shared.alarm_ticks = if has_alarm { shared.alarm_ticks + 1 } else { 0 };
        if had_lasted != shared.has_lasting_alarm() {
            self.wake_leaders();
            self.has_view_changed = true;
        }
    }

    /// Applies a change of the alarms between ticks. The other nodes learn of it before any later
    /// message of this node, so that they do not choose it as a leader.
    pub fn set_alarms(&mut self, has_room: bool, has_memory_alarm: bool) {
        let own = &mut self.shared.nodes.resources;
        if (own.has_room, own.has_memory_alarm) != (has_room, has_memory_alarm) {
            own.has_room = has_room;
            own.has_memory_alarm = has_memory_alarm;
            self.wake_leaders();
            self.has_view_changed = true;
            self.ping_all();
        }
    }

    /// Makes a follower of a virtual host drop its replica and get a new one. False unless this node
    /// leads, no other change of members is under way, and a majority without it has caught up.
    pub fn rebuild(&mut self, group: GroupId, node: NodeId) -> bool {
        self.touch(group);
        let replica = self.replicas.get_mut(&group);
        replica.is_some_and(|replica| replica.rebuild(node, &mut self.shared))
    }

    /// Notes how many bytes a follower lacks, until it has caught up. Returns whether it lacked none.
    pub fn set_space_needed(&mut self, group: GroupId, node: NodeId, bytes: Option<u64>) -> bool {
        self.replicas.get_mut(&group).is_some_and(|replica| {
            let needed = &mut replica.rebuilds.space_needed;
            let before = needed.remove(&node);
            needed.extend(bytes.map(|bytes| (node, bytes)));
            before.is_none()
        })
    }

    /// For each node, the most bytes that it lacks for a group that this node leads.
    pub fn space_needed(&self) -> BTreeMap<NodeId, u64> {
        let mut most = BTreeMap::new();
        let leading = self.replicas.values().filter(|one| one.is_raft_leader());
        for (node, bytes) in leading.flat_map(|one| &one.rebuilds.space_needed) {
            let known = most.entry(*node).or_default();
            *known = u64::max(*known, *bytes);
        }
        most
    }
}
