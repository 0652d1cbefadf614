//! Translates `rabbitmq.conf` and the `RABBITMQ_*` variables.
//!
//! Each key and value is an [`Entry`]. The translating functions remove the entries that they
//! understand and write Menzil's settings to a [`Translation`]. The remaining entries are reported
//! as having no effect, or stop startup if they restrict access.

mod access;
mod backends;
mod defaults;
mod env_file;
mod erlang;
mod features;
mod ignored;
mod ldap;
mod listeners;
mod logging;
mod management;
mod stomp;
mod syntax;
mod variables;

use std::path::{Path, PathBuf};

use super::entry::{Entries, Entry};
use super::{Environment, Translation};
use crate::config::plugins::{self, Support, TRUST_STORE_PLUGIN};
use crate::config::rules::{Rule, rule_for_setting};
use crate::config::{ConfigError, Notice, Watermark};
use crate::text_file::Text;

pub(super) use ignored::is_known_key;

/// How the value of a key is converted for its setting.
#[derive(Clone, Copy)]
enum Conversion {
    Text,
    Boolean,
    Number,
    /// A number for which 0 and `infinity` mean no limit.
    Limit,
    /// A duration in milliseconds, which is rounded up to seconds.
    Milliseconds,
    /// A duration in minutes, which is converted to seconds.
    Minutes,
}

