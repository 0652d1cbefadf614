//! Translates RabbitMQ's defaults for new virtual hosts: the queue type, users, limits and operator
//! policies.

use menzil_parse::duration::{self, Calendar};
use menzil_parse::size::{self, Kilobyte};
use toml::{Table, Value};

use super::super::entry::{Entries, Entry};
use super::Translation;
use crate::config::ConfigError;
use crate::config::size::SYNTAX_HINT;

/// A misspelt pattern would otherwise apply a limit to every virtual host or queue.
const UNKNOWN_KEY_ERROR: &str = "unknown key: correct or remove it";

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    if let Some(entry) = entries.take("default_queue_type") {
        let name = entry.value.trim_start_matches("rabbit_");
        match name.trim_end_matches("_queue") {
            name @ ("classic" | "quorum" | "stream") => {
                out.set("default_queue_type", name, &entry)?;
            }
            _ => return Err(entry.invalid_value_error("classic, quorum or stream")),
        }
    }
    translate_users(entries, out)?;
    translate_limits(entries, out)?;
    translate_policies(entries, out)
}

fn translate_users(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (rest, entry) in entries.take_with_prefix("default_users") {
        let (name, key) = rest.rsplit_once('.').unwrap_or_default();
        let value = match key {
            "vhost_pattern" | "password" | "configure" | "write" | "read" => {
                Value::from(entry.value.as_str())
            }
            "tags" => Value::from(entry.value.split(',').map(str::trim).collect::<Vec<_>>()),
            // A misspelt key must be an error, because an omitted permission defaults to `.*`.
            _ => {
                return Err(entry.error(
                    "unknown key: write default_users.NAME and then .vhost_pattern, .password, \
                     .tags, .configure, .write or .read",
                ));
            }
        };
        insert_at_path(&mut out.table, &["default_users", name, key], value);
    }
    Ok(())
}

fn translate_limits(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (rest, entry) in entries.take_with_prefix("default_limits.vhosts") {
        let (name, key) = rest.rsplit_once('.').unwrap_or_default();
        let (key, value) = match key {
            "pattern" => ("vhost_pattern", Value::from(entry.value.as_str())),
            "max_connections" | "max_queues" => (key, Value::from(parse_integer(&entry)?)),
            _ => return Err(entry.error(UNKNOWN_KEY_ERROR)),
        };
        insert_at_path(&mut out.table, &["default_limits", name, key], value);
    }
    Ok(())
}

fn translate_policies(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (rest, entry) in entries.take_with_prefix("default_policies.operator") {
        let (name, key) = rest.rsplit_once('.').unwrap_or_default();
        let number = match key {
            "vhost_pattern" | "queue_pattern" | "apply_to" => {
                let path = ["default_policies", name, key];
                insert_at_path(&mut out.table, &path, entry.value.as_str().into());
                continue;
            }
            "max_length" | "delivery_limit" => parse_integer(&entry)?,
            "max_length_bytes" => parse_bytes(&entry)?,
            "expires" | "message_ttl" => parse_milliseconds(&entry)?,
            _ if name.ends_with(".classic_queues") || key.starts_with("max_in_memory_") => {
                out.report_ignored(&entry, "Menzil stores everything in its journal");
                continue;
            }
            _ => return Err(entry.error(UNKNOWN_KEY_ERROR)),
        };
        let key = key.replace('_', "-");
        let path = ["default_policies", name, "definition", &key];
        insert_at_path(&mut out.table, &path, number.into());
    }
    Ok(())
}

fn parse_integer(entry: &Entry) -> Result<i64, ConfigError> {
    entry
        .value
        .parse()
        .map_err(|_| entry.invalid_value_error("a whole number"))
}

/// Parses `max_length_bytes`, in which RabbitMQ reads `KB`, `MB` and `GB` as binary units.
fn parse_bytes(entry: &Entry) -> Result<i64, ConfigError> {
    let bytes = size::parse(&entry.value, Kilobyte::Binary)
        .map_err(|_| entry.invalid_value_error(SYNTAX_HINT))?;
    Ok(bytes.try_into().unwrap_or(i64::MAX))
}

fn parse_milliseconds(entry: &Entry) -> Result<i64, ConfigError> {
    if let Ok(number) = entry.value.parse() {
        return Ok(number);
    }
    let options = duration::Options::unit_required(Calendar::JULIAN);
    duration::parse(&entry.value, options)
        .ok()
        .and_then(|duration| duration.as_millis().try_into().ok())
        .ok_or_else(|| entry.invalid_value_error("a duration such as 500ms, 30s, 5m, 12h or 1d"))
}

/// Sets a key in nested tables, and creates those that are missing.
fn insert_at_path(table: &mut Table, path: &[&str], value: Value) {
    match path {
        [] => {}
        [key] => {
            table.insert((*key).to_owned(), value);
        }
        [key, rest @ ..] => {
            let inner = table.entry(*key).or_insert(Table::new().into());
            if let Some(inner) = inner.as_table_mut() {
                insert_at_path(inner, rest, value);
            }
        }
    }
}
