//! The `default_` settings, which give an empty data directory its first user and virtual host.

use super::Settings;
use super::constraints::SettingError;
use crate::Secret;
use crate::password::{PasswordHash, StoredPassword};

impl Settings {
    /// Whether the `default_` settings ask for anything but the built-in `guest`.
    pub fn has_default_user(&self) -> bool {
        let defaults = Self::default();
        self.default_user != defaults.default_user
            || self.default_pass != defaults.default_pass
            || self.default_vhost != defaults.default_vhost
            || self.default_user_tags != defaults.default_user_tags
            || self.default_permissions != defaults.default_permissions
    }

    /// Hashes `default_pass`, unless it is already a hash. Hashing is slow.
    pub fn default_password(&self) -> Result<StoredPassword, String> {
        match PasswordHash::try_from(self.default_pass.clone()) {
            Ok(hash) => Ok(StoredPassword::Argon2id(hash)),
            Err(_) => StoredPassword::from_password(
                &Secret::new(&*self.default_pass),
                self.password_hashing,
            ),
        }
    }

    /// `default_pass` for printing: its hash, unless it is the well-known default.
    pub(super) fn printable_default_pass(&self) -> String {
        let text = &self.default_pass;
        if text.is_empty() || text == "guest" || PasswordHash::try_from(text.clone()).is_ok() {
            return text.clone();
        }
        let hash = PasswordHash::of(&Secret::new(text.as_str()));
        hash.map_or_default(String::from)
    }

    /// Checks the default user's name, virtual host and number of permission patterns.
    pub(super) fn check_default_user(&self) -> Result<(), SettingError> {
        for (key, name) in [
            ("default_user", &self.default_user),
            ("default_vhost", &self.default_vhost),
        ] {
            if name.len() > menzil_model::Name::BYTES_MAX || name.contains(char::is_control) {
                let message =
                    format!("{key} must be at most 255 bytes, without control characters");
                return Err(SettingError::new(key, message));
            }
        }
        if self.default_permissions.len() != 3 {
            let message = "default_permissions must be three patterns: configure, write and read";
            return Err(SettingError::new("default_permissions", message));
        }
        Ok(())
    }
}
