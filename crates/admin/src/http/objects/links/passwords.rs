//! Hides the passwords in the URIs of a shovel's or upstream's definition, and restores them after
//! an edit. The path, query, header values and signing secret of an HTTP destination count as
//! passwords.

use menzil_base::{is_http_url, mask_http_url};
use serde_json::Value;

const MASK: &str = "***";
const MASKED_LOGIN: &str = ":***@";
const MASKED_PARAMETER: &str = "password=***";

/// Replaces the passwords in all URIs with `***`. With the password of another user's link, a
/// policymaker could log in with that link's rights.
pub(crate) fn mask(value: &mut Value) {
    match value {
        Value::String(text) => *text = masked(text),
        Value::Array(items) => items.iter_mut().for_each(mask),
        Value::Object(fields) => {
            for (key, value) in fields {
                mask_http_key(key, value);
                mask(value);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Masks the value of a key if it belongs to an HTTP destination. An import also stores invalid
/// definitions, so this accepts any type of value, and the spelling of the settings.
fn mask_http_key(key: &str, value: &mut Value) {
    match (key.replace('_', "-").as_str(), value) {
        (_, Value::Null) => {}
        ("dest-headers", Value::Object(headers)) => {
            headers.values_mut().for_each(|value| *value = MASK.into());
        }
        ("dest-headers" | "dest-signature-secret", value) => *value = MASK.into(),
        ("dest-uri", Value::Array(urls)) => {
            for url in urls {
                mask_http_key(key, url);
            }
        }
        ("dest-uri", Value::String(url)) if is_http_url(url) => *url = mask_http_url(url),
        _ => {}
    }
}

fn masked(text: &str) -> String {
    // The masking function is made for URIs within other text, so quotes mark where this one ends.
    let masked = menzil_base::mask_uri_passwords(&format!("\"{text}\""));
    let unquoted = masked.get(1..masked.len() - 1);
    unquoted.unwrap_or_default().to_owned()
}

pub(super) fn has_placeholder(value: &Value) -> bool {
    let text = value.to_string();
    let key_contains = |key: &str, mask: &str| {
        value
            .get(key)
            .is_some_and(|value| value.to_string().contains(mask))
    };
    text.contains(MASKED_LOGIN)
        || text.contains(MASKED_PARAMETER)
        || (key_contains("dest-uri", "/***\"") && !key_contains("dest-uri", "\"amqp"))
        || key_contains("dest-headers", "\"***\"")
        || key_contains("dest-signature-secret", "\"***\"")
}

/// Replaces the placeholders in the value of a key with what they stand for in the `stored` value.
/// The caller must be allowed to read that.
pub(super) fn restore(key: &str, value: &mut Value, stored: &Value) {
    let mut shown = stored.clone();
    mask_http_key(key, &mut shown);
    if *value == shown {
        value.clone_from(stored);
    } else if let ("dest-headers", Value::Object(headers)) = (key, &mut *value) {
        for (name, value) in headers {
            if let Some(old) = stored.get(name)
                && *value == MASK
            {
                value.clone_from(old);
            }
        }
    } else {
        restore_uris(value, stored);
    }
}

/// Replaces the placeholders in a URI, or a list of them, with the passwords of the `stored` value.
/// Each URI is paired with the stored URI that is equal once masked, or else with the one at its
/// position if both lists have the same length.
fn restore_uris(value: &mut Value, stored: &Value) {
    let stored = stored
        .as_array()
        .map_or_else(|| std::slice::from_ref(stored), Vec::as_slice);
    let uris = match value {
        Value::Array(items) => items.as_mut_slice(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Object(_) => {
            std::slice::from_mut(value)
        }
    };
    let has_same_length = uris.len() == stored.len();
    for (index, uri) in uris.iter_mut().enumerate() {
        let Value::String(uri) = uri else { continue };
        let stored_at_index = if has_same_length {
            stored.get(index).and_then(Value::as_str)
        } else {
            None
        };
        let mut candidates = stored_at_index
            .into_iter()
            .chain(stored.iter().filter_map(Value::as_str));
        if let Some(unchanged) = candidates.find(|old| masked(old) == *uri) {
            unchanged.clone_into(uri);
        } else if let Some(old) = stored_at_index {
            *uri = with_passwords_of(uri, old);
        }
    }
}

/// Replaces the placeholders in `uri` with the `password` parameter and the user's password from
/// the URI `old`.
fn with_passwords_of(uri: &str, old: &str) -> String {
    let (login, rest) = old.rsplit_once('@').unwrap_or(("", old));
    let mut uri = uri.to_owned();
    let mut parameters = rest.split(['?', '&']);
    if let Some(password_parameter) =
        parameters.find(|parameter| parameter.starts_with("password="))
    {
        uri = uri.replacen(MASKED_PARAMETER, password_parameter, 1);
    }
    let login = login.split_once("://").map(|(_, login)| login);
    if let Some((_, password)) = login.and_then(|login| login.split_once(':')) {
        uri = uri.replacen(MASKED_LOGIN, &format!(":{password}@"), 1);
    }
    uri
}
