//! Ownership of and access to MQTT sessions. Invariant: both also apply while the client is
//! offline.

pub mod anonymous;
pub mod authorization;
pub mod bridges;
pub mod cleared_passwords;
pub mod import;
pub mod permissions;
pub(crate) mod retained;
pub mod review;

use menzil_base::config::{Listener, Settings};
use menzil_core::SessionSettings;
use menzil_model::Name;

pub use crate::auth::topic_rules::{TopicAccess, TopicRules};

/// The MQTT session settings that a shard needs.
pub(crate) fn session_settings(settings: &Settings) -> SessionSettings {
    let listeners = settings.listeners().unwrap_or_default();
    SessionSettings {
        exchange: settings.mqtt_exchange.clone(),
        other_exchanges: listeners
            .iter()
            .filter_map(|listener| exchange_override(settings, listener))
            .collect(),
        sender_headers: settings.mqtt_sender_headers,
        translation: settings.topic_translation(),
        messages_max: settings.mqtt_session_messages_max,
        bytes_max: settings.mqtt_session_bytes_max.0,
        limit: settings.mqtt_session_limit.into(),
        receive_max: settings.mqtt_receive_max,
        subscriptions_max: settings.mqtt_subscriptions_max,
        retained_max: settings.mqtt_retained_max,
        retained_bytes_max: settings.mqtt_retained_bytes_max.0,
        expiry_max: settings.mqtt_session_expiry_max,
        queue_qos0: settings.mqtt_queue_qos0,
        shared_strategy: settings.mqtt_shared_strategy.into(),
    }
}

/// The listener's MQTT exchange, if it differs from the global one.
pub fn exchange_override(common: &Settings, listener: &Listener) -> Option<Name> {
    let exchange = &listener.settings.mqtt_exchange;
    (*exchange != common.mqtt_exchange).then(|| Name::truncated_from(exchange.as_bytes()))
}
