//! Translates Mosquitto's listeners, with their TLS and security options, into Menzil's settings.
//!
//! The first listener's options become the top-level settings. A listener with other options, or a
//! second listener with the same transport, becomes the table `[mqtt_listeners.port_PORT]`.
//!
//! If the listeners differ in their password files, ACL files or mount points, these options go
//! into each listener's table. The top-level settings, which the HTTP port and the Redis listener
//! use, then lack these restrictions. They are therefore set to refuse anonymous clients,
//! unverified user names and certificate logins.
//!
//! To *take* an option is to remove it from the parsed file. Options that nothing takes are
//! reported. [`Translation::set_derived`] stores a setting without validating it or recording its
//! source.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use toml::{Table, Value};

use super::super::entry::{Entries, Entry};
use super::syntax::{DYNAMIC_SECURITY_FILE, File};
use super::{Translation, keys};
use crate::ciphers::{is_supported_cipher, tls_1_2_cipher_names};
use crate::config::listeners::check_mount_point;
use crate::config::{Address, ConfigError, MQTT_VERSIONS};

const DEFAULT_PORT: u16 = 1883;

/// The options that the listeners share unless `per_listener_settings` is true.
const SHARED_OPTIONS: [&str; 6] = [
    "allow_anonymous",
    "auto_id_prefix",
    "allow_zero_length_clientid",
    "password_file",
    "acl_file",
    DYNAMIC_SECURITY_FILE,
];

/// The options that determine a client's user and topics. Each pair is mosquitto's key and the key
/// in `[mqtt_listeners.NAME]`.
const ACCESS_OPTIONS: [(&str, &str); 4] = [
    ("password_file", "password_file"),
    ("acl_file", "acl_file"),
    (DYNAMIC_SECURITY_FILE, "dynamic_security_file"),
    ("mount_point", "mount_point"),
];

/// A listener of `mosquitto.conf`.
struct Listener {
    address: String,
    is_websocket: bool,
    is_proxied: bool,
    tls: Option<Table>,
    /// The MQTT options, by the keys of `[mqtt_listeners.NAME]`. Every listener has the same keys,
    /// except for those that are copied from `access`.
    options: Table,
    connections_max: Option<i64>,
    /// The [`ACCESS_OPTIONS`] that are set, by the keys of `[mqtt_listeners.NAME]`.
    access: BTreeMap<&'static str, Entry>,
}

/// Takes the listeners out of `file`, each with the shared options that it does not override.
fn take_listeners(file: &mut File, out: &mut Translation) -> Result<Vec<Listener>, ConfigError> {
    let mut sections = std::mem::take(&mut file.listeners);
    let default = std::mem::take(&mut file.default_listener);
    let has_default_address =
        default.get("port").is_some() || default.get("bind_address").is_some();
    // Mosquitto opens its default listener only if it has an address or there is no other listener.
    if sections.is_empty() || has_default_address {
        sections.insert(0, default);
    } else {
        for entry in default.into_values() {
            // These keys apply to no listener. Some are errors, because the author may rely on them
            // to protect the listener that follows.
            if may_protect_a_listener(&entry) {
                return Err(entry.error("move this key below the `listener` that it applies to"));
            }
            out.report_ignored(&entry, "no `listener` precedes it");
        }
    }

    let shared = SHARED_OPTIONS.map(|key| file.global.take(key));
    let mut listeners = Vec::new();
    for mut entries in sections {
        for entry in shared.iter().flatten() {
            if entries.get(&entry.key).is_none() {
                entries.insert(entry.clone());
            }
        }
        listeners.extend(Listener::take(&mut entries, out)?);
        for entry in entries.into_values() {
            keys::report_untranslated(&entry, out)?;
        }
    }
    Ok(listeners)
}

