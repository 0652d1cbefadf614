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
//! - A writer deletes only its own objects.
//! - A base's manifest is written last.
//!
//! This crate is internal, and has no stable interface.
#![expect(missing_docs, reason = "internal crate")]

mod archive;
mod assembly;
mod builder;
mod envelope;
mod error;
mod format;
mod identity;
mod listing;
mod mirror;
mod names;
mod parallel;
mod replicas;
mod restore;
mod retention;
mod selection;
mod single;
mod standby;
mod status;
mod survey;
mod target;
mod upload;

pub use archive::{Archive, is_archive};
pub use assembly::{PrepareMemberFn, RestoreOutcome};
pub use error::Error;
pub use format::format_time;
pub use identity::reset_identity;
pub use listing::list;
pub use menzil_journal::backup::Until;
pub use mirror::Progress;
pub use restore::{Restore, RestoreMessage};
pub use selection::Selection;
pub use single::{UploadedBackup, upload_stream};
pub use standby::{Standby, StandbyStatus};
pub use status::{LAG_SECONDS_MAX, Monitor, Status};
pub use target::{delete_downloads, is_promoted, needs_restore};
pub use upload::{Uploader, commit_all};
