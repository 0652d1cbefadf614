//! The listeners of a configuration: the built-in ones and the `[mqtt_listeners.NAME]` tables.
//!
//! A table sets its address, transport, TLS and connection limit. Its other keys override the
//! settings of the same name with the prefix `mqtt_`; omitted keys inherit them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use toml::{Table, Value};

use super::protocols::{LISTENERS, built_in_listener};
use super::rules::{Rule, rule_for_setting};
use super::{Address, Protocol, Settings};

/// A Unix socket buffers fewer than 300 small writes. A client that has more to acknowledge could block
/// in a write, while the server waits for it to read.
const UNIX_IN_FLIGHT_MAX: u16 = 100;

/// One listener, with the settings that apply to it.
#[derive(Clone, Debug)]
pub struct Listener {
    /// The setting that defines it, such as `mqtt`, `http_tls` or `mqtt_listeners.NAME`.
    pub name: String,
    pub address: Address,
    pub protocol: Protocol,
    pub is_tls: bool,
    /// The settings for this listener. They omit the settings that are read only at the top level,
    /// such as `users` and `mqtt_topics`.
    pub settings: Settings,
    /// Identifies a listener with its own users, access rules or topics. It is the `NAME` of the
    /// listener's table, if that table sets a mount point or a password, ACL or dynamic security
    /// file. Otherwise the scope is empty, and the top-level files apply.
    pub scope: String,
    /// The prefix that is added to the topics of the listener's clients.
    pub mount_point: String,
}

impl Listener {
    /// Returns the flag or setting that changes this listener's address, for error messages.
    pub fn address_option(&self) -> String {
        let name = &self.name;
        match built_in_listener(name) {
            Some(listener) if listener.has_flag => {
                let flag = name.replace('_', "-");
                let variable = name.to_ascii_uppercase();
                format!("--{flag} ADDR or MENZIL_{variable}")
            }
            Some(_) => format!("--set {name}=ADDR"),
            None => format!("address in [{name}]"),
        }
    }
}

impl Settings {
    /// All listeners, including those that are off.
    pub fn listeners(&self) -> Result<Vec<Listener>, String> {
        // Each listener gets a copy of the settings. The copy has no listener tables, and none of
        // the settings that depend on them, so that `listener_from_table` can validate it alone.
        let common = Self {
            users: BTreeMap::new(),
            mqtt_listeners: BTreeMap::new(),
            mqtt_topics: Vec::new(),
            proxy_listeners: Vec::new(),
            tls_client_optional: Vec::new(),
            tls_client_crl: PathBuf::new(),
            tls_listeners: BTreeMap::new(),
            ..self.clone()
        };
        let built_in = LISTENERS.iter().map(|listener| {
            Ok(Listener {
                name: listener.setting.to_owned(),
                address: (listener.address)(self).clone(),
                protocol: listener.protocol,
                is_tls: listener.is_tls,
                settings: common.clone(),
                scope: String::new(),
                mount_point: String::new(),
            })
        });
        let additional = self.mqtt_listeners.iter().map(|(name, table)| {
            let name = format!("mqtt_listeners.{name}");
            listener_from_table(&common, &name, table).map_err(|what| format!("{name}: {what}"))
        });
        built_in.chain(additional).collect()
    }

    /// The listeners that have a mount point or files of their own.
    #[doc(hidden)]
    pub fn scoped_listeners(&self) -> Result<Vec<Listener>, String> {
        let mut listeners = self.listeners()?;
        listeners.retain(|listener| !listener.scope.is_empty());
        Ok(listeners)
    }

    /// Whether `mqtt_anonymous_user` names that user, on any listener.
    pub fn is_mqtt_anonymous_user(&self, name: &[u8]) -> bool {
        let mut anonymous_users = self
            .mqtt_listeners
            .values()
            .filter_map(|table| table.get("anonymous_user")?.as_str())
            .chain([self.mqtt_anonymous_user.as_str()]);
        !name.is_empty() && anonymous_users.any(|user| user.as_bytes() == name)
    }

    /// Whether `mqtt_certificate_any_user` is set, on any listener.
    pub fn has_certificate_any_user(&self) -> bool {
        let is_set =
            |table: &Table| table.get("certificate_any_user") == Some(&Value::Boolean(true));
        self.mqtt_certificate_any_user || self.mqtt_listeners.values().any(is_set)
    }
}

/// Builds the listener of an `[mqtt_listeners.NAME]` table, whose keys override `common`.
fn listener_from_table(common: &Settings, name: &str, table: &Table) -> Result<Listener, String> {
    // A table that was translated from another broker's file has not been checked yet.
    for key in table.keys() {
        rule_for_key(key).map_err(|advice| format!("{key}: {advice}"))?;
    }
    let mut merged = Table::try_from(common).map_err(|error| error.to_string())?;
    merged.extend(
        table
            .iter()
            .filter_map(|(key, value)| Some((overridden_setting(key)?, value.clone()))),
    );
    let mut settings = Settings::from_table(merged).map_err(|error| error.message().to_owned())?;
    settings.check().map_err(|error| error.message)?;

    let text = |key| table.get(key).and_then(Value::as_str).unwrap_or_default();
    check_mount_point(text("mount_point")).map_err(|what| format!("mount_point: {what}"))?;
    let is_scoped = table.contains_key("mount_point")
        || ACCESS_FILES.iter().any(|key| table.contains_key(*key));
    let scope = if is_scoped {
        name.strip_prefix("mqtt_listeners.")
    } else {
        None
    };
    let address = Address::parse_with_socket_path(text("address"))?;
    if address.socket_path().is_some() {
        settings.mqtt_in_flight_max = settings.mqtt_in_flight_max.min(UNIX_IN_FLIGHT_MAX);
    }
    Ok(Listener {
        name: name.to_owned(),
        scope: scope.unwrap_or_default().to_owned(),
        mount_point: text("mount_point").to_owned(),
        address,
        protocol: if text("transport") == "websocket" {
            Protocol::MqttWs
        } else {
            Protocol::Mqtt
        },
        is_tls: has_tls(table),
        settings,
    })
}