fn may_protect_a_listener(entry: &Entry) -> bool {
    #[rustfmt::skip]
    const HARMLESS: [&str; 15] = [
        "allow_anonymous", "allow_zero_length_clientid", "auto_id_prefix", "ciphers", "ciphers_tls1.3",
        "dhparamfile", "http_dir", "max_connections", "max_qos", "max_topic_alias",
        "max_topic_alias_broker", "maximum_qos", "socket_domain", "tls_keyform", "tls_version",
    ];
    let is_default = entry.is_false() || (entry.key == "protocol" && entry.first_word() == "mqtt");
    !HARMLESS.contains(&entry.key.as_str())
        && (!is_default || entry.key == "listener_allow_anonymous")
}

pub(super) fn translate(file: &mut File, out: &mut Translation) -> Result<(), ConfigError> {
    let mut listeners = take_listeners(file, out)?;
    // A Unix socket often admits anybody, which must not become the rule for the HTTP port.
    listeners.sort_by_key(Listener::is_unix_socket);
    let Some(mut top_level) = listeners.first().map(|first| first.options.clone()) else {
        return Ok(());
    };

    let has_shared_files = can_share_files(&listeners);
    if has_shared_files {
        set_shared_files(&listeners, out)?;
    } else {
        listeners
            .iter_mut()
            .for_each(Listener::copy_access_to_options);
    }
    if !has_shared_files || listeners.iter().all(Listener::is_unix_socket) {
        top_level.insert("anonymous".into(), "never".into());
        for key in [
            "unverified_users",
            "certificate_login",
            "certificate_any_user",
        ] {
            top_level.insert(key.into(), false.into());
        }
    }
    for (key, value) in &top_level {
        out.set_derived(&format!("mqtt_{key}"), value.clone());
    }

    let is_only_listener = listeners.len() == 1;
    let table_names: Vec<_> = listeners
        .iter()
        .map(|listener| listener.table_name(&listeners))
        .collect();
    for (mut listener, table_name) in listeners.into_iter().zip(table_names) {
        // The limit of the only listener becomes the node's limit, unless that is already set.
        if is_only_listener && let Some(limit) = listener.connections_max.take() {
            out.table.entry("connections_max").or_insert(limit.into());
        }
        listener.add_to_settings(table_name, &top_level, out);
    }
    Ok(())
}

/// Whether all listeners can use the same top-level password, ACL and dynamic security files.
///
/// Every listener must name the same files. The one exception is that a listener which checks no
/// passwords may lack the password file. Applying the file to that listener keeps its clients from
/// claiming a user's name to get that user's ACL rules.
fn can_share_files(listeners: &[Listener]) -> bool {
    if listeners
        .iter()
        .any(|listener| listener.access.contains_key("mount_point"))
    {
        return false;
    }
    have_same_file(listeners, "password_file", Listener::checks_no_password)
        && have_same_file(listeners, "acl_file", |_| false)
        && have_same_file(listeners, "dynamic_security_file", |_| false)
}

/// Whether all listeners name the same file under `key`, except those that `may_lack` it.
fn have_same_file(listeners: &[Listener], key: &str, may_lack: fn(&Listener) -> bool) -> bool {
    let Some(first) = listeners
        .iter()
        .find_map(|listener| listener.access.get(key))
    else {
        return true;
    };
    listeners
        .iter()
        .all(|listener| match listener.access.get(key) {
            Some(entry) => entry.value == first.value,
            None => may_lack(listener),
        })
}

/// Stores the files that all listeners share as top-level settings.
fn set_shared_files(listeners: &[Listener], out: &mut Translation) -> Result<(), ConfigError> {
    for (_, key) in ACCESS_OPTIONS {
        let Some(entry) = listeners
            .iter()
            .find_map(|listener| listener.access.get(key))
        else {
            continue;
        };
        let needed_no_password = |listener: &Listener| {
            !listener.access.contains_key(key) && listener.is_enabled("unverified_users")
        };
        if listeners.iter().any(needed_no_password) {
            let what = "applies to all listeners: its users need their password on each";
            out.add_notice(entry, what.to_owned());
        }
        out.set(&format!("mqtt_{key}"), entry.path(), entry)?;
    }
    Ok(())
}

