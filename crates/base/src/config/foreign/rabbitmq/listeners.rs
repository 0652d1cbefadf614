//! Translates RabbitMQ's listeners and their TLS options. The functions remove the keys that they
//! understand from `entries`, and write Menzil's settings to `out`.
//!
//! Invariant: a listener that the file names binds the same addresses as in RabbitMQ, which is
//! every address if the file gives only a port. Other listeners keep Menzil's defaults.
//!
//! The *trust store* is RabbitMQ's plugin for individually trusted client certificates. Its
//! *providers* are the sources of those certificates.

use std::net::IpAddr;

use toml::{Table, Value};

use super::super::entry::{Entries, Entry};
use super::super::translation::format_address;
use super::{Conversion, Translation, set_direct};
use crate::config::{ConfigError, Notice};

/// Listeners with one address: the prefix of their keys, their setting and their default port.
const WEB_LISTENERS: [(&str, &str, u16); 8] = [
    ("management.tcp", "http", 15672),
    ("management.ssl", "http_tls", 15671),
    ("prometheus.tcp", "metrics", 15692),
    ("prometheus.ssl", "metrics_tls", 15691),
    ("web_mqtt.tcp", "mqtt_ws", 15675),
    ("web_mqtt.ssl", "mqtt_wss", 15676),
    ("web_stomp.tcp", "stomp_ws", 15674),
    ("web_stomp.ssl", "stomp_wss", 15673),
];

const TRUST_STORE: &str = "trust_store.directory";

/// Keys that correspond to one setting.
#[rustfmt::skip]
const DIRECT_KEYS: [(&str, &str, Conversion); 4] = [
    ("reverse_dns_lookups", "reverse_dns_lookups", Conversion::Boolean),
    ("mqtt.login_timeout", "mqtt_login_timeout_seconds", Conversion::Milliseconds),
    ("ssl_handshake_timeout", "tls_handshake_timeout_seconds", Conversion::Milliseconds),
    ("web_mqtt.ws_path", "mqtt_ws_path", Conversion::Text),
];

pub(super) fn translate(entries: &mut Entries, out: &mut Translation) -> Result<(), ConfigError> {
    rename_legacy_keys(entries)?;
    apply_socket_addresses(entries)?;
    for (key, setting, conversion) in DIRECT_KEYS {
        if let Some(entry) = entries.take(key) {
            set_direct(setting, conversion, &entry, out)?;
        }
    }
    if entries.take_boolean("mqtt.sparkplug")? == Some(true) {
        out.set_derived("mqtt_sparkplug", true);
    }
    translate_origins("web_mqtt.allow_origins", "mqtt_ws_origins", entries, out)?;
    translate_protocol_listeners(entries, out)?;
    translate_web_listeners(entries, out)?;
    translate_proxy_protocol(entries, out)?;
    report_unused_trust_store_keys(entries, out);
    Ok(())
}

/// Translates the AMQP, MQTT, STOMP and stream listeners, which share `ssl_options`.
fn translate_protocol_listeners(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    // Reading `ssl_options` removes its entries, so the result is kept for later TLS listeners.
    let mut shared_tls = None;
    for (prefix, setting) in [
        ("listeners.tcp", "amqp"),
        ("listeners.ssl", "amqp_tls"),
        ("mqtt.listeners.tcp", "mqtt"),
        ("mqtt.listeners.ssl", "mqtt_tls"),
        ("stomp.listeners.tcp", "stomp"),
        ("stomp.listeners.ssl", "stomp_tls"),
        ("stream.listeners.tcp", "stream"),
        ("stream.listeners.ssl", "stream_tls"),
    ] {
        let Some(entry) = translate_address_list(prefix, setting, entries, out)? else {
            continue;
        };
        if setting.ends_with("_tls") {
            let tls = match shared_tls.take() {
                Some(tls) => tls,
                None => Tls::take("ssl_options", &entry, entries, out)?,
            };
            tls.apply(setting, out);
            shared_tls = Some(tls);
        }
    }
    Ok(())
}

/// Translates the HTTP and WebSocket listeners, each of which has its own TLS options.
fn translate_web_listeners(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for (prefix, setting, port) in WEB_LISTENERS {
        let Some(entry) = translate_address(prefix, setting, port, entries, out)? else {
            continue;
        };
        if let Some(plugin) = prefix.strip_suffix(".ssl") {
            Tls::take(prefix, &entry, entries, out)?.apply(setting, out);
            // With only a TLS listener configured, RabbitMQ does not open the plain one.
            if plugin == "management" && !out.table.contains_key("http") {
                out.set_derived("http", "off");
            }
        }
    }
    Ok(())
}

