//! Translates `mosquitto.conf` into Menzil's settings. As in mosquitto, only the file's MQTT
//! listeners are opened, and there is no user `guest`.

mod bridges;
mod keys;
mod listeners;
mod syntax;

use std::path::Path;

use super::Translation;
use super::entry::{Entries, Entry};
use crate::config::{ConfigError, Settings};
use crate::text_file::Text;

pub(super) use keys::is_known_key;

/// Mosquitto's limits for which 0 or -1 means unlimited, each with Menzil's setting.
const LIMITS: [(&str, &str); 5] = [
    ("max_inflight_messages", "mqtt_in_flight_max"),
    ("max_queued_messages", "mqtt_session_messages_max"),
    ("max_queued_bytes", "mqtt_session_bytes_max"),
    ("global_max_connections", "connections_max"),
    ("global_max_clients", "mqtt_sessions_max"),
];

/// The room for a packet's topic and properties beside the payload of `message_size_limit`.
const HEADER_BYTES: u64 = 1024;

pub(in crate::config) fn translate(
    path: &Path,
    text: &Text<'_>,
) -> Result<Translation, ConfigError> {
    let mut out = Translation::default();
    let mut file = syntax::read_all(path, text, &mut out)?;

    // Start from mosquitto's behaviour. The file's keys override these values.
    for setting in ["amqp", "mqtt", "stream", "http", "metrics"] {
        out.set_derived(setting, "off");
    }
    out.set_derived("guest", false);
    out.set_derived("mqtt_anonymous_user", "");
    out.set_derived("mqtt_dollar_topics", true);
    out.set_derived("mqtt_denied_before_5", "silent");
    out.set_derived("mqtt_acknowledges_denied", true);
    out.set_derived("mqtt_session_limit", "drop-newest");
    out.set_derived("mqtt_session_counts_payloads", true);

    if !file.bridges.is_empty() {
        out.set_derived("mqtt_bridges", std::mem::take(&mut file.bridges));
    }
    translate_limits(&mut file.global, &mut out)?;
    translate_storage(&mut file.global, &mut out)?;
    // Clients subscribe to the log's topics mainly to learn of connections.
    let logs_connections = file
        .global
        .take("connection_messages")
        .map(|entry| !entry.is_false());
    if logs_connections.unwrap_or_else(|| out.table.contains_key("log_mqtt_topics")) {
        out.push("log_levels", "connection=debug");
    }
    if out.table.contains_key("log_syslog")
        && let Some(entry) = file.global.take("log_facility")
    {
        match entry.parse_number()? {
            number @ 0..=7 => out.push("log_syslog", &format!("facility=local{number}")),
            _ => return Err(entry.invalid_value_error("a number from 0 to 7")),
        }
    }
    if let Some(entry) = file.global.take("clientid_prefixes") {
        out.set("mqtt_client_id_prefix", entry.value.as_str(), &entry)?;
    }
    listeners::translate(&mut file, &mut out)?;
    for entry in file.global.into_values() {
        keys::report_untranslated(&entry, &mut out)?;
    }
    Ok(out)
}

fn translate_limits(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (key, setting) in LIMITS {
        if let Some(entry) = entries.take(key) {
            out.set_number(setting, entry.parse_limit()?, &entry)?;
        }
    }

    translate_size_limits(entries, out)?;
    for (key, setting) in [
        ("max_inflight_bytes", "mqtt_in_flight_bytes_max"),
        ("max_keepalive", "mqtt_keep_alive_max"),
        ("sys_interval", "mqtt_sys_interval_seconds"),
    ] {
        if let Some(entry) = entries.take(key) {
            out.set_number(setting, entry.parse_number()?, &entry)?;
            // The values 0 and 65,535 set no limit, so they need no notice.
            if key == "max_keepalive" && (1..65_535).contains(&entry.parse_number()?) {
                out.add_notice(&entry, "applies only to MQTT 5 clients".to_owned());
            }
        }
    }
    for (key, setting) in [
        ("check_retain_source", "mqtt_check_retain_source"),
        ("queue_qos0_messages", "mqtt_queue_qos0"),
        ("retain_available", "mqtt_retain"),
        ("upgrade_outgoing_qos", "mqtt_upgrade_qos"),
    ] {
        if let Some(entry) = entries.take(key) {
            out.set(setting, entry.parse_boolean()?, &entry)?;
        }
    }
    if let Some(entry) = entries.take("persistent_client_expiration") {
        out.set_number("mqtt_session_expiry_max", parse_seconds(&entry)?, &entry)?;
    }
    Ok(())
}

