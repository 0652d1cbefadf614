//! The state of one backlog near a limit: its growth, and its block if it has one (ADR 0022).

use super::backlog::{BacklogId, BacklogName, Measurement, QUEUE_MEMORY_BYTES};
use super::blocks::{BlockReason, block_reason};
use super::collection::CollectionShare;
use super::growth::Growth;
use super::pinned::Pinned;
use super::pressure::{Pressure, Resource, Stage, Weights};
use super::stall::StallCredit;
use super::work::WorkMeter;
use crate::queue::QueueTable;

/// With less headroom, dead letters could use up the space before a review sees it.
const FORWARDING_HEADROOM_BYTES_MIN: u64 = 192 << 20;
const HALVED_REVIEWS_MIN: u8 = 3;

#[derive(Debug)]
pub(super) struct TrackedBacklog {
    pub(super) growth: Growth,
    pub(super) block: Option<Box<Block>>,
    /// Whether it has been blocked for its own size at some time.
    pub(super) was_blocked: bool,
    /// Whether that was last for its part in a sum, and not for its weight alone.
    pub(super) was_blocked_jointly: bool,
    /// Whether it is one of the many small backlogs that were blocked when the shard started.
    pub(super) was_found: bool,
    /// Whether it was declared near the limit.
    pub(super) is_new: bool,
    /// Whether many others were too, so that the queue itself counts as growth.
    pub(super) is_one_of_many: bool,
    /// The bytes of dead letters that it has passed to blocked backlogs.
    pub(super) forwarded_bytes: u64,
    /// The backlog for which its dead letters have waited, as long as that one is blocked.
    pub(super) awaited: Option<BacklogId>,
    pub(super) collection: Option<Box<CollectionShare>>,
    pub(super) pinned: Option<Box<Pinned>>,
    /// The last result of [`crate::Pager::unused_bytes`].
    pub(super) unused_paged_bytes: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Block {
    pub(super) reason: BlockReason,
    pub(super) full_reason: BlockReason,
    pub(super) resource: Resource,
    /// The backlog that uses the resource: the blocked one, or one to which it forwards messages.
    pub(super) cause: BacklogId,
    /// Whether the messages reach the cause through another queue, in front of which they cannot wait.
    pub(super) is_remote_source: bool,
    /// The size of the blocked backlog when the block began.
    pub(super) bytes: u64,
    /// Its size at the last review, which follows a reading of the resource.
    pub(super) reviewed_bytes: u64,
    pub(super) was_at_limit: bool,
    /// The largest [`Weights::joint_bytes`] during the block.
    joint_bytes_max: u64,
    /// The number of reviews in a row at which that sum was below half of its peak.
    halved_review_count: u8,
    /// The stage of the resource at the block's first review.
    pub(super) first_stage: Option<Stage>,
    pub(super) meter: WorkMeter,
    pub(super) credit: StallCredit,
}

impl Block {
    /// Returns the block for a queue whose dead letters go to `target`, which has this block.
    pub(super) fn for_source_of(&self, target: BacklogId) -> Self {
        Self {
            reason: BlockReason::clone(&self.reason),
            full_reason: BlockReason::clone(&self.full_reason),
            is_remote_source: self.cause != target,
            first_stage: None,
            meter: WorkMeter::default(),
            credit: StallCredit::default(),
            ..*self
        }
    }

    /// Whether the backlogs that were blocked together have lost half of their size.
    pub(super) fn has_sum_halved(&mut self, known: &Weights) -> bool {
        let bytes = known.joint_bytes(self.resource);
        self.joint_bytes_max = self.joint_bytes_max.max(bytes);
        // A shard that has just started is missing from the node's first sums.
        self.halved_review_count = if bytes < self.joint_bytes_max / 2 {
            self.halved_review_count.saturating_add(1)
        } else {
            0
        };
        self.halved_review_count >= HALVED_REVIEWS_MIN
    }

    /// Whether the space is very short, or a third of it has gone since the block began. Moving messages
    /// takes space only if they were shared, or until their old records are freed.
    pub(super) fn is_losing_space(&self, pressure: Pressure) -> bool {
        let stage = *pressure.get(self.resource);
        match self.first_stage {
            Some(Stage::Blocking { headroom_bytes }) => {
                stage.blocks_weight((headroom_bytes / 3 * 2).max(FORWARDING_HEADROOM_BYTES_MIN))
            }
            Some(Stage::Throttling | Stage::Normal) | None => stage < Stage::Throttling,
        }
    }
}

impl TrackedBacklog {
    pub(super) fn new(measurement: &Measurement) -> Self {
        Self {
            growth: Growth::new(measurement),
            block: None,
            was_blocked: false,
            was_blocked_jointly: false,
            was_found: false,
            is_new: false,
            is_one_of_many: false,
            forwarded_bytes: 0,
            awaited: None,
            collection: None,
            pinned: None,
            unused_paged_bytes: None,
        }
    }

