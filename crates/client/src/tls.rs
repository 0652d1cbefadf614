//! The TLS configuration of an `amqps` URL.

use std::sync::Arc;

use menzil_tls::{Authorities, ServerVerifier, Trust, provider};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::Error;
use crate::raw::Restrictions;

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
    /// Reads the files on a blocking thread.
    pub(crate) async fn load(
        &self,
        restrictions: Option<Arc<dyn Restrictions>>,
    ) -> Result<Arc<ClientConfig>, Error> {
        let files = self.clone();
        let loaded = tokio::task::spawn_blocking(move || files.read(restrictions.as_deref()));
        loaded.await.map_err(Error::invalid)?
    }

    fn read(&self, restrictions: Option<&dyn Restrictions>) -> Result<Arc<ClientConfig>, Error> {
        let read = |file: &str| match restrictions {
            Some(restrictions) => restrictions.read(file),
            None => std::fs::read(file).map_err(|error| error.to_string()),
        };
        let certificates = |parameter: &str, file: &str| {
            read(file)
                .and_then(|pem| certificates(&pem))
                .map_err(|why| Error::invalid(format!("cannot read {parameter} {file}: {why}")))
        };
        let authorities = match &self.roots {
            Some(file) => Authorities::listed(certificates("cacertfile", file)?),
            None => Authorities::system(),
        };
        let mut config = ServerVerifier::new(Trust::Authorities(authorities), "cacertfile")
            .into_config()
            .map_err(Error::invalid)?;
        match (&self.certificate, &self.key) {
            (None, None) => {}
            (None, Some(_)) => return Err(Error::invalid("keyfile needs certfile")),
            (Some(certificate), key) => {
                let chain = certificates("certfile", certificate)?;
                let file = key.as_ref().unwrap_or(certificate);
                let unusable =
                    |why: &str| Error::invalid(format!("cannot use the key in {file}: {why}"));
                let pem = read(file).map_err(|why| unusable(&why))?;
                let key = PrivateKeyDer::from_pem_slice(&pem)
                    .map_err(|_| unusable("it has no valid, unencrypted PEM private key"))?;
                let key = CertifiedKey::from_der(chain, key, &provider())
                    .map_err(|error| unusable(&error.to_string()))?;
                config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
            }
        }
        Ok(Arc::new(config))
    }
}

/// The parser's errors are not passed on, because they quote the file.
fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => Err("it has no PEM certificate".to_owned()),
        found => found.map_err(|_| "it is not a valid PEM file".to_owned()),
    }
}
