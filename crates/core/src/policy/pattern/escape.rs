//! PCRE's anchors, and its escapes outside character classes.

use super::class::Member;
use super::set::Set;
use super::translate::{Parsed, Piece, RECURSION, Translator};

impl Translator<'_> {
    /// Reads an escape after its backslash.
    pub(super) fn escape(&mut self) -> Parsed<Piece> {
        if let Some(group) = self.decimal_reference() {
            return self.backreference(group);
        }
        let before = self.rest;
        Ok(match self.next() {
            Some(b'A' | b'G') => Piece::anchor(r"\A"),
            Some(b'z') => Piece::anchor(r"\z"),
            Some(b'Z') => self.end(false),
            // `\K` only moves the start of the match, which no caller uses.
            Some(b'K') => Piece::anchor(""),
            Some(b'b') => self.boundary("!", "="),
            Some(b'B') => self.boundary("=", "!"),
            Some(b'C') => Piece::set(&Set::ALL),
            Some(b'N') if !self.rest.starts_with(b"{") || self.has_bounds() => Piece::any(false),
            Some(b'R') => {
                let [cr, lf, any] = [&b"\r\r"[..], b"\n\n", b"\n\r\x85\x85"].map(Set::of);
                let text = format!("(?>{}{}|{})", cr.text(), lf.text(), any.text());
                Piece::atom(self.counted(&text))
            }
            Some(b'g') => self.general_reference()?,
            Some(b'k') => match self.next() {
                Some(b'<') => self.named_reference(b'>')?,
                Some(b'{') => self.named_reference(b'}')?,
                Some(b'\'') => self.named_reference(b'\'')?,
                _ => return Err(r"\k must be followed by a name, as in \k<name>".into()),
            },
            _ => {
                self.rest = before;
                match self.escaped_member()? {
                    Member::Byte(byte) => self.literal(byte),
                    Member::Set(set) => Piece::set(&set),
                }
            }
        })
    }

    /// Translates `^`.
    pub(super) fn start(&mut self) -> Piece {
        if !self.flags.is_multi_line {
            return Piece::anchor(r"\A");
        }
        let newline = Set::of(b"\n\n").text();
        Piece::anchor(self.counted(&format!(r"(?:\A|(?<={newline})(?!\z))")))
    }

    /// Translates `$`.
    pub(super) fn end(&mut self, is_multi_line: bool) -> Piece {
        if is_multi_line {
            let newline = Set::of(b"\n\n").text();
            Piece::anchor(self.counted(&format!(r"(?={newline}|\z)")))
        } else if self.captures {
            Piece::anchor(self.counted(r"(?=\n?\z)"))
        } else {
            Piece::anchor("(?m:$)")
        }
    }

    /// Translates `\b` or `\B` into look-around, because the regex engines' own `\b` does not use
    /// the Latin-1 word characters.
    fn boundary(&mut self, after_word: &str, otherwise: &str) -> Piece {
        let word = Set::word().text();
        let text = format!("(?:(?<={word})(?{after_word}{word})|(?<!{word})(?{otherwise}{word}))");
        Piece::anchor(self.counted(&text))
    }

    /// Parses a backreference such as `\1`, and returns its group number. `\1` to `\7` are always
    /// backreferences. A larger number is one only if there are that many groups.
    fn decimal_reference(&mut self) -> Option<usize> {
        let before = self.rest;
        if !matches!(before, [b'1'..=b'9', ..]) {
            return None;
        }
        let number = self.number(10, usize::MAX)?;
        if number < 8 || number <= self.groups.len() {
            return Some(number);
        }
        self.rest = before;
        None
    }

    /// Reads the rest of `\g1`, `\g{-1}` or `\g{name}`.
    fn general_reference(&mut self) -> Parsed<Piece> {
        if matches!(self.rest, [b'<' | b'\'', ..]) {
            return Err(RECURSION.into());
        }
        let is_braced = self.eat(b"{");
        let is_relative = self.eat(b"-");
        match self.number(10, usize::MAX) {
            None if is_braced && !is_relative => self.named_reference(b'}'),
            Some(number @ 1..) if !is_braced || self.eat(b"}") => {
                let relative = (self.groups.len() + 1).saturating_sub(number);
                self.backreference(if is_relative { relative } else { number })
            }
            _ => Err(r"\g must be followed by the number or name of a group".into()),
        }
    }

    /// Parses a group name up to `end`, and translates the backreference to that group.
    pub(super) fn named_reference(&mut self, end: u8) -> Parsed<Piece> {
        let name = self.until(end)?;
        let found = self.groups.iter().position(|one| one.name == Some(name));
        self.backreference(found.map_or(0, |at| at + 1))
    }

    fn backreference(&mut self, number: usize) -> Parsed<Piece> {
        let group = number.checked_sub(1).and_then(|at| self.groups.get(at));
        if !group.is_some_and(|group| group.is_closed) {
            return Err("a backreference must come after the end of its group".into());
        }
        self.has_backreference = true;
        let flag = if self.flags.is_caseless { "i" } else { "" };
        Ok(Piece::atom(
            self.counted(&format!(r"(?{flag}:\k<{number}>)")),
        ))
    }
}
