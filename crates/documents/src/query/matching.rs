//! Decides whether a document matches a filter. The filter's SQL translation only preselects
//! documents.
//!
//! The `QueryDeadline` enforces the query's time limit. Once its `step` returns false, tests return false
//! at once, and `Filter::matches` reports the clock's error.

use super::budget::QueryDeadline;
use super::filter::{Condition, Filter, Predicate};
use super::path::{Path, PathValue};
use super::scope::Scope;
use super::value::Value;
use crate::Error;

impl Filter {
    pub(super) fn matches(&self, document: &Value, clock: &QueryDeadline) -> Result<bool, Error> {
        let matches = self.accepts(document, clock);
        clock.result().and(matches)
    }

    /// Evaluates the filter. The result has no meaning once the clock has ended the query.
    fn accepts(&self, document: &Value, clock: &QueryDeadline) -> Result<bool, Error> {
        self.evaluate(&|condition| {
            if !clock.try_step() {
                return Ok(false);
            }
            match condition {
                Condition::Field(path, test) => {
                    Ok(path.any_value(document, &mut |found| test.accepts_found(found, clock)))
                }
                Condition::Within(Some(path), shape) if exists(path, document) => {
                    let test = Predicate::Within(shape.clone());
                    Ok(path.any_value(document, &mut |found| test.accepts_found(found, clock)))
                }
                Condition::Within(_, shape) => Ok(shape.contains_lat_lon_fields(document)),
                Condition::Expression(expression) => {
                    Scope::new(document, clock).evaluate_condition(expression)
                }
            }
        })
    }
}

fn exists(path: &Path, document: &Value) -> bool {
    path.any_value(document, &mut |found| !matches!(found, PathValue::Missing))
}

impl Predicate {
    /// Tests what a path leads to. As in MongoDB, a missing field counts as null, and most tests
    /// accept an array if they accept one of its elements.
    fn accepts_found(&self, found: PathValue<'_>, clock: &QueryDeadline) -> bool {
        let tests_whole_array = matches!(
            self,
            Self::Size(_) | Self::Element(_) | Self::ElementFields(_)
        );
        match found {
            PathValue::Missing => {
                !matches!(self, Self::Exists) && self.accepts(&Value::Null, clock)
            }
            PathValue::Field(value @ Value::Array(items)) if !tests_whole_array => {
                items.iter().any(|item| self.accepts(item, clock)) || self.accepts(value, clock)
            }
            PathValue::Field(value) | PathValue::Element(value) => self.accepts(value, clock),
        }
    }

    fn accepts(&self, value: &Value, clock: &QueryDeadline) -> bool {
        if !clock.try_step() {
            return false;
        }
        let mut elements = value.as_array().unwrap_or_default().iter();
        match self {
            Self::In(values) => values.binary_search(&value.with_sorted_fields()).is_ok(),
            Self::Compare {
                operand,
                side,
                or_equal,
            } => {
                let order = value.with_sorted_fields().as_ref().cmp(operand);
                // Only values of the same type (rank) are comparable.
                value.type_order() == operand.type_order()
                    && (order == *side || (*or_equal && order.is_eq()))
            }
            Self::Time(numbers, texts) => {
                numbers.accepts(value, clock) || texts.accepts(value, clock)
            }
            Self::Exists => true,
            Self::Topic(filter) => value.as_str().is_some_and(|text| filter.matches(text)),
            Self::Regex(pattern) => value
                .as_str()
                .is_some_and(|text| pattern.is_match(text, clock)),
            Self::Size(size) => value
                .as_array()
                .is_some_and(|items| items.len() as u64 == *size),
            Self::ElementFields(filter) => elements.any(|element| {
                matches!(element, Value::Object(_) | Value::Array(_))
                    && filter.accepts(element, clock) == Ok(true)
            }),
            Self::Element(tests) => elements.any(|element| {
                tests.evaluate(&|test| Ok(test.accepts(element, clock))) == Ok(true)
            }),
            Self::Within(shape) => shape.contains(value),
        }
    }
}
