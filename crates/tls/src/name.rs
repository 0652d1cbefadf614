//! Compares the names in a server's certificate with its host.

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};
use x509_cert::TbsCertificate;
use x509_cert::der::asn1::Any;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_CE_SUBJECT_ALT_NAME;
use x509_cert::der::{Tag, Tagged as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};

use crate::certificate::has_extension;

/// The value of an attribute, if it is a string.
pub fn attribute_text(value: &Any) -> Option<String> {
    if matches!(value.tag(), Tag::TeletexString | Tag::Ia5String) {
        // In practice both hold Latin-1.
        return Some(value.value().iter().copied().map(char::from).collect());
    }
    DirectoryString::try_from(value).ok().map(String::from)
}

/// Checks that the host is among the certificate's alternative names, or among `other_names`.
///
/// `other_names` are names from the certificate that rustls does not accept, such as its common
/// name.
pub(crate) fn check_name(
    der: &CertificateDer<'_>,
    other_names: Vec<String>,
    host: &ServerName<'_>,
) -> Result<(), Error> {
    if other_names.iter().any(|name| matches_host(name, host)) {
        return Ok(());
    }
    if let Ok(parsed) = ParsedCertificate::try_from(der) {
        let result = verify_server_name(&parsed, host);
        if result.is_ok() || other_names.is_empty() {
            return result;
        }
    }
    Err(CertificateError::NotValidForNameContext {
        expected: host.to_owned(),
        presented: other_names,
    }
    .into())
}

/// The last common name of a certificate that has no alternative names.
pub(crate) fn common_name(certificate: &TbsCertificate) -> Option<String> {
    if has_extension(certificate.extensions(), ID_CE_SUBJECT_ALT_NAME) {
        return None;
    }
    let names = certificate
        .subject()
        .iter()
        .filter(|attribute| attribute.oid == COMMON_NAME);
    attribute_text(&names.last()?.value)
}

/// The names that mosquitto accepts: the DNS names, or the first common name if there are none.
pub(crate) fn mosquitto_names(certificate: &TbsCertificate) -> Vec<String> {
    let Ok(extension) = certificate.get_extension::<SubjectAltName>() else {
        return Vec::new();
    };
    let mut names = Vec::new();
    for name in extension.iter().flat_map(|(_, names)| &names.0) {
        if let GeneralName::DnsName(name) = name {
            names.push(name.to_string());
        }
    }
    if names.is_empty() {
        let common = certificate
            .subject()
            .iter()
            .find(|attribute| attribute.oid == COMMON_NAME);
        names.extend(common.and_then(|attribute| attribute_text(&attribute.value)));
    }
    names
}

/// Whether a certificate's name is the host's. `*.` stands for one label of a DNS name.
fn matches_host(name: &str, host: &ServerName<'_>) -> bool {
    let text = host.to_str();
    match (name.strip_prefix("*."), text.split_once('.')) {
        (Some(domain), Some((_, rest))) if matches!(host, ServerName::DnsName(_)) => {
            // A wildcard directly under a top-level domain, such as `*.com`, matches nothing.
            domain.contains('.') && domain.eq_ignore_ascii_case(rest)
        }
        _ => name.eq_ignore_ascii_case(&text),
    }
}
