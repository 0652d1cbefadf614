//! How short the node is of memory and disk space, and how much of that a backlog is blamed for.
//!
//! A backlog's *weight* is a number of bytes that is compared with the *headroom*, the space that
//! is left before the alarm. It consists of the backlog's size and a multiple of its growth.

use super::excess::Exemption;

/// Earlier causes do not reduce the headroom below this, so that a short burst is not blamed.
const REDUCED_HEADROOM_BYTES_MIN: u64 = 4 << 20;

/// A resource that backlogs use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Disk space, on any node that stores the virtual host.
    Disk,
    /// Memory, on the node that runs the shard or on a follower.
    Memory,
}

impl Resource {
    pub(super) const ALL: [Self; 2] = [Self::Disk, Self::Memory];

    /// The resource's name in `connection.blocked` and in the log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Disk => "disk",
            Self::Memory => "memory",
        }
    }
}

/// A value for each [`Resource`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PerResource<T> {
    /// The value for disk space.
    pub disk: T,
    /// The value for memory.
    pub memory: T,
}

impl<T> PerResource<T> {
    pub(super) fn get(&self, resource: Resource) -> &T {
        match resource {
            Resource::Disk => &self.disk,
            Resource::Memory => &self.memory,
        }
    }

    pub(super) fn get_mut(&mut self, resource: Resource) -> &mut T {
        match resource {
            Resource::Disk => &mut self.disk,
            Resource::Memory => &mut self.memory,
        }
    }
}

/// How close a resource is to its alarm. A smaller value is closer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// The backlogs that use up the resource are blocked.
    Blocking {
        /// The space that is left before the alarm.
        headroom_bytes: u64,
    },
    /// Publishers to growing backlogs are throttled. Blocks continue, but none begins.
    Throttling,
    /// The limit is not near.
    #[default]
    Normal,
}

impl Stage {
    pub(super) fn blocks_weight(self, weight: u64) -> bool {
        matches!(self, Self::Blocking { headroom_bytes } if weight > 0 && weight >= headroom_bytes)
    }

    /// Returns the same stage with less headroom.
    pub(super) fn after_using(self, bytes: u64) -> Self {
        match self {
            Self::Blocking { headroom_bytes } => Self::Blocking {
                headroom_bytes: headroom_bytes.saturating_sub(bytes),
            },
            Self::Throttling | Self::Normal => self,
        }
    }
}

/// The stage of each resource.
pub type Pressure = PerResource<Stage>;