impl Listener {
    /// Takes a listener's options out of `entries`. Returns `None` for a kind of listener that
    /// Menzil does not open.
    fn take(entries: &mut Entries, out: &mut Translation) -> Result<Option<Self>, ConfigError> {
        let is_websocket = match entries.take("protocol") {
            Some(entry) if entry.first_word() == "http_api" => {
                out.report_ignored(&entry, "set MENZIL_HTTP for Menzil's HTTP API");
                // Discard the listener's other options, so that they are not reported one by one.
                *entries = Entries::default();
                return Ok(None);
            }
            Some(entry) if !matches!(entry.first_word(), "mqtt" | "websockets") => {
                return Err(entry.invalid_value_error("mqtt or websockets"));
            }
            entry => entry.is_some_and(|entry| entry.first_word() == "websockets"),
        };
        if let Some(entry) = impossible_certificate_login(entries) {
            let what =
                "admits no client without require_certificate true, so the listener is not opened";
            out.add_notice(entry, what.to_owned());
            *entries = Entries::default();
            return Ok(None);
        }

        if let Some(entry) = entries.get("mount_point")
            && let Err(advice) = check_mount_point(&entry.value)
        {
            out.add_notice(
                entry,
                format!("is unusable, so the listener is not opened: {advice}"),
            );
            *entries = Entries::default();
            return Ok(None);
        }

        let address = take_address(entries)?;
        let mut options = Table::new();
        let tls = take_tls(entries, &mut options, out)?;
        let access = take_access_options(entries);

        let has_users =
            access.contains_key("password_file") || access.contains_key("dynamic_security_file");
        let anonymous = take_anonymous_access(entries, address.as_deref())?;
        // Without a file of users, mosquitto accepts any user name wherever it accepts anonymous
        // clients.
        let accepts_unverified_users = anonymous != "never" && !has_users;
        options.insert("anonymous".into(), anonymous.into());
        options.insert("unverified_users".into(), accepts_unverified_users.into());

        let origins = entries.take("websockets_origin");
        let origins: Vec<_> = origins
            .iter()
            .flat_map(|entry| entry.value.split_whitespace())
            .collect();
        options.insert("ws_origins".into(), origins.into());

        take_client_id_options(entries, &mut options)?;
        take_limits(entries, &mut options, out)?;
        let connections_max = take_connections_max(entries, out)?;
        Ok(Some(Self {
            address: address.unwrap_or_else(|| resolve("localhost", DEFAULT_PORT, |_| true)),
            is_websocket,
            is_proxied: entries.take("enable_proxy_protocol").is_some(),
            tls,
            options,
            connections_max,
            access,
        }))
    }

    fn is_unix_socket(&self) -> bool {
        Address::on(&self.address).socket_path().is_some()
    }

    fn is_enabled(&self, key: &str) -> bool {
        self.options.get(key).and_then(Value::as_bool) == Some(true)
    }

    /// Sessions store this name, so it must not depend on the listener's place in the file.
    fn table_name(&self, all: &[Self]) -> String {
        if self.is_unix_socket() {
            return format!("socket_{}", short_hash(&self.address));
        }
        let port = self.port();
        let has_other_files = |other: &Self| other.port() == port && other.files() != self.files();
        if all.iter().any(has_other_files) {
            format!("port_{port}_{}", short_hash(&self.files()))
        } else {
            format!("port_{port}")
        }
    }

    fn port(&self) -> &str {
        self.address.rsplit(':').next().unwrap_or_default()
    }

