//! Authentication and permission checks.

pub mod access;
pub mod backends;
pub mod login;
pub mod owners;
pub mod sessions;
pub(crate) mod topic_rules;
pub mod users;
pub mod voucher;
