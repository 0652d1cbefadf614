//! TLS 1.2 and 1.3 for all listeners (ADR 0021).
//!
//! Invariant: a handshake uses the configuration that is current when it begins, and the connection
//! does not need it afterwards, so a reload does not affect open connections.

mod bridge;
mod certificate;
mod client;
mod decrypt;
mod details;
mod failure;
mod key;
mod link;
mod material;
mod pem;
mod public_key;
mod records;
mod revocation;
mod subject;

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_tls::provider;
use parking_lot::Mutex;
use tokio_rustls::TlsAcceptor;

pub use bridge::BridgeTls;
pub use certificate::Certificate;
#[cfg(feature = "otlp")]
pub(crate) use client::collector_config;
pub use client::{ClientOptions, alert_config};
pub use details::TlsDetails;
pub use failure::describe_failure;
pub(crate) use failure::describe_https_failure;
pub use link::LinkTls;
pub(crate) use material::ListenerConfigs;
pub use menzil_tls::{CaTracker, allow_expired_ca, cas_in_use, is_expired_ca_allowed};
pub(crate) use pem::PemFile;
pub use records::RecordLayer;

use crate::config::{LoginField, Settings};
use crate::log;

/// The current TLS configuration of the listeners. It is empty if no listener uses TLS.
pub struct Tls(Mutex<Option<Arc<ListenerConfigs>>>);

impl Tls {
    /// Reads the files, if some listener needs them, and applies `tls_allow_expired_ca`.
    pub fn new(settings: &Settings) -> Result<Self, String> {
        allow_expired_ca(settings.tls_allow_expired_ca);
        let configs = if settings.has_tls() {
            Some(Arc::new(ListenerConfigs::load(settings)?))
        } else {
            None
        };
        Ok(Self(Mutex::new(configs)))
    }

    fn current_configs(&self) -> Option<Arc<ListenerConfigs>> {
        self.0.lock().clone()
    }

    /// Returns a listener's current acceptor and the certificate fields that identify its clients,
    /// or `None` if there is no such TLS listener.
    pub fn acceptor(&self, listener: &str) -> Option<(TlsAcceptor, LoginField)> {
        self.current_configs()?.acceptor(listener)
    }

    /// The certificates of the server's chains and of the clients' CAs, without duplicates.
    pub fn certificates(&self) -> Vec<Certificate> {
        self.current_configs()
            .map_or_else(Vec::new, |configs| configs.certificates())
    }

    /// The subjects of the client CAs whose own certificates do not permit them to issue
    /// certificates.
    pub fn unusable_cas(&self) -> Vec<String> {
        self.current_configs()
            .map_or_else(Vec::new, |configs| configs.unusable_cas())
    }

    /// Whether the certificate is used only as a CA for client certificates, and only by listeners
    /// that accept an expired CA.
    pub fn allows_expiry_of(&self, certificate: &Certificate) -> bool {
        self.current_configs()
            .is_some_and(|configs| configs.allows_expiry_of(certificate))
    }

    /// Loads the configuration for new settings without applying it. This is the step of a reload
    /// that can fail. `names` has the name in `settings` of each running listener that follows them.
    pub fn prepare(
        &self,
        settings: &Settings,
        names: &BTreeMap<String, String>,
    ) -> Result<Option<ListenerConfigs>, String> {
        let current = self.current_configs();
        if current.is_none() && names.is_empty() {
            return Ok(None);
        }
        current
            .unwrap_or_default()
            .reload(settings, names)
            .map(Some)
    }

    /// Applies the configuration that [`Tls::prepare`] has loaded.
    pub fn replace(&self, prepared: Option<ListenerConfigs>) {
        *self.0.lock() = prepared.map(Arc::new);
    }

    /// Reloads the certificates, keys and revocation lists if one of their files has changed.
    pub fn refresh(&self) -> Result<(), String> {
        let Some(old) = self.current_configs() else {
            return Ok(());
        };
        let Some(new) = old.reload_changed()? else {
            return Ok(());
        };
        // If a reload has replaced the configuration meanwhile, keep that one: its settings are
        // newer.
        if let Some(current) = self.0.lock().as_mut()
            && Arc::ptr_eq(current, &old)
        {
            *current = Arc::new(new);
        }
        log::info("TLS certificates reloaded", &[]);
        Ok(())
    }
}

/// The maximum number of bytes in one read from a socket, with or without TLS.
pub const READ_BYTES: usize = 64 * 1024;
