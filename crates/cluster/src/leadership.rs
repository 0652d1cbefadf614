//! One period in which this node leads a group.
//!
//! Invariant: whatever waits for a commit waits on a `Leadership`. Its commit index stops for good
//! when the period ends, so another leader's entry at the same index releases nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use menzil_core::{Effect, Output, SessionOutput};
use menzil_model::{FactIndex, RecordIndex, ShardId};
use parking_lot::{Mutex, RwLock};

use crate::checkpoint::CheckpointPosition;
use crate::group::{GroupId, NodeId};
use crate::offsets::Offsets;
use crate::outbox::Outbox;
use crate::proposal::{Proposal, ProposalBuffer};

/// The state that a leader's shard shares with the replication engine.
pub struct Leadership {
    pub group: GroupId,
    /// The term in which the leadership began. Other nodes identify the leadership by it.
    pub term: u64,
    pub(crate) raft_term: AtomicU64,
    /// Whether this node has lost its majority, and waits to be elected again.
    pub(crate) is_suspended: AtomicBool,
    /// Where the previous leader's log ended.
    pub previous_log_end: LogPosition,
    /// The node that wrote the end of that log, if it is known to be another node.
    pub previous_leader: Option<NodeId>,
    /// The shard of this node's journal that stores the group.
    pub shard: ShardId,
    pub(crate) offsets: RwLock<Offsets>,
    /// The group's time minus this node's clock. The group's time is the clock that its shard uses.
    /// It is set at the start of each leadership from the clocks of a majority, and is never
    /// earlier than the time of the last entry.
    pub clock_offset_ms: i64,
    /// By how much the group's time is ahead of the clocks of a majority.
    pub clock_ahead_ms: u64,
    /// The facts that were appended and are not yet proposed to Raft.
    pub(crate) buffer: Mutex<ProposalBuffer>,
    pub(crate) outbox: Mutex<Outbox>,
    pub(crate) appended: AtomicU64,
    pub(crate) committed: AtomicU64,
    pub(crate) is_admission_paused: AtomicBool,
    /// Whether new facts are discarded. Earlier facts may still be committed.
    pub(crate) is_log_closed: AtomicBool,
    /// Whether the commit index has stopped for good.
    pub(crate) has_ended: AtomicBool,
    pub(crate) has_disk_space: AtomicBool,
    pub(crate) can_store_messages: AtomicBool,
    /// What has been appended since `has_disk_space` was last true.
    pub(crate) bytes_without_space: AtomicU64,
    /// The position in the log for a requested checkpoint, once it is committed.
    pub(crate) checkpoint_position: Mutex<Option<CheckpointPosition>>,
    pub(crate) approved_voters: Mutex<Option<Vec<NodeId>>>,
    pub(crate) notifier: Arc<EngineNotifier>,
}

/// The end of one leader's log. Entries without facts do not change it.
///
/// Every leader commits an entry of its own term before it serves clients. If
/// [`Leadership::previous_log_end`] equals the position of a [`ClosedLog`], the new leader
/// therefore has exactly the facts of that log, and no node has led in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogPosition {
    /// The leader's term.
    pub term: u64,
    /// The number of facts in the log, plus an offset that is fixed for the group. It is meant only
    /// for comparisons.
    pub facts: u64,
}

impl LogPosition {
    /// Returns the position after an entry. `trailer_fact` is the fact index of the entry's
    /// trailer, which is the journal record that ends it.
    pub(crate) fn new(term: u64, raft_index: u64, trailer_fact: u64) -> Self {
        // Each entry uses one fact index for its trailer, so subtracting the entries leaves the
        // facts.
        let facts = trailer_fact.wrapping_sub(raft_index);
        Self { term, facts }
    }
}

/// The result of [`crate::Engine::close_log`].
#[derive(Clone, Copy, Debug)]
pub struct ClosedLog {
    /// The fact index that [`Leadership::committed`] has yet to reach.
    pub last_fact: u64,
    pub position: LogPosition,
}

/// The shared state through which shards notify the engine without locking it.
pub(crate) struct EngineNotifier {
    /// The groups that have something to propose.
    pub(crate) groups: Mutex<Vec<GroupId>>,
    /// Bytes of all groups that are not committed.
    pub(crate) uncommitted_bytes: AtomicU64,
    /// Bytes of all groups that are not in the journal.
    pub(crate) buffered_bytes: AtomicU64,
    pub(crate) entry_bytes: usize,
    pub(crate) wake: Box<dyn Fn() + Send + Sync>,
}

/// The bytes that wait for their commit in all groups that a node leads.
pub struct UncommittedGauge(pub(crate) Arc<EngineNotifier>);

impl UncommittedGauge {
    pub fn bytes(&self) -> u64 {
        self.0.uncommitted_bytes.load(Ordering::Relaxed)
    }

    /// Whether some of the bytes are in proposed entries. The answer may be wrong during an update,
    /// because two counters are read separately.
    pub fn has_proposed(&self) -> bool {
        self.bytes() > self.0.buffered_bytes.load(Ordering::Relaxed)
    }
}

