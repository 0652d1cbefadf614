//! What a node writes to disk: facts in the journal, paged messages and its clock.

pub mod commit_log;
pub mod null_log;
pub mod pager;
pub(crate) mod stored_clock;
