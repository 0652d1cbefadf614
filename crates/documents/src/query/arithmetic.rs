//! The arithmetic operators. Integers stay exact as long as the result has at most 64 bits.

use serde_json::Number;

use super::operator::{Call, OperatorResult};
use super::value::Value;
use crate::Error;

/// `$trunc` formats this many extra digits and cuts them off, because formatting rounds.
const TRUNCATION_GUARD_DIGITS: usize = 34;

/// A number as a float, and also as an integer if it is one.
#[derive(Clone, Copy)]
struct Operand {
    integer: Option<i128>,
    float: f64,
}

/// `$round` or `$trunc`.
#[derive(Clone, Copy)]
pub(super) enum Rounding {
    HalfToEven,
    TowardZero,
}

impl Operand {
    fn from_argument(call: Call<'_>, position: usize) -> Result<Self, Error> {
        let Value::Number(number) = call.argument(position) else {
            return Err(call.argument_error(position, "numbers"));
        };
        let float = number.as_f64().unwrap_or_default();
        Ok(Self::new(number.as_i128(), float))
    }

    /// Creates an operand from `integer`, or from `float` if there is no integer.
    #[expect(clippy::cast_precision_loss, reason = "the integer is kept too")]
    fn new(integer: Option<i128>, float: f64) -> Self {
        let float = integer.map_or(float, |integer| integer as f64);
        Self { integer, float }
    }

    fn from_integer(integer: i128) -> Self {
        let unused_float = 0.0;
        Self::new(Some(integer), unused_float)
    }

    /// Applies `on_integers` if both operands are integers and the result is exact. Otherwise it
    /// applies `on_floats`.
    fn combine(
        self,
        other: Self,
        on_integers: IntegerOperation,
        on_floats: fn(f64, f64) -> f64,
    ) -> Self {
        let integer = match (self.integer, other.integer) {
            (Some(a), Some(b)) => on_integers(a, b),
            _ => None,
        };
        Self::new(integer, on_floats(self.float, other.float))
    }

    fn plus(self, other: Self) -> Self {
        self.combine(other, i128::checked_add, |a, b| a + b)
    }

    fn minus(self, other: Self) -> Self {
        self.combine(other, i128::checked_sub, |a, b| a - b)
    }

    fn remainder(self, other: Self) -> Self {
        self.combine(other, i128::checked_rem, |a, b| a % b)
    }

    fn into_value(self) -> Value {
        let integer = self.integer.and_then(Number::from_i128);
        integer.map_or_else(|| Value::from_f64(self.float), Value::Number)
    }
}

/// An operation on integers, which has no result if that would not be exact.
type IntegerOperation = fn(i128, i128) -> Option<i128>;

pub(super) fn add(call: Call<'_>) -> OperatorResult {
    fold(call, 0, i128::checked_add, |a, b| a + b)
}

pub(super) fn multiply(call: Call<'_>) -> OperatorResult {
    fold(call, 1, i128::checked_mul, |a, b| a * b)
}

pub(super) fn subtract(call: Call<'_>) -> OperatorResult {
    apply_binary(call, i128::checked_sub, |a, b| a - b)
}

pub(super) fn divide(call: Call<'_>) -> OperatorResult {
    check_divisor(call)?;
    // Division has no integer form: its result is always a float.
    apply_binary(call, |_, _| None, |a, b| a / b)
}

pub(super) fn remainder(call: Call<'_>) -> OperatorResult {
    check_divisor(call)?;
    apply_binary(call, i128::checked_rem, |a, b| a % b)
}

pub(super) fn power(call: Call<'_>) -> OperatorResult {
    if Operand::from_argument(call, 0)?.float == 0.0 && Operand::from_argument(call, 1)?.float < 0.0
    {
        return Err(call.argument_error(0, "a base other than 0 for a negative exponent"));
    }
    apply_binary(call, |a, b| a.checked_pow(b.try_into().ok()?), f64::powf)
}

pub(super) fn square_root(call: Call<'_>) -> OperatorResult {
    let float = Operand::from_argument(call, 0)?.float;
    if float < 0.0 {
        return Err(call.argument_error(0, "a number that is not negative"));
    }
    Ok(Some(Value::from_f64(float.sqrt())))
}

pub(super) fn exponential(call: Call<'_>) -> OperatorResult {
    let exponent = Operand::from_argument(call, 0)?.float;
    Ok(Some(Value::from_f64(exponent.exp())))
}