    /// The first value is no growth, because it arose before the measurement began.
    pub(super) fn set_unused_paged_bytes(&mut self, bytes: u64) {
        if self.unused_paged_bytes.replace(bytes).is_none() {
            self.growth.add_earlier_disk_bytes(bytes);
        }
    }

    pub(super) fn update(&mut self, mut measurement: Measurement, database_bytes: u64) {
        if let Some(share) = &mut self.collection {
            share.add_to(&mut measurement, database_bytes, self.growth.is_drained);
        }
        if let Some(pinned) = &mut self.pinned {
            measurement.disk_bytes += pinned.update(&measurement);
        }
        measurement.disk_bytes += self.unused_paged_bytes.unwrap_or_default();
        if self.is_one_of_many && !measurement.is_empty() && !measurement.is_consumed() {
            measurement.memory_bytes += QUEUE_MEMORY_BYTES;
        }
        self.growth.update(&measurement);
    }

    /// Blocks the backlog if it is blamed for more than the headroom. Returns whether a block began.
    pub(super) fn block_if_blamed(
        &mut self,
        queues: &QueueTable,
        id: BacklogId,
        pressure: Pressure,
        weights: &Weights,
    ) -> bool {
        for resource in Resource::ALL {
            if *pressure.get(resource) >= Stage::Throttling {
                self.growth.reset_taken_bytes(resource);
            }
        }
        let growth = &self.growth;
        let is_blamed = |resource: &Resource| {
            let own = growth.weight(*resource);
            let weight = weights
                .blame(*resource, growth.is_drained, own)
                .max(weights.blame_for_blocked(*resource, growth.own_bytes(*resource)));
            own.bytes > 0
                && weights
                    .reduced_stage(pressure, *resource)
                    .blocks_weight(weight)
        };
        let Some(resource) = Resource::ALL.into_iter().find(is_blamed) else {
            return false;
        };
        let is_joint = !weights
            .reduced_stage(pressure, resource)
            .blocks_weight(growth.weight(resource).bytes);
        self.block_for(queues, id, resource, is_joint)
    }

    /// Takes a block from [`Block::for_source_of`], unless the backlog has one. Returns whether it did.
    pub(super) fn block_as_source(&mut self, mut block: Block) -> bool {
        if self.block.is_some() {
            return false;
        }
        block.bytes = self.growth.bytes(block.resource);
        block.reviewed_bytes = block.bytes;
        self.block = Some(Box::new(block));
        true
    }

    /// Returns whether a block began.
    pub(super) fn block_for(
        &mut self,
        queues: &QueueTable,
        id: BacklogId,
        resource: Resource,
        is_joint: bool,
    ) -> bool {
        if self.block.is_none()
            && let Some(name) = BacklogName::of(queues, id)
        {
            let reason = |name: &str| {
                let resource = resource.name();
                block_reason(format!("low on {resource}: {name} is using up the space"))
            };
            self.was_blocked = true;
            self.was_blocked_jointly = is_joint;
            self.block = Some(Box::new(Block {
                reason: reason(&name.describe_for_any_user()),
                full_reason: reason(&name.to_string()),
                resource,
                cause: id,
                is_remote_source: false,
                bytes: self.growth.bytes(resource),
                reviewed_bytes: self.growth.bytes(resource),
                was_at_limit: self.growth.is_at_limit,
                joint_bytes_max: 0,
                halved_review_count: 0,
                first_stage: None,
                meter: WorkMeter::default(),
                credit: StallCredit::default(),
            }));
            return true;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collection_is_blamed_for_memory_only_while_its_writer_is_busy() {
        let weight = |message_bytes, removed_count| {
            let mut tracked = TrackedBacklog::new(&Measurement::default());
            let mut share = CollectionShare::new(0);
            share.received_bytes = 1000;
            tracked.collection = Some(Box::new(share));
            let measurement = Measurement {
                message_bytes,
                removed_count,
                ..Measurement::default()
            };
            tracked.update(measurement, 0);
            tracked.update(measurement, 0);
            tracked.growth.weight(Resource::Memory).bytes
        };
        assert_eq!(weight(5000, 1), 2000);
        assert_eq!(weight(0, 1), 0, "the writer keeps up");
        assert_eq!(weight(5000, 0), 0, "the database is unavailable");
    }
}
