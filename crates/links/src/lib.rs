//! Shovels, federation and MQTT bridges: links that move messages between brokers (ADR 0033).
//!
//! ```text
//! parameters, policies, settings → plan → supervisor → task → pump: source → window → destination
//! ```
//!
//! Invariant: unless its `ack-mode` says otherwise, a link acknowledges a message at its source only
//! after the destination has confirmed it.
#![expect(missing_docs, reason = "internal crate")]
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "links use few of the methods and field types"
)]

mod bridge;
mod end;
mod federation;
mod headers;
mod keys;
mod pace;
mod plan;
mod pump;
mod rewrite;
mod settings;
mod shovel;
mod spec;
mod status;
mod supervisor;
mod task;
mod upstream;
mod uri;
mod window;

use menzil_model::Name;
use menzil_node::catalog::link::{SHOVEL, UPSTREAM};
use serde_json::Value;

pub use settings::{StaticLink, static_links};
pub use status::{Family, Key, Kind, Link, State, Status};
pub use supervisor::Links;

/// Checks the value of a parameter for which [`menzil_node::catalog::link::is_link`] holds. Returns
/// the virtual hosts of its local ends.
pub fn check([vhost, component, name]: [&str; 3], value: &Value) -> Result<Vec<Name>, String> {
    let uris = match component {
        SHOVEL => {
            let spec = shovel::read(value, &shovel::Origin::default())?;
            [spec.source_uris, spec.destination_uris].concat()
        }
        UPSTREAM => upstream::Upstream::read(value, vhost)?.uris().to_vec(),
        _ if name == "all" => {
            return Err("name: the set all is predefined: choose another name".to_owned());
        }
        _ => upstream::read_set(value).map(|_| Vec::new())?,
    };
    let local = uris
        .into_iter()
        .filter(|uri| uri.protocol == uri::Protocol::Local);
    Ok(local.map(|uri| uri.vhost).collect())
}
