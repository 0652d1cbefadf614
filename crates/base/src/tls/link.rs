//! TLS for shovels and federation links, with the parameters of RabbitMQ's URIs.

use std::sync::Arc;

use menzil_tls::{Authorities, CaTracker, ServerVerifier, Trust};
use rustls::ClientConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};

use super::key::certified_key;
use super::{PemFile, provider};

/// The TLS parameters of a URI.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LinkTls {
    /// The file of trusted CAs (`cacertfile`). By default, the system's CAs are trusted.
    pub ca: Option<String>,
    /// The file with the client certificate (`certfile`).
    pub certificate: Option<String>,
    /// The file with the private key (`keyfile`). It defaults to the certificate's file.
    pub key: Option<String>,
    /// The passphrase of the private key (`password`).
    pub key_password: String,
    /// `verify=verify_none`: any certificate is accepted.
    pub skips_verification: bool,
    /// `server_name_indication=disable`: the host's name is neither sent nor checked.
    pub ignores_host_name: bool,
    /// `depth`: the maximum number of intermediate CAs.
    pub depth: Option<u32>,
    /// The only TLS version that `versions` allows: 2 for TLS 1.2, or 3 for TLS 1.3. `None` allows
    /// both.
    pub minor_version: Option<u8>,
    /// Records the CAs that the link uses, so that `menzil doctor` can warn before one expires.
    pub ca_tracker: CaTracker,
}

impl LinkTls {
    /// Builds the client configuration. `read` returns the content of a file.
    pub fn config(
        &self,
        read: impl Fn(&str) -> Result<Vec<u8>, String>,
    ) -> Result<Arc<ClientConfig>, String> {
        let read_pem = |parameter: &str, path: &str| match read(path) {
            Ok(bytes) => Ok(PemFile::new(format!("{parameter} {path}"), bytes)),
            Err(error) => Err(format!("cannot read {parameter} {path}: {error}")),
        };

        let trust = match &self.ca {
            _ if self.skips_verification => Trust::Any,
            Some(path) => {
                let certificates = read_pem("cacertfile", path)?.certificates().map_err(|_| {
                    format!(
                        "cannot read cacertfile {path}: it is not a valid PEM file of certificates"
                    )
                })?;
                Trust::Authorities(Authorities::from_certificates(certificates))
            }
            None => Trust::Authorities(Authorities::system()),
        };

        let mut config = self.config_trusting(trust)?;

        match (&self.certificate, &self.key) {
            (None, None) => {}
            (None, Some(_)) => return Err("keyfile needs certfile".to_owned()),
            (Some(path), key) => {
                let chain = read_pem("certfile", path)?;
                let key_file = key
                    .as_ref()
                    .map(|path| read_pem("keyfile", path))
                    .transpose()?;
                let key = self.load_client_key(&chain, key_file.as_ref().unwrap_or(&chain))?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
            }
        }
        Ok(Arc::new(config))
    }

    /// Builds a configuration without a client certificate.
    fn config_trusting(&self, trust: Trust) -> Result<ClientConfig, String> {
        let versions = match self.minor_version {
            Some(2) => vec![&TLS12],
            Some(_) => vec![&TLS13],
            None => vec![&TLS13, &TLS12],
        };
        let source = format!("cacertfile {}", self.ca.as_deref().unwrap_or_default());
        let verifier = ServerVerifier {
            checks_name: !self.ignores_host_name,
            depth_max: self
                .depth
                .and_then(|depth| depth.try_into().ok())
                .unwrap_or(usize::MAX),
            ca_tracker: self.ca_tracker.clone(),
            ..ServerVerifier::new(trust, source)
        };
        let mut config = verifier
            .into_config_with_versions(&versions)
            .map_err(|error| error.to_string())?;
        config.enable_sni = !self.ignores_host_name;
        Ok(config)
    }

    fn load_client_key(&self, chain: &PemFile, key_file: &PemFile) -> Result<CertifiedKey, String> {
        // Errors name either the certificate or the key's password, and must use the URI's terms.
        let parameter = |key: &str| match key {
            "certificate" => "certfile".to_owned(),
            _ => "the parameter password".to_owned(),
        };
        certified_key(chain, key_file, &self.key_password, &parameter, &provider())
    }
}
