//! PCRE's character classes, and the escapes that stand for a byte or a set of bytes.
//!
//! In a pattern, the *quote marks* `\Q` and `\E` enclose bytes that have no special meaning. They
//! may appear anywhere in a class, so the parser skips them before each token.

use menzil_model::Escaped;

use super::set::ByteSet;
use super::translate::{ParseResult, Translator};

const OCTAL: u32 = 8;
const HEXADECIMAL: u32 = 16;

/// A member of a character class.
pub(super) enum CharClassMember {
    Byte(u8),
    Set(Box<ByteSet>),
}

impl Translator<'_> {
    /// Parses a character class after its `[`.
    pub(super) fn parse_character_class(&mut self) -> ParseResult<ByteSet> {
        if posix_class_name(self.rest).is_some() {
            return Err("a POSIX class must be inside a class, as in [[:alpha:]]".into());
        }
        self.skip_quote_marks();
        let is_negated = self.consume_unless_quoted(b"^");
        self.skip_quote_marks();
        // The first member is read before the test for `]`, because a leading `]` is a literal.
        let mut set = self.parse_class_range()?;
        loop {
            self.skip_quote_marks();
            if self.consume_unless_quoted(b"]") {
                return Ok(set.negated_if(is_negated));
            }
            set = set.union(&self.parse_class_range()?);
        }
    }

    /// Parses one member of a character class, or a range such as `a-z`.
    fn parse_class_range(&mut self) -> ParseResult<ByteSet> {
        let is_caseless = self.flags.is_caseless;
        let low = match self.parse_class_member()? {
            CharClassMember::Byte(byte) => byte,
            CharClassMember::Set(set) => return Ok(*set),
        };
        let single = ByteSet::range(low, low, is_caseless);
        self.skip_quote_marks();
        if !self.consume_unless_quoted(b"-") {
            return Ok(single);
        }
        self.skip_quote_marks();
        if !self.is_quoting && self.rest.starts_with(b"]") {
            // A hyphen at the end of a class is a literal.
            return Ok(single.union(&ByteSet::single(b'-')));
        }
        match self.parse_class_member()? {
            CharClassMember::Byte(high) if low <= high => {
                Ok(ByteSet::range(low, high, is_caseless))
            }
            CharClassMember::Byte(_) | CharClassMember::Set(_) => {
                Err("invalid range in a character class".into())
            }
        }
    }

    fn parse_class_member(&mut self) -> ParseResult<CharClassMember> {
        match self
            .next_byte()
            .ok_or("a character class has no closing ]")?
        {
            byte if self.is_quoting => Ok(CharClassMember::Byte(byte)),
            // Inside a class, `\b` is the backspace character and not a word boundary.
            b'\\' if self.consume_prefix(b"b") => Ok(CharClassMember::Byte(0x08)),
            b'\\' => self.parse_escaped_member(),
            b'[' => self.parse_posix_class(),
            byte => Ok(CharClassMember::Byte(byte)),
        }
    }

    /// Reads `[:name:]` after its `[`. Any other `[` stands for itself.
    fn parse_posix_class(&mut self) -> ParseResult<CharClassMember> {
        let Some(name) = posix_class_name(self.rest) else {
            return Ok(CharClassMember::Byte(b'['));
        };
        if !self.consume_prefix(b":") {
            return Err("POSIX collating elements are not supported".into());
        }
        // Skip the name and the closing `:]`.
        self.take_bytes(name.len() + 2);
        let class_name = name.strip_prefix(b"^").unwrap_or(name);
        let set = ByteSet::from_posix_class(class_name, self.flags.is_caseless)
            .ok_or_else(|| format!("unknown POSIX class {}", Escaped(name)))?;
        let is_negated = class_name != name;
        Ok(CharClassMember::Set(set.negated_if(is_negated).into()))
    }

    /// Parses an escape for a byte or a set of bytes, such as `\n` or `\d`, after its backslash.
    pub(super) fn parse_escaped_member(&mut self) -> ParseResult<CharClassMember> {
        if matches!(self.rest, [b'0'..=b'7', ..]) {
            // An octal code has at most three digits.
            return self.parse_character_code(OCTAL, 3);
        }
        let letter = self
            .next_byte()
            .ok_or("the pattern ends with a backslash")?;
        if let Some(set) = ByteSet::from_escape_letter(letter) {
            return Ok(CharClassMember::Set(set.into()));
        }
        Ok(CharClassMember::Byte(match letter {
            b'a' => 0x07,
            b'e' => 0x1b,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'c' => {
                let byte = self
                    .next_byte()
                    .filter(u8::is_ascii)
                    .ok_or(r"\c must be followed by an ASCII character")?;
                // `\cX` is the control character Ctrl-X, which differs from `X` in one bit.
                byte.to_ascii_uppercase() ^ 0x40
            }
            b'o' if self.consume_prefix(b"{") => return self.parse_braced_character_code(OCTAL),
            b'x' if self.consume_prefix(b"{") => {
                return self.parse_braced_character_code(HEXADECIMAL);
            }
            b'x' => return self.parse_character_code(HEXADECIMAL, 2),
            b'p' | b'P' => return self.parse_unicode_property(letter == b'P'),
            b'l' | b'L' | b'N' | b'o' | b'u' | b'U' | b'X' => {
                return Err(format!(r"\{} is not supported", char::from(letter)));
            }
            other => other,
        }))
    }

    /// Parses the digits of an octal or hexadecimal character code. Without digits, the code is 0.
    fn parse_character_code(
        &mut self,
        radix: u32,
        digits_max: usize,
    ) -> ParseResult<CharClassMember> {
        let number = self.parse_number(radix, digits_max).unwrap_or(0);
        let byte = u8::try_from(number).map_err(|_| "a character code must be at most 255")?;
        Ok(CharClassMember::Byte(byte))
    }

    fn parse_braced_character_code(&mut self, radix: u32) -> ParseResult<CharClassMember> {
        let is_empty = self.rest.starts_with(b"}");
        let code = self.parse_character_code(radix, usize::MAX)?;
        if is_empty || !self.consume_prefix(b"}") {
            return Err("invalid character code in braces".into());
        }
        Ok(code)
    }

    fn parse_unicode_property(&mut self, is_negated: bool) -> ParseResult<CharClassMember> {
        let (is_negated, name) = if self.consume_prefix(b"{") {
            let has_caret = self.consume_prefix(b"^");
            (is_negated != has_caret, self.read_until(b'}')?)
        } else {
            (is_negated, self.take_bytes(1))
        };
        let set = ByteSet::from_unicode_property(name)
            .ok_or_else(|| format!(r"the property \p{{{}}} is not supported", Escaped(name)))?;
        Ok(CharClassMember::Set(set.negated_if(is_negated).into()))
    }
}

/// Returns the name of a POSIX class if `text` starts with `:name:]`, `.name.]` or `=name=]`.
fn posix_class_name(text: &[u8]) -> Option<&[u8]> {
    let (delimiter, inner) = text
        .split_first()
        .filter(|(delimiter, _)| b":.=".contains(delimiter))?;
    let mut rest = inner;
    loop {
        rest = match rest {
            [b'\\', b']' | b'\\', rest @ ..] => rest,
            [b'[', second, ..] if second == delimiter => return None,
            [first, b']', ..] if first == delimiter => {
                return inner.get(..inner.len() - rest.len());
            }
            [] | [b']', ..] => return None,
            [_, rest @ ..] => rest,
        };
    }
}
