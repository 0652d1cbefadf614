//! RabbitMQ's log levels, format and file.

use std::path::Path;

use super::super::entry::Entries;
use super::Translation;
use crate::config::ConfigError;

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    let keys = ["log.console.level", "log.default.level", "log.file.level"];
    if let Some(entry) = keys.iter().find_map(|key| entries.take(key)) {
        let level = match entry.value.as_str() {
            "debug" => "debug",
            "info" | "notice" => "info",
            "warning" => "warn",
            "error" | "critical" | "alert" | "emergency" | "none" => "error",
            _ => return Err(entry.invalid("debug, info, warning, error, critical or none")),
        };
        out.set("log_level", level, &entry)?;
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
    if entries
        .get("log.console")
        .is_some_and(|one| !one.is_false())
    {
        entries.take("log.console");
    }
    file(entries, out)
}

fn file(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    // A device such as /dev/stdout stands for the console, which gets the log anyway.
    let entry = entries.take("log.file");
    let Some(entry) = entry.filter(|one| !one.is_false() && !one.value.starts_with("/dev/")) else {
        return Ok(());
    };
    let directory = entries.take("log.dir");
    let directory = (directory.as_ref()).map_or("/var/log/rabbitmq", |one| &one.value);
    let path = Path::new(directory).join(&entry.value);
    out.set("log_file", path.display().to_string(), &entry)
}
