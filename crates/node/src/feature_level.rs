//! The feature levels of a cluster, named after the releases that introduced them.
//!
//! A feature level is a version of the cluster protocol that every member speaks. A node checks
//! [`crate::driver::Node::has_feature_level`] before it stores or sends anything that an earlier
//! release cannot read.

/// Every member runs release 0.3.0 or later.
pub const RELEASE_0_3: u32 = 2;

/// Every member runs release 0.4.0 or later.
pub const RELEASE_0_4: u32 = 3;
