//! The names and dates of a certificate.
//!
//! Only these fields are decoded, because bundles have old CAs that a strict parser rejects.

use rustls::pki_types::UnixTime;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode as _, Encode as _, Tag, Tagged as _};
use x509_cert::name::Name;
use x509_cert::time::Time;

/// The names are in DER, and the dates in seconds since 1970.
#[derive(Debug)]
pub(crate) struct Outline {
    pub(crate) issuer: Vec<u8>,
    pub(crate) subject: Vec<u8>,
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
}

impl Outline {
    pub(crate) fn read(der: &[u8]) -> Option<Self> {
        let whole: Vec<AnyRef<'_>> = Vec::from_der(der).ok()?;
        let signed: Vec<AnyRef<'_>> = whole.first()?.decode_as().ok()?;
        // The signature algorithm is the first sequence (RFC 5280 §4.1).
        let mut fields = signed.iter().filter(|field| field.tag() == Tag::Sequence);
        let issuer = fields.nth(1)?.to_der().ok()?;
        let validity: Vec<AnyRef<'_>> = fields.next()?.decode_as().ok()?;
        Some(Self {
            issuer,
            subject: fields.next()?.to_der().ok()?,
            not_before: seconds(*validity.first()?),
            not_after: seconds(*validity.get(1)?),
        })
    }

    pub(crate) fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    pub(crate) fn is_valid_at(&self, now: UnixTime) -> bool {
        (self.not_before..=self.not_after).contains(&now.as_secs())
    }

    pub(crate) fn subject_text(&self) -> String {
        Name::from_der(&self.subject).map_or_else(|_| "unnamed".to_owned(), |name| name.to_string())
    }
}

/// A date before 1970 cannot be decoded, and counts as 1970.
fn seconds(time: AnyRef<'_>) -> u64 {
    let der = time.to_der().unwrap_or_default();
    Time::from_der(&der).map_or(0, |time| time.to_unix_duration().as_secs())
}
