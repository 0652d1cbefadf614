//! Verifies the certification path of a server certificate that has X.509 version 1 or is marked as
//! a CA. OpenSSL accepts such certificates, but rustls rejects them.
//!
//! Invariant: no CA in such a path has name constraints, because they are not evaluated here.

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_BASIC_CONSTRAINTS, ID_CE_CERTIFICATE_POLICIES, ID_CE_EXT_KEY_USAGE, ID_CE_KEY_USAGE,
    ID_CE_NAME_CONSTRAINTS, ID_CE_SUBJECT_ALT_NAME, ID_KP_SERVER_AUTH,
};
use x509_cert::ext::pkix::{BasicConstraints, KeyUsage};
use x509_cert::spki::ObjectIdentifier;
use x509_cert::{Certificate, TbsCertificate};

use crate::authorities::Authority;
use crate::certificate::{can_issue, check_purpose, check_validity, has_extension};
use crate::signature::check_issuer;

/// The maximum number of certificates in the server's chain that are searched for a path.
const INTERMEDIATES_MAX: usize = 8;

/// The extensions that may be critical in a path that rustls has not verified.
const KNOWN_EXTENSIONS: [ObjectIdentifier; 5] = [
    ID_CE_BASIC_CONSTRAINTS,
    ID_CE_CERTIFICATE_POLICIES,
    ID_CE_EXT_KEY_USAGE,
    ID_CE_KEY_USAGE,
    ID_CE_SUBJECT_ALT_NAME,
];

/// Whether valid CAs without name constraints lead from the certificate to the trusted CA.
pub(crate) fn has_unconstrained_path(
    authority: &Authority,
    certificate: &Certificate,
    der: &[u8],
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> bool {
    let Some(root) = authority.parse() else {
        return false;
    };
    if authority.has_name_constraints() || !can_issue(&root) {
        return false;
    }

    let candidates: Vec<(Certificate, &[u8])> = intermediates
        .iter()
        .take(INTERMEDIATES_MAX)
        .filter_map(|der| Some((Certificate::from_der(der).ok()?, &**der)))
        .collect();

    let mut current = certificate;
    let mut current_der = der;
    // Follow the issuers upward, until the trusted CA has signed the current certificate.
    for depth in 0..=INTERMEDIATES_MAX {
        if has_unknown_critical_extension(current.tbs_certificate()) {
            return false;
        }
        if check_issuer(&root, current, current_der).is_ok() {
            return true;
        }
        let issuer = candidates.iter().find(|(ca, _)| {
            let ca = ca.tbs_certificate();
            is_usable_ca(ca, depth, now) && check_issuer(ca, current, current_der).is_ok()
        });
        let Some((issuer, issuer_der)) = issuer else {
            return false;
        };
        current = issuer;
        current_der = *issuer_der;
    }
    false
}

/// Whether the certificate is known to have no name constraints.
pub(crate) fn is_unconstrained(der: &CertificateDer<'_>) -> bool {
    Certificate::from_der(der).is_ok_and(|certificate: Certificate| {
        !has_extension(
            certificate.tbs_certificate().extensions(),
            ID_CE_NAME_CONSTRAINTS,
        )
    })
}

/// Whether `ca` may issue a server's certificate through `depth` further CAs (RFC 5280 §6.1.4).
fn is_usable_ca(ca: &TbsCertificate, depth: usize, now: UnixTime) -> bool {
    let Ok(Some((_, constraints))) = ca.get_extension::<BasicConstraints>() else {
        return false;
    };
    let allows_depth = constraints
        .path_len_constraint
        .is_none_or(|max| depth <= usize::from(max));
    let may_sign_certificates = match ca.get_extension::<KeyUsage>() {
        Ok(Some((_, usage))) => usage.key_cert_sign(),
        Ok(None) => true,
        Err(_) => false,
    };
    constraints.ca
        && allows_depth
        && may_sign_certificates
        && !has_extension(ca.extensions(), ID_CE_NAME_CONSTRAINTS)
        && check_validity(ca, now).is_ok()
        && check_purpose(ca, ID_KP_SERVER_AUTH).is_ok()
}

fn has_unknown_critical_extension(certificate: &TbsCertificate) -> bool {
    certificate
        .extensions()
        .into_iter()
        .flatten()
        .any(|extension| extension.critical && !KNOWN_EXTENSIONS.contains(&extension.extn_id))
}
