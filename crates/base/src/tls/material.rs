//! Builds the rustls configuration of each listener from its options and files.
//!
//! The files contain the certificates, keys and revocation lists. A reload builds a new
//! [`ListenerConfigs`], so an invalid file leaves the old one unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;

use menzil_tls::{
    Authorities, ClientPolicy, ClientVerifier, can_issue, complete_chain, is_unusable_ca,
};
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use tokio_rustls::TlsAcceptor;

use super::key::certified_key;
use super::{Certificate, PemFile, revocation};
use crate::ciphers;
use crate::config::{LoginField, Settings, TLS_VERSIONS, TlsOptions};
use crate::log;

/// The configurations of the running TLS listeners, by name.
#[derive(Default)]
pub struct ListenerConfigs(BTreeMap<String, Arc<SharedConfig>>);

/// One configuration, shared by the listeners that have the same options.
struct SharedConfig {
    options: TlsOptions,
    files: Files,
    config: Arc<ServerConfig>,
    verifier: Option<Arc<ClientVerifier>>,
    /// The server's chain, followed by the clients' CAs.
    certificates: Vec<Certificate>,
    /// The number of `certificates` that belong to the server's chain.
    chain_length: usize,
    /// The subjects of the configured client CAs whose certificates do not permit them to issue
    /// certificates.
    unusable_cas: Vec<String>,
}

/// The contents of a listener's files, which are kept to detect changes.
#[derive(PartialEq)]
struct Files {
    chain: PemFile,
    /// An error here is only a warning, because many clients do not need the issuers.
    issuers: Result<Option<PemFile>, String>,
    key: PemFile,
    authorities: Option<PemFile>,
    revocations: Option<PemFile>,
    /// The client certificates that are trusted individually, without a CA.
    clients: Option<Vec<CertificateDer<'static>>>,
}

impl ListenerConfigs {
    /// Loads the files of every TLS listener. An error names the setting, its file and the problem.
    pub(super) fn load(settings: &Settings) -> Result<Self, String> {
        let mut configs = Self::default();
        for name in settings.tls_listener_names() {
            configs.add(&name, settings.tls_options(&name)?)?;
        }
        Ok(configs)
    }

    /// Loads new settings for the listeners in `names`. Any other was moved or removed. It may stay
    /// open until a restart, so it keeps its old options, and its old files if they are gone.
    pub(super) fn reload(
        &self,
        settings: &Settings,
        names: &BTreeMap<String, String>,
    ) -> Result<Self, String> {
        let mut configs = Self::default();
        for (name, new_name) in names {
            configs.add(name, settings.tls_options(new_name)?)?;
        }
        for (name, old) in &self.0 {
            if !names.contains_key(name) && configs.add(name, old.options.clone()).is_err() {
                configs.0.insert(name.clone(), Arc::clone(old));
            }
        }
        Ok(configs)
    }

    /// Reloads the listeners whose files have changed. Returns `None` if no file has changed.
    pub(super) fn reload_changed(&self) -> Result<Option<Self>, String> {
        let mut configs = Self::default();
        let mut has_changed = false;
        for (name, old) in &self.0 {
            if Files::read(&old.options)? == old.files {
                configs.0.insert(name.clone(), Arc::clone(old));
            } else {
                configs.add(name, old.options.clone())?;
                has_changed = true;
            }
        }
        Ok(has_changed.then_some(configs))
    }

    /// Returns a listener's acceptor and the certificate fields that identify its clients, or
    /// `None` if there is no such TLS listener.
    pub(super) fn acceptor(&self, listener: &str) -> Option<(TlsAcceptor, LoginField)> {
        let shared = self.0.get(listener)?;
        Some((
            Arc::clone(&shared.config).into(),
            shared.options.login_field,
        ))
    }

    pub(super) fn certificates(&self) -> Vec<Certificate> {
        let mut certificates = Vec::new();
        for certificate in self.0.values().flat_map(|shared| &shared.certificates) {
            if !certificates.contains(certificate) {
                certificates.push(certificate.clone());
            }
        }
        certificates
    }

