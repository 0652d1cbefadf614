//! Shovels, federation and MQTT bridges: links that move messages between brokers (ADR 0033).
//!
//! ```text
//! parameters, policies, settings → plan → supervisor → task → pump: source → window → destination
//! ```
//!
//! Invariant: unless its `ack-mode` says otherwise, a link acknowledges a message at its source only
//! after the destination has confirmed it.
//!
//! This crate is internal, and has no stable interface.
#![expect(missing_docs, reason = "internal crate")]
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "links use few of the methods and field types"
)]

mod bridge;
mod cause;
mod end;
mod endpoints;
mod federation;
mod headers;
mod history;
mod keys;
mod leadership;
mod memory;
mod namesake;
mod pace;
mod permit;
mod plan;
mod pump;
mod restrictions;
mod rewrite;
mod settings;
mod shovel;
mod sources;
mod spec;
mod status;
mod summary;
mod supervisor;
mod task;
mod upstream;
mod uri;
mod webhook;
mod window;

use menzil_node::metadata::catalog::link::{SHOVEL, UPSTREAM};
use serde_json::Value;

pub use cause::ErrorCause;
pub use endpoints::{Endpoint, Endpoints};
pub use history::StateChange;
pub use keys::levels::check_key_levels;
pub use permit::authorize_definition;
pub use pump::LOCK_QUEUE_PREFIX;
pub use settings::{StaticLink, static_links};
pub use shovel::is_protected;
pub use status::{BridgeObstacle, Family, Kind, Link, LinkKey, State, Status};
pub use summary::describe_link_record;
pub use supervisor::Links;
pub use upstream::upstream_uri;

/// Validates the runtime parameter that defines a shovel, a federation upstream or an upstream set.
pub fn validate_definition(
    [vhost, component, name]: [&str; 3],
    value: &Value,
) -> Result<(), String> {
    match component {
        SHOVEL => shovel::parse_definition(value, &shovel::ShovelContext::default()).map(drop),
        UPSTREAM => upstream::Upstream::parse(value, vhost).map(drop),
        // The only remaining component is that of upstream sets.
        _ if name == "all" => {
            Err("name: the set all is predefined: choose another name".to_owned())
        }
        _ => upstream::parse_upstream_set(value).map(drop),
    }
}
