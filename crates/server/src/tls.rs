//! TLS 1.2 and 1.3 for all listeners: one certificate, one set of authorities for clients.
//!
//! A handshake takes what holds when it begins and a connection needs none of it later, so a
//! reload concerns nobody who is connected. See ADR 0021.

mod certificate;
mod details;
mod material;
mod records;
mod revocation;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use tokio_rustls::TlsAcceptor;

pub(crate) use certificate::Certificate;
pub(crate) use details::Details;
pub(crate) use material::{Material, PemFile};
pub(crate) use records::Records;

use crate::config::Settings;
use crate::driver::Node;
use crate::log;

/// What handshakes are made with now; nothing where no listener has TLS.
pub(crate) struct Tls(Mutex<Option<Arc<Material>>>);

impl Tls {
    /// Reads the files, if some listener needs them.
    pub(crate) fn new(settings: &Settings) -> Result<Self, String> {
        let material = settings.has_tls().then(|| Material::load(settings));
        Ok(Self(Mutex::new(material.transpose()?.map(Arc::new))))
    }

    fn material(&self) -> Option<Arc<Material>> {
        self.0.lock().clone()
    }

    /// For one handshake at the listener of that setting.
    pub(crate) fn acceptor(&self, listener: &str) -> Option<TlsAcceptor> {
        Some(self.material()?.config(listener).into())
    }

    /// The server's chain and the clients' authorities.
    pub(crate) fn certificates(&self) -> Vec<Certificate> {
        self.material()
            .map_or_else(Vec::new, |material| material.certificates.clone())
    }

    /// The half of a reload that can fail; it changes nothing.
    pub(crate) fn prepare(&self, settings: &Settings) -> Result<Option<Material>, String> {
        self.material()
            .map(|_| Material::load(settings))
            .transpose()
    }

    /// The other half.
    pub(crate) fn replace(&self, prepared: Option<Material>) {
        *self.0.lock() = prepared.map(Arc::new);
    }

    /// Takes the files anew if they are not what they were.
    fn refresh(&self) -> Result<(), String> {
        let Some(old) = self.material() else {
            return Ok(());
        };
        let Some(new) = old.renewed()? else {
            return Ok(());
        };
        // A reload in between had newer settings.
        if let Some(current) = self.0.lock().as_mut().filter(|one| Arc::ptr_eq(one, &old)) {
            *current = Arc::new(new);
        }
        log::info("the changed files of TLS are in use", &[]);
        Ok(())
    }
}

/// The cryptography of every handshake, as a server or as a client.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange: see ADR 0021"
)]
pub(crate) fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Looks at the files every `tls_watch_seconds`: what renews certificates seldom sends signals.
pub(crate) async fn watch(node: Arc<Node>) {
    let every = Duration::from_secs(node.settings.tls_watch_seconds);
    if every.is_zero() || node.tls.material().is_none() {
        return;
    }
    let mut stopping = node.stopping.subscribe();
    let mut told = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(every) => {}
            _ = stopping.wait_for(|stopping| *stopping) => return,
        }
        let node = Arc::clone(&node);
        let refreshed = tokio::task::spawn_blocking(move || node.tls.refresh()).await;
        let failure = refreshed.ok().and_then(Result::err);
        if let Some(why) = failure.as_ref().filter(|_| failure != told) {
            log::error(
                "the changed files of TLS are not taken: the former stay in use",
                &[("why", why)],
            );
        }
        told = failure;
    }
}
