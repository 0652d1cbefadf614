//! Evaluation of a filter expression, in SQL's three-valued logic.
//!
//! The evaluation counts *steps*, which estimate the processor time spent on one message. The count
//! is used to limit the cost of a client's expression.

use std::cmp::Ordering;

use crate::sections::Sections;
use crate::value::Value;

/// The fields of the properties section, in their order.
pub(super) const PROPERTY_NAMES: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];

/// The priority of a message that has none (AMQP 1.0 §3.2.1).
const DEFAULT_PRIORITY: u8 = 4;

/// After this many steps for one message, `LIKE` stops matching and evaluates to unknown.
const STEPS_MAX: u64 = 1 << 20;

/// After this many steps, application properties are found through an index.
const UNINDEXED_STEPS_MAX: u64 = 1 << 14;

/// The steps that are charged for evaluating one node or reading one application property.
const STEPS_PER_VALUE: u64 = 8;

/// An expression tree. Its depth is limited by the number of tokens.
#[derive(Clone, Debug)]
pub(super) enum Expression {
    Literal(Literal),
    /// A field of the properties section, by its position in [`PROPERTY_NAMES`].
    Property(usize),
    /// The application property with this name.
    ApplicationProperty(Box<[u8]>),
    /// Whether there is such an application property, even if it is null.
    HasApplicationProperty(Box<[u8]>),
    Priority,
    Now,
    Not(Box<Self>),
    IsNull(Box<Self>),
    Binary(Operator, Box<Self>, Box<Self>),
    In(Box<Self>, Vec<Self>),
    Like(Box<Self>, Vec<PatternElement>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operator {
    Or,
    And,
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Add,
    Subtract,
    Multiply,
    Divide,
    Remainder,
}

/// An element of a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PatternElement {
    Byte(u8),
    /// One character.
    One,
    /// Any number of characters.
    Any,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Literal {
    Scalar(Scalar<'static>),
    Bytes(Box<[u8]>),
}

impl Literal {
    /// Converts a value. Returns `None` unless the value is of a simple type.
    pub(super) fn from_value(value: Value<'_>) -> Option<Self> {
        // The variants are rebuilt because a literal must not borrow from `value`.
        Some(Self::Scalar(match Scalar::from(value) {
            Scalar::Unknown => return None,
            Scalar::Bytes(bytes) => return Some(Self::Bytes(bytes.into())),
            Scalar::Bool(flag) => Scalar::Bool(flag),
            Scalar::Integer(number) => Scalar::Integer(number),
            Scalar::Float(number) => Scalar::Float(number),
            Scalar::Uuid(uuid) => Scalar::Uuid(uuid),
        }))
    }
}

/// The value of an expression. Strings, symbols and binaries compare as bytes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Scalar<'a> {
    Unknown,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Uuid(u128),
    Bytes(&'a [u8]),
}

impl<'a> From<Value<'a>> for Scalar<'a> {
    fn from(value: Value<'a>) -> Self {
        match value {
            Value::Bool(flag) => Self::Bool(flag),
            Value::F32(number) => Self::Float(number.into()),
            Value::F64(number) => Self::Float(number),
            Value::Uuid(uuid) => Self::Uuid(uuid),
            Value::String(bytes) | Value::Symbol(bytes) | Value::Binary(bytes) => {
                Self::Bytes(bytes)
            }
            _ => value.integer().map_or(Self::Unknown, Self::Integer),
        }
    }
}

impl Scalar<'_> {
    #[expect(
        clippy::cast_precision_loss,
        reason = "mixed arithmetic is approximate"
    )]
    fn to_float(self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(number as f64),
            Self::Float(number) => Some(number),
            _ => None,
        }
    }

    fn compare(self, other: Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(left), Self::Integer(right)) => Some(left.cmp(&right)),
            (Self::Bytes(left), Self::Bytes(right)) => Some(left.cmp(right)),
            _ => self.to_float()?.partial_cmp(&other.to_float()?),
        }
    }

    fn equals(self, other: Self) -> bool {
        self.compare(other).map_or(self == other, Ordering::is_eq)
    }
}

