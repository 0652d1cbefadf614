//! Reads and checks the files of a data directory that is not open.
//!
//! `listing` finds the files, `scan` and `stream` read one segment, and `walk` reads the
//! whole log. `Journal::open`, the offline tools and backups share this code.

pub(crate) mod cold_scan;
pub(crate) mod continuity;
pub(crate) mod listing;
pub(crate) mod missing;
pub(crate) mod replay;
pub(crate) mod resume_file;
pub(crate) mod scan;
pub(crate) mod segment_checks;
pub(crate) mod stream;
pub(crate) mod walk;
