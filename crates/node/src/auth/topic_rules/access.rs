//! The access to MQTT messages of users who are not connected as MQTT clients.

use std::sync::Arc;

use menzil_base::config::Settings;
use menzil_core::{TopicRights, Translation};
use menzil_model::Name;
use parking_lot::Mutex;

use super::TopicRules;

/// The client identifier for a user who has none. A wildcard cannot be substituted, so a rule with
/// `{client_id}` allows nothing, and a denying one applies to every identifier.
const NO_CLIENT_ID: &[u8] = b"+";
/// The scope of the listeners that have no rules of their own.
const COMMON_SCOPE: &[u8] = b"";

/// The topic rules, and how topics map to topic permissions.
pub struct TopicAccess {
    /// The node shares this value, and a reload replaces it.
    pub(crate) rules: Arc<Mutex<Option<Arc<TopicRules>>>>,
    pub(crate) exchange: Name,
    translation: Translation,
}

impl TopicAccess {
    pub(crate) fn new(settings: &Settings) -> Self {
        Self {
            rules: Arc::default(),
            exchange: Name::truncated_from(settings.mqtt_exchange.as_bytes()),
            translation: settings.topic_translation(),
        }
    }

    pub(crate) fn has_rules(&self) -> bool {
        self.rules.lock().is_some()
    }

    /// What the common topic rules allow a user; `None` if there are none.
    pub fn user_rights(&self, user: &[u8]) -> Option<TopicRights> {
        let rules = self.rules.lock().clone()?;
        let is_anonymous = false;
        rules.client_rights(COMMON_SCOPE, NO_CLIENT_ID, user, is_anonymous)
    }

    /// The key with which topic permissions are checked for a topic name or a topic filter.
    pub(crate) fn permission_key(&self, topic: &[u8]) -> Vec<u8> {
        let mut key = Vec::new();
        self.translation.write_key(topic, &mut key);
        key
    }
}
