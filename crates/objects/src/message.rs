//! Removes secrets from the message in a store's error document.
//!
//! A store may repeat the request in its message, with the signature and the session token.

const CHARACTERS_MAX: usize = 300;
/// A longer run of letters and digits is taken for a signature or a key.
const RUN_BYTES_MAX: usize = 31;
/// A run of this length that occurs in a secret is taken for a part of it.
const FRAGMENT_BYTES_MIN: usize = 12;

/// Returns the start of `message` on one line, without the words that could reveal a secret.
pub(crate) fn redact(message: &str, secrets: &[&str]) -> String {
    let message = message.replace(|c: char| c.is_control() && !c.is_whitespace(), "");
    let message = secrets
        .iter()
        .filter(|secret| !secret.is_empty())
        .fold(message, |message, secret| message.replace(secret, "***"));
    let words: Vec<_> = message
        .split_whitespace()
        .take(CHARACTERS_MAX)
        .map(|word| if is_safe(word, secrets) { word } else { "***" })
        .collect();
    let text = words.join(" ");
    text.trim_end_matches('.')
        .chars()
        .take(CHARACTERS_MAX)
        .collect()
}

fn is_safe(word: &str, secrets: &[&str]) -> bool {
    let is_from_url = word.contains('=') || word.trim_end_matches('%').contains('%');
    let is_secret = |run: &str| {
        run.len() > RUN_BYTES_MAX
            || (run.len() >= FRAGMENT_BYTES_MIN
                && secrets.iter().any(|secret| secret.contains(run)))
    };
    !is_from_url
        && !word
            .split(|c: char| !c.is_ascii_alphanumeric())
            .any(is_secret)
}
