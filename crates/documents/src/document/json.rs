//! Validates JSON and copies it in the form that SQLite and PostgreSQL both keep unchanged: no
//! white space, duplicate keys, exponents, NUL characters or optional escapes.
//!
//! `serde_json` cannot do this: it rejects lone surrogates and huge numbers, and its tree of a
//! payload is many times the payload's size.

use std::fmt::Write;

use super::DOCUMENT_BYTES_MAX;

/// The deepest nesting of arrays and objects. It leaves room below `serde_json`'s limit of 128 for
/// the objects that are later wrapped around a payload.
const DEPTH_MAX: usize = 100;

/// The most values in a document. PostgreSQL needs several hundred bytes for each while parsing.
const VALUES_MAX: usize = 500_000;

/// The longest number that keeps its digits.
const NUMBER_BYTES_MAX: usize = 40;

/// Room for the fields that the broker adds, so that they seldom cause a second allocation.
const SPARE_BYTES: usize = 128;

const UNICODE_ESCAPE_BYTES: usize = r"\u0000".len();

/// A JSON value in normal form.
pub(super) struct Json {
    pub(super) text: String,
    /// During parsing, the members of all unfinished objects. Afterwards, only the members of the
    /// outermost object remain.
    members: Vec<Member>,
}

/// The position of `"key":value` in the text.
#[derive(Clone, Copy)]
struct Member {
    start: usize,
    colon: usize,
    end: usize,
}

/// A recursive-descent parser that appends the normal form to `json`. Its methods return `None` if
/// the input is invalid or exceeds a limit.
struct Parser<'a> {
    rest: &'a str,
    json: Json,
    value_count: usize,
}

impl Json {
    /// Parses and normalizes the input. Returns `None` if it is not JSON or exceeds a limit.
    pub(super) fn parse(input: &str) -> Option<Self> {
        let json = Self {
            text: String::with_capacity(input.len() + SPARE_BYTES),
            members: Vec::with_capacity(16),
        };
        let mut parser = Parser {
            rest: input,
            json,
            value_count: 0,
        };
        parser.copy_value(0)?;
        parser.peek().is_none().then_some(parser.json)
    }

    /// The key and the whole text of each member, if the value is an object.
    pub(super) fn members(&self) -> impl Iterator<Item = (&str, &str)> {
        self.members
            .iter()
            .map(|member| (member.key(&self.text), member.text(&self.text)))
    }

    /// Removes duplicate keys from the object whose members start at index `first_member`. The last
    /// occurrence of each key stays.
    fn remove_duplicates(&mut self, first_member: usize) -> Option<()> {
        let text = &self.text;
        // Comparing the lengths first avoids most comparisons of text.
        let key = |member: &Member| (member.colon - member.start, member.key(text));
        let members = self.members.get_mut(first_member..)?;
        let start = members.first()?.start;
        // Among equal keys the last member sorts first, so `dedup_by_key` keeps it.
        members.sort_unstable_by(|a, b| key(a).cmp(&key(b)).then(b.start.cmp(&a.start)));
        // If all neighbouring keys differ, there are no duplicates.
        if members.is_sorted_by(|a, b| key(a) != key(b)) {
            return Some(());
        }

        let mut unique_members = self.members.split_off(first_member);
        unique_members.dedup_by_key(|member| key(member));
        unique_members.sort_unstable_by_key(|member| member.start);
        // Write the object again without the duplicates, and adjust the members' positions.
        let mut object = String::new();
        for member in unique_members {
            let shift = member.start - start - object.len();
            object.extend([member.text(text), ","]);
            self.members.push(Member {
                start: member.start - shift,
                colon: member.colon - shift,
                end: member.end - shift,
            });
        }
        object.pop();
        self.text.replace_range(start.., &object);
        Some(())
    }
}

impl Member {
    fn key(self, text: &str) -> &str {
        text.get(self.start + 1..self.colon - 1).unwrap_or_default()
    }

    fn text(self, text: &str) -> &str {
        text.get(self.start..self.end).unwrap_or_default()
    }
}