/// The message that an expression is evaluated for.
pub(super) struct EvaluationContext<'a> {
    pub(super) sections: Sections<'a>,
    pub(super) priority: Option<u8>,
    pub(super) now_ms: u64,
    /// The number of steps taken so far.
    pub(super) steps: u64,
    /// The application properties, sorted by name.
    pub(super) sorted_properties: Option<Vec<(&'a [u8], Value<'a>)>>,
}

impl<'a> EvaluationContext<'a> {
    /// Looks up an application property. The search is linear until enough steps have been taken to
    /// justify building a sorted index.
    fn application_property(&mut self, name: &[u8]) -> Option<Value<'a>> {
        if self.steps > UNINDEXED_STEPS_MAX {
            return self.find_in_index(name);
        }

        for (key, value) in self.sections.application_properties.pairs() {
            self.steps += STEPS_PER_VALUE;
            if key.text() == Some(name) {
                return Some(value);
            }
        }
        None
    }

    fn find_in_index(&mut self, name: &[u8]) -> Option<Value<'a>> {
        let index = self.sorted_properties.get_or_insert_with(|| {
            let pairs = self.sections.application_properties.pairs();
            let mut index: Vec<_> = pairs
                .filter_map(|(key, value)| Some((key.text()?, value)))
                .collect();
            index.sort_by_key(|(key, _)| *key);
            self.steps += STEPS_PER_VALUE * index.len() as u64;
            index
        });

        let position = index.partition_point(|(key, _)| *key < name);
        let (key, value) = index.get(position)?;
        (*key == name).then_some(*value)
    }
}

impl Expression {
    pub(super) fn evaluate<'a>(&'a self, context: &mut EvaluationContext<'a>) -> Scalar<'a> {
        context.steps += STEPS_PER_VALUE;
        match self {
            Self::Literal(Literal::Scalar(scalar)) => *scalar,
            Self::Literal(Literal::Bytes(bytes)) => Scalar::Bytes(bytes),
            Self::Property(position) => {
                let mut fields = context.sections.properties;
                fields.nth(*position).unwrap_or_default().into()
            }
            Self::ApplicationProperty(name) => context
                .application_property(name)
                .unwrap_or_default()
                .into(),
            Self::HasApplicationProperty(name) => {
                Scalar::Bool(context.application_property(name).is_some())
            }
            Self::Priority => Scalar::Integer(context.priority.unwrap_or(DEFAULT_PRIORITY).into()),
            Self::Now => Scalar::Integer(context.now_ms.into()),
            Self::IsNull(operand) => Scalar::Bool(operand.evaluate(context) == Scalar::Unknown),
            Self::Not(operand) => match operand.evaluate(context) {
                Scalar::Bool(flag) => Scalar::Bool(!flag),
                _ => Scalar::Unknown,
            },
            Self::Binary(operator, left, right) => {
                operator.apply(left.evaluate(context), right.evaluate(context))
            }
            Self::In(operand, choices) => match operand.evaluate(context) {
                Scalar::Unknown => Scalar::Unknown,
                value => Scalar::Bool(
                    choices
                        .iter()
                        .any(|choice| choice.evaluate(context).equals(value)),
                ),
            },
            Self::Like(operand, pattern) => match operand.evaluate(context) {
                Scalar::Bytes(text) => matches_pattern(text, pattern, &mut context.steps)
                    .map_or(Scalar::Unknown, Scalar::Bool),
                _ => Scalar::Unknown,
            },
        }
    }
}

