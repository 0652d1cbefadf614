//! Formats a distinguished name as text, last part first.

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

/// With registered type names and unescaped UTF-8, such as `GN=Ada,L=München`.
pub(super) fn rfc_4514_form(name: &Name) -> String {
    let attribute = |attribute: &AttributeTypeAndValue| {
        let text = attribute.to_string();
        Some(match text.split_once('=') {
            // RFC 4514 has no name for this type.
            Some((_, value)) if attribute.oid == EMAIL_ADDRESS => format!("EMAILADDRESS={value}"),
            _ => text,
        })
    };
    joined(name, attribute).unwrap_or_default()
}

/// As RabbitMQ names users, such as `GIVENNAME=Ada,L=M\C3\BCnchen`. `None` if a value is not text.
pub(super) fn rabbitmq_form(name: &Name) -> Option<String> {
    joined(name, |attribute| {
        let oid = attribute.oid.to_string();
        let known = RABBITMQ_TYPES.iter().find(|(number, _)| *number == oid);
        let kind = known.map_or(oid.as_str(), |(_, kind)| *kind);
        Some(format!(
            "{kind}={}",
            escaped(&attribute_text(&attribute.value)?)
        ))
    })
}

fn joined(
    name: &Name,
    format: impl Fn(&AttributeTypeAndValue) -> Option<String>,
) -> Option<String> {
    let mut parts = Vec::new();
    for relative in name.iter_rdn() {
        let attributes: Option<Vec<_>> = relative.iter().map(&format).collect();
        parts.push(attributes?.join("+"));
    }
    parts.reverse();
    Some(parts.join(","))
}

fn escaped(value: &str) -> String {
    let escape = |(at, byte): (usize, u8)| {
        let is_special = b"\"+,;<>\\".contains(&byte)
            || at == 0 && matches!(byte, b' ' | b'#')
            || at + 1 == value.len() && byte == b' ';
        match byte {
            _ if is_special => format!("\\{}", char::from(byte)),
            b' '..=b'}' => char::from(byte).to_string(),
            _ => format!("\\{byte:02X}"),
        }
    };
    value.bytes().enumerate().map(escape).collect()
}
