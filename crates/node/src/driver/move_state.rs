//! A node's state for planned changes of leader. [`crate::cluster::moves`] acts on it.
//!
//! In such a *move*, the leader sends its successor a [`Handoff`] with its transient messages and
//! connections. *Promotion* is the moment at which the new leader starts its shard.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use menzil_cluster::{GroupId, LogPosition, NodeId};
use menzil_core::resume::{ClientId, Progress};
use menzil_model::{ConnectionId, Name};
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Node;
use super::move_request::DetachedClient;
use super::shard_driver::ShardDriver;
use crate::feature_level;

/// The maximum number of virtual hosts that move away from a node at once.
const MOVES_MAX: usize = 8;

/// The function that creates the connections for the clients that a new leader takes over.
pub(crate) type PromotionHook = Box<dyn Fn(&Arc<Node>, Promotion) + Send + Sync>;
/// A function that reads a shard before it moves to another node. It may block the thread.
pub type DepartureHook = Box<dyn Fn(&Node, &ShardDriver) + Send + Sync>;

pub struct MoveState {
    pub departure_hook: OnceLock<DepartureHook>,
    /// The promotion hook. A read lock is held while a shard starts, so that the hook sees each
    /// shard once.
    pub(crate) hook: RwLock<Option<PromotionHook>>,
    pub(crate) has_hook: AtomicBool,
    /// The moves that run or wait for their turn.
    pub(crate) running: AtomicUsize,
    /// Rises while this node copies a handoff. Only a change of the value has a meaning.
    pub progress: AtomicU64,
    /// Limits the concurrent moves to [`MOVES_MAX`].
    pub(crate) permits: Semaphore,
    pub(crate) send_budget: HandoffBudget,
    pub(crate) receive_budget: HandoffBudget,
    /// The size of the small handoffs that this node has accepted since it last had room for one.
    pub(crate) bytes_without_room: AtomicU64,
    /// The handoffs that wait for this node's promotion.
    pub(crate) handoffs: Mutex<BTreeMap<GroupId, Handoff>>,
    /// The handoffs that this node is making, by group and Raft term.
    pub(crate) pending_exports: Mutex<BTreeSet<(GroupId, u64)>>,
    /// When and why a move was last cancelled.
    pub(crate) failures: Mutex<BTreeMap<GroupId, MoveFailure>>,
    pub(crate) failed_attempts: Mutex<BTreeMap<GroupId, FailedAttempts>>,
    pub(crate) forced: Mutex<ForcedMoves>,
    /// For each group, the last term in which this node took over without a handoff although the
    /// previous leader may have had transient messages.
    pub(crate) loss_terms: Mutex<BTreeMap<GroupId, u64>>,
    /// For each virtual host, the last loss that this node counted while moving it away.
    pub(crate) counted_losses: Mutex<BTreeMap<Name, CountedLoss>>,
    /// The outcome of the last drain or stop.
    pub hand_over: Mutex<HandOverReport>,
    pub counters: Mutex<MoveCounters>,
    /// For each virtual host, the promotions after which transient messages may have been missing.
    pub transient_losses: Mutex<BTreeMap<Name, u64>>,
}

/// Runs the [`DepartureHook`].
pub(crate) fn announce_departure(node: &Node, shard: &ShardDriver) {
    if let Some(hook) = node.moves.departure_hook.get() {
        hook(node, shard);
    }
}

/// The messages that the old leader knows to be lost in one move.
#[derive(Clone, Serialize, Deserialize)]
pub struct CountedLoss {
    /// The term of the old leader.
    pub(crate) term: u64,
    pub(crate) description: String,
    /// Whether these are all the transient messages of the virtual host.
    pub(crate) is_total: bool,
}

/// A move that was cancelled.
#[derive(Clone)]
pub(crate) struct MoveFailure {
    pub(crate) failed_at: Instant,
    /// The node that was to take over.
    pub(crate) to: NodeId,
    pub(crate) reason: String,
}

/// The attempts of one move that have failed after a voter accepted them.
#[derive(Clone)]
pub(crate) struct FailedAttempts {
    pub(crate) first_at: Instant,
    pub(crate) last_at: Instant,
    pub(crate) were_forced: bool,
    pub(crate) counts: BTreeMap<NodeId, u32>,
    /// The voters that are not asked again, each with the reason.
    pub(crate) refusals: BTreeMap<NodeId, String>,
}

/// The moves that proceed even if they lose messages.
#[derive(Default)]
pub(crate) struct ForcedMoves {
    /// An operator has forced the current drain or stop.
    pub(crate) is_hand_over_forced: bool,
    /// The node is stopping, or an operator has forced its removal. This is never undone.
    pub(crate) is_leaving: bool,
    /// The leaderships, by group and term, whose move an operator has forced, and when.
    pub(crate) requests: BTreeMap<(GroupId, u64), Instant>,
}

/// The record of a drain or a stop, which moves all leaderships of this node.
#[derive(Clone, Default)]
pub struct HandOverReport {
    /// The virtual hosts that had transient messages when it began.
    pub(crate) at_risk: Vec<VhostAtRisk>,
    /// The losses that its moves have counted, by virtual host.
    pub(crate) counted_losses: BTreeMap<Name, CountedLoss>,
    /// Why it was cancelled. The node then continues to serve.
    pub refusal: Option<String>,
    /// The messages that it has lost.
    pub loss: Option<String>,
}