impl Operator {
    fn apply<'a>(self, left: Scalar<'a>, right: Scalar<'a>) -> Scalar<'a> {
        let compare = |predicate: fn(Ordering) -> bool| {
            Scalar::Bool(left.compare(right).is_some_and(predicate))
        };
        match (self, left, right) {
            (Self::And | Self::Or, ..) => {
                // One true operand decides OR, and one false operand decides AND.
                let decisive = Scalar::Bool(self == Self::Or);
                match (left, right) {
                    _ if left == decisive || right == decisive => decisive,
                    // Neither boolean is decisive, so they are equal.
                    (Scalar::Bool(_), Scalar::Bool(_)) => left,
                    _ => Scalar::Unknown,
                }
            }
            (_, Scalar::Unknown, _) | (_, _, Scalar::Unknown) => Scalar::Unknown,
            (Self::Equal, ..) => Scalar::Bool(left.equals(right)),
            (Self::Unequal, ..) => Scalar::Bool(!left.equals(right)),
            (Self::Less, ..) => compare(Ordering::is_lt),
            (Self::LessOrEqual, ..) => compare(Ordering::is_le),
            (Self::Greater, ..) => compare(Ordering::is_gt),
            (Self::GreaterOrEqual, ..) => compare(Ordering::is_ge),
            _ => self.calculate(left, right).unwrap_or(Scalar::Unknown),
        }
    }

    /// Applies an arithmetic operator. Returns `None` for operands that are not numbers, for an
    /// overflow and for a division by zero.
    fn calculate(self, left: Scalar<'_>, right: Scalar<'_>) -> Option<Scalar<'static>> {
        // Division always uses floating point, even for integers.
        if self != Self::Divide
            && let (Scalar::Integer(left), Scalar::Integer(right)) = (left, right)
        {
            let result = match self {
                Self::Add => left.checked_add(right),
                Self::Subtract => left.checked_sub(right),
                Self::Multiply => left.checked_mul(right),
                Self::Remainder => left.checked_rem(right),
                _ => None,
            };
            return result.map(Scalar::Integer);
        }

        let left = left.to_float()?;
        let right = right.to_float()?;
        let result = match self {
            Self::Add => left + right,
            Self::Subtract => left - right,
            Self::Multiply => left * right,
            Self::Divide => left / right,
            _ => return None,
        };
        result.is_finite().then_some(Scalar::Float(result))
    }
}

/// Matches a text against a `LIKE` pattern, or returns `None` if that exceeds [`STEPS_MAX`]. After
/// a mismatch, the search returns to the most recent [`PatternElement::Any`], and lets that
/// wildcard match one more character.
fn matches_pattern(
    mut text: &[u8],
    mut pattern: &[PatternElement],
    steps: &mut u64,
) -> Option<bool> {
    // The text and the pattern after the last `Any`.
    let mut backtrack = None;
    while *steps < STEPS_MAX {
        *steps += 1;
        match (text, pattern) {
            ([], []) | (_, [PatternElement::Any]) => return Some(true),
            (_, [PatternElement::Any, rest @ ..]) => {
                pattern = rest;
                backtrack = Some((text, pattern));
            }
            ([_, ..], [PatternElement::One, rest @ ..]) => {
                text = skip_character(text);
                pattern = rest;
            }
            ([byte, tail @ ..], [PatternElement::Byte(expected), rest @ ..])
                if byte == expected =>
            {
                text = tail;
                pattern = rest;
            }
            _ => {
                let Some((saved_text @ [_, ..], saved_pattern)) = backtrack else {
                    return Some(false);
                };
                text = skip_character(saved_text);
                pattern = saved_pattern;
                backtrack = Some((text, pattern));
            }
        }
    }
    None
}

fn is_utf8_continuation(byte: u8) -> bool {
    byte & 0b1100_0000 == 0b1000_0000
}

/// Skips one UTF-8 character: a byte and up to three continuation bytes.
fn skip_character(text: &[u8]) -> &[u8] {
    let continuation = text
        .iter()
        .skip(1)
        .take(3)
        .take_while(|byte| is_utf8_continuation(**byte))
        .count();
    text.get(1 + continuation..).unwrap_or_default()
}
