//! TLS for outgoing connections: to an identity provider, an HTTP or LDAP server, or a collector.
//!
//! rustls verifies the server. As in OpenSSL, a configured CA file also covers a certificate that
//! is itself in the file, one of X.509 version 1, and one that has only a common name.
//!
//! Invariant: in every case the certificate is within its validity period and names the host.

use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_NAME_CONSTRAINTS, ID_CE_SUBJECT_ALT_NAME, ID_KP_SERVER_AUTH,
};
use x509_cert::{Certificate, TbsCertificate};

use super::key::certified_key;
use super::revocation::may_issue;
use super::verifier::{self, check_purpose, check_signature, check_validity, has_extension};
use super::{PemFile, provider, subject};
use crate::config::Settings;

/// The TLS keys of a backend's table.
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
    /// Trusts `ca`, or else `auth_ca`, or else the system's CAs.
    pub(crate) fn config(self, settings: &Settings) -> Result<ClientConfig, String> {
        let setting = |key: &str| format!("{}.{key}", self.table);
        let file = match self.ca {
            Some(path) => PemFile::read_file_or_directory(&setting("ca"), path)?,
            None => PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?,
        };
        let mut config = config(file.as_ref(), file.is_none())?;
        let read = |key, path: Option<&Path>| {
            path.map_or(Ok(None), |path| PemFile::read(&setting(key), path))
        };
        match (
            read("certificate", self.certificate)?,
            read("key", self.key)?,
        ) {
            (Some(chain), Some(key)) => {
                let password = self.key_password.unwrap_or_default();
                let key = certified_key((&chain, &key), password, &setting, &provider())?;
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

/// Trusts `log_otlp_ca`, or else both `auth_ca` and the system's CAs.
#[cfg(feature = "otlp")]
pub(crate) fn collector_config(settings: &Settings) -> Result<ClientConfig, String> {
    if let Some(own) = PemFile::read_file_or_directory("log_otlp_ca", &settings.log_otlp_ca)? {
        return config(Some(&own), false);
    }
    let common = PemFile::read_file_or_directory("auth_ca", &settings.auth_ca)?;
    config(common.as_ref(), true)
}

fn config(file: Option<&PemFile>, trusts_system: bool) -> Result<ClientConfig, String> {
    let mut verifier = ServerVerifier::new();
    if let Some(file) = file {
        verifier.add(file)?;
    }
    if trusts_system {
        verifier.add_system_certificates();
    }
    Ok(ClientConfig::builder_with_provider(provider().into())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

#[derive(Debug)]
pub(super) struct ServerVerifier {
    /// The certificates of the CA file.
    listed: Vec<Certificate>,
    /// Those of them that may issue certificates.
    listed_roots: RootCertStore,
    system_roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    /// A verifier that trusts nothing.
    pub(super) fn new() -> Self {
        Self {
            listed: Vec::new(),
            listed_roots: RootCertStore::empty(),
            system_roots: RootCertStore::empty(),
            algorithms: provider().signature_verification_algorithms,
        }
    }

    pub(super) fn add_system_certificates(&mut self) {
        let system = rustls_native_certs::load_native_certs().certs;
        self.system_roots.add_parsable_certificates(system);
    }

    pub(super) fn add(&mut self, file: &PemFile) -> Result<(), String> {
        let mut all = file.certificates()?.into_iter();
        all.try_for_each(|der| self.add_certificate(der).map_err(|error| file.wrong(error)))
    }

    pub(super) fn add_certificate(&mut self, der: CertificateDer<'_>) -> Result<(), Error> {
        // Bundles have old CAs that only rustls can parse.
        let parsed = Certificate::from_der(&der).ok();
        if (parsed.as_ref()).is_none_or(|one| may_issue(one.tbs_certificate())) {
            self.listed_roots.add(der)?;
        }
        self.listed.extend(parsed);
        Ok(())
    }

    /// Checks all but the name. Returns whether a common name may stand for the host.
    pub(super) fn check_chain(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<bool, Error> {
        let whole = Certificate::from_der(der).ok();
        if let Some(whole) = whole.filter(|whole| self.is_trusted_directly(whole, der)) {
            check_validity(whole.tbs_certificate(), now)?;
            check_purpose(whole.tbs_certificate(), ID_KP_SERVER_AUTH)?;
            return Ok(true);
        }
        let check = |roots: &RootCertStore| {
            let (parsed, all) = (ParsedCertificate::try_from(der)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)
        };
        match check(&self.listed_roots) {
            Ok(()) => Ok(!self.has_name_constraints(intermediates)),
            Err(error) => {
                let relevant = |other| if self.listed.is_empty() { other } else { error };
                check(&self.system_roots).map_err(relevant)?;
                Ok(false)
            }
        }
    }

    /// Whether the certificate is listed, or is of version 1 and signed by a listed CA.
    fn is_trusted_directly(&self, whole: &Certificate, der: &[u8]) -> bool {
        self.listed.contains(whole)
            || verifier::version_1(der).is_some() && self.has_listed_issuer((whole, der))
    }

    /// Whether a listed CA without name constraints has signed the certificate.
    pub(super) fn has_listed_issuer(&self, certificate: (&Certificate, &[u8])) -> bool {
        let mut listed = self.listed.iter().map(Certificate::tbs_certificate);
        listed.any(|issuer| {
            self.has_signed(issuer, certificate)
                && may_issue(issuer)
                && !has_extension(issuer.extensions(), ID_CE_NAME_CONSTRAINTS)
        })
    }

    pub(super) fn has_signed(
        &self,
        issuer: &TbsCertificate,
        (whole, der): (&Certificate, &[u8]),
    ) -> bool {
        let (signed, signature) = (whole.tbs_certificate(), whole.signature());
        issuer.subject() == signed.issuer()
            && check_signature(&self.algorithms, issuer, der, signed.signature(), signature).is_ok()
    }

    /// rustls does not apply name constraints to a common name, so they rule its use out.
    fn has_name_constraints(&self, intermediates: &[CertificateDer<'_>]) -> bool {
        let is_free = |der: &CertificateDer<'_>| {
            Certificate::from_der(der).is_ok_and(|one| {
                !has_extension(one.tbs_certificate().extensions(), ID_CE_NAME_CONSTRAINTS)
            })
        };
        let mut roots = self.listed_roots.roots.iter();
        roots.any(|root| root.name_constraints.is_some()) || !intermediates.iter().all(is_free)
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let allows_common_name = self.check_chain(der, intermediates, now)?;
        let whole = Certificate::from_der(der).ok();
        match whole.as_ref().map(Certificate::tbs_certificate) {
            Some(one)
                if allows_common_name
                    && !has_extension(one.extensions(), ID_CE_SUBJECT_ALT_NAME) =>
            {
                check_common_name(one, host)?;
            }
            Some(_) | None => verify_server_name(&ParsedCertificate::try_from(der)?, host)?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verifier::check_tls12_signature(&self.algorithms, message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verifier::check_tls13_signature(&self.algorithms, message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Whether a certificate's name is the host's. `*.` stands for one label of a DNS name.
pub(super) fn matches_host(name: &str, host: &ServerName<'_>) -> bool {
    let text = host.to_str();
    match (name.strip_prefix("*."), text.split_once('.')) {
        (Some(domain), Some((_, rest))) if matches!(host, ServerName::DnsName(_)) => {
            domain.contains('.') && domain.eq_ignore_ascii_case(rest)
        }
        _ => name.eq_ignore_ascii_case(&text),
    }
}

/// Compares the host with the last common name.
fn check_common_name(one: &TbsCertificate, host: &ServerName<'_>) -> Result<(), CertificateError> {
    let names = one.subject().iter().filter(|one| one.oid == COMMON_NAME);
    let name = names.last().and_then(|one| subject::text(&one.value));
    let name = name.unwrap_or_default();
    if matches_host(&name, host) {
        return Ok(());
    }
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: vec![name],
    })
}
