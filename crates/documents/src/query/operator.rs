//! The aggregation operators that evaluate all of their arguments first, such as `$add` and `$eq`.

use std::cmp::Ordering;

use super::arithmetic::{self, Rounding};
use super::scope::check_size;
use super::syntax::{operand_error, type_error};
use super::types;
use super::value::Value;
use crate::Error;

/// The result of an operator, in which `None` is a missing field.
pub(super) type OperatorResult = Result<Option<Value>, Error>;

pub(super) struct Operator {
    name: &'static str,
    arity: Arity,
    /// Whether the result is null if an argument is null or missing.
    propagates_null: bool,
    function: fn(Call<'_>) -> OperatorResult,
}

/// An operator with the values of its arguments.
#[derive(Clone, Copy)]
pub(super) struct Call<'a> {
    name: &'static str,
    arguments: &'a [Option<Value>],
}

/// The number of arguments that an operator takes.
#[derive(Clone, Copy)]
enum Arity {
    One,
    Two,
    OneOrTwo,
    Any,
}

static OPERATORS: &[Operator] = &[
    Operator::new("$add", Arity::Any, arithmetic::add),
    Operator::new("$multiply", Arity::Any, arithmetic::multiply),
    Operator::propagating_null("$subtract", Arity::Two, arithmetic::subtract),
    Operator::propagating_null("$divide", Arity::Two, arithmetic::divide),
    Operator::propagating_null("$mod", Arity::Two, arithmetic::remainder),
    Operator::propagating_null("$pow", Arity::Two, arithmetic::power),
    Operator::propagating_null("$sqrt", Arity::One, arithmetic::square_root),
    Operator::propagating_null("$exp", Arity::One, arithmetic::exponential),
    Operator::propagating_null("$ln", Arity::One, |call| {
        arithmetic::logarithm(call, f64::ln)
    }),
    Operator::propagating_null("$log10", Arity::One, |call| {
        arithmetic::logarithm(call, f64::log10)
    }),
    Operator::propagating_null("$log", Arity::Two, arithmetic::logarithm_to_base),
    Operator::propagating_null("$abs", Arity::One, |call| {
        arithmetic::apply_unary(call, i128::abs, f64::abs)
    }),
    Operator::propagating_null("$floor", Arity::One, |call| {
        arithmetic::apply_unary(call, |n| n, f64::floor)
    }),
    Operator::propagating_null("$ceil", Arity::One, |call| {
        arithmetic::apply_unary(call, |n| n, f64::ceil)
    }),
    Operator::propagating_null("$round", Arity::OneOrTwo, |call| {
        Rounding::HalfToEven.apply(call)
    }),
    Operator::propagating_null("$trunc", Arity::OneOrTwo, |call| {
        Rounding::TowardZero.apply(call)
    }),
    Operator::new("$eq", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_eq)))
    }),
    Operator::new("$ne", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_ne)))
    }),
    Operator::new("$gt", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_gt)))
    }),
    Operator::new("$gte", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_ge)))
    }),
    Operator::new("$lt", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_lt)))
    }),
    Operator::new("$lte", Arity::Two, |call| {
        Ok(Some(call.compare(Ordering::is_le)))
    }),
    Operator::new("$cmp", Arity::Two, |call| {
        Ok(Some(Value::Number((call.order() as i8).into())))
    }),
    Operator::new("$not", Arity::One, |call| {
        Ok(Some(Value::Bool(!is_truthy(call.argument(0)))))
    }),
    Operator::new("$isNumber", Arity::One, |call| {
        Ok(Some(Value::Bool(matches!(
            call.argument(0),
            Value::Number(_)
        ))))
    }),
    Operator::new("$isArray", Arity::One, |call| {
        Ok(Some(Value::Bool(call.argument(0).as_array().is_some())))
    }),
    Operator::new("$type", Arity::One, |call| {
        let name = call
            .argument_if_present(0)
            .map_or("missing", types::name_of);
        Ok(Some(Value::Text(name.to_owned())))
    }),
    Operator::new("$in", Arity::Two, contains),
    Operator::new("$size", Arity::One, |call| {
        Ok(Some(Value::Number(call.array_argument(0)?.len().into())))
    }),
    Operator::propagating_null("$arrayElemAt", Arity::Two, element_at),
    Operator::propagating_null("$first", Arity::One, |call| {
        Ok(call.array_argument(0)?.first().cloned())
    }),
    Operator::propagating_null("$last", Arity::One, |call| {
        Ok(call.array_argument(0)?.last().cloned())
    }),
    Operator::propagating_null("$split", Arity::Two, split),
    Operator::new("$concat", Arity::Any, concatenate),
    Operator::new("$getField", Arity::Two, get_field),
];

