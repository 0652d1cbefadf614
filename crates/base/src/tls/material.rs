//! Loads the certificate, key, CAs and revocation lists from files into a rustls configuration.
//!
//! Invariant: an error names the setting and its file, and never shows key material.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{RootCertStore, ServerConfig};

use super::Certificate;
use super::details::suite_name;
use super::revocation::Trust;
use crate::config::{Settings, TLS_VERSIONS};
use crate::{Secret, log};

/// See the module.
pub struct Material {
    settings: Settings,
    files: Files,
    usual: Arc<ServerConfig>,
    /// For the listeners of `tls_client_optional`.
    lenient: Arc<ServerConfig>,
    pub(super) certificates: Vec<Certificate>,
}

#[derive(PartialEq)]
struct Files {
    chain: PemFile,
    key: PemFile,
    authorities: Option<PemFile>,
    revocations: Option<PemFile>,
}

/// What a file had when it was read.
#[derive(PartialEq)]
pub(crate) struct PemFile {
    /// Setting and path.
    place: String,
    text: Secret,
}

impl Material {
    /// An error names the setting, its file and what is wrong there.
    pub(super) fn load(settings: &Settings) -> Result<Self, String> {
        Self::of(settings, Files::read(settings)?)
    }

    /// Of the same settings, if one of the files has changed.
    pub(super) fn renewed(&self) -> Result<Option<Self>, String> {
        let files = Files::read(&self.settings)?;
        (files != self.files)
            .then(|| Self::of(&self.settings, files))
            .transpose()
    }

    pub(super) fn config(&self, listener: &str) -> Arc<ServerConfig> {
        let is_optional = self
            .settings
            .tls_client_optional
            .iter()
            .any(|one| one == listener);
        Arc::clone(if is_optional {
            &self.lenient
        } else {
            &self.usual
        })
    }

    fn of(settings: &Settings, files: Files) -> Result<Self, String> {
        let mut certificates = Vec::new();
        for file in std::iter::once(&files.chain).chain(&files.authorities) {
            for der in file.certificates()? {
                certificates.push(Certificate::read(&der).map_err(|error| file.wrong(error))?);
            }
        }
        let trust = files
            .authorities
            .as_ref()
            .map(|file| Trust::of(file, files.revocations.as_ref()))
            .transpose()?;
        let (usual, lenient) = (
            files.config(settings, trust.as_ref(), false)?,
            files.config(settings, trust.as_ref(), true)?,
        );
        let now = UnixTime::now().as_secs();
        for one in certificates.iter().filter(|one| one.not_after < now) {
            log::warn(
                "a certificate has expired: renew it",
                &[("subject", &one.subject)],
            );
        }
        Ok(Self {
            settings: settings.clone(),
            files,
            usual,
            lenient,
            certificates,
        })
    }
}

impl Files {
    fn read(settings: &Settings) -> Result<Self, String> {
        let needed = |setting, path| {
            PemFile::read(setting, path)?.ok_or_else(|| {
                format!(
                    "a listener uses TLS, but {setting} is not set: set it to a PEM file; `menzil \
                     tls dev` generates certificates for testing"
                )
            })
        };
        Ok(Self {
            chain: needed("tls_certificate", &settings.tls_certificate)?,
            key: needed("tls_key", &settings.tls_key)?,
            authorities: PemFile::read("tls_client_ca", &settings.tls_client_ca)?,
            revocations: PemFile::read("tls_client_crl", &settings.tls_client_crl)?,
        })
    }

    fn config(
        &self,
        settings: &Settings,
        trust: Option<&Trust>,
        is_optional: bool,
    ) -> Result<Arc<ServerConfig>, String> {
        let provider = provider(&settings.tls_ciphers)?;
        let versions: Vec<_> = TLS_VERSIONS
            .into_iter()
            .zip([&TLS12, &TLS13])
            .filter(|(name, _)| settings.tls_versions.iter().any(|one| one == name))
            .map(|(_, version)| version)
            .collect();
        // The reader's own words might show a line of the key.
        let key = PrivateKeyDer::from_pem_slice(self.key.text.reveal()).map_err(|_| {
            self.key
                .wrong("the file contains no unencrypted PEM private key")
        })?;
        let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(|_| {
                "no cipher suite in tls_ciphers works with a version in tls_versions: change one \
                 of the settings"
            })?
            .with_client_cert_verifier(self.verifier(provider, trust, is_optional)?)
            .with_single_cert(self.chain.certificates()?, key)
            .map_err(|error| {
                self.key.wrong(format!(
                    "the key does not match the first certificate in tls_certificate ({error})"
                ))
            })?;
        if self.authorities.is_some() {
            // Who resumes a session shows no certificate, and could so outlive its own.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(Arc::new(config))
    }

    fn verifier(
        &self,
        provider: Arc<CryptoProvider>,
        trust: Option<&Trust>,
        is_optional: bool,
    ) -> Result<Arc<dyn ClientCertVerifier>, String> {
        let Some((authorities, trust)) = self.authorities.as_ref().zip(trust) else {
            return Ok(WebPkiClientVerifier::no_client_auth());
        };
        let mut builder =
            WebPkiClientVerifier::builder_with_provider(trust.roots.clone().into(), provider)
                .with_crls(trust.lists.clone());
        if is_optional {
            builder = builder.allow_unauthenticated();
        }
        let suspect = self.revocations.as_ref().unwrap_or(authorities);
        builder.build().map_err(|error| suspect.wrong(error))
    }
}

impl PemFile {
    /// An empty path is no file.
    pub(crate) fn read(setting: &str, path: &Path) -> Result<Option<Self>, String> {
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let place = format!("{setting} {}", path.display());
        let text = std::fs::read(path)
            .map_err(|error| format!("{place}: cannot read the file: {error}"))?;
        Ok(Some(Self {
            place,
            text: Secret::new(text),
        }))
    }

    /// Its certificates as authorities.
    pub(crate) fn roots(&self) -> Result<RootCertStore, String> {
        let mut roots = RootCertStore::empty();
        for der in self.certificates()? {
            roots.add(der).map_err(|error| self.wrong(error))?;
        }
        Ok(roots)
    }

    pub(super) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        self.all("certificate")
    }

    pub(super) fn all<T: PemObject>(&self, what: &str) -> Result<Vec<T>, String> {
        let all: Result<Vec<T>, _> = T::pem_slice_iter(self.text.reveal()).collect();
        all.ok().filter(|all| !all.is_empty()).ok_or_else(|| {
            self.wrong(format!(
                "the file contains no {what} in PEM format, or a truncated one"
            ))
        })
    }

    pub(super) fn wrong(&self, what: impl Display) -> String {
        format!("{}: {what}", self.place)
    }
}

/// With the cipher suites of these names, or all.
fn provider(wanted: &[String]) -> Result<Arc<CryptoProvider>, String> {
    let mut provider = super::provider();
    let known: Vec<String> = provider
        .cipher_suites
        .iter()
        .copied()
        .map(suite_name)
        .collect();
    if let Some(name) = wanted.iter().find(|name| !known.contains(name)) {
        return Err(format!(
            "tls_ciphers has {name:?}: valid values are {}",
            known.join(", ")
        ));
    }
    provider
        .cipher_suites
        .retain(|suite| wanted.is_empty() || wanted.contains(&suite_name(*suite)));
    Ok(Arc::new(provider))
}
