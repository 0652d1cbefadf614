//! Reads the flat XML documents of S3 and STS, in which the elements of interest have no
//! attributes and do not contain elements of the same name.

/// The contents of each element with that name, still escaped.
pub(crate) fn elements<'a>(document: &'a str, name: &str) -> Vec<&'a str> {
    let open = format!("<{name}>");
    let close = format!("</{name}>");
    document
        .split(&open)
        .skip(1)
        .filter_map(|part| Some(part.split_once(&close)?.0))
        .collect()
}

/// Returns the text of the first element called `name`, with entities such as `&amp;` decoded.
/// Returns `None` if the element is missing or has an invalid entity.
pub(crate) fn text(document: &str, name: &str) -> Option<String> {
    let mut parts = elements(document, name).first().copied()?.split('&');
    let mut text = parts.next()?.to_owned();
    for part in parts {
        let (entity, rest) = part.split_once(';')?;
        text.push(decode_entity(entity)?);
        text.push_str(rest);
    }
    Some(text)
}

pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
}

/// The name of the root element, or an empty string if the text does not start like XML.
pub(crate) fn root(document: &str) -> &str {
    let document = document.trim_start();
    let rest = match document.strip_prefix("<?xml") {
        Some(rest) => rest.split_once("?>").unwrap_or_default().1,
        None => document,
    };
    let tag = rest.trim_start().strip_prefix('<').unwrap_or_default();
    tag.split(['>', '/', ' ', '\r', '\n'])
        .next()
        .unwrap_or_default()
}

/// Whether the document reaches the end of its root element.
pub(crate) fn is_complete(document: &str) -> bool {
    let document = document.trim_end();
    let is_empty_root = document.ends_with("/>")
        && document.matches('<').count() == 1 + document.matches("<?").count();
    is_empty_root || document.ends_with(&format!("</{}>", root(document)))
}

fn decode_entity(entity: &str) -> Option<char> {
    match entity {
        "amp" => Some('&'),
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        _ => char::from_u32(match entity.strip_prefix("#x") {
            Some(digits) => u32::from_str_radix(digits, 16).ok()?,
            None => entity.strip_prefix('#')?.parse().ok()?,
        }),
    }
}
