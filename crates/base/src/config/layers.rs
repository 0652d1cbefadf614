//! Merges the layers of settings, lowest first: the file that `MENZIL_DEFAULTS` names, the settings
//! file, the `RABBITMQ_*` variables, the `MENZIL_*` variables and flags.
//!
//! Invariant: a layer overrides only the keys that it sets, and an error names the value's source.
//!
//! A *layer* is the settings from one of these sources, in the form of a [`Translation`]. A *place*
//! is where a value was set: a file and line, a variable or a flag.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::environment::Environment;
use super::foreign::{Format, Notice, Translation, mosquitto, rabbitmq, read};
use super::rules::{Rule, rule_for_setting};
use super::text::parse_boolean;
use super::{Address, Settings, file};
use crate::host::resources;
use crate::text_file::Text;

/// The sources of settings, lowest precedence first.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// The settings file, if any.
    pub file: Option<PathBuf>,
    /// The whole environment; only `MENZIL_*` and `RABBITMQ_*` variables are settings.
    pub environment: Vec<(String, String)>,
    /// Flags.
    pub flags: Vec<Flag>,
}

/// What a reload must know about the settings file.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileKind {
    /// The file has nothing but white space.
    Empty,
    Mosquitto,
    /// The file has another format, or none is named.
    Other,
}

impl Sources {
    #[doc(hidden)]
    pub fn file_kind(&self) -> FileKind {
        let Some(path) = self.explicit_file() else {
            return FileKind::Other;
        };
        let bytes = read(&path).unwrap_or_default();
        let text = Text::decode(&bytes);
        if text.as_str_lossy().trim().is_empty() {
            FileKind::Empty
        } else if Format::detect(&path, text.as_str_lossy()) == Format::Mosquitto {
            FileKind::Mosquitto
        } else {
            FileKind::Other
        }
    }

    /// Returns the settings file that a flag or `MENZIL_CONFIG` names.
    #[doc(hidden)]
    pub fn explicit_file(&self) -> Option<PathBuf> {
        let variable = Environment(&self.environment).get("MENZIL_CONFIG");
        self.file.clone().or_else(|| variable.map(PathBuf::from))
    }
}

/// A setting given on the command line.
#[derive(Clone, Debug)]
pub struct Flag {
    /// The flag as it was written, for error messages.
    pub place: String,
    /// The setting.
    pub key: String,
    /// The setting's value, which has not been parsed yet.
    pub text: String,
}

/// An error in the settings, with its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    /// File and line, variable or flag.
    pub place: String,
    /// The problem and how to fix it.
    pub what: String,
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}: {}",
            self.place,
            crate::mask_uri_passwords(&self.what)
        )
    }
}

impl std::error::Error for ConfigError {}

/// Reads all layers and checks the result.
pub fn load(sources: &Sources) -> Result<Settings, ConfigError> {
    load_with_notices(sources).map(|(settings, _)| settings)
}

/// Loads the settings like [`load`], and also returns a notice for each key of RabbitMQ's or
/// mosquitto's configuration that has no effect or a different effect.
pub fn load_with_notices(sources: &Sources) -> Result<(Settings, Vec<Notice>), ConfigError> {
    let environment = Environment(&sources.environment);
    let mut layers = Layers::default();
    if let Some(path) = environment.get("MENZIL_DEFAULTS").map(Path::new) {
        layers.add(file::translate(path, &Text::decode(&read(path)?))?)?;
        // This file's values count as defaults, so their source is not recorded.
        layers.places.clear();
    }
    // The translation of `rabbitmq.conf` already includes the `RABBITMQ_*` variables.
    if layers.add_file(sources, environment)? != Format::RabbitMq {
        layers.add(rabbitmq::translate_variables(environment)?)?;
    }
    for variable in environment.settings() {
        layers.set(&variable.key, variable.value, variable.name)?;
    }
    for flag in &sources.flags {
        layers.set(&flag.key, &flag.text, &flag.place)?;
    }

    let Layers {
        mut settings,
        mut places,
        notices,
    } = layers;
    if !places.contains_key("segment_bytes")
        && let Some(volume_bytes) = resources::volume_bytes(&settings.data_dir)
    {
        settings.fit_segments_to_volume(volume_bytes);
    }
    settings.check().map_err(|error| ConfigError {
        place: places
            .remove(error.setting)
            .unwrap_or_else(|| "settings".to_owned()),
        what: error.message,
    })?;
    Ok((settings, notices))
}

