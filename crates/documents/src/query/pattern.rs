//! The `$regex` operator. A search cannot be interrupted, so its work and memory are limited before
//! it starts.

use regex_lite::{Regex, RegexBuilder};

use super::budget::QueryDeadline;
use super::syntax::{invalid_query, operand_error};
use super::value::Value;
use crate::Error;

const BYTES_MAX: usize = 4096;

/// The compiled size of one state of the automaton.
const STATE_BYTES: usize = 32;
const STATES_MIN: usize = 32;
const STATES_MAX: usize = 8192;

/// The most work in one search, in visits to states. A search visits each state at most once for
/// each byte of the text.
const VISITS_MAX: usize = 1 << 29;
/// A search that may need more visits than this first checks the query's time limit.
const UNCHECKED_VISITS_MAX: usize = 1 << 16;

/// The limit on capture groups times states. A search keeps 32 bytes for each such pair.
const GROUP_STATES_MAX: usize = 1 << 16;

pub(super) struct Pattern {
    regex: Regex,
    /// The number of states of the automaton, rounded up to a power of two.
    states: usize,
    pub(super) prefix: Prefix,
}

/// The text that every matching string starts with.
#[derive(Default)]
pub(super) struct Prefix {
    pub(super) text: String,
    /// Whether all strings that start with the text match.
    pub(super) is_sufficient: bool,
}

impl Pattern {
    pub(super) fn parse(pattern: &Value, options: Option<&Value>) -> Result<Self, Error> {
        let pattern = pattern
            .as_str()
            .filter(|text| text.len() <= BYTES_MAX)
            .ok_or_else(|| operand_error("$regex", "a string of at most 4096 bytes"))?;
        let options = options
            .map_or(Some(""), Value::as_str)
            .filter(|options| options.chars().all(|option| "imsxu".contains(option)))
            .ok_or_else(|| operand_error("$options", "a string of the letters i, m, s, x and u"))?;

        let (regex, states) = compile(pattern, options)?;

        let groups_max = GROUP_STATES_MAX / states;
        // `captures_len` also counts the implicit group of the whole match.
        if regex.captures_len() - 1 > groups_max {
            return Err(unusable_pattern_error(
                pattern,
                &format!(
                    "a pattern of this size may have {groups_max} capture groups; write (?:...) \
                     instead of (...)"
                ),
            ));
        }

        // These options change the meaning of a literal or of the anchor.
        let prefix = if options.contains(['i', 'm', 'x']) {
            Prefix::default()
        } else {
            literal_prefix(pattern).unwrap_or_default()
        };
        Ok(Self {
            regex,
            states,
            prefix,
        })
    }

    /// Whether the pattern matches a text. Also returns false if the query must end, in which case
    /// `deadline` stores the error.
    pub(super) fn is_match(&self, text: &str, deadline: &QueryDeadline) -> bool {
        let is_short = text.len() <= UNCHECKED_VISITS_MAX / self.states;
        if !is_short && !deadline.record_result(self.check_search_limits(text, deadline)) {
            return false;
        }
        self.regex.is_match(text)
    }

    fn check_search_limits(&self, text: &str, deadline: &QueryDeadline) -> Result<(), Error> {
        let bytes_max = VISITS_MAX / self.states;
        if text.len() > bytes_max {
            return Err(invalid_query(format!(
                "a $regex of this size can search at most {} KiB, but a document has a string of \
                 {} bytes; shorten the pattern, or split it with $or",
                bytes_max >> 10,
                text.len()
            )));
        }
        deadline.check()
    }
}

/// Compiles a pattern. Returns it with its number of states, rounded up to a power of two.
fn compile(pattern: &str, options: &str) -> Result<(Regex, usize), Error> {
    let mut builder = RegexBuilder::new(pattern);
    builder
        .case_insensitive(options.contains('i'))
        .multi_line(options.contains('m'))
        .dot_matches_new_line(options.contains('s'))
        .ignore_whitespace(options.contains('x'));

    // The library does not report a pattern's compiled size, so double the size limit until the
    // pattern fits.
    let mut states = STATES_MIN;
    let regex = loop {
        match builder.size_limit(states * STATE_BYTES).build() {
            Ok(regex) => break regex,
            Err(_) if states < STATES_MAX => states *= 2,
            Err(error) if error.to_string().contains("size limit") => {
                return Err(unusable_pattern_error(
                    pattern,
                    &format!(
                        "{error} of {} KiB; use smaller repetition counts",
                        (STATES_MAX * STATE_BYTES) >> 10
                    ),
                ));
            }
            Err(error) => return Err(unusable_pattern_error(pattern, &error.to_string())),
        }
    };
    Ok((regex, states))
}

fn unusable_pattern_error(pattern: &str, reason: &str) -> Error {
    const QUOTED_CHARS_MAX: usize = 100;
    let start: String = pattern.chars().take(QUOTED_CHARS_MAX).collect();
    let ellipsis = if start == pattern { "" } else { "..." };
    invalid_query(format!(
        "$regex cannot use the pattern {start:?}{ellipsis}: {reason}"
    ))
}

/// Returns the literal text that follows an anchor at the start of a pattern.
fn literal_prefix(pattern: &str) -> Option<Prefix> {
    let anchored = pattern
        .strip_prefix('^')
        .or_else(|| pattern.strip_prefix(r"\A"));
    let mut rest = anchored.filter(|rest| !may_alternate(rest))?;
    let mut prefix = String::new();
    loop {
        let mut characters = rest.chars();
        let literal = match characters.next() {
            None => {
                return Some(Prefix {
                    text: prefix,
                    is_sufficient: true,
                });
            }
            // Escaped punctuation is literal, except for the word boundaries `\<` and `\>`.
            Some('\\') => characters.next().filter(|character| {
                character.is_ascii_punctuation() && !matches!(character, '<' | '>')
            }),
            other => other.filter(|character| !".+*?()|[]{}^$".contains(*character)),
        };
        let Some(literal) = literal else { break };
        prefix.push(literal);
        rest = characters.as_str();
    }
    // A repetition applies to the last character, even across flags such as `(?i)`.
    if rest.starts_with(['*', '+', '?', '{']) || rest.starts_with("(?") {
        prefix.pop();
    }
    Some(Prefix {
        text: prefix,
        is_sufficient: false,
    })
}

/// Whether a pattern may have a `|` outside all groups.
fn may_alternate(pattern: &str) -> bool {
    let mut depth = 0;
    let mut rest = pattern.chars();
    while let Some(character) = rest.next() {
        match character {
            '\\' => _ = rest.next(),
            // Classes and comments can contain parentheses.
            '[' | '#' => return rest.as_str().contains('|'),
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth == 0 => return true,
            _ => {}
        }
    }
    false
}
