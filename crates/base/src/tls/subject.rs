//! Formats a distinguished name, such as a certificate's subject, as text.
//!
//! A name is a sequence of parts (relative distinguished names), each with one or more attributes.
//! The text lists the parts in reverse order (RFC 4514 §2.1).

use std::fmt::Write as _;

use menzil_tls::attribute_text;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::oid::db::rfc3280::EMAIL_ADDRESS;
use x509_cert::name::Name;

/// The attribute types that RabbitMQ writes by name. It writes all others by number.
const RABBITMQ_TYPES: [(&str, &str); 17] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "SERIALNUMBER"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "TITLE"),
    ("2.5.4.42", "GIVENNAME"),
    ("2.5.4.43", "INITIALS"),
    ("2.5.4.44", "GENERATIONQUALIFIER"),
    ("2.5.4.65", "PSEUDONYM"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "EMAILADDRESS"),
];

/// Formats a name as in RFC 4514, with registered type names and unescaped UTF-8, such as
/// `GN=Ada,L=München`.
pub(super) fn rfc_4514_form(name: &Name) -> String {
    let format_attribute = |attribute: &AttributeTypeAndValue| {
        let text = attribute.to_string();
        Some(match text.split_once('=') {
            // RFC 4514 has no name for this type.
            Some((_, value)) if attribute.oid == EMAIL_ADDRESS => format!("EMAILADDRESS={value}"),
            _ => text,
        })
    };
    format_name(name, format_attribute).unwrap_or_default()
}

/// Formats a name as RabbitMQ does for user names, such as `GIVENNAME=Ada,L=M\C3\BCnchen`. Returns
/// `None` if a value is not text.
pub(super) fn rabbitmq_form(name: &Name) -> Option<String> {
    format_name(name, |attribute| {
        let oid = attribute.oid.to_string();
        let known = RABBITMQ_TYPES.iter().find(|(number, _)| *number == oid);
        let type_name = known.map_or(oid.as_str(), |(_, type_name)| *type_name);
        Some(format!(
            "{type_name}={}",
            escape_value(&attribute_text(&attribute.value)?)
        ))
    })
}

/// Formats each attribute, and joins the parts of the name in reverse order.
fn format_name(
    name: &Name,
    format: impl Fn(&AttributeTypeAndValue) -> Option<String>,
) -> Option<String> {
    let mut parts = Vec::new();
    for part in name.iter_rdn() {
        let attributes: Option<Vec<_>> = part.iter().map(&format).collect();
        parts.push(attributes?.join("+"));
    }
    parts.reverse();
    Some(parts.join(","))
}

/// Escapes an attribute's value as RabbitMQ does.
fn escape_value(value: &str) -> String {
    let mut text = String::new();
    for (index, byte) in value.bytes().enumerate() {
        let is_first = index == 0;
        let is_last = index + 1 == value.len();
        let is_special = match byte {
            b' ' => is_first || is_last,
            b'#' => is_first,
            _ => b"\"+,;<>\\".contains(&byte),
        };
        if is_special {
            text.push('\\');
            text.push(char::from(byte));
        } else if matches!(byte, b' '..=b'}') {
            text.push(char::from(byte));
        } else {
            let _ = write!(text, "\\{byte:02X}");
        }
    }
    text
}