    /// Returns the listener's own [`ACCESS_OPTIONS`] as text.
    fn files(&self) -> String {
        let value = |(_, key)| {
            self.options
                .get(key)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        ACCESS_OPTIONS.map(value).join("\n")
    }

    fn checks_no_password(&self) -> bool {
        self.is_enabled("unverified_users") || self.is_enabled("certificate_login")
    }

    fn copy_access_to_options(&mut self) {
        for (key, entry) in &self.access {
            let value = match *key {
                "mount_point" => entry.value.clone(),
                _ => entry.path(),
            };
            self.options.insert((*key).to_owned(), value.into());
        }
    }

    /// Adds the listener to the settings. It uses the built-in setting for its transport, such as
    /// `mqtt_tls`, if that is unused and the listener's options equal `top_level`. Otherwise it
    /// gets a table in `mqtt_listeners`.
    fn add_to_settings(mut self, table_name: String, top_level: &Table, out: &mut Translation) {
        let mut name = match (self.is_websocket, self.tls.is_some()) {
            (false, false) => "mqtt",
            (false, true) => "mqtt_tls",
            (true, false) => "mqtt_ws",
            (true, true) => "mqtt_wss",
        }
        .to_owned();
        self.options
            .retain(|key, value| top_level.get(key) != Some(value));
        if let Some(limit) = self.connections_max {
            self.options.insert("connections_max".into(), limit.into());
        }

        let is_built_in_unused = out
            .table
            .get(&name)
            .is_none_or(|address| address.as_str() == Some("off"));
        if is_built_in_unused && self.options.is_empty() && !self.is_unix_socket() {
            out.set_derived(&name, self.address);
        } else {
            let key = unused_table_name(table_name, out);
            let transport = if self.is_websocket {
                "websocket"
            } else {
                "tcp"
            };
            self.options.insert("address".into(), self.address.into());
            self.options.insert("transport".into(), transport.into());
            self.options.insert("tls".into(), self.tls.is_some().into());
            out.set_in_table("mqtt_listeners", &key, self.options);
            name = format!("mqtt_listeners.{key}");
        }

        if let Some(tls) = &self.tls {
            out.set_tls(&name, tls);
        }
        if self.is_proxied {
            out.require_proxy_header(&name);
        }
    }
}

/// Returns the address for `listener 0 PATH`, which is a Unix socket. The port 0 with a host picks
/// a free port.
fn unix_address(listener: &Entry) -> Option<String> {
    let mut words = listener.value.split_whitespace();
    if words.next() != Some("0") {
        return None;
    }
    let word = words.next().filter(|word| !word.starts_with('#'))?;
    if word.contains('/') {
        return Some(format!("unix:{word}"));
    }
    let is_host = !resolve(word, 0, |_| true).is_empty();
    (!is_host).then(|| format!("unix:./{word}"))
}

fn short_hash(text: &str) -> String {
    let [a, b, c, d, ..] = <[u8; 32]>::from(Sha256::digest(text));
    format!("{:08x}", u32::from_be_bytes([a, b, c, d]))
}

/// Extends `key` until it is a new name in `mqtt_listeners`.
fn unused_table_name(mut key: String, out: &Translation) -> String {
    // Listeners on different addresses can have the same port, but their names must differ.
    while out
        .table
        .get("mqtt_listeners")
        .is_some_and(|tables| tables.get(&key).is_some())
    {
        key.push('_');
    }
    key
}

fn take_access_options(entries: &mut Entries) -> BTreeMap<&'static str, Entry> {
    ACCESS_OPTIONS
        .into_iter()
        .filter_map(|(option, key)| Some((key, entries.take(option)?)))
        .collect()
}

/// Takes the options for anonymous clients, and returns the value for the key `anonymous`.
/// `address` is `None` if the file has no listener.
fn take_anonymous_access(
    entries: &mut Entries,
    address: Option<&str>,
) -> Result<&'static str, ConfigError> {
    let allow_anonymous = entries.take_boolean("allow_anonymous")?;
    let allowed = entries
        .take_boolean("listener_allow_anonymous")?
        .or(allow_anonymous);
    // Without any listener, mosquitto serves anonymous clients on loopback.
    Ok(match allowed {
        Some(true) => "always",
        None if address.is_none() => "loopback",
        Some(false) | None => "never",
    })
}

