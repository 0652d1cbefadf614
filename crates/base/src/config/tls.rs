//! The TLS options of a listener: the `tls_` settings, overridden by its `[tls_listeners.NAME]`.
//!
//! An omitted key inherits the setting, and an empty string restores the setting's default.

use std::path::PathBuf;

use serde::de::DeserializeOwned;
use toml::Table;

use super::constraints::SettingError;
use super::protocols::LISTENERS;
use super::rules::{Rule, rule_for_setting};
use super::{LoginFrom, SanType, Settings, listeners};

/// The settings that a listener may override, without the prefix `tls_`.
const OVERRIDABLE_KEYS: [&str; 12] = [
    "certificate",
    "issuers",
    "key",
    "key_password",
    "client_ca",
    "client_certificates",
    "client_crl",
    "client_depth",
    "versions",
    "ciphers",
    "login_from",
    "allow_expired_ca",
];

/// The TLS options of one listener. It has no `Debug`, because it holds a password.
#[derive(Clone, PartialEq)]
pub(crate) struct TlsOptions {
    pub(crate) certificate: PathBuf,
    pub(crate) issuers: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) key_password: String,
    pub(crate) client_ca: PathBuf,
    /// The directory of individually trusted client certificates.
    pub(crate) client_certificates: PathBuf,
    pub(crate) client_crl: PathBuf,
    pub(crate) client_depth: u8,
    /// Whether a client may connect without a certificate.
    pub(crate) is_client_certificate_optional: bool,
    pub(crate) allows_expired_ca: bool,
    /// The enabled TLS versions. An empty list enables all.
    pub(crate) versions: Vec<String>,
    /// The enabled cipher suites. An empty list enables all.
    pub(crate) ciphers: Vec<String>,
    pub(crate) login_field: LoginField,
    /// The listener's name and table, if it has a table.
    overrides: Option<(String, Table)>,
}

/// The parts of a client certificate that give the user name and the MQTT client identifier.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoginField {
    pub(crate) user: NameField,
    pub(crate) client_id: Option<NameField>,
}

/// Selects a name in a certificate. `san_type` and `san_index` apply only if `source` is the
/// subject alternative name (SAN).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NameField {
    pub(crate) source: LoginFrom,
    pub(crate) san_type: SanType,
    pub(crate) san_index: usize,
}

/// Reads `distinguished_name` or `TYPE:INDEX`.
fn parse_name_field(text: &str) -> Option<NameField> {
    if text == "distinguished_name" {
        return Some(NameField {
            source: LoginFrom::DistinguishedName,
            ..NameField::default()
        });
    }
    let (kind, index) = text.split_once(':')?;
    Some(NameField {
        source: LoginFrom::SubjectAlternativeName,
        san_type: toml::Value::from(kind).try_into().ok()?,
        san_index: index.parse().ok()?,
    })
}

impl TlsOptions {
    /// The name of the setting that gives `key` its value, for error messages.
    pub(crate) fn setting_name(&self, key: &str) -> String {
        match &self.overrides {
            Some((listener, table)) if table.contains_key(key) => {
                format!("tls_listeners.{listener}.{key}")
            }
            Some(_) | None => format!("tls_{key}"),
        }
    }
}

impl Settings {
    /// The names of the listeners that use TLS and are not off.
    pub(crate) fn tls_listener_names(&self) -> Vec<String> {
        let built_in = LISTENERS
            .iter()
            .filter(|listener| {
                listener.is_tls && (listener.address)(self).host_and_port().is_some()
            })
            .map(|listener| listener.setting.to_owned());
        let additional = self
            .mqtt_listeners
            .iter()
            .filter(|(_, table)| listeners::has_tls(table) && !listeners::is_off(table))
            .map(|(name, _)| format!("mqtt_listeners.{name}"));
        built_in.chain(additional).collect()
    }

