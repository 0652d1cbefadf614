//! Server-generated names, such as those of queues and consumer tags.

use menzil_model::Name;

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// Returns `prefix` followed by 128 random bits, encoded as 22 URL-safe characters.
pub(crate) fn generated_name(prefix: impl AsRef<[u8]>, entropy: u128) -> Name {
    let mut name = prefix.as_ref().to_vec();
    // Each character encodes 6 bits.
    for position in 0..22 {
        let digit = usize::try_from((entropy >> (6 * position)) & 63).unwrap_or_default();
        name.extend(ALPHABET.get(digit));
    }
    Name::truncated_from(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_match_rabbitmq_format_and_use_all_entropy() {
        let name = generated_name("amq.gen-", u128::MAX);
        assert_eq!(name.to_string(), "amq.gen-_____________________D");
        assert_ne!(
            generated_name("amq.gen-", 1),
            generated_name("amq.gen-", 1 << 127)
        );
    }
}
