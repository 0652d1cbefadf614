//! `$group` and its accumulators. Groups leave in the order of their keys.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde_json::Number;

use super::budget::{Allowance, Budget};
use super::expression::{Expression, Scope};
use super::json::{Document, Needs};
use super::syntax::{self, needs, unknown};
use super::value::Value;
use crate::Error;

/// The memory that the tree needs for an entry, besides its contents.
const ENTRY_BYTES: usize = 96;
const FIX: &str = "narrow the $match, or use fewer groups, for example with a larger binSize";

pub(super) struct Group {
    key: Expression,
    outputs: Vec<Output>,
    needs: Needs,
}

struct Output {
    name: String,
    argument: Expression,
    start: Accumulator,
}

#[derive(Clone)]
enum Accumulator {
    Sum(Total),
    Average(Total),
    Min(Option<Value>),
    Max(Option<Value>),
    First(Option<Value>),
    Last(Option<Value>),
}

/// A sum that is exact for integers, and compensated for rounding for floats (Neumaier's method).
#[derive(Clone, Copy, Default)]
struct Total {
    count: u64,
    integers: i128,
    floats: Option<f64>,
    lost: f64,
}

/// A `$group` in progress.
pub(super) struct Grouper<'a> {
    group: &'a Group,
    held: BTreeMap<Value, Vec<Accumulator>>,
}

impl Group {
    pub(super) fn parse(operand: &Value) -> Result<Self, Error> {
        let fields = syntax::object("$group", operand)?.iter();
        let key = operand.get("_id");
        let key = key.ok_or_else(|| needs("$group", "an _id, such as \"$device\" or null"))?;
        let key = Expression::parse(key)?;
        let outputs = fields.filter(|(name, _)| name != "_id");
        let outputs = outputs.map(|(name, value)| Output::parse(name, value));
        let outputs: Vec<_> = outputs.collect::<Result<_, _>>()?;
        let mut needs = Needs::default();
        for expression in outputs.iter().map(|it| &it.argument).chain([&key]) {
            expression.add_needs(&mut needs);
        }
        Ok(Self {
            key,
            outputs,
            needs,
        })
    }

    /// As in MongoDB, a missing value becomes null unless the key has several fields.
    fn key_in(&self, scope: &mut Scope<'_>) -> Result<Value, Error> {
        if let Expression::Object(fields) = &self.key
            && let [(name, only)] = fields.as_slice()
        {
            return Ok(Value::Object(vec![(
                name.clone(),
                scope.evaluate_or_null(only)?,
            )]));
        }
        scope.evaluate_or_null(&self.key)
    }
}

impl Output {
    fn parse(name: &str, value: &Value) -> Result<Self, Error> {
        let (operator, argument) = syntax::single(value).ok_or_else(|| {
            let form = format!("one accumulator for {name:?}, such as {{\"$sum\": 1}}");
            needs("$group", &form)
        })?;
        let start = match operator {
            "$sum" => Accumulator::Sum(Total::default()),
            "$avg" => Accumulator::Average(Total::default()),
            "$min" => Accumulator::Min(None),
            "$max" => Accumulator::Max(None),
            "$first" => Accumulator::First(None),
            "$last" => Accumulator::Last(None),
            _ => {
                let known = "$sum, $avg, $min, $max, $first, $last";
                return Err(unknown("accumulator", operator, known));
            }
        };
        if argument.as_array().is_some() {
            return Err(needs(operator, "one expression, not an array"));
        }
        Ok(Self {
            name: syntax::field_name("$group", name)?,
            argument: Expression::parse(argument)?,
            start,
        })
    }
}

impl Accumulator {
    fn add(&mut self, value: Value) {
        match self {
            Self::Sum(total) | Self::Average(total) => total.add(&value),
            Self::Min(_) | Self::Max(_) if value == Value::Null => {}
            Self::Min(Some(least)) if *least <= value => {}
            Self::Max(Some(most)) if *most >= value => {}
            Self::First(Some(_)) => {}
            Self::Min(kept) | Self::Max(kept) | Self::First(kept) | Self::Last(kept) => {
                *kept = Some(value);
            }
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Sum(_) | Self::Average(_) => 0,
            Self::Min(kept) | Self::Max(kept) | Self::First(kept) | Self::Last(kept) => {
                kept.as_ref().map_or(0, Value::bytes)
            }
        }
    }

    fn result(self) -> Value {
        match self {
            Self::Sum(total) => total.sum(),
            Self::Average(total) => total.average(),
            Self::Min(kept) | Self::Max(kept) | Self::First(kept) | Self::Last(kept) => {
                kept.unwrap_or_default()
            }
        }
    }
}

#[expect(clippy::cast_precision_loss, reason = "the results are floats")]
impl Total {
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
        self.lost += if before.abs() >= float.abs() {
            (before - after) + float
        } else {
            (float - after) + before
        };
        self.floats = Some(after);
    }

    fn float(mut self) -> f64 {
        self.add_float(self.integers as f64);
        self.floats.unwrap_or_default() + self.lost
    }

    fn sum(self) -> Value {
        let exact = Number::from_i128(self.integers).filter(|_| self.floats.is_none());
        exact.map_or_else(|| Value::float(self.float()), Value::Number)
    }

    fn average(self) -> Value {
        Value::float(self.float() / self.count as f64)
    }
}

impl<'a> Grouper<'a> {
    pub(super) fn new(group: &'a Group) -> Self {
        let held = BTreeMap::new();
        Self { group, held }
    }

    pub(super) fn push(
        &mut self,
        document: &Document<'_>,
        budget: &mut Budget,
    ) -> Result<(), Error> {
        let (group, fields) = (self.group, document.read(&self.group.needs)?);
        let (mut scope, budget) = (Scope::new(&fields, &budget.clock), &mut budget.held);
        let accumulators = match self.held.entry(group.key_in(&mut scope)?) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                budget.hold(entry_bytes(entry.key(), group), "$group", FIX)?;
                entry.insert(group.outputs.iter().map(|it| it.start.clone()).collect())
            }
        };
        for (accumulator, output) in accumulators.iter_mut().zip(&group.outputs) {
            budget.release(accumulator.bytes());
            accumulator.add(scope.evaluate_or_null(&output.argument)?);
            budget.hold(accumulator.bytes(), "$group", FIX)?;
        }
        Ok(())
    }

    /// Takes the next document of the result.
    pub(super) fn pop(&mut self, budget: &mut Allowance) -> Option<Document<'static>> {
        let (key, accumulators) = self.held.pop_first()?;
        budget.release(entry_bytes(&key, self.group));
        let mut fields = vec![("_id".to_owned(), key)];
        for (accumulator, output) in accumulators.into_iter().zip(&self.group.outputs) {
            budget.release(accumulator.bytes());
            fields.push((output.name.clone(), accumulator.result()));
        }
        Some(Document::Value(Value::Object(fields)))
    }
}

fn entry_bytes(key: &Value, group: &Group) -> usize {
    ENTRY_BYTES + key.bytes() + group.outputs.len() * size_of::<Accumulator>()
}
