//! Identities and permission checks.
//!
//! A login yields an [`Identity`], whichever backend accepted it and whichever protocol it used.
//! Every permission check is a [`PermissionCheck`], answered by the identity's [`Authority`].

mod attempts;
mod authority;
mod backlog;
mod cache;
mod identity;
mod internal;
mod owner;
mod recheck;
mod review;

pub(crate) use attempts::LoginTracker;
#[cfg(feature = "auth-http")]
pub(crate) use authority::Lookup;
pub use authority::{Authority, AuthorityKind, PermissionCheck};
pub use cache::PermissionCache;
pub use identity::Identity;
pub use internal::{anonymous_identity, authenticated_identity, offline_identity};
pub(crate) use internal::{certificate_identity, restore_account};
pub use menzil_core::{Right, Subject};
pub use owner::{Denial, Owner};
