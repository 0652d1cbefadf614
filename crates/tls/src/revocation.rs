//! Certificate revocation lists, and the checks that rustls leaves to its caller.

use std::cmp::Reverse;

use rustls::CertificateError;
use rustls::pki_types::CertificateRevocationListDer;
use x509_cert::crl::{CertificateList, TbsCertList};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::oid::db::rfc5280::{
    ID_CE_CRL_NUMBER, ID_CE_DELTA_CRL_INDICATOR, ID_CE_ISSUING_DISTRIBUTION_POINT,
};
use x509_cert::der::{self, Decode as _, Encode as _, Reader as _, SliceReader, Tag};
use x509_cert::{Certificate, TbsCertificate, Version};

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

    /// Decodes a list of version 1 or 2.
    pub fn parse(der: &[u8]) -> Option<CertificateList> {
        CertificateList::from_der(der)
            .or_else(|_| CertificateList::from_der(&with_version_1(der)?))
            .ok()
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

    /// Returns the lists that rustls checks. It cannot read version 1 and needs a list for every
    /// issuer, so it gets none if there is such a list. [`Self::check_path`] then checks them all.
    pub(crate) fn for_rustls(&self) -> Vec<CertificateRevocationListDer<'static>> {
        if self.has_version_1() {
            return Vec::new();
        }
        self.0.iter().map(|(_, der)| der.clone()).collect()
    }

    fn has_version_1(&self) -> bool {
        self.0
            .iter()
            .any(|(list, _)| list.tbs_cert_list.version == Version::V1)
    }

    /// Checks the revocation status of a path, unless rustls has done so. Each certificate is
    /// followed by its issuer, and the last one is the trusted CA.
    pub(crate) fn check_path<'a>(
        &self,
        path: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), CertificateError> {
        if !self.has_version_1() {
            return Ok(());
        }
        let path = path
            .map(Certificate::from_der)
            .collect::<Result<Vec<Certificate>, _>>()
            .map_err(|_| CertificateError::BadEncoding)?;
        for (certificate, issuer) in path.iter().zip(path.iter().skip(1)) {
            self.check(certificate.tbs_certificate(), issuer.tbs_certificate())?;
        }
        Ok(())
    }

    /// Checks the revocation status of a certificate if it or a list is of version 1.
    pub(crate) fn check(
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
        let is_partial = [ID_CE_ISSUING_DISTRIBUTION_POINT, ID_CE_DELTA_CRL_INDICATOR]
            .into_iter()
            .any(|id| has_extension(content.crl_extensions.as_ref(), id));
        if is_partial {
            return Err(custom_error(
                "its CA's revocation list covers only one distribution point or is a delta list: \
                 use a complete list, or only certificates of version 3 and lists of version 2",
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

/// Inserts the field `version`, which a list of version 1 omits but the decoder requires.
fn with_version_1(list: &[u8]) -> der::Result<Vec<u8>> {
    let sequence = |parts: [&[u8]; 2]| AnyRef::new(Tag::Sequence, &parts.concat())?.to_der();
    let mut fields = SliceReader::new(AnyRef::from_der(list)?.value())?;
    let content = AnyRef::decode(&mut fields)?;
    let signature = fields.read_slice(fields.remaining_len())?;
    let content = sequence([&Version::V1.to_der()?, content.value()])?;
    sequence([&content, signature])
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
