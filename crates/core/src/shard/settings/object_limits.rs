//! Limits on the queues and exchanges of all virtual hosts together.
//!
//! Invariant: a shard updates its share of the counts before each check and after each batch of
//! commands, and subtracts it when it is dropped. The limits apply only to new declarations, so
//! recovery and replication never refuse an object.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use menzil_model::Name;

use crate::api::{Object, Refusal};
use crate::shard::Shard;

/// The limits and counts that a node's shards share.
#[derive(Debug)]
pub struct ObjectLimits {
    /// The limit on queues. As with `max-queues`, MQTT shared subscriptions count but sessions do
    /// not.
    pub queues: ObjectLimit,
    /// Exchanges, including the predeclared ones.
    pub exchanges: ObjectLimit,
}

/// The limit and count of one kind of object.
#[derive(Debug)]
pub struct ObjectLimit {
    limit: u64,
    /// The number of objects in this node's shards.
    local_count: AtomicU64,
    /// The number of objects in the virtual hosts that other nodes lead.
    remote_count: AtomicU64,
}

impl ObjectLimit {
    /// Creates a limit with a count of zero.
    pub fn new(limit: u64) -> Self {
        Self {
            limit,
            local_count: AtomicU64::new(0),
            remote_count: AtomicU64::new(0),
        }
    }

    /// Returns the number of objects in this node's shards.
    pub fn local_count(&self) -> u64 {
        self.local_count.load(Ordering::Relaxed)
    }

    /// Sets the number of objects in the virtual hosts that other nodes lead.
    pub fn set_remote_count(&self, count: u64) {
        self.remote_count.store(count, Ordering::Relaxed);
    }

    /// Returns how many more objects the limit allows.
    fn remaining(&self) -> u64 {
        let remote_count = self.remote_count.load(Ordering::Relaxed);
        self.limit
            .saturating_sub(self.local_count())
            .saturating_sub(remote_count)
    }

    /// Checks that the limit allows `object`, in addition to `planned` objects that the same
    /// request will create first.
    fn check(&self, planned: usize, object: Object) -> Result<(), Refusal> {
        if self.remaining() > planned as u64 {
            return Ok(());
        }
        let limit = self.limit;
        Err(Refusal::ClusterLimit { object, limit })
    }

    /// Changes one shard's contribution to the count.
    fn set_contribution(&self, contribution: &mut u64, count: usize) {
        let previous = std::mem::replace(contribution, count as u64);
        if previous != *contribution {
            // The difference wraps around if the count fell, so that adding it subtracts.
            self.local_count
                .fetch_add(contribution.wrapping_sub(previous), Ordering::Relaxed);
        }
    }
}

/// What one shard has added to the shared counts.
#[derive(Debug)]
pub(crate) struct ShardObjectCounts {
    limits: Arc<ObjectLimits>,
    queues: u64,
    exchanges: u64,
}

impl ShardObjectCounts {
    fn set(&mut self, queues: usize, exchanges: usize) {
        self.limits
            .queues
            .set_contribution(&mut self.queues, queues);
        self.limits
            .exchanges
            .set_contribution(&mut self.exchanges, exchanges);
    }
}

impl Drop for ShardObjectCounts {
    fn drop(&mut self) {
        self.set(0, 0);
    }
}

impl Shard {
    /// Includes this shard in the counts. Only a shard that serves clients is counted.
    pub(crate) fn start_counting_objects(&mut self) {
        if self.counted_objects.is_none()
            && let Some(limits) = &self.settings.rules.object_limits
        {
            self.counted_objects = Some(ShardObjectCounts {
                limits: Arc::clone(limits),
                queues: 0,
                exchanges: 0,
            });
        }
        self.update_object_counts();
    }

    /// Updates the shared counts and returns them, if there are limits.
    pub(crate) fn update_object_counts(&mut self) -> Option<&ObjectLimits> {
        // Return early, without counting, if this shard takes no part in the limits.
        self.counted_objects.as_ref()?;
        let queues = self.queue_count_for_limit();
        let exchanges = self.topology.exchange_count();
        let counted = self.counted_objects.as_mut()?;
        counted.set(queues, exchanges);
        Some(&counted.limits)
    }

    /// Checks that the limits of the virtual host and the cluster allow `queue`, in addition to
    /// `planned` queues that the same request will create first.
    pub(crate) fn check_room_for_queue(
        &mut self,
        planned: usize,
        queue: &Name,
    ) -> Result<(), Refusal> {
        self.options
            .check_queue_limit(self.queue_count_for_limit() + planned, queue)?;
        match self.update_object_counts() {
            Some(limits) => limits.queues.check(planned, Object::Queue(queue.clone())),
            None => Ok(()),
        }
    }

    /// Checks that the cluster has room for `exchange`.
    pub(crate) fn check_room_for_exchange(&mut self, exchange: &Name) -> Result<(), Refusal> {
        match self.update_object_counts() {
            Some(limits) => limits
                .exchanges
                .check(0, Object::Exchange(exchange.clone())),
            None => Ok(()),
        }
    }

    /// Returns how many more queues the virtual host and the cluster allow; `None` means no limit.
    pub(crate) fn remaining_queue_quota(&mut self) -> Option<u64> {
        let count = self.queue_count_for_limit() as u64;
        let in_vhost = self
            .options
            .queues_max
            .map(|limit| limit.saturating_sub(count));
        let in_cluster = self
            .update_object_counts()
            .map(|limits| limits.queues.remaining());
        in_vhost.into_iter().chain(in_cluster).min()
    }
}
