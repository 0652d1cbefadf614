//! The state of the parameters that define shovels and federation upstreams.

use serde::{Deserialize, Serialize};

pub const SHOVEL: &str = "shovel";
pub const UPSTREAM: &str = "federation-upstream";
pub const UPSTREAM_SET: &str = "federation-upstream-set";
/// Links of the settings have no parameter. Their state has these components, and is stored when a
/// shovel first starts, or a bridge is first paused.
pub const STATIC_SHOVEL: &str = "static-shovel";
pub const BRIDGE: &str = "mqtt-bridge";

/// Whether the parameters of a component define links.
pub fn is_link(component: &str) -> bool {
    [SHOVEL, UPSTREAM, UPSTREAM_SET].contains(&component)
}

/// Whether a parameter is paused. One without a state was stored by a release that ran no links.
/// It is paused unless it is a set, whose upstreams are.
pub fn is_paused(component: &str, state: Option<&LinkState>) -> bool {
    let starts_paused = [SHOVEL, UPSTREAM].contains(&component);
    state.map_or(starts_paused, |state| state.is_paused)
}

/// What the catalog keeps beside a link's definition.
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
