//! Changes to users, their permissions and their limits.
//!
//! Invariant: a user defined in the settings cannot be replaced or deleted here.
//!
//! The built-in `guest` and users from the settings have *implicit permissions*, which apply
//! without an entry in the catalog.

use menzil_base::entropy::entropy;
use menzil_base::password::StoredPassword;
use menzil_core::Pattern;
use menzil_model::Name;

use super::draft::{check_new_name, parse_name};
use super::{CatalogDraft, ChangeError};
use crate::auth::users::GUEST;
use crate::metadata::catalog::{Limits, Permission, TopicPermission, User};

/// How many deletions of users a cluster remembers. A virtual host that had no leader at the time
/// applies them later, by ending those users' MQTT sessions.
const DELETED_USERS_MAX: usize = 100_000;

impl CatalogDraft<'_> {
    /// Creates or updates a user. Returns true if the user is new.
    pub fn put_user(
        &mut self,
        name: &str,
        password: StoredPassword,
        tags: Vec<String>,
    ) -> Result<bool, ChangeError> {
        let user = parse_name("name", name)?;
        let existing = self.user_directory().account(name.as_bytes());
        if existing
            .is_some_and(|existing| existing.password() == password && existing.tags() == tags)
        {
            return Ok(false);
        }

        let is_new = existing.is_none();
        self.check_user_modifiable(name)?;
        if is_new {
            check_new_name("name", name)?;
            // Clear entries left by a user of the same name who was removed from the settings.
            self.remove_user_entries(name);
        }

        // The serial identifies the password, so it stays the same unless the password changes.
        let fresh_serial = random_serial();
        let serial = match self.catalog.users.get([name]) {
            Some(existing) if existing.password == password => existing.serial,
            _ => fresh_serial,
        };
        self.catalog.users.set(
            [user],
            User {
                password,
                serial,
                tags,
            },
        );
        Ok(is_new)
    }

    /// Checks a new password against `password_bytes_min` and `password_pattern`. The texts are
    /// RabbitMQ's.
    pub fn check_password(&self, password: &str) -> Result<(), String> {
        let bytes_min = self.settings.password_bytes_min;
        let pattern = &self.settings.password_pattern;
        if password.len() < bytes_min {
            return Err(format!("minimum required password length is {bytes_min}"));
        }
        if !pattern.is_empty() && !Pattern::stored(pattern.as_bytes()).is_match(password.as_bytes())
        {
            let reason = "provided password does not match the validator regular expression";
            return Err(reason.to_owned());
        }
        Ok(())
    }

    /// Deletes a user with their permissions and limits. The user's connections are closed.
    pub fn delete_user(&mut self, name: &str) -> Result<(), ChangeError> {
        let user = self.existing_user_name(name)?;
        self.check_user_modifiable(name)?;
        self.remove_user_entries(name);
        // Without this entry, the name would get its implicit permissions back.
        if name == GUEST || self.settings.is_mqtt_anonymous_user(name.as_bytes()) {
            self.catalog.deleted_default_users.set([user], ());
        }
        Ok(())
    }

    /// Gives this change's deletions a number above all earlier ones. The number is at least the
    /// current time, so that it also grows after a forced recovery from an older catalog.
    pub(super) fn assign_deletion_number(&mut self, now_ms: u64) {
        let users: Vec<Name> = self
            .catalog
            .users_being_deleted()
            .into_iter()
            .cloned()
            .collect();
        if users.is_empty() {
            return;
        }

        let deleted = &mut self.catalog.deleted_users;
        let mut earlier: Vec<_> = deleted
            .iter()
            .map(|([user], number)| (*number, user.clone()))
            .collect();
        earlier.sort_unstable();
        let number = earlier.last().map_or(0, |(last, _)| last + 1).max(now_ms);
        let excess = (earlier.len() + users.len()).saturating_sub(DELETED_USERS_MAX);
        for (_, user) in earlier.into_iter().take(excess) {
            deleted.remove([user]);
        }
        for user in users {
            deleted.set([user], number);
        }
    }

    /// Fails if the settings define the user, who then cannot be changed in the catalog.
    pub fn check_user_modifiable(&self, name: &str) -> Result<(), String> {
        if self.configured_users.overrides_catalog(name.as_bytes()) {
            return Err(format!(
                "name: the user {name:?} is defined in the settings: change it there, or use \
                 another name"
            ));
        }
        Ok(())
    }

    fn remove_user_entries(&mut self, name: &str) {
        self.catalog.users.remove([name]);
        self.catalog.user_limits.remove([name]);
        self.catalog.permissions.remove_prefix(name.as_bytes());
        self.catalog
            .topic_permissions
            .remove_prefix(name.as_bytes());
    }

    /// Sets a user's permissions in a virtual host. Returns true if the user had none there.
    pub fn set_permission(
        &mut self,
        user: &str,
        vhost: &str,
        permission: Permission,
    ) -> Result<bool, ChangeError> {
        let key = [self.existing_user_name(user)?, self.vhost_name(vhost)?];
        permission.check()?;
        let existing = self
            .user_directory()
            .permission(user.as_bytes(), vhost.as_bytes());
        let is_new = existing.is_none();
        if existing != Some(&permission) {
            self.catalog.permissions.set(key, Some(permission));
        }
        Ok(is_new)
    }

    pub fn clear_permission(&mut self, user: &str, vhost: &str) -> Result<(), ChangeError> {
        let key = [self.existing_user_name(user)?, self.vhost_name(vhost)?];
        let has_permission = |draft: &Self| {
            draft
                .user_directory()
                .permission(user.as_bytes(), vhost.as_bytes())
                .is_some()
        };
        if !has_permission(self) {
            return Err(ChangeError::NotFound);
        }
        self.catalog.permissions.remove([user, vhost]);
        // An implicit permission remains, unless an empty entry revokes it.
        if has_permission(self) {
            self.catalog.permissions.set(key, None);
        }
        Ok(())
    }

    /// Sets a topic permission. Returns true if the user had none on the exchange, which need not
    /// exist yet.
    pub fn set_topic_permission(
        &mut self,
        [user, vhost, exchange]: [&str; 3],
        permission: TopicPermission,
    ) -> Result<bool, ChangeError> {
        let exchange = if exchange.is_empty() {
            Name::empty()
        } else {
            parse_name("exchange", exchange)?
        };
        let key = [
            self.existing_user_name(user)?,
            self.vhost_name(vhost)?,
            exchange,
        ];
        permission.write.check("write")?;
        permission.read.check("read")?;
        Ok(self.catalog.topic_permissions.set(key, permission))
    }

    pub fn change_user_limits(
        &mut self,
        user: &str,
        change: impl FnOnce(&mut Limits),
    ) -> Result<(), ChangeError> {
        let key = [self.existing_user_name(user)?];
        let mut limits = self
            .catalog
            .user_limits
            .get([user])
            .cloned()
            .unwrap_or_default();
        change(&mut limits);
        limits.check(&[Limits::CONNECTIONS, Limits::CHANNELS])?;
        if limits.0.is_empty() {
            self.catalog.user_limits.remove(key);
        } else {
            self.catalog.user_limits.set(key, limits);
        }
        Ok(())
    }

    /// Converts the name of a user to a `Name`. Fails if there is no such user.
    fn existing_user_name(&self, name: &str) -> Result<Name, ChangeError> {
        match self.user_directory().account(name.as_bytes()) {
            Some(_) => Ok(Name::truncated_from(name.as_bytes())),
            None => Err(ChangeError::UserNotFound(name.to_owned())),
        }
    }
}

fn random_serial() -> [u8; 8] {
    let bytes = entropy().to_le_bytes();
    bytes.first_chunk().copied().unwrap_or_default()
}
