//! Decides whether a document matches a filter. SQL only approximates this.

use super::budget::Clock;
use super::filter::{Condition, Filter, Test};
use super::path::{Found, Path};
use super::scope::Scope;
use super::value::Value;
use crate::Error;

impl Filter {
    pub(super) fn matches(&self, document: &Value, clock: &Clock) -> Result<bool, Error> {
        let matches = self.accepts(document, clock);
        clock.result().and(matches)
    }

    /// The result has no meaning once the clock has failed.
    fn accepts(&self, document: &Value, clock: &Clock) -> Result<bool, Error> {
        self.holds(&|condition| match condition {
            _ if !clock.step() => Ok(false),
            Condition::Field(path, test) => {
                Ok(path.any(document, &mut |found| test.finds(found, clock)))
            }
            Condition::Within(Some(path), shape) if exists(path, document) => {
                let test = Test::Within(shape.clone());
                Ok(path.any(document, &mut |found| test.finds(found, clock)))
            }
            Condition::Within(_, shape) => Ok(shape.contains_fields(document)),
            Condition::Expression(expression) => Scope::new(document, clock).holds(expression),
        })
    }
}

fn exists(path: &Path, document: &Value) -> bool {
    path.any(document, &mut |found| !matches!(found, Found::Missing))
}

impl Test {
    fn finds(&self, found: Found<'_>, clock: &Clock) -> bool {
        let whole = matches!(
            self,
            Self::Size(_) | Self::Element(_) | Self::ElementFields(_)
        );
        match found {
            Found::Missing => !matches!(self, Self::Exists) && self.accepts(&Value::Null, clock),
            Found::Field(value @ Value::Array(items)) if !whole => {
                items.iter().any(|item| self.accepts(item, clock)) || self.accepts(value, clock)
            }
            Found::Field(value) | Found::Element(value) => self.accepts(value, clock),
        }
    }

    fn accepts(&self, value: &Value, clock: &Clock) -> bool {
        let mut elements = value.as_array().unwrap_or_default().iter();
        match self {
            _ if !clock.step() => false,
            Self::In(values) => values.binary_search(&value.sorted()).is_ok(),
            Self::Compare {
                operand,
                side,
                or_equal,
            } => {
                let order = value.sorted().as_ref().cmp(operand);
                value.rank() == operand.rank() && (order == *side || *or_equal && order.is_eq())
            }
            Self::Time(numbers, texts) => {
                numbers.accepts(value, clock) || texts.accepts(value, clock)
            }
            Self::Exists => true,
            Self::Topic(filter) => value.as_str().is_some_and(|it| filter.matches(it)),
            Self::Regex(pattern) => value.as_str().is_some_and(|it| pattern.finds(it, clock)),
            Self::Size(size) => value.as_array().is_some_and(|it| it.len() as u64 == *size),
            Self::ElementFields(filter) => elements.any(|element| {
                matches!(element, Value::Object(_) | Value::Array(_))
                    && filter.accepts(element, clock) == Ok(true)
            }),
            Self::Element(tests) => {
                elements.any(|it| tests.holds(&|test| Ok(test.accepts(it, clock))) == Ok(true))
            }
            Self::Within(shape) => shape.contains(value),
        }
    }
}