impl<'a> Parser<'a> {
    fn copy_value(&mut self, depth: usize) -> Option<()> {
        match self.peek()? {
            b'{' if depth < DEPTH_MAX => self.copy_object(depth),
            b'[' if depth < DEPTH_MAX => self.copy_array(depth),
            b'"' => self.copy_string(),
            b't' => self.copy_token("true"),
            b'f' => self.copy_token("false"),
            b'n' if self.rest.starts_with("nu") => self.copy_token("null"),
            // NaN and infinity are accepted only inside an object or array.
            b'n' | b'N' | b'i' | b'I' | b'-' | b'+' if depth > 0 && self.copy_non_finite() => {
                Some(())
            }
            _ => self.copy_number(),
        }?;
        self.value_count += 1;
        (self.value_count <= VALUES_MAX && self.json.text.len() <= DOCUMENT_BYTES_MAX).then_some(())
    }

    fn copy_object(&mut self, depth: usize) -> Option<()> {
        self.copy_token("{")?;
        if self.peek()? == b'}' {
            return self.copy_token("}");
        }
        let first_member = self.json.members.len();
        loop {
            let start = self.json.text.len();
            self.copy_string()?;
            let colon = self.json.text.len();
            self.copy_token(":")?;
            self.copy_value(depth + 1)?;
            let end = self.json.text.len();
            self.json.members.push(Member { start, colon, end });
            if self.copy_token(",").is_none() {
                break;
            }
        }
        self.json.remove_duplicates(first_member)?;
        if depth > 0 {
            self.json.members.truncate(first_member);
        }
        self.copy_token("}")
    }

    fn copy_array(&mut self, depth: usize) -> Option<()> {
        self.copy_token("[")?;
        if self.peek()? != b']' {
            self.copy_value(depth + 1)?;
            while self.copy_token(",").is_some() {
                self.copy_value(depth + 1)?;
            }
        }
        self.copy_token("]")
    }

    fn copy_string(&mut self) -> Option<()> {
        self.copy_token("\"")?;
        loop {
            let plain = self.take(self.rest.bytes().position(needs_escape)?)?;
            self.json.text.push_str(plain);
            match self.take(1)? {
                "\"" => break,
                "\\" => {
                    let character = self.read_escape()?;
                    push_escaped(&mut self.json.text, character);
                }
                _ => return None,
            }
        }
        self.json.text.push('"');
        Some(())
    }

    /// The character that the text after a backslash stands for.
    fn read_escape(&mut self) -> Option<char> {
        Some(match self.take(1)? {
            "\"" => '"',
            "\\" => '\\',
            "/" => '/',
            "b" => '\u{8}',
            "f" => '\u{c}',
            "n" => '\n',
            "r" => '\r',
            "t" => '\t',
            "u" => self.read_unicode_escape()?,
            _ => return None,
        })
    }

