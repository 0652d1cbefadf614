//! Policy validation errors, in RabbitMQ's wording and in plain English.

use menzil_model::{Escaped, Value};

use super::keys::{KEYS, PolicyKey};
use crate::arguments::{ErlangTerm, display_value};

/// An error in one field of a policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PolicyError {
    /// RabbitMQ's wording, for compatible files and protocols.
    pub text: String,
    /// A plain description of the invalid value and of what is expected.
    pub plain: String,
}

impl PolicyError {
    pub(super) fn new(text: impl Into<String>, plain: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            plain: plain.into(),
        }
    }

    /// Returns the error for an invalid value of `key`.
    pub(super) fn invalid_value(key: &PolicyKey, value: Value<'_>) -> Self {
        let plain = format!(
            "{} must be {}, got {}",
            key.name,
            key.expected,
            describe_value(value)
        );
        // RabbitMQ has no wording for Menzil's own keys.
        if key.rabbitmq_error.is_empty() {
            return Self::new(plain.clone(), plain);
        }
        Self::new(
            format!("{} {}", ErlangTerm(value), key.rabbitmq_error),
            plain,
        )
    }

    /// Returns the error for keys that this kind of policy does not accept.
    pub(super) fn unknown_keys(fields: &[&(&[u8], Value<'_>)], is_operator: bool) -> Self {
        let terms: Vec<String> = fields
            .iter()
            .map(|(name, value)| {
                let name = Value::LongString(name);
                format!("{{{},{}}}", ErlangTerm(name), ErlangTerm(*value))
            })
            .collect();
        let plain: Vec<String> = fields
            .iter()
            .map(|(name, _)| unknown_key_message(name, is_operator))
            .collect();
        Self::new(
            format!("[{}] are not recognised policy settings", terms.join(",")),
            plain.join("; "),
        )
    }
}

/// Formats a value for an error message, in JSON terms.
pub(super) fn describe_value(value: Value<'_>) -> String {
    if matches!(value, Value::Table(_)) {
        return "an object".to_owned();
    }
    if matches!(value, Value::Array(_)) {
        return "a list".to_owned();
    }
    if matches!(value, Value::Void) {
        return "null".to_owned();
    }
    display_value(value)
}

fn unknown_key_message(name: &[u8], is_operator: bool) -> String {
    let shown = Escaped(name);
    if is_operator && PolicyKey::find_by_name(name).is_some() {
        return format!(
            "{shown} is not allowed in an operator policy: set it in a policy without --operator"
        );
    }
    // The user may have written the queue argument instead of the policy key.
    let suggestion = name
        .strip_prefix(b"x-")
        .and_then(PolicyKey::find_by_name)
        .or_else(|| {
            KEYS.iter()
                .find(|key| is_typo_of(key.name.as_bytes(), name))
        });
    match suggestion {
        Some(key) => format!("unknown policy key {shown}: did you mean {}?", key.name),
        None => format!(
            "unknown policy key {shown}: docs/reference/arguments.md lists the keys, such as \
             max-length, message-ttl, overflow and dead-letter-exchange"
        ),
    }
}

/// Whether `name` differs from `key` by at most one inserted, deleted, replaced or transposed
/// letter. Case is ignored, and underscores count as hyphens.
fn is_typo_of(key: &[u8], name: &[u8]) -> bool {
    let normalize = |byte: &u8| match byte {
        b'_' => b'-',
        other => other.to_ascii_lowercase(),
    };
    let key: Vec<u8> = key.to_vec();
    let name: Vec<u8> = name.iter().take(NAME_MAX).map(normalize).collect();
    // Remove the common prefix and the common suffix, which leaves the parts that differ.
    let prefix_length = key.iter().zip(&name).take_while(|(a, b)| a == b).count();
    let key = key.get(prefix_length..).unwrap_or_default();
    let name = name.get(prefix_length..).unwrap_or_default();
    let suffix_length = key
        .iter()
        .rev()
        .zip(name.iter().rev())
        .take_while(|(a, b)| a == b)
        .count();
    let key = key.get(..key.len() - suffix_length).unwrap_or_default();
    let name = name.get(..name.len() - suffix_length).unwrap_or_default();
    match (key, name) {
        // Two letters are transposed.
        ([a, b], [c, d]) => (a, b) == (d, c),
        (key, name) => key.len() <= 1 && name.len() <= 1,
    }
}

/// Maximum number of bytes of an unknown key that are compared to find a typo. Every valid key is
/// shorter.
const NAME_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelled_key_gets_a_suggestion() {
        for (name, suggestion) in [
            ("max-lenght", "max-length"),
            ("max-length", "max-length"),
            ("max_length", "max-length"),
            ("Message-TTL", "message-ttl"),
            ("message-tl", "message-ttl"),
            ("overfloww", "overflow"),
            ("x-overflow", "overflow"),
        ] {
            let error = unknown_key_message(name.as_bytes(), false);
            assert!(
                error.ends_with(&format!(": did you mean {suggestion}?")),
                "{error}"
            );
        }
        for name in ["mirroring", "", "x-", "length"] {
            let error = unknown_key_message(name.as_bytes(), false);
            assert!(error.contains("docs/reference/arguments.md"), "{error}");
        }
        assert_eq!(
            unknown_key_message(b"dead-letter-exchange", true),
            "dead-letter-exchange is not allowed in an operator policy: set it in a policy without \
             --operator"
        );
    }
}