impl Operator {
    const fn new(
        name: &'static str,
        arity: Arity,
        function: fn(Call<'_>) -> OperatorResult,
    ) -> Self {
        Self {
            name,
            arity,
            propagates_null: false,
            function,
        }
    }

    /// Creates an operator whose result is null if any argument is null or missing.
    const fn propagating_null(
        name: &'static str,
        arity: Arity,
        function: fn(Call<'_>) -> OperatorResult,
    ) -> Self {
        Self {
            propagates_null: true,
            ..Self::new(name, arity, function)
        }
    }

    pub(super) fn from_name(name: &str) -> Option<&'static Self> {
        OPERATORS.iter().find(|operator| operator.name == name)
    }

    pub(super) fn names() -> String {
        let names: Vec<_> = OPERATORS.iter().map(|operator| operator.name).collect();
        names.join(", ")
    }

    pub(super) fn check_argument_count(&self, count: usize) -> Result<(), Error> {
        let expected = match (self.arity, count) {
            (Arity::One, 1) | (Arity::Two, 2) | (Arity::OneOrTwo, 1 | 2) | (Arity::Any, _) => {
                return Ok(());
            }
            (Arity::One, _) => "one argument",
            (Arity::Two, _) => "an array of 2 arguments",
            (Arity::OneOrTwo, _) => "an array of 1 or 2 arguments",
        };
        Err(operand_error(self.name, expected))
    }

    pub(super) fn apply(&self, arguments: &[Option<Value>]) -> OperatorResult {
        let is_null = |argument: &Option<Value>| matches!(argument, None | Some(Value::Null));
        if self.propagates_null && arguments.iter().any(is_null) {
            return Ok(Some(Value::Null));
        }
        (self.function)(Call {
            name: self.name,
            arguments,
        })
    }
}

impl<'a> Call<'a> {
    pub(super) fn argument_count(self) -> usize {
        self.arguments.len()
    }

    /// An argument, with null for a missing field.
    pub(super) fn argument(self, position: usize) -> &'a Value {
        self.argument_if_present(position).unwrap_or(&Value::Null)
    }

    /// Returns the error for an invalid argument. `expected` describes a valid one.
    pub(super) fn argument_error(self, position: usize, expected: &str) -> Error {
        type_error(self.name, expected, self.argument(position))
    }

    /// Returns an argument, or `None` if it is a missing field.
    fn argument_if_present(self, position: usize) -> Option<&'a Value> {
        self.arguments.get(position)?.as_ref()
    }

    fn array_argument(self, position: usize) -> Result<&'a [Value], Error> {
        self.argument(position)
            .as_array()
            .ok_or_else(|| self.argument_error(position, "an array"))
    }

    fn text_argument(self, position: usize) -> Result<&'a str, Error> {
        self.argument(position)
            .as_str()
            .ok_or_else(|| self.argument_error(position, "a string"))
    }

    /// Compares the two arguments. Unlike in a filter, types are compared too, and a missing field
    /// is less than null.
    fn order(self) -> Ordering {
        let left = self.argument_if_present(0).map(Value::with_sorted_fields);
        let right = self.argument_if_present(1).map(Value::with_sorted_fields);
        left.cmp(&right)
    }

    fn compare(self, test: fn(Ordering) -> bool) -> Value {
        Value::Bool(test(self.order()))
    }
}

/// Everything but false, null and zero is true.
pub(super) fn is_truthy(value: &Value) -> bool {
    !matches!(value, Value::Null | Value::Bool(false)) && value.as_f64() != Some(0.0)
}

fn contains(call: Call<'_>) -> OperatorResult {
    let wanted = call.argument_if_present(0).map(Value::with_sorted_fields);
    let mut items = call.array_argument(1)?.iter();
    let found = wanted.is_some_and(|wanted| items.any(|item| item.with_sorted_fields() == wanted));
    Ok(Some(Value::Bool(found)))
}

/// Implements `$arrayElemAt`. A negative position counts from the end.
fn element_at(call: Call<'_>) -> OperatorResult {
    let items = call.array_argument(0)?;
    let position = call
        .argument(1)
        .as_i64()
        .and_then(|number| i32::try_from(number).ok())
        .ok_or_else(|| call.argument_error(1, "a whole number as the position"))?;
    let distance = position.unsigned_abs() as usize;
    let found = if position < 0 {
        items.iter().nth_back(distance - 1)
    } else {
        items.get(distance)
    };
    Ok(found.cloned())
}

fn split(call: Call<'_>) -> OperatorResult {
    let text = call.text_argument(0)?;
    let separator = call.text_argument(1)?;
    if separator.is_empty() {
        return Err(call.argument_error(1, "a separator that is not empty"));
    }
    // Each part needs far more memory than its separator did.
    check_size(text.matches(separator).count() * size_of::<Value>())?;
    let parts = text
        .split(separator)
        .map(|part| Value::Text(part.to_owned()));
    Ok(Some(Value::Array(parts.collect())))
}

fn concatenate(call: Call<'_>) -> OperatorResult {
    let mut text = String::new();
    for position in 0..call.argument_count() {
        if matches!(call.argument(position), Value::Null) {
            return Ok(Some(Value::Null));
        }
        text.push_str(call.text_argument(position)?);
    }
    Ok(Some(Value::Text(text)))
}

fn get_field(call: Call<'_>) -> OperatorResult {
    let name = call.text_argument(0)?;
    Ok(match call.argument_if_present(1) {
        Some(Value::Null) => Some(Value::Null),
        input => input.and_then(|input| input.get(name)).cloned(),
    })
}
