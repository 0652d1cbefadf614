//! Handles the keys of `rabbitmq.conf` that were not translated into a setting.
//!
//! A key that limits access, or may do so, is a *restriction*. It stops startup, because ignoring
//! it could admit clients that RabbitMQ refuses. Other keys get a notice that says why they have no
//! effect. A *group* is the keys with a common prefix, and the *parts* of a key are separated by
//! dots.

use super::super::entry::Entry;
use super::{DIRECT_KEYS, Translation};
use crate::config::ConfigError;
use crate::config::layers::edit_distance;

/// The advice for an unsupported trust store. In this and other advice, "it" is Menzil.
pub(super) const TRUST_STORE_ADVICE: &str =
    "it reads trusted certificates only from files; put them in trust_store.directory";

/// The prefixes of known restrictions, each with advice. A key whose value is `false` is accepted.
#[rustfmt::skip]
const REFUSED: &[(&str, &str)] = &[
    ("trust_store.", TRUST_STORE_ADVICE),
    ("auth_ldap.queries.", "convert the file with --print-config and grant rights by ldap.groups"),
    ("auth_oauth2.scope_pattern_syntax", "scopes are wildcard patterns; remove the key and rewrite them"),
];

/// The prefixes of keys that have no effect, each with the reason. The first match applies.
#[rustfmt::skip]
const IGNORED: &[(&[&str], &str)] = &[
    (&["cluster_formation.", "autocluster.", "aws."],
     "to form a cluster, set MENZIL_CLUSTER, MENZIL_CLUSTER_PEERS and MENZIL_CLUSTER_SECRET"),
    (&["cluster_partition_handling"], "a minority of a cluster always stops serving clients"),
    (&["nodename"], "set MENZIL_NODE_NAME instead"),
    (&["distributed_cookie"], "set MENZIL_CLUSTER_SECRET instead"),
    (&["distribution."], "MENZIL_CLUSTER sets the address for other nodes"),
    (&["queue_leader_locator", "queue_master_locator", "mirroring_", "quorum_queue.",
       "management.restrictions.quorum_queue_replica_operations."],
     "a cluster replicates whole virtual hosts, each with one leader"),
    (&["cluster_", "net_ticktime", "raft.", "prevent_startup_if_node_was_reset"],
     "Menzil's clusters do not have this option"),
    (&["definitions.hashing."], "Menzil compares definitions by SHA-256"),
    (&["definitions."], "definitions.import_backend does not select it"),
    (&["credential_validator."], "credential_validator.validation_backend does not select it"),
    (&["consumer_disconnected_timeout"], "a consumer ends with its connection, also after a failover"),
    (&["stream.ssl_cert_login"], "stream clients log in with a certificate if auth_mechanisms lists EXTERNAL"),
    (&["log.dir"], "log.file names no file"),
    (&["log.file.rotation.", "log.default.rotation."], "rotated files are not compressed"),
    (&["log.syslog."], "log.syslog is off, or Menzil does not have this option"),
    (&["log.", "http_dispatch.access_log_dir"],
     "Menzil writes one log in one format, with levels for connection, queue and federation"),
    (&["stream.initial_credits", "stream.credits_"], "Menzil has its own flow control"),
    (&["deprecated_features."], "Menzil does not have this feature, or cannot turn it off"),
    (&["message_interceptors.", "mqtt.message_interceptors."], "Menzil does not have this interceptor"),
    (&["stream.replication.", "stream.read_ahead", "stream.data_dir", "stream_"],
     "streams are stored and replicated like queues"),
    (&["amqp1_0."], "AMQP 1.0 is built in, as in RabbitMQ 4"),
    (&["shovel.", "federation.", "amqp_client.", "amqp10_client."], "links are set up by their own definitions: see docs/guides/links.md"),
    (&["erlang.", "hipe_compile", "background_gc_", "delegate_count", "sysmon_handler.",
       "default_worker_pool_size", "socket_writer.", "credentials_obfuscation.",
       "vhost_restart_strategy"],
     "Menzil does not run on Erlang"),
    (&["mnesia_", "metadata_store.", "classic_queue.", "queue_index_", "msg_store_", "lazy_queue_",
       "message_store_", "mqtt.retained_message_store", "mqtt.durable_queue_type"],
     "Menzil stores everything in its journal"),
    (&["vm_memory_", "memory_monitor_interval", "disk_monitor_"], "Menzil measures resident memory and free space by itself"),
    (&["tcp_listen_options", "mqtt.tcp_listen_options", "num_acceptors.", "mqtt.num_acceptors."],
     "Menzil chooses its own socket options"),
    (&["ssl_allow_poodle_attack"], "Menzil has TLS 1.2 and 1.3"),
    (&["auth_cache.cached_backend"], "auth_backends does not list cache"),
    (&["auth_cache."], "Menzil caches permissions per connection"),
    (&["management.oauth_"], "management.oauth_enabled is not true, or auth_backends does not list oauth2"),
    (&["mqtt.ssl_cert_login_san_"], "mqtt.ssl_cert_client_id_from is not subject_alternative_name"),
    (&["collect_statistics", "management_agent."], "Menzil always collects its statistics"),
    (&["web_mqtt.num_acceptors.", "stream.num_acceptors.", "stream.tcp_listen_options",
       "stomp.num_acceptors.", "stomp.tcp_listen_options", "web_stomp.num_acceptors."],
     "Menzil chooses its own socket options"),
    (&["tracing.", "event_exchange.", "track_auth_attempt_source"], "Menzil does not have this option"),
    (&["default_policies.", "default_limits.", "runtime_parameters.", "queue_types.", "exchange_types.",
       "management.cors.", "management.headers."],
     "Menzil does not know this key; check its spelling"),
];

