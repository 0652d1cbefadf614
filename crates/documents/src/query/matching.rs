//! Decides whether a document matches a filter. The filter's SQL translation only preselects
//! documents.
//!
//! The `QueryDeadline` enforces the query's time limit. Once `try_step` returns false, every
//! predicate returns false at once, and `Filter::matches` reports the deadline's error.

use super::budget::QueryDeadline;
use super::filter::{Condition, Filter, Predicate};
use super::path::{Path, PathValue};
use super::scope::Scope;
use super::types;
use super::value::Value;
use crate::Error;

impl Filter {
    pub(super) fn matches(
        &self,
        document: &Value,
        deadline: &QueryDeadline,
    ) -> Result<bool, Error> {
        let matches = self.accepts(document, deadline);
        deadline.recorded_result().and(matches)
    }

    /// Evaluates the filter. The result has no meaning once the deadline has ended the query.
    fn accepts(&self, document: &Value, deadline: &QueryDeadline) -> Result<bool, Error> {
        self.evaluate(&|condition| {
            if !deadline.try_step() {
                return Ok(false);
            }
            match condition {
                Condition::Field(path, predicate) => Ok(path.any_value(document, &mut |found| {
                    predicate.accepts_path_value(found, deadline)
                })),
                Condition::Within(Some(path), shape) if exists(path, document) => {
                    let predicate = Predicate::Within(shape.clone());
                    Ok(path.any_value(document, &mut |found| {
                        predicate.accepts_path_value(found, deadline)
                    }))
                }
                Condition::Within(_, shape) => Ok(shape.contains_lat_lon_fields(document)),
                Condition::Expression(expression) => {
                    Scope::new(document, deadline).evaluate_condition(expression)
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
    fn accepts_path_value(&self, found: PathValue<'_>, deadline: &QueryDeadline) -> bool {
        let tests_whole_array = matches!(
            self,
            Self::Size(_) | Self::Element(_) | Self::ElementFields(_)
        );
        match found {
            PathValue::Missing => {
                !matches!(self, Self::Exists | Self::Type(_))
                    && self.accepts(&Value::Null, deadline)
            }
            PathValue::Field(value @ Value::Array(items)) if !tests_whole_array => {
                items.iter().any(|item| self.accepts(item, deadline))
                    || self.accepts(value, deadline)
            }
            PathValue::Field(value) | PathValue::Element(value) => self.accepts(value, deadline),
        }
    }

    fn accepts(&self, value: &Value, deadline: &QueryDeadline) -> bool {
        if !deadline.try_step() {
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
                // Only values of the same type are comparable.
                let is_comparable = value.type_order() == operand.type_order();
                let has_wanted_order = order == *side || (*or_equal && order.is_eq());
                is_comparable && has_wanted_order
            }
            Self::Time(numbers, texts) => {
                numbers.accepts(value, deadline) || texts.accepts(value, deadline)
            }
            Self::Exists => true,
            Self::Type(names) => names.contains(&types::name_of(value)),
            Self::Topic(filter) => value.as_str().is_some_and(|text| filter.matches(text)),
            Self::Regex(pattern) => value
                .as_str()
                .is_some_and(|text| pattern.is_match(text, deadline)),
            Self::Size(size) => value
                .as_array()
                .is_some_and(|items| items.len() as u64 == *size),
            Self::ElementFields(filter) => elements.any(|element| {
                matches!(element, Value::Object(_) | Value::Array(_))
                    && filter.accepts(element, deadline) == Ok(true)
            }),
            Self::Element(predicates) => elements.any(|element| {
                predicates.evaluate(&|predicate| Ok(predicate.accepts(element, deadline)))
                    == Ok(true)
            }),
            Self::Within(shape) => shape.contains(value),
        }
    }
}
