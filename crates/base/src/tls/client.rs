//! TLS for outgoing connections: to an identity provider, an HTTP or LDAP server, or an
//! OpenTelemetry collector.

use std::path::Path;
use std::sync::Arc;

use menzil_tls::{Authorities, ServerVerifier, Trust};
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use super::key::certified_key;
use super::{PemFile, provider};
use crate::config::Settings;

/// The TLS settings in one table of the settings file, such as `[ldap]`.
#[derive(Clone, Copy, Default)]
pub struct ClientOptions<'a> {
    /// The name of the table, for error messages.
    pub table: &'a str,
    pub ca: Option<&'a Path>,
    pub certificate: Option<&'a Path>,
    pub key: Option<&'a Path>,
    pub key_password: Option<&'a str>,
}

impl ClientOptions<'_> {
    /// Builds a configuration that trusts `ca`, or else `auth_ca`, or else the system's CAs. It trusts
    /// any server if `auth_unverified` names the table.
    pub fn config(self, settings: &Settings) -> Result<ClientConfig, String> {
        let setting = |key: &str| format!("{}.{key}", self.table);
        let file = match self.ca {
            Some(path) => PemFile::read_file_or_directory(&setting("ca"), path)?,
            None => PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?,
        };
        let is_unverified = settings
            .auth_unverified
            .iter()
            .any(|name| name == self.table);
        let mut config = config_trusting(match &file {
            _ if is_unverified => TrustedCas::Any,
            Some(file) => TrustedCas::OnlyFile(file),
            None => TrustedCas::System {
                additional_file: None,
            },
        })?;

        let read = |key, path: Option<&Path>| match path {
            Some(path) => PemFile::read(&setting(key), path),
            None => Ok(None),
        };
        match (
            read("certificate", self.certificate)?,
            read("key", self.key)?,
        ) {
            (Some(chain), Some(key)) => {
                let password = self.key_password.unwrap_or_default();
                let key = certified_key(&chain, &key, password, &setting, &provider())?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
            }
            (None, None) => {}
            _ => {
                let table = self.table;
                return Err(format!(
                    "[{table}] needs both certificate and key, or neither"
                ));
            }
        }
        Ok(config)
    }
}

/// Builds the configuration for `alert_url`. It trusts `alert_ca`, or else the system's CAs.
pub fn alert_config(settings: &Settings) -> Result<ClientConfig, String> {
    let file = PemFile::read_file_or_directory("alert_ca", &settings.alert_ca)?;
    config_trusting(match &file {
        Some(file) => TrustedCas::OnlyFile(file),
        None => TrustedCas::System {
            additional_file: None,
        },
    })
}

/// Builds the configuration for an OpenTelemetry collector. It trusts `log_otlp_ca`, or else both
/// `auth_ca` and the system's CAs.
#[cfg(feature = "otlp")]
pub(crate) fn collector_config(settings: &Settings) -> Result<ClientConfig, String> {
    if let Some(collector_ca) =
        PemFile::read_file_or_directory("log_otlp_ca", &settings.log_otlp_ca)?
    {
        return config_trusting(TrustedCas::OnlyFile(&collector_ca));
    }
    let auth_ca = PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?;
    config_trusting(TrustedCas::System {
        additional_file: auth_ca.as_ref(),
    })
}

#[derive(Clone, Copy)]
enum TrustedCas<'a> {
    Any,
    OnlyFile(&'a PemFile),
    System {
        additional_file: Option<&'a PemFile>,
    },
}

fn config_trusting(cas: TrustedCas<'_>) -> Result<ClientConfig, String> {
    let file = match cas {
        TrustedCas::Any => {
            let verifier = ServerVerifier::new(Trust::Any, "");
            return verifier.into_config().map_err(|error| error.to_string());
        }
        TrustedCas::OnlyFile(file) => Some(file),
        TrustedCas::System { additional_file } => additional_file,
    };
    let mut authorities = Authorities::default();
    if let Some(file) = file {
        file.add_to_authorities(&mut authorities)?;
    }
    if matches!(cas, TrustedCas::System { .. }) {
        authorities.add_system();
    }
    let source = file.map_or("", |file| file.place.as_str());
    ServerVerifier::new(Trust::Authorities(authorities), source)
        .into_config()
        .map_err(|error| error.to_string())
}
