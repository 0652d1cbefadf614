//! The result of translating the configuration of RabbitMQ or mosquitto: Menzil's settings, and
//! notices about the keys that have no effect or a different one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use toml::{Table, Value};

use super::entry::Entry;
use crate::ciphers::is_supported_cipher;
use crate::config::ConfigError;
use crate::config::rules::{Rule, rule_for_setting};

/// The cipher suites of TLS 1.3. They stay enabled if a file lists only TLS 1.2 suites.
const TLS_1_3_CIPHERS: [&str; 3] = [
    "TLS_AES_256_GCM_SHA384",
    "TLS_AES_128_GCM_SHA256",
    "TLS_CHACHA20_POLY1305_SHA256",
];

/// A key of another broker's configuration that has no effect, or not the same one.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Notice {
    /// File and line, or variable.
    pub place: String,
    /// The key.
    pub key: String,
    /// What happens instead, and why.
    pub what: String,
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.place != self.key {
            write!(f, "{}: ", self.place)?;
        }
        write!(f, "{} {}", self.key, self.what)
    }
}

/// The settings that were read from one source, such as `rabbitmq.conf`, with notices about the
/// keys that could not be translated exactly.
#[derive(Default)]
pub(in crate::config) struct Translation {
    pub(in crate::config) table: Table,
    /// Settings that apply only if the settings file does not have them.
    pub(in crate::config) fallback: Table,
    /// It replaces the default of `data_dir`, unless that directory has data.
    pub(in crate::config) default_data_dir: Option<PathBuf>,
    /// The file and line, or the variable, from which each setting comes.
    pub(in crate::config) places: BTreeMap<String, String>,
    pub(in crate::config) notices: Vec<Notice>,
    /// The setting and port of each listener that an enabled plugin opens. Such a listener binds
    /// the same host as the `mqtt` listener, unless its address is set explicitly.
    pub(in crate::config) plugin_ports: Vec<(&'static str, u16)>,
    /// The TLS options of the first TLS listener, which the others inherit.
    first_tls_options: Option<Table>,
}

impl Translation {
    /// Stores a setting without validating it or recording its source. This is for derived values,
    /// such as the other broker's defaults.
    pub(super) fn set_derived(&mut self, setting: &str, value: impl Into<Value>) {
        self.table.insert(setting.to_owned(), value.into());
    }

    /// Sets `setting`, which may be `TABLE.KEY`, to the value that `entry` stands for.
    pub(super) fn set(
        &mut self,
        setting: &str,
        value: impl Into<Value>,
        entry: &Entry,
    ) -> Result<(), ConfigError> {
        let value = value.into();
        if let Some((table, key)) = setting.split_once('.') {
            self.set_in_table(table, key, value);
            return Ok(());
        }
        if let Some(rule) = rule_for_setting(setting) {
            rule.check(setting, &value)
                .map_err(|what| entry.error(what))?;
        }
        self.places.insert(setting.to_owned(), entry.place.clone());
        self.set_derived(setting, value);
        Ok(())
    }

    /// Sets a key of a table, and creates the table if it is missing.
    pub(super) fn set_in_table(&mut self, table: &str, key: &str, value: impl Into<Value>) {
        let table = self.table.entry(table).or_insert(Table::new().into());
        if let Some(table) = table.as_table_mut() {
            table.insert(key.to_owned(), value.into());
        }
    }

    /// Adds `item` to a list.
    pub(super) fn push(&mut self, setting: &str, item: &str) {
        let list = self.table.entry(setting).or_insert(Value::Array(vec![]));
        if let Some(list) = list.as_array_mut() {
            list.push(item.into());
        }
    }

    /// Sets a number or size; `u64::MAX` is the largest that the setting allows.
    pub(super) fn set_number(
        &mut self,
        setting: &str,
        number: u64,
        entry: &Entry,
    ) -> Result<(), ConfigError> {
        let number = self.clamp_to_range(setting, number, entry);
        self.set(setting, number, entry)
    }

    /// Clamps `number` to the range of `setting`, and adds a notice if that changes it. `u64::MAX`
    /// means "no limit", and is clamped without a notice.
    pub(super) fn clamp_to_range(&mut self, setting: &str, number: u64, entry: &Entry) -> i64 {
        let clamped = match rule_for_setting(setting) {
            Some(Rule::Number(min, max) | Rule::Bytes(min, max)) => number.clamp(min, max),
            _ => number,
        };
        if clamped != number && number != u64::MAX {
            let what = format!("is applied as {setting} = {clamped}, the nearest valid value");
            self.add_notice(entry, what);
        }
        i64::try_from(clamped).unwrap_or(i64::MAX)
    }

    /// Reports that an entry has no effect.
    pub(super) fn report_ignored(&mut self, entry: &Entry, reason: &str) {
        self.add_notice(entry, format!("has no effect: {reason}"));
    }

    /// Adds a notice about `entry`, unless its key already has the same notice.
    pub(super) fn add_notice(&mut self, entry: &Entry, what: String) {
        let is_same = |notice: &Notice| notice.key == entry.key && notice.what == what;
        if !self.notices.iter().any(is_same) {
            self.notices.push(Notice {
                place: entry.place.clone(),
                key: entry.key.clone(),
                what,
            });
        }
    }

    /// Sets a listener's TLS options, which use the keys of `[tls_listeners.NAME]`. The first
    /// listener's options become the top-level `tls_*` settings, and later listeners store only
    /// their differences.
    pub(super) fn set_tls(&mut self, listener: &str, options: &Table) {
        let Some(first) = &self.first_tls_options else {
            for (key, value) in options {
                self.set_derived(&format!("tls_{key}"), value.clone());
            }
            self.first_tls_options = Some(options.clone());
            return;
        };

        // An empty string resets an option that only the first listener has.
        let mut overrides: Table = first.keys().map(|key| (key.clone(), "".into())).collect();
        overrides.extend(options.clone());
        overrides.retain(|key, value| first.get(key) != Some(value));
        if !overrides.is_empty() {
            self.set_in_table("tls_listeners", listener, overrides);
        }
    }

    /// Requires a PROXY header on a listener. As in RabbitMQ and mosquitto, the header is accepted
    /// from any address.
    pub(super) fn require_proxy_header(&mut self, listener: &str) {
        self.push("proxy_listeners", listener);
        self.set_derived("proxy_trusted", vec!["0.0.0.0/0", "::/0"]);
    }

    /// Returns the cipher suites in `names` that Menzil supports, or an error if there is none. All
    /// TLS 1.3 suites are added if `names` lists none of them.
    pub(super) fn supported_ciphers(
        &mut self,
        names: &[&str],
        entry: &Entry,
    ) -> Result<Value, ConfigError> {
        let (mut supported, unsupported): (Vec<_>, Vec<_>) =
            names.iter().partition(|name| is_supported_cipher(name));
        if supported.is_empty() {
            return Err(entry.unsupported_restriction_error(
                "Menzil has none of these cipher suites; add an ECDHE suite with GCM or ChaCha20, \
                 or remove the list",
            ));
        }
        if !unsupported.is_empty() {
            let what = format!(
                "is applied without {}, which Menzil lacks",
                unsupported.join(", ")
            );
            self.add_notice(entry, what);
        }
        if !supported.iter().any(|name| TLS_1_3_CIPHERS.contains(name)) {
            supported.extend(TLS_1_3_CIPHERS);
        }
        Ok(supported.into())
    }
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(super) fn format_address(host: &str, port: u16) -> String {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
