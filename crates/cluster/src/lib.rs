//! Replicates shards with Raft: one group for each virtual host, and one for the catalog
//! (ADR 0030).
//!
//! The [`Engine`] holds a node's replicas. It has no threads, sockets or clock, and reaches the
//! disk only through the journal, so the server and the simulator run the same code. Its host
//! passes in [`Message`]s and ticks, calls [`Engine::process_pending`], and carries out the
//! resulting [`Event`]s.
//!
//! ```text
//! leader:    Shard → Proposal → entry ─┬─► journal ─────────────┬─► commit → Leadership::committed
//! follower:                            └─► journal → response ──┘   commit → Shard::follow
//! ```
//!
//! Work that reads or writes much ([`Checkpoint`], [`Reload`], [`LogRead`], [`SnapshotSender`],
//! [`SnapshotReceiver`]) begins and ends in the engine and runs outside of it. The host runs
//! checkpoints and reloads one at a time. A read must wait for neither, because a checkpoint may
//! wait for it.
//!
//! Invariants:
//! - A fact index names the same fact on every replica once it is committed, and the journal counts
//!   only the references of committed facts.
//! - A leader counts no acknowledgement of an entry that differs from its own.
//! - A node drops a replica only after its group has committed an entry without that replica.
//!
//! This crate is internal, and has no stable interface.
#![expect(missing_docs, reason = "internal crate")]

mod checkpoint;
mod counts;
mod engine;
mod entry;
mod error;
mod group;
mod inspect;
mod leadership;
mod log;
mod log_read;
mod message;
mod nodes;
mod offline;
mod offsets;
mod outbox;
mod proposal;
mod record;
mod recovery;
mod reload;
mod replica;
mod snapshot;
mod state;

pub use checkpoint::{Checkpoint, CheckpointPosition, write_checkpoint_fact};
pub use engine::{
    Counters, Engine, Event, FollowerStatus, LogEnd, Options, ReplicaStatus, Resources, TICK_MS,
    VacantShard, Warning,
};
pub use error::{LogGap, ReplicaError, SnapshotError};
pub use group::{Claim, GroupId, Members, NodeId, Placement};
pub use inspect::{Logs, describe_record};
pub use leadership::{Barrier, ClosedLog, Leadership, LogPosition, UncommittedGauge};
pub use log_read::{LogData, LogRead};
pub use message::Message;
pub use offline::OfflineReplicas;
pub use offsets::Offsets;
pub use proposal::Proposal;
pub use record::is_replica_record;
pub use recovery::{RecoveredShards, Recovery};
pub use reload::{Reload, ReloadResult};
pub use replica::Candidate;
pub use snapshot::{RecordCopy, SnapshotReceiver, SnapshotSender, SnapshotSource, StagedSnapshot};