    /// Returns the subjects of the CAs that are not permitted to issue certificates, both those in
    /// the configuration and those that were refused during handshakes.
    pub(super) fn unusable_cas(&self) -> Vec<String> {
        let mut subjects: Vec<_> = self
            .0
            .values()
            .flat_map(|shared| shared.unusable_cas.clone())
            .collect();
        for verifier in self
            .0
            .values()
            .filter_map(|shared| shared.verifier.as_ref())
        {
            subjects.extend(verifier.refused_issuers());
        }
        subjects.sort();
        subjects.dedup();
        subjects
    }

    /// Whether the expiry of `certificate` is tolerated. That requires every listener that uses it
    /// to use it as a client CA, with `allow_expired_ca` set.
    pub(super) fn allows_expiry_of(&self, certificate: &Certificate) -> bool {
        self.0.values().all(|shared| {
            let position = shared
                .certificates
                .iter()
                .position(|listed| listed == certificate);
            position.is_none_or(|index| {
                index >= shared.chain_length && shared.options.allows_expired_ca
            })
        })
    }

    fn add(&mut self, listener: &str, options: TlsOptions) -> Result<(), String> {
        let shared = match self.0.values().find(|other| other.options == options) {
            Some(same) => Arc::clone(same),
            None => Arc::new(SharedConfig::load(options)?),
        };
        self.0.insert(listener.to_owned(), shared);
        Ok(())
    }
}

impl SharedConfig {
    fn load(options: TlsOptions) -> Result<Self, String> {
        let files = Files::read(&options)?;
        let verifier = files.build_verifier(&options)?;
        let config = Arc::new(files.build_server_config(&options, verifier.clone())?);
        let mut certificates = Vec::new();
        for file in std::iter::once(&files.chain).chain(&files.authorities) {
            for der in file.certificates()? {
                let read = Certificate::parse(&der, LoginField::default());
                certificates.push(read.map_err(|error| file.error(error))?);
            }
        }

        warn_about_expired(&certificates);

        let unusable_cas = files.unusable_cas()?;
        for subject in &unusable_cas {
            log::warn(
                "a CA in tls_client_ca may not issue certificates, so its clients are refused: \
                 issue it again with CA:TRUE and the key usage keyCertSign",
                &[("subject", subject)],
            );
        }
        Ok(Self {
            unusable_cas,
            chain_length: files.chain.certificates()?.len(),
            options,
            files,
            config,
            verifier,
            certificates,
        })
    }
}

fn warn_about_expired(certificates: &[Certificate]) {
    let now = UnixTime::now().as_secs();
    for certificate in certificates
        .iter()
        .filter(|certificate| certificate.not_after < now)
    {
        log::warn(
            "a certificate has expired: renew it",
            &[("subject", &certificate.subject)],
        );
    }
}

impl Files {
    fn read(options: &TlsOptions) -> Result<Self, String> {
        let read_required = |key, path| {
            let setting = options.setting_name(key);
            PemFile::read(&setting, path)?.ok_or_else(|| {
                format!(
                    "a listener uses TLS, but {setting} is not set: set it to a PEM file; `menzil \
                     tls dev` generates certificates for testing"
                )
            })
        };
        let client_ca = options.setting_name("client_ca");
        Ok(Self {
            chain: read_required("certificate", &options.certificate)?,
            issuers: PemFile::read_file_or_directory(
                &options.setting_name("issuers"),
                &options.issuers,
            ),
            key: read_required("key", &options.key)?,
            authorities: PemFile::read_file_or_directory(&client_ca, &options.client_ca)?,
            revocations: PemFile::read(&options.setting_name("client_crl"), &options.client_crl)?,
            clients: PemFile::read_directory(
                &options.setting_name("client_certificates"),
                &options.client_certificates,
            )?,
        })
    }

