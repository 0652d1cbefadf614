//! Loads a listener's CAs and revocation lists.
//!
//! rustls does not check whether a trusted CA is itself revoked. This module therefore omits
//! revoked CAs. It does not report them as errors, because the reload would then fail, and the
//! listener would keep its old lists and continue to accept the revoked certificates.

use menzil_tls::{Authorities, RevocationLists, can_issue};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::TbsCertificate;

use super::{PemFile, public_key};
use crate::log;

/// Parses the revocation lists in a file.
pub(super) fn parse_lists(file: &PemFile) -> Result<RevocationLists, String> {
    let mut lists = Vec::new();
    for section in file.required_sections("X509 CRL", "revocation list")? {
        let der = section.der.reveal();
        let list = RevocationLists::parse(der).ok_or_else(|| {
            file.error_at(
                section.line,
                "the revocation list is damaged: generate it again",
            )
        })?;
        lists.push((list, CertificateRevocationListDer::from(der.to_vec())));
    }
    Ok(RevocationLists::new(lists))
}

/// Returns the CAs that are not revoked. `file` is the file of the setting `tls_client_ca`.
pub(super) fn unrevoked_authorities(
    file: &PemFile,
    lists: Option<&RevocationLists>,
) -> Result<Authorities, String> {
    let certificates = match lists {
        Some(lists) => unrevoked_certificates(file, lists)?,
        None => file.parsed_certificates()?,
    };

    let issuers: Vec<_> = certificates
        .iter()
        .filter(|(ca, _)| can_issue(ca))
        .collect();
    for (ca, _) in &issuers {
        if let Some(key) = public_key::describe_unsupported(ca.subject_public_key_info()) {
            log::warn(
                "a CA has an unsupported key, so its clients are refused: issue a new CA",
                &[("subject", &ca.subject().to_string()), ("key", &key)],
            );
        }
        // Revocation lists are matched to CAs by name, so they require unique names.
        let needs_unique_name = lists.is_some();
        if needs_unique_name
            && issuers
                .iter()
                .any(|(other, _)| have_name_conflict(ca, other))
        {
            return Err(file.error(format!(
                "two CAs with different keys are named {}, and tls_client_crl matches lists by \
                 name: remove one CA and its list, or rename the new CA",
                ca.subject()
            )));
        }
    }

    let mut authorities = Authorities::default();
    for (_, der) in certificates {
        authorities.add(der).map_err(|error| file.error(error))?;
    }
    Ok(authorities)
}

/// Returns the CAs in the file, except those that are revoked and those that a revoked CA has
/// issued, directly or indirectly.
fn unrevoked_certificates(
    file: &PemFile,
    lists: &RevocationLists,
) -> Result<Vec<(TbsCertificate, CertificateDer<'static>)>, String> {
    let mut trusted = file.parsed_certificates()?;
    let mut revoked: Vec<_> = trusted
        .extract_if(.., |(ca, _)| lists.is_revoked(ca))
        .collect();
    while let Some((revoked_ca, _)) = revoked.pop() {
        log::warn(
            "a CA or its issuer is revoked: remove it from tls_client_ca",
            &[("subject", &revoked_ca.subject().to_string())],
        );
        revoked.extend(trusted.extract_if(.., |(ca, _)| ca.issuer() == revoked_ca.subject()));
    }
    Ok(trusted)
}

/// Whether two CAs have the same name but different keys.
fn have_name_conflict(ca: &TbsCertificate, other: &TbsCertificate) -> bool {
    ca.subject() == other.subject()
        && ca.subject_public_key_info() != other.subject_public_key_info()
}
