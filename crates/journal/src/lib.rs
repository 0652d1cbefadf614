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
//! append → pending ──swap──► in flight ──pwritev, fdatasync──► segment ──► committed
//! ```
//!
//! A record is *live* while it has references, and *dead* afterwards. A file is freed once every
//! shard with records in it has a checkpoint that covers them and found none of them live. Space
//! reclamation copies the few live records of a mostly dead file to a *cold file*, so a record may
//! briefly exist twice. After a crash, its references are counted in the newest cold file that has
//! it, so that the other copy can be freed.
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
//! log-reserve                   space for a short segment on a full disk
//! evacuation-reserve            space for one step of space reclamation on a full disk
//! any of these + .tmp           an unfinished file, removed at the next open
//! ```

pub mod backup;
mod batch;
mod checkpoint;
mod checkpoint_file;
mod cold;
mod cold_repair;
mod cold_scan;
mod contents;
mod continuity;
mod counters;
mod counts;
mod damage;
mod deprecated;
mod direct;
mod directory;
mod disk;
mod dump;
mod error;
mod evacuation;
mod flight;
mod folder;
mod inspect;
mod inventory;
mod journal;
mod layout;
mod long;
mod marks;
mod memory_disk;
mod missing;
mod options;
mod os_disk;
mod pending;
mod pins;
mod preparer;
mod reader;
mod record;
mod recovery;
mod releases;
mod remains;
mod repair;
mod replay;
mod replica;
mod report;
mod reserve;
mod resume;
mod resume_file;
mod run;
mod salvage;
mod scan;
mod segment;
mod sidecar;
mod space;
mod sparse;
mod strays;
mod stream;
mod survey;
mod verify;
mod version;
mod walk;
mod writer;

pub use checkpoint::{CheckpointError, Freeze};
pub use counters::{BATCH_RECORDS_BOUNDS, COMMIT_BOUNDS_US, Counters};
pub use damage::{Damage, DamageKind};
#[expect(deprecated, reason = "keeps released names working")]
pub use deprecated::{Evacuated, remains};
pub use directory::SegmentUse;
pub use disk::{Disk, DiskFile};
pub use dump::{Dumped, dump, dump_unlocked};
pub use error::{OpenError, ReadError, StorageError};
pub use evacuation::Reclaimed;
pub use folder::is_own_name;
pub use inspect::Inspection;
pub use journal::{Batch, Journal};
pub use marks::Marks;
pub use options::Options;
pub use os_disk::{OsDisk, OsFile};
pub use remains::damaged_payload;
pub use repair::{repair, repair_with};
pub use replay::Replay;
#[doc(hidden)]
pub use replica::ShardBytes;
pub use report::{OpenReport, Quarantined, Report, TornTail};
pub use resume::ResumePoint;
pub use salvage::{LostShard, Salvage};
pub use space::{Reservation, Space};
pub use verify::{verify, verify_with};
pub use writer::Commit;

/// Test support: an in-memory disk that simulates crashes, torn writes, I/O errors and lack of
/// space.
pub mod testing {
    pub use crate::checkpoint::freeze_at;
    pub use crate::memory_disk::{MemoryDisk, MemoryFile, MemoryLock};
}
