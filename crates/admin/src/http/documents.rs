//! Ingest rules, and the collections of documents that they fill.

pub(crate) mod collections;
pub(crate) mod ingest_preview;
pub(crate) mod ingest_rules;
