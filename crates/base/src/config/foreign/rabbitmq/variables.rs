//! The `RABBITMQ_*` variables of the server and its official image.
//!
//! Other variables with that prefix belong to applications or to Kubernetes, and are not reported.
//!
//! Most variables are converted to the equivalent *entry*, a key and value of `rabbitmq.conf`, and
//! are then translated together with that file.

use std::path::{Path, PathBuf};

use super::super::entry::{Entries, Entry};
use super::super::translation::format_address;
use super::{Environment, Translation, erlang};
use crate::config::ConfigError;
use crate::text_file::Text;

pub(super) const PREFIX: &str = "RABBITMQ_";

/// The variables that have no effect, without their prefix, and the reason that the notice gives.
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

/// Adds the entries that the variables stand for.
pub(super) fn read(
    environment: Environment<'_>,
    entries: &mut Entries,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let get = |name: &str| variable_entry(environment, name);
    for name in ["SERVER_START_ARGS", "SERVER_ADDITIONAL_ERL_ARGS"] {
        if let Some(entry) = get(name) {
            erlang::read_arguments(&entry, environment, entries, out)?;
        }
    }
    add_default_user(environment, entries)?;
    if let Some(entry) = get("VM_MEMORY_HIGH_WATERMARK") {
        // Discard the file's absolute and relative limits, because the variable replaces both.
        entries.take_with_prefix("vm_memory_high_watermark");
        entries.insert(watermark_entry("vm_memory_high_watermark", entry));
    }

    let tls_variables = ["SSL_CERTFILE", "SSL_CACERTFILE", "MANAGEMENT_SSL_CERTFILE"];
    if let Some(entry) = tls_variables.into_iter().find_map(get) {
        return Err(entry.unsupported_restriction_error(
            "like RabbitMQ's current image, it takes TLS options from rabbitmq.conf \
             (listeners.ssl.default and ssl_options.*)",
        ));
    }

    add_fallback_settings(environment, out)?;
    add_log_file(get("LOGS"), get("LOG_BASE"), entries);
    if let Some(entry) = get("MOTD_FILE") {
        entries.insert(entry.with_key("motd_file"));
    }
    if let Some(entry) = get("ENABLED_PLUGINS") {
        for name in entry.value.split(',') {
            super::listeners::enable_plugin_listeners(name.trim(), out);
        }
    }

    for (names, reason) in IGNORED {
        for entry in names.iter().filter_map(|name| get(name)) {
            out.report_ignored(&entry, reason);
        }
    }
    Ok(())
}

pub(super) fn data_dir(environment: Environment<'_>) -> Option<PathBuf> {
    let directory = |name| Some(Path::new(environment.get(name)?).join("menzil"));
    let has_data = |directory: &PathBuf| directory.join("format").exists();
    let in_base = directory("RABBITMQ_MNESIA_BASE");
    let own = directory("RABBITMQ_MNESIA_DIR");
    // Earlier releases preferred the base, and the image sets it to its volume.
    let keeps_base = environment.get("MENZIL_DEFAULTS").is_some()
        || (in_base.as_ref().is_some_and(has_data) && !own.as_ref().is_some_and(has_data));
    if keeps_base {
        in_base.or(own)
    } else {
        own.or(in_base)
    }
}

/// The variable `RABBITMQ_{name}` as an entry, if it is set.
fn variable_entry(environment: Environment<'_>, name: &str) -> Option<Entry> {
    let place = format!("{PREFIX}{name}");
    Some(Entry {
        value: environment.get(&place)?.to_owned(),
        key: place.clone(),
        place,
        directory: PathBuf::new(),
    })
}

/// Adds the default user's entries. Each comes from its variable, or else from the file that the
/// variable with the suffix `_FILE` names.
fn add_default_user(
    environment: Environment<'_>,
    entries: &mut Entries,
) -> Result<(), ConfigError> {
    for name in ["DEFAULT_USER", "DEFAULT_PASS", "DEFAULT_VHOST"] {
        let key = name.to_ascii_lowercase();
        if let Some(entry) = variable_entry(environment, name) {
            entries.insert(entry.with_key(&key));
        } else if let Some(mut entry) = variable_entry(environment, &format!("{name}_FILE")) {
            entry.value = read_value_file(&entry.value).map_err(|what| entry.error(what))?;
            entries.insert(entry.with_key(&key));
        }
    }
    Ok(())
}

/// Translates the variables that the settings file overrides: the AMQP address, the data directory
/// and the node name.
fn add_fallback_settings(
    environment: Environment<'_>,
    out: &mut Translation,
) -> Result<(), ConfigError> {
    let get = |name: &str| variable_entry(environment, name);
    let host = get("NODE_IP_ADDRESS");
    let port = get("NODE_PORT");
    if host.is_some() || port.is_some() {
        let port = match port {
            Some(entry) => entry.parse_port(&entry.value)?,
            None => 5672,
        };
        let host = match &host {
            Some(entry) if entry.value != "auto" => entry.value.as_str(),
            Some(_) | None => "*",
        };
        out.fallback
            .insert("amqp".into(), format_address(host, port).into());
    }

    if let Some(directory) = data_dir(environment) {
        out.fallback
            .insert("data_dir".into(), directory.display().to_string().into());
    }

    // A name that needs shell expansion is skipped.
    if let Some(entry) = get("NODENAME")
        && !entry.value.contains(['$', '`', ' '])
    {
        let mut name = entry.value;
        if !name.contains('@') {
            name = format!("{name}@{}", crate::host::name());
        }
        out.fallback.insert("node_name".into(), name.into());
    }
    Ok(())
}

/// Adds the entries for `RABBITMQ_LOGS` (`file`) and `RABBITMQ_LOG_BASE` (`directory`). Values that
/// are not plain paths, such as `-` for the console, are skipped.
fn add_log_file(file: Option<Entry>, directory: Option<Entry>, entries: &mut Entries) {
    let is_path =
        |entry: &Entry| !entry.value.starts_with('-') && !entry.value.contains([':', '$']);
    if let Some(entry) = file.filter(is_path) {
        entries.insert(entry.with_key("log.file"));
    }
    let has_file = entries
        .get("log.file")
        .is_some_and(|entry| !entry.is_false());
    if let Some(entry) = directory.filter(|entry| has_file && is_path(entry)) {
        entries.insert(entry.with_key("log.dir"));
    }
}

/// The content of a file that holds one value, such as a secret.
pub(super) fn read_value_file(file: &str) -> Result<String, String> {
    let bytes = std::fs::read(file).map_err(|error| format!("cannot read {file}: {error}"))?;
    let text = Text::decode(&bytes)
        .into_valid_text()
        .map_err(|error| format!("{file}:{}: {error}", error.line))?;
    Ok(text.trim_end_matches('\n').to_owned())
}

/// Converts `0.49` or `49%` to the entry `KEY.relative`, and a size to `KEY.absolute`.
pub(super) fn watermark_entry(key: &str, entry: Entry) -> Entry {
    let digits = entry.value.strip_suffix('%');
    let percent = digits.and_then(|number| number.parse::<f64>().ok());
    let value = percent.map_or(entry.value, |percent| format!("{:?}", percent / 100.0));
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