/// The layers that are merged so far. Each value is valid, but their combination is not checked
/// yet.
#[derive(Default)]
struct Layers {
    settings: Settings,
    /// Where each setting that is not the default was last set, for errors about conflicting
    /// values.
    places: BTreeMap<String, String>,
    notices: Vec<Notice>,
}

/// Every initialised data directory contains the file `format`.
fn has_data(directory: &Path) -> bool {
    directory.join("format").exists()
}

impl Layers {
    /// Adds the settings file, if there is one, and returns its format. For `rabbitmq.conf`, this
    /// also adds the `RABBITMQ_*` variables.
    fn add_file(
        &mut self,
        sources: &Sources,
        environment: Environment<'_>,
    ) -> Result<Format, ConfigError> {
        let explicit_path = sources.explicit_file();
        let uses_rabbitmq_path = explicit_path.is_none();
        let path = match explicit_path {
            Some(path) => Some(path),
            None => rabbitmq::config_file(environment)?,
        };
        let Some(path) = path else {
            return Ok(Format::Toml);
        };

        // RabbitMQ's file may be missing, in which case `conf.d` and the variables still apply.
        let is_missing = uses_rabbitmq_path && !path.exists();
        let bytes = if is_missing { Vec::new() } else { read(&path)? };
        let text = Text::decode(&bytes);
        let format = if uses_rabbitmq_path {
            Format::RabbitMq
        } else {
            Format::detect(&path, text.as_str_lossy())
        };
        self.add(match format {
            Format::Toml => file::translate(&path, &text)?,
            Format::RabbitMq => rabbitmq::translate(&path, &text, environment)?,
            Format::Mosquitto => mosquitto::translate(&path, &text)?,
        })?;

        let is_local = |address: &str| address.starts_with("127.");
        let defaults_to_loopback =
            !self.places.contains_key("amqp") && self.settings.amqp.each().any(is_local);
        if format == Format::RabbitMq && defaults_to_loopback {
            self.notices.push(Notice {
                place: path.display().to_string(),
                key: "listeners.tcp".to_owned(),
                what: "is not set, so AMQP defaults to loopback; for all addresses, as in \
                       RabbitMQ, set listeners.tcp.default = 5672"
                    .to_owned(),
            });
        }
        Ok(format)
    }

    /// Merges a layer over the current settings. The layer's fallback values and plugin listeners
    /// apply only to settings that no earlier layer has set explicitly.
    fn add(&mut self, layer: Translation) -> Result<(), ConfigError> {
        // A conversion error has no place of its own, so it names one of the layer's places.
        let place = layer.places.values().next().cloned();
        let error = |what: String| ConfigError {
            place: place.clone().unwrap_or_else(|| "settings".to_owned()),
            what,
        };
        let mut table = Table::try_from(&self.settings).map_err(|e| error(e.to_string()))?;

        if let Some(directory) = &layer.default_data_dir
            && !self.places.contains_key("data_dir")
            && !has_data(&self.settings.data_dir)
        {
            table.insert("data_dir".into(), directory.display().to_string().into());
        }
        self.add_fallbacks(layer.fallback, &mut table);

        self.add_plugin_listeners(&layer.plugin_ports, &mut table);

        table.extend(layer.table);
        self.settings = Settings::from_table(table).map_err(|e| error(e.message().to_owned()))?;
        self.places.extend(layer.places);
        self.notices.extend(layer.notices);
        // Order the notices by file and then by line number.
        self.notices.sort_by_cached_key(|notice| {
            let (file, line) = notice.place.rsplit_once(':').unwrap_or((&notice.place, ""));
            (file.to_owned(), line.parse::<u64>().ok())
        });
        Ok(())
    }

