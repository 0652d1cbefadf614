//! Stores objects in an S3-compatible bucket or in a directory. This crate is internal.
