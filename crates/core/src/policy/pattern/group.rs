//! PCRE's groups and inline flags.

use super::translate::{ParseResult, PatternFlags, PatternFragment, RECURSION_ERROR, Translator};

/// Maximum nesting depth of groups.
const DEPTH_MAX: usize = 50;

/// A capturing group.
pub(super) struct CaptureGroup<'a> {
    pub(super) name: Option<&'a [u8]>,
    /// Whether the group's `)` has been read. A backreference may refer only to a closed group.
    pub(super) is_closed: bool,
}

impl<'a> Translator<'a> {
    /// Translates a regex group whose `(` was just read.
    pub(super) fn translate_group(&mut self) -> ParseResult<PatternFragment> {
        if self.rest.starts_with(b"*") {
            return Err("verbs and options of the form (*NAME) are not supported".into());
        }
        if !self.consume_prefix(b"?") {
            return self.translate_capture_group(None);
        }
        // These prefixes start a look-ahead, a look-behind or an atomic group.
        for kind in ["=", "!", "<=", "<!", ">"] {
            if self.consume_prefix(kind.as_bytes()) {
                return self.translate_assertion(kind);
            }
        }
        // PCRE has three spellings for a named group.
        for (start, end) in [(&b"<"[..], b'>'), (b"P<", b'>'), (b"'", b'\'')] {
            if self.consume_prefix(start) {
                let name = self.parse_group_name(end)?;
                return self.translate_capture_group(Some(name));
            }
        }
        if self.consume_prefix(b"P=") {
            return self.translate_named_backreference(b')');
        }
        match self.rest {
            [b'R' | b'&' | b'+' | b'0'..=b'9', ..] | [b'P', b'>', ..] | [b'-', b'0'..=b'9', ..] => {
                Err(RECURSION_ERROR.into())
            }
            [b'(', ..] => Err("conditional groups are not supported".into()),
            [b'|', ..] => Err("branch reset groups are not supported".into()),
            _ => self.translate_flag_group(),
        }
    }

    /// Translates a look-around or an atomic group after its opening, which is `(?` and `kind`.
    fn translate_assertion(&mut self, kind: &str) -> ParseResult<PatternFragment> {
        let mut fragment = self.translate_group_body(&format!("(?{kind}"), self.flags)?;
        if self.groups_capture {
            // Make the group atomic, because PCRE does not backtrack into an assertion to
            // capture something else.
            fragment.text = format!("(?>{})", fragment.text);
        }
        fragment.text = self.wrap_with_backtrack_counter(&fragment.text);
        Ok(fragment)
    }

    /// Reads the rest of `(?i-s)` or `(?i-s:…)`.
    fn translate_flag_group(&mut self) -> ParseResult<PatternFragment> {
        let mut flags = self.flags;
        let mut is_on = true;
        loop {
            match self.next_byte() {
                Some(b'-') => is_on = false,
                Some(b'i') => flags.is_caseless = is_on,
                Some(b'm') => flags.is_multi_line = is_on,
                Some(b's') => flags.dot_matches_newline = is_on,
                Some(b'x') => flags.is_extended = is_on,
                Some(b'U') => flags.is_lazy = is_on,
                Some(b':') => return self.translate_group_body("(?:", flags),
                Some(b')') => {
                    // The flags apply to the rest of the enclosing group, and produce no output.
                    self.flags = flags;
                    return Ok(PatternFragment::empty());
                }
                _ => return Err("unknown flag after (?: the flags are i, m, s, x and U".into()),
            }
        }
    }

    fn parse_group_name(&mut self, end: u8) -> ParseResult<&'a [u8]> {
        let name = self.read_until(end)?;
        let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        if name.first().is_none_or(u8::is_ascii_digit) || !name.iter().all(is_word) {
            return Err("a group name must consist of letters, digits and underscores".into());
        }
        if self.groups.iter().any(|group| group.name == Some(name)) {
            return Err("two groups have the same name".into());
        }
        Ok(name)
    }

    fn translate_capture_group(&mut self, name: Option<&'a [u8]>) -> ParseResult<PatternFragment> {
        let at = self.groups.len();
        self.groups.push(CaptureGroup {
            name,
            is_closed: false,
        });
        let opening = if self.groups_capture { "(" } else { "(?:" };
        let fragment = self.translate_group_body(opening, self.flags)?;
        if let Some(group) = self.groups.get_mut(at) {
            group.is_closed = true;
        }
        Ok(fragment)
    }

    /// Reads the contents of a group and its `)`.
    fn translate_group_body(
        &mut self,
        opening: &str,
        flags: PatternFlags,
    ) -> ParseResult<PatternFragment> {
        if self.depth == DEPTH_MAX {
            return Err(format!("groups are nested more than {DEPTH_MAX} deep"));
        }
        let outer = std::mem::replace(&mut self.flags, flags);
        self.depth += 1;
        let inner = self.translate_alternatives()?;
        if !self.consume_prefix(b")") {
            return Err("a group has no closing )".into());
        }
        self.depth -= 1;
        self.flags = outer;
        Ok(PatternFragment {
            text: format!("{opening}{})", inner.text),
            elements: inner.elements.saturating_add(1),
            is_repeatable: true,
        })
    }
}
