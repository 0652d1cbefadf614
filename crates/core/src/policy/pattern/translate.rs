//! Translation of PCRE syntax into the syntax of the two regex engines, `regex-lite` and
//! `fancy-regex`.
//!
//! Every literal, class and flag is resolved into explicit sets of bytes, so the result does not
//! depend on how an engine reads escapes or folds case. `class`, `escape` and `group` have the
//! rest of the grammar.

use super::group::CaptureGroup;
use super::set::ByteSet;

pub(super) type ParseResult<T> = Result<T, String>;

pub(super) const TOO_LARGE: &str = "the pattern is too large";
pub(super) const RECURSION_ERROR: &str = "recursion is not supported";

/// The largest number in `{n,m}`, as in PCRE.
const COUNT_MAX: usize = 65_535;

/// A pattern translated into the syntax of the regex engines.
pub(super) struct TranslatedPattern {
    pub(super) text: String,
    /// The number of elements in the pattern, with `{n,m}` repetitions expanded.
    pub(super) elements: usize,
    /// Whether the pattern needs the backtracking regex engine.
    pub(super) backtracks: bool,
    pub(super) has_backreference: bool,
}

/// Translates a PCRE pattern. The first pass makes all groups non-capturing. If it finds a
/// backreference, which needs the captured text, a second pass translates with capturing groups.
pub(super) fn translate_pcre(pattern: &[u8], is_caseless: bool) -> ParseResult<TranslatedPattern> {
    let translated = Translator::translate_pattern(pattern, is_caseless, GroupMode::NonCapturing)?;
    if translated.has_backreference {
        return Translator::translate_pattern(pattern, is_caseless, GroupMode::Capturing);
    }
    Ok(translated)
}

#[derive(Clone, Copy)]
enum GroupMode {
    Capturing,
    NonCapturing,
}

/// A translated part of a pattern.
pub(super) struct PatternFragment {
    pub(super) text: String,
    /// The number of atoms, anchors and groups in the fragment, with repetitions expanded.
    pub(super) elements: usize,
    /// Whether a quantifier may follow the fragment.
    pub(super) is_repeatable: bool,
}

impl PatternFragment {
    pub(super) fn atom(text: String) -> Self {
        Self {
            text,
            elements: 1,
            is_repeatable: true,
        }
    }

    /// Creates a fragment that consumes no input and cannot be repeated.
    pub(super) fn anchor(text: impl Into<String>) -> Self {
        Self {
            is_repeatable: false,
            ..Self::atom(text.into())
        }
    }

    pub(super) fn from_byte_set(set: &ByteSet) -> Self {
        Self::atom(set.to_regex_syntax())
    }

    pub(super) fn empty() -> Self {
        Self::anchor("")
    }

    pub(super) fn any_except_newline() -> Self {
        Self::from_byte_set(&ByteSet::single(b'\n').complement())
    }

    /// Whether the fragment consists only of non-capturing groups without content.
    fn is_empty_group(&self) -> bool {
        self.text
            .replace("(?:", "")
            .bytes()
            .all(|byte| byte == b')')
    }
}

/// The PCRE options `i`, `m`, `s`, `x` and `U`, in that order.
#[derive(Clone, Copy, Default)]
pub(super) struct PatternFlags {
    pub(super) is_caseless: bool,
    pub(super) is_multi_line: bool,
    pub(super) dot_matches_newline: bool,
    pub(super) is_extended: bool,
    pub(super) is_lazy: bool,
}

/// A recursive-descent parser that translates a pattern while it reads it.
#[derive(Default)]
pub(super) struct Translator<'a> {
    /// The part of the pattern that has not been read yet.
    pub(super) rest: &'a [u8],
    pub(super) flags: PatternFlags,
    /// Whether the parser is between `\Q` and `\E`, where every byte is a literal.
    pub(super) is_quoting: bool,
    pub(super) depth: usize,
    pub(super) groups: Vec<CaptureGroup<'a>>,
    /// Whether groups capture. Only backreferences need that.
    pub(super) groups_capture: bool,
    pub(super) has_backreference: bool,
    backtracks: bool,
}