/// Takes the connection limit. Returns `None` if the listener has no limit.
fn take_connections_max(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Option<i64>, ConfigError> {
    Ok(match entries.take("max_connections") {
        Some(entry) if entry.parse_limit()? != u64::MAX => {
            Some(out.clamp_to_range("connections_max", entry.parse_limit()?, &entry))
        }
        Some(_) | None => None,
    })
}

/// Takes the address to bind. Returns `None` if the file has no listener.
fn take_address(entries: &mut Entries) -> Result<Option<String>, ConfigError> {
    let (allows_ipv4, allows_ipv6) = match entries.take("socket_domain") {
        None => (true, true),
        Some(entry) if entry.first_word() == "ipv4" => (true, false),
        Some(entry) if entry.first_word() == "ipv6" => (false, true),
        Some(entry) => return Err(entry.invalid_value_error("ipv4 or ipv6")),
    };
    let bind_address = entries.take("bind_address");
    let interface = entries.take("bind_interface");
    let listener = entries.take("listener").or_else(|| entries.take("port"));
    let Some(entry) = listener.as_ref().or(bind_address.as_ref()) else {
        return Ok(None);
    };
    if let Some(address) = listener.as_ref().and_then(unix_address) {
        return Ok(Some(address));
    }
    if listener.is_some() && entry.first_word().contains(':') {
        return Err(entry.invalid_value_error("listener PORT ADDRESS"));
    }

    let port = match &listener {
        Some(entry) => entry.parse_port(entry.first_word())?,
        None => DEFAULT_PORT,
    };
    let host = bind_address
        .as_ref()
        .map(Entry::first_word)
        .or_else(|| entry.value.split_whitespace().nth(1))
        .filter(|host| !host.starts_with('#'));
    let is_wanted = |address: &SocketAddr| {
        if address.is_ipv4() {
            allows_ipv4
        } else {
            allows_ipv6
        }
    };
    if let Some(interface) = &interface {
        let of_host = host.map(|host| resolve(host, port, is_wanted));
        return interface_addresses(interface, port, |address| {
            is_wanted(address)
                && of_host
                    .as_deref()
                    .is_none_or(|list| includes(list, address))
        })
        .map(Some);
    }
    // The host `*` means all addresses, and `*6` means all IPv6 addresses.
    let address = match host {
        None if allows_ipv4 && allows_ipv6 => format!("*:{port}"),
        None if allows_ipv4 => format!("0.0.0.0:{port}"),
        None | Some("::" | "::0") => format!("*6:{port}"),
        Some(host) => resolve(host, port, is_wanted),
    };
    if address.is_empty() {
        return Err(entry.invalid_value_error("a port and an address or host name of this machine"));
    }
    Ok(Some(address))
}

/// Whether a result of [`resolve`] has the address, or all addresses of its kind.
fn includes(list: &str, address: &SocketAddr) -> bool {
    let mut listed = list
        .split(',')
        .filter_map(|text| text.parse::<SocketAddr>().ok());
    listed.any(|own| {
        own == *address || (own.ip().is_unspecified() && own.is_ipv4() == address.is_ipv4())
    })
}

/// Returns the addresses of the interface that `entry` names, separated by commas.
fn interface_addresses(
    entry: &Entry,
    port: u16,
    is_wanted: impl Fn(&SocketAddr) -> bool,
) -> Result<String, ConfigError> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| entry.error(error))?;
    let addresses: Vec<_> = interfaces
        .iter()
        .filter(|interface| interface.name == entry.first_word() && !interface.is_link_local())
        .map(|interface| SocketAddr::new(interface.ip(), port))
        .filter(is_wanted)
        .map(|address| address.to_string())
        .collect();
    if addresses.is_empty() {
        return Err(
            entry.invalid_value_error("a network interface that has the listener's address")
        );
    }
    Ok(addresses.join(","))
}

