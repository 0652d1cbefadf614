//! Publishes, reads, captures and replays messages.

pub(crate) mod backlogs;
pub(crate) mod capture;
mod cause;
pub(crate) mod dead_letters;
pub(crate) mod delays;
pub(crate) mod export;
pub(crate) mod import;
pub(crate) mod message_filter;
pub(crate) mod messages;
pub(crate) mod payload;
pub(crate) mod peek;
mod position;
pub(crate) mod properties;
pub(crate) mod replay;
pub(crate) mod scan;
mod selection;
pub(crate) mod traces;
pub(crate) mod transfer;
