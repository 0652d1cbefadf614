//! Evaluates name constraints as OpenSSL does (RFC 5280 §4.2.1.10).
//!
//! A CA's name constraints list the subtrees in which it may or may not issue names. A *subtree*
//! consists of all names at or under a *base* name, such as the hosts of a domain.
//!
//! A trusted CA can itself have trusted issuers, whose constraints also apply to a peer. rustls is
//! not used to check them, because it refuses every name that is subject to a constraint on
//! directory names, email addresses or URIs.

use x509_cert::der::oid::db::rfc3280::EMAIL_ADDRESS;
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::oid::db::rfc5280::ID_CE_SUBJECT_ALT_NAME;

use crate::summary::{CertificateSummary, Element, parse_elements, parse_sequence};

/// The DER tag of `permittedSubtrees`. The only other list is `excludedSubtrees`.
const PERMITTED_TAG: u8 = 0xa0;
const BMP_STRING_TAG: u8 = 0x1e;

// The tags of `GeneralName`.
const OTHER_NAME: u8 = 0xa0;
const EMAIL: u8 = 0x81;
const DNS: u8 = 0x82;
const DIRECTORY: u8 = 0xa4;
const URI: u8 = 0x86;
const IP: u8 = 0x87;

/// The maximum number of comparisons of a certificate's names with one list of subtrees.
const COMPARISONS_MAX: usize = 1 << 20;

/// The type of an attribute, and its value without insignificant spaces and in lower case.
type Attribute<'a> = (&'a [u8], String);

/// The position of a certificate in a peer's chain.
#[derive(Clone, Copy)]
pub(crate) enum Role {
    /// The peer's own certificate.
    Leaf,
    Intermediate,
}

/// Whether a CA's encoded `constraints` allow all names of the certificate `issued`.
pub(crate) fn permits_names(constraints: &[u8], issued: &CertificateSummary, role: Role) -> bool {
    evaluate(constraints, issued, role).unwrap_or(false)
}

/// Returns whether all names are allowed, or `None` if a name is malformed or unsupported, or there
/// are too many to compare.
fn evaluate(constraints: &[u8], issued: &CertificateSummary, role: Role) -> Option<bool> {
    let subject = parse_distinguished_name(&issued.subject)?.concat();
    let names = constrained_names(issued, &subject, role)?;

    // The extension has a list of permitted subtrees, a list of excluded ones, or both.
    for list in parse_sequence(constraints)? {
        let bases: Vec<_> = parse_elements(list.content)?
            .iter()
            .map(|subtree| parse_elements(subtree.content)?.first().copied())
            .collect::<Option<_>>()?;
        if names.len().saturating_mul(bases.len()) > COMPARISONS_MAX {
            return None;
        }
        for name in &names {
            let results: Vec<_> = bases
                .iter()
                .filter(|base| have_same_type(*name, **base))
                .map(|base| is_within(*name, base.content))
                .collect::<Option<_>>()?;
            // A list restricts only the types of names that it mentions.
            if results.is_empty() {
                continue;
            }
            let is_in_subtree = results.contains(&true);
            let is_allowed = if list.tag == PERMITTED_TAG {
                is_in_subtree
            } else {
                !is_in_subtree
            };
            if !is_allowed {
                return Some(false);
            }
        }
    }
    Some(true)
}

/// The names to which constraints apply: the alternative names, the subject and its email
/// addresses. The common name of a leaf counts as a DNS name if the leaf has no other DNS name.
fn constrained_names<'a>(
    issued: &'a CertificateSummary,
    subject: &'a [Attribute<'a>],
    role: Role,
) -> Option<Vec<Element<'a>>> {
    let mut names = match issued.extension(ID_CE_SUBJECT_ALT_NAME) {
        Some(der) => parse_sequence(der)?,
        None => Vec::new(),
    };
    let uses_common_name = matches!(role, Role::Leaf) && names.iter().all(|name| name.tag != DNS);
    let mut add = |tag, content| names.push(Element { tag, content });
    if !subject.is_empty() {
        add(DIRECTORY, issued.subject.as_slice());
    }
    for (id, value) in subject {
        if *id == EMAIL_ADDRESS.as_bytes() {
            add(EMAIL, value.as_bytes());
        } else if *id == COMMON_NAME.as_bytes() && uses_common_name && is_domain(value) {
            add(DNS, value.as_bytes());
        }
    }
    Some(names)
}

fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    text.contains('.') && text.split('.').all(is_label)
}

/// Whether a name and a subtree have the same type. For `otherName`, that includes the OID.
fn have_same_type<'a>(name: Element<'a>, base: Element<'a>) -> bool {
    let id = |other: Element<'a>| Some(parse_elements(other.content)?.first()?.content);
    name.tag == base.tag && (name.tag != OTHER_NAME || id(name) == id(base))
}

/// Whether a name is in the subtree `base`. Returns `None` for a malformed or unsupported name.
fn is_within(name: Element<'_>, base: &[u8]) -> Option<bool> {
    match name.tag {
        DIRECTORY => Some(
            parse_distinguished_name(name.content)?.starts_with(&parse_distinguished_name(base)?),
        ),
        IP => {
            // The base is a network address followed by a mask of the same length.
            let (network, mask) = base.split_at(base.len() / 2);
            let differences = name.content.iter().zip(network).map(|(a, b)| a ^ b);
            Some(
                name.content.len() == network.len()
                    && differences.zip(mask).all(|(bits, mask)| bits & mask == 0),
            )
        }
        tag => is_text_within(
            tag,
            str::from_utf8(name.content).ok()?,
            str::from_utf8(base).ok()?,
        ),
    }
}

/// Whether a DNS name, email address or URI is in the subtree `base`. A base with a leading dot
/// matches only subdomains. Returns `None` for a malformed name or another type.
fn is_text_within(tag: u8, name: &str, base: &str) -> Option<bool> {
    let name = name.to_ascii_lowercase();
    let base = base.to_ascii_lowercase();
    let host = match tag {
        DNS if base.is_empty() || name.ends_with(&format!(".{base}")) => return Some(true),
        DNS => name.as_str(),
        EMAIL if base.starts_with('@') => return Some(name.ends_with(&base)),
        EMAIL if base.contains('@') => return Some(name == base),
        EMAIL => {
            let (_, domain) = name.rsplit_once('@')?;
            domain
        }
        URI => {
            let (_, after_scheme) = name.split_once("://")?;
            let authority = after_scheme.split(['/', '?', '#']).next()?;
            let host_and_port = authority.rsplit('@').next()?;
            host_and_port.split(':').next()?
        }
        _ => return None,
    };
    let is_subdomain = base.starts_with('.') && host.ends_with(&base);
    Some(host == base || is_subdomain)
}

/// Splits a distinguished name into its parts, each with its sorted attributes.
fn parse_distinguished_name(der: &[u8]) -> Option<Vec<Vec<Attribute<'_>>>> {
    let mut parts = Vec::new();
    for set in parse_sequence(der)? {
        let mut attributes = Vec::new();
        for attribute in parse_elements(set.content)? {
            let fields = parse_elements(attribute.content)?;
            attributes.push((fields.first()?.content, normalized(*fields.get(1)?)));
        }
        attributes.sort_unstable();
        parts.push(attributes);
    }
    Some(parts)
}

/// Decodes a string for comparison: in lower case, and without insignificant spaces.
fn normalized(value: Element<'_>) -> String {
    let text = if value.tag == BMP_STRING_TAG {
        let (pairs, _) = value.content.as_chunks::<2>();
        let units: Vec<_> = pairs.iter().map(|pair| u16::from_be_bytes(*pair)).collect();
        String::from_utf16_lossy(&units)
    } else {
        // Text that is not valid UTF-8 is assumed to be a `TeletexString`, and is read as Latin-1.
        String::from_utf8(value.content.to_vec())
            .unwrap_or_else(|_| value.content.iter().copied().map(char::from).collect())
    };
    let words: Vec<_> = text.split_ascii_whitespace().collect();
    words.join(" ").to_ascii_lowercase()
}
