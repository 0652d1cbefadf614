//! The TLS configuration of an `amqps` URL.

use std::sync::Arc;

use menzil_tls::{Authorities, ServerVerifier, Trust, provider};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::Error;
use crate::raw::Restrictions;

/// The PEM files that a URL names. They are read at every connection, so renewed certificates take
/// effect.
#[derive(Clone, Default)]
pub(crate) struct TlsFiles {
    /// The trusted certificate authorities. The default is those of the system.
    pub(crate) roots: Option<String>,
    pub(crate) certificate: Option<String>,
    /// The private key. By default, it is read from the certificate's file.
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
        tokio::task::spawn_blocking(move || files.read(restrictions.as_deref()))
            .await
            .map_err(Error::invalid)?
    }

    fn read(&self, restrictions: Option<&dyn Restrictions>) -> Result<Arc<ClientConfig>, Error> {
        let authorities = match &self.roots {
            Some(file) => {
                Authorities::from_certificates(read_certificates("cacertfile", file, restrictions)?)
            }
            None => Authorities::system(),
        };
        let mut config = ServerVerifier::new(Trust::Authorities(authorities), "cacertfile")
            .into_config()
            .map_err(Error::invalid)?;
        if let Some(certificate_file) = &self.certificate {
            let key_file = self.key.as_ref().unwrap_or(certificate_file);
            let key = read_certified_key(certificate_file, key_file, restrictions)?;
            config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
        } else if self.key.is_some() {
            return Err(Error::invalid("keyfile needs certfile"));
        }
        Ok(Arc::new(config))
    }
}

/// Reads a client certificate and its private key.
fn read_certified_key(
    certificate_file: &str,
    key_file: &str,
    restrictions: Option<&dyn Restrictions>,
) -> Result<CertifiedKey, Error> {
    let chain = read_certificates("certfile", certificate_file, restrictions)?;
    let unusable =
        |reason: &str| Error::invalid(format!("cannot use the key in {key_file}: {reason}"));
    let pem = read_file(key_file, restrictions).map_err(|reason| unusable(&reason))?;
    let key = PrivateKeyDer::from_pem_slice(&pem)
        .map_err(|_| unusable("it has no valid, unencrypted PEM private key"))?;
    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| unusable(&error.to_string()))
}

/// Reads the certificates in the file that a URL parameter names.
fn read_certificates(
    parameter: &str,
    file: &str,
    restrictions: Option<&dyn Restrictions>,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let unreadable =
        |reason: &str| Error::invalid(format!("cannot read {parameter} {file}: {reason}"));
    let pem = read_file(file, restrictions).map_err(|reason| unreadable(&reason))?;
    // The parser's errors are not passed on, because they quote the file.
    let certificates = CertificateDer::pem_slice_iter(&pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| unreadable("it is not a valid PEM file"))?;
    if certificates.is_empty() {
        return Err(unreadable("it has no PEM certificate"));
    }
    Ok(certificates)
}

fn read_file(file: &str, restrictions: Option<&dyn Restrictions>) -> Result<Vec<u8>, String> {
    match restrictions {
        Some(restrictions) => restrictions.read(file),
        None => std::fs::read(file).map_err(|error| error.to_string()),
    }
}
