//! JSON values in MongoDB's order.
//!
//! An object keeps its fields in order, because `sort` and the key of a `$group` depend on it.
//! Invariant: the objects of a stored document are sorted by field name, so that SQLite and
//! PostgreSQL give the same results.

use std::borrow::Cow;
use std::cmp::Ordering;

use serde_json::Number;

/// Estimates of the memory that a field name and a string use besides their characters.
const NAME_OVERHEAD_BYTES: usize = 48;
const TEXT_OVERHEAD_BYTES: usize = 16;

/// The fields of an object.
pub(super) type Fields = Vec<(String, Value)>;

/// A JSON value.
#[derive(Clone, Debug, Default)]
pub(super) enum Value {
    #[default]
    Null,
    Number(Number),
    Text(String),
    Object(Fields),
    Array(Vec<Self>),
    Bool(bool),
}

impl Value {
    /// A number, or null if it is not finite.
    pub(super) fn from_f64(number: f64) -> Self {
        Number::from_f64(number).map_or(Self::Null, Self::Number)
    }

    /// Returns the position of the value's type in MongoDB's sort order.
    pub(super) fn type_order(&self) -> u8 {
        match self {
            Self::Null => 0,
            Self::Number(_) => 1,
            Self::Text(_) => 2,
            Self::Object(_) => 3,
            Self::Array(_) => 4,
            Self::Bool(_) => 5,
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Self> {
        let field = self.as_object()?.iter().find(|(key, _)| key == name);
        field.map(|(_, value)| value)
    }

    pub(super) fn as_object(&self) -> Option<&[(String, Self)]> {
        let Self::Object(fields) = self else {
            return None;
        };
        Some(fields)
    }

    pub(super) fn as_array(&self) -> Option<&[Self]> {
        let Self::Array(items) = self else {
            return None;
        };
        Some(items)
    }

    /// The elements of an array, or else the value alone.
    pub(super) fn as_list(&self) -> &[Self] {
        self.as_array()
            .unwrap_or_else(|| std::slice::from_ref(self))
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        let Self::Text(text) = self else { return None };
        Some(text)
    }

    pub(super) fn as_f64(&self) -> Option<f64> {
        let Self::Number(number) = self else {
            return None;
        };
        number.as_f64()
    }

    /// A number without a fraction, however it is written.
    pub(super) fn as_i64(&self) -> Option<i64> {
        let Self::Number(number) = self else {
            return None;
        };
        if let Some(integer) = number.as_i128() {
            return i64::try_from(integer).ok();
        }
        let whole = number.as_f64().filter(|float| float.fract() == 0.0)?;
        i64::try_from(truncate(whole)).ok()
    }

    pub(super) fn as_u64(&self) -> Option<u64> {
        u64::try_from(self.as_i64()?).ok()
    }

    /// The elements of an array or the values of an object.
    pub(super) fn children(&self) -> impl Iterator<Item = &Self> {
        let fields = self.as_object().unwrap_or_default().iter();
        self.as_array()
            .unwrap_or_default()
            .iter()
            .chain(fields.map(|(_, value)| value))
    }

    pub(super) fn depth(&self) -> usize {
        let depths = self.children().map(|child| child.depth() + 1);
        depths.max().unwrap_or(0)
    }

    /// An estimate of the memory that it uses, including the allocator's overhead.
    pub(super) fn memory_bytes(&self) -> usize {
        let fields = self.as_object().unwrap_or_default();
        let names: usize = fields
            .iter()
            .map(|(name, _)| name.len() + NAME_OVERHEAD_BYTES)
            .sum();
        let text = self
            .as_str()
            .map_or(0, |text| text.len() + TEXT_OVERHEAD_BYTES);
        size_of::<Self>() + names + text + self.children().map(Self::memory_bytes).sum::<usize>()
    }

    /// The same value with all objects sorted by field name.
    pub(super) fn with_sorted_fields(&self) -> Cow<'_, Self> {
        if self.is_sorted() {
            return Cow::Borrowed(self);
        }
        let mut copy = self.clone();
        copy.sort_fields();
        Cow::Owned(copy)
    }

    fn is_sorted(&self) -> bool {
        let fields = self.as_object().unwrap_or_default();
        fields.is_sorted_by_key(|(name, _)| name) && self.children().all(Self::is_sorted)
    }

    pub(super) fn sort_fields(&mut self) {
        if let Self::Object(fields) = self {
            fields.sort_by(|(a, _), (b, _)| a.cmp(b));
            for (_, value) in fields {
                value.sort_fields();
            }
        } else if let Self::Array(items) = self {
            items.iter_mut().for_each(Self::sort_fields);
        }
    }
}

/// Replaces, adds or removes a field.
pub(super) fn set_field(fields: &mut Fields, name: &str, value: Option<Value>) {
    match (fields.iter_mut().find(|(key, _)| key == name), value) {
        (Some((_, old)), Some(value)) => *old = value,
        (None, Some(value)) => fields.push((name.to_owned(), value)),
        (_, None) => fields.retain(|(key, _)| key != name),
    }
}

/// Returns the whole part of a float, saturating at the limits of `i128`.
#[expect(clippy::cast_possible_truncation, reason = "that is its purpose")]
pub(super) fn truncate(float: f64) -> i128 {
    float as i128
}

/// Compares integers and floats exactly. They are first compared as floats. Different large
/// integers can round to the same float, so a tie is broken by comparing them as integers.
fn compare_numbers(a: &Number, b: &Number) -> Ordering {
    let whole = |number: &Number| number.as_i128().or_else(|| number.as_f64().map(truncate));
    let rounded = a.as_f64().partial_cmp(&b.as_f64());
    rounded
        .unwrap_or(Ordering::Equal)
        .then_with(|| whole(a).cmp(&whole(b)))
}

impl Ord for Value {
    fn cmp(&self, other: &Self) -> Ordering {
        /// MongoDB compares the fields of objects by type, then by name, then by value.
        fn by_type((name, value): &(String, Value)) -> (u8, &String, &Value) {
            (value.type_order(), name, value)
        }
        match (self, other) {
            (Self::Number(a), Self::Number(b)) => compare_numbers(a, b),
            (Self::Text(a), Self::Text(b)) => a.cmp(b),
            (Self::Object(a), Self::Object(b)) => a.iter().map(by_type).cmp(b.iter().map(by_type)),
            (Self::Array(a), Self::Array(b)) => a.cmp(b),
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            _ => self.type_order().cmp(&other.type_order()),
        }
    }
}

impl PartialOrd for Value {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Value {}
