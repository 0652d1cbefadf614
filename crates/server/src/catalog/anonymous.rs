//! Whether a user's permissions and limits apply to anonymous MQTT clients.
//!
//! In version 0.1.0 the user `anonymous` restricted them by default. An upgrade must not lift such
//! a restriction, so that user still does unless its entries were made by a later version.

use super::Catalog;
use crate::config::Settings;

/// The name under which anonymous clients are listed, unless `mqtt_anonymous_user` is set.
pub(crate) const ANONYMOUS: &str = "anonymous";

impl Catalog {
    /// Whether anonymous clients that are listed under this name have that user's permissions.
    pub(crate) fn restricts_anonymous(&self, settings: &Settings, user: &[u8]) -> bool {
        settings.is_mqtt_anonymous_user(user)
            || user == ANONYMOUS.as_bytes()
                && self.anonymous_apart.iter().next().is_none()
                && self.mentions_anonymous()
    }

    /// Records that the first entry for the user `anonymous` is made by this version.
    pub(super) fn mark_new_anonymous_user(&mut self, before: &Self) {
        if self.mentions_anonymous() && !before.mentions_anonymous() {
            self.anonymous_apart.set([], ());
        }
    }

    fn mentions_anonymous(&self) -> bool {
        let name = ANONYMOUS.as_bytes();
        self.users.get([name]).is_some()
            || self.retired.get([name]).is_some()
            || self.user_limits.get([name]).is_some()
            || self.permissions.under(name).next().is_some()
            || self.topic_permissions.under(name).next().is_some()
    }
}
