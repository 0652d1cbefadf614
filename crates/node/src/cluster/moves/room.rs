//! Decides whether a node has the memory and the disk space to take over virtual hosts.
//!
//! A *handoff* holds the transient messages and client state of a virtual host that moves.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use menzil_cluster::NodeId;
use menzil_core::Shard;
use serde::{Deserialize, Serialize};

use super::obstacles::{ask, estimate_handoff_bytes};
use crate::cluster::state::Cluster;
use crate::driver::Node;
use crate::feature_level;
use crate::resources::monitor::watermarks;

const SIZES_SERVICE: &str = "move-sizes";
const ROOM_SERVICE: &str = "move-room";
/// A node without room still accepts handoffs of this size together.
const TOLERATED_BYTES: u64 = 8 << 20;
/// A smaller handoff is always accepted.
const IGNORED_BYTES: u64 = 64 << 10;

/// Cached messages count as paged out once they take the memory watermark divided by this.
const CACHE_DIVISOR: u64 = 8;

/// The estimated handoffs of all virtual hosts that a node leads.
#[derive(Default, Deserialize, Serialize)]
struct HandoffSizes {
    largest_bytes: u64,
    total_bytes: u64,
}

/// Why a handoff does not fit.
struct Shortage {
    /// What the handoff needs of the resource that is short.
    bytes: u64,
    reason: String,
}

/// Registers the services that answer [`find_shortage_without`] from other nodes.
pub(super) fn serve(node: &Arc<Node>, cluster: &Cluster) {
    let leader = Arc::clone(node);
    cluster.peers.answer(SIZES_SERVICE, move |_, (): ()| {
        let node = Arc::clone(&leader);
        let sizes = tokio::task::spawn_blocking(move || measure_handoffs(&node));
        async move { sizes.await.unwrap_or_default() }
    });
    let successor = Arc::clone(node);
    cluster.peers.answer(ROOM_SERVICE, move |_, bytes: u64| {
        std::future::ready(predict_shortage(&successor, bytes))
    });
}

/// Returns why this node refuses a handoff of about `bytes`, whose unfinished deliveries take
/// `delivery_bytes` of memory. The caller has reserved the larger of the two.
pub(super) fn admit(node: &Node, bytes: u64, delivery_bytes: u64) -> Option<String> {
    let reserved_bytes = node.moves.receive_budget.reserved_bytes();
    let other_bytes = reserved_bytes.saturating_sub(bytes.max(delivery_bytes));
    let tolerated_bytes = &node.moves.bytes_without_room;
    let Some(shortage) = find_shortage(node, bytes, delivery_bytes, other_bytes) else {
        tolerated_bytes.store(0, Relaxed);
        return None;
    };
    let add = |total: u64| Some(total + shortage.bytes).filter(|total| *total < TOLERATED_BYTES);
    let is_accepted =
        shortage.bytes < IGNORED_BYTES || tolerated_bytes.try_update(Relaxed, Relaxed, add).is_ok();
    (!is_accepted).then_some(shortage.reason)
}

/// Returns why the other nodes cannot take over the transient messages of `leader`, if that is
/// certain already. Blocks the thread.
pub(crate) fn find_shortage_without(
    node: &Node,
    cluster: &Cluster,
    leader: NodeId,
) -> Option<String> {
    if !node.has_feature_level(feature_level::RELEASE_0_4) {
        return None;
    }
    let sizes = if leader == cluster.local_id() {
        measure_handoffs(node)
    } else {
        ask::<HandoffSizes>(node, cluster, vec![leader], SIZES_SERVICE, ()).pop()?
    };
    let view = cluster.view();
    let mut others = view.live_nodes.clone();
    others.retain(|id| *id != leader);

    // However the virtual hosts are divided, some node gets at least this much.
    let share_bytes = sizes.total_bytes / others.len().max(1) as u64;
    let bytes = sizes.largest_bytes.max(share_bytes);
    let mut answers: Vec<Option<String>> = ask(node, cluster, others.clone(), ROOM_SERVICE, bytes);
    if others.contains(&cluster.local_id()) {
        answers.push(predict_shortage(node, bytes));
    }
    if answers.len() < others.len() || answers.contains(&None) {
        return None;
    }
    answers.pop()?
}

/// Blocks the thread.
fn measure_handoffs(node: &Node) -> HandoffSizes {
    let mut sizes = HandoffSizes::default();
    for shard in node.shards.all() {
        // Without transient messages, a virtual host moves even if its handoff is refused.
        if super::losses::TransientMessages::count(&shard).is_some()
            && let Ok(bytes) = estimate_handoff_bytes(node, &shard, 0)
        {
            sizes.largest_bytes = sizes.largest_bytes.max(bytes);
            sizes.total_bytes += bytes;
        }
    }
    sizes
}

fn predict_shortage(node: &Node, bytes: u64) -> Option<String> {
    let shortage = find_shortage(node, bytes, 0, 0)?;
    (shortage.bytes >= TOLERATED_BYTES).then_some(shortage.reason)
}

/// `other_bytes` is the size of the other handoffs that this node is receiving.
fn find_shortage(
    node: &Node,
    bytes: u64,
    delivery_bytes: u64,
    other_bytes: u64,
) -> Option<Shortage> {
    let is_paged = node.pager.has_room_for(bytes + other_bytes);
    let memory_bytes = delivery_bytes + if is_paged { 0 } else { bytes };
    let usage = node.alarms.usage();
    let needed_bytes = usage.memory_used + other_bytes + memory_bytes + memory_bytes / 4;
    let name = menzil_base::host::node_name();
    let of_memory = (needed_bytes > usage.memory_limit).then(|| Shortage {
        bytes: memory_bytes,
        reason: format!(
            "{} MiB of transient messages or unacknowledged deliveries would leave {name} too \
             little memory before its alarm",
            (memory_bytes >> 20).max(1)
        ),
    });
    let disk_bytes = bytes + other_bytes + node.pager.unwritten_bytes();
    let of_disk = (is_paged && !has_disk_room(node, disk_bytes)).then(|| Shortage {
        bytes,
        reason: format!(
            "{} MiB of transient messages would leave {name} too little disk space before its alarm",
            (bytes >> 20).max(1)
        ),
    });
    let shortages = of_disk.into_iter().chain(of_memory);
    shortages.max_by_key(|shortage| shortage.bytes)
}

/// Whether `bytes` fit on the disk, beside the messages of earlier handoffs that are still cached. Those
/// are paged out together when more virtual hosts share the cache.
fn has_disk_room(node: &Node, bytes: u64) -> bool {
    let usage = node.alarms.usage();
    if watermarks::has_disk_room(node, bytes.saturating_add(usage.memory_limit)) {
        return true;
    }
    let shards = node.shards.all();
    let cached_bytes: u64 = shards
        .map(|shard| shard.inspect(Shard::content_bytes))
        .sum();
    let stays_cached = cached_bytes + bytes < usage.memory_limit / CACHE_DIVISOR;
    watermarks::has_disk_room(node, bytes + if stays_cached { 0 } else { cached_bytes })
}