/// A virtual host that has transient messages on this node.
#[derive(Clone)]
pub(crate) struct VhostAtRisk {
    pub(crate) name: Name,
    pub(crate) group: GroupId,
    pub(crate) term: u64,
    /// The text that names the messages, such as `3 transient messages in vhost '/'`.
    pub(crate) description: String,
}

/// Totals since the start of the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveCounters {
    /// Handoffs that a successor has acknowledged, with their connections and bytes.
    pub moves: u64,
    pub connections: u64,
    pub bytes: u64,
    /// Planned transfers that were cancelled, or made without a handoff.
    pub failures: u64,
    /// Promotions after which transient messages may have been missing.
    pub transient_losses: u64,
}

/// The clients that a new leader takes over.
pub struct Promotion {
    /// The new leader's shard, which is not among the node's shards yet.
    pub shard: Arc<ShardDriver>,
    pub term: u64,
    /// The clients from a handoff. The shard has their state, but they have no delivery credit yet.
    pub moved_clients: Vec<MovedClient>,
    /// The clients that are known only from the replicated log, and have yet to be resumed.
    pub pending_clients: Vec<(ClientId, Progress)>,
    /// The clients of a cancelled move. If there are any, the shard is already being served.
    pub detached_clients: Vec<DetachedClient>,
}

/// A connection in a handoff.
pub struct MovedClient {
    pub client: ClientId,
    /// The connection's ID in the shard.
    pub connection: ConnectionId,
    /// The state that the connection passed to
    /// [`super::move_request::ExportedConnection::suspend`].
    pub state: Vec<u8>,
}

/// What a leader passes to the next one outside the log.
pub(crate) struct Handoff {
    /// Only a leadership that follows this position may use the handoff.
    pub(crate) position: LogPosition,
    pub(crate) shard: ShardState,
    pub(crate) clients: Vec<MovedClient>,
}

pub(crate) enum ShardState {
    /// The old leader's own copy of the state. It stays encoded, because it is seldom needed.
    Encoded(bytes::Bytes),
    Decoded(Box<menzil_core::Handoff>),
}

/// Limits the total size of the handoffs in one direction.
pub(crate) struct HandoffBudget {
    kibibytes: Arc<Semaphore>,
    kibibytes_max: u32,
}

impl MoveState {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            departure_hook: OnceLock::new(),
            hook: RwLock::default(),
            has_hook: AtomicBool::new(false),
            running: AtomicUsize::new(0),
            progress: AtomicU64::new(0),
            permits: Semaphore::new(MOVES_MAX),
            send_budget: HandoffBudget::new(bytes_max),
            receive_budget: HandoffBudget::new(bytes_max),
            bytes_without_room: AtomicU64::new(0),
            handoffs: Mutex::default(),
            pending_exports: Mutex::default(),
            failures: Mutex::default(),
            failed_attempts: Mutex::default(),
            loss_terms: Mutex::default(),
            counted_losses: Mutex::default(),
            forced: Mutex::default(),
            hand_over: Mutex::default(),
            counters: Mutex::default(),
            transient_losses: Mutex::default(),
        }
    }
}

impl HandoffBudget {
    fn new(bytes_max: u64) -> Self {
        let kibibytes_max = kibibytes(bytes_max);
        Self {
            kibibytes: Arc::new(Semaphore::new(kibibytes_max as usize)),
            kibibytes_max,
        }
    }

    pub(crate) fn reserved_bytes(&self) -> u64 {
        (u64::from(self.kibibytes_max) - self.kibibytes.available_permits() as u64) * 1024
    }

    /// Reserves `bytes`, or the whole budget if that is smaller. Waits until enough is free.
    pub(crate) async fn reserve(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let count = kibibytes(bytes).min(self.kibibytes_max);
        Arc::clone(&self.kibibytes)
            .acquire_many_owned(count)
            .await
            .ok()
    }
}

fn kibibytes(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1024)).unwrap_or(u32::MAX)
}

impl Node {
    /// Whether AMQP 0-9-1 and MQTT connections stay open when their leader changes.
    pub fn keeps_connections(&self) -> bool {
        self.cluster.is_some()
            && self.settings.cluster_keep_connections
            && self.has_feature_level(feature_level::RELEASE_0_3)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    #[test]
    fn a_handoff_waits_until_the_earlier_ones_leave_room_for_it() {
        let budget = HandoffBudget::new(1 << 20);
        let cx = &mut Context::from_waker(Waker::noop());
        let mut now = |bytes| pin!(budget.reserve(bytes)).poll(cx);
        let first = now(600 << 10);
        let second = now(400 << 10);
        assert!(matches!(second, Poll::Ready(Some(_))));
        assert!(now(25 << 10).is_pending());
        drop(first);
        assert!(now(25 << 10).is_ready());
        assert!(now(2 << 20).is_pending());
        drop(second);
        assert!(now(2 << 20).is_ready());
    }
}