    fn read_unicode_escape(&mut self) -> Option<char> {
        let mut code = code_unit(self.take(4)?)?;
        // A high surrogate and a low surrogate together are one character.
        if let (0xd800..0xdc00, Some(low @ 0xdc00..0xe000)) =
            (code, self.rest.strip_prefix("\\u").and_then(code_unit))
        {
            self.take(UNICODE_ESCAPE_BYTES)?;
            code = 0x1_0000 + ((code - 0xd800) << 10) + (low - 0xdc00);
        }
        // PostgreSQL accepts neither NUL nor a lone surrogate, so both are replaced.
        if code == 0 {
            return Some(char::REPLACEMENT_CHARACTER);
        }
        Some(char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER))
    }

    /// Writes `null` for a NaN or an infinity, as C, Python and JavaScript print them. Returns
    /// whether the input has one.
    fn copy_non_finite(&mut self) -> bool {
        let unsigned = self.rest.strip_prefix(['-', '+']).unwrap_or(self.rest);
        let rest = ["nan", "infinity", "inf"].into_iter().find_map(|word| {
            let (start, rest) = unsigned.split_at_checked(word.len())?;
            start.eq_ignore_ascii_case(word).then_some(rest)
        });
        if let Some(rest) = rest {
            self.rest = rest;
            self.json.text.push_str("null");
        }
        rest.is_some()
    }

    fn copy_number(&mut self) -> Option<()> {
        let start = self.rest;
        self.skip(&['-']);
        if !self.skip(&['0']) {
            self.skip_digits()?;
        }
        if self.skip(&['.']) {
            self.skip_digits()?;
        }
        let mantissa = start.get(..start.len() - self.rest.len())?;
        if self.skip(&['e', 'E']) {
            self.skip(&['+', '-']);
            self.skip_digits()?;
        }
        let number = start.get(..start.len() - self.rest.len())?;
        push_number(&mut self.json.text, number, mantissa)
    }

    fn skip_digits(&mut self) -> Option<()> {
        let count = self.rest.bytes().take_while(u8::is_ascii_digit).count();
        if count == 0 {
            return None;
        }
        self.take(count)?;
        Some(())
    }

    /// Skips white space, and returns the next byte.
    fn peek(&mut self) -> Option<u8> {
        loop {
            match self.rest.bytes().next()? {
                b' ' | b'\t' | b'\n' | b'\r' => self.take(1)?,
                byte => return Some(byte),
            };
        }
    }

    /// Copies `token` to the output. Returns `None` if it is not the next token.
    #[inline]
    fn copy_token(&mut self, token: &str) -> Option<()> {
        self.peek()?;
        self.rest = self.rest.strip_prefix(token)?;
        self.json.text.push_str(token);
        Some(())
    }

    /// Skips the next character if it is one of these, and returns whether it was.
    fn skip(&mut self, one_of: &[char]) -> bool {
        let rest = self.rest.strip_prefix(one_of);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn take(&mut self, bytes: usize) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_at_checked(bytes)?;
        self.rest = rest;
        Some(taken)
    }
}

/// Appends text without NUL as a JSON string.
pub(super) fn push_quoted(json: &mut String, text: &str) {
    json.push('"');
    if text.bytes().any(needs_escape) {
        for character in text.chars() {
            push_escaped(json, character);
        }
    } else {
        json.push_str(text);
    }
    json.push('"');
}

/// How many bytes [`push_quoted`] appends.
pub(super) fn quoted_bytes(text: &str) -> usize {
    let escaped_bytes = |byte: u8| match short_escape(char::from(byte)) {
        Some(_) => 2,
        None if byte < b' ' => UNICODE_ESCAPE_BYTES,
        None => 1,
    };
    let quote_bytes = 2;
    quote_bytes + text.bytes().map(escaped_bytes).sum::<usize>()
}

/// Writes a number as PostgreSQL prints it: without an exponent or a negative zero.
fn push_number(json: &mut String, number: &str, mantissa: &str) -> Option<()> {
    let is_zero = !mantissa.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
    let has_exponent = number.len() != mantissa.len();
    if !has_exponent && number.len() <= NUMBER_BYTES_MAX {
        let unsigned = number.trim_start_matches('-');
        json.push_str(if is_zero { unsigned } else { number });
    } else if is_zero {
        json.push_str("0.0");
    } else {
        let double: f64 = number.parse().ok()?;
        if double == 0.0 || double.is_infinite() {
            // The number is out of a float's range, so it is kept as a string.
            push_quoted(json, number);
        } else {
            let fraction = if double.fract() == 0.0 { ".0" } else { "" };
            write!(json, "{double}{fraction}").ok()?;
        }
    }
    Some(())
}

fn push_escaped(json: &mut String, character: char) {
    match short_escape(character) {
        Some(letter) => json.extend(['\\', letter]),
        None if character < ' ' => {
            let _ = write!(json, "\\u{:04x}", u32::from(character));
        }
        None => json.push(character),
    }
}

fn short_escape(character: char) -> Option<char> {
    match character {
        '"' | '\\' => Some(character),
        '\u{8}' => Some('b'),
        '\u{c}' => Some('f'),
        '\n' => Some('n'),
        '\r' => Some('r'),
        '\t' => Some('t'),
        _ => None,
    }
}

fn needs_escape(byte: u8) -> bool {
    byte == b'"' || byte == b'\\' || byte < b' '
}

/// The four hexadecimal digits at the start of the text.
fn code_unit(text: &str) -> Option<u32> {
    let mut digits = text.get(..4)?.chars();
    digits.try_fold(0, |code, digit| Some(code * 16 + digit.to_digit(16)?))
}
