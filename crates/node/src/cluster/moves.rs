//! A *move* is a planned change of a virtual host's leader that closes no AMQP 0-9-1 or MQTT
//! connection (ADR 0037).
//!
//! ```text
//! old leader:  offer ─► copy ─► quiesce ─► export ─► commit ─► suspend ─► handoff ─► transfer
//! successor:   reserve  decode                                            check      import
//! clients:                      ├────────────────────── pause ──────────────────────────────────────┤
//! ```
//!
//! A *handoff* is the state that the log lacks: the shard's transient messages and the protocol
//! state of its connections.
//!
//! # States
//!
//! | State | The old leader | After a failure |
//! |---|---|---|
//! | Offering | asks the successor to reserve memory. | `succession` decides. |
//! | Copying | serves its clients, and sends the transient messages. | As for Offering. |
//! | Checking | serves its clients, and waits for silent entry nodes. | It stays, unless forced. |
//! | Closing | admits no clients, and closes those that cannot move. | It stays, unless forced. |
//! | Detaching | takes the state of its idle MQTT connections. | It stays, unless forced. |
//! | Stopping | waits for the connections to finish their requests. | It stays, unless forced. |
//! | Quiescing | waits for the entry nodes to stop sending input. | A late one is left out. |
//! | Exported | has closed its log, and waits for the commit. | It stands for election again. |
//! | Sending | suspends the connections, and sends the handoff. | It stands for election again. |
//! | Settled | keeps a copy of the handoff until the next promotion. | The copy expires. |
//!
//! `outgoing` takes these steps, `transport` carries the handoff, and `promotion` imports it. If
//! another node than the successor is elected, `retrieval` gets it the old leader's copy.
//!
//! # Why this is safe
//!
//! - The shard is exported and its log is closed under the shard's lock, so the handoff belongs to
//!   exactly one position of the log. It is sent only after the log is committed up to there.
//! - A new leader imports a handoff only if its leadership directly follows that position. No other
//!   leader can then have delivered the same transient messages.
//! - Durable state travels only in the log, so a lost handoff is no worse than a leader's crash.
//! - A move can be cancelled only before Quiescing. After that the leadership ends, and the next
//!   leader either imports the handoff or resumes the clients from their progress in the log.

mod closing;
mod connections;
mod encoding;
mod entry_nodes;
mod growth;
mod hand_over;
mod idle;
mod losses;
mod obstacles;
mod outgoing;
mod progress;
mod promotion;
mod remaining_voters;
mod retrieval;
mod room;
pub mod status;
mod succession;
mod transport;

use std::sync::Arc;
use std::time::Duration;

pub use crate::driver::move_request::{
    DetachRequest, DetachedClient, ExportedConnection, MoveRequest, StopRequest,
};
pub use crate::driver::move_state::{MovedClient, Promotion};
pub use hand_over::{
    begin_hand_over, hand_over_before_stop, interrupt_in_process_clients, transfer_leaderships,
};
pub use idle::delay_for_test;
pub(crate) use losses::{Force, force};
pub(crate) use obstacles::{announce_target, query_obstacles};
pub(crate) use outgoing::{Plan, begin};
pub use promotion::set_promotion_hook;
pub(crate) use promotion::{report_transient_loss, run_promotion_hook, start_shard};
pub(crate) use retrieval::retrieve_handoff;
pub(crate) use room::find_shortage_without;

use crate::cluster::state::Cluster;
use crate::driver::Node;

/// Enables planned transfers, registers the services that other nodes call during a move, and
/// starts the task that completes drains.
pub(crate) fn start(node: &Arc<Node>, cluster: &Cluster) {
    cluster.engine().set_prepares_transfers(true);
    apply_feature_level(node);
    transport::serve(node, cluster);
    entry_nodes::serve(node, cluster);
    obstacles::serve(node, cluster);
    room::serve(node, cluster);
    losses::serve(node, cluster);
    retrieval::serve(node, cluster);
    status::serve(node, cluster);
    cluster
        .runtime
        .spawn(hand_over::complete_drains(Arc::clone(node)));
}

/// Lets connections survive a change of leader, if all nodes now support that.
pub(crate) fn apply_feature_level(node: &Node) {
    if node.keeps_connections() {
        node.shards
            .all()
            .for_each(|shard| shard.set_resumable(node));
    }
}

/// Returns how long a move waits for the connections to quiesce, and again to suspend. It is at
/// least the node timeout, because a client of another node may need that long to answer.
fn step_timeout(node: &Node, connections: usize) -> Duration {
    const BASE_MS_MIN: u64 = 1000;
    const EXTRA_MS_MAX: u64 = 5000;

    // Each connection adds a millisecond.
    let extra_ms = (connections as u64).min(EXTRA_MS_MAX);
    Duration::from_millis(node.settings.cluster_node_timeout_ms.max(BASE_MS_MIN) + extra_ms)
}
