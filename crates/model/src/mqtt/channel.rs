//! Converts between Redis channel names, which are any bytes, and MQTT topic names.
//!
//! A byte that a topic name cannot contain is *escaped*: it becomes the private-use character
//! U+F000 plus its value. There are three special cases:
//!
//! - If a channel name already contains one of these private-use characters, the bytes of that
//!   character are escaped, so that it is not mistaken for an escape.
//! - The `$` of a leading `$share/` is escaped, because the prefix denotes a shared subscription.
//! - The empty channel name becomes U+F100, because a topic name cannot be empty.
//!
//! Permissions are checked on topic names. The conversion therefore never gives two channels the
//! same topic name, and never adds or removes the level separator `/`.

use std::borrow::Cow;

const ESCAPE_FIRST: u32 = 0xF000;
const EMPTY_CHANNEL: char = '\u{F100}';

/// The first byte of every escape character in UTF-8.
const ESCAPE_LEAD_BYTE: u8 = 0xEF;

/// Returns the topic name of a channel.
pub fn channel_to_topic(channel: &[u8]) -> Cow<'_, [u8]> {
    let is_plain = |byte: &u8| matches!(byte, b' '..=b'~') && !matches!(byte, b'+' | b'#');
    let is_shared = channel.starts_with(b"$share/");
    if channel.is_empty() {
        return EMPTY_CHANNEL.to_string().into_bytes().into();
    }
    if !is_shared && channel.iter().all(is_plain) {
        return channel.into();
    }

    let escape = |byte: u8| char::from_u32(ESCAPE_FIRST + u32::from(byte));
    let mut topic = String::with_capacity(channel.len() + 8);
    for chunk in channel.utf8_chunks() {
        for character in chunk.valid().chars() {
            let starts_share_prefix = is_shared && topic.is_empty();
            if needs_escape(character) || starts_share_prefix {
                let mut buffer = [0; 4];
                let utf8 = character.encode_utf8(&mut buffer);
                topic.extend(utf8.bytes().filter_map(escape));
            } else {
                topic.push(character);
            }
        }
        topic.extend(chunk.invalid().iter().copied().filter_map(escape));
    }
    topic.into_bytes().into()
}

/// Returns the channel name for a topic name. A topic that [`channel_to_topic`] cannot produce is
/// returned unchanged.
pub fn topic_to_channel(topic: &[u8]) -> Cow<'_, [u8]> {
    if !topic.contains(&ESCAPE_LEAD_BYTE) {
        return topic.into();
    }
    let Ok(text) = str::from_utf8(topic) else {
        return topic.into();
    };
    let mut channel = Vec::with_capacity(topic.len());
    for character in text.chars().filter(|character| *character != EMPTY_CHANNEL) {
        let escaped_byte = u8::try_from(u32::from(character).wrapping_sub(ESCAPE_FIRST));
        match escaped_byte {
            Ok(byte) => channel.push(byte),
            Err(_) => channel.extend(character.encode_utf8(&mut [0; 4]).bytes()),
        }
    }
    // Accept only the canonical escapes. Otherwise an MQTT client could escape `/` or a letter, and
    // so publish to a channel for which it has no permission.
    if channel_to_topic(&channel) == topic {
        channel.into()
    } else {
        topic.into()
    }
}

/// Whether the character is a wildcard, is one that MQTT 5.0 §1.5.4 lets clients refuse, or is
/// used for escapes.
fn needs_escape(character: char) -> bool {
    matches!(character, '+' | '#' | '\u{F000}'..=EMPTY_CHANNEL)
        || character.is_control()
        || is_noncharacter(character)
}

/// Unicode's noncharacters are U+FDD0 to U+FDEF and the last two code points of each plane.
fn is_noncharacter(character: char) -> bool {
    matches!(character, '\u{FDD0}'..='\u{FDEF}') || u32::from(character) & 0xFFFE == 0xFFFE
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn channel() -> impl Strategy<Value = Vec<u8>> {
        let parts = [
            "a", "/", "#", "+", "$share/", "é", "\0", "\u{F023}", "\u{F100}", "\u{FFFF}",
        ];
        let part = prop_oneof![
            prop::sample::select(parts.to_vec()).prop_map(|part| part.as_bytes().to_vec()),
            any::<u8>().prop_map(|byte| vec![byte]),
        ];
        prop::collection::vec(part, 0..6).prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn every_channel_has_its_own_valid_topic_with_the_same_levels(channel in channel()) {
            let topic = channel_to_topic(&channel);
            let text = str::from_utf8(&topic).unwrap();
            prop_assert!(!text.is_empty() && !text.starts_with("$share/"));
            prop_assert!(!text.contains(['+', '#']) && !text.contains(char::is_control));
            prop_assert_eq!(text.split('/').count(), channel.split(|byte| *byte == b'/').count());
            prop_assert_eq!(&*topic_to_channel(&topic), channel.as_slice());
        }
    }

    #[test]
    fn other_names_are_unchanged() {
        for name in ["a/b", "é/%23", "$SYS/x"] {
            assert_eq!(channel_to_topic(name.as_bytes()), name.as_bytes());
        }
        for topic in ["a\u{F02F}b", "\u{F061}", "a\u{F100}", "\u{F024}SYS/x"] {
            assert_eq!(topic_to_channel(topic.as_bytes()), topic.as_bytes());
        }
    }
}
