//! Revocation checks that rustls leaves to its caller: it does not check whether a trusted CA is
//! itself revoked, and it reads only the first list with a given issuer name.
//!
//! Both cases are corrected here rather than rejected, because a rejected reload would leave
//! revoked certificates valid.

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, Der, TrustAnchor};
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_CE_CRL_NUMBER;
use x509_cert::{Certificate, TbsCertificate};

use super::PemFile;
use crate::log;

/// What certificates of clients are checked against.
pub(super) struct Trust {
    /// Those that are not revoked.
    pub(super) roots: RootCertStore,
    /// The newest first.
    pub(super) lists: Vec<CertificateRevocationListDer<'static>>,
}

impl Trust {
    pub(super) fn of(authorities: &PemFile, revocations: Option<&PemFile>) -> Result<Self, String> {
        let Some(file) = revocations else {
            return Ok(Self {
                roots: authorities.roots()?,
                lists: Vec::new(),
            });
        };
        let mut lists = Vec::new();
        for der in file.all::<CertificateRevocationListDer<'_>>("revocation list")? {
            let list = CertificateList::from_der(&der).map_err(|error| {
                file.wrong(format!("each revocation list must be version 2 ({error})"))
            })?;
            lists.push((list.tbs_cert_list, der));
        }
        lists.sort_by_cached_key(|(list, _)| (list.this_update.to_unix_duration(), number(list)));
        let (read, lists): (Vec<_>, _) = lists.into_iter().rev().unzip();
        Ok(Self {
            roots: roots(authorities, &read)?,
            lists,
        })
    }
}

/// In DER, which has the length first and so sorts as the numbers do.
fn number(list: &TbsCertList) -> Option<Vec<u8>> {
    let mut extensions = list.crl_extensions.iter().flatten();
    let number = extensions.find(|one| one.extn_id == ID_CE_CRL_NUMBER)?;
    Some(number.extn_value.as_bytes().to_vec())
}

fn roots(file: &PemFile, lists: &[TbsCertList]) -> Result<RootCertStore, String> {
    let good = unrevoked(file, lists)?;
    let mut roots = RootCertStore::empty();
    for (one, der) in &good {
        if good.iter().any(|(other, _)| are_namesakes(one, other)) {
            return Err(file.wrong(format!(
                "two CAs with different keys are named {}, and tls_client_crl matches lists by \
                 name: remove one CA and its list, or rename the new CA",
                one.subject()
            )));
        }
        roots.add(der.clone()).map_err(|error| file.wrong(error))?;
    }
    if roots.is_empty() {
        // rustls wants one at least. Without a key it has signed nothing.
        roots.roots.push(TrustAnchor {
            subject: Der::from_slice(&[]),
            subject_public_key_info: Der::from_slice(&[]),
            name_constraints: None,
        });
    }
    Ok(roots)
}

/// Without those on a list and all below them. No signature is checked: it only takes trust away.
fn unrevoked(
    file: &PemFile,
    lists: &[TbsCertList],
) -> Result<Vec<(TbsCertificate, CertificateDer<'static>)>, String> {
    let mut good = Vec::new();
    for der in file.certificates()? {
        let whole = Certificate::from_der(&der).map_err(|error| file.wrong(error))?;
        good.push((whole.tbs_certificate().clone(), der));
    }
    let mut revoked: Vec<_> = good
        .extract_if(.., |(one, _)| is_listed(one, lists))
        .collect();
    while let Some((gone, _)) = revoked.pop() {
        log::warn(
            "a CA or its issuer is revoked: remove it from tls_client_ca",
            &[("subject", &gone.subject().to_string())],
        );
        revoked.extend(good.extract_if(.., |(one, _)| one.issuer() == gone.subject()));
    }
    Ok(good)
}

fn is_listed(one: &TbsCertificate, lists: &[TbsCertList]) -> bool {
    lists
        .iter()
        .filter(|list| list.issuer == *one.issuer())
        .flat_map(|list| list.revoked_certificates.iter().flatten())
        .any(|entry| entry.serial_number == *one.serial_number())
}

fn are_namesakes(one: &TbsCertificate, other: &TbsCertificate) -> bool {
    one.subject() == other.subject()
        && one.subject_public_key_info() != other.subject_public_key_info()
}
