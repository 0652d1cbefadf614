//! PCRE's groups and inline flags.

use super::translate::{Flags, Parsed, Piece, RECURSION, Translator};

/// Maximum nesting depth of groups.
const DEPTH_MAX: usize = 50;

/// A capturing group.
pub(super) struct Group<'a> {
    pub(super) name: Option<&'a [u8]>,
    pub(super) is_closed: bool,
}

impl<'a> Translator<'a> {
    /// Reads a group after its `(`.
    pub(super) fn group(&mut self) -> Parsed<Piece> {
        if self.rest.starts_with(b"*") {
            return Err("verbs and options of the form (*NAME) are not supported".into());
        }
        if !self.eat(b"?") {
            return self.capture(None);
        }
        for kind in ["=", "!", "<=", "<!", ">"] {
            if self.eat(kind.as_bytes()) {
                let mut piece = self.body(&format!("(?{kind}"), self.flags)?;
                if self.captures {
                    // Make the group atomic, because PCRE does not backtrack into an assertion to
                    // capture something else.
                    piece.text = format!("(?>{})", piece.text);
                }
                piece.text = self.counted(&piece.text);
                return Ok(piece);
            }
        }
        for (start, end) in [(&b"<"[..], b'>'), (b"P<", b'>'), (b"'", b'\'')] {
            if self.eat(start) {
                let name = self.group_name(end)?;
                return self.capture(Some(name));
            }
        }
        if self.eat(b"P=") {
            return self.named_reference(b')');
        }
        match self.rest {
            [b'R' | b'&' | b'+' | b'0'..=b'9', ..] | [b'P', b'>', ..] | [b'-', b'0'..=b'9', ..] => {
                Err(RECURSION.into())
            }
            [b'(', ..] => Err("conditional groups are not supported".into()),
            [b'|', ..] => Err("branch reset groups are not supported".into()),
            _ => self.flag_group(),
        }
    }

    /// Reads the rest of `(?i-s)` or `(?i-s:…)`.
    fn flag_group(&mut self) -> Parsed<Piece> {
        let (mut flags, mut is_on) = (self.flags, true);
        loop {
            match self.next() {
                Some(b'-') => is_on = false,
                Some(b'i') => flags.is_caseless = is_on,
                Some(b'm') => flags.is_multi_line = is_on,
                Some(b's') => flags.dot_matches_newline = is_on,
                Some(b'x') => flags.is_extended = is_on,
                Some(b'U') => flags.is_lazy = is_on,
                Some(b':') => return self.body("(?:", flags),
                Some(b')') => {
                    self.flags = flags;
                    return Ok(Piece::anchor(""));
                }
                _ => return Err("unknown flag after (?: the flags are i, m, s, x and U".into()),
            }
        }
    }

    fn group_name(&mut self, end: u8) -> Parsed<&'a [u8]> {
        let name = self.until(end)?;
        let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        if name.first().is_none_or(u8::is_ascii_digit) || !name.iter().all(is_word) {
            return Err("a group name must consist of letters, digits and underscores".into());
        }
        if self.groups.iter().any(|group| group.name == Some(name)) {
            return Err("two groups have the same name".into());
        }
        Ok(name)
    }

    fn capture(&mut self, name: Option<&'a [u8]>) -> Parsed<Piece> {
        let (at, is_closed) = (self.groups.len(), false);
        self.groups.push(Group { name, is_closed });
        let piece = self.body(if self.captures { "(" } else { "(?:" }, self.flags)?;
        if let Some(group) = self.groups.get_mut(at) {
            group.is_closed = true;
        }
        Ok(piece)
    }

    /// Reads the contents of a group and its `)`.
    fn body(&mut self, opening: &str, flags: Flags) -> Parsed<Piece> {
        if self.depth == DEPTH_MAX {
            return Err(format!("groups are nested more than {DEPTH_MAX} deep"));
        }
        let outer = std::mem::replace(&mut self.flags, flags);
        self.depth += 1;
        let inner = self.alternatives()?;
        if !self.eat(b")") {
            return Err("a group has no closing )".into());
        }
        self.depth -= 1;
        self.flags = outer;
        Ok(Piece {
            text: format!("{opening}{})", inner.text),
            elements: inner.elements.saturating_add(1),
            is_repeatable: true,
        })
    }
}
