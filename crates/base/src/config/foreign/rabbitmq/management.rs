//! Translates the keys of RabbitMQ's management plugin for response headers, origins and rates.

use super::super::entry::Entries;
use super::Translation;
use crate::config::ConfigError;

/// Keys after `management.`, and the headers that they set.
const HEADERS: [(&str, &str); 7] = [
    ("cors.max_age", "access-control-max-age"),
    ("csp.policy", "content-security-policy"),
    ("hsts.policy", "strict-transport-security"),
    ("headers.content_type_options", "x-content-type-options"),
    ("headers.frame_options", "x-frame-options"),
    ("headers.referrer_policy", "referrer-policy"),
    ("headers.xss_protection", "x-xss-protection"),
];

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (key, header) in HEADERS {
        if let Some(entry) = entries.take(&format!("management.{key}")) {
            if entry.value.contains(char::is_control) {
                return Err(entry.invalid_value_error("text without control characters"));
            }
            out.push("http_headers", &format!("{header}={}", entry.value));
        }
    }
    for (_, entry) in entries.take_with_prefix("management.cors.allow_origins") {
        out.push("http_origins", entry.value.trim_matches('"'));
    }
    if let Some(entry) = entries.take("management.cors.allow_origins") {
        if entry.value != "none" {
            return Err(
                entry.invalid_value_error("none, or management.cors.allow_origins.1 = ORIGIN")
            );
        }
        out.set("http_origins", Vec::<String>::new(), &entry)?;
    }
    let mode = entries.take("management.rates_mode");
    match mode.filter(|entry| entry.value == "none") {
        Some(entry) => out.set("history_bytes_max", 0, &entry),
        None => Ok(()),
    }
}
