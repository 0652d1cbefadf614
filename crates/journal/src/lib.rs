//! The durable log of the broker: records, segments, group commit, checkpoints and recovery.
//!
//! A record is an opaque payload with a [`Class`](menzil_model::Class); the journal knows nothing
//! about queues. It runs background work only within [`Journal::run`], never retries a failed
//! sync, and never compacts a file in place.
//!
//! Invariant: `committed(shard)` covers exactly the records of completed syncs. Every later
//! [`Journal::open`] replays them once and in order, or a checkpoint that covers them.
//!
//! ```text
//! append → staged → pending ──swap──► in flight ──pwritev, fdatasync──► segment ──► committed
//! ```
//!
//! The caller counts each use of a record, such as a queue that holds a message, as a *reference*.
//! A record is *live* while it has references, and *dead* afterwards. A file is freed once every
//! shard with records in it has a checkpoint that covers those records and was taken when none of
//! them was live. Space reclamation copies the few live records of a mostly dead file to a *cold
//! file*, so a record may briefly exist twice. After a crash, its references are counted in the
//! newest cold file that has it, so that the other copy can be freed.
//!
//! # Modules
//! Each module imports only modules listed before it.
//! - `layout`, `damage`, `options`, `counters`: byte helpers and plain data.
//! - `disk`: the storage interface, with a real and an in-memory implementation.
//! - `format`: file names and on-disk formats.
//! - `index`: record locations and reference counts.
//! - `error`, `report`: errors, and the findings of recovery.
//! - `cold`: writing cold files.
//! - `append`: staged and pending records, batching and space accounting.
//! - `recovery`: reading and checking the files of a directory.
//! - `journal`: [`Journal`] and its operations, from opening and committing to reclaiming space.
//! - `tools`: offline dump, inspection, verification and repair.
//! - `backup`: online backup and restore.
//!
//! # Files
//! ```text
//! lock                          locked while a journal is open
//! format                        "menzil journal 3"; 2 until the directory has an inventory
//! inventory, inventory.copy     the list of required files
//! segment-0000000007            header │ batch │ batch │ …
//! cold-0000000009               live records copied out of mostly dead files
//! directory-0000000007          sidecar: the record index of a sealed segment or cold file
//! resume                        the record index of the start of the last segment
//! spare-0000000005              a dead segment kept for reuse
//! checkpoint-3-1042             the state of shard 3 after its record 1042
//! checkpoint-3-1042.copy        a second copy of that checkpoint
//! quarantine-…                  damaged data saved by recovery or `repair`
//! checkpoint-reserve            space for a checkpoint on a full disk
//! log-reserve                   space for an emergency segment on a full disk
//! evacuation-reserve            space for one step of space reclamation on a full disk
//! any of these + .tmp           an unfinished file, removed at the next open
//! ```

mod append;
pub mod backup;
mod cold;
mod counters;
mod damage;
mod disk;
mod error;
mod format;
mod index;
mod journal;
mod layout;
mod options;
mod recovery;
mod report;
mod tools;

pub use append::marks::ShardIndexes;
pub use append::space::{Reservation, Space};
pub use counters::{BATCH_RECORDS_BOUNDS, COMMIT_BOUNDS_US, Counters};
pub use damage::{Damage, DamageKind};
pub use disk::os::{OsDisk, OsFile};
pub use disk::{Disk, DiskFile};
pub use error::{OpenError, ReadError, StorageError};
pub use format::names::is_own_name;
pub use index::SegmentUse;
pub use journal::checkpoint::{CheckpointError, Freeze};
pub use journal::reclamation::Reclaimed;
pub use journal::resume::ResumePoint;
pub use journal::writer::Commit;
pub use journal::{Batch, Journal};
pub use options::Options;
pub use recovery::replay::Replay;
pub use report::{OpenReport, Quarantined, Report, TornTail};
pub use tools::damaged_payload::damaged_payload;
pub use tools::dump::{Dumped, dump, dump_unlocked};
pub use tools::inspect::Inspection;
pub use tools::repair::{repair, repair_with};
pub use tools::salvage::{LostShard, Salvage};
pub use tools::verify::{verify, verify_with};

// The former names of released items.
#[doc(hidden)]
mod deprecated;
#[doc(hidden)]
#[expect(deprecated, reason = "keeps released names working")]
pub use deprecated::{Evacuated, Marks, remains};

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub use self::{journal::replica::ShardBytes, journal::shard_batch::ShardBatch};

/// Test support: an in-memory disk that simulates crashes, torn writes, I/O errors and lack of
/// space.
pub mod testing {
    pub use crate::disk::memory::{MemoryDisk, MemoryFile, MemoryLock};
    pub use crate::journal::checkpoint::freeze_at;
}