impl<'a> Translator<'a> {
    fn translate_pattern(
        pattern: &'a [u8],
        is_caseless: bool,
        group_mode: GroupMode,
    ) -> ParseResult<TranslatedPattern> {
        let mut translator = Self {
            rest: pattern,
            groups_capture: matches!(group_mode, GroupMode::Capturing),
            ..Self::default()
        };
        translator.flags.is_caseless = is_caseless;
        let PatternFragment { text, elements, .. } = translator.translate_alternatives()?;
        if !translator.rest.is_empty() {
            return Err("a ) has no opening (".into());
        }
        Ok(TranslatedPattern {
            text,
            elements,
            backtracks: translator.backtracks,
            has_backreference: translator.has_backreference,
        })
    }

    /// Translates alternatives separated by `|`, up to a `)` or the end of the pattern.
    pub(super) fn translate_alternatives(&mut self) -> ParseResult<PatternFragment> {
        let mut translated = PatternFragment::empty();
        let mut starts_alternative = true;
        loop {
            self.skip_comments_and_whitespace()?;
            let is_group_end = !self.is_quoting && self.rest.starts_with(b")");
            if self.rest.is_empty() || is_group_end {
                return Ok(translated);
            }
            if self.consume_unless_quoted(b"|") {
                translated.text.push('|');
                starts_alternative = true;
                continue;
            }
            let atom = self.translate_atom()?;
            let is_leading = starts_alternative && self.depth == 0;
            starts_alternative = false;
            let is_leading_set = is_leading && atom.text.starts_with('[');
            let fragment = self.apply_quantifier(atom, is_leading_set)?;
            translated.text.push_str(&fragment.text);
            translated.elements = translated.elements.saturating_add(fragment.elements);
        }
    }

    fn translate_atom(&mut self) -> ParseResult<PatternFragment> {
        if !self.is_quoting
            && (matches!(self.rest, [b'*' | b'+' | b'?', ..]) || self.is_at_repeat_bounds())
        {
            return Err("a quantifier has nothing to repeat".into());
        }
        Ok(match self.next_byte().unwrap_or_default() {
            byte if self.is_quoting => self.translate_literal(byte),
            b'\\' => self.translate_escape()?,
            b'(' => self.translate_group()?,
            b'[' => PatternFragment::from_byte_set(&self.parse_character_class()?),
            b'.' if self.flags.dot_matches_newline => PatternFragment::from_byte_set(&ByteSet::ALL),
            b'.' => PatternFragment::any_except_newline(),
            b'^' => self.translate_start_anchor(),
            b'$' => self.translate_end_anchor(),
            byte => self.translate_literal(byte),
        })
    }

    pub(super) fn translate_literal(&self, byte: u8) -> PatternFragment {
        PatternFragment::from_byte_set(&ByteSet::range(byte, byte, self.flags.is_caseless))
    }

    /// Applies the quantifier that follows, if there is one. `is_leading_set` says that the atom is
    /// a character class at the start of a top-level alternative.
    fn apply_quantifier(
        &mut self,
        atom: PatternFragment,
        is_leading_set: bool,
    ) -> ParseResult<PatternFragment> {
        self.skip_comments_and_whitespace()?;
        if !atom.is_repeatable || self.is_quoting {
            return Ok(atom);
        }
        let Some((min, mut max)) = self.parse_quantifier() else {
            return Ok(atom);
        };
        let count = max.unwrap_or(min);
        if count < min || count > COUNT_MAX {
            return Err(format!("{{n,m}} requires n <= m <= {COUNT_MAX}"));
        }

        self.skip_comments_and_whitespace()?;
        let is_possessive = self.consume_unless_quoted(b"+");
        // A `?` after the quantifier inverts the default, which the option `U` sets.
        let is_lazy = !is_possessive && self.consume_unless_quoted(b"?") != self.flags.is_lazy;
        if is_leading_set && !is_possessive {
            // Repeat a leading character class only `min` times: the search tries every start
            // position anyway, and a leading `.*` would make it quadratic.
            max = Some(min);
        }

        let max = max.map_or_default(|max| max.to_string());
        let lazy = if is_lazy { "?" } else { "" };
        // The backtracking engine refuses to repeat an empty group.
        let is_empty = atom.is_empty_group();
        let mut text = atom.text;
        if !is_empty {
            text = format!("{text}{{{min},{max}}}{lazy}");
        }
        if is_possessive {
            text = self.wrap_with_backtrack_counter(&format!("(?>{text})"));
        }
        Ok(PatternFragment {
            text,
            elements: atom.elements.saturating_mul(count.max(1)),
            is_repeatable: false,
        })
    }

