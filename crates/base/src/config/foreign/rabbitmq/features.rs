//! Translates the keys of `rabbitmq.conf` that become items of list settings: disabled features,
//! message interceptors, tags and limits.

use super::super::entry::Entries;
use super::Translation;
use crate::config::ConfigError;

/// Keys, the value with which each turns a feature off, and that feature.
#[rustfmt::skip]
const SWITCHES: [(&str, bool, &str); 11] = [
    ("deprecated_features.permit.global_qos", false, "global_qos"),
    ("deprecated_features.permit.queue_master_locator", false, "queue_master_locator"),
    ("deprecated_features.permit.transient_nonexcl_queues", false, "transient_queues"),
    ("exchange_types.local_random.enabled", false, "local_random_exchanges"),
    ("management.disable_basic_auth", true, "basic_auth"),
    ("management.require_auth_for_api_reference", true, "public_api_docs"),
    ("management.restrictions.operator_policy_changes.disabled", true, "operator_policy_changes"),
    ("queue_types.classic.enabled", false, "classic_queues"),
    ("queue_types.quorum.enabled", false, "quorum_queues"),
    ("queue_types.stream.enabled", false, "stream_queues"),
    ("quorum_queue.property_equivalence.relaxed_checks_on_redeclaration", true, "queue_type_check"),
];

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (key, disabling_value, feature) in SWITCHES {
        if entries.take_boolean(key)? == Some(disabling_value) {
            out.push("disabled_features", feature);
        }
    }
    translate_interceptors(entries, out)?;
    translate_tags(entries, out)?;
    translate_limits(entries, out)?;

    if let Some(entry) = entries.take("mqtt.disconnect_on_unauthorized") {
        let response = if entry.parse_boolean()? {
            "close"
        } else {
            "silent"
        };
        out.set_derived("mqtt_acknowledges_denied", true);
        out.set("mqtt_denied_before_5", response, &entry)?;
    }
    Ok(())
}

/// Translates the tags. The node tag by which RabbitMQ places replicas also becomes the zone.
fn translate_tags(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (name, entry) in entries.take_with_prefix("cluster_tags") {
        out.push("cluster_tags", &format!("{name}={}", entry.value));
    }
    let zone_tag = entries.take("quorum_queue.member_placement_tag");
    for (name, entry) in entries.take_with_prefix("node_tags") {
        out.push("node_tags", &format!("{name}={}", entry.value));
        if zone_tag.as_ref().is_some_and(|tag| tag.value == name) {
            let zone = entry.value.replace(char::is_whitespace, "-");
            out.set("cluster_zone", zone.as_str(), &entry)?;
        }
    }
    Ok(())
}

fn translate_limits(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (component, entry) in entries.take_with_prefix("runtime_parameters.limits") {
        // A negative number means no limit.
        if !entry.value.starts_with('-') {
            out.push(
                "parameters_max",
                &format!("{component}={}", entry.parse_number()?),
            );
        }
    }
    for (plugin, protocol) in [
        ("mqtt", "mqtt"),
        ("stream", "stream"),
        ("web_mqtt", "mqtt_ws"),
        ("web_stomp", "stomp_ws"),
    ] {
        let entry = entries.take(&format!("{plugin}.max_connections"));
        if let Some(entry) = entry.filter(|entry| entry.value != "infinity") {
            let item = format!("{protocol}={}", entry.parse_number()?);
            out.push("protocol_connections_max", &item);
        }
    }
    Ok(())
}

/// Translates RabbitMQ's message interceptors into `message_stamps`, which lists the values that
/// the broker adds to messages.
fn translate_interceptors(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (name, stamp) in [("timestamp", "timestamp"), ("routing_node", "node")] {
        let key = format!("message_interceptors.incoming.set_header_{name}.overwrite");
        match entries.take_boolean(&key)? {
            Some(true) => out.push("message_stamps", &format!("{stamp}_overwrite")),
            Some(false) => out.push("message_stamps", stamp),
            None => {}
        }
    }
    if entries.take_boolean("message_interceptors.outgoing.timestamp.enabled")? == Some(true) {
        out.push("message_stamps", "sent_time");
    }
    let key = "mqtt.message_interceptors.incoming.set_client_id_annotation.enabled";
    if entries.take_boolean(key)? == Some(true) {
        out.push("message_stamps", "mqtt_client_id");
    }
    Ok(())
}
