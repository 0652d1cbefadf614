//! The accumulators of `$group`. Each holds the state of one output field of one group.

use std::collections::BTreeSet;

use serde_json::Number;

use super::percentiles::Percentiles;
use super::sort::{self, SortValue};
use super::syntax::unknown_name_error;
use super::value::Value;
use crate::Error;

/// The unused capacity that a growing array or tree may have for each value.
const SPARE_BYTES: usize = size_of::<Value>();

/// The first node of a `BTreeSet` has room for this many values.
const NODE_CAPACITY: usize = 11;

const NAMES: &str = "$sum, $avg, $min, $max, $first, $last, $push, $addToSet, $top, \
                     $bottom, $stdDevPop, $stdDevSamp, $median, $percentile, $count";

#[derive(Clone)]
pub(super) enum Accumulator {
    Sum(CompensatedSum),
    Average(CompensatedSum),
    Min(Option<Value>),
    Max(Option<Value>),
    First(Option<Value>),
    Last(Option<Value>),
    /// The values of `$push`, and the memory that they use.
    Push(Vec<Value>, usize),
    /// The values of `$addToSet`, and the memory that they use.
    AddToSet(BTreeSet<Value>, usize),
    Top(Option<Box<Candidate>>),
    Bottom(Option<Box<Candidate>>),
    Deviation(Variance),
    Percentiles(Percentiles),
}

/// The best value so far for `$top` or `$bottom`, with the sort values of its document.
#[derive(Clone)]
pub(super) struct Candidate {
    sort_values: Vec<SortValue>,
    value: Value,
}

/// Whether a document is the first or the last among the documents of its group so far.
#[derive(Clone, Copy)]
pub(super) struct GroupPosition {
    pub(super) is_first: bool,
    pub(super) is_last: bool,
}

/// A sum that is exact for integers, and compensated for rounding for floats (Neumaier's method).
#[derive(Clone, Copy, Default)]
pub(super) struct CompensatedSum {
    count: u64,
    integers: i128,
    /// The sum of the floats, or `None` if all numbers were integers.
    floats: Option<f64>,
    compensation: f64,
}

/// A running variance (Welford's method).
#[derive(Clone, Copy, Default)]
pub(super) struct Variance {
    count: f64,
    mean: f64,
    /// The sum of the squared differences from the mean.
    squared_deviations: f64,
    is_sample: bool,
}

impl Accumulator {
    pub(super) fn parse(name: &str, operand: &Value) -> Result<Self, Error> {
        Ok(match name {
            "$sum" | "$count" => Self::Sum(CompensatedSum::default()),
            "$avg" => Self::Average(CompensatedSum::default()),
            "$min" => Self::Min(None),
            "$max" => Self::Max(None),
            "$first" => Self::First(None),
            "$last" => Self::Last(None),
            "$push" => Self::Push(Vec::new(), 0),
            "$addToSet" => Self::AddToSet(BTreeSet::new(), 0),
            "$top" => Self::Top(None),
            "$bottom" => Self::Bottom(None),
            "$stdDevPop" | "$stdDevSamp" => Self::Deviation(Variance {
                is_sample: name == "$stdDevSamp",
                ..Variance::default()
            }),
            "$median" | "$percentile" => Self::Percentiles(Percentiles::parse(name, operand)?),
            _ => return Err(unknown_name_error("accumulator", name, NAMES)),
        })
    }

    /// The result for these values, where the accumulator is used as an expression.
    pub(super) fn result_for(&self, values: &[Value]) -> Value {
        let mut accumulator = self.clone();
        for (index, value) in values.iter().enumerate() {
            let position = GroupPosition {
                is_first: index == 0,
                is_last: true,
            };
            accumulator.add(Some(value.clone()), position, Vec::new());
        }
        accumulator.result()
    }

