//! The journal's thread. After each sync it sends the output that waited for that commit. A second
//! thread takes over if that lasts long, because no record is written meanwhile.
//!
//! Invariant: a failed write or sync ends the process, so nothing it covered is acknowledged.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use super::checkpointer::{CheckpointRequest, growth_threshold_bytes};
use menzil_base::fatal::stop_node;
use menzil_journal::StorageError;

use super::Node;
use super::shard_driver::FlushList;

/// How often the checkpointer is woken while the journal grows by [`growth_threshold_bytes`].
const REPORTS_PER_THRESHOLD: u64 = 4;

/// How long the journal's thread writes to connections after one commit.
const FLUSH_TIME_MAX: Duration = Duration::from_millis(20);
/// The connections that are flushed between two readings of the clock.
const FLUSH_STEP: usize = 16;

/// Runs the journal until it is closed. A failed write or sync ends the process: the records may or
/// may not be on disk, so they must not be confirmed.
pub(crate) fn commit_loop(
    node: &Arc<Node>,
    checkpointer: &Sender<CheckpointRequest>,
    overflow: &Sender<FlushList>,
) {
    let mut released = FlushList::new();
    let mut grown_bytes = 0;

    // Each request holds a clone of the token, so its count shows whether one is pending.
    let token = Arc::new(());
    let result = node.log.run(|commit| {
        grown_bytes += commit.bytes;
        let has_grown = growth_threshold_bytes(node)
            .is_some_and(|threshold| grown_bytes >= threshold / REPORTS_PER_THRESHOLD);
        let is_request_pending = || Arc::strong_count(&token) > 1;
        if has_grown && !is_request_pending() {
            grown_bytes = 0;
            // The checkpointer is gone only during shutdown.
            drop(checkpointer.send(CheckpointRequest::JournalGrew {
                _token: Arc::clone(&token),
            }));
        }
        if let Some(cluster) = &node.cluster {
            // In a cluster a local sync is not yet a commit, so the replication engine decides.
            cluster.inbox.step_or_wake(commit.bytes);
        } else {
            let now = Instant::now();
            for shard in commit
                .shards
                .keys()
                .filter_map(|id| node.shards.get_by_id(*id))
            {
                shard.take_commit_waiters(now, &mut released);
            }
        }
        if released.len() > FLUSH_STEP {
            flush_in_steps(node, &mut released, overflow);
        }
        node.flush_committed(&mut released);
    });
    match result {
        Ok(()) | Err(StorageError::Closed) => {}
        Err(error) => stop_node(&error.to_string()),
    }
}

/// Flushes all but the last few connections, and passes on those that remain when the time is over.
fn flush_in_steps(node: &Node, released: &mut FlushList, overflow: &Sender<FlushList>) {
    let started_at = Instant::now();
    let mut step = FlushList::new();
    while released.len() > FLUSH_STEP {
        if started_at.elapsed() >= FLUSH_TIME_MAX {
            // The other thread runs until the sender is dropped.
            drop(overflow.send(std::mem::take(released)));
            return;
        }
        step.extend(released.drain(released.len() - FLUSH_STEP..));
        node.flush_committed(&mut step);
    }
}

/// Flushes the connections that the journal's thread passes on, until that thread ends. A connection is
/// among them at most once, because it counts as waiting for a commit until it is flushed.
pub(crate) fn release_loop(node: &Node, overflow: &Receiver<FlushList>) {
    for mut released in overflow {
        node.flush_committed(&mut released);
    }
}