/// Returns the addresses of `host` that `is_wanted` accepts, separated by commas. As in mosquitto,
/// the IPv6 addresses of a host name are left out if the machine has no IPv6.
fn resolve(host: &str, port: u16, is_wanted: impl Fn(&SocketAddr) -> bool) -> String {
    let has_ipv6 = || UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    let is_ipv6_literal = host.contains(':');
    let is_usable = |address: &SocketAddr| address.is_ipv4() || is_ipv6_literal || has_ipv6();
    let resolved = (host, port).to_socket_addrs().into_iter().flatten();
    let mut addresses: Vec<_> = resolved
        .filter(|address| is_wanted(address) && is_usable(address))
        .collect();
    addresses.sort_unstable();
    addresses.dedup();
    let addresses: Vec<_> = addresses.iter().map(SocketAddr::to_string).collect();
    addresses.join(",")
}

fn take_client_id_options(entries: &mut Entries, options: &mut Table) -> Result<(), ConfigError> {
    let assigns_client_ids = entries.take_boolean("allow_zero_length_clientid")?;
    options.insert(
        "assigns_client_ids".into(),
        assigns_client_ids.unwrap_or(true).into(),
    );
    let prefix = entries.take("auto_id_prefix");
    let prefix = entries.take("listener_auto_id_prefix").or(prefix);
    let prefix = prefix.as_ref().map_or("auto-", Entry::first_word);
    options.insert("assigned_id_prefix".into(), prefix.into());

    let uses_user = entries.take_boolean("use_username_as_clientid")? == Some(true);
    options.insert("user_as_client_id".into(), uses_user.into());
    Ok(())
}

fn take_limits(
    entries: &mut Entries,
    options: &mut Table,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    for (keys, name, default) in [
        (["max_qos", "maximum_qos"].as_slice(), "qos_max", 2),
        (["max_topic_alias"].as_slice(), "topic_alias_max", 10),
    ] {
        let number = match keys.iter().find_map(|key| entries.take(key)) {
            Some(entry) => {
                out.clamp_to_range(&format!("mqtt_{name}"), entry.parse_number()?, &entry)
            }
            None => default,
        };
        options.insert(name.into(), number.into());
    }

    let mut versions = MQTT_VERSIONS.to_vec();
    if let Some(entry) = entries.take("accept_protocol_versions") {
        let version = |level: &str| match level.trim() {
            "3" => Ok("3.1"),
            "4" => Ok("3.1.1"),
            "5" => Ok("5.0"),
            _ => Err(entry.invalid_value_error("3, 4 or 5, separated by commas")),
        };
        versions = entry
            .value
            .split(',')
            .map(version)
            .collect::<Result<_, _>>()?;
    }
    options.insert("versions".into(), versions.into());
    Ok(())
}

/// Takes `cafile` and `capath`, and joins them with a colon. Like OpenSSL, this leaves out a missing
/// directory.
fn take_authorities(entries: &mut Entries) -> Option<String> {
    let [file, directory] =
        ["cafile", "capath"].map(|key| entries.take(key).map(|entry| entry.path()));
    match (file, directory) {
        (Some(file), Some(directory)) if Path::new(&directory).is_dir() => {
            Some(format!("{file}:{directory}"))
        }
        (file, directory) => file.or(directory),
    }
}

/// Returns the key by which a TLS listener takes user names from certificates that it does not
/// request. Mosquitto refuses all clients of such a listener.
fn impossible_certificate_login(entries: &Entries) -> Option<&Entry> {
    let if_true = |key| {
        entries
            .get(key)
            .filter(|entry| entry.parse_boolean() == Ok(true))
    };
    if entries.get("certfile").is_none() || if_true("require_certificate").is_some() {
        return None;
    }
    if_true("use_identity_as_username").or_else(|| if_true("use_subject_as_username"))
}

