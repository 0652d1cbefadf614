//! The feature levels of a cluster, named after the releases that introduced them.
//!
//! A feature level is a version of the cluster protocol that every member speaks. A node checks
//! [`crate::driver::Node::has_feature_level`] before it stores or sends anything that an earlier
//! release cannot read.

pub use menzil_core::feature_level::{RELEASE_0_3, RELEASE_0_4};
