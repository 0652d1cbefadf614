//! The checks of a single certificate, for the cases that rustls does not verify.
//!
//! A certificate is *listed* if the operator has configured it as trusted.

use std::io;
use std::sync::Arc;

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, OtherError};
use x509_cert::der::Decode as _;
use x509_cert::ext::Extensions;
use x509_cert::ext::pkix::{
    AuthorityKeyIdentifier, BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectKeyIdentifier,
};
use x509_cert::spki::ObjectIdentifier;
use x509_cert::{Certificate, TbsCertificate, Version};

/// Whether a listed certificate is a CA. Trusting a peer's own certificate must not let that peer
/// issue further certificates.
///
/// Old CAs lack `basicConstraints`. They are recognised by `keyCertSign`, or by being self-issued
/// without any key usage extension.
pub fn can_issue(certificate: &TbsCertificate) -> bool {
    let constraints = certificate
        .get_extension::<BasicConstraints>()
        .ok()
        .flatten();
    let is_ca = constraints.map(|(_, constraints)| constraints.ca);
    if let Ok(Some((_, usage))) = certificate.get_extension::<KeyUsage>() {
        return usage.key_cert_sign() && is_ca != Some(false);
    }
    is_ca.unwrap_or_else(|| {
        certificate.subject() == certificate.issuer()
            && matches!(certificate.get_extension::<ExtendedKeyUsage>(), Ok(None))
    })
}

/// Whether a listed certificate may not issue others, although it appears to be meant as a CA.
pub fn is_unusable_ca(certificate: &TbsCertificate) -> bool {
    let is_meant_as_ca = match certificate.get_extension::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        // A self-signed certificate may be listed only to trust the peer that presents it.
        Ok(None) | Err(_) => certificate.subject() != certificate.issuer(),
    };
    is_meant_as_ca && !can_issue(certificate)
}

/// Whether the certificate's authority key identifier differs from the key identifier of `ca`.
pub(crate) fn has_key_id_mismatch(certificate: &TbsCertificate, ca: &TbsCertificate) -> bool {
    let Ok(Some((_, named))) = certificate.get_extension::<AuthorityKeyIdentifier>() else {
        return false;
    };
    let Ok(Some((_, actual))) = ca.get_extension::<SubjectKeyIdentifier>() else {
        return false;
    };
    named.key_identifier.is_some_and(|key| key != actual.0)
}

/// Parses a certificate if it is of X.509 version 1, and returns `None` otherwise.
pub(crate) fn parse_version_1(der: &[u8]) -> Option<Certificate> {
    Certificate::from_der(der).ok().filter(|certificate| {
        let content = certificate.tbs_certificate();
        content.version() == Version::V1 && content.extensions().is_none()
    })
}

pub(crate) fn check_validity(
    certificate: &TbsCertificate,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let validity = certificate.validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet)
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

/// Checks that the extended key usage, if there is one, includes `purpose`.
pub(crate) fn check_purpose(
    certificate: &TbsCertificate,
    purpose: ObjectIdentifier,
) -> Result<(), CertificateError> {
    match certificate.get_extension::<ExtendedKeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_, purposes))) if purposes.0.contains(&purpose) => Ok(()),
        Ok(Some(_)) | Err(_) => Err(CertificateError::InvalidPurpose),
    }
}

pub(crate) fn has_extension(extensions: Option<&Extensions>, oid: ObjectIdentifier) -> bool {
    extensions
        .into_iter()
        .flatten()
        .any(|extension| extension.extn_id == oid)
}

/// A refusal for which rustls has no variant.
pub(crate) fn custom_error(reason: &'static str) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(reason))))
}
