//! Changes to the catalog: users, permissions, virtual hosts, limits and parameters.
//!
//! A change is made on a [`CatalogDraft`]. Its differences are one journal record, and take effect once
//! that record is committed (ADR 0019).

mod audit;
mod commit;
mod defaults;
mod details;
mod draft;
mod grant;
mod ingest;
mod links;
mod parameters;
mod placement;
mod trail;
mod users;
mod vhosts;

pub use commit::CatalogLock;
pub(crate) use commit::apply_committed_change;
pub use defaults::check_defaults;
pub(crate) use defaults::{default_operator_policies, has_defaults};
pub use draft::{CatalogDraft, ChangeError, change_catalog, check_new_name};
pub(crate) use grant::serve as serve_turns;
pub use vhosts::{Description, VHOST_LIMITS, delete_vhost};

/// The error text for a virtual host that does not exist.
pub fn unknown_vhost_text(vhost: &str) -> String {
    format!("there is no virtual host {vhost:?}; create it with `menzil ctl add_vhost`")
}
