//! The TLS configuration that `--ca-file`, `--cert-file` and `--key-file` describe.

use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;

use menzil_tls::{Authorities, ServerVerifier, Trust, provider};
use rustls::ClientConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::Target;
use crate::error::{Error, Exit};
use crate::verbs::read_file;

pub(super) fn config(target: &Target) -> Result<ClientConfig, Error> {
    let trust = match &target.ca_file {
        _ if target.tls_accept_any_certificate => Trust::Any,
        Some(file) => Trust::Authorities(Authorities::from_certificates(certificates(file)?)),
        None => Trust::Authorities(Authorities::system()),
    };
    let verifier = ServerVerifier {
        checks_name: !target.tls_accept_any_name,
        ..ServerVerifier::new(trust, "--ca-file")
    };
    let mut config = verifier
        .into_config()
        .map_err(|error| Exit::Unavailable.with_message(error))?;
    if let Some(file) = target.cert_file.as_deref() {
        let key = certified_key(file, target.key_file.as_deref().unwrap_or(file))?;
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
    }
    Ok(config)
}

fn certified_key(file: &Path, key_file: &Path) -> Result<CertifiedKey, Error> {
    let unusable = |reason: &dyn Display| {
        let path = key_file.display();
        Exit::Data.with_message(format!(
            "{path}: {reason}; pass the private key with --key-file"
        ))
    };
    let chain = certificates(file)?;
    let key = PrivateKeyDer::from_pem_slice(&read_file(key_file)?)
        .map_err(|_| unusable(&"it has no valid, unencrypted PEM private key"))?;
    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| unusable(&error))
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let pem = read_file(file)?;
    Ok(CertificateDer::pem_slice_iter(&pem)
        .map_while(Result::ok)
        .collect())
}