    /// Adds the value of one document. Only `$top` and `$bottom` use its `sort_values`.
    pub(super) fn add(
        &mut self,
        value: Option<Value>,
        position: GroupPosition,
        sort_values: Vec<SortValue>,
    ) {
        let is_missing = value.is_none();
        let mut value = value.unwrap_or_default();
        // An empty arm keeps the current value, because the new one does not qualify.
        match self {
            Self::Sum(total) | Self::Average(total) => total.add(&value),
            Self::Deviation(variance) => variance.add(&value),
            Self::Percentiles(percentiles) => percentiles.add(&value),
            Self::Min(_) | Self::Max(_) if value == Value::Null => {}
            Self::Min(Some(least)) if *least <= value => {}
            Self::Max(Some(most)) if *most >= value => {}
            Self::First(_) if !position.is_first => {}
            Self::Last(_) if !position.is_last => {}
            Self::Min(current)
            | Self::Max(current)
            | Self::First(current)
            | Self::Last(current) => {
                *current = Some(value);
            }
            Self::Push(..) | Self::AddToSet(..) if is_missing => {}
            Self::Push(values, bytes) => {
                *bytes += value.memory_bytes() + SPARE_BYTES;
                values.push(value);
            }
            Self::AddToSet(values, bytes) => {
                // Objects that differ only in the order of their fields are equal.
                value.sort_fields();
                let spare_values = if values.is_empty() { NODE_CAPACITY } else { 1 };
                let size = value.memory_bytes() + spare_values * SPARE_BYTES;
                if values.insert(value) {
                    *bytes += size;
                }
            }
            Self::Top(Some(current)) if current.sort_values <= sort_values => {}
            Self::Bottom(Some(current)) if current.sort_values >= sort_values => {}
            Self::Top(current) | Self::Bottom(current) => {
                *current = Some(Box::new(Candidate { sort_values, value }));
            }
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Sum(_) | Self::Average(_) | Self::Deviation(_) => 0,
            Self::Percentiles(percentiles) => percentiles.bytes(),
            Self::Min(current)
            | Self::Max(current)
            | Self::First(current)
            | Self::Last(current) => current.as_ref().map_or(0, Value::memory_bytes),
            Self::Push(_, bytes) | Self::AddToSet(_, bytes) => *bytes,
            Self::Top(current) | Self::Bottom(current) => current.as_ref().map_or(0, |current| {
                sort::sort_values_bytes(&current.sort_values) + current.value.memory_bytes()
            }),
        }
    }

    pub(super) fn result(self) -> Value {
        match self {
            Self::Sum(total) => total.sum(),
            Self::Average(total) => total.average(),
            Self::Deviation(variance) => variance.deviation(),
            Self::Percentiles(percentiles) => percentiles.result(),
            Self::Min(current)
            | Self::Max(current)
            | Self::First(current)
            | Self::Last(current) => current.unwrap_or_default(),
            Self::Push(values, _) => Value::Array(values),
            Self::AddToSet(values, _) => Value::Array(values.into_iter().collect()),
            Self::Top(current) | Self::Bottom(current) => {
                current.map_or_default(|current| current.value)
            }
        }
    }
}

impl Variance {
    fn add(&mut self, value: &Value) {
        let Some(number) = value.as_f64() else { return };
        let distance = number - self.mean;
        self.count += 1.0;
        self.mean += distance / self.count;
        self.squared_deviations += distance * (number - self.mean);
    }

    /// Returns the standard deviation, or null if there are too few numbers.
    fn deviation(self) -> Value {
        let divisor = if self.is_sample {
            (self.count - 1.0).max(0.0)
        } else {
            self.count
        };
        Value::from_f64((self.squared_deviations / divisor).sqrt())
    }
}

#[expect(clippy::cast_precision_loss, reason = "the results are floats")]
impl CompensatedSum {
    fn add(&mut self, value: &Value) {
        let Value::Number(number) = value else { return };
        self.count += 1;
        match number.as_i128() {
            Some(integer) => self.integers = self.integers.saturating_add(integer),
            None => self.add_float(number.as_f64().unwrap_or_default()),
        }
    }

    fn add_float(&mut self, float: f64) {
        let before = self.floats.unwrap_or_default();
        let after = before + float;
        self.compensation += if before.abs() >= float.abs() {
            (before - after) + float
        } else {
            (float - after) + before
        };
        self.floats = Some(after);
    }

    fn total_as_float(mut self) -> f64 {
        self.add_float(self.integers as f64);
        self.floats.unwrap_or_default() + self.compensation
    }

    fn sum(self) -> Value {
        if self.floats.is_none()
            && let Some(exact) = Number::from_i128(self.integers)
        {
            return Value::Number(exact);
        }
        Value::from_f64(self.total_as_float())
    }

    fn average(self) -> Value {
        Value::from_f64(self.total_as_float() / self.count as f64)
    }
}