    /// Adds each of the `fallbacks` to `table`, unless an earlier layer has set that setting.
    fn add_fallbacks(&mut self, fallbacks: Table, table: &mut Table) {
        for (key, value) in fallbacks {
            // A `RABBITMQ_*` variable must not switch the server from a directory with data to one
            // without.
            let abandons_data = key == "data_dir"
                && has_data(&self.settings.data_dir)
                && !has_data(Path::new(value.as_str().unwrap_or_default()));
            if !self.places.contains_key(&key) && !abandons_data {
                self.places.insert(key.clone(), "RABBITMQ_*".to_owned());
                table.insert(key, value);
            }
        }
    }

    /// Adds the listeners of enabled RabbitMQ plugins to `table`, on the host of the MQTT listener.
    fn add_plugin_listeners(&self, ports: &[(&str, u16)], table: &mut Table) {
        for &(setting, port) in ports {
            let mqtt = self.settings.mqtt.each().next();
            let host = mqtt
                .and_then(|address| address.rsplit_once(':'))
                .map_or("127.0.0.1", |(host, _)| host);
            let address = Address::on(&format!("{host}:{port}"));
            if !self.places.contains_key(setting) {
                table.insert(setting.to_owned(), address.to_string().into());
            }
        }
    }

    /// Sets `key` to the value that a variable or a flag gives as `text`.
    fn set(&mut self, key: &str, text: &str, place: &str) -> Result<(), ConfigError> {
        let error = |what: String| ConfigError {
            place: place.to_owned(),
            what,
        };
        let mut table = Table::try_from(&self.settings).map_err(|e| error(e.to_string()))?;
        let old = match table.get(key) {
            Some(old) if !is_file_only(key) => old,
            Some(_) | None => return Err(error(unknown_key_error(key, &table))),
        };
        let value = parse_as_type_of(old, text).map_err(error)?;
        if let Some(rule) = rule_for_setting(key) {
            rule.check(key, &value).map_err(error)?;
        }
        table.insert(key.to_owned(), value);
        self.settings = Settings::from_table(table).map_err(|e| error(e.message().to_owned()))?;
        self.places.insert(key.to_owned(), place.to_owned());
        Ok(())
    }
}

/// Whether the setting consists of tables, which a variable or a flag cannot express.
fn is_file_only(key: &str) -> bool {
    matches!(
        rule_for_setting(key),
        Some(Rule::Table | Rule::Rules(_) | Rule::Listeners | Rule::Users)
    )
}

/// Parses `text` as a value of the same type as `old`. An invalid number or boolean stays a string,
/// which the setting's rule then rejects.
fn parse_as_type_of(old: &Value, text: &str) -> Result<Value, String> {
    let as_string = || Value::String(text.to_owned());
    Ok(match old {
        Value::Integer(_) => text.parse().map_or_else(|_| as_string(), Value::Integer),
        Value::Boolean(_) => parse_boolean(text).map_or_else(as_string, Value::Boolean),
        Value::Array(_) => Value::Array(parse_list(text)?),
        Value::String(_) | Value::Float(_) | Value::Datetime(_) | Value::Table(_) => as_string(),
    })
}

/// A list of names: a TOML array, or names with commas between them.
fn parse_list(text: &str) -> Result<Vec<Value>, String> {
    if text.trim_start().starts_with('[') {
        let read: Result<Table, _> = toml::from_str(&format!("list = {text}"));
        return match read {
            Ok(mut table) => match (table.remove("list"), table.is_empty()) {
                (Some(Value::Array(names)), true) => Ok(names),
                _ => Err(format!("{text:?} is more than one TOML array")),
            },
            Err(error) => Err(format!("{text:?} is not a TOML array: {}", error.message())),
        };
    }
    text.split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
        .map(|name| {
            if name.contains(['[', ']', '"', '\'']) {
                return Err(format!(
                    "{name:?} contains a bracket or a quote: write a comma-separated list, a,b, \
                     or a complete TOML array, [\"a\",\"b\"]"
                ));
            }
            Ok(Value::String(name.to_owned()))
        })
        .collect()
}

