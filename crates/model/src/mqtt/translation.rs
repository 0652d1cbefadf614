//! Translation between topics and routing keys.
//!
//! An MQTT topic level may contain `.` and `*`, which are special in AMQP routing keys. A word of a
//! routing key may contain `/`, `+` and `#`, which are special in topics. Such a character is
//! escaped as `%` and two hexadecimal digits. In text that already looks like an escape, the `%` is
//! itself escaped as `%25`, so that `%2E` becomes `%252E`. This makes the translation reversible in
//! both directions.

use std::borrow::Cow;

use crate::Name;

/// How topics are translated to routing keys and back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Translation {
    /// Separators are translated, and special characters are percent-escaped.
    #[default]
    Reversible,
    /// As in RabbitMQ: `/` is swapped with `.`, and `+` with `*`.
    Plain,
    /// As `Plain`, but the dot of a Sparkplug namespace such as `spBv1.0` is `___` in a key.
    Sparkplug,
}

/// A character that must be escaped, and its hexadecimal digits.
type Escape = (u8, [u8; 2]);

/// Characters of a topic level that are escaped in a routing key.
const KEY_ESCAPES: [Escape; 2] = [(b'.', *b"2E"), (b'*', *b"2A")];

/// Characters of a routing key's word that are escaped in a topic.
const TOPIC_ESCAPES: [Escape; 3] = [(b'/', *b"2F"), (b'+', *b"2B"), (b'#', *b"23")];

/// The separator and the escapes of topics or of routing keys.
struct Syntax {
    separator: u8,
    escapes: &'static [Escape],
    /// How the dot in a Sparkplug namespace such as `spBv1.0` is written.
    sparkplug_dot: &'static [u8],
}

const TOPIC_SYNTAX: Syntax = Syntax {
    separator: b'/',
    escapes: &TOPIC_ESCAPES,
    sparkplug_dot: b".",
};
const KEY_SYNTAX: Syntax = Syntax {
    separator: b'.',
    escapes: &KEY_ESCAPES,
    sparkplug_dot: b"___",
};

impl Translation {
    /// Appends the routing key for a topic name, or the binding key for a topic filter. Unlike
    /// [`Self::key_of`], it does not limit the length of the key.
    pub fn write_key(self, text: &[u8], out: &mut Vec<u8>) {
        if self == Self::Plain {
            out.extend(text.iter().copied().map(swap_special_character));
            return;
        }
        if self == Self::Sparkplug {
            out.extend(translate_sparkplug(text, &TOPIC_SYNTAX, &KEY_SYNTAX));
            return;
        }
        for level in text.split(|byte| *byte == b'/') {
            match level {
                b"+" => out.push(b'*'),
                _ => escape(&unescape(level, &TOPIC_ESCAPES), &KEY_ESCAPES, out),
            }
            out.push(b'.');
        }
        // Remove the separator after the last level.
        out.pop();
    }

    /// Returns the routing key of a topic; `None` if it would exceed 255 bytes.
    pub fn key_of(self, topic: &[u8]) -> Option<Cow<'_, [u8]>> {
        let is_ordinary = |byte: &u8| !matches!(byte, b'/' | b'.' | b'*' | b'+' | b'%');
        let key = match self {
            _ if topic.iter().all(is_ordinary) => Cow::Borrowed(topic),
            Self::Reversible => Cow::Owned(translate(topic, &TOPIC_SYNTAX, &KEY_SYNTAX)),
            Self::Plain => Cow::Owned(topic.iter().copied().map(swap_special_character).collect()),
            Self::Sparkplug => Cow::Owned(translate_sparkplug(topic, &TOPIC_SYNTAX, &KEY_SYNTAX)),
        };
        (key.len() <= Name::BYTES_MAX).then_some(key)
    }

    /// Returns the topic of a routing key; `None` if the result is not a valid topic name
    /// (MQTT-1.5.4-1, MQTT-1.5.4-2, MQTT-4.7.3-1).
    pub fn topic_of(self, key: &[u8]) -> Option<Cow<'_, [u8]>> {
        let is_ordinary = |byte: &u8| !matches!(byte, b'/' | b'.' | b'*' | b'+' | b'#' | b'%' | 0);
        let topic = match self {
            _ if key.iter().all(is_ordinary) => Cow::Borrowed(key),
            Self::Reversible => Cow::Owned(translate(key, &KEY_SYNTAX, &TOPIC_SYNTAX)),
            Self::Plain => Cow::Owned(key.iter().copied().map(swap_special_character).collect()),
            Self::Sparkplug => Cow::Owned(translate_sparkplug(key, &KEY_SYNTAX, &TOPIC_SYNTAX)),
        };
        let is_topic = !topic.is_empty()
            && !topic.iter().any(|byte| matches!(byte, 0 | b'+' | b'#'))
            && std::str::from_utf8(&topic).is_ok();
        is_topic.then_some(topic)
    }
}

