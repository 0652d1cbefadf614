//! Revocation checks that rustls leaves to its caller: it does not check whether a trusted CA is
//! itself revoked, and it reads only the first list with a given issuer name.
//!
//! Both cases are corrected here rather than rejected, because a rejected reload would leave
//! revoked certificates valid.

use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_cert::TbsCertificate;
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::Decode as _;
use x509_cert::der::oid::db::rfc5280::ID_CE_CRL_NUMBER;
use x509_cert::ext::pkix::BasicConstraints;

use super::{PemFile, public_key};
use crate::log;

/// What client certificates are checked against.
#[derive(Debug)]
pub(super) struct Trust {
    /// The certificates of `tls_client_ca` that are not revoked.
    pub(super) listed: Vec<(TbsCertificate, CertificateDer<'static>)>,
    /// Those of them that may issue certificates.
    pub(super) roots: RootCertStore,
    /// The certificates of `tls_client_certificates`, if that is set.
    pub(super) clients: Option<Vec<CertificateDer<'static>>>,
    /// The newest first.
    pub(super) lists: Vec<(CertificateList, CertificateRevocationListDer<'static>)>,
}

impl Trust {
    pub(super) fn of(
        authorities: Option<&PemFile>,
        revocations: Option<&PemFile>,
        clients: Option<Vec<CertificateDer<'static>>>,
    ) -> Result<Self, String> {
        let lists = revocations.map(lists).transpose()?.unwrap_or_default();
        let read: Vec<_> = lists.iter().map(|(list, _)| &list.tbs_cert_list).collect();
        let (mut listed, mut store) = (Vec::new(), RootCertStore::empty());
        if let Some(file) = authorities {
            listed = unrevoked(file, &read)?;
            store = roots(file, &listed, revocations.is_some())?;
        }
        Ok(Self {
            listed,
            roots: store,
            clients,
            lists,
        })
    }

    /// Whether a revocation list names the certificate.
    pub(super) fn revokes(&self, one: &TbsCertificate) -> bool {
        let lists: Vec<_> = self
            .lists
            .iter()
            .map(|(list, _)| &list.tbs_cert_list)
            .collect();
        is_listed(one, &lists)
    }

    /// The number of intermediate CAs from a listed CA up to its root, itself included.
    pub(super) fn depth_of(&self, authority: &TbsCertificate) -> usize {
        let listed = || self.listed.iter().map(|(one, _)| one);
        let chain = std::iter::successors(Some(authority), |one| {
            listed().find(|other| other.subject() == one.issuer())
        });
        let intermediates = chain.take_while(|one| one.subject() != one.issuer());
        // CAs that have signed each other form a cycle.
        intermediates.take(self.listed.len()).count()
    }
}

/// False for a certificate that says `CA:FALSE`: listing it must not let its owner issue others.
pub(super) fn may_issue(one: &TbsCertificate) -> bool {
    let constraints = one.get_extension::<BasicConstraints>();
    !matches!(
        constraints,
        Ok(Some((_, BasicConstraints { ca: false, .. })))
    )
}

fn lists(
    file: &PemFile,
) -> Result<Vec<(CertificateList, CertificateRevocationListDer<'static>)>, String> {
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
    lists.sort_by_cached_key(|(list, _)| {
        let list = &list.tbs_cert_list;
        (list.this_update.to_unix_duration(), number(list))
    });
    lists.reverse();
    Ok(lists)
}

/// In DER, which has the length first and so sorts as the numbers do.
fn number(list: &TbsCertList) -> Option<Vec<u8>> {
    let mut extensions = list.crl_extensions.iter().flatten();
    let number = extensions.find(|one| one.extn_id == ID_CE_CRL_NUMBER)?;
    Some(number.extn_value.as_bytes().to_vec())
}

fn roots(
    file: &PemFile,
    listed: &[(TbsCertificate, CertificateDer<'static>)],
    has_lists: bool,
) -> Result<RootCertStore, String> {
    let issuers: Vec<_> = listed.iter().filter(|(one, _)| may_issue(one)).collect();
    let mut roots = RootCertStore::empty();
    for (one, der) in &issuers {
        if let Some(key) = public_key::unsupported(one.subject_public_key_info()) {
            log::warn(
                "a CA has an unsupported key, so its clients are refused: issue a new CA",
                &[("subject", &one.subject().to_string()), ("key", &key)],
            );
        }
        if has_lists && issuers.iter().any(|(other, _)| are_namesakes(one, other)) {
            return Err(file.wrong(format!(
                "two CAs with different keys are named {}, and tls_client_crl matches lists by \
                 name: remove one CA and its list, or rename the new CA",
                one.subject()
            )));
        }
        roots.add(der.clone()).map_err(|error| file.wrong(error))?;
    }
    Ok(roots)
}

/// Without those on a list and all below them. No signature is checked: it only takes trust away.
fn unrevoked(
    file: &PemFile,
    lists: &[&TbsCertList],
) -> Result<Vec<(TbsCertificate, CertificateDer<'static>)>, String> {
    let mut good = file.parsed_certificates()?;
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

fn is_listed(one: &TbsCertificate, lists: &[&TbsCertList]) -> bool {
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
