//! The rules that give a setting its type and range.
//!
//! Invariant: values are checked as written, before they become fields of `Settings`, so an error
//! shows the setting, the given value and the valid values.

use std::fmt;

use toml::Value;

use super::declaration::Declaration;
use super::watermark::{SYNTAX_HINT, Watermark};
use super::{Address, Size};
use crate::password::{PasswordHash, ScramKeys};
use crate::topic_pattern::Pattern;

const PACKET_TEXT_BYTES_MAX: usize = 1024;

/// The kind and the range of a setting.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    /// A whole number, with its minimum and maximum.
    Number(u64, u64),
    /// A size, with its minimum and maximum in bytes.
    Bytes(u64, u64),
    /// A memory or disk limit, as a size or a fraction.
    Watermark,
    Boolean,
    Text,
    /// A list of strings.
    Names,
    /// A list of `NAME=VALUE`, such as HTTP headers. Errors do not show it, as it may hold secrets.
    Headers,
    OneOf(&'static [&'static str]),
    /// A listener's addresses, or `off`.
    Listener,
    /// Like `Listener`, or the path of a Unix socket.
    MqttListener,
    /// A password hash.
    Hash,
    /// A user's stored SCRAM keys.
    Scram,
    /// Text that an error must not show.
    Passphrase,
    /// A non-empty list of the given words.
    SomeOf(&'static [&'static str]),
    /// Text that is sent in an MQTT packet, so its length and characters are limited.
    PacketText,
    /// A topic filter, which may contain placeholders.
    Filter,
    /// A SUBACK reason code for a denied subscription: 0x80 (unspecified error), 0x83
    /// (implementation specific error), 0x87 (not authorized) or 0x8F (topic filter invalid).
    SubAckCode,
    /// A table for each listener.
    Listeners,
    /// A list of tables, such as `[[ingest_rules]]`. The field is the setting's name, for errors.
    Rules(&'static str),
    /// A table for each user.
    Users,
    /// A table whose keys are checked when it is deserialised.
    Table,
}

/// The rule of a setting; `None` where there is no such setting.
pub(super) fn rule_for_setting(key: &str) -> Option<Rule> {
    Declaration::find(key).map(|setting| setting.rule)
}

impl Rule {
    /// Checks `value` against this rule. The error names the setting `key` and its valid values.
    pub(super) fn check(self, key: &str, value: &Value) -> Result<(), String> {
        let shown = InlineValue(value);
        let invalid = || Err(format!("{key} is {shown}: it must be {self}"));
        let out_of_range = |value: &dyn fmt::Display, range: &dyn fmt::Display| {
            Err(format!("{key} is {value}: it must be {range}"))
        };
        match (self, value) {
            (Self::Number(min, max), Value::Integer(number)) => {
                let is_in_range = u64::try_from(*number).is_ok_and(|n| (min..=max).contains(&n));
                if is_in_range {
                    return Ok(());
                }
                out_of_range(number, &format_args!("from {min} to {max}"))
            }
            (Self::Bytes(min, max), Value::Integer(_) | Value::String(_)) => {
                let Some(size) = parse_size(value) else {
                    return invalid();
                };
                let min = Size(min);
                let max = Size(max);
                if (min..=max).contains(&size) {
                    return Ok(());
                }
                out_of_range(&size, &format_args!("from {min} to {max}"))
            }
            (Self::Watermark, _) => value
                .clone()
                .try_into::<Watermark>()
                .map(drop)
                .or_else(|_| invalid()),
            (Self::Listener, Value::String(text)) => {
                text.parse::<Address>().map(drop).or_else(|_| invalid())
            }
            (Self::MqttListener, Value::String(text)) => Address::parse_with_socket_path(text)
                .map(drop)
                .or_else(|_| invalid()),
            (Self::Hash, Value::String(text)) => PasswordHash::try_from(text.clone())
                .map(drop)
                .map_err(|error| format!("{key}: {error}")),
            (Self::Scram, Value::String(text)) => ScramKeys::try_from(text.clone())
                .map(drop)
                .map_err(|error| format!("{key}: {error}")),
            (Self::Filter, Value::String(text)) => Pattern::from_settings(text)
                .map(drop)
                .map_err(|error| format!("{key}: {error}")),
            (Self::SomeOf(words), Value::Array(items)) if !items.is_empty() => items
                .iter()
                .try_for_each(|item| Self::OneOf(words).check(key, item))
                .or_else(|_| invalid()),
            (Self::PacketText, Value::String(text))
                if text.len() <= PACKET_TEXT_BYTES_MAX && !text.contains(char::is_control) =>
            {
                Ok(())
            }
            (Self::OneOf(words), Value::String(text)) if words.contains(&text.as_str()) => Ok(()),
            (Self::Names | Self::Headers, Value::Array(names))
                if names.iter().all(Value::is_str) =>
            {
                Ok(())
            }
            (Self::Boolean, Value::Boolean(_))
            | (Self::Text | Self::Passphrase, Value::String(_))
            | (Self::SubAckCode, Value::Integer(0x80 | 0x83 | 0x87 | 0x8F))
            | (Self::Rules(_), Value::Array(_))
            | (Self::Users | Self::Listeners | Self::Table, Value::Table(_)) => Ok(()),
            // These values may be secret, so the error omits them.
            (Self::Headers | Self::Passphrase, _) => Err(format!("{key} must be {self}")),
            _ => invalid(),
        }
    }
}

