//! Shard operations for ingest, which stores messages in database collections. A collection's
//! *backlog* is the queue of messages that are not stored yet.

use menzil_core::CollectionRules;
use menzil_model::{CollectionName, Fact, QueueId, Sequence};

use super::ShardDriver;
use crate::driver::Node;
use crate::metadata::ingest_rules::EffectiveRules;

impl ShardDriver {
    /// Replaces all ingest rules, and declares the missing backlog queues.
    pub(crate) fn set_ingest_rules(&self, node: &Node, rules: EffectiveRules) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, effects, log) = batch.parts(flush_list);
            rules.apply(effects.now_ms, shard, log);
        });
    }

    /// Adds one ingest rule. `backlog_max` is its limit on waiting messages, if it has one.
    pub(crate) fn add_ingest_rule(
        &self,
        node: &Node,
        rule: CollectionRules,
        backlog_max: Option<u64>,
    ) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, effects, log) = batch.parts(flush_list);
            shard.add_ingest_rule(effects.now_ms, rule, backlog_max, log);
        });
    }

    /// Removes the messages up to `last` from a backlog, once they are in the database. Those in
    /// `damaged` could not be read, and count as dropped.
    pub fn settle_backlog(
        &self,
        node: &Node,
        queue: QueueId,
        last: Sequence,
        damaged: &[Sequence],
    ) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, mut effects, log) = batch.parts(flush_list);
            shard.settle_backlog(effects.now_ms, (queue, last), damaged, log, &mut effects);
        });
    }

    /// Appends a record of what a collection's writer has applied, which changes no state of
    /// the shard. Returns false if the journal has no room for `required_bytes`. Without that size,
    /// the record may use the reserved space.
    pub fn append_applied_rules(
        &self,
        node: &Node,
        fact: &Fact,
        required_bytes: Option<u64>,
    ) -> bool {
        self.with_batch(node, |batch, flush_list| {
            let (_, _, log) = batch.parts(flush_list);
            let has_room = required_bytes.is_none_or(|bytes| log.has_room_for_record(bytes));
            if has_room {
                log.append_lazy(fact);
            }
            has_room
        })
    }

    /// Deletes a collection's backlog, unless an ingest rule still names the collection.
    pub fn delete_backlog(&self, node: &Node, collection: &CollectionName) {
        self.with_batch(node, |batch, flush_list| {
            let (shard, effects, log) = batch.parts(flush_list);
            shard.delete_backlog(effects.now_ms, collection, log);
        });
    }
}
