//! TLS for outgoing connections: to an identity provider, an HTTP or LDAP server, or a collector.

use std::path::Path;
use std::sync::Arc;

use menzil_tls::{Authorities, ServerVerifier, Trust};
use rustls::ClientConfig;
use rustls::sign::SingleCertAndKey;

use super::key::certified_key;
use super::{PemFile, provider};
use crate::config::Settings;

/// The TLS settings in a backend's table.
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
    /// Builds a configuration that trusts `ca`, or else `auth_ca`, or else the system's CAs.
    pub fn config(self, settings: &Settings) -> Result<ClientConfig, String> {
        let setting = |key: &str| format!("{}.{key}", self.table);
        let file = match self.ca {
            Some(path) => PemFile::read_file_or_directory(&setting("ca"), path)?,
            None => PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?,
        };
        let mut config = config(file.as_ref(), file.is_none())?;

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

/// Builds the configuration for a collector. It trusts `log_otlp_ca`, or else both `auth_ca` and
/// the system's CAs.
#[cfg(feature = "otlp")]
pub(crate) fn collector_config(settings: &Settings) -> Result<ClientConfig, String> {
    if let Some(collector_ca) =
        PemFile::read_file_or_directory("log_otlp_ca", &settings.log_otlp_ca)?
    {
        // The second argument says whether the system's CAs are trusted too.
        return config(Some(&collector_ca), false);
    }
    let auth_ca = PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?;
    config(auth_ca.as_ref(), true)
}

fn config(file: Option<&PemFile>, trusts_system: bool) -> Result<ClientConfig, String> {
    let mut authorities = Authorities::default();
    if let Some(file) = file {
        file.add_to_authorities(&mut authorities)?;
    }
    if trusts_system {
        authorities.add_system();
    }
    let source = file.map_or("", |file| file.place.as_str());
    ServerVerifier::new(Trust::Authorities(authorities), source)
        .into_config()
        .map_err(|error| error.to_string())
}
