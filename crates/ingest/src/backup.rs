//! Backs up and restores collections, which store messages as documents in a database (ADR 0023).
//!
//! A backup first pins the journal, so that no record is deleted. It then copies each SQLite
//! collection once, and finally sends the journal. A restore makes the later documents again from
//! the messages in that journal.
//!
//! The following files consist of frames, whose kinds the module `frame` defines.
//!
//! ```text
//! BACKUP/collections/documents   (Rows* Series* Snapshot)* End   written once
//! BACKUP/collections/indexes     Indexes                         replaced when an index changes
//! BACKUP/collections/rules       Rules                           only if a rule describes readings
//! ```
//!
//! Invariant: all files are durable before the backup's manifest first declares the backup
//! complete.

mod backlogs;
mod copies;
mod frame;
mod history;
mod receiver;
mod restore;
mod salvage;
mod saved;
mod sender;
mod staging;

pub use frame::encode_abort;
pub use receiver::Receiver;
pub use restore::{finish_restore, restore};
pub use saved::Saved;
pub use sender::Sender;

// These items are for Menzil's own crates, and are not part of the stable interface.
#[doc(hidden)]
pub mod parts;
#[doc(hidden)]
pub use restore::move_file;
#[doc(hidden)]
pub use salvage::salvage;

const DOCUMENTS: &str = "documents";
const INDEXES: &str = "indexes";
const RULES: &str = "rules";