/// Takes the options for client certificates, as keys of `[tls_listeners.NAME]`. The options for
/// certificate logins go into `options`.
fn take_client_verification(
    entries: &mut Entries,
    options: &mut Table,
) -> Result<Table, ConfigError> {
    let mut tls = Table::new();
    let required = entries.take("require_certificate");
    let mut has_certificate_login = false;
    if let Some(required) = &required
        && required.parse_boolean()?
    {
        let (Some(ca), Some(_)) = (take_authorities(entries), entries.get("certfile")) else {
            return Err(required.error("set cafile, certfile and keyfile too"));
        };
        tls.insert("client_ca".into(), ca.into());
        if let Some(crl) = entries.take("crlfile") {
            tls.insert("client_crl".into(), crl.path().into());
        }
        for (key, field) in [
            ("use_subject_as_username", "distinguished_name"),
            ("use_identity_as_username", "common_name"),
        ] {
            if entries.take_boolean(key)? == Some(true) {
                has_certificate_login = true;
                tls.insert("login_from".into(), field.into());
            }
        }
    }

    options.insert("certificate_login".into(), has_certificate_login.into());
    options.insert("certificate_any_user".into(), has_certificate_login.into());
    Ok(tls)
}

/// Takes the TLS options, as keys of `[tls_listeners.NAME]`. Returns `None` without TLS.
fn take_tls(
    entries: &mut Entries,
    options: &mut Table,
    out: &mut Translation,
) -> Result<Option<Table>, ConfigError> {
    let mut tls = take_client_verification(entries, options)?;
    let (certificate, key) = match (entries.take("certfile"), entries.take("keyfile")) {
        (Some(certificate), Some(key)) => (certificate, key),
        (Some(entry), None) | (None, Some(entry)) => {
            return Err(entry.error("TLS needs both certfile and keyfile"));
        }
        (None, None) => return Ok(None),
    };
    tls.insert("certificate".into(), certificate.path().into());
    tls.insert("key".into(), key.path().into());
    if !tls.contains_key("client_ca")
        && let Some(ca) = take_authorities(entries)
    {
        tls.insert("issuers".into(), ca.into());
    }

    if let Some(entry) = entries.take("tls_version") {
        match entry.first_word() {
            "tlsv1.3" => {
                tls.insert("versions".into(), vec!["1.3"].into());
            }
            "tlsv1.2" => {}
            "tlsv1.1" | "tlsv1" => out.report_ignored(&entry, "Menzil has TLS 1.2 and 1.3"),
            _ => return Err(entry.invalid_value_error("tlsv1.2 or tlsv1.3")),
        }
    }
    if let Some(names) = take_ciphers(entries, out)? {
        tls.insert("ciphers".into(), names);
    }
    Ok(Some(tls))
}

/// Takes the lists of cipher suite names, or returns `None` if there is none. An OpenSSL expression such
/// as `HIGH:!aNULL` is reported as having no effect.
fn take_ciphers(
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<Option<Value>, ConfigError> {
    let is_name = |name: &str| name.starts_with(char::is_alphabetic) && name.contains('-');
    let mut older = entries.take("ciphers");
    if let Some(entry) = older.take_if(|entry| !entry.value.split([':', ',', ' ']).all(is_name)) {
        out.report_ignored(
            &entry,
            "only lists of names apply; all of Menzil's suites are AEAD with ECDHE",
        );
    }
    let has_known_suite = |entry: &Entry| entry.value.split(':').any(is_supported_cipher);
    let newer = if older.is_some() || entries.get("ciphers_tls1.3").is_some_and(has_known_suite) {
        entries.take("ciphers_tls1.3")
    } else {
        None
    };
    let Some(entry) = older.as_ref().or(newer.as_ref()) else {
        return Ok(None);
    };
    let all_older = tls_1_2_cipher_names();
    let mut names: Vec<_> = match &older {
        Some(older) => older.value.split([':', ',', ' ']).collect(),
        None => all_older.iter().map(String::as_str).collect(),
    };
    names.extend(newer.iter().flat_map(|newer| newer.value.split(':')));
    out.supported_ciphers(&names, entry).map(Some)
}
