//! The tokens of an SQL filter expression.

use super::expression::{Expression, Literal, PROPERTY_NAMES, Scalar};

/// RabbitMQ's limits.
const CHARACTERS_MAX: usize = 4096;
const TOKENS_MAX: usize = 200;

/// The operators and punctuation. Longer signs come first, so that `<=` is not read as `<`.
const SIGNS: [&str; 15] = [
    "<>", "!=", "<=", ">=", "=", "<", ">", "+", "-", "*", "/", "%", "(", ")", ",",
];

/// The keywords. Those from `EXISTS` on are reserved, but not implemented.
const KEYWORDS: [&str; 18] = [
    "AND",
    "OR",
    "NOT",
    "LIKE",
    "IN",
    "IS",
    "NULL",
    "ESCAPE",
    "UTC",
    "EXISTS",
    "NAN",
    "INF",
    "LOWER",
    "UPPER",
    "LEFT",
    "RIGHT",
    "SUBSTRING",
    "DATE",
];

#[derive(Clone, Debug)]
pub(super) enum Token {
    /// A keyword or a sign.
    Word(&'static str),
    /// A string literal, without its quotes.
    Text(String),
    /// A literal that is not a string, or an identifier.
    Operand(Expression),
    End,
}

/// An error message with the position of a character, counted from 1.
pub(super) fn error_at(position: usize, reason: &str) -> String {
    format!("at position {position}: {reason}")
}

/// Splits an expression into tokens, each with its position. The last is [`Token::End`].
pub(super) fn tokenize(sql: &str) -> Result<Vec<(usize, Token)>, String> {
    if sql.chars().count() > CHARACTERS_MAX {
        return Err(error_at(
            CHARACTERS_MAX + 1,
            "the expression is longer than 4096 characters",
        ));
    }

    let mut tokens = Vec::new();
    let mut rest = sql;
    loop {
        rest = rest.trim_ascii_start();
        let consumed = sql.get(..sql.len() - rest.len()).unwrap_or_default();
        let position = consumed.chars().count() + 1;
        if rest.is_empty() {
            tokens.push((position, Token::End));
            return Ok(tokens);
        }
        if tokens.len() == TOKENS_MAX {
            return Err(error_at(
                position,
                "the expression has more than 200 tokens",
            ));
        }
        let token = read_token(&mut rest).map_err(|reason| error_at(position, reason))?;
        tokens.push((position, token));
    }
}

/// Reads one token, and advances `rest` past it.
fn read_token(rest: &mut &str) -> Result<Token, &'static str> {
    for sign in SIGNS {
        if let Some(after) = rest.strip_prefix(sign) {
            *rest = after;
            return Ok(Token::Word(sign));
        }
    }

    match rest.chars().next().unwrap_or_default() {
        quote @ ('\'' | '"') => read_quoted(rest, quote)
            .map(Token::Text)
            .ok_or("the string has no closing quote"),
        // Square brackets quote the name of an application property. Brackets in it are doubled.
        '[' => {
            let name = read_quoted(rest, ']')
                .ok_or("the name has no closing ]")?
                .replace("[[", "[");
            Ok(Token::Operand(Expression::ApplicationProperty(
                name.into_bytes().into(),
            )))
        }
        '0'..='9' => read_number(rest)
            .map(|literal| Token::Operand(Expression::Literal(literal)))
            .ok_or("the number is invalid"),
        'a'..='z' | 'A'..='Z' => classify_word(take_while(rest, |_, current| {
            current.is_ascii_alphanumeric() || matches!(current, '_' | '.')
        })),
        _ => Err("unexpected character; put a name with other characters in [ ]"),
    }
}

/// Takes characters while `accepts` is true for the previous character and the current one.
fn take_while<'a>(rest: &mut &'a str, accepts: impl Fn(char, char) -> bool) -> &'a str {
    let mut previous = ' ';
    let mut end = 0;
    for current in rest.chars() {
        if !accepts(previous, current) {
            break;
        }
        previous = current;
        end += current.len_utf8();
    }
    let (taken, after) = rest.split_at_checked(end).unwrap_or_default();
    *rest = after;
    taken
}

/// Reads quoted text from its opening character up to `close`. A doubled `close` stands for one
/// literal character. Returns `None` if the text is not terminated.
fn read_quoted(rest: &mut &str, close: char) -> Option<String> {
    let mut text = String::new();
    let mut after = rest.get(1..)?;
    loop {
        let (part, after_close) = after.split_once(close)?;
        text.push_str(part);
        let Some(after_doubled_close) = after_close.strip_prefix(close) else {
            *rest = after_close;
            return Some(text);
        };
        text.push(close);
        after = after_doubled_close;
    }
}

/// Reads an integer or a floating-point number. A literal that starts with `0x` is a binary.
fn read_number(rest: &mut &str) -> Option<Literal> {
    if let Some(after) = rest.strip_prefix("0x") {
        *rest = after;
        let digits = take_while(rest, |_, current| current.is_ascii_hexdigit());
        return decode_hex(digits).map(Literal::Bytes);
    }
    let text = take_while(rest, |previous, current| {
        let is_exponent_sign = matches!(previous, 'e' | 'E') && matches!(current, '+' | '-');
        matches!(current, '0'..='9' | '.' | 'e' | 'E') || is_exponent_sign
    });
    let scalar = match text.parse() {
        Ok(integer) => Scalar::Integer(integer),
        Err(_) => Scalar::Float(text.parse().ok()?),
    };
    Some(Literal::Scalar(scalar))
}

fn decode_hex(digits: &str) -> Option<Box<[u8]>> {
    let (pairs, remainder) = digits.as_bytes().as_chunks::<2>();
    if pairs.is_empty() || !remainder.is_empty() {
        return None;
    }
    pairs
        .iter()
        .map(|pair| u8::from_str_radix(str::from_utf8(pair).ok()?, 16).ok())
        .collect()
}

/// Classifies a word as a keyword, a boolean or the name of a field.
fn classify_word(text: &str) -> Result<Token, &'static str> {
    if let Some(keyword) = KEYWORDS
        .iter()
        .find(|keyword| keyword.eq_ignore_ascii_case(text))
    {
        return Ok(Token::Word(keyword));
    }

    let application_property = |name: &str| Expression::ApplicationProperty(name.as_bytes().into());
    Ok(Token::Operand(match text.split_once('.') {
        // A word without a section prefix is `true`, `false` or an application property.
        None => match text.to_ascii_lowercase().parse() {
            Ok(flag) => Expression::Literal(Literal::Scalar(Scalar::Bool(flag))),
            Err(_) => application_property(text),
        },
        Some(("a" | "application_properties", name)) if !name.is_empty() => {
            application_property(name)
        }
        Some(("h" | "header", "priority")) => Expression::Priority,
        Some(("p" | "properties", name)) => {
            let position = PROPERTY_NAMES
                .iter()
                .position(|known| known.replace('-', "_") == name)
                .ok_or("there is no such field of properties; use one such as p.message_id")?;
            Expression::Property(position)
        }
        Some(_) => return Err("unknown field; use p.FIELD, a.NAME or h.priority"),
    }))
}
