//! The state of the parameters that define shovels and federation upstreams.

use serde::{Deserialize, Serialize};

pub const SHOVEL: &str = "shovel";
pub const UPSTREAM: &str = "federation-upstream";
pub const UPSTREAM_SET: &str = "federation-upstream-set";
/// Links of the settings have no parameter. Their state has these components, and exists while they
/// are paused.
pub const STATIC_SHOVEL: &str = "static-shovel";
pub const BRIDGE: &str = "mqtt-bridge";

/// Whether the parameters of a component define links.
pub fn is_link(component: &str) -> bool {
    [SHOVEL, UPSTREAM, UPSTREAM_SET].contains(&component)
}

/// A definition without one was stored by a release that ran no links, and is paused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkState {
    /// Random. It distinguishes this link's queues on a remote broker from those of other sites.
    pub id: u32,
    /// The user whose permissions the local ends have. Without one they are unrestricted.
    pub creator: Option<String>,
    pub is_paused: bool,
    /// False while it has always been paused: its queues may then belong to another broker.
    pub has_run: bool,
}
