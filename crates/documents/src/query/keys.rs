//! Computes the index keys that a filter condition accepts, so that the database can preselect
//! documents.
//!
//! A *key* is the SQL value that represents a document's field in an index (see the module `key`).
//! Numbers sort first, then strings, then `Missing` and the other types. Keys round numbers and
//! truncate strings, so different values can share a key. A set of keys is *exact* if every
//! document with one of those keys meets the condition.
//!
//! Invariant: a document that meets the condition has a key in the set, or the key `Array`.

use std::cmp::Ordering;

use super::filter::Predicate;
use super::key::{IndexKey, TEXT_CHARS_MAX};
use super::value::{Value, truncate};

/// Below this magnitude (2^53), no two integers round to the same float.
const EXACT_NUMBER_MAX: f64 = 9_007_199_254_740_992.0;

#[derive(Clone, Debug)]
pub(super) enum KeySet {
    /// A list of individual keys.
    Points(Vec<IndexKey>),
    Range(KeyBound, KeyBound),
}

/// One end of a range.
#[derive(Clone, Debug)]
pub(super) struct KeyBound {
    pub(super) key: IndexKey,
    pub(super) included: bool,
}

/// An inclusive range of values of the column `id` or `received_at`.
#[derive(Clone, Copy)]
pub(super) struct ColumnRange {
    pub(super) first: i64,
    pub(super) last: i64,
}

impl ColumnRange {
    pub(super) const ALL: Self = Self {
        first: 0,
        last: i64::MAX,
    };
}

impl KeyBound {
    pub(super) fn new(key: IndexKey, included: bool) -> Self {
        Self { key, included }
    }

    fn inclusive(key: IndexKey) -> Self {
        Self {
            key,
            included: true,
        }
    }

    fn exclusive(key: IndexKey) -> Self {
        Self {
            key,
            included: false,
        }
    }
}

impl KeySet {
    /// Returns the keys that a predicate accepts, and whether they are exact. Returns `None` if it
    /// cannot be expressed as keys.
    pub(super) fn from_predicate(predicate: &Predicate) -> Option<(Self, bool)> {
        match predicate {
            Predicate::In(values) => Self::equal_to(values),
            Predicate::Compare {
                operand,
                side,
                or_equal,
            } => Self::compared_with(operand, *side, *or_equal),
            Predicate::Regex(pattern) => Some(Self::starting_with(
                &pattern.prefix.text,
                pattern.prefix.is_sufficient,
            )),
            Predicate::Topic(filter) => {
                if let Some(topic) = filter.exact_topic() {
                    return Self::equal_to(&[Value::Text(topic.to_owned())]);
                }
                let is_prefix_sufficient = false;
                Some(Self::starting_with(filter.prefix(), is_prefix_sufficient))
            }
            // Only arrays pass these tests, and the key `Array` is always implied.
            Predicate::Size(_) | Predicate::Element(_) | Predicate::ElementFields(_) => {
                Some((Self::Points(Vec::new()), true))
            }
            Predicate::Time(..) | Predicate::Exists | Predicate::Type(_) | Predicate::Within(_) => {
                None
            }
        }
    }

    pub(super) fn numbers(low: f64, high: f64) -> Self {
        let bound = |number| KeyBound::inclusive(IndexKey::Number(number));
        Self::Range(bound(low), bound(high))
    }

    pub(super) fn all_numbers() -> Self {
        let (low, high) = number_range();
        Self::Range(low, high)
    }

    pub(super) fn all_texts() -> Self {
        let (low, high) = text_range();
        Self::Range(low, high)
    }

    /// Returns the keys of the strings with a prefix, and whether the keys are exact.
    fn starting_with(prefix: &str, is_prefix_sufficient: bool) -> (Self, bool) {
        // PostgreSQL's text cannot hold NUL, and `char::MAX` has no successor to end the range.
        let usable = prefix
            .chars()
            .take_while(|character| !matches!(*character, '\0' | char::MAX));
        let first: String = usable.take(TEXT_CHARS_MAX).collect();
        let is_exact = is_prefix_sufficient && first == prefix;
        // The range ends at the prefix with its last character incremented. For an empty prefix it
        // ends at `Missing`, the first key after all strings.
        let mut stem = first.clone();
        let next = stem.pop().and_then(|last| (last..=char::MAX).nth(1));
        let upper_key = next.map_or(IndexKey::Missing, |next| {
            IndexKey::Text(format!("{stem}{next}"))
        });
        (
            Self::Range(
                KeyBound::inclusive(IndexKey::Text(first)),
                KeyBound::exclusive(upper_key),
            ),
            is_exact,
        )
    }