fn translate_size_limits(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    if let Some(entry) = entries.take("message_size_limit") {
        let payload_bytes = entry.parse_limit()?;
        out.set_number("mqtt_payload_bytes_max", payload_bytes, &entry)?;
        // A packet that exceeds its own limit closes the connection, so that limit is never lowered.
        let packet_bytes = payload_bytes.saturating_add(HEADER_BYTES);
        if packet_bytes > Settings::default().mqtt_packet_bytes_max.0 {
            out.set_number("mqtt_packet_bytes_max", packet_bytes, &entry)?;
        }
    }
    if let Some(entry) = entries.take("max_packet_size") {
        out.set_number("mqtt_packet_bytes_max", entry.parse_limit()?, &entry)?;
    }
    Ok(())
}

/// Reads a duration such as `14d`. The unit `m` is a month.
/// This is mosquitto's own grammar, in which `1h30m` is an error.
fn parse_seconds(entry: &Entry) -> Result<u64, ConfigError> {
    const DAY: u64 = 86_400;
    let units = [
        ('s', 1),
        ('h', 3600),
        ('d', DAY),
        ('w', 7 * DAY),
        ('m', 30 * DAY),
        ('y', 365 * DAY),
    ];
    for (unit, unit_seconds) in units {
        if let Some(digits) = entry.first_word().strip_suffix(unit)
            && let Ok(count) = digits.parse::<u64>()
        {
            return Ok(count.saturating_mul(unit_seconds));
        }
    }
    Err(entry.invalid_value_error("a number followed by s, h, d, w, m or y"))
}

/// Returns the name of the file in which mosquitto would store its data, or `None` without persistence.
#[doc(hidden)]
pub fn mosquitto_persistence_file(path: &Path) -> Result<Option<String>, ConfigError> {
    let bytes = super::entry::read(path)?;
    let mut file = syntax::read_all(path, &Text::decode(&bytes), &mut Translation::default())?;
    let is_on = file.global.take_boolean("persistence")?;
    let has_old_key = file.global.take_boolean("retained_persistence")?;
    let entry = file.global.get("persistence_file");
    let name = entry.map(|entry| entry.value.as_str());
    let has_persistence = [is_on, has_old_key].contains(&Some(true));
    // The data directory is beside an absolute path, so only its last part tells it from others.
    let name = name.unwrap_or("mosquitto.db");
    let mut parts = normal_parts(name);
    if name.starts_with('/') && file.global.get("persistence_location").is_none() {
        parts.drain(..parts.len().saturating_sub(1));
    }
    Ok(has_persistence.then(|| parts.join("/")))
}

/// Returns the parts of a path, so that `a//b`, `./a/b` and `a/c/../b` are the same.
fn normal_parts(path: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            _ => parts.push(part),
        }
    }
    parts
}

fn translate_storage(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    if let Some(entry) = entries.take("persistence")
        && !entry.parse_boolean()?
    {
        out.report_ignored(&entry, "Menzil always stores what it acknowledges");
    }
    let Some(entry) = entries.take("persistence_location") else {
        if let Some(file) = entries
            .get("persistence_file")
            .map(|entry| Path::new(&entry.value))
            && file.is_absolute()
        {
            out.default_data_dir = Some(file.with_file_name("menzil"));
        }
        return Ok(());
    };
    let location = Path::new(&entry.value);
    out.set(
        "data_dir",
        location.join("menzil").display().to_string(),
        &entry,
    )?;
    if location.join("mosquitto.db").exists() {
        let what = "has a mosquitto.db, which is read only by `menzil migrate --mosquitto-db`";
        out.add_notice(&entry, what.to_owned());
    }
    Ok(())
}
