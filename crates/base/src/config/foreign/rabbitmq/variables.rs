//! The `RABBITMQ_*` variables of the server and its official image, and `rabbitmq-env.conf`.
//!
//! Other variables with that prefix belong to applications or to Kubernetes, and are not reported.

use std::path::{Path, PathBuf};

use super::super::entry::{Entries, Entry, lines, read as read_file};
use super::super::translation::address;
use super::{Environment, Translation, erlang};
use crate::config::ConfigError;
use crate::text_file::Text;

const PREFIX: &str = "RABBITMQ_";

#[rustfmt::skip]
const IGNORED: &[(&[&str], &str)] = &[
    (&["ERLANG_COOKIE"], "to form a cluster, set MENZIL_CLUSTER, MENZIL_CLUSTER_PEERS and MENZIL_CLUSTER_SECRET"),
    (&["DIST_PORT"], "MENZIL_CLUSTER sets the address for other nodes"),
    (&["FORCE_BOOT"], "cluster nodes start in any order"),
    (&["LOG", "SASL_LOGS"], "Menzil writes one log; set MENZIL_LOG_LEVEL or MENZIL_LOG_FILE"),
    (&["SERVER_ERL_ARGS", "CTL_ERL_ARGS", "IO_THREAD_POOL_SIZE", "HIPE_COMPILE",
       "DISTRIBUTION_BUFFER_SIZE", "MAX_NUMBER_OF_PROCESSES", "MAX_NUMBER_OF_ATOMS"],
     "Menzil does not run on Erlang"),
    (&["PLUGINS_DIR", "PLUGINS_EXPAND_DIR"], "plugins are built in"),
    (&["FEATURE_FLAGS"], "all feature flags are enabled"),
    (&["USERNAME", "PASSWORD"], "set RABBITMQ_DEFAULT_USER and RABBITMQ_DEFAULT_PASS to create a user"),
];

/// The environment, after the assignments in `rabbitmq-env.conf` that it overrides.
pub(super) fn with_env_file(
    config: &Path,
    environment: Environment<'_>,
) -> Result<Vec<(String, String)>, ConfigError> {
    let path = environment
        .get("RABBITMQ_CONF_ENV_FILE")
        .map_or_else(|| config.with_file_name("rabbitmq-env.conf"), PathBuf::from);
    let mut variables = Vec::new();
    let bytes = path.exists().then(|| read_file(&path)).transpose()?;
    let text = Text::decode(bytes.as_deref().unwrap_or_default());
    for (place, line) in lines(&path, &text, true)? {
        let line = line.strip_prefix("export ").unwrap_or(line);
        let Some((name, value)) = line.split_once('=') else {
            continue;
        };
        let name = name.strip_prefix(PREFIX).unwrap_or(name);
        let value = value.split(" #").next().unwrap_or_default().trim();
        let is_path = name.starts_with("MNESIA_") || name.ends_with("_FILE");
        if (is_path || name.starts_with("NODE_")) && value.contains(['$', '`']) {
            let what = format!("{name}: Menzil does not run this file in a shell: write the value");
            return Err(ConfigError { place, what });
        }
        let unquoted = ['"', '\'']
            .iter()
            .find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
        let value = unquoted.unwrap_or(value).to_owned();
        variables.push((format!("{PREFIX}{name}"), value));
    }
    variables.extend_from_slice(environment.0);
    Ok(variables)
}