    /// Returns the keys of some values, and whether only equal values have those keys.
    pub(super) fn equal_to<'a>(
        values: impl IntoIterator<Item = &'a Value>,
    ) -> Option<(Self, bool)> {
        let mut keys = Vec::new();
        let mut all_exact = true;
        for value in values {
            let (key, is_exact) = value_to_key(value)?;
            all_exact &= is_exact;
            // A comparison with null also matches a missing field.
            if key == IndexKey::Null {
                keys.push(IndexKey::Missing);
            }
            if key != IndexKey::Array {
                keys.push(key);
            }
        }
        Some((Self::Points(keys), all_exact))
    }

    /// Returns the keys on one side of an operand, and whether they decide the comparison.
    fn compared_with(operand: &Value, side: Ordering, or_equal: bool) -> Option<(Self, bool)> {
        let (key, is_exact) = value_to_key(operand)?;
        let all_of_type = match key {
            IndexKey::Number(_) | IndexKey::Text(_) => {
                let (low, high) = if matches!(key, IndexKey::Text(_)) {
                    text_range()
                } else {
                    number_range()
                };
                // An inexact key is shared by values on both sides of the operand, so it is
                // included.
                let bound = KeyBound::new(key, or_equal || !is_exact);
                let (low, high) = if side.is_gt() {
                    (bound, high)
                } else {
                    (low, bound)
                };
                return Some((Self::Range(low, high), is_exact));
            }
            IndexKey::Object => return Some((Self::Points(vec![key]), false)),
            IndexKey::Array => Vec::new(),
            IndexKey::Missing | IndexKey::Null => vec![Value::Null],
            IndexKey::Bool(_) => vec![Value::Bool(false), Value::Bool(true)],
        };
        // The remaining types have so few values that each can be tested.
        let passes = |value: &Value| value.cmp(operand) == side || (or_equal && value == operand);
        Self::equal_to(&all_of_type.into_iter().filter(passes).collect::<Vec<_>>())
    }

    /// The number of values that these keys add to a statement.
    pub(super) fn parameter_count(&self) -> usize {
        match self {
            Self::Points(keys) => keys.len(),
            Self::Range(..) => 2,
        }
    }

    /// The first and last of the keys as values of the column `id` or `received_at`.
    pub(super) fn column_range(&self) -> ColumnRange {
        match self {
            Self::Points(keys) => {
                // The range stays empty if no key is an integer.
                let mut first = i64::MAX;
                let mut last = 0;
                for value in keys.iter().filter_map(key_to_integer) {
                    first = first.min(value);
                    last = last.max(value);
                }
                ColumnRange { first, last }
            }
            Self::Range(low, high) => integer_bounds(low, high),
        }
    }

    /// Narrows the keys by another condition on the same path. The result includes their
    /// intersection, but can be larger.
    pub(super) fn narrow(&mut self, other: Self) {
        match (&mut *self, other) {
            (Self::Range(low, high), Self::Range(other_low, other_high)) => {
                if other_low.key > low.key {
                    *low = other_low;
                }
                if other_high.key < high.key {
                    *high = other_high;
                }
            }
            (Self::Range(..), points @ Self::Points(_)) => *self = points,
            (Self::Points(_), _) => {}
        }
    }
}

/// Returns the key of an operand, and whether all values with that key are equal. An array counts
/// as exact, because documents with arrays are always tested again outside the database.
pub(super) fn value_to_key(value: &Value) -> Option<(IndexKey, bool)> {
    Some(match value {
        Value::Null => (IndexKey::Null, true),
        Value::Number(number) => {
            let number = number.as_f64()?;
            (IndexKey::Number(number), number.abs() < EXACT_NUMBER_MAX)
        }
        // PostgreSQL's text cannot hold NUL.
        Value::Text(text) if text.contains('\0') => return None,
        Value::Text(text) => (IndexKey::Text(text.clone()), text.len() < TEXT_CHARS_MAX),
        Value::Object(_) => (IndexKey::Object, false),
        Value::Array(_) => (IndexKey::Array, true),
        Value::Bool(value) => (IndexKey::Bool(*value), true),
    })
}

/// Returns the value that a key represents, or `None` if different values share the key. A missing
/// field counts as null.
pub(super) fn key_to_value(key: &IndexKey) -> Option<Value> {
    let value = match key {
        IndexKey::Number(number) => Value::from_f64(*number),
        IndexKey::Text(text) => Value::Text(text.clone()),
        IndexKey::Missing | IndexKey::Null => Value::Null,
        IndexKey::Bool(flag) => Value::Bool(*flag),
        IndexKey::Object | IndexKey::Array => return None,
    };
    let (_, is_exact) = value_to_key(&value)?;
    is_exact.then_some(value)
}

fn number_range() -> (KeyBound, KeyBound) {
    (
        KeyBound::inclusive(IndexKey::Number(f64::NEG_INFINITY)),
        KeyBound::exclusive(IndexKey::Text(String::new())),
    )
}

fn text_range() -> (KeyBound, KeyBound) {
    (
        KeyBound::inclusive(IndexKey::Text(String::new())),
        KeyBound::exclusive(IndexKey::Missing),
    )
}

/// The key as a value of the column `id` or `received_at`.
pub(super) fn key_to_integer(key: &IndexKey) -> Option<i64> {
    let IndexKey::Number(number) = key else {
        return None;
    };
    (number.fract() == 0.0).then(|| saturating_to_i64(*number))
}

/// The first and last integer in a range.
pub(super) fn integer_bounds(low: &KeyBound, high: &KeyBound) -> ColumnRange {
    // Every other key sorts after the numbers.
    let [from, to] = [low, high].map(|bound| {
        if let IndexKey::Number(number) = bound.key {
            number
        } else {
            f64::INFINITY
        }
    });
    let first = if low.included {
        saturating_to_i64(from.ceil())
    } else {
        saturating_to_i64(from.floor()).saturating_add(1)
    };
    let last = if high.included {
        saturating_to_i64(to.floor())
    } else {
        saturating_to_i64(to.ceil()).saturating_sub(1)
    };
    ColumnRange { first, last }
}

fn saturating_to_i64(number: f64) -> i64 {
    let whole = truncate(number).max(i64::MIN.into());
    i64::try_from(whole).unwrap_or(i64::MAX)
}
