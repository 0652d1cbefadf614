//! An uncommitted change to the catalog. Invariant: it is applied completely or not at all.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use menzil_base::config::Settings;
use menzil_model::Name;
use serde_json::Value;

use super::CatalogLock;
use crate::auth::users::{UserDirectory, UserTable};
use crate::driver::Node;
use crate::metadata::catalog::audit::Actor;
use crate::metadata::catalog::{CLUSTER_NAME, Catalog};

/// Why a change to the catalog failed.
#[derive(Clone, Debug)]
pub enum ChangeError {
    /// The input is invalid; the text names the field and the fix.
    Invalid(String),
    UserNotFound(String),
    UserExists(String),
    VirtualHostNotFound(String),
    /// The object to remove does not exist.
    NotFound,
    /// That virtual host may not be deleted.
    Protected(String),
    /// The disk is full.
    DiskFull,
    Stopping,
    /// The cluster cannot make the change now, for that reason.
    Unavailable(String),
}

impl fmt::Display for ChangeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Invalid(reason) | Self::Unavailable(reason) => f.write_str(reason),
            Self::UserNotFound(name) => write!(f, "there is no user {name:?}"),
            Self::UserExists(name) => write!(f, "the user {name:?} already exists"),
            Self::VirtualHostNotFound(name) => {
                f.write_str(&crate::metadata::changes::unknown_vhost_text(name))
            }
            Self::NotFound => f.write_str("the object does not exist"),
            Self::Protected(name) => write!(
                f,
                "Refusing to delete virtual host '{name}' because it is protected from deletion"
            ),
            Self::DiskFull => f.write_str("the disk is full: free some space"),
            Self::Stopping => f.write_str("the server is shutting down"),
        }
    }
}

impl From<String> for ChangeError {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

/// Changes the catalog on behalf of the user `actor`. Blocks the thread until the change is on disk
/// and in effect.
pub fn change_catalog<T>(
    node: &Node,
    actor: impl Into<Actor>,
    work: impl FnOnce(&mut CatalogDraft<'_>) -> Result<T, ChangeError>,
) -> Result<T, ChangeError> {
    let lock = CatalogLock::acquire(node, actor);
    lock.check_cluster_lock()?;
    let mut draft = lock.draft();
    let result = work(&mut draft)?;
    lock.commit(draft)?;
    Ok(result)
}

/// A modified copy of the catalog, with the settings that changes are validated against.
pub struct CatalogDraft<'a> {
    pub catalog: Catalog,
    pub settings: &'a Settings,
    /// The users that the settings define.
    pub configured_users: Arc<UserTable>,
    /// The virtual hosts that will exist after the change.
    pub vhosts: BTreeSet<Name>,
}

impl CatalogDraft<'_> {
    pub fn user_directory(&self) -> UserDirectory<'_> {
        UserDirectory {
            table: &self.configured_users,
            catalog: &self.catalog,
        }
    }

    /// The number of entries changed so far.
    pub fn change_count(&mut self) -> usize {
        self.catalog
            .sections()
            .iter()
            .map(|(_, stored)| stored.change_count())
            .sum()
    }

    /// Sets a global parameter. Returns true if it is new.
    pub fn set_global_parameter(&mut self, name: &str, value: Value) -> Result<bool, ChangeError> {
        super::parameters::check_depth(&value)?;
        if name == CLUSTER_NAME {
            // The name is sent in a handshake frame, so its length is limited.
            parse_name(CLUSTER_NAME, value.as_str().unwrap_or_default())?;
        }
        Ok(self
            .catalog
            .global_parameters
            .set([parse_name("name", name)?], value))
    }
}

/// Validates the name of a new user or virtual host. Existing names are not checked.
pub fn check_new_name(field: &str, name: &str) -> Result<(), String> {
    if name.contains(char::is_control) {
        return Err(format!(
            "{field}: {name:?} must not contain control characters"
        ));
    }
    Ok(())
}

pub(super) fn parse_name(field: &str, text: &str) -> Result<Name, String> {
    Name::new(text.as_bytes())
        .filter(|name| !name.is_empty())
        .ok_or_else(|| format!("{field}: it must be a string of 1 to 255 bytes"))
}