/// Adds the entries that the variables stand for.
pub(super) fn read(
    environment: Environment<'_>,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let get = |name: &str| {
        let place = format!("{PREFIX}{name}");
        Some(Entry {
            value: environment.get(&place)?.to_owned(),
            key: place.clone(),
            place,
            directory: PathBuf::new(),
        })
    };
    for name in ["SERVER_START_ARGS", "SERVER_ADDITIONAL_ERL_ARGS"] {
        if let Some(entry) = get(name) {
            erlang::read_arguments(&entry, entries, out)?;
        }
    }
    for name in ["DEFAULT_USER", "DEFAULT_PASS", "DEFAULT_VHOST"] {
        let mut entry = get(name);
        if let Some(mut file) = get(&format!("{name}_FILE")).filter(|_| entry.is_none()) {
            file.value = read_value(&file.value).map_err(|what| file.error(what))?;
            entry = Some(file);
        }
        if let Some(entry) = entry {
            let key = name.to_ascii_lowercase();
            entries.insert(Entry { key, ..entry });
        }
    }
    if let Some(entry) = get("VM_MEMORY_HIGH_WATERMARK") {
        entries.take_under("vm_memory_high_watermark");
        entries.insert(watermark("vm_memory_high_watermark", entry));
    }
    let tls = ["SSL_CERTFILE", "SSL_CACERTFILE", "MANAGEMENT_SSL_CERTFILE"];
    if let Some(entry) = tls.into_iter().find_map(get) {
        return Err(entry.refusal(
            "like RabbitMQ's current image, it takes TLS options from rabbitmq.conf \
             (listeners.ssl.default and ssl_options.*)",
        ));
    }
    let host = get("NODE_IP_ADDRESS");
    let port = get("NODE_PORT");
    if host.is_some() || port.is_some() {
        let port = port.map_or(Ok(5672), |entry| entry.port(&entry.value))?;
        let host = host
            .as_ref()
            .map(|entry| entry.value.as_str())
            .filter(|host| *host != "auto")
            .unwrap_or("*");
        out.fallback
            .insert("amqp".into(), address(host, port).into());
    }
    if let Some(entry) = get("MNESIA_BASE").or_else(|| get("MNESIA_DIR")) {
        let directory = Path::new(&entry.value).join("menzil").display().to_string();
        out.fallback.insert("data_dir".into(), directory.into());
    }
    if let Some(entry) = get("NODENAME").filter(|entry| !entry.value.contains(['$', '`', ' '])) {
        let mut name = entry.value;
        if !name.contains('@') {
            name = format!("{name}@{}", crate::host::name());
        }
        out.fallback.insert("node_name".into(), name.into());
    }
    log_file(get("LOGS"), get("LOG_BASE"), entries);
    if let Some(entry) = get("MOTD_FILE") {
        let key = "motd_file".to_owned();
        entries.insert(Entry { key, ..entry });
    }
    if let Some(entry) = get("ENABLED_PLUGINS") {
        for name in entry.value.split(',') {
            super::listeners::open_plugin(name.trim(), out);
        }
    }
    for (names, reason) in IGNORED {
        for entry in names.iter().filter_map(|name| get(name)) {
            out.ignore(&entry, reason);
        }
    }
    Ok(())
}

/// `RABBITMQ_LOGS` names a file, unless it is `-` for the console or another kind of destination.
fn log_file(file: Option<Entry>, directory: Option<Entry>, entries: &mut Entries) {
    let is_path =
        |entry: &Entry| !entry.value.starts_with('-') && !entry.value.contains([':', '$']);
    if let Some(entry) = file.filter(is_path) {
        let key = "log.file".to_owned();
        entries.insert(Entry { key, ..entry });
    }
    let has_file = entries.get("log.file").is_some_and(|one| !one.is_false());
    if let Some(entry) = directory.filter(|entry| has_file && is_path(entry)) {
        let key = "log.dir".to_owned();
        entries.insert(Entry { key, ..entry });
    }
}

/// The content of a file that holds one value, such as a secret.
pub(super) fn read_value(file: &str) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let text = Text::decode(&bytes)
        .strict()
        .map_err(|error| format!("{file}:{}: {error}", error.line))?;
    Ok(text.trim_end_matches('\n').to_owned())
}

/// Reads `0.49`, `49%` or a size.
pub(super) fn watermark(key: &str, entry: Entry) -> Entry {
    let percent = entry.value.strip_suffix('%');
    let share = percent.and_then(|number| number.parse::<f64>().ok());
    let value = share.map_or(entry.value, |share| format!("{:?}", share / 100.0));
    let kind = if value.contains('.') {
        "relative"
    } else {
        "absolute"
    };
    Entry {
        key: format!("{key}.{kind}"),
        value,
        ..entry
    }
}