fn translate_proxy_protocol(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for (key, listeners) in [
        ("proxy_protocol", ["amqp", "amqp_tls"]),
        ("mqtt.proxy_protocol", ["mqtt", "mqtt_tls"]),
        ("web_mqtt.proxy_protocol", ["mqtt_ws", "mqtt_wss"]),
        ("stomp.proxy_protocol", ["stomp", "stomp_tls"]),
        ("web_stomp.proxy_protocol", ["stomp_ws", "stomp_wss"]),
    ] {
        if entries.take_boolean(key)? == Some(true) {
            for listener in listeners {
                out.require_proxy_header(listener);
            }
        }
    }
    Ok(())
}

/// Translates `KEY.NAME = ORIGIN`. `KEY = none` allows every origin.
pub(super) fn translate_origins(
    key: &str,
    setting: &str,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for (_, entry) in entries.take_with_prefix(key) {
        out.push(setting, entry.value.trim_matches('"'));
    }
    match entries.take(key).filter(|entry| entry.value != "none") {
        Some(entry) => Err(entry.invalid_value_error(&format!("none, or {key}.1 = ORIGIN"))),
        None => Ok(()),
    }
}

/// Reports the trust store's unused keys. Providers other than the directory stay in `entries`, so
/// that they are refused later.
fn report_unused_trust_store_keys(entries: &mut Entries, out: &mut Translation) {
    if let Some(entry) = entries.take(TRUST_STORE) {
        out.report_ignored(&entry, "no listener uses ssl_options");
    }
    if let Some(entry) = entries.take("trust_store.refresh_interval") {
        out.report_ignored(&entry, "the directory is read every tls_watch_seconds");
    }
    for (_, entry) in entries.take_with_prefix("trust_store.providers") {
        if !matches!(
            entry.first_word(),
            "file" | "rabbit_trust_store_file_provider"
        ) {
            entries.insert(entry);
        }
    }
}

/// Closes the listeners of plugins that are not enabled, and opens the listeners of enabled
/// plugins.
pub(super) fn apply_plugins(enabled: &[String], out: &mut Translation) {
    // A suffix such as `_mqtt` also matches `rabbitmq_web_mqtt`, which depends on the MQTT plugin.
    let has_plugin = |part: &str| enabled.iter().any(|name| name.ends_with(part));
    for (is_enabled, settings) in [
        (has_plugin("_management"), ["http", "http_tls"]),
        (has_plugin("_prometheus"), ["metrics", "metrics_tls"]),
        (has_plugin("_mqtt"), ["mqtt", "mqtt_tls"]),
        (
            has_plugin("_stream") || has_plugin("_stream_management"),
            ["stream", "stream_tls"],
        ),
        (has_plugin("_web_mqtt"), ["mqtt_ws", "mqtt_wss"]),
        (has_plugin("_stomp"), ["stomp", "stomp_tls"]),
        (has_plugin("_web_stomp"), ["stomp_ws", "stomp_wss"]),
    ] {
        if is_enabled {
            continue;
        }
        for setting in settings {
            let previous = out.table.insert(setting.to_owned(), "off".into());
            let was_open = previous.is_some_and(|address| address.as_str() != Some("off"));
            if let Some(place) = out.places.get(setting)
                && was_open
            {
                out.notices.push(Notice {
                    place: place.clone(),
                    key: "the listener".to_owned(),
                    what: "has no effect: enabled_plugins does not list its plugin".to_owned(),
                });
            }
        }
    }
    for name in enabled {
        enable_plugin_listeners(name, out);
    }
}

/// Opens the listeners of a plugin that are off by default.
pub(super) fn enable_plugin_listeners(name: &str, out: &mut Translation) {
    let stomp = ("stomp", 61613);
    match name {
        "rabbitmq_web_mqtt" => out.plugin_ports.push(("mqtt_ws", 15675)),
        "rabbitmq_stomp" | "stomp" => out.plugin_ports.push(stomp),
        "web_stomp" => out.plugin_ports.push(("stomp_ws", 15674)),
        // Web STOMP depends on the STOMP plugin, which RabbitMQ therefore enables too.
        "rabbitmq_web_stomp" => out.plugin_ports.extend([stomp, ("stomp_ws", 15674)]),
        _ => {}
    }
}

/// Renames the keys `management.listener.*` of older RabbitMQ releases to their current names.
fn rename_legacy_keys(entries: &mut Entries) -> Result<(), ConfigError> {
    let is_tls = entries.take_boolean("management.listener.ssl")? == Some(true);
    for (name, entry) in entries.take_with_prefix("management.listener") {
        let key = match name.strip_prefix("ssl_opts.") {
            Some(option) => format!("management.ssl.{option}"),
            None if is_tls => format!("management.ssl.{name}"),
            None => format!("management.tcp.{name}"),
        };
        entries.insert(Entry { key, ..entry });
    }
    Ok(())
}

