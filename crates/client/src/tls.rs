//! The TLS configuration of an `amqps` URL.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};

use crate::Error;

/// PEM files. They are read at every connection, so renewed certificates take effect.
#[derive(Clone, Default)]
pub(crate) struct TlsFiles {
    /// Without it, the system's certificate authorities are trusted.
    pub(crate) roots: Option<String>,
    pub(crate) certificate: Option<String>,
    /// Without it, the key is in the certificate's file.
    pub(crate) key: Option<String>,
    /// The name to verify instead of the host.
    pub(crate) server_name: Option<String>,
}

impl TlsFiles {
    pub(crate) fn load(&self) -> Result<Arc<ClientConfig>, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(match &self.roots {
            Some(file) => certificates("cacertfile", file)?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange: see ADR 0021"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(Error::invalid)?
            .with_root_certificates(roots);
        let config = match (&self.certificate, &self.key) {
            (None, None) => builder.with_no_client_auth(),
            (None, Some(_)) => return Err(Error::invalid("keyfile needs certfile")),
            (Some(certificate), key) => {
                let chain = certificates("certfile", certificate)?;
                let file = key.as_ref().unwrap_or(certificate);
                let unusable = |error: &dyn std::error::Error| {
                    Error::invalid(format!("cannot use the key in {file}: {error}"))
                };
                let key = PrivateKeyDer::from_pem_file(file).map_err(|error| unusable(&error))?;
                (builder.with_client_auth_cert(chain, key)).map_err(|error| unusable(&error))?
            }
        };
        Ok(Arc::new(config))
    }
}

fn certificates(parameter: &str, file: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found: Result<Vec<_>, _> = CertificateDer::pem_file_iter(file).and_then(Iterator::collect);
    match found {
        Ok(found) if found.is_empty() => Err(Error::invalid("it has no PEM certificate")),
        found => found.map_err(Error::invalid),
    }
    .map_err(|error| error.context(format!("cannot read {parameter} {file}")))
}
