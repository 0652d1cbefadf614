//! TLS for shovels and federation links, with the parameters of RabbitMQ's URIs. By default the
//! rules of [`super::client`] apply.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, DigitallySignedStruct, Error, SignatureScheme};

use super::client::ServerVerifier;
use super::key::certified_key;
use super::{PemFile, provider};

/// The TLS parameters of a URI.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct LinkTls {
    /// `cacertfile`. Without it, the system's CAs are trusted.
    pub ca: Option<String>,
    /// `certfile`.
    pub certificate: Option<String>,
    /// `keyfile`. Without it, the key is in the certificate's file.
    pub key: Option<String>,
    /// `password`.
    pub key_password: String,
    /// `verify=verify_none`: any certificate is accepted.
    pub is_unverified: bool,
    /// `server_name_indication=disable`: the host's name is neither sent nor checked.
    pub ignores_name: bool,
    /// `depth`: the most intermediate CAs.
    pub depth: Option<u32>,
    /// The minor number of the only TLS version that `versions` allows.
    pub minor_version: Option<u8>,
}

impl LinkTls {
    /// `read` returns the content of a file.
    pub fn config(
        &self,
        read: impl Fn(&str) -> Result<Vec<u8>, String>,
    ) -> Result<Arc<ClientConfig>, String> {
        let file = |parameter: &str, path: &str| match read(path) {
            Ok(bytes) => Ok(PemFile::new(format!("{parameter} {path}"), bytes)),
            Err(why) => Err(format!("cannot read {parameter} {path}: {why}")),
        };
        let mut trust = ServerVerifier::new();
        match &self.ca {
            _ if self.is_unverified => {}
            Some(path) => {
                let all = file("cacertfile", path)?.certificates().map_err(|_| {
                    format!(
                        "cannot read cacertfile {path}: it is not a valid PEM file of certificates"
                    )
                })?;
                for der in all {
                    // One unusable certificate of a bundle must not disable the others.
                    let _ = trust.add_certificate(der);
                }
            }
            None => trust.add_system_certificates(),
        }
        let versions = match self.minor_version {
            Some(2) => vec![&TLS12],
            Some(_) => vec![&TLS13],
            None => vec![&TLS13, &TLS12],
        };
        let verifier = LinkVerifier {
            trust,
            is_unverified: self.is_unverified,
            ignores_name: self.ignores_name,
            depth: self.depth.and_then(|depth| depth.try_into().ok()),
        };
        let mut config = ClientConfig::builder_with_provider(provider().into())
            .with_protocol_versions(&versions)
            .map_err(|error| error.to_string())?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        config.enable_sni = !self.ignores_name;
        match (&self.certificate, &self.key) {
            (None, None) => {}
            (None, Some(_)) => return Err("keyfile needs certfile".to_owned()),
            (Some(path), key) => {
                let chain = file("certfile", path)?;
                let key = key.as_ref().map(|path| file("keyfile", path)).transpose()?;
                let parameter = |key: &str| match key {
                    "certificate" => "certfile".to_owned(),
                    _ => "the parameter password".to_owned(),
                };
                let files = (&chain, key.as_ref().unwrap_or(&chain));
                let key = certified_key(files, &self.key_password, &parameter, &provider())?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
            }
        }
        Ok(Arc::new(config))
    }
}

#[derive(Debug)]
struct LinkVerifier {
    trust: ServerVerifier,
    is_unverified: bool,
    ignores_name: bool,
    depth: Option<usize>,
}

impl ServerCertVerifier for LinkVerifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let allowed = self.depth.and_then(|depth| intermediates.get(..depth));
        let intermediates = allowed.unwrap_or(intermediates);
        if self.is_unverified {
            return Ok(ServerCertVerified::assertion());
        }
        if self.ignores_name {
            self.trust.check_chain(der, intermediates, now)?;
            return Ok(ServerCertVerified::assertion());
        }
        (self.trust).verify_server_cert(der, intermediates, host, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls12_signature(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.trust.verify_tls13_signature(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.supported_verify_schemes()
    }
}
