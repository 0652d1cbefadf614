//! MQTT sessions, retained messages, and publishing and subscribing over HTTP.

mod mqtt_client;
pub(crate) mod mqtt_import;
pub(crate) mod mqtt_publish;
pub(crate) mod mqtt_retained;
pub(crate) mod mqtt_sessions;
pub(crate) mod mqtt_subscriptions;
pub(crate) mod mqtt_tree;
pub(crate) mod retained_payloads;
