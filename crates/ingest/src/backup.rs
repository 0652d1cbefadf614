//! The collections' part of a backup (ADR 0023).
//!
//! A backup copies each SQLite collection once, after it has pinned the journal and before it sends
//! any of it. Every later document is in the backup's journal, and a restore takes it from there.
//!
//! ```text
//! BACKUP/collections/documents   (Rows* Series* Snapshot)* End   written once
//! BACKUP/collections/indexes     Indexes                         replaced when an index changes
//! BACKUP/collections/rules       Rules                           only if a rule describes readings
//! ```
//!
//! Invariant: all files are durable before the manifest first declares the backup complete.

mod backlogs;
mod copies;
mod frame;
mod receiver;
mod restore;
mod saved;
mod sender;
mod staging;

pub use receiver::Receiver;
pub use restore::{finish_restore, restore};
pub use saved::Saved;
pub use sender::Sender;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod parts;
#[doc(hidden)]
pub use restore::move_file;

const DOCUMENTS: &str = "documents";
const INDEXES: &str = "indexes";
const RULES: &str = "rules";
