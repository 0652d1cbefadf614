//! Verifies the paths that OpenSSL accepts and rustls rejects: those of a server's certificate that
//! is of X.509 version 1, or is marked as a CA.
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
use crate::certificate::{check_purpose, check_validity, has_extension, may_issue};
use crate::signature::check_issuer;

/// The most certificates of the server's chain that are searched for a path.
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
    whole: &Certificate,
    der: &[u8],
    intermediates: &[CertificateDer<'_>],
    now: UnixTime,
) -> bool {
    let Some(root) = authority.parse() else {
        return false;
    };
    if authority.has_name_constraints() || !may_issue(&root) {
        return false;
    }
    let candidates: Vec<(Certificate, &[u8])> = intermediates
        .iter()
        .take(INTERMEDIATES_MAX)
        .filter_map(|der| Some((Certificate::from_der(der).ok()?, &**der)))
        .collect();
    let mut current = whole;
    let mut current_der = der;
    for depth in 0..=INTERMEDIATES_MAX {
        if has_unknown_critical_extension(current.tbs_certificate()) {
            return false;
        }
        if check_issuer(&root, current, current_der).is_ok() {
            return true;
        }
        let issuer = candidates.iter().find(|(one, _)| {
            let one = one.tbs_certificate();
            is_usable_ca(one, depth, now) && check_issuer(one, current, current_der).is_ok()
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
    Certificate::from_der(der).is_ok_and(|one: Certificate| {
        !has_extension(one.tbs_certificate().extensions(), ID_CE_NAME_CONSTRAINTS)
    })
}

/// Whether it may issue a server's certificate through `depth` further CAs (RFC 5280 §6.1.4).
fn is_usable_ca(one: &TbsCertificate, depth: usize, now: UnixTime) -> bool {
    let Ok(Some((_, constraints))) = one.get_extension::<BasicConstraints>() else {
        return false;
    };
    let usage = one.get_extension::<KeyUsage>();
    constraints.ca
        && constraints
            .path_len_constraint
            .is_none_or(|max| depth <= usize::from(max))
        && usage.is_ok_and(|usage| usage.is_none_or(|(_, usage)| usage.key_cert_sign()))
        && !has_extension(one.extensions(), ID_CE_NAME_CONSTRAINTS)
        && check_validity(one, now).is_ok()
        && check_purpose(one, ID_KP_SERVER_AUTH).is_ok()
}

fn has_unknown_critical_extension(one: &TbsCertificate) -> bool {
    one.extensions()
        .into_iter()
        .flatten()
        .any(|one| one.critical && !KNOWN_EXTENSIONS.contains(&one.extn_id))
}
