//! Decides whether a document matches a filter. SQL only approximates this.

use super::filter::{Condition, Filter, Test};
use super::path::{Found, Path};
use super::value::Value;

impl Filter {
    pub(super) fn matches(&self, document: &Value) -> bool {
        self.holds(&|condition| match condition {
            Condition::Field(path, test) => path.any(document, &mut |found| test.finds(found)),
            Condition::Within(Some(path), shape) if exists(path, document) => {
                let test = Test::Within(*shape);
                path.any(document, &mut |found| test.finds(found))
            }
            Condition::Within(_, shape) => shape.contains_fields(document),
        })
    }
}

fn exists(path: &Path, document: &Value) -> bool {
    path.any(document, &mut |found| Test::Exists.finds(found))
}

impl Test {
    fn finds(&self, found: Found<'_>) -> bool {
        let whole = matches!(
            self,
            Self::Size(_) | Self::Element(_) | Self::ElementFields(_)
        );
        match found {
            Found::Missing => !matches!(self, Self::Exists) && self.accepts(&Value::Null),
            Found::Field(value @ Value::Array(items)) if !whole => {
                items.iter().any(|item| self.accepts(item)) || self.accepts(value)
            }
            Found::Field(value) | Found::Element(value) => self.accepts(value),
        }
    }

    fn accepts(&self, value: &Value) -> bool {
        let mut elements = value.as_array().unwrap_or_default().iter();
        match self {
            Self::In(values) => values.binary_search(&value.sorted()).is_ok(),
            Self::Compare {
                operand,
                side,
                or_equal,
            } => {
                let order = value.sorted().as_ref().cmp(operand);
                value.rank() == operand.rank() && (order == *side || *or_equal && order.is_eq())
            }
            Self::Exists => true,
            Self::Regex(regex) => value.as_str().is_some_and(|text| regex.is_match(text)),
            Self::Size(size) => value.as_array().is_some_and(|it| it.len() as u64 == *size),
            Self::ElementFields(filter) => elements.any(|element| {
                matches!(element, Value::Object(_) | Value::Array(_)) && filter.matches(element)
            }),
            Self::Element(tests) => elements.any(|it| tests.holds(&|test| test.accepts(it))),
            Self::Within(shape) => shape.contains(value),
        }
    }
}