    /// The subjects of the listed CAs that may not issue certificates. A CA is left out if a usable
    /// certificate with the same key is also listed.
    fn unusable_cas(&self) -> Result<Vec<String>, String> {
        let Some(file) = &self.authorities else {
            return Ok(Vec::new());
        };
        let listed = file
            .parsed_certificates()?
            .into_iter()
            .map(|(certificate, _)| certificate);
        let (mut unusable, others): (Vec<_>, Vec<_>) = listed.partition(is_unusable_ca);
        let usable_keys: Vec<_> = others
            .iter()
            .filter(|other| can_issue(other))
            .map(x509_cert::TbsCertificate::subject_public_key_info)
            .collect();
        unusable
            .retain(|certificate| !usable_keys.contains(&certificate.subject_public_key_info()));
        Ok(unusable
            .iter()
            .map(|certificate| certificate.subject().to_string())
            .collect())
    }

    fn possible_issuers(&self) -> Result<Vec<CertificateDer<'static>>, String> {
        let issuers = self.issuers.as_ref()?;
        match issuers.as_ref().or(self.authorities.as_ref()) {
            Some(file) => file.issuers(),
            None => Ok(Vec::new()),
        }
    }

    fn verifies_clients(&self) -> bool {
        self.authorities.is_some() || self.clients.is_some()
    }

    fn build_server_config(
        &self,
        options: &TlsOptions,
        verifier: Option<Arc<ClientVerifier>>,
    ) -> Result<ServerConfig, String> {
        let verifier: Arc<dyn ClientCertVerifier> = match verifier {
            Some(verifier) => verifier,
            None => WebPkiClientVerifier::no_client_auth(),
        };
        let setting = options.setting_name("ciphers");
        let provider = Arc::new(ciphers::provider_with_suites(&setting, &options.ciphers)?);
        let enabled = &options.versions;
        let versions: Vec<_> = TLS_VERSIONS
            .into_iter()
            .zip([&TLS12, &TLS13])
            .filter(|(name, _)| enabled.is_empty() || enabled.iter().any(|version| version == name))
            .map(|(_, version)| version)
            .collect();

        let name = |key: &str| options.setting_name(key);
        let mut key = certified_key(
            &self.chain,
            &self.key,
            &options.key_password,
            &name,
            &provider,
        )?;
        match self.possible_issuers() {
            Ok(candidates) => complete_chain(&mut key.cert, &candidates),
            Err(reason) => log::warn(
                "the certificate is served without further issuers",
                &[("why", &reason)],
            ),
        }

        let mut config = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&versions)
            .map_err(|_| {
                format!(
                    "no cipher suite in {setting} works with a version in {}: change one of the \
                     settings",
                    options.setting_name("versions")
                )
            })?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        if self.verifies_clients() {
            // A resumed session presents no certificate, so it could outlive a revoked one.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(config)
    }

    /// Builds the verifier of client certificates, or returns `None` if clients are not verified.
    fn build_verifier(&self, options: &TlsOptions) -> Result<Option<Arc<ClientVerifier>>, String> {
        if !self.verifies_clients() {
            return Ok(None);
        }
        let ca_file = self.authorities.as_ref();
        let crl_file = self.revocations.as_ref();
        let lists = crl_file.map(revocation::parse_lists).transpose()?;
        let authorities = match ca_file {
            Some(file) => revocation::unrevoked_authorities(file, lists.as_ref())?,
            None => Authorities::default(),
        };
        let verifier = ClientVerifier::new(ClientPolicy {
            authorities,
            clients: self.clients.clone(),
            revocations: lists.unwrap_or_default(),
            depth_max: options.client_depth.into(),
            is_optional: options.is_client_certificate_optional,
            allows_expired_ca: options.allows_expired_ca,
        });
        // The error does not name a file, so it is attributed to the most likely one.
        let source_file = crl_file.or(ca_file).unwrap_or(&self.chain);
        Ok(Some(Arc::new(
            verifier.map_err(|error| source_file.error(error))?,
        )))
    }
}
