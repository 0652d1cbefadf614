//! Certificate revocation lists, and the checks that rustls leaves to its caller.

use std::cmp::Reverse;

use rustls::CertificateError;
use rustls::pki_types::CertificateRevocationListDer;
use x509_cert::TbsCertificate;
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::oid::db::rfc5280::{ID_CE_CRL_NUMBER, ID_CE_ISSUING_DISTRIBUTION_POINT};

use crate::certificate::{custom_error, has_extension};
use crate::signature::check_signature;

/// Revocation lists with their encodings. They are kept newest first, because rustls reads only the
/// first one of each issuer.
#[derive(Debug, Default)]
pub struct RevocationLists(Vec<(CertificateList, CertificateRevocationListDer<'static>)>);

impl RevocationLists {
    /// Sorts the lists, each of which comes with its encoding. If two lists have the same date and
    /// CRL number, the one that comes later in `lists` applies.
    pub fn new(mut lists: Vec<(CertificateList, CertificateRevocationListDer<'static>)>) -> Self {
        // The sort is stable, so reversing first puts the later of two equal lists in front.
        lists.reverse();
        lists.sort_by_cached_key(|(list, _)| {
            let list = &list.tbs_cert_list;
            Reverse((list.this_update.to_unix_duration(), crl_number(list)))
        });
        Self(lists)
    }

    /// Whether a list names the certificate. No signature is checked, since this only removes
    /// trust.
    pub fn is_revoked(&self, certificate: &TbsCertificate) -> bool {
        self.0
            .iter()
            .map(|(list, _)| &list.tbs_cert_list)
            .filter(|list| list.issuer == *certificate.issuer())
            .flat_map(|list| list.revoked_certificates.iter().flatten())
            .any(|entry| entry.serial_number == *certificate.serial_number())
    }

    pub(crate) fn encoded(&self) -> impl Iterator<Item = CertificateRevocationListDer<'static>> {
        self.0.iter().map(|(_, der)| der.clone())
    }

    /// Checks the revocation status of an X.509 version 1 certificate, which rustls cannot parse.
    pub(crate) fn check_version_1(
        &self,
        certificate: &TbsCertificate,
        issuer: &TbsCertificate,
    ) -> Result<(), CertificateError> {
        if self.0.is_empty() {
            return Ok(());
        }
        let (list, der) = self
            .0
            .iter()
            .find(|(list, _)| list.tbs_cert_list.issuer == *certificate.issuer())
            .ok_or(CertificateError::UnknownRevocationStatus)?;
        let content = &list.tbs_cert_list;
        if has_extension(
            content.crl_extensions.as_ref(),
            ID_CE_ISSUING_DISTRIBUTION_POINT,
        ) {
            return Err(custom_error(
                "it is X.509 version 1, and its CA's revocation list covers only one distribution \
                 point: issue it again as version 3",
            ));
        }

        check_signature(issuer, der, &content.signature, &list.signature)
            .map_err(|_| custom_error("the signature of its CA's revocation list is not valid"))?;
        let mut revoked = content.revoked_certificates.iter().flatten();
        if revoked.any(|entry| entry.serial_number == *certificate.serial_number()) {
            return Err(CertificateError::Revoked);
        }
        Ok(())
    }
}

/// The CRL number in DER. That encoding begins with the length, so it sorts in numeric order.
fn crl_number(list: &TbsCertList) -> Option<Vec<u8>> {
    let crl_number = list
        .crl_extensions
        .iter()
        .flatten()
        .find(|extension| extension.extn_id == ID_CE_CRL_NUMBER)?;
    Some(crl_number.extn_value.as_bytes().to_vec())
}