    /// Reads the minimum and the maximum of a quantifier.
    fn parse_quantifier(&mut self) -> Option<(usize, Option<usize>)> {
        let saved_input = self.rest;
        let bounds = match self.next_byte() {
            Some(b'*') => Some((0, None)),
            Some(b'+') => Some((1, None)),
            Some(b'?') => Some((0, Some(1))),
            Some(b'{') => self.parse_repeat_bounds(),
            _ => None,
        };
        if bounds.is_none() {
            self.rest = saved_input;
        }
        bounds
    }

    fn parse_repeat_bounds(&mut self) -> Option<(usize, Option<usize>)> {
        let min = self.parse_decimal()?;
        let max = if self.consume_prefix(b",") {
            self.parse_decimal()
        } else {
            Some(min)
        };
        self.consume_prefix(b"}").then_some((min, max))
    }

    /// Whether `{n}`, `{n,}` or `{n,m}` follows. Any other brace stands for itself.
    pub(super) fn is_at_repeat_bounds(&mut self) -> bool {
        let saved_input = self.rest;
        let has_bounds = self.consume_prefix(b"{") && self.parse_repeat_bounds().is_some();
        self.rest = saved_input;
        has_bounds
    }

    /// Wraps a construct that needs the backtracking engine, so that it counts toward the step
    /// limit. The engine counts only failed branches, so a branch that always fails is put first.
    /// Otherwise nested look-aheads would run without a limit.
    pub(super) fn wrap_with_backtrack_counter(&mut self, text: &str) -> String {
        self.backtracks = true;
        format!("(?:(?:(?!)|){text})")
    }

    /// Skips `\Q`, `\E`, comments and, under `(?x)`, white space.
    fn skip_comments_and_whitespace(&mut self) -> ParseResult<()> {
        loop {
            self.skip_quote_marks();
            let is_extended = self.flags.is_extended && !self.is_quoting;
            if self.consume_unless_quoted(b"(?#") {
                self.read_until(b')')?;
            } else if is_extended && self.consume_prefix(b"#") {
                while self.next_byte().is_some_and(|byte| byte != b'\n') {}
            } else if is_extended && matches!(self.rest, [b'\t'..=b'\r' | b' ', ..]) {
                self.next_byte();
            } else {
                return Ok(());
            }
        }
    }

    /// Consumes any `\Q` and `\E` at the current position, and updates `is_quoting`.
    pub(super) fn skip_quote_marks(&mut self) {
        loop {
            if self.consume_prefix(br"\E") {
                self.is_quoting = false;
            } else if self.consume_unless_quoted(br"\Q") {
                self.is_quoting = true;
            } else {
                return;
            }
        }
    }

    pub(super) fn next_byte(&mut self) -> Option<u8> {
        self.rest.split_off_first().copied()
    }

    pub(super) fn take_bytes(&mut self, count: usize) -> &'a [u8] {
        self.rest.split_off(..count).unwrap_or_default()
    }

    pub(super) fn consume_prefix(&mut self, prefix: &[u8]) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Consumes `prefix` if it comes next, unless the parser is between `\Q` and `\E`.
    pub(super) fn consume_unless_quoted(&mut self, prefix: &[u8]) -> bool {
        !self.is_quoting && self.consume_prefix(prefix)
    }

    /// Reads up to and including `end`, and returns what precedes it.
    pub(super) fn read_until(&mut self, end: u8) -> ParseResult<&'a [u8]> {
        let length = self.rest.iter().position(|byte| *byte == end);
        let text = self.take_bytes(length.ok_or_else(|| format!("missing {}", char::from(end)))?);
        self.next_byte();
        Ok(text)
    }

    pub(super) fn parse_decimal(&mut self) -> Option<usize> {
        self.parse_number(10, usize::MAX)
    }

    /// Parses a number, saturating on overflow. Returns `None` if no digit follows.
    pub(super) fn parse_number(&mut self, radix: u32, digits_max: usize) -> Option<usize> {
        let digit = |byte: &u8| char::from(*byte).to_digit(radix);
        let count = self.rest.iter().take(digits_max).map_while(digit).count();
        let digits = self.take_bytes(count).iter().filter_map(digit);
        let number =
            digits.reduce(|number, digit| number.saturating_mul(radix).saturating_add(digit))?;
        usize::try_from(number).ok()
    }
}