fn swap_special_character(byte: u8) -> u8 {
    match byte {
        b'/' => b'.',
        b'.' => b'/',
        b'+' => b'*',
        b'*' => b'+',
        other => other,
    }
}

/// Swaps separators and wildcards, and translates the dot of a leading Sparkplug namespace.
#[inline(never)]
fn translate_sparkplug(text: &[u8], from: &Syntax, to: &Syntax) -> Vec<u8> {
    let Some((before_dot, rest)) =
        split_sparkplug_version(text, from.sparkplug_dot, from.separator)
    else {
        return text.iter().copied().map(swap_special_character).collect();
    };
    let namespace = before_dot.iter().chain(to.sparkplug_dot).copied();
    namespace
        .chain(rest.iter().copied().map(swap_special_character))
        .collect()
}

/// Returns the text before and after the `dot` in the version of a leading Sparkplug namespace, or
/// `None` unless the text starts with such a namespace and `separator`.
fn split_sparkplug_version<'a>(
    text: &'a [u8],
    dot: &[u8],
    separator: u8,
) -> Option<(&'a [u8], &'a [u8])> {
    let version = text
        .strip_prefix(b"spAv")
        .or_else(|| text.strip_prefix(b"spBv"))?;
    let after_major = after_digits(version)?;
    let after_dot = after_major.strip_prefix(dot)?;
    if after_digits(after_dot)?.first() != Some(&separator) {
        return None;
    }
    Some((text.strip_suffix(after_major)?, after_dot))
}

/// Returns the text after its leading digits, or `None` if it does not start with a digit.
fn after_digits(text: &[u8]) -> Option<&[u8]> {
    let count = text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    if count == 0 {
        return None;
    }
    text.get(count..)
}

/// Translates text from one separator and set of escapes to another.
fn translate(text: &[u8], from: &Syntax, to: &Syntax) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len() + 8);
    for (number, part) in text.split(|byte| *byte == from.separator).enumerate() {
        if number > 0 {
            out.push(to.separator);
        }
        escape(&unescape(part, from.escapes), to.escapes, &mut out);
    }
    out
}

/// Replaces escape sequences with their characters.
fn unescape<'a>(part: &'a [u8], escapes: &[Escape]) -> Cow<'a, [u8]> {
    if !part.contains(&b'%') {
        return Cow::Borrowed(part);
    }
    let mut out = Vec::with_capacity(part.len());
    let mut rest = part;
    while let Some((&byte, following)) = rest.split_first() {
        rest = following;
        match parse_escape(byte, following, escapes) {
            None => out.push(byte),
            Some(character) => {
                out.push(character);
                // Skip the two hexadecimal digits.
                rest = following.get(2..).unwrap_or_default();
            }
        }
    }
    Cow::Owned(out)
}

/// Escapes the characters in `escapes`, and each `%` that would be mistaken for an escape.
fn escape(part: &[u8], escapes: &[Escape], out: &mut Vec<u8>) {
    let mut rest = part;
    while let Some((&byte, following)) = rest.split_first() {
        rest = following;
        if let Some((_, digits)) = escapes.iter().find(|(character, _)| *character == byte) {
            out.push(b'%');
            out.extend_from_slice(digits);
            continue;
        }
        out.push(byte);
        if parse_escape(byte, following, escapes).is_some() {
            out.extend_from_slice(b"25");
        }
    }
}