/// The error for a key that cannot be set here. It suggests a similar setting if there is one.
pub(super) fn unknown_key_error(key: &str, known: &Table) -> String {
    if key == "users" {
        return "users can be set only in the settings file: `menzil hash-password` prints an entry"
            .to_owned();
    }
    if is_file_only(key) {
        return format!("{key} can be set only in the settings file: specify one with --config");
    }
    // One typing error is allowed, and another for every four characters.
    let distance_max = 1 + key.len() / 4;
    let nearest = known
        .keys()
        .map(|candidate| (edit_distance(candidate, key), candidate))
        .min()
        .filter(|(distance, _)| *distance <= distance_max)
        .map_or_else(String::new, |(_, name)| format!(" (did you mean {name}?)"));
    format!("unknown setting {key}{nearest}; all are listed by `menzil server --print-config`")
}

/// The Levenshtein distance between two names. If `key` has at least three bytes and one name is a
/// prefix of the other, the result is 1, so that an abbreviation counts as a close match.
pub fn edit_distance(candidate: &str, key: &str) -> usize {
    if key.len() > 2 && (candidate.starts_with(key) || key.starts_with(candidate)) {
        return 1;
    }

    // `row[n]` is the distance between the part of `candidate` read so far and `key[..n]`.
    let mut row: Vec<usize> = (0..=key.len()).collect();
    for (index, expected) in candidate.bytes().enumerate() {
        let mut left = index + 1;
        let mut next_row = vec![left];
        for (actual, pair) in key.bytes().zip(row.windows(2)) {
            let &[diagonal, above] = pair else { continue };
            let substitution = if expected == actual {
                diagonal
            } else {
                diagonal + 1
            };
            left = substitution.min(above + 1).min(left + 1);
            next_row.push(left);
        }
        row = next_row;
    }
    row.last().copied().unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{LogFormat, Size};

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        file
    }

    fn flag(key: &str, text: &str) -> Flag {
        Flag {
            place: format!("--{key}"),
            key: key.to_owned(),
            text: text.to_owned(),
        }
    }

    fn sources(file: &str, environment: &[(&str, &str)], flags: &[(&str, &str)]) -> Sources {
        let owned = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|(key, text)| ((*key).to_owned(), (*text).to_owned()))
                .collect()
        };
        Sources {
            file: Some(PathBuf::from(file)),
            environment: owned(environment),
            flags: flags.iter().map(|(key, text)| flag(key, text)).collect(),
        }
    }

    #[test]
    fn flags_win_over_the_environment_and_that_over_the_file() {
        let file = file("heartbeat_seconds = 1\nchannel_max = 1\nframe_max = 10000\n");
        let path = file.path().to_str().unwrap();
        let settings = load(&sources(
            path,
            &[
                ("MENZIL_HEARTBEAT_SECONDS", "2"),
                ("MENZIL_CHANNEL_MAX", "2"),
                ("HOME", "/x"),
            ],
            &[("heartbeat_seconds", "3")],
        ))
        .unwrap();
        assert_eq!(settings.heartbeat_seconds, 3);
        assert_eq!(settings.channel_max, 2);
        assert_eq!(settings.frame_max, Size(10_000));
        assert_eq!(
            settings.connections_max,
            Settings::default().connections_max
        );
    }

    #[test]
    fn an_unknown_key_of_the_file_is_named_with_its_line() {
        let file = file("data_dir = \"x\"\n\nheartbeat = 3\n");
        let path = file.path().to_str().unwrap();
        let error = load(&sources(path, &[], &[])).unwrap_err();
        assert_eq!(error.place, format!("{path}:3"));
        assert!(error.what.contains("unknown setting heartbeat "), "{error}");
        assert!(
            error.what.contains("did you mean heartbeat_seconds?"),
            "{error}"
        );
        assert!(!error.what.contains("field"), "{error}");
    }

    #[test]
    fn a_wrong_type_in_the_file_is_named_with_its_line() {
        let file = file("guest = true\nheartbeat_seconds = \"soon\"\n");
        let path = file.path().to_str().unwrap();
        let error = load(&sources(path, &[], &[])).unwrap_err();
        assert_eq!(error.place, format!("{path}:2"));
        assert!(error.what.contains("heartbeat_seconds is \"soon\""));
    }

    #[test]
    fn values_that_do_not_go_together_are_named_with_the_line_of_one() {
        let file = file("guest = true\nassembling_bytes_per_node = \"1 MiB\"\nstop_seconds = 1\n");
        let path = file.path().to_str().unwrap();
        let error = load(&sources(path, &[], &[("stop_seconds", "2")])).unwrap_err();
        assert_eq!(error.place, format!("{path}:2"), "{error}");
        assert!(error.what.contains("is below"), "{error}");
    }

    #[test]
    fn an_unknown_variable_is_refused_and_the_reserved_ones_pass() {
        let mut sources = Sources {
            environment: vec![
                ("MENZIL_CONTROL".into(), "1".into()),
                ("MENZIL_TEST_SEED".into(), "1".into()),
            ],
            ..Sources::default()
        };
        assert!(load(&sources).is_ok());
        sources
            .environment
            .push(("MENZIL_HEARTBEAT_SECOND".into(), "1".into()));
        let error = load(&sources).unwrap_err();
        assert_eq!(error.place, "MENZIL_HEARTBEAT_SECOND");
        assert!(
            error.what.contains("did you mean heartbeat_seconds?"),
            "{error}"
        );
    }

    #[test]
    fn text_becomes_the_type_of_the_setting() {
        let settings = load(&Sources {
            environment: vec![
                ("MENZIL_VIRTUAL_HOSTS".into(), "/, shop".into()),
                ("MENZIL_GUEST".into(), "OFF".into()),
                ("MENZIL_SEGMENT_BYTES".into(), "2 MiB".into()),
                ("MENZIL_LOG_FORMAT".into(), "json".into()),
                ("MENZIL_AMQP".into(), "off".into()),
            ],
            ..Sources::default()
        })
        .unwrap();
        assert_eq!(settings.virtual_hosts, ["/", "shop"]);
        assert!(!settings.guest);
        assert_eq!(settings.segment_bytes, Size::mib(2));
        assert_eq!(settings.log_format, LogFormat::Json);
        assert_eq!(settings.amqp.host_and_port(), None);
    }

    fn virtual_hosts(text: &str) -> Result<Vec<String>, ConfigError> {
        let sources = Sources {
            flags: vec![flag("virtual_hosts", text)],
            ..Sources::default()
        };
        load(&sources).map(|settings| settings.virtual_hosts)
    }

    #[test]
    fn a_list_is_a_toml_array_or_names_with_commas() {
        for text in ["[\"/\",\"x\"]", " [ '/' , \"x\", ]", "/,x", "/ , x,"] {
            assert_eq!(virtual_hosts(text).unwrap(), ["/", "x"], "{text}");
        }
        assert_eq!(virtual_hosts("[\"a,b\"]").unwrap(), ["a,b"]);
        for text in [
            "[\"/\"",
            "\"/\",\"x\"",
            "/,x]",
            "[1]",
            "['/']\nguest = false",
            "'x'",
        ] {
            let error = virtual_hosts(text).unwrap_err();
            assert_eq!(error.place, "--virtual_hosts", "{text}");
        }
    }

    #[test]
    fn the_nearest_setting_is_named_and_a_far_one_is_not() {
        let known = Table::try_from(Settings::default()).unwrap();
        for (key, nearest) in [
            ("data-dir", "data_dir"),
            ("datadir", "data_dir"),
            ("guset", "guest"),
            ("log_levle", "log_level"),
            ("heartbeat", "heartbeat_seconds"),
            ("virtual_host", "virtual_hosts"),
        ] {
            let text = unknown_key_error(key, &known);
            assert!(text.contains(&format!("did you mean {nearest}?")), "{text}");
        }
        assert!(!unknown_key_error("colour", &known).contains("did you mean"));
    }

    #[test]
    fn a_wrong_setting_of_a_user_is_named_alone() {
        let file = file("[users.ada]\npassword = \"x\"\n");
        let path = file.path().to_str().unwrap();
        let error = load(&sources(path, &[], &[])).unwrap_err();
        assert_eq!(error.place, format!("{path}:2"));
        assert!(error.what.contains("unknown setting `password`"), "{error}");
    }

    #[test]
    fn values_out_of_range_are_refused() {
        for (key, text) in [
            ("frame_max", "4095"),
            ("heartbeat_seconds", "70000"),
            ("guest", "maybe"),
            ("message_bytes_max", "513 MiB"),
            ("message_bytes_max", "0"),
            ("tx_bytes_max", "0"),
            ("tx_bytes_max", "257 MiB"),
            ("assembling_bytes_per_connection", "0"),
            ("assembling_bytes_per_node", "0"),
            ("delivery_credit_bytes", "0"),
            ("delivery_credit_bytes", "2 GiB"),
            ("outbox_bytes_max", "0"),
            ("segment_bytes", "0"),
            ("journal_pending_bytes_max", "0"),
            ("checkpoint_bytes", "0"),
            ("checkpoint_seconds", "0"),
            ("index_page_entries", "3"),
            ("read_threads", "0"),
            ("password_checks_max", "0"),
            ("connections_max", "0"),
            ("channel_max", "0"),
            ("handshake_timeout_seconds", "0"),
            ("product", "Other"),
            ("virtual_hosts", ""),
            ("amqp", "5672"),
            ("mqtt", "1883"),
            ("mqtt_ws", "on"),
            ("mqtt_virtual_host", "nowhere"),
            ("mqtt_exchange", ""),
            ("mqtt_anonymous", "yes"),
            ("mqtt_packet_bytes_max", "255"),
            ("mqtt_receive_max", "0"),
            ("mqtt_in_flight_max", "0"),
            ("mqtt_session_limit", "drop"),
            ("mqtt_session_messages_max", "0"),
            ("mqtt_session_bytes_max", "0"),
            ("mqtt_subscriptions_max", "0"),
            ("log_level", "loud"),
            ("users", "x"),
            ("mqtt_topics", "x"),
            ("mqtt_listeners", "x"),
            ("mqtt_versions", ""),
            ("mqtt_qos_max", "3"),
        ] {
            let sources = Sources {
                flags: vec![flag(key, text)],
                ..Sources::default()
            };
            let error = load(&sources).unwrap_err();
            assert_eq!(error.place, format!("--{key}"), "{error}");
            if text.starts_with(char::is_numeric) && !["5672", "1883", "70000"].contains(&text) {
                assert!(error.what.starts_with(&format!("{key} is ")), "{error}");
                assert!(error.what.contains("it must be from "), "{error}");
            }
        }
    }

    #[test]
    fn a_flag_for_a_table_is_referred_to_the_file() {
        for key in ["definitions_tls", "shovels", "mqtt_listeners", "users"] {
            let error = Layers::default().set(key, "x", "--set").unwrap_err();
            assert!(error.what.contains("only in the settings file"), "{error}");
        }
    }

    #[test]
    fn printed_settings_read_back() {
        let settings = Settings::default();
        let file = file(&settings.to_toml());
        let path = file.path().to_str().unwrap();
        assert_eq!(load(&sources(path, &[], &[])), Ok(settings));
    }
}
