//! Reads the identity in an X.509 certificate (RFC 5280). Verification is left to rustls.

use std::net::IpAddr;

use x509_cert::der::asn1::Any;
use x509_cert::der::oid::db::{rfc3280::EMAIL_ADDRESS, rfc4519::COMMON_NAME};
use x509_cert::der::{self, Decode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::ext::pkix::name::{DirectoryString, GeneralName};
use x509_cert::name::{Name, RelativeDistinguishedName};

use crate::config::{LoginFrom, SanType, Settings};
use crate::login::LoginRefused;

/// See the module.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// As RFC 4514 writes it, the last part first.
    pub subject: String,
    /// Likewise.
    pub issuer: String,
    /// Seconds since 1970.
    pub not_before: u64,
    /// Likewise.
    pub not_after: u64,
    common_names: Vec<String>,
    alternative_names: Vec<(SanType, Option<String>)>,
}

impl Certificate {
    pub(super) fn read(der: &[u8]) -> der::Result<Self> {
        let whole = x509_cert::Certificate::from_der(der)?;
        let signed = whole.tbs_certificate();
        let common = signed.subject().iter().filter(|one| one.oid == COMMON_NAME);
        let alternatives = signed.get_extension::<SubjectAltName>()?;
        let alternatives = alternatives.iter().flat_map(|(_, names)| &names.0);
        Ok(Self {
            subject: distinguished(signed.subject()),
            issuer: distinguished(signed.issuer()),
            not_before: signed.validity().not_before.to_unix_duration().as_secs(),
            not_after: signed.validity().not_after.to_unix_duration().as_secs(),
            common_names: common
                .map(|one| text(&one.value))
                .collect::<Option<_>>()
                .unwrap_or_default(),
            alternative_names: alternatives.filter_map(alternative).collect(),
        })
    }

    /// The user that its owner is by `tls_login_from`. A name that is too long is none: cut off, it
    /// could be another's.
    pub fn user(&self, settings: &Settings) -> Result<menzil_model::Name, LoginRefused> {
        let name = match settings.tls_login_from {
            LoginFrom::DistinguishedName => self.subject.clone(),
            LoginFrom::CommonName => self.common_names.join(","),
            LoginFrom::SubjectAlternativeName => {
                let mut names = self
                    .alternative_names
                    .iter()
                    .filter(|(kind, _)| *kind == settings.tls_login_san_type);
                names
                    .nth(settings.tls_login_san_index)
                    .and_then(|(_, name)| name.clone())
                    .unwrap_or_default()
            }
        };
        menzil_model::Name::new(name.as_bytes())
            .filter(|_| !name.is_empty())
            .ok_or(LoginRefused::Unproved(
                "the client certificate has no name of at most 255 bytes in the field that \
                 tls_login_from selects",
            ))
    }
}

fn distinguished(name: &Name) -> String {
    let mut parts: Vec<String> = name.iter_rdn().map(relative).collect();
    parts.reverse();
    parts.join(",")
}

fn relative(name: &RelativeDistinguishedName) -> String {
    let attributes = name.iter().map(|attribute| {
        let text = attribute.to_string();
        match text.split_once('=') {
            // RFC 4514 has no word for it; this is RabbitMQ's, whose users are named so.
            Some((_, value)) if attribute.oid == EMAIL_ADDRESS => format!("EMAILADDRESS={value}"),
            _ => text,
        }
    });
    attributes.collect::<Vec<_>>().join("+")
}

/// One that does not read keeps its place among those of its type.
fn alternative(name: &GeneralName) -> Option<(SanType, Option<String>)> {
    Some(match name {
        GeneralName::DnsName(name) => (SanType::Dns, Some(name.to_string())),
        GeneralName::Rfc822Name(name) => (SanType::Email, Some(name.to_string())),
        GeneralName::UniformResourceIdentifier(name) => (SanType::Uri, Some(name.to_string())),
        GeneralName::OtherName(name) => (SanType::OtherName, text(&name.value)),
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

fn text(value: &Any) -> Option<String> {
    DirectoryString::try_from(value).ok().map(String::from)
}
