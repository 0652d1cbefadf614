//! An MQTT topic filter in an access rule. The filter may have placeholders for a client's
//! identifier and user name, so that one rule can give each client its own topics.
//!
//! Invariant: a client cannot gain access through its choice of name. A name is not substituted if
//! it would add a level or a wildcard, or make the filter start with `$` like the broker's own
//! topics. A substituted name is not scanned for placeholders.

use bytes::Bytes;

/// A topic filter that may contain placeholders.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// Each placeholder, with the literal text that precedes it.
    placeholders: Vec<(String, Placeholder)>,
    /// The literal text after the last placeholder.
    tail: Bytes,
}

#[derive(Clone, Copy, Debug)]
enum Placeholder {
    ClientId,
    User,
}

/// The result of substituting a client's names into a pattern.
#[derive(Debug, PartialEq, Eq)]
pub enum Substitution {
    /// The filter, with every placeholder replaced by the client's name.
    Exact(Bytes),
    /// A name contains `/`, `+` or `#`, or would make the filter start with `$`. That level and the
    /// following ones are replaced by `#`. The result matches too much, so use it only to deny
    /// access.
    Widened(Bytes),
    /// The pattern needs a user name, and the client has none.
    NoUser,
}

impl Pattern {
    /// Parses a filter from Menzil's settings, whose placeholders are `{client_id}` and
    /// `{username}`.
    pub fn from_settings(text: &str) -> Result<Self, String> {
        let pattern = Self::parse(
            text,
            &[
                ("{client_id}", Placeholder::ClientId),
                ("{username}", Placeholder::User),
            ],
        )?;
        // A misspelt placeholder would be taken literally, so a deny rule would have no effect.
        if text.matches('{').count() > pattern.placeholders.len() {
            return Err(format!(
                "{text:?} has a brace that is not part of {{client_id}} or {{username}}"
            ));
        }
        Ok(pattern)
    }

    /// Parses a filter from a mosquitto ACL file, whose placeholders are `%c` and `%u`.
    pub fn from_acl(text: &str) -> Result<Self, String> {
        Self::parse(
            text,
            &[("%c", Placeholder::ClientId), ("%u", Placeholder::User)],
        )
    }

    /// Parses a filter without placeholders.
    pub fn without_placeholders(text: &str) -> Result<Self, String> {
        Self::parse(text, &[])
    }

    /// Parses a filter. `spellings` lists the text that stands for each placeholder.
    fn parse(text: &str, spellings: &[(&str, Placeholder)]) -> Result<Self, String> {
        if text.starts_with("$share/") {
            return Err(format!(
                "{text:?} is a shared subscription: rules apply to topics, so omit $share/NAME/"
            ));
        }
        if !is_topic_filter(text) {
            return Err(format!(
                "{text:?} is not a valid topic filter: + must fill a whole level, and # the whole \
                 last level"
            ));
        }

        let mut placeholders = Vec::new();
        let mut literal = String::new();
        let mut characters = text.chars();
        loop {
            let rest = characters.as_str();
            if let Some((placeholder, after)) = strip_placeholder(rest, spellings) {
                placeholders.push((std::mem::take(&mut literal), placeholder));
                characters = after.chars();
            } else if let Some(character) = characters.next() {
                literal.push(character);
            } else {
                break;
            }
        }
        Ok(Self {
            placeholders,
            tail: Bytes::copy_from_slice(literal.as_bytes()),
        })
    }

    /// Replaces the placeholders by a client's identifier and user name.
    pub fn substitute(&self, client_id: &[u8], user: Option<&[u8]>) -> Substitution {
        if self.placeholders.is_empty() {
            return Substitution::Exact(self.tail.clone());
        }
        let mut filter = Vec::new();
        for (literal, placeholder) in &self.placeholders {
            filter.extend_from_slice(literal.as_bytes());
            let name = match (placeholder, user) {
                (Placeholder::ClientId, _) => client_id,
                (Placeholder::User, Some(user)) => user,
                (Placeholder::User, None) => return Substitution::NoUser,
            };
            let changes_levels = name.iter().any(|byte| b"/+#".contains(byte));
            let makes_dollar_filter = filter.is_empty() && name.starts_with(b"$");
            if changes_levels || makes_dollar_filter {
                let slash = filter.iter().rposition(|byte| *byte == b'/');
                let level_start = slash.map_or(0, |index| index + 1);
                filter.truncate(level_start);
                filter.push(b'#');
                return Substitution::Widened(filter.into());
            }
            filter.extend_from_slice(name);
        }
        filter.extend_from_slice(&self.tail);
        Substitution::Exact(filter.into())
    }
}

/// If `text` starts with a placeholder, returns it and the text after it.
fn strip_placeholder<'a>(
    text: &'a str,
    spellings: &[(&str, Placeholder)],
) -> Option<(Placeholder, &'a str)> {
    for &(spelling, placeholder) in spellings {
        if let Some(after) = text.strip_prefix(spelling) {
            return Some((placeholder, after));
        }
    }
    None
}

/// Whether `text` is a valid topic filter (MQTT 5.0 §4.7) of at most 65,535 levels.
fn is_topic_filter(text: &str) -> bool {
    let has_valid_length = (1..=usize::from(u16::MAX)).contains(&text.len());
    let has_valid_level_count = u16::try_from(text.split('/').count()).is_ok();
    if !has_valid_length || !has_valid_level_count {
        return false;
    }

    // The levels are read from the end, because only the last one may be `#`.
    let mut levels = text.rsplit('/');
    let is_level = |level: &str| level == "+" || !level.contains(['+', '#', '\0']);
    let is_last_valid = levels
        .next()
        .is_some_and(|last| last == "#" || is_level(last));
    is_last_valid && levels.all(is_level)
}

/// Whether `name` contains a character that is a wildcard in an AMQP binding key. These wildcards
/// differ from MQTT's.
pub fn has_wildcard(name: &[u8]) -> bool {
    name.iter().any(|byte| b"#*".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_be_a_valid_topic_filter() {
        for text in ["#", "+", "/", "a//b", "+/a/+/#", "$SYS/#", "a\tb"] {
            assert!(Pattern::without_placeholders(text).is_ok(), "{text:?}");
        }
        let too_long = "a".repeat(65_536);
        for text in ["", "#/", "#/a", "a#", "a/+b", "++", "a\0", &too_long] {
            assert!(Pattern::without_placeholders(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_name_is_part_of_one_level_or_is_not_filled_in() {
        for (text, client_id, expected) in [
            (
                "a/%u/x-%c/#",
                "c",
                Substitution::Exact("a/ada/x-c/#".into()),
            ),
            ("%c/%u", "%u", Substitution::Exact("%u/ada".into())),
            ("a/%c", "$c", Substitution::Exact("a/$c".into())),
            (
                "a/%u/x-%c/y",
                "b/c",
                Substitution::Widened("a/ada/#".into()),
            ),
            ("a/%c/y", "+", Substitution::Widened("a/#".into())),
            ("%c/y", "$SYS", Substitution::Widened("#".into())),
        ] {
            let pattern = Pattern::from_acl(text).unwrap();
            assert_eq!(
                pattern.substitute(client_id.as_bytes(), Some(b"ada")),
                expected
            );
        }
        assert_eq!(
            Pattern::from_acl("%u").unwrap().substitute(b"c", None),
            Substitution::NoUser
        );
    }
}
