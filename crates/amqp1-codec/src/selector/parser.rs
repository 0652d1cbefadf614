//! A recursive descent parser for SQL filter expressions. Its methods are named after the rules of
//! this grammar.
//!
//! ```text
//! or         := and ("OR" and)*
//! and        := not ("AND" not)*
//! not        := "NOT" not | comparison
//! comparison := sum [("=" | "<>" | "!=" | "<" | "<=" | ">" | ">=") sum | "IS" ["NOT"] "NULL"
//!               | ["NOT"] "IN" "(" sum ("," sum)* ")" | ["NOT"] "LIKE" string ["ESCAPE" string]]
//! sum        := product (("+" | "-") product)*
//! product    := unary (("*" | "/" | "%") unary)*
//! unary      := ["+" | "-"] primary
//! primary    := literal | identifier | "UTC" "(" ")" | "(" or ")"
//! ```

use super::expression::{Expression, Literal, Operator, PatternElement, Scalar};
use super::token::{Token, error_at, tokenize};

type Parsed = Result<Expression, String>;

const COMPARISONS: [(&str, Operator); 7] = [
    ("=", Operator::Equal),
    ("<>", Operator::Unequal),
    ("!=", Operator::Unequal),
    ("<", Operator::Less),
    ("<=", Operator::LessOrEqual),
    (">", Operator::Greater),
    (">=", Operator::GreaterOrEqual),
];
const PLUS_AND_MINUS: [(&str, Operator); 2] = [("+", Operator::Add), ("-", Operator::Subtract)];
const PRODUCT_OPERATORS: [(&str, Operator); 3] = [
    ("*", Operator::Multiply),
    ("/", Operator::Divide),
    ("%", Operator::Remainder),
];

pub(super) fn parse(sql: &str) -> Parsed {
    let mut parser = Parser {
        rest: &tokenize(sql)?,
    };
    let expression = parser.or()?;
    match parser.rest {
        [(_, Token::End)] => Ok(expression),
        _ => Err(parser.expectation_error("an operator or the end")),
    }
}

struct Parser<'a> {
    /// The remaining tokens, each with its position.
    rest: &'a [(usize, Token)],
}

impl<'a> Parser<'a> {
    /// Formats an error that says what was expected at the position of the next token.
    fn expectation_error(&self, what: &str) -> String {
        error_at(
            self.rest.first().map_or(0, |(position, _)| *position),
            &format!("expected {what}"),
        )
    }

    /// Takes the next token if `read` accepts it.
    fn take<T>(&mut self, read: impl FnOnce(&'a Token) -> Option<T>) -> Option<T> {
        let ((_, token), rest) = self.rest.split_first()?;
        let value = read(token)?;
        self.rest = rest;
        Some(value)
    }

    /// Takes the next token if it is this keyword or sign, and returns whether it was.
    fn take_word(&mut self, word: &str) -> bool {
        match self.rest {
            [(_, Token::Word(next)), rest @ ..] if *next == word => {
                self.rest = rest;
                true
            }
            _ => false,
        }
    }

    fn expect(&mut self, word: &str) -> Result<(), String> {
        if self.take_word(word) {
            Ok(())
        } else {
            Err(self.expectation_error(word))
        }
    }

    fn take_operator(&mut self, operators: &[(&str, Operator)]) -> Option<Operator> {
        for (word, operator) in operators {
            if self.take_word(word) {
                return Some(*operator);
            }
        }
        None
    }

    fn take_text(&mut self) -> Option<&'a str> {
        self.take(|token| {
            if let Token::Text(text) = token {
                Some(text.as_str())
            } else {
                None
            }
        })
    }

    /// Parses operands with left-associative operators between them.
    fn parse_left_associative(
        &mut self,
        operators: &[(&str, Operator)],
        operand: fn(&mut Self) -> Parsed,
    ) -> Parsed {
        let mut left = operand(self)?;
        while let Some(operator) = self.take_operator(operators) {
            left = Expression::Binary(operator, left.into(), operand(self)?.into());
        }
        Ok(left)
    }

    fn or(&mut self) -> Parsed {
        self.parse_left_associative(&[("OR", Operator::Or)], Self::and)
    }

    fn and(&mut self) -> Parsed {
        self.parse_left_associative(&[("AND", Operator::And)], Self::not)
    }

