//! The type and range of each setting. Constraints between settings are checked elsewhere.
//!
//! Invariant: values are checked as written, before they become fields of `Settings`, so an error
//! shows the setting, the given value and the valid values.

use std::fmt;

use toml::Value;

use super::protocols::built_in;
use super::watermark::{FORMS, Watermark};
use super::{Address, MQTT_VERSIONS, Size, TLS_VERSIONS};
use crate::password::{PasswordHash, ScramKeys};
use crate::topic_pattern::Pattern;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const PACKET_TEXT_BYTES_MAX: usize = 1024;

/// The kind and the range of a setting.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rule {
    /// A whole number, with its minimum and maximum.
    Number(u64, u64),
    /// A size, with its minimum and maximum in bytes.
    Bytes(u64, u64),
    Watermark,
    Boolean,
    Text,
    Names,
    /// A list of HTTP headers. They may hold keys, so errors do not show them.
    Headers,
    OneOf(&'static [&'static str]),
    Listener,
    Hash,
    Scram,
    /// Text that an error must not show.
    Passphrase,
    /// A non-empty list of the given words.
    SomeOf(&'static [&'static str]),
    /// A text that goes into a packet of MQTT.
    PacketText,
    /// A topic filter, which may contain placeholders.
    Filter,
    /// A SUBACK reason code for a denied subscription.
    SubAckCode,
    /// A table for each listener.
    Listeners,
    /// A table for each rule, under the setting of that name.
    Rules(&'static str),
    /// A table for each user.
    Users,
    /// A table whose keys are checked when it is deserialised.
    Table,
}