/// The keys that correspond to one setting, as (RabbitMQ's key, Menzil's setting, conversion). If
/// two keys for the same setting are present, the later row takes precedence.
#[rustfmt::skip]
const DIRECT_KEYS: &[(&str, &str, Conversion)] = &[
    ("heartbeat", "heartbeat_seconds", Conversion::Number),
    ("frame_max", "frame_max", Conversion::Limit),
    ("initial_frame_max", "initial_frame_max", Conversion::Limit),
    ("session_max_per_connection", "amqp1_sessions_max", Conversion::Number),
    ("link_max_per_session", "amqp1_links_max", Conversion::Number),
    ("stream.frame_max", "stream_frame_max", Conversion::Limit),
    ("stream.initial_frame_max", "stream_initial_frame_max", Conversion::Limit),
    ("stream.heartbeat", "stream_heartbeat_seconds", Conversion::Limit),
    ("stream.max_super_stream_partitions", "stream_partitions_max", Conversion::Number),
    ("stream.max_uncompressed_sub_entry_batch_size", "stream_batch_bytes_max", Conversion::Number),
    ("stream.advertised_tls_host", "stream_advertised_host", Conversion::Text),
    ("stream.advertised_host", "stream_advertised_host", Conversion::Text),
    ("stream.advertised_port", "stream_advertised_port", Conversion::Number),
    ("stream.advertised_tls_port", "stream_advertised_tls_port", Conversion::Number),
    ("channel_max", "channel_max", Conversion::Limit),
    ("max_channels", "channel_max", Conversion::Limit),
    ("max_channels_per_connection", "channel_max", Conversion::Limit),
    ("ranch_connection_max", "connections_max", Conversion::Limit),
    ("connection_max", "connections_max", Conversion::Limit),
    ("max_connections", "connections_max", Conversion::Limit),
    ("handshake_timeout", "handshake_timeout_seconds", Conversion::Milliseconds),
    ("max_message_size", "message_bytes_max", Conversion::Number),
    ("ssl_cert_login_from", "tls_login_from", Conversion::Text),
    ("ssl_cert_login_san_type", "tls_login_san_type", Conversion::Text),
    ("ssl_cert_login_san_index", "tls_login_san_index", Conversion::Number),
    ("management.login_session_timeout", "http_session_seconds", Conversion::Minutes),
    ("event_exchange.vhost", "event_virtual_host", Conversion::Text),
    ("mqtt.exchange", "mqtt_exchange", Conversion::Text),
    ("mqtt.prefetch", "mqtt_in_flight_max", Conversion::Limit),
    ("mqtt.ssl_cert_login", "mqtt_certificate_login", Conversion::Boolean),
    ("mqtt.subscription_ttl", "mqtt_session_expiry_max", Conversion::Milliseconds),
    ("mqtt.max_session_expiry_interval_seconds", "mqtt_session_expiry_max", Conversion::Number),
    ("mqtt.max_packet_size_authenticated", "mqtt_packet_bytes_max", Conversion::Number),
    ("mqtt.max_packet_size_unauthenticated", "mqtt_connect_bytes_max", Conversion::Number),
    ("mqtt.topic_alias_maximum", "mqtt_topic_alias_max", Conversion::Number),
    ("cluster_name", "cluster_name", Conversion::Text),
    ("cluster_formation.target_cluster_size_hint", "cluster_size_hint", Conversion::Number),
    ("consumer_timeout", "consumer_timeout_ms", Conversion::Number),
    ("consumer_max_per_channel", "consumers_per_channel_max", Conversion::Limit),
    ("channel_max_per_node", "channels_per_node_max", Conversion::Limit),
    ("max_channels_per_node", "channels_per_node_max", Conversion::Limit),
    ("vhost_max", "virtual_hosts_max", Conversion::Limit),
    ("cluster_queue_limit", "queues_max", Conversion::Number),
    ("cluster_exchange_limit", "exchanges_max", Conversion::Number),
    ("total_memory_available_override_value", "memory_bytes", Conversion::Number),
    ("definitions.skip_if_unchanged", "definitions_skip_unchanged", Conversion::Boolean),
    ("product.name", "product_name", Conversion::Text),
    ("product.version", "product_version", Conversion::Text),
    ("management.path_prefix", "http_path_prefix", Conversion::Text),
    ("management.http.max_body_size", "http_body_bytes_max", Conversion::Limit),
    ("prometheus.path", "metrics_path", Conversion::Text),
    ("prometheus.return_per_object_metrics", "metrics_per_object", Conversion::Boolean),
    ("prometheus.authentication.enabled", "metrics_login", Conversion::Boolean),
    ("motd_file", "motd_file", Conversion::Text),
    ("log.default.rotation.date", "log_rotation_date", Conversion::Text),
    ("log.default.rotation.size", "log_file_bytes_max", Conversion::Number),
    ("log.default.rotation.count", "log_files_kept", Conversion::Number),
    ("log.file.rotation.date", "log_rotation_date", Conversion::Text),
    ("log.file.rotation.size", "log_file_bytes_max", Conversion::Number),
    ("log.file.rotation.count", "log_files_kept", Conversion::Number),
    ("shovel.topology.predeclared", "shovel_predeclared", Conversion::Boolean),
    ("deprecated_features.permit.amqp_address_v1", "amqp1_address_v1", Conversion::Boolean),
    ("deprecated_features.permit.amqp_filter_set_bug", "amqp1_bare_filters", Conversion::Boolean),
    ("stomp.default_vhost", "stomp_virtual_host", Conversion::Text),
    ("stomp.default_topic_exchange", "stomp_exchange", Conversion::Text),
    ("stomp.default_nack_requeue", "stomp_nack_requeue", Conversion::Boolean),
    ("stomp.ssl_cert_login", "stomp_certificate_login", Conversion::Boolean),
    ("stomp.implicit_connect", "stomp_implicit_connect", Conversion::Boolean),
    ("stomp.hide_server_info", "stomp_hide_server", Conversion::Boolean),
    ("stomp.max_frame_size", "stomp_frame_max", Conversion::Limit),
    ("stomp.max_frame_size_unauthenticated", "stomp_initial_frame_max", Conversion::Limit),
    ("stomp.login_timeout", "stomp_login_timeout_seconds", Conversion::Milliseconds),
    ("web_stomp.ws_path", "stomp_ws_path", Conversion::Text),
    ("web_stomp.ws_frame", "stomp_ws_frame", Conversion::Text),
    ("web_stomp.use_http_auth", "stomp_ws_http_auth", Conversion::Boolean),
];

