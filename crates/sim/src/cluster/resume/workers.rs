//! Checks that a change of leader never gives an ordered queue two workers.
//!
//! An *ordered queue* has a single active consumer, or one message group. A *worker* is a channel
//! that consumes from it. While a worker holds a delivery, no later leader may deliver to another
//! worker, unless the first is cancelled or closed. A client learns of that late, so an overlap is
//! reported only when a further delivery proves that the first worker has survived.

use std::collections::BTreeMap;

use menzil_cluster::GroupId;

use super::ledger::Queue;
use crate::cluster::{CheckResult, ensure};

#[derive(Default)]
pub(super) struct Workers {
    /// The term of the leader whose output a client is reading.
    pub(super) output_term: u64,
    by_channel: BTreeMap<u64, Worker>,
}

struct Worker {
    group: GroupId,
    queue: Queue,
    /// The term of each unsettled delivery, by tag.
    held: BTreeMap<u64, u64>,
    /// The term of a leader that delivered to another worker while this one held an older delivery.
    overlap_term: Option<u64>,
}

impl Workers {
    pub(super) fn record_delivery(
        &mut self,
        group: GroupId,
        queue: Queue,
        channel: u64,
        tag: u64,
    ) -> CheckResult {
        let term = self.output_term;
        for (id, other) in &mut self.by_channel {
            let shares_queue = *id != channel && other.group == group && other.queue == queue;
            if shares_queue && other.held.values().any(|held| *held < term) {
                other.overlap_term.get_or_insert(term);
            }
        }
        let worker = self.by_channel.entry(channel).or_insert_with(|| Worker {
            group,
            queue,
            held: BTreeMap::new(),
            overlap_term: None,
        });
        worker.held.insert(tag, term);
        ensure(
            worker.overlap_term.is_none_or(|overlap| overlap > term),
            || format!("{queue:?} has had two workers by term {term}"),
        )
    }

    pub(super) fn record_settlement(&mut self, channel: u64, tag: u64) {
        if let Some(worker) = self.by_channel.get_mut(&channel) {
            worker.held.remove(&tag);
        }
    }
}