const RULES: &[(&str, Rule)] = &[
    ("data_dir", Rule::Text),
    ("socket_link", Rule::Text),
    ("stream_advertised_host", Rule::Text),
    ("stream_advertised_port", Rule::Number(0, 65_535)),
    ("stream_advertised_tls_port", Rule::Number(0, 65_535)),
    ("stream_frame_max", Rule::Bytes(4 * KIB, 64 * MIB)),
    ("stream_initial_frame_max", Rule::Bytes(0, 64 * MIB)),
    ("stream_heartbeat_seconds", Rule::Number(0, 65_535)),
    ("stream_batch_bytes_max", Rule::Bytes(0, 64 * MIB)),
    ("stream_partitions_max", Rule::Number(0, 10_000)),
    ("amqp1_sessions_max", Rule::Number(1, 2047)),
    ("amqp1_links_max", Rule::Number(1, 65_535)),
    ("amqp1_address_v1", Rule::Boolean),
    ("amqp1_bare_filters", Rule::Boolean),
    ("http_session_seconds", Rule::Number(1, 2_592_000)),
    ("http_path_prefix", Rule::Text),
    ("http_headers", Rule::Headers),
    ("http_origins", Rule::Names),
    ("http_auth_backends", Rule::Names),
    ("http_body_bytes_max", Rule::Bytes(KIB, 256 * MIB)),
    ("metrics_path", Rule::Text),
    ("metrics_per_object", Rule::Boolean),
    ("metrics_login", Rule::Boolean),
    ("history_bytes_max", Rule::Bytes(0, 4096 * MIB)),
    ("definitions", Rule::Text),
    ("virtual_hosts", Rule::Names),
    ("product", Rule::OneOf(&["Menzil", "RabbitMQ"])),
    ("product_name", Rule::Text),
    ("product_version", Rule::Text),
    ("definitions_skip_unchanged", Rule::Boolean),
    ("disabled_features", Rule::Names),
    ("message_stamps", Rule::Names),
    (
        "default_queue_type",
        Rule::OneOf(&["classic", "quorum", "stream"]),
    ),
    ("virtual_hosts_max", Rule::Number(1, 4096)),
    ("queues_max", Rule::Number(0, 4_294_967_295)),
    ("exchanges_max", Rule::Number(0, 4_294_967_295)),
    ("parameters_max", Rule::Headers),
    ("guest", Rule::Boolean),
    ("default_user", Rule::Text),
    ("default_pass", Rule::Passphrase),
    ("default_vhost", Rule::Text),
    ("default_user_tags", Rule::Names),
    ("default_permissions", Rule::Names),
    ("loopback_users", Rule::Names),
    ("password_checks_max", Rule::Number(1, 256)),
    (
        "password_hashing",
        Rule::OneOf(&["argon2id", "sha256", "sha512"]),
    ),
    ("password_rehash", Rule::Boolean),
    ("password_bytes_min", Rule::Number(0, 1024)),
    ("password_pattern", Rule::Text),
    ("login_failures_max", Rule::Number(0, 1000)),
    ("connections_max", Rule::Number(1, 1 << 20)),
    ("protocol_connections_max", Rule::Headers),
    ("channel_max", Rule::Number(1, 65_535)),
    ("channels_per_node_max", Rule::Number(0, 1 << 32)),
    ("consumers_per_channel_max", Rule::Number(1, 65_535)),
    ("consumer_timeout_ms", Rule::Number(0, 1 << 40)),
    ("frame_max", Rule::Bytes(4 * KIB, 16 * MIB)),
    ("initial_frame_max", Rule::Bytes(4 * KIB, MIB)),
    ("heartbeat_seconds", Rule::Number(0, 65_535)),
    ("handshake_timeout_seconds", Rule::Number(1, 3600)),
    ("message_bytes_max", Rule::Bytes(1, 512 * MIB)),
    // One transaction is one record of the journal.
    ("tx_bytes_max", Rule::Bytes(64 * KIB, 256 * MIB)),
    ("tx_messages_max", Rule::Number(1, 1 << 32)),
    ("dead_letter_counts_client_headers", Rule::Boolean),
    (
        "assembling_bytes_per_connection",
        Rule::Bytes(64 * KIB, 1024 * GIB),
    ),
    (
        "assembling_bytes_per_node",
        Rule::Bytes(64 * KIB, 1024 * GIB),
    ),
    ("delivery_credit_bytes", Rule::Bytes(4 * KIB, GIB)),
    ("outbox_bytes_max", Rule::Bytes(4 * KIB, GIB)),
    ("gather_small_writes", Rule::Boolean),
    ("reverse_dns_lookups", Rule::Boolean),
    ("mqtt_virtual_host", Rule::Text),
    ("mqtt_exchange", Rule::Text),
    ("mqtt_translation", Rule::OneOf(&["reversible", "plain"])),
    ("mqtt_sparkplug", Rule::Boolean),
    ("mqtt_sender_headers", Rule::Boolean),
    (
        "mqtt_anonymous",
        Rule::OneOf(&["never", "loopback", "always"]),
    ),
    ("mqtt_anonymous_user", Rule::Text),
    ("mqtt_unknown_as_anonymous", Rule::Boolean),
    ("mqtt_unverified_users", Rule::Boolean),
    ("mqtt_password_file", Rule::Text),
    ("mqtt_acl_file", Rule::Text),
    ("mqtt_dynamic_security_file", Rule::Text),
    ("mqtt_denied_before_5", Rule::OneOf(&["close", "silent"])),
    ("mqtt_acknowledges_denied", Rule::Boolean),
    ("mqtt_refused_before_5", Rule::OneOf(&["close", "silent"])),
    // The remaining length has 28 bits.
    ("mqtt_packet_bytes_max", Rule::Bytes(256, 256 * MIB)),
    ("mqtt_receive_max", Rule::Number(1, 65_535)),
    ("mqtt_in_flight_max", Rule::Number(1, 65_535)),
    ("mqtt_topic_alias_max", Rule::Number(0, 65_535)),
    ("mqtt_keep_alive_max", Rule::Number(0, 65_535)),
    ("mqtt_versions", Rule::SomeOf(&MQTT_VERSIONS)),
    ("mqtt_qos_max", Rule::Number(0, 2)),
    ("mqtt_retain", Rule::Boolean),
    ("mqtt_wildcards", Rule::Boolean),
    ("mqtt_shared_subscriptions", Rule::Boolean),
    ("mqtt_subscription_ids", Rule::Boolean),
    ("mqtt_assigns_client_ids", Rule::Boolean),
    ("mqtt_connect_bytes_max", Rule::Bytes(256, 256 * MIB)),
    ("mqtt_topic_levels_max", Rule::Number(1, 1000)),
    ("mqtt_control_characters", Rule::Boolean),
    ("mqtt_checks_payload_format", Rule::Boolean),
    ("mqtt_optional_codes", Rule::Boolean),
    ("mqtt_ignores_published_ids", Rule::Boolean),
    ("mqtt_response_information", Rule::PacketText),
    ("mqtt_server_reference", Rule::PacketText),
    (
        "mqtt_redirect",
        Rule::OneOf(&["off", "temporary", "permanent"]),
    ),
    ("mqtt_session_expiry_max", Rule::Number(0, 4_294_967_295)),
    ("mqtt_session_messages_max", Rule::Number(1, 1 << 32)),
    ("mqtt_session_bytes_max", Rule::Bytes(1, 1024 * GIB)),
    (
        "mqtt_session_limit",
        Rule::OneOf(&["drop-oldest", "drop-newest", "disconnect"]),
    ),
    ("mqtt_sys_interval_seconds", Rule::Number(0, 86_400)),
    ("mqtt_subscriptions_max", Rule::Number(1, 1 << 24)),
    (
        "mqtt_shared_strategy",
        Rule::OneOf(&["round-robin", "least-in-flight", "sticky"]),
    ),
    ("mqtt_connects_per_second", Rule::Number(0, 1_000_000)),
    ("mqtt_publishes_per_second", Rule::Number(0, 1_000_000)),
    ("mqtt_bytes_per_second", Rule::Bytes(0, GIB)),
    ("mqtt_sessions_max", Rule::Number(0, 1 << 32)),
    ("mqtt_queue_qos0", Rule::Boolean),
    ("mqtt_retained_max", Rule::Number(0, 1 << 32)),
    ("mqtt_retained_bytes_max", Rule::Bytes(0, 1024 * GIB)),
    ("mqtt_reason_strings", Rule::Boolean),
    ("mqtt_dollar_topics", Rule::Boolean),
    ("mqtt_login_timeout_seconds", Rule::Number(0, 3600)),
    ("mqtt_ws_path", Rule::Text),
    ("mqtt_ws_origins", Rule::Names),
    ("stomp_virtual_host", Rule::Text),
    ("stomp_exchange", Rule::Text),
    (
        "stomp_anonymous",
        Rule::OneOf(&["never", "loopback", "always"]),
    ),
    ("stomp_default_user", Rule::Text),
    ("stomp_certificate_login", Rule::Boolean),
    ("stomp_implicit_connect", Rule::Boolean),
    ("stomp_nack_requeue", Rule::Boolean),
    ("stomp_hide_server", Rule::Boolean),
    ("stomp_frame_max", Rule::Bytes(64, 512 * MIB)),
    ("stomp_initial_frame_max", Rule::Bytes(64, 4 * MIB)),
    ("stomp_login_timeout_seconds", Rule::Number(1, 3600)),
    ("stomp_ws_path", Rule::Text),
    ("stomp_ws_frame", Rule::OneOf(&["text", "binary"])),
    ("stomp_ws_http_auth", Rule::Boolean),
    ("stomp_ws_origins", Rule::Names),
    ("tls_certificate", Rule::Text),
    ("tls_key", Rule::Text),
    ("tls_key_password", Rule::Passphrase),
    ("tls_listeners", Rule::Table),
    ("tls_client_ca", Rule::Text),
    ("tls_client_crl", Rule::Text),
    ("tls_client_certificates", Rule::Text),
    ("tls_client_depth", Rule::Number(0, 255)),
    ("tls_allow_expired_ca", Rule::Boolean),
    ("tls_client_id_from", Rule::Text),
    ("tls_handshake_timeout_seconds", Rule::Number(0, 3600)),
    ("tls_client_optional", Rule::Names),
    ("tls_versions", Rule::SomeOf(&TLS_VERSIONS)),
    ("tls_ciphers", Rule::Names),
    ("tls_watch_seconds", Rule::Number(0, 86_400)),
    (
        "tls_login_from",
        Rule::OneOf(&[
            "distinguished_name",
            "common_name",
            "subject_alternative_name",
        ]),
    ),
    (
        "tls_login_san_type",
        Rule::OneOf(&["dns", "ip", "email", "uri", "other_name"]),
    ),
    ("tls_login_san_index", Rule::Number(0, 255)),
    ("mqtt_certificate_login", Rule::Boolean),
    ("mqtt_certificate_any_user", Rule::Boolean),
    (
        "amqp_mechanisms",
        Rule::SomeOf(&["AMQPLAIN", "PLAIN", "ANONYMOUS", "EXTERNAL"]),
    ),
    ("amqp_anonymous_user", Rule::Text),
    ("proxy_listeners", Rule::Names),
    ("proxy_trusted", Rule::Names),
    ("auth_backends", Rule::Names),
    ("auth_ca", Rule::Text),
    ("auth_timeout_seconds", Rule::Number(1, 600)),
    ("segment_bytes", Rule::Bytes(64 * KIB, 2 * GIB)),
    ("journal_pending_bytes_max", Rule::Bytes(64 * KIB, 16 * GIB)),
    ("checkpoint_bytes", Rule::Bytes(64 * KIB, 1024 * GIB)),
    ("checkpoint_seconds", Rule::Number(1, 1 << 32)),
    ("cluster", Rule::Text),
    ("cluster_join", Rule::Passphrase),
    ("cluster_peers", Rule::Names),
    ("cluster_secret", Rule::Passphrase),
    ("cluster_secret_file", Rule::Text),
    ("node_name", Rule::Text),
    ("node_tags", Rule::Headers),
    ("cluster_name", Rule::Text),
    ("cluster_tags", Rule::Headers),
    ("cluster_size_hint", Rule::Number(1, 1000)),
    ("cluster_log_bytes", Rule::Bytes(0, 1024 * GIB)),
    ("cluster_node_timeout_ms", Rule::Number(500, 5000)),
    ("cluster_keep_connections", Rule::Boolean),
    ("cluster_leader_wait_seconds", Rule::Number(1, 3600)),
    ("cluster_move_bytes_max", Rule::Bytes(0, 2 * GIB)),
    ("body_cache_bytes", Rule::Bytes(0, 1024 * GIB)),
    ("paging_bytes_max", Rule::Bytes(0, 1024 * 1024 * GIB)),
    ("index_page_entries", Rule::Number(4, 65_536)),
    ("index_bytes_max", Rule::Bytes(0, 1024 * GIB)),
    ("read_threads", Rule::Number(1, 64)),
    ("memory_high_watermark", Rule::Watermark),
    ("memory_bytes", Rule::Bytes(0, 1024 * 1024 * GIB)),
    ("disk_free_limit", Rule::Watermark),
    ("event_virtual_host", Rule::Text),
    ("audit_records_max", Rule::Number(0, 100_000)),
    ("blocked_linger_seconds", Rule::Number(0, 86_400)),
    ("stop_seconds", Rule::Number(0, 3600)),
    (
        "log_level",
        Rule::OneOf(&["error", "warn", "info", "debug"]),
    ),
    ("log_format", Rule::OneOf(&["text", "json"])),
    ("log_file", Rule::Text),
    ("log_file_bytes_max", Rule::Bytes(0, 1024 * GIB)),
    ("log_files_kept", Rule::Number(0, 1000)),
    ("log_rotation_date", Rule::Text),
    ("log_levels", Rule::Headers),
    ("log_syslog", Rule::Headers),
    ("log_virtual_host", Rule::Text),
    ("log_http_file", Rule::Text),
    ("motd_file", Rule::Text),
    ("log_otlp_url", Rule::Text),
    ("log_otlp_headers", Rule::Headers),
    ("log_otlp_ca", Rule::Text),
    ("trace_otlp_url", Rule::Text),
    ("oauth2", Rule::Table),
    ("auth_http", Rule::Table),
    ("ldap", Rule::Table),
    ("definitions_tls", Rule::Table),
    ("mqtt_listeners", Rule::Listeners),
    ("mqtt_topics", Rule::Rules("mqtt_topics")),
    ("ingest", Rule::Text),
    ("ingest_url", Rule::Text),
    ("backup_url", Rule::Text),
    ("backup_key_file", Rule::Text),
    ("backup_retention_seconds", Rule::Number(1, 1 << 32)),
    ("restore_if_empty", Rule::Boolean),
    ("standby", Rule::Text),
    ("standby_from", Rule::Text),
    ("ingest_wait_seconds", Rule::Number(1, 600)),
    ("ingest_rules", Rule::Rules("ingest_rules")),
    ("shovels", Rule::Rules("shovels")),
    ("mqtt_bridges", Rule::Rules("mqtt_bridges")),
    ("shovel_predeclared", Rule::Boolean),
    ("link_file_directories", Rule::Names),
    ("default_users", Rule::Table),
    ("default_limits", Rule::Table),
    ("default_policies", Rule::Table),
    ("users", Rule::Users),
];