const CONFIG_DIRECTORY: &str = "/etc/rabbitmq";
const DEFAULT_FILE: &str = "/etc/rabbitmq/rabbitmq.conf";

/// The file that `RABBITMQ_CONFIG_FILE` names, with or without its extension. It may be missing.
/// `rabbitmq-env.conf` can replace the default path.
pub(in crate::config) fn config_file(
    environment: Environment<'_>,
) -> Result<Option<PathBuf>, ConfigError> {
    let Some(path) = named_config_file(environment) else {
        return Ok(None);
    };
    if path != Path::new(DEFAULT_FILE) {
        return Ok(Some(path));
    }
    let mut variables = env_file::with_env_file(&path, environment)?;
    variables.retain(|(name, value)| name == "RABBITMQ_CONFIG_FILE" && value != DEFAULT_FILE);
    Ok(named_config_file(Environment(&variables)).or(Some(path)))
}

/// Returns the path of a file that accompanies `config`. It is the value of `variable`, or else `name`
/// beside `config`. If nothing is there, RabbitMQ's own directory is tried, because
/// `RABBITMQ_CONFIG_FILE` does not move the other files.
fn companion_path(
    config: &Path,
    variable: &str,
    name: &str,
    environment: Environment<'_>,
) -> PathBuf {
    if let Some(path) = environment.get(variable) {
        return path.into();
    }
    let beside = config.with_file_name(name);
    let usual = Path::new(CONFIG_DIRECTORY).join(name);
    if environment.get("RABBITMQ_CONFIG_FILE").is_some() && !beside.exists() && usual.exists() {
        usual
    } else {
        beside
    }
}

fn plugins_path(config: &Path, environment: Environment<'_>) -> PathBuf {
    companion_path(
        config,
        "RABBITMQ_ENABLED_PLUGINS_FILE",
        "enabled_plugins",
        environment,
    )
}

/// Returns the `enabled_plugins` file that a server with this environment reads.
pub fn enabled_plugins_path(environment: &[(String, String)]) -> Result<PathBuf, ConfigError> {
    let RabbitMqVariables { config, variables } = RabbitMqVariables::read(environment)?;
    Ok(plugins_path(&config, Environment(&variables)))
}

/// The environment of `rabbitmq-server`, with the variables of its `rabbitmq-env.conf`.
#[doc(hidden)]
pub struct RabbitMqVariables {
    config: PathBuf,
    variables: Vec<(String, String)>,
}

impl RabbitMqVariables {
    /// `rabbitmq-server` sets this to the directory in which RabbitMQ's packages store their data.
    pub const PACKAGE_VARIABLE: &str = "_MENZIL_RABBITMQ_HOME";
    /// Is set if another node has the usual data directory, and so probably the default ports too.
    pub const FURTHER_NODE_VARIABLE: &str = "_MENZIL_IS_FURTHER_NODE";
    /// Is set if a command reads the variables, and not the server.
    pub const COMMAND_VARIABLE: &str = "_MENZIL_IS_COMMAND";

    pub fn read(environment: &[(String, String)]) -> Result<Self, ConfigError> {
        let environment = Environment(environment);
        let config = config_file(environment)?.unwrap_or_else(|| DEFAULT_FILE.into());
        let variables = env_file::with_env_file(&config, environment)?;
        Ok(Self { config, variables })
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        Environment(&self.variables).get(name)
    }

    /// Returns the data directory that the variables select.
    pub fn data_dir(&self) -> Option<PathBuf> {
        let environment = Environment(&self.variables);
        variables::data_dir(environment).or_else(|| package_data_dir(environment))
    }
}

fn named_config_file(environment: Environment<'_>) -> Option<PathBuf> {
    // `RABBITMQ_CONFIG_FILES` names additional files. If only that variable is set, the main file
    // has RabbitMQ's default path.
    let Some(name) = environment.get("RABBITMQ_CONFIG_FILE") else {
        let has_extra_files = environment.get("RABBITMQ_CONFIG_FILES").is_some();
        return has_extra_files.then(|| PathBuf::from(DEFAULT_FILE));
    };
    let path = Path::new(name);
    let is_complete = path.is_file() || path.extension().is_some();
    Some(if is_complete {
        path.to_owned()
    } else {
        path.with_extension("conf")
    })
}

