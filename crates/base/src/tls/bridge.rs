//! TLS for MQTT bridges, which accept the certificates that mosquitto accepts.
//!
//! Invariant: the certificate must be trusted. `bridge_insecure` skips only the check of its name.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use menzil_tls::{Authorities, CaTracker, Profile, ServerVerifier, Trust};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::failure::describe_bridge_failure;
use super::key::certified_key;
use super::{PemFile, provider};

/// The TLS settings of a bridge. An empty path or string means that the setting is absent.
#[derive(Clone, PartialEq, Eq)]
pub struct BridgeTls {
    /// The file of trusted CAs (`bridge_cafile`).
    pub ca_file: PathBuf,
    /// The directory of trusted CAs (`bridge_capath`).
    pub ca_directory: PathBuf,
    /// Whether the system's CAs are trusted (`bridge_tls_use_os_certs`). They always are if no CA
    /// is configured.
    pub trusts_system_cas: bool,
    /// The file with the client certificate (`bridge_certfile`).
    pub certificate: PathBuf,
    /// The file with the private key (`bridge_keyfile`). It defaults to the certificate's file.
    pub key: PathBuf,
    /// The passphrase of the private key (`bridge_key_password`).
    pub key_password: String,
    /// Whether the broker's certificate must name its host. `bridge_insecure` turns this off.
    pub verifies_host_name: bool,
    /// Whether `bridge_tls_version` excludes TLS 1.2.
    pub requires_tls_1_3: bool,
    /// The protocol to request with ALPN (`bridge_alpn`).
    pub alpn: String,
    /// Records the CAs that the bridge uses, so that `menzil doctor` can warn before one expires.
    pub ca_tracker: CaTracker,
}

impl BridgeTls {
    /// Reads the files, awaits the socket and performs the handshake. An error names the setting to
    /// change.
    pub async fn connect(
        &self,
        host: &str,
        socket: impl Future<Output = io::Result<TcpStream>>,
    ) -> Result<TlsStream<TcpStream>, String> {
        let options = self.clone();
        let config = tokio::task::spawn_blocking(move || options.build_config())
            .await
            .map_err(|error| error.to_string())??;
        let name = ServerName::try_from(host.to_owned()).map_err(|error| error.to_string())?;
        let socket = socket.await.map_err(|error| error.to_string())?;
        let connector = TlsConnector::from(Arc::new(config));
        connector
            .connect(name, socket)
            .await
            .map_err(|error| describe_bridge_failure(&error))
    }

    fn build_verifier(&self) -> Result<ServerVerifier, String> {
        let mut authorities = Authorities::default();
        let mut sources = Vec::new();
        for (key, path) in [
            ("bridge_cafile", &self.ca_file),
            ("bridge_capath", &self.ca_directory),
        ] {
            if let Some(file) = PemFile::read_file_or_directory(key, path)? {
                file.add_to_authorities(&mut authorities)?;
                sources.push(file.place);
            }
        }
        if self.trusts_system_cas || sources.is_empty() {
            authorities.add_system();
        }
        Ok(ServerVerifier {
            checks_name: self.verifies_host_name,
            profile: Profile::Mosquitto,
            ca_tracker: self.ca_tracker.clone(),
            ..ServerVerifier::new(Trust::Authorities(authorities), sources.join(" or "))
        })
    }

    fn build_config(&self) -> Result<ClientConfig, String> {
        let versions = if self.requires_tls_1_3 {
            vec![&TLS13]
        } else {
            vec![&TLS13, &TLS12]
        };
        let mut config = self
            .build_verifier()?
            .into_config_with_versions(&versions)
            .map_err(|error| error.to_string())?;
        if !self.alpn.is_empty() {
            config.alpn_protocols = vec![self.alpn.clone().into_bytes()];
        }

        if let Some(chain) = PemFile::read("bridge_certfile", &self.certificate)? {
            let key_file = PemFile::read("bridge_keyfile", &self.key)?;
            // Errors must use the bridge's names for the settings.
            let setting = |key: &str| format!("bridge_{}", key.replace("certificate", "certfile"));
            let key = certified_key(
                &chain,
                key_file.as_ref().unwrap_or(&chain),
                &self.key_password,
                &setting,
                &provider(),
            )?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        }
        Ok(config)
    }
}