/// Applies the socket option `ip`, which replaces the address of each listener that has the option.
fn apply_socket_addresses(entries: &mut Entries) -> Result<(), ConfigError> {
    let tls_ip = entries.take("ssl_options.ip");
    for (plugin, default_port) in [
        ("", 5672),
        ("mqtt.", 1883),
        ("stomp.", 61613),
        ("stream.", 5552),
    ] {
        let ip = entries.take(&format!("{plugin}tcp_listen_options.ip"));
        if let Some(ip) = tls_ip.as_ref().or(ip.as_ref()) {
            replace_hosts(&format!("{plugin}listeners.ssl"), ip, entries)?;
        }
        let Some(ip) = ip else {
            continue;
        };
        let prefix = format!("{plugin}listeners.tcp");
        if entries.get(&prefix).is_none() && !entries.has_prefix(&prefix) {
            entries.insert(Entry {
                key: format!("{prefix}.default"),
                value: default_port.to_string(),
                ..ip.clone()
            });
        }
        replace_hosts(&prefix, &ip, entries)?;
    }
    Ok(())
}

fn replace_hosts(prefix: &str, ip: &Entry, entries: &mut Entries) -> Result<(), ConfigError> {
    if ip.value.parse::<IpAddr>().is_err() {
        return Err(ip.invalid_value_error("an IP address, such as {127,0,0,1}"));
    }
    for (_, mut entry) in entries.take_with_prefix(prefix) {
        let port = entry.value.rsplit(':').next().unwrap_or_default();
        entry.value = format!("{}:{port}", ip.value);
        entries.insert(entry);
    }
    Ok(())
}

