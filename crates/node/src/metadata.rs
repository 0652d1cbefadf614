//! The durable state outside virtual hosts, and the changes to it.

pub mod catalog;
pub mod changes;
pub mod ingest_rules;
