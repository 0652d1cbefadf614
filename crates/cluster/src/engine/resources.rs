//! The engine's handling of disk and memory alarms.

use std::collections::BTreeMap;

use menzil_journal::Disk;

use super::Engine;
use crate::group::{GroupId, NodeId};

/// The state of this node's disk and memory.
#[derive(Clone, Copy, Debug)]
pub struct Resources {
    /// Whether the disk can take more messages.
    pub has_disk_space: bool,
    pub has_memory_alarm: bool,
    /// How many bytes of log the disk can keep for members that are absent or out of space.
    pub spare_bytes: u64,
    /// How many bytes of log it can keep for members that are catching up.
    pub catch_up_bytes: u64,
}

impl<D: Disk> Engine<D> {
    /// Updates this node's resources, and counts how long an alarm has lasted. Call it before each
    /// tick.
    pub fn set_resources(&mut self, resources: Resources) {
        self.set_alarms(resources.has_disk_space, resources.has_memory_alarm);
        let context = &mut self.context;
        context.nodes.resources = resources;
        let has_alarm = context.nodes.has_alarm(context.nodes.local_id);
        let had_lasting_alarm = context.has_lasting_alarm();
        context.alarm_ticks = if has_alarm {
            context.alarm_ticks + 1
        } else {
            0
        };
        if had_lasting_alarm != context.has_lasting_alarm() {
            self.wake_leaders();
            self.has_view_changed = true;
        }
    }

    /// Applies a change of the alarms between ticks. The other nodes learn of an alarm before any
    /// later message from this node, so that they do not choose this node as a leader.
    pub fn set_alarms(&mut self, has_disk_space: bool, has_memory_alarm: bool) {
        let resources = &mut self.context.nodes.resources;
        if resources.has_disk_space != has_disk_space
            || resources.has_memory_alarm != has_memory_alarm
        {
            resources.has_disk_space = has_disk_space;
            resources.has_memory_alarm = has_memory_alarm;
            self.wake_leaders();
            self.has_view_changed = true;
            self.ping_all();
        }
    }

    /// Makes a follower of a virtual host drop its replica and get a new one. Returns whether the
    /// rebuild has started. It starts only if this node leads, no other change of members is under
    /// way, and a majority without that follower has caught up.
    pub fn rebuild_follower(&mut self, group: GroupId, node: NodeId) -> bool {
        self.schedule_turn(group);
        let replica = self.replicas.get_mut(&group);
        replica.is_some_and(|replica| replica.rebuild_follower(node, &mut self.context))
    }

    /// Records how many bytes of disk space a follower needs, until it has caught up. Returns true
    /// if no need was recorded before. Passing `None` removes the recorded need.
    pub fn set_space_needed(&mut self, group: GroupId, node: NodeId, bytes: Option<u64>) -> bool {
        let Some(replica) = self.replicas.get_mut(&group) else {
            return false;
        };
        let needed = &mut replica.rebuilds.space_needed;
        let previous = match bytes {
            Some(bytes) => needed.insert(node, bytes),
            None => needed.remove(&node),
        };
        previous.is_none()
    }

    /// Returns the disk space that each follower lacks. If a follower lacks space in several groups
    /// that this node leads, the largest amount is returned.
    pub fn space_needed(&self) -> BTreeMap<NodeId, u64> {
        let mut needed = BTreeMap::new();
        let leading = self
            .replicas
            .values()
            .filter(|replica| replica.is_raft_leader());
        for (node, bytes) in leading.flat_map(|replica| &replica.rebuilds.space_needed) {
            let bytes_max = needed.entry(*node).or_default();
            *bytes_max = u64::max(*bytes_max, *bytes);
        }
        needed
    }
}