/// Translates only the `RABBITMQ_*` variables. This applies when there is no `rabbitmq.conf`.
pub(in crate::config) fn translate_variables(
    environment: Environment<'_>,
) -> Result<Translation, ConfigError> {
    let mut entries = Entries::default();
    let mut out = Translation::default();
    variables::read(environment, &mut entries, &mut out)?;
    translate_entries(entries, out)
}

/// Translates `rabbitmq.conf` and the files beside it, with the variables.
pub(in crate::config) fn translate(
    path: &Path,
    text: &Text<'_>,
    environment: Environment<'_>,
) -> Result<Translation, ConfigError> {
    let variables = env_file::with_env_file(path, environment)?;
    let environment = Environment(&variables);
    let mut out = Translation::default();
    let no_keys = Text::decode(b"");
    let keys = if erlang::is_classic(text) {
        &no_keys
    } else {
        text
    };
    let mut entries = syntax::read_all(path, keys, environment)?;
    erlang::read_files(path, text, environment, &mut entries, &mut out)?;
    variables::read(environment, &mut entries, &mut out)?;
    // These values reproduce the defaults of RabbitMQ's MQTT plugin.
    out.set_derived("mqtt_translation", "plain");
    out.set_derived("mqtt_anonymous_user", "guest");
    out.set_derived("mqtt_password_first", true);
    out.set_derived("stomp_names_rabbitmq", true);
    // The file may keep MQTT off, or on loopback, although the management port is public.
    out.set_derived("http_mqtt_always", false);

    out.default_data_dir = package_data_dir(environment);

    let plugins_file = plugins_path(path, environment);
    let mut enabled = plugins::read(&plugins_file)?;
    if environment
        .get(RabbitMqVariables::FURTHER_NODE_VARIABLE)
        .is_some()
    {
        enabled.get_or_insert_default();
    }
    if let Some(enabled) = &mut enabled {
        let added = environment
            .get("RABBITMQ_ENABLED_PLUGINS")
            .unwrap_or_default();
        let names = added
            .split(',')
            .map(str::trim)
            .filter(|name| name.starts_with("rabbitmq_"));
        enabled.extend(names.map(str::to_owned));
        apply_trust_store_plugin(enabled, &mut entries, &mut out);
    }
    let anonymous_password = access::anonymous_password(&entries).to_owned();
    let amqp_password = entries
        .get("anonymous_login_pass")
        .map(|entry| entry.value.clone());
    let mut out = translate_entries(entries, out)?;
    let has_amqp_login = amqp_password.is_some() || out.table.contains_key("amqp_anonymous_user");
    if has_amqp_login && environment.get("MENZIL_AMQP_ANONYMOUS_USER").is_none() {
        out.set_derived(
            "amqp_anonymous_password",
            amqp_password.as_deref().unwrap_or("guest"),
        );
    }
    // Local anonymous clients need that password too, unless the operator has made other rules for them.
    let has_own_rules = ["MENZIL_MQTT_ANONYMOUS", "MENZIL_MQTT_ANONYMOUS_USER"]
        .into_iter()
        .any(|name| environment.get(name).is_some());
    if !has_own_rules && !out.table.contains_key("mqtt_anonymous") {
        out.set_derived("mqtt_anonymous_password", anonymous_password);
    }
    if let Some(enabled) = enabled {
        report_plugins(&plugins_file, &enabled, &mut out)?;
        listeners::apply_plugins(&enabled, &mut out);
        apply_login_plugins(&plugins_file, &enabled, &mut out);
    }
    Ok(out)
}

