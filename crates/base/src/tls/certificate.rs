//! Reads the identity in an X.509 certificate (RFC 5280).

use std::net::IpAddr;

use menzil_model::Name;
use menzil_tls::attribute_text;
use x509_cert::TbsCertificate;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{self, Decode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::GeneralName;

use super::subject::{rabbitmq_form, rfc_4514_form};
use crate::config::{LoginField, LoginFrom, NameField, SanType};

/// The names and the validity period of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's distinguished name in the form of RFC 4514, which puts the last part first.
    pub subject: String,
    /// The issuer's distinguished name, in the same form.
    pub issuer: String,
    /// The start of the validity period, in seconds since 1970.
    pub not_before: u64,
    /// The end of the validity period, in seconds since 1970.
    pub not_after: u64,
    /// The user names for a login with this certificate, in the order in which they are tried. A
    /// name that is too long is omitted, because its truncated form could be another user's.
    pub user_names: Vec<Name>,
    /// The MQTT client identifiers that a client with this certificate may use. If there are none,
    /// any is allowed.
    pub client_ids: Vec<String>,
}

impl Certificate {
    pub(super) fn parse(der: &[u8], login_field: LoginField) -> der::Result<Self> {
        let certificate = x509_cert::Certificate::from_der(der)?;
        let content = certificate.tbs_certificate();
        let mut user_names = names_in_field(content, login_field.user)?;
        user_names.dedup();
        user_names.retain(|name| !name.is_empty());
        let client_ids = match login_field.client_id {
            Some(field) => names_in_field(content, field)?,
            None => Vec::new(),
        };
        Ok(Self {
            subject: rfc_4514_form(content.subject()),
            issuer: rfc_4514_form(content.issuer()),
            not_before: content.validity().not_before.to_unix_duration().as_secs(),
            not_after: content.validity().not_after.to_unix_duration().as_secs(),
            client_ids,
            user_names: user_names
                .iter()
                .filter_map(|name| Name::new(name.as_bytes()))
                .collect(),
        })
    }
}

/// Returns the names in one field of a certificate. A distinguished name is returned both in
/// RabbitMQ's format and in the format of RFC 4514.
fn names_in_field(certificate: &TbsCertificate, field: NameField) -> der::Result<Vec<String>> {
    let subject = certificate.subject();
    let mut names = Vec::new();
    match field.source {
        LoginFrom::DistinguishedName => {
            names.extend(rabbitmq_form(subject));
            names.push(rfc_4514_form(subject));
        }
        LoginFrom::CommonName => {
            let common_names: Option<Vec<_>> = subject
                .iter()
                .filter(|attribute| attribute.oid == COMMON_NAME)
                .map(|attribute| attribute_text(&attribute.value))
                .collect();
            if let Some(common_names) = common_names {
                names.push(common_names.join(","));
            }
        }
        LoginFrom::SubjectAlternativeName => {
            let Some((_, SubjectAltName(alternatives))) = certificate.get_extension()? else {
                return Ok(names);
            };
            let selected = alternatives
                .iter()
                .filter_map(parse_alternative_name)
                .filter(|(kind, _)| *kind == field.san_type)
                .nth(field.san_index);
            if let Some((_, text)) = selected {
                // An unreadable name is empty, which matches no user and no client.
                names.push(text.unwrap_or_default());
            }
        }
    }
    Ok(names)
}

/// The type and text of an alternative name, or `None` for an unsupported type. An unreadable name
/// has no text, but still counts for the index among the names of its type.
fn parse_alternative_name(name: &GeneralName) -> Option<(SanType, Option<String>)> {
    Some(match name {
        GeneralName::DnsName(name) => (SanType::Dns, Some(name.to_string())),
        GeneralName::Rfc822Name(name) => (SanType::Email, Some(name.to_string())),
        GeneralName::UniformResourceIdentifier(name) => (SanType::Uri, Some(name.to_string())),
        GeneralName::OtherName(name) => (SanType::OtherName, attribute_text(&name.value)),
        GeneralName::IpAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            (
                SanType::Ip,
                v4.or(v6).ok().map(|address| address.to_string()),
            )
        }
        GeneralName::DirectoryName(_)
        | GeneralName::EdiPartyName(_)
        | GeneralName::RegisteredId(_) => return None,
    })
}
