//! The linear-time and the backtracking regex engines, and how a name is converted to text for
//! them.
//!
//! Each byte becomes the character with that number. PCRE's `$` also matches before a final
//! newline, which the linear engine cannot express. Every other newline in the name is therefore
//! replaced with [`INNER_NEWLINE`]. The multi-line `$`, which matches before any newline, then has
//! the meaning of PCRE's `$`. A backreference must see all newlines as equal, so a pattern with a
//! backreference gets the name unchanged and uses look-ahead for `$`.

use std::borrow::Cow;

use fancy_regex::{CompileError, Error};

use super::translate::{TOO_LARGE, translate_pcre};

/// The character that replaces each newline in a name before matching, except a final one.
pub(super) const INNER_NEWLINE: char = '\u{100}';

/// Maximum backtracking steps for one name. Each look-around, atomic group and backreference that
/// is tried counts as a step.
const STEPS_MAX: usize = 10_000;

/// Maximum size of a compiled expression, and of each cache of the backtracking engine.
const COMPILED_BYTES_MAX: usize = 128 << 10;

/// Maximum elements in a backtracking pattern, with counted repetitions expanded.
const ELEMENTS_MAX: usize = 8192;

/// A compiled PCRE expression.
#[derive(Debug)]
pub struct Engine {
    regex: Regex,
    /// Whether the newlines inside a name are replaced with [`INNER_NEWLINE`] before matching.
    replaces_inner_newlines: bool,
}

#[derive(Debug)]
enum Regex {
    Linear(regex_lite::Regex),
    Backtracking(Box<fancy_regex::Regex>),
}

impl Engine {
    pub(super) fn new(pattern: &[u8], is_caseless: bool) -> Result<Self, String> {
        let translated = translate_pcre(pattern, is_caseless)?;
        let regex = if !translated.backtracks {
            // The translation has already added both cases of each letter where needed, so the
            // engine itself must not ignore case.
            Regex::Linear(compile_linear(&translated.text, false).ok_or(TOO_LARGE)?)
        } else if translated.elements > ELEMENTS_MAX {
            return Err(TOO_LARGE.to_owned());
        } else {
            Regex::Backtracking(Box::new(compile_backtracking(&translated.text)?))
        };
        Ok(Self {
            regex,
            replaces_inner_newlines: !translated.has_backreference,
        })
    }

    pub(super) fn needs_backtracking(&self) -> bool {
        matches!(self.regex, Regex::Backtracking(_))
    }

    /// Returns whether the name matches, or `None` if the backtracking limit is exceeded.
    pub(super) fn try_match(&self, name: &[u8]) -> Option<bool> {
        let mut text = decode_latin1(name);
        if self.replaces_inner_newlines && name.contains(&b'\n') {
            let inner_newline_count = text
                .strip_suffix('\n')
                .unwrap_or(&text)
                .matches('\n')
                .count();
            text = text
                .replacen('\n', &INNER_NEWLINE.to_string(), inner_newline_count)
                .into();
        }
        match &self.regex {
            Regex::Linear(regex) => Some(regex.is_match(&text)),
            Regex::Backtracking(regex) => regex.is_match(&*text).ok(),
        }
    }
}

/// Compiles an expression for the linear-time regex engine.
pub(super) fn compile_linear(text: &str, is_caseless: bool) -> Option<regex_lite::Regex> {
    let mut builder = regex_lite::RegexBuilder::new(text);
    builder.case_insensitive(is_caseless);
    builder.size_limit(COMPILED_BYTES_MAX).build().ok()
}

fn compile_backtracking(text: &str) -> Result<fancy_regex::Regex, &'static str> {
    fancy_regex::RegexBuilder::new(text)
        .backtrack_limit(STEPS_MAX)
        .delegate_size_limit(COMPILED_BYTES_MAX)
        .delegate_dfa_size_limit(COMPILED_BYTES_MAX)
        .backref_fold(Some(|letter| {
            letter.to_lowercase().next().unwrap_or(letter)
        }))
        // Disable the optimiser, which may remove the branches that are inserted to count
        // backtracking steps.
        .optimize(false)
        .build()
        .map_err(|error| compile_error_message(&error))
}

/// Returns the message for a compile error. The engine's own messages describe the translated
/// pattern, which the user did not write.
fn compile_error_message(error: &Error) -> &'static str {
    if let Error::CompileError(error) = error
        && matches!(
            **error,
            CompileError::LookBehindNotConst | CompileError::VariableLookBehindRequiresFeature
        )
    {
        return "each alternative of a look-behind must have a fixed length";
    }
    "the pattern is too large or too complex"
}

/// Decodes bytes as Latin-1, so that `.` matches exactly one byte.
pub(super) fn decode_latin1(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) if text.is_ascii() => Cow::Borrowed(text),
        _ => bytes.iter().copied().map(char::from).collect(),
    }
}
