//! Planned changes of leader that close no AMQP 0-9-1 or MQTT connection (ADR 0037).
//!
//! ```text
//! old leader:  offer ─► quiesce ─► export ─► commit ─► suspend ─► handoff ─► transfer
//! successor:   reserve memory                                     check      promotion, import
//! clients:              ├────────────────────── pause ──────────────────────────────────────┤
//! ```
//! Invariant: a move can be cancelled only before the pause. After that the leadership ends, and
//! the next leader either imports the handoff or resumes the clients from their records.

mod connections;
mod hand_over;
mod obstacles;
mod outgoing;
mod promotion;
mod transport;

use std::sync::Arc;
use std::time::Duration;

pub use crate::driver::move_request::{Exported, MoveRequest};
pub use crate::driver::move_state::{MovedClient, Promotion};
pub use hand_over::{hand_over, interrupt_in_process_clients};
pub(crate) use obstacles::ask_obstacles;
pub(crate) use outgoing::{Plan, begin};
pub use promotion::on_promotion;
pub(crate) use promotion::{report_loss, start_shard, take_clients};

use crate::cluster::state::Cluster;
use crate::driver::Node;

/// Answers other nodes, and completes drains.
pub(crate) fn start(node: &Arc<Node>, cluster: &Cluster) {
    cluster.engine().set_prepares_transfers(true);
    apply_feature_level(node);
    transport::serve(node, cluster);
    obstacles::serve(node, cluster);
    cluster
        .runtime
        .spawn(hand_over::complete_drains(Arc::clone(node)));
}

/// Makes the shards keep connections, if the feature level now allows that.
pub(crate) fn apply_feature_level(node: &Node) {
    if node.keeps_connections() {
        node.shards
            .all()
            .for_each(|shard| shard.set_resumable(node));
    }
}

/// How long a move waits for so many connections in each of their two steps. A tunnel's answer takes
/// longer than the node timeout only if its node counts as lost.
fn step_patience(node: &Node, connections: usize) -> Duration {
    let for_connections_ms = (connections as u64).min(5000);
    Duration::from_millis(node.settings.cluster_node_timeout_ms.max(1000) + for_connections_ms)
}
