//! Reads the keys of the JSON definition of a shovel, a federation upstream or an MQTT bridge.
//! Reading a key removes it, so that unknown keys remain at the end. Every error begins with the
//! name of its key.

pub(crate) mod levels;

use std::time::Duration;

use menzil_base::config::edit_distance;
use menzil_base::json_table::table_from_json;
use menzil_model::{Name, Table};
use serde_json::{Map, Value};

use crate::uri::{Protocol, Uri};

const URIS_MAX: usize = 64;

/// The keys that have not been read yet.
pub(crate) struct DefinitionReader(Map<String, Value>);

impl DefinitionReader {
    pub(crate) fn from_json(value: &Value) -> Result<Self, String> {
        let keys = value.as_object().ok_or("value: it must be an object")?;
        Ok(Self(keys.clone()))
    }

    /// Accepts an older name of a key.
    pub(crate) fn accept_alias(&mut self, old: &str, new: &str) {
        if let Some(value) = self.0.remove(old) {
            self.0.entry(new).or_insert(value);
        }
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|value| !value.is_null())
    }

    /// Removes a key and converts its value with `parse`. Returns `None` if the key is absent or
    /// null.
    pub(crate) fn take<T>(
        &mut self,
        key: &str,
        parse: impl FnOnce(&Value) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let value = self.0.remove(key).filter(|value| !value.is_null());
        value
            .as_ref()
            .map(parse)
            .transpose()
            .map_err(|reason| format!("{key}: {reason}"))
    }

    pub(crate) fn take_name(&mut self, key: &str) -> Result<Option<Name>, String> {
        self.take(key, |value| {
            value
                .as_str()
                .and_then(|text| Name::new(text.as_bytes()))
                .ok_or_else(|| "it must be a string of at most 255 bytes".to_owned())
        })
    }

    /// Like [`Self::take_name`], but an empty name counts as absent, because forms and templates
    /// write an unset name as an empty string.
    pub(crate) fn take_nonempty_name(&mut self, key: &str) -> Result<Option<Name>, String> {
        Ok(self.take_name(key)?.filter(|name| !name.is_empty()))
    }

    /// Accepts a key that has no effect. Returns whether it has a value that is not empty.
    pub(crate) fn ignore(&mut self, key: &str) -> bool {
        match self.0.remove(key) {
            None | Some(Value::Null) => false,
            Some(Value::Object(fields)) => !fields.is_empty(),
            Some(Value::Array(items)) => !items.is_empty(),
            Some(_) => true,
        }
    }

    pub(crate) fn take_bool(&mut self, key: &str) -> Result<bool, String> {
        self.take_bool_or(key, false)
    }

    pub(crate) fn take_bool_or(&mut self, key: &str, default: bool) -> Result<bool, String> {
        let parse =
            |value: &Value| parse_bool(value).ok_or_else(|| "it must be true or false".to_owned());
        Ok(self.take(key, parse)?.unwrap_or(default))
    }

    pub(crate) fn take_number(
        &mut self,
        key: &str,
        min: u32,
        max: u32,
    ) -> Result<Option<u32>, String> {
        let number = self.take_u64(key, min.into(), max.into())?;
        Ok(number.and_then(|number| number.try_into().ok()))
    }

    pub(crate) fn take_u64(
        &mut self,
        key: &str,
        min: u64,
        max: u64,
    ) -> Result<Option<u64>, String> {
        self.take(key, |value| {
            parse_whole_number(value)
                .filter(|number| (min..=max).contains(number))
                .ok_or_else(|| format!("it must be a whole number from {min} to {max}"))
        })
    }

    /// Reads a duration as a number of seconds, which may have a fraction.
    pub(crate) fn take_seconds(&mut self, key: &str) -> Result<Option<Duration>, String> {
        self.take(key, |value| {
            let seconds = value
                .as_f64()
                .or_else(|| value.as_str()?.trim().parse().ok());
            seconds
                .filter(|seconds| *seconds <= f64::from(u32::MAX))
                .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok())
                .ok_or_else(|| format!("it must be a number of seconds from 0 to {}", u32::MAX))
        })
    }

    /// Reads a string that must be one of the names in `choices`, and returns the associated value.
    pub(crate) fn take_choice<T: Copy>(
        &mut self,
        key: &str,
        choices: &[(&str, T)],
    ) -> Result<Option<T>, String> {
        self.take(key, |value| {
            let found = choices.iter().find(|(name, _)| value == name);
            found.map(|(_, choice)| *choice).ok_or_else(|| {
                let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
                format!("it must be one of {}", names.join(", "))
            })
        })
    }

    pub(crate) fn take_table(&mut self, key: &str) -> Result<Table, String> {
        let table = self.take(key, |value| match value {
            Value::Object(fields) => table_from_json(fields),
            // RabbitMQ exports an empty object as an empty list.
            Value::Array(items) if items.is_empty() => Ok(Table::empty()),
            _ => Err("it must be an object".to_owned()),
        });
        Ok(table?.unwrap_or_default())
    }

    /// Reads a required URI or list of URIs. `vhost` is the default virtual host.
    pub(crate) fn take_uris(
        &mut self,
        key: &str,
        protocol: Protocol,
        vhost: &str,
    ) -> Result<Vec<Uri>, String> {
        let uris = self.take(key, |value| {
            let values = value
                .as_array()
                .map_or_else(|| std::slice::from_ref(value), Vec::as_slice);
            let texts: Option<Vec<_>> = values.iter().map(Value::as_str).collect();
            let texts = texts
                .filter(|texts| (1..=URIS_MAX).contains(&texts.len()))
                .ok_or_else(|| format!("it must be a URI, or a list of 1 to {URIS_MAX}"))?;
            texts
                .iter()
                .map(|text| Uri::parse(text, protocol, vhost))
                .collect()
        });
        uris?
            .ok_or_else(|| self.missing_key_error(key, "it is required; amqp:// names this broker"))
    }

    /// Returns the error for a missing required key. If an unread key is within two edits of it,
    /// the error points out the likely misspelling instead of giving `advice`.
    pub(crate) fn missing_key_error(&self, key: &str, advice: &str) -> String {
        let similar = self
            .0
            .keys()
            .find(|given| self.contains(given) && edit_distance(key, given) <= 2);
        match similar {
            Some(given) => {
                format!("{key}: it is required, and {given:?} is not a key: check its spelling")
            }
            None => format!("{key}: {advice}"),
        }
    }

    /// Fails if a key has not been read. `definition_kind` appears in the error.
    pub(crate) fn finish(self, definition_kind: &str) -> Result<(), String> {
        let mut unread = self.0.iter().filter(|(_, value)| !value.is_null());
        match unread.next() {
            Some((key, _)) => Err(format!(
                "{key}: it is not a key of {definition_kind}: check its spelling, or remove it"
            )),
            None => Ok(()),
        }
    }
}

/// A boolean, or one of its spellings as text.
pub(crate) fn parse_bool(value: &Value) -> Option<bool> {
    let parse_text = || match value.as_str()?.trim().to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Some(true),
        "false" | "no" | "off" | "0" => Some(false),
        _ => None,
    };
    value.as_bool().or_else(parse_text)
}

/// A whole number, also as text or with a fraction of zero.
pub(crate) fn parse_whole_number(value: &Value) -> Option<u64> {
    match value {
        Value::String(text) => text.trim().parse().ok(),
        // Rust formats 5.0 as "5", so only a float without a fraction parses as an integer.
        _ => value
            .as_u64()
            .or_else(|| value.as_f64()?.to_string().parse().ok()),
    }
}