/// Returns the data directory under RabbitMQ's default for `MNESIA_BASE`, if that is writable.
fn package_data_dir(environment: Environment<'_>) -> Option<PathBuf> {
    let home = Path::new(environment.get(RabbitMqVariables::PACKAGE_VARIABLE)?);
    let base = home.join("mnesia");
    let is_writable = |path: &Path| rustix::fs::access(path, rustix::fs::Access::WRITE_OK).is_ok();
    // The image has a default of its own, which is on a volume.
    let is_image = environment.get("MENZIL_DEFAULTS").is_some();
    (!is_image && (is_writable(&base) || is_writable(home))).then(|| base.join("menzil"))
}

/// Translates all entries, and reports those that have no setting.
fn translate_entries(
    mut entries: Entries,
    mut out: Translation,
) -> Result<Translation, ConfigError> {
    stomp::translate(&mut entries, &mut out)?;
    for (key, setting, conversion) in DIRECT_KEYS {
        if let Some(entry) = entries.take(key) {
            set_direct(setting, *conversion, &entry, &mut out)?;
        }
    }

    // The default limit on partly received messages, 256 MiB, must grow with the largest message.
    if let Some(size) = out.table.get("message_bytes_max").cloned()
        && size.as_integer() > Some(256 << 20)
    {
        out.set_derived("assembling_bytes_per_connection", size);
    }
    if let Some(entry) = entries
        .take("mqtt.vhost")
        .filter(|entry| entry.value != "/")
    {
        out.set("virtual_hosts", vec!["/", &entry.value], &entry)?;
        out.set("mqtt_virtual_host", entry.value.as_str(), &entry)?;
        out.set_derived("mqtt_user_selects_virtual_host", true);
    }

    count_listed_peers(&entries, &mut out);
    translate_watermarks(&mut entries, &mut out)?;
    logging::translate(&mut entries, &mut out)?;
    management::translate(&mut entries, &mut out)?;
    features::translate(&mut entries, &mut out)?;
    defaults::translate(&mut entries, &mut out)?;
    listeners::translate(&mut entries, &mut out)?;
    access::translate(&mut entries, &mut out)?;
    backends::translate(&mut entries, &mut out)?;

    for entry in entries.into_values() {
        ignored::report_untranslated(&entry, &mut out)?;
    }
    Ok(out)
}

/// Converts the value of `entry` as `conversion` says, and stores it in `setting`. `u64::MAX`
/// stands for the largest value that the setting allows.
fn set_direct(
    setting: &str,
    conversion: Conversion,
    entry: &Entry,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let number = match conversion {
        Conversion::Text => return out.set(setting, entry.value.as_str(), entry),
        Conversion::Boolean => return out.set(setting, entry.parse_boolean()?, entry),
        _ if matches!(entry.first_word(), "infinity" | "undefined" | "false") => u64::MAX,
        Conversion::Limit if entry.parse_limit() == Ok(u64::MAX) => u64::MAX,
        Conversion::Number | Conversion::Limit
            if matches!(rule_for_setting(setting), Some(Rule::Bytes(..))) =>
        {
            entry.parse_size()?
        }
        Conversion::Number => entry.parse_number()?,
        Conversion::Limit => entry.parse_limit()?,
        Conversion::Milliseconds => entry.parse_number()?.div_ceil(1000),
        Conversion::Minutes => entry.parse_number()?.saturating_mul(60),
    };
    out.set_number(setting, number, entry)
}

/// A list of peers forms no cluster, but it tells the doctor that the node should not serve alone.
fn count_listed_peers(entries: &Entries, out: &mut Translation) {
    let peers = entries
        .clone()
        .take_with_prefix("cluster_formation.classic_config.nodes");
    if let Ok(count @ 2..=1000) = i64::try_from(peers.len()) {
        out.table.entry("cluster_size_hint").or_insert(count.into());
    }
}

