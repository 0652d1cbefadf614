//! Sends the output that waited for a commit.
//!
//! The thread that found the commit writes a few short replies itself. Anything that can take
//! longer, or that could wait for the shard or one of its batches, goes to a release thread.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::release_queue::ReleaseQueue;
use crate::driver::Node;
use crate::driver::connection::ConnectionHandle;
use crate::driver::shard_driver::{FlushList, ShardDriver};

/// The number of threads that call [`run`].
pub(super) const THREADS: usize = 4;
/// The most connections that the calling thread writes, and the most output that each may have.
const INLINE_CONNECTIONS_MAX: usize = 4;
const INLINE_BYTES_MAX: u64 = 16 << 10;

pub(super) type Queue = ReleaseQueue<Arc<ConnectionHandle>>;

/// Releases what waited for the commits of these shards.
pub(super) fn release_committed(node: &Node, shards: &[Arc<ShardDriver>], queue: &Queue) {
    if shards.is_empty() {
        return;
    }
    let now = Instant::now();
    let mut connection_count = 0;
    for shard in shards {
        let mut released = FlushList::new();
        shard.take_commit_waiters(now, &mut released);
        connection_count += released.len();
        if connection_count <= INLINE_CONNECTIONS_MAX {
            released.retain(|connection| !try_write_replies(node, connection));
        }
        if !released.is_empty() {
            queue.push(shard.id, released);
        }
    }
    node.resume_publishers();
}

/// Writes a connection's output if it consists of a few replies. Returns false if the release
/// thread has to flush the connection.
fn try_write_replies(node: &Node, connection: &Arc<ConnectionHandle>) -> bool {
    // A connection that has sent any deliveries is left to the release thread, because a consumer's
    // flush lasts as long as new output keeps coming.
    let has_deliveries = || connection.has_credit_to_return(1);
    // The flush of an MQTT connection locks the shard to report an oversized message.
    let may_lock_shard = connection.protocol.accepts_mqtt();
    let is_large = || connection.pending_bytes.load(Ordering::Acquire) > INLINE_BYTES_MAX;
    if may_lock_shard || has_deliveries() || is_large() {
        return false;
    }
    connection.clear_awaits_commit();
    // Clearing the flag for pending requests loses nothing, because the next flush sets it again.
    connection.try_flush(node) && !connection.take_requests_flag() && !has_deliveries()
}

/// A release thread.
pub(super) fn run(node: &Node, queue: &Queue) {
    queue.run(|mut released| node.flush_committed(&mut released));
}