    pub(crate) fn tls_options(&self, listener: &str) -> Result<TlsOptions, String> {
        let table = self.tls_listeners.get(listener);
        Ok(TlsOptions {
            certificate: value_or_inherited(table, "certificate", &self.tls_certificate)?,
            issuers: value_or_inherited(table, "issuers", &self.tls_issuers)?,
            key: value_or_inherited(table, "key", &self.tls_key)?,
            key_password: value_or_inherited(table, "key_password", &self.tls_key_password)?,
            client_ca: value_or_inherited(table, "client_ca", &self.tls_client_ca)?,
            client_certificates: value_or_inherited(
                table,
                "client_certificates",
                &self.tls_client_certificates,
            )?,
            client_crl: value_or_inherited(table, "client_crl", &self.tls_client_crl)?,
            // An empty string must give an unlimited depth, but the default of `u8` is 0. The depth
            // is therefore read as an `Option`, whose default is `None`.
            client_depth: value_or_inherited(table, "client_depth", &Some(self.tls_client_depth))?
                .unwrap_or(u8::MAX),
            is_client_certificate_optional: self
                .tls_client_optional
                .iter()
                .any(|name| name == listener),
            allows_expired_ca: value_or_inherited(
                table,
                "allow_expired_ca",
                &self.tls_allow_expired_ca,
            )?,
            versions: value_or_inherited(table, "versions", &self.tls_versions)?,
            ciphers: value_or_inherited(table, "ciphers", &self.tls_ciphers)?,
            login_field: LoginField {
                user: NameField {
                    source: value_or_inherited(table, "login_from", &self.tls_login_from)?,
                    san_type: self.tls_login_san_type,
                    san_index: self.tls_login_san_index,
                },
                client_id: parse_name_field(&self.tls_client_id_from),
            },
            overrides: table.map(|table| (listener.to_owned(), table.clone())),
        })
    }

    /// Checks the TLS settings, and rejects tables and revocation lists that would have no effect.
    pub(super) fn check_tls(&self) -> Result<(), SettingError> {
        const WHY_CA_IS_NEEDED: &str = "without it, client certificates are not requested";
        let field = &self.tls_client_id_from;
        if !field.is_empty() && parse_name_field(field).is_none() {
            let message = format!(
                "tls_client_id_from is {field:?}: it must be distinguished_name, or TYPE:INDEX \
                 with the type dns, ip, email, uri or other_name"
            );
            return Err(SettingError::new("tls_client_id_from", message));
        }

        // The top-level revocation list has an effect if any listener has a client CA.
        let mut has_ca = !self.tls_client_ca.as_os_str().is_empty();
        for (name, table) in &self.tls_listeners {
            let invalid = |message: &str| {
                SettingError::new("tls_listeners", format!("tls_listeners.{name}: {message}"))
            };
            if !self.is_tls(name) {
                return Err(invalid(
                    "use the name of a TLS listener, such as http_tls or \"mqtt_listeners.NAME\"",
                ));
            }
            let options = self
                .tls_options(name)
                .map_err(|message| invalid(&message))?;
            if !options.client_ca.as_os_str().is_empty() {
                has_ca = true;
            } else if table.contains_key("client_crl") && !options.client_crl.as_os_str().is_empty()
            {
                return Err(invalid(&format!(
                    "client_crl needs client_ca: {WHY_CA_IS_NEEDED}"
                )));
            }
        }
        if !has_ca && !self.tls_client_crl.as_os_str().is_empty() {
            let message = format!("tls_client_crl needs tls_client_ca: {WHY_CA_IS_NEEDED}");
            return Err(SettingError::new("tls_client_crl", message));
        }
        Ok(())
    }
}

/// Returns the value of `key` in a listener's table, or `inherited` if the table does not set it.
/// An empty string gives the type's default value.
fn value_or_inherited<T>(table: Option<&Table>, key: &str, inherited: &T) -> Result<T, String>
where
    T: Clone + Default + DeserializeOwned,
{
    match table.and_then(|table| table.get(key)) {
        None => Ok(inherited.clone()),
        Some(value) if value.as_str() == Some("") => Ok(T::default()),
        Some(value) => value
            .clone()
            .try_into()
            .map_err(|_: toml::de::Error| format!("{key} must have the type of tls_{key}")),
    }
}

/// Returns the valid values for a key of `[tls_listeners.NAME]`. The error for an unknown key lists
/// the valid keys.
pub(super) fn rule_for_key(key: &str) -> Result<Rule, String> {
    if OVERRIDABLE_KEYS.contains(&key)
        && let Some(rule) = rule_for_setting(&format!("tls_{key}"))
    {
        return Ok(rule);
    }
    Err(format!(
        "valid keys are {}; a listener name with a dot needs quotes, as in \
             [tls_listeners.\"mqtt_listeners.NAME\"]",
        OVERRIDABLE_KEYS.join(", ")
    ))
}
