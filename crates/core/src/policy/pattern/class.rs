//! PCRE's character classes, and the escapes that stand for a byte or a set of bytes.

use menzil_model::Escaped;

use super::set::Set;
use super::translate::{Parsed, Translator};

/// A member of a character class.
pub(super) enum Member {
    Byte(u8),
    Set(Box<Set>),
}

impl Translator<'_> {
    /// Parses a character class after its `[`.
    pub(super) fn class(&mut self) -> Parsed<Set> {
        if posix_name(self.rest).is_some() {
            return Err("a POSIX class must be inside a class, as in [[:alpha:]]".into());
        }
        self.skip_quote_marks();
        let is_negated = self.eat_syntax(b"^");
        self.skip_quote_marks();
        let mut set = self.range()?;
        loop {
            self.skip_quote_marks();
            if self.eat_syntax(b"]") {
                return Ok(set.negated_if(is_negated));
            }
            set = set.with(&self.range()?);
        }
    }

    /// Parses one member of a character class, or a range such as `a-z`.
    fn range(&mut self) -> Parsed<Set> {
        let is_caseless = self.flags.is_caseless;
        let low = match self.member()? {
            Member::Byte(byte) => byte,
            Member::Set(set) => return Ok(*set),
        };
        let single = Set::range(low, low, is_caseless);
        self.skip_quote_marks();
        if !self.eat_syntax(b"-") {
            return Ok(single);
        }
        self.skip_quote_marks();
        if !self.is_quoting && self.rest.starts_with(b"]") {
            return Ok(single.with(&Set::of(b"--")));
        }
        match self.member()? {
            Member::Byte(high) if low <= high => Ok(Set::range(low, high, is_caseless)),
            Member::Byte(_) | Member::Set(_) => Err("invalid range in a character class".into()),
        }
    }

    fn member(&mut self) -> Parsed<Member> {
        match self.next().ok_or("a character class has no closing ]")? {
            byte if self.is_quoting => Ok(Member::Byte(byte)),
            b'\\' if self.eat(b"b") => Ok(Member::Byte(0x08)),
            b'\\' => self.escaped_member(),
            b'[' => self.posix_class(),
            byte => Ok(Member::Byte(byte)),
        }
    }

    /// Reads `[:name:]` after its `[`. Any other `[` stands for itself.
    fn posix_class(&mut self) -> Parsed<Member> {
        let Some(name) = posix_name(self.rest) else {
            return Ok(Member::Byte(b'['));
        };
        if !self.eat(b":") {
            return Err("POSIX collating elements are not supported".into());
        }
        self.take(name.len() + 2);
        let bare = name.strip_prefix(b"^").unwrap_or(name);
        let set = Set::posix(bare, self.flags.is_caseless)
            .ok_or_else(|| format!("unknown POSIX class {}", Escaped(name)))?;
        Ok(Member::Set(set.negated_if(bare != name).into()))
    }

    /// Parses an escape for a byte or a set of bytes, such as `\n` or `\d`, after its backslash.
    pub(super) fn escaped_member(&mut self) -> Parsed<Member> {
        if matches!(self.rest, [b'0'..=b'7', ..]) {
            return self.code(8, 3);
        }
        let letter = self.next().ok_or("the pattern ends with a backslash")?;
        if let Some(set) = Set::escaped(letter) {
            return Ok(Member::Set(set.into()));
        }
        Ok(Member::Byte(match letter {
            b'a' => 0x07,
            b'e' => 0x1b,
            b'f' => 0x0c,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'c' => {
                let byte = self.next().filter(u8::is_ascii);
                let byte = byte.ok_or(r"\c must be followed by an ASCII character")?;
                byte.to_ascii_uppercase() ^ 0x40
            }
            b'o' if self.eat(b"{") => return self.braced_code(8),
            b'x' if self.eat(b"{") => return self.braced_code(16),
            b'x' => return self.code(16, 2),
            b'p' | b'P' => return self.property(letter == b'P'),
            b'l' | b'L' | b'N' | b'o' | b'u' | b'U' | b'X' => {
                return Err(format!(r"\{} is not supported", char::from(letter)));
            }
            other => other,
        }))
    }

    /// Parses the digits of an octal or hexadecimal character code. Without digits, the code is 0.
    fn code(&mut self, radix: u32, digits_max: usize) -> Parsed<Member> {
        let number = self.number(radix, digits_max).unwrap_or(0);
        let byte = u8::try_from(number).map_err(|_| "a character code must be at most 255")?;
        Ok(Member::Byte(byte))
    }

    fn braced_code(&mut self, radix: u32) -> Parsed<Member> {
        let is_empty = self.rest.starts_with(b"}");
        let code = self.code(radix, usize::MAX)?;
        if is_empty || !self.eat(b"}") {
            return Err("invalid character code in braces".into());
        }
        Ok(code)
    }

    fn property(&mut self, is_negated: bool) -> Parsed<Member> {
        let (is_negated, name) = if self.eat(b"{") {
            (is_negated != self.eat(b"^"), self.until(b'}')?)
        } else {
            (is_negated, self.take(1))
        };
        let set = Set::property(name)
            .ok_or_else(|| format!(r"the property \p{{{}}} is not supported", Escaped(name)))?;
        Ok(Member::Set(set.negated_if(is_negated).into()))
    }
}

/// Returns the name of a POSIX class if `text` starts with `:name:]`, `.name.]` or `=name=]`.
fn posix_name(text: &[u8]) -> Option<&[u8]> {
    let (mark, inner) = text
        .split_first()
        .filter(|(mark, _)| b":.=".contains(mark))?;
    let mut rest = inner;
    loop {
        rest = match rest {
            [b'\\', b']' | b'\\', rest @ ..] => rest,
            [b'[', second, ..] if second == mark => return None,
            [first, b']', ..] if first == mark => return inner.get(..inner.len() - rest.len()),
            [] | [b']', ..] => return None,
            [_, rest @ ..] => rest,
        };
    }
}