fn parse_size(value: &Value) -> Option<Size> {
    match value {
        Value::Integer(number) => u64::try_from(*number).ok().map(Size),
        Value::String(text) => text.parse().ok(),
        Value::Boolean(_)
        | Value::Float(_)
        | Value::Datetime(_)
        | Value::Array(_)
        | Value::Table(_) => None,
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(min, max) => write!(f, "a whole number from {min} to {max}"),
            Self::Bytes(min, max) => write!(
                f,
                "a size from {} to {}: a number of bytes, or text with KiB, MiB or GiB such \
                 as \"128 KiB\"",
                Size(*min),
                Size(*max)
            ),
            Self::Watermark => f.write_str(SYNTAX_HINT),
            Self::Boolean => f.write_str("true or false, without quotes"),
            Self::Text | Self::Passphrase => f.write_str("text in quotes"),
            Self::Names => f.write_str("a list of names, such as [\"a\", \"b\"]"),
            Self::Headers => f.write_str("a list such as [\"NAME=VALUE\"]"),
            Self::OneOf(words) => write!(f, "\"{}\"", words.join("\" or \"")),
            Self::Listener => f.write_str("HOST:PORT, such as \"127.0.0.1:5672\", or \"off\""),
            Self::SomeOf(words) => {
                write!(f, "a list with one or more of \"{}\"", words.join("\", \""))
            }
            Self::PacketText => write!(
                f,
                "text of at most {PACKET_TEXT_BYTES_MAX} bytes without control characters"
            ),
            Self::Table => f.write_str("a table: its name in brackets, and its keys below"),
            Self::Filter => f.write_str("a topic filter in quotes"),
            Self::SubAckCode => f.write_str("0x80, 0x83, 0x87 or 0x8F"),
            Self::MqttListener => f.write_str(
                "HOST:PORT, such as \"127.0.0.1:1884\", a socket such as \"unix:/run/mqtt.sock\", or \"off\"",
            ),
            Self::Listeners => f.write_str("a table for each listener, [mqtt_listeners.NAME]"),
            Self::Rules(setting) => write!(f, "a table for each rule, [[{setting}]]"),
            Self::Hash | Self::Scram => {
                f.write_str("text in quotes, as printed by `menzil hash-password`")
            }
            Self::Users => f.write_str(
                "a table for each user, [users.NAME]; `menzil hash-password NAME` prints one",
            ),
        }
    }
}

/// Displays a value in TOML syntax, except for a table, which would not fit in a line.
struct InlineValue<'a>(&'a Value);

impl fmt::Display for InlineValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Value::Table(_) => f.write_str("a table"),
            Value::String(_)
            | Value::Integer(_)
            | Value::Float(_)
            | Value::Boolean(_)
            | Value::Datetime(_)
            | Value::Array(_) => write!(f, "{}", self.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_complaint_names_the_setting_and_what_would_be_right() {
        for (key, value, what) in [
            (
                "heartbeat_seconds",
                Value::from("soon"),
                "heartbeat_seconds is \"soon\": it must be a whole number from 0 to 65535",
            ),
            (
                "heartbeat_seconds",
                Value::from(-1),
                "heartbeat_seconds is -1: it must be from 0 to 65535",
            ),
            (
                "frame_max",
                Value::from(10),
                "frame_max is 10 B: it must be from 4 KiB to 16 MiB",
            ),
            (
                "guest",
                Value::from("yes"),
                "guest is \"yes\": it must be true or false",
            ),
            (
                "log_format",
                Value::from(5),
                "log_format is 5: it must be \"text\" or \"json\"",
            ),
            (
                "amqp",
                Value::from(5672),
                "amqp is 5672: it must be HOST:PORT",
            ),
            (
                "virtual_hosts",
                Value::from("/"),
                "virtual_hosts is \"/\": it must be a list of names",
            ),
            (
                "virtual_hosts",
                Value::from(vec![1]),
                "virtual_hosts is [1]: it must be a list",
            ),
        ] {
            let found = rule_for_setting(key)
                .unwrap()
                .check(key, &value)
                .unwrap_err();
            assert!(found.starts_with(what), "{found}");
        }
    }
}
