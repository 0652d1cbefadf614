//! PCRE's anchors, and its escapes outside character classes.

use super::class::CharClassMember;
use super::set::ByteSet;
use super::translate::{ParseResult, PatternFragment, RECURSION_ERROR, Translator};

// The operators of a positive and a negative look-ahead.
const FOLLOWED_BY: &str = "=";
const NOT_FOLLOWED_BY: &str = "!";

impl Translator<'_> {
    /// Translates an escape sequence whose backslash was just read.
    pub(super) fn translate_escape(&mut self) -> ParseResult<PatternFragment> {
        if let Some(group) = self.parse_backreference_number() {
            return self.translate_backreference(group);
        }
        let saved_input = self.rest;
        Ok(match self.next_byte() {
            Some(b'A' | b'G') => PatternFragment::anchor(r"\A"),
            Some(b'z') => PatternFragment::anchor(r"\z"),
            Some(b'Z') => self.translate_end_of_name(),
            // `\K` only moves the start of the match, which no caller uses.
            Some(b'K') => PatternFragment::empty(),
            Some(b'b') => self.translate_word_boundary(NOT_FOLLOWED_BY, FOLLOWED_BY),
            Some(b'B') => self.translate_word_boundary(FOLLOWED_BY, NOT_FOLLOWED_BY),
            Some(b'C') => PatternFragment::from_byte_set(&ByteSet::ALL),
            // `\N{name}` is a different escape, which is refused below.
            Some(b'N') if !self.rest.starts_with(b"{") || self.is_at_repeat_bounds() => {
                PatternFragment::any_except_newline()
            }
            Some(b'R') => self.translate_line_break(),
            Some(b'g') => self.translate_g_backreference()?,
            Some(b'k') => match self.next_byte() {
                Some(b'<') => self.translate_named_backreference(b'>')?,
                Some(b'{') => self.translate_named_backreference(b'}')?,
                Some(b'\'') => self.translate_named_backreference(b'\'')?,
                _ => return Err(r"\k must be followed by a name, as in \k<name>".into()),
            },
            _ => {
                // The other escapes stand for bytes, and are parsed as in a character class.
                self.rest = saved_input;
                match self.parse_escaped_member()? {
                    CharClassMember::Byte(byte) => self.translate_literal(byte),
                    CharClassMember::Set(set) => PatternFragment::from_byte_set(&set),
                }
            }
        })
    }

    /// Translates `\R`: CR LF, one of the bytes from LF to CR, or NEL (0x85).
    fn translate_line_break(&mut self) -> PatternFragment {
        let cr = ByteSet::single(b'\r').to_regex_syntax();
        let lf = ByteSet::single(b'\n').to_regex_syntax();
        let line_break = ByteSet::from_ranges(b"\n\r\x85\x85").to_regex_syntax();
        let text = format!("(?>{cr}{lf}|{line_break})");
        PatternFragment::atom(self.wrap_with_backtrack_counter(&text))
    }

    /// Translates `^`.
    pub(super) fn translate_start_anchor(&mut self) -> PatternFragment {
        if !self.flags.is_multi_line {
            return PatternFragment::anchor(r"\A");
        }
        let newline = ByteSet::single(b'\n').to_regex_syntax();
        PatternFragment::anchor(
            self.wrap_with_backtrack_counter(&format!(r"(?:\A|(?<={newline})(?!\z))")),
        )
    }

    /// Translates `$`.
    pub(super) fn translate_end_anchor(&mut self) -> PatternFragment {
        if !self.flags.is_multi_line {
            return self.translate_end_of_name();
        }
        let newline = ByteSet::single(b'\n').to_regex_syntax();
        PatternFragment::anchor(self.wrap_with_backtrack_counter(&format!(r"(?={newline}|\z)")))
    }

    /// Translates an anchor that matches at the end of the name, and before a final newline.
    ///
    /// All earlier newlines in a name are normally replaced before matching, so a multi-line `$`
    /// has that meaning. A pattern whose groups capture gets the name unchanged, and therefore
    /// needs a look-ahead.
    fn translate_end_of_name(&mut self) -> PatternFragment {
        if self.groups_capture {
            PatternFragment::anchor(self.wrap_with_backtrack_counter(r"(?=\n?\z)"))
        } else {
            PatternFragment::anchor("(?m:$)")
        }
    }

    /// Translates `\b` or `\B` into look-around, because the regex engines' own `\b` does not use
    /// the Latin-1 word characters. `after_word` and `otherwise` are the look-ahead operators that
    /// apply after a word character and elsewhere.
    fn translate_word_boundary(&mut self, after_word: &str, otherwise: &str) -> PatternFragment {
        let word = ByteSet::word_characters().to_regex_syntax();
        let text = format!("(?:(?<={word})(?{after_word}{word})|(?<!{word})(?{otherwise}{word}))");
        PatternFragment::anchor(self.wrap_with_backtrack_counter(&text))
    }

    /// Parses a backreference such as `\1`, and returns its group number. `\1` to `\7` are always
    /// backreferences. A larger number is one only if there are that many groups.
    fn parse_backreference_number(&mut self) -> Option<usize> {
        let saved_input = self.rest;
        if !matches!(saved_input, [b'1'..=b'9', ..]) {
            return None;
        }
        let number = self.parse_decimal()?;
        if number < 8 || number <= self.groups.len() {
            return Some(number);
        }
        self.rest = saved_input;
        None
    }

    /// Reads the rest of `\g1`, `\g{-1}` or `\g{name}`.
    fn translate_g_backreference(&mut self) -> ParseResult<PatternFragment> {
        if matches!(self.rest, [b'<' | b'\'', ..]) {
            return Err(RECURSION_ERROR.into());
        }
        let is_braced = self.consume_prefix(b"{");
        let is_relative = self.consume_prefix(b"-");
        match self.parse_decimal() {
            None if is_braced && !is_relative => self.translate_named_backreference(b'}'),
            Some(number @ 1..) if !is_braced || self.consume_prefix(b"}") => {
                let relative = (self.groups.len() + 1).saturating_sub(number);
                self.translate_backreference(if is_relative { relative } else { number })
            }
            _ => Err(r"\g must be followed by the number or name of a group".into()),
        }
    }

    /// Parses a group name up to `end`, and translates the backreference to that group.
    pub(super) fn translate_named_backreference(
        &mut self,
        end: u8,
    ) -> ParseResult<PatternFragment> {
        let name = self.read_until(end)?;
        let found = self
            .groups
            .iter()
            .position(|group| group.name == Some(name));
        // Groups are numbered from 1. An unknown name becomes 0, which is refused.
        self.translate_backreference(found.map_or(0, |at| at + 1))
    }

    fn translate_backreference(&mut self, number: usize) -> ParseResult<PatternFragment> {
        let group = number.checked_sub(1).and_then(|at| self.groups.get(at));
        if !group.is_some_and(|group| group.is_closed) {
            return Err("a backreference must come after the end of its group".into());
        }
        self.has_backreference = true;
        let flag = if self.flags.is_caseless { "i" } else { "" };
        Ok(PatternFragment::atom(self.wrap_with_backtrack_counter(
            &format!(r"(?{flag}:\k<{number}>)"),
        )))
    }
}
