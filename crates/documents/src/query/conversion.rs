//! Functions of one value whose options are constants: casts, dates and the key of `$bucket`.

use super::date::{self, Bins};
use super::date_format::DateFormat;
use super::expression::Expression;
use super::syntax::{self, invalid, mismatch, needs};
use super::value::{Value, truncate};
use crate::Error;

pub(super) enum Function {
    Double,
    Int,
    Long,
    Date,
    Truncate(Bins),
    Format(DateFormat),
    Bucket(Buckets),
}

pub(super) struct Buckets {
    /// At least two, ascending and of one type.
    boundaries: Vec<Value>,
    default: Option<Value>,
}

impl Function {
    /// Parses the options of `$convert`.
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        syntax::options("$convert", options, &["input", "to", "onError", "onNull"])?;
        match options.get("to").and_then(Value::as_str) {
            Some("double") => Ok(Self::Double),
            Some("int") => Ok(Self::Int),
            Some("long") => Ok(Self::Long),
            Some("date") => Ok(Self::Date),
            _ => Err(needs(
                "$convert",
                "a type in \"to\": double, int, long or date",
            )),
        }
    }

    pub(super) fn apply(&self, value: &Value) -> Result<Value, Error> {
        let date = |operator| {
            let form = "milliseconds since 1970 or an ISO 8601 string";
            date::of(value).ok_or_else(|| mismatch(operator, form, value))
        };
        let whole = |operator, fits: fn(&i64) -> bool| {
            integer(value)
                .filter(fits)
                .ok_or_else(|| mismatch(operator, "a whole number in its range", value))
        };
        let integer = match self {
            Self::Bucket(buckets) => return buckets.key(value),
            _ if matches!(value, Value::Null) => return Ok(Value::Null),
            Self::Double => {
                let form = "a number, or a string that holds one";
                let float = float(value).ok_or_else(|| mismatch("$toDouble", form, value));
                return float.map(Value::float);
            }
            Self::Format(format) => {
                let text = format.write(date("$dateToString")?).map(Value::Text);
                let form = "a date in the years 0 to 9999";
                return text.ok_or_else(|| mismatch("$dateToString", form, value));
            }
            Self::Int => whole("$toInt", |it| i32::try_from(*it).is_ok())?,
            Self::Long => whole("$toLong", |_| true)?,
            Self::Date => date("$toDate")?,
            Self::Truncate(bins) => bins.start(date("$dateTrunc")?),
        };
        Ok(Value::Number(integer.into()))
    }
}

fn float(value: &Value) -> Option<f64> {
    match value {
        Value::Number(number) => number.as_f64(),
        Value::Text(text) => text.parse().ok(),
        Value::Bool(flag) => Some(f64::from(*flag)),
        Value::Null | Value::Object(_) | Value::Array(_) => None,
    }
}

fn integer(value: &Value) -> Option<i64> {
    if let Value::Text(text) = value {
        return text.parse().ok();
    }
    let truncated = || i64::try_from(truncate(float(value)?)).ok();
    value.as_i64().or_else(truncated)
}

impl Buckets {
    pub(super) fn parse(options: &Value) -> Result<Self, Error> {
        let boundaries = options
            .get("boundaries")
            .and_then(Value::as_array)
            .unwrap_or_default()
            .iter()
            .map(constant)
            .collect::<Result<Vec<_>, _>>()?;
        let ascends = boundaries.is_sorted_by(|a, b| a.rank() == b.rank() && a < b);
        let ([lowest, .., highest], true) = (boundaries.as_slice(), ascends) else {
            let form = "at least 2 boundaries of one type, in ascending order";
            return Err(needs("$bucket", form));
        };
        let default = options.get("default").map(constant).transpose()?;
        if default
            .as_ref()
            .is_some_and(|it| lowest <= it && it < highest)
        {
            return Err(needs("$bucket", "a default outside the boundaries"));
        }
        Ok(Self {
            boundaries,
            default,
        })
    }

    /// The lower boundary of a value's bucket.
    fn key(&self, value: &Value) -> Result<Value, Error> {
        let above = self.boundaries.partition_point(|it| it <= value);
        let key = above
            .checked_sub(1)
            .filter(|_| above < self.boundaries.len())
            .and_then(|at| self.boundaries.get(at));
        key.or(self.default.as_ref()).cloned().ok_or_else(|| {
            invalid(format!(
                "$bucket needs a default, because {} is outside its boundaries",
                syntax::shown(value)
            ))
        })
    }
}

fn constant(value: &Value) -> Result<Value, Error> {
    let Expression::Literal(constant) = Expression::parse(value)? else {
        return Err(needs("$bucket", "constants as boundaries and default"));
    };
    Ok(constant)
}