/// Translates `PREFIX.NAME = [IP:]PORT` and `PREFIX = none`. Returns the listener's first entry,
/// for use in errors, or `None` if the listener is off or not configured.
fn translate_address_list(
    prefix: &str,
    setting: &str,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Option<Entry>, ConfigError> {
    let listed = entries.take_with_prefix(prefix);
    if let Some(entry) = entries.take(prefix) {
        if entry.value != "none" {
            return Err(entry.invalid_value_error(&format!("none, or {prefix}.default = PORT")));
        }
        for (_, entry) in &listed {
            out.report_ignored(entry, &format!("{prefix} is none"));
        }
        out.set(setting, "off", &entry)?;
        return Ok(None);
    }

    let mut addresses = Vec::new();
    for (_, entry) in &listed {
        let address = parse_address(entry)?;
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    let Some((_, first)) = listed.into_iter().next() else {
        return Ok(None);
    };
    out.set(setting, addresses.join(","), &first)?;
    Ok(Some(first))
}

fn parse_address(entry: &Entry) -> Result<String, ConfigError> {
    let Some((host, port)) = entry.value.rsplit_once(':') else {
        return Ok(format_address("*", entry.parse_port(&entry.value)?));
    };
    let host = host.trim_matches(['[', ']']);
    if host != "localhost" && host.parse::<IpAddr>().is_err() {
        return Err(entry.invalid_value_error("PORT or IP:PORT, such as 127.0.0.1:5672"));
    }
    Ok(format_address(host, entry.parse_port(port)?))
}

/// Translates `PREFIX.ip`, `PREFIX.port` and `PREFIX.listener`. Returns the entry that set the
/// address, for use in errors, or `None` if the listener is off or not configured.
fn translate_address(
    prefix: &str,
    setting: &str,
    default_port: u16,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Option<Entry>, ConfigError> {
    let [ip, port, listener] =
        ["ip", "port", "listener"].map(|key| entries.take(&format!("{prefix}.{key}")));
    let (text, entry) = match (listener, port, ip) {
        (Some(entry), ..) if entry.value == "none" => {
            out.set(setting, "off", &entry)?;
            return Ok(None);
        }
        (Some(entry), None, None) => (parse_address(&entry)?, entry),
        (_, Some(entry), ip) => {
            let host = ip.as_ref().map_or("*", |ip| &ip.value);
            (format_address(host, entry.parse_port(&entry.value)?), entry)
        }
        (_, None, Some(entry)) => (format_address(&entry.value, default_port), entry),
        (None, None, None) => return Ok(None),
    };
    out.set(setting, text, &entry)?;
    Ok(Some(entry))
}

/// One group of TLS options, such as `ssl_options.*`.
struct Tls {
    options: Table,
    /// Whether client certificates are verified, but a client may connect without one.
    is_client_optional: bool,
}

impl Tls {
    /// Removes and translates the TLS options under `prefix`. An error for a missing file points to
    /// the entry `listener`.
    fn take(
        prefix: &str,
        listener: &Entry,
        entries: &mut Entries,
        out: &mut Translation,
    ) -> Result<Self, ConfigError> {
        let key = |name: &str| format!("{prefix}.{name}");

        let mut options = Table::new();
        let certificate = entries
            .take(&key("certfile"))
            .ok_or_else(|| missing_file_error(listener, &key("certfile")))?;
        let key_file = entries.take(&key("keyfile"));
        let private_key = key_file.as_ref().unwrap_or(&certificate);
        options.insert("certificate".into(), certificate.path().into());
        options.insert("key".into(), private_key.path().into());
        if let Some(entry) = entries.take(&key("password")) {
            options.insert("key_password".into(), entry.value.into());
        }

        let mut tls = Self {
            options,
            is_client_optional: false,
        };
        tls.take_client_verification(prefix, listener, entries, out)?;

        let versions = entries.take_with_prefix(&key("versions"));
        if let Some((_, first)) = versions.first() {
            tls.options.insert(
                "versions".into(),
                Self::parse_versions(&versions, first, out)?,
            );
        }
        let ciphers = entries.take_with_prefix(&key("ciphers"));
        if let Some((_, first)) = ciphers.first() {
            let names: Vec<_> = ciphers
                .iter()
                .map(|(_, entry)| entry.value.as_str())
                .collect();
            tls.options
                .insert("ciphers".into(), out.supported_ciphers(&names, first)?);
        }
        Ok(tls)
    }

    /// Removes and translates the options for client certificates.
    fn take_client_verification(
        &mut self,
        prefix: &str,
        listener: &Entry,
        entries: &mut Entries,
        out: &mut Translation,
    ) -> Result<(), ConfigError> {
        let key = |name: &str| format!("{prefix}.{name}");
        let has_verify_peer = match entries.take(&key("verify")) {
            Some(entry) if entry.value == "verify_peer" => true,
            Some(entry) if entry.value != "verify_none" => {
                return Err(entry.invalid_value_error("verify_peer or verify_none"));
            }
            Some(_) | None => false,
        };
        let is_required = entries.take_boolean(&key("fail_if_no_peer_cert"))?;
        // As in RabbitMQ, the trust store turns verification on, and adds to the CAs.
        let trust_store = if prefix == "ssl_options" {
            entries.take(TRUST_STORE)
        } else {
            None
        };
        let verifies_clients = has_verify_peer || trust_store.is_some();
        if !verifies_clients {
            if let Some(ca) = entries.take(&key("cacertfile")) {
                self.options.insert("issuers".into(), ca.path().into());
            }
            return Ok(());
        }

        self.is_client_optional = is_required == Some(false);
        let ca = entries.take(&key("cacertfile"));
        if ca.is_none() && trust_store.is_none() {
            return Err(missing_file_error(listener, &key("cacertfile")));
        }
        if let Some(ca) = ca {
            self.options.insert("client_ca".into(), ca.path().into());
        }
        if let Some(trust_store) = trust_store {
            self.options
                .insert("client_certificates".into(), trust_store.path().into());
        }
        if let Some(entry) = entries.take(&key("depth")) {
            let depth = out.clamp_to_range("tls_client_depth", entry.parse_number()?, &entry);
            self.options.insert("client_depth".into(), depth.into());
        }
        check_revocation(prefix, entries)
    }

    fn parse_versions(
        listed: &[(String, Entry)],
        first: &Entry,
        out: &mut Translation,
    ) -> Result<Value, ConfigError> {
        let mut versions = Vec::new();
        for (_, entry) in listed {
            match entry.value.as_str() {
                "tlsv1.2" => versions.push("1.2"),
                "tlsv1.3" => versions.push("1.3"),
                "tlsv1.1" | "tlsv1" | "sslv3" => {
                    out.report_ignored(entry, "Menzil has TLS 1.2 and 1.3");
                }
                _ => return Err(entry.invalid_value_error("tlsv1.2 or tlsv1.3")),
            }
        }
        if versions.is_empty() {
            return Err(first.invalid_value_error("tlsv1.2 or tlsv1.3"));
        }
        Ok(versions.into())
    }

    fn apply(&self, listener: &str, out: &mut Translation) {
        out.set_tls(listener, &self.options);
        if self.is_client_optional {
            out.push("tls_client_optional", listener);
        }
    }
}

fn missing_file_error(listener: &Entry, key: &str) -> ConfigError {
    listener.error(format!("TLS needs a file: set {key}"))
}

/// Fails if `crl_check` is enabled, because Menzil does not download revocation lists.
fn check_revocation(prefix: &str, entries: &Entries) -> Result<(), ConfigError> {
    match entries.get(&format!("{prefix}.crl_check")) {
        Some(entry) if !entry.is_false() => Err(entry.unsupported_restriction_error(
            "it does not download revocation lists; remove the key and name a file of lists in \
             MENZIL_TLS_CLIENT_CRL",
        )),
        Some(_) | None => Ok(()),
    }
}
