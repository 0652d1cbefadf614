//! UTF-8 strings (§1.5.4).

use super::violation::Rule;

/// The characters that are rejected in well-formed UTF-8. U+0000 is always rejected (MQTT-1.5.4-2),
/// and U+FEFF never is (MQTT-1.5.4-3).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum TextPolicy {
    /// Also reject control characters and non-characters. The standard discourages them (§1.5.4),
    /// and many receivers disconnect on them.
    #[default]
    Plain,
    /// Reject only U+0000.
    Any,
}

/// Whether all bytes are U+0020 to U+007E, other than `+` and `#`. Such text is valid under any
/// policy and in any topic name. Checks eight bytes at a time, so most topics take two or three
/// steps.
#[inline]
pub(super) fn is_plain_ascii(bytes: &[u8]) -> bool {
    let Some(last) = bytes.last_chunk::<8>() else {
        return special_byte_flags(pack_short_input(bytes)) & HIGH_BITS == 0;
    };
    // The last eight bytes cover whatever the loop leaves over. The overlap does no harm.
    let mut special = special_byte_flags(u64::from_le_bytes(*last));
    let mut rest = bytes;
    while let Some((word, remainder)) = rest.split_first_chunk::<8>() {
        special |= special_byte_flags(u64::from_le_bytes(*word));
        rest = remainder;
    }
    special & HIGH_BITS == 0
}

/// Packs fewer than eight bytes into a word. The rest of the word repeats input bytes or holds the
/// letter `a`, so it cannot change the result of the check.
#[inline]
fn pack_short_input(bytes: &[u8]) -> u64 {
    if let (Some(first), Some(last)) = (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        return u64::from(u32::from_le_bytes(*first)) << 32 | u64::from(u32::from_le_bytes(*last));
    }
    let byte_at = |index: usize| u64::from(bytes.get(index).copied().unwrap_or(b'a'));
    FILLER << 24 | byte_at(0) << 16 | byte_at(1) << 8 | byte_at(2)
}

/// Tests the eight bytes of `word` at once. The result has one of the [`HIGH_BITS`] set if any byte
/// is *special*, which means that it is a wildcard or is not printable ASCII.
#[inline]
fn special_byte_flags(word: u64) -> u64 {
    let non_ascii = word;
    // Subtracting 0x20 from a lower byte wraps around, which sets its high bit.
    let control = word.wrapping_sub(0x20 * ONES);
    // Adding 1 turns DEL (0x7F) into 0x80.
    let delete = word.wrapping_add(ONES);
    // The mask 0xF7 turns `+` (0x2B) into `#` (0x23). The XOR turns `#` into 0, which wraps around
    // when 1 is subtracted.
    let wildcard = ((word & (0xF7 * ONES)) ^ (0x23 * ONES)).wrapping_sub(ONES);
    non_ascii | control | delete | wildcard
}

/// The maximum string length, which a two-byte length prefix allows (§1.5.4).
pub(super) const TEXT_BYTES_MAX: usize = 65_535;

/// A word with 1 in every byte. Multiplying it by a byte value repeats that value eight times.
const ONES: u64 = 0x0101_0101_0101_0101;
const HIGH_BITS: u64 = 0x80 * ONES;
/// A word filled with the letter `a`.
const FILLER: u64 = 0x61 * ONES;

/// Validates a UTF-8 string.
///
/// # Errors
/// The string is ill-formed (MQTT-1.5.4-1), contains U+0000 (MQTT-1.5.4-2) or violates the policy.
#[inline]
pub(super) fn check_text(bytes: &[u8], policy: TextPolicy) -> Result<(), Rule> {
    if is_plain_ascii(bytes) {
        return Ok(());
    }
    check_text_slow(bytes, policy)
}

#[cold]
pub(super) fn check_text_slow(bytes: &[u8], policy: TextPolicy) -> Result<(), Rule> {
    let text = str::from_utf8(bytes).map_err(|_| Rule::TextIllFormed)?;
    for character in text.chars() {
        if character == '\0' {
            return Err(Rule::TextWithNul);
        }
        if policy == TextPolicy::Plain && !menzil_core::is_plain_character(character) {
            return Err(Rule::TextNotPlain);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn reference_is_simple(bytes: &[u8]) -> bool {
        bytes
            .iter()
            .all(|byte| (0x20..=0x7E).contains(byte) && !b"+#".contains(byte))
    }

    proptest! {
        #[test]
        fn word_check_matches_the_reference_check(bytes in "[ -~é]{0,40}") {
            prop_assert_eq!(is_plain_ascii(bytes.as_bytes()), reference_is_simple(bytes.as_bytes()));
        }
    }

    #[test]
    fn every_byte_is_checked_at_every_position() {
        for filler in *b" x~" {
            for (length, byte) in (1..20).flat_map(|length| (0..=u8::MAX).map(move |b| (length, b)))
            {
                for target in 0..length {
                    let mut bytes = vec![filler; length];
                    bytes[target] = byte;
                    assert_eq!(
                        is_plain_ascii(&bytes),
                        reference_is_simple(&bytes),
                        "{byte} at {target} of {length}"
                    );
                }
            }
        }
    }

    #[test]
    fn policy_affects_only_discouraged_characters() {
        let both = |bytes: &[u8]| {
            [TextPolicy::Plain, TextPolicy::Any].map(|policy| check_text(bytes, policy).err())
        };
        assert_eq!(both("a\u{FEFF}é𪛔".as_bytes()), [None, None]);
        assert_eq!(both(b"a\0b"), [Some(Rule::TextWithNul); 2]);
        for ill in [
            &b"\xED\xA0\x80"[..],
            b"\xC0\x80",
            b"\xF4\x90\x80\x80",
            b"\xC3",
            b"\xFF",
        ] {
            assert_eq!(both(ill), [Some(Rule::TextIllFormed); 2], "{ill:x?}");
        }
        for special in [
            "\u{1}",
            "\u{1F}",
            "\u{7F}",
            "\u{9F}",
            "\u{FFFF}",
            "\u{FDD0}",
            "\u{1FFFE}",
        ] {
            assert_eq!(
                both(special.as_bytes()),
                [Some(Rule::TextNotPlain), None],
                "{special:?}"
            );
        }
    }
}
