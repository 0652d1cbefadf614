//! A combined view of the users in the settings and those in the catalog.
//!
//! Invariant: the settings take precedence for the users that they define. `guest` exists until the
//! catalog replaces or deletes it. The users from the settings and `guest` have *implicit*
//! permissions: full access to the virtual hosts from the settings, unless the catalog has an entry
//! for that user and virtual host.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use menzil_base::password::HashMemory;
use menzil_base::password::{Hashing, StoredPassword};
use menzil_base::{Secret, config};

use super::files::FileUser;
use super::{GUEST, UserTable};
use crate::metadata::catalog::{self, Catalog, Permission};

/// A view of all users, from the settings and the catalog.
#[derive(Clone, Copy)]
pub struct UserDirectory<'a> {
    pub(crate) table: &'a UserTable,
    pub catalog: &'a Catalog,
}

/// A user, with the source that defines it.
#[derive(Clone, Copy)]
pub enum Account<'a> {
    Guest,
    Settings(&'a config::User),
    PasswordFile(&'a FileUser),
    Catalog(&'a catalog::User),
}

impl<'a> UserDirectory<'a> {
    pub fn account(self, user: &[u8]) -> Option<Account<'a>> {
        if self.table.overrides_catalog(user) {
            return self.table.account(user);
        }
        let stored = self.catalog.users.get([user]).map(Account::Catalog);
        stored.or_else(|| self.is_default_guest(user).then_some(Account::Guest))
    }

    /// All users, sorted by name.
    pub fn accounts(self) -> impl Iterator<Item = (&'a [u8], Account<'a>)> {
        let stored = self.catalog.users.iter().map(|([name], _)| name.as_bytes());
        let names: BTreeSet<_> = stored
            .chain(self.table.names())
            .chain([GUEST.as_bytes()])
            .collect();
        names
            .into_iter()
            .filter_map(move |name| Some((name, self.account(name)?)))
    }

    /// A user's permissions in a virtual host; `None` if the user has no access to it.
    pub fn permission(self, user: &[u8], vhost: &[u8]) -> Option<&'a Permission> {
        // An unknown user has no permissions.
        self.account(user)?;
        match self.catalog.permissions.get([user, vhost]) {
            // An entry of `None` records that the permissions were cleared.
            Some(permission) => permission.as_ref(),
            None if self.has_implicit_permissions(user) => self.implicit_permission(vhost),
            None => None,
        }
    }

    /// The permissions of anonymous clients mapped to `user`, even if no such user exists.
    pub(crate) fn anonymous_permission(self, user: &[u8], vhost: &[u8]) -> Option<&'a Permission> {
        if self.account(user).is_some() || self.catalog.deleted_default_users.get([user]).is_some()
        {
            return self.permission(user, vhost);
        }
        self.implicit_permission(vhost)
    }

    /// Whether the user has implicit permissions that the catalog does not list.
    pub fn has_implicit_permissions(self, user: &[u8]) -> bool {
        self.table.overrides_catalog(user) || self.is_default_guest(user)
    }

    /// Returns full permissions for a virtual host from the settings, and `None` for one that was
    /// added at run time.
    fn implicit_permission(self, vhost: &[u8]) -> Option<&'a Permission> {
        static FULL_ACCESS: LazyLock<Permission> = LazyLock::new(Permission::full_access);
        (!self.catalog.vhost(vhost).is_added).then_some(&FULL_ACCESS)
    }

    /// Whether this is the built-in `guest`, and the catalog has not replaced or deleted it.
    fn is_default_guest(self, user: &[u8]) -> bool {
        user == GUEST.as_bytes() && self.catalog.deleted_default_users.get([user]).is_none()
    }

    /// Whether the password is correct for this user on the listener named `scope`.
    pub(super) fn is_password_correct(
        self,
        user: &[u8],
        scope: &[u8],
        password: &Secret,
        memory: &mut HashMemory,
    ) -> bool {
        let mut has_computed_slow_hash = false;
        let is_correct = match self.account(user) {
            None => false,
            Some(Account::PasswordFile(_)) => {
                let login = self.table.login(user, scope);
                let hash = login.and_then(|login| login.password.as_ref());
                hash.is_some_and(|hash| hash.matches(password, memory))
            }
            Some(account) => {
                let stored = account.password();
                has_computed_slow_hash = stored.hashing() == Hashing::Argon2id;
                stored.matches(password, memory)
            }
        };

        // A fast refusal would reveal whether the user exists.
        if !is_correct && !has_computed_slow_hash {
            std::hint::black_box(self.table.unknown_user_hash.matches(password, memory));
        }
        is_correct
    }
}

impl<'a> Account<'a> {
    pub fn tags(self) -> Vec<String> {
        match self {
            Self::Guest => vec!["administrator".to_owned()],
            Self::Settings(user) => user.tags.clone(),
            Self::Catalog(user) => user.tags.clone(),
            Self::PasswordFile(_) => Vec::new(),
        }
    }

    /// The stored password. Mosquitto hashes are omitted, because definitions cannot represent
    /// them.
    pub fn password(self) -> StoredPassword {
        match self {
            Self::Guest => StoredPassword::guest_default(),
            Self::Settings(user) => StoredPassword::Argon2id(user.password_hash.clone()),
            Self::Catalog(user) => user.password.clone(),
            Self::PasswordFile(_) => StoredPassword::None,
        }
    }

    pub fn is_mqtt_only(self) -> bool {
        matches!(
            self,
            Self::PasswordFile(_)
                | Self::Settings(config::User {
                    mqtt_only: true,
                    ..
                })
        )
    }

    /// Bytes that change whenever the user's password changes.
    pub(super) fn fingerprint_input(self) -> [&'a [u8]; 2] {
        match self {
            Self::Guest => [&[], &[]],
            Self::PasswordFile(user) => [&user.fingerprint_input, &[]],
            Self::Catalog(user) => [&user.serial, &[]],
            Self::Settings(user) => {
                let keys = user.scram_sha_256.as_ref();
                [
                    user.password_hash.as_bytes(),
                    keys.map_or(&[], |keys| &keys.0.stored_key),
                ]
            }
        }
    }
}
