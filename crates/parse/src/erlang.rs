//! Parses Erlang terms, as in RabbitMQ's `advanced.config`. Nothing is evaluated.

use std::fmt;

/// The longest text that is parsed.
pub const TEXT_BYTES_MAX: usize = 1 << 20;
/// The deepest nesting of lists, tuples, maps and calls.
pub const DEPTH_MAX: usize = 32;

/// A term, and the line on which it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// The content of the term.
    pub value: Value,
    /// The first line is 1.
    pub line: u64,
}

/// The content of a [`Term`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// An atom, without its quotes.
    Atom(String),
    /// An integer in decimal, or a floating-point number as it was written.
    Number(String),
    /// A string or a binary.
    Text(String),
    /// A list. A map becomes a list of pairs.
    List(Vec<Term>),
    /// A tuple.
    Tuple(Vec<Term>),
    /// A call such as `module:function(1)`, with its name and its arguments. A reference to a function
    /// has the name `fun`, and the last item of a list with its tail has the name `|`.
    Call(String, Vec<Term>),
}

/// What is wrong with a text. It does not quote the text, which may hold a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Error {
    /// The line of the mistake.
    pub line: u64,
    expected: &'static str,
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "expected {}", self.expected)
    }
}

impl Term {
    /// Returns the text of an atom, a number, a string or a binary.
    pub fn as_scalar(&self) -> Option<&str> {
        match &self.value {
            Value::Atom(text) | Value::Number(text) | Value::Text(text) => Some(text),
            Value::List(_) | Value::Tuple(_) | Value::Call(..) => None,
        }
    }

    /// Returns the items of a list.
    pub fn as_list(&self) -> Option<&[Self]> {
        if let Value::List(items) = &self.value {
            return Some(items);
        }
        None
    }

    /// Returns the items of a tuple.
    pub fn as_tuple(&self) -> Option<&[Self]> {
        if let Value::Tuple(items) = &self.value {
            return Some(items);
        }
        None
    }

    /// Returns the key and the value of a pair such as `{heartbeat, 30}`.
    pub fn as_property(&self) -> Option<(&str, &Self)> {
        let [key, value] = self.as_tuple()? else {
            return None;
        };
        Some((key.as_scalar()?, value))
    }
}

/// Parses one term, which a full stop may follow.
pub fn parse(text: &str) -> Result<Term, Error> {
    let mut parser = Parser {
        rest: text,
        line: 1,
    };
    if text.len() > TEXT_BYTES_MAX {
        return Err(parser.error("at most 1 MiB of text"));
    }
    let term = parser.term(0)?;
    parser.take(".");
    parser.skip_blanks();
    if !parser.rest.is_empty() {
        return Err(parser.error("nothing after the term"));
    }
    Ok(term)
}

struct Parser<'a> {
    rest: &'a str,
    line: u64,
}

impl<'a> Parser<'a> {
    fn term(&mut self, depth: usize) -> Result<Term, Error> {
        if depth > DEPTH_MAX {
            return Err(self.error("at most 32 levels of nesting"));
        }
        self.skip_blanks();
        let line = self.line;
        let inner = |parser: &mut Self| parser.term(depth + 1);
        let value = if self.take("[") {
            Value::List(self.items("]", |parser| parser.list_item(depth + 1))?)
        } else if self.take("$") {
            Value::Number(u32::from(self.character()?).to_string())
        } else if self.take("{") {
            Value::Tuple(self.items("}", inner)?)
        } else if self.take("#{") {
            Value::List(self.items("}", |parser| parser.map_pair(depth + 1))?)
        } else if self.take("<<") {
            Value::Text(self.items(">>", Self::segment)?.concat())
        } else if self.take("'") {
            Value::Atom(self.quoted('\'')?)
        } else if self.rest.starts_with('"') {
            Value::Text(self.strings()?)
        } else if self.take("~\"") || self.take("~b\"") || self.take("~s\"") {
            Value::Text(self.quoted('"')?)
        } else if self.rest.starts_with(|c: char| c.is_ascii_lowercase()) {
            let name = self.take_while(|c| c.is_alphanumeric() || "_@:".contains(c));
            if name == "fun" {
                self.skip_blanks();
                self.take_while(|c| c.is_alphanumeric() || "_@:/".contains(c));
                Value::Call(name.to_owned(), Vec::new())
            } else if self.take("(") {
                Value::Call(name.to_owned(), self.items(")", inner)?)
            } else {
                Value::Atom(name.to_owned())
            }
        } else {
            Value::Number(self.number()?)
        };
        Ok(Term { value, line })
    }