/// Groups in which an unknown key stops the start, because any of their keys may be a restriction.
#[rustfmt::skip]
const SECURITY_GROUPS: &[&str] = &[
    "ssl_options", "auth_ldap.", "auth_http.", "auth_oauth2.", "management.tcp.", "management.ssl.",
    "prometheus.tcp.", "prometheus.ssl.", "web_mqtt.tcp.", "web_mqtt.ssl.", "web_stomp.tcp.",
    "web_stomp.ssl.",
];

/// The keys in [`SECURITY_GROUPS`] that are safe to ignore, each with the reason. A key
/// matches if any of its parts is listed.
#[rustfmt::skip]
const HARMLESS_PARTS: &[(&[&str], &str)] = &[
    (&["depth"], "no listener verifies clients with it"),
    (&["cacertfile"], "the listener is off"),
    (&["verify", "peer_verification", "hostname_verification", "fail_if_no_peer_cert", "sni"],
     "no listener uses it, and a backend's server is verified unless auth_unverified names that backend"),
    (&["certfile", "keyfile", "password", "versions", "ciphers", "crl_check", "crl_sources"],
     "no listener uses it; connections to backends use TLS 1.2 or 1.3"),
    (&["client_renegotiation", "secure_renegotiate", "honor_cipher_order", "honor_ecc_order",
       "reuse_sessions", "dh", "dhfile", "eccs", "log_alert", "log_level", "bypass_pem_cache",
       "hibernate_after", "server_name_indication", "session_tickets", "middlebox_comp_mode"],
     "Menzil does not have this TLS option"),
    (&["backlog", "compress", "idle_timeout", "inactivity_timeout", "request_timeout",
       "shutdown_timeout", "max_keepalive", "max_connections", "connection_timeout", "connect_timeout",
       "connection_pool_size"],
     "Menzil manages these connections by itself"),
    (&["anon_auth"], "a login always needs a password or a certificate"),
    (&["log"], "Menzil writes one log with one level"),
    (&["group_lookup_base"], "it is used only by queries for nested groups, which do not apply"),
    (&["dn_lookup_base"], "auth_ldap.dn_lookup_attribute is not set"),
];

/// Groups whose keys are all translated or listed above, so that any other is a mistake that may
/// leave a permission too wide.
const FULLY_KNOWN_GROUPS: &[&str] = &["default_permissions.", "management.restrictions."];

/// The prefixes of built-in plugins. An unknown key with such a prefix has no effect, unless it may
/// be a restriction.
const PLUGINS: [&str; 7] = [
    "stomp.",
    "web_stomp.",
    "management.",
    "prometheus.",
    "mqtt.",
    "web_mqtt.",
    "stream.",
];

/// Keys that are translated, besides [`DIRECT_KEYS`].
#[rustfmt::skip]
const TRANSLATED: &[&str] = &[
    "listeners.", "loopback_users", "default_user", "default_pass", "default_vhost",
    "load_definitions", "auth_backends", "auth_mechanisms", "anonymous_login_user",
    "password_hashing_module", "proxy_protocol", "disk_free_limit", "default_queue_type",
    "default_policies.", "default_limits.", "node_tags.", "runtime_parameters.", "queue_types.",
    "exchange_types.", "http_dispatch.auth_backends.", "ssl_handshake_timeout", "web_mqtt.allow_origins",
    "web_mqtt.ws_path", "mqtt.ssl_cert_client_id_from", "mqtt.sparkplug", "mqtt.login_timeout",
    "mqtt.default_user", "mqtt.max_connections", "stream.max_connections", "web_mqtt.max_connections",
    "web_stomp.max_connections", "reverse_dns_lookups",
];

