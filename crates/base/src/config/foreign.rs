//! Translates the configuration of RabbitMQ and mosquitto into settings (ADR 0029).
//!
//! Invariant: every key is applied, reported once as having no effect, or stops the start. A key
//! that restricts access is never merely reported.

mod entry;
pub(super) mod mosquitto;
pub(super) mod rabbitmq;
mod translation;

use std::path::Path;

use toml::Table;

pub(super) use entry::read;
pub use mosquitto::mosquitto_persistence_file;
pub use rabbitmq::{RabbitMqVariables, enabled_plugins_path};
pub use translation::Notice;
pub(super) use translation::Translation;

use super::environment::Environment;
use super::rules::rule_for_setting;

/// The format of a settings file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Toml,
    RabbitMq,
    Mosquitto,
}

impl Format {
    /// Detects a file's format from its keys. The file name decides if the keys are ambiguous, and
    /// a file of valid TOML with the extension `.toml` is always TOML.
    pub(super) fn detect(path: &Path, text: &str) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_toml = text.parse::<Table>().is_ok();
        let is_named_toml = name.ends_with(".toml");
        let keys = Keys::scan(text);

        // Look for content that only one format has.
        let has_menzil_key = keys
            .assigned
            .iter()
            .any(|key| rule_for_setting(key).is_some() && !rabbitmq::is_known_key(key));
        if has_menzil_key || (is_toml && is_named_toml) {
            return Self::Toml;
        }
        let has_rabbitmq_key = keys
            .assigned
            .iter()
            .any(|key| rabbitmq::is_known_key(key) && rule_for_setting(key).is_none());
        let has_erlang_terms = !is_toml && text.contains("{rabbit");
        if has_rabbitmq_key || has_erlang_terms {
            return Self::RabbitMq;
        }
        if keys.bare.iter().any(|key| mosquitto::is_known_key(key)) {
            return Self::Mosquitto;
        }

        // The keys are ambiguous, so the file name and the syntax decide.
        if is_named_toml {
            return Self::Toml;
        }
        let has_toml_settings = is_toml && !keys.assigned.is_empty();
        if name.contains("mosquitto") && !has_toml_settings {
            return Self::Mosquitto;
        }
        if !is_toml && keys.assigned.iter().any(|key| rabbitmq::is_known_key(key)) {
            return Self::RabbitMq;
        }
        // Quotes and brackets suggest TOML, unless they may be part of a value such as
        // `default_pass`.
        let fits_rabbitmq = !is_toml || !text.contains(['"', '[']) || text.contains("default_");
        if name.contains("rabbitmq") && fits_rabbitmq {
            return Self::RabbitMq;
        }
        Self::Toml
    }
}

/// The first word of each line that is not a comment.
#[derive(Default)]
struct Keys<'a> {
    /// The keys that are followed by `=`, as in TOML and `rabbitmq.conf`.
    assigned: Vec<&'a str>,
    /// The keys without `=`, as in `mosquitto.conf`.
    bare: Vec<&'a str>,
}

impl<'a> Keys<'a> {
    fn scan(text: &'a str) -> Self {
        let mut keys = Self::default();
        for line in text.lines().map(str::trim) {
            let key_end = line.find([' ', '\t', '=']).unwrap_or(line.len());
            let (key, rest) = line.split_at(key_end);
            if key.is_empty() || key.starts_with('#') {
                continue;
            }
            if rest.trim_start().starts_with('=') {
                keys.assigned.push(key);
            } else {
                keys.bare.push(key);
            }
        }
        keys
    }
}

#[cfg(test)]
mod tests;
