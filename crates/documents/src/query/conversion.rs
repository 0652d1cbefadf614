//! The conversions that an expression can apply to one value: casts, functions of a date,
//! statistics of an array, and finding the value's bucket for `$bucket`. Their options
//! are parsed once per query.

use std::ops::RangeInclusive;

use super::accumulator::Accumulator;
use super::date::{self, Bins};
use super::date_format::DateFormat;
use super::date_part::DatePart;
use super::expression::Expression;
use super::operator::is_truthy;
use super::syntax::{self, invalid_query, operand_error, type_error};
use super::value::{Value, truncate};
use crate::Error;

pub(super) enum Function {
    Double,
    Int,
    Long,
    Date,
    Text,
    Bool,
    Part(DatePart),
    Accumulate(Accumulator),
    Truncate(Bins),
    Format(DateFormat),
    Bucket(Buckets),
}

pub(super) struct Buckets {
    /// At least two boundaries of one type, in ascending order.
    boundaries: Vec<Value>,
    default: Option<Value>,
}

impl Function {
    /// Parses the options of `$convert`.
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        syntax::check_options("$convert", options, &["input", "to", "onError", "onNull"])?;
        match options.get("to").and_then(Value::as_str) {
            Some("double") => Ok(Self::Double),
            Some("int") => Ok(Self::Int),
            Some("long") => Ok(Self::Long),
            Some("date") => Ok(Self::Date),
            Some("string") => Ok(Self::Text),
            Some("bool") => Ok(Self::Bool),
            _ => Err(operand_error(
                "$convert",
                "a type in \"to\": double, int, long, date, string or bool",
            )),
        }
    }

    pub(super) fn apply(&self, value: &Value) -> Result<Value, Error> {
        match self {
            Self::Bucket(buckets) => buckets.lower_boundary(value),
            Self::Accumulate(accumulator) => Ok(accumulator.result_for(value.as_list())),
            // All other functions turn null into null.
            _ if matches!(value, Value::Null) => Ok(Value::Null),
            Self::Double => cast_to_float(value).map(Value::from_f64).ok_or_else(|| {
                type_error("$toDouble", "a number, or a string that holds one", value)
            }),
            Self::Int => to_integer("$toInt", value, i32::MIN.into()..=i32::MAX.into()),
            Self::Long => to_integer("$toLong", value, i64::MIN..=i64::MAX),
            Self::Date => Ok(Value::Number(to_date("$toDate", value)?.into())),
            Self::Text => cast_to_text(value)
                .map(Value::Text)
                .ok_or_else(|| type_error("$toString", "a number, a boolean or a string", value)),
            Self::Bool => Ok(Value::Bool(is_truthy(value))),
            Self::Part(part) => match part.of(to_date(part.operator, value)?) {
                Some(number) => Ok(Value::Number(number.into())),
                None => Err(type_error(
                    part.operator,
                    "a date in the years -9999 to 9999",
                    value,
                )),
            },
            Self::Truncate(bins) => {
                let date = to_date("$dateTrunc", value)?;
                Ok(Value::Number(bins.bin_start(date).into()))
            }
            Self::Format(format) => {
                let date = to_date("$dateToString", value)?;
                format.format(date).map(Value::Text).ok_or_else(|| {
                    type_error("$dateToString", "a date in the years 0 to 9999", value)
                })
            }
        }
    }
}

fn to_date(operator: &str, value: &Value) -> Result<i64, Error> {
    date::from_value(value).ok_or_else(|| {
        type_error(
            operator,
            "milliseconds since 1970 or an ISO 8601 string",
            value,
        )
    })
}

fn to_integer(operator: &str, value: &Value, range: RangeInclusive<i64>) -> Result<Value, Error> {
    match cast_to_integer(value) {
        Some(integer) if range.contains(&integer) => Ok(Value::Number(integer.into())),
        Some(_) | None => Err(type_error(operator, "a whole number in its range", value)),
    }
}

fn cast_to_text(value: &Value) -> Option<String> {
    match value {
        Value::Number(number) if number.is_f64() => float_to_text(number.as_f64()?),
        Value::Number(number) => Some(number.to_string()),
        Value::Text(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Null | Value::Object(_) | Value::Array(_) => None,
    }
}

/// Writes a float as MongoDB does, such as `4`, `4.25`, `1e-05` or `1e+16`.
fn float_to_text(float: f64) -> Option<String> {
    let scientific = format!("{float:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    Some(match exponent.parse::<i16>().ok()? {
        -4..16 => float.to_string(),
        exponent => format!("{mantissa}e{exponent:+03}"),
    })
}

fn cast_to_float(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => number.as_f64(),
        Value::Text(text) => text.parse().ok(),
        Value::Bool(flag) => Some(f64::from(*flag)),
        Value::Null | Value::Object(_) | Value::Array(_) => None,
    }
}

fn cast_to_integer(value: &Value) -> Option<i64> {
    if let Value::Text(text) = value {
        return text.parse().ok();
    }
    if let Some(integer) = value.as_i64() {
        return Some(integer);
    }
    i64::try_from(truncate(cast_to_float(value)?)).ok()
}

impl Buckets {
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        let boundaries = options
            .get("boundaries")
            .and_then(Value::as_array)
            .unwrap_or_default()
            .iter()
            .map(parse_constant)
            .collect::<Result<Vec<_>, _>>()?;
        let ascends = boundaries.is_sorted_by(|a, b| a.type_order() == b.type_order() && a < b);
        let (lowest, highest) = match boundaries.as_slice() {
            [lowest, .., highest] if ascends => (lowest, highest),
            _ => {
                return Err(operand_error(
                    "$bucket",
                    "at least 2 boundaries of one type, in ascending order",
                ));
            }
        };

        let default = options.get("default").map(parse_constant).transpose()?;
        if default
            .as_ref()
            .is_some_and(|default| lowest <= default && default < highest)
        {
            return Err(operand_error("$bucket", "a default outside the boundaries"));
        }
        Ok(Self {
            boundaries,
            default,
        })
    }

    /// The lower boundary of a value's bucket.
    fn lower_boundary(&self, value: &Value) -> Result<Value, Error> {
        let upper = self
            .boundaries
            .partition_point(|boundary| boundary <= value);
        let key = if upper > 0 && upper < self.boundaries.len() {
            self.boundaries.get(upper - 1)
        } else {
            self.default.as_ref()
        };
        key.cloned().ok_or_else(|| {
            invalid_query(format!(
                "$bucket needs a default, because {} is outside its boundaries",
                syntax::describe_value(value)
            ))
        })
    }
}

fn parse_constant(value: &Value) -> Result<Value, Error> {
    let Expression::Literal(constant) = Expression::parse(value)? else {
        return Err(operand_error(
            "$bucket",
            "constants as boundaries and default",
        ));
    };
    Ok(constant)
}