/// If an escape begins at `byte`, returns the character that it stands for.
///
/// `%25` stands for `%` only if the result looks like an escape in turn, as in `%252E` and
/// `%25252E`. Elsewhere it is ordinary text.
fn parse_escape(byte: u8, following: &[u8], escapes: &[Escape]) -> Option<u8> {
    if byte != b'%' {
        return None;
    }
    let mut rest = following;
    while let Some(after) = rest.strip_prefix(b"25") {
        rest = after;
    }
    let (character, _) = escapes
        .iter()
        .find(|(_, digits)| rest.starts_with(digits))?;
    if following.starts_with(b"25") {
        Some(b'%')
    } else {
        Some(*character)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key_of(topic: &str) -> Option<String> {
        let key = Translation::Reversible.key_of(topic.as_bytes())?;
        Some(String::from_utf8(key.into_owned()).unwrap())
    }

    fn topic_of(key: &str) -> Option<String> {
        let topic = Translation::Reversible.topic_of(key.as_bytes())?;
        Some(String::from_utf8(topic.into_owned()).unwrap())
    }

    #[test]
    fn levels_become_words_with_special_characters_escaped() {
        for (topic, key) in [
            ("sensor", "sensor"),
            ("a/b//c/", "a.b..c."),
            ("/a", ".a"),
            ("v1.2/x*", "v1%2E2.x%2A"),
            ("50%", "50%"),
            ("%2E", "%252E"),
            ("%252E", "%25252E"),
            ("%25", "%25"),
            ("a%2Fb", "a/b"),
            ("a%252Fb", "a%2Fb"),
            ("%41", "%41"),
        ] {
            assert_eq!(key_of(topic).as_deref(), Some(key), "{topic}");
            assert_eq!(topic_of(key).as_deref(), Some(topic), "{key}");
        }
        assert_eq!(topic_of("a+.#").as_deref(), Some("a%2B/%23"));
    }

    #[test]
    fn untranslatable_names_are_refused() {
        assert_eq!(key_of(&"x".repeat(255)).map(|key| key.len()), Some(255));
        assert_eq!(key_of(&"x".repeat(256)), None);
        assert_eq!(
            key_of(&".".repeat(100)),
            None,
            "escaping makes the key too long"
        );
        assert_eq!(topic_of(""), None);
        assert_eq!(topic_of("a\0b"), None);
        assert_eq!(Translation::Reversible.topic_of(b"\xff"), None);
        assert_eq!(Translation::Plain.topic_of(b"a.*"), None);
    }

    #[test]
    fn plain_translation_matches_rabbitmq() {
        let plain = Translation::Plain;
        assert_eq!(plain.key_of(b"a/b.c").as_deref(), Some(&b"a.b/c"[..]));
        assert_eq!(plain.topic_of(b"a.b/c").as_deref(), Some(&b"a/b.c"[..]));
    }

    fn text(alphabet: &'static [&'static str]) -> impl Strategy<Value = String> {
        prop::collection::vec(prop::sample::select(alphabet), 1..20)
            .prop_map(|parts| parts.concat())
    }

    proptest! {
        #[test]
        fn topics_round_trip(topic in text(&["a", "/", ".", "*", "%", "2", "5", "25", "2E", "F", "23", "%2E"])) {
            if let Some(key) = key_of(&topic) {
                prop_assert_eq!(topic_of(&key), Some(topic));
            }
        }

        #[test]
        fn keys_without_wildcards_round_trip(key in text(&["a", "/", ".", "#", "+", "%", "2", "5", "25", "2E", "F", "23", "%2F"])) {
            let topic = topic_of(&key).unwrap();
            let back = Translation::Reversible.key_of(topic.as_bytes());
            if let Some(back) = back {
                prop_assert_eq!(back.as_ref(), key.as_bytes());
            }
        }
    }
}
