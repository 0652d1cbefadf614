//! Hides the passwords in the URIs of a shovel's or upstream's definition, and restores them after
//! an edit.

use serde_json::Value;

const MASKED_LOGIN: &str = ":***@";
const MASKED_PARAMETER: &str = "password=***";

/// Replaces the passwords in all URIs with `***`. With the password of another user's link, a
/// policymaker could log in with that link's rights.
pub(crate) fn mask(value: &mut Value) {
    match value {
        Value::String(text) => *text = masked(text),
        Value::Array(items) => items.iter_mut().for_each(mask),
        Value::Object(fields) => fields.values_mut().for_each(mask),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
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
    text.contains(MASKED_LOGIN) || text.contains(MASKED_PARAMETER)
}

/// Replaces the placeholders in a URI, or a list of them, with the passwords of the `stored` value.
/// Each URI is paired with the stored URI that is equal once masked, or else with the one at its
/// position if both lists have the same length. The caller must be allowed to read those passwords.
pub(super) fn restore(value: &mut Value, stored: &Value) {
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
