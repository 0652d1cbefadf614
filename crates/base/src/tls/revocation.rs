//! Loads a listener's CAs and revocation lists.
//!
//! rustls does not check whether a trusted CA is itself revoked. Such a CA is left out rather than
//! rejected, because a rejected reload would leave revoked certificates valid.

use menzil_tls::{Authorities, RevocationLists, may_issue};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::TbsCertificate;
use x509_cert::crl::CertificateList;
use x509_cert::der::Decode as _;

use super::{PemFile, public_key};
use crate::log;

pub(super) fn lists(file: &PemFile) -> Result<RevocationLists, String> {
    let mut lists = Vec::new();
    for section in file.all("X509 CRL", "revocation list")? {
        let der = section.der.reveal();
        let list: CertificateList = CertificateList::from_der(der).map_err(|_| {
            file.wrong_at(
                section.line,
                "the revocation list is version 1 or damaged: generate it again as version 2, \
                 with crlnumber set in the CA's openssl.cnf",
            )
        })?;
        lists.push((list, CertificateRevocationListDer::from(der.to_vec())));
    }
    Ok(RevocationLists::new(lists))
}

/// The certificates of `tls_client_ca` that are not revoked.
pub(super) fn authorities(
    file: &PemFile,
    lists: Option<&RevocationLists>,
) -> Result<Authorities, String> {
    let listed = match lists {
        Some(lists) => unrevoked(file, lists)?,
        None => file.parsed_certificates()?,
    };
    let issuers: Vec<_> = listed.iter().filter(|(one, _)| may_issue(one)).collect();
    for (one, _) in &issuers {
        if let Some(key) = public_key::unsupported(one.subject_public_key_info()) {
            log::warn(
                "a CA has an unsupported key, so its clients are refused: issue a new CA",
                &[("subject", &one.subject().to_string()), ("key", &key)],
            );
        }
        if lists.is_some() && issuers.iter().any(|(other, _)| are_namesakes(one, other)) {
            return Err(file.wrong(format!(
                "two CAs with different keys are named {}, and tls_client_crl matches lists by \
                 name: remove one CA and its list, or rename the new CA",
                one.subject()
            )));
        }
    }
    let mut authorities = Authorities::default();
    for (_, der) in listed {
        authorities.add(der).map_err(|error| file.wrong(error))?;
    }
    Ok(authorities)
}

/// Leaves out the CAs that are on a list, and all CAs below them.
fn unrevoked(
    file: &PemFile,
    lists: &RevocationLists,
) -> Result<Vec<(TbsCertificate, CertificateDer<'static>)>, String> {
    let mut good = file.parsed_certificates()?;
    let mut revoked: Vec<_> = good.extract_if(.., |(one, _)| lists.revokes(one)).collect();
    while let Some((gone, _)) = revoked.pop() {
        log::warn(
            "a CA or its issuer is revoked: remove it from tls_client_ca",
            &[("subject", &gone.subject().to_string())],
        );
        revoked.extend(good.extract_if(.., |(one, _)| one.issuer() == gone.subject()));
    }
    Ok(good)
}

fn are_namesakes(one: &TbsCertificate, other: &TbsCertificate) -> bool {
    one.subject() == other.subject()
        && one.subject_public_key_info() != other.subject_public_key_info()
}
