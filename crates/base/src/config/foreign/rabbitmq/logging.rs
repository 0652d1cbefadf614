//! Translates RabbitMQ's log levels, format and destinations. Translated keys are removed from
//! `entries`, and the caller reports the remaining ones as having no effect.

use std::path::Path;

use super::super::entry::{Entries, Entry};
use super::Translation;
use crate::config::ConfigError;

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    // Menzil has one default level, so the first of these keys that is set applies.
    let keys = ["log.console.level", "log.default.level", "log.file.level"];
    if let Some(entry) = keys.iter().find_map(|key| entries.take(key)) {
        out.set("log_level", parse_level(&entry)?, &entry)?;
    }
    for name in ["connection", "queue", "federation", "syslog", "exchange"] {
        if let Some(entry) = entries.take(&format!("log.{name}.level")) {
            out.push("log_levels", &format!("{name}={}", parse_level(&entry)?));
        }
    }

    let keys = ["log.console.formatter", "log.file.formatter"];
    if let Some(entry) = keys.iter().find_map(|key| entries.take(key)) {
        let format = if entry.value == "json" {
            "json"
        } else {
            "text"
        };
        out.set("log_format", format, &entry)?;
    }

    // The console always gets the log, so the key is reported only if it turns that off.
    if entries
        .get("log.console")
        .is_some_and(|entry| !entry.is_false())
    {
        entries.take("log.console");
    }
    if let Some(entry) = take_if_true(entries, "log.exchange")? {
        let vhost = entries
            .get("default_vhost")
            .map_or("/", |entry| &entry.value);
        out.set("log_virtual_host", vhost, &entry)?;
    }
    for key in ["management.http_log_dir", "http_dispatch.access_log_dir"] {
        if let Some(entry) = entries.take(key) {
            let path = Path::new(&entry.value).join("access.log");
            out.set("log_http_file", path.display().to_string(), &entry)?;
        }
    }
    translate_syslog(entries, out)?;
    translate_log_file(entries, out)
}

fn parse_level(entry: &Entry) -> Result<&'static str, ConfigError> {
    match entry.value.as_str() {
        "debug" => Ok("debug"),
        "info" | "notice" => Ok("info"),
        "warning" => Ok("warn"),
        "error" | "critical" | "alert" | "emergency" | "none" => Ok("error"),
        _ => Err(entry.invalid_value_error("debug, info, warning, error, critical or none")),
    }
}

fn take_if_true(entries: &mut Entries, key: &str) -> Result<Option<Entry>, ConfigError> {
    let Some(entry) = entries.take(key) else {
        return Ok(None);
    };
    Ok(entry.parse_boolean()?.then_some(entry))
}

fn translate_syslog(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let Some(enabled) = take_if_true(entries, "log.syslog")? else {
        return Ok(());
    };
    let transport = entries.take("log.syslog.transport");
    if transport.is_some_and(|entry| entry.value != "udp") {
        out.report_ignored(
            &enabled,
            "Menzil sends syslog only over UDP; set log.syslog.transport = udp",
        );
        return Ok(());
    }

    let mut items = Vec::new();
    // Each row has RabbitMQ's key, the name in `log_syslog` and a default. A later item replaces an
    // earlier one, so `host` takes precedence over `ip`.
    for (key, name, default) in [
        ("ip", "host", Some("127.0.0.1")),
        ("host", "host", None),
        ("port", "port", None),
        ("identity", "identity", Some("rabbitmq-server")),
        ("facility", "facility", None),
        ("protocol", "protocol", None),
    ] {
        let entry = entries.take(&format!("log.syslog.{key}"));
        let value = match entry.as_ref().map(|entry| entry.value.as_str()) {
            Some("kernel") if key == "facility" => Some("kern"),
            value => value.or(default),
        };
        if let Some(value) = value {
            items.push(format!("{name}={value}"));
        }
    }
    out.set("log_syslog", items, &enabled)
}

fn translate_log_file(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    // A device such as /dev/stdout stands for the console, which gets the log anyway.
    let entry = entries.take("log.file");
    let Some(entry) = entry.filter(|entry| !entry.is_false() && !entry.value.starts_with("/dev/"))
    else {
        return Ok(());
    };
    let directory = entries.take("log.dir");
    let directory = directory
        .as_ref()
        .map_or("/var/log/rabbitmq", |entry| &entry.value);
    let path = Path::new(directory).join(&entry.value);
    out.set("log_file", path.display().to_string(), &entry)
}
