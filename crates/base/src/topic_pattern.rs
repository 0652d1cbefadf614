//! A topic filter with placeholders for a client's identifier and user name.
//!
//! Invariant: a substituted name never changes the filter's levels or wildcards, never makes it a
//! `$` filter, and is not scanned for placeholders again.

use bytes::Bytes;

/// See the module.
#[derive(Clone, Debug)]
pub struct Pattern {
    /// Each blank, behind the text before it.
    blanks: Vec<(String, Blank)>,
    tail: Bytes,
}

#[derive(Clone, Copy, Debug)]
enum Blank {
    ClientId,
    User,
}

/// What a pattern is for one client.
#[derive(Debug, PartialEq, Eq)]
pub enum Filled {
    /// With its names.
    Whole(Bytes),
    /// A name does not fit into a level: this has `#` from that level on. It may deny, and must
    /// not allow.
    Wider(Bytes),
    /// It wants a user name, and the client has none.
    Nothing,
}

impl Pattern {
    /// With `{client_id}` and `{username}`.
    pub fn of_settings(text: &str) -> Result<Self, String> {
        let pattern = Self::read(
            text,
            &[
                ("{client_id}", Blank::ClientId),
                ("{username}", Blank::User),
            ],
        )?;
        // A misspelt blank would deny nothing, and nobody would see it.
        if text.matches('{').count() > pattern.blanks.len() {
            return Err(format!(
                "{text:?} has a brace that is not part of {{client_id}} or {{username}}"
            ));
        }
        Ok(pattern)
    }

    /// With `%c` and `%u`.
    pub fn of_acl(text: &str) -> Result<Self, String> {
        Self::read(text, &[("%c", Blank::ClientId), ("%u", Blank::User)])
    }

    /// Without blanks.
    pub fn plain(text: &str) -> Result<Self, String> {
        Self::read(text, &[])
    }

    fn read(text: &str, words: &[(&str, Blank)]) -> Result<Self, String> {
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
        let mut blanks = Vec::new();
        let mut rest = text;
        loop {
            let Some(((before, behind), blank)) = words
                .iter()
                .filter_map(|(word, blank)| Some((rest.split_once(word)?, *blank)))
                .min_by_key(|((before, _), _)| before.len())
            else {
                let tail = Bytes::copy_from_slice(rest.as_bytes());
                return Ok(Self { blanks, tail });
            };
            blanks.push((before.to_owned(), blank));
            rest = behind;
        }
    }

    /// For the client with these names.
    pub fn fill(&self, client_id: &[u8], user: Option<&[u8]>) -> Filled {
        if self.blanks.is_empty() {
            return Filled::Whole(self.tail.clone());
        }
        let mut filter = Vec::new();
        for (before, blank) in &self.blanks {
            filter.extend_from_slice(before.as_bytes());
            let name = match (blank, user) {
                (Blank::ClientId, _) => client_id,
                (Blank::User, Some(user)) => user,
                (Blank::User, None) => return Filled::Nothing,
            };
            if name.iter().any(|byte| b"/+#".contains(byte))
                || filter.is_empty() && name.starts_with(b"$")
            {
                let slash = filter.iter().rposition(|byte| *byte == b'/');
                filter.truncate(slash.map_or(0, |at| at + 1));
                filter.push(b'#');
                return Filled::Wider(filter.into());
            }
            filter.extend_from_slice(name);
        }
        filter.extend_from_slice(&self.tail);
        Filled::Whole(filter.into())
    }
}

/// Whether `text` is a valid topic filter (MQTT 5.0 §4.7) of at most 65,535 levels.
fn is_topic_filter(text: &str) -> bool {
    let mut levels = text.rsplit('/');
    let is_level = |level: &str| level == "+" || !level.contains(['+', '#', '\0']);
    (1..=usize::from(u16::MAX)).contains(&text.len())
        && u16::try_from(text.split('/').count()).is_ok()
        && levels
            .next()
            .is_some_and(|last| last == "#" || is_level(last))
        && levels.all(is_level)
}

/// Whether a name would stand for others too, as a part of a binding key.
pub fn has_wildcard(name: &[u8]) -> bool {
    name.iter().any(|byte| b"#*".contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_must_be_a_valid_topic_filter() {
        for text in ["#", "+", "/", "a//b", "+/a/+/#", "$SYS/#", "a\tb"] {
            assert!(Pattern::plain(text).is_ok(), "{text:?}");
        }
        let too_long = "a".repeat(65_536);
        for text in ["", "#/", "#/a", "a#", "a/+b", "++", "a\0", &too_long] {
            assert!(Pattern::plain(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn a_name_is_part_of_one_level_or_is_not_filled_in() {
        for (text, client_id, filled) in [
            ("a/%u/x-%c/#", "c", Filled::Whole("a/ada/x-c/#".into())),
            ("%c/%u", "%u", Filled::Whole("%u/ada".into())),
            ("a/%c", "$c", Filled::Whole("a/$c".into())),
            ("a/%u/x-%c/y", "b/c", Filled::Wider("a/ada/#".into())),
            ("a/%c/y", "+", Filled::Wider("a/#".into())),
            ("%c/y", "$SYS", Filled::Wider("#".into())),
        ] {
            let pattern = Pattern::of_acl(text).unwrap();
            assert_eq!(pattern.fill(client_id.as_bytes(), Some(b"ada")), filled);
        }
        assert_eq!(
            Pattern::of_acl("%u").unwrap().fill(b"c", None),
            Filled::Nothing
        );
    }
}
