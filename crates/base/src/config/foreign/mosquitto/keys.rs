//! Lists the keys of `mosquitto.conf` with the section that each belongs to, and reports the keys
//! for which Menzil has no setting.

use super::super::entry::Entry;
use super::Translation;
use crate::config::ConfigError;
use crate::config::layers::edit_distance;

/// The largest edit distance at which a known key is suggested for an unknown one.
const TYPING_ERRORS_MAX: usize = 2;

/// What a key applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Global,
    /// The preceding `listener`.
    Listener,
    /// The preceding `listener` if `per_listener_settings` is true, and otherwise all listeners.
    Security,
    /// The preceding `connection`.
    Bridge,
}

#[rustfmt::skip]
const KEYS: &[(Scope, &[&str])] = &[
    (Scope::Global, &[
        "allow_duplicate_messages", "auth_plugin", "auth_plugin_deny_special_chars",
        "autosave_interval", "autosave_on_changes", "check_retain_source", "clientid_prefixes",
        "connection", "connection_messages", "enable_control_api", "global_max_clients",
        "global_max_connections", "global_plugin", "include_dir", "listener", "log_dest",
        "log_facility", "log_timestamp", "log_timestamp_format", "log_type", "max_inflight_bytes",
        "max_inflight_messages", "max_keepalive", "max_packet_size", "max_queued_bytes",
        "max_queued_messages", "memory_limit", "message_size_limit", "packet_buffer_size",
        "per_listener_settings", "persistence", "persistence_file", "persistence_location",
        "persistent_client_expiration", "pid_file", "plugin", "plugin_load", "plugin_use",
        "queue_qos0_messages", "retain_available", "retain_expiry_interval",
        "retained_persistence", "retry_interval", "set_tcp_nodelay", "store_clean_interval",
        "sys_interval", "upgrade_outgoing_qos", "user", "websockets_headers_size",
        "websockets_log_level",
    ]),
    (Scope::Listener, &[
        "accept_protocol_versions", "bind_address", "bind_interface", "cafile", "capath",
        "certfile", "ciphers", "ciphers_tls1.3", "crlfile", "dhparamfile",
        "disable_client_cert_date_checks", "enable_proxy_protocol", "http_dir", "keyfile",
        "listener_allow_anonymous", "listener_auto_id_prefix", "max_connections", "max_qos",
        "max_topic_alias", "max_topic_alias_broker", "maximum_qos", "mount_point", "port",
        "protocol", "proxy_protocol_v2_require_tls", "psk_hint", "require_certificate",
        "socket_domain", "tls_engine", "tls_engine_kpass_sha1", "tls_keyform", "tls_version",
        "use_identity_as_username", "use_subject_as_username", "use_username_as_clientid",
        "websockets_origin",
    ]),
    (Scope::Security, &[
        "acl_file", "allow_anonymous", "allow_zero_length_clientid", "auto_id_prefix",
        "password_file", "psk_file",
    ]),
    (Scope::Bridge, &[
        "address", "addresses", "cleansession", "clientid", "idle_timeout", "keepalive_interval",
        "local_cleansession", "local_clientid", "local_password", "local_username",
        "notification_topic", "notifications", "notifications_local_only", "password",
        "remote_clientid", "remote_password", "remote_username", "restart_timeout", "round_robin",
        "start_type", "threshold", "topic", "try_private", "username",
    ]),
];

/// The keys that restrict access in a way that Menzil cannot enforce, each with advice. They stop
/// startup unless their value is `false`. In the advice, "it" is Menzil.
#[rustfmt::skip]
const REFUSED: &[(&[&str], &str)] = &[
    (&["plugin", "auth_plugin", "global_plugin", "plugin_load", "plugin_use"],
     "it loads no plugins; use password_file and acl_file, dynamic security, or an \
      authentication backend"),
    (&["psk_file", "psk_hint"], "it has no pre-shared keys; use certfile and keyfile"),
    (&["proxy_protocol_v2_require_tls"], "remove the key, and require TLS in the proxy"),
    (&["tls_engine", "tls_engine_kpass_sha1"], "it reads keys only from files; remove the key"),
];

