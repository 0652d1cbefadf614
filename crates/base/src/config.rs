//! Settings: their declarations, and the layering of defaults, file, environment and flags.
//!
//! Invariant: every key of the file is a field of [`Settings`], and its environment variable is the
//! same name in capitals after `MENZIL_`. Later layers override earlier ones key by key.

mod backends;
mod backup;
mod cluster;
mod constraints;
mod declaration;
mod default_user;
mod entries;
mod environment;
mod file;
mod foreign;
mod ingest;
mod ingest_field;
mod layers;
mod listeners;
pub(crate) mod options;
pub mod plugins;
mod protocols;
mod reading_alert;
mod rules;
mod settings;
mod size;
mod text;
mod tls;
mod topics;
mod transport;
mod vhost_defaults;
mod watermark;

use std::collections::BTreeMap;

use serde::de::value::MapDeserializer;
use serde::{Deserialize, Serialize};

pub use backends::{AuthHttpSettings, DownloadTls, LdapSettings, OAuth2Settings};
pub use declaration::is_reloadable;
pub use foreign::{Notice, RabbitMqVariables, enabled_plugins_path, mosquitto_persistence_file};
pub use ingest::{IngestOverflow, IngestRule};
pub use ingest_field::IngestField;
pub use layers::{ConfigError, FileKind, Flag, Sources, edit_distance, load, load_with_notices};
pub use options::{name_value_pairs, normalize_url_path};
pub use reading_alert::ReadingAlert;
pub use settings::Settings;
pub use size::Size;
pub use text::{
    Address, Anonymous, LogFormat, LogLevel, Redirect, SessionLimit, SharedStrategy, Translation,
    Unanswered,
};
pub use tls::LoginField;
pub(crate) use tls::{NameField, TlsOptions};
pub use topics::{Access, TopicRule};
pub use transport::{LoginFrom, Network, SanType};
pub use vhost_defaults::{DefaultLimits, DefaultPolicy, DefaultUser};
pub use watermark::Watermark;

pub use listeners::Listener;
pub use protocols::{Protocol, ProtocolNames};
pub(crate) use transport::TLS_VERSIONS;

use crate::password::{PasswordHash, ScramKeys};

/// The valid values of `mqtt_versions`, oldest first.
pub const MQTT_VERSIONS: [&str; 3] = ["3.1", "3.1.1", "5.0"];

/// An entry of the `users` table. The user has full permissions in the virtual hosts of the setting
/// `virtual_hosts` until other permissions are set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct User {
    /// An argon2id hash in PHC form.
    pub password_hash: PasswordHash,
    /// Keys for logging in with SCRAM-SHA-256 over MQTT 5.0.
    pub scram_sha_256: Option<ScramKeys>,
    /// Forbids logins over AMQP, where topic rules would not apply.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub mqtt_only: bool,
    /// Tags such as `administrator`.
    #[serde(default)]
    pub tags: Vec<String>,
}

/// Formats entries of the `users` table for the settings file.
pub fn users_to_toml(users: &BTreeMap<String, User>) -> String {
    let table = BTreeMap::from([("users", users)]);
    toml::to_string(&table).unwrap_or_default()
}

/// The name under which anonymous MQTT clients are listed, unless `mqtt_anonymous_user` gives
/// another.
pub const ANONYMOUS: &str = "anonymous";

impl Settings {
    /// Deserialises the settings. Unlike `Table::try_into`, this compiles the derived code once
    /// instead of three times. That code grows with the square of the number of settings.
    fn from_table(table: toml::Table) -> Result<Self, toml::de::Error> {
        Self::deserialize(MapDeserializer::new(table.into_iter()))
    }

    /// Reduces the segments of the journal on a small volume. The journal allocates a few in advance,
    /// and frees only whole ones.
    fn fit_segments_to_volume(&mut self, volume_bytes: u64) {
        const SEGMENTS_MIN: u64 = 16;
        const SEGMENT_BYTES_MIN: u64 = 4 << 20;

        let fitting_bytes = 1 << (volume_bytes / SEGMENTS_MIN).max(SEGMENT_BYTES_MIN).ilog2();
        self.segment_bytes = Size(self.segment_bytes.0.min(fitting_bytes));
    }

    /// The size of the chunks in which a large body is journaled, so that several chunks fit in one
    /// segment file of the journal.
    pub fn chunk_bytes(&self) -> usize {
        const CHUNKS_PER_SEGMENT_MIN: u64 = 4;
        const CHUNK_BYTES_MAX: usize = 1 << 20;

        Size(self.segment_bytes.0 / CHUNKS_PER_SEGMENT_MIN)
            .as_usize()
            .min(CHUNK_BYTES_MAX)
    }

    /// The mapping between topics and routing keys that the settings select.
    #[doc(hidden)]
    pub fn topic_translation(&self) -> menzil_model::mqtt::Translation {
        if self.mqtt_sparkplug && self.mqtt_translation == Translation::Plain {
            return menzil_model::mqtt::Translation::Sparkplug;
        }
        self.mqtt_translation.into()
    }

    /// Formats the settings as a settings file, with a hash in place of `default_pass`, and
    /// without the redacted settings and the secrets of HTTP shovels.
    pub fn to_toml(&self) -> String {
        let mut printable = self.clone();
        printable.default_pass = self.printable_default_pass();
        printable.redact();
        for (key, value) in printable.shovels.iter_mut().flatten() {
            mask_shovel_value(&key.replace('_', "-"), value);
        }
        toml::to_string(&printable).unwrap_or_default()
    }
}

/// Replaces the secrets of an HTTP destination with `***`, which a shovel refuses as a value.
fn mask_shovel_value(key: &str, value: &mut toml::Value) {
    match (key, value) {
        (_, toml::Value::Array(items)) => {
            for item in items {
                mask_shovel_value(key, item);
            }
        }
        (_, toml::Value::Table(fields)) => {
            for (_, field) in fields {
                mask_shovel_value(key, field);
            }
        }
        ("dest-headers" | "dest-signature-secret", value) => *value = "***".into(),
        ("dest-uri", toml::Value::String(url)) if crate::is_http_url(url) => {
            *url = crate::mask_http_url(url);
        }
        _ => {}
    }
}