impl Pressure {
    /// Whether any resource is near its limit.
    pub fn is_near_limit(&self) -> bool {
        *self != Self::default()
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Weight {
    pub(super) bytes: u64,
    /// The weight of all backlogs that share the same messages, by which the heaviest are chosen.
    pub(super) group_bytes: u64,
}

/// The weights of the backlogs that are not blocked, over all shards of a node.
///
/// Backlogs that are being drained are summed separately, so that a burst in one of them is not
/// blamed for many smaller backlogs that are abandoned.
#[derive(Clone, Copy, Debug, Default)]
pub struct Weights {
    drained: PerResource<WeightSum>,
    abandoned: PerResource<WeightSum>,
    /// The blocked backlogs that are being drained. They resume one at a time, so their weights
    /// never add up.
    blocked: PerResource<SizeSum>,
    /// What the backlogs that are or were blocked have taken since blocking became possible.
    taken: PerResource<SizeSum>,
    /// The disk space that they had before.
    earlier_disk_bytes: u64,
    /// The small backlogs whose whole size counts: on disk those that were blocked at a start, and in
    /// memory the queues that were declared near the limit.
    small: PerResource<SizeSum>,
    /// The size of the backlogs that have been blocked only together with others.
    joint_bytes: PerResource<u64>,
}

#[derive(Clone, Copy, Debug, Default)]
struct SizeSum {
    bytes: u64,
    count: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct WeightSum {
    total: u64,
    largest: u64,
}

impl Weights {
    /// From this number on, backlogs with slow consumers can use up the space although none is large.
    pub const MANY_BACKLOGS: u64 = 8;

    pub(super) fn add(&mut self, resource: Resource, is_drained: bool, weight: Weight) {
        let sum = self.sum_mut(resource, is_drained);
        sum.total = sum.total.saturating_add(weight.bytes);
        sum.largest = sum.largest.max(weight.group_bytes);
    }

    /// Adds space for which other backlogs are blamed, because its own backlog cannot grow.
    pub(super) fn add_level(&mut self, resource: Resource, is_drained: bool, bytes: u64) {
        let sum = self.sum_mut(resource, is_drained);
        sum.total = sum.total.saturating_add(bytes);
    }

    fn sum_mut(&mut self, resource: Resource, is_drained: bool) -> &mut WeightSum {
        if is_drained {
            self.drained.get_mut(resource)
        } else {
            self.abandoned.get_mut(resource)
        }
    }

    pub(super) fn add_blocked(&mut self, resource: Resource, bytes: u64) {
        let sum = self.blocked.get_mut(resource);
        sum.bytes += bytes;
        sum.count += 1;
    }

    pub(super) fn add_cause(&mut self, resource: Resource, bytes: u64, taken_bytes: u64) {
        let sum = self.taken.get_mut(resource);
        sum.bytes += taken_bytes;
        sum.count += u64::from(taken_bytes > 0);
        if resource == Resource::Disk {
            self.earlier_disk_bytes += bytes - taken_bytes;
        }
    }

    pub(super) fn add_small(&mut self, resource: Resource, bytes: u64) {
        let sum = self.small.get_mut(resource);
        sum.bytes += bytes;
        sum.count += 1;
    }

    pub(super) fn add_joint(&mut self, resource: Resource, bytes: u64) {
        *self.joint_bytes.get_mut(resource) += bytes;
    }

    pub(super) fn joint_bytes(&self, resource: Resource) -> u64 {
        *self.joint_bytes.get(resource)
    }

    pub(super) fn taken_count(&self, resource: Resource) -> u64 {
        self.taken.get(resource).count
    }

    /// Returns the stage that applies to the next cause. The earlier causes are deducted a second
    /// time, so that a series of them leaves the journal the space that it needs to reuse segments.
    pub(super) fn reduced_stage(&self, pressure: Pressure, resource: Resource) -> Stage {
        let stage = *pressure.get(resource);
        let Stage::Blocking { headroom_bytes } = stage else {
            return stage;
        };
        let mut deducted_bytes = self.taken.get(resource).bytes;
        if resource == Resource::Disk {
            deducted_bytes += self.earlier_disk_bytes.min(headroom_bytes / 2);
        }
        let bytes_min = (headroom_bytes / 32).max(headroom_bytes.min(REDUCED_HEADROOM_BYTES_MIN));
        Stage::Blocking {
            headroom_bytes: headroom_bytes.saturating_sub(deducted_bytes).max(bytes_min),
        }
    }

    /// Returns who may still put a message of `bytes` into an empty backlog without a consumer, or
    /// `None` if everybody may. That ends when many backlogs have each taken about as much.
    pub(super) fn first_message_exemption(
        &self,
        pressure: Pressure,
        resource: Resource,
        bytes: u64,
    ) -> Option<Exemption> {
        let stage = *pressure.get(resource);
        let exemption = |taken: SizeSum| {
            if taken.count < Self::MANY_BACKLOGS || bytes < taken.bytes / taken.count / 2 {
                None
            } else if stage.blocks_weight(2 * taken.bytes) {
                Some(Exemption::Nobody)
            } else {
                stage
                    .blocks_weight(4 * taken.bytes)
                    .then_some(Exemption::Consuming)
            }
        };
        exemption(*self.taken.get(resource)).max(exemption(*self.small.get(resource)))
    }

    /// Returns the part that still applies after a review has blocked the heaviest backlogs.
    #[must_use]
    pub fn only_blocked(&self) -> Self {
        Self {
            blocked: self.blocked,
            taken: self.taken,
            earlier_disk_bytes: self.earlier_disk_bytes,
            small: self.small,
            joint_bytes: self.joint_bytes,
            ..Self::default()
        }
    }

    /// A growing backlog that has half the average size of many blocked ones is blamed for them all.
    pub(super) fn blame_for_blocked(&self, resource: Resource, bytes: u64) -> u64 {
        let sum = self.blocked.get(resource);
        if sum.count >= Self::MANY_BACKLOGS && bytes >= sum.bytes / sum.count / 2 {
            sum.bytes
        } else {
            0
        }
    }

    /// Returns the weight for which a backlog is blamed. Each of the heaviest is blamed for all.
    pub(super) fn blame(&self, resource: Resource, is_drained: bool, weight: Weight) -> u64 {
        let sums = if is_drained {
            &self.drained
        } else {
            &self.abandoned
        };
        let sum = sums.get(resource);
        if weight.group_bytes > sum.largest / 2 {
            sum.total.max(weight.bytes)
        } else {
            weight.bytes
        }
    }

    /// Whether they exceed the headroom, and no single backlog or broadcast is the main cause.
    pub fn exceed_jointly(&self, pressure: Pressure) -> bool {
        Resource::ALL.into_iter().any(|resource| {
            let stage = self.reduced_stage(pressure, resource);
            [self.drained.get(resource), self.abandoned.get(resource)]
                .iter()
                .any(|sum| stage.blocks_weight(sum.total) && sum.largest < sum.total / 4 * 3)
        })
    }

    /// Whether the backlogs together exceed the headroom, so that some must be blocked.
    pub fn exceed(&self, pressure: Pressure) -> bool {
        Resource::ALL.into_iter().any(|resource| {
            let total = self
                .drained
                .get(resource)
                .total
                .max(self.abandoned.get(resource).total);
            self.reduced_stage(pressure, resource).blocks_weight(total)
        })
    }
}