/// Substrings of unknown keys that suggest a restriction.
#[rustfmt::skip]
const RESTRICTION_HINTS: [&str; 9] = ["auth", "ssl", "tls", "listen", "loopback", "pass", "anonym", "origin", "operator_policy"];

fn known_prefixes() -> impl Iterator<Item = &'static str> {
    let ignored = IGNORED.iter().flat_map(|(prefixes, _)| prefixes.iter());
    let refused = REFUSED.iter().map(|(prefix, _)| prefix);
    TRANSLATED
        .iter()
        .chain(SECURITY_GROUPS)
        .chain(FULLY_KNOWN_GROUPS)
        .chain(&PLUGINS)
        .chain(refused)
        .chain(ignored)
        .copied()
}

/// Whether RabbitMQ has such a key.
pub(in super::super) fn is_known_key(key: &str) -> bool {
    DIRECT_KEYS.iter().any(|(name, ..)| *name == key)
        || known_prefixes().any(|prefix| key.starts_with(prefix))
}

/// Adds a notice for an untranslated entry, or fails if it is misspelt or may be a restriction.
pub(super) fn report_untranslated(entry: &Entry, out: &mut Translation) -> Result<(), ConfigError> {
    let key = entry.key.as_str();
    if let Some((_, advice)) = REFUSED.iter().find(|(prefix, _)| key.starts_with(prefix)) {
        return if entry.is_false() {
            Ok(())
        } else {
            Err(entry.unsupported_restriction_error(advice))
        };
    }

    // Look for misspellings first, because the prefixes below would match them and hide the
    // mistake.
    if let Some(intended) = intended_key(key) {
        return Err(entry.error(format_args!("unknown key; did you mean {intended}?")));
    }

    let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| key.starts_with(prefix));
    let has_part = |parts: &[&str]| key.split('.').any(|part| parts.contains(&part));
    let is_in_security_group = has_prefix(SECURITY_GROUPS);
    let reason = if is_in_security_group {
        check_backend_revocation(entry)?;
        HARMLESS_PARTS.iter().find(|(parts, _)| has_part(parts))
    } else {
        IGNORED.iter().find(|(prefixes, _)| has_prefix(prefixes))
    };
    let may_restrict_access = is_in_security_group
        || has_prefix(FULLY_KNOWN_GROUPS)
        || RESTRICTION_HINTS.iter().any(|hint| key.contains(hint));
    match reason {
        Some((_, reason)) => out.report_ignored(entry, reason),
        // `ssl_options = none` sets no option, so there is nothing to report.
        None if key.ends_with("ssl_options") && entry.value == "none" => {}
        None if may_restrict_access => {
            return Err(entry.error("unknown key that may restrict access: correct or remove it"));
        }
        None if has_prefix(&PLUGINS) => {
            out.report_ignored(entry, "the built-in plugin lacks this option");
        }
        None => out.report_ignored(entry, "Menzil does not know this key"),
    }
    Ok(())
}

fn check_backend_revocation(entry: &Entry) -> Result<(), ConfigError> {
    let is_check = entry.key.starts_with("auth_") && entry.key.ends_with(".crl_check");
    if is_check && !entry.is_false() {
        return Err(entry.unsupported_restriction_error(
            "it checks no revocation lists for backends; remove the key",
        ));
    }
    Ok(())
}

/// The translated key of which `key` appears to be a misspelling.
fn intended_key(key: &str) -> Option<String> {
    // Misspellings of these names are also detected in the last part of any key.
    const ENDINGS: [&str; 4] = [
        "allow_anonymous",
        "default_user",
        "load_definitions",
        "disable_basic_auth",
    ];
    let is_misspelling = |intended: &str, text: &str| {
        let is_prefix = text.starts_with(intended) || intended.starts_with(text);
        // One typing error is allowed, and another for every 12 characters.
        !is_prefix && edit_distance(intended, text) <= 1 + intended.len() / 12
    };
    let mut full_keys = DIRECT_KEYS.iter().map(|(name, ..)| name).chain(TRANSLATED);
    if let Some(intended) = full_keys.find(|intended| is_misspelling(intended, key)) {
        return Some((*intended).to_owned());
    }
    let (group, last) = key.rsplit_once('.')?;
    let intended = ENDINGS
        .iter()
        .find(|intended| is_misspelling(intended, last))?;
    Some(format!("{group}.{intended}"))
}
