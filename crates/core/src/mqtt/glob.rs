//! Redis glob patterns over channel names.
//!
//! A pattern is a literal prefix and an automaton whose states are the bits of one integer, so a
//! match takes one step per byte of the topic and never backtracks.
//!
//! Redis channels are mapped to MQTT topics, so each pattern also has a topic filter, which matches
//! at least the topics of the pattern's channels.

use bytes::Bytes;
use menzil_model::mqtt::channel_to_topic;

/// A compiled pattern with `*`, `?`, `[a-z]`, `[^a]` and `\`. It matches bytes, not characters.
#[derive(Debug)]
pub struct Glob {
    text: Bytes,
    filter: Bytes,
    /// The unescaped text before the first wildcard.
    prefix: Vec<u8>,
    /// For each byte value, a bit mask of the states that the byte advances. State `n` has matched
    /// `n` pattern elements.
    advancing_states: Box<[u128; 256]>,
    /// A bit mask of the states at a `*`, which stay active on any byte.
    star_states: u128,
    /// The bit of the accepting state, which is reached when every element has matched.
    accepting_state: u128,
}

impl Glob {
    /// The most elements (bytes, `?` and `[...]` sets) that a pattern may have from its first
    /// wildcard on; `*` does not count.
    pub const STEPS_MAX: u32 = u128::BITS - 1;

    /// Compiles a pattern; `None` if it exceeds [`Glob::STEPS_MAX`].
    pub fn new(text: &[u8]) -> Option<Self> {
        let mut glob = Self {
            text: Bytes::copy_from_slice(text),
            filter: Bytes::new(),
            prefix: Vec::new(),
            advancing_states: Box::new([0; 256]),
            star_states: 0,
            accepting_state: 1,
        };
        let mut rest = text;
        loop {
            rest = match rest {
                [] => break,
                [b'*', tail @ ..] => {
                    glob.star_states |= glob.accepting_state;
                    tail
                }
                [b'?', tail @ ..] => {
                    glob.push_byte_matcher(|_| true)?;
                    tail
                }
                [b'[', tail @ ..] => glob.push_character_class(tail)?,
                [b'\\', byte, tail @ ..] | [byte, tail @ ..] => {
                    if glob.has_wildcard() {
                        glob.push_byte_matcher(|other| other == *byte)?;
                    } else {
                        glob.prefix.push(*byte);
                    }
                    tail
                }
            };
        }
        glob.filter = glob.covering_topic_filter().into();
        Some(glob)
    }

    /// The pattern as the client wrote it.
    pub fn text(&self) -> &Bytes {
        &self.text
    }

    /// The text that every matching channel begins with.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// A topic filter that matches the topic of every channel that the pattern matches.
    pub fn filter(&self) -> &Bytes {
        &self.filter
    }

    /// Whether the pattern contains `*`, `?` or a set.
    pub fn has_wildcard(&self) -> bool {
        self.accepting_state > 1 || self.star_states != 0
    }

    /// Whether the pattern matches the channel. As with the MQTT filter `#`, a wildcard in the
    /// first level excludes channels that begin with `$`.
    pub fn matches(&self, channel: &[u8]) -> bool {
        if channel.starts_with(b"$") && self.filter.starts_with(b"#") {
            return false;
        }
        let Some(rest) = channel.strip_prefix(self.prefix()) else {
            return false;
        };
        // Only state 0 is active at first. Each byte moves the states that accept it forward by
        // one, and the states at a `*` also stay active.
        let states = rest.iter().fold(1, |states: u128, byte| {
            let advancing_states = self.advancing_states.get(usize::from(*byte)).unwrap_or(&0);
            ((states & advancing_states) << 1) | (states & self.star_states)
        });
        states & self.accepting_state != 0
    }

    /// Builds the topic filter of the pattern. If the pattern has a wildcard, the filter consists
    /// of the complete levels of the literal prefix, followed by `#`.
    fn covering_topic_filter(&self) -> Vec<u8> {
        if !self.has_wildcard() {
            return channel_to_topic(&self.prefix).into_owned();
        }
        let slash = self.prefix.iter().rposition(|byte| *byte == b'/');
        let levels = slash.and_then(|at| self.prefix.get(..=at));
        [&*levels.map_or_default(channel_to_topic), b"#"].concat()
    }

    /// Extends the glob's automaton with a state that matches one byte. Returns `None` if the
    /// automaton has no bit left for another state.
    fn push_byte_matcher(&mut self, accepts: impl Fn(u8) -> bool) -> Option<()> {
        for (byte, states) in (0..=u8::MAX).zip(self.advancing_states.iter_mut()) {
            if accepts(byte) {
                *states |= self.accepting_state;
            }
        }
        self.accepting_state = self.accepting_state.checked_mul(2)?;
        Some(())
    }

    /// Appends the set that follows a `[`, and returns the rest. As in Redis, the end of the
    /// pattern also closes a set, and a range may be written backwards.
    fn push_character_class<'a>(&mut self, text: &'a [u8]) -> Option<&'a [u8]> {
        let after_caret = text.strip_prefix(b"^");
        let mut rest = after_caret.unwrap_or(text);
        let is_negated = after_caret.is_some();
        let mut ranges = Vec::new();
        let rest = loop {
            let (from, to, tail) = match rest {
                [] => break rest,
                [b']', tail @ ..] => break tail,
                [b'\\', byte, tail @ ..] => (byte, byte, tail),
                [from, b'-', to, tail @ ..] => (from.min(to), from.max(to), tail),
                [byte, tail @ ..] => (byte, byte, tail),
            };
            ranges.push(*from..=*to);
            rest = tail;
        };
        self.push_byte_matcher(|byte| {
            let is_listed = ranges.iter().any(|range| range.contains(&byte));
            is_listed != is_negated
        })?;
        Some(rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn matches_by_backtracking(pattern: &[u8], topic: &[u8]) -> bool {
        match (pattern, topic) {
            ([b'*', rest @ ..], _) => {
                (0..=topic.len()).any(|at| matches_by_backtracking(rest, &topic[at..]))
            }
            ([one, rest @ ..], [byte, tail @ ..]) => {
                (*one == b'?' || one == byte) && matches_by_backtracking(rest, tail)
            }
            _ => pattern.is_empty() && topic.is_empty(),
        }
    }

    proptest! {
        #[test]
        fn glob_matches_reference_model_and_filter_covers_it(
            pattern in "[ab/*?]{1,7}",
            topic in "[ab/]{1,7}",
        ) {
            let (pattern, topic) = (pattern.as_bytes(), topic.as_bytes());
            let glob = Glob::new(pattern).unwrap();
            prop_assert_eq!(glob.matches(topic), matches_by_backtracking(pattern, topic));
            prop_assert!(!glob.matches(topic) || crate::matches(glob.filter(), topic));
        }
    }

    #[test]
    fn the_longest_pattern_still_matches() {
        let longest = "*a".repeat(127);
        let glob = Glob::new(longest.as_bytes()).unwrap();
        assert!(glob.matches(&[b'a'; 127]) && !glob.matches(&[b'a'; 126]));
        assert!(Glob::new(format!("{longest}a").as_bytes()).is_none());
    }
}
