//! The first message in each direction between members, in JSON.
//!
//! Every release must be able to read these, or it could not report an incompatible version.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::credentials::Peer;
use crate::lane::Lane;
use crate::refusal::Refusal;

/// The oldest and the newest version of the cluster protocol that this build speaks.
const PROTOCOL_MIN: u32 = 1;
const PROTOCOL_MAX: u32 = 3;

/// A release, and the versions of the cluster protocol that it speaks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The release number, such as `0.2.0`.
    pub release: String,
    /// The oldest protocol version.
    pub protocol_min: u32,
    /// The newest protocol version.
    pub protocol_max: u32,
}

impl Version {
    /// Returns the version of this build.
    ///
    /// In debug builds, `MENZIL_TEST_CLUSTER_PROTOCOL=MIN-MAX` replaces the range.
    /// `MENZIL_TEST_CLUSTER_RELEASE` replaces the release, which affects no format.
    pub fn current() -> Self {
        let (protocol_min, protocol_max) =
            range_for_tests().unwrap_or((PROTOCOL_MIN, PROTOCOL_MAX));
        Self {
            release: std::env::var("MENZIL_TEST_CLUSTER_RELEASE")
                .unwrap_or_else(|_| env!("CARGO_PKG_VERSION").to_owned()),
            protocol_min,
            protocol_max,
        }
    }

    pub(crate) fn is_compatible(&self, other: &Self) -> bool {
        self.protocol_min <= other.protocol_max && other.protocol_min <= self.protocol_max
    }
}

fn range_for_tests() -> Option<(u32, u32)> {
    if !cfg!(debug_assertions) {
        return None;
    }
    let range = std::env::var("MENZIL_TEST_CLUSTER_PROTOCOL").ok()?;
    let (min, max) = range.split_once('-')?;
    Some((min.parse().ok()?, max.parse().ok()?))
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            release,
            protocol_min,
            protocol_max,
        } = self;
        write!(
            f,
            "{release} (cluster protocol {protocol_min} to {protocol_max})"
        )
    }
}

/// Identifies one process of a node, to tell a restart from a copied data directory.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Boot {
    /// A random number that each process chooses.
    pub(crate) id: u64,
    /// How often the data directory has been started.
    pub(crate) starts: u64,
}

/// A node's description of itself.
#[derive(Serialize, Deserialize)]
pub(crate) struct Hello {
    pub(crate) peer: Peer,
    pub(crate) version: Version,
    pub(crate) boot: Boot,
    pub(crate) uptime_ms: u64,
}

/// What a connection is for. It is sent with the connecting side's hello.
#[derive(Serialize, Deserialize)]
pub(crate) enum Purpose {
    Lane(Lane),
    Service(String),
    /// The connection only asks which process listens at this address.
    Probe,
}

/// The accepting side's answer to a hello.
#[derive(Serialize, Deserialize)]
pub(crate) enum Verdict {
    Accepted(Hello),
    Refused { refusal: Refusal, uptime_ms: u64 },
    UnknownService,
}
