//! The names, dates and extensions of a certificate.
//!
//! Only these fields are decoded, because CA bundles contain old certificates that a strict parser
//! of the whole certificate rejects.

use rustls::pki_types::UnixTime;
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode as _, Encode as _, Reader as _, SliceReader, Tag, Tagged as _};
use x509_cert::name::Name;
use x509_cert::spki::ObjectIdentifier;
use x509_cert::time::Time;

const EXTENSIONS_TAG: u8 = 0xa3;

/// The fields of a certificate that path building needs. The names are in DER, and the dates in
/// seconds since 1970.
#[derive(Debug, Default)]
pub(crate) struct CertificateSummary {
    pub(crate) issuer: Vec<u8>,
    pub(crate) subject: Vec<u8>,
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
    pub(crate) extensions: Vec<Extension>,
}

#[derive(Debug)]
pub(crate) struct Extension {
    pub(crate) id: Vec<u8>,
    pub(crate) is_critical: bool,
    der: Vec<u8>,
}

/// A DER value of any type.
#[derive(Clone, Copy)]
pub(crate) struct Element<'a> {
    pub(crate) tag: u8,
    pub(crate) content: &'a [u8],
}

impl CertificateSummary {
    pub(crate) fn parse(der: &[u8]) -> Option<Self> {
        let certificate: Vec<AnyRef<'_>> = Vec::from_der(der).ok()?;
        let signed_part: Vec<AnyRef<'_>> = certificate.first()?.decode_as().ok()?;
        // The sequences are the signature algorithm, issuer, validity and subject, in that order
        // (RFC 5280 §4.1).
        let mut fields = signed_part
            .iter()
            .filter(|field| field.tag() == Tag::Sequence);
        let _signature_algorithm = fields.next()?;
        let issuer = fields.next()?.to_der().ok()?;
        let validity: Vec<AnyRef<'_>> = fields.next()?.decode_as().ok()?;
        Some(Self {
            issuer,
            subject: fields.next()?.to_der().ok()?,
            not_before: unix_seconds(*validity.first()?),
            not_after: unix_seconds(*validity.get(1)?),
            extensions: parse_extensions(certificate.first()?.value())?,
        })
    }

    pub(crate) fn extension(&self, id: ObjectIdentifier) -> Option<&[u8]> {
        let found = self
            .extensions
            .iter()
            .find(|extension| extension.id == id.as_bytes())?;
        Some(&found.der)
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

/// Converts a date to seconds since 1970. An earlier date cannot be decoded, and counts as 1970.
fn unix_seconds(time: AnyRef<'_>) -> u64 {
    let der = time.to_der().unwrap_or_default();
    Time::from_der(&der).map_or(0, |time| time.to_unix_duration().as_secs())
}

/// Reads the extensions, which are the optional last field of a certificate's signed part.
fn parse_extensions(signed_part: &[u8]) -> Option<Vec<Extension>> {
    let Some(list) = parse_elements(signed_part)?
        .pop()
        .filter(|field| field.tag == EXTENSIONS_TAG)
    else {
        return Some(Vec::new());
    };
    let mut extensions = Vec::new();
    for extension in parse_sequence(list.content)? {
        // An extension is an OID, an optional `critical` flag, and a value.
        let fields = parse_elements(extension.content)?;
        extensions.push(Extension {
            id: fields.first()?.content.to_vec(),
            is_critical: matches!(fields.as_slice(), [_, flag, _] if flag.content != [0]),
            der: fields.last()?.content.to_vec(),
        });
    }
    Some(extensions)
}

/// The elements of an encoded sequence.
pub(crate) fn parse_sequence(der: &[u8]) -> Option<Vec<Element<'_>>> {
    parse_elements(parse_elements(der)?.first()?.content)
}

/// Splits consecutive DER values.
pub(crate) fn parse_elements(bytes: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut reader = SliceReader::new(bytes).ok()?;
    let mut elements = Vec::new();
    while !reader.is_finished() {
        let der = reader.tlv_bytes().ok()?;
        elements.push(Element {
            tag: *der.first()?,
            content: AnyRef::from_der(der).ok()?.value(),
        });
    }
    Some(elements)
}