fn translate_watermarks(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    for (prefix, setting) in [
        ("vm_memory_high_watermark", "memory_high_watermark"),
        ("disk_free_limit", "disk_free_limit"),
    ] {
        let relative = entries.take(&format!("{prefix}.relative"));
        if let Some(entry) = entries.take(&format!("{prefix}.absolute")) {
            let text = entry
                .fractional_size()
                .map_or_else(|| entry.value.clone(), |bytes| bytes.to_string());
            let Ok(size @ Watermark::Absolute(_)) = text.parse() else {
                return Err(
                    entry.invalid_value_error("a whole number of bytes, or one with a unit: 2GB")
                );
            };
            out.set(setting, size.to_string(), &entry)?;
            if let Some(relative) = relative {
                out.report_ignored(&relative, "the absolute limit takes precedence");
            }
        } else if let Some(entry) = relative {
            let fraction = entry
                .value
                .parse::<f64>()
                .map_err(|_| entry.invalid_value_error("a fraction, such as 0.6"))?;
            // `Debug` writes `2.0` instead of `2`, which would be read as a number of bytes.
            out.set(setting, format!("{fraction:?}"), &entry)?;
        }
    }
    Ok(())
}

/// Ignores the trust store's keys unless its plugin is enabled. Menzil supports that plugin only if
/// it reads certificates from a directory. In that case, the plugin's name is removed from
/// `enabled`, because `report_plugins` would refuse it.
fn apply_trust_store_plugin(
    enabled: &mut Vec<String>,
    entries: &mut Entries,
    out: &mut Translation,
) {
    if !enabled.iter().any(|name| name == TRUST_STORE_PLUGIN) {
        for (_, entry) in entries.take_with_prefix("trust_store") {
            out.report_ignored(&entry, "enabled_plugins does not list its plugin");
        }
    } else if entries.get("trust_store.directory").is_some() {
        enabled.retain(|name| name != TRUST_STORE_PLUGIN);
    }
}

/// Refuses the logins of disabled plugins, and reports those that work although they are not listed.
fn apply_login_plugins(plugins_file: &Path, enabled: &[String], out: &mut Translation) {
    let disabled = plugins::read_disabled(plugins_file, enabled);
    if !disabled.is_empty() {
        let names: Vec<_> = disabled.iter().map(|(_, name)| *name).collect();
        out.set_derived("auth_disabled", names);
    }
    for (plugin, name) in plugins::LOGIN_PLUGINS {
        let is_configured = ["auth_backends", "http_auth_backends", "amqp_mechanisms"]
            .into_iter()
            .filter_map(|setting| out.table.get(setting)?.as_array())
            .flatten()
            .filter_map(toml::Value::as_str)
            .any(|item| item.split('+').any(|part| part == name));
        if !is_configured || enabled.iter().any(|listed| listed == plugin) {
            continue;
        }
        let what = if disabled.contains(&(plugin, name)) {
            "is disabled, so its logins are refused"
        } else {
            "is not listed, but is configured and accepts logins: enable or disable it with rabbitmq-plugins"
        };
        out.notices.push(Notice {
            place: plugins_file.display().to_string(),
            key: plugin.to_owned(),
            what: what.to_owned(),
        });
    }
}

fn report_plugins(
    plugins_file: &Path,
    names: &[String],
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for name in names {
        let entry = Entry {
            key: name.clone(),
            value: String::new(),
            place: plugins_file.display().to_string(),
            directory: PathBuf::new(),
        };
        match plugins::support(name) {
            Support::BuiltIn => {}
            Support::Inactive if name.starts_with(plugins::PEER_DISCOVERY_PREFIX) => {
                out.report_ignored(&entry, "list the cluster's nodes in MENZIL_CLUSTER_PEERS");
            }
            Support::Inactive => out.report_ignored(&entry, "this plugin is inactive in Menzil"),
            Support::Missing if name == TRUST_STORE_PLUGIN => {
                return Err(entry.unsupported_restriction_error(ignored::TRUST_STORE_ADVICE));
            }
            Support::Missing => out.report_ignored(&entry, "Menzil does not have this plugin"),
        }
    }
    Ok(())
}
