//! MQTT sessions and retained messages.

pub(crate) mod mqtt_import;
pub(crate) mod mqtt_retained;
pub(crate) mod mqtt_sessions;
pub(crate) mod retained_payloads;
