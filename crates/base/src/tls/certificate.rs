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
use crate::config::{LoginField, LoginFrom, SanType};

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// As RFC 4514 writes it, the last part first.
    pub subject: String,
    /// Likewise.
    pub issuer: String,
    /// Seconds since 1970.
    pub not_before: u64,
    /// Likewise.
    pub not_after: u64,
    /// The names to log its owner in with, in the order in which they are tried. A name that is
    /// too long is omitted, because its truncated form could be another user's.
    pub user_names: Vec<Name>,
    /// The MQTT client identifiers that its owner may use. If there are none, any is allowed.
    #[doc(hidden)]
    pub client_ids: Vec<String>,
}

impl Certificate {
    pub(super) fn read(der: &[u8], login_field: LoginField) -> der::Result<Self> {
        let whole = x509_cert::Certificate::from_der(der)?;
        let signed = whole.tbs_certificate();
        let client_ids = login_field.client_id.map(|field| names(signed, field));
        let mut names = names(signed, login_field.user)?;
        names.dedup();
        names.retain(|name| !name.is_empty());
        Ok(Self {
            subject: rfc_4514_form(signed.subject()),
            issuer: rfc_4514_form(signed.issuer()),
            not_before: signed.validity().not_before.to_unix_duration().as_secs(),
            not_after: signed.validity().not_after.to_unix_duration().as_secs(),
            client_ids: client_ids.transpose()?.unwrap_or_default(),
            user_names: names
                .iter()
                .filter_map(|name| Name::new(name.as_bytes()))
                .collect(),
        })
    }
}

fn names(
    signed: &TbsCertificate,
    (from, san_type, san_index): (LoginFrom, SanType, usize),
) -> der::Result<Vec<String>> {
    let subject = signed.subject();
    Ok(match from {
        LoginFrom::DistinguishedName => rabbitmq_form(subject)
            .into_iter()
            .chain([rfc_4514_form(subject)])
            .collect(),
        LoginFrom::CommonName => {
            let common: Option<Vec<_>> = subject
                .iter()
                .filter(|one| one.oid == COMMON_NAME)
                .map(|one| attribute_text(&one.value))
                .collect();
            common.iter().map(|all| all.join(",")).collect()
        }
        LoginFrom::SubjectAlternativeName => {
            let extension = signed.get_extension::<SubjectAltName>()?;
            let name = extension
                .iter()
                .flat_map(|(_, names)| &names.0)
                .filter_map(alternative)
                .filter(|(kind, _)| *kind == san_type)
                .nth(san_index);
            // An unreadable name is empty, which matches no user and no client.
            name.map(|(_, name)| name.unwrap_or_default())
                .into_iter()
                .collect()
        }
    })
}

/// One that does not read keeps its place among those of its type.
fn alternative(name: &GeneralName) -> Option<(SanType, Option<String>)> {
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