/// Implements `$ln` and `$log10`.
pub(super) fn logarithm(call: Call<'_>, function: fn(f64) -> f64) -> OperatorResult {
    Ok(Some(Value::from_f64(function(positive_argument(call, 0)?))))
}

pub(super) fn logarithm_to_base(call: Call<'_>) -> OperatorResult {
    let dividend = positive_argument(call, 0)?.ln();
    let divisor = positive_argument(call, 1)?.ln();
    if divisor == 0.0 {
        return Err(call.argument_error(1, "a base other than 1"));
    }
    Ok(Some(Value::from_f64(dividend / divisor)))
}

fn positive_argument(call: Call<'_>, position: usize) -> Result<f64, Error> {
    let float = Operand::from_argument(call, position)?.float;
    if float <= 0.0 {
        return Err(call.argument_error(position, "a positive number"));
    }
    Ok(float)
}

/// Applies a function of one argument: `on_integers` to an integer, and `on_floats` to a float.
pub(super) fn apply_unary(
    call: Call<'_>,
    on_integers: fn(i128) -> i128,
    on_floats: fn(f64) -> f64,
) -> OperatorResult {
    let number = Operand::from_argument(call, 0)?;
    let result = Operand::new(number.integer.map(on_integers), on_floats(number.float));
    Ok(Some(result.into_value()))
}

/// Combines all arguments, beginning with `start`. The result is null if an argument is null.
fn fold(
    call: Call<'_>,
    start: i128,
    on_integers: IntegerOperation,
    on_floats: fn(f64, f64) -> f64,
) -> OperatorResult {
    let mut result = Operand::from_integer(start);
    for position in 0..call.argument_count() {
        if matches!(call.argument(position), Value::Null) {
            return Ok(Some(Value::Null));
        }
        result = result.combine(
            Operand::from_argument(call, position)?,
            on_integers,
            on_floats,
        );
    }
    Ok(Some(result.into_value()))
}

fn apply_binary(
    call: Call<'_>,
    on_integers: IntegerOperation,
    on_floats: fn(f64, f64) -> f64,
) -> OperatorResult {
    let a = Operand::from_argument(call, 0)?;
    let b = Operand::from_argument(call, 1)?;
    Ok(Some(a.combine(b, on_integers, on_floats).into_value()))
}

fn check_divisor(call: Call<'_>) -> Result<(), Error> {
    if Operand::from_argument(call, 1)?.float == 0.0 {
        return Err(call.argument_error(1, "a divisor other than 0"));
    }
    Ok(())
}

impl Rounding {
    pub(super) fn apply(self, call: Call<'_>) -> OperatorResult {
        let number = Operand::from_argument(call, 0)?;
        let requested = if call.argument_count() == 1 {
            Some(0)
        } else {
            call.argument(1).as_i64()
        };
        let Some(places @ -20..=100) = requested else {
            return Err(call.argument_error(1, "-20 to 100 decimal places"));
        };
        let result = match usize::try_from(places) {
            Ok(places) => Operand::new(number.integer, self.round_to_places(number.float, places)),
            // A negative number of places rounds to a multiple of a power of ten.
            Err(_) => self.round_to_multiple(number, (places..0).map(|_| 10).product()),
        };
        Ok(Some(result.into_value()))
    }

    /// Rounds to decimal places by formatting. That uses the float's exact value, which multiplying
    /// by a power of ten would change.
    fn round_to_places(self, float: f64, places: usize) -> f64 {
        let extra = match self {
            Self::HalfToEven => 0,
            Self::TowardZero => TRUNCATION_GUARD_DIGITS,
        };
        let mut text = format!("{float:.0$}", places + extra);
        text.truncate(text.len() - extra);
        text.parse().unwrap_or(float)
    }

    /// Rounds a number to a multiple of `unit`.
    fn round_to_multiple(self, number: Operand, unit: i128) -> Operand {
        let unit = Operand::from_integer(unit);
        let remainder = number.remainder(unit);
        let toward_zero = number.minus(remainder);
        // `toward_zero` is an odd multiple if the number modulo two units exceeds one unit.
        let is_odd_multiple = number.remainder(unit.plus(unit)).float.abs() > unit.float;
        let compared_to_half = (2.0 * remainder.float.abs()).total_cmp(&unit.float);
        let rounds_away = compared_to_half.is_gt() || (compared_to_half.is_eq() && is_odd_multiple);
        match self {
            Self::HalfToEven if rounds_away && number.float < 0.0 => toward_zero.minus(unit),
            Self::HalfToEven if rounds_away => toward_zero.plus(unit),
            Self::HalfToEven | Self::TowardZero => toward_zero,
        }
    }
}
