//! RabbitMQ's plugins: which of them Menzil has built in, and the `enabled_plugins` file.

use std::io::ErrorKind;
use std::path::Path;

use super::ConfigError;
use crate::text_file::Text;

/// How Menzil supports a RabbitMQ plugin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// Its function is part of Menzil.
    BuiltIn,
    /// It may be enabled and configured, but does nothing.
    Inactive,
    /// Menzil does not have it.
    Missing,
}

/// The start of the names of the plugins that `cluster_peers` replaces.
pub(super) const PEER_DISCOVERY_PREFIX: &str = "rabbitmq_peer_discovery_";

/// This plugin is supported only if it reads its certificates from a directory.
pub const TRUST_STORE_PLUGIN: &str = "rabbitmq_trust_store";

/// The plugins that provide a way to log in, each with its name in the setting `auth_disabled`.
pub const LOGIN_PLUGINS: [(&str, &str); 4] = [
    ("rabbitmq_auth_backend_http", "http"),
    ("rabbitmq_auth_backend_ldap", "ldap"),
    ("rabbitmq_auth_backend_oauth2", "oauth2"),
    ("rabbitmq_auth_mechanism_ssl", "EXTERNAL"),
];

/// The start of the comment that records a disabled one of those. Omitting it from the list is not
/// enough, because earlier releases used it without being listed.
pub const DISABLED_COMMENT: &str = "% disabled: ";

const BUILT_IN: &[&str] = &[
    "rabbitmq_amqp1_0",
    "rabbitmq_auth_backend_cache",
    "rabbitmq_auth_backend_http",
    "rabbitmq_auth_backend_ldap",
    "rabbitmq_auth_backend_oauth2",
    "rabbitmq_auth_mechanism_ssl",
    "rabbitmq_consistent_hash_exchange",
    "rabbitmq_delayed_message_exchange",
    "rabbitmq_event_exchange",
    "rabbitmq_exchange_federation",
    "rabbitmq_federation",
    "rabbitmq_federation_common",
    "rabbitmq_federation_management",
    "rabbitmq_federation_prometheus",
    "rabbitmq_management",
    "rabbitmq_management_agent",
    "rabbitmq_mqtt",
    "rabbitmq_prometheus",
    "rabbitmq_queue_federation",
    "rabbitmq_random_exchange",
    "rabbitmq_recent_history_exchange",
    "rabbitmq_shovel",
    "rabbitmq_shovel_management",
    "rabbitmq_shovel_prometheus",
    "rabbitmq_stomp",
    "rabbitmq_stream",
    "rabbitmq_stream_common",
    "rabbitmq_stream_management",
    "rabbitmq_web_dispatch",
    "rabbitmq_web_mqtt",
    "rabbitmq_web_stomp",
];

const INACTIVE: &[&str] = &[
    "rabbitmq_peer_discovery_aws",
    "rabbitmq_peer_discovery_common",
    "rabbitmq_peer_discovery_consul",
    "rabbitmq_peer_discovery_etcd",
    "rabbitmq_peer_discovery_k8s",
    "rabbitmq_top",
    "rabbitmq_tracing",
    "rabbitmq_web_mqtt_examples",
    "rabbitmq_web_stomp_examples",
];

/// Whether Menzil has the plugin of that name.
pub fn support(name: &str) -> Support {
    if BUILT_IN.contains(&name) {
        Support::BuiltIn
    } else if INACTIVE.contains(&name) {
        Support::Inactive
    } else {
        Support::Missing
    }
}

/// The plugins that are built in or inactive, by name.
pub fn all() -> impl Iterator<Item = &'static str> {
    let mut names = [BUILT_IN, INACTIVE].concat();
    names.sort_unstable();
    names.into_iter()
}

/// The names in an `enabled_plugins` file, an Erlang list such as `[a,b].`; `None` without a file.
pub fn read(path: &Path) -> Result<Option<Vec<String>>, ConfigError> {
    let file = path.display();
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| ConfigError {
            place: file.to_string(),
            what: format!("cannot read the list of plugins: {error}"),
        })?,
    };
    let mut names = Vec::new();
    for (line, number) in Text::decode(&bytes).as_str_lossy().lines().zip(1_u64..) {
        let code = line.split('%').next().unwrap_or_default();
        let words = code.split(['[', ']', ',', '.', '\'', ' ', '\t']);
        for name in words.filter(|word| !word.is_empty()) {
            if !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return Err(ConfigError {
                    place: format!("{file}:{number}"),
                    what: format!(
                        "{name:?} is not a plugin name: write a list such as \
                         [rabbitmq_management,rabbitmq_mqtt]."
                    ),
                });
            }
            names.push(name.to_owned());
        }
    }
    Ok(Some(names))
}

/// The [`LOGIN_PLUGINS`] that an `enabled_plugins` file records as disabled, unless `enabled` has them.
pub fn read_disabled(path: &Path, enabled: &[String]) -> Vec<(&'static str, &'static str)> {
    // `read` reports an unreadable file.
    let bytes = std::fs::read(path).unwrap_or_default();
    let text = Text::decode(&bytes);
    let text = text.as_str_lossy();
    let is_disabled = |plugin: &str| {
        let mut recorded = text
            .lines()
            .filter_map(|line| line.strip_prefix(DISABLED_COMMENT));
        recorded.any(|name| name.trim() == plugin) && !enabled.iter().any(|name| name == plugin)
    };
    LOGIN_PLUGINS
        .into_iter()
        .filter(|(plugin, _)| is_disabled(plugin))
        .collect()
}
