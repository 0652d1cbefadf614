//! The reasons for which one member refuses another.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::hello::Version;

/// Why a node is refused. Its text names the reason and the fix, and suits both sides' logs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Refusal {
    /// The node was removed from the cluster.
    Removed,
    /// Another process with the same node ID is running.
    Copy,
    /// The node has run from a newer state of its data directory.
    OldCopy,
    /// The nodes have no protocol version in common.
    Incompatible {
        /// The refused node's version.
        node: Version,
        /// The refusing member's version.
        member: Version,
    },
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const FIX: &str =
            "to add a node, start it with an empty data directory and a new join token";
        match self {
            Self::Removed => write!(f, "the node was removed from the cluster; {FIX}"),
            Self::Copy => write!(
                f,
                "the node's data directory is a copy of that of a running member; {FIX}"
            ),
            Self::OldCopy => write!(
                f,
                "the node's data directory is an old copy: the same member has since run from \
                 another directory; {FIX}"
            ),
            Self::Incompatible { node, member } => write!(
                f,
                "the node's version {node} is incompatible with the member's version {member}; \
                 install the release that the other members run"
            ),
        }
    }
}

impl std::error::Error for Refusal {}
