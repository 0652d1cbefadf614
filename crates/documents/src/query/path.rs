//! Dotted paths, and the values that a filter finds at them.

use super::syntax::invalid_query;
use super::value::Value;
use crate::Error;

const PARTS_MAX: usize = 32;
const BYTES_MAX: usize = 1024;

/// A dotted path. Invariant: it has at least one part, and no part is empty or contains NUL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Path(Vec<String>);

/// A value that a path leads to. A path through an array can lead to several.
#[derive(Clone, Copy)]
pub(super) enum PathValue<'a> {
    Missing,
    /// The value of a field. Most operators also test its elements if it is an array.
    Field(&'a Value),
    /// An element of an array.
    Element(&'a Value),
}

impl Path {
    pub(super) fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > BYTES_MAX || text.split('.').count() > PARTS_MAX {
            return Err(invalid_query(format!(
                "a path may have at most {PARTS_MAX} parts and {BYTES_MAX} bytes; shorten it"
            )));
        }
        if text.contains('\0') || text.split('.').any(str::is_empty) {
            return Err(invalid_query(format!(
                "the path {text:?} has an empty part or a NUL character; write it like \"a.b\""
            )));
        }
        Ok(Self(text.split('.').map(str::to_owned).collect()))
    }

    /// The path of a top-level field.
    pub(super) fn from_field(name: &'static str) -> Self {
        Self(vec![name.to_owned()])
    }

    /// Parses a path outside a filter, where a part that starts with `$` would be an operator.
    pub(super) fn parse_plain(operator: &str, text: &str) -> Result<Self, Error> {
        if text.split('.').any(|part| part.starts_with('$')) {
            return Err(invalid_query(format!(
                "{operator} does not support {text:?}; no part of a path may start with $"
            )));
        }
        Self::parse(text)
    }

    pub(super) fn parts(&self) -> &[String] {
        &self.0
    }

    pub(super) fn first(&self) -> &str {
        self.0.first().map_or("", String::as_str)
    }

    /// Whether it is the top-level field `name`.
    pub(super) fn is_field(&self, name: &str) -> bool {
        self.0 == [name]
    }

    /// The value in a document without arrays on the path, or null if it is missing.
    pub(super) fn value_in<'a>(&self, document: &'a Value) -> &'a Value {
        let found = self
            .0
            .iter()
            .try_fold(document, |value, part| value.get(part));
        found.unwrap_or(&Value::Null)
    }

    /// Whether `test` accepts any of the values that the path leads to.
    pub(super) fn any_value(
        &self,
        document: &Value,
        test: &mut dyn FnMut(PathValue<'_>) -> bool,
    ) -> bool {
        // `$elemMatch` treats a nested array as an object whose field names are the positions.
        if let (Value::Array(items), Some((part, rest))) = (document, self.0.split_first()) {
            return any_value_at(
                parse_array_index(part).and_then(|index| items.get(index)),
                rest,
                test,
            );
        }
        any_value_at(Some(document), &self.0, test)
    }
}

/// The array position that a part of a path names.
pub(super) fn parse_array_index(part: &str) -> Option<usize> {
    let is_canonical = part == "0" || !part.starts_with(['0', '+']);
    if !is_canonical {
        return None;
    }
    part.parse().ok()
}

/// Follows `parts` from `value`, and returns whether `test` accepts any value that they lead to.
fn any_value_at(
    value: Option<&Value>,
    parts: &[String],
    test: &mut dyn FnMut(PathValue<'_>) -> bool,
) -> bool {
    let Some(value) = value else {
        return test(PathValue::Missing);
    };
    let Some((part, rest)) = parts.split_first() else {
        return test(PathValue::Field(value));
    };
    let Value::Array(items) = value else {
        return any_value_at(value.get(part), rest, test);
    };

    // In an array, a part names a field of each object, and may also name a position.
    let mut objects = items.iter().filter(|item| item.as_object().is_some());
    if objects.any(|item| any_value_at(Some(item), parts, test)) {
        return true;
    }
    match parse_array_index(part).and_then(|index| items.get(index)) {
        Some(item) if rest.is_empty() => test(PathValue::Element(item)),
        Some(item @ (Value::Object(_) | Value::Array(_))) => any_value_at(Some(item), rest, test),
        _ => false,
    }
}
