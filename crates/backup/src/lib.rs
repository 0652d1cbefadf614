//! Continuous backups into an object store, and restores from them (ADR 0041).
//!
//! ```text
//! journal, collections ─ upload ─► base + log objects ─ mirror ─► backup directory ─ assembly ─► data directory
//! ```
//!
//! `docs/internals/backup-format.md` describes the objects.
//!
//! Invariants:
//! - No commit waits for a backup.
//! - An object never changes, and no two processes write different contents under one key.
//! - A writer deletes only its own objects. Only an operator removes a whole history.
//! - A base's manifest is written last.
//!
//! This crate is internal, and has no stable interface.
#![expect(missing_docs, reason = "internal crate")]

mod archive;
mod assembly;
mod begun_uploads;
mod block_uploads;
mod builder;
mod continuation;
mod coverage;
mod data_disk;
mod envelope;
mod error;
mod format;
mod format_choice;
#[cfg(test)]
mod format_tests;
mod history;
mod identity;
mod leftovers;
mod listing;
mod mirror;
mod names;
mod notice;
mod packing;
mod parallel;
mod planted;
mod read_back;
mod receipt;
mod removal;
mod replicas;
mod restore;
mod retention;
mod retries;
mod rivals;
mod single;
mod standby;
mod status;
mod survey;
mod tail;
mod target;
pub mod trial;
mod upload;
mod verify;

pub use archive::{Archive, is_archive};
pub use assembly::{PrepareFn, RestoreOutcome};
pub use error::Error;
pub use format::format_time;
pub use history::Start;
pub use identity::reset_identity;
pub use listing::list;
pub use menzil_journal::backup::Until;
pub use mirror::Progress;
pub use notice::RestoreNotice;
pub use receipt::{Receipt, RestoreCause};
pub use removal::{Removal, RemovalError, RemovalOptions};
pub use restore::{Restore, RestoreMessage, Selection};
pub use rivals::{Histories, Relation, Rival};
pub use single::{SourceServer, UploadedBackup, check_destination, upload_stream};
pub use standby::{PromotionOptions, Standby, StandbyOptions, StandbyStatus};
pub use status::{LAG_SECONDS_MAX, Monitor, Status};
pub use target::{delete_downloads, is_promoted, needs_restore};
pub use upload::{
    DirectoryContents, Uploader, VANISHED_FILE, commit_all, has_used_store, record_start,
};
pub use verify::Verification;