/// The rule of a setting; `None` where there is no such setting.
pub(super) fn rule(key: &str) -> Option<Rule> {
    match RULES.iter().find(|(name, _)| *name == key) {
        Some((_, rule)) => Some(*rule),
        None => built_in(key).map(|_| Rule::Listener),
    }
}

impl Rule {
    /// Checks `value` against this rule. The error names the setting `key` and its valid values.
    pub(super) fn check(self, key: &str, value: &Value) -> Result<(), String> {
        let shown = Shown(value);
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
                let Some(size) = size(value) else {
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
            (Self::Hash, Value::String(text)) => PasswordHash::try_from(text.clone())
                .map(drop)
                .map_err(|error| format!("{key}: {error}")),
            (Self::Scram, Value::String(text)) => ScramKeys::try_from(text.clone())
                .map(drop)
                .map_err(|error| format!("{key}: {error}")),
            (Self::Filter, Value::String(text)) => Pattern::of_settings(text)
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
            (Self::Headers | Self::Passphrase, _) => Err(format!("{key} must be {self}")),
            _ => invalid(),
        }
    }
}

fn size(value: &Value) -> Option<Size> {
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
            Self::Watermark => f.write_str(FORMS),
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
struct Shown<'a>(&'a Value);

impl fmt::Display for Shown<'_> {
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
    use crate::config::Settings;
    use crate::config::protocols::LISTENERS;

    #[test]
    fn every_setting_has_a_rule_that_its_default_follows() {
        let defaults = toml::Table::try_from(Settings::default()).unwrap();
        for (key, value) in &defaults {
            assert_eq!(rule(key).unwrap().check(key, value), Ok(()), "{key}");
        }
        assert_eq!(RULES.len() + LISTENERS.len(), defaults.len());
    }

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
            let found = rule(key).unwrap().check(key, &value).unwrap_err();
            assert!(found.starts_with(what), "{found}");
        }
    }
}
