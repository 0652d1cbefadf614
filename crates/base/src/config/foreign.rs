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
pub use translation::Notice;
pub(super) use translation::Translation;

use super::environment::Environment;
use super::rules::rule;

/// The format of a settings file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Format {
    Toml,
    RabbitMq,
    Mosquitto,
}

impl Format {
    /// Decides by the keys. The name matters only if they fit several formats.
    pub(super) fn of(path: &Path, text: &str) -> Self {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_toml = text.parse::<Table>().is_ok();
        let is_named_toml = name.ends_with(".toml");
        let lines = text.lines().map(str::trim);
        let keys: Vec<_> = lines
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| {
                let key = line.split([' ', '\t', '=']).next()?;
                let rest = line.strip_prefix(key)?.trim_start();
                (!key.is_empty()).then(|| (key, rest.starts_with('=')))
            })
            .collect();
        let assigned = || keys.iter().filter(|(_, is_assigned)| *is_assigned);
        let is_setting = |key| rule(key).is_some();
        let is_only_ours = |key| is_setting(key) && !rabbitmq::is_key(key);
        let is_only_rabbitmqs = |key| rabbitmq::is_key(key) && !is_setting(key);
        if is_toml && is_named_toml || assigned().any(|(key, _)| is_only_ours(key)) {
            Self::Toml
        } else if assigned().any(|(key, _)| is_only_rabbitmqs(key))
            || !is_toml && text.contains("{rabbit")
        {
            Self::RabbitMq
        } else if keys
            .iter()
            .any(|(key, is_assigned)| !is_assigned && mosquitto::is_key(key))
        {
            Self::Mosquitto
        } else if is_named_toml {
            Self::Toml
        } else if name.contains("mosquitto") && !(is_toml && assigned().next().is_some()) {
            Self::Mosquitto
        } else if !is_toml && assigned().any(|(key, _)| rabbitmq::is_key(key))
            || name.contains("rabbitmq")
                && (!is_toml || !text.contains(['"', '[']) || text.contains("default_"))
        {
            Self::RabbitMq
        } else {
            Self::Toml
        }
    }
}

#[cfg(test)]
mod tests;