impl Leadership {
    /// Locks the group's log for one batch of commands.
    pub fn begin_proposal(&self) -> Proposal<'_> {
        Proposal::new(self)
    }

    /// The term of the leadership's newest entries. It exceeds [`Leadership::term`] once this node
    /// was elected again after a suspension.
    pub fn raft_term(&self) -> u64 {
        self.raft_term.load(Ordering::Acquire)
    }

    /// Where this node's journal has a committed fact.
    pub fn locate(&self, fact: FactIndex) -> RecordIndex {
        self.offsets.read().locate(fact)
    }

    fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::Acquire)
    }

    /// The last fact index that was given out.
    pub fn appended(&self) -> u64 {
        self.appended.load(Ordering::Acquire)
    }

    /// The last fact index that a majority, including this node, has on disk.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    /// Whether new facts are discarded. The outcome of the uncommitted ones is unknown.
    pub fn is_log_closed(&self) -> bool {
        self.is_log_closed.load(Ordering::Acquire)
    }

    /// Whether the commit index has stopped for good. This normally becomes true together with
    /// [`Leadership::is_log_closed`], but after [`crate::Engine::close_log`] it becomes true later.
    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }

    /// Notes that a transfer is about to end the leadership, so new clients wait for the next one.
    /// Cancelling the transfer ends the pause.
    pub fn pause_admission(&self) {
        self.is_admission_paused.store(true, Ordering::Release);
    }

    /// Whether new clients are served.
    pub fn admits_clients(&self) -> bool {
        !self.is_admission_paused.load(Ordering::Acquire)
            && !self.is_log_closed()
            && !self.is_suspended()
    }

    /// Whether a majority has disk space for more messages.
    pub fn has_disk_space(&self) -> bool {
        self.has_disk_space.load(Ordering::Relaxed)
    }

    /// Whether a majority can store more messages, if only below its limit of free disk space.
    #[doc(hidden)]
    pub fn can_store_messages(&self) -> bool {
        self.can_store_messages.load(Ordering::Relaxed)
    }

    /// Returns what earlier batches have appended since [`Self::has_disk_space`] was last true.
    #[doc(hidden)]
    pub fn bytes_without_space(&self) -> u64 {
        self.bytes_without_space.load(Ordering::Relaxed)
    }

    /// Returns the size of the facts, in all groups, that are buffered and not yet appended to the
    /// journal.
    pub fn buffered_bytes(&self) -> u64 {
        self.notifier.buffered_bytes.load(Ordering::Relaxed)
    }

    /// The group's time when the node's clock shows `node_ms`.
    pub fn time_ms(&self, node_ms: u64) -> u64 {
        node_ms.saturating_add_signed(self.clock_offset_ms)
    }

    /// Returns a barrier for the requests that have arrived so far.
    pub fn barrier(&self) -> Barrier {
        Barrier {
            index: self.appended() + 1,
            delays_deliveries: self.is_suspended(),
            has_delayed_reply: false,
        }
    }

    /// Requests a new entry, and returns a fact index in it. The commit of that index shows that
    /// all earlier facts are committed, and that this node was still the leader after this call.
    pub fn request_entry(&self) -> u64 {
        let index = self.appended() + 1;
        self.begin_proposal().request_commit_through(index);
        index
    }

    /// Lets the voters change to these. See [`crate::Engine::require_voter_approval`].
    pub fn approve_voters(&self, voters: Vec<NodeId>) {
        *self.approved_voters.lock() = Some(voters);
    }

    /// What was last passed to [`Leadership::approve_voters`].
    pub fn approved_voters(&self) -> Option<Vec<NodeId>> {
        self.approved_voters.lock().clone()
    }

    /// The result of [`Proposal::request_checkpoint`], once it is committed.
    pub fn take_checkpoint_position(&self) -> Option<CheckpointPosition> {
        self.checkpoint_position.lock().take()
    }
}

/// Makes the replies to a batch of requests wait for an entry that is proposed after they arrived.
/// Without it, a deposed leader could confirm a message as unroutable after its successor added a
/// binding.
#[derive(Clone, Copy, Debug)]
pub struct Barrier {
    index: u64,
    delays_deliveries: bool,
    has_delayed_reply: bool,
}

impl Barrier {
    /// A barrier that delays nothing, for a node that is not in a cluster.
    pub const NONE: Self = Self {
        index: 0,
        delays_deliveries: false,
        has_delayed_reply: false,
    };

    /// Returns the fact index that a reply must wait for: the later of `after`, on which the reply
    /// itself depends, and the barrier's index.
    #[inline]
    pub fn reply_index(&mut self, after: u64) -> u64 {
        if after >= self.index {
            return after;
        }
        self.has_delayed_reply = true;
        self.index
    }

    /// Whether deliveries wait like replies. They normally do not, because they carry only committed
    /// messages. During a suspension they do, because another leader may deliver the same messages.
    #[inline]
    pub fn delays_deliveries(&self) -> bool {
        self.delays_deliveries
    }

    /// Whether a delivery that depends on the fact index `after` must wait for the barrier instead.
    #[inline]
    pub fn delays_delivery(&self, after: u64) -> bool {
        self.delays_deliveries && after < self.index
    }

    /// Applies [`Barrier::reply_index`] to an effect, unless it is a delivery that need not wait.
    pub fn delay_effect(&mut self, effect: &mut Effect) {
        match effect {
            Effect::Fetch { .. } => {}
            Effect::Channel {
                output: Output::Deliver { .. },
                ..
            }
            | Effect::Session {
                output: SessionOutput::Copy(_) | SessionOutput::RetainedMark(_),
                ..
            }
            | Effect::Stream {
                output: menzil_core::StreamOutput::Chunk(_),
                ..
            } if !self.delays_deliveries => {}
            Effect::Channel { after, .. }
            | Effect::Connection { after, .. }
            | Effect::Stream { after, .. }
            | Effect::Session { after, .. } => *after = self.reply_index(*after),
        }
    }

    /// The index to pass to [`Proposal::request_commit_through`] at the end of the batch, if a
    /// reply waits for it.
    #[inline]
    pub fn awaited_index(self) -> Option<u64> {
        self.has_delayed_reply.then_some(self.index)
    }
}