    /// Parses items that commas separate, and the closing bracket.
    fn items<T>(
        &mut self,
        end: &str,
        item: impl Fn(&mut Self) -> Result<T, Error>,
    ) -> Result<Vec<T>, Error> {
        let mut items = Vec::new();
        while !self.take(end) {
            if !items.is_empty() && !self.take(",") {
                return Err(self.error("a comma or a closing bracket"));
            }
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Parses an item of a list, with the tail that may follow it.
    fn list_item(&mut self, depth: usize) -> Result<Term, Error> {
        let head = self.term(depth)?;
        if !self.take("|") {
            return Ok(head);
        }
        Ok(Term {
            line: head.line,
            value: Value::Call("|".to_owned(), vec![head, self.term(depth)?]),
        })
    }

    /// Parses what follows the `$` of a character's code.
    fn character(&mut self) -> Result<char, Error> {
        let missing = self.error("a character after the $");
        match self.next_char().ok_or(missing)? {
            '\\' => self.escaped(),
            c => Ok(c),
        }
    }

    fn map_pair(&mut self, depth: usize) -> Result<Term, Error> {
        let key = self.term(depth)?;
        if !self.take("=>") {
            return Err(self.error("=> after the key"));
        }
        Ok(Term {
            line: key.line,
            value: Value::Tuple(vec![key, self.term(depth)?]),
        })
    }

    /// Parses one part of a binary, which is a string or the code of a character.
    fn segment(&mut self) -> Result<String, Error> {
        self.skip_blanks();
        let text = if self.rest.starts_with('"') {
            self.strings()?
        } else {
            let code = self.number()?.parse::<u8>().ok().filter(u8::is_ascii);
            char::from(code.ok_or_else(|| self.error("a binary of text"))?).into()
        };
        self.take("/utf8");
        Ok(text)
    }

    /// Parses adjacent strings, which form one.
    fn strings(&mut self) -> Result<String, Error> {
        let mut text = String::new();
        while self.take("\"") {
            text += &self.quoted('"')?;
        }
        Ok(text)
    }

    /// Parses the rest of a string or a quoted atom.
    fn quoted(&mut self, quote: char) -> Result<String, Error> {
        let unclosed = self.error("a closing quote");
        let mut text = String::new();
        loop {
            match self.next_char().ok_or(unclosed)? {
                '\\' => text.push(self.escaped()?),
                c if c == quote => return Ok(text),
                c => text.push(c),
            }
        }
    }

    /// Parses what follows a backslash.
    fn escaped(&mut self) -> Result<char, Error> {
        let invalid = self.error("a character or its code after the backslash");
        let code = if self.rest.starts_with(|c: char| c.is_digit(8)) {
            self.digits(8, 3)
        } else {
            match self.next_char().ok_or(invalid)? {
                'x' if self.rest.starts_with('{') => {
                    self.next_char();
                    let code = self.digits(16, 6);
                    self.next_char().filter(|c| *c == '}').and(code)
                }
                'x' => self.digits(16, 2),
                '^' => self.next_char().map(|c| u32::from(c) % 32),
                'b' => Some(8),
                't' => Some(9),
                'n' => Some(10),
                'v' => Some(11),
                'f' => Some(12),
                'r' => Some(13),
                'e' => Some(27),
                's' => Some(32),
                'd' => Some(127),
                other => Some(other.into()),
            }
        };
        code.and_then(char::from_u32).ok_or(invalid)
    }

    fn digits(&mut self, radix: u32, count_max: usize) -> Option<u32> {
        let mut count = 0;
        let digits = self.take_while(|c| {
            count += 1;
            count <= count_max && c.is_digit(radix)
        });
        u32::from_str_radix(digits, radix).ok()
    }

    fn number(&mut self) -> Result<String, Error> {
        let invalid = self.error("an atom, a number, a string, a list or a tuple");
        let word = self.take_while(|c| c.is_ascii_alphanumeric() || "+-_#.".contains(c));
        let text = word.trim_end_matches('.').replace('_', "");
        if let Some((radix, digits)) = text.split_once('#') {
            let radix = radix.parse().ok().filter(|radix| (2..=36).contains(radix));
            let number = radix.and_then(|radix| u64::from_str_radix(digits, radix).ok());
            return number.map(|number| number.to_string()).ok_or(invalid);
        }
        let is_number = text.parse::<f64>().is_ok_and(f64::is_finite);
        is_number.then_some(text).ok_or(invalid)
    }

    /// Skips white space and comments, and then `token` if it follows. Returns whether it did.
    fn take(&mut self, token: &str) -> bool {
        self.skip_blanks();
        let rest = self.rest.strip_prefix(token);
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    fn skip_blanks(&mut self) {
        self.take_while(char::is_whitespace);
        while self.rest.starts_with('%') {
            self.take_while(|c| c != '\n');
            self.take_while(char::is_whitespace);
        }
    }

    fn take_while(&mut self, mut accepts: impl FnMut(char) -> bool) -> &'a str {
        let end = self.rest.find(|c| !accepts(c)).unwrap_or(self.rest.len());
        let (taken, rest) = self.rest.split_at(end);
        self.line += taken.matches('\n').count() as u64;
        self.rest = rest;
        taken
    }

    fn next_char(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let next = chars.next()?;
        self.line += u64::from(next == '\n');
        self.rest = chars.as_str();
        Some(next)
    }

    fn error(&self, expected: &'static str) -> Error {
        Error {
            line: self.line,
            expected,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn print(term: &Term) -> String {
        let list = |items: &[Term]| items.iter().map(print).collect::<Vec<_>>().join(" , ");
        let escape = |text: &str| -> String {
            let codes = text.chars().map(|c| format!("\\x{{{:x}}}", u32::from(c)));
            codes.collect()
        };
        match &term.value {
            Value::Atom(text) => format!("'{}'", escape(text)),
            Value::Number(text) => text.clone(),
            Value::Text(text) => format!("<<\"{}\"/utf8>>", escape(text)),
            Value::List(items) => format!("[{}]", list(items)),
            Value::Tuple(items) => format!("{{ {} }}", list(items)),
            Value::Call(name, items) => format!("{name}({})", list(items)),
        }
    }

    fn terms() -> impl Strategy<Value = Term> {
        let term = |value| Term { value, line: 1 };
        let scalar = prop_oneof![
            ".{0,8}".prop_map(Value::Atom),
            ".{0,8}".prop_map(Value::Text),
            any::<i64>().prop_map(|number| Value::Number(number.to_string())),
        ];
        scalar
            .prop_map(term)
            .prop_recursive(5, 40, 4, move |inner| {
                let items = || prop::collection::vec(inner.clone(), 0..4);
                prop_oneof![
                    items().prop_map(Value::List),
                    items().prop_map(Value::Tuple),
                    items().prop_map(|items| Value::Call("a:b".to_owned(), items)),
                ]
                .prop_map(term)
            })
    }

    proptest! {
        #[test]
        fn a_printed_term_is_parsed_again(term in terms()) {
            prop_assert_eq!(parse(&format!("{}. % end", print(&term))), Ok(term));
        }

        #[test]
        fn an_error_has_a_line_of_the_text(text in r#"([\[\]{}(),.%"'\\#a1x^ \né]|<<|>>|=>){0,30}"#) {
            let line = parse(&text).map_or_else(|error| error.line, |term| term.line);
            prop_assert!((1..=text.matches('\n').count() as u64 + 1).contains(&line));
        }
    }

    #[test]
    fn other_spellings_have_the_same_value() {
        for (text, same) in [
            ("16#FF", "255"),
            (r"[$a, $\n]", "[97, 10]"),
            ("1_000.", "1000"),
            (r#"[~"/", ~b"a"]"#, r#"[<<"/">>, "a"]"#),
            (r#""a%" "\s\101\x42\q""#, r#"<<"a% ABq">>"#),
            ("<<104,\"i\">>", "\"hi\""),
            ("#{a => [b]}", "[{a, ['b']}]"),
        ] {
            assert_eq!(parse(text).unwrap(), parse(same).unwrap(), "{text}");
        }
    }

    #[test]
    fn mistakes_and_limits_are_errors() {
        let deep = "[".repeat(DEPTH_MAX + 2) + &"]".repeat(DEPTH_MAX + 2);
        let long = format!("\"{}\"", "a".repeat(TEXT_BYTES_MAX));
        for (text, line) in [
            ("[a,\n]", 2),
            ("% \"\n{a\n b}", 3),
            ("\n\"open\n", 2),
            ("Variable", 1),
            ("[]. []", 1),
            (&deep, 1),
            (&long, 1),
        ] {
            assert_eq!(parse(text).unwrap_err().line, line, "{text:.20}");
        }
    }
}
