//! Logins, users, permissions and limits.

pub(crate) mod auth;
pub(crate) mod caller;
pub(crate) mod limits;
pub(crate) mod login;
pub(crate) mod oauth2;
pub(crate) mod permissions;
pub(crate) mod rights;
pub(crate) mod sessions;
pub(crate) mod topics;
pub(crate) mod users;
pub(crate) mod verify;
