//! The feature levels of a cluster, named after the releases that introduced them.
//!
//! A feature level is a version of the cluster protocol that every member speaks. Each policy key,
//! argument and link key declares the level from which every member applies it.

use std::fmt;

/// The first level, which every release with clusters supports.
pub const RELEASE_0_2: u32 = 1;

/// Every member runs release 0.3.0 or later.
pub const RELEASE_0_3: u32 = 2;

/// Every member runs release 0.4.0 or later.
pub const RELEASE_0_4: u32 = 3;

/// The level of a single node, which supports everything.
pub const UNRESTRICTED: u32 = u32::MAX;

/// A key or an argument that some member of the cluster cannot apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unsupported {
    /// The name of the key or argument.
    pub name: &'static str,
    /// The feature level that it needs.
    pub level: u32,
}

impl Unsupported {
    /// Returns the explanation that follows the name.
    pub(crate) fn reason(self) -> String {
        format!(
            "needs feature level {}: upgrade every node of the cluster",
            self.level
        )
    }
}

impl fmt::Display for Unsupported {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.name, self.reason())
    }
}

/// Fails with the first of the `used` names whose level is above `cluster_level`.
pub fn check(
    mut used: impl Iterator<Item = (&'static str, u32)>,
    cluster_level: u32,
) -> Result<(), Unsupported> {
    match used.find(|(_, level)| *level > cluster_level) {
        Some((name, level)) => Err(Unsupported { name, level }),
        None => Ok(()),
    }
}
