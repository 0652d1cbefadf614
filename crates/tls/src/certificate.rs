//! The checks of a single certificate, for the cases that rustls does not verify.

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

/// Whether a listed certificate is a CA. Listing another one must not let its owner issue others.
///
/// Old CAs lack `basicConstraints`. They have `keyCertSign`, or are roots without any key usage.
pub fn may_issue(one: &TbsCertificate) -> bool {
    let constraints = one.get_extension::<BasicConstraints>().ok().flatten();
    let is_ca = constraints.map(|(_, constraints)| constraints.ca);
    if let Ok(Some((_, usage))) = one.get_extension::<KeyUsage>() {
        return usage.key_cert_sign() && is_ca != Some(false);
    }
    is_ca.unwrap_or_else(|| {
        one.subject() == one.issuer() && matches!(one.get_extension::<ExtendedKeyUsage>(), Ok(None))
    })
}

/// Whether a listed certificate may not issue others, although it appears to be meant as a CA.
pub fn is_unusable_ca(one: &TbsCertificate) -> bool {
    let is_meant_as_ca = match one.get_extension::<BasicConstraints>() {
        Ok(Some((_, constraints))) => constraints.ca,
        // A self-signed certificate may be listed for its own sake.
        Ok(None) | Err(_) => one.subject() != one.issuer(),
    };
    is_meant_as_ca && !may_issue(one)
}

/// Whether the certificate identifies another key than that of `ca` as its issuer's.
pub(crate) fn names_other_key(one: &TbsCertificate, ca: &TbsCertificate) -> bool {
    let Ok(Some((_, named))) = one.get_extension::<AuthorityKeyIdentifier>() else {
        return false;
    };
    let Ok(Some((_, actual))) = ca.get_extension::<SubjectKeyIdentifier>() else {
        return false;
    };
    named.key_identifier.is_some_and(|key| key != actual.0)
}

pub(crate) fn version_1(der: &[u8]) -> Option<Certificate> {
    Certificate::from_der(der).ok().filter(|whole| {
        let signed = whole.tbs_certificate();
        signed.version() == Version::V1 && signed.extensions().is_none()
    })
}

pub(crate) fn check_validity(one: &TbsCertificate, now: UnixTime) -> Result<(), CertificateError> {
    let validity = one.validity();
    if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
        Err(CertificateError::NotValidYet)
    } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
        Err(CertificateError::Expired)
    } else {
        Ok(())
    }
}

pub(crate) fn check_purpose(
    one: &TbsCertificate,
    purpose: ObjectIdentifier,
) -> Result<(), CertificateError> {
    match one.get_extension::<ExtendedKeyUsage>() {
        Ok(None) => Ok(()),
        Ok(Some((_, purposes))) if purposes.0.contains(&purpose) => Ok(()),
        Ok(Some(_)) | Err(_) => Err(CertificateError::InvalidPurpose),
    }
}

pub(crate) fn has_extension(extensions: Option<&Extensions>, oid: ObjectIdentifier) -> bool {
    extensions
        .into_iter()
        .flatten()
        .any(|one| one.extn_id == oid)
}

/// A refusal for which rustls has no variant.
pub(crate) fn explained(why: &'static str) -> CertificateError {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(why))))
}