/// Checks that a mount point does not turn topics into filters, `$SYS` topics or shared
/// subscriptions.
pub(super) fn check_mount_point(text: &str) -> Result<(), &'static str> {
    if text.starts_with('$') || text.contains(['+', '#']) {
        return Err("write the start of a topic, such as tenant/, without +, # or a leading $");
    }
    Ok(())
}

/// Whether an `[mqtt_listeners.NAME]` table turns TLS on.
pub(super) fn has_tls(table: &Table) -> bool {
    table.get("tls").and_then(Value::as_bool) == Some(true)
}

/// Whether an `[mqtt_listeners.NAME]` table turns its listener off.
pub(super) fn is_off(table: &Table) -> bool {
    table.get("address").and_then(Value::as_str) == Some("off")
}

/// The setting that a key of a listener overrides.
fn overridden_setting(key: &str) -> Option<String> {
    if key == "connections_max" {
        return Some(key.to_owned());
    }
    (OVERRIDABLE.contains(&key) || ACCESS_FILES.contains(&key)).then(|| format!("mqtt_{key}"))
}

/// Returns the valid values for a key of a listener's table. The error is advice for an unknown
/// key.
pub(super) fn rule_for_key(key: &str) -> Result<Rule, String> {
    match key {
        "address" => Ok(Rule::MqttListener),
        "tls" => Ok(Rule::Boolean),
        "mount_point" => Ok(Rule::PacketText),
        "transport" => Ok(Rule::OneOf(&["tcp", "websocket"])),
        _ => overridden_setting(key)
            .and_then(|setting| rule_for_setting(&setting))
            .ok_or_else(|| unknown_key_advice(key)),
    }
}

/// Returns the advice for a key that is not valid in a listener's table.
fn unknown_key_advice(key: &str) -> String {
    let unprefixed = key.strip_prefix("mqtt_").unwrap_or(key);
    if OVERRIDABLE.contains(&unprefixed) || ACCESS_FILES.contains(&unprefixed) {
        format!("in a listener table, this setting is named {unprefixed}")
    } else if rule_for_setting(&format!("mqtt_{unprefixed}")).is_some() {
        format!("mqtt_{unprefixed} applies to all listeners: set it above the first table")
    } else {
        format!(
            "valid listener settings are address, transport, connections_max, tls, {}, \
             mount_point, {}",
            OVERRIDABLE.join(", "),
            ACCESS_FILES.join(", ")
        )
    }
}

/// The files of users and rules that a listener may replace, without the prefix `mqtt_`.
const ACCESS_FILES: [&str; 3] = ["password_file", "acl_file", "dynamic_security_file"];

/// Other settings that a listener may override, without the prefix `mqtt_`.
const OVERRIDABLE: &[&str] = &[
    "virtual_host",
    "exchange",
    "anonymous",
    "anonymous_user",
    "unknown_as_anonymous",
    "unverified_users",
    "certificate_login",
    "certificate_any_user",
    "versions",
    "packet_bytes_max",
    "connect_bytes_max",
    "in_flight_max",
    "connects_per_second",
    "publishes_per_second",
    "bytes_per_second",
    "topic_alias_max",
    "topic_levels_max",
    "keep_alive_max",
    "qos_max",
    "retain",
    "wildcards",
    "shared_subscriptions",
    "subscription_ids",
    "assigns_client_ids",
    "assigned_id_prefix",
    "user_as_client_id",
    "denied_before_5",
    "refused_before_5",
    "response_information",
    "server_reference",
    "redirect",
    "reason_strings",
    "optional_codes",
    "dollar_topics",
    "control_characters",
    "checks_payload_format",
    "ignores_published_ids",
    "ws_origins",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_that_is_off_needs_no_certificate() {
        for (address, needs_certificate) in [("off", false), ("127.0.0.1:8883", true)] {
            let text = format!("[mqtt_listeners.edge]\naddress = '{address}'\ntls = true");
            let settings = Settings::from_table(text.parse().unwrap()).unwrap();
            assert_eq!(settings.has_tls(), needs_certificate, "{address}");
        }
    }

    #[test]
    fn the_documents_mark_what_a_listener_may_have() {
        let document = include_str!("../../../../docs/reference/configuration.md");
        let section = document
            .split("\n## ")
            .find(|section| section.starts_with("MQTT listener settings\n"))
            .unwrap();
        for key in OVERRIDABLE {
            assert!(rule_for_key(key).is_ok(), "{key}");
            assert!(section.contains(&format!("\n| `mqtt_{key}` |")), "{key}");
        }
        assert_eq!(section.matches("\n| `").count(), OVERRIDABLE.len());
    }
}