/// Keys that have no effect, and the reason.
#[rustfmt::skip]
const IGNORED: &[(&[&str], &str)] = &[
    (&["autosave_interval", "autosave_on_changes", "retained_persistence", "store_clean_interval"],
     "Menzil writes each change to its journal"),
    (&["persistence_file"], "Menzil keeps a directory, which this key only tells from those of other brokers"),
    (&["log_dest", "log_facility", "log_timestamp", "log_timestamp_format", "websockets_log_level"],
     "Menzil writes one log in its own format, to standard error, a file, syslog and topics"),
    (&["user"], "only the drop-in image applies it; set the user in the service manager"),
    (&["allow_duplicate_messages"], "a client gets one copy for overlapping subscriptions"),
    (&["memory_limit"], "set MENZIL_MEMORY_HIGH_WATERMARK instead"),
    (&["set_tcp_nodelay"], "it is always set"),
    (&["cafile", "capath", "use_identity_as_username", "use_subject_as_username"],
     "the listener has no certfile, or requires no client certificate"),
    (&["crlfile"], "require_certificate is not true"),
    (&["ciphers_tls1.3"], "the listener has no certfile, or Menzil has none of these suites"),
    (&["http_dir"], "Menzil does not serve files"),
];

/// Returns what `key` applies to, or `None` if mosquitto has no such key.
pub(super) fn scope(key: &str) -> Option<Scope> {
    if key.starts_with("bridge_") {
        return Some(Scope::Bridge);
    }
    if key.starts_with("plugin_opt_") || key.starts_with("auth_opt_") {
        return Some(Scope::Global);
    }
    let (scope, _) = KEYS.iter().find(|(_, keys)| keys.contains(&key))?;
    Some(*scope)
}

/// Whether the value of this key begins with a number.
pub(super) fn is_numeric(key: &str) -> bool {
    #[rustfmt::skip]
    const OTHERS: [&str; 11] = [
        "bridge_max_packet_size", "bridge_receive_maximum", "bridge_session_expiry_interval",
        "keepalive_interval", "listener", "log_facility", "maximum_qos", "message_size_limit", "port",
        "restart_timeout", "sys_interval",
    ];
    key.starts_with("max_") || key.starts_with("global_max_") || OTHERS.contains(&key)
}

pub(in super::super) fn is_known_key(key: &str) -> bool {
    scope(key).is_some()
}

/// The error for an unknown key. It suggests a similar key if there is one.
pub(super) fn unknown_key_error(entry: &Entry) -> ConfigError {
    // The text after `=` or `:` may be a password, so the error leaves it out.
    if let Some((key, _)) = entry.key.split_once(['=', ':']) {
        return entry
            .clone()
            .with_key(key)
            .error("write the key, a space and the value");
    }
    let nearest = KEYS
        .iter()
        .flat_map(|(_, keys)| keys.iter())
        .map(|key| (edit_distance(key, &entry.key), key))
        .min();
    match nearest.filter(|(distance, _)| *distance <= TYPING_ERRORS_MAX) {
        Some((_, key)) => entry.error(format_args!("unknown key; did you mean {key}?")),
        None => entry.error("mosquitto.conf has no such key: correct or remove it"),
    }
}

/// Handles an entry that was not translated into a setting. An access restriction is an error, and
/// any other entry gets a notice that it has no effect.
pub(super) fn report_untranslated(entry: &Entry, out: &mut Translation) -> Result<(), ConfigError> {
    let find = |table: &[(&[&str], &'static str)]| {
        let found = table
            .iter()
            .find(|(keys, _)| keys.contains(&entry.key.as_str()));
        found.map(|(_, text)| *text)
    };
    match find(REFUSED) {
        Some(_) if entry.first_word() == "false" => {}
        Some(advice) => return Err(entry.unsupported_restriction_error(advice)),
        None => out.report_ignored(
            entry,
            find(IGNORED).unwrap_or("Menzil does not have this option"),
        ),
    }
    Ok(())
}
