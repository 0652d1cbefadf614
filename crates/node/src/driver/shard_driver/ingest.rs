//! Shard operations for ingest, which stores messages in database collections. A collection's
//! *backlog* is the queue of messages that are not stored yet.

use menzil_core::CollectionRules;
use menzil_model::{CollectionName, QueueId, Sequence};

use super::ShardDriver;
use crate::driver::Node;
use crate::metadata::ingest_rules::InEffect;

impl ShardDriver {
    /// See [`menzil_core::Shard::set_ingest_rules`].
    pub(crate) fn set_ingest_rules(&self, node: &Node, rules: InEffect) {
        self.with_batch(node, |batch, touched| {
            let (shard, effects, log) = batch.parts(touched);
            rules.apply(effects.now_ms, shard, log);
        });
    }

    /// See [`menzil_core::Shard::add_ingest_rule`].
    pub(crate) fn add_ingest_rule(
        &self,
        node: &Node,
        rule: CollectionRules,
        backlog_max: Option<u64>,
    ) {
        self.with_batch(node, |batch, touched| {
            let (shard, effects, log) = batch.parts(touched);
            shard.add_ingest_rule(effects.now_ms, rule, backlog_max, log);
        });
    }

    /// See [`menzil_core::Shard::settle_backlog`].
    pub fn settle_backlog(
        &self,
        node: &Node,
        queue: QueueId,
        last: Sequence,
        damaged: &[Sequence],
    ) {
        self.with_batch(node, |batch, touched| {
            let (shard, mut effects, log) = batch.parts(touched);
            shard.settle_backlog(effects.now_ms, (queue, last), damaged, log, &mut effects);
        });
    }

    /// See [`menzil_core::Shard::delete_backlog`].
    pub fn delete_backlog(&self, node: &Node, collection: &CollectionName) {
        self.with_batch(node, |batch, touched| {
            let (shard, effects, log) = batch.parts(touched);
            shard.delete_backlog(effects.now_ms, collection, log);
        });
    }
}