    fn not(&mut self) -> Parsed {
        if self.take_word("NOT") {
            return Ok(Expression::Not(self.not()?.into()));
        }
        self.comparison()
    }

    fn comparison(&mut self) -> Parsed {
        let left = Box::new(self.sum()?);
        if let Some(operator) = self.take_operator(&COMPARISONS) {
            return Ok(Expression::Binary(operator, left, self.sum()?.into()));
        }
        let is_null_test = self.take_word("IS");
        let is_negated = self.take_word("NOT");
        let test = if is_null_test {
            self.expect("NULL")?;
            Expression::IsNull(left)
        } else if self.take_word("IN") {
            Expression::In(left, self.parse_choices()?)
        } else if self.take_word("LIKE") {
            Expression::Like(left, self.parse_pattern()?)
        } else if is_negated {
            return Err(self.expectation_error("IN or LIKE"));
        } else {
            *left
        };
        Ok(if is_negated {
            Expression::Not(test.into())
        } else {
            test
        })
    }

    /// Parses the parenthesized list of values after `IN`.
    fn parse_choices(&mut self) -> Result<Vec<Expression>, String> {
        self.expect("(")?;
        let mut choices = vec![self.sum()?];
        while self.take_word(",") {
            choices.push(self.sum()?);
        }
        self.expect(")")?;
        Ok(choices)
    }

    /// Parses the pattern after `LIKE`, with its optional `ESCAPE` clause.
    fn parse_pattern(&mut self) -> Result<Vec<PatternElement>, String> {
        // The error is built first, so that it has the position of the pattern.
        let trailing_escape_error =
            self.expectation_error("a character after the last escape character");
        let mut characters = self
            .take_text()
            .ok_or_else(|| self.expectation_error("a pattern in quotes"))?
            .chars();
        let escape = self.parse_escape()?;

        let mut pattern = Vec::new();
        while let Some(mut character) = characters.next() {
            if Some(character) == escape {
                character = characters
                    .next()
                    .ok_or_else(|| trailing_escape_error.clone())?;
            } else if character == '%' {
                pattern.push(PatternElement::Any);
                continue;
            } else if character == '_' {
                pattern.push(PatternElement::One);
                continue;
            }
            pattern.extend(
                character
                    .encode_utf8(&mut [0; 4])
                    .bytes()
                    .map(PatternElement::Byte),
            );
        }
        Ok(pattern)
    }

    /// Parses the optional `ESCAPE` clause.
    fn parse_escape(&mut self) -> Result<Option<char>, String> {
        if !self.take_word("ESCAPE") {
            return Ok(None);
        }
        let invalid_escape_error = self.expectation_error("one character in quotes");
        let character = self
            .take_text()
            .and_then(|text| text.parse().ok())
            .ok_or(invalid_escape_error)?;
        Ok(Some(character))
    }

    fn sum(&mut self) -> Parsed {
        self.parse_left_associative(&PLUS_AND_MINUS, Self::product)
    }

    fn product(&mut self) -> Parsed {
        self.parse_left_associative(&PRODUCT_OPERATORS, Self::unary)
    }

    fn unary(&mut self) -> Parsed {
        let Some(sign) = self.take_operator(&PLUS_AND_MINUS) else {
            return self.primary();
        };
        // A unary sign is evaluated as `0 + x` or `0 - x`.
        let zero = Expression::Literal(Literal::Scalar(Scalar::Integer(0)));
        Ok(Expression::Binary(
            sign,
            zero.into(),
            self.primary()?.into(),
        ))
    }

    fn primary(&mut self) -> Parsed {
        if self.take_word("(") {
            let inner = self.or()?;
            self.expect(")")?;
            return Ok(inner);
        }
        if self.take_word("UTC") {
            self.expect("(")?;
            self.expect(")")?;
            return Ok(Expression::Now);
        }
        let operand = self.take(|token| match token {
            Token::Operand(operand) => Some(operand.clone()),
            Token::Text(text) => Some(Expression::Literal(Literal::Bytes(text.as_bytes().into()))),
            Token::Word(_) | Token::End => None,
        });
        operand.ok_or_else(|| self.expectation_error("a name, a literal or an opening parenthesis"))
    }
}
